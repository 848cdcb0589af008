//! Command encoding. It is the same on disk, in a cluster journal and between replicas.
//!
//! ```text
//! command  = 1 log payload                             append one offset at the entry's time
//!          | 2 log flags count time? producer? transaction? payload
//!                                                      append
//!          | 3 group log mode offset metadata          commit offset; mode: 0 advance, 1 overwrite
//!          | 4 group log                               delete offset
//!          | 5 name length+1 (0: delete) value         set register
//!          | 6 log                                     delete log
//!          | 7 log before                              truncate
//!          | 8 size log flags count time? producer? transaction? location
//!                                                      append a reference to a data object
//!          | 10 log id prefix end checkpoint           compact
//!          | 11 to 15, 18, 19                          see transaction_encoding.rs
//!          | 16 register id (16) partitions max-total metadata
//!                                                      put topic
//!          | 17 register                               delete topic
//!          | 20 to 25                                  see share.rs
//! flags    = 1 time, 2 producer, 4 transaction, 8 has predecessor
//! producer = id epoch first-sequence
//! ```
//!
//! The command kind, `flags` and `mode` are one byte each. Integers are varints. Strings and byte
//! strings are length-prefixed.

use super::{
    Append, Command, MAX_NAME_BYTES, MAX_PAYLOAD_BYTES, OffsetCommitMode, PayloadRef,
    ProducerSequence,
};
use super::{share, transaction_encoding};
use crate::bytes::{ByteReader, length_prefixed_len, put_bytes, put_varint, varint_len};

const APPEND_ONE: u8 = 1;
const APPEND: u8 = 2;
const COMMIT_OFFSET: u8 = 3;
const DELETE_OFFSET: u8 = 4;
const SET_REGISTER: u8 = 5;
const DELETE_LOG: u8 = 6;
const TRUNCATE: u8 = 7;
const APPEND_REF: u8 = 8;
/// Not a command: this tag introduces the conditions of a write batch.
pub(super) const CONDITIONS: u8 = 9;
const COMPACT: u8 = 10;
const PUT_TOPIC: u8 = 16;
const DELETE_TOPIC: u8 = 17;

const HAS_TIME: u8 = 1;
const HAS_PRODUCER: u8 = 2;
const HAS_TRANSACTION: u8 = 4;
const HAS_PREDECESSOR: u8 = 8;

/// The exclusive upper bound on producer sequence numbers.
pub(crate) const SEQUENCE_MODULUS: u32 = 1 << 31;

pub(crate) fn encoded_len(command: &Command<'_>) -> usize {
    let string_len = |string: &str| length_prefixed_len(string.len());
    1 + match command {
        Command::Append(append) if has_short_form(append) => {
            string_len(append.log) + length_prefixed_len(append.payload.len())
        }
        Command::Append(append) => append_encoded_len(append),
        Command::AppendRef(PayloadRef { append, size_bytes }) => {
            varint_len((*size_bytes).into()) + append_encoded_len(append)
        }
        Command::CommitOffset { group, log, offset, metadata, .. } => {
            string_len(group)
                + string_len(log)
                + 1
                + varint_len(*offset)
                + length_prefixed_len(metadata.len())
        }
        other => {
            let mut bytes = Vec::new();
            put_command(other, &mut bytes);
            return bytes.len();
        }
    }
}

/// Returns whether an append can be encoded as just a log name and a payload.
fn has_short_form(append: &Append<'_>) -> bool {
    let Append { count, time_ms, producer, transaction, .. } = *append;
    count == 1 && time_ms.is_none() && producer.is_none() && transaction.is_none()
}

/// Returns the encoded size of a long-form append, excluding the kind byte.
fn append_encoded_len(append: &Append<'_>) -> usize {
    let Append { log, payload, count, time_ms, producer, transaction, .. } = append;
    let producer_bytes = producer.as_ref().map_or(0, |producer| {
        let ProducerSequence { id, epoch, first_sequence } = *producer;
        varint_len(id) + varint_len(epoch.into()) + varint_len(first_sequence.into())
    });
    let count_bytes = varint_len((*count).into());
    length_prefixed_len(log.len())
        + 1
        + count_bytes
        + time_ms.map_or(0, varint_len)
        + producer_bytes
        + transaction.map_or(0, varint_len)
        + length_prefixed_len(payload.len())
}

/// Encodes a command that has already been validated.
pub(crate) fn put_command(command: &Command<'_>, out: &mut Vec<u8>) {
    let payload = put_command_header(command, out);
    out.extend_from_slice(payload);
}

