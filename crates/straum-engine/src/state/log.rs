//! One log: the sums over all of its records, and the records that are in memory, the last ones. Records never change,
//! and go only when they are in files or cut off.
//!
//! Some of the records in memory are **frozen**: they are being written to files, and nothing is appended to their
//! chunks. Freezing all logs takes one step, however many there are: the state's epoch goes up, and a log notices that
//! at its next append. A log of an older epoch is frozen whole.

use std::ops::Deref;
use std::sync::Arc;

use crate::chunk::budget::LogBudget;
use crate::chunk::rare::RareVec;
use crate::chunk::{Chunk, Cursor, RecordLocation, WalPlace};
use crate::offset::Offset;
use crate::read::{ColdLogId, Piece, Records};

/// The smallest size of an open chunk that is closed when it is frozen, in bytes. A smaller one goes on, with its
/// frozen records at its beginning.
const CLOSE_WHEN_FROZEN_BYTES: usize = 8 * 1024;

/// A number that no other log ever had or will have.
pub(crate) type LogId = u64;

/// The records of one key.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) id: LogId,
    /// Invariant: at most `next_offset()`. The records before it are removed.
    start_offset: Offset,
    /// The approximate size of all records before `start_offset`, in bytes.
    start_bytes: u64,
    /// Invariant: at most `next_offset()`. The records before it are as durable as the journal promises.
    pub(crate) high_watermark: Offset,
    /// The number of the sync before the last append. It belongs to `logs.rs`.
    pub(crate) sync: u32,
    /// The latest time of all records, removed ones included.
    max_time_ms: u64,
    /// Invariant: in order, adjacent, none empty, and `open` follows.
    closed: RareVec<ClosedChunk>,
    open: Chunk,
    frozen: FrozenPart,
}

/// A chunk to which nothing is appended any more.
#[derive(Clone, Debug)]
pub(crate) struct ClosedChunk {
    pub(crate) chunk: Arc<Chunk>,
    /// The place of its record in the segment of the write-ahead log, if the record is large. Then it is the
    /// only one.
    pub(crate) wal_at: Option<WalPlace>,
}

impl Deref for ClosedChunk {
    type Target = Chunk;

    fn deref(&self) -> &Chunk {
        &self.chunk
    }
}

/// The frozen part of a log, if its epoch is that of the state.
#[derive(Clone, Copy, Debug, Default)]
struct FrozenPart {
    epoch: u32,
    closed: u32,
    /// The size of the part of the open chunk's frames, in bytes. It ends between two frames.
    open_bytes: u32,
}

/// A log without its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogSummary {
    pub(crate) id: LogId,
    pub(crate) start_offset: Offset,
    pub(crate) start_bytes: u64,
    pub(crate) next_offset: Offset,
    /// The size of all records, removed ones included, in bytes.
    pub(crate) end_bytes: u64,
    pub(crate) max_time_ms: u64,
}

impl Log {
    /// A log that has none of its records in memory.
    pub(crate) fn new(summary: LogSummary, epoch: u32) -> Self {
        let LogSummary { id, start_offset, start_bytes, next_offset, end_bytes, max_time_ms } =
            summary;
        debug_assert!(start_offset <= next_offset && start_bytes <= end_bytes);
        Self {
            id,
            start_offset,
            start_bytes,
            high_watermark: next_offset,
            sync: 0,
            max_time_ms,
            closed: RareVec::default(),
            open: Chunk::new(next_offset, end_bytes),
            frozen: FrozenPart { epoch, ..FrozenPart::default() },
        }
    }

    pub(crate) fn start_offset(&self) -> Offset {
        self.start_offset
    }

    pub(crate) fn start_bytes(&self) -> u64 {
        self.start_bytes
    }

    pub(crate) fn next_offset(&self) -> Offset {
        self.open.next_offset()
    }

