//! Admission of peer records: decides which records of a connected cluster are copied.
//!
//! ```text
//! record ─► schema: valid, and only the peer's identities? ─► rules: only the peer's addresses? ─► admitted
//! ```
//!
//! Peers are not trusted:
//!
//! - A peer cannot publish a reserved identity, or an identity of another cluster. Agents derive reserved
//!   identities (nodes, health addresses, ingress) from the peer's nodes instead.
//! - Addresses of pods, backends and the overlay must be in the pod CIDRs that were agreed on. Node addresses must be in the
//!   agreed [node CIDRs](super::node_cidrs), outside of the pod CIDRs, and no other cluster may use them ([`NodeOwners`]).
//! - A record is admitted or refused as a whole, because it is copied byte for byte. Only services and nodes are copied without
//!   the addresses that the peer may not use: one of them must not stop all others.
//! - This module is pure: the same record and rules always give the same result.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use landbridge_kvstore_schema::{
    AddressType, AuthenticationRules, ClientView, ClusterId, ClusterName, ClusterService,
    Confirmations, Drains, EncryptionMode, ExportedService, Identity, InvalidClusterId,
    IpIdentityPair, IpPrefix, Keyspace, Kind, LandbridgeRecord, MaxClusters, Node, NodeAddress,
    Origin, Peer, Protocol, RecordError, RecordName, Rejection, TrustBundle, WantedLabels,
};

use super::node_cidrs::{allows, needed_addresses};
use super::node_owners::NodeOwners;
use crate::addresses::{AddressesByCluster, comma_separated, contains, is_host_range};

/// Kinds of records that each cluster has.
pub const KINDS: [Kind; 4] = [Kind::Nodes, Kind::Identities, Kind::Ips, Kind::Services];
/// Kinds of records that are copied from peers.
pub const COPIED_KINDS: [Kind; 5] = [
    Kind::Nodes,
    Kind::Identities,
    Kind::Ips,
    Kind::Services,
    Kind::ServiceExports,
];

/// Maximum number of records per peer. All clusters share the capacity of the BPF maps.
pub const fn limit(kind: Kind) -> usize {
    match kind {
        Kind::Nodes => 5_000,
        Kind::Identities => 65_536,
        Kind::Ips => 250_000,
        Kind::Services => 20_000,
        Kind::EndpointSlices => 50_000,
        // Each takes a cluster IP.
        Kind::ServiceExports => 2_000,
    }
}

/// Maximum number of addresses of a node. No other cluster can use them.
const MAX_NODE_ADDRESSES: usize = 64;

/// Maximum number of CIDRs of a node.
const MAX_NODE_CIDRS: usize = 256;
/// Maximum sum of [`cidr_count`] per peer. A node with both address families has four.
pub const MAX_CIDRS: usize = 4 * limit(Kind::Nodes);

/// Maximum size of a copy. The local store refuses a request of more than 1.5 MiB, with all other changes in it.
const MAX_COPY_BYTES: usize = (3 << 19) - (16 << 10);

/// Returns how many entries a record needs in the agents' maps of CIDRs, if it is admitted. Policies need these maps, too.
pub fn cidr_count(origin: &Origin, name: &RecordName, value: &[u8]) -> usize {
    match name {
        RecordName::Node(name) => {
            let cidrs = Node::decode(origin, name, value).map_or(0, |node| cidrs_of(&node));
            if cidrs > MAX_NODE_CIDRS { 0 } else { cidrs }
        }
        RecordName::Ip(ip) => usize::from(ip.covered() != IpPrefix::host(ip.covered().network())),
        _ => 0,
    }
}

/// Counts pod CIDRs and router addresses.
fn cidrs_of(node: &Node) -> usize {
    node.pod_cidrs().count() + node.addresses.len() - underlay_addresses(node).count()
}

/// Maximum total size of the records per peer. All of them are in memory, including refused ones.
pub const fn limit_bytes(kind: Kind) -> usize {
    match kind {
        Kind::Nodes => 32 << 20,
        Kind::Identities => 64 << 20,
        Kind::Ips | Kind::Services | Kind::EndpointSlices => 128 << 20,
        Kind::ServiceExports => 16 << 20,
    }
}

/// Maximum size of the record of what a peer drains: enough for thousands of nodes and services.
const MAX_DRAINS_BYTES: usize = 256 << 10;

