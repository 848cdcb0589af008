//! The Linux implementations. `portable.rs` documents their contracts.

#![allow(missing_docs, clippy::missing_errors_doc, reason = "documented in portable.rs")]

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileTypeExt;

use memmap2::MmapMut;
use rustix::fs::{
    Advice, AtFlags, FallocateFlags, OFlags, StatxFlags, fadvise, fallocate, fcntl_setfl, sendfile,
    statx,
};
use rustix::io::{Errno, ReadWriteFlags, preadv2, retry_on_intr};
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};
use rustix::rand::{GetRandomFlags, getrandom};

/// The block size for direct I/O: the smallest page size, and the largest common sector size.
const BLOCK_BYTES: u32 = 4_096;

/// The size from which a single read saturates the disk.
const LARGE_PREFETCH_BYTES: u64 = 512 * 1024;

/// The nice value with the lowest CPU priority.
const MAX_NICE: i32 = 19;

/// If the file system lacks `fallocate`, only sets the size.
pub fn preallocate(file: &File, size_bytes: u64) -> io::Result<()> {
    if size_bytes == 0 {
        return Ok(());
    }
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, size_bytes)) {
        Err(Errno::OPNOTSUPP) => file.set_len(size_bytes),
        result => Ok(result?),
    }
}

/// A short read or an error means that the data is only partly cached, or that the file system does
/// not support `RWF_NOWAIT`.
pub(crate) fn read_cached_at(file: &File, pos: u64, buffer: &mut [u8]) -> bool {
    let read = || preadv2(file, &mut [IoSliceMut::new(buffer)], pos, ReadWriteFlags::NOWAIT);
    retry_on_intr(read).is_ok_and(|bytes| bytes == buffer.len())
}

/// With `fadvise`, Linux reads page by page. A large range is instead sent to `/dev/null` with
/// `sendfile`, which copies nothing, reads into large folios, and takes a tenth of the CPU time.
pub fn prefetch(file: &File, Range { mut start, end }: Range<u64>) {
    if end - start >= LARGE_PREFETCH_BYTES
        && let Ok(size_bytes) = usize::try_from(end - start)
        && let Ok(dev_null) = File::options().write(true).open("/dev/null")
        && dev_null.metadata().is_ok_and(|metadata| metadata.file_type().is_char_device())
    {
        sendfile(dev_null, file, Some(&mut start), size_bytes).ok();
    }
    if let Some(remaining_bytes) = NonZeroU64::new(end - start) {
        fadvise(file, start, Some(remaining_bytes), Advice::WillNeed).ok();
    }
}

pub fn evict_from_cache(file: &File, Range { start, end }: Range<u64>) -> io::Result<()> {
    match fadvise(file, start, NonZeroU64::new(end - start), Advice::DontNeed) {
        Err(Errno::NOSYS | Errno::INVAL | Errno::OPNOTSUPP) => Ok(()),
        result => Ok(result?),
    }
}

/// Since version 6.1, Linux reports the alignment that direct I/O requires, or 0 if it is
/// unsupported (`statx(2)`).
pub(crate) fn enable_direct_io(file: &File) -> Option<usize> {
    let stat = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN | StatxFlags::SIZE).ok()?;
    let is_direct = BLOCK_BYTES.is_multiple_of(stat.stx_dio_mem_align)
        && BLOCK_BYTES.is_multiple_of(stat.stx_dio_offset_align)
        && stat.stx_size.is_multiple_of(BLOCK_BYTES.into())
        && fcntl_setfl(file, OFlags::DIRECT).is_ok();
    is_direct.then_some(BLOCK_BYTES as usize)
}

pub(crate) fn advise_huge_pages(memory: &MmapMut) {
    memory.advise(memmap2::Advice::HugePage).ok();
}

pub fn enlarge_pipe(pipe: &File, size_bytes: usize) {
    if fcntl_getpipe_size(pipe).is_ok_and(|current_bytes| current_bytes < size_bytes) {
        fcntl_setpipe_size(pipe, size_bytes).ok();
    }
}

pub fn lower_thread_priority() {
    rustix::process::setpriority_process(None, MAX_NICE).ok();
}

pub fn fill_random(buffer: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        filled += getrandom(&mut buffer[filled..], GetRandomFlags::empty())?;
    }
    Ok(())
}
