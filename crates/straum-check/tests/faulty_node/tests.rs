//! Test harness for the node, with a fake `lin-kv` service and a manual clock.

mod injected_bugs;
mod lin_kv_storage;
mod process;
mod protocol;

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Value, json};

use super::node::{FaultyNode, StorageMode};
use super::request::RequestKind;

const SECOND_NS: u64 = 1_000_000_000;

/// An initialized node, `n0` by default, and its clock.
struct NodeHarness {
    node: FaultyNode,
    now_ns: u64,
    msg_id: i64,
}

impl NodeHarness {
    fn new(storage: StorageMode, bugs: &[&str]) -> Self {
        Self::with_id("n0", storage, bugs, 0)
    }

    fn with_id(id: &str, storage: StorageMode, bugs: &[&str], now_ns: u64) -> Self {
        let bugs = bugs.iter().map(|bug| bug.parse().unwrap()).collect();
        let mut harness = Self { node: FaultyNode::new(storage, bugs), now_ns, msg_id: 0 };
        let init = json!({"type": "init", "node_id": id, "node_ids": ["n0", "n1"]});
        let replies = harness.deliver(init);
        assert_eq!(parse_messages(&replies)[0]["body"]["type"], "init_ok");
        harness
    }

    fn in_memory(bugs: &[&str]) -> Self {
        Self::new(StorageMode::Memory, bugs)
    }

    /// Sends a client request. Returns the lines that the node writes immediately.
    fn deliver(&mut self, mut body: Value) -> Vec<Vec<u8>> {
        self.msg_id += 1;
        body["msg_id"] = self.msg_id.into();
        self.deliver_line(&json!({"id": 7, "src": "c1", "dest": "n0", "body": body}).to_string())
    }

    fn deliver_line(&mut self, line: &str) -> Vec<Vec<u8>> {
        let mut out = Vec::new();
        self.node.receive(self.now_ns, line.as_bytes(), &mut out);
        out
    }

    /// Advances the clock. Returns the lines that the node writes.
    fn advance_to(&mut self, now_ns: u64) -> Vec<Vec<u8>> {
        let mut out = Vec::new();
        while let Some(at_ns) = self.node.next_timer().filter(|at_ns| *at_ns <= now_ns) {
            self.node.on_timer(at_ns, &mut out);
        }
        self.now_ns = now_ns;
        out
    }

    /// Sends a request. Returns the body of the only reply, without `in_reply_to`.
    fn request(&mut self, body: Value) -> Value {
        let lines = self.deliver(body);
        assert_eq!(lines.len(), 1, "{:?}", parse_messages(&lines));
        self.reply_body(&lines[0])
    }

    /// Like [`request`](Self::request), with a `lin-kv` service that replies immediately.
    fn request_with_kv(&mut self, kv: &mut FakeLinKv, body: Value) -> Value {
        let lines = self.deliver(body);
        let replies = self.relay_kv(kv, lines);
        assert_eq!(replies.len(), 1, "{:?}", parse_messages(&replies));
        self.reply_body(&replies[0])
    }

    /// Relays lines between the node and the service until neither has any left. Returns the lines
    /// for other destinations.
    fn relay_kv(&mut self, kv: &mut FakeLinKv, lines: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let mut rest = Vec::new();
        let mut lines = VecDeque::from(lines);
        while let Some(line) = lines.pop_front() {
            match kv.handle_line(&line) {
                Some(response) => lines.extend(self.deliver_line(&response)),
                None => rest.push(line),
            }
        }
        rest
    }

    fn reply_body(&self, line: &[u8]) -> Value {
        let mut message = parse_message(line);
        assert_eq!(message["dest"], "c1");
        let in_reply_to = message["body"].as_object_mut().unwrap().remove("in_reply_to");
        assert_eq!(in_reply_to, Some(self.msg_id.into()));
        message["body"].take()
    }

    fn send(&mut self, key: &str, msg: i64) -> Value {
        self.request(send_request(key, msg))
    }

    /// Sends the messages `0..count` to a key.
    fn send_many(&mut self, key: &str, count: i64) {
        (0..count).for_each(|msg| {
            self.send(key, msg);
        });
    }

    /// Returns the messages of a key from an offset on.
    fn poll(&mut self, key: &str, from: i64) -> Value {
        self.request(json!({"type": "poll", "offsets": {key: from}}))["msgs"][key].take()
    }

    fn commit(&mut self, key: &str, offset: i64) {
        let ok = self.request(json!({"type": "commit_offsets", "offsets": {key: offset}}));
        assert_eq!(ok, json!({"type": "commit_offsets_ok"}));
    }

    /// Returns the committed offset of a key, or null.
    fn committed_offset(&mut self, key: &str) -> Value {
        let list = json!({"type": "list_committed_offsets", "keys": [key]});
        self.request(list)["offsets"][key].take()
    }
}

fn send_request(key: &str, msg: i64) -> Value {
    json!({"type": "send", "key": key, "msg": msg})
}

fn parse_message(line: &[u8]) -> Value {
    serde_json::from_slice(line).unwrap()
}

fn parse_messages(lines: &[Vec<u8>]) -> Vec<Value> {
    lines.iter().map(|line| parse_message(line)).collect()
}

/// A minimal in-memory `lin-kv` service.
#[derive(Default)]
struct FakeLinKv {
    values: BTreeMap<String, Value>,
    cas_count: u64,
}

impl FakeLinKv {
    /// Executes a request and returns the reply. Returns `None` if the line is not addressed to the
    /// service.
    fn handle_line(&mut self, line: &[u8]) -> Option<String> {
        let call = parse_message(line);
        if call["dest"] != "lin-kv" {
            return None;
        }
        let mut body = self.execute(&call["body"]);
        body["in_reply_to"] = call["body"]["msg_id"].clone();
        Some(json!({"src": "lin-kv", "dest": call["src"], "body": body}).to_string())
    }

    fn execute(&mut self, call: &Value) -> Value {
        let key = call["key"].as_str().unwrap();
        let value = self.values.get(key);
        if call["type"] == "read" {
            return value.map_or_else(
                || json!({"type": "error", "code": 20}),
                |value| json!({"type": "read_ok", "value": value}),
            );
        }
        assert_eq!(call["type"], "cas");
        self.cas_count += 1;
        let may_replace = match value {
            Some(value) => *value == call["from"],
            None if call["create_if_not_exists"] == true => true,
            None => return json!({"type": "error", "code": 20}),
        };
        if !may_replace {
            return json!({"type": "error", "code": 22});
        }
        self.values.insert(key.to_owned(), call["to"].clone());
        json!({"type": "cas_ok"})
    }
}
