//! Tests of the broker as an OS process: signals, crashes, exit codes, a full disk and invalid
//! settings.

use std::collections::HashMap;
use std::fs::{File, Permissions};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialDeletion;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, CreateTopicsRequest, CreateTopicsResponse,
    DescribeUserScramCredentialsRequest, MetadataRequest, MetadataResponse, ResponseHeader,
    TopicName,
};
use kafka_protocol::protocol::{Decodable, HeaderVersion};
use rustix::process::Signal;
use straum_test_scale::scaled;
use tempfile::TempDir;
use tokio::net::TcpStream;
use uuid::Uuid;

use crate::broker_process::{
    BINARY, BrokerProcess, Exit, READY, free_port, isolated_command, run_to_exit, serve_command,
    straum_command,
};
use crate::common::{
    Client, Fetched, NON_IDEMPOTENT, ProducerFields, batch, encode_frame, open_broker,
    produce_request, topic_name,
};
use crate::directories::{SmallDisk, snapshot_directory};

fn broker_command(dir: &Path, port: u16) -> Command {
    let mut command = serve_command();
    command.arg("--data-dir").arg(dir).arg(format!("--listen=127.0.0.1:{port}"));
    command.env("STRAUM_SERVER_LOG_RETENTION_MS", "-1"); // Most test records are dated 1970.
    command
}

/// Spawns a standalone broker on a free port.
fn spawn_broker(dir: &Path, options: &[&str]) -> BrokerProcess {
    let port = free_port();
    BrokerProcess::spawn(broker_command(dir, port).args(options), port)
}

fn sequenced_batch(n: i32) -> bytes::Bytes {
    batch(ProducerFields::first_epoch(5, n), &[(1, None, &n.to_string())])
}

#[tokio::test]
async fn acknowledged_records_survive_kills_exactly_once() {
    let dir = TempDir::new().unwrap();
    let mut next = 0;
    let mut kills = 0;
    while kills < 3 {
        let mut broker = spawn_broker(dir.path(), &[]);
        let mut client = broker.client().await;
        // Like an idempotent producer, retry the batch that was in flight during the previous kill.
        let last = next + 20;
        while next < last {
            let produced = client.produce("t", sequenced_batch(next)).await;
            assert_eq!((produced.error_code, produced.base_offset), (0, i64::from(next)));
            next += 1;
        }
        client
            .send(&encode_frame(&produce_request("t", vec![(0, sequenced_batch(next))]), 9, 1))
            .await;
        broker.kill();
        kills += 1;
    }
    let mut broker = spawn_broker(dir.path(), &[]);
    let mut client = broker.client().await;
    let Fetched { high_watermark, records, .. } = client.fetch("t", 0).await;
    assert!((next..=next + 1).contains(&i32::try_from(high_watermark).unwrap()));
    assert!(!records.is_empty());
}

#[tokio::test]
async fn users_file_is_imported_once_so_deleted_users_stay_deleted() {
    let dir = TempDir::new().unwrap();
    let users = dir.path().join("users.txt");
    std::fs::write(&users, "alice:secret\nbob:with:colon and space \n").unwrap();
    std::fs::set_permissions(&users, Permissions::from_mode(0o666)).unwrap();
    let mut command = broker_command(&dir.path().join("data"), free_port());
    command.arg("--users").arg(&users);
    let Exit { code, log } = run_to_exit(&mut command);
    assert_eq!(code, Some(2));
    assert!(log.contains("writable by its group or by others"), "{log}");
    std::fs::set_permissions(&users, Permissions::from_mode(0o644)).unwrap();
    let users_option = format!("--users={}", users.display());
    for remaining in [&["alice", "bob"][..], &["bob"]] {
        let mut broker = spawn_broker(&dir.path().join("data"), &[&users_option]);
        let mut client = broker.client().await;
        let all = client.call(&DescribeUserScramCredentialsRequest::default(), 0).await.results;
        assert_eq!(all.iter().map(|user| user.user.as_str()).collect::<Vec<_>>(), remaining);
        let alice = ScramCredentialDeletion::default().with_name("alice".to_owned().into());
        for mechanism in [1, 2] {
            let alice = alice.clone().with_mechanism(mechanism);
            let remove = AlterUserScramCredentialsRequest::default().with_deletions(vec![alice]);
            client.call(&remove, 0).await;
        }
    }
}

