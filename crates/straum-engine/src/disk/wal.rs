//! The write-ahead log: the commands of all logs in order, batch by batch. Each batch is durable before its outcomes
//! are shown.
//!
//! The steps on the disk are queued here, and run by the first thread that needs them: another one that runs a
//! [`Flush`], or this one. Each step is durable before the next one begins, so a crash leaves at most one entry torn,
//! and no other follows it.
//!
//! Writes that bypass the page cache are of whole blocks. So they repeat the bytes before an entry in its first block, and have zeros
//! behind it, just as the system would write them from its cache.
//!
//! The room of a segment is reserved when it is created, so that a full disk shows there and not in the middle of a
//! batch.

use std::io;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};

use super::entry_buffer::{EntryBuffer, HUGE_PAGE_BYTES};
use super::wal_format::{ENTRY_HEADER_BYTES, SegmentHeader, finish_entry};
use super::zeros_ahead::ZerosAhead;
use crate::command::Command;
use crate::command::bytes::put_command_head;
use crate::files::header::SEGMENT_HEADER_BYTES;
use crate::files::names::{NEW_SUFFIX, segment_name};
use crate::files::real::RealFiles;
use crate::files::{File, Files};
use crate::identity::Identity;
use crate::lock::lock;
use crate::offset::Position;

/// The largest number of buffers that are kept for later entries.
const MOST_SPARES: usize = 4;

/// The segment that is appended to, and the open batch.
#[derive(Debug)]
pub(crate) struct Wal<F: Files> {
    pub(crate) identity: Identity,
    active: Option<ActiveSegment>,
    next_position: Position,
    /// Writes to the active segment are of whole blocks of this size. It is 1 if they go through the page cache.
    block_bytes: usize,
    /// The next write: `lead_bytes` that are before the open batch in its first block, room for its header, then its commands.
    batch: EntryBuffer,
    lead_bytes: usize,
    zeros: ZerosAhead,
    /// Memory for a command without its record.
    head: Vec<u8>,
    /// The time when the commands of the open batch were applied, in milliseconds since 1970.
    batch_time_ms: u64,
    steps: Sender<DiskStep<F::File>>,
    /// The number of all steps that were queued.
    queued: u64,
    output: Arc<SharedWalOutput<F>>,
}

/// The segment that entries are appended to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActiveSegment {
    pub(crate) header: SegmentHeader,
    /// The place of the next entry, in bytes.
    pub(crate) end: u64,
}

#[derive(Debug)]
enum DiskStep<T> {
    /// Give a segment, whose room is reserved, its header and its name. The entries that follow go there.
    Begin { file: T, name: String, header: EntryBuffer },
    /// Write an entry from a byte of the segment on, and sync it.
    Write(u64, EntryBuffer),
}

#[derive(Debug)]
struct SharedWalOutput<F: Files> {
    /// The output, for the thread that comes first. None when the journal has ended.
    output: Mutex<Option<WalOutput<F>>>,
    /// The number of steps that are durable. It can be read while another thread has the output for later ones.
    done: AtomicU64,
    /// Memory of entries that are written. The processor is most likely to have the last one in its cache.
    spare: Mutex<Vec<EntryBuffer>>,
}

#[derive(Debug)]
struct WalOutput<F: Files> {
    files: Arc<F>,
    /// The segment that entries go to.
    file: Option<F::File>,
    steps: Receiver<DiskStep<F::File>>,
    /// The error after which nothing more is done.
    failure: Option<io::Error>,
}

impl<F: Files> SharedWalOutput<F> {
    fn has_done(&self, steps: u64) -> bool {
        self.done.load(Ordering::Acquire) >= steps
    }

    /// Runs steps until so many are done in all, or one fails.
    fn run(&self, steps: u64) {
        if self.has_done(steps) {
            return;
        }
        let Some(output) = &mut *lock(&self.output) else { return };
        while output.failure.is_none()
            && !self.has_done(steps)
            && let Ok(step) = output.steps.try_recv()
        {
            let done = match step {
                DiskStep::Begin { file, name, header } => output.begin(file, &name, header.bytes()),
                DiskStep::Write(at, entry) => {
                    output.write(at, entry.bytes()).map(|()| self.reuse(entry))
                }
            };
            match done {
                Ok(()) => _ = self.done.fetch_add(1, Ordering::Release),
                Err(error) => output.failure = Some(error),
            }
        }
    }

