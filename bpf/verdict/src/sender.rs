//! Checks the sender of a packet from a tunnel (anti-spoofing).
//!
//! Tunnels are not authenticated. The inner source must therefore be an address of the node where the tunnel
//! starts, and the identity of a pod must belong to the cluster of that node. A node also forwards packets of external
//! clients to services, with its own address and the identity "world".
//!
//! The claimed identity need not match the pod's record. The record is stale for a moment after
//! each label change, and for as long as a store is unreachable. A node could use the address of
//! any of its pods anyway.
//!
//! Cluster IDs are local to each cluster. A sender puts its identity into the tunnel header with
//! its real cluster ID, and the receiver replaces that with the ID that it uses for the cluster.

use landbridge_bpf_maps::{Address, NodeEntry, NodeNumber, Reason, identity};

use crate::identity::{Ipcache, cluster_of, is_allocated};

/// Whether Cilium gives this identity to senders that are neither nodes nor pods with known labels: `unmanaged` (3), `health`
/// (4), `init` (5) and `ingress` (8), in `pkg/identity/numericidentity.go`.
///
/// These numbers name no cluster, so a rule that denies a cluster would miss them. The receiver takes the identity that it
/// has for the source address instead.
#[inline(always)]
const fn is_reserved_by_cilium(claimed: u32) -> bool {
    matches!(claimed, 3..=5 | 8)
}

/// Converts the identity in a tunnel header from `node` to the number that this cluster uses for
/// it. Reserved identities are the same in all clusters. The result is not verified, see [`check`].
///
/// `shift` is the number of identity bits below the cluster ID.
#[inline(always)]
#[must_use]
pub fn local_identity(node: &NodeEntry, claimed: u32, shift: u32) -> u32 {
    if is_allocated(claimed) {
        claimed ^ u32::from(node.renumbered_bits).wrapping_shl(shift)
    } else {
        claimed
    }
}

/// Checks that the node which sent a tunnel packet may use its inner source address and identity.
/// Returns the sender's identity as this cluster numbers it, which is what policies select.
///
/// `source` is the inner source address, `tunnel_source` the outer source address, and `claimed` the
/// identity in the VNI. `shift` is the number of identity bits below the cluster ID.
///
/// # Errors
/// [`Reason::UNKNOWN_SENDER`] if the source is no address of the node at `tunnel_source`, or
/// [`Reason::INVALID_IDENTITY`] if the source cannot have the identity.
#[inline(always)]
pub fn check<O: Ipcache>(
    ipcache: &O,
    source: &Address,
    tunnel_source: &Address,
    claimed: u32,
    shift: u32,
) -> Result<u32, Reason> {
    let Some(entry) = ipcache.ipcache_entry(source) else {
        return Err(Reason::UNKNOWN_SENDER);
    };

    if entry.node == NodeNumber::NONE {
        // The inner source is in no node's pod CIDR. Accept it only if it is the sending node's own
        // IP, that is, the outer source address.
        if entry.identity != identity::REMOTE_NODE || source != tunnel_source {
            return Err(Reason::UNKNOWN_SENDER);
        }
        if claimed != identity::REMOTE_NODE && !is_reserved_by_cilium(claimed) {
            return Err(Reason::INVALID_IDENTITY);
        }
        return Ok(identity::REMOTE_NODE);
    }

    // The packet must come from the node that owns the inner source address.
    let Some(node) = ipcache.node(entry.node) else {
        return Err(Reason::UNKNOWN_SENDER);
    };
    if node.underlay != *tunnel_source || node.underlay.is_none() {
        return Err(Reason::UNKNOWN_SENDER);
    }

    let sender = if is_reserved_by_cilium(claimed) {
        entry.identity
    } else {
        local_identity(&node, claimed, shift)
    };

    // A packet from a node's address may claim `REMOTE_NODE` for the node's own traffic, or `WORLD`
    // for an external client's traffic that the node forwards to a service.
    let is_node_address = entry.identity == identity::REMOTE_NODE;
    if is_node_address && (sender == identity::REMOTE_NODE || sender == identity::WORLD) {
        return Ok(sender);
    }

    // If the packet is not from a node or an external client, it must be from a pod. The identity
    // in the tunnel header and the ipcache identity of the source IP must both belong to the
    // sending node's cluster.
    let is_of_cluster =
        |identity| is_allocated(identity) && cluster_of(identity, shift) == u32::from(node.cluster);
    if is_of_cluster(sender) && is_of_cluster(entry.identity) {
        Ok(sender)
    } else {
        Err(Reason::INVALID_IDENTITY)
    }
}

