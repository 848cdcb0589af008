//! The resource usage of this process, for the `process_*` metrics of Prometheus' client libraries.

use std::fs;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The resource usage of this process. A value is `None` if the platform does not report it.
#[derive(Debug, Default)]
pub struct ProcessUsage {
    /// The user and system CPU time of all threads.
    pub cpu_time: Option<Duration>,
    /// The resident set size, in bytes.
    pub resident_bytes: Option<u64>,
    /// The size of the address space, in bytes.
    pub virtual_bytes: Option<u64>,
    /// The number of threads.
    pub threads: Option<u64>,
    /// The number of open file descriptors.
    pub open_fds: Option<usize>,
    /// The soft limit on open file descriptors.
    pub max_fds: Option<u64>,
}

impl ProcessUsage {
    /// Measures the usage. This blocks for a time that grows with the number of open files.
    pub fn measure() -> Self {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let field = |name: &str| -> Option<u64> {
            let value = status.lines().find_map(|line| line.strip_prefix(name))?;
            value.split_whitespace().next()?.parse().ok()
        };
        Self {
            cpu_time: clock_gettime(ClockId::ProcessCPUTime).try_into().ok(),
            resident_bytes: field("VmRSS:").map(|kib| kib * 1024),
            virtual_bytes: field("VmSize:").map(|kib| kib * 1024),
            threads: field("Threads:"),
            open_fds: fs::read_dir("/dev/fd").ok().map(Iterator::count),
            max_fds: rlimit::Resource::NOFILE.get_soft().ok(),
        }
    }
}
