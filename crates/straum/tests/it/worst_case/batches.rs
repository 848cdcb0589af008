//! Valid record batches that are expensive to handle. Each is built once.

use std::io::Write;

use bytes::Bytes;
use flate2::write::GzEncoder;
use flate2::{Compression, Crc};
use straum_protocol::batch::{EMPTY_HEADER, HEADER_BYTES, encode_header};
use straum_protocol::compression::Codec;
use straum_protocol::records::put_record;

use crate::common::{BatchTimes, NON_IDEMPOTENT, ProducerFields, batch, batch_from_body};

/// A bomb repeats the compressed form of this many zeros.
const ZEROS: &[u8] = &[0; 32 * 1024];

fn now_ms() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    now.as_millis().try_into().unwrap()
}

/// Builds a batch of one record with a value of this size.
pub(super) fn plain_batch(producer: ProducerFields, value_bytes: usize) -> Bytes {
    batch(producer, &[(now_ms(), Some("k"), &"v".repeat(value_bytes))])
}

/// Builds a batch of empty records, every other one without a key.
pub(super) fn crowded_batch(count: u32) -> Bytes {
    let mut body = Vec::new();
    for index in 0..count {
        put_record(0, index, &[u8::from(index % 2 == 0), 0, 0], &mut body);
    }
    batch_from_body(NON_IDEMPOTENT, count as usize, BatchTimes::at(now_ms()), 0, &body)
}

/// Builds a batch for each codec that decompresses to about `bytes`, unless it would exceed the
/// default `max.message.bytes`.
pub(super) fn bombs(bytes: usize) -> Vec<Bytes> {
    let repeats = bytes / ZEROS.len();
    let value_bytes = repeats * ZEROS.len() - 1; // The last zero is the header count.
    let mut fields = vec![0, 0, 0, 2, b'k'];
    super::requests::put_varint(value_bytes * 2, &mut fields);
    let mut head = Vec::new();
    super::requests::put_varint((fields.len() + value_bytes + 1) * 2, &mut head);
    head.extend(fields);
    let bodies = [
        (1, gzip(&head, repeats)),
        (2, splice(Codec::Snappy, (16, 0), &head, repeats)),
        (3, splice(Codec::Lz4, (7, 4), &head, repeats)),
        (4, zstd(17, &head, repeats)),
        (4, zstd(23, &head, repeats)),
        (4, zstd(26, &head, repeats)),
    ];
    let times = BatchTimes::at(now_ms());
    let batches =
        bodies.map(|(codec, body)| batch_from_body(NON_IDEMPOTENT, 1, times, codec, &body));
    batches.into_iter().filter(|batch| batch.len() < 1 << 20).collect()
}

fn gzip(head: &[u8], repeats: usize) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    let [_, start, end] = [head, ZEROS, ZEROS].map(|part| {
        encoder.write_all(part).unwrap();
        encoder.flush().unwrap();
        encoder.get_ref().len()
    });
    let mut crc = Crc::new();
    let mut zeros_crc = Crc::new();
    crc.update(head);
    zeros_crc.update(ZEROS);
    (0..repeats).for_each(|_| crc.combine(&zeros_crc));
    let stream = encoder.get_ref();
    let middle = stream[start..end].repeat(repeats - 1);
    let last_block = [3, 0];
    let trailer = [crc.sum(), crc.amount()].map(u32::to_le_bytes);
    [&stream[..start], &middle, &last_block, trailer.as_flattened()].concat()
}

/// Builds a stream of independent blocks, for a codec with a header and a trailer of these sizes.
fn splice(codec: Codec, (header, trailer): (usize, usize), head: &[u8], repeats: usize) -> Vec<u8> {
    let [head, zeros] = [head, ZEROS].map(|part| {
        codec.recompress(&encode_header(&EMPTY_HEADER, 0), part).unwrap().split_off(HEADER_BYTES)
    });
    let (start, end) = head.split_at(head.len() - trailer);
    [start, &zeros[header..zeros.len() - trailer].repeat(repeats), end].concat()
}

/// Builds a frame of a raw block, run-length encoded blocks, and an empty last block (RFC 8878).
fn zstd(window_log: u8, head: &[u8], repeats: usize) -> Vec<u8> {
    let block_header = |size: usize, flags: usize| (size << 3 | flags).to_le_bytes()[..3].to_vec();
    let frame_header = vec![0x28, 0xB5, 0x2F, 0xFD, 0, (window_log - 10) << 3];
    let zeros = [block_header(ZEROS.len(), 2), vec![0]].concat().repeat(repeats);
    [frame_header, block_header(head.len(), 0), head.to_vec(), zeros, block_header(0, 1)].concat()
}
