//! Tests of `straum topic`, `group`, `user`, `acl`, `quota` and `cluster`, run as a user runs them.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kafka_protocol::messages::ApiKey;
use rustix::process::Signal;
use serde_json::{Value, json};
use straum_client::connection::{Connection, Connector, Endpoint};
use straum_client::membership::Membership;
use straum_client::producer::{NewRecord, Producer};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::broker_process::{
    BINARY, BrokerProcess, ChildProcess, free_port, isolated_command, serve_command, straum_command,
};
use crate::common::{Client, NON_IDEMPOTENT, TxnProducer, batch, compressed_batch};
use crate::tls::CertificateAuthority;

const TIMEOUT: Duration = Duration::from_mins(1);

/// Brokers, and a directory in which commands run against the first of them.
struct Cluster {
    brokers: Vec<BrokerProcess>,
    dir: TempDir,
}

/// The exit code, stdout and stderr of a command.
type Outcome = (i32, String, String);

impl Cluster {
    fn start(count: usize, options: &[&str]) -> Self {
        let dir = TempDir::new().unwrap();
        let store = format!("--store=file://{}/store", dir.path().display());
        let options = if count > 1 { &[options, &[&store]].concat() } else { options };
        let brokers = (0..count).map(|_| BrokerProcess::start_in(dir.path(), options)).collect();
        let cluster = Self { brokers, dir };
        while cluster.json("cluster status")["brokers"].as_array().unwrap().len() < count {}
        cluster
    }

    fn address(&self) -> String {
        format!("localhost:{}", self.brokers[0].port)
    }

    async fn client(&self) -> Client {
        Client::from_stream(TcpStream::connect(self.address()).await.unwrap())
    }

    /// Returns a shell command in which `straum` is the binary under test.
    fn shell(&self, script: &str) -> Command {
        let bin = Path::new(BINARY).parent().unwrap().display();
        let mut shell = isolated_command("sh");
        shell.args(["-c", script]).current_dir(&self.dir).stdin(Stdio::null());
        shell.env("PATH", format!("{bin}:{}", std::env::var("PATH").unwrap()));
        shell.env("STRAUM_BOOTSTRAP_SERVER", self.address());
        shell
    }

    fn outcome(&self, script: &str) -> Outcome {
        let output = self.shell(script).output().unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        let (code, stdout, stderr) = self.outcome(script);
        assert_eq!(code, 0, "{script}: {stderr}");
        stdout
    }

    #[track_caller]
    fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.run(&format!("straum {arguments} --json"))).unwrap()
    }

    /// Asserts that a script fails with this exit code, and one line that contains `reason`.
    #[track_caller]
    fn assert_fails(&self, script: &str, expected_code: i32, reason: &str) {
        let (code, _, stderr) = self.outcome(script);
        let is_clear = stderr.lines().count() == 1 && stderr.contains(reason);
        assert!(code == expected_code && is_clear, "{script}: exit code {code}: {stderr}");
    }

    fn spawn(&self, arguments: &str) -> ChildProcess {
        let mut shell = self.shell(&format!("exec straum {arguments}"));
        ChildProcess::spawn(shell.stdin(Stdio::piped()).stdout(Stdio::piped()))
    }
}

