//! The thread of a broker that shares its journal with others. It takes turns between jobs and the answers of the store. Replies
//! to changes are sent when these have taken effect. If another broker has changed the same before, there are none: the
//! connections are closed, and the clients ask again.

use std::time::Duration;

use crossbeam_channel::{Receiver, Select, TryRecvError};
use straum::{Now, system};

use crate::broker::Broker;
use crate::broker::thread::{Job, MAX_JOBS, Reply};
use crate::journal::changes::ChangesOutcome;
use crate::journal::shared::StoreEvent;
use crate::metadata::registers::{BROKER_PREFIX, LINKS_SECRET};

/// The time between two looks for entries of other brokers, in milliseconds, while fetches wait for records.
const POLL_MS: u64 = 250;

/// The same while no fetch waits.
const IDLE_POLL_MS: u64 = 2_000;

/// If changes take so long, in milliseconds, or this broker does nothing, it may not have heard the others meanwhile.
const MAX_PAUSE_MS: u64 = 3_000;

/// The size of changes of groups at which no more are added, in bytes: they are one entry of the journal, and one message to each broker.
const MAX_GROUPS_BYTES: usize = 4 * 1024 * 1024;

/// The time between two removals of unneeded objects, in milliseconds.
const CLEAN_UP_MS: u64 = 10 * 60_000;

/// The loop of a broker that shares its journal.
pub struct SharedLoop {
    broker: Broker,
    jobs: Receiver<Job>,
    answered: Receiver<StoreEvent>,
    /// The replies to changes that are not sent to the journal yet.
    replies: Vec<Reply>,
    /// The replies to changes that were sent; `None` if there are no such changes.
    replies_in_flight: Option<Vec<Reply>>,
    /// Whether this broker coordinates nothing, since it does not reach the store.
    is_cut_off: bool,
    /// The time at which they were sent.
    sent_ms: u64,
    polled_ms: u64,
    cleaned_up_ms: u64,
}

impl SharedLoop {
    pub(super) fn new(
        mut broker: Broker,
        jobs: Receiver<Job>,
        answered: Receiver<StoreEvent>,
    ) -> Self {
        broker.update_links(); // The others tell a newcomer what is new as soon as they hear of it.
        Self {
            broker,
            jobs,
            answered,
            replies: Vec::new(),
            replies_in_flight: None,
            is_cut_off: false,
            sent_ms: 0,
            polled_ms: 0,
            cleaned_up_ms: 0,
        }
    }

    pub(super) fn run(mut self) -> Result<(), String> {
        while self.turn(system::now())? {
            let (is_ready, patience) = (self.is_ready(), self.patience());
            let mut next = Select::new();
            next.recv(&self.answered);
            if is_ready {
                next.recv(&self.jobs);
            }
            next.ready_timeout(patience).ok();
        }
        Ok(())
    }

    /// Until this broker has read the whole journal, clients may have seen more than it knows.
    fn is_ready(&mut self) -> bool {
        self.broker.journal.shared().is_none_or(|journal| journal.is_ready())
    }

    /// Runs the jobs that wait, takes the answers of the store, and lets the journal go on. Returns false when all handles are dropped.
    ///
    /// # Errors
    /// A sentence that says why this broker must start again.
    pub fn turn(&mut self, now: Now) -> Result<bool, String> {
        self.stop_coordinating_if_cut_off();
        let is_ready = self.is_ready();
        for _ in 0..MAX_JOBS {
            let job = if is_ready { self.jobs.try_recv() } else { Err(TryRecvError::Empty) };
            let answered = self.answered.try_recv().ok();
            match job {
                Ok(job) => self.run_job(job),
                Err(TryRecvError::Disconnected) => return Ok(false),
                Err(TryRecvError::Empty) if answered.is_none() => break,
                Err(TryRecvError::Empty) => {}
            }
            self.take_answer(answered);
        }
        self.advance(now)?;
        Ok(true)
    }

    fn patience(&self) -> Duration {
        let now_ms = system::now().elapsed_ms;
        let alarm_ms = self.broker.groups.alarm_ms().map(|at_ms| at_ms.saturating_sub(now_ms));
        let journal_ms = self.broker.journal.wakes_in_ms();
        let poll_ms = (self.polled_ms + self.poll_interval_ms()).saturating_sub(now_ms);
        let all = [alarm_ms, journal_ms, Some(poll_ms)];
        Duration::from_millis(all.into_iter().flatten().min().unwrap_or(POLL_MS))
    }

    fn poll_interval_ms(&self) -> u64 {
        if self.broker.delayed_fetches.is_empty() { IDLE_POLL_MS } else { POLL_MS }
    }

    /// Runs a job. Its reply waits for changes only if it may tell of some: consumers go on while the store takes nothing.
    fn run_job(&mut self, job: Job) {
        let before = self.change_count();
        let Some(reply) = job(&mut self.broker) else { return };
        if self.change_count() == before && !self.has_visible_changes() {
            (reply.send)();
        } else if !self.is_cut_off {
            self.replies.push(reply);
        }
    }

