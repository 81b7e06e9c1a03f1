//! Compares the datapath with plain routing, the kernel's connection tracking, and the rules of kube-proxy
//! (iptables and nftables).
//!
//! ```text
//! for each case:  start a lab per contender ─► for each repeat, for each contender: run a client for 0.4 s
//! ```
//!
//! Client and server share one CPU. The results are medians of all repeats. Policy and connection tracking of
//! Landbridge are on. Contenders take turns, so that changes of the machine's speed affect all.

pub(crate) mod edge;
mod full_tables;
mod kube_proxy;
pub(crate) mod load;
mod node;
mod paths;
mod policies;
mod services;
mod updates;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::report::Report;

/// Connections and packets, compared with plain routing, iptables and nftables
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Part to measure; can be repeated [default: all]
    #[arg(long = "case", value_enum, value_name = "CASE")]
    cases: Vec<Case>,
    /// Number of services; can be repeated
    #[arg(
        long = "services",
        default_values_t = SERVICES,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=1 << 20)
    )]
    services: Vec<u32>,
    /// Number of measurements; the table has the medians
    #[arg(long, default_value_t = 9, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    repeats: u16,
    /// Duration of one measurement
    #[arg(long, default_value_t = 400, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=60_000))]
    milliseconds: u64,
    /// Earlier build of the agent, for the case policies; `cargo xtask bench` creates it
    #[arg(long, value_name = "FILE")]
    peer: Option<PathBuf>,
    /// Use 200 policies for the case policies, to check that it works
    #[arg(long, conflicts_with = "write")]
    quick: bool,
    /// Compare with direct routing only
    #[arg(long)]
    alone: bool,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

const SERVICES: [u32; 5] = [100, 1_000, 5_000, 20_000, 1_000_000];

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Case {
    /// Connections through services
    Services,
    /// Latency and throughput between pods
    Paths,
    /// New connections while closed ones fill the tables
    FullTables,
    /// Time to write BPF maps
    Updates,
    /// The cost of 10,000 policies, compared with an earlier build of the agent
    Policies,
}

#[derive(Clone, Copy)]
struct Scale {
    repeats: u16,
    /// The duration of one measurement.
    time: Duration,
}

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let scale = Scale {
            repeats: self.repeats,
            time: Duration::from_millis(self.milliseconds),
        };
        let is_wanted = |case| self.cases.is_empty() || self.cases.contains(&case);
        // A missing program is an error before the measurements, not after them.
        let filters = (is_wanted(Case::Services) && !self.alone)
            .then(packet_filters)
            .transpose()?;
        let peers = [
            Some("plain routing"),
            filters.as_deref(),
            Some("for policies, commit d205b9f"),
        ];
        let peer = peers.into_iter().flatten().collect::<Vec<_>>().join("; ");
        let mut rows = Vec::new();
        if is_wanted(Case::Services) {
            for count in &self.services {
                rows.extend(services::rows(*count, scale, !self.alone)?);
            }
        }
        if is_wanted(Case::Paths) {
            rows.extend(paths::rows(scale)?);
        }
        if is_wanted(Case::FullTables) {
            rows.push(full_tables::row(scale)?);
        }
        if is_wanted(Case::Updates) {
            rows.extend(updates::rows()?);
        }
        if is_wanted(Case::Policies) {
            let own = std::env::current_exe().context("cannot find this program's own file")?;
            let ours = own.with_file_name("landbridge-agent");
            let size = if self.quick {
                policies::Size::QUICK
            } else {
                policies::Size::FULL
            };
            rows.extend(policies::rows(scale, size, &ours, self.peer.as_deref())?);
        }
        let report = Report {
            bench: "datapath",
            peer,
            command: self.command(),
            rows,
        };
        if self.write {
            crate::report::write_section("datapath", &report)?;
        }
        Ok(report)
    }

    fn command(&self) -> String {
        let mut command = format!(
            "cargo xtask bench datapath --repeats {} --milliseconds {}",
            self.repeats, self.milliseconds
        );
        for case in &self.cases {
            let name = clap::ValueEnum::to_possible_value(case).expect("all cases have a name");
            command.push_str(" --case ");
            command.push_str(name.get_name());
        }
        if self.services != SERVICES {
            for count in &self.services {
                let _ = write!(command, " --services {count}");
            }
        }
        if self.quick {
            command.push_str(" --quick");
        }
        if self.alone {
            command.push_str(" --alone");
        }
        command
    }
}

/// The versions of iptables and nftables.
fn packet_filters() -> Result<String> {
    let version = |program: &str| {
        let output = Command::new(program).arg("--version").output();
        let output =
            output.with_context(|| format!("cannot run {program}: run `cargo xtask setup`"))?;
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let versions: Result<Vec<String>> = ["iptables-legacy", "iptables-nft", "nft"]
        .map(version)
        .into_iter()
        .collect();
    Ok(versions?.join(", "))
}

pub(crate) fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}
