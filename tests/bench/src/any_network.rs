//! Compares two clusters whose addresses overlap with the same two clusters without overlap.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use landbridge_demo::Mesh;
use landbridge_lab::{Flags, Host, LabName, LabSpec, Process, Programs};

use crate::datapath::load::{self, Mode};
use crate::datapath::median;
use crate::encryption::{PORT, serve};
use crate::mesh::apiserver::sync_times;
use crate::mesh::records::Size;
use crate::report::{Goal, Report, Row, write_section};

/// The length of one measurement. The speed of a shared machine changes within seconds, so the two
/// pairs of clusters take turns in short bursts.
const BURST: Duration = Duration::from_millis(100);
const GIGABITS_PER_BYTE: f64 = 8e-9;

/// Compare clusters whose addresses overlap with clusters whose addresses do not
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use a small size, to check that the benchmark works
    #[arg(long, conflicts_with = "write")]
    quick: bool,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

/// Chooses the addresses of a lab.
type Addressing = fn(LabSpec) -> LabSpec;

/// Two ways to address the same clusters.
struct Case {
    name: &'static str,
    overlapping: Addressing,
    distinct: Addressing,
    /// The value of `connect --encryption`.
    encryption: &'static str,
}

const CASES: [Case; 3] = [
    Case {
        name: "equal pod CIDRs, not encrypted",
        overlapping: LabSpec::with_equal_pod_cidrs,
        distinct: |spec| spec,
        encryption: "off",
    },
    Case {
        name: "equal pod CIDRs",
        overlapping: LabSpec::with_equal_pod_cidrs,
        distinct: |spec| spec,
        encryption: "on",
    },
    Case {
        name: "equal pod CIDRs and node IPs",
        overlapping: LabSpec::with_equal_addresses,
        distinct: behind_nat,
        encryption: "on",
    },
];

/// The measurements of one metric, with and without overlap.
#[derive(Default)]
struct Figures {
    ours: Vec<f64>,
    floor: Vec<f64>,
}

impl Args {
    pub(crate) fn measure(&self) -> Result<Report> {
        let mut rows = Vec::new();
        for case in &CASES {
            rows.extend(self.measure_packets(case)?);
        }
        rows.push(self.measure_sync()?);

        let report = Report {
            bench: "any-network",
            peer: "the same clusters without overlap".to_owned(),
            command: "cargo xtask bench any-network".to_owned(),
            rows,
        };
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }

    fn measure_packets(&self, case: &Case) -> Result<Vec<Row>> {
        let (rounds, bursts) = if self.quick { (1, 3) } else { (4, 40) };
        let mut round_trips = Figures::default();
        let mut throughput = Figures::default();

        // Two equal pairs of clusters can differ by several percent, so each round has new ones.
        for _ in 0..rounds {
            let overlapping = Pair::connect(case.overlapping, case.encryption)?;
            let distinct = Pair::connect(case.distinct, case.encryption)?;

            for (figures, mode, factor) in [
                (&mut round_trips, Mode::Exchange, 1.0),
                (&mut throughput, Mode::Bulk, GIGABITS_PER_BYTE),
            ] {
                for _ in 0..bursts {
                    figures.ours.push(overlapping.rate(mode)? * factor);
                    figures.floor.push(distinct.rate(mode)? * factor);
                }
            }
        }

        let goal = Goal::RatioAtLeast(0.95);
        Ok(vec![
            self.row(
                format!("{}: round trips", case.name),
                "1/s",
                round_trips,
                goal,
            ),
            self.row(
                format!("{}: throughput", case.name),
                "Gbit/s",
                throughput,
                goal,
            ),
        ])
    }

    fn measure_sync(&self) -> Result<Row> {
        let size = Size {
            clusters: if self.quick { 2 } else { 50 },
            nodes: 4,
            endpoints: 1_000,
        };
        let rounds = if self.quick { 1 } else { 3 };

        let runs = [true, false].repeat(rounds);
        let times = sync_times(&Programs::beside_this()?, size, &runs)?;
        let figures = Figures {
            ours: times.iter().copied().step_by(2).collect(),
            floor: times.iter().copied().skip(1).step_by(2).collect(),
        };

        let metric = format!("initial sync of {} peers: apiserver CPU", size.clusters);
        Ok(self.row(metric, "s", figures, Goal::RatioAtMost(1.5)))
    }

    fn row(
        &self,
        metric: String,
        unit: &'static str,
        Figures { ours, floor }: Figures,
        goal: Goal,
    ) -> Row {
        let goal = if self.quick { Goal::None } else { goal };
        Row::new(
            metric,
            unit,
            (Some(median(ours)), Some(median(floor))),
            goal,
        )
    }
}

/// Puts the nodes behind NAT like those with equal addresses, so that the router has the same work.
fn behind_nat(mut spec: LabSpec) -> LabSpec {
    for cluster in &mut spec.clusters {
        cluster.subnet_behind_nat = Some(cluster.number);
    }
    spec
}

/// Two connected clusters, with a client in the first and a server in the second.
struct Pair {
    client: Host,
    server: SocketAddr,
    _server: Process,
    _mesh: Mesh,
}

impl Pair {
    fn connect(addressing: Addressing, encryption: &str) -> Result<Self> {
        let name = LabName::unique("overlap")?;
        let flags = [Flags::default(); 2];
        let mesh = Mesh::start_with_addresses(name, Programs::beside_this()?, flags, addressing)?;

        let mut connect = mesh.clusterctl(&["connect", "a", "b", "--encryption", encryption])?;
        let output = connect.output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );

        let server_pod = mesh.b.pod("web-b2")?;
        let server_address = mesh.alias_in("a", server_pod.address())?;
        Ok(Self {
            client: mesh.a.pod("client-a1")?.host().clone(),
            server: SocketAddr::new(server_address, PORT),
            _server: serve(server_pod.host())?,
            _mesh: mesh,
        })
    }

    fn rate(&self, mode: Mode) -> Result<f64> {
        Ok(load::client(&self.client, mode, self.server, BURST)?.rate)
    }
}
