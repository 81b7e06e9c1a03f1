//! The flow cache: packets of a known flow are forwarded without a policy lookup.

use crate::Address;

/// Identifies a flow: one direction of a TCP or UDP connection at one interface.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Eq)]
pub struct FlowKey {
    pub source: Address,
    pub destination: Address,
    /// The source port, in network byte order.
    pub source_port: [u8; 2],
    pub destination_port: [u8; 2],
    /// Index of the interface that the packets arrived through, 0 for packets of the node itself.
    ///
    /// Because the interface is part of the key, a pod that spoofs the address of another pod does
    /// not match that pod's flow.
    pub interface: u32,
    /// IP protocol number.
    pub protocol: u8,
    /// The BPF program that handles the flow, as the number of a [`Hook`].
    pub hook: u8,
    /// IP version, 4 or 6. An IPv6 packet with a mapped IPv4 address is not part of the IPv4 flow, and is
    /// dropped.
    pub version: u8,
    /// Reserved for later use, always 0.
    pub reserved: u8,
}

impl FlowKey {
    #[inline]
    #[expect(
        unsafe_code,
        reason = "the compiler splits every safe conversion from bytes to words"
    )]
    const fn words(&self) -> [u32; 11] {
        // SAFETY: both types have the same size, and all bytes are valid for both.
        unsafe { core::mem::transmute(*self) }
    }
}

/// Compares flow keys word by word without a branch per word, which takes the fewest BPF
/// instructions.
impl PartialEq for FlowKey {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        let others = other.words();
        self.words()
            .into_iter()
            .zip(others)
            .fold(0, |differing_bits, (a, b)| differing_bits | (a ^ b))
            == 0
    }
}

/// Identifies which BPF program, and thus which point in the datapath, a flow cache entry applies
/// to.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// The `from_pod` program, which handles packets from local pods.
    FromPod = 1,
    /// The `from_overlay` program, which handles packets from the tunnel.
    FromOverlay = 2,
    /// The `from_uplink` program, which handles packets from the underlay network.
    FromUplink = 3,
    /// The `to_uplink` program, which handles packets to the underlay network.
    ToUplink = 4,
}

/// The number of flows that each CPU can store in the flow cache (`KNOWN_FLOWS`), a power of two.
pub const KNOWN_FLOWS_LEN: u32 = 1 << 13;

/// A cached forwarding decision for a flow. Value of the `KNOWN_FLOWS` map, a `BPF_MAP_TYPE_ARRAY`.
///
/// Each CPU uses its own section of the array, so that CPUs do not write to each other's cache
/// lines. A flow's hash selects its entry, and on a collision the new flow replaces the old flow.
/// The map is an array because the kernel inlines array lookups.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachedFlow {
    pub key: FlowKey,
    /// The value of the `GENERATION` counter when the decision was cached. The agent increments the
    /// counter when it changes the maps, which invalidates the cached decision.
    pub generation: u32,
    /// When the cached decision expires, in jiffies. The next packet then takes the slow path, which
    /// keeps the connection tracking entry alive.
    pub expires_at: u64,
    /// Where the flow's packets are forwarded, as the number of a [`ForwardTo`].
    pub forward_to: u16,
    /// The size in bytes of the largest packet that fits into the tunnel, or 0 for no limit.
    pub mtu: u16,
    /// Interface index of the uplink, or of the node's end of the receiving pod's veth pair.
    pub interface: u32,
    /// Destination and source MAC address for the receiving pod, as they are in a frame.
    pub mac_addresses: [u32; 3],
    /// Security identity in the tunnel header, for packets to or from a tunnel.
    pub identity: u32,
    /// Underlay address of the other end of the tunnel, for packets to or from a tunnel.
    pub tunnel_remote: Address,
}

/// The next hop of the packets of a flow.
#[repr(u16)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardTo {
    /// The packets are forwarded to a pod on this node.
    Pod = 1,
    Tunnel = 2,
    /// The packets are forwarded to the underlay network without a tunnel.
    Uplink = 3,
    /// The packets are passed to the network stack of this node.
    Stack = 4,
    /// The packets are neither from nor to a pod, so they pass unchanged and are left out of the
    /// packet counters.
    PassThrough = 5,
}

/// Number of entries of the `GENERATION` map, a `BPF_MAP_TYPE_ARRAY` with one counter.
///
/// The agent increments the counter before it changes maps that decisions depend on, and again afterwards.
/// While it is odd, the programs neither use nor fill the flow cache. If the agent dies during a change, the
/// counter stays odd and every packet gets a full lookup.
pub const GENERATION_LEN: u32 = 1;
