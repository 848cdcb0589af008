//! Decompression within the memory budget. The decompressed size of a batch is not known in
//! advance, so the work starts with a guess, and starts over with more memory if that is too small.

use std::sync::Arc;

use straum_protocol::records::{Decompressor, MAX_DECOMPRESSED_BYTES};

use crate::api::call::CloseConnection;
use crate::broker::handle::run_blocking;
use crate::limits::memory::Reservation;

/// The peak memory for each byte of the size limit: the output, and either the decoder's window or
/// the recompressed batches.
const BUFFERS: usize = 4;

/// The smallest size limit, in bytes. With [`BUFFERS`], it covers the largest LZ4 block.
const MIN_LIMIT_BYTES: usize = 1024 * 1024;

/// The factor by which the size limit grows. At first, a compression ratio of half that is assumed.
const GROWTH: usize = 4;

/// Runs work that decompresses batches of up to `compressed_bytes` on a blocking thread. It may run
/// several times. The last run has the largest size limit that one request can get.
///
/// # Errors
/// Fails if the request has no memory left, or the broker is shutting down.
pub(crate) async fn run_decompression<T: Send + 'static>(
    memory: &Reservation,
    compressed_bytes: usize,
    work: impl Fn(&Decompressor) -> T + Send + Sync + 'static,
) -> Result<T, CloseConnection> {
    let work = Arc::new(work);
    let held_bytes = memory.bytes();
    let max_bytes =
        (memory.max_growth_bytes() / BUFFERS).clamp(MIN_LIMIT_BYTES, MAX_DECOMPRESSED_BYTES);
    let mut limit_bytes = compressed_bytes / 2;
    loop {
        limit_bytes = (GROWTH * limit_bytes).clamp(MIN_LIMIT_BYTES, max_bytes);
        memory.grow(BUFFERS * limit_bytes).await?;
        let work = Arc::clone(&work);
        // Dropping `requester` with the request cancels the work. The memory is released only when
        // the work ends, even if its connection is evicted.
        let requester = Arc::new(());
        let decompressor = Decompressor::new(limit_bytes).cancel_with(&requester);
        let attempt = run_blocking(move || (work(&decompressor), decompressor.has_hit_limit()));
        let (output, has_hit_limit) = attempt.await?;
        memory.resize(held_bytes);

        if has_hit_limit && limit_bytes == max_bytes {
            tracing::warn!(
                limit_bytes,
                "records are too large to decompress; raise the broker's --memory"
            );
        }
        if !has_hit_limit || limit_bytes == max_bytes {
            return Ok(output);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};

    use futures_util::FutureExt;
    use straum_protocol::batch::HEADER_BYTES;
    use straum_protocol::compression::Codec;

    use super::*;
    use crate::limits::memory::{MemoryBudget, PinnedMemory};

    #[tokio::test]
    async fn work_stops_when_its_request_is_dropped() {
        let account =
            MemoryBudget::new(64 << 20, PinnedMemory::default()).open_account(String::new(), 1);
        let memory = account.empty_reservation();
        let barrier = Arc::new(Barrier::new(2));
        let (sender, results) = mpsc::channel();
        let dropped = Arc::clone(&barrier);
        let request = run_decompression(&memory, 1, move |decompressor| {
            dropped.wait();
            let compressed =
                Codec::Gzip(9).recompress_unless(&[0; HEADER_BYTES], b"records", || {
                    decompressor.is_canceled()
                });
            sender.send((decompressor.check_size(1).is_ok(), compressed.is_ok()))
        });
        assert!(request.now_or_never().is_none());
        barrier.wait();
        assert_eq!(results.recv(), Ok((false, false)));
    }
}