/// Reads the next `CreateTopics` response. Returns the topic's name and ID, or `None` if the
/// connection was closed.
async fn receive_create_topics_response(client: &mut Client) -> Option<(TopicName, Uuid)> {
    let mut response = client.receive().await?;
    ResponseHeader::decode(&mut response, CreateTopicsResponse::header_version(7)).unwrap();
    let topic = CreateTopicsResponse::decode(&mut response, 7).unwrap().topics.remove(0);
    assert_eq!(topic.error_code, 0);
    Some((topic.name, topic.topic_id))
}

/// Guards against the bug in nats-server#6888.
#[tokio::test]
async fn topic_creation_is_durable_and_atomic_across_kills() {
    const TOPICS_PER_ROUND: u32 = 50;
    let kills = scaled(10);
    let partitions = |n: u32| 1 + n % 5;
    let dir = TempDir::new().unwrap();
    let mut acknowledged = HashMap::new();
    for kill in 0..=kills {
        let mut broker = spawn_broker(dir.path(), &[]);
        let mut client = broker.client().await;
        let all = client.at_version(12).list_topics().await;
        let mut recovered = HashMap::new();
        for topic in all {
            let name = topic.name.unwrap();
            let expected = partitions(name.parse().unwrap());
            assert_eq!(topic.partitions.len(), expected as usize, "{name:?} after {kill} kills");
            recovered.insert(name, topic.topic_id);
        }
        for (name, id) in &acknowledged {
            assert_eq!(recovered.get(name), Some(id), "{name:?} after {kill} kills");
        }
        if kill == kills {
            break;
        }
        for n in kill * TOPICS_PER_ROUND..(kill + 1) * TOPICS_PER_ROUND {
            let topic = CreatableTopic::default()
                .with_replication_factor(1)
                .with_name(topic_name(&n.to_string()));
            let topic = topic.with_num_partitions(partitions(n).cast_signed());
            let request = CreateTopicsRequest::default().with_topics(vec![topic]);
            client.send(&encode_frame(&request, 7, 0)).await;
        }
        for _ in 0..fastrand::Rng::with_seed(kill.into()).u32(1..TOPICS_PER_ROUND) {
            acknowledged.extend(receive_create_topics_response(&mut client).await);
        }
        broker.kill();
        while let Some(topic) = receive_create_topics_response(&mut client).await {
            acknowledged.extend([topic]);
        }
    }
    assert!(acknowledged.len() >= kills as usize);
    println!("all {} acknowledged topics survived {kills} kills", acknowledged.len());
}

#[tokio::test]
async fn sigterm_shuts_down_cleanly() {
    let dir = TempDir::new().unwrap();
    let mut broker = spawn_broker(dir.path(), &[]);
    let mut client = broker.client().await;
    client.produce("t", sequenced_batch(0)).await;
    broker.child.signal(Signal::TERM);
    assert_eq!(client.receive().await, None);
    assert_eq!(broker.child.wait_for_exit(), Some(0));
}

/// Death by the signal's default action would not do: process 1 of a container has none.
#[test]
fn sigterm_is_handled_while_waiting_for_postgres() {
    let mut command = serve_command();
    command.arg(format!("--store=postgres://straum@127.0.0.1:{}/straum", free_port()));
    let mut broker = BrokerProcess::spawn(command.arg("--listen=127.0.0.1:0"), 0);
    broker.wait_for_log("waiting for PostgreSQL");
    assert_eq!(broker.child.terminate(), Some(0));
}

