//! The forms in which `straum topic consume` prints records.

use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::Value;

use super::output::{Output, escape};
use crate::client::TopicPartition;
use crate::client::consumer::Record;
use crate::schema_registry::{SchemaRegistry, readable_text, schema_id};

/// How records are printed.
#[derive(Debug)]
pub(super) struct RecordFormat {
    /// The text between key and value, or `None` to print only values.
    pub(super) key_separator: Option<String>,
    /// Whether bytes are printed unchanged, whatever they look like.
    pub(super) is_raw: bool,
    /// Whether control characters are escaped.
    pub(super) is_terminal: bool,
    pub(super) registry: Option<SchemaRegistry>,
}

/// A record in the output of `--json`.
#[derive(Serialize)]
struct JsonRecord<'a> {
    #[serde(flatten)]
    partition: &'a TopicPartition,
    offset: i64,
    timestamp: i64,
    key: Option<JsonField<'a>>,
    value: Option<JsonField<'a>>,
    headers: Vec<JsonHeader<'a>>,
}

#[derive(Serialize)]
struct JsonHeader<'a> {
    key: JsonField<'a>,
    value: Option<JsonField<'a>>,
}

/// A key or value in the output of `--json`.
#[derive(Serialize)]
#[serde(untagged)]
enum JsonField<'a> {
    Text(&'a str),
    Binary { base64: String },
    Decoded { schema_id: u32, data: Value },
    Undecoded { schema_id: u32, text: String, base64: String },
}

impl<'a> JsonField<'a> {
    fn plain(bytes: &'a [u8]) -> Self {
        str::from_utf8(bytes)
            .map_or_else(|_| Self::Binary { base64: STANDARD.encode(bytes) }, Self::Text)
    }
}

impl RecordFormat {
    /// Prints a record as one line, unless its value has line breaks.
    pub(super) fn write(
        &self,
        out: &mut impl Write,
        output: &mut Output,
        partition: &TopicPartition,
        record: Record<'_>,
    ) -> io::Result<()> {
        let content = record.content;
        if output.is_json {
            let headers = content.headers.map(|(key, value)| JsonHeader {
                key: JsonField::plain(key),
                value: value.map(JsonField::plain),
            });
            let json = JsonRecord {
                partition,
                offset: record.offset,
                timestamp: record.timestamp_ms,
                key: content.key.map(|key| self.json_field(output, key)),
                value: content.value.map(|value| self.json_field(output, value)),
                headers: headers.collect(),
            };
            serde_json::to_writer(&mut *out, &json)?;
        } else {
            if let Some(separator) = &self.key_separator {
                self.write_field(out, output, content.key)?;
                out.write_all(separator.as_bytes())?;
            }
            self.write_field(out, output, content.value)?;
        }
        out.write_all(b"\n")
    }

    fn schema_id(&self, bytes: &[u8]) -> Option<u32> {
        if self.is_raw { None } else { schema_id(bytes) }
    }

    /// Decodes bytes to JSON through the registry. A failure is a warning, and the record is printed as it
    /// would be without a registry.
    fn decode(&self, output: &mut Output, bytes: &[u8]) -> Option<String> {
        self.registry.as_ref()?.decode(bytes).inspect_err(|error| output.warn(error)).ok()
    }

    fn json_field<'a>(&self, output: &mut Output, bytes: &'a [u8]) -> JsonField<'a> {
        let Some(schema_id) = self.schema_id(bytes) else { return JsonField::plain(bytes) };
        match self.decode(output, bytes).and_then(|json| serde_json::from_str(&json).ok()) {
            Some(data) => JsonField::Decoded { schema_id, data },
            None => JsonField::Undecoded {
                schema_id,
                text: readable_text(bytes),
                base64: STANDARD.encode(bytes),
            },
        }
    }

    fn write_field(
        &self,
        out: &mut impl Write,
        output: &mut Output,
        bytes: Option<&[u8]>,
    ) -> io::Result<()> {
        let bytes = bytes.unwrap_or_default();
        let Some(schema_id) = self.schema_id(bytes) else { return self.write_bytes(out, bytes) };
        let text = match self.decode(output, bytes) {
            Some(json) => json,
            None => format!("[schema {schema_id}] {}", readable_text(bytes)),
        };
        self.write_bytes(out, text.as_bytes())
    }

    fn write_bytes(&self, out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
        if self.is_raw || !self.is_terminal {
            return out.write_all(bytes);
        }
        for chunk in bytes.utf8_chunks() {
            write!(
                out,
                "{}{}",
                escape(chunk.valid(), &['\n', '\t']),
                chunk.invalid().escape_ascii()
            )?;
        }
        Ok(())
    }
}
