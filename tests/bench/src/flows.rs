//! Measures what the reports about flows cost: two clusters, one with Hubble and one without, take turns with the same
//! load.
//!
//! ```text
//! client ─► server          rates with and without reports
//! client ─► closed pod ✗    each dropped packet is a flow: CPU time and memory of the agent
//! ```
//!
//! Client and server share one CPU, and the agent has the others. So the rates show the cost in the datapath, and the CPU
//! time of the agent is measured by itself.

mod cluster;
pub(crate) mod flood;

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};

use self::cluster::{Cluster, Usage};
use crate::datapath::load::{LoadResult, Mode};
use crate::datapath::median;
use crate::report::{Goal, Report, Row};

/// Cost of the reports about flows
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of measurements of each rate; the table has the medians
    #[arg(long, default_value_t = 15, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    repeats: u16,
    /// Duration of one measurement of a rate
    #[arg(long, default_value_t = 400, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=60_000))]
    milliseconds: u64,
    /// Duration of the flood of dropped packets
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=600))]
    flood: u64,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

/// Events per second for which the goal of the CPU time holds.
const EVENTS: u32 = 100_000;
/// Events of each dropped packet: the decision of the policy, and the drop.
const EVENTS_PER_PACKET: u32 = 2;
/// The agent reads events every 100 ms.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Share of the events that the agent has to record. Otherwise the others would make it look cheaper.
const MIN_RECORDED: f64 = 0.95;

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let (with, without) = Cluster::start_both()?;
        // First, because the other load fills the buffer.
        let mut rows = self.agent(&with)?;
        rows.extend(self.rates(&with, &without)?);
        let command = format!(
            "cargo xtask bench flows --repeats {} --milliseconds {} --flood {}",
            self.repeats, self.milliseconds, self.flood
        );
        let report = Report {
            bench: "flows",
            peer: "Landbridge with --hubble false".to_owned(),
            command,
            rows,
        };
        if self.write {
            crate::report::write_section("flows", &report)?;
        }
        Ok(report)
    }

    fn rates(&self, with: &Cluster, without: &Cluster) -> Result<Vec<Row>> {
        let time = Duration::from_millis(self.milliseconds);
        let modes = [
            (Mode::Connect, "connect and close", "/s"),
            (Mode::Exchange, "exchange on an open connection", "/s"),
            (Mode::Bulk, "throughput", "Gbit/s"),
        ];
        let mut results: BTreeMap<(Mode, bool), Vec<f64>> = BTreeMap::new();
        let mut clusters = [(with, true), (without, false)];
        for _ in 0..self.repeats {
            // The first one follows another kind of load, after which the kernel may still be busy.
            clusters.reverse();
            for (mode, ..) in modes {
                for (cluster, has_flows) in clusters {
                    let LoadResult { rate, .. } = cluster.load(mode, time)?;
                    let rate = if mode == Mode::Bulk {
                        rate * 8.0 / 1e9
                    } else {
                        rate
                    };
                    results.entry((mode, has_flows)).or_default().push(rate);
                }
            }
        }
        let mut figure = |mode, has_flows| results.remove(&(mode, has_flows)).map(median);
        let row = |(mode, what, unit)| {
            let figures = (figure(mode, true), figure(mode, false));
            Row::new(
                format!("{what}, with flows vs without"),
                unit,
                figures,
                Goal::RatioAtLeast(0.97),
            )
        };
        Ok(modes.map(row).into())
    }

    /// Measures the agent during a flood of events, and its memory while the buffer fills.
    fn agent(&self, cluster: &Cluster) -> Result<Vec<Row>> {
        // The first events need memory that the agent uses again.
        cluster.flood(EVENTS / EVENTS_PER_PACKET, Duration::from_secs(1))?;
        sleep(SETTLE_TIME);
        let first = cluster.usage()?;
        cluster.flood(EVENTS / EVENTS_PER_PACKET, Duration::from_secs(1))?;
        sleep(SETTLE_TIME);
        let filled = cluster.usage()?.since(&first);
        ensure!(
            first.recorded + filled.recorded < cluster::BUFFERED_FLOWS,
            "the buffer is full, so that its memory is unknown"
        );

        let (per_second, cpus) = self.flood_agent(cluster)?;
        let client = cluster.watch_traffic()?;
        let (_, counting_cpus) = self.flood_agent(cluster)?;
        drop(client);
        let row = |metric: &str, unit, ours, goal| Row::new(metric, unit, (Some(ours), None), goal);
        Ok(vec![
            row("events that the agent got", "/s", per_second, Goal::None),
            row(
                "CPU time of the agent for 100,000 events per second",
                "CPUs",
                cpus,
                Goal::AtMost(0.5),
            ),
            row(
                "the same while `clusterctl top --watch` runs",
                "CPUs",
                counting_cpus,
                Goal::AtMost(0.5),
            ),
            row(
                "memory for a flow",
                "bytes",
                filled.memory_bytes / filled.recorded,
                Goal::AtMost(200.0),
            ),
        ])
    }

    /// Returns how many events per second the agent got during a flood, and the CPUs that it needs for [`EVENTS`].
    fn flood_agent(&self, cluster: &Cluster) -> Result<(f64, f64)> {
        let before = cluster.usage()?;
        let time = Duration::from_secs(self.flood);
        cluster.flood(EVENTS / EVENTS_PER_PACKET, time)?;
        sleep(SETTLE_TIME);
        let Usage {
            recorded,
            lost,
            cpu_seconds,
            ..
        } = cluster.usage()?.since(&before);
        ensure!(
            recorded >= (recorded + lost) * MIN_RECORDED,
            "the agent has lost {lost} of {} events: this machine has too little CPU time for the benchmark",
            recorded + lost
        );
        Ok((
            recorded / time.as_secs_f64(),
            cpu_seconds / recorded * f64::from(EVENTS),
        ))
    }
}
