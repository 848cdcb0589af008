//! Buffers writes to a node's stdin.

use std::io::{self, ErrorKind, Write as _};
use std::process::ChildStdin;

/// The number of buffered bytes that triggers an immediate flush.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;

/// An unbounded write buffer for a node's stdin.
#[derive(Debug)]
pub(super) struct StdinBuffer {
    /// `None` once the node has closed its end of the pipe.
    stdin: Option<ChildStdin>,
    buffer: Vec<u8>,
    /// The number of bytes in `buffer` that are already written.
    written: usize,
    /// Whether the last write found the pipe full. Cleared when `poll(2)` reports it writable.
    full: bool,
}

impl StdinBuffer {
    /// Wraps a non-blocking pipe.
    pub(super) fn new(stdin: ChildStdin) -> Self {
        Self { stdin: Some(stdin), buffer: Vec::new(), written: 0, full: false }
    }

    pub(super) fn push(&mut self, line: &[u8]) -> io::Result<()> {
        if self.stdin.is_some() {
            self.buffer.extend_from_slice(line);
        }
        if self.buffer.len() - self.written >= FLUSH_THRESHOLD_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Returns the pipe if the buffer is waiting for it to become writable.
    pub(super) fn blocked_pipe(&self) -> Option<&ChildStdin> {
        self.stdin.as_ref().filter(|_| self.full)
    }

    /// Records that the pipe is writable again.
    pub(super) fn mark_writable(&mut self) {
        self.full = false;
    }

    /// Writes as much as the pipe accepts without blocking.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        while !self.full && self.written < self.buffer.len() {
            let Some(stdin) = &mut self.stdin else { break };
            match stdin.write(&self.buffer[self.written..]) {
                Ok(count) => self.written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.full = true,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::BrokenPipe => self.close(),
                Err(error) => return Err(error),
            }
        }
        self.discard_written();
        Ok(())
    }

    fn close(&mut self) {
        self.stdin = None;
        self.buffer.clear();
        self.written = 0;
    }

    /// Discards the written prefix once it is at least half of the buffer, which amortizes the
    /// copy.
    fn discard_written(&mut self) {
        if self.written * 2 >= self.buffer.len() {
            self.buffer.drain(..self.written);
            self.written = 0;
        }
    }
}
