//! Files of the operating system, in a folder that belongs to one process at a time.

use std::fs;
use std::io::{self, ErrorKind, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;
use std::thread;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::fs::{
    Advice, AtFlags, Dir, DirEntry, FallocateFlags, FileType, FlockOperation, Mode, OFlags,
    StatxFlags, fadvise, fallocate, fcntl_setfl, flock, fstatvfs, openat, renameat, sendfile,
    statat, statx, unlinkat,
};
use rustix::io::{Errno, ReadWriteFlags, pread, preadv2, retry_on_intr};

use super::{File, Files, Folder, ReadFile};

/// The size of a block for direct I/O, in bytes: the smallest page, and the largest sector that is common.
const BLOCK_BYTES: u32 = 4_096;

/// The largest write to the page cache, in bytes. Linux finds memory for all of a write together, and on a virtual machine that can cost
/// four times the CPU from 2 MiB on.
const PIECE_BYTES: usize = 512 * 1024;

/// A part of a file of this size, in bytes, keeps the disk busy by itself.
const LONG_BYTES: u64 = 512 * 1024;

/// The room of a removed file that is freed in one step, in bytes: syncs wait for less than 1 ms.
const FREED_BYTES: u64 = 1024 * 1024;

/// The time between two such steps.
const FREED_PAUSE: Duration = Duration::from_millis(2);

/// A folder on the disk, locked for as long as this lives.
#[derive(Debug)]
pub struct RealFiles {
    /// The locked folder. Files are opened relative to this handle, since the folder's path may come to lead
    /// elsewhere.
    folder: fs::File,
}

impl RealFiles {
    /// Creates the folder, and those above it, if it does not exist, and locks it.
    ///
    /// The operating system releases the lock when the process ends, however it ends.
    ///
    /// # Errors
    /// [`ErrorKind::WouldBlock`] if the folder is in use already, and others of the file system.
    pub fn open(folder: &Path) -> io::Result<Self> {
        make_folder(folder)?;
        let handle = fs::File::open(folder)?;
        lock(&handle, folder)?;
        Ok(Self { folder: handle })
    }
}

/// Creates a folder durably. The name of an existing folder is synced, too: a process may have been killed after it
/// created the folder. A parent that we may not read is left alone, since we did not create the folder then.
fn make_folder(folder: &Path) -> io::Result<()> {
    let Some(parent) = parent(folder) else { return Ok(()) };
    if folder.is_dir() {
        return match sync_folder(parent) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            done => done,
        };
    }
    make_folder(parent)?;
    match fs::create_dir(folder) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists || !folder.is_dir() => Err(error),
        _ => sync_folder(parent),
    }
}

fn parent(folder: &Path) -> Option<&Path> {
    let parent = folder.parent()?;
    Some(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })
}

fn sync_folder(folder: &Path) -> io::Result<()> {
    fs::File::open(folder)?.sync_all()
}

fn lock(folder: &fs::File, path: &Path) -> io::Result<()> {
    match retry_on_intr(|| flock(folder, FlockOperation::NonBlockingLockExclusive)) {
        Err(Errno::WOULDBLOCK) => {
            let reason = format!("another process uses the folder {}", path.display());
            Err(io::Error::new(ErrorKind::WouldBlock, reason))
        }
        done => Ok(done?),
    }
}

/// Reserves room on the disk. If the file system cannot do that, only the size is set, and a write may find the disk
/// full.
fn reserve(file: &fs::File, size_bytes: u64) -> io::Result<()> {
    if size_bytes == 0 {
        return Ok(());
    }
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, size_bytes)) {
        Err(Errno::OPNOTSUPP) => file.set_len(size_bytes),
        done => Ok(done?),
    }
}

