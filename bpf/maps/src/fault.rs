//! Faults that drills inject into the traffic with other nodes.

use crate::{Address, Direction};

/// Maximum number of injected faults that a node can have at once. Each fault is identified by a
/// number below this limit.
pub const FAULTS_LEN: u32 = 8;
/// Largest number of clusters, nodes and backends with faults.
pub const FAULT_TARGETS_LEN: u32 = 1 << 12;

/// An effect on packets, until a deadline. Value of the `FAULTS` map, a `BPF_MAP_TYPE_HASH` with the number of the fault as
/// key.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fault {
    /// Nanoseconds since the machine was started (`CLOCK_BOOTTIME`). The programs ignore the fault from then on, even if
    /// nothing deletes the entry.
    pub deadline: u64,
    /// Share of packets to lose, in thousandths.
    pub loss: u32,
    /// [`Fault::TO`] and the other flags.
    pub flags: u32,
    /// Additional time on each way that the fault acts on. The node holds its own packets for all of it.
    pub delay_millis: u32,
    /// Index of the interface to the agent, which holds delayed packets.
    pub hold_interface: u32,
}

impl Fault {
    /// Acts on packets to the target.
    pub const TO: u32 = 1;
    /// Acts on packets from the target.
    pub const FROM: u32 = 2;
    /// Refuses new TCP connections to the target.
    pub const REFUSE: u32 = 4;

    /// The value of [`Fault::loss`] that loses all packets.
    pub const ALL: u32 = 1000;

    /// Whether the fault acts on packets in this direction, as the node sees it.
    #[must_use]
    pub const fn acts_on(&self, direction: Direction) -> bool {
        let flag = match direction {
            Direction::Egress => Self::TO,
            Direction::Ingress => Self::FROM,
        };
        self.flags & flag != 0
    }
}

/// What the BPF programs have to know about a packet that the agent holds. It replaces the link-layer addresses, the first 12
/// bytes of the frame.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeldPacket {
    /// Identity of the sender, below [`HeldPacket::MARK`].
    marked_identity: u32,
    /// Number of the node behind a tunnel; with direct routing, the index of the uplink.
    pub way: u32,
    pub millis: u32,
}

impl HeldPacket {
    /// Marks a frame whose MAC addresses have been replaced with the metadata of a delayed packet.
    const MARK: u32 = 0x4c << 24;

    /// `identity` has 24 bits, as in a tunnel header.
    #[must_use]
    pub const fn new(identity: u32, way: u32, millis: u32) -> Self {
        Self {
            marked_identity: identity & 0xff_ffff | Self::MARK,
            way,
            millis,
        }
    }

    #[must_use]
    pub const fn is_valid(&self) -> bool {
        self.marked_identity >> 24 == Self::MARK >> 24
    }

    #[must_use]
    pub const fn identity(&self) -> u32 {
        self.marked_identity & 0xff_ffff
    }

    /// Reads the beginning of a frame. `None` if the programs did not write it.
    #[must_use]
    pub fn of(frame: &[u8]) -> Option<Self> {
        let (words, _) = frame
            .first_chunk::<{ size_of::<Self>() }>()?
            .as_chunks::<4>();
        let [marked_identity, way, millis] = *words.first_chunk()?;
        let held = Self {
            marked_identity: u32::from_ne_bytes(marked_identity),
            way: u32::from_ne_bytes(way),
            millis: u32::from_ne_bytes(millis),
        };
        held.is_valid().then_some(held)
    }
}

/// A cluster, a node, or a port of a backend. Key of the `FAULT_TARGETS` map, a `BPF_MAP_TYPE_HASH`.
///
/// The value is a bit set with the numbers of its faults.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FaultTarget {
    /// Address of a backend, or underlay address of a node; `::` for a cluster.
    pub address: Address,
    /// ID of a cluster, otherwise 0.
    pub cluster: u32,
    /// Port of a backend in network byte order, otherwise 0.
    pub port: [u8; 2],
    /// IP protocol number of a backend's port, otherwise 0.
    pub protocol: u8,
    /// Reserved, always 0.
    pub reserved: u8,
}

impl FaultTarget {
    /// All nodes of a cluster.
    #[must_use]
    pub const fn cluster(id: u32) -> Self {
        Self {
            address: Address([0; 16]),
            cluster: id,
            port: [0; 2],
            protocol: 0,
            reserved: 0,
        }
    }

    /// The node with an underlay address.
    #[must_use]
    pub const fn node(underlay: Address) -> Self {
        Self {
            address: underlay,
            cluster: 0,
            port: [0; 2],
            protocol: 0,
            reserved: 0,
        }
    }

    #[must_use]
    pub const fn backend(address: Address, port: [u8; 2], protocol: u8) -> Self {
        Self {
            address,
            cluster: 0,
            port,
            protocol,
            reserved: 0,
        }
    }
}
