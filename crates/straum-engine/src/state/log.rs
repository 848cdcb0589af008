//! A single log: totals over all of its payloads, and the most recent payloads in memory. Payloads
//! are immutable, and leave memory only once they are in a file or truncated.
//!
//! Some in-memory payloads are **frozen**: they are being written to a file, and their chunks
//! accept no more appends. Freezing is O(1) in the number of logs. The state increments its epoch,
//! and each log notices that on its next append. A log with an older epoch is entirely frozen.

use std::ops::Deref;
use std::sync::Arc;

use crate::chunk::budget::LogBudget;
use crate::chunk::thin_vec::ThinVec;
use crate::chunk::{Chunk, ChunkCursor, PayloadLocation, WalLocation};
use crate::offset::{MAX_OFFSET, Offset};
use crate::read::{ChunkSlice, ColdLogId, Payloads};

/// The minimum size at which a freeze closes the open chunk. A smaller chunk stays open, with its
/// frozen payloads at the front.
const CLOSE_WHEN_FROZEN_BYTES: usize = 8 * 1024;

/// A unique log id. It is never reused.
pub(crate) type LogId = u64;

/// An append-only sequence of payloads.
#[derive(Debug)]
pub(crate) struct Log {
    pub(crate) id: LogId,
    /// Invariant: at most `next_offset()`. Earlier payloads have been truncated.
    start_offset: Offset,
    /// The approximate total size of the payloads before `start_offset`.
    start_bytes: u64,
    /// Invariant: at most `next_offset()`. Earlier payloads are durable.
    pub(crate) high_watermark: Offset,
    /// The number of the last sync that started before the last append. Managed by `logs.rs`.
    pub(crate) last_append_sync: u32,
    /// The maximum timestamp of all payloads, including truncated ones.
    max_time_ms: u64,
    /// Invariant: ordered, contiguous, non-empty, and directly followed by `open`.
    closed: ThinVec<ClosedChunk>,
    open: Chunk,
    frozen: FrozenExtent,
}

/// A chunk that accepts no more appends.
#[derive(Clone, Debug)]
pub(crate) struct ClosedChunk {
    pub(crate) chunk: Arc<Chunk>,
    /// The location of the payload in the WAL segment, if it is large. A large payload is always
    /// alone in its chunk.
    pub(crate) wal_location: Option<WalLocation>,
}

impl Deref for ClosedChunk {
    type Target = Chunk;

    fn deref(&self) -> &Chunk {
        &self.chunk
    }
}

/// The extent of a log's frozen part. It is valid only if `epoch` is the state's current epoch.
#[derive(Clone, Copy, Debug, Default)]
struct FrozenExtent {
    epoch: u32,
    closed_chunks: u32,
    /// The length of the open chunk's frozen part. It ends on a frame boundary.
    open_bytes: u32,
}

/// A log's metadata, without its payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogSummary {
    pub(crate) id: LogId,
    pub(crate) start_offset: Offset,
    pub(crate) start_bytes: u64,
    pub(crate) next_offset: Offset,
    /// The total size of all payloads, including truncated ones.
    pub(crate) end_bytes: u64,
    pub(crate) max_time_ms: u64,
}

