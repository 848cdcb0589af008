//! Parses and writes messages in the JSON Lines format that nodes use.

use std::fmt;
use std::io::Write as _;

use serde::Deserialize;
use serde::de::{Deserializer, Error, Visitor};
use serde_json::value::RawValue;

use super::{Address, Envelope};
use crate::history::ProtocolRule;

/// The way in which a node's message violates the protocol.
#[derive(Debug)]
pub(crate) struct ProtocolError {
    pub(crate) rule: ProtocolRule,
    /// A description for the node's developer.
    pub(crate) text: String,
}

/// Parses one line of a node's output, without its newline.
///
/// The line must be an object with exactly the fields `src`, `dest` and `body`, plus an optional
/// integer `id`. `src` must be the node itself, and `body` must be an object. The caller must check
/// that `dest` exists.
///
/// # Errors
/// Returns the protocol rule that the line violates, and a description.
pub(crate) fn parse_line(node: u32, line: &[u8]) -> Result<Envelope, ProtocolError> {
    let parts = serde_json::from_slice(line).map_err(|error| error.to_string());
    let parts: RawEnvelope = match parts {
        // serde also reads a struct from an array.
        Ok(parts) if line.trim_ascii_start().starts_with(b"{") => parts,
        result => return Err(classify_invalid_line(line, result.err().unwrap_or_default())),
    };
    let src = Address::Node(node);
    if parts.src.address != Some(src) {
        let text = format!("src is {}, but {src} wrote the line", parts.src.describe(line, "src"));
        return Err(ProtocolError { rule: ProtocolRule::MalformedEnvelope, text });
    }
    let Some(dest) = parts.dest.address else {
        let text =
            format!("dest is {}, which is not a valid address", parts.dest.describe(line, "dest"));
        return Err(ProtocolError { rule: ProtocolRule::UnknownDestination, text });
    };
    Ok(Envelope { src, dest, body: parts.body.into(), incarnation: 0 })
}

/// Classifies a line that failed to parse. Text that is not a JSON object violates a different rule
/// than an object with invalid fields, regardless of where parsing stopped.
fn classify_invalid_line(line: &[u8], error: String) -> ProtocolError {
    let not_json = |text| ProtocolError { rule: ProtocolRule::NotJson, text };
    let Ok(text) = str::from_utf8(line) else {
        return not_json("the line is not UTF-8".to_owned());
    };
    if text.trim().is_empty() {
        return not_json("the line is blank".to_owned());
    }
    if let Err(error) = serde_json::from_str::<&RawValue>(text) {
        return not_json(format!("the line is not JSON: {error}"));
    }
    if !text.trim_start().starts_with('{') {
        return not_json("the line is JSON, but not an object".to_owned());
    }
    ProtocolError { rule: ProtocolRule::MalformedEnvelope, text: error }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawEnvelope<'a> {
    src: AddressField,
    dest: AddressField,
    #[serde(borrow, deserialize_with = "deserialize_object")]
    body: &'a str,
    #[serde(default, deserialize_with = "deserialize_integer", rename = "id")]
    _id: (),
}

fn deserialize_object<'de, D: Deserializer<'de>>(deserializer: D) -> Result<&'de str, D::Error> {
    let json = <&RawValue>::deserialize(deserializer)?.get();
    if json.starts_with('{') { Ok(json) } else { Err(D::Error::custom("body is not an object")) }
}

fn deserialize_integer<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
    let json = <&RawValue>::deserialize(deserializer)?.get();
    if is_integer(json) { Ok(()) } else { Err(D::Error::custom("id is not an integer")) }
}

/// Returns whether a JSON value is an integer of any size.
pub(crate) fn is_integer(json: &str) -> bool {
    let digits = json.strip_prefix('-').unwrap_or(json);
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// A `src` or `dest` field. `address` is `None` if the string is not a valid address.
struct AddressField {
    address: Option<Address>,
}

impl AddressField {
    /// Formats the address for an error message, or the field's raw JSON if it is invalid.
    fn describe(&self, line: &[u8], field: &str) -> String {
        let raw_json = || {
            let line: serde_json::Value = serde_json::from_slice(line).ok()?;
            line.get(field).map(ToString::to_string)
        };
        self.address.map(|address| address.to_string()).or_else(raw_json).unwrap_or_default()
    }
}

impl<'de> Deserialize<'de> for AddressField {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(AddressVisitor)
    }
}

struct AddressVisitor;

impl Visitor<'_> for AddressVisitor {
    type Value = AddressField;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an address string")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<AddressField, E> {
        Ok(AddressField { address: Address::parse(name) })
    }
}

