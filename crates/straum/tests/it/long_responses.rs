//! Responses with megabytes of old batches, of which another thread reads the next ones while those before are written.

use bytes::Bytes;
use kafka_protocol::messages::FetchResponse;
use straum::protocol::batch::{PREFIX_BYTES, fetched};

use crate::common::{ANYONE, Client, OnDisk, batch, fetch, produce};

/// The sizes of batches, in bytes: small ones, large ones, and one that is more than is read ahead.
const SIZES: [usize; 8] = [9_000, 700_000, 100, 70_000, 1_200_000, 16_000, 8_000, 400_000];

/// The batch at an offset of a partition.
fn batch_at(partition: i32, offset: usize) -> Bytes {
    let words = format!("batch {partition} {offset:02} ");
    batch(ANYONE, &[(1, None, &words.repeat(SIZES[offset % SIZES.len()] / words.len()))])
}

/// A broker with 16 batches in both partitions of `t`, and so many others behind them that none is in memory.
async fn with_old_batches() -> OnDisk {
    let mut broker = OnDisk::with_segments(4 << 20);
    broker.client.create("t", 2, &[("max.message.bytes", "2000000")]).await;
    for offset in 0..16 {
        let both = [0, 1].map(|partition| (partition, batch_at(partition, offset)));
        broker.client.ask(&produce("t", both.into()), 9).await;
    }
    for _ in 0..12 {
        broker.client.produce("other", batch_at(9, 1)).await;
    }
    broker
}

async fn all_from(client: &mut Client, offset: i64) -> Option<FetchResponse> {
    let mut request = fetch("t", &[0, 1], offset).with_max_bytes(i32::MAX);
    request.topics[0].partitions.iter_mut().for_each(|it| it.partition_max_bytes = i32::MAX);
    client.try_ask(&request, 12).await
}

#[tokio::test]
async fn each_batch_comes_as_it_was_written_whether_another_thread_is_free_or_not() {
    let mut broker = with_old_batches().await;
    for (from, is_free) in [(0, true), (3, true), (3, false)] {
        if !is_free {
            broker.server().limits.ahead_permits.close();
        }
        let response = all_from(&mut broker.client, from).await.unwrap();
        for partition in &response.responses[0].partitions {
            let batches: Vec<_> = fetched(partition.records.as_ref().unwrap()).collect();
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
async fn a_damaged_batch_that_another_thread_reads_reaches_nobody() {
    let mut broker = with_old_batches().await;
    assert!(all_from(&mut broker.client, 0).await.is_some(), "it is in the page cache now");
    broker.damage(b"batch 1 09");
    assert!(all_from(&mut broker.client, 0).await.is_none());
}
