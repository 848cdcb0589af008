//! Makes glibc's allocator hold little more memory than the broker uses.
//!
//! By default, each thread gets its own arena, and each arena keeps up to 64 MiB of freed memory.
//! The process then exceeds its budget although its allocations do not: `docs/benchmarks.md` has
//! the figures.

/// Configures the allocator for a memory budget of `budget_bytes`. Must be called before any other
/// thread is started.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(super) fn configure(budget_bytes: usize) {
    const MIB: i32 = 1 << 20;
    let settings = [
        (libc::M_ARENA_MAX, i32::try_from(budget_bytes >> 29).unwrap_or(i32::MAX).max(1)),
        // Buffers for ordinary requests are reused. Faulting them in costs a fifth of the CPU time.
        (libc::M_MMAP_THRESHOLD, 4 * MIB),
        (libc::M_TRIM_THRESHOLD, 8 * MIB),
    ];
    for (parameter, value) in settings {
        #[expect(unsafe_code, reason = "there is no safe wrapper")]
        // SAFETY: `mallopt` takes two integers, and ignores invalid ones. It must not race with an
        // allocation on another thread, and there is none yet.
        unsafe {
            libc::mallopt(parameter, value)
        };
    }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(super) fn configure(_: usize) {}
