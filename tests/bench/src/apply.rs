//! Compares `clusterctl apply` with one `clusterctl connect` for each pair of clusters.

use std::time::Instant;

use anyhow::{Result, ensure};
use landbridge_demo::Fleet;
use landbridge_lab::{Deployment, LabName};

use crate::report::{Goal, Report, Row, write_section};

/// Compare `clusterctl apply` for ten clusters with 45 commands `clusterctl connect`
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use a small size, to check that the benchmark works
    #[arg(long, conflicts_with = "write")]
    quick: bool,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

impl Args {
    pub(crate) fn measure(&self) -> Result<Report> {
        let count = if self.quick { 3 } else { 10 };
        // Each way gets new clusters.
        let seconds = |commands: fn(&[&str]) -> Vec<(String, String)>| {
            let fleet = Fleet::start(LabName::unique("apply")?, count)?;
            let (names, start): (Vec<_>, _) = (
                fleet.clusters.iter().map(Deployment::cluster).collect(),
                Instant::now(),
            );
            for (command, input) in commands(&names) {
                let (code, output) = fleet.clusterctl(&command, &input)?;
                ensure!(code == 0, "{command}: {output}");
            }
            Ok(Some(start.elapsed().as_secs_f64()))
        };
        let ours = seconds(|names| {
            vec![(
                "apply -f -".to_owned(),
                format!("clusters: [{}]", names.join(", ")),
            )]
        })?;
        let peer = seconds(|names| {
            let pairs = names
                .iter()
                .enumerate()
                .flat_map(|(at, near)| names[at + 1..].iter().map(move |far| (near, far)));
            pairs
                .map(|(near, far)| (format!("connect {near} {far}"), String::new()))
                .collect()
        })?;
        let goal = if self.quick {
            Goal::None
        } else {
            Goal::RatioAtMost(0.2)
        };
        let rows = vec![Row::new(
            format!("connect {count} clusters to each other"),
            "s",
            (ours, peer),
            goal,
        )];
        let (peer, command) = (
            "clusterctl connect".to_owned(),
            "cargo xtask bench apply".to_owned(),
        );
        let report = Report {
            bench: "apply",
            peer,
            command,
            rows,
        };
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }
}
