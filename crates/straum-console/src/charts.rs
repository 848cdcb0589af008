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

use crate::caller::Caller;
use crate::error::{ConsoleError, Result, Unknowns};

/// The maximum length of a chart's subject, in bytes. Even if every byte is escaped, the query fits
/// in the 32 KiB that a broker accepts before authentication.
const MAX_NAME_BYTES: usize = 4 * 1024;

/// Returns a chart's points, oldest first. Traffic is per sample interval, and latency in seconds.
pub(super) async fn chart(caller: &Caller, subject: ChartSubject) -> Result {
    if !caller.may(Operation::Describe, subject.resource()) {
        return Err(ConsoleError::forbidden("These charts need the Describe permission."));
    }
    let mut shares = Vec::new();
    let mut unknowns = Unknowns::default();
    if let ChartSubject::Topic(name) | ChartSubject::Group(name) = &subject
        && name.len() > MAX_NAME_BYTES
    {
        unknowns.add("the name is too long");
    } else {
        for (_, report) in caller.reports(&ReportQuery { chart: Some(subject) }).await? {
            shares.extend(unknowns.check(report).into_iter().flat_map(|report| report.points));
        }
    }
    let now_ms = system::now().time_ms;
    let (sums, partial) = sum_shares(shares);
    // The newest samples may still be being taken.
    if partial.iter().any(|sum| sum.time_ms + 2 * SAMPLE_INTERVAL_MS < now_ms) {
        unknowns.add("the samples of a broker are missing, as happens when it stops or restarts");
    }
    let points = sums.into_iter().map(|Point { time_ms, traffic, latencies, lag, .. }| {
        json!({
            "time_ms": time_ms,
            "traffic": traffic,
            "mean_latency": latencies.and_then(|it| it.mean_seconds()),
            "p99_latency": latencies.and_then(|it| it.quantile_seconds(0.99)),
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

/// Sums the brokers' shares by time. Returns the complete sums, and those that are too low because
/// they lack the share of a broker that was live at their time.
fn sum_shares(shares: Vec<Point>) -> (Vec<Point>, Vec<Point>) {
    let mut sums = BTreeMap::<u64, (usize, Point)>::new();
    for share in shares {
        sums.entry(share.time_ms)
            .and_modify(|(count, sum)| (*count, *sum) = (*count + 1, add(sum, &share)))
            .or_insert((1, share));
    }
    let mut complete = Vec::new();
    let mut partial = Vec::new();
    for (count, sum) in sums.into_values() {
        if count >= sum.broker_count { complete.push(sum) } else { partial.push(sum) }
    }
    (complete, partial)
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
    fn sum_is_unknown_unless_every_live_broker_knows_its_share() {
        let share =
            |time_ms, broker_count, lag| Point { time_ms, broker_count, lag, ..Point::default() };
        let shares = vec![
            share(10, 1, Some(1)),
            share(20, 2, Some(1)),
            share(20, 2, Some(2)),
            share(30, 2, Some(1)),
            share(30, 2, None),
            share(40, 2, Some(1)),
        ];
        let (sums, partial) = sum_shares(shares);
        assert_eq!(partial.len(), 1);
        let sums: Vec<_> = sums.iter().map(|sum| (sum.time_ms, sum.lag)).collect();
        assert_eq!(sums, [(10, Some(1)), (20, Some(3)), (30, None)]);
    }
}
