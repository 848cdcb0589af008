//! Translates a pattern from the syntax of RE2/J, in which Kafka's clients write it, to that of the
//! `regex` crate. The two agree on most things. Where they do not, the pattern is rewritten or
//! rejected, so that it never means something else:
//!
//! | RE2/J | Is written as | Because `regex` |
//! |---|---|---|
//! | `\Qa.b\E` | `a\.b` | has no quoting |
//! | `[\w-.]`, `[a[&&]` | `[\w\-\.]`, `[a\[\&\&]` | has nested classes and operators on them |
//! | `a{,2}` | `a\{,2}` | takes every `{` for a repetition |
//! | `\<`, `\s` | `<`, `[^\S\v]` | has a word boundary `\<`, and `\v` in `\s` |
//! | `\pL` | `[[:alpha:]]` | takes too long to compile Unicode classes |
//!
//! For that last reason, the result is a pattern over the bytes of an [`Alphabet`].

use std::collections::HashSet;

use regex_syntax::ast::ClassAsciiKind;

use super::PatternError::{self, Invalid, TooComplex, Unsupported};

/// The maximum depth of groups. Compiling is recursive.
const MAX_DEPTH: usize = 64;

/// The maximum total length of all groups, in bytes. Each group copies the ones nested in it.
const MAX_GROUP_BYTES: usize = 64 * 1024;

/// The maximum total number of classes and of their members. Each takes hundreds of bytes in the
/// syntax tree.
const MAX_CLASS_ITEMS: usize = 4_096;

/// The maximum number of different non-ASCII characters.
const MAX_NON_ASCII_CHARS: usize = 64;

/// RE2's maximum count in `{n,m}`.
const MAX_REPETITIONS: u32 = 1_000;

const OCTAL_ESCAPE: PatternError =
    Unsupported(r"the pattern has an octal escape or a backreference; write a character as \x41");
const UNICODE_CLASS: PatternError = Unsupported(
    r"the pattern has a class \p{...} other than L, Ll, Lu, Latin, N, Nd or Any; list the characters",
);
const NON_ASCII_RANGE: PatternError =
    Unsupported("the pattern has a range that ends in a non-ASCII character; list the characters");
const POSIX_CLASS: PatternError = Unsupported(
    r"the pattern has a [: that starts no class such as [:alpha:]; write a bracket as \[",
);
const REDUNDANT_FLAGS: PatternError =
    Unsupported("the pattern has a group of flags that is empty or names a flag twice");
const DETACHED_REPETITION: PatternError =
    Unsupported(r"the pattern has a repetition directly after flags or after an empty \Q\E");
const TOO_MANY_CLASSES: PatternError =
    Unsupported("the pattern has more than 4096 character classes and members of classes");

/// Gives each character one byte, so that `.` matches a whole character without Unicode classes.
/// ASCII characters keep their code. Those others that the pattern names get a byte each, and all
/// the rest have one in common, since the pattern cannot tell them apart.
#[derive(Debug, Default)]
pub(super) struct Alphabet {
    non_ascii: Vec<char>,
}

impl Alphabet {
    const FIRST_NON_ASCII_BYTE: u8 = 0x80;
    const UNNAMED_BYTE: u8 = 0xff;

    pub(super) fn byte(&self, character: char) -> u8 {
        if character.is_ascii() {
            return character as u8;
        }
        let mut named = self.non_ascii.iter().zip(Self::FIRST_NON_ASCII_BYTE..);
        named.find(|(named, _)| **named == character).map_or(Self::UNNAMED_BYTE, |(_, byte)| byte)
    }

    fn insert(&mut self, character: char) -> Result<u8, PatternError> {
        if self.byte(character) == Self::UNNAMED_BYTE {
            require(self.non_ascii.len() < MAX_NON_ASCII_CHARS, TooComplex)?;
            self.non_ascii.push(character);
        }
        Ok(self.byte(character))
    }
}

/// A pattern in the syntax of the `regex` crate, to be parsed without Unicode support.
#[derive(Default)]
pub(super) struct Translation {
    pub(super) pattern: String,
    pub(super) alphabet: Alphabet,
}

/// Translates a pattern. Errors that the `regex` crate finds too, such as `(`, are left to it.
pub(super) fn translate(pattern: &str) -> Result<Translation, PatternError> {
    let mut translator = Translator { rest: pattern, ..Translator::default() };
    let mut group_bytes = 0;
    while !translator.rest.is_empty() {
        let before_bytes = translator.rest.len();
        translator.token()?;
        group_bytes += translator.depth * (before_bytes - translator.rest.len());
        require(translator.depth <= MAX_DEPTH && group_bytes <= MAX_GROUP_BYTES, TooComplex)?;
    }
    Ok(translator.out)
}

