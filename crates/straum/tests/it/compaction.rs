//! Stories of compacted topics, told by their clients. Passes run when a test wants them, and time passes at once.

use std::collections::BTreeMap;
use std::env;
use std::sync::Arc;

use kafka_protocol::messages::FetchRequest;
use straum::api::server::Server;
use straum::broker::Broker;
use straum::cleaner::compaction::Compaction;
use straum::cleaner::retention::Retention;
use straum::protocol::batch::read_header;
use straum_engine::{Budget, COPIES};

use crate::common::{
    ANYONE, Client, Found, OnDisk, batch, batches, compressed, fetch, log_of, records_of,
};
use crate::configs::{TOPIC, alter};
use crate::stories::list;

pub(crate) const DAY_MS: u64 = 86_400_000;

/// Configurations of a topic that is compacted as soon as there is anything new.
pub(crate) const COMPACTED: [(&str, &str); 2] =
    [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1")];

pub(crate) fn compaction(server: &Arc<Server>) -> Compaction {
    Compaction::new(server.broker.clone(), server.metrics.clone(), env::temp_dir())
}

/// Lets time pass on a broker's clock.
pub(crate) async fn pass_time(server: &Arc<Server>, passed_ms: u64) {
    server.broker.advance_time(passed_ms).await.unwrap();
}

/// Lets time pass, and then compacts all that is due.
pub(crate) async fn compact_after(broker: &OnDisk, passed_ms: u64) {
    pass_time(broker.server(), passed_ms).await;
    compaction(broker.server()).compact().await.unwrap();
}

/// Appends a batch of records with these keys and values.
pub(crate) async fn write(
    client: &mut Client,
    topic: &str,
    records: &[(&str, Option<&str>)],
) -> i64 {
    let records: Vec<_> = records.iter().map(|(key, value)| (5, Some(*key), *value)).collect();
    let produced = client.produce(topic, compressed(0, &records)).await;
    assert_eq!(produced.error_code, 0);
    produced.base_offset
}

/// Reads partition 0 from an offset to the end, as a consumer does. It goes on behind the last offset of each batch.
pub(crate) async fn read_from(client: &mut Client, topic: &str, offset: u64) -> Found {
    let (mut all, mut next) = (Found::new(), offset);
    loop {
        let (error, end, records) = client.fetch(topic, next.cast_signed()).await;
        assert_eq!(error, 0);
        if next == end.cast_unsigned() {
            return all;
        }
        let last = batches(&records).last().unwrap();
        let [base, delta] = [0..8, 23..27]
            .map(|place| last[place].iter().fold(0, |number, byte| number << 8 | u64::from(*byte)));
        all.extend(records_of(&records).into_iter().filter(|(offset, _)| *offset >= next));
        next = base + delta + 1;
    }
}

/// The offsets, keys and values that a consumer reads.
pub(crate) async fn read(client: &mut Client, topic: &str) -> Vec<(u64, String, Option<String>)> {
    let all = read_from(client, topic, 0).await.into_iter();
    all.map(|(offset, (_, key, value))| (offset, key.unwrap_or_default(), value)).collect()
}

pub(crate) fn found(offset: u64, key: &str, value: Option<&str>) -> (u64, String, Option<String>) {
    (offset, key.into(), value.map(str::to_owned))
}

/// The copies in the journal, and how many of them a log has.
pub(crate) async fn copies(server: &Arc<Server>) -> (usize, usize) {
    let count = |broker: &Broker| {
        let journal = broker.engine();
        let all: Vec<_> =
            journal.keys().filter_map(|key| Some(key.split_once(COPIES)?.0)).collect();
        (all.len(), all.iter().filter(|log| journal.copies(log).is_some()).count())
    };
    server.broker.read(count).await.unwrap()
}

pub(crate) fn read_bytes(server: &Server) -> String {
    let text = server.metrics.text();
    let line = text.lines().find(|line| line.starts_with("straum_compaction_read_bytes_total"));
    line.unwrap().to_owned()
}

#[tokio::test]
async fn a_consumer_gets_to_the_end_also_if_the_newest_record_deletes_a_key_that_is_long_gone() {
    let mut broker = OnDisk::new();
    let configs = [COMPACTED[0], COMPACTED[1], ("delete.retention.ms", "0")];
    broker.client.create("t", 1, &configs).await;
    write(&mut broker.client, "t", &[("a", Some("1")), ("b", Some("2")), ("b", None)]).await;
    for _ in 0..3 {
        compact_after(&broker, DAY_MS).await;
        assert_eq!(
            read(&mut broker.client, "t").await,
            [found(0, "a", Some("1")), found(2, "b", None)]
        );
        broker.restart().await;
    }
    write(&mut broker.client, "t", &[("a", Some("3"))]).await;
    compact_after(&broker, DAY_MS).await;
    assert_eq!(read(&mut broker.client, "t").await, [found(3, "a", Some("3"))]);
}

/// kafkajs#562 and #1072, brod#263, krafka#43.
#[tokio::test]
async fn from_each_offset_that_was_compacted_away_a_consumer_goes_on_with_the_next_record() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    let long = "x".repeat(9_000);
    for n in 0..20_u64 {
        let (odd, whole) = (format!("{}", n % 3), format!("whole {n}"));
        let value = if n % 7 == 0 { &long } else { "short" };
        write(&mut broker.client, "t", &[("a", Some("1")), (&odd, Some("2")), ("a", None)]).await;
        write(&mut broker.client, "t", &[(&whole, Some(value))]).await;
    }
    compact_after(&broker, 1).await;
    let all = read_from(&mut broker.client, "t", 0).await;
    assert_eq!(all.len(), 20 + 3 + 1);
    for from in 0..80 {
        let rest = all.iter().filter(|(offset, _)| *offset >= from).cloned();
        assert_eq!(read_from(&mut broker.client, "t", from).await, rest.collect::<Found>());
    }
}

