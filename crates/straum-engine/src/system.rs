//! Time and randomness from the operating system. Only the code that drives an engine uses this
//! module, along with `options.rs` when it opens a journal.

use std::io;
use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::identity::{JOURNAL_ID_BYTES, JournalId};
use crate::platform;
use crate::time::Now;

static STARTED_AT: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the current wall-clock and monotonic time. A wall clock outside the range of [`Now`] is
/// clamped.
pub fn now() -> Now {
    let to_millis =
        |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Now {
        time_ms: to_millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
        elapsed_ms: to_millis(STARTED_AT.elapsed()),
    }
}

/// Generates a random, unique journal id.
pub(crate) fn random_journal_id() -> io::Result<JournalId> {
    let mut bytes = [0; JOURNAL_ID_BYTES];
    platform::fill_random(&mut bytes)?;
    Ok(JournalId::new(bytes))
}

/// Generates a random number.
pub(crate) fn random_u64() -> io::Result<u64> {
    let mut bytes = [0; size_of::<u64>()];
    platform::fill_random(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
