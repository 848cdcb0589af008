//! The parts of a response, of which some are record batches that are still on the disk. These are read when all before them is written:
//! so a response of any size takes little memory, and what is written is still in the processor's cache. For a few long responses, another
//! thread reads the next batches meanwhile.

use std::mem;
use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use straum_engine::{ReadError, StoredRecord};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::api::call::{CloseConnection, FramePart, PIECE_BYTES};
use crate::api::server::Server;
use crate::broker::handle::{BrokerError, run_blocking};
use crate::protocol::batch;

/// The size of what another thread reads at once, in bytes. For less, waking it takes longer than it saves.
const AHEAD_BYTES: usize = 1024 * 1024;

/// The parts that are left of a response.
pub(crate) struct PartsLeft<'a> {
    server: &'a Server,
    parts: IntoIter<FramePart>,
    /// Memory for the batches that are written next.
    buffer: Vec<u8>,
    /// Whether the system knows of all batches that are left.
    are_prefetched: bool,
    /// Allows another thread to read, and the memory for that.
    ahead_permit: Option<OwnedSemaphorePermit>,
    /// Its work on the [next batches](Self::next_batches): whether it got all from the page cache, and their memory.
    ahead: Option<JoinHandle<(bool, Vec<u8>)>>,
}

impl<'a> PartsLeft<'a> {
    pub(crate) fn new(frame: Vec<FramePart>, server: &'a Server) -> Self {
        let is_long = total_bytes(frame.iter().filter_map(stored)) > 2 * AHEAD_BYTES;
        let permit = || Arc::clone(&server.limits.ahead_permits).try_acquire_owned().ok();
        Self {
            server,
            parts: frame.into_iter(),
            buffer: Vec::new(),
            are_prefetched: false,
            ahead_permit: is_long.then(permit).flatten(),
            ahead: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.as_slice().is_empty()
    }

    /// The next bytes that are in memory; none if batches from the disk come next, or the end.
    pub(crate) fn next_ready(&mut self) -> Option<Bytes> {
        let Some(FramePart::Bytes(bytes)) = self.parts.as_slice().first() else { return None };
        let bytes = bytes.clone();
        self.parts.next();
        Some(bytes)
    }

    /// Reads the next batches from the disk. There are none at the end, and before bytes that are in memory.
    ///
    /// # Errors
    /// [`CloseConnection`], if a batch cannot be read: its size is promised already. When the client asks again, the journal reads what lies
    /// near it first, and the client is told of the error.
    pub(crate) async fn read_next(&mut self) -> Result<&[u8], CloseConnection> {
        if self.parts.as_slice().first().and_then(stored).is_none() {
            return Ok(&[]);
        }
        let batches = self.next_batches();
        self.parts.nth(batches.len() - 1);
        let size_bytes = total_bytes(&batches);
        let (mut is_read, mut spare) = (false, Vec::new());
        if let Some(ahead) = self.ahead.take() {
            (is_read, spare) = ahead.await.map_err(|_| BrokerError::ShuttingDown)?;
            mem::swap(&mut self.buffer, &mut spare);
        }
        self.read_ahead(spare);
        if !is_read {
            self.read(batches).await?;
        }
        Ok(&self.buffer[..size_bytes])
    }

    /// The next batches that are on the disk, as many as are written at once.
    fn next_batches(&self) -> Vec<StoredRecord> {
        let most_bytes = if self.ahead_permit.is_some() { AHEAD_BYTES } else { PIECE_BYTES };
        let parts = self.parts.as_slice().iter().skip_while(|part| stored(part).is_none());
        let (mut batches, mut size_bytes) = (Vec::new(), 0);
        for next in parts.map_while(stored) {
            size_bytes += next.size_bytes();
            if size_bytes > most_bytes && !batches.is_empty() {
                break;
            }
            batches.push(next.clone());
        }
        batches
    }

    /// Has another thread read the next batches, if that is allowed. Its errors show when they are read again.
    fn read_ahead(&mut self, mut buffer: Vec<u8>) {
        if self.ahead_permit.is_none() {
            return;
        }
        let batches = self.next_batches();
        if (1..=AHEAD_BYTES).contains(&total_bytes(&batches)) {
            buffer.resize(AHEAD_BYTES, 0);
            buffer.shrink_to_fit(); // It may have had a larger batch.
            let read = move || (read_all(&batches, false, &mut buffer).unwrap_or(false), buffer);
            self.ahead = Some(spawn_blocking(read));
        }
    }

    /// Reads batches into the buffer, on another thread if the disk has to be waited for.
    async fn read(&mut self, batches: Vec<StoredRecord>) -> Result<(), CloseConnection> {
        self.buffer.resize(total_bytes(&batches).max(self.buffer.len()), 0);
        let mut read = read_all(&batches, false, &mut self.buffer);
        if let Ok(false) = read {
            let (later, mut buffer) = (self.not_prefetched(), mem::take(&mut self.buffer));
            let permits = Arc::clone(&self.server.limits.prefetch_permits);
            let wait = move || {
                let all = batches.iter().cloned().chain(later).collect();
                if let Some(read_ahead) = StoredRecord::prefetch(all)
                    && let Ok(permit) = permits.try_acquire_owned()
                {
                    spawn_blocking(move || {
                        read_ahead();
                        drop(permit);
                    });
                }
                (read_all(&batches, true, &mut buffer), buffer)
            };
            (read, self.buffer) = run_blocking(wait).await?;
        }
        match read {
            Ok(_) => Ok(()),
            Err(reason) if reason.is_removal() => {
                Err(CloseConnection("records were removed or moved before it took them".into()))
            }
            Err(reason) => Err(CloseConnection(reason.to_string())),
        }
    }

    /// The batches that are left, the first time.
    fn not_prefetched(&mut self) -> Vec<StoredRecord> {
        if mem::replace(&mut self.are_prefetched, true) {
            return Vec::new();
        }
        self.parts.as_slice().iter().filter_map(stored).cloned().collect()
    }
}

/// The batch of a part, if it is on the disk.
fn stored(part: &FramePart) -> Option<&StoredRecord> {
    match part {
        FramePart::Stored(stored) => Some(stored),
        FramePart::Bytes(_) => None,
    }
}

/// The size of batches together, in bytes.
fn total_bytes<'a>(batches: impl IntoIterator<Item = &'a StoredRecord>) -> usize {
    batches.into_iter().map(StoredRecord::size_bytes).sum()
}

/// Reads batches one behind the other, as consumers get them. Returns false if the disk would have to be waited for, and `may_wait` is false.
fn read_all(
    batches: &[StoredRecord],
    may_wait: bool,
    mut bytes: &mut [u8],
) -> Result<bool, ReadError> {
    for stored in batches {
        let (batch, behind) = bytes.split_at_mut(stored.size_bytes());
        if !stored.read(may_wait, batch)? {
            return Ok(false);
        }
        batch::set_prefix(batch, stored.next_offset());
        bytes = behind;
    }
    Ok(true)
}
