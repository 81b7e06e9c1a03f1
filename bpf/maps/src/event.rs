//! The events that the BPF programs report: drops, traces, policy verdicts and service translations.

use crate::{Address, SocketTranslation};

/// An event about a packet. Record of the `EVENTS` map, a `BPF_MAP_TYPE_RINGBUF`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// When the event occurred, in nanoseconds of the kernel's monotonic clock.
    pub time: u64,
    /// Source address in the packet; `::` if the header could not be read.
    pub source: Address,
    pub destination: Address,
    /// Security identity of the source.
    pub source_identity: u32,
    /// Security identity of the destination.
    pub destination_identity: u32,
    /// Index of the interface where the program runs, 0 for a socket program.
    pub interface: u32,
    /// The source port in network byte order, or the identifier of an ICMP echo.
    pub source_port: [u8; 2],
    /// The destination port in network byte order, or the type of an ICMP message.
    pub destination_port: [u8; 2],
    /// Length of the frame in bytes, at most 65,535.
    pub len: u16,
    /// The type of the event, as the number of an [`EventKind`].
    pub kind: u8,
    /// For a drop or a policy verdict, the [`Reason`](crate::Reason) for the decision. For a trace
    /// event, the [`TracePoint`] at which the datapath saw the packet.
    pub sub_type: u8,
    /// IP protocol number.
    pub protocol: u8,
    /// The flags of the TCP header, or 0 if the packet is not TCP.
    pub tcp_flags: u8,
    /// Whether the packet is ingress or egress, as the number of a [`Direction`](crate::Direction).
    pub direction: u8,
    /// A bit set that describes the packet's role in its connection, such as [`Event::OPENS`].
    pub flags: u8,
}

impl Event {
    /// The packet opens a connection.
    pub const OPENS: u8 = 1;
    /// The packet is a reply: it travels towards the side that opened the connection.
    pub const REPLY: u8 = 2;
    /// The packet closes the connection or one direction of it.
    pub const CLOSES: u8 = 4;
    /// The packet belongs to a tracked connection. For an untracked packet, the absence of
    /// [`Event::REPLY`] does not mean that the packet is a request.
    pub const TRACKED: u8 = 8;
    /// A policy denies the packet, but [audit mode](crate::Endpoint::AUDIT) lets it through.
    pub const AUDITED: u8 = 16;
}

/// An event about the translation of a service address, for either a socket or a packet.
///
/// It shares the `EVENTS` ring buffer with [`Event`], and readers tell the two apart by length.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketEvent {
    /// When the event occurred, in nanoseconds of the kernel's monotonic clock.
    pub time: u64,
    /// The socket cookie. For an event about a packet, the socket cookie, the namespace cookie and
    /// the cgroup ID are 0.
    pub socket: u64,
    /// Cookie of the socket's network namespace.
    pub namespace: u64,
    /// ID of the application's cgroup.
    pub cgroup: u64,
    /// The service and the selected backend. The backend address is `::` if the service has none.
    pub translation: SocketTranslation,
    /// Whether a service address was translated to a backend, was translated back, or had no
    /// backend, as the number of a [`SocketPoint`].
    pub point: u8,
    /// IP protocol number.
    pub protocol: u8,
    /// The client's source port in network byte order, or 0 if the event is about a socket.
    pub client_port: [u8; 2],
    /// The client's source address, or `::` if the event is about a socket.
    pub client: Address,
}

/// The kind of an event, with the numbers of Cilium's monitor (`pkg/monitor/api/types.go`).
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EventKind {
    Drop = 1,
    /// A packet was forwarded. Reported for the first and last packets of a connection, and now and then in
    /// between.
    Trace = 4,
    /// A policy allowed or denied a new connection.
    PolicyVerdict = 5,
    /// A backend was selected for a socket or packet addressed to a service, or an application
    /// called `getpeername` on such a socket.
    ///
    /// With [`EventControl::ARRIVALS`], each message received from a backend is reported too.
    Socket = 7,
}

impl EventKind {
    pub const ALL: [Self; 4] = [Self::Drop, Self::Trace, Self::PolicyVerdict, Self::Socket];

    /// Returns the bit in [`EventControl::kinds`] that makes the BPF programs report events of this
    /// kind.
    pub const fn bit(self) -> u32 {
        1 << self as u8
    }
}

/// Where a packet was traced, with the numbers of Cilium's monitor (`pkg/monitor/api/types.go`).
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TracePoint {
    /// The packet is going to a pod on this node.
    ToEndpoint = 0,
    /// The packet is going to this node itself.
    ToHost = 2,
    /// The packet is going from a pod to the node's network stack, bound for this node or an
    /// external host.
    ToStack = 3,
    /// The packet is entering the overlay tunnel.
    ToOverlay = 4,
    /// The packet came from a pod.
    FromEndpoint = 5,
    /// The packet came from this node itself and is going to a pod.
    FromHost = 7,
    /// The packet came from another host through the node's network stack, and is going to a pod.
    FromStack = 8,
    /// The packet arrived through the overlay tunnel.
    FromOverlay = 9,
    /// The packet arrived from the underlay network.
    FromNetwork = 10,
    /// The packet is going to the underlay network.
    ToNetwork = 11,
}

impl TracePoint {
    /// All trace points. Cilium's points for proxies (1, 6) and encryption (12, 13) do not exist here.
    pub const ALL: [Self; 10] = [
        Self::ToEndpoint,
        Self::ToHost,
        Self::ToStack,
        Self::ToOverlay,
        Self::FromEndpoint,
        Self::FromHost,
        Self::FromStack,
        Self::FromOverlay,
        Self::FromNetwork,
        Self::ToNetwork,
    ];
}

/// Result of translating the address of a socket, with the numbers of Cilium's monitor.
///
/// Cilium (`pkg/monitor/datapath_sock_trace.go`) reports the addresses before and after a translation as two
/// events. Here one event has both.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SocketPoint {
    /// The connection or message was refused, because the service has no backend.
    BeforeForward = 1,
    /// The service address was replaced by a backend.
    AfterForward = 2,
    /// A backend's address was translated back to the service address, either as the sender of a
    /// received message or in the result of `getpeername`.
    AfterReverse = 4,
}

/// Which events the programs report. The only value of the `EVENT_CONTROL` map, a `BPF_MAP_TYPE_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventControl {
    /// The time at which the BPF programs stop reporting events, in nanoseconds of the monotonic
    /// clock. The reader of the events must keep extending it.
    pub expires_at: u64,
    /// A bit set of the events to report: the [`EventKind::bit`] of each kind, and optionally
    /// [`EventControl::ARRIVALS`].
    pub kinds: u32,
    /// The number of tokens that each event takes from the rate limiter's bucket ([`EventBudget`]).
    pub tokens_per_event: u32,
}

impl EventControl {
    /// A flag that requests more verbose events: one for every packet that enters the datapath and
    /// misses the flow cache, and one for every message that a socket receives.
    pub const ARRIVALS: u32 = 1 << 31;
}

/// Token bucket that limits the events of a CPU. The only value of `EVENT_BUDGET`, a
/// `BPF_MAP_TYPE_PERCPU_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventBudget {
    /// When the event rate limiter's bucket was last refilled, in nanoseconds of the monotonic
    /// clock.
    pub refilled_at: u64,
    /// The number of tokens left in the event rate limiter's bucket at the last refill. The bucket
    /// gains one token per nanosecond.
    pub tokens: u64,
    /// Number of events that were lost to the rate limit.
    pub limited: u64,
    /// Number of events that were lost because the ring buffer was full.
    pub overflowed: u64,
}
