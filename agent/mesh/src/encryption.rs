//! Decides which nodes are reached through WireGuard, which keys they use, and when this node
//! rotates its own key.
//!
//! ```text
//! configs of clusters ─► Encryption ─┬─► ENCRYPTED map, MTU
//! records of nodes ──────────────────┴─► EncryptionPlan ─► Peers ─► changes of the device
//!                                                      └─► Rotation
//! ```
//!
//! Whether traffic to a node must be encrypted depends only on the encryption mode of its cluster.
//! If encryption is required and the node has no key, the traffic is dropped.

mod peers;
mod roll_call;
mod rotation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;

use landbridge_bpf_maps::CidrKey;
use landbridge_kvstore_schema::{
    ClusterEncryption, ClusterName, EncryptionMode, Forwarding, IpPrefix, NodeKeys, ProbeSampling,
    RetiredKeys, WIREGUARD_PORT, WireGuardKind,
};

pub use self::peers::{
    DevicePeer, KEEPALIVE_SECONDS, NextAttempt, PeerChange, PeerInputs, PeerListing, PeerSettings,
    Peers,
};
pub use self::roll_call::{EpochProgress, RollCallInputs};
pub use self::rotation::{Rotation, RotationStep};
use crate::address_ranges::cidr_key;
use crate::{FORWARDING_OVERHEAD, ForwardingPlan, MeshNode, Named, NodeRef, NodeTable};

const _: () = assert!(WIREGUARD_PORT == landbridge_bpf_maps::WIREGUARD_PORT);

/// Bytes that WireGuard adds to a packet over IPv6. Over IPv4 it needs 20 less, which leaves room for `PPPoE`.
const OVERHEAD: u32 = 80;
/// WireGuard pads each packet to a multiple of this size, unless that exceeds the MTU of its device.
const PADDING: u32 = 16;
/// The MTU limit for other clusters, which may be reached over the internet even if the uplinks
/// have a larger MTU.
const INTERNET_MTU: u32 = 1500;
/// The smallest MTU that IPv6 allows (RFC 8200, section 5).
const MIN_IPV6_MTU: u32 = 1280;
/// The bytes that the tunnel adds to a pod's packet over an IPv4 underlay.
const IPV4_TUNNEL_OVERHEAD: u32 = 50;
/// The bytes that the tunnel adds to a pod's packet over an IPv6 underlay.
const IPV6_TUNNEL_OVERHEAD: u32 = 70;
/// How long unencrypted packets to the pod CIDRs of a formerly encrypted cluster are still dropped,
/// in milliseconds. Local pods may still have connections to those addresses.
const FORMER_PEER_MILLIS: i64 = 24 * 3600 * 1000;

/// Returns the MTU of the WireGuard interface for the given uplink MTU.
pub fn wireguard_mtu(link_mtu: u32) -> u32 {
    link_mtu.saturating_sub(OVERHEAD).max(MIN_IPV6_MTU)
}

/// The encryption modes of all clusters, and the CIDRs that must not receive unencrypted packets.
#[derive(Clone, Debug)]
pub struct Encryption {
    own: ClusterName,
    /// The smallest MTU of the uplinks.
    link_mtu: u32,
    pub(crate) clusters: BTreeMap<ClusterName, ClusterEncryption>,
    /// The peers whose traffic passes through forwarders.
    pub(crate) forwarded: BTreeMap<ClusterName, Forwarding>,
    /// The pod CIDRs that must not receive unencrypted packets. The CIDRs of former peers have an
    /// expiry time, in milliseconds since the Unix epoch.
    guarded: BTreeMap<CidrKey, Option<i64>>,
    pub(crate) retired: RetiredKeys,
    pub(crate) device: Option<WireGuardKind>,
}

