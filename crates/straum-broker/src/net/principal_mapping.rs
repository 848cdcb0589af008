//! `ssl.principal.mapping.rules` (KIP-371): derives a user name from a certificate's subject.

use std::str::FromStr;

use regex::bytes::{Captures, Regex, RegexBuilder};

/// The rules, in order. The default is `DEFAULT`: the user name is the subject.
#[derive(Clone, Debug)]
pub struct PrincipalMapping(Vec<Rule>);

#[derive(Clone, Debug)]
enum Rule {
    Default,
    Replace {
        /// The pattern, anchored at both ends.
        whole: Regex,
        pattern: Regex,
        replacement: Vec<Piece>,
        convert_case: fn(&str) -> String,
    },
}

/// A part of a replacement.
#[derive(Clone, Debug)]
enum Piece {
    Literal(char),
    Group(usize),
}

/// The reason why the rules are invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRule {
    /// A rule has the wrong form. Holds the text from that rule on.
    #[error(
        "expected DEFAULT or RULE:PATTERN/REPLACEMENT/[L|U], separated by commas, but found '{0}'"
    )]
    Syntax(String),
    /// A pattern is invalid, or uses lookaround or a backreference.
    #[error(transparent)]
    Pattern(#[from] regex::Error),
    /// A replacement has a `$` that names no group.
    #[error("'$' in the replacement '{0}' is not followed by a group; write '\\$' for the sign")]
    Replacement(String),
}

impl Default for PrincipalMapping {
    fn default() -> Self {
        Self(vec![Rule::Default])
    }
}

/// Splits at the first `/` that is not escaped.
fn split_at_slash(text: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    text.split_once(|character| {
        let is_separator = character == '/' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_separator
    })
}

/// Parses the rule at the start of `text`, and returns it with the remaining text.
fn parse_rule(text: &str) -> Result<(Rule, &str), InvalidRule> {
    if let Some(rest) = text.strip_prefix("DEFAULT") {
        return Ok((Rule::Default, rest));
    }
    let syntax = || InvalidRule::Syntax(text.to_owned());
    let (source, rest) = text.strip_prefix("RULE:").and_then(split_at_slash).ok_or_else(syntax)?;
    let (replacement, rest) = split_at_slash(rest).ok_or_else(syntax)?;
    let (convert_case, rest): (fn(&str) -> String, _) = match rest.split_at_checked(1) {
        Some(("L", rest)) => (str::to_lowercase, rest),
        Some(("U", rest)) => (str::to_uppercase, rest),
        _ => (str::to_owned, rest),
    };
    // As in Java, `\w` and its like match only ASCII.
    let compile = |pattern: &str| RegexBuilder::new(pattern).unicode(false).build();

    let pattern = compile(source)?;
    let whole = compile(&format!("^(?:{source})$"))?;
    let replacement = parse_replacement(replacement, &pattern)
        .ok_or_else(|| InvalidRule::Replacement(replacement.to_owned()))?;
    Ok((Rule::Replace { whole, pattern, replacement, convert_case }, rest))
}

/// Parses a replacement in Java's syntax, where `$1_a` is group 1 followed by `_a`. As in Kafka,
/// the number of a group that does not exist is literal text.
fn parse_replacement(text: &str, pattern: &Regex) -> Option<Vec<Piece>> {
    let mut pieces = Vec::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let rest = characters.as_str();
        pieces.push(match character {
            '\\' => Piece::Literal(characters.next()?),
            '$' if rest.starts_with('{') => {
                let (name, rest) = rest[1..].split_once('}')?;
                characters = rest.chars();
                Piece::Group(pattern.capture_names().position(|group| group == Some(name))?)
            }
            '$' => {
                let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
                let group = |length: usize| {
                    let index = rest[..length].parse().ok()?;
                    (index < pattern.captures_len()).then_some((index, length))
                };
                match (1..=digits).rev().find_map(group) {
                    Some((index, length)) => {
                        characters = rest[length..].chars();
                        Piece::Group(index)
                    }
                    None if digits > 0 => Piece::Literal('$'),
                    None => return None,
                }
            }
            character => Piece::Literal(character),
        });
    }
    Some(pieces)
}

impl FromStr for PrincipalMapping {
    type Err = InvalidRule;

