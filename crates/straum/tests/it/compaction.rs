//! Compacted topics as clients see them. The tests trigger compaction passes and advance the clock
//! explicitly.

use std::collections::BTreeMap;
use std::env;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::FetchRequest;
use straum_broker::api::server::ServerState;
use straum_broker::background::cleaner::compaction::Compactor;
use straum_broker::background::cleaner::retention::RetentionEnforcer;
use straum_broker::broker::Broker;
use straum_engine::{COMPACTED_PREFIX, ReadBudget, system};
use straum_protocol::batch::read_header;

use crate::common::{
    Client, ConfigResource, ListedOffset, MAX_TIMESTAMP, NON_IDEMPOTENT, OnDiskBroker,
    ProducerFields, batch, compressed_batch, decode_fetched, fetch_request, iter_batches,
    keyed_record, partition_log_name,
};

pub(crate) const DAY_MS: u64 = 86_400_000;

/// Configs for a topic that is compacted as soon as it has new records.
pub(crate) const COMPACTED: [(&str, &str); 2] =
    [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1")];

pub(crate) fn new_compactor(server: &Arc<ServerState>) -> Compactor {
    Compactor::new(server.broker.clone(), server.metrics.clone(), env::temp_dir())
}

/// Advances the broker's clock.
pub(crate) async fn advance_time(server: &Arc<ServerState>, elapsed_ms: u64) {
    server.broker.advance_time(elapsed_ms).await.unwrap();
}

/// Advances the clock, then compacts every partition that is due.
pub(crate) async fn advance_and_compact(broker: &OnDiskBroker, elapsed_ms: u64) {
    advance_time(broker.server(), elapsed_ms).await;
    new_compactor(broker.server()).compact_due_partitions().await.unwrap();
}

/// Returns the number of compacted prefixes in the journal, and how many of them are installed in a
/// log.
pub(crate) async fn count_prefixes(server: &Arc<ServerState>) -> (usize, usize) {
    let count = |broker: &Broker| {
        let engine = broker.engine();
        let logs: Vec<_> = engine
            .log_names()
            .filter_map(|name| Some(name.split_once(COMPACTED_PREFIX)?.0))
            .collect();
        (logs.len(), logs.iter().filter(|log| engine.compacted_prefix(log).is_some()).count())
    };
    server.broker.read(count).await.unwrap()
}

/// Returns the metrics line that counts the bytes read by compaction.
pub(crate) fn compaction_bytes_read_metric(server: &ServerState) -> String {
    let text = server.metrics.to_open_metrics();
    let line = text.lines().find(|line| line.starts_with("straum_compaction_read_bytes_total"));
    line.unwrap().to_owned()
}

#[tokio::test]
async fn consumer_reaches_log_end_when_last_record_is_expired_tombstone() {
    let mut broker = OnDiskBroker::new();
    let configs = [COMPACTED[0], COMPACTED[1], ("delete.retention.ms", "0")];
    broker.client.create_topic("t", 1, &configs).await;
    broker.client.produce_keyed("t", &[("a", Some("1")), ("b", Some("2")), ("b", None)]).await;
    advance_and_compact(&broker, DAY_MS).await;
    assert_eq!(broker.client.read_all("t").await.len(), 2);
    for _ in 0..2 {
        broker.restart().await;
        advance_and_compact(&broker, 2 * DAY_MS).await;
        assert_eq!(broker.client.read_all("t").await, [keyed_record(0, "a", Some("1"))]);
    }
    let waiting = fetch_request("t", &[0], 1).with_min_bytes(1).with_max_wait_ms(60_000);
    let mut consumer = Client::new(broker.server());
    let response = tokio::time::timeout(Duration::from_millis(50), consumer.call(&waiting, 11));
    assert!(response.await.is_err(), "the empty batch alone must not end the wait");
    broker.client.produce_keyed("t", &[("a", None)]).await;
    let fetched = broker.client.fetch("t", 1).await.records;
    assert_eq!(decode_fetched(&fetched)[0].offset, 3, "the empty batch is skipped");
    for _ in 0..2 {
        advance_and_compact(&broker, DAY_MS).await;
    }
    assert_eq!(broker.client.read_all("t").await, []);
    assert_eq!(broker.client.list_offset("t", MAX_TIMESTAMP).await, ListedOffset::NONE);
}

#[tokio::test]
async fn cold_key_expires_although_hot_key_is_written() {
    let mut broker = OnDiskBroker::new();
    let configs = [("cleanup.policy", "compact,delete"), COMPACTED[1]];
    broker.client.create_topic("t", 1, &configs).await;
    for (age_days, key) in [(8, "cold"), (1, "hot"), (0, "hot")] {
        let time_ms = (system::now().time_ms - age_days * DAY_MS).cast_signed();
        broker.client.produce("t", batch(NON_IDEMPOTENT, &[(time_ms, Some(key), "v")])).await;
    }
    advance_and_compact(&broker, 1).await;
    let mut retention = RetentionEnforcer::default();
    for _ in 0..2 {
        retention.enforce(&broker.server().broker).await.unwrap();
    }
    assert_eq!(broker.client.earliest_offset("t").await, 1);
    assert_eq!(broker.client.read_from("t", 1).await.len(), 1);
}

#[tokio::test]
async fn timestamps_cannot_make_compaction_write_a_batch_per_record() {
    let mut broker = OnDiskBroker::new();
    let configs = [("cleanup.policy", "compact,delete"), COMPACTED[1]];
    broker.client.create_topic("t", 1, &configs).await;
    let keys: Vec<_> = (0..200_u64).map(|days| (200 - days, days.to_string())).collect();
    let time_ms = |age_days: &u64| (system::now().time_ms - age_days * DAY_MS).cast_signed();
    let records: Vec<_> = keys.iter().map(|(age, key)| (time_ms(age), Some(&**key), "v")).collect();
    broker.client.produce("t", batch(NON_IDEMPOTENT, &records)).await;
    advance_and_compact(&broker, 1).await;
    let fetched = broker.client.fetch("t", 0).await.records;
    assert_eq!(decode_fetched(&fetched).len(), 200);
    assert!((2..=10).contains(&iter_batches(&fetched).count()));
}

#[tokio::test]
async fn merged_record_without_timestamp_keeps_its_append_time() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    broker.client.produce("t", batch(NON_IDEMPOTENT, &[(-1, Some("old"), "v")])).await;
    advance_and_compact(&broker, DAY_MS).await;
    let appended_ms = broker.server().broker.read(|broker| broker.now().time_ms).await.unwrap();
    broker.client.produce("t", batch(NON_IDEMPOTENT, &[(-1, Some("young"), "v")])).await;
    advance_and_compact(&broker, DAY_MS).await;
    assert_eq!(iter_batches(&broker.client.fetch("t", 0).await.records).count(), 1);
    assert_ne!(broker.client.list_offset("t", appended_ms.cast_signed()).await.offset, -1);

    broker.client.produce("t", batch(NON_IDEMPOTENT, &[(9, Some("timed"), "v")])).await;
    advance_and_compact(&broker, 2 * DAY_MS).await;
    let fetched = broker.client.fetch("t", 0).await.records;
    assert_eq!(iter_batches(&fetched).count(), 2, "a batch is indexed by one kind of time");
}

