//! A share consumer that misbehaves in every way the protocol allows. It ignores its assignment and
//! the leader hints, so that consumers of one partition use different brokers. It never retries a
//! request: after an error it opens a new share session.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use fastrand::Rng;

use super::group::{LOCK_DURATION, ShareGroup};
use crate::history::share::{AcknowledgeType, Delivery, ShareAction};
use crate::history::{Action, KeyId, Message, Offset, OperationError, Outcome};
use crate::kafka::client::{Client, RESPONSE_TIMEOUT, to_operation_error};
use crate::kafka::state::{OperationContext, SharedRunState, back_off};
use crate::kafka::wire::batch;
use crate::kafka::wire::codec::DecodeError;
use crate::kafka::wire::errors::{ErrorClass, ErrorCode, classify_error};
use crate::kafka::wire::requests::TopicPartition;
use crate::kafka::wire::requests::consumer_groups::MemberIdentity;
use crate::kafka::wire::requests::share::{
    FetchLimits, PartitionResponse, SessionPartition, SessionRequest, SessionResponse,
};

/// The share session epochs that open and close a session.
const OPEN_EPOCH: i32 = 0;
const CLOSE_EPOCH: i32 = -1;

/// A message whose value is a multiple of this is always released, and so exhausts its attempts.
const POISON_INTERVAL: u64 = 50;

/// The maximum delay between a consumer's requests.
const MAX_THINK_TIME_MS: u64 = 40;

/// The limits of a fetch during the drain, and the upper bounds of all others.
const MAX_LIMITS: FetchLimits =
    FetchLimits { wait_ms: 200, bytes: 1 << 20, records: 500, is_record_limit: false };

/// The mean number of fetches per fetch with a limit of one byte.
const FETCHES_PER_ONE_BYTE_FETCH: u32 = 10;

/// The record limit of a small fetch is at most this.
const MAX_SMALL_FETCH_RECORDS: i32 = 5;

/// The mean number of a partition's acknowledgement requests per request that may renew locks.
const REQUESTS_PER_RENEWAL: u32 = 10;

/// The acknowledgements of one partition, which await their response.
struct PendingAcknowledgements {
    partition: i32,
    /// The index of their operation in the history.
    operation: usize,
}

pub(crate) struct ShareConsumer<'r> {
    run: &'r SharedRunState,
    group: &'r ShareGroup,
    member: &'r str,
    caller: OperationContext,
    rng: Rng,
    /// The connection of the share session.
    client: Client<'r>,
    /// The logs in the share session. Empty if there is no session.
    keys: Vec<KeyId>,
    /// The session epoch of the next request.
    epoch: i32,
    /// The offsets that the consumer believes it holds. An offset without a message is a gap.
    held: BTreeMap<KeyId, BTreeMap<Offset, Option<Message>>>,
}

impl<'r> ShareConsumer<'r> {
    pub(crate) fn new(
        run: &'r SharedRunState,
        group: &'r ShareGroup,
        member: &'r str,
        seed: u64,
    ) -> Self {
        Self {
            run,
            group,
            member,
            caller: group.new_caller(run),
            rng: Rng::with_seed(seed),
            client: Client::new(run),
            keys: Vec::new(),
            epoch: OPEN_EPOCH,
            held: BTreeMap::new(),
        }
    }

    /// Turns this into the consumer of the final drain, which accepts every record.
    pub(super) fn for_drain(self, caller: OperationContext) -> Self {
        Self { caller, ..self }
    }

    /// Consumes until the workload ends.
    pub(crate) fn run(mut self) {
        while !self.run.is_workload_over() {
            self.step();
            thread::sleep(Duration::from_millis(self.rng.u64(..MAX_THINK_TIME_MS)));
        }
    }

    /// Opens a session, and fetches and accepts records until a fetch returns none.
    pub(super) fn accept_available(&mut self) {
        self.connect();
        self.send(Some(MAX_LIMITS));
        while !self.held.is_empty() && !self.keys.is_empty() && !self.run.is_past_deadline() {
            self.send(Some(MAX_LIMITS));
        }
    }

