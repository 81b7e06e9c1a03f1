//! Builds the ipcache: security identity and node of every address.
//!
//! ```text
//! precedence: pods of this node, nodes, other addresses of this node, IP records of this cluster,
//!             IP records of cluster a, of cluster b, …
//! ```
//!
//! - The record of a pod names its node. If that node is unknown, the pod belongs to the node whose pod CIDR
//!   has its address. Without such a node, the pod has no entry yet, because an entry without a node would
//!   bypass the tunnel.
//! - A pod of this node has an entry only while its interface exists, whatever its record says. Otherwise
//!   another sender could use the address, and get the identity of the pod. For the pods of another CNI, the record counts.
//! - The pod CIDRs of other nodes have an entry with the identity "unknown pod of this cluster", for pods
//!   whose records have not arrived yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::{Address, CidrKey, Endpoint, IpcacheEntry, NodeNumber, identity};
use landbridge_kvstore_schema::{ClusterName, IpOrPrefix, IpPrefix, NumericIdentity};

use crate::address_ranges::{Range, cidr_key, covers};
use crate::names::NodeRef;
use crate::nodes::address_quotas::Demand;
use crate::nodes::numbers::NodeNumbers;
use crate::nodes::topology::{Claim, Topology};
use crate::records::{IpOwner, MeshNode, Records};
use crate::{LocalNode, Problem};

/// The ipcache entry for each of this node's own addresses.
pub(crate) const HOST: IpcacheEntry = IpcacheEntry {
    identity: identity::HOST,
    node: NodeNumber::NONE,
};

/// Builder for the `IPCACHE` map.
pub(crate) struct Ipcache<'a> {
    local: &'a LocalNode,
    topology: &'a Topology,
    numbers: &'a NodeNumbers,
    /// Whether some pods on this node get their networking from a CNI other than Landbridge.
    has_other_cni: bool,
    pub(crate) addresses: BTreeMap<Address, IpcacheEntry>,
    /// The ipcache entries for the IP records that cover a CIDR instead of a single address.
    pub(crate) cidrs: BTreeMap<CidrKey, IpcacheEntry>,
    /// Whether any cluster publishes a security identity for a whole CIDR instead of a single IP.
    /// Landbridge never does that, but Cilium may.
    pub(crate) has_cidr_records: bool,
    pub(crate) problems: Vec<Problem>,
}

impl<'a> Ipcache<'a> {
    pub(crate) fn new(
        local: &'a LocalNode,
        topology: &'a Topology,
        numbers: &'a NodeNumbers,
        has_other_cni: bool,
    ) -> Self {
        Self {
            local,
            topology,
            numbers,
            has_other_cni,
            addresses: BTreeMap::new(),
            cidrs: BTreeMap::new(),
            has_cidr_records: false,
            problems: Vec::new(),
        }
    }

    /// Adds ipcache entries for the addresses of all nodes, and for the additional addresses of
    /// this node in `local_ips`.
    pub(crate) fn add_nodes(&mut self, local_ips: &BTreeSet<IpAddr>) {
        let node_entries: Vec<_> = self
            .topology
            .nodes()
            .flat_map(|node| self.addresses_of(node))
            .collect();
        for (address, entry) in node_entries
            .into_iter()
            .chain(local_ips.iter().map(|ip| (Address::from(*ip), HOST)))
        {
            self.addresses.entry(address).or_insert(entry);
        }
    }

    /// Returns the ipcache entry for `ip` if it is a node's own address. The result is the same
    /// entry that [`Ipcache::add_nodes`] adds.
    pub(crate) fn entry_of_node(
        &self,
        ip: IpAddr,
        local_ips: &BTreeSet<IpAddr>,
    ) -> Option<IpcacheEntry> {
        let address = Address::from(ip);
        let mut node_entries = self
            .topology
            .node_with(ip)
            .into_iter()
            .flat_map(|node| self.addresses_of(node));
        let node_entry =
            node_entries.find_map(|(other, entry)| (other == address).then_some(entry));
        node_entry.or_else(|| local_ips.contains(&ip.to_canonical()).then_some(HOST))
    }

