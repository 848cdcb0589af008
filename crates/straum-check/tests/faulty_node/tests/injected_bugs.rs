//! Each injected bug does what its description says, triggers at the right time, and has no other
//! effect.

use super::*;

#[test]
fn send_bugs_affect_only_nth_send() {
    // Each case has the reply to the third of four sends, and the resulting log.
    let ok = |offset: i64| json!({"type": "send_ok", "offset": offset});
    for (bug, third_reply, log) in [
        ("drop-send=3", ok(2), json!([[0, 0], [1, 1], [3, 3]])),
        ("reuse-offset-keep-old=3", ok(1), json!([[0, 0], [1, 1], [2, 3]])),
        ("reuse-offset-keep-new=3", ok(1), json!([[0, 0], [1, 2], [2, 3]])),
        ("duplicate-message=3", ok(2), json!([[0, 0], [1, 1], [2, 2], [3, 2], [4, 3]])),
        (
            "fail-stored-send=3",
            json!({"type": "error", "code": 11, "text": "temporarily unavailable"}),
            json!([[0, 0], [1, 1], [2, 2], [3, 3]]),
        ),
    ] {
        for storage in [StorageMode::Memory, StorageMode::LinKv] {
            let mut kv = FakeLinKv::default();
            let mut harness = NodeHarness::new(storage, &[bug]);
            let replies: Vec<Value> = (0..4)
                .map(|msg| harness.request_with_kv(&mut kv, send_request("a", msg)))
                .collect();
            assert_eq!(replies[1], ok(1), "{bug}");
            assert_eq!(replies[2], third_reply, "{bug}");
            assert_eq!(replies[3]["type"], "send_ok", "{bug}");
            let poll =
                harness.request_with_kv(&mut kv, json!({"type": "poll", "offsets": {"a": 0}}));
            assert_eq!(poll["msgs"]["a"], log, "{bug}");
        }
    }
}

#[test]
fn offset_is_not_reused_in_empty_log() {
    for bug in ["reuse-offset-keep-old=1", "reuse-offset-keep-new=1"] {
        let mut harness = NodeHarness::in_memory(&[bug]);
        assert_eq!(harness.send("a", 7)["offset"], 0);
        assert_eq!(harness.poll("a", 0), json!([[0, 7]]));
    }
}

#[test]
fn poll_bugs_affect_only_nth_poll() {
    for (bug, second_poll) in [
        ("skip-in-poll=2", json!([[1, 1], [3, 3]])),
        ("reorder-in-poll=2", json!([[2, 2], [1, 1], [3, 3]])),
        ("poll-from-beginning=2", json!([[0, 0], [1, 1], [2, 2], [3, 3]])),
        ("phantom-message=2", json!([[1, 1], [2, 2], [3, 3], [4, 900_000_000_004_i64]])),
    ] {
        let mut harness = NodeHarness::in_memory(&[bug]);
        harness.send_many("a", 4);
        assert_eq!(harness.poll("a", 1), json!([[1, 1], [2, 2], [3, 3]]), "{bug}");
        assert_eq!(harness.poll("a", 1), second_poll, "{bug}");
    }
}

#[test]
fn poll_bugs_need_enough_messages_to_trigger() {
    let mut harness = NodeHarness::in_memory(&["skip-in-poll=1", "reorder-in-poll=1"]);
    harness.send_many("a", 2);
    assert_eq!(harness.poll("a", 1), json!([[1, 1]]));
    assert_eq!(
        harness.poll("a", 0),
        json!([[1, 1], [0, 0]]),
        "two messages suffice to swap, not to skip"
    );
}

#[test]
fn phantom_message_is_persisted() {
    let mut kv = FakeLinKv::default();
    let mut harness = NodeHarness::new(StorageMode::LinKv, &["phantom-message=2"]);
    let polls = [(); 3].map(|()| {
        harness.request_with_kv(&mut kv, json!({"type": "poll", "offsets": {"a": 0}}))["msgs"]
            .take()
    });
    let phantom = json!({"a": [[0, 900_000_000_000_i64]]});
    assert_eq!(polls, [json!({}), phantom.clone(), phantom]);
}

#[test]
fn drop_commits_acknowledges_without_storing() {
    let mut harness = NodeHarness::in_memory(&["drop-commits"]);
    harness.commit("a", 3);
    assert_eq!(harness.committed_offset("a"), json!(null));
}

#[test]
fn commit_ahead_stores_higher_offset() {
    let mut harness = NodeHarness::in_memory(&["commit-ahead"]);
    harness.commit("a", 3);
    assert_eq!(harness.committed_offset("a"), json!(8));
    harness.commit("b", i64::MAX);
}

