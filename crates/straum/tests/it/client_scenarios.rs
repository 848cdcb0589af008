//! Produce, fetch, retention and topic scenarios, based on cases that other brokers have gotten
//! wrong.

use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::incremental_alter_configs_request::AlterConfigsResource;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest,
    IncrementalAlterConfigsRequest, MetadataRequest,
};
use straum_broker::background::cleaner::retention::RetentionEnforcer;
use straum_protocol::batch::validate;

use crate::common::{
    BatchTimes, Client, ConfigResource, EncodedRecords, Fetched, LATEST_TIMESTAMP, ListedOffset,
    MAX_TIMESTAMP, NON_IDEMPOTENT, OnDiskBroker, ProducerFields, batch, batch_from_body,
    encode_frame, encode_records, fetch_request, in_memory_server, iter_batches,
    list_offsets_request, partition_log_name, produce_request, str_bytes, topic_name,
};

/// Returns the base offset and record count of each batch in a fetch response.
fn batch_ranges(records: &[u8]) -> Vec<(i64, i32)> {
    let offset = |batch: &[u8]| i64::from_be_bytes(batch[..8].try_into().unwrap());
    let count = |batch: &[u8]| i32::from_be_bytes(batch[57..61].try_into().unwrap());
    iter_batches(records).map(|batch| (offset(batch), count(batch))).collect()
}

fn sequenced_batch(id: i64, epoch: i16, first_sequence: i32) -> Bytes {
    let value = format!("{id} {epoch} {first_sequence}");
    batch(
        ProducerFields { id, epoch, base_sequence: first_sequence },
        &[(1, None, &value), (2, None, "and one more")],
    )
}

#[tokio::test]
async fn stale_duplicate_sequence_gap_and_old_epoch_return_specific_errors() {
    let mut client = Client::new(&in_memory_server());
    for n in 0..7 {
        assert_eq!(client.produce("t", sequenced_batch(9, 1, 2 * n)).await.error_code, 0);
    }
    let cases = [(1, 0, 45), (1, 20, 45), (0, 14, 47), (2, 14, 45)];
    for (epoch, first_sequence, error) in cases {
        let produced = client.produce("t", sequenced_batch(9, epoch, first_sequence)).await;
        assert_eq!((produced.error_code, produced.base_offset), (error, -1));
    }
    assert_eq!(client.produce("t", sequenced_batch(9, 2, 0)).await.base_offset, 14);
}

#[tokio::test]
async fn consumer_resumes_at_same_offset_after_restart() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &[("retention.ms", "-1")]).await;
    let long = "x".repeat(3_000);
    for n in 0..40 {
        let large_batch = batch(NON_IDEMPOTENT, &[(n, None, &long)]);
        assert_eq!(broker.client.produce("t", large_batch).await.base_offset, n);
    }
    let before = broker.client.fetch("t", 0).await.high_watermark;
    broker.restart().await;
    assert_eq!(
        broker.client.fetch("t", before).await,
        Fetched { error_code: 0, high_watermark: 40, records: Bytes::new() }
    );
    assert_eq!(
        broker.client.list_offset("t", LATEST_TIMESTAMP).await,
        ListedOffset { timestamp: -1, offset: 40 }
    );
    let mut offset = 0;
    while offset < 40 {
        let Fetched { error_code, records, .. } = broker.client.fetch("t", offset).await;
        let ranges = batch_ranges(&records);
        assert_eq!((error_code, ranges[0]), (0, (offset, 1)));
        offset += i64::try_from(ranges.len()).unwrap();
    }
    let topics = broker.client.list_topics().await;
    assert_eq!(topics.len(), 1);
}

