//! Malformed input: how the node reacts to each line, and that it keeps serving afterwards.

use crate::binary::{init_request, request, run_node, split_lines};

/// Returns a request that must succeed after every line of the table.
fn probe_request() -> String {
    request(r#"{"type":"poll","msg_id":99,"offsets":{"kept":0}}"#)
}

/// The reply to [`probe_request`], which shows that earlier writes are intact.
const PROBE_REPLY: &str = r#"{"src":"n0","dest":"c1","body":{"type":"poll_ok","in_reply_to":99,"msgs":{"kept":[[0,"safe"]]}}}"#;

/// The expected reaction to a malformed line.
enum ExpectedReaction<'a> {
    /// No reply, and a warning on stderr that contains this text.
    Ignored(&'a str),
    /// An error reply with this code that contains this text.
    Error(u32, &'a str),
}
use ExpectedReaction::{Error, Ignored};

#[test]
#[expect(clippy::too_many_lines, reason = "it is a table")]
fn malformed_input_is_reported_and_has_no_effect() {
    let deep = "[".repeat(200_000) + &"]".repeat(200_000);
    let deep_msg = request(&format!(r#"{{"type":"send","key":"k","msg":{deep},"msg_id":1}}"#));
    let deep_line = "[".repeat(200_000);
    let long_body = format!(r#"{{"src":"c1","body":"{}"}}"#, "x".repeat(1_000_000));
    let long_line = "x".repeat(17 * 1024 * 1024);
    let table: &[(&[u8], ExpectedReaction)] = &[
        (b"", Ignored("not a JSON object")),
        (b"   ", Ignored("not a JSON object")),
        (b"null", Ignored("not a JSON object")),
        (b"[]", Ignored("not a JSON object")),
        (b"hello", Ignored("not a JSON object")),
        (b"{", Ignored("EOF")),
        (b"{}", Ignored("missing body")),
        (b"{} {}", Ignored("trailing characters")),
        (br#"{"src":"c1","body":{"type":"poll","msg_id":1}"#, Ignored("EOF")),
        (b"\xff\xfe{}", Ignored("invalid utf-8")),
        (b"{\"src\":\"c\xff\"}", Ignored("invalid utf-8")),
        (b"{\"src\":\"a\0b\"}", Ignored("control character")),
        (br#"{"body":{"type":"poll","msg_id":1,"offsets":{}}}"#, Ignored("src is not a string")),
        (br#"{"src":1,"body":{"type":"poll","msg_id":1}}"#, Ignored("src is not a string")),
        (br#"{"src":"a","src":"b","body":{"msg_id":1}}"#, Ignored("duplicate field `src`")),
        (br#"{"src":"c1"}"#, Ignored("missing body")),
        (br#"{"src":"c1","body":null}"#, Ignored("missing body")),
        (br#"{"src":"c1","body":[]}"#, Ignored("expected an object as body")),
        (br#"{"src":"c1","body":"poll"}"#, Ignored("expected an object as body")),
        (long_body.as_bytes(), Ignored("xxx…")),
        (br#"{"src":"c1","body":{"type":"poll"}}"#, Ignored("msg_id is not a 64-bit integer")),
        (br#"{"src":"c1","body":{"type":"poll","msg_id":"1"}}"#, Ignored("msg_id is not")),
        (br#"{"src":"c1","body":{"type":"poll","msg_id":1.0}}"#, Ignored("msg_id is not")),
        (br#"{"src":"c1","body":{"type":"poll","msg_id":9223372036854775808}}"#, Ignored("msg_id")),
        (br#"{"src":"n1","body":{"type":"read_ok","in_reply_to":3,"msg_id":1}}"#, Ignored("reply")),
        (deep_line.as_bytes(), Ignored("not a JSON object")),
        (long_line.as_bytes(), Ignored("too long (17825792 bytes, limit 16777216)")),
        (deep_msg.as_bytes(), Error(12, r#"field \"msg\" is nested deeper than 120 levels"#)),
        (br#"{"src":"c1","body":{"msg_id":1}}"#, Error(12, r#"field \"type\" is missing"#)),
        (
            br#"{"src":"c1","body":{"type":7,"msg_id":1}}"#,
            Error(12, r#"field \"type\": expected a"#),
        ),
        (br#"{"src":"c1","body":{"type":"topology","msg_id":1}}"#, Error(10, "topology")),
        (
            br#"{"src":"c1","body":{"type":"send","msg":1,"msg_id":1}}"#,
            Error(12, r#"\"key\" is miss"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"send","key":"k","msg_id":1}}"#,
            Error(12, r#"\"msg\" is m"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"send","key":{},"msg":1,"msg_id":1}}"#,
            Error(12, r#"field \"key\": expected a string, got {}"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"send","key":null,"msg":1,"msg_id":1}}"#,
            Error(12, r#"field \"key\": expected a string, got null"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"send","key":"\ud800","msg":1,"msg_id":1}}"#,
            Error(12, r#"field \"key\": expected a string, got \"\\ud800\""#),
        ),
        (
            br#"{"src":"c1","body":{"type":"send","key":"k","msg":1,"msg":2,"msg_id":1}}"#,
            Error(12, r#"field \"msg\" is duplicated"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"poll","msg_id":1}}"#,
            Error(12, r#"field \"offsets\" is missing: expected an object of 64-bit integers"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"poll","offsets":[["k",0]],"msg_id":1}}"#,
            Error(12, r#"field \"offsets\": expected an object of 64-bit integers"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"poll","offsets":{"k":0.5},"msg_id":1}}"#,
            Error(12, r#"field \"offsets\": expected an object of 64-bit integers"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"poll","offsets":{"k":0,"\u006b":1},"msg_id":1}}"#,
            Error(12, r#"field \"offsets\" contains key \"k\" twice"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"commit_offsets","offsets":{"kept":null},"msg_id":1}}"#,
            Error(12, r#"field \"offsets\": expected an object of 64-bit integers"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"list_committed_offsets","keys":"kept","msg_id":1}}"#,
            Error(12, r#"field \"keys\": expected an array of strings, got \"kept\""#),
        ),
        (
            br#"{"src":"c1","body":{"type":"list_committed_offsets","keys":[1],"msg_id":1}}"#,
            Error(12, r#"field \"keys\": expected an array of strings, got [1]"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"init","node_ids":["n0"],"msg_id":1}}"#,
            Error(12, r#"field \"node_id\" is missing"#),
        ),
        (
            br#"{"src":"c1","body":{"type":"init","node_id":"n0","node_ids":"n0","msg_id":1}}"#,
            Error(12, r#"field \"node_ids\": expected an array of strings"#),
        ),
    ];

    let initial_send = request(r#"{"type":"send","msg_id":1,"key":"kept","msg":"safe"}"#);
    let mut input = format!("{}\n{initial_send}\n", init_request()).into_bytes();
    for (line, _) in table {
        input.extend_from_slice(line);
        input.extend_from_slice(format!("\n{}\n", probe_request()).as_bytes());
    }
    let output = run_node(&[], &input);
    assert_eq!(output.status.code(), Some(0));

    let replies = split_lines(&output.stdout);
    let mut replies = replies.iter().skip(2);
    let warnings = split_lines(&output.stderr);
    let mut warnings = warnings.iter();
    for (line, expected) in table {
        let line = String::from_utf8_lossy(&line[..line.len().min(200)]);
        match expected {
            Ignored(reason) => {
                let warning = warnings.next().expect("a line on stderr");
                assert!(warning.contains(reason) && warning.len() < 600, "{line}: {warning}");
            }
            Error(code, text) => {
                let reply = replies.next().expect("a reply");
                let head = format!(
                    r#"{{"src":"n0","dest":"c1","body":{{"type":"error","in_reply_to":1,"code":{code},"text":"#
                );
                assert!(reply.starts_with(&head) && reply.contains(text), "{line}: {reply}");
            }
        }
        assert_eq!(replies.next(), Some(&PROBE_REPLY), "after {line}");
    }
    assert_eq!((replies.next(), warnings.next()), (None, None));
}

#[test]
fn poll_of_deepest_message_is_parseable() {
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    let send = |depth| {
        request(&format!(r#"{{"type":"send","key":"k","msg":{},"msg_id":1}}"#, nested(depth)))
    };
    let poll = request(r#"{"type":"poll","offsets":{"k":0},"msg_id":2}"#);
    let input = [init_request(), send(120), send(121), poll].join("\n");
    let output = run_node(&[], input.as_bytes());
    let replies = split_lines(&output.stdout);
    assert!(replies[1].contains(r#""offset":0"#), "{}", replies[1]);
    assert!(replies[2].contains(r#""code":12"#), "{}", replies[2]);
    let polled: serde_json::Value = serde_json::from_str(replies[3]).unwrap();
    assert_eq!(polled["body"]["msgs"]["k"][0][1].to_string(), nested(120));
}

#[test]
fn unknown_fields_and_odd_spacing_are_tolerated() {
    let input = format!(
        "{}\r\n \t{}\n",
        init_request(),
        r#"{ "body" : { "x": [[{}]], "msg_id" : -7 , "in_reply_to":null, "key":"k", "msg":[ ], "type":"\u0073end" } , "z":1e999, "src":"c\n9" }"#
    );
    let output = run_node(&[], input.as_bytes());
    assert_eq!(
        split_lines(&output.stdout)[1],
        r#"{"src":"n0","dest":"c\n9","body":{"type":"send_ok","in_reply_to":-7,"offset":0}}"#
    );
}
