//! A deterministic pseudorandom number generator: `SplitMix64` (Steele, Lea and Flood, "Fast
//! splittable pseudorandom number generators", 2014). It is not cryptographically secure.

#[derive(Debug)]
pub(crate) struct SplitMix64 {
    state: u64,
}

impl SplitMix64 {
    pub(crate) fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a roughly uniform number in `0..limit`, or 0 if `limit` is 0.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit.max(1)
    }

    /// Returns a number between 0.5 and 1.5 times `span`.
    pub(crate) fn jitter(&mut self, span: u64) -> u64 {
        span / 2 + self.below(span)
    }

    /// Returns a number in `0..=limit`.
    pub(crate) fn up_to(&mut self, limit: usize) -> usize {
        let choices = (limit as u64).saturating_add(1);
        usize::try_from(self.below(choices)).unwrap_or(limit)
    }

    pub(crate) fn coin_flip(&mut self) -> bool {
        self.up_to(1) == 1
    }

    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.up_to(last));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_matches_reference_implementation() {
        let mut rng = SplitMix64::new(1_234_567);
        let numbers = [rng.next(), rng.next(), rng.next()];
        let published =
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423];
        assert_eq!(numbers, published);
    }
}
