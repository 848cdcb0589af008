//! The bytes of commands, the same on disk, in a shared journal and between its replicas.
//!
//! ```text
//! command  = 1 log record                                     append one, at the time of its entry
//!          | 2 log flags count time? producer? transaction? record
//!                                                             append, flags: 1 a time, 2 a producer, 4 a transaction, 8 follows
//!          | 3 group log how offset metadata                  commit, how: 0 raise, 1 set
//!          | 4 group log                                      uncommit
//!          | 5 name length+1 (0: remove) value                  set
//!          | 6 log                                            drop
//!          | 7 log before                                     cut
//!          | 8 size log flags count time? producer? transaction? place
//!                                                             append what has so many bytes at a place in an object
//!          | 10 log id copies end note                        put copies in the place of all before an offset
//!          | 11 to 15                                         see transaction_bytes.rs
//!          | 16 register id (16) partitions max-total metadata   put a topic
//!          | 17 register                                      delete a topic
//! producer = id epoch first-sequence
//! ```
//!
//! Kinds, flags and `how` are one byte. Numbers are varints. Texts and bytes stand behind their length.

use super::transaction_bytes;
use super::{
    Append, Command, MAX_NAME_BYTES, MAX_RECORD_BYTES, OffsetCommitMode, Producer, RecordReference,
};
use crate::bytes::{ByteReader, bytes_with_length, put_bytes, put_varint, varint_bytes};

const APPEND_ONE: u8 = 1;
const APPEND: u8 = 2;
const COMMIT: u8 = 3;
const UNCOMMIT: u8 = 4;
const SET: u8 = 5;
const DROP: u8 = 6;
const CUT: u8 = 7;
const APPEND_REFERENCE: u8 = 8;
/// No command: the conditions of a write batch begin with it.
pub(super) const CONDITIONS: u8 = 9;
const COMPACT: u8 = 10;
const PUT_TOPIC: u8 = 16;
const DELETE_TOPIC: u8 = 17;

const HAS_TIME: u8 = 1;
const HAS_PRODUCER: u8 = 2;
const HAS_TRANSACTION: u8 = 4;
const FOLLOWS: u8 = 8;

/// Sequence numbers of producers are below this.
pub(crate) const SEQUENCES: u32 = 1 << 31;

pub(crate) fn command_bytes(command: &Command<'_>) -> usize {
    let text = |text: &str| bytes_with_length(text.len());
    1 + match command {
        Command::Append(append) if is_short(append) => {
            text(append.log) + bytes_with_length(append.record.len())
        }
        Command::Append(append) => append_bytes(append),
        Command::AppendReference(RecordReference { append, size_bytes }) => {
            varint_bytes((*size_bytes).into()) + append_bytes(append)
        }
        Command::Commit { group, log, offset, metadata, .. } => {
            text(group) + text(log) + 1 + varint_bytes(*offset) + bytes_with_length(metadata.len())
        }
        rare => {
            let mut bytes = Vec::new();
            put_command(rare, &mut bytes);
            return bytes.len();
        }
    }
}

/// Whether an append has a log and a record, and nothing else that must be written.
fn is_short(append: &Append<'_>) -> bool {
    let Append { count, time_ms, producer, transaction, .. } = *append;
    count == 1 && time_ms.is_none() && producer.is_none() && transaction.is_none()
}

/// The size of an append in the long form, without its kind, in bytes.
fn append_bytes(append: &Append<'_>) -> usize {
    let Append { log, record, count, time_ms, producer, transaction, .. } = append;
    let producer_bytes = producer.as_ref().map_or(0, |producer| {
        let Producer { id, epoch, first_sequence } = *producer;
        varint_bytes(id) + varint_bytes(epoch.into()) + varint_bytes(first_sequence.into())
    });
    let count_bytes = varint_bytes((*count).into());
    bytes_with_length(log.len())
        + 1
        + count_bytes
        + time_ms.map_or(0, varint_bytes)
        + producer_bytes
        + transaction.map_or(0, varint_bytes)
        + bytes_with_length(record.len())
}

/// Appends a command, whose sizes have been checked.
pub(crate) fn put_command(command: &Command<'_>, out: &mut Vec<u8>) {
    let record = put_command_head(command, out);
    out.extend_from_slice(record);
}

