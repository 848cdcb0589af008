//! Maps the partitions of a run's topics to the logs of its history.

use crate::history::{KeyId, Offset};
use crate::kafka::wire::requests::TopicPartition;

/// The topics of a run. Each partition is a log in the history, identified by a [`KeyId`].
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicLayout {
    /// The prefix of every topic and group name.
    pub(crate) prefix: String,
    pub(crate) names: Vec<String>,
    /// The topic that is repeatedly deleted and recreated. Its logs are numbered after all others.
    pub(crate) recreated: String,
    /// A topic with no records, for which zombie members commit offsets. It has no logs in the
    /// history.
    pub(crate) empty: String,
    pub(crate) partitions: i32,
    /// The number of groups. Group *n* consumes topic *n*.
    pub(crate) groups: u32,
    /// Whether the odd-numbered topics are compacted.
    pub(crate) has_compacted_topics: bool,
    /// Whether producers write to the groups' topics in transactions, and the groups copy every
    /// message to the remaining topics.
    pub(crate) is_transactional: bool,
}

impl TopicLayout {
    pub(crate) fn all_keys(&self) -> Vec<KeyId> {
        let topics = (0..).take(self.names.len());
        topics.flat_map(|topic| self.topic_keys(topic)).collect()
    }

    pub(crate) fn partition(&self, key: KeyId) -> TopicPartition {
        let partitions = self.partitions.cast_unsigned();
        let topic = self.names.get((key / partitions) as usize).unwrap_or(&self.recreated);
        TopicPartition { topic: topic.clone(), index: (key % partitions).cast_signed() }
    }

    /// Returns whether the log `key` is compacted.
    pub(crate) fn is_compacted(&self, key: KeyId) -> bool {
        let topic = key / self.partitions.cast_unsigned();
        self.has_compacted_topics && topic % 2 == 1 && (topic as usize) < self.names.len()
    }

    pub(crate) fn partitions(&self, keys: &[KeyId]) -> Vec<TopicPartition> {
        keys.iter().map(|key| self.partition(*key)).collect()
    }

    /// Returns the key of a partition, if it belongs to the run.
    pub(crate) fn key_of(&self, partition: &TopicPartition) -> Option<KeyId> {
        let topic = self.names.iter().position(|name| *name == partition.topic)?;
        if !(0..self.partitions).contains(&partition.index) {
            return None;
        }
        let key = i32::try_from(topic).ok()? * self.partitions + partition.index;
        Some(key.cast_unsigned())
    }

    /// Returns the names of logs in the history.
    pub(crate) fn key_names(&self, keys: &[KeyId]) -> Vec<String> {
        keys.iter().map(|key| self.partition(*key).to_string()).collect()
    }

    /// Converts the last consumed offset of each log, which is what the history records, to the
    /// next offset of each partition, which is what Kafka commits.
    pub(crate) fn next_offsets(
        &self,
        consumed: &[(KeyId, Offset)],
    ) -> Vec<(TopicPartition, Offset)> {
        consumed.iter().map(|(key, offset)| (self.partition(*key), offset + 1)).collect()
    }

    pub(crate) fn group_keys(&self, group: u32) -> Vec<KeyId> {
        self.topic_keys(group)
    }

    /// Returns the logs of one incarnation of the recreated topic.
    pub(crate) fn incarnation_keys(&self, incarnation: u32) -> Vec<KeyId> {
        let other_topics = u32::try_from(self.names.len()).unwrap_or(u32::MAX);
        self.topic_keys(other_topics.saturating_add(incarnation))
    }

    fn topic_keys(&self, topic: u32) -> Vec<KeyId> {
        let partitions = self.partitions.cast_unsigned();
        (topic * partitions..(topic + 1) * partitions).collect()
    }

    /// Returns the output log to which a group copies the messages it consumes from `key`.
    pub(crate) fn output_key(&self, key: KeyId) -> KeyId {
        key + self.groups * self.partitions.cast_unsigned()
    }

    pub(super) fn group_of(&self, key: KeyId) -> Option<u32> {
        Some(key / self.partitions.cast_unsigned()).filter(|group| *group < self.groups)
    }
}
