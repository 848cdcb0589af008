//! The state shared by all clients of a run: topics, clock and history.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use super::connection::RequestError;
use super::leaders::LeaderCache;
use super::nemesis::PauseMode;
use super::recreated_topic::RecreatedTopicState;
use super::requests::TopicPartition;
use crate::history::{
    Action, Fault, History, KeyId, Offset, Operation, OperationError, Outcome, ProtocolRule,
    ProtocolViolation,
};
use crate::measure::OutcomeCounts;
use crate::time::{Nanos, SECOND};

/// The delay before a retry. Matches the default `retry.backoff.ms` of Kafka's clients.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// If a sleep of [`RETRY_BACKOFF`] takes longer than this, the checker itself was paused.
const SELF_PAUSE_THRESHOLD: Nanos = 2 * SECOND;

/// The group session timeout: the minimum that Kafka allows by default.
pub(super) const SESSION_TIMEOUT: Nanos = 6 * SECOND;

/// How long a group may stall after a member fault: one session timeout to evict the member, and
/// another for the others to rejoin.
pub(super) const MEMBER_FAULT_DURATION: Nanos = 2 * SESSION_TIMEOUT;

const MAX_REPLICATION_FACTOR: usize = 3;

/// The maximum number of malformed responses to record.
const MAX_VIOLATIONS: usize = 10_000;

pub(super) struct SharedRunState {
    /// Each broker's `(listen address, client address)`.
    addresses: Vec<(SocketAddr, SocketAddr)>,
    /// The number of connections so far, for round-robin broker selection.
    connections: AtomicUsize,
    pub(super) topics: TopicLayout,
    /// `None` if every broker serves every partition, which disables leader routing.
    pub(super) leaders: Option<LeaderCache>,
    started_at: Instant,
    /// The run time at which producers stop, or `u64::MAX` until it is set.
    workload_end_ns: AtomicU64,
    /// The run time at which clients stop retrying, or `u64::MAX` until it is set.
    deadline_ns: AtomicU64,
    /// The total time for which the checker itself was paused.
    paused_ns: AtomicU64,
    next_value: AtomicU64,
    next_transaction: AtomicU32,
    /// The number of producers still running.
    pub(super) active_producers: AtomicUsize,
    state: Mutex<LockedRunState>,
}

/// The part of the shared state that the mutex protects.
#[derive(Default)]
pub(super) struct LockedRunState {
    pub(super) history: History,
    pub(super) outcomes: OutcomeCounts,
    pub(super) recreated_topic: RecreatedTopicState,
    pub(super) pause_mode: PauseMode,
    /// Whether the `quota` fault is active.
    pub(super) is_throttled: bool,
    process_count: u32,
    /// The highest end offset observed for each log.
    end_offsets: BTreeMap<KeyId, Offset>,
    /// The offset up to which group members have consumed each log.
    consumed_offsets: BTreeMap<KeyId, Offset>,
}

/// The client that invokes an operation, and the attributes recorded with it. See [`Operation`] for
/// the fields.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OperationContext {
    pub(super) process: u32,
    pub(super) group: Option<u32>,
    pub(super) generation: Option<i32>,
    pub(super) uses_member_epoch: bool,
    pub(super) sequence: Option<i32>,
    pub(super) transaction: Option<u32>,
    pub(super) copy_of: Option<u64>,
    pub(super) read_committed: bool,
    pub(super) is_final: bool,
}

/// The topics of a run. Each partition is a log in the history, identified by a [`KeyId`].
#[derive(Clone, Debug, Default)]
pub(super) struct TopicLayout {
    /// The prefix of every topic and group name.
    pub(super) prefix: String,
    pub(super) names: Vec<String>,
    /// The topic that is repeatedly deleted and recreated. Its logs are numbered after all others.
    pub(super) recreated: String,
    /// A topic with no records, for which zombie members commit offsets. It has no logs in the
    /// history.
    pub(super) empty: String,
    pub(super) partitions: i32,
    /// The number of groups. Group *n* consumes topic *n*.
    pub(super) groups: u32,
    /// Whether the odd-numbered topics are compacted.
    pub(super) has_compacted_topics: bool,
    /// Whether producers write to the groups' topics in transactions, and the groups copy every
    /// message to the remaining topics.
    pub(super) is_transactional: bool,
}

impl TopicLayout {
    pub(super) fn all_keys(&self) -> Vec<KeyId> {
        (0..).zip(self.names.iter().flat_map(|_| 0..self.partitions)).map(|(key, _)| key).collect()
    }

