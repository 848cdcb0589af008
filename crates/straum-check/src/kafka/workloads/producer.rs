//! An idempotent producer with up to five requests in flight. Like the Java client, it retries in
//! order and with the same sequence numbers.
//!
//! Source: Kafka's `Sender` and `TransactionManager`.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::history::{ABANDONED, Action, KeyId, Offset, OperationError, Outcome};
use crate::kafka::client::{Client, RESPONSE_TIMEOUT, leader_of, to_operation_error};
use crate::kafka::state::leaders::LeaderCache;
use crate::kafka::state::{OperationContext, SharedRunState, back_off};
use crate::kafka::wire::batch::{self, ProducerIdAndEpoch, ProducerSequence, unix_time_ms};
use crate::kafka::wire::compacted::derive_keyed_record;
use crate::kafka::wire::connection::{Connection, RequestError, decode_response};
use crate::kafka::wire::errors::{
    DUPLICATE_SEQUENCE_NUMBER, ErrorClass, ErrorCode, NOT_LEADER_OR_FOLLOWER,
    OUT_OF_ORDER_SEQUENCE_NUMBER, classify_error,
};
use crate::kafka::wire::requests::{self, ProduceResponse, Request};

/// `max.in.flight.requests.per.connection`. A broker deduplicates only a producer's last five
/// batches.
const MAX_IN_FLIGHT: usize = 5;

/// The maximum number of unacknowledged batches.
const MAX_PENDING_BATCHES: usize = 50;

/// How far the producer may fall behind its rate. It does not make up for any longer delay.
const MAX_BACKLOG: Duration = Duration::from_secs(1);

const MAX_MESSAGES_PER_BATCH: usize = 4;

/// The mean number of batches per injected producer crash.
const BATCHES_PER_CRASH: u32 = 500;

/// How long the producer waits for a response before it returns to sending.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(10);

pub(crate) struct IdempotentProducer<'r> {
    run: &'r SharedRunState,
    rng: Rng,
    /// The mean time between batches.
    interval: Duration,
    next_batch_at: Instant,
    process: u32,
    connection: Option<Connection>,
    /// The leader that `connection` is for, with leader routing. The producer sends to one leader
    /// at a time.
    leader: Option<SocketAddr>,
    producer_id_and_epoch: Option<ProducerIdAndEpoch>,
    /// The next sequence number of each log.
    sequences: HashMap<KeyId, i32>,
    /// The logs limited to one batch in flight. A log is limited until its first acknowledgment,
    /// and again after an error.
    single_flight_logs: HashSet<KeyId>,
    /// The unacknowledged batches, oldest first.
    batches: VecDeque<PendingBatch>,
    /// The in-flight requests, in send order. There are at most [`MAX_IN_FLIGHT`].
    in_flight: VecDeque<InFlightRequest>,
}

#[derive(Clone, Copy)]
struct InFlightRequest {
    correlation_id: i32,
    sent_at: Instant,
    /// The value of the batch's first message, which identifies the batch.
    first_value: u64,
}

struct PendingBatch {
    key: KeyId,
    request: Request<ProduceResponse>,
    first_sequence: i32,
    values: Vec<u64>,
    /// The history index of each message's operation. Empty until the batch is first sent.
    operations: Vec<usize>,
    is_in_flight: bool,
    /// Whether an attempt with an indeterminate outcome may have appended the batch.
    may_be_appended: bool,
}

impl PendingBatch {
    /// Records a `send` invocation for each message.
    fn record_invocations(&mut self, run: &SharedRunState, process: u32) {
        let send = |(sequence, &value)| {
            let caller = OperationContext {
                process,
                sequence: Some(sequence),
                ..OperationContext::default()
            };
            let record = run.topics.is_compacted(self.key).then(|| derive_keyed_record(value));
            run.record_invocation(
                caller,
                Action::Send { key: self.key, value, offset: None, record },
            )
        };
        self.operations = (self.first_sequence..).zip(&self.values).map(send).collect();
    }
}

impl Drop for IdempotentProducer<'_> {
    fn drop(&mut self) {
        self.run.active_producers.fetch_sub(1, Ordering::SeqCst);
    }
}

impl<'r> IdempotentProducer<'r> {
    /// Creates a producer that sends `rate` messages per second on average.
    pub(crate) fn new(run: &'r SharedRunState, rate: f64, seed: u64) -> Self {
        #[expect(clippy::cast_precision_loss, reason = "the batch size is small")]
        let per_batch = (MAX_MESSAGES_PER_BATCH + 1) as f64 / 2.0;
        run.active_producers.fetch_add(1, Ordering::SeqCst);
        Self {
            run,
            rng: Rng::with_seed(seed),
            interval: Duration::try_from_secs_f64(per_batch / rate).unwrap_or(Duration::MAX),
            next_batch_at: Instant::now(),
            process: run.next_process_number(),
            connection: None,
            leader: None,
            producer_id_and_epoch: None,
            sequences: HashMap::new(),
            single_flight_logs: run.topics.all_keys().into_iter().collect(),
            batches: VecDeque::new(),
            in_flight: VecDeque::new(),
        }
    }

