//! POSIX fallbacks. Most functions are optimizations, and do nothing here.

#![allow(clippy::unnecessary_wraps, reason = "the signatures must match those for Linux")]

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;

use memmap2::MmapMut;

/// Grows a file to `size_bytes`, and reserves the disk space if possible.
///
/// This fallback only checks that the space is available now, so a later write can still fail on a
/// full disk. A copy-on-write file system such as APFS could not honor a reservation anyway.
///
/// # Errors
/// [`io::ErrorKind::StorageFull`] if there is not enough space.
pub fn preallocate(file: &File, size_bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    let added_bytes = size_bytes.saturating_sub(file.metadata()?.len());
    if disk.f_blocks > 0 && added_bytes > disk.f_bavail.saturating_mul(disk.f_frsize) {
        return Err(rustix::io::Errno::NOSPC.into());
    }
    file.set_len(size_bytes)
}

/// Fills `buffer` only if that needs no disk I/O, and returns whether it did.
pub(crate) fn read_cached_at(_file: &File, _pos: u64, _buffer: &mut [u8]) -> bool {
    false
}

/// Starts reading a byte range into the page cache.
pub fn prefetch(_file: &File, _range: Range<u64>) {}

/// Starts writeback of a byte range, and drops its clean pages from the page cache.
///
/// # Errors
/// Never in this fallback.
pub fn evict_from_cache(_file: &File, _range: Range<u64>) -> io::Result<()> {
    Ok(())
}

/// Makes writes bypass the page cache. Returns the alignment that they then need, in bytes.
pub(crate) fn enable_direct_io(_file: &File) -> Option<usize> {
    None
}

/// Requests huge pages for an anonymous mapping.
pub(crate) fn advise_huge_pages(_memory: &MmapMut) {}

/// Raises a pipe's capacity to at least `size_bytes`.
pub fn enlarge_pipe(_pipe: &File, _size_bytes: usize) {}

/// Gives the calling thread the lowest CPU priority. POSIX can only do that for a whole process.
pub fn lower_thread_priority() {}

/// Fills `buffer` from the system's random number generator.
///
/// # Errors
/// Fails if the generator is unavailable.
pub fn fill_random(buffer: &mut [u8]) -> io::Result<()> {
    File::open("/dev/urandom")?.read_exact(buffer)
}
