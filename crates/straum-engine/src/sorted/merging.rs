//! Merges adjacent sorted segments into one, omitting truncated payloads and deleted logs. The
//! merge is incremental, so that it never blocks the caller for long.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::file::{LogInSegment, NamedRow, Rows, SegmentReader, SortedSegment};
use super::format::{SortedHeader, SortedTrailer};
use super::writer::{SegmentTotals, SegmentWriter};
use crate::chunk::Chunk;
use crate::errors::ReadError;
use crate::files::{Directory, ReadFile};
use crate::offset::Offset;
use crate::state::State;
use crate::state::log::Log;

/// Where a log's retained payloads start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogStart {
    pub(crate) offset: Offset,
    /// The total size of the payloads before `offset`.
    pub(crate) bytes: u64,
}

impl LogStart {
    pub(crate) fn of(log: &Log) -> Self {
        Self { offset: log.start_offset(), bytes: log.start_bytes() }
    }
}

/// A function that maps a log's slot and id to its start, or to `None` if the log has been deleted.
pub(crate) type LogStartLookup<'a> = dyn Fn(u32, u64) -> Option<LogStart> + 'a;

pub(crate) fn log_start_lookup(state: &State) -> impl Fn(u32, u64) -> Option<LogStart> {
    |slot, id| {
        let (_, log) = state.logs.get_by_slot(slot).filter(|(_, log)| log.id == id)?;
        Some(LogStart::of(log))
    }
}

/// A function that receives the index of a source segment, the number of a row block and the error
/// from reading it. It returns the rows to use instead, or the error.
pub(crate) type RowFallback<'a> = dyn FnMut(usize, u32, ReadError) -> Result<Rows, ReadError> + 'a;

/// A segment that is being merged.
#[derive(Debug)]
struct MergeSource<T> {
    sorted: SortedSegment,
    /// The file's [display name](Directory::display_name).
    name: String,
    /// `None` if the file is missing.
    reader: Option<SegmentReader<T>>,
}

impl<T> MergeSource<T> {
    fn reader(&self) -> Result<&SegmentReader<T>, ReadError> {
        self.reader.as_ref().ok_or_else(|| ReadError::missing(self.name.clone()))
    }
}

#[derive(Debug)]
pub(crate) struct SegmentMerge<T> {
    sources: Vec<MergeSource<T>>,
    pub(crate) header: SortedHeader,
    pub(crate) generation: u32,
    /// The next row block.
    block: u32,
    /// The logs of the previous row block that remain to be written.
    logs: VecDeque<MergedLog>,
}

/// A log that is being merged, with the locations of its payloads in the source segments.
#[derive(Debug)]
struct MergedLog {
    slot: u32,
    name: String,
    /// Oldest first.
    parts: VecDeque<LogPart>,
    is_started: bool,
    /// The next offset to write.
    from: u64,
    /// The references before `from` that have not been written yet.
    open: Option<Chunk>,
}

/// A log's row in one source segment.
#[derive(Debug)]
struct LogPart {
    /// The index of the source segment.
    source: usize,
    row: LogInSegment,
}

/// A byte position in one of the source segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SourcePosition {
    /// The index of the source segment.
    pub(crate) source: usize,
    pub(crate) pos: u64,
}

impl<T: ReadFile> SegmentMerge<T> {
    pub(crate) fn new(
        files: &impl Directory<File = T>,
        segments: &[Arc<SortedSegment>],
    ) -> Result<Self, ReadError> {
        let open = |sorted: &Arc<SortedSegment>| match sorted.open(files) {
            Err(error) if !error.is_deleted() => Err(error),
            reader => Ok(MergeSource {
                sorted: **sorted,
                name: files.display_name(&sorted.name()),
                reader: reader.ok(),
            }),
        };
        let sources: Vec<_> = segments.iter().map(open).collect::<Result<_, _>>()?;
        let header = segments.first().map(|sorted| SortedHeader {
            retained_wal_bytes: 0,
            base: None,
            ..sorted.header
        });
        let generations = segments.iter().map(|sorted| sorted.trailer.generation);
        let generation = generations.max().unwrap_or(0) + 1;
        let Some(header) = header else {
            let error = io::Error::other("there are no segments to merge");
            return Err(ReadError::Io { file: String::new(), error });
        };
        Ok(Self { sources, header, generation, block: 0, logs: VecDeque::new() })
    }

