//! Describes a consumer group. The description can be many times larger than the group, so its
//! size can be checked before it is built.

use kafka_protocol::messages::TopicName;
use kafka_protocol::messages::consumer_group_describe_response::{
    Assignment, DescribedGroup, Member, TopicPartitions,
};
use kafka_protocol::protocol::StrBytes;

use super::{ConsumerGroup, STATIC_LEAVE_EPOCH};
use crate::groups::Group;
use crate::groups::member::MemberInfo;
use crate::groups::partitions::PartitionSet;
use crate::groups::stored::to_str_bytes;
use crate::metadata::image::MetadataImage;

/// A consumer group as of one moment.
#[derive(Debug)]
pub(crate) struct GroupSnapshot {
    /// The description without members.
    group: DescribedGroup,
    members: Vec<MemberSnapshot>,
}

#[derive(Debug)]
struct MemberSnapshot {
    info: MemberInfo,
    epoch: i32,
    assigned: PartitionSet,
    target: PartitionSet,
}

impl ConsumerGroup {
    /// Takes a snapshot for `ConsumerGroupDescribe`.
    pub(crate) fn snapshot(&self) -> GroupSnapshot {
        let members = self.members.iter().map(|member| MemberSnapshot {
            info: member.info().clone(),
            epoch: if member.state.has_left_temporarily {
                STATIC_LEAVE_EPOCH
            } else {
                member.state.epoch
            },
            assigned: member.state.assigned.clone(),
            target: member.state.target.clone(),
        });
        let group = DescribedGroup::default()
            .with_group_state(StrBytes::from_static_str(self.state()))
            .with_group_epoch(self.epoch)
            .with_assignment_epoch(self.epoch)
            .with_assignor_name(StrBytes::from_static_str(self.assignor().name()));
        GroupSnapshot { group, members: members.collect() }
    }
}

impl GroupSnapshot {
    /// Returns the memory that [`describe`](Self::describe) allocates, in bytes.
    pub(crate) fn description_bytes(&self, image: &MetadataImage) -> usize {
        let members = self.members.iter().map(|member| {
            let assignments = [&member.assigned, &member.target]
                .map(|partitions| partitions.description_bytes::<TopicPartitions>(image));
            let name_bytes = member.info.topic_names.iter().count() * size_of::<TopicName>();
            size_of::<Member>() + name_bytes + assignments.iter().sum::<usize>()
        });
        members.sum()
    }

    /// Describes the group. The group id is left unset.
    pub(crate) fn describe(self, image: &MetadataImage) -> DescribedGroup {
        let assignment = |partitions: PartitionSet| {
            Assignment::default().with_topic_partitions(partitions.by_topic(|id, numbers| {
                let name = image.topic_by_id(id).map_or("", |topic| &topic.name);
                TopicPartitions::default()
                    .with_topic_id(id)
                    .with_topic_name(TopicName(to_str_bytes(name)))
                    .with_partitions(numbers)
            }))
        };
        let members = self.members.into_iter().map(|member| {
            let MemberSnapshot { info, epoch, assigned, target } = member;
            Member::default()
                .with_member_type(i8::from(!info.is_classic()))
                .with_member_id(info.id)
                .with_instance_id(info.instance_id)
                .with_rack_id(info.rack_id)
                .with_member_epoch(epoch)
                .with_client_id(info.client.id)
                .with_client_host(info.client.host)
                .with_subscribed_topic_names(info.topic_names.to_vec())
                .with_subscribed_topic_regex(Some(info.pattern))
                .with_assignment(assignment(assigned))
                .with_target_assignment(assignment(target))
        });
        self.group.with_members(members.collect())
    }
}
