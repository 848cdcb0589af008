//! Batches that a client cannot read, most of them found by `tests/clients/java-reader`. Each test
//! pairs them with a similar batch that is valid.

use std::io::Write;

use flate2::write::DeflateEncoder;
use flate2::{Compression, GzBuilder};
use kafka_protocol::error::ResponseError;
use lz4_flex::frame::{BlockMode, FrameEncoder, FrameInfo};
use straum_protocol::batch::{BatchHeader, EMPTY_HEADER, HEADER_BYTES, encode_header};
use straum_protocol::compression::Codec;
use straum_protocol::records::RecordIter;

use crate::common::{
    BatchTimes, Client, NON_IDEMPOTENT, batch_from_body, decode_fetched, encode_records,
    in_memory_server,
};

/// Produces each payload as a batch of one record, and asserts that only `valid` ones are accepted.
async fn assert_validation(codec: i16, valid: &[Vec<u8>], invalid: &[(&str, Vec<u8>)]) {
    let mut client = Client::new(&in_memory_server());
    let batch =
        |payload: &[u8]| batch_from_body(NON_IDEMPOTENT, 1, BatchTimes::at(1), codec, payload);
    for payload in valid {
        assert_eq!(client.produce("t", batch(payload)).await.error_code, 0, "{payload:02x?}");
    }
    for (name, payload) in invalid {
        let error = client.produce("t", batch(payload)).await.error_code;
        assert_eq!(error, ResponseError::InvalidRecord.code(), "{name}");
    }
}

/// Encodes a record that ends with `count` zeros, which follow 7 other bytes if `count` is small.
fn record_of_zeros(count: usize) -> Vec<u8> {
    encode_records(&[(1, None, &format!("v{}", "\0".repeat(count - 1)))]).body
}

fn compress(codec: Codec, records: &[u8]) -> Vec<u8> {
    codec.recompress(&encode_header(&EMPTY_HEADER, 0), records).unwrap().split_off(HEADER_BYTES)
}

#[tokio::test]
async fn malformed_record_fields_are_rejected() {
    // Attributes, timestamp delta, offset delta, key length, value length and header count.
    let record = |index: usize, field: &[u8]| {
        let mut fields: [&[u8]; 6] = [&[0], &[0], &[0], &[1], &[1], &[0]];
        fields[index] = field;
        let fields = fields.concat();
        [vec![u8::try_from(2 * fields.len()).unwrap()], fields].concat()
    };
    let long = |bytes: usize| [vec![0xFF; bytes - 1], vec![3]].concat();
    let valid = [record(0, &[0x7F]), record(1, &long(9)), record(5, &[2, 0, 1])];
    let invalid = [
        ("attributes that look like a longer varint", record(0, &[0x80])),
        ("timestamp delta of 65 bits", record(1, &long(10))),
        ("padded offset delta", record(2, &[0x80, 0x80, 0x80, 0x80, 0x80, 0])),
        ("padded key length", record(3, &[0x81, 0x80, 0x80, 0x80, 0x80, 0])),
        ("padded record length", vec![0x8C, 0, 0, 0, 0, 1, 1, 0]),
        ("negative header count", record(5, &[1])),
        ("null header key", record(5, &[2, 1, 1])),
    ];
    assert_validation(0, &valid, &invalid).await;
}

#[test]
fn timestamps_wrap_around_as_in_java() {
    let header = BatchHeader { base_time_ms: i64::MAX, ..EMPTY_HEADER };
    let record = [12, 0, 2, 0, 1, 1, 0]; // The timestamp delta is 1.
    assert_eq!(RecordIter::new(header, &record).next().unwrap().time_ms, i64::MIN);
}

#[tokio::test]
async fn unreadable_gzip_is_rejected() {
    let record = record_of_zeros(20);
    let named = |bytes| {
        let builder = GzBuilder::new().filename("n".repeat(bytes));
        let mut encoder = builder.write(Vec::new(), Compression::fast());
        encoder.write_all(&record).unwrap();
        encoder.finish().unwrap()
    };
    let invalid = [
        ("long file name", named(512)),
        ("empty member", [compress(Codec::Gzip(1), &[]), named(1)].concat()),
        ("trailing byte", [named(1), vec![0]].concat()),
    ];
    assert_validation(1, &[named(511)], &invalid).await;
}

#[tokio::test]
async fn snappy_stream_without_blocks_is_rejected() {
    let [empty, stream] = [&[][..], &record_of_zeros(20)].map(|part| compress(Codec::Snappy, part));
    let invalid = [("empty stream", [empty, stream.clone()].concat())];
    assert_validation(2, &[stream], &invalid).await;
}

/// librdkafka reads only the first gzip member, and fails at a second snappy-java header.
#[tokio::test]
async fn concatenated_streams_are_stored_as_one() {
    let mut client = Client::new(&in_memory_server());
    let record = record_of_zeros(20);
    for (topic, codec) in [("gzip", Codec::Gzip(6)), ("snappy", Codec::Snappy)] {
        let payload = [compress(codec, &record[..5]), compress(codec, &record[5..])].concat();
        let batch = batch_from_body(NON_IDEMPOTENT, 1, BatchTimes::at(1), codec.id(), &payload);
        assert_eq!(client.produce(topic, batch).await.error_code, 0);
        let stored = client.fetch(topic, 0).await.records;
        assert_eq!(stored[HEADER_BYTES..], compress(codec, &record));
        assert_eq!(decode_fetched(&stored).len(), 1);
    }
}

