//! A read that also returns the aborted transactions among its records.

use straum_engine::{
    AbortedTransaction, AbortedTransactionSearch, LocatedPayloads, Offset, Payloads, ReadError,
    ReadPlan,
};

/// A plan to read records and find the aborted transactions among them. Both are planned in one job
/// on the broker thread, because retention may delete either later.
#[derive(Debug)]
pub struct TransactionalReadPlan {
    /// The plan to read the records.
    pub records: ReadPlan,
    /// The search for aborted transactions; `None` if there can be none, or they are not needed.
    pub aborted: Option<AbortedTransactionSearch>,
}

impl TransactionalReadPlan {
    /// Returns whether [`fetch`](Self::fetch) may block on file reads.
    pub fn needs_io(&self) -> bool {
        self.records.needs_io()
            || self.aborted.as_ref().is_some_and(AbortedTransactionSearch::needs_io)
    }

    /// Returns whether [`fetch`](Self::fetch) may block on object storage, which is slower than a
    /// disk.
    pub fn is_remote(&self) -> bool {
        self.records.is_remote()
            || self.aborted.as_ref().is_some_and(AbortedTransactionSearch::is_remote)
    }

    /// Returns the memory of the search for aborted transactions, in bytes.
    pub fn search_bytes(&self) -> usize {
        self.aborted.as_ref().map_or(0, AbortedTransactionSearch::memory_bytes)
    }

    /// Reads the records, and the aborted transactions among them.
    ///
    /// # Errors
    /// Fails if storage cannot be read. A retry may succeed.
    pub fn fetch(self) -> Result<(Payloads, Vec<AbortedTransaction>), ReadError> {
        let records = self.records.fetch()?;
        let aborted = aborted_transactions_before(records.next_offset(), self.aborted)?;
        Ok((records, aborted))
    }

    /// Locates the records like [`fetch`](Self::fetch), but leaves large payloads in their files,
    /// to be read individually. They may be deleted before then.
    ///
    /// # Errors
    /// Fails if storage cannot be read. A retry may succeed.
    pub fn locate(self) -> Result<(LocatedPayloads, Vec<AbortedTransaction>), ReadError> {
        let records = self.records.locate()?;
        let aborted = aborted_transactions_before(records.next_offset(), self.aborted)?;
        Ok((records, aborted))
    }
}

fn aborted_transactions_before(
    end: Option<Offset>,
    search: Option<AbortedTransactionSearch>,
) -> Result<Vec<AbortedTransaction>, ReadError> {
    let found = search.map(|search| search.execute(end.unwrap_or(0))).transpose()?;
    Ok(found.unwrap_or_default())
}
