//! A tablespace that records fill up, and that deleting a topic must empty.

use std::io;
use std::os::unix::fs::chown;

use kafka_protocol::ResponseError::KafkaStorageError;
use kafka_protocol::messages::ProduceRequest;
use tokio_postgres::NoTls;

use super::broker::{Broker, assert_succeeds, bucket_url, record, run_command};
use super::data_tables::start;
use super::server::{NOBODY, Server};
use super::{DEADLINE, poll, run, wait_for, within};
use crate::common::{NON_IDEMPOTENT, batch, produce_request};
use crate::directories::SmallDisk;

const FULL: &str = "out of disk space";

/// Returns one request with a record of this size for each topic.
fn request(records: &[(&str, usize)]) -> ProduceRequest {
    let topics = records.iter().flat_map(|(topic, size_bytes)| {
        let batch = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(*size_bytes))]);
        produce_request(topic, vec![(0, batch)]).topic_data
    });
    produce_request("", Vec::new()).with_topic_data(topics.collect())
}

struct FullCluster {
    brokers: [Broker; 2],
    server: Server,
    disk: SmallDisk,
    /// The number of acknowledged records in the topic `kept`.
    kept_count: usize,
}

async fn start_on_small_disk() -> (SmallDisk, Server) {
    let disk = SmallDisk::mount(200);
    chown(disk.path(), Some(NOBODY), None).unwrap();
    let server = Server::primary().await;
    server.sql(&format!("CREATE TABLESPACE small LOCATION '{}'", disk.path().display())).await;
    server.sql("GRANT CREATE ON TABLESPACE small TO straum").await;
    server.set("default_tablespace", "small").await;
    (disk, server)
}

/// Repeats the requests at two brokers until the disk is full. The first is for the topic `kept`.
async fn fill(requests: &[ProduceRequest]) -> FullCluster {
    let (disk, server) = start_on_small_disk().await;
    let brokers = [start(&server.url()).await, start(&server.url()).await];
    server.wait_until("pg_relation_size('straum.reserve') > 0").await;
    for topic in ["kept", "deleted"] {
        brokers[0].client().await.create_topic(topic, 1, &[]).await;
    }

    let fill = async |broker: &Broker| {
        let mut kept_count = 0;
        for (index, request) in requests.iter().enumerate().cycle() {
            match broker.try_send(request).await {
                Some((0, _)) => kept_count += usize::from(index == 0),
                _ if broker.http("GET /readyz", "").contains(FULL) => break,
                _ => {}
            }
        }
        kept_count
    };
    let kept_counts = tokio::join!(fill(&brokers[0]), fill(&brokers[1]));
    brokers[0].assert_diagnosis_everywhere(FULL).await;
    server.wait_until("pg_relation_size('straum.reserve') = 0").await;
    assert!(run_command(&["doctor", &server.url()]).1.contains(FULL));
    FullCluster { brokers, server, disk, kept_count: kept_counts.0 + kept_counts.1 }
}

async fn fill_and_empty(requests: &[ProduceRequest]) {
    let FullCluster { brokers, server, kept_count, .. } = &fill(requests).await;
    assert_eq!(brokers[1].admin("topic delete deleted --yes").0, 0);
    let after = record("kept", "after");
    let is_accepted =
        poll(async || brokers[0].try_send(&after).await.filter(|(code, _)| *code == 0));
    within(6 * DEADLINE, "free space", is_accepted).await;

    assert_succeeds(&["storage", "verify", &server.url()]);
    let kept = Broker::start(&[&server.url()]).await.try_consume("kept").await.unwrap();
    assert!(kept.len() > *kept_count);
}

#[test]
#[ignore = "needs PostgreSQL and root"]
fn topic_that_shares_its_tables_is_deleted_from_a_full_database() {
    run(fill_and_empty(&[request(&[("kept", 600_000)]), request(&[("deleted", 400_000)])]));
}

#[test]
#[ignore = "needs PostgreSQL and root"]
fn topic_that_shares_its_objects_is_deleted_from_a_full_database() {
    run(fill_and_empty(&[request(&[("kept", 400_000), ("deleted", 600_000)])]));
}

#[test]
#[ignore = "needs PostgreSQL and root"]
fn topic_of_small_records_is_deleted_from_a_full_database() {
    run(fill_and_empty(&[request(&[("kept", 1_000), ("deleted", 10_000)])]));
}

#[test]
#[ignore = "needs PostgreSQL and root"]
fn new_broker_spares_the_reserve_and_notices_a_larger_disk_during_a_backup() {
    run(async {
        let cluster = fill(&[request(&[("kept", 900_000)])]).await;
        let url = cluster.server.url();
        let (backup, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
        tokio::spawn(connection);
        backup.batch_execute("BEGIN; LOCK straum.reserve IN ACCESS SHARE MODE").await.unwrap();

        let broker = Broker::start(&[&url]).await;
        let request = record("kept", "v");
        assert_eq!(broker.try_send(&request).await.unwrap().0, KafkaStorageError.code());

        cluster.disk.grow(400);
        broker.send(&request).await;
    });
}

#[test]
#[ignore = "needs PostgreSQL and root"]
fn journal_in_a_database_that_another_application_has_filled_recovers() {
    run(async {
        let (disk, server) = start_on_small_disk().await;
        let bucket = tempfile::tempdir().unwrap();
        let broker = Broker::start(&[&bucket_url(bucket.path()), "--journal", &server.url()]).await;
        broker.send(&record("kept", "before")).await;

        let mut ballast = tempfile::tempfile_in(disk.path()).unwrap();
        wait_for("the diagnosis", async || {
            io::copy(&mut io::repeat(0), &mut ballast).unwrap_err();
            broker.try_send(&request(&[("kept", 10_000)])).await;
            broker.http("GET /readyz", "").contains(FULL)
        })
        .await;
        broker.assert_diagnosis_everywhere(FULL).await;

        drop(ballast);
        broker.send(&record("kept", "after")).await;
    });
}
