//! Line-level tests of a cluster node: its requests to `lin-kv`, its messages to its peer, and its
//! replies to clients.

use std::io::{BufRead, BufReader, Write};

use maelstrom_kafka::{MAX_LINE_BYTES, Node, REPLY_DEADLINE_NS};
use serde_json::{Value, json};
use straum_test_scale::scaled;

use crate::binary;

const MILLISECOND_NS: u64 = 1_000_000;

struct NodeHarness {
    node: Node,
    now_ns: u64,
}

impl NodeHarness {
    /// Creates node `n1` of two, which has already found the store empty.
    fn ready() -> Self {
        let mut harness = Self { node: Node::new(1 << 20, 1 << 40), now_ns: 0 };
        let mut out = harness.client_request(
            "c0",
            json!({"type":"init","node_id":"n1","node_ids":["n0","n1"],"msg_id":1}),
        );
        assert_eq!(out.remove(0)["body"]["type"], "init_ok");
        harness.reply_not_found(&out);
        harness
    }

    fn deliver(&mut self, src: &str, body: impl Into<Value>) -> Vec<Value> {
        let body = body.into();
        let line = json!({"id": 1, "src": src, "dest": "n1", "body": body}).to_string();
        let mut out = Vec::new();
        self.now_ns += 1;
        self.node.handle_line(self.now_ns, line.as_bytes(), &mut out).unwrap();
        parse_lines(&out)
    }

    fn client_request(&mut self, src: &str, body: impl Into<Value>) -> Vec<Value> {
        self.deliver(src, body)
    }

    /// Replies "key does not exist" to these reads and to any that follow. Returns all other
    /// output.
    fn reply_not_found(&mut self, requests: &[Value]) -> Vec<Value> {
        let mut out = Vec::new();
        let mut requests = requests.to_vec();
        while !requests.is_empty() {
            let request = requests.remove(0);
            assert_eq!(request["body"]["type"], "read", "{request}");
            let in_reply_to = &request["body"]["msg_id"];
            let output =
                self.deliver("lin-kv", json!({"type":"error","code":20,"in_reply_to":in_reply_to}));
            let (reads, others): (Vec<_>, Vec<_>) =
                output.into_iter().partition(|line| line["body"]["type"] == "read");
            requests.extend(reads);
            out.extend(others);
        }
        out
    }

    fn send_message(&mut self, msg: &str) -> Vec<Value> {
        self.client_request("c1", json!({"type":"send","key":"k","msg":msg,"msg_id":7}))
    }
}

fn parse_lines(lines: &[u8]) -> Vec<Value> {
    lines
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| serde_json::from_slice(line).unwrap())
        .collect()
}

fn message_types(lines: &[Value]) -> Vec<&str> {
    lines.iter().map(|line| line["body"]["type"].as_str().unwrap()).collect()
}

#[test]
fn send_is_acknowledged_and_announced_once_entry_is_created() {
    let mut harness = NodeHarness::ready();
    let put = harness.send_message("a");
    assert_eq!(message_types(&put), ["cas"]);
    assert_eq!(put[0]["dest"], "lin-kv");
    let body = &put[0]["body"];
    assert_eq!((&body["key"], &body["from"]), (&json!("straum/entry/0"), &json!("")));
    assert_eq!(body["create_if_not_exists"], true);
    let created = harness.deliver("lin-kv", json!({"type":"cas_ok","in_reply_to":body["msg_id"]}));
    assert_eq!(message_types(&created), ["send_ok", "straum_tell"]);
    assert_eq!(created[0]["body"], json!({"type":"send_ok","in_reply_to":7,"offset":0}));
    assert_eq!(created[1]["dest"], "n0");
    let polled = harness.client_request("c2", json!({"type":"poll","offsets":{"k":0},"msg_id":1}));
    assert_eq!(polled[0]["body"]["msgs"], json!({"k":[[0,"a"]]}));
}

