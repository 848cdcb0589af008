//! Retained WAL segments, which hold the large payloads of sorted segments. Each file is opened
//! once, however many pending responses refer to it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};

use super::file::{NamedFile, SortedSegment};
use super::format::SortedHeader;
use crate::errors::ReadError;
use crate::files::{Directory, ReadFile};
use crate::lock::lock;
use crate::offset::Position;
use crate::read::located::PayloadFile;

/// The number of open segments above which pending responses may keep no more of them open.
const MAX_OPEN_SEGMENTS: usize = 64;

/// The first positions of the segments in which a payload read has failed.
type SegmentsWithReadErrors = Arc<Mutex<BTreeSet<Position>>>;

/// A cache of open retained WAL segments.
#[derive(Debug)]
pub(super) struct RetainedWalCache<T> {
    open: Mutex<BTreeMap<Position, Weak<RetainedWalSegment<T>>>>,
    suspects: SegmentsWithReadErrors,
}

impl<T> Default for RetainedWalCache<T> {
    fn default() -> Self {
        Self { open: Mutex::default(), suspects: SegmentsWithReadErrors::default() }
    }
}

impl<T: ReadFile> RetainedWalCache<T> {
    /// Opens the WAL segment that a sorted segment refers to, or returns `None` if there is none.
    pub(super) fn open(
        &self,
        files: &impl Directory<File = T>,
        sorted: &Arc<SortedSegment>,
    ) -> Result<Option<Arc<RetainedWalSegment<T>>>, ReadError> {
        let mut open = lock(&self.open);
        let first_position = sorted.header.first_position;
        if let Some(cached) = open.get(&first_position).and_then(Weak::upgrade)
            && cached.sorted.as_ptr() == Arc::as_ptr(sorted)
        {
            return Ok(Some(cached));
        }
        let Some(retained) = RetainedWalSegment::open(files, sorted, &self.suspects)? else {
            return Ok(None);
        };
        open.retain(|_, segment| segment.strong_count() > 0);
        open.insert(first_position, Arc::downgrade(&retained));
        Ok(Some(retained))
    }

    /// Returns whether a segment's large payloads must be read before a response commits to sending
    /// them: if such a read has failed, or if too many files are open.
    pub(super) fn requires_eager_read(&self, sorted: &SortedSegment) -> bool {
        let has_read_error = lock(&self.suspects).contains(&sorted.header.first_position);
        has_read_error || lock(&self.open).len() > MAX_OPEN_SEGMENTS
    }
}

/// An open WAL segment that holds the large payloads of a sorted segment.
#[derive(Debug)]
pub(super) struct RetainedWalSegment<T> {
    file: NamedFile<T>,
    header: SortedHeader,
    /// The sorted segment. The WAL file is deleted after it.
    sorted: Weak<SortedSegment>,
    suspects: SegmentsWithReadErrors,
}

impl<T: ReadFile> RetainedWalSegment<T> {
    pub(super) fn open(
        files: &impl Directory<File = T>,
        sorted: &Arc<SortedSegment>,
        suspects: &SegmentsWithReadErrors,
    ) -> Result<Option<Arc<Self>>, ReadError> {
        let Some(name) = sorted.retained_wal_name() else { return Ok(None) };
        let file = match NamedFile::open(files, &name) {
            Err(error) if error.is_deleted() => return Ok(None), // Small payloads stay readable.
            result => result?,
        };
        Ok(Some(Arc::new(Self {
            file,
            header: sorted.header,
            sorted: Arc::downgrade(sorted),
            suspects: Arc::clone(suspects),
        })))
    }
}

impl<T: ReadFile> PayloadFile for RetainedWalSegment<T> {
    fn read(
        &self,
        pos: u64,
        crc: u32,
        may_wait: bool,
        payload: &mut [u8],
    ) -> Result<bool, ReadError> {
        // Holding the sorted segment keeps the WAL file from being deleted during the read.
        let Some(_sorted) = self.sorted.upgrade() else {
            return Err(self.file.io_error(io::ErrorKind::NotFound.into()));
        };
        let read = if may_wait {
            self.file.read_at(pos, payload).map(|()| true)
        } else {
            self.file.read_cached_at(pos, payload)
        };
        let is_intact = || self.header.journal_id.checksum(&[pos], payload) == crc;
        let verified = read.and_then(|is_read| {
            if is_read && !is_intact() { Err(self.file.corruption_error(pos)) } else { Ok(is_read) }
        });
        verified.inspect_err(|_| _ = lock(&self.suspects).insert(self.header.first_position))
    }

    fn prefetch(&self, range: Range<u64>) {
        self.file.prefetch(range);
    }
}
