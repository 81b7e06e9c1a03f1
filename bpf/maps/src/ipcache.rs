//! The ipcache: security identity and node of every address.

use crate::Address;

/// Reserved security identities, with Cilium's numbers (`pkg/identity/numericidentity.go`).
///
/// All other identities have 24 bits. The upper bits are the cluster ID, and the lower
/// [`NodeConfig::cluster_shift`](crate::NodeConfig) bits are a number of at least 256 that the
/// cluster's apiserver allocates. If the lower bits are 0, the address is in one of the cluster's
/// pod CIDRs, but this node has not learned the pod's identity yet.
pub mod identity {
    /// The identity that the ipcache reports for addresses in a service CIDR. Such an address is
    /// only reachable if the `SERVICES` map has a service for it.
    pub const UNKNOWN: u32 = 0;
    /// The security identity of the local node.
    pub const HOST: u32 = 1;
    /// The security identity of all addresses outside of the mesh.
    pub const WORLD: u32 = 2;
    /// The security identity of the address at which a node answers health probes.
    pub const HEALTH: u32 = 4;
    /// The security identity of every other node, in any cluster.
    pub const REMOTE_NODE: u32 = 6;
    /// Marks tunnel packets that are forwarded for direct server return. This value takes the place
    /// of the sender's identity in the VXLAN VNI. The packets carry the client and service
    /// addresses.
    pub const DSR: u32 = 255;
    /// The first identity that an apiserver may allocate.
    pub const FIRST_ALLOCATED: u32 = 256;
    /// The largest identity that fits into the VNI of a VXLAN header, which has 24 bits.
    pub const MAX: u32 = (1 << 24) - 1;
    /// The first node-local identity. A node assigns such identities to the CIDRs in its policies,
    /// and other nodes do not know them. In a rule, this value matches all node-local identities.
    pub const FIRST_LOCAL: u32 = 1 << 24;
    /// The first of the pseudo-identities by which policy rules refer to the CIDRs in the
    /// `IP_BLOCKS` map. See [`BlockEntry`](crate::BlockEntry).
    pub const FIRST_BLOCK: u32 = 2 << 24;
    /// The first of the pseudo-identities for pods whose security identity is not yet
    /// [known](crate::PolicyKey::known) to this node. A policy rule adds a cluster ID to this value
    /// to match all such pods of that cluster.
    pub const FIRST_UNKNOWN_POD: u32 = 3 << 24;
    /// The first of the pseudo-identities by which policy rules refer to `toFQDNs` selectors. The
    /// lower bits are a hash of the selector. See [`NameEntry`](crate::NameEntry).
    pub const FIRST_NAME: u32 = 1 << 31;
}

/// Identifies another node by its index in the `NODES` array. The value 0 means no node.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeNumber(pub u32);

impl NodeNumber {
    /// The address is not reached through a tunnel: it is on this node or outside of the mesh.
    pub const NONE: Self = Self(0);
    /// The address is on a node that does not fit into the `NODES` array. The lookup of this number
    /// fails, so packets to and from a tunnel are dropped, as they are for a deleted node.
    pub const UNUSABLE: Self = Self(u32::MAX);
}

/// Security identity and node of an address or a range. Value of the `IPCACHE_REST` and `CIDRS` maps.
///
/// `IPCACHE_REST` is a `BPF_MAP_TYPE_HASH` with [`Address`] as key.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct IpcacheEntry {
    /// The security identity of the address or CIDR.
    pub identity: u32,
    /// The node that traffic to the address is sent to.
    pub node: NodeNumber,
}

/// A bucket for four IPv4 or two IPv6 addresses. Value of the `IPCACHE` map.
///
/// The map is a `BPF_MAP_TYPE_ARRAY` that the agent writes through mmap. The index is a hash of the address.
/// Addresses whose bucket is full are stored in the overflow map `IPCACHE_REST`.
///
/// A bucket fills one CPU cache line. With half a million addresses, a lookup costs one cache miss,
/// compared with three for a BPF hash map and a dozen for a trie. `landbridge_bpf_verdict::ipcache`
/// reads and writes the buckets.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IpcacheLine(pub [IpcacheSlot; 4]);

/// A slot in an ipcache hash bucket ([`IpcacheLine`]), which stores one address with its identity
/// and node.
///
/// An IPv6 address takes two slots: the second one holds the first twelve bytes of the address, and then four
/// zeros.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IpcacheSlot {
    /// The whole IPv4 address, or the last four bytes of an IPv6 address.
    pub address_suffix: [u8; 4],
    /// A counter that lets readers detect concurrent writes, as in a seqlock. It is incremented
    /// whenever this slot is filled or cleared, and is even while the slot is empty.
    pub sequence: u16,
    /// The number of addresses in this bucket that overflowed into `IPCACHE_REST`. Only the first
    /// slot uses this field. Once the count reaches 65,535, it no longer changes.
    pub overflow: u16,
    pub entry: IpcacheEntry,
}

impl IpcacheLine {
    /// Returns the ipcache bucket as 64-bit words, two for each address slot.
    #[inline]
    #[must_use]
    #[expect(
        unsafe_code,
        reason = "the compiler splits every safe conversion from bytes to words"
    )]
    pub const fn words(self) -> [u64; 8] {
        // SAFETY: both types have the same size, and all bytes are valid for both.
        unsafe { core::mem::transmute(self) }
    }
}

/// A range of addresses. Key of the `CIDRS` map, a `BPF_MAP_TYPE_LPM_TRIE`.
///
/// The programs look in `CIDRS` for addresses that are not in the ipcache.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CidrKey {
    /// Prefix length; for IPv4 it includes the [`IPV4_PREFIX_BITS`](crate::IPV4_PREFIX_BITS) of a mapped
    /// address.
    pub prefix_len: u32,
    /// The network address of the CIDR, with all bits after the prefix set to 0.
    pub address: Address,
}

/// The initial size of the `NODES` array. It grows with the mesh, together with the other maps that
/// have entries for nodes.
pub const NODES_LEN: u32 = 65_536;

/// Another node of the mesh. Value of the `NODES` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// Ipcache entries refer to the node by its array index ([`NodeNumber`]), so changing a node's
/// address takes only one write.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeEntry {
    /// The node's underlay address, to which tunnel packets are sent, or `::` if the entry is unused.
    pub underlay: Address,
    /// The local ID of the node's cluster. Packets from this node may have identities of this cluster
    /// only.
    pub cluster: u16,
    /// The bits in which the cluster's real ID differs from `cluster`. The identities in tunnel
    /// headers from this node contain the real ID. It is 0 unless the cluster was renumbered.
    pub renumbered_bits: u16,
    /// The tunnel MTU to the node if health probes have discovered a smaller path MTU, and otherwise 0.
    pub mtu: u32,
}