#[cfg(test)]
mod tests {
    use landbridge_bpf_maps::{CidrKey, IPV4_PREFIX_BITS, IpcacheEntry};

    use super::*;
    use crate::tables::{Tables, v4};

    const SHIFT: u32 = 16;
    const POD: Address = v4([10, 2, 1, 10]);
    const NEW_POD: Address = v4([10, 2, 1, 99]);
    const ROUTER: Address = v4([10, 2, 1, 1]);
    const NODE: Address = v4([172, 30, 2, 1]);
    const OTHER_NODE: Address = v4([172, 30, 3, 1]);
    const fn of_cluster(cluster: u32, number: u32) -> u32 {
        cluster << SHIFT | number
    }

    const POD_IDENTITY: u32 = of_cluster(2, 300);

    /// Node 1 of cluster 2 with a pod and a `PodCIDR`, and node 2 of cluster 3.
    fn tables() -> Tables {
        let mut tables = Tables::default();
        let node = NodeNumber(1);
        tables.addresses.extend([
            (
                POD,
                IpcacheEntry {
                    identity: POD_IDENTITY,
                    node,
                },
            ),
            (
                ROUTER,
                IpcacheEntry {
                    identity: identity::REMOTE_NODE,
                    node,
                },
            ),
            (
                NODE,
                IpcacheEntry {
                    identity: identity::REMOTE_NODE,
                    node: NodeNumber::NONE,
                },
            ),
            (
                v4([10, 1, 1, 1]),
                IpcacheEntry {
                    identity: identity::HOST,
                    node: NodeNumber::NONE,
                },
            ),
            (
                v4([10, 9, 9, 9]),
                IpcacheEntry {
                    identity: POD_IDENTITY,
                    node: NodeNumber(7),
                },
            ),
        ]);
        let range = CidrKey {
            prefix_len: IPV4_PREFIX_BITS + 24,
            address: v4([10, 2, 1, 0]),
        };
        tables.prefixes.insert(
            range,
            IpcacheEntry {
                identity: 2 << SHIFT,
                node,
            },
        );
        tables.nodes.insert(
            node,
            NodeEntry {
                underlay: NODE,
                cluster: 2,
                renumbered_bits: 0,
                mtu: 0,
            },
        );
        tables.nodes.insert(
            NodeNumber(2),
            NodeEntry {
                underlay: OTHER_NODE,
                cluster: 3,
                renumbered_bits: 0,
                mtu: 0,
            },
        );
        tables.nodes.insert(NodeNumber(7), NodeEntry::default());
        tables
    }

