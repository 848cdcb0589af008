//! The terminal summary of a run, about 40 lines at most.

use std::io::IsTerminal;

use super::formatting::{
    format_count, format_duration, format_duration_ms, format_percent, format_three_digits,
    format_timestamp, pluralize, pluralize_irregular, truncate,
};
use super::{FinishedRun, report_path, timeline};
use crate::checker::{Finding, Validity};
use crate::history::{CLIENT_CRASHED, NodeCrash, Outcome};
use crate::measure::{CompactionStats, LatencyStats, MessageLoss, OperationKind, OutcomeCounts};

/// Number of findings shown with an example. Any further findings are listed by name only.
const DETAILED_FINDINGS: usize = 6;

/// Maximum length of a key's name, in characters.
const MAX_KEY_CHARS: usize = 24;

// ANSI escape sequences for the verdict's label, which is bold.
const WHITE_ON_RED: &str = "\x1b[1;97;41m";
const BLACK_ON_GREEN: &str = "\x1b[1;30;42m";
const BLACK_ON_YELLOW: &str = "\x1b[1;30;43m";
const RESET: &str = "\x1b[0m";

/// Maximum length of a finding's line, in characters.
const MAX_LINE_CHARS: usize = 160;

/// Returns whether to use color: `stream` is a terminal, and `NO_COLOR` is unset or empty
/// (<https://no-color.org>).
pub fn should_use_color(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Renders the summary, including a trailing newline.
pub fn render_summary(run: &FinishedRun<'_>, color: bool) -> String {
    let mut lines = vec![String::new(), verdict_line(run, color), String::new()];
    lines.extend(headline_lines(run));
    lines.extend(all_finding_lines(run));
    lines.extend(operations_table(run));
    lines.push(String::new());
    lines.extend(statistics_lines(run));
    lines.push(String::new());
    lines.push(format!("report      {}", report_path(run).display()));
    lines.push(format!("rerun       {}", run.rerun_command()));
    lines.join("\n") + "\n"
}

fn verdict_line(run: &FinishedRun<'_>, color: bool) -> String {
    let (label, escape) = match run.verdict.validity {
        _ if run.history.crash.is_some() => (" CRASHED ", WHITE_ON_RED),
        Validity::Valid => (" VALID ", BLACK_ON_GREEN),
        Validity::Invalid => (" INVALID ", WHITE_ON_RED),
        Validity::Unknown => (" UNKNOWN ", BLACK_ON_YELLOW),
    };
    let label = if color { format!("{escape}{label}{RESET}") } else { format!("[{label}]") };
    format!("{label}  {}", verdict_sentence(run))
}

/// Returns the sentence that follows the verdict label.
pub(super) fn verdict_sentence(run: &FinishedRun<'_>) -> String {
    match &run.history.crash {
        Some(crash) => describe_crash(run, crash),
        None => describe_verdict(run),
    }
}

/// Describes the crash that aborted the run and the number of anomalies found before it.
fn describe_crash(run: &FinishedRun<'_>, crash: &NodeCrash) -> String {
    let text = to_single_line(&crash.text);
    let found = match run.anomaly_count() {
        0 => String::new(),
        anomalies => format!("; {} found", pluralize_irregular(anomalies, "anomaly", "anomalies")),
    };
    format!("n{} {text} after {}{found}", crash.node, format_duration(run.end_time()))
}

fn describe_verdict(run: &FinishedRun<'_>) -> String {
    let result = match (run.verdict.validity, run.anomaly_count()) {
        (Validity::Unknown, _) => "inconclusive, but no anomalies".to_owned(),
        (Validity::Valid, _) => "no anomalies".to_owned(),
        (Validity::Invalid, anomalies) => pluralize_irregular(anomalies, "anomaly", "anomalies"),
    };
    format!(
        "{result} in {} on {}, {} of workload",
        pluralize(run.measurements.all_operations.total(), "operation"),
        pluralize(run.node_count as u64, "node"),
        format_duration(run.elapsed_ns)
    )
}

/// Returns the headline and timeline of the most severe finding.
fn headline_lines(run: &FinishedRun<'_>) -> Vec<String> {
    let Some(finding) = run.verdict.findings.first() else { return Vec::new() };
    let (Some(headline), Some(anomaly)) = (timeline::headline(run), finding.examples.first())
    else {
        return Vec::new();
    };
    let event = |event: timeline::TimelineEvent| {
        let clock_time = timeline::time_of_day(run, event.at_ns).unwrap_or_default();
        let mark = if event.is_fault { "!" } else { " " };
        let line =
            format!("{mark} {:>9}  {clock_time}  {}", format_timestamp(event.at_ns), event.text);
        to_single_line(line.trim_end())
    };
    let mut lines = vec![headline, String::new()];
    lines.extend(timeline::build_timeline(run, finding, anomaly).into_iter().map(event));
    lines.push(String::new());
    lines
}

fn all_finding_lines(run: &FinishedRun<'_>) -> Vec<String> {
    let findings = &run.verdict.findings;
    let mut lines: Vec<String> =
        findings.iter().take(DETAILED_FINDINGS).flat_map(finding_lines).collect();
    if let Some(rest) = findings.get(DETAILED_FINDINGS..).filter(|rest| !rest.is_empty()) {
        let names: Vec<String> = rest
            .iter()
            .map(|finding| format!("{} ({})", finding.name, format_count(finding.count)))
            .collect();
        lines.push(truncate(&format!("also: {}", names.join(", ")), MAX_LINE_CHARS));
    }
    if !lines.is_empty() {
        lines.push(String::new());
    }
    lines
}

fn finding_lines(finding: &Finding) -> Vec<String> {
    let title = format!("{} ({}): {}", finding.name, format_count(finding.count), finding.meaning);
    let example =
        finding.examples.first().map(|anomaly| format!("  - {}", to_single_line(&anomaly.text)));
    std::iter::once(to_single_line(&title)).chain(example).collect()
}

fn to_single_line(text: &str) -> String {
    let text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    truncate(&text, MAX_LINE_CHARS)
}

fn operations_table(run: &FinishedRun<'_>) -> Vec<String> {
    let measurements = run.measurements;
    let mut lines =
        vec![format_row("", ["ok", "fail", "info", "p50", "p95", "p99", "max"].map(String::from))];
    for kind in OperationKind::ALL {
        let outcomes = measurements.operations.get(&kind).copied().unwrap_or_default();
        if outcomes.total() > 0 {
            lines.push(operation_row(kind.name(), outcomes, measurements.latencies.get(&kind)));
        }
    }
    let all = operation_row("all", measurements.all_operations, None);
    let ok_percent = measurements.ok_fraction.map_or("none".to_owned(), format_percent);
    lines.push(format!("{}   {ok_percent} ok", all.trim_end()));
    lines.extend(outcome_notes(run).into_iter().map(|note| format!("  {note}")));
    lines
}

/// Explains the `crash` and `info` counts, if there are any. Both look like failures, but occur in
/// a valid run without faults.
pub(super) fn outcome_notes(run: &FinishedRun<'_>) -> Vec<&'static str> {
    let mut notes = Vec::new();
    let crashes = run.measurements.operations.get(&OperationKind::Crash);
    if crashes.is_some_and(|crashes| crashes.total() > 0) {
        notes.push("crash: the workload crashes its own clients on purpose; no node is affected");
    }
    if run.measurements.all_operations.info > 0 {
        let has_other_cause = run.history.operations.iter().any(|operation| {
            matches!(&operation.outcome, Outcome::Info(error) if error.text != CLIENT_CRASHED)
        });
        notes.push(if has_other_cause {
            "info: outcome unknown, as after a timeout or a client crash; not an anomaly in itself"
        } else {
            "info: outcome unknown, because the client crashed before the response; not an error"
        });
    }
    notes
}

fn operation_row(name: &str, outcomes: OutcomeCounts, latency: Option<&LatencyStats>) -> String {
    let [ok, fail, info] = [outcomes.ok, outcomes.fail, outcomes.info].map(format_count);
    let [p50, p95, p99, max] = match latency {
        Some(latency) => {
            [latency.p50_ms, latency.p95_ms, latency.p99_ms, latency.max_ms].map(format_duration_ms)
        }
        None => Default::default(),
    };
    format_row(name, [ok, fail, info, p50, p95, p99, max])
}

fn format_row(name: &str, cells: [String; 7]) -> String {
    let cells = cells.map(|cell| format!("{cell:>11}")).concat();
    format!("{name:<9}{cells}").trim_end().to_owned()
}

fn statistics_lines(run: &FinishedRun<'_>) -> Vec<String> {
    let mut lines = vec![workload_line(run)];
    if let Some(MessageLoss { acknowledged, lost }) = run.measurements.loss {
        let total = pluralize(acknowledged, "acknowledged message");
        lines.push(format!("lost        {} of {total}", format_count(lost)));
    }
    let per_operation = |count| run.messages_per_operation(count).map(format_three_digits);
    let counts = run.counts;
    if let (Some(all), Some(clients), Some(servers)) =
        (per_operation(counts.all), per_operation(counts.clients), per_operation(counts.servers))
    {
        lines.push(format!(
            "messages    {}; per operation {all}: {clients} with clients, {servers} between \
             servers",
            format_count(counts.all)
        ));
    }
    lines.push(match &run.measurements.worst_lag {
        None => "worst lag   none: every poll was up to date".to_owned(),
        Some(lag) => format!(
            "worst lag   {} (operation {}, key {})",
            format_duration_ms(lag.lag_ms),
            lag.operation,
            truncate(&lag.key, MAX_KEY_CHARS)
        ),
    });
    lines.extend(describe_compaction(run).map(|text| format!("compaction  {text}")));
    lines.extend(describe_queue(run).map(|text| format!("queue       {text}")));
    lines.push(format!("faults      {}", format_fault_counts(run)));
    lines
}

/// Describes how many records compaction removed. Returns `None` without compacted topics.
pub(super) fn describe_compaction(run: &FinishedRun<'_>) -> Option<String> {
    let CompactionStats { records, removed } = run.measurements.compaction?;
    Some(match removed {
        0 => "not exercised: no records were removed".to_owned(),
        _ => format!("{} of {} were removed", format_count(removed), pluralize(records, "record")),
    })
}

/// Describes what share groups did. Returns `None` without share groups.
pub(super) fn describe_queue(run: &FinishedRun<'_>) -> Option<String> {
    let stats = run.measurements.queue?;
    Some(format!(
        "{}, {} accepted, {}",
        pluralize_irregular(stats.deliveries, "delivery", "deliveries"),
        format_count(stats.accepted),
        pluralize(stats.dead_letters, "dead letter")
    ))
}

/// Returns the line with the workload's throughput and the number of final-poll operations.
fn workload_line(run: &FinishedRun<'_>) -> String {
    let measurements = run.measurements;
    let final_count =
        measurements.all_operations.total().saturating_sub(measurements.workload_operations);
    let suffix = match final_count {
        0 => String::new(),
        count => format!(", then {} in the final polls", pluralize(count, "operation")),
    };
    format!(
        "workload    {} in {}: {}/s{suffix}",
        pluralize(measurements.workload_operations, "operation"),
        format_duration(run.elapsed_ns),
        format_three_digits(run.rate_per_s())
    )
}

/// Formats fault counts by kind: `2 kills, 1 partition`.
pub(super) fn format_fault_counts(run: &FinishedRun<'_>) -> String {
    let mut counts = std::collections::BTreeMap::<&str, u64>::new();
    for fault in &run.history.faults {
        *counts.entry(&fault.kind).or_default() += 1;
    }
    let texts: Vec<String> =
        counts.into_iter().map(|(kind, count)| pluralize(count, kind)).collect();
    if texts.is_empty() { "none".to_owned() } else { texts.join(", ") }
}
