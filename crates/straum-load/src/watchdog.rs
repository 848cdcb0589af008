//! Kills an unresponsive node so that no run hangs. It never fires while the load generator itself
//! is busy.

use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

/// A counter that is incremented at the start and end of each wait for the node, so it is odd while
/// the load generator is waiting. A wait ends at the first byte, so a long reply does not count as
/// a stall.
#[derive(Clone, Default)]
pub(crate) struct WaitSequence {
    counter: Arc<AtomicU64>,
}

impl WaitSequence {
    /// Runs `wait`, which may block on the node indefinitely, and counts it as a wait. Calls must
    /// not be nested.
    pub(crate) fn track<T>(&self, wait: impl FnOnce() -> T) -> T {
        let before = self.counter.fetch_add(1, Ordering::Relaxed);
        debug_assert!(!is_waiting(before), "waits must not be nested");
        let result = wait();
        self.counter.fetch_add(1, Ordering::Relaxed);
        result
    }

    fn get(&self) -> u64 {
        self.counter.load(Ordering::Relaxed)
    }
}

pub(crate) struct Watchdog {
    done: Sender<()>,
    thread: JoinHandle<bool>,
}

impl Watchdog {
    /// Starts a watchdog that kills the child's process group if a single wait spans two
    /// consecutive checks.
    pub(crate) fn start(child: &Child, waits: WaitSequence, interval: Duration) -> Self {
        let group = Pid::from_child(child);
        let (done, disarmed) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut previous = waits.get();
            while disarmed.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let current = waits.get();
                if is_stalled(previous, current) {
                    return kill_process_group(group, Signal::KILL).is_ok();
                }
                previous = current;
            }
            false
        });
        Self { done, thread }
    }

    /// Stops the watchdog and returns whether it killed the child.
    pub(crate) fn disarm(self) -> bool {
        drop(self.done);
        self.thread.join().unwrap_or(false)
    }
}

/// Returns whether the same wait has been in progress since the previous check.
fn is_stalled(previous: u64, current: u64) -> bool {
    current == previous && is_waiting(current)
}

fn is_waiting(counter: u64) -> bool {
    counter % 2 == 1
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use super::*;

    const SHORT_INTERVAL: Duration = Duration::from_millis(1);

    fn spawn_sleep(seconds: &str) -> Child {
        Command::new("sleep").arg(seconds).process_group(0).spawn().unwrap()
    }

    #[test]
    fn unresponsive_child_is_killed() {
        let mut child = spawn_sleep("1000");
        let waits = WaitSequence::default();
        let watchdog = Watchdog::start(&child, waits.clone(), SHORT_INTERVAL);
        assert!(!waits.track(|| child.wait()).unwrap().success());
        assert!(watchdog.disarm());
    }

    #[test]
    fn child_is_not_killed_while_generator_is_busy() {
        let mut child = spawn_sleep("0.2");
        let waits = WaitSequence::default();
        let watchdog = Watchdog::start(&child, waits.clone(), SHORT_INTERVAL);
        assert!(
            child.wait().unwrap().success(),
            "the watchdog must not fire outside a tracked wait"
        );
        assert!(!watchdog.disarm());
    }

    #[test]
    fn completed_wait_is_not_a_stall() {
        let waits = WaitSequence::default();
        let first = waits.track(|| waits.get());
        assert!(is_stalled(first, first));
        assert!(!is_stalled(first, waits.get()), "the wait has ended");
        assert!(!is_stalled(first, waits.track(|| waits.get())), "this is a different wait");
    }
}
