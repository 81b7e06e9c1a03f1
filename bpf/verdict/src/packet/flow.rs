//! The parsed headers of a packet.

use landbridge_bpf_maps::{Address, ConnectionKey, Direction, NodeConfig};

use super::{has_ports, icmp};

/// The parsed headers of a packet, and the connection that it belongs to.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    pub source: Address,
    pub destination: Address,
    /// The sender within the connection. It equals `source`, except for ICMP errors: those may come from a
    /// router, and `origin` is the host that the quoted packet was for.
    pub origin: Address,
    /// Port at `origin` in network byte order; the identifier of an ICMP echo; 0 for protocols without ports.
    pub source_port: [u8; 2],
    /// Port at `destination`, with the same encoding as `source_port`.
    pub destination_port: [u8; 2],
    /// The port that policy checks: the destination port of TCP, UDP and SCTP, the type of ICMP.
    pub policy_port: [u8; 2],
    /// IP protocol of the connection. For an ICMP error, this is the protocol of the quoted packet.
    pub protocol: u8,
    /// IP protocol of the packet itself.
    pub policy_protocol: u8,
    /// Time to live, or hop limit.
    pub ttl: u8,
    /// The IP version, 4 or 6.
    pub version: u8,
    /// Later fragments have ports of 0 until [`fill_in_ports`](crate::fragment::fill_in_ports).
    pub fragment: Fragment,
    /// Flags of the TCP header, or [`SCTP_INIT`](super::SCTP_INIT), otherwise 0.
    pub tcp_flags: u8,
    /// Offset of the transport header in the frame.
    pub transport: u16,
    /// Identification field that all fragments of a datagram share; meaningless for a whole datagram.
    pub identification: [u8; 4],
    pub icmp_kind: IcmpKind,
    /// Whether `destination` was a service address and was replaced by a backend, see
    /// [`service_nat`](crate::service_nat).
    pub translated: Translated,
    /// Arrival time, see [`coarse_time`](crate::conntrack::coarse_time).
    pub time: u32,
}

/// Whether a packet was sent to a service, and which connection entries are marked for it.
///
/// Replies that match a marked entry get the service's address as their source.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Translated(pub u8);

impl Translated {
    pub const NOT: Self = Self(0);
    /// Sent by a pod of this node: the entry at the pod is marked.
    pub const FOR_POD: Self = Self(Direction::Egress as u8);
    /// Sent by a client outside of the mesh, which has no endpoint here: the entry at the backend is marked,
    /// too, because replies leave there.
    pub const FOR_EXTERNAL: Self = Self(Direction::Egress as u8 | Direction::Ingress as u8);

    /// Returns 1 if the entries of this direction are marked, otherwise 0.
    ///
    /// A number, because the verifier would follow both ways of a branch.
    #[inline(always)]
    #[must_use]
    pub const fn applies_to(self, direction: Direction) -> u32 {
        const { assert!(Direction::Ingress as u8 == 1 && Direction::Egress as u8 == 2) };
        let noted = self.0 & direction as u8;
        ((noted | noted >> 1) & 1) as u32
    }
}

/// The kind of an ICMP message.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IcmpKind(pub u8);

impl IcmpKind {
    /// The packet is an ICMP reply, or is not an ICMP message.
    pub const OTHER: Self = Self(0);
    /// An echo or timestamp request: it has the identifier of its replies.
    pub const REQUEST: Self = Self(1);
    /// An error about a packet of another connection.
    pub const ERROR: Self = Self(2);

    #[inline(always)]
    #[must_use]
    pub const fn of(protocol: u8, kind: u8) -> Self {
        if icmp::is_error(protocol, kind) {
            Self::ERROR
        } else if icmp::is_request(protocol, kind) {
            Self::REQUEST
        } else {
            Self::OTHER
        }
    }
}

/// Which part of a datagram a packet is.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fragment(pub u8);

impl Fragment {
    pub const WHOLE: Self = Self(0);
    /// The first fragment, which has the ports.
    pub const FIRST: Self = Self(1);
    pub const LATER: Self = Self(2);
}

impl Flow {
    #[inline(always)]
    pub fn is_error(&self) -> bool {
        self.icmp_kind == IcmpKind::ERROR
    }

    #[inline(always)]
    pub fn is_request(&self) -> bool {
        self.icmp_kind == IcmpKind::REQUEST
    }

    /// Whether the packet is an unfragmented echo request that may be a health probe. Echo requests
    /// with the identifier 0 are notices for the agent instead.
    #[inline(always)]
    pub fn may_be_probe(&self) -> bool {
        let is_echo = matches!(self.policy_port, [0, 8 | 128]);
        self.is_request()
            && is_echo
            && self.fragment == Fragment::WHOLE
            && self.source_port != [0; 2]
    }

    /// Whether the destination port is in the range of [`NodeConfig::node_ports`].
    #[inline(always)]
    pub fn is_for_node_port(&self, range: [u16; 2]) -> bool {
        has_ports(self.protocol) && NodeConfig::is_node_port(range, self.destination_port)
    }

    /// Whether a pod called a service and is itself the backend.
    #[inline(always)]
    pub fn is_hairpin(&self) -> bool {
        self.translated != Translated::NOT && self.origin == self.destination
    }

    /// The address of the other side of an endpoint that sees the packet in `direction`.
    #[inline(always)]
    pub const fn peer_address(&self, direction: Direction) -> &Address {
        match direction {
            Direction::Ingress => &self.source,
            Direction::Egress => &self.destination,
        }
    }

    /// The connection that this packet belongs to if it comes from the initiator. `endpoint` is the tag of
    /// the endpoint that sees it in `direction`.
    #[inline(always)]
    pub fn connection(&self, direction: Direction, endpoint_tag: u16) -> ConnectionKey {
        ConnectionKey {
            source: self.origin,
            destination: self.destination,
            source_port: self.source_port,
            destination_port: self.destination_port,
            protocol: self.protocol,
            direction: direction as u8,
            endpoint_tag,
        }
    }

    /// Returns the key of the connection that this packet belongs to if the packet is a reply.
    #[inline(always)]
    pub fn replied_connection(&self, direction: Direction, endpoint_tag: u16) -> ConnectionKey {
        ConnectionKey {
            source: self.destination,
            destination: self.origin,
            source_port: self.destination_port,
            destination_port: self.source_port,
            protocol: self.protocol,
            direction: direction.opposite() as u8,
            endpoint_tag,
        }
    }
}