    /// Produces until the workload ends, then waits until every batch is acknowledged or the run's
    /// deadline passes.
    pub(crate) fn run(mut self) {
        while !self.run.is_workload_over() || !self.batches.is_empty() {
            if self.run.is_past_deadline() {
                return self
                    .restart(&OperationError { code: 0, text: "no definite response".into() });
            }
            let Some(identity) = self.ensure_producer_id() else {
                back_off();
                continue;
            };
            self.enqueue_due_batches(identity);
            if let Err(error) = self.send_batches().and_then(|()| self.poll_response()) {
                self.run.record_malformed_response(&error);
                self.handle_disconnect();
                back_off();
            }
        }
    }

    fn ensure_producer_id(&mut self) -> Option<ProducerIdAndEpoch> {
        if self.producer_id_and_epoch.is_none() {
            self.producer_id_and_epoch = Client::new(self.run).init_producer_id();
        }
        self.producer_id_and_epoch
    }

    /// Enqueues the batches that are due at the target rate.
    fn enqueue_due_batches(&mut self, identity: ProducerIdAndEpoch) {
        let now = Instant::now();
        let earliest = now.checked_sub(MAX_BACKLOG).unwrap_or(now);
        self.next_batch_at = self.next_batch_at.max(earliest);
        while self.next_batch_at <= now
            && self.batches.len() < MAX_PENDING_BATCHES
            && !self.run.is_workload_over()
        {
            self.next_batch_at += self.interval.mul_f64(2.0 * self.rng.f64());
            if self.rng.u32(..BATCHES_PER_CRASH) == 0 {
                return self.crash();
            }
            let keys = self.run.topics.all_keys();
            let key = keys[self.rng.usize(..keys.len())];
            let count = 1 + self.rng.usize(..MAX_MESSAGES_PER_BATCH);
            let batch = self.build_batch(identity, key, count);
            self.batches.push_back(batch);
        }
    }

    fn build_batch(
        &mut self,
        producer: ProducerIdAndEpoch,
        key: KeyId,
        count: usize,
    ) -> PendingBatch {
        let values: Vec<u64> = (0..count).map(|_| self.run.next_message_value()).collect();
        let next = self.sequences.entry(key).or_default();
        let first_sequence = *next;
        *next += i32::try_from(count).unwrap_or(0);

        let sequence =
            ProducerSequence { producer, base_sequence: first_sequence, is_transactional: false };
        let records =
            batch::encode(sequence, unix_time_ms(), &values, self.run.topics.is_compacted(key));
        let request =
            requests::produce(&self.run.topics.partition(key), &records, RESPONSE_TIMEOUT);

        PendingBatch {
            key,
            request,
            first_sequence,
            values,
            operations: Vec::new(),
            is_in_flight: false,
            may_be_appended: false,
        }
    }

    /// Returns the leader of a log, or `None` if it is unknown or leader routing is disabled.
    fn leader_of(&self, key: KeyId) -> Option<SocketAddr> {
        leader_of(self.run, &self.run.topics.partition(key))
    }

    /// Switches to the leader of the oldest batch, once no requests are in flight.
    fn switch_leader(&mut self) {
        let Some(oldest) = self.batches.front().filter(|_| self.in_flight.is_empty()) else {
            return;
        };
        let leader = self.leader_of(oldest.key);
        if self.leader != leader {
            self.leader = leader;
            self.connection = None;
        }
    }

    fn send_batches(&mut self) -> Result<(), RequestError> {
        self.switch_leader();
        let keys = self.batches.iter().map(|batch| batch.key);
        let on_other_leaders: HashSet<KeyId> =
            keys.filter(|key| self.leader_of(*key) != self.leader).collect();

        // The single-flight logs that have a batch in flight.
        let mut blocked = HashSet::new();
        for batch in self.batches.iter_mut().filter(|batch| !on_other_leaders.contains(&batch.key))
        {
            if self.in_flight.len() >= MAX_IN_FLIGHT {
                break;
            }
            let is_single_flight = self.single_flight_logs.contains(&batch.key);
            if !batch.is_in_flight && !blocked.contains(&batch.key) {
                let connection = match &mut self.connection {
                    Some(connection) => connection,
                    none => {
                        let address = self.leader.unwrap_or_else(|| self.run.next_broker_address());
                        none.insert(Connection::open(address)?)
                    }
                };
                if batch.operations.is_empty() {
                    batch.record_invocations(self.run, self.process);
                }
                batch.is_in_flight = true;
                let correlation_id = connection.send(&batch.request)?;
                self.in_flight.push_back(InFlightRequest {
                    correlation_id,
                    sent_at: Instant::now(),
                    first_value: batch.values[0],
                });
                assert!(self.in_flight.len() <= MAX_IN_FLIGHT);
            }
            if is_single_flight {
                blocked.insert(batch.key);
            }
        }
        Ok(())
    }

