//! Message latency distributions.

use fastrand::Rng;

use crate::time::Nanos;

/// The distribution of latencies around their mean (`--latency-dist`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LatencyDistribution {
    /// Always the mean.
    #[default]
    Constant,
    /// Uniform between 0 and twice the mean.
    Uniform,
    /// Exponential: mostly short, with a long tail.
    Exponential,
}

impl LatencyDistribution {
    /// Samples a latency. Does not advance `rng` if the mean is 0 or the distribution is constant.
    pub(super) fn sample(self, mean: Nanos, rng: &mut Rng) -> Nanos {
        if mean == 0 {
            return 0;
        }
        match self {
            Self::Constant => mean,
            Self::Uniform => rng.u64(0..=mean.saturating_mul(2)),
            Self::Exponential => scale_latency(mean, -(1.0 - rng.f64()).ln()),
        }
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "float casts saturate, and 53 bits of precision suffice for a latency"
)]
fn scale_latency(mean: Nanos, factor: f64) -> Nanos {
    (mean as f64 * factor) as Nanos
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::MILLISECOND;

    #[test]
    fn sample_mean_matches_configured_mean() {
        let mut rng = Rng::with_seed(1);
        for distribution in [
            LatencyDistribution::Constant,
            LatencyDistribution::Uniform,
            LatencyDistribution::Exponential,
        ] {
            let sum: u64 = (0..10_000).map(|_| distribution.sample(MILLISECOND, &mut rng)).sum();
            let mean = sum / 10_000;
            assert!((950_000..1_050_000).contains(&mean), "{distribution:?}: {mean}");
        }
    }
}
