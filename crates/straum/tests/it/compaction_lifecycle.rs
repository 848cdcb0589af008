//! Tests of when compaction is scheduled, and of changes to a partition during a pass.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use straum_broker::api::server::ServerState;
use straum_engine::{Append, COMPACTED_PREFIX, Command};

use crate::clustered::{ClusteredBroker, order_coordinator_first, run_scenario};
use crate::common::{
    BatchTimes, ConfigResource, Fetched, NON_IDEMPOTENT, OnDiskBroker, batch, batch_from_body,
    decode_fetched, iter_batches, keyed_record, partition_log_name,
};
use crate::compaction::{
    COMPACTED, DAY_MS, advance_and_compact, advance_time, compaction_bytes_read_metric,
    count_prefixes, new_compactor,
};

/// Returns the broker's clock as a record timestamp, in milliseconds since the Unix epoch.
async fn now_ms(server: &Arc<ServerState>) -> i64 {
    server.broker.read(|broker| broker.now().time_ms).await.unwrap().cast_signed()
}

/// Appends a payload to a log, bypassing `Produce` validation.
async fn append(server: &ServerState, payload: Append<'_>) {
    server.broker.propose(Command::Append(payload).into()).await.unwrap();
}

/// A broker in the middle of a throttled pass over twenty records with ten keys. The throttle
/// holds the pass after its first read, until the test calls `finish`.
struct ThrottledPass {
    broker: OnDiskBroker,
    pass: tokio::task::JoinHandle<()>,
}

const THROTTLE_CONFIG: &str = "log.cleaner.io.max.bytes.per.second";

impl ThrottledPass {
    async fn start(policy: &str) -> Self {
        let mut broker = OnDiskBroker::new();
        broker.client.create_topic("t", 1, &[("cleanup.policy", policy), COMPACTED[1]]).await;
        for n in 0..20 {
            broker
                .client
                .produce_keyed("t", &[(&format!("{}", n % 10), Some(&format!("{n}")))])
                .await;
        }
        broker.client.set_config(ConfigResource::Cluster, THROTTLE_CONFIG, "1").await;
        let server = Arc::clone(broker.server());
        let mut compactor = new_compactor(&server);
        let pass = tokio::spawn(async move { compactor.compact_due_partitions().await.unwrap() });
        while compaction_bytes_read_metric(&server).ends_with(" 0") {
            tokio::task::yield_now().await;
        }
        Self { broker, pass }
    }

    /// Lets the pass finish, and checks that it left no orphaned prefix.
    async fn finish(mut self) -> OnDiskBroker {
        assert!(!self.pass.is_finished());
        self.broker.client.reset_config(ConfigResource::Cluster, THROTTLE_CONFIG).await;
        self.pass.await.unwrap();
        let (total, installed) = count_prefixes(self.broker.server()).await;
        assert_eq!(total, installed, "an orphaned compacted prefix remains");
        self.broker
    }
}

#[tokio::test]
async fn topic_recreated_during_pass_has_no_old_records() {
    let mut pass = ThrottledPass::start("compact").await;
    let client = &mut pass.broker.client;
    assert_eq!(client.at_version(3).delete_topic("t").await, 0);
    client.create_topic("t", 1, &COMPACTED).await;
    for n in 0..30 {
        client.produce_keyed("t", &[(&format!("{n}"), Some("new"))]).await;
    }
    let mut broker = pass.finish().await;
    let records = broker.client.read_all("t").await;
    assert!(
        records.len() == 30 && records.iter().all(|record| record.value.as_deref() == Some("new"))
    );
}

#[tokio::test]
async fn records_deleted_during_pass_are_not_resurrected() {
    for before in [13, 20] {
        let mut pass = ThrottledPass::start("compact,delete").await;
        assert_eq!(pass.broker.client.delete_records("t", before).await, Ok(before));
        let mut broker = pass.finish().await;
        assert_eq!(broker.client.earliest_offset("t").await, before);
        let retained = broker.client.read_from("t", before.cast_unsigned()).await;
        assert!(retained.iter().map(|record| record.offset).eq(before.cast_unsigned()..20));
    }
}