/// Covers kafkajs#562, kafkajs#1072, brod#263 and krafka#43.
#[tokio::test]
async fn fetch_from_compacted_offset_returns_next_record() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    let long = "x".repeat(9_000);
    for n in 0..20_u64 {
        let repeated_key = format!("{}", n % 3);
        let unique_key = format!("whole {n}");
        let value = if n % 7 == 0 { &long } else { "short" };
        broker
            .client
            .produce_keyed("t", &[("a", Some("1")), (&repeated_key, Some("2")), ("a", None)])
            .await;
        broker.client.produce_keyed("t", &[(&unique_key, Some(value))]).await;
    }
    advance_and_compact(&broker, 1).await;
    let records = broker.client.read_from("t", 0).await;
    assert_eq!(records.len(), 20 + 3 + 1);
    for from in 0..80 {
        let rest = records.iter().filter(|record| record.offset >= from).cloned();
        assert_eq!(broker.client.read_from("t", from).await, rest.collect::<Vec<_>>());
    }
}

/// Covers KAFKA-4529.
#[tokio::test]
async fn tombstone_expires_after_one_day_without_resurrecting_older_values() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    broker
        .client
        .produce_keyed("t", &[("k", Some("old")), ("k", Some("newer")), ("k", None)])
        .await;
    let mut absent_hours = 0;
    let mut elapsed_ms = 0;
    for hour in 0..30 {
        let client = &mut broker.client;
        let next = client.produce_keyed("t", &[("hour", Some("starts"))]).await.cast_unsigned();
        let deleted: Vec<_> =
            client.read_all("t").await.into_iter().filter(|record| record.key == "k").collect();
        if hour > 0 {
            let has_tombstone = deleted == [keyed_record(2, "k", None)];
            assert!(has_tombstone || hour > 24 && deleted.is_empty(), "{hour} {deleted:?}");
            absent_hours += u32::from(!has_tombstone);
        }
        advance_and_compact(&broker, elapsed_ms + DAY_MS / 24).await;
        elapsed_ms = 0;
        if hour % 9 == 0 {
            broker.restart().await; // Resets the broker's clock to real time.
            elapsed_ms = DAY_MS / 24 * (hour + 1);
        }
        assert_eq!(broker.client.read_all("t").await.last().unwrap().offset, next);
    }
    assert!(absent_hours > 0, "the tombstone must eventually be deleted");
}

