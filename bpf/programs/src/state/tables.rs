//! The maps of addresses, endpoints and policy, and the checks that use them.

use core::mem::MaybeUninit;

use aya_ebpf::{
    Global,
    bindings::{BPF_F_MMAPABLE, BPF_F_NO_PREALLOC},
    btf_maps::{Array, HashMap, LpmTrie, lpm_trie::Key},
    macros::btf_map,
};
use landbridge_bpf_maps::{
    Address, BlockEntry, BlockKey, Direction, ENCRYPTED_LEN, Endpoint, IpcacheEntry, IpcacheLine,
    NODE_ADDRESSES_LEN, NODES_LEN, NodeAddress, NodeEntry, NodeNumber, PolicyEntry, PolicyKey,
    PolicySet, Reason, RuleMatches, identity,
};
use landbridge_bpf_verdict::{
    Flow, Ipcache, PolicyQuery, Rules, identity as addresses,
    ipcache::{self, Lookup},
    memory_order::Barrier,
    policy::matching,
    range_verdict, range_verdicts, sender, verdicts,
};

use crate::atomic::memory_barrier;
use crate::config::{cluster_shift, is_direct};

/// The lookup key for a policy CIDR: a [`BlockKey`] without its prefix length.
#[repr(C)]
struct Block {
    set: PolicySet,
    address: Address,
}

// The loader overrides the sizes of the configurable maps below.
#[btf_map]
static IPCACHE: Array<IpcacheLine, { 1 << 19 }, { BPF_F_MMAPABLE as usize }> = Array::new();
#[btf_map]
static IPCACHE_REST: HashMap<Address, IpcacheEntry, { 1 << 19 }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map]
static CIDRS: LpmTrie<Address, IpcacheEntry, { 1 << 16 }> = LpmTrie::new();
#[btf_map]
static IP_BLOCKS: LpmTrie<Block, BlockEntry, { 1 << 16 }> = LpmTrie::new();
#[btf_map]
static ROUTERS: HashMap<Address, Address, { NODES_LEN as usize }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map]
static NODE_ADDRESSES: HashMap<
    Address,
    NodeAddress,
    { NODE_ADDRESSES_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();
#[btf_map]
static ENCRYPTED: LpmTrie<Address, u32, { ENCRYPTED_LEN as usize }> = LpmTrie::new();
#[btf_map]
static NODES: Array<NodeEntry, { NODES_LEN as usize }> = Array::new();
#[btf_map]
static ENDPOINTS: HashMap<Address, Endpoint, { 1 << 12 }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();
#[btf_map]
static POLICY: HashMap<PolicyKey, PolicyEntry, { 1 << 18 }, { BPF_F_NO_PREALLOC as usize }> =
    HashMap::new();

/// The number of hash buckets in the `IPCACHE` map.
#[unsafe(no_mangle)]
static IPCACHE_LEN: Global<u32> = Global::new(1 << 19);

/// A pointer to the words of one bucket of the `IPCACHE` map.
struct SharedLine(*const u64);

impl Barrier for SharedLine {
    #[inline(always)]
    fn barrier(&self) {
        memory_barrier();
    }
}

impl ipcache::Line for SharedLine {
    #[inline(always)]
    fn word(&self, index: usize) -> u64 {
        // SAFETY: an ipcache bucket has eight 64-bit words, and user space writes one word at a time.
        unsafe { self.0.add(index).read_volatile() }
    }
}

/// Implements the traits of `landbridge-bpf-verdict` with the kernel's maps.
pub struct Maps;

impl Ipcache for Maps {
    #[inline(always)]
    fn exact_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        let line = IPCACHE.get_ptr(ipcache::index_of(address, IPCACHE_LEN.load()))?;
        match ipcache::find(address, &SharedLine(line.cast())) {
            Lookup::Found(entry) => Some(entry),
            Lookup::NotFound => None,
            // SAFETY: map entries are only replaced as a whole, and the value is copied immediately.
            Lookup::Overflow => unsafe { IPCACHE_REST.get(*address) }.copied(),
        }
    }

    #[inline(always)]
    fn prefix_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        CIDRS.get(&Key::new(128, *address)).copied()
    }

    #[inline(always)]
    fn node(&self, number: NodeNumber) -> Option<NodeEntry> {
        NODES.get(number.0).copied()
    }

    #[inline(always)]
    fn node_address(&self, address: &Address) -> Option<NodeAddress> {
        // SAFETY: map entries are only replaced as a whole, and the value is copied immediately.
        unsafe { NODE_ADDRESSES.get(*address) }.copied()
    }

    #[inline(always)]
    fn block_around_peer(&self, set: PolicySet, flow: &Flow, direction: Direction) -> BlockEntry {
        // Copy the peer's address to the stack, because the verifier of Linux 6.1 rejects a map key
        // that points into a global function's argument.
        let peer = *flow.peer_address(direction);
        // SAFETY: map entries are only replaced as a whole, and the value is copied immediately.
        let address = unsafe { ROUTERS.get(peer) }.copied().unwrap_or(peer);
        let key = Key::new(BlockKey::SET_BITS + 128, Block { set, address });
        IP_BLOCKS.get(&key).copied().unwrap_or_default()
    }

    #[inline(always)]
    fn ipcache_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        Some(ipcache_entry(address))
    }
}

