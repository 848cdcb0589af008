//! The file system abstraction that the journal uses: one flat directory of files.
//!
//! The contract defines what a crash may do, and the simulated file system exercises its worst
//! cases. A write that has not been followed by [`File::sync`] may be applied, lost or torn,
//! regardless of write order. A create, rename or delete may or may not survive until
//! [`FileSystem::sync_dir`] is called. Anything that was fsynced survives.

use std::fmt::Debug;
use std::io;
use std::ops::Range;

pub(crate) mod header;
pub(crate) mod names;
pub(crate) mod open_error;
pub mod real;
pub mod simulated;

/// A directory whose files can be read.
pub trait Directory: Debug + Send + Sync + 'static {
    /// An open file in this directory.
    type File: ReadFile;

    /// Opens a file.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::NotFound`] or another file system error.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Returns what errors call the file `name`: the name under which an operator finds the file.
    fn display_name(&self, name: &str) -> String {
        name.into()
    }
}

/// A directory whose files can be created, written, renamed and deleted.
pub trait FileSystem: Directory<File: File> {
    /// Lists the names of all files, in arbitrary order.
    ///
    /// # Errors
    /// Returns any file system error.
    fn list_files(&self) -> io::Result<Vec<String>>;

    /// Returns the free disk space, as reported by the file system.
    ///
    /// # Errors
    /// Returns any file system error.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Creates a zero-filled file of `size_bytes` and preallocates its disk space.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::StorageFull`] or [`io::ErrorKind::QuotaExceeded`] if there is not
    /// enough space, in which case no file is left behind. May also return
    /// [`io::ErrorKind::AlreadyExists`] or another file system error.
    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Self::File>;

    /// Renames a file, atomically replacing any existing file named `to`.
    ///
    /// # Errors
    /// Returns any file system error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Deletes a file that is no longer being read. Its disk space may be freed asynchronously.
    ///
    /// # Errors
    /// Returns any file system error.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Like [`remove`](Self::remove), but frees the disk space before it returns. That may delay
    /// concurrent fsyncs.
    ///
    /// # Errors
    /// Returns any file system error.
    fn remove_immediately(&self, name: &str) -> io::Result<()> {
        self.remove(name)
    }

    /// Fsyncs the directory, which makes all creates, renames and deletes durable.
    ///
    /// # Errors
    /// Returns any file system error. No directory change may then be assumed durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// Returns whether the path by which the directory was opened still leads to it.
    fn is_in_place(&self) -> bool {
        true
    }
}

/// Treats deleting a file that is already gone as a success.
pub(crate) fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns whether an error means that the disk or a quota is full.
pub fn is_out_of_space(kind: io::ErrorKind) -> bool {
    matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// A file that can be read from any thread.
pub trait ReadFile: Debug + Send + Sync + 'static {
    /// Fills `buffer` with the bytes at `pos`.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::UnexpectedEof`] if the file is too short, or another file system
    /// error.
    fn read_at(&self, pos: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Reads `size_bytes` at `pos` and appends them to `buffer`.
    ///
    /// # Errors
    /// Same as [`read_at`](Self::read_at). Some bytes may already have been appended.
    fn append_at(&self, pos: u64, size_bytes: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        let start = buffer.len();
        buffer.resize(start + size_bytes, 0);
        self.read_at(pos, &mut buffer[start..])
    }

    /// Like [`read_at`](Self::read_at), but returns `false` instead of blocking on the disk.
    ///
    /// # Errors
    /// Same as [`read_at`](Self::read_at).
    fn read_cached_at(&self, pos: u64, buffer: &mut [u8]) -> io::Result<bool> {
        self.read_at(pos, buffer).map(|()| true)
    }

    /// Reads a byte range into the page cache, if there is one. May block for a large range.
    fn prefetch(&self, _range: Range<u64>) {}
}

/// A readable and writable file. Only [`extend`](File::extend) changes its size.
pub trait File: ReadFile {
    /// Returns the file size.
    ///
    /// # Errors
    /// Returns any file system error.
    fn size_bytes(&self) -> io::Result<u64>;

    /// Writes all of `bytes` at `pos`.
    ///
    /// # Errors
    /// Returns any file system error. Any part of the data may have been written.
    fn write_at(&self, pos: u64, bytes: &[u8]) -> io::Result<()>;

    /// Switches to direct I/O and returns the block size. From then on, every write must cover
    /// whole blocks and come from page-aligned memory, and reads must use a different handle.
    /// Writes still need an fsync.
    ///
    /// Returns `None`, and changes nothing, if the file system does not support direct I/O or the
    /// file size is not a multiple of the block size.
    fn enable_direct_io(&mut self) -> Option<usize>;

    /// Grows the file to `size_bytes` if it is shorter. The new part is zero-filled and
    /// preallocated.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::StorageFull`] or [`io::ErrorKind::QuotaExceeded`] if there is not
    /// enough space, in which case the file is unchanged. May also return another file system
    /// error.
    fn extend(&mut self, size_bytes: u64) -> io::Result<()>;

    /// Evicts the file from the page cache, if supported, so that the next read comes from the
    /// disk. Also starts writeback of dirty pages.
    ///
    /// # Errors
    /// Returns any file system error.
    fn evict_from_cache(&self) -> io::Result<()>;

    /// Makes all writes so far durable.
    ///
    /// # Errors
    /// Returns any file system error. Writes since the last fsync may be lost, now or later, even
    /// if a later fsync succeeds. The journal must therefore treat this as fatal.
    fn sync(&self) -> io::Result<()>;
}
