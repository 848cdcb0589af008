//! Files in memory on a machine that crashes and a disk that fails, for tests. They do the worst that the contract of
//! [`Files`] allows, as a seed decides.
//!
//! Every call that changes or syncs anything is a **step**, numbered from 0, and any step can be made to fail: a test
//! counts the steps of its workload, and then tries each of them. Reads are numbered, too, and each can be made to
//! fail or to return a flipped bit.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use self::content::Write;
use self::names::{Names, SharedContent};
use super::{File, Files, Folder, ReadFile};
use crate::lock::lock;
use crate::random::Random;

mod content;
mod names;
#[cfg(test)]
mod tests;

/// A way for a step to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The power goes off during the step, which may or may not have had its effect. Every call is an
    /// error from then on, until [`SimulatedFiles::crash`].
    Crash,
    /// The step returns an error of this kind. A write may have been made in part. A sync makes nothing durable, and
    /// some writes are not tried again by the next one. A file that could not be created may be there, empty, after a
    /// crash.
    Error(ErrorKind),
}

/// A way for a read to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFailure {
    /// The read returns an error of this kind.
    Error(ErrorKind),
    /// The read returns one flipped bit.
    Rot,
}

/// A folder in memory, for tests. Clones are the same folder.
#[derive(Debug)]
pub struct SimulatedFiles {
    disk: Arc<Mutex<Disk>>,
    boot: AtomicU64,
}

impl Clone for SimulatedFiles {
    fn clone(&self) -> Self {
        Self { disk: Arc::clone(&self.disk), boot: AtomicU64::new(self.boot()) }
    }
}

#[derive(Debug)]
struct Disk {
    random: Random,
    names: Names,
    capacity_bytes: u64,
    steps: u64,
    reads: u64,
    read_bytes: u64,
    failures: BTreeMap<u64, Failure>,
    read_failures: BTreeMap<u64, ReadFailure>,
    /// Suffixes of names that are refused, each with its error.
    refused: Vec<(String, ErrorKind)>,
    is_off: bool,
    /// Syncs succeed and do nothing.
    ignores_syncs: bool,
    /// The number of crashes and kills. Handles from before the last one are dead.
    boot: u64,
}

impl SimulatedFiles {
    /// An empty folder on a disk without limit. The seed decides all chance.
    pub fn new(seed: u64) -> Self {
        let disk = Disk {
            random: Random::new(seed),
            names: Names::default(),
            capacity_bytes: u64::MAX,
            steps: 0,
            reads: 0,
            read_bytes: 0,
            failures: BTreeMap::new(),
            read_failures: BTreeMap::new(),
            refused: Vec::new(),
            is_off: false,
            ignores_syncs: false,
            boot: 0,
        };
        Self { disk: Arc::new(Mutex::new(disk)), boot: AtomicU64::new(0) }
    }

    /// Crashes the machine, if a step has not done so already, and starts it again.
    ///
    /// Anything that was not synced may be lost, in whole or in part. All files that were open and all other clones of
    /// this folder are dead: every call on them is an error. This clone goes on.
    pub fn crash(&self) {
        let disk = &mut *lock(&self.disk);
        disk.names.crash(&mut disk.random);
        self.boot.store(disk.start_again(), Ordering::Relaxed);
    }

    /// Ends the process while the machine goes on: unsynced writes can still be read, and are still not synced. All
    /// files that were open and all other clones of this folder are dead.
    pub fn kill(&self) {
        self.boot.store(lock(&self.disk).start_again(), Ordering::Relaxed);
    }

    /// Whether a sync of names has failed and some names will be lost in the next crash, whatever is synced until
    /// then. No journal can survive that. A real file system changes nothing more after such an error.
    pub fn has_forgotten_names(&self) -> bool {
        lock(&self.disk).names.has_forgotten
    }

    /// Makes all later syncs succeed without doing anything. No journal can survive that, so a test proves with it
    /// that it would notice a lost sync.
    pub fn ignore_syncs(&self) {
        lock(&self.disk).ignores_syncs = true;
    }

    /// The number of steps so far, and so the number of the next one.
    pub fn steps(&self) -> u64 {
        lock(&self.disk).steps
    }

    /// Makes the step of this number fail.
    pub fn fail_at(&self, step: u64, failure: Failure) {
        lock(&self.disk).failures.insert(step, failure);
    }

    /// The number of reads so far, and so the number of the next one.
    pub fn reads(&self) -> u64 {
        lock(&self.disk).reads
    }

