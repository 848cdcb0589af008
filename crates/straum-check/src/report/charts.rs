//! Shared parts of the time-series charts: axes, fault shading and tooltip data.

pub(super) mod lag;
pub(super) mod latency;
pub(super) mod rate;
mod scale;

use std::fmt::Write;
use std::ops::Range;

use serde_json::json;

use self::scale::{Scale, Unit, format_trimmed, nice_tick_step, tick_values};
use super::formatting::format_timestamp;
use super::html::escape;
use crate::history::Fault;
use crate::time::{MILLISECOND, Nanos, from_seconds, to_seconds};

const WIDTH: f64 = 580.0;
const HEIGHT: f64 = 236.0;
const LEFT: f64 = 54.0;
const RIGHT: f64 = 572.0;
const TOP: f64 = 24.0;
/// The y coordinate of the horizontal axis.
const BOTTOM: f64 = 208.0;

/// The gap between two bars, and the least width of a bar.
const BAR_GAP: f64 = 0.4;
/// The least width of a fault's band, so that a short fault remains visible.
const MIN_FAULT_WIDTH: f64 = 2.0;
/// How far a label is moved down to center it on a y coordinate.
const LABEL_BASELINE_SHIFT: f64 = 4.0;
/// The distances of the tick labels from the vertical and from the horizontal axis.
const VALUE_LABEL_GAP: f64 = 7.0;
const TIME_LABEL_GAP: f64 = 18.0;
/// The most intervals between ticks on the horizontal axis.
const MAX_TIME_INTERVALS: f64 = 6.0;

/// Maximum number of faults shaded in a chart.
const MAX_SHADED_FAULTS: usize = 300;

/// The plot area of a time-series chart.
struct Plot<'a> {
    /// The end of the horizontal axis.
    end: Nanos,
    /// The vertical axis.
    scale: Scale,
    /// The unit of the values.
    unit: Unit,
    /// The faults to shade.
    faults: &'a [Fault],
    /// The duration of a bucket.
    bucket_ms: u64,
}

struct Bar {
    left: f64,
    width: f64,
}

impl Plot<'_> {
    /// Returns the x coordinate of a time.
    fn time_to_x(&self, at: Nanos) -> f64 {
        LEFT + (RIGHT - LEFT) * (to_seconds(at) / to_seconds(self.end.max(1))).min(1.0)
    }

    /// Returns the x coordinates of a bucket's start and end.
    fn bucket_x_range(&self, index: usize, count: usize) -> Range<f64> {
        let bucket = self.bucket_ms * MILLISECOND;
        let from = bucket * index as u64;
        let to = if index + 1 == count { self.end.max(from + bucket) } else { from + bucket };
        self.time_to_x(from)..self.time_to_x(to)
    }

    /// Returns the x coordinate of a bucket's middle.
    fn bucket_x_middle(&self, index: usize, count: usize) -> f64 {
        let range = self.bucket_x_range(index, count);
        f64::midpoint(range.start, range.end)
    }

    /// Returns the position of a bucket's bar, which leaves a gap before the next bar.
    fn bar(&self, index: usize, count: usize) -> Bar {
        let Range { start, end } = self.bucket_x_range(index, count);
        Bar { left: start, width: (end - start - BAR_GAP).max(BAR_GAP) }
    }

    /// Returns the y coordinate of a value.
    fn value_to_y(&self, value: f64) -> f64 {
        BOTTOM - (BOTTOM - TOP) * self.scale.height(value)
    }

    /// Renders the chart with its axes. `content` is the plotted SVG, and `tooltip_series` is the
    /// data shown on hover.
    fn render_svg(
        &self,
        label: &str,
        content: &str,
        tooltip_series: &[(&str, &[Option<f64>])],
    ) -> String {
        format!(
            "<svg class=\"chart\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" aria-label=\"{}\" \
             data-series=\"{}\">{}{}{content}</svg>",
            escape(label),
            escape(&self.tooltip_json(tooltip_series)),
            self.render_fault_bands(),
            self.render_axes()
        )
    }

    fn render_axes(&self) -> String {
        let mut svg = String::new();
        for tick in self.scale.ticks() {
            let y = self.value_to_y(tick);
            let _ = write!(
                svg,
                "<path class=\"grid\" d=\"M{LEFT} {y:.1}H{RIGHT}\"/>\
                 <text class=\"tick\" x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
                LEFT - VALUE_LABEL_GAP,
                y + LABEL_BASELINE_SHIFT,
                self.unit.format_tick(tick)
            );
        }
        let end_s = to_seconds(self.end);
        for tick in tick_values(nice_tick_step(end_s / MAX_TIME_INTERVALS), end_s) {
            let x = self.time_to_x(from_seconds(tick));
            let _ = write!(
                svg,
                "<text class=\"tick\" x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{} s</text>",
                BOTTOM + TIME_LABEL_GAP,
                format_trimmed(tick)
            );
        }
        svg + &format!("<path class=\"axis\" d=\"M{LEFT} {BOTTOM}H{RIGHT}\"/>")
    }

    /// Renders a shaded band for each fault.
    fn render_fault_bands(&self) -> String {
        let mut svg = String::new();
        for fault in self.faults.iter().take(MAX_SHADED_FAULTS) {
            let until = fault.until_ns.unwrap_or(self.end);
            let from = self.time_to_x(fault.from_ns);
            let width = (self.time_to_x(until) - from).max(MIN_FAULT_WIDTH);
            let _ = write!(
                svg,
                "<g class=\"fault {}\"><title>{}</title>\
                 <rect x=\"{from:.1}\" y=\"{TOP}\" width=\"{width:.1}\" height=\"{:.1}\"/></g>",
                fault_class(&fault.kind),
                escape(&fault_tooltip(fault)),
                BOTTOM - TOP
            );
        }
        svg
    }

    /// Serializes the series as JSON for the tooltip script.
    fn tooltip_json(&self, tooltip_series: &[(&str, &[Option<f64>])]) -> String {
        let series: Vec<_> = tooltip_series
            .iter()
            .map(|(name, values)| {
                let values: Vec<_> =
                    values.iter().map(|value| value.map(round_for_tooltip)).collect();
                json!([name, values])
            })
            .collect();
        json!({
            "left": LEFT, "right": RIGHT, "top": TOP, "bottom": BOTTOM, "width": WIDTH,
            "end_s": to_seconds(self.end), "bucket_ms": self.bucket_ms, "unit": self.unit.name(),
            "series": series,
        })
        .to_string()
    }
}

