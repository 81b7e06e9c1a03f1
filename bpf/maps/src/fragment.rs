//! BPF map types for tracking IP fragments, because only a datagram's first fragment has the ports.

use crate::Address;

/// A fragmented datagram. Key of the `FRAGMENTS` map, a `BPF_MAP_TYPE_LRU_HASH`.
///
/// RFC 791, section 3.2, and RFC 8200, section 4.5, say which fields identify a datagram.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FragmentKey {
    pub source: Address,
    pub destination: Address,
    /// The identification field of the packet. IPv4 uses the first two bytes, the others are 0.
    pub identification: [u8; 4],
    /// IP protocol number.
    pub protocol: u8,
    /// Reserved, always 0.
    pub reserved: [u8; 3],
}

/// Ports from the first fragment. Value of the `FRAGMENTS` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FragmentPorts {
    /// The source port in network byte order. For an ICMP echo, both ports hold the echo identifier.
    pub source_port: [u8; 2],
    pub destination_port: [u8; 2],
    /// The port that policy rules are compared with: the destination port, or the ICMP type.
    pub policy_port: [u8; 2],
    /// Reserved, always 0.
    pub reserved: [u8; 2],
}

/// The number of out-of-order fragments that each BPF hook can buffer until the first fragment of
/// their datagram arrives. When the buffer is full, a new fragment replaces the oldest.
pub const HELD_FRAGMENTS_PER_HOOK: u32 = 128;
/// Number of hooks that buffer out-of-order fragments: `from_pod`, `from_overlay` and
/// `from_uplink`. A flood at one hook does not evict the fragments of another hook.
pub const HOLDING_HOOKS: u32 = 3;
/// The size in bytes of the largest out-of-order fragment that can be buffered: a jumbo frame.
pub const MAX_HELD_LEN: usize = 9216;

/// Tracks which of a BPF hook's buffers for out-of-order fragments (`HELD_FRAGMENTS`) are in use.
/// Value of the `HELD_SLOTS` map, a `BPF_MAP_TYPE_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct HeldSlots {
    /// The number of out-of-order fragments that have been buffered so far.
    pub next: u32,
    /// When the last fragment was buffered, in the unit of
    /// [`ConnectionEntry::expires_at`](crate::ConnectionEntry::expires_at).
    pub last_time: u32,
    /// The state of each fragment buffer: a hash of the datagram in the upper half, and a timestamp
    /// in the lower half. 0 means that the buffer is free, and 1 that its fragment is being copied.
    pub states: [u64; HELD_FRAGMENTS_PER_HOOK as usize],
}

/// A fragment that arrived before the first fragment of its datagram. Value of the `HELD_FRAGMENTS`
/// map, a `BPF_MAP_TYPE_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct HeldFragment {
    /// The tunnel source address and identity, if the fragment arrived through a tunnel.
    pub tunnel: [u32; 5],
    pub len: u32,
    pub frame: [u8; MAX_HELD_LEN],
}
