//! Writes the segments of a copy or a repair.
//!
//! Payloads go into segments that are marked as incomplete. A final segment without payloads holds
//! the state, and makes the journal usable. Before each new segment, an **anchor** (an entry
//! without effect) is appended for it to cover. In a bucket, that is a conditional write, so no two
//! processes can both continue the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::sync::mpsc;
use std::{mem, thread};

use super::replay::COMPLETED_RUN_CHECKSUM;
use super::storage::{Listing, SegmentId, Storage, segment_location, write_unfinished};
use super::view::segment_id;
use super::{AdminError, Result, io_error};
use crate::chunk::{Chunk, PayloadLocation};
use crate::command::encoding::put_command;
use crate::command::{Command, MAX_VALUE_BYTES, RegisterVersion};
use crate::disk::wal_format::{ENTRY_HEADER_BYTES, WalSegmentHeader, write_entry_header};
use crate::errors::ReadError;
use crate::files::FileSystem;
use crate::files::header::SEGMENT_HEADER_BYTES;
use crate::files::names::{TEMP_SUFFIX, UNDO_FILE, sorted_segment_name, wal_segment_name};
use crate::identity::JournalId;
use crate::offset::{Offset, Position};
use crate::predecessor::{JournalEnd, Predecessor};
use crate::replica::format::{encode_empty_entry, entry_checksum};
use crate::replica::packing::{MAX_OBJECT_RANGES, external_payloads};
use crate::replica::segments::{
    DataObjectRange, ListedSegment, SEGMENT_LIST_REGISTER, SegmentList,
};
use crate::sorted::file::SortedSegment;
use crate::sorted::format::{SortedHeader, SortedTrailer};
use crate::sorted::state_items::put_register;
use crate::sorted::state_writer::StateWriter;
use crate::sorted::writer::{SegmentTotals, SegmentWriter};
use crate::state::instances::InstanceProgressTable;
use crate::state::log::LogSummary;
use crate::state::{Register, State};
use crate::system;

/// The size of the parts in which a segment is written.
const PART_BYTES: usize = 4 << 20;
/// The size of the payloads at which a new segment ends. A bucket can list only a few thousand
/// segments, and a full disk has room to rewrite only those of the usual size.
const BUCKET_SEGMENT_BYTES: u64 = 1 << 30;
const DIRECTORY_SEGMENT_BYTES: u64 = 31 << 20;
/// The lowest generation of a new segment in a bucket. A broker's uploads count from 0.
const FIRST_BUCKET_GENERATION: u32 = 1 << 16;
/// The size of the WAL segments that hold anchors.
const WAL_SEGMENT_BYTES: u32 = 64 << 10;
/// The size and the number of the messages between the reading and the writing thread.
const MESSAGE_BYTES: usize = 1 << 20;
const QUEUED_MESSAGES: usize = 8;

/// Chunks with the slots of their logs, ordered by slot and then by offset.
pub(super) type Chunks<'a> = Peekable<&'a mut dyn Iterator<Item = (u32, Chunk)>>;

/// Runs `produce` on another thread, and passes the chunks that it emits to `consume`. If `produce`
/// fails, `consume` still gets the chunks until then.
pub(super) fn pipe(
    produce: impl FnOnce(&mut dyn FnMut(u32, Chunk) -> Result<()>) -> Result<()> + Send,
    consume: impl FnOnce(&mut Chunks<'_>) -> Result<()>,
) -> Result<()> {
    let (sender, receiver) = mpsc::sync_channel(QUEUED_MESSAGES);
    thread::scope(|scope| {
        let thread = scope.spawn(move || {
            let (mut message, mut size_bytes) = (Vec::new(), 0);
            let result = produce(&mut |slot, chunk| {
                size_bytes += chunk.frames().len() + size_of::<Chunk>();
                message.push((slot, chunk));
                if size_bytes >= MESSAGE_BYTES {
                    size_bytes = 0;
                    // The consumer has failed, and its error takes precedence over this one.
                    sender.send(mem::take(&mut message)).map_err(|_| AdminError::InUse)?;
                }
                Ok(())
            });
            sender.send(message).ok();
            result
        });
        let mut chunks = receiver.into_iter().flatten();
        let result = consume(&mut (&mut chunks as &mut dyn Iterator<Item = _>).peekable());
        drop(chunks);
        let produced = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        result.and(produced)
    })
}

pub(super) struct Output<'a> {
    pub(super) storage: &'a Storage,
    journal_id: JournalId,
    /// The end of the journal, including the anchors so far.
    pub(super) end: JournalEnd,
    /// The segments of the journal so far.
    pub(super) segments: Vec<ListedSegment>,
    /// What these segments hold of each log, by slot.
    pub(super) logs: BTreeMap<u32, LogSummary>,
    /// The segments that existed at the start, and those written since.
    pub(super) existing: BTreeSet<SegmentId>,
    /// The files that [`commit`](Self::commit) renames into place, in order.
    uncommitted: Vec<String>,
    /// The last register version before the first [`write_state`](Self::write_state).
    last_version: Option<RegisterVersion>,
}