#[tokio::test]
async fn startup_errors_have_distinct_exit_codes() {
    let dir = TempDir::new().unwrap();
    let mut broker = spawn_broker(dir.path(), &[]);
    broker.client().await;
    let Exit { code, log } = run_to_exit(&mut broker_command(dir.path(), free_port()));
    assert!(code == Some(3) && log.contains("another process"), "{code:?} {log}");
    let other = TempDir::new().unwrap();
    let Exit { code, log } = run_to_exit(&mut broker_command(other.path(), broker.port));
    assert!(code == Some(1) && log.contains("cannot listen"), "{code:?} {log}");
    let mut unknown = broker_command(other.path(), free_port());
    unknown.env("STRAUM_SERVER_SPEED", "9");
    let Exit { code, log } = run_to_exit(&mut unknown);
    assert!(code == Some(2) && log.contains("STRAUM_SERVER_SPEED"), "{code:?} {log}");
    let mut extra_advertise = broker_command(other.path(), free_port());
    extra_advertise.args(["--advertise=a:1", "--advertise=b:2"]);
    let Exit { code, log } = run_to_exit(&mut extra_advertise);
    assert!(code == Some(2) && log.contains("more --advertise"), "{code:?} {log}");
    let mut existing = broker_command(&other.path().join("none"), free_port());
    existing.arg("--existing");
    let Exit { code, log } = run_to_exit(&mut existing);
    assert!(code == Some(3) && log.contains("no existing data"), "{code:?} {log}");
}

/// The bytes are the header of a WAL segment and the start of a journal entry, both in format
/// version 2.
#[test]
fn older_format_is_rejected_before_any_write() {
    let wal = b"STRAUMW\n\x02\0\0\0\0\x02\0\0identity of test\0\0\0\0\0\0\0\0\
        \0\xd0\xb3\x05\xa2\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\xd6\xd1\x4c\x45";
    let entry = b"\0\0\0\0\0\0\0\0\x02\x01identity of test";
    for (option, name, bytes) in [
        ("--data-dir=", "00000000000000000000.wal", &wal[..]),
        ("--store=file://", "entry/00000000000000000000", &entry[..]),
    ] {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, bytes).unwrap();
        let before = snapshot_directory(dir.path());
        let mut command = serve_command();
        command.arg(format!("{option}{}", dir.path().display()));
        command.arg(format!("--listen=127.0.0.1:{}", free_port()));
        let Exit { code, log } = run_to_exit(&mut command);
        assert!(code == Some(3) && log.contains("has format version 2,"), "{code:?} {log}");
        assert_eq!(snapshot_directory(dir.path()), before, "{option}");
    }
}

#[test]
fn wrong_storage_location_is_rejected_before_any_write() {
    for (option, file, existing, expected) in [
        ("--store=file://", "other/file", true, "no existing data"),
        ("--store=file://", "data/clock", true, "no existing data"),
        ("--store=file://", "data/00000000000000000000.wal", false, "straum storage copy"),
        ("--data-dir=", "data/entry/00000000000000000000", false, "straum storage copy"),
    ] {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join(file);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "").unwrap();
        let before = snapshot_directory(dir.path());
        let mut command = serve_command();
        command.arg(format!("{option}{}/data", dir.path().display()));
        command.arg("--listen=127.0.0.1:0").args(existing.then_some("--existing"));
        let Exit { code, log } = run_to_exit(&mut command);
        assert!(code == Some(3) && log.contains(expected), "{code:?} {log}");
        assert_eq!(snapshot_directory(dir.path()), before, "{log}");
    }
}

