//! Kills the running node and its child processes when a signal terminates `straum-load`.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::Result;
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

/// The process group of the running node.
static RUNNING_NODE: Mutex<Option<Pid>> = Mutex::new(None);

/// Installs a handler that kills the running node on SIGINT and SIGTERM.
pub(crate) fn kill_node_on_signals() -> Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    thread::spawn(move || {
        for signal in signals.forever() {
            let running = lock_running_node(); // Held until exit, so that no other node can start.
            if let Some(node) = *running {
                kill_process_group(node, Signal::KILL).ok();
                wait_for_exit(node);
            }
            emulate_default_handler(signal).ok();
        }
    });
    Ok(())
}

/// Waits for the node to exit without reaping it, so that the thread that started it can collect
/// the exit status.
pub(crate) fn wait_for_exit(node: Pid) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    // An error means that the process has already been reaped.
    retry_on_intr(|| waitid(WaitId::Pid(node), options)).ok();
}

/// Locks the PID of the running node. Set it to `None` before reaping the process, because the PID
/// can then be reused.
pub(crate) fn lock_running_node() -> MutexGuard<'static, Option<Pid>> {
    RUNNING_NODE.lock().unwrap_or_else(PoisonError::into_inner)
}
