//! Sorts full segments of the write-ahead log: writes the frozen records of the state to a sorted segment, a slice at
//! a time, so that nobody has to wait for all of it. The segments of the write-ahead log are removed when the sorted
//! one was read back and has its name. A segment of large records stays, and they are not copied.

use std::io;

use crate::files::names::{segment_name, sorted_name};
use crate::files::{File, Files};
use crate::offset::Position;
use crate::sorted::file::SortedSegment;
use crate::sorted::format::{Header, Trailer};
use crate::sorted::state_writer::{LOOK_BYTES, StateWriter};
use crate::sorted::writer::{ReadBack, SegmentWriter, new_name};
use crate::state::State;
use crate::state::changed_producers::ChangedProducers;

/// The cost of writing a byte, compared with reading it.
const CHEAPER: usize = 4;

#[derive(Debug)]
pub(crate) struct Sorting<T> {
    header: Header,
    contents: StateWriter,
    /// The first positions and the sizes of the segments that are being replaced.
    segments: Vec<(Position, u64)>,
    step: SortingStep,
    /// The new file. None before there was room for it, and when it is whole.
    writer: Option<SegmentWriter<T>>,
    /// The whole file, while it is read back.
    check: Option<(ReadBack<T>, Trailer)>,
    /// The number of steps of the write-ahead log that make all commands durable by which the whole file was written. It says where
    /// logs begin, and commands of later segments may have moved that.
    pub(crate) needed_steps: Option<u64>,
}

/// The next step. They are done in this order.
#[derive(Clone, Copy, Debug)]
enum SortingStep {
    Write,
    /// Flush the writer, which has everything. This is the trailer.
    End(Trailer),
    Check,
    /// Give the file its name, when all commands are durable by which it was written.
    Replace,
    /// Remove the records from memory, next those of the log in this slot. The new file counts now.
    Release(u32),
    /// Nothing is frozen any more.
    Done,
}

#[derive(Debug)]
pub(crate) struct SliceResult {
    pub(crate) worked_bytes: usize,
    /// The new sorted segment, which counts from now on.
    pub(crate) replaced: Option<SortedSegment>,
}

impl<T: File> Sorting<T> {
    /// Freezes the state, whose records in memory are all in these segments, and begins to sort it. If half or more of
    /// the only segment is large records, the segment stays, and they stay in it. With `wants_base`, this segment
    /// has a base, or becomes one.
    #[expect(clippy::cast_possible_truncation, reason = "a segment has at most 1 GiB")]
    pub(crate) fn begin(
        state: &mut State,
        header: Header,
        segments: Vec<(Position, u64)>,
        end_position: Position,
        wants_base: bool,
    ) -> Self {
        let large_bytes = state.freeze();
        let kept_bytes = match segments[..] {
            [(_, size_bytes)] if large_bytes >= size_bytes / 2 => size_bytes as u32,
            _ => 0,
        };
        let mut contents = StateWriter::of(state, end_position);
        let all = state.producers.count();
        let changed = state
            .changed_producers
            .as_mut()
            .filter(|_| wants_base)
            .and_then(|changed| changed.for_segment(all));
        if changed.is_none() {
            state.changed_producers =
                wants_base.then(|| ChangedProducers::since(header.first_position));
        }
        let header = Header { kept_bytes, base: changed.as_ref().map(|it| it.base), ..header };
        contents.producers = changed.map(|changed| changed.keys);
        Self {
            header,
            contents,
            segments,
            step: SortingStep::Write,
            writer: None,
            check: None,
            needed_steps: None,
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self.step, SortingStep::Done)
    }

    /// Whether the whole file is written, and does not count yet.
    pub(crate) fn is_written(&self) -> bool {
        self.check.is_some()
    }

    /// Whether the next slice puts a file in the place of the segments. Its `needed_steps` must be done then.
    pub(crate) fn replaces_next(&self) -> bool {
        matches!(self.step, SortingStep::Replace)
    }

