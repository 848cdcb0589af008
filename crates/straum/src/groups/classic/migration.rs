//! The change of a group from one kind to the other while its members go on, as in Kafka: upgrades to a consumer group, and
//! downgrades to a classic one.

use std::collections::BTreeSet;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;

use super::member::Member;
use super::{CONSUMER, ClassicGroup, State, static_members};
use crate::groups::member::MemberInfo;
use crate::groups::{metadata, own};
use crate::protocol::batch::Refusal;

/// A member that goes on in a group of the other kind.
#[derive(Debug)]
pub(in crate::groups) struct MigratingMember {
    pub(in crate::groups) id: StrBytes,
    pub(in crate::groups) info: MemberInfo,
    pub(in crate::groups) topic_names: BTreeSet<TopicName>,
    /// The partitions that the member may consume now.
    pub(in crate::groups) owned: Vec<(TopicName, Vec<i32>)>,
}

impl ClassicGroup {
    /// The group that takes the place of a consumer group. Its members must join again. Generations before the next one go up to
    /// `highest`.
    pub(in crate::groups) fn downgraded(
        generation: i32,
        highest: i32,
        members: Vec<MigratingMember>,
        now_ms: u64,
    ) -> Self {
        let member = |MigratingMember { id, info, .. }| {
            let member = Member {
                info,
                last_seen_ms: now_ms,
                had_generation: true,
                is_unsaved: true,
                ..Member::default()
            };
            (id, member)
        };
        let members = members.into_iter().map(member).collect();
        let mut group = Self {
            state: State::Stable,
            generation,
            highest_generation: highest,
            protocol_type: StrBytes::from_static_str(CONSUMER),
            static_members: static_members(&members),
            members,
            ..Self::default()
        };
        group.prepare_rebalance(now_ms);
        group
    }

    /// The members, for an upgrade to a consumer group.
    ///
    /// # Errors
    /// [`Refusal`], if the members are no consumers, or have an assignor that the broker does not know.
    pub(in crate::groups) fn migrating_members(&self) -> Result<Vec<MigratingMember>, Refusal> {
        let migrate = |(id, member): (&StrBytes, &Member)| {
            let joined = metadata::subscription(&member.info.protocols.first()?.metadata)?;
            if metadata::has_user_data(&member.assignment) {
                return None; // The broker cannot assign anything but partitions.
            }
            let owned = if self.state == State::CompletingRebalance {
                joined.owned_partitions.into_iter().map(|it| (it.topic, it.partitions)).collect()
            } else {
                metadata::assigned_partitions(&member.assignment)
            };
            let topic_names = joined.topics.iter().map(|name| TopicName(own(name))).collect();
            Some(MigratingMember { id: id.clone(), info: member.info.clone(), topic_names, owned })
        };
        let is_consumer = self.members.is_empty() || *self.protocol_type == *CONSUMER;
        let members = is_consumer.then(|| self.members.iter().map(migrate).collect());
        let reason = "the group's members are no consumers, or share out more than partitions";
        members.flatten().ok_or((ResponseError::GroupIdNotFound, reason))
    }

    /// Tells clients that wait to join again, after an upgrade.
    pub(in crate::groups) fn refuse_waiting(&mut self) {
        for member in self.members.values_mut() {
            member.refuse(ResponseError::RebalanceInProgress);
        }
    }
}