#[test]
#[ignore = "slow"]
fn restart_checks_cluster_name_and_only_standalone_broker_applies_changed_option() {
    for (option, expected) in [
        ("--data-dir=", ["for 1 minutes", "options have changed"]),
        ("--store=file://", ["for 7 days", "config set log.retention.ms=60000"]),
    ] {
        let dir = TempDir::new().unwrap();
        let command = |options: &[&str]| {
            let mut command = serve_command();
            command.arg(format!("{option}{}", dir.path().display())).arg("--listen=127.0.0.1:0");
            command.args(options);
            command
        };
        let startup_log = |options: &[&str]| {
            let mut broker = BrokerProcess::spawn(&mut command(options), 0);
            broker.wait_for_log(READY);
            broker.log().lines().take_while(|line| !line.contains(READY)).collect::<String>()
        };
        assert!(startup_log(&["--cluster-name=production"]).contains("production"));
        let Exit { code, log } = run_to_exit(&mut command(&["--cluster-name=staging"]));
        let message = "named production, but this broker has --cluster-name staging";
        assert!(code == Some(3) && log.contains(message), "{code:?} {log}");
        let log =
            startup_log(&["--cluster-name=production", "--existing", "--log-retention-minutes=1"]);
        assert!(expected.iter().all(|text| log.contains(text)), "{log}");
        let log = startup_log(&["--cluster-name=production", "--log-cleaner-enable=false"]);
        assert!(log.contains("compacts nothing") && !log.contains("ignoring"), "{log}");
    }
}

/// A power failure leaves a torn tail. The segment is small because recovery scans the whole of a
/// torn segment.
#[tokio::test]
async fn startup_truncates_torn_tail_and_rejects_corruption() {
    let dir = TempDir::new().unwrap();
    let (server, exit) = open_broker(dir.path(), 64 * 1024);
    let mut client = Client::new(&server);
    for n in 0..3 {
        client.produce("t", sequenced_batch(n)).await;
    }
    server.shut_down().await;
    drop((server, client));
    exit.await.unwrap().unwrap();
    let segment = dir.path().join("00000000000000000000.wal");
    let segment = File::options().read(true).write(true).open(segment).unwrap();
    let mut intact = [0; 4096];
    segment.read_exact_at(&mut intact, 0).unwrap();
    let corrupt_byte = |position: usize| {
        segment.write_all_at(&intact, 0).unwrap();
        segment.write_all_at(&[intact[position] ^ 1], position as u64).unwrap();
    };

    corrupt_byte(70);
    let Exit { code, log } = run_to_exit(&mut broker_command(dir.path(), free_port()));
    assert!(code == Some(3) && log.contains("is corrupt at byte 64"), "{code:?} {log}");

    corrupt_byte(intact.iter().rposition(|&byte| byte != 0).unwrap());
    let mut broker = spawn_broker(dir.path(), &[]);
    assert_eq!(broker.client().await.fetch("t", 0).await.high_watermark, 2);
    broker.kill();
    let log = broker.log();
    assert!(log.contains("truncated a torn write"), "{log}");
}

#[tokio::test]
async fn metrics_report_group_lag_and_the_heap() {
    let dir = TempDir::new().unwrap();
    let mut broker = spawn_broker(dir.path(), &["--monitor=127.0.0.1:0"]);
    broker.wait_for_log(READY);
    let mut client = broker.client().await;
    for n in 0..5 {
        client.produce("t", sequenced_batch(n)).await;
    }
    client.commit_offset("the \"g\"", 2).await;

    let text = broker.http_get("/metrics");
    let lag = r#"straum_group_lag{group="the \"g\"",topic="t",partition="0"} 3"#;
    assert!(text.lines().any(|line| line == lag), "{text}");
    let heap_bytes = text.lines().find_map(|line| line.strip_prefix("straum_heap_bytes "));
    assert!(heap_bytes.unwrap().parse::<f64>().unwrap() > 0.0, "{text}");
    assert!(text.ends_with("# EOF\n"));
}

