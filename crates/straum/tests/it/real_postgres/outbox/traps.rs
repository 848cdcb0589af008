//! The faults that `internals/outbox.md` lists. Where a proxy can edit a safeguard out of the
//! SQL, the scenario must fail without it.

use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use super::{
    create_topic, drain, list_failures, produce, produce_numbers, read_values, start_broker,
    start_clustered, start_database, wait_until_drained,
};
use crate::real_postgres::broker::{Broker, assert_succeeds, bucket_url};
use crate::real_postgres::proxy::{Edits, Fault, Proxy};
use crate::real_postgres::rules::{
    ALL_RULES, Interruption, UNSAFE_DEFAULTS, interrupt_commits, safety_window, scenarios,
};
use crate::real_postgres::server::{Server, SqlSession, url};
use crate::real_postgres::{run, run_to_failure, wait_for};

/// The texts by which the proxy recognizes the statements of a relay.
const CLAIM: &str = ".claim(";
const READ: &str = ".read_claim(";

const REPEATED: &str = "a record is repeated";

scenarios! {
    pause_before_the_claim: pause(CLAIM, Fault::HoldRequest);
    pause_with_the_lock_of_the_claim: pause(CLAIM, Fault::HoldSync);
    pause_after_the_claim: pause(CLAIM, Fault::HoldResponse);
    pause_before_the_read: pause(READ, Fault::HoldRequest);
    pause_before_the_publication: pause(READ, Fault::HoldResponse);
    pause_after_the_publication: pause_before_settling();
    topic_that_changes_after_the_claim_decides_the_verdict: change_topic();
    concurrent_relays_get_the_same_claim: claim_concurrently(ALL_RULES);
    canceled_claim_is_not_published: cancel_claim(ALL_RULES);
    late_acceptance_does_not_count: disagree(true);
    late_rejection_does_not_count: disagree(false);
    late_commit_is_not_skipped_and_dead_rows_are: linger(ALL_RULES);
    cost_of_a_claim_and_of_the_status_does_not_grow_with_the_backlog: accumulate_backlog();
    broker_leaves_the_state_of_a_database_that_is_being_restored_alone: restore_database();
    broker_that_claims_but_cannot_publish_is_replaced: fail_after_each_claim();
    huge_transaction_and_huge_row_take_bounded_memory: produce_huge();
    outage_of_the_database_stops_only_the_relay: ride_out_outage();
    idle_relay_leaves_a_deposed_primary: depose_primary();
    copies_of_the_cluster_take_no_rows: start_copies();
    adopting_cluster_does_not_repeat_a_published_claim: move_cluster();
    rows_that_an_operator_deletes_block_nothing: purge_claim();
    idle_outbox_takes_no_transaction_id_and_writes_no_wal: idle();

    claim_needs_its_lock:
        claim_concurrently(&[(" FOR UPDATE", "")]) => "the relays have different claims";
    claim_needs_to_wait_for_the_standby:
        cancel_claim(&[("set_config('synchronous_commit', 'on', true),", "")]) => REPEATED;
    claim_needs_to_report_a_canceled_wait:
        cancel_claim(&[("'client_min_messages', 'warning'", "'client_min_messages', 'error'")])
        => REPEATED;
    scan_needs_its_start:
        linger(&[("least(state.scan_id, min(id))", "0")]) => "a poll reads the dead rows";
}

/// Installs an outbox from which `edits` have removed a safeguard.
async fn install_with(server: &Server, edits: Edits) {
    assert_succeeds(&["outbox", "install", &Proxy::start(server, edits).await.url()]);
}

/// Two brokers of one cluster, and an outbox with the row `a`. Only the first broker runs so far.
struct Takeover {
    server: Server,
    proxy: Proxy,
    bucket: TempDir,
    first: Broker,
}

