//! Runs: copies of 64 consecutive entries in one object, so that a replica that is catching up does
//! not need a round trip per entry. A run's bytes are determined by its entries, so all replicas
//! write identical runs. If a run is missing, its entries are read individually.

use std::sync::Arc;

use super::format;
use crate::identity::JournalId;
use crate::offset::Position;

pub(super) const RUN_ENTRIES: u64 = 64;

/// The maximum size of a run, in bytes. Large entries gain little from being read together.
const MAX_RUN_BYTES: usize = 256 * 1024;

#[derive(Debug, Default)]
pub(super) struct EntryRunBuilder {
    /// The entries of the current run so far. `None` if the run is too large.
    entries: Option<Vec<Arc<[u8]>>>,
    size_bytes: usize,
}

impl EntryRunBuilder {
    pub(super) fn push(&mut self, position: Position, entry: Arc<[u8]>) {
        if position.is_multiple_of(RUN_ENTRIES) {
            self.entries = Some(Vec::new());
            self.size_bytes = 0;
        }
        self.size_bytes += entry.len();
        if self.size_bytes > MAX_RUN_BYTES {
            self.entries = None;
        }
        if let Some(entries) = &mut self.entries {
            debug_assert_eq!(entries.len() as u64, position % RUN_ENTRIES, "a run has no gaps");
            entries.push(entry);
        }
    }

    /// Encodes the run that the last entry completed. Returns `None` if it is too large.
    pub(super) fn encode_if_complete(&self, run: u64, identity: &JournalId) -> Option<Vec<u8>> {
        let entries =
            self.entries.as_ref().filter(|entries| entries.len() as u64 == RUN_ENTRIES)?;
        Some(format::encode_run(identity, run, entries.iter().map(|entry| &**entry)))
    }
}
