//! BPF map types for the network faults that failure drills inject into traffic with other nodes.

use crate::{Address, Direction};

/// Maximum number of injected faults that a node can have at once. Each fault is identified by a
/// number below this limit.
pub const FAULTS_LEN: u32 = 8;
/// The maximum number of clusters, nodes and backends that injected faults can target at once.
pub const FAULT_TARGETS_LEN: u32 = 1 << 12;

/// An injected fault that drops, delays or refuses packets until a deadline. Value of the `FAULTS`
/// map, a `BPF_MAP_TYPE_HASH` keyed by fault number.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fault {
    /// When the fault ends, in nanoseconds since boot (`CLOCK_BOOTTIME`). The BPF programs ignore
    /// the fault from then on, even if its map entry is never deleted.
    pub deadline: u64,
    /// The fraction of packets to drop, in thousandths.
    pub loss: u32,
    /// A bit set that selects the fault's directions and behavior, such as [`Fault::TO`].
    pub flags: u32,
    /// The delay in milliseconds for each direction that the fault affects. The node applies the
    /// sum of both directions to its outgoing packets.
    pub delay_millis: u32,
    /// The index of the interface that passes packets to the agent, which holds them to inject the
    /// delay.
    pub hold_interface: u32,
}

impl Fault {
    /// The fault affects packets sent to the targeted cluster, node or backend.
    pub const TO: u32 = 1;
    /// The fault affects packets received from the targeted cluster, node or backend.
    pub const FROM: u32 = 2;
    /// The fault refuses new TCP connections to its target.
    pub const REFUSE: u32 = 4;

    /// The value of [`Fault::loss`] for 100% packet loss.
    pub const ALL: u32 = 1000;

    /// Whether the injected fault affects the packets that this node sends (egress) or receives
    /// (ingress), as selected by `direction`.
    #[must_use]
    pub const fn acts_on(&self, direction: Direction) -> bool {
        let flag = match direction {
            Direction::Egress => Self::TO,
            Direction::Ingress => Self::FROM,
        };
        self.flags & flag != 0
    }
}

/// The metadata that the BPF programs need to forward a packet after the agent has delayed it. The
/// metadata overwrites the MAC addresses in the first 12 bytes of the frame.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeldPacket {
    /// The sender's security identity in the low 24 bits, and a fixed marker byte in the high 8 bits.
    marked_identity: u32,
    /// Where to forward the packet after the injected delay: the destination's node number for a
    /// tunnel, or the uplink's interface index with direct routing.
    pub way: u32,
    pub millis: u32,
}

impl HeldPacket {
    /// Marks a frame that a drill is delaying, whose MAC addresses hold forwarding metadata
    /// instead.
    const MARK: u32 = 0x4c << 24;

    /// Creates the metadata that is needed to forward a packet after an injected delay. Only the
    /// low 24 bits of the sender's security `identity` are kept, as in a tunnel header.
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

    /// Parses the forwarding metadata that the BPF programs write at the start of a frame when they
    /// pass it to the agent for an injected delay. Returns `None` if the frame has none.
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

/// The cluster, node or backend port that an injected fault targets. Key of the `FAULT_TARGETS` map,
/// a `BPF_MAP_TYPE_HASH`.
///
/// The map's value is a bit set of the fault numbers that apply to the target.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FaultTarget {
    /// Address of a backend, or underlay address of a node; `::` for a cluster.
    pub address: Address,
    /// The ID of the targeted cluster, or 0 if the target is a node or backend.
    pub cluster: u32,
    /// The targeted backend port in network byte order, or 0 if the target is a cluster or node.
    pub port: [u8; 2],
    /// The IP protocol of the targeted backend port, or 0 if the target is a cluster or node.
    pub protocol: u8,
    /// Reserved, always 0.
    pub reserved: u8,
}

impl FaultTarget {
    /// Returns the fault target that covers all nodes of a cluster.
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

    /// Returns the fault target for the node with this underlay address.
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