impl Takeover {
    /// Starts the first broker, whose first statement with `text` meets a fault.
    async fn start(text: &'static str, fault: Fault, options: &[&str]) -> Self {
        let server = start_database().await;
        let proxy = Proxy::start(&server, ALL_RULES).await;
        let bucket = TempDir::new().unwrap();
        proxy.route_to(None);
        let first =
            start_clustered(&bucket, &[&["--outbox", &proxy.url()], options].concat()).await;
        create_topic(&first, "t").await;
        server.sql(&produce("a")).await;
        proxy.inject(text, fault);
        proxy.route_to(Some(&server));
        proxy.wait_for_fault().await;
        Self { server, proxy, bucket, first }
    }

    /// Starts the first broker, which publishes `a` but does not reach the database afterwards.
    async fn start_unsettled() -> Self {
        let takeover = Self::start(READ, Fault::HoldResponse, &[]).await;
        takeover.proxy.inject(CLAIM, Fault::HoldRequest);
        wait_for("the record", async || read_values(&takeover.first, "t").await == ["a"]).await;
        assert_eq!(takeover.server.number("SELECT count(*) FROM outbox.records").await, 1);
        takeover
    }

    /// Pauses the first broker, while a second broker relays `a` and then `b`, and shuts down.
    async fn pause_first(&self, options: &[&str]) {
        self.first.signal(Signal::STOP);
        let url = self.server.url();
        let mut second =
            start_clustered(&self.bucket, &[&["--outbox", &url], options].concat()).await;
        wait_until_drained(&self.server).await;
        self.server.sql(&produce("b")).await;
        wait_until_drained(&self.server).await;
        second.signal(Signal::TERM);
        second.wait_for_exit().await;
        self.proxy.release();
        self.proxy.wait_for_outcome().await;
        self.first.signal(Signal::CONT);
    }

    /// Returns the topic's values, once the first broker has relayed `c`.
    async fn finish(&self) -> Vec<String> {
        self.server.sql(&produce("c")).await;
        drain(&self.server, &self.first).await
    }
}

async fn pause(text: &'static str, fault: Fault) {
    let takeover = Takeover::start(text, fault, &[]).await;
    takeover.pause_first(&[]).await;
    assert_eq!(takeover.finish().await, ["a", "b", "c"]);
}

async fn pause_before_settling() {
    let takeover = Takeover::start_unsettled().await;
    takeover.pause_first(&[]).await;
    assert_eq!(takeover.finish().await, ["a", "b", "c"]);
}

async fn change_topic() {
    for (command, reason) in [
        ("topic delete t --yes", "t: the topic does not exist"),
        ("topic alter t --config cleanup.policy=compact --yes", "t: a compacted topic cannot"),
    ] {
        let takeover = Takeover::start(READ, Fault::HoldResponse, &[]).await;
        let (code, output) = takeover.first.admin(command);
        assert_eq!(code, 0, "{output}");
        takeover.proxy.release();
        wait_until_drained(&takeover.server).await;
        assert!(list_failures(&takeover.server).await.starts_with(reason));
    }
}

/// Returns a call of `claim` by a broker that has published nothing, and takes over at once.
async fn claim_statement(server: &Server, broker_id: i32) -> String {
    let id = server.sql("SELECT outbox_id FROM outbox.attach('j')").await;
    format!(
        "SELECT next_claim_id
        FROM outbox.claim('{id}', 'j', {broker_id}, 0, NULL, '{{}}', '{{}}', 10, 1000, '0s')"
    )
}

