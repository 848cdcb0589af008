//! Stories of when partitions are compacted, and of what happens to them meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kafka_protocol::messages::DeleteTopicsRequest;
use straum::api::server::Server;
use straum_engine::{Append, COPIES, Command};

use crate::common::{ANYONE, OnDisk, batch, batches, log_of, name, packed, records_of};
use crate::compaction::{
    COMPACTED, DAY_MS, compact_after, compaction, copies, found, pass_time, read, read_bytes,
    read_from, write,
};
use crate::configs::{BROKER, TOPIC, alter};
use crate::shared::{Running, coordinator_first, story};
use crate::stories::{delete_records, list};

/// The time on the broker's clock, in milliseconds since 1970, as records have it.
async fn now_ms(server: &Arc<Server>) -> i64 {
    server.broker.read(|broker| broker.now().time_ms).await.unwrap().cast_signed()
}

/// Appends a record to a log without a Produce request's validation.
async fn append(server: &Server, record: Append<'_>) {
    server.broker.propose(Command::Append(record).into()).await.unwrap();
}

/// A broker with twenty records of ten keys, and a client in the midst of a slow pass over them: it reads less than they have each
/// second, and goes on when it is told so.
struct SlowPass {
    broker: OnDisk,
    pass: tokio::task::JoinHandle<()>,
}

const SLOW: &str = "log.cleaner.io.max.bytes.per.second";

impl SlowPass {
    async fn begin(policy: &str) -> Self {
        let mut broker = OnDisk::new();
        broker.client.create("t", 1, &[("cleanup.policy", policy), COMPACTED[1]]).await;
        for n in 0..20 {
            write(&mut broker.client, "t", &[(&format!("{}", n % 10), Some(&format!("{n}")))])
                .await;
        }
        alter(&mut broker.client, (BROKER, ""), SLOW, Some("9000")).await;
        let server = Arc::clone(broker.server());
        let mut compaction = compaction(&server);
        let pass = tokio::spawn(async move { compaction.compact().await.unwrap() });
        while read_bytes(&server).ends_with(" 0") {
            tokio::task::yield_now().await;
        }
        Self { broker, pass }
    }

    /// Waits for the end of the pass.
    async fn end(self) -> OnDisk {
        self.pass.await.unwrap();
        let (all, counted) = copies(self.broker.server()).await;
        assert_eq!(all, counted, "no copies are left that do not count");
        self.broker
    }
}

#[tokio::test]
async fn a_topic_that_is_created_anew_during_a_pass_has_only_its_own_records() {
    let mut slow = SlowPass::begin("compact").await;
    let client = &mut slow.broker.client;
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]);
    assert_eq!(client.ask(&delete, 3).await.responses[0].error_code, 0);
    client.create("t", 1, &COMPACTED).await;
    for n in 0..30 {
        write(client, "t", &[(&format!("{n}"), Some("new"))]).await;
    }
    let mut broker = slow.end().await;
    let all = read(&mut broker.client, "t").await;
    assert!(all.len() == 30 && all.iter().all(|record| record.2.as_deref() == Some("new")));
}

#[tokio::test]
async fn records_that_are_deleted_during_a_pass_do_not_come_back() {
    for before in [13, 20] {
        let mut slow = SlowPass::begin("compact,delete").await;
        assert_eq!(delete_records(&mut slow.broker.client, "t", before).await, (0, before));
        let mut broker = slow.end().await;
        assert_eq!(list(&mut broker.client, "t", -2).await.1, before);
        let left = read_from(&mut broker.client, "t", before.cast_unsigned()).await;
        assert!(left.iter().map(|record| record.0).eq(before.cast_unsigned()..20));
    }
}

#[tokio::test]
async fn a_pass_ends_when_its_topic_is_not_compacted_any_more() {
    let mut slow = SlowPass::begin("compact").await;
    alter(&mut slow.broker.client, (TOPIC, "t"), "cleanup.policy", Some("delete")).await;
    let mut broker = slow.end().await;
    assert_eq!(read(&mut broker.client, "t").await.len(), 20);
    compact_after(&broker, DAY_MS).await;
    assert_eq!(read(&mut broker.client, "t").await.len(), 20);
}

/// The room on a disk that gets full.
static FREE_BYTES: AtomicU64 = AtomicU64::new(100);

