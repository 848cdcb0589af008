//! Maelstrom messages, encoded as JSON lines: `{"src", "dest", "body"}`.

use serde_json::{Map, Value, json};

/// The body of a message.
pub(crate) type Body = Map<String, Value>;

/// An incoming message.
pub(crate) struct Message {
    pub(crate) src: String,
    pub(crate) dest: String,
    pub(crate) body: Body,
}

impl Message {
    /// Parses a line. Returns `None` if it is not a message.
    pub(crate) fn parse(line: &[u8]) -> Option<Self> {
        let Ok(Value::Object(mut envelope)) = serde_json::from_slice(line) else { return None };
        let Some(Value::String(src)) = envelope.remove("src") else { return None };
        let Some(Value::String(dest)) = envelope.remove("dest") else { return None };
        let Some(Value::Object(body)) = envelope.remove("body") else { return None };
        Some(Self { src, dest, body })
    }

    /// Returns an integer field of the body, such as `msg_id` or `in_reply_to`.
    pub(crate) fn integer_field(&self, field: &str) -> Option<i64> {
        self.body.get(field).and_then(Value::as_i64)
    }
}

/// Encodes a message, without a trailing newline.
pub(crate) fn encode(src: &str, dest: &str, body: &Body) -> Vec<u8> {
    json!({"src": src, "dest": dest, "body": body}).to_string().into_bytes()
}

/// Builds a body with the given `type` and fields.
pub(crate) fn body<const N: usize>(kind: &str, fields: [(&str, Value); N]) -> Body {
    let kind = ("type", Value::from(kind));
    std::iter::once(kind).chain(fields).map(|(name, value)| (name.to_owned(), value)).collect()
}
