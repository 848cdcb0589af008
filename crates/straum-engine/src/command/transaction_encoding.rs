//! Encoding of the transaction commands.
//!
//! ```text
//! init-producer = 11 transactional-id timeout new-producer flags expected? observed?
//!                                                    flags: 1 expected, 2 observed
//! add           = 12 issuer participant name         participant: 0 log, 1 group
//! stage-offset  = 13 issuer group log offset metadata
//! end           = 14 issuer flags new-producer control-record
//!                                                    flags: 1 commit, 2 bump the epoch
//! expire-offset = 15 group log time
//! expire-idle   = (18 | 19) time max-count           18 producers, 19 transactional ids
//! issuer        = transactional-id producer number
//! expected      = producer
//! observed      = producer number
//! producer      = id epoch
//! ```

use super::encoding::read_name;
use super::{
    Command, Expiration, ProducerEpoch, TransactionEnd, TransactionParticipant,
    TransactionalProducer,
};
use crate::bytes::{ByteReader, put_bytes, put_varint};

pub(super) const INIT_PRODUCER: u8 = 11;
pub(super) const ADD_TO_TRANSACTION: u8 = 12;
pub(super) const STAGE_OFFSET: u8 = 13;
pub(super) const END_TRANSACTION: u8 = 14;
pub(super) const EXPIRE_OFFSET: u8 = 15;
const EXPIRE_PRODUCERS: u8 = 18;
const EXPIRE_TRANSACTIONAL_IDS: u8 = 19;

const HAS_EXPECTED: u8 = 1;
const HAS_OBSERVED: u8 = 2;
const IS_COMMIT: u8 = 1;
const BUMPS_EPOCH: u8 = 2;
/// The byte that says that a participant is a group. For a log, it is 0.
const IS_GROUP: u8 = 1;

pub(crate) fn put_producer_epoch(producer: ProducerEpoch, out: &mut Vec<u8>) {
    put_varint(producer.id, out);
    put_varint(producer.epoch.into(), out);
}

pub(crate) fn read_producer_epoch(reader: &mut ByteReader<'_>) -> Option<ProducerEpoch> {
    Some(ProducerEpoch { id: reader.varint()?, epoch: reader.varint()?.try_into().ok()? })
}

fn put_kind_and_producer(kind: u8, issuer: &TransactionalProducer<'_>, out: &mut Vec<u8>) {
    out.push(kind);
    put_bytes(issuer.transactional_id.as_bytes(), out);
    put_producer_epoch(issuer.producer, out);
    put_varint(issuer.transaction, out);
}

fn read_transactional_producer<'a>(
    reader: &mut ByteReader<'a>,
) -> Option<TransactionalProducer<'a>> {
    let transactional_id = read_name(reader)?;
    let producer = read_producer_epoch(reader)?;
    Some(TransactionalProducer { transactional_id, producer, transaction: reader.varint()? })
}

/// Reads a flags byte and rejects unknown flags.
fn read_flags(reader: &mut ByteReader<'_>, valid_flags: u8) -> Option<u8> {
    reader.byte().filter(|flags| flags & !valid_flags == 0)
}