#[tokio::test]
async fn a_pass_leaves_room_on_the_disk_for_producers_and_is_tried_again_when_there_is_some() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    write(&mut broker.client, "t", &[("k", Some("1")), ("k", Some("2"))]).await;
    let mut short = compaction(broker.server());
    short.free_bytes = |_| Ok(FREE_BYTES.fetch_sub(40, Ordering::Relaxed)); // Each look finds less.
    short.compact().await.unwrap();
    assert_eq!(copies(broker.server()).await, (0, 0));
    let produced = broker.client.produce("t", batch(ANYONE, &[(1, Some("k"), "3")])).await;
    assert_eq!((produced.error_code, produced.base_offset), (0, 2));
    assert_eq!(read(&mut broker.client, "t").await.len(), 3);
    short.free_bytes = |_| Ok(1);
    short.compact().await.unwrap();
    assert_eq!(read(&mut broker.client, "t").await.len(), 3, "it waits for ten minutes");
    pass_time(broker.server(), 600_000).await;
    short.compact().await.unwrap();
    let left = read(&mut broker.client, "t").await;
    assert_eq!(left, [found(2, "k", Some("3"))], "a little room is enough for a little");
}

#[tokio::test]
async fn copies_of_a_broker_that_was_killed_go_and_those_that_count_stay() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    write(&mut broker.client, "t", &[("k", Some("1")), ("k", Some("2"))]).await;
    compact_after(&broker, 1).await;
    let key = format!("{}{COPIES}0123456789abcdef", log_of(broker.server(), "t"));
    append(broker.server(), Append::record(&key, b"half a pass")).await;
    assert_eq!(copies(broker.server()).await.0, 2);
    broker.restart().await;
    compact_after(&broker, 1).await;
    assert_eq!(copies(broker.server()).await, (1, 1));
    assert_eq!(read(&mut broker.client, "t").await, [found(1, "k", Some("2"))]);
}

#[tokio::test]
async fn a_young_record_stays_with_all_behind_it_until_it_is_old_enough() {
    let mut broker = OnDisk::new();
    let hour = ("min.compaction.lag.ms", "3600000");
    broker.client.create("t", 1, &[COMPACTED[0], ("max.compaction.lag.ms", "3600001"), hour]).await;
    let now_ms = now_ms(broker.server()).await;
    for (time, value) in [(5, "1"), (6, "2"), (now_ms, "3"), (7, "4"), (8, "5")] {
        broker.client.produce("t", batch(ANYONE, &[(time, Some("k"), value)])).await;
    }
    for _ in 0..2 {
        compact_after(&broker, 60_000).await;
        let offsets = read(&mut broker.client, "t").await.into_iter().map(|record| record.0);
        assert_eq!(offsets.collect::<Vec<_>>(), [1, 2, 3, 4]);
    }
    compact_after(&broker, DAY_MS).await;
    assert_eq!(read(&mut broker.client, "t").await, [found(4, "k", Some("5"))]);
}

#[tokio::test]
async fn a_young_record_that_was_compacted_before_holds_up_none_behind_it() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &[COMPACTED[0], ("max.compaction.lag.ms", "60000")]).await;
    let soon_ms = now_ms(broker.server()).await + 1_800_000;
    broker.client.produce("t", batch(ANYONE, &[(soon_ms, Some("k"), "1")])).await;
    compact_after(&broker, 1).await;
    alter(&mut broker.client, (TOPIC, "t"), "min.compaction.lag.ms", Some("60000")).await;
    write(&mut broker.client, "t", &[("k", Some("2"))]).await;
    compact_after(&broker, 60_000).await;
    assert_eq!(read(&mut broker.client, "t").await, [found(1, "k", Some("2"))]);
}

#[tokio::test]
async fn one_new_record_is_enough_after_the_longest_lag_and_old_times_begin_no_pass() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &[COMPACTED[0], ("max.compaction.lag.ms", "3600000")]).await;
    write(&mut broker.client, "t", &[("k", Some("1")), ("k", Some("2"))]).await;
    compact_after(&broker, 1).await; // There was no pass before.
    assert_eq!(read(&mut broker.client, "t").await.len(), 1);
    let read_before = read_bytes(broker.server());
    write(&mut broker.client, "t", &[("k", Some("3"))]).await; // Its time is in 1970.
    for _ in 0..10 {
        compact_after(&broker, 10_000).await;
    }
    assert_eq!(read_bytes(broker.server()), read_before);
    compact_after(&broker, 3_600_000).await;
    assert_eq!(read(&mut broker.client, "t").await, [found(2, "k", Some("3"))]);
}