    /// Other brokers take over the groups of one that does not reach the store. Who waits here is told to look for them.
    fn stop_coordinating_if_cut_off(&mut self) {
        if self.is_cut_off || !self.broker.is_cut_off() {
            return;
        }
        self.is_cut_off = true;
        self.replies.clear();
        if let Some(replies) = &mut self.replies_in_flight {
            replies.clear(); // Their changes may still take effect.
        }
        self.broker.stop_coordinating();
    }

    /// Goes on from what the journal says, when the store has answered and no change is on its way.
    fn coordinate_if_back(&mut self) {
        if self.is_cut_off && self.replies_in_flight.is_none() && !self.broker.is_cut_off() {
            self.is_cut_off = false;
            self.broker.roll_back_groups();
            self.broker.roll_back_others();
        }
    }

    fn change_count(&mut self) -> u64 {
        self.broker.journal.shared().map_or(0, |journal| journal.change_count())
    }

    fn has_visible_changes(&mut self) -> bool {
        self.broker.groups.has_unsaved()
            || self.broker.journal.shared().is_some_and(|journal| journal.has_visible_changes())
    }

    fn take_answer(&mut self, answered: Option<StoreEvent>) {
        if let (Some(answered), Some(journal)) = (answered, self.broker.journal.shared()) {
            journal.handle(answered);
        }
    }

    /// Lets the journal go on, follows what it has applied, and sends what has gathered.
    fn advance(&mut self, now: Now) -> Result<(), String> {
        if now.elapsed_ms >= self.broker.now.elapsed_ms + MAX_PAUSE_MS {
            self.broker.reset_timeouts(now); // It was halted.
        }
        self.broker.set_time(now);
        let polls = now.elapsed_ms >= self.polled_ms + self.poll_interval_ms();
        let Some(journal) = self.broker.journal.shared() else { return Ok(()) };
        if polls {
            self.polled_ms = now.elapsed_ms;
            journal.poll();
            self.broker.delayed_fetches.forget_ended();
        }
        let is_ready = journal.is_ready();
        let (applied, decided) = journal.advance().map_err(|failure| failure.to_string())?;
        let outcome = journal.take_changes_outcome();
        let concerns_links = |name: &str| name.starts_with(BROKER_PREFIX) || name == LINKS_SECRET;
        let changes_links = applied.registers.iter().any(|name| concerns_links(name));
        self.broker.follow(&applied);
        if polls || changes_links {
            self.broker.update_links();
        }
        decided.tell(&self.broker.journal);
        if let Some(outcome) = outcome {
            self.finish_changes(outcome);
        }
        self.coordinate_if_back();
        if is_ready && self.replies_in_flight.is_none() {
            self.send_heartbeat();
        }
        if self.broker.does_upkeep() {
            self.maintain_objects(now.elapsed_ms);
        }
        self.send_changes();
        // The journal may have new requests to the store now.
        let Some(journal) = self.broker.journal.shared() else { return Ok(()) };
        journal.carry_out_effects();
        Ok(())
    }

    fn finish_changes(&mut self, outcome: ChangesOutcome) {
        let now = self.broker.now;
        if now.elapsed_ms >= self.sent_ms + MAX_PAUSE_MS {
            self.broker.reset_timeouts(now);
        }
        let has_applied =
            |reply: &Reply| if reply.is_of_groups { outcome.groups } else { outcome.others };
        let replies = self.replies_in_flight.take().into_iter().flatten();
        replies.filter(has_applied).for_each(|reply| (reply.send)());
        self.replies.retain(has_applied);
        if !outcome.groups {
            self.broker.roll_back_groups();
        }
        if !outcome.others {
            self.broker.roll_back_others();
        }
    }

    fn send_heartbeat(&mut self) {
        let Broker { cluster, journal, now, .. } = &mut self.broker;
        if let Some(cluster) = cluster {
            cluster.heartbeat(journal, *now);
        }
        self.broker.move_shards();
        self.broker.offer_features();
        if let Err(refused) = self.broker.turn_on_acls() {
            tracing::warn!("rules (ACLs) count at this broker only: {refused}");
        }
    }

    /// Merges segments, and now and then removes the objects that nothing refers to.
    fn maintain_objects(&mut self, now_ms: u64) {
        let Some(journal) = self.broker.journal.shared() else { return };
        if now_ms < self.cleaned_up_ms + CLEAN_UP_MS {
            journal.rewrite_segments();
        } else if !journal.is_rewriting() {
            // Else it would remove the segment that is being made.
            self.cleaned_up_ms = now_ms;
            journal.remove_unneeded();
        }
    }

    fn send_changes(&mut self) {
        if self.replies_in_flight.is_some() {
            return;
        }
        self.broker.store_groups(MAX_GROUPS_BYTES);
        // If something is left for the next changes, all replies wait for it.
        let is_all = !self.broker.groups.has_unsaved();
        let replies = if is_all { std::mem::take(&mut self.replies) } else { Vec::new() };
        let Some(journal) = self.broker.journal.shared() else { return };
        if journal.send_changes() {
            self.replies_in_flight = Some(replies);
            self.sent_ms = self.broker.now.elapsed_ms;
        } else {
            for reply in replies {
                (reply.send)();
            }
        }
    }
}
