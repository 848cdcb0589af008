//! The result of a read. It owns records from memory, or a plan to read others from files or objects. Making the plan
//! never touches a disk, and carrying it out needs nothing of the engine.

pub(crate) mod aborted;
pub(crate) mod located;
pub(crate) mod search;

use std::fmt;
use std::iter;
use std::sync::Arc;

use self::located::LocatedRecords;
use crate::chunk::budget::LogBudget;
use crate::chunk::frames::{ChunkRecords, Frames, Record};
use crate::chunk::threshold::{FoundRecord, Threshold};
use crate::chunk::{Chunk, Cursor};
use crate::errors::ReadError;
use crate::offset::Offset;

/// Storage of the records that are not in memory any more.
pub(crate) trait ColdStorage: fmt::Debug + Send + Sync {
    /// The records of a log from an offset on, as far as the budget allows: from the record that holds the offset, or
    /// from the first one left after it.
    fn locate(
        &self,
        log: &ColdLogId,
        from: Offset,
        budget: LogBudget,
    ) -> Result<LocatedRecords, ReadError>;

    /// The first record that reaches a threshold.
    fn search(
        &self,
        log: &ColdLogId,
        threshold: Threshold,
    ) -> Result<Option<FoundRecord>, ReadError>;

    /// Whether it is object storage.
    fn is_remote(&self) -> bool {
        false
    }

    /// Fetches the bytes of those records that lie in objects.
    fn resolve(&self, records: Records) -> Result<Records, ReadError> {
        Ok(records)
    }
}

/// The names under which cold storage knows a log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ColdLogId {
    pub(crate) slot: u32,
    pub(crate) id: u64,
    pub(crate) start_offset: Offset,
}

/// Adjacent records of one log, which do not change any more.
#[derive(Clone, Debug)]
pub(crate) enum Piece {
    /// Part of a chunk that others hold, too.
    Shared { chunk: Arc<Chunk>, from: Cursor, to: Cursor },
    /// A copy of a few records.
    Copied(Frames),
}

impl Piece {
    pub(crate) fn whole(chunk: Chunk) -> Self {
        let (from, to) = (chunk.start(), chunk.end());
        Self::Shared { chunk: Arc::new(chunk), from, to }
    }

    /// Whether any of its records lies in an object.
    pub(crate) fn refers(&self) -> bool {
        let mut records = self.records();
        iter::from_fn(|| records.next_with_size()).any(|(_, in_object)| in_object.is_some())
    }

    pub(crate) fn first_offset(&self) -> Offset {
        match self {
            Self::Shared { chunk, from, .. } => chunk.offset_at(from),
            Self::Copied(frames) => frames.first_offset,
        }
    }

    fn next_offset(&self) -> Offset {
        match self {
            Self::Shared { chunk, to, .. } => chunk.offset_at(to),
            Self::Copied(frames) => frames.next_offset,
        }
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        match self {
            Self::Shared { from, to, .. } => u64::from(to.bytes.saturating_sub(from.bytes)),
            Self::Copied(frames) => frames.size_bytes(),
        }
    }

    /// The memory of its records, and perhaps of others.
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Shared { chunk, .. } => chunk.frames(),
            Self::Copied(frames) => frames.bytes(),
        }
    }

    pub(crate) fn records(&self) -> ChunkRecords<'_> {
        match self {
            Self::Shared { chunk, from, to } => chunk.records(from, to),
            Self::Copied(frames) => frames.records(),
        }
    }

    fn end_before(&mut self, end: Offset) {
        match self {
            Self::Shared { chunk, to, .. } => *to = chunk.find(end),
            Self::Copied(frames) => frames.end_before(end),
        }
    }
}

/// The result of a read of one log: at least one record, or a plan to read at least one.
///
/// It stays valid, whatever becomes of the engine, the log and the files.
#[derive(Debug)]
pub struct Read(ReadSource);

#[derive(Debug)]
enum ReadSource {
    Memory(Records),
    /// The bytes of some of them lie in objects.
    InObjects(Arc<dyn ColdStorage>, Records),
    Cold {
        storage: Arc<dyn ColdStorage>,
        log: ColdLogId,
        from: Offset,
        /// No record at or behind this offset is wanted.
        end: Offset,
        budget: LogBudget,
    },
}

impl Read {
    pub(crate) fn memory(records: Records) -> Self {
        Self(ReadSource::Memory(records))
    }

    /// Records from memory, of which some may lie in objects.
    pub(crate) fn in_objects(storage: Arc<dyn ColdStorage>, records: Records) -> Self {
        if records.pieces().any(Piece::refers) {
            Self(ReadSource::InObjects(storage, records))
        } else {
            Self::memory(records)
        }
    }

    pub(crate) fn cold(
        storage: Arc<dyn ColdStorage>,
        log: ColdLogId,
        from: Offset,
        end: Offset,
        budget: LogBudget,
    ) -> Self {
        Self(ReadSource::Cold { storage, log, from, end, budget })
    }

    /// Whether [`fetch`](Self::fetch) has to read from files, which takes time.
    pub fn is_on_disk(&self) -> bool {
        !matches!(self.0, ReadSource::Memory(_))
    }

    /// Whether [`fetch`](Self::fetch) has to read from object storage. Then [`is_on_disk`](Self::is_on_disk) is true, too.
    pub fn is_remote(&self) -> bool {
        match &self.0 {
            ReadSource::Memory(_) => false,
            ReadSource::InObjects(storage, _) | ReadSource::Cold { storage, .. } => {
                storage.is_remote()
            }
        }
    }