#[tokio::test]
async fn batches_of_all_sizes_round_trip() {
    let mut broker = OnDiskBroker::new();
    let sizes = [10, 5_000, 4_000, 100, 7_000, 7_000, 1, 2_000, 6_000, 3];
    let sent = sizes.map(|size| batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(size))]));
    for batch in &sent {
        assert_eq!(broker.client.produce("t", batch.clone()).await.error_code, 0);
    }
    for _ in 0..2 {
        let mut fetched = Vec::new();
        while fetched.len() < sent.len() {
            let offset = i64::try_from(fetched.len()).unwrap();
            let records = broker.client.fetch("t", offset).await.records;
            fetched.extend(iter_batches(&records).map(<[u8]>::to_vec));
        }
        for ((offset, fetched), sent) in (0_i64..).zip(&fetched).zip(&sent) {
            assert_eq!((&fetched[..8], &fetched[16..]), (&offset.to_be_bytes()[..], &sent[16..]));
        }
        broker.restart().await; // The second round reads from disk.
    }
}

#[tokio::test]
async fn fetch_returns_whole_first_batch_regardless_of_max_bytes() {
    let mut client = Client::new(&in_memory_server());
    let long = "x".repeat(100_000);
    client
        .produce("t", batch(NON_IDEMPOTENT, &[(1, None, &long), (2, None, "b"), (3, None, "c")]))
        .await;
    client.produce("t", batch(NON_IDEMPOTENT, &[(4, None, "d")])).await;
    let mut small = fetch_request("t", &[0], 1).with_max_bytes(1);
    small.topics[0].partitions[0].partition_max_bytes = 1;
    let fetched = client.call(&small, 11).await.responses.remove(0).partitions.remove(0);
    assert_eq!(batch_ranges(&fetched.records.unwrap()), [(0, 3)]);
    for (offset, error) in [(-1, 1), (5, 1), (4, 0)] {
        assert_eq!(
            client.fetch("t", offset).await,
            Fetched { error_code: error, high_watermark: 4, records: Bytes::new() },
            "{offset}"
        );
    }
}

#[tokio::test]
async fn fetch_waits_for_min_bytes_until_max_wait() {
    let server = in_memory_server();
    let mut producer = Client::new(&server);
    let mut consumer = Client::new(&server);
    producer.create_topic("t", 1, &[]).await;
    let small_batch = batch(NON_IDEMPOTENT, &[(1, None, "v")]);
    let size = i32::try_from(small_batch.len()).unwrap();
    let long_poll = fetch_request("t", &[0], 0).with_max_wait_ms(3_600_000);

    let first = tokio::spawn(async move {
        let fetched = consumer.call(&long_poll.clone().with_min_bytes(2 * size), 11).await;
        (consumer, long_poll, fetched.responses[0].partitions[0].records.clone().unwrap())
    });
    producer.produce("t", small_batch.clone()).await;
    assert!(!first.is_finished());
    producer.produce("t", small_batch.clone()).await;
    let (mut consumer, long_poll, records) = first.await.unwrap();
    assert_eq!(batch_ranges(&records).len(), 2);
    // With enough data, a fetch returns immediately. With too little, it returns what exists after
    // `max_wait_ms`.
    consumer.call(&long_poll.clone().with_min_bytes(1), 11).await;
    let short_poll = long_poll.with_min_bytes(1_000_000).with_max_wait_ms(20);
    let records = consumer.call(&short_poll, 11).await.responses[0].partitions[0].records.clone();
    assert_eq!(batch_ranges(&records.unwrap()).len(), 2);
}

