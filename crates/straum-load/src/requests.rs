//! Generates Maelstrom requests. The output is determined entirely by the options.

use std::num::NonZeroU32;

use itoa::Integer;

use crate::args::MaelstromOptions;

/// The first request of every run, sent by a separate client.
pub(crate) const INIT: &[u8] = b"{\"id\":0,\"src\":\"c0\",\"dest\":\"n0\",\"body\":\
    {\"type\":\"init\",\"node_id\":\"n0\",\"node_ids\":[\"n0\"],\"msg_id\":1}}\n";

/// The seed of all pseudo-random choices.
pub(crate) const SEED: u64 = 0x0073_7472_6175_6d21;

/// Newline-delimited requests, generated before the measurement starts.
pub(crate) struct PregeneratedRequests {
    pub(crate) lines: Vec<u8>,
    pub(crate) count: u64,
}

impl PregeneratedRequests {
    /// Generates requests numbered 1 to `count`.
    pub(crate) fn generate(count: u64, mut write: impl FnMut(&mut Vec<u8>, u64)) -> Self {
        let mut lines = Vec::new();
        for number in 1..=count {
            write(&mut lines, number);
        }
        Self { lines, count }
    }

    /// Generates sends, round-robin over the keys.
    pub(crate) fn generate_sends(options: &MaelstromOptions, count: NonZeroU32) -> Self {
        let sends = SendRequestWriter::new(options);
        Self::generate(count.get().into(), |lines, number| sends.write(lines, number))
    }
}

/// A writer of `send` requests whose message is the request number.
#[derive(Clone, Copy)]
pub(crate) struct SendRequestWriter {
    pub(crate) keys: u32,
    /// The length of a string message, or `None` to send integers.
    pub(crate) message_bytes: Option<u32>,
}

impl SendRequestWriter {
    pub(crate) fn new(options: &MaelstromOptions) -> Self {
        Self { keys: options.keys, message_bytes: options.message_bytes }
    }

    /// Appends a `send` to the next key in round-robin order.
    fn write(self, lines: &mut Vec<u8>, number: u64) {
        self.write_to_key(lines, number % u64::from(self.keys), number);
    }

    /// Appends a `send` to the given key.
    pub(crate) fn write_to_key(self, lines: &mut Vec<u8>, key: impl Integer, number: u64) {
        write_request(lines, number, |lines| {
            lines.extend_from_slice(b"\"type\":\"send\",\"key\":");
            put_key(lines, key);
            lines.extend_from_slice(b",\"msg\":");
            self.put_message(lines, number);
        });
    }

    fn put_message(self, lines: &mut Vec<u8>, number: u64) {
        let mut digits = itoa::Buffer::new();
        let digits = digits.format(number).as_bytes();
        let Some(bytes) = self.message_bytes else {
            return lines.extend_from_slice(digits);
        };
        lines.push(b'"');
        let padding_bytes = (bytes as usize).saturating_sub(digits.len());
        lines.resize(lines.len() + padding_bytes, b'0');
        lines.extend_from_slice(digits);
        lines.push(b'"');
    }
}

/// Appends a `poll` request.
pub(crate) fn write_poll(
    lines: &mut Vec<u8>,
    number: u64,
    offsets: impl IntoIterator<Item = (usize, u64)>,
) {
    write_request(lines, number, |lines| {
        lines.extend_from_slice(b"\"type\":\"poll\",\"offsets\":");
        put_offsets(lines, offsets);
    });
}

/// Appends a `commit_offsets` request.
pub(crate) fn write_commit_offsets(lines: &mut Vec<u8>, number: u64, key: usize, offset: u64) {
    write_request(lines, number, |lines| {
        lines.extend_from_slice(b"\"type\":\"commit_offsets\",\"offsets\":");
        put_offsets(lines, [(key, offset)]);
    });
}

/// Appends a `list_committed_offsets` request.
pub(crate) fn write_list_committed_offsets(
    lines: &mut Vec<u8>,
    number: u64,
    keys: impl IntoIterator<Item = usize>,
) {
    write_request(lines, number, |lines| {
        lines.extend_from_slice(b"\"type\":\"list_committed_offsets\",\"keys\":");
        put_delimited(lines, *b"[]", keys, put_key);
    });
}