#[tokio::test]
async fn a_pass_by_a_clock_that_was_ahead_does_not_put_off_the_next_ones() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &[COMPACTED[0], ("max.compaction.lag.ms", "3600000")]).await;
    write(&mut broker.client, "t", &[("k", Some("1"))]).await;
    compact_after(&broker, 1_000 * DAY_MS).await;
    broker.restart().await; // Its clock is right again.
    for value in ["2", "3"] {
        write(&mut broker.client, "t", &[("k", Some(value))]).await;
        compact_after(&broker, 3_600_000).await;
        assert_eq!(read(&mut broker.client, "t").await.len(), 1);
    }
}

#[tokio::test]
async fn a_partition_is_compacted_when_half_of_it_is_new_and_at_least_a_mebibyte() {
    let mut broker = OnDisk::with_segments(4 * 1024 * 1024);
    broker.client.create("t", 1, &[COMPACTED[0]]).await;
    let value = "x".repeat(300_000);
    let mut counts = Vec::new();
    for n in 0..12 {
        write(&mut broker.client, "t", &[(&format!("{}", n % 6), Some(&value))]).await;
        compact_after(&broker, 10_000).await;
        counts.push(read(&mut broker.client, "t").await.len());
    }
    assert_eq!(counts, [1, 2, 3, 4, 5, 6, 7, 8, 6, 7, 8, 9]);
}

/// With these configurations, blog posts show what compaction does.
#[tokio::test]
async fn whoever_tries_it_with_short_segments_and_a_handful_of_records_sees_them_compacted() {
    let mut broker = OnDisk::new();
    let short = [COMPACTED[0], ("segment.ms", "100"), ("min.cleanable.dirty.ratio", "0.01")];
    broker.client.create("try", 1, &short).await;
    broker.client.create("small", 1, &[COMPACTED[0]]).await;
    let mut compaction = compaction(broker.server());
    for topic in ["try", "small"] {
        write(&mut broker.client, topic, &[("k", Some("1")), ("k", Some("2"))]).await;
    }
    for (passed_ms, left) in [(0, [2, 2]), (10_000, [1, 2]), (DAY_MS, [1, 2]), (7 * DAY_MS, [1, 1])]
    {
        pass_time(broker.server(), passed_ms).await;
        compaction.compact().await.unwrap();
        let client = &mut broker.client;
        assert_eq!([read(client, "try").await.len(), read(client, "small").await.len()], left);
    }
}

#[tokio::test]
async fn what_a_pass_cannot_remove_at_the_end_of_a_log_begins_no_other_pass() {
    let mut broker = OnDisk::new();
    let configs = [COMPACTED[0], COMPACTED[1], ("delete.retention.ms", "0")];
    broker.client.create("t", 1, &configs).await;
    write(&mut broker.client, "t", &[("a", Some("1")), ("b", None), ("c", None)]).await;
    compact_after(&broker, 1).await;
    write(&mut broker.client, "t", &[("b", None), ("c", None)]).await;
    compact_after(&broker, DAY_MS).await;
    let read_before = read_bytes(broker.server());
    for _ in 0..10 {
        compact_after(&broker, DAY_MS).await;
    }
    assert_eq!(read_bytes(broker.server()), read_before);
}

#[tokio::test]
async fn a_gap_of_billions_of_offsets_is_compacted_and_read_over() {
    let mut broker = OnDisk::new();
    broker.client.create("t", 1, &COMPACTED).await;
    write(&mut broker.client, "t", &[("a", Some("1")), ("b", Some("1"))]).await;
    let (log, record) = (log_of(broker.server(), "t"), batch(ANYONE, &[(1, Some("a"), "2")]));
    for _ in 0..3 {
        append(broker.server(), Append { count: u32::MAX, ..Append::record(&log, &record) }).await;
    }
    let last = 3 * u64::from(u32::MAX) + 1;
    for _ in 0..2 {
        compact_after(&broker, 1).await;
        let left = [found(1, "b", Some("1")), found(last, "a", Some("2"))];
        assert_eq!(read(&mut broker.client, "t").await, left);
        broker.restart().await;
        compact_after(&broker, DAY_MS).await;
    }
}

