//! The two kinds of storage, behind one set of operations.

use crate::sorted::file::SortedSegment;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::{AdminError, Damage, Result, io_error};
use crate::errors::ReadError;
use crate::files::names::{FileKind, TEMP_SUFFIX, UNDO_FILE, sorted_segment_name};
use crate::files::open_error::OpenError;
use crate::files::real::{RealFileSystem, is_media_error};
use crate::files::{Directory, File, FileSystem, ReadFile};
use crate::objects::location::ObjectLocation;
use crate::objects::{BlockingObjectStore, SegmentObjectDirectory};
use crate::offset::Position;
use crate::predecessor::JournalEnd;

/// The content of an entry's location in a bucket.
#[derive(Debug)]
pub enum StoredEntry {
    /// The entry.
    Found(Vec<u8>),
    /// Nothing, or an entry with another position.
    Absent,
    /// Bytes that are no intact entry.
    Corrupt,
}

/// Blocking access to the bucket of a cluster journal. Every method fails with the storage's error.
#[expect(clippy::missing_errors_doc, reason = "stated once for all methods")]
pub trait Bucket: BlockingObjectStore {
    /// Returns the key under which an object is stored, relative to the journal's prefix.
    fn object_key(&self, location: ObjectLocation) -> String;

    /// Lists the sorted segments, with their sizes in bytes.
    fn list_segments(&self) -> io::Result<Vec<(ObjectLocation, u64)>>;

    /// Returns after how many positions an entry overwrites an earlier one, or `None` if none does.
    fn ring_entries(&self) -> Option<u64>;

    /// Reads the entries at these positions.
    fn get_entries(&self, positions: Range<Position>) -> io::Result<Vec<StoredEntry>>;

    /// Searches for an entry beyond a position that has none, and returns the position of a near
    /// one.
    fn find_entry_after(&self, position: Position) -> io::Result<Option<Position>>;

    /// Creates an entry. Returns `false` if another entry has its position.
    fn put_entry(&self, position: Position, entry: Vec<u8>) -> io::Result<bool>;

    /// Returns why a broker has stopped the cluster, if one has. [`put_entry`](Self::put_entry)
    /// ends the halt.
    fn halt_reason(&self) -> io::Result<Option<String>>;

    /// Returns whether a broker that has applied the journal up to `end` would stop, because the
    /// storage lacks the record of the last entry that brokers compare their history with.
    fn rejects_end(&self, end: JournalEnd) -> io::Result<bool>;

    /// Copies those of the objects that exist to their [keys](ObjectLocation::object_key) below
    /// `directory`.
    fn copy_into(&self, locations: &[ObjectLocation], directory: &str) -> io::Result<()>;

    /// Returns a bucket for reading what [`copy_into`](Self::copy_into) has put below `directory`.
    fn subdirectory(&self, directory: &str) -> Arc<dyn Bucket>;

    /// Deletes an object, if it exists.
    fn delete(&self, location: ObjectLocation) -> io::Result<()>;
}

/// The place where a journal is stored.
#[derive(Clone, Debug)]
pub enum Storage {
    /// The data directory of an [`Engine`](crate::Engine).
    Directory(Arc<RealFileSystem>),
    /// The bucket of a cluster journal.
    Bucket(Arc<dyn Bucket>),
}

/// The first position and the generation of a sorted segment.
pub(super) type SegmentId = (Position, u32);

/// The files of a storage, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Listing {
    /// The sorted segments. Their sizes are known only in a bucket.
    pub(super) segments: Vec<(SegmentId, Option<u64>)>,
    pub(super) wal_segments: Vec<Position>,
    /// The files that an interrupted process left under a temporary name.
    pub(super) unfinished: Vec<String>,
    /// Whether the output of an interrupted commit is omitted.
    pub(super) has_undo_file: bool,
}

impl Listing {
    pub(super) fn segment_ids(&self) -> impl DoubleEndedIterator<Item = SegmentId> {
        self.segments.iter().map(|(id, _)| *id)
    }

