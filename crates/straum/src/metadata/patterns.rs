//! Client-supplied regular expressions for topic names and transactional ids. They are compiled on
//! the broker thread, so their cost is bounded.

mod re2;

use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::{NFA, WhichCaptures};
use regex_syntax::hir::{Hir, Look};

/// The maximum length of a pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 16 * 1024;

/// The maximum compiled size, in bytes. A pattern of this size compiles in milliseconds.
const MAX_COMPILED_BYTES: usize = 512 * 1024;

const INVALID: &str = "the pattern is not a valid RE2/J regular expression, or is too complex";

/// Compiles a pattern in the syntax of RE2/J that matches whole names.
///
/// # Errors
/// Fails if the pattern is invalid, too long or too complex.
pub fn compile(text: &str) -> Result<Regex, &'static str> {
    let config = Regex::config().nfa_size_limit(Some(MAX_COMPILED_BYTES));
    Regex::builder().configure(config).build_from_hir(&parse(text, char::MAX)?).map_err(|_| INVALID)
}

/// Compiles a pattern like [`compile`], but only for topic names, which are ASCII. The caller runs
/// the automaton itself.
///
/// # Errors
/// Also fails if the automaton exceeds `max_bytes`.
pub fn compile_nfa(text: &str, max_bytes: usize) -> Result<NFA, &'static str> {
    let config = NFA::config()
        .utf8(false)
        .which_captures(WhichCaptures::None)
        .nfa_size_limit(Some(max_bytes.min(MAX_COMPILED_BYTES)));
    NFA::compiler().configure(config).build_from_hir(&parse(text, '\x7f')?).map_err(|_| INVALID)
}

fn parse(text: &str, max_char: char) -> Result<Hir, &'static str> {
    if text.len() > MAX_PATTERN_BYTES {
        return Err("the pattern is longer than 16 KiB");
    }
    let pattern = re2::parse(text, max_char).ok_or(INVALID)?;
    Ok(Hir::concat(vec![Hir::look(Look::Start), pattern, Hir::look(Look::End)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RE2/J 1.8 gives the same results.
    #[test]
    fn patterns_match_whole_names_as_in_re2j() {
        for (pattern, matching, other) in [
            ("(?i)ORDERS-[0-9]+|x", "orders-12", "orders-12x"),
            ("(a(?i)b)c", "aBc", "aBC"),
            ("(?i)[^a]", "b", "A"),
            (r"\Q.a|\E+\Q(", ".a||(", "xa|("),
            (r"[\w-.]+", "a-b.c", "a,b"),
            ("[a[b]+", "a[b", "]"),
            ("[]a&&b~~]+", "]&~ab", "c"),
            ("[+--]+", "+,-", "."),
            ("[[:^alpha:][:upper:]]+", "1A", "a"),
            ("a{,2}b{01}{c}{", "a{,2}b{01}{c}{", "aab"),
            ("a{2,3}?", "aaa", "a"),
            (r"\p{Ll}\pL\P{^Nd}\PN\p{Greek}?", "aB1-", "AB1-"),
            (r"\101\x42\x{43}\_\<", "ABC_<", "abc_<"),
            (r"^(?P<a>x)(?<b>y)\b$", "xy", "x"),
            (r"\w\s", "a ", "é "),
            ("caf.[^a]", "caféé", "café"),
        ] {
            let regex = compile(pattern).unwrap();
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
    }

    #[test]
    fn what_re2j_rejects_is_rejected() {
        let invalid = r"a)(b ( [a [] [b-a] [a-\d] * a** a*+ a{2}{3} a{1001} a{2,1} (?=a) (?<!a)b (?x)a
            (?i-) (?P<a>x)(?P<a>y) \1 \8 \Z \h \u0041 \xG \p{Alpha} [[:word2:]] [\b] \";
        for pattern in invalid.split_whitespace() {
            assert!(compile(pattern).is_err(), "{pattern}");
        }
    }

    #[test]
    fn expensive_patterns_are_rejected() {
        let nested = |depth| "(a|b".repeat(depth) + &")*".repeat(depth);
        assert!(compile(&nested(64)).is_ok());
        for slow in [&nested(65), &"a".repeat(16_385), "(((a{99}){99}){99})"] {
            assert!(compile(slow).is_err() && compile_nfa(slow, usize::MAX).is_err());
        }
    }
}
