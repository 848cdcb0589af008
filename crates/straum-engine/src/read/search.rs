//! Searching for a record by its time, or by how many bytes follow it. As with a read, making the plan never touches a
//! disk, and carrying it out needs nothing of the engine.

use std::sync::Arc;

use super::{ColdLogId, ColdStorage, Records};
use crate::chunk::threshold::{FoundRecord, Threshold};
use crate::errors::ReadError;

/// The record that a search looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchTarget {
    /// The first record of this time or a later one, in milliseconds since 1970. Times need not be in order.
    Time(u64),
    /// The last record that has this many bytes of records from its beginning to the end of the log. The first record,
    /// if the log is smaller.
    LastBytes(u64),
}

/// A plan to find a record. It stays valid, whatever becomes of the engine, the log and the files.
#[derive(Debug)]
pub struct Search {
    /// The search in the copies that come before the log's own records, if there are any.
    pub(crate) in_copies: Option<LogSearch>,
    pub(crate) own: LogSearch,
}

/// A plan to find a record in one log.
#[derive(Debug)]
pub(crate) struct LogSearch {
    pub(crate) threshold: Threshold,
    /// The storage of older records, if there are any.
    pub(crate) cold: Option<(Arc<dyn ColdStorage>, ColdLogId)>,
    /// The records in memory, which follow those.
    pub(crate) recent: Records,
    /// The size of all records before the recent ones, in bytes.
    pub(crate) bytes_before: u64,
}

impl Search {
    /// Whether [`find`](Self::find) has to read from files, which takes time.
    pub fn is_on_disk(&self) -> bool {
        self.in_copies.iter().chain([&self.own]).any(|search| search.cold.is_some())
    }

    /// The same search, but only for records that no copies have replaced.
    #[must_use]
    pub fn behind_copies(self) -> Self {
        Self { in_copies: None, ..self }
    }

    /// The record. None if no record below the high watermark is wanted. Any thread can do this,
    /// at any time.
    ///
    /// # Errors
    /// [`ReadError`]; another try may succeed.
    pub fn find(self) -> Result<Option<FoundRecord>, ReadError> {
        if let Some(in_copies) = self.in_copies
            && let Some(found) = in_copies.find()?
        {
            return Ok(Some(found));
        }
        self.own.find()
    }
}

impl LogSearch {
    fn find(self) -> Result<Option<FoundRecord>, ReadError> {
        if let Some((storage, log)) = &self.cold
            && let Some(found) = storage.search(log, self.threshold)?
        {
            return Ok(Some(found));
        }
        let mut bytes_through = self.bytes_before;
        for piece in self.recent.into_pieces() {
            let mut records = piece.records();
            while let Some((record, in_object)) = records.next_with_size() {
                bytes_through += in_object.map_or(record.bytes.len() as u64, u64::from);
                if self.threshold.is_reached(bytes_through, record.time_ms) {
                    let (offset, time_ms) = (record.offset, record.time_ms);
                    return Ok(Some(FoundRecord { offset, time_ms }));
                }
            }
        }
        Ok(None)
    }
}
