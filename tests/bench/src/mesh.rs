//! Compares how the agent of a node follows a large mesh with the last build that computed all maps anew for each
//! change.
//!
//! ```text
//! records of all clusters ─► etcd ─► landbridge-agent ─► BPF maps        CPU time and memory of the agent
//! ```

pub(crate) mod agent;
pub(crate) mod records;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use landbridge_lab::PodWiring;

use crate::earlier_build::Options;
use crate::report::{Goal, Report};
use agent::{Agent, Store};
use records::Size;

const FULL: Size = Size { clusters: 250, nodes: 4, endpoints: 1_000 };
const QUICK: Size = Size { clusters: 10, nodes: 4, endpoints: 100 };
/// For the number of probes.
const MANY_NODES: Size = Size { clusters: 4, nodes: 250, endpoints: 0 };
/// Changes in one measurement, and the pause after each. One change is too short for the resolution of the CPU time, 10 ms.
const CHANGES: (usize, Duration) = (5_000, Duration::from_millis(2));
/// The earlier build needs seconds for each.
const CHANGES_OF_PEER: (usize, Duration) = (5, Duration::from_secs(4));

/// CPU time and memory of the agent in a large mesh, compared with an earlier build
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    options: Options,
}

/// The results for one program.
struct Figures {
    /// From the start until the maps are complete.
    start_cpu_seconds: f64,
    change_cpu_ms: f64,
    endpoint_memory_bytes: f64,
    probes_per_second: f64,
}

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let ours = self.options.ours("landbridge-agent")?;
        let size = if self.options.quick { QUICK } else { FULL };
        let ours = figures(&ours, size, CHANGES)?;
        let peer = self.options.peer.as_ref().map(|peer| figures(peer, size, CHANGES_OF_PEER)).transpose()?;

        let row = |metric, unit, figure: fn(&Figures) -> f64, goal| {
            self.options.row(metric, unit, (figure(&ours), peer.as_ref().map(figure)), goal)
        };
        self.options.finish(Report {
            bench: "mesh",
            peer: if peer.is_some() { "commit d205b9f".to_owned() } else { "none".to_owned() },
            command: format!("cargo xtask bench mesh{}", if self.options.quick { " --quick" } else { "" }),
            rows: vec![
                row(
                    "change of one endpoint: CPU of an agent",
                    "ms",
                    |of| of.change_cpu_ms,
                    Goal::RatioAtMost(0.01),
                ),
                row(
                    "memory of an agent per endpoint",
                    "B",
                    |of| of.endpoint_memory_bytes,
                    Goal::AtMost(400.0),
                ),
                row(
                    "memory of an agent per endpoint",
                    "B",
                    |of| of.endpoint_memory_bytes,
                    Goal::RatioAtMost(0.333),
                ),
                row("probes of a node among 1,000", "1/s", |of| of.probes_per_second, Goal::AtMost(100.0)),
                row("start of an agent: CPU", "s", |of| of.start_cpu_seconds, Goal::None),
            ],
        })
    }
}

/// Starts a store with the records of all clusters.
fn store(size: Size) -> Result<Store> {
    let store = Store::start(0, PodWiring::Routed)?;
    (1..=size.clusters).try_for_each(|cluster| store.write(size.records_of(cluster)))?;
    Ok(store)
}

fn figures(program: &Path, size: Size, (changes, pause): (usize, Duration)) -> Result<Figures> {
    let probes_per_second = Agent::start(program, store(MANY_NODES)?)?.measure_probes()?;
    let without_endpoints = Size { endpoints: 0, ..size };
    let empty = Agent::start(program, store(without_endpoints)?)?;
    let empty_mib = empty.memory_mib()?;
    drop(empty);

    let agent = Agent::start(program, store(size)?)?;
    let start_cpu_seconds = agent.cpu_seconds()?;
    let memory_mib = agent.memory_mib()?;
    #[expect(clippy::cast_precision_loss, reason = "a mesh has fewer than 2^52 endpoints")]
    let endpoint_memory_bytes = (memory_mib - empty_mib) * 1_048_576.0 / size.all_endpoints() as f64;
    eprintln!(
        "{}: start {start_cpu_seconds} s of CPU, {empty_mib:.0} MiB without endpoints, {memory_mib:.0} MiB with them",
        program.display()
    );
    let change_cpu_ms = agent.measure_changes(size, changes, pause)?;
    eprintln!("{}: {change_cpu_ms:.3} ms of CPU per change", program.display());
    Ok(Figures { start_cpu_seconds, change_cpu_ms, endpoint_memory_bytes, probes_per_second })
}