/// Appends a command up to its record, and returns that. It is empty if the command has none.
pub(crate) fn put_command_head<'a>(command: &Command<'a>, out: &mut Vec<u8>) -> &'a [u8] {
    match command {
        Command::Append(append) if is_short(append) => {
            out.push(APPEND_ONE);
            put_bytes(append.log.as_bytes(), out);
            put_varint(append.record.len() as u64, out);
            return append.record;
        }
        Command::Append(append) => {
            out.push(APPEND);
            return put_append_head(append, out);
        }
        Command::AppendReference(RecordReference { append, size_bytes }) => {
            out.push(APPEND_REFERENCE);
            put_varint((*size_bytes).into(), out);
            return put_append_head(append, out);
        }
        Command::Commit { group, log, offset, metadata, mode } => {
            out.push(COMMIT);
            put_bytes(group.as_bytes(), out);
            put_bytes(log.as_bytes(), out);
            out.push(u8::from(*mode == OffsetCommitMode::Set));
            put_varint(*offset, out);
            put_bytes(metadata, out);
        }
        Command::Uncommit { group, log } => {
            out.push(UNCOMMIT);
            put_bytes(group.as_bytes(), out);
            put_bytes(log.as_bytes(), out);
        }
        Command::Set { name, value } => {
            out.push(SET);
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
        Command::Drop { log } => {
            out.push(DROP);
            put_bytes(log.as_bytes(), out);
        }
        Command::Cut { log, before } => {
            out.push(CUT);
            put_bytes(log.as_bytes(), out);
            put_varint(*before, out);
        }
        Command::Compact { log, id, copies, end, note } => {
            out.push(COMPACT);
            put_bytes(log.as_bytes(), out);
            put_varint(*id, out);
            put_bytes(copies.as_bytes(), out);
            put_varint(*end, out);
            put_bytes(note, out);
        }
        rare => transaction_bytes::put(rare, out),
    }
    &[]
}

fn put_append_head<'a>(append: &Append<'a>, out: &mut Vec<u8>) -> &'a [u8] {
    let Append { log, record, count, time_ms, producer, follows, transaction } = *append;
    put_bytes(log.as_bytes(), out);
    let has_time = if time_ms.is_some() { HAS_TIME } else { 0 };
    let has_producer = if producer.is_some() { HAS_PRODUCER } else { 0 };
    let has_transaction = if transaction.is_some() { HAS_TRANSACTION } else { 0 };
    out.push(has_time | has_producer | has_transaction | if follows { FOLLOWS } else { 0 });
    put_varint(count.into(), out);
    if let Some(time_ms) = time_ms {
        put_varint(time_ms, out);
    }
    if let Some(Producer { id, epoch, first_sequence }) = producer {
        put_varint(id, out);
        put_varint(epoch.into(), out);
        put_varint(first_sequence.into(), out);
    }
    if let Some(transaction) = transaction {
        put_varint(transaction, out);
    }
    put_varint(record.len() as u64, out);
    record
}

/// Takes a command; none if these bytes do not begin with one.
pub(crate) fn take_command<'a>(reader: &mut ByteReader<'a>) -> Option<Command<'a>> {
    let kind = reader.byte()?;
    Some(match kind {
        APPEND_ONE => {
            let (log, record) = (name(reader)?, record(reader)?);
            Command::Append(Append::record(log, record))
        }
        APPEND => Command::Append(take_append(reader)?),
        COMMIT => {
            let (group, log) = (name(reader)?, name(reader)?);
            let mode = match reader.byte()? {
                0 => OffsetCommitMode::Raise,
                1 => OffsetCommitMode::Set,
                _ => return None,
            };
            let (offset, metadata) = (reader.varint()?, reader.bytes()?);
            Command::Commit { group, log, offset, metadata, mode }
        }
        UNCOMMIT => Command::Uncommit { group: name(reader)?, log: name(reader)? },
        SET => {
            let name = name(reader)?;
            let value = match reader.size()?.checked_sub(1) {
                Some(length) => Some(reader.take(length)?),
                None => None,
            };
            Command::Set { name, value }
        }
        DROP => Command::Drop { log: name(reader)? },
        CUT => Command::Cut { log: name(reader)?, before: reader.varint()? },
        APPEND_REFERENCE => {
            let size_bytes = reader.varint32()?;
            Command::AppendReference(RecordReference { size_bytes, append: take_append(reader)? })
        }
        PUT_TOPIC => Command::PutTopic {
            register: name(reader)?,
            id: u128::from_le_bytes(reader.array()?),
            partitions: reader.varint32()?,
            max_total_partitions: reader.varint32()?,
            metadata: reader.bytes()?,
        },
        DELETE_TOPIC => Command::DeleteTopic { register: name(reader)? },
        COMPACT => Command::Compact {
            log: name(reader)?,
            id: reader.varint()?,
            copies: name(reader)?,
            end: reader.varint()?,
            note: reader.bytes()?,
        },
        kind => transaction_bytes::take(kind, reader)?,
    })
}

fn take_append<'a>(reader: &mut ByteReader<'a>) -> Option<Append<'a>> {
    let (log, flags, count) = (name(reader)?, reader.byte()?, reader.varint32()?);
    if flags & !(HAS_TIME | HAS_PRODUCER | HAS_TRANSACTION | FOLLOWS) != 0 || count == 0 {
        return None;
    }
    let time_ms = if flags & HAS_TIME != 0 { Some(reader.varint()?) } else { None };
    let producer = if flags & HAS_PRODUCER != 0 { Some(take_producer(reader)?) } else { None };
    let transaction = if flags & HAS_TRANSACTION != 0 { Some(reader.varint()?) } else { None };
    let follows = flags & FOLLOWS != 0;
    Some(Append { log, record: record(reader)?, count, time_ms, producer, follows, transaction })
}

