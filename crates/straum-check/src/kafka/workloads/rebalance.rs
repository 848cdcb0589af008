//! The client side of a group rebalance, which [`classic`] and [`consumer`] implement for the two
//! protocols.

pub(super) mod classic;
pub(super) mod consumer;

use std::time::Duration;

use crate::history::{Offset, OperationError};
use crate::kafka::client::{Client, RESPONSE_TIMEOUT, to_operation_error};
use crate::kafka::state::SESSION_TIMEOUT;
use crate::kafka::wire::errors::ErrorCode;
use crate::kafka::wire::requests::transactions::ConsumerGroupMetadata;
use crate::kafka::wire::requests::{PartitionResults, Request, TopicPartition};

pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The client side of a group rebalance protocol.
pub(super) trait GroupProtocol: Send {
    /// Returns the member's group, generation and member ID.
    fn group_metadata(&self) -> ConsumerGroupMetadata<'_>;

    /// Joins the group, or only acknowledges a new assignment if that suffices. Returns the
    /// assigned partitions.
    fn join(&mut self, coordinator: &mut Client<'_>)
    -> Result<Vec<TopicPartition>, OperationError>;

    /// Fetches the committed offset of each partition, or -1 if it has no commit. With
    /// `require_stable`, fails while a transactional offset commit is pending.
    fn fetch_committed_offsets(
        &self,
        coordinator: &mut Client<'_>,
        partitions: &[TopicPartition],
        require_stable: bool,
    ) -> Result<PartitionResults<Offset>, OperationError>;

    /// Builds an `OffsetCommit` request.
    fn commit_request(
        &self,
        next_offsets: &[(TopicPartition, Offset)],
    ) -> Request<PartitionResults<()>>;

    /// Sends a heartbeat if one is due.
    fn heartbeat(&mut self, coordinator: &mut Client<'_>) -> MembershipStatus;

    /// Updates the member's state after the coordinator returns this error code.
    fn handle_error(&mut self, code: ErrorCode);

    /// Builds the request that leaves the group.
    fn leave_request(&self) -> Request<ErrorCode>;

    /// Discards the member ID, so that the next join is as a new member.
    fn reset_member_id(&mut self);

    /// Returns the time after which the coordinator evicts a member that sends no heartbeats.
    fn session_timeout(&self) -> Duration;
}

/// Whether a member still owns its partitions or must rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MembershipStatus {
    Active,
    MustRejoin,
}

/// Sends a request to the coordinator once, and converts a nonzero code to an error. The timeout
/// includes a session timeout, because `JoinGroup` can block for that long.
pub(super) fn call_coordinator<A>(
    coordinator: &mut Client<'_>,
    request: &Request<A>,
    code: impl Fn(&A) -> ErrorCode,
) -> Result<A, OperationError> {
    let response = coordinator.call(request, RESPONSE_TIMEOUT + SESSION_TIMEOUT)?;
    match code(&response) {
        0 => Ok(response),
        code => Err(to_operation_error(code)),
    }
}