    /// Does about `slice_bytes` of work, and at least something.
    ///
    /// # Errors
    /// Errors of the file system. If there is no room, the same slice can be tried again.
    pub(crate) fn slice(
        &mut self,
        files: &impl Files<File = T>,
        state: &mut State,
        slice_bytes: usize,
    ) -> io::Result<SliceResult> {
        let mut worked_bytes = 0;
        while worked_bytes < slice_bytes {
            match &mut self.step {
                SortingStep::Check => {
                    worked_bytes += slice_bytes / CHEAPER + 1;
                    if let Some((check, _)) = &mut self.check
                        && check.read_slice(slice_bytes)?
                    {
                        self.step = SortingStep::Replace;
                        break;
                    }
                }
                SortingStep::Replace => {
                    return Ok(SliceResult { worked_bytes, replaced: self.replace(files)? });
                }
                SortingStep::Release(slot) => {
                    worked_bytes += LOOK_BYTES;
                    self.step = release(state, *slot);
                }
                SortingStep::Done => break,
                _ => worked_bytes += LOOK_BYTES + self.write(files, state, slice_bytes)?,
            }
        }
        Ok(SliceResult { worked_bytes, replaced: None })
    }

    /// Writes another log, chunk or item, and returns the work in bytes.
    fn write(
        &mut self,
        files: &impl Files<File = T>,
        state: &State,
        slice_bytes: usize,
    ) -> io::Result<usize> {
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => SegmentWriter::begin(files, self.header, 0)?,
        };
        let before_bytes = writer.waiting_bytes();
        if let SortingStep::Write = self.step
            && let Some(trailer) = self.contents.put_next(state, &mut writer)
        {
            self.step = SortingStep::End(trailer);
        }
        let worked_bytes = writer.waiting_bytes() - before_bytes;
        let is_end = matches!(self.step, SortingStep::End(_));
        if (writer.waiting_bytes() >= slice_bytes || is_end)
            && let Err(error) = writer.flush()
        {
            self.writer = Some(writer);
            return Err(error);
        }
        if let SortingStep::End(trailer) = &self.step {
            self.check = Some((writer.check()?, *trailer));
            self.step = SortingStep::Check;
        } else {
            self.writer = Some(writer);
        }
        Ok(worked_bytes)
    }

    /// Puts the whole file, of which all is right, in the place of the segments.
    fn replace(&mut self, files: &impl Files) -> io::Result<Option<SortedSegment>> {
        let Some((_, trailer)) = &self.check else { return Ok(None) };
        let sorted = SortedSegment { header: self.header, trailer: *trailer };
        put_in_place(files, &sorted)?;
        let segments = std::mem::take(&mut self.segments);
        if self.header.kept_bytes == 0 {
            segments.iter().try_for_each(|(first, _)| files.remove(&segment_name(*first)))?;
            files.sync_names()?;
        }
        self.check = None;
        self.step = SortingStep::Release(0);
        Ok(Some(sorted))
    }
}

/// Gives a whole file its name.
pub(crate) fn put_in_place(files: &impl Files, sorted: &SortedSegment) -> io::Result<()> {
    let SortedSegment { header, trailer } = sorted;
    let name = sorted_name(header.first_position, trailer.generation);
    let renamed = files.rename(&new_name(header, trailer.generation), &name);
    // No error here is a lack of room for records.
    renamed.and_then(|()| files.sync_names()).map_err(io::Error::other)
}

fn release(state: &mut State, slot: u32) -> SortingStep {
    if slot as usize >= state.logs.slots() {
        return if state.release_snapshots(1) {
            SortingStep::Done
        } else {
            SortingStep::Release(slot)
        };
    }
    let epoch = state.logs.epoch();
    if let Some(log) = state.logs.at_mut(slot) {
        log.release_frozen(epoch);
    }
    SortingStep::Release(slot + 1)
}
