//! Fetch responses with megabytes of on-disk batches. A background thread reads ahead while earlier
//! batches are written to the socket.

use bytes::Bytes;
use kafka_protocol::messages::FetchResponse;
use straum_protocol::batch::{PREFIX_BYTES, split_batches};

use crate::common::{Client, NON_IDEMPOTENT, OnDiskBroker, batch, fetch_request};

/// Batch sizes in bytes: small ones, large ones, and one that exceeds the read-ahead window.
const SIZES: [usize; 8] = [9_000, 700_000, 100, 70_000, 1_200_000, 16_000, 8_000, 400_000];

/// Returns the batch that is expected at `offset` of `partition`.
fn batch_at(partition: i32, offset: usize) -> Bytes {
    let words = format!("batch {partition} {offset:02} ");
    batch(NON_IDEMPOTENT, &[(1, None, &words.repeat(SIZES[offset % SIZES.len()] / words.len()))])
}

/// Starts a broker with 16 batches in both partitions of `t`, then writes enough other data to
/// evict them from memory.
async fn broker_with_cold_batches() -> OnDiskBroker {
    let mut broker = OnDiskBroker::with_segment_bytes(4 << 20);
    broker.client.create_topic("t", 2, &[("max.message.bytes", "2000000")]).await;
    for offset in 0..16 {
        let both = [0, 1].map(|partition| (partition, batch_at(partition, offset)));
        broker.client.produce_batches("t", both.into()).await;
    }
    for _ in 0..12 {
        broker.client.produce("other", batch_at(9, 1)).await;
    }
    broker
}

async fn fetch_all_partitions(client: &mut Client, offset: i64) -> Option<FetchResponse> {
    let mut request = fetch_request("t", &[0, 1], offset).with_max_bytes(i32::MAX);
    request.topics[0]
        .partitions
        .iter_mut()
        .for_each(|partition| partition.partition_max_bytes = i32::MAX);
    client.try_call(&request, 12).await
}

#[tokio::test]
async fn batches_are_intact_with_and_without_read_ahead() {
    let mut broker = broker_with_cold_batches().await;
    // The last response is too small to be read ahead.
    for from in [0, 3, 13] {
        let response = fetch_all_partitions(&mut broker.client, from).await.unwrap();
        for partition in &response.responses[0].partitions {
            let batches: Vec<_> = split_batches(partition.records.as_ref().unwrap()).collect();
            assert!(batches.iter().map(|(offsets, _)| offsets.start).eq(from.cast_unsigned()..16));
            for (offsets, bytes) in batches {
                let written =
                    batch_at(partition.partition_index, offsets.start.try_into().unwrap());
                assert!(bytes[PREFIX_BYTES..] == written[PREFIX_BYTES..], "{offsets:?}");
            }
        }
    }
}

#[tokio::test]
async fn corrupt_batch_found_by_read_ahead_is_never_sent() {
    let mut broker = broker_with_cold_batches().await;
    assert!(
        fetch_all_partitions(&mut broker.client, 0).await.is_some(),
        "this fetch warms the page cache"
    );
    broker.corrupt_byte_after(b"batch 1 09");
    assert!(fetch_all_partitions(&mut broker.client, 0).await.is_none());
}
