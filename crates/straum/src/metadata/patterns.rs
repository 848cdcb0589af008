//! Client-supplied regular expressions for topic names and transactional ids. They are compiled on
//! the broker thread, so their cost is bounded.

use regex::bytes::{Regex, RegexBuilder};

/// The maximum length of a pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 16 * 1024;

/// The maximum compiled size, in bytes. A pattern of this size compiles in milliseconds.
pub const MAX_COMPILED_BYTES: usize = 512 * 1024;

/// Compiles a pattern that matches whole names. Character classes are ASCII-only, like topic names:
/// a few kilobytes of Unicode classes would block all clients for seconds.
///
/// # Errors
/// Fails if the pattern is invalid, too long or too complex.
pub fn compile(text: &str) -> Result<Regex, &'static str> {
    if text.len() > MAX_PATTERN_BYTES {
        return Err("the pattern is longer than 16 KiB");
    }
    let pattern = RegexBuilder::new(&format!("^(?:{text})$"))
        .unicode(false)
        .size_limit(MAX_COMPILED_BYTES)
        .build();
    pattern.map_err(
        |_| "the pattern is not a valid ASCII-only RE2 regular expression, or is too complex",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names_and_expensive_ones_are_rejected() {
        let matches =
            |pattern: &str, name: &str| compile(pattern).unwrap().is_match(name.as_bytes());
        assert!(matches("(?i)ORDERS-[0-9]+|x", "orders-12"));
        assert!(matches(r"\w+\.v\d", "shop.v2"));
        assert!(!matches("orders", "orders-12"));
        assert!(matches("caf.+", "café"));
        for slow in [r"\pL", &r"(?i)\pL".repeat(2_000), &"a".repeat(16_385), "(((a{99}){99}){99})"]
        {
            assert!(compile(slow).is_err());
        }
    }
}
