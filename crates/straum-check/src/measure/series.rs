//! Time series for charts, in at most [`MAX_BUCKETS`] equal buckets.

use std::collections::BTreeMap;

use serde::Serialize;

use super::lag::PollLag;
use super::{
    OperationKind, OutcomeCounts, last_completion_time, latency, to_f64, to_millis,
    workload_requests,
};
use crate::history::History;
use crate::time::{MILLISECOND, Nanos, to_seconds};

/// Maximum number of buckets.
const MAX_BUCKETS: u64 = 200;

/// Statistics over time. Element *i* of each list covers the bucket that starts `i * bucket_ms`
/// into the run. The last bucket extends to the end of the run and may be up to twice as long.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct TimeSeries {
    /// The duration of a bucket.
    pub bucket_ms: u64,
    /// Operation rates, bucketed by completion time. Excludes the final polls.
    pub rates: RateSeries,
    /// Latencies, bucketed by invocation time.
    pub latencies: BTreeMap<OperationKind, LatencySeries>,
    /// The highest lag among the polls invoked in each bucket. `None` for a bucket without polls.
    pub worst_lag_ms: Vec<Option<f64>>,
}

/// Completed requests per second, by outcome.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct RateSeries {
    /// Requests that took effect.
    pub ok_per_s: Vec<f64>,
    /// Requests that definitely did not take effect.
    pub fail_per_s: Vec<f64>,
    /// Requests with an indeterminate outcome.
    pub info_per_s: Vec<f64>,
}

/// Latencies of one kind of operation over time. `None` marks a bucket without samples.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct LatencySeries {
    /// The median.
    pub p50_ms: Vec<Option<f64>>,
    /// The 99th percentile.
    pub p99_ms: Vec<Option<f64>>,
    /// The maximum.
    pub max_ms: Vec<Option<f64>>,
}

impl TimeSeries {
    /// Returns the number of buckets.
    pub(crate) fn len(&self) -> usize {
        self.worst_lag_ms.len()
    }
}

pub(super) fn build_time_series(history: &History, lags: &[PollLag]) -> TimeSeries {
    let buckets = TimeBuckets::covering(last_completion_time(history));
    TimeSeries {
        bucket_ms: buckets.width / MILLISECOND,
        rates: rate_series(history, &buckets),
        latencies: latency_series_by_kind(history, &buckets),
        worst_lag_ms: worst_lag_series(history, lags, &buckets),
    }
}

/// The division of a run into time buckets.
struct TimeBuckets {
    width: Nanos,
    count: usize,
    end: Nanos,
}

impl TimeBuckets {
    /// Chooses the smallest width of 1, 2 or 5 times a power of ten milliseconds that needs at most
    /// [`MAX_BUCKETS`] buckets.
    fn covering(end: Nanos) -> Self {
        let mut width = MILLISECOND;
        for factor in [2, 5, 10].into_iter().cycle() {
            if end <= width * MAX_BUCKETS {
                break;
            }
            let decade = 10_u64.pow(width.ilog10());
            width = decade * factor;
        }
        let count = usize::try_from((end / width).clamp(1, MAX_BUCKETS)).unwrap_or(1);
        Self { width, count, end }
    }

    fn index_of(&self, at: Nanos) -> usize {
        usize::try_from(at / self.width).unwrap_or(usize::MAX).min(self.count - 1)
    }

    fn width_s(&self, index: usize) -> f64 {
        let start = self.width * index as u64;
        let span =
            if index + 1 == self.count { self.end.saturating_sub(start) } else { self.width };
        to_seconds(span.max(self.width))
    }
}

fn rate_series(history: &History, buckets: &TimeBuckets) -> RateSeries {
    let mut by_bucket = vec![OutcomeCounts::default(); buckets.count];
    for operation in workload_requests(history) {
        by_bucket[buckets.index_of(operation.completed_ns)].add(&operation.outcome);
    }
    let mut rates = RateSeries::default();
    for (index, counts) in by_bucket.into_iter().enumerate() {
        let width_s = buckets.width_s(index);
        rates.ok_per_s.push(to_f64(counts.ok) / width_s);
        rates.fail_per_s.push(to_f64(counts.fail) / width_s);
        rates.info_per_s.push(to_f64(counts.info) / width_s);
    }
    rates
}

fn latency_series_by_kind(
    history: &History,
    buckets: &TimeBuckets,
) -> BTreeMap<OperationKind, LatencySeries> {
    let mut samples: BTreeMap<OperationKind, Vec<Vec<Nanos>>> = BTreeMap::new();
    for operation in &history.operations {
        if let Some(latency_ns) = latency::request_latency(operation) {
            let by_bucket = samples
                .entry(OperationKind::from_operation(operation))
                .or_insert_with(|| vec![Vec::new(); buckets.count]);
            by_bucket[buckets.index_of(operation.invoked_ns)].push(latency_ns);
        }
    }
    samples.into_iter().map(|(kind, by_bucket)| (kind, latency_series(by_bucket))).collect()
}

fn latency_series(by_bucket: Vec<Vec<Nanos>>) -> LatencySeries {
    let mut series = LatencySeries::default();
    for mut samples in by_bucket {
        samples.sort_unstable();
        series.p50_ms.push(latency::percentile_ms(&samples, 50));
        series.p99_ms.push(latency::percentile_ms(&samples, 99));
        series.max_ms.push(latency::percentile_ms(&samples, 100));
    }
    series
}

fn worst_lag_series(
    history: &History,
    lags: &[PollLag],
    buckets: &TimeBuckets,
) -> Vec<Option<f64>> {
    let mut worst: Vec<Option<Nanos>> = vec![None; buckets.count];
    for lag in lags {
        let invoked_ns = history.operations[lag.operation].invoked_ns;
        let slot = &mut worst[buckets.index_of(invoked_ns)];
        *slot = (*slot).max(Some(lag.lag_ns));
    }
    worst.into_iter().map(|lag_ns| lag_ns.map(to_millis)).collect()
}
