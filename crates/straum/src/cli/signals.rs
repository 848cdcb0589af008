//! Handles SIGTERM and SIGINT for the whole life of a broker.
//!
//! The default action is not enough while the broker starts, because the kernel discards a signal
//! without a handler if the process has id 1, as it does in a container.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, process};

use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

pub(super) struct StopSignal {
    is_serving: Arc<AtomicBool>,
    received: JoinHandle<()>,
}

impl StopSignal {
    /// Makes either signal exit the process at once, with code 0. No client is connected yet, and
    /// recovery is safe to interrupt. Must be called within a runtime.
    pub(super) fn exit_during_startup() -> io::Result<Self> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let is_serving = Arc::new(AtomicBool::new(false));
        let received = tokio::spawn({
            let is_serving = Arc::clone(&is_serving);
            async move {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                }
                if !is_serving.load(Ordering::SeqCst) {
                    process::exit(0);
                }
            }
        });
        Ok(Self { is_serving, received })
    }

    /// Ends the startup: from now on, a signal only completes the returned future.
    pub(super) fn into_graceful(self) -> impl Future {
        self.is_serving.store(true, Ordering::SeqCst);
        self.received
    }
}