impl Rules for Maps {
    #[inline(always)]
    fn verdict(&self, key: &PolicyKey) -> RuleMatches {
        // SAFETY: policy map entries are only replaced as a whole, never modified in place.
        unsafe { POLICY.get(key) }.map_or(RuleMatches::NONE, |entry| (*entry).into())
    }

    #[inline(always)]
    fn union(&self, earlier: RuleMatches, found: RuleMatches) -> RuleMatches {
        RuleMatches(union_global(earlier.0, found.0) as u32)
    }

    #[inline(always)]
    fn opaque_zero(&self) -> u8 {
        opaque_zero() as u8
    }

    #[inline(always)]
    fn range_verdict(&self, key: &PolicyKey, bits: u8) -> RuleMatches {
        RuleMatches(range_verdict_global(key, u32::from(bits)) as u32)
    }

    #[inline(always)]
    fn range_verdicts(&self, query: &PolicyQuery, kind: u8) -> RuleMatches {
        RuleMatches(range_verdicts_global(query, u32::from(kind)) as u32)
    }

    #[inline(always)]
    fn matching_for(&self, query: &mut PolicyQuery, flow: &Flow, direction: Direction) -> u8 {
        matching_global(query, flow, direction as u32) as u8
    }

    #[inline(always)]
    fn verdicts(&self, query: &PolicyQuery, kind: u8) -> RuleMatches {
        RuleMatches(verdicts_global(query, u32::from(kind)) as u32)
    }
}

/// Returns the endpoint of the local pod that has the given IP address.
#[inline(always)]
pub fn endpoint(address: &Address) -> Option<&'static Endpoint> {
    // SAFETY: the kernel keeps the map entry valid while the program runs. If the entry is replaced
    // meanwhile, this packet may see a mixture of the old and the new endpoint.
    unsafe { ENDPOINTS.get(address) }
}

// Global functions (`extern "C"`, named `…_global` if a typed function calls them)
//
// The kernel verifies a global function once per program, with any arguments, instead of once per path that
// leads to it. Each has its own stack frame; all frames of a call chain have 512 bytes. Rules of the verifier:
// pointer arguments may be null, there are five arguments at most, and the result is one number. Most return
// a drop reason, or 0. On Linux 6.1, an argument cannot be the key or value of a map: pass a copy.

/// Returns the verdicts, such as allow or deny, of all policy rules that match a packet, combined
/// into a bitmask. See [`matching`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn matching_global(
    query: *mut PolicyQuery,
    flow: *const Flow,
    direction: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the query exclusively.
    let (Some(query), Some(flow)) = (unsafe { query.as_mut() }, unsafe { flow.as_ref() }) else {
        return 0;
    };
    let is_ingress = direction == Direction::Ingress as u32;
    let direction = if is_ingress {
        Direction::Ingress
    } else {
        Direction::Egress
    };
    matching(&Maps, query, |set| {
        Maps.block_around_peer(set, flow, direction)
    })
    .into()
}

