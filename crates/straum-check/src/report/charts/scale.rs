//! Axis scales, ticks and units.

use crate::report::formatting::{format_duration_ms, format_three_digits};

/// The most intervals between ticks on a linear scale.
const MAX_VALUE_INTERVALS: f64 = 4.0;

/// The most ticks on any axis.
const MAX_TICKS: usize = 20;

/// A mapping from values to heights on the vertical axis.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scale {
    /// Linear, from 0.
    Linear {
        /// The value at the top.
        max: f64,
    },
    /// Logarithmic, between two powers of ten.
    Log {
        /// The exponent at the bottom.
        from: i32,
        /// The exponent at the top.
        to: i32,
    },
}

impl Scale {
    /// Creates a linear scale that ends at a round number at or above `max`.
    pub(super) fn linear(max: f64) -> Self {
        let step = nice_tick_step(max / MAX_VALUE_INTERVALS);
        Self::Linear { max: step * (max / step).ceil().max(1.0) }
    }

    /// Creates a logarithmic scale between the powers of ten that enclose `min` and `max`. Both
    /// must be positive.
    pub(super) fn log(min: f64, max: f64) -> Self {
        let from = clamp_exponent(min.log10().floor());
        Self::Log { from, to: clamp_exponent(max.log10().ceil()).max(from + 1) }
    }

    /// Returns the relative height of a value: 0 at the bottom, 1 at the top.
    pub(super) fn height(self, value: f64) -> f64 {
        let height = match self {
            Self::Linear { max } => value / max,
            Self::Log { from, to } => {
                (value.max(f64::MIN_POSITIVE).log10() - f64::from(from)) / f64::from(to - from)
            }
        };
        height.clamp(0.0, 1.0)
    }

    pub(super) fn ticks(self) -> Vec<f64> {
        match self {
            Self::Linear { max } => {
                let step = nice_tick_step(max / MAX_VALUE_INTERVALS);
                tick_values(step, max)
            }
            Self::Log { from, to } => (from..=to).map(|power| 10_f64.powi(power)).collect(),
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "a float cast saturates")]
fn clamp_exponent(power: f64) -> i32 {
    (power as i32).clamp(-6, 12)
}

/// Returns the smallest step of 1, 2 or 5 times a power of ten that is at least `min`.
pub(super) fn nice_tick_step(min: f64) -> f64 {
    let min = min.max(1e-3);
    let decade = 10_f64.powf(min.log10().floor());
    // The comparisons here and in `tick_values` allow for rounding errors.
    let factor = [1.0, 2.0, 5.0].into_iter().find(|factor| factor * decade >= min * 0.999);
    factor.unwrap_or(10.0) * decade
}

pub(super) fn tick_values(step: f64, max: f64) -> Vec<f64> {
    let ticks = std::iter::successors(Some(0.0), |tick| Some(tick + step));
    ticks.take_while(|tick| *tick <= max * 1.001).take(MAX_TICKS).collect()
}

/// The unit of a chart's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    /// Milliseconds.
    Milliseconds,
    /// Events per second.
    PerSecond,
}

impl Unit {
    pub(super) fn format_tick(self, value: f64) -> String {
        match self {
            _ if value == 0.0 => "0".to_owned(),
            Self::Milliseconds if value >= 1_000.0 => {
                format!("{} s", format_trimmed(value / 1_000.0))
            }
            Self::Milliseconds if value < 0.999 => {
                format!("{} µs", format_trimmed(value * 1_000.0))
            }
            Self::Milliseconds => format!("{} ms", format_trimmed(value)),
            Self::PerSecond if value >= 1_000.0 => format!("{}k", format_trimmed(value / 1_000.0)),
            Self::PerSecond => format_trimmed(value),
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Milliseconds => "ms",
            Self::PerSecond => "/s",
        }
    }
}

/// Formats a number with at most three decimals and no trailing zeros.
pub(super) fn format_trimmed(value: f64) -> String {
    format!("{value:.3}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

pub(super) fn format_with_unit(unit: Unit, value: f64) -> String {
    match unit {
        Unit::Milliseconds => format_duration_ms(value),
        Unit::PerSecond => format!("{}/s", format_three_digits(value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linear_scale_ends_at_round_number() {
        let Scale::Linear { max } = Scale::linear(1_037.0) else { panic!("linear") };
        assert!((max - 1_500.0).abs() < 1e-9, "{max}");
        assert_eq!(Scale::linear(0.0).ticks().first(), Some(&0.0));
    }

    #[test]
    fn log_scale_has_tick_per_power_of_ten() {
        let ticks = Scale::log(0.2, 5_000.0).ticks();
        let labels: Vec<String> =
            ticks.iter().map(|tick| Unit::Milliseconds.format_tick(*tick)).collect();
        assert_eq!(labels, ["100 µs", "1 ms", "10 ms", "100 ms", "1 s", "10 s"]);
    }
}
