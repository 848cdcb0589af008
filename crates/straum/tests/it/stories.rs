//! Situations in which other brokers have failed, each a short story that must end well.

use std::io::Write;
use std::time::Duration;

use crate::common::{
    ANYONE, Client, OnDisk, batch, fetch, frame, list_offsets, name, packed, produce, server, text,
    unpacked,
};
use bytes::Bytes;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::incremental_alter_configs_request::AlterConfigsResource;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteRecordsRequest, DeleteTopicsRequest,
    IncrementalAlterConfigsRequest, MetadataRequest,
};
use straum::cleaner::retention::Retention;
use straum::protocol::batch::check;

/// The time and the offset that `ListOffsets` finds in partition 0.
pub(crate) async fn list(client: &mut Client, topic: &str, time: i64) -> (i64, i64) {
    let found =
        client.ask(&list_offsets(topic, &[0], time), 7).await.topics[0].partitions[0].clone();
    assert_eq!(found.error_code, 0);
    (found.timestamp, found.offset)
}

/// Deletes the records of partition 0 before an offset, or all with -1. Returns the error code and the new start.
pub(crate) async fn delete_records(client: &mut Client, topic: &str, before: i64) -> (i16, i64) {
    let partition = DeleteRecordsPartition::default().with_offset(before);
    let topic = DeleteRecordsTopic::default().with_name(name(topic));
    let topic = topic.with_partitions(vec![partition]);
    let deleted = client.ask(&DeleteRecordsRequest::default().with_topics(vec![topic]), 2).await;
    let partition = &deleted.topics[0].partitions[0];
    (partition.error_code, partition.low_watermark)
}

/// The first offset and the number of records of each batch in a response.
fn batches(records: &[u8]) -> Vec<(i64, i32)> {
    let offset = |batch: &[u8]| i64::from_be_bytes(batch[..8].try_into().unwrap());
    let count = |batch: &[u8]| i32::from_be_bytes(batch[57..61].try_into().unwrap());
    crate::common::batches(records).map(|batch| (offset(batch), count(batch))).collect()
}

fn numbered(id: i64, epoch: i16, first_sequence: i32) -> Bytes {
    let value = format!("{id} {epoch} {first_sequence}");
    batch((id, epoch, first_sequence), &[(1, None, &value), (2, None, "and one more")])
}

#[tokio::test]
async fn a_late_copy_a_gap_and_an_old_epoch_are_refused_and_never_as_an_unknown_error() {
    let mut client = Client::new(&server());
    for n in 0..7 {
        assert_eq!(client.produce("t", numbered(9, 1, 2 * n)).await.error_code, 0);
    }
    let refused = [(1, 0, 45), (1, 20, 45), (0, 14, 47), (2, 14, 45)];
    for (epoch, first_sequence, error) in refused {
        let produced = client.produce("t", numbered(9, epoch, first_sequence)).await;
        assert_eq!((produced.error_code, produced.base_offset), (error, -1));
    }
    assert_eq!(client.produce("t", numbered(9, 2, 0)).await.base_offset, 14);
}

#[tokio::test]
async fn after_a_restart_a_consumer_goes_on_where_it_was() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &[("retention.ms", "-1")]).await;
    let long = "x".repeat(3_000);
    for n in 0..40 {
        let one = batch(ANYONE, &[(n, None, &long)]);
        assert_eq!(broker.client.produce("t", one).await.base_offset, n);
    }
    let (_, before, _) = broker.client.fetch("t", 0).await;
    broker.restart().await;
    assert_eq!(broker.client.fetch("t", before).await, (0, 40, Bytes::new()));
    assert_eq!(list(&mut broker.client, "t", -1).await, (-1, 40));
    let mut offset = 0;
    while offset < 40 {
        let (error, _, records) = broker.client.fetch("t", offset).await;
        let found = batches(&records);
        assert_eq!((error, found[0]), (0, (offset, 1)));
        offset += i64::try_from(found.len()).unwrap();
    }
    let topics = broker.client.ask(&MetadataRequest::default().with_topics(None), 9).await.topics;
    assert_eq!(topics.len(), 1);
}

