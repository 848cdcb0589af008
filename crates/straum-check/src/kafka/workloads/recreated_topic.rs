//! A topic that is repeatedly deleted and recreated under the same name while clients produce,
//! consume and commit offsets. In the history, each incarnation of the topic has its own logs.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::consumer::advance_positions;
use super::topic_creation::{ADMIN_TIMEOUT, topic_exists};
use crate::history::{Action, KeyId, Offset, OperationError, Outcome, UNKNOWN_TOPIC_OR_PARTITION};
use crate::kafka::client::{Client, RESPONSE_TIMEOUT, outcome_for_code, to_operation_error};
use crate::kafka::state::{OperationContext, RecreatedTopicState, SharedRunState, back_off};
use crate::kafka::wire::batch::{self, ProducerIdAndEpoch, ProducerSequence, unix_time_ms};
use crate::kafka::wire::connection::{Connection, RequestError, decode_response};
use crate::kafka::wire::errors::{DUPLICATE_SEQUENCE_NUMBER, ErrorCode};
use crate::kafka::wire::requests::classic_groups::{self, NO_GENERATION};
use crate::kafka::wire::requests::topics::{self, CreatedTopic};
use crate::kafka::wire::requests::{
    self, PartitionResults, ProduceResponse, Request, error_codes, first_error,
};

/// The maximum lifetime of one incarnation.
const MAX_LIFETIME: Duration = Duration::from_secs(4);

/// How long the topic usually stays deleted.
const RECREATE_DELAY: Duration = Duration::from_millis(300);
/// The occasional delay that is long enough for a broker to be killed and restarted.
const LONG_RECREATE_DELAY: Duration = Duration::from_secs(4);
/// The mean number of deletions per long delay.
const DELETIONS_PER_LONG_DELAY: u32 = 4;

/// The maximum delay between a client's steps.
const MAX_THINK_TIME_MS: u64 = 40;

const MAX_MESSAGES_PER_BATCH: usize = 4;

/// The mean number of steps per offset commit.
const STEPS_PER_COMMIT: u32 = 8;
/// The mean number of steps per `ListOffsets` request.
const STEPS_PER_LIST_OFFSETS: u32 = 10;

/// Repeatedly creates and deletes the topic. The topic exists when the workload ends.
pub(crate) fn run_recreate_loop(run: &SharedRunState, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let caller = run.new_caller();
    for incarnation in 0.. {
        if !create_topic(run, caller, incarnation) {
            return;
        }
        repeat_for(run, MAX_LIFETIME.mul_f64(rng.f64()), back_off);
        if run.is_workload_over() || !delete_topic(run, caller, incarnation) {
            return;
        }

        let is_long = rng.u32(..DELETIONS_PER_LONG_DELAY) == 0;
        let delay = if is_long { LONG_RECREATE_DELAY } else { RECREATE_DELAY };
        let mut client = Client::for_recreated_topic(run, RecreatedTopicState::Absent);
        repeat_for(run, delay, || {
            client.list_end_offsets(caller, &run.topics.incarnation_keys(incarnation));
            back_off();
        });
    }
}

/// Calls `work` repeatedly until `duration` elapses or the workload ends.
fn repeat_for(run: &SharedRunState, duration: Duration, mut work: impl FnMut()) {
    let started_at = Instant::now();
    while started_at.elapsed() < duration && !run.is_workload_over() {
        work();
    }
}

/// Creates the topic and waits until every broker knows it. Returns `false` if the run's deadline
/// passes first.
fn create_topic(run: &SharedRunState, caller: OperationContext, incarnation: u32) -> bool {
    let names = [run.topics.recreated.clone()];
    let shape = run.topic_shape(run.topics.partitions);
    let request = topics::create_topics(&names, shape, &[], ADMIN_TIMEOUT);
    let is_created = |created: &Vec<CreatedTopic>| created.iter().all(topic_exists);
    if !retry_on_any_broker(run, &request, is_created) || !wait_for_metadata_code(run, 0) {
        return false;
    }

    let keys = run.topics.incarnation_keys(incarnation);
    run.state().history.keys.extend(run.topics.key_names(&keys));
    Client::new(run).list_end_offsets(caller, &keys);
    run.state().recreated_topic = RecreatedTopicState::Present(incarnation);
    true
}

