//! The state shared by all clients of a run: topics, clock and history. It sends no requests.

pub(super) mod leaders;
pub(super) mod topics;

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use self::leaders::LeaderCache;
use self::topics::TopicLayout;
use crate::history::{
    Action, Fault, History, KeyId, Offset, Operation, OperationError, Outcome, ProtocolRule,
    ProtocolViolation,
};
use crate::kafka::wire::connection::RequestError;
use crate::kafka::wire::requests::topics::TopicShape;
use crate::measure::OutcomeCounts;
use crate::time::{Nanos, SECOND};

/// The delay before a retry. Matches the default `retry.backoff.ms` of Kafka's clients.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// If a sleep of [`RETRY_BACKOFF`] takes longer than this, the checker itself was paused.
const SELF_PAUSE_THRESHOLD: Nanos = 2 * SECOND;

/// The group session timeout: the minimum that Kafka allows by default.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(6);

/// How long a group may stall after a member fault: one session timeout to evict the member, and
/// another for the others to rejoin.
pub(crate) const MEMBER_FAULT_DURATION: Nanos = 2 * SESSION_TIMEOUT.as_secs() * SECOND;

/// How long clients have to complete their requests after all faults are healed. It covers the
/// checker's threshold for a stuck operation, plus the time a group may wait for crashed members.
pub(crate) const RECOVERY_TIMEOUT: Nanos = 25 * SECOND;

const MAX_REPLICATION_FACTOR: usize = 3;

/// The maximum number of malformed responses to record.
const MAX_VIOLATIONS: usize = 10_000;

/// The two addresses of a broker. They are the same unless there is a proxy.
#[derive(Clone, Copy)]
pub(crate) struct BrokerAddresses {
    /// The broker's own address, which bypasses the proxy.
    pub(crate) listen: SocketAddr,
    /// The address that clients connect to.
    pub(crate) client: SocketAddr,
}

impl BrokerAddresses {
    pub(crate) fn without_proxy(address: SocketAddr) -> Self {
        Self { listen: address, client: address }
    }
}

pub(crate) struct SharedRunState {
    /// Never empty.
    addresses: Vec<BrokerAddresses>,
    /// The number of connections so far, for round-robin broker selection.
    connections: AtomicUsize,
    pub(crate) topics: TopicLayout,
    /// `None` if every broker serves every partition, which disables leader routing.
    pub(crate) leaders: Option<LeaderCache>,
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
    pub(crate) active_producers: AtomicUsize,
    state: Mutex<LockedRunState>,
}

/// The part of the shared state that the mutex protects.
#[derive(Default)]
pub(crate) struct LockedRunState {
    pub(crate) history: History,
    pub(crate) outcomes: OutcomeCounts,
    pub(crate) recreated_topic: RecreatedTopicState,
    pub(crate) pause_mode: PauseMode,
    /// Whether the `quota` fault is active.
    pub(crate) is_throttled: bool,
    process_count: u32,
    /// The highest end offset observed for each log.
    end_offsets: BTreeMap<KeyId, Offset>,
    /// The offset up to which group members have consumed each log.
    consumed_offsets: BTreeMap<KeyId, Offset>,
}

/// The state of the recreated topic, with its incarnation number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RecreatedTopicState {
    #[default]
    Absent,
    Present(u32),
    /// Deletion has started. An operation may now hit either this incarnation or the next, so its
    /// result is inconclusive.
    Deleting(u32),
}

/// The rule that decides which brokers are paused. A coordinator failover test overrides the
/// schedules, because another broker must be running to take over.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum PauseMode {
    #[default]
    Scheduled,
    /// No broker is paused.
    Suspended,
    /// Only the broker with this client address is paused.
    Only(SocketAddr),
}

/// The client that invokes an operation, and the attributes recorded with it. See [`Operation`] for
/// the fields.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OperationContext {
    pub(crate) process: u32,
    pub(crate) group: Option<u32>,
    pub(crate) generation: Option<i32>,
    pub(crate) uses_member_epoch: bool,
    pub(crate) sequence: Option<i32>,
    pub(crate) transaction: Option<u32>,
    pub(crate) copy_of: Option<u64>,
    pub(crate) read_committed: bool,
    pub(crate) is_final: bool,
}