fn write_request(lines: &mut Vec<u8>, number: u64, put_body: impl FnOnce(&mut Vec<u8>)) {
    lines.extend_from_slice(b"{\"id\":");
    put_number(lines, number);
    lines.extend_from_slice(b",\"src\":\"c1\",\"dest\":\"n0\",\"body\":{");
    put_body(lines);
    lines.extend_from_slice(b",\"msg_id\":");
    put_number(lines, number);
    lines.extend_from_slice(b"}}\n");
}

fn put_offsets(lines: &mut Vec<u8>, offsets: impl IntoIterator<Item = (usize, u64)>) {
    put_delimited(lines, *b"{}", offsets, |lines, (key, offset)| {
        put_key(lines, key);
        lines.push(b':');
        put_number(lines, offset);
    });
}

fn put_delimited<T>(
    lines: &mut Vec<u8>,
    [open, close]: [u8; 2],
    items: impl IntoIterator<Item = T>,
    mut put: impl FnMut(&mut Vec<u8>, T),
) {
    lines.push(open);
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            lines.push(b',');
        }
        put(lines, item);
    }
    lines.push(close);
}

fn put_key(lines: &mut Vec<u8>, key: impl Integer) {
    lines.extend_from_slice(b"\"k");
    put_number(lines, key);
    lines.push(b'"');
}

fn put_number(lines: &mut Vec<u8>, number: impl Integer) {
    lines.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    const SMALL: SendRequestWriter = SendRequestWriter { keys: 10, message_bytes: None };

    fn write_to_string(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut lines = Vec::new();
        write(&mut lines);
        String::from_utf8(lines).unwrap()
    }

    #[test]
    fn send_matches_protocol() {
        assert_eq!(
            write_to_string(|lines| SMALL.write(lines, 17)),
            "{\"id\":17,\"src\":\"c1\",\"dest\":\"n0\",\"body\":{\"type\":\"send\",\
             \"key\":\"k7\",\"msg\":17,\"msg_id\":17}}\n"
        );
    }

    #[test]
    fn poll_and_offset_requests_match_protocol() {
        let body = |line: String| serde_json::from_str::<Value>(&line).unwrap()["body"].to_string();
        for (line, expected) in [
            (
                write_to_string(|lines| write_poll(lines, 1, [(3, 40), (4, 50)])),
                "{\"msg_id\":1,\"offsets\":{\"k3\":40,\"k4\":50},\"type\":\"poll\"}",
            ),
            (
                write_to_string(|lines| write_commit_offsets(lines, 2, 3, 40)),
                "{\"msg_id\":2,\"offsets\":{\"k3\":40},\"type\":\"commit_offsets\"}",
            ),
            (
                write_to_string(|lines| write_list_committed_offsets(lines, 3, [3, 4])),
                "{\"keys\":[\"k3\",\"k4\"],\"msg_id\":3,\"type\":\"list_committed_offsets\"}",
            ),
        ] {
            assert_eq!(body(line), expected);
        }
    }

    #[test]
    fn message_has_requested_length_and_contains_its_number() {
        for bytes in [10, 1000] {
            let sends = SendRequestWriter { message_bytes: Some(bytes), ..SMALL };
            let line = write_to_string(|lines| sends.write(lines, 123));
            let sent = serde_json::from_str::<Value>(&line).unwrap()["body"]["msg"].take();
            let text = sent.as_str().unwrap();
            assert_eq!((text.len(), text.parse()), (bytes as usize, Ok(123)));
        }
    }

    #[test]
    fn sends_cover_requested_count_and_keys() {
        let sends = SendRequestWriter { keys: 7, ..SMALL };
        let requests =
            PregeneratedRequests::generate(100, |lines, number| sends.write(lines, number));
        let lines: Vec<_> = requests.lines.split_inclusive(|&byte| byte == b'\n').collect();
        let key = |line: &&[u8]| {
            serde_json::from_slice::<Value>(line).unwrap()["body"]["key"].to_string()
        };
        let keys: std::collections::HashSet<_> = lines.iter().map(key).collect();
        assert_eq!((lines.len(), keys.len()), (100, 7));
    }
}