#[tokio::test]
async fn disabling_compaction_aborts_running_pass() {
    let mut pass = ThrottledPass::start("compact").await;
    pass.broker.client.set_config(ConfigResource::Topic("t"), "cleanup.policy", "delete").await;
    let mut broker = pass.finish().await;
    assert_eq!(broker.client.read_all("t").await.len(), 20);
    advance_and_compact(&broker, DAY_MS).await;
    assert_eq!(broker.client.read_all("t").await.len(), 20);
}

/// The free space on a simulated disk that is filling up.
static FREE_BYTES: AtomicU64 = AtomicU64::new(100);

#[tokio::test]
async fn pass_aborts_on_low_disk_space_and_is_retried() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    broker.client.produce_keyed("t", &[("k", Some("1")), ("k", Some("2"))]).await;
    let mut compactor = new_compactor(broker.server());
    compactor.free_bytes = |_| Ok(FREE_BYTES.fetch_sub(40, Ordering::Relaxed)); // Each check finds less.
    compactor.compact_due_partitions().await.unwrap();
    assert_eq!(count_prefixes(broker.server()).await, (0, 0));
    let produced = broker.client.produce("t", batch(NON_IDEMPOTENT, &[(1, Some("k"), "3")])).await;
    assert_eq!((produced.error_code, produced.base_offset), (0, 2));
    assert_eq!(broker.client.read_all("t").await.len(), 3);
    compactor.free_bytes = |_| Ok(1);
    compactor.compact_due_partitions().await.unwrap();
    assert_eq!(broker.client.read_all("t").await.len(), 3, "the retry backs off");
    advance_time(broker.server(), 30_000).await;
    compactor.compact_due_partitions().await.unwrap();
    let retained = broker.client.read_all("t").await;
    assert_eq!(
        retained,
        [keyed_record(2, "k", Some("3"))],
        "a small partition needs little disk space"
    );
}

#[tokio::test]
async fn orphaned_prefix_is_deleted_and_installed_prefix_is_retained() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    broker.client.produce_keyed("t", &[("k", Some("1")), ("k", Some("2"))]).await;
    advance_and_compact(&broker, 1).await;
    let prefix_name =
        format!("{}{COMPACTED_PREFIX}0123456789abcdef", partition_log_name(broker.server(), "t"));
    append(broker.server(), Append::new(&prefix_name, b"half a pass")).await;
    assert_eq!(count_prefixes(broker.server()).await.0, 2);
    broker.restart().await;
    advance_and_compact(&broker, 1).await;
    assert_eq!(count_prefixes(broker.server()).await, (1, 1));
    assert_eq!(broker.client.read_all("t").await, [keyed_record(1, "k", Some("2"))]);
}

#[tokio::test]
async fn min_compaction_lag_protects_recent_record_and_its_successors() {
    let mut broker = OnDiskBroker::new();
    let hour = ("min.compaction.lag.ms", "3600000");
    broker
        .client
        .create_topic("t", 1, &[COMPACTED[0], ("max.compaction.lag.ms", "3600001"), hour])
        .await;
    let now_ms = now_ms(broker.server()).await;
    for (time, value) in [(5, "1"), (6, "2"), (now_ms, "3"), (7, "4"), (8, "5")] {
        broker.client.produce("t", batch(NON_IDEMPOTENT, &[(time, Some("k"), value)])).await;
    }
    for _ in 0..2 {
        advance_and_compact(&broker, 60_000).await;
        let offsets = broker.client.read_all("t").await.into_iter().map(|record| record.offset);
        assert_eq!(offsets.collect::<Vec<_>>(), [1, 2, 3, 4]);
    }
    advance_and_compact(&broker, DAY_MS).await;
    assert_eq!(broker.client.read_all("t").await, [keyed_record(4, "k", Some("5"))]);
}

