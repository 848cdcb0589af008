//! Validates the fields of a line and converts them to a typed request. Messages are passed through
//! byte for byte.
//!
//! Source of the format: Maelstrom's `doc/protocol.md` and `doc/workloads.md`, "Workload: Kafka".

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use straum_engine::Offset;

use crate::errors::{ErrorCode, RequestError};
use crate::json::fields::{Field, FieldValues, JsonString, RawJson};
use crate::json::plain::PlainJsonScanner;

/// The maximum nesting depth of a message. A poll reply adds 5 levels, and the total stays below
/// 128, where common JSON parsers give up. Every accepted message can therefore be polled.
const MAX_NESTING: usize = 120;

/// The maximum length of an invalid value quoted in an error, in bytes.
const MAX_EXCERPT_BYTES: usize = 60;

/// The maximum length of the reason that [`InvalidLine`] displays, in bytes.
const MAX_REASON_BYTES: usize = 200;

/// Any number with at most this many digits fits in an `i64`, so parsing it cannot overflow.
const MAX_SHORT_NUMBER_DIGITS: usize = 17;

/// Most requests name at most this many keys.
const TYPICAL_KEY_COUNT: usize = 4;

/// A line that can be replied to.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    /// The sender, as a raw JSON string.
    pub(crate) src: RawJson<'a>,
    /// The recipient, if present, as a raw JSON string.
    pub(crate) dest: Option<RawJson<'a>>,
    /// The sender's id for this request, a JSON integer that fits in 64 bits.
    pub(crate) msg_id: RawJson<'a>,
    fields: &'a FieldValues<'a>,
}

