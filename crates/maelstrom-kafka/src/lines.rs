//! Splits a byte stream into lines. It does not parse them, and never buffers an oversized line in
//! full.

use std::io::{self, Read};

/// The maximum length of a line, in bytes, excluding the newline (16 MiB).
pub const MAX_LINE_BYTES: usize = 16 * 1024 * 1024;

/// The buffer space for one read, in bytes, which is as much as a pipe can hold. Unused pages are
/// never touched.
const READ_BYTES: usize = 1024 * 1024;

/// The maximum size of a buffer that is retained once it is empty, in bytes. Long lines grow the
/// buffer beyond this.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;

/// An input buffer that yields one line at a time.
#[derive(Debug)]
pub struct LineBuffer {
    bytes: Vec<u8>,
    /// Invariant: `start <= scanned <= end <= bytes.len()`. `start..end` is unconsumed, and
    /// `start..scanned` contains no newline.
    start: usize,
    scanned: usize,
    end: usize,
    /// The number of bytes discarded from the current line because it is too long.
    discarded_bytes: u64,
    /// Whether the input has ended.
    has_ended: bool,
}

/// A line, without its newline.
#[derive(Debug, PartialEq, Eq)]
pub enum Line<'a> {
    /// A complete line.
    Complete(&'a [u8]),
    /// A line that was longer than [`MAX_LINE_BYTES`] and was discarded.
    TooLong {
        /// Its length in bytes.
        size_bytes: u64,
    },
}

impl Default for LineBuffer {
    fn default() -> Self {
        Self {
            bytes: vec![0; READ_BYTES],
            start: 0,
            scanned: 0,
            end: 0,
            discarded_bytes: 0,
            has_ended: false,
        }
    }
}

impl LineBuffer {
    /// Reads once from `input` and returns the number of bytes read, or 0 at the end of input. Call
    /// this only after [`next_line`](Self::next_line) has returned `None`.
    ///
    /// # Errors
    /// Any error from `input`.
    pub fn fill(&mut self, input: &mut impl Read) -> io::Result<usize> {
        self.reserve_read_space();
        let count = input.read(&mut self.bytes[self.end..])?;
        self.end += count;
        self.has_ended = count == 0;
        self.assert_invariants();
        Ok(count)
    }

    /// Returns the next complete line. At the end of input, the last line needs no newline.
    pub fn next_line(&mut self) -> Option<Line<'_>> {
        let Some(length) = memchr::memchr(b'\n', &self.bytes[self.scanned..self.end]) else {
            self.scanned = self.end;
            if self.has_ended {
                return self.take_unterminated_line();
            }
            if self.end - self.start > MAX_LINE_BYTES {
                self.discard_partial_line();
            }
            self.assert_invariants();
            return None;
        };
        let line_end = self.scanned + length;
        let line = self.start..line_end;
        self.start = line_end + 1;
        self.scanned = self.start;
        self.assert_invariants();
        Some(self.finish_line(line))
    }

    fn take_unterminated_line(&mut self) -> Option<Line<'_>> {
        let rest = self.start..self.end;
        self.start = self.end;
        self.assert_invariants();
        (self.discarded_bytes > 0 || !rest.is_empty()).then(|| self.finish_line(rest))
    }

    fn assert_invariants(&self) {
        debug_assert!(self.start <= self.scanned && self.scanned <= self.end);
        debug_assert!(self.end <= self.bytes.len());
    }

    fn finish_line(&mut self, range: std::ops::Range<usize>) -> Line<'_> {
        let discarded_bytes = std::mem::take(&mut self.discarded_bytes);
        if discarded_bytes > 0 || range.len() > MAX_LINE_BYTES {
            return Line::TooLong { size_bytes: discarded_bytes + range.len() as u64 };
        }
        Line::Complete(&self.bytes[range])
    }

    fn discard_partial_line(&mut self) {
        self.discarded_bytes += (self.end - self.start) as u64;
        self.start = self.end;
    }

    /// Makes space for a read: moves the partial line to the front, and grows the buffer if that
    /// frees too little. An empty buffer that a long line has grown is replaced by a small buffer.
    fn reserve_read_space(&mut self) {
        debug_assert_eq!(self.scanned, self.end, "unconsumed lines remain");
        if self.discarded_bytes > 0 {
            self.discard_partial_line();
        }
        if self.start == self.end && self.bytes.len() > MAX_RETAINED_BYTES {
            *self = Self { discarded_bytes: self.discarded_bytes, ..Self::default() };
            return;
        }
        if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.scanned -= self.start;
            self.end -= self.start;
            self.start = 0;
        }
        if self.bytes.len() - self.end < READ_BYTES / 2 {
            self.bytes.resize(2 * self.bytes.len(), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines of `input` when it arrives in chunks of at most `chunk_bytes`.
    fn split_lines(input: &[u8], chunk_bytes: usize) -> Vec<Result<Vec<u8>, u64>> {
        let mut buffer = LineBuffer::default();
        let mut lines = Vec::new();
        let mut push = |line: Line<'_>| match line {
            Line::Complete(line) => lines.push(Ok(line.to_vec())),
            Line::TooLong { size_bytes } => lines.push(Err(size_bytes)),
        };
        for mut chunk in input.chunks(chunk_bytes) {
            while !chunk.is_empty() {
                buffer.fill(&mut chunk).unwrap();
                while let Some(line) = buffer.next_line() {
                    push(line);
                }
            }
        }
        assert_eq!(buffer.fill(&mut io::empty()).unwrap(), 0);
        while let Some(line) = buffer.next_line() {
            push(line);
        }
        lines
    }

    #[test]
    fn lines_do_not_depend_on_chunking() {
        let input = b"one\n\ntwo\r\nthree";
        let expected = [&b"one"[..], b"", b"two\r", b"three"].map(|line| Ok(line.to_vec()));
        for chunk_bytes in 1..=input.len() {
            assert_eq!(split_lines(input, chunk_bytes), expected);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn line_length_limit_is_exact() {
        let mut input = vec![b'x'; MAX_LINE_BYTES];
        input.push(b'\n');
        let first_line_bytes = input.len();
        input.extend(vec![b'y'; MAX_LINE_BYTES + 1]);
        input.extend(b"\nnext");
        for chunk_bytes in [50_000, first_line_bytes, input.len()] {
            let lines = split_lines(&input, chunk_bytes);
            assert_eq!(lines.len(), 3);
            assert_eq!(lines[0].as_ref().unwrap().len(), MAX_LINE_BYTES);
            assert_eq!(lines[1], Err(MAX_LINE_BYTES as u64 + 1));
            assert_eq!(lines[2], Ok(b"next".to_vec()));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn oversized_line_is_discarded_and_buffer_shrinks() {
        let mut buffer = LineBuffer::default();
        let mut endless = io::repeat(b'x').take(10 * MAX_LINE_BYTES as u64);
        while buffer.fill(&mut endless).unwrap() > 0 {
            assert_eq!(buffer.next_line(), None);
            assert!(buffer.bytes.len() <= 2 * MAX_LINE_BYTES);
        }
        assert!(buffer.bytes.len() <= MAX_RETAINED_BYTES);
        let size_bytes = 10 * MAX_LINE_BYTES as u64;
        assert_eq!(buffer.next_line(), Some(Line::TooLong { size_bytes }));
    }

    #[test]
    fn oversized_line_at_end_of_input_is_reported() {
        let input = vec![b'x'; MAX_LINE_BYTES + 1];
        assert_eq!(split_lines(&input, input.len()), [Err(input.len() as u64)]);
    }
}
