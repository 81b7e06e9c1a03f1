//! Compares the store with etcd: same client, same load, same disk, same durability.
//!
//! ```text
//! for each case, for each repeat:  landbridge-kvstore ─► load ─► results
//!                                  etcd               ─► load ─► results      the table has the medians
//! ```
//!
//! Invariants:
//! - Each measurement has a new server and a new data directory.
//! - The load does not know which server it uses.
//! - If a case fails, the reason is printed and the table has no value.

mod bulk;
mod failover;
mod lease;
mod load;
mod pods;
mod requests;
mod server;
mod watch;

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::datapath::median;
use crate::report::{Goal, Report, Row};
use server::{Contender, Program};

/// Requests, watches, leases and failover of the store, compared with etcd
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Case to run, such as put-100; can be repeated [default: all]
    #[arg(long = "case", value_name = "CASE")]
    cases: Vec<String>,
    /// Use small sizes and short times, to check that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Number of measurements; the table has the medians
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    repeats: u16,
    /// Measure without etcd
    #[arg(long)]
    alone: bool,
    /// Folder for the data, on the disk to use
    #[arg(long, value_name = "FOLDER", default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// Path of landbridge-kvstore [default: the one of this build]
    #[arg(long, value_name = "FILE")]
    ours: Option<PathBuf>,
    /// Path of etcd, such as that of version 3.5 in ~/.cache/landbridge/peers [default: etcd 3.7]
    #[arg(long, value_name = "FILE")]
    peer: Option<PathBuf>,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

#[derive(Clone, Copy, Debug)]
struct Scale {
    /// The duration of a measurement, without the warm-up.
    time: Duration,
    /// Divides the numbers of keys.
    divisor: usize,
}

/// The results of one measurement, by the name of the metric.
type Figures = Vec<(&'static str, f64)>;
type Measured<'a> = Pin<Box<dyn Future<Output = Result<Figures>> + 'a>>;

struct Case {
    name: &'static str,
    metrics: &'static [Metric],
    run: for<'a> fn(&'a Contender, Scale) -> Measured<'a>,
}

struct Metric {
    name: &'static str,
    unit: &'static str,
    goal: Goal,
}

const fn metric(name: &'static str, unit: &'static str, goal: Goal) -> Metric {
    Metric { name, unit, goal }
}

const CASES: [&[Case]; 6] = [
    requests::CASES,
    bulk::CASES,
    watch::CASES,
    lease::CASES,
    failover::CASES,
    pods::CASES,
];

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let all: Vec<&Case> = CASES.into_iter().flatten().collect();
        let names = all
            .iter()
            .map(|case| case.name)
            .collect::<Vec<_>>()
            .join(", ");
        for wanted in &self.cases {
            ensure!(
                all.iter().any(|case| case.name == wanted),
                "unknown case {wanted}: use one of {names}"
            );
        }
        ensure!(
            !(self.write && self.quick),
            "--write needs full measurements: leave out --quick"
        );
        let is_chosen =
            |case: &&Case| self.cases.is_empty() || self.cases.iter().any(|name| name == case.name);
        let chosen: Vec<&Case> = all.into_iter().filter(is_chosen).collect();
        let ours = Contender::new(Program::Landbridge, self.ours.clone(), self.dir.clone())?;
        let peer = if self.alone {
            None
        } else {
            Some(Contender::new(
                Program::Etcd,
                self.peer.clone(),
                self.dir.clone(),
            )?)
        };
        let scale = if self.quick {
            Scale {
                time: Duration::from_secs(2),
                divisor: 20,
            }
        } else {
            Scale {
                time: Duration::from_secs(10),
                divisor: 1,
            }
        };
        let mut rows = Vec::new();
        for case in chosen {
            rows.extend(self.rows(case, &ours, peer.as_ref(), scale)?);
        }
        let report = Report {
            bench: "kvstore",
            peer: peer.map_or_else(|| Ok("none".to_owned()), |peer| peer.version())?,
            command: self.command(),
            rows,
        };
        if self.write {
            crate::report::write_section("kvstore", &report)?;
        }
        Ok(report)
    }

    fn command(&self) -> String {
        let mut command = format!("cargo xtask bench kvstore --repeats {}", self.repeats);
        if self.quick {
            command.push_str(" --quick");
        }
        for case in &self.cases {
            command.push_str(" --case ");
            command.push_str(case);
        }
        command
    }

    fn rows(
        &self,
        case: &Case,
        ours: &Contender,
        peer: Option<&Contender>,
        scale: Scale,
    ) -> Result<Vec<Row>> {
        let mut found: [BTreeMap<&str, Vec<f64>>; 2] = Default::default();
        for turn in 1..=self.repeats {
            for (index, contender) in [Some(ours), peer].into_iter().enumerate() {
                let Some(contender) = contender else { continue };
                // With its own runtime, a measurement leaves no tasks for the next one.
                let runtime = tokio::runtime::Builder::new_multi_thread()
                    .enable_all()
                    .build();
                let runtime = runtime.context("cannot start the load generator")?;
                let figures = runtime.block_on((case.run)(contender, scale));
                runtime.shutdown_timeout(Duration::from_secs(5));
                match figures {
                    Ok(figures) => {
                        let texts: Vec<String> = figures
                            .iter()
                            .map(|(name, figure)| format!("{name} {figure:.3}"))
                            .collect();
                        eprintln!(
                            "{} {turn}/{}, {contender}: {}",
                            case.name,
                            self.repeats,
                            texts.join(", ")
                        );
                        for (name, figure) in figures {
                            found[index].entry(name).or_default().push(figure);
                        }
                    }
                    Err(error) => eprintln!(
                        "{} {turn}/{}, {contender}: {error:#}",
                        case.name, self.repeats
                    ),
                }
            }
        }
        let [ours, peer] = found;
        let figure = |of: &BTreeMap<&str, Vec<f64>>, metric: &Metric| {
            of.get(metric.name).cloned().map(median)
        };
        let row = |metric: &Metric| {
            let figures = (figure(&ours, metric), figure(&peer, metric));
            // The goals are for full sizes.
            let (size, goal) = if self.quick {
                (" (quick)", Goal::None)
            } else {
                ("", metric.goal)
            };
            Row::new(
                format!("{}{size}: {}", case.name, metric.name),
                metric.unit,
                figures,
                goal,
            )
        };
        Ok(case.metrics.iter().map(row).collect())
    }
}
