//! The memory of an entry on its way to the disk. It begins at a page, as direct I/O needs it. It lies in huge pages if the system has
//! them: a disk takes one piece of memory up to twice as fast as hundreds.

use std::alloc::{Layout, handle_alloc_error};

use memmap2::{Advice, MmapMut};

/// The size of a huge page on most processors, in bytes.
pub(super) const HUGE_PAGE_BYTES: usize = 2 * 1024 * 1024;

/// Bytes that grow at their end.
#[derive(Debug)]
pub(super) struct EntryBuffer {
    memory: MmapMut,
    size_bytes: usize,
}

impl EntryBuffer {
    /// An empty buffer. If there is no memory, the process ends, as for a `Vec`.
    pub(super) fn with_capacity(bytes: usize) -> Self {
        let Ok(memory) = MmapMut::map_anon(bytes.next_power_of_two()) else {
            handle_alloc_error(Layout::array::<u8>(bytes).unwrap_or(Layout::new::<u8>()))
        };
        memory.advise(Advice::HugePage).ok(); // Writes are only slower.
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

    /// Appends zeros until it has this size, in bytes.
    pub(super) fn pad(&mut self, size_bytes: usize) {
        self.grow(size_bytes.saturating_sub(self.size_bytes)).fill(0);
    }

    /// Appends so many bytes of any value, and returns them.
    fn grow(&mut self, added_bytes: usize) -> &mut [u8] {
        let (start, end) = (self.size_bytes, self.size_bytes + added_bytes);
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
    fn it_keeps_its_bytes_as_it_grows_and_pads_with_zeros_whatever_it_had_before() {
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