/// Deletes the topic and waits until no broker serves it. Returns `false` if the run's deadline
/// passes first.
fn delete_topic(run: &SharedRunState, caller: OperationContext, incarnation: u32) -> bool {
    run.state().recreated_topic = RecreatedTopicState::Deleting(incarnation);
    let index = run.record_invocation(
        caller,
        Action::Delete { keys: run.topics.incarnation_keys(incarnation) },
    );
    let request = topics::delete_topic(&run.topics.recreated, ADMIN_TIMEOUT);
    let is_deleted =
        retry_on_any_broker(run, &request, |code| matches!(*code, 0 | UNKNOWN_TOPIC_OR_PARTITION))
            && wait_for_metadata_code(run, UNKNOWN_TOPIC_OR_PARTITION)
            && wait_until_logs_unavailable(run, incarnation);
    run.state().recreated_topic = RecreatedTopicState::Absent;
    let timed_out =
        || Outcome::Info(OperationError { code: 0, text: "no definite response".into() });
    run.record_outcome(index, if is_deleted { Outcome::Ok } else { timed_out() }, |_| ());
    is_deleted
}

/// Waits until every broker returns `code` for the topic in `Metadata`.
fn wait_for_metadata_code(run: &SharedRunState, code: ErrorCode) -> bool {
    let request = topics::metadata(&run.topics.recreated);
    run.listen_addresses()
        .all(|address| retry_on_broker(run, address, &request, |metadata| metadata.code == code))
}

/// Waits until no broker serves this incarnation's logs. Apache Kafka keeps serving them briefly
/// after the topic disappears from `Metadata`.
fn wait_until_logs_unavailable(run: &SharedRunState, incarnation: u32) -> bool {
    let partitions = run.topics.partitions(&run.topics.incarnation_keys(incarnation));
    let request = requests::list_offsets(&partitions, false);
    let is_rejected =
        |ends: &PartitionResults<Offset>| error_codes(ends).iter().all(|code| *code != 0);
    run.listen_addresses().all(|address| retry_on_broker(run, address, &request, is_rejected))
}

/// Sends a request to each broker in turn until a response satisfies `is_expected`. Returns `false`
/// if the run's deadline passes first.
fn retry_on_any_broker<A>(
    run: &SharedRunState,
    request: &Request<A>,
    is_expected: impl Fn(&A) -> bool,
) -> bool {
    for address in run.listen_addresses().cycle() {
        if run.is_past_deadline() {
            break;
        }
        if call_direct(run, address, request).is_ok_and(|response| is_expected(&response)) {
            return !run.is_past_deadline();
        }
        back_off();
    }
    false
}

fn retry_on_broker<A>(
    run: &SharedRunState,
    address: SocketAddr,
    request: &Request<A>,
    is_expected: impl Fn(&A) -> bool,
) -> bool {
    while !run.is_past_deadline() {
        if call_direct(run, address, request).is_ok_and(|response| is_expected(&response)) {
            return true;
        }
        back_off();
    }
    false
}

/// Sends a request once, bypassing the proxy, and waits for the response until the run's deadline.
/// The request therefore cannot take effect late, on another incarnation.
fn call_direct<A>(
    run: &SharedRunState,
    address: SocketAddr,
    request: &Request<A>,
) -> Result<A, RequestError> {
    let mut connection = Connection::open(address)?;
    let correlation_id = connection.send(request)?;
    while !run.is_past_deadline() {
        if let Some(response) =
            connection.receive(correlation_id, Instant::now() + RESPONSE_TIMEOUT)?
        {
            return decode_response(request, &response);
        }
    }
    Err(io::Error::from(io::ErrorKind::TimedOut).into())
}

