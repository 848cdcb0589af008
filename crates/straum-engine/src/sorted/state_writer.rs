//! Writes a frozen state to a sorted segment. It works incrementally, so that it never blocks the
//! caller for long.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::format::SortedTrailer;
use super::state_items::{
    put_committed_offset, put_compacted_prefix, put_instance, put_producer, put_register,
    put_share_partition,
};
use super::transaction_item::put_transaction;
use super::writer::{SegmentTotals, SegmentWriter};
use crate::chunk::Chunk;
use crate::predecessor::JournalEnd;
use crate::state::State;
use crate::state::log::ClosedChunk;
use crate::state::producers::ProducerKey;

/// The fixed cost of visiting a log or an item, in bytes of work. It makes a slice of many small
/// items take as long as a slice of a few large ones.
pub(crate) const VISIT_COST_BYTES: usize = 64;

/// An incremental writer of a frozen state.
#[derive(Debug)]
pub(crate) struct StateWriter {
    totals: SegmentTotals,
    cursor: WriteCursor,
    /// The chunks of the current log that remain to be written.
    chunks: VecDeque<ClosedChunk>,
    /// The producers to write, or `None` to write all of them.
    pub(crate) producers: Option<BTreeSet<ProducerKey>>,
}

/// The writer's progress. Sections are written in this order.
#[derive(Clone, Debug)]
enum WriteCursor {
    /// The log in this slot.
    Logs(u32),
    /// The committed offsets after this key, or from the start.
    CommittedOffsets(Option<Box<[u8]>>),
    Registers(Option<Box<str>>),
    Producers(Option<ProducerKey>),
    /// The compacted prefixes after this log id, or from the start.
    CompactedPrefixes(Option<u64>),
    Transactions(Option<Arc<str>>),
    SharePartitions(Option<Box<[u8]>>),
    End,
}

impl StateWriter {
    /// Creates a writer for a state that has just been frozen at `end`.
    pub(crate) fn new(state: &State, end: JournalEnd) -> Self {
        let totals = SegmentTotals::new(state, end);
        Self { totals, cursor: WriteCursor::Logs(0), chunks: VecDeque::new(), producers: None }
    }

    /// Returns the chunk that is written next, if any.
    pub(crate) fn next_chunk_mut(&mut self) -> Option<&mut Arc<Chunk>> {
        self.chunks.front_mut().map(|closed| &mut closed.chunk)
    }

    /// Writes one log, chunk or block of items. At the end, writes the trailer and returns it.
    pub(crate) fn write_next<T>(
        &mut self,
        state: &State,
        writer: &mut SegmentWriter<T>,
    ) -> Option<SortedTrailer> {
        self.cursor = match &self.cursor {
            WriteCursor::Logs(slot) => self.write_log(*slot, state, writer),
            WriteCursor::CommittedOffsets(after) => {
                let committed_offsets = state.committed_offsets.iter_snapshot(after.as_ref());
                let last = write_state_block(
                    writer,
                    committed_offsets,
                    |key, stored_offset, base_time_ms, out| {
                        put_committed_offset(key, stored_offset, base_time_ms, out);
                    },
                );
                last.map_or(WriteCursor::Registers(None), |last| {
                    WriteCursor::CommittedOffsets(Some(last))
                })
            }
            WriteCursor::Registers(after) => {
                let registers = state.registers.iter_snapshot(after.as_ref());
                let last = write_state_block(writer, registers, |name, register, _, out| {
                    put_register(name, register, out);
                });
                last.map_or(WriteCursor::Producers(None), |last| WriteCursor::Registers(Some(last)))
            }
            WriteCursor::Producers(after) => {
                let producers: &mut dyn Iterator<Item = _> = match &self.producers {
                    Some(keys) => &mut keys
                        .range((after.map_or(Unbounded, Excluded), Unbounded))
                        .filter_map(|key| state.producers.get_in_snapshot(key)),
                    None => &mut state.producers.iter_snapshot(after.as_ref()),
                };
                let last =
                    write_state_block(writer, producers, |key, producer, base_time_ms, out| {
                        put_producer(*key, producer, base_time_ms, out);
                    });
                last.map_or(WriteCursor::CompactedPrefixes(None), |last| {
                    WriteCursor::Producers(Some(last))
                })
            }
            WriteCursor::CompactedPrefixes(after) => {
                let prefixes = state.compacted_prefixes.iter_snapshot(after.as_ref());
                let last = write_state_block(writer, prefixes, |log_id, prefix, _, out| {
                    put_compacted_prefix(*log_id, prefix, out);
                });
                last.map_or(WriteCursor::Transactions(None), |last| {
                    WriteCursor::CompactedPrefixes(Some(last))
                })
            }
            WriteCursor::Transactions(after) => {
                let transactions = state.transactions.iter_snapshot(after.as_ref());
                let last = write_state_block(
                    writer,
                    transactions,
                    |id, transaction, base_time_ms, out| {
                        put_transaction(id, transaction, base_time_ms, out);
                    },
                );
                last.map_or(WriteCursor::SharePartitions(None), |last| {
                    WriteCursor::Transactions(Some(last))
                })
            }
            WriteCursor::SharePartitions(after) => {
                let shares = state.shares.iter_snapshot(after.as_ref());
                let last = write_state_block(writer, shares, |key, share, _, out| {
                    put_share_partition(key, share, out);
                });
                last.map_or(WriteCursor::End, |last| WriteCursor::SharePartitions(Some(last)))
            }
            WriteCursor::End => {
                for instance in &state.instances.frozen {
                    writer.push_state_item(|_, out| put_instance(instance, out));
                }
                return Some(writer.finish(self.totals));
            }
        };
        None
    }

    fn write_log<T>(
        &mut self,
        slot: u32,
        state: &State,
        writer: &mut SegmentWriter<T>,
    ) -> WriteCursor {
        if slot == self.totals.slot_count {
            writer.end_log_section(slot);
            return WriteCursor::CommittedOffsets(None);
        }
        if let Some(chunk) = self.chunks.pop_front() {
            writer.push_chunk(&chunk, chunk.wal_location);
        } else if let Some((log_name, log)) = state.logs.get_by_slot(slot)
            && log.id < self.totals.next_log_id
        {
            let epoch = state.logs.epoch();
            self.chunks = log.frozen_chunks(epoch).into();
            let summary = log.frozen_summary(epoch);
            let first = self.chunks.front().map(|chunk| chunk.first_offset());
            let offset_count = summary.next_offset - first.unwrap_or(summary.next_offset);
            writer.begin_log(slot, log_name, summary, offset_count);
            self.chunks.retain(|chunk| chunk.next_offset() > summary.start_offset);
        } else if let Some((log_name, summary)) = state.logs.deleted_since_freeze(slot) {
            writer.begin_log(slot, log_name, summary, 0);
        }
        if self.chunks.is_empty() {
            writer.end_log();
            return WriteCursor::Logs(slot + 1);
        }
        WriteCursor::Logs(slot)
    }
}

/// Writes items until a block is full. Returns the key of the last item written, or `None` if there
/// were no items.
fn write_state_block<'a, T, K: Clone + 'a, V: 'a>(
    writer: &mut SegmentWriter<T>,
    items: impl Iterator<Item = (&'a K, &'a V)>,
    put: impl Fn(&K, &V, u64, &mut Vec<u8>),
) -> Option<K> {
    let mut last = None;
    for (key, value) in items {
        last = Some(key);
        if writer.push_state_item(|base_time_ms, out| put(key, value, base_time_ms, out)) {
            break;
        }
    }
    last.cloned()
}
