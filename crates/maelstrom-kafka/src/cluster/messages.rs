//! Messages from other nodes and replies from `lin-kv`. Binary data is encoded as base64.

use std::borrow::Cow;
use std::io::Write;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::Deserialize;
use serde_json::value::RawValue;
use straum_engine::replica::{Peer, peer_message_type};

use crate::json::fields::{JsonString, RawJson};

/// The node id of the `lin-kv` service.
pub(super) const LIN_KV: &str = "lin-kv";

/// A message from another node or from `lin-kv`.
#[derive(Debug)]
pub(super) enum ServerMessage {
    LinKv(LinKvReply),
    Peer(Peer, Vec<u8>),
    /// A message that cannot be parsed, with the reason.
    Invalid(String),
}

#[derive(Debug)]
pub(super) struct LinKvReply {
    pub(super) in_reply_to: u64,
    pub(super) kind: String,
    /// The error code, if the reply is an error.
    pub(super) code: Option<i64>,
    /// The value that was read. Empty if it is not a base64 string. Valid values are never empty.
    pub(super) value: Vec<u8>,
}

#[derive(Deserialize)]
struct Envelope<'a> {
    #[serde(borrow)]
    body: ServerMessageBody<'a>,
}

#[derive(Deserialize)]
struct ServerMessageBody<'a> {
    #[serde(borrow, rename = "type")]
    kind: Cow<'a, str>,
    in_reply_to: Option<u64>,
    code: Option<i64>,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    #[serde(borrow)]
    bytes: Option<Cow<'a, str>>,
}

impl ServerMessage {
    /// Parses a line from `src`. Returns `None` if `src` is neither `lin-kv` nor a peer.
    pub(super) fn parse(src: RawJson<'_>, peers: &[String], line: &[u8]) -> Option<Self> {
        let JsonString(src) = serde_json::from_slice(src).ok()?;
        let peer = (0..).zip(peers).find(|(_, id)| **id == src).map(|(index, _)| Peer(index));
        if src != LIN_KV && peer.is_none() {
            return None;
        }
        let message = match serde_json::from_slice(line) {
            Ok(Envelope { body }) => match peer {
                None => Self::from_lin_kv(body),
                Some(peer) => Self::from_peer(peer, &body),
            },
            Err(error) => Err(error.to_string()),
        };
        Some(message.unwrap_or_else(Self::Invalid))
    }

    fn from_lin_kv(body: ServerMessageBody<'_>) -> Result<Self, String> {
        let in_reply_to = body.in_reply_to.ok_or("missing in_reply_to")?;
        let text = body.value.and_then(|value| serde_json::from_str(value.get()).ok());
        let value = text.and_then(|JsonString(text)| decode_base64(&text)).unwrap_or_default();
        Ok(Self::LinKv(LinKvReply { in_reply_to, kind: body.kind.into(), code: body.code, value }))
    }

    fn from_peer(peer: Peer, body: &ServerMessageBody<'_>) -> Result<Self, String> {
        let text = body.bytes.as_ref().ok_or("missing field \"bytes\"")?;
        let bytes = decode_base64(text).ok_or("field \"bytes\" is not base64")?;
        Ok(Self::Peer(peer, bytes))
    }
}

/// Appends a message to a peer. `src` and `dest` are JSON strings.
pub(super) fn write_to_peer(src: &str, dest: &str, bytes: &[u8], out: &mut Vec<u8>) {
    // The type is only there to make network traces readable.
    let kind = peer_message_type(bytes).unwrap_or("other");
    let text = encode_base64(bytes);
    // Writing to a `Vec` cannot fail.
    writeln!(
        out,
        r#"{{"src":{src},"dest":{dest},"body":{{"type":"straum_{kind}","bytes":"{text}"}}}}"#
    )
    .ok();
}

/// Encodes bytes as base64, which needs no JSON escaping.
pub(super) fn encode_base64(bytes: &[u8]) -> String {
    STANDARD_NO_PAD.encode(bytes)
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD_NO_PAD.decode(text).ok()
}
