//! Benchmark metrics. A metric is a name, which ends with its unit, and a value.

use std::time::Duration;

use crate::usage::ResourceUsage;

/// A key and its value in the report.
pub(crate) type Metric = (&'static str, f64);

const MILLION: f64 = 1e6;
const MICROSECONDS_PER_SECOND: f64 = 1e6;
const BYTES_PER_MB: f64 = 1e6;
const BYTES_PER_KIB: u64 = 1024;

struct Percentile {
    name: &'static str,
    per_mille: usize,
}

const PERCENTILES: [Percentile; 5] = [
    Percentile { name: "p50_us", per_mille: 500 },
    Percentile { name: "p95_us", per_mille: 950 },
    Percentile { name: "p99_us", per_mille: 990 },
    Percentile { name: "p99_9_us", per_mille: 999 },
    Percentile { name: "max_us", per_mille: 1000 },
];

/// Returns the throughput, CPU and memory metrics for `count` requests.
pub(crate) fn throughput_metrics(usage: &ResourceUsage, count: u64) -> Vec<Metric> {
    let count = to_f64(count);
    vec![
        ("rate_per_s", count / usage.elapsed.as_secs_f64()),
        cpu_metric(usage, count),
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
    let to_metric = |&Percentile { name, per_mille }: &Percentile| {
        let rank = (latencies.len() * per_mille).div_ceil(1000);
        let latency = latencies.get(rank.saturating_sub(1))?;
        Some((name, latency.as_secs_f64() * MICROSECONDS_PER_SECOND))
    };
    PERCENTILES.iter().filter_map(to_metric).collect()
}

/// Returns the CPU time per million requests or records, of which there were `count`.
pub(crate) fn cpu_metric(usage: &ResourceUsage, count: f64) -> Metric {
    ("cpu_s_per_million", usage.cpu.as_secs_f64() * MILLION / count)
}

pub(crate) fn peak_memory_metric(usage: &ResourceUsage) -> Metric {
    ("peak_mb", to_megabytes(u64::from(usage.peak_kib) * BYTES_PER_KIB))
}

pub(crate) fn to_megabytes(bytes: u64) -> f64 {
    to_f64(bytes) / BYTES_PER_MB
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
