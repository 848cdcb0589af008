//! Online migration between the group protocols, as in Kafka: upgrades to a consumer group, and
//! downgrades to a classic group.

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::JoinGroupResponse;
use kafka_protocol::protocol::StrBytes;
use straum_protocol::batch::StaticApiError;
use straum_protocol::consumer_protocol::{
    Assignment, NamedPartitions, read_assignment, read_subscription,
};

use super::member::{ClassicMember, ClassicState};
use super::{CONSUMER_PROTOCOL_TYPE, ClassicGroup, ClassicGroupState};
use crate::groups::copy_str;
use crate::groups::member::{Member, MemberState, Members};

/// The maximum size of the owned partitions that one request resolves, in bytes: about 30,000
/// topics. An upgrade stores them in one write batch, where they can take six times as much.
pub(in crate::groups) const MAX_RESOLVED_BYTES: usize = 2 * 1024 * 1024;

/// Why a group whose assignments carry user data cannot be upgraded: the broker can only assign
/// partitions. The wording is Kafka's.
const CUSTOM_ASSIGNOR_REASON: &str = "an unsupported custom assignor is in use. Please refer to \
    the documentation or switch to a default assignor before re-attempting the upgrade.";

impl ClassicGroup {
    /// Creates the classic group that replaces a consumer group. Its members must rejoin, and the
    /// next generation is greater than `group_epoch`. Until then, each member has the partitions
    /// that `assignment` encodes, so that another upgrade does not give them to other members.
    pub(in crate::groups) fn from_consumer_group<S: MemberState>(
        generation: i32,
        group_epoch: i32,
        members: &Members<S>,
        assignment: impl Fn(&Member<S>) -> Bytes,
        now_ms: u64,
    ) -> Self {
        let state = |member: &Member<S>| {
            let assignment = assignment(member);
            Some(ClassicState { assignment, had_generation: true, ..ClassicState::default() })
        };
        let mut group = Self {
            generation,
            highest_generation: group_epoch,
            protocol_type: StrBytes::from_static_str(CONSUMER_PROTOCOL_TYPE),
            members: members.migrate(state, now_ms).unwrap_or_default(),
            ..Self::default()
        };
        group.resume(false, now_ms);
        group
    }

    /// Cancels the rebalance after the downgrade of a stable group, if all members prefer the same
    /// protocol. The static member `id`, which has just joined, becomes the leader, so that a
    /// client watches for new partitions. Returns that member's `JoinGroup` response.
    pub(in crate::groups) fn skip_rebalance(
        &mut self,
        id: &StrBytes,
        version: i16,
    ) -> Option<JoinGroupResponse> {
        let preferred =
            |member: &ClassicMember| Some(member.info().protocols.first()?.name.clone());
        let protocol = preferred(self.members.get(id)?)?;
        if self.members.iter().any(|member| preferred(member).as_ref() != Some(&protocol)) {
            return None;
        }
        self.state = ClassicGroupState::Stable;
        self.protocol = protocol;
        self.leader = copy_str(id);
        Some(self.rejoin_response(id, StrBytes::default(), version))
    }

    /// Returns the members for an upgrade to a consumer group. `state` builds each member's state
    /// from the partitions that the member may consume now.
    ///
    /// # Errors
    /// Fails if the members are not consumers, their assignments carry user data, or there is too
    /// much to convert in one step. The reason completes a sentence that ends with "because".
    pub(in crate::groups) fn migrating_members<S>(
        &self,
        state: impl Fn(NamedPartitions<'_>) -> S,
        now_ms: u64,
    ) -> Result<Members<S>, StaticApiError> {
        let is_consumer = *self.protocol_type == *CONSUMER_PROTOCOL_TYPE;
        let mut owned_bytes = 0;
        let mut reason = "its members are not consumers, or have too many topics.";
        let migrate = |member: &ClassicMember| {
            let subscription = read_subscription(&member.info().protocols.first()?.metadata)?;
            let Assignment { partitions: assigned, user_data } =
                read_assignment(&member.state.assignment);
            if is_consumer && !user_data.is_empty() {
                reason = CUSTOM_ASSIGNOR_REASON;
                return None;
            }
            let is_completing = self.state == ClassicGroupState::CompletingRebalance;
            let owned = if is_completing { subscription.owned } else { assigned };
            owned_bytes += owned.encoded_bytes().max(assigned.encoded_bytes());
            let is_convertible = is_consumer && owned_bytes <= MAX_RESOLVED_BYTES;
            is_convertible.then(|| state(owned))
        };
        self.members.migrate(migrate, now_ms).ok_or((ResponseError::GroupIdNotFound, reason))
    }

    /// Fails the pending requests after an upgrade, so that their clients rejoin.
    pub(in crate::groups) fn fail_pending_requests(&mut self) {
        for member in self.members.iter_mut() {
            member.fail_pending_requests(ResponseError::RebalanceInProgress);
        }
    }
}
