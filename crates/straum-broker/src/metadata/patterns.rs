//! Client-supplied regular expressions for topic names and transactional ids, at a bounded cost.
//! It uses the parser and the lazy DFA of the `regex` crate directly, because `Regex` cannot count
//! the work of a search or stop it.

mod translation;

use regex_automata::Anchored;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{NFA, State, WhichCaptures};
use regex_automata::util::start;
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind, Look, Repetition};

use self::translation::{Alphabet, Translation, translate};

/// The maximum length of a pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 16 * 1024;

/// The maximum compiled size, in bytes. A pattern of this size compiles in milliseconds.
const MAX_COMPILED_BYTES: usize = 512 * 1024;

/// The maximum [`expanded_size`]. Equal alternatives take time to compile, but no space.
const MAX_EXPANDED_SIZE: usize = 4 * MAX_PATTERN_BYTES;

/// The number of NFA states that one [`Matcher`] may visit. That takes a fraction of a second.
const MAX_VISITED_STATES: usize = 20_000_000;

/// The reason why a pattern cannot be compiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatternError {
    /// RE2/J rejects it too.
    Invalid,
    /// It has something that Straum does not support, which the message names.
    Unsupported(&'static str),
    /// It exceeds a limit on the work or the memory to compile it.
    TooComplex,
}

impl PatternError {
    /// Returns the message for the client.
    pub(crate) fn message(self) -> &'static str {
        match self {
            Self::Invalid | Self::TooComplex => {
                "the pattern is not a valid RE2/J regular expression, or is too complex"
            }
            Self::Unsupported(message) => message,
        }
    }
}

/// Matches whole names against a pattern, within a limit on the work for all names together.
#[derive(Debug)]
pub(crate) struct Matcher {
    dfa: DFA,
    cache: Cache,
    alphabet: Alphabet,
    /// How many more transitions may be computed. Following a known one is not counted.
    transitions_left: usize,
}

impl Matcher {
    /// Compiles a pattern in the syntax of RE2/J.
    ///
    /// # Errors
    /// Fails if the pattern is invalid, too long or too complex.
    pub(crate) fn new(text: &str) -> Result<Self, PatternError> {
        let (nfa, alphabet) = compile(text, usize::MAX)?;
        let transitions_left = MAX_VISITED_STATES / transition_cost(&nfa);
        let config = DFA::config().skip_cache_capacity_check(true);
        let dfa = DFA::builder().configure(config).build_from_nfa(nfa);
        let dfa = dfa.map_err(|_| PatternError::TooComplex)?;
        Ok(Self { cache: dfa.create_cache(), dfa, alphabet, transitions_left })
    }

    /// Returns whether a name matches, or `None` if finding out would exceed the limit.
    pub(crate) fn is_match(&mut self, name: &str) -> Option<bool> {
        let Self { dfa, cache, alphabet, transitions_left } = self;
        let charge = || transitions_left.checked_sub(1).map(|left| *transitions_left = left);
        let bytes = name.chars().map(|character| alphabet.byte(character));
        Some(matches!(run_dfa(dfa, cache, bytes, charge)?, Verdict::Match))
    }
}

/// The result of matching a whole name.
pub(crate) enum Verdict {
    Match,
    NoMatch,
    /// No name matches that starts with this many of the same bytes.
    DeadPrefix(usize),
}

/// Matches a name. Calls `charge` before it computes a transition, and stops if that fails.
pub(crate) fn run_dfa(
    dfa: &DFA,
    cache: &mut Cache,
    name: impl Iterator<Item = u8>,
    mut charge: impl FnMut() -> Option<()>,
) -> Option<Verdict> {
    let mut state = dfa.start_state(cache, &start::Config::new().anchored(Anchored::Yes)).ok()?;
    for (index, byte) in name.enumerate() {
        if state.is_tagged() || dfa.next_state_untagged(cache, state, byte).is_unknown() {
            charge()?;
        }
        state = dfa.next_state(cache, state, byte).ok()?;
        if state.is_dead() {
            return Some(Verdict::DeadPrefix(index + 1));
        }
    }
    let is_match = dfa.next_eoi_state(cache, state).ok()?.is_match();
    Some(if is_match { Verdict::Match } else { Verdict::NoMatch })
}

/// Compiles a pattern like [`Matcher::new`], but only for topic names, which are ASCII. The caller
/// runs the automaton itself.
///
/// # Errors
/// Also fails if the automaton exceeds `max_bytes`.
pub(crate) fn compile_nfa(text: &str, max_bytes: usize) -> Result<NFA, PatternError> {
    compile(text, max_bytes).map(|(nfa, _)| nfa)
}

/// Returns how many visits to NFA states it can take to compute one transition of the DFA.
pub(crate) fn transition_cost(nfa: &NFA) -> usize {
    let visits = |state: &State| match state {
        State::Union { alternates } => alternates.len(),
        _ => 1,
    };
    nfa.states().iter().map(visits).sum()
}

fn compile(text: &str, max_bytes: usize) -> Result<(NFA, Alphabet), PatternError> {
    if text.len() > MAX_PATTERN_BYTES {
        return Err(PatternError::Unsupported("the pattern is longer than 16 KiB"));
    }
    let Translation { pattern, alphabet } = translate(text)?;
    let pattern = parse(&pattern)?;
    if expanded_size(&pattern) > MAX_EXPANDED_SIZE.min(max_bytes) {
        return Err(PatternError::TooComplex);
    }
    let whole = Hir::concat(vec![Hir::look(Look::Start), pattern, Hir::look(Look::End)]);
    let config = NFA::config()
        .utf8(false)
        .which_captures(WhichCaptures::None)
        .nfa_size_limit(Some(max_bytes.min(MAX_COMPILED_BYTES)));
    let nfa = NFA::compiler().configure(config).build_from_hir(&whole);
    Ok((nfa.map_err(|_| PatternError::TooComplex)?, alphabet))
}

