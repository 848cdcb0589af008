//! The in-memory cache for blocks of immutable objects, bounded in bytes.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::try_join_all;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt};
use quick_cache::{OptionsBuilder, Weighter};
use straum_engine::shared::StorePlace;
use tokio::sync::Semaphore;

use super::disk::DiskCache;
use crate::convert::lossless;
use crate::metrics::{Metrics, StoreRequest};

/// The block size, in bytes. A smaller read would take about as long.
pub(super) const BLOCK_BYTES: u64 = 512 * 1024;

/// The capacity, in bytes.
const CACHE_BYTES: u64 = 64 * 1024 * 1024;

/// The share of the cache for blocks read more than once. The rest must fit prefetched blocks.
const HOT_PART: f64 = 0.5;

/// The maximum number of concurrent object storage requests.
const MAX_REQUESTS: usize = 64;

/// Ranges of fewer bytes are copied, since a slice would keep the whole block in memory.
const SMALL_BYTES: usize = 64 * 1024;

/// An object, and the number of a block in it.
pub(super) type Block = (StorePlace, u64);

#[derive(Clone)]
struct BlockSize;

impl Weighter<Block, Bytes> for BlockSize {
    fn weight(&self, _: &Block, block: &Bytes) -> u64 {
        block.len() as u64 + 128
    }
}

pub(super) struct BlockCache {
    blocks: quick_cache::sync::Cache<Block, Bytes, BlockSize>,
    /// The larger disk cache behind this one, if configured.
    pub(super) disk: Option<Arc<DiskCache>>,
    requests: Semaphore,
    metrics: Metrics,
}

impl BlockCache {
    #[expect(clippy::expect_used, reason = "options lack nothing but a capacity")]
    pub(super) fn new(metrics: Metrics) -> Self {
        let blocks = lossless(2 * CACHE_BYTES / BLOCK_BYTES);
        let options = OptionsBuilder::new()
            .estimated_items_capacity(blocks)
            .weight_capacity(CACHE_BYTES)
            .shards(1)
            .hot_allocation(HOT_PART)
            .build();
        let options = options.expect("it is given");
        let (hasher, lifecycle) = Default::default();
        let blocks = quick_cache::sync::Cache::with_options(options, BlockSize, hasher, lifecycle);
        Self { blocks, disk: None, requests: Semaphore::new(MAX_REQUESTS), metrics }
    }

    /// Adds an object that was just created. Fetches that wait for it will read it.
    pub(super) fn insert(&self, place: StorePlace, object: &Bytes) {
        let size: usize = lossless(BLOCK_BYTES);
        for (index, block) in (0..).zip(object.chunks(size)) {
            // A copy, since a slice would keep the whole object in memory.
            self.blocks.insert((place, index), Bytes::copy_from_slice(block));
        }
    }

    async fn read_block(
        &self,
        store: &Arc<dyn ObjectStore>,
        block: Block,
        path: &Path,
    ) -> object_store::Result<Bytes> {
        if let Some(disk) = &self.disk
            && let Some(bytes) = disk.read(block).await
        {
            return Ok(bytes);
        }
        let _permit = self.requests.acquire().await.ok(); // It is never closed.
        let start = block.1 * BLOCK_BYTES;
        let failed = |_: &Error| self.metrics.store_failed(StoreRequest::Get);
        let range = start..start + BLOCK_BYTES;
        let bytes = store.get_range(path, range).await.inspect_err(failed)?;
        self.metrics.store_request(StoreRequest::Get, bytes.len());
        if let Some(disk) = &self.disk {
            disk.insert(block, bytes.clone());
        }
        Ok(bytes)
    }

    /// Reads a range of an object. Concurrent readers of a block share one request.
    pub(super) async fn read(
        &self,
        store: &Arc<dyn ObjectStore>,
        place: StorePlace,
        path: &Path,
        range: Range<u64>,
    ) -> io::Result<Bytes> {
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let blocks = blocks.map(|index| async move {
            let read = self.read_block(store, (place, index), path);
            let block = self.blocks.get_or_insert_async(&(place, index), read).await?;
            let start = index * BLOCK_BYTES;
            let within = |at: u64| lossless(at.saturating_sub(start));
            let (from, to) = (within(range.start), within(range.end.min(start + BLOCK_BYTES)));
            Ok(block.get(from..to).map(|part| match part.len() {
                ..SMALL_BYTES => Bytes::copy_from_slice(part),
                _ => block.slice(from..to),
            }))
        });
        let parts = try_join_all(blocks).await.map_err(|error| match error {
            Error::NotFound { .. } => io::Error::new(io::ErrorKind::NotFound, error),
            error => io::Error::other(error),
        })?;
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
