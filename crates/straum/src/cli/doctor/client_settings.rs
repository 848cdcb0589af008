//! The settings of a client, as Java's programs read them from a file of properties.

use std::collections::HashMap;
use std::path::Path;
use std::str::Chars;
use std::{fs, iter};

use crate::metadata::secret::Secret;

/// The settings that say how a client connects and logs in, by Kafka's names.
#[derive(Debug, Default)]
pub(super) struct ClientSettings(HashMap<String, Secret>);

/// The character behind a backslash, or the one that it stands for.
fn unescaped(text: &mut Chars<'_>) -> Option<char> {
    match text.next()? {
        't' => Some('\t'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        'u' => char::from_u32(u32::from_str_radix(&text.take(4).collect::<String>(), 16).ok()?),
        other => Some(other),
    }
}

/// Text without its backslashes up to a character without one at which it ends. Returns what is behind that.
fn take_until(text: &str, is_end: impl Fn(char) -> bool) -> (String, &str) {
    let (mut taken, mut rest) = (String::new(), text.chars());
    while let Some(letter) = rest.next() {
        match letter {
            '\\' => taken.extend(unescaped(&mut rest)),
            letter if is_end(letter) => break,
            letter => taken.push(letter),
        }
    }
    (taken, rest.as_str())
}

/// The options in `sasl.jaas.config`: a class, `required`, then `name="value"` until a semicolon.
fn jaas_options(config: &str) -> HashMap<String, String> {
    let mut rest = config.split_once(char::is_whitespace).map_or("", |(_, rest)| rest);
    let options = iter::from_fn(|| {
        let (name, value) = rest.split_once('=')?;
        let name = name.split_whitespace().next_back()?.to_owned();
        let value = value.trim_start();
        let (value, behind) = match value.strip_prefix('"') {
            Some(quoted) => take_until(quoted, |letter| letter == '"'),
            None => take_until(value, |letter| letter.is_whitespace() || letter == ';'),
        };
        rest = behind;
        Some((name, value))
    });
    options.collect()
}

impl ClientSettings {
    /// Reads a file.
    ///
    /// # Errors
    /// A sentence with the file's name.
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let bytes = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        // As Java does: each byte is a letter of Latin-1.
        Ok(Self::parse(&bytes.iter().copied().map(char::from).collect::<String>()))
    }

    fn parse(text: &str) -> Self {
        let mut settings = HashMap::new();
        let mut lines = text.lines().map(str::trim_start);
        while let Some(line) = lines.next() {
            if line.is_empty() || line.starts_with(['#', '!']) {
                continue;
            }
            let mut line = line.to_owned();
            while line.chars().rev().take_while(|letter| *letter == '\\').count() % 2 == 1 {
                line.pop();
                let Some(next) = lines.next() else { break };
                line.push_str(next);
            }
            let is_end = |letter: char| letter.is_whitespace() || letter == '=' || letter == ':';
            let (name, rest) = take_until(&line, is_end);
            let is_after_space = line[..line.len() - rest.len()].ends_with(char::is_whitespace);
            let value = rest.trim_start();
            let separated = value.strip_prefix(['=', ':']).filter(|_| is_after_space);
            let (value, _) = take_until(separated.unwrap_or(value).trim_start(), |_| false);
            settings.insert(name, value.as_bytes().into());
        }
        Self(settings)
    }

    /// The value of a setting; `None` if it is empty or not there.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let value = str::from_utf8(self.0.get(name)?).ok()?.trim();
        (!value.is_empty()).then_some(value)
    }

    /// The protocol of the listener, such as `SASL_SSL`.
    pub(super) fn protocol(&self) -> String {
        self.get("security.protocol").unwrap_or("PLAINTEXT").to_uppercase()
    }

    /// An option of the login, such as `username`.
    pub(super) fn login_option(&self, name: &str) -> Option<String> {
        jaas_options(self.get("sasl.jaas.config")?).remove(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_as_java_reads_them() {
        let settings = ClientSettings::parse(
            "# comment\n  security.protocol = sasl_ssl\nsasl.mechanism:PLAIN\nssl.truststore.location=C\\:\\\\ca.pem\n\
             empty=\nsasl.jaas.config=org.apache.Plain required \\\n   username=\"a\\\\\"b\" password=\"p=;\\u00e9 \" \\\n  other=x;\n",
        );
        assert_eq!(settings.protocol(), "SASL_SSL");
        assert_eq!(settings.get("sasl.mechanism"), Some("PLAIN"));
        assert_eq!(settings.get("ssl.truststore.location"), Some("C:\\ca.pem"));
        assert!(settings.get("empty").is_none());
        let options =
            ["username", "password", "other", "none"].map(|name| settings.login_option(name));
        assert_eq!(options.map(Option::unwrap_or_default), ["a\"b", "p=;é ", "x", ""]);
        assert!(!format!("{settings:?}").contains("p=;"));
    }
}