#[tokio::test]
async fn batches_of_every_size_come_out_as_they_went_in() {
    let mut broker = OnDisk::new();
    let sizes = [10, 5_000, 4_000, 100, 7_000, 7_000, 1, 2_000, 6_000, 3];
    let sent = sizes.map(|size| batch(ANYONE, &[(1, None, &"x".repeat(size))]));
    for one in &sent {
        assert_eq!(broker.client.produce("t", one.clone()).await.error_code, 0);
    }
    for _ in 0..2 {
        let mut fetched = Vec::new();
        while fetched.len() < sent.len() {
            let offset = i64::try_from(fetched.len()).unwrap();
            let (_, _, records) = broker.client.fetch("t", offset).await;
            fetched.extend(crate::common::batches(&records).map(<[u8]>::to_vec));
        }
        for ((offset, fetched), sent) in (0_i64..).zip(&fetched).zip(&sent) {
            assert_eq!((&fetched[..8], &fetched[16..]), (&offset.to_be_bytes()[..], &sent[16..]));
        }
        broker.restart().await; // From files, then.
    }
}

#[tokio::test]
async fn a_fetch_begins_with_the_whole_batch_that_holds_its_offset_however_large() {
    let mut client = Client::new(&server());
    let long = "x".repeat(100_000);
    client.produce("t", batch(ANYONE, &[(1, None, &long), (2, None, "b"), (3, None, "c")])).await;
    client.produce("t", batch(ANYONE, &[(4, None, "d")])).await;
    let mut small = fetch("t", &[0], 1).with_max_bytes(1);
    small.topics[0].partitions[0].partition_max_bytes = 1;
    let fetched = client.ask(&small, 11).await.responses.remove(0).partitions.remove(0);
    assert_eq!(batches(&fetched.records.unwrap()), [(0, 3)]);
    for (offset, error) in [(-1, 1), (5, 1), (4, 0)] {
        assert_eq!(client.fetch("t", offset).await, (error, 4, Bytes::new()), "{offset}");
    }
}

#[tokio::test]
async fn a_fetch_waits_for_as_much_as_it_wants_and_no_longer_than_it_may() {
    let server = server();
    let (mut producer, mut consumer) = (Client::new(&server), Client::new(&server));
    producer.create("t", 1, &[]).await;
    let record = batch(ANYONE, &[(1, None, "v")]);
    let size = i32::try_from(record.len()).unwrap();
    let hour = fetch("t", &[0], 0).with_max_wait_ms(3_600_000);

    let first = tokio::spawn(async move {
        let fetched = consumer.ask(&hour.clone().with_min_bytes(2 * size), 11).await;
        (consumer, hour, fetched.responses[0].partitions[0].records.clone().unwrap())
    });
    producer.produce("t", record.clone()).await;
    assert!(!first.is_finished());
    producer.produce("t", record.clone()).await;
    let (mut consumer, hour, records) = first.await.unwrap();
    assert_eq!(batches(&records).len(), 2);
    // Enough is there: no wait. Too little, and the time is up: what there is.
    consumer.ask(&hour.clone().with_min_bytes(1), 11).await;
    let little = hour.with_min_bytes(1_000_000).with_max_wait_ms(20);
    let records = consumer.ask(&little, 11).await.responses[0].partitions[0].records.clone();
    assert_eq!(batches(&records.unwrap()).len(), 2);
}

