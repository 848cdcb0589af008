//! Output of a run: live progress, the terminal summary, `results.json` and `report.html`.

mod anomalies;
mod charts;
mod formatting;
mod html;
mod messages;
mod operations;
mod page;
mod progress;
mod results;
mod summary;
mod timeline;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use formatting::pluralize;
pub use progress::ProgressPrinter;
pub use results::to_json;
pub use summary::{render_summary, should_use_color};

use crate::checker::Verdict;
use crate::history::{History, NodeCrash};
use crate::measure::{Measurements, ratio, to_f64};
use crate::network::{MessageCounts, TracedMessage};
use crate::time::{Nanos, to_seconds};

/// The input to all reports of a finished run.
#[derive(Clone, Copy, Debug)]
pub struct FinishedRun<'a> {
    /// The workload options as name-value pairs, in display order.
    pub options: &'a [(&'a str, String)],
    /// The command line.
    pub command: &'a str,
    /// The seed, if known.
    pub seed: Option<u64>,
    /// The formatted start time.
    pub started: &'a str,
    /// The time from the start of the run to the end of the workload, excluding the final polls.
    pub elapsed_ns: Nanos,
    /// The number of nodes.
    pub node_count: usize,
    /// The recorded history.
    pub history: &'a History,
    /// The checker's verdict.
    pub verdict: &'a Verdict,
    /// The history's statistics.
    pub measurements: &'a Measurements,
    /// Network message counts. All 0 if messages were not counted.
    pub counts: &'a MessageCounts,
    /// The first network messages, in send order. May be empty.
    pub trace: &'a [TracedMessage],
    /// The last lines of each node's stderr. May be empty.
    pub stderr_tails: &'a [String],
    /// An existing directory for `results.json` and `report.html`.
    pub out: &'a Path,
}

impl FinishedRun<'_> {
    /// Returns the command that repeats the run with the same seed. The seed is inserted before
    /// `--`, because later arguments go to the node.
    fn rerun_command(&self) -> String {
        let separator = self.command.find(" -- ").unwrap_or(self.command.len());
        let (checker_args, node_args) = self.command.split_at(separator);
        match self.seed {
            Some(seed) if !checker_args.contains(" --seed") => {
                format!("{checker_args} --seed {seed}{node_args}")
            }
            _ => self.command.to_owned(),
        }
    }

    /// Returns messages per operation, or `None` if messages were not counted.
    fn messages_per_operation(&self, count: u64) -> Option<f64> {
        ratio(count, self.measurements.all_operations.total()).filter(|_| self.counts.all > 0)
    }

    /// Returns the workload's operations per second.
    fn rate_per_s(&self) -> f64 {
        to_f64(self.measurements.workload_operations) / to_seconds(self.elapsed_ns.max(1))
    }

    /// Returns the last lines of a crashed node's stderr, if any.
    fn crash_stderr(&self, crash: &NodeCrash) -> Option<&str> {
        let tail = self.stderr_tails.get(crash.node as usize)?.trim_end();
        (!tail.is_empty()).then_some(tail)
    }

    /// Returns the time of the last event.
    fn end_time(&self) -> Nanos {
        let ends = self.history.operations.iter().map(|operation| operation.completed_ns);
        ends.max().unwrap_or(0).max(self.elapsed_ns)
    }

    /// Returns the total number of anomalies.
    fn anomaly_count(&self) -> u64 {
        self.verdict.findings.iter().map(|finding| finding.count).sum()
    }
}

/// Writes `results.json` and `report.html`, and returns the path of the latter.
///
/// # Errors
/// Returns an error if a file cannot be written.
pub fn write_reports(run: &FinishedRun<'_>) -> io::Result<PathBuf> {
    fs::write(run.out.join("results.json"), to_json(run)?)?;
    let path = report_path(run);
    fs::write(&path, page::render_html(run))?;
    Ok(path)
}

fn report_path(run: &FinishedRun<'_>) -> PathBuf {
    run.out.join("report.html")
}
