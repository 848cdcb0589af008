//! Garbage collection for sorted segments. Rewrites a segment if at least half of it is dead, and
//! merges small adjacent segments. A payload is dead if it was truncated or its log was deleted.
//! The newest sorted segment and its base are never rewritten.
//!
//! A pass first scans all segments to measure their live bytes. Then, for each run of adjacent
//! segments, it writes a new file, verifies it by reading it back, and swaps it in. All work is
//! done in slices, and the state is never modified.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::sorting::install_segment;
use crate::command::Command;
use crate::errors::ReadError;
use crate::files::{File, FileSystem};
use crate::sorted::file::{LogInSegment, SortedSegment};
use crate::sorted::format::SortedTrailer;
use crate::sorted::merging::{SegmentMerge, log_start_lookup};
use crate::sorted::writer::{ReadBackVerifier, SegmentWriter, temp_name};
use crate::state::State;

/// The cost of scanning one row block, in bytes of work.
const SCAN_COST_BYTES: usize = 4096;

/// Finds dead payloads and rewrites segments without them.
#[derive(Debug)]
pub(crate) struct SegmentRewriter<T> {
    /// An estimate of the garbage created since the last scan: truncated or deleted payloads, and
    /// the state sections of segments that are no longer the newest.
    dead_bytes: u64,
    /// Whether the last pass skipped a mostly dead base segment. If so, another scan is due once
    /// that base is no longer needed.
    has_skipped_base: bool,
    pass: RewritePass<T>,
    /// A partially written file that has to be deleted.
    abandoned_file: Option<String>,
    warning: Option<String>,
}

#[derive(Debug)]
enum RewritePass<T> {
    Idle,
    /// Scanning all segments; `index` and `block` identify the next row block.
    Scan {
        index: usize,
        block: u32,
        live_bytes: u64,
        live_sizes: Vec<u64>,
    },
    /// Choosing the next run of segments, starting at `index`. `live_sizes` holds each segment's
    /// live bytes.
    Choose {
        index: usize,
        live_sizes: Vec<u64>,
    },
    Rewrite {
        rewrite: Box<RewriteJob<T>>,
        live_sizes: Vec<u64>,
    },
}

