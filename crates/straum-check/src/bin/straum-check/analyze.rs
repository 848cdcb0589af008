//! `straum-check analyze`: runs the checker on a saved history.

use std::fs::{self, File};
use std::io::BufReader;

use anyhow::{Context, Result};
use straum_check::checker::check;
use straum_check::history;
use straum_check::measure::measure;
use straum_check::network::MessageCounts;
use straum_check::report;

use crate::args::AnalyzeArgs;
use crate::{ExitReason, run_dir, verdict};

pub(crate) fn run(options: &AnalyzeArgs) -> Result<ExitReason> {
    let path = &options.history;
    let read_context = || format!("cannot read {}", path.display());
    let file = File::open(path).with_context(read_context)?;
    let history = history::file::read(BufReader::new(file)).with_context(read_context)?;
    let default_dir = path.with_file_name("analysis");
    let dir = options.out.as_deref().unwrap_or(&default_dir);
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;

    let verdict = check(&history, options.availability);
    let operations = history.operations.iter();
    let workload = operations.clone().filter(|operation| !operation.is_final);
    let run = report::FinishedRun {
        options: &[("history", path.display().to_string())],
        command: &verdict::command_line(),
        seed: None,
        started: &run_dir::now_rfc3339(),
        elapsed_ns: workload.map(|operation| operation.completed_ns).max().unwrap_or(0),
        node_count: operations.map(|operation| operation.node as usize + 1).max().unwrap_or(0),
        history: &history,
        verdict: &verdict,
        measurements: &measure(&history),
        counts: &MessageCounts::default(),
        trace: &[],
        stderr_tails: &[],
        out: dir,
    };
    verdict::write_report_and_verdict(&run, options.json)?;
    Ok(if history.crash.is_some() {
        ExitReason::Crashed
    } else {
        ExitReason::Checked(verdict.validity)
    })
}