/// Encodes a command up to its payload, and returns the payload, which is empty if the command has
/// none.
pub(crate) fn put_command_header<'a>(command: &Command<'a>, out: &mut Vec<u8>) -> &'a [u8] {
    match command {
        Command::Append(append) if has_short_form(append) => {
            out.push(APPEND_ONE);
            put_bytes(append.log.as_bytes(), out);
            put_varint(append.payload.len() as u64, out);
            return append.payload;
        }
        Command::Append(append) => {
            out.push(APPEND);
            return put_append_header(append, out);
        }
        Command::AppendRef(PayloadRef { append, size_bytes }) => {
            out.push(APPEND_REF);
            put_varint((*size_bytes).into(), out);
            return put_append_header(append, out);
        }
        Command::CommitOffset { group, log, offset, metadata, mode } => {
            out.push(COMMIT_OFFSET);
            put_bytes(group.as_bytes(), out);
            put_bytes(log.as_bytes(), out);
            out.push(u8::from(*mode == OffsetCommitMode::Overwrite));
            put_varint(*offset, out);
            put_bytes(metadata, out);
        }
        Command::DeleteOffset { group, log } => {
            out.push(DELETE_OFFSET);
            put_bytes(group.as_bytes(), out);
            put_bytes(log.as_bytes(), out);
        }
        Command::SetRegister { name, value } => {
            out.push(SET_REGISTER);
            put_bytes(name.as_bytes(), out);
            put_varint(value.map_or(0, |value| value.len() as u64 + 1), out);
            out.extend_from_slice(value.unwrap_or_default());
        }
        Command::PutTopic { register, id, partitions, max_total_partitions, metadata } => {
            out.push(PUT_TOPIC);
            put_bytes(register.as_bytes(), out);
            out.extend_from_slice(&id.to_le_bytes());
            put_varint((*partitions).into(), out);
            put_varint((*max_total_partitions).into(), out);
            put_bytes(metadata, out);
        }
        Command::DeleteTopic { register } => {
            out.push(DELETE_TOPIC);
            put_bytes(register.as_bytes(), out);
        }
        Command::DeleteLog { log } => {
            out.push(DELETE_LOG);
            put_bytes(log.as_bytes(), out);
        }
        Command::Truncate { log, before } => {
            out.push(TRUNCATE);
            put_bytes(log.as_bytes(), out);
            put_varint(*before, out);
        }
        Command::Compact { log, id, prefix, end, checkpoint } => {
            out.push(COMPACT);
            put_bytes(log.as_bytes(), out);
            put_varint(*id, out);
            put_bytes(prefix.as_bytes(), out);
            put_varint(*end, out);
            put_bytes(checkpoint, out);
        }
        Command::Share(command) => share::encode(command, out),
        other => transaction_encoding::encode(other, out),
    }
    &[]
}

fn put_append_header<'a>(append: &Append<'a>, out: &mut Vec<u8>) -> &'a [u8] {
    let Append { log, payload, count, time_ms, producer, has_predecessor, transaction } = *append;
    put_bytes(log.as_bytes(), out);
    let has_time = if time_ms.is_some() { HAS_TIME } else { 0 };
    let has_producer = if producer.is_some() { HAS_PRODUCER } else { 0 };
    let has_transaction = if transaction.is_some() { HAS_TRANSACTION } else { 0 };
    let has_predecessor = if has_predecessor { HAS_PREDECESSOR } else { 0 };
    out.push(has_time | has_producer | has_transaction | has_predecessor);
    put_varint(count.into(), out);
    if let Some(time_ms) = time_ms {
        put_varint(time_ms, out);
    }
    if let Some(ProducerSequence { id, epoch, first_sequence }) = producer {
        put_varint(id, out);
        put_varint(epoch.into(), out);
        put_varint(first_sequence.into(), out);
    }
    if let Some(transaction) = transaction {
        put_varint(transaction, out);
    }
    put_varint(payload.len() as u64, out);
    payload
}

