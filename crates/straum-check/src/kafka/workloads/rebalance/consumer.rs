//! The consumer rebalance protocol (KIP-848): the coordinator assigns partitions and moves them
//! incrementally while members keep consuming. A member acknowledges the partitions revoked from
//! it, and receives new ones once their previous owners have done the same.
//!
//! Source: Kafka's `ConsumerMembershipManager`.

use std::time::{Duration, Instant};

use super::{GroupProtocol, HEARTBEAT_INTERVAL, MembershipStatus, call_coordinator};
use crate::history::{Offset, OperationError};
use crate::kafka::client::Client;
use crate::kafka::state::{SESSION_TIMEOUT, back_off};
use crate::kafka::wire::errors::{
    ErrorClass, ErrorCode, FENCED_MEMBER_EPOCH, UNKNOWN_MEMBER_ID, classify_error,
};
use crate::kafka::wire::requests::consumer_groups::{
    self, Assignment, HeartbeatFields, MemberIdentity,
};
use crate::kafka::wire::requests::transactions::ConsumerGroupMetadata;
use crate::kafka::wire::requests::{PartitionResults, Request, TopicPartition, first_error};
use crate::time::MILLISECOND;

/// The member epoch sent to join a group.
const JOIN_EPOCH: i32 = 0;

/// The broker's default `group.consumer.session.timeout.ms`.
const BROKER_SESSION_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) struct ConsumerProtocol {
    group: String,
    topic: String,
    /// The client-generated member ID.
    member_id: String,
    epoch: i32,
    owned: Assignment,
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
        let rebalance_timeout_ms = i32::try_from(SESSION_TIMEOUT / MILLISECOND).unwrap_or(i32::MAX);
        let fields =
            HeartbeatFields { rebalance_timeout_ms, topic: &self.topic, owned: &self.owned };
        let fields = Some(fields).filter(|_| !self.is_acknowledged);
        let heartbeat = consumer_groups::heartbeat(self.member_identity(), fields);
        self.is_acknowledged = false;
        let response = call_coordinator(coordinator, &heartbeat, |response| response.code)?;
        self.epoch = response.epoch;
        self.last_heartbeat = Instant::now();
        let assigned = response.assignment.filter(|assigned| *assigned != self.owned);
        self.is_acknowledged = assigned.is_none();
        Ok(assigned.map(|assigned| self.owned = assigned).is_some())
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
        let partitions = self.owned.iter().flat_map(|(_, partitions)| partitions);
        Ok(partitions.map(|partition| (self.topic.clone(), *partition)).collect())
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
                let code = ErrorCode::try_from(error.code).unwrap_or(0);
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
