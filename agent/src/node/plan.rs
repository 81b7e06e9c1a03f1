//! The desired state that the reconciler computes for the other parts of the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use landbridge_agent_mesh::{
    ClaimKind, EncryptionPlan, EpochProgress, HealthCheck, LinkCut, NodeRef, Prefilter,
    ProbeTargets, ReturnProbe, SlowStarts, WantedCertificates,
};
use landbridge_bgp::BgpPlan;
use landbridge_kvstore_schema::{InterfacePattern, NodeEpochs, NodeGateways, RecordSelection};
use tokio::sync::watch;

use crate::host::pod_namespaces::NamespacePaths;

/// The node's desired state, split into one watch channel per task, so that a task wakes up only
/// when the state that it applies has changed.
///
/// The reconciler is the only writer. A value of `None` means that the reconciler has not read the store
/// yet, and that the task must keep whatever the previous agent left in the kernel.
#[derive(Clone, Default)]
pub(crate) struct NodePlan {
    pub(crate) probe_targets: watch::Sender<ProbeTargets>,
    /// The nodes to probe in a large mesh even without traffic, because decisions depend on them.
    pub(crate) needed_nodes: watch::Sender<BTreeSet<NodeRef>>,
    /// Whether writes to the BPF maps wait for larger maps. Probes to new nodes are dropped until then.
    pub(crate) awaits_larger_maps: watch::Sender<bool>,
    pub(crate) health_checks: watch::Sender<HealthChecks>,
    pub(crate) announced_addresses: watch::Sender<WantedAddresses>,
    pub(crate) bgp: watch::Sender<Option<BgpPlan>>,
    /// The backends that have recently become healthy and still get reduced traffic (slow start).
    /// The initial value is what the agent saved before it restarted.
    pub(crate) slow_starts: watch::Sender<SlowStarts>,
    pub(crate) encryption: watch::Sender<Option<Arc<EncryptionPlan>>>,
    /// The forwarder's links that drills have cut.
    pub(crate) link_cuts: watch::Sender<Vec<LinkCut>>,
    pub(crate) prefilter: watch::Sender<Option<Prefilter>>,
    pub(crate) return_probes: watch::Sender<Vec<ReturnProbe>>,
    /// The Gateways that this node serves. The value stays `None` until the BPF maps are written.
    pub(crate) gateways: watch::Sender<Option<NodeGateways>>,
    pub(crate) certificates: watch::Sender<Option<WantedCertificates>>,
    /// The records of other clusters that the node reads. The initial value is what the agent
    /// read before it restarted.
    pub(crate) record_selection: watch::Sender<Arc<RecordSelection>>,
    pub(crate) epochs: watch::Sender<EpochReport>,
    /// Which nodes have applied this cluster's records. It is never older than `encryption`, and it
    /// is `None` while the node does not follow its store.
    pub(crate) epoch_progress: watch::Sender<Option<EpochProgress>>,
    pub(crate) namespace_paths: watch::Sender<NamespacePaths>,
}

/// The load balancer addresses that this node should announce, or `None` before the store is read.
pub(crate) type WantedAddresses = Option<AddressPlan>;

/// The addresses that this node announces with ARP and NDP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressPlan {
    pub(crate) claims: BTreeMap<IpAddr, ClaimKind>,
    /// The patterns for the uplinks of those addresses that a policy limits to some uplinks.
    pub(crate) interfaces: BTreeMap<IpAddr, BTreeSet<InterfacePattern>>,
}

/// The response to serve to external load balancers on each service's `healthCheckNodePort`.
pub(crate) type HealthChecks = BTreeMap<NonZeroU16, HealthCheck>;

/// Reports which version (epoch) of each cluster's records this node has applied, and which version
/// it needs its own cluster to reach. When a pod reuses an IP, other nodes block traffic between
/// that pod and this node until this node reports a version without the IP's previous pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EpochReport {
    /// The store record that reports how far this node has applied each cluster's changes. It is
    /// empty before the first reconciliation, and if the apiserver is too old to support it.
    pub(crate) record: NodeEpochs,
    /// The number of nodes in this cluster.
    pub(crate) cluster_size: usize,
}