impl LockedRunState {
    /// Records an operation's outcome and updates the known end offsets.
    pub(crate) fn record_outcome(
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
        // A transactional member calls `mark_consumed` itself, once its transaction has committed.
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
    pub(crate) fn mark_consumed(&mut self, ends: &[(KeyId, Offset)]) {
        for &(key, end_offset) in ends {
            let consumed = self.consumed_offsets.entry(key).or_default();
            *consumed = end_offset.max(*consumed);
        }
    }
}

impl SharedRunState {
    pub(crate) fn new(addresses: Vec<BrokerAddresses>, topics: TopicLayout) -> Self {
        assert!(!addresses.is_empty(), "a run needs a broker");
        let keys = topics.key_names(&topics.all_keys());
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
    pub(crate) fn next_broker_address(&self) -> SocketAddr {
        let count = self.connections.fetch_add(1, Ordering::Relaxed);
        self.addresses[count % self.addresses.len()].client
    }

    /// Returns the shape of a new topic, whose replication factor depends on the number of brokers.
    pub(crate) fn topic_shape(&self, partitions: i32) -> TopicShape {
        let replicas = self.addresses.len().min(MAX_REPLICATION_FACTOR);
        TopicShape { partitions, replication_factor: i16::try_from(replicas).unwrap_or(1) }
    }

    /// Returns each broker's listen address, which bypasses the proxy.
    pub(crate) fn listen_addresses(&self) -> impl Iterator<Item = SocketAddr> + Clone {
        self.addresses.iter().map(|broker| broker.listen)
    }

    /// Maps a broker's client address to its listen address, which bypasses the proxy.
    pub(crate) fn listen_address_of(&self, address: SocketAddr) -> SocketAddr {
        let broker = self.addresses.iter().find(|broker| broker.client == address);
        broker.map_or(address, |broker| broker.listen)
    }

    /// Maps an advertised host and port to that broker's client address. Falls back to the resolved
    /// address, or to any broker if the host does not resolve.
    pub(crate) fn resolve_advertised(&self, host: &str, port: u16) -> SocketAddr {
        if self.addresses.len() == 1 {
            return self.next_broker_address(); // skips a DNS lookup, which can take seconds
        }
        let resolved: Vec<_> = (host, port).to_socket_addrs().into_iter().flatten().collect();
        let broker = self.addresses.iter().find(|broker| resolved.contains(&broker.listen));
        let client_address = broker.map(|broker| broker.client);
        client_address
            .or_else(|| resolved.first().copied())
            .unwrap_or_else(|| self.next_broker_address())
    }

    pub(crate) fn now(&self) -> Nanos {
        u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the run time, excluding time for which the checker itself was paused.
    pub(crate) fn active_time(&self) -> Nanos {
        self.now().saturating_sub(self.paused_ns.load(Ordering::Relaxed))
    }

    /// Detects pauses of the checker itself, such as a system suspend, until `done` is set. Records
    /// each as a fault and extends the deadline, because no client could make progress.
    pub(crate) fn monitor_self_pauses(&self, done: &AtomicBool) {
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
                    self.record_fault_start(last, "pause", "the checker itself".into(), None);
                self.record_fault_end(fault);
            }
            last = now;
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, LockedRunState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the workload, so that producers create no new messages.
    pub(crate) fn end_workload(&self) {
        self.workload_end_ns.store(self.now(), Ordering::Relaxed);
    }

    /// Sets the deadline at which clients stop retrying to `timeout` from now.
    pub(crate) fn set_deadline_in(&self, timeout: Nanos) {
        self.deadline_ns.store(self.now().saturating_add(timeout), Ordering::Relaxed);
    }

    pub(crate) fn is_workload_over(&self) -> bool {
        self.now() >= self.workload_end_ns.load(Ordering::Relaxed)
    }

    /// Sleeps for `duration`, or until the workload ends.
    pub(crate) fn sleep_unless_workload_over(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline && !self.is_workload_over() {
            back_off();
        }
    }

    pub(crate) fn is_past_deadline(&self) -> bool {
        self.now() >= self.deadline_ns.load(Ordering::Relaxed)
    }

    pub(crate) fn next_message_value(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// Allocates a transaction number.
    pub(crate) fn next_transaction_number(&self) -> u32 {
        self.next_transaction.fetch_add(1, Ordering::Relaxed)
    }

    /// Allocates a process number, which identifies a client in the history.
    pub(crate) fn next_process_number(&self) -> u32 {
        let mut state = self.state();
        state.process_count += 1;
        state.process_count
    }

    /// Returns the context of a new client that belongs to no group or transaction.
    pub(crate) fn new_caller(&self) -> OperationContext {
        OperationContext { process: self.next_process_number(), ..OperationContext::default() }
    }

    /// Records an invocation and returns its index in the history.
    pub(crate) fn record_invocation(&self, caller: OperationContext, action: Action) -> usize {
        let mut state = self.state();
        // Read the clock under the lock, so that operations are ordered by invocation time.
        let invoked_ns = self.now();
        state.history.operations.push(Operation {
            process: caller.process,
            node: 0,
            group: caller.group,
            generation: caller.generation,
            uses_member_epoch: caller.uses_member_epoch,
            sequence: caller.sequence,
            transaction: caller.transaction,
            copy_of: caller.copy_of,
            read_committed: caller.read_committed,
            is_final: caller.is_final,
            invoked_ns,
            completed_ns: invoked_ns,
            outcome: Outcome::Info(OperationError { code: 0, text: "the run ended".into() }),
            action,
        });
        state.history.operations.len() - 1
    }

    /// Records an operation's outcome. `update` adds the response data to the operation.
    pub(crate) fn record_outcome(
        &self,
        index: usize,
        outcome: Outcome,
        update: impl FnOnce(&mut Operation),
    ) {
        let now = self.now();
        self.state().record_outcome(index, outcome, now, update);
    }

    /// Records an operation that completes immediately, without a request.
    pub(crate) fn record_local_operation(&self, caller: OperationContext, action: Action) {
        let index = self.record_invocation(caller, action);
        self.record_outcome(index, Outcome::Ok, |_| ());
    }

    /// Records the start of a fault that affects all clients, or only `group`. Returns its index in
    /// the history.
    pub(crate) fn record_fault_start(
        &self,
        from_ns: Nanos,
        kind: &str,
        detail: String,
        group: Option<u32>,
    ) -> usize {
        let faults = &mut self.state().history.faults;
        faults.push(Fault { kind: kind.into(), detail, from_ns, until_ns: None, group });
        faults.len() - 1
    }

    /// Records the end of a fault and extends the member faults that overlap it. A recovered broker
    /// restarts every member's session, so those groups must wait for their unresponsive member
    /// again.
    pub(crate) fn record_fault_end(&self, index: usize) {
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
    pub(crate) fn record_fault_end_in(&self, index: usize, duration: Nanos) {
        let until = self.now().saturating_add(duration);
        if let Some(fault) = self.state().history.faults.get_mut(index) {
            fault.until_ns = Some(until);
        }
    }

    /// Returns the logs that exist at the end of the workload.
    pub(crate) fn surviving_log_keys(&self) -> Vec<KeyId> {
        let mut keys = self.topics.all_keys();
        if let RecreatedTopicState::Present(incarnation) = self.state().recreated_topic {
            keys.extend(self.topics.incarnation_keys(incarnation));
        }
        keys
    }

    /// Returns the highest end offset observed for a log.
    pub(crate) fn known_end_offset(&self, key: KeyId) -> Offset {
        self.state().end_offsets.get(&key).copied().unwrap_or(0)
    }

    /// Returns whether all producers have stopped and `group` has consumed every message.
    pub(crate) fn is_group_caught_up(&self, group: u32) -> bool {
        if self.active_producers.load(Ordering::SeqCst) > 0 {
            return false;
        }
        let state = self.state();
        let mut end_offsets =
            state.end_offsets.iter().filter(|(key, _)| self.topics.group_of(**key) == Some(group));
        end_offsets.all(|(key, end)| state.consumed_offsets.get(key).copied().unwrap_or(0) >= *end)
    }

    /// Records a protocol violation if `error` is a malformed response. Ignores connection errors.
    pub(crate) fn record_malformed_response(&self, error: &RequestError) {
        let RequestError::Malformed(text) = error else { return };
        let at_ns = self.now();
        let violations = &mut self.state().history.violations;
        if violations.len() < MAX_VIOLATIONS {
            violations.push(ProtocolViolation {
                at_ns,
                node: 0,
                line_number: 0,
                rule: ProtocolRule::MalformedReply,
                text: text.clone(),
                line: String::new(),
            });
        }
    }
}

/// Sleeps for the retry backoff.
pub(crate) fn back_off() {
    thread::sleep(RETRY_BACKOFF);
}
