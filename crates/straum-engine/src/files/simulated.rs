//! An in-memory file system with injected crashes and I/O errors, for tests. Driven by a seed, it
//! exercises the worst behavior that the [`FileSystem`] contract allows.
//!
//! Every call that modifies or fsyncs anything is a **step**. Steps are numbered from 0, and any
//! step can be made to fail, so a test can count the steps of its workload and then fail each in
//! turn. Reads are numbered separately, and each can be made to fail or to return a flipped bit.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use self::content::PendingWrite;
use self::directory::{SharedContent, SimulatedDirectory};
use super::{Directory, File, FileSystem, ReadFile};
use crate::lock::lock;
use crate::random::SplitMix64;

mod content;
mod directory;
#[cfg(test)]
mod tests;

/// The block size of direct I/O, unless the file is small.
const MAX_BLOCK_BYTES: usize = 4_096;

/// A fault to inject into a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Power is lost during the step, which may or may not take effect. Every later call fails
    /// until [`SimulatedFileSystem::crash`] is called.
    Crash,
    /// The step returns an error of this kind. A failed write may be partially applied. A failed
    /// fsync makes nothing durable, and the next fsync skips some of its writes. After a failed
    /// create, an empty file may appear after a crash.
    Error(ErrorKind),
}

/// A fault to inject into a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFault {
    /// The read returns an error of this kind.
    Error(ErrorKind),
    /// The read returns one flipped bit.
    BitFlip,
}

/// An in-memory directory for tests. Clones share the same directory.
#[derive(Debug)]
pub struct SimulatedFileSystem {
    disk: Arc<Mutex<SimulatedDisk>>,
    boot: AtomicU64,
}

impl Clone for SimulatedFileSystem {
    fn clone(&self) -> Self {
        Self { disk: Arc::clone(&self.disk), boot: AtomicU64::new(self.boot_number()) }
    }
}

#[derive(Debug)]
struct SimulatedDisk {
    rng: SplitMix64,
    dir: SimulatedDirectory,
    capacity_bytes: u64,
    steps: u64,
    reads: u64,
    read_bytes: u64,
    step_faults: BTreeMap<u64, DiskFault>,
    read_faults: BTreeMap<u64, ReadFault>,
    /// File name suffixes whose operations fail, each with its error kind.
    failing_suffixes: Vec<(String, ErrorKind)>,
    is_powered_off: bool,
    /// Whether fsyncs succeed without doing anything.
    ignores_syncs: bool,
    /// The number of crashes and kills so far. Handles from an earlier boot are invalid.
    boot: u64,
}

impl SimulatedFileSystem {
    /// Creates an empty directory on a disk of unlimited capacity. The seed determines all random
    /// choices.
    pub fn new(seed: u64) -> Self {
        let disk = SimulatedDisk {
            rng: SplitMix64::new(seed),
            dir: SimulatedDirectory::default(),
            capacity_bytes: u64::MAX,
            steps: 0,
            reads: 0,
            read_bytes: 0,
            step_faults: BTreeMap::new(),
            read_faults: BTreeMap::new(),
            failing_suffixes: Vec::new(),
            is_powered_off: false,
            ignores_syncs: false,
            boot: 0,
        };
        Self { disk: Arc::new(Mutex::new(disk)), boot: AtomicU64::new(0) }
    }

    /// Crashes the machine, unless a step already has, and reboots it.
    ///
    /// Anything that was not fsynced may be lost, in whole or in part. All open files and all other
    /// clones of this directory become invalid, and every call on them fails. This clone remains
    /// usable.
    pub fn crash(&self) {
        let disk = &mut *lock(&self.disk);
        disk.dir.crash(&mut disk.rng);
        self.boot.store(disk.reboot(), Ordering::Relaxed);
    }

    /// Kills the process but not the machine: unsynced writes stay readable and stay unsynced. All
    /// open files and all other clones of this directory become invalid.
    pub fn kill(&self) {
        self.boot.store(lock(&self.disk).reboot(), Ordering::Relaxed);
    }

    /// Returns whether a failed directory fsync has dropped changes, which the next crash will lose
    /// regardless of later fsyncs. No journal can survive that. A real file system stops accepting
    /// changes after such an error.
    pub fn has_lost_dir_changes(&self) -> bool {
        lock(&self.disk).dir.has_lost_changes
    }

    /// Turns all later fsyncs into no-ops. No journal can survive that, so a test can use it to
    /// prove that it detects a missing fsync.
    pub fn ignore_syncs(&self) {
        lock(&self.disk).ignores_syncs = true;
    }

    /// Returns the number of steps so far, which is also the number of the next step.
    pub fn step_count(&self) -> u64 {
        lock(&self.disk).steps
    }

    /// Injects a fault into the given step.
    pub fn fail_step(&self, step: u64, fault: DiskFault) {
        lock(&self.disk).step_faults.insert(step, fault);
    }

