//! The program as its environment sees it: killed, ended, started twice, on a full disk, with settings that are wrong.

use std::collections::HashMap;
use std::fs::{File, Permissions};
use std::io::{BufRead, BufReader, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, SystemTime};

use crate::common::{ANYONE, Client, batch, commit, frame, name, produce};
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialDeletion;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DescribeUserScramCredentialsRequest, MetadataRequest, MetadataResponse,
    ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable, HeaderVersion};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use uuid::Uuid;

/// A running server, which ends with its test.
pub(crate) struct Program {
    pub(crate) child: Child,
    pub(crate) port: u16,
}

fn command(folder: &Path, port: u16) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_straum"));
    command.arg("--data-dir").arg(folder).arg(format!("--listen=127.0.0.1:{port}"));
    command.env("STRAUM_SERVER_LOG_RETENTION_MS", "-1"); // Most records here are from 1970.
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    command
}

/// A port for one test alone. The system may choose the same port for two tests.
pub(crate) fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let mut ports = std::iter::repeat_with(|| NEXT.fetch_add(1, Ordering::Relaxed));
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).unwrap()
}

impl Program {
    fn start(folder: &Path) -> Self {
        let port = free_port();
        let child = command(folder, port).stderr(Stdio::inherit()).spawn().unwrap();
        Self { child, port }
    }

