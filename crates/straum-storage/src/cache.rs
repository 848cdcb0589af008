//! The in-memory cache for blocks of immutable objects, bounded in bytes.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::try_join_all;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt};
use quick_cache::sync::GuardResult;
use quick_cache::{OptionsBuilder, Weighter};
use straum_engine::replica::ObjectLocation;
use straum_protocol::convert::lossless_cast;
use tokio::sync::Semaphore;

use super::disk_cache::DiskCache;
use super::postgres::data_tables::ObjectPart;

/// The block size for a bucket and in the disk cache, in bytes. A smaller read would take about as
/// long.
pub(super) const BLOCK_BYTES: u64 = 512 * 1024;

/// The block size for a database, in bytes. Reading one log of a thousand needs three small pieces
/// of each segment, and larger blocks around them would not fit into the cache.
const DATABASE_BLOCK_BYTES: u64 = 64 * 1024;

/// The capacity in front of a bucket, in bytes.
const BUCKET_CACHE_BYTES: u64 = 64 << 20;

/// The capacity in front of a database, where a miss is cheap, in bytes.
const DATABASE_CACHE_BYTES: u64 = 32 << 20;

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
    /// The block starts at this multiple of the block size. A table object is read by payloads
    /// instead, and has the payload's byte offset here, or [`WHOLE_OBJECT`].
    pub(super) index: u64,
}

/// The index under which a broker caches a table object that it has uploaded.
const WHOLE_OBJECT: u64 = u64::MAX;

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
    pub(super) block_bytes: u64,
    /// The larger disk cache behind this one, if configured.
    disk: Option<Arc<DiskCache>>,
    requests: Arc<Semaphore>,
}

impl BlockCache {
    pub(super) fn for_bucket() -> Self {
        Self::new(BUCKET_CACHE_BYTES, BLOCK_BYTES)
    }

    pub(super) fn for_database() -> Self {
        Self::new(DATABASE_CACHE_BYTES, DATABASE_BLOCK_BYTES)
    }

    /// Returns an empty cache of the same capacity, in front of a disk cache.
    pub(super) fn with_disk(&self, disk: DiskCache) -> Self {
        Self { disk: Some(Arc::new(disk)), ..Self::new(self.blocks.capacity(), BLOCK_BYTES) }
    }

    #[expect(clippy::expect_used, reason = "building the options fails only without a capacity")]
    fn new(capacity_bytes: u64, block_bytes: u64) -> Self {
        let blocks = lossless_cast(2 * capacity_bytes / block_bytes);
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
        Self { blocks: Arc::new(blocks), block_bytes, disk: None, requests }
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
        let size: usize = lossless_cast(self.block_bytes);
        for (index, block) in (0..).zip(object.chunks(size)) {
            // A copy, since a slice would keep the whole object in memory.
            self.blocks.insert(BlockId { location, index }, Bytes::copy_from_slice(block));
        }
    }

    /// Like [`insert`](Self::insert), for an object in the data tables.
    pub(super) fn insert_uploaded(&self, location: ObjectLocation, object: Bytes) {
        self.blocks.insert(BlockId { location, index: WHOLE_OBJECT }, object);
    }

    /// Returns payloads of table objects, and gets those that are not cached from `fetch`.
    /// Concurrent readers of a payload share one fetch, so this blocks.
    pub(super) fn read_payloads(
        &self,
        payloads: &[ObjectPart],
        fetch: impl Fn(&[ObjectPart]) -> io::Result<Vec<Bytes>>,
    ) -> io::Result<Vec<Bytes>> {
        let mut results: Vec<_> = payloads.iter().map(|part| self.read_uploaded(part)).collect();
        while results.iter().any(Option::is_none) {
            let mut missed = Vec::new();
            let mut guards = Vec::new();
            let wanted = payloads.iter().zip(&mut results).filter(|(_, result)| result.is_none());
            for (part, result) in wanted {
                let id = BlockId { location: part.object.location(), index: part.range.start };
                // Two readers that wait while they hold guards could wait for each other.
                let timeout = (!guards.is_empty()).then_some(Duration::ZERO);
                match self.blocks.get_value_or_guard(&id, timeout) {
                    GuardResult::Value(bytes) => *result = Some(bytes),
                    GuardResult::Guard(guard) => {
                        missed.push(part.clone());
                        guards.push((guard, result));
                    }
                    GuardResult::Timeout => {}
                }
            }
            if missed.is_empty() {
                continue;
            }
            for ((guard, result), bytes) in guards.into_iter().zip(fetch(&missed)?) {
                guard.insert(bytes.clone()).ok();
                *result = Some(bytes);
            }
        }
        Ok(results.into_iter().flatten().collect())
    }

    fn read_uploaded(&self, ObjectPart { object, range }: &ObjectPart) -> Option<Bytes> {
        // A peek does not make the object hot. It is needed only until consumers have passed it.
        let id = BlockId { location: object.location(), index: WHOLE_OBJECT };
        let whole = self.blocks.peek(&id)?;
        let payload = whole.get(lossless_cast(range.start)..lossless_cast(range.end))?;
        Some(Bytes::copy_from_slice(payload))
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
            guards.extend(guard.map(|guard| (index * self.block_bytes, guard)));
        }

        let Some(&(start, _)) = guards.first() else { return };
        let Some(&(last, _)) = guards.last() else { return };
        let Ok(bytes) = store.get_range(path, start..last + self.block_bytes).await else { return };
        for (block_start, guard) in guards {
            let from = bytes.len().min(lossless_cast(block_start - start));
            let to = bytes.len().min(lossless_cast(block_start + self.block_bytes - start));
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
        let start = block.index * self.block_bytes;
        // A copy, since a small body is a slice of the connection's much larger read buffer.
        let bytes =
            Bytes::copy_from_slice(&store.get_range(path, start..start + self.block_bytes).await?);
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
        let blocks = range.start / self.block_bytes..range.end.div_ceil(self.block_bytes);
        if self.block_bytes < BLOCK_BYTES && blocks.end - blocks.start > 1 {
            // Small blocks are not worth a request each.
            self.load(store, location, path, blocks.clone()).await;
        }
        let blocks = blocks.map(|index| async move {
            let id = BlockId { location, index };
            let read = self.read_block(store, id, path);
            let block = self.blocks.get_or_insert_async(&id, read).await?;
            let start = index * self.block_bytes;
            let offset_in_block = |offset: u64| lossless_cast(offset.saturating_sub(start));
            let from = offset_in_block(range.start);
            let to = offset_in_block(range.end.min(start + self.block_bytes));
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
