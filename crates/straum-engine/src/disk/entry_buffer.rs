//! The write buffer for WAL entries. It is page-aligned, as direct I/O requires. It uses huge pages
//! where available, because a disk accepts one contiguous region up to twice as fast as hundreds of
//! separate pages.

use std::alloc::{Layout, handle_alloc_error};

use memmap2::MmapMut;

use crate::platform;

/// The size of a huge page on most CPUs.
pub(super) const HUGE_PAGE_BYTES: usize = 2 * 1024 * 1024;

/// A growable, page-aligned byte buffer.
#[derive(Debug)]
pub(super) struct EntryBuffer {
    memory: MmapMut,
    /// Invariant: at most the length of `memory`.
    size_bytes: usize,
}

impl EntryBuffer {
    /// Creates an empty buffer. Like `Vec`, it aborts the process if allocation fails.
    pub(super) fn with_capacity(bytes: usize) -> Self {
        let Ok(memory) = MmapMut::map_anon(bytes.next_power_of_two()) else {
            handle_alloc_error(Layout::array::<u8>(bytes).unwrap_or(Layout::new::<u8>()))
        };
        platform::advise_huge_pages(&memory);
        Self { memory, size_bytes: 0 }
    }

    pub(super) fn capacity(&self) -> usize {
        self.memory.len()
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.memory[..self.size_bytes]
    }

    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.size_bytes]
    }

    pub(super) fn clear(&mut self) {
        self.size_bytes = 0;
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.grow(bytes.len()).copy_from_slice(bytes);
    }

    /// Pads the buffer with zeros up to `size_bytes`.
    pub(super) fn pad(&mut self, size_bytes: usize) {
        self.grow(size_bytes.saturating_sub(self.size_bytes)).fill(0);
    }

    /// Extends the buffer by `added_bytes` with unspecified contents, and returns the new part.
    fn grow(&mut self, added_bytes: usize) -> &mut [u8] {
        let start = self.size_bytes;
        let end = self.size_bytes + added_bytes;
        if end > self.capacity() {
            let mut larger = Self::with_capacity(end);
            larger.push(self.bytes());
            *self = larger;
        }
        self.size_bytes = end;
        &mut self.memory[start..end]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_preserves_contents_and_padding_zeroes_stale_bytes() {
        let mut buffer = EntryBuffer::with_capacity(4);
        buffer.push(b"abc");
        buffer.push(b"defgh");
        buffer.pad(4);
        assert_eq!(buffer.bytes(), b"abcdefgh");
        buffer.clear();
        buffer.push(b"x");
        buffer.pad(4);
        assert_eq!(buffer.bytes(), b"x\0\0\0");
    }
}