impl Log {
    /// Creates a log that has no payloads in memory.
    pub(crate) fn new(summary: LogSummary, epoch: u32) -> Self {
        let LogSummary { id, start_offset, start_bytes, next_offset, end_bytes, max_time_ms } =
            summary;
        debug_assert!(start_offset <= next_offset && start_bytes <= end_bytes);
        Self {
            id,
            start_offset,
            start_bytes,
            high_watermark: next_offset,
            last_append_sync: 0,
            max_time_ms,
            closed: ThinVec::default(),
            open: Chunk::new(next_offset, end_bytes),
            frozen: FrozenExtent { epoch, ..FrozenExtent::default() },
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

    /// Returns the approximate size of the retained payloads.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.end_bytes().saturating_sub(self.start_bytes)
    }

    pub(crate) fn max_time_ms(&self) -> u64 {
        self.max_time_ms
    }

    /// Returns the timestamp of the last payload of a log whose timestamps ascend, or else an upper
    /// bound. During recovery, [`max_time_ms`](Self::max_time_ms) may already include payloads that
    /// have yet to be replayed.
    pub(crate) fn last_time_ms(&self) -> u64 {
        match self.open.max_time_ms() {
            0 => self.max_time_ms, // The chunk is empty, or has only a repair's placeholders.
            time_ms => time_ms,
        }
    }

    /// Appends a payload of at most [`crate::command::MAX_PAYLOAD_BYTES`] and returns its offset,
    /// or `None` if the log has run out of offsets. A payload with a WAL location gets its own
    /// chunk.
    pub(crate) fn append(
        &mut self,
        payload: &[u8],
        count: u32,
        time_ms: u64,
        epoch: u32,
        location: PayloadLocation,
    ) -> Option<Offset> {
        let offset = self.next_offset();
        offset.checked_add(count.into()).filter(|next| *next <= MAX_OFFSET)?;
        if self.frozen.epoch != epoch {
            self.freeze_for_epoch(epoch);
        }

        let encoded_ref;
        let (payload, wal_location, object_size) = match location {
            PayloadLocation::Memory => (payload, None, None),
            PayloadLocation::Wal(location) => (payload, Some(location), None),
            PayloadLocation::WalOnly(wal_ref) => {
                encoded_ref = wal_ref.encode();
                (&encoded_ref[..], Some(wal_ref.location), u32::try_from(payload.len()).ok())
            }
            PayloadLocation::Object(size_bytes) => (payload, None, Some(size_bytes)),
        };

        if wal_location.is_some()
            || !self.open.can_fit(payload.len(), count)
            || object_size.is_some_and(|size_bytes| !self.open.can_fit_object_ref(size_bytes))
        {
            self.close_open_chunk(None);
        }
        self.open.push(payload, object_size, count, time_ms);
        if wal_location.is_some() {
            self.close_open_chunk(wal_location);
        }
        self.max_time_ms = self.max_time_ms.max(time_ms);
        Some(offset)
    }

    /// Starts a new epoch, which freezes all in-memory payloads.
    #[expect(clippy::cast_possible_truncation, reason = "in-memory data is far below 4 GiB")]
    fn freeze_for_epoch(&mut self, epoch: u32) {
        if self.open.frames().len() >= CLOSE_WHEN_FROZEN_BYTES {
            self.close_open_chunk(None);
        }
        let closed_chunks = self.closed.len() as u32;
        let open_bytes = self.open.frames().len() as u32;
        self.frozen = FrozenExtent { epoch, closed_chunks, open_bytes };
    }

    /// Closes the open chunk, splitting its frozen part off into a separate chunk.
    fn close_open_chunk(&mut self, wal_location: Option<WalLocation>) {
        let next = Chunk::new(self.next_offset(), self.open.log_byte_range().end);
        let mut full = std::mem::replace(&mut self.open, next);
        if self.frozen.open_bytes > 0 {
            let boundary = full.cursor_at_byte(self.frozen.open_bytes);
            let frozen = Arc::new(full.copy_to_chunk(full.start_cursor(), boundary));
            self.closed.push(ClosedChunk { chunk: frozen, wal_location: None });
            full.truncate_before(boundary);
            self.frozen.closed_chunks += 1;
            self.frozen.open_bytes = 0;
        }
        if !full.is_empty() {
            full.shrink();
            self.closed.push(ClosedChunk { chunk: Arc::new(full), wal_location });
        }
        debug_assert!(self.closed.last().is_none_or(|last| {
            !last.is_empty() && last.next_offset() == self.open.first_offset()
        }));
    }

    /// Returns the extent of the frozen part, given the state's current epoch.
    #[expect(clippy::cast_possible_truncation, reason = "in-memory data is far below 4 GiB")]
    fn frozen_extent(&self, epoch: u32) -> FrozenExtent {
        if self.frozen.epoch == epoch {
            return self.frozen;
        }
        // Nothing has been appended since the freeze, so everything in memory is frozen.
        let closed_chunks = self.closed.len() as u32;
        FrozenExtent { epoch, closed_chunks, open_bytes: self.open.end_cursor().pos }
    }

    pub(crate) fn frozen_chunks(&self, epoch: u32) -> Vec<ClosedChunk> {
        let FrozenExtent { closed_chunks, open_bytes, .. } = self.frozen_extent(epoch);
        let mut chunks = self.closed[..closed_chunks as usize].to_vec();
        if open_bytes > 0 {
            let boundary = self.open.cursor_at_byte(open_bytes);
            let chunk = Arc::new(self.open.copy_to_chunk(self.open.start_cursor(), boundary));
            chunks.push(ClosedChunk { chunk, wal_location: None });
        }
        chunks
    }

    /// Returns the log's metadata as of the end of the frozen part.
    pub(crate) fn frozen_summary(&self, epoch: u32) -> LogSummary {
        let FrozenExtent { closed_chunks, open_bytes, .. } = self.frozen_extent(epoch);
        let (next_offset, end_bytes) = if open_bytes > 0 {
            let boundary = self.open.cursor_at_byte(open_bytes);
            let next_offset = self.open.first_offset() + u64::from(boundary.offsets);
            (next_offset, self.open.log_bytes_before(&boundary))
        } else if let Some(next) = self.closed.get(closed_chunks as usize) {
            (next.first_offset(), next.log_byte_range().start)
        } else {
            (self.open.first_offset(), self.open.log_byte_range().start)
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

    /// Evicts the frozen payloads from memory, once they can be read from a file.
    pub(crate) fn release_frozen(&mut self, epoch: u32) {
        let FrozenExtent { closed_chunks, open_bytes, .. } = self.frozen_extent(epoch);
        self.closed.remove_first(closed_chunks as usize);
        self.open.truncate_before(self.open.cursor_at_byte(open_bytes));
        self.frozen = FrozenExtent { epoch, closed_chunks: 0, open_bytes: 0 };
    }

    /// Advances the start offset, at most to the next offset, and evicts the chunks before it.
    /// While frozen payloads are being written, unfrozen chunks are retained so that the end of the
    /// frozen part stays known.
    pub(crate) fn truncate(&mut self, before: Offset, flushing_epoch: Option<u32>) {
        let start = before.clamp(self.start_offset, self.next_offset());
        self.start_bytes = self.bytes_before(start);
        self.start_offset = start;

        let max_evictable = flushing_epoch
            .map_or(self.closed.len(), |epoch| self.frozen_extent(epoch).closed_chunks as usize);
        let evicted =
            self.closed[..max_evictable].partition_point(|chunk| chunk.next_offset() <= start);
        self.closed.remove_first(evicted);
        let evicted = u32::try_from(evicted).unwrap_or(u32::MAX);
        self.frozen.closed_chunks = self.frozen.closed_chunks.saturating_sub(evicted);
    }

    /// Like [`truncate`](Self::truncate), for offsets that probably hold no data. If `before` is
    /// not in memory, the size of the log is left unchanged instead of being estimated.
    pub(crate) fn truncate_gap(&mut self, before: Offset, flushing_epoch: Option<u32>) {
        let start_bytes = self.start_bytes;
        let is_estimate = before < self.first_offset_in_memory();
        self.truncate(before, flushing_epoch);
        if is_estimate {
            self.start_bytes = start_bytes;
        }
    }

    /// Returns the total size of all payloads, including truncated ones.
    pub(crate) fn end_bytes(&self) -> u64 {
        self.open.log_byte_range().end
    }

    /// Returns the total size of the payloads before `offset`. It is an estimate if the offset is
    /// not in memory.
    pub(crate) fn bytes_before(&self, offset: Offset) -> u64 {
        let first = self.first_offset_in_memory();
        if offset < first {
            let interpolated_bytes = u128::from(self.cold_bytes().saturating_sub(self.start_bytes))
                * u128::from(offset - self.start_offset)
                / u128::from(first - self.start_offset);
            return self.start_bytes + u64::try_from(interpolated_bytes).unwrap_or(0);
        }
        match self.chunk_index(offset) {
            Some(index) if index < self.closed.len() => {
                let chunk = &self.closed[index];
                chunk.log_bytes_before(&chunk.seek(offset))
            }
            Some(_) => self.open.log_bytes_before(&self.open.seek(offset)),
            None => self.open.log_byte_range().end,
        }
    }

    /// Returns the size of the retained payloads between two offsets.
    pub(crate) fn bytes_between(&self, from: Offset, to: Offset) -> u64 {
        let bytes_before = |offset| self.bytes_before(self.start_offset.max(offset));
        bytes_before(to).saturating_sub(bytes_before(from))
    }

    /// Returns the chunks in memory, in order. The last one may be empty.
    pub(crate) fn chunks_in_memory(&self) -> impl Iterator<Item = &Chunk> {
        self.closed.iter().map(|closed| &*closed.chunk).chain([&self.open])
    }

    /// Returns the first offset in memory, or the next offset if nothing is in memory.
    pub(crate) fn first_offset_in_memory(&self) -> Offset {
        self.closed.first().map_or(self.open.first_offset(), |chunk| chunk.first_offset())
    }

    /// Returns the index of the chunk that contains an in-memory offset, counting the open chunk
    /// last. Returns `None` at or beyond the next offset.
    fn chunk_index(&self, offset: Offset) -> Option<usize> {
        if offset >= self.next_offset() {
            return None;
        }
        if offset >= self.open.first_offset() {
            return Some(self.closed.len()); // Fast path: most reads are at the tail.
        }
        Some(self.closed.partition_point(|chunk| chunk.next_offset() <= offset))
    }

    /// Returns the identifiers by which cold storage looks up this log.
    pub(crate) fn cold_log_id(&self, slot: u32) -> ColdLogId {
        ColdLogId { slot, id: self.id, start_offset: self.start_offset }
    }

    /// Returns the total size of the payloads that are not in memory. It includes truncated
    /// payloads, because their portion of the total is only an estimate.
    pub(crate) fn cold_bytes(&self) -> u64 {
        self.closed.first().map_or(&self.open, |closed| &closed.chunk).log_byte_range().start
    }

    /// Reads from the payload that contains offset `from` up to the high watermark, as far as the
    /// budget allows. `from` must be in memory.
    pub(crate) fn read(&self, from: Offset, budget: &mut LogBudget) -> Payloads {
        self.read_before(self.high_watermark, from, budget)
    }

    /// Like [`read`](Self::read), but stops at `end`, which must not exceed the high watermark.
    pub(crate) fn read_before(
        &self,
        end: Offset,
        from: Offset,
        budget: &mut LogBudget,
    ) -> Payloads {
        debug_assert!(end <= self.high_watermark, "only durable payloads may be read");
        let mut payloads = Payloads::default();
        let Some(first) = self.chunk_index(from) else { return payloads };
        for ClosedChunk { chunk, .. } in &self.closed[first..] {
            let start = chunk.seek(from);
            let to = read_end_cursor(end, chunk, start, budget);
            if to.pos > start.pos {
                payloads.push(ChunkSlice::Shared { chunk: Arc::clone(chunk), from: start, to });
            }
            if to != chunk.end_cursor() || budget.is_exhausted() {
                return payloads;
            }
        }
        if !self.open.is_empty() && !budget.is_exhausted() {
            let start = self.open.seek(from);
            let to = read_end_cursor(end, &self.open, start, budget);
            if to.pos > start.pos {
                payloads.push(ChunkSlice::Copied(self.open.copy_frames(&start, &to)));
            }
        }
        payloads
    }
}

/// Returns the cursor after the last payload that fits the budget and lies entirely before offset
/// `end`.
fn read_end_cursor(
    end: Offset,
    chunk: &Chunk,
    from: ChunkCursor,
    budget: &mut LogBudget,
) -> ChunkCursor {
    let to = if chunk.next_offset() <= end { chunk.end_cursor() } else { chunk.seek(end) };
    chunk.advance_within_budget(from, to, budget)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::MAX_CHUNK_BYTES;
    use crate::chunk::budget::ReadBudget;
    use crate::read::ReadPlan;

    const EMPTY_SUMMARY: LogSummary = LogSummary {
        id: 1,
        start_offset: 0,
        start_bytes: 0,
        next_offset: 0,
        end_bytes: 0,
        max_time_ms: 0,
    };

    fn log_with(payloads: impl IntoIterator<Item = Vec<u8>>) -> Log {
        let mut log = Log::new(EMPTY_SUMMARY, 0);
        for payload in payloads {
            log.append(&payload, 1, 5, 0, PayloadLocation::Memory).unwrap();
        }
        log.high_watermark = log.next_offset();
        log
    }

    fn read(log: &Log, offset: Offset, max_bytes: u64) -> Vec<(Offset, Vec<u8>)> {
        let slices = log.read(offset, &mut ReadBudget::new(max_bytes, 24).for_log(u64::MAX));
        let payloads = ReadPlan::from_memory(slices).fetch().unwrap();
        payloads.iter().map(|payload| (payload.offset, payload.bytes.to_vec())).collect()
    }

    #[test]
    fn read_finds_every_offset_across_chunks() {
        let payload = |n: u64| vec![n.to_le_bytes()[0]; 1 + (n % 977) as usize];
        let log = log_with((0..1_000).map(payload));
        assert!(log.closed.len() > 3);
        for offset in 0..1_000 {
            assert_eq!(read(&log, offset, 0), [(offset, payload(offset))]);
        }
        assert_eq!(read(&log, 0, u64::MAX).len(), 1_000);
        assert_eq!(read(&log, 1_000, u64::MAX), []);
        assert_eq!(read(&log, u64::MAX, u64::MAX), []);
    }

    #[test]
    fn inline_payload_does_not_overflow_the_byte_count_of_a_chunk_of_pointers() {
        let mut log = Log::new(EMPTY_SUMMARY, 0);
        for _ in 0..255 {
            log.append(b"pointer", 1, 5, 0, PayloadLocation::Object(u32::MAX / 255)).unwrap();
        }
        log.append(b"inline", 1, 5, 0, PayloadLocation::Memory).unwrap();
        assert_eq!(log.end_bytes(), u64::from(u32::MAX) + 6);
    }

    #[test]
    fn empty_payloads_occupy_offsets() {
        assert_eq!(read(&log_with((0..100_000).map(|_| Vec::new())), 5, u64::MAX).len(), 99_995);
    }

    #[test]
    fn oversized_payload_gets_its_own_chunk() {
        let large = vec![7; 3 * MAX_CHUNK_BYTES];
        let log = log_with([vec![1], large.clone(), vec![2]]);
        assert_eq!(log.closed.len(), 2);
        assert_eq!(read(&log, 0, u64::MAX), [(0, vec![1]), (1, large), (2, vec![2])]);
    }

    #[test]
    fn read_stops_at_high_watermark() {
        let mut log = log_with((0..1_000).map(|_| vec![0; 100]));
        for high_watermark in [0, 1, 327, 999] {
            log.high_watermark = high_watermark;
            assert_eq!(read(&log, 0, u64::MAX).len() as u64, high_watermark);
            assert_eq!(read(&log, high_watermark, u64::MAX), []);
        }
        log.high_watermark = 1_000;
        log.append(&[0], 3, 5, 0, PayloadLocation::Memory).unwrap();
        log.high_watermark = 1_002;
        assert_eq!(
            read(&log, 999, u64::MAX).len(),
            1,
            "a payload that straddles the high watermark is not readable"
        );
    }

    #[test]
    fn read_inside_payload_returns_whole_payload() {
        let mut log = Log::new(EMPTY_SUMMARY, 0);
        assert_eq!(log.append(b"three", 3, 5, 0, PayloadLocation::Memory), Some(0));
        assert_eq!(log.append(b"one", 1, 5, 0, PayloadLocation::Memory), Some(3));
        log.high_watermark = 4;
        for offset in 0..3 {
            assert_eq!(read(&log, offset, 0), [(0, b"three".to_vec())]);
        }
        assert_eq!(read(&log, 3, 0), [(3, b"one".to_vec())]);
    }

    #[test]
    fn append_fails_when_offsets_are_exhausted() {
        let next_offset = MAX_OFFSET - 1;
        let mut log = Log::new(LogSummary { next_offset, ..EMPTY_SUMMARY }, 0);
        assert_eq!(log.append(b"", 2, 5, 0, PayloadLocation::Memory), None);
        assert_eq!(log.append(b"", 1, 5, 0, PayloadLocation::Memory), Some(next_offset));
        assert_eq!(log.append(b"", 1, 5, 0, PayloadLocation::Memory), None);
    }

    /// Covers an open chunk that stays open, one that the freeze closes, and one that fills up
    /// after the freeze.
    #[test]
    fn frozen_payloads_are_unchanged_until_released() {
        for (before, after) in [(3, 3), (200, 5), (40, 1_000), (3, 0), (0, 3)] {
            let payload = |n: u64| vec![n.to_le_bytes()[0]; 100];
            let mut log = log_with((0..before).map(payload));
            for n in before..before + after {
                log.append(&payload(n), 1, 5, 1, PayloadLocation::Memory).unwrap();
            }
            log.high_watermark = log.next_offset();
            let frozen = log.frozen_chunks(1);
            let first = frozen.first().map_or(before, |chunk| chunk.first_offset());
            assert_eq!(first, 0);
            assert_eq!(frozen.last().map_or(0, |chunk| chunk.next_offset()), before);
            let summary = log.frozen_summary(1);
            assert_eq!((summary.next_offset, summary.end_bytes), (before, 100 * before));
            assert_eq!(read(&log, 0, u64::MAX).len() as u64, before + after);

            log.release_frozen(1);
            assert!(log.frozen_chunks(1).is_empty());
            assert_eq!((log.first_offset_in_memory(), log.cold_bytes()), (before, 100 * before));
            let remaining: Vec<_> = (before..before + after).map(|n| (n, payload(n))).collect();
            assert_eq!(read(&log, before, u64::MAX), remaining);
            assert_eq!(log.append(&[4], 1, 5, 1, PayloadLocation::Memory), Some(before + after));
            assert_eq!(log.frozen_summary(2).next_offset, before + after + 1);
        }
    }

    #[test]
    fn truncation_past_frozen_part_preserves_its_end() {
        let mut log = log_with((0..100).map(|_| vec![0; 100]));
        (0..1_000).for_each(|_| _ = log.append(&[1; 100], 1, 5, 1, PayloadLocation::Memory));
        log.truncate(900, Some(1));
        let summary = log.frozen_summary(1);
        assert_eq!(
            (summary.next_offset, summary.start_offset, summary.end_bytes),
            (100, 100, 10_000)
        );
        log.release_frozen(1);
        log.truncate(900, None);
        assert!(log.first_offset_in_memory() > 500);
    }

    #[test]
    fn truncate_only_advances_and_updates_size() {
        let mut log = log_with((0..1_000).map(|_| vec![0; 100]));
        log.truncate(500, None);
        log.truncate(300, None);
        assert_eq!((log.start_offset(), log.size_bytes()), (500, 50_000));
        assert!(log.first_offset_in_memory() > 0);
        assert_eq!(read(&log, 500, u64::MAX).len(), 500);
        log.truncate(u64::MAX, None);
        assert_eq!((log.start_offset(), log.size_bytes()), (1_000, 0));
    }
}
