//! Requests that write and read records.

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest, ProduceRequest};

use crate::common::topic_name;

/// Builds a request for `(partition, batch)` pairs with `acks=all`.
pub(crate) fn produce_request(topic: &str, batches: Vec<(i32, Bytes)>) -> ProduceRequest {
    let data = |(index, batch)| {
        PartitionProduceData::default().with_index(index).with_records(Some(batch))
    };
    let data = batches.into_iter().map(data).collect();
    let topic = TopicProduceData::default().with_name(topic_name(topic)).with_partition_data(data);
    ProduceRequest::default().with_acks(-1).with_timeout_ms(1_000).with_topic_data(vec![topic])
}

/// Builds a request that does not wait, for the same offset in each partition.
pub(crate) fn fetch_request(topic: &str, partitions: &[i32], offset: i64) -> FetchRequest {
    let partition = |index: &i32| {
        let partition = FetchPartition::default().with_partition(*index).with_fetch_offset(offset);
        partition.with_partition_max_bytes(1 << 20)
    };
    let partitions = partitions.iter().map(partition).collect();
    let topic = FetchTopic::default().with_topic(topic_name(topic)).with_partitions(partitions);
    FetchRequest::default().with_max_bytes(1 << 20).with_min_bytes(0).with_topics(vec![topic])
}

/// Builds a `ListOffsets` request for a timestamp or a sentinel (-1 for latest, -2 for earliest).
pub(crate) fn list_offsets_request(
    topic: &str,
    partitions: &[i32],
    timestamp: i64,
) -> ListOffsetsRequest {
    let partition = |index: &i32| {
        ListOffsetsPartition::default().with_partition_index(*index).with_timestamp(timestamp)
    };
    let partitions = partitions.iter().map(partition).collect();
    let topic =
        ListOffsetsTopic::default().with_name(topic_name(topic)).with_partitions(partitions);
    ListOffsetsRequest::default().with_topics(vec![topic])
}
