//! Regular expressions for topic names and transactional ids. Clients send them, and the broker's
//! thread compiles them.

use regex::bytes::{Regex, RegexBuilder};

/// The maximum length of a pattern, in bytes.
const MAX_TEXT_BYTES: usize = 16 * 1024;

/// The maximum compiled size, in bytes. Compiling that takes milliseconds.
pub const MAX_COMPILED_BYTES: usize = 512 * 1024;

/// Compiles a pattern that matches whole names. Classes are ASCII, like topic names: a few
/// kilobytes of Unicode classes would block all clients for seconds.
///
/// # Errors
/// Why the pattern is rejected.
pub fn compile(text: &str) -> Result<Regex, &'static str> {
    if text.len() > MAX_TEXT_BYTES {
        return Err("the pattern is longer than 16 KiB");
    }
    let pattern = RegexBuilder::new(&format!("^(?:{text})$"))
        .unicode(false)
        .size_limit(MAX_COMPILED_BYTES)
        .build();
    pattern.map_err(|_| "it is no RE2 pattern for ASCII names, or one that would take long")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names_and_none_takes_long() {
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
