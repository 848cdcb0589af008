//! A fast sample, which CI runs.

use tempfile::TempDir;

use super::broker::{Broker, bucket_url};
use super::data_tables::lose_upload;
use super::managed::assert_nothing_is_captured;
use super::proxy::{Fault, Proxy};
use super::rules::{ALL_RULES, cancel_commit};
use super::run;
use super::server::{Server, SqlSession, url};
use super::workload::exercise;
use crate::common::{NON_IDEMPOTENT, batch, produce_request};

#[test]
#[ignore = "needs PostgreSQL"]
fn cluster_works_with_only_a_database() {
    run(async {
        let server = Server::primary().await;
        exercise(&[&server.url()]).await;
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn cluster_works_with_a_database_and_a_bucket() {
    run(async {
        let server = Server::primary().await;
        let bucket = TempDir::new().unwrap();
        exercise(&[&bucket_url(bucket.path()), "--journal", &server.url()]).await;
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn databases_of_all_releases_are_served() {
    run(crate::releases::check_databases());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn reinitialized_host_neither_splits_nor_halts_the_cluster() {
    run(async {
        let mut server = Server::primary().await;
        let empty = Server::primary().await;
        let first = Broker::start(&[&server.url()]).await;
        first.produce("before").await;
        server.crash();
        let second = Broker::spawn(&[&url(&[empty.port, server.port])], &[]);
        second.wait_for_log("rebuild it as a standby").await;
        server.start().await;
        assert_eq!(second.consume_through("before").await, ["before"]);
        assert_eq!(empty.sql("SELECT to_regnamespace('straum')").await, "");

        drop(Broker::start(&[&empty.url()]).await); // Creates another cluster.
        server.crash();
        second.wait_for_log("PostgreSQL read failed").await;
        server.start().await;
        second.produce("after").await;
        assert_eq!(second.consume_through("after").await, ["before", "after"]);
        Broker::assert_rejected(&[&url(&[empty.port, server.port])], "different clusters").await;
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn database_starts_after_a_crash_that_follows_a_probe_for_space() {
    run(async {
        let mut server = Server::primary().await;
        drop(Broker::start(&[&server.url()]).await); // Creates the schema.
        // Flushes the WAL during the probe, as the commit of any other session would.
        let flush_instead_of_filling = "
            GRANT EXECUTE ON FUNCTION pg_switch_wal TO straum;
            CREATE OR REPLACE FUNCTION straum.fill_table(target regclass, bytes bigint) RETURNS void
            LANGUAGE sql AS 'SELECT pg_switch_wal()'";
        server.sql(flush_instead_of_filling).await;
        let session = SqlSession::open(&server.url()).await.unwrap();
        assert_eq!(session.run("BEGIN; SELECT straum.has_space(0)").await.unwrap(), "t");

        server.crash();
        server.start().await;

        assert_eq!(server.sql("SELECT straum.has_space(0)").await, "t");
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn upload_that_a_failover_loses_is_repeated() {
    run(lose_upload(ALL_RULES));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn canceled_commit_is_not_believed() {
    run(cancel_commit(ALL_RULES));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn entry_takes_effect_once_if_the_response_to_its_commit_is_lost() {
    run(async {
        let server = Server::primary().await;
        let proxy = Proxy::start(&server, ALL_RULES).await;
        let broker = Broker::start(&[&proxy.url()]).await;
        broker.produce("before").await;
        proxy.inject("only once", Fault::LoseResponse);
        let batch = batch(NON_IDEMPOTENT, &[(1, None, "only once")]);
        assert_eq!(broker.try_send(&produce_request("t", vec![(0, batch)])).await, Some((0, 1)));
        proxy.wait_for_fault().await;
        broker.produce("after").await;
        assert_eq!(broker.consume_through("after").await, ["before", "only once", "after"]);
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn change_data_capture_with_a_table_filter_receives_nothing() {
    run(async { assert_nothing_is_captured(&mut Server::primary().await).await });
}
