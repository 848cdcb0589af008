//! Identifies a partition across visits to the broker's thread, between which its topic may be
//! deleted and recreated.

use uuid::Uuid;

use crate::broker::Broker;
use crate::metadata::topics::Topic;

/// A partition of the topic with this id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Partition {
    pub(super) topic: Uuid,
    pub(super) number: u32,
}

impl Partition {
    /// The topic and the partition's log; `None` if the topic was deleted.
    pub(super) fn log(self, broker: &Broker) -> Option<(&Topic, &str)> {
        let topic = broker.image().topic_by_id(self.topic)?;
        Some((topic, topic.logs.get(self.number as usize)?))
    }

    /// The partitions of a topic.
    pub(super) fn all(topic: &Topic) -> impl Iterator<Item = Self> {
        (0..topic.partition_count()).map(|number| Self { topic: topic.id, number })
    }
}
