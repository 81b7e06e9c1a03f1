//! `landbridge/health/`: state reports of nodes, written by their agents.

mod bgp;
mod problems;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use landbridge_checks::Problem;
use serde::{Deserialize, Serialize};

pub use self::bgp::BgpSessionReport;
use super::{LandbridgeRecord, is_default, key};
use crate::{
    Area, BadLink, ClusterName, DrainedPart, EncryptionMode, ForwardedPaths, ForwardingMode,
    IpPrefix, LandbridgeKey, NamespacedName, ObjectName, TunnelProtocol, Usage,
};

/// The status report that a node's agent writes to the store.
///
/// The agent rewrites the report when the node's state changes. Measurements such as round-trip
/// times are refreshed less often. The report has a lease, so that it expires when the agent stops.
///
/// In a large mesh, the store gets only a [summary](NodeReport::summary).
///
/// Some sections are flattened, because older versions expect their fields at the top level of the
/// JSON object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// Version of the agent.
    pub version: String,
    /// Whether most fields were left out, and have to be requested from the agent.
    #[serde(skip_serializing_if = "is_default")]
    pub is_summary: bool,
    /// The clusters in which no probed node is reachable. Only a summary has this list, in place of
    /// the paths to these clusters.
    #[serde(skip_serializing_if = "is_default")]
    pub silent_clusters: BTreeSet<ClusterName>,
    /// The other clusters in which the path to every reachable node is lossy. Only a summary has this list.
    #[serde(skip_serializing_if = "is_default")]
    pub lossy_clusters: BTreeSet<ClusterName>,
    #[serde(flatten)]
    pub datapath: DatapathReport,
    #[serde(flatten)]
    pub network: NetworkReport,
    #[serde(flatten)]
    pub audit: AuditReport,
    #[serde(flatten)]
    pub credentials: CredentialsReport,
    /// Results of the node's health probes, by cluster and node. Probes take the same path as pod traffic.
    pub paths: BTreeMap<ClusterName, BTreeMap<ObjectName, PathReport>>,
    /// For each cluster, a summary of the health probe results that [`NodeReport::limit_paths`]
    /// omitted to keep the report small.
    #[serde(skip_serializing_if = "is_default")]
    pub omitted_paths: BTreeMap<ClusterName, PathCounts>,
    /// The clusters of which `paths` has only a sample, because the node does not probe all nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub sampling: ProbeSampling,
    /// The nodes that other nodes have reported as failed, but that this node reaches. It has
    /// checked them as one of their five witnesses. See [`NodeReport::set_confirmed_nodes`].
    #[serde(skip_serializing_if = "is_default")]
    pub confirmed_nodes: BTreeMap<ClusterName, BTreeSet<ObjectName>>,
    /// The problems that the agent's components have detected. Only a few are listed.
    #[serde(
        flatten,
        serialize_with = "problems::serialize",
        deserialize_with = "problems::deserialize_for_node"
    )]
    pub problems: Vec<Problem>,
    /// The global services that are failing over: this node sends some or all of their new
    /// connections to clusters other than the preferred ones. Only a few are listed.
    #[serde(skip_serializing_if = "is_default")]
    pub failovers: BTreeMap<NamespacedName, FailoverReport>,
    /// Whether the network paths to nearly all other nodes are lossy or slow. The cause is then
    /// probably this node itself, so it does not steer connections away from any path.
    #[serde(skip_serializing_if = "is_default")]
    pub has_own_path_fault: bool,
    /// Connection statistics for the services that clients on this node call over TCP. See
    /// [`NodeReport::limit_services`].
    #[serde(skip_serializing_if = "is_default")]
    pub services: BTreeMap<NamespacedName, ServiceReport>,
    /// The drains (backends taken out of service) that the node has applied to its BPF maps, keyed
    /// by the cluster of the backends.
    #[serde(skip_serializing_if = "is_default")]
    pub drains: BTreeMap<ClusterName, AppliedDrains>,
    /// The open connections to the node's drained backends. `None` until the connections have been
    /// counted, and while no backend on the node is drained.
    #[serde(skip_serializing_if = "is_default")]
    pub drained_connections: Option<DrainedConnections>,
    /// The number of connections that the agent has closed since it started, because their backend
    /// was gone or the backend's node was lost.
    #[serde(skip_serializing_if = "is_default")]
    pub aborted_connections: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub proxy: ProxyState,
    /// Recent crashes of the node's helper programs, by name, such as `landbridge-proxy`. Programs without any are left out.
    #[serde(skip_serializing_if = "is_default")]
    pub crashes: BTreeMap<String, RecentCrashes>,
    /// The Gateway addresses that this node has taken over from a node whose agent and proxy are
    /// both down.
    #[serde(skip_serializing_if = "is_default")]
    pub taken_over_addresses: BTreeSet<IpAddr>,
    #[serde(skip_serializing_if = "is_default")]
    pub encryption: EncryptionReport,
    #[serde(skip_serializing_if = "is_default")]
    pub edge: EdgeReport,
    #[serde(skip_serializing_if = "is_default")]
    pub bgp_sessions: Vec<BgpSessionReport>,
}