#[tokio::test]
async fn whoever_waits_for_a_topic_that_is_deleted_is_told() {
    let server = server();
    let (mut admin, mut consumer) = (Client::new(&server), Client::new(&server));
    admin.produce("t", batch(ANYONE, &[(1, None, "v")])).await;
    let wait = fetch("t", &[0], 1).with_max_wait_ms(3_600_000).with_min_bytes(1);
    let waits = tokio::spawn(async move { consumer.ask(&wait, 11).await });
    while !waits.is_finished() {
        admin.ask(&DeleteTopicsRequest::default().with_topic_names(vec![name("t")]), 3).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(waits.await.unwrap().responses[0].partitions[0].error_code, 3);
    // A topic of the same name is another one.
    assert_eq!(admin.produce("t", batch(ANYONE, &[(1, None, "v")])).await.base_offset, 0);
}

fn gzip(body: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

fn snappy(body: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(body).unwrap()
}

/// Blocks as Java's library frames them.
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
    ruzstd::encoding::compress_to_vec(body, ruzstd::encoding::CompressionLevel::Fastest)
}

/// Java's consumers read all of it, except for lz4.
#[tokio::test]
async fn a_batch_that_was_compressed_in_two_pieces_is_read_whole() {
    let mut client = Client::new(&server());
    let (times, body) = unpacked(&[(1, None, "a"), (2, None, "b"), (3, None, "c")]);
    let (one, other) = body.split_at(body.len() / 2);
    let nothing = b"\x50\x2a\x4d\x18\x03\0\0\0abc".to_vec(); // A skippable frame.
    let taken = [
        (1, [gzip(one), gzip(other)].concat()),
        (2, [snappy_stream(one), snappy_stream(other)].concat()),
        (4, [zstd(one), zstd(other)].concat()),
        (4, [nothing.clone(), zstd(one), nothing.clone(), zstd(other), nothing].concat()),
    ];
    for (offset, (codec, packing)) in (0..).step_by(3).zip(taken) {
        let produced = client.produce("t", packed(ANYONE, 3, times, codec, &packing)).await;
        assert_eq!((produced.error_code, produced.base_offset), (0, offset), "codec {codec}");
    }
    let two_frames = packed(ANYONE, 3, times, 3, &[lz4(one), lz4(other)].concat());
    let refused = client.produce("t", two_frames).await;
    assert_eq!(refused.error_code, ResponseError::InvalidRecord.code());
}

#[tokio::test]
async fn records_are_found_by_their_time_in_batches_of_every_codec() {
    let mut broker = OnDisk::new();
    let values: Vec<_> = (0..100).map(|n| format!("value {n} ").repeat(5)).collect();
    let records: Vec<_> =
        (0..).zip(&values).map(|(n, value)| (1_000 + 10 * n, None, value.as_str())).collect();
    let (times, body) = unpacked(&records);
    let packings = [
        (0, body.clone()),
        (1, gzip(&body)),
        (2, snappy(&body)),
        (2, snappy_stream(&body)),
        (3, lz4(&body)),
        (4, zstd(&body)),
    ];
    for (n, (codec, packing)) in packings.into_iter().enumerate() {
        let topic = format!("t{n}");
        let client = &mut broker.client;
        client.produce(&topic, batch(ANYONE, &[(5, None, "earlier")])).await;
        let packed = packed(ANYONE, 100, times, codec, &packing);
        assert_eq!(client.produce(&topic, packed).await.base_offset, 1);
        assert_eq!(list(client, &topic, 0).await, (5, 0));
        assert_eq!(list(client, &topic, 6).await, (1_000, 1));
        assert_eq!(list(client, &topic, 1_501).await, (1_510, 52), "codec {codec}");
        assert_eq!(list(client, &topic, -3).await, (1_990, 100));
        assert_eq!(list(client, &topic, 1_991).await, (-1, -1));
    }
}

#[tokio::test]
async fn the_record_of_the_latest_time_is_one_that_is_left() {
    let mut client = Client::new(&server());
    for time in [9_000, 7, 300, 4_000, 20] {
        client.produce("t", batch(ANYONE, &[(time, None, "m")])).await;
    }
    assert_eq!(list(&mut client, "t", -3).await, (9_000, 0));
    for (before, latest) in [(1, (4_000, 3)), (4, (20, 4)), (5, (-1, -1))] {
        assert_eq!(delete_records(&mut client, "t", before).await, (0, before));
        assert_eq!(list(&mut client, "t", -3).await, latest);
    }
}

/// A client that got an offset that is gone would start at the end, and miss all that is left.
#[tokio::test]
async fn no_record_is_found_by_time_that_was_deleted_out_of_its_batch() {
    let mut client = Client::new(&server());
    client.produce("t", batch(ANYONE, &[(10, None, "m"), (30, None, "m"), (20, None, "m")])).await;
    client.produce("t", batch(ANYONE, &[(15, None, "m")])).await;
    client.produce("t", batch(ANYONE, &[(40, None, "m")])).await;
    assert_eq!(list(&mut client, "t", 5).await, (10, 0));
    assert_eq!(delete_records(&mut client, "t", 2).await, (0, 2));
    assert_eq!(list(&mut client, "t", 5).await, (20, 2));
    assert_eq!(list(&mut client, "t", 25).await, (40, 4));
    assert_eq!(list(&mut client, "t", 41).await, (-1, -1));
}

#[tokio::test]
async fn a_batch_gets_the_latest_time_of_its_records_if_its_producer_says_another() {
    let mut client = Client::new(&server());
    let records =
        |time: i64| unpacked(&[(time, None, "a"), (time + 500, None, "b"), (time, None, "c")]);
    for (offset, (time, said)) in (0..).step_by(3).zip([(1_000, -1), (2_000, 0), (3_000, i64::MAX)])
    {
        let ((base_time, _), body) = records(time);
        let sent = packed(ANYONE, 3, (base_time, said), 1, &gzip(&body));
        assert_eq!(client.produce("t", sent).await.base_offset, offset);
    }
    assert_eq!(list(&mut client, "t", 2_100).await, (2_500, 4));
    assert_eq!(list(&mut client, "t", -3).await, (3_500, 7));
    let (_, _, fetched) = client.fetch("t", 0).await;
    let times = crate::common::batches(&fetched).map(|batch| check(batch).unwrap().max_time_ms);
    assert_eq!(times.collect::<Vec<_>>(), [1_500, 2_500, 3_500]);
}

#[tokio::test]
async fn a_damaged_record_fails_its_partition_there_and_no_other() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 2, &[]).await;
    let long = |partition, n| format!("in partition {partition} at {n} ").repeat(50);
    for n in 0..30 {
        let one = |partition| (partition, batch(ANYONE, &[(1, None, &long(partition, n))]));
        broker.client.ask(&produce("t", vec![one(0), one(1)]), 9).await;
    }
    broker.damage(b"in partition 1 at 5");
    // The broker has promised the size of the response when it reads the record.
    assert!(broker.client.try_ask(&fetch("t", &[0, 1], 0), 11).await.is_none());
    let mut client = Client::new(broker.server());
    for (from, expected) in [(0, 0), (5, ResponseError::KafkaStorageError.code())] {
        let fetched = client.ask(&fetch("t", &[0, 1], from), 11).await.responses.remove(0);
        let errors: Vec<_> = fetched.partitions.iter().map(|found| found.error_code).collect();
        assert_eq!(errors, [0, expected], "from {from}");
        assert_eq!(batches(fetched.partitions[0].records.as_ref().unwrap())[0], (from, 1));
    }
}