impl<'a> Output<'a> {
    pub(super) fn new(
        storage: &'a Storage,
        listing: &Listing,
        journal_id: JournalId,
        end: JournalEnd,
    ) -> Self {
        let existing = listing.segments.iter().map(|(id, _)| *id).collect();
        let (segments, logs, uncommitted) = Default::default();
        Self { storage, journal_id, end, segments, logs, existing, uncommitted, last_version: None }
    }

    /// Returns the end of the segments so far.
    pub(super) fn sorted_end(&self) -> JournalEnd {
        self.segments.last().map_or_else(JournalEnd::default, |last| last.sorted.end())
    }

    /// Appends an anchor to the journal.
    pub(super) fn append_anchor(&mut self, time_ms: u64) -> Result<()> {
        let JournalEnd { position, checksum } = self.end;
        let checksum = match self.storage {
            Storage::Directory(_) => {
                let mut entry = vec![0; ENTRY_HEADER_BYTES];
                Predecessor { checksum, effects: &[] }.encode(&mut entry);
                put_command(&Command::NO_OP, &mut entry);
                let checksum = write_entry_header(&mut entry, &self.journal_id, position, time_ms);
                self.write_wal_segment(position, time_ms, &entry)?;
                self.write_wal_segment(position + 1, time_ms, &[])?;
                checksum
            }
            Storage::Bucket(bucket) => {
                let random = system::random_journal_id().map_err(io_error("entry/"))?;
                let instance = u64::from_le_bytes(*random.bytes().first_chunk().unwrap_or(&[0; 8]));
                let entry = encode_empty_entry(&self.journal_id, self.end, instance, time_ms);
                let checksum = entry_checksum(&entry, position).unwrap_or_default();
                if !bucket.put_entry(position, entry).map_err(io_error("entry/"))? {
                    return Err(AdminError::InUse);
                }
                checksum
            }
        };
        self.end = JournalEnd { position: position + 1, checksum };
        Ok(())
    }

    /// Makes the next anchor in a bucket a fork. A broker that has just started from the last
    /// snapshot then stops, rather than continue with another state than the next snapshot has.
    ///
    /// A directory is locked, and needs a fork only as its first entry, so that it does not pass
    /// for an empty journal until it has a segment.
    pub(super) fn break_chain(&mut self) {
        if matches!(self.storage, Storage::Bucket(_)) || self.end.position == 0 {
            self.end.checksum = !self.end.checksum;
        }
    }

    /// Makes the next anchor a fork that records that the run has completed: a snapshot ends here.
    pub(super) fn mark_completed(&mut self) {
        let is_fork = self.end.checksum != COMPLETED_RUN_CHECKSUM;
        self.end.checksum = if is_fork { COMPLETED_RUN_CHECKSUM } else { !self.end.checksum };
    }

    fn write_wal_segment(
        &mut self,
        first_position: Position,
        created_at_ms: u64,
        entry: &[u8],
    ) -> Result<()> {
        let Storage::Directory(files) = self.storage else { return Ok(()) };
        let (journal_id, size_bytes) = (self.journal_id, WAL_SEGMENT_BYTES);
        let mut bytes = vec![0; size_bytes as usize];
        let header = WalSegmentHeader { journal_id, first_position, size_bytes, created_at_ms };
        bytes[..SEGMENT_HEADER_BYTES].copy_from_slice(&header.encode());
        bytes[SEGMENT_HEADER_BYTES..][..entry.len()].copy_from_slice(entry);
        let (name, mut bytes) = (wal_segment_name(first_position), Some(bytes));
        write_unfinished(files, &name, &mut || Ok(bytes.take()))?;
        if !self.uncommitted.contains(&name) {
            self.uncommitted.push(name);
        }
        Ok(())
    }

    /// Gives the files written so far their final names. Objects have theirs from the start.
    pub(super) fn commit(&mut self) -> Result<()> {
        let Storage::Directory(files) = self.storage else { return Ok(()) };
        for name in mem::take(&mut self.uncommitted) {
            let renamed = files.rename(&format!("{name}{TEMP_SUFFIX}"), &name);
            renamed.and_then(|()| files.sync_dir()).map_err(io_error(&name))?;
        }
        Ok(())
    }