/// The contents and counters of a node's BPF maps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DatapathReport {
    /// Revision of the cluster's own store that the node's BPF maps reflect.
    pub applied_revision: i64,
    /// The clusters whose records the node has fully applied to its BPF maps.
    pub synced: Vec<ClusterName>,
    /// Number of pods on the node.
    pub endpoints: u32,
    pub drops: Vec<DropCount>,
    pub maps: Vec<MapUsage>,
    /// The number of entries that did not fit into a full BPF map since the agent started, by map
    /// name. Maps with a count of zero are omitted.
    pub unwritten: BTreeMap<String, u64>,
    /// The IDs of the simulated faults that the node is injecting for failover drills.
    #[serde(skip_serializing_if = "is_default")]
    pub faults: Vec<String>,
}

/// A node's subnets, and the tunnel settings on which all connected clusters must agree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkReport {
    /// The subnets of the node's uplinks. The list is limited to a few entries.
    #[serde(skip_serializing_if = "is_default")]
    pub subnets: Vec<IpPrefix>,
    /// The UDP port of the node's tunnels. It is `None` if the node uses direct routing, or if its
    /// agent is too old to report the port.
    #[serde(skip_serializing_if = "is_default")]
    pub tunnel_port: Option<u16>,
    #[serde(skip_serializing_if = "is_default")]
    pub tunnel_protocol: TunnelProtocol,
    /// Whether the node's kernel was booted without IPv6, so that it cannot have a tunnel address.
    #[serde(skip_serializing_if = "is_default")]
    pub lacks_ipv6: bool,
}

/// The state of policy audit mode on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AuditReport {
    /// In audit mode, traffic that policies would deny is reported but not dropped.
    pub policy_audit_mode: bool,
    /// Whether audit mode is enabled for the host firewall alone.
    #[serde(skip_serializing_if = "is_default")]
    pub host_policy_audit_mode: bool,
    /// How often audit mode has let traffic pass that policies would have denied, since the agent
    /// started. A connection counts once when it opens, and about once a second while it continues.
    pub audited: u64,
}

/// The expiry and renewal status of the certificates of an agent and of the pods on its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CredentialsReport {
    /// The signing request to renew the agent's client certificate for the store (PKCS #10, PEM).
    /// Empty if no renewal is due.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub certificate_request: String,
    /// Validity of the agent's client certificate for the store. `None` without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Validity>,
    /// Validity of the certificate for mTLS that expires first. `None` if no pod of the node needs one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workload_certificate: Option<Validity>,
    /// The serial number of the CA that the agent uses, meaning that the agent trusts this CA and
    /// has a certificate signed by it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub used_ca: String,
}

