//! Parses replies as strictly as Maelstrom does: a body must have exactly the fields of its type,
//! plus `in_reply_to` and an optional `msg_id`.
//!
//! Source: the schemas in Maelstrom's `src/maelstrom/workload/kafka.clj` and `client.clj`.

use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize};

use crate::history::{KeyId, Message, Offset, OperationError};

/// The type of a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) enum RequestKind {
    /// `init`.
    Init,
    /// `send`.
    Send,
    /// `poll`.
    Poll,
    /// `commit_offsets`.
    Commit,
    /// `list_committed_offsets`.
    List,
}

/// A well-formed reply.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    /// `init_ok`.
    Init,
    /// `send_ok`.
    Send(Offset),
    /// `poll_ok`.
    Poll(Vec<(KeyId, Vec<(Offset, Message)>)>),
    /// `commit_offsets_ok`.
    Commit,
    /// `list_committed_offsets_ok`.
    List(Vec<(KeyId, Offset)>),
    /// `error`.
    Error(OperationError),
}

/// The definite error codes, which mean that an operation did not and never will take effect
/// (`fail`). All other codes are indeterminate (`info`).
///
/// Source: Maelstrom's `resources/errors.edn`.
pub(crate) const DEFINITE_ERROR_CODES: [i64; 9] = [1, 10, 11, 12, 14, 20, 21, 22, 30];

/// Returns a body's `in_reply_to` field, or `None` if the body is not a reply.
pub(crate) fn in_reply_to(body: &str) -> Option<u64> {
    #[derive(Deserialize)]
    struct InReplyToField {
        in_reply_to: u64,
    }
    serde_json::from_str::<InReplyToField>(body).ok().map(|head| head.in_reply_to)
}

/// Parses the body of a reply to a request of the given kind.
///
/// # Errors
/// Returns a description of the problem, written for the node's developer.
pub(crate) fn parse_reply(kind: RequestKind, body: &str) -> Result<Reply, String> {
    #[derive(Deserialize)]
    struct TypeField<'a> {
        #[serde(borrow, rename = "type")]
        kind: std::borrow::Cow<'a, str>,
    }
    let head: TypeField = parse_json(body)?;
    if head.kind == "error" {
        let error: ErrorBody = parse_json(body)?;
        return Ok(Reply::Error(OperationError {
            code: error.code,
            text: error.text.unwrap_or_default(),
        }));
    }
    let expected = kind.ok_reply_type();
    if head.kind != expected {
        return Err(format!("type is {:?}, expected {expected:?} or \"error\"", head.kind));
    }
    match kind {
        RequestKind::Init => parse_json::<EmptyOk>(body).map(|_| Reply::Init),
        RequestKind::Send => parse_json::<SendOk>(body).map(|ok| Reply::Send(ok.offset)),
        RequestKind::Poll => parse_json::<PollOk>(body).map(|ok| Reply::Poll(ok.msgs.pairs)),
        RequestKind::Commit => parse_json::<EmptyOk>(body).map(|_| Reply::Commit),
        RequestKind::List => {
            parse_json::<ListCommittedOffsetsOk>(body).map(|ok| Reply::List(ok.offsets.pairs))
        }
    }
}

impl RequestKind {
    fn ok_reply_type(self) -> &'static str {
        match self {
            Self::Init => "init_ok",
            Self::Send => "send_ok",
            Self::Poll => "poll_ok",
            Self::Commit => "commit_offsets_ok",
            Self::List => "list_committed_offsets_ok",
        }
    }
}

fn parse_json<'a, T: Deserialize<'a>>(body: &'a str) -> Result<T, String> {
    serde_json::from_str(body).map_err(|error| error.to_string())
}

/// The body of an error reply. Unknown fields are allowed.
#[derive(Deserialize)]
struct ErrorBody {
    code: i64,
    text: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "the fields exist only to be accepted and type-checked")]
struct EmptyOk {
    r#type: String,
    in_reply_to: i64,
    msg_id: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "see `EmptyOk`")]
struct SendOk {
    r#type: String,
    in_reply_to: i64,
    msg_id: Option<i64>,
    offset: Offset,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "see `EmptyOk`")]
