//! Addresses of clusters, and checks that no two clusters share one.

mod by_cluster;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::LazyLock;

use landbridge_kvstore_schema::{
    AddressRange, AddressType, IpPrefix, Ipv4Prefix, Ipv6Prefix, Node, NodeAddress, NodePortRange, Peer,
};

pub use self::by_cluster::AddressesByCluster;
use crate::objects::Objects;
use crate::objects::load_balancer_pool::LoadBalancerPool;

/// Which addresses in `externalIPs` services get. Anyone who may create a service can write them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalIps {
    pub is_enabled: bool,
    /// Empty allows all addresses.
    pub cidrs: Vec<IpPrefix>,
    /// Where this apiserver reaches the Kubernetes API. Without it, it would never hear that such a service is gone.
    pub kubernetes_api: BTreeSet<std::net::SocketAddr>,
}

/// CIDRs from which this cluster assigns addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterCidrs {
    /// Nodes get parts of the first IPv4 range, or of the first IPv6 range without one.
    pub pods: Vec<IpPrefix>,
    /// Without it, services have no IPv4 address.
    pub services: Option<Ipv4Prefix>,
    /// Without it, services have no IPv6 address.
    pub services6: Option<Ipv6Prefix>,
    pub load_balancers: LoadBalancerPool,
    pub node_ports: NodePortRange,
    pub ipam: Ipam,
}

/// Where the pod CIDR of a node comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Ipam {
    /// Its spec.podCIDRs, or --pod-cidr if it has none
    #[default]
    Kubernetes,
    /// Always --pod-cidr, on Kubernetes
    ClusterPool,
    /// Likewise, while a former CNI still uses spec.podCIDRs
    Migration,
    /// Nodes have none: another CNI assigns the addresses of pods, from --pod-cidr
    Chained,
}

impl ClusterCidrs {
    /// The service CIDRs of both families.
    pub fn service_cidrs(&self) -> impl Iterator<Item = IpPrefix> {
        self.services.map(IpPrefix::V4).into_iter().chain(self.services6.map(IpPrefix::V6))
    }
}

/// Addresses of one cluster that no other cluster may use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    pub pod_cidrs: Vec<IpPrefix>,
    /// Valid inside of the cluster only, so that two clusters may have the same.
    pub service_cidrs: Vec<IpPrefix>,
    /// Underlay addresses of its nodes.
    pub nodes: BTreeSet<IpAddr>,
}

impl Addresses {
    /// CIDRs of a peer. Its nodes are in [`NodeOwners`](crate::peers::node_owners::NodeOwners).
    pub fn of_peer(peer: &Peer) -> Self {
        Self { pod_cidrs: peer.pod_cidrs.clone(), ..Self::default() }
    }

    /// Addresses of this cluster. Includes CIDRs that its nodes declare outside of the configured ones.
    pub fn of_local_cluster<'a>(
        cidrs: &ClusterCidrs,
        objects: Option<&Objects>,
        nodes: impl IntoIterator<Item = &'a Node>,
    ) -> Self {
        let is_underlay = |address: &&NodeAddress| address.address_type != AddressType::CiliumInternalIp;
        let mut local = Self {
            pod_cidrs: cidrs.pods.clone(),
            service_cidrs: service_cidrs(cidrs, objects),
            nodes: BTreeSet::new(),
        };
        for node in nodes {
            local.nodes.extend(node.addresses.iter().filter(is_underlay).map(|address| address.ip));
            let outside = node.pod_cidrs().filter(|cidr| !cidrs.pods.iter().any(|pods| contains(pods, cidr)));
            local.pod_cidrs.extend(outside);
        }
        local
    }

    /// Returns the first CIDR or node address of this cluster that overlaps `range`.
    pub fn find_overlap(&self, range: &IpPrefix) -> Option<IpPrefix> {
        self.overlaps(range).next()
    }

    fn overlaps(&self, range: &IpPrefix) -> impl Iterator<Item = IpPrefix> {
        let cidrs = self.pod_cidrs.iter().chain(&self.service_cidrs).filter(|used| overlap(used, range));
        let nodes = self.nodes.range(range.network()..).take_while(|node| range.contains(**node));
        cidrs.copied().chain(nodes.copied().map(IpPrefix::host))
    }
}

