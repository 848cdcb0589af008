//! Fuzzes the input of a Maelstrom node. The node must never panic, must write at most one complete
//! JSON line per input line, and must retain what it acknowledged earlier. A line with a leading
//! space, which only the full JSON parser handles, must get the same reply as the line itself.

#![no_main]

use libfuzzer_sys::fuzz_target;
use maelstrom_kafka::{Line, LineBuffer, Node};
use serde_json::Value;

const INIT: &[u8] =
    br#"{"src":"c","body":{"type":"init","msg_id":1,"node_id":"n","node_ids":["n"]}}"#;
const SEND: &[u8] = br#"{"src":"c","body":{"type":"send","msg_id":2,"key":"k","msg":"safe"}}"#;
const POLL: &[u8] = br#"{"src":"c","body":{"type":"poll","msg_id":3,"offsets":{"k":0}}}"#;

fuzz_target!(|input: &[u8]| {
    let mut nodes = [Node::new(10_000, 0), Node::new(10_000, 0)];
    let mut replies = Vec::new();
    for node in &mut nodes {
        for line in [INIT, SEND] {
            node.handle_line(0, line, &mut replies).expect("a valid request gets a reply");
        }
    }

    let mut lines = LineBuffer::default();
    let mut unread = input;
    let mut has_ended = false;
    while !has_ended {
        has_ended = lines.fill(&mut unread).expect("reading from a slice cannot fail") == 0;
        while let Some(line) = lines.next_line() {
            handle(&mut nodes, &line);
        }
    }

    replies.clear();
    nodes[0].handle_line(0, POLL, &mut replies).expect("a valid request gets a reply");
    let reply: Value = serde_json::from_slice(&replies).expect("a reply is JSON");
    assert_eq!(reply["body"]["msgs"]["k"][0], serde_json::json!([0, "safe"]));
});

fn handle([node, parser]: &mut [Node; 2], line: &Line<'_>) {
    let Line::Complete(line) = line else { return };
    let mut reply = Vec::new();
    let mut parser_reply = Vec::new();
    let replied = node.handle_line(0, line, &mut reply).is_ok();
    let spaced = [b" ", *line].concat();
    assert_eq!(parser.handle_line(0, &spaced, &mut parser_reply).is_ok(), replied);
    assert_eq!(parser_reply, reply, "the JSON parser must produce the same reply");
    if !replied {
        assert!(reply.is_empty(), "a rejected line must produce no output");
        return;
    }
    let (end, reply) = reply.split_last().expect("an accepted line gets a reply");
    assert!(*end == b'\n' && !reply.contains(&b'\n'), "a reply is one line");
    serde_json::from_slice::<&serde_json::value::RawValue>(reply).expect("a reply is JSON");
}
