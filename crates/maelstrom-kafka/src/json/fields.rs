//! Extracts the fields of a line as raw JSON. `request.rs` validates them.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::plain::PlainJsonScanner;

/// The UTF-8 text of a JSON value.
pub(crate) type RawJson<'a> = &'a [u8];

/// A field of a request. Other fields, such as the `id` that Maelstrom adds, are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Field {
    Src,
    Dest,
    // Fields of the body:
    Type,
    MsgId,
    InReplyTo,
    Key,
    Msg,
    Offsets,
    Keys,
    NodeId,
    NodeIds,
}

/// The number of fields.
const FIELD_COUNT: usize = Field::NodeIds as usize + 1;

/// The raw values of the fields in a line.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FieldValues<'a> {
    values: [Option<RawJson<'a>>; FIELD_COUNT],
    /// A field that appears more than once in the body, which makes the request ambiguous.
    pub(crate) duplicate: Option<Field>,
}

/// A field found by [`scan_fields`].
pub(super) struct ScannedField<'a> {
    /// `None` if the field is ignored.
    pub(super) field: Option<Field>,
    pub(super) value: RawJson<'a>,
    /// The byte offset of the value in the line.
    pub(super) start: usize,
}

impl Field {
    const BODY_FIELDS: [Self; 9] = [
        Self::Type,
        Self::MsgId,
        Self::InReplyTo,
        Self::Key,
        Self::Msg,
        Self::Offsets,
        Self::Keys,
        Self::NodeId,
        Self::NodeIds,
    ];

    fn from_body_name(name: &[u8]) -> Option<Self> {
        Self::BODY_FIELDS.into_iter().find(|field| field.name().as_bytes() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Src => "src",
            Self::Dest => "dest",
            Self::Type => "type",
            Self::MsgId => "msg_id",
            Self::InReplyTo => "in_reply_to",
            Self::Key => "key",
            Self::Msg => "msg",
            Self::Offsets => "offsets",
            Self::Keys => "keys",
            Self::NodeId => "node_id",
            Self::NodeIds => "node_ids",
        }
    }
}

impl<'a> FieldValues<'a> {
    pub(crate) fn get(&self, field: Field) -> Option<RawJson<'a>> {
        self.values[field as usize]
    }

    /// Sets the value of `field`, or does nothing if `field` is `None`. Returns `false` if the
    /// field already had a value.
    pub(super) fn set(&mut self, field: Option<Field>, value: RawJson<'a>) -> bool {
        field.is_none_or(|field| self.values[field as usize].replace(value).is_none())
    }
}

/// A JSON string, borrowed from the line unless it contains an escape.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct JsonString<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

/// Finds the fields of a plain line and of its body, in order. Returns `None` if there is no body,
/// a field is duplicated, or the line is not plain JSON.
pub(super) fn scan_fields<'a>(line: PlainJsonScanner<'a>) -> Option<Vec<ScannedField<'a>>> {
    let mut scanned: Vec<ScannedField<'a>> = Vec::new();
    let mut has_body = false;
    let mut scan_field = |field: Option<Field>, text: PlainJsonScanner<'a>| {
        let is_duplicate = field.is_some() && scanned.iter().any(|other| other.field == field);
        let (value, rest) = text.scan_value()?;
        scanned.push(ScannedField {
            field,
            value,
            start: line.remaining_len() - text.remaining_len(),
        });
        (!is_duplicate).then_some(rest)
    };

    let rest = line.scan_object(|name, text| match name {
        b"src" => scan_field(Some(Field::Src), text),
        b"dest" => scan_field(Some(Field::Dest), text),
        b"body" if has_body => None,
        b"body" => {
            has_body = true;
            text.scan_object(|name, text| scan_field(Field::from_body_name(name), text))
        }
        _ => scan_field(None, text),
    })?;
    rest.expect_end()?;
    has_body.then_some(scanned)
}

/// Parses any line with `serde_json`.
///
/// # Errors
/// A description of why the line is invalid.
pub(super) fn parse_with_serde(line: &[u8]) -> Result<FieldValues<'_>, String> {
    #[derive(Deserialize)]
    struct Envelope<'a> {
        #[serde(borrow)]
        src: Option<&'a RawValue>,
        #[serde(borrow)]
        dest: Option<&'a RawValue>,
        #[serde(borrow)]
        body: Option<FieldValues<'a>>,
    }

    let line = std::str::from_utf8(line).map_err(|error| error.to_string())?;
    if !line.trim_ascii_start().starts_with('{') {
        return Err("not a JSON object".into());
    }

    let Envelope { src, dest, body } =
        serde_json::from_str(line).map_err(|error| error.to_string())?;
    let mut fields = body.ok_or("missing body")?;
    for (field, value) in [(Field::Src, src), (Field::Dest, dest)] {
        fields.values[field as usize] = value.map(raw_bytes);
    }
    Ok(fields)
}

fn raw_bytes(value: &RawValue) -> RawJson<'_> {
    value.get().as_bytes()
}

/// Deserializes the fields of a body.
impl<'de: 'a, 'a> Deserialize<'de> for FieldValues<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BodyVisitor;
        impl<'de> Visitor<'de> for BodyVisitor {
            type Value = FieldValues<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object as body")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                let mut fields = FieldValues::default();
                while let Some(JsonString(name)) = map.next_key()? {
                    let field = Field::from_body_name(name.as_bytes());
                    if !fields.set(field, raw_bytes(map.next_value()?)) {
                        fields.duplicate = field;
                    }
                }
                Ok(fields)
            }
        }
        deserializer.deserialize_map(BodyVisitor)
    }
}
