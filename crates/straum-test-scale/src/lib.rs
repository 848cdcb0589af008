//! The one factor that scales all randomized tests: the environment variable `STRAUM_TEST_SCALE`.
//!
//! A test states its number of seeds, cases or kills at scale 1, which is what `.ci/run` uses.
//! Plain `cargo test` runs at scale 0.1, and `.ci/nightly` above 1. A higher scale never makes a
//! test weaker.

use std::env;

const VARIABLE: &str = "STRAUM_TEST_SCALE";

/// The scale of the first tier of tests, which leaves the variable unset.
const DEFAULT_SCALE: f64 = 0.1;

/// Returns `count` times the scale, rounded up, so that every test runs at least once.
///
/// # Panics
/// Panics if `STRAUM_TEST_SCALE` is set to anything but a positive number.
pub fn scaled(count: u32) -> u32 {
    multiply(count, scale())
}

/// Like [`scaled`], but never returns less than `count`. For a test whose assertions need that many
/// runs, such as one that expects some seed to find an injected bug.
///
/// # Panics
/// Panics if `STRAUM_TEST_SCALE` is set to anything but a positive number.
pub fn scaled_up(count: u32) -> u32 {
    scaled(count).max(count)
}

/// Returns the step of a test that tries only every `stride`-th case at scale 1. A higher scale
/// shortens the step, down to 1, at which the test tries every case.
///
/// # Panics
/// Panics if `STRAUM_TEST_SCALE` is set to anything but a positive number.
pub fn scaled_stride(stride: u32) -> usize {
    multiply(stride, scale().recip()) as usize
}

/// Returns whether the scale is below 1, at which a test may leave out some of its variants.
///
/// # Panics
/// Panics if `STRAUM_TEST_SCALE` is set to anything but a positive number.
pub fn is_reduced() -> bool {
    scale() < 1.0
}

#[allow(clippy::panic, reason = "a mistyped scale must not silently weaken the tests")]
fn scale() -> f64 {
    let Ok(text) = env::var(VARIABLE) else { return DEFAULT_SCALE };
    parse(&text).unwrap_or_else(|| panic!("{VARIABLE} must be a positive number, not {text:?}"))
}

fn parse(text: &str) -> Option<f64> {
    text.parse().ok().filter(|scale: &f64| scale.is_finite() && *scale > 0.0)
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the product is a whole, positive number, and the cast saturates"
)]
fn multiply(count: u32, factor: f64) -> u32 {
    (f64::from(count) * factor).ceil() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_one_keeps_the_count_and_a_small_scale_keeps_one_run() {
        assert_eq!(multiply(48, 1.0), 48);
        assert_eq!(multiply(48, DEFAULT_SCALE), 5);
        assert_eq!(multiply(1, DEFAULT_SCALE), 1);
        assert_eq!(multiply(48, 100.0), 4_800);
    }

    #[test]
    fn only_positive_numbers_are_scales() {
        assert_eq!(parse("2.5"), Some(2.5));
        for text in ["", "0", "-1", "inf", "NaN", "ten"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
