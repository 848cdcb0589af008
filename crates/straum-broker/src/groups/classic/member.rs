//! A member of a classic group.

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{JoinGroupResponse, SyncGroupResponse};
use kafka_protocol::protocol::StrBytes;
use straum_protocol::consumer_protocol::{read_assignment, read_subscription};
use tokio::sync::oneshot;

use crate::groups::member::{Member, MemberInfo, MemberState};
use crate::groups::memory::allocated_bytes;

/// The maximum size of the partition lists that are compared when a static member returns, in
/// bytes. With larger lists, the group rebalances.
const MAX_COMPARED_BYTES: usize = 64 * 1024;

/// The memory that is set aside for a member's assignment when it joins, in bytes. A small
/// assignment therefore adds nothing, and is never rejected.
const MIN_ASSIGNMENT_BYTES: usize = 256;

pub(in crate::groups) type ClassicMember = Member<ClassicState>;

/// The state of a member of a classic group. Times are in milliseconds of the monotonic clock.
#[derive(Debug, Default)]
pub(in crate::groups) struct ClassicState {
    /// The latest assignment from the leader. During a rebalance, an earlier generation made it.
    pub(super) assignment: Bytes,
    /// The deadline for `SyncGroup` after the member has joined.
    pub(super) sync_deadline_ms: Option<u64>,
    /// Whether the member has been part of a generation.
    pub(super) had_generation: bool,
    /// The sender of the pending `JoinGroup` response.
    pub(super) awaiting_join: Option<oneshot::Sender<JoinGroupResponse>>,
    /// The sender of the pending `SyncGroup` response.
    pub(super) awaiting_sync: Option<oneshot::Sender<SyncGroupResponse>>,
}

/// Returns the memory of an assignment, in a member and in its register.
pub(super) fn assignment_memory_bytes(assignment: &[u8]) -> usize {
    MIN_ASSIGNMENT_BYTES.max(allocated_bytes(assignment.len()) + assignment.len())
}

impl MemberState for ClassicState {
    fn encode(&self) -> Option<Vec<u8>> {
        self.had_generation.then(|| self.assignment.to_vec())
    }

    fn decode(value: &[u8], _: &MemberInfo, _: u64) -> Option<Self> {
        let assignment = Bytes::copy_from_slice(value);
        Some(Self { assignment, had_generation: true, ..Self::default() })
    }

    fn memory_bytes(&self) -> usize {
        assignment_memory_bytes(&self.assignment)
    }
}

fn is_waiting<T>(sender: Option<&oneshot::Sender<T>>) -> bool {
    sender.is_some_and(|sender| !sender.is_closed())
}

impl ClassicMember {
    /// Returns when the member expires without a heartbeat. A member that is waiting for a response
    /// does not expire.
    pub(super) fn expires_at_ms(&self) -> u64 {
        let ClassicState { awaiting_join, awaiting_sync, sync_deadline_ms, .. } = &self.state;
        if is_waiting(awaiting_join.as_ref()) || is_waiting(awaiting_sync.as_ref()) {
            return u64::MAX;
        }
        let session_ms = self.last_seen_ms + self.info().session_timeout_ms;
        sync_deadline_ms.map_or(session_ms, |deadline_ms| session_ms.min(deadline_ms))
    }

    /// Fails the pending `JoinGroup` and `SyncGroup` requests.
    pub(super) fn fail_pending_requests(&mut self, error: ResponseError) {
        if let Some(sender) = self.state.awaiting_join.take() {
            sender.send(JoinGroupResponse::default().with_error_code(error.code())).ok();
        }
        if let Some(sender) = self.state.awaiting_sync.take() {
            sender.send(SyncGroupResponse::default().with_error_code(error.code())).ok();
        }
    }

    pub(super) fn metadata(&self, protocol: &StrBytes) -> Bytes {
        let found = self.info().protocols.iter().find(|supported| supported.name == *protocol);
        found.map_or_else(Bytes::new, |supported| supported.metadata.clone())
    }

    /// Returns whether the member joined with a partition that the leader has since reassigned. The
    /// member must rejoin without it, so that the new owner can receive it (KIP-429).
    pub(super) fn has_lost_partitions(&self, protocol: &StrBytes) -> bool {
        let metadata = self.metadata(protocol);
        let owned = read_subscription(&metadata).map(|subscription| subscription.owned);
        let Some(owned) = owned.filter(|owned| owned.encoded_bytes() > 0) else { return false };
        let assigned = read_assignment(&self.state.assignment).partitions;
        owned.encoded_bytes() + assigned.encoded_bytes() > MAX_COMPARED_BYTES
            || !owned.is_subset(assigned)
    }
}