    #[test]
    fn a_sender_may_only_use_its_own_addresses_and_the_identities_of_its_cluster() {
        let tables = tables();
        let unknown = Err(Reason::UNKNOWN_SENDER);
        let invalid = Err(Reason::INVALID_IDENTITY);
        let remote_node = identity::REMOTE_NODE;
        for (name, source, tunnel_source, claimed, expected) in [
            ("a pod as itself", POD, NODE, POD_IDENTITY, Ok(())),
            (
                "a pod as another of its cluster",
                POD,
                NODE,
                POD_IDENTITY + 1,
                Ok(()),
            ),
            (
                "a pod as one of another cluster",
                POD,
                NODE,
                of_cluster(3, 300),
                invalid,
            ),
            ("a pod as its cluster", POD, NODE, 2 << SHIFT, Ok(())),
            ("a pod without an identity", POD, NODE, 0, invalid),
            ("a pod as the host", POD, NODE, identity::HOST, invalid),
            ("a pod as the world", POD, NODE, identity::WORLD, invalid),
            ("a pod as a node", POD, NODE, remote_node, invalid),
            (
                "a pod from another node",
                POD,
                OTHER_NODE,
                POD_IDENTITY,
                unknown,
            ),
            (
                "a pod without a tunnel source",
                POD,
                Address::default(),
                POD_IDENTITY,
                unknown,
            ),
            (
                "a pod without a record",
                NEW_POD,
                NODE,
                of_cluster(2, 999),
                Ok(()),
            ),
            (
                "a pod without a record as one of another cluster",
                NEW_POD,
                NODE,
                of_cluster(3, 999),
                invalid,
            ),
            (
                "a pod without a record as a node",
                NEW_POD,
                NODE,
                remote_node,
                invalid,
            ),
            (
                "a pod without a record from another node",
                NEW_POD,
                OTHER_NODE,
                of_cluster(2, 999),
                unknown,
            ),
            ("a node's router address", ROUTER, NODE, remote_node, Ok(())),
            (
                "a node's router address as a pod",
                ROUTER,
                NODE,
                POD_IDENTITY,
                invalid,
            ),
            (
                "a node's router address as the host",
                ROUTER,
                NODE,
                identity::HOST,
                invalid,
            ),
            (
                "a node's router address from another node",
                ROUTER,
                OTHER_NODE,
                remote_node,
                unknown,
            ),
            (
                "a node's router address for an external client",
                ROUTER,
                NODE,
                identity::WORLD,
                Ok(()),
            ),
            (
                "the same from another node",
                ROUTER,
                OTHER_NODE,
                identity::WORLD,
                unknown,
            ),
            (
                "a node's underlay address for an external client",
                NODE,
                NODE,
                identity::WORLD,
                invalid,
            ),
            ("a node as itself", NODE, NODE, remote_node, Ok(())),
            ("a node as a pod", NODE, NODE, POD_IDENTITY, invalid),
            ("a node as another", NODE, OTHER_NODE, remote_node, unknown),
            ("this node", v4([10, 1, 1, 1]), NODE, remote_node, unknown),
            (
                "an address outside of the mesh",
                v4([8, 8, 8, 8]),
                NODE,
                identity::WORLD,
                unknown,
            ),
            (
                "an address of an unknown node",
                v4([10, 9, 9, 9]),
                Address::default(),
                POD_IDENTITY,
                unknown,
            ),
        ] {
            assert_eq!(
                check(&tables, &source, &tunnel_source, claimed, SHIFT),
                expected.map(|()| claimed),
                "{name}"
            );
        }
    }

    #[test]
    fn a_renumbered_cluster_claims_its_real_id_and_gets_the_local_one() {
        // This cluster has ID 1, and so has the cluster that it numbers as 2.
        let mut tables = tables();
        tables
            .nodes
            .get_mut(&NodeNumber(1))
            .unwrap()
            .renumbered_bits = 1 ^ 2;

        let invalid = Err(Reason::INVALID_IDENTITY);
        let cases = [
            (POD, of_cluster(1, 300), Ok(POD_IDENTITY)),
            (NEW_POD, of_cluster(1, 999), Ok(of_cluster(2, 999))),
            // Converted without a check, this would be an identity of the receiver's own cluster.
            (POD, of_cluster(2, 300), invalid),
            (POD, of_cluster(3, 300), invalid),
            (POD, of_cluster(0, 300), invalid),
            (POD, identity::HEALTH, Ok(POD_IDENTITY)),
            (ROUTER, identity::REMOTE_NODE, Ok(identity::REMOTE_NODE)),
            (ROUTER, identity::WORLD, Ok(identity::WORLD)),
            (ROUTER, of_cluster(1, 300), invalid),
        ];
        for (source, claimed, expected) in cases {
            let sender = check(&tables, &source, &NODE, claimed, SHIFT);
            assert_eq!(sender, expected, "{source:?} as {claimed:#x}");
        }
    }
}
