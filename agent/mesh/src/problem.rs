//! Rejected records, and problems that operators have to solve.

use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_checks as checks;
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, KeyError, NamespacedName, NodePortRange, NumericIdentity, RecordError,
};

use crate::{AddressOwner, FullMap, NodeRef, PolicyName};

/// The reason why [`Mesh::apply`](crate::Mesh::apply) has rejected a record from the store.
///
/// A rejected record counts as absent. The exception is a policy that cannot be read: it blocks all
/// pods that it may select.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("key {key:?} has an invalid {part} name")]
    Name {
        key: String,
        /// Which name in the store key is invalid: the `cluster` name or the `object` name.
        part: &'static str,
    },
    /// The record is malformed, or its content is inconsistent with its store key or with the
    /// cluster that published it.
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(
        "key {key} is a copy of a record of this cluster: agents read such records below cilium/state/ only"
    )]
    OwnCluster { key: String },
    /// The cluster ID is already used by the local cluster, or by a cluster whose name sorts
    /// earlier.
    #[error("cluster {cluster} has the same id {id} as cluster {holder}: change one of them")]
    ClusterId {
        cluster: ClusterName,
        id: ClusterId,
        holder: ClusterName,
    },
    /// A record of another cluster claims an address of this cluster, or a special-purpose address.
    #[error("record {key} claims {address}, which belongs to {owner}")]
    Claim {
        key: String,
        /// The address or CIDR that the remote cluster's record contains but is not allowed to use.
        address: String,
        owner: AddressOwner,
    },
    #[error(
        "record {key} has identity {identity}, which does not belong to the cluster with id {cluster}"
    )]
    PodIdentity {
        key: String,
        identity: NumericIdentity,
        cluster: ClusterId,
    },
}

impl ApplyError {
    /// A short name of the reason, for metric labels.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Key(_) | Self::Name { .. } => "invalid_key",
            Self::Record(error) => error.rejection.reason(),
            Self::OwnCluster { .. } => "own_cluster",
            Self::ClusterId { .. } => "cluster_id_taken",
            Self::Claim { .. } => "address_taken",
            Self::PodIdentity { .. } => "foreign_identity",
        }
    }
}