/// The desired configuration of this node's WireGuard device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionPlan {
    /// The clusters whose encryption mode is not "off".
    pub clusters: BTreeMap<ClusterName, EncryptionMode>,
    /// The WireGuard peers: all other nodes of the clusters whose encryption mode is not "off".
    pub nodes: EncryptedNodes,
    /// The clusters that are too large for a session with each node.
    pub sampling: ProbeSampling,
    /// The address at which the tunnels from peers with ambiguous node IPs end on this node. `None`
    /// if there is no such peer.
    pub tunnel_address: Option<IpAddr>,
    /// The public WireGuard keys that are published in this node's store record.
    pub published: Option<NodeKeys>,
    pub retired: RetiredKeys,
    /// The plan of the forwarder, or `None` if no peer needs one.
    pub forwarding: Option<ForwardingPlan>,
}

/// The WireGuard peers by name.
pub type EncryptedNodes = NodeTable<EncryptedNode>;

/// A remote node that is a WireGuard peer of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncryptedNode {
    pub node: Arc<MeshNode>,
    /// The source IP of tunnel packets to the remote node, or `None` if the local node has no
    /// address in the remote node's IP family.
    pub source: Option<IpAddr>,
    /// The remote node's router IP, at which its agent confirms that it has installed a WireGuard
    /// key. `None` if the node has no such address, in which case health probes cannot reach it
    /// either.
    pub router: Option<IpAddr>,
    /// The node's possible WireGuard endpoints, in the order in which to try them. Never empty.
    pub endpoints: PeerEndpoints,
}

/// A list of UDP endpoints. Most nodes have only one endpoint, which needs no allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerEndpoints(EndpointList);

#[derive(Clone, Debug, PartialEq, Eq)]
enum EndpointList {
    One(SocketAddr),
    Other(Box<[SocketAddr]>),
}

impl From<&[SocketAddr]> for PeerEndpoints {
    fn from(endpoints: &[SocketAddr]) -> Self {
        Self(match endpoints {
            [endpoint] => EndpointList::One(*endpoint),
            _ => EndpointList::Other(endpoints.into()),
        })
    }
}

impl Deref for PeerEndpoints {
    type Target = [SocketAddr];

    fn deref(&self) -> &[SocketAddr] {
        match &self.0 {
            EndpointList::One(endpoint) => std::slice::from_ref(endpoint),
            EndpointList::Other(endpoints) => endpoints,
        }
    }
}

impl Named for EncryptedNode {
    fn name(&self) -> &NodeRef {
        &self.node.name
    }
}

impl EncryptedNode {
    /// Returns the node's tunnel address, which is the only address it may use inside WireGuard.
    pub fn underlay(&self) -> IpAddr {
        self.node.underlay
    }

    /// Returns the public keys that the node has published.
    pub fn keys(&self) -> Option<NodeKeys> {
        self.node.keys
    }

    /// Returns the only endpoint of a node that is reached through the local forwarder.
    fn forwarder_endpoint(&self) -> Option<SocketAddr> {
        let first = self.endpoints.first().copied();
        first.filter(|endpoint| endpoint.ip().is_loopback())
    }
}

impl EncryptionPlan {
    /// Returns the plan for a kernel without IPv6, which cannot reach nodes at tunnel addresses.
    #[must_use]
    pub fn without_tunnel_addresses(&self) -> Self {
        let mut plan = self.clone();
        if let Some(own_address) = plan.tunnel_address.take() {
            for node in self.nodes.values() {
                if node.source == Some(own_address) {
                    plan.nodes.remove(node.name());
                }
            }
        }
        plan
    }

    /// Whether all traffic to a node must be encrypted.
    pub fn is_required(&self, node: &NodeRef) -> bool {
        self.clusters.get(&node.cluster) == Some(&EncryptionMode::On)
    }

    /// Returns the nodes to which all traffic must be encrypted.
    pub fn required(&self) -> impl Iterator<Item = &EncryptedNode> {
        self.nodes
            .values()
            .filter(|node| self.is_required(node.name()))
    }
}

