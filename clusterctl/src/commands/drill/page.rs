//! Renders a report as a self-contained HTML page, without scripts or external resources.

mod chart;

use std::collections::BTreeSet;

use askama::Template;

use self::chart::{Chart, Series, Shape};
use super::measure::{PhaseName, Point, percent};
use super::report::{DrillResult, Report, latency, percent_text};
use crate::commands::services::shares;

/// The number of cluster colours in `style.css`.
const COLORS: usize = 8;

#[derive(Template)]
#[template(path = "report.html")]
struct Page<'a> {
    report: &'a Report,
    /// The percentage of the drill's test calls that failed, formatted for display.
    failed: String,
    charts: [Chart; 3],
}

/// Renders a drill report as an HTML page.
pub(super) fn page(report: &Report) -> String {
    let failed = percent_text(percent(report.budget.errors, report.budget.calls));
    Page {
        report,
        failed,
        charts: charts(report),
    }
    .to_string()
}

fn charts(report: &Report) -> [Chart; 3] {
    let curve = &report.measurement.curve;
    let mut phases = report.measurement.phases.iter();
    let fault = phases.find(|phase| phase.name == PhaseName::Fault);
    let fault = fault.map(|phase| phase.start_millis..phase.end_millis);
    let end_millis = report
        .measurement
        .phases
        .last()
        .map_or_default(|phase| phase.end_millis);
    let chart = |title, unit, series| Chart {
        title,
        unit,
        series,
        fault: fault.clone(),
        end_millis,
    };

    let errors = series("failed calls", "errors", Shape::Area, curve, |point| {
        point.summary.error_percent()
    });
    [
        chart("Share of each cluster", "%", share_series(curve)),
        chart("Errors", "%", vec![errors]),
        chart("Latency of successful calls", "ms", latency_series(curve)),
    ]
}

/// Builds a chart series by taking one value from each time interval of the drill.
fn series(
    name: &str,
    class: &str,
    shape: Shape,
    curve: &[Point],
    value: impl Fn(&Point) -> f64,
) -> Series {
    Series {
        name: name.to_owned(),
        class: class.to_owned(),
        shape,
        values: curve
            .iter()
            .map(|point| (point.start_millis, value(point)))
            .collect(),
    }
}

fn latency_series(curve: &[Point]) -> Vec<Series> {
    #[expect(
        clippy::cast_precision_loss,
        reason = "latencies are far below 2^52 µs"
    )]
    let millis = |micros: u64| micros as f64 / 1000.0;
    vec![
        series("99 % of calls", "p99", Shape::Line, curve, |point| {
            millis(point.summary.latency.p99_micros)
        }),
        series("50 % of calls", "p50", Shape::Line, curve, |point| {
            millis(point.summary.latency.p50_micros)
        }),
    ]
}

/// Returns stacked chart areas that show what fraction of the successful calls each cluster served.
fn share_series(curve: &[Point]) -> Vec<Series> {
    let clusters: BTreeSet<&String> = curve
        .iter()
        .flat_map(|point| point.summary.clusters.keys())
        .collect();

    // Stack the chart areas by drawing the sum of all clusters first, and then painting over it
    // with sums that each leave out one more cluster.
    let mut shares = Vec::new();
    let mut remaining_clusters: Vec<&String> = clusters.iter().copied().collect();
    while let Some(cluster) = remaining_clusters.last().copied() {
        let class = format!("c{}", (remaining_clusters.len() - 1) % COLORS);
        let sum = |point: &Point| {
            remaining_clusters
                .iter()
                .map(|cluster| point.summary.share(cluster))
                .sum::<f64>()
                .min(100.0)
        };
        shares.push(series(cluster, &class, Shape::Area, curve, sum));
        remaining_clusters.pop();
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::super::report::tests::report;
    use super::*;

    #[test]
    fn foreign_text_is_escaped() {
        let mut foreign = report();
        foreign.service = "<script>alert('1')</script>".to_owned();
        let first = &mut foreign.measurement.curve[0].summary.clusters;
        first.insert("\"><img src=x>&".to_owned(), 1);
        let text = page(&foreign);
        assert!(
            !text.contains("<script") && !text.contains("<img"),
            "{text}"
        );
        assert!(
            text.contains("&#60;script&#62;alert(&#39;1&#39;)")
                && text.contains("&#60;img src=x&#62;&#38;")
        );
        assert!(
            !text.contains("http://") && !text.contains("https://"),
            "everything is in the page"
        );
    }
}
