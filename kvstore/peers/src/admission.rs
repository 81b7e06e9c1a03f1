//! Admission of peer records: decides which records of a connected cluster are copied.
//!
//! ```text
//! record ─► schema: valid, and only the peer's identities? ─► rules: only the peer's addresses? ─► translate ─► admitted
//! ```
//!
//! Peers are not trusted:
//!
//! - A peer cannot publish a reserved identity, or an identity of another cluster. Agents derive reserved
//!   identities (nodes, health addresses, ingress) from the peer's nodes instead.
//! - Addresses of pods, backends and the overlay must be in the pod CIDRs that were agreed on. Node addresses must be in the
//!   agreed [node CIDRs](super::node_cidrs), outside of the pod CIDRs, and no other cluster may use them ([`NodeOwners`]).
//! - A record is admitted or refused as a whole, because it is copied byte for byte. Services and
//!   nodes are the exception: they are copied without the addresses that the peer may not use, so
//!   that a single bad address does not disable the valid addresses.
//! - If the peer has a [`Translation`], the checks apply to what the peer has published, and the
//!   copy has the local values.
//! - This module is pure: the same record and rules always give the same result.

mod local_view;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use landbridge_kvstore_schema::{
    AddressType, AuthenticationRules, ClientView, ClusterId, ClusterName, ClusterService,
    Confirmations, DnsNames, Drains, EncryptionMode, ExportedService, Forwarding, Identity,
    InvalidClusterId, IpIdentityPair, IpPrefix, Keyspace, Kind, LandbridgeRecord, MaxClusters,
    Node, NodeAddress, Origin, Peer, Protocol, RecordError, RecordName, Rejection, SharedFacts,
    Translation, TrustBundle, WantedLabels, has_tunnel_addresses,
};

use super::node_cidrs::{allows, needed_addresses};
use super::node_owners::NodeOwners;
use crate::addresses::{AddressesByCluster, comma_separated, is_host_range};

/// The kinds of store records that every cluster publishes.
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
///
/// The largest cluster that Kubernetes supports stays below 80 % of these limits. It has 5,000 nodes
/// and 150,000 pods, which have 330,000 addresses with both IP families.
pub const fn limit(kind: Kind) -> usize {
    match kind {
        Kind::Nodes => 6_500,
        Kind::Identities => 65_536,
        Kind::Ips => 420_000,
        Kind::Services => 20_000,
        Kind::EndpointSlices => 50_000,
        // Allow a peer relatively few service exports, because each one consumes a cluster IP in
        // this cluster.
        Kind::ServiceExports => 2_000,
    }
}

/// Maximum number of addresses per node. Each address becomes unavailable to all other clusters.
const MAX_NODE_ADDRESSES: usize = 64;

/// Maximum number of CIDRs of a node.
const MAX_NODE_CIDRS: usize = 256;
/// Maximum total number of CIDRs per peer cluster, as counted by [`cidr_count`]. A dual-stack node
/// counts as four CIDRs.
pub const MAX_CIDRS: usize = 4 * limit(Kind::Nodes);

/// Maximum size of a copied record. The local store rejects requests above 1.5 MiB, which would
/// also fail all other writes in the same request.
const MAX_COPY_BYTES: usize = (3 << 19) - (16 << 10);

/// Returns how many entries an admitted record takes in the agents' CIDR maps, whose capacity is
/// shared with network policies.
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

/// Counts the entries that a node takes in the agents' CIDR maps: one for each pod CIDR, and one
/// for each router IP (`CiliumInternalIP`).
fn cidrs_of(node: &Node) -> usize {
    node.pod_cidrs().count() + node.addresses.len() - underlay_addresses(node).count()
}

/// Maximum total size of a peer's records of one kind. Refused records count too, because they are
/// also kept in memory.
pub const fn limit_bytes(kind: Kind) -> usize {
    match kind {
        Kind::Nodes => 32 << 20,
        Kind::Identities => 64 << 20,
        Kind::Services | Kind::EndpointSlices => 128 << 20,
        Kind::Ips => 192 << 20,
        Kind::ServiceExports => 16 << 20,
    }
}

/// Maximum size of the record in which a peer cluster lists the nodes and services that it is
/// draining of traffic. This is enough for thousands of them.
const MAX_DRAINS_BYTES: usize = 256 << 10;

/// Validates a peer's drain record and returns the value to copy for agents.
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