/// Encodes a transaction command. Ignores any other command.
pub(super) fn encode(command: &Command<'_>, out: &mut Vec<u8>) {
    match command {
        Command::InitProducer {
            transactional_id,
            timeout_ms,
            new_producer_id,
            expected,
            observed,
        } => {
            out.push(INIT_PRODUCER);
            put_bytes(transactional_id.as_bytes(), out);
            put_varint((*timeout_ms).into(), out);
            put_varint(*new_producer_id, out);
            let has_expected = if expected.is_some() { HAS_EXPECTED } else { 0 };
            out.push(has_expected | if observed.is_some() { HAS_OBSERVED } else { 0 });
            if let Some(expected) = expected {
                put_producer_epoch(*expected, out);
            }
            if let Some((producer, number)) = observed {
                put_producer_epoch(*producer, out);
                put_varint(*number, out);
            }
        }
        Command::AddToTransaction { issuer, participant } => {
            put_kind_and_producer(ADD_TO_TRANSACTION, issuer, out);
            let is_group = matches!(participant, TransactionParticipant::Group(_));
            out.push(is_group.into());
            put_bytes(participant.name().as_bytes(), out);
        }
        Command::StageOffset { issuer, group, log, offset, metadata } => {
            put_kind_and_producer(STAGE_OFFSET, issuer, out);
            put_bytes(group.as_bytes(), out);
            put_bytes(log.as_bytes(), out);
            put_varint(*offset, out);
            put_bytes(metadata, out);
        }
        Command::EndTransaction(TransactionEnd {
            issuer,
            is_commit,
            bumps_epoch,
            new_producer_id,
            control_record,
        }) => {
            put_kind_and_producer(END_TRANSACTION, issuer, out);
            let is_commit = if *is_commit { IS_COMMIT } else { 0 };
            out.push(is_commit | if *bumps_epoch { BUMPS_EPOCH } else { 0 });
            put_varint(*new_producer_id, out);
            put_bytes(control_record, out);
        }
        Command::ExpireOffset { group, log, time_ms } => {
            out.push(EXPIRE_OFFSET);
            put_bytes(group.as_bytes(), out);
            put_bytes(log.as_bytes(), out);
            put_varint(*time_ms, out);
        }
        Command::ExpireProducers(expiration) => put_expiration(EXPIRE_PRODUCERS, *expiration, out),
        Command::ExpireTransactionalIds(expiration) => {
            put_expiration(EXPIRE_TRANSACTIONAL_IDS, *expiration, out);
        }
        _ => {}
    }
}

fn put_expiration(kind: u8, expiration: Expiration, out: &mut Vec<u8>) {
    out.push(kind);
    put_varint(expiration.time_ms, out);
    put_varint(expiration.max_count.into(), out);
}

fn read_expiration(reader: &mut ByteReader<'_>) -> Option<Expiration> {
    Some(Expiration { time_ms: reader.varint()?, max_count: reader.varint32()? })
}

/// Decodes the body of a command of this kind, or returns `None` if it is invalid.
pub(super) fn decode<'a>(kind: u8, reader: &mut ByteReader<'a>) -> Option<Command<'a>> {
    Some(match kind {
        INIT_PRODUCER => {
            let transactional_id = read_name(reader)?;
            let timeout_ms = reader.varint32()?;
            let new_producer_id = reader.varint()?;
            let flags = read_flags(reader, HAS_EXPECTED | HAS_OBSERVED)?;
            let mut expected = None;
            if flags & HAS_EXPECTED != 0 {
                expected = Some(read_producer_epoch(reader)?);
            }
            let mut observed = None;
            if flags & HAS_OBSERVED != 0 {
                observed = Some((read_producer_epoch(reader)?, reader.varint()?));
            }
            Command::InitProducer {
                transactional_id,
                timeout_ms,
                new_producer_id,
                expected,
                observed,
            }
        }
        ADD_TO_TRANSACTION => {
            let issuer = read_transactional_producer(reader)?;
            let is_group = read_flags(reader, IS_GROUP)?;
            let name = read_name(reader)?;
            let participant = match is_group {
                0 => TransactionParticipant::Log(name),
                _ => TransactionParticipant::Group(name),
            };
            Command::AddToTransaction { issuer, participant }
        }
        STAGE_OFFSET => Command::StageOffset {
            issuer: read_transactional_producer(reader)?,
            group: read_name(reader)?,
            log: read_name(reader)?,
            offset: reader.varint()?,
            metadata: reader.length_prefixed_bytes()?,
        },
        END_TRANSACTION => {
            let issuer = read_transactional_producer(reader)?;
            let flags = read_flags(reader, IS_COMMIT | BUMPS_EPOCH)?;
            let is_commit = flags & IS_COMMIT != 0;
            let bumps_epoch = flags & BUMPS_EPOCH != 0;
            let new_producer_id = reader.varint()?;
            let control_record = reader.length_prefixed_bytes()?;
            Command::EndTransaction(TransactionEnd {
                issuer,
                is_commit,
                bumps_epoch,
                new_producer_id,
                control_record,
            })
        }
        EXPIRE_OFFSET => Command::ExpireOffset {
            group: read_name(reader)?,
            log: read_name(reader)?,
            time_ms: reader.varint()?,
        },
        EXPIRE_PRODUCERS => Command::ExpireProducers(read_expiration(reader)?),
        EXPIRE_TRANSACTIONAL_IDS => Command::ExpireTransactionalIds(read_expiration(reader)?),
        _ => return None,
    })
}
