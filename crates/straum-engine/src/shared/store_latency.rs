//! The latency of the store: a running mean and its deviation, and the request timeouts derived from them.

use super::{MILLISECOND_NS, SECOND_NS};
use crate::random::Random;

/// The shortest and the longest time-out of a request, before jitter.
const LEAST_TIMEOUT_NS: u64 = 200 * MILLISECOND_NS;
const MOST_TIMEOUT_NS: u64 = SECOND_NS;

const FIRST_GUESS_NS: u64 = 20 * MILLISECOND_NS;

/// The measured times of the store's answers, and the randomness of time-outs.
#[derive(Debug)]
pub(super) struct StoreLatency {
    pub(super) trip: RoundTrip,
    pub(super) random: Random,
}

/// A request to the store that is not answered yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenRequest {
    pub(super) first_ns: u64,
    /// The time of the next attempt, or of giving up, if no answer comes before.
    pub(super) until_ns: u64,
    pub(super) attempts: u32,
}

impl StoreLatency {
    pub(super) fn new(seed: u64) -> Self {
        Self { trip: RoundTrip::new(), random: Random::new(seed) }
    }

    pub(super) fn ask(&mut self, now_ns: u64) -> OpenRequest {
        let until_ns = now_ns + self.trip.timeout_ns(1, &mut self.random);
        OpenRequest { first_ns: now_ns, until_ns, attempts: 1 }
    }

    pub(super) fn ask_again(&mut self, asked: &mut OpenRequest, now_ns: u64) {
        asked.attempts += 1;
        asked.until_ns = now_ns + self.trip.timeout_ns(asked.attempts, &mut self.random);
    }

    pub(super) fn answered(&mut self, asked: &OpenRequest, now_ns: u64) {
        if asked.attempts == 1 {
            self.trip.note(now_ns.saturating_sub(asked.first_ns));
        }
    }

    /// Notes that the store could not answer: it is left alone for a while.
    pub(super) fn failed(&mut self, asked: &mut OpenRequest, now_ns: u64) {
        asked.until_ns = now_ns + self.trip.timeout_ns(asked.attempts, &mut self.random);
    }
}

/// The measured times from request to answer.
#[derive(Debug)]
pub(super) struct RoundTrip {
    pub(super) mean_ns: u64,
    deviation_ns: u64,
    measured: bool,
}

impl RoundTrip {
    pub(super) fn new() -> Self {
        Self { mean_ns: FIRST_GUESS_NS, deviation_ns: FIRST_GUESS_NS / 2, measured: false }
    }

    /// Adds a measured time. A time longer than any time-out comes from a halted replica or store, and counts as the
    /// longest time-out. Requests with several attempts must be left out, since it is not known which of them was
    /// answered.
    pub(super) fn note(&mut self, sample_ns: u64) {
        let sample_ns = sample_ns.min(MOST_TIMEOUT_NS);
        if self.measured {
            let off_ns = self.mean_ns.abs_diff(sample_ns);
            self.deviation_ns = (3 * self.deviation_ns + off_ns) / 4;
            self.mean_ns = (7 * self.mean_ns + sample_ns) / 8;
        } else {
            *self = Self { mean_ns: sample_ns, deviation_ns: sample_ns / 2, measured: true };
        }
    }

    /// The time within which most answers come.
    pub(super) fn mostly_ns(&self) -> u64 {
        self.mean_ns + self.deviation_ns
    }

    /// The time within which nearly all answers come.
    pub(super) fn hardly_ever_ns(&self) -> u64 {
        self.mean_ns + 4 * self.deviation_ns
    }

    /// The time-out of the `attempts`th attempt, from 1: at least two round trips, longer with more attempts, and with
    /// jitter, so that replicas do not act together.
    pub(super) fn timeout_ns(&self, attempts: u32, random: &mut Random) -> u64 {
        let first_ns = (2 * self.mean_ns).max(self.hardly_ever_ns()).max(LEAST_TIMEOUT_NS);
        let doublings = (attempts.saturating_sub(1) / 2).min(8);
        let timeout_ns = (first_ns << doublings).min(MOST_TIMEOUT_NS);
        timeout_ns + random.below(timeout_ns / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_always_takes_as_long_is_always_waited_for() {
        for trip_ms in [1, 100, 200, 400] {
            let mut trip = RoundTrip::new();
            (0..100).for_each(|_| trip.note(trip_ms * MILLISECOND_NS));
            let mut random = Random::new(1);
            for attempts in 1..10 {
                let timeout_ns = trip.timeout_ns(attempts, &mut random);
                assert!(timeout_ns >= 2 * trip_ms * MILLISECOND_NS, "{trip_ms} ms: {timeout_ns}");
                assert!(timeout_ns <= 2 * MOST_TIMEOUT_NS);
            }
        }
    }

    #[test]
    fn a_halt_does_not_make_later_waits_long() {
        let mut trip = RoundTrip::new();
        (0..100).for_each(|_| trip.note(MILLISECOND_NS));
        trip.note(60 * SECOND_NS);
        (0..40).for_each(|_| trip.note(MILLISECOND_NS));
        assert!(trip.mostly_ns() < 20 * MILLISECOND_NS, "{trip:?}");
    }
}