    pub(super) fn partition(&self, key: KeyId) -> TopicPartition {
        let partitions = self.partitions.cast_unsigned();
        let topic = self.names.get((key / partitions) as usize).unwrap_or(&self.recreated);
        (topic.clone(), (key % partitions).cast_signed())
    }

    /// Returns whether the log `key` is compacted.
    pub(super) fn is_compacted(&self, key: KeyId) -> bool {
        let topic = key / self.partitions.cast_unsigned();
        self.has_compacted_topics && topic % 2 == 1 && (topic as usize) < self.names.len()
    }

    pub(super) fn partitions(&self, keys: &[KeyId]) -> Vec<TopicPartition> {
        keys.iter().map(|key| self.partition(*key)).collect()
    }

    /// Returns the key of a partition, if it belongs to the run.
    pub(super) fn key_of(&self, (topic, partition): &TopicPartition) -> Option<KeyId> {
        let topic = self.names.iter().position(|name| name == topic)?;
        let partition =
            Some(*partition).filter(|partition| (0..self.partitions).contains(partition))?;
        let key = i32::try_from(topic).ok()? * self.partitions + partition;
        Some(key.cast_unsigned())
    }

    pub(super) fn group_keys(&self, group: u32) -> Vec<KeyId> {
        self.topic_keys(group)
    }

    /// Returns the logs of one incarnation of the recreated topic.
    pub(super) fn incarnation_keys(&self, incarnation: u32) -> Vec<KeyId> {
        self.topic_keys(
            u32::try_from(self.names.len()).unwrap_or(u32::MAX).saturating_add(incarnation),
        )
    }

    fn topic_keys(&self, topic: u32) -> Vec<KeyId> {
        let partitions = self.partitions.cast_unsigned();
        (topic * partitions..(topic + 1) * partitions).collect()
    }

    /// Returns the output log to which a group copies the messages it consumes from `key`.
    pub(super) fn output_key(&self, key: KeyId) -> KeyId {
        key + self.groups * self.partitions.cast_unsigned()
    }

    fn group_of(&self, key: KeyId) -> Option<u32> {
        Some(key / self.partitions.cast_unsigned()).filter(|group| *group < self.groups)
    }
}

impl LockedRunState {
    /// Records an operation's outcome and updates the known end offsets.
    pub(super) fn record_outcome(
        &mut self,
        index: usize,
        outcome: Outcome,
        now: Nanos,
        update: impl FnOnce(&mut Operation),
    ) {
        self.outcomes.add(&outcome);
        let Some(operation) = self.history.operations.get_mut(index) else { return };
        update(operation);
        operation.completed_ns = now;
        operation.outcome = outcome;
        let ends = operation.message_end_offsets();
        let counts_as_consumed = operation.group.is_some() && !operation.read_committed;
        for &(key, end) in &ends {
            let end_offset = self.end_offsets.entry(key).or_default();
            *end_offset = end.max(*end_offset);
        }
        if counts_as_consumed {
            self.mark_consumed(&ends);
        }
    }

    /// Records that a group has consumed logs up to these offsets.
    pub(super) fn mark_consumed(&mut self, ends: &[(KeyId, Offset)]) {
        for &(key, end_offset) in ends {
            let consumed = self.consumed_offsets.entry(key).or_default();
            *consumed = end_offset.max(*consumed);
        }
    }
}

