//! Renders `report.html`, a self-contained page.

use std::fmt::Write;

use super::formatting::{
    format_count, format_duration, format_duration_ms, format_percent, format_three_digits,
    format_timestamp, pluralize, truncate,
};
use super::html::escape;
use super::summary::{
    describe_compaction, describe_queue, format_fault_counts, outcome_notes, verdict_sentence,
};
use super::{FinishedRun, anomalies, charts, timeline};
use crate::checker::Validity;
use crate::history::ProtocolViolation;
use crate::measure::{MessageLoss, OperationKind};

/// Maximum number of violations, faults or nodes listed.
const MAX_LISTED: usize = 20;

/// Maximum number of characters shown from a node's stderr.
const MAX_STDERR_CHARS: usize = 8_000;

/// Maximum lengths, in characters: of a key in a tile, of a violation's description, and of other
/// text in a table.
const MAX_KEY_CHARS: usize = 16;
const MAX_VIOLATION_CHARS: usize = 300;
const MAX_CELL_CHARS: usize = 200;

/// Number of stderr lines shown for a crashed node.
const CRASH_STDERR_LINES: usize = 12;

/// Renders the whole page.
pub(super) fn render_html(run: &FinishedRun<'_>) -> String {
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <title>{} - straum-check</title><style>{}</style></head>\n<body><main>\n\
         {}{}{}{}{}{}{}{}</main>\n<div id=\"tooltip\" hidden></div>\
         <script>{}</script></body></html>\n",
        verdict_label(run),
        include_str!("page.css"),
        render_header(run),
        render_tiles(run),
        anomalies::render_section(run),
        render_charts(run),
        render_operations_table(run),
        render_violations(run),
        render_faults(run),
        render_stderr_tails(run),
        include_str!("page.js")
    )
}

