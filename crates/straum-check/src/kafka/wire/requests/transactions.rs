//! Transactional producer requests, for both versions of the transaction protocol.
//!
//! In version 1, the producer adds each partition and group to the transaction explicitly. In
//! version 2 (KIP-890), the broker adds them implicitly and bumps the epoch at the end of every
//! transaction. Version 2 requires flexible request versions, which have tagged fields.

use std::time::Duration;

use super::{
    ACKS_ALL, Api, InitProducerIdResponse, PartitionResults, ProduceResponse, Request,
    TopicPartition, build_request, read_commit_response, read_committed_offset,
    read_compact_partitions, read_error_code, read_partition_code, read_partitions, read_produced,
    read_producer_id, timeout_ms_of, without_fields, write_committed_offset,
    write_compact_partitions, write_partitions,
};
use crate::history::Offset;
use crate::kafka::wire::batch::ProducerIdAndEpoch;
use crate::kafka::wire::codec::{ByteWriter, COMPACT_NULL, DecodeError};
use crate::kafka::wire::errors::ErrorCode;

const INIT_TRANSACTIONAL_ID: Api = Api { key: 22, version: 1 };
const ADD_PARTITIONS_TO_TXN: Api = Api { key: 24, version: 2 };
const ADD_OFFSETS_TO_TXN: Api = Api { key: 25, version: 2 };
const STABLE_OFFSET_FETCH: Api = Api { key: 9, version: 7 };

// The version of these requests tells the broker which protocol the producer uses.
const PRODUCE_V1: Api = Api { key: 0, version: 11 };
const PRODUCE_V2: Api = Api { key: 0, version: 12 };
const END_TXN_V1: Api = Api { key: 26, version: 2 };
const END_TXN_V2: Api = Api { key: 26, version: 5 };
const TXN_OFFSET_COMMIT_V1: Api = Api { key: 28, version: 3 };
const TXN_OFFSET_COMMIT_V2: Api = Api { key: 28, version: 5 };

/// The version of the transaction protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionProtocol {
    V1,
    V2,
}

/// The highest API versions that transactional offset commits use.
pub(crate) const REQUIRED_OFFSET_COMMIT_APIS: [Api; 2] = [TXN_OFFSET_COMMIT_V2, END_TXN_V2];

/// Builds an `InitProducerId` request for a transactional ID.
pub(crate) fn init_producer_id(
    transactional_id: &str,
    timeout: Duration,
) -> Request<InitProducerIdResponse> {
    let body = ByteWriter::default().string(transactional_id).i32(timeout_ms_of(timeout));
    build_request(INIT_TRANSACTIONAL_ID, body, read_producer_id)
}

fn write_producer_fields(transactional_id: &str, producer: ProducerIdAndEpoch) -> ByteWriter {
    ByteWriter::default().string(transactional_id).i64(producer.id).i16(producer.epoch)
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
    build_request(ADD_PARTITIONS_TO_TXN, body, |reader| {
        let _throttle_ms = reader.i32()?;
        read_partitions(reader, read_partition_code)
    })
}

/// Builds an `AddOffsetsToTxn` request (version 1 only).
pub(crate) fn add_offsets_to_txn(
    transactional_id: &str,
    producer: ProducerIdAndEpoch,
    group: &str,
) -> Request<ErrorCode> {
    build_request(
        ADD_OFFSETS_TO_TXN,
        write_producer_fields(transactional_id, producer).string(group),
        read_error_code,
    )
}