impl SharedRunState {
    pub(super) fn new(addresses: Vec<(SocketAddr, SocketAddr)>, topics: TopicLayout) -> Self {
        let keys = topics.all_keys().into_iter().map(|key| topics.partition(key));
        let keys = keys.map(|(topic, partition)| format!("{topic}/{partition}")).collect();
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).ok();
        let started_ms = since_epoch.and_then(|time| u64::try_from(time.as_millis()).ok());
        let history = History { keys, started_ms, ..History::default() };
        Self {
            addresses,
            connections: AtomicUsize::new(0),
            topics,
            leaders: None,
            started_at: Instant::now(),
            workload_end_ns: AtomicU64::new(u64::MAX),
            deadline_ns: AtomicU64::new(u64::MAX),
            paused_ns: AtomicU64::new(0),
            next_value: AtomicU64::new(0),
            next_transaction: AtomicU32::new(0),
            active_producers: AtomicUsize::new(0),
            state: Mutex::new(LockedRunState { history, ..LockedRunState::default() }),
        }
    }

    /// Returns the client address of the next broker, round-robin.
    pub(super) fn next_broker_address(&self) -> SocketAddr {
        let count = self.connections.fetch_add(1, Ordering::Relaxed);
        self.addresses[count % self.addresses.len()].1
    }

    /// Returns the replication factor for new topics.
    pub(super) fn replication_factor(&self) -> i16 {
        i16::try_from(self.addresses.len().min(MAX_REPLICATION_FACTOR)).unwrap_or(1)
    }

    /// Returns each broker's listen address, which bypasses the proxy.
    pub(super) fn listen_addresses(&self) -> impl Iterator<Item = SocketAddr> + Clone {
        self.addresses.iter().map(|(listen_address, _)| *listen_address)
    }

    /// Maps a broker's client address to its listen address, which bypasses the proxy.
    pub(super) fn listen_address_of(&self, address: SocketAddr) -> SocketAddr {
        let broker = self.addresses.iter().find(|(_, client_address)| *client_address == address);
        broker.map_or(address, |(listen_address, _)| *listen_address)
    }

    /// Maps an advertised host and port to that broker's client address. Falls back to the resolved
    /// address, or to any broker if the host does not resolve.
    pub(super) fn resolve_advertised(&self, host: &str, port: u16) -> SocketAddr {
        if self.addresses.len() == 1 {
            return self.next_broker_address(); // skips a DNS lookup, which can take seconds
        }
        let resolved: Vec<_> = (host, port).to_socket_addrs().into_iter().flatten().collect();
        let broker =
            self.addresses.iter().find(|(listen_address, _)| resolved.contains(listen_address));
        let client_address = broker.map(|(_, address)| *address);
        client_address
            .or_else(|| resolved.first().copied())
            .unwrap_or_else(|| self.next_broker_address())
    }

    pub(super) fn now(&self) -> Nanos {
        u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the run time, excluding time for which the checker itself was paused.
    pub(super) fn active_time(&self) -> Nanos {
        self.now().saturating_sub(self.paused_ns.load(Ordering::Relaxed))
    }

    /// Detects pauses of the checker itself, such as a system suspend, until `done` is set. Records
    /// each as a fault and extends the deadline, because no client could make progress.
    pub(super) fn monitor_self_pauses(&self, done: &AtomicBool) {
        let mut last = self.now();
        while !done.load(Ordering::Relaxed) {
            thread::sleep(RETRY_BACKOFF);
            let now = self.now();
            let slept = now - last;
            if slept > SELF_PAUSE_THRESHOLD {
                self.paused_ns.fetch_add(slept, Ordering::Relaxed);
                let extend = |time: Nanos| Some(time.saturating_add(slept));
                let _ = self.deadline_ns.fetch_update(Ordering::Relaxed, Ordering::Relaxed, extend);
                let fault =
                    self.record_fault_start(last, ("pause", "the checker itself".into()), None);
                self.record_fault_end(fault);
            }
            last = now;
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, LockedRunState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the workload, so that producers create no new messages.
    pub(super) fn end_workload(&self) {
        self.workload_end_ns.store(self.now(), Ordering::Relaxed);
    }

    /// Sets the deadline at which clients stop retrying to `timeout` from now.
    pub(super) fn set_deadline_in(&self, timeout: Nanos) {
        self.deadline_ns.store(self.now().saturating_add(timeout), Ordering::Relaxed);
    }

    pub(super) fn is_workload_over(&self) -> bool {
        self.now() >= self.workload_end_ns.load(Ordering::Relaxed)
    }

    /// Sleeps for `duration`, or until the workload ends.
    pub(super) fn sleep_unless_workload_over(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline && !self.is_workload_over() {
            back_off();
        }
    }

    pub(super) fn is_past_deadline(&self) -> bool {
        self.now() >= self.deadline_ns.load(Ordering::Relaxed)
    }

    pub(super) fn next_message_value(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// Allocates a transaction number.
    pub(super) fn next_transaction_number(&self) -> u32 {
        self.next_transaction.fetch_add(1, Ordering::Relaxed)
    }

    /// Allocates a process number, which identifies a client in the history.
    pub(super) fn next_process_number(&self) -> u32 {
        let mut state = self.state();
        state.process_count += 1;
        state.process_count
    }

    /// Records an invocation and returns its index in the history.
    pub(super) fn record_invocation(&self, caller: OperationContext, action: Action) -> usize {
        let OperationContext { process, group, generation, uses_member_epoch, .. } = caller;
        let OperationContext { sequence, transaction, copy_of, read_committed, is_final, .. } =
            caller;
        let mut state = self.state();
        // Read the clock under the lock, so that operations are ordered by invocation time.
        let invoked_ns = self.now();
        state.history.operations.push(Operation {
            process,
            node: 0,
            group,
            generation,
            uses_member_epoch,
            sequence,
            transaction,
            copy_of,
            read_committed,
            is_final,
            invoked_ns,
            completed_ns: invoked_ns,
            outcome: Outcome::Info(OperationError { code: 0, text: "the run ended".into() }),
            action,
        });
        state.history.operations.len() - 1
    }

    /// Records an operation's outcome. `update` adds the response data to the operation.
    pub(super) fn record_outcome(
        &self,
        index: usize,
        outcome: Outcome,
        update: impl FnOnce(&mut Operation),
    ) {
        let now = self.now();
        self.state().record_outcome(index, outcome, now, update);
    }

    /// Records an operation that completes immediately, without a request.
    pub(super) fn record_local_operation(&self, caller: OperationContext, action: Action) {
        let index = self.record_invocation(caller, action);
        self.record_outcome(index, Outcome::Ok, |_| ());
    }

    /// Records the start of a fault that affects all clients, or only `group`. Returns its index in
    /// the history.
    pub(super) fn record_fault_start(
        &self,
        from_ns: Nanos,
        (kind, detail): (&str, String),
        group: Option<u32>,
    ) -> usize {
        let faults = &mut self.state().history.faults;
        faults.push(Fault { kind: kind.into(), detail, from_ns, until_ns: None, group });
        faults.len() - 1
    }

    /// Records the end of a fault and extends the member faults that overlap it. A recovered broker
    /// restarts every member's session, so those groups must wait for their unresponsive member
    /// again.
    pub(super) fn record_fault_end(&self, index: usize) {
        self.record_fault_end_in(index, 0);
        let now = self.now();
        let faults = &mut self.state().history.faults;
        let Some(from_ns) = faults.get(index).map(|fault| fault.from_ns) else { return };
        for fault in faults.iter_mut().filter(|fault| fault.group.is_some()) {
            if let Some(until_ns) = fault.until_ns.as_mut().filter(|until| **until > from_ns) {
                *until_ns = now.saturating_add(MEMBER_FAULT_DURATION).max(*until_ns);
            }
        }
    }

    /// Records that a fault ends `duration` from now.
    pub(super) fn record_fault_end_in(&self, index: usize, duration: Nanos) {
        let until = self.now().saturating_add(duration);
        if let Some(fault) = self.state().history.faults.get_mut(index) {
            fault.until_ns = Some(until);
        }
    }

    /// Returns the logs that exist at the end of the workload.
    pub(super) fn surviving_log_keys(&self) -> Vec<KeyId> {
        let mut keys = self.topics.all_keys();
        if let RecreatedTopicState::Present(incarnation) = self.state().recreated_topic {
            keys.extend(self.topics.incarnation_keys(incarnation));
        }
        keys
    }

    /// Returns the highest end offset observed for a log.
    pub(super) fn known_end_offset(&self, key: KeyId) -> Offset {
        self.state().end_offsets.get(&key).copied().unwrap_or(0)
    }

    /// Returns whether all producers have stopped and `group` has consumed every message.
    pub(super) fn is_group_caught_up(&self, group: u32) -> bool {
        if self.active_producers.load(Ordering::SeqCst) > 0 {
            return false;
        }
        let state = self.state();
        let mut end_offsets =
            state.end_offsets.iter().filter(|(key, _)| self.topics.group_of(**key) == Some(group));
        end_offsets.all(|(key, end)| state.consumed_offsets.get(key).copied().unwrap_or(0) >= *end)
    }

    /// Records a protocol violation if `error` is a malformed response. Ignores connection errors.
    pub(super) fn record_malformed_response(&self, error: &RequestError) {
        let RequestError::Malformed(text) = error else { return };
        let at_ns = self.now();
        let violations = &mut self.state().history.violations;
        if violations.len() < MAX_VIOLATIONS {
            let rule = ProtocolRule::MalformedReply;
            let text = text.clone();
            let line = String::new();
            violations.push(ProtocolViolation { at_ns, node: 0, line_number: 0, rule, text, line });
        }
    }
}

/// Sleeps for the retry backoff.
pub(super) fn back_off() {
    thread::sleep(RETRY_BACKOFF);
}