    /// Whether [`size_bytes`](Self::size_bytes) is the size of the records, and not only what the budget allows.
    pub fn is_size_known(&self) -> bool {
        !matches!(self.0, ReadSource::Cold { .. })
    }

    /// The size of the records, in bytes. If it is not known, it is the most that they may have, but the first record of a budget
    /// may be larger.
    pub fn size_bytes(&self) -> u64 {
        match &self.0 {
            ReadSource::Memory(records) | ReadSource::InObjects(_, records) => {
                records.pieces().map(Piece::size_bytes).sum()
            }
            ReadSource::Cold { budget, .. } => budget.left_bytes(),
        }
    }

    /// The records, read from files if need be. Any thread can do this, at any time.
    ///
    /// Records from files and from memory are never returned together, so there may be fewer than were allowed. There
    /// are none if all of them were removed meanwhile.
    ///
    /// # Errors
    /// [`ReadError`]; another try may succeed.
    pub fn fetch(self) -> Result<Records, ReadError> {
        match self.0 {
            ReadSource::Memory(records) => Ok(records),
            ReadSource::InObjects(..) => self.locate()?.read(),
            ReadSource::Cold { ref storage, .. } => {
                let _files = Arc::clone(storage); // None is removed before all is read.
                self.locate()?.read()
            }
        }
    }

    /// Like [`fetch`](Self::fetch), but leaves large records in their files, to be read one by one. They may be removed before.
    ///
    /// # Errors
    /// [`ReadError`]; another try may succeed.
    pub fn locate(self) -> Result<LocatedRecords, ReadError> {
        match self.0 {
            ReadSource::Memory(records) => Ok(records.into()),
            ReadSource::InObjects(storage, records) => Ok(storage.resolve(records)?.into()),
            ReadSource::Cold { storage, log, from, end, budget } => {
                let mut records = storage.locate(&log, from, budget)?;
                records.end_before(end);
                Ok(records)
            }
        }
    }
}

/// Consecutive records of one log, in the order of their offsets.
#[derive(Clone, Debug, Default)]
pub struct Records {
    /// Most reads find one piece, which needs no allocation.
    first: Option<Piece>,
    more: Vec<Piece>,
}

impl Records {
    pub(crate) fn push(&mut self, piece: Piece) {
        debug_assert!(
            self.next_offset().is_none_or(|next| next == piece.first_offset()),
            "pieces follow each other without a gap"
        );
        match self.first {
            None => self.first = Some(piece),
            Some(_) => self.more.push(piece),
        }
    }

    fn pieces(&self) -> impl Iterator<Item = &Piece> {
        self.first.iter().chain(&self.more)
    }

    pub(crate) fn into_pieces(self) -> impl Iterator<Item = Piece> {
        self.first.into_iter().chain(self.more)
    }

    /// The records in groups, each with the memory that holds their bytes. The memory can be handed on without a copy.
    pub fn shared(self: &Arc<Self>) -> impl Iterator<Item = (SharedBytes, RecordsIter<'_>)> {
        self.pieces().enumerate().map(|(piece, records)| {
            let memory = SharedBytes { records: Arc::clone(self), piece };
            (memory, RecordsIter { piece: records.records(), more: [].iter() })
        })
    }

    /// Whether there is no record.
    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// The offset after the last record; none if there is no record.
    pub fn next_offset(&self) -> Option<Offset> {
        self.more.last().or(self.first.as_ref()).map(Piece::next_offset)
    }

    /// Removes all records at or after an offset.
    pub fn end_before(&mut self, end: Offset) {
        while self.more.pop_if(|piece| piece.first_offset() >= end).is_some() {}
        self.first.take_if(|piece| piece.first_offset() >= end);
        if let Some(last) = self.more.last_mut().or(self.first.as_mut())
            && last.next_offset() > end
        {
            last.end_before(end);
        }
    }

    /// Adds records of the same log, which must follow without a gap.
    pub fn append(&mut self, next: Self) {
        next.first.into_iter().chain(next.more).for_each(|piece| self.push(piece));
    }

    /// The records.
    pub fn iter(&self) -> RecordsIter<'_> {
        let piece = self.first.as_ref().map_or_else(ChunkRecords::default, Piece::records);
        RecordsIter { piece, more: self.more.iter() }
    }
}

/// Memory that holds records. It stays unchanged for as long as this lives.
#[derive(Clone, Debug)]
pub struct SharedBytes {
    records: Arc<Records>,
    piece: usize,
}

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        let piece = match self.piece {
            0 => self.records.first.as_ref(),
            piece => self.records.more.get(piece - 1),
        };
        piece.map_or(&[], Piece::bytes)
    }
}

impl<'a> IntoIterator for &'a Records {
    type Item = Record<'a>;
    type IntoIter = RecordsIter<'a>;

    fn into_iter(self) -> RecordsIter<'a> {
        self.iter()
    }
}

/// Consecutive records of one log.
#[derive(Clone, Debug)]
pub struct RecordsIter<'a> {
    piece: ChunkRecords<'a>,
    more: std::slice::Iter<'a, Piece>,
}

impl<'a> Iterator for RecordsIter<'a> {
    type Item = Record<'a>;

    #[inline]
    fn next(&mut self) -> Option<Record<'a>> {
        loop {
            if let Some(record) = self.piece.next() {
                return Some(record);
            }
            self.piece = self.more.next()?.records();
        }
    }
}
