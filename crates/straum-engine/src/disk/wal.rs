//! The write-ahead log: the commands of all logs in order, one commit group per entry. A commit
//! group is durable before its outcomes are acknowledged.
//!
//! Disk operations are queued here and run by whichever thread needs them first: the engine's
//! thread, or one that runs a [`WalFlush`]. Each operation is durable before the next starts, so a
//! crash tears at most one entry, and no entry follows a torn one.
//!
//! Direct I/O writes whole blocks. Such a write repeats the bytes that precede the entry in its
//! first block and pads its last block with zeros, just as page cache writeback would.
//!
//! A segment is preallocated when it is created, so that a full disk is detected then and not in
//! the middle of a commit group.

use std::io;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};

use super::entry_buffer::{EntryBuffer, HUGE_PAGE_BYTES};
use super::wal_format::{ENTRY_CRC_POS, ENTRY_HEADER_BYTES, WalSegmentHeader, write_entry_header};
use super::zero_fill::ZeroFillTracker;
use crate::command::Command;
use crate::command::encoding::put_command_header;
use crate::files::header::{CRC_BYTES, SEGMENT_HEADER_BYTES};
use crate::files::names::{TEMP_SUFFIX, wal_segment_name};
use crate::files::real::RealFileSystem;
use crate::files::{File, FileSystem, ReadFile};
use crate::identity::JournalId;
use crate::lock::lock;
use crate::offset::Position;
use crate::predecessor::{JournalEnd, Predecessor};

/// The maximum number of entry buffers that are pooled for reuse.
const MAX_POOLED_BUFFERS: usize = 4;

/// The capacity above which an entry buffer is freed instead of pooled.
const MAX_POOLED_BUFFER_BYTES: usize = 2 * HUGE_PAGE_BYTES;

/// The write-ahead log's active segment and open commit group.
#[derive(Debug)]
pub(crate) struct Wal<F: FileSystem> {
    pub(crate) journal_id: JournalId,
    active: Option<ActiveSegment>,
    end: JournalEnd,
    /// The encoded reference to the last sealed entry, with which the next entry starts. Empty
    /// until [`set_predecessor`](Self::set_predecessor) is called.
    predecessor: Vec<u8>,
    /// A scratch buffer for encoding the predecessor's effects.
    effects: Vec<u8>,
    /// The end of the journal at the last call of [`is_stored`](Self::is_stored).
    checked_position: Position,
    /// The entries of the active segment that the next call of `is_stored` reads: the last entry
    /// that it has seen, and later entries at doubling distances. Checking only the newest entry
    /// would miss the hole that restoring an older file leaves before it.
    sampled_entries: Vec<SampledEntry>,
    /// The write alignment of the active segment, or 1 if writes go through the page cache.
    /// Invariant: it divides the position and the length of every write.
    block_bytes: usize,
    /// The next write: the `lead_bytes` that precede the entry in its first block, space for the
    /// entry header, and the commands of the open commit group.
    commit_group: EntryBuffer,
    lead_bytes: usize,
    zero_fill: ZeroFillTracker,
    /// A scratch buffer for encoding a command without its payload.
    command_header: Vec<u8>,
    /// The time at which the open commit group's commands were applied, in Unix milliseconds.
    commit_group_time_ms: u64,
    ops: Sender<WalOp<F::File>>,
    /// The total number of operations queued so far. Invariant: at least the number that the writer
    /// has completed.
    queued_ops: u64,
    writer: Arc<SharedWalWriter<F>>,
}

#[derive(Clone, Copy, Debug)]
struct SampledEntry {
    /// The byte position in the active segment.
    pos: u64,
    checksum: u32,
}

/// The segment that entries are appended to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActiveSegment {
    pub(crate) header: WalSegmentHeader,
    /// The byte position of the next entry. Invariant: at most the segment's size.
    pub(crate) end: u64,
    /// The byte position of the last entry, or `end` if there is none.
    pub(crate) last_entry_pos: u64,
}

#[derive(Debug)]
enum WalOp<T> {
    /// Write the header of a preallocated segment and rename it into place. Later entries go to
    /// this segment.
    ActivateSegment { file: T, name: String, header: EntryBuffer },
    /// Write an entry at this byte position and fsync it.
    WriteEntry(u64, EntryBuffer),
}

#[derive(Debug)]
struct SharedWalWriter<F: FileSystem> {
    /// The writer, used by whichever thread locks it first. `None` once the journal is closed.
    writer: Mutex<Option<WalWriter<F>>>,
    /// The number of durable operations. It can be read while another thread holds the writer.
    completed_ops: AtomicU64,
    /// Buffers of written entries, for reuse. The last one is the most likely to be in the CPU
    /// cache.
    pooled: Mutex<Vec<EntryBuffer>>,
}