/// How a node handles external traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EdgeReport {
    /// The state of each uplink, by interface name. Empty if neither XDP nor pacing is enabled.
    pub uplinks: BTreeMap<String, UplinkReport>,
    /// Whether XDP is required, so that an uplink without XDP is reported as a problem.
    pub needs_xdp: bool,
    /// The number of packets that the XDP program has forwarded.
    pub accelerated: u64,
    /// How the node forwards external traffic to backends on other nodes, for example with SNAT,
    /// unless a service's annotation selects another mode.
    pub forwarding_mode: ForwardingMode,
    /// The other clusters with which the node uses direct server return.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub dsr_clusters: BTreeSet<ClusterName>,
    /// Whether the network forwards packets that the node sends with a source address other than
    /// its own, as direct server return requires. `None` if this has not been tested.
    pub has_return_path: Option<bool>,
    /// The number of source CIDRs whose packets the node's prefilter drops.
    pub prefilter_cidrs: u32,
}

/// The state of XDP and packet pacing on one of a node's external interfaces. Each field is `None`
/// if the feature is disabled, `Ok` if it is active, and otherwise the reason why it is not active.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UplinkReport {
    pub xdp: Option<Result<(), String>>,
    pub pacing: Option<Result<(), String>>,
}

/// The state of WireGuard on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EncryptionReport {
    /// The WireGuard implementation in use, or `None` while the node has no working device.
    pub device: Option<WireGuardKind>,
    /// The WireGuard sessions with each cluster whose encryption mode is not "off".
    pub clusters: BTreeMap<ClusterName, EncryptedPaths>,
    /// The first few nodes that have not yet confirmed the WireGuard key that this node is rotating
    /// to, as `cluster/node`. A whole cluster is listed as "the nodes of CLUSTER".
    pub key_waits_for: Vec<String>,
    /// The first few of the node's links with border nodes that are down or lossy.
    #[serde(skip_serializing_if = "is_default")]
    pub bad_links: Vec<BadLink>,
    /// The encryption problems of the node, limited to a few entries.
    #[serde(
        flatten,
        serialize_with = "problems::serialize",
        deserialize_with = "problems::deserialize_for_encryption"
    )]
    pub problems: Vec<Problem>,
}

/// The WireGuard implementation that a node uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum WireGuardKind {
    Kernel,
    UserSpace,
}

impl WireGuardKind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::UserSpace => "user space",
        }
    }
}

/// The WireGuard sessions between a node and the nodes of one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EncryptedPaths {
    pub mode: EncryptionMode,
    /// The number of nodes with which the node has or needs a session. In a small mesh, these are
    /// all nodes of the cluster.
    pub nodes: u32,
    /// The number of nodes with a valid WireGuard session.
    pub sessions: u32,
    /// The number of nodes without a WireGuard session, excluding the nodes that health probes show
    /// to be unreachable.
    pub unready: u32,
    /// The first few nodes without a WireGuard session, such as "b1 at 192.0.2.1:51871".
    pub missing: Vec<String>,
    /// The longest time since any session's last handshake. WireGuard handshakes every two minutes.
    pub oldest_handshake_seconds: u32,
    /// Set if the sessions pass through forwarders.
    #[serde(skip_serializing_if = "is_default")]
    pub forwarded: Option<ForwardedPaths>,
}

/// Whether a node's L7 proxy is needed, and whether it is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProxyState {
    Running,
    /// Pods on the node have rules that need the proxy, but the proxy is not running.
    Stopped,
    /// No pod on the node has rules that need the proxy.
    #[default]
    #[serde(other)]
    Unused,
}

impl ProxyState {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Unused => "unused",
        }
    }
}

/// How often a program has crashed or hung within the last [`RecentCrashes::WINDOW`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RecentCrashes {
    pub count: u32,
    /// When the last crash was noticed, in seconds since 1970 by the clock of the node.
    pub last_at: i64,
}

impl RecentCrashes {
    /// How long a helper program's crash stays in the node report.
    pub const WINDOW: Duration = Duration::from_mins(10);

    /// Whether the program crashes repeatedly. The alert `LandbridgeCrashLoop` has the same threshold.
    pub const fn is_crash_loop(self) -> bool {
        self.count >= 3
    }
}

