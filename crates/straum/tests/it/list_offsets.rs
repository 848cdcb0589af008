//! `ListOffsets`: its sentinels, and lookups that read only the batches they return.

use kafka_protocol::error::ResponseError::UnsupportedVersion;

use crate::common::{
    Client, ListedOffset, MAX_TIMESTAMP, NON_IDEMPOTENT, OnDiskBroker, TxnProducer, batch,
    in_memory_server, list_offsets_request,
};

/// Kafka 4.4 sends the same responses.
#[tokio::test]
async fn each_sentinel_needs_its_version() {
    let mut client = Client::new(&in_memory_server());
    client.produce("t", batch(NON_IDEMPOTENT, &[(5, None, ""), (9, None, "")])).await;
    let unsupported = (UnsupportedVersion.code(), -1);
    for (timestamp, version, expected) in [
        (-3, 6, unsupported),
        (-3, 7, (0, 1)),
        (-4, 7, unsupported),
        (-4, 8, (0, 0)),
        (-5, 8, unsupported),
        (-5, 9, (0, -1)),
        (-6, 10, unsupported),
        (-1, 10, (0, 2)),
    ] {
        let response = client.call(&list_offsets_request("t", &[0], timestamp), version).await;
        let found = &response.topics[0].partitions[0];
        assert_eq!((found.error_code, found.offset), expected, "{timestamp} in {version}");
    }
}

/// Kafka 4.4 sends the same responses.
#[tokio::test]
async fn transaction_marker_counts_as_record() {
    let client = &mut Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let mut producer = TxnProducer::new(client, "a", 2).await;
    producer.send(client, "t", "old").await;
    assert_eq!(producer.end_txn(client, true).await, 0);
    for timestamp in [1_000_000, MAX_TIMESTAMP] {
        assert_eq!(client.list_offset("t", timestamp).await.offset, 1);
    }
}

#[tokio::test]
async fn batch_without_timestamps_counts_with_its_append_time() {
    let client = &mut Client::new(&in_memory_server());
    client.produce("t", batch(NON_IDEMPOTENT, &[(-1, None, "")])).await;
    assert_eq!(client.list_offset("t", 1_000_000).await.offset, 0);
}

/// A lookup that scanned would fail at the corrupt batch.
#[tokio::test]
async fn lookups_do_not_scan_after_highest_timestamp_is_deleted() {
    let mut broker = OnDiskBroker::with_segment_bytes(256 * 1024);
    let client = &mut broker.client;
    client.produce("t", batch(NON_IDEMPOTENT, &[(9_000, None, ""), (50, None, "")])).await;
    for n in 0..100 {
        let value = format!("batch {n:03}{}", "x".repeat(10_000));
        let time_ms = if n == 15 { 700 } else { 100 + n };
        client.produce("t", batch(NON_IDEMPOTENT, &[(time_ms, None, &value)])).await;
    }
    assert_eq!(client.delete_records("t", 1).await, Ok(1));
    broker.restart().await;
    broker.corrupt_byte_after(b"batch 008");
    let client = &mut broker.client;
    let corrupt = client.call(&list_offsets_request("t", &[0], 108), 7).await;
    assert_ne!(corrupt.topics[0].partitions[0].error_code, 0);
    for (timestamp, expected) in [
        (MAX_TIMESTAMP, ListedOffset { timestamp: 700, offset: 17 }),
        (600, ListedOffset { timestamp: 700, offset: 17 }),
        (701, ListedOffset::NONE),
        (0, ListedOffset { timestamp: 50, offset: 1 }),
    ] {
        assert_eq!(client.list_offset("t", timestamp).await, expected, "{timestamp}");
    }
}
