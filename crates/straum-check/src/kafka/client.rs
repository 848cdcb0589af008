//! A Kafka client that reconnects after a disconnect and retries requests like the official
//! clients.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::history::{
    Action, KeyId, Message, OUT_OF_RANGE, Offset, Operation, OperationError, Outcome,
};
use crate::kafka::state::{OperationContext, RecreatedTopicState, SharedRunState, back_off};
use crate::kafka::wire::batch::{self, ProducerIdAndEpoch};
use crate::kafka::wire::connection::{Connection, RequestError};
use crate::kafka::wire::errors::{
    ErrorClass, ErrorCode, NOT_COORDINATOR, OFFSET_OUT_OF_RANGE, classify_error, error_name,
};
use crate::kafka::wire::requests::{
    self, Api, CoordinatorKey, FetchedPartition, FindCoordinatorResponse, PartitionResult,
    PartitionResults, Request, TopicPartition, error_codes, topics,
};
use crate::run::REQUEST_TIMEOUT;

/// How long a client waits for a response before it reconnects.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_nanos(REQUEST_TIMEOUT);

/// The response timeout within a transaction. It is shorter than the transaction timeout, so that a
/// delayed request can arrive while the next transaction is open.
const TRANSACTIONAL_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long the broker may hold a fetch while waiting for records.
const FETCH_MAX_WAIT_MS: i32 = 200;

pub(crate) struct Client<'r> {
    pub(crate) run: &'r SharedRunState,
    /// The group or transactional ID whose coordinator the client connects to. `None` means any
    /// broker.
    coordinator_key: Option<CoordinatorKey>,
    /// The broker the client is pinned to, if any.
    broker: Option<SocketAddr>,
    /// For a client of the recreated topic, the state that topic must be in. Such a client does not
    /// retry.
    expected_topic_state: Option<RecreatedTopicState>,
    /// The partition whose leader receives requests. `None` unless leader routing is enabled.
    partition: Option<TopicPartition>,
    /// The number of polls so far.
    polls: usize,
    connection: Option<Connection>,
    /// The leader that `connection` was opened to.
    connected_to: Option<SocketAddr>,
}

#[derive(Default)]
pub(crate) struct PollResult {
    /// The records of each log that returned any.
    pub(crate) records: Vec<(KeyId, Vec<(Offset, Message)>)>,
    /// The next fetch offset of each log that advanced. A compacted log can advance without
    /// returning records.
    pub(crate) next_offsets: Vec<(KeyId, Offset)>,
}

/// A fetch position that the broker rejected.
struct RejectedFetch {
    key: KeyId,
    position: Offset,
    code: ErrorCode,
}

impl<'r> Client<'r> {
    pub(crate) fn new(run: &'r SharedRunState) -> Self {
        Self {
            run,
            coordinator_key: None,
            broker: None,
            expected_topic_state: None,
            partition: None,
            polls: 0,
            connection: None,
            connected_to: None,
        }
    }

    /// Creates a client pinned to the broker at this address.
    pub(crate) fn for_broker(run: &'r SharedRunState, broker: SocketAddr) -> Self {
        Self { broker: Some(broker), ..Self::new(run) }
    }

    /// Creates a client of the recreated topic. Its results are valid only while the topic is in
    /// `state`.
    pub(crate) fn for_recreated_topic(run: &'r SharedRunState, state: RecreatedTopicState) -> Self {
        Self { expected_topic_state: Some(state), ..Self::new(run) }
    }

    /// Creates a client that follows the coordinator of `group`.
    pub(crate) fn for_group_coordinator(run: &'r SharedRunState, group: &str) -> Self {
        Self::for_coordinator(run, CoordinatorKey::Group(group.to_owned()))
    }

    pub(crate) fn for_coordinator(
        run: &'r SharedRunState,
        coordinator_key: CoordinatorKey,
    ) -> Self {
        Self { coordinator_key: Some(coordinator_key), ..Self::new(run) }
    }

    fn connect(&self) -> Result<Connection, RequestError> {
        let mut connection =
            Connection::open(self.broker.unwrap_or_else(|| self.run.next_broker_address()))?;
        let Some(key) = &self.coordinator_key else { return Ok(connection) };
        let FindCoordinatorResponse { code, host, port } =
            connection.call(&requests::find_coordinator(key), RESPONSE_TIMEOUT)?;
        if code != 0 {
            return Err(RequestError::Connection(io::Error::other(error_name(code))));
        }
        let port = u16::try_from(port).unwrap_or_default();
        Ok(Connection::open(self.run.resolve_advertised(&host, port))?)
    }