#[tokio::test]
async fn what_is_too_large_or_broken_is_refused_and_the_connection_goes_on() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[("max.message.bytes", "200")]).await;
    let good = batch(ANYONE, &[(1, None, "v")]);
    let with = |at: usize, byte: u8| {
        let mut batch = good.to_vec();
        batch[at] = byte;
        Bytes::from(batch)
    };
    let twice = Bytes::from([&good[..], &good[..]].concat());
    let refused = [
        (batch(ANYONE, &[(1, None, &"x".repeat(200))]), ResponseError::MessageTooLarge),
        (with(good.len() - 2, b'w'), ResponseError::CorruptMessage),
        (with(11, 200), ResponseError::CorruptMessage),
        (with(16, 1), ResponseError::UnsupportedForMessageFormat),
        (good.slice(..good.len() - 1), ResponseError::CorruptMessage),
        (twice, ResponseError::InvalidRecord),
        (Bytes::new(), ResponseError::CorruptMessage),
        (packed(ANYONE, 1, (1, 1), 0x10, b""), ResponseError::InvalidRecord),
        (packed(ANYONE, 1, (1, 1), 7, b""), ResponseError::InvalidRecord),
    ];
    for (batch, error) in refused {
        assert_eq!(client.produce("t", batch).await.error_code, error.code(), "{error:?}");
    }
    assert_eq!(client.produce("t", good).await.base_offset, 0);
}

