//! The disk cache for object blocks. Its file is unnamed, so it is deleted when the process exits,
//! even in a crash.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use straum_protocol::convert::lossless_cast;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::cache::{BLOCK_BYTES, BlockId};

/// The maximum number of concurrent block reads and writes. More would not be faster.
const MAX_REQUESTS: usize = 32;

/// Extra slots for blocks that are being written, or still being read after eviction.
const SPARE_SLOTS: u64 = MAX_REQUESTS as u64;

/// A block cache in a file of fixed-size slots.
pub(super) struct DiskCache {
    file: File,
    blocks: quick_cache::sync::Cache<BlockId, Arc<CacheSlot>>,
    free: FreeSlots,
    permits: Arc<Semaphore>,
}

/// The indexes of the slots that hold no block.
type FreeSlots = Arc<Mutex<Vec<u64>>>;

/// A block's slot. It is freed when the block is evicted and has no readers.
struct CacheSlot {
    index: u64,
    length: usize,
    checksum: u32,
    free: FreeSlots,
}

impl Drop for CacheSlot {
    fn drop(&mut self) {
        self.free.lock().unwrap_or_else(PoisonError::into_inner).push(self.index);
    }
}

impl DiskCache {
    /// Creates a cache of `bytes` bytes in a directory, which is created if necessary.
    ///
    /// # Errors
    /// Fails if the directory or the file cannot be created.
    pub(super) fn new(dir: &Path, bytes: u64) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let file = tempfile::tempfile_in(dir)?;
        let blocks = lossless_cast((bytes / BLOCK_BYTES).max(1));
        let blocks = quick_cache::sync::Cache::new(blocks);
        let slots = blocks.capacity() + SPARE_SLOTS; // The capacity is rounded up.
        let free = Arc::new(Mutex::new((0..slots).rev().collect()));
        Ok(Self { file, blocks, free, permits: Arc::new(Semaphore::new(MAX_REQUESTS)) })
    }

    /// Reads a block, if it is cached and not corrupt.
    pub(super) async fn read(self: &Arc<Self>, block: BlockId) -> Option<Bytes> {
        self.blocks.peek(&block)?; // On a miss, do not wait for the disk.
        let _permit = self.permits.acquire().await.ok()?;
        let disk = Arc::clone(self);
        spawn_blocking(move || disk.read_blocking(block)).await.ok()?
    }

    /// Adds a block in the background, unless the disk is busy.
    pub(super) fn insert(self: &Arc<Self>, block: BlockId, bytes: Bytes) {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else { return };
        let disk = Arc::clone(self);
        spawn_blocking(move || {
            disk.write_blocking(block, &bytes);
            drop(permit);
        });
    }

    fn read_blocking(&self, block: BlockId) -> Option<Bytes> {
        let slot = self.blocks.get(&block)?;
        let mut bytes = vec![0; slot.length];
        let read = self.file.read_exact_at(&mut bytes, slot.index * BLOCK_BYTES);
        if read.is_ok() && crc32c::crc32c(&bytes) == slot.checksum {
            return Some(bytes.into());
        }
        tracing::warn!("disk cache block is unreadable or corrupt; reading from object storage");
        self.blocks.remove(&block);
        None
    }

    fn write_blocking(&self, block: BlockId, bytes: &[u8]) {
        let free_slot = self.free.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let Some(index) = free_slot else { return };
        let slot = CacheSlot {
            index,
            length: bytes.len(),
            checksum: crc32c::crc32c(bytes),
            free: Arc::clone(&self.free),
        };
        match self.file.write_all_at(bytes, index * BLOCK_BYTES) {
            Ok(()) => self.blocks.insert(block, Arc::new(slot)),
            Err(error) => tracing::warn!(%error, "disk cache write failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use straum_engine::replica::ObjectLocation;

    use super::*;

    #[test]
    fn cached_block_is_intact_or_absent() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DiskCache::new(dir.path(), 256 * BLOCK_BYTES).unwrap();
        let block = |index| BlockId { location: ObjectLocation::Entry(0), index };
        let bytes = |index: u64| index.to_le_bytes().repeat(1_000);
        let found = |disk: &DiskCache| {
            let found = |index: &u64| {
                let found = disk.read_blocking(block(*index));
                assert!(found.as_ref().is_none_or(|found| *found == bytes(*index)));
                found.is_some()
            };
            (0..1_000).filter(found).count()
        };
        (0..1_000).for_each(|index| disk.write_blocking(block(index), &bytes(index)));
        let cached = found(&disk);
        assert!((200..=256).contains(&cached), "{cached}");
        disk.file.set_len(0).unwrap(); // Simulates losing the cache file's contents.
        assert_eq!(found(&disk), 0);
        disk.write_blocking(block(0), &bytes(0));
        assert_eq!(found(&disk), 1);
    }
}
