//! Checks that object storage still holds the journal that a broker has applied.
//!
//! A replica takes an absent entry for the end of the journal. That is right only if the entry
//! before it is the one that the replica applied, and no later entry exists.

use straum_engine::shared::{
    ChainFault, JournalEnd, ObjectLocation, ReplicaFailure, entry_checksum,
};

use crate::storage::backend::{EntryLookup, StorageBackend};
use crate::storage::stored_name;

/// The reason why a broker cannot follow the shared journal any further.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JournalError {
    /// Object storage has lost or changed something that the journal needs.
    #[error("the object {} {fault}", stored_name(*.location))]
    Damaged {
        /// The object.
        location: ObjectLocation,
        /// What is wrong with it.
        fault: ChainFault,
    },
    /// The replica has stopped for another reason.
    #[error(transparent)]
    Replica(ReplicaFailure),
}

impl From<ReplicaFailure> for JournalError {
    fn from(failure: ReplicaFailure) -> Self {
        match failure {
            ReplicaFailure::BrokenChain { position, fault } => {
                Self::Damaged { location: ObjectLocation::Entry(position), fault }
            }
            failure => Self::Replica(failure),
        }
    }
}

/// The reason why a check did not pass.
#[derive(Debug)]
pub enum CheckError {
    /// A request failed, so the check has to be repeated.
    Inconclusive,
    /// The broker must stop.
    Failed(JournalError),
}

impl From<object_store::Error> for CheckError {
    fn from(error: object_store::Error) -> Self {
        tracing::warn!(%error, "cannot verify the end of the journal; will retry");
        Self::Inconclusive
    }
}

fn damaged(location: ObjectLocation, fault: ChainFault) -> CheckError {
    CheckError::Failed(JournalError::Damaged { location, fault })
}

/// Checks that the storage has the last entry before `end`.
pub(super) async fn check_last_entry(
    store: &dyn StorageBackend,
    end: JournalEnd,
) -> Result<(), CheckError> {
    let Some(position) = end.position.checked_sub(1) else { return Ok(()) };
    let fault = match store.get(position).await {
        EntryLookup::Found(entry) if entry_checksum(&entry, position) == Ok(end.checksum) => {
            return Ok(());
        }
        EntryLookup::Found(_) => ChainFault::Forked,
        EntryLookup::Absent => ChainFault::Missing,
        EntryLookup::Corrupt => ChainFault::Corrupt,
        EntryLookup::Overwritten => {
            return Err(CheckError::Failed(ReplicaFailure::EntryOverwritten { position }.into()));
        }
        EntryLookup::Unknown => return Err(CheckError::Inconclusive),
    };
    Err(damaged(ObjectLocation::Entry(position), fault))
}

/// How far beyond the end of the journal a check looks.
#[derive(Clone, Copy, Debug)]
pub(super) enum Lookahead {
    NextEntry,
    /// As far as the storage can search, at the cost of a listing.
    Search,
}

/// Checks that the storage has the last entry before `end`, and that no gap follows it.
pub(super) async fn check_end(
    store: &dyn StorageBackend,
    end: JournalEnd,
    lookahead: Lookahead,
) -> Result<(), CheckError> {
    let has_later_objects = async {
        Ok::<_, CheckError>(match lookahead {
            Lookahead::NextEntry => {
                matches!(store.get(end.position + 1).await, EntryLookup::Found(_))
            }
            Lookahead::Search => store.has_objects_after(end.position).await?,
        })
    };
    let (last_entry, has_later_objects) =
        tokio::join!(check_last_entry(store, end), has_later_objects);
    last_entry?;
    if !has_later_objects? {
        return Ok(());
    }
    // Usually, other brokers have just continued the journal.
    match store.get(end.position).await {
        EntryLookup::Absent => {
            Err(damaged(ObjectLocation::Entry(end.position), ChainFault::Missing))
        }
        EntryLookup::Unknown => Err(CheckError::Inconclusive),
        _ => Ok(()),
    }
}

/// Checks that the journal that a starting broker has read up to `end` is all there is, and that
/// the `required` objects exist.
pub(super) async fn check_start(
    store: &dyn StorageBackend,
    end: JournalEnd,
    required: Vec<ObjectLocation>,
) -> Result<(), CheckError> {
    let (checked, missing) =
        tokio::join!(check_end(store, end, Lookahead::Search), store.find_missing(required));
    checked?;
    missing?.first().map_or(Ok(()), |location| Err(damaged(*location, ChainFault::Missing)))
}

/// Logs which of these listed segments do not exist. Only the reads that need them fail.
pub(super) async fn report_missing_segments(
    store: &dyn StorageBackend,
    segments: Vec<ObjectLocation>,
) {
    for location in store.find_missing(segments).await.unwrap_or_default() {
        tracing::error!(
            object = stored_name(location),
            "a segment is missing, so its records cannot be read; run `straum storage verify`"
        );
    }
}