#[tokio::test]
async fn delayed_fetch_fails_when_topic_is_deleted() {
    let server = in_memory_server();
    let mut admin = Client::new(&server);
    let mut consumer = Client::new(&server);
    admin.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    let long_poll = fetch_request("t", &[0], 1).with_max_wait_ms(3_600_000).with_min_bytes(1);
    let pending_fetch = tokio::spawn(async move { consumer.call(&long_poll, 11).await });
    while !pending_fetch.is_finished() {
        admin.at_version(3).delete_topic("t").await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(pending_fetch.await.unwrap().responses[0].partitions[0].error_code, 3);
    // A recreated topic starts empty.
    assert_eq!(admin.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await.base_offset, 0);
}

fn gzip(body: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

fn snappy(body: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(body).unwrap()
}

/// Compresses with the xerial Snappy framing that the Java client uses.
fn snappy_stream(body: &[u8]) -> Vec<u8> {
    let mut out = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
    for block in body.chunks(700) {
        let block = snappy(block);
        out.extend(u32::try_from(block.len()).unwrap().to_be_bytes());
        out.extend(block);
    }
    out
}

fn lz4(body: &[u8]) -> Vec<u8> {
    let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

fn zstd(body: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(body, 1).unwrap()
}

/// The Java consumer reads concatenated frames with every codec except LZ4.
#[tokio::test]
async fn concatenated_compression_frames_are_accepted_except_lz4() {
    let mut client = Client::new(&in_memory_server());
    let EncodedRecords { times, body } =
        encode_records(&[(1, None, "a"), (2, None, "b"), (3, None, "c")]);
    let (head, tail) = body.split_at(body.len() / 2);
    let skippable = b"\x50\x2a\x4d\x18\x03\0\0\0abc".to_vec(); // A skippable frame.
    let accepted = [
        (1, [gzip(head), gzip(tail)].concat()),
        (2, [snappy_stream(head), snappy_stream(tail)].concat()),
        (4, [zstd(head), zstd(tail)].concat()),
        (4, [skippable.clone(), zstd(head), skippable.clone(), zstd(tail), skippable].concat()),
    ];
    for (offset, (codec, payload)) in (0..).step_by(3).zip(accepted) {
        let produced =
            client.produce("t", batch_from_body(NON_IDEMPOTENT, 3, times, codec, &payload)).await;
        assert_eq!((produced.error_code, produced.base_offset), (0, offset), "codec {codec}");
    }
    let two_frames = batch_from_body(NON_IDEMPOTENT, 3, times, 3, &[lz4(head), lz4(tail)].concat());
    let rejected = client.produce("t", two_frames).await;
    assert_eq!(rejected.error_code, ResponseError::InvalidRecord.code());
}

#[tokio::test]
async fn timestamp_lookup_works_with_every_codec() {
    let mut broker = OnDiskBroker::new();
    let values: Vec<_> = (0..100).map(|n| format!("value {n} ").repeat(5)).collect();
    let records: Vec<_> =
        (0..).zip(&values).map(|(n, value)| (1_000 + 10 * n, None, value.as_str())).collect();
    let EncodedRecords { times, body } = encode_records(&records);
    let payloads = [
        (0, body.clone()),
        (1, gzip(&body)),
        (2, snappy(&body)),
        (2, snappy_stream(&body)),
        (3, lz4(&body)),
        (4, zstd(&body)),
    ];
    for (n, (codec, payload)) in payloads.into_iter().enumerate() {
        let topic = format!("t{n}");
        let client = &mut broker.client;
        client.produce(&topic, batch(NON_IDEMPOTENT, &[(5, None, "earlier")])).await;
        let compressed = batch_from_body(NON_IDEMPOTENT, 100, times, codec, &payload);
        assert_eq!(client.produce(&topic, compressed).await.base_offset, 1);
        assert_eq!(client.list_offset(&topic, 0).await, ListedOffset { timestamp: 5, offset: 0 });
        assert_eq!(
            client.list_offset(&topic, 6).await,
            ListedOffset { timestamp: 1_000, offset: 1 }
        );
        assert_eq!(
            client.list_offset(&topic, 1_501).await,
            ListedOffset { timestamp: 1_510, offset: 52 },
            "codec {codec}"
        );
        assert_eq!(
            client.list_offset(&topic, MAX_TIMESTAMP).await,
            ListedOffset { timestamp: 1_990, offset: 100 }
        );
        assert_eq!(client.list_offset(&topic, 1_991).await, ListedOffset::NONE);
    }
}

#[tokio::test]
async fn max_timestamp_lookup_ignores_deleted_records() {
    let mut client = Client::new(&in_memory_server());
    for time in [9_000, 7, 300, 4_000, 20] {
        client.produce("t", batch(NON_IDEMPOTENT, &[(time, None, "m")])).await;
    }
    assert_eq!(
        client.list_offset("t", MAX_TIMESTAMP).await,
        ListedOffset { timestamp: 9_000, offset: 0 }
    );
    for (before, latest) in [
        (1, ListedOffset { timestamp: 4_000, offset: 3 }),
        (4, ListedOffset { timestamp: 20, offset: 4 }),
        (5, ListedOffset::NONE),
    ] {
        assert_eq!(client.delete_records("t", before).await, Ok(before));
        assert_eq!(client.list_offset("t", MAX_TIMESTAMP).await, latest);
    }
}

/// Given a deleted offset, a consumer would reset to the log end and skip all remaining records.
#[tokio::test]
async fn timestamp_lookup_skips_deleted_part_of_batch() {
    let mut client = Client::new(&in_memory_server());
    client
        .produce("t", batch(NON_IDEMPOTENT, &[(10, None, "m"), (30, None, "m"), (20, None, "m")]))
        .await;
    client.produce("t", batch(NON_IDEMPOTENT, &[(15, None, "m")])).await;
    client.produce("t", batch(NON_IDEMPOTENT, &[(40, None, "m")])).await;
    assert_eq!(client.list_offset("t", 5).await, ListedOffset { timestamp: 10, offset: 0 });
    assert_eq!(client.delete_records("t", 2).await, Ok(2));
    assert_eq!(client.list_offset("t", 5).await, ListedOffset { timestamp: 20, offset: 2 });
    assert_eq!(client.list_offset("t", 25).await, ListedOffset { timestamp: 40, offset: 4 });
    assert_eq!(client.list_offset("t", 41).await, ListedOffset::NONE);
}

#[tokio::test]
async fn wrong_max_timestamp_in_batch_header_is_corrected() {
    let mut client = Client::new(&in_memory_server());
    let records = |time: i64| {
        encode_records(&[(time, None, "a"), (time + 500, None, "b"), (time, None, "c")])
    };
    for (offset, (time, claimed_max)) in
        (0..).step_by(3).zip([(1_000, -1), (2_000, 0), (3_000, i64::MAX)])
    {
        let EncodedRecords { times, body } = records(time);
        let times = BatchTimes { max_ms: claimed_max, ..times };
        let sent = batch_from_body(NON_IDEMPOTENT, 3, times, 1, &gzip(&body));
        assert_eq!(client.produce("t", sent).await.base_offset, offset);
    }
    assert_eq!(client.list_offset("t", 2_100).await, ListedOffset { timestamp: 2_500, offset: 4 });
    assert_eq!(
        client.list_offset("t", MAX_TIMESTAMP).await,
        ListedOffset { timestamp: 3_500, offset: 7 }
    );
    let fetched = client.fetch("t", 0).await.records;
    let times = iter_batches(&fetched).map(|batch| validate(batch).unwrap().max_time_ms);
    assert_eq!(times.collect::<Vec<_>>(), [1_500, 2_500, 3_500]);
}

#[tokio::test]
async fn corrupt_batch_fails_only_its_own_partition() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 2, &[]).await;
    let long = |partition, n| format!("in partition {partition} at {n} ").repeat(50);
    for n in 0..30 {
        let partition_batch =
            |partition| (partition, batch(NON_IDEMPOTENT, &[(1, None, &long(partition, n))]));
        broker.client.produce_batches("t", vec![partition_batch(0), partition_batch(1)]).await;
    }
    broker.corrupt_byte_after(b"in partition 1 at 5");
    // The broker finds the corruption after it has sent the response size, so it must disconnect.
    assert!(broker.client.try_call(&fetch_request("t", &[0, 1], 0), 11).await.is_none());
    let mut client = Client::new(broker.server());
    for (from, expected) in [(0, 0), (5, ResponseError::KafkaStorageError.code())] {
        let fetched = client.call(&fetch_request("t", &[0, 1], from), 11).await.responses.remove(0);
        let errors: Vec<_> =
            fetched.partitions.iter().map(|partition| partition.error_code).collect();
        assert_eq!(errors, [0, expected], "from {from}");
        assert_eq!(batch_ranges(fetched.partitions[0].records.as_ref().unwrap())[0], (from, 1));
    }
    assert_eq!(broker.server().broker.health().corrupt_reads(), 2);
}

#[tokio::test]
async fn retention_deletes_up_to_corrupt_range_and_then_passes_it() {
    let mut broker = OnDiskBroker::new();
    broker
        .client
        .create_topic("t", 1, &[("retention.ms", "-1"), ("retention.bytes", "60000")])
        .await;
    let mut retention = RetentionEnforcer::default();
    let mut start_offsets = Vec::new();
    for offsets in [0..100, 100..130] {
        for n in offsets.clone() {
            let value = format!("record {n:03}").repeat(100);
            broker.client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, &value)])).await;
        }
        if offsets.start == 0 {
            (40..50).for_each(|n| broker.corrupt_byte_after(format!("record {n:03}").as_bytes()));
        }
        let handle = &broker.server().broker;
        let log = partition_log_name(broker.server(), "t");
        for _ in 0..2 {
            retention.enforce(handle).await.unwrap(); // The first check deletes nothing new.
        }
        let bounds = handle.read(move |broker| broker.engine().bounds(&log)).await.unwrap();
        start_offsets.push(bounds.unwrap().start_offset);
    }
    assert!(matches!(start_offsets[..], [20..=43, 60..130]), "{start_offsets:?}");
    assert!(broker.server().broker.health().corrupt_reads() > 0);
}

