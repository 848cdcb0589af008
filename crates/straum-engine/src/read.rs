//! Read plans. A plan either owns in-memory payloads or describes how to read them from files or
//! objects. Creating a plan does no I/O, and executing it does not need the engine.

pub(crate) mod aborted;
pub(crate) mod located;
pub(crate) mod search;

use std::fmt;
use std::iter;
use std::sync::Arc;

use self::located::LocatedPayloads;
use crate::chunk::budget::LogBudget;
use crate::chunk::frames::{ChunkPayloadIter, OwnedFrames, Payload};
use crate::chunk::threshold::{PayloadMatch, SearchThreshold};
use crate::chunk::{Chunk, ChunkCursor};
use crate::errors::{ReadError, SearchError};
use crate::offset::Offset;

/// Storage for payloads that have been evicted from memory.
pub(crate) trait ColdStorage: fmt::Debug + Send + Sync {
    /// Locates as many payloads of a log as the budget allows. Starts at the payload that contains
    /// offset `from`, or at the first retained one after it.
    fn locate(
        &self,
        log: &ColdLogId,
        from: Offset,
        budget: LogBudget,
    ) -> Result<LocatedPayloads, ReadError>;

    /// Returns the first payload that reaches `threshold`.
    fn search(
        &self,
        log: &ColdLogId,
        threshold: SearchThreshold,
    ) -> Result<Option<PayloadMatch>, SearchError>;

    /// Returns the maximum timestamp of a log's retained payloads, or 0 if it has none.
    fn max_time_ms(&self, log: &ColdLogId) -> Result<u64, ReadError>;

    /// Returns an upper bound on the size of a payload of any log, without I/O.
    fn max_payload_bytes(&self) -> u64;

    /// Returns whether this is object storage.
    fn is_remote(&self) -> bool {
        false
    }
}

/// Storage for the payloads whose frames in memory hold only a reference.
pub(crate) trait RefResolver: fmt::Debug + Send + Sync {
    /// Replaces the references with their payloads. The result ends before an unreadable payload,
    /// unless that is the first.
    fn resolve(&self, payloads: Payloads) -> Result<Payloads, ReadError>;

    /// Returns whether this is object storage.
    fn is_remote(&self) -> bool;
}

/// The identifiers by which cold storage looks up a log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ColdLogId {
    pub(crate) slot: u32,
    pub(crate) id: u64,
    pub(crate) start_offset: Offset,
}

/// A log's payloads in cold storage.
#[derive(Debug)]
pub(crate) struct ColdLog {
    pub(crate) storage: Arc<dyn ColdStorage>,
    pub(crate) id: ColdLogId,
}

/// An immutable sequence of adjacent payloads of one log.
#[derive(Clone, Debug)]
pub(crate) enum ChunkSlice {
    /// A range of a reference-counted chunk.
    Shared { chunk: Arc<Chunk>, from: ChunkCursor, to: ChunkCursor },
    /// A copy of a few payloads.
    Copied(OwnedFrames),
}

impl ChunkSlice {
    pub(crate) fn from_chunk(chunk: Chunk) -> Self {
        let from = chunk.start_cursor();
        let to = chunk.end_cursor();
        Self::Shared { chunk: Arc::new(chunk), from, to }
    }

    /// Refers to a range of a chunk, or copies the range if it is less than half of the chunk.
    /// Callers charge only for the range, so the slice must not keep much more in memory.
    pub(crate) fn new(chunk: Arc<Chunk>, from: ChunkCursor, to: ChunkCursor) -> Self {
        if (to.pos - from.pos) as usize * 2 < chunk.frames().len() {
            Self::Copied(chunk.copy_frames(&from, &to))
        } else {
            Self::Shared { chunk, from, to }
        }
    }

    /// Returns whether any of the frames holds only a reference to its payload.
    pub(crate) fn has_refs(&self) -> bool {
        let mut payloads = self.payloads();
        iter::from_fn(|| payloads.next_framed()).any(|framed| framed.object_size.is_some())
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

    /// Returns the backing buffer, which may also hold payloads outside this slice.
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Shared { chunk, .. } => chunk.frames(),
            Self::Copied(frames) => frames.bytes(),
        }
    }

    pub(crate) fn payloads(&self) -> ChunkPayloadIter<'_> {
        match self {
            Self::Shared { chunk, from, to } => chunk.payloads(from, to),
            Self::Copied(frames) => frames.payloads(),
        }
    }

    pub(crate) fn truncate_from(&mut self, end: Offset) {
        match self {
            Self::Shared { chunk, from, .. } => {
                *self = Self::new(Arc::clone(chunk), *from, chunk.seek(end));
            }
            Self::Copied(frames) => frames.truncate_from(end),
        }
    }
}

/// The result of reading one log: at least one payload, or a plan to read at least one.
///
/// It remains valid regardless of later changes to the engine, the log or the files.
#[derive(Debug)]
pub struct ReadPlan(ReadSource);