#[tokio::test]
async fn a_batch_in_an_unknown_codec_stays_and_so_do_keys_that_were_deleted_behind_it() {
    let mut broker = OnDisk::new();
    let configs = [COMPACTED[0], COMPACTED[1], ("delete.retention.ms", "0")];
    broker.client.create("t", 1, &configs).await;
    let unknown = packed(ANYONE, 2, (1, 2), 7, b"perhaps k has a value here");
    let log = log_of(broker.server(), "t");
    write(&mut broker.client, "t", &[("k", Some("1"))]).await;
    append(broker.server(), Append { count: 2, ..Append::record(&log, &unknown) }).await;
    write(&mut broker.client, "t", &[("k", None)]).await;
    for _ in 0..3 {
        write(&mut broker.client, "t", &[("other", Some("v"))]).await;
        compact_after(&broker, DAY_MS).await;
        let (_, _, records) = broker.client.fetch("t", 0).await;
        let all: Vec<_> = batches(&records).collect();
        assert!(all.len() == 2 && all[0][16..] == unknown[16..]);
        let keys = records_of(all[1]).into_iter().map(|(_, (_, key, _))| key.unwrap());
        assert_eq!(keys.collect::<Vec<_>>(), ["k", "other"]);
    }
}

#[tokio::test]
async fn what_is_damaged_is_not_replaced_and_the_other_partitions_are_compacted() {
    let mut broker = OnDisk::new();
    for topic in ["bad", "good"] {
        broker.client.create(topic, 1, &COMPACTED).await;
        for n in 0..30 {
            let value = format!("{topic} {n} ").repeat(200);
            write(&mut broker.client, topic, &[("k", Some(&value))]).await;
        }
    }
    broker.restart().await;
    broker.damage(b"bad 1 bad 1");
    compact_after(&broker, 1).await;
    assert_eq!(copies(broker.server()).await, (1, 1));
    assert_eq!(read(&mut broker.client, "good").await.len(), 1);
    let (error, end, _) = broker.client.fetch("bad", 29).await;
    assert_eq!((error, end), (0, 30));
}

#[tokio::test(flavor = "multi_thread")]
async fn of_brokers_that_share_a_store_one_compacts_a_partition_and_all_read_the_copies() {
    story(async {
        let mut all = Running::start_all([None; 2], true).await;
        all[0].client.create("t", 1, &COMPACTED).await;
        for n in 0..30 {
            write(&mut all[0].client, "t", &[(&format!("{}", n % 4), Some(&format!("{n}")))]).await;
        }
        let mut passes = 0;
        for broker in &mut all {
            while read(&mut broker.client, "t").await.is_empty() {}
            compaction(&broker.server).compact().await.unwrap();
            passes += u32::from(!read_bytes(&broker.server).ends_with(" 0"));
        }
        assert_eq!(passes, 1);
        for broker in &mut all {
            let left = loop {
                let left = read(&mut broker.client, "t").await;
                if left.len() < 30 {
                    break left;
                }
            };
            let wanted = [(26, "2"), (27, "3"), (28, "0"), (29, "1")];
            let wanted = wanted.map(|(n, key)| found(n, key, Some(&format!("{n}"))));
            assert_eq!(left, wanted);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_that_a_killed_broker_has_left_in_a_store_go_after_an_hour() {
    story(async {
        let [mut one, killed] = coordinator_first(Running::start_all([None; 2], true).await).await;
        one.client.create("t", 1, &[]).await;
        let key = format!("{}{COPIES}0123456789abcdef", log_of(&one.server, "t"));
        append(&killed.server, Append::record(&key, b"half a pass")).await;
        killed.cut(true);
        while copies(&one.server).await.0 == 0 {}
        let mut compaction = compaction(&one.server);
        for (minutes, left) in [(0, 1), (59, 1), (2, 0)] {
            pass_time(&one.server, minutes * 60_000).await;
            compaction.compact().await.unwrap();
            assert_eq!(copies(&one.server).await.0, left);
        }
    })
    .await;
}
