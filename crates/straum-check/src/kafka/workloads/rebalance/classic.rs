//! The classic rebalance protocol: the coordinator collects the members of each generation, and the
//! group leader assigns the partitions.

use std::time::{Duration, Instant};

use super::{GroupProtocol, HEARTBEAT_INTERVAL, MembershipStatus, call_coordinator};
use crate::history::{Offset, OperationError};
use crate::kafka::client::{Client, RESPONSE_TIMEOUT, to_operation_error};
use crate::kafka::state::back_off;
use crate::kafka::wire::errors::{
    ErrorClass, ErrorCode, MEMBER_ID_REQUIRED, UNKNOWN_MEMBER_ID, classify_error,
};
use crate::kafka::wire::requests::classic_groups::{
    self, JoinGroupResponse, MemberAssignment, NO_GENERATION,
};
use crate::kafka::wire::requests::transactions::{ConsumerGroupMetadata, stable_offset_fetch};
use crate::kafka::wire::requests::{PartitionResults, Request, TopicPartition, first_error};

pub(crate) struct ClassicProtocol {
    group: String,
    /// The partitions of the group's topic.
    partitions: Vec<TopicPartition>,
    /// The member ID assigned by the coordinator, or empty before the first join.
    member_id: String,
    generation: i32,
    session_timeout: Duration,
    last_heartbeat: Instant,
}

impl ClassicProtocol {
    pub(crate) fn new(
        group: String,
        partitions: Vec<TopicPartition>,
        session_timeout: Duration,
    ) -> Self {
        Self {
            group,
            partitions,
            member_id: String::new(),
            generation: NO_GENERATION,
            session_timeout,
            last_heartbeat: Instant::now(),
        }
    }

    fn send_join_group(
        &self,
        coordinator: &mut Client<'_>,
    ) -> Result<JoinGroupResponse, OperationError> {
        let topic = self.partitions.first().map(|partition| partition.topic.clone());

        let join = classic_groups::join_group(
            &self.group,
            &self.member_id,
            topic.as_slice(),
            self.session_timeout,
        );
        call_coordinator(coordinator, &join, |_| 0)
    }

    /// Assigns the partitions to the members round-robin.
    fn assign(&self, joined: &JoinGroupResponse) -> Vec<MemberAssignment> {
        let empty = |id: &String| MemberAssignment { member: id.clone(), partitions: Vec::new() };
        let mut assignments: Vec<_> = joined.members.iter().map(empty).collect();
        let count = assignments.len().max(1);
        for (index, partition) in self.partitions.iter().enumerate() {
            if let Some(assignment) = assignments.get_mut(index % count) {
                assignment.partitions.push(partition.clone());
            }
        }
        assignments
    }
}

impl GroupProtocol for ClassicProtocol {
    fn group_metadata(&self) -> ConsumerGroupMetadata<'_> {
        ConsumerGroupMetadata {
            group: &self.group,
            generation: self.generation,
            member: &self.member_id,
        }
    }

    fn join(
        &mut self,
        coordinator: &mut Client<'_>,
    ) -> Result<Vec<TopicPartition>, OperationError> {
        let mut joined = self.send_join_group(coordinator)?;
        if joined.code == MEMBER_ID_REQUIRED {
            self.member_id = joined.member;
            joined = self.send_join_group(coordinator)?;
        }
        if joined.code != 0 {
            return Err(to_operation_error(joined.code));
        }
        self.member_id.clone_from(&joined.member);
        self.generation = joined.generation;

        let assignments =
            if joined.leader == joined.member { self.assign(&joined) } else { Vec::new() };
        let sync = classic_groups::sync_group(
            &self.group,
            joined.generation,
            &self.member_id,
            &assignments,
        );
        let synced = call_coordinator(coordinator, &sync, |response| response.code)?;
        self.last_heartbeat = Instant::now();
        Ok(synced.assigned)
    }

    fn fetch_committed_offsets(
        &self,
        coordinator: &mut Client<'_>,
        partitions: &[TopicPartition],
        require_stable: bool,
    ) -> Result<PartitionResults<Offset>, OperationError> {
        let request = if require_stable {
            stable_offset_fetch(&self.group, partitions)
        } else {
            classic_groups::offset_fetch(&self.group, partitions)
        };
        call_coordinator(coordinator, &request, first_error)
    }

    fn commit_request(
        &self,
        next_offsets: &[(TopicPartition, Offset)],
    ) -> Request<PartitionResults<()>> {
        classic_groups::offset_commit(&self.group, self.generation, &self.member_id, next_offsets)
    }

    fn heartbeat(&mut self, coordinator: &mut Client<'_>) -> MembershipStatus {
        if self.last_heartbeat.elapsed() < HEARTBEAT_INTERVAL {
            return MembershipStatus::Active;
        }
        let heartbeat = classic_groups::heartbeat(&self.group, self.generation, &self.member_id);
        match coordinator.call(&heartbeat, RESPONSE_TIMEOUT) {
            Ok(0) => {
                self.last_heartbeat = Instant::now();
                MembershipStatus::Active
            }
            Ok(code) if classify_error(code) == ErrorClass::Rejected => {
                self.handle_error(code);
                MembershipStatus::MustRejoin
            }
            result => {
                let error = result.map_or_else(OperationError::from, to_operation_error);
                coordinator.invalidate_routing(&error);
                back_off();
                MembershipStatus::Active
            }
        }
    }

    fn handle_error(&mut self, code: ErrorCode) {
        if code == UNKNOWN_MEMBER_ID {
            self.member_id.clear();
        }
    }

    fn leave_request(&self) -> Request<ErrorCode> {
        classic_groups::leave_group(&self.group, &self.member_id)
    }

    fn reset_member_id(&mut self) {
        self.member_id.clear();
    }

    fn session_timeout(&self) -> Duration {
        self.session_timeout
    }
}
