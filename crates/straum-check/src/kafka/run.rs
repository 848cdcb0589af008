//! The state of a run that all its clients share: topics, clock and history.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use super::connection::RequestError;
use super::leaders::Leaders;
use super::nemesis::Pauses;
use super::renewed::Renewed;
use super::requests::Partition;
use crate::history::{
    Action, Error, Fault, History, KeyId, Offset, Operation, Outcome, Rule, Violation,
};
use crate::measure::OutcomeCounts;
use crate::time::{Nanos, SECOND};

/// The time before a retry. Source: `retry.backoff.ms` of Kafka's clients.
const BACKOFF: Duration = Duration::from_millis(100);

/// The time after which a pause of [`BACKOFF`] shows that this program was halted.
const HALT: Nanos = 2 * SECOND;

/// The session time-out of groups: the shortest that Kafka allows.
pub(super) const SESSION: Nanos = 6 * SECOND;

/// The time for which a group may have to wait after a mishap of a member: for the silent one, and for those that must join
/// again.
pub(super) const MISHAP: Nanos = 2 * SESSION;

/// The largest number of replicas of a topic.
const MAX_REPLICAS: usize = 3;

/// The largest number of malformed responses that are kept.
const MAX_VIOLATIONS: usize = 10_000;

pub(super) struct SharedRun {
    /// For each broker, the address at which it listens, and the one for clients.
    addresses: Vec<(SocketAddr, SocketAddr)>,
    /// The number of connections so far.
    connections: AtomicUsize,
    pub(super) topics: Topics,
    /// None if every broker serves all partitions.
    pub(super) leaders: Option<Leaders>,
    began: Instant,
    /// The time at which producers stop, and the time at which clients give up, in nanoseconds of the run; `u64::MAX`
    /// while that is open.
    last_send: AtomicU64,
    give_up: AtomicU64,
    /// The time for which this program was halted, in nanoseconds.
    halted: AtomicU64,
    next_value: AtomicU64,
    next_transaction: AtomicU32,
    /// The number of producers that have not ended.
    pub(super) producers: AtomicUsize,
    state: Mutex<RunState>,
}

/// The part of the state that is locked.
#[derive(Default)]
pub(super) struct RunState {
    pub(super) history: History,
    pub(super) outcomes: OutcomeCounts,
    pub(super) renewed: Renewed,
    pub(super) pauses: Pauses,
    processes: u32,
    /// The known end of each log.
    ends: BTreeMap<KeyId, Offset>,
    /// The same for the messages that members of groups have read.
    processed: BTreeMap<KeyId, Offset>,
}

/// The client of an operation, with more that the history says of it: see [`Operation`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Caller {
    pub(super) process: u32,
    pub(super) group: Option<u32>,
    pub(super) generation: Option<i32>,
    pub(super) own_epoch: bool,
    pub(super) sequence: Option<i32>,
    pub(super) transaction: Option<u32>,
    pub(super) copy_of: Option<u64>,
    pub(super) committed: bool,
    pub(super) last: bool,
}

/// The topics of a run. The key of a log stands for a partition.
#[derive(Clone, Debug)]
pub(super) struct Topics {
    /// The beginning of all names.
    pub(super) prefix: String,
    pub(super) names: Vec<String>,
    /// The topic that is deleted and created again. Its logs have the keys after all others.
    pub(super) renewed: String,
    /// The topic without records, for which zombie members commit offsets. It has no keys.
    pub(super) empty: String,
    pub(super) partitions: i32,
    /// The number of groups. Group *n* reads topic *n*.
    pub(super) groups: u32,
    /// Whether every second topic is compacted.
    pub(super) compacts: bool,
    /// Whether transactions write to the topics of the groups, and the groups write copies of all messages to the other ones.
    pub(super) have_transactions: bool,
}

impl Topics {
    pub(super) fn keys(&self) -> Vec<KeyId> {
        (0..).zip(self.names.iter().flat_map(|_| 0..self.partitions)).map(|(key, _)| key).collect()
    }

