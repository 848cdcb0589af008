//! The file system as the journal needs it: a folder of files that are written and synced.
//!
//! The contract says what a crash may do, and the simulated files do the worst of it. A write that was not followed by
//! a [`File::sync`] may be there, or not, or in part, whatever the order of the writes. A name that was created,
//! changed or removed may be so, or not, until [`Files::sync_names`]. What was synced stays.

use std::fmt::Debug;
use std::io;
use std::ops::Range;

pub(crate) mod header;
pub(crate) mod names;
pub(crate) mod open_error;
pub mod real;
pub mod simulated;

/// A folder whose files can be read.
pub trait Folder: Debug + Send + Sync + 'static {
    /// A file in it that is open.
    type File: ReadFile;

    /// Opens a file.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], and others of the file system.
    fn open(&self, name: &str) -> io::Result<Self::File>;
}

/// A folder whose files can be read and written.
pub trait Files: Folder<File: File> {
    /// The names of all files in it, in no order.
    ///
    /// # Errors
    /// Errors of the file system.
    fn names(&self) -> io::Result<Vec<String>>;

    /// The room that is left on the disk, in bytes, as far as the file system knows.
    ///
    /// # Errors
    /// Errors of the file system.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Creates a file of `size_bytes` zeros, with room for all of them reserved on the disk.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] or [`io::ErrorKind::QuotaExceeded`] if there is no room: then no
    /// file of that name is left. [`io::ErrorKind::AlreadyExists`], and others of the file system.
    fn create(&self, name: &str, size_bytes: u64) -> io::Result<Self::File>;

    /// Gives a file another name. A file that has it is replaced: there is one of that name all the time.
    ///
    /// # Errors
    /// Errors of the file system.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file that nobody reads. Its room may come free a moment later.
    ///
    /// # Errors
    /// Errors of the file system.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the names of all files durable.
    ///
    /// # Errors
    /// Errors of the file system. No name may be taken for durable then.
    fn sync_names(&self) -> io::Result<()>;
}

/// A file that is read, by any thread.
pub trait ReadFile: Debug + Send + Sync + 'static {
    /// Fills `buffer` from `at` on.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file ends before, and others of the file system.
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Appends `size_bytes`, from `at` on, to `buffer`.
    ///
    /// # Errors
    /// The errors of [`read_at`](Self::read_at). Some bytes may have been appended.
    fn append_at(&self, at: u64, size_bytes: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        let start = buffer.len();
        buffer.resize(start + size_bytes, 0);
        self.read_at(at, &mut buffer[start..])
    }

    /// Like [`read_at`](Self::read_at), but returns false if that would have to wait for the disk.
    ///
    /// # Errors
    /// Errors as of [`read_at`](Self::read_at).
    fn read_cached_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<bool> {
        self.read_at(at, buffer).map(|()| true)
    }

    /// Has a part of the file read into the system's cache, if there is one. It may wait for a long part.
    fn prefetch(&self, _place: Range<u64>) {}
}

/// A file that is read and written. Its size changes only by [`extend`](File::extend).
pub trait File: ReadFile {
    /// Its size, in bytes.
    ///
    /// # Errors
    /// Errors of the file system.
    fn size_bytes(&self) -> io::Result<u64>;

    /// Writes all of `bytes` from `at` on.
    ///
    /// # Errors
    /// Errors of the file system. Any part may have been written.
    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()>;

    /// Has writes go past the system's cache from now on (direct I/O), and returns the size of a block, in bytes. Each write must then be
    /// of whole blocks, from memory that begins at a page, and the file is read by another handle only. It needs a sync all the same.
    /// None if the file system cannot do that, or the file does not end with a block: then nothing has changed.
    fn bypass_cache(&mut self) -> Option<usize>;

    /// Makes the file `size_bytes` long, if it is shorter. The new part is zero, and its room is reserved on the disk.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] or [`io::ErrorKind::QuotaExceeded`] if there is no room: then the file has not
    /// changed. Others of the file system.
    fn extend(&mut self, size_bytes: u64) -> io::Result<()>;

    /// Drops the file from the system's cache, if the system can do that: the next read comes from the disk. What is not
    /// there yet is on its way from now on.
    ///
    /// # Errors
    /// Errors of the file system.
    fn forget_cached(&self) -> io::Result<()>;

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// Errors of the file system. Writes since the last sync may be lost, now or later, even if a later sync succeeds:
    /// the journal must not go on after that.
    fn sync(&self) -> io::Result<()>;
}
