//! Terminal progress output, and the signal handling that stops a run early.

use std::io::{self, Stderr, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use straum_check::network::Envelope;
use straum_check::report::ProgressPrinter;
use straum_check::run::{RunObserver, RunProgress};

use crate::verdict::print_status;

pub(crate) struct TerminalObserver {
    progress: ProgressPrinter<Stderr>,
    log_send: bool,
    log_recv: bool,
    stop: Arc<AtomicBool>,
    stop_announced: bool,
}

impl TerminalObserver {
    pub(crate) fn new(log_send: bool, log_recv: bool) -> io::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            // A second signal terminates the process immediately.
            signal_hook::flag::register_conditional_default(signal, Arc::clone(&stop))?;
            signal_hook::flag::register(signal, Arc::clone(&stop))?;
        }
        let progress = ProgressPrinter::for_stderr();
        Ok(Self { progress, log_send, log_recv, stop, stop_announced: false })
    }

    pub(crate) fn clear_progress_line(&mut self) {
        self.progress.clear();
    }
}

impl RunObserver for TerminalObserver {
    fn on_progress(&mut self, snapshot: &RunProgress) {
        self.progress.print(snapshot);
    }

    fn on_send(&mut self, envelope: &Envelope) {
        if self.log_send {
            log_message("send", envelope);
        }
    }

    fn on_receive(&mut self, envelope: &Envelope) {
        if self.log_recv {
            log_message("recv", envelope);
        }
    }

    fn should_stop(&mut self) -> bool {
        let stop = self.stop.load(Ordering::Relaxed);
        if stop && !self.stop_announced {
            self.progress.clear();
            print_status(
                "stopping early and checking the history so far; signal again to exit immediately",
            );
        }
        self.stop_announced = stop;
        stop
    }
}

fn log_message(direction: &str, envelope: &Envelope) {
    let Envelope { src, dest, body, .. } = envelope;
    writeln!(io::stderr(), "{direction} {src} -> {dest} {body}").ok();
}
