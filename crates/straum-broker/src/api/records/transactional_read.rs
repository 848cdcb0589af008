//! A read that also returns the aborted transactions among its records.

use straum_engine::{
    AbortedTransaction, AbortedTransactionSearch, LocatedPayloads, Offset, Payloads, ReadError,
    ReadPlan,
};
use straum_protocol::convert::lossless_cast;

use crate::limits::memory::RequestMemory;

/// The memory of an aborted transaction in a list and in a response, in bytes.
pub(crate) const ABORTED_BYTES: usize = 48;

/// The size of a list that the memory of any partition in a request covers, in bytes.
const NEGLIGIBLE_BYTES: usize = 320;

/// Records, and the aborted transactions among them.
pub(crate) struct RecordsAndAborted<R> {
    pub(crate) records: R,
    pub(crate) aborted: Vec<AbortedTransaction>,
}

/// The result of a read; `None` if there was no memory for its aborted transactions.
pub(crate) type TransactionalRead<R> = Result<Option<RecordsAndAborted<R>>, ReadError>;

/// A plan to read records and find the aborted transactions among them. Both are planned in one job
/// on the broker thread, because retention may delete either later.
#[derive(Debug)]
pub(crate) struct TransactionalReadPlan {
    /// The plan to read the records.
    pub(crate) records: ReadPlan,
    /// The search for aborted transactions; `None` if there can be none, or they are not needed.
    pub(crate) aborted: Option<AbortedTransactionSearch>,
}

impl TransactionalReadPlan {
    /// Returns whether [`fetch`](Self::fetch) may block on file reads.
    pub(crate) fn needs_io(&self) -> bool {
        self.records.needs_io()
            || self.aborted.as_ref().is_some_and(AbortedTransactionSearch::needs_io)
    }

    /// Returns whether [`fetch`](Self::fetch) may block on object storage, which is slower than a
    /// disk.
    pub(crate) fn is_remote(&self) -> bool {
        self.records.is_remote()
            || self.aborted.as_ref().is_some_and(AbortedTransactionSearch::is_remote)
    }

    /// Returns the memory of the search for aborted transactions, in bytes.
    pub(crate) fn search_bytes(&self) -> usize {
        self.aborted.as_ref().map_or(0, AbortedTransactionSearch::memory_bytes)
    }

    /// Reads the records, and the aborted transactions among them. Their number is not known in
    /// advance, so `memory` grows with the list. Returns `None` if it cannot.
    ///
    /// # Errors
    /// Fails if storage cannot be read. A retry may succeed.
    pub(crate) fn fetch(self, memory: &RequestMemory) -> TransactionalRead<Payloads> {
        let records_bytes = self.records.size_bytes();
        let records = self.records.fetch()?;
        let aborted = list_aborted(self.aborted, records.next_offset(), records_bytes, memory)?;
        Ok(aborted.map(|aborted| RecordsAndAborted { records, aborted }))
    }

    /// Locates the records like [`fetch`](Self::fetch), but leaves large payloads in their files,
    /// to be read individually. They may be deleted before then.
    ///
    /// # Errors
    /// Fails if storage cannot be read. A retry may succeed.
    pub(crate) fn locate(self, memory: &RequestMemory) -> TransactionalRead<LocatedPayloads> {
        let records_bytes = self.records.size_bytes();
        let records = self.records.locate()?;
        let aborted = list_aborted(self.aborted, records.next_offset(), records_bytes, memory)?;
        Ok(aborted.map(|aborted| RecordsAndAborted { records, aborted }))
    }
}

/// Lists the aborted transactions before `end`. Reserves nothing for a list that is negligible
/// beside the `records_bytes` that were planned.
fn list_aborted(
    search: Option<AbortedTransactionSearch>,
    end: Option<Offset>,
    records_bytes: u64,
    memory: &RequestMemory,
) -> Result<Option<Vec<AbortedTransaction>>, ReadError> {
    let Some(search) = search else { return Ok(Some(Vec::new())) };
    let negligible_bytes = NEGLIGIBLE_BYTES + lossless_cast::<_, usize>(records_bytes / 4);
    let mut found = Vec::new();
    let mut reserved_bytes = 0;
    let mut has_memory = true;
    search.visit(end.unwrap_or(0), |transaction| {
        found.push(transaction);
        let bytes = found.len() * ABORTED_BYTES;
        if bytes > negligible_bytes + reserved_bytes {
            let step_bytes = ABORTED_BYTES.max(bytes / 8);
            has_memory = memory.try_grow_response(step_bytes);
            reserved_bytes += usize::from(has_memory) * step_bytes;
        }
        has_memory
    })?;
    Ok(has_memory.then_some(found))
}
