//! The snapshot from which a replica starts: the newest sorted segment of a cluster journal.

use std::fmt::Debug;
use std::sync::Arc;

use super::ObjectStorageSettings;
use super::applied::AppliedState;
use super::rewriting::segment_key;
use super::segments::{FREEZES_PER_RETAINED_ENTRIES, FreezeThresholds, SegmentTracker};
use crate::engine::Engine;
use crate::files::names::sorted_segment_name;
use crate::files::open_error::OpenError;
use crate::identity::JournalId;
use crate::objects::SegmentObjectDirectory;
use crate::objects::location::ObjectLocation;
use crate::sorted::file::SortedSegment;
use crate::state::State;

/// The state of a cluster journal at a position.
#[derive(Debug)]
pub struct Snapshot {
    pub(super) identity: JournalId,
    pub(super) applied: AppliedState,
}

impl Snapshot {
    /// Loads the newest snapshot among `segments`, each given with its size in bytes. Returns
    /// `None` if there is none. Blocks on object storage.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn load_newest(
        settings: &ObjectStorageSettings,
        segments: impl IntoIterator<Item = (ObjectLocation, u64)>,
    ) -> Result<Option<Self>, OpenError> {
        let mut segments: Vec<_> = segments.into_iter().collect();
        segments.sort_unstable();
        let dir = SegmentObjectDirectory(Arc::clone(&settings.object_store));
        let sorted = loop {
            let Some((ObjectLocation::Segment { first_position, generation }, size_bytes)) =
                segments.pop()
            else {
                return Ok(None);
            };
            let name = sorted_segment_name(first_position, generation);
            let sorted = SortedSegment::read_listed(&dir, &name, size_bytes)?;
            if sorted.trailer.is_incomplete {
                return Err(OpenError::Incomplete);
            }
            // A stale listing may have a rewritten segment, and lack the ones after it.
            if sorted.has_snapshot() {
                break sorted;
            }
        };

        let mut state = State::default();
        sorted.open_without_wal(&dir)?.restore(&mut state)?;
        let mut segments = SegmentTracker::new(
            Arc::clone(&settings.object_store),
            FreezeThresholds::from(settings),
        );
        let cold_storage = segments.resume_from(&mut state, sorted);
        let cold_storage =
            cold_storage.ok_or_else(|| OpenError::corrupt(&segment_key(&sorted), 0))?;
        let engine = Engine::in_cluster(state, cold_storage);
        let applied = AppliedState::from_snapshot(engine, sorted.end(), segments);
        Ok(Some(Self { identity: sorted.header.journal_id, applied }))
    }
}

impl From<&ObjectStorageSettings> for FreezeThresholds {
    fn from(settings: &ObjectStorageSettings) -> Self {
        Self {
            entries: settings.retained_entries / FREEZES_PER_RETAINED_ENTRIES,
            bytes: settings.segment_bytes,
        }
    }
}
