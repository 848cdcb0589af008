//! The snapshot from which a replica starts: the newest sorted segment of a shared journal.

use std::fmt::Debug;
use std::sync::Arc;

use super::ObjectSettings;
use super::applied::AppliedEntries;
use super::segments::{FreezeLimits, Segments};
use crate::engine::Engine;
use crate::files::Folder;
use crate::files::names::sorted_name;
use crate::files::open_error::OpenError;
use crate::identity::Identity;
use crate::objects::ObjectFolder;
use crate::objects::place::StorePlace;
use crate::sorted::file::SortedSegment;
use crate::state::State;

/// The state of a shared journal at a position.
#[derive(Debug)]
pub struct Snapshot {
    pub(super) identity: Identity,
    pub(super) applied: AppliedEntries,
}

impl Snapshot {
    /// Reads the newest of the sorted segments in the store, each given with its size in bytes. None if there is none.
    /// It waits for the store.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn newest(
        settings: &ObjectSettings,
        segments: impl IntoIterator<Item = (StorePlace, u64)>,
    ) -> Result<Option<Self>, OpenError> {
        let newest = segments.into_iter().max_by_key(|(place, _)| *place);
        let Some((StorePlace::Segment { first_position, generation }, size_bytes)) = newest else {
            return Ok(None);
        };
        let objects = ObjectFolder(Arc::clone(&settings.objects));
        let name = sorted_name(first_position, generation);
        let file = objects.open(&name).map_err(OpenError::at(&name))?;
        let sorted = SortedSegment::read_from(&file, size_bytes, &name)?;
        let mut state = State::default();
        sorted.open_rows(&objects)?.restore(&mut state)?;
        let mut segments =
            Segments::new(Arc::clone(&settings.objects), FreezeLimits::from(settings));
        let stored = segments.restored(&mut state, sorted);
        let stored = stored.ok_or(OpenError::Damaged { file: name, byte: 0 })?;
        let engine = Engine::shared(state, stored);
        let applied = AppliedEntries::restored(engine, sorted.trailer.end_position, segments);
        Ok(Some(Self { identity: sorted.header.identity, applied }))
    }
}

impl From<&ObjectSettings> for FreezeLimits {
    fn from(settings: &ObjectSettings) -> Self {
        Self { entries: settings.kept_entries / 64, bytes: settings.segment_bytes }
    }
}