/// A client that produces to the recreated topic, consumes it and commits offsets. It never
/// retries.
pub(crate) struct RecreatedTopicClient<'r> {
    run: &'r SharedRunState,
    rng: Rng,
    /// Whether the client keeps sending during deletion. Other clients pause, so that they carry
    /// their state unchanged into the next incarnation.
    sends_during_deletion: bool,
    incarnation: Option<u32>,
    client: Client<'r>,
    caller: OperationContext,
    producer_id_and_epoch: Option<ProducerIdAndEpoch>,
    /// The next sequence number of each log.
    sequences: HashMap<KeyId, i32>,
    positions: Vec<(KeyId, Offset)>,
}

impl<'r> RecreatedTopicClient<'r> {
    pub(crate) fn new(run: &'r SharedRunState, sends_during_deletion: bool, seed: u64) -> Self {
        Self {
            run,
            rng: Rng::with_seed(seed),
            sends_during_deletion,
            incarnation: None,
            client: Client::new(run),
            caller: run.new_caller(),
            producer_id_and_epoch: None,
            sequences: HashMap::new(),
            positions: Vec::new(),
        }
    }

    /// Runs until the workload ends.
    pub(crate) fn run(mut self) {
        while !self.run.is_workload_over() {
            let topic_state = self.run.state().recreated_topic;
            match topic_state {
                RecreatedTopicState::Present(incarnation) => self.produce_and_consume(incarnation),
                RecreatedTopicState::Deleting(incarnation) if self.sends_during_deletion => {
                    self.produce_and_consume(incarnation);
                }
                _ => {}
            }
            thread::sleep(Duration::from_millis(self.rng.u64(..MAX_THINK_TIME_MS)));
        }
    }

    fn produce_and_consume(&mut self, incarnation: u32) {
        if self.incarnation != Some(incarnation) {
            self.incarnation = Some(incarnation);
            self.client =
                Client::for_recreated_topic(self.run, RecreatedTopicState::Present(incarnation));
            self.sequences.clear();
            let keys = self.run.topics.incarnation_keys(incarnation);
            self.positions = keys.into_iter().map(|key| (key, 0)).collect();
            self.fetch_committed_offsets();
        }
        if !self.produce_batch() {
            return self.restart();
        }
        let polled = self.client.poll(self.caller, &self.positions);
        advance_positions(&mut self.positions, &polled);
        if self.rng.u32(..STEPS_PER_LIST_OFFSETS) == 0 {
            self.client
                .list_end_offsets(self.caller, &self.run.topics.incarnation_keys(incarnation));
        }
        if self.rng.u32(..STEPS_PER_COMMIT) == 0 && !self.commit_positions() {
            self.restart();
        }
    }

    /// Continues as a new process with a new producer ID, because an indeterminate request may
    /// still take effect.
    fn restart(&mut self) {
        self.caller.process = self.run.next_process_number();
        self.producer_id_and_epoch = None;
        self.sequences.clear();
    }

    /// Produces one batch. Returns `true` if it was acknowledged while the topic was present.
    fn produce_batch(&mut self) -> bool {
        if self.producer_id_and_epoch.is_none() {
            self.producer_id_and_epoch = Client::new(self.run).init_producer_id();
        }
        let (Some(producer), Some((key, _))) =
            (self.producer_id_and_epoch, self.rng.choice(&self.positions).copied())
        else {
            return false;
        };

        let values: Vec<u64> = (0..self.rng.usize(1..=MAX_MESSAGES_PER_BATCH))
            .map(|_| self.run.next_message_value())
            .collect();
        let next = self.sequences.entry(key).or_default();
        let base_sequence = *next;
        *next += i32::try_from(values.len()).unwrap_or(0);
        let sequence = ProducerSequence { producer, base_sequence, is_transactional: false };
        let records = batch::encode(sequence, unix_time_ms(), &values, false);
        let request =
            requests::produce(&self.run.topics.partition(key), &records, RESPONSE_TIMEOUT);

        let invoke = |(sequence, &value)| {
            let caller = OperationContext { sequence: Some(sequence), ..self.caller };
            self.run
                .record_invocation(caller, Action::Send { key, value, offset: None, record: None })
        };
        let operations: Vec<usize> = (base_sequence..).zip(&values).map(invoke).collect();
        self.client.route_to_leader(&self.run.topics.partition(key));
        let response = self.client.call(&request, RESPONSE_TIMEOUT);
        self.record_sends(operations, response)
    }

