//! Measures how the costs of one real node grow with the mesh around it, beside the build of commit 55b637ac.
//!
//! Each case runs a real apiserver and a real agent. `landbridge-simulator` provides all other nodes, agents
//! and peers. Every case starts a new lab for each of the two builds.

mod cluster;
mod growth;
mod half_core;
mod nodes;
mod pods;
mod policies;
mod reports;
mod scene;
mod traffic;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use landbridge_lab::Programs;
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::earlier_build::Options;
use crate::report::{Goal, Report, Row};

/// Costs of a node and its apiserver in meshes of up to 254,000 nodes, compared with an earlier build
///
/// --peer and --ours name agents. The other programs of a build are in the same folder. A figure is missing if a
/// build cannot run the case.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    options: Options,
    /// Part to measure; can be repeated [default: all]
    #[arg(long = "case", value_enum, value_name = "CASE")]
    cases: Vec<Case>,
    /// Multiply the numbers of nodes, pods and services by this percentage, to measure a curve [default: 100; 2 with --quick]
    #[arg(long, value_name = "N", conflicts_with = "write", value_parser = clap::value_parser!(u32).range(1..=100))]
    percent: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// 20,000 encrypted nodes, of which 50 are in use
    Nodes,
    /// The same nodes, while the agent and WireGuard share half a core
    HalfCore,
    /// What a node with 254 peers writes to the store, during one node event per second
    Reports,
    /// 16 peers with 1,000 nodes and 28,000 pods each, and 1,000 agents
    Pods,
    /// One cluster of 5,000 nodes, 150,000 pods and 10,000 services
    Cluster,
    /// A node with 100,000 policy entries
    Policies,
    /// 4, 16, 70 and 254 peers of 1,000 nodes, in this build only
    Growth,
}

/// How large the meshes are, in percent of the sizes for which the goals are set.
#[derive(Clone, Copy)]
struct Scale(u32);

impl Scale {
    const FULL: u32 = 100;
    const QUICK: u32 = 2;

    const fn is_full(self) -> bool {
        self.0 == Self::FULL
    }

    /// Returns this share of `count`, but at least 1.
    fn of(self, count: u32) -> u32 {
        (count * self.0 / Self::FULL).max(1)
    }
}

/// A row of the table.
#[derive(Clone, Copy)]
struct Metric {
    name: &'static str,
    unit: &'static str,
    goal: Goal,
}

impl Metric {
    /// A figure that has to reach `ratio` times the figure of the earlier build, or else `floor`.
    const fn relative(name: &'static str, unit: &'static str, ratio: f64, floor: f64) -> Self {
        let goal = Goal::RatioOrFloor { ratio, floor };
        Self { name, unit, goal }
    }

    const fn at_most(name: &'static str, unit: &'static str, limit: f64) -> Self {
        let goal = Goal::AtMost(limit);
        Self { name, unit, goal }
    }

    const fn for_information(name: &'static str, unit: &'static str) -> Self {
        let goal = Goal::None;
        Self { name, unit, goal }
    }
}

/// The figures of one build. Those that a case has measured before it failed are kept.
#[derive(Default)]
struct Figures(BTreeMap<&'static str, f64>);

impl Figures {
    fn set(&mut self, metric: Metric, figure: f64) {
        eprintln!("  {}: {figure:.3} {}", metric.name, metric.unit);
        self.0.insert(metric.name, figure);
    }

    #[expect(clippy::cast_precision_loss, reason = "the counts are below 2^52")]
    fn set_count(&mut self, metric: Metric, count: u64) {
        self.set(metric, count as f64);
    }

    fn get(&self, metric: Metric) -> Option<f64> {
        self.0.get(metric.name).copied()
    }
}

impl Case {
    fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_default(|value| value.get_name().to_owned())
    }

    /// The name of the case's table in `RESULTS.md`.
    const fn table(self) -> &'static str {
        match self {
            Self::Nodes => "scale nodes",
            Self::HalfCore => "scale half-core",
            Self::Reports => "scale reports",
            Self::Pods => "scale pods",
            Self::Cluster => "scale cluster",
            Self::Policies => "scale policies",
            Self::Growth => "scale growth",
        }
    }

    fn metrics(self) -> Vec<Metric> {
        match self {
            Self::Nodes => nodes::METRICS.to_vec(),
            Self::HalfCore => nodes::HALF_CORE_METRICS.to_vec(),
            Self::Reports => reports::METRICS.to_vec(),
            Self::Pods => pods::METRICS.to_vec(),
            Self::Cluster => cluster::METRICS.to_vec(),
            Self::Policies => policies::METRICS.to_vec(),
            Self::Growth => growth::metrics(),
        }
    }

    /// Measures the build that has this agent. A failure of the build is a result, so it is only printed.
    fn measure(self, agent: &Path, scale: Scale) -> Result<Figures> {
        let folder = agent
            .parent()
            .context("the agent's path has no parent directory")?;
        let programs = Programs::in_folder(folder)?;
        eprintln!("{} with the programs in {}", self.name(), folder.display());

        let measure = match self {
            Self::Nodes => nodes::measure,
            Self::HalfCore => nodes::measure_with_half_a_core,
            Self::Reports => reports::measure,
            Self::Pods => pods::measure,
            Self::Cluster => cluster::measure,
            Self::Policies => policies::measure,
            Self::Growth => growth::measure,
        };

        let mut figures = Figures::default();
        if let Err(error) = measure(&programs, scale, &mut figures) {
            eprintln!("  the remaining figures are missing: {error:#}");
        }
        Ok(figures)
    }
}

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let cases = if self.cases.is_empty() {
            Case::value_variants()
        } else {
            &self.cases
        };

        // Each simulated agent needs a socket.
        let mut open_files = getrlimit(Resource::Nofile);
        open_files.current = open_files.maximum;
        setrlimit(Resource::Nofile, open_files).context("cannot raise the limit of open files")?;

        let mut all = self.report("scale", &self.cases, Vec::new());
        for &case in cases {
            let report = self.report(case.table(), &[case], self.rows(case)?);
            all.rows.extend(self.options.finish(report)?.rows);
        }
        Ok(all)
    }

    fn rows(&self, case: Case) -> Result<Vec<Row>> {
        let default_percent = if self.options.quick {
            Scale::QUICK
        } else {
            Scale::FULL
        };
        let scale = Scale(self.percent.unwrap_or(default_percent));

        let ours = case.measure(&self.options.ours("landbridge-agent")?, scale)?;
        ensure!(
            !ours.0.is_empty(),
            "the case {} has produced no figure",
            case.name()
        );

        let earlier = match &self.options.peer {
            Some(agent) if case != Case::Growth => case.measure(agent, scale)?,
            _ => Figures::default(),
        };

        let row = |&metric: &Metric| {
            // The goals are for the full size.
            let goal = if scale.is_full() {
                metric.goal
            } else {
                Goal::None
            };
            let name = format!("{}: {}", case.name(), metric.name);
            Row::new(
                name,
                metric.unit,
                (ours.get(metric), earlier.get(metric)),
                goal,
            )
        };
        Ok(case.metrics().iter().map(row).collect())
    }

    fn report(&self, bench: &'static str, cases: &[Case], rows: Vec<Row>) -> Report {
        let mut words = vec!["cargo xtask bench scale".to_owned()];
        words.extend(cases.iter().map(|case| format!("--case {}", case.name())));
        words.extend(self.percent.map(|percent| format!("--percent {percent}")));
        self.options.report(bench, words, "55b637ac", rows)
    }
}
