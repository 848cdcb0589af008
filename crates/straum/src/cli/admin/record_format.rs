//! The forms in which `straum topic consume` prints records.

use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use straum_client::TopicPartition;
use straum_client::consumer::Record;
use straum_decode::{SchemaRegistry, readable_text, schema_id};

use super::output::{Output, escape};
use crate::cli::json_record::{write_json_bytes, write_json_headers};

const NO_REGISTRY_WARNING: &str = "some records seem to have a schema id, and only their readable \
    text is shown; pass --schema-registry to decode them, or --raw for their bytes";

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

impl RecordFormat {
    /// Prints a record as one line, unless its value has line breaks.
    pub(super) fn write(
        &self,
        out: &mut impl Write,
        output: &mut Output,
        partition: &TopicPartition,
        record: Record<'_>,
    ) -> io::Result<()> {
        if output.is_json {
            self.write_json(out, output, partition, record)?;
        } else {
            if let Some(separator) = &self.key_separator {
                self.write_field(out, output, record.content.key)?;
                out.write_all(separator.as_bytes())?;
            }
            self.write_field(out, output, record.content.value)?;
        }
        out.write_all(b"\n")
    }

    fn schema_id(&self, bytes: &[u8]) -> Option<u32> {
        if self.is_raw { None } else { schema_id(bytes) }
    }

    /// Decodes bytes to JSON through the registry. A failure is a warning, and the record is
    /// printed as it would be without a registry.
    fn decode(&self, output: &mut Output, bytes: &[u8]) -> Option<String> {
        let decoded = self.registry.as_ref()?.decode(bytes);
        decoded.inspect_err(|error| output.warn(error)).ok()
    }

    /// Writes the object piece by piece, because parsing decoded data would round its numbers.
    fn write_json(
        &self,
        out: &mut impl Write,
        output: &mut Output,
        TopicPartition { topic, partition }: &TopicPartition,
        Record { offset, timestamp_ms, content, .. }: Record<'_>,
    ) -> io::Result<()> {
        write!(out, r#"{{"topic":{},"partition":{partition},"offset":{offset},"#, json!(topic))?;
        write!(out, r#""timestamp":{timestamp_ms},"key":"#)?;
        self.write_json_field(out, output, content.key)?;
        write!(out, r#","value":"#)?;
        self.write_json_field(out, output, content.value)?;
        write!(out, r#","headers":"#)?;
        write_json_headers(out, content.headers)?;
        write!(out, "}}")
    }

    fn write_json_field(
        &self,
        out: &mut impl Write,
        output: &mut Output,
        bytes: Option<&[u8]>,
    ) -> io::Result<()> {
        let Some((bytes, id)) = bytes.and_then(|bytes| Some((bytes, self.schema_id(bytes)?)))
        else {
            return write_json_bytes(out, bytes);
        };
        if let Some(data) = self.decode(output, bytes) {
            return write!(out, r#"{{"schema_id":{id},"data":{data}}}"#);
        }
        let text = readable_text(bytes);
        let base64 = STANDARD.encode(bytes);
        write!(out, "{}", json!({ "schema_id": id, "text": text, "base64": base64 }))
    }

    fn write_field(
        &self,
        out: &mut impl Write,
        output: &mut Output,
        bytes: Option<&[u8]>,
    ) -> io::Result<()> {
        let bytes = bytes.unwrap_or_default();
        let Some(id) = self.schema_id(bytes) else { return self.write_bytes(out, bytes) };
        if self.registry.is_none() {
            output.warn(&NO_REGISTRY_WARNING);
        }
        let text = self.decode(output, bytes);
        let text = text.unwrap_or_else(|| format!("[schema {id}] {}", readable_text(bytes)));
        self.write_bytes(out, text.as_bytes())
    }

    fn write_bytes(&self, out: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
        if self.is_raw || !self.is_terminal {
            return out.write_all(bytes);
        }
        for chunk in bytes.utf8_chunks() {
            let text = escape(chunk.valid(), &['\n', '\t']);
            let rest = chunk.invalid();
            write!(out, "{text}{}", rest.escape_ascii())?;
        }
        Ok(())
    }
}