    /// Returns the number of reads so far, which is also the number of the next read.
    pub fn read_count(&self) -> u64 {
        lock(&self.disk).reads
    }

    /// Injects a fault into the given read.
    pub fn fail_read(&self, read: u64, fault: ReadFault) {
        lock(&self.disk).read_faults.insert(read, fault);
    }

    /// Permanently flips a random bit in the given byte of a file. Returns `false` if the byte does
    /// not exist.
    pub fn flip_bit(&self, name: &str, byte: usize) -> bool {
        let disk = &mut *lock(&self.disk);
        let bit = disk.rng.up_to(7);
        disk.dir.find(name).is_ok_and(|content| lock(&content).flip_bit(byte, bit))
    }

    /// Makes every later create, open, rename or delete fail if the target name ends with `suffix`.
    pub fn fail_files_with_suffix(&self, suffix: &str, kind: ErrorKind) {
        lock(&self.disk).failing_suffixes.push((suffix.into(), kind));
    }

    /// Clears all failures set by [`fail_files_with_suffix`](Self::fail_files_with_suffix).
    pub fn clear_suffix_failures(&self) {
        lock(&self.disk).failing_suffixes.clear();
    }

    fn boot_number(&self) -> u64 {
        self.boot.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes read so far.
    pub fn total_bytes_read(&self) -> u64 {
        lock(&self.disk).read_bytes
    }

    /// Limits the total size of all files. Creating a file that does not fit fails.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        lock(&self.disk).capacity_bytes = capacity_bytes;
    }
}

impl SimulatedDisk {
    /// Invalidates all existing handles and returns the new boot number.
    fn reboot(&mut self) -> u64 {
        self.is_powered_off = false;
        self.boot += 1;
        self.boot
    }

    fn check_not_crashed(&self, boot: u64) -> io::Result<()> {
        if self.is_powered_off || boot != self.boot {
            return Err(io::Error::other("the simulated machine has crashed"));
        }
        Ok(())
    }

    /// Counts a step and returns its injected fault, if any. A step that loses power still takes
    /// effect, subject to what survives the crash. The caller detects the crash with
    /// [`check_not_crashed`](Self::check_not_crashed).
    fn begin_step(&mut self, boot: u64) -> io::Result<Option<DiskFault>> {
        self.check_not_crashed(boot)?;
        let fault = self.step_faults.remove(&self.steps);
        self.steps += 1;
        self.is_powered_off = fault == Some(DiskFault::Crash);
        Ok(fault)
    }

    /// Counts a step that has no effect if it fails.
    fn begin_atomic_step(&mut self, boot: u64) -> io::Result<()> {
        match self.begin_step(boot)? {
            Some(DiskFault::Error(kind)) => Err(kind.into()),
            _ => Ok(()),
        }
    }

    fn check_suffix_failure(&self, name: &str) -> io::Result<()> {
        let failing = self.failing_suffixes.iter().find(|(suffix, _)| name.ends_with(suffix));
        failing.map_or(Ok(()), |(_, kind)| Err((*kind).into()))
    }

    fn can_fit(&self, size_bytes: u64) -> bool {
        self.dir.used_bytes().saturating_add(size_bytes) <= self.capacity_bytes
    }
}

impl Directory for SimulatedFileSystem {
    type File = SimulatedFile;

    fn open(&self, name: &str) -> io::Result<SimulatedFile> {
        let disk = lock(&self.disk);
        disk.check_not_crashed(self.boot_number())?;
        disk.check_suffix_failure(name)?;
        Ok(self.open_handle(disk.dir.find(name)?))
    }
}