#[test]
fn valid_announcement_is_applied_and_invalid_is_ignored() {
    let mut sender = NodeHarness::ready();
    let put = sender.send_message("a");
    let created =
        sender.deliver("lin-kv", json!({"type":"cas_ok","in_reply_to":put[0]["body"]["msg_id"]}));
    let mut receiver = NodeHarness::ready();
    for body in [json!({"type":"straum_tell"}), json!({"type":"straum_tell","bytes":"%%"})] {
        assert!(receiver.deliver("n0", body).is_empty());
    }
    assert!(receiver.deliver("n0", created[1]["body"].clone()).is_empty());
    let polled = receiver.client_request("c2", json!({"type":"poll","offsets":{"k":0},"msg_id":1}));
    assert_eq!(polled[0]["body"]["msgs"], json!({"k":[[0,"a"]]}));
}

#[test]
fn poll_waits_for_initial_catch_up() {
    let mut harness = NodeHarness { node: Node::new(1 << 20, 1 << 40), now_ns: 0 };
    let early = harness.client_request("c1", json!({"type":"send","key":"k","msg":1,"msg_id":1}));
    assert_eq!(early[0]["body"]["code"], 11);
    let init_output = harness.client_request(
        "c0",
        json!({"type":"init","node_id":"n1","node_ids":["n0","n1"],"msg_id":1}),
    );
    assert_eq!(message_types(&init_output), ["init_ok", "read"]);
    let polled = harness.client_request("c1", json!({"type":"poll","offsets":{"k":0},"msg_id":2}));
    assert!(polled.is_empty());
    let requests: Vec<_> = init_output[1..].to_vec();
    let replies = harness.reply_not_found(&requests);
    assert_eq!(replies[0]["body"], json!({"type":"poll_ok","in_reply_to":2,"msgs":{}}));
}

#[test]
fn list_committed_offsets_waits_for_read_barrier() {
    let mut harness = NodeHarness::ready();
    let requests = harness
        .client_request("c1", json!({"type":"list_committed_offsets","keys":["k"],"msg_id":3}));
    assert_eq!(message_types(&requests), ["read"]);
    let listed = harness.reply_not_found(&requests);
    assert_eq!(
        listed[0]["body"],
        json!({"type":"list_committed_offsets_ok","in_reply_to":3,"offsets":{}})
    );
}

/// A late reply from the store says nothing about offset commits made after the read started.
#[test]
fn earlier_read_does_not_complete_list_committed_offsets() {
    let mut harness = NodeHarness::ready();
    let list = |id| json!({"type":"list_committed_offsets","keys":["k"],"msg_id":id});
    let late = harness.client_request("c1", list(1));
    harness.now_ns = harness.node.next_timeout_ns().unwrap();
    let mut out = Vec::new();
    harness.node.handle_timeout(harness.now_ns, &mut out);
    let retry = parse_lines(&out);
    assert_eq!((message_types(&late), message_types(&retry)), (vec!["read"], vec!["read"]));
    assert_eq!(message_types(&harness.reply_not_found(&retry)), ["list_committed_offsets_ok"]);
    harness.now_ns += 100 * MILLISECOND_NS;
    assert_eq!(message_types(&harness.client_request("c2", list(2))), ["read"]);
    let in_reply_to = &late[0]["body"]["msg_id"];
    let output =
        harness.deliver("lin-kv", json!({"type":"error","code":20,"in_reply_to":in_reply_to}));
    assert!(!message_types(&output).contains(&"list_committed_offsets_ok"), "the reply is stale");
}