/// Decodes a command, or returns `None` if the input does not start with a valid one.
pub(crate) fn read_command<'a>(reader: &mut ByteReader<'a>) -> Option<Command<'a>> {
    let kind = reader.byte()?;
    Some(match kind {
        APPEND_ONE => {
            let log = read_name(reader)?;
            let payload = read_payload(reader)?;
            Command::Append(Append::new(log, payload))
        }
        APPEND => Command::Append(read_append(reader)?),
        COMMIT_OFFSET => {
            let group = read_name(reader)?;
            let log = read_name(reader)?;
            let mode = match reader.byte()? {
                0 => OffsetCommitMode::Advance,
                1 => OffsetCommitMode::Overwrite,
                _ => return None,
            };
            let offset = reader.varint()?;
            let metadata = reader.length_prefixed_bytes()?;
            Command::CommitOffset { group, log, offset, metadata, mode }
        }
        DELETE_OFFSET => {
            Command::DeleteOffset { group: read_name(reader)?, log: read_name(reader)? }
        }
        SET_REGISTER => {
            let name = read_name(reader)?;
            let value = match reader.varint_usize()?.checked_sub(1) {
                Some(length) => Some(reader.take(length)?),
                None => None,
            };
            Command::SetRegister { name, value }
        }
        DELETE_LOG => Command::DeleteLog { log: read_name(reader)? },
        TRUNCATE => Command::Truncate { log: read_name(reader)?, before: reader.varint()? },
        APPEND_REF => {
            let size_bytes = reader.varint32()?;
            Command::AppendRef(PayloadRef { size_bytes, append: read_append(reader)? })
        }
        PUT_TOPIC => Command::PutTopic {
            register: read_name(reader)?,
            id: u128::from_le_bytes(reader.array()?),
            partitions: reader.varint32()?,
            max_total_partitions: reader.varint32()?,
            metadata: reader.length_prefixed_bytes()?,
        },
        DELETE_TOPIC => Command::DeleteTopic { register: read_name(reader)? },
        COMPACT => Command::Compact {
            log: read_name(reader)?,
            id: reader.varint()?,
            prefix: read_name(reader)?,
            end: reader.varint()?,
            checkpoint: reader.length_prefixed_bytes()?,
        },
        kind if share::KINDS.contains(&kind) => Command::Share(share::decode(kind, reader)?),
        kind => transaction_encoding::decode(kind, reader)?,
    })
}

fn read_append<'a>(reader: &mut ByteReader<'a>) -> Option<Append<'a>> {
    let log = read_name(reader)?;
    let flags = reader.byte()?;
    let count = reader.varint32()?;
    if flags & !(HAS_TIME | HAS_PRODUCER | HAS_TRANSACTION | HAS_PREDECESSOR) != 0 || count == 0 {
        return None;
    }
    let time_ms = if flags & HAS_TIME != 0 { Some(reader.varint()?) } else { None };
    let producer =
        if flags & HAS_PRODUCER != 0 { Some(read_producer_sequence(reader)?) } else { None };
    let transaction = if flags & HAS_TRANSACTION != 0 { Some(reader.varint()?) } else { None };
    let has_predecessor = flags & HAS_PREDECESSOR != 0;
    Some(Append {
        log,
        payload: read_payload(reader)?,
        count,
        time_ms,
        producer,
        has_predecessor,
        transaction,
    })
}

fn read_producer_sequence(reader: &mut ByteReader<'_>) -> Option<ProducerSequence> {
    let id = reader.varint()?;
    let epoch = u16::try_from(reader.varint()?).ok()?;
    let first_sequence = reader.varint32().filter(|first| *first < SEQUENCE_MODULUS)?;
    Some(ProducerSequence { id, epoch, first_sequence })
}

pub(super) fn read_name<'a>(reader: &mut ByteReader<'a>) -> Option<&'a str> {
    reader.string().filter(|name| name.len() <= MAX_NAME_BYTES)
}

