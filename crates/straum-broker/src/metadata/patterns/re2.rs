//! A parser for the syntax of RE2/J, in which Kafka's clients write patterns. That of the `regex`
//! crate differs: it has no `\Q…\E` or octal escapes, and gives `[`, `&&`, `--` and `~~` in a class
//! and a lone `{` other meanings.
//!
//! Unicode properties and case folding know only ASCII characters, because full Unicode classes
//! take too long to compile.

use std::collections::HashSet;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, Look, Repetition};

/// The maximum depth of groups. Parsing and compiling are recursive.
const MAX_DEPTH: usize = 64;

/// The maximum total length of all groups, in bytes. Each group copies the ones nested in it.
const MAX_GROUP_BYTES: usize = 64 * 1024;

/// The maximum number of different non-ASCII characters. It bounds the ranges of every class, which
/// each alternative may copy.
const MAX_NON_ASCII_CHARS: usize = 64;

/// RE2's maximum count in `{n,m}`.
const MAX_REPETITIONS: u32 = 1_000;

// A class is written as the first and the last character of each of its ranges.
const DIGITS: &str = "09";
const LETTERS: &str = "AZaz";
const WORD: &str = "09AZ__az";
const CONTROLS: &str = "\0\x1f\x7f\x7f";
const ANY: &str = "\0\u{10ffff}";

/// The general categories and scripts of RE2/J that have no ASCII characters.
const NON_ASCII_PROPERTIES: &str = "\
    Cf Co Cs Lm Lo Lt M Mc Me Mn Nl No Pf Pi So Zl Zp Arabic Armenian Avestan Balinese Bamum \
    Batak Bengali Bopomofo Brahmi Braille Buginese Buhid Canadian_Aboriginal Carian Cham \
    Cherokee Coptic Cuneiform Cypriot Cyrillic Deseret Devanagari Egyptian_Hieroglyphs Ethiopic \
    Georgian Glagolitic Gothic Greek Gujarati Gurmukhi Han Hangul Hanunoo Hebrew Hiragana \
    Imperial_Aramaic Inherited Inscriptional_Pahlavi Inscriptional_Parthian Javanese Kaithi \
    Kannada Katakana Kayah_Li Kharoshthi Khmer Lao Lepcha Limbu Linear_B Lisu Lycian Lydian \
    Malayalam Mandaic Meetei_Mayek Mongolian Myanmar New_Tai_Lue Nko Ogham Ol_Chiki Old_Italic \
    Old_Persian Old_South_Arabian Old_Turkic Oriya Osmanya Phags_Pa Phoenician Rejang Runic \
    Samaritan Saurashtra Shavian Sinhala Sundanese Syloti_Nagri Syriac Tagalog Tagbanwa Tai_Le \
    Tai_Tham Tai_Viet Tamil Telugu Thaana Thai Tibetan Tifinagh Ugaritic Unknown Vai Yi";

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multi_line: bool,
    dot_matches_newline: bool,
}

struct Parser<'a> {
    rest: &'a str,
    flags: Flags,
    group_names: HashSet<&'a str>,
    group_bytes: usize,
    non_ascii_chars: HashSet<char>,
    /// The characters that classes are limited to.
    alphabet: ClassUnicode,
}

/// Parses a pattern for texts whose characters are at most `max_char`. Returns `None` if it is
/// invalid.
pub(super) fn parse(pattern: &str, max_char: char) -> Option<Hir> {
    let alphabet = range('\0', max_char);
    let mut parser = Parser {
        rest: pattern,
        flags: Flags::default(),
        group_names: HashSet::new(),
        group_bytes: 0,
        non_ascii_chars: HashSet::new(),
        alphabet,
    };
    pattern.chars().try_for_each(|next| parser.admit(next).map(drop))?;
    parser.alternation(0).filter(|_| parser.rest.is_empty())
}

fn range(first: char, last: char) -> ClassUnicode {
    ClassUnicode::new([ClassUnicodeRange::new(first, last)])
}

fn class_of(ranges: &str) -> ClassUnicode {
    let pairs = ranges.chars().step_by(2).zip(ranges.chars().skip(1).step_by(2));
    ClassUnicode::new(pairs.map(|(first, last)| ClassUnicodeRange::new(first, last)))
}

fn posix_class(name: &str) -> Option<&'static str> {
    Some(match name {
        "alnum" => "09AZaz",
        "alpha" => LETTERS,
        "ascii" => "\0\x7f",
        "blank" => "\t\t  ",
        "cntrl" => CONTROLS,
        "digit" => DIGITS,
        "graph" => "!~",
        "lower" => "az",
        "print" => " ~",
        "punct" => "!/:@[`{~",
        "space" => "\t\r  ",
        "upper" => "AZ",
        "word" => WORD,
        "xdigit" => "09AFaf",
        _ => return None,
    })
}

