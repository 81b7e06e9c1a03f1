//! The parts of service load balancing outside the BPF maps, such as announcing addresses, serving
//! health checks and closing stale sockets.

pub(crate) mod address_announcer;
pub(crate) mod backend_health;
pub(crate) mod cilium_health;
pub(crate) mod health_check_ports;
pub(crate) mod kube_proxy_ports;
pub(crate) mod slow_start_file;
pub(crate) mod sockets;

use std::future::pending;
use std::sync::Arc;

use anyhow::Context as _;

use self::backend_health::OutlierDetector;
use self::slow_start_file::SlowStartFile;
use self::sockets::{DrainedSockets, SocketTerminator};
use crate::datapath::OpenDatapath;
use crate::health::ServiceHandles;
use crate::node::NodeContext;

/// The flags for service load balancing.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Services")]
pub(crate) struct ServiceArgs {
    /// Limit socket-level load balancing to the host namespace, and balance pod traffic at the
    /// packet level
    ///
    /// Equivalent to `socketLB.hostNamespaceOnly` in Cilium. Sidecar service meshes such as Istio
    /// require this, because their proxies must see the service IP.
    #[arg(long)]
    pub(crate) host_sockets_only: bool,

    /// Also serve node ports on loopback addresses, for processes on the node
    #[arg(long)]
    pub(crate) localhost_node_ports: bool,

    /// Serve kube-proxy's ports: 10256 (/healthz, for load balancers) and 10249 (/proxyMode)
    #[arg(long)]
    kube_proxy_ports: bool,
}

/// Adds the background tasks for service load balancing. Outlier detection uses `probes` to ask the
/// agents on other nodes about their backends, and to say which nodes are in use.
///
/// # Errors
/// If a netlink socket cannot be opened.
pub(crate) fn start(
    node: &mut NodeContext<'_>,
    args: &ServiceArgs,
    datapath: &mut OpenDatapath,
    probes: ServiceHandles,
) -> anyhow::Result<()> {
    start_health_ports(node, args, datapath);
    start_slow_start_file(node);
    start_socket_checks(node, datapath);
    start_outlier_detection(node, datapath, probes)?;
    address_announcer::start(node, datapath)
}

/// Serves the ports at which Cilium's nodes and external load balancers check this node.
fn start_health_ports(node: &mut NodeContext<'_>, args: &ServiceArgs, datapath: &OpenDatapath) {
    let targets = node.plan.probe_targets.subscribe();
    node.tasks.add("Cilium health port", async move {
        cilium_health::run(targets).await
    });

    // If kube-proxy runs, leave the health check ports for external load balancers to it.
    if node.settings.is_beside_kube_proxy {
        return;
    }

    let checks = node.plan.health_checks.subscribe();
    node.tasks.add("health check ports", async move {
        health_check_ports::run(checks).await
    });

    if args.kube_proxy_ports {
        let ports = kube_proxy_ports::run(datapath.view.clone());
        node.tasks.add("kube-proxy ports", async move {
            ports.await;
            Ok(())
        });
    }
}

fn start_slow_start_file(node: &mut NodeContext<'_>) {
    let file = SlowStartFile::open(&node.settings.state_dir, &node.plan.slow_starts);

    node.tasks.add("slow starts", async move {
        file.run().await?;
        // This point is reached only after the reconciler has stopped. Never return, so that the
        // agent reports the reconciler's error instead of this task's exit.
        pending().await
    });
}

/// Starts the task that closes pod sockets that are connected to a removed or drained service
/// backend.
fn start_socket_checks(node: &mut NodeContext<'_>, datapath: &OpenDatapath) {
    let terminator = SocketTerminator::new(
        Arc::clone(&datapath.sockets),
        datapath.view.clone(),
        datapath.socket_checks.subscribe(),
    );
    node.report
        .follow(terminator.terminated(), |report, count| {
            report.aborted_connections = count;
        });
    node.tasks
        .add("socket termination", async move { terminator.run().await });

    let (drained_sockets, connections) = DrainedSockets::new(datapath.view.clone());
    node.report.follow(connections, |report, connections| {
        report.drained_connections = connections;
    });
    node.tasks.add(
        "drained backends",
        async move { drained_sockets.run().await },
    );
}

fn start_outlier_detection(
    node: &mut NodeContext<'_>,
    datapath: &mut OpenDatapath,
    probes: ServiceHandles,
) -> anyhow::Result<()> {
    let maps = datapath
        .maps
        .take_backend_health()
        .context("bug: the backend health maps were already taken")?;
    let detector = OutlierDetector::new(
        maps,
        datapath.view.clone(),
        datapath.service_health.clone(),
        datapath.socket_checks.clone(),
        probes,
    );

    node.report
        .follow(datapath.service_health.subscribe(), |report, health| {
            report.services.clone_from(&health.reports);
            report.problems.extend_from_slice(&health.problems);
        });
    node.tasks
        .add("outlier detection", async move { detector.run().await });
    Ok(())
}