/// How a service's connections are distributed while it fails over from its preferred clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FailoverReport {
    /// The fraction of the service's new connections that each cluster receives, in thousandths.
    pub shares: BTreeMap<ClusterName, u32>,
    /// Why the service is failing over, such as "1 of 4 backends in a is healthy, below 70 %".
    pub reason: String,
}

/// The outcomes of the connections from one node to a service during the last ten seconds.
///
/// A request that the proxy load balances and a sampled UDP datagram each count as one connection,
/// except in the count of open connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServiceReport {
    /// The number of accepted connections, by the cluster of their backend.
    #[serde(skip_serializing_if = "is_default")]
    pub accepted: BTreeMap<ClusterName, u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub errors: ConnectErrors,
    /// Whether there are more errors than the service allows (`landbridge.io/max-errors`).
    #[serde(skip_serializing_if = "is_default")]
    pub has_too_many_errors: bool,
    /// The number of open connections, by the cluster of their backend.
    #[serde(skip_serializing_if = "is_default")]
    pub open: BTreeMap<ClusterName, u64>,
    /// The backends that at least one client avoids after repeated failures. Only a few are listed.
    #[serde(skip_serializing_if = "is_default")]
    pub ejected: BTreeMap<SocketAddr, Ejection>,
}

impl ServiceReport {
    /// Whether the service needs an operator's attention, due to errors or ejected backends.
    pub fn is_suffering(&self) -> bool {
        self.has_too_many_errors || !self.ejected.is_empty()
    }
}

/// Counts of failed connections and failed connection attempts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ConnectErrors {
    /// The number of connection attempts that a backend refused.
    pub refused: u64,
    /// The number of connection attempts that received no response.
    pub unanswered: u64,
    /// The number of accepted connections whose client sent data and then gave up without a
    /// response.
    pub stalled: u64,
    /// Failures that reached the client: connections that no backend accepted, and requests whose
    /// last attempt ended in a server error.
    pub failed: u64,
    /// The number of requests for which a backend returned a server error, or closed the connection
    /// without responding.
    #[serde(skip_serializing_if = "is_default")]
    pub server_errors: u64,
}

impl std::ops::AddAssign for ConnectErrors {
    fn add_assign(&mut self, other: Self) {
        self.refused = self.refused.saturating_add(other.refused);
        self.unanswered = self.unanswered.saturating_add(other.unanswered);
        self.stalled = self.stalled.saturating_add(other.stalled);
        self.failed = self.failed.saturating_add(other.failed);
        self.server_errors = self.server_errors.saturating_add(other.server_errors);
    }
}

/// Why a backend gets no new connections from a client, or only a few trial connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ejection {
    pub cluster: ClusterName,
    pub cause: EjectionCause,
    /// Whether the ejected backend port is a UDP port.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_udp: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum EjectionCause {
    Refused,
    Unanswered,
    Stalled,
    ServerErrors,
}

impl EjectionCause {
    /// Describes the behavior for which a backend was ejected, such as "refuses connections".
    pub const fn text(self) -> &'static str {
        match self {
            Self::Refused => "refuses connections",
            Self::Unanswered => "does not answer",
            Self::Stalled => "accepts connections but does not respond",
            Self::ServerErrors => "answers requests with errors",
        }
    }
}

/// A node's progress in taking the drained backends of one cluster out of load balancing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AppliedDrains {
    /// The latest version of the cluster's drain record that the node has applied
    /// ([`Drains::generation`](crate::Drains::generation)). In that record, a cluster lists which
    /// of its own backends are out of service.
    pub generation: i64,
    /// The latest applied version of the drains that the node's own cluster has configured. A
    /// cluster can use these drains to stop sending connections to another cluster's backends.
    pub own_generation: i64,
    /// The services that still use drained backends because they have no other backends, limited to
    /// a few entries.
    #[serde(skip_serializing_if = "is_default")]
    pub last_resort: BTreeMap<DrainedPart, BTreeSet<NamespacedName>>,
}

