//! Tests of the command line: defaults, the startup log, and the examples in `--help`.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::common::{Client, NON_IDEMPOTENT, batch};
use crate::process::{BrokerProcess, free_port, isolated_command, serve_command};

const BINARY: &str = env!("CARGO_BIN_EXE_straum");

type StartResult = Result<(BrokerProcess, Vec<Value>), (Option<i32>, String)>;

/// Starts a broker, and returns it with the fields of each line that it logged until it was ready.
/// If it exits first, returns its exit code and its last line.
fn start_and_capture_log(mut command: Command) -> StartResult {
    command.env("STRAUM_SERVER_LOG_FORMAT", "json").env("STRAUM_SERVER_MONITOR", "127.0.0.1:0");
    let mut broker =
        BrokerProcess { child: command.stderr(Stdio::piped()).spawn().unwrap(), port: 0 };
    let mut log = Vec::new();
    for line in BufReader::new(broker.child.stderr.as_mut().unwrap()).lines() {
        let line = line.unwrap();
        let fields = serde_json::from_str::<Value>(&line).unwrap()["fields"].take();
        if fields["message"] == "broker is ready" {
            let address = log_field(&log, "listening for Kafka clients", "address");
            broker.port = address.rsplit_once(':').unwrap().1.parse().unwrap();
            return Ok((broker, log));
        }
        log.push(fields);
    }
    Err((broker.child.wait().unwrap().code(), log.pop().unwrap_or_default().to_string()))
}

/// Starts `straum serve` on an ephemeral port, with `dir` as its working directory.
pub(crate) fn serve_in(dir: &Path, arguments: &[&str]) -> (BrokerProcess, Vec<Value>) {
    try_serve_in(dir, arguments).unwrap()
}

pub(crate) fn try_serve_in(dir: &Path, arguments: &[&str]) -> StartResult {
    let mut command = serve_command();
    command.current_dir(dir).arg("--listen=localhost:0").args(arguments);
    start_and_capture_log(command)
}

/// Returns the first log line whose message starts with `message`.
#[track_caller]
fn find_log_line<'a>(log: &'a [Value], message: &str) -> &'a Value {
    let line = log.iter().find(|line| line["message"].as_str().unwrap().starts_with(message));
    line.unwrap_or_else(|| panic!("no {message:?} in {log:#?}"))
}

#[track_caller]
pub(crate) fn log_field<'a>(log: &'a [Value], message: &str, name: &str) -> &'a str {
    find_log_line(log, message)[name].as_str().unwrap()
}

#[test]
fn startup_log_describes_a_standalone_broker() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().canonicalize().unwrap().join("straum-data");
    let (broker, log) = serve_in(dir.path(), &[]);
    assert_eq!(log[0]["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(Path::new(log_field(&log, "storing data", "path")), data_dir);
    assert!(data_dir.read_dir().unwrap().next().is_some());
    find_log_line(&log, "ACLs are not enforced");
    assert_eq!(log_field(&log, "default topic retention", "retained"), "for 7 days");
    let cluster_id = log_field(&log, "created a new cluster", "cluster_id");
    drop(broker);

    let options = ["--existing", "--acls", "--super-user=admin", "--log-retention-hours=36"];
    let (_broker, log) = serve_in(dir.path(), &options);
    assert_eq!(log_field(&log, "recovered an existing", "cluster_id"), cluster_id);
    find_log_line(&log, "ACLs are enforced");
    assert_eq!(log_field(&log, "default topic retention", "retained"), "for 36 hours");
}

#[test]
fn startup_log_tells_creating_a_cluster_from_joining_one() {
    let dir = TempDir::new().unwrap();
    let url = format!("file://{}/store", dir.path().display());
    let (_first, created) =
        serve_in(dir.path(), &["--store", &url, "--acls", "--super-user=admin"]);
    let (_second, joined) = serve_in(dir.path(), &["--store", &url]);
    assert_eq!(log_field(&joined, "storing data", "store"), url);
    assert_eq!(
        log_field(&joined, "joined an existing cluster", "cluster_id"),
        log_field(&created, "created a new cluster", "cluster_id")
    );
    find_log_line(&joined, "ACLs are enforced");
}

#[tokio::test]
async fn memory_store_on_port_zero_serves_clients_and_writes_no_files() {
    let dir = TempDir::new().unwrap();
    let (broker, _) = serve_in(dir.path(), &["--store=memory:", "--log-retention-ms=-1"]);
    let stream = TcpStream::connect(("localhost", broker.port)).await.unwrap();
    let mut client = Client::from_stream(stream);
    let produced = client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    assert_eq!(produced.error_code, 0);
    assert_eq!(client.fetch("t", 0).await.high_watermark, 1);
    // `doctor` connects to the advertised address, which must have the assigned port.
    let doctor =
        Command::new(BINARY).args(["doctor", &format!("localhost:{}", broker.port)]).output();
    assert!(doctor.as_ref().unwrap().status.success(), "{doctor:?}");
    assert!(dir.path().read_dir().unwrap().next().is_none());
}

/// Runs the examples as written, except that the ports 9092 to 9094 are replaced with free ones.
#[test]
fn every_example_in_the_help_runs() {
    let mut examples = Vec::new();
    for subcommand in [&[][..], &["serve"], &["doctor"], &["storage"], &["completions"]] {
        let help = Command::new(BINARY).args(subcommand).arg("--help").output().unwrap().stdout;
        let help = String::from_utf8(help).unwrap();
        let lines = help.split_once("\nExamples:\n").unwrap().1.lines();
        for example in lines.filter_map(|line| line.strip_prefix("  straum ")) {
            if !examples.iter().any(|seen| seen == example) {
                examples.push(example.to_owned());
            }
        }
    }
    assert!(examples.len() >= 7, "{examples:?}");

    let dir = TempDir::new().unwrap();
    let ports = ["9092", "9093", "9094"].map(|port| (port, free_port().to_string()));
    let mut brokers = Vec::new();
    for example in examples {
        let line = ports.iter().fold(example.clone(), |line, (old, new)| line.replace(old, new));
        let mut shell = isolated_command("sh");
        shell.args(["-c", &format!("exec \"$0\" {}", line.trim_end_matches('&')), BINARY]);
        shell.current_dir(&dir).env("STRAUM_SERVER_LISTEN", format!("localhost:{}", ports[0].1));
        shell.env("STRAUM_BOOTSTRAP_SERVER", format!("localhost:{}", ports[0].1));
        if example.starts_with("serve") {
            brokers.push(start_and_capture_log(shell).unwrap());
        } else {
            let output = shell.output().unwrap();
            assert!(output.status.success(), "straum {example}: {output:?}");
        }
    }
    let completions = std::fs::read_to_string(dir.path().join("straum.bash")).unwrap();
    assert!(completions.contains("--data-dir"));
}