/// The body of a request, by `type`. Keys are sorted and unique.
#[derive(Debug)]
pub(crate) enum RequestBody<'a> {
    Init(NodeIds),
    Send {
        key: Cow<'a, str>,
        /// The message, exactly as received.
        msg: RawJson<'a>,
    },
    /// Each key with the offset to read from.
    Poll(Vec<(Cow<'a, str>, Offset)>),
    /// Each key with the offset of the last processed message.
    CommitOffsets(Vec<(Cow<'a, str>, Offset)>),
    ListCommittedOffsets(Vec<Cow<'a, str>>),
}

/// The ids in an `init` request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeIds {
    /// The id of the node that receives the `init`.
    pub(crate) node_id: String,
    /// The ids of all nodes, including this one.
    pub(crate) node_ids: BTreeSet<String>,
}

/// The error for a line that cannot be replied to. It displays as one short line with the reason
/// and the start of the input.
#[derive(Debug)]
pub struct InvalidLine {
    reason: String,
    line_prefix: String,
}

impl InvalidLine {
    pub(crate) fn new(reason: impl Into<String>, line: &[u8]) -> Self {
        let prefix = &line[..line.len().min(MAX_EXCERPT_BYTES)];
        Self { reason: reason.into(), line_prefix: String::from_utf8_lossy(prefix).into() }
    }
}

impl fmt::Display for InvalidLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A serde error may quote an entire value.
        let reason = excerpt(&self.reason, MAX_REASON_BYTES);
        write!(f, "{reason}; line starts with {:?}", self.line_prefix)
    }
}

impl std::error::Error for InvalidLine {}

impl<'a> Request<'a> {
    /// Builds a request from the fields of a line. Fails if the line is itself a reply, or lacks a
    /// valid sender or `msg_id`.
    pub(crate) fn from_fields(fields: &'a FieldValues<'a>) -> Result<Self, &'static str> {
        let is_string = |json: &RawJson<'_>| json.starts_with(b"\"");
        let src = fields.get(Field::Src).filter(is_string).ok_or("src is not a string")?;
        let dest = fields.get(Field::Dest).filter(is_string);
        if fields.get(Field::InReplyTo).is_some_and(|json| json != b"null") {
            return Err("unexpected reply");
        }
        let msg_id = fields
            .get(Field::MsgId)
            .filter(|msg_id| is_short_number(msg_id) || parse_integer(msg_id).is_some())
            .ok_or("msg_id is not a 64-bit integer")?;
        Ok(Self { src, dest, msg_id, fields })
    }

    /// Parses the body. An error names the field and what was expected.
    pub(crate) fn parse_body(&self) -> Result<RequestBody<'a>, RequestError> {
        if let Some(field) = self.fields.duplicate {
            return Err(RequestError::malformed(format!("field {:?} is duplicated", field.name())));
        }
        let kind = match self.fields.get(Field::Type).and_then(plain_string_contents) {
            Some(plain) => plain.into(),
            None => Cow::Owned(self.string_field(Field::Type)?.into_owned().into_bytes()),
        };
        match &*kind {
            b"send" => {
                Ok(RequestBody::Send { key: self.string_field(Field::Key)?, msg: self.msg()? })
            }
            b"poll" => Ok(RequestBody::Poll(
                self.offsets()?.into_iter().map(clamp_negative_offset).collect(),
            )),
            b"commit_offsets" => {
                // A negative offset means that nothing was processed, so there is nothing to
                // commit.
                let processed = self.offsets()?.into_iter().filter(|(_, offset)| *offset >= 0);
                Ok(RequestBody::CommitOffsets(processed.map(clamp_negative_offset).collect()))
            }
            b"list_committed_offsets" => Ok(RequestBody::ListCommittedOffsets(self.keys()?)),
            b"init" => Ok(RequestBody::Init(self.node_ids()?)),
            other => {
                let text = format!(
                    "type {:?} is not supported; this node serves init, send, poll, \
                     commit_offsets and list_committed_offsets",
                    excerpt(&String::from_utf8_lossy(other), MAX_EXCERPT_BYTES)
                );
                Err(RequestError::new(ErrorCode::NotSupported, text))
            }
        }
    }

    fn node_ids(&self) -> Result<NodeIds, RequestError> {
        let node_id: String = self.parse_field(Field::NodeId, "a string")?;
        let node_ids: BTreeSet<String> = self.parse_field(Field::NodeIds, "an array of strings")?;
        if !node_ids.contains(&node_id) {
            return Err(RequestError::malformed("field \"node_ids\" must include this node's id"));
        }
        Ok(NodeIds { node_id, node_ids })
    }

    fn msg(&self) -> Result<RawJson<'a>, RequestError> {
        let msg = self.required_field(Field::Msg, "any JSON value")?;
        if nests_deeper_than(MAX_NESTING, msg) {
            return Err(RequestError::malformed(format!(
                "field \"msg\" is nested deeper than {MAX_NESTING} levels"
            )));
        }
        Ok(msg)
    }

    /// Returns the pairs of the field `offsets`, sorted by key. Fails if a key appears twice.
    fn offsets(&self) -> Result<Vec<(Cow<'a, str>, i64)>, RequestError> {
        let expected = "an object of 64-bit integers, such as {\"k1\": 0}";
        let mut offsets = match self.fields.get(Field::Offsets).and_then(scan_offsets) {
            Some(offsets) => offsets,
            None => self.parse_field::<OffsetPairs>(Field::Offsets, expected)?.pairs,
        };
        offsets.sort_unstable();
        match offsets.array_windows().find(|[(key, _), (next_key, _)]| key == next_key) {
            Some([(key, _), _]) => Err(RequestError::malformed(format!(
                "field \"offsets\" contains key {:?} twice",
                excerpt(key, MAX_EXCERPT_BYTES)
            ))),
            None => Ok(offsets),
        }
    }

    fn keys(&self) -> Result<Vec<Cow<'a, str>>, RequestError> {
        let keys: Vec<JsonString> = self.parse_field(Field::Keys, "an array of strings")?;
        let mut keys: Vec<_> = keys.into_iter().map(|JsonString(key)| key).collect();
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }

    /// Returns the value of a string field.
    fn string_field(&self, field: Field) -> Result<Cow<'a, str>, RequestError> {
        let plain = self.fields.get(field).and_then(plain_string_contents);
        match plain.and_then(|text| str::from_utf8(text).ok()) {
            Some(plain) => Ok(plain.into()),
            None => self.parse_field(field, "a string").map(|JsonString(text)| text),
        }
    }

    fn parse_field<T: Deserialize<'a>>(
        &self,
        field: Field,
        expected: &str,
    ) -> Result<T, RequestError> {
        let json = self.required_field(field, expected)?;
        serde_json::from_slice(json).map_err(|_| {
            let got = String::from_utf8_lossy(json);
            let name = field.name();
            let got = excerpt(&got, MAX_EXCERPT_BYTES);
            RequestError::malformed(format!("field {name:?}: expected {expected}, got {got}"))
        })
    }

    fn required_field(&self, field: Field, expected: &str) -> Result<RawJson<'a>, RequestError> {
        self.fields.get(field).ok_or_else(|| {
            let name = field.name();
            RequestError::malformed(format!("field {name:?} is missing: expected {expected}"))
        })
    }
}

