//! Lookup of the aborted transactions in a range of a log. Their payloads stay in the log, and
//! `read_committed` consumers filter them out. As with a read, creating the plan does no I/O.

use std::ops::Range;

use super::search::LogSearch;
use super::{ChunkSlice, ColdLog, Payloads};
use crate::bytes::ByteReader;
use crate::chunk::budget::{LogBudget, ReadBudget};
use crate::chunk::threshold::SearchThreshold;
use crate::command::Command;
use crate::command::write_batch::WriteBatch;
use crate::errors::ReadError;
use crate::offset::Offset;

/// The size of each read of index entries from cold storage.
const INDEX_READ_BYTES: u64 = 256 * 1024;

/// A transaction that was aborted in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The producer id. All of this producer's payloads from `first_offset` to its next control
    /// record belong to the transaction.
    pub producer: u64,
    /// The offset of the transaction's first payload in the log.
    pub first_offset: Offset,
}

/// A plan to list the aborted transactions in a range of a log. It remains valid regardless of
/// later changes to the engine, the log or the files.
#[derive(Debug)]
pub struct AbortedTransactionSearch {
    pub(crate) from: Offset,
    /// The cold storage that holds the older index entries, if there are any.
    pub(crate) cold: Option<ColdLog>,
    /// The in-memory index entries, which follow the cold ones.
    pub(crate) recent: Payloads,
    /// The index offset of the first in-memory entry.
    pub(crate) recent_from: Offset,
}

/// A plan to delete the obsolete entries of an aborted-transaction index.
#[derive(Debug)]
pub struct AbortedIndexTrim {
    /// The log offset before which no reader needs to know of aborted transactions.
    pub before: Offset,
    pub(crate) name: String,
    pub(crate) entries: Range<Offset>,
    pub(crate) search: LogSearch,
}

impl AbortedIndexTrim {
    /// Returns the write that deletes the obsolete entries, or `None` if there are none. The write
    /// must not be applied to a new log of the same name. May block, and may run on any thread.
    ///
    /// # Errors
    /// Returns [`ReadError`] if a read fails. A retry may succeed.
    pub fn execute(self) -> Result<Option<WriteBatch>, ReadError> {
        let before = self.search.execute()?.map_or(self.entries.end, |needed| needed.offset);
        let truncation = Command::Truncate { log: &self.name, before };
        Ok((before > self.entries.start).then(|| truncation.into()))
    }
}

/// An entry of the aborted-transaction index.
struct AbortedIndexEntry {
    transaction: AbortedTransaction,
    /// The log's last stable offset after the abort.
    last_stable_offset: Offset,
}

impl AbortedIndexEntry {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(bytes);
        let producer = reader.varint()?;
        let first_offset = reader.varint()?;
        let transaction = AbortedTransaction { producer, first_offset };
        Some(Self { transaction, last_stable_offset: reader.varint()? })
    }
}

impl AbortedTransactionSearch {
    /// Returns the size of the index entries that the plan has copied, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let slices = self.recent.chunk_slices();
        let copies = slices.filter(|slice| matches!(slice, ChunkSlice::Copied(_)));
        copies.map(|slice| slice.bytes().len()).sum()
    }

    /// Returns whether [`execute`](Self::execute) may have to do I/O, and may therefore block.
    pub fn needs_io(&self) -> bool {
        self.cold.is_some()
    }

    /// Returns whether [`execute`](Self::execute) may have to read from object storage. Implies
    /// [`needs_io`](Self::needs_io).
    pub fn is_remote(&self) -> bool {
        self.cold.as_ref().is_some_and(|cold| cold.storage.is_remote())
    }

    /// Lists the aborted transactions that have payloads before offset `to`. May be called on any
    /// thread at any time.
    ///
    /// # Errors
    /// Returns [`ReadError`] if a read fails. A retry may succeed.
    pub fn execute(self, to: Offset) -> Result<Vec<AbortedTransaction>, ReadError> {
        let mut found = Vec::new();
        self.visit(to, |transaction| {
            found.push(transaction);
            true
        })?;
        Ok(found)
    }

    /// Like [`execute`](Self::execute), but passes each transaction to `visitor` until that returns
    /// `false`.
    ///
    /// # Errors
    /// Returns [`ReadError`] if a read fails. A retry may succeed.
    pub fn visit(
        self,
        to: Offset,
        mut visitor: impl FnMut(AbortedTransaction) -> bool,
    ) -> Result<(), ReadError> {
        if let Some(ColdLog { storage, id: index }) = &self.cold
            && let Some(first) = storage.search(index, SearchThreshold::Time(self.from))?
        {
            let mut next = first.offset;
            while next < self.recent_from {
                let entries = storage.locate(index, next, cold_read_budget())?.read_all()?;
                let Some(end) = entries.next_offset().filter(|end| *end > next) else { break };
                if self.visit_matches(&entries, next..self.recent_from, to, &mut visitor) {
                    return Ok(());
                }
                next = end;
            }
        }
        self.visit_matches(&self.recent, self.recent_from..Offset::MAX, to, &mut visitor);
        Ok(())
    }

    /// Visits the matching transactions in `entries`. Returns `true` if the search is over.
    fn visit_matches(
        &self,
        entries: &Payloads,
        index_range: Range<Offset>,
        to: Offset,
        visitor: &mut impl FnMut(AbortedTransaction) -> bool,
    ) -> bool {
        // An entry's timestamp field holds the offset of the control record.
        let candidates = entries
            .iter()
            .filter(|entry| index_range.contains(&entry.offset) && entry.time_ms >= self.from);
        for AbortedIndexEntry { transaction, last_stable_offset } in
            candidates.filter_map(|entry| AbortedIndexEntry::decode(entry.bytes))
        {
            if transaction.first_offset < to && !visitor(transaction) {
                return true;
            }
            // Every transaction that was aborted later began at or after this last stable offset.
            if last_stable_offset >= to {
                return true;
            }
        }
        false
    }
}

fn cold_read_budget() -> LogBudget {
    ReadBudget::new(INDEX_READ_BYTES, 0).for_log(INDEX_READ_BYTES)
}
