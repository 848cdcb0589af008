//! The shared journal's interface to object storage. `storage.rs` implements it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use straum_engine::Position;
use straum_engine::shared::{Objects, PutAnswer, StorePlace};

/// The number of entries in the ring. A new entry overwrites the oldest.
pub const MAX_ENTRIES: u64 = 1 << 16;

/// The result of looking up an entry.
#[derive(Debug)]
pub enum EntryLookup {
    /// The entry.
    Found(Bytes),
    /// There is no such entry yet.
    Absent,
    /// A later entry has overwritten it.
    Gone,
    /// The request has failed.
    Unknown,
}

/// The object storage that a cluster shares.
pub trait Backend: Objects {
    /// Creates an object unless it exists.
    fn put(&self, place: StorePlace, bytes: Arc<[u8]>) -> BoxFuture<'_, PutAnswer>;

    /// The entry at a position.
    fn get(&self, position: Position) -> BoxFuture<'_, EntryLookup>;

    /// All sorted segments, with their sizes in bytes, or why listing failed.
    fn segments(&self) -> BoxFuture<'_, Result<Vec<(StorePlace, u64)>, String>>;

    /// All data objects and segments older than `age` by the storage's clock, or why listing
    /// failed.
    fn older_than(&self, age: Duration) -> BoxFuture<'_, Result<Vec<StorePlace>, String>>;

    /// Deletes objects. Errors are only logged: [`older_than`](Self::older_than) finds them again.
    fn remove(&self, places: Vec<StorePlace>) -> BoxFuture<'_, ()>;
}
