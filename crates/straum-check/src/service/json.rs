//! JSON values held by the services, stored as text and compared by value.

use std::sync::Arc;

/// A JSON value in its original text form. Clones share the text.
#[derive(Clone, Debug)]
pub(super) struct JsonValue(Arc<str>);

/// A key, as canonical JSON.
pub(super) type CanonicalKey = Arc<str>;

/// The maximum number of characters of a value to include in an error message.
const PREVIEW_CHARS: usize = 100;

impl JsonValue {
    pub(super) fn new(json: &str) -> Self {
        Self(json.into())
    }

    pub(super) fn text(&self) -> &str {
        &self.0
    }

    /// Compares two values structurally. Field order and string escapes are ignored, but `1` and
    /// `1.0` differ, as in Maelstrom. Parses the values only if their text is inconclusive.
    pub(super) fn equals(&self, other: &Self) -> bool {
        if self.has_same_text(other) {
            return true;
        }
        type_tag(&self.0) == type_tag(&other.0)
            && parse(&self.0).is_some_and(|value| parse(&other.0) == Some(value))
    }

    pub(super) fn has_same_text(&self, other: &Self) -> bool {
        self.0 == other.0
    }

    /// Returns the text, truncated for an error message.
    pub(super) fn preview(&self) -> String {
        match self.0.char_indices().nth(PREVIEW_CHARS) {
            Some((end, _)) => format!("{}…", &self.0[..end]),
            None => self.0.to_string(),
        }
    }
}

/// Returns a byte that identifies a value's JSON type, based on its first character.
fn type_tag(json: &str) -> Option<u8> {
    let first = json.bytes().next()?;
    Some(if first.is_ascii_digit() { b'-' } else { first })
}

/// Parses a value. Returns `None` if it is nested too deeply.
fn parse(json: &str) -> Option<serde_json::Value> {
    serde_json::from_str(json).ok()
}

/// Converts a JSON value to a key. Returns `None` if it is nested too deeply.
pub(super) fn canonical_key(json: &str) -> Option<CanonicalKey> {
    if json.starts_with('"') && !json.contains('\\') {
        return Some(json.into());
    }
    let value = parse(json)?;
    Some(value.to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equality_is_structural() {
        for (left, right, expected) in [
            ("1", "1", true),
            ("[1,2]", "[1, 2]", true),
            (r#"{"a":1,"b":2}"#, r#"{"b":2,"a":1}"#, true),
            (r#""\u0061""#, r#""a""#, true),
            ("1.0", "0.1e1", true),
            ("1", "1.0", false),
            ("1", "\"1\"", false),
            ("[1,2]", "[2,1]", false),
            ("null", "false", false),
        ] {
            assert_eq!(
                JsonValue::new(left).equals(&JsonValue::new(right)),
                expected,
                "{left} {right}"
            );
        }
    }

    #[test]
    fn deeply_nested_values_are_compared_as_text() {
        let nested = |space: &str| JsonValue::new(&("[".repeat(500) + space + &"]".repeat(500)));
        assert!(nested("").equals(&nested("")));
        assert!(!nested("").equals(&nested(" ")));
        assert_eq!(canonical_key(nested("").text()), None);
    }

    #[test]
    fn preview_truncates_long_value() {
        let long = JsonValue::new(&"é".repeat(1000));
        assert_eq!(long.preview().chars().count(), PREVIEW_CHARS + 1);
        assert_eq!(JsonValue::new("[1]").preview(), "[1]");
    }
}
