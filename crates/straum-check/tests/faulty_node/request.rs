//! Client requests and error replies.
//!
//! Source: Maelstrom's `doc/workloads.md`, "Workload: Kafka", and `doc/protocol.md`, "Errors".

use std::fmt;
use std::str::FromStr;

use serde_json::Value;

use super::message::{self, Body};

/// Code 10: the request type is unknown.
pub(crate) const NOT_SUPPORTED: i64 = 10;
/// Code 11: the request cannot be served now, and had no effect.
pub(crate) const TEMPORARILY_UNAVAILABLE: i64 = 11;
/// Code 12: a field is missing or invalid.
pub(crate) const MALFORMED_REQUEST: i64 = 12;
/// Code 13: the request may or may not have taken effect.
pub(crate) const CRASH: i64 = 13;

/// The type of a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// `send`
    Send,
    /// `poll`
    Poll,
    /// `commit_offsets`
    Commit,
    /// `list_committed_offsets`
    List,
}

impl RequestKind {
    /// All kinds.
    pub(crate) const ALL: [Self; 4] = [Self::Send, Self::Poll, Self::Commit, Self::List];

    /// Returns the value of the request's `type` field.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Poll => "poll",
            Self::Commit => "commit_offsets",
            Self::List => "list_committed_offsets",
        }
    }
}

impl FromStr for RequestKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let unknown = || format!("unknown request type {name}");
        Self::ALL.into_iter().find(|kind| kind.name() == name).ok_or_else(unknown)
    }
}

impl fmt::Display for RequestKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A well-formed request.
pub(crate) enum Request {
    Init { node_id: String },
    Send { key: String, msg: Value },
    Poll { offsets: Vec<(String, i64)> },
    Commit { offsets: Vec<(String, i64)> },
    List { keys: Vec<String> },
}

impl Request {
    /// Parses a request body.
    pub(crate) fn parse(mut body: Body) -> Result<Self, ErrorReply> {
        let kind = take_field(&mut body, "type", "a string", into_string)?;
        Ok(match kind.as_str() {
            "init" => {
                Self::Init { node_id: take_field(&mut body, "node_id", "a string", into_string)? }
            }
            "send" => Self::Send {
                key: take_field(&mut body, "key", "a string", into_string)?,
                msg: take_field(&mut body, "msg", "a value", Some)?,
            },
            "poll" => Self::Poll { offsets: take_offsets(&mut body)? },
            "commit_offsets" => Self::Commit { offsets: take_offsets(&mut body)? },
            "list_committed_offsets" => Self::List {
                keys: take_field(&mut body, "keys", "an array of strings", into_strings)?,
            },
            _ => {
                return Err(ErrorReply::new(NOT_SUPPORTED, format!("unknown request type {kind}")));
            }
        })
    }
}

#[derive(Debug)]
pub(crate) struct ErrorReply {
    code: i64,
    text: String,
}

impl ErrorReply {
    pub(crate) fn new(code: i64, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    pub(crate) fn into_body(self) -> Body {
        message::body("error", [("code", self.code.into()), ("text", self.text.into())])
    }
}

fn take_field<T>(
    body: &mut Body,
    field: &str,
    expected: &str,
    read: impl FnOnce(Value) -> Option<T>,
) -> Result<T, ErrorReply> {
    let malformed = || ErrorReply::new(MALFORMED_REQUEST, format!("{field}: expected {expected}"));
    body.remove(field).and_then(read).ok_or_else(malformed)
}

fn take_offsets(body: &mut Body) -> Result<Vec<(String, i64)>, ErrorReply> {
    take_field(body, "offsets", "an object of integers", |value| {
        let Value::Object(offsets) = value else { return None };
        offsets.into_iter().map(|(key, offset)| Some((key, offset.as_i64()?))).collect()
    })
}

fn into_string(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        _ => None,
    }
}

fn into_strings(value: Value) -> Option<Vec<String>> {
    match value {
        Value::Array(values) => values.into_iter().map(into_string).collect(),
        _ => None,
    }
}
