//! Tests of the `faulty-node` binary.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use crate::faulty_node::bugs::Bug;

const INIT: &str = r#"{"src":"c0","dest":"n0","body":{"type":"init","msg_id":1,"node_id":"n0","node_ids":["n0"]}}"#;

/// Runs the binary with the given lines on stdin.
fn run_binary(arguments: &[&str], lines: &[&str]) -> Output {
    let mut node = Command::new(env!("CARGO_BIN_EXE_faulty-node"))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = node.stdin.take().unwrap();
    for line in lines {
        // The write fails if the node has already exited.
        let _ = writeln!(stdin, "{line}");
    }
    drop(stdin);
    node.wait_with_output().unwrap()
}

fn send_request_line(msg_id: u64) -> String {
    let body = format!(r#"{{"type":"send","msg_id":{msg_id},"key":"a","msg":{msg_id}}}"#);
    format!(r#"{{"src":"c1","dest":"n0","body":{body}}}"#)
}

fn stdout_line_count(output: &Output) -> usize {
    String::from_utf8(output.stdout.clone()).unwrap().lines().count()
}

#[test]
fn node_replies_and_exits_when_stdin_closes() {
    let output = run_binary(&[], &[INIT, &send_request_line(1), &send_request_line(2)]);
    assert_eq!(output.status.code(), Some(0));
    let replies = String::from_utf8(output.stdout).unwrap();
    let expected = [
        r#"{"body":{"in_reply_to":1,"type":"init_ok"},"dest":"c0","src":"n0"}"#,
        r#"{"body":{"in_reply_to":1,"offset":0,"type":"send_ok"},"dest":"c1","src":"n0"}"#,
        r#"{"body":{"in_reply_to":2,"offset":1,"type":"send_ok"},"dest":"c1","src":"n0"}"#,
    ];
    assert_eq!(replies.lines().collect::<Vec<_>>(), expected);
    assert!(output.stderr.is_empty());
}

#[test]
fn lin_kv_storage_sends_requests_to_service() {
    let output = run_binary(&["--storage", "lin-kv"], &[INIT, &send_request_line(1)]);
    let replies = String::from_utf8(output.stdout).unwrap();
    assert!(replies.lines().nth(1).unwrap().contains(r#""dest":"lin-kv""#), "{replies}");
}

#[test]
fn exit_after_exits_with_message_on_stderr() {
    let output = run_binary(
        &["--bug", "exit-after=2"],
        &[INIT, &send_request_line(1), &send_request_line(2), &send_request_line(3)],
    );
    assert_eq!(output.status.code(), Some(3));
    assert_eq!(stdout_line_count(&output), 3);
    assert_eq!(output.stderr, b"faulty-node: exiting after 2 requests (--bug exit-after)\n");
}

#[test]
fn help_lists_every_bug() {
    let output = run_binary(&["--help"], &[]);
    assert_eq!(output.status.code(), Some(0));
    let help = String::from_utf8(output.stdout).unwrap();
    let (_, bugs) = help.split_once("Bugs").unwrap();
    let rows = bugs.lines().filter(|line| line.starts_with("  ")).count();
    assert_eq!(rows, Bug::iter().count());
    assert!(help.contains("split brain"));
}

#[test]
fn invalid_arguments_exit_with_code_2() {
    for arguments in [
        &["--no-such-option"][..],
        &["--bug", "no-such-bug"],
        &["--bug", "drop-send=0"],
        &["--storage", "paper"],
        &["word"],
    ] {
        let output = run_binary(arguments, &[]);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(output.stdout.is_empty());
        assert!(!output.stderr.is_empty());
    }
}
