//! Tests of correct nodes that store their data in `lin-kv`.

use super::*;

fn lin_kv_node() -> NodeHarness {
    NodeHarness::new(StorageMode::LinKv, &[])
}

/// Sends the single line in `lines` to the service, and returns the reply.
fn kv_reply(kv: &mut FakeLinKv, lines: &[Vec<u8>]) -> String {
    assert_eq!(lines.len(), 1, "{:?}", parse_messages(lines));
    kv.handle_line(&lines[0]).expect("a line for the service")
}

fn poll_request(key: &str) -> Value {
    json!({"type": "poll", "offsets": {key: 0}})
}

#[test]
fn replies_match_in_memory_node() {
    let mut kv = FakeLinKv::default();
    let mut remote = lin_kv_node();
    let mut memory = NodeHarness::in_memory(&[]);
    for request in [
        poll_request("a"),
        send_request("a", 1),
        send_request("b", 2),
        send_request("a", 3),
        json!({"type": "poll", "offsets": {"a": 0, "b": 0, "c": 0}}),
        json!({"type": "poll", "offsets": {"a": 1}}),
        json!({"type": "poll", "offsets": {}}),
        json!({"type": "commit_offsets", "offsets": {"a": 1, "b": 0}}),
        json!({"type": "commit_offsets", "offsets": {"a": 0}}),
        json!({"type": "commit_offsets", "offsets": {}}),
        json!({"type": "list_committed_offsets", "keys": ["a", "b", "c", "a"]}),
        json!({"type": "unknown"}),
    ] {
        let reply = remote.request_with_kv(&mut kv, request.clone());
        assert_eq!(reply, memory.request(request.clone()), "{request}");
    }
    assert_eq!(remote.node.next_timer(), None, "no request is still pending");
}

#[test]
fn nodes_share_state_and_survive_kill() {
    let mut kv = FakeLinKv::default();
    let mut n0 = lin_kv_node();
    n0.request_with_kv(&mut kv, send_request("a", 1));
    drop(n0);

    let mut n1 = NodeHarness::with_id("n1", StorageMode::LinKv, &[], 0);
    assert_eq!(n1.request_with_kv(&mut kv, send_request("a", 2))["offset"], 1);
    let mut n0 = NodeHarness::with_id("n0", StorageMode::LinKv, &[], SECOND_NS);
    assert_eq!(
        n0.request_with_kv(&mut kv, poll_request("a"))["msgs"]["a"],
        json!([[0, 1], [1, 2]])
    );
}

#[test]
fn concurrent_send_retries_after_cas_conflict() {
    for log in [None, Some(json!([[0, 10]]))] {
        let mut kv = FakeLinKv::default();
        kv.values.extend(log.map(|log| ("log a".to_owned(), log)));
        let mut n0 = lin_kv_node();
        let mut n1 = lin_kv_node();
        // Both read the same state.
        let read_0 = n0.deliver(send_request("a", 1));
        let read_1 = n1.deliver(send_request("a", 2));
        let state_0 = kv_reply(&mut kv, &read_0);
        let state_1 = kv_reply(&mut kv, &read_1);
        let cas_0 = n0.deliver_line(&state_0);
        let cas_1 = n1.deliver_line(&state_1);
        // Then both write.
        let first = n0.relay_kv(&mut kv, cas_0);
        let second = n1.relay_kv(&mut kv, cas_1);

        let first = parse_message(&first[0])["body"]["offset"].as_i64().unwrap();
        let second = parse_message(&second[0])["body"]["offset"].as_i64().unwrap();
        assert_eq!(second, first + 1);
        assert_eq!(kv.cas_count, 3);
        let sent = kv.values["log a"].as_array().unwrap();
        assert_eq!(sent[sent.len() - 2..], [json!([first, 1]), json!([second, 2])]);
    }
}

