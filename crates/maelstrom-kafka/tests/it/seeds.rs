//! Chooses the seeds of a randomized test. `STRAUM_TEST_SCALE` scales their number, and
//! `STRAUM_SEED=17` reproduces one seed.

use straum_test_scale::scaled;

/// Returns the seeds of a test that runs `count` seeds at scale 1.
pub(crate) fn seeds_to_run(count: u32) -> Vec<u64> {
    match std::env::var("STRAUM_SEED").ok().and_then(|seed| seed.parse().ok()) {
        Some(seed) => vec![seed],
        None => (0..u64::from(scaled(count))).collect(),
    }
}
