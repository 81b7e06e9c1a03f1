//! The BFD sessions that the datapath keeps up while the agent is away.

use crate::Address;

/// Size of the `BFD_SESSIONS` map, a `BPF_MAP_TYPE_HASH`.
pub const BFD_SESSIONS_LEN: u32 = 256;

/// Key of the `BFD_SESSIONS` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BfdKey {
    pub router: Address,
    /// The node's address in the session.
    pub local: Address,
}

/// Value of the `BFD_SESSIONS` map: how to answer a router whose session is up.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BfdStandIn {
    /// When the agent's next packet is overdue, in nanoseconds of `CLOCK_MONOTONIC`. From then on,
    /// the datapath answers.
    pub active_from_ns: u64,
    /// When the datapath last answered, on the same clock, or 0. The programs write this field.
    pub answered_at_ns: u64,
    /// The control packet to answer with, as six words in network byte order.
    pub packet: [u32; 6],
    /// The UDP source port of the node's packets, in network byte order.
    pub source_port: [u8; 2],
    pub padding: [u8; 6],
}