    /// Like [`commit`](Self::commit), but none of the files counts until all are in place.
    pub(super) fn commit_atomically(&mut self) -> Result<()> {
        let Storage::Directory(files) = self.storage else { return Ok(()) };
        let mut names = Some(self.uncommitted.join("\n").into_bytes());
        write_unfinished(files, UNDO_FILE, &mut || Ok(names.take()))?;
        self.uncommitted.insert(0, UNDO_FILE.into());
        self.commit()?;
        files.remove(UNDO_FILE).and_then(|()| files.sync_dir()).map_err(io_error(UNDO_FILE))
    }

    /// Returns a writer for a segment that supersedes all others with its first position.
    pub(super) fn segment_writer(
        &self,
        header: SortedHeader,
        min_generation: u32,
    ) -> SegmentWriter<()> {
        let first = header.first_position;
        let newest = self.existing.range((first, 0)..=(first, u32::MAX)).next_back();
        let unused = newest.map_or(0, |(_, it)| it.saturating_add(1)).max(min_generation);
        let generation = match self.storage {
            Storage::Directory(_) => unused,
            Storage::Bucket(_) => bucket_generation(unused, self.end.position),
        };
        SegmentWriter::in_memory(header, generation)
    }

    /// Stores a segment. `write_next` adds a little to it, and returns the trailer at the end.
    pub(super) fn store(
        &mut self,
        mut writer: SegmentWriter<()>,
        mut write_next: impl FnMut(
            &mut SegmentWriter<()>,
        ) -> std::result::Result<Option<SortedTrailer>, ReadError>,
    ) -> Result<SortedSegment> {
        let (header, mut trailer) = (writer.header, None);
        let id = (header.first_position, writer.generation);
        let mut next_part = || {
            writer.reserve(PART_BYTES + MESSAGE_BYTES);
            while trailer.is_none() && writer.buffered_bytes() < PART_BYTES {
                trailer = write_next(&mut writer)?;
            }
            Ok(Some(writer.take_buffered()).filter(|part| !part.is_empty()))
        };
        match self.storage {
            Storage::Directory(files) => {
                let name = sorted_segment_name(id.0, id.1);
                write_unfinished(files, &name, &mut next_part)?;
                self.uncommitted.push(name);
            }
            Storage::Bucket(bucket) => bucket.create(segment_location(id), &mut next_part)?,
        }
        let Some(trailer) = trailer else { unreachable!("a stored segment is complete") };
        let sorted = SortedSegment { header, trailer };
        self.existing.insert(segment_id(&sorted));
        Ok(sorted)
    }

    /// Returns a writer for the segment that follows the segments so far.
    fn next_writer(&self, first_position: Position, time_ms: u64) -> SegmentWriter<()> {
        let header = SortedHeader {
            journal_id: self.journal_id,
            retained_wal_bytes: 0,
            base: None,
            first_position,
            base_time_ms: time_ms,
            previous_checksum: self.sorted_end().checksum,
        };
        self.segment_writer(header, 0)
    }