    /// Handles the next response if it arrives within `RECEIVE_TIMEOUT`.
    fn poll_response(&mut self) -> Result<(), RequestError> {
        let (Some(connection), Some(&oldest)) = (&mut self.connection, self.in_flight.front())
        else {
            thread::sleep(RECEIVE_TIMEOUT);
            return Ok(());
        };
        let deadline = Instant::now() + RECEIVE_TIMEOUT;
        let Some(response) = connection.receive(oldest.correlation_id, deadline)? else {
            if oldest.sent_at.elapsed() < RESPONSE_TIMEOUT {
                return Ok(());
            }
            return Err(RequestError::Connection(std::io::ErrorKind::TimedOut.into()));
        };

        let is_answered = |batch: &PendingBatch| batch.values[0] == oldest.first_value;
        let Some(index) = self.batches.iter().position(is_answered) else {
            return Ok(());
        };
        let ProduceResponse { code, base_offset } =
            decode_response(&self.batches[index].request, &response)?;
        self.in_flight.pop_front();
        self.batches[index].is_in_flight = false;
        self.handle_response(index, code, base_offset);
        Ok(())
    }

    fn handle_response(&mut self, index: usize, code: ErrorCode, offset: Offset) {
        let key = self.batches[index].key;
        if code == DUPLICATE_SEQUENCE_NUMBER || (code == 0 && offset < 0) {
            let text = "already appended, but the broker returned no offset".into();
            let outcome = Outcome::Info(OperationError { code: code.into(), text });
            let batch = self.batches.remove(index);
            return self.complete_batches(batch, |_| outcome.clone());
        }

        let is_oldest = !self.batches.iter().take(index).any(|batch| batch.key == key);
        match classify_error(code) {
            ErrorClass::Success => self.handle_ack(index, offset),
            ErrorClass::Retriable | ErrorClass::Indeterminate => {
                if code == NOT_LEADER_OR_FOLLOWER {
                    self.run.leaders.iter().for_each(LeaderCache::invalidate);
                }
                self.batches[index].may_be_appended |=
                    classify_error(code) == ErrorClass::Indeterminate;
                self.single_flight_logs.insert(key);
                back_off();
            }
            // An earlier batch must be retried first.
            ErrorClass::Rejected if code == OUT_OF_ORDER_SEQUENCE_NUMBER && !is_oldest => {
                self.single_flight_logs.insert(key);
            }
            ErrorClass::Rejected => self.restart(&to_operation_error(code)),
        }
    }

    fn handle_ack(&mut self, index: usize, offset: Offset) {
        let Some(batch) = self.batches.remove(index) else { return };
        self.single_flight_logs.remove(&batch.key);
        for (operation, assigned_offset) in batch.operations.into_iter().zip(offset..) {
            self.run.record_outcome(operation, Outcome::Ok, |operation| {
                if let Action::Send { offset, .. } = &mut operation.action {
                    *offset = Some(assigned_offset);
                }
            });
        }
    }

    fn complete_batches(
        &self,
        batches: impl IntoIterator<Item = PendingBatch>,
        outcome: impl Fn(&PendingBatch) -> Outcome,
    ) {
        for batch in batches {
            for &operation in &batch.operations {
                self.run.record_outcome(operation, outcome(&batch), |_| ());
            }
        }
    }

    /// Drops the connection and marks every in-flight batch as possibly appended.
    fn handle_disconnect(&mut self) {
        self.run.leaders.iter().for_each(LeaderCache::invalidate);
        self.connection = None;
        self.in_flight.clear();
        for batch in self.batches.iter_mut().filter(|batch| batch.is_in_flight) {
            batch.is_in_flight = false;
            batch.may_be_appended = true;
            self.single_flight_logs.insert(batch.key);
        }
    }

    fn crash(&mut self) {
        let process = self.process;
        self.restart(&OperationError { code: ABANDONED, text: "producer crashed".into() });
        self.run.record_local_operation(
            OperationContext { process, ..OperationContext::default() },
            Action::Crash,
        );
    }

    /// Abandons all unacknowledged batches and continues as a new process with a new producer ID.
    fn restart(&mut self, reason: &OperationError) {
        let batches = std::mem::take(&mut self.batches);
        self.complete_batches(batches, |batch| {
            let is_indeterminate = batch.may_be_appended || batch.is_in_flight;
            if is_indeterminate {
                Outcome::Info(reason.clone())
            } else {
                Outcome::Fail(reason.clone())
            }
        });
        self.connection = None;
        self.in_flight.clear();
        self.producer_id_and_epoch = None;
        self.sequences.clear();
        self.single_flight_logs = self.run.topics.all_keys().into_iter().collect();
        self.process = self.run.next_process_number();
    }
}