/// The open TCP connections at the drained backends of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DrainedConnections {
    /// The version of the drain record ([`Drains::generation`](crate::Drains::generation)) that was
    /// in effect when the open connections were counted.
    pub generation: i64,
    /// The number of open connections by service. Services without connections are omitted.
    pub by_service: BTreeMap<NamespacedName, u64>,
}

/// When a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Validity {
    pub from: i64,
    pub until: i64,
}

impl Validity {
    pub fn contains(self, now: i64) -> bool {
        (self.from..=self.until).contains(&now)
    }

    /// Whether the certificate needs renewal, because two thirds of its validity period have
    /// passed. A certificate that is not valid yet also needs renewal, because a clock must have
    /// been wrong.
    pub fn is_due_for_renewal(self, now: i64) -> bool {
        let renewal_time = self.from + (self.until - self.from) / 3 * 2;
        !(self.from..renewal_time).contains(&now)
    }

    /// Whether the certificate should already have been renewed. Renewal is due when a third of the
    /// validity period remains, and overdue when less than 32 % remains.
    pub fn is_overdue(self, now: i64) -> bool {
        const MIN_REMAINING_PERCENT: i64 = 32;
        (self.until - now) * 100 < (self.until - self.from) * MIN_REMAINING_PERCENT
    }
}

/// The clusters in which a node probes only some nodes: a few that stand for the cluster, and those
/// whose backends it uses. See `docs/decisions/0016-probes-and-sessions-by-use.md`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProbeSampling {
    pub own_cluster: bool,
    pub peers: bool,
}

impl ProbeSampling {
    /// The number of other nodes up to which a node probes all of them.
    pub const THRESHOLD: usize = 256;

    /// Decides on sampling from the numbers of other nodes in the node's own cluster and in the
    /// whole mesh.
    pub const fn new(cluster_size: usize, mesh_size: usize, threshold: usize) -> Self {
        Self {
            own_cluster: cluster_size > threshold,
            peers: mesh_size > threshold,
        }
    }

    /// Whether a node of `own_cluster` probes only some of the nodes of `cluster`.
    pub fn applies_to(self, cluster: &ClusterName, own_cluster: &ClusterName) -> bool {
        if cluster == own_cluster {
            self.own_cluster
        } else {
            self.peers
        }
    }
}

/// Result of the health probes to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathReport {
    /// Whether the probed node counts as reachable. Backends on unreachable nodes get no new
    /// connections.
    pub reachable: bool,
    /// Round trip of the last answered probe in microseconds, 0 if none was answered yet.
    pub round_trip_micros: u32,
    /// The size of the largest packet that reaches the node in bytes, or 0 if all sizes get through.
    #[serde(skip_serializing_if = "is_default")]
    pub mtu: u32,
    /// The percentage of recent probes that were lost in either direction. Outages are not counted.
    #[serde(skip_serializing_if = "is_default")]
    pub loss_percent: u8,
    /// The network problem, if any, that makes new connections prefer backends on other nodes even
    /// though the probed node is reachable.
    #[serde(skip_serializing_if = "is_default")]
    pub fault: Option<PathFault>,
}

/// Why health probes rate the network path to a reachable node as degraded, which makes new
/// connections prefer backends on other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PathFault {
    Lossy,
    Slow,
    /// The probed node is in a newly connected cluster that has not yet answered a health probe of
    /// the maximum packet size.
    Unproven,
}

impl PathFault {
    /// Returns an adjective that describes the path, such as "lossy".
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lossy => "lossy",
            Self::Slow => "slow",
            Self::Unproven => "unproven",
        }
    }
}

impl PathReport {
    /// Whether the node is reachable and has answered a probe. A new node counts as reachable even
    /// before its first answer.
    pub const fn is_replying(&self) -> bool {
        self.reachable && self.round_trip_micros > 0
    }

    /// Whether the probed node is reachable, with neither a reduced MTU nor a degraded path.
    const fn is_healthy(&self) -> bool {
        self.reachable && self.mtu == 0 && self.fault.is_none()
    }
}

/// The numbers of nodes that do and do not answer probes. See [`PathReport::is_replying`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathCounts {
    pub replying: u32,
    pub silent: u32,
    /// The longest round trip to a node of the cluster, in microseconds.
    pub longest_round_trip_micros: u32,
}

