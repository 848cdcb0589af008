//! Requests: the fields of a line as Rust values. A message is never passed through anything that could change it.
//!
//! Source of the format: Maelstrom's `doc/protocol.md` and `doc/workloads.md`, "Workload: Kafka".

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use straum_engine::Offset;

use crate::errors::{ErrorCode, RequestError};
use crate::json::fields::{Field, Fields, Json, JsonString};
use crate::json::plain::PlainJson;

/// The deepest nesting of a message. A poll's reply puts it 5 levels deeper, and the sum stays below 128, the depth at which
/// common JSON parsers give up: what was sent can always be polled.
const MAX_NESTING: usize = 120;

/// The largest part of a wrong value that an error shows, in bytes.
const VALUE_BYTES: usize = 60;

/// The largest part of the reason that [`InvalidLine`] shows, in bytes.
const REASON_BYTES: usize = 200;

/// A line to which there is a reply.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    /// The sender, as the JSON string it came as.
    pub(crate) src: Json<'a>,
    /// The addressee, as the JSON string it came as, if there is one.
    pub(crate) dest: Option<Json<'a>>,
    /// The sender's number for this request: a JSON integer that fits into 64 bits.
    pub(crate) msg_id: Json<'a>,
    fields: &'a Fields<'a>,
}

/// The body of a request, by its `type`. Keys come in order, and each once.
#[derive(Debug)]
pub(crate) enum Body<'a> {
    Init(NodeIds),
    Send {
        key: Cow<'a, str>,
        /// The message, byte for byte as it came.
        msg: Json<'a>,
    },
    /// Each key with the offset from which on it is read.
    Poll(Vec<(Cow<'a, str>, Offset)>),
    /// Each key with the offset of the last message that was processed.
    CommitOffsets(Vec<(Cow<'a, str>, Offset)>),
    ListCommittedOffsets(Vec<Cow<'a, str>>),
}

/// The ids in an `init`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeIds {
    /// The id of the node that gets the `init`.
    pub(crate) own: String,
    /// The ids of all nodes, this one included.
    pub(crate) all: BTreeSet<String>,
}

/// Why there is no reply to a line, and how the line begins: one short line for a person.
#[derive(Debug)]
pub struct InvalidLine {
    reason: String,
    line_begins: String,
}

impl InvalidLine {
    pub(crate) fn new(reason: impl Into<String>, line: &[u8]) -> Self {
        let begin = &line[..line.len().min(VALUE_BYTES)];
        Self { reason: reason.into(), line_begins: String::from_utf8_lossy(begin).into() }
    }
}

impl fmt::Display for InvalidLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // An error of serde may hold all of a value.
        let reason = excerpt(&self.reason, REASON_BYTES);
        write!(f, "{reason}; it begins {:?}", self.line_begins)
    }
}

impl std::error::Error for InvalidLine {}

impl<'a> Request<'a> {
    /// The request in the fields of a line, or why there is none: nobody knows whom to reply to, or under which number.
    pub(crate) fn of(fields: &'a Fields<'a>) -> Result<Self, &'static str> {
        let is_string = |json: &Json<'_>| json.starts_with(b"\"");
        let src = fields.get(Field::Src).filter(is_string).ok_or("src is not a string")?;
        let dest = fields.get(Field::Dest).filter(is_string);
        if fields.get(Field::InReplyTo).is_some_and(|json| json != b"null") {
            return Err("it is a reply, and nothing was asked");
        }
        let msg_id = fields
            .get(Field::MsgId)
            .filter(|msg_id| is_short_number(msg_id) || integer(msg_id).is_some())
            .ok_or("msg_id is not an integer of 64 bits")?;
        Ok(Self { src, dest, msg_id, fields })
    }

    /// Reads the body. An error names the field and says what was expected.
    pub(crate) fn body(&self) -> Result<Body<'a>, RequestError> {
        if let Some(field) = self.fields.duplicate {
            return Err(RequestError::malformed(format!("field {:?} stands twice", field.name())));
        }
        let kind = match self.fields.get(Field::Type).and_then(plain_bytes) {
            Some(plain) => plain.into(),
            None => Cow::Owned(self.text(Field::Type)?.into_owned().into_bytes()),
        };
        match &*kind {
            b"send" => Ok(Body::Send { key: self.text(Field::Key)?, msg: self.msg()? }),
            b"poll" => Ok(Body::Poll(self.offsets()?.into_iter().map(at_least_0).collect())),
            b"commit_offsets" => {
                // With a negative offset nothing has been processed, and there is nothing to commit.
                let processed = self.offsets()?.into_iter().filter(|(_, offset)| *offset >= 0);
                Ok(Body::CommitOffsets(processed.map(at_least_0).collect()))
            }
            b"list_committed_offsets" => Ok(Body::ListCommittedOffsets(self.keys()?)),
            b"init" => Ok(Body::Init(self.node_ids()?)),
            other => {
                let text = format!(
                    "type {:?} is not supported; this node serves init, send, poll, commit_offsets and \
                     list_committed_offsets",
                    excerpt(&String::from_utf8_lossy(other), VALUE_BYTES)
                );
                Err(RequestError::new(ErrorCode::NotSupported, text))
            }
        }
    }

    fn node_ids(&self) -> Result<NodeIds, RequestError> {
        let own: String = self.field(Field::NodeId, "a string")?;
        let all: BTreeSet<String> = self.field(Field::NodeIds, "an array of strings")?;
        if !all.contains(&own) {
            return Err(RequestError::malformed("field \"node_ids\" does not name the node_id"));
        }
        Ok(NodeIds { own, all })
    }

    fn msg(&self) -> Result<Json<'a>, RequestError> {
        let msg = self.present(Field::Msg, "any JSON value")?;
        if nests_deeper_than(MAX_NESTING, msg) {
            return Err(RequestError::malformed(format!(
                "field \"msg\" is nested deeper than {MAX_NESTING} levels"
            )));
        }
        Ok(msg)
    }

    fn offsets(&self) -> Result<Vec<(Cow<'a, str>, i64)>, RequestError> {
        let expected = "an object of integers of 64 bits, such as {\"k1\": 0}";
        let mut offsets = match self.fields.get(Field::Offsets).and_then(scan_offsets) {
            Some(offsets) => offsets,
            None => self.field::<Offsets>(Field::Offsets, expected)?.0,
        };
        offsets.sort_unstable();
        match offsets.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(pair) => Err(RequestError::malformed(format!(
                "field \"offsets\" names key {:?} twice",
                excerpt(&pair[0].0, VALUE_BYTES)
            ))),
            None => Ok(offsets),
        }
    }

    fn keys(&self) -> Result<Vec<Cow<'a, str>>, RequestError> {
        let keys: Vec<JsonString> = self.field(Field::Keys, "an array of strings")?;
        let mut keys: Vec<_> = keys.into_iter().map(|JsonString(key)| key).collect();
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }

    /// A field that is a string.
    fn text(&self, field: Field) -> Result<Cow<'a, str>, RequestError> {
        let plain = self.fields.get(field).and_then(plain_bytes);
        match plain.and_then(|text| str::from_utf8(text).ok()) {
            Some(plain) => Ok(plain.into()),
            None => self.field(field, "a string").map(|JsonString(text)| text),
        }
    }

    fn field<T: Deserialize<'a>>(&self, field: Field, expected: &str) -> Result<T, RequestError> {
        let json = self.present(field, expected)?;
        serde_json::from_slice(json).map_err(|_| {
            let got = String::from_utf8_lossy(json);
            let (name, got) = (field.name(), excerpt(&got, VALUE_BYTES));
            RequestError::malformed(format!("field {name:?}: expected {expected}, got {got}"))
        })
    }

    fn present(&self, field: Field, expected: &str) -> Result<Json<'a>, RequestError> {
        self.fields.get(field).ok_or_else(|| {
            let name = field.name();
            RequestError::malformed(format!("field {name:?} is missing: expected {expected}"))
        })
    }
}