    fn step(&mut self) {
        if self.keys.is_empty() {
            self.connect();
        }
        let limits = FetchLimits {
            wait_ms: self.rng.i32(0..=MAX_LIMITS.wait_ms),
            bytes: if self.rng.u32(..FETCHES_PER_ONE_BYTE_FETCH) == 0 {
                1
            } else {
                MAX_LIMITS.bytes
            },
            records: if self.rng.bool() {
                self.rng.i32(1..=MAX_SMALL_FETCH_RECORDS)
            } else {
                MAX_LIMITS.records
            },
            is_record_limit: self.rng.bool(),
        };
        if self.epoch == OPEN_EPOCH || self.held.is_empty() {
            return self.send(Some(limits));
        }

        // The ranges are percentages.
        match self.rng.u32(..100) {
            // Stall, so that the next acknowledgements race with the expiry of their locks.
            0..2 => thread::sleep(LOCK_DURATION.mul_f64(0.75 + self.rng.f64())),
            // Disconnect. The next session acknowledges records that it does not hold.
            2..4 => self.keys.clear(),
            // Reopen the session on the same connection, which keeps its locks.
            4..6 => self.epoch = OPEN_EPOCH,
            // Close the session, with either kind of request.
            6..9 => {
                self.epoch = CLOSE_EPOCH;
                let limits = self.rng.bool().then(FetchLimits::default);
                self.send(limits);
            }
            // Acknowledge without fetching.
            9..45 => self.send(None),
            _ => self.send(Some(limits)),
        }
    }

    /// Prepares a session for all logs at the next broker. With leader routing, it is for one log.
    fn connect(&mut self) {
        self.client = Client::for_broker(self.run, self.run.next_broker_address());
        self.keys = self.run.topics.group_keys(self.group.number);
        self.epoch = OPEN_EPOCH;
        if self.run.leaders.is_some() {
            self.keys = vec![self.keys[self.rng.usize(..self.keys.len())]];
            self.client.route_to_leader(&self.run.topics.partition(self.keys[0]));
            self.held.clear();
        }
    }

    /// Sends a `ShareFetch` with these limits, or else a `ShareAcknowledge`, and records it.
    fn send(&mut self, limits: Option<FetchLimits>) {
        let (request, acknowledgements) = self.begin_acknowledgements();
        let acquire = |deliveries| Action::Share(ShareAction::Acquire(deliveries));
        let fetch = limits.map(|_| self.run.record_invocation(self.caller, acquire(Vec::new())));
        let request = match limits {
            Some(limits) => request.fetch(limits),
            None => request.acknowledge(),
        };
        let response = self.client.call(&request, RESPONSE_TIMEOUT).map_err(OperationError::from);

        for PendingAcknowledgements { partition, operation } in acknowledgements {
            let outcome = acknowledgement_outcome(&response, partition);
            self.run.record_outcome(operation, outcome, |_| ());
        }
        let (outcome, deliveries) = match response {
            Ok(SessionResponse { code: 0, partitions }) => self.receive(&partitions),
            Ok(response) => (outcome_for_share_code(response.code), Vec::new()),
            Err(error) => (Outcome::Info(error), Vec::new()),
        };

        if self.epoch == CLOSE_EPOCH {
            self.keys.clear();
        }
        self.epoch += 1;
        if let Outcome::Fail(error) | Outcome::Info(error) = &outcome {
            self.client.invalidate_routing(error);
            self.keys.clear();
            back_off();
        }
        if let Some(fetch) = fetch {
            self.run.record_outcome(fetch, outcome, |fetch| fetch.action = acquire(deliveries));
        }
    }

    /// Decides on the held records and records the invocations. Returns the request, and the
    /// operation of each partition that has acknowledgements.
    fn begin_acknowledgements(&mut self) -> (SessionRequest<'r>, Vec<PendingAcknowledgements>) {
        let mut partitions = Vec::new();
        let mut operations = Vec::new();
        for key in self.keys.clone() {
            let partition = self.run.topics.partition(key).index;
            let offsets = if self.epoch == OPEN_EPOCH { Vec::new() } else { self.decide(key) };
            if !offsets.is_empty() {
                let action = ShareAction::Acknowledge { key, offsets: offsets.clone() };
                let operation = self.run.record_invocation(self.caller, Action::Share(action));
                operations.push(PendingAcknowledgements { partition, operation });
            }
            partitions.push(SessionPartition { index: partition, acknowledgements: offsets });
        }

        let session =
            MemberIdentity { group: &self.group.name, member: self.member, epoch: self.epoch };
        (SessionRequest { session, topic: self.group.topic_id, partitions }, operations)
    }

