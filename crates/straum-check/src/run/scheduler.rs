//! Chooses each client's next request: a workload operation, a consumer's next step, or a final
//! poll.

use fastrand::Rng;

use crate::history::{Action, CLIENT_CRASHED, KeyId};
use crate::network::Envelope;
use crate::run::nodes::NodeTracker;
use crate::run::phases::Phase;
use crate::run::timers::Timers;
use crate::run::workers::{ExpiredRequest, RequestCompletion, Worker, WorkerPool, WorkerRole};
use crate::run::{FINAL_POLLS_TIMEOUT, Settings};
use crate::time::{MILLISECOND, Nanos, SECOND, from_seconds};
use crate::workload::client::{ClientRequest, LastReadOffsets};
use crate::workload::generator::{Invocation, MIN_RATE, WorkloadGenerator, WorkloadSettings};
use crate::workload::reply::RequestKind;

/// Maximum number of consumer groups, regardless of the node count.
const MAX_GROUPS: usize = 3;

/// Interval between a consumer's polls, and between final polls that return nothing new. The latter
/// follows Jepsen's `tests/kafka.clj`.
const POLL_INTERVAL: Nanos = 200 * MILLISECOND;

/// Interval between a consumer's polls while it catches up at the end of a run.
const CATCH_UP_POLL_INTERVAL: Nanos = POLL_INTERVAL / 10;

/// Minimum number of workload operations per poll of a consumer.
const OPERATIONS_PER_CONSUMER_POLL: f64 = 10.0;

/// On average, a consumer crashes before committing once per this many polls.
const POLLS_PER_CONSUMER_CRASH: u32 = 10;

/// Maximum number of keys with unpolled messages added to one assign.
const MAX_CATCH_UP_KEYS: usize = 100;

/// Time allowed for nodes to recover from faults before the final polls.
const RECOVERY_TIME: Nanos = SECOND;

/// Time to wait for late replies after the last timeout.
const LATE_REPLY_WINDOW: Nanos = 2 * SECOND;

/// Maximum total number of messages read by the final polls. It limits the number of polling
/// clients.
const MAX_FINAL_POLL_MESSAGES: u64 = 5_000_000;

pub(super) struct Scheduler<'a> {
    pub(super) settings: &'a Settings,
    pub(super) phase: Phase,
    pub(super) workers: WorkerPool,
    generator: WorkloadGenerator,
    rng: Rng,
    timers: Timers,
    /// The workers waiting for their next operation.
    idle: Vec<usize>,
}

impl<'a> Scheduler<'a> {
    /// Creates the workload's workers, bound to nodes round-robin, and one consumer per group.
    pub(super) fn new(settings: &'a Settings, seeds: &mut Rng) -> Self {
        let groups = settings.node_count.min(MAX_GROUPS);
        let workload = WorkloadSettings {
            key_count: settings.key_count,
            max_writes_per_key: settings.max_writes_per_key,
            groups: u32::try_from(groups).unwrap_or(u32::MAX),
            concurrency: settings.concurrency,
            rate: settings.rate,
        };
        let mut workers = WorkerPool::new();
        let clients = (0..settings.concurrency).map(|_| WorkerRole::Workload);
        let consumers = (0..).map(WorkerRole::Consumer).take(groups);
        for (index, role) in clients.chain(consumers).enumerate() {
            workers.add(role, index % settings.node_count);
        }
        Self {
            settings,
            phase: Phase::Starting,
            workers,
            generator: WorkloadGenerator::new(workload, seeds.u64(..)),
            rng: Rng::with_seed(seeds.u64(..)),
            timers: Timers::new(settings.rate, seeds.u64(..)),
            idle: Vec::new(),
        }
    }

    pub(super) fn key_names(&self) -> Vec<String> {
        (0..self.generator.key_count()).map(|key| key.to_string()).collect()
    }