#[tokio::test]
async fn without_acks_there_is_no_answer_and_the_next_request_has_its_own() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[]).await;
    let silent = produce("t", vec![(0, batch(ANYONE, &[(1, None, "v")]))]).with_acks(0);
    client.send(&frame(&silent, 9, 1_000)).await;
    let wait = fetch("t", &[0], 0).with_max_wait_ms(3_600_000).with_min_bytes(1);
    let fetched = client.ask(&wait, 11).await;
    assert_eq!(fetched.responses[0].partitions[0].high_watermark, 1);
}

#[tokio::test]
async fn topics_are_created_when_they_are_used_unless_the_client_does_not_want_that() {
    let mut client = Client::new(&server());
    let asked = |topic: &str, may_create| {
        let topic = MetadataRequestTopic::default().with_name(Some(name(topic)));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        request.with_allow_auto_topic_creation(may_create)
    };
    assert_eq!(client.ask(&asked("t", false), 9).await.topics[0].error_code, 3);
    let created = client.ask(&asked("t", true), 12).await;
    assert_eq!((created.topics[0].error_code, created.topics[0].partitions.len()), (0, 1));
    assert_eq!((&*created.brokers[0].host, created.brokers[0].port), ("broker.example", 9092));
    assert_eq!(client.ask(&asked("t", false), 9).await.topics[0].error_code, 0);
    assert_eq!(client.ask(&asked("a/b", true), 9).await.topics[0].error_code, 17);
    // A monitor that reads the groups' positions there hears that it cannot, rather than that there are none.
    assert_eq!(client.ask(&asked("__consumer_offsets", true), 9).await.topics[0].error_code, 3);
}

#[tokio::test]
async fn a_producer_does_not_bring_back_a_topic_that_was_deleted() {
    let mut client = Client::new(&server());
    client.create("t", 3, &[]).await;
    let one = || batch(ANYONE, &[(1, None, "v")]);
    assert_eq!(client.produce_to_known("t", one()).await.error_code, 0);
    client.ask(&DeleteTopicsRequest::default().with_topic_names(vec![name("t")]), 3).await;
    let refused = client.produce_to_known("t", one()).await;
    assert_eq!(refused.error_code, ResponseError::UnknownTopicOrPartition.code());
    let topics = client.ask(&MetadataRequest::default().with_topics(None), 9).await.topics;
    assert_eq!(topics, []);
}

#[tokio::test]
async fn a_topic_gives_its_records_the_time_at_which_they_were_appended() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[("message.timestamp.type", "LogAppendTime")]).await;
    let produced = client.produce("t", batch(ANYONE, &[(1, None, "a"), (2, None, "b")])).await;
    assert!(produced.log_append_time_ms > 1_000_000_000_000);
    let (_, _, records) = client.fetch("t", 0).await;
    assert!(check(&records).unwrap().has_append_time);
    assert_eq!(list(&mut client, "t", 5).await, (produced.log_append_time_ms, 0));
}

