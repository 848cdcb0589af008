//! A transactional producer. It sends one batch at a time, and commits only if every batch was
//! acknowledged.
//!
//! Source: Kafka's `TransactionManager`.

use std::collections::{HashMap, HashSet};
use std::time::Duration;
use std::{mem, thread};

use crate::history::{ABANDONED, Action, KeyId, Offset, OperationError, Outcome};
use crate::kafka::client::{Client, RESPONSE_TIMEOUT};
use crate::kafka::state::{OperationContext, SharedRunState, back_off};
use crate::kafka::wire::batch::{self, ProducerIdAndEpoch, ProducerSequence, unix_time_ms};
use crate::kafka::wire::connection::Connection;
use crate::kafka::wire::probe::is_responsive;
use crate::kafka::wire::requests::transactions::{
    self, ConsumerGroupMetadata, TransactionProtocol,
};
use crate::kafka::wire::requests::{
    CoordinatorKey, ProduceResponse, Request, TopicPartition, first_error,
};

/// `transaction.timeout.ms`: the time after which the broker aborts an open transaction.
pub(super) const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a transaction stays open so that the batches of a throttled connection can leak into
/// it.
const THROTTLED_BATCHES_WAIT: Duration = Duration::from_secs(1);

pub(crate) struct TransactionalProducer<'r> {
    run: &'r SharedRunState,
    transactional_id: String,
    protocol: TransactionProtocol,
    /// The client used for `Produce` requests, connected to any broker.
    client: Client<'r>,
    coordinator: Client<'r>,
    caller: OperationContext,
    /// `None` before `InitProducerId`, which also ends any transaction left open under this
    /// transactional ID.
    producer_id_and_epoch: Option<ProducerIdAndEpoch>,
    /// The next sequence number of each log.
    sequences: HashMap<KeyId, i32>,
    /// The logs already added to the transaction.
    added_logs: HashSet<KeyId>,
    /// Whether every request in the current transaction has succeeded.
    can_commit: bool,
    delayed_end: Option<DelayedEnd<'r>>,
}

/// An attempt to end an earlier transaction, which has yet to reach the broker.
struct DelayedEnd<'r> {
    /// The client with the connection that the producer has abandoned.
    coordinator: Client<'r>,
    identity: ProducerIdAndEpoch,
    commits: bool,
}

/// A batch whose sends are recorded as invoked.
struct InvokedBatch {
    request: Request<ProduceResponse>,
    /// The history index of each message's operation.
    operations: Vec<usize>,
}

impl<'r> TransactionalProducer<'r> {
    pub(crate) fn new(
        run: &'r SharedRunState,
        transactional_id: String,
        protocol: TransactionProtocol,
    ) -> Self {
        Self {
            run,
            protocol,
            client: Client::new(run),
            coordinator: Client::for_coordinator(
                run,
                CoordinatorKey::Transaction(transactional_id.clone()),
            ),
            caller: run.new_caller(),
            transactional_id,
            producer_id_and_epoch: None,
            sequences: HashMap::new(),
            added_logs: HashSet::new(),
            can_commit: true,
            delayed_end: None,
        }
    }

    /// Creates another producer with the same transactional ID.
    pub(super) fn new_successor(&self) -> Self {
        Self::new(self.run, self.transactional_id.clone(), self.protocol)
    }

    /// Begins a transaction. Returns `false` if the run's deadline passes before a producer ID is
    /// obtained.
    pub(super) fn begin(&mut self) -> bool {
        while self.producer_id_and_epoch.is_none() {
            let init = transactions::init_producer_id(&self.transactional_id, TRANSACTION_TIMEOUT);
            match self.coordinator.call_until_definite(&init, |response| response.code) {
                Ok(response) => self.producer_id_and_epoch = Some(response.producer),
                Err(_) if self.run.is_past_deadline() => return false,
                Err(_) => back_off(),
            }
            self.sequences.clear();
        }
        self.caller.transaction = Some(self.run.next_transaction_number());
        self.added_logs.clear();
        self.can_commit = true;
        true
    }