    /// Returns the next time at which the scheduler must run even if no reply arrives. An overdue
    /// phase waits for a reply instead.
    pub(super) fn next_deadline(&self, now: Nanos, nodes: &NodeTracker) -> Option<Nanos> {
        [
            self.phase.deadline().filter(|&until| until > now),
            self.timers.next_wakeup(),
            self.workers.next_timeout(),
            self.can_start_operation(nodes).then_some(self.timers.next_operation),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Moves to the next phase if the current one is over, and returns that phase's first request,
    /// if any.
    pub(super) fn advance_phase(&mut self, now: Nanos, nodes: &NodeTracker) -> Option<Envelope> {
        match self.phase {
            Phase::Starting if nodes.all_up() => self.start_workload(now),
            Phase::Workload { until } if now >= until => {
                let recovery = if self.settings.faults.is_empty() { 0 } else { RECOVERY_TIME };
                self.phase = Phase::Recovery { until: now + recovery };
                return self.advance_phase(now, nodes);
            }
            Phase::Recovery { until }
                if now >= until && nodes.all_up() && self.is_workload_idle() =>
            {
                self.start_final_polls(now);
            }
            Phase::FinalPolls { until, pollers } if self.is_workload_idle() => {
                let mut polling =
                    (0..pollers).chain(self.settings.concurrency..self.workers.count());
                if now >= until || polling.all(|worker| self.is_caught_up(worker)) {
                    return Some(self.fetch_committed_offsets(now, 0));
                }
            }
            Phase::FinalOffsetFetch { node } if self.is_workload_idle() => {
                if node + 1 < self.settings.node_count {
                    return Some(self.fetch_committed_offsets(now, node + 1));
                }
                let until =
                    self.workers.last_timeout.map_or(now, |timeout| timeout + LATE_REPLY_WINDOW);
                self.phase = Phase::AwaitingLateReplies { until };
                return self.advance_phase(now, nodes);
            }
            Phase::AwaitingLateReplies { until } if now >= until => self.phase = Phase::Done,
            _ => {}
        }
        None
    }

    fn start_workload(&mut self, now: Nanos) {
        self.phase = Phase::Workload { until: now + self.settings.time_limit_ns };
        self.timers.next_operation = now;
        self.idle = (0..self.settings.concurrency).collect();
        for consumer in self.settings.concurrency..self.workers.count() {
            self.timers.wake_at(now, consumer);
        }
    }

    fn is_workload_idle(&self) -> bool {
        !(0..self.settings.concurrency).any(|worker| self.workers[worker].is_waiting())
    }

    fn start_final_polls(&mut self, now: Nanos) {
        let pollers = self.final_poller_count();
        self.phase = Phase::FinalPolls { until: now + FINAL_POLLS_TIMEOUT, pollers };
        self.workers.in_final_polls = true;
        self.idle.clear();
        for worker in 0..pollers {
            self.replace_client(worker, now);
            self.timers.wake_at(now, worker);
        }
    }

    /// Returns the number of workers for the final polls: all of them, unless the logs are very
    /// large, and at least one per node.
    fn final_poller_count(&self) -> usize {
        let lengths =
            self.workers.highest_offsets.highest_known().map(|(_, end)| u64::try_from(end + 1));
        let messages = lengths.map(Result::unwrap_or_default).sum::<u64>().max(1);
        let max_pollers = usize::try_from(MAX_FINAL_POLL_MESSAGES / messages).unwrap_or(usize::MAX);
        max_pollers.max(self.settings.node_count).min(self.settings.concurrency)
    }

    /// Returns whether a client has read every known message of the keys it consumes.
    fn is_caught_up(&self, worker: usize) -> bool {
        let Worker { role, client, .. } = &self.workers[worker];
        let reads = |key| match role {
            WorkerRole::Workload => true,
            WorkerRole::Consumer(group) => self.generator.group_of(key) == Some(*group),
        };
        let mut ends = self.workers.highest_offsets.highest_known().filter(|(key, _)| reads(*key));
        client.is_assigned() && ends.all(|(key, end)| client.position(key).unwrap_or(0) > end)
    }

    /// Makes the first worker fetch all committed offsets from a node.
    fn fetch_committed_offsets(&mut self, now: Nanos, node: usize) -> Envelope {
        self.phase = Phase::FinalOffsetFetch { node };
        self.workers.replace_client(0, node, now);
        let keys: Vec<KeyId> = (0..self.generator.key_count()).collect();
        let request = self.workers[0].client.assign_request(keys);
        self.workers.invoke(now, 0, request)
    }

    /// Starts the next operation if one is due and a worker is idle.
    pub(super) fn start_operation(&mut self, now: Nanos, nodes: &NodeTracker) -> Option<Envelope> {
        if !self.timers.is_operation_due(now) || !self.can_start_operation(nodes) {
            return None;
        }
        let worker = self.take_idle_worker(nodes)?;
        let invocation = self.generator.next_invocation();
        self.timers.schedule_next_operation();
        Some(self.invoke(now, worker, invocation))
    }

    /// Returns whether the workload is running and an idle worker's node is up.
    fn can_start_operation(&self, nodes: &NodeTracker) -> bool {
        let is_up = |worker: &usize| nodes.is_up(self.workers[*worker].client.node);
        self.phase.is_workload() && self.idle.iter().any(is_up)
    }

    /// Takes a random idle worker whose node is up.
    fn take_idle_worker(&mut self, nodes: &NodeTracker) -> Option<usize> {
        let from = self.rng.usize(..self.idle.len());
        let is_up = |index: &usize| nodes.is_up(self.workers[self.idle[*index]].client.node);
        let index = (from..self.idle.len()).chain(0..from).find(is_up)?;
        Some(self.idle.swap_remove(index))
    }

    fn invoke(&mut self, now: Nanos, worker: usize, invocation: Invocation) -> Envelope {
        let request = match invocation {
            Invocation::Send { key, value } => self.workers[worker].client.send_request(key, value),
            Invocation::Poll if self.workers[worker].client.is_assigned() => {
                self.workers[worker].client.poll_request()
            }
            Invocation::Poll => {
                let keys = self.generator.sample_active_keys(&mut self.rng);
                self.workers[worker].client.assign_request(keys)
            }
            Invocation::Assign { mut keys, catch_up } => {
                if catch_up {
                    keys.extend(self.catch_up_keys());
                    keys.sort_unstable();
                    keys.dedup();
                }
                self.workers[worker].client.assign_request(keys)
            }
            Invocation::Crash(invocation) => {
                let request = self.invoke(now, worker, *invocation);
                self.crash_client(now, worker);
                self.idle.push(worker);
                return request;
            }
        };
        self.workers.invoke(now, worker, request)
    }

    /// Returns keys with unpolled messages, excluding keys that belong to a group.
    fn catch_up_keys(&self) -> impl Iterator<Item = KeyId> {
        let unpolled = self.workers.highest_offsets.keys_with_unpolled_messages();
        unpolled.filter(|&key| self.generator.group_of(key).is_none()).take(MAX_CATCH_UP_KEYS)
    }

    fn crash_client(&mut self, now: Nanos, worker: usize) {
        self.workers.abandon_request(now, worker, CLIENT_CRASHED);
        self.workers.record_operation(now, worker, Action::Crash);
        self.replace_client(worker, now);
    }

    /// Gives a worker a new client. Workload clients stay on their node; consumers move to a random
    /// one.
    fn replace_client(&mut self, worker: usize, requested_at: Nanos) {
        let node = match self.workers[worker].role {
            WorkerRole::Workload => self.workers[worker].client.node,
            WorkerRole::Consumer(_) => self.rng.usize(..self.settings.node_count),
        };
        self.workers.replace_client(worker, node, requested_at);
    }

    /// Replaces the clients whose requests have timed out.
    pub(super) fn expire_requests(&mut self, now: Nanos) {
        while let Some(ExpiredRequest { worker, requested_at }) =
            self.workers.expire_next_request(now)
        {
            self.replace_client(worker, requested_at);
            self.restart_worker(now, worker);
        }
    }

    /// Replaces the clients of a killed node, whose connections and pending replies are lost.
    pub(super) fn on_node_killed(&mut self, now: Nanos, node: usize) {
        for worker in 0..self.workers.count() {
            if self.workers[worker].client.node == node {
                let is_idle = !self.workers[worker].is_waiting();
                self.workers.abandon_request(now, worker, "its node was killed");
                self.replace_client(worker, now);
                if !is_idle || self.workers[worker].role != WorkerRole::Workload {
                    self.restart_worker(now, worker);
                }
            }
        }
    }

    /// Handles a completed request and returns the worker's next request, if it follows
    /// immediately.
    pub(super) fn on_completion(
        &mut self,
        now: Nanos,
        worker: usize,
        completion: RequestCompletion,
    ) -> Option<Envelope> {
        match completion {
            RequestCompletion::Ok(kind, read) => return self.on_success(now, worker, kind, read),
            RequestCompletion::Fail => self.reschedule_worker(now, worker),
            RequestCompletion::Info | RequestCompletion::Malformed(_) => {
                self.replace_client(worker, now);
                self.restart_worker(now, worker);
            }
        }
        None
    }

    fn on_success(
        &mut self,
        now: Nanos,
        worker: usize,
        kind: RequestKind,
        read: LastReadOffsets,
    ) -> Option<Envelope> {
        match (self.workers[worker].role, self.phase) {
            (WorkerRole::Consumer(_), _) => return self.advance_consumer(now, worker, kind, read),
            (WorkerRole::Workload, Phase::FinalPolls { .. }) => {
                return self.advance_final_poller(now, worker, kind, read);
            }
            (WorkerRole::Workload, _) if !read.is_empty() => {
                return Some(self.invoke_commit(now, worker, read));
            }
            (WorkerRole::Workload, _) => self.idle.push(worker),
        }
        None
    }

    /// Reschedules a worker whose client was replaced.
    fn restart_worker(&mut self, now: Nanos, worker: usize) {
        match (self.workers[worker].role, self.phase) {
            (WorkerRole::Workload, Phase::FinalPolls { .. }) => self.timers.wake_at(now, worker),
            _ => self.reschedule_worker(now, worker),
        }
    }

    /// Marks a worker as idle, or schedules a retry if it is a consumer or final poller.
    fn reschedule_worker(&mut self, now: Nanos, worker: usize) {
        match (self.workers[worker].role, self.phase) {
            (WorkerRole::Workload, Phase::FinalPolls { .. }) | (WorkerRole::Consumer(_), _) => {
                self.timers.wake_at(now + self.consumer_poll_interval(), worker);
            }
            (WorkerRole::Workload, _) => self.idle.push(worker),
        }
    }

    /// Returns a consumer's poll interval. It is long enough that consumers add at most 10% to the
    /// rate.
    fn consumer_poll_interval(&self) -> Nanos {
        let consumers = self.workers.count() - self.settings.concurrency;
        #[expect(clippy::cast_precision_loss, reason = "the consumer count is small")]
        let operations_per_round = OPERATIONS_PER_CONSUMER_POLL * consumers as f64;
        let rate_limited = from_seconds(operations_per_round / self.settings.rate.max(MIN_RATE));
        match self.phase {
            Phase::Workload { .. } => POLL_INTERVAL.max(rate_limited),
            Phase::FinalPolls { .. } | Phase::FinalOffsetFetch { .. } => CATCH_UP_POLL_INTERVAL,
            _ => POLL_INTERVAL,
        }
    }

    fn invoke_commit(&mut self, now: Nanos, worker: usize, read: LastReadOffsets) -> Envelope {
        let commit = self.workers[worker].client.commit_request(read);
        self.workers.invoke(now, worker, commit)
    }

    /// Advances a consumer after a reply. It commits what it read or crashes before committing,
    /// then polls again later.
    fn advance_consumer(
        &mut self,
        now: Nanos,
        worker: usize,
        kind: RequestKind,
        read: LastReadOffsets,
    ) -> Option<Envelope> {
        if kind == RequestKind::Poll && !read.is_empty() {
            let crashes = self.phase.is_workload() && self.rng.u32(..POLLS_PER_CONSUMER_CRASH) == 0;
            if !crashes {
                return Some(self.invoke_commit(now, worker, read));
            }
            self.crash_client(now, worker);
        }
        let pause = if kind == RequestKind::List { 0 } else { self.consumer_poll_interval() };
        self.timers.wake_at(now + pause, worker);
        None
    }

    /// Advances a final poller: it commits and polls again, immediately if it read new messages.
    /// Keys that belong to a group are not committed.
    fn advance_final_poller(
        &mut self,
        now: Nanos,
        worker: usize,
        kind: RequestKind,
        mut read: LastReadOffsets,
    ) -> Option<Envelope> {
        let nothing_new = kind == RequestKind::Poll && read.is_empty();
        read.retain(|(key, _)| self.generator.group_of(*key).is_none());
        if !read.is_empty() {
            return Some(self.invoke_commit(now, worker, read));
        }
        if !self.is_caught_up(worker) {
            self.timers.wake_at(if nothing_new { now + POLL_INTERVAL } else { now }, worker);
        }
        None
    }

    /// Returns the request of the next worker whose timer has expired.
    pub(super) fn wake_due_worker(&mut self, now: Nanos, nodes: &NodeTracker) -> Option<Envelope> {
        while let Some(worker) = self.timers.take_due_worker(now) {
            if self.workers[worker].is_waiting() {
                continue;
            }
            if !nodes.is_up(self.workers[worker].client.node) {
                self.timers.wake_at(now + POLL_INTERVAL, worker);
                continue;
            }
            let request = match (self.workers[worker].role, self.phase) {
                (
                    _,
                    Phase::FinalOffsetFetch { .. }
                    | Phase::AwaitingLateReplies { .. }
                    | Phase::Done,
                ) => continue,
                (WorkerRole::Consumer(group), _) => self.assign_or_poll(worker, group),
                (WorkerRole::Workload, Phase::FinalPolls { until, .. }) if now < until => {
                    if !self.workers[worker].client.is_assigned() {
                        self.assign_all(now, worker);
                    }
                    self.workers[worker].client.poll_request()
                }
                (WorkerRole::Workload, _) => continue,
            };
            return Some(self.workers.invoke(now, worker, request));
        }
        None
    }

    /// Polls all keys of a group, or first fetches committed offsets if the group has a new key.
    fn assign_or_poll(&mut self, worker: usize, group: u32) -> ClientRequest {
        let keys: Vec<KeyId> = self.generator.group_keys(group).collect();
        let client = &mut self.workers[worker].client;
        let has_all_positions = keys.last().is_some_and(|&key| client.position(key).is_some());
        if has_all_positions { client.poll_request() } else { client.assign_request(keys) }
    }

    fn assign_all(&mut self, now: Nanos, worker: usize) {
        let keys: Vec<KeyId> = (0..self.generator.key_count()).collect();
        let action = self.workers[worker].client.assign_from_beginning(keys);
        self.workers.record_operation(now, worker, action);
    }
}