#[tokio::test]
async fn a_compacted_topic_takes_records_with_keys_only() {
    let mut client = Client::new(&server());
    client.create("t", 1, &[("cleanup.policy", "compact")]).await;
    let keyless = batch(ANYONE, &[(1, Some("k"), "a"), (1, None, "b")]);
    let refused = client.produce("t", keyless).await;
    assert_eq!(refused.error_code, ResponseError::InvalidRecord.code());
    let places: Vec<_> = refused.record_errors.iter().map(|error| error.batch_index).collect();
    assert_eq!(places, [1], "which record has no key");
    assert_eq!(client.produce("t", batch(ANYONE, &[(1, Some(""), "a")])).await.error_code, 0);
}

#[tokio::test]
async fn nobody_clears_a_topic_that_is_only_compacted() {
    let mut client = Client::new(&server());
    let refused = (ResponseError::PolicyViolation.code(), -1);
    let topics = [("registry", "compact", refused), ("changes", "compact,delete", (0, 1))];
    for (topic, policy, answer) in topics {
        client.create(topic, 1, &[("cleanup.policy", policy)]).await;
        client.produce(topic, batch(ANYONE, &[(1, Some("k"), "v")])).await;
        assert_eq!(delete_records(&mut client, topic, -1).await, answer);
    }
}

#[tokio::test]
async fn records_go_by_size_by_age_and_when_they_are_deleted() {
    let mut broker = OnDisk::new();
    let long = "x".repeat(1_000);
    let one = |time| batch(ANYONE, &[(time, None, &long)]);
    let day_ms = 24 * 60 * 60 * 1_000;
    let now_ms = i64::try_from(straum_engine::system::now().time_ms).unwrap();
    let kept = ("retention.ms", "-1");
    let most_bytes = (10 * one(0).len()).to_string();
    broker.client.create("by-size", 1, &[("retention.bytes", &most_bytes), kept]).await;
    broker.client.create("stays", 1, &[kept]).await;
    broker.client.create("by-age", 1, &[("retention.ms", &day_ms.to_string())]).await;
    for n in 0..50 {
        broker.client.produce("by-size", one(n)).await;
        broker.client.produce("by-age", one(now_ms - 2 * day_ms + n * day_ms / 20)).await;
        broker.client.produce("stays", one(1)).await;
    }
    let mut retention = Retention::default();
    for _ in 0..2 {
        retention.enforce(&broker.server().broker).await.unwrap(); // The first look lets all stay.
    }
    let client = &mut broker.client;
    assert_eq!(list(client, "by-size", -2).await.1, 40);
    assert!((20..=21).contains(&list(client, "by-age", -2).await.1));
    assert_eq!(list(client, "stays", -2).await.1, 0);
    assert_eq!(client.fetch("by-size", 39).await.0, ResponseError::OffsetOutOfRange.code());

    assert_eq!(delete_records(client, "stays", 45).await, (0, 45));
    broker.restart().await;
    assert_eq!(list(&mut broker.client, "stays", -2).await.1, 45);
}

/// Retention first searches, and cuts later: meanwhile logs grow.
#[tokio::test]
async fn what_is_appended_while_old_records_are_removed_stays() {
    let server = server();
    let mut client = Client::new(&server);
    let old = || batch(ANYONE, &[(1, None, "old")]);
    client.create("a", 1_000, &[("retention.ms", "60000")]).await;
    client.create("b", 1, &[("retention.ms", "60000")]).await;
    let everywhere = (0..1_000).map(|partition| (partition, old())).collect();
    client.ask(&produce("a", everywhere), 9).await;
    client.produce("b", old()).await;
    let mut retention = Retention::default();
    retention.enforce(&server.broker).await.unwrap();
    let now_ms = i64::try_from(straum_engine::system::now().time_ms).unwrap();
    let append = async {
        while list(&mut client, "a", -2).await.1 == 0 {} // The topic that comes first is cut.
        client.produce("b", batch(ANYONE, &[(now_ms, None, "new")])).await.base_offset
    };
    let (retained, offset) = tokio::join!(retention.enforce(&server.broker), append);
    retained.unwrap();
    assert_eq!(offset, 1);
    assert_eq!(list(&mut client, "b", -2).await.1, 1, "an acknowledged record of now is gone");
}

