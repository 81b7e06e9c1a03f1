//! The results of a benchmark, as a table and as JSON.

use std::path::Path;
use std::{fmt, fs, io};

use anyhow::{Context, Result};
use comfy_table::{CellAlignment, Table, presets};
use serde::{Serialize, Serializer};

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// The name of the benchmark.
    pub(crate) bench: &'static str,
    /// The software for the comparison, with its version.
    pub(crate) peer: String,
    /// The command that repeats this benchmark.
    pub(crate) command: String,
    pub(crate) rows: Vec<Row>,
}

/// A measurement of Landbridge and of its peer.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    /// The measured quantity and its conditions.
    pub(crate) metric: String,
    /// The unit of `ours` and `peer`.
    pub(crate) unit: &'static str,
    /// `None` if the measurement failed.
    pub(crate) ours: Option<f64>,
    /// `None` if there is no peer or its measurement failed.
    pub(crate) peer: Option<f64>,
    /// `ours` divided by `peer`.
    pub(crate) ratio: Option<f64>,
    pub(crate) goal: Goal,
    /// Whether the goal is met. False if a measurement failed.
    pub(crate) met: bool,
}

/// The goal of a measurement. Its text form is such as `<= 2`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Goal {
    /// A maximum for `ours`, in the unit of the row.
    AtMost(f64),
    /// A maximum for `ratio`.
    RatioAtMost(f64),
    /// A minimum for `ratio`.
    RatioAtLeast(f64),
    /// A maximum for `ratio`, which is waived if `ours` is at most `floor`, in the unit of the row.
    RatioOrFloor { ratio: f64, floor: f64 },
    /// The measurement is for information.
    None,
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // At most three decimals, as the results have.
        let rounded = |limit: f64| (limit * 1_000.0).round() / 1_000.0;
        match *self {
            Self::AtMost(limit) => write!(f, "<= {}", rounded(limit)),
            Self::RatioAtMost(limit) => write!(f, "<= {} x", rounded(limit)),
            Self::RatioAtLeast(limit) => write!(f, ">= {} x", rounded(limit)),
            Self::RatioOrFloor { ratio, floor } => {
                write!(f, "<= {} x or {}", rounded(ratio), rounded(floor))
            }
            Self::None => f.write_str("-"),
        }
    }
}

impl Serialize for Goal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Row {
    pub(crate) fn new(
        metric: impl Into<String>,
        unit: &'static str,
        (ours, peer): (Option<f64>, Option<f64>),
        goal: Goal,
    ) -> Self {
        // Two figures of 0 have no ratio.
        let ratio = ours.zip(peer).map(|(ours, peer)| ours / peer);
        let ratio = ratio.filter(|ratio| !ratio.is_nan());

        let met = match goal {
            Goal::AtMost(limit) => ours.is_some_and(|ours| ours <= limit),
            Goal::RatioAtMost(limit) => ratio.is_some_and(|ratio| ratio <= limit),
            Goal::RatioAtLeast(limit) => ratio.is_some_and(|ratio| ratio >= limit),
            Goal::RatioOrFloor {
                ratio: limit,
                floor,
            } => {
                ratio.is_some_and(|ratio| ratio <= limit) || ours.is_some_and(|ours| ours <= floor)
            }
            Goal::None => ours.is_some(),
        };
        Self {
            metric: metric.into(),
            unit,
            ours,
            peer,
            ratio,
            goal,
            met,
        }
    }
}

impl Report {
    /// Formats the rows as aligned columns, with the peer above and the command below.
    pub(crate) fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(["METRIC", "UNIT", "OURS", "PEER", "RATIO", "GOAL", "MET"]);
        let figure = |figure: Option<f64>| {
            figure.map_or_else(|| "-".to_owned(), |figure| format!("{figure:.3}"))
        };
        table.add_rows(self.rows.iter().map(|row| {
            let met = match (row.goal, row.met) {
                (Goal::None, _) => "-",
                (Goal::RatioAtMost(_) | Goal::RatioAtLeast(_), _) if row.peer.is_none() => "-",
                (_, true) => "yes",
                (_, false) => "no",
            };
            [
                row.metric.clone(),
                row.unit.to_owned(),
                figure(row.ours),
                figure(row.peer),
                figure(row.ratio),
                row.goal.to_string(),
                met.to_owned(),
            ]
        }));
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        for position in 2..=4 {
            if let Some(column) = table.column_mut(position) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        let lines: Vec<String> = table
            .lines()
            .map(|line| line.trim_end().to_owned())
            .collect();
        format!(
            "peer: {}\n\n{}\n\nrepeat: {}\n",
            self.peer,
            lines.join("\n"),
            self.command
        )
    }
}

/// Replaces the table of a benchmark in tests/bench/RESULTS.md.
pub(crate) fn write_section(name: &str, report: &Report) -> Result<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("RESULTS.md");
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => "# Results\n".to_owned(),
        text => text.with_context(|| path.display().to_string())?,
    };
    let (begin, end) = (
        format!("<!-- begin {name} -->\n"),
        format!("<!-- end {name} -->\n"),
    );
    let section = format!("{begin}```text\n{}```\n{end}", report.table());
    let text = match (text.find(&begin), text.find(&end)) {
        (Some(from), Some(to)) if from < to => {
            text[..from].to_owned() + &section + &text[to + end.len()..]
        }
        _ => format!("{text}\n## {name}\n\n{section}"),
    };
    fs::write(&path, text).with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_measurement_the_goal_is_not_met() {
        assert!(!Row::new("start", "s", (None, None), Goal::AtMost(2.0)).met);
        assert!(Row::new("start", "s", (Some(2.0), None), Goal::AtMost(2.0)).met);
        assert!(!Row::new("start", "s", (Some(2.1), Some(9.0)), Goal::AtMost(2.0)).met);
    }

    #[test]
    fn a_goal_with_a_floor_is_met_at_its_ratio_or_at_its_floor() {
        let goal = Goal::RatioOrFloor {
            ratio: 0.1,
            floor: 2.0,
        };
        for (ours, peer, is_met) in [
            (Some(5.0), Some(50.0), true),
            (Some(2.0), Some(2.0), true),
            (Some(2.0), None, true),
            (Some(5.0), Some(49.0), false),
            (Some(5.0), None, false),
            (None, Some(50.0), false),
        ] {
            assert_eq!(
                Row::new("start", "s", (ours, peer), goal).met,
                is_met,
                "{ours:?}, {peer:?}"
            );
        }
    }

    #[test]
    fn rows_have_stable_json_fields() {
        let row = Row::new("start", "s", (Some(1.0), Some(4.0)), Goal::AtMost(2.0));
        let json = serde_json::to_value(&row).unwrap();
        let expected = serde_json::json!({
            "metric": "start", "unit": "s", "ours": 1.0, "peer": 4.0, "ratio": 0.25, "goal": "<= 2", "met": true,
        });
        assert_eq!(json, expected);
    }
}
