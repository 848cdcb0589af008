//! Encodes replies as whole lines that match Maelstrom's schemas exactly. The schemas reject extra
//! fields.
//!
//! Source of the format: Maelstrom's `doc/protocol.md` and `doc/workloads.md`, "Workload: Kafka".

use straum_engine::{Offset, Payloads};

use crate::errors::RequestError;
use crate::json::fields::RawJson;
use crate::request::Request;

/// The envelope of a reply. Each method appends one reply line to `out`. All fields are raw JSON.
#[derive(Clone, Copy)]
pub(crate) struct ReplyWriter<'a> {
    pub(crate) src: RawJson<'a>,
    pub(crate) dest: RawJson<'a>,
    pub(crate) in_reply_to: RawJson<'a>,
}

impl<'a> ReplyWriter<'a> {
    /// Creates the envelope for a reply to `request`. Before `init` the node has no id, so the
    /// request's `dest` is used as `src`.
    pub(crate) fn for_request(request: &Request<'a>, our_src: Option<RawJson<'a>>) -> Self {
        let src = our_src.or(request.dest).unwrap_or(b"\"\"");
        Self { src, dest: request.src, in_reply_to: request.msg_id }
    }
}

impl ReplyWriter<'_> {
    pub(crate) fn write_init_ok(self, out: &mut Vec<u8>) {
        self.write_line(out, "init_ok", |_| {});
    }

    pub(crate) fn write_send_ok(self, out: &mut Vec<u8>, offset: Offset) {
        self.write_line(out, "send_ok", |out| {
            out.extend_from_slice(b",\"offset\":");
            write_integer(out, offset);
        });
    }

    pub(crate) fn write_poll_ok<'k>(
        self,
        out: &mut Vec<u8>,
        logs: impl Iterator<Item = (&'k str, Payloads)>,
    ) {
        self.write_line(out, "poll_ok", |out| {
            out.extend_from_slice(b",\"msgs\":{");
            write_list(out, logs, |out, (key, payloads)| {
                write_string(out, key);
                out.push(b':');
                write_messages(out, &payloads);
            });
            out.push(b'}');
        });
    }

    pub(crate) fn write_commit_offsets_ok(self, out: &mut Vec<u8>) {
        self.write_line(out, "commit_offsets_ok", |_| {});
    }

    pub(crate) fn write_list_committed_offsets_ok<'k>(
        self,
        out: &mut Vec<u8>,
        offsets: impl Iterator<Item = (&'k str, Offset)>,
    ) {
        self.write_line(out, "list_committed_offsets_ok", |out| {
            out.extend_from_slice(b",\"offsets\":{");
            write_list(out, offsets, |out, (key, offset)| {
                write_string(out, key);
                out.push(b':');
                write_integer(out, offset);
            });
            out.push(b'}');
        });
    }

    pub(crate) fn write_error(self, out: &mut Vec<u8>, error: &RequestError) {
        self.write_line(out, "error", |out| {
            out.extend_from_slice(b",\"code\":");
            write_integer(out, error.code as u64);
            out.extend_from_slice(b",\"text\":");
            write_string(out, &error.text);
        });
    }

    fn write_line(self, out: &mut Vec<u8>, kind: &str, fields: impl FnOnce(&mut Vec<u8>)) {
        out.extend_from_slice(b"{\"src\":");
        out.extend_from_slice(self.src);
        out.extend_from_slice(b",\"dest\":");
        out.extend_from_slice(self.dest);
        out.extend_from_slice(b",\"body\":{\"type\":\"");
        out.extend_from_slice(kind.as_bytes());
        out.extend_from_slice(b"\",\"in_reply_to\":");
        out.extend_from_slice(self.in_reply_to);
        fields(out);
        out.extend_from_slice(b"}}\n");
    }
}

/// Writes the messages of a log with their offsets. This loop dominates large replies, and inlining
/// it costs 20% more instructions.
#[inline(never)]
fn write_messages(out: &mut Vec<u8>, payloads: &Payloads) {
    out.push(b'[');
    let mut prefix = OffsetPrefixCache::default();
    write_list(out, payloads.iter(), |out, payload| {
        prefix.write(out, payload.offset);
        out.extend_from_slice(payload.bytes);
        out.push(b']');
    });
    out.push(b']');
}

fn write_list<T>(
    out: &mut Vec<u8>,
    items: impl Iterator<Item = T>,
    mut write: impl FnMut(&mut Vec<u8>, T),
) {
    for (index, item) in items.enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write(out, item);
    }
}

fn write_integer(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
}

fn write_string(out: &mut Vec<u8>, text: &str) {
    // This cannot fail: every `str` is valid as a JSON string, and the writer is a `Vec`.
    serde_json::to_writer(out, text).ok();
}

/// The space for `[offset,`, which takes up to 22 bytes, rounded up to whole words.
const OFFSET_PREFIX_BYTES: usize = 24;

/// A cache for the `[offset,` text before each message in a poll reply. Nine times out of ten, only
/// the last digit differs from the previous offset.
#[derive(Default)]
struct OffsetPrefixCache {
    text: [u8; OFFSET_PREFIX_BYTES],
    length: usize,
    /// The offset in `text`, without its last digit.
    tens: Option<Offset>,
}

impl OffsetPrefixCache {
    fn write(&mut self, out: &mut Vec<u8>, offset: Offset) {
        if self.tens != Some(offset / 10) {
            self.format(offset);
        }
        let end = out.len() + self.length;
        out.extend_from_slice(&self.text); // A fixed-size copy compiles without a call to `memcpy`.
        out.truncate(end);
        let last_digit = end - 2; // The comma follows it.
        out[last_digit] = b"0123456789"[(offset % 10) as usize];
    }

    fn format(&mut self, offset: Offset) {
        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(offset).as_bytes();
        self.length = digits.len() + 2;
        self.text[0] = b'[';
        self.text[1..=digits.len()].copy_from_slice(digits);
        self.text[digits.len() + 1] = b',';
        self.tens = Some(offset / 10);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_prefix_is_correct_for_any_sequence() {
        let max = u64::MAX;
        let jumps = [0, 9, 10, 8, 10, 99, 100, 1_000_000, 9, max, max - 1, max - 6, 0, 5, 15];
        let mut prefix = OffsetPrefixCache::default();
        for offset in (0..1_200).chain(jumps) {
            let mut out = b"x".to_vec();
            prefix.write(&mut out, offset);
            assert_eq!(String::from_utf8(out).unwrap(), format!("x[{offset},"));
        }
    }
}