fn sorted_numbers(lines: &str) -> Vec<u32> {
    let mut numbers: Vec<_> = lines.lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

#[tokio::test]
#[ignore = "slow"]
async fn stuck_consumer_is_found_and_reset() {
    for brokers in [1, 3] {
        let cluster = Cluster::start(brokers, &[]);
        cluster.run("straum topic create t --partitions 8");
        cluster.run("seq 100 | sed 's/.*/&:&/' | straum topic produce t --key-separator :");
        let groups: Vec<_> = (0..8).map(|index| format!("g{index}")).collect();
        for group in &groups {
            cluster.run(&format!("straum group reset-offsets {group} --topic t --to -1 --yes"));
        }
        let listed = cluster.json("group list");
        let lags = listed
            .as_array()
            .unwrap()
            .iter()
            .map(|group| (group["group"].clone(), group["lag"].clone()));
        assert!(lags.eq(groups.iter().map(|group| (json!(group), json!(8)))), "{listed}");
        let topic = cluster.json("topic describe t");
        let is_stored = |partition: &Value| partition["size_bytes"].as_i64() > Some(0);
        assert!(topic["partitions"].as_array().unwrap().iter().all(is_stored), "{topic}");

        // A member that gets its partitions, and never commits.
        let connector = LossyConnector(Arc::default());
        let client = straum_client::Client::new(connector, &[cluster.address()], TIMEOUT);
        let mut member =
            Membership::new(&client, "stuck", &client.describe_topic("t").await.unwrap());
        while member.assignment().is_empty() {
            member.heartbeat().await.unwrap();
        }
        let group = cluster.json("group describe stuck");
        assert_eq!(group["lag"], 100);
        assert_eq!(group["partitions"][0]["member_id"], group["members"][0]["member_id"]);
        let reset = "straum group reset-offsets stuck --topic t --to latest --yes";
        cluster.assert_fails(reset, 1, "1 active member");
        cluster.assert_fails("straum group delete stuck --yes", 1, "1 active member");
        member.leave().await.unwrap();
        cluster.run(reset);
        assert_eq!(cluster.json("group describe stuck")["lag"], 0);

        cluster.run("straum group reset-offsets g1 --to earliest --yes");
        cluster.run("straum group reset-offsets g1 --to latest --dry-run");
        cluster.run("straum group reset-offsets g1 --topic t --partition 0 --shift-by 1 --yes");
        assert_eq!(cluster.json("group describe g1")["lag"], 99);
        let first = cluster.run("straum topic consume t --group g1 --count 30");
        assert_eq!(cluster.json("group describe g1")["lag"], 69);
        let skipped = cluster.run("straum topic consume t --partition 0 --count 1");
        let remaining = cluster.run("straum topic consume t --group g1 --until-end");
        assert_eq!(sorted_numbers(&(skipped + &first + &remaining)), (1..=100).collect::<Vec<_>>());
        assert_eq!(cluster.run("straum topic consume t --group g1 --until-end"), "");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn records_in_backoff_are_described() {
    let cluster = Cluster::start(1, &[]);
    cluster.run("straum topic create t; seq 5 | straum topic produce t");
    cluster.run(
        "straum group alter g -c share.retry.backoff.ms=1h -c share.auto.offset.reset=earliest",
    );
    cluster.client().await.join_and_acquire("g", "m").await; // Its disconnect releases the records.
    while cluster.json("group describe g")["partitions"][0]["delayed"]["count"] != 5 {
        tokio::task::yield_now().await;
    }
    assert!(cluster.run("straum group describe g").contains("NEXT-RETRY"));
}

#[tokio::test]
#[ignore = "slow"]
async fn share_group_is_configured_described_reset_and_deleted() {
    let cluster = Cluster::start(1, &[]);
    cluster.run("straum topic create t --partitions 2");
    cluster.run("straum group alter g --config share.record.lock.duration.ms=2m");
    let too_low = "straum group alter g --config share.delivery.count.limit=1";
    cluster.assert_fails(too_low, 1, "INVALID_CONFIG");
    cluster.assert_fails("straum group alter g --config x=1", 1, "unknown group config");
    cluster.assert_fails("straum group describe g", 5, "configs are stored");
    let client = &mut cluster.client().await;
    assert_eq!(client.share_heartbeat("g", "m", 0).await.error_code, 0);

    let listed = &cluster.json("group list")[0];
    assert_eq!((&listed["type"], &listed["members"]), (&json!("share"), &json!(1)));
    let group = cluster.json("group describe g");
    assert_eq!(group["members"][0]["assignment"].as_array().unwrap().len(), 2);
    assert_eq!(group["configs"][0]["value"], "120000");
    cluster.run("straum group alter g --delete-config share.record.lock.duration.ms");
    assert_eq!(cluster.json("group describe g")["configs"], json!([]));

    cluster.assert_fails("straum group delete g --yes", 1, "1 active member");
    client.share_heartbeat("g", "m", -1).await;
    cluster.run("seq 5 | straum topic produce t --partition 1");
    for (reset, lag) in [
        ("g --topic t --to earliest", 5),
        ("g --shift-by 2", 3),
        ("new --share --topic t --to -1", 1),
    ] {
        cluster.run(&format!("straum group reset-offsets {reset} --yes"));
        let group = cluster.json(&format!("group describe {}", reset.split(' ').next().unwrap()));
        assert_eq!((&group["type"], &group["lag"]), (&json!("share"), &json!(lag)), "{reset}");
    }
    let reset = "straum group reset-offsets plain --topic t --to earliest --yes";
    cluster.run(reset);
    cluster.assert_fails(&format!("{reset} --share"), 1, "not a share group");
    cluster.run("straum group delete g new plain --yes");
    assert_eq!(cluster.json("group list"), json!([]));
}

#[test]
#[ignore = "slow"]
fn every_example_in_the_help_runs() {
    let cluster = Cluster::start(1, &["--super-user=ANONYMOUS"]);
    for command in ["topic", "group", "user", "acl", "quota", "cluster"] {
        let help = cluster.run(&format!("straum {command} --help"));
        let examples = help.split_once("\nExamples:\n").unwrap().1;
        let examples = examples.split_once("\nConnection options").unwrap().0;
        assert!(examples.matches("straum ").count() >= 4, "{help}");
        cluster.run(&format!("set -e\n{examples}"));
    }
    assert_eq!(cluster.json("topic list")[0]["partitions"], 6);
    assert!(cluster.outcome("straum acl list").2.contains("ACLs have no effect"));
    assert_eq!(cluster.json("acl list").as_array().unwrap().len(), 2);
    let limits = json!({ "consumer_byte_rate": 2e6, "producer_byte_rate": 1e6 });
    assert_eq!(
        cluster.json("quota list"),
        json!([{ "entity": { "user": null }, "limits": limits }])
    );
}

#[test]
#[ignore = "slow"]
fn bad_input_gets_one_line_and_an_exit_code() {
    let cluster = Cluster::start(1, &[]);
    cluster.run(
        "straum topic create t --config max.message.bytes=200 && echo pw | straum user create u",
    );
    cluster.run("straum group reset-offsets g --topic t --to 0 --yes");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("straum topic list -b {} --timeout 150ms", silent.local_addr().unwrap());
    for (script, code, reason) in [
        (&*format!("straum topic list -b 127.0.0.1:{}", free_port()), 3, "connection refused"),
        (&silent, 3, "timed out after 50ms"),
        ("straum topic list -b localhost", 2, "is not HOST:PORT"),
        ("straum topic list --command-config missing", 2, "cannot read missing"),
        ("straum topic list --sasl-user u", 2, "STRAUM_SASL_PASSWORD"),
        ("straum topic describe x", 5, r#"topic "x": does not exist"#),
        ("straum topic consume x", 5, "does not exist"),
        ("straum topic consume t --partition 1", 5, "partition 1"),
        ("echo a | straum topic produce x", 5, "straum topic create x"),
        ("printf 'k:v\\nv\\n' | straum topic produce t -K:", 1, "line 2 has no key separator"),
        ("seq -s- 100 | straum topic produce t", 1, "MESSAGE_TOO_LARGE"),
        ("straum topic create t", 1, "TOPIC_ALREADY_EXISTS"),
        ("straum topic alter t --partitions 2 --config retention.ms=soon", 1, "INVALID_CONFIG"),
        ("straum topic alter t --config retention.ms=0", 2, "may delete records in 1 partition"),
        ("straum topic alter t --config cleanup.policy=compact", 2, "--yes"),
        ("straum cluster config set log.retention.hours=1", 2, "--yes"),
        (&format!("straum topic list -b SSL://{}", cluster.address()), 3, "TLS handshake"),
        ("straum topic consume t --schema-registry http://u:p@h", 2, "STRAUM_SCHEMA_REGISTRY"),
        ("straum topic delete t", 2, "--yes"),
        ("straum group describe x", 5, "does not exist"),
        ("straum group reset-offsets g --to latest", 2, "--yes"),
        ("straum group delete g", 2, "--yes"),
        ("echo other | straum user create u", 1, "already exists"),
        ("straum user create v", 1, "the password is empty"),
        ("straum user delete u", 2, "--yes"),
        ("straum acl create --principal u --topic t", 2, "--operation"),
        ("straum acl create --principal u --producer --topic 't*'", 2, "--prefixed"),
        ("straum acl delete --yes", 2, "--principal"),
        ("straum quota delete --user u --yes", 5, "no such quota"),
    ] {
        cluster.assert_fails(script, code, reason);
    }
    assert_eq!(cluster.json("topic list").as_array().unwrap().len(), 1);
    assert_eq!(cluster.json("topic list")[0]["partitions"], 1);
    assert_eq!(cluster.run("straum topic consume t -e -K/"), "k/v\n");

    cluster.run("straum topic alter t --config retention.ms=3600000"); // No record is that old.

    cluster.run("straum doctor");

    // One failure does not stop the rest.
    cluster.assert_fails("straum topic delete x t --yes", 5, "does not exist");
    assert_eq!(cluster.json("topic list"), json!([]));
}

#[test]
#[ignore = "slow"]
fn user_who_may_only_read_connects_by_flags_environment_or_properties() {
    let dir = TempDir::new().unwrap();
    let authority = CertificateAuthority::new();
    authority.create_server_acceptor(dir.path(), false);
    let path = |name| dir.path().join(name).display().to_string();
    let ca = path("ca");
    let port = free_port();
    let cluster = Cluster::start(
        1,
        &[
            &format!("--listen=SASL_SSL://localhost:{port}"),
            &format!("--tls-certificate={}", path("certificate")),
            &format!("--tls-key={}", path("key")),
            "--acls",
            "--super-user=ANONYMOUS",
        ],
    );
    cluster.run(
        "set -e; straum topic create t secret; echo a | straum topic produce t; echo old > password
         straum user create bob < password; echo new > password
         straum user set-password bob --password-file password
         straum acl create --principal bob --consumer --topic t --group g",
    );
    assert_eq!(cluster.outcome("straum acl list").2, "");
    let properties = format!(
        "bootstrap.servers=localhost:{port}\nsecurity.protocol=SASL_SSL\nsasl.mechanism=PLAIN\n\
         ssl.truststore.location={ca}\nsasl.jaas.config=x required username=\"bob\" password=\"new\";"
    );
    fs::write(cluster.dir.path().join("properties"), properties).unwrap();
    let flags = format!("-b localhost:{port} --tls-ca {ca} --sasl-user bob");
    let variables = format!(
        "STRAUM_BOOTSTRAP_SERVER=localhost:{port} STRAUM_TLS_CA={ca} STRAUM_SASL_USER=bob \
         STRAUM_SASL_MECHANISM=scram-sha-512 STRAUM_SASL_PASSWORD=new"
    );
    for script in [
        format!("straum topic consume t -e {flags} --sasl-password-file password"),
        format!("{variables} straum topic consume t -e --group g"),
        "STRAUM_BOOTSTRAP_SERVER= straum topic consume t -e --command-config properties".into(),
    ] {
        assert_eq!(cluster.run(&script), "a\n");
    }
    let described = cluster.run(&format!("{variables} straum topic describe t"));
    assert!(described.contains("unknown"), "the size needs a permission: {described}");
    for (arguments, reason) in [
        ("topic produce t < password", "TOPIC_AUTHORIZATION_FAILED"),
        ("topic consume secret", "TOPIC_AUTHORIZATION_FAILED"),
        ("topic consume t --group other", "GROUP_AUTHORIZATION_FAILED"),
        ("topic delete t --yes", "TOPIC_AUTHORIZATION_FAILED"),
        ("user list", "CLUSTER_AUTHORIZATION_FAILED"),
    ] {
        cluster.assert_fails(&format!("{variables} straum {arguments}"), 4, reason);
    }
    let old_password = format!("STRAUM_SASL_PASSWORD=old straum topic list {flags}");
    cluster.assert_fails(&old_password, 4, "rejected the credentials");
    cluster.assert_fails(&format!("straum topic list -b localhost:{port}"), 3, "--tls");
    cluster.assert_fails(
        &format!("straum topic list -b localhost:{port} --tls-ca {ca}"),
        3,
        "--sasl-user",
    );
}

#[tokio::test]
async fn consume_prints_compressed_binary_and_transactional_records() {
    let cluster = Cluster::start(1, &["--log-retention-ms=-1"]);
    let client = &mut cluster.client().await;
    client.create_topic("t", 1, &[]).await;
    for codec in 1..=4 {
        client.produce("t", compressed_batch(codec, &[(1, None, Some("zip"))])).await;
    }
    let mut producer = TxnProducer::new(client, "p", 2).await;
    producer.send(client, "t", "aborted").await;
    producer.end_txn(client, false).await;
    producer.send(client, "t", "committed").await;
    producer.end_txn(client, true).await;
    client.produce("t", batch(NON_IDEMPOTENT, &[(9, None, "\0\0\0\0\x07\x0aalice")])).await;
    producer.send(client, "t", "open").await;

    let consume = |options| cluster.run(&format!("straum topic consume t --until-end {options}"));
    assert_eq!(consume(""), "zip\nzip\nzip\nzip\ncommitted\n[schema 7] alice\n");
    let all = consume("--from 4 --raw --isolation-level read_uncommitted");
    assert_eq!(all, "aborted\ncommitted\n\0\0\0\0\x07\x0aalice\nopen\n");
    let registry = format!("--schema-registry http://127.0.0.1:{}", free_port());
    let (code, stdout, stderr) = cluster.outcome(&format!("straum topic consume t -e {registry}"));
    assert_eq!((code, stdout, stderr.lines().count()), (0, consume(""), 1), "{stderr}");

    cluster.run("straum topic create u; printf '\\377:\\n' | straum topic produce u -K: -H h=1 --tombstones");
    let mut record = cluster.json("topic consume u --count 1");
    assert!(record["timestamp"].take().as_i64() > Some(0));
    let expected = json!({
        "topic": "u", "partition": 0, "offset": 0, "timestamp": null, "key": { "base64": "/w==" },
        "value": null, "headers": [{ "key": "h", "value": "1" }],
    });
    assert_eq!(record, expected);
}

#[test]
fn produce_splits_batches_that_the_topic_rejects_and_keeps_the_order() {
    let cluster = Cluster::start(1, &["--store=memory:"]);
    cluster.run(
        "straum topic create t --config max.message.bytes=2000; seq 3000 | straum topic produce t",
    );
    let expected = (1..=3000).fold(String::new(), |mut text, number| {
        writeln!(text, "{number}").unwrap();
        text
    });
    assert_eq!(cluster.run("straum topic consume t --until-end"), expected);
    assert_eq!(cluster.run("straum topic consume t --until-end --from -2"), "2999\n3000\n");

    let mut consumer = cluster.spawn("topic consume t --json");
    consumer.read_line();
    drop(consumer.stdout.take());
    assert_eq!(consumer.wait_for_exit(), Some(0), "a closed pipe is no failure");
}

#[test]
fn pipeline_survives_a_restart_and_commits_on_sigterm() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.run("straum topic create t");
    let mut producer = cluster.spawn("topic produce t");
    let mut consumer = cluster.spawn("topic consume t --group g");
    let mut pass_through = |line: &str| {
        producer.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
        assert_eq!(consumer.read_line(), line);
    };
    pass_through("before\n");
    let listen = format!("--listen={}", cluster.address());
    let port = cluster.brokers.pop().unwrap().port;
    let mut restart = serve_command();
    restart.current_dir(&cluster.dir).args([&*listen, "--monitor=127.0.0.1:0"]);
    cluster.brokers.push(BrokerProcess::spawn(&mut restart, port));
    pass_through("after\n");
    assert_eq!(consumer.terminate(), Some(0));
    let group = cluster.json("group describe g");
    assert_eq!((&group["lag"], &group["members"]), (&json!(0), &json!([])));
}

#[test]
fn members_of_a_group_share_the_partitions_without_gaps_or_duplicates() {
    let cluster = Cluster::start(
        1,
        &[
            "--group-consumer-min-heartbeat-interval-ms=50",
            "--group-consumer-heartbeat-interval-ms=50",
        ],
    );
    cluster.run("straum topic create t -p 2; echo 0 | straum topic produce t -p 0; echo 1 | straum topic produce t -p 1");
    let mut members = vec![cluster.spawn("topic consume t --group g")];
    assert_eq!(sorted_numbers(&(members[0].read_line() + &members[0].read_line())), [0, 1]);
    members.push(cluster.spawn("topic consume t --group g"));
    let owners = || -> BTreeSet<_> {
        let partitions = cluster.json("group describe g")["partitions"].take();
        partitions
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|partition| partition["member_id"].as_str().map(str::to_owned))
            .collect()
    };
    while owners().len() < 2 {}
    cluster.run("echo 2 | straum topic produce t -p 0; echo 3 | straum topic produce t -p 1");
    assert_eq!(sorted_numbers(&(members[0].read_line() + &members[1].read_line())), [2, 3]);
}

#[test]
fn consumer_neither_reads_nor_commits_to_a_recreated_topic() {
    let cluster = Cluster::start(1, &[]);
    cluster.run("straum topic create t; echo old | straum topic produce t");
    let mut consumer = cluster.spawn("topic consume t --group g");
    assert_eq!(consumer.read_line(), "old\n");
    consumer.signal(Signal::STOP);
    cluster
        .run("straum topic delete t --yes; straum topic create t; seq 3 | straum topic produce t");
    consumer.signal(Signal::CONT);
    assert_eq!((consumer.read_line(), consumer.wait_for_exit()), (String::new(), Some(5)));
    assert_eq!(cluster.run("straum topic consume t --group g --until-end"), "1\n2\n3\n");
}

#[test]
fn consumer_that_is_blocked_on_stdout_can_be_terminated() {
    let cluster = Cluster::start(1, &[]);
    cluster.run("straum topic create t; seq -f %01000.0f 2000 | straum topic produce t");
    let mut consumer = cluster.spawn("topic consume t --group g");
    consumer.read_line();
    consumer.signal(Signal::INT);
    assert_eq!(consumer.terminate(), Some(1));
}

#[test]
#[ignore = "slow"]
fn member_that_is_removed_while_stdout_is_blocked_repeats_nothing() {
    let options = [
        "min-heartbeat-interval-ms=50",
        "heartbeat-interval-ms=50",
        "min-session-timeout-ms=1000",
        "session-timeout-ms=1000",
    ];
    let options = options.map(|option| format!("--group-consumer-{option}"));
    let cluster = Cluster::start(1, &options.each_ref().map(String::as_str));
    cluster.run("straum topic create t; seq -f %01000.0f 500 | straum topic produce t");
    let mut consumer = cluster.spawn("topic consume t --group g --until-end");
    let mut lines = consumer.read_line();
    while cluster.json("group describe g")["members"] != json!([]) {}
    consumer.stdout.take().unwrap().read_to_string(&mut lines).unwrap();
    assert_eq!(sorted_numbers(&lines), (1..=500).collect::<Vec<_>>());
}

#[test]
fn hanging_bootstrap_server_is_passed_over() {
    let cluster = Cluster::start(1, &[]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{},{}", silent.local_addr().unwrap(), cluster.address());
    cluster.run(&format!("straum topic create t -b {servers} --timeout 1h"));
}

#[test]
fn revoking_a_permission_keeps_denials_and_listing_shows_what_applies() {
    let cluster = Cluster::start(1, &["--super-user=ANONYMOUS"]);
    let bob = "--principal bob --operation read --topic";
    cluster.run(&format!(
        "straum acl create {bob} '*' --topic y --topic z; straum acl create {bob} y --deny
         straum acl delete {bob} y --yes"
    ));
    let listed = cluster.json("acl list --topic y");
    let listed =
        listed.as_array().unwrap().iter().map(|acl| [&acl["resource_name"], &acl["permission"]]);
    assert_eq!(listed.collect::<Vec<_>>(), [["*", "ALLOW"], ["y", "DENY"]]);
}

#[test]
fn revoking_a_role_keeps_the_other_role() {
    let cluster = Cluster::start(1, &["--super-user=ANONYMOUS"]);
    let bob = "--principal bob --topic t --group g --transactional-id x";
    cluster.run(&format!(
        "straum acl create {bob} --consumer --producer; straum acl delete {bob} --producer --yes"
    ));
    let listed = cluster.json("acl list");
    let operations = listed.as_array().unwrap().iter().map(|acl| &acl["operation"]);
    assert_eq!(operations.collect::<Vec<_>>(), ["READ", "READ"]);
}

/// Connects through a proxy that swallows the first response to a `Produce` request.
struct LossyConnector(Arc<AtomicUsize>);

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> Option<Vec<u8>> {
    let length = stream.read_u32().await.ok()?;
    let mut frame = vec![0; length as usize];
    stream.read_exact(&mut frame).await.ok()?;
    Some([&length.to_be_bytes(), &*frame].concat())
}

impl Connector for LossyConnector {
    fn connect<'a>(
        &'a self,
        endpoint: &'a Endpoint,
        timeout: Duration,
    ) -> BoxFuture<'a, straum_client::error::Result<Connection>> {
        let address = endpoint.address.clone();
        let produced = Arc::clone(&self.0);
        let (stream, mut client) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            let mut broker = TcpStream::connect(address).await.unwrap();
            while let Some(request) = read_frame(&mut client).await {
                broker.write_all(&request).await.unwrap();
                let response = read_frame(&mut broker).await.unwrap();
                let is_produce = request[4..6] == (ApiKey::Produce as i16).to_be_bytes();
                if is_produce && produced.fetch_add(1, Ordering::Relaxed) == 0 {
                    return;
                }
                client.write_all(&response).await.unwrap();
            }
        });
        Box::pin(Connection::open(Box::new(stream), endpoint, "test", timeout, ""))
    }
}