fn read_payload<'a>(reader: &mut ByteReader<'a>) -> Option<&'a [u8]> {
    reader.length_prefixed_bytes().filter(|payload| payload.len() <= MAX_PAYLOAD_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{
        ProducerEpoch, TransactionEnd, TransactionParticipant, TransactionalProducer,
    };

    const EPOCH: ProducerEpoch = ProducerEpoch { id: 300, epoch: 2 };

    const ISSUER: TransactionalProducer<'_> =
        TransactionalProducer { transactional_id: "t", producer: EPOCH, transaction: 300 };

    const END: TransactionEnd<'_> = TransactionEnd {
        issuer: ISSUER,
        is_commit: true,
        bumps_epoch: false,
        new_producer_id: 300,
        control_record: b"c",
    };

    /// Returns a command of each kind, including long-form appends with and without optional
    /// fields.
    fn sample_commands() -> Vec<Command<'static>> {
        let producer = Some(ProducerSequence { id: 300, epoch: 2, first_sequence: 7 });
        let append = Append::new("clé", b"hello");
        let share = |action| Command::Share(share::ShareCommand { group: "g", log: "k", action });
        let mut commands = vec![
            Command::Append(append),
            Command::Append(Append { count: 3, time_ms: Some(1 << 40), producer, ..append }),
            Command::Append(Append { count: 2, ..append }),
            Command::CommitOffset {
                group: "g",
                log: "k",
                offset: 7,
                metadata: b"m",
                mode: OffsetCommitMode::Advance,
            },
            Command::CommitOffset {
                group: "",
                log: "k",
                offset: 0,
                metadata: b"",
                mode: OffsetCommitMode::Overwrite,
            },
            Command::DeleteOffset { group: "g", log: "k" },
            Command::SetRegister { name: "r", value: Some(b"v") },
            Command::SetRegister { name: "r", value: Some(b"") },
            Command::SetRegister { name: "r", value: None },
            Command::DeleteLog { log: "k" },
            Command::Truncate { log: "k", before: 1 << 50 },
            Command::AppendRef(PayloadRef { append, size_bytes: 1_000 }),
            Command::PutTopic {
                register: "topic/t",
                id: u128::MAX - 1,
                partitions: 300,
                max_total_partitions: 200_000,
                metadata: b"m",
            },
            Command::DeleteTopic { register: "topic/t" },
            Command::Append(Append {
                producer,
                has_predecessor: true,
                transaction: Some(300),
                ..append
            }),
            Command::InitProducer {
                transactional_id: "t",
                timeout_ms: 60_000,
                new_producer_id: 1 << 60,
                expected: Some(EPOCH),
                observed: Some((EPOCH, 300)),
            },
            Command::InitProducer {
                transactional_id: "t",
                timeout_ms: 0,
                new_producer_id: 0,
                expected: None,
                observed: None,
            },
            Command::AddToTransaction {
                issuer: ISSUER,
                participant: TransactionParticipant::Log("k"),
            },
            Command::AddToTransaction {
                issuer: ISSUER,
                participant: TransactionParticipant::Group("g"),
            },
            Command::StageOffset {
                issuer: ISSUER,
                group: "g",
                log: "k",
                offset: 300,
                metadata: b"m",
            },
            Command::EndTransaction(END),
            Command::EndTransaction(TransactionEnd { is_commit: false, bumps_epoch: true, ..END }),
            Command::ExpireOffset { group: "g", log: "k", time_ms: 1 << 40 },
            Command::ExpireProducers(crate::Expiration { time_ms: 1 << 40, max_count: 300 }),
            Command::ExpireTransactionalIds(crate::Expiration { time_ms: 0, max_count: 1 }),
            Command::Compact {
                log: "k",
                id: 300,
                prefix: "k\0copies/1",
                end: 1 << 50,
                checkpoint: b"n",
            },
        ];
        commands.extend(share::sample_actions().map(share));
        commands
    }

    #[test]
    fn commands_round_trip_with_predicted_length() {
        let mut encoded = Vec::new();
        for command in sample_commands() {
            let before = encoded.len();
            put_command(&command, &mut encoded);
            assert_eq!(encoded.len() - before, encoded_len(&command), "{command:?}");
        }
        let mut reader = ByteReader(&encoded);
        for command in sample_commands() {
            assert_eq!(read_command(&mut reader), Some(command));
        }
        assert!(reader.is_empty());
    }

    #[test]
    fn truncated_command_is_rejected() {
        for command in sample_commands() {
            let mut bytes = Vec::new();
            put_command(&command, &mut bytes);
            for length in 0..bytes.len() {
                assert_eq!(read_command(&mut ByteReader(&bytes[..length])), None, "{command:?}");
            }
        }
    }

    #[test]
    fn invalid_kind_count_flag_or_mode_is_rejected() {
        let unknown_kinds = [0, CONDITIONS, 26, 255].map(|kind| vec![kind, 1, b'k', 1, b'm']);
        let no_offsets = vec![APPEND, 1, b'k', 0, 0, 1, b'm'];
        let unknown_flag = vec![APPEND, 1, b'k', 16, 1, 1, b'm'];
        let unknown_mode = vec![COMMIT_OFFSET, 1, b'g', 1, b'k', 2, 7, 0];
        for bytes in unknown_kinds.into_iter().chain([no_offsets, unknown_flag, unknown_mode]) {
            assert_eq!(read_command(&mut ByteReader(&bytes)), None, "{bytes:?}");
        }
    }

    /// The fixtures have the other kinds and flags.
    #[test]
    fn encoding_is_stable_across_releases() {
        let expiration = crate::Expiration { time_ms: 300, max_count: 7 };
        let producer = Some(ProducerSequence { id: 4, epoch: 5, first_sequence: 6 });
        let append = Append { producer, has_predecessor: true, ..Append::new("k", b"m") };
        for (command, bytes) in [
            (Command::ExpireProducers(expiration), &b"\x12\xac\x02\x07"[..]),
            (Command::ExpireTransactionalIds(expiration), b"\x13\xac\x02\x07"),
            (Command::Append(append), b"\x02\x01k\x0a\x01\x04\x05\x06\x01m"),
        ] {
            assert_eq!(read_command(&mut ByteReader(bytes)), Some(command));
        }
    }
}
