//! Produces the JSON text of a record, up to a size limit.

use std::io::{self, Write};

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use serde::de::IgnoredAny;
use serde::{Serialize, Serializer};

use super::PayloadError;

/// Field names come from the schema, so a small record can have a large JSON text.
const MAX_JSON_BYTES: usize = 16 << 20;

/// Checks that a payload is JSON, and returns it as one line. Joining the lines is safe, because a
/// JSON string cannot contain a raw line break.
pub(super) fn validate(payload: &[u8]) -> Result<String, PayloadError> {
    if payload.len() > MAX_JSON_BYTES {
        return Err(PayloadError::TooLarge);
    }
    let text = str::from_utf8(payload).map_err(|_| PayloadError::Mismatch)?;
    serde_json::from_str::<IgnoredAny>(text).map_err(|_| PayloadError::Mismatch)?;
    Ok(text.split(['\r', '\n']).map(|line| line.trim_matches([' ', '\t'])).collect())
}

pub(super) fn to_string(value: &impl Serialize) -> Result<String, PayloadError> {
    let mut output = BoundedOutput(Vec::new());
    match serde_json::to_writer(&mut output, value) {
        Ok(()) => String::from_utf8(output.0).map_err(|_| PayloadError::Mismatch),
        Err(error) if error.is_io() => Err(PayloadError::TooLarge),
        Err(_) => Err(PayloadError::Mismatch),
    }
}

pub(super) fn serialize_bytes<S: Serializer>(bytes: &[u8], json: S) -> Result<S::Ok, S::Error> {
    json.collect_str(&Base64Display::new(bytes, &BASE64_STANDARD))
}

/// JSON has no numbers for NaN and the infinities, so they become strings, as Protobuf specifies.
pub(super) fn serialize_float<S: Serializer>(
    number: impl Copy + Into<f64> + Serialize,
    json: S,
) -> Result<S::Ok, S::Error> {
    match number.into() {
        f64::INFINITY => json.serialize_str("Infinity"),
        f64::NEG_INFINITY => json.serialize_str("-Infinity"),
        other if other.is_nan() => json.serialize_str("NaN"),
        _ => number.serialize(json),
    }
}

struct BoundedOutput(Vec<u8>);

impl Write for BoundedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > MAX_JSON_BYTES {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
