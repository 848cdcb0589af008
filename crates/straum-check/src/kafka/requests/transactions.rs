//! The requests of transactional producers, in both versions of the transactions' protocol.
//!
//! In version 1 a producer announces each partition and group. In version 2 the broker adds them itself, and each end of a
//! transaction raises the epoch (KIP-890). Only newer requests have that, and these begin and end with tagged fields.

use super::{
    ErrorCode, Offset, Partition, PerPartition, Request, by_compact_partition, by_partition,
    committed_offset, compact_partitions, partitions, producer_id, request,
};
use crate::kafka::bytes::{ByteReader, ByteWriter, Malformed};

/// The version of the transactions' protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::kafka) enum Protocol {
    V1,
    V2,
}

/// The newest requests that offset commits in transactions use: `TxnOffsetCommit` and `EndTxn` of version 2 of the protocol.
pub(in crate::kafka) const NEEDED_FOR_OFFSETS: [(i16, i16); 2] = [(28, 5), (26, 5)];

/// A producer id and its epoch.
pub(in crate::kafka) type Identity = (i64, i16);

/// `InitProducerId` of a transactional id: an error code, the id and its epoch.
pub(in crate::kafka) fn init(id: &str, timeout_ms: i32) -> Request<(ErrorCode, i64, i16)> {
    request((22, 1), ByteWriter::default().string(id).i32(timeout_ms), producer_id)
}

fn identified(id: &str, (producer, epoch): Identity) -> ByteWriter {
    ByteWriter::default().string(id).i64(producer).i16(epoch)
}

/// `AddPartitionsToTxn` of one partition, for version 1.
pub(in crate::kafka) fn add_partition(
    id: &str,
    producer: Identity,
    partition: &Partition,
) -> Request<PerPartition<()>> {
    let body =
        partitions(identified(id, producer), &[(partition.clone(), ())], |writer, ()| writer);
    request((24, 2), body, |reader| {
        reader.i32()?;
        by_partition(reader, |reader| Ok((reader.i16()?, ())))
    })
}

/// `AddOffsetsToTxn`, for version 1.
pub(in crate::kafka) fn add_group(id: &str, producer: Identity, group: &str) -> Request<ErrorCode> {
    request((25, 2), identified(id, producer).string(group), code)
}

fn code(reader: &mut ByteReader<'_>) -> Result<ErrorCode, Malformed> {
    reader.i32()?;
    reader.i16()
}

/// `Produce` of one batch in a transaction: an error code, and the offset of the first record.
pub(in crate::kafka) fn produce(
    protocol: Protocol,
    id: &str,
    partition: &Partition,
    batch: &[u8],
    timeout_ms: i32,
) -> Request<(ErrorCode, Offset)> {
    let head = ByteWriter::default().no_tags().compact(id.as_bytes()).i16(-1).i32(timeout_ms);
    let to = [(partition.clone(), ())];
    let body = compact_partitions(head, &to, |writer, ()| writer.compact(batch).no_tags());
    let version = if protocol == Protocol::V1 { 11 } else { 12 };
    request((0, version), body.no_tags(), |reader| {
        reader.skip_tags()?;
        let produced = by_compact_partition(reader, |reader| {
            let produced = (reader.i16()?, reader.i64()?);
            reader.take(16)?;
            reader.compact_array(|reader| {
                reader.i32()?;
                reader.compact()?;
                reader.skip_tags()
            })?;
            reader.compact()?;
            Ok(produced)
        })?;
        reader.i32()?;
        reader.skip_tags()?;
        match produced[..] {
            [(_, produced)] => Ok(produced),
            _ => Err(Malformed("it does not have one partition".into())),
        }
    })
}

/// `EndTxn`: an error code, and the producer's next identity, which only version 2 tells.
pub(in crate::kafka) fn end(
    protocol: Protocol,
    id: &str,
    (producer, epoch): Identity,
    commits: bool,
) -> Request<(ErrorCode, Option<Identity>)> {
    if protocol == Protocol::V1 {
        let body = identified(id, (producer, epoch)).i8(commits.into());
        return request((26, 2), body, |reader| Ok((code(reader)?, None)));
    }
    let body = ByteWriter::default().no_tags().compact(id.as_bytes()).i64(producer).i16(epoch);
    request((26, 5), body.i8(commits.into()).no_tags(), |reader| {
        reader.skip_tags()?;
        let (code, next) = (code(reader)?, (reader.i64()?, reader.i16()?));
        reader.skip_tags()?;
        Ok((code, Some(next)))
    })
}

/// A member of a group, which commits offsets in a transaction.
#[derive(Clone, Copy, Debug)]
pub(in crate::kafka) struct Committer<'a> {
    pub(in crate::kafka) group: &'a str,
    pub(in crate::kafka) generation: i32,
    pub(in crate::kafka) member: &'a str,
}

/// `TxnOffsetCommit`: the next offset that the group wants of each partition, if the transaction commits.
pub(in crate::kafka) fn commit_offsets(
    protocol: Protocol,
    id: &str,
    (producer, epoch): Identity,
    committer: Committer<'_>,
    next: &[(Partition, Offset)],
) -> Request<PerPartition<()>> {
    let head = ByteWriter::default().no_tags().compact(id.as_bytes());
    let head = head.compact(committer.group.as_bytes()).i64(producer).i16(epoch);
    let head = head.i32(committer.generation).compact(committer.member.as_bytes());
    let no_instance = head.i8(0);
    let body = compact_partitions(no_instance, next, |writer, offset| {
        writer.i64(*offset).i32(-1).compact(b"").no_tags()
    });
    let version = if protocol == Protocol::V1 { 3 } else { 5 };
    request((28, version), body.no_tags(), |reader| {
        reader.skip_tags()?;
        reader.i32()?;
        let codes = by_compact_partition(reader, |reader| Ok((reader.i16()?, ())))?;
        reader.skip_tags()?;
        Ok(codes)
    })
}

/// `OffsetFetch` of what is committed for good: refused while a transaction may still change it.
pub(in crate::kafka) fn stable_offsets(
    group: &str,
    of: &[Partition],
) -> Request<PerPartition<Offset>> {
    let all: Vec<_> = of.iter().map(|partition| (partition.clone(), ())).collect();
    let head = ByteWriter::default().no_tags().compact(group.as_bytes());
    let body = compact_partitions(head, &all, |writer, ()| writer).i8(1).no_tags();
    request((9, 7), body, |reader| {
        reader.skip_tags()?;
        reader.i32()?;
        let mut committed = by_compact_partition(reader, committed_offset)?;
        let code = reader.i16()?;
        reader.skip_tags()?;
        for (_, (its_code, _)) in committed.iter_mut().filter(|_| code != 0) {
            *its_code = code;
        }
        Ok(committed)
    })
}