    /// Makes the read of this number fail.
    pub fn fail_read_at(&self, read: u64, failure: ReadFailure) {
        lock(&self.disk).read_failures.insert(read, failure);
    }

    /// Flips a bit of a file for good. False if there is no such byte.
    pub fn rot(&self, name: &str, byte: usize) -> bool {
        let disk = &mut *lock(&self.disk);
        let bit = disk.random.up_to(7);
        disk.names.find(name).is_ok_and(|content| lock(&content).rot(byte, bit))
    }

    /// Refuses to create, open, rename to or remove files with this suffix from now on.
    pub fn refuse(&self, suffix: &str, kind: ErrorKind) {
        lock(&self.disk).refused.push((suffix.into(), kind));
    }

    /// Ends all refusals.
    pub fn refuse_nothing(&self) {
        lock(&self.disk).refused.clear();
    }

    fn boot(&self) -> u64 {
        self.boot.load(Ordering::Relaxed)
    }

    /// The number of bytes that were read so far.
    pub fn read_bytes(&self) -> u64 {
        lock(&self.disk).read_bytes
    }

    /// Limits the size of all files together, in bytes. A file that does not fit is not created.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        lock(&self.disk).capacity_bytes = capacity_bytes;
    }
}

impl Disk {
    /// Makes all handles so far invalid, and returns the number for new ones.
    fn start_again(&mut self) -> u64 {
        self.is_off = false;
        self.boot += 1;
        self.boot
    }

    fn check_power(&self, boot: u64) -> io::Result<()> {
        if self.is_off || boot != self.boot {
            return Err(io::Error::other("the simulated machine has crashed"));
        }
        Ok(())
    }

    /// Counts a step, and returns its failure, if it is to fail. A step during which the power goes off still has its
    /// effect, as far as that survives. Its caller learns of the crash from [`check_power`](Self::check_power).
    fn step(&mut self, boot: u64) -> io::Result<Option<Failure>> {
        self.check_power(boot)?;
        let failure = self.failures.remove(&self.steps);
        self.steps += 1;
        self.is_off = failure == Some(Failure::Crash);
        Ok(failure)
    }

    /// A step that has no effect if it fails.
    fn atomic_step(&mut self, boot: u64) -> io::Result<()> {
        match self.step(boot)? {
            Some(Failure::Error(kind)) => Err(kind.into()),
            _ => Ok(()),
        }
    }

    fn check_name(&self, name: &str) -> io::Result<()> {
        let refused = self.refused.iter().find(|(suffix, _)| name.ends_with(suffix));
        refused.map_or(Ok(()), |(_, kind)| Err((*kind).into()))
    }

    fn has_room(&self, size_bytes: u64) -> bool {
        self.names.used_bytes().saturating_add(size_bytes) <= self.capacity_bytes
    }
}

impl Folder for SimulatedFiles {
    type File = SimulatedFile;

    fn open(&self, name: &str) -> io::Result<SimulatedFile> {
        let disk = lock(&self.disk);
        disk.check_power(self.boot())?;
        disk.check_name(name)?;
        Ok(self.handle(disk.names.find(name)?))
    }
}

impl Files for SimulatedFiles {
    fn names(&self) -> io::Result<Vec<String>> {
        let disk = lock(&self.disk);
        disk.check_power(self.boot())?;
        Ok(disk.names.list())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = lock(&self.disk);
        disk.check_power(self.boot())?;
        Ok(disk.capacity_bytes.saturating_sub(disk.names.used_bytes()))
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<SimulatedFile> {
        let disk = &mut *lock(&self.disk);
        let failure = disk.step(self.boot())?;
        disk.check_name(name)?;
        if disk.names.find(name).is_ok() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let error = match failure {
            Some(Failure::Error(kind)) => Some(kind),
            _ if !disk.has_room(size_bytes) => Some(ErrorKind::StorageFull),
            _ => None,
        };
        if let Some(kind) = error {
            disk.names.create(name, 0);
            disk.names.remove(name)?;
            return Err(kind.into());
        }
        let content = disk.names.create(name, within_memory(size_bytes)?);
        disk.check_power(self.boot())?;
        Ok(self.handle(content))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        disk.atomic_step(self.boot())?;
        disk.check_name(to)?;
        disk.names.rename(from, to)?;
        disk.check_power(self.boot())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        disk.atomic_step(self.boot())?;
        disk.check_name(name)?;
        disk.names.remove(name)?;
        disk.check_power(self.boot())
    }

    fn sync_names(&self) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        match disk.step(self.boot())? {
            Some(Failure::Error(kind)) => {
                disk.names.fail_sync(&mut disk.random);
                return Err(kind.into());
            }
            Some(Failure::Crash) if disk.random.coin() => {}
            _ if disk.ignores_syncs => {}
            _ => disk.names.sync(),
        }
        disk.check_power(self.boot())
    }
}