/// KAFKA-4529.
#[tokio::test]
async fn a_deleted_key_is_seen_for_a_day_and_then_goes_and_no_older_value_comes_back() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    write(&mut broker.client, "t", &[("k", Some("old")), ("k", Some("newer")), ("k", None)]).await;
    let (mut gone, mut passed_ms) = (0, 0);
    for hour in 0..30 {
        let client = &mut broker.client;
        let next = write(client, "t", &[("hour", Some("begins"))]).await.cast_unsigned();
        let deleted: Vec<_> =
            read(client, "t").await.into_iter().filter(|(_, key, _)| key == "k").collect();
        if hour > 0 {
            let is_there = deleted == [found(2, "k", None)];
            assert!(is_there || hour > 24 && deleted.is_empty(), "{hour} {deleted:?}");
            gone += u32::from(!is_there);
        }
        compact_after(&broker, passed_ms + DAY_MS / 24).await;
        passed_ms = 0;
        if hour % 9 == 0 {
            broker.restart().await; // It goes by the clock again.
            passed_ms = DAY_MS / 24 * (hour + 1);
        }
        assert_eq!(read(&mut broker.client, "t").await.last().unwrap().0, next);
    }
    assert!(gone > 0, "it goes at last");
}

#[tokio::test]
async fn of_two_records_with_one_key_the_later_one_stays_whatever_their_times_say() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    for (time, value) in [(9_000, "first"), (10, "second")] {
        broker.client.produce("t", batch(ANYONE, &[(time, Some("k"), value)])).await;
    }
    compact_after(&broker, 1).await;
    assert_eq!(read(&mut broker.client, "t").await, [found(1, "k", Some("second"))]);
}

#[tokio::test]
async fn keys_with_the_same_md5_are_two_and_an_empty_key_is_one() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    let one = "TEXTCOLLBYfGiJUETHQ4hAcKSMd5zYpgqf1YRDhkmxHkhPWptrkoyz28wnI9V0aHeAuaKnak";
    let other = "TEXTCOLLBYfGiJUETHQ4hEcKSMd5zYpgqf1YRDhkmxHkhPWptrkoyz28wnI9V0aHeAuaKnak";
    let written = [(one, Some("1")), (other, Some("2")), ("", Some("3")), ("", Some("4"))];
    write(&mut broker.client, "t", &written).await;
    compact_after(&broker, 1).await;
    let left = [found(0, one, Some("1")), found(1, other, Some("2")), found(3, "", Some("4"))];
    assert_eq!(read(&mut broker.client, "t").await, left);
}

#[tokio::test]
async fn records_without_a_key_go_with_the_first_pass_that_keeps_another_and_are_looked_at_once() {
    let mut broker = OnDisk::new();
    let client = &mut broker.client;
    client.create("t", 1, &[]).await;
    client.produce("t", batch(ANYONE, &[(1, None, "a"), (2, None, "b")])).await;
    for (config, value) in COMPACTED {
        alter(client, (TOPIC, "t"), config, Some(value)).await;
    }
    let mut compaction = compaction(broker.server());
    compaction.compact().await.unwrap();
    let read_before = read_bytes(broker.server());
    assert!(!read_before.ends_with(" 0"), "{read_before}");
    compaction.compact().await.unwrap();
    assert_eq!(read_bytes(broker.server()), read_before);
    assert_eq!(read(&mut broker.client, "t").await.len(), 2);
    write(&mut broker.client, "t", &[("k", Some("v"))]).await;
    compact_after(&broker, 1).await;
    assert_eq!(read(&mut broker.client, "t").await, [found(2, "k", Some("v"))]);
}

