//! Parses a Kafka client's configuration from a Java properties file.

use std::collections::HashMap;
use std::path::Path;
use std::str::Chars;
use std::{fs, io, iter};

use straum_protocol::secret::Secret;

/// A client's properties, such as `security.protocol`. Any value may be a password.
#[derive(Debug, Default)]
pub struct ClientProperties(HashMap<String, Secret>);

/// Decodes the escape sequence that follows a backslash.
fn unescape(text: &mut Chars<'_>) -> Option<char> {
    match text.next()? {
        't' => Some('\t'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        'u' => char::from_u32(u32::from_str_radix(&text.take(4).collect::<String>(), 16).ok()?),
        other => Some(other),
    }
}

/// Splits `text` at the first unescaped delimiter. Returns the unescaped part before it, and the
/// rest after it.
fn take_until(text: &str, is_delimiter: impl Fn(char) -> bool) -> (String, &str) {
    let mut taken = String::new();
    let mut rest = text.chars();
    while let Some(character) = rest.next() {
        match character {
            '\\' => taken.extend(unescape(&mut rest)),
            character if is_delimiter(character) => break,
            character => taken.push(character),
        }
    }
    (taken, rest.as_str())
}

/// Returns whether a line ends with an unescaped backslash, which joins it to the next line.
fn is_continued(line: &str) -> bool {
    let backslashes = line.chars().rev().take_while(|character| *character == '\\');
    backslashes.count() % 2 == 1
}

/// Parses `sasl.jaas.config`, which has the form `class required name="value" ...;`.
fn parse_jaas_options(config: &str) -> HashMap<String, String> {
    let mut rest = config.split_once(char::is_whitespace).map_or("", |(_, rest)| rest);
    let options = iter::from_fn(|| {
        let (name, value) = rest.split_once('=')?;
        let name = name.split_whitespace().next_back()?.to_owned();
        let value = value.trim_start();
        let (value, after) = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => take_until(&value[1..], |character| character == quote),
            _ => take_until(value, |character| character.is_whitespace() || character == ';'),
        };
        rest = after;
        Some((name, value))
    });
    options.collect()
}

impl ClientProperties {
    /// Reads a Java client's properties file.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read(path: &Path) -> io::Result<Self> {
        let bytes = fs::read(path)?;
        // Java reads properties files as ISO 8859-1.
        Ok(Self::parse(&bytes.iter().copied().map(char::from).collect::<String>()))
    }

    fn parse(text: &str) -> Self {
        let mut properties = HashMap::new();
        let mut lines = text.lines().map(str::trim_start);
        while let Some(line) = lines.next() {
            if line.is_empty() || line.starts_with(['#', '!']) {
                continue;
            }
            let mut line = line.to_owned();
            while is_continued(&line) {
                line.pop();
                let Some(next) = lines.next() else { break };
                line.push_str(next);
            }

            let is_delimiter =
                |character: char| character.is_whitespace() || character == '=' || character == ':';
            let (name, rest) = take_until(&line, is_delimiter);
            // If the name ended at a space, a separator may still follow, as in `name = value`.
            let is_after_space = line[..line.len() - rest.len()].ends_with(char::is_whitespace);
            let value = rest.trim_start();
            let separated = value.strip_prefix(['=', ':']).filter(|_| is_after_space);
            let (value, _) = take_until(separated.unwrap_or(value).trim_start(), |_| false);
            properties.insert(name, value.as_bytes().into());
        }
        Self(properties)
    }

    /// Returns the value of a property, or `None` if it is missing or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        let value = str::from_utf8(self.0.get(name)?).ok()?.trim();
        (!value.is_empty()).then_some(value)
    }

    /// Returns whether a property is present with an empty value, which switches some features off.
    pub fn is_empty(&self, name: &str) -> bool {
        self.0.contains_key(name) && self.get(name).is_none()
    }

    /// Returns an option of `sasl.jaas.config`, such as `username`.
    pub fn jaas_option(&self, name: &str) -> Option<String> {
        parse_jaas_options(self.get("sasl.jaas.config")?).remove(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_matches_java_properties() {
        let properties = ClientProperties::parse(
            "# comment\n  security.protocol = sasl_ssl\nsasl.mechanism:PLAIN\n\
             ssl.truststore.location=C\\:\\\\ca.pem\n\
             empty=\nsasl.jaas.config=org.apache.Plain required \\\n   \
             username=\"a\\\\\"b\" password=\"p=;\\u00e9 \" \\\n  other=x single='y z';\n",
        );
        assert_eq!(properties.get("security.protocol"), Some("sasl_ssl"));
        assert_eq!(properties.get("sasl.mechanism"), Some("PLAIN"));
        assert_eq!(properties.get("ssl.truststore.location"), Some("C:\\ca.pem"));
        assert!(properties.is_empty("empty") && !properties.is_empty("missing"));
        let options = ["username", "password", "other", "single", "none"]
            .map(|name| properties.jaas_option(name));
        assert_eq!(options.map(Option::unwrap_or_default), ["a\"b", "p=;é ", "x", "y z", ""]);
        assert!(!format!("{properties:?}").contains("p=;"));
    }
}
