//! Captures a node's stderr to a log file, and retains the last lines in memory.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use super::lines::LineSplitter;

/// The number of lines retained in memory.
const TAIL_LINES: usize = 20;
/// The maximum size of the log file, so that a node that floods its stderr cannot fill the disk.
const MAX_LOG_BYTES: usize = 64 * 1024 * 1024;
/// The maximum line length. Longer lines are split.
const MAX_LINE_BYTES: usize = 1000;

/// The captured stderr of one node, across restarts.
#[derive(Debug)]
pub(super) struct StderrLog {
    name: String,
    log: Option<File>,
    remaining_log_bytes: usize,
    lines: LineSplitter,
    tail: VecDeque<String>,
    /// Whether to echo lines to the checker's stderr.
    echo: bool,
}

impl StderrLog {
    /// Creates the log, backed by `<name>.log` if `log_dir` is set.
    pub(super) fn new(name: String, log_dir: Option<&Path>, echo: bool) -> io::Result<Self> {
        let log = log_dir.map(|dir| File::create(dir.join(format!("{name}.log")))).transpose()?;
        Ok(Self {
            name,
            log,
            remaining_log_bytes: MAX_LOG_BYTES,
            lines: LineSplitter::new(MAX_LINE_BYTES),
            tail: VecDeque::new(),
            echo,
        })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut lines = Vec::new();
        self.lines.feed(bytes, |line| lines.push(line));
        self.record_lines(lines);
        self.write_log(bytes)
    }

    fn write_log(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(log) = &mut self.log else { return Ok(()) };
        let written = &bytes[..bytes.len().min(self.remaining_log_bytes)];
        self.remaining_log_bytes -= written.len();
        log.write_all(written)?;
        if self.remaining_log_bytes == 0 {
            log.write_all(b"\nstraum-check: log truncated, size limit reached\n")?;
            self.log = None;
        }
        Ok(())
    }

    /// Flushes the unterminated last line after the process exits. A restarted process can append
    /// afterwards.
    pub(super) fn flush_partial_line(&mut self) {
        let rest = self.lines.finish();
        self.record_lines(rest);
    }

    fn record_lines(&mut self, lines: impl IntoIterator<Item = Vec<u8>>) {
        for line in lines {
            let line = String::from_utf8_lossy(&line).trim_end().to_owned();
            if self.echo {
                // A closed stderr must not fail the run.
                let _ = writeln!(io::stderr(), "{}: {line}", self.name);
            }
            if self.tail.len() == TAIL_LINES {
                self.tail.pop_front();
            }
            self.tail.push_back(line);
        }
    }

    pub(super) fn tail(&self) -> Vec<String> {
        self.tail.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_retains_last_lines() {
        let mut stderr_log = StderrLog::new("n0".to_owned(), None, false).unwrap();
        for number in 0..100 {
            stderr_log.append(format!("line {number}\n").as_bytes()).unwrap();
        }
        stderr_log.append(b"half a line").unwrap();
        assert_eq!(stderr_log.tail().last().unwrap(), "line 99");
        stderr_log.flush_partial_line();
        assert_eq!(stderr_log.tail().len(), TAIL_LINES);
        assert_eq!(stderr_log.tail().last().unwrap(), "half a line");
    }
}
