//! Transactional producer requests, for both versions of the transaction protocol.
//!
//! In version 1, the producer adds each partition and group to the transaction explicitly. In
//! version 2 (KIP-890), the broker adds them implicitly and bumps the epoch at the end of every
//! transaction. Version 2 requires flexible request versions, which have tagged fields.

use super::{
    PartitionResults, Request, TopicPartition, build_request, read_committed_offset,
    read_compact_partitions, read_partitions, read_producer_id, write_compact_partitions,
    write_partitions,
};
use crate::history::Offset;
use crate::kafka::wire::codec::{ByteReader, ByteWriter, DecodeError};
use crate::kafka::wire::errors::ErrorCode;

/// The version of the transaction protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionProtocol {
    V1,
    V2,
}

/// The highest `(API key, version)` pairs used by transactional offset commits: `TxnOffsetCommit`
/// and `EndTxn` for protocol version 2.
pub(crate) const REQUIRED_OFFSET_COMMIT_APIS: [(i16, i16); 2] = [(28, 5), (26, 5)];

pub(crate) type ProducerIdAndEpoch = (i64, i16);

/// Builds an `InitProducerId` request for a transactional ID. The response is `(error code,
/// producer ID, epoch)`.
pub(crate) fn init_producer_id(
    transactional_id: &str,
    timeout_ms: i32,
) -> Request<(ErrorCode, i64, i16)> {
    build_request(
        (22, 1),
        ByteWriter::default().string(transactional_id).i32(timeout_ms),
        read_producer_id,
    )
}

fn write_producer_fields(
    transactional_id: &str,
    (producer, epoch): ProducerIdAndEpoch,
) -> ByteWriter {
    ByteWriter::default().string(transactional_id).i64(producer).i16(epoch)
}

/// Builds an `AddPartitionsToTxn` request for one partition (version 1 only).
pub(crate) fn add_partition_to_txn(
    transactional_id: &str,
    producer: ProducerIdAndEpoch,
    partition: &TopicPartition,
) -> Request<PartitionResults<()>> {
    let body = write_partitions(
        write_producer_fields(transactional_id, producer),
        &[(partition.clone(), ())],
        |writer, ()| writer,
    );
    build_request((24, 2), body, |reader| {
        reader.i32()?;
        read_partitions(reader, |reader| Ok((reader.i16()?, ())))
    })
}

/// Builds an `AddOffsetsToTxn` request (version 1 only).
pub(crate) fn add_offsets_to_txn(
    transactional_id: &str,
    producer: ProducerIdAndEpoch,
    group: &str,
) -> Request<ErrorCode> {
    build_request(
        (25, 2),
        write_producer_fields(transactional_id, producer).string(group),
        read_error_code,
    )
}

fn read_error_code(reader: &mut ByteReader<'_>) -> Result<ErrorCode, DecodeError> {
    reader.i32()?;
    reader.i16()
}

/// Builds a transactional `Produce` request for one batch. The response is `(error code, base
/// offset)`.
pub(crate) fn produce(
    protocol: TransactionProtocol,
    transactional_id: &str,
    partition: &TopicPartition,
    batch: &[u8],
    timeout_ms: i32,
) -> Request<(ErrorCode, Offset)> {
    let head = ByteWriter::default()
        .empty_tags()
        .compact_bytes(transactional_id.as_bytes())
        .i16(-1)
        .i32(timeout_ms);
    let target = [(partition.clone(), ())];
    let body = write_compact_partitions(head, &target, |writer, ()| {
        writer.compact_bytes(batch).empty_tags()
    });
    let version = if protocol == TransactionProtocol::V1 { 11 } else { 12 };
    build_request((0, version), body.empty_tags(), |reader| {
        reader.skip_tags()?;
        let produced = read_compact_partitions(reader, |reader| {
            let produced = (reader.i16()?, reader.i64()?);
            reader.take(16)?;
            reader.compact_array(|reader| {
                reader.i32()?;
                reader.compact_bytes()?;
                reader.skip_tags()
            })?;
            reader.compact_bytes()?;
            Ok(produced)
        })?;
        reader.i32()?;
        reader.skip_tags()?;
        match produced[..] {
            [(_, produced)] => Ok(produced),
            _ => Err(DecodeError("produce response must have exactly one partition".into())),
        }
    })
}

