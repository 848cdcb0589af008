//! Rewrites sorted segments without their dead records, if half or more are dead, and merges small neighbours. Dead
//! records were cut off, or belong to dropped logs. The newest sorted segment stays as it is, and so does its base.
//!
//! First it looks through all segments, to see how much of each is left. Then it rewrites one run of neighbours after
//! the other, reads the new file back, and replaces the old files by it. All of it is done in slices. The state does
//! not change.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::sorting::put_in_place;
use crate::command::Command;
use crate::errors::ReadError;
use crate::files::{File, Files};
use crate::sorted::file::{LogInSegment, SortedSegment};
use crate::sorted::format::Trailer;
use crate::sorted::merging::{SegmentMerge, starts};
use crate::sorted::writer::{ReadBack, SegmentWriter, new_name};
use crate::state::State;

/// The cost of looking at a block of rows, in bytes of work.
const LOOK_BYTES: usize = 4096;

/// Looks for dead records, and rewrites segments without them.
#[derive(Debug)]
pub(crate) struct Rewriter<T> {
    /// The approximate size of what has died since the last look through all segments, in bytes: records that were cut
    /// off or dropped, and the state in segments that are no longer the newest.
    dead_bytes: u64,
    /// Whether little was left of a base. It takes another look when that is needed no more.
    has_spared_base: bool,
    pass: RewritePass<T>,
    /// A file that was begun and will not be finished.
    abandoned: Option<String>,
    remark: Option<String>,
}

#[derive(Debug)]
enum RewritePass<T> {
    None,
    /// Looks through all segments: next at this block of this segment.
    Look {
        index: usize,
        block: u32,
        left_bytes: u64,
        left: Vec<u64>,
    },
    /// Chooses the next run of segments, from this one on. `left` has the bytes that are left of each.
    Choose {
        index: usize,
        left: Vec<u64>,
    },
    Rewrite {
        rewrite: Box<Rewrite<T>>,
        left: Vec<u64>,
    },
}

impl<T> Default for Rewriter<T> {
    /// Before the first look, the number of dead records is not known.
    fn default() -> Self {
        Self {
            dead_bytes: u64::MAX,
            has_spared_base: false,
            pass: RewritePass::None,
            abandoned: None,
            remark: None,
        }
    }
}

/// The sizes of segments and slices, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RewriteSizes {
    pub(crate) segment_bytes: u32,
    pub(crate) slice_bytes: usize,
}

/// Segments, by their indices, and the one that replaces them.
type Replacement = (Range<usize>, SortedSegment);

impl<T: File> Rewriter<T> {
    /// Notes a command that is about to be applied.
    #[expect(clippy::expect_used, reason = "a fraction of a u64 fits into one")]
    pub(crate) fn note(&mut self, command: &Command<'_>, state: &State) {
        let (key, before) = match *command {
            Command::Cut { log, before } => (log, before),
            Command::Drop { log } => (log, u64::MAX),
            Command::Compact { log, end, .. } => (log, end),
            Command::DeleteTopic { register } => {
                let logs = state
                    .topic(register)
                    .into_iter()
                    .flat_map(|topic| state.logs.of_topic(topic.id));
                return self.note_dead(logs.map(|(_, log)| log.size_bytes()).sum());
            }
            _ => return,
        };
        let Some(log) = state.logs.get(key) else { return };
        let copies = state.copies(log.id).map(|(_, _, copies)| copies);
        let dead_bytes = copies.into_iter().chain([log]).map(|log| {
            let (start, next) = (log.start_offset(), log.next_offset());
            let cut = u128::from(before.clamp(start, next) - start) * u128::from(log.size_bytes());
            u64::try_from(cut / u128::from((next - start).max(1))).expect("at most the log's size")
        });
        self.note_dead(dead_bytes.sum());
    }

    /// Notes that a segment is no longer the newest, so that its state is dead. That counts if it is small enough to be merged.
    pub(crate) fn note_older(
        &mut self,
        segment: &SortedSegment,
        newest: &SortedSegment,
        segment_bytes: u32,
    ) {
        if newest.header.base.is_none() && std::mem::take(&mut self.has_spared_base) {
            self.note_dead(u64::MAX);
        }
        if segment.records_bytes() <= u64::from(segment_bytes) / 2 {
            self.note_dead(segment.size_bytes().saturating_sub(segment.records_bytes()));
        }
    }

    /// Whether the next slice may put a file in the place of segments. All commands must be durable then: the file leaves out
    /// records that they have cut off.
    pub(crate) fn may_replace(&self) -> bool {
        matches!(&self.pass, RewritePass::Rewrite { rewrite, .. } if rewrite.check.is_some())
    }

