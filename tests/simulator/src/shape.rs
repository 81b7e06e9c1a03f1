//! The size of simulated clusters, and the names, addresses and keys that follow from it.
//!
//! | | node IP | pod CIDR of a node |
//! |---|---|---|
//! | the real node's cluster | in 172.24.0.0/16 | a /26 in 10.32.0.0/11 |
//! | the peer with the ID `c` | in the `c`-th /22 of 172.16.0.0/14 | a /26 in 11.`c`.0.0/16 |

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use gotatun::x25519::StaticSecret;
use landbridge_kvstore_schema::{ClusterName, IpPrefix, NumericIdentity, ObjectName};

/// The ID of the real node's cluster.
pub const OWN_CLUSTER: u8 = 1;
/// The CIDR that contains the pod CIDRs of the simulated nodes in the real node's cluster.
pub const OWN_POD_CIDR: &str = "10.32.0.0/11";
/// The subnets that contain the IPs of all simulated nodes.
pub const NODE_SUBNETS: [&str; 2] = ["172.16.0.0/14", "172.24.0.0/16"];

const OWN_FIRST_NODE: u32 = Ipv4Addr::new(172, 24, 0, 1).to_bits();
const OWN_FIRST_POD_CIDR: u32 = Ipv4Addr::new(10, 32, 0, 0).to_bits();
const PEER_NODE_SUBNET: u32 = Ipv4Addr::new(172, 16, 0, 0).to_bits();
const PEER_POD_OCTET: u8 = 11;

/// The number of node IPs that each peer has.
const MAX_PEER_NODES: u32 = 1024;
const ADDRESSES_PER_NODE: u32 = 64;
/// The first addresses of a pod CIDR are the network, the router and the address for health probes.
const FIRST_POD_OFFSET: u32 = 3;
/// Smaller numbers are reserved for identities such as `host` and `world`.
const FIRST_IDENTITY: u32 = 256;

