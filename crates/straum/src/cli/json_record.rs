//! The JSON form of a record's bytes, which `topic consume` and `storage dump` write and `topic
//! produce` reads. Bytes are a string if they are UTF-8, and otherwise `{"base64": "…"}`.

use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use straum_protocol::record_content::RecordHeader;

pub(super) fn write_json_bytes(out: &mut impl Write, bytes: Option<&[u8]>) -> io::Result<()> {
    match bytes.map(|bytes| str::from_utf8(bytes).map_err(|_| bytes)).transpose() {
        Ok(text) => Ok(serde_json::to_writer(out, &text)?),
        Err(bytes) => write!(out, r#"{{"base64":"{}"}}"#, STANDARD.encode(bytes)),
    }
}

pub(super) fn write_json_headers<'a>(
    out: &mut impl Write,
    headers: impl Iterator<Item = RecordHeader<'a>>,
) -> io::Result<()> {
    write!(out, "[")?;
    for (index, (key, value)) in headers.enumerate() {
        write!(out, r#"{}{{"key":"#, if index == 0 { "" } else { "," })?;
        write_json_bytes(out, Some(key))?;
        write!(out, r#","value":"#)?;
        write_json_bytes(out, value)?;
        write!(out, "}}")?;
    }
    write!(out, "]")
}

/// A record that was read from a line of JSON.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct JsonRecord {
    pub(super) partition: Option<i32>,
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
    pub(super) headers: Vec<JsonHeader>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct JsonHeader {
    pub(super) key: Vec<u8>,
    pub(super) value: Option<Vec<u8>>,
}

/// What is wrong with a line of JSON. Each message continues a sentence such as "line 3 …".
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidJsonRecord {
    #[error("is not JSON: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error(r#"is not an object with the field "value""#)]
    MissingValue,
    #[error("has a partition that is not a number")]
    Partition,
    #[error("has headers that are not a list")]
    Headers,
    #[error("has a header without a key")]
    MissingHeaderKey,
    #[error(r#"has a key or value other than null, a string or {{"base64": …}}"#)]
    Bytes,
}

impl JsonRecord {
    /// Parses a line. The field `value` is required, so that no other JSON passes for a tombstone.
    /// The other fields are optional, and unknown ones are ignored.
    pub(super) fn parse(line: &[u8]) -> Result<Self, InvalidJsonRecord> {
        let object: Value = serde_json::from_slice(line)?;
        let value = object.get("value").ok_or(InvalidJsonRecord::MissingValue)?;
        let partition = match &object["partition"] {
            Value::Null => None,
            number => {
                let number = number.as_i64().and_then(|number| i32::try_from(number).ok());
                Some(number.ok_or(InvalidJsonRecord::Partition)?)
            }
        };
        let headers = match &object["headers"] {
            Value::Null => &[][..],
            headers => headers.as_array().ok_or(InvalidJsonRecord::Headers)?,
        };
        let parse_header = |header: &Value| {
            let key = parse_bytes(&header["key"])?.ok_or(InvalidJsonRecord::MissingHeaderKey)?;
            Ok(JsonHeader { key, value: parse_bytes(&header["value"])? })
        };
        Ok(Self {
            partition,
            key: parse_bytes(&object["key"])?,
            value: parse_bytes(value)?,
            headers: headers.iter().map(parse_header).collect::<Result<_, InvalidJsonRecord>>()?,
        })
    }
}

fn parse_bytes(field: &Value) -> Result<Option<Vec<u8>>, InvalidJsonRecord> {
    match field {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.as_bytes().into())),
        object => {
            let bytes = object["base64"].as_str().and_then(|text| STANDARD.decode(text).ok());
            bytes.map(Some).ok_or(InvalidJsonRecord::Bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_bytes_are_parsed_back() {
        let mut line = br#"{"partition":2,"key":null,"value":"#.to_vec();
        write_json_bytes(&mut line, Some(b"\xff\n")).unwrap();
        line.extend(br#","headers":"#);
        write_json_headers(&mut line, [(&b"name\n"[..], None)].into_iter()).unwrap();
        line.push(b'}');
        let headers = vec![JsonHeader { key: b"name\n".into(), value: None }];
        let value = Some(b"\xff\n".into());
        assert_eq!(
            JsonRecord::parse(&line).unwrap(),
            JsonRecord { partition: Some(2), key: None, value, headers }
        );
    }

    #[test]
    fn other_json_is_not_taken_for_a_tombstone() {
        for line in ["{}", "null", r#"{"key":"k"}"#, r#"{"key":"k","value":{"data":1}}"#] {
            assert!(JsonRecord::parse(line.as_bytes()).is_err(), "{line}");
        }
    }
}
