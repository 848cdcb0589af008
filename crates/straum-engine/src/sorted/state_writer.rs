//! Writes a frozen state to a sorted segment, a piece at a time, so that nobody has to wait for all of it.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use super::format::Trailer;
use super::state_items::{put_commit, put_copies, put_instance, put_producer, put_register};
use super::transaction_item::put_transaction;
use super::writer::{SegmentTotals, SegmentWriter};
use crate::offset::Position;
use crate::state::State;
use crate::state::log::{ClosedChunk, LogId};

/// The cost of looking at a log or an item, in bytes of work: a slice of many small ones takes as long as one of few
/// large ones.
pub(crate) const LOOK_BYTES: usize = 64;

/// A frozen state that is being written.
#[derive(Debug)]
pub(crate) struct StateWriter {
    totals: SegmentTotals,
    next: NextPiece,
    /// The chunks of the current log that are still to be written.
    chunks: VecDeque<ClosedChunk>,
    /// The producers that are written. None for all.
    pub(crate) producers: Option<BTreeSet<(LogId, u64)>>,
}

/// The next piece. The pieces are written in this order.
#[derive(Clone, Debug)]
enum NextPiece {
    /// The log in this slot.
    Logs(u32),
    /// The committed offset behind this key, or the first one.
    Commits(Option<Box<[u8]>>),
    Registers(Option<Box<str>>),
    Producers(Option<(u64, u64)>),
    /// The copies of the log behind this id, or of the first one.
    Copies(Option<u64>),
    Transactions(Option<Box<str>>),
    End,
}

impl StateWriter {
    /// Begins to write a state that was frozen a moment ago. `end_position` is the position after the last entry that
    /// was applied.
    #[expect(clippy::cast_possible_truncation, reason = "4 G slots do not fit into memory")]
    pub(crate) fn of(state: &State, end_position: Position) -> Self {
        let totals = SegmentTotals {
            end_position,
            newest_time_ms: state.time_ms,
            next_log_id: state.logs.next_id,
            last_version: state.last_version,
            slots: state.logs.slots() as u32,
        };
        Self { totals, next: NextPiece::Logs(0), chunks: VecDeque::new(), producers: None }
    }

    /// Writes a log, a chunk or a block of items. At the end, writes the trailer and returns it.
    pub(crate) fn put_next<T>(
        &mut self,
        state: &State,
        writer: &mut SegmentWriter<T>,
    ) -> Option<Trailer> {
        self.next = match &self.next {
            NextPiece::Logs(slot) => self.put_log(*slot, state, writer),
            NextPiece::Commits(after) => {
                let commits = state.commits.snapshot(after.as_ref());
                let last = put_block(writer, commits, |key, commit, base_time_ms, out| {
                    put_commit(key, commit, base_time_ms, out);
                });
                last.map_or(NextPiece::Registers(None), |last| NextPiece::Commits(Some(last)))
            }
            NextPiece::Registers(after) => {
                let registers = state.registers.snapshot(after.as_ref());
                let last = put_block(writer, registers, |name, register, _, out| {
                    put_register(name, register, out);
                });
                last.map_or(NextPiece::Producers(None), |last| NextPiece::Registers(Some(last)))
            }
            NextPiece::Producers(after) => {
                let producers: &mut dyn Iterator<Item = _> = match &self.producers {
                    Some(keys) => &mut keys
                        .range((after.map_or(Unbounded, Excluded), Unbounded))
                        .filter_map(|key| state.producers.in_snapshot(key)),
                    None => &mut state.producers.snapshot(after.as_ref()),
                };
                let last = put_block(writer, producers, |key, producer, base_time_ms, out| {
                    put_producer(*key, producer, base_time_ms, out);
                });
                last.map_or(NextPiece::Copies(None), |last| NextPiece::Producers(Some(last)))
            }
            NextPiece::Copies(after) => {
                let copies = state.copies.snapshot(after.as_ref());
                let last =
                    put_block(writer, copies, |log, copies, _, out| put_copies(*log, copies, out));
                last.map_or(NextPiece::Transactions(None), |last| NextPiece::Copies(Some(last)))
            }
            NextPiece::Transactions(after) => {
                let transactions = state.transactions.snapshot(after.as_ref());
                let last = put_block(writer, transactions, |id, transaction, base_time_ms, out| {
                    put_transaction(id, transaction, base_time_ms, out);
                });
                last.map_or(NextPiece::End, |last| NextPiece::Transactions(Some(last)))
            }
            NextPiece::End => {
                for instance in &state.instances.frozen {
                    writer.push_item(|_, out| put_instance(instance, out));
                }
                return Some(writer.finish(self.totals));
            }
        };
        None
    }

    fn put_log<T>(&mut self, slot: u32, state: &State, writer: &mut SegmentWriter<T>) -> NextPiece {
        if slot == self.totals.slots {
            writer.end_logs(slot);
            return NextPiece::Commits(None);
        }
        if let Some(chunk) = self.chunks.pop_front() {
            writer.push_chunk(&chunk, chunk.wal_at);
        } else if let Some((key, log)) = state.logs.at(slot)
            && log.id < self.totals.next_log_id
        {
            let epoch = state.logs.epoch();
            self.chunks = log.frozen(epoch).into();
            let summary = log.summary(epoch);
            let first = self.chunks.front().map(|chunk| chunk.first_offset());
            let offsets = summary.next_offset - first.unwrap_or(summary.next_offset);
            writer.begin_log(slot, key, summary, offsets);
            self.chunks.retain(|chunk| chunk.next_offset() > summary.start_offset);
        } else if let Some((key, summary)) = state.logs.dropped(slot) {
            writer.begin_log(slot, key, summary, 0);
        }
        if self.chunks.is_empty() {
            writer.end_log();
            return NextPiece::Logs(slot + 1);
        }
        NextPiece::Logs(slot)
    }
}

/// Writes items until a block is full. Returns the key of the last one; none if there is no more.
fn put_block<'a, T, K: Clone + 'a, V: 'a>(
    writer: &mut SegmentWriter<T>,
    items: impl Iterator<Item = (&'a K, &'a V)>,
    put: impl Fn(&K, &V, u64, &mut Vec<u8>),
) -> Option<K> {
    let mut last = None;
    for (key, value) in items {
        last = Some(key);
        if writer.push_item(|base_time_ms, out| put(key, value, base_time_ms, out)) {
            break;
        }
    }
    last.cloned()
}
