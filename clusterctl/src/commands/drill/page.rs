//! The report as one HTML page: no scripts, and nothing from elsewhere. Pure.

mod chart;

use std::collections::BTreeSet;

use askama::Template;

use self::chart::{Chart, Series, Shape};
use super::measure::{PhaseName, Point, percent};
use super::report::{DrillResult, Report, latency, percent_text};
use crate::commands::services::shares;

/// Number of colours in the style.
const COLORS: usize = 8;

#[derive(Template)]
#[template(path = "report.html")]
struct Page<'a> {
    report: &'a Report,
    /// The share of calls that failed.
    failed: String,
    charts: [Chart; 3],
}

/// Returns the page of a report.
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
    let fault = fault.map(|phase| (phase.start_millis, phase.end_millis));
    let end_millis = report
        .measurement
        .phases
        .last()
        .map(|phase| phase.end_millis)
        .unwrap_or_default();
    let chart = |title, unit, series| Chart {
        title,
        unit,
        series,
        fault,
        end_millis,
    };
    let values = |value: &dyn Fn(&Point) -> f64| -> Vec<(u64, f64)> {
        curve
            .iter()
            .map(|point| (point.start_millis, value(point)))
            .collect()
    };
    #[expect(
        clippy::cast_precision_loss,
        reason = "latencies are far below 2^52 µs"
    )]
    let millis = |micros: u64| micros as f64 / 1000.0;
    let line = |name: &str, class: &str, values| Series {
        name: name.to_owned(),
        class: class.to_owned(),
        shape: Shape::Line,
        values,
    };
    let latencies = vec![
        line(
            "99 % of calls",
            "p99",
            values(&|point| millis(point.summary.latency.p99_micros)),
        ),
        line(
            "50 % of calls",
            "p50",
            values(&|point| millis(point.summary.latency.p50_micros)),
        ),
    ];
    let errors = Series {
        shape: Shape::Area,
        ..line(
            "failed calls",
            "errors",
            values(&|point| point.summary.error_percent()),
        )
    };
    let clusters: BTreeSet<&String> = curve
        .iter()
        .flat_map(|point| point.summary.clusters.keys())
        .collect();
    // Each area covers the lower part of the one before.
    let mut shares = Vec::new();
    let mut left: Vec<&String> = clusters.iter().copied().collect();
    while let Some(cluster) = left.last().copied() {
        let class = format!("c{}", (left.len() - 1) % COLORS);
        let sum = |point: &Point| {
            left.iter()
                .map(|cluster| point.summary.share(cluster))
                .sum::<f64>()
                .min(100.0)
        };
        shares.push(Series {
            shape: Shape::Area,
            ..line(cluster, &class, values(&sum))
        });
        left.pop();
    }
    [
        chart("Share of each cluster", "%", shares),
        chart("Errors", "%", vec![errors]),
        chart("Latency of successful calls", "ms", latencies),
    ]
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
