//! The consumer rebalance protocol (KIP-848): the coordinator assigns partitions and moves them
//! incrementally while members keep consuming. A member acknowledges the partitions revoked from
//! it, and receives new ones once their previous owners have done the same.
//!
//! Source: Kafka's `ConsumerMembershipManager`.

use std::time::{Duration, Instant};

use super::{GroupProtocol, HEARTBEAT_INTERVAL, MembershipStatus, call_coordinator};
use crate::history::{Offset, OperationError};
use crate::kafka::client::{Client, to_error_code};
use crate::kafka::state::{SESSION_TIMEOUT, back_off};
use crate::kafka::wire::errors::{
    ErrorClass, ErrorCode, FENCED_MEMBER_EPOCH, UNKNOWN_MEMBER_ID, classify_error,
};
use crate::kafka::wire::requests::consumer_groups::{
    self, AssignedTopic, HeartbeatFields, JOIN_EPOCH, MemberIdentity,
};
use crate::kafka::wire::requests::transactions::ConsumerGroupMetadata;
use crate::kafka::wire::requests::{PartitionResults, Request, TopicPartition, first_error};

/// The broker's default `group.consumer.session.timeout.ms`.
const BROKER_SESSION_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) struct ConsumerProtocol {
    group: String,
    topic: String,
    /// The client-generated member ID.
    member_id: String,
    epoch: i32,
    owned: Vec<AssignedTopic>,
    /// Whether the coordinator is known to have received the member's current assignment.
    is_acknowledged: bool,
    last_heartbeat: Instant,
}

impl ConsumerProtocol {
    pub(crate) fn new(group: String, topic: String) -> Self {
        Self {
            group,
            topic,
            member_id: random_member_id(),
            epoch: JOIN_EPOCH,
            owned: Vec::new(),
            is_acknowledged: false,
            last_heartbeat: Instant::now(),
        }
    }

    fn member_identity(&self) -> MemberIdentity<'_> {
        MemberIdentity { group: &self.group, member: &self.member_id, epoch: self.epoch }
    }

    /// Sends a heartbeat. Returns `true` if the response changes the assignment.
    fn send_heartbeat(&mut self, coordinator: &mut Client<'_>) -> Result<bool, OperationError> {
        let fields = HeartbeatFields {
            rebalance_timeout: SESSION_TIMEOUT,
            topic: &self.topic,
            owned: &self.owned,
        };
        let fields = Some(fields).filter(|_| !self.is_acknowledged);
        let heartbeat = consumer_groups::heartbeat(self.member_identity(), fields);
        self.is_acknowledged = false; // in case the request fails
        let response = call_coordinator(coordinator, &heartbeat, |response| response.code)?;
        self.epoch = response.epoch;
        self.last_heartbeat = Instant::now();

        let Some(assigned) = response.assignment.filter(|assigned| *assigned != self.owned) else {
            self.is_acknowledged = true;
            return Ok(false);
        };
        self.owned = assigned;
        Ok(true)
    }
}

impl GroupProtocol for ConsumerProtocol {
    fn group_metadata(&self) -> ConsumerGroupMetadata<'_> {
        ConsumerGroupMetadata {
            group: &self.group,
            generation: self.epoch,
            member: &self.member_id,
        }
    }

    fn join(
        &mut self,
        coordinator: &mut Client<'_>,
    ) -> Result<Vec<TopicPartition>, OperationError> {
        self.is_acknowledged = false;
        self.send_heartbeat(coordinator)?;
        // The group subscribes to a single topic, so the topic ID can be ignored.
        let indexes = self.owned.iter().flat_map(|topic| &topic.partitions);
        Ok(indexes.map(|&index| TopicPartition { topic: self.topic.clone(), index }).collect())
    }

    fn fetch_committed_offsets(
        &self,
        coordinator: &mut Client<'_>,
        partitions: &[TopicPartition],
        require_stable: bool,
    ) -> Result<PartitionResults<Offset>, OperationError> {
        call_coordinator(
            coordinator,
            &consumer_groups::offset_fetch(self.member_identity(), partitions, require_stable),
            first_error,
        )
    }

    fn commit_request(
        &self,
        next_offsets: &[(TopicPartition, Offset)],
    ) -> Request<PartitionResults<()>> {
        consumer_groups::offset_commit(self.member_identity(), next_offsets)
    }

    fn heartbeat(&mut self, coordinator: &mut Client<'_>) -> MembershipStatus {
        if self.is_acknowledged && self.last_heartbeat.elapsed() < HEARTBEAT_INTERVAL {
            return MembershipStatus::Active;
        }
        match self.send_heartbeat(coordinator) {
            Ok(false) => MembershipStatus::Active,
            Ok(true) => MembershipStatus::MustRejoin,
            Err(error) => {
                let code = to_error_code(&error);
                if code != 0 && classify_error(code) == ErrorClass::Rejected {
                    self.handle_error(code);
                    return MembershipStatus::MustRejoin;
                }
                coordinator.invalidate_routing(&error);
                back_off();
                MembershipStatus::Active
            }
        }
    }

    fn handle_error(&mut self, code: ErrorCode) {
        if matches!(code, UNKNOWN_MEMBER_ID | FENCED_MEMBER_EPOCH) {
            self.epoch = JOIN_EPOCH;
            self.owned.clear();
        }
    }

    fn leave_request(&self) -> Request<ErrorCode> {
        consumer_groups::leave(&self.group, &self.member_id)
    }

    fn reset_member_id(&mut self) {
        *self = Self::new(std::mem::take(&mut self.group), std::mem::take(&mut self.topic));
    }

    fn session_timeout(&self) -> Duration {
        BROKER_SESSION_TIMEOUT
    }
}

fn random_member_id() -> String {
    format!("{:032x}", fastrand::u128(..))
}
