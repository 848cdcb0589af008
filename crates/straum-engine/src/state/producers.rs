//! The state of idempotent producers in a log, by which retries are recognised.
//!
//! The rules are those of Kafka: KIP-98, "Idempotent producer guarantees", and the five batches that a producer may
//! have in flight.

use crate::command::bytes::SEQUENCES;
use crate::command::{Outcome, Producer, ProducerEpoch};
use crate::offset::Offset;

/// The number of a producer's records that are remembered: as many as it may have in flight.
const REMEMBERED: usize = 5;

/// The time without a record after which a producer is forgotten, in milliseconds: a day, as in Kafka.
pub(crate) const EXPIRES_MS: u64 = 24 * 60 * 60 * 1_000;

/// A producer that has appended to a log and is not forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogProducer {
    /// The producer, in the epoch of its last record.
    pub producer: ProducerEpoch,
    /// The sequence number of its last offset.
    pub last_sequence: u32,
    /// The time of its last record, in milliseconds since 1970.
    pub time_ms: u64,
    /// The first offset of its transaction that is open in the log. None if there is none.
    pub open_from: Option<Offset>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProducerState {
    pub(crate) epoch: u16,
    /// The time of its last record, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// The last records, the oldest first. Records that take no offset stand before them, if there are fewer.
    last: [AppendedRecord; REMEMBERED],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppendedRecord {
    pub(crate) first_sequence: u32,
    pub(crate) count: u32,
    pub(crate) offset: Offset,
}

impl ProducerState {
    /// A producer that was stored. None if the number of records is impossible.
    pub(crate) fn restored(epoch: u16, time_ms: u64, last: &[AppendedRecord]) -> Option<Self> {
        let mut restored = Self { epoch, time_ms, ..Self::default() };
        let missing = REMEMBERED.checked_sub(last.len())?;
        restored.last[missing..].copy_from_slice(last);
        (restored.newest().count > 0).then_some(restored)
    }

    /// The last records, the oldest first.
    pub(crate) fn last(&self) -> impl ExactSizeIterator<Item = &AppendedRecord> {
        let missing = self.last.iter().take_while(|record| record.count == 0).count();
        self.last[missing..].iter()
    }

    fn newest(&self) -> &AppendedRecord {
        &self.last[REMEMBERED - 1]
    }

    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.time_ms) >= EXPIRES_MS
    }

    /// The outcome of a record that must not be appended; none if it may be. A new producer may begin with any
    /// sequence number.
    pub(crate) fn refuses(&self, producer: Producer, count: u32) -> Option<Outcome> {
        let Producer { epoch, first_sequence, .. } = producer;
        if epoch < self.epoch {
            return Some(Outcome::Fenced);
        }
        if epoch > self.epoch {
            return (first_sequence != 0).then_some(Outcome::OutOfOrder);
        }
        let is_same =
            |one: &&AppendedRecord| (one.first_sequence, one.count) == (first_sequence, count);
        if let Some(before) = self.last.iter().find(is_same) {
            return Some(Outcome::Duplicate(before.offset));
        }
        let expected = after(self.newest().first_sequence, self.newest().count);
        (first_sequence != expected).then_some(Outcome::OutOfOrder)
    }

    /// The sequence number of its last offset.
    pub(crate) fn last_sequence(&self) -> u32 {
        after(self.newest().first_sequence, self.newest().count.saturating_sub(1))
    }

    /// Notes a record that was appended.
    pub(crate) fn note(&mut self, producer: Producer, count: u32, offset: Offset, time_ms: u64) {
        if producer.epoch != self.epoch {
            self.last = Default::default();
        }
        self.last.rotate_left(1);
        let first_sequence = producer.first_sequence;
        self.last[REMEMBERED - 1] = AppendedRecord { first_sequence, count, offset };
        self.epoch = producer.epoch;
        self.time_ms = time_ms;
    }
}

