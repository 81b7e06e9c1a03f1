//! The maps with which packets are translated for peers whose addresses overlap others.

use crate::{Address, CidrKey, NodeNumber};

/// Size of the `ALIASES` map, a `BPF_MAP_TYPE_LPM_TRIE` with an [`AliasKey`].
///
/// The value is an [`Address`] with the bits in which an alias differs from the real CIDR. Each
/// alias has two entries, one for each direction.
pub const ALIASES_LEN: u32 = 1 << 16;

/// Initial size of the `ALIASED_NODES` map, a `BPF_MAP_TYPE_HASH`.
///
/// The key is the underlay [`Address`] of a node whose cluster has aliases, or has aliases for this
/// cluster. The value is an [`AliasedNode`].
pub const ALIASED_NODES_LEN: u32 = crate::NODES_LEN;

/// Value of the `ALIASED_NODES` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AliasedNode {
    /// The local ID of the node's cluster.
    pub cluster: u32,
    /// The node's number if it sees this cluster's pods at aliases, and otherwise
    /// [`NodeNumber::NONE`]. Pods reach such a node through the tunnel, where it translates them.
    pub translating_node: NodeNumber,
}

/// Key of the `ALIASES` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AliasKey {
    /// The trie prefix length: the CIDR's prefix length plus the bits of `cluster`.
    pub prefix_len: u32,
    /// The local ID of the cluster in which the address has its meaning, or [`AliasKey::LOCAL`].
    pub cluster: u32,
    pub address: Address,
}

impl AliasKey {
    pub const CLUSTER_BITS: u32 = 32;
    /// The value of `cluster` for an alias, which has its meaning in this cluster.
    pub const LOCAL: u32 = 0;

    #[must_use]
    pub const fn new(cluster: u32, range: CidrKey) -> Self {
        Self {
            prefix_len: Self::CLUSTER_BITS + range.prefix_len,
            cluster,
            address: range.address,
        }
    }
}