fn unicode_property(name: &str) -> Option<&'static str> {
    Some(match name {
        "Any" => ANY,
        "C" | "Cc" => CONTROLS,
        "Common" => "\0@[`{\x7f",
        "L" | "Latin" => LETTERS,
        "Ll" => "az",
        "Lu" => "AZ",
        "N" | "Nd" => DIGITS,
        "P" => "!#%*,/:;?@[]__{{}}",
        "Pc" => "__",
        "Pd" => "--",
        "Pe" => "))]]}}",
        "Po" => r"!#%'**,,./:;?@\\",
        "Ps" => "(([[{{",
        "S" => "$$++<>^^``||~~",
        "Sc" => "$$",
        "Sk" => "^^``",
        "Sm" => "++<>||~~",
        "Z" | "Zs" => "  ",
        _ => return NON_ASCII_PROPERTIES.split(' ').any(|known| known == name).then_some(""),
    })
}

impl<'a> Parser<'a> {
    /// Counts a character toward [`MAX_NON_ASCII_CHARS`].
    fn admit(&mut self, character: char) -> Option<char> {
        self.non_ascii_chars.extend((!character.is_ascii()).then_some(character));
        (self.non_ascii_chars.len() <= MAX_NON_ASCII_CHARS).then_some(character)
    }

    fn next_char(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn skip(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).inspect(|rest| self.rest = rest).is_some()
    }

    /// Takes the text before `end`, and skips `end`.
    fn take_until(&mut self, end: &str) -> Option<&'a str> {
        let (taken, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(taken)
    }

    /// Parses up to a closing parenthesis or the end.
    fn alternation(&mut self, depth: usize) -> Option<Hir> {
        let mut branches = vec![self.sequence(depth)?];
        while self.skip("|") {
            branches.push(self.sequence(depth)?);
        }
        Some(Hir::alternation(branches))
    }

    fn sequence(&mut self, depth: usize) -> Option<Hir> {
        let mut items = Vec::new();
        let mut repeated_len = 0;
        while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
            if let Some((min, max)) = self.repetition() {
                let is_valid = (min..=MAX_REPETITIONS).contains(&max.unwrap_or(min));
                if !is_valid || items.len() == repeated_len {
                    return None;
                }
                self.skip("?"); // Laziness does not change what matches.
                repeated_len = items.len();
                let sub = Box::new(items.pop()?);
                items.push(Hir::repetition(Repetition { min, max, greedy: true, sub }));
            } else if self.skip(r"\Q") {
                let quoted =
                    self.take_until(r"\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
                items.extend(quoted.chars().map(|literal| self.literal(literal)));
            } else if self.skip("(") {
                self.group(depth, &mut items)?;
            } else {
                items.push(self.atom()?);
            }
        }
        Some(Hir::concat(items))
    }

    /// Takes a repetition operator, if there is one. A malformed `{n,m}` is literal text.
    fn repetition(&mut self) -> Option<(u32, Option<u32>)> {
        for (operator, counts) in [("*", (0, None)), ("+", (1, None)), ("?", (0, Some(1)))] {
            if self.skip(operator) {
                return Some(counts);
            }
        }
        let inner = self.rest.strip_prefix('{')?;
        let (counts, rest) =
            inner.split_at(inner.find(|next: char| !next.is_ascii_digit() && next != ',')?);
        let number = |digits: &str| {
            let is_valid =
                digits == "0" || digits.starts_with(|first| ('1'..='9').contains(&first));
            (is_valid && !digits.contains(',')).then(|| digits.parse().unwrap_or(u32::MAX))
        };
        let counts = match counts.split_once(',') {
            None => (number(counts)?, number(counts)),
            Some((min, "")) => (number(min)?, None),
            Some((min, max)) => (number(min)?, Some(number(max)?)),
        };
        self.rest = rest.strip_prefix('}')?;
        Some(counts)
    }

    /// Parses what follows an opening parenthesis: a group, which is added to `items`, or flags.
    fn group(&mut self, depth: usize, items: &mut Vec<Hir>) -> Option<()> {
        let outer_flags = self.flags;
        if self.skip("?P<") || self.skip("?<") {
            let name = self.take_until(">").filter(|name| !name.is_empty())?;
            let is_word = name.bytes().all(|byte| byte == b'_' || byte.is_ascii_alphanumeric());
            (is_word && self.group_names.insert(name)).then_some(())?;
        } else if self.skip("?") {
            self.flags()?;
            if self.skip(")") {
                return Some(());
            }
            self.skip(":").then_some(())?;
        }
        (depth < MAX_DEPTH).then_some(())?;
        let start_len = self.rest.len();
        items.push(self.alternation(depth + 1)?);
        self.group_bytes += start_len - self.rest.len();
        (self.group_bytes <= MAX_GROUP_BYTES).then_some(())?;
        self.flags = outer_flags;
        self.skip(")").then_some(())
    }

    fn flags(&mut self) -> Option<()> {
        let mut is_set = true;
        while !self.rest.starts_with([':', ')']) {
            match self.next_char()? {
                'i' => self.flags.ignores_case = is_set,
                'm' => self.flags.is_multi_line = is_set,
                's' => self.flags.dot_matches_newline = is_set,
                'U' => {}
                '-' if is_set && !self.rest.starts_with([':', ')']) => is_set = false,
                _ => return None,
            }
        }
        Some(())
    }