/// Parses a translated pattern, whose depth the translation has already limited.
fn parse(translated: &str) -> Result<Hir, PatternError> {
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).nest_limit(u32::MAX).build();
    parser.parse(translated).map_err(|_| PatternError::Invalid)
}

/// Returns the number of nodes, ranges and literal bytes with all repetitions written out.
fn expanded_size(pattern: &Hir) -> usize {
    let size = pattern.kind().subs().iter().map(expanded_size).fold(1, usize::saturating_add);
    match pattern.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(Class::Bytes(class)) => class.ranges().len().max(1),
        HirKind::Class(Class::Unicode(class)) => class.ranges().len().max(1),
        HirKind::Repetition(Repetition { min, max, .. }) => {
            size.saturating_mul(max.unwrap_or(*min).max(1) as usize)
        }
        _ => size,
    }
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
            (r"\p{Ll}\pL\P{^Nd}\PN", "aB1-", "AB1-"),
            (r"\x41\x42\x{43}\_\<", "ABC_<", "abc_<"),
            (r"^(?P<a>x)(?<b>y)\b$", "xy", "x"),
            (r"\w\s", "a ", "é "),
            ("caf.[^a]", "caféé", "café"),
            (r"é[üö]\xe4[^é]", "éöäü", "éöäé"),
            (r"\x80", "\u{80}", "é"),
            (r"[\s]\S", "\t\x0b", "\x0b\x0b"),
            (r"[\d-z.a-v-]+", "1-z.a", "y"),
            (r"a\b{start}", "a{start}", "a"),
            (r"a\Q\E(?P<1>b)", "ab", "a"),
            ("a{1, 2}", "a{1, 2}", "a"),
        ] {
            let mut matcher = Matcher::new(pattern).unwrap();
            let results = [matching, other].map(|name| matcher.is_match(name));
            assert_eq!(results, [Some(true), Some(false)], "{pattern}");
        }
    }

    #[test]
    fn what_re2j_rejects_is_rejected() {
        let invalid = r"a)(b ( [a [] [b-a] [a-\d] * a** a*+ a{2}{3} a{1001} a{2,1} (?=a) (?<!a)b (?x)a
            (?u)a (?\Qu\E)a (\Q\E?i)a (?i-) (?P<a>x)(?P<a>y) \1 \8 \Z \h \u0041 \xG \p{Alpha} [[:word2:]] [\b] \";
        for pattern in invalid.split_whitespace() {
            assert!(Matcher::new(pattern).is_err(), "{pattern}");
        }
    }

    /// RE2/J accepts these.
    #[test]
    fn oddities_are_rejected_with_their_reason() {
        for (pattern, reason) in [
            (r"\101", "octal escape"),
            (r"\p{Greek}", "other than L"),
            (r"[\pP]", "other than L"),
            ("[a-é]", "non-ASCII"),
            ("[a[:]", "starts no class"),
            ("(?)a", "is empty"),
            ("(?i-i)a", "a flag twice"),
            ("a(?i)*", "after flags"),
            (r"a+\Q\E?", "after an empty"),
            (&"[ab]".repeat(1_400), "more than 4096"),
        ] {
            let message = Matcher::new(pattern).unwrap_err().message();
            assert!(message.contains(reason), "{pattern}: {message}");
        }
    }

    #[test]
    fn expensive_patterns_are_rejected() {
        let nested = |depth| "(a|b".repeat(depth) + &")*".repeat(depth);
        assert!(Matcher::new(&nested(64)).is_ok());
        let long_and_deep = "(a".repeat(60) + &"b".repeat(2_000) + &")".repeat(60);
        for slow in [&nested(65), &"a".repeat(16_385), "(((a{99}){99}){99})", &long_and_deep] {
            assert!(Matcher::new(slow).is_err() && compile_nfa(slow, usize::MAX).is_err());
        }
        assert!(Matcher::new(&format!("({}ab){{100}}", "a|".repeat(1_000))).is_err());
        let scattered: String = ('\u{100}'..'\u{500}').step_by(2).collect();
        assert!(Matcher::new(&format!("[{scattered}]")).is_err());
        let alternatives = scattered.chars().map(String::from).collect::<Vec<_>>().join("|");
        assert!(Matcher::new(&alternatives).is_err());
        let class: String = ('\0'..='\x7f').step_by(2).filter(|member| *member != '\\').collect();
        let translated = translate(&format!("[{class}]")).unwrap().pattern;
        assert!(expanded_size(&parse(&translated).unwrap()) >= 60);
        let code_points = scattered.chars().map(u32::from);
        let alternatives = code_points.map(|code_point| format!(r"[a\x{{{code_point:x}}}]|"));
        assert!(Matcher::new(&(alternatives.collect::<String>() + "xy")).is_err());
    }

    #[test]
    fn empty_alternatives_count_toward_the_work() {
        let matcher = Matcher::new(&format!("([ab]({}))*c", "|".repeat(10_000))).unwrap();
        assert!(matcher.transitions_left < MAX_VISITED_STATES / 10_000);
    }
}