    /// Replaces the connection. If that fails, the next request tries again.
    pub(crate) fn reconnect(&mut self) {
        self.connection = self.connect().ok();
    }

    /// Drops the coordinator connection on `NOT_COORDINATOR`, and the cached leaders on any error,
    /// so that the next request rediscovers its broker.
    pub(crate) fn invalidate_routing(&mut self, cause: &OperationError) {
        if cause.code == i64::from(NOT_COORDINATOR) {
            self.connection = None;
        }
        if let Some(leaders) = self.run.leaders.as_ref().filter(|_| self.partition.is_some()) {
            leaders.invalidate();
        }
    }

    /// Routes subsequent requests to the leader of `partition`, if leader routing is enabled.
    pub(crate) fn route_to_leader(&mut self, partition: &TopicPartition) {
        self.partition = self.run.leaders.is_some().then(|| partition.clone());
    }

    /// Connects to the partition's leader, unless already connected to it.
    fn connect_to_leader(&mut self) -> Result<(), RequestError> {
        let Some(partition) = &self.partition else { return Ok(()) };
        let leader = leader_of(self.run, partition);
        let leader = leader.ok_or_else(|| io::Error::other("partition has no leader"))?;
        if self.connected_to != Some(leader) || self.connection.is_none() {
            self.connection = Some(Connection::open(leader)?);
            self.connected_to = Some(leader);
        }
        Ok(())
    }

    /// Returns whether the broker supports every API version in `required`.
    pub(crate) fn supports_apis(&mut self, required: &[Api]) -> bool {
        let supported =
            self.call_with_retry(&requests::api_versions(), |_| Vec::new()).unwrap_or_default();
        required.iter().all(|api| supported.iter().any(|versions| versions.includes(*api)))
    }

    /// Requests a producer ID once, for a producer without transactions.
    pub(crate) fn init_producer_id(&mut self) -> Option<ProducerIdAndEpoch> {
        let response = self.call(&requests::init_producer_id(), RESPONSE_TIMEOUT).ok()?;
        (response.code == 0).then_some(response.producer)
    }

    /// Sends a request once.
    pub(crate) fn call<A>(
        &mut self,
        request: &Request<A>,
        timeout: Duration,
    ) -> Result<A, RequestError> {
        let response = self.connect_and_call(request, timeout);
        response.inspect_err(|error| self.run.record_malformed_response(error))
    }

    /// Sends a request if the client is still connected, and ignores the response.
    pub(crate) fn deliver<A>(&mut self, request: &Request<A>) {
        if self.connection.is_some() {
            self.call(request, TRANSACTIONAL_RESPONSE_TIMEOUT).ok();
        }
    }

