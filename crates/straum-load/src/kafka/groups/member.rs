//! A consumer group member. It follows the Java consumer's group protocol, one request at a time,
//! and fetches no records.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, FindCoordinatorRequest, GroupId,
    HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, OffsetCommitRequest,
    SyncGroupRequest, TopicName,
};
use kafka_protocol::protocol::{Decodable as _, Encodable, Request, StrBytes};
use tokio::time::{Instant, sleep, sleep_until};

use super::TOPIC;
use super::connection::AsyncConnection;
use super::stats::{GroupStats, MemberIndex};

const FIND_COORDINATOR_VERSION: i16 = 2;
const JOIN_GROUP_VERSION: i16 = 5;
const SYNC_GROUP_VERSION: i16 = 3;
const HEARTBEAT_VERSION: i16 = 3;
const OFFSET_COMMIT_VERSION: i16 = 7;
const LEAVE_GROUP_VERSION: i16 = 3;

/// The version of subscriptions and assignments. It precedes each encoded message.
const CONSUMER_PROTOCOL_VERSION: i16 = 0;

/// The generation in the requests of a member that has not joined.
const NO_GENERATION: i32 = -1;

/// The Java consumer's defaults.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
const COMMIT_INTERVAL: Duration = Duration::from_secs(5);
const SESSION_TIMEOUT_MS: i32 = 45_000;
const REBALANCE_TIMEOUT_MS: i32 = 300_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_TIMEOUT: Duration = Duration::from_secs(305);

/// The initial and maximum backoff after errors: `retry.backoff.ms` and `retry.backoff.max.ms`.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Limits the exponent of the backoff, so that it cannot overflow.
const MAX_BACKOFF_DOUBLINGS: u32 = 10;

/// The fraction by which a backoff varies at random in either direction, as in the Java client.
const BACKOFF_JITTER: f64 = 0.2;

pub(super) struct Member {
    stats: Rc<RefCell<GroupStats>>,
    brokers: Rc<Vec<String>>,
    index: MemberIndex,
    group: GroupId,
    connection: Option<AsyncConnection>,
    is_connected_to_coordinator: bool,
    /// The member ID. Empty until the coordinator assigns one.
    id: StrBytes,
    /// `None` while the member needs to join or rejoin.
    generation: Option<i32>,
    partition: i32,
    offset: i64,
    next_heartbeat: Instant,
    next_commit: Instant,
    /// The number of errors since the last success.
    consecutive_errors: u32,
}

enum RequestError {
    Disconnected,
    Rejected(ResponseError),
}

impl From<anyhow::Error> for RequestError {
    fn from(_: anyhow::Error) -> Self {
        Self::Disconnected
    }
}

fn check_error_code(error_code: i16) -> Result<(), RequestError> {
    ResponseError::try_from_code(error_code)
        .map_or(Ok(()), |error| Err(RequestError::Rejected(error)))
}

impl Member {
    pub(super) fn new(
        stats: &Rc<RefCell<GroupStats>>,
        brokers: &Rc<Vec<String>>,
        index: MemberIndex,
    ) -> Self {
        Self {
            stats: Rc::clone(stats),
            brokers: Rc::clone(brokers),
            index,
            group: GroupId(StrBytes::from_string(format!("straum-load-{}", index.group))),
            connection: None,
            is_connected_to_coordinator: false,
            id: StrBytes::default(),
            generation: None,
            partition: 0,
            offset: 0,
            next_heartbeat: Instant::now(),
            next_commit: Instant::now(),
            consecutive_errors: 0,
        }
    }

    /// Joins the group, stays until the measurement ends, and leaves.
    pub(super) async fn run(mut self) {
        while !self.stats.borrow().is_finished() {
            match self.send_next_request().await {
                Ok(()) => self.consecutive_errors = 0,
                Err(error) => self.handle_error(error).await,
            }
        }
        self.leave().await.ok();
    }

    /// Sends the next request that is due.
    async fn send_next_request(&mut self) -> Result<(), RequestError> {
        if !self.is_connected_to_coordinator {
            self.find_coordinator().await
        } else if self.generation.is_none() {
            self.join().await
        } else if self.next_heartbeat < self.next_commit {
            self.heartbeat().await
        } else {
            self.commit_offset().await
        }
    }

