//! The parts of a response, of which some are record batches that are still on the disk. These are read when all before them is written:
//! so a response of any size takes little memory, and what is written is still in the processor's cache.

use std::mem;
use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use straum::{ReadError, StoredRecord};
use tokio::sync::Semaphore;

use crate::broker::thread::run_blocking;
use crate::kafka::batch;
use crate::server::call::{CloseConnection, FramePart, PIECE_BYTES};

/// The parts that are left of a response.
pub(crate) struct PartsLeft {
    parts: IntoIter<FramePart>,
    /// Memory for the batches that are read next.
    buffer: Vec<u8>,
    /// Whether the system knows of all batches that are left.
    are_prefetched: bool,
}

impl PartsLeft {
    pub(crate) fn new(frame: Vec<FramePart>) -> Self {
        Self { parts: frame.into_iter(), buffer: Vec::new(), are_prefetched: false }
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
    pub(crate) async fn read_next(
        &mut self,
        prefetch_permits: &Arc<Semaphore>,
    ) -> Result<&[u8], CloseConnection> {
        let (batches, size_bytes) = self.next_batches();
        if self.buffer.len() < size_bytes {
            self.buffer.resize(size_bytes, 0);
        }
        let mut read = read_all(&batches, false, &mut self.buffer);
        if let Ok(false) = read {
            let (later, mut buffer) = (self.not_prefetched(), mem::take(&mut self.buffer));
            let permits = Arc::clone(prefetch_permits);
            let wait = move || {
                let all = batches.iter().cloned().chain(later).collect();
                if let Some(read_ahead) = StoredRecord::prefetch(all)
                    && let Ok(permit) = permits.try_acquire_owned()
                {
                    tokio::task::spawn_blocking(move || {
                        read_ahead();
                        drop(permit);
                    });
                }
                (read_all(&batches, true, &mut buffer), buffer)
            };
            (read, self.buffer) = run_blocking(wait).await?;
        }
        match read {
            Ok(_) => Ok(&self.buffer[..size_bytes]),
            Err(reason) if reason.is_removal() => {
                Err(CloseConnection("records were removed or moved before it took them".into()))
            }
            Err(reason) => Err(CloseConnection(reason.to_string())),
        }
    }

    /// Takes the next batches that are on the disk, as many as are written at once, with their size in bytes.
    fn next_batches(&mut self) -> (Vec<StoredRecord>, usize) {
        let (mut batches, mut size_bytes) = (Vec::new(), 0);
        while let Some(FramePart::Stored(next)) = self.parts.as_slice().first()
            && (batches.is_empty() || size_bytes + next.size_bytes() <= PIECE_BYTES)
        {
            size_bytes += next.size_bytes();
            batches.push(next.clone());
            self.parts.next();
        }
        (batches, size_bytes)
    }

    /// The batches that are left, the first time.
    fn not_prefetched(&mut self) -> Vec<StoredRecord> {
        if mem::replace(&mut self.are_prefetched, true) {
            return Vec::new();
        }
        let stored = |part: &FramePart| match part {
            FramePart::Stored(stored) => Some(stored.clone()),
            FramePart::Bytes(_) => None,
        };
        self.parts.as_slice().iter().filter_map(stored).collect()
    }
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
