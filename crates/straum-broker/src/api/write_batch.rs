//! The size limit of the write batches that grow with their request.

use straum_engine::WriteBatch;

/// The maximum size of a [`size_limited_write_batch`], in bytes.
pub(super) const MAX_WRITE_BATCH_BYTES: usize = 4 << 20;

/// Creates a size-limited write batch for requests that need one command per partition. Each
/// command repeats the group id or transactional id, so without the limit a 1 MB request could use
/// gigabytes.
pub(super) fn size_limited_write_batch() -> WriteBatch {
    WriteBatch::with_limit(MAX_WRITE_BATCH_BYTES)
}