fn clamp_negative_offset((key, offset): (Cow<'_, str>, i64)) -> (Cow<'_, str>, Offset) {
    (key, offset.max(0).cast_unsigned())
}

fn is_short_number(json: RawJson<'_>) -> bool {
    json.len() <= MAX_SHORT_NUMBER_DIGITS && json.iter().all(u8::is_ascii_digit)
}

/// Parses a 64-bit integer.
fn parse_integer(json: RawJson<'_>) -> Option<i64> {
    if is_short_number(json) {
        return Some(json.iter().fold(0, |number, digit| 10 * number + i64::from(digit - b'0')));
    }
    std::str::from_utf8(json).ok()?.parse().ok()
}

/// The pairs of an object `{key: offset, …}`, in input order.
struct OffsetPairs<'a> {
    pairs: Vec<(Cow<'a, str>, i64)>,
}

impl<'de: 'a, 'a> Deserialize<'de> for OffsetPairs<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OffsetPairsVisitor;
        impl<'de> Visitor<'de> for OffsetPairsVisitor {
            type Value = OffsetPairs<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object of integers")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut pairs = Vec::new();
                while let Some((JsonString(key), offset)) = map.next_entry()? {
                    pairs.push((key, offset));
                }
                Ok(OffsetPairs { pairs })
            }
        }
        deserializer.deserialize_map(OffsetPairsVisitor)
    }
}

/// Scans the pairs of an offsets object. Returns `None` if it is not plain JSON.
fn scan_offsets(json: RawJson<'_>) -> Option<Vec<(Cow<'_, str>, i64)>> {
    let mut pairs = Vec::with_capacity(TYPICAL_KEY_COUNT);
    let rest = PlainJsonScanner::new(json)?.scan_object(|key, rest| {
        let (offset, rest) = rest.scan_integer()?;
        pairs.push((std::str::from_utf8(key).ok()?.into(), parse_integer(offset)?));
        Some(rest)
    })?;
    rest.expect_end()?;
    Some(pairs)
}

/// Returns the contents of a JSON string, or `None` if it has escapes or is not a string.
fn plain_string_contents(json: RawJson<'_>) -> Option<&[u8]> {
    let text = json.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    (!text.contains(&b'\\')).then_some(text)
}

/// Truncates `text` to `max_bytes`, adding an ellipsis if it was longer.
fn excerpt(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return text.into();
    }
    format!("{}…", &text[..text.floor_char_boundary(max_bytes)]).into()
}

