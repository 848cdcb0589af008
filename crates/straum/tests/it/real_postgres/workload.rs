//! Kafka's features on PostgreSQL, and the failover of a broker.

use std::fs;
use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::messages::{
    OffsetCommitResponse, ProduceResponse, ResponseHeader, TransactionalId,
};
use kafka_protocol::protocol::{Decodable, HeaderVersion};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::sleep;

use super::broker::{Broker, GROUP, assert_succeeds, bucket_url, record, run_command};
use super::server::Server;
use super::{DEADLINE, poll, run, wait_for, within};
use crate::common::{
    ConfigResource, NON_IDEMPOTENT, ProducerIdAndEpoch, batch, encode_frame, end_txn_request,
    init_producer_id_request, offset_commit_request, produce_request, str_bytes,
    transactional_batch,
};

const DISKLESS: &[(&str, &str)] = &[("diskless.enable", "true")];

/// Produces a value to each of the topics in one transaction, and commits or aborts it.
pub(super) async fn transact(broker: &Broker, topics: &[&str], value: &str, is_commit: bool) {
    let key = (1, "x");
    let init = init_producer_id_request("x");
    let producer = broker
        .coordinate(key, (&init, 5), |response| (response.error_code == 0).then_some(response))
        .await;
    let producer = ProducerIdAndEpoch::from(&producer);
    let records = transactional_batch(producer.at_sequence(0), &[(1, None, value)]);
    for topic in topics {
        let request = produce_request(topic, vec![(0, records.clone())]);
        broker.send(&request.with_transactional_id(Some(TransactionalId(str_bytes("x"))))).await;
    }
    let end = end_txn_request("x", producer, is_commit);
    broker.coordinate(key, (&end, 5), |response| (response.error_code == 0).then_some(())).await;
}