/// Appends a message to `out` as one newline-terminated line.
pub(crate) fn write_line(id: u64, envelope: &Envelope, out: &mut Vec<u8>) {
    let Envelope { src, dest, body, .. } = envelope;
    // Writing to a vector cannot fail.
    writeln!(out, r#"{{"id":{id},"src":"{src}","dest":"{dest}","body":{body}}}"#).ok();
}

/// Returns a body's `type` field without unescaping it, or `None` if it is missing or not a string.
pub(super) fn body_type(body: &str) -> Option<&str> {
    #[derive(Deserialize)]
    struct TypeField<'a> {
        #[serde(borrow, rename = "type")]
        kind: &'a RawValue,
    }
    // Most bodies begin with their type, which can then be found without parsing them.
    if let Some(rest) = body.strip_prefix("{\"type\":\"") {
        let end = memchr::memchr2(b'"', b'\\', rest.as_bytes())?;
        if rest.as_bytes()[end] == b'"' {
            return Some(&rest[..end]);
        }
    }
    let head: TypeField = serde_json::from_str(body).ok().filter(|_| body.starts_with('{'))?;
    head.kind.get().strip_prefix('"')?.strip_suffix('"')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Service;

    fn expect_parse_error(line: &[u8]) -> ProtocolError {
        parse_line(0, line).unwrap_err()
    }

    #[test]
    fn body_is_preserved_verbatim() {
        let line =
            br#" {"dest":"lin-kv", "id":7, "body": {"type" : "read","key":[1, 2]} ,"src":"n0"} "#;
        let envelope = parse_line(0, line).unwrap();
        assert_eq!(envelope.src, Address::Node(0));
        assert_eq!(envelope.dest, Address::Service(Service::LinKv));
        assert_eq!(&*envelope.body, r#"{"type" : "read","key":[1, 2]}"#);
    }

    #[test]
    fn non_object_line_violates_not_json_rule() {
        for (line, expected) in [
            (&b""[..], "blank"),
            (b" \t\r", "blank"),
            (b"starting up", "not JSON"),
            (br#"{"src":"n0","dest":"c1","body":{}"#, "not JSON"),
            (br#"{"src":"n0","dest":"c1","body":{}} {}"#, "not JSON"),
            (br#"{"colour":1,"#, "not JSON"),
            (b"{\"src\":\"n0\",\"dest\":\"c1\",\"body\":{\"a\":\"\xff\"}}", "UTF-8"),
            (br#"["n0","c1",{}]"#, "not an object"),
            (b"5", "not an object"),
        ] {
            let ProtocolError { rule, text } = expect_parse_error(line);
            assert_eq!(rule, ProtocolRule::NotJson, "{text}");
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn malformed_envelope_error_names_invalid_field() {
        for (line, expected) in [
            (&br#"{"dest":"c1","body":{}}"#[..], "src"),
            (br#"{"src":"n0","body":{}}"#, "dest"),
            (br#"{"src":"n0","dest":"c1"}"#, "body"),
            (br#"{"src":"n1","dest":"c1","body":{}}"#, "n1"),
            (br#"{"src":"me","dest":"c1","body":{}}"#, "\"me\""),
            (br#"{"src":0,"dest":"c1","body":{}}"#, "address"),
            (br#"{"src":"n0","dest":null,"body":{}}"#, "address"),
            (br#"{"src":"n0","dest":"c1","body":[]}"#, "body"),
            (br#"{"src":"n0","dest":"c1","body":"{}"}"#, "body"),
            (br#"{"src":"n0","dest":"c1","body":{},"id":1.0}"#, "id"),
            (br#"{"src":"n0","dest":"c1","body":{},"id":null}"#, "id"),
            (br#"{"src":"n0","dest":"c1","body":{},"colour":1}"#, "colour"),
            (br#"{"src":"n0","src":"n0","dest":"c1","body":{}}"#, "src"),
            (br#"{"src":"n0","dest":"c1","body":{},"body":{}}"#, "body"),
        ] {
            let ProtocolError { rule, text } = expect_parse_error(line);
            assert_eq!(rule, ProtocolRule::MalformedEnvelope, "{text}");
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn invalid_dest_violates_unknown_destination_rule() {
        let ProtocolError { rule, text } =
            expect_parse_error(br#"{"src":"n0","dest":"n01","body":{}}"#);
        assert_eq!(rule, ProtocolRule::UnknownDestination);
        assert!(text.contains("\"n01\""), "{text}");
    }

    #[test]
    fn written_line_matches_maelstrom_format() {
        let mut out = Vec::new();
        let body = r#"{"type":"poll"}"#.into();
        let envelope =
            Envelope { src: Address::Client(12), dest: Address::Node(0), body, incarnation: 0 };
        write_line(3, &envelope, &mut out);
        let line = "{\"id\":3,\"src\":\"c12\",\"dest\":\"n0\",\"body\":{\"type\":\"poll\"}}\n";
        assert_eq!(String::from_utf8(out).unwrap(), line);
    }

    #[test]
    fn body_type_is_found_at_any_position() {
        for body in [
            r#"{"type":"send"}"#,
            r#"{ "msg_id" : 1, "type" : "send" }"#,
            r#"{"inner":{"type":"poll"},"text":"type","type":"send"}"#,
        ] {
            assert_eq!(body_type(body), Some("send"), "{body}");
        }
        assert_eq!(body_type(r#"{"type":"a\"b"}"#), Some(r#"a\"b"#));
        for body in ["{}", r#"{"type":1}"#, r#"["send"]"#, r#"{"type":"send"#, "", "\"send\""] {
            assert_eq!(body_type(body), None, "{body}");
        }
    }
}