    pub(super) fn partition(&self, key: KeyId) -> Partition {
        let partitions = self.partitions.cast_unsigned();
        let topic = self.names.get((key / partitions) as usize).unwrap_or(&self.renewed);
        (topic.clone(), (key % partitions).cast_signed())
    }

    /// Whether the log of this key is compacted.
    pub(super) fn is_compacted(&self, key: KeyId) -> bool {
        let topic = key / self.partitions.cast_unsigned();
        self.compacts && topic % 2 == 1 && (topic as usize) < self.names.len()
    }

    pub(super) fn partitions(&self, keys: &[KeyId]) -> Vec<Partition> {
        keys.iter().map(|key| self.partition(*key)).collect()
    }

    /// The key of a partition, if it belongs to the run.
    pub(super) fn key(&self, (topic, partition): &Partition) -> Option<KeyId> {
        let topic = self.names.iter().position(|name| name == topic)?;
        let partition =
            Some(*partition).filter(|partition| (0..self.partitions).contains(partition))?;
        let key = i32::try_from(topic).ok()? * self.partitions + partition;
        Some(key.cast_unsigned())
    }

    pub(super) fn of_group(&self, group: u32) -> Vec<KeyId> {
        self.of_topic(group)
    }

    /// The logs of the topic that is created again, in this life.
    pub(super) fn of_life(&self, life: u32) -> Vec<KeyId> {
        self.of_topic(u32::try_from(self.names.len()).unwrap_or(u32::MAX).saturating_add(life))
    }

    fn of_topic(&self, topic: u32) -> Vec<KeyId> {
        let partitions = self.partitions.cast_unsigned();
        (topic * partitions..(topic + 1) * partitions).collect()
    }

    /// The log for copies of what a group reads in this log.
    pub(super) fn for_copies(&self, key: KeyId) -> KeyId {
        key + self.groups * self.partitions.cast_unsigned()
    }

    fn group_of(&self, key: KeyId) -> Option<u32> {
        Some(key / self.partitions.cast_unsigned()).filter(|group| *group < self.groups)
    }
}

impl RunState {
    /// Notes the outcome of an operation.
    pub(super) fn complete(
        &mut self,
        index: usize,
        outcome: Outcome,
        now: Nanos,
        learn: impl FnOnce(&mut Operation),
    ) {
        self.outcomes.add(&outcome);
        let Some(operation) = self.history.operations.get_mut(index) else { return };
        learn(operation);
        operation.completed_ns = now;
        operation.outcome = outcome;
        let ends = operation.ends_of_messages();
        let is_of_member = operation.group.is_some() && !operation.committed;
        for &(key, end) in &ends {
            let known = self.ends.entry(key).or_default();
            *known = end.max(*known);
        }
        if is_of_member {
            self.processed(&ends);
        }
    }

    /// Notes that a group has read logs up to these offsets.
    pub(super) fn processed(&mut self, ends: &[(KeyId, Offset)]) {
        for &(key, end) in ends {
            let processed = self.processed.entry(key).or_default();
            *processed = end.max(*processed);
        }
    }
}