/// The reported size assumes that the deleted records were as large as the others.
#[tokio::test]
async fn retention_bytes_is_enforced_after_many_small_records_were_deleted() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &[("retention.ms", "-1")]).await;
    for _ in 0..10 {
        broker.client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, ""); 100])).await;
    }
    let large = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(1_000))]);
    for _ in 0..200 {
        broker.client.produce("t", large.clone()).await;
    }
    assert_eq!(broker.client.delete_records("t", 1_000).await, Ok(1_000));
    let mut retention = RetentionEnforcer::default();
    for (batch_count, start_offset) in [(201, 1_000), (190, 1_010), (180, 1_020)] {
        let bytes = (batch_count * large.len()).to_string();
        let altered =
            broker.client.set_config(ConfigResource::Topic("t"), "retention.bytes", &bytes).await;
        assert_eq!(altered.error_code, 0);
        for _ in 0..2 {
            retention.enforce(&broker.server().broker).await.unwrap();
        }
        assert_eq!(broker.client.earliest_offset("t").await, start_offset);
    }
    // A partition that was below its limit is checked again as soon as it can have reached it.
    assert_eq!(broker.client.delete_records("t", 1_030).await, Ok(1_030));
    for count in 1..=12 {
        broker.client.produce("t", large.clone()).await;
        retention.enforce(&broker.server().broker).await.unwrap();
        let start_offset = broker.client.earliest_offset("t").await;
        assert_eq!(start_offset, (1_020 + count).max(1_030));
    }
}

