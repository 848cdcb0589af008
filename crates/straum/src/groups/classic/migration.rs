//! Online migration between the group protocols, as in Kafka: upgrades to a consumer group, and
//! downgrades to a classic group.

use std::collections::BTreeSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;

use super::member::ClassicMember;
use super::{CONSUMER_PROTOCOL_TYPE, ClassicGroup, ClassicGroupState, index_static_members};
use crate::groups::member::MemberInfo;
use crate::groups::{consumer_protocol, copy_str};
use crate::protocol::batch::StaticApiError;

/// A member that is carried over to a group of the other protocol.
#[derive(Debug)]
pub(in crate::groups) struct MigratingMember {
    pub(in crate::groups) id: StrBytes,
    pub(in crate::groups) info: MemberInfo,
    pub(in crate::groups) topic_names: BTreeSet<TopicName>,
    /// The partitions that the member may consume now.
    pub(in crate::groups) owned: Vec<(TopicName, Vec<i32>)>,
}

impl ClassicGroup {
    /// Creates the classic group that replaces a consumer group. Its members must rejoin, and the
    /// next generation is greater than `group_epoch`.
    pub(in crate::groups) fn from_consumer_group(
        generation: i32,
        group_epoch: i32,
        members: Vec<MigratingMember>,
        now_ms: u64,
    ) -> Self {
        let member = |MigratingMember { id, info, .. }| {
            let member = ClassicMember {
                info,
                last_seen_ms: now_ms,
                had_generation: true,
                is_unsaved: true,
                ..ClassicMember::default()
            };
            (id, member)
        };
        let members = members.into_iter().map(member).collect();
        let mut group = Self {
            state: ClassicGroupState::Stable,
            generation,
            highest_generation: group_epoch,
            protocol_type: StrBytes::from_static_str(CONSUMER_PROTOCOL_TYPE),
            static_members: index_static_members(&members),
            members,
            ..Self::default()
        };
        group.prepare_rebalance(now_ms);
        group
    }

    /// Returns the members, for an upgrade to a consumer group.
    ///
    /// # Errors
    /// Fails if the members are not consumers, or their assignments carry user data.
    pub(in crate::groups) fn migrating_members(
        &self,
    ) -> Result<Vec<MigratingMember>, StaticApiError> {
        let migrate = |(id, member): (&StrBytes, &ClassicMember)| {
            let subscription =
                consumer_protocol::decode_subscription(&member.info.protocols.first()?.metadata)?;
            if consumer_protocol::has_user_data(&member.assignment) {
                return None; // The broker can only assign partitions.
            }
            let owned = if self.state == ClassicGroupState::CompletingRebalance {
                subscription
                    .owned_partitions
                    .into_iter()
                    .map(|entry| (entry.topic, entry.partitions))
                    .collect()
            } else {
                consumer_protocol::assigned_partitions(&member.assignment)
            };
            let topic_names =
                subscription.topics.iter().map(|name| TopicName(copy_str(name))).collect();
            Some(MigratingMember { id: id.clone(), info: member.info.clone(), topic_names, owned })
        };
        let is_consumer = self.members.is_empty() || *self.protocol_type == *CONSUMER_PROTOCOL_TYPE;
        let members = is_consumer.then(|| self.members.iter().map(migrate).collect());
        let reason = "cannot upgrade the classic group: its members are not consumers, or use a custom assignor with user data";
        members.flatten().ok_or((ResponseError::GroupIdNotFound, reason))
    }

    /// Fails the pending requests after an upgrade, so that their clients rejoin.
    pub(in crate::groups) fn fail_pending_requests(&mut self) {
        for member in self.members.values_mut() {
            member.fail_pending_requests(ResponseError::RebalanceInProgress);
        }
    }
}
