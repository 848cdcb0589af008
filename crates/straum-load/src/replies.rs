//! Counts a node's replies and scans them for errors, without matching them to requests.

use std::io::Read;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use memchr::memmem::Finder;

use crate::watchdog::WaitSequence;

/// The type of an error reply. The `"type":` prefix is omitted because some nodes write a space
/// after the colon. No other reply to these requests can contain this string.
const ERROR_TYPE: &[u8] = b"\"error\"";
/// The type suffix of all successful replies.
const OK_SUFFIX: &[u8] = b"_ok\"";
const READ_BYTES: usize = 256 * 1024;
/// The maximum length of a reply excerpt in an error message.
const MAX_EXCERPT_BYTES: usize = 400;
/// The number of unexpected replies after which reading stops.
const MAX_EXTRA_REPLIES: u64 = 1000;
/// The maximum size of a reply.
const MAX_REPLY_BYTES: usize = 64 * 1024 * 1024;

pub(crate) struct ReplyReader<R> {
    /// `None` once closed.
    source: Option<R>,
    buffer: Vec<u8>,
    /// The number of valid bytes in the buffer: the latest read, preceded by the tail of the
    /// previous read.
    filled: usize,
    error_finder: Finder<'static>,
    reply_count: u64,
    error_count: u64,
    first_error: Option<String>,
    /// A description of the first reply that is neither a success nor an error.
    first_invalid: Option<String>,
    waits: WaitSequence,
}

impl<R: Read> ReplyReader<R> {
    pub(crate) fn new(source: R, waits: WaitSequence) -> Self {
        Self {
            source: Some(source),
            buffer: vec![0; READ_BYTES],
            filled: 0,
            error_finder: Finder::new(ERROR_TYPE),
            reply_count: 0,
            error_count: 0,
            first_error: None,
            first_invalid: None,
            waits,
        }
    }

    pub(crate) fn source(&self) -> Result<&R> {
        self.source.as_ref().context("the node's stdout is closed")
    }

    /// Reads the reply to `init`. Must be called before any other request is sent.
    pub(crate) fn read_init_ok(&mut self) -> Result<()> {
        let line = self.read_reply().context("no reply to init")?;
        ensure!(
            memchr::memmem::find(line, b"init_ok").is_some(),
            "unexpected reply to init: {}",
            excerpt(line)
        );
        self.reply_count = 0;
        Ok(())
    }

    /// Reads the single outstanding reply, including its newline.
    pub(crate) fn read_reply(&mut self) -> Result<&[u8]> {
        let mut end = 0;
        loop {
            if end == self.buffer.len() {
                ensure!(end < MAX_REPLY_BYTES, "sent an unterminated reply of {end} bytes");
                self.buffer.resize(2 * end, 0);
            }
            let length = self.read_into_buffer(end)?;
            ensure!(length > 0, self.early_eof_message());
            let chunk = &self.buffer[end..end + length];
            end += length;
            if let Some(newline) = memchr::memchr(b'\n', chunk) {
                ensure!(newline + 1 == length, "sent more replies than requests");
                break;
            }
        }
        self.filled = 0;
        self.reply_count += 1;
        Ok(&self.buffer[..end])
    }

    /// Reads until `count` replies have arrived in total or the stream ends.
    pub(crate) fn read_until_count(&mut self, count: u64) -> Result<()> {
        while self.reply_count < count && self.read_and_count()?.is_some() {}
        Ok(())
    }

    /// Reads to the end of the stream.
    ///
    /// # Errors
    /// Fails if any reply was an error or invalid, or if the number of replies is not `expected`.
    pub(crate) fn finish(&mut self, expected: u64) -> Result<()> {
        while self.read_and_count()?.is_some() {
            ensure!(
                self.reply_count < expected + MAX_EXTRA_REPLIES,
                "sent {} replies to {expected} requests and is still sending",
                self.reply_count
            );
        }
        if let Some(error) = &self.first_error {
            bail!("sent {} error replies, the first: {error}", self.error_count);
        }
        if let Some(message) = &self.first_invalid {
            bail!("{message}");
        }
        ensure!(
            self.reply_count == expected,
            "sent {} replies to {expected} requests",
            self.reply_count
        );
        Ok(())
    }

    /// Returns the error message for a stream that ended early.
    pub(crate) fn early_eof_message(&self) -> String {
        format!("sent {} replies and closed its stdout", self.reply_count)
    }

    /// Closes the read end of the pipe, so that further writes by the node fail.
    pub(crate) fn close(&mut self) {
        self.source = None;
    }

    /// Performs one read and returns the number of replies that it completed, or `None` at the end
    /// of the stream.
    pub(crate) fn read_and_count(&mut self) -> Result<Option<u64>> {
        // An error marker may straddle two reads, so keep the previous read's last bytes. They are
        // too few to hold a whole marker, which would be counted twice.
        let carried = usize::min(self.filled, ERROR_TYPE.len() - 1);
        self.buffer.copy_within(self.filled - carried..self.filled, 0);
        let length = self.read_into_buffer(carried)?;
        self.filled = carried + length;

        let chunk = &self.buffer[..self.filled];
        let completed = memchr::memchr_iter(b'\n', &chunk[carried..]).count() as u64;
        self.reply_count += completed;
        for position in self.error_finder.find_iter(chunk) {
            self.error_count += 1;
            self.first_error.get_or_insert_with(|| excerpt(line_containing(chunk, position)));
        }

        // Validate only one reply per read. Validating every reply would make the load generator
        // the bottleneck for the fastest nodes.
        if self.first_invalid.is_none() {
            self.first_invalid = last_complete_line(chunk).and_then(describe_invalid_reply);
        }
        Ok((length > 0).then_some(completed))
    }