/// Decodes a peer cluster's report on how its clients are affected when this cluster drains traffic
/// from its backends. Returns `None` if the report is malformed or too large.
pub fn admit_client_view(value: &[u8]) -> Option<ClientView> {
    let view = ClientView::decode("", value.get(..MAX_DRAINS_BYTES).unwrap_or(value)).ok()?;
    (view.behind.len() <= ClientView::MAX_NODES).then_some(view)
}

/// Returns the Landbridge version in a peer cluster's facts, or `None` if the record is malformed or
/// the version is too long.
pub fn admit_version(value: &[u8]) -> Option<String> {
    const MAX_VERSION_BYTES: usize = 64;

    let facts = SharedFacts::decode("facts", value).ok()?;
    (facts.version.len() <= MAX_VERSION_BYTES).then_some(facts.version)
}

/// Validates the record in which a peer cluster reports how far its nodes have applied this
/// cluster's changes. Returns the value to copy to the local store.
///
/// The report need not be trusted, because a false one only misdirects traffic from the peer's own
/// clients.
///
/// # Errors
/// [`RecordError`] if the peer's record is malformed.
pub fn admit_confirmations(value: &[u8]) -> Result<Vec<u8>, RecordError> {
    let confirmations = Confirmations::decode("confirmations", value)?;
    Ok(confirmations.limited().encode())
}

/// Validates the label keys that a peer cluster asks this cluster to publish. Returns the record to
/// copy to the local store, truncated to the limits of [`WantedLabels`].
///
/// # Errors
/// [`RecordError`] if the peer's record is malformed.
pub fn admit_wanted_labels(value: &[u8]) -> Result<Vec<u8>, RecordError> {
    let labels = WantedLabels::decode(&WantedLabels::key().to_string(), value)?;
    Ok(WantedLabels::limited(labels.keys, WantedLabels::MAX_KEYS).encode())
}

/// Validates the DNS names that a peer cluster serves, and returns the value to copy to the local
/// store. Whether the peer may serve a name is decided when the zone is built.
///
/// # Errors
/// [`RecordError`] if the record is invalid or too large.
pub fn admit_dns_names(value: &[u8]) -> Result<Vec<u8>, RecordError> {
    Ok(DnsNames::decode_of_peer(value)?.encode())
}

/// Validates a peer cluster's CA bundle and returns the value to copy to the local store. Drops
/// the certificates that exceed the size and count limits of [`TrustBundle`].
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

/// Validates a peer cluster's mTLS rules, and returns the value to copy to the local store. Drops
/// non-TCP ports, and the rules beyond the maximum count.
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

/// The cluster name, cluster ID and IP addresses that a peer cluster may use in its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmissionRules {
    /// Name and real ID of the peer, and the keyspace of its records.
    pub origin: Origin,
    /// The ID that the copies of the peer's records have.
    pub local_id: ClusterId,
    /// How the copies differ from the peer's records.
    pub translation: Translation,
    /// Pod CIDRs that were agreed on when the peer was connected, or their aliases.
    pub pod_cidrs: Vec<IpPrefix>,
    /// The CIDRs in which the peer cluster may have node IPs. `None` allows all addresses, see
    /// [`Peer::node_cidrs`](landbridge_kvstore_schema::Peer).
    pub node_cidrs: Option<Vec<IpPrefix>>,
    /// The encryption mode for the peer. It is configured locally, not read from the peer.
    pub encryption: EncryptionMode,
    /// The peer's transit settings, which are configured locally, too.
    pub forwarding: Option<Forwarding>,
    /// The addresses that each cluster uses, for detecting overlaps. The node IPs of peer clusters
    /// are tracked separately in `node_owners`.
    pub clusters: Arc<AddressesByCluster>,
    /// Which peer cluster owns each node IP.
    pub node_owners: Arc<NodeOwners>,
}