/// Combines two [`RuleMatches`]. If the comparisons were inlined after each lookup, they would
/// multiply the paths that the verifier has to check.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn union_global(earlier: u32, found: u32) -> u64 {
    RuleMatches(earlier).union(RuleMatches(found)).0.into()
}

/// Returns the [`RuleMatches`] of the policy rules that match a packet, leaving out rules with a
/// port range. `kind` limits the lookup to one kind of peer selector.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn verdicts_global(query: *const PolicyQuery, kind: u32) -> u64 {
    // SAFETY: the verifier only allows null or a valid pointer.
    unsafe { query.as_ref() }.map_or(0, |query| u64::from(verdicts(&Maps, query, kind as u8).0))
}

/// Returns the [`RuleMatches`] of the port range rules that match a packet. `kind` limits the
/// lookup to one kind of peer selector, such as a specific identity or any peer.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn range_verdicts_global(query: *const PolicyQuery, kind: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    unsafe { query.as_ref() }.map_or(0, |query| {
        u64::from(range_verdicts(&Maps, query, kind as u8).0)
    })
}

/// Returns the verdict of the policy rule for one port range. A policy lookup makes up to 15 of
/// these calls in a loop, and a global function is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn range_verdict_global(key: *const PolicyKey, bits: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    unsafe { key.as_ref() }.map_or(0, |key| u64::from(range_verdict(&Maps, key, bits as u8).0))
}

/// Checks that a tunnel packet is not spoofed. Returns the drop reason in the lower 32 bits, or the
/// sender's identity in the upper 32 bits if the packet is valid.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn check_sender_global(
    source: *const Address,
    tunnel_source: *const Address,
    claimed: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(source), Some(tunnel_source)) = (unsafe { source.as_ref() }, unsafe {
        tunnel_source.as_ref()
    }) else {
        return u64::from(Reason::UNKNOWN_SENDER.0);
    };
    match sender::check(&Maps, source, tunnel_source, claimed, cluster_shift()) {
        Ok(sender) => u64::from(sender) << 32,
        Err(reason) => u64::from(reason.0),
    }
}

/// Converts the identity in a tunnel header from a node to this cluster's number for it, see
/// [`sender::local_identity`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn local_identity_global(node: u32, claimed: u32) -> u64 {
    let sender = Maps.node(NodeNumber(node)).map_or(claimed, |node| {
        sender::local_identity(&node, claimed, cluster_shift())
    });
    sender.into()
}

/// Looks up an address in the ipcache. Returns the node number in the upper 32 bits and the
/// identity in the lower 32 bits.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn ipcache_entry_global(address: *const Address) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let entry =
        unsafe { address.as_ref() }.and_then(|address| addresses::ipcache_entry(&Maps, address));
    let entry = entry.unwrap_or(IpcacheEntry {
        identity: identity::WORLD,
        node: NodeNumber::NONE,
    });
    u64::from(entry.node.0) << 32 | u64::from(entry.identity)
}

/// Returns the identity and the node of an address. An unknown address has the `world` identity.
#[inline(always)]
pub fn ipcache_entry(address: &Address) -> IpcacheEntry {
    let number = ipcache_entry_global(address);
    IpcacheEntry {
        identity: number as u32,
        node: NodeNumber((number >> 32) as u32),
    }
}

/// Returns the identity and the node of a source address. A source address inside a service CIDR
/// has the `world` identity.
#[inline(always)]
pub fn sender_entry(address: &Address) -> IpcacheEntry {
    let entry = ipcache_entry(address);
    let identity = if entry.identity == identity::UNKNOWN {
        identity::WORLD
    } else {
        entry.identity
    };
    IpcacheEntry { identity, ..entry }
}

/// Returns the identity of a local pod that another CNI manages during a migration. The caller must
/// already have ruled out that the address belongs to a Landbridge endpoint.
#[inline(always)]
pub fn unmanaged_pod(address: &Address) -> Option<u32> {
    if !crate::config::is_migrating() {
        return None;
    }
    let IpcacheEntry { identity, node } = ipcache_entry(address);
    let is_of_cluster = landbridge_bpf_verdict::identity::cluster_of(identity, cluster_shift())
        == crate::config::cluster();
    (node == NodeNumber::NONE && identity <= identity::MAX && is_of_cluster).then_some(identity)
}

