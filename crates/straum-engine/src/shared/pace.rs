//! The time to act: at once after a pause. Under load, a while after the last entry, so that the next one carries
//! more. Nearly at once where there are too few commands for that.
//!
//! The clients that an entry has answered come back with their next commands soon after it, and clients that wait for
//! answers send nothing else. So after an entry a replica waits for a base time, and then on while its clients'
//! commands keep coming, up to a bound. Waiting saves messages and costs time: two replicas with 25 clients each and
//! 1,000 commands a second send 1.74 messages for a command and answer in 0.4 ms (median) without a wait, 0.33 and 9.5
//! ms with a base time of 6 ms, and 0.13 and 25.5 ms with one of 24 ms.

use super::{MICROSECOND_NS, MILLISECOND_NS};

/// The time after which clients that were answered come back with their next command.
const RETURN_NS: u64 = MILLISECOND_NS;

/// The time for which commands are counted, to know their rate.
const COUNTED_NS: u64 = 100 * MILLISECOND_NS;

/// The time that a replica waits for more commands after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pacing {
    /// The shortest wait, in nanoseconds.
    pub base_ns: u64,
    /// The longest wait, in nanoseconds; at least the shortest one.
    pub bound_ns: u64,
    /// Between these, the wait ends after this time without a command, in nanoseconds.
    pub quiet_ns: u64,
}

impl Default for Pacing {
    fn default() -> Self {
        Self {
            base_ns: 6 * MILLISECOND_NS,
            bound_ns: 14 * MILLISECOND_NS,
            quiet_ns: 6 * MILLISECOND_NS,
        }
    }
}

/// A combiner waits longer than a forwarder, so that forwarded batches are in time: by a round trip and a little, but
/// at most this, or this part of a round trip. Who is late waits for a whole one.
const MOST_LEAD_NS: u64 = 4 * MILLISECOND_NS;
const LEAD_PART: u64 = 10;
const LITTLE_NS: u64 = 500 * MICROSECOND_NS;

fn most_lead_ns(round_trip_ns: u64) -> u64 {
    MOST_LEAD_NS.max(round_trip_ns / LEAD_PART)
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// It puts an entry.
    Combiner,
    /// It forwards its batch to the combiner.
    Forwarder,
}

#[derive(Debug)]
pub(super) struct Pacer {
    pacing: Pacing,
    /// The time at which the last entry was applied.
    applied_at_ns: Option<u64>,
    /// The time of the last command of the own clients.
    newest_at_ns: u64,
    /// The pause after that entry before another one is put, in addition to the wait.
    pause_ns: u64,
    /// The number of commands in the entries of all replicas since `counted_since_ns`.
    counted: u64,
    counted_since_ns: u64,
    /// Whether there are so many commands that waiting gathers some.
    busy: bool,
}

impl Pacer {
    pub(super) fn new(pacing: Pacing) -> Self {
        Self {
            pacing,
            applied_at_ns: None,
            newest_at_ns: 0,
            pause_ns: 0,
            counted: 0,
            counted_since_ns: 0,
            busy: false,
        }
    }

    pub(super) fn applied(&mut self, now_ns: u64, commands: u64) {
        self.applied_at_ns = Some(now_ns);
        self.pause_ns = 0;
        let span_ns = now_ns.saturating_sub(self.counted_since_ns);
        if span_ns >= COUNTED_NS {
            // At least three commands in two base times.
            self.busy = 2 * self.counted * self.pacing.base_ns >= 3 * span_ns;
            self.counted = 0;
            self.counted_since_ns = now_ns;
        }
        self.counted += commands;
    }

    /// Notes a command. Commands right after an entry are from clients that it has answered, and no sign of more.
    pub(super) fn came(&mut self, now_ns: u64) {
        let at_once_ns = self.pacing.base_ns / 4;
        if self.applied_at_ns.is_none_or(|at_ns| now_ns >= at_ns + at_once_ns) {
            self.newest_at_ns = now_ns;
        }
    }

    /// Pauses after the last entry, so that others can put theirs.
    pub(super) fn pause(&mut self, span_ns: u64) {
        self.pause_ns = span_ns;
    }

    pub(super) fn act_at_ns(&self, role: Role, round_trip_ns: u64) -> u64 {
        let Some(applied_at_ns) = self.applied_at_ns else { return 0 };
        let more_ns = match role {
            Role::Combiner => {
                round_trip_ns.min(most_lead_ns(round_trip_ns)) + LITTLE_NS + self.pause_ns
            }
            Role::Forwarder => 0,
        };
        let Pacing { base_ns, bound_ns, quiet_ns } = self.pacing;
        if !self.busy {
            return applied_at_ns + more_ns + base_ns.min(RETURN_NS);
        }
        let earliest_ns = applied_at_ns + more_ns + base_ns;
        let latest_ns = earliest_ns + bound_ns.saturating_sub(base_ns);
        (self.newest_at_ns + quiet_ns).clamp(earliest_ns, latest_ns)
    }

    /// The longest time that a combiner waits between two entries.
    pub(super) fn bound_ns(&self, round_trip_ns: u64) -> u64 {
        self.pacing.bound_ns + most_lead_ns(round_trip_ns) + LITTLE_NS
    }
}