impl SharedRun {
    pub(super) fn new(addresses: Vec<(SocketAddr, SocketAddr)>, topics: Topics) -> Self {
        let keys = topics.keys().into_iter().map(|key| topics.partition(key));
        let keys = keys.map(|(topic, partition)| format!("{topic}/{partition}")).collect();
        let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).ok();
        let began_ms = since_1970.and_then(|time| u64::try_from(time.as_millis()).ok());
        let history = History { keys, began_ms, ..History::default() };
        Self {
            addresses,
            connections: AtomicUsize::new(0),
            topics,
            leaders: None,
            began: Instant::now(),
            last_send: AtomicU64::new(u64::MAX),
            give_up: AtomicU64::new(u64::MAX),
            halted: AtomicU64::new(0),
            next_value: AtomicU64::new(0),
            next_transaction: AtomicU32::new(0),
            producers: AtomicUsize::new(0),
            state: Mutex::new(RunState { history, ..RunState::default() }),
        }
    }

    /// The address for the next connection. Connections go to one broker after the other.
    pub(super) fn address(&self) -> SocketAddr {
        let count = self.connections.fetch_add(1, Ordering::Relaxed);
        self.addresses[count % self.addresses.len()].1
    }

    /// The number of replicas of a topic.
    pub(super) fn replicas(&self) -> i16 {
        i16::try_from(self.addresses.len().min(MAX_REPLICAS)).unwrap_or(1)
    }

    /// The address at which each broker listens.
    pub(super) fn listeners(&self) -> impl Iterator<Item = SocketAddr> + Clone {
        self.addresses.iter().map(|(listens, _)| *listens)
    }

    /// The address that bypasses network faults, of the broker with this address for clients.
    pub(super) fn listener_of(&self, address: SocketAddr) -> SocketAddr {
        let known = self.addresses.iter().find(|(_, for_clients)| *for_clients == address);
        known.map_or(address, |(listens, _)| *listens)
    }

    /// The address for clients of the broker that listens there; that of any broker if there is no such address.
    pub(super) fn address_of(&self, host: &str, port: u16) -> SocketAddr {
        if self.addresses.len() == 1 {
            return self.address(); // a name lookup may take seconds
        }
        let named: Vec<_> = (host, port).to_socket_addrs().into_iter().flatten().collect();
        let known = self.addresses.iter().find(|(listens, _)| named.contains(listens));
        let known = known.map(|(_, address)| *address);
        known.or_else(|| named.first().copied()).unwrap_or_else(|| self.address())
    }

    pub(super) fn now(&self) -> Nanos {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// The time for which this program worked.
    pub(super) fn worked(&self) -> Nanos {
        self.now().saturating_sub(self.halted.load(Ordering::Relaxed))
    }

    /// Notes whenever this program was halted, as on a machine that sleeps, until the run is over. Nobody was served then, and
    /// clients get more time.
    pub(super) fn note_halts(&self, is_over: &AtomicBool) {
        let mut last = self.now();
        while !is_over.load(Ordering::Relaxed) {
            thread::sleep(BACKOFF);
            let now = self.now();
            let halted = now - last;
            if halted > HALT {
                self.halted.fetch_add(halted, Ordering::Relaxed);
                let later = |time: Nanos| Some(time.saturating_add(halted));
                let _ = self.give_up.fetch_update(Ordering::Relaxed, Ordering::Relaxed, later);
                let fault = self.begin_fault(last, ("pause", "the judge itself".into()), None);
                self.end_fault(fault);
            }
            last = now;
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, RunState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the workload: producers make no new messages.
    pub(super) fn finish(&self) {
        self.last_send.store(self.now(), Ordering::Relaxed);
    }

    /// Makes clients give up after this time.
    pub(super) fn give_up_in(&self, patience: Nanos) {
        self.give_up.store(self.now().saturating_add(patience), Ordering::Relaxed);
    }

    pub(super) fn is_finishing(&self) -> bool {
        self.now() >= self.last_send.load(Ordering::Relaxed)
    }

    /// Sleeps for this time, or until the workload is over.
    pub(super) fn sleep(&self, span: Duration) {
        let deadline = Instant::now() + span;
        while Instant::now() < deadline && !self.is_finishing() {
            back_off();
        }
    }

    pub(super) fn gives_up(&self) -> bool {
        self.now() >= self.give_up.load(Ordering::Relaxed)
    }

    pub(super) fn next_value(&self) -> u64 {
        self.next_value.fetch_add(1, Ordering::Relaxed)
    }

    /// A number for a new transaction.
    pub(super) fn next_transaction(&self) -> u32 {
        self.next_transaction.fetch_add(1, Ordering::Relaxed)
    }

    /// A number for a new client.
    pub(super) fn new_process(&self) -> u32 {
        let mut state = self.state();
        state.processes += 1;
        state.processes
    }

    /// Records a request, and returns its index in the history.
    pub(super) fn invoke(&self, caller: Caller, action: Action) -> usize {
        let Caller { process, group, generation, own_epoch, .. } = caller;
        let Caller { sequence, transaction, copy_of, committed, last, .. } = caller;
        let mut state = self.state();
        // The history is locked, so its operations are in the order of their invocation.
        let invoked_ns = self.now();
        state.history.operations.push(Operation {
            process,
            node: 0,
            group,
            generation,
            own_epoch,
            sequence,
            transaction,
            copy_of,
            committed,
            last,
            invoked_ns,
            completed_ns: invoked_ns,
            outcome: Outcome::Info(Error { code: 0, text: "the run ended".into() }),
            action,
        });
        state.history.operations.len() - 1
    }

    /// Records the outcome of an operation. `learn` adds the response to it.
    pub(super) fn complete(
        &self,
        index: usize,
        outcome: Outcome,
        learn: impl FnOnce(&mut Operation),
    ) {
        let now = self.now();
        self.state().complete(index, outcome, now, learn);
    }

    /// Records an operation without a request.
    pub(super) fn record(&self, caller: Caller, action: Action) {
        let index = self.invoke(caller, action);
        self.complete(index, Outcome::Ok, |_| ());
    }

    /// Records the beginning of a fault, for all clients or one group, and returns its index in the history.
    pub(super) fn begin_fault(
        &self,
        from_ns: Nanos,
        (kind, detail): (&str, String),
        group: Option<u32>,
    ) -> usize {
        let faults = &mut self.state().history.faults;
        faults.push(Fault { kind: kind.into(), detail, from_ns, until_ns: None, group });
        faults.len() - 1
    }

    /// Records that a fault is over. Each group whose member was silent then waits for it once more: a broker that was away
    /// gives all members a new session.
    pub(super) fn end_fault(&self, index: usize) {
        self.end_fault_in(index, 0);
        let now = self.now();
        let faults = &mut self.state().history.faults;
        let Some(from_ns) = faults.get(index).map(|fault| fault.from_ns) else { return };
        for fault in faults.iter_mut().filter(|fault| fault.group.is_some()) {
            if let Some(until_ns) = fault.until_ns.as_mut().filter(|until| **until > from_ns) {
                *until_ns = now.saturating_add(MISHAP).max(*until_ns);
            }
        }
    }

    /// Records that a fault will be over after this time.
    pub(super) fn end_fault_in(&self, index: usize, span: Nanos) {
        let until = self.now().saturating_add(span);
        if let Some(fault) = self.state().history.faults.get_mut(index) {
            fault.until_ns = Some(until);
        }
    }

    /// All logs that are there when the workload is over.
    pub(super) fn last_keys(&self) -> Vec<KeyId> {
        let mut keys = self.topics.keys();
        if let Renewed::There(life) = self.state().renewed {
            keys.extend(self.topics.of_life(life));
        }
        keys
    }

    /// The known end of a log.
    pub(super) fn known_end(&self, key: KeyId) -> Offset {
        self.state().ends.get(&key).copied().unwrap_or(0)
    }

    /// Whether the producers have ended, and the members of a group have read all messages.
    pub(super) fn has_read_all(&self, group: u32) -> bool {
        if self.producers.load(Ordering::SeqCst) > 0 {
            return false;
        }
        let state = self.state();
        let mut known =
            state.ends.iter().filter(|(key, _)| self.topics.group_of(**key) == Some(group));
        known.all(|(key, end)| state.processed.get(key).copied().unwrap_or(0) >= *end)
    }

    /// Records a malformed response. Other errors say nothing about the broker's protocol.
    pub(super) fn record_malformed(&self, error: &RequestError) {
        let RequestError::Malformed(text) = error else { return };
        let at_ns = self.now();
        let violations = &mut self.state().history.violations;
        if violations.len() < MAX_VIOLATIONS {
            let (rule, text, line) = (Rule::MalformedReply, text.clone(), String::new());
            violations.push(Violation { at_ns, node: 0, line_number: 0, rule, text, line });
        }
    }
}

/// Waits before a retry.
pub(super) fn back_off() {
    thread::sleep(BACKOFF);
}