    fn reuse(&self, entry: EntryBuffer) {
        let mut spare = lock(&self.spare);
        if spare.len() < MOST_SPARES && entry.capacity() <= 2 * HUGE_PAGE_BYTES {
            spare.push(entry);
        }
    }
}

impl<F: Files> WalOutput<F> {
    fn begin(&mut self, file: F::File, name: &str, header: &[u8]) -> io::Result<()> {
        file.write_at(0, header)?;
        file.sync()?;
        self.files.rename(&format!("{name}{NEW_SUFFIX}"), name)?;
        self.files.sync_names()?;
        self.file = Some(file);
        Ok(())
    }

    fn write(&self, at: u64, entry: &[u8]) -> io::Result<()> {
        let Some(file) = &self.file else {
            return Err(io::Error::other("an entry without a segment"));
        };
        file.write_at(at, entry)?;
        file.sync()
    }
}

/// The steps on the disk before a sync is finished. It does no harm to drop this, since finishing the sync runs them,
/// too.
#[derive(Debug)]
pub struct Flush<F: Files = RealFiles> {
    output: Arc<SharedWalOutput<F>>,
    /// The number of all steps of the journal, up to the last one of this sync.
    pub(crate) steps: u64,
}

impl<F: Files> Flush<F> {
    /// Runs the steps, and waits for the disk. Errors are returned where the sync is finished.
    pub fn run(self) {
        self.output.run(self.steps);
    }
}

impl ActiveSegment {
    pub(crate) fn is_empty(&self) -> bool {
        self.end == SEGMENT_HEADER_BYTES as u64
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.header.size_bytes.into()
    }
}

/// No thread writes after this, and the files are closed: the journal can be opened again.
impl<F: Files> Drop for Wal<F> {
    fn drop(&mut self) {
        self.close();
    }
}

impl<F: Files> Wal<F> {
    /// Goes on with a log whose last segment is `active`. The bytes behind its end are zero.
    pub(crate) fn new(
        files: Arc<F>,
        identity: Identity,
        active: Option<(ActiveSegment, F::File)>,
        next_position: Position,
    ) -> Self {
        let (active, file) = active.unzip();
        let mut batch = EntryBuffer::with_capacity(ENTRY_HEADER_BYTES);
        batch.push(&[0; ENTRY_HEADER_BYTES]);
        let (steps, to_do) = mpsc::channel();
        let output = Mutex::new(Some(WalOutput { files, file, steps: to_do, failure: None }));
        Self {
            identity,
            active,
            next_position,
            block_bytes: 1,
            batch,
            lead_bytes: 0,
            zeros: ZerosAhead::default(),
            head: Vec::new(),
            batch_time_ms: 0,
            steps,
            queued: 0,
            output: Arc::new(SharedWalOutput { output, done: 0.into(), spare: Mutex::default() }),
        }
    }

    pub(crate) fn active(&self) -> Option<&ActiveSegment> {
        self.active.as_ref()
    }

    pub(crate) fn next_position(&self) -> Position {
        self.next_position
    }

    pub(crate) fn has_open_batch(&self) -> bool {
        self.batch_bytes() > 0
    }

    /// The size of the commands of the open batch, in bytes.
    pub(crate) fn batch_bytes(&self) -> usize {
        self.batch.bytes().len() - self.lead_bytes - ENTRY_HEADER_BYTES
    }

    /// Whether commands of this size fit into the open batch and its segment.
    pub(crate) fn has_room(&self, size_bytes: usize) -> bool {
        let wanted = (ENTRY_HEADER_BYTES + self.batch_bytes() + size_bytes) as u64;
        self.active.is_some_and(|active| active.end + wanted <= active.size_bytes())
    }

