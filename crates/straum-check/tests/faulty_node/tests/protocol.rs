//! Protocol tests of an in-memory node without injected bugs.

use super::*;

#[test]
fn poll_returns_sent_messages_with_offsets() {
    let mut harness = NodeHarness::in_memory(&[]);
    assert_eq!(harness.send("a", 10), json!({"type": "send_ok", "offset": 0}));
    assert_eq!(harness.send("a", 11), json!({"type": "send_ok", "offset": 1}));
    assert_eq!(harness.send("b", 20), json!({"type": "send_ok", "offset": 0}));

    let poll = json!({"type": "poll", "offsets": {"a": 1, "b": -3, "c": 0}});
    let msgs = json!({"a": [[1, 11]], "b": [[0, 20]]});
    assert_eq!(harness.request(poll), json!({"type": "poll_ok", "msgs": msgs}));
}

#[test]
fn poll_past_end_or_without_keys_is_empty() {
    let mut harness = NodeHarness::in_memory(&[]);
    harness.send("a", 10);
    let empty = json!({"type": "poll_ok", "msgs": {}});
    assert_eq!(harness.request(json!({"type": "poll", "offsets": {"a": 1}})), empty);
    assert_eq!(harness.request(json!({"type": "poll", "offsets": {}})), empty);
}

#[test]
fn any_json_value_round_trips() {
    let mut harness = NodeHarness::in_memory(&[]);
    for (offset, msg) in [json!(null), json!("x\ny"), json!({"b": [1, {}]}), json!(-1.5), json!([])]
        .into_iter()
        .enumerate()
    {
        harness.request(json!({"type": "send", "key": "a", "msg": msg}));
        assert_eq!(harness.poll("a", i64::try_from(offset).unwrap()), json!([[offset, msg]]));
    }
}

#[test]
fn committed_offset_never_decreases() {
    let mut harness = NodeHarness::in_memory(&[]);
    assert_eq!(harness.committed_offset("a"), json!(null));
    for (commit, committed) in [(3, 3), (1, 3), (-1, 3), (5, 5)] {
        harness.commit("a", commit);
        assert_eq!(harness.committed_offset("a"), json!(committed));
    }
}

#[test]
fn list_omits_keys_without_committed_offset() {
    let mut harness = NodeHarness::in_memory(&[]);
    harness.request(json!({"type": "commit_offsets", "offsets": {"a": 1, "b": 2, "c": -1}}));
    let list = json!({"type": "list_committed_offsets", "keys": ["a", "b", "c", "d"]});
    let offsets = json!({"a": 1, "b": 2});
    assert_eq!(
        harness.request(list),
        json!({"type": "list_committed_offsets_ok", "offsets": offsets})
    );
}

#[test]
fn invalid_requests_return_error_codes_and_node_continues() {
    let mut harness = NodeHarness::in_memory(&[]);
    for (body, code) in [
        (json!({"type": "txn"}), 10),
        (json!({}), 12),
        (json!({"type": 3}), 12),
        (json!({"type": "send", "msg": 1}), 12),
        (json!({"type": "send", "key": 1, "msg": 1}), 12),
        (json!({"type": "send", "key": "a"}), 12),
        (json!({"type": "poll"}), 12),
        (json!({"type": "poll", "offsets": [0]}), 12),
        (json!({"type": "poll", "offsets": {"a": 0.5}}), 12),
        (json!({"type": "commit_offsets", "offsets": {"a": "1"}}), 12),
        (json!({"type": "list_committed_offsets", "keys": {}}), 12),
        (json!({"type": "list_committed_offsets", "keys": [1]}), 12),
    ] {
        let error = harness.request(body.clone());
        assert_eq!((&error["type"], &error["code"]), (&"error".into(), &code.into()), "{body}");
    }
    assert_eq!(harness.send("a", 1)["offset"], 0);
}

#[test]
fn lines_that_are_not_requests_are_ignored() {
    let mut harness = NodeHarness::in_memory(&[]);
    for line in [
        "",
        "hello",
        "[]",
        "{}",
        r#"{"src":"c1","dest":"n0"}"#,
        r#"{"src":"c1","dest":"n0","body":{"type":"send","key":"a","msg":1}}"#,
        r#"{"src":"lin-kv","dest":"n0","body":{"type":"read_ok","in_reply_to":0,"value":1}}"#,
    ] {
        assert!(harness.deliver_line(line).is_empty(), "{line}");
    }
    assert_eq!(harness.send("a", 1)["offset"], 0);
}

#[test]
fn request_before_init_is_rejected() {
    let mut node = FaultyNode::new(StorageMode::Memory, Vec::new());
    let mut out = Vec::new();
    let line = br#"{"src":"c1","dest":"n4","body":{"type":"poll","offsets":{},"msg_id":1}}"#;
    node.receive(0, line, &mut out);
    let reply = parse_message(&out[0]);
    assert_eq!((&reply["src"], &reply["body"]["code"]), (&"n4".into(), &11.into()));
}

#[test]
fn second_init_retains_data() {
    let mut harness = NodeHarness::in_memory(&[]);
    harness.send("a", 1);
    harness.request(json!({"type": "init", "node_id": "n0", "node_ids": ["n0"]}));
    assert_eq!(harness.poll("a", 0), json!([[0, 1]]));
}
