//! Keeps compaction from using up the disk space that producers need.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;

/// The space that a pass leaves free, in bytes: eight 32 MiB segments.
const MIN_FREE_BYTES: u64 = 256 * 1024 * 1024;

/// Returns the free disk space of a directory, in bytes.
pub(super) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = statvfs(dir)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The disk space check of one pass.
#[derive(Debug)]
pub(super) struct DiskSpaceGuard {
    /// The data directory; empty on a clustered broker.
    data_dir: PathBuf,
    free_bytes: fn(&Path) -> io::Result<u64>,
    /// The space to leave free, in bytes. The first check sets it.
    min_bytes: Option<u64>,
}

impl DiskSpaceGuard {
    pub(super) fn new(data_dir: PathBuf, free_bytes: fn(&Path) -> io::Result<u64>) -> Self {
        Self { data_dir, free_bytes, min_bytes: None }
    }

    /// Checks that the prefix and temporary files leave producers enough space. On a nearly full
    /// disk a pass may use half of what is left: a small write often frees much more.
    pub(super) fn check(&mut self) -> io::Result<()> {
        if self.data_dir.as_os_str().is_empty() {
            return Ok(());
        }
        let free = (self.free_bytes)(&self.data_dir)?;
        let min = *self.min_bytes.get_or_insert(MIN_FREE_BYTES.min(free / 2));
        if free < min {
            let reason = format!("not enough disk space: only {} MiB are free", free >> 20);
            return Err(io::Error::new(ErrorKind::StorageFull, reason));
        }
        Ok(())
    }
}
