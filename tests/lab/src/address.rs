//! The addresses of all hosts. They follow from the numbers of clusters, nodes and pods.
//!
//! | host | IPv4 | IPv6 |
//! |---|---|---|
//! | node n of cluster c | `172.30.c.n/24` | `fd30:c::n/64` |
//! | router, in the network of cluster c | `172.30.c.254` | `fd30:c::fe` |
//! | load balancers of cluster c | `172.30.c.200` to `172.30.c.239` | `fd30:c::c8` to `fd30:c::ef` |
//! | `PodCIDR` of that node, pod range r of the cluster | `10.r.n.0/24` | `fd10:r:n::/64` |
//! | its router address, health address | first, second of the `PodCIDR` | the same |
//! | pod p of that node | `10.r.n.(9+p)` | `fd10:r:n::(9+p)` |
//! | public address of that node, if its cluster is behind NAT | `198.18.c.n` | |
//!
//! Behind NAT, several clusters can have the node subnet of one number.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::spec::ClusterSpec;

/// Host number of the router in each cluster's underlay.
const ROUTER: u8 = 254;
/// Host numbers of load balancers in each cluster's underlay.
const FIRST_LOAD_BALANCER: u8 = 200;
const LAST_LOAD_BALANCER: u8 = 239;
/// Pod 1 has host number 10. Lower numbers belong to the node, such as its router and health addresses.
const FIRST_POD_MINUS_ONE: u8 = 9;

/// An IP prefix, such as `10.1.1.0/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix {
    pub address: IpAddr,
    /// In bits: 0 to 32 for IPv4, 0 to 128 for IPv6.
    pub len: u8,
}

impl Prefix {
    pub(crate) const DEFAULT_V4: Self = Self::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
    pub(crate) const DEFAULT_V6: Self = Self::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

    pub(crate) const fn new(address: IpAddr, len: u8) -> Self {
        Self { address, len }
    }

    /// The prefix that contains only this address.
    pub(crate) const fn host(address: IpAddr) -> Self {
        Self::new(address, if address.is_ipv4() { 32 } else { 128 })
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.len)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterAddresses {
    number: u8,
    pod_cidr_number: u8,
    subnet_behind_nat: Option<u8>,
}

impl ClusterAddresses {
    pub(crate) fn of(cluster: &ClusterSpec) -> Self {
        Self {
            number: cluster.number,
            pod_cidr_number: cluster.pod_cidr_number,
            subnet_behind_nat: cluster.subnet_behind_nat,
        }
    }

    /// The IPv4 subnet in which the router and other clusters see the nodes of this cluster.
    pub fn outside_subnet(self) -> Prefix {
        let network = self.node(0);
        Prefix::new(network.public().unwrap_or(network.underlay()[0]), 24)
    }

    /// The addresses of node `number` of this cluster.
    pub fn node(self, number: u8) -> NodeAddresses {
        NodeAddresses {
            cluster: self,
            number,
        }
    }

    /// The pod CIDRs of the cluster, IPv4 first. A real Kubernetes assigns a part of them to each node.
    pub(crate) fn pod_cidrs(self) -> [Prefix; 2] {
        let [v4, v6] = self.node(0).overlay(0);
        // Kubernetes refuses IPv6 ranges for more than 65,536 nodes.
        [Prefix::new(v4, 16), Prefix::new(v6, 48)]
    }

    /// The router's addresses in the network of this cluster, IPv4 first.
    pub fn router(self) -> [IpAddr; 2] {
        self.underlay(ROUTER)
    }

    /// Addresses for load balancers in the network of this cluster, as the apiserver reads them.
    pub(crate) fn load_balancer_pool(self) -> String {
        let [first, last] =
            [FIRST_LOAD_BALANCER, LAST_LOAD_BALANCER].map(|host| self.underlay(host));
        format!("{}-{},{}-{}", first[0], last[0], first[1], last[1])
    }

    /// An underlay address with the prefix length of the network of nodes and router.
    pub(crate) fn in_underlay(address: IpAddr) -> Prefix {
        Prefix::new(address, if address.is_ipv4() { 24 } else { 64 })
    }

    fn underlay(self, host: u8) -> [IpAddr; 2] {
        let subnet = self.subnet_behind_nat.unwrap_or(self.number);
        let v4 = Ipv4Addr::new(172, 30, subnet, host);
        let v6 = Ipv6Addr::new(0xfd30, subnet.into(), 0, 0, 0, 0, 0, host.into());
        [v4.into(), v6.into()]
    }
}

/// The addresses of a node and of its pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    cluster: ClusterAddresses,
    number: u8,
}

impl NodeAddresses {
    /// The node's own addresses in the underlay, IPv4 first.
    pub fn underlay(self) -> [IpAddr; 2] {
        self.cluster.underlay(self.number)
    }

    /// The address at which other clusters reach the node, or `None` unless it is behind NAT.
    pub fn public(self) -> Option<IpAddr> {
        let address = Ipv4Addr::new(198, 18, self.cluster.number, self.number);
        self.cluster.subnet_behind_nat.map(|_| address.into())
    }

    /// The pod CIDRs of the node, IPv4 first.
    pub fn pod_cidrs(self) -> [Prefix; 2] {
        let [v4, v6] = self.overlay(0);
        [Prefix::new(v4, 24), Prefix::new(v6, 64)]
    }

    /// The gateways of the pods: the first address of each pod CIDR, IPv4 first.
    pub fn router(self) -> [IpAddr; 2] {
        self.overlay(1)
    }

    /// The targets of health probes: the second address of each pod CIDR, IPv4 first.
    pub fn health(self) -> [IpAddr; 2] {
        self.overlay(2)
    }

    /// The addresses of pod `number`, counted from 1, IPv4 first.
    pub fn pod(self, number: u8) -> [IpAddr; 2] {
        self.overlay(FIRST_POD_MINUS_ONE + number)
    }

    fn overlay(self, host: u8) -> [IpAddr; 2] {
        let range = self.cluster.pod_cidr_number;
        let v4 = Ipv4Addr::new(10, range, self.number, host);
        let v6 = Ipv6Addr::new(
            0xfd10,
            range.into(),
            self.number.into(),
            0,
            0,
            0,
            0,
            host.into(),
        );
        [v4.into(), v6.into()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_follow_the_table() {
        let cluster = ClusterAddresses {
            number: 7,
            pod_cidr_number: 2,
            subnet_behind_nat: None,
        };
        let node = cluster.node(3);
        assert_eq!(
            node.underlay().map(|a| a.to_string()),
            ["172.30.7.3", "fd30:7::3"]
        );
        assert_eq!(
            node.pod_cidrs().map(|p| p.to_string()),
            ["10.2.3.0/24", "fd10:2:3::/64"]
        );
        assert_eq!(
            node.router().map(|a| a.to_string()),
            ["10.2.3.1", "fd10:2:3::1"]
        );
        assert_eq!(
            node.health().map(|a| a.to_string()),
            ["10.2.3.2", "fd10:2:3::2"]
        );
        assert_eq!(
            node.pod(1).map(|a| a.to_string()),
            ["10.2.3.10", "fd10:2:3::a"]
        );
        let router = cluster.router();
        assert_eq!(
            router.map(|a| a.to_string()),
            ["172.30.7.254", "fd30:7::fe"]
        );
    }
}
