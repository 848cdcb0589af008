//! The bytes of the commands of transactions.
//!
//! ```text
//! initialize = 11 transactional-id timeout new-producer flags expected? seen?   flags: 1 expected, 2 seen
//! join       = 12 by part name                             part: 0 a log, 1 a group
//! stage      = 13 by group log offset metadata
//! end        = 14 by how new-producer control              how: 1 commits, 2 raises the epoch
//! expire     = 15 group log time
//! by         = transactional-id epoch-of-producer number
//! expected   = epoch-of-producer
//! seen       = epoch-of-producer number
//! epoch-of-producer = producer epoch
//! ```

use super::bytes::name;
use super::{Command, ProducerEpoch, TransactionEnd, TransactionPart, TransactionalProducer};
use crate::bytes::{ByteReader, put_bytes, put_varint};

pub(super) const INITIALIZE: u8 = 11;
pub(super) const JOIN: u8 = 12;
pub(super) const STAGE: u8 = 13;
pub(super) const END: u8 = 14;
pub(super) const EXPIRE: u8 = 15;

const HAS_EXPECTED: u8 = 1;
const HAS_SEEN: u8 = 2;
const COMMITS: u8 = 1;
const RAISES_EPOCH: u8 = 2;

pub(crate) fn put_producer(producer: ProducerEpoch, out: &mut Vec<u8>) {
    put_varint(producer.id, out);
    put_varint(producer.epoch.into(), out);
}

pub(crate) fn take_producer(reader: &mut ByteReader<'_>) -> Option<ProducerEpoch> {
    Some(ProducerEpoch { id: reader.varint()?, epoch: reader.varint()?.try_into().ok()? })
}

fn put_by(kind: u8, by: &TransactionalProducer<'_>, out: &mut Vec<u8>) {
    out.push(kind);
    put_bytes(by.transactional_id.as_bytes(), out);
    put_producer(by.producer, out);
    put_varint(by.transaction, out);
}

fn take_by<'a>(reader: &mut ByteReader<'a>) -> Option<TransactionalProducer<'a>> {
    let (transactional_id, producer) = (name(reader)?, take_producer(reader)?);
    Some(TransactionalProducer { transactional_id, producer, transaction: reader.varint()? })
}

/// Flags that are among those that exist.
fn take_flags(reader: &mut ByteReader<'_>, all: u8) -> Option<u8> {
    reader.byte().filter(|flags| flags & !all == 0)
}

/// Appends a command of a transaction. Others are left out.
pub(super) fn put(command: &Command<'_>, out: &mut Vec<u8>) {
    match command {
        Command::Initialize { transactional_id, timeout_ms, new_producer, expected, seen } => {
            out.push(INITIALIZE);
            put_bytes(transactional_id.as_bytes(), out);
            put_varint((*timeout_ms).into(), out);
            put_varint(*new_producer, out);
            let has_expected = if expected.is_some() { HAS_EXPECTED } else { 0 };
            out.push(has_expected | if seen.is_some() { HAS_SEEN } else { 0 });
            if let Some(expected) = expected {
                put_producer(*expected, out);
            }
            if let Some((producer, number)) = seen {
                put_producer(*producer, out);
                put_varint(*number, out);
            }
        }
        Command::Join { by, part } => {
            put_by(JOIN, by, out);
            let (is_group, name) = part.name();
            out.push(is_group.into());
            put_bytes(name.as_bytes(), out);
        }
        Command::Stage { by, group, log, offset, metadata } => {
            put_by(STAGE, by, out);
            put_bytes(group.as_bytes(), out);
            put_bytes(log.as_bytes(), out);
            put_varint(*offset, out);
            put_bytes(metadata, out);
        }
        Command::End(TransactionEnd { by, commits, raises_epoch, new_producer, control }) => {
            put_by(END, by, out);
            let commits = if *commits { COMMITS } else { 0 };
            out.push(commits | if *raises_epoch { RAISES_EPOCH } else { 0 });
            put_varint(*new_producer, out);
            put_bytes(control, out);
        }
        Command::Expire { group, log, time_ms } => {
            out.push(EXPIRE);
            put_bytes(group.as_bytes(), out);
            put_bytes(log.as_bytes(), out);
            put_varint(*time_ms, out);
        }
        _ => {}
    }
}

/// Takes a command of this kind; none if these bytes do not begin with the rest of one.
pub(super) fn take<'a>(kind: u8, reader: &mut ByteReader<'a>) -> Option<Command<'a>> {
    Some(match kind {
        INITIALIZE => {
            let (transactional_id, timeout_ms) = (name(reader)?, reader.varint32()?);
            let (new_producer, flags) =
                (reader.varint()?, take_flags(reader, HAS_EXPECTED | HAS_SEEN)?);
            let mut expected = None;
            if flags & HAS_EXPECTED != 0 {
                expected = Some(take_producer(reader)?);
            }
            let mut seen = None;
            if flags & HAS_SEEN != 0 {
                seen = Some((take_producer(reader)?, reader.varint()?));
            }
            Command::Initialize { transactional_id, timeout_ms, new_producer, expected, seen }
        }
        JOIN => {
            let (by, is_group, name) = (take_by(reader)?, take_flags(reader, 1)?, name(reader)?);
            let part = match is_group {
                0 => TransactionPart::Log(name),
                _ => TransactionPart::Group(name),
            };
            Command::Join { by, part }
        }
        STAGE => Command::Stage {
            by: take_by(reader)?,
            group: name(reader)?,
            log: name(reader)?,
            offset: reader.varint()?,
            metadata: reader.bytes()?,
        },
        END => {
            let (by, how) = (take_by(reader)?, take_flags(reader, COMMITS | RAISES_EPOCH)?);
            let (commits, raises_epoch) = (how & COMMITS != 0, how & RAISES_EPOCH != 0);
            let (new_producer, control) = (reader.varint()?, reader.bytes()?);
            Command::End(TransactionEnd { by, commits, raises_epoch, new_producer, control })
        }
        EXPIRE => {
            Command::Expire { group: name(reader)?, log: name(reader)?, time_ms: reader.varint()? }
        }
        _ => return None,
    })
}
