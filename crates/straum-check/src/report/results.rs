//! The machine-readable `results.json`. `docs/checker/results.md` documents its fields.

use std::collections::BTreeMap;
use std::io;

use serde::Serialize;

use super::FinishedRun;
use crate::checker::{Finding, Validity};
use crate::history::{Fault, NodeCrash, ProtocolViolation};
use crate::measure::{
    CompactionStats, LatencyStats, OperationKind, OutcomeCounts, QueueStats, TimeSeries, WorstLag,
};
use crate::time::{Nanos, to_seconds};

/// The format version. Incremented when a field is removed or changes its meaning.
const FORMAT_VERSION: u32 = 1;

/// Maximum number of violations included.
const MAX_VIOLATIONS: usize = 20;

#[derive(Serialize)]
struct RunResults<'a> {
    format: u32,
    verdict: Validity,
    findings: Vec<ReportedFinding<'a>>,
    command: &'a str,
    command_again: String,
    seed: Option<u64>,
    started: &'a str,
    elapsed_s: f64,
    operations_per_s: f64,
    node_count: usize,
    options: BTreeMap<&'a str, &'a str>,
    finished: bool,
    crash: Option<&'a NodeCrash>,
    operations: &'a BTreeMap<OperationKind, OutcomeCounts>,
    all_operations: OutcomeCounts,
    workload_operations: u64,
    ok_fraction: Option<f64>,
    latencies: &'a BTreeMap<OperationKind, LatencyStats>,
    worst_lag: Option<&'a WorstLag>,
    compaction: Option<CompactionStats>,
    queue: Option<QueueStats>,
    messages: MessageStats<'a>,
    faults: &'a [Fault],
    violation_count: usize,
    violations: &'a [ProtocolViolation],
    series: &'a TimeSeries,
}

#[derive(Serialize)]
struct ReportedFinding<'a> {
    name: &'a str,
    meaning: &'a str,
    count: u64,
    examples: Vec<ReportedAnomaly<'a>>,
}

#[derive(Serialize)]
struct ReportedAnomaly<'a> {
    text: &'a str,
    key: Option<&'a str>,
    at_ns: Nanos,
    evidence: &'a [usize],
}

#[derive(Serialize)]
struct MessageStats<'a> {
    all: u64,
    clients: u64,
    servers: u64,
    all_per_operation: Option<f64>,
    clients_per_operation: Option<f64>,
    servers_per_operation: Option<f64>,
    by_kind: &'a BTreeMap<String, u64>,
}

/// Returns the contents of `results.json`.
///
/// # Errors
/// Returns an error if serialization fails, which is not expected for any run.
pub fn to_json(run: &FinishedRun<'_>) -> io::Result<String> {
    let mut text = serde_json::to_string(&build_results(run))?;
    text.push('\n');
    Ok(text)
}

fn build_results<'a>(run: &FinishedRun<'a>) -> RunResults<'a> {
    let history = run.history;
    let measurements = run.measurements;
    RunResults {
        format: FORMAT_VERSION,
        verdict: run.verdict.validity,
        findings: run
            .verdict
            .findings
            .iter()
            .map(|finding| to_reported_finding(run, finding))
            .collect(),
        command: run.command,
        command_again: run.rerun_command(),
        seed: run.seed,
        started: run.started,
        elapsed_s: to_seconds(run.elapsed_ns),
        operations_per_s: run.rate_per_s(),
        node_count: run.node_count,
        options: run.options.iter().map(|(name, value)| (*name, value.as_str())).collect(),
        finished: history.finished,
        crash: history.crash.as_ref(),
        operations: &measurements.operations,
        all_operations: measurements.all_operations,
        workload_operations: measurements.workload_operations,
        ok_fraction: measurements.ok_fraction,
        latencies: &measurements.latencies,
        worst_lag: measurements.worst_lag.as_ref(),
        compaction: measurements.compaction,
        queue: measurements.queue,
        messages: message_stats(run),
        faults: &history.faults,
        violation_count: history.violations.len(),
        violations: &history.violations[..history.violations.len().min(MAX_VIOLATIONS)],
        series: &measurements.series,
    }
}

fn to_reported_finding<'a>(run: &FinishedRun<'a>, finding: &'a Finding) -> ReportedFinding<'a> {
    let key_name = |key: u32| run.history.keys.get(key as usize).map(String::as_str);
    let examples = finding.examples.iter().map(|anomaly| ReportedAnomaly {
        text: &anomaly.text,
        key: anomaly.key.and_then(key_name),
        at_ns: anomaly.at_ns,
        evidence: &anomaly.evidence,
    });
    ReportedFinding {
        name: finding.name,
        meaning: finding.meaning,
        count: finding.count,
        examples: examples.collect(),
    }
}

fn message_stats<'a>(run: &FinishedRun<'a>) -> MessageStats<'a> {
    let counts = run.counts;
    MessageStats {
        all: counts.all,
        clients: counts.clients,
        servers: counts.servers,
        all_per_operation: run.messages_per_operation(counts.all),
        clients_per_operation: run.messages_per_operation(counts.clients),
        servers_per_operation: run.messages_per_operation(counts.servers),
        by_kind: &counts.by_kind,
    }
}
