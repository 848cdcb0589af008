//! Reads a response frame in chunks, including record batches that are still on disk.
//!
//! A batch is read only once everything before it has been written. A response of any size
//! therefore uses little memory, and the bytes are still in the CPU cache when they are written.
//! If there is memory to spare, another thread reads the next batches of a large response
//! meanwhile.

use std::mem;
use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use straum_engine::{ReadError, StoredPayload};
use straum_protocol::batch;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::api::call::{CloseConnection, FramePart, WRITE_CHUNK_BYTES};
use crate::api::server::ServerState;
use crate::broker::handle::{BrokerError, run_blocking};
use crate::limits::memory::{Account, Charge, READ_THREAD_BYTES};

/// The size of one read-ahead on another thread, in bytes. For smaller reads, waking the thread
/// costs more than it saves.
const READ_AHEAD_BYTES: usize = 1024 * 1024;

/// A reader over the unwritten parts of a response frame.
pub(crate) struct ResponseFrameReader<'a> {
    server: &'a ServerState,
    account: &'a Arc<Account>,
    parts: IntoIter<FramePart>,
    /// The buffer for the batches that are written next.
    buffer: Vec<u8>,
    /// Whether prefetching has been requested for all remaining batches.
    is_prefetch_requested: bool,
    /// The memory for the two buffers of a read-ahead.
    read_ahead_memory: Option<Charge>,
    /// The read-ahead of the [next batches](Self::next_batches).
    read_ahead_task: Option<JoinHandle<ReadAhead>>,
}

/// The result of a read-ahead.
struct ReadAhead {
    /// Whether all batches were in the page cache, and so are in the buffer.
    is_read: bool,
    buffer: Vec<u8>,
}

