//! The resource usage of this process, for the `process_*` metrics of Prometheus' client libraries.

use std::fs;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The resource usage of this process. A value is `None` if the platform does not report it.
#[derive(Debug, Default)]
pub(crate) struct ProcessUsage {
    /// The user and system CPU time of all threads.
    pub(crate) cpu_time: Option<Duration>,
    /// The resident set size, in bytes.
    pub(crate) resident_bytes: Option<u64>,
    /// The size of the address space, in bytes.
    pub(crate) virtual_bytes: Option<u64>,
    /// The number of threads.
    pub(crate) threads: Option<u64>,
    /// The number of open file descriptors.
    pub(crate) open_fds: Option<usize>,
    /// The soft limit on open file descriptors.
    pub(crate) max_fds: Option<u64>,
}

impl ProcessUsage {
    /// Measures the usage. This blocks for a time that grows with the number of open files.
    pub(crate) fn measure() -> Self {
        Self {
            cpu_time: clock_gettime(ClockId::ProcessCPUTime).try_into().ok(),
            resident_bytes: resident_bytes(),
            virtual_bytes: read_status("VmSize:").map(|kib| kib * 1024),
            threads: read_status("Threads:"),
            open_fds: fs::read_dir("/dev/fd").ok().map(Iterator::count),
            max_fds: rlimit::Resource::NOFILE.get_soft().ok(),
        }
    }
}

/// Returns the resident set size of this process, in bytes, if the platform reports it.
pub fn resident_bytes() -> Option<u64> {
    read_status("VmRSS:").map(|kib| kib * 1024)
}

fn read_status(field: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(field))?;
    value.split_whitespace().next()?.parse().ok()
}