    /// Whether the active segment and the open batch are empty.
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_open_batch() && self.active.as_ref().is_none_or(ActiveSegment::is_empty)
    }

    /// Adds a command, for which there must be room. Returns its end in the segment, in bytes.
    pub(crate) fn push(&mut self, command: &Command<'_>, time_ms: u64) -> u64 {
        debug_assert!(!self.has_open_batch() || self.batch_time_ms == time_ms);
        self.batch_time_ms = time_ms;
        self.head.clear();
        let record = put_command_head(command, &mut self.head);
        self.batch.push(&self.head);
        self.batch.push(record);
        self.active.map_or(0, |active| active.end)
            + (ENTRY_HEADER_BYTES + self.batch_bytes()) as u64
    }

    /// Ends the open batch, unless it is empty. It becomes an entry of the active segment, which must have room for
    /// it.
    pub(crate) fn end_batch(&mut self) {
        if !self.has_open_batch() {
            return;
        }
        let size_bytes = (ENTRY_HEADER_BYTES + self.batch_bytes()) as u64;
        let Some(active) = &mut self.active else { return };
        let at = active.end - self.lead_bytes as u64;
        active.end += size_bytes;
        assert!(active.end <= active.size_bytes(), "a batch fits into its segment");
        let zeros_end = self.zeros.behind(active.end - size_bytes..active.end, active.size_bytes());
        let capacity = HUGE_PAGE_BYTES.min(active.header.size_bytes as usize);
        let spare = lock(&self.output.spare).pop().filter(|spare| spare.capacity() >= capacity);
        let next = spare.unwrap_or_else(|| EntryBuffer::with_capacity(capacity));
        let mut write = mem::replace(&mut self.batch, next);
        let entry = &mut write.bytes_mut()[self.lead_bytes..];
        finish_entry(entry, &self.identity, self.next_position, self.batch_time_ms);
        self.next_position += 1;
        self.open_batch_behind(&mut write);
        if let Some(size_bytes) = zeros_end.and_then(|end| usize::try_from(end - at).ok()) {
            write.pad(size_bytes);
        }
        self.queue(DiskStep::Write(at, write));
    }

    /// Begins the open batch behind the bytes of a write, and fills up the last block of that.
    fn open_batch_behind(&mut self, write: &mut EntryBuffer) {
        let lead = write.bytes().chunks_exact(self.block_bytes).remainder();
        self.lead_bytes = lead.len();
        self.batch.clear();
        self.batch.push(lead);
        self.batch.push(&[0; ENTRY_HEADER_BYTES]);
        write.pad(write.bytes().len().next_multiple_of(self.block_bytes));
    }

    fn queue(&mut self, step: DiskStep<F::File>) {
        self.queued += 1;
        self.steps.send(step).ok(); // Or nothing is written any more.
    }

    /// The number of all steps so far. When they are done, everything is durable but the open batch.
    pub(crate) fn steps(&self) -> u64 {
        self.queued
    }

    /// The number of steps that are done.
    pub(crate) fn done(&self) -> u64 {
        self.output.done.load(Ordering::Acquire)
    }

    /// The steps on the disk that are left.
    pub(crate) fn flush(&self) -> Flush<F> {
        Flush { output: Arc::clone(&self.output), steps: self.queued }
    }

    /// Ends all writes, also those that other threads have begun or are still to begin.
    pub(crate) fn close(&mut self) {
        *lock(&self.output.output) = None;
    }

    /// Makes the first so many steps durable.
    ///
    /// # Errors
    /// Errors of the file system. Nothing is written after that.
    pub(crate) fn finish(&mut self, steps: u64) -> io::Result<()> {
        self.output.run(steps);
        if self.output.has_done(steps) {
            return Ok(());
        }
        let failure = lock(&self.output.output).take().and_then(|output| output.failure);
        Err(failure.unwrap_or_else(|| io::Error::other("the journal has ended")))
    }

    /// Begins another segment, and returns the one before. The open batch must be empty. With `is_direct`, its writes bypass the page
    /// cache if they can.
    ///
    /// # Errors
    /// Errors of the file system. Nothing has changed.
    pub(crate) fn begin_segment(
        &mut self,
        files: &F,
        size_bytes: u32,
        begun_at_ms: u64,
        is_direct: bool,
    ) -> io::Result<Option<ActiveSegment>> {
        assert!(!self.has_open_batch(), "a segment is begun between batches");
        let (identity, first_position) = (self.identity, self.next_position);
        let header = SegmentHeader { identity, first_position, size_bytes, begun_at_ms };
        let name = segment_name(first_position);
        let mut file = files.create(&format!("{name}{NEW_SUFFIX}"), size_bytes.into())?;
        self.block_bytes = if is_direct { file.bypass_cache().unwrap_or(1) } else { 1 };
        let mut write = EntryBuffer::with_capacity(SEGMENT_HEADER_BYTES + self.block_bytes);
        write.push(&header.write());
        self.open_batch_behind(&mut write);
        self.zeros = ZerosAhead::default();
        self.queue(DiskStep::Begin { file, name, header: write });
        Ok(self.active.replace(ActiveSegment { header, end: SEGMENT_HEADER_BYTES as u64 }))
    }
}
