//! The in-memory cache for blocks of immutable objects, bounded in bytes.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::try_join_all;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt};
use quick_cache::{OptionsBuilder, Weighter};
use straum_engine::replica::ObjectLocation;
use straum_protocol::convert::lossless_cast;
use tokio::sync::Semaphore;

use super::disk_cache::DiskCache;

/// The block size, in bytes. A smaller read would take about as long.
pub(super) const BLOCK_BYTES: u64 = 512 * 1024;

/// The capacity in front of a bucket, in bytes.
pub(super) const BUCKET_CACHE_BYTES: u64 = 64 << 20;

/// The capacity in front of a database, where a miss is cheap, in bytes.
pub(super) const DATABASE_CACHE_BYTES: u64 = 32 << 20;

/// The fraction of the cache for blocks read more than once. The rest must fit prefetched blocks.
const HOT_FRACTION: f64 = 0.5;

/// The maximum number of concurrent object storage requests.
pub(super) const MAX_REQUESTS: usize = 64;

/// Ranges smaller than this, in bytes, are copied, because a slice would keep the whole block in
/// memory.
const COPY_THRESHOLD_BYTES: usize = 256 * 1024;

/// An allowance for the memory that the cache needs to keep track of a block, in bytes.
const BLOCK_OVERHEAD_BYTES: u64 = 128;

/// Identifies a block of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct BlockId {
    pub(super) location: ObjectLocation,
    /// The block starts at this multiple of [`BLOCK_BYTES`].
    pub(super) index: u64,
}

#[derive(Clone)]
struct BlockWeighter;

impl Weighter<BlockId, Bytes> for BlockWeighter {
    fn weight(&self, _: &BlockId, block: &Bytes) -> u64 {
        block.len() as u64 + BLOCK_OVERHEAD_BYTES
    }
}

/// A handle to the cache. Clones share it.
#[derive(Clone)]
pub(super) struct BlockCache {
    blocks: Arc<quick_cache::sync::Cache<BlockId, Bytes, BlockWeighter>>,
    /// The larger disk cache behind this one, if configured.
    pub(super) disk: Option<Arc<DiskCache>>,
    requests: Arc<Semaphore>,
}

impl BlockCache {
    #[expect(clippy::expect_used, reason = "building the options fails only without a capacity")]
    pub(super) fn new(capacity_bytes: u64) -> Self {
        let blocks = lossless_cast(2 * capacity_bytes / BLOCK_BYTES);
        let options = OptionsBuilder::new()
            .estimated_items_capacity(blocks)
            .weight_capacity(capacity_bytes)
            .shards(1)
            .hot_allocation(HOT_FRACTION)
            .build();
        let options = options.expect("the capacity is set");
        let (hasher, lifecycle) = Default::default();
        let blocks =
            quick_cache::sync::Cache::with_options(options, BlockWeighter, hasher, lifecycle);
        let requests = Arc::new(Semaphore::new(MAX_REQUESTS));
        Self { blocks: Arc::new(blocks), disk: None, requests }
    }

    /// Lowers the capacity to at most `bytes`.
    pub(super) fn limit_capacity(&self, bytes: u64) {
        self.blocks.set_capacity(self.blocks.capacity().min(bytes));
    }

    /// Returns whether prefetched blocks are likely to be read before they are evicted.
    pub(super) fn is_large_enough_to_prefetch(&self) -> bool {
        self.blocks.capacity() >= DATABASE_CACHE_BYTES
    }

    /// Caches an object that was just written, because waiting fetches are about to read it.
    pub(super) fn insert(&self, location: ObjectLocation, object: &Bytes) {
        let size: usize = lossless_cast(BLOCK_BYTES);
        for (index, block) in (0..).zip(object.chunks(size)) {
            // A copy, since a slice would keep the whole object in memory.
            self.blocks.insert(BlockId { location, index }, Bytes::copy_from_slice(block));
        }
    }

