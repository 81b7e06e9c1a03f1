//! The report as one HTML page: no scripts, and nothing from elsewhere. Pure.

mod chart;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use self::chart::{Chart, Series, Shape};
use super::measure::{PhaseName, Point};
use super::report::{Report, latency, percent_text};
use crate::commands::services::shares;

const STYLE: &str = include_str!("page/style.css");
/// Number of colours in the style.
const COLORS: usize = 8;

/// Replaces the characters that have a meaning in HTML.
fn html(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for char in text.chars() {
        match char {
            '&' => safe.push_str("&amp;"),
            '<' => safe.push_str("&lt;"),
            '>' => safe.push_str("&gt;"),
            '"' => safe.push_str("&quot;"),
            '\'' => safe.push_str("&#39;"),
            char => safe.push(char),
        }
    }
    safe
}

/// Returns the page of a report.
pub(super) fn page(report: &Report) -> String {
    let title = format!("Drill {}: {}", report.id, report.fault);
    let rows = [
        (
            "Service",
            format!("{}, called by {} {} times a second", report.service, report.source, report.rate),
        ),
        ("Started", report.started.clone()),
        ("Repeat", report.command.clone()),
    ];
    let rows = concat(rows.iter().map(|(name, value)| format!("<dt>{name}<dd>{}", html(value))));
    let times = concat(report.times().iter().map(|line| format!("<li>{}", html(&capitalized(line)))));
    let mut message = String::new();
    if !report.message.is_empty() {
        let _ = write!(message, "<p>{}</p>", html(&report.message));
    }
    let budget = report.budget;
    let class = if report.result == super::report::DrillResult::Passed { "good" } else { "bad" };
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">\n\
         <title>{title}</title>\n<style>\n{STYLE}</style>\n<main>\n<h1>{title}</h1>\n\
         <p class=\"result {class}\"><strong>{result}</strong> {errors} of {calls} calls failed since the start of the fault: \
         {percent}, with a limit of {limit} %</p>\n{message}<ul>{times}</ul>\n{charts}{phases}\n<dl>{rows}</dl>\n</main>\n</html>\n",
        title = html(&title),
        result = capitalized(report.result.text()),
        errors = budget.errors,
        calls = budget.calls,
        percent = percent_text(super::measure::percent(budget.errors, budget.calls)),
        limit = budget.max_percent,
        charts = charts(report),
        phases = phases(report),
    )
}

fn concat(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().concat()
}

fn capitalized(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}

/// The table of all phases.
fn phases(report: &Report) -> String {
    let row = |phase: &super::measure::Phase| {
        let summary = &phase.summary;
        let causes = summary.causes.iter().map(|(cause, count)| format!("{count} × {}", cause.text()));
        let causes = causes.collect::<Vec<_>>().join(", ");
        format!(
            "<tr><th scope=\"row\">{}<td>{}<td>{}<td>{}<td>{}<td>{}<td>{}<td>{}",
            capitalized(phase.name.text()),
            summary.calls,
            summary.errors,
            html(&causes),
            latency(summary.latency.p50_micros),
            latency(summary.latency.p90_micros),
            latency(summary.latency.p99_micros),
            html(&shares(&summary.clusters)),
        )
    };
    let rows: String = report.measurement.phases.iter().map(row).collect();
    let header = ["Fault", "Calls", "Errors", "Causes", "P50", "P90", "P99", "Answered by"];
    let header = concat(header.iter().map(|title| format!("<th scope=\"col\">{title}")));
    format!("<div class=\"wide\"><table><thead><tr>{header}<tbody>{rows}</table></div>")
}

fn charts(report: &Report) -> String {
    let curve = &report.measurement.curve;
    let mut phases = report.measurement.phases.iter();
    let fault = phases.find(|phase| phase.name == PhaseName::Fault);
    let fault = fault.map(|phase| (phase.start_millis, phase.end_millis));
    let end_millis = report.measurement.phases.last().map(|phase| phase.end_millis).unwrap_or_default();
    let chart = |title, unit, series| Chart { title, unit, series, fault, end_millis }.svg();
    let values = |value: &dyn Fn(&Point) -> f64| -> Vec<(u64, f64)> {
        curve.iter().map(|point| (point.start_millis, value(point))).collect()
    };
    #[expect(clippy::cast_precision_loss, reason = "latencies are far below 2^52 µs")]
    let millis = |micros: u64| micros as f64 / 1000.0;
    let line = |name: &str, class: &str, values| Series {
        name: name.to_owned(),
        class: class.to_owned(),
        shape: Shape::Line,
        values,
    };
    let latencies = vec![
        line("99 % of calls", "p99", values(&|point| millis(point.summary.latency.p99_micros))),
        line("50 % of calls", "p50", values(&|point| millis(point.summary.latency.p50_micros))),
    ];
    let errors = Series {
        shape: Shape::Area,
        ..line("failed calls", "errors", values(&|point| point.summary.error_percent()))
    };
    let clusters: BTreeSet<&String> = curve.iter().flat_map(|point| point.summary.clusters.keys()).collect();
    // Each area covers the lower part of the one before.
    let mut shares = Vec::new();
    let mut left: Vec<&String> = clusters.iter().copied().collect();
    while let Some(cluster) = left.last().copied() {
        let class = format!("c{}", (left.len() - 1) % COLORS);
        let sum =
            |point: &Point| left.iter().map(|cluster| point.summary.share(cluster)).sum::<f64>().min(100.0);
        shares.push(Series { shape: Shape::Area, ..line(cluster, &class, values(&sum)) });
        left.pop();
    }
    [
        chart("Share of each cluster", "%", shares),
        chart("Errors", "%", vec![errors]),
        chart("Latency of successful calls", "ms", latencies),
    ]
    .concat()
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
        assert!(!text.contains("<script") && !text.contains("<img"), "{text}");
        assert!(text.contains("&lt;script&gt;alert(&#39;1&#39;)") && text.contains("&lt;img src=x&gt;&amp;"));
        assert!(!text.contains("http://") && !text.contains("https://"), "everything is in the page");
    }
}
