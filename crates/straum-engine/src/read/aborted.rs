//! The transactions that were aborted in a part of a log. Their records are there like others, and whoever reads only what was
//! committed leaves them out. As with a read, making the plan never touches a disk.

use std::sync::Arc;

use super::{ColdLogId, ColdStorage, Records};
use crate::bytes::ByteReader;
use crate::chunk::budget::{Budget, LogBudget};
use crate::chunk::threshold::Threshold;
use crate::errors::ReadError;
use crate::offset::Offset;

/// The size of a read of older entries, in bytes.
const READ_BYTES: u64 = 256 * 1024;

/// A transaction that was aborted in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The producer's id. All its records belong to it from the first offset to the next control record.
    pub producer: u64,
    /// The offset of the transaction's first record in the log.
    pub first_offset: Offset,
}

/// A plan to list the transactions that were aborted in a part of a log. It stays valid, whatever becomes of the engine, the log and
/// the files.
#[derive(Debug)]
pub struct AbortedSearch {
    pub(crate) from: Offset,
    /// The storage of older entries of the log's transaction index, if there are any.
    pub(crate) cold: Option<(Arc<dyn ColdStorage>, ColdLogId)>,
    /// The entries in memory, which follow those.
    pub(crate) recent: Records,
    /// The offset in the index of the first of these.
    pub(crate) recent_from: Offset,
}

/// An entry of the index.
struct Entry {
    transaction: AbortedTransaction,
    /// The last stable offset of the log after the transaction's end.
    stable: Offset,
}

impl Entry {
    fn read(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(bytes);
        let (producer, first_offset) = (reader.varint()?, reader.varint()?);
        let transaction = AbortedTransaction { producer, first_offset };
        Some(Self { transaction, stable: reader.varint()? })
    }
}

impl AbortedSearch {
    /// Whether [`find`](Self::find) may have to read from files, which takes time.
    pub fn is_on_disk(&self) -> bool {
        self.cold.is_some()
    }

    /// Whether [`find`](Self::find) may have to read from object storage. Then [`is_on_disk`](Self::is_on_disk) is true, too.
    pub fn is_remote(&self) -> bool {
        self.cold.as_ref().is_some_and(|(storage, _)| storage.is_remote())
    }

    /// Lists the transactions that were aborted and have records before `to`. Any thread can do this, at any time.
    ///
    /// # Errors
    /// [`ReadError`]; another try may succeed.
    pub fn find(self, to: Offset) -> Result<Vec<AbortedTransaction>, ReadError> {
        let mut found = Vec::new();
        if let Some((storage, index)) = &self.cold
            && let Some(first) = storage.search(index, Threshold::Time(self.from))?
        {
            let mut next = first.offset;
            while next < self.recent_from {
                let entries = storage.locate(index, next, older_budget())?.read()?;
                let Some(end) = entries.next_offset().filter(|end| *end > next) else { break };
                if self.take(&entries, next..self.recent_from, to, &mut found) {
                    return Ok(found);
                }
                next = end;
            }
        }
        self.take(&self.recent, self.recent_from..Offset::MAX, to, &mut found);
        Ok(found)
    }

    /// Takes those of some entries that are wanted. Returns whether no later one is.
    fn take(
        &self,
        entries: &Records,
        places: std::ops::Range<Offset>,
        to: Offset,
        found: &mut Vec<AbortedTransaction>,
    ) -> bool {
        // An entry has the offset of the control record as its time.
        let wanted =
            entries.iter().filter(|it| places.contains(&it.offset) && it.time_ms >= self.from);
        for Entry { transaction, stable } in wanted.filter_map(|entry| Entry::read(entry.bytes)) {
            if transaction.first_offset < to {
                found.push(transaction);
            }
            if stable >= to {
                return true;
            }
        }
        false
    }
}

fn older_budget() -> LogBudget {
    Budget::new(READ_BYTES, 0).for_log(READ_BYTES)
}