fn require(condition: bool, error: PatternError) -> Result<(), PatternError> {
    if condition { Ok(()) } else { Err(error) }
}

#[derive(Default)]
struct Translator<'a> {
    rest: &'a str,
    out: Translation,
    /// The number of open groups.
    depth: usize,
    group_names: HashSet<&'a str>,
    class_items: usize,
}

/// Reading and writing.
impl<'a> Translator<'a> {
    fn next_char(&mut self) -> Result<char, PatternError> {
        let next = self.rest.chars().next().ok_or(Invalid)?;
        self.rest = &self.rest[next.len_utf8()..];
        Ok(next)
    }

    fn skip(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).inspect(|rest| self.rest = rest).is_some()
    }

    fn take(&mut self, length: usize) -> Result<&'a str, PatternError> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(Invalid)?;
        self.rest = rest;
        Ok(taken)
    }

    /// Takes the text before `end`, and skips `end`.
    fn take_until(&mut self, end: &str) -> Result<&'a str, PatternError> {
        let (taken, rest) = self.rest.split_once(end).ok_or(Invalid)?;
        self.rest = rest;
        Ok(taken)
    }

    fn write(&mut self, text: &str) {
        self.out.pattern.push_str(text);
    }

    /// Copies `prefix` if it is next, and returns whether it was.
    fn copy(&mut self, prefix: &str) -> bool {
        self.skip(prefix).then(|| self.write(prefix)).is_some()
    }

    /// Writes a character so that it stands for itself, in a class or outside.
    fn write_literal(&mut self, literal: char) -> Result<(), PatternError> {
        if literal.is_ascii() {
            regex_syntax::escape_into(literal.encode_utf8(&mut [0; 1]), &mut self.out.pattern);
        } else {
            let byte = self.out.alphabet.insert(literal)?;
            self.write(&format!(r"\x{byte:02x}"));
        }
        Ok(())
    }

    fn count_class_item(&mut self) -> Result<(), PatternError> {
        self.class_items += 1;
        require(self.class_items <= MAX_CLASS_ITEMS, TOO_MANY_CLASSES)
    }
}

