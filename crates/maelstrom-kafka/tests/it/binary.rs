//! Helpers that run the real binary.

use std::io::Write;
use std::process::{Child, Command, Output, Stdio};

/// Spawns a node with piped stdin, stdout and stderr.
pub(crate) fn spawn_node(options: &[&str]) -> Child {
    Command::new(env!("CARGO_BIN_EXE_maelstrom-kafka"))
        .args(options)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the node starts")
}

/// Feeds `input` to a node and waits for it to exit.
pub(crate) fn run_node(options: &[&str], input: &[u8]) -> Output {
    let mut node = spawn_node(options);
    let mut stdin = node.stdin.take().expect("a pipe");
    std::thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input).expect("the node reads everything"));
        node.wait_with_output().expect("the node exits")
    })
}

/// Returns a request from client `c1` to node `n0`.
pub(crate) fn request(body: &str) -> String {
    format!(r#"{{"id":1,"src":"c1","dest":"n0","body":{body}}}"#)
}

/// Returns the `init` request for a single node.
pub(crate) fn init_request() -> String {
    request(r#"{"type":"init","msg_id":0,"node_id":"n0","node_ids":["n0"]}"#)
}

pub(crate) fn split_lines(bytes: &[u8]) -> Vec<&str> {
    std::str::from_utf8(bytes).expect("UTF-8").lines().collect()
}
