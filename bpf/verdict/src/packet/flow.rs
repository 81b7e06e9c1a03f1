//! The parsed headers of a packet.

use landbridge_bpf_maps::{Address, ConnectionKey, Direction, NodeConfig};

use super::{has_ports, icmp};

/// The parsed headers of a packet, and the connection that it belongs to.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    pub source: Address,
    pub destination: Address,
    /// The source address used to find the packet's connection. It equals `source`, except for an
    /// ICMP error, which may come from a router: then it is the destination of the packet that
    /// caused the error.
    pub origin: Address,
    /// The source port in network byte order. For an ICMP echo, this is the identifier. It is 0 for
    /// protocols without ports.
    pub source_port: [u8; 2],
    /// The destination port in network byte order. For an ICMP echo, this is the identifier. It is
    /// 0 for protocols without ports.
    pub destination_port: [u8; 2],
    /// The port that policy checks: the destination port of TCP, UDP and SCTP, the type of ICMP.
    pub policy_port: [u8; 2],
    /// IP protocol of the connection. For an ICMP error, this is the protocol of the quoted packet.
    pub protocol: u8,
    /// The IP protocol that policies match. For an ICMP error, this is ICMP, not the quoted protocol.
    pub policy_protocol: u8,
    /// The packet's IPv4 time to live or IPv6 hop limit.
    pub ttl: u8,
    /// The IP version, 4 or 6.
    pub version: u8,
    /// Whether the packet is unfragmented, a first fragment or a later fragment. The ports of a later
    /// fragment are 0 until [`fill_in_ports`](crate::fragment::fill_in_ports) sets them.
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
    /// The packet's arrival time, in [`coarse_time`](crate::conntrack::coarse_time) ticks.
    pub time: u32,
}

/// Whether a packet's service address was translated to a backend, and which connection tracking
/// entries (egress, ingress) are marked so that replies are translated back.
///
/// The source of a reply that matches a marked entry is rewritten to the service address.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Translated(pub u8);

impl Translated {
    pub const NOT: Self = Self(0);
    /// A local pod sent the packet to a service. The pod's connection tracking entry is marked, so
    /// that replies get the service address as their source.
    pub const FOR_POD: Self = Self(Direction::Egress as u8);
    /// An external client sent the packet to a service. There is no client pod at which replies
    /// could be translated back to the service address, so the backend's connection tracking entry
    /// is marked for that translation.
    pub const FOR_EXTERNAL: Self = Self(Direction::Egress as u8 | Direction::Ingress as u8);

    /// Returns 1 if the connection tracking entry for `direction` must be marked for translating
    /// replies back to the service address, otherwise 0.
    ///
    /// The result is a number so that callers can avoid a branch, which is costly to verify.
    #[inline(always)]
    #[must_use]
    pub const fn applies_to(self, direction: Direction) -> u32 {
        const { assert!(Direction::Ingress as u8 == 1 && Direction::Egress as u8 == 2) };
        let direction_bit = self.0 & direction as u8;
        ((direction_bit | direction_bit >> 1) & 1) as u32
    }
}

/// The kind of an ICMP message.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IcmpKind(pub u8);

impl IcmpKind {
    /// Any packet that is neither an ICMP request nor an ICMP error, such as an echo reply or a TCP
    /// segment.
    pub const OTHER: Self = Self(0);
    /// An ICMP echo or timestamp request. Its replies carry the same identifier.
    pub const REQUEST: Self = Self(1);
    /// An ICMP error, which quotes the packet that caused it.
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

    /// Whether the packet is an unfragmented echo request that may be a health probe. The
    /// identifier 0 is excluded, because agents use it to send notifications to each other.
    #[inline(always)]
    pub fn may_be_probe(&self) -> bool {
        let is_echo = matches!(self.policy_port, [0, 8 | 128]);
        self.is_request()
            && is_echo
            && self.fragment == Fragment::WHOLE
            && self.source_port != [0; 2]
    }

    /// Whether the destination port lies in `range`, the node's `NodePort` range from
    /// [`NodeConfig::node_ports`].
    #[inline(always)]
    pub fn is_for_node_port(&self, range: [u16; 2]) -> bool {
        has_ports(self.protocol) && NodeConfig::is_node_port(range, self.destination_port)
    }

    /// Whether a pod called a service and is itself the backend.
    #[inline(always)]
    pub fn is_hairpin(&self) -> bool {
        self.translated != Translated::NOT && self.origin == self.destination
    }

    /// Returns the peer's address from an endpoint's point of view: the source of an ingress packet,
    /// or the destination of an egress packet.
    #[inline(always)]
    pub const fn peer_address(&self, direction: Direction) -> &Address {
        match direction {
            Direction::Ingress => &self.source,
            Direction::Egress => &self.destination,
        }
    }

    /// Returns the key of the connection that this packet belongs to if the initiator sent it.
    /// `endpoint_tag` identifies the endpoint that sees the packet in `direction`.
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