    fn atom(&mut self) -> Option<Hir> {
        let Flags { is_multi_line, dot_matches_newline, .. } = self.flags;
        let assertions = [
            ("^", if is_multi_line { Look::StartLF } else { Look::Start }),
            ("$", if is_multi_line { Look::EndLF } else { Look::End }),
            (r"\A", Look::Start),
            (r"\z", Look::End),
            (r"\b", Look::WordAscii),
            (r"\B", Look::WordAsciiNegate),
        ];
        if let Some((_, look)) = assertions.into_iter().find(|(text, _)| self.skip(text)) {
            return Some(Hir::look(look));
        }
        let mut class = if self.skip(".") {
            class_of(if dot_matches_newline { ANY } else { "\0\t\x0b\u{10ffff}" })
        } else if self.skip("[") {
            self.bracketed_class()?
        } else if self.is_at_class_escape() {
            self.class_escape()?
        } else {
            let literal = self.character()?;
            return Some(self.literal(literal));
        };
        class.intersect(&self.alphabet);
        Some(Hir::class(Class::Unicode(class)))
    }

    fn literal(&self, literal: char) -> Hir {
        Hir::class(Class::Unicode(self.fold_and_negate(range(literal, literal), false)))
    }

    fn fold_and_negate(&self, mut class: ClassUnicode, is_negated: bool) -> ClassUnicode {
        if self.flags.ignores_case {
            let mut letters = class_of(LETTERS);
            letters.intersect(&class);
            let other_case = |letter| char::from(u8::try_from(letter).unwrap_or(0) ^ 0x20);
            for letters in letters.iter() {
                class.union(&range(other_case(letters.start()), other_case(letters.end())));
            }
        }
        if is_negated {
            class.negate();
        }
        class
    }

    /// Parses what follows an opening bracket.
    fn bracketed_class(&mut self) -> Option<ClassUnicode> {
        let is_negated = self.skip("^");
        let mut ranges = Vec::new();
        loop {
            if self.rest.starts_with("[:") && self.rest[1..].contains(":]") {
                let name = self.take_until(":]")?.strip_prefix("[:")?;
                let class = class_of(posix_class(name.strip_prefix('^').unwrap_or(name))?);
                ranges.extend(self.fold_and_negate(class, name.starts_with('^')).iter());
            } else if self.is_at_class_escape() {
                ranges.extend(self.class_escape()?.iter());
            } else {
                let first = self.character()?;
                let is_range = !self.rest.starts_with("-]") && self.skip("-");
                let last = if is_range { self.character()? } else { first };
                ranges.push((first <= last).then(|| ClassUnicodeRange::new(first, last))?);
            }
            if self.skip("]") {
                return Some(self.fold_and_negate(ClassUnicode::new(ranges), is_negated));
            }
        }
    }

    fn is_at_class_escape(&self) -> bool {
        let escaped = self.rest.strip_prefix('\\');
        escaped.is_some_and(|rest| rest.starts_with(['d', 'D', 's', 'S', 'w', 'W', 'p', 'P']))
    }

    fn class_escape(&mut self) -> Option<ClassUnicode> {
        self.skip("\\");
        let letter = self.next_char()?;
        let mut is_negated = letter.is_ascii_uppercase();
        let ranges = match letter.to_ascii_lowercase() {
            'd' => DIGITS,
            's' => "\t\n\x0c\r  ",
            'w' => WORD,
            _ if self.skip("{") => {
                is_negated ^= self.skip("^");
                unicode_property(self.take_until("}")?)?
            }
            _ => unicode_property(self.next_char()?.encode_utf8(&mut [0; 4]))?,
        };
        Some(self.fold_and_negate(class_of(ranges), is_negated))
    }

    /// Parses a character, which may be escaped.
    fn character(&mut self) -> Option<char> {
        if !self.skip("\\") {
            return self.next_char();
        }
        let octal_len =
            self.rest.bytes().take(3).take_while(|byte| (b'0'..=b'7').contains(byte)).count();
        if octal_len > 1 || self.rest.starts_with('0') {
            return self.character_code(octal_len, 8);
        }
        Some(match self.next_char()? {
            'x' if self.skip("{") => {
                self.character_code(self.rest.find('}')?, 16).filter(|_| self.skip("}"))?
            }
            'x' => self.character_code(2, 16)?,
            'a' => '\x07',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            other if other.is_ascii_alphanumeric() => return None,
            other => other,
        })
    }

    fn character_code(&mut self, len: usize, radix: u32) -> Option<char> {
        let (digits, rest) =
            self.rest.split_at_checked(len).filter(|_| !self.rest.starts_with('+'))?;
        self.rest = rest;
        self.admit(char::from_u32(u32::from_str_radix(digits, radix).ok()?)?)
    }
}