/// Returns the verdict's label. In lowercase, it is also the verdict's CSS class.
fn verdict_label(run: &FinishedRun<'_>) -> &'static str {
    match run.verdict.validity {
        _ if run.history.crash.is_some() => "Crashed",
        Validity::Valid => "Valid",
        Validity::Invalid => "Invalid",
        Validity::Unknown => "Unknown",
    }
}

fn render_header(run: &FinishedRun<'_>) -> String {
    let label = verdict_label(run);
    let class = label.to_lowercase();
    let headline = timeline::headline(run)
        .map(|text| format!("<p class=\"headline\">{}</p>", escape(&text)))
        .unwrap_or_default();
    let seed = run.seed.map_or("unknown".to_owned(), |seed| seed.to_string());
    let mut options = String::new();
    for (name, value) in run.options {
        let _ = write!(options, "<dt>{}</dt><dd>{}</dd>", escape(name), escape(value));
    }
    format!(
        "<header class=\"{class}\"><h1>{label}</h1><p class=\"sentence\">{}</p>{}{}\
         <p class=\"note\">Started {} · seed {seed}</p><pre><code>{}</code></pre>\
         <details><summary>Options</summary><dl>{options}</dl></details></header>\n",
        escape(&verdict_sentence(run)),
        headline,
        render_crash_stderr(run),
        escape(run.started),
        escape(&run.rerun_command())
    )
}

/// Renders the last lines of a crashed node's stderr.
fn render_crash_stderr(run: &FinishedRun<'_>) -> String {
    let Some(crash) = &run.history.crash else { return String::new() };
    let Some(tail) = run.crash_stderr(crash) else { return String::new() };
    let skipped = tail.lines().count().saturating_sub(CRASH_STDERR_LINES);
    let lines: Vec<&str> = tail.lines().skip(skipped).collect();
    format!(
        "<p class=\"note\">Last lines of n{}'s stderr:</p><pre><code>{}</code></pre>",
        crash.node,
        escape(last_chars(&lines.join("\n"), MAX_STDERR_CHARS))
    )
}

fn render_tiles(run: &FinishedRun<'_>) -> String {
    let measurements = run.measurements;
    let totals = measurements.all_operations;
    let mut html = String::from("<div class=\"tiles\">");
    let rate = format!("{}/s during the workload", format_three_digits(run.rate_per_s()));
    push_tile(&mut html, "operations", &format_count(totals.total()), &rate);
    push_tile(
        &mut html,
        "ok",
        &measurements.ok_fraction.map_or("none".to_owned(), format_percent),
        &format!("{} fail, {} info", format_count(totals.fail), format_count(totals.info)),
    );
    if let Some(MessageLoss { acknowledged, lost }) = measurements.loss {
        let note = format!("of {}", pluralize(acknowledged, "acknowledged message"));
        push_tile(&mut html, "lost", &format_count(lost), &note);
    }
    push_lag_tile(&mut html, run);
    push_message_tile(&mut html, run);
    push_compaction_tile(&mut html, run);
    push_queue_tile(&mut html, run);
    let nodes = pluralize(run.node_count as u64, "node");
    push_tile(
        &mut html,
        "faults",
        &format_count(run.history.faults.len() as u64),
        &fault_tile_note(run, &nodes),
    );
    html + "</div>\n"
}

fn fault_tile_note(run: &FinishedRun<'_>, nodes: &str) -> String {
    if run.history.faults.is_empty() { nodes.to_owned() } else { format_fault_counts(run) }
}

fn push_tile(html: &mut String, name: &str, value: &str, note: &str) {
    let _ = write!(
        html,
        "<div class=\"tile\"><span>{}</span><b>{}</b><small>{}</small></div>",
        escape(name),
        escape(value),
        escape(note)
    );
}

fn push_lag_tile(html: &mut String, run: &FinishedRun<'_>) {
    match &run.measurements.worst_lag {
        Some(lag) => {
            let note =
                format!("operation {}, key {}", lag.operation, truncate(&lag.key, MAX_KEY_CHARS));
            push_tile(html, "worst lag", &format_duration_ms(lag.lag_ms), &note);
        }
        None => push_tile(html, "worst lag", "0", "every poll was up to date"),
    }
}

fn push_queue_tile(html: &mut String, run: &FinishedRun<'_>) {
    if let (Some(stats), Some(text)) = (run.measurements.queue, describe_queue(run)) {
        push_tile(html, "queue", &format_count(stats.deliveries), &text);
    }
}

fn push_compaction_tile(html: &mut String, run: &FinishedRun<'_>) {
    if let (Some(stats), Some(text)) = (run.measurements.compaction, describe_compaction(run)) {
        push_tile(html, "compaction", &format_count(stats.removed), &text);
    }
}

fn push_message_tile(html: &mut String, run: &FinishedRun<'_>) {
    let counts = run.counts;
    let per_operation = |count| run.messages_per_operation(count).map(format_three_digits);
    if let (Some(all), Some(servers)) = (per_operation(counts.all), per_operation(counts.servers)) {
        let note = format!("{servers} between servers");
        push_tile(html, "messages per op", &all, &note);
    }
}

fn render_charts(run: &FinishedRun<'_>) -> String {
    format!(
        "<section><h2>Timeline</h2>{}<div class=\"grid\">{}{}{}</div></section>\n",
        render_fault_legend(run),
        charts::rate::render_chart(run),
        charts::lag::render_chart(run),
        charts::latency::render_charts(run)
    )
}

/// Renders the legend for the fault bands, or nothing if there were no faults.
fn render_fault_legend(run: &FinishedRun<'_>) -> String {
    let mut kinds: Vec<&str> = run.history.faults.iter().map(|fault| fault.kind.as_str()).collect();
    kinds.sort_unstable();
    kinds.dedup();
    if kinds.is_empty() {
        return String::new();
    }
    let entries: Vec<(String, &str)> = kinds
        .into_iter()
        .map(|kind| (format!("shade {}", charts::fault_class(kind)), kind))
        .collect();
    let entries: Vec<(&str, &str)> =
        entries.iter().map(|(class, kind)| (class.as_str(), *kind)).collect();
    format!(
        "<div class=\"note\">Active faults are shaded: {}</div>",
        super::html::render_legend(&entries)
    )
}

fn render_operations_table(run: &FinishedRun<'_>) -> String {
    let measurements = run.measurements;
    let mut rows = String::new();
    for kind in OperationKind::ALL {
        let outcomes = measurements.operations.get(&kind).copied().unwrap_or_default();
        let latency = measurements.latencies.get(&kind);
        let _ = write!(rows, "<tr><th scope=\"row\">{}</th>", kind.name());
        for number in [outcomes.ok, outcomes.fail, outcomes.info] {
            let _ = write!(rows, "<td>{}</td>", format_count(number));
        }
        let cells = latency.map(|stats| {
            [stats.p50_ms, stats.p95_ms, stats.p99_ms, stats.max_ms].map(format_duration_ms)
        });
        for cell in cells.unwrap_or_default() {
            let _ = write!(rows, "<td>{cell}</td>");
        }
        rows.push_str("</tr>");
    }
    let mut table = format!(
        "<table class=\"figures\"><thead><tr><th></th><th>ok</th><th>fail</th><th>info</th>\
         <th>p50</th><th>p95</th><th>p99</th><th>max</th></tr></thead><tbody>{rows}</tbody></table>"
    );
    for note in outcome_notes(run) {
        let _ = write!(table, "<p class=\"note\">{}</p>", escape(note));
    }
    format!(
        "<section><h2>Summary</h2>{}</section>\n",
        super::html::render_figure("Outcomes and latency by operation", "", &table)
    )
}

fn render_violations(run: &FinishedRun<'_>) -> String {
    let violations = &run.history.violations;
    let rows: String = violations.iter().take(MAX_LISTED).map(render_violation_row).collect();
    let head = "<th>time</th><th>node</th><th>line</th><th>rule</th><th>problem</th>\
                <th>output</th>";
    render_collapsible_table("Protocol violations", violations.len(), head, &rows, "open")
}

fn render_violation_row(violation: &ProtocolViolation) -> String {
    format!(
        "<tr><td>{}</td><td>n{}</td><td>{}</td><td>{}</td><td>{}</td><td><code>{}</code></td></tr>",
        format_timestamp(violation.at_ns),
        violation.node,
        format_count(violation.line_number),
        violation.rule.name(),
        escape(&truncate(&violation.text, MAX_VIOLATION_CHARS)),
        escape(&truncate(&violation.line, MAX_CELL_CHARS))
    )
}

fn render_faults(run: &FinishedRun<'_>) -> String {
    let faults = &run.history.faults;
    let mut rows = String::new();
    for fault in faults.iter().take(MAX_LISTED) {
        let length = fault.until_ns.map_or("until the end".to_owned(), |until| {
            format_duration(until.saturating_sub(fault.from_ns))
        });
        let _ = write!(
            rows,
            "<tr><td>{}</td><td>{length}</td><td>{}</td><td>{}</td></tr>",
            format_timestamp(fault.from_ns),
            escape(&fault.kind),
            escape(&truncate(&fault.detail, MAX_CELL_CHARS))
        );
    }
    render_collapsible_table(
        "Faults",
        faults.len(),
        "<th>start</th><th>duration</th><th>kind</th><th>target</th>",
        &rows,
        "",
    )
}

/// Renders a collapsible table, or nothing if there are no rows.
fn render_collapsible_table(
    title: &str,
    total: usize,
    head: &str,
    rows: &str,
    open: &str,
) -> String {
    if total == 0 {
        return String::new();
    }
    let omitted = match total.saturating_sub(MAX_LISTED) {
        0 => String::new(),
        omitted => format!("<p class=\"note\">… and {} more</p>", format_count(omitted as u64)),
    };
    format!(
        "<section><details {open}><summary><b>{title}</b> <span class=\"times\">{}</span>\
         </summary><div class=\"scroll\"><table class=\"evidence\"><thead><tr>{head}</tr></thead>\
         <tbody>{rows}</tbody></table></div>{omitted}</details></section>\n",
        format_count(total as u64)
    )
}

fn render_stderr_tails(run: &FinishedRun<'_>) -> String {
    let mut html = String::new();
    for (node, tail) in run.stderr_tails.iter().enumerate().take(MAX_LISTED) {
        if !tail.trim().is_empty() {
            let _ = write!(
                html,
                "<section><details><summary><b>Last lines of n{node}'s stderr</b></summary>\
                 <pre><code>{}</code></pre></details></section>",
                escape(last_chars(tail.trim_end(), MAX_STDERR_CHARS))
            );
        }
    }
    html
}

fn last_chars(text: &str, max_chars: usize) -> &str {
    let start =
        text.char_indices().rev().nth(max_chars.saturating_sub(1)).map_or(0, |(start, _)| start);
    &text[start..]
}
