//! The maps for external traffic: blocked source CIDRs (the prefilter), nodes that may forward for
//! direct server return, external service addresses, and tunnel source addresses for XDP.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{Array, HashMap, LpmTrie, lpm_trie::Key},
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Address, DSR_SENDERS_LEN, EXTERNAL_RANGES_LEN, PREFILTER_LEN, PrefilterKey, TUNNEL_SOURCES_LEN,
    VersionedAddress,
};
use landbridge_bpf_verdict::Flow;

#[btf_map]
static PREFILTER: LpmTrie<VersionedAddress, u8, { PREFILTER_LEN as usize }> = LpmTrie::new();
#[btf_map]
static DSR_SENDERS: HashMap<
    Address,
    u8,
    { DSR_SENDERS_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();
#[btf_map]
static EXTERNAL_RANGES: LpmTrie<Address, u8, { EXTERNAL_RANGES_LEN as usize }> = LpmTrie::new();
#[btf_map]
static TUNNEL_SOURCES: Array<Address, { TUNNEL_SOURCES_LEN as usize }> = Array::new();

/// Returns 1 if the source address of a packet is in a CIDR that the prefilter blocks. Only the IP
/// header has to be parsed.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_prefiltered(flow: *const Flow) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let source = VersionedAddress {
        version: flow.version.into(),
        address: flow.source,
    };
    PREFILTER
        .get(&Key::new(PrefilterKey::VERSION_BITS + 128, source))
        .is_some()
        .into()
}

/// Whether the node at this underlay address may forward external clients' packets to this node for
/// direct server return.
#[inline(always)]
pub fn is_dsr_sender(node: &Address) -> bool {
    DSR_SENDERS.get_ptr(node).is_some()
}

/// Returns this node's source address for tunnel packets in the IP family of `destination`.
#[inline(always)]
pub fn tunnel_source(destination: &Address) -> Option<Address> {
    TUNNEL_SOURCES
        .get(u32::from(!destination.is_ipv4()))
        .copied()
        .filter(|source| !source.is_none())
}

/// Returns 1 if an address is in the load balancer pool, or is an external address of a service.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_in_external_range(address: *const Address) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(address) = (unsafe { address.as_ref() }) else {
        return 0;
    };
    u64::from(EXTERNAL_RANGES.get(&Key::new(128, *address)).is_some())
}
