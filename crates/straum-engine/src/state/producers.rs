//! Per-log state of idempotent producers, used to deduplicate retries.
//!
//! The semantics follow Kafka: see KIP-98, "Idempotent producer guarantees". A producer may have up
//! to five record batches in flight.

use std::ops::RangeInclusive;

use super::State;
use super::log::LogId;
use crate::command::encoding::SEQUENCE_MODULUS;
use crate::command::{Expiration, Outcome, ProducerEpoch, ProducerSequence};
use crate::offset::Offset;

/// The number of appends tracked per producer, which equals the number that it may have in flight.
const TRACKED_APPENDS: usize = 5;

/// The resolution of a producer's idle time, in milliseconds. It spares most appends an update of
/// the index.
const AGE_STEP_MS: u64 = 1_000;

/// A producer that has appended to a log and is still tracked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogProducer {
    /// The producer id, and the epoch of its last append.
    pub producer: ProducerEpoch,
    /// The sequence number of the last offset that it appended.
    pub last_sequence: u32,
    /// The time of its last append, in Unix milliseconds.
    pub time_ms: u64,
    /// Whether it is the current producer of a transactional id.
    pub is_transactional: bool,
    /// The first offset of its open transaction in this log, if any.
    pub transaction_start_offset: Option<Offset>,
}

/// Identifies a producer's state in one log. The producers of a log sort together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProducerKey {
    pub(crate) log_id: LogId,
    pub(crate) producer_id: u64,
}