/// The sequence number after `count` numbers.
fn after(first_sequence: u32, count: u32) -> u32 {
    (first_sequence.wrapping_add(count)) % SEQUENCES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::RecordLocation;
    use crate::command::{Append, Command};
    use crate::state::State;

    fn producer(epoch: u16, first_sequence: u32) -> Producer {
        Producer { id: 1, epoch, first_sequence }
    }

    /// A producer that has appended records of two offsets, with sequence numbers from `first_sequence` on.
    fn known(first_sequence: u32, records: u32) -> ProducerState {
        let mut known = ProducerState { epoch: 3, ..ProducerState::default() };
        for n in 0..records {
            let first_sequence = after(first_sequence, 2 * n);
            known.note(producer(3, first_sequence), 2, u64::from(100 + n), 5);
        }
        known
    }

    #[test]
    fn a_retry_is_told_where_the_first_try_went_for_as_long_as_it_may_be_in_flight() {
        let known = known(10, 7);
        for n in 2..7 {
            let refused = known.refuses(producer(3, 10 + 2 * n), 2);
            assert_eq!(refused, Some(Outcome::Duplicate(u64::from(100 + n))));
        }
        for (first_sequence, count) in [(10, 2), (12, 2), (22, 1), (22, 3), (23, 1)] {
            let refused = known.refuses(producer(3, first_sequence), count);
            assert_eq!(refused, Some(Outcome::OutOfOrder), "{first_sequence} {count}");
        }
    }

    #[test]
    fn what_follows_is_taken_and_a_gap_is_not() {
        let known = known(10, 7);
        assert_eq!(known.refuses(producer(3, 24), 1), None);
        assert_eq!(known.refuses(producer(3, 25), 1), Some(Outcome::OutOfOrder));
    }

    #[test]
    fn the_numbers_begin_anew_after_the_last_one() {
        let known = known(SEQUENCES - 3, 2);
        assert_eq!(known.refuses(producer(3, 1), 2), None);
        let across = known.refuses(producer(3, SEQUENCES - 1), 2);
        assert_eq!(across, Some(Outcome::Duplicate(101)));
    }

    #[test]
    fn a_later_life_begins_at_0_and_fences_the_earlier_ones() {
        let mut known = known(0, 2);
        assert_eq!(known.refuses(producer(4, 1), 1), Some(Outcome::OutOfOrder));
        assert_eq!(known.refuses(producer(4, 0), 1), None);
        known.note(producer(4, 0), 1, 200, 6);
        assert_eq!(known.refuses(producer(3, 4), 1), Some(Outcome::Fenced));
        assert_eq!(known.refuses(producer(4, 0), 1), Some(Outcome::Duplicate(200)));
        assert_eq!(known.last().len(), 1);
    }

    /// Java's producers are idempotent by default, and each start of one has a new id.
    #[test]
    fn the_memory_of_old_producers_comes_back_when_a_segment_is_sorted() {
        let mut state = State::default();
        for day in 0..3 {
            state.set_time(day * EXPIRES_MS);
            let producer = Some(Producer { id: day, epoch: 0, first_sequence: 0 });
            let append = Append { producer, ..Append::record("k", b"v") };
            state.apply(&Command::Append(append), RecordLocation::Memory);
        }
        state.freeze();
        assert_eq!(state.producers.count(), 1);
    }

    #[test]
    fn each_producer_goes_with_the_first_segment_after_its_day_also_if_the_clock_went_back() {
        let mut state = State::default();
        let hours_and_left = [(100, 1), (110, 2), (124, 2), (134, 2), (50, 3), (74, 3)];
        for (hour, left) in hours_and_left {
            state.set_time(hour * EXPIRES_MS / 24);
            let producer = Some(Producer { id: hour, epoch: 0, first_sequence: 0 });
            let append = Append { producer, ..Append::record("k", b"v") };
            state.apply(&Command::Append(append), RecordLocation::Memory);
            state.freeze();
            state.release_all();
            assert_eq!(state.producers.count(), left, "at hour {hour}");
        }
    }
}
