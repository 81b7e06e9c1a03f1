//! `clusterctl drill compare`: compares the error rates, failover times and latencies of two
//! drills.

use clap::Args;
use landbridge_output::{Format, escaped, print_line, table};
use serde::Serialize;

use super::history::Folder;
use super::measure::{PhaseName, percent};
use super::report::{Report, latency, latency_of, percent_text, seconds};

/// Compare the reports of two drills
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  clusterctl drill compare 2026-11-20-1 latest")]
pub(super) struct Compare {
    /// Earlier drill: an ID from `clusterctl drill list`, or `latest`
    before: String,
    /// Later drill: an ID from `clusterctl drill list`, or `latest`
    #[arg(default_value = "latest")]
    after: String,
    #[command(flatten)]
    folder: Folder,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

/// One metric, with its value in each of the two compared drills.
#[derive(Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Difference {
    name: &'static str,
    before: Option<f64>,
    after: Option<f64>,
    #[serde(skip)]
    unit: Unit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    Percent,
    Millis,
    Micros,
}

impl Compare {
    /// Prints the metrics of two drills side by side, with a warning if their setups differ.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let before = self.folder.find(&self.before)?;
        let after = self.folder.find(&self.after)?;
        let differences = differences(&before, &after);
        if let Some(document) = self.output.document(&serde_json::json!({
            "apiVersion": landbridge_output::API_VERSION,
            "kind": "DrillComparison",
            "before": before.id,
            "after": after.id,
            "differences": differences,
        }))? {
            return print_line(document);
        }

        let has_same_setup = before.fault == after.fault
            && before.service == after.service
            && before.rate == after.rate;
        if !has_same_setup {
            print_line("These drills differ in more than their results:")?;
            for report in [&before, &after] {
                print_line(format_args!(
                    "  {}  {}",
                    escaped(&report.id),
                    escaped(&report.command)
                ))?;
            }
            print_line("")?;
        }

        let rows: Vec<_> = differences.iter().map(Difference::cells).collect();
        print_line(table(
            &["", &escaped(&before.id), &escaped(&after.id), "CHANGE"],
            &rows,
        ))
    }
}

/// Extracts the error rate, the failover times and the p99 latencies from two drill reports.
fn differences(before: &Report, after: &Report) -> Vec<Difference> {
    #[expect(
        clippy::cast_precision_loss,
        reason = "times of a drill are far below 2^52"
    )]
    let number = |value: u64| value as f64;
    let compare = |name, unit, metric: &dyn Fn(&Report) -> Option<f64>| Difference {
        name,
        before: metric(before),
        after: metric(after),
        unit,
    };
    // Treat a latency of zero as missing, because it means that nothing was measured in that phase.
    let p99 = |phase| {
        move |report: &Report| {
            Some(number(latency_of(report, phase).p99_micros)).filter(|micros| *micros > 0.0)
        }
    };

    vec![
        compare("errors", Unit::Percent, &|report| {
            Some(percent(report.budget.errors, report.budget.calls))
        }),
        compare("time to detect", Unit::Millis, &|report| {
            report.measurement.times.detect_millis.map(number)
        }),
        compare("time to recover", Unit::Millis, &|report| {
            report.measurement.times.recover_millis.map(number)
        }),
        compare("time to return", Unit::Millis, &|report| {
            report.measurement.times.return_millis.map(number)
        }),
        compare(
            "p99 before the fault",
            Unit::Micros,
            &p99(PhaseName::Baseline),
        ),
        compare("p99 during the fault", Unit::Micros, &p99(PhaseName::Fault)),
        compare(
            "p99 after the fault",
            Unit::Micros,
            &p99(PhaseName::Recovery),
        ),
    ]
}

impl Difference {
    fn cells(&self) -> Vec<String> {
        let text = |value: Option<f64>| {
            value.map_or_else(|| "-".to_owned(), |value| self.unit.text(value))
        };
        let change = match (self.before, self.after) {
            (Some(before), Some(after)) if after < before => {
                format!("-{}", self.unit.text(before - after))
            }
            (Some(before), Some(after)) if after > before => {
                format!("+{}", self.unit.text(after - before))
            }
            _ => "-".to_owned(),
        };
        vec![
            self.name.to_owned(),
            text(self.before),
            text(self.after),
            change,
        ]
    }
}

impl Unit {
    fn text(self, value: f64) -> String {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "values are positive and small"
        )]
        let whole = value.round() as u64;
        match self {
            Self::Percent => percent_text(value),
            Self::Millis => seconds(whole),
            Self::Micros => latency(whole),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::tests::report;
    use super::*;

    #[test]
    fn differences_have_a_direction() {
        let before = report();
        let mut after = report();
        after.budget.errors = 5;
        after.measurement.times.recover_millis = Some(2690);
        after.measurement.times.return_millis = None;
        let cells: Vec<_> = differences(&before, &after)
            .iter()
            .map(Difference::cells)
            .collect();
        assert_eq!(cells[0], ["errors", "1.75 %", "0.25 %", "-1.50 %"]);
        assert_eq!(cells[2], ["time to recover", "1.7 s", "2.7 s", "+1.0 s"]);
        assert_eq!(cells[3], ["time to return", "3.0 s", "-", "-"]);
        assert_eq!(cells[4], ["p99 before the fault", "6.0 ms", "6.0 ms", "-"]);
    }
}
