//! A bitmap of the records that a pass retains.

use std::ops::Range;

use crate::convert::lossless;

/// The retained records, by number.
#[derive(Debug, Default)]
pub struct Marks(Vec<u64>);

fn place(number: u64) -> (usize, u64) {
    (lossless(number / 64), 1 << (number % 64))
}

impl Marks {
    /// Marks a record.
    pub fn set(&mut self, number: u64) {
        let (word, bit) = place(number);
        if word >= self.0.len() {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= bit;
    }

    /// Whether a record is marked.
    pub fn has(&self, number: u64) -> bool {
        let (word, bit) = place(number);
        self.0.get(word).is_some_and(|word| word & bit != 0)
    }

    /// The number of marked records in a range.
    pub fn count(&self, numbers: Range<u64>) -> u64 {
        numbers.map(|number| u64::from(self.has(number))).sum()
    }

    /// The last record that is marked.
    pub fn last(&self) -> Option<u64> {
        let word = self.0.iter().rposition(|word| *word != 0)?;
        Some(word as u64 * 64 + u64::from(self.0[word].ilog2()))
    }
}
