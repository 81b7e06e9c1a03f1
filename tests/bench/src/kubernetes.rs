//! Compares Landbridge with kube-proxy and the reference CNI plugins, on real Kubernetes clusters.
//!
//! ```text
//! for each round, for each network:  start a cluster ─► requests ─► pods one by one ─► rollout ─► many services
//! ```
//!
//! One cluster runs at a time. The results are medians of all rounds.

mod cluster;
mod objects;
pub(crate) mod plugin;

use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use landbridge_lab::requirement::Requirement;
use landbridge_lab::{KubernetesPrograms, PodNetwork};

use self::cluster::Cluster;
use crate::datapath::median;
use crate::report::{Goal, Report, Row, write_section};

/// Services and pods of a Kubernetes cluster, compared with kube-proxy and the reference CNI plugins
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of clusters with each network; the table has the medians
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Use a small size, to check that the benchmark works
    #[arg(long)]
    quick: bool,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long, conflicts_with = "quick")]
    write: bool,
}

#[derive(Clone, Copy)]
struct Size {
    rollout_pods: u16,
    services: u16,
}

const FULL: Size = Size {
    rollout_pods: 100,
    services: 500,
};
const QUICK: Size = Size {
    rollout_pods: 10,
    services: 50,
};

/// The results for one cluster.
struct Figures {
    requests_per_second: f64,
    exchanges_per_second: f64,
    /// The median time of an ADD.
    add_ms: f64,
    rollout_cpu_seconds: f64,
    /// CPU time of Landbridge's apiserver during the rollout.
    apiserver_cpu_seconds: Option<f64>,
    services_seconds: f64,
}

impl Args {
    pub(crate) fn measure(self) -> Result<Report> {
        for requirement in [
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Kubernetes,
        ] {
            if let Some(missing) = requirement.missing() {
                bail!(missing);
            }
        }
        let kubernetes = KubernetesPrograms::find().context("Kubernetes is not built")?;
        let version = version(&kubernetes)?;
        let size = if self.quick { QUICK } else { FULL };
        let (mut ours, mut peer) = (Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            ours.push(figures(&kubernetes, PodNetwork::DirectLandbridge, size)?);
            peer.push(figures(&kubernetes, PodNetwork::Reference, size)?);
        }
        let report = Report {
            bench: "kubernetes",
            peer: format!("kube-proxy {version} (nftables) and the reference CNI plugins"),
            command: format!(
                "cargo xtask bench kubernetes --rounds {}{}",
                self.rounds,
                if self.quick { " --quick" } else { "" }
            ),
            rows: self.rows(size, &ours, &peer),
        };
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }

    fn rows(&self, size: Size, ours: &[Figures], peer: &[Figures]) -> Vec<Row> {
        let row = |metric: String, unit, figure: fn(&Figures) -> Option<f64>, goal| {
            let of = |all: &[Figures]| all.iter().map(figure).collect::<Option<_>>().map(median);
            // The goals are for the full size.
            let goal = if self.quick { Goal::None } else { goal };
            Row::new(metric, unit, (of(ours), of(peer)), goal)
        };
        let Size {
            rollout_pods,
            services,
        } = size;
        vec![
            row(
                "service on another node: connect and exchange".to_owned(),
                "/s",
                |of| Some(of.requests_per_second),
                Goal::RatioAtLeast(1.2),
            ),
            row(
                "service on another node: exchange on an open connection".to_owned(),
                "/s",
                |of| Some(of.exchanges_per_second),
                Goal::None,
            ),
            row(
                format!(
                    "rollout of {rollout_pods} pods: CPU of agent or kube-proxy, and CNI plugins"
                ),
                "s",
                |of| Some(of.rollout_cpu_seconds),
                Goal::RatioAtMost(0.5),
            ),
            row(
                format!("rollout of {rollout_pods} pods: CPU of landbridge-apiserver"),
                "s",
                |of| of.apiserver_cpu_seconds,
                Goal::None,
            ),
            row(
                format!("{services} new services with 10 endpoints each, until all answer"),
                "s",
                |of| Some(of.services_seconds),
                Goal::None,
            ),
            row(
                "CNI ADD".to_owned(),
                "ms",
                |of| Some(of.add_ms),
                Goal::RatioAtMost(1.0),
            ),
        ]
    }
}

fn figures(kubernetes: &KubernetesPrograms, network: PodNetwork, size: Size) -> Result<Figures> {
    let cluster = Cluster::start(kubernetes, network)?;
    let (requests_per_second, exchanges_per_second) = cluster.measure_requests()?;
    eprintln!(
        "{network:?}: {requests_per_second:.0} requests/s, {exchanges_per_second:.0} exchanges/s"
    );
    let add_ms = median(cluster.measure_additions()?);
    eprintln!("{network:?}: {add_ms:.1} ms for an ADD");
    let (rollout_cpu_seconds, apiserver_cpu_seconds) =
        cluster.measure_rollout(size.rollout_pods)?;
    eprintln!("{network:?}: {rollout_cpu_seconds:.2} s of CPU for a rollout");
    let services_seconds = cluster.measure_services(size.services)?;
    eprintln!(
        "{network:?}: {services_seconds:.2} s until {} services answer",
        size.services
    );
    Ok(Figures {
        requests_per_second,
        exchanges_per_second,
        add_ms,
        rollout_cpu_seconds,
        apiserver_cpu_seconds,
        services_seconds,
    })
}

fn version(kubernetes: &KubernetesPrograms) -> Result<String> {
    let output = Command::new(kubernetes.kube_proxy())
        .arg("--version")
        .output();
    let output = output.context("cannot run kube-proxy: run `cargo xtask setup --full`")?;
    ensure!(
        output.status.success(),
        "kube-proxy --version failed: {output:?}"
    );
    let version = String::from_utf8_lossy(&output.stdout);
    Ok(version.trim().trim_start_matches("Kubernetes v").to_owned())
}