#[tokio::test]
async fn invalid_batches_are_rejected_without_closing_connection() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[("max.message.bytes", "200")]).await;
    let good = batch(NON_IDEMPOTENT, &[(1, None, "v")]);
    let with_byte = |index: usize, byte: u8| {
        let mut batch = good.to_vec();
        batch[index] = byte;
        Bytes::from(batch)
    };
    let twice = Bytes::from([&good[..], &good[..]].concat());
    let cases = [
        (batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(200))]), ResponseError::MessageTooLarge),
        (with_byte(good.len() - 2, b'w'), ResponseError::CorruptMessage),
        (with_byte(11, 200), ResponseError::CorruptMessage),
        (with_byte(16, 1), ResponseError::UnsupportedForMessageFormat),
        (good.slice(..good.len() - 1), ResponseError::CorruptMessage),
        (twice, ResponseError::InvalidRecord),
        (Bytes::new(), ResponseError::InvalidRecord),
        (
            batch_from_body(NON_IDEMPOTENT, 1, BatchTimes::at(1), 0x10, b""),
            ResponseError::InvalidRecord,
        ),
        (
            batch_from_body(NON_IDEMPOTENT, 1, BatchTimes::at(1), 7, b""),
            ResponseError::InvalidRecord,
        ),
    ];
    for (batch, error) in cases {
        assert_eq!(client.produce("t", batch).await.error_code, error.code(), "{error:?}");
    }
    assert_eq!(client.produce("t", good).await.base_offset, 0);
}