/// Checks what a peer takes out of service, and returns the record for agents.
///
/// A peer can only drain itself: the record has no names of other clusters, and agents apply it to the peer's backends.
///
/// # Errors
/// [`RecordError`] if the peer's record is malformed.
pub fn admit_drains(value: &[u8]) -> Result<Vec<u8>, RecordError> {
    let key = Drains::key().to_string();
    if value.len() > MAX_DRAINS_BYTES {
        let rejection = Rejection::TooLarge {
            size_bytes: value.len(),
            max_bytes: MAX_DRAINS_BYTES,
        };
        return Err(RecordError { key, rejection });
    }
    Ok(Drains::decode(&key, value)?.encode())
}

/// Returns what a peer says about the drains of this cluster, unless that is malformed or too large.
pub fn admit_client_view(value: &[u8]) -> Option<ClientView> {
    let view = ClientView::decode("", value.get(..MAX_DRAINS_BYTES).unwrap_or(value)).ok()?;
    (view.behind.len() <= ClientView::MAX_NODES).then_some(view)
}

/// Returns the value for the copy of a peer's confirmations. A peer that confirms too much only misdirects its own clients.
///
/// # Errors
/// [`RecordError`] if the peer's record is malformed.
pub fn admit_confirmations(value: &[u8]) -> Result<Vec<u8>, RecordError> {
    let confirmations = Confirmations::decode("confirmations", value)?;
    Ok(confirmations.limited().encode())
}

/// Returns the labels that a peer asks for, without those beyond the limits.
///
/// # Errors
/// [`RecordError`] if the peer's record is malformed.
pub fn admit_wanted_labels(value: &[u8]) -> Result<Vec<u8>, RecordError> {
    let wanted = WantedLabels::decode(&WantedLabels::key().to_string(), value)?;
    Ok(WantedLabels::limited(wanted.keys, WantedLabels::MAX_KEYS).encode())
}

/// Returns the value for the copy of a peer's CAs, within the limits of [`TrustBundle`].
///
/// # Errors
/// [`RecordError`] if the record is invalid.
pub fn admit_trust_bundle(value: &[u8]) -> Result<Vec<u8>, RecordError> {
    let mut bundle = TrustBundle::decode(&TrustBundle::key().to_string(), value)?;
    bundle
        .certificates
        .retain(|certificate| certificate.len() <= TrustBundle::MAX_CERTIFICATE_BYTES);
    bundle.certificates.truncate(TrustBundle::MAX_CERTIFICATES);
    Ok(bundle.encode())
}

/// Returns the value for the copy of a peer's rules for mTLS: not too many, and only for TCP.
///
/// # Errors
/// [`RecordError`] if the record is invalid.
pub fn admit_authentication_rules(value: &[u8]) -> Result<Vec<u8>, RecordError> {
    let mut record = AuthenticationRules::decode(&AuthenticationRules::key().to_string(), value)?;
    record.rules.truncate(AuthenticationRules::MAX_RULES);
    for rule in &mut record.rules {
        rule.ports.retain(|port| port.protocol == Protocol::Tcp);
    }
    Ok(record.encode())
}

/// Identity and addresses that a peer may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmissionRules {
    /// Name and ID of the peer, and the keyspace of its records.
    pub origin: Origin,
    /// Pod CIDRs that were agreed on when the peer was connected.
    pub pod_cidrs: Vec<IpPrefix>,
    /// Where the peer may have nodes. `None` allows all addresses, see [`Peer::node_cidrs`](landbridge_kvstore_schema::Peer).
    pub node_cidrs: Option<Vec<IpPrefix>>,
    /// This cluster decides it, not the peer's records.
    pub encryption: EncryptionMode,
    /// Addresses of all clusters, without the nodes of peers. The rules of all peers share them.
    pub clusters: Arc<AddressesByCluster>,
    /// Node addresses of all peers.
    pub node_owners: Arc<NodeOwners>,
}

/// Checks one record. `is_node` returns whether a known node of the peer has an address.
///
/// # Errors
/// [`Refusal`] if the record must not be copied.
pub fn admit(
    rules: &AdmissionRules,
    is_node: impl Fn(IpAddr) -> bool,
    name: &RecordName,
    value: &[u8],
) -> Result<Admitted, Refusal> {
    match name {
        RecordName::Node(node) => check_size(
            admit_node(rules, Node::decode(&rules.origin, node, value)?)?,
            value,
        ),
        RecordName::Identity(number) => {
            Identity::decode(&rules.origin, *number, value)?;
            Ok(Admitted::default())
        }
        RecordName::Ip(ip) => {
            let pair = IpIdentityPair::decode(&rules.origin, *ip, value)?;
            rules.check_pod_range("IP", &pair.ip.covered())?;
            if let Some(host) = pair.host_ip {
                rules.check_node_address("HostIP", host)?;
                rules.check_owner(&BTreeSet::from([host]))?;
                rules.check_node_cidrs(host)?;
            }
            Ok(Admitted {
                host: pair.host_ip,
                ..Admitted::default()
            })
        }
        RecordName::Service(service) => check_size(
            admit_service(
                rules,
                is_node,
                ClusterService::decode(&rules.origin, service, value)?,
            )?,
            value,
        ),
        RecordName::ServiceExport(service) => {
            ExportedService::decode(&rules.origin.keyspace, service, value)?;
            Ok(Admitted::default())
        }
        // The mirror makes services of them.
        RecordName::EndpointSlice(_) => Err(Refusal::Kind { kind: name.kind() }),
    }
}