#[tokio::test]
async fn a_producer_that_repeats_what_was_compacted_away_is_told_the_old_offset_and_goes_on() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    let numbered = |sequence| batch((7, 0, sequence), &[(1, Some("k"), "v")]);
    for sequence in 0..3 {
        broker.client.produce("t", numbered(sequence)).await;
    }
    compact_after(&broker, 1).await;
    assert_eq!(read(&mut broker.client, "t").await.len(), 1);
    for (sequence, offset) in [(1, 1), (2, 2), (3, 3)] {
        let produced = broker.client.produce("t", numbered(sequence)).await;
        assert_eq!((produced.error_code, produced.base_offset), (0, offset));
    }
}

#[tokio::test]
async fn whoever_reads_copies_that_are_replaced_reads_on() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    let value = "x".repeat(3_000);
    for n in 0..30 {
        write(&mut broker.client, "t", &[(&format!("{}", n % 20), Some(&value))]).await;
    }
    compact_after(&broker, 1).await;
    let log = log_of(broker.server(), "t");
    let plan = move |broker: &Broker| {
        broker.engine().read(&log, 0, 1 << 20, &mut Budget::new(1 << 20, 0)).unwrap()
    };
    let begun = broker.server().broker.read(plan).await.unwrap();
    for n in 0..5 {
        write(&mut broker.client, "t", &[(&format!("{n}"), Some(&value))]).await;
        compact_after(&broker, 1).await;
    }
    assert!(begun.fetch().unwrap().iter().count() > 0);
    assert_eq!(copies(broker.server()).await, (1, 1));
}

#[tokio::test]
async fn each_pass_counts_while_retention_cuts_the_log_and_the_copies_count_as_its_bytes() {
    let mut broker = OnDisk::with_segments(256 * 1024);
    let [_, max_lag] = COMPACTED;
    let kept = [("retention.bytes", "100000"), ("retention.ms", "-1")];
    let configs = [("cleanup.policy", "compact,delete"), max_lag, kept[0], kept[1]];
    broker.client.create("t", 1, &configs).await;
    let (value, mut retention) = ("x".repeat(9_000), Retention::default());
    for n in 0..30 {
        write(&mut broker.client, "t", &[(&format!("{n}"), Some(&value))]).await;
        retention.enforce(&broker.server().broker).await.unwrap();
        compact_after(&broker, 10_000).await;
        assert_eq!(copies(broker.server()).await, (1, 1), "{n}");
    }
    let start = list(&mut broker.client, "t", -2).await.1.cast_unsigned();
    assert!((17..=19).contains(&start), "{start}");
    let left = read_from(&mut broker.client, "t", start).await;
    assert!(left.iter().map(|record| record.0).eq(start..30));
}

#[tokio::test]
async fn records_are_found_by_their_time_in_copies_and_the_latest_is_one_that_is_there() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    for (time, key) in [(100, "a"), (900, "b"), (300, "c"), (400, "b"), (350, "d")] {
        broker.client.produce("t", batch(ANYONE, &[(time, Some(key), "v")])).await;
    }
    assert_eq!(list(&mut broker.client, "t", -3).await, (900, 1));
    compact_after(&broker, 1).await;
    for (time, found) in [(0, (100, 0)), (101, (300, 2)), (301, (400, 3)), (401, (-1, -1))] {
        assert_eq!(list(&mut broker.client, "t", time).await, found);
    }
    assert_eq!(list(&mut broker.client, "t", -3).await, (400, 3));
    assert_eq!(list(&mut broker.client, "t", -2).await.1, 0);
}

#[tokio::test]
async fn batches_keep_their_codec_and_are_served_also_if_they_have_grown() {
    let mut broker = OnDisk::new();
    for codec in 0..5 {
        let topic = format!("t{codec}");
        let small = [COMPACTED[0], COMPACTED[1], ("max.message.bytes", "300")];
        broker.client.create(&topic, 1, &small).await;
        for n in 0..40 {
            let (key, value) = (format!("{}", n % 30), format!("{}", n * 7_919).repeat(9));
            let records = [(n, Some("k"), Some("v")), (n, Some(&*key), Some(&*value))];
            let produced = broker.client.produce(&topic, compressed(codec, &records)).await;
            assert_eq!(produced.error_code, 0, "{produced:?}");
        }
    }
    compact_after(&broker, 1).await;
    broker.restart().await;
    for codec in 0..5 {
        let topic = format!("t{codec}");
        let mut asked: FetchRequest = fetch(&topic, &[0], 0);
        asked.max_bytes = 1;
        let fetched = broker.client.ask(&asked, 11).await;
        let records = fetched.responses[0].partitions[0].records.clone().unwrap();
        let first = batches(&records).next().unwrap();
        assert!(first.len() > 300 && read_header(first).unwrap().compression == codec);
        let all = read(&mut broker.client, &topic).await;
        assert_eq!(all.len(), 31);
        let last: BTreeMap<_, _> = all.into_iter().map(|(_, key, value)| (key, value)).collect();
        assert_eq!(last["9"], Some(format!("{}", 39 * 7_919).repeat(9)));
    }
}