/// Decides whether a record of the peer may be copied. `is_node` returns whether an address belongs
/// to a known node of the peer in this cluster's view.
///
/// # Errors
/// [`Refusal`] if the record must not be copied.
pub fn admit(
    rules: &AdmissionRules,
    is_node: impl Fn(IpAddr) -> bool,
    name: &RecordName,
    value: &[u8],
) -> Result<Admitted, Refusal> {
    let admitted = match name {
        RecordName::Node(node_name) => {
            let node = Node::decode(&rules.origin, node_name, value)?;
            admit_node(rules, node)?
        }
        RecordName::Identity(number) => {
            Identity::decode(&rules.origin, *number, value)?;
            Admitted::default()
        }
        RecordName::Ip(ip) => {
            let pair = IpIdentityPair::decode(&rules.origin, *ip, value)?;
            rules.check_pod_range("IP", &pair.ip.covered())?;

            let mut host = None;
            if let Some(real_host) = pair.host_ip {
                let local_host = rules.translation.to_local(real_host);
                rules.check_node_address("HostIP", real_host)?;
                rules.check_owner(&BTreeSet::from([local_host]))?;
                rules.check_node_cidrs(real_host)?;
                host = Some(local_host);
            }

            Admitted {
                host,
                copy: rules.is_translated().then(|| rules.encode_ip(pair)),
                ..Admitted::default()
            }
        }
        RecordName::Service(service_name) => {
            let service = ClusterService::decode(&rules.origin, service_name, value)?;
            admit_service(rules, is_node, service)?
        }
        RecordName::ServiceExport(service) => {
            ExportedService::decode(&rules.origin.keyspace, service, value)?;
            Admitted::default()
        }
        // A peer's endpoint slices are never copied on their own. They are merged into its service
        // records first, and validated as part of those.
        RecordName::EndpointSlice(_) => return Err(Refusal::Kind { kind: name.kind() }),
    };
    check_size(admitted, value)
}

/// Refuses a peer record if the value to copy is too large for the local store, or much larger
/// than the `original` value.
fn check_size(admitted: Admitted, original: &[u8]) -> Result<Admitted, Refusal> {
    let bytes = admitted.copy.as_ref().map_or(original.len(), Bytes::len);
    // Refuse a record that grows too much when it is re-encoded. JSON escapes can make it six times
    // as large, and the per-peer size limits count only the original.
    let max_bytes = MAX_COPY_BYTES.min(2 * original.len() + 1024);
    if bytes > max_bytes {
        Err(Refusal::LargeCopy { bytes, max_bytes })
    } else {
        Ok(admitted)
    }
}

/// Admits a peer cluster's service, without the backends whose IP is neither a node IP nor an
/// allowed pod IP of that peer. Refuses the service if this removes all of its backends.
fn admit_service(
    rules: &AdmissionRules,
    is_node: impl Fn(IpAddr) -> bool,
    mut service: ClusterService,
) -> Result<Admitted, Refusal> {
    let mut depends_on_nodes = false;
    let mut first_refusal = None;
    service.backends.retain(|ip, _| {
        // Accept a node IP as a backend, because the backend pod may use the host network.
        let local_ip = rules.local_range("backends", &IpPrefix::host(*ip));
        if local_ip.is_ok_and(|local_ip| is_node(local_ip.network())) {
            depends_on_nodes = true;
            return true;
        }
        match rules.check_pod_range("backends", &IpPrefix::host(*ip)) {
            Ok(()) => true,
            Err(refusal) => {
                first_refusal.get_or_insert(refusal);
                false
            }
        }
    });

    let refusal = match first_refusal {
        Some(refusal) if service.backends.is_empty() => return Err(refusal),
        refusal => refusal,
    };
    let is_changed = refusal.is_some() || rules.is_translated();
    Ok(Admitted {
        // A backend IP that was removed as not belonging to the peer may be the IP of a node whose
        // record has not arrived yet. So recheck the service when the peer's nodes change.
        depends_on_nodes: depends_on_nodes || refusal.is_some(),
        copy: is_changed.then(|| rules.encode_service(service)),
        refusal,
        ..Admitted::default()
    })
}

/// Checks a peer cluster's node against the size limits and the address ranges of that peer.
///
/// Node IPs outside the agreed node CIDRs are merely removed, as long as one node IP remains. Any
/// other violation refuses the whole node.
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
    check_health_and_ingress_ips(rules, &node)?;

    let refusal = remove_addresses_outside_node_cidrs(rules, &mut node);
    for address in &node.addresses {
        // The router IP (`CiliumInternalIP`) comes from the pod network, unlike the node IPs.
        if address.address_type == AddressType::CiliumInternalIp {
            rules.check_pod_range("CiliumInternalIP", &IpPrefix::host(address.ip))?;
        } else {
            rules.check_node_address("IPAddresses", address.ip)?;
        }
    }
    let node_addresses: BTreeSet<_> = underlay_addresses(&node)
        .map(|address| rules.translation.to_local(address))
        .collect();
    rules.check_owner(&node_addresses)?;

    let refusal = match refusal {
        Some(refusal) if node_addresses.is_empty() => return Err(refusal),
        refusal => refusal,
    };
    let is_changed = refusal.is_some() || rules.is_translated();
    Ok(Admitted {
        node_addresses,
        copy: is_changed.then(|| rules.encode_node(node)),
        refusal,
        ..Admitted::default()
    })
}