impl<T> Default for SegmentRewriter<T> {
    /// The amount of garbage is unknown until the first scan, so one is due immediately.
    fn default() -> Self {
        Self {
            dead_bytes: u64::MAX,
            has_skipped_base: false,
            pass: RewritePass::Idle,
            abandoned_file: None,
            warning: None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct RewriteSizes {
    pub(crate) segment_bytes: u32,
    pub(crate) slice_bytes: usize,
}

/// A range of segment indexes, and the segment that replaces them.
type SegmentReplacement = (Range<usize>, SortedSegment);

impl<T: File> SegmentRewriter<T> {
    /// Accounts for the garbage that a command will create. Call this before applying the command.
    #[expect(clippy::expect_used, reason = "a fraction of a u64 fits into one")]
    pub(crate) fn track_command(&mut self, command: &Command<'_>, state: &State) {
        let (log_name, before) = match *command {
            Command::Truncate { log, before } => (log, before),
            Command::DeleteLog { log } => (log, u64::MAX),
            Command::Compact { log, end, .. } => (log, end),
            Command::DeleteTopic { register } => {
                let logs = state
                    .topic(register)
                    .into_iter()
                    .flat_map(|topic| state.logs.topic_logs(topic.id));
                return self.add_dead_bytes(logs.map(|(_, log)| log.size_bytes()).sum());
            }
            _ => return,
        };
        let Some(log) = state.logs.get(log_name) else { return };
        let prefix = state.compacted_prefix(log.id).map(|(_, _, prefix)| prefix);
        let dead_bytes = prefix.into_iter().chain([log]).map(|log| {
            let (start, next) = (log.start_offset(), log.next_offset());
            let truncated =
                u128::from(before.clamp(start, next) - start) * u128::from(log.size_bytes());
            u64::try_from(truncated / u128::from((next - start).max(1)))
                .expect("at most the log's size")
        });
        self.add_dead_bytes(dead_bytes.sum());
    }

    /// Accounts for the state section of a segment that is no longer the newest. It counts as
    /// garbage only if the segment is small enough to be merged.
    pub(crate) fn track_superseded_segment(
        &mut self,
        segment: &SortedSegment,
        newest: &SortedSegment,
        segment_bytes: u32,
    ) {
        if newest.header.base.is_none() && std::mem::take(&mut self.has_skipped_base) {
            self.add_dead_bytes(u64::MAX);
        }
        if segment.payload_section_bytes() <= u64::from(segment_bytes) / 2 {
            self.add_dead_bytes(
                segment.size_bytes().saturating_sub(segment.payload_section_bytes()),
            );
        }
    }

    /// Returns whether the next slice may swap in a new file. If so, all commands must be durable
    /// first, because the file omits the payloads that they truncated.
    pub(crate) fn may_install_segment(&self) -> bool {
        matches!(&self.pass, RewritePass::Rewrite { rewrite, .. } if rewrite.verifier.is_some())
    }

    fn add_dead_bytes(&mut self, bytes: u64) {
        self.dead_bytes = self.dead_bytes.saturating_add(bytes);
    }

    /// Returns whether a pass is in progress or there is enough garbage to start one.
    pub(crate) fn has_work(&self, segment_bytes: u32) -> bool {
        !matches!(self.pass, RewritePass::Idle)
            || self.abandoned_file.is_some()
            || self.has_enough_garbage(segment_bytes)
    }

    /// Takes the pending warning for the operator, if any.
    pub(crate) fn take_warning(&mut self) -> Option<String> {
        self.warning.take()
    }

    /// Does about `slice_bytes` of work, if there is any.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted or renamed. This is fatal for the journal.
    pub(crate) fn run_slice<F: FileSystem<File = T>>(
        &mut self,
        files: &Arc<F>,
        segments: &[Arc<SortedSegment>],
        state: &State,
        sizes: RewriteSizes,
    ) -> io::Result<Option<SegmentReplacement>> {
        let RewriteSizes { segment_bytes, slice_bytes } = sizes;
        if let Some(name) = self.abandoned_file.take() {
            match files.remove(&name) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        let mut worked_bytes = 0;
        while worked_bytes < slice_bytes {
            worked_bytes += SCAN_COST_BYTES;
            self.pass = match std::mem::replace(&mut self.pass, RewritePass::Idle) {
                RewritePass::Idle
                    if segments.len() > 1 && self.has_enough_garbage(segment_bytes) =>
                {
                    self.dead_bytes = 0;
                    RewritePass::Scan { index: 0, block: 0, live_bytes: 0, live_sizes: Vec::new() }
                }
                RewritePass::Idle => return Ok(None),
                RewritePass::Scan { index, live_sizes, .. } if index + 1 >= segments.len() => {
                    self.has_skipped_base |= has_small_base(segments, &live_sizes, segment_bytes);
                    RewritePass::Choose { index: 0, live_sizes }
                }
                RewritePass::Scan { index, block, live_bytes, live_sizes } => self.scan_next_block(
                    &**files,
                    segments,
                    state,
                    (index, block),
                    live_bytes,
                    live_sizes,
                ),
                RewritePass::Choose { index, live_sizes } => {
                    match choose_segments_to_rewrite(index, &live_sizes, segments, segment_bytes) {
                        None => RewritePass::Idle,
                        Some(run) => self.start_rewrite(&**files, run, segments, live_sizes),
                    }
                }
                RewritePass::Rewrite { mut rewrite, live_sizes } => {
                    match rewrite.run_slice(&**files, state, slice_bytes) {
                        Ok(None) => {
                            self.pass = RewritePass::Rewrite { rewrite, live_sizes };
                            return Ok(None);
                        }
                        Ok(Some(sorted)) => {
                            install_segment(&**files, &sorted)?;
                            let run = rewrite.run;
                            let index = run.start + 1;
                            let mut live_sizes = live_sizes;
                            let sum = live_sizes[run.clone()].iter().sum();
                            live_sizes.splice(run.clone(), [sum]);
                            self.pass = RewritePass::Choose { index, live_sizes };
                            return Ok(Some((run, sorted)));
                        }
                        Err(error) => {
                            self.warn_failure(&error);
                            self.abandoned_file = Some(rewrite.temp_name());
                            RewritePass::Idle
                        }
                    }
                }
            };
        }
        Ok(None)
    }

    fn has_enough_garbage(&self, segment_bytes: u32) -> bool {
        self.dead_bytes >= u64::from(segment_bytes) / 2
    }

    fn warn_failure(&mut self, error: &dyn std::fmt::Display) {
        self.warning = Some(format!("failed to reclaim the disk space of deleted data: {error}"));
    }

    fn scan_next_block(
        &mut self,
        files: &impl FileSystem<File = T>,
        segments: &[Arc<SortedSegment>],
        state: &State,
        (index, block): (usize, u32),
        live_bytes: u64,
        mut live_sizes: Vec<u64>,
    ) -> RewritePass<T> {
        match live_bytes_in_block(files, &segments[index], block, state) {
            Ok(Some(block_bytes)) => {
                let live_bytes = live_bytes + block_bytes;
                RewritePass::Scan { index, block: block + 1, live_bytes, live_sizes }
            }
            Ok(None) => {
                live_sizes.push(live_bytes);
                RewritePass::Scan { index: index + 1, block: 0, live_bytes: 0, live_sizes }
            }
            Err(error) => {
                self.warn_failure(&error);
                RewritePass::Idle
            }
        }
    }

    fn start_rewrite(
        &mut self,
        files: &impl FileSystem<File = T>,
        run: Range<usize>,
        segments: &[Arc<SortedSegment>],
        live_sizes: Vec<u64>,
    ) -> RewritePass<T> {
        match RewriteJob::new(files, run.clone(), &segments[run]) {
            Ok(rewrite) => RewritePass::Rewrite { rewrite: Box::new(rewrite), live_sizes },
            Err(error) => {
                self.warn_failure(&error);
                RewritePass::Idle
            }
        }
    }
}

/// Returns whether the newest segment's base has so few live bytes that it would be a rewrite
/// candidate if it were not a base.
fn has_small_base(segments: &[Arc<SortedSegment>], live_sizes: &[u64], segment_bytes: u32) -> bool {
    let Some(newest) = segments.last() else { return false };
    segments.iter().zip(live_sizes).any(|(sorted, live_bytes)| {
        sorted.is_base_of(newest)
            && *live_bytes <= sorted.payload_section_bytes().max(segment_bytes.into()) / 2
    })
}

/// Chooses the next run of adjacent segments to rewrite, starting at index `from`. A run is one
/// segment that is at least half dead, or several whose live bytes total at most half a segment.
/// The leftmost, longest run wins.
fn choose_segments_to_rewrite(
    from: usize,
    live_sizes: &[u64],
    segments: &[Arc<SortedSegment>],
    segment_bytes: u32,
) -> Option<Range<usize>> {
    let half = u64::from(segment_bytes) / 2;
    let newest = segments.last()?;
    let is_eligible =
        |index: usize| segments.get(index).is_some_and(|sorted| !sorted.is_base_of(newest));
    (from..live_sizes.len()).filter(|start| is_eligible(*start)).find_map(|start| {
        let mut sum = live_sizes[start];
        let mut end = start + 1;
        while end < live_sizes.len() && is_eligible(end) && sum + live_sizes[end] <= half {
            sum += live_sizes[end];
            end += 1;
        }
        let payload_section_bytes = segments.get(start)?.payload_section_bytes();
        let is_dead = live_sizes[start] <= payload_section_bytes / 2;
        let has_payloads = payload_section_bytes > 0;
        (end > start + 1 || (is_dead && has_payloads)).then_some(start..end)
    })
}

/// Returns the live payload bytes of the logs in a row block, or `None` if the block does not
/// exist.
fn live_bytes_in_block(
    files: &impl FileSystem,
    sorted: &SortedSegment,
    number: u32,
    state: &State,
) -> Result<Option<u64>, ReadError> {
    let reader = sorted.open_without_wal(files)?;
    let Some(block) = reader.read_row_block(number)? else { return Ok(None) };
    let starts = log_start_lookup(state);
    let live_bytes = |(_, slot, log_in_segment): &(String, u32, LogInSegment)| {
        let (start, _) = starts(*slot, log_in_segment.summary.id)?;
        let total_bytes = log_in_segment.size_bytes();
        Some(total_bytes - log_in_segment.bytes_before(start).min(total_bytes))
    };
    Ok(Some(reader.decode_rows(&block)?.iter().filter_map(live_bytes).sum()))
}

/// An in-progress rewrite of a run of sorted segments into one.
#[derive(Debug)]
struct RewriteJob<T> {
    run: Range<usize>,
    merge: SegmentMerge<T>,
    writer: Option<SegmentWriter<T>>,
    verifier: Option<(ReadBackVerifier<T>, SortedTrailer)>,
}

impl<T: File> RewriteJob<T> {
    fn new(
        files: &impl FileSystem<File = T>,
        run: Range<usize>,
        segments: &[Arc<SortedSegment>],
    ) -> Result<Self, ReadError> {
        let merge = SegmentMerge::new(files, segments)?;
        Ok(Self { run, merge, writer: None, verifier: None })
    }

    fn temp_name(&self) -> String {
        temp_name(&self.merge.header, self.merge.generation)
    }

    /// Does about `slice_bytes` of work. Returns the new segment once it is complete and verified.
    fn run_slice(
        &mut self,
        files: &impl FileSystem<File = T>,
        state: &State,
        slice_bytes: usize,
    ) -> Result<Option<SortedSegment>, ReadError> {
        let name = self.temp_name();
        let map_io_error = |error| ReadError::Io { file: name.clone(), error };
        let SegmentMerge { header, generation, .. } = self.merge;
        if let Some((verifier, trailer)) = &mut self.verifier {
            let is_verified = verifier.verify_slice(slice_bytes).map_err(map_io_error)?;
            return Ok(is_verified.then_some(SortedSegment { header, trailer: *trailer }));
        }
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => SegmentWriter::create(files, header, generation).map_err(map_io_error)?,
        };
        let before_bytes = writer.buffered_bytes();
        let mut scanned_bytes = 0;
        while writer.buffered_bytes() - before_bytes + scanned_bytes < slice_bytes {
            scanned_bytes += SCAN_COST_BYTES;
            if let Some(trailer) = self.merge.write_next(&log_start_lookup(state), &mut writer)? {
                writer.flush().map_err(&map_io_error)?;
                self.verifier =
                    Some((writer.start_verification().map_err(&map_io_error)?, trailer));
                return Ok(None);
            }
        }
        writer.flush().map_err(map_io_error)?;
        self.writer = Some(writer);
        Ok(None)
    }
}