    /// Writes the next part of the output, replacing each chunk with the chunks that `transform`
    /// returns. At the end, writes the trailer and returns it.
    pub(crate) fn write_next_with<W>(
        &mut self,
        starts: &LogStartLookup<'_>,
        writer: &mut SegmentWriter<W>,
        transform: &mut dyn FnMut(Chunk) -> Vec<Chunk>,
    ) -> Result<Option<SortedTrailer>, ReadError> {
        self.write_next_or_infer(starts, writer, transform, &mut |_, _, error| Err(error))
    }

    /// Like [`write_next_with`](Self::write_next_with), but asks `fallback` for the row blocks that
    /// are corrupt.
    pub(crate) fn write_next_or_infer<W>(
        &mut self,
        starts: &LogStartLookup<'_>,
        writer: &mut SegmentWriter<W>,
        transform: &mut dyn FnMut(Chunk) -> Vec<Chunk>,
        fallback: &mut RowFallback<'_>,
    ) -> Result<Option<SortedTrailer>, ReadError> {
        if self.write_log(starts, writer, transform)? || self.load_next_block(starts, fallback)? {
            return Ok(None);
        }
        Ok(Some(self.finish(writer)))
    }

    /// Returns the slot of the log whose chunks are read next.
    pub(crate) fn next_slot(&self) -> Option<u32> {
        self.logs.front().map(|log| log.slot)
    }

    /// Returns roughly where the next read starts. Each source is read front to back.
    pub(crate) fn next_read(&self) -> Option<SourcePosition> {
        let log = self.logs.front()?;
        let LogPart { source, row } = log.parts.front()?;
        Some(SourcePosition {
            source: *source,
            pos: row.byte_range.start + row.bytes_before(log.from),
        })
    }

    /// Writes the next part of the current log. Returns `false` if there is no current log.
    fn write_log<W>(
        &mut self,
        starts: &LogStartLookup<'_>,
        writer: &mut SegmentWriter<W>,
        transform: &mut dyn FnMut(Chunk) -> Vec<Chunk>,
    ) -> Result<bool, ReadError> {
        let Some(log) = self.logs.front_mut() else { return Ok(false) };
        if !log.is_started {
            log.is_started = true;
            log.begin_log(starts, writer);
        }
        if let Some(LogPart { source, row }) = log.parts.front() {
            let source = self.sources[*source].reader()?;
            let chunks = source.read_chunks(row, log.from, 1)?;
            let next = chunks.last().map(Chunk::next_offset);
            let trim = |chunk: Chunk| match chunk.seek(log.from) {
                from if from.pos == 0 => chunk,
                from => chunk.copy_to_chunk(from, chunk.end_cursor()),
            };
            let live = chunks.into_iter().filter(|chunk| chunk.next_offset() > log.from);
            for chunk in live.map(trim).flat_map(transform) {
                write_coalesced(&chunk, &mut log.open, writer);
            }
            match next {
                Some(next) if log.from < next && next < row.summary.next_offset => {
                    log.from = next;
                }
                next => {
                    log.from = log.from.max(next.unwrap_or(0));
                    log.parts.pop_front();
                }
            }
        }
        if log.parts.is_empty() {
            if let Some(last) = &log.open {
                writer.push_chunk(last, None);
            }
            writer.end_log();
            self.logs.pop_front();
        }
        Ok(true)
    }