/// Refuses a copy that is too large for the store, or much larger than the `original` record.
fn check_size(admitted: Admitted, original: &[u8]) -> Result<Admitted, Refusal> {
    let bytes = admitted
        .reduced
        .as_ref()
        .map_or(original.len(), |(reduced, _)| reduced.len());
    // Escapes can make a reduced copy six times as large. The limits of a peer count only the original.
    let max_bytes = MAX_COPY_BYTES.min(2 * original.len() + 1024);
    if bytes > max_bytes {
        Err(Refusal::LargeCopy { bytes, max_bytes })
    } else {
        Ok(admitted)
    }
}

/// Leaves out refused backends. Without any other backend, the service is refused.
fn admit_service(
    rules: &AdmissionRules,
    is_node: impl Fn(IpAddr) -> bool,
    mut service: ClusterService,
) -> Result<Admitted, Refusal> {
    let mut depends_on_nodes = false;
    let mut refused = None;
    service.backends.retain(|ip, _| {
        // A backend has the address of a pod, or of a node if its pod uses the host network.
        if is_node(*ip) {
            depends_on_nodes = true;
            return true;
        }
        let result = rules.check_pod_range("backends", &IpPrefix::host(*ip));
        result
            .map_err(|refusal| refused.get_or_insert(refusal))
            .is_ok()
    });
    match refused {
        Some(refusal) if service.backends.is_empty() => Err(refusal),
        Some(refusal) => {
            let value = service.encode(&rules.origin).into();
            // A refused backend may be on a node that is not known yet.
            Ok(Admitted {
                depends_on_nodes: true,
                reduced: Some((value, refusal)),
                ..Admitted::default()
            })
        }
        None => Ok(Admitted {
            depends_on_nodes,
            ..Admitted::default()
        }),
    }
}

/// Leaves out addresses outside of the node CIDRs. Without any other address, the node is refused.
fn admit_node(rules: &AdmissionRules, mut node: Node) -> Result<Admitted, Refusal> {
    if node.addresses.len() > MAX_NODE_ADDRESSES {
        return Err(Refusal::TooManyAddresses {
            addresses: node.addresses.len(),
        });
    }
    let cidrs = cidrs_of(&node);
    if cidrs > MAX_NODE_CIDRS {
        return Err(Refusal::TooManyNodeCidrs { cidrs });
    }
    node.pod_cidrs()
        .try_for_each(|range| rules.check_pod_range("AllocCIDR", &range))?;

    let health = [
        node.ipv4_health.map(IpAddr::V4),
        node.ipv6_health.map(IpAddr::V6),
    ];
    let ingress = [
        node.ipv4_ingress.map(IpAddr::V4),
        node.ipv6_ingress.map(IpAddr::V6),
    ];
    let in_overlay =
        |field, address: &IpAddr| rules.check_pod_range(field, &IpPrefix::host(*address));
    // Behind another CNI, a node is probed at its own address.
    let mut health = health
        .iter()
        .flatten()
        .filter(|health| !underlay_addresses(&node).any(|own| own == **health));
    health.try_for_each(|address| in_overlay("HealthIP", address))?;
    ingress
        .iter()
        .flatten()
        .try_for_each(|address| in_overlay("IngressIP", address))?;

    let needed = needed_addresses(&node)
        .into_iter()
        .try_for_each(|address| rules.check_node_cidrs(address));
    let is_outside = |address: &mut NodeAddress| {
        address.address_type != AddressType::CiliumInternalIp
            && rules.check_node_cidrs(address.ip).is_err()
    };
    let outside: Vec<_> = node.addresses.extract_if(.., is_outside).collect();
    let refusal = needed.err().or(outside
        .first()
        .map(|unused| Refusal::UnusedAddress { address: unused.ip }));
    for address in &node.addresses {
        if address.address_type == AddressType::CiliumInternalIp {
            in_overlay("CiliumInternalIP", &address.ip)?;
        } else {
            rules.check_node_address("IPAddresses", address.ip)?;
        }
    }
    let node_addresses: BTreeSet<_> = underlay_addresses(&node).collect();
    rules.check_owner(&node_addresses)?;
    let reduced = match refusal {
        Some(refusal) if node_addresses.is_empty() => return Err(refusal),
        refusal => refusal.map(|refusal| (node.encode(&rules.origin).into(), refusal)),
    };
    Ok(Admitted {
        node_addresses,
        reduced,
        ..Admitted::default()
    })
}

