//! The latency of `Produce` requests as plain numbers, for the console's chart.

use kafka_protocol::messages::ApiKey;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use straum_storage::metrics::{LATENCY_BUCKETS, MIN_LATENCY_SECONDS};

use super::{ApiNameLabel, Metrics, RequestLabels};

/// A histogram of latencies. The histograms of different periods or brokers can be added.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Latencies {
    sum_seconds: f64,
    /// The number of requests up to each bucket's bound. The last bucket has no bound.
    cumulative: [u32; LATENCY_BUCKETS as usize + 1],
}

impl Metrics {
    /// Returns the latencies of all `Produce` requests so far. The counts wrap around.
    pub(crate) fn produce_latencies(&self) -> Latencies {
        // The library exposes a histogram's counts only by encoding them.
        let labels = RequestLabels { request: ApiNameLabel(ApiKey::Produce as i16) };
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register("produce", "", self.0.requests.seconds.get_or_create(&labels).clone());
        encode(&mut text, &registry).ok();
        let values = |name| {
            let lines = text.lines().filter(move |line| line.starts_with(name));
            lines.filter_map(|line| line.rsplit(' ').next())
        };
        let sum_seconds = values("produce_sum").find_map(|sum| sum.parse().ok());
        let mut counts = values("produce_bucket").filter_map(|count| count.parse::<u64>().ok());
        #[expect(clippy::cast_possible_truncation, reason = "only differences are used")]
        let cumulative = std::array::from_fn(|_| counts.next().unwrap_or_default() as u32);
        Latencies { sum_seconds: sum_seconds.unwrap_or_default(), cumulative }
    }
}

impl Latencies {
    /// Returns the latencies that were added after `earlier`.
    #[must_use]
    pub(crate) fn since(mut self, earlier: &Self) -> Self {
        self.sum_seconds -= earlier.sum_seconds;
        for (count, earlier) in self.cumulative.iter_mut().zip(earlier.cumulative) {
            *count = count.wrapping_sub(earlier);
        }
        self
    }

    /// Returns the latencies of both histograms.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.sum_seconds += other.sum_seconds;
        for (count, other) in self.cumulative.iter_mut().zip(other.cumulative) {
            *count = count.saturating_add(other);
        }
        self
    }

    fn count(&self) -> Option<f64> {
        self.cumulative.last().filter(|count| **count > 0).map(|count| f64::from(*count))
    }

    /// Returns the mean in seconds, or `None` if there were no requests.
    pub fn mean_seconds(&self) -> Option<f64> {
        Some(self.sum_seconds / self.count()?)
    }

    /// Estimates a quantile (0 to 1) in seconds, as Prometheus's `histogram_quantile` does. Returns
    /// `None` if there were no requests.
    pub fn quantile_seconds(&self, quantile: f64) -> Option<f64> {
        let rank = quantile * self.count()?;
        let mut lower = 0.0;
        let mut upper = MIN_LATENCY_SECONDS;
        let mut below = 0.0;
        for count in self.cumulative.into_iter().take(LATENCY_BUCKETS.into()).map(f64::from) {
            if count >= rank {
                return Some(lower + (upper - lower) * (rank - below) / (count - below));
            }
            lower = upper;
            upper *= 2.0;
            below = count;
        }
        Some(lower)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn mean_and_quantile_cover_only_produce_requests_since_the_earlier_reading() {
        let metrics = Metrics::default();
        let record = |key, ms| metrics.record_response(key as i16, Duration::from_millis(ms));
        record(ApiKey::Produce, 5_000);
        let earlier = metrics.produce_latencies();
        assert_eq!(earlier.since(&earlier).mean_seconds(), None);
        record(ApiKey::Fetch, 500);
        for ms in [1, 1, 1, 97] {
            record(ApiKey::Produce, ms);
        }
        let latencies = metrics.produce_latencies().since(&earlier);
        assert!((0.0249..0.0251).contains(&latencies.mean_seconds().unwrap()));
        assert!((0.0008..0.0016).contains(&latencies.quantile_seconds(0.5).unwrap()));
        assert!((0.097..0.1024).contains(&latencies.quantile_seconds(0.99).unwrap()));
    }
}