    /// Produces one batch of new messages, unless the transaction has already failed.
    /// `source_values` has one element per message: the value it copies, if any.
    pub(super) fn send(&mut self, key: KeyId, source_values: &[Option<u64>]) {
        let Some(identity) = self.producer_id_and_epoch.filter(|_| self.can_commit) else { return };
        let partition = self.run.topics.partition(key);
        let InvokedBatch { request, operations } = self.invoke_batch(identity, key, source_values);
        let added = self.add_partition(identity, key);
        self.client.route_to_leader(&partition);
        let sent = added
            .and_then(|()| self.client.call_until_definite(&request, |response| response.code));
        self.can_commit = sent.is_ok();

        let offset = sent.as_ref().ok().map(|response| response.base_offset);
        let outcome = sent.err().unwrap_or(Outcome::Ok);
        for (index, operation) in (0..).zip(operations) {
            self.run.record_outcome(operation, outcome.clone(), |operation| {
                if let Action::Send { offset: assigned_offset, .. } = &mut operation.action {
                    *assigned_offset = offset.map(|first| first + index);
                }
            });
        }
        if self.can_commit {
            self.deliver_delayed_end(&partition);
        }
    }

    /// Builds the next `Produce` request for a log, and records its invocations.
    fn invoke_batch(
        &mut self,
        producer: ProducerIdAndEpoch,
        key: KeyId,
        source_values: &[Option<u64>],
    ) -> InvokedBatch {
        let partition = self.run.topics.partition(key);
        let values: Vec<u64> =
            source_values.iter().map(|_| self.run.next_message_value()).collect();
        let next = self.sequences.entry(key).or_default();
        let sequence = ProducerSequence { producer, base_sequence: *next, is_transactional: true };
        *next += i32::try_from(values.len()).unwrap_or(0);
        let records = batch::encode(sequence, unix_time_ms(), &values, false);

        let id = &self.transactional_id;
        let request =
            transactions::produce(self.protocol, id, &partition, &records, RESPONSE_TIMEOUT);

        let invoke = |(&value, &copy_of)| {
            let caller = OperationContext { copy_of, ..self.caller };
            self.run
                .record_invocation(caller, Action::Send { key, value, offset: None, record: None })
        };
        InvokedBatch { request, operations: values.iter().zip(source_values).map(invoke).collect() }
    }

    /// Adds a log to the transaction, if the protocol requires that.
    fn add_partition(&mut self, identity: ProducerIdAndEpoch, key: KeyId) -> Result<(), Outcome> {
        if self.protocol == TransactionProtocol::V2 || !self.added_logs.insert(key) {
            return Ok(());
        }
        let partition = self.run.topics.partition(key);
        let request =
            transactions::add_partition_to_txn(&self.transactional_id, identity, &partition);
        self.coordinator.call_until_definite(&request, first_error).map(drop)
    }

    /// Aborts the transaction while batches for `key` wait on a throttled connection, as librdkafka
    /// can after a disconnect. Then commits a transaction with the same log and epoch, which must
    /// not include those batches. Requires protocol version 1.
    pub(super) fn abort_while_throttled(&mut self, key: KeyId) {
        self.can_commit = self.can_commit && self.abandon_batches(key).is_some();
        self.end_transaction(false);
        if let Some(identity) = self.producer_id_and_epoch
            && self.begin()
        {
            self.can_commit = self.add_partition(identity, key).is_ok();
            thread::sleep(THROTTLED_BATCHES_WAIT);
            self.end_transaction(true);
        }
        self.producer_id_and_epoch = None; // The next sequence number is unknown.
    }

    /// Sends three batches, and disconnects after the response to the first. Returns `None` unless
    /// the broker has run since they arrived: no broker can detect a delay that it did not observe.
    fn abandon_batches(&mut self, key: KeyId) -> Option<()> {
        let run = self.run;
        let identity = self.producer_id_and_epoch?;
        self.add_partition(identity, key).ok()?;
        let broker = run.listen_address_of(run.next_broker_address());
        let mut connection = Connection::open(broker).ok()?;
        let mut next_batch = || {
            let InvokedBatch { request, operations } = self.invoke_batch(identity, key, &[None]);
            let reason = OperationError { code: ABANDONED, text: "producer disconnected".into() };
            run.record_outcome(operations[0], Outcome::Info(reason), |_| ());
            request
        };
        connection.call(&next_batch(), RESPONSE_TIMEOUT).ok()?;
        connection.send(&next_batch()).ok()?;
        connection.send(&next_batch()).ok()?;
        back_off();
        is_responsive(broker).then_some(())
    }