    /// Returns the ipcache entries for a node's own addresses. The result may list an address
    /// twice, in which case the first entry takes precedence.
    fn addresses_of(
        &self,
        node: &'a MeshNode,
    ) -> impl Iterator<Item = (Address, IpcacheEntry)> + use<'a> {
        let (identity, number) = match self.number_of(node) {
            Some(number) => (identity::REMOTE_NODE, number),
            None => (identity::HOST, NodeNumber::NONE),
        };
        // A node's tunnel endpoint address is reached directly. All its other addresses are reached
        // through the tunnel, because only tunnel packets carry the sender's identity.
        let is_listed = move |ip: &IpAddr| {
            node.has_tunnel_address() || node.internal_ips().any(|other| other == *ip)
        };
        let internal = node.underlay_addresses().filter(is_listed).map(move |ip| {
            if ip == node.underlay {
                (ip, NodeNumber::NONE)
            } else {
                (ip, number)
            }
        });
        let overlay = node.overlay_addresses().map(move |ip| (ip, number));
        internal
            .chain(overlay)
            .map(move |(ip, node)| (Address::from(ip), IpcacheEntry { identity, node }))
    }

    /// Returns the number by which entries refer to a node, or `None` for this node.
    fn number_of(&self, node: &MeshNode) -> Option<NodeNumber> {
        if self.local.is_this_node(&node.name) {
            return None;
        }
        Some(self.numbers.get(&node.name).unwrap_or(NodeNumber::UNUSABLE))
    }

    /// Whether the `entry` for a pod of `cluster` may be left out of a full map, because the pod CIDR
    /// of its node leads to the same node.
    pub(crate) fn is_optional(
        &self,
        cluster: &ClusterName,
        ip: IpAddr,
        entry: IpcacheEntry,
    ) -> bool {
        self.topology.node_with(ip).is_some_and(|node| {
            node.name.cluster == *cluster
                && !node.has(ip)
                && self.number_of(node) == Some(entry.node)
        })
    }

    /// Returns what the IP records of a cluster need of the map. Call this after adding them.
    pub(crate) fn demand_of<'c>(&self, cluster: &'c ClusterName, records: &Records) -> Demand<'c> {
        let single_ips = records.ips().keys().filter(|ip| is_single(**ip));
        let mut addresses: Vec<IpAddr> = single_ips.map(|ip| ip.covered().network()).collect();

        // A record can name an address with or without a prefix length.
        addresses.sort_unstable();
        addresses.dedup();
        addresses.retain(|ip| {
            let entry = self.addresses.get(&Address::from(*ip));
            entry.is_some_and(|entry| self.is_optional(cluster, *ip, *entry))
        });

        Demand {
            cluster,
            record_count: records.ips().len(),
            optional_addresses: addresses,
        }
    }

    /// Adds ipcache entries for the IP records of a cluster. Existing entries take precedence.
    /// Records that claim another cluster's addresses are reported together as one problem.
    pub(crate) fn add_records(&mut self, cluster: &ClusterName, records: &Records) {
        let mut conflicting_ips = Vec::new();
        for (ip, owner) in records.ips() {
            self.has_cidr_records |= !is_single(*ip);
            let entry = match self.entry(cluster, *ip, owner) {
                Ok(Some(entry)) => entry,
                // Leave the address out until the node that hosts it is known, because an ipcache
                // entry without a node would make packets bypass the tunnel.
                Ok(None) => continue,
                Err(()) => {
                    conflicting_ips.push(ip);
                    continue;
                }
            };

            let existing = if is_single(*ip) {
                *self
                    .addresses
                    .entry(Address::from(ip.covered().network()))
                    .or_insert(entry)
            } else {
                *self.cidrs.entry(cidr_key(ip.covered())).or_insert(entry)
            };

            // Each cluster allocates security identities from its own range. If the address already
            // has an identity from outside the range of `cluster`, another cluster claimed it
            // first.
            let belongs_to_other_cluster = existing.identity >= identity::FIRST_ALLOCATED
                && records.id().is_some_and(|id| {
                    !id.identities()
                        .contains(&NumericIdentity(existing.identity))
                });
            if belongs_to_other_cluster {
                conflicting_ips.push(ip);
            }
        }

        if let Some(example) = conflicting_ips.first() {
            self.problems.push(Problem::AddressClaims {
                cluster: cluster.clone(),
                addresses: conflicting_ips.len(),
                example: example.to_string(),
            });
        }
    }

    /// Returns the ipcache entry for an address or CIDR that `cluster` publishes, or `None` while
    /// the node that hosts it is unknown.
    ///
    /// # Errors
    /// The address belongs to another cluster.
    pub(crate) fn entry(
        &self,
        cluster: &ClusterName,
        ip: IpOrPrefix,
        owner: &IpOwner,
    ) -> Result<Option<IpcacheEntry>, ()> {
        let node_by_range = match self.topology.claim(cluster, Range::prefix(ip.covered())) {
            Claim::Foreign(_) => return Err(()),
            // A single address is assumed to be on the node whose address range contains it. That
            // is not assumed for a CIDR, which may span several nodes.
            Claim::Own(node) => is_single(ip).then_some(node),
            Claim::Free => None,
        };
        let node_by_host = owner
            .host
            .and_then(|host| self.topology.node_at(cluster, host));

        let node = match (node_by_host.or(node_by_range), owner.host) {
            // A local pod outside Landbridge's pod CIDRs is managed by another CNI on this node,
            // and is reached without a tunnel.
            (Some(node), _)
                if self.has_other_cni
                    && node_by_range.is_none()
                    && self.local.is_this_node(&node.name) =>
            {
                Some(NodeNumber::NONE)
            }
            // This yields no entry for local pods, because the local node has no index in the
            // `NODES` map. Their ipcache entries have already been added.
            (Some(node), _) => self.number_of(node),
            // If the IP record names no node, use no tunnel and let the underlay network route it.
            (None, None) => Some(NodeNumber::NONE),
            (None, Some(_)) => None,
        };
        Ok(node.map(|node| IpcacheEntry {
            identity: owner.identity.0,
            node,
        }))
    }
}

