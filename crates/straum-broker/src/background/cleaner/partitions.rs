//! Identifies a partition across jobs on the broker thread. Its topic may be deleted and recreated
//! between them.

use uuid::Uuid;

use crate::broker::Broker;
use crate::metadata::topics::Topic;

/// A topic id and a partition number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct TopicIdPartition {
    pub(super) topic_id: Uuid,
    pub(super) number: u32,
}

impl TopicIdPartition {
    /// Returns the topic and the partition's log name, or `None` if the topic was deleted.
    pub(super) fn resolve(self, broker: &Broker) -> Option<(&Topic, &str)> {
        let topic = broker.image().topic_by_id(self.topic_id)?;
        Some((topic, topic.logs.get(self.number as usize)?))
    }

    /// Returns the partitions of a topic.
    pub(super) fn all_in_topic(topic: &Topic) -> impl Iterator<Item = Self> {
        (0..topic.partition_count()).map(|number| Self { topic_id: topic.id, number })
    }
}
