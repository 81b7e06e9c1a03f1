//! A node of the mesh, in the compact form in which an agent keeps its store record.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use landbridge_kvstore_schema::{
    AddressType, ClusterId, ClusterName, IpOrPrefix, IpPrefix, Layout, Node, NodeAddress, NodeKeys,
    ObjectName, Origin,
};

use crate::address_ranges::Range;
use crate::names::NodeRef;
use crate::node_table::Named;

/// The offset of a node's router address in its pod CIDR.
const ROUTER_OFFSET: u128 = 1;
/// The offset of a node's health address in its pod CIDR.
const HEALTH_OFFSET: u128 = 2;

/// A node of any cluster in the mesh, with the addresses and keys needed to reach it and its pods.
///
/// Every agent keeps one for each node of the mesh, so the type is compact, and the parts of the
/// agent share one copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshNode {
    pub name: NodeRef,
    pub cluster_id: ClusterId,
    /// The node's main address, or its alias: its first internal IPv4 address, else an internal IPv6
    /// address, else an external one. If this node has no IPv4 address, internal IPv6 addresses come
    /// first.
    pub node_ip: IpAddr,
    /// Where tunnels to the node end. This is `node_ip`, unless the node's cluster is reached at
    /// [tunnel addresses](landbridge_kvstore_schema::tunnel_address).
    pub underlay: IpAddr,
    addresses: Box<[TaggedAddress]>,
    /// Whether the node appears to run Cilium, which allocates arbitrary router and health
    /// addresses. Landbridge uses fixed offsets in the pod CIDR.
    pub is_cilium: bool,
    /// The node's public WireGuard keys.
    pub keys: Option<NodeKeys>,
    /// The WireGuard endpoints from the node's record. See [`Node::wireguard_endpoints`].
    pub endpoints: Box<[SocketAddr]>,
    /// Whether the node's cluster has made it a border node.
    pub is_border: bool,
    /// Whether the node is cordoned or shutting down.
    pub is_leaving: bool,
}

/// An address or a pod CIDR of a node, with its purpose. All share one list, because most nodes have
/// only one internal IP and one pod CIDR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaggedAddress {
    Internal(IpAddr),
    PodCidr(IpPrefix),
    /// A router address of a Cilium node. Other nodes have theirs at [`ROUTER_OFFSET`].
    CiliumRouter(IpAddr),
    /// An address at which the node is probed instead of the address at [`HEALTH_OFFSET`].
    Health(IpAddr),
}

impl Named for MeshNode {
    fn name(&self) -> &NodeRef {
        &self.name
    }
}

impl MeshNode {
    /// Builds a node from its store record. Returns `None` if the node has no usable address.
    pub fn new(cluster: &ClusterName, cluster_id: ClusterId, node: &Node) -> Option<Self> {
        let ips_of_type = |address_type: AddressType| {
            node.addresses
                .iter()
                .filter(move |address| address.address_type == address_type)
                .map(|address| address.ip)
                .filter(|ip| is_unicast(*ip))
        };
        let internal: Vec<_> = ips_of_type(AddressType::InternalIp).collect();
        let node_ip = internal
            .iter()
            .find(|ip| ip.is_ipv4())
            .or(internal.first())
            .copied()
            .or_else(|| ips_of_type(AddressType::ExternalIp).next())?;
        let pod_cidrs: Vec<_> = node.pod_cidrs().collect();

        let declared_routers: Vec<_> = ips_of_type(AddressType::CiliumInternalIp).collect();
        let routers = addresses_in_pod_cidrs(&pod_cidrs, &declared_routers, ROUTER_OFFSET);
        let health =
            (node.ipv4_health.map(IpAddr::V4).into_iter()).chain(node.ipv6_health.map(IpAddr::V6));
        let mut health: Vec<_> = health.collect();
        let health_in_pod_cidrs = addresses_in_pod_cidrs(&pod_cidrs, &health, HEALTH_OFFSET);

        // Landbridge puts the router and health addresses at fixed offsets in the pod CIDR, so a
        // node that declares other addresses is assumed to run Cilium.
        let fixed_addresses = |offset| addresses_in_pod_cidrs(&pod_cidrs, &[], offset);
        let is_cilium = routers != fixed_addresses(ROUTER_OFFSET)
            || health_in_pod_cidrs != fixed_addresses(HEALTH_OFFSET);

        let mut addresses = Vec::new();
        addresses.extend(internal.iter().copied().map(TaggedAddress::Internal));
        addresses.extend(pod_cidrs.iter().copied().map(TaggedAddress::PodCidr));
        if pod_cidrs.is_empty() {
            // A node without pod CIDRs uses another CNI, so probe it at an internal node IP.
            health.retain(|ip| internal.contains(ip));
            addresses.extend(health.into_iter().map(TaggedAddress::Health));
        } else if is_cilium {
            // Cilium's health endpoint stops with its agent, although pods keep running. Probe the
            // router address instead, where the kernel answers.
            addresses.extend(routers.iter().copied().map(TaggedAddress::CiliumRouter));
            addresses.extend(routers.into_iter().map(TaggedAddress::Health));
        }

        Some(Self {
            name: NodeRef {
                cluster: cluster.clone(),
                node: node.name.clone(),
            },
            cluster_id,
            node_ip,
            underlay: node_ip,
            addresses: addresses[..].into(),
            is_cilium,
            keys: node.wireguard_keys(),
            endpoints: node.wireguard_endpoints().collect(),
            is_border: node.is_border(),
            is_leaving: node.is_leaving(),
        })
    }