fn at_least_0((key, offset): (Cow<'_, str>, i64)) -> (Cow<'_, str>, Offset) {
    (key, offset.max(0).cast_unsigned())
}

fn is_short_number(json: Json<'_>) -> bool {
    json.len() < 18 && json.iter().all(u8::is_ascii_digit)
}

/// An integer of 64 bits.
fn integer(json: Json<'_>) -> Option<i64> {
    if is_short_number(json) {
        return Some(json.iter().fold(0, |number, digit| 10 * number + i64::from(digit - b'0')));
    }
    std::str::from_utf8(json).ok()?.parse().ok()
}

/// The pairs of an object `{key: offset, …}`, as they came.
struct Offsets<'a>(Vec<(Cow<'a, str>, i64)>);

impl<'de: 'a, 'a> Deserialize<'de> for Offsets<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Pairs;
        impl<'de> Visitor<'de> for Pairs {
            type Value = Offsets<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object of integers")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut pairs = Vec::new();
                while let Some((JsonString(key), offset)) = map.next_entry()? {
                    pairs.push((key, offset));
                }
                Ok(Offsets(pairs))
            }
        }
        deserializer.deserialize_map(Pairs)
    }
}

/// The same pairs, if the object is written plainly.
fn scan_offsets(json: Json<'_>) -> Option<Vec<(Cow<'_, str>, i64)>> {
    let mut pairs = Vec::with_capacity(4); // Most requests name no more.
    let rest = PlainJson::new(json)?.object(|key, rest| {
        let (offset, rest) = rest.integer()?;
        pairs.push((std::str::from_utf8(key).ok()?.into(), integer(offset)?));
        Some(rest)
    })?;
    rest.end()?;
    Some(pairs)
}