    fn note_dead(&mut self, bytes: u64) {
        self.dead_bytes = self.dead_bytes.saturating_add(bytes);
    }

    /// Whether there is work, or enough is dead to begin.
    pub(crate) fn has_work(&self, segment_bytes: u32) -> bool {
        !matches!(self.pass, RewritePass::None)
            || self.abandoned.is_some()
            || self.is_worth_it(segment_bytes)
    }

    /// A message for the operator, if there is one.
    pub(crate) fn remark(&mut self) -> Option<String> {
        self.remark.take()
    }

    /// Does about `slice_bytes` of work, if there is any.
    ///
    /// # Errors
    /// Errors of the file system while a file is removed or renamed. The journal must not go on then.
    pub(crate) fn slice<F: Files<File = T>>(
        &mut self,
        files: &Arc<F>,
        all: &[Arc<SortedSegment>],
        state: &State,
        sizes: RewriteSizes,
    ) -> io::Result<Option<Replacement>> {
        let RewriteSizes { segment_bytes, slice_bytes } = sizes;
        if let Some(name) = self.abandoned.take() {
            match files.remove(&name) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        let mut worked_bytes = 0;
        while worked_bytes < slice_bytes {
            worked_bytes += LOOK_BYTES;
            self.pass = match std::mem::replace(&mut self.pass, RewritePass::None) {
                RewritePass::None if all.len() > 1 && self.is_worth_it(segment_bytes) => {
                    self.dead_bytes = 0;
                    RewritePass::Look { index: 0, block: 0, left_bytes: 0, left: Vec::new() }
                }
                RewritePass::None => return Ok(None),
                RewritePass::Look { index, left, .. } if index + 1 >= all.len() => {
                    self.has_spared_base |= has_small_base(all, &left, segment_bytes);
                    RewritePass::Choose { index: 0, left }
                }
                RewritePass::Look { index, block, left_bytes, left } => {
                    self.look(&**files, all, state, (index, block), left_bytes, left)
                }
                RewritePass::Choose { index, left } => {
                    match choose(index, &left, all, segment_bytes) {
                        None => RewritePass::None,
                        Some(run) => self.begin(&**files, run, all, left),
                    }
                }
                RewritePass::Rewrite { mut rewrite, left } => {
                    match rewrite.slice(&**files, state, slice_bytes) {
                        Ok(None) => {
                            self.pass = RewritePass::Rewrite { rewrite, left };
                            return Ok(None);
                        }
                        Ok(Some(sorted)) => {
                            put_in_place(&**files, &sorted)?;
                            let run = rewrite.run;
                            let index = run.start + 1;
                            let mut left = left;
                            let sum = left[run.clone()].iter().sum();
                            left.splice(run.clone(), [sum]);
                            self.pass = RewritePass::Choose { index, left };
                            return Ok(Some((run, sorted)));
                        }
                        Err(error) => {
                            self.give_up(&error);
                            self.abandoned = Some(rewrite.new_name());
                            RewritePass::None
                        }
                    }
                }
            };
        }
        Ok(None)
    }

    fn is_worth_it(&self, segment_bytes: u32) -> bool {
        self.dead_bytes >= u64::from(segment_bytes) / 2
    }

    fn give_up(&mut self, error: &dyn std::fmt::Display) {
        self.remark = Some(format!("dead records take up room that could not be freed: {error}"));
    }

    fn look(
        &mut self,
        files: &impl Files<File = T>,
        all: &[Arc<SortedSegment>],
        state: &State,
        (index, block): (usize, u32),
        left_bytes: u64,
        mut left: Vec<u64>,
    ) -> RewritePass<T> {
        match left_in_block(files, &all[index], block, state) {
            Ok(Some(more_bytes)) => {
                let left_bytes = left_bytes + more_bytes;
                RewritePass::Look { index, block: block + 1, left_bytes, left }
            }
            Ok(None) => {
                left.push(left_bytes);
                RewritePass::Look { index: index + 1, block: 0, left_bytes: 0, left }
            }
            Err(error) => {
                self.give_up(&error);
                RewritePass::None
            }
        }
    }

    fn begin(
        &mut self,
        files: &impl Files<File = T>,
        run: Range<usize>,
        all: &[Arc<SortedSegment>],
        left: Vec<u64>,
    ) -> RewritePass<T> {
        match Rewrite::begin(files, run.clone(), &all[run]) {
            Ok(rewrite) => RewritePass::Rewrite { rewrite: Box::new(rewrite), left },
            Err(error) => {
                self.give_up(&error);
                RewritePass::None
            }
        }
    }
}

/// Whether so little is left of the newest segment's base that it might be rewritten, if it were none.
fn has_small_base(all: &[Arc<SortedSegment>], left: &[u64], segment_bytes: u32) -> bool {
    let Some(newest) = all.last() else { return false };
    all.iter().zip(left).any(|(sorted, left_bytes)| {
        sorted.is_base_of(newest)
            && *left_bytes <= sorted.records_bytes().max(segment_bytes.into()) / 2
    })
}

/// Chooses the next run of neighbours to rewrite, from a segment on: one that is at least half dead, or several that
/// together fill no more than half a segment. The run begins as far to the left, and is as long, as possible.
fn choose(
    from: usize,
    left: &[u64],
    all: &[Arc<SortedSegment>],
    segment_bytes: u32,
) -> Option<Range<usize>> {
    let half = u64::from(segment_bytes) / 2;
    let newest = all.last()?;
    let is_free = |index: usize| all.get(index).is_some_and(|sorted| !sorted.is_base_of(newest));
    (from..left.len()).filter(|start| is_free(*start)).find_map(|start| {
        let mut sum = left[start];
        let mut end = start + 1;
        while end < left.len() && is_free(end) && sum + left[end] <= half {
            sum += left[end];
            end += 1;
        }
        let records_bytes = all.get(start)?.records_bytes();
        let is_dead = left[start] <= records_bytes / 2;
        let has_records = records_bytes > 0;
        (end > start + 1 || (is_dead && has_records)).then_some(start..end)
    })
}

/// The size of the records that are left of the logs of a block, in bytes. None if there is no such block.
fn left_in_block(
    files: &impl Files,
    sorted: &SortedSegment,
    number: u32,
    state: &State,
) -> Result<Option<u64>, ReadError> {
    let open = sorted.open_rows(files)?;
    let Some(block) = open.block(number)? else { return Ok(None) };
    let starts = starts(state);
    let left = |(_, slot, located): &(String, u32, LogInSegment)| {
        let (start, _) = starts(*slot, located.summary.id)?;
        let all_bytes = located.size_bytes();
        Some(all_bytes - located.bytes_before(start).min(all_bytes))
    };
    Ok(Some(open.rows(&block)?.iter().filter_map(left).sum()))
}

/// A run of sorted segments that is being rewritten as one.
#[derive(Debug)]
struct Rewrite<T> {
    run: Range<usize>,
    merging: SegmentMerge<T>,
    writer: Option<SegmentWriter<T>>,
    check: Option<(ReadBack<T>, Trailer)>,
}

impl<T: File> Rewrite<T> {
    fn begin(
        files: &impl Files<File = T>,
        run: Range<usize>,
        segments: &[Arc<SortedSegment>],
    ) -> Result<Self, ReadError> {
        let merging = SegmentMerge::begin(files, segments)?;
        Ok(Self { run, merging, writer: None, check: None })
    }