/// Whether a packet is an ICMP error about traffic that is tunnelled to another node. Such an error
/// is legitimate only if that node sends it through the tunnel.
#[inline(always)]
pub fn is_error_of_tunnelled(flow: &Flow) -> bool {
    flow.is_error() && ipcache_entry(&flow.origin).node != NodeNumber::NONE
}

/// Looks up whether traffic to an address must be encrypted, and returns `None` if not.
///
/// If the address is the underlay IP of a node that requires encryption, returns the number that
/// identifies that node. If it lies in the pod CIDR of such a node's cluster, returns
/// [`NodeNumber::NONE`].
#[inline(always)]
pub fn encrypted(address: &Address) -> Option<NodeNumber> {
    ENCRYPTED
        .get(&Key::new(128, *address))
        .map(|node| NodeNumber(*node))
}

/// Whether packets to and from a node take the tunnel. With direct routing, only encrypted traffic
/// does.
#[inline(always)]
pub fn has_tunnel(node: NodeNumber) -> bool {
    if is_direct() {
        is_encrypted_global(node.0) != 0
    } else {
        node != NodeNumber::NONE
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_encrypted_global(node: u32) -> u64 {
    u64::from(
        node != 0
            && NODES
                .get(node)
                .is_some_and(|node| encrypted(&node.underlay).is_some()),
    )
}

#[inline(always)]
pub fn identity_of(address: &Address) -> u32 {
    match endpoint(address) {
        Some(endpoint) => endpoint.identity,
        None => ipcache_entry(address).identity,
    }
}

/// Returns 0 without letting the BPF verifier know the value. This works because the verifier stops
/// tracking a `u32` that is written to the stack as two `u16` values.
///
/// A constant that is combined with this zero becomes unknown to the verifier. The verifier then
/// checks the subsequent code once, instead of once per possible constant.
#[inline(always)]
pub fn opaque_zero() -> u32 {
    let [a, b, c, d] = 1u32.to_ne_bytes();
    let mut place = MaybeUninit::<u32>::uninit();
    let halves: *mut u16 = place.as_mut_ptr().cast();
    // SAFETY: both `u16` writes are aligned and lie within the `u32`, and together they initialize
    // it before it is read.
    let one = unsafe {
        halves.write_volatile(u16::from_ne_bytes([a, b]));
        halves.add(1).write_volatile(u16::from_ne_bytes([c, d]));
        place.as_ptr().read_volatile()
    };
    one ^ 1
}

/// Converts the return value of a global BPF function, 0 or a drop reason, into a `Result`.
#[inline(always)]
pub fn to_result(number: u64) -> Result<(), Reason> {
    match number {
        0 => Ok(()),
        reason => Err(Reason(reason as u8)),
    }
}

/// Checks the source and the identity of a packet from a tunnel, and returns the sender's identity.
/// See [`sender::check`].
///
/// # Errors
/// Returns the drop reason if the source address or the claimed identity is spoofed.
#[inline(always)]
pub fn check_sender(
    source: &Address,
    tunnel_source: &Address,
    claimed: u32,
) -> Result<u32, Reason> {
    let result = check_sender_global(source, tunnel_source, claimed);
    to_result((result as u32).into()).map(|()| (result >> 32) as u32)
}

/// Returns this cluster's number for the identity in the tunnel header of a packet from `source`.
/// Unlike [`check_sender`], this verifies nothing.
#[inline(always)]
pub fn local_identity(source: &Address, claimed: u32) -> u32 {
    local_identity_global(ipcache_entry(source).node.0, claimed) as u32
}

/// Whether an address is reserved for services, because it is in a service CIDR or is announced for
/// a load balancer.
#[inline(always)]
pub fn is_unused(address: &Address) -> bool {
    ipcache_entry(address).identity == identity::UNKNOWN
}
