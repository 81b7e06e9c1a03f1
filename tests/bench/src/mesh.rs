//! Measures agent and apiserver in a large mesh, beside the last build that computed everything anew for each change.
//!
//! ```text
//! agent       records of all clusters ─► etcd ─► landbridge-agent ─► BPF maps          CPU time, memory, probes
//! apiserver   a store for each peer ─► landbridge-apiserver ◄─ its own pods            CPU time
//! latency     Kubernetes API ─► apiserver ─► apiserver with all peers ─► agent ─► BPF maps
//! ```

pub(crate) mod agent;
pub(crate) mod apiserver;
mod latency;
pub(crate) mod peers;
pub(crate) mod records;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use landbridge_kvstore_schema::Layout;
use landbridge_lab::{PodWiring, Programs};

use crate::earlier_build::Options;
use crate::report::{Goal, Report, Row};
use crate::source::objects::Size as OwnSize;
use agent::{Agent, Store};
use records::Size;

const FULL: Size = Size {
    clusters: 250,
    nodes: 4,
    endpoints: 1_000,
};
const QUICK: Size = Size {
    clusters: 10,
    nodes: 4,
    endpoints: 100,
};
/// A real apiserver publishes the objects of this cluster.
const OWN_FULL: OwnSize = OwnSize {
    nodes: 4,
    namespaces: 20,
    services: 100,
    pods: 1_000,
};
const OWN_QUICK: OwnSize = OwnSize {
    nodes: 4,
    namespaces: 4,
    services: 12,
    pods: 120,
};
/// For the number of probes.
const MANY_NODES: Size = Size {
    clusters: 4,
    nodes: 250,
    endpoints: 0,
};
/// Changes in one measurement, and the pause after each. One change is too short for the resolution of the CPU time, 10 ms.
const CHANGES: (usize, Duration) = (5_000, Duration::from_millis(2));
/// Likewise for new services and nodes, which take longer.
const RARE_CHANGES: (usize, Duration) = (50, Duration::from_millis(200));
/// The earlier build needs seconds for each.
const CHANGES_OF_PEER: (usize, Duration) = (5, Duration::from_secs(4));