#[test]
fn higher_of_two_concurrent_commits_wins() {
    let commit = |offset: i64| json!({"type": "commit_offsets", "offsets": {"a": offset}});
    let mut kv = FakeLinKv::default();
    let mut n0 = lin_kv_node();
    let mut n1 = lin_kv_node();
    let read_0 = n0.deliver(commit(5));
    let read_1 = n1.deliver(commit(3));
    let state_0 = kv_reply(&mut kv, &read_0);
    let state_1 = kv_reply(&mut kv, &read_1);
    let cas_0 = n0.deliver_line(&state_0);
    let cas_1 = n1.deliver_line(&state_1);
    n0.relay_kv(&mut kv, cas_0);
    let reply = n1.relay_kv(&mut kv, cas_1);
    assert_eq!(parse_message(&reply[0])["body"]["type"], "commit_offsets_ok");
    assert_eq!(kv.values["committed a"], 5);
}

#[test]
fn send_with_lost_cas_reply_is_neither_retried_nor_acknowledged() {
    let mut kv = FakeLinKv::default();
    let mut n0 = lin_kv_node();
    let read = n0.deliver(send_request("a", 1));
    let state = kv_reply(&mut kv, &read);
    let cas = n0.deliver_line(&state);
    let lost = kv_reply(&mut kv, &cas);

    assert!(n0.advance_to(6 * SECOND_NS).is_empty());
    assert_eq!(n0.node.next_timer(), None);
    assert!(n0.deliver_line(&lost).is_empty(), "the client has timed out");
    assert_eq!(n0.request_with_kv(&mut kv, poll_request("a"))["msgs"]["a"], json!([[0, 1]]));
}

#[test]
fn kv_reply_after_timeout_is_ignored_even_before_timer_fires() {
    let mut kv = FakeLinKv::default();
    let mut n0 = lin_kv_node();
    let read = n0.deliver(poll_request("a"));
    let state = kv_reply(&mut kv, &read);
    n0.now_ns = 5 * SECOND_NS;
    assert!(n0.deliver_line(&state).is_empty());
}

#[test]
fn kv_reply_from_before_restart_is_ignored() {
    let mut kv = FakeLinKv::default();
    let mut n0 = lin_kv_node();
    let read = n0.deliver(poll_request("a"));
    let stale = kv_reply(&mut kv, &read);

    let mut n0 = NodeHarness::with_id("n0", StorageMode::LinKv, &[], SECOND_NS);
    NodeHarness::with_id("n1", StorageMode::LinKv, &[], 0)
        .request_with_kv(&mut kv, send_request("a", 1));
    let read = n0.deliver(poll_request("a"));
    assert!(n0.deliver_line(&stale).is_empty());
    let replies = n0.relay_kv(&mut kv, read);
    assert_eq!(parse_message(&replies[0])["body"]["msgs"]["a"], json!([[0, 1]]));
}

#[test]
fn kv_reply_from_wrong_sender_is_ignored() {
    let mut kv = FakeLinKv::default();
    let mut n0 = lin_kv_node();
    let read = n0.deliver(poll_request("a"));
    let forged = kv_reply(&mut kv, &read).replace(r#""src":"lin-kv""#, r#""src":"n1""#);
    assert!(n0.deliver_line(&forged).is_empty());
    assert_eq!(n0.relay_kv(&mut kv, read).len(), 1);
}

#[test]
fn unexpected_kv_error_yields_indefinite_outcome() {
    let mut n0 = lin_kv_node();
    let read = parse_message(&n0.deliver(send_request("a", 1))[0]);
    let body = json!({"type": "error", "code": 11, "in_reply_to": read["body"]["msg_id"]});
    let kv_error = json!({"src": "lin-kv", "dest": "n0", "body": body});
    let replies = n0.deliver_line(&kv_error.to_string());
    assert_eq!(n0.reply_body(&replies[0])["code"], 13);
    assert_eq!(n0.node.next_timer(), None);
}

#[test]
fn poll_reads_keys_concurrently() {
    let mut n0 = lin_kv_node();
    let calls = n0.deliver(json!({"type": "poll", "offsets": {"a": 0, "b": 0, "c": 0}}));
    assert_eq!(calls.len(), 3);
}