#[derive(Debug)]
enum ReadSource {
    Memory(Payloads),
    /// Some frames hold only a reference to their payload.
    WithRefs(Arc<dyn RefResolver>, Payloads),
    Cold {
        storage: Arc<dyn ColdStorage>,
        log: ColdLogId,
        from: Offset,
        /// The exclusive upper bound on offsets.
        end: Offset,
        budget: LogBudget,
        /// The total size of the payloads that the log has ever had.
        log_bytes: u64,
    },
}

impl ReadPlan {
    pub(crate) fn from_memory(payloads: Payloads) -> Self {
        Self(ReadSource::Memory(payloads))
    }

    /// Creates a plan from in-memory payloads, some of which may be references.
    pub(crate) fn with_refs(storage: &Arc<impl RefResolver + 'static>, payloads: Payloads) -> Self {
        if payloads.chunk_slices().any(ChunkSlice::has_refs) {
            Self(ReadSource::WithRefs(Arc::clone(storage) as _, payloads))
        } else {
            Self::from_memory(payloads)
        }
    }

    pub(crate) fn from_cold_storage(
        storage: Arc<dyn ColdStorage>,
        log: ColdLogId,
        from: Offset,
        end: Offset,
        budget: LogBudget,
        log_bytes: u64,
    ) -> Self {
        Self(ReadSource::Cold { storage, log, from, end, budget, log_bytes })
    }

    /// Returns whether [`fetch`](Self::fetch) has to do I/O, and may therefore block.
    pub fn needs_io(&self) -> bool {
        !matches!(self.0, ReadSource::Memory(_))
    }

    /// Returns whether [`fetch`](Self::fetch) has to read from object storage. Implies
    /// [`needs_io`](Self::needs_io).
    pub fn is_remote(&self) -> bool {
        match &self.0 {
            ReadSource::Memory(_) => false,
            ReadSource::WithRefs(storage, _) => storage.is_remote(),
            ReadSource::Cold { storage, .. } => storage.is_remote(),
        }
    }

    /// Returns whether [`size_bytes`](Self::size_bytes) is the actual size rather than the budget's
    /// limit.
    pub fn is_size_known(&self) -> bool {
        !matches!(self.0, ReadSource::Cold { .. })
    }

    /// Returns the offset after the last payload, or `None` if only storage knows it.
    pub fn next_offset(&self) -> Option<Offset> {
        match &self.0 {
            ReadSource::Memory(payloads) | ReadSource::WithRefs(_, payloads) => {
                payloads.next_offset()
            }
            ReadSource::Cold { .. } => None,
        }
    }

    /// Returns the size of the payloads if it is known, and otherwise the budget's limit. The first
    /// payload charged to a budget may exceed that limit.
    pub fn size_bytes(&self) -> u64 {
        match &self.0 {
            ReadSource::Memory(payloads) | ReadSource::WithRefs(_, payloads) => {
                payloads.chunk_slices().map(ChunkSlice::size_bytes).sum()
            }
            ReadSource::Cold { budget, .. } => budget.remaining_bytes(),
        }
    }

    /// Returns how far the read may exceed [`size_bytes`](Self::size_bytes): an upper bound on the
    /// size of one payload if that is only a limit, and otherwise 0. A payload may have to be read
    /// to learn that it does not fit.
    pub fn max_excess_bytes(&self) -> u64 {
        match &self.0 {
            ReadSource::Cold { storage, log_bytes, .. } => {
                storage.max_payload_bytes().min(*log_bytes)
            }
            _ => 0,
        }
    }

    /// Returns the payloads, reading them from storage if necessary. May be called on any thread at
    /// any time.
    ///
    /// A result never mixes payloads from files and from memory, so it may be smaller than the
    /// budget allows. It is empty if all the payloads have been deleted since the plan was created.
    ///
    /// # Errors
    /// Returns [`ReadError`] if a read fails. A retry may succeed.
    pub fn fetch(self) -> Result<Payloads, ReadError> {
        match self.0 {
            ReadSource::Memory(payloads) => Ok(payloads),
            ReadSource::WithRefs(..) => self.locate()?.read_all(),
            ReadSource::Cold { ref storage, .. } => {
                let _files = Arc::clone(storage); // Prevents file deletion during the read.
                self.locate()?.read_all()
            }
        }
    }

    /// Like [`fetch`](Self::fetch), but leaves large payloads in their files, to be read one at a
    /// time. They may be deleted before they are read.
    ///
    /// # Errors
    /// Returns [`ReadError`] if a read fails. A retry may succeed.
    pub fn locate(self) -> Result<LocatedPayloads, ReadError> {
        match self.0 {
            ReadSource::Memory(payloads) => Ok(payloads.into()),
            ReadSource::WithRefs(storage, payloads) => Ok(storage.resolve(payloads)?.into()),
            ReadSource::Cold { storage, log, from, end, budget, .. } => {
                let mut payloads = storage.locate(&log, from, budget)?;
                payloads.truncate_from(end);
                Ok(payloads)
            }
        }
    }
}

