//! Live progress output on the terminal.

use std::io::{self, IsTerminal, Stderr, Write};

use super::formatting::{format_count, truncate};
use crate::measure::to_f64;
use crate::run::RunProgress;
use crate::time::{MILLISECOND, Nanos, SECOND, to_seconds};

/// Formats a progress line: `  12.0 s of 20 s   1,003/s   ok 12,034   fail 0   info 3   nemesis:
/// kill n1`. Outside the workload, the phase replaces the limit and rate: `  15.1 s   final polls
/// ok 12,034 …`.
fn format_progress_line(progress: &RunProgress, rate_per_s: f64) -> String {
    let faults = if progress.faults.is_empty() {
        String::new()
    } else {
        format!("   nemesis: {}", progress.faults.join(", "))
    };
    let position = if progress.phase == "workload" {
        let rate = super::formatting::format_three_digits(rate_per_s);
        format!("of {:.0} s   {rate:>7}/s", to_seconds(progress.time_limit_ns))
    } else {
        format!("  {}", progress.phase)
    };
    format!(
        "{:6.1} s {position}   ok {}   fail {}   info {}{faults}",
        to_seconds(progress.elapsed_ns),
        format_count(progress.outcomes.ok),
        format_count(progress.outcomes.fail),
        format_count(progress.outcomes.info),
    )
}

/// A progress display that redraws one line on a terminal, and otherwise prints a line every few
/// seconds.
#[derive(Debug)]
pub struct ProgressPrinter<W> {
    writer: W,
    redraws: bool,
    /// The most recently printed snapshot.
    last_printed: RunProgress,
}

/// Maximum line width, in characters. A wrapped line cannot be redrawn.
const WIDTH_CHARS: usize = 79;

/// The time between updates on a terminal, and between lines elsewhere.
const REDRAW_INTERVAL: Nanos = 200 * MILLISECOND;
const LINE_INTERVAL: Nanos = 5 * SECOND;

impl ProgressPrinter<Stderr> {
    /// Creates a printer for stderr.
    pub fn for_stderr() -> Self {
        let stderr = io::stderr();
        let redraws = stderr.is_terminal();
        Self::new(stderr, redraws)
    }
}

impl<W: Write> ProgressPrinter<W> {
    /// Creates a printer for `writer`. Set `redraws` only if it handles `\r`.
    fn new(writer: W, redraws: bool) -> Self {
        Self { writer, redraws, last_printed: RunProgress::default() }
    }

    /// Returns the time of the next line. [`print`](Self::print) does nothing until then.
    fn next_print_time(&self) -> Nanos {
        self.last_printed.elapsed_ns + if self.redraws { REDRAW_INTERVAL } else { LINE_INTERVAL }
    }

    /// Prints a line if one is due. Write errors are ignored.
    pub fn print(&mut self, progress: &RunProgress) {
        if progress.elapsed_ns < self.last_printed.elapsed_ns {
            // Elapsed time restarts from 0 when the workload starts.
            self.last_printed = RunProgress::default();
        }
        if progress.elapsed_ns < self.next_print_time() {
            return;
        }
        let completed =
            progress.outcomes.total().saturating_sub(self.last_printed.outcomes.total());
        let rate_per_s =
            to_f64(completed) / to_seconds(progress.elapsed_ns - self.last_printed.elapsed_ns);
        let line = format_progress_line(progress, rate_per_s);
        let _ = if self.redraws {
            write!(self.writer, "\r\x1b[K{}", truncate(&line, WIDTH_CHARS))
        } else {
            writeln!(self.writer, "{line}")
        };
        let _ = self.writer.flush();
        self.last_printed = progress.clone();
    }

    /// Clears the line.
    pub fn clear(&mut self) {
        if self.redraws {
            let _ = write!(self.writer, "\r\x1b[K");
            let _ = self.writer.flush();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::OutcomeCounts;

    fn progress_at(at_s: Nanos, ok: u64) -> RunProgress {
        RunProgress {
            elapsed_ns: at_s * SECOND,
            time_limit_ns: 20 * SECOND,
            phase: "workload",
            outcomes: OutcomeCounts { ok, ..OutcomeCounts::default() },
            ..RunProgress::default()
        }
    }

    #[test]
    fn line_shows_rate_and_faults() {
        let mut current = progress_at(12, 12_034);
        current.faults = vec!["partition n0 | n1 n2".to_owned(), "pause n1".to_owned()];
        assert_eq!(
            format_progress_line(&current, 1_003.4),
            "  12.0 s of 20 s     1,003/s   ok 12,034   fail 0   info 0   \
             nemesis: partition n0 | n1 n2, pause n1"
        );
    }

    #[test]
    fn line_shows_phase_outside_workload() {
        let mut current = progress_at(25, 7);
        current.phase = "final polls";
        assert_eq!(
            format_progress_line(&current, 0.599),
            "  25.0 s   final polls   ok 7   fail 0   info 0"
        );
    }

    #[test]
    fn slow_startup_does_not_suppress_workload_progress() {
        let mut progress = ProgressPrinter::new(Vec::new(), false);
        progress.print(&RunProgress { phase: "starting", ..progress_at(9, 0) });
        for second in 1..=6 {
            progress.print(&progress_at(second, second * 100));
        }
        let text = String::from_utf8(progress.writer).unwrap();
        assert!(text.contains("starting") && text.contains("5.0 s of 20 s       100/s"), "{text}");
    }

    #[test]
    fn non_terminal_prints_every_five_seconds() {
        let mut progress = ProgressPrinter::new(Vec::new(), false);
        for second in 1..=11 {
            progress.print(&progress_at(second, second * 100));
        }
        let text = String::from_utf8(progress.writer).unwrap();
        assert_eq!(text.lines().count(), 2, "{text}");
        assert!(text.contains("10.0 s of 20 s       100/s   ok 1,000"), "{text}");
    }

    #[test]
    fn terminal_line_is_redrawn_without_wrapping() {
        let mut progress = ProgressPrinter::new(Vec::new(), true);
        let mut current = progress_at(1, 7);
        current.faults = vec!["kill n1".to_owned(); 20];
        progress.print(&current);
        let text = String::from_utf8(progress.writer).unwrap();
        let line = text.strip_prefix("\r\x1b[K").unwrap();
        assert!(!line.contains('\n') && line.chars().count() == 79, "{line}");
    }
}
