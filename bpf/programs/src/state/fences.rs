//! The maps that isolate (fence) a pod with a reused IP from nodes that may still attribute the IP
//! to a deleted pod.
//!
//! A fence applies to both directions. The other node would give the pod's packets the identity of the previous pod, and the pod
//! could make the traffic for the previous pod look like replies.

use aya_ebpf::{bindings::BPF_F_NO_PREALLOC, btf_maps::HashMap, macros::btf_map};
use landbridge_bpf_maps::{
    Address, FENCES_LEN, NOT_WITHDRAWN, NodeNumber, STALE_NODES_LEN, identity,
};
use landbridge_bpf_verdict::{Flow, Ipcache};

use crate::state::tables::{Maps, ipcache_entry};

#[btf_map]
static FENCES: HashMap<u32, u64, { FENCES_LEN as usize }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map]
static STALE_NODES: HashMap<
    Address,
    u64,
    { STALE_NODES_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

/// Returns 1 if a packet must be dropped because the pod at `interface` reuses an IP, and the
/// peer's node may not know yet that the previous pod is gone. `peer` is the identity of the other
/// side.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_fenced(interface: u32, is_ingress: u32, flow: *const Flow, peer: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let Some(minimum_epoch) = required_epoch(interface) else {
        return 0;
    };
    if minimum_epoch == NOT_WITHDRAWN {
        // This pod reuses an IP that the store still assigns to a deleted pod. Allow only traffic
        // with the local node, so that kubelet probes pass.
        return u64::from(peer != identity::HOST);
    }

    // Find the IP of the peer's node. If the ipcache names no node, use the peer's address, which
    // may itself be a node IP.
    let mut address = if is_ingress != 0 {
        flow.source
    } else {
        flow.destination
    };
    let node_number = ipcache_entry(&address).node;
    if node_number != NodeNumber::NONE
        && let Some(node) = Maps.node(node_number)
    {
        address = node.underlay;
    }
    u64::from(confirmed_epoch(&address) < minimum_epoch)
}

/// Returns the epoch that other nodes must have confirmed to reach the pod at `interface`, or
/// `None` if all nodes may reach it. By confirming an epoch, a node states that it has seen all
/// earlier withdrawals of pod IPs.
#[inline(always)]
pub fn required_epoch(interface: u32) -> Option<u64> {
    // SAFETY: the map value is a single integer, which is copied immediately.
    unsafe { FENCES.get(interface) }.copied()
}

/// Returns the position (epoch) up to which a node has processed the removals of pod IPs from the
/// store, or `u64::MAX` if the node is up to date.
#[inline(always)]
pub fn confirmed_epoch(node: &Address) -> u64 {
    // SAFETY: the map value is a single integer, which is copied immediately.
    unsafe { STALE_NODES.get(node) }.map_or(u64::MAX, |epoch| *epoch)
}
