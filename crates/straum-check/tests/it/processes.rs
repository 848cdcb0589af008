//! Tests of clusters whose nodes are real processes. No test depends on timing.

use std::ffi::OsString;
use std::path::PathBuf;
use std::{fs, process};

use straum_check::cluster::process::{ProcessCluster, StderrSettings};
use straum_check::cluster::{Cluster, NodeEvent};
use straum_check::time::{MILLISECOND, Nanos, SECOND};

/// How long to wait for an event before the test fails.
const EVENT_TIMEOUT: Nanos = 20 * SECOND;

fn start_nodes(count: usize, script: &str, stderr: &StderrSettings) -> ProcessCluster {
    let args = vec![OsString::from("-c"), OsString::from(script)];
    let mut cluster = ProcessCluster::new(PathBuf::from("/bin/sh"), args, count, stderr).unwrap();
    (0..count).for_each(|node| cluster.start(node).unwrap());
    cluster
}

fn start_shell_node(script: &str) -> ProcessCluster {
    start_nodes(1, script, &StderrSettings::default())
}

/// Returns the next `count` events, or fewer on timeout.
fn next_events(cluster: &mut ProcessCluster, count: usize) -> Vec<NodeEvent> {
    let mut events = Vec::new();
    let deadline = cluster.now() + EVENT_TIMEOUT;
    while events.len() < count && cluster.now() < deadline {
        cluster.wait(deadline, &mut events).unwrap();
    }
    events
}

/// Returns the next `count` events, formatted as text.
fn next_event_texts(cluster: &mut ProcessCluster, count: usize) -> Vec<String> {
    let text = |event| match event {
        NodeEvent::Line { node, line } => format!("n{node}: {}", String::from_utf8(line).unwrap()),
        NodeEvent::Exited { node, status } => format!("n{node} ended: {status}"),
    };
    next_events(cluster, count).into_iter().map(text).collect()
}

/// Returns the events that arrive within 100 ms.
fn poll_events(cluster: &mut ProcessCluster) -> Vec<NodeEvent> {
    let mut events = Vec::new();
    let deadline = cluster.now() + 100 * MILLISECOND;
    cluster.wait(deadline, &mut events).unwrap();
    events
}

#[test]
fn lines_are_delivered_in_order() {
    const LINES: usize = 200_000;
    let mut cluster = start_nodes(2, "exec cat", &StderrSettings::default());
    let mut sent = 0;
    let mut seen = [0_usize; 2];
    let mut events = Vec::new();
    while seen.iter().sum::<usize>() < 2 * LINES {
        for _ in 0..1000.min(LINES - sent) {
            (0..2).for_each(|node| cluster.deliver(node, format!("line {sent}\n").as_bytes()));
            sent += 1;
        }
        let deadline = cluster.now() + EVENT_TIMEOUT;
        cluster.wait(deadline, &mut events).unwrap();
        assert!(!events.is_empty());
        for event in events.drain(..) {
            let NodeEvent::Line { node, line } = event else { unreachable!("{event:?}") };
            assert_eq!(line, format!("line {}", seen[node]).as_bytes());
            seen[node] += 1;
        }
    }
}

#[test]
fn exit_is_reported_after_last_line() {
    let mut cluster = start_shell_node("echo whole; printf half; printf why >&2; exit 3");
    let expected = ["n0: whole", "n0: half", "n0 ended: exit status: 3"];
    assert_eq!(next_event_texts(&mut cluster, 3), expected);
    assert_eq!(cluster.stderr_tail(0), ["why"]);
    cluster.deliver(0, b"undeliverable\n");
    assert!(poll_events(&mut cluster).is_empty());
}

#[test]
fn external_kill_is_reported() {
    let mut cluster = start_shell_node("kill -9 $$");
    assert_eq!(next_event_texts(&mut cluster, 1), ["n0 ended: signal: 9 (SIGKILL)"]);
}

#[test]
fn closed_stdout_counts_as_exit() {
    let mut cluster = start_shell_node("exec >&-; exec sleep 1000");
    assert_eq!(next_event_texts(&mut cluster, 1), ["n0 ended: closed its stdout"]);
}

#[test]
fn node_that_never_reads_does_not_block_others() {
    let script = "read first; if [ \"$first\" = deaf ]; then exec sleep 1000; else exec cat; fi";
    let mut cluster = start_nodes(2, script, &StderrSettings::default());
    cluster.deliver(0, b"deaf\n");
    cluster.deliver(1, b"hearing\n");
    for _ in 0..10_000 {
        cluster.deliver(0, &[b'x'; 1000]);
    }
    cluster.deliver(1, b"are you there?\n");
    assert_eq!(next_event_texts(&mut cluster, 1), ["n1: are you there?"]);
}