/// Packets that were dropped for one reason in one direction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DropCount {
    /// The numeric code that Cilium uses for the drop reason.
    pub reason: u8,
    /// Name of the drop reason.
    pub name: String,
    /// The direction of the dropped packets as seen from the endpoint: `ingress` or `egress`.
    pub direction: String,
    /// The number of packets dropped for this reason and direction since the datapath was set up.
    pub packets: u64,
    /// The total size of the dropped packets in bytes.
    pub bytes: u64,
}

/// The number of used entries and the capacity of a BPF map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MapUsage {
    /// The name of the BPF map, as used in the agent's `--map-size` flag.
    pub name: String,
    /// The number of BPF map entries in use.
    pub entries: u32,
    /// The maximum number of entries that the BPF map can hold.
    pub size: u32,
    /// Whether the BPF map evicts entries that are in use when it is full, instead of refusing new
    /// entries.
    #[serde(rename = "forgets")]
    pub evicts: bool,
}

impl MapUsage {
    /// Whether the BPF map is more than 80 % full.
    pub const fn is_nearly_full(&self) -> bool {
        let usage = Usage {
            used: self.entries as usize,
            capacity: self.size as usize,
        };
        usage.is_nearly_full()
    }
}

/// Returns as many of `nodes` as a summary has room for. The clusters take turns, so that the nodes
/// of one cluster cannot hide the nodes of another.
fn fair_selection<'a>(
    nodes: impl IntoIterator<Item = (&'a ClusterName, &'a ObjectName)>,
) -> impl Iterator<Item = (&'a ClusterName, &'a ObjectName)> {
    const MAX_NODES: usize = 32;

    let mut counts: BTreeMap<&ClusterName, usize> = BTreeMap::new();
    let mut nodes_by_turn = BTreeMap::new();
    for (cluster, node) in nodes {
        let turn = counts.entry(cluster).or_default();
        nodes_by_turn.insert((*turn, cluster), node);
        *turn += 1;
    }

    let selection = nodes_by_turn.into_iter().take(MAX_NODES);
    selection.map(|((_, cluster), node)| (cluster, node))
}

impl LandbridgeRecord for NodeReport {}

impl NodeReport {
    /// Whether the mesh is so large that the store should get only the [summary](Self::summary).
    /// The whole report has entries for each cluster, and changes with many events in the mesh.
    pub fn needs_summary(&self) -> bool {
        const MAX_CLUSTERS: usize = 16;

        let cluster_count = self.paths.len().max(self.datapath.synced.len());
        self.sampling.peers || cluster_count > MAX_CLUSTERS
    }

    /// Returns the part of the report that apiservers follow continuously: credentials, network
    /// settings, drains, problems, and unreachable and confirmed nodes. It has no measurements, and
    /// nothing about clusters that are healthy. The node belongs to `own_cluster`.
    #[must_use]
    pub fn summary(&self, own_cluster: &ClusterName) -> Self {
        let mut summary = Self {
            version: self.version.clone(),
            is_summary: true,
            sampling: self.sampling,
            confirmed_nodes: self.confirmed_nodes.clone(),
            network: self.network.clone(),
            credentials: self.credentials.clone(),
            problems: self.problems.clone(),
            drains: self.drains.clone(),
            ..Self::default()
        };

        let mut unreachable_nodes = Vec::new();
        for (cluster, paths) in &self.paths {
            let reachable = paths.values().filter(|path| path.reachable);
            let faults: BTreeSet<_> = reachable.map(|path| path.fault).collect();
            if cluster != own_cluster && faults == [Some(PathFault::Lossy)].into() {
                summary.lossy_clusters.insert(cluster.clone());
            }

            let unreachable = paths.iter().filter(|(_, path)| !path.reachable);
            if unreachable.clone().next().is_none() {
                continue;
            }

            // The node's own cluster is never silent, because this node is a part of it.
            if cluster != own_cluster && !paths.values().any(PathReport::is_replying) {
                summary.silent_clusters.insert(cluster.clone());
            } else {
                unreachable_nodes.extend(unreachable.map(|(node, _)| (cluster, node)));
            }
        }

        for (cluster, node) in fair_selection(unreachable_nodes) {
            let listed_paths = summary.paths.entry(cluster.clone()).or_default();
            listed_paths.insert(node.clone(), PathReport::default());
        }
        summary
    }

