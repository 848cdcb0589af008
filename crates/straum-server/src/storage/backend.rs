//! The object store that holds a shared journal, as the journal sees it. `store.rs` has the one for the program.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use straum::Position;
use straum::shared::{Objects, PutAnswer, StorePlace};

/// The number of entries in the store. The oldest one gives way to the next.
pub const MAX_ENTRIES: u64 = 1 << 16;

/// The answer of the store to a request for an entry.
#[derive(Debug)]
pub enum EntryLookup {
    /// The entry.
    Found(Bytes),
    /// There is no such entry yet.
    Absent,
    /// A later entry has taken its place.
    Gone,
    /// The request has failed.
    Unknown,
}

/// An object store that many brokers share.
pub trait Backend: Objects {
    /// Creates an object if there is none.
    fn put(&self, place: StorePlace, bytes: Arc<[u8]>) -> BoxFuture<'_, PutAnswer>;

    /// The entry at a position.
    fn get(&self, position: Position) -> BoxFuture<'_, EntryLookup>;

    /// All sorted segments, with their sizes in bytes, or the reason why the store cannot list them.
    fn segments(&self) -> BoxFuture<'_, Result<Vec<(StorePlace, u64)>, String>>;

    /// All data objects and segments that are older than `age` by the store's clock, or the reason why the store cannot list them.
    fn older_than(&self, age: Duration) -> BoxFuture<'_, Result<Vec<StorePlace>, String>>;

    /// Removes objects. An error is logged, since [`older_than`](Self::older_than) finds the object again.
    fn remove(&self, places: Vec<StorePlace>) -> BoxFuture<'_, ()>;
}