/// Builds an `EndTxn` request. The response is an error code and, in version 2, the next producer
/// ID and epoch.
pub(crate) fn end_txn(
    protocol: TransactionProtocol,
    transactional_id: &str,
    (producer, epoch): ProducerIdAndEpoch,
    commit: bool,
) -> Request<(ErrorCode, Option<ProducerIdAndEpoch>)> {
    if protocol == TransactionProtocol::V1 {
        let body = write_producer_fields(transactional_id, (producer, epoch)).i8(commit.into());
        return build_request((26, 2), body, |reader| Ok((read_error_code(reader)?, None)));
    }
    let body = ByteWriter::default()
        .empty_tags()
        .compact_bytes(transactional_id.as_bytes())
        .i64(producer)
        .i16(epoch);
    build_request((26, 5), body.i8(commit.into()).empty_tags(), |reader| {
        reader.skip_tags()?;
        let code = read_error_code(reader)?;
        let next = (reader.i64()?, reader.i16()?);
        reader.skip_tags()?;
        Ok((code, Some(next)))
    })
}

/// The identity of a group member, as sent in `TxnOffsetCommit`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConsumerGroupMetadata<'a> {
    pub(crate) group: &'a str,
    pub(crate) generation: i32,
    pub(crate) member: &'a str,
}

/// Builds a `TxnOffsetCommit` request. Each offset is the next one to consume, and takes effect
/// only if the transaction commits.
pub(crate) fn txn_offset_commit(
    protocol: TransactionProtocol,
    transactional_id: &str,
    (producer, epoch): ProducerIdAndEpoch,
    group_metadata: ConsumerGroupMetadata<'_>,
    next_offsets: &[(TopicPartition, Offset)],
) -> Request<PartitionResults<()>> {
    let head = ByteWriter::default().empty_tags().compact_bytes(transactional_id.as_bytes());
    let head = head.compact_bytes(group_metadata.group.as_bytes()).i64(producer).i16(epoch);
    let head = head.i32(group_metadata.generation).compact_bytes(group_metadata.member.as_bytes());
    let with_null_instance_id = head.i8(0);
    let body = write_compact_partitions(with_null_instance_id, next_offsets, |writer, offset| {
        writer.i64(*offset).i32(-1).compact_bytes(b"").empty_tags()
    });
    let version = if protocol == TransactionProtocol::V1 { 3 } else { 5 };
    build_request((28, version), body.empty_tags(), |reader| {
        reader.skip_tags()?;
        reader.i32()?;
        let codes = read_compact_partitions(reader, |reader| Ok((reader.i16()?, ())))?;
        reader.skip_tags()?;
        Ok(codes)
    })
}

/// Builds an `OffsetFetch` request with `require_stable`, which the broker rejects while a
/// transactional offset commit is pending.
pub(crate) fn stable_offset_fetch(
    group: &str,
    topic_partitions: &[TopicPartition],
) -> Request<PartitionResults<Offset>> {
    let entries: Vec<_> =
        topic_partitions.iter().map(|partition| (partition.clone(), ())).collect();
    let head = ByteWriter::default().empty_tags().compact_bytes(group.as_bytes());
    let body = write_compact_partitions(head, &entries, |writer, ()| writer).i8(1).empty_tags();
    build_request((9, 7), body, |reader| {
        reader.skip_tags()?;
        reader.i32()?;
        let mut committed = read_compact_partitions(reader, read_committed_offset)?;
        let code = reader.i16()?;
        reader.skip_tags()?;
        for (_, (partition_code, _)) in committed.iter_mut().filter(|_| code != 0) {
            *partition_code = code;
        }
        Ok(committed)
    })
}