    /// Returns where to start reading entries in order to find the entry at `position`. A WAL
    /// segment is read from its start.
    pub(super) fn read_start(&self, position: Position) -> Position {
        self.wal_segments.iter().copied().rfind(|first| *first <= position).unwrap_or(position)
    }
}

pub(super) fn segment_id(sorted: &SortedSegment) -> SegmentId {
    (sorted.header.first_position, sorted.trailer.generation)
}

pub(super) fn segment_location((first_position, generation): SegmentId) -> ObjectLocation {
    ObjectLocation::Segment { first_position, generation }
}

impl Storage {
    /// Opens a data directory for reading. A broker may be using it.
    ///
    /// # Errors
    /// Fails if the directory does not exist or cannot be opened.
    pub fn read_directory(dir: &Path) -> io::Result<Self> {
        Ok(Self::Directory(Arc::new(RealFileSystem::open_read_only(dir)?)))
    }

    /// Locks a data directory for writing, and creates it if necessary. Deletes what an interrupted
    /// process has written without committing it.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if a broker is using it, or a file system error.
    pub fn lock_directory(dir: &Path) -> io::Result<Self> {
        let files = RealFileSystem::open(dir)?;
        if let Some(uncommitted) = read_undo_file(&files)? {
            for name in files.list_files()?.iter().filter(|name| uncommitted.contains(*name)) {
                files.remove(name)?;
            }
            files.sync_dir()?;
            files.remove(UNDO_FILE)?;
            files.sync_dir()?;
        }
        Ok(Self::Directory(Arc::new(files)))
    }

    /// Opens a directory within this storage for reading.
    pub(super) fn subdirectory(&self, name: &str) -> io::Result<Self> {
        Ok(match self {
            Self::Directory(files) => Self::Directory(Arc::new(files.open_subdirectory(name)?)),
            Self::Bucket(bucket) => Self::Bucket(bucket.subdirectory(name)),
        })
    }

    pub(super) fn is_bucket(&self) -> bool {
        matches!(self, Self::Bucket(_))
    }

    /// Returns whether a standalone broker has written a snapshot. It does that while the journal
    /// continues, so the snapshot's time and start offsets can be from after its last entry.
    pub(super) fn is_standalone_snapshot(&self, sorted: &SortedSegment) -> bool {
        !self.is_bucket() && sorted.trailer.generation == 0
    }

    pub(super) fn list(&self) -> Result<Listing> {
        let mut listing = self.list_once()?;
        // A directory listing is not atomic, and could miss both a file and its replacement.
        while matches!(self, Self::Directory(_))
            && let again = self.list_once()?
            && again != listing
        {
            listing = again;
        }
        Ok(listing)
    }

    fn list_once(&self) -> Result<Listing> {
        let mut listing = Listing::default();
        match self {
            Self::Directory(files) => {
                let mut names = files.list_files().map_err(OpenError::from_dir_io_error)?;
                if let Some(uncommitted) = read_undo_file(files).map_err(io_error(UNDO_FILE))? {
                    names.retain(|name| !uncommitted.contains(name));
                }
                for file in names {
                    match FileKind::from_name(&file) {
                        FileKind::Undo => listing.has_undo_file = true,
                        FileKind::Wal(position) => listing.wal_segments.push(position),
                        FileKind::Sorted(first, generation) => {
                            listing.segments.push(((first, generation), None));
                        }
                        FileKind::Unfinished => listing.unfinished.push(file),
                        FileKind::Legacy => {
                            return Err(OpenError::UnsupportedVersion { file, version: 1 }.into());
                        }
                        FileKind::Foreign => {}
                    }
                }
            }
            Self::Bucket(bucket) => {
                for (location, size) in bucket.list_segments().map_err(io_error("segment/"))? {
                    if let ObjectLocation::Segment { first_position, generation } = location {
                        listing.segments.push(((first_position, generation), Some(size)));
                    }
                }
            }
        }
        listing.segments.sort_unstable();
        listing.wal_segments.sort_unstable();
        listing.unfinished.sort_unstable();
        Ok(listing)
    }