#[tokio::test]
async fn acks_zero_produce_gets_no_response() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let silent =
        produce_request("t", vec![(0, batch(NON_IDEMPOTENT, &[(1, None, "v")]))]).with_acks(0);
    client.send(&encode_frame(&silent, 9, 1_000)).await;
    let long_poll = fetch_request("t", &[0], 0).with_max_wait_ms(3_600_000).with_min_bytes(1);
    let fetched = client.call(&long_poll, 11).await;
    assert_eq!(fetched.responses[0].partitions[0].high_watermark, 1);
}

#[tokio::test]
async fn metadata_auto_creates_topic_only_if_client_allows() {
    let mut client = Client::new(&in_memory_server());
    assert_eq!(client.at_version(9).metadata("t", false).await.topics[0].error_code, 3);
    let created = client.metadata("t", true).await;
    assert_eq!((created.topics[0].error_code, created.topics[0].partitions.len()), (0, 1));
    assert_eq!((&*created.brokers[0].host, created.brokers[0].port), ("broker.example", 9092));
    assert_eq!(client.at_version(9).metadata("t", false).await.topics[0].error_code, 0);
    assert_eq!(client.at_version(9).metadata("a/b", true).await.topics[0].error_code, 17);
    // A lag monitor that reads this topic must get an error rather than an empty topic.
    assert_eq!(
        client.at_version(9).metadata("__consumer_offsets", true).await.topics[0].error_code,
        3
    );
}

#[tokio::test]
async fn produce_does_not_recreate_deleted_topic() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 3, &[]).await;
    let new_batch = || batch(NON_IDEMPOTENT, &[(1, None, "v")]);
    assert_eq!(client.produce_to_existing("t", new_batch()).await.error_code, 0);
    client.at_version(3).delete_topic("t").await;
    let rejected = client.produce_to_existing("t", new_batch()).await;
    assert_eq!(rejected.error_code, ResponseError::UnknownTopicOrPartition.code());
    let topics = client.list_topics().await;
    assert_eq!(topics, []);
}

#[tokio::test]
async fn log_append_time_topic_sets_record_timestamps() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[("message.timestamp.type", "LogAppendTime")]).await;
    let produced =
        client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "a"), (2, None, "b")])).await;
    assert!(produced.log_append_time_ms > 1_000_000_000_000);
    let records = client.fetch("t", 0).await.records;
    assert!(validate(&records).unwrap().has_append_time);
    assert_eq!(
        client.list_offset("t", 5).await,
        ListedOffset { timestamp: produced.log_append_time_ms, offset: 0 }
    );
}

#[tokio::test]
async fn compacted_topic_rejects_null_keys() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[("cleanup.policy", "compact")]).await;
    let keyless = batch(NON_IDEMPOTENT, &[(1, Some("k"), "a"), (1, None, "b")]);
    let rejected = client.produce("t", keyless).await;
    assert_eq!(rejected.error_code, ResponseError::InvalidRecord.code());
    let indexes: Vec<_> = rejected.record_errors.iter().map(|error| error.batch_index).collect();
    assert_eq!(indexes, [1], "the error must identify the record without a key");
    assert_eq!(
        client.produce("t", batch(NON_IDEMPOTENT, &[(1, Some(""), "a")])).await.error_code,
        0
    );
}

