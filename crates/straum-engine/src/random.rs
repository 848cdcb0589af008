//! A pseudorandom generator, `SplitMix64` (Steele, Lea and Flood, "Fast splittable pseudorandom number generators",
//! 2014): the seed decides all numbers. It is not fit for secrets.

#[derive(Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number below `limit`, which is not 0; about evenly.
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit.max(1)
    }

    /// A number from half of `span` to one and a half of it.
    pub(crate) fn around(&mut self, span: u64) -> u64 {
        span / 2 + self.below(span)
    }

    /// A number from 0 to `limit`, inclusive.
    pub(crate) fn up_to(&mut self, limit: usize) -> usize {
        let choices = (limit as u64).saturating_add(1);
        usize::try_from(self.below(choices)).unwrap_or(limit)
    }

    pub(crate) fn coin(&mut self) -> bool {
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
    fn the_numbers_are_those_of_the_published_generator() {
        let mut random = Random::new(1_234_567);
        let numbers = [random.next(), random.next(), random.next()];
        let published =
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423];
        assert_eq!(numbers, published);
    }
}
