//! Renders a record's key, value and headers for the browser, and matches them against a search.

use regex::bytes::{Regex, RegexBuilder};
use serde_json::{Value, json};
use straum_client::consumer::Record;
use straum_decode::{DecodeError, SchemaRegistry, readable_text, schema_id};
use straum_protocol::record_content::RecordContent;

use crate::error::{ConsoleError, Result};

/// The maximum number of headers shown per message.
const MAX_HEADERS: usize = 100;

/// The maximum number of bytes of binary data shown as hex.
const MAX_HEX_BYTES: usize = 256;

/// The maximum length of a search text, in bytes. Matching a much longer one is not linear.
const MAX_TEXT_BYTES: usize = 256;

/// The criteria that a record must meet to match a search.
#[derive(Debug, Default)]
pub(super) struct RecordFilter {
    key: Option<Vec<u8>>,
    text: Option<Regex>,
}

impl RecordFilter {
    /// Creates a filter for records that have exactly this key and contain this text in their key,
    /// value or headers, ignoring ASCII case. Both also match what the schema registry decodes.
    pub(super) fn new(key: Option<String>, text: Option<&str>) -> Result<Self> {
        let text = text.filter(|text| !text.is_empty()).map(|text| {
            let too_long = || {
                ConsoleError::bad_request(format!(
                    "The search text exceeds {MAX_TEXT_BYTES} bytes."
                ))
            };
            if text.len() > MAX_TEXT_BYTES {
                return Err(too_long());
            }
            let pattern = RegexBuilder::new(&regex::escape(text))
                .unicode(false)
                .case_insensitive(true)
                .build();
            pattern.map_err(|_| too_long())
        });
        let key = key.filter(|key| !key.is_empty()).map(String::into_bytes);
        Ok(Self { key, text: text.transpose()? })
    }

    pub(super) fn matches(&self, content: &RecordContent<'_>, decoder: &mut Decoder) -> bool {
        let has_key = |key: &[u8]| {
            // Avro decodes a string key to a JSON string.
            let is_key = |json: String| json.trim_matches('"').as_bytes() == key;
            content.key.is_some_and(|bytes| {
                bytes == key || decoder.decode_quietly(bytes).is_some_and(is_key)
            })
        };
        if !self.key.as_deref().is_none_or(has_key) {
            return false;
        }
        let Some(text) = &self.text else { return true };
        let payloads = [content.key, content.value].into_iter().flatten();
        let headers = content.headers.clone().flat_map(|(name, value)| [Some(name), value]);
        payloads.clone().chain(headers.flatten()).any(|bytes| text.is_match(bytes))
            || payloads
                .filter_map(|bytes| decoder.decode_quietly(bytes))
                .any(|json| text.is_match(json.as_bytes()))
    }
}

/// Decodes keys and values with the schema registry, if there is one. This may block.
pub(super) struct Decoder {
    pub(super) registry: Option<SchemaRegistry>,
    /// The reason why the registry could not be used, so that a search may have missed records.
    pub(super) outage: Option<DecodeError>,
}

impl Decoder {
    /// Returns `None` without a registry, and for data that has no schema id.
    fn decode(&mut self, bytes: &[u8]) -> Option<std::result::Result<String, DecodeError>> {
        schema_id(bytes)?;
        let decoded = self.registry.as_ref()?.decode(bytes);
        if let Err(error @ DecodeError::Unavailable { .. }) = &decoded {
            self.outage = Some(error.clone());
        }
        Some(decoded)
    }

    fn decode_quietly(&mut self, bytes: &[u8]) -> Option<String> {
        self.decode(bytes)?.ok()
    }

    /// Renders a record. The size limit of one value applies to all headers together.
    pub(super) fn render(&mut self, partition: i32, record: Record<'_>, max_bytes: usize) -> Value {
        let RecordContent { key, value, mut headers } = record.content;
        let mut budget = max_bytes;
        let mut render_part = |bytes: &[u8]| {
            let rendered = render_bytes(bytes, budget);
            budget = budget.saturating_sub(bytes.len());
            rendered
        };
        let shown = headers.by_ref().take(MAX_HEADERS);
        let shown: Vec<_> = shown
            .map(|(name, value)| json!([render_part(name), value.map(&mut render_part)]))
            .collect();
        json!({
            "partition": partition,
            "offset": record.offset,
            "time": record.timestamp_ms,
            "producer": record.producer_id.map(|id| id.to_string()),
            "key": key.map(|bytes| self.render_payload(bytes, max_bytes)),
            "value": value.map(|bytes| self.render_payload(bytes, max_bytes)),
            "headers": shown,
            "more_headers": headers.count(),
        })
    }

    /// Renders a key or value. Data with a schema id is decoded, or else shown as hex along with
    /// its readable text.
    fn render_payload(&mut self, bytes: &[u8], max_bytes: usize) -> Value {
        let Some(id) = schema_id(bytes) else { return render_bytes(bytes, max_bytes) };
        let mut rendered = match self.decode(bytes).transpose() {
            Ok(Some(json)) => {
                let text = &json[..json.floor_char_boundary(max_bytes)];
                let is_truncated = text.len() < json.len();
                json!({ "size": bytes.len(), "text": text, "is_truncated": is_truncated })
            }
            undecoded => {
                let mut rendered = render_bytes(bytes, max_bytes);
                rendered["readable"] = readable_text(&bytes[..bytes.len().min(max_bytes)]).into();
                rendered["error"] = undecoded.err().map(|error| error.to_string()).into();
                rendered
            }
        };
        rendered["schema_id"] = id.into();
        rendered
    }
}

/// Renders up to `max_bytes` bytes as text if they are printable UTF-8, and as hex otherwise.
/// `size` is the length before truncation.
fn render_bytes(bytes: &[u8], max_bytes: usize) -> Value {
    let prefix = &bytes[..bytes.len().min(max_bytes)];
    let is_truncated = prefix.len() < bytes.len();
    let text = match str::from_utf8(prefix) {
        Ok(text) => Some(text),
        // Truncation may have split a multi-byte character.
        Err(error) if error.error_len().is_none() && is_truncated => {
            str::from_utf8(&prefix[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    let is_binary = |c: char| c.is_control() && !"\n\r\t".contains(c);
    if let Some(text) = text.filter(|text| !text.contains(is_binary)) {
        return json!({ "size": bytes.len(), "text": text, "is_truncated": is_truncated });
    }
    let digits = prefix.iter().take(MAX_HEX_BYTES).map(|byte| format!("{byte:02x}"));
    json!({ "size": bytes.len(), "hex": digits.collect::<String>(), "is_truncated": is_truncated })
}
