//! Merges adjacent sorted segments into one, without records that were cut off and logs that were dropped. It works a
//! piece at a time, so that nobody has to wait for all of it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::file::{LogInSegment, SegmentReader, SortedSegment};
use super::format::{Header, Trailer};
use super::writer::{SegmentTotals, SegmentWriter};
use crate::chunk::Chunk;
use crate::errors::ReadError;
use crate::files::{Folder, ReadFile};
use crate::offset::Offset;
use crate::state::State;

/// Returns the start offset of the log with a slot and an id, and the size of all records before it in bytes. None if
/// there is no such log any more.
pub(crate) type LogStarts<'a> = dyn Fn(u32, u64) -> Option<(Offset, u64)> + 'a;

pub(crate) fn starts(state: &State) -> impl Fn(u32, u64) -> Option<(Offset, u64)> {
    |slot, id| {
        let (_, log) = state.logs.at(slot).filter(|(_, log)| log.id == id)?;
        Some((log.start_offset(), log.start_bytes()))
    }
}

#[derive(Debug)]
pub(crate) struct SegmentMerge<T> {
    sources: Vec<SegmentReader<T>>,
    pub(crate) header: Header,
    pub(crate) generation: u32,
    /// The next block of rows.
    block: u32,
    /// The logs of the block before that are still to be written.
    logs: VecDeque<MergedLog>,
}

/// A log, with the places of its records in the sources.
#[derive(Debug)]
struct MergedLog {
    slot: u32,
    key: String,
    parts: VecDeque<(usize, LogInSegment)>,
    is_begun: bool,
    /// The first offset that is still to be written.
    from: u64,
}

impl<T: ReadFile> SegmentMerge<T> {
    pub(crate) fn begin(
        folder: &impl Folder<File = T>,
        segments: &[Arc<SortedSegment>],
    ) -> Result<Self, ReadError> {
        let sources: Vec<_> =
            segments.iter().map(|sorted| sorted.open(folder)).collect::<Result<_, _>>()?;
        let header =
            segments.first().map(|sorted| Header { kept_bytes: 0, base: None, ..sorted.header });
        let generations = segments.iter().map(|sorted| sorted.trailer.generation);
        let generation = generations.max().unwrap_or(0) + 1;
        let Some(header) = header else {
            let error = io::Error::other("a run without segments");
            return Err(ReadError::Io { file: String::new(), error });
        };
        Ok(Self { sources, header, generation, block: 0, logs: VecDeque::new() })
    }

    /// Writes some more. At the end, writes the trailer and returns it.
    pub(crate) fn put_next<W>(
        &mut self,
        starts: &LogStarts<'_>,
        writer: &mut SegmentWriter<W>,
    ) -> Result<Option<Trailer>, ReadError> {
        self.put_next_as(starts, writer, &mut |chunk| vec![chunk])
    }

    /// Writes some more, like [`put_next`](Self::put_next), with the chunks that `change` makes of each chunk.
    pub(crate) fn put_next_as<W>(
        &mut self,
        starts: &LogStarts<'_>,
        writer: &mut SegmentWriter<W>,
        change: &mut dyn FnMut(Chunk) -> Vec<Chunk>,
    ) -> Result<Option<Trailer>, ReadError> {
        if self.write_log(starts, writer, change)? || self.next_block(starts)? {
            return Ok(None);
        }
        Ok(Some(self.finish(writer)))
    }

    /// Writes some more of the current log. False if there is none.
    fn write_log<W>(
        &mut self,
        starts: &LogStarts<'_>,
        writer: &mut SegmentWriter<W>,
        change: &mut dyn FnMut(Chunk) -> Vec<Chunk>,
    ) -> Result<bool, ReadError> {
        let Some(log) = self.logs.front_mut() else { return Ok(false) };
        if !log.is_begun {
            log.is_begun = true;
            log.begin(starts, writer);
        }
        if let Some((source, located)) = log.parts.front() {
            let source = &self.sources[*source];
            let chunks = source.chunks(located, log.from, 1)?;
            let next = chunks.last().map(Chunk::next_offset);
            let left = |chunk: Chunk| match chunk.find(log.from) {
                from if from.at == 0 => chunk,
                from => chunk.cut_out(from, chunk.end()),
            };
            let wanted = chunks.into_iter().filter(|chunk| chunk.next_offset() > log.from);
            wanted.map(left).flat_map(change).for_each(|chunk| writer.push_chunk(&chunk, None));
            match next {
                Some(next) if log.from < next && next < located.summary.next_offset => {
                    log.from = next;
                }
                next => {
                    log.from = log.from.max(next.unwrap_or(0));
                    log.parts.pop_front();
                }
            }
        }
        if log.parts.is_empty() {
            writer.end_log();
            self.logs.pop_front();
        }
        Ok(true)
    }

    /// Finds the logs of the next block. False if there is none.
    fn next_block(&mut self, starts: &LogStarts<'_>) -> Result<bool, ReadError> {
        let Some(last) = self.sources.len().checked_sub(1) else { return Ok(false) };
        let mut logs: VecDeque<MergedLog> = VecDeque::new();
        let Some(block) = self.sources[last].block(self.block)? else { return Ok(false) };
        for (key, slot, located) in self.sources[last].rows(&block)? {
            let Some((from, _)) = starts(slot, located.summary.id) else { continue };
            let parts = VecDeque::from([(last, located)]);
            logs.push_back(MergedLog { slot, key, parts, is_begun: false, from });
        }
        for source in (0..last).rev() {
            let Some(block) = self.sources[source].block(self.block)? else { continue };
            let rows = self.sources[source].rows(&block)?;
            for (_, slot, located) in rows {
                let same =
                    |log: &&mut MergedLog| log.slot == slot && log.id() == located.summary.id;
                if let Some(log) = logs.iter_mut().find(same) {
                    log.parts.push_front((source, located));
                }
            }
        }
        self.block += 1;
        self.logs = logs;
        Ok(true)
    }

    fn finish<W>(&self, writer: &mut SegmentWriter<W>) -> Trailer {
        let trailers = self.sources.iter().map(|source| source.sorted.trailer);
        let newest_time_ms = trailers.clone().map(|trailer| trailer.newest_time_ms).max();
        let last = trailers.last();
        let slots = last.map_or(0, |last| last.slots);
        writer.end_logs(slots);
        writer.finish(SegmentTotals {
            end_position: last.map_or(0, |last| last.end_position),
            newest_time_ms: newest_time_ms.unwrap_or(0),
            next_log_id: last.map_or(0, |last| last.next_log_id),
            last_version: last.map_or(0, |last| last.last_version),
            slots,
        })
    }
}

impl MergedLog {
    fn id(&self) -> u64 {
        self.parts.back().map_or(0, |(_, located)| located.summary.id)
    }

    fn begin<W>(&mut self, starts: &LogStarts<'_>, writer: &mut SegmentWriter<W>) {
        let (Some((_, first)), Some((_, last))) = (self.parts.front(), self.parts.back()) else {
            return;
        };
        let mut summary = last.summary;
        if let Some((start_offset, start_bytes)) = starts(self.slot, summary.id) {
            summary.start_offset = start_offset.min(summary.next_offset);
            summary.start_bytes = start_bytes.min(summary.end_bytes);
            self.from = self.from.max(start_offset); // The log may have been cut since its block was read.
        }
        let offsets = summary.next_offset - first.first_offset.max(summary.start_offset);
        writer.begin_log(self.slot, &self.key, summary, offsets);
        self.parts.retain(|(_, located)| located.chunks > 0);
    }
}
