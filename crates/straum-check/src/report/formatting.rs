//! Human-readable formatting. Measured values have about three significant digits; counts are
//! exact.

use crate::measure::to_millis;
use crate::time::{Nanos, to_seconds};

/// Formats a count with thousands separators: `1,234,567`.
pub(super) fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 4 / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a count with a regular noun: `3 polls`, `1 poll`, `2 crashes`.
pub fn pluralize(number: u64, noun: &str) -> String {
    let suffix = if noun.ends_with("sh") { "es" } else { "s" };
    pluralize_irregular(number, noun, &format!("{noun}{suffix}"))
}

/// Formats a count with an irregular noun: `3 anomalies`, `1 anomaly`.
pub(super) fn pluralize_irregular(number: u64, singular: &str, plural: &str) -> String {
    format!("{} {}", format_count(number), if number == 1 { singular } else { plural })
}

/// Formats a value to about three significant digits: `0.012`, `1.23`, `12.3`, `123`, `1,235`.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "never negative")]
pub(super) fn format_three_digits(value: f64) -> String {
    match value {
        v if v >= 999.5 => format_count(v.round() as u64),
        v if v >= 99.95 => format!("{v:.0}"),
        v if v >= 9.995 => format!("{v:.1}"),
        v if v >= 0.995 => format!("{v:.2}"),
        v if v >= 0.000_5 => format!("{v:.3}"),
        _ => "0".to_owned(),
    }
}

/// Formats a duration in milliseconds: `0.123 ms`, `12.3 ms`, `1.23 s`.
pub(super) fn format_duration_ms(value: f64) -> String {
    if value >= 999.5 {
        format!("{} s", format_three_digits(value / 1_000.0))
    } else {
        format!("{} ms", format_three_digits(value))
    }
}

/// Formats a duration like [`format_duration_ms`].
pub(super) fn format_duration(duration: Nanos) -> String {
    format_duration_ms(to_millis(duration))
}

/// Formats a time since the start of the run: `12.304 s`.
pub(super) fn format_timestamp(at: Nanos) -> String {
    format!("{:.3} s", to_seconds(at))
}

/// Formats a fraction as a percentage: `99.98 %`. Never rounds up to 100 %.
pub(super) fn format_percent(fraction: f64) -> String {
    match fraction * 100.0 {
        p if p >= 100.0 => "100 %".to_owned(),
        p if p > 99.99 => "> 99.99 %".to_owned(),
        p if p > 99.0 => format!("{p:.2} %"),
        p => format!("{p:.1} %"),
    }
}

/// Truncates text to `max_chars`, ending it with `…` if it was longer.
pub(super) fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    let mut short: String = text.chars().take(max_chars.saturating_sub(1)).collect();
    short.push('…');
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_has_thousands_separators() {
        assert_eq!(
            [0, 999, 1_000, 1_234_567].map(format_count),
            ["0", "999", "1,000", "1,234,567"]
        );
    }

    #[test]
    fn duration_has_three_digits_and_suitable_unit() {
        let durations = [0.0, 0.012_34, 1.234, 99.99, 999.9, 12_345.0].map(format_duration_ms);
        assert_eq!(durations, ["0 ms", "0.012 ms", "1.23 ms", "100 ms", "1.00 s", "12.3 s"]);
    }

    #[test]
    fn percent_does_not_round_up_to_100() {
        assert_eq!([1.0, 0.999_999, 0.5].map(format_percent), ["100 %", "> 99.99 %", "50.0 %"]);
    }

    #[test]
    fn truncated_text_ends_with_ellipsis() {
        assert_eq!([truncate("åäö", 3), truncate("åäöü", 3)], ["åäö", "åä…"]);
    }
}
