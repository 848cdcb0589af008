//! The items of a sorted segment's state section: committed offsets, registers, producers, instances of replicas, and the
//! copies of logs.
//!
//! ```text
//! item     = 1 group-and-log offset metadata time                       commit
//!          | 2 name version value                                       register
//!          | 3 log-id producer-id epoch time count appended{count}      producer
//!          | 4 instance last-batch last-object first-object               a replica's instance, in a shared journal
//!          | 5 log-id key note                                            a log's copies
//!          | 6 …                                                          a transaction, see transaction_item.rs
//! appended = first-sequence count offset
//! ```
//!
//! Kinds are one byte, numbers varints; names and bytes stand behind their length; a time is a signed varint,
//! after the base time. `group-and-log` is the group behind its length, and the log's key.

use super::transaction_item::{TRANSACTION, restore_transaction};
use crate::bytes::{ByteReader, put_bytes, put_difference, put_varint};
use crate::state::commits::{Commit, split_commit_key};
use crate::state::copies::Copies;
use crate::state::instances::Instance;
use crate::state::producers::{AppendedRecord, ProducerState};
use crate::state::{Register, State};

const COMMIT: u8 = 1;
const REGISTER: u8 = 2;
const PRODUCER: u8 = 3;
const INSTANCE: u8 = 4;
const COPIES: u8 = 5;

pub(crate) fn put_commit(key: &[u8], commit: &Commit, base_time_ms: u64, out: &mut Vec<u8>) {
    out.push(COMMIT);
    put_bytes(key, out);
    put_varint(commit.offset, out);
    put_bytes(&commit.metadata, out);
    put_difference(base_time_ms, commit.time_ms, out);
}

pub(crate) fn put_register(name: &str, register: &Register, out: &mut Vec<u8>) {
    out.push(REGISTER);
    put_bytes(name.as_bytes(), out);
    put_varint(register.version, out);
    put_bytes(&register.value, out);
}

pub(crate) fn put_producer(
    (log, id): (u64, u64),
    producer: &ProducerState,
    base_time_ms: u64,
    out: &mut Vec<u8>,
) {
    out.push(PRODUCER);
    put_varint(log, out);
    put_varint(id, out);
    put_varint(producer.epoch.into(), out);
    put_difference(base_time_ms, producer.time_ms, out);
    put_varint(producer.last().len() as u64, out);
    for appended in producer.last() {
        put_varint(appended.first_sequence.into(), out);
        put_varint(appended.count.into(), out);
        put_varint(appended.offset, out);
    }
}

pub(crate) fn put_instance(instance: &Instance, out: &mut Vec<u8>) {
    let Instance { id, last_batch, last_object, first_object } = *instance;
    out.push(INSTANCE);
    for number in [id, last_batch, last_object, first_object] {
        put_varint(number, out);
    }
}

pub(crate) fn put_copies(log: u64, copies: &Copies, out: &mut Vec<u8>) {
    out.push(COPIES);
    put_varint(log, out);
    put_bytes(copies.key.as_bytes(), out);
    put_bytes(&copies.note, out);
}

/// Restores all items of a block. None if it holds anything else.
pub(crate) fn restore_items(items: &[u8], base_time_ms: u64, state: &mut State) -> Option<()> {
    let mut reader = ByteReader(items);
    while let Some(kind) = reader.byte() {
        match kind {
            COMMIT => restore_commit(&mut reader, base_time_ms, state)?,
            REGISTER => {
                let name = reader.text()?;
                let (version, value) = (reader.varint()?, reader.bytes()?);
                state.registers.insert(name.into(), Register { version, value: value.into() });
            }
            PRODUCER => restore_producer(&mut reader, base_time_ms, state)?,
            INSTANCE => state.instances.restore(Instance {
                id: reader.varint()?,
                last_batch: reader.varint()?,
                last_object: reader.varint()?,
                first_object: reader.varint()?,
            }),
            COPIES => {
                let (log, key, note) = (reader.varint()?, reader.text()?, reader.bytes()?);
                state.copies.insert(log, Copies { key: key.into(), note: note.into() });
            }
            TRANSACTION => restore_transaction(&mut reader, base_time_ms, state)?,
            _ => return None,
        }
    }
    Some(())
}

fn restore_commit(reader: &mut ByteReader<'_>, base_time_ms: u64, state: &mut State) -> Option<()> {
    let key = reader.bytes().filter(|key| split_commit_key(key).is_some())?;
    let commit = Commit {
        offset: reader.varint()?,
        metadata: reader.bytes()?.into(),
        time_ms: reader.difference(base_time_ms)?,
    };
    state.commits.insert(key.into(), commit);
    Some(())
}

fn restore_producer(
    reader: &mut ByteReader<'_>,
    base_time_ms: u64,
    state: &mut State,
) -> Option<()> {
    let key = (reader.varint()?, reader.varint()?);
    let epoch = u16::try_from(reader.varint()?).ok()?;
    let (time_ms, count) = (reader.difference(base_time_ms)?, reader.varint()?);
    let mut last = Vec::new();
    for _ in 0..count {
        last.push(AppendedRecord {
            first_sequence: reader.varint32()?,
            count: reader.varint32()?,
            offset: reader.varint()?,
        });
    }
    state.producers.insert(key, ProducerState::restored(epoch, time_ms, &last)?);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::ProducerEpoch;
    use crate::sorted::transaction_item::put_transaction;
    use crate::state::commits::commit_key;
    use crate::state::transactions::Transaction;

    #[test]
    fn what_is_written_is_restored_and_nothing_else() {
        let commit = Commit { offset: 5, metadata: b"m"[..].into(), time_ms: 90 };
        let register = Register { version: 7, value: b"v"[..].into() };
        let appended = AppendedRecord { first_sequence: 3, count: 2, offset: 11 };
        let producer = ProducerState::restored(1, 120, &[appended, appended]).unwrap();
        let mut items = Vec::new();
        put_commit(&commit_key("g", "k"), &commit, 100, &mut items);
        put_register("r", &register, &mut items);
        put_producer((4, 9), &producer, 100, &mut items);
        let copies = Copies { key: "k\0copies/1".into(), note: b"n"[..].into() };
        put_copies(4, &copies, &mut items);
        let epoch = ProducerEpoch { id: 9, epoch: 3 };
        let transaction = Transaction {
            producer: epoch,
            previous: Some(epoch),
            timeout_ms: 60_000,
            number: 4,
            was_committed: Some(true),
            changed_ms: 99,
            begun_ms: Some(101),
            joined: [(true, "g".into()), (false, "k".into())].into(),
            logs: [(3, (4, 5))].into(),
            staged: [(commit_key("g", "k").into(), (8, commit.clone()))].into(),
        };
        put_transaction("t", &transaction, 100, &mut items);

        let mut state = State::default();
        restore_items(&items, 100, &mut state).unwrap();
        assert_eq!(state.commits.get(&*commit_key("g", "k")), Some(&commit));
        assert_eq!(state.registers.get("r"), Some(&register));
        assert_eq!(state.producers.get(&(4, 9)), Some(&producer));
        assert_eq!(state.copies.get(&4), Some(&copies));
        assert_eq!(state.transactions.get("t"), Some(&transaction));

        items.push(4);
        assert!(restore_items(&items, 100, &mut State::default()).is_none());
    }
}