    async fn client(&mut self) -> Client {
        loop {
            if let Ok(stream) = TcpStream::connect(("127.0.0.1", self.port)).await {
                return Client::on(stream);
            }
            assert_eq!(self.child.try_wait().unwrap(), None, "the server has ended");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

fn run(mut command: Command) -> (Option<i32>, String) {
    let Output { status, stderr, .. } = command.output().unwrap();
    (status.code(), String::from_utf8(stderr).unwrap())
}

fn numbered(n: i32) -> bytes::Bytes {
    batch((5, 0, n), &[(1, None, &n.to_string())])
}

#[tokio::test]
async fn what_is_acknowledged_survives_kills_and_is_there_once() {
    let folder = TempDir::new().unwrap();
    let (mut next, mut kills) = (0, 0);
    while kills < 3 {
        let mut program = Program::start(folder.path());
        let mut client = program.client().await;
        // A batch without an answer is sent again, as an idempotent producer does.
        let last = next + 20;
        while next < last {
            let produced = client.produce("t", numbered(next)).await;
            assert_eq!((produced.error_code, produced.base_offset), (0, i64::from(next)));
            next += 1;
        }
        client.send(&frame(&produce("t", vec![(0, numbered(next))]), 9, 1)).await;
        program.kill();
        kills += 1;
    }
    let mut program = Program::start(folder.path());
    let mut client = program.client().await;
    let (_, high_watermark, records) = client.fetch("t", 0).await;
    assert!((next..=next + 1).contains(&i32::try_from(high_watermark).unwrap()));
    assert!(!records.is_empty());
}

#[tokio::test]
async fn a_file_of_users_counts_once_so_that_who_is_removed_stays_so() {
    let folder = TempDir::new().unwrap();
    let users = folder.path().join("users.txt");
    std::fs::write(&users, "alice:secret\nbob:with:colon and space \n").unwrap();
    std::fs::set_permissions(&users, Permissions::from_mode(0o666)).unwrap();
    let mut refused = command(&folder.path().join("data"), free_port());
    refused.arg("--users").arg(&users);
    let (code, log) = run(refused);
    assert_eq!(code, Some(2));
    assert!(log.contains("others can write to it"), "{log}");
    std::fs::set_permissions(&users, Permissions::from_mode(0o644)).unwrap();
    let start = || {
        let port = free_port();
        let mut command = command(&folder.path().join("data"), port);
        let child = command.arg("--users").arg(&users).stderr(Stdio::inherit()).spawn().unwrap();
        Program { child, port }
    };
    for left in [&["alice", "bob"][..], &["bob"]] {
        let mut program = start();
        let mut client = program.client().await;
        let all = client.ask(&DescribeUserScramCredentialsRequest::default(), 0).await.results;
        assert_eq!(all.iter().map(|user| user.user.as_str()).collect::<Vec<_>>(), left);
        let alice = ScramCredentialDeletion::default().with_name("alice".to_owned().into());
        for mechanism in [1, 2] {
            let alice = alice.clone().with_mechanism(mechanism);
            let remove = AlterUserScramCredentialsRequest::default().with_deletions(vec![alice]);
            client.ask(&remove, 0).await;
        }
    }
}

/// The name and id of the next created topic; `None` if the connection was closed.
async fn created(client: &mut Client) -> Option<(TopicName, Uuid)> {
    let mut answer = client.receive().await?;
    ResponseHeader::decode(&mut answer, CreateTopicsResponse::header_version(7)).unwrap();
    let topic = CreateTopicsResponse::decode(&mut answer, 7).unwrap().topics.remove(0);
    assert_eq!(topic.error_code, 0);
    Some((topic.name, topic.topic_id))
}

/// nats-server#6888. `STRAUM_KILLS=200` is for a campaign.
#[tokio::test]
async fn no_kill_takes_a_topic_that_was_created_or_leaves_one_with_too_few_partitions() {
    const AT_ONCE: u32 = 50;
    let kills = std::env::var("STRAUM_KILLS").map_or(10, |kills| kills.parse().unwrap());
    let partitions = |n: u32| 1 + n % 5;
    let folder = TempDir::new().unwrap();
    let mut known = HashMap::new();
    for kill in 0..=kills {
        let mut program = Program::start(folder.path());
        let mut client = program.client().await;
        let all = client.ask(&MetadataRequest::default().with_topics(None), 12).await.topics;
        let mut there = HashMap::new();
        for topic in all {
            let name = topic.name.unwrap();
            let wanted = partitions(name.parse().unwrap());
            assert_eq!(topic.partitions.len(), wanted as usize, "{name:?} after {kill} kills");
            there.insert(name, topic.topic_id);
        }
        for (name, id) in &known {
            assert_eq!(there.get(name), Some(id), "{name:?} after {kill} kills");
        }
        if kill == kills {
            break;
        }
        for n in kill * AT_ONCE..(kill + 1) * AT_ONCE {
            let topic = CreatableTopic::default().with_name(name(&n.to_string()));
            let topic = topic.with_num_partitions(partitions(n).cast_signed());
            let request = CreateTopicsRequest::default().with_topics(vec![topic]);
            client.send(&frame(&request, 7, 0)).await;
        }
        for _ in 0..fastrand::Rng::with_seed(kill.into()).u32(1..AT_ONCE) {
            known.extend(created(&mut client).await);
        }
        program.kill();
        while let Some(topic) = created(&mut client).await {
            known.extend([topic]);
        }
    }
    assert!(known.len() >= kills as usize);
    println!("{} topics were created, and {kills} kills took none", known.len());
}

#[tokio::test]
async fn a_signal_ends_it_with_everything_answered() {
    let folder = TempDir::new().unwrap();
    let mut program = Program::start(folder.path());
    let mut client = program.client().await;
    client.produce("t", numbered(0)).await;
    let pid = rustix::process::Pid::from_child(&program.child);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(client.receive().await, None);
    assert_eq!(program.child.wait().unwrap().code(), Some(0));
}

#[tokio::test]
async fn what_cannot_work_is_told_with_an_exit_code_of_its_own() {
    let folder = TempDir::new().unwrap();
    let mut program = Program::start(folder.path());
    program.client().await;
    let (code, reason) = run(command(folder.path(), free_port()));
    assert!(code == Some(3) && reason.contains("another process"), "{code:?} {reason}");
    let other = TempDir::new().unwrap();
    let (code, reason) = run(command(other.path(), program.port));
    assert!(code == Some(1) && reason.contains("cannot listen"), "{code:?} {reason}");
    let mut unknown = command(other.path(), free_port());
    unknown.env("STRAUM_SERVER_SPEED", "9");
    let (code, reason) = run(unknown);
    assert!(code == Some(2) && reason.contains("STRAUM_SERVER_SPEED"), "{code:?} {reason}");
    let mut more = command(other.path(), free_port());
    more.args(["--advertise=a:1", "--advertise=b:2"]);
    let (code, reason) = run(more);
    assert!(code == Some(2) && reason.contains("more --advertise"), "{code:?} {reason}");
    let mut existing = command(&other.path().join("none"), free_port());
    existing.arg("--existing");
    let (code, reason) = run(existing);
    assert!(code == Some(3) && reason.contains("no journal"), "{code:?} {reason}");
}

/// Every path below a directory, with its modification time and, for a file, its content.
fn tree(path: &Path) -> Vec<(PathBuf, SystemTime, Option<Vec<u8>>)> {
    let modified = path.metadata().unwrap().modified().unwrap();
    let mut all = vec![(path.to_owned(), modified, std::fs::read(path).ok())];
    all.extend(
        path.read_dir().into_iter().flatten().flat_map(|entry| tree(&entry.unwrap().path())),
    );
    all.sort_unstable();
    all
}

/// The bytes are the header of a WAL segment and the start of a journal entry, both in format version 2.
#[test]
fn data_of_an_older_format_is_rejected_before_anything_is_written() {
    let wal = b"STRAUMW\n\x02\0\0\0\0\x02\0\0identity of test\0\0\0\0\0\0\0\0\
        \0\xd0\xb3\x05\xa2\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\xd6\xd1\x4c\x45";
    let entry = b"\0\0\0\0\0\0\0\0\x02\x01identity of test";
    for (option, name, bytes) in [
        ("--data-dir=", "00000000000000000000.wal", &wal[..]),
        ("--store=file://", "entry/00000000000000000000", &entry[..]),
    ] {
        let directory = TempDir::new().unwrap();
        let file = directory.path().join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, bytes).unwrap();
        let before = tree(directory.path());
        let mut command = Command::new(env!("CARGO_BIN_EXE_straum"));
        command.arg(format!("{option}{}", directory.path().display()));
        command.arg(format!("--listen=127.0.0.1:{}", free_port()));
        let (code, reason) = run(command);
        assert!(code == Some(3) && reason.contains("has format version 2,"), "{code:?} {reason}");
        assert_eq!(tree(directory.path()), before, "{option}");
    }
}

/// A torn end is what a power cut leaves. The segment is small, since a start looks through all of a torn one.
#[tokio::test]
async fn a_torn_end_is_cut_off_with_a_word_and_damage_is_refused() {
    let folder = TempDir::new().unwrap();
    let (server, ended) = crate::common::open(folder.path(), 64 * 1024);
    let mut client = Client::new(&server);
    for n in 0..3 {
        client.produce("t", numbered(n)).await;
    }
    server.stop().await;
    drop((server, client));
    ended.await.unwrap().unwrap();
    let segment = folder.path().join("00000000000000000000.wal");
    let segment = File::options().read(true).write(true).open(segment).unwrap();
    let mut good = [0; 4096];
    segment.read_exact_at(&mut good, 0).unwrap();
    let damage = |at: usize| {
        segment.write_all_at(&good, 0).unwrap();
        segment.write_all_at(&[good[at] ^ 1], at as u64).unwrap();
    };

    damage(70);
    let (code, reason) = run(command(folder.path(), free_port()));
    assert!(code == Some(3) && reason.contains("is damaged at byte 64"), "{code:?} {reason}");

    damage(good.iter().rposition(|&byte| byte != 0).unwrap());
    let port = free_port();
    let mut program = Program { child: command(folder.path(), port).spawn().unwrap(), port };
    assert_eq!(program.client().await.fetch("t", 0).await.1, 2);
    let mut stderr = program.child.stderr.take().unwrap();
    program.kill();
    let mut told = String::new();
    stderr.read_to_string(&mut told).unwrap();
    assert!(told.contains("a torn end was cut off"), "{told}");
}

#[tokio::test]
async fn monitoring_shows_how_far_a_group_is_behind() {
    let folder = TempDir::new().unwrap();
    let (port, monitor) = (free_port(), free_port());
    let mut command = command(folder.path(), port);
    command.arg(format!("--monitor=127.0.0.1:{monitor}")).stderr(Stdio::inherit());
    let mut program = Program { child: command.spawn().unwrap(), port };
    let mut client = program.client().await;
    for n in 0..5 {
        client.produce("t", numbered(n)).await;
    }
    client.ask(&commit("the \"g\"", 2), 8).await;

    let mut page = TcpStream::connect(("127.0.0.1", monitor)).await.unwrap();
    page.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.unwrap();
    let mut text = String::new();
    page.read_to_string(&mut text).await.unwrap();
    let lag = r#"straum_group_lag{group="the \"g\"",topic="t",partition="0"} 3"#;
    assert!(text.lines().any(|line| line == lag), "{text}");
    assert!(text.ends_with("# EOF\n"));
}

#[tokio::test]
async fn the_doctor_says_what_a_client_would_be_told() {
    let folder = TempDir::new().unwrap();
    let mut program = Program::start(folder.path());
    program.client().await;
    let examine = |address: String| {
        let mut doctor = Command::new(env!("CARGO_BIN_EXE_straum"));
        let output = doctor.args(["doctor", &address]).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let (code, told) = examine(format!("localhost:{}", program.port));
    assert!(code == Some(0) && told.contains("can be reached"), "{told}");
    let (code, told) = examine(format!("127.0.0.1:{}", free_port()));
    assert!(code == Some(1) && told.contains("nobody listens"), "{told}");

    let port = free_port();
    let mut misled = command(&folder.path().join("other"), port);
    misled.arg(format!("--advertise=127.0.0.1:{}", free_port()));
    let mut misled = Program { child: misled.spawn().unwrap(), port };
    misled.client().await;
    let (code, told) = examine(format!("127.0.0.1:{port}"));
    assert!(code == Some(1) && told.contains("--advertise"), "{told}");
}

/// The ports of the brokers of which a client at a port is told, once there are so many.
async fn told_at(port: u16, count: usize) -> Vec<i32> {
    loop {
        tokio::time::sleep(Duration::from_millis(10)).await;
        let Ok(stream) = TcpStream::connect(("127.0.0.1", port)).await else { continue };
        let mut client = Client::on(stream);
        client.send(&frame(&MetadataRequest::default(), 12, 1)).await;
        // A broker closes connections when another one has changed the same before.
        if let Some(mut answer) = client.receive().await {
            ResponseHeader::decode(&mut answer, MetadataResponse::header_version(12)).unwrap();
            let answer = MetadataResponse::decode(&mut answer, 12).unwrap();
            let mut ports: Vec<_> = answer.brokers.iter().map(|broker| broker.port).collect();
            ports.sort_unstable();
            if ports.len() == count {
                return ports;
            }
        }
    }
}

#[tokio::test]
async fn clients_of_each_listener_are_told_the_addresses_for_that_listener() {
    let folder = TempDir::new().unwrap();
    let ports = [(); 4].map(|()| free_port());
    let start = |[first, second]: [u16; 2], advertised: [&str; 2]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_straum"));
        command.arg(format!("--store=file://{}", folder.path().display())).arg("--linger=0");
        command.args([first, second].map(|port| format!("--listen=127.0.0.1:{port}")));
        command.args(advertised.iter().filter(|address| !address.is_empty()));
        Program { child: command.spawn().unwrap(), port: first }
    };
    let _a = start([ports[0], ports[1]], ["--advertise=127.0.0.1:1", "--advertise=127.0.0.1:2"]);
    assert_eq!(told_at(ports[1], 1).await, [2]);
    let _b = start([ports[2], ports[3]], ["--advertise=127.0.0.1:3", ""]);
    for [first, second] in [[ports[0], ports[1]], [ports[2], ports[3]]] {
        assert_eq!(told_at(first, 2).await, [1, 3]);
        assert_eq!(told_at(second, 2).await, [2, i32::from(ports[3])]);
    }
}

#[tokio::test]
async fn localhost_works_whether_a_client_takes_it_for_an_address_of_ipv4_or_of_ipv6() {
    let local: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let has = |ip: &IpAddr| TcpListener::bind((*ip, 0)).is_ok();
    for host in ["localhost", "PLAINTEXT://0.0.0.0", "PLAINTEXT://[::]"] {
        let (folder, port) = (TempDir::new().unwrap(), free_port());
        let mut command = Command::new(env!("CARGO_BIN_EXE_straum"));
        command.arg("--data-dir").arg(folder.path()).arg(format!("--listen={host}:{port}"));
        let mut program = Program { child: command.spawn().unwrap(), port };
        program.client().await;
        for ip in local.into_iter().filter(has) {
            let mut client = Client::on(TcpStream::connect((ip, port)).await.unwrap());
            let answer = client.ask(&MetadataRequest::default(), 12).await;
            assert_eq!(&*answer.brokers[0].host, ip.to_string());
        }
    }
}

/// A file system of a size of its own, while this lives.
pub(crate) struct SmallDisk(pub(crate) TempDir);

impl SmallDisk {
    /// `None` where nothing may be mounted.
    pub(crate) fn mount(size_mib: u32) -> Option<Self> {
        let folder = TempDir::new().unwrap();
        let size = format!("size={size_mib}m");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &size, "straum-test"]).arg(folder.path());
        mount.status().is_ok_and(|status| status.success()).then(|| Self(folder))
    }