/// Frees the room of a file that has no name from its end on, in small steps. At once it takes 40 to 70 ms for 64 MiB on ext4, and no
/// file can be synced meanwhile.
///
/// # Errors
/// Errors of the file system. The room comes free in any case, when the file is closed.
pub fn free_slowly(file: &fs::File) -> io::Result<()> {
    while let metadata = file.metadata()?
        && metadata.nlink() == 0 // Else somebody has linked it elsewhere.
        && metadata.len() > 0
    {
        file.set_len(metadata.len().saturating_sub(FREED_BYTES))?;
        thread::sleep(FREED_PAUSE);
    }
    Ok(())
}

impl RealFiles {
    /// Some file systems do not say in a folder's entry what it is.
    fn is_folder(&self, entry: &DirEntry) -> io::Result<bool> {
        let file_type = match entry.file_type() {
            FileType::Unknown => {
                let found = statat(&self.folder, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)?;
                FileType::from_raw_mode(found.st_mode)
            }
            known => known,
        };
        Ok(file_type == FileType::Directory)
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<fs::File> {
        let flags = flags | OFlags::RDWR | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(0o644);
        Ok(retry_on_intr(|| openat(&self.folder, name, flags, mode))?.into())
    }
}

impl Folder for RealFiles {
    type File = RealFile;

    fn open(&self, name: &str) -> io::Result<RealFile> {
        Ok(RealFile { file: self.open_file(name, OFlags::empty())?, is_direct: false })
    }
}

impl Files for RealFiles {
    fn names(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.folder)? {
            let entry = entry?;
            if !self.is_folder(&entry)? {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = fstatvfs(&self.folder)?;
        // Some file systems do not know their size.
        let is_known = disk.f_blocks > 0;
        Ok(if is_known { disk.f_bavail.saturating_mul(disk.f_frsize) } else { u64::MAX })
    }

    fn create(&self, name: &str, size_bytes: u64) -> io::Result<RealFile> {
        let file = self.open_file(name, OFlags::CREATE | OFlags::EXCL)?;
        if let Err(error) = reserve(&file, size_bytes) {
            self.remove(name)?;
            return Err(error);
        }
        Ok(RealFile { file, is_direct: false })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(renameat(&self.folder, from, &self.folder, to)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let last = self.open_file(name, OFlags::empty());
        unlinkat(&self.folder, name, AtFlags::empty())?;
        let free = || last.and_then(|file| free_slowly(&file)).ok();
        thread::Builder::new().name("remove".into()).spawn(free).ok();
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        self.folder.sync_all()
    }
}

/// A file on the disk.
#[derive(Debug)]
pub struct RealFile {
    file: fs::File,
    /// Whether writes go past the page cache.
    is_direct: bool,
}

impl ReadFile for RealFile {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, at)
    }

    /// Does not fill the buffer with zeros first.
    fn append_at(&self, at: u64, size_bytes: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        let (start, end) = (buffer.len(), buffer.len() + size_bytes);
        buffer.reserve_exact(size_bytes);
        while buffer.len() < end {
            let next = at + (buffer.len() - start) as u64;
            if retry_on_intr(|| pread(&self.file, spare_capacity(buffer), next))? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        buffer.truncate(end); // There may have been room for more.
        Ok(())
    }

    fn read_cached_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<bool> {
        let read =
            || preadv2(&self.file, &mut [IoSliceMut::new(buffer)], at, ReadWriteFlags::NOWAIT);
        // Some is there, or some file systems do not know whether they would have to wait.
        Ok(retry_on_intr(read).is_ok_and(|bytes| bytes == buffer.len()))
    }

    /// Advice makes Linux read page by page. A long part is sent to nowhere instead: that copies nothing, reads into large pieces of
    /// memory, and takes a tenth of the CPU time. If either fails, reads are only slower.
    fn prefetch(&self, Range { mut start, end }: Range<u64>) {
        if end - start >= LONG_BYTES
            && let Ok(size_bytes) = usize::try_from(end - start)
            && let Ok(nowhere) = fs::File::options().write(true).open("/dev/null")
            && nowhere.metadata().is_ok_and(|it| it.file_type().is_char_device())
        {
            sendfile(nowhere, &self.file, Some(&mut start), size_bytes).ok();
        }
        if let Some(left_bytes) = NonZeroU64::new(end - start) {
            fadvise(&self.file, start, Some(left_bytes), Advice::WillNeed).ok();
        }
    }
}

impl File for RealFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        if self.is_direct {
            return self.file.write_all_at(bytes, at);
        }
        let pieces = (at..).step_by(PIECE_BYTES).zip(bytes.chunks(PIECE_BYTES));
        pieces.into_iter().try_for_each(|(at, piece)| self.file.write_all_at(piece, at))
    }