    fn connect_and_call<A>(
        &mut self,
        request: &Request<A>,
        timeout: Duration,
    ) -> Result<A, RequestError> {
        self.connect_to_leader()?;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect()?,
        };
        let response = connection.call(request, timeout)?;
        self.connection = Some(connection);
        Ok(response)
    }

    /// Retries a request until its response contains no retriable error code.
    ///
    /// # Errors
    /// Returns the last error once the run's deadline passes, or the first error for a client of
    /// the recreated topic.
    pub(crate) fn call_with_retry<A>(
        &mut self,
        request: &Request<A>,
        codes: impl Fn(&A) -> Vec<ErrorCode>,
    ) -> Result<A, OperationError> {
        let is_retriable = |code: &ErrorCode| {
            matches!(classify_error(*code), ErrorClass::Retriable | ErrorClass::Indeterminate)
        };
        loop {
            let reason = match self.call(request, RESPONSE_TIMEOUT) {
                Ok(response) => match codes(&response).into_iter().find(is_retriable) {
                    Some(code) => to_operation_error(code),
                    None => return Ok(response),
                },
                Err(error) => error.into(),
            };
            if self.run.is_past_deadline() || self.expected_topic_state.is_some() {
                return Err(reason);
            }
            self.invalidate_routing(&reason);
            back_off();
        }
    }

    /// Retries a request until it succeeds or is rejected. An `Ok` response has error code 0.
    ///
    /// # Errors
    /// Returns `Fail` if the request definitely had no effect. Returns `Info` if it may have taken
    /// effect: an earlier attempt was indeterminate, or the run's deadline passed.
    pub(crate) fn call_until_definite<A>(
        &mut self,
        request: &Request<A>,
        code: impl Fn(&A) -> ErrorCode,
    ) -> Result<A, Outcome> {
        let mut is_indeterminate = false;
        loop {
            let reason = match self.call(request, TRANSACTIONAL_RESPONSE_TIMEOUT) {
                Ok(response) => {
                    let code = code(&response);
                    match classify_error(code) {
                        ErrorClass::Success => return Ok(response),
                        ErrorClass::Rejected if is_indeterminate => {
                            return Err(Outcome::Info(to_operation_error(code)));
                        }
                        ErrorClass::Rejected => {
                            return Err(Outcome::Fail(to_operation_error(code)));
                        }
                        ErrorClass::Retriable => {}
                        ErrorClass::Indeterminate => is_indeterminate = true,
                    }
                    to_operation_error(code)
                }
                Err(error) => {
                    is_indeterminate = true;
                    error.into()
                }
            };
            if self.run.is_past_deadline() {
                return Err(Outcome::Info(reason));
            }
            self.invalidate_routing(&reason);
            back_off();
        }
    }

    /// Records an operation's outcome. If the recreated topic changed state in the meantime, the
    /// result is inconclusive: records `info` instead and returns `false`.
    pub(crate) fn record_outcome(
        &self,
        index: usize,
        outcome: Outcome,
        update: impl FnOnce(&mut Operation),
    ) -> bool {
        let now = self.run.now();
        let mut state = self.run.state();
        let is_conclusive =
            self.expected_topic_state.is_none_or(|expected| expected == state.recreated_topic);
        if is_conclusive {
            state.record_outcome(index, outcome, now, update);
        } else {
            let text = "topic was deleted concurrently".into();
            let inconclusive = Outcome::Info(OperationError { code: 0, text });
            state.record_outcome(index, inconclusive, now, |_| ());
        }
        is_conclusive
    }

    /// Fetches from the given positions and records the operation. With leader routing, each call
    /// fetches one partition, round-robin.
    pub(crate) fn poll(
        &mut self,
        caller: OperationContext,
        from: &[(KeyId, Offset)],
    ) -> PollResult {
        let run = self.run;
        self.polls += 1;
        let from = match from.get(self.polls % from.len().max(1)) {
            Some(position @ (key, _)) if run.leaders.is_some() => {
                self.route_to_leader(&run.topics.partition(*key));
                std::slice::from_ref(position)
            }
            _ => from,
        };

        let index = run
            .record_invocation(caller, Action::Poll { from: from.to_vec(), messages: Vec::new() });
        let requested: Vec<_> =
            from.iter().map(|(key, offset)| (run.topics.partition(*key), *offset)).collect();
        let request = requests::fetch(&requested, caller.read_committed, FETCH_MAX_WAIT_MS);
        let response = match self.call_with_retry(&request, error_codes) {
            Ok(response) => response,
            Err(error) => {
                self.record_outcome(index, Outcome::Info(error), |_| ());
                return PollResult::default();
            }
        };

        let (polled, rejected) = self.decode_fetch_response(from, &requested, response);
        if !rejected.is_empty() {
            // The next poll fetches the other partitions' records again.
            back_off();
            self.record_rejected_poll(index, &rejected);
            return PollResult::default();
        }
        let is_conclusive = self.record_outcome(index, Outcome::Ok, |operation| {
            operation.action =
                Action::Poll { from: from.to_vec(), messages: polled.records.clone() };
        });
        if is_conclusive { polled } else { PollResult::default() }
    }

    /// Records a poll as a failed poll of only the rejected positions, with the first error code.
    fn record_rejected_poll(&self, index: usize, rejected: &[RejectedFetch]) {
        let code = rejected[0].code;
        let mut error = to_operation_error(code);
        if code == OFFSET_OUT_OF_RANGE {
            error.code = OUT_OF_RANGE;
        }
        let from = rejected.iter().map(|fetch| (fetch.key, fetch.position)).collect();
        self.record_outcome(index, Outcome::Fail(error), |operation| {
            operation.action = Action::Poll { from, messages: Vec::new() };
        });
    }

    /// Splits the response to a fetch into the records and the rejected positions.
    fn decode_fetch_response(
        &self,
        from: &[(KeyId, Offset)],
        requested: &[(TopicPartition, Offset)],
        response: PartitionResults<FetchedPartition>,
    ) -> (PollResult, Vec<RejectedFetch>) {
        let mut polled = PollResult::default();
        let mut rejected = Vec::new();
        for (partition, PartitionResult { code, value }) in response {
            let index = requested.iter().position(|(candidate, _)| *candidate == partition);
            let Some(&(key, position)) = index.and_then(|index| from.get(index)) else {
                let text = format!("fetch response contains unrequested partition {partition:?}");
                self.run.record_malformed_response(&RequestError::Malformed(text));
                continue;
            };
            if code != 0 {
                rejected.push(RejectedFetch { key, position, code });
                continue;
            }
            let is_compacted = self.run.topics.is_compacted(key);
            match batch::decode(&value.batches, position, is_compacted, &value.aborted) {
                Ok(fetched) => {
                    if fetched.next_offset > position {
                        polled.next_offsets.push((key, fetched.next_offset));
                    }
                    if !fetched.records.is_empty() {
                        polled.records.push((key, fetched.records));
                    }
                }
                Err(error) => self.run.record_malformed_response(&error.into()),
            }
        }
        (polled, rejected)
    }

    /// Requests the logs' end offsets and records the operation. With leader routing, records one
    /// operation per log.
    pub(crate) fn list_end_offsets(
        &mut self,
        caller: OperationContext,
        keys: &[KeyId],
    ) -> Vec<(KeyId, Offset)> {
        if self.run.leaders.is_none() {
            return self.request_end_offsets(caller, keys);
        }
        let mut ends = Vec::new();
        for key in keys {
            self.route_to_leader(&self.run.topics.partition(*key));
            ends.extend(self.request_end_offsets(caller, &[*key]));
        }
        ends
    }

    fn request_end_offsets(
        &mut self,
        caller: OperationContext,
        keys: &[KeyId],
    ) -> Vec<(KeyId, Offset)> {
        let run = self.run;
        let index = run.record_invocation(
            caller,
            Action::ListEndOffsets { keys: keys.to_vec(), ends: Vec::new() },
        );
        let partitions = run.topics.partitions(keys);
        let request = requests::list_offsets(&partitions, caller.read_committed);
        let response = match self.call_with_retry(&request, error_codes) {
            Ok(response) => response,
            Err(error) => {
                self.record_outcome(index, Outcome::Info(error), |_| ());
                return Vec::new();
            }
        };

        let succeeded = response.iter().filter(|(_, result)| result.code == 0);
        let ends: Vec<_> = succeeded
            .filter_map(|(partition, result)| {
                let index = partitions.iter().position(|candidate| candidate == partition)?;
                Some((keys[index], result.value))
            })
            .collect();
        self.record_outcome(index, Outcome::Ok, |operation| {
            operation.action = Action::ListEndOffsets { keys: keys.to_vec(), ends: ends.clone() };
        });
        ends
    }
}