/// A problem with store records, which is reported for as long as it lasts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Problem {
    #[error(
        "pod {pod} reuses the IP of an earlier pod, so its traffic is blocked for nodes that have not synced this change, such as {node}: \
         check the agent of that node, and that both clusters can read each other's stores"
    )]
    ReusedAddress { pod: NamespacedName, node: NodeRef },
    #[error(
        "pod {pod} has no network, because another Pod object still has its address: delete that object, or give the node a larger \
         pod CIDR"
    )]
    AddressNotWithdrawn { pod: NamespacedName },
    #[error(
        "{records} records of cluster {cluster} are rejected ({reason}), for example {example}"
    )]
    RejectedRecords {
        cluster: ClusterName,
        /// The short name of the reason for the rejection, as in [`ApplyError::reason`].
        reason: &'static str,
        /// The number of the cluster's store records that were rejected for the same reason.
        records: usize,
        /// The key of the first rejected record.
        example: String,
    },
    #[error(
        "cluster {cluster} is ignored: it has the same id {id} as cluster {holder}; change one of them"
    )]
    ClusterId {
        cluster: ClusterName,
        id: u16,
        holder: ClusterName,
    },
    #[error("node {node} is ignored: its {address} belongs to {owner}")]
    NodeClaim {
        node: NodeRef,
        /// The address or CIDR in the node's record that already has another owner.
        address: String,
        owner: AddressOwner,
    },
    #[error("node {node} is ignored: it has no usable address")]
    NodeWithoutAddress { node: NodeRef },
    #[error(
        "some nodes of cluster {cluster} have no tunnel: they do not fit into BPF map {} with {} entries; raise \
         --map-size {}=… of the agent", map.name, map.size, map.name
    )]
    NodesWithoutRoom { cluster: ClusterName, map: FullMap },
    #[error(
        "some pods of cluster {cluster} count as unknown, and policies that select pods deny them: their addresses do not \
         fit into BPF map {} with {} entries; raise --map-size {}=… of the agent", map.name, map.size, map.name
    )]
    AddressesWithoutRoom { cluster: ClusterName, map: FullMap },
    #[error(
        "{addresses} addresses of cluster {cluster} are ignored because they belong to others, for example {example}"
    )]
    AddressClaims {
        /// The cluster that publishes records for IP addresses that it does not own.
        cluster: ClusterName,
        /// The number of addresses that are ignored because the publishing cluster does not own
        /// them.
        addresses: usize,
        /// The first address that the cluster publishes without owning it. The message shows it as
        /// an example.
        example: String,
    },
    #[error(
        "node port {port} is not served, because it is not in {range}: set --node-port-range to the range of the \
         cluster"
    )]
    NodePortRange { port: u16, range: NodePortRange },
    #[error(
        "some connections with mTLS of {policies} in cluster {cluster} fail: its rules with authentication need more than {limit} \
         pairs of identity and port for a pod of this node; use fewer ports or narrower selectors there"
    )]
    TooManyAuthenticationRules {
        cluster: ClusterName,
        policies: String,
        limit: usize,
    },
    #[error(
        "some connections with mTLS fail, because the map policy is full: raise its size with --map-size"
    )]
    NoRoomForAuthentication,
    #[error(
        "a migration is not finished, so not all policies are enforced: see clusterctl migrate"
    )]
    Migration,
    #[error(
        "Prefilter objects have no effect with CNI chaining, because the other CNI manages the uplinks: delete them"
    )]
    ChainedPrefilter,
    #[error(
        "{pods} pods were started without Landbridge, such as {example}, so no policy applies to them: delete them, so that their controllers recreate them"
    )]
    UnmanagedPods {
        pods: usize,
        example: NamespacedName,
    },
    /// Two services declare the same address and port. The service whose name sorts first is
    /// served.
    #[error("service {service} is not reachable at {address}, which belongs to service {holder}")]
    FrontendTaken {
        service: NamespacedName,
        /// The address, port and protocol of the frontend that both services declare.
        address: String,
        holder: NamespacedName,
    },
    #[error(
        "service {service} does not use the backends of cluster {cluster} for port {port}: no port has the same name or \
         number there; it has {ports}"
    )]
    OtherPorts {
        service: NamespacedName,
        cluster: ClusterName,
        port: u16,
        /// The ports that the service's backends offer in the other cluster.
        ports: String,
    },
    /// A service uses a port that nodes need for themselves. See `reserved_ports`.
    #[error("service {service} is not reachable at {address}: this port is reserved for the nodes")]
    ReservedPort {
        service: NamespacedName,
        /// The address, port and protocol of the rejected frontend.
        address: String,
    },
    #[error("service {service} is not reachable at {address}: this address belongs to a pod")]
    PodAddress {
        service: NamespacedName,
        /// The address, port and protocol of the rejected frontend.
        address: String,
    },
    #[error("host port {port} of pod {pod} is not reachable: this port is reserved for the nodes")]
    ReservedHostPort {
        pod: NamespacedName,
        port: NonZeroU16,
    },
    #[error(
        "host port {port} of pod {pod} is not reachable: nodes cannot change the ports of SCTP; use the same number for \
         containerPort"
    )]
    SctpHostPort {
        pod: NamespacedName,
        port: NonZeroU16,
    },
    #[error(
        "host port {port} of pod {pod} is not reachable: it does not fit into BPF map {} with {} entries; raise --map-size \
         {}=… of the agent", map.name, map.size, map.name
    )]
    HostPortWithoutRoom {
        pod: NamespacedName,
        port: NonZeroU16,
        map: FullMap,
    },
    #[error(
        "{} cannot be read: all connections of the pods that it may select are blocked",
        PolicyName::of_record(policy)
    )]
    UnreadablePolicy { policy: NamespacedName },
    #[error(
        "{} does not fit into BPF map {} with {} entries: pods that it selects are blocked; simplify it, or \
         raise --map-size {}=… of the agent", PolicyName::of_record(policy), map.name, map.size, map.name
    )]
    PolicyWithoutRoom {
        policy: NamespacedName,
        map: FullMap,
    },
    #[error(
        "service {service} is not reachable: it does not fit into BPF map {} with {} entries; simplify it, or \
         raise --map-size {}=… of the agent", map.name, map.size, map.name
    )]
    ServiceWithoutRoom {
        service: NamespacedName,
        map: FullMap,
    },
    #[error(
        "service {service} ignores weights and gradual drains: they do not fit into BPF map {} with {} entries; raise \
         --map-size {}=… of the agent", map.name, map.size, map.name
    )]
    WeightsWithoutRoom {
        service: NamespacedName,
        map: FullMap,
    },
    #[error(
        "load balancer address {address} is not announced: it is in use by the machine with MAC address {mac}; remove it there, or start \
         the agent if it is a node"
    )]
    AddressInUse { address: IpAddr, mac: String },
    #[error(
        "load balancer address {address} is not announced: its CiliumL2AnnouncementPolicy matches none of the node's \
         uplinks ({}); change the policy's interfaces, or exclude the node with its nodeSelector", uplinks.join(", ")
    )]
    AddressWithoutInterface {
        address: IpAddr,
        uplinks: Vec<String>,
    },
    #[error(
        "clients of service {service} lose their session when a preferred cluster returns: the backends of other clusters do \
         not fit into BPF map {} with {} entries; raise --map-size {}=… of the agent", map.name, map.size, map.name
    )]
    SessionsWithoutRoom {
        service: NamespacedName,
        map: FullMap,
    },
    #[error(
        "connection retries of service {service} stay in its preferred clusters: the backends of other clusters do not fit into BPF map {} \
         with {} entries; raise --map-size {}=… of the agent", map.name, map.size, map.name
    )]
    StandbyWithoutRoom {
        service: NamespacedName,
        map: FullMap,
    },
    #[error(
        "{} selects pods of cluster {cluster} by a label that {cluster} does not publish: the rule allows none of \
         them, or denies all; if this lasts for minutes, use a label that is part of identities",
        PolicyName::of_record(policy)
    )]
    UnpublishedLabels {
        policy: NamespacedName,
        cluster: ClusterName,
    },
    #[error(
        "{} selects more than {limit} addresses of cluster {cluster} by a label that is excluded from identities: the rule \
         allows none of them, or denies all; use a label that is part of identities",
        PolicyName::of_record(policy)
    )]
    TooManyPeers {
        policy: NamespacedName,
        cluster: ClusterName,
        limit: usize,
    },
    #[error(
        "{policy} has a rule that selects too many identities of cluster {cluster}, and therefore denies all pods of that \
         cluster; select fewer pods or ports, or raise --map-size policy=… of the agent"
    )]
    TooManyDeniedIdentities {
        policy: PolicyName,
        cluster: ClusterName,
    },
    #[error(
        "the rules of {policy} and other policies in its tier change their action {limit} times or more for one pod, which \
         is blocked; put rules with the same action next to each other"
    )]
    TooManyRanks { policy: PolicyName, limit: u32 },
    #[error(
        "{} needs more than {addresses} addresses or {ports} ports of cluster {cluster} for a port name: the rule \
         allows none of them, or denies all their ports; use the number of the port, or select fewer pods",
        PolicyName::of_record(policy)
    )]
    TooManyReceivers {
        policy: NamespacedName,
        cluster: ClusterName,
        addresses: usize,
        ports: usize,
    },
    #[error(
        "labels of pod {pod} with identity {identity} are not known: its new connections are blocked"
    )]
    UnknownLabels { pod: NamespacedName, identity: u32 },
    #[error("pod {pod} has no network: there is no record of it in this cluster")]
    UnknownPod { pod: NamespacedName },
}

impl Problem {
    /// Returns the full BPF map, if connections fail because something is left out of one. A service
    /// that only loses its weights or its standby backends stays reachable, and so does not count.
    pub const fn full_map(&self) -> Option<FullMap> {
        match self {
            Self::NodesWithoutRoom { map, .. }
            | Self::AddressesWithoutRoom { map, .. }
            | Self::HostPortWithoutRoom { map, .. }
            | Self::PolicyWithoutRoom { map, .. }
            | Self::ServiceWithoutRoom { map, .. } => Some(*map),
            _ => None,
        }
    }

    /// Whether the problem is that a service does not fully fit into the BPF maps.
    pub(crate) const fn is_full_service_map(&self) -> bool {
        matches!(
            self,
            Self::ServiceWithoutRoom { .. }
                | Self::WeightsWithoutRoom { .. }
                | Self::SessionsWithoutRoom { .. }
                | Self::StandbyWithoutRoom { .. }
        )
    }
}

impl From<&Problem> for checks::Problem {
    fn from(problem: &Problem) -> Self {
        Self::new(&checks::NODE_OBJECTS, problem.to_string())
    }
}
