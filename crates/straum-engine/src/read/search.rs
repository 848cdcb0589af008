//! Searches for a payload by timestamp or by distance from the log's end. As with a read, creating
//! the plan does no I/O, and executing it does not need the engine.

use super::{ColdLog, Payloads};
use crate::chunk::frames::FramedPayload;
use crate::chunk::threshold::{PayloadMatch, SearchThreshold};
use crate::errors::{ReadError, SearchError};
use crate::offset::Offset;

/// The payload that a search looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchTarget {
    /// The first payload whose timestamp is at least this value, in Unix milliseconds. Timestamps
    /// need not be ordered.
    Time(u64),
    /// The first payload with the maximum timestamp. This reads the index of each of the log's
    /// segments.
    MaxTime,
    /// The last payload that starts at least this many bytes before the end of the log, or the
    /// first payload if the log is smaller.
    BytesFromEnd(u64),
}

/// A plan to find a payload. It remains valid regardless of later changes to the engine, the log or
/// the files.
#[derive(Debug)]
pub struct SearchPlan {
    /// The search in the compacted prefix, if the log has one.
    pub(crate) in_prefix: Option<LogSearch>,
    pub(crate) in_log: LogSearch,
    pub(crate) target: SearchTarget,
}

/// A plan to find a payload in a single log.
#[derive(Debug)]
pub(crate) struct LogSearch {
    pub(crate) threshold: SearchThreshold,
    /// The cold storage that holds the older payloads, if there are any.
    pub(crate) cold: Option<ColdLog>,
    /// The in-memory payloads, which follow the cold ones.
    pub(crate) recent: Payloads,
    /// The total size of the payloads before `recent`.
    pub(crate) bytes_before: u64,
    /// The total size of all payloads, including truncated ones.
    pub(crate) end_bytes: u64,
}

impl SearchPlan {
    /// Returns whether [`execute`](Self::execute) has to do I/O, and may therefore block.
    pub fn needs_io(&self) -> bool {
        self.in_prefix.iter().chain([&self.in_log]).any(|search| search.cold.is_some())
    }

    /// Returns an upper bound on the size of a payload that the search reads from storage.
    pub fn max_payload_bytes(&self) -> u64 {
        let searches = self.in_prefix.iter().chain([&self.in_log]);
        let cold = searches.filter_map(|search| search.cold.as_ref());
        cold.map(|cold| cold.storage.max_payload_bytes()).max().unwrap_or(0)
    }

    /// Restricts the search to the payloads after the compacted prefix.
    #[must_use]
    pub fn skip_compacted_prefix(self) -> Self {
        Self { in_prefix: None, ..self }
    }

    /// Runs the search. Returns `None` if no payload below the high watermark matches. May be
    /// called on any thread at any time.
    ///
    /// # Errors
    /// Returns [`ReadError`] if a read fails. A retry may succeed.
    pub fn execute(self) -> Result<Option<PayloadMatch>, ReadError> {
        Ok(self.execute_with_progress()?)
    }

    /// Like [`execute`](Self::execute), but an error also says how far the search got.
    ///
    /// # Errors
    /// Returns [`SearchError`] if a read fails. A retry may succeed.
    pub fn execute_with_progress(mut self) -> Result<Option<PayloadMatch>, SearchError> {
        if let SearchTarget::BytesFromEnd(bytes) = self.target
            && let Some(in_prefix) = self.in_prefix
        {
            return search_from_end(in_prefix, self.in_log, bytes);
        }
        if self.target == SearchTarget::MaxTime {
            let mut max_time_ms = 0;
            for search in self.in_prefix.iter().chain([&self.in_log]) {
                let found =
                    search.max_time_ms().map_err(|error| SearchError { error, searched_to: 0 });
                max_time_ms = max_time_ms.max(found?);
            }
            for search in self.in_prefix.iter_mut().chain([&mut self.in_log]) {
                search.threshold = SearchThreshold::Time(max_time_ms);
            }
        }
        if let Some(in_prefix) = self.in_prefix
            && let Some(found) = in_prefix.execute()?
        {
            return Ok(Some(found));
        }
        self.in_log.execute()
    }
}

/// Finds [`SearchTarget::BytesFromEnd`] in a log with a compacted prefix. The search in the log
/// comes first, because it yields the log's exact size. The engine has only an estimate.
fn search_from_end(
    mut in_prefix: LogSearch,
    in_log: LogSearch,
    bytes: u64,
) -> Result<Option<PayloadMatch>, SearchError> {
    let end_bytes = in_log.end_bytes;
    let start_offset = in_log.cold.as_ref().map_or(Offset::MAX, |cold| cold.id.start_offset);
    let found = in_log.execute().map_err(|mut failed| {
        // Unless the search has ruled out a payload after the prefix, the match may still be in the
        // prefix.
        if failed.searched_to <= start_offset {
            failed.searched_to = 0;
        }
        failed
    })?;
    let log_bytes = found.map_or(0, |found| end_bytes.saturating_sub(found.bytes_before));
    if log_bytes >= bytes {
        return Ok(found);
    }
    in_prefix.threshold =
        SearchThreshold::CumulativeBytes(in_prefix.end_bytes.saturating_sub(bytes - log_bytes));
    Ok(in_prefix.execute()?.or(found))
}

impl LogSearch {
    fn max_time_ms(&self) -> Result<u64, ReadError> {
        let cold_ms =
            self.cold.as_ref().map_or(Ok(0), |cold| cold.storage.max_time_ms(&cold.id))?;
        Ok(self.recent.iter().map(|payload| payload.time_ms).fold(cold_ms, u64::max))
    }

    pub(super) fn execute(self) -> Result<Option<PayloadMatch>, SearchError> {
        if let Some(cold) = &self.cold
            && let Some(found) = cold.storage.search(&cold.id, self.threshold)?
        {
            return Ok(Some(found));
        }
        let mut cumulative_bytes = self.bytes_before;
        for slice in self.recent.into_chunk_slices() {
            let mut payloads = slice.payloads();
            while let Some(FramedPayload { payload, object_size }) = payloads.next_framed() {
                let bytes_before = cumulative_bytes;
                cumulative_bytes += object_size.map_or(payload.bytes.len() as u64, u64::from);
                if self.threshold.is_reached(cumulative_bytes, payload.time_ms) {
                    let offset = payload.offset;
                    let time_ms = payload.time_ms;
                    return Ok(Some(PayloadMatch { offset, time_ms, bytes_before }));
                }
            }
        }
        Ok(None)
    }
}
