//! Transactional producers. Each sends requests to any replica and retries on another after a
//! timeout. A producer may crash and restart, or be too slow. Its transactions must be atomic.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use straum_engine::{
    Append, Command, Offset, Outcome, ProducerEpoch, ProducerSequence, TransactionEnd,
    TransactionParticipant, TransactionState, TransactionalProducer,
};

use super::{IGNORED_TOKEN, MS, REPLICAS, SimulatedNode, Simulation};
use crate::transactions::read_committed;

/// The logs that contain only transactional payloads.
const TRANSACTIONAL_LOGS: [&str; 2] = ["x", "y"];

/// The transactional ids. The first belongs to a producer that does not bump its epoch for each
/// transaction.
const TRANSACTIONAL_IDS: [&str; 3] = ["t", "u", "v"];

/// The group for which all producers commit offsets. Each producer also has its own group.
const SHARED_GROUP: &str = "all";

/// The maximum size of a read, in bytes.
const MAX_READ_BYTES: u64 = 50_000;

/// A message with its log and its offset.
type LoggedMessage = (&'static str, Offset, Vec<u8>);

/// The timeout after which a producer retries on another replica. It is short so that many requests
/// are duplicated and late.
const REQUEST_TIMEOUT_NS: u64 = 100 * MS;

#[derive(Clone, Debug)]
enum ProducerRequest {
    Initialize,
    Send { log: &'static str, message: Vec<u8> },
    StageOffset { offset: Offset },
    EndTransaction { is_commit: bool },
}

struct InFlightRequest {
    token: u64,
    instance: u64,
    sent_at_ns: u64,
    /// The number of outcomes still expected.
    remaining: usize,
}

/// The producer of a transactional id.
pub(super) struct SimulatedProducer {
    id: &'static str,
    producer: Option<ProducerEpoch>,
    sequences: BTreeMap<&'static str, u32>,
    /// The current request, and its attempt in flight.
    request: Option<ProducerRequest>,
    in_flight: Option<InFlightRequest>,
    messages: Vec<Vec<u8>>,
    staged_offset: Option<Offset>,
    /// The offsets that may be committed for its group.
    possible_committed_offsets: BTreeSet<Option<Offset>>,
}

/// The result of a transaction, as its producer knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransactionResult {
    Committed,
    Aborted,
    /// The producer crashed before it learned the result.
    Unknown,
}

/// Finished transactions, and what was read of them.
#[derive(Default)]
pub(super) struct TransactionHistory {
    ended: Vec<(Vec<Vec<u8>>, TransactionResult)>,
    observed_messages: BTreeSet<LoggedMessage>,
    /// The last stable offset observed for each instance and log.
    last_stable_offsets: BTreeMap<(u64, &'static str), Offset>,
}

impl SimulatedProducer {
    pub(super) fn create_all() -> Vec<Self> {
        let client = |id| Self {
            id,
            producer: None,
            sequences: BTreeMap::new(),
            request: None,
            in_flight: None,
            messages: Vec::new(),
            staged_offset: None,
            possible_committed_offsets: [None].into(),
        };
        TRANSACTIONAL_IDS.map(client).into()
    }

    /// Returns whether the producer bumps its epoch for each transaction.
    fn bumps_epoch(&self) -> bool {
        self.id != TRANSACTIONAL_IDS[0]
    }

    /// Generates the producer's next request.
    fn next_request(&self, rng: &mut Rng, number: u64) -> ProducerRequest {
        let Some(ProducerEpoch { id, .. }) = self.producer else {
            return ProducerRequest::Initialize;
        };
        match rng.u8(..10) {
            // At most one offset commit per transaction. A broker keeps them in order by accepting
            // them only while it coordinates the group, but replicas do not enforce that.
            0 if self.staged_offset.is_none() => ProducerRequest::StageOffset { offset: number },
            1..4 if !self.messages.is_empty() => {
                ProducerRequest::EndTransaction { is_commit: rng.bool() }
            }
            _ => {
                let size = if rng.u8(..6) == 0 { rng.usize(..60_000) } else { 10 };
                let message = format!("{id} {number}:{}", "x".repeat(size)).into_bytes();
                ProducerRequest::Send { log: TRANSACTIONAL_LOGS[rng.usize(..2)], message }
            }
        }
    }

    /// Records the result of the open transaction, if any.
    fn end_transaction(&mut self, result: TransactionResult, history: &mut TransactionHistory) {
        history.ended.push((std::mem::take(&mut self.messages), result));
        match (self.staged_offset.take(), result) {
            (None, _) | (_, TransactionResult::Aborted) => {}
            (offset, TransactionResult::Committed) => {
                self.possible_committed_offsets = [offset].into();
            }
            (offset, TransactionResult::Unknown) => {
                _ = self.possible_committed_offsets.insert(offset);
            }
        }
    }

    /// Simulates a crash and a restart that loses all producer state.
    fn restart(&mut self, history: &mut TransactionHistory) {
        let was_committing =
            matches!(self.request, Some(ProducerRequest::EndTransaction { is_commit: true }));
        self.end_transaction(
            if was_committing { TransactionResult::Unknown } else { TransactionResult::Aborted },
            history,
        );
        self.producer = None;
        self.request = None;
        self.in_flight = None;
    }

    /// Handles the outcome of a request. Returns `false` if that outcome should be impossible.
    fn handle_outcome(&mut self, outcome: Outcome, history: &mut TransactionHistory) -> bool {
        self.in_flight = None;
        let Some(request) = self.request.take() else { return false };
        match (&request, outcome) {
            (_, Outcome::StaleTransaction(_)) => self.request = Some(request), // Retry.
            (ProducerRequest::Initialize, Outcome::ProducerAssigned(producer)) => {
                self.producer = Some(producer);
                self.sequences.clear();
            }
            (
                ProducerRequest::Send { log, message },
                Outcome::Appended(_) | Outcome::Duplicate(_),
            ) => {
                *self.sequences.entry(log).or_default() += 1;
                self.messages.push(message.clone());
            }
            (ProducerRequest::StageOffset { offset }, Outcome::Done) => {
                self.staged_offset = Some(*offset);
            }
            (
                ProducerRequest::EndTransaction { is_commit },
                Outcome::ProducerAssigned(producer),
            ) => {
                self.end_transaction(
                    if *is_commit {
                        TransactionResult::Committed
                    } else {
                        TransactionResult::Aborted
                    },
                    history,
                );
                if self.bumps_epoch() {
                    self.producer = Some(producer);
                    self.sequences.clear();
                }
            }
            // The producer was too slow, and its transaction was aborted.
            (
                ProducerRequest::Send { .. }
                | ProducerRequest::StageOffset { .. }
                | ProducerRequest::EndTransaction { .. },
                Outcome::Fenced,
            )
            | (ProducerRequest::EndTransaction { .. }, Outcome::NotInTransaction) => {
                self.end_transaction(TransactionResult::Aborted, history);
                self.producer = None;
            }
            _ => return false,
        }
        true
    }
}

/// Returns the control record that ends a producer's transaction.
fn control_record(producer: ProducerEpoch) -> Vec<u8> {
    format!("{} end", producer.id).into_bytes()
}

/// Builds the commands for a request from the replica's state, as a broker does, and proposes them.
/// Returns their number if they are accepted.
fn submit_request(
    client: &SimulatedProducer,
    request: &ProducerRequest,
    state: Option<TransactionState>,
    new_producer_id: u64,
    propose: impl FnOnce(&[Command<'_>]) -> bool,
) -> Option<usize> {
    let id = client.id;
    let number = state.map_or(u64::MAX, |state| state.number);
    let to_end = state.map_or(u64::MAX, |state| state.number_for_end_request());
    let [transaction, to_end] = if client.bumps_epoch() { [0; 2] } else { [number, to_end] };
    let producer = client.producer.unwrap_or_default();
    let issuer = TransactionalProducer { transactional_id: id, producer, transaction };
    let propose_all = |commands: &[Command<'_>]| propose(commands).then_some(commands.len());
    match request {
        ProducerRequest::Initialize => {
            let open = state.filter(|state| state.started_at_ms.is_some());
            let initialize = Command::InitProducer {
                transactional_id: id,
                timeout_ms: 60_000,
                new_producer_id,
                expected: None,
                observed: state
                    .map(|state| (state.producer, state.number + u64::from(open.is_some()))),
            };
            let Some(open) = open else { return propose_all(&[initialize]) };
            propose_all(&[
                abort_command(id, &open, false, &control_record(open.producer)),
                initialize,
            ])
        }
        ProducerRequest::Send { log, message } => {
            let first_sequence = client.sequences.get(log).copied().unwrap_or_default();
            let ProducerEpoch { id, epoch } = producer;
            let append = Command::Append(Append {
                producer: Some(ProducerSequence { id, epoch, first_sequence }),
                transaction: Some(transaction),
                ..Append::new(log, message)
            });
            let join =
                Command::AddToTransaction { issuer, participant: TransactionParticipant::Log(log) };
            if client.bumps_epoch() { propose_all(&[append]) } else { propose_all(&[join, append]) }
        }
        ProducerRequest::StageOffset { offset } => {
            let log = TRANSACTIONAL_LOGS[0];
            let offset = *offset;
            let stage_offset =
                |group| Command::StageOffset { issuer, group, log, offset, metadata: b"" };
            let join = |group| Command::AddToTransaction {
                issuer,
                participant: TransactionParticipant::Group(group),
            };
            if client.bumps_epoch() {
                propose_all(&[stage_offset(id), stage_offset(SHARED_GROUP)])
            } else {
                propose_all(&[
                    join(id),
                    join(SHARED_GROUP),
                    stage_offset(id),
                    stage_offset(SHARED_GROUP),
                ])
            }
        }
        ProducerRequest::EndTransaction { is_commit } => {
            propose_all(&[Command::EndTransaction(TransactionEnd {
                issuer: TransactionalProducer { transaction: to_end, ..issuer },
                is_commit: *is_commit,
                bumps_epoch: client.bumps_epoch(),
                new_producer_id,
                control_record: &control_record(producer),
            })])
        }
    }
}

/// Returns the command that aborts exactly this open transaction.
fn abort_command<'a>(
    id: &'a str,
    open: &TransactionState,
    bumps_epoch: bool,
    control_record: &'a [u8],
) -> Command<'a> {
    let TransactionState { producer, number: transaction, .. } = *open;
    let issuer = TransactionalProducer { transactional_id: id, producer, transaction };
    Command::EndTransaction(TransactionEnd {
        issuer,
        is_commit: false,
        bumps_epoch,
        new_producer_id: 0,
        control_record,
    })
}

impl Simulation {
    /// Sends a random producer's next request to a replica, unless the producer is still waiting
    /// for a response.
    pub(super) fn step_producer(&mut self, node: usize) {
        let Self { producers, transactions, rng, nodes, now_ns, .. } = self;
        let index = rng.usize(..producers.len());
        let client = &mut producers[index];
        if rng.u8(..200) == 0 {
            client.restart(transactions);
        }
        let is_waiting = |in_flight: &InFlightRequest| {
            let is_alive = nodes.iter().any(|node| node.instance == in_flight.instance);
            is_alive && *now_ns < in_flight.sent_at_ns + REQUEST_TIMEOUT_NS
        };
        if client.in_flight.as_ref().is_some_and(is_waiting) {
            return;
        }
        self.last_token += 1;
        let next =
            client.request.take().unwrap_or_else(|| client.next_request(rng, self.last_token));
        client.request = Some(next);
        self.send_request(node, index);
    }

    /// Sends a producer's current request to a replica.
    fn send_request(&mut self, node: usize, index: usize) {
        self.last_token += 1;
        let now_ns = self.now_ns;
        let token = self.last_token;
        let client = &mut self.producers[index];
        client.in_flight = None;
        let SimulatedNode { replica: Some(replica), instance, .. } = &mut self.nodes[node] else {
            return;
        };
        let Some(request) = client.request.as_ref().filter(|_| replica.is_ready()) else { return };
        let state = replica.engine().transaction(client.id);
        let remaining = submit_request(client, request, state, token, |commands| {
            replica.propose(now_ns, token, &commands.iter().copied().collect()).is_ok()
        });
        client.in_flight = remaining.map(|remaining| InFlightRequest {
            token,
            instance: *instance,
            sent_at_ns: now_ns,
            remaining,
        });
        self.poll_replica(node);
    }

    /// Handles the outcome of a producer's request. Returns `false` if the token belongs to
    /// something else.
    pub(super) fn handle_transaction_outcome(&mut self, token: u64, outcome: Outcome) -> bool {
        let owns_token = |client: &&mut SimulatedProducer| {
            client.in_flight.as_ref().is_some_and(|in_flight| in_flight.token == token)
        };
        let Some(client) = self.producers.iter_mut().find(owns_token) else { return false };
        if let Some(in_flight) = &mut client.in_flight {
            in_flight.remaining -= 1;
            if in_flight.remaining > 0 {
                return true; // Only the last outcome matters.
            }
        }
        let context = format!("{} {:?}", client.id, client.request);
        if !client.handle_outcome(outcome, &mut self.transactions) {
            self.violation = Some(format!("{outcome:?}, {}", &context[..context.len().min(60)]));
        }
        true
    }

    /// Aborts a transaction as if it had timed out.
    pub(super) fn abort_timed_out(&mut self, node: usize) {
        let now_ns = self.now_ns;
        let id = TRANSACTIONAL_IDS[self.rng.usize(..TRANSACTIONAL_IDS.len())];
        let Some(replica) = &mut self.nodes[node].replica else { return };
        let state = replica.engine().transaction(id);
        let Some(open) = state.filter(|state| state.started_at_ms.is_some()) else { return };
        replica
            .propose(
                now_ns,
                IGNORED_TOKEN,
                &abort_command(id, &open, true, &control_record(open.producer)).into(),
            )
            .ok();
        self.poll_replica(node);
    }

    /// Reads the committed payloads of a log from a random offset.
    pub(super) fn read_committed(&mut self, node: usize) {
        let log = TRANSACTIONAL_LOGS[self.rng.usize(..TRANSACTIONAL_LOGS.len())];
        let SimulatedNode { replica: Some(replica), instance, .. } = &self.nodes[node] else {
            return;
        };
        let Some(bounds) = replica.engine().bounds(log) else { return };
        let before = self
            .transactions
            .last_stable_offsets
            .insert((*instance, log), bounds.last_stable_offset);
        if before > Some(bounds.last_stable_offset) {
            self.violation =
                Some(format!("{log} last stable offset regressed from {before:?}: {bounds:?}"));
        }
        let from = self.rng.u64(..=bounds.last_stable_offset);
        let found = read_committed(replica.engine(), log, from, MAX_READ_BYTES, &mut self.rng);
        // The read may fail if objects have moved and this replica does not know yet.
        let found = found.into_iter().flatten();
        self.transactions
            .observed_messages
            .extend(found.map(|(offset, message)| (log, offset, message)));
    }

    /// Restarts all producers, so that no transaction is left open.
    pub(super) fn restart_all_producers(&mut self) {
        for client in &mut self.producers {
            client.restart(&mut self.transactions);
            client.request = Some(ProducerRequest::Initialize);
        }
        for _ in 0..10 {
            for index in 0..self.producers.len() {
                if self.producers[index].request.is_some() {
                    self.send_request(index % REPLICAS, index);
                }
            }
            self.run_for_ms(2_000);
        }
        if self.producers.iter().any(|client| client.producer.is_none()) {
            self.violation = Some("a producer failed to initialize".into());
        }
    }

    /// Checks that every transaction is atomic on all replicas.
    pub(super) fn check_transactions(&self) -> Result<(), String> {
        let reference = self.committed_state(0);
        for node in 1..REPLICAS {
            if self.committed_state(node) != reference {
                return Err(format!("replicas 0 and {node} do not agree about transactions"));
            }
        }
        let messages: BTreeSet<_> =
            reference.messages.iter().map(|(_, _, message)| message).collect();
        if messages.len() < reference.messages.len() {
            return Err("a transactional message is duplicated".into());
        }
        if let Some((log, offset, _)) =
            self.transactions.observed_messages.difference(&reference.messages).next()
        {
            return Err(format!("{log} {offset} was read but is not committed"));
        }
        for (sent, result) in &self.transactions.ended {
            let present = sent.iter().filter(|message| messages.contains(message)).count();
            let is_valid = match result {
                TransactionResult::Committed => present == sent.len(),
                TransactionResult::Aborted => present == 0,
                TransactionResult::Unknown => present == 0 || present == sent.len(),
            };
            if !is_valid {
                return Err(format!(
                    "{present} of {} messages are present: {result:?}",
                    sent.len()
                ));
            }
        }
        for client in &self.producers {
            let committed = reference.offsets[client.id];
            if !client.possible_committed_offsets.contains(&committed) {
                let expected = &client.possible_committed_offsets;
                return Err(format!(
                    "{} committed {committed:?}, expected one of {expected:?}",
                    client.id
                ));
            }
        }
        Ok(())
    }

    /// Returns a replica's committed state. No transaction may be open.
    fn committed_state(&self, node: usize) -> CommittedState {
        let engine = self.nodes[node].replica.as_ref().unwrap().engine();
        let mut messages = BTreeSet::new();
        for log in TRANSACTIONAL_LOGS {
            let Some(bounds) = engine.bounds(log) else { continue };
            assert_eq!(bounds.last_stable_offset, bounds.next_offset, "{log}");
            let found =
                read_committed(engine, log, 0, MAX_READ_BYTES, &mut Rng::with_seed(7)).unwrap();
            messages.extend(found.into_iter().map(|(offset, message)| (log, offset, message)));
        }
        let groups = TRANSACTIONAL_IDS.iter().copied().chain([SHARED_GROUP]);
        let offset = |group| Some(engine.committed_offset(group, TRANSACTIONAL_LOGS[0])?.offset);
        CommittedState {
            messages,
            offsets: groups.map(|group| (group, offset(group))).collect(),
            transactions: TRANSACTIONAL_IDS.map(|id| engine.transaction(id)),
        }
    }

    /// Returns the numbers of committed and aborted transactions.
    pub(crate) fn transaction_counts(&self) -> [usize; 2] {
        let count = |result| {
            let ended = self.transactions.ended.iter();
            ended.filter(|(messages, actual)| !messages.is_empty() && *actual == result).count()
        };
        [count(TransactionResult::Committed), count(TransactionResult::Aborted)]
    }
}

/// A replica's view of committed transactions.
#[derive(PartialEq, Eq)]
struct CommittedState {
    messages: BTreeSet<LoggedMessage>,
    offsets: BTreeMap<&'static str, Option<Offset>>,
    transactions: [Option<TransactionState>; TRANSACTIONAL_IDS.len()],
}