#[test]
fn node_that_writes_without_reading_does_not_deadlock() {
    let mut cluster =
        start_shell_node("i=0; while [ $i -lt 20000 ]; do echo line $i; i=$((i+1)); done; cat");
    for _ in 0..10_000 {
        cluster.deliver(0, &[b'x'; 100]);
    }
    cluster.deliver(0, b"\n");
    let events = next_events(&mut cluster, 20_001);
    assert!(matches!(&events[20_000], NodeEvent::Line { line, .. } if line.len() == 1_000_000));
}

#[test]
fn killed_node_is_silent_and_restarts_as_new_process() {
    let mut cluster = start_shell_node("echo born $$; exec cat");
    let first = next_event_texts(&mut cluster, 1);
    cluster.deliver(0, b"before\n");
    assert_eq!(next_event_texts(&mut cluster, 1), ["n0: before"]);

    cluster.deliver(0, b"never echoed\n");
    cluster.kill(0);
    cluster.deliver(0, b"never delivered\n");
    assert!(poll_events(&mut cluster).is_empty());

    cluster.start(0).unwrap();
    cluster.deliver(0, b"after\n");
    let second = next_event_texts(&mut cluster, 2);
    assert_ne!(first[0], second[0]);
    assert_eq!(second[1], "n0: after");
}

#[test]
fn unread_output_of_killed_node_is_discarded() {
    let mut cluster = start_shell_node("cat; exec sleep 1000");
    for _ in 0..1000 {
        cluster.deliver(0, &[b"old ".as_slice(); 50].concat());
        cluster.deliver(0, b"\n");
    }
    assert!(!next_events(&mut cluster, 1).is_empty());
    cluster.kill(0);
    assert!(poll_events(&mut cluster).is_empty());
    cluster.start(0).unwrap();
    cluster.deliver(0, b"new\n");
    assert_eq!(next_event_texts(&mut cluster, 1), ["n0: new"]);
}

#[test]
fn paused_node_replies_after_resume() {
    let mut cluster = start_shell_node("exec cat");
    cluster.deliver(0, b"one\n");
    assert_eq!(next_event_texts(&mut cluster, 1), ["n0: one"]);
    cluster.pause(0);
    cluster.deliver(0, b"two\n");
    assert!(poll_events(&mut cluster).is_empty());
    cluster.resume(0);
    assert_eq!(next_event_texts(&mut cluster, 1), ["n0: two"]);
}

#[test]
fn paused_node_can_be_killed() {
    let mut cluster = start_shell_node("exec cat");
    cluster.pause(0);
    cluster.kill(0);
    cluster.start(0).unwrap();
    cluster.deliver(0, b"one\n");
    assert_eq!(next_event_texts(&mut cluster, 1), ["n0: one"]);
}

#[cfg(target_os = "linux")]
#[test]
fn child_processes_are_killed_with_node() {
    let mut cluster = start_shell_node("sleep 1000 & echo $!; exec cat");
    let event_texts = next_event_texts(&mut cluster, 1);
    let status = format!("/proc/{}/status", event_texts[0].strip_prefix("n0: ").unwrap());
    assert!(fs::exists(&status).unwrap());
    drop(cluster);
    // On a busy machine, the process can be slow to exit, and init can be slow to reap it.
    let dead = || fs::read_to_string(&status).map_or(true, |text| text.contains("Z (zombie)"));
    assert!((0..20_000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        dead()
    }));
}

#[test]
#[ignore = "slow"]
fn stderr_is_drained_and_logged_and_tail_is_retained() {
    let dir = std::env::temp_dir().join(format!("straum-check-stderr-{}", process::id()));
    fs::create_dir_all(&dir).unwrap();
    let settings = StderrSettings { log_dir: Some(dir.clone()), echo: false };
    let script = "i=0; while [ $i -lt 20000 ]; do echo note $i >&2; i=$((i+1)); done; echo done";
    let mut cluster = start_nodes(1, script, &settings);
    assert_eq!(next_event_texts(&mut cluster, 2), ["n0: done", "n0 ended: exit status: 0"]);
    cluster.start(0).unwrap();
    next_event_texts(&mut cluster, 2);

    let tail = cluster.stderr_tail(0);
    assert_eq!((tail.len(), tail[19].as_str()), (20, "note 19999"));
    let log = fs::read_to_string(dir.join("n0.log")).unwrap();
    assert_eq!(log.lines().count(), 40_000);
    fs::remove_dir_all(dir).unwrap();
}

#[test]
fn missing_binary_fails_to_start() {
    let binary = PathBuf::from("no-such-binary");
    let mut cluster =
        ProcessCluster::new(binary, Vec::new(), 1, &StderrSettings::default()).unwrap();
    assert!(cluster.start(0).is_err());
    cluster.deliver(0, b"undeliverable\n");
    assert!(poll_events(&mut cluster).is_empty());
}