#[derive(Debug)]
struct WalWriter<F: FileSystem> {
    files: Arc<F>,
    /// The active segment's file.
    file: Option<F::File>,
    ops: Receiver<WalOp<F::File>>,
    /// The error that stopped all further operations.
    failure: Option<io::Error>,
}

impl<F: FileSystem> SharedWalWriter<F> {
    fn has_completed(&self, ops: u64) -> bool {
        self.completed_ops.load(Ordering::Acquire) >= ops
    }

    /// Runs queued operations until `ops` have completed in total, or one fails.
    fn run_queued_ops(&self, ops: u64) {
        if self.has_completed(ops) {
            return;
        }
        let Some(writer) = &mut *lock(&self.writer) else { return };
        while writer.failure.is_none()
            && !self.has_completed(ops)
            && let Ok(op) = writer.ops.try_recv()
        {
            let result = match op {
                WalOp::ActivateSegment { file, name, header } => {
                    writer.activate_segment(file, &name, header.bytes())
                }
                WalOp::WriteEntry(pos, entry) => {
                    writer.write(pos, entry.bytes()).map(|()| self.recycle_buffer(entry))
                }
            };
            match result {
                Ok(()) => _ = self.completed_ops.fetch_add(1, Ordering::Release),
                Err(error) => writer.failure = Some(error),
            }
        }
    }

    fn recycle_buffer(&self, entry: EntryBuffer) {
        let mut pooled = lock(&self.pooled);
        if pooled.len() < MAX_POOLED_BUFFERS && entry.capacity() <= MAX_POOLED_BUFFER_BYTES {
            pooled.push(entry);
        }
    }
}

impl<F: FileSystem> WalWriter<F> {
    fn activate_segment(&mut self, file: F::File, name: &str, header: &[u8]) -> io::Result<()> {
        file.write_at(0, header)?;
        file.sync()?;
        self.files.rename(&format!("{name}{TEMP_SUFFIX}"), name)?;
        self.files.sync_dir()?;
        self.file = Some(file);
        Ok(())
    }

    fn write(&self, pos: u64, entry: &[u8]) -> io::Result<()> {
        let Some(file) = &self.file else {
            return Err(io::Error::other("there is no active segment"));
        };
        file.write_at(pos, entry)?;
        file.sync()
    }
}

/// The pending disk writes of a sync. It is safe to drop this, because finishing the sync also runs
/// them.
#[derive(Debug)]
pub struct WalFlush<F: FileSystem = RealFileSystem> {
    writer: Arc<SharedWalWriter<F>>,
    /// The total number of WAL operations up to and including this sync's last one.
    pub(crate) ops: u64,
}

impl<F: FileSystem> WalFlush<F> {
    /// Runs the writes and blocks until they are fsynced. Errors are reported when the sync is
    /// finished.
    pub fn run(self) {
        self.writer.run_queued_ops(self.ops);
    }
}

impl ActiveSegment {
    pub(crate) fn is_empty(&self) -> bool {
        self.end == SEGMENT_HEADER_BYTES as u64
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.header.size_bytes.into()
    }

    /// Returns the last entry, whose checksum is that of the journal's `end`.
    fn last_entry(&self, end: JournalEnd) -> Option<SampledEntry> {
        (!self.is_empty())
            .then_some(SampledEntry { pos: self.last_entry_pos, checksum: end.checksum })
    }
}

/// Stops all writes and closes the files, so that the journal can be reopened.
impl<F: FileSystem> Drop for Wal<F> {
    fn drop(&mut self) {
        self.close();
    }
}

impl<F: FileSystem> Wal<F> {
    /// Resumes a WAL whose last segment is `active`. The bytes after its last entry must be zero.
    pub(crate) fn new(
        files: Arc<F>,
        journal_id: JournalId,
        active: Option<(ActiveSegment, F::File)>,
        end: JournalEnd,
    ) -> Self {
        let (active, file) = active.unzip();
        let mut commit_group = EntryBuffer::with_capacity(ENTRY_HEADER_BYTES);
        commit_group.push(&[0; ENTRY_HEADER_BYTES]);
        let (ops, receiver) = mpsc::channel();
        let writer = Mutex::new(Some(WalWriter { files, file, ops: receiver, failure: None }));
        Self {
            journal_id,
            active,
            end,
            predecessor: Vec::new(),
            effects: Vec::new(),
            checked_position: end.position,
            sampled_entries: active.iter().filter_map(|active| active.last_entry(end)).collect(),
            block_bytes: 1,
            commit_group,
            lead_bytes: 0,
            zero_fill: ZeroFillTracker::default(),
            command_header: Vec::new(),
            commit_group_time_ms: 0,
            ops,
            queued_ops: 0,
            writer: Arc::new(SharedWalWriter {
                writer,
                completed_ops: 0.into(),
                pooled: Mutex::default(),
            }),
        }
    }

