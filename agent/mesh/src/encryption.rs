//! Decides which nodes are reached through WireGuard, with which keys, and when this node changes its own.
//!
//! ```text
//! configs of clusters ─► Encryption ─┬─► ENCRYPTED map, MTU
//! records of nodes ──────────────────┴─► EncryptionPlan ─► Peers ─► changes of the device
//!                                                      └─► Rotation
//! ```
//!
//! Whether a node needs encryption follows from the mode of its cluster, never from its key. Without a key, nothing passes.

mod peers;
mod rotation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::CidrKey;
use landbridge_kvstore_schema::{
    ClusterEncryption, ClusterName, EncryptionMode, IpPrefix, NodeKeys, RetiredKeys,
    WIREGUARD_PORT, WireGuardKind,
};

pub use self::peers::{DevicePeer, KEEPALIVE_SECONDS, PeerChange, Peers};
pub use self::rotation::{Rotation, RotationStep};
use crate::address_ranges::cidr_key;
use crate::{MeshNode, NodeRef};

const _: () = assert!(WIREGUARD_PORT == landbridge_bpf_maps::WIREGUARD_PORT);

/// Bytes that WireGuard adds to a packet over IPv6. Over IPv4 it needs 20 less, which leaves room for `PPPoE`.
const OVERHEAD: u32 = 80;
/// Other clusters may be behind the internet, whatever the uplinks carry.
const INTERNET_MTU: u32 = 1500;
/// How long the pod CIDRs of a former peer get no packets, in milliseconds. Pods may still have connections there.
const FORMER_PEER_MILLIS: i64 = 24 * 3600 * 1000;

/// Returns the MTU of the WireGuard interface, for that of the uplinks.
pub fn wireguard_mtu(link_mtu: u32) -> u32 {
    // IPv6 needs it (RFC 8200, section 5).
    link_mtu.saturating_sub(OVERHEAD).max(1280)
}

/// The modes of all clusters.
#[derive(Clone, Debug)]
pub struct Encryption {
    own: ClusterName,
    /// The smallest MTU of the uplinks.
    pub(crate) link_mtu: u32,
    pub(crate) clusters: BTreeMap<ClusterName, ClusterEncryption>,
    /// Pod CIDRs that get no plain packets. Those of former peers end at a time, in milliseconds since 1970.
    guarded: BTreeMap<CidrKey, Option<i64>>,
    pub(crate) retired: RetiredKeys,
    pub(crate) device: Option<WireGuardKind>,
}

/// What the device of this node needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionPlan {
    /// Those with another mode than "off".
    pub clusters: BTreeMap<ClusterName, EncryptionMode>,
    /// Their nodes.
    pub nodes: BTreeMap<NodeRef, EncryptedNode>,
    /// The keys in the record of this node.
    pub published: Option<NodeKeys>,
    pub retired: RetiredKeys,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncryptedNode {
    /// Where its tunnels begin and end: the only address that it may use inside of WireGuard.
    pub underlay: IpAddr,
    /// The address of this node in these tunnels. `None` without one of that family.
    pub source: Option<IpAddr>,
    /// Where its agent confirms keys. `None` if probes cannot reach it either.
    pub router: Option<IpAddr>,
    pub keys: Option<NodeKeys>,
    /// Where its WireGuard may be, in the order to try. At least one.
    pub endpoints: Vec<SocketAddr>,
}

impl EncryptionPlan {
    /// The nodes that get no plain packets.
    pub fn required(&self) -> impl Iterator<Item = (&NodeRef, &EncryptedNode)> {
        self.nodes
            .iter()
            .filter(|(name, _)| self.clusters.get(&name.cluster) == Some(&EncryptionMode::On))
    }
}

impl Encryption {
    /// No cluster is encrypted. `actual` is the content of the `ENCRYPTED` map.
    pub fn new(own: ClusterName, actual: &BTreeMap<CidrKey, u32>) -> Self {
        let guarded = actual
            .iter()
            .filter(|(_, node)| **node == 0)
            .map(|(key, _)| (*key, None))
            .collect();
        let (clusters, retired) = Default::default();
        Self {
            own,
            link_mtu: INTERNET_MTU,
            clusters,
            guarded,
            retired,
            device: None,
        }
    }

    /// Whether all traffic with the nodes of a cluster is encrypted.
    pub fn is_required(&self, cluster: &ClusterName) -> bool {
        self.clusters
            .get(cluster)
            .is_some_and(|settings| settings.mode == EncryptionMode::On)
    }

    /// The largest packet of a pod that fits into WireGuard to a node. `None` unless that [is required](Self::is_required).
    pub fn mtu(&self, node: &MeshNode) -> Option<u16> {
        let link = if node.name.cluster == self.own {
            self.link_mtu
        } else {
            self.link_mtu.min(INTERNET_MTU)
        };
        let tunnel = if node.underlay.is_ipv4() { 50 } else { 70 };
        let mtu = || u16::try_from(wireguard_mtu(link) - tunnel).unwrap_or(u16::MAX);
        self.is_required(&node.name.cluster).then(mtu)
    }

    /// The pod CIDRs that get no plain packets.
    pub(crate) fn guarded(&self) -> impl Iterator<Item = CidrKey> {
        self.guarded.keys().copied()
    }

    /// Those that no cluster has any more.
    pub(crate) fn former(&self) -> impl Iterator<Item = CidrKey> {
        self.guarded
            .iter()
            .filter_map(|(key, until)| until.map(|_| *key))
    }

    pub(crate) fn next_expiry(&self) -> Option<i64> {
        self.guarded.values().flatten().min().copied()
    }

    /// Follows the modes. `is_needed`: whether plain packets have to reach a CIDR. `has_node`: whether a node uses a part of it.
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