/// The syntax.
impl Translator<'_> {
    /// Translates the next operator, parenthesis, class, quotation or character.
    fn token(&mut self) -> Result<(), PatternError> {
        const SAME_IN_BOTH: [&str; 8] = [".", "|", "^", "$", r"\A", r"\z", r"\b", r"\B"];
        if SAME_IN_BOTH.into_iter().any(|token| self.copy(token)) {
            Ok(())
        } else if let Some(length) = repetition_length(self.rest)? {
            let operator = self.take(length)?;
            self.write(operator);
            self.copy("?");
            // `regex` would repeat the repetition, but `a*+` is probably meant to be possessive.
            self.forbid_repetition(Invalid)
        } else if self.skip(r"\Q") {
            self.quotation()
        } else if self.skip("(") {
            self.group_start()
        } else if self.copy(")") {
            self.depth = self.depth.checked_sub(1).ok_or(Invalid)?;
            Ok(())
        } else if self.copy("[") {
            self.bracketed_class()
        } else if self.is_at_class_escape() {
            self.class_escape()
        } else {
            let literal = self.character()?;
            self.write_literal(literal)
        }
    }

    fn forbid_repetition(&self, error: PatternError) -> Result<(), PatternError> {
        require(repetition_length(self.rest)?.is_none(), error)
    }

    /// Translates what follows `\Q`, up to `\E` or the end.
    fn quotation(&mut self) -> Result<(), PatternError> {
        let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
        self.rest = rest;
        if quoted.is_empty() {
            return self.forbid_repetition(DETACHED_REPETITION);
        }
        quoted.chars().try_for_each(|literal| self.write_literal(literal))
    }

    /// Translates what follows `(`: the start of a group, or flags. No group captures.
    fn group_start(&mut self) -> Result<(), PatternError> {
        self.write("(?");
        if self.skip("?P<") || self.skip("?<") {
            let name = self.take_until(">")?;
            let is_word = name.bytes().all(|byte| byte == b'_' || byte.is_ascii_alphanumeric());
            require(!name.is_empty() && is_word && self.group_names.insert(name), Invalid)?;
        } else if self.skip("?") {
            // The flags that only `regex` has, such as `u` for Unicode, must not get through.
            let flags = self.take(self.rest.find(|flag| !"imsU-".contains(flag)).unwrap_or(0))?;
            let is_repeated = |flag| flags.matches(flag).count() > 1;
            require(!"imsU".chars().any(is_repeated), REDUNDANT_FLAGS)?;
            self.write(flags);
            if self.copy(")") {
                require(!flags.is_empty(), REDUNDANT_FLAGS)?;
                return self.forbid_repetition(DETACHED_REPETITION);
            }
            require(self.skip(":"), Invalid)?;
        }
        self.write(":");
        self.depth += 1;
        Ok(())
    }

    /// Translates what follows `[`. The first member may be `]`.
    fn bracketed_class(&mut self) -> Result<(), PatternError> {
        self.count_class_item()?;
        self.copy("^");
        loop {
            if self.skip("[:") {
                self.count_class_item()?;
                let name = self.take_until(":]").map_err(|_| POSIX_CLASS)?;
                let kind = ClassAsciiKind::from_name(name.strip_prefix('^').unwrap_or(name));
                require(kind.is_some(), POSIX_CLASS)?;
                self.write(&format!("[:{name}:]"));
            } else if self.is_at_class_escape() {
                self.class_escape()?;
            } else {
                self.count_class_item()?;
                let first = self.character()?;
                self.write_literal(first)?;
                if !self.rest.starts_with("-]") && self.copy("-") {
                    let last = self.character()?;
                    require(first <= last, Invalid)?;
                    require(last.is_ascii(), NON_ASCII_RANGE)?; // The alphabet has no order there.
                    self.write_literal(last)?;
                }
            }
            if self.copy("]") {
                return Ok(());
            }
        }
    }

    fn is_at_class_escape(&self) -> bool {
        let escaped = self.rest.strip_prefix('\\');
        escaped.is_some_and(|rest| rest.starts_with(['d', 'D', 's', 'S', 'w', 'W', 'p', 'P']))
    }

    /// Translates an escape such as `\d` or `\p{L}`. The result is valid in a class and outside.
    fn class_escape(&mut self) -> Result<(), PatternError> {
        self.count_class_item()?;
        let escape = self.take(2)?;
        match escape {
            r"\s" => self.write(r"[^\S\v]"),
            r"\S" => self.write(r"[\S\v]"),
            r"\p" | r"\P" => {
                let name = if self.skip("{") { self.take_until("}")? } else { self.take(1)? };
                let is_negated = (escape == r"\P") != name.starts_with('^');
                let members = match name.strip_prefix('^').unwrap_or(name) {
                    "Any" => r"\x00-\xff",
                    "L" | "Latin" => "[:alpha:]",
                    "Ll" => "[:lower:]",
                    "Lu" => "[:upper:]",
                    "N" | "Nd" => "[:digit:]",
                    _ => return Err(UNICODE_CLASS),
                };
                self.write(&format!("[{}{members}]", if is_negated { "^" } else { "" }));
            }
            _ => self.write(escape),
        }
        Ok(())
    }

    /// Reads a character, which may be escaped.
    fn character(&mut self) -> Result<char, PatternError> {
        if !self.skip("\\") {
            return self.next_char();
        }
        Ok(match self.next_char()? {
            'x' => {
                let digits = if self.skip("{") { self.take_until("}")? } else { self.take(2)? };
                let code = u32::from_str_radix(digits, 16).ok().filter(|_| !digits.contains('+'));
                code.and_then(char::from_u32).ok_or(Invalid)?
            }
            'a' => '\x07',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            '0'..='7' => return Err(OCTAL_ESCAPE),
            other if other.is_ascii_alphanumeric() => return Err(Invalid),
            other => other,
        })
    }
}

/// Returns the length of the repetition operator at the start of `text`, if there is one. A
/// malformed `{n,m}`, also one with a leading zero, is literal text.
fn repetition_length(text: &str) -> Result<Option<usize>, PatternError> {
    let Some(inner) = text.strip_prefix('{') else {
        return Ok(text.starts_with(['*', '+', '?']).then_some(1));
    };
    let after = inner.trim_start_matches(|next: char| next.is_ascii_digit() || next == ',');
    let counts = &inner[..inner.len() - after.len()];
    let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
    let max = if max.is_empty() { min } else { max };
    let is_number = |digits: &str| {
        digits == "0" || !(digits.is_empty() || digits.starts_with('0') || digits.contains(','))
    };
    if !(after.starts_with('}') && is_number(min) && is_number(max)) {
        return Ok(None);
    }
    require(max.parse().is_ok_and(|max: u32| max <= MAX_REPETITIONS), Invalid)?;
    Ok(Some("{}".len() + counts.len()))
}
