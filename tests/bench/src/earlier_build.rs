//! Options of the benchmarks that compare a program with an earlier build of it.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::report::{Goal, Report, Row, write_section};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Path of the earlier build; `cargo xtask bench` creates it
    #[arg(long, value_name = "FILE", required_unless_present = "alone")]
    pub(crate) peer: Option<PathBuf>,
    /// Measure without the earlier build
    #[arg(long, conflicts_with = "peer")]
    alone: bool,
    /// Use a small size, to check that the benchmark works
    #[arg(long)]
    pub(crate) quick: bool,
    /// Path of the measured program [default: the one of this build]
    #[arg(long, value_name = "FILE")]
    ours: Option<PathBuf>,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    pub(crate) write: bool,
}

impl Options {
    /// Returns the path of the measured program. `name` is its file name in this build.
    pub(crate) fn ours(&self, name: &str) -> Result<PathBuf> {
        ensure!(
            !(self.write && self.quick),
            "--write needs full measurements: leave out --quick"
        );
        if let Some(path) = &self.ours {
            return Ok(path.clone());
        }
        let own = std::env::current_exe().context("cannot find this program's own file")?;
        Ok(own.with_file_name(name))
    }

    pub(crate) fn row(
        &self,
        metric: &str,
        unit: &'static str,
        (ours, peer): (f64, Option<f64>),
        goal: Goal,
    ) -> Row {
        // The goals are for the full size.
        let (note, goal) = if self.quick {
            (" (quick)", Goal::None)
        } else {
            ("", goal)
        };
        Row::new(format!("{metric}{note}"), unit, (Some(ours), peer), goal)
    }

    /// Returns a report. `command` has the words that repeat the benchmark, apart from `--quick`, and
    /// `commit` names the earlier build.
    pub(crate) fn report(
        &self,
        bench: &'static str,
        mut command: Vec<String>,
        commit: &str,
        rows: Vec<Row>,
    ) -> Report {
        command.extend(self.quick.then(|| "--quick".to_owned()));
        let peer = match self.peer {
            Some(_) => format!("commit {commit}"),
            None => "none".to_owned(),
        };

        Report {
            bench,
            peer,
            command: command.join(" "),
            rows,
        }
    }

    /// Updates the document with `--write`.
    pub(crate) fn finish(&self, report: Report) -> Result<Report> {
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }
}