async fn claim_concurrently(edits: Edits) {
    let server = Server::primary().await;
    install_with(&server, edits).await;
    let statements = [claim_statement(&server, 1).await, claim_statement(&server, 2).await];
    server.sql(&produce("a")).await;
    let first = SqlSession::open(&server.url()).await.unwrap();
    let first_claim = first.run(&format!("BEGIN; {}", statements[0])).await.unwrap();
    let (second_claim, _) = tokio::join!(server.sql(&statements[1]), async {
        server.wait_until("EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;
        first.run("COMMIT").await.unwrap()
    });
    assert!(!first_claim.is_empty());
    assert_eq!(first_claim, second_claim, "the relays have different claims");
}

/// A claim becomes visible on the primary without reaching the standby, which is then promoted.
async fn cancel_claim(edits: Edits) {
    let (mut primary, mut standby) = Server::pair().await;
    primary.sql(UNSAFE_DEFAULTS).await;
    install_with(&primary, edits).await;
    let proxy = Proxy::start(&primary, ALL_RULES).await;
    let dir = TempDir::new().unwrap();
    let broker = start_broker(&dir, &["--outbox", &url(&[proxy.port, standby.port])]).await;
    create_topic(&broker, "t").await;
    primary.wait_until("EXISTS (SELECT FROM outbox.relay)").await;
    proxy.inject(CLAIM, Fault::Disconnect);
    proxy.wait_for_fault().await;
    primary.sql(&produce("a")).await;
    standby.wait_until("EXISTS (SELECT FROM outbox.records)").await;

    standby.crash();
    proxy.release();
    let is_published = async || !read_values(&broker, "t").await.is_empty();
    tokio::select! {
        () = wait_for("the record", is_published) => {}
        () = interrupt_commits(&mut primary, Interruption::Cancel, safety_window(edits)) => {}
    }
    primary.crash();
    standby.start().await;
    standby.promote().await;
    assert_eq!(drain(&standby, &broker).await, ["a"], "{REPEATED}");
}

/// Only one of two brokers treats the relay as a super user. The first broker decides late.
async fn disagree(is_first_permissive: bool) {
    let options = |is_permissive| {
        [
            "--acls",
            if is_permissive { "--super-user=ANONYMOUS;outbox" } else { "--super-user=ANONYMOUS" },
        ]
    };
    let takeover = Takeover::start(READ, Fault::HoldResponse, &options(is_first_permissive)).await;
    takeover.pause_first(&options(!is_first_permissive)).await;
    let published = takeover.finish().await.concat();
    let failed =
        "SELECT string_agg(convert_from(value, 'UTF8'), '' ORDER BY id) FROM outbox.failures";
    let failed = takeover.server.sql(failed).await;
    let expected = if is_first_permissive { ["c", "ab"] } else { ["ab", "c"] };
    assert_eq!([published, failed], expected);
}

/// A transaction keeps the lowest id and holds back vacuum, while many later rows pass.
async fn linger(edits: Edits) {
    const ROWS: usize = 50_000;
    let server = Server::primary().await;
    install_with(&server, edits).await;
    let dir = TempDir::new().unwrap();
    let broker = start_broker(&dir, &["--outbox", &server.url()]).await;
    create_topic(&broker, "t").await;
    let late = SqlSession::open(&server.url()).await.unwrap();
    late.run(&format!("BEGIN; SAVEPOINT s; {}", produce("late"))).await.unwrap();
    server.sql(&produce_numbers(ROWS)).await;
    wait_until_drained(&server).await;

    let poll = "
        SELECT outcome FROM outbox.relay, outbox.claim(
            outbox_id, journal_id, broker_id, published_version, NULL, '{}', '{}', 10, 1000, '0s'
        );
        SELECT pg_stat_get_xact_blocks_fetched('outbox.records'::regclass)";
    let pages = server.number(poll).await;
    assert!(pages < 10, "a poll reads the dead rows: {pages} pages");

    late.run("COMMIT").await.unwrap();
    server.sql(&produce("later")).await;
    assert_eq!(drain(&server, &broker).await[ROWS..], ["late", "later"]);
}

async fn accumulate_backlog() {
    const ROWS: i64 = 1_000_000;
    let server = start_database().await;
    let claim = claim_statement(&server, 1).await;
    server.sql(&produce("a")).await;
    server.sql(&claim).await;
    let backlog = format!(
        "INSERT INTO outbox.records (size_bytes, topic, create_time)
        SELECT 1, 't', now() FROM generate_series(1, {ROWS})"
    );
    server.sql(&backlog).await;

    let status = "SELECT backlog_rows FROM outbox.status()";
    assert_eq!(server.number(status).await, ROWS + 1);
    let rows_read = "SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index
        WHERE indrelid = 'outbox.records'::regclass";
    let rows_read = server.number(&format!("{claim}; {status}; {rows_read}")).await;
    assert!((100_000..ROWS).contains(&rows_read), "{rows_read}");
}

/// A restore creates the functions and the tables, then loads the rows, and adds the keys last.
async fn restore_database() {
    for table in ["relay", "records"] {
        let server = start_database().await;
        server.sql(&format!("ALTER TABLE outbox.{table} DROP CONSTRAINT {table}_pkey")).await;
        let dir = TempDir::new().unwrap();
        let broker = start_broker(&dir, &["--outbox", &server.url()]).await;
        broker.wait_for_metric("straum_outbox_problem", "1").await;
        assert_eq!(server.number("SELECT count(*) FROM outbox.relay").await, 0);
    }
}

async fn fail_after_each_claim() {
    let takeover = Takeover::start(READ, Fault::Disconnect, &[]).await;
    let second = start_clustered(&takeover.bucket, &["--outbox", &takeover.server.url()]).await;
    assert_eq!(drain(&takeover.server, &second).await, ["a"]);
}

async fn produce_huge() {
    const ROWS: i64 = 1_000_000;
    const ROWS_PER_WAIT: usize = 50_000;
    let server = start_database().await;
    let dir = TempDir::new().unwrap();
    let broker = start_broker(&dir, &["--outbox", &server.url(), "--memory=128MB"]).await;
    let mut client = broker.client().await;
    client.create_topic("t", 1, &[("max.message.bytes", "200000000")]).await;
    let statements = format!(
        "SELECT outbox.produce('t', value => repeat('x', 100000000));
        SELECT outbox.produce('t', value => repeat('x', 5000000));
        SELECT count(outbox.produce('t', value => repeat('x', 150))) FROM generate_series(1, {ROWS})"
    );
    server.sql(&statements).await;
    // Each wait has a deadline, so a single wait would assert the relay's speed.
    for published in (0..ROWS).step_by(ROWS_PER_WAIT) {
        wait_for("more records", async || client.end_offsets("t").await.high_watermark > published)
            .await;
    }
    wait_until_drained(&server).await;

    assert_eq!(client.end_offsets("t").await.high_watermark, ROWS + 1);
    assert!(list_failures(&server).await.ends_with("--memory"));
    assert_eq!(server.number("SELECT length(value) FROM outbox.failures").await, 100_000_000);
    let peak_mib = broker.peak_resident_mib();
    assert!(peak_mib < 128, "{peak_mib} MiB");
}

async fn ride_out_outage() {
    let (mut primary, standby) = Server::pair().await;
    assert_succeeds(&["outbox", "install", &primary.url()]);
    primary.crash();
    let dir = TempDir::new().unwrap();
    let broker = start_broker(&dir, &["--outbox", &url(&[primary.port, standby.port])]).await;
    broker.produce("down").await;
    broker.wait_for_metric("straum_outbox_problem", "1").await;
    assert!(broker.http("GET /readyz", "").contains(" 200 "));
    assert_eq!(broker.admin("doctor").0, 1);

    primary.start().await;
    primary.sql(&produce("a")).await;
    wait_until_drained(&primary).await;
    let blocker = SqlSession::open(&primary.url()).await.unwrap();
    blocker.run("BEGIN; LOCK outbox.relay").await.unwrap();
    primary.wait_until("EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;
    broker.produce("slow").await;

    blocker.run(&format!("{} COMMIT", produce("b"))).await.unwrap();
    primary.crash();
    standby.promote().await;
    standby.sql(&produce("c")).await;
    assert_eq!(drain(&standby, &broker).await, ["down", "a", "slow", "b", "c"]);
    broker.wait_for_metric("straum_outbox_problem", "0").await;
}

async fn depose_primary() {
    let (primary, standby) = Server::pair().await;
    assert_succeeds(&["outbox", "install", &primary.url()]);
    let dir = TempDir::new().unwrap();
    let broker = start_broker(&dir, &["--outbox", &url(&[primary.port, standby.port])]).await;
    create_topic(&broker, "t").await;
    primary.sql(&produce("a")).await;
    standby.wait_until("(SELECT published_version > 0 FROM outbox.relay)").await;
    standby.promote().await;
    standby.sql(&produce("b")).await;
    assert_eq!(drain(&standby, &broker).await, ["a", "b"]);
}

async fn start_copies() {
    let server = start_database().await;
    let url = server.url();
    let [production, backup, snapshot] = std::array::from_fn(|_| TempDir::new().unwrap());
    let path = |dir: &TempDir| dir.path().to_str().unwrap().to_owned();
    let broker = start_broker(&production, &["--outbox", &url]).await;
    create_topic(&broker, "t").await;
    server.sql(&produce("a")).await;
    wait_until_drained(&server).await;
    drop(broker);
    assert_succeeds(&["storage", "copy", &path(&production), &path(&backup)]);
    let files = path(&production) + "/.";
    assert!(Command::new("cp").args(["-R", &files, &path(&snapshot)]).status().unwrap().success());

    // This copy has everything that production has, but another journal id.
    server.sql(&produce("b")).await;
    start_broker(&backup, &["--outbox", &url])
        .await
        .wait_for_log("belongs to another cluster")
        .await;
    let broker = start_broker(&production, &["--outbox", &url]).await;
    assert_eq!(drain(&server, &broker).await, ["a", "b"]);
    drop(broker);

    // This copy has the same journal id, but lacks a record.
    server.sql(&produce("c")).await;
    let restored = start_broker(&snapshot, &["--outbox", &url]).await;
    restored.wait_for_log("records that this cluster lacks").await;
    assert_eq!(restored.admin(&format!("outbox adopt {url}")).0, 0);
    assert_eq!(drain(&server, &restored).await, ["a", "c"]);
}

async fn move_cluster() {
    let takeover = Takeover::start_unsettled().await;
    let url = takeover.server.url();
    takeover.first.signal(Signal::STOP);
    let dir = TempDir::new().unwrap();
    let source = bucket_url(takeover.bucket.path());
    assert_succeeds(&["storage", "copy", &source, dir.path().to_str().unwrap()]);
    let moved = start_broker(&dir, &["--outbox", &url]).await;
    assert_eq!(moved.admin(&format!("outbox adopt {url}")).0, 0);

    takeover.proxy.release();
    takeover.first.signal(Signal::CONT);
    takeover.server.sql(&produce("b")).await;
    assert_eq!(drain(&takeover.server, &moved).await, ["a", "b"]);
    takeover.first.wait_for_log("belongs to another cluster").await;
    assert_eq!(read_values(&takeover.first, "t").await, ["a"]);
}

async fn purge_claim() {
    let takeover = Takeover::start(READ, Fault::HoldRequest, &[]).await;
    takeover.server.sql("DELETE FROM outbox.records").await;
    takeover.proxy.release();
    assert_eq!(takeover.finish().await, ["c"]);
}

async fn idle() {
    /// The server logs its running transactions now and then, in about 60 bytes.
    const BACKGROUND_WAL_BYTES: i64 = 200;
    const POLLS: i64 = 100;
    let server = start_database().await;
    server.set("autovacuum", "off").await;
    let dir = TempDir::new().unwrap();
    let broker = start_broker(&dir, &["--outbox", &server.url()]).await;
    create_topic(&broker, "t").await;
    server.sql(&produce("a")).await;
    wait_until_drained(&server).await;
    server.sql("VACUUM").await;

    let next_xid = "SELECT pg_snapshot_xmax(pg_current_snapshot())";
    let wal_bytes = "SELECT pg_current_wal_insert_lsn() - '0/0'";
    let scans = "SELECT pg_stat_get_numscans('outbox.records_pkey'::regclass)";
    let xid_before = server.number(next_xid).await;
    let wal_before = server.number(wal_bytes).await;
    server.wait_until(&format!("({scans}) > {}", server.number(scans).await + POLLS)).await;
    assert_eq!(server.number(next_xid).await, xid_before);
    assert!(server.number(wal_bytes).await - wal_before < BACKGROUND_WAL_BYTES);
}
