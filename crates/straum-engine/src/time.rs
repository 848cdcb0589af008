//! The engine's notion of time. It has no clock, so the caller passes the time in.

/// A reading of the wall clock and the monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The wall-clock time, in Unix milliseconds. It may jump forward or backward.
    pub time_ms: u64,
    /// The monotonic time, in milliseconds since an arbitrary origin. It never goes backward and
    /// advances at a steady rate.
    pub elapsed_ms: u64,
}
