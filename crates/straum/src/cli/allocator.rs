//! Makes glibc's allocator hold little more memory than the broker uses.
//!
//! By default, each thread gets its own arena, each arena keeps up to 64 MiB of freed memory, and
//! free pages between allocations are never returned. The process then exceeds its budget although
//! its allocations do not.

use std::time::Duration;
use std::{io, thread};

use straum_broker::metrics::process::resident_bytes;

/// The time between two checks of the resident set size.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// The memory budget that each arena needs, in bytes.
const BUDGET_BYTES_PER_ARENA: usize = 512 * 1024 * 1024;

/// The size from which an allocation gets a mapping of its own, in bytes. The buffers of ordinary
/// requests are smaller, and so are reused: faulting them in would cost a fifth of the CPU time.
const MMAP_THRESHOLD_BYTES: i32 = 4 * 1024 * 1024;

/// The free memory at the top of an arena from which glibc returns that memory, in bytes.
const TRIM_THRESHOLD_BYTES: i32 = 8 * 1024 * 1024;

/// The number of equal steps into which the memory budget is divided.
const BUDGET_STEPS: u64 = 16;

/// The resident set size above which free pages are returned, in steps.
const TRIM_ABOVE_STEPS: u64 = 14;

/// Configures the allocator for a memory budget of `budget_bytes`. Must be called before any other
/// thread is started.
pub(super) fn configure(budget_bytes: usize) {
    let arenas = i32::try_from(budget_bytes / BUDGET_BYTES_PER_ARENA).unwrap_or(i32::MAX).max(1);
    let settings = [
        (libc::M_ARENA_MAX, arenas),
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES),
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

/// Starts a thread that returns free pages to the kernel while the process is near its budget.
pub(super) fn start_trimming(budget_bytes: usize) -> io::Result<()> {
    let step_bytes = budget_bytes as u64 / BUDGET_STEPS;
    // The smallest resident set size since the last trim.
    let mut low_bytes = 0;
    let watch = move || {
        loop {
            thread::sleep(CHECK_INTERVAL);
            let Some(bytes) = resident_bytes() else { continue };
            low_bytes = bytes.min(low_bytes);
            // Trimming blocks allocations, so it is repeated only once the process has grown again.
            if bytes > (TRIM_ABOVE_STEPS * step_bytes).max(low_bytes + step_bytes) {
                trim();
                low_bytes = resident_bytes().unwrap_or(0);
            }
        }
    };
    thread::Builder::new().name("trim-heap".to_owned()).spawn(watch).map(drop)
}

fn trim() {
    #[expect(unsafe_code, reason = "there is no safe wrapper")]
    // SAFETY: `malloc_trim` is thread-safe, and touches only memory that is not allocated.
    unsafe {
        libc::malloc_trim(0)
    };
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn free_pages_between_allocations_are_returned() {
        let pagemap = File::open("/proc/self/pagemap").unwrap();
        let is_resident = |address: &&usize| {
            let page = **address / rustix::param::page_size();
            let mut entry = [0; 8];
            pagemap.read_exact_at(&mut entry, page as u64 * 8).unwrap();
            u64::from_ne_bytes(entry) >> 63 == 1
        };
        let (freed, _retained): (Vec<_>, Vec<_>) =
            (0..1_000).map(|_| (vec![1_u8; 100_000], vec![1_u8; 100_000])).unzip();
        let holes: Vec<_> =
            freed.into_iter().map(|buffer| buffer[50_000..].as_ptr().addr()).collect();
        assert!(holes.iter().filter(is_resident).count() > 500);
        trim();
        assert!(holes.iter().filter(is_resident).count() < 500);
    }
}