#[tokio::test]
async fn doctor_checks_advertised_address() {
    let dir = TempDir::new().unwrap();
    let mut broker = spawn_broker(dir.path(), &[]);
    broker.client().await;
    let run_doctor = |address: String| {
        let output = straum_command().args(["doctor", &address]).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let (code, report) = run_doctor(format!("localhost:{}", broker.port));
    assert!(code == Some(0) && report.contains("is reachable"), "{report}");
    let (code, report) = run_doctor(format!("127.0.0.1:{}", free_port()));
    assert!(code == Some(1) && report.contains("Check that the broker is running"), "{report}");

    let advertise = format!("--advertise=127.0.0.1:{}", free_port());
    let mut misconfigured = spawn_broker(&dir.path().join("other"), &[&advertise]);
    misconfigured.client().await;
    let (code, report) = run_doctor(format!("127.0.0.1:{}", misconfigured.port));
    assert!(code == Some(1) && report.contains("--advertise"), "{report}");
}

/// Waits until the metadata served at `port` lists `count` brokers, and returns their advertised
/// ports.
async fn wait_for_advertised_ports(port: u16, count: usize) -> Vec<i32> {
    loop {
        tokio::time::sleep(Duration::from_millis(10)).await;
        let Ok(stream) = TcpStream::connect(("127.0.0.1", port)).await else { continue };
        let mut client = Client::from_stream(stream);
        client.send(&encode_frame(&MetadataRequest::default(), 12, 1)).await;
        // A broker closes its connections if its write conflicts with another broker's.
        if let Some(mut response) = client.receive().await {
            ResponseHeader::decode(&mut response, MetadataResponse::header_version(12)).unwrap();
            let response = MetadataResponse::decode(&mut response, 12).unwrap();
            let mut ports: Vec<_> = response.brokers.iter().map(|broker| broker.port).collect();
            ports.sort_unstable();
            if ports.len() == count {
                return ports;
            }
        }
    }
}

#[tokio::test]
async fn each_listener_advertises_its_own_addresses() {
    let dir = TempDir::new().unwrap();
    let ports = [(); 4].map(|()| free_port());
    let start = |[first, second]: [u16; 2], advertised: [&str; 2]| {
        let mut command = serve_command();
        command.arg(format!("--store=file://{}", dir.path().display())).arg("--linger=0");
        command.args([first, second].map(|port| format!("--listen=127.0.0.1:{port}")));
        command.args(advertised.iter().filter(|address| !address.is_empty()));
        BrokerProcess::spawn(&mut command, first)
    };
    let _a = start([ports[0], ports[1]], ["--advertise=127.0.0.1:1", "--advertise=127.0.0.1:2"]);
    assert_eq!(wait_for_advertised_ports(ports[1], 1).await, [2]);
    let _b = start([ports[2], ports[3]], ["--advertise=127.0.0.1:3", ""]);
    for [first, second] in [[ports[0], ports[1]], [ports[2], ports[3]]] {
        assert_eq!(wait_for_advertised_ports(first, 2).await, [1, 3]);
        assert_eq!(wait_for_advertised_ports(second, 2).await, [2, i32::from(ports[3])]);
    }
}

#[tokio::test]
async fn localhost_is_reachable_over_ipv4_and_ipv6() {
    let local: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let is_available = |ip: &IpAddr| TcpListener::bind((*ip, 0)).is_ok();
    for host in ["localhost", "PLAINTEXT://0.0.0.0", "PLAINTEXT://[::]"] {
        let dir = TempDir::new().unwrap();
        let port = free_port();
        let mut command = serve_command();
        command.arg("--data-dir").arg(dir.path()).arg(format!("--listen={host}:{port}"));
        let mut broker = BrokerProcess::spawn(&mut command, port);
        broker.client().await;
        for ip in local.into_iter().filter(is_available) {
            let mut client = Client::from_stream(TcpStream::connect((ip, port)).await.unwrap());
            let response = client.call(&MetadataRequest::default(), 12).await;
            let expected = if host == "localhost" { host.to_owned() } else { ip.to_string() };
            assert_eq!(&*response.brokers[0].host, expected);
        }
    }
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn full_disk_fails_produce_retriably_and_serves_fetches() {
    let disk = SmallDisk::mount(150);
    let mut broker = spawn_broker(disk.path(), &[]);
    let mut client = broker.client().await;
    let large = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(1_000_000))]);
    let mut stored = 0;
    let error = loop {
        let produced = client.produce("t", large.clone()).await;
        if produced.error_code != 0 {
            break produced.error_code;
        }
        stored += 1;
    };
    assert!(error == 56 && stored > 60, "{error} after {stored}");
    for offset in [0, stored - 1] {
        assert_eq!(client.fetch("t", offset).await.records.len(), large.len());
    }
    disk.grow(400);
    assert_eq!(client.produce("t", large).await.base_offset, stored);
}

