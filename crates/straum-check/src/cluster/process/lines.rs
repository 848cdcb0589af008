//! Splits a byte stream into lines.

/// An incremental line splitter that buffers the incomplete last line.
#[derive(Debug)]
pub(super) struct LineSplitter {
    partial: Vec<u8>,
    /// The maximum line length. Longer lines are split.
    max_line_bytes: usize,
}

impl LineSplitter {
    pub(super) fn new(max_line_bytes: usize) -> Self {
        Self { partial: Vec::new(), max_line_bytes }
    }

    /// Consumes `bytes` and calls `emit` with each complete line, without its newline.
    pub(super) fn feed(&mut self, mut bytes: &[u8], mut emit: impl FnMut(Vec<u8>)) {
        while let Some(end) = memchr::memchr(b'\n', bytes) {
            self.extend(&bytes[..end], &mut emit);
            emit(std::mem::take(&mut self.partial));
            bytes = &bytes[end + 1..];
        }
        self.extend(bytes, &mut emit);
    }

    fn extend(&mut self, mut bytes: &[u8], emit: &mut impl FnMut(Vec<u8>)) {
        while self.partial.len() + bytes.len() > self.max_line_bytes {
            let (head, rest) = bytes.split_at(self.max_line_bytes - self.partial.len());
            self.partial.extend_from_slice(head);
            emit(std::mem::take(&mut self.partial));
            bytes = rest;
        }
        self.partial.extend_from_slice(bytes);
    }

    /// Returns the unterminated last line, if any, at the end of the stream.
    pub(super) fn finish(&mut self) -> Option<Vec<u8>> {
        if self.partial.is_empty() { None } else { Some(std::mem::take(&mut self.partial)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(max_line_bytes: usize, chunks: &[&str]) -> Vec<String> {
        let mut splitter = LineSplitter::new(max_line_bytes);
        let mut output = Vec::new();
        for chunk in chunks {
            splitter.feed(chunk.as_bytes(), |line| output.push(line));
        }
        output.extend(splitter.finish());
        output.into_iter().map(|line| String::from_utf8(line).unwrap()).collect()
    }

    #[test]
    fn lines_do_not_depend_on_chunk_boundaries() {
        let lines = ["one", "", "two", "rest"];
        assert_eq!(split(10, &["one\n\ntwo\nrest"]), lines);
        assert_eq!(split(10, &["o", "ne", "\n", "\nt", "wo\nre", "st"]), lines);
        assert!(split(10, &[]).is_empty());
    }

    #[test]
    fn overlong_line_is_split() {
        assert_eq!(split(4, &["abcd\n"]), ["abcd"]);
        assert_eq!(split(4, &["abcdefghij\nk\n"]), ["abcd", "efgh", "ij", "k"]);
        assert_eq!(split(4, &["abc", "def", "\n"]), ["abcd", "ef"]);
    }
}
