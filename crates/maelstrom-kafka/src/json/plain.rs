//! A fast scanner for plain JSON, which has no whitespace, escapes or fractions. Nearly all lines
//! are plain. The scanner never guesses: it leaves everything else to `serde_json`.

#![expect(clippy::inline_always, reason = "a call costs more than scanning a short value")]

/// The maximum nesting depth of a value.
const MAX_DEPTH: u32 = 8;

/// A cursor over text without backslashes or control characters, so every string ends at the next
/// quote.
///
/// Each method consumes a prefix and returns the rest, or `None` if the input is not plain. The
/// type is passed by value so that it stays in CPU registers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlainJsonScanner<'a> {
    remaining: &'a [u8],
}

impl<'a> PlainJsonScanner<'a> {
    /// Returns `None` if `text` contains a backslash or a control character, or is not UTF-8.
    pub(crate) fn new(text: &'a [u8]) -> Option<Self> {
        let is_special = |byte: u8| byte < 0x20 || byte == b'\\';
        let is_plain_utf8 = || !any_byte(text, is_special) && std::str::from_utf8(text).is_ok();
        let is_plain_ascii = !any_byte(text, |byte| is_special(byte) || !byte.is_ascii());
        (is_plain_ascii || is_plain_utf8()).then_some(Self { remaining: text })
    }

    /// Returns the number of remaining bytes.
    pub(super) fn remaining_len(self) -> usize {
        self.remaining.len()
    }

    pub(super) fn starts_with(self, prefix: &[u8]) -> bool {
        let Some(start) = self.remaining.get(..prefix.len()) else { return false };
        // Most prefixes are short enough that calling `memcmp` would cost more than comparing.
        match prefix.len() {
            4..8 => have_same_ends::<4>(start, prefix),
            8..=16 => have_same_ends::<8>(start, prefix),
            _ => start == prefix,
        }
    }

    pub(super) fn skip_bytes(self, count: usize) -> Option<Self> {
        self.remaining.get(count..).map(|remaining| Self { remaining })
    }

    /// Returns `None` if any input remains.
    pub(crate) fn expect_end(self) -> Option<()> {
        self.remaining.is_empty().then_some(())
    }

    /// Scans an object. `scan_value` receives each field name and the input at its value, and must
    /// consume the value.
    pub(crate) fn scan_object(
        self,
        mut scan_value: impl FnMut(&'a [u8], Self) -> Option<Self>,
    ) -> Option<Self> {
        let mut rest = self.expect_byte(b'{')?;
        if let Some(rest) = rest.expect_byte(b'}') {
            return Some(rest);
        }
        loop {
            let (name, after_name) = rest.scan_string()?;
            let after_value = scan_value(name, after_name.expect_byte(b':')?)?;
            match after_value.next_byte()? {
                (b',', next) => rest = next,
                (b'}', rest) => return Some(rest),
                _ => return None,
            }
        }
    }

    /// Scans any value and returns its text.
    #[inline(always)]
    pub(super) fn scan_value(self) -> Option<(&'a [u8], Self)> {
        let rest = self.skip_scalar().or_else(|| self.skip_nested(0))?;
        let value_bytes = self.remaining_len() - rest.remaining_len();
        Some((self.remaining.get(..value_bytes)?, rest))
    }

    fn skip_value(self, depth: u32) -> Option<Self> {
        self.skip_scalar().or_else(|| self.skip_nested(depth))
    }

    #[inline(always)]
    fn skip_scalar(self) -> Option<Self> {
        let (_, rest) = match self.remaining.first()? {
            b'"' => self.scan_string()?,
            b'-' | b'0'..=b'9' => self.scan_integer()?,
            _ => return None,
        };
        Some(rest)
    }

    fn skip_nested(self, depth: u32) -> Option<Self> {
        match self.remaining.first()? {
            b'{' if depth < MAX_DEPTH => self.scan_object(|_, value| value.skip_value(depth + 1)),
            b'[' if depth < MAX_DEPTH => self.skip_array(depth),
            _ => None,
        }
    }

    fn skip_array(self, depth: u32) -> Option<Self> {
        let mut rest = self.expect_byte(b'[')?;
        if let Some(rest) = rest.expect_byte(b']') {
            return Some(rest);
        }
        loop {
            match rest.skip_value(depth + 1)?.next_byte()? {
                (b',', next) => rest = next,
                (b']', rest) => return Some(rest),
                _ => return None,
            }
        }
    }

    /// Scans a string and returns the text between the quotes.
    #[inline(always)]
    fn scan_string(self) -> Option<(&'a [u8], Self)> {
        let text = self.expect_byte(b'"')?.remaining;
        let end = find_quote(text)?;
        Some((text.get(..end)?, Self { remaining: text.get(end + 1..)? }))
    }

    /// Scans an integer of any size and returns its text.
    #[inline(always)]
    pub(crate) fn scan_integer(self) -> Option<(&'a [u8], Self)> {
        let digits = self.remaining.strip_prefix(b"-").unwrap_or(self.remaining);
        let count = digits.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let sign_bytes = self.remaining.len() - digits.len();
        let (integer, rest) = self.remaining.split_at_checked(sign_bytes + count)?;
        // Reject leading zeros, and -0, which `serde_json` parses as a float.
        if count == 0 || (integer.len() > 1 && digits[0] == b'0') {
            return None;
        }
        Some((integer, Self { remaining: rest }))
    }

    fn next_byte(self) -> Option<(u8, Self)> {
        let (&byte, rest) = self.remaining.split_first()?;
        Some((byte, Self { remaining: rest }))
    }

    fn expect_byte(self, byte: u8) -> Option<Self> {
        self.remaining.strip_prefix(&[byte]).map(|remaining| Self { remaining })
    }
}

/// Compares the first `N` and the last `N` bytes of two slices of equal length. That covers every
/// byte, because the length is between `N` and `2 * N`.
fn have_same_ends<const N: usize>(a: &[u8], b: &[u8]) -> bool {
    debug_assert!(a.len() == b.len() && (N..=2 * N).contains(&a.len()));
    a.first_chunk::<N>() == b.first_chunk() && a.last_chunk::<N>() == b.last_chunk()
}

/// Returns whether any byte passes `test`. Each block of 16 bytes is one vector operation, and the
/// last block overlaps the previous block.
fn any_byte(bytes: &[u8], test: impl Fn(u8) -> bool) -> bool {
    let Some(last) = bytes.last_chunk::<16>() else { return bytes.iter().any(|&byte| test(byte)) };
    let test_block = |block: &[u8; 16]| block.iter().fold(false, |found, &byte| found | test(byte));
    let (blocks, _) = bytes.as_chunks();
    blocks.iter().any(test_block) || test_block(last)
}

/// Finds the first quote. The first eight bytes are tested as one word, because most strings are
/// shorter than that.
#[inline(always)]
fn find_quote(bytes: &[u8]) -> Option<usize> {
    let Some(word) = bytes.first_chunk() else {
        return bytes.iter().position(|&byte| byte == b'"');
    };
    // The XOR turns each quote into a zero byte.
    let quotes = zero_byte_mask(u64::from_le_bytes(*word) ^ (ONES * u64::from(b'"')));
    if quotes != 0 {
        return Some((quotes.trailing_zeros() / u8::BITS) as usize);
    }
    Some(word.len() + memchr::memchr(b'"', &bytes[word.len()..])?)
}

/// A word in which every byte is 1.
const ONES: u64 = 0x0101_0101_0101_0101;

/// Sets the high bit of the lowest zero byte. Higher bits are unspecified.
fn zero_byte_mask(bytes: u64) -> u64 {
    bytes.wrapping_sub(ONES) & !bytes & (ONES << 7)
}

#[cfg(test)]
mod tests {
    use serde_json::value::RawValue;

