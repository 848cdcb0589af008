//! The realtime lag chart, which shows the maximum per bucket.

use std::fmt::Write;

use super::scale::{Scale, Unit, format_with_unit};
use super::{BOTTOM, Bar, LABEL_BASELINE_SHIFT, Plot, time_axis_end};
use crate::report::FinishedRun;
use crate::report::html::{render_figure, render_legend};

/// The peak's label is left of its marker beyond this x coordinate, so that it fits in the chart.
const LABEL_FLIP_X: f64 = 300.0;
/// The distance between the peak's marker and its label.
const LABEL_GAP: f64 = 8.0;
/// Keeps the label below the top of the plot.
const MIN_LABEL_Y: f64 = 34.0;

pub(in crate::report) fn render_chart(run: &FinishedRun<'_>) -> String {
    let series = &run.measurements.series;
    let lags = &series.worst_lag_ms;
    let plot = Plot {
        end: time_axis_end(run.elapsed_ns, series.bucket_ms, series.len()),
        scale: Scale::linear(lags.iter().flatten().copied().fold(1.0, f64::max)),
        unit: Unit::Milliseconds,
        faults: &run.history.faults,
        bucket_ms: series.bucket_ms,
    };
    let svg = plot.render_svg(
        "Worst realtime lag of polls over time",
        &format!("{}{}", render_bars(&plot, lags), render_peak_marker(&plot, lags)),
        &[("worst lag", lags)],
    );
    render_figure("Realtime lag of polls", &render_legend(&[("lag", "maximum per interval")]), &svg)
}

fn render_bars(plot: &Plot<'_>, lags: &[Option<f64>]) -> String {
    let mut path = String::new();
    for (index, lag) in lags.iter().enumerate() {
        if let Some(lag) = lag.filter(|lag| *lag > 0.0) {
            let Bar { left, width } = plot.bar(index, lags.len());
            let height = (BOTTOM - plot.value_to_y(lag)).max(1.0);
            let _ = write!(path, "M{left:.1} {BOTTOM}v-{height:.1}h{width:.1}v{height:.1}z");
        }
    }
    format!("<path class=\"bar lag\" d=\"{path}\"/>")
}

/// Renders the marker and label for the highest lag.
fn render_peak_marker(plot: &Plot<'_>, lags: &[Option<f64>]) -> String {
    let points = lags.iter().enumerate().filter_map(|(index, lag)| Some((index, (*lag)?)));
    let worst = points.max_by(|(_, a), (_, b)| a.total_cmp(b)).filter(|(_, lag)| *lag > 0.0);
    let Some((index, lag)) = worst else { return String::new() };
    let x = plot.bucket_x_middle(index, lags.len());
    let y = plot.value_to_y(lag);
    let is_label_left = x > LABEL_FLIP_X;
    let anchor = if is_label_left { "end" } else { "start" };
    let shift = if is_label_left { -LABEL_GAP } else { LABEL_GAP };
    format!(
        "<circle class=\"dot\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\"/>\
         <text class=\"mark\" x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"{anchor}\">{}</text>",
        x + shift,
        (y + LABEL_BASELINE_SHIFT).max(MIN_LABEL_Y),
        format_with_unit(Unit::Milliseconds, lag)
    )
}