/// Checks that the health and ingress IPs of a node are in the peer's pod CIDRs.
fn check_health_and_ingress_ips(rules: &AdmissionRules, node: &Node) -> Result<(), Refusal> {
    let health_ips = [
        node.ipv4_health.map(IpAddr::V4),
        node.ipv6_health.map(IpAddr::V6),
    ];
    for health_ip in health_ips.into_iter().flatten() {
        // The address for health probes must normally be in a pod CIDR. Allow the node's own IP
        // too, because nodes are probed there with CNI chaining.
        let is_node_ip = underlay_addresses(node).any(|node_ip| node_ip == health_ip);
        if !is_node_ip {
            rules.check_pod_range("HealthIP", &IpPrefix::host(health_ip))?;
        }
    }

    let ingress_ips = [
        node.ipv4_ingress.map(IpAddr::V4),
        node.ipv6_ingress.map(IpAddr::V6),
    ];
    for ingress_ip in ingress_ips.into_iter().flatten() {
        rules.check_pod_range("IngressIP", &IpPrefix::host(ingress_ip))?;
    }
    Ok(())
}

/// Removes the underlay addresses of `node` that are outside the peer's node CIDRs.
///
/// Returns the refusal to report if any address was removed. If there are several, it preferably
/// names an address that other nodes need in order to reach the node.
fn remove_addresses_outside_node_cidrs(rules: &AdmissionRules, node: &mut Node) -> Option<Refusal> {
    let needed_address_refusal = needed_addresses(node)
        .into_iter()
        .find_map(|address| rules.check_node_cidrs(address).err());

    let is_outside = |address: &mut NodeAddress| {
        address.address_type != AddressType::CiliumInternalIp
            && rules.check_node_cidrs(address.ip).is_err()
    };
    let removed_addresses: Vec<_> = node.addresses.extract_if(.., is_outside).collect();
    let unused_address_refusal = removed_addresses
        .first()
        .map(|unused| Refusal::UnusedAddress { address: unused.ip });

    needed_address_refusal.or(unused_address_refusal)
}

/// The addresses at which other nodes reach a node.
pub fn underlay_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let addresses = node.addresses.iter();
    addresses
        .filter(|address| address.address_type != AddressType::CiliumInternalIp)
        .map(|address| address.ip)
}