/// Returns the service CIDRs of this cluster: those of the Kubernetes control plane, if `objects` have any.
pub fn service_cidrs(cidrs: &ClusterCidrs, objects: Option<&Objects>) -> Vec<IpPrefix> {
    let declared = objects.into_iter().flat_map(|objects| objects.service_cidrs.values());
    let declared: Vec<_> = declared.flat_map(|declared| &declared.cidrs).copied().collect();
    if declared.is_empty() { cidrs.service_cidrs().collect() } else { declared }
}

/// Whether two ranges have an address in common.
pub fn overlap(one: &IpPrefix, other: &IpPrefix) -> bool {
    one.contains(other.network()) || other.contains(one.network())
}

/// Whether all addresses of `inner` are in `outer`.
pub fn contains(outer: &IpPrefix, inner: &IpPrefix) -> bool {
    outer.len() <= inner.len() && outer.contains(inner.network())
}

/// Ranges that hold no host addresses (RFC 6890), and IPv4 embedded in IPv6.
static SPECIAL_RANGES: LazyLock<Vec<IpPrefix>> = LazyLock::new(|| {
    let v4 = ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "240.0.0.0/4"];
    let v6 = ["::/96", "fe80::/10", "ff00::/8"];
    v4.iter().chain(&v6).map(|text| text.parse().expect("these are ranges")).collect()
});

/// Whether hosts can have every address of `range`, as [`is_host_range`] says.
pub fn is_host_address_range(range: &AddressRange) -> bool {
    !SPECIAL_RANGES.iter().any(|special| range.overlaps(special))
}

/// Whether hosts can have every address of `range`.
///
/// `false` if it contains loopback, link-local, multicast, unspecified or broadcast addresses.
pub fn is_host_range(range: &IpPrefix) -> bool {
    !SPECIAL_RANGES.iter().any(|special| overlap(special, range))
}

/// The host of `https://<host>:<port>`, without the brackets of an IPv6 address.
pub(crate) fn url_host(url: &str) -> Option<&str> {
    let (host, port) = url.strip_prefix("https://")?.rsplit_once(':')?;
    port.parse::<u16>().ok().filter(|port| *port != 0)?;
    let is_ipv6 = host.starts_with('[') && host.ends_with(']');
    let host = if is_ipv6 { &host[1..host.len() - 1] } else { host };
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-') || (is_ipv6 && c == ':');
    (!host.is_empty() && host.chars().all(is_valid)).then_some(host)
}

/// The port of a URL that [`url_host`] accepts.
pub(crate) fn url_port(url: &str) -> Option<u16> {
    url.rsplit_once(':')?.1.parse().ok()
}

/// Joins items with commas.
pub(crate) fn comma_separated<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::admission::tests::node;

    #[test]
    fn a_cidr_that_a_node_declares_outside_of_the_pod_cidr_belongs_to_the_cluster() {
        let cidrs = ClusterCidrs { pods: vec!["10.1.0.0/16".parse().unwrap()], ..ClusterCidrs::default() };
        let nodes = [node("n1", "172.30.1.1", "10.1.1.0/24"), node("n2", "172.30.1.2", "10.9.1.0/24")];
        let local = Addresses::of_local_cluster(&cidrs, None, &nodes);
        assert_eq!(comma_separated(&local.pod_cidrs), "10.1.0.0/16, 10.9.1.0/24");
        assert!(local.find_overlap(&"10.9.0.0/16".parse().unwrap()).is_some(), "no peer may use it");
        assert_eq!(comma_separated(&local.nodes), "172.30.1.1, 172.30.1.2");
    }
}