#[tokio::test]
async fn recent_record_in_compacted_prefix_does_not_block_compaction() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &[COMPACTED[0], ("max.compaction.lag.ms", "60000")]).await;
    let soon_ms = now_ms(broker.server()).await + 1_800_000;
    broker.client.produce("t", batch(NON_IDEMPOTENT, &[(soon_ms, Some("k"), "1")])).await;
    advance_and_compact(&broker, 1).await;
    broker.client.set_config(ConfigResource::Topic("t"), "min.compaction.lag.ms", "60000").await;
    broker.client.produce_keyed("t", &[("k", Some("2"))]).await;
    advance_and_compact(&broker, 60_000).await;
    assert_eq!(broker.client.read_all("t").await, [keyed_record(1, "k", Some("2"))]);
}

#[tokio::test]
async fn max_compaction_lag_triggers_pass_but_old_timestamps_do_not() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &[COMPACTED[0], ("max.compaction.lag.ms", "3600000")]).await;
    broker.client.produce_keyed("t", &[("k", Some("1")), ("k", Some("2"))]).await;
    advance_and_compact(&broker, 1).await; // The first pass is due immediately.
    assert_eq!(broker.client.read_all("t").await.len(), 1);
    let read_before = compaction_bytes_read_metric(broker.server());
    broker.client.produce_keyed("t", &[("k", Some("3"))]).await; // Its timestamp is in 1970.
    for _ in 0..10 {
        advance_and_compact(&broker, 10_000).await;
    }
    assert_eq!(compaction_bytes_read_metric(broker.server()), read_before);
    advance_and_compact(&broker, 3_600_000).await;
    assert_eq!(broker.client.read_all("t").await, [keyed_record(2, "k", Some("3"))]);
}

#[tokio::test]
async fn clock_jump_does_not_delay_later_passes() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &[COMPACTED[0], ("max.compaction.lag.ms", "3600000")]).await;
    broker.client.produce_keyed("t", &[("k", Some("1"))]).await;
    advance_and_compact(&broker, 1_000 * DAY_MS).await;
    broker.restart().await; // Resets the broker's clock to real time.
    for value in ["2", "3"] {
        broker.client.produce_keyed("t", &[("k", Some(value))]).await;
        advance_and_compact(&broker, 3_600_000).await;
        assert_eq!(broker.client.read_all("t").await.len(), 1);
    }
}

#[tokio::test]
async fn compaction_requires_half_dirty_and_one_mebibyte() {
    let mut broker = OnDiskBroker::with_segment_bytes(4 * 1024 * 1024);
    broker.client.create_topic("t", 1, &[COMPACTED[0]]).await;
    let value = "x".repeat(300_000);
    let mut counts = Vec::new();
    for n in 0..12 {
        broker.client.produce_keyed("t", &[(&format!("{}", n % 6), Some(&value))]).await;
        advance_and_compact(&broker, 10_000).await;
        counts.push(broker.client.read_all("t").await.len());
    }
    assert_eq!(counts, [1, 2, 3, 4, 5, 6, 7, 8, 6, 7, 8, 9]);
}

/// Tutorials use these configs to demonstrate compaction, with an even shorter `segment.ms`.
#[tokio::test]
async fn short_segment_ms_compacts_tiny_topic() {
    let mut broker = OnDiskBroker::new();
    let short = [COMPACTED[0], ("segment.ms", "60000"), ("min.cleanable.dirty.ratio", "0.01")];
    broker.client.create_topic("try", 1, &short).await;
    broker.client.create_topic("small", 1, &[COMPACTED[0]]).await;
    let mut compactor = new_compactor(broker.server());
    for topic in ["try", "small"] {
        broker.client.produce_keyed(topic, &[("k", Some("1")), ("k", Some("2"))]).await;
    }
    for (elapsed_ms, retained) in
        [(0, [2, 2]), (60_000, [1, 2]), (DAY_MS, [1, 2]), (7 * DAY_MS, [1, 1])]
    {
        advance_time(broker.server(), elapsed_ms).await;
        compactor.compact_due_partitions().await.unwrap();
        let client = &mut broker.client;
        assert_eq!(
            [client.read_all("try").await.len(), client.read_all("small").await.len()],
            retained
        );
    }
}

