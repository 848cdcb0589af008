//! The ring of the latest journal entries.
//!
//! Entry *n* is stored in slot *n* modulo [`RING_ENTRIES`], prefixed with its 8-byte position. It
//! can only replace an earlier entry, so a broker that was paused for a lap or more finds its
//! position taken.

use std::future::ready;
use std::sync::PoisonError;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt};
use object_store::{Error, ObjectStoreExt, PutMode, PutPayload, Result, UpdateVersion};
use straum_engine::Position;
use straum_engine::shared::{FormatError, ObjectLocation, PutResponse, entry_checksum};

use super::backend::{EntryLookup, RING_ENTRIES};
use super::{Store, object_version};

/// The number of slots that a search for later entries lists: twice the entries that normally
/// follow the newest segment.
const SEARCHED_SLOTS: usize = 2_048;
/// The number of nearest, and of most recently modified, slots that such a search reads.
const SAMPLED_SLOTS: usize = 3;

/// The content of a slot.
#[derive(Debug)]
pub(super) enum Slot {
    Missing,
    /// The entry at this position. The bytes are unverified if another position was asked for.
    Holds(Position, Bytes),
    Corrupt,
}

impl Slot {
    /// Interprets the object in the slot of `position`.
    fn decode(position: Position, mut object: Bytes) -> Self {
        let Some(prefix) = object.first_chunk().copied().map(u64::from_le_bytes) else {
            return Self::Corrupt;
        };
        let entry = object.split_off(8);
        let previous_lap = position.checked_sub(RING_ENTRIES);
        let stated = Some(prefix).filter(|prefix| prefix % RING_ENTRIES == position % RING_ENTRIES);
        // The checksum covers the position, so it also identifies an entry with a corrupt prefix.
        let mut candidates = stated.into_iter().chain([position]).chain(previous_lap);
        let verified = candidates.find(|candidate| match entry_checksum(&entry, *candidate) {
            Ok(_) => true,
            Err(error) => stated == Some(*candidate) && matches!(error, FormatError::Version(_)),
        });
        // Nobody needs the entry of the previous lap anymore, so it may be corrupt.
        let stored = verified.or(stated.filter(|stated| Some(*stated) == previous_lap));
        stored.map_or(Self::Corrupt, |stored| Self::Holds(stored, entry))
    }
}

impl Store {
    /// Reads the slot of a position, and remembers its version for a conditional put.
    pub(super) async fn read_slot(&self, position: Position) -> Result<Slot> {
        let found = match self.inner.get(&self.object_key(ObjectLocation::Entry(position))).await {
            Err(Error::NotFound { .. }) => {
                self.record_version(position, None);
                return Ok(Slot::Missing);
            }
            found => found?,
        };
        let version = object_version(&found.meta);
        let slot = Slot::decode(position, found.bytes().await?);
        match slot {
            Slot::Holds(stored, _) => self.record_version(stored, Some(version)),
            _ => self.record_version(position, None),
        }
        Ok(slot)
    }

    /// Reads the entry at a position.
    pub async fn get(&self, position: Position) -> EntryLookup {
        match self.read_slot(position).await {
            Ok(Slot::Holds(stored, entry)) if stored == position => EntryLookup::Found(entry),
            Ok(Slot::Holds(stored, _)) if stored > position => EntryLookup::Overwritten,
            Ok(Slot::Holds(..) | Slot::Missing) => EntryLookup::Absent,
            Ok(Slot::Corrupt) => EntryLookup::Corrupt,
            Err(error) => {
                tracing::warn!(store = ?self, position, %error, "object storage read failed");
                EntryLookup::Unknown
            }
        }
    }

    /// Creates the entry at a position, unless it exists or existed.
    pub(super) async fn put_entry(&self, position: Position, entry: Bytes) -> Result<PutResponse> {
        let mode = match self.put_mode(position).await? {
            Ok(mode) => mode,
            Err(response) => return Ok(response),
        };
        let was_missing = position >= RING_ENTRIES && mode == PutMode::Create;
        let response = self.write_slot(position, entry, mode).await?;
        // A slot that something has deleted does not show whether the ring has passed it. Then the
        // entry counts only if the one before it has not been overwritten.
        if was_missing && response == PutResponse::Created && self.is_lapped(position).await? {
            return Ok(PutResponse::Unknown);
        }
        Ok(response)
    }

    async fn is_lapped(&self, position: Position) -> Result<bool> {
        Ok(
            matches!(self.read_slot(position - 1).await?, Slot::Holds(stored, _) if stored > position),
        )
    }