/// CPU time, memory and latency of agent and apiserver in a large mesh, compared with an earlier build
///
/// --peer and --ours name agents. The other programs of a build are in the same folder.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    options: Options,
    /// Part to measure; can be repeated [default: all]
    #[arg(long = "case", value_enum, value_name = "CASE")]
    cases: Vec<Case>,
    /// Number of other clusters [default: 250; 10 with --quick]
    #[arg(long, value_name = "N", conflicts_with = "write", value_parser = clap::value_parser!(u8).range(1..=250))]
    clusters: Option<u8>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Case {
    /// Memory of an agent for each endpoint
    AgentMemory,
    /// CPU time of an agent for one changed endpoint, a new service and a new node
    AgentChange,
    /// Probes of a node among 1,000
    Probes,
    /// CPU time of an apiserver without changes
    ApiserverIdle,
    /// CPU time of an apiserver for one changed endpoint, and for a new node of a peer
    ApiserverChange,
    /// Time from a change in one cluster to the BPF map in another
    Latency,
}

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        let cases = if self.cases.is_empty() {
            Case::value_variants()
        } else {
            &self.cases
        };
        let mut all = self.report("mesh", &self.cases, Vec::new());
        for case in cases {
            // Each has its own table in the document.
            let (table, rows) = match case {
                Case::AgentMemory => ("mesh agent-memory", self.agent_memory()?),
                Case::AgentChange => ("mesh agent-change", self.agent_change()?),
                Case::Probes => ("mesh probes", self.probes()?),
                Case::ApiserverIdle => ("mesh apiserver-idle", self.apiserver_idle()?),
                Case::ApiserverChange => ("mesh apiserver-change", self.apiserver_change()?),
                Case::Latency => ("mesh latency", self.latency()?),
            };
            all.rows.extend(
                self.options
                    .finish(self.report(table, &[*case], rows))?
                    .rows,
            );
        }
        Ok(all)
    }

    fn report(&self, bench: &'static str, cases: &[Case], rows: Vec<Row>) -> Report {
        let mut words = vec!["cargo xtask bench mesh".to_owned()];
        let cases = cases.iter().filter_map(Case::to_possible_value);
        words.extend(cases.map(|case| format!("--case {}", case.get_name())));
        words.extend(
            self.clusters
                .map(|clusters| format!("--clusters {clusters}")),
        );
        self.options.report(bench, words, "d205b9f", rows)
    }

    fn sizes(&self) -> (Size, OwnSize) {
        let (size, own) = if self.options.quick {
            (QUICK, OWN_QUICK)
        } else {
            (FULL, OWN_FULL)
        };
        (
            Size {
                clusters: self.clusters.unwrap_or(size.clusters),
                ..size
            },
            own,
        )
    }

    fn programs(&self) -> Result<Programs> {
        let agent = self.options.ours("landbridge-agent")?;
        Ok(Programs::in_folder(
            agent.parent().context("the agent is in no folder")?,
        )?)
    }

    /// Measures our agent, then the earlier one. `measure` gets `true` for the earlier one.
    fn both_agents<T>(&self, measure: impl Fn(&Path, bool) -> Result<T>) -> Result<(T, Option<T>)> {
        let ours = measure(&self.options.ours("landbridge-agent")?, false)?;
        Ok((
            ours,
            self.options
                .peer
                .as_ref()
                .map(|peer| measure(peer, true))
                .transpose()?,
        ))
    }

    fn agent_memory(&self) -> Result<Vec<Row>> {
        let (size, _) = self.sizes();
        let (ours, peer) = self.both_agents(|program, _| {
            let empty_mib = Agent::start(
                program,
                store(Size {
                    endpoints: 0,
                    ..size
                })?,
            )?
            .memory_mib()?;
            let agent = Agent::start(program, store(size)?)?;
            let mib = agent.memory_mib()?;
            eprintln!(
                "{}: {empty_mib:.1} MiB without endpoints, {mib:.1} MiB with them",
                program.display()
            );
            #[expect(
                clippy::cast_precision_loss,
                reason = "a mesh has fewer than 2^52 endpoints"
            )]
            let bytes = (mib - empty_mib) * 1_048_576.0 / size.all_endpoints() as f64;
            Ok((bytes, agent.cpu_seconds()?))
        })?;
        let bytes = (ours.0, peer.map(|(bytes, _)| bytes));
        let seconds = (ours.1, peer.map(|(_, seconds)| seconds));
        Ok(vec![
            self.options.row(
                "memory of an agent per endpoint",
                "B",
                bytes,
                Goal::AtMost(400.0),
            ),
            self.options.row(
                "memory of an agent per endpoint",
                "B",
                bytes,
                Goal::RatioAtMost(0.333),
            ),
            self.options
                .row("start of an agent: CPU", "s", seconds, Goal::None),
        ])
    }

    fn agent_change(&self) -> Result<Vec<Row>> {
        let (size, _) = self.sizes();
        let (ours, peer) = self.both_agents(|program, is_earlier| {
            let pace = |ours| if is_earlier { CHANGES_OF_PEER } else { ours };
            let agent = Agent::start(program, store(size)?)?;
            let meter = agent.meter()?;
            Ok([
                agent.measure_changes(&meter, pace(CHANGES), |change| {
                    Ok(size.changed_endpoint(change))
                })?,
                agent.measure_changes(&meter, pace(RARE_CHANGES), records::new_service)?,
                agent.measure_changes(&meter, pace(RARE_CHANGES), |change| {
                    size.new_node(change, Layout::Cache)
                })?,
            ])
        })?;
        let row = |index: usize, metric, goal| {
            self.options.row(
                metric,
                "ms",
                (ours[index], peer.map(|peer| peer[index])),
                goal,
            )
        };
        Ok(vec![
            row(
                0,
                "change of one endpoint: CPU of an agent",
                Goal::RatioAtMost(0.01),
            ),
            row(1, "new service: CPU of an agent", Goal::None),
            row(2, "new node: CPU of an agent", Goal::None),
        ])
    }

    fn probes(&self) -> Result<Vec<Row>> {
        let rates = self.both_agents(|program, _| {
            Agent::start(program, store(MANY_NODES)?)?.measure_probes()
        })?;
        Ok(vec![self.options.row(
            "probes of a node among 1,000",
            "1/s",
            rates,
            Goal::AtMost(100.0),
        )])
    }

    fn apiserver_idle(&self) -> Result<Vec<Row>> {
        // The rarest checks of a peer come once a minute.
        let time = Duration::from_secs(if self.options.quick { 10 } else { 60 });
        let percent = apiserver::idle_share(&self.programs()?, self.sizes(), time)? * 100.0;
        Ok(vec![self.options.row(
            "idle apiserver: CPU",
            "% of a core",
            (percent, None),
            Goal::AtMost(2.0),
        )])
    }

    fn apiserver_change(&self) -> Result<Vec<Row>> {
        let earlier = self
            .options
            .peer
            .as_ref()
            .map(|agent| agent.with_file_name("landbridge-apiserver"));
        let (ours, peer) =
            apiserver::change_times(&self.programs()?, earlier.as_deref(), self.sizes())?;
        let own = (ours.own_endpoint, peer.map(|peer| peer.own_endpoint));
        let copied = (ours.peer_endpoint, peer.map(|peer| peer.peer_endpoint));
        let node = (ours.peer_node, peer.map(|peer| peer.peer_node));
        let row = |metric, times| self.options.row(metric, "ms", times, Goal::None);
        Ok(vec![
            row("change of an own endpoint: CPU of an apiserver", own),
            row("change of a peer's endpoint: CPU of an apiserver", copied),
            self.options.row(
                "new node of a peer: CPU of an apiserver",
                "ms",
                node,
                Goal::None,
            ),
        ])
    }

    fn latency(&self) -> Result<Vec<Row>> {
        let measured = latency::measure(&self.programs()?, self.sizes())?;
        let row = |metric, unit, figure, goal| self.options.row(metric, unit, (figure, None), goal);
        Ok(vec![
            row("changes of pods", "1/s", measured.per_second, Goal::None),
            row(
                "from the source to a map in another cluster, p50",
                "ms",
                measured.p50_ms,
                Goal::None,
            ),
            row(
                "from the source to a map in another cluster, p99",
                "ms",
                measured.p99_ms,
                Goal::AtMost(20.0),
            ),
        ])
    }
}

/// Starts a store with the copies of all clusters.
fn store(size: Size) -> Result<Store> {
    let store = Store::start(0, PodWiring::Routed)?;
    size.numbers()
        .try_for_each(|cluster| store.write(size.records_of(cluster, Layout::Cache)))?;
    Ok(store)
}
