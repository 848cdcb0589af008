//! A bitmap of the records that a pass retains.

use std::ops::Range;

use crate::convert::lossless_cast;

/// A set of record numbers.
#[derive(Debug, Default)]
pub struct RecordBitmap(Vec<u64>);

fn word_and_mask(number: u64) -> (usize, u64) {
    (lossless_cast(number / 64), 1 << (number % 64))
}

impl RecordBitmap {
    /// Adds a record.
    pub fn insert(&mut self, number: u64) {
        let (word, bit) = word_and_mask(number);
        if word >= self.0.len() {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= bit;
    }

    /// Returns whether a record is in the set.
    pub fn contains(&self, number: u64) -> bool {
        let (word, bit) = word_and_mask(number);
        self.0.get(word).is_some_and(|word| word & bit != 0)
    }

    /// Counts the records of a range that are in the set.
    pub fn count_in(&self, numbers: Range<u64>) -> u64 {
        numbers.map(|number| u64::from(self.contains(number))).sum()
    }
}
