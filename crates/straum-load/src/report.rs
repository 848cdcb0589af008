//! Prints the benchmark results as a table or as JSON.

use std::io::{self, Write as _};
use std::{env, iter};

use anyhow::{Context as _, Result};
use serde_json::{Map, Value, json};

use crate::args::{MaelstromOptions, Mode};
use crate::machine::MachineInfo;
use crate::metrics::{Metric, format_value, median};
use crate::node::NodeRole;

/// The number of columns in the table, including the two for a reference node.
const COLUMN_COUNT: usize = 7;

/// The medians of one metric in one mode.
pub(crate) struct ReportRow {
    mode: Mode,
    metric: &'static str,
    node: f64,
    reference: Option<f64>,
    baseline: f64,
}

impl ReportRow {
    fn cells(&self) -> [String; COLUMN_COUNT] {
        let ratio = |other: f64| format!("{:.2}", self.node / other);
        [
            self.mode.name().to_owned(),
            self.metric.to_owned(),
            format_value(self.node),
            self.reference.map(format_value).unwrap_or_default(),
            format_value(self.baseline),
            ratio(self.baseline),
            self.reference.map(ratio).unwrap_or_default(),
        ]
    }
}

/// The metrics of every run of one mode.
#[derive(Default)]
pub(crate) struct ModeResults {
    node: Vec<Vec<Metric>>,
    reference: Vec<Vec<Metric>>,
    baseline: Vec<Vec<Metric>>,
}

impl ModeResults {
    pub(crate) fn for_role_mut(&mut self, role: NodeRole) -> &mut Vec<Vec<Metric>> {
        match role {
            NodeRole::Node => &mut self.node,
            NodeRole::Reference => &mut self.reference,
            NodeRole::Baseline => &mut self.baseline,
        }
    }

    pub(crate) fn to_rows(&self, mode: Mode) -> Vec<ReportRow> {
        let median_across = |runs: &[Vec<Metric>], metric: &str| {
            let metrics = runs.iter().flatten().filter(|(name, _)| *name == metric);
            median(metrics.map(|(_, value)| *value).collect())
        };
        let metrics = self.node.first().into_iter().flatten();
        let row = |&(metric, _): &Metric| {
            let node = median_across(&self.node, metric)?;
            let baseline = median_across(&self.baseline, metric)?;
            Some(ReportRow {
                mode,
                metric,
                node,
                reference: median_across(&self.reference, metric),
                baseline,
            })
        };
        metrics.filter_map(row).collect()
    }
}

pub(crate) fn print(options: &MaelstromOptions, rows: &[ReportRow]) -> Result<()> {
    let machine = MachineInfo::detect();
    let text = if options.json {
        format!("{}\n", to_json(options, &machine, rows))
    } else {
        format!("{}\n\n{}", machine.summary(), to_table(rows))
    };
    io::stdout().lock().write_all(text.as_bytes()).context("cannot write the report")
}

fn to_table(rows: &[ReportRow]) -> String {
    let header = ["mode", "metric", "node", "reference", "baseline", "ratio", "ref ratio"];
    let has_reference = rows.iter().any(|row| row.reference.is_some());
    let cells = iter::once(header.map(ToOwned::to_owned)).chain(rows.iter().map(ReportRow::cells));
    cells.map(|cells| format_line(&cells, has_reference)).collect()
}

fn format_line(cells: &[String; COLUMN_COUNT], has_reference: bool) -> String {
    let [mode, metric, node, reference, baseline, ratio, reference_ratio] = cells;
    let prefix = format!("{mode:8}  {metric:17}  {node:>10}");
    if has_reference {
        format!("{prefix}  {reference:>10}  {baseline:>10}  {ratio:>7}  {reference_ratio:>10}\n")
    } else {
        format!("{prefix}  {baseline:>10}  {ratio:>7}\n")
    }
}

fn to_json(options: &MaelstromOptions, machine: &MachineInfo, rows: &[ReportRow]) -> Value {
    let mut modes = Map::new();
    for row in rows {
        let mut values =
            json!({"node": row.node, "baseline": row.baseline, "ratio": row.node / row.baseline});
        if let Some(reference) = row.reference {
            values["reference"] = reference.into();
            values["ratio_to_reference"] = (row.node / reference).into();
        }
        modes.entry(row.mode.name()).or_insert_with(|| json!({}))[row.metric] = values;
    }
    let command = env::args_os().map(|argument| argument.to_string_lossy().into_owned());
    json!({
        "machine": {"cores": machine.cores, "cpu": machine.cpu, "kernel": machine.kernel},
        "command": shell_words::join(command),
        "runs": options.runs,
        "keys": options.keys,
        "message_bytes": options.message_bytes,
        "requests": options.requests,
        "window": options.window,
        "round_trips": options.round_trips,
        "modes": modes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_rows(reference: &[f64]) -> Vec<ReportRow> {
        let runs = |values: &[f64]| {
            values.iter().map(|value| vec![("rate_per_s", value * 1e6), ("b", *value)]).collect()
        };
        let node = runs(&[3.0, 1.0, 2.0]);
        let baseline = runs(&[4.0, 9.0, 4.0]);
        ModeResults { node, reference: runs(reference), baseline }.to_rows(Mode::Flood)
    }

    fn table_lines(rows: &[ReportRow]) -> Vec<String> {
        to_table(rows).lines().map(ToOwned::to_owned).collect()
    }

    #[test]
    fn table_has_one_line_per_metric_with_ratio_of_medians() {
        assert_eq!(
            table_lines(&example_rows(&[])),
            [
                "mode      metric                   node    baseline    ratio",
                "flood     rate_per_s            2000000     4000000     0.50",
                "flood     b                       2.000       4.000     0.50",
            ]
        );
    }

    #[test]
    fn reference_node_adds_column_and_ratio() {
        assert_eq!(
            table_lines(&example_rows(&[1.0, 8.0, 8.0])),
            [
                "mode      metric                   node   reference    baseline    ratio   ref ratio",
                "flood     rate_per_s            2000000     8000000     4000000     0.50        0.25",
                "flood     b                       2.000       8.000       4.000     0.50        0.25",
            ]
        );
    }
}