    /// The approximate size of the records that are left, in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.end_bytes().saturating_sub(self.start_bytes)
    }

    pub(crate) fn max_time_ms(&self) -> u64 {
        self.max_time_ms
    }

    /// Appends a record of at most [`crate::command::MAX_RECORD_BYTES`] and returns its offset. None if there are no
    /// more offsets. A record that lies in the write-ahead log, too, gets a chunk of its own.
    pub(crate) fn append(
        &mut self,
        record: &[u8],
        count: u32,
        time_ms: u64,
        epoch: u32,
        location: RecordLocation,
    ) -> Option<Offset> {
        let offset = self.next_offset();
        offset.checked_add(count.into()).filter(|next| *next <= crate::offset::MAX_OFFSET)?;
        if self.frozen.epoch != epoch {
            self.begin_epoch(epoch);
        }
        let (wal_at, in_object) = match location {
            RecordLocation::Memory => (None, None),
            RecordLocation::Segment(at) => (Some(at), None),
            RecordLocation::Object(size_bytes) => (None, Some(size_bytes)),
        };
        if wal_at.is_some()
            || !self.open.has_room(record.len(), count)
            || in_object.is_some_and(|size_bytes| !self.open.has_room_for(size_bytes))
        {
            self.close(None);
        }
        self.open.push(record, in_object, count, time_ms);
        if wal_at.is_some() {
            self.close(wal_at);
        }
        self.max_time_ms = self.max_time_ms.max(time_ms);
        Some(offset)
    }

    /// Begins an epoch: all records in memory are frozen.
    #[expect(clippy::cast_possible_truncation, reason = "what is in memory is far less than 4 GiB")]
    fn begin_epoch(&mut self, epoch: u32) {
        if self.open.frames().len() >= CLOSE_WHEN_FROZEN_BYTES {
            self.close(None);
        }
        let (closed, open_bytes) = (self.closed.len() as u32, self.open.frames().len() as u32);
        self.frozen = FrozenPart { epoch, closed, open_bytes };
    }

    /// Closes the open chunk. Its frozen part becomes a chunk of its own.
    fn close(&mut self, wal_at: Option<WalPlace>) {
        let next = Chunk::new(self.next_offset(), self.open.log_bytes().end);
        let mut full = std::mem::replace(&mut self.open, next);
        if self.frozen.open_bytes > 0 {
            let boundary = full.cursor_at(self.frozen.open_bytes);
            let frozen = Arc::new(full.cut_out(full.start(), boundary));
            self.closed.push(ClosedChunk { chunk: frozen, wal_at: None });
            full.drop_before(boundary);
            self.frozen.closed += 1;
            self.frozen.open_bytes = 0;
        }
        if !full.is_empty() {
            full.close();
            self.closed.push(ClosedChunk { chunk: Arc::new(full), wal_at });
        }
    }

    /// The number of frozen closed chunks, and the size of the open chunk's frozen part, in bytes.
    fn frozen_parts(&self, epoch: u32) -> (usize, u32) {
        if self.frozen.epoch == epoch {
            (self.frozen.closed as usize, self.frozen.open_bytes)
        } else {
            (self.closed.len(), self.open.end().at)
        }
    }

    pub(crate) fn frozen(&self, epoch: u32) -> Vec<ClosedChunk> {
        let (closed, open_bytes) = self.frozen_parts(epoch);
        let mut chunks = self.closed[..closed].to_vec();
        if open_bytes > 0 {
            let boundary = self.open.cursor_at(open_bytes);
            let chunk = Arc::new(self.open.cut_out(self.open.start(), boundary));
            chunks.push(ClosedChunk { chunk, wal_at: None });
        }
        chunks
    }

    /// The log without its records, as of the end of the frozen part.
    pub(crate) fn summary(&self, epoch: u32) -> LogSummary {
        let (closed, open_bytes) = self.frozen_parts(epoch);
        let (next_offset, end_bytes) = if open_bytes > 0 {
            let boundary = self.open.cursor_at(open_bytes);
            let next_offset = self.open.first_offset() + u64::from(boundary.offsets);
            (next_offset, self.open.log_bytes_before(&boundary))
        } else if let Some(next) = self.closed.get(closed) {
            (next.first_offset(), next.log_bytes().start)
        } else {
            (self.open.first_offset(), self.open.log_bytes().start)
        };
        LogSummary {
            id: self.id,
            start_offset: self.start_offset.min(next_offset),
            start_bytes: self.start_bytes.min(end_bytes),
            next_offset,
            end_bytes,
            max_time_ms: self.max_time_ms,
        }
    }

    /// Removes the frozen records from memory: they can be read from files.
    pub(crate) fn release_frozen(&mut self, epoch: u32) {
        let (closed, open_bytes) = self.frozen_parts(epoch);
        self.closed.remove_first(closed);
        self.open.drop_before(self.open.cursor_at(open_bytes));
        self.frozen = FrozenPart { epoch, closed: 0, open_bytes: 0 };
    }

    /// Moves the start offset forward, at most to the next offset. Chunks before it go from memory. While frozen
    /// records are being written, other chunks stay, so that the end of the frozen part is known.
    pub(crate) fn cut(&mut self, before: Offset, written: Option<u32>) {
        let start = before.clamp(self.start_offset, self.next_offset());
        self.start_bytes = self.bytes_before(start);
        self.start_offset = start;
        let most = written.map_or(self.closed.len(), |epoch| self.frozen_parts(epoch).0);
        let gone = self.closed[..most].partition_point(|chunk| chunk.next_offset() <= start);
        self.closed.remove_first(gone);
        #[expect(clippy::cast_possible_truncation, reason = "it was a number of 32 bits before")]
        {
            self.frozen.closed = (self.frozen.closed as usize).saturating_sub(gone) as u32;
        }
    }

    /// The size of all records, removed ones included, in bytes.
    pub(crate) fn end_bytes(&self) -> u64 {
        self.open.log_bytes().end
    }

    /// The size of all records before an offset, in bytes. It is an estimate if the offset is not in memory.
    pub(crate) fn bytes_before(&self, offset: Offset) -> u64 {
        let (first, first_bytes) = match self.closed.first() {
            Some(chunk) => (chunk.first_offset(), chunk.log_bytes().start),
            None => (self.open.first_offset(), self.open.log_bytes().start),
        };
        if offset < first {
            let part = u128::from(first_bytes.saturating_sub(self.start_bytes))
                * u128::from(offset - self.start_offset)
                / u128::from(first - self.start_offset);
            return self.start_bytes + u64::try_from(part).unwrap_or(0);
        }
        match self.chunk_of(offset) {
            Some(index) if index < self.closed.len() => {
                let chunk = &self.closed[index];
                chunk.log_bytes_before(&chunk.find(offset))
            }
            Some(_) => self.open.log_bytes_before(&self.open.find(offset)),
            None => self.open.log_bytes().end,
        }
    }

    /// The size of the records between two offsets that are left, in bytes.
    pub(crate) fn bytes_between(&self, from: Offset, to: Offset) -> u64 {
        let bytes_before = |offset| self.bytes_before(self.start_offset.max(offset));
        bytes_before(to).saturating_sub(bytes_before(from))
    }

    /// The first offset in memory. The next offset if none is.
    pub(crate) fn first_in_memory(&self) -> Offset {
        self.closed.first().map_or(self.open.first_offset(), |chunk| chunk.first_offset())
    }

    /// The index of the chunk that holds an offset in memory. The open chunk comes after the closed ones. None for the
    /// next offset and beyond.
    fn chunk_of(&self, offset: Offset) -> Option<usize> {
        if offset >= self.next_offset() {
            return None;
        }
        if offset >= self.open.first_offset() {
            return Some(self.closed.len()); // The tail, which most reads want, is found without a search.
        }
        Some(self.closed.partition_point(|chunk| chunk.next_offset() <= offset))
    }

    /// The names of this log in cold storage.
    pub(crate) fn cold(&self, slot: u32) -> ColdLogId {
        ColdLogId { slot, id: self.id, start_offset: self.start_offset }
    }

    /// The approximate size of the records that are left and not in memory, in bytes.
    pub(crate) fn cold_bytes(&self) -> u64 {
        let chunk = self.closed.first().map_or(&self.open, |closed| &closed.chunk);
        chunk.log_bytes().start.saturating_sub(self.start_bytes)
    }

    /// The records up to the high watermark, from the one that holds an offset on, as far as the budget allows. The
    /// offset must be in memory.
    pub(crate) fn read(&self, from: Offset, budget: &mut LogBudget) -> Records {
        self.read_before(self.high_watermark, from, budget)
    }

    /// As [`read`](Self::read), with another end, which is not behind the high watermark.
    pub(crate) fn read_before(&self, end: Offset, from: Offset, budget: &mut LogBudget) -> Records {
        let mut records = Records::default();
        let Some(first) = self.chunk_of(from) else { return records };
        for ClosedChunk { chunk, .. } in &self.closed[first..] {
            let start = chunk.find(from);
            let to = part_before(end, chunk, start, budget);
            if to.at > start.at {
                records.push(Piece::Shared { chunk: Arc::clone(chunk), from: start, to });
            }
            if to != chunk.end() || budget.is_spent() {
                return records;
            }
        }
        if !self.open.is_empty() && !budget.is_spent() {
            let start = self.open.find(from);
            let to = part_before(end, &self.open, start, budget);
            if to.at > start.at {
                records.push(Piece::Copied(self.open.copy(&start, &to)));
            }
        }
        records
    }
}

