//! A read that also tells which of its records belong to aborted transactions.

use straum_engine::{
    AbortedSearch, AbortedTransaction, LocatedRecords, Offset, Read, ReadError, Records,
};

/// A plan to read records and find the aborted transactions among them. Both are planned in one job
/// on the broker's thread, since retention may delete either later.
#[derive(Debug)]
pub struct MarkedRead {
    /// The plan to read the records.
    pub records: Read,
    /// The plan to find the transactions; `None` if there can be none, or they are not needed.
    pub aborted: Option<AbortedSearch>,
}

impl MarkedRead {
    /// Whether [`fetch`](Self::fetch) may have to read from files, which takes time.
    pub fn is_on_disk(&self) -> bool {
        self.records.is_on_disk() || self.aborted.as_ref().is_some_and(AbortedSearch::is_on_disk)
    }

    /// Whether [`fetch`](Self::fetch) may have to read from object storage, which takes longer
    /// still.
    pub fn is_remote(&self) -> bool {
        self.records.is_remote() || self.aborted.as_ref().is_some_and(AbortedSearch::is_remote)
    }

    /// The records, and the aborted transactions among them.
    ///
    /// # Errors
    /// [`ReadError`]; a retry may succeed.
    pub fn fetch(self) -> Result<(Records, Vec<AbortedTransaction>), ReadError> {
        let records = self.records.fetch()?;
        let aborted = aborted_before(records.next_offset(), self.aborted)?;
        Ok((records, aborted))
    }

    /// Like [`fetch`](Self::fetch), but leaves large payloads in their files, to be read one by
    /// one. They may be deleted before then.
    ///
    /// # Errors
    /// [`ReadError`]; a retry may succeed.
    pub fn locate(self) -> Result<(LocatedRecords, Vec<AbortedTransaction>), ReadError> {
        let records = self.records.locate()?;
        let aborted = aborted_before(records.next_offset(), self.aborted)?;
        Ok((records, aborted))
    }
}

fn aborted_before(
    end: Option<Offset>,
    search: Option<AbortedSearch>,
) -> Result<Vec<AbortedTransaction>, ReadError> {
    let found = search.map(|search| search.find(end.unwrap_or(0))).transpose()?;
    Ok(found.unwrap_or_default())
}