impl Encryption {
    /// Creates a state in which no cluster is encrypted. The pod CIDRs that must not receive
    /// unencrypted packets are restored from `actual`, the contents of the `ENCRYPTED` map.
    pub fn new(own: ClusterName, link_mtu: u32, actual: &BTreeMap<CidrKey, u32>) -> Self {
        let guarded = actual
            .iter()
            .filter(|(_, node)| **node == 0)
            .map(|(key, _)| (*key, None))
            .collect();
        Self {
            own,
            link_mtu,
            clusters: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            guarded,
            retired: RetiredKeys::default(),
            device: None,
        }
    }

    /// Whether all traffic with the nodes of a cluster is encrypted.
    pub fn is_required(&self, cluster: &ClusterName) -> bool {
        self.clusters
            .get(cluster)
            .is_some_and(|settings| settings.mode == EncryptionMode::On)
    }

    /// Whether the traffic with a cluster passes through forwarders.
    pub fn is_forwarded(&self, cluster: &ClusterName) -> bool {
        self.forwarded.contains_key(cluster)
    }

    /// Returns the size of the largest pod packet that fits through WireGuard to a node, or `None`
    /// unless encryption [is required](Self::is_required).
    pub fn mtu(&self, node: &MeshNode) -> Option<u16> {
        let link_mtu = if node.name.cluster == self.own {
            self.link_mtu
        } else {
            self.link_mtu.min(INTERNET_MTU)
        };
        let tunnel_overhead = if node.underlay.is_ipv4() {
            IPV4_TUNNEL_OVERHEAD
        } else {
            IPV6_TUNNEL_OVERHEAD
        };

        // All forwarded paths have the same MTU, so that a failover never changes it.
        let mut encrypted_mtu = wireguard_mtu(link_mtu);
        if self.is_forwarded(&node.name.cluster) {
            encrypted_mtu = (encrypted_mtu - FORWARDING_OVERHEAD) / PADDING * PADDING;
        }

        let mtu = || u16::try_from(encrypted_mtu - tunnel_overhead).unwrap_or(u16::MAX);
        self.is_required(&node.name.cluster).then(mtu)
    }

    /// Returns the pod CIDRs that must not receive unencrypted packets.
    pub(crate) fn guarded(&self) -> impl Iterator<Item = CidrKey> {
        self.guarded.keys().copied()
    }

    /// Returns the pod CIDRs that are still blocked for unencrypted packets although they no longer
    /// belong to an encrypted cluster.
    pub(crate) fn former(&self) -> impl Iterator<Item = CidrKey> {
        self.guarded
            .iter()
            .filter_map(|(key, until)| until.map(|_| *key))
    }

    pub(crate) fn next_expiry(&self) -> Option<i64> {
        self.guarded.values().flatten().min().copied()
    }

    /// Updates the list of pod CIDRs that must not receive unencrypted packets. It has the CIDRs of
    /// all clusters that require encryption, except those that `is_needed` says must stay reachable
    /// in plaintext. A CIDR that no longer qualifies stays listed for a grace period, unless
    /// `has_node` reports that a node uses it.
    pub(crate) fn update_guarded(
        &mut self,
        now: i64,
        is_needed: impl Fn(IpPrefix) -> bool,
        has_node: impl Fn(CidrKey) -> bool,
    ) {
        let required = self
            .clusters
            .values()
            .filter(|settings| settings.mode == EncryptionMode::On);
        let cidrs = required
            .flat_map(|settings| &settings.pod_cidrs)
            .filter(|cidr| !is_needed(**cidr));
        let current: BTreeSet<CidrKey> = cidrs.copied().map(cidr_key).collect();

        self.guarded.retain(|key, until| {
            now < *until.get_or_insert(now + FORMER_PEER_MILLIS) && !has_node(*key)
        });
        self.guarded
            .extend(current.into_iter().map(|key| (key, None)));
    }
}