/// Consecutive payloads of one log, in offset order.
#[derive(Clone, Debug, Default)]
pub struct Payloads {
    /// Stored inline, because most reads return a single slice. Invariant: `None` only if `rest` is
    /// empty. Each slice starts where the previous slice ends.
    first: Option<ChunkSlice>,
    rest: Vec<ChunkSlice>,
}

impl Payloads {
    pub(crate) fn push(&mut self, slice: ChunkSlice) {
        debug_assert!(
            self.next_offset().is_none_or(|next| next == slice.first_offset()),
            "slices must be contiguous"
        );
        match self.first {
            None => self.first = Some(slice),
            Some(_) => self.rest.push(slice),
        }
    }

    pub(crate) fn chunk_slices(&self) -> impl Iterator<Item = &ChunkSlice> {
        self.first.iter().chain(&self.rest)
    }

    /// Returns whether payloads of a journal on disk include references. A reference is alone in
    /// its chunk, so this is faster than looking at every frame.
    pub(crate) fn has_wal_refs(&self) -> bool {
        self.chunk_slices().any(
            |slice| matches!(slice, ChunkSlice::Shared { chunk, .. } if chunk.wal_ref().is_some()),
        )
    }

    pub(crate) fn into_chunk_slices(self) -> impl Iterator<Item = ChunkSlice> {
        self.first.into_iter().chain(self.rest)
    }

    /// Returns the payloads in groups, each with a handle to its backing buffer for zero-copy use.
    pub fn shared_buffers(
        self: &Arc<Self>,
    ) -> impl Iterator<Item = (SharedBytes, PayloadsIter<'_>)> {
        self.chunk_slices().enumerate().map(|(slice_index, slice)| {
            let buffer = SharedBytes { payloads: Arc::clone(self), slice_index };
            (buffer, PayloadsIter { slice: slice.payloads(), rest: [].iter() })
        })
    }

    /// Returns whether there are no payloads.
    pub fn is_empty(&self) -> bool {
        debug_assert!(self.first.is_some() || self.rest.is_empty());
        self.first.is_none()
    }

    /// Returns the offset after the last payload, or `None` if there are no payloads.
    pub fn next_offset(&self) -> Option<Offset> {
        self.rest.last().or(self.first.as_ref()).map(ChunkSlice::next_offset)
    }

    /// Removes all payloads that occupy offset `end` or a later one.
    pub fn truncate_from(&mut self, end: Offset) {
        while self.rest.pop_if(|slice| slice.first_offset() >= end).is_some() {}
        self.first.take_if(|slice| slice.first_offset() >= end);
        if let Some(last) = self.rest.last_mut().or(self.first.as_mut())
            && last.next_offset() > end
        {
            last.truncate_from(end);
            if last.first_offset() == last.next_offset() {
                // The slice became empty, so remove it.
                self.rest.pop().or_else(|| self.first.take());
            }
        }
    }

    /// Appends payloads of the same log, which must follow without a gap.
    pub fn append(&mut self, next: Self) {
        next.first.into_iter().chain(next.rest).for_each(|slice| self.push(slice));
    }

    /// Returns an iterator over the payloads.
    pub fn iter(&self) -> PayloadsIter<'_> {
        let slice =
            self.first.as_ref().map_or_else(ChunkPayloadIter::default, ChunkSlice::payloads);
        PayloadsIter { slice, rest: self.rest.iter() }
    }
}

/// A reference-counted handle to an immutable buffer of payloads.
#[derive(Clone, Debug)]
pub struct SharedBytes {
    payloads: Arc<Payloads>,
    slice_index: usize,
}

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        let slice = match self.slice_index {
            0 => self.payloads.first.as_ref(),
            index => self.payloads.rest.get(index - 1),
        };
        slice.map_or(&[], ChunkSlice::bytes)
    }
}

impl<'a> IntoIterator for &'a Payloads {
    type Item = Payload<'a>;
    type IntoIter = PayloadsIter<'a>;

    fn into_iter(self) -> PayloadsIter<'a> {
        self.iter()
    }
}

/// An iterator over consecutive payloads of one log.
#[derive(Clone, Debug)]
pub struct PayloadsIter<'a> {
    slice: ChunkPayloadIter<'a>,
    rest: std::slice::Iter<'a, ChunkSlice>,
}

impl<'a> Iterator for PayloadsIter<'a> {
    type Item = Payload<'a>;

    #[inline]
    fn next(&mut self) -> Option<Payload<'a>> {
        loop {
            if let Some(payload) = self.slice.next() {
                return Some(payload);
            }
            self.slice = self.rest.next()?.payloads();
        }
    }
}