#[tokio::test]
async fn delete_records_is_rejected_on_compact_only_topic() {
    let mut client = Client::new(&in_memory_server());
    let rejected = Err(ResponseError::PolicyViolation.code());
    let topics = [("registry", "compact", rejected), ("changes", "compact,delete", Ok(1))];
    for (topic, policy, expected) in topics {
        client.create_topic(topic, 1, &[("cleanup.policy", policy)]).await;
        client.produce(topic, batch(NON_IDEMPOTENT, &[(1, Some("k"), "v")])).await;
        assert_eq!(client.delete_records(topic, -1).await, expected);
    }
}

#[tokio::test]
async fn records_are_deleted_by_size_by_age_and_on_request() {
    let mut broker = OnDiskBroker::new();
    let long = "x".repeat(1_000);
    let batch_at = |time| batch(NON_IDEMPOTENT, &[(time, None, &long)]);
    let day_ms = 24 * 60 * 60 * 1_000;
    let now_ms = i64::try_from(straum_engine::system::now().time_ms).unwrap();
    let no_time_limit = ("retention.ms", "-1");
    let max_bytes = (10 * batch_at(0).len()).to_string();
    broker
        .client
        .create_topic("by-size", 1, &[("retention.bytes", &max_bytes), no_time_limit])
        .await;
    broker.client.create_topic("unlimited", 1, &[no_time_limit]).await;
    broker.client.create_topic("by-age", 1, &[("retention.ms", &day_ms.to_string())]).await;
    for n in 0..50 {
        broker.client.produce("by-size", batch_at(n)).await;
        broker.client.produce("by-age", batch_at(now_ms - 2 * day_ms + n * day_ms / 20)).await;
        broker.client.produce("unlimited", batch_at(1)).await;
    }
    let mut retention = RetentionEnforcer::default();
    for _ in 0..2 {
        retention.enforce(&broker.server().broker).await.unwrap(); // The first check deletes nothing.
    }
    let client = &mut broker.client;
    assert_eq!(client.earliest_offset("by-size").await, 40);
    assert!((20..=21).contains(&client.earliest_offset("by-age").await));
    assert_eq!(client.earliest_offset("unlimited").await, 0);
    assert_eq!(
        client.fetch("by-size", 39).await.error_code,
        ResponseError::OffsetOutOfRange.code()
    );

    assert_eq!(client.delete_records("unlimited", 45).await, Ok(45));
    broker.restart().await;
    assert_eq!(broker.client.earliest_offset("unlimited").await, 45);
}

/// Retention plans first and truncates later, and logs can grow in between.
#[tokio::test]
async fn record_appended_during_retention_check_is_retained() {
    let server = in_memory_server();
    let mut client = Client::new(&server);
    let old = || batch(NON_IDEMPOTENT, &[(1, None, "old")]);
    client.create_topic("a", 1_000, &[("retention.ms", "60000")]).await;
    client.create_topic("b", 1, &[("retention.ms", "60000")]).await;
    let all_partitions = (0..1_000).map(|partition| (partition, old())).collect();
    client.produce_batches("a", all_partitions).await;
    client.produce("b", old()).await;
    let mut retention = RetentionEnforcer::default();
    retention.enforce(&server.broker).await.unwrap();
    let now_ms = i64::try_from(straum_engine::system::now().time_ms).unwrap();
    let append = async {
        while client.earliest_offset("a").await == 0 {} // Topic `a` is truncated first.
        client.produce("b", batch(NON_IDEMPOTENT, &[(now_ms, None, "new")])).await.base_offset
    };
    let (enforced, offset) = tokio::join!(retention.enforce(&server.broker), append);
    enforced.unwrap();
    assert_eq!(offset, 1);
    assert_eq!(
        client.earliest_offset("b").await,
        1,
        "retention deleted a new, acknowledged record"
    );
}