    /// Appends a segment for the entries from `first_position` to `end`, with payloads of the logs
    /// in `state`. A segment that ends with the journal takes only as many chunks as suit its size.
    pub(super) fn write_payloads(
        &mut self,
        state: &State,
        (first_position, end): (Position, JournalEnd),
        register: Option<(&str, &[u8])>,
        chunks: &mut Chunks<'_>,
    ) -> Result<()> {
        let totals = SegmentTotals { is_incomplete: true, ..SegmentTotals::new(state, end) };
        let mut remaining_bytes = match self.storage {
            _ if end != self.end => u64::MAX,
            Storage::Directory(_) => DIRECTORY_SEGMENT_BYTES,
            Storage::Bucket(_) => BUCKET_SEGMENT_BYTES,
        };
        let (mut logs, mut objects) = (mem::take(&mut self.logs), BTreeSet::new());
        let mut slots = state.logs.iter_slots().peekable();
        // The first offset of the log that is being written.
        let mut first_offset: Option<Offset> = None;
        let is_shared = matches!(self.storage, Storage::Bucket(_));
        let writer = self.next_writer(first_position, state.time_ms);
        let sorted = self.store(writer, |writer| {
            let Some(&(slot, name, log)) = slots.peek() else {
                writer.end_log_section(totals.slot_count);
                if let Some((name, value)) = register {
                    let register = Register { version: 0, value: value.into() };
                    writer.push_state_item(|_, out| put_register(name, &register, out));
                }
                return Ok(Some(writer.finish(totals)));
            };
            if let Some((_, chunk)) =
                chunks.next_if(|(next, _)| *next == slot && remaining_bytes > 0)
            {
                let summary = LogSummary {
                    id: log.id,
                    start_offset: 0,
                    start_bytes: 0,
                    next_offset: chunk.next_offset(),
                    end_bytes: chunk.log_byte_range().end,
                    max_time_ms: chunk
                        .max_time_ms()
                        .max(logs.get(&slot).map_or(0, |log| log.max_time_ms)),
                };
                if first_offset.is_none() {
                    first_offset = Some(chunk.first_offset());
                    writer.begin_log(slot, name, summary, 0);
                }
                writer.push_chunk(&chunk, None);
                logs.insert(slot, summary);
                remaining_bytes = remaining_bytes.saturating_sub(chunk.frames().len() as u64);
                if is_shared {
                    objects
                        .extend(external_payloads(&chunk).map(|payload| payload.pointer.object()));
                }
                return Ok(None);
            }
            if let Some(written) = logs.get(&slot) {
                let start_offset = log.start_offset().min(written.next_offset);
                let start_bytes = log.start_bytes().min(written.end_bytes);
                let summary = LogSummary { start_offset, start_bytes, ..*written };
                match first_offset.take() {
                    Some(first) => writer.update_log(summary, summary.next_offset - first),
                    None => writer.begin_log(slot, name, summary, 0),
                }
                writer.end_log();
            }
            slots.next();
            Ok(None)
        });
        self.logs = logs;
        let data_objects = DataObjectRange::covering(&objects, MAX_OBJECT_RANGES);
        self.segments.push(ListedSegment {
            sorted: sorted?,
            is_packed: objects.is_empty(),
            data_objects,
        });
        Ok(())
    }

    /// Appends an anchor and a segment with `state` and `register`. All payloads must be written.
    ///
    /// Repeated calls assign the same register versions. The conditions of later entries then hold
    /// on whichever of the snapshots they are replayed.
    pub(super) fn write_state(
        &mut self,
        state: &mut State,
        register: Option<(&str, &[u8])>,
    ) -> Result<()> {
        state.release_frozen();
        state.last_version = *self.last_version.get_or_insert(state.last_version);
        if let Some((name, value)) = register {
            state
                .apply(&Command::SetRegister { name, value: Some(value) }, PayloadLocation::Memory);
        }
        state.instances = InstanceProgressTable::default();
        let list = SegmentList { epoch: 0, segments: self.segments.clone() }.encode();
        let value = matches!(self.storage, Storage::Bucket(_)).then_some(&*list);
        if value.is_some_and(|list| list.len() > MAX_VALUE_BYTES) {
            return Err(AdminError::TooManySegments);
        }
        state.apply(
            &Command::SetRegister { name: SEGMENT_LIST_REGISTER, value },
            PayloadLocation::Memory,
        );
        state.freeze();
        self.append_anchor(state.time_ms)?;
        let mut contents = StateWriter::new(state, self.end);
        let writer = self.next_writer(self.sorted_end().position, state.time_ms);
        let sorted = self.store(writer, |writer| Ok(contents.write_next(state, writer)))?;
        self.segments.push(ListedSegment { sorted, data_objects: Vec::new(), is_packed: true });
        Ok(())
    }
}

/// Returns the first generation from `unused` on whose low 16 bits are those of the journal's `end`.
///
/// A run uploads only after it has appended an anchor, so no two runs upload at the same `end`. The
/// late upload of a stalled run therefore cannot overwrite a segment of another one, unless their
/// ends are a multiple of 65,536 entries apart.
fn bucket_generation(unused: u32, end: Position) -> u32 {
    let first = unused.max(FIRST_BUCKET_GENERATION);
    let step = end.wrapping_sub(first.into()) & 0xFFFF;
    first.saturating_add(step as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_with_different_anchors_never_choose_the_same_generation() {
        let mut ends = BTreeMap::new();
        for end in 0..300 {
            for unused in [0, 65_540, 65_700, 131_000, 2_000_000_000] {
                let generation = bucket_generation(unused, end);
                assert!(generation >= unused.max(FIRST_BUCKET_GENERATION));
                assert_eq!(*ends.entry(generation).or_insert(end), end);
            }
        }
    }

    #[test]
    fn repeated_merges_do_not_use_up_the_generations() {
        let last = (1..=1_000).fold(0, |last, run| bucket_generation(last + 1, 4 * run));
        assert_eq!(last, FIRST_BUCKET_GENERATION + 4_000);
    }
}
