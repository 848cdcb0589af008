//! The contents of a simulated file: the bytes that reads see, and the bytes that would survive a
//! crash.

use crate::random::SplitMix64;

/// The size of a sector, the unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// A write that has not been fsynced.
#[derive(Debug)]
pub(super) struct PendingWrite {
    pub(super) pos: usize,
    pub(super) bytes: Vec<u8>,
}

impl PendingWrite {
    /// Returns the parts of the write that survive a crash: all of it, nothing, a prefix, or a
    /// random subset of its sectors.
    pub(super) fn surviving_parts(mut self, rng: &mut SplitMix64) -> Vec<Self> {
        match rng.up_to(3) {
            0 => Vec::new(),
            1 => vec![self],
            2 => {
                self.bytes.truncate(rng.up_to(self.bytes.len()));
                vec![self]
            }
            _ => self.into_sectors().into_iter().filter(|_| rng.coin_flip()).collect(),
        }
    }

    fn into_sectors(self) -> Vec<Self> {
        let mut sectors = Vec::new();
        let mut pos = self.pos;
        let mut rest = self.bytes.as_slice();
        while !rest.is_empty() {
            let sector_remaining = SECTOR_BYTES - pos % SECTOR_BYTES;
            let (sector, others) = rest.split_at(sector_remaining.min(rest.len()));
            sectors.push(Self { pos, bytes: sector.to_vec() });
            pos += sector.len();
            rest = others;
        }
        sectors
    }

    /// Applies the part of the write that is within the bounds of `file`.
    fn apply(&self, file: &mut [u8]) {
        let file = file.get_mut(self.pos..).unwrap_or_default();
        let length = file.len().min(self.bytes.len());
        file[..length].copy_from_slice(&self.bytes[..length]);
    }
}

#[derive(Debug)]
pub(super) struct FileContent {
    /// The bytes that reads see. The length is the file size.
    volatile: Vec<u8>,
    /// The bytes on disk as of the last fsync. Invariant: no longer than `volatile`. It may be
    /// shorter, because the file size also needs an fsync to become durable.
    durable: Vec<u8>,
    /// The writes since the last fsync, in order.
    unsynced: Vec<PendingWrite>,
}

impl FileContent {
    pub(super) fn new(size: usize) -> Self {
        Self { volatile: vec![0; size], durable: Vec::new(), unsynced: Vec::new() }
    }

    pub(super) fn size(&self) -> usize {
        self.volatile.len()
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.volatile
    }

    /// Grows the file to `size` bytes if it is shorter.
    pub(super) fn extend(&mut self, size: usize) {
        if size > self.volatile.len() {
            self.volatile.resize(size, 0);
        }
    }

    /// Drops the cache: reads now see the disk contents plus the pending writes. If fsyncs are
    /// ignored, pending writes are left out.
    pub(super) fn evict_from_cache(&mut self, ignores_syncs: bool) {
        let size = self.volatile.len();
        self.volatile = vec![0; size];
        self.volatile[..self.durable.len()].copy_from_slice(&self.durable);
        if !ignores_syncs {
            self.unsynced.iter().for_each(|write| write.apply(&mut self.volatile));
        }
    }

    /// Flips a bit, both on disk and in the cache. Returns `false` if the byte does not exist.
    pub(super) fn flip_bit(&mut self, byte: usize, bit: usize) -> bool {
        for bytes in [&mut self.volatile, &mut self.durable] {
            if let Some(byte) = bytes.get_mut(byte) {
                *byte ^= 1 << (bit % 8);
            }
        }
        byte < self.volatile.len()
    }

    /// Applies a write, which must be within the file's bounds.
    pub(super) fn write(&mut self, write: PendingWrite) {
        assert!(write.pos + write.bytes.len() <= self.size(), "a write cannot grow a file");
        write.apply(&mut self.volatile);
        self.unsynced.push(write);
    }

    pub(super) fn sync(&mut self) {
        assert!(self.durable.len() <= self.volatile.len(), "a file never shrinks");
        zero_extend(&mut self.durable, self.volatile.len());
        for write in self.unsynced.drain(..) {
            write.apply(&mut self.durable);
        }
    }

    /// Simulates a failed fsync: nothing reaches the disk, and some writes are marked clean and
    /// never retried. They remain readable for as long as they stay in the page cache.
    pub(super) fn fail_sync(&mut self, rng: &mut SplitMix64) {
        self.unsynced.retain(|_| rng.coin_flip());
        if rng.coin_flip() {
            self.evict_from_cache(false);
        }
    }

    /// Simulates a crash: only the durable bytes and a random part of the pending writes survive.
    pub(super) fn crash(&mut self, rng: &mut SplitMix64) {
        let size = self.size_after_crash(rng);
        zero_extend(&mut self.durable, size);
        rng.shuffle(&mut self.unsynced);
        for write in self.unsynced.drain(..).flat_map(|write| write.surviving_parts(rng)) {
            write.apply(&mut self.durable);
        }
        self.volatile.clone_from(&self.durable);
    }

    fn size_after_crash(&self, rng: &mut SplitMix64) -> usize {
        let durable = self.durable.len();
        let volatile = self.volatile.len();
        match rng.up_to(2) {
            0 => durable,
            1 => volatile,
            _ => durable + rng.up_to(volatile - durable),
        }
    }
}

fn zero_extend(bytes: &mut Vec<u8>, size: usize) {
    if bytes.is_empty() {
        *bytes = vec![0; size]; // Unlike `resize`, this allocates lazily.
    } else {
        bytes.resize(size, 0);
    }
}
