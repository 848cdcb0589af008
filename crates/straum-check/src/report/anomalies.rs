//! The anomalies section of the HTML report.

use std::fmt::Write;
use std::ops::Range;

use super::formatting::{format_count, format_duration, format_timestamp};
use super::html::escape;
use super::operations::{format_key, format_request, format_response, outcome_name};
use super::{FinishedRun, formatting, messages, timeline};
use crate::checker::{Anomaly, Finding};
use crate::history::Operation;

/// Number of findings that are expanded by default.
const EXPANDED_FINDINGS: usize = 3;

/// Maximum number of evidence operations shown per anomaly.
const MAX_EVIDENCE_ROWS: usize = 8;

/// Number of examples per finding that are expanded by default.
const EXPANDED_EXAMPLES: usize = 2;

/// Maximum length of a description, in characters.
const MAX_TEXT_CHARS: usize = 1_000;

/// Renders the section, or nothing if there are no findings.
pub(super) fn render_section(run: &FinishedRun<'_>) -> String {
    if run.verdict.findings.is_empty() {
        return String::new();
    }
    let findings = run.verdict.findings.iter().enumerate();
    let findings: String =
        findings.map(|(rank, finding)| render_finding(run, finding, rank)).collect();
    format!("<section><h2>Anomalies, most severe first</h2>{findings}</section>\n")
}

fn render_finding(run: &FinishedRun<'_>, finding: &Finding, rank: usize) -> String {
    let open = if rank < EXPANDED_FINDINGS { " open" } else { "" };
    let mut html = format!(
        "<details class=\"finding\"{open}><summary><b>{}</b> <span class=\"times\">{}</span> \
         <span class=\"meaning\">{}</span></summary>",
        escape(finding.name),
        format_count(finding.count),
        escape(finding.meaning)
    );
    let expanded = finding.examples.len().min(EXPANDED_EXAMPLES);
    html.push_str(&render_examples(run, finding, 0..expanded, rank == 0));
    let collapsed = finding.examples.len() - expanded;
    if collapsed > 0 {
        let rest = render_examples(run, finding, expanded..finding.examples.len(), false);
        let _ = write!(
            html,
            "<details class=\"more\"><summary>{collapsed} more</summary>{rest}</details>"
        );
    }
    let omitted = finding.count.saturating_sub(finding.examples.len() as u64);
    if omitted > 0 {
        let _ = write!(html, "<p class=\"note\">… and {} more</p>", format_count(omitted));
    }
    html + "</details>"
}

/// Renders a range of examples, numbered by their position in the finding. With `with_messages`,
/// the first one includes its network messages.
fn render_examples(
    run: &FinishedRun<'_>,
    finding: &Finding,
    range: Range<usize>,
    with_messages: bool,
) -> String {
    let mut html = format!("<ol start=\"{}\">", range.start + 1);
    for (index, anomaly) in finding.examples[range].iter().enumerate() {
        let _ = write!(
            html,
            "<li>{}</li>",
            render_example(run, finding, anomaly, with_messages && index == 0)
        );
    }
    html + "</ol>"
}

fn render_example(
    run: &FinishedRun<'_>,
    finding: &Finding,
    anomaly: &Anomaly,
    with_messages: bool,
) -> String {
    let key =
        anomaly.key.map(|key| format!(", {}", format_key(run.history, key))).unwrap_or_default();
    let mut html = render_timeline(run, finding, anomaly);
    let _ = write!(
        html,
        "<details class=\"proof\"><summary>Evidence</summary>\
         <p>{} <span class=\"note\">at {}{}</span></p>",
        escape(&formatting::truncate(&anomaly.text, MAX_TEXT_CHARS)),
        format_timestamp(anomaly.at_ns),
        escape(&key)
    );
    let evidence = anomaly.evidence.iter().take(MAX_EVIDENCE_ROWS);
    let evidence: Vec<(usize, &Operation)> =
        evidence.filter_map(|&index| Some((index, run.history.operations.get(index)?))).collect();
    let rows: String = evidence
        .iter()
        .map(|(index, operation)| render_evidence_row(run, anomaly, *index, operation))
        .collect();
    if !rows.is_empty() {
        let _ = write!(
            html,
            "<div class=\"scroll\"><table class=\"evidence\"><thead><tr><th>operation</th>\
             <th>client, node</th><th>invoked</th><th>latency</th><th>type</th><th>request</th>\
             <th>response (value@offset)</th></tr></thead><tbody>{rows}</tbody></table></div>"
        );
    }
    let omitted = anomaly.evidence.len().saturating_sub(MAX_EVIDENCE_ROWS);
    if omitted > 0 {
        let _ = write!(html, "<p class=\"note\">… and {omitted} more operations</p>");
    }
    if with_messages {
        html.push_str(&messages::render_server_messages(
            run,
            evidence.iter().map(|(_, operation)| *operation),
        ));
    }
    html + "</details>"
}

/// Renders the events that led to an anomaly, with faults highlighted.
fn render_timeline(run: &FinishedRun<'_>, finding: &Finding, anomaly: &Anomaly) -> String {
    let row = |event: timeline::TimelineEvent| {
        format!(
            "<tr{}><td>{}</td><td>{}</td><td>{}</td></tr>",
            if event.is_fault { " class=\"nemesis\"" } else { "" },
            format_timestamp(event.at_ns),
            timeline::time_of_day(run, event.at_ns).unwrap_or_default(),
            escape(&event.text)
        )
    };
    let rows: String =
        timeline::build_timeline(run, finding, anomaly).into_iter().map(row).collect();
    format!("<table class=\"timeline\"><tbody>{rows}</tbody></table>")
}

fn render_evidence_row(
    run: &FinishedRun<'_>,
    anomaly: &Anomaly,
    index: usize,
    operation: &Operation,
) -> String {
    let outcome = outcome_name(operation);
    format!(
        "<tr><td>{index}</td><td>c{} → n{}</td><td>{}</td><td>{}</td>\
         <td><b class=\"outcome {outcome}\">{outcome}</b></td><td>{}</td><td>{}</td></tr>",
        operation.process,
        operation.node,
        format_timestamp(operation.invoked_ns),
        format_duration(operation.completed_ns.saturating_sub(operation.invoked_ns)),
        escape(&format_request(run.history, operation, anomaly.key)),
        escape(&format_response(run.history, operation, anomaly.key))
    )
}
