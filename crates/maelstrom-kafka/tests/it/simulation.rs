//! Runs simulated clusters under every kind of fault. The checker must find no anomalies.

use straum_check::checker::Validity;
use straum_check::fault;
use straum_check::history::{Operation, Outcome};
use straum_check::measure::{OperationKind, measure};
use straum_check::network::LatencyDistribution;
use straum_check::time::{MILLISECOND, SECOND};
use straum_test_scale::scaled_up;

use crate::harness::{
    StoreBug, assert_no_anomalies, check_recording, default_settings, random_fault_settings,
    simulate,
};
use crate::seeds::seeds_to_run;

#[test]
#[ignore = "slow"]
fn no_anomalies_under_random_faults() {
    for seed in seeds_to_run(200) {
        assert_no_anomalies(&random_fault_settings(seed), "no_anomalies_under_random_faults");
    }
}

/// For each store bug, the minimum number of the first 24 seeds that must detect it.
/// `internals/journal-protocol.md` has the current numbers.
const MIN_DETECTIONS: &[(StoreBug, u64)] = &[
    (StoreBug::ReportsExistingAsCreated, 12),
    (StoreBug::Overwrites, 12),
    (StoreBug::MissesExistingValues, 2),
];

/// Always runs at least the 24 seeds that [`MIN_DETECTIONS`] refers to.
#[test]
#[ignore = "slow"]
fn store_bugs_are_detected() {
    let seeds = 0..u64::from(scaled_up(24));
    for (bug, min_detections) in MIN_DETECTIONS {
        let detecting_seeds = seeds.clone().filter(|seed| {
            let recording = simulate(&random_fault_settings(*seed), Some(*bug));
            check_recording(&recording).validity == Validity::Invalid
        });
        let detections = detecting_seeds.count() as u64;
        println!("{bug:?}: found in {detections} of {} seeds", seeds.end);
        assert!(detections >= *min_detections, "{bug:?}: found in {detections}");
    }
}

/// Five nodes compete, with 100 ms of latency and no faults. A send takes two round trips and
/// rarely more than six, and no node starves when latency varies.
#[test]
#[ignore = "slow"]
fn send_takes_few_round_trips_at_high_latency() {
    for (distribution, max_p99_ms) in
        [(LatencyDistribution::Constant, 1_400.0), (LatencyDistribution::Exponential, 3_000.0)]
    {
        let mut settings = default_settings(1);
        settings.node_count = 5;
        settings.concurrency = 20;
        settings.rate = 1_000.0;
        settings.network.latency = 100 * MILLISECOND;
        settings.network.distribution = distribution;
        settings.time_limit_ns = 30 * SECOND;
        let recording =
            assert_no_anomalies(&settings, "send_takes_few_round_trips_at_high_latency");
        let sends = measure(&recording.history).latencies[&OperationKind::Send];
        let is_fast = sends.p50_ms < 500.0 && sends.p99_ms < max_p99_ms && sends.max_ms < 4_500.0;
        assert!(is_fast, "{distribution:?}: {sends:?}");
    }
}

/// Partitioned nodes cannot forward their commit groups and must compete. Their clients still get
/// replies, and at most one request in a thousand takes more than five seconds.
#[test]
#[ignore = "slow"]
fn partitions_only_add_latency() {
    let mut timeouts = 0;
    let mut total = 0;
    for seed in seeds_to_run(20) {
        let mut settings = default_settings(seed);
        settings.node_count = 5;
        settings.concurrency = 20;
        settings.network.latency = [1, 20, 50][(seed % 3) as usize] * MILLISECOND;
        settings.network.distribution = LatencyDistribution::Exponential;
        settings.time_limit_ns = 15 * SECOND;
        settings.fault_interval_ns = 3 * SECOND;
        settings.faults = vec![fault::FaultKind::Partition];
        let recording = assert_no_anomalies(&settings, "partitions_only_add_latency");
        let timed_out = |operation: &&Operation| matches!(&operation.outcome, Outcome::Info(error) if error.code == 0);
        timeouts += recording.history.operations.iter().filter(timed_out).count();
        total += recording.history.operations.len();
    }
    assert!(1_000 * timeouts <= total, "{timeouts} of {total} requests timed out after 5 s");
}