    fn new_name(&self) -> String {
        new_name(&self.merging.header, self.merging.generation)
    }

    /// Does about `slice_bytes` of work. Returns the new segment when it is whole.
    fn slice(
        &mut self,
        files: &impl Files<File = T>,
        state: &State,
        slice_bytes: usize,
    ) -> Result<Option<SortedSegment>, ReadError> {
        let name = self.new_name();
        let at_new = |error| ReadError::Io { file: name.clone(), error };
        let SegmentMerge { header, generation, .. } = self.merging;
        if let Some((check, trailer)) = &mut self.check {
            let is_whole = check.read_slice(slice_bytes).map_err(at_new)?;
            return Ok(is_whole.then_some(SortedSegment { header, trailer: *trailer }));
        }
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => SegmentWriter::begin(files, header, generation).map_err(at_new)?,
        };
        let before_bytes = writer.waiting_bytes();
        let mut looked_bytes = 0;
        while writer.waiting_bytes() - before_bytes + looked_bytes < slice_bytes {
            looked_bytes += LOOK_BYTES;
            if let Some(trailer) = self.merging.put_next(&starts(state), &mut writer)? {
                writer.flush().map_err(&at_new)?;
                self.check = Some((writer.check().map_err(&at_new)?, trailer));
                return Ok(None);
            }
        }
        writer.flush().map_err(at_new)?;
        self.writer = Some(writer);
        Ok(None)
    }
}