#[tokio::test]
async fn highest_offset_wins_regardless_of_timestamp() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    for (time, value) in [(9_000, "first"), (10, "second")] {
        broker.client.produce("t", batch(NON_IDEMPOTENT, &[(time, Some("k"), value)])).await;
    }
    advance_and_compact(&broker, 1).await;
    assert_eq!(broker.client.read_all("t").await, [keyed_record(1, "k", Some("second"))]);
}

#[tokio::test]
async fn md5_collisions_stay_distinct_and_empty_key_is_compacted() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    let key_a = "TEXTCOLLBYfGiJUETHQ4hAcKSMd5zYpgqf1YRDhkmxHkhPWptrkoyz28wnI9V0aHeAuaKnak";
    let key_b = "TEXTCOLLBYfGiJUETHQ4hEcKSMd5zYpgqf1YRDhkmxHkhPWptrkoyz28wnI9V0aHeAuaKnak";
    let written = [(key_a, Some("1")), (key_b, Some("2")), ("", Some("3")), ("", Some("4"))];
    broker.client.produce_keyed("t", &written).await;
    advance_and_compact(&broker, 1).await;
    let retained = [
        keyed_record(0, key_a, Some("1")),
        keyed_record(1, key_b, Some("2")),
        keyed_record(3, "", Some("4")),
    ];
    assert_eq!(broker.client.read_all("t").await, retained);
}

#[tokio::test]
async fn null_key_records_are_scanned_once_and_deleted_when_a_keyed_record_follows() {
    let mut broker = OnDiskBroker::new();
    let client = &mut broker.client;
    client.create_topic("t", 1, &[]).await;
    client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "a"), (2, None, "b")])).await;
    for (config, value) in COMPACTED {
        client.set_config(ConfigResource::Topic("t"), config, value).await;
    }
    let mut compactor = new_compactor(broker.server());
    compactor.compact_due_partitions().await.unwrap();
    let read_before = compaction_bytes_read_metric(broker.server());
    assert!(!read_before.ends_with(" 0"), "{read_before}");
    compactor.compact_due_partitions().await.unwrap();
    assert_eq!(compaction_bytes_read_metric(broker.server()), read_before);
    assert_eq!(broker.client.read_all("t").await.len(), 2);
    broker.client.produce_keyed("t", &[("k", Some("v"))]).await;
    advance_and_compact(&broker, 1).await;
    assert_eq!(broker.client.read_all("t").await, [keyed_record(2, "k", Some("v"))]);
}

#[tokio::test]
async fn retry_of_compacted_batch_returns_original_offset() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    let sequenced_batch =
        |sequence| batch(ProducerFields::first_epoch(7, sequence), &[(1, Some("k"), "v")]);
    for sequence in 0..3 {
        broker.client.produce("t", sequenced_batch(sequence)).await;
    }
    advance_and_compact(&broker, 1).await;
    assert_eq!(broker.client.read_all("t").await.len(), 1);
    for (sequence, offset) in [(1, 1), (2, 2), (3, 3)] {
        let produced = broker.client.produce("t", sequenced_batch(sequence)).await;
        assert_eq!((produced.error_code, produced.base_offset), (0, offset));
    }
}

#[tokio::test]
async fn pending_read_survives_prefix_replacement() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    let value = "x".repeat(3_000);
    for n in 0..30 {
        broker.client.produce_keyed("t", &[(&format!("{}", n % 20), Some(&value))]).await;
    }
    advance_and_compact(&broker, 1).await;
    let log = partition_log_name(broker.server(), "t");
    let plan = move |broker: &Broker| {
        broker.engine().read(&log, 0, 1 << 20, &mut ReadBudget::new(1 << 20, 0)).unwrap()
    };
    let pending_read = broker.server().broker.read(plan).await.unwrap();
    for n in 0..5 {
        broker.client.produce_keyed("t", &[(&format!("{n}"), Some(&value))]).await;
        advance_and_compact(&broker, 1).await;
    }
    assert!(pending_read.fetch().unwrap().iter().count() > 0);
    assert_eq!(count_prefixes(broker.server()).await, (1, 1));
}

