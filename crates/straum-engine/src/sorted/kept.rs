//! The large records of sorted segments, which stay in segments of the write-ahead log. Each of these files is open once, however many
//! responses wait to be written from it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};

use super::file::{NamedFile, SortedSegment};
use super::format::Header;
use crate::errors::ReadError;
use crate::files::{Folder, ReadFile};
use crate::lock::lock;
use crate::offset::Position;
use crate::read::located::RecordFile;

/// The first positions of segments of which a record could not be read.
type Suspects = Arc<Mutex<BTreeSet<Position>>>;

/// The files that are open.
#[derive(Debug)]
pub(super) struct KeptFiles<T> {
    open: Mutex<BTreeMap<Position, Weak<KeptRecords<T>>>>,
    suspects: Suspects,
}

impl<T> Default for KeptFiles<T> {
    fn default() -> Self {
        Self { open: Mutex::default(), suspects: Suspects::default() }
    }
}

impl<T: ReadFile> KeptFiles<T> {
    /// The large records of a sorted segment; none if it has none.
    pub(super) fn open(
        &self,
        files: &impl Folder<File = T>,
        sorted: &Arc<SortedSegment>,
    ) -> Result<Option<Arc<KeptRecords<T>>>, ReadError> {
        let mut open = lock(&self.open);
        let first_position = sorted.header.first_position;
        if let Some(known) = open.get(&first_position).and_then(Weak::upgrade)
            && known.sorted.as_ptr() == Arc::as_ptr(sorted)
        {
            return Ok(Some(known));
        }
        let Some(kept) = KeptRecords::open(files, sorted, &self.suspects)? else { return Ok(None) };
        open.retain(|_, others| others.strong_count() > 0);
        open.insert(first_position, Arc::downgrade(&kept));
        Ok(Some(kept))
    }

    /// Whether a large record of a segment could not be read. Then all are to be read before anybody is promised one.
    pub(super) fn is_suspect(&self, sorted: &SortedSegment) -> bool {
        lock(&self.suspects).contains(&sorted.header.first_position)
    }
}

/// The large records of a sorted segment.
#[derive(Debug)]
pub(super) struct KeptRecords<T> {
    file: NamedFile<T>,
    header: Header,
    /// The sorted segment. The file is removed after it.
    sorted: Weak<SortedSegment>,
    suspects: Suspects,
}

impl<T: ReadFile> KeptRecords<T> {
    pub(super) fn open(
        files: &impl Folder<File = T>,
        sorted: &Arc<SortedSegment>,
        suspects: &Suspects,
    ) -> Result<Option<Arc<Self>>, ReadError> {
        let Some(name) = sorted.kept_name() else { return Ok(None) };
        Ok(Some(Arc::new(Self {
            file: NamedFile::open(files, name)?,
            header: sorted.header,
            sorted: Arc::downgrade(sorted),
            suspects: Arc::clone(suspects),
        })))
    }
}

impl<T: ReadFile> RecordFile for KeptRecords<T> {
    fn read(
        &self,
        at: u64,
        crc: u32,
        may_wait: bool,
        record: &mut [u8],
    ) -> Result<bool, ReadError> {
        let Some(_sorted) = self.sorted.upgrade() else {
            return Err(self.file.io(io::ErrorKind::NotFound.into()));
        };
        let read = if may_wait {
            self.file.fill(at, record).map(|()| true)
        } else {
            self.file.fill_from_cache(at, record)
        };
        let is_whole = || self.header.identity.checksum(&[at], record) == crc;
        let verified = read.and_then(|is_read| {
            if is_read && !is_whole() { Err(self.file.damaged(at)) } else { Ok(is_read) }
        });
        verified.inspect_err(|_| _ = lock(&self.suspects).insert(self.header.first_position))
    }

    fn prefetch(&self, place: Range<u64>) {
        self.file.prefetch(place);
    }
}