#[tokio::test]
async fn trailing_tombstone_does_not_trigger_repeated_passes() {
    let mut broker = OnDiskBroker::new();
    let configs = [COMPACTED[0], COMPACTED[1], ("delete.retention.ms", "0")];
    broker.client.create_topic("t", 1, &configs).await;
    broker.client.produce_keyed("t", &[("a", Some("1")), ("b", None), ("c", None)]).await;
    advance_and_compact(&broker, 1).await;
    broker.client.produce_keyed("t", &[("b", None), ("c", None)]).await;
    for _ in 0..2 {
        advance_and_compact(&broker, DAY_MS).await;
    }
    assert_eq!(broker.client.read_all("t").await, [keyed_record(0, "a", Some("1"))]);
    let read_before = compaction_bytes_read_metric(broker.server());
    for _ in 0..10 {
        advance_and_compact(&broker, DAY_MS).await;
    }
    assert_eq!(compaction_bytes_read_metric(broker.server()), read_before);
}

#[tokio::test]
async fn compaction_and_fetch_handle_gap_of_billions_of_offsets() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    broker.client.produce_keyed("t", &[("a", Some("1")), ("b", Some("1"))]).await;
    let log = partition_log_name(broker.server(), "t");
    let record = batch(NON_IDEMPOTENT, &[(1, Some("a"), "2")]);
    for _ in 0..3 {
        append(broker.server(), Append { count: u32::MAX, ..Append::new(&log, &record) }).await;
    }
    let last = 3 * u64::from(u32::MAX) + 1;
    for _ in 0..2 {
        advance_and_compact(&broker, 1).await;
        let retained = [keyed_record(1, "b", Some("1")), keyed_record(last, "a", Some("2"))];
        assert_eq!(broker.client.read_all("t").await, retained);
        broker.restart().await;
        advance_and_compact(&broker, DAY_MS).await;
    }
}

#[tokio::test]
async fn empty_batch_for_a_long_gap_ends_before_the_next_record() {
    let mut broker = OnDiskBroker::new();
    broker.client.create_topic("t", 1, &COMPACTED).await;
    let log = partition_log_name(broker.server(), "t");
    let record = batch(NON_IDEMPOTENT, &[(1, Some("a"), "1")]);
    append(broker.server(), Append { count: (1 << 31) - 1, ..Append::new(&log, &record) }).await;
    broker.client.produce_keyed("t", &[("a", Some("2")), ("b", Some("2"))]).await;

    advance_and_compact(&broker, 1).await;

    let records = broker.client.fetch("t", 0).await.records;
    let offsets = |batch: &[u8]| {
        let base_offset = u64::from_be_bytes(batch[..8].try_into().unwrap());
        (
            base_offset,
            base_offset + u64::from(u32::from_be_bytes(batch[23..27].try_into().unwrap())),
        )
    };
    let offsets: Vec<_> = iter_batches(&records).map(offsets).collect();
    assert_eq!(offsets, [(0, (1 << 31) - 2), ((1 << 31) - 1, 1 << 31)]);
}

