//! The throughput chart: operations per second, stacked by outcome (`ok`, `fail`, `info`).

use std::fmt::Write;

use super::scale::{Scale, Unit};
use super::{BOTTOM, Bar, Plot, time_axis_end};
use crate::report::FinishedRun;
use crate::report::html::{render_figure, render_legend};

/// Minimum bar height, so that small counts remain visible.
const MIN_BAR_HEIGHT: f64 = 2.0;

pub(in crate::report) fn render_chart(run: &FinishedRun<'_>) -> String {
    let series = &run.measurements.series;
    let rates = &series.rates;
    let columns = [&rates.ok_per_s, &rates.fail_per_s, &rates.info_per_s];
    let highest = (0..series.len())
        .map(|index| columns.iter().map(|values| values[index]).sum::<f64>())
        .fold(1.0, f64::max);
    let plot = Plot {
        end: time_axis_end(run.elapsed_ns, series.bucket_ms, series.len()),
        scale: Scale::linear(highest),
        unit: Unit::PerSecond,
        faults: &run.history.faults,
        bucket_ms: series.bucket_ms,
    };
    let tooltip_series: Vec<Vec<Option<f64>>> =
        columns.iter().map(|values| values.iter().copied().map(Some).collect()).collect();
    let svg = plot.render_svg(
        "Operations per second over time, by outcome",
        &render_bars(&plot, columns),
        &[("ok", &tooltip_series[0]), ("fail", &tooltip_series[1]), ("info", &tooltip_series[2])],
    );
    let legend_entries = [("ok", "ok"), ("fail", "fail"), ("info", "info")];
    render_figure(
        "Throughput (operations/s, excluding final polls)",
        &render_legend(&legend_entries),
        &svg,
    )
}

/// Renders one path per outcome, with a rectangle per bucket.
fn render_bars(plot: &Plot<'_>, columns: [&Vec<f64>; 3]) -> String {
    let count = columns[0].len();
    let mut paths = [String::new(), String::new(), String::new()];
    for index in 0..count {
        let Bar { left, width } = plot.bar(index, count);
        let mut base = BOTTOM;
        for (path, values) in paths.iter_mut().zip(columns) {
            if values[index] > 0.0 {
                let height = (BOTTOM - plot.value_to_y(values[index])).max(MIN_BAR_HEIGHT);
                let _ = write!(path, "M{left:.1} {base:.1}v-{height:.1}h{width:.1}v{height:.1}z");
                base -= height;
            }
        }
    }
    let [ok, fail, info] = paths;
    format!(
        "<path class=\"bar ok\" d=\"{ok}\"/><path class=\"bar fail\" d=\"{fail}\"/>\
         <path class=\"bar info\" d=\"{info}\"/>"
    )
}
