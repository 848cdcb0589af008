//! Benchmark metrics. A metric is a name, which ends with its unit, and a value.

use std::time::Duration;

use crate::usage::ResourceUsage;

pub(crate) type Metric = (&'static str, f64);

/// The name and per-mille rank of each reported percentile.
const PERCENTILES: [(&str, usize); 5] =
    [("p50_us", 500), ("p95_us", 950), ("p99_us", 990), ("p99_9_us", 999), ("max_us", 1000)];

/// Returns the throughput, CPU and memory metrics for `count` requests.
pub(crate) fn throughput_metrics(usage: &ResourceUsage, count: u64) -> Vec<Metric> {
    let count = to_f64(count);
    vec![
        ("rate_per_s", count / usage.elapsed.as_secs_f64()),
        ("cpu_s_per_million", usage.cpu.as_secs_f64() * 1e6 / count),
        peak_memory_metric(usage),
    ]
}

/// Returns the throughput metrics plus latency percentiles for individually timed requests.
pub(crate) fn latency_metrics(usage: &ResourceUsage, latencies: Vec<Duration>) -> Vec<Metric> {
    let metrics = throughput_metrics(usage, latencies.len() as u64);
    metrics.into_iter().chain(latency_percentiles(latencies)).collect()
}

pub(crate) fn latency_percentiles(mut latencies: Vec<Duration>) -> Vec<Metric> {
    latencies.sort_unstable();
    let to_metric = |&(name, per_mille): &(&'static str, usize)| {
        let rank = (latencies.len() * per_mille).div_ceil(1000);
        let latency = latencies.get(rank.saturating_sub(1))?;
        Some((name, latency.as_secs_f64() * 1e6))
    };
    PERCENTILES.iter().filter_map(to_metric).collect()
}

pub(crate) fn peak_memory_metric(usage: &ResourceUsage) -> Metric {
    ("peak_mb", f64::from(usage.peak_kib) * 1024.0 / 1e6)
}

/// Returns the median, or `None` if `values` is empty.
pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    let lower = values[(values.len() - 1) / 2];
    Some(f64::midpoint(lower, upper))
}

/// Formats a value with about four significant digits.
pub(crate) fn format_value(value: f64) -> String {
    match value {
        1000.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.3}"),
    }
}

#[expect(clippy::cast_precision_loss, reason = "metrics need no more than 53 bits")]
pub(crate) fn to_f64(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_nearest_rank() {
        let millis = |count| (1..=count).map(Duration::from_millis).collect();
        let values =
            |latencies| latency_percentiles(latencies).into_iter().map(|(_, value)| value / 1e3);
        assert!(values(millis(200)).eq([100.0, 190.0, 198.0, 200.0, 200.0]));
        assert!(values(millis(1)).eq([1.0; 5]));
        assert!(latency_percentiles(Vec::new()).is_empty());
    }

    #[test]
    fn median_handles_empty_odd_and_even_input() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![9.0]), Some(9.0));
        assert_eq!(median(vec![9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![9.0, 1.0, 2.0, 4.0]), Some(3.0));
    }
}