#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn changed_option_does_not_prevent_start_on_full_disk() {
    let disk = SmallDisk::mount(100);
    let mut broker = spawn_broker(disk.path(), &[]);
    let mut client = broker.client().await;
    for size in [1_000_000, 100_000, 10_000, 1_000, 100, 1] {
        let filler = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(size))]);
        while client.produce("t", filler.clone()).await.error_code == 0 {}
    }
    broker.kill();
    let mut broker = spawn_broker(disk.path(), &["--num-partitions=3"]);
    let mut client = broker.client().await;
    disk.grow(400);
    while client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await.error_code != 0 {}
    let created = client.metadata("new", true).await;
    assert_eq!(created.topics[0].partitions.len(), 3);
}

/// Otherwise the only way to recover would be a larger disk.
#[tokio::test]
#[ignore = "needs root, to mount a small disk"]
async fn deleting_topic_frees_space_on_full_disk() {
    let disk = SmallDisk::mount(300);
    let mut broker = spawn_broker(disk.path(), &[]);
    let mut client = broker.client().await;
    for size in [1_000_000, 100_000, 10_000, 1_000, 100, 1] {
        let filler = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(size))]);
        while client.produce("old", filler.clone()).await.error_code == 0 {}
    }
    assert_eq!(client.delete_topic("old").await, 0);
    let append = async {
        let small = batch(NON_IDEMPOTENT, &[(1, None, "v")]);
        while client.produce("new", small.clone()).await.error_code != 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let appended = tokio::time::timeout(Duration::from_secs(30), append).await;
    assert!(appended.is_ok(), "the disk is still full after deleting every topic");
}

/// Any client can trigger these log lines at will.
#[tokio::test]
async fn client_triggered_log_lines_are_rate_limited() {
    let dir = TempDir::new().unwrap();
    let mut broker = spawn_broker(dir.path(), &[]);
    for _ in 0..200 {
        let mut client = broker.client().await;
        client.send(b"GET / HTTP/1.1\r\n\r\n").await;
        assert_eq!(client.receive().await, None);
    }
    broker.kill();
    let log = broker.log();
    let lines = log.lines().filter(|line| line.contains("closing connection")).count();
    assert!((1..100).contains(&lines), "{log}");
}

/// The journal needs a file descriptor for each new segment, and the broker exits if it gets none.
#[tokio::test]
async fn idle_connections_do_not_exhaust_file_descriptors() {
    let dir = TempDir::new().unwrap();
    let port = free_port();
    let mut limited = isolated_command("sh");
    limited.args(["-c", "ulimit -n 64 && exec \"$0\" serve \"$@\"", BINARY]);
    limited.arg("--data-dir").arg(dir.path()).arg(format!("--listen=127.0.0.1:{port}"));
    let mut broker = BrokerProcess::spawn(&mut limited, port);
    let mut client = broker.client().await;
    client.create_topic("t", 1, &[]).await;
    let mut idle = Vec::new();
    for _ in 0..64 {
        idle.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
    }
    let large = batch(NON_IDEMPOTENT, &[(1, None, &"x".repeat(1_000_000))]);
    for n in 0..100 {
        let produced = client.try_call(&produce_request("t", vec![(0, large.clone())]), 9).await;
        assert!(
            produced.is_some(),
            "the broker exited after {n} MB, with {} idle connections",
            idle.len()
        );
    }
}