#[tokio::test]
async fn unknown_codec_batch_and_later_tombstones_are_retained() {
    let mut broker = OnDiskBroker::new();
    let configs = [COMPACTED[0], COMPACTED[1], ("delete.retention.ms", "0")];
    broker.client.create_topic("t", 1, &configs).await;
    let unknown = batch_from_body(
        NON_IDEMPOTENT,
        2,
        BatchTimes { base_ms: 1, max_ms: 2 },
        7,
        b"perhaps k has a value here",
    );
    let log = partition_log_name(broker.server(), "t");
    broker.client.produce_keyed("t", &[("k", Some("1"))]).await;
    append(broker.server(), Append { count: 2, ..Append::new(&log, &unknown) }).await;
    broker.client.produce_keyed("t", &[("k", None)]).await;
    for _ in 0..3 {
        broker.client.produce_keyed("t", &[("other", Some("v"))]).await;
        advance_and_compact(&broker, DAY_MS).await;
        let records = broker.client.fetch("t", 0).await.records;
        let retained: Vec<_> = iter_batches(&records).collect();
        assert!(retained.len() == 2 && retained[0][16..] == unknown[16..]);
        let keys = decode_fetched(retained[1]).into_iter().map(|record| record.key.unwrap());
        assert_eq!(keys.collect::<Vec<_>>(), ["k", "other"]);
    }
}

#[tokio::test]
async fn corrupt_partition_is_skipped_and_others_are_compacted() {
    let mut broker = OnDiskBroker::new();
    for topic in ["bad", "good"] {
        broker.client.create_topic(topic, 1, &COMPACTED).await;
        for n in 0..30 {
            let value = format!("{topic} {n} ").repeat(200);
            broker.client.produce_keyed(topic, &[("k", Some(&value))]).await;
        }
    }
    broker.restart().await;
    broker.corrupt_byte_after(b"bad 1 bad 1");
    advance_and_compact(&broker, 1).await;
    assert_eq!(count_prefixes(broker.server()).await, (1, 1));
    assert_eq!(broker.client.read_all("good").await.len(), 1);
    let Fetched { error_code, high_watermark: end, .. } = broker.client.fetch("bad", 29).await;
    assert_eq!((error_code, end), (0, 30));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_clustered_broker_compacts_and_all_serve_the_result() {
    run_scenario(async {
        let mut brokers = ClusteredBroker::start_cluster([None; 2], true).await;
        brokers[0].client.create_topic("t", 1, &COMPACTED).await;
        for n in 0..30 {
            brokers[0]
                .client
                .produce_keyed("t", &[(&format!("{}", n % 4), Some(&format!("{n}")))])
                .await;
        }
        let mut passes = 0;
        for broker in &mut brokers {
            while broker.client.read_all("t").await.is_empty() {}
            new_compactor(&broker.server).compact_due_partitions().await.unwrap();
            passes += u32::from(!compaction_bytes_read_metric(&broker.server).ends_with(" 0"));
        }
        assert_eq!(passes, 1);
        for broker in &mut brokers {
            let retained = loop {
                let retained = broker.client.read_all("t").await;
                if retained.len() < 30 {
                    break retained;
                }
            };
            let expected = [(26, "2"), (27, "3"), (28, "0"), (29, "1")];
            let expected = expected.map(|(n, key)| keyed_record(n, key, Some(&format!("{n}"))));
            assert_eq!(retained, expected);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphaned_prefix_in_object_storage_is_deleted_after_one_hour() {
    run_scenario(async {
        let [mut survivor, killed] =
            order_coordinator_first(ClusteredBroker::start_cluster([None; 2], true).await).await;
        survivor.client.create_topic("t", 1, &[]).await;
        let prefix_name = format!(
            "{}{COMPACTED_PREFIX}0123456789abcdef",
            partition_log_name(&survivor.server, "t")
        );
        append(&killed.server, Append::new(&prefix_name, b"half a pass")).await;
        killed.set_store_unreachable(true);
        while count_prefixes(&survivor.server).await.0 == 0 {}
        let mut compactor = new_compactor(&survivor.server);
        for (minutes, remaining) in [(0, 1), (59, 1), (2, 0)] {
            advance_time(&survivor.server, minutes * 60_000).await;
            compactor.compact_due_partitions().await.unwrap();
            assert_eq!(count_prefixes(&survivor.server).await.0, remaining);
        }
    })
    .await;
}