/// The addresses at which other nodes reach a node.
pub fn underlay_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node.addresses.iter();
    addresses
        .filter(|address| address.address_type != AddressType::CiliumInternalIp)
        .map(|address| address.ip)
}

impl AdmissionRules {
    /// The rules for the peer `name` in a mesh of at most `max_clusters`.
    ///
    /// # Errors
    /// If its ID is too large for this mesh.
    pub fn new(
        (name, peer): (&ClusterName, &Peer),
        max_clusters: MaxClusters,
        clusters: &Arc<AddressesByCluster>,
        node_owners: &Arc<NodeOwners>,
    ) -> Result<Self, InvalidClusterId> {
        Ok(Self {
            origin: Origin {
                keyspace: Keyspace::state(name.clone()),
                cluster_id: ClusterId::new(peer.id.into(), max_clusters)?,
            },
            pod_cidrs: peer.pod_cidrs.clone(),
            node_cidrs: peer.node_cidrs.clone(),
            encryption: peer.encryption,
            clusters: Arc::clone(clusters),
            node_owners: Arc::clone(node_owners),
        })
    }

    /// The CIDRs and node addresses of other clusters that overlap the peer's pod CIDRs. Usually there are none.
    pub(super) fn pod_ranges_of_others(&self) -> impl Iterator<Item = (&ClusterName, IpPrefix)> {
        self.pod_cidrs
            .iter()
            .flat_map(|cidr| self.clusters.overlaps(cidr, &self.origin.keyspace.cluster))
    }

    /// Whether no other cluster uses the address of a node.
    pub(super) fn allows_node_at(&self, address: IpAddr) -> bool {
        let peer = &self.origin.keyspace.cluster;
        self.node_owners
            .get(address)
            .is_none_or(|owner| owner == peer)
            && self
                .clusters
                .find_overlap(&IpPrefix::host(address), peer)
                .is_none()
    }

    /// Checks a range that the peer assigns to pods.
    fn check_pod_range(&self, field: &'static str, range: &IpPrefix) -> Result<(), Refusal> {
        if !self.pod_cidrs.iter().any(|agreed| contains(agreed, range)) {
            let agreed = comma_separated(&self.pod_cidrs);
            return Err(Refusal::OutsidePodCidrs {
                field,
                range: *range,
                agreed,
            });
        }
        // Pod CIDRs are compared when a peer is connected, but other clusters may get new nodes later.
        self.check_unused(field, range)
    }

    /// Checks the underlay address of a node.
    fn check_node_address(&self, field: &'static str, address: IpAddr) -> Result<(), Refusal> {
        let range = IpPrefix::host(address);
        if !is_host_range(&range) {
            return Err(Refusal::NotAHost { field, address });
        }
        // Behind another CNI, both may share a subnet. It was agreed on for both then.
        let is_shared = self
            .node_cidrs
            .as_ref()
            .is_some_and(|cidrs| allows(cidrs, address));
        if let Some(agreed) = self
            .pod_cidrs
            .iter()
            .find(|agreed| !is_shared && agreed.contains(address))
        {
            return Err(Refusal::NodeInPodCidr {
                field,
                address,
                agreed: *agreed,
            });
        }
        self.check_unused(field, &range)
    }

    /// Checks that the peer may have a node at `address`.
    fn check_node_cidrs(&self, address: IpAddr) -> Result<(), Refusal> {
        if self
            .node_cidrs
            .as_ref()
            .is_none_or(|cidrs| allows(cidrs, address))
        {
            return Ok(());
        }
        Err(Refusal::OutsideNodeCidrs {
            address,
            peer: self.origin.keyspace.cluster.clone(),
        })
    }