    async fn handle_error(&mut self, error: RequestError) {
        use ResponseError::{
            CoordinatorLoadInProgress, CoordinatorNotAvailable, IllegalGeneration, NotCoordinator,
            RebalanceInProgress, UnknownMemberId,
        };
        let name = match &error {
            RequestError::Disconnected => "Disconnected".into(),
            RequestError::Rejected(error) => format!("{error:?}"),
        };
        self.stats.borrow_mut().record_error(name);
        match error {
            RequestError::Disconnected => {
                self.connection = None;
                self.is_connected_to_coordinator = false;
            }
            RequestError::Rejected(
                NotCoordinator | CoordinatorNotAvailable | CoordinatorLoadInProgress,
            ) => self.is_connected_to_coordinator = false,
            RequestError::Rejected(RebalanceInProgress | IllegalGeneration) => {
                self.generation = None;
            }
            RequestError::Rejected(UnknownMemberId) => {
                self.id = StrBytes::default();
                self.generation = None;
                self.stats.borrow_mut().record_lost_session();
            }
            RequestError::Rejected(_) => {}
        }

        let backoff = retry_backoff(self.consecutive_errors);
        self.consecutive_errors += 1;
        sleep(backoff).await;
    }

    /// Looks up the coordinator through the connected broker, or else through a random broker.
    /// Then connects to the coordinator if necessary.
    async fn find_coordinator(&mut self) -> Result<(), RequestError> {
        if self.connection.is_none() {
            let broker = fastrand::choice(&*self.brokers).context("no brokers available")?;
            self.connection = Some(AsyncConnection::open(broker.clone()).await?);
        }
        let request = FindCoordinatorRequest::default().with_key(self.group.0.clone());
        let response =
            self.send_and_receive(&request, FIND_COORDINATOR_VERSION, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        let address = format!("{}:{}", response.host.as_str(), response.port);
        if self.connection.as_ref().is_none_or(|connection| connection.address != address) {
            self.connection = Some(AsyncConnection::open(address).await?);
        }
        self.is_connected_to_coordinator = true;
        Ok(())
    }

    async fn join(&mut self) -> Result<(), RequestError> {
        let mut joined = self.send_join_group().await?;
        if joined.error_code == ResponseError::MemberIdRequired.code() {
            self.id = joined.member_id;
            joined = self.send_join_group().await?;
        }
        check_error_code(joined.error_code)?;
        self.id = joined.member_id;

        // Only the leader receives the member list, so the other members send no assignments.
        let assignments = joined.members.into_iter().zip(0..).map(|(member, partition)| {
            let partition = TopicPartition::default().with_partitions(vec![partition]);
            let partition = partition.with_topic(topic_name());
            let assignment =
                ConsumerProtocolAssignment::default().with_assigned_partitions(vec![partition]);
            let request = SyncGroupRequestAssignment::default().with_member_id(member.member_id);
            Ok(request.with_assignment(encode_with_version(&assignment)?))
        });
        let request = SyncGroupRequest::default()
            .with_group_id(self.group.clone())
            .with_generation_id(joined.generation_id)
            .with_member_id(self.id.clone())
            .with_assignments(assignments.collect::<anyhow::Result<_>>()?);
        let mut synced = self.send_and_receive(&request, SYNC_GROUP_VERSION, JOIN_TIMEOUT).await?;
        check_error_code(synced.error_code)?;

        synced.assignment.advance(size_of_val(&CONSUMER_PROTOCOL_VERSION));
        let assignment =
            ConsumerProtocolAssignment::decode(&mut synced.assignment, CONSUMER_PROTOCOL_VERSION)?;
        let partition =
            assignment.assigned_partitions.first().and_then(|topic| topic.partitions.first());
        self.partition = *partition.context("member was assigned no partition")?;
        self.generation = Some(joined.generation_id);

        // Stagger the members, so that some member is always sending a request and notices a
        // coordinator outage.
        self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL.mul_f64(fastrand::f64());
        self.next_commit = Instant::now() + COMMIT_INTERVAL.mul_f64(fastrand::f64());
        self.stats.borrow_mut().record_join(self.index, joined.generation_id);
        Ok(())
    }

    async fn send_join_group(&mut self) -> Result<JoinGroupResponse, RequestError> {
        let subscription =
            ConsumerProtocolSubscription::default().with_topics(vec![topic_name().0]);
        let protocol = JoinGroupRequestProtocol::default()
            .with_name(StrBytes::from_static_str("range"))
            .with_metadata(encode_with_version(&subscription)?);
        let request = JoinGroupRequest::default()
            .with_group_id(self.group.clone())
            .with_session_timeout_ms(SESSION_TIMEOUT_MS)
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_member_id(self.id.clone())
            .with_protocol_type(StrBytes::from_static_str("consumer"))
            .with_protocols(vec![protocol]);
        self.send_and_receive(&request, JOIN_GROUP_VERSION, JOIN_TIMEOUT).await
    }

    async fn heartbeat(&mut self) -> Result<(), RequestError> {
        sleep_until(self.next_heartbeat).await;
        self.next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        let request = HeartbeatRequest::default()
            .with_group_id(self.group.clone())
            .with_generation_id(self.generation.unwrap_or(NO_GENERATION))
            .with_member_id(self.id.clone());
        let response = self.send_and_receive(&request, HEARTBEAT_VERSION, REQUEST_TIMEOUT).await?;
        check_error_code(response.error_code)?;
        self.record_success();
        Ok(())
    }

    async fn commit_offset(&mut self) -> Result<(), RequestError> {
        sleep_until(self.next_commit).await;
        let started = Instant::now();
        self.next_commit = started + COMMIT_INTERVAL;
        self.offset += 1;
        let partition = OffsetCommitRequestPartition::default()
            .with_partition_index(self.partition)
            .with_committed_offset(self.offset);
        let partitions = OffsetCommitRequestTopic::default().with_partitions(vec![partition]);
        let request = OffsetCommitRequest::default()
            .with_group_id(self.group.clone())
            .with_generation_id_or_member_epoch(self.generation.unwrap_or(NO_GENERATION))
            .with_member_id(self.id.clone())
            .with_topics(vec![partitions.with_name(topic_name())]);

        let committed =
            self.send_and_receive(&request, OFFSET_COMMIT_VERSION, REQUEST_TIMEOUT).await?;
        for partition in committed.topics.iter().flat_map(|topic| &topic.partitions) {
            check_error_code(partition.error_code)?;
        }
        self.stats.borrow_mut().record_commit(started.elapsed());
        self.record_success();
        Ok(())
    }

    fn record_success(&self) {
        if let Some(connection) = &self.connection {
            self.stats.borrow_mut().record_success(self.index.group, &connection.address);
        }
    }

    async fn leave(&mut self) -> Result<(), RequestError> {
        let member = MemberIdentity::default().with_member_id(self.id.clone());
        let request = LeaveGroupRequest::default().with_group_id(self.group.clone());
        let request = request.with_members(vec![member]);
        self.send_and_receive(&request, LEAVE_GROUP_VERSION, REQUEST_TIMEOUT).await?;
        Ok(())
    }

    async fn send_and_receive<Q: Request>(
        &mut self,
        request: &Q,
        version: i16,
        response_timeout: Duration,
    ) -> Result<Q::Response, RequestError> {
        let connection = self.connection.as_mut().context("not connected")?;
        Ok(connection.send_and_receive(request, version, response_timeout).await?)
    }
}

/// Returns an exponential backoff with jitter.
fn retry_backoff(earlier_errors: u32) -> Duration {
    let doublings = earlier_errors.min(MAX_BACKOFF_DOUBLINGS);
    let backoff = (RETRY_BACKOFF * 2_u32.pow(doublings)).min(MAX_RETRY_BACKOFF);
    backoff.mul_f64(1.0 - BACKOFF_JITTER + 2.0 * BACKOFF_JITTER * fastrand::f64())
}

fn topic_name() -> TopicName {
    TopicName(StrBytes::from_static_str(TOPIC))
}

/// Encodes a consumer protocol message, prefixed with its version.
fn encode_with_version(message: &impl Encodable) -> anyhow::Result<Bytes> {
    let mut bytes = BytesMut::new();
    bytes.put_i16(CONSUMER_PROTOCOL_VERSION);
    message.encode(&mut bytes, CONSUMER_PROTOCOL_VERSION)?;
    Ok(bytes.freeze())
}