/// Builds a transactional `Produce` request for one batch.
pub(crate) fn produce(
    protocol: TransactionProtocol,
    transactional_id: &str,
    partition: &TopicPartition,
    batch: &[u8],
    timeout: Duration,
) -> Request<ProduceResponse> {
    let head = ByteWriter::default()
        .empty_tags()
        .compact_bytes(transactional_id.as_bytes())
        .i16(ACKS_ALL)
        .i32(timeout_ms_of(timeout));
    let target = [(partition.clone(), ())];
    let body = write_compact_partitions(head, &target, |writer, ()| {
        writer.compact_bytes(batch).empty_tags()
    });
    let api = if protocol == TransactionProtocol::V1 { PRODUCE_V1 } else { PRODUCE_V2 };
    build_request(api, body.empty_tags(), |reader| {
        reader.skip_tags()?;
        let produced = read_compact_partitions(reader, |reader| {
            let produced = read_produced(reader)?;
            let _record_errors = reader.compact_array(|reader| {
                let _record_index = reader.i32()?;
                let _message = reader.compact_bytes()?;
                reader.skip_tags()
            })?;
            let _message = reader.compact_bytes()?;
            Ok(produced)
        })?;
        let _throttle_ms = reader.i32()?;
        reader.skip_tags()?;
        match produced[..] {
            [(_, produced)] => Ok(produced),
            _ => Err(DecodeError("produce response must have exactly one partition".into())),
        }
    })
}

pub(crate) struct EndTxnResponse {
    pub(crate) code: ErrorCode,
    /// The producer's identity for the next transaction (version 2 only).
    pub(crate) next_producer: Option<ProducerIdAndEpoch>,
}

/// Builds an `EndTxn` request.
pub(crate) fn end_txn(
    protocol: TransactionProtocol,
    transactional_id: &str,
    producer: ProducerIdAndEpoch,
    commit: bool,
) -> Request<EndTxnResponse> {
    if protocol == TransactionProtocol::V1 {
        let body = write_producer_fields(transactional_id, producer).bool(commit);
        return build_request(END_TXN_V1, body, |reader| {
            Ok(EndTxnResponse { code: read_error_code(reader)?, next_producer: None })
        });
    }
    let body = ByteWriter::default()
        .empty_tags()
        .compact_bytes(transactional_id.as_bytes())
        .i64(producer.id)
        .i16(producer.epoch);
    build_request(END_TXN_V2, body.bool(commit).empty_tags(), |reader| {
        reader.skip_tags()?;
        let code = read_error_code(reader)?;
        let next = ProducerIdAndEpoch { id: reader.i64()?, epoch: reader.i16()? };
        reader.skip_tags()?;
        Ok(EndTxnResponse { code, next_producer: Some(next) })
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
    producer: ProducerIdAndEpoch,
    group_metadata: ConsumerGroupMetadata<'_>,
    next_offsets: &[(TopicPartition, Offset)],
) -> Request<PartitionResults<()>> {
    let head = ByteWriter::default().empty_tags().compact_bytes(transactional_id.as_bytes());
    let head =
        head.compact_bytes(group_metadata.group.as_bytes()).i64(producer.id).i16(producer.epoch);
    let head = head.i32(group_metadata.generation).compact_bytes(group_metadata.member.as_bytes());
    let head = head.i8(COMPACT_NULL); // instance ID
    let body = write_compact_partitions(head, next_offsets, |writer, offset| {
        write_committed_offset(writer, *offset)
    });
    let api = match protocol {
        TransactionProtocol::V1 => TXN_OFFSET_COMMIT_V1,
        TransactionProtocol::V2 => TXN_OFFSET_COMMIT_V2,
    };
    build_request(api, body.empty_tags(), read_commit_response)
}

/// Builds an `OffsetFetch` request with `require_stable`, which the broker rejects while a
/// transactional offset commit is pending.
pub(crate) fn stable_offset_fetch(
    group: &str,
    partitions: &[TopicPartition],
) -> Request<PartitionResults<Offset>> {
    let head = ByteWriter::default().empty_tags().compact_bytes(group.as_bytes());
    let body = write_compact_partitions(head, &without_fields(partitions), |writer, ()| writer);
    let require_stable = true;
    build_request(STABLE_OFFSET_FETCH, body.bool(require_stable).empty_tags(), |reader| {
        reader.skip_tags()?;
        let _throttle_ms = reader.i32()?;
        let mut committed = read_compact_partitions(reader, read_committed_offset)?;
        let code = reader.i16()?;
        reader.skip_tags()?;
        // An error of the whole group applies to each partition.
        if code != 0 {
            for (_, result) in &mut committed {
                result.code = code;
            }
        }
        Ok(committed)
    })
}
