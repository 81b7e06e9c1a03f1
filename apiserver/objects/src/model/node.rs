//! The validated form of a Kubernetes `Node`.

pub mod types;
mod validation;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use landbridge_kvstore_schema::{
    AddressType, IpPrefix, Ipv4Prefix, Ipv6Prefix, NodeAddress, ObjectName, WIREGUARD_PORT,
};

#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent conditions"
)]
pub struct Node {
    pub name: ObjectName,
    pub labels: BTreeMap<String, String>,
    /// The node's internal and external IPs, from `status.addresses`.
    pub addresses: Vec<NodeAddress>,
    /// The node's IPv4 pod CIDR, or `None` until one is assigned.
    pub pod_cidr: Option<Ipv4Prefix>,
    pub pod_cidr6: Option<Ipv6Prefix>,
    /// The pod CIDRs that the apiserver has assigned and recorded in the node's annotation.
    pub assigned_cidrs: (Option<Ipv4Prefix>, Option<Ipv6Prefix>),
    /// The pod CIDRs from the node's `spec` that are not used because Landbridge assigns its own. See
    /// [`Node::ignore_declared_cidrs`].
    pub ignored_cidrs: Vec<IpPrefix>,
    /// Whether the cloud provider has set the `NetworkUnavailable` condition, which keeps pods from
    /// being scheduled on the node.
    pub is_network_unavailable: bool,
    /// Whether the node's `Ready` condition is `Unknown`, meaning that the kubelet has stopped reporting.
    pub is_lost: bool,
    /// Whether the node is not `Ready` because its container runtime has no working CNI plugin.
    pub lacks_network_plugin: bool,
    /// Whether the node is cordoned, or its kubelet has begun a graceful shutdown.
    pub is_leaving: bool,
    /// An ID that changes each time the node boots. It is empty if unknown.
    pub boot_id: String,
    /// The public WireGuard endpoint from the node's annotation.
    pub public_address: Option<SocketAddr>,
}

/// Label with the zone of a node (Kubernetes, "Well-Known Labels").
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

impl Node {
    /// Prefix length of the smallest valid pod CIDR.
    ///
    /// A pod CIDR must hold a router address, a health address, and addresses for pods.
    pub const MAX_POD_CIDR_LEN: u8 = 29;
    /// Prefix length of the smallest valid IPv6 pod CIDR, which holds as many addresses as the
    /// smallest valid IPv4 pod CIDR.
    pub const MAX_POD_CIDR6_LEN: u8 = 125;

    /// Replaces the pod CIDRs from the node's `spec` with the pod CIDRs that the apiserver has assigned.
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

    /// Returns the WireGuard endpoints at which other clusters may reach the node, in order of
    /// preference. The list is empty if the node is only reachable at its internal IP.
    ///
    /// The internal IP comes before external IPs because that path is private and cheaper.
    pub fn wireguard_endpoints(&self) -> Vec<SocketAddr> {
        if let Some(address) = self.public_address {
            return vec![address];
        }

        let external_ips: Vec<_> = self
            .addresses
            .iter()
            .filter(|address| address.address_type == AddressType::ExternalIp)
            .map(|address| address.ip)
            .collect();
        if external_ips.is_empty() {
            return Vec::new();
        }

        self.internal_ip()
            .into_iter()
            .chain(external_ips)
            .map(|ip| SocketAddr::new(ip, WIREGUARD_PORT))
            .collect()
    }

    /// Returns the gateway address for the node's pods: the first address of the pod CIDR.
    pub fn router(&self) -> Option<Ipv4Addr> {
        Some(nth(self.pod_cidr?, 1))
    }

    /// Returns the address for health probes: the second address of the pod CIDR.
    pub fn health(&self) -> Option<Ipv4Addr> {
        Some(nth(self.pod_cidr?, 2))
    }

    /// Returns the IPv6 gateway address for the node's pods.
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
