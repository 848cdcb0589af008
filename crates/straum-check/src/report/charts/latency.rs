//! Latency charts, one per kind of operation, on a shared logarithmic scale.

use super::scale::{Scale, Unit};
use super::{Plot, line_path, time_axis_end};
use crate::measure::{LatencySeries, OperationKind};
use crate::report::FinishedRun;
use crate::report::html::{render_figure, render_legend};

/// Renders the charts in the order of [`OperationKind::ALL`].
pub(in crate::report) fn render_charts(run: &FinishedRun<'_>) -> String {
    let series = &run.measurements.series;
    let plot = Plot {
        end: time_axis_end(run.elapsed_ns, series.bucket_ms, series.len()),
        scale: shared_log_scale(series.latencies.values()),
        unit: Unit::Milliseconds,
        faults: &run.history.faults,
        bucket_ms: series.bucket_ms,
    };
    series.latencies.iter().map(|(kind, latencies)| render_chart(&plot, *kind, latencies)).collect()
}

fn shared_log_scale<'a>(series: impl Iterator<Item = &'a LatencySeries>) -> Scale {
    let mut min = f64::INFINITY;
    let mut max = 0.0_f64;
    for latencies in series {
        let lows = latencies.p50_ms.iter().flatten();
        min = lows.copied().filter(|low| *low > 0.0).fold(min, f64::min);
        max = latencies.max_ms.iter().flatten().copied().fold(max, f64::max);
    }
    // Zeros are drawn on the axis. Differences below a microsecond do not matter.
    let min = if min.is_finite() { min.max(1e-3) } else { 1.0 };
    Scale::log(min, max.max(min))
}

fn render_chart(plot: &Plot<'_>, kind: OperationKind, latencies: &LatencySeries) -> String {
    let content = format!(
        "<path class=\"line max\" d=\"{}\"/><path class=\"line p99 {name}\" d=\"{}\"/>\
         <path class=\"line p50 {name}\" d=\"{}\"/>",
        line_path(plot, &latencies.max_ms),
        line_path(plot, &latencies.p99_ms),
        line_path(plot, &latencies.p50_ms),
        name = kind.name()
    );
    let title = format!("Latency of {}", kind.name());
    let p50 = format!("p50 {}", kind.name());
    let p99 = format!("p99 {}", kind.name());
    let legend_entries = [(p50.as_str(), "p50"), (p99.as_str(), "p99"), ("max", "max")];
    let svg = plot.render_svg(
        &format!("{title} over time, p50, p99 and maximum, logarithmic"),
        &content,
        &[("p50", &latencies.p50_ms), ("p99", &latencies.p99_ms), ("max", &latencies.max_ms)],
    );
    render_figure(&title, &render_legend(&legend_entries), &svg)
}