/// Every node must be able to read what another node writes to the store.
#[test]
#[ignore = "slow"]
fn output_lines_respect_input_limit() {
    let mut harness = NodeHarness::ready();
    let offsets: Vec<String> = (0..1_000_000).map(|n| format!("\"{n:04x}\":1")).collect();
    let body =
        format!(r#"{{"type":"commit_offsets","msg_id":2,"offsets":{{{}}}}}"#, offsets.join(","));
    let line = format!(r#"{{"src":"c1","dest":"n1","body":{body}}}"#);
    assert!(line.len() <= MAX_LINE_BYTES);
    let mut out = Vec::new();
    harness.node.handle_line(harness.now_ns, line.as_bytes(), &mut out).unwrap();
    assert!(out.split(|byte| *byte == b'\n').all(|line| line.len() <= MAX_LINE_BYTES));
    assert_eq!(message_types(&parse_lines(&out)), ["error"]);
}

#[test]
fn foreign_value_in_store_is_fatal() {
    for value in [json!(7), json!([1]), json!({"a": 1}), json!(null), json!("%%")] {
        let mut harness = NodeHarness { node: Node::new(1 << 20, 1 << 40), now_ns: 0 };
        let init = json!({"type":"init","node_id":"n1","node_ids":["n0","n1"],"msg_id":1});
        let mut requests = harness.client_request("c0", init).split_off(1);
        while let Some(request) = requests.pop() {
            let key = request["body"]["key"].as_str().unwrap();
            let id = &request["body"]["msg_id"];
            let reply = if key.starts_with("straum/run") {
                json!({"type":"error","code":20,"in_reply_to":id})
            } else {
                json!({"type":"read_ok","value":value,"in_reply_to":id})
            };
            requests.extend(harness.deliver("lin-kv", reply));
        }
        assert!(harness.node.failure().is_some(), "{value}");
    }
}

/// A restarted node must not mistake replies to its predecessor for its own.
#[test]
fn instances_use_disjoint_msg_ids() {
    let msg_ids = [1_u64 << 40, 5 << 50].map(|instance| {
        let mut harness = NodeHarness { node: Node::new(1 << 20, instance), now_ns: 0 };
        let init = json!({"type":"init","node_id":"n1","node_ids":["n0","n1"],"msg_id":1});
        harness.client_request("c0", init)[1]["body"]["msg_id"].as_u64().unwrap()
    });
    assert!(msg_ids[0].abs_diff(msg_ids[1]) > 1 << 20, "{msg_ids:?}");
}

/// A Maelstrom client disappears after 5 s, and Maelstrom stops reading from a node that writes to
/// it afterwards.
#[test]
fn late_reply_is_dropped_but_write_takes_effect() {
    let mut harness = NodeHarness::ready();
    let put = harness.send_message("a");
    harness.now_ns += REPLY_DEADLINE_NS;
    let created =
        harness.deliver("lin-kv", json!({"type":"cas_ok","in_reply_to":put[0]["body"]["msg_id"]}));
    assert_eq!(message_types(&created), ["straum_tell"]);
    let polled = harness.client_request("c2", json!({"type":"poll","offsets":{"k":0},"msg_id":1}));
    assert_eq!(polled[0]["body"]["msgs"], json!({"k":[[0,"a"]]}));
}

#[test]
fn store_errors_are_not_returned_to_clients() {
    let mut harness = NodeHarness::ready();
    let put = harness.send_message("a");
    for code in [0, 11, 13, 14] {
        let in_reply_to = &put[0]["body"]["msg_id"];
        let reply = json!({"type":"error","code":code,"in_reply_to":in_reply_to});
        assert!(harness.deliver("lin-kv", reply).is_empty(), "code {code}");
    }
    assert!(harness.node.next_timeout_ns().unwrap() > harness.now_ns);
    harness.now_ns += 2_000 * MILLISECOND_NS;
    let mut out = Vec::new();
    harness.node.handle_timeout(harness.now_ns, &mut out);
    assert_eq!(message_types(&parse_lines(&out)), ["read"], "the result of the put is unknown");
}

#[test]
#[ignore = "slow"]
fn oversized_send_is_rejected_locally_with_definite_error() {
    let mut harness = NodeHarness::ready();
    let key = "k".repeat(70_000);
    let rejected =
        harness.client_request("c1", json!({"type":"send","key":key,"msg":1,"msg_id":4}));
    assert_eq!((rejected.len(), &rejected[0]["body"]["code"]), (1, &json!(12)));
    let large = "x".repeat(9 << 20);
    let rejected =
        harness.client_request("c1", json!({"type":"send","key":"k","msg":large,"msg_id":5}));
    assert_eq!((rejected.len(), &rejected[0]["body"]["code"]), (1, &json!(12)));
}

#[test]
fn repeated_init_succeeds_only_with_same_ids() {
    let mut harness = NodeHarness::ready();
    let init = |nodes: Value| json!({"type":"init","node_id":"n1","node_ids":nodes,"msg_id":9});
    assert_eq!(
        message_types(&harness.client_request("c0", init(json!(["n1", "n0"])))),
        ["init_ok"]
    );
    assert_eq!(harness.client_request("c0", init(json!(["n1"])))[0]["body"]["code"], 22);
}

#[test]
fn binary_joins_cluster_and_retries_on_timer() {
    let mut process = binary::spawn_node(&[]);
    let mut stdin = process.stdin.take().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let mut next = || -> Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
    let mut deliver = |src: &str, body: Value| {
        writeln!(stdin, "{}", json!({"src": src, "dest": "n1", "body": body})).unwrap();
    };
    deliver("c0", json!({"type":"init","node_id":"n1","node_ids":["n0","n1"],"msg_id":1}));
    assert_eq!(next()["body"]["type"], "init_ok");
    let first = next();
    // Without a reply the node retries, which needs a working timer.
    let retry = next();
    assert_eq!(first["body"]["key"], retry["body"]["key"]);
    assert_ne!(first["body"]["msg_id"], retry["body"]["msg_id"]);
    drop(stdin);
    assert_eq!(process.wait().unwrap().code(), Some(0), "end of input");
}

#[test]
fn binary_exits_with_code_5_on_foreign_value() {
    let mut process = binary::spawn_node(&[]);
    let mut stdin = process.stdin.take().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let mut deliver = |src: &str, body: Value| {
        writeln!(stdin, "{}", json!({"src": src, "dest": "n1", "body": body})).unwrap();
    };
    deliver("c0", json!({"type":"init","node_id":"n1","node_ids":["n0","n1"],"msg_id":1}));
    lines.next().unwrap().unwrap();
    let read: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(read["body"]["key"], "straum/run/0");
    let read_id = &read["body"]["msg_id"];
    deliver("lin-kv", json!({"type":"error","code":20,"in_reply_to":read_id}));
    let read: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(read["body"]["key"], "straum/entry/0");
    let read_id = &read["body"]["msg_id"];
    deliver("lin-kv", json!({"type":"read_ok","value":"%%","in_reply_to":read_id}));
    assert_eq!(process.wait().unwrap().code(), Some(5));
}

/// Mutates, truncates or duplicates bytes in lines from peers, the store and clients.
#[test]
fn mutated_input_never_crashes_node_or_corrupts_output() {
    let mut harness = NodeHarness::ready();
    let put = harness.send_message("a");
    let msg_id = &put[0]["body"]["msg_id"];
    let announcement =
        harness.deliver("lin-kv", json!({"type":"cas_ok","in_reply_to":msg_id})).remove(1);
    let lines = [
        json!({"src":"n0","dest":"n1","body":announcement["body"]}),
        json!({"src":"lin-kv","dest":"n1","body":{"type":"cas_ok","in_reply_to":msg_id}}),
        json!({"src":"lin-kv","dest":"n1","body":{"type":"error","code":22,"in_reply_to":msg_id}}),
        json!({"src":"c1","dest":"n1","body":{"type":"send","key":"k","msg":1,"msg_id":3}}),
        json!({"src":"c1","dest":"n1","body":{"type":"poll","offsets":{"k":0},"msg_id":4}}),
        json!({"src":"c1","dest":"n1","body":{"type":"commit_offsets","offsets":{"k":0},"msg_id":5}}),
    ];
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..scaled(20_000) {
        let mut line = lines[rng.usize(..lines.len())].to_string().into_bytes();
        for _ in 0..rng.usize(..4) {
            let index = rng.usize(..line.len());
            match rng.u32(..4) {
                0 => line[index] = rng.u8(..),
                1 => line.truncate(index.max(1)),
                2 => line.insert(index, line[index]),
                _ => line[index] = *rng.choice(b"{}[]\",:0A").unwrap(),
            }
        }
        harness.now_ns += MILLISECOND_NS;
        let mut out = Vec::new();
        harness.node.handle_line(harness.now_ns, &line, &mut out).ok();
        harness.node.handle_timeout(harness.now_ns, &mut out);
        parse_lines(&out);
    }
    assert_eq!(harness.node.failure(), None);
    let polled = harness.client_request("c2", json!({"type":"poll","offsets":{"k":0},"msg_id":1}));
    assert_eq!(polled[0]["body"]["msgs"]["k"][0], json!([0, "a"]));
}