impl ProducerKey {
    /// Returns the range that contains the keys of all producers of a log.
    pub(crate) fn all_of_log(log_id: LogId) -> RangeInclusive<Self> {
        Self { log_id, producer_id: 0 }..=Self { log_id, producer_id: u64::MAX }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProducerState {
    pub(crate) epoch: u16,
    /// The time of the last append, in Unix milliseconds.
    pub(crate) time_ms: u64,
    /// The most recent appends, oldest first. Unused leading slots have a count of 0.
    recent_appends: [RecentAppend; TRACKED_APPENDS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecentAppend {
    pub(crate) first_sequence: u32,
    pub(crate) count: u32,
    pub(crate) offset: Offset,
}

impl ProducerState {
    /// Rebuilds a stored producer. Returns `None` if the number of appends is invalid.
    pub(crate) fn restore(
        epoch: u16,
        time_ms: u64,
        recent_appends: &[RecentAppend],
    ) -> Option<Self> {
        let mut restored = Self { epoch, time_ms, ..Self::default() };
        let unused_count = TRACKED_APPENDS.checked_sub(recent_appends.len())?;
        restored.recent_appends[unused_count..].copy_from_slice(recent_appends);
        (restored.newest_append().count > 0).then_some(restored)
    }

    /// Returns the most recent appends, oldest first.
    pub(crate) fn recent_appends(&self) -> impl ExactSizeIterator<Item = &RecentAppend> {
        let unused_count =
            self.recent_appends.iter().take_while(|append| append.count == 0).count();
        self.recent_appends[unused_count..].iter()
    }

    fn newest_append(&self) -> &RecentAppend {
        &self.recent_appends[TRACKED_APPENDS - 1]
    }

    fn age_step(&self) -> u64 {
        self.time_ms / AGE_STEP_MS
    }

    /// Validates a payload's epoch and sequence number. Returns the outcome if the payload must not
    /// be appended, or `None` if it may be. A new epoch must start at sequence number 0.
    pub(crate) fn check_sequence(&self, producer: ProducerSequence, count: u32) -> Option<Outcome> {
        let ProducerSequence { epoch, first_sequence, .. } = producer;
        if epoch < self.epoch {
            return Some(Outcome::Fenced);
        }
        if epoch > self.epoch {
            return (first_sequence != 0).then_some(Outcome::OutOfOrder);
        }
        let is_same = |append: &&RecentAppend| {
            (append.first_sequence, append.count) == (first_sequence, count)
        };
        if let Some(duplicate) = self.recent_appends.iter().find(is_same) {
            return Some(Outcome::Duplicate(duplicate.offset));
        }
        let expected =
            advance_sequence(self.newest_append().first_sequence, self.newest_append().count);
        (first_sequence != expected).then_some(Outcome::OutOfOrder)
    }

    /// Returns the sequence number of the last offset appended.
    pub(crate) fn last_sequence(&self) -> u32 {
        advance_sequence(
            self.newest_append().first_sequence,
            self.newest_append().count.saturating_sub(1),
        )
    }

    /// Tracks a successful append.
    pub(crate) fn track_append(
        &mut self,
        producer: ProducerSequence,
        count: u32,
        offset: Offset,
        time_ms: u64,
    ) {
        debug_assert!(count > 0, "a count of 0 marks an unused slot");
        if producer.epoch != self.epoch {
            self.recent_appends = Default::default();
        }
        self.recent_appends.rotate_left(1);
        let first_sequence = producer.first_sequence;
        self.recent_appends[TRACKED_APPENDS - 1] = RecentAppend { first_sequence, count, offset };
        self.epoch = producer.epoch;
        self.time_ms = time_ms;
    }
}

impl State {
    /// Changes a producer's state in a log, and creates it first if necessary.
    #[inline]
    pub(crate) fn update_producer(
        &mut self,
        key: ProducerKey,
        update: impl FnOnce(&mut ProducerState),
    ) {
        if let Some(producer) = self.producers.get_mut(&key) {
            let step = producer.age_step();
            update(producer);
            if step != producer.age_step() {
                self.producers_by_age.remove(&(step, key));
                self.producers_by_age.insert((producer.age_step(), key));
            }
        } else {
            let mut producer = ProducerState::default();
            update(&mut producer);
            self.producers_by_age.insert((producer.age_step(), key));
            self.producers.insert(key, producer);
        }
        if let Some(changed) = &mut self.changed_producers {
            changed.keys.insert(key);
        }
    }

    pub(crate) fn remove_producer(&mut self, key: ProducerKey) {
        if let Some(producer) = self.producers.get(&key) {
            self.producers_by_age.remove(&(producer.age_step(), key));
            self.producers.remove(&key);
            self.changed_producers = None;
        }
    }

    /// Returns the earliest cutoff at which a producer expires, in Unix milliseconds.
    pub(crate) fn oldest_producer_ms(&self) -> Option<u64> {
        self.producers_by_age.first().map(|(step, _)| (step + 1).saturating_mul(AGE_STEP_MS))
    }

    /// Returns the latest time up to `until_ms` of any producer's last append to a log, in Unix
    /// milliseconds, rounded down to [`AGE_STEP_MS`].
    pub(crate) fn last_append_ms(&self, until_ms: u64) -> Option<u64> {
        let last_key = ProducerKey { log_id: LogId::MAX, producer_id: u64::MAX };
        let mut earlier = self.producers_by_age.range(..=(until_ms / AGE_STEP_MS, last_key));
        earlier.next_back().map(|(step, _)| step * AGE_STEP_MS)
    }

    pub(super) fn expire_producers(&mut self, expiration: Expiration) -> Outcome {
        for _ in 0..expiration.max_count {
            let is_due = self.oldest_producer_ms().is_some_and(|ms| ms <= expiration.time_ms);
            let Some(&(_, key)) = self.producers_by_age.first().filter(|_| is_due) else { break };
            let transactional_id = self.transactional_id(key.producer_id);
            if transactional_id.is_some_and(|id| self.open_transactions.contains(id)) {
                // A producer with an open transaction counts as active now.
                let time_ms = self.time_ms.max(expiration.time_ms);
                self.update_producer(key, |producer| producer.time_ms = time_ms);
            } else {
                self.remove_producer(key);
            }
        }
        Outcome::Done
    }

    /// Rebuilds the index of the producers after a restore.
    pub(crate) fn rebuild_producer_index(&mut self) {
        let entries = self.producers.range(..);
        self.producers_by_age = entries.map(|(key, state)| (state.age_step(), *key)).collect();
    }
}

/// Returns the sequence number `count` after `first_sequence`, with wraparound.
fn advance_sequence(first_sequence: u32, count: u32) -> u32 {
    (first_sequence.wrapping_add(count)) % SEQUENCE_MODULUS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::PayloadLocation;
    use crate::command::{Append, Command};

    fn producer(epoch: u16, first_sequence: u32) -> ProducerSequence {
        ProducerSequence { id: 1, epoch, first_sequence }
    }

    /// Builds a producer that has appended payloads of two offsets each, starting at
    /// `first_sequence`.
    fn producer_with_appends(first_sequence: u32, payloads: u32) -> ProducerState {
        let mut state = ProducerState { epoch: 3, ..ProducerState::default() };
        for n in 0..payloads {
            let first_sequence = advance_sequence(first_sequence, 2 * n);
            state.track_append(producer(3, first_sequence), 2, u64::from(100 + n), 5);
        }
        state
    }

    #[test]
    fn retry_within_in_flight_window_returns_original_offset() {
        let state = producer_with_appends(10, 7);
        for n in 2..7 {
            let outcome = state.check_sequence(producer(3, 10 + 2 * n), 2);
            assert_eq!(outcome, Some(Outcome::Duplicate(u64::from(100 + n))));
        }
        for (first_sequence, count) in [(10, 2), (12, 2), (22, 1), (22, 3), (23, 1)] {
            let outcome = state.check_sequence(producer(3, first_sequence), count);
            assert_eq!(outcome, Some(Outcome::OutOfOrder), "{first_sequence} {count}");
        }
    }

    #[test]
    fn next_sequence_is_accepted_and_gap_is_rejected() {
        let state = producer_with_appends(10, 7);
        assert_eq!(state.check_sequence(producer(3, 24), 1), None);
        assert_eq!(state.check_sequence(producer(3, 25), 1), Some(Outcome::OutOfOrder));
    }

    #[test]
    fn sequence_numbers_wrap_around() {
        let state = producer_with_appends(SEQUENCE_MODULUS - 3, 2);
        assert_eq!(state.check_sequence(producer(3, 1), 2), None);
        let wrapped_retry = state.check_sequence(producer(3, SEQUENCE_MODULUS - 1), 2);
        assert_eq!(wrapped_retry, Some(Outcome::Duplicate(101)));
    }

    #[test]
    fn new_epoch_starts_at_zero_and_fences_old_epoch() {
        let mut state = producer_with_appends(0, 2);
        assert_eq!(state.check_sequence(producer(4, 1), 1), Some(Outcome::OutOfOrder));
        assert_eq!(state.check_sequence(producer(4, 0), 1), None);
        state.track_append(producer(4, 0), 1, 200, 6);
        assert_eq!(state.check_sequence(producer(3, 4), 1), Some(Outcome::Fenced));
        assert_eq!(state.check_sequence(producer(4, 0), 1), Some(Outcome::Duplicate(200)));
        assert_eq!(state.recent_appends().len(), 1);
    }

    #[test]
    fn producers_expire_oldest_first_and_in_bounded_steps() {
        let mut state = State::default();
        let appends = [(1, 0, 5_000), (2, 0, 9_000), (3, 0, 2_000), (4, 0, 7_000), (1, 1, 20_000)];
        for (id, first_sequence, time_ms) in appends {
            state.set_time(time_ms);
            let producer = Some(ProducerSequence { id, epoch: 0, first_sequence });
            let append = Append { producer, ..Append::new("k", b"v") };
            state.apply(&Command::Append(append), PayloadLocation::Memory);
        }
        let maintained = state.producers_by_age.clone();
        state.rebuild_producer_index();
        assert_eq!(state.producers_by_age, maintained);
        let mut expire = |time_ms, max_count| {
            state.expire_producers(Expiration { time_ms, max_count });
            state.producers.range(..).map(|(key, _)| key.producer_id).collect::<Vec<_>>()
        };
        assert_eq!(expire(2_000, 9), [1, 2, 3, 4]);
        assert_eq!(expire(20_000, 2), [1, 2]);
        assert_eq!(expire(20_000, 9), [1]);
        state.apply(&Command::DeleteLog { log: "k" }, PayloadLocation::Memory);
        assert_eq!(state.oldest_producer_ms(), None);
    }
}