    /// Loads the logs of the next row block. Returns `false` if there are no more blocks.
    fn load_next_block(
        &mut self,
        starts: &LogStartLookup<'_>,
        fallback: &mut RowFallback<'_>,
    ) -> Result<bool, ReadError> {
        let Some(last) = self.sources.len().checked_sub(1) else { return Ok(false) };
        if self.block >= self.sources[last].sorted.trailer.block_count() {
            return Ok(false);
        }
        let mut read_rows = |index: usize| {
            let rows = self.sources[index].reader().and_then(|reader| reader.read_rows(self.block));
            match rows {
                Err(error) if error.is_corruption() => fallback(index, self.block, error),
                rows => rows,
            }
        };

        // A log that the newest source lacks was deleted before that source was written.
        let mut logs: VecDeque<MergedLog> = VecDeque::new();
        for NamedRow { name, slot, log: row } in read_rows(last)? {
            let Some(start) = starts(slot, row.summary.id) else { continue };
            let parts = VecDeque::from([LogPart { source: last, row }]);
            logs.push_back(MergedLog {
                slot,
                name,
                parts,
                is_started: false,
                from: start.offset,
                open: None,
            });
        }
        for source in (0..last).rev() {
            for NamedRow { slot, log: row, .. } in read_rows(source)? {
                let is_same_log =
                    |log: &&mut MergedLog| log.slot == slot && log.id() == row.summary.id;
                if let Some(log) = logs.iter_mut().find(is_same_log) {
                    log.parts.push_front(LogPart { source, row });
                }
            }
        }
        self.block += 1;
        self.logs = logs;
        Ok(true)
    }

    fn finish<W>(&self, writer: &mut SegmentWriter<W>) -> SortedTrailer {
        let trailers = self.sources.iter().map(|source| source.sorted.trailer);
        let newest_time_ms = trailers.clone().map(|trailer| trailer.newest_time_ms).max();
        let last = trailers.last();
        let slot_count = last.map_or(0, |last| last.slot_count);
        writer.end_log_section(slot_count);
        writer.finish(SegmentTotals {
            end_position: last.map_or(0, |last| last.end_position),
            newest_time_ms: newest_time_ms.unwrap_or(0),
            next_log_id: last.map_or(0, |last| last.next_log_id),
            last_version: last.map_or(0, |last| last.last_version),
            last_checksum: last.map_or(0, |last| last.last_checksum),
            is_incomplete: false,
            slot_count,
        })
    }
}

/// Writes a chunk. References are first collected in `open`, because a chunk's header and row are
/// larger than the few references that a source may have of a log.
fn write_coalesced<W>(chunk: &Chunk, open: &mut Option<Chunk>, writer: &mut SegmentWriter<W>) {
    let is_continued = |open: &Chunk| {
        chunk.is_mostly_external()
            && open.next_offset() == chunk.first_offset()
            && open.log_byte_range().end == chunk.log_byte_range().start
    };
    if let Some(ended) = open.take_if(|open| !is_continued(open)) {
        writer.push_chunk(&ended, None);
    }
    if !chunk.is_mostly_external() {
        return writer.push_chunk(chunk, None);
    }
    let open =
        open.get_or_insert_with(|| Chunk::new(chunk.first_offset(), chunk.log_byte_range().start));
    let mut payloads = chunk.payloads(&chunk.start_cursor(), &chunk.end_cursor());
    while let Some(framed) = payloads.next_framed() {
        if let Some(full) = open.push_or_roll(&framed) {
            writer.push_chunk(&full, None);
        }
    }
}

impl MergedLog {
    fn id(&self) -> u64 {
        self.parts.back().map_or(0, |part| part.row.summary.id)
    }

    fn begin_log<W>(&mut self, starts: &LogStartLookup<'_>, writer: &mut SegmentWriter<W>) {
        let (Some(first), Some(last)) = (self.parts.front(), self.parts.back()) else {
            return;
        };
        let mut summary = last.row.summary;
        if let Some(start) = starts(self.slot, summary.id) {
            summary.start_offset = start.offset.min(summary.next_offset);
            summary.start_bytes = start.bytes.min(summary.end_bytes);
            // The log may have been truncated since its row block was loaded.
            self.from = self.from.max(start.offset);
        }
        let offset_count = summary.next_offset - first.row.first_offset.max(summary.start_offset);
        writer.begin_log(self.slot, &self.name, summary, offset_count);
        // Dead parts are not read, because they may be corrupt.
        self.parts.retain(|LogPart { row, .. }| {
            row.chunk_count > 0 && row.summary.next_offset > self.from
        });
    }
}