    fn from_str(mut text: &str) -> Result<Self, InvalidRule> {
        let mut rules = Vec::new();
        loop {
            text = text.trim_start_matches(|character: char| {
                character == ',' || character.is_whitespace()
            });
            if text.is_empty() && !rules.is_empty() {
                return Ok(Self(rules));
            }
            let (rule, rest) = parse_rule(text)?;
            if rest.trim_start().chars().next().is_some_and(|next| next != ',') {
                return Err(InvalidRule::Syntax(text.to_owned()));
            }
            rules.push(rule);
            text = rest;
        }
    }
}

fn expand(replacement: &[Piece], captures: &Captures<'_>, output: &mut Vec<u8>) {
    for piece in replacement {
        match piece {
            Piece::Literal(character) => output.extend(character.encode_utf8(&mut [0; 4]).bytes()),
            Piece::Group(index) => {
                output.extend(captures.get(*index).map_or(&[][..], |group| group.as_bytes()));
            }
        }
    }
}

impl Rule {
    fn apply(&self, subject: &str) -> Option<String> {
        let Self::Replace { whole, pattern, replacement, convert_case } = self else {
            return Some(subject.to_owned());
        };
        let subject = subject.as_bytes();
        if !whole.is_match(subject) {
            return None;
        }
        // This is Java's `replaceAll`, so that the name matches the ACLs that were written for
        // Kafka. Unlike the `regex` crate, Java also replaces an empty match right after a match.
        let mut name = Vec::new();
        let mut copied = 0;
        let mut start = 0;
        while start <= subject.len()
            && let Some(captures) = pattern.captures_at(subject, start)
        {
            let found = captures.get_match();
            name.extend(&subject[copied..found.start()]);
            expand(replacement, &captures, &mut name);
            copied = found.end();
            start = found.end() + usize::from(found.is_empty());
        }
        name.extend(&subject[copied..]);
        Some(convert_case(&String::from_utf8_lossy(&name)))
    }
}

impl PrincipalMapping {
    /// Returns the user name that the first matching rule gives to a subject in RFC 2253 form, or
    /// `None` if no rule matches.
    pub fn user_name(&self, subject: &str) -> Option<String> {
        self.0.iter().find_map(|rule| rule.apply(subject))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected names are those of `SslPrincipalMapper` in Kafka 4.4.
    #[test]
    fn rules_give_the_same_names_as_in_kafka() {
        let subject = "CN=Jörg/x,OU=Ops,O=acme";
        for (rules, expected) in [
            ("DEFAULT", Some(subject)),
            ("RULE:^CN=(.*?),OU=Ops.*$/$1/,DEFAULT", Some("Jörg/x")),
            (" RULE:^CN=(a),.*$/$1/ ,\n DEFAULT ,", Some(subject)),
            ("RULE:^CN=(a),.*$/$1/", None),
            ("RULE:OU=(Ops)/$1/", None),
            ("RULE:^CN=(.*?),OU=(.*?),O=(.*?)$/$1@$2/L", Some("jörg/x@ops")),
            (r"RULE:^.*[Oo][Uu]=([a-zA-Z0-9.]*).*$/$1_a\/b/U", Some("OPS_A/B")),
            (r"RULE:^CN=([^,]+)\/(\w),.*/$21$4\$/", Some("x1$4$")),
            ("RULE:.*OU=(?<unit>[^,]*),.*/${unit},b/", Some("Ops,b")),
            ("RULE:CN=(.*?)/$1/", Some("Jörg/x,OU=Ops,O=acme")),
            ("RULE:.*/a/", Some("aa")),
            ("RULE:(?i)^cn=.*$//", Some("")),
        ] {
            let mapping: PrincipalMapping = rules.parse().unwrap();
            assert_eq!(mapping.user_name(subject).as_deref(), expected, "{rules}");
        }
    }

    #[test]
    fn malformed_rules_are_rejected() {
        let malformed = ["", "default", "DEFAULTS", "RULE:a/b", "RULE:a/b/LU", "RULE:(/b/"];
        for rules in malformed.into_iter().chain(["RULE:a/$/", "RULE:a/${b}/", "RULE:(?=a)a/b/"]) {
            assert!(rules.parse::<PrincipalMapping>().is_err(), "{rules}");
        }
    }
}
