//! Sets up the handling of traffic from outside the mesh: its settings, the prefilter that drops
//! packets by source address, and the probes for direct server return.
//!
//! XDP and packet pacing are configured per network interface, so the datapath's
//! [writer](crate::datapath::writer) sets them up.

pub(crate) mod prefilter;
pub(crate) mod return_path;

use anyhow::{Context as _, ensure};
use landbridge_agent_mesh::{DsrSettings, OtherCni};
use landbridge_kvstore_schema::{ClusterName, ForwardingMode};
use tokio::sync::watch;

use crate::datapath::OpenDatapath;
use crate::node::NodeContext;

/// The flags for external traffic.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "External traffic")]
pub(crate) struct EdgeArgs {
    /// Use XDP to forward NodePort and LoadBalancer traffic to other nodes, and to apply prefilters
    #[arg(long, value_name = "MODE", default_value = "disabled")]
    pub(crate) acceleration: Acceleration,

    /// How external traffic is forwarded to backends on other nodes: snat, dsr (direct server
    /// return), or hybrid (dsr for TCP)
    #[arg(long, value_name = "MODE", default_value = "snat")]
    forwarding_mode: ForwardingMode,

    /// Connected clusters that take part in direct server return, separated by commas. They must
    /// also list this cluster
    ///
    /// Nodes in those clusters can make local pods send replies with any source address to external
    /// hosts.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    dsr_clusters: Vec<ClusterName>,

    /// Pace traffic from new pods annotated with kubernetes.io/egress-bandwidth, using the fq qdisc
    /// on the uplinks
    #[arg(long)]
    pub(crate) bandwidth_manager: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Acceleration {
    /// Use tc only
    Disabled,
    /// Use native XDP. An uplink without driver support falls back to tc, and `clusterctl status`
    /// reports a problem
    Native,
    /// Use XDP where the driver supports it
    BestEffort,
}

impl EdgeArgs {
    /// Validates the flags for external traffic.
    ///
    /// # Errors
    /// If the node has another CNI that these settings do not work with.
    pub(crate) fn check(&self, other_cni: OtherCni) -> anyhow::Result<()> {
        ensure!(
            other_cni != OtherCni::Chained
                || self.acceleration == Acceleration::Disabled && !self.bandwidth_manager,
            "--chained: the other CNI manages the uplinks; leave out --acceleration and --bandwidth-manager"
        );
        ensure!(
            other_cni == OtherCni::None || self.forwarding_mode == ForwardingMode::Snat,
            "--forwarding-mode: {} does not work beside another CNI; use snat",
            self.forwarding_mode.name()
        );
        Ok(())
    }

    pub(crate) fn dsr(&self) -> DsrSettings {
        DsrSettings {
            mode: self.forwarding_mode,
            clusters: self.dsr_clusters.iter().cloned().collect(),
        }
    }
}

/// Adds the tasks for the prefilter and for direct server return, and reports the settings.
///
/// # Errors
/// Fails if another agent component has already taken the handle of the prefilter map.
pub(crate) fn start(
    node: &mut NodeContext<'_>,
    args: &EdgeArgs,
    datapath: &mut OpenDatapath,
) -> anyhow::Result<()> {
    let args = args.clone();
    node.report.add(move |report| {
        report.edge.needs_xdp = args.acceleration == Acceleration::Native;
        report.edge.forwarding_mode = args.forwarding_mode;
        report.edge.dsr_clusters = args.dsr_clusters.iter().cloned().collect();
    });

    let prefilter_map = datapath
        .maps
        .take_prefilter()
        .context("bug: the prefilter map was already taken")?;
    prefilter::start(node, prefilter_map);

    let probes = node.plan.return_probes.subscribe();
    let probe_result = watch::Sender::new(None);
    node.report
        .follow(probe_result.subscribe(), |report, has_return_path| {
            report.edge.has_return_path = has_return_path;
        });
    node.tasks.add("return path", async move {
        return_path::run(probes, probe_result).await
    });

    Ok(())
}
