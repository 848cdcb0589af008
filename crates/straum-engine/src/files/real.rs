//! The operating system's file system, restricted to one directory that a single process locks.

use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::fs::{
    AtFlags, Dir, DirEntry, FileType, FlockOperation, Mode, OFlags, flock, fstatvfs, openat,
    renameat, statat, unlinkat,
};
use rustix::io::{Errno, pread, retry_on_intr};

use super::{Directory, File, FileSystem, ReadFile};
use crate::platform;

/// Only the owner may enter a new directory, because its files hold records and credentials.
const DIRECTORY_MODE: u32 = 0o700;

const FILE_MODE: rustix::fs::RawMode = 0o644;

/// The maximum size of one buffered write. Linux allocates page cache memory for a whole write at
/// once. On a virtual machine, that can cost four times as much CPU for writes of 2 MiB or more.
const MAX_BUFFERED_WRITE_BYTES: usize = 512 * 1024;

/// The amount of a deleted file's space that is freed per step. It delays concurrent fsyncs by less
/// than 1 ms.
const FREE_STEP_BYTES: u64 = 1024 * 1024;

/// The pause between two steps of freeing a deleted file.
const FREE_STEP_PAUSE: Duration = Duration::from_millis(2);

/// A directory on disk. It stays locked until this value is dropped.
#[derive(Debug)]
pub struct RealFileSystem {
    /// The locked directory. Files are opened relative to this handle, because the path may later
    /// refer to a different directory.
    dir: fs::File,
    path: PathBuf,
    /// The access mode of all files.
    access: OFlags,
}

impl RealFileSystem {
    /// Creates the directory and its parents if necessary, and locks it.
    ///
    /// The operating system releases the lock when the process exits, even if it crashes.
    ///
    /// # Errors
    /// Returns [`ErrorKind::WouldBlock`] if the directory is already locked, or another file system
    /// error.
    pub fn open(dir: &Path) -> io::Result<Self> {
        create_dir_durably(dir)?;
        let handle = fs::File::open(dir)?;
        lock_dir(&handle, dir)?;
        Ok(Self { dir: handle, path: std::path::absolute(dir)?, access: OFlags::RDWR })
    }

    /// Opens an existing directory for reading, without locking it.
    pub(crate) fn open_read_only(dir: &Path) -> io::Result<Self> {
        let path = std::path::absolute(dir)?;
        Ok(Self { dir: fs::File::open(dir)?, path, access: OFlags::RDONLY })
    }

    /// Returns another handle for reading, which does not hold the lock.
    pub(crate) fn reopen_read_only(&self) -> io::Result<Self> {
        Self::open_read_only(&self.path)
    }

    /// Opens a subdirectory for reading.
    pub(crate) fn open_subdirectory(&self, name: &str) -> io::Result<Self> {
        Self::open_read_only(&self.path.join(name))
    }

    /// Durably gives files a second name in a subdirectory, which is created if necessary. On a
    /// file system without hard links, it copies them.
    pub(crate) fn link_into(&self, names: &[String], subdirectory: &str) -> io::Result<()> {
        let directory = self.path.join(subdirectory);
        create_dir_durably(&directory)?;
        for name in names {
            let source = self.path.join(name);
            let target = directory.join(name);
            // Copying onto a link that an earlier call has left would truncate the source.
            super::ignore_not_found(fs::remove_file(&target))?;
            if fs::hard_link(&source, &target).is_err() {
                fs::copy(&source, &target)?;
                fs::File::open(&target)?.sync_all()?;
            }
        }
        fsync_dir(&directory)
    }
}

/// Creates a directory durably. Fsyncs the parent even if the directory exists, because an earlier
/// process may have been killed just after creating it. An unreadable parent is skipped, because in
/// that case Straum did not create the directory. Only the owner may enter a new one.
///
/// # Errors
/// Fails if it or a parent cannot be created or fsynced.
pub fn create_dir_durably(dir: &Path) -> io::Result<()> {
    let Some(parent) = parent_dir(dir) else { return Ok(()) };
    if dir.is_dir() {
        return match fsync_dir(parent) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            result => result,
        };
    }
    create_dir_durably(parent)?;
    match fs::DirBuilder::new().mode(DIRECTORY_MODE).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists || !dir.is_dir() => Err(error),
        _ => fsync_dir(parent),
    }
}