    /// Records the outcome of a batch's sends. Returns `true` if the batch was acknowledged while
    /// the topic was present.
    fn record_sends(
        &self,
        operations: Vec<usize>,
        response: Result<ProduceResponse, RequestError>,
    ) -> bool {
        let (outcome, base_offset) = match response {
            Ok(ProduceResponse { code: 0, base_offset }) if base_offset >= 0 => {
                (Outcome::Ok, base_offset)
            }
            // The batch is already appended, but the broker returned no offset.
            Ok(ProduceResponse { code: code @ (0 | DUPLICATE_SEQUENCE_NUMBER), .. }) => {
                (Outcome::Info(to_operation_error(code)), -1)
            }
            Ok(response) => (outcome_for_code(response.code), -1),
            Err(error) => (Outcome::Info(error.into()), -1),
        };
        let mut is_acknowledged = outcome == Outcome::Ok;
        for (assigned_offset, index) in (base_offset..).zip(operations) {
            is_acknowledged &= self.client.record_outcome(index, outcome.clone(), |operation| {
                if let Action::Send { offset, .. } = &mut operation.action {
                    *offset = Some(assigned_offset).filter(|offset| *offset >= 0);
                }
            });
        }
        is_acknowledged
    }

    /// Returns the client's group ID. The group has no members.
    fn group_id(&self) -> String {
        format!("{}-user-{}", self.run.topics.recreated, self.caller.process)
    }

    /// Commits the current positions. Returns `true` if the offset commit was acknowledged while
    /// the topic was present.
    fn commit_positions(&mut self) -> bool {
        let consumed = self.positions.iter().copied().filter(|(_, next)| *next > 0);
        let next: Vec<_> =
            consumed.clone().map(|(key, next)| (self.run.topics.partition(key), next)).collect();
        if next.is_empty() {
            return true;
        }
        let offsets = consumed.map(|(key, next)| (key, next - 1)).collect();
        let index = self.run.record_invocation(self.caller, Action::Commit { offsets });
        let group = self.group_id();
        let request = classic_groups::offset_commit(&group, NO_GENERATION, "", &next);
        let mut coordinator = Client::for_group_coordinator(self.run, &group);
        let outcome = match coordinator.call(&request, RESPONSE_TIMEOUT) {
            Ok(response) => outcome_for_code(first_error(&response)),
            Err(error) => Outcome::Info(error.into()),
        };
        let is_ok = outcome == Outcome::Ok;
        self.client.record_outcome(index, outcome, |_| ()) && is_ok
    }

    /// Fetches the committed offsets and records the operation.
    fn fetch_committed_offsets(&mut self) {
        let keys: Vec<KeyId> = self.positions.iter().map(|(key, _)| *key).collect();
        let assign = |committed| Action::Assign {
            keys: keys.clone(),
            from_beginning: false,
            committed,
            positions: self.positions.clone(),
        };
        let index = self.run.record_invocation(self.caller, assign(Vec::new()));
        let group = self.group_id();
        let request = classic_groups::offset_fetch(&group, &self.run.topics.partitions(&keys));
        let response =
            Client::for_group_coordinator(self.run, &group).call(&request, RESPONSE_TIMEOUT);
        let (outcome, listed) = match response {
            Ok(response) => (outcome_for_code(first_error(&response)), response),
            Err(error) => (Outcome::Info(error.into()), Vec::new()),
        };

        let committed = listed.into_iter().filter(|(_, next)| next.value >= 0);
        let committed = committed.filter_map(|(partition, next)| {
            let key = keys.get(usize::try_from(partition.index).ok()?)?;
            Some((*key, next.value - 1))
        });
        let committed = committed.collect();
        self.client
            .record_outcome(index, outcome, |operation| operation.action = assign(committed));
    }
}