#[tokio::test]
async fn unreadable_lz4_is_rejected() {
    let record = record_of_zeros(20);
    let encode = |info: FrameInfo| {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(&record).unwrap();
        encoder.finish().unwrap()
    };
    let plain = encode(FrameInfo::new());
    let size = Some(record.len() as u64);
    let checked =
        encode(FrameInfo::new().block_checksums(true).content_checksum(true).content_size(size));
    let sized = |block: &[u8]| [&u32::try_from(block.len()).unwrap().to_le_bytes(), block].concat();
    let frame = |blocks: &[&[u8]]| [&plain[..7], &blocks.concat(), &[0; 4]].concat();
    // 8 literals, a match at distance 1, and the last literals.
    let block = |last: u8| {
        let zeros = vec![0; last.into()];
        sized(&[&[0x80 | (15 - last)], &record[..8], &[1, 0, last << 4], &zeros].concat())
    };
    let flipped = |index: usize| {
        let mut frame = checked.clone();
        frame[index] ^= 1;
        frame
    };
    let invalid = [
        ("dependent blocks", encode(FrameInfo::new().block_mode(BlockMode::Linked))),
        ("legacy frame", [vec![0x02, 0x21, 0x4C, 0x18], block(5)].concat()),
        ("no end mark", plain[..plain.len() - 4].to_vec()),
        ("trailing byte", [&plain[..], &[0]].concat()),
        ("match near the end", frame(&[&block(4)])),
        ("empty block", frame(&[&sized(&[0]), &block(5)])),
        ("empty uncompressed block", frame(&[&[0, 0, 0, 0x80], &block(5)])),
        ("header checksum", flipped(14)),
        ("block checksum", flipped(checked.len() - 9)),
        ("content checksum", flipped(checked.len() - 1)),
    ];
    assert_validation(3, &[frame(&[&block(5)]), plain.clone(), checked.clone()], &invalid).await;
}

#[tokio::test]
async fn deflate_distance_before_the_start_is_rejected() {
    // The second part refers to the zeros of the first. A decoder's window may begin as zeros too.
    let record = record_of_zeros(20);
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::best());
    let [start, _] = [&[0; 100][..], &record].map(|part| {
        encoder.write_all(part).unwrap();
        encoder.flush().unwrap();
        encoder.get_ref().len()
    });
    let stream = encoder.finish().unwrap();
    let valid = compress(Codec::Gzip(1), &record);
    let invalid = [&valid[..10], &stream[start..], &valid[valid.len() - 8..]].concat();
    assert_validation(1, &[valid], &[("distance", invalid)]).await;
}

#[tokio::test]
async fn unreadable_zstd_is_rejected() {
    // A frame header, the record as a raw block, an empty last block, and a trailer (RFC 8878).
    let frame = |header: &[u8], zeros, trailer: &[u8]| {
        let record = record_of_zeros(zeros);
        let block_header = &(record.len() << 3).to_le_bytes()[..3];
        [&[0x28, 0xB5, 0x2F, 0xFD], header, block_header, &record, &[1, 0, 0], trailer].concat()
    };
    let size = u16::try_from(record_of_zeros(2_000).len() - 256).unwrap().to_le_bytes();
    let valid = [
        frame(&[0, 17 << 3], 20, &[]),
        frame(&[0x20, 27], 20, &[]),
        frame(&[0x40, 1 << 3, size[0], size[1]], 2_000, &[]),
    ];
    let invalid = [
        ("window of 256 MiB", frame(&[0, 18 << 3], 20, &[])),
        ("wrong content size", frame(&[0x20, 28], 20, &[])),
        ("block larger than the window", frame(&[0x40, 0, size[0], size[1]], 2_000, &[])),
        ("reserved flag", frame(&[0x08, 0], 20, &[])),
        ("wrong checksum", frame(&[0x04, 0], 20, &[0; 4])),
        ("dictionary", frame(&[0x01, 0, 7], 20, &[])),
    ];
    assert_validation(4, &valid, &invalid).await;
}

#[tokio::test]
async fn malformed_batches_do_not_fail_a_valid_one_in_the_same_request() {
    let mut client = Client::new(&in_memory_server());
    client.create_topic("t", 1, &[]).await;
    let gzip =
        |payload: &[u8]| (0, batch_from_body(NON_IDEMPOTENT, 1, BatchTimes::at(1), 1, payload));
    let mut batches = vec![gzip(b"not gzip"); 100];
    batches.push(gzip(&compress(Codec::Gzip(6), &record_of_zeros(20))));
    let response = client.produce_batches("t", batches).await;
    assert_eq!(response.responses[0].partition_responses[100].error_code, 0);
}