/// Returns the address of a partition's leader, and fetches metadata if it is not cached. Returns
/// `None` if the leader is unknown or leader routing is disabled.
pub(crate) fn leader_of(run: &SharedRunState, partition: &TopicPartition) -> Option<SocketAddr> {
    let cache = run.leaders.as_ref()?;
    if let Some(leader) = cache.get(partition) {
        return Some(leader);
    }

    let topic = &partition.topic;
    let metadata = Client::new(run).call(&topics::metadata(topic), RESPONSE_TIMEOUT).ok()?;
    let leaders = metadata.leaders.into_iter().filter_map(|(index, leader)| {
        let address = run.resolve_advertised(&leader.host, u16::try_from(leader.port).ok()?);
        Some((TopicPartition { topic: topic.clone(), index }, address))
    });
    cache.insert_all(leaders.collect());
    cache.get(partition)
}

/// Converts a Kafka error code to the error recorded in the history.
pub(crate) fn to_operation_error(code: ErrorCode) -> OperationError {
    OperationError { code: code.into(), text: error_name(code) }
}

/// Returns the Kafka error code of an error from the history, or 0 if it has none.
pub(crate) fn to_error_code(error: &OperationError) -> ErrorCode {
    ErrorCode::try_from(error.code).unwrap_or(0)
}

/// Maps a Kafka error code to an `ok`, `fail` or `info` outcome.
pub(crate) fn outcome_for_code(code: ErrorCode) -> Outcome {
    match classify_error(code) {
        ErrorClass::Success => Outcome::Ok,
        ErrorClass::Retriable | ErrorClass::Rejected => Outcome::Fail(to_operation_error(code)),
        ErrorClass::Indeterminate => Outcome::Info(to_operation_error(code)),
    }
}