impl<'a> ResponseFrameReader<'a> {
    pub(crate) fn new(
        frame: Vec<FramePart>,
        server: &'a ServerState,
        account: &'a Arc<Account>,
    ) -> Self {
        let is_large = total_bytes(frame.iter().filter_map(on_disk_batch)) > 2 * READ_AHEAD_BYTES;
        let reserve = || account.try_charge_spare(2 * READ_AHEAD_BYTES);
        Self {
            server,
            account,
            parts: frame.into_iter(),
            buffer: Vec::new(),
            is_prefetch_requested: false,
            read_ahead_memory: is_large.then(reserve).flatten(),
            read_ahead_task: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.as_slice().is_empty()
    }

    /// Takes the next part if it is in memory. Returns `None` if it is on disk or the frame has
    /// ended.
    pub(crate) fn take_in_memory_part(&mut self) -> Option<Bytes> {
        let Some(FramePart::Bytes(bytes)) = self.parts.as_slice().first() else { return None };
        let bytes = bytes.clone();
        self.parts.next();
        Some(bytes)
    }

    /// Reads the next batches from disk. Returns an empty slice if the next part is in memory or
    /// the frame has ended.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if a batch cannot be read, since the frame length already
    /// includes it. When the client retries, the engine reads that part of the log up front, so the
    /// error can be reported in the response.
    pub(crate) async fn read_next_from_disk(&mut self) -> Result<&[u8], CloseConnection> {
        if self.parts.as_slice().first().and_then(on_disk_batch).is_none() {
            return Ok(&[]);
        }
        let batches = self.next_batches();
        debug_assert!(!batches.is_empty(), "the first batch is taken whatever its size");
        self.parts.nth(batches.len() - 1);
        let size_bytes = total_bytes(&batches);

        let mut is_read = false;
        let mut spare = Vec::new();
        if let Some(task) = self.read_ahead_task.take() {
            let read_ahead = task.await.map_err(|_| BrokerError::ShuttingDown)?;
            is_read = read_ahead.is_read;
            spare = mem::replace(&mut self.buffer, read_ahead.buffer);
        }
        self.start_read_ahead(spare);
        if !is_read {
            self.read_into_buffer(batches).await?;
        }
        Ok(&self.buffer[..size_bytes])
    }

    /// Returns the next on-disk batches, as many as fit in one write.
    fn next_batches(&self) -> Vec<StoredPayload> {
        let max_bytes =
            if self.read_ahead_memory.is_some() { READ_AHEAD_BYTES } else { WRITE_CHUNK_BYTES };
        let parts = self.parts.as_slice().iter().skip_while(|part| on_disk_batch(part).is_none());
        let mut batches = Vec::new();
        let mut size_bytes = 0;
        for next in parts.map_while(on_disk_batch) {
            size_bytes += next.size_bytes();
            if size_bytes > max_bytes && !batches.is_empty() {
                break;
            }
            batches.push(next.clone());
        }
        batches
    }

    /// Starts reading the next batches on another thread, if this reader has the memory. Errors are
    /// ignored, and resurface when the batches are read again.
    fn start_read_ahead(&mut self, mut buffer: Vec<u8>) {
        if self.read_ahead_memory.is_none() {
            return;
        }
        let batches = self.next_batches();
        if (1..=READ_AHEAD_BYTES).contains(&total_bytes(&batches)) {
            buffer.resize(READ_AHEAD_BYTES, 0);
            buffer.shrink_to_fit(); // It may have held a larger batch.
            let read = move || {
                let is_read = read_batches(&batches, false, &mut buffer).unwrap_or(false);
                ReadAhead { is_read, buffer }
            };
            self.read_ahead_task = Some(spawn_blocking(read));
        }
    }

    /// Reads batches into the buffer, on a blocking thread if they are not in the page cache.
    async fn read_into_buffer(
        &mut self,
        batches: Vec<StoredPayload>,
    ) -> Result<(), CloseConnection> {
        self.buffer.resize(total_bytes(&batches).max(self.buffer.len()), 0);
        let mut read = read_batches(&batches, false, &mut self.buffer);
        if let Ok(false) = read {
            let remaining = self.take_batches_to_prefetch();
            let mut buffer = mem::take(&mut self.buffer);
            let memory = self.account.try_charge_spare(READ_THREAD_BYTES);
            let blocking_read = move || {
                let to_prefetch = batches.iter().cloned().chain(remaining).collect();
                if let Some(prefetch) = StoredPayload::prefetch(to_prefetch)
                    && let Some(memory) = memory
                {
                    spawn_blocking(move || {
                        prefetch();
                        drop(memory);
                    });
                }
                (read_batches(&batches, true, &mut buffer), buffer)
            };
            (read, self.buffer) = run_blocking(blocking_read).await?;
        }
        match read {
            Ok(_) => Ok(()),
            Err(error) if error.is_deleted() => Err(CloseConnection(
                "records were deleted or moved before the client read the response".into(),
            )),
            Err(error) => {
                self.server.broker.health().report_corruption(&error);
                Err(CloseConnection(error.to_string()))
            }
        }
    }

    /// Returns the remaining on-disk batches on the first call, and nothing afterward.
    fn take_batches_to_prefetch(&mut self) -> Vec<StoredPayload> {
        if mem::replace(&mut self.is_prefetch_requested, true) {
            return Vec::new();
        }
        self.parts.as_slice().iter().filter_map(on_disk_batch).cloned().collect()
    }
}

/// Returns a part's batch if it is on disk.
fn on_disk_batch(part: &FramePart) -> Option<&StoredPayload> {
    match part {
        FramePart::OnDisk(stored) => Some(stored),
        FramePart::Bytes(_) => None,
    }
}

/// Returns the total size of the batches, in bytes.
fn total_bytes<'a>(batches: impl IntoIterator<Item = &'a StoredPayload>) -> usize {
    batches.into_iter().map(StoredPayload::size_bytes).sum()
}

/// Reads batches back to back into `bytes`, in the form that consumers receive. Returns `false` if
/// a read would block on the disk and `may_block` is not set.
fn read_batches(
    batches: &[StoredPayload],
    may_block: bool,
    mut bytes: &mut [u8],
) -> Result<bool, ReadError> {
    for stored in batches {
        let (batch, rest) = bytes.split_at_mut(stored.size_bytes());
        if !stored.read(may_block, batch)? {
            return Ok(false);
        }
        batch::set_prefix(batch, stored.next_offset());
        bytes = rest;
    }
    Ok(true)
}