    /// Returns the node's addresses of the Kubernetes type `InternalIP`.
    pub fn internal_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().filter_map(|address| match address {
            TaggedAddress::Internal(ip) => Some(*ip),
            _ => None,
        })
    }

    pub fn pod_cidrs(&self) -> impl Iterator<Item = IpPrefix> {
        self.addresses.iter().filter_map(|address| match address {
            TaggedAddress::PodCidr(cidr) => Some(*cidr),
            _ => None,
        })
    }

    /// Returns the gateway addresses of the node's pods, one for each IP family with a pod CIDR.
    /// IPv4 comes first.
    pub fn routers(&self) -> impl Iterator<Item = IpAddr> {
        let declared = self.addresses.iter().filter_map(|address| match address {
            TaggedAddress::CiliumRouter(ip) => Some(*ip),
            _ => None,
        });
        declared.chain(self.fixed_addresses(ROUTER_OFFSET))
    }

    /// Returns the addresses that answer health probes, one for each IP family with a pod CIDR. IPv4
    /// comes first. Without any pod CIDR, these are internal addresses.
    pub fn health_ips(&self) -> impl Iterator<Item = IpAddr> {
        let declared = self.addresses.iter().filter_map(|address| match address {
            TaggedAddress::Health(ip) => Some(*ip),
            _ => None,
        });
        declared.chain(self.fixed_addresses(HEALTH_OFFSET))
    }

    /// Returns the address at `offset` in the first pod CIDR of each IP family, IPv4 first. A Cilium
    /// node has no such addresses.
    fn fixed_addresses(&self, offset: u128) -> impl Iterator<Item = IpAddr> {
        [true, false].into_iter().filter_map(move |is_ipv4| {
            if self.is_cilium {
                return None;
            }

            let has_family = |cidr: &IpPrefix| cidr.network().is_ipv4() == is_ipv4;
            Range::prefix(self.pod_cidrs().find(has_family)?).nth(offset)
        })
    }

    /// Returns a store record from which [`MeshNode::new`] builds this node again.
    pub(crate) fn record(&self) -> Node {
        let mut record = Node::new(self.name.node.clone());
        let mut add_address = |address_type, ip| {
            record.addresses.push(NodeAddress { address_type, ip });
        };

        for ip in self.internal_ips() {
            add_address(AddressType::InternalIp, ip);
        }
        if self.internal_ips().next().is_none() {
            add_address(AddressType::ExternalIp, self.node_ip);
        }
        for ip in self.routers() {
            add_address(AddressType::CiliumInternalIp, ip);
        }

        for cidr in self.pod_cidrs() {
            match cidr {
                IpPrefix::V4(cidr) => record.ipv4_pod_cidrs.push(cidr),
                IpPrefix::V6(cidr) => record.ipv6_pod_cidrs.push(cidr),
            }
        }
        for ip in self.health_ips() {
            match ip {
                IpAddr::V4(ip) => record.ipv4_health = Some(ip),
                IpAddr::V6(ip) => record.ipv6_health = Some(ip),
            }
        }

        if let Some(keys) = self.keys {
            record.set_wireguard_keys(keys);
        }
        record.set_wireguard_endpoints(&self.endpoints);
        if self.is_border {
            record.mark_as_border();
        }
        if self.is_leaving {
            record.mark_as_leaving();
        }
        record
    }

    /// Returns the node's own addresses in the pod network: its router and health addresses.
    pub(crate) fn overlay_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let health_ips = (!self.is_cilium).then(|| self.health_ips());
        self.routers().chain(health_ips.into_iter().flatten())
    }

    /// Returns each router address of the node, paired with the node IP of the same IP family.
    ///
    /// The node sends tunneled packets from the router address, but policies match the node IP.
    pub(crate) fn routers_with_own_address(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        self.routers().map(|router| {
            let node_ip = self
                .internal_ips()
                .find(|node_ip| node_ip.is_ipv4() == router.is_ipv4());
            (router, node_ip.unwrap_or(self.node_ip))
        })
    }

    /// Whether tunnels to the node end at its [tunnel address](landbridge_kvstore_schema::tunnel_address). Its node IPs are
    /// then aliases, which are only reachable through the tunnel.
    pub(crate) fn has_tunnel_address(&self) -> bool {
        self.underlay != self.node_ip
    }

    /// Returns the node's internal addresses, and its main address if that is an external one.
    pub(crate) fn node_ips(&self) -> impl Iterator<Item = IpAddr> {
        let is_external = self.internal_ips().all(|ip| ip != self.node_ip);
        self.internal_ips()
            .chain(is_external.then_some(self.node_ip))
    }

    /// Returns the node IPs, and the tunnel address if it is in use.
    pub(crate) fn underlay_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let tunnel_address = self.has_tunnel_address().then_some(self.underlay);
        self.node_ips().chain(tunnel_address)
    }

    /// Returns the destinations for which other nodes need a route into the tunnel: the pod CIDRs,
    /// and the node IPs if they are aliases.
    pub fn tunneled_prefixes(&self) -> Vec<IpPrefix> {
        let mut prefixes: Vec<_> = self.pod_cidrs().collect();
        if self.has_tunnel_address() {
            prefixes.extend(self.node_ips().map(IpPrefix::host));
        }
        prefixes
    }

    /// Returns the pod CIDRs and underlay addresses that the node [claims](Self::claims), as
    /// address ranges.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range> {
        self.claims().map(|claim| Range::prefix(claim.covered()))
    }

    /// Whether the address belongs to the node itself, not to one of its pods.
    pub(crate) fn has(&self, ip: IpAddr) -> bool {
        self.overlay_addresses()
            .chain(self.underlay_addresses())
            .any(|node_ip| node_ip == ip)
    }

    /// Returns the addresses that the node claims as its own: its pod CIDRs and its node IPs.
    pub(crate) fn claims(&self) -> impl Iterator<Item = IpOrPrefix> {
        let cidrs = self.pod_cidrs().map(IpOrPrefix::prefix);
        cidrs.chain(self.underlay_addresses().map(IpOrPrefix::address))
    }
}

