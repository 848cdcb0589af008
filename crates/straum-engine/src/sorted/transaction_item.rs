//! The item of a transaction in a sorted segment's state section.
//!
//! ```text
//! item    = 6 transactional-id producer previous+1 timeout number last changed begun+1 joined logs staged
//! producer = id epoch
//! previous+1 = 0, or 1 producer
//! last    = 0 none, 1 aborted, 2 committed                 since the producer began
//! begun+1 = 0, or 1 time
//! joined  = count (part name){count}                       part: 0 a log, 1 a group
//! logs    = count (slot log-id first-offset){count}
//! staged  = count (group-and-log version offset metadata time){count}
//! ```
//!
//! All is written as in the other items.

use crate::bytes::{ByteReader, put_bytes, put_difference, put_varint};
use crate::command::transaction_bytes::{put_producer, take_producer};
use crate::state::State;
use crate::state::commits::{Commit, split_commit_key};
use crate::state::transactions::Transaction;

pub(super) const TRANSACTION: u8 = 6;

pub(crate) fn put_transaction(
    id: &str,
    transaction: &Transaction,
    base_time_ms: u64,
    out: &mut Vec<u8>,
) {
    let Transaction {
        producer,
        previous,
        timeout_ms,
        number,
        was_committed,
        changed_ms,
        begun_ms,
        joined,
        logs,
        staged,
    } = transaction;
    out.push(TRANSACTION);
    put_bytes(id.as_bytes(), out);
    put_producer(*producer, out);
    out.push(previous.is_some().into());
    if let Some(previous) = previous {
        put_producer(*previous, out);
    }
    put_varint((*timeout_ms).into(), out);
    put_varint(*number, out);
    out.push(was_committed.map_or(0, |committed| 1 + u8::from(committed)));
    put_difference(base_time_ms, *changed_ms, out);
    out.push(begun_ms.is_some().into());
    if let Some(begun_ms) = begun_ms {
        put_difference(base_time_ms, *begun_ms, out);
    }
    put_varint(joined.len() as u64, out);
    for (is_group, name) in joined {
        out.push((*is_group).into());
        put_bytes(name.as_bytes(), out);
    }
    put_varint(logs.len() as u64, out);
    for (slot, (log, first)) in logs {
        put_varint((*slot).into(), out);
        put_varint(*log, out);
        put_varint(*first, out);
    }
    put_varint(staged.len() as u64, out);
    for (key, (version, commit)) in staged {
        put_bytes(key, out);
        put_varint(*version, out);
        put_varint(commit.offset, out);
        put_bytes(&commit.metadata, out);
        put_difference(base_time_ms, commit.time_ms, out);
    }
}

/// Restores a transaction, whose kind was read. None if these are other bytes.
pub(super) fn restore_transaction(
    reader: &mut ByteReader<'_>,
    base_time_ms: u64,
    state: &mut State,
) -> Option<()> {
    let (id, producer) = (reader.text()?, take_producer(reader)?);
    let mut previous = None;
    if reader.byte()? == 1 {
        previous = Some(take_producer(reader)?);
    }
    let (timeout_ms, number) = (reader.varint32()?, reader.varint()?);
    let was_committed = match reader.byte()? {
        0 => None,
        last => Some(last == 2),
    };
    let changed_ms = reader.difference(base_time_ms)?;
    let mut begun_ms = None;
    if reader.byte()? == 1 {
        begun_ms = Some(reader.difference(base_time_ms)?);
    }
    let mut restored = Transaction {
        producer,
        previous,
        timeout_ms,
        number,
        was_committed,
        changed_ms,
        begun_ms,
        ..Transaction::default()
    };
    for _ in 0..reader.varint()? {
        restored.joined.insert((reader.byte()? == 1, reader.text()?.into()));
    }
    for _ in 0..reader.varint()? {
        restored.logs.insert(reader.varint32()?, (reader.varint()?, reader.varint()?));
    }
    for _ in 0..reader.varint()? {
        let key = reader.bytes().filter(|key| split_commit_key(key).is_some())?;
        let (version, offset) = (reader.varint()?, reader.varint()?);
        let (metadata, time_ms) = (reader.bytes()?.into(), reader.difference(base_time_ms)?);
        restored.staged.insert(key.into(), (version, Commit { offset, metadata, time_ms }));
    }
    state.transactions.insert(id.into(), restored);
    Some(())
}