    fn read_into_buffer(&mut self, start: usize) -> Result<usize> {
        let Some(source) = &mut self.source else { return Ok(0) };
        Ok(self.waits.track(|| source.read(&mut self.buffer[start..]))?)
    }
}

/// Fails unless `reply` is a successful reply.
pub(crate) fn check_ok(reply: &[u8]) -> Result<()> {
    if memchr::memmem::find(reply, ERROR_TYPE).is_some() {
        bail!("sent an error reply: {}", excerpt(reply));
    }
    describe_invalid_reply(reply).map_or(Ok(()), |message| Err(anyhow!(message)))
}

/// Returns an error message if `reply` is neither a success nor an error.
fn describe_invalid_reply(reply: &[u8]) -> Option<String> {
    let has = |text| memchr::memmem::find(reply, text).is_some();
    let message = || format!("sent an invalid reply: {:?}", excerpt(reply));
    (!has(OK_SUFFIX) && !has(ERROR_TYPE)).then(message)
}

fn last_complete_line(chunk: &[u8]) -> Option<&[u8]> {
    let end = memchr::memrchr(b'\n', chunk)?;
    let start = memchr::memrchr(b'\n', &chunk[..end])?;
    chunk.get(start + 1..end)
}

fn line_containing(chunk: &[u8], position: usize) -> &[u8] {
    let start = memchr::memrchr(b'\n', &chunk[..position]).map_or(0, |newline| newline + 1);
    let end =
        memchr::memchr(b'\n', &chunk[position..]).map_or(chunk.len(), |newline| position + newline);
    &chunk[start..end]
}

/// Returns the start of a line, for error messages.
fn excerpt(line: &[u8]) -> String {
    String::from_utf8_lossy(&line[..usize::min(line.len(), MAX_EXCERPT_BYTES)])
        .trim_end()
        .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns a few bytes at a time.
    struct ChunkedReader {
        remaining: &'static [u8],
        step: usize,
    }

    impl Read for ChunkedReader {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            let length = self.step.min(buffer.len());
            self.remaining.read(&mut buffer[..length])
        }
    }

    fn reply_reader<R: Read>(source: R) -> ReplyReader<R> {
        ReplyReader::new(source, WaitSequence::default())
    }

    #[test]
    fn error_split_across_reads_is_counted_once() {
        let stream = b"{\"type\":\"send_ok\"}\n{\"type\": \"error\",\"code\":10}\n{}\n";
        for step in 1..=stream.len() {
            let mut replies = reply_reader(ChunkedReader { remaining: stream, step });
            let error = replies.finish(3).unwrap_err().to_string();
            assert!(error.starts_with("sent 1 error replies"), "{error}");
            assert_eq!(replies.reply_count, 3);
        }
    }

    #[test]
    fn error_message_includes_the_reply() {
        let mut replies = reply_reader(&b"{}\n{\"type\":\"error\",\"code\":10}\n{}\n"[..]);
        let error = replies.finish(3).unwrap_err().to_string();
        assert!(error.ends_with("the first: {\"type\":\"error\",\"code\":10}"), "{error}");
    }

    #[test]
    fn wrong_reply_count_is_reported() {
        let two = "{\"type\":\"send_ok\"}\n".repeat(2);
        for expected in [1, 3] {
            let error = reply_reader(two.as_bytes()).finish(expected).unwrap_err().to_string();
            assert_eq!(error, format!("sent 2 replies to {expected} requests"));
        }
        reply_reader(two.as_bytes()).finish(2).unwrap();
    }

    #[test]
    fn invalid_reply_is_reported() {
        let error = reply_reader(&b"{}\n{}\n"[..]).finish(2).unwrap_err().to_string();
        assert_eq!(error, "sent an invalid reply: \"{}\"");
        check_ok(b"{\"type\":\"poll_ok\"}\n").unwrap();
        check_ok(b"{\"type\":\"error\"}\n").unwrap_err();
        check_ok(b"\n").unwrap_err();
    }

    #[test]
    fn endless_replies_stop_the_reader() {
        let error = reply_reader(std::io::repeat(b'\n')).finish(7).unwrap_err().to_string();
        assert!(error.contains("to 7 requests and is still sending"), "{error}");
    }

    #[test]
    #[ignore = "slow"]
    fn unterminated_reply_stops_the_reader() {
        let error = reply_reader(std::io::repeat(b' ')).read_reply().unwrap_err().to_string();
        assert!(error.contains("unterminated"), "{error}");
    }

    #[test]
    fn init_reply_is_validated() {
        reply_reader(ChunkedReader { remaining: b"{\"type\":\"init_ok\"}\n", step: 3 })
            .read_init_ok()
            .unwrap();
        reply_reader(&b"hello\n"[..]).read_init_ok().unwrap_err();
        reply_reader(&b"{\"type\":\"init_ok\"}"[..]).read_init_ok().unwrap_err();
    }

    #[test]
    fn split_and_long_replies_are_reassembled() {
        for step in [1, 7, 100_000] {
            let mut replies = reply_reader(ChunkedReader { remaining: b"{\"first\":1}\n", step });
            assert_eq!(replies.read_reply().unwrap(), b"{\"first\":1}\n");
        }
        let long = "-".repeat(3 * READ_BYTES) + "\n";
        assert_eq!(reply_reader(long.as_bytes()).read_reply().unwrap(), long.as_bytes());
    }
}