/// Rounds a tooltip value to three decimals.
fn round_for_tooltip(value: f64) -> f64 {
    (value * 1_000.0).round() / 1_000.0
}

/// Returns the CSS class for a kind of fault.
pub(super) fn fault_class(kind: &str) -> &'static str {
    match kind {
        "partition" => "partition",
        "kill" => "kill",
        "pause" => "pause",
        "service" => "service",
        _ => "other",
    }
}

fn fault_tooltip(fault: &Fault) -> String {
    let until = fault.until_ns.map_or("the end".to_owned(), format_timestamp);
    format!("{} {}: {} to {until}", fault.kind, fault.detail, format_timestamp(fault.from_ns))
}

/// Returns an SVG path through the values, with gaps where values are missing.
fn line_path(plot: &Plot<'_>, values: &[Option<f64>]) -> String {
    let mut path = String::new();
    let mut pen_down = false;
    for (index, value) in values.iter().enumerate() {
        let Some(value) = value else {
            pen_down = false;
            continue;
        };
        let x = plot.bucket_x_middle(index, values.len());
        let y = plot.value_to_y(*value);
        let command = if pen_down { "L" } else { "M" };
        // A zero-length segment with round caps makes an isolated point visible.
        let _ = write!(path, "{command}{x:.1} {y:.1}{}", if pen_down { "" } else { "h0" });
        pen_down = true;
    }
    path
}

/// Returns the end of the time axis, which all charts share.
fn time_axis_end(elapsed_ns: Nanos, bucket_ms: u64, count: usize) -> Nanos {
    elapsed_ns.max(bucket_ms * MILLISECOND * count as u64).max(MILLISECOND)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    #[test]
    fn every_fault_kind_has_its_own_color() {
        for kind in ["partition", "kill", "pause", "service"] {
            assert!(kind.parse::<crate::fault::FaultKind>().is_ok());
            assert_eq!(fault_class(kind), kind);
            assert!(include_str!("page.css").contains(&format!(".fault.{kind} ")), "{kind}");
        }
    }

    #[test]
    fn line_has_gap_for_missing_values() {
        let plot = Plot {
            end: SECOND,
            scale: Scale::linear(10.0),
            unit: Unit::PerSecond,
            faults: &[],
            bucket_ms: 250,
        };
        let path = line_path(&plot, &[Some(1.0), Some(2.0), None, Some(3.0)]);
        assert_eq!(path.matches('M').count(), 2, "{path}");
        assert_eq!(path.matches('L').count(), 1, "{path}");
    }
}