    /// Checks that no other peer has a node with one of the `addresses` of a node.
    fn check_owner(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), Refusal> {
        let peer = &self.origin.keyspace.cluster;
        let owner = |address: &IpAddr| Some((*address, self.node_owners.get(*address)?));
        match addresses
            .iter()
            .filter_map(owner)
            .find(|(_, owner)| *owner != peer)
        {
            None => Ok(()),
            Some((address, owner)) => Err(Refusal::NodeInUse {
                address,
                cluster: owner.clone(),
                claimed: addresses.clone(),
            }),
        }
    }

    /// Checks that no other cluster uses an address of `range`.
    fn check_unused(&self, field: &'static str, range: &IpPrefix) -> Result<(), Refusal> {
        let overlap = self
            .clusters
            .find_overlap(range, &self.origin.keyspace.cluster);
        overlap.map_or(Ok(()), |(cluster, used)| {
            Err(Refusal::AddressInUse {
                field,
                range: *range,
                used,
                cluster: cluster.clone(),
            })
        })
    }
}

/// Properties of an admitted record that other records depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Admitted {
    /// Underlay addresses, if the record is a node.
    pub node_addresses: BTreeSet<IpAddr>,
    /// The node of a pod.
    pub host: Option<IpAddr>,
    /// Whether the result depends on the nodes that the peer has.
    pub depends_on_nodes: bool,
    /// The record without its refused parts, and why the first of them is refused.
    pub reduced: Option<(Bytes, Refusal)>,
}

/// Why a record is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{}", .0.rejection)]
    Record(#[from] RecordError),
    #[error("the node has {addresses} addresses, more than {MAX_NODE_ADDRESSES}")]
    TooManyAddresses { addresses: usize },
    #[error("the node has {cidrs} CIDRs and router addresses, more than {MAX_NODE_CIDRS}")]
    TooManyNodeCidrs { cidrs: usize },
    #[error("the peer has more than {MAX_CIDRS} CIDRs and router addresses")]
    TooManyCidrs,
    #[error("the copy would have {bytes} bytes, more than {max_bytes}")]
    LargeCopy { bytes: usize, max_bytes: usize },
    #[error("{kind} are not copied from peers")]
    Kind { kind: Kind },
    #[error("{field} is {range}, which is not in the agreed pod CIDRs {agreed}")]
    OutsidePodCidrs {
        field: &'static str,
        range: IpPrefix,
        agreed: String,
    },
    #[error(
        "node address {address} is not in the node CIDRs of {peer}; if it belongs to {peer}, allow it with clusterctl \
         node-cidrs --add"
    )]
    OutsideNodeCidrs { address: IpAddr, peer: ClusterName },
    /// No problem: in clouds, most nodes have a public address of their own.
    #[error("the external address {address} is not in the node CIDRs")]
    UnusedAddress { address: IpAddr },
    #[error("{field} is {range}, which overlaps {used} of cluster {cluster}")]
    AddressInUse {
        field: &'static str,
        range: IpPrefix,
        used: IpPrefix,
        cluster: ClusterName,
    },
    #[error("its node address {address} is that of a node of cluster {cluster}")]
    NodeInUse {
        address: IpAddr,
        cluster: ClusterName,
        /// All addresses of the node. The record is admitted when they are free.
        claimed: BTreeSet<IpAddr>,
    },
    /// Packets for a pod with this address would bypass the overlay.
    #[error("{field} is {address}, a node address in the pod CIDR {agreed}")]
    NodeInPodCidr {
        field: &'static str,
        address: IpAddr,
        agreed: IpPrefix,
    },
    #[error("{field} is {address}, which is not a host address")]
    NotAHost {
        field: &'static str,
        address: IpAddr,
    },
    #[error("the peer has more than {limit} {kind}, or more than {limit_bytes} bytes of them")]
    TooMany {
        kind: Kind,
        limit: usize,
        limit_bytes: usize,
    },
    #[error("the key contains an invalid name")]
    InvalidKey,
}

impl Refusal {
    /// Returns the reason as a metric label.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Record(error) => Rejection::reason(&error.rejection),
            Self::Kind { .. } => "kind",
            Self::OutsidePodCidrs { .. }
            | Self::OutsideNodeCidrs { .. }
            | Self::UnusedAddress { .. } => "outside_agreed_ranges",
            Self::AddressInUse { .. } | Self::NodeInUse { .. } => "address_taken",
            Self::NodeInPodCidr { .. } => "node_among_pods",
            Self::NotAHost { .. } => "no_host_address",
            Self::TooMany { .. }
            | Self::TooManyAddresses { .. }
            | Self::TooManyNodeCidrs { .. }
            | Self::TooManyCidrs => "too_many",
            Self::LargeCopy { .. } => "too_large",
            Self::InvalidKey => "invalid_key",
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