    pub(crate) fn grow(&self, size_mib: u32) {
        let size = format!("remount,size={size_mib}m");
        let mut mount = Command::new("mount");
        assert!(mount.args(["-o", &size]).arg(self.0.path()).status().unwrap().success());
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        Command::new("umount").arg(self.0.path()).status().ok();
    }
}

#[tokio::test]
async fn on_a_full_disk_produces_can_be_retried_and_fetches_work() {
    let Some(disk) = SmallDisk::mount(150) else {
        println!("skipped: nothing may be mounted here");
        return;
    };
    let mut program = Program::start(disk.0.path());
    let mut client = program.client().await;
    let large = batch(ANYONE, &[(1, None, &"x".repeat(1_000_000))]);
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
        assert_eq!(client.fetch("t", offset).await.2.len(), large.len());
    }
    disk.grow(400);
    assert_eq!(client.produce("t", large).await.base_offset, stored);
}

/// Else only a larger disk would help.
#[tokio::test]
async fn on_a_full_disk_a_topic_can_be_deleted_and_its_room_is_there_for_others() {
    let Some(disk) = SmallDisk::mount(300) else {
        println!("skipped: nothing may be mounted here");
        return;
    };
    let mut program = Program::start(disk.0.path());
    let mut client = program.client().await;
    for size in [1_000_000, 100_000, 10_000, 1_000, 100, 1] {
        let record = batch(ANYONE, &[(1, None, &"x".repeat(size))]);
        while client.produce("old", record.clone()).await.error_code == 0 {}
    }
    let request = DeleteTopicsRequest::default().with_topic_names(vec![name("old")]);
    assert_eq!(client.ask(&request, 5).await.responses[0].error_code, 0);
    let append = async {
        let small = batch(ANYONE, &[(1, None, "v")]);
        while client.produce("new", small.clone()).await.error_code != 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let appended = tokio::time::timeout(Duration::from_secs(30), append).await;
    assert!(appended.is_ok(), "everything was deleted, and there is no room");
}

/// Each client can cause them at will.
#[tokio::test]
async fn the_log_has_a_few_lines_of_a_kind_however_often_clients_do_the_same() {
    let (folder, port) = (TempDir::new().unwrap(), free_port());
    let mut program = Program { child: command(folder.path(), port).spawn().unwrap(), port };
    for _ in 0..200 {
        let mut client = program.client().await;
        client.send(b"GET / HTTP/1.1\r\n\r\n").await;
        assert_eq!(client.receive().await, None);
    }
    let mut stderr = program.child.stderr.take().unwrap();
    program.kill();
    let mut told = String::new();
    stderr.read_to_string(&mut told).unwrap();
    let lines = told.lines().filter(|line| line.contains("closed the connection")).count();
    assert!((1..100).contains(&lines), "{told}");
}

/// The journal needs one for each new segment; without it the server ends.
#[tokio::test]
async fn clients_that_do_nothing_do_not_take_the_last_file_handle() {
    let (folder, port) = (TempDir::new().unwrap(), free_port());
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -n 64 && exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_straum")]);
    limited.arg("--data-dir").arg(folder.path()).arg(format!("--listen=127.0.0.1:{port}"));
    let child = limited.stderr(Stdio::null()).spawn().unwrap();
    let mut program = Program { child, port };
    let mut client = program.client().await;
    client.create("t", 1, &[]).await;
    let mut idle = Vec::new();
    for _ in 0..64 {
        idle.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
    }
    let large = batch(ANYONE, &[(1, None, &"x".repeat(1_000_000))]);
    for n in 0..100 {
        let produced = client.try_ask(&produce("t", vec![(0, large.clone())]), 9).await;
        assert!(produced.is_some(), "the server is gone after {n} MB, with {} idle", idle.len());
    }
}

#[test]
fn the_first_line_says_for_how_long_records_are_kept() {
    for (options, kept) in
        [(&[][..], "for 7 days"), (&["--log-retention-hours=36"], "for 36 hours")]
    {
        let (folder, port) = (TempDir::new().unwrap(), free_port());
        let mut command = command(folder.path(), port);
        command.env_remove("STRAUM_SERVER_LOG_RETENTION_MS").args(options);
        let mut program = Program { child: command.spawn().unwrap(), port };
        let mut first = String::new();
        BufReader::new(program.child.stderr.as_mut().unwrap()).read_line(&mut first).unwrap();
        assert!(first.contains(kept), "{first}");
    }
}
