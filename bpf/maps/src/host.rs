//! Map types that the host firewall needs besides its rules. The rules belong to the endpoint at
//! [`Endpoint::HOST_KEY`](crate::Endpoint::HOST_KEY).

use crate::{Address, NodeNumber};

/// The capacity of the `EXEMPTIONS` map, which holds the ports that the host firewall never blocks.
pub const EXEMPTIONS_LEN: u32 = 1 << 10;
/// The capacity of the `NODE_ADDRESSES` map. It has room for the 5,000 nodes that Kubernetes
/// supports, and for the nodes that replace them.
pub const NODE_ADDRESSES_LEN: u32 = 1 << 14;

/// A TCP and UDP port that the host firewall never blocks. Key of the `EXEMPTIONS` map, a
/// `BPF_MAP_TYPE_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exemption {
    /// The address of the server that the node may connect to, or `::` for any server.
    pub address: Address,
    /// The port that is exempt from the host firewall, in network byte order.
    pub port: [u8; 2],
    /// 1 if the host firewall allows this port between nodes, in both directions. The address field
    /// is then unused.
    pub between_nodes: u16,
}

impl Exemption {
    /// Returns the host firewall exemption for connections from the node to one server address and
    /// port.
    #[inline]
    pub const fn to(address: Address, port: u16) -> Self {
        Self {
            address,
            port: port.to_be_bytes(),
            between_nodes: 0,
        }
    }

    /// Returns the host firewall exemption for connections from the node to a port on any server.
    #[inline]
    pub const fn to_any(port: u16) -> Self {
        Self::to(Address::from_words([0; 4]), port)
    }

    #[inline]
    pub const fn between_nodes(port: u16) -> Self {
        Self {
            between_nodes: 1,
            ..Self::to_any(port)
        }
    }
}

/// Value of the `NODE_ADDRESSES` map, a `BPF_MAP_TYPE_HASH`. Its keys are the underlay addresses of this cluster's other nodes
/// that have a host policy, or had one.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeAddress {
    pub node: NodeNumber,
    /// 1 while a host firewall policy applies to the node. Pods then reach the node through the
    /// tunnel, which carries the security identity that the policy needs.
    pub has_policy: u32,
}