impl AdmissionRules {
    /// Creates the admission rules for the peer cluster `name`, in a mesh of at most `max_clusters`
    /// clusters.
    ///
    /// # Errors
    /// Fails if the peer's cluster ID is too large for this mesh.
    pub fn new(
        name: &ClusterName,
        peer: &Peer,
        max_clusters: MaxClusters,
        clusters: &Arc<AddressesByCluster>,
        node_owners: &Arc<NodeOwners>,
    ) -> Result<Self, InvalidClusterId> {
        Ok(Self {
            origin: Origin {
                keyspace: Keyspace::state(name.clone()),
                cluster_id: ClusterId::new(peer.real_id().into(), max_clusters)?,
            },
            local_id: ClusterId::new(peer.id.into(), max_clusters)?,
            translation: peer.translation.clone(),
            pod_cidrs: peer.pod_cidrs.clone(),
            node_cidrs: peer.node_cidrs.clone(),
            encryption: peer.encryption,
            forwarding: peer.forwarding.clone(),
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

    /// Whether the peer may use `address` as a node IP because no other cluster uses it.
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

    /// Checks that a peer's real pod IP range is within its agreed pod CIDRs and that no other
    /// cluster uses the range.
    fn check_pod_range(&self, field: &'static str, real: &IpPrefix) -> Result<(), Refusal> {
        let range = &self.local_range(field, real)?;
        if !self.pod_cidrs.iter().any(|agreed| agreed.covers(range)) {
            let real_cidr = |cidr: &IpPrefix| self.translation.prefix_to_real(*cidr);
            return Err(Refusal::OutsidePodCidrs {
                field,
                range: *real,
                agreed: comma_separated(self.pod_cidrs.iter().map(real_cidr)),
            });
        }

        // The peer's pod CIDRs were checked for overlaps with other clusters when it was connected.
        // Check this range again, because those clusters may have added nodes since.
        self.check_unused(field, range)
    }

    /// Checks that a peer's real node IP is a host address that conflicts neither with the peer's
    /// pod CIDRs nor with the addresses of another cluster.
    fn check_node_address(&self, field: &'static str, address: IpAddr) -> Result<(), Refusal> {
        let real = IpPrefix::host(address);
        let local = self.local_range(field, &real)?;
        if !is_host_range(&real) {
            return Err(Refusal::NotAHost { field, address });
        }

        // With CNI chaining, nodes and pods may share a subnet. So allow a node IP in a pod CIDR if
        // it is also in an agreed node CIDR. Such a cluster has no tunnel, and thus no aliases.
        let is_in_node_cidr = self
            .node_cidrs
            .as_ref()
            .is_some_and(|cidrs| allows(cidrs, address));
        let is_shared = is_in_node_cidr && local == real;
        if !is_shared && let Some(agreed) = self.pod_cidrs.iter().find(|cidr| cidr.covers(&local)) {
            return Err(Refusal::NodeInPodCidr {
                field,
                address,
                agreed: self.translation.prefix_to_real(*agreed),
            });
        }

        self.check_unused(field, &local)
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

    /// Checks that no other peer owns any of the node IPs in `addresses`.
    fn check_owner(&self, addresses: &BTreeSet<IpAddr>) -> Result<(), Refusal> {
        let peer = &self.origin.keyspace.cluster;
        for &address in addresses {
            if let Some(owner) = self.node_owners.get(address)
                && owner != peer
            {
                return Err(Refusal::NodeInUse {
                    address,
                    cluster: owner.clone(),
                    claimed: addresses.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that no other cluster uses an address of `range`.
    fn check_unused(&self, field: &'static str, range: &IpPrefix) -> Result<(), Refusal> {
        // Any node of any cluster may have such an address.
        let address = range.network();
        if has_tunnel_addresses(*range) {
            return Err(Refusal::NotAHost { field, address });
        }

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

/// The result of accepting a peer cluster's record: the node IPs that the record uses or depends
/// on, and any parts that were removed from it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Admitted {
    /// The node IPs that a node record claims, in this cluster's view. Empty for other kinds of records.
    pub node_addresses: BTreeSet<IpAddr>,
    /// The IP of the pod's node in this cluster's view, if the record is a pod IP.
    pub host: Option<IpAddr>,
    /// Whether the decision to admit this record depends on the peer cluster's current nodes.
    pub depends_on_nodes: bool,
    /// The value to copy, if it differs from the peer's value because it was translated or some of
    /// its addresses were refused.
    pub copy: Option<Bytes>,
    /// If some addresses in the peer's record were refused, the reason for the first refusal.
    pub refusal: Option<Refusal>,
}

/// Why a peer cluster's record, or part of it, is not copied to the local cluster.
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
        "{field} is {range}, which is this cluster's alias for {real}; a peer must publish its real addresses"
    )]
    Alias {
        field: &'static str,
        range: IpPrefix,
        real: IpPrefix,
    },
    #[error(
        "node address {address} is not in the node CIDRs of {peer}; if it belongs to {peer}, allow it with clusterctl \
         node-cidrs --add"
    )]
    OutsideNodeCidrs { address: IpAddr, peer: ClusterName },
    /// An external IP outside the agreed node CIDRs was removed from a node. This is harmless: most
    /// cloud nodes have a public IP that the mesh does not use.
    #[error("the external address {address} is not in the node CIDRs")]
    UnusedAddress { address: IpAddr },
    #[error("{field} is {range}, which overlaps {used} of cluster {cluster}")]
    AddressInUse {
        field: &'static str,
        range: IpPrefix,
        used: IpPrefix,
        cluster: ClusterName,
    },
    #[error("its node address {address} belongs to a node of cluster {cluster}")]
    NodeInUse {
        address: IpAddr,
        cluster: ClusterName,
        /// All IP addresses in the node record that was refused for an address conflict. The record
        /// is admitted once no other peer cluster owns any of them.
        claimed: BTreeSet<IpAddr>,
    },
    /// A node IP lies in the peer's pod CIDR. It is refused because packets for a pod with the same
    /// address would bypass the overlay.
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
    /// Returns the reason for refusing a record as a metric label value.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Record(error) => Rejection::reason(&error.rejection),
            Self::Kind { .. } => "kind",
            Self::OutsidePodCidrs { .. }
            | Self::Alias { .. }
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