    /// Chooses acknowledgements for the held offsets of a log. The consumer keeps the records that
    /// it renews, and a few that it leaves unacknowledged.
    fn decide(&mut self, key: KeyId) -> Vec<(Offset, AcknowledgeType)> {
        let may_renew = self.epoch != CLOSE_EPOCH && self.rng.u32(..REQUESTS_PER_RENEWAL) == 0;
        let mut offsets = Vec::new();
        for (offset, message) in self.held.remove(&key).unwrap_or_default() {
            // The ranges are percentages.
            let kind = match (&message, self.rng.u32(..100)) {
                (None, _) => Some(AcknowledgeType::Gap),
                _ if self.caller.is_final => Some(AcknowledgeType::Accept),
                (_, 50..) if may_renew => Some(AcknowledgeType::Renew),
                (Some(Message::Value(value)), _) if value.is_multiple_of(POISON_INTERVAL) => {
                    Some(AcknowledgeType::Release)
                }
                (_, 0..5) => None,
                (_, 5..12) => Some(AcknowledgeType::Reject),
                (_, 12..30) => Some(AcknowledgeType::Release),
                _ => Some(AcknowledgeType::Accept),
            };
            if matches!(kind, None | Some(AcknowledgeType::Renew)) {
                self.held.entry(key).or_default().insert(offset, message);
            }
            offsets.extend(kind.map(|kind| (offset, kind)));
        }
        offsets
    }

    /// Takes the acquired records of a response. The fetch is `ok` if it delivered any, or if no
    /// partition failed.
    fn receive(&mut self, partitions: &[PartitionResponse]) -> (Outcome, Vec<Delivery>) {
        let mut deliveries = Vec::new();
        for partition in partitions {
            match self.hold(partition) {
                Ok(delivered) => deliveries.extend(delivered),
                Err(error) => self.run.record_malformed_response(&error.into()),
            }
        }
        let error = partitions.iter().map(|partition| partition.fetch_code).find(|code| *code != 0);
        let error = error.filter(|_| deliveries.is_empty());
        (error.map_or(Outcome::Ok, outcome_for_share_code), deliveries)
    }

    fn hold(&mut self, partition: &PartitionResponse) -> Result<Vec<Delivery>, DecodeError> {
        let topic = self.group.topic.clone();
        let key = self.run.topics.key_of(&TopicPartition { topic, index: partition.index });
        let key = key.ok_or_else(|| DecodeError(format!("no partition {}", partition.index)))?;
        let records = batch::decode(&partition.batches, 0, false, &[])?.records;
        let records: BTreeMap<Offset, Message> = records.into_iter().collect();
        let mut deliveries = Vec::new();
        for range in &partition.acquired {
            let count = range.delivery_count;
            for offset in range.offsets.clone() {
                let message = records.get(&offset).cloned();
                self.held.entry(key).or_default().insert(offset, message.clone());
                deliveries.extend(message.map(|message| Delivery { key, offset, count, message }));
            }
        }
        Ok(deliveries)
    }
}

fn acknowledgement_outcome(
    response: &Result<SessionResponse, OperationError>,
    partition: i32,
) -> Outcome {
    match response {
        Ok(SessionResponse { code: 0, partitions }) => match partitions
            .iter()
            .find(|found| found.index == partition)
        {
            Some(found) => outcome_for_share_code(found.acknowledge_code),
            None => Outcome::Info(OperationError { code: 0, text: "not in the response".into() }),
        },
        Ok(response) => outcome_for_share_code(response.code),
        Err(error) => Outcome::Info(error.clone()),
    }
}

/// Maps an error code to an outcome. Retriable errors are not definite here, because Apache Kafka
/// also returns them when it cannot confirm a write to its share coordinator.
fn outcome_for_share_code(code: ErrorCode) -> Outcome {
    match classify_error(code) {
        ErrorClass::Success => Outcome::Ok,
        ErrorClass::Rejected => Outcome::Fail(to_operation_error(code)),
        _ => Outcome::Info(to_operation_error(code)),
    }
}