/// A consumer fails for good at a batch with other records than its header announces. Kafka refuses each of these.
#[tokio::test]
async fn a_batch_whose_records_are_not_those_of_its_header_is_refused() {
    let mut client = Client::new(&server());
    let (times, two) = unpacked(&[(1, None, "a"), (1, None, "b")]);
    let cases = [
        ("fewer records than it says", packed(ANYONE, 3, times, 0, &two)),
        ("more records than it says", packed(ANYONE, 1, times, 0, &two)),
        ("2³¹ - 1 records and no byte", packed(ANYONE, 0x7fff_ffff, times, 0, b"")),
        ("no records", packed(ANYONE, 2, times, 0, &[0xff; 50])),
        ("no gzip", packed(ANYONE, 2, times, 1, &two)),
    ];
    for (what, batch) in cases {
        assert_ne!(client.produce("t", batch).await.error_code, 0, "{what}");
    }
}

/// As in Kafka: else a small request could have a response of any size.
#[tokio::test]
async fn what_is_asked_for_twice_in_a_request_is_answered_once() {
    let mut client = Client::new(&server());
    client.produce("t", batch(ANYONE, &[(1, None, "v")])).await;
    let topic = MetadataRequestTopic::default().with_name(Some(name("t")));
    let request = MetadataRequest::default().with_topics(Some(vec![topic; 100]));
    assert_eq!(client.ask(&request, 9).await.topics.len(), 1);

    let found = client.ask(&list_offsets("t", &[0; 100], 1), 7).await.topics.remove(0);
    let error = ResponseError::InvalidRequest.code();
    assert!(found.partitions.iter().all(|partition| partition.error_code == error));

    // librdkafka takes a response with more topics for broken.
    let [twice, once] =
        ["twice", "once"].map(|topic| CreatableTopic::default().with_name(name(topic)));
    let twice = twice.with_num_partitions(1);
    let all = vec![twice.clone(), once.with_num_partitions(1), twice];
    let created = client.ask(&CreateTopicsRequest::default().with_topics(all), 7).await.topics;
    let errors: Vec<_> = created.iter().map(|one| (&**one.name, one.error_code)).collect();
    assert_eq!(errors, [("once", 0), ("twice", error)]);
    let more = |topic| CreatePartitionsTopic::default().with_name(name(topic)).with_count(2);
    let more = CreatePartitionsRequest::default().with_topics(vec![more("once"), more("once")]);
    let created = client.ask(&more, 3).await.results;
    assert_eq!((created.len(), created[0].error_code), (1, error));
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("once"), name("once")]);
    let deleted = client.ask(&delete, 5).await.responses;
    assert_eq!((deleted.len(), deleted[0].error_code), (1, error));
}

/// Clients such as aiokafka take an empty message for an error.
#[tokio::test]
async fn where_nothing_went_wrong_there_is_no_message() {
    let mut client = Client::new(&server());
    let topic = CreatableTopic::default().with_name(name("t")).with_num_partitions(1);
    let request = CreateTopicsRequest::default().with_topics(vec![topic]);
    let created = client.ask(&request, 7).await.topics.remove(0);
    assert_eq!((created.error_code, created.error_message), (0, None));
    let refused = client.ask(&request, 7).await.topics.remove(0);
    assert_eq!(refused.configs, Some(Vec::new()), "of a topic that was not created");

    let topic = AlterConfigsResource::default().with_resource_type(2).with_resource_name(text("t"));
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![topic]);
    let altered = client.ask(&request, 1).await.responses.remove(0);
    assert_eq!((altered.error_code, altered.error_message), (0, None));
}
