//! Describing, resetting and deleting the offsets of share groups.

use bytes::Buf;
use kafka_protocol::error::ResponseError::{
    GroupIdNotFound, InvalidRequest, NonEmptyGroup, UnknownTopicOrPartition,
};
use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::describe_share_group_offsets_request::{
    DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::share_fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, DeleteGroupsRequest, DeleteShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequest, ShareFetchRequest,
};
use straum_protocol::share_offsets;

use super::membership::heartbeat;
use crate::common::{
    Client, NON_IDEMPOTENT, batch, encode_frame, group_id, in_memory_server, offset_commit_request,
    produce_request, str_bytes, topic_name,
};
use crate::metrics::coordinator;
use crate::write_path::run_in_every_mode;

/// Returns a request that sets the start offsets of partitions of the topic `t`.
pub(crate) fn alter_request(group: &str, offsets: &[(i32, i64)]) -> AlterShareGroupOffsetsRequest {
    let partitions = offsets.iter().map(|(index, offset)| {
        let partition = AlterShareGroupOffsetsRequestPartition::default();
        partition.with_partition_index(*index).with_start_offset(*offset)
    });
    let topic = AlterShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name("t"));
    AlterShareGroupOffsetsRequest::default()
        .with_group_id(group_id(group))
        .with_topics(vec![topic.with_partitions(partitions.collect())])
}

/// Returns a request for partitions of the topic `t`, or for all partitions.
pub(crate) fn describe_request(
    group: &str,
    partitions: Option<&[i32]>,
) -> DescribeShareGroupOffsetsRequest {
    let topic = DescribeShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name("t"));
    let group = DescribeShareGroupOffsetsRequestGroup::default()
        .with_group_id(group_id(group))
        .with_topics(partitions.map(|indexes| vec![topic.with_partitions(indexes.to_vec())]));
    DescribeShareGroupOffsetsRequest::default().with_groups(vec![group])
}

/// Returns a request that deletes the offsets in the topic `t`.
pub(crate) fn delete_request(group: &str) -> DeleteShareGroupOffsetsRequest {
    let topic = DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name("t"));
    DeleteShareGroupOffsetsRequest::default()
        .with_group_id(group_id(group))
        .with_topics(vec![topic])
}

/// Returns the start offset and the lag of the group `g` in each partition, using version 1.
pub(crate) async fn start_offsets_and_lags(
    client: &mut Client,
    partitions: Option<&[i32]>,
) -> Vec<(i64, i64)> {
    let mut frame = encode_frame(&describe_request("g", partitions), 0, 1);
    frame[7] = 1; // The version follows the length and the API key.
    client.send(&frame).await;
    let mut response = client.receive().await.unwrap();
    response.advance(5); // The correlation id and the tagged fields.
    let group = share_offsets::decode_response(response, 1).unwrap().remove(0);
    assert_eq!(group.error_code, 0);
    let partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.map(|partition| (partition.start_offset, partition.lag)).collect()
}

/// Joins the group `g`, and acquires records of partition 0 of `t` in a new share session. Returns
/// the first offset and the delivery count of each range.
pub(crate) async fn join_and_acquire(client: &mut Client, member: &str) -> Vec<(i64, i16)> {
    let assignment = heartbeat(client, member, 0).await.assignment.unwrap();
    let topic = FetchTopic::default()
        .with_topic_id(assignment.topic_partitions[0].topic_id)
        .with_partitions(vec![FetchPartition::default()]);
    let request = ShareFetchRequest::default()
        .with_group_id(Some(group_id("g")))
        .with_member_id(Some(str_bytes(member)))
        .with_max_records(500)
        .with_max_bytes(1 << 20)
        .with_topics(vec![topic]);
    let response = client.call(&request, 1).await;
    let acquired = &response.responses[0].partitions[0].acquired_records;
    acquired.iter().map(|range| (range.first_offset, range.delivery_count)).collect()
}

async fn delete_group(client: &mut Client) -> i16 {
    let request = DeleteGroupsRequest::default().with_groups_names(vec![group_id("g")]);
    client.call(&request, 2).await.results[0].error_code
}

