//! The last step of a run: saves the history, checks it, and prints the verdict.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use anyhow::{Context, Result};
use straum_check::checker::check;
use straum_check::history::{self, History};
use straum_check::measure::measure;
use straum_check::report;
use straum_check::run::RunRecording;

use crate::ExitReason;
use crate::run_dir::RunContext;

/// Checks a run, writes its history and report, and prints the verdict. `stderr_tails` holds the
/// last lines of each node's stderr.
pub(crate) fn check_and_report(
    context: &RunContext,
    options: &[(&str, String)],
    availability: Option<f64>,
    recording: &RunRecording,
    stderr_tails: &[String],
) -> Result<ExitReason> {
    let history_result =
        write_history(&recording.history, &context.dir).context("cannot write the history");
    let verdict = check(&recording.history, availability);
    let run = report::FinishedRun {
        options,
        command: &command_line(),
        seed: Some(context.seed),
        started: &context.started_at,
        elapsed_ns: recording.elapsed_ns,
        node_count: stderr_tails.len(),
        history: &recording.history,
        verdict: &verdict,
        measurements: &measure(&recording.history),
        counts: &recording.counts,
        trace: &recording.trace,
        stderr_tails,
        out: &context.dir,
    };
    let result = write_report_and_verdict(&run, context.json).and(history_result);
    let Some(crash) = &recording.history.crash else {
        return result.map(|()| ExitReason::Checked(verdict.validity));
    };
    print_status(&format!("n{} {}", crash.node, crash.text));
    let tail = stderr_tails.get(crash.node as usize).map_or("", String::as_str);
    if !tail.is_empty() {
        print_status(&format!("last lines of stderr:\n{tail}"));
    }
    result.map(|()| ExitReason::Crashed)
}

fn write_history(history: &History, dir: &Path) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(dir.join("history.jsonl"))?);
    history::file::write(history, &mut file)?;
    file.flush()
}

/// Prints a status message to stderr.
pub(crate) fn print_status(text: &str) {
    writeln!(io::stderr(), "straum-check: {text}").ok();
}

/// Returns this process's command line, quoted for a shell.
pub(crate) fn command_line() -> String {
    let arguments: Vec<String> =
        std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    shell_words::join(arguments)
}

/// Writes the report and prints the verdict as text or JSON. The verdict is printed even if the
/// report cannot be written. A closed stdout is ignored.
pub(crate) fn write_report_and_verdict(run: &report::FinishedRun<'_>, json: bool) -> Result<()> {
    let written = report::write_reports(run).context("cannot write the report");
    let mut stdout = io::stdout().lock();
    let text = if json {
        report::to_json(run)?
    } else {
        report::render_summary(run, report::should_use_color(&stdout))
    };
    match stdout.write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        result => result.context("cannot write the verdict to stdout")?,
    }
    written.map(drop)
}