/// A batch whose records do not match its header blocks consumers permanently. Kafka rejects each
/// of these cases.
#[tokio::test]
async fn batch_inconsistent_with_header_is_rejected() {
    let mut client = Client::new(&in_memory_server());
    let EncodedRecords { times, body: two_records } =
        encode_records(&[(1, None, "a"), (1, None, "b")]);
    let cases = [
        ("fewer records than declared", batch_from_body(NON_IDEMPOTENT, 3, times, 0, &two_records)),
        ("more records than declared", batch_from_body(NON_IDEMPOTENT, 1, times, 0, &two_records)),
        (
            "2³¹ - 1 records in an empty body",
            batch_from_body(NON_IDEMPOTENT, 0x7fff_ffff, times, 0, b""),
        ),
        ("malformed records", batch_from_body(NON_IDEMPOTENT, 2, times, 0, &[0xff; 50])),
        ("invalid gzip", batch_from_body(NON_IDEMPOTENT, 2, times, 1, &two_records)),
    ];
    for (description, batch) in cases {
        assert_ne!(client.produce("t", batch).await.error_code, 0, "{description}");
    }
}

/// As in Kafka. Otherwise a small request could cause an arbitrarily large response.
#[tokio::test]
async fn duplicates_in_request_are_deduplicated_or_rejected() {
    let mut client = Client::new(&in_memory_server());
    client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name("t")));
    let request = MetadataRequest::default().with_topics(Some(vec![topic; 100]));
    assert_eq!(client.call(&request, 9).await.topics.len(), 1);

    let found = client.call(&list_offsets_request("t", &[0; 100], 1), 7).await.topics.remove(0);
    let error = ResponseError::InvalidRequest.code();
    assert!(found.partitions.iter().all(|partition| partition.error_code == error));

    // librdkafka treats a response with duplicate topics as malformed.
    let [twice, once] = ["twice", "once"].map(|topic| {
        CreatableTopic::default().with_replication_factor(1).with_name(topic_name(topic))
    });
    let twice = twice.with_num_partitions(1);
    let topics = vec![twice.clone(), once.with_num_partitions(1), twice];
    let created = client.call(&CreateTopicsRequest::default().with_topics(topics), 7).await.topics;
    let errors: Vec<_> = created.iter().map(|result| (&**result.name, result.error_code)).collect();
    assert_eq!(errors, [("once", 0), ("twice", error)]);
    let expansion =
        |topic| CreatePartitionsTopic::default().with_name(topic_name(topic)).with_count(2);
    let request =
        CreatePartitionsRequest::default().with_topics(vec![expansion("once"), expansion("once")]);
    let created = client.call(&request, 3).await.results;
    assert_eq!((created.len(), created[0].error_code), (1, error));
    let delete = DeleteTopicsRequest::default()
        .with_topic_names(vec![topic_name("once"), topic_name("once")]);
    let deleted = client.call(&delete, 5).await.responses;
    assert_eq!((deleted.len(), deleted[0].error_code), (1, error));
}

/// Clients such as aiokafka treat an empty, non-null error message as an error.
#[tokio::test]
async fn error_message_is_null_on_success() {
    let mut client = Client::new(&in_memory_server());
    let topic = CreatableTopic::default()
        .with_replication_factor(1)
        .with_name(topic_name("t"))
        .with_num_partitions(1);
    let request = CreateTopicsRequest::default().with_topics(vec![topic]);
    let created = client.call(&request, 7).await.topics.remove(0);
    assert_eq!((created.error_code, created.error_message), (0, None));
    let rejected = client.call(&request, 7).await.topics.remove(0);
    assert_eq!(
        rejected.configs,
        Some(Vec::new()),
        "configs of a rejected topic must be empty, not null"
    );

    let topic =
        AlterConfigsResource::default().with_resource_type(2).with_resource_name(str_bytes("t"));
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![topic]);
    let altered = client.call(&request, 1).await.responses.remove(0);
    assert_eq!((altered.error_code, altered.error_message), (0, None));
}