struct PollOk {
    r#type: String,
    in_reply_to: i64,
    msg_id: Option<i64>,
    msgs: KeyMap<Vec<(Offset, Message)>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(dead_code, reason = "see `EmptyOk`")]
struct ListCommittedOffsetsOk {
    r#type: String,
    in_reply_to: i64,
    msg_id: Option<i64>,
    offsets: KeyMap<Offset>,
}

/// A JSON object indexed by key. The workload's keys are numeric, so any other field name is an
/// error.
struct KeyMap<T> {
    pairs: Vec<(KeyId, T)>,
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for KeyMap<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct KeyMapVisitor<T>(std::marker::PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for KeyMapVisitor<T> {
            type Value = KeyMap<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object with a field for each key")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry::<KeyId, T>()? {
                    pairs.push(pair);
                }
                Ok(KeyMap { pairs })
            }
        }
        deserializer.deserialize_map(KeyMapVisitor(std::marker::PhantomData))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn well_formed_replies_parse() {
        let poll = r#"{"type":"poll_ok","in_reply_to":1,"msg_id":9,"msgs":{"7":[[0,3],[2,"x"]]}}"#;
        let messages = vec![(0, Message::Value(3)), (2, Message::Foreign("\"x\"".into()))];
        assert_eq!(parse_reply(RequestKind::Poll, poll), Ok(Reply::Poll(vec![(7, messages)])));
        let send = r#"{"type":"send_ok","in_reply_to":1,"offset":12}"#;
        assert_eq!(parse_reply(RequestKind::Send, send), Ok(Reply::Send(12)));
        let list = r#"{"type":"list_committed_offsets_ok","in_reply_to":1,"offsets":{"4":2}}"#;
        assert_eq!(parse_reply(RequestKind::List, list), Ok(Reply::List(vec![(4, 2)])));
        let commit = r#"{"in_reply_to":1,"type":"commit_offsets_ok"}"#;
        assert_eq!(parse_reply(RequestKind::Commit, commit), Ok(Reply::Commit));
    }

    #[test]
    fn error_reply_allows_unknown_fields() {
        let error = r#"{"type":"error","in_reply_to":1,"code":11,"text":"unavailable","hint":[1]}"#;
        let expected = OperationError { code: 11, text: "unavailable".into() };
        assert_eq!(parse_reply(RequestKind::Send, error), Ok(Reply::Error(expected)));
    }

    #[test]
    fn extra_missing_and_mistyped_fields_are_reported() {
        for (kind, body, expected) in [
            (
                RequestKind::Send,
                r#"{"type":"send_ok","in_reply_to":1,"offset":1,"key":"k"}"#,
                "`key`",
            ),
            (RequestKind::Send, r#"{"type":"send_ok","in_reply_to":1}"#, "missing field `offset`"),
            (
                RequestKind::Send,
                r#"{"type":"send_ok","in_reply_to":1,"offset":"1"}"#,
                "string \"1\"",
            ),
            (
                RequestKind::Send,
                r#"{"type":"send_ok","in_reply_to":1,"offset":1.0}"#,
                "floating point",
            ),
            (
                RequestKind::Send,
                r#"{"type":"poll_ok","in_reply_to":1,"msgs":{}}"#,
                "expected \"send_ok\"",
            ),
            (
                RequestKind::Poll,
                r#"{"type":"poll_ok","in_reply_to":1,"msgs":{"1":[[0]]}}"#,
                "length 1",
            ),
            (RequestKind::Poll, r#"{"type":"poll_ok","in_reply_to":1,"msgs":{"k":[]}}"#, "invalid"),
            (RequestKind::Poll, r#"{"type":"poll_ok","in_reply_to":1,"msgs":[]}"#, "an object"),
            (RequestKind::Commit, r#"{"in_reply_to":1}"#, "missing field `type`"),
            (RequestKind::List, r#"{"type":"error","in_reply_to":1,"code":"x"}"#, "invalid type"),
        ] {
            let error = parse_reply(kind, body).unwrap_err();
            assert!(error.contains(expected), "{body}: {error}");
        }
    }
}