/// Returns whether the arrays and objects in valid JSON are nested deeper than `limit` levels.
fn nests_deeper_than(limit: usize, json: RawJson<'_>) -> bool {
    // Each level takes at least one byte, and a string has no levels.
    if json.len() <= limit || json.starts_with(b"\"") {
        return false;
    }
    let mut depth = 0;
    let mut in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => _ = bytes.next(), // Skips the escaped character, which may be a quote.
            b'[' | b'{' if !in_string => depth += 1,
            b']' | b'}' if !in_string => depth -= 1,
            _ => {}
        }
        if depth > limit {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::templates::LineParser;

    fn parse_request<'a>(
        line: &'a str,
        fields: &'a mut FieldValues<'a>,
    ) -> Result<Request<'a>, String> {
        LineParser::default().parse(line.as_bytes(), fields)?;
        Ok(Request::from_fields(fields)?)
    }

    #[test]
    fn message_is_preserved_byte_for_byte() {
        for sent in [
            "1e400",
            "1.10",
            "9007199254740993",
            "null",
            "-0",
            r#""\ud800 \u0041""#,
            r#"{"b" : [ 1,2 ] , "a":{}}"#,
        ] {
            let line = format!(
                r#"{{"src":"c1","body":{{"type":"send","key":"k","msg": {sent} ,"msg_id":1}}}}"#
            );
            let mut fields = FieldValues::default();
            let Ok(RequestBody::Send { msg, .. }) =
                parse_request(&line, &mut fields).unwrap().parse_body()
            else {
                panic!("{line} is not a send");
            };
            assert_eq!(msg, sent.as_bytes());
        }
    }

    #[test]
    fn escaped_and_unescaped_keys_are_equal() {
        let line = r#"{"src":"c1","body":{"type":"send","key":"\u006b1","msg":0,"msg_id":1}}"#;
        let mut fields = FieldValues::default();
        let body = parse_request(line, &mut fields).unwrap().parse_body();
        assert!(matches!(body, Ok(RequestBody::Send { key, .. }) if key == "k1"));
        let line =
            r#"{"src":"c1","body":{"type":"poll","offsets":{"k1":3,"\u006b1":4},"msg_id":1}}"#;
        let mut fields = FieldValues::default();
        let error = parse_request(line, &mut fields).unwrap().parse_body().unwrap_err();
        assert!(error.text.contains("\"k1\" twice"), "{error:?}");
    }

    #[test]
    fn duplicate_field_is_malformed() {
        let line = r#"{"src":"c1","body":{"type":"send","key":"a","key":"b","msg":0,"msg_id":1}}"#;
        let mut fields = FieldValues::default();
        let request = parse_request(line, &mut fields).unwrap();
        assert_eq!((request.src, request.msg_id), (&b"\"c1\""[..], &b"1"[..]));
        assert_eq!(request.parse_body().unwrap_err().text, "field \"key\" is duplicated");
    }

    #[test]
    fn array_is_not_accepted_as_object() {
        for line in [r#"["c1","n0",{"msg_id":1}]"#, r#"{"src":"c1","body":["poll",1]}"#] {
            assert!(parse_request(line, &mut FieldValues::default()).is_err());
        }
    }

    /// Mutates each byte of an object. The scanner must either decline or agree with `serde_json`.
    #[test]
    fn offset_scanner_matches_serde() {
        let offsets = r#"{"k1":0,"é":12,"":-3}"#;
        let mut scanned = 0;
        for index in 0..=offsets.len() {
            for replacement in
                ["", "\"", "\\", "{", "}", ":", ",", "-", ".", "0", "e", " ", "\n", "1e"]
            {
                let mut mutated = offsets.as_bytes().to_vec();
                mutated.splice(index..offsets.len().min(index + 1), replacement.bytes());
                let Some(pairs) = scan_offsets(&mutated) else { continue };
                scanned += 1;
                assert_eq!(pairs, serde_json::from_slice::<OffsetPairs>(&mutated).unwrap().pairs);
            }
        }
        assert!(scanned > 30, "{scanned}");
    }

    #[test]
    fn brackets_in_strings_are_not_nesting() {
        let brackets = "[".repeat(500);
        assert!(!nests_deeper_than(2, format!(r#"["{brackets}","\"{brackets}"]"#).as_bytes()));
        assert!(!nests_deeper_than(2, b"[[],[],[],{}]"));
        assert!(nests_deeper_than(2, br#"["]",[{"a":1}]]"#));
        assert!(nests_deeper_than(2, br#"["\\",[{}]]"#));
    }

    #[test]
    fn excerpt_respects_char_boundaries() {
        assert_eq!(excerpt("aaaéé", 4), "aaa…");
        assert_eq!(excerpt("aaaé", 5), "aaaé");
    }
}