/// Returns the ipcache entry for a pod on this node.
pub(crate) const fn local_entry(endpoint: &Endpoint) -> IpcacheEntry {
    IpcacheEntry {
        identity: endpoint.identity,
        node: NodeNumber::NONE,
    }
}

/// Returns the ipcache entries for the pod CIDRs of another node.
pub(crate) fn pod_cidrs(
    number: NodeNumber,
    node: &MeshNode,
) -> impl Iterator<Item = (CidrKey, IpcacheEntry)> {
    let (unknown_pod, _) = node.cluster_id.identities().into_inner();
    let entry = IpcacheEntry {
        identity: unknown_pod.0,
        node: number,
    };
    node.pod_cidrs().map(move |cidr| (cidr_key(cidr), entry))
}

/// The ipcache entry for addresses that are reserved for services.
pub(crate) const UNUSED: IpcacheEntry = IpcacheEntry {
    identity: identity::UNKNOWN,
    node: NodeNumber::NONE,
};

/// Adds ipcache entries that mark the service CIDRs as reserved. Any CIDR that a network policy
/// names within a service CIDR is marked as reserved too.
pub(crate) fn add_service_cidrs(
    cidrs: &mut BTreeMap<CidrKey, IpcacheEntry>,
    services: &[IpPrefix],
) {
    for service_cidr in services.iter().map(|cidr| cidr_key(*cidr)) {
        for (cidr, entry) in &mut *cidrs {
            let is_policy_cidr = entry.identity >= identity::FIRST_LOCAL;
            if is_policy_cidr && covers(service_cidr, *cidr) {
                *entry = UNUSED;
            }
        }
        cidrs.insert(service_cidr, UNUSED);
    }
}

/// Whether `ip` is a single address, written either as an address or as a host prefix.
pub(crate) fn is_single(ip: IpOrPrefix) -> bool {
    ip.covered() == IpPrefix::host(ip.covered().network())
}

/// Finds the node of an address: the host in its record, or the node whose addresses or pod CIDRs include it.
///
/// # Errors
/// The address does not belong to `cluster`.
pub(crate) fn node_of<'a>(
    topology: &'a Topology,
    cluster: &ClusterName,
    records: &Records,
    ip: IpAddr,
) -> Result<Option<&'a NodeRef>, ()> {
    let node_by_range = match topology.claim(cluster, Range::address(ip)) {
        Claim::Foreign(_) => return Err(()),
        Claim::Own(node) => Some(node),
        Claim::Free => None,
    };
    let host = records
        .ips()
        .get(&IpOrPrefix::address(ip))
        .and_then(|owner| owner.host);
    let node_by_host = host.and_then(|host| topology.node_at(cluster, host));
    Ok(node_by_host.or(node_by_range).map(|node| &node.name))
}
