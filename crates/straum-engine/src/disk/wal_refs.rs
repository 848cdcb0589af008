//! Large payloads that are only in a WAL segment that has not been sorted yet.
//!
//! Payloads stay in memory until they are sorted, so that consumers at the end of a log need no
//! I/O. In a log that nobody is reading, a large payload is not copied to memory at all: its frame
//! holds a [`WalRef`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::chunk::{Chunk, WalRef};
use crate::errors::ReadError;
use crate::files::names::wal_segment_name;
use crate::files::{Directory, ReadFile};
use crate::identity::JournalId;
use crate::offset::Position;
use crate::read::{ChunkSlice, Payloads, RefResolver};

/// The time after a read during which a log is assumed to have a reader.
const READER_TIMEOUT_MS: u64 = 60_000;

/// The number of logs that [`RecentReaders`] tells apart.
const TRACKED_SLOTS: usize = 4_096;

/// Which logs have been read recently. A wrong answer affects only performance.
#[derive(Debug)]
pub(crate) struct RecentReaders {
    /// By slot: until when the log counts as being read, in Unix milliseconds.
    expires_at_ms: Box<[AtomicU64]>,
}

impl Default for RecentReaders {
    fn default() -> Self {
        Self { expires_at_ms: (0..TRACKED_SLOTS).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl RecentReaders {
    pub(crate) fn record_read(&self, slot: u32, now_ms: u64) {
        self.entry(slot).store(now_ms.saturating_add(READER_TIMEOUT_MS), Ordering::Relaxed);
    }

    pub(super) fn has_reader(&self, slot: u32, now_ms: u64) -> bool {
        now_ms < self.entry(slot).load(Ordering::Relaxed)
    }

    fn entry(&self, slot: u32) -> &AtomicU64 {
        &self.expires_at_ms[slot as usize % TRACKED_SLOTS]
    }
}

/// Reads the payloads that [`WalRef`]s refer to. No file is deleted while a read plan holds this.
#[derive(Debug)]
pub(crate) struct WalRefReader<F> {
    pub(super) files: Arc<F>,
    pub(super) journal_id: JournalId,
}

impl<F: Directory> WalRefReader<F> {
    /// Returns the chunk with its payload read and verified, or `None` if it has no reference.
    /// `open` caches the last segment that was opened.
    pub(super) fn load(
        &self,
        chunk: &Chunk,
        open: &mut Option<(Position, F::File)>,
    ) -> Result<Option<Chunk>, ReadError> {
        let Some(WalRef { segment, location }) = chunk.wal_ref() else { return Ok(None) };
        let name = wal_segment_name(segment);
        let pos = location.pos.into();
        let io_error = |error: io::Error| ReadError::Io { file: name.clone(), error };
        let file = match open.take() {
            Some((position, file)) if position == segment => file,
            _ => self.files.open(&name).map_err(io_error)?,
        };
        let (_, file) = open.insert((segment, file));
        let read = |payload: &mut [u8]| {
            file.read_at(pos, payload).map_err(io_error)?;
            let is_intact = self.journal_id.checksum(&[pos], payload) == location.crc;
            is_intact
                .then_some(())
                .ok_or_else(|| ReadError::Corrupt { file: name.clone(), byte: pos })
        };
        let counts = chunk.counts();
        let start_bytes = chunk.log_byte_range().start;
        Chunk::from_single_payload(
            chunk.first_offset(),
            start_bytes,
            counts.offsets,
            chunk.base_time_ms(),
            counts.bytes,
            read,
        )
        .map(Some)
    }
}

impl<F: Directory> RefResolver for WalRefReader<F> {
    fn resolve(&self, payloads: Payloads) -> Result<Payloads, ReadError> {
        let mut resolved = Payloads::default();
        let mut open = None;
        for slice in payloads.into_chunk_slices() {
            let loaded = match &slice {
                ChunkSlice::Shared { chunk, .. } => self.load(chunk, &mut open),
                ChunkSlice::Copied(_) => Ok(None),
            };
            match loaded {
                Ok(loaded) => resolved.push(loaded.map_or(slice, ChunkSlice::from_chunk)),
                Err(error) if resolved.is_empty() => return Err(error),
                Err(_) => break, // Only a read that starts at the unreadable payload fails.
            }
        }
        Ok(resolved)
    }

    fn is_remote(&self) -> bool {
        false
    }
}
