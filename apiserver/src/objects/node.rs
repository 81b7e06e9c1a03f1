//! Nodes.

pub mod types;
mod validation;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use landbridge_kvstore_schema::{
    AddressType, IpPrefix, Ipv4Prefix, Ipv6Prefix, NodeAddress, ObjectName, WIREGUARD_PORT,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub name: ObjectName,
    pub labels: BTreeMap<String, String>,
    /// IP addresses in `status.addresses`.
    pub addresses: Vec<NodeAddress>,
    /// `None` until a CIDR is assigned.
    pub pod_cidr: Option<Ipv4Prefix>,
    pub pod_cidr6: Option<Ipv6Prefix>,
    /// Those of its annotation, which the apiserver has assigned.
    pub assigned_cidrs: (Option<Ipv4Prefix>, Option<Ipv6Prefix>),
    /// Those of its `spec`, after [`Node::ignore_declared_cidrs`].
    pub ignored_cidrs: Vec<IpPrefix>,
    /// A cloud has set the condition `NetworkUnavailable`, so that the node gets no pods.
    pub is_network_unavailable: bool,
    /// The condition `Ready` is `Unknown`, which means that the kubelet has stopped reporting.
    pub is_lost: bool,
    /// Changes with each boot. Empty if not known.
    pub boot_id: String,
    /// From its annotation.
    pub public_address: Option<SocketAddr>,
}

/// Label with the zone of a node (Kubernetes, "Well-Known Labels").
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

impl Node {
    /// Prefix length of the smallest valid pod CIDR.
    ///
    /// It has a router address, a health address, and addresses for pods.
    pub const MAX_POD_CIDR_LEN: u8 = 29;
    /// The same for IPv6. Agents need as many IPv6 addresses as IPv4 addresses.
    pub const MAX_POD_CIDR6_LEN: u8 = 125;

    /// Uses only the pod CIDRs that the apiserver has assigned.
    pub fn ignore_declared_cidrs(&mut self) {
        if (self.pod_cidr, self.pod_cidr6) != self.assigned_cidrs {
            self.ignored_cidrs = self
                .pod_cidr
                .map(IpPrefix::V4)
                .into_iter()
                .chain(self.pod_cidr6.map(IpPrefix::V6))
                .collect();
            (self.pod_cidr, self.pod_cidr6) = self.assigned_cidrs;
        }
    }

    /// Returns the address of the node's tunnel endpoint.
    pub fn internal_ip(&self) -> Option<IpAddr> {
        self.addresses
            .iter()
            .find(|address| address.address_type == AddressType::InternalIp)
            .map(|address| address.ip)
    }

    /// Returns where other clusters may reach its WireGuard, the best place first. Empty if only at its internal address.
    ///
    /// That one comes before external ones: where it works, the path is private and cheaper.
    pub fn wireguard_endpoints(&self) -> Vec<SocketAddr> {
        let external = self
            .addresses
            .iter()
            .filter(|address| address.address_type == AddressType::ExternalIp);
        let external: Vec<_> = external.map(|address| address.ip).collect();
        let all = self
            .internal_ip()
            .filter(|_| !external.is_empty())
            .into_iter()
            .chain(external);
        let all = all.map(|ip| SocketAddr::new(ip, WIREGUARD_PORT));
        self.public_address
            .map_or_else(|| all.collect(), |address| vec![address])
    }

    /// Returns the gateway address of its pods: the first address of the pod CIDR.
    pub fn router(&self) -> Option<Ipv4Addr> {
        Some(nth(self.pod_cidr?, 1))
    }

    /// Returns the address for health probes: the second address of the pod CIDR.
    pub fn health(&self) -> Option<Ipv4Addr> {
        Some(nth(self.pod_cidr?, 2))
    }

    /// The IPv6 gateway address of its pods.
    pub fn router6(&self) -> Option<Ipv6Addr> {
        Some(nth6(self.pod_cidr6?, 1))
    }

    /// The IPv6 address for health probes.
    pub fn health6(&self) -> Option<Ipv6Addr> {
        Some(nth6(self.pod_cidr6?, 2))
    }

    pub fn zone(&self) -> Option<&str> {
        self.labels.get(ZONE_LABEL).map(String::as_str)
    }
}

/// Returns the network address plus `n`, which must be small enough for the CIDR.
fn nth(range: Ipv4Prefix, n: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.network().to_bits() | n)
}

fn nth6(range: Ipv6Prefix, n: u128) -> Ipv6Addr {
    Ipv6Addr::from_bits(range.network().to_bits() | n)
}