    /// Returns the precondition for writing an entry, or the response if it must not be written.
    pub(super) async fn put_mode(
        &self,
        position: Position,
    ) -> Result<std::result::Result<PutMode, PutResponse>> {
        if position < RING_ENTRIES {
            return Ok(Ok(PutMode::Create));
        }
        if let Some(version) = self.replaceable_version(position) {
            return Ok(Ok(PutMode::Update(version)));
        }
        Ok(match self.read_slot(position).await? {
            Slot::Missing if self.is_lapped(position).await? => Err(PutResponse::Unknown),
            Slot::Missing => Ok(PutMode::Create),
            Slot::Holds(stored, _) if stored < position => {
                self.replaceable_version(position).map(PutMode::Update).ok_or(PutResponse::Unknown)
            }
            Slot::Holds(..) | Slot::Corrupt => Err(PutResponse::AlreadyExists),
        })
    }

    pub(super) async fn write_slot(
        &self,
        position: Position,
        entry: Bytes,
        mode: PutMode,
    ) -> Result<PutResponse> {
        let payload =
            PutPayload::from_iter([Bytes::copy_from_slice(&position.to_le_bytes()), entry]);
        match self
            .put_object(&self.object_key(ObjectLocation::Entry(position)), payload, mode)
            .await
        {
            Ok(version) => {
                self.record_version(position, Some(version));
                Ok(PutResponse::Created)
            }
            // The precondition also fails if the slot was deleted or restored from a backup, and
            // on S3 during a concurrent put, which may yet fail.
            Err(
                Error::AlreadyExists { .. } | Error::Precondition { .. } | Error::NotFound { .. },
            ) => Ok(match self.read_slot(position).await? {
                Slot::Holds(stored, _) if stored < position => PutResponse::Unknown,
                Slot::Missing => PutResponse::Unknown,
                Slot::Holds(..) | Slot::Corrupt => PutResponse::AlreadyExists,
            }),
            Err(error) => Err(error),
        }
    }

    /// Returns the version of the earlier entry in the slot of `position`, if it is known.
    fn replaceable_version(&self, position: Position) -> Option<UpdateVersion> {
        let versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        let (stored, version) = versions.get(&(position % RING_ENTRIES))?;
        (*stored < position).then(|| version.clone())
    }

    fn record_version(&self, position: Position, version: Option<UpdateVersion>) {
        let mut versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        match version {
            Some(version) => versions.insert(position % RING_ENTRIES, (position, version)),
            None => versions.remove(&(position % RING_ENTRIES)),
        };
    }

    /// Searches the slots after that of `position` for later entries, and returns the position of
    /// the nearest one found.
    ///
    /// A listing does not tell which lap a slot holds, and reading all slots would take too long.
    /// So this reads the nearest ones that exist, those at doubling distances, and the most
    /// recently modified ones.
    pub(super) async fn search_later_entries(
        &self,
        position: Position,
    ) -> Result<Option<Position>> {
        let slot = position % RING_ENTRIES;
        let mut listed = self.list_slots(Some(slot)).await?;
        if listed.len() < SEARCHED_SLOTS && position + SEARCHED_SLOTS as u64 >= RING_ENTRIES {
            listed.extend(
                self.list_slots(None).await?.into_iter().filter(|(other, _)| *other < slot),
            );
        }
        let is_sampled = |index: &usize| *index < SAMPLED_SLOTS || index.is_power_of_two();
        let mut sampled: Vec<_> =
            (0..listed.len()).filter(is_sampled).map(|index| listed[index].0).collect();
        listed.sort_by_key(|(_, modified_ms)| *modified_ms);
        sampled.extend(listed.iter().rev().take(SAMPLED_SLOTS).map(|(slot, _)| *slot));
        sampled.sort_unstable();
        sampled.dedup();
        let read =
            |other: &u64| self.read_slot(position + (other + RING_ENTRIES - slot) % RING_ENTRIES);
        let later =
            try_join_all(sampled.iter().map(read)).await?.into_iter().filter_map(
                |slot| match slot {
                    Slot::Holds(stored, _) if stored > position => Some(stored),
                    _ => None,
                },
            );
        Ok(later.min())
    }

    /// Lists the first slots after `after` that exist, in order, with their modification times.
    async fn list_slots(&self, after: Option<u64>) -> Result<Vec<(u64, u64)>> {
        let prefix = self.key_for_name("entry");
        let listing = match after {
            Some(slot) => self
                .inner
                .list_with_offset(Some(&prefix), &self.object_key(ObjectLocation::Entry(slot))),
            None => self.inner.list(Some(&prefix)),
        };
        let slots = listing.try_filter_map(|meta| {
            let slot = meta.location.filename().and_then(|name| name.parse().ok());
            let slot = slot.filter(|slot| *slot < RING_ENTRIES && after < Some(*slot));
            ready(Ok(slot.map(|slot| (slot, super::last_modified_ms(&meta)))))
        });
        // Only a local directory is listed in arbitrary order.
        let limit = if self.lock.is_some() { usize::MAX } else { SEARCHED_SLOTS };
        let mut slots: Vec<_> = slots.take(limit).try_collect().await?;
        slots.sort_unstable();
        slots.truncate(SEARCHED_SLOTS);
        Ok(slots)
    }
}
