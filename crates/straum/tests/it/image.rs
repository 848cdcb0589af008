//! The start script of the container's image, which takes the variables of Kafka's.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use tempfile::TempDir;

use crate::process::free_port;

/// Starts the script with the lower of two ports in Kafka's variable, waits until `open` is open, and returns whether `other` is, too.
fn is_also_open(open: u16, other: u16, change: impl FnOnce(&mut Command, &Path)) -> bool {
    let folder = TempDir::new().unwrap();
    let program = Path::new(env!("CARGO_BIN_EXE_straum"));
    let path = format!("{}:{}", program.parent().unwrap().display(), env!("PATH"));
    let mut command = Command::new("bash");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../../contrib/image/run")).env("PATH", path);
    command.env("STRAUM_SERVER_MONITOR", "127.0.0.1:0"); // Other tests may have the usual port.
    command.env("KAFKA_LOG_DIRS", folder.path().join("data"));
    command.env("KAFKA_LISTENERS", format!("PLAINTEXT://127.0.0.1:{}", open.min(other)));
    change(&mut command, folder.path());
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    while TcpStream::connect(("127.0.0.1", open)).is_err() {
        assert_eq!(child.try_wait().unwrap(), None, "the server has ended");
        sleep(Duration::from_millis(5));
    }
    let is_also_open = TcpStream::connect(("127.0.0.1", other)).is_ok();
    child.kill().unwrap();
    child.wait().unwrap();
    is_also_open
}

/// Else who gives a listener with TLS would have an open one beside it.
#[test]
fn the_open_port_of_the_image_is_closed_as_soon_as_another_listener_is_named_anywhere() {
    let (default, own) = (free_port(), free_port());
    let listen = format!("127.0.0.1:{own}");
    assert!(!is_also_open(default, own, |_, _| {}));
    assert!(!is_also_open(own, default, |command, _| _ = command.args(["--listen", &listen])));
    assert!(!is_also_open(own, default, |command, _| _ = command.arg(format!("--listen={listen}"))));
    assert!(!is_also_open(own, default, |command, _| {
        command.env("STRAUM_SERVER_LISTEN", &listen);
    }));
    let settings = format!("listen = ['{listen}']\n");
    assert!(!is_also_open(own, default, |command, folder| {
        fs::write(folder.join("settings.toml"), &settings).unwrap();
        command.env("STRAUM_SERVER_CONFIG", folder.join("settings.toml"));
    }));
    assert!(!is_also_open(own, default, |command, folder| {
        fs::write(folder.join("settings.toml"), &settings).unwrap();
        command.arg("--config").arg(folder.join("settings.toml"));
    }));
}
