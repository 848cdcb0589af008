//! Measures the CPU time and memory of a process, excluding its children.

use std::fs;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::unistd::Pid;

/// The maximum lag of a process's CPU clock, which the kernel updates when the process sleeps or at
/// the next tick.
const CPU_CLOCK_LAG: Duration = Duration::from_millis(10);

/// A reader of a process's kernel statistics. Valid until the process is reaped.
#[derive(Clone)]
pub(crate) struct ProcessStatsReader {
    pid: Pid,
    status_path: String,
}

impl ProcessStatsReader {
    pub(crate) fn for_child(child: &Child) -> Result<Self> {
        Self::for_pid(child.id())
    }

    pub(crate) fn for_pid(pid: u32) -> Result<Self> {
        let pid = Pid::from_raw(i32::try_from(pid)?);
        Ok(Self { pid, status_path: format!("/proc/{pid}/status") })
    }

    /// Returns the user and system time of all threads, including those that have exited.
    #[cfg(target_os = "linux")]
    fn cpu_time(&self) -> Result<Duration> {
        use nix::time::{clock_getcpuclockid, clock_gettime};

        let clock = clock_getcpuclockid(self.pid).context("cannot find the process's CPU clock")?;
        Ok(clock_gettime(clock).context("cannot read the process's CPU clock")?.into())
    }

    #[cfg(not(target_os = "linux"))]
    fn cpu_time(&self) -> Result<Duration> {
        anyhow::bail!("measuring the CPU time of process {} requires Linux", self.pid)
    }

    /// Returns the peak resident memory so far, or `None` if the process has exited.
    pub(crate) fn peak_kib(&self) -> Option<u32> {
        parse_peak_kib(&fs::read_to_string(&self.status_path).ok()?)
    }
}

/// Measures a process from [`start`](Self::start) until [`current_usage`](Self::current_usage) or
/// [`final_usage`](Self::final_usage).
pub(crate) struct UsageMeter {
    stats: ProcessStatsReader,
    cpu_before: Duration,
    started_at: Instant,
}

/// The time and memory that a process used during a measurement.
pub(crate) struct ResourceUsage {
    pub(crate) elapsed: Duration,
    pub(crate) cpu: Duration,
    /// The peak resident memory since the process started.
    pub(crate) peak_kib: u32,
}

impl UsageMeter {
    pub(crate) fn start(stats: &ProcessStatsReader) -> Result<Self> {
        let stats = stats.clone();
        Ok(Self { cpu_before: stats.cpu_time()?, started_at: Instant::now(), stats })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns the usage of a process that is still running.
    pub(crate) fn current_usage(&self) -> Result<ResourceUsage> {
        let elapsed = self.elapsed();
        let peak_kib = self.stats.peak_kib();
        self.final_usage(elapsed, peak_kib)
    }

    /// Returns the usage of a process that may have exited but has not been reaped. `peak_kib` must
    /// have been read before it exited.
    pub(crate) fn final_usage(
        &self,
        elapsed: Duration,
        peak_kib: Option<u32>,
    ) -> Result<ResourceUsage> {
        thread::sleep(CPU_CLOCK_LAG);
        let cpu = self.stats.cpu_time()?.saturating_sub(self.cpu_before);
        let peak_kib = peak_kib.context("no VmHWM in /proc/PID/status")?;
        Ok(ResourceUsage { elapsed, cpu, peak_kib })
    }
}

fn parse_peak_kib(status: &str) -> Option<u32> {
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    peak.trim().strip_suffix(" kB")?.parse().ok()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::io::Write as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn peak_memory_is_parsed_from_proc_status() {
        let status = "Name:\tnode\nVmPeak:\t  9000 kB\nVmHWM:\t    1234 kB\nVmRSS:\t 1000 kB\n";
        assert_eq!(parse_peak_kib(status), Some(1234));
        assert_eq!(parse_peak_kib("Name:\tnode\nState:\tZ (zombie)\n"), None);
    }

    #[test]
    fn cpu_time_is_readable_until_process_is_reaped() {
        let script = "read go; i=0; while [ $i -lt 50000 ]; do i=$((i+1)); done; echo";
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        let meter = UsageMeter::start(&ProcessStatsReader::for_child(&child).unwrap()).unwrap();
        child.stdin.take().unwrap().write_all(b"go\n").unwrap();
        // EOF on stdout means that the process has exited.
        std::io::copy(&mut child.stdout.take().unwrap(), &mut std::io::sink()).unwrap();
        let usage = meter.final_usage(Duration::ZERO, Some(1)).unwrap();
        assert!(usage.cpu > Duration::from_millis(1), "{:?}", usage.cpu);
        child.wait().unwrap();
    }
}
