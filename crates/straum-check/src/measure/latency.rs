//! Latencies of successful requests. Percentiles are measured values, never interpolated.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{OperationKind, is_request, to_millis};
use crate::history::{History, Operation, Outcome};
use crate::time::Nanos;

/// Latency percentiles for one kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct LatencyStats {
    /// The number of operations.
    pub count: u64,
    /// The median.
    pub p50_ms: f64,
    /// The 95th percentile.
    pub p95_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    /// The maximum.
    pub max_ms: f64,
}

impl LatencyStats {
    fn from_samples(mut samples: Vec<Nanos>) -> Option<Self> {
        samples.sort_unstable();
        Some(Self {
            count: samples.len() as u64,
            p50_ms: percentile_ms(&samples, 50)?,
            p95_ms: percentile_ms(&samples, 95)?,
            p99_ms: percentile_ms(&samples, 99)?,
            max_ms: percentile_ms(&samples, 100)?,
        })
    }
}

/// Returns the latencies of each operation kind that has samples.
pub(super) fn stats_by_kind(history: &History) -> BTreeMap<OperationKind, LatencyStats> {
    let mut samples: BTreeMap<OperationKind, Vec<Nanos>> = BTreeMap::new();
    for operation in &history.operations {
        if let Some(latency) = request_latency(operation) {
            samples.entry(OperationKind::from_operation(operation)).or_default().push(latency);
        }
    }
    samples
        .into_iter()
        .filter_map(|(kind, samples)| Some((kind, LatencyStats::from_samples(samples)?)))
        .collect()
}

/// Returns the latency of an operation if it is a successful request.
pub(super) fn request_latency(operation: &Operation) -> Option<Nanos> {
    (operation.outcome == Outcome::Ok && is_request(operation))
        .then(|| operation.completed_ns.saturating_sub(operation.invoked_ns))
}

/// Returns the nearest-rank percentile, or `None` if there are no samples.
pub(super) fn percentile_ms(sorted: &[Nanos], percent: usize) -> Option<f64> {
    debug_assert!(sorted.is_sorted());
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted.get(rank.saturating_sub(1)).map(|latency| to_millis(*latency))
}

#[cfg(test)]
mod tests {
    use super::percentile_ms;
    use crate::time::{MILLISECOND, Nanos};

    #[test]
    fn percentile_uses_nearest_rank() {
        let samples: Vec<Nanos> = (1..=200).map(|millis| millis * MILLISECOND).collect();
        let percentiles = [50, 99, 100].map(|percent| percentile_ms(&samples, percent));
        assert_eq!(percentiles, [100.0, 198.0, 200.0].map(Some));
        assert_eq!(percentile_ms(&samples[..1], 99), Some(1.0));
        assert_eq!(percentile_ms(&[], 99), None);
    }
}