impl FileSystem for SimulatedFileSystem {
    fn list_files(&self) -> io::Result<Vec<String>> {
        let disk = lock(&self.disk);
        disk.check_not_crashed(self.boot_number())?;
        Ok(disk.dir.list())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = lock(&self.disk);
        disk.check_not_crashed(self.boot_number())?;
        Ok(disk.capacity_bytes.saturating_sub(disk.dir.used_bytes()))
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<SimulatedFile> {
        let disk = &mut *lock(&self.disk);
        let fault = disk.begin_step(self.boot_number())?;
        disk.check_suffix_failure(name)?;
        if disk.dir.find(name).is_ok() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let error = match fault {
            Some(DiskFault::Error(kind)) => Some(kind),
            _ if !disk.can_fit(size_bytes) => Some(ErrorKind::StorageFull),
            _ => None,
        };
        if let Some(kind) = error {
            disk.dir.create(name, 0);
            disk.dir.remove(name)?;
            return Err(kind.into());
        }
        let content = disk.dir.create(name, to_usize(size_bytes)?);
        disk.check_not_crashed(self.boot_number())?;
        Ok(self.open_handle(content))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        disk.begin_atomic_step(self.boot_number())?;
        disk.check_suffix_failure(to)?;
        disk.dir.rename(from, to)?;
        disk.check_not_crashed(self.boot_number())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        disk.begin_atomic_step(self.boot_number())?;
        disk.check_suffix_failure(name)?;
        disk.dir.remove(name)?;
        disk.check_not_crashed(self.boot_number())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        match disk.begin_step(self.boot_number())? {
            Some(DiskFault::Error(kind)) => {
                disk.dir.fail_sync(&mut disk.rng);
                return Err(kind.into());
            }
            Some(DiskFault::Crash) if disk.rng.coin_flip() => {}
            _ if disk.ignores_syncs => {}
            _ => disk.dir.sync(),
        }
        disk.check_not_crashed(self.boot_number())
    }
}

impl SimulatedFileSystem {
    fn open_handle(&self, content: SharedContent) -> SimulatedFile {
        SimulatedFile {
            disk: Arc::clone(&self.disk),
            boot: self.boot_number(),
            content,
            block_bytes: 1,
        }
    }
}

fn to_usize(bytes: u64) -> io::Result<usize> {
    usize::try_from(bytes).map_err(|_| ErrorKind::InvalidInput.into())
}

/// An open file in a [`SimulatedFileSystem`]. The next crash invalidates it.
#[derive(Debug)]
pub struct SimulatedFile {
    disk: Arc<Mutex<SimulatedDisk>>,
    boot: u64,
    content: SharedContent,
    /// The required write alignment.
    block_bytes: usize,
}

impl ReadFile for SimulatedFile {
    fn read_at(&self, pos: u64, buffer: &mut [u8]) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        disk.check_not_crashed(self.boot)?;
        let fault = disk.read_faults.remove(&disk.reads);
        disk.reads += 1;
        disk.read_bytes += buffer.len() as u64;
        if let Some(ReadFault::Error(kind)) = fault {
            return Err(kind.into());
        }
        let pos = to_usize(pos)?;
        let content = lock(&self.content);
        let bytes = pos
            .checked_add(buffer.len())
            .and_then(|end| content.bytes().get(pos..end))
            .ok_or(ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        if fault == Some(ReadFault::BitFlip) && !buffer.is_empty() {
            let bit = disk.rng.up_to(8 * buffer.len() - 1);
            buffer[bit / 8] ^= 1 << (bit % 8);
        }
        Ok(())
    }
}

impl File for SimulatedFile {
    fn size_bytes(&self) -> io::Result<u64> {
        lock(&self.disk).check_not_crashed(self.boot)?;
        Ok(lock(&self.content).size() as u64)
    }

    /// Fails with [`ErrorKind::InvalidInput`] if the write is unaligned or extends past the end.
    fn write_at(&self, pos: u64, bytes: &[u8]) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        let fault = disk.begin_step(self.boot)?;
        let mut content = lock(&self.content);
        let pos = to_usize(pos)?;
        let is_aligned =
            [pos, bytes.len()].iter().all(|value| value.is_multiple_of(self.block_bytes));
        if !is_aligned || pos.checked_add(bytes.len()).is_none_or(|end| end > content.size()) {
            return Err(ErrorKind::InvalidInput.into());
        }
        let write = PendingWrite { pos, bytes: bytes.to_vec() };
        if let Some(DiskFault::Error(kind)) = fault {
            for part in write.surviving_parts(&mut disk.rng) {
                content.write(part);
            }
            return Err(kind.into());
        }
        content.write(write);
        disk.check_not_crashed(self.boot)
    }

    /// Uses 4 KiB blocks, or divides a small file into four blocks.
    fn enable_direct_io(&mut self) -> Option<usize> {
        let size_bytes = lock(&self.content).size();
        self.block_bytes = [MAX_BLOCK_BYTES, size_bytes / 4].into_iter().find(|block| {
            (1..=MAX_BLOCK_BYTES).contains(block) && size_bytes.is_multiple_of(*block)
        })?;
        Some(self.block_bytes)
    }

    fn extend(&mut self, size_bytes: u64) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        let fault = disk.begin_step(self.boot)?;
        let added_bytes = size_bytes.saturating_sub(lock(&self.content).size() as u64);
        if let Some(DiskFault::Error(kind)) = fault {
            return Err(kind.into());
        }
        if !disk.can_fit(added_bytes) {
            return Err(ErrorKind::StorageFull.into());
        }
        lock(&self.content).extend(to_usize(size_bytes)?);
        disk.check_not_crashed(self.boot)
    }

    fn evict_from_cache(&self) -> io::Result<()> {
        let disk = lock(&self.disk);
        disk.check_not_crashed(self.boot)?;
        lock(&self.content).evict_from_cache(disk.ignores_syncs);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        match disk.begin_step(self.boot)? {
            Some(DiskFault::Error(kind)) => {
                lock(&self.content).fail_sync(&mut disk.rng);
                return Err(kind.into());
            }
            Some(DiskFault::Crash) if disk.rng.coin_flip() => {}
            _ if disk.ignores_syncs => {}
            _ => lock(&self.content).sync(),
        }
        disk.check_not_crashed(self.boot)
    }
}