impl SimulatedFiles {
    fn handle(&self, content: SharedContent) -> SimulatedFile {
        SimulatedFile { disk: Arc::clone(&self.disk), boot: self.boot(), content, block_bytes: 1 }
    }
}

fn within_memory(bytes: u64) -> io::Result<usize> {
    usize::try_from(bytes).map_err(|_| ErrorKind::InvalidInput.into())
}

/// An open file of [`SimulatedFiles`]. It is dead after the next crash.
#[derive(Debug)]
pub struct SimulatedFile {
    disk: Arc<Mutex<Disk>>,
    boot: u64,
    content: SharedContent,
    /// Writes are of whole blocks of this size.
    block_bytes: usize,
}

impl ReadFile for SimulatedFile {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        disk.check_power(self.boot)?;
        let failure = disk.read_failures.remove(&disk.reads);
        disk.reads += 1;
        disk.read_bytes += buffer.len() as u64;
        if let Some(ReadFailure::Error(kind)) = failure {
            return Err(kind.into());
        }
        let at = within_memory(at)?;
        let content = lock(&self.content);
        let bytes = at
            .checked_add(buffer.len())
            .and_then(|end| content.bytes().get(at..end))
            .ok_or(ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        if failure == Some(ReadFailure::Rot) && !buffer.is_empty() {
            let bit = disk.random.up_to(8 * buffer.len() - 1);
            buffer[bit / 8] ^= 1 << (bit % 8);
        }
        Ok(())
    }
}

impl File for SimulatedFile {
    fn size_bytes(&self) -> io::Result<u64> {
        lock(&self.disk).check_power(self.boot)?;
        Ok(lock(&self.content).size() as u64)
    }

    /// A write past the end, or of a part of a block, is [`ErrorKind::InvalidInput`].
    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        let failure = disk.step(self.boot)?;
        let mut content = lock(&self.content);
        let at = within_memory(at)?;
        let is_aligned = [at, bytes.len()].iter().all(|it| it.is_multiple_of(self.block_bytes));
        if !is_aligned || at.checked_add(bytes.len()).is_none_or(|end| end > content.size()) {
            return Err(ErrorKind::InvalidInput.into());
        }
        let write = Write { at, bytes: bytes.to_vec() };
        if let Some(Failure::Error(kind)) = failure {
            for part in write.survivors(&mut disk.random) {
                content.write(part);
            }
            return Err(kind.into());
        }
        content.write(write);
        disk.check_power(self.boot)
    }

    /// A small file has four blocks.
    fn bypass_cache(&mut self) -> Option<usize> {
        let size_bytes = lock(&self.content).size();
        self.block_bytes = [4_096, size_bytes / 4]
            .into_iter()
            .find(|block| (1..=4_096).contains(block) && size_bytes.is_multiple_of(*block))?;
        Some(self.block_bytes)
    }

    fn extend(&mut self, size_bytes: u64) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        let failure = disk.step(self.boot)?;
        let added_bytes = size_bytes.saturating_sub(lock(&self.content).size() as u64);
        if let Some(Failure::Error(kind)) = failure {
            return Err(kind.into());
        }
        if !disk.has_room(added_bytes) {
            return Err(ErrorKind::StorageFull.into());
        }
        lock(&self.content).extend(within_memory(size_bytes)?);
        disk.check_power(self.boot)
    }

    fn forget_cached(&self) -> io::Result<()> {
        let disk = lock(&self.disk);
        disk.check_power(self.boot)?;
        lock(&self.content).forget_cached(disk.ignores_syncs);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let disk = &mut *lock(&self.disk);
        match disk.step(self.boot)? {
            Some(Failure::Error(kind)) => {
                lock(&self.content).fail_sync(&mut disk.random);
                return Err(kind.into());
            }
            Some(Failure::Crash) if disk.random.coin() => {}
            _ if disk.ignores_syncs => {}
            _ => lock(&self.content).sync(),
        }
        disk.check_power(self.boot)
    }
}
