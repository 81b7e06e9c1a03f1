//! The identity and the node of an address, and the structure of identity numbers.

use landbridge_bpf_maps::{
    Address, BlockEntry, Direction, IpcacheEntry, NodeAddress, NodeEntry, NodeNumber, PolicySet,
    identity,
};

use crate::packet::Flow;

/// Access to the maps that resolve an IP address to its security identity and its node.
pub trait Ipcache {
    /// Returns the ipcache entry for exactly this address, ignoring CIDRs.
    fn exact_entry(&self, address: &Address) -> Option<IpcacheEntry>;
    /// Returns the ipcache entry of the longest prefix that contains the address.
    fn prefix_entry(&self, address: &Address) -> Option<IpcacheEntry>;
    fn node(&self, number: NodeNumber) -> Option<NodeEntry>;
    /// Returns the entry of the most specific CIDR in a policy set that contains the packet's peer
    /// address, or all zeros if no CIDR matches.
    ///
    /// A node's router address, as listed in `ROUTERS`, is matched as if it were the node IP.
    fn block_around_peer(&self, set: PolicySet, flow: &Flow, direction: Direction) -> BlockEntry;

    /// Looks up a node IP in the `NODE_ADDRESSES` map. The map lists nodes that have or had a host
    /// firewall policy, and nodes whose connections stay tunnelled after encryption is turned off.
    #[inline(always)]
    fn node_address(&self, _: &Address) -> Option<NodeAddress> {
        None
    }

    /// Returns the identity and the node of an address. The BPF implementation returns the `world`
    /// identity for an unknown address.
    #[inline(always)]
    fn ipcache_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        ipcache_entry(self, address)
    }
}

/// Returns what the ipcache knows about an address; `None` for one outside of the mesh.
#[inline(always)]
pub fn ipcache_entry<O: Ipcache + ?Sized>(ipcache: &O, address: &Address) -> Option<IpcacheEntry> {
    match ipcache.exact_entry(address) {
        Some(entry) => Some(entry),
        None => ipcache.prefix_entry(address),
    }
}

/// Whether a security identity is in the range that clusters allocate from, as opposed to being
/// reserved or node-local. The range includes each cluster's placeholder for pods whose identity is
/// not known yet.
#[inline(always)]
pub const fn is_allocated(identity: u32) -> bool {
    identity >= identity::FIRST_ALLOCATED && identity <= identity::MAX
}

/// Returns the cluster ID of an allocated identity. `shift` is the number of identity bits below the
/// cluster ID.
#[inline(always)]
pub const fn cluster_of(identity: u32, shift: u32) -> u32 {
    identity.wrapping_shr(shift)
}

/// Whether an identity names only a cluster. An address has such a placeholder until its pod's
/// identity has been synced.
#[inline(always)]
pub const fn is_cluster_only(identity: u32, shift: u32) -> bool {
    is_allocated(identity) && cluster_of(identity, shift).wrapping_shl(shift) == identity
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identities_are_split_as_the_mesh_is_configured() {
        for (identity, shift, allocated, cluster, cluster_only) in [
            (identity::REMOTE_NODE, 16, false, 0, false),
            (255, 16, false, 0, false),
            (256, 16, true, 0, false),
            (0x0003_0000, 16, true, 3, true),
            (0x0003_0101, 16, true, 3, false),
            (0x0003_0000, 15, true, 6, true),
            (0x0003_8000, 16, true, 3, false),
            (0x0003_8000, 15, true, 7, true),
            (identity::MAX, 16, true, 255, false),
            (identity::MAX + 1, 16, false, 256, false),
        ] {
            assert_eq!(is_allocated(identity), allocated, "{identity:#x}");
            assert_eq!(
                cluster_of(identity, shift),
                cluster,
                "{identity:#x} >> {shift}"
            );
            assert_eq!(
                is_cluster_only(identity, shift),
                cluster_only,
                "{identity:#x} >> {shift}"
            );
        }
    }
}
