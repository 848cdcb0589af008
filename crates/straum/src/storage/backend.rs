//! The shared journal's interface to object storage. `storage.rs` implements it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use straum_engine::Position;
use straum_engine::shared::{BlockingObjectStore, ObjectLocation, PutResponse};

/// The number of entries in the ring. A new entry overwrites the oldest.
pub const RING_ENTRIES: u64 = 1 << 16;

/// The result of looking up an entry.
#[derive(Debug)]
pub enum EntryLookup {
    /// The entry exists, with these bytes.
    Found(Bytes),
    /// There is no such entry yet.
    Absent,
    /// A later entry has overwritten it.
    Overwritten,
    /// Its slot holds bytes that are no intact entry.
    Corrupt,
    /// The request failed.
    Unknown,
}

/// The object storage that a cluster shares.
pub trait StorageBackend: BlockingObjectStore {
    /// Creates an object unless it exists.
    fn put(&self, location: ObjectLocation, bytes: Arc<[u8]>) -> BoxFuture<'_, PutResponse>;

    /// Reads the entry at a position.
    fn get(&self, position: Position) -> BoxFuture<'_, EntryLookup>;

    /// Lists all sorted segments, with their sizes in bytes.
    fn list_segments(&self) -> BoxFuture<'_, object_store::Result<Vec<(ObjectLocation, u64)>>>;

    /// Searches for evidence that the journal has continued beyond a position without an entry.
    fn has_objects_after(&self, position: Position) -> BoxFuture<'_, object_store::Result<bool>>;

    /// Returns those of the objects that do not exist.
    fn find_missing(
        &self,
        locations: Vec<ObjectLocation>,
    ) -> BoxFuture<'_, object_store::Result<Vec<ObjectLocation>>>;

    /// Lists the data objects and segments that are older than `age` by the storage's clock.
    fn list_older_than(
        &self,
        age: Duration,
    ) -> BoxFuture<'_, object_store::Result<Vec<ObjectLocation>>>;

    /// Deletes objects. Errors are only logged, because [`list_older_than`](Self::list_older_than)
    /// finds the objects again.
    fn delete(&self, locations: Vec<ObjectLocation>) -> BoxFuture<'_, ()>;
}
