//! JSON parsing and encoding. Most lines use a plain subset of JSON (`plain`) and have the same
//! shape as an earlier line (`templates`). All others fall back to `serde_json` (`fields`).

pub(crate) mod fields;
pub(crate) mod plain;
pub(crate) mod templates;

/// Encodes `text` as a JSON string.
pub(crate) fn to_json_string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
