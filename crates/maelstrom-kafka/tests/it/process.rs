//! Process-level tests: startup, exit, and closed or full pipes.

use std::io::Write;

use crate::binary::{init_request, request, run_node, spawn_node, split_lines};

fn send_request(n: usize) -> String {
    request(&format!(r#"{{"type":"send","key":"k","msg":{n},"msg_id":{n}}}"#))
}

#[cfg(target_os = "linux")]
fn large_send_request(size_bytes: usize) -> String {
    let msg = "x".repeat(size_bytes);
    request(&format!(r#"{{"type":"send","key":"k","msg":"{msg}","msg_id":1}}"#))
}

fn poll_request() -> String {
    request(r#"{"type":"poll","offsets":{"k":0},"msg_id":2}"#)
}

#[test]
fn all_requests_get_replies_before_exit() {
    let requests: Vec<String> = (1..=20_000).map(send_request).collect();
    // The last line has no trailing newline.
    let output = run_node(&[], format!("{}\n{}", init_request(), requests.join("\n")).as_bytes());
    let replies = split_lines(&output.stdout);
    assert_eq!(replies.len(), 20_001);
    for (n, reply) in replies.iter().enumerate().skip(1) {
        assert!(
            reply.ends_with(&format!(r#""in_reply_to":{n},"offset":{}}}}}"#, n - 1)),
            "{reply}"
        );
    }
    assert_eq!(output.status.code(), Some(0));
}

/// The checker's final polls read hundreds of logs from offset 0, and have only seconds to catch
/// up.
#[test]
fn default_poll_limit_allows_large_replies() {
    let sends: Vec<String> = (0..30_000).map(send_request).collect();
    let input = format!("{}\n{}\n{}", init_request(), sends.join("\n"), poll_request());
    let output = run_node(&[], input.as_bytes());
    let polled = split_lines(&output.stdout)[30_001];
    assert!(polled.starts_with(r#"{"src":"n0","dest":"c1","body":{"type":"poll_ok","#));
    assert!(polled.ends_with(",[29999,29999]]}}}"));
}

#[test]
fn empty_input_exits_cleanly() {
    let output = run_node(&[], b"");
    assert_eq!(output.status.code(), Some(0));
    assert!(output.stdout.is_empty() && output.stderr.is_empty());
}

#[test]
fn closed_stdout_exits_with_error() {
    let mut node = spawn_node(&[]);
    drop(node.stdout.take());
    let mut stdin = node.stdin.take().unwrap();
    while writeln!(stdin, "{}", init_request()).is_ok() {
        std::thread::yield_now();
    }
    let output = node.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = split_lines(&output.stderr);
    assert_eq!(stderr.len(), 1, "{stderr:?}");
    assert!(stderr[0].contains("cannot write replies to stdout"), "{stderr:?}");
}

#[test]
fn closed_stderr_does_not_stop_node() {
    let mut node = spawn_node(&[]);
    drop(node.stderr.take());
    let mut stdin = node.stdin.take().unwrap();
    writeln!(stdin, "garbage\n{}", init_request()).unwrap();
    drop(stdin);
    let output = node.wait_with_output().unwrap();
    assert_eq!(split_lines(&output.stdout).len(), 1);
    assert_eq!(output.status.code(), Some(0));
}

/// Large replies are flushed without waiting for all requests to be handled.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "slow"]
fn memory_is_bounded_with_large_replies_and_oversized_line() {
    use std::io::{BufRead, BufReader};

    let mut node = spawn_node(&[]);
    let mut stdin = node.stdin.take().unwrap();
    let stdout = node.stdout.take().unwrap();
    let peak_kib = std::thread::scope(|scope| {
        let replies = scope.spawn(|| BufReader::new(stdout).lines().map(Result::unwrap).count());
        writeln!(stdin, "{}\n{}", init_request(), large_send_request(1024 * 1024)).unwrap();
        let poll = poll_request() + "\n";
        stdin.write_all(poll.repeat(600).as_bytes()).unwrap();
        let chunk = vec![b'x'; 1024 * 1024];
        for _ in 0..200 {
            stdin.write_all(&chunk).unwrap();
        }
        writeln!(stdin).unwrap();
        stdin.write_all(poll.as_bytes()).unwrap();
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
        drop(stdin);
        assert_eq!(replies.join().unwrap(), 603);
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    });
    assert!(peak_kib < 64 * 1024, "{peak_kib} KiB");
    assert_eq!(node.wait().unwrap().code(), Some(0));
}

#[test]
fn cli_prints_help_and_rejects_invalid_arguments() {
    let help = run_node(&["--help"], b"");
    assert_eq!(help.status.code(), Some(0));
    let text = String::from_utf8(help.stdout).unwrap();
    for part in ["--max-poll-bytes", "--log-level", "./maelstrom test -w kafka", "Exit codes"] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
    let version = run_node(&["--version"], b"");
    assert_eq!(
        split_lines(&version.stdout),
        [format!("maelstrom-kafka {}", env!("CARGO_PKG_VERSION"))]
    );
    for args in [&["--no-such-option"][..], &["--max-poll-bytes", "many"], &["operand"]] {
        let output = run_node(args, b"");
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(!output.stderr.is_empty() && output.stdout.is_empty());
    }
}