    /// Returns the name by which an operator finds a sorted segment.
    pub(super) fn segment_name(&self, id: SegmentId) -> String {
        match self {
            Self::Directory(_) => sorted_segment_name(id.0, id.1),
            Self::Bucket(bucket) => bucket.object_key(segment_location(id)),
        }
    }
}

/// Returns the damage that an error is evidence of, or the error itself if a retry may succeed.
pub(super) fn to_damage(error: impl Into<OpenError>) -> Result<Damage> {
    let (file, problem) = match error.into() {
        OpenError::Corrupt { file, byte } => (file, format!("is corrupt at byte {byte}")),
        OpenError::JournalIdMismatch { file } => (file, "belongs to another cluster".into()),
        OpenError::Io { file, error } => match error.kind() {
            io::ErrorKind::NotFound => (file, "is missing".into()),
            io::ErrorKind::UnexpectedEof => (file, "is truncated".into()),
            _ if is_media_error(&error) => (file, format!("is unreadable: {error}")),
            _ => return Err(OpenError::Io { file, error }.into()),
        },
        error => return Err(error.into()),
    };
    Ok(Damage::new(file, problem))
}

/// Returns the names in the [`UNDO_FILE`], if it exists.
fn read_undo_file(files: &RealFileSystem) -> io::Result<Option<BTreeSet<String>>> {
    let file = match files.open(UNDO_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut bytes = vec![0; usize::try_from(file.size_bytes()?).map_err(io::Error::other)?];
    file.read_at(0, &mut bytes)?;
    Ok(Some(String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()))
}

/// Durably writes a file under its temporary name, from the parts that `next_part` yields.
pub(super) fn write_unfinished(
    files: &RealFileSystem,
    name: &str,
    next_part: &mut dyn FnMut() -> std::result::Result<Option<Vec<u8>>, ReadError>,
) -> Result<()> {
    let name = &format!("{name}{TEMP_SUFFIX}");
    let file = files.create(name, 0).map_err(io_error(name))?;
    let mut write = || {
        let mut pos = 0;
        while let Some(part) = next_part()? {
            let written = file.write_at(pos, &part).and_then(|()| file.evict_from_cache());
            written.map_err(io_error(name))?;
            pos += part.len() as u64;
        }
        file.sync().map_err(io_error(name))
    };
    write().inspect_err(|_: &AdminError| _ = files.remove(name))
}

/// Opening a missing file succeeds, and reading it fails. A sorted segment therefore stays readable
/// without its retained WAL segment.
impl Directory for Storage {
    type File = StorageFile;

    fn open(&self, name: &str) -> io::Result<StorageFile> {
        match self {
            Self::Directory(files) => match files.open(name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(StorageFile(None)),
                opened => Ok(StorageFile(Some(Box::new(opened?)))),
            },
            Self::Bucket(bucket) => {
                let object = SegmentObjectDirectory(Arc::clone(bucket) as _).open(name)?;
                Ok(StorageFile(Some(Box::new(object))))
            }
        }
    }

    fn display_name(&self, name: &str) -> String {
        match FileKind::from_name(name) {
            FileKind::Sorted(first, generation) => self.segment_name((first, generation)),
            _ => name.into(),
        }
    }
}

/// A file or an object of a [`Storage`].
#[derive(Debug)]
pub struct StorageFile(Option<Box<dyn ReadFile>>);

impl ReadFile for StorageFile {
    fn read_at(&self, pos: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.as_ref().ok_or(io::ErrorKind::NotFound)?.read_at(pos, buffer)
    }

    fn append_at(&self, pos: u64, size_bytes: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        self.0.as_ref().ok_or(io::ErrorKind::NotFound)?.append_at(pos, size_bytes, buffer)
    }
}