#[test]
fn offsets_are_reset_described_and_deleted() {
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 3).await;
        let records = (0..3).map(|index| (index, batch(NON_IDEMPOTENT, &[(1, None, "x"); 5])));
        brokers.client(0).call(&produce_request("t", records.collect()), 9).await;
        let client = &mut coordinator(&brokers, "g").await;
        assert_eq!(start_offsets_and_lags(client, Some(&[0, 7])).await, [(-1, -1); 2]);

        let altered = client.call(&alter_request("g", &[(0, 2), (1, 9), (2, -1), (7, 0)]), 0).await;
        let codes: Vec<_> =
            altered.responses[0].partitions.iter().map(|it| it.error_code).collect();
        assert_eq!(codes, [0, 0, InvalidRequest.code(), UnknownTopicOrPartition.code()]);
        // Past the end, Kafka's lag is negative. The last partition starts at `latest`.
        assert_eq!(start_offsets_and_lags(client, None).await, [(2, 3), (9, 0), (5, 0)]);
        let described = client.call(&describe_request("g", Some(&[1])), 0).await;
        assert_eq!(described.groups[0].topics[0].partitions[0].start_offset, 9);

        heartbeat(client, "m", 0).await;
        let altered = client.call(&alter_request("g", &[(0, 0)]), 0).await;
        let deleted = client.call(&delete_request("g"), 0).await;
        let codes = [altered.error_code, deleted.error_code, delete_group(client).await];
        assert_eq!(codes, [NonEmptyGroup.code(); 3]);
        heartbeat(client, "m", -1).await;
        for expected in [0, UnknownTopicOrPartition.code()] {
            assert_eq!(
                client.call(&delete_request("g"), 0).await.responses[0].error_code,
                expected
            );
            assert_eq!(start_offsets_and_lags(client, None).await, []);
        }
    });
}

#[test]
fn first_fetch_decides_the_start_and_a_reset_clears_delivery_counts() {
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 1).await;
        let client = &mut coordinator(&brokers, "g").await;
        heartbeat(client, "m", 0).await;
        client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "x"); 2])).await;
        assert_eq!(start_offsets_and_lags(client, Some(&[0])).await, [(-1, -1)]);
        assert_eq!(join_and_acquire(client, "m").await, []);
        assert_eq!(start_offsets_and_lags(client, None).await, [(2, 0)]);

        client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "x"); 3])).await;
        assert_eq!(join_and_acquire(client, "m").await, [(2, 1)]);
        assert_eq!(start_offsets_and_lags(client, None).await, [(2, 3)]);
        heartbeat(client, "m", -1).await;
        assert_eq!(client.call(&alter_request("g", &[(0, 3)]), 0).await.error_code, 0);
        assert_eq!(join_and_acquire(client, "m").await, [(3, 1)]);
    });
}

#[tokio::test]
async fn large_group_is_reset_and_deleted_in_several_steps() {
    let client = &mut Client::new(&in_memory_server());
    client.create_topic("t", 1_200, &[]).await;
    assert_eq!(client.call(&alter_request("g", &[(1_199, 4)]), 0).await.error_code, 0);
    let offsets = start_offsets_and_lags(client, None).await;
    assert_eq!((offsets.len(), offsets[1_199]), (1_200, (4, 0)));
    assert_eq!(delete_group(client).await, 0);
    assert_eq!(start_offsets_and_lags(client, None).await, []);
    assert_eq!(client.call(&delete_request("g"), 0).await.error_code, GroupIdNotFound.code());
}

#[tokio::test]
async fn consumer_group_has_no_share_offsets() {
    let client = &mut Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    client.call(&offset_commit_request("g", 1), 9).await;
    let altered = client.call(&alter_request("g", &[(0, 0)]), 0).await;
    let deleted = client.call(&delete_request("g"), 0).await;
    assert_eq!([altered.error_code, deleted.error_code], [GroupIdNotFound.code(); 2]);
    assert_eq!(start_offsets_and_lags(client, Some(&[0])).await, [(-1, -1)]);
}