/// Uses records, transactions, a diskless topic `d` and a group on a new cluster of two brokers.
pub(super) async fn exercise(location: &[&str]) {
    let (first, second) = tokio::join!(Broker::start(location), Broker::start(location));
    first.client().await.create_topic("d", 1, DISKLESS).await;
    assert_eq!(first.produce("plain").await, 0);
    assert_eq!(second.send(&record("d", "plain")).await, 0);
    transact(&first, &["t", "d"], "aborted", false).await;
    transact(&second, &["t", "d"], "committed", true).await;
    for topic in ["t", "d"] {
        first.send(&record(topic, "last")).await;
        let values = first.client().await.read_committed(topic).await;
        assert_eq!(values, ["plain", "committed", "last"]);
    }
    let large = "x".repeat(100_000);
    first.produce(&large).await;
    second.consume_through(&large).await;
    first.commit_offset(3).await;
    let member = second.join_group().await;
    first.heartbeat(&member).await;
    assert_eq!(second.committed_offset().await, 3);
    assert_succeeds(&[&["storage", "verify"], location].concat());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn diskless_records_bypass_the_database_and_their_uploads_delay_no_other_topic() {
    run(async {
        let server = Server::primary().await;
        let bucket = TempDir::new().unwrap();
        let broker = Broker::start(&[&bucket_url(bucket.path()), "--journal", &server.url()]).await;
        broker.client().await.create_topic("d", 1, DISKLESS).await;
        let obstacle = bucket.path().join("data");
        fs::write(&obstacle, "").unwrap();
        let request = record("d", "bypassing");
        let others = async {
            for _ in 0..20 {
                broker.produce("journaled").await;
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            _ = broker.send(&request) => panic!("a record was acknowledged without its upload"),
            () = others => fs::remove_file(obstacle).unwrap(),
        }
        assert_eq!(broker.send(&request).await, 0);
        assert_eq!(broker.try_consume("d").await.unwrap(), [(0, "bypassing".into())].into());
        assert!(server.has_entry("journaled").await && !server.has_entry("bypassing").await);
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn small_changes_reach_the_bucket_and_an_idle_cluster_uploads_nothing() {
    run(async {
        let server = Server::primary().await;
        let bucket = TempDir::new().unwrap();
        let location =
            [&*bucket_url(bucket.path()), "--journal", &server.url(), "--upload-interval=1"];
        let segments =
            || fs::read_dir(bucket.path().join("segment")).into_iter().flatten().flatten();
        let is_uploaded = |text: &str| {
            let mut contents = segments().filter_map(|file| fs::read(file.path()).ok());
            contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
        };
        // Both brokers may upload a segment, under keys that differ after its position.
        let newest_position = || {
            let name = segments().map(|file| file.file_name()).max().unwrap();
            name.to_str().unwrap().split_once('-').unwrap().0.to_owned()
        };
        let (first, second) = tokio::join!(Broker::start(&location), Broker::start(&location));
        first.wait_for_log("recovery_point_seconds=1").await;
        first.produce("first record").await;
        second.produce("second record").await;
        wait_for("the records", async || is_uploaded("second record")).await;
        assert!(is_uploaded("first record"));

        let mut commit = offset_commit_request("g", 2);
        commit.topics[0].partitions[0].committed_metadata = Some(str_bytes("my commit"));
        let is_committed = |response: OffsetCommitResponse| {
            (response.topics[0].partitions[0].error_code == 0).then_some(())
        };
        first.coordinate(GROUP, (&commit, 8), is_committed).await;
        wait_for("the offset commit", async || is_uploaded("my commit")).await;

        // Two rounds of heartbeats, a restart, and the sweeps of all background tasks at its start.
        let position = newest_position();
        drop(second);
        let _restarted = Broker::start(&location).await;
        sleep(Duration::from_secs(7)).await;
        assert_eq!(newest_position(), position);
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn pipelined_records_keep_their_order_while_diskless_is_toggled() {
    run(async {
        let server = Server::primary().await;
        let bucket = TempDir::new().unwrap();
        let location = [&*bucket_url(bucket.path()), "--journal", &server.url(), "--linger=500"];
        let broker = Broker::start(&location).await;
        broker.client().await.create_topic("t", 1, &[]).await;
        let mut producer = broker.client().await;
        let mut admin = broker.client().await;
        let values: Vec<_> = (0..40).map(|index| format!("value {index:02}")).collect();
        for (round, values) in values.chunks(4).enumerate() {
            let is_diskless = ["true", "false"][round % 2];
            let toggled =
                admin.set_config(ConfigResource::Topic("t"), "diskless.enable", is_diskless).await;
            assert_eq!(toggled.error_code, 0);
            for value in values {
                let batch = batch(NON_IDEMPOTENT, &[(1, None, value)]);
                producer.send(&encode_frame(&produce_request("t", vec![(0, batch)]), 9, 0)).await;
            }
            sleep(Duration::from_millis(50)).await;
        }
        for offset in 0..40 {
            let mut body = within(DEADLINE, "a response", producer.receive()).await.unwrap();
            ResponseHeader::decode(&mut body, ProduceResponse::header_version(9)).unwrap();
            let response = ProduceResponse::decode(&mut body, 9).unwrap();
            assert_eq!(response.responses[0].partition_responses[0].base_offset, offset);
        }
        assert_eq!(broker.consume_through("value 39").await, values);
        let journaled = join_all(values.iter().map(|value| server.has_entry(value))).await;
        assert!(journaled.contains(&true) && journaled.contains(&false), "only one path was used");
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn killed_or_paused_broker_leaves_metadata_and_its_group_moves() {
    run(async {
        let server = Server::primary().await;
        let location = [&*server.url()];
        let mut brokers = join_all([(); 3].map(|()| Broker::start(&location))).await;
        brokers[0].produce("v").await;
        brokers[0].commit_offset(1).await;
        let member = brokers[0].join_group().await;
        for signal in [Signal::KILL, Signal::STOP] {
            brokers[0].wait_for_brokers(brokers.len()).await;
            let find = async || brokers[0].find_coordinator(GROUP).await;
            let port = brokers[0].retry("the coordinator", find).await;
            let failed =
                brokers.remove(brokers.iter().position(|broker| broker.port() == port).unwrap());
            failed.signal(signal);

            let survivor = &brokers[0];
            survivor.wait_for_brokers(brokers.len()).await;
            let metadata = survivor.metadata().await;
            assert!(metadata.brokers.iter().all(|broker| broker.port != i32::from(port)));
            let leader = metadata.topics[0].partitions[0].leader_id;
            assert!(metadata.brokers.iter().any(|broker| broker.node_id == leader));
            // The failure detector's doing, and not that of the session timeout.
            let line = format!("evicting it host=\"127.0.0.1\" port={port}");
            wait_for(&line, async || brokers.iter().any(|broker| broker.log().contains(&line)))
                .await;
            let has_moved = async || {
                survivor.find_coordinator(GROUP).await.filter(|other_port| *other_port != port)
            };
            survivor.retry("a new coordinator", has_moved).await;
            survivor.heartbeat(&member).await;
            assert_eq!(survivor.committed_offset().await, 1);
        }
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn deleted_records_and_abandoned_uploads_leave_the_database() {
    run(async {
        let server = Server::primary().await;
        let broker = Broker::start(&[&server.url()]).await;
        broker.fill(28).await;
        let size = "SELECT coalesce(sum(length(bytes)), 0) FROM straum.object_parts";
        // Three segments, of which the two newest stay for their snapshots.
        server.wait_until(&format!("({size}) > 25e6")).await;
        broker.client().await.delete_topic("bulk").await;
        broker.produce("retained").await;
        let abandon = "INSERT INTO straum.objects (id) VALUES (1);
            INSERT INTO straum.object_parts VALUES (1, 0, 'part');
            UPDATE straum.objects SET modified_at = now() - interval '1 hour'";
        server.sql(abandon).await;
        let is_collected = format!(
            "SELECT ({size}) < 20e6 AND NOT EXISTS (SELECT FROM straum.objects WHERE id = 1)"
        );
        let collected = poll(async || (server.sql(&is_collected).await == "t").then_some(()));
        within(3 * DEADLINE, "a garbage collection, which runs once a minute", collected).await;
        assert_succeeds(&["storage", "verify", &server.url()]);
        Broker::start(&[&server.url()]).await.consume_through("retained").await;
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn lost_row_of_a_segment_costs_as_many_records_as_a_corrupt_one() {
    run(async {
        let server = Server::primary().await;
        let broker = Broker::start(&[&server.url()]).await;
        broker.fill(20).await;
        server.trim_beyond(5).await;
        drop(broker);
        let verify_after = async |change: &str| {
            let row =
                "(SELECT min(byte_offset) FROM straum.object_parts WHERE byte_offset >= 4194304)";
            server.sql(&format!("{change} WHERE byte_offset = {row}")).await;
            let (code, output) = run_command(&["storage", "verify", &server.url()]);
            let losses = output.lines().filter(|line| line.contains("offsets"));
            (code, losses.map(str::to_owned).collect::<Vec<_>>())
        };
        let zero =
            "UPDATE straum.object_parts SET bytes = decode(repeat('00', length(bytes)), 'hex')";
        let corrupt = verify_after(zero).await;
        assert!(corrupt.0 == 3 && !corrupt.1.is_empty(), "{corrupt:?}");
        assert_eq!(verify_after("DELETE FROM straum.object_parts").await, corrupt);
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn verify_reports_a_corrupt_row_that_only_brokers_need() {
    run(async {
        // After a trim, the first row is the last entry of the snapshot.
        let [first, last] = ["min", "max"].map(|function| {
            format!("position = (SELECT {function}(position) FROM straum.journal)")
        });
        for (is_trimmed, change) in [
            (false, format!("DELETE FROM straum.journal WHERE {first}")),
            (true, format!("DELETE FROM straum.journal WHERE {first}")),
            (true, format!("UPDATE straum.journal SET checksum = 1 WHERE {last}")),
            (true, "UPDATE straum.cluster SET first_position = first_position + 1".into()),
        ] {
            let server = Server::primary().await;
            let broker = Broker::start(&[&server.url()]).await;
            if is_trimmed {
                broker.fill(12).await;
                server.trim_beyond(5).await;
            }
            broker.send(&record("t", "kept")).await;
            drop(broker);
            server.sql(&change).await;

            let (code, output) = run_command(&["storage", "verify", &server.url()]);

            assert!(code == 3 && output.contains("Lost records:\n  none"), "{output}");
            assert_succeeds(&["storage", "repair", &server.url(), "--accept-data-loss"]);
            Broker::start(&[&server.url()]).await.consume_through("kept").await;
        }
    });
}