    /// Linux tells from version 6.1 on what direct I/O needs: 0 if there is none (`statx(2)`).
    fn bypass_cache(&mut self) -> Option<usize> {
        let wanted = StatxFlags::DIOALIGN | StatxFlags::SIZE;
        let found = statx(&self.file, "", AtFlags::EMPTY_PATH, wanted).ok()?;
        self.is_direct = BLOCK_BYTES.is_multiple_of(found.stx_dio_mem_align)
            && BLOCK_BYTES.is_multiple_of(found.stx_dio_offset_align)
            && found.stx_size.is_multiple_of(BLOCK_BYTES.into())
            && fcntl_setfl(&self.file, OFlags::DIRECT).is_ok();
        self.is_direct.then_some(BLOCK_BYTES as usize)
    }

    fn extend(&mut self, size_bytes: u64) -> io::Result<()> {
        let before_bytes = self.size_bytes()?;
        if size_bytes <= before_bytes {
            return Ok(());
        }
        reserve(&self.file, size_bytes).inspect_err(|_| {
            self.file.set_len(before_bytes).ok(); // What was added is of no use, and no harm.
        })
    }

    fn forget_cached(&self) -> io::Result<()> {
        match fadvise(&self.file, 0, None, Advice::DontNeed) {
            Err(Errno::NOSYS | Errno::INVAL | Errno::OPNOTSUPP) => Ok(()),
            done => Ok(done?),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use tempfile::{TempDir, tempdir};

    use super::*;

    fn folder() -> (TempDir, RealFiles) {
        let folder = tempdir().unwrap();
        let files = RealFiles::open(folder.path()).unwrap();
        (folder, files)
    }

    #[test]
    fn a_folder_is_made_with_those_above_it() {
        let folder = tempdir().unwrap();
        let path = folder.path().join("data").join("n1");
        RealFiles::open(&path).unwrap();
        assert!(path.is_dir());
    }

    #[test]
    fn a_file_where_the_folder_should_be_is_an_error() {
        let folder = tempdir().unwrap();
        let path = folder.path().join("data");
        fs::write(&path, "").unwrap();
        assert!(RealFiles::open(&path).is_err());
        assert!(RealFiles::open(&path.join("n1")).is_err());
    }

    #[test]
    fn the_second_to_open_a_folder_is_told_why_not_until_the_first_is_gone() {
        let (folder, first) = folder();
        let error = RealFiles::open(folder.path()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
        assert!(error.to_string().starts_with("another process uses the folder /"), "{error}");
        drop(first);
        RealFiles::open(folder.path()).unwrap();
    }

    #[test]
    fn what_is_written_and_synced_is_read_by_the_next_to_open() {
        let (folder, files) = folder();
        let file = files.create("a", 8).unwrap();
        file.write_at(2, b"xyz").unwrap();
        file.sync().unwrap();
        files.sync_names().unwrap();
        drop((file, files));

        let file = RealFiles::open(folder.path()).unwrap().open("a").unwrap();
        let mut all = [1; 8];
        file.read_at(0, &mut all).unwrap();
        assert_eq!(&all, b"\0\0xyz\0\0\0");
        assert_eq!(file.size_bytes().unwrap(), 8);
        assert_eq!(file.read_at(6, &mut [0; 3]).unwrap_err().kind(), ErrorKind::UnexpectedEof);
        let mut some = Vec::with_capacity(100);
        some.push(b'a');
        file.append_at(2, 2, &mut some).unwrap();
        assert_eq!(some, b"axy");
        assert_eq!(file.append_at(6, 3, &mut some).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn names_are_those_of_the_files() {
        let (folder, files) = folder();
        fs::create_dir(folder.path().join("folder")).unwrap();
        for name in ["a", "b", "c"] {
            files.create(name, 0).unwrap();
        }
        files.rename("a", "d").unwrap();
        assert_eq!(files.open("a").unwrap_err().kind(), ErrorKind::NotFound);
        files.create("e", 7).unwrap();
        files.rename("e", "d").unwrap();
        assert_eq!(files.open("d").unwrap().size_bytes().unwrap(), 7);
        files.remove("c").unwrap();
        let mut names = files.names().unwrap();
        names.sort_unstable();
        assert_eq!(names, ["b", "d"]);
    }

    /// Somebody moves the folder away under a process and starts another one in its place.
    #[test]
    fn another_folder_of_the_same_name_is_never_touched() {
        let above = tempdir().unwrap();
        let (path, elsewhere) = (above.path().join("n0"), above.path().join("elsewhere"));
        let files = RealFiles::open(&path).unwrap();
        fs::rename(&path, &elsewhere).unwrap();
        let other = RealFiles::open(&path).unwrap();
        other.create("a", 1).unwrap();
        files.create("a", 2).unwrap();
        files.rename("a", "b").unwrap();
        assert_eq!(
            (files.names().unwrap(), other.names().unwrap()),
            (vec!["b".into()], vec!["a".into()])
        );
        assert_eq!(fs::metadata(path.join("a")).unwrap().len(), 1);
        assert_eq!(fs::metadata(elsewhere.join("b")).unwrap().len(), 2);
    }

    #[test]
    fn a_removed_file_is_emptied_unless_it_is_linked_elsewhere() {
        let (folder, files) = folder();
        for name in ["a", "b"] {
            files.create(name, 3 * FREED_BYTES / 2).unwrap();
        }
        let open = |name| files.open_file(name, OFlags::empty()).unwrap();
        let (gone, linked) = (open("a"), open("b"));
        fs::hard_link(folder.path().join("b"), folder.path().join("c")).unwrap();
        files.remove("a").unwrap();
        files.remove("b").unwrap();
        free_slowly(&gone).unwrap();
        free_slowly(&linked).unwrap();
        assert_eq!(gone.metadata().unwrap().len(), 0);
        assert_eq!(linked.metadata().unwrap().len(), 3 * FREED_BYTES / 2);
    }

    #[test]
    fn room_is_reserved_before_anything_is_written() {
        let (_folder, files) = folder();
        let file = files.create("a", 1 << 20).unwrap();
        if fallocate(&file.file, FallocateFlags::empty(), 0, 1) == Err(Errno::OPNOTSUPP) {
            return; // the temporary folder is on a file system that cannot reserve
        }
        assert!(file.file.metadata().unwrap().blocks() * 512 >= 1 << 20);
    }

    #[test]
    fn a_file_that_is_extended_has_what_was_in_it_and_zeros_behind() {
        let (_folder, files) = folder();
        let mut file = files.create("a", 0).unwrap();
        file.extend(3).unwrap();
        file.write_at(0, b"abc").unwrap();
        file.extend(5).unwrap();
        file.extend(4).unwrap();
        file.sync().unwrap();
        file.forget_cached().unwrap();
        let mut all = [1; 5];
        file.read_at(0, &mut all).unwrap();
        assert_eq!((file.size_bytes().unwrap(), &all), (5, b"abc\0\0"));
        assert!(file.extend(u64::MAX).is_err());
        assert_eq!(file.size_bytes().unwrap(), 5);
    }

    #[test]
    fn a_file_that_cannot_be_created_leaves_no_name_and_one_that_exists_stays() {
        let (_folder, files) = folder();
        assert!(files.create("a", u64::MAX).is_err());
        assert_eq!(files.names().unwrap(), [""; 0]);
        files.create("a", 1).unwrap();
        assert_eq!(files.create("a", 2).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(files.open("a").unwrap().size_bytes().unwrap(), 1);
    }
}
