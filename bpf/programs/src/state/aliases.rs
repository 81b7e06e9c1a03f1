//! The maps that convert between a peer's real addresses and their aliases in this cluster.

use core::hint::black_box;

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    btf_maps::{HashMap, LpmTrie, lpm_trie::Key},
    macros::btf_map,
};
use landbridge_bpf_maps::{
    ALIASED_NODES_LEN, ALIASES_LEN, Address, AliasKey, AliasedNode, NodeNumber,
};

/// An [`AliasKey`] without its prefix length.
#[repr(C)]
struct ClusterAddress {
    cluster: u32,
    address: Address,
}

#[btf_map]
static ALIASES: LpmTrie<ClusterAddress, Address, { ALIASES_LEN as usize }> = LpmTrie::new();
#[btf_map]
static ALIASED_NODES: HashMap<
    Address,
    AliasedNode,
    { ALIASED_NODES_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

/// Returns the local ID of the cluster of the node at `underlay`, if that cluster may have aliases.
#[inline(always)]
pub fn aliased_cluster(underlay: &Address) -> Option<u32> {
    // SAFETY: the field is a single integer, which is copied immediately.
    unsafe { ALIASED_NODES.get(underlay) }.map(|node| node.cluster)
}

/// Returns the node at `underlay`, if it sees this cluster's pods at aliases.
#[inline(always)]
pub fn translating_node(underlay: &Address) -> Option<NodeNumber> {
    // Linux 6.1 accepts no key that is in the argument of a global function, so copy it to the stack.
    let underlay = black_box(*underlay);

    // SAFETY: the field is a single integer, which is copied immediately.
    let node = unsafe { ALIASED_NODES.get(&underlay) }?.translating_node;
    (node != NodeNumber::NONE).then_some(node)
}

/// Whether an address is an alias.
#[inline(always)]
pub fn is_alias(address: &Address) -> bool {
    translate_global(AliasKey::LOCAL, address, core::ptr::null_mut()) != 0
}

/// Writes the real address of `alias` to `real`. Returns false if the address is not an alias.
#[inline(always)]
pub fn find_real(alias: &Address, real: &mut Address) -> bool {
    translate_global(AliasKey::LOCAL, alias, real) != 0
}

/// Writes the alias of the address `real` of `cluster` to `alias`. Returns false if it has none.
#[inline(always)]
pub fn find_alias(cluster: u32, real: &Address, alias: &mut Address) -> bool {
    translate_global(cluster, real, alias) != 0
}

/// Looks up an address in `ALIASES`, and writes its counterpart to `result` unless that is null.
/// Returns 0 if there is no entry.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn translate_global(
    cluster: u32,
    address: *const Address,
    result: *mut Address,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(&address) = (unsafe { address.as_ref() }) else {
        return 0;
    };

    let key = Key::new(
        AliasKey::CLUSTER_BITS + 128,
        ClusterAddress { cluster, address },
    );
    let Some(differing_bits) = ALIASES.get(&key) else {
        return 0;
    };

    // SAFETY: the pointer is null or valid, and the caller does not alias it.
    if let Some(result) = unsafe { result.as_mut() } {
        let [a, b, c, d] = address.words();
        let flips = differing_bits.words();
        *result = Address::from_words([a ^ flips[0], b ^ flips[1], c ^ flips[2], d ^ flips[3]]);
    }
    1
}
