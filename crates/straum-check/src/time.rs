//! Time units for a run. This module never reads a clock.

/// A duration, or a time since the start of a run, in nanoseconds.
pub type Nanos = u64;

/// One millisecond.
pub const MILLISECOND: Nanos = 1_000_000;

/// One second.
pub const SECOND: Nanos = 1_000 * MILLISECOND;

/// Converts a duration to seconds for display.
#[expect(clippy::cast_precision_loss, reason = "53 bits are enough for statistics")]
pub(crate) fn to_seconds(duration: Nanos) -> f64 {
    duration as f64 / SECOND as f64
}

/// Converts seconds to a duration. Returns 0 for negative values and NaN.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "a float cast saturates"
)]
pub fn from_seconds(seconds: f64) -> Nanos {
    (seconds * SECOND as f64) as Nanos
}
