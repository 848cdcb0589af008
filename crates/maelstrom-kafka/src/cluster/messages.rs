//! Messages between servers: those of other nodes, and the replies of `lin-kv`. Bytes travel as base64.

use std::borrow::Cow;
use std::io::Write;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::Deserialize;
use serde_json::value::RawValue;
use straum_engine::shared::{Peer, kind_of};

use crate::json::fields::{Json, JsonString};

/// The address of the store.
pub(super) const LIN_KV: &str = "lin-kv";

/// A message that comes from no client.
#[derive(Debug)]
pub(super) enum ServerMessage {
    LinKv(LinKvReply),
    Peer(Peer, Vec<u8>),
    /// A message that cannot be read, and why.
    Invalid(String),
}

#[derive(Debug)]
pub(super) struct LinKvReply {
    pub(super) in_reply_to: u64,
    pub(super) kind: String,
    /// The code of an error.
    pub(super) code: Option<i64>,
    /// The value that was read. Empty, which no value of ours is, if it is no string of base64.
    pub(super) value: Vec<u8>,
}

#[derive(Deserialize)]
struct Envelope<'a> {
    #[serde(borrow)]
    body: Body<'a>,
}

#[derive(Deserialize)]
struct Body<'a> {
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
    /// Reads a line whose sender is `src`. None if that is neither `lin-kv` nor one of the peers.
    pub(super) fn read(src: Json<'_>, peers: &[String], line: &[u8]) -> Option<Self> {
        let JsonString(src) = serde_json::from_slice(src).ok()?;
        let peer = (0..).zip(peers).find_map(|(place, peer)| (*peer == src).then_some(Peer(place)));
        if src != LIN_KV && peer.is_none() {
            return None;
        }
        let message = match serde_json::from_slice(line) {
            Ok(Envelope { body }) => match peer {
                None => Self::from_lin_kv(body),
                Some(peer) => Self::from_peer(peer, &body),
            },
            Err(why) => Err(why.to_string()),
        };
        Some(message.unwrap_or_else(Self::Invalid))
    }

    fn from_lin_kv(body: Body<'_>) -> Result<Self, String> {
        let in_reply_to = body.in_reply_to.ok_or("it replies to nothing")?;
        let text = body.value.and_then(|value| serde_json::from_str(value.get()).ok());
        let value = text.and_then(|JsonString(text)| decode(&text)).unwrap_or_default();
        Ok(Self::LinKv(LinKvReply { in_reply_to, kind: body.kind.into(), code: body.code, value }))
    }

    fn from_peer(peer: Peer, body: &Body<'_>) -> Result<Self, String> {
        let text = body.bytes.as_ref().ok_or("it holds no bytes")?;
        Ok(Self::Peer(peer, decode(text).ok_or("its bytes are not base64")?))
    }
}

/// Appends a message to a peer. `src` and `dest` are JSON strings.
pub(super) fn write_to_peer(src: &str, dest: &str, bytes: &[u8], out: &mut Vec<u8>) {
    // The type is for people who look at the network.
    let (kind, text) = (kind_of(bytes).unwrap_or("other"), encode(bytes));
    // Nothing can fail here: a `Vec` takes every byte.
    writeln!(
        out,
        r#"{{"src":{src},"dest":{dest},"body":{{"type":"straum_{kind}","bytes":"{text}"}}}}"#
    )
    .ok();
}

/// Bytes as text that JSON need not escape.
pub(super) fn encode(bytes: &[u8]) -> String {
    STANDARD_NO_PAD.encode(bytes)
}

fn decode(text: &str) -> Option<Vec<u8>> {
    STANDARD_NO_PAD.decode(text).ok()
}
