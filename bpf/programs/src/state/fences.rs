//! The maps that keep a pod with a reused address apart from nodes with outdated records.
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

/// Returns 1 if the pod at `interface` must not send or receive a packet. `peer` is the identity of the other side.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_fenced(interface: u32, is_ingress: u32, flow: *const Flow, peer: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let Some(required) = required_epoch(interface) else {
        return 0;
    };
    if required == NOT_WITHDRAWN {
        // The probes of the kubelet have to pass.
        return u64::from(peer != identity::HOST);
    }

    // An address without a node may itself be the underlay address of a node.
    let mut address = if is_ingress != 0 {
        flow.source
    } else {
        flow.destination
    };
    let number = ipcache_entry(&address).node;
    if number != NodeNumber::NONE
        && let Some(node) = Maps.node(number)
    {
        address = node.underlay;
    }
    u64::from(confirmed_epoch(&address) < required)
}

/// Returns the epoch that nodes must have confirmed to reach the pod at `interface`, if that pod has a fence.
#[inline(always)]
pub fn required_epoch(interface: u32) -> Option<u64> {
    // SAFETY: the value is copied at once.
    unsafe { FENCES.get(interface) }.copied()
}

/// Returns the epoch that the node with this underlay address has confirmed, or the largest number if it is not behind.
#[inline(always)]
pub fn confirmed_epoch(node: &Address) -> u64 {
    // SAFETY: the value is copied at once.
    unsafe { STALE_NODES.get(node) }.map_or(u64::MAX, |epoch| *epoch)
}