/// The end of the records that are allowed and before an offset. A record is before it as a whole.
fn part_before(end: Offset, chunk: &Chunk, from: Cursor, budget: &mut LogBudget) -> Cursor {
    let to = if chunk.next_offset() <= end { chunk.end() } else { chunk.find(end) };
    chunk.allowed(from, to, budget)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::CHUNK_BYTES;
    use crate::chunk::budget::Budget;
    use crate::read::Read;

    const NEW: LogSummary = LogSummary {
        id: 1,
        start_offset: 0,
        start_bytes: 0,
        next_offset: 0,
        end_bytes: 0,
        max_time_ms: 0,
    };

    fn log_of(records: impl IntoIterator<Item = Vec<u8>>) -> Log {
        let mut log = Log::new(NEW, 0);
        for record in records {
            log.append(&record, 1, 5, 0, RecordLocation::Memory).unwrap();
        }
        log.high_watermark = log.next_offset();
        log
    }

    fn read(log: &Log, offset: Offset, max_bytes: u64) -> Vec<(Offset, Vec<u8>)> {
        let pieces = log.read(offset, &mut Budget::new(max_bytes, 24).for_log(u64::MAX));
        let records = Read::memory(pieces).fetch().unwrap();
        records.iter().map(|record| (record.offset, record.bytes.to_vec())).collect()
    }

    #[test]
    fn every_record_is_found_at_its_offset_across_chunks() {
        let record = |n: u64| vec![n.to_le_bytes()[0]; 1 + (n % 977) as usize];
        let log = log_of((0..1_000).map(record));
        assert!(log.closed.len() > 3);
        for offset in 0..1_000 {
            assert_eq!(read(&log, offset, 0), [(offset, record(offset))]);
        }
        assert_eq!(read(&log, 0, u64::MAX).len(), 1_000);
        assert_eq!(read(&log, 1_000, u64::MAX), []);
        assert_eq!(read(&log, u64::MAX, u64::MAX), []);
    }

    #[test]
    fn empty_records_are_records() {
        assert_eq!(read(&log_of((0..100_000).map(|_| Vec::new())), 5, u64::MAX).len(), 99_995);
    }

    #[test]
    fn a_record_larger_than_a_chunk_has_a_chunk_of_its_own() {
        let large = vec![7; 3 * CHUNK_BYTES];
        let log = log_of([vec![1], large.clone(), vec![2]]);
        assert_eq!(log.closed.len(), 2);
        assert_eq!(read(&log, 0, u64::MAX), [(0, vec![1]), (1, large), (2, vec![2])]);
    }

    #[test]
    fn what_is_not_stable_is_not_read() {
        let mut log = log_of((0..1_000).map(|_| vec![0; 100]));
        for stable in [0, 1, 327, 999] {
            log.high_watermark = stable;
            assert_eq!(read(&log, 0, u64::MAX).len() as u64, stable);
            assert_eq!(read(&log, stable, u64::MAX), []);
        }
        log.high_watermark = 1_000;
        log.append(&[0], 3, 5, 0, RecordLocation::Memory).unwrap();
        log.high_watermark = 1_002;
        assert_eq!(read(&log, 999, u64::MAX).len(), 1, "a record is stable as a whole");
    }

    #[test]
    fn a_read_inside_a_record_returns_the_whole_record() {
        let mut log = Log::new(NEW, 0);
        assert_eq!(log.append(b"three", 3, 5, 0, RecordLocation::Memory), Some(0));
        assert_eq!(log.append(b"one", 1, 5, 0, RecordLocation::Memory), Some(3));
        log.high_watermark = 4;
        for offset in 0..3 {
            assert_eq!(read(&log, offset, 0), [(0, b"three".to_vec())]);
        }
        assert_eq!(read(&log, 3, 0), [(3, b"one".to_vec())]);
    }

    #[test]
    fn offsets_come_to_an_end() {
        let next_offset = crate::offset::MAX_OFFSET - 1;
        let mut log = Log::new(LogSummary { next_offset, ..NEW }, 0);
        assert_eq!(log.append(b"", 2, 5, 0, RecordLocation::Memory), None);
        assert_eq!(log.append(b"", 1, 5, 0, RecordLocation::Memory), Some(next_offset));
        assert_eq!(log.append(b"", 1, 5, 0, RecordLocation::Memory), None);
    }

    /// Logs whose open chunk goes on, is closed when it is frozen, or grows full behind what is frozen.
    #[test]
    fn what_is_frozen_stays_as_it_is_until_it_is_released() {
        for (before, after) in [(3, 3), (200, 5), (40, 1_000), (3, 0), (0, 3)] {
            let record = |n: u64| vec![n.to_le_bytes()[0]; 100];
            let mut log = log_of((0..before).map(record));
            for n in before..before + after {
                log.append(&record(n), 1, 5, 1, RecordLocation::Memory).unwrap();
            }
            log.high_watermark = log.next_offset();
            let frozen = log.frozen(1);
            let first = frozen.first().map_or(before, |chunk| chunk.first_offset());
            assert_eq!(first, 0);
            assert_eq!(frozen.last().map_or(0, |chunk| chunk.next_offset()), before);
            let summary = log.summary(1);
            assert_eq!((summary.next_offset, summary.end_bytes), (before, 100 * before));
            assert_eq!(read(&log, 0, u64::MAX).len() as u64, before + after);

            log.release_frozen(1);
            assert!(log.frozen(1).is_empty());
            assert_eq!((log.first_in_memory(), log.cold_bytes()), (before, 100 * before));
            let left: Vec<_> = (before..before + after).map(|n| (n, record(n))).collect();
            assert_eq!(read(&log, before, u64::MAX), left);
            assert_eq!(log.append(&[4], 1, 5, 1, RecordLocation::Memory), Some(before + after));
            assert_eq!(log.summary(2).next_offset, before + after + 1);
        }
    }

    #[test]
    fn where_what_is_frozen_ends_stays_known_when_more_than_that_is_cut_off() {
        let mut log = log_of((0..100).map(|_| vec![0; 100]));
        (0..1_000).for_each(|_| _ = log.append(&[1; 100], 1, 5, 1, RecordLocation::Memory));
        log.cut(900, Some(1));
        let summary = log.summary(1);
        assert_eq!(
            (summary.next_offset, summary.start_offset, summary.end_bytes),
            (100, 100, 10_000)
        );
        log.release_frozen(1);
        log.cut(900, None);
        assert!(log.first_in_memory() > 500);
    }

    #[test]
    fn a_log_is_cut_forward_only_and_knows_what_is_left() {
        let mut log = log_of((0..1_000).map(|_| vec![0; 100]));
        log.cut(500, None);
        log.cut(300, None);
        assert_eq!((log.start_offset(), log.size_bytes()), (500, 50_000));
        assert!(log.first_in_memory() > 0);
        assert_eq!(read(&log, 500, u64::MAX).len(), 500);
        log.cut(u64::MAX, None);
        assert_eq!((log.start_offset(), log.size_bytes()), (1_000, 0));
    }
}
