//! The settings, channels and registries that the agent's components share during startup.

pub(crate) mod plan;
mod report_sections;
mod settings;

use landbridge_daemon::PreparedTasks;
use landbridge_daemon::metrics::Registry;
use landbridge_kvstore_client::KvClient;

use self::plan::NodePlan;
pub(crate) use self::report_sections::ReportSections;
pub(crate) use self::settings::{NetworkArgs, NodeArgs, NodeSettings, PolicyArgs, host_and_port};
use crate::host::node_network::{NodeNetwork, Uplinks};
use crate::host::pod_network::PodNetwork;

/// The context that is passed to each agent component's `start` function. The component reads the
/// node's configuration from it, and registers its tasks, metrics and section of the node report.
pub(crate) struct NodeContext<'a> {
    pub(crate) settings: &'a NodeSettings,
    pub(crate) store: KvClient,
    pub(crate) uplinks: Uplinks,
    pub(crate) pods: PodNetwork,
    pub(crate) network: NodeNetwork,
    pub(crate) plan: NodePlan,
    pub(crate) report: ReportSections,
    pub(crate) metrics: Registry,
    pub(crate) tasks: PreparedTasks,
}
