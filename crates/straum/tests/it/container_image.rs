//! Tests of the container image's entrypoint, which accepts the Kafka image's environment
//! variables.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use tempfile::TempDir;

use crate::broker_process::{
    BINARY, BrokerProcess, Exit, free_port, isolated_command, run_to_exit,
};

fn entrypoint(dir: &Path) -> Command {
    let binary = Path::new(BINARY);
    let path = format!("{}:{}", binary.parent().unwrap().display(), env!("PATH"));
    let mut command = isolated_command("bash");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/image/run")).env("PATH", path);
    command.env("STRAUM_SERVER_MONITOR", "127.0.0.1:0"); // Another test may hold the default port.
    command.env("KAFKA_LOG_DIRS", dir.join("data"));
    command
}

/// Runs the entrypoint with the lower of the two ports in `KAFKA_LISTENERS`. Waits until `open`
/// accepts connections, then returns whether `other` does too.
fn is_other_port_open(open: u16, other: u16, configure: impl FnOnce(&mut Command, &Path)) -> bool {
    let dir = TempDir::new().unwrap();
    let mut command = entrypoint(dir.path());
    command.env("KAFKA_LISTENERS", format!("PLAINTEXT://127.0.0.1:{}", open.min(other)));
    configure(&mut command, dir.path());
    let mut broker = BrokerProcess::spawn(&mut command, open);
    while TcpStream::connect(("127.0.0.1", open)).is_err() {
        assert_eq!(broker.child.try_wait().unwrap(), None, "the broker has exited");
        sleep(Duration::from_millis(5));
    }
    TcpStream::connect(("127.0.0.1", other)).is_ok()
}

/// Otherwise, configuring a TLS listener would leave a plaintext listener open beside it.
#[test]
fn explicit_listener_replaces_default_plaintext_listener() {
    let default = free_port();
    let custom = free_port();
    let listen = format!("127.0.0.1:{custom}");
    assert!(!is_other_port_open(default, custom, |_, _| {}));
    assert!(
        !is_other_port_open(custom, default, |command, _| _ = command.args(["--listen", &listen]))
    );
    assert!(!is_other_port_open(custom, default, |command, _| _ =
        command.arg(format!("--listen={listen}"))));
    assert!(!is_other_port_open(custom, default, |command, _| {
        command.env("STRAUM_SERVER_LISTEN", &listen);
    }));
    let settings = format!("\t'listen' = ['{listen}']\n");
    assert!(!is_other_port_open(custom, default, |command, dir| {
        fs::write(dir.join("settings.toml"), &settings).unwrap();
        command.env("STRAUM_SERVER_CONFIG", dir.join("settings.toml"));
    }));
    assert!(!is_other_port_open(custom, default, |command, dir| {
        fs::write(dir.join("settings.toml"), &settings).unwrap();
        command.arg("--config").arg(dir.join("settings.toml"));
    }));
}

/// Each of these would otherwise start a broker that is less secure or less durable than requested.
#[test]
fn unsupported_environment_is_rejected() {
    for (name, value, expected) in [
        ("STRAUM_SERVER_STORE", "", "STRAUM_SERVER_STORE is empty"),
        ("KAFKA_LISTENERS", "SASL_SSL://:9092", "cannot enable TLS or SASL"),
        ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "A:SSL", "cannot enable TLS or SASL"),
        ("KAFKA_LOG_DIRS", "a,b", "must name one directory"),
    ] {
        let dir = TempDir::new().unwrap();
        let mut command = entrypoint(dir.path());
        command
            .current_dir(&dir)
            .env("KAFKA_LISTENERS", format!("PLAINTEXT://127.0.0.1:{}", free_port()));
        // A broker that does start fails on this file instead of running forever.
        command.env(name, value).arg("--users=missing");
        let Exit { code, log } = run_to_exit(&mut command);
        assert!(code == Some(2) && log.contains(expected), "{name}: {log}");
    }
}