/// Returns a node's router or health address for each IP family that has a pod CIDR, IPv4 first.
///
/// An address that the node has `declared` is accepted only if it lies in the node's pod CIDRs.
/// Otherwise, the address at `offset` in the first pod CIDR is used (DESIGN, node addresses).
fn addresses_in_pod_cidrs(
    pod_cidrs: &[IpPrefix],
    declared: &[IpAddr],
    offset: u128,
) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for is_ipv4 in [true, false] {
        let cidrs = || {
            pod_cidrs
                .iter()
                .filter(move |cidr| cidr.network().is_ipv4() == is_ipv4)
        };
        let declared_address = declared
            .iter()
            .copied()
            .find(|ip| cidrs().any(|cidr| cidr.contains(*ip)));
        addresses.extend(declared_address.or_else(|| Range::prefix(*cidrs().next()?).nth(offset)));
    }
    addresses
}

/// Whether `ip` is a routable unicast address, unlike a loopback, link-local or multicast address.
pub(crate) fn is_unicast(ip: IpAddr) -> bool {
    let is_special = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast())
}

/// What an agent keeps of the store record of a node.
#[derive(Clone, Debug)]
pub(crate) struct NodeRecord {
    node: Option<Arc<MeshNode>>,
    /// The whole record with its labels, which is kept only for the nodes of this cluster.
    original: Option<Box<Node>>,
}

impl NodeRecord {
    pub(crate) fn new(origin: &Origin, record: Node) -> Self {
        let node = MeshNode::new(&origin.keyspace.cluster, origin.cluster_id, &record);
        let is_of_peer = origin.keyspace.layout == Layout::Cache;

        Self {
            node: node.map(Arc::new),
            original: (!is_of_peer).then(|| Box::new(record)),
        }
    }

    /// Takes over the node of the `previous` version of the record if the node is unchanged. Other
    /// parts of the agent still point to that node, so a new copy would double its memory.
    pub(crate) fn reuse_node(&mut self, previous: Self) {
        if self.node == previous.node {
            self.node = previous.node;
        }
    }

    /// Returns the node, or `None` if it has no usable address.
    pub(crate) const fn node(&self) -> Option<&Arc<MeshNode>> {
        self.node.as_ref()
    }

    /// Returns the whole record, or `None` for the node of a peer.
    pub(crate) fn original(&self) -> Option<&Node> {
        self.original.as_deref()
    }

    /// Returns a store record that has the same meaning for an agent as the original.
    pub(crate) fn into_record(self, name: ObjectName) -> Node {
        match (self.original, self.node) {
            (Some(original), _) => *original,
            (None, Some(node)) => node.record(),
            (None, None) => Node::new(name),
        }
    }
}
