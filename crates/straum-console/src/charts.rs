//! Charts of the last hour, summed from the samples of all brokers.

use std::collections::BTreeMap;

use serde_json::json;
use straum_broker::api::cluster::delegation::ReportQuery;
use straum_broker::broker::activity::{
    ChartSubject, HISTORY_MS, Point, SAMPLE_INTERVAL_MS, Traffic,
};
use straum_broker::metrics::latency::Latencies;
use straum_engine::system;
use straum_protocol::acl::Operation;

use crate::caller::{BrokerReport, Caller};
use crate::error::{ConsoleError, Result, Unknowns};

/// The maximum length of a chart's subject, in bytes. Even if every byte is escaped, the query fits
/// in the 32 KiB that a broker accepts before authentication.
const MAX_NAME_BYTES: usize = 4 * 1024;

/// The age up to which a sample may be missing because it is still being taken, in milliseconds.
const SAMPLING_DELAY_MS: u64 = 2 * SAMPLE_INTERVAL_MS;

/// Returns a chart's points, oldest first. Traffic is per sample interval, and latency in seconds.
pub(super) async fn chart(caller: &Caller, subject: ChartSubject) -> Result {
    if !caller.may(Operation::Describe, subject.resource()) {
        return Err(ConsoleError::forbidden("These charts need the Describe permission."));
    }
    let mut samples = Vec::new();
    let mut unknowns = Unknowns::default();
    if let ChartSubject::Topic(name) | ChartSubject::Group(name) = &subject
        && name.len() > MAX_NAME_BYTES
    {
        unknowns.add("the name is too long");
    } else {
        for BrokerReport { report, .. } in
            caller.reports(&ReportQuery { chart: Some(subject) }).await?
        {
            samples.extend(unknowns.check(report).into_iter().flat_map(|report| report.points));
        }
    }

    let now_ms = system::now().time_ms;
    let Sums { complete, partial } = sum_samples(samples);
    if partial.iter().any(|sum| sum.time_ms + SAMPLING_DELAY_MS < now_ms) {
        unknowns.add("the samples of a broker are missing, as happens when it stops or restarts");
    }
    let points = complete.into_iter().map(|Point { time_ms, traffic, latencies, lag, .. }| {
        json!({
            "time_ms": time_ms,
            "traffic": traffic,
            "mean_latency": latencies.and_then(|latencies| latencies.mean_seconds()),
            "p99_latency": latencies.and_then(|latencies| latencies.quantile_seconds(0.99)),
            "lag": lag,
        })
    });
    Ok(json!({
        "points": points.collect::<Vec<_>>(),
        "now_ms": now_ms,
        "interval_ms": SAMPLE_INTERVAL_MS,
        "history_ms": HISTORY_MS,
        "unknowns": unknowns,
    }))
}

/// The sums of the brokers' samples, oldest first.
#[derive(Default)]
struct Sums {
    complete: Vec<Point>,
    /// The sums that are too low, because they lack the sample of a broker that was live then.
    partial: Vec<Point>,
}

/// Sums the brokers' samples by time.
fn sum_samples(samples: Vec<Point>) -> Sums {
    let mut by_time = BTreeMap::<u64, Vec<Point>>::new();
    for sample in samples {
        by_time.entry(sample.time_ms).or_default().push(sample);
    }
    let mut sums = Sums::default();
    for samples in by_time.into_values() {
        let count = samples.len();
        let Some(sum) = samples.into_iter().reduce(|a, b| add(&a, &b)) else { continue };
        if count >= sum.broker_count { sums.complete.push(sum) } else { sums.partial.push(sum) }
    }
    sums
}

fn add(a: &Point, b: &Point) -> Point {
    Point {
        time_ms: a.time_ms,
        broker_count: a.broker_count.max(b.broker_count),
        traffic: a.traffic.zip(b.traffic).map(|(a, b)| Traffic::merge(a, b)),
        latencies: a.latencies.zip(b.latencies).map(|(a, b)| Latencies::merge(a, b)),
        lag: a.lag.zip(b.lag).map(|(a, b)| a.saturating_add(b)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_is_unknown_unless_every_live_broker_knows_its_portion() {
        let sample =
            |time_ms, broker_count, lag| Point { time_ms, broker_count, lag, ..Point::default() };
        let samples = vec![
            sample(10, 1, Some(1)),
            sample(20, 2, Some(1)),
            sample(20, 2, Some(2)),
            sample(30, 2, Some(1)),
            sample(30, 2, None),
            sample(40, 2, Some(1)),
        ];
        let Sums { complete: sums, partial } = sum_samples(samples);
        assert_eq!(partial.len(), 1);
        let sums: Vec<_> = sums.iter().map(|sum| (sum.time_ms, sum.lag)).collect();
        assert_eq!(sums, [(10, Some(1)), (20, Some(3)), (30, None)]);
    }
}
