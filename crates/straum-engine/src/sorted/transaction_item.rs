//! Encoding of a transaction in a sorted segment's state section.
//!
//! ```text
//! item         = 6 transactional-id producer previous timeout number last-outcome updated started
//!                participants logs staged
//! producer     = id epoch
//! previous     = 0, or 1 producer
//! last-outcome = 0 none, 1 aborted, 2 committed        since the producer was initialized
//! started      = 0, or 1 time
//! participants = count (kind name){count}              kind: 0 log, 1 group
//! logs         = count (slot log-id first-offset){count}
//! staged       = count (group-and-log version offset metadata time){count}
//! ```
//!
//! Fields are encoded as in the other state items.

use crate::bytes::{ByteReader, put_bytes, put_timestamp_delta, put_varint};
use crate::command::transaction_encoding::{put_producer_epoch, read_producer_epoch};
use crate::state::State;
use crate::state::committed_offsets::{StoredOffset, split_offset_key};
use crate::state::transactions::{Participant, StagedOffset, Transaction, WrittenLog};

pub(super) const TRANSACTION: u8 = 6;

// The last outcome of a transactional id.
const NO_OUTCOME: u8 = 0;
const ABORTED: u8 = 1;
const COMMITTED: u8 = 2;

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
        updated_at_ms,
        started_at_ms,
        participants,
        logs,
        staged,
    } = transaction;
    out.push(TRANSACTION);
    put_bytes(id.as_bytes(), out);
    put_producer_epoch(*producer, out);
    out.push(previous.is_some().into());
    if let Some(previous) = previous {
        put_producer_epoch(*previous, out);
    }
    put_varint((*timeout_ms).into(), out);
    put_varint(*number, out);
    out.push(match was_committed {
        None => NO_OUTCOME,
        Some(false) => ABORTED,
        Some(true) => COMMITTED,
    });
    put_timestamp_delta(base_time_ms, *updated_at_ms, out);
    out.push(started_at_ms.is_some().into());
    if let Some(started_at_ms) = started_at_ms {
        put_timestamp_delta(base_time_ms, *started_at_ms, out);
    }

    put_varint(participants.len() as u64, out);
    for participant in participants {
        out.push(matches!(participant, Participant::Group(_)).into());
        put_bytes(participant.name().as_bytes(), out);
    }

    put_varint(logs.len() as u64, out);
    for (slot, WrittenLog { log_id, first_offset }) in logs {
        put_varint((*slot).into(), out);
        put_varint(*log_id, out);
        put_varint(*first_offset, out);
    }

    put_varint(staged.len() as u64, out);
    for (key, StagedOffset { version, stored }) in staged {
        put_bytes(key, out);
        put_varint(*version, out);
        put_varint(stored.offset, out);
        put_bytes(&stored.metadata, out);
        put_timestamp_delta(base_time_ms, stored.time_ms, out);
    }
}

/// Restores a transaction whose kind byte has already been read. Returns `None` if it is malformed.
pub(super) fn restore_transaction(
    reader: &mut ByteReader<'_>,
    base_time_ms: u64,
    state: &mut State,
) -> Option<()> {
    let id = reader.string()?;
    let producer = read_producer_epoch(reader)?;
    let mut previous = None;
    if reader.byte()? == 1 {
        previous = Some(read_producer_epoch(reader)?);
    }
    let timeout_ms = reader.varint32()?;
    let number = reader.varint()?;
    let was_committed = match reader.byte()? {
        NO_OUTCOME => None,
        last_outcome => Some(last_outcome == COMMITTED),
    };
    let updated_at_ms = reader.timestamp_from_delta(base_time_ms)?;
    let mut started_at_ms = None;
    if reader.byte()? == 1 {
        started_at_ms = Some(reader.timestamp_from_delta(base_time_ms)?);
    }
    let mut restored = Transaction {
        producer,
        previous,
        timeout_ms,
        number,
        was_committed,
        updated_at_ms,
        started_at_ms,
        ..Transaction::default()
    };

    for _ in 0..reader.varint()? {
        let is_group = reader.byte()? == 1;
        let name = reader.string()?.into();
        let participant = if is_group { Participant::Group(name) } else { Participant::Log(name) };
        restored.participants.insert(participant);
    }
    for _ in 0..reader.varint()? {
        let slot = reader.varint32()?;
        let written = WrittenLog { log_id: reader.varint()?, first_offset: reader.varint()? };
        restored.logs.insert(slot, written);
    }
    for _ in 0..reader.varint()? {
        let key = reader.length_prefixed_bytes().filter(|key| split_offset_key(key).is_some())?;
        let version = reader.varint()?;
        let offset = reader.varint()?;
        let metadata = reader.length_prefixed_bytes()?.into();
        let time_ms = reader.timestamp_from_delta(base_time_ms)?;
        let stored = StoredOffset { offset, metadata, time_ms };
        restored.staged.insert(key.into(), StagedOffset { version, stored });
    }
    state.transactions.insert(id.into(), restored);
    Some(())
}
