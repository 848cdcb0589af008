//! Tests of the command line: defaults, the startup log, and the examples in `--help`.

use std::path::Path;

use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::broker_process::{BINARY, BrokerProcess, free_port, isolated_command, straum_command};
use crate::common::{Client, NON_IDEMPOTENT, batch};

#[test]
fn startup_log_describes_a_standalone_broker() {
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().canonicalize().unwrap().join("straum-data");
    let broker = BrokerProcess::start_in(dir.path(), &[]);
    let log = broker.startup_log();
    assert_eq!(log.lines[0]["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(Path::new(log.field("storing data", "path")), data_dir);
    assert!(data_dir.read_dir().unwrap().next().is_some());
    log.line("ACLs are not enforced");
    assert_eq!(log.field("default topic retention", "retained"), "for 7 days");
    let cluster_id = log.field("created a new cluster", "cluster_id");
    drop(broker);

    let options = ["--existing", "--acls", "--super-user=admin", "--log-retention-hours=36"];
    let broker = BrokerProcess::start_in(dir.path(), &options);
    let log = broker.startup_log();
    assert_eq!(log.field("recovered an existing", "cluster_id"), cluster_id);
    log.line("ACLs are enforced");
    assert_eq!(log.field("default topic retention", "retained"), "for 36 hours");
}

#[test]
fn startup_log_tells_creating_a_cluster_from_joining_one() {
    let dir = TempDir::new().unwrap();
    let url = format!("file://{}/store", dir.path().display());
    let first =
        BrokerProcess::start_in(dir.path(), &["--store", &url, "--acls", "--super-user=admin"]);
    let created = first.startup_log();
    let second = BrokerProcess::start_in(dir.path(), &["--store", &url]);
    let joined = second.startup_log();
    assert_eq!(joined.field("storing data", "store"), url);
    assert_eq!(
        joined.field("joined an existing cluster", "cluster_id"),
        created.field("created a new cluster", "cluster_id")
    );
    joined.line("ACLs are enforced");
}

#[tokio::test]
async fn memory_store_on_port_zero_serves_clients_and_writes_no_files() {
    let dir = TempDir::new().unwrap();
    let broker = BrokerProcess::start_in(dir.path(), &["--store=memory:", "--log-retention-ms=-1"]);
    let stream = TcpStream::connect(("localhost", broker.port)).await.unwrap();
    let mut client = Client::from_stream(stream);
    let produced = client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "v")])).await;
    assert_eq!(produced.error_code, 0);
    assert_eq!(client.fetch("t", 0).await.high_watermark, 1);
    // `doctor` connects to the advertised address, which must have the assigned port.
    let doctor = straum_command().args(["doctor", &format!("localhost:{}", broker.port)]).output();
    assert!(doctor.as_ref().unwrap().status.success(), "{doctor:?}");
    assert!(dir.path().read_dir().unwrap().next().is_none());
}

/// Runs the examples as written, except that the ports 9092 to 9094 are replaced with free ones.
#[test]
fn every_example_in_the_help_runs() {
    let mut examples = Vec::new();
    for subcommand in [&[][..], &["serve"], &["doctor"], &["storage"], &["completions"]] {
        let help = straum_command().args(subcommand).arg("--help").output().unwrap().stdout;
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
            brokers.push(BrokerProcess::try_start(&mut shell).unwrap());
        } else {
            let output = shell.output().unwrap();
            assert!(output.status.success(), "straum {example}: {output:?}");
        }
    }
    let completions = std::fs::read_to_string(dir.path().join("straum.bash")).unwrap();
    assert!(completions.contains("--data-dir"));
}