    pub(crate) fn active_segment(&self) -> Option<&ActiveSegment> {
        self.active.as_ref()
    }

    /// Returns the end of the sealed entries.
    pub(crate) fn end(&self) -> JournalEnd {
        self.end
    }

    /// Returns whether [`set_predecessor`](Self::set_predecessor) was called since the last entry
    /// was sealed.
    pub(crate) fn has_predecessor(&self) -> bool {
        !self.predecessor.is_empty()
    }

    /// Sets the next entry's reference to the last sealed one, whose effects `encode_effects` may
    /// append. No commit group may be open.
    pub(crate) fn set_predecessor(&mut self, encode_effects: impl FnOnce(&mut Vec<u8>)) {
        debug_assert!(!self.has_open_commit_group());
        self.effects.clear();
        encode_effects(&mut self.effects);
        self.predecessor.clear();
        let predecessor = Predecessor { checksum: self.end.checksum, effects: &self.effects };
        predecessor.encode(&mut self.predecessor);
    }

    /// Returns the size of the next entry without further commands.
    pub(crate) fn entry_bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.commit_group_bytes().max(self.predecessor.len())
    }

    /// Returns whether the file with the active segment's name still has the entries since the last
    /// call, as far as a sample shows. All sealed entries must be durable.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(crate) fn is_stored(&mut self, files: &F) -> io::Result<bool> {
        debug_assert!(self.writer.has_completed(self.queued_ops));
        let Some(active) = &self.active else { return Ok(true) };
        let file = files.open(&wal_segment_name(active.header.first_position))?;
        let mut header = [0; SEGMENT_HEADER_BYTES];
        let mut checksum = [0; CRC_BYTES];
        file.read_at(0, &mut header)?;
        let mut is_stored =
            header == active.header.encode() && file.size_bytes()? == active.size_bytes();
        let last = active.last_entry(self.end);
        for entry in self.sampled_entries.iter().copied().chain(last) {
            file.read_at(entry.pos + ENTRY_CRC_POS as u64, &mut checksum)?;
            is_stored &= u32::from_le_bytes(checksum) == entry.checksum;
        }
        self.sampled_entries = last.into_iter().collect();
        self.checked_position = self.end.position;
        Ok(is_stored)
    }

    pub(crate) fn has_open_commit_group(&self) -> bool {
        self.commit_group_bytes() > 0
    }

    /// Returns the size of the open commit group's entry body, or 0 if none is open.
    pub(crate) fn commit_group_bytes(&self) -> usize {
        self.commit_group.bytes().len() - self.lead_bytes - ENTRY_HEADER_BYTES
    }

    /// Returns whether the open commit group still fits into the active segment with `size_bytes`
    /// more.
    pub(crate) fn can_fit(&self, size_bytes: usize) -> bool {
        let required = (self.entry_bytes() + size_bytes) as u64;
        self.active.is_some_and(|active| active.end + required <= active.size_bytes())
    }

    /// Returns whether both the active segment and the open commit group are empty.
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_open_commit_group() && self.active.as_ref().is_none_or(ActiveSegment::is_empty)
    }

    /// Adds a command, which must fit. Returns the byte position of its end in the segment.
    pub(crate) fn push(&mut self, command: &Command<'_>, time_ms: u64) -> u64 {
        debug_assert!(!self.has_open_commit_group() || self.commit_group_time_ms == time_ms);
        self.commit_group_time_ms = time_ms;
        if !self.has_open_commit_group() {
            assert!(self.has_predecessor(), "an entry starts with its predecessor");
            self.commit_group.push(&self.predecessor);
        }
        self.command_header.clear();
        let payload = put_command_header(command, &mut self.command_header);
        self.commit_group.push(&self.command_header);
        self.commit_group.push(payload);
        debug_assert!(self.can_fit(0), "the caller has made room for the command");
        self.active.map_or(0, |active| active.end)
            + (ENTRY_HEADER_BYTES + self.commit_group_bytes()) as u64
    }

    /// Seals the open commit group, unless it is empty, and queues it as an entry of the active
    /// segment. It must fit.
    pub(crate) fn seal_commit_group(&mut self) {
        if !self.has_open_commit_group() {
            return;
        }
        let size_bytes = (ENTRY_HEADER_BYTES + self.commit_group_bytes()) as u64;
        let Some(active) = &mut self.active else { return };
        let pos = active.end - self.lead_bytes as u64;
        active.last_entry_pos = active.end;
        active.end += size_bytes;
        assert!(active.end <= active.size_bytes(), "a commit group must fit into its segment");
        let zeros_end =
            self.zero_fill.padding_end(active.end - size_bytes..active.end, active.size_bytes());

        let capacity = HUGE_PAGE_BYTES.min(active.header.size_bytes as usize);
        let pooled = lock(&self.writer.pooled).pop().filter(|pooled| pooled.capacity() >= capacity);
        let next = pooled.unwrap_or_else(|| EntryBuffer::with_capacity(capacity));
        let mut write = mem::replace(&mut self.commit_group, next);

        let entry = &mut write.bytes_mut()[self.lead_bytes..];
        let position = self.end.position;
        let time_ms = self.commit_group_time_ms;
        let checksum = write_entry_header(entry, &self.journal_id, position, time_ms);
        self.end = JournalEnd { position: position + 1, checksum };
        if (self.end.position - self.checked_position).is_power_of_two() {
            self.sampled_entries.push(SampledEntry { pos: pos + self.lead_bytes as u64, checksum });
        }

        self.predecessor.clear();
        self.open_commit_group_after(&mut write);
        if let Some(size_bytes) = zeros_end.and_then(|end| usize::try_from(end - pos).ok()) {
            write.pad(size_bytes);
        }
        debug_assert!(pos.is_multiple_of(self.block_bytes as u64));
        debug_assert!(write.bytes().len().is_multiple_of(self.block_bytes));
        self.enqueue(WalOp::WriteEntry(pos, write));
    }

    /// Opens a new commit group directly after `write`, and pads `write` to a whole number of
    /// blocks.
    fn open_commit_group_after(&mut self, write: &mut EntryBuffer) {
        let lead = write.bytes().chunks_exact(self.block_bytes).remainder();
        self.lead_bytes = lead.len();
        self.commit_group.clear();
        self.commit_group.push(lead);
        self.commit_group.push(&[0; ENTRY_HEADER_BYTES]);
        write.pad(write.bytes().len().next_multiple_of(self.block_bytes));
    }

    fn enqueue(&mut self, op: WalOp<F::File>) {
        self.queued_ops += 1;
        self.ops.send(op).ok(); // Fails only if the WAL is closed.
    }

    /// Returns the number of operations queued so far. Once they complete, everything except the
    /// open commit group is durable.
    pub(crate) fn queued_op_count(&self) -> u64 {
        self.queued_ops
    }

    /// Returns the number of completed operations.
    pub(crate) fn completed_op_count(&self) -> u64 {
        self.writer.completed_ops.load(Ordering::Acquire)
    }

    /// Returns a handle that runs all operations queued so far.
    pub(crate) fn pending_flush(&self) -> WalFlush<F> {
        WalFlush { writer: Arc::clone(&self.writer), ops: self.queued_ops }
    }

    /// Stops all further writes, including flushes that other threads hold.
    pub(crate) fn close(&mut self) {
        *lock(&self.writer.writer) = None;
    }

    /// Makes the first `ops` operations durable.
    ///
    /// # Errors
    /// Returns any file system error. Nothing is written afterward.
    pub(crate) fn wait_until_durable(&mut self, ops: u64) -> io::Result<()> {
        assert!(ops <= self.queued_ops, "only a queued operation can become durable");
        self.writer.run_queued_ops(ops);
        if self.writer.has_completed(ops) {
            return Ok(());
        }
        let failure = lock(&self.writer.writer).take().and_then(|writer| writer.failure);
        Err(failure.unwrap_or_else(|| io::Error::other("the write-ahead log is closed")))
    }

    /// Creates a new active segment and returns the previous one. The open commit group must be
    /// empty. With `is_direct`, the segment uses direct I/O if possible.
    ///
    /// # Errors
    /// Returns any file system error. Nothing has changed in that case.
    pub(crate) fn roll_segment(
        &mut self,
        files: &F,
        size_bytes: u32,
        created_at_ms: u64,
        is_direct: bool,
    ) -> io::Result<Option<ActiveSegment>> {
        assert!(!self.has_open_commit_group(), "cannot roll a segment with an open commit group");
        let journal_id = self.journal_id;
        let first_position = self.end.position;
        let header = WalSegmentHeader { journal_id, first_position, size_bytes, created_at_ms };
        let name = wal_segment_name(first_position);
        let mut file = files.create(&format!("{name}{TEMP_SUFFIX}"), size_bytes.into())?;

        self.block_bytes = if is_direct { file.enable_direct_io().unwrap_or(1) } else { 1 };
        let mut write = EntryBuffer::with_capacity(SEGMENT_HEADER_BYTES + self.block_bytes);
        write.push(&header.encode());
        self.open_commit_group_after(&mut write);
        self.zero_fill = ZeroFillTracker::default();
        self.sampled_entries.clear();
        self.enqueue(WalOp::ActivateSegment { file, name, header: write });
        let end = SEGMENT_HEADER_BYTES as u64;
        Ok(self.active.replace(ActiveSegment { header, end, last_entry_pos: end }))
    }
}
