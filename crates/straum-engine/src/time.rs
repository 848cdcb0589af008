//! The time, which is passed in: the engine has no clock.

/// A moment on two clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Milliseconds since 1970. This clock may be set, forth and back.
    pub time_ms: u64,
    /// Milliseconds since some moment in the past. This clock only goes forward, at the same rate.
    pub elapsed_ms: u64,
}