    use super::*;

    fn scan_complete_value(text: &str) -> Option<&str> {
        let (value, rest) = PlainJsonScanner::new(text.as_bytes())?.scan_value()?;
        rest.expect_end()?;
        std::str::from_utf8(value).ok()
    }

    #[test]
    fn plain_values_are_accepted() {
        let long = format!("\"{}é\"", "x".repeat(100));
        for text in ["0", "-17", "\"\"", "\"é\"", "{}", "[]", r#"{"a":[1,{"b":"c"}],"d":2}"#, &long]
        {
            assert_eq!(scan_complete_value(text), Some(text));
        }
    }

    #[test]
    fn non_plain_values_are_declined() {
        let long = format!("\"{}\u{1}\"", "x".repeat(100));
        let deep = format!("{}{}", "[".repeat(9), "]".repeat(9));
        let texts = [
            "",
            " 1",
            "1 ",
            "1.5",
            "1e3",
            "-",
            "01",
            "-01",
            "-0",
            "+1",
            "true",
            "null",
            "\"",
            "\"a",
            "\"\\n\"",
            "\"\t\"",
            "{",
            "[",
            "{1:2}",
            "{\"a\"}",
            "{\"a\":}",
            "{\"a\":1,}",
            "[1,]",
            "[,1]",
            "[1 ]",
            "{\"a\": 1}",
            "1,2",
            &long,
            &deep,
        ];
        for text in texts {
            assert_eq!(scan_complete_value(text), None, "{text}");
        }
    }

    #[test]
    fn strings_of_any_length_end_at_their_quote() {
        for length in 0..50 {
            let string = format!("\"{}\"", "x".repeat(length));
            assert_eq!(scan_complete_value(&string), Some(&*string));
            assert_eq!(scan_complete_value(&string[..=length]), None);
            for special in ['\\', '\u{0}', '\u{1f}'] {
                assert_eq!(
                    scan_complete_value(&format!("\"{}{special}x\"", "x".repeat(length))),
                    None
                );
            }
        }
    }

    /// Exhaustively tests all short sequences of JSON tokens.
    #[test]
    fn scanner_accepts_only_valid_json() {
        const TOKENS: [&str; 10] = ["{", "}", "[", "]", ",", ":", "\"a\"", "1", "-", "0"];
        let mut texts = vec![String::new()];
        for _ in 0..5 {
            texts =
                texts.iter().flat_map(|text| TOKENS.map(|part| format!("{text}{part}"))).collect();
            for text in texts.iter().filter(|text| scan_complete_value(text).is_some()) {
                assert!(serde_json::from_str::<&RawValue>(text).is_ok(), "{text}");
            }
        }
    }
}