    /// Adds a group's offset commit to the transaction. `caller` is the group member.
    pub(super) fn send_offsets(
        &mut self,
        caller: OperationContext,
        group_metadata: ConsumerGroupMetadata<'_>,
        offsets: Vec<(KeyId, Offset)>,
    ) {
        let Some(identity) = self.producer_id_and_epoch.filter(|_| self.can_commit) else { return };
        let next = self.run.topics.next_offsets(&offsets);
        let request = transactions::txn_offset_commit(
            self.protocol,
            &self.transactional_id,
            identity,
            group_metadata,
            &next,
        );
        let caller = OperationContext { transaction: self.caller.transaction, ..caller };
        let index = self.run.record_invocation(caller, Action::Commit { offsets });

        let added = if self.protocol == TransactionProtocol::V1 {
            let add_request = transactions::add_offsets_to_txn(
                &self.transactional_id,
                identity,
                group_metadata.group,
            );
            self.coordinator.call_until_definite(&add_request, |code| *code).map(drop)
        } else {
            Ok(())
        };
        let mut group_coordinator = Client::for_group_coordinator(self.run, group_metadata.group);
        let staged =
            added.and_then(|()| group_coordinator.call_until_definite(&request, first_error));
        self.can_commit = staged.is_ok();
        self.run.record_outcome(index, staged.err().unwrap_or(Outcome::Ok), |_| ());
    }

    /// Commits or aborts the transaction. Always aborts if a request in it failed. Returns `true`
    /// if it committed.
    pub(super) fn end_transaction(&mut self, commits: bool) -> bool {
        let Some(identity) = self.producer_id_and_epoch else { return false };
        let commits = commits && self.can_commit;
        let index = self.run.record_invocation(self.caller, Action::EndTransaction { commits });
        let request =
            transactions::end_txn(self.protocol, &self.transactional_id, identity, commits);
        let ended = self.coordinator.call_until_definite(&request, |response| response.code);
        let succeeded = ended.is_ok() && self.can_commit;
        let next = ended.as_ref().ok().and_then(|response| response.next_producer);
        self.run.record_outcome(index, ended.err().unwrap_or(Outcome::Ok), |_| ());

        // Reinitialize after any error, so that a delayed request cannot leak into the next
        // transaction.
        self.producer_id_and_epoch = Some(next.unwrap_or(identity)).filter(|_| succeeded);
        if next.is_some() {
            self.sequences.clear();
        }
        succeeded && commits
    }

    /// Replaces the connection to the coordinator with one that has carried no request.
    pub(super) fn reconnect(&mut self) {
        self.coordinator.reconnect();
    }

    /// Like [`end_transaction`](Self::end_transaction), but the first attempt is delayed until the
    /// next transaction has produced a batch. The producer retries on a new connection meanwhile.
    pub(super) fn end_transaction_on_retry(&mut self, commits: bool) {
        let key = CoordinatorKey::Transaction(self.transactional_id.clone());
        let coordinator =
            mem::replace(&mut self.coordinator, Client::for_coordinator(self.run, key));
        let commits = commits && self.can_commit;
        self.delayed_end = self.producer_id_and_epoch.map(|identity| DelayedEnd {
            coordinator,
            identity,
            commits,
        });
        self.end_transaction(commits);
    }

    /// Sends the delayed requests, if any. They must not affect the current transaction.
    fn deliver_delayed_end(&mut self, partition: &TopicPartition) {
        let Some(DelayedEnd { mut coordinator, identity, commits }) = self.delayed_end.take()
        else {
            return;
        };
        let id = &self.transactional_id;
        // librdkafka aborts without waiting for the response to `AddPartitionsToTxn`.
        if self.protocol == TransactionProtocol::V1 && !commits {
            coordinator.deliver(&transactions::add_partition_to_txn(id, identity, partition));
        }
        coordinator.deliver(&transactions::end_txn(self.protocol, id, identity, commits));
    }

    /// Simulates a crash mid-transaction, then restarts under `next_id` or the same transactional
    /// ID. The next producer to use the old ID, if any, ends the open transaction.
    pub(super) fn crash(&mut self, next_id: Option<String>) {
        self.run.record_local_operation(
            OperationContext { process: self.caller.process, ..OperationContext::default() },
            Action::Crash,
        );
        let id = next_id.unwrap_or_else(|| self.transactional_id.clone());
        *self = Self::new(self.run, id, self.protocol);
    }
}