fn take_producer(reader: &mut ByteReader<'_>) -> Option<Producer> {
    let (id, epoch) = (reader.varint()?, u16::try_from(reader.varint()?).ok()?);
    let first_sequence = reader.varint32().filter(|first| *first < SEQUENCES)?;
    Some(Producer { id, epoch, first_sequence })
}

pub(super) fn name<'a>(reader: &mut ByteReader<'a>) -> Option<&'a str> {
    reader.text().filter(|name| name.len() <= MAX_NAME_BYTES)
}

fn record<'a>(reader: &mut ByteReader<'a>) -> Option<&'a [u8]> {
    reader.bytes().filter(|record| record.len() <= MAX_RECORD_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{ProducerEpoch, TransactionEnd, TransactionPart, TransactionalProducer};

    const EPOCH: ProducerEpoch = ProducerEpoch { id: 300, epoch: 2 };

    const BY: TransactionalProducer<'_> =
        TransactionalProducer { transactional_id: "t", producer: EPOCH, transaction: 300 };

    const END: TransactionEnd<'_> = TransactionEnd {
        by: BY,
        commits: true,
        raises_epoch: false,
        new_producer: 300,
        control: b"c",
    };

    /// One command of each kind, and of the second kind with all and with nothing.
    fn commands() -> Vec<Command<'static>> {
        let producer = Some(Producer { id: 300, epoch: 2, first_sequence: 7 });
        let append = Append::record("clé", b"hello");
        vec![
            Command::Append(append),
            Command::Append(Append { count: 3, time_ms: Some(1 << 40), producer, ..append }),
            Command::Append(Append { count: 2, ..append }),
            Command::Commit {
                group: "g",
                log: "k",
                offset: 7,
                metadata: b"m",
                mode: OffsetCommitMode::Raise,
            },
            Command::Commit {
                group: "",
                log: "k",
                offset: 0,
                metadata: b"",
                mode: OffsetCommitMode::Set,
            },
            Command::Uncommit { group: "g", log: "k" },
            Command::Set { name: "r", value: Some(b"v") },
            Command::Set { name: "r", value: Some(b"") },
            Command::Set { name: "r", value: None },
            Command::Drop { log: "k" },
            Command::Cut { log: "k", before: 1 << 50 },
            Command::AppendReference(RecordReference { append, size_bytes: 1_000 }),
            Command::PutTopic {
                register: "topic/t",
                id: u128::MAX - 1,
                partitions: 300,
                max_total_partitions: 200_000,
                metadata: b"m",
            },
            Command::DeleteTopic { register: "topic/t" },
            Command::Append(Append { producer, follows: true, transaction: Some(300), ..append }),
            Command::Initialize {
                transactional_id: "t",
                timeout_ms: 60_000,
                new_producer: 1 << 60,
                expected: Some(EPOCH),
                seen: Some((EPOCH, 300)),
            },
            Command::Initialize {
                transactional_id: "t",
                timeout_ms: 0,
                new_producer: 0,
                expected: None,
                seen: None,
            },
            Command::Join { by: BY, part: TransactionPart::Log("k") },
            Command::Join { by: BY, part: TransactionPart::Group("g") },
            Command::Stage { by: BY, group: "g", log: "k", offset: 300, metadata: b"m" },
            Command::End(END),
            Command::End(TransactionEnd { commits: false, raises_epoch: true, ..END }),
            Command::Expire { group: "g", log: "k", time_ms: 1 << 40 },
            Command::Compact { log: "k", id: 300, copies: "k\0copies/1", end: 1 << 50, note: b"n" },
        ]
    }

    #[test]
    fn what_is_written_is_read_and_takes_as_much_as_was_said() {
        let mut all = Vec::new();
        for command in commands() {
            let before = all.len();
            put_command(&command, &mut all);
            assert_eq!(all.len() - before, command_bytes(&command), "{command:?}");
        }
        let mut reader = ByteReader(&all);
        for command in commands() {
            assert_eq!(take_command(&mut reader), Some(command));
        }
        assert!(reader.is_empty());
    }

    #[test]
    fn what_is_cut_short_is_no_command() {
        for command in commands() {
            let mut bytes = Vec::new();
            put_command(&command, &mut bytes);
            for length in 0..bytes.len() {
                assert_eq!(take_command(&mut ByteReader(&bytes[..length])), None, "{command:?}");
            }
        }
    }

    #[test]
    fn what_no_program_writes_is_no_command() {
        let unknown = [0, CONDITIONS, 18, 255].map(|kind| vec![kind, 1, b'k', 1, b'm']);
        let no_offsets = vec![APPEND, 1, b'k', 0, 0, 1, b'm'];
        let unknown_flag = vec![APPEND, 1, b'k', 16, 1, 1, b'm'];
        let unknown_how = vec![COMMIT, 1, b'g', 1, b'k', 2, 7, 0];
        for bytes in unknown.into_iter().chain([no_offsets, unknown_flag, unknown_how]) {
            assert_eq!(take_command(&mut ByteReader(&bytes)), None, "{bytes:?}");
        }
    }
}