    /// Loads the blocks with these indexes, unless they are cached, with a single request. Readers
    /// wait for that request, and make their own if it fails.
    pub(super) async fn load(
        &self,
        store: &Arc<dyn ObjectStore>,
        location: ObjectLocation,
        path: &Path,
        indexes: Range<u64>,
    ) {
        let mut guards = Vec::new();
        for index in indexes {
            // A block that is not cached yields a guard, on which the block's readers wait.
            let block = BlockId { location, index };
            let guard = self.blocks.get_value_or_guard_async(&block).await.err();
            guards.extend(guard.map(|guard| (index * BLOCK_BYTES, guard)));
        }

        let Some(&(start, _)) = guards.first() else { return };
        let Some(&(last, _)) = guards.last() else { return };
        let Ok(bytes) = store.get_range(path, start..last + BLOCK_BYTES).await else { return };
        for (block_start, guard) in guards {
            let from = bytes.len().min(lossless_cast(block_start - start));
            let to = bytes.len().min(lossless_cast(block_start + BLOCK_BYTES - start));
            guard.insert(Bytes::copy_from_slice(&bytes[from..to])).ok();
        }
    }

    async fn read_block(
        &self,
        store: &Arc<dyn ObjectStore>,
        block: BlockId,
        path: &Path,
    ) -> object_store::Result<Bytes> {
        if let Some(disk) = &self.disk
            && let Some(bytes) = disk.read(block).await
        {
            return Ok(bytes);
        }
        let _permit = self.requests.acquire().await.ok(); // The semaphore is never closed.
        let start = block.index * BLOCK_BYTES;
        // A copy, since a small body is a slice of the connection's much larger read buffer.
        let bytes =
            Bytes::copy_from_slice(&store.get_range(path, start..start + BLOCK_BYTES).await?);
        if let Some(disk) = &self.disk {
            disk.insert(block, bytes.clone());
        }
        Ok(bytes)
    }

    /// Reads a range of an object. Concurrent readers of a block share one request.
    pub(super) async fn read(
        &self,
        store: &Arc<dyn ObjectStore>,
        location: ObjectLocation,
        path: &Path,
        range: Range<u64>,
    ) -> io::Result<Bytes> {
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let blocks = blocks.map(|index| async move {
            let id = BlockId { location, index };
            let read = self.read_block(store, id, path);
            let block = self.blocks.get_or_insert_async(&id, read).await?;
            let start = index * BLOCK_BYTES;
            let offset_in_block = |offset: u64| lossless_cast(offset.saturating_sub(start));
            let from = offset_in_block(range.start);
            let to = offset_in_block(range.end.min(start + BLOCK_BYTES));
            Ok(block.get(from..to).map(|part| match part.len() {
                ..COPY_THRESHOLD_BYTES => Bytes::copy_from_slice(part),
                _ => block.slice(from..to),
            }))
        });
        let parts = try_join_all(blocks).await.map_err(|error| match error {
            Error::NotFound { .. } => io::Error::new(io::ErrorKind::NotFound, error),
            error if is_range_error(&error) => io::Error::new(io::ErrorKind::UnexpectedEof, error),
            error => io::Error::other(error),
        })?;

        // A part is `None` if its block ends before the range does.
        let parts: Option<Vec<_>> = parts.into_iter().collect();
        let mut parts = parts.ok_or(io::ErrorKind::UnexpectedEof)?;
        if parts.len() == 1
            && let Some(part) = parts.pop()
        {
            return Ok(part);
        }
        let mut whole = BytesMut::new();
        for part in parts {
            whole.extend_from_slice(&part);
        }
        Ok(whole.freeze())
    }
}

/// Returns whether a read started beyond the end of the object. `object_store` has no public error
/// for that.
fn is_range_error(error: &Error) -> bool {
    let message = error.to_string();
    ["416 Range Not Satisfiable", "Wanted range starting at"]
        .iter()
        .any(|part| message.contains(part))
}
