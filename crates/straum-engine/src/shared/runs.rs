//! Runs: 64 consecutive entries under a key of their own, so that a replica that comes late needs no round trip for
//! each entry. A run is a copy: its bytes follow from its entries, so all replicas write the same, and without it the
//! entries are read one by one.

use std::sync::Arc;

use super::format;
use crate::identity::Identity;
use crate::offset::Position;

pub(super) const RUN_ENTRIES: u64 = 64;

/// The largest run that is written, in bytes. Large entries can as well be read one by one.
const MOST_RUN_BYTES: usize = 256 * 1024;

#[derive(Debug, Default)]
pub(super) struct EntryRuns {
    /// The entries of the incomplete run, from its first one on. None if it is too large.
    open: Option<Vec<Arc<[u8]>>>,
    size_bytes: usize,
}

impl EntryRuns {
    pub(super) fn applied(&mut self, position: Position, entry: Arc<[u8]>) {
        if position.is_multiple_of(RUN_ENTRIES) {
            self.open = Some(Vec::new());
            self.size_bytes = 0;
        }
        self.size_bytes += entry.len();
        if self.size_bytes > MOST_RUN_BYTES {
            self.open = None;
        }
        if let Some(entries) = &mut self.open {
            entries.push(entry);
        }
    }

    /// The bytes of the run that the last entry has completed. None if it is too large.
    pub(super) fn complete(&self, run: u64, identity: &Identity) -> Option<Vec<u8>> {
        let entries = self.open.as_ref().filter(|entries| entries.len() as u64 == RUN_ENTRIES)?;
        Some(format::write_run(identity, run, entries.iter().map(|entry| &**entry)))
    }
}