/// The size of one simulated cluster.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// At least 1. A peer can have at most 1,024 nodes, including those that are added later.
    pub nodes: u32,
    /// The pods are assigned to the nodes round-robin. A node has room for 60.
    pub pods: u32,
    /// The number of distinct label sets among the pods of a peer. At least 1.
    pub identities: u32,
    pub services: u32,
    /// The number of backends of each service. Services do not share pods.
    pub backends: u32,
    /// Whether the nodes of a peer have WireGuard keys.
    pub is_encrypted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId {
    /// The ID of the node's cluster.
    pub cluster: u8,
    pub index: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodId {
    /// The ID of the pod's cluster.
    pub cluster: u8,
    pub index: u32,
}

/// Returns the name of the cluster with this ID.
///
/// # Panics
/// Never, because all names are valid.
pub fn cluster_name(cluster: u8) -> ClusterName {
    let name = match cluster {
        OWN_CLUSTER => "a".to_owned(),
        _ => format!("cluster-{cluster:03}"),
    };
    ClusterName::new(&name).expect("the name is valid")
}

impl Shape {
    /// A cluster with nodes, but without pods.
    pub const fn of_nodes(nodes: u32) -> Self {
        Self {
            nodes,
            pods: 0,
            identities: 1,
            services: 0,
            backends: 0,
            is_encrypted: false,
        }
    }

    /// Returns the IDs of `count` peers, of which there can be 254.
    pub const fn peer_ids(count: u8) -> RangeInclusive<u8> {
        OWN_CLUSTER + 1..=count.saturating_add(OWN_CLUSTER)
    }

    /// Returns the CIDR that contains all pods of a peer.
    pub fn peer_pod_cidr(cluster: u8) -> IpPrefix {
        prefix(NodeId { cluster, index: 0 }.pod_network(), 16)
    }

    /// Returns the CIDR that contains all node IPs of a peer.
    pub fn peer_node_cidr(cluster: u8) -> IpPrefix {
        prefix(NodeId { cluster, index: 0 }.ip(), 22)
    }

    pub const fn node_of(self, pod: PodId) -> NodeId {
        NodeId {
            cluster: pod.cluster,
            index: pod.index % self.nodes,
        }
    }

    pub const fn address_of(self, pod: PodId) -> Ipv4Addr {
        let slot = pod.index / self.nodes;
        self.node_of(pod).pod_address(FIRST_POD_OFFSET + slot)
    }

    /// Returns the pod of a peer that has `address`.
    pub(crate) fn pod_at(self, address: Ipv4Addr) -> Option<PodId> {
        let [PEER_POD_OCTET, cluster, high, low] = address.octets() else {
            return None;
        };

        let offset = u32::from(u16::from_be_bytes([high, low]));
        let node = offset / ADDRESSES_PER_NODE;
        let slot = (offset % ADDRESSES_PER_NODE).checked_sub(FIRST_POD_OFFSET)?;
        let index = slot * self.nodes + node;
        (node < self.nodes && index < self.pods).then_some(PodId { cluster, index })
    }

    /// Returns the backends of a service. They are taken from the last pods, because agents probe the
    /// first nodes of a cluster whether they use them or not.
    pub fn backends_of(self, cluster: u8, service: u32) -> impl Iterator<Item = PodId> {
        let end = self.pods.saturating_sub(service * self.backends);
        (end.saturating_sub(self.backends)..end).map(move |index| PodId { cluster, index })
    }

    /// Returns the number of the service that has `pod` as a backend, if there are that many services.
    pub(crate) fn service_of(self, pod: PodId) -> Option<u32> {
        let service = (self.pods - 1 - pod.index).checked_div(self.backends)?;
        (service < self.services).then_some(service)
    }

    /// Returns the identity of a peer's pod. Each `version` of the pod has the next identity.
    pub(crate) fn identity_of(self, pod: PodId, version: u32) -> NumericIdentity {
        identity(pod.cluster, (pod.index + version) % self.identities)
    }
}

impl NodeId {
    /// Returns the simulated node that has `ip`.
    pub(crate) fn at(ip: Ipv4Addr) -> Option<Self> {
        if let Some(index) = ip.to_bits().checked_sub(OWN_FIRST_NODE) {
            return Some(Self {
                cluster: OWN_CLUSTER,
                index,
            });
        }

        let offset = ip.to_bits().checked_sub(PEER_NODE_SUBNET)?;
        Some(Self {
            cluster: u8::try_from(offset / MAX_PEER_NODES).ok()?,
            index: offset % MAX_PEER_NODES,
        })
    }

    /// # Panics
    /// Never, because all names are valid.
    pub fn name(self) -> ObjectName {
        ObjectName::new(&format!("n{}", self.index)).expect("the name is valid")
    }

    pub fn ip(self) -> Ipv4Addr {
        let first = match self.cluster {
            OWN_CLUSTER => OWN_FIRST_NODE,
            peer => PEER_NODE_SUBNET + u32::from(peer) * MAX_PEER_NODES,
        };
        Ipv4Addr::from_bits(first + self.index)
    }

    pub(crate) fn pod_cidr(self) -> String {
        format!("{}/26", self.pod_network())
    }

    pub(crate) const fn router(self) -> Ipv4Addr {
        self.pod_address(1)
    }

    pub(crate) const fn health_address(self) -> Ipv4Addr {
        self.pod_address(2)
    }

    /// Returns the node's WireGuard key, which is derived from its IP and is no secret.
    pub(crate) fn private_key(self) -> StaticSecret {
        // X25519 ignores some bits of the first and the last byte.
        let mut bytes = [0x55; 32];
        bytes[1..5].copy_from_slice(&self.ip().octets());
        bytes.into()
    }

    const fn pod_network(self) -> Ipv4Addr {
        self.pod_address(0)
    }

    const fn pod_address(self, offset: u32) -> Ipv4Addr {
        let first = match self.cluster {
            OWN_CLUSTER => OWN_FIRST_POD_CIDR,
            peer => Ipv4Addr::new(PEER_POD_OCTET, peer, 0, 0).to_bits(),
        };
        Ipv4Addr::from_bits(first + self.index * ADDRESSES_PER_NODE + offset)
    }
}

pub(crate) fn identity(cluster: u8, index: u32) -> NumericIdentity {
    NumericIdentity((u32::from(cluster) << 16) + FIRST_IDENTITY + index)
}

fn prefix(network: Ipv4Addr, len: u8) -> IpPrefix {
    let text = format!("{network}/{len}");
    text.parse().expect("the CIDR is valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHAPE: Shape = Shape {
        pods: 28_000,
        services: 100,
        backends: 10,
        ..Shape::of_nodes(1000)
    };

    #[test]
    fn addresses_lead_back_to_their_nodes_and_pods() {
        for cluster in [2, 255] {
            for index in [0, 999, 1000, 27_999] {
                let pod = PodId { cluster, index };
                let node = SHAPE.node_of(pod);

                assert_eq!(SHAPE.pod_at(SHAPE.address_of(pod)), Some(pod));
                assert_eq!(SHAPE.pod_at(node.health_address()), None);
                assert_eq!(NodeId::at(node.ip()), Some(node));
            }
        }

        let own_node = NodeId {
            cluster: OWN_CLUSTER,
            index: 4999,
        };
        assert_eq!(NodeId::at(own_node.ip()), Some(own_node));
    }

    #[test]
    fn a_pod_knows_the_service_whose_backend_it_is() {
        for service in [0, 99] {
            let services: Vec<_> = SHAPE
                .backends_of(2, service)
                .map(|pod| SHAPE.service_of(pod))
                .collect();
            assert_eq!(services, [Some(service); 10]);
        }

        let first_pod = PodId {
            cluster: 2,
            index: 0,
        };
        assert_eq!(SHAPE.service_of(first_pod), None);
    }
}