    /// Lists at most 32 of `nodes` as [confirmed](Self::confirmed_nodes).
    pub fn set_confirmed_nodes<'a>(
        &mut self,
        nodes: impl IntoIterator<Item = (&'a ClusterName, &'a ObjectName)>,
    ) {
        self.confirmed_nodes.clear();
        for (cluster, node) in fair_selection(nodes) {
            let listed_nodes = self.confirmed_nodes.entry(cluster.clone()).or_default();
            listed_nodes.insert(node.clone());
        }
    }

    /// Keeps the report small by trimming its health probe results if they cover more than 64
    /// nodes.
    ///
    /// For each cluster, the report keeps an equal quota of replying nodes and of silent nodes,
    /// preferring nodes with a known problem. The other nodes are only counted, in `omitted_paths`.
    pub fn limit_paths(&mut self) {
        const MAX_PATHS: usize = 64;
        if self.paths.values().map(BTreeMap::len).sum::<usize>() <= MAX_PATHS {
            return;
        }

        // Each cluster gets an equal part of the report: half for nodes that answer health probes,
        // and half for nodes that do not.
        let quota = (MAX_PATHS / 2 / self.paths.len()).max(1);
        for (cluster, paths) in &mut self.paths {
            let mut sorted_paths: Vec<_> = std::mem::take(paths).into_iter().collect();
            let longest_round_trip_micros = sorted_paths
                .iter()
                .map(|(_, path)| path.round_trip_micros)
                .max()
                .unwrap_or(0);

            // Sort unhealthy probe results first, so that they survive when the list is truncated.
            sorted_paths.sort_by_key(|(_, path)| path.is_healthy());
            let (replying, silent): (Vec<_>, Vec<_>) = sorted_paths
                .into_iter()
                .partition(|(_, path)| path.is_replying());

            let omitted_count =
                |paths: &[_]| u32::try_from(paths.len().saturating_sub(quota)).unwrap_or(u32::MAX);
            let counts = PathCounts {
                replying: omitted_count(&replying),
                silent: omitted_count(&silent),
                longest_round_trip_micros,
            };
            if counts.replying > 0 || counts.silent > 0 {
                self.omitted_paths.insert(cluster.clone(), counts);
            }

            paths.extend(replying.into_iter().take(quota));
            paths.extend(silent.into_iter().take(quota));
        }
    }

    /// Limits the report's connection statistics to 32 services. Services with errors or ejected
    /// backends are kept first, followed by the services with the most connections.
    pub fn limit_services(&mut self) {
        const MAX_SERVICES: usize = 32;

        let mut services: Vec<_> = std::mem::take(&mut self.services).into_iter().collect();
        services.sort_by_key(|(_, service)| {
            let connections: u64 = service.open.values().chain(service.accepted.values()).sum();
            std::cmp::Reverse((service.is_suffering(), connections))
        });
        self.services = services.into_iter().take(MAX_SERVICES).collect();
    }

    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Health, &[node.as_str(), "report"])
    }

    /// Extracts the node name from the store key of a node report. Returns `None` for other keys.
    pub fn node_of(key: &LandbridgeKey) -> Option<ObjectName> {
        let mut segments = key.segments();
        let node = ObjectName::new(segments.next()?).ok()?;
        (*key == Self::key(&node)).then_some(node)
    }
}

/// Key of the client certificate that the agent of `node` requested last ([`CredentialsReport::certificate_request`]).
///
/// The apiserver writes it (X.509, PEM). It expires after an hour.
pub fn agent_certificate_key(node: &ObjectName) -> LandbridgeKey {
    key(Area::Health, &[node.as_str(), "certificate"])
}