/// The text of a JSON string without escapes.
fn plain_bytes(json: Json<'_>) -> Option<&[u8]> {
    let text = json.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    (!text.contains(&b'\\')).then_some(text)
}

/// The beginning of a text that may be long.
fn excerpt(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return text.into();
    }
    format!("{}…", &text[..text.floor_char_boundary(max_bytes)]).into()
}

/// Whether the arrays and objects in valid JSON are nested deeper than `limit` levels.
fn nests_deeper_than(limit: usize, json: Json<'_>) -> bool {
    if json.len() <= limit || json.starts_with(b"\"") {
        return false;
    }
    let mut depth = 0;
    let mut in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => _ = bytes.next(),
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

    fn read<'a>(line: &'a str, fields: &'a mut Fields<'a>) -> Result<Request<'a>, String> {
        LineParser::default().parse(line.as_bytes(), fields)?;
        Ok(Request::of(fields)?)
    }

    #[test]
    fn a_message_is_kept_byte_for_byte() {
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
            let mut fields = Fields::default();
            let Ok(Body::Send { msg, .. }) = read(&line, &mut fields).unwrap().body() else {
                panic!("{line} is no send");
            };
            assert_eq!(msg, sent.as_bytes());
        }
    }

    #[test]
    fn the_same_key_written_differently_is_the_same_key() {
        let line = r#"{"src":"c1","body":{"type":"send","key":"\u006b1","msg":0,"msg_id":1}}"#;
        let mut fields = Fields::default();
        let body = read(line, &mut fields).unwrap().body();
        assert!(matches!(body, Ok(Body::Send { key, .. }) if key == "k1"));
        let line =
            r#"{"src":"c1","body":{"type":"poll","offsets":{"k1":3,"\u006b1":4},"msg_id":1}}"#;
        let mut fields = Fields::default();
        let error = read(line, &mut fields).unwrap().body().unwrap_err();
        assert!(error.text.contains("\"k1\" twice"), "{error:?}");
    }

    #[test]
    fn a_body_with_a_field_twice_is_answered_as_malformed() {
        let line = r#"{"src":"c1","body":{"type":"send","key":"a","key":"b","msg":0,"msg_id":1}}"#;
        let mut fields = Fields::default();
        let request = read(line, &mut fields).unwrap();
        assert_eq!((request.src, request.msg_id), (&b"\"c1\""[..], &b"1"[..]));
        assert_eq!(request.body().unwrap_err().text, "field \"key\" stands twice");
    }

    #[test]
    fn an_array_is_not_taken_for_an_object() {
        for line in [r#"["c1","n0",{"msg_id":1}]"#, r#"{"src":"c1","body":["poll",1]}"#] {
            assert!(read(line, &mut Fields::default()).is_err());
        }
    }

    /// Changes each byte of an object: the scanner reads what the JSON parser reads, or nothing.
    #[test]
    fn offsets_are_scanned_as_they_are_parsed() {
        let offsets = r#"{"k1":0,"é":12,"":-3}"#;
        let mut scanned = 0;
        for at in 0..=offsets.len() {
            for other in ["", "\"", "\\", "{", "}", ":", ",", "-", ".", "0", "e", " ", "\n", "1e"] {
                let mut changed = offsets.as_bytes().to_vec();
                changed.splice(at..offsets.len().min(at + 1), other.bytes());
                let Some(pairs) = scan_offsets(&changed) else { continue };
                scanned += 1;
                assert_eq!(pairs, serde_json::from_slice::<Offsets>(&changed).unwrap().0);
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
    fn an_excerpt_never_cuts_a_character() {
        assert_eq!(excerpt("aaaéé", 4), "aaa…");
        assert_eq!(excerpt("aaaé", 5), "aaaé");
    }
}