#[tokio::test]
async fn lost_produce_response_does_not_duplicate_records() {
    let cluster = Cluster::start(1, &[]);
    let requests = Arc::default();
    cluster.run("straum topic create t");
    let connector = LossyConnector(Arc::clone(&requests));
    let client = straum_client::Client::new(connector, &[cluster.address()], TIMEOUT);
    let topic = client.describe_topic("t").await.unwrap();
    let mut producer = Producer::new(&client, &topic, None).await.unwrap();
    for value in ["a", "b"] {
        producer.push(NewRecord { value: Some(value.as_bytes()), ..NewRecord::default() });
        producer.flush().await.unwrap();
    }
    assert_eq!(requests.load(Ordering::Relaxed), 3);
    assert_eq!(cluster.run("straum topic consume t --until-end"), "a\nb\n");
}

#[test]
#[ignore = "slow"]
fn doctor_fails_on_a_listener_that_another_broker_lacks() {
    let dir = TempDir::new().unwrap();
    let store = format!("--store=file://{}", dir.path().display());
    let address = format!("127.0.0.1:{}", free_port());
    let start = |options: &[&str]| {
        BrokerProcess::try_start(serve_command().arg(&store).args(options)).unwrap()
    };
    let doctor = || straum_command().args(["doctor", &address]).output().unwrap();
    let _with_listener = start(&["--listen=127.0.0.1:0", "--listen", &address]);
    assert!(doctor().status.success());

    let _without_listener = start(&[]);
    let failed = std::iter::repeat_with(doctor).take(100).find(|run| !run.status.success());
    assert!(String::from_utf8(failed.unwrap().stdout).unwrap().contains("lack this listener"));
}
