//! Writing replies: whole lines of the exact form that Maelstrom's schemas demand, for which one field too many is an error.
//!
//! Source of the format: Maelstrom's `doc/protocol.md` and `doc/workloads.md`, "Workload: Kafka".

use straum_engine::{Offset, Records};

use crate::errors::RequestError;
use crate::json::fields::Json;
use crate::request::Request;

/// The envelope of a reply, to which each method appends a body. Every part is JSON already.
#[derive(Clone, Copy)]
pub(crate) struct Reply<'a> {
    pub(crate) src: Json<'a>,
    pub(crate) dest: Json<'a>,
    pub(crate) in_reply_to: Json<'a>,
}

impl<'a> Reply<'a> {
    /// The reply to a request, from our id. Before the `init` we have none, and the reply comes from the request's `dest`.
    pub(crate) fn to(request: &Request<'a>, our_src: Option<Json<'a>>) -> Self {
        let src = our_src.or(request.dest).unwrap_or(b"\"\"");
        Self { src, dest: request.src, in_reply_to: request.msg_id }
    }
}

impl Reply<'_> {
    pub(crate) fn init_ok(self, out: &mut Vec<u8>) {
        self.line(out, "init_ok", |_| {});
    }

    pub(crate) fn send_ok(self, out: &mut Vec<u8>, offset: Offset) {
        self.line(out, "send_ok", |out| {
            out.extend_from_slice(b",\"offset\":");
            write_integer(out, offset);
        });
    }

    pub(crate) fn poll_ok<'k>(
        self,
        out: &mut Vec<u8>,
        logs: impl Iterator<Item = (&'k str, Records)>,
    ) {
        self.line(out, "poll_ok", |out| {
            out.extend_from_slice(b",\"msgs\":{");
            write_list(out, logs, |out, (key, records)| {
                write_string(out, key);
                out.push(b':');
                write_messages(out, &records);
            });
            out.push(b'}');
        });
    }

    pub(crate) fn commit_offsets_ok(self, out: &mut Vec<u8>) {
        self.line(out, "commit_offsets_ok", |_| {});
    }

    pub(crate) fn list_committed_offsets_ok<'k>(
        self,
        out: &mut Vec<u8>,
        offsets: impl Iterator<Item = (&'k str, Offset)>,
    ) {
        self.line(out, "list_committed_offsets_ok", |out| {
            out.extend_from_slice(b",\"offsets\":{");
            write_list(out, offsets, |out, (key, offset)| {
                write_string(out, key);
                out.push(b':');
                write_integer(out, offset);
            });
            out.push(b'}');
        });
    }

    pub(crate) fn error(self, out: &mut Vec<u8>, error: &RequestError) {
        self.line(out, "error", |out| {
            out.extend_from_slice(b",\"code\":");
            write_integer(out, error.code as u64);
            out.extend_from_slice(b",\"text\":");
            write_string(out, &error.text);
        });
    }

    fn line(self, out: &mut Vec<u8>, kind: &str, fields: impl FnOnce(&mut Vec<u8>)) {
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

/// The messages of a log with their offsets. In a large reply nearly all time goes into this loop, which takes a fifth more
/// instructions if it is inlined.
#[inline(never)]
fn write_messages(out: &mut Vec<u8>, records: &Records) {
    out.push(b'[');
    let mut prefix = OffsetPrefix::default();
    write_list(out, records.iter(), |out, record| {
        prefix.write(out, record.offset);
        out.extend_from_slice(record.bytes);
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
    // Nothing can fail here: every `str` is a JSON string, and a `Vec` takes every byte.
    serde_json::to_writer(out, text).ok();
}

/// The text before a message in a poll's reply, `[offset,`. Nine times of ten it differs from the one before in its last
/// digit only, and is copied from there.
#[derive(Default)]
struct OffsetPrefix {
    text: [u8; 24],
    length: usize,
    /// The offset in `text`, without its last digit.
    tens: Option<Offset>,
}

impl OffsetPrefix {
    fn write(&mut self, out: &mut Vec<u8>, offset: Offset) {
        if self.tens != Some(offset / 10) {
            self.format(offset);
        }
        let end = out.len() + self.length;
        out.extend_from_slice(&self.text); // All of it: copying a fixed size is no call.
        out.truncate(end);
        out[end - 2] = b"0123456789"[(offset % 10) as usize];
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
    fn the_text_before_a_message_is_its_offset_whatever_was_written_before() {
        let max = u64::MAX;
        let jumps = [0, 9, 10, 8, 10, 99, 100, 1_000_000, 9, max, max - 1, max - 6, 0, 5, 15];
        let mut prefix = OffsetPrefix::default();
        for offset in (0..1_200).chain(jumps) {
            let mut out = b"x".to_vec();
            prefix.write(&mut out, offset);
            assert_eq!(String::from_utf8(out).unwrap(), format!("x[{offset},"));
        }
    }
}