/// Returns whether the disk cannot read a sector.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::IO.raw_os_error())
}

fn parent_dir(dir: &Path) -> Option<&Path> {
    let parent = dir.parent()?;
    Some(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })
}

fn fsync_dir(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

fn lock_dir(dir: &fs::File, path: &Path) -> io::Result<()> {
    match retry_on_intr(|| flock(dir, FlockOperation::NonBlockingLockExclusive)) {
        Err(Errno::WOULDBLOCK) => {
            let reason =
                format!("another process has locked the data directory {}", path.display());
            Err(io::Error::new(ErrorKind::WouldBlock, reason))
        }
        result => Ok(result?),
    }
}

/// Frees the space of an unlinked file by truncating it in small steps. Freeing 64 MiB at once
/// takes 40 to 70 ms on ext4 and blocks every fsync for that time.
///
/// # Errors
/// Returns any file system error. The space is freed regardless once the file is closed.
pub fn truncate_incrementally(file: &fs::File) -> io::Result<()> {
    while let metadata = file.metadata()?
        && metadata.nlink() == 0 // Otherwise it has another hard link.
        && metadata.len() > 0
    {
        file.set_len(metadata.len().saturating_sub(FREE_STEP_BYTES))?;
        thread::sleep(FREE_STEP_PAUSE);
    }
    Ok(())
}

impl RealFileSystem {
    /// Falls back to `stat` on file systems that do not report the type in the directory entry.
    fn is_dir(&self, entry: &DirEntry) -> io::Result<bool> {
        let file_type = match entry.file_type() {
            FileType::Unknown => {
                let stat = statat(&self.dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)?;
                FileType::from_raw_mode(stat.st_mode)
            }
            file_type => file_type,
        };
        Ok(file_type == FileType::Directory)
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<fs::File> {
        let flags = flags | self.access | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(FILE_MODE);
        Ok(retry_on_intr(|| openat(&self.dir, name, flags, mode))?.into())
    }
}

impl Directory for RealFileSystem {
    type File = RealFile;

    fn open(&self, name: &str) -> io::Result<RealFile> {
        Ok(RealFile { file: self.open_file(name, OFlags::empty())?, is_direct: false })
    }
}

impl FileSystem for RealFileSystem {
    fn list_files(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.dir)? {
            let entry = entry?;
            if !self.is_dir(&entry)? {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = fstatvfs(&self.dir)?;
        // Some file systems do not report their size.
        let is_known = disk.f_blocks > 0;
        Ok(if is_known { disk.f_bavail.saturating_mul(disk.f_frsize) } else { u64::MAX })
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<RealFile> {
        let file = self.open_file(name, OFlags::CREATE | OFlags::EXCL)?;
        if let Err(error) = platform::preallocate(&file, size_bytes) {
            self.remove(name)?;
            return Err(error);
        }
        Ok(RealFile { file, is_direct: false })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(renameat(&self.dir, from, &self.dir, to)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let handle = self.open_file(name, OFlags::empty());
        unlinkat(&self.dir, name, AtFlags::empty())?;
        // The thread must not exit while it is being detached (glibc bug 19951). It therefore waits
        // for the file, which is sent only after its `JoinHandle` has been dropped.
        let (sender, receiver) = mpsc::channel();
        let free = move || truncate_incrementally(&receiver.recv().ok()??).ok();
        thread::Builder::new().name("remove".into()).spawn(free).ok();
        sender.send(handle.ok()).ok();
        Ok(())
    }

    /// Truncates the file first, because XFS frees an unlinked file in the background.
    fn remove_immediately(&self, name: &str) -> io::Result<()> {
        self.open_file(name, OFlags::TRUNC)?;
        Ok(unlinkat(&self.dir, name, AtFlags::empty())?)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.dir.sync_all()
    }

    fn is_in_place(&self) -> bool {
        match (fs::metadata(&self.path), self.dir.metadata()) {
            (Ok(found), Ok(open)) => (found.dev(), found.ino()) == (open.dev(), open.ino()),
            (Err(error), _) => error.kind() != ErrorKind::NotFound,
            (_, Err(_)) => true,
        }
    }
}

/// An open file on disk.
#[derive(Debug)]
pub struct RealFile {
    file: fs::File,
    /// Whether writes use direct I/O.
    is_direct: bool,
}

impl ReadFile for RealFile {
    fn read_at(&self, pos: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, pos)
    }

    /// Avoids zero-initializing the buffer.
    fn append_at(&self, pos: u64, size_bytes: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        let start = buffer.len();
        let end = buffer.len() + size_bytes;
        buffer.reserve_exact(size_bytes);
        while buffer.len() < end {
            let next = pos + (buffer.len() - start) as u64;
            if retry_on_intr(|| pread(&self.file, spare_capacity(buffer), next))? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        buffer.truncate(end); // The spare capacity may have been larger.
        Ok(())
    }

    fn read_cached_at(&self, pos: u64, buffer: &mut [u8]) -> io::Result<bool> {
        Ok(platform::read_cached_at(&self.file, pos, buffer))
    }

    fn prefetch(&self, range: Range<u64>) {
        platform::prefetch(&self.file, range);
    }
}

impl File for RealFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn write_at(&self, pos: u64, bytes: &[u8]) -> io::Result<()> {
        if self.is_direct {
            return self.file.write_all_at(bytes, pos);
        }
        let parts =
            (pos..).step_by(MAX_BUFFERED_WRITE_BYTES).zip(bytes.chunks(MAX_BUFFERED_WRITE_BYTES));
        parts.into_iter().try_for_each(|(pos, part)| self.file.write_all_at(part, pos))
    }

    fn enable_direct_io(&mut self) -> Option<usize> {
        let alignment = platform::enable_direct_io(&self.file);
        self.is_direct = alignment.is_some();
        alignment
    }

    fn extend(&mut self, size_bytes: u64) -> io::Result<()> {
        let before_bytes = self.size_bytes()?;
        if size_bytes <= before_bytes {
            return Ok(());
        }
        platform::preallocate(&self.file, size_bytes).inspect_err(|_| {
            self.file.set_len(before_bytes).ok(); // Best effort: leftover space is harmless.
        })
    }

    fn evict_from_cache(&self) -> io::Result<()> {
        platform::evict_from_cache(&self.file, 0..self.size_bytes()?)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use tempfile::{TempDir, tempdir};

    use super::*;

    fn temp_file_system() -> (TempDir, RealFileSystem) {
        let dir = tempdir().unwrap();
        let files = RealFileSystem::open(dir.path()).unwrap();
        (dir, files)
    }

    #[test]
    fn open_creates_parent_directories() {
        let dir = tempdir().unwrap();
        let path = dir.path().join("data").join("n1");
        RealFileSystem::open(&path).unwrap();
        assert!(path.is_dir());
    }

    #[test]
    fn open_fails_if_path_is_regular_file() {
        let dir = tempdir().unwrap();
        let path = dir.path().join("data");
        fs::write(&path, "").unwrap();
        assert!(RealFileSystem::open(&path).is_err());
        assert!(RealFileSystem::open(&path.join("n1")).is_err());
    }

    #[test]
    fn second_open_fails_until_lock_is_released() {
        let (dir, first) = temp_file_system();
        let error = RealFileSystem::open(dir.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
        assert!(
            error.to_string().starts_with("another process has locked the data directory /"),
            "{error}"
        );
        drop(first);
        RealFileSystem::open(dir.path()).unwrap();
    }

    #[test]
    fn synced_data_is_readable_after_reopen() {
        let (dir, files) = temp_file_system();
        let file = files.create("a", 8).unwrap();
        file.write_at(2, b"xyz").unwrap();
        file.sync().unwrap();
        files.sync_dir().unwrap();
        drop((file, files));

        let file = RealFileSystem::open(dir.path()).unwrap().open("a").unwrap();
        let mut contents = [1; 8];
        file.read_at(0, &mut contents).unwrap();
        assert_eq!(&contents, b"\0\0xyz\0\0\0");
        assert_eq!(file.size_bytes().unwrap(), 8);
        assert_eq!(file.read_at(6, &mut [0; 3]).unwrap_err().kind(), ErrorKind::UnexpectedEof);
        let mut buffer = Vec::with_capacity(100);
        buffer.push(b'a');
        file.append_at(2, 2, &mut buffer).unwrap();
        assert_eq!(buffer, b"axy");
        assert_eq!(file.append_at(6, 3, &mut buffer).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn new_directory_is_private() {
        let parent = tempdir().unwrap();
        let dir = parent.path().join("data");
        RealFileSystem::open(&dir).unwrap();
        assert_eq!(dir.metadata().unwrap().mode() & 0o077, 0);
    }

    #[test]
    fn listing_reflects_creates_renames_and_deletes() {
        let (dir, files) = temp_file_system();
        fs::create_dir(dir.path().join("subdir")).unwrap();
        for name in ["a", "b", "c"] {
            files.create(name, 0).unwrap();
        }
        files.rename("a", "d").unwrap();
        assert_eq!(files.open("a").unwrap_err().kind(), ErrorKind::NotFound);
        files.create("e", 7).unwrap();
        files.rename("e", "d").unwrap();
        assert_eq!(files.open("d").unwrap().size_bytes().unwrap(), 7);
        files.remove("c").unwrap();
        let mut names = files.list_files().unwrap();
        names.sort_unstable();
        assert_eq!(names, ["b", "d"]);
    }

    /// The directory is moved while in use, and a second process starts at the original path.
    #[test]
    fn operations_follow_moved_directory_not_path() {
        let root = tempdir().unwrap();
        let path = root.path().join("n0");
        let elsewhere = root.path().join("elsewhere");
        let files = RealFileSystem::open(&path).unwrap();
        fs::rename(&path, &elsewhere).unwrap();
        let other = RealFileSystem::open(&path).unwrap();
        other.create("a", 1).unwrap();
        files.create("a", 2).unwrap();
        files.rename("a", "b").unwrap();
        assert_eq!(
            (files.list_files().unwrap(), other.list_files().unwrap()),
            (vec!["b".into()], vec!["a".into()])
        );
        assert_eq!(fs::metadata(path.join("a")).unwrap().len(), 1);
        assert_eq!(fs::metadata(elsewhere.join("b")).unwrap().len(), 2);
    }

    #[test]
    fn deleted_file_is_truncated_unless_hard_linked() {
        let (dir, files) = temp_file_system();
        for name in ["a", "b"] {
            files.create(name, 3 * FREE_STEP_BYTES / 2).unwrap();
        }
        let open = |name| files.open_file(name, OFlags::empty()).unwrap();
        let unlinked = open("a");
        let linked = open("b");
        fs::hard_link(dir.path().join("b"), dir.path().join("c")).unwrap();
        files.remove("a").unwrap();
        files.remove("b").unwrap();
        truncate_incrementally(&unlinked).unwrap();
        truncate_incrementally(&linked).unwrap();
        assert_eq!(unlinked.metadata().unwrap().len(), 0);
        assert_eq!(linked.metadata().unwrap().len(), 3 * FREE_STEP_BYTES / 2);
    }

    #[test]
    #[cfg(all(target_os = "linux", not(feature = "portable")))]
    fn create_preallocates_disk_space() {
        use rustix::fs::{FallocateFlags, fallocate};

        let (_dir, files) = temp_file_system();
        let file = files.create("a", 1 << 20).unwrap();
        if fallocate(&file.file, FallocateFlags::empty(), 0, 1) == Err(Errno::OPNOTSUPP) {
            return; // This file system does not support preallocation.
        }
        assert!(file.file.metadata().unwrap().blocks() * 512 >= 1 << 20);
    }

    #[test]
    fn extend_preserves_contents_and_appends_zeros() {
        let (_dir, files) = temp_file_system();
        let mut file = files.create("a", 0).unwrap();
        file.extend(3).unwrap();
        file.write_at(0, b"abc").unwrap();
        file.extend(5).unwrap();
        file.extend(4).unwrap();
        file.sync().unwrap();
        file.evict_from_cache().unwrap();
        let mut contents = [1; 5];
        file.read_at(0, &mut contents).unwrap();
        assert_eq!((file.size_bytes().unwrap(), &contents), (5, b"abc\0\0"));
        assert!(file.extend(u64::MAX).is_err());
        assert_eq!(file.size_bytes().unwrap(), 5);
    }

    #[test]
    fn failed_create_leaves_no_file_and_keeps_existing_one() {
        let (_dir, files) = temp_file_system();
        assert!(files.create("a", u64::MAX).is_err());
        assert_eq!(files.list_files().unwrap(), [""; 0]);
        files.create("a", 1).unwrap();
        assert_eq!(files.create("a", 2).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(files.open("a").unwrap().size_bytes().unwrap(), 1);
    }
}
