//! Describing, resetting and deleting the offsets of share groups.

use kafka_protocol::error::ResponseError::{
    GroupIdNotFound, InvalidRequest, NonEmptyGroup, UnknownTopicOrPartition,
};

use crate::common::{
    AcquiredRange, Client, NON_IDEMPOTENT, ShareOffset, batch, describe_share_offsets_request,
    in_memory_server,
};
use crate::write_path::run_in_every_mode;

#[test]
fn offsets_are_reset_described_and_deleted() {
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 3).await;
        let records = (0..3).map(|index| (index, batch(NON_IDEMPOTENT, &[(1, None, "x"); 5])));
        brokers.client(0).produce_batches("t", records.collect()).await;
        let client = &mut brokers.coordinator("g").await;
        assert_eq!(client.describe_share_offsets("g", Some(&[0, 7])).await, [ShareOffset::NONE; 2]);

        let altered = client.alter_share_offsets("g", &[(0, 2), (1, 9), (2, -1), (7, 0)]).await;
        let codes: Vec<_> =
            altered.responses[0].partitions.iter().map(|partition| partition.error_code).collect();
        assert_eq!(codes, [0, 0, InvalidRequest.code(), UnknownTopicOrPartition.code()]);
        // Past the end, Kafka's lag is negative. The last partition starts at `latest`.
        assert_eq!(
            client.describe_share_offsets("g", None).await,
            [
                ShareOffset { start: 2, lag: 3 },
                ShareOffset { start: 9, lag: 0 },
                ShareOffset { start: 5, lag: 0 }
            ]
        );
        let described = client.call(&describe_share_offsets_request("g", Some(&[1])), 0).await;
        assert_eq!(described.groups[0].topics[0].partitions[0].start_offset, 9);

        client.share_heartbeat("g", "m", 0).await;
        let altered = client.alter_share_offsets("g", &[(0, 0)]).await;
        let deleted = client.delete_share_offsets("g").await;
        let codes = [altered.error_code, deleted.error_code, client.delete_group("g").await];
        assert_eq!(codes, [NonEmptyGroup.code(); 3]);
        client.share_heartbeat("g", "m", -1).await;
        for expected in [0, UnknownTopicOrPartition.code()] {
            assert_eq!(client.delete_share_offsets("g").await.responses[0].error_code, expected);
            assert_eq!(client.describe_share_offsets("g", None).await, []);
        }
    });
}

#[test]
fn first_fetch_decides_the_start_and_a_reset_clears_delivery_counts() {
    run_in_every_mode(|brokers| async move {
        brokers.create_topic(0, "t", 1).await;
        let client = &mut brokers.coordinator("g").await;
        client.share_heartbeat("g", "m", 0).await;
        client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "x"); 2])).await;
        assert_eq!(client.describe_share_offsets("g", Some(&[0])).await, [ShareOffset::NONE]);
        assert_eq!(client.join_and_acquire("g", "m").await, []);
        assert_eq!(
            client.describe_share_offsets("g", None).await,
            [ShareOffset { start: 2, lag: 0 }]
        );

        client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "x"); 3])).await;
        assert_eq!(
            client.join_and_acquire("g", "m").await,
            [AcquiredRange { first_offset: 2, delivery_count: 1 }]
        );
        assert_eq!(
            client.describe_share_offsets("g", None).await,
            [ShareOffset { start: 2, lag: 3 }]
        );
        client.share_heartbeat("g", "m", -1).await;
        assert_eq!(client.alter_share_offsets("g", &[(0, 3)]).await.error_code, 0);
        assert_eq!(
            client.join_and_acquire("g", "m").await,
            [AcquiredRange { first_offset: 3, delivery_count: 1 }]
        );
    });
}

#[tokio::test]
async fn large_group_is_reset_and_deleted_in_several_steps() {
    let client = &mut Client::new(&in_memory_server());
    client.create_topic("t", 1_200, &[]).await;
    assert_eq!(client.alter_share_offsets("g", &[(1_199, 4)]).await.error_code, 0);
    let offsets = client.describe_share_offsets("g", None).await;
    assert_eq!((offsets.len(), offsets[1_199]), (1_200, ShareOffset { start: 4, lag: 0 }));
    assert_eq!(client.delete_group("g").await, 0);
    assert_eq!(client.describe_share_offsets("g", None).await, []);
    assert_eq!(client.delete_share_offsets("g").await.error_code, GroupIdNotFound.code());
}

#[tokio::test]
async fn consumer_group_has_no_share_offsets() {
    let client = &mut Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    client.at_version(9).commit_offset("g", 1).await;
    let altered = client.alter_share_offsets("g", &[(0, 0)]).await;
    let deleted = client.delete_share_offsets("g").await;
    assert_eq!([altered.error_code, deleted.error_code], [GroupIdNotFound.code(); 2]);
    assert_eq!(client.describe_share_offsets("g", Some(&[0])).await, [ShareOffset::NONE]);
}