#[tokio::test]
async fn compaction_runs_alongside_retention_and_prefix_counts_toward_retention_bytes() {
    let mut broker = OnDiskBroker::with_segment_bytes(256 * 1024);
    let [_, max_lag] = COMPACTED;
    let limits = [("retention.bytes", "100000"), ("retention.ms", "-1")];
    let configs = [("cleanup.policy", "compact,delete"), max_lag, limits[0], limits[1]];
    broker.client.create_topic("t", 1, &configs).await;
    let value = "x".repeat(9_000);
    let mut retention = RetentionEnforcer::default();
    for n in 0..30 {
        broker.client.produce_keyed("t", &[(&format!("{n}"), Some(&value))]).await;
        retention.enforce(&broker.server().broker).await.unwrap();
        advance_and_compact(&broker, 10_000).await;
        assert_eq!(count_prefixes(broker.server()).await, (1, 1), "{n}");
    }
    let start = broker.client.earliest_offset("t").await.cast_unsigned();
    assert!((17..=19).contains(&start), "{start}");
    let retained = broker.client.read_from("t", start).await;
    assert!(retained.iter().map(|record| record.offset).eq(start..30));
}

#[tokio::test]
#[ignore = "slow"]
async fn retention_bytes_is_still_enforced_after_the_compacted_prefix_has_shrunk() {
    let mut broker = OnDiskBroker::with_segment_bytes(256 * 1024);
    let configs = [("cleanup.policy", "compact,delete"), COMPACTED[1], ("retention.ms", "-1")];
    broker.client.create_topic("t", 1, &configs).await;
    let value = "x".repeat(9_000);
    let mut retention = RetentionEnforcer::default();
    for n in 0..40 {
        broker.client.produce_keyed("t", &[(&format!("{n}"), Some(&value))]).await;
        if n == 30 {
            broker.client.set_config(ConfigResource::Topic("t"), "retention.bytes", "30000").await;
        }
        advance_and_compact(&broker, 10_000).await;
        for _ in 0..3 {
            retention.enforce(&broker.server().broker).await.unwrap();
        }
    }
    let start = broker.client.earliest_offset("t").await;
    assert!((34..=37).contains(&start), "{start}");
}

#[tokio::test]
async fn timestamp_lookups_return_only_retained_records() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    for (time, key) in [(100, "a"), (900, "b"), (300, "c"), (400, "b"), (350, "d")] {
        broker.client.produce("t", batch(NON_IDEMPOTENT, &[(time, Some(key), "v")])).await;
    }
    assert_eq!(
        broker.client.list_offset("t", MAX_TIMESTAMP).await,
        ListedOffset { timestamp: 900, offset: 1 }
    );
    advance_and_compact(&broker, 1).await;
    for (time, expected) in [
        (0, ListedOffset { timestamp: 100, offset: 0 }),
        (101, ListedOffset { timestamp: 300, offset: 2 }),
        (301, ListedOffset { timestamp: 400, offset: 3 }),
        (401, ListedOffset::NONE),
    ] {
        assert_eq!(broker.client.list_offset("t", time).await, expected);
    }
    assert_eq!(
        broker.client.list_offset("t", MAX_TIMESTAMP).await,
        ListedOffset { timestamp: 400, offset: 3 }
    );
    assert_eq!(broker.client.earliest_offset("t").await, 0);
}

#[tokio::test]
async fn rewritten_batches_keep_codec_and_may_exceed_max_message_bytes() {
    let mut broker = OnDiskBroker::new();
    for codec in 0..5 {
        let topic = format!("t{codec}");
        let small = [COMPACTED[0], COMPACTED[1], ("max.message.bytes", "300")];
        broker.client.create_topic(&topic, 1, &small).await;
        for n in 0..40 {
            let key = format!("{}", n % 30);
            let value = format!("{}", n * 7_919).repeat(9);
            let records = [(n, Some("k"), Some("v")), (n, Some(&*key), Some(&*value))];
            let produced = broker.client.produce(&topic, compressed_batch(codec, &records)).await;
            assert_eq!(produced.error_code, 0, "{produced:?}");
        }
    }
    advance_and_compact(&broker, 1).await;
    broker.restart().await;
    for codec in 0..5 {
        let topic = format!("t{codec}");
        let mut request: FetchRequest = fetch_request(&topic, &[0], 0);
        request.max_bytes = 1;
        let fetched = broker.client.call(&request, 11).await;
        let records = fetched.responses[0].partitions[0].records.clone().unwrap();
        let first = iter_batches(&records).next().unwrap();
        assert!(first.len() > 300 && read_header(first).unwrap().compression == codec);
        let retained = broker.client.read_all(&topic).await;
        assert_eq!(retained.len(), 31);
        let last: BTreeMap<_, _> =
            retained.into_iter().map(|record| (record.key, record.value)).collect();
        assert_eq!(last["9"], Some(format!("{}", 39 * 7_919).repeat(9)));
    }
}