#[test]
fn list_bugs_affect_only_nth_list() {
    for (bug, listed) in
        [("commit-backwards=2", [9, 3, 9]), ("phantom-commit=2", [9, 1_000_009, 9])]
    {
        let mut harness = NodeHarness::in_memory(&[bug]);
        harness.commit("a", 3);
        harness.commit("a", 9);
        let lists = [(); 3].map(|()| harness.committed_offset("a"));
        assert_eq!(lists, listed.map(Value::from), "{bug}");
    }
}

#[test]
fn commit_backwards_needs_earlier_lower_commit() {
    let mut harness = NodeHarness::in_memory(&["commit-backwards=1"]);
    harness.commit("a", 3);
    assert_eq!(harness.committed_offset("a"), json!(3));
}

#[test]
fn lose_on_restart_bypasses_lin_kv() {
    let mut harness = NodeHarness::new(StorageMode::LinKv, &["lose-on-restart"]);
    assert_eq!(harness.send("a", 1)["offset"], 0);
    assert_eq!(harness.poll("a", 0), json!([[0, 1]]));
}

#[test]
fn delayed_reply_arrives_after_six_seconds() {
    let mut harness = NodeHarness::in_memory(&["delay-reply=2"]);
    harness.send("a", 1);
    assert!(harness.deliver(send_request("a", 2)).is_empty());
    assert_eq!(harness.node.next_timer(), Some(6 * SECOND_NS));
    assert!(harness.advance_to(6 * SECOND_NS - 1).is_empty());
    let lines = harness.advance_to(6 * SECOND_NS);
    assert_eq!(harness.reply_body(&lines[0]), json!({"type": "send_ok", "offset": 1}));
    assert_eq!(harness.node.next_timer(), None);
}

#[test]
fn reply_bugs_affect_only_nth_reply() {
    for (bug, second) in [
        ("extra-field=2", json!({"type": "send_ok", "offset": 1, "extra": true})),
        ("string-offset=2", json!({"type": "send_ok", "offset": "1"})),
    ] {
        let mut harness = NodeHarness::in_memory(&[bug]);
        assert_eq!(harness.send("a", 1), json!({"type": "send_ok", "offset": 0}), "{bug}");
        assert_eq!(harness.send("a", 2), second, "{bug}");
        assert_eq!(harness.send("a", 3), json!({"type": "send_ok", "offset": 2}), "{bug}");
    }
}

#[test]
fn extra_field_is_not_added_to_errors() {
    let mut harness = NodeHarness::in_memory(&["extra-field=1"]);
    assert_eq!(harness.request(json!({"type": "txn"})).get("extra"), None);
}

#[test]
fn stdout_bugs_print_extra_line() {
    for (bug, line) in [("garbage-on-stdout=2", "INFO 2 requests so far"), ("blank-line=2", "")] {
        let mut harness = NodeHarness::in_memory(&[bug]);
        harness.send("a", 1);
        let lines = harness.deliver(send_request("a", 2));
        assert_eq!(lines[0], line.as_bytes(), "{bug}");
        assert_eq!(harness.reply_body(&lines[1])["offset"], 1, "{bug}");
        assert_eq!(lines.len(), 2, "{bug}");
    }
}

#[test]
fn wrong_destination_also_replies_to_unknown_client() {
    let mut harness = NodeHarness::in_memory(&["wrong-destination=2"]);
    harness.send("a", 1);
    let lines = harness.deliver(send_request("a", 2));
    assert_eq!(parse_message(&lines[0])["dest"], "c99999");
    assert_eq!(parse_message(&lines[1])["dest"], "c1");
}

#[test]
fn request_with_dropped_reply_still_takes_effect() {
    for kind in RequestKind::ALL {
        let mut harness = NodeHarness::in_memory(&[&format!("drop-reply={kind}")]);
        for body in [
            send_request("a", 1),
            json!({"type": "poll", "offsets": {"a": 0}}),
            json!({"type": "commit_offsets", "offsets": {"a": 0}}),
            json!({"type": "list_committed_offsets", "keys": ["a"]}),
        ] {
            let is_silent = body["type"] == kind.name();
            assert_eq!(harness.deliver(body).is_empty(), is_silent, "{kind}");
        }
    }
    let mut harness = NodeHarness::in_memory(&["drop-reply=send"]);
    harness.deliver(send_request("a", 1));
    assert_eq!(harness.poll("a", 0), json!([[0, 1]]));
}

#[test]
fn exit_after_replies_to_last_request_then_stops() {
    let mut harness = NodeHarness::in_memory(&["exit-after=2"]);
    harness.send("a", 1);
    assert_eq!(harness.node.exit_reason(), None);
    harness.send("a", 2);
    assert!(harness.node.exit_reason().is_some());
    assert!(harness.deliver(send_request("a", 3)).is_empty());
}
