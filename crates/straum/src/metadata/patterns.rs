//! Client-supplied regular expressions for topic names and transactional ids. They are compiled on
//! the broker thread, so their cost is bounded.

use regex::bytes::{Regex, RegexBuilder};
use regex_automata::nfa::thompson::{NFA, WhichCaptures};
use regex_automata::util::syntax;

/// The maximum length of a pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 16 * 1024;

/// The maximum compiled size, in bytes. A pattern of this size compiles in milliseconds.
const MAX_COMPILED_BYTES: usize = 512 * 1024;

const INVALID: &str =
    "the pattern is not a valid ASCII-only RE2 regular expression, or is too complex";

/// Compiles a pattern that matches whole names. Character classes are ASCII-only, like topic names:
/// a few kilobytes of Unicode classes would block all clients for seconds.
///
/// # Errors
/// Fails if the pattern is invalid, too long or too complex.
pub fn compile(text: &str) -> Result<Regex, &'static str> {
    let mut builder = RegexBuilder::new(&anchor(text)?);
    builder.unicode(false).size_limit(MAX_COMPILED_BYTES).build().map_err(|_| INVALID)
}

/// Compiles a pattern like [`compile`], for a caller that runs the automaton itself.
///
/// # Errors
/// Also fails if the automaton exceeds `max_bytes`.
pub fn compile_nfa(text: &str, max_bytes: usize) -> Result<NFA, &'static str> {
    let config = NFA::config()
        .utf8(false)
        .which_captures(WhichCaptures::None)
        .nfa_size_limit(Some(max_bytes.min(MAX_COMPILED_BYTES)));
    let syntax = syntax::Config::new().unicode(false).utf8(false);
    NFA::compiler().configure(config).syntax(syntax).build(&anchor(text)?).map_err(|_| INVALID)
}

fn anchor(text: &str) -> Result<String, &'static str> {
    if text.len() > MAX_PATTERN_BYTES {
        return Err("the pattern is longer than 16 KiB");
    }
    Ok(format!("^(?:{text})$"))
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
            assert!(compile(slow).is_err() && compile_nfa(slow, usize::MAX).is_err());
        }
    }
}
