//! The time and random numbers, from the operating system. Only those who drive an engine ask for them, and
//! `options.rs` when a journal is begun.

use std::io;
use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use rustix::rand::{GetRandomFlags, getrandom};

use crate::identity::{IDENTITY_BYTES, Identity};
use crate::time::Now;

static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The current time, on the wall clock and on a monotonic one. A wall clock outside the range of [`Now`] is clamped.
pub fn now() -> Now {
    let milliseconds =
        |span: std::time::Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    Now {
        time_ms: milliseconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
        elapsed_ms: milliseconds(BEGAN.elapsed()),
    }
}

/// A random identity, which no other journal has.
pub(crate) fn random_identity() -> io::Result<Identity> {
    let mut bytes = [0; IDENTITY_BYTES];
    let mut filled = 0;
    while filled < bytes.len() {
        filled += getrandom(&mut bytes[filled..], GetRandomFlags::empty())?;
    }
    Ok(Identity::new(bytes))
}
