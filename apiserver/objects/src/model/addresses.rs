//! The address ranges of clusters, and checks that they do not overlap.

use std::collections::BTreeSet;

pub use landbridge_kvstore_peers::addresses::{
    comma_separated, is_host_address_range, is_host_range, overlap,
};
use landbridge_kvstore_schema::{
    AddressType, Addresses, IpPrefix, Ipv4Prefix, Ipv6Prefix, Node, NodeAddress, NodePortRange,
};

use crate::model::Objects;
use crate::model::load_balancer_pool::LoadBalancerPool;

/// Restricts the addresses that services may use in `externalIPs`, a field that anyone who can
/// create a service can set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalIps {
    pub is_enabled: bool,
    /// The CIDRs from which services may take external IPs. An empty list allows all addresses.
    pub cidrs: Vec<IpPrefix>,
    /// The addresses at which this apiserver reaches the Kubernetes API. If a service took over such
    /// an address, the apiserver would never learn that the service was deleted.
    pub kubernetes_api: BTreeSet<std::net::SocketAddr>,
    /// Whether external clients reach all services at their cluster IPs.
    pub includes_cluster_ips: bool,
}

/// CIDRs from which this cluster assigns addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterCidrs {
    /// The pod ranges. Node pod CIDRs come from the first IPv4 range, or from the first IPv6 range in
    /// an IPv6-only cluster.
    pub pods: Vec<IpPrefix>,
    /// The IPv4 service CIDR. If it is `None`, services get no IPv4 address.
    pub services: Option<Ipv4Prefix>,
    /// The IPv6 service CIDR. If it is `None`, services get no IPv6 address.
    pub services6: Option<Ipv6Prefix>,
    pub load_balancers: LoadBalancerPool,
    pub node_ports: NodePortRange,
    pub ipam: Ipam,
}

/// Where the pod CIDR of a node comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Ipam {
    /// Use the node's spec.podCIDRs, or allocate from --pod-cidr if it has none
    #[default]
    Kubernetes,
    /// Always allocate from --pod-cidr, on Kubernetes
    ClusterPool,
    /// Like cluster-pool, while the previous CNI still uses spec.podCIDRs
    Migration,
    /// Nodes have no pod CIDR. Another CNI assigns pod IPs from --pod-cidr
    Chained,
}

impl ClusterCidrs {
    /// Returns the cluster's IPv4 and IPv6 service CIDRs.
    pub fn service_cidrs(&self) -> impl Iterator<Item = IpPrefix> {
        self.services
            .map(IpPrefix::V4)
            .into_iter()
            .chain(self.services6.map(IpPrefix::V6))
    }
}

/// Returns this cluster's pod CIDRs, service CIDRs and node IPs. Node pod CIDRs outside the
/// configured ranges are included.
pub fn local_addresses<'a>(
    cidrs: &ClusterCidrs,
    objects: Option<&Objects>,
    nodes: impl IntoIterator<Item = &'a Node>,
) -> Addresses {
    let is_underlay =
        |address: &&NodeAddress| address.address_type != AddressType::CiliumInternalIp;
    let mut addresses = Addresses {
        pod_cidrs: cidrs.pods.clone(),
        service_cidrs: service_cidrs(cidrs, objects),
        nodes: BTreeSet::new(),
    };

    for node in nodes {
        addresses.nodes.extend(
            node.addresses
                .iter()
                .filter(is_underlay)
                .map(|address| address.ip),
        );

        let extra_cidrs = node
            .pod_cidrs()
            .filter(|cidr| !cidrs.pods.iter().any(|pods| pods.covers(cidr)));
        addresses.pod_cidrs.extend(extra_cidrs);
    }
    addresses
}

/// Returns the service CIDRs of this cluster. `ServiceCIDR` objects take precedence over the
/// configured CIDRs.
pub fn service_cidrs(cidrs: &ClusterCidrs, objects: Option<&Objects>) -> Vec<IpPrefix> {
    let declared_cidrs = objects
        .into_iter()
        .flat_map(|objects| objects.service_cidrs.values());
    let declared_cidrs: Vec<_> = declared_cidrs
        .flat_map(|service_cidr| &service_cidr.cidrs)
        .copied()
        .collect();
    if declared_cidrs.is_empty() {
        cidrs.service_cidrs().collect()
    } else {
        declared_cidrs
    }
}

/// The host of `https://<host>:<port>`, without the brackets of an IPv6 address.
pub fn url_host(url: &str) -> Option<&str> {
    let (host, port) = url.strip_prefix("https://")?.rsplit_once(':')?;
    port.parse::<u16>().ok().filter(|port| *port != 0)?;
    let is_ipv6 = host.starts_with('[') && host.ends_with(']');
    let host = if is_ipv6 {
        &host[1..host.len() - 1]
    } else {
        host
    };

    let is_valid =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-') || (is_ipv6 && c == ':');
    (!host.is_empty() && host.chars().all(is_valid)).then_some(host)
}

/// The port of a URL that [`url_host`] accepts.
pub fn url_port(url: &str) -> Option<u16> {
    url.rsplit_once(':')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, internal_ip: &str, pod_cidr: &str) -> Node {
        Node {
            addresses: vec![NodeAddress {
                address_type: AddressType::InternalIp,
                ip: internal_ip.parse().unwrap(),
            }],
            ipv4_pod_cidrs: vec![pod_cidr.parse().unwrap()],
            ..Node::new(name.parse().unwrap())
        }
    }

    #[test]
    fn a_cidr_that_a_node_declares_outside_of_the_pod_cidr_belongs_to_the_cluster() {
        let cidrs = ClusterCidrs {
            pods: vec!["10.1.0.0/16".parse().unwrap()],
            ..ClusterCidrs::default()
        };
        let nodes = [
            node("n1", "172.30.1.1", "10.1.1.0/24"),
            node("n2", "172.30.1.2", "10.9.1.0/24"),
        ];
        let local = local_addresses(&cidrs, None, &nodes);
        assert_eq!(
            comma_separated(&local.pod_cidrs),
            "10.1.0.0/16, 10.9.1.0/24"
        );
        assert!(
            local
                .find_overlap(&"10.9.0.0/16".parse().unwrap())
                .is_some(),
            "no peer may use it"
        );
        assert_eq!(comma_separated(&local.nodes), "172.30.1.1, 172.30.1.2");
    }
}
