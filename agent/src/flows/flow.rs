//! Defines a flow: a datapath event together with the names of the pods, services and policies involved.
//!
//! ```text
//! events of the BPF programs ─► FlowResolver ─► Flow ─► hubble::message
//!                                  ▲
//!                               NodeView: names, policies, endpoints
//! ```
//!
//! Flows use the codes and terms of Cilium's monitor and of Hubble, so that converting a flow to a
//! Hubble message only copies fields.

mod host_names;
mod resolver;
mod shared;
mod socket_owners;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_agent_mesh::{AddressName, PolicyExplanation, PolicyLookup};
use landbridge_bpf_maps::{
    Address, Direction, Event, EventKind, PolicyVerdict, Reason, SocketEvent, SocketPoint,
    SocketTranslation, TracePoint, identity,
};
use landbridge_kvstore_schema::{Label, Labels, NumericIdentity};
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::dns::DnsEvent;
use landbridge_proxy_contract::events::{Details, RequestCount, RequestEvent};
use rustix::time::{ClockId, clock_gettime};

pub(crate) use landbridge_bpf_verdict::packet::protocol::{ICMP, ICMP6, SCTP, TCP, UDP};
pub(crate) use resolver::FlowResolver;

use self::socket_owners::SocketOwner;

/// The trace points at which a packet enters the datapath. They are reported only while
/// `landbridge-agent monitor --arrivals` runs.
pub(crate) const ARRIVALS: [TracePoint; 5] = {
    use TracePoint::{FromEndpoint, FromHost, FromNetwork, FromOverlay, FromStack};
    [FromEndpoint, FromHost, FromNetwork, FromOverlay, FromStack]
};

/// The event flags of a packet that created a connection tracking entry.
const OPENS_TRACKED: u8 = Event::OPENS | Event::TRACKED;

/// An observed packet, service translation, DNS message or L7 request.
///
/// The agent keeps many flows in memory, so pod and service names are reference counted.
#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct Flow {
    pub(crate) time: SystemTime,
    pub(crate) verdict: Verdict,
    /// The traffic direction, as seen from the local endpoint.
    pub(crate) direction: Direction,
    /// Why the traffic was dropped. It is set if the verdict is [`Verdict::Dropped`].
    pub(crate) drop_reason: Option<Reason>,
    /// The source of the flow, or `None` for a socket event whose application is unknown.
    pub(crate) source: Option<FlowEndpoint>,
    /// The destination of the flow, or `None` if the called service has no backend.
    pub(crate) destination: Option<FlowEndpoint>,
    /// IP protocol number.
    pub(crate) protocol: u8,
    pub(crate) details: FlowDetails,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) enum FlowDetails {
    Packet(PacketDetails),
    Socket(Box<SocketDetails>),
    /// A DNS query or response that the proxy has seen.
    Dns(Box<DnsEvent>),
    /// A request or response of another L7 protocol that the proxy has seen.
    Request(Box<RequestEvent>),
}

/// Counts all L7 requests that the proxy handled in about one second. Under load, only some of these
/// requests are also reported as flows.
#[derive(Debug)]
pub(crate) struct RequestCounts {
    pub(crate) time: SystemTime,
    pub(crate) counts: Vec<(ConnectionEnds, RequestCount)>,
}

/// The client and the server of a proxied connection.
#[derive(Debug)]
pub(crate) struct ConnectionEnds {
    pub(crate) client: FlowEndpoint,
    pub(crate) server: FlowEndpoint,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct PacketDetails {
    pub(crate) kind: EventKind,
    /// The point in the datapath where the packet was observed. It is set for trace events.
    pub(crate) trace_point: Option<TracePoint>,
    /// Flags of the TCP header, 0 for other protocols.
    pub(crate) tcp_flags: u8,
    pub(crate) icmp_type: Option<u16>,
    /// Whether the packet created a connection tracking entry.
    pub(crate) opens: bool,
    /// Whether the packet belongs to the reply direction of its connection, if that is known.
    pub(crate) is_reply: Option<bool>,
    /// Whether the packet is encrypted with WireGuard between the nodes.
    pub(crate) is_encrypted: bool,
    /// Length of the frame in bytes.
    pub(crate) length: u16,
    /// The index of the network interface whose BPF program reported the packet.
    pub(crate) interface: u32,
    /// The policies that allowed or denied the packet. It is only set if the current policies still
    /// produce the same verdict.
    pub(crate) policy: Option<Arc<PolicyExplanation>>,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct SocketDetails {
    pub(crate) point: SocketPoint,
    /// The service that the application called.
    pub(crate) service: FlowEndpoint,
    pub(crate) cookie: u64,
    pub(crate) cgroup_id: u64,
}

/// Source or destination of a flow.
#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct FlowEndpoint {
    pub(crate) address: IpAddr,
    /// The address that the endpoint has in its own cluster, if `address` is an alias. It is behind
    /// a pointer, so that flows without aliases stay small.
    pub(crate) real_address: Option<Arc<IpAddr>>,
    /// The port number, or 0 for protocols without ports.
    pub(crate) port: u16,
    /// Security identity, 0 if unknown.
    pub(crate) identity: u32,
    pub(crate) name: Option<Arc<AddressName>>,
    /// Labels of a pod, if they are known.
    pub(crate) labels: Option<Labels>,
}

/// The names, security identities and policies that were looked up to turn a batch of datapath
/// events into flows.
#[derive(Debug, Default)]
struct FlowNames {
    addresses: BTreeMap<IpAddr, Arc<AddressName>>,
    node_ports: BTreeMap<(u16, u8), Arc<AddressName>>,
    identities: BTreeMap<IpAddr, u32>,
    /// See [`Names::unread_pods`](crate::datapath::view::Names::unread_pods).
    unread_pods: BTreeSet<u32>,
    labels: BTreeMap<u32, Labels>,
    policies: BTreeMap<PolicyLookup, Arc<PolicyExplanation>>,
    encrypted: BTreeSet<IpAddr>,
    real_addresses: BTreeMap<IpAddr, Arc<IpAddr>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Verdict {
    Forwarded,
    Dropped,
    /// Policies deny the packet, but audit mode forwards it.
    Audit,
    /// A service address was translated to a backend, for a socket or a new connection.
    Translated,
}

impl From<landbridge_proxy_contract::Verdict> for Verdict {
    fn from(verdict: landbridge_proxy_contract::Verdict) -> Self {
        match verdict {
            landbridge_proxy_contract::Verdict::Allowed => Self::Forwarded,
            landbridge_proxy_contract::Verdict::Denied => Self::Dropped,
            landbridge_proxy_contract::Verdict::Audited => Self::Audit,
        }
    }
}

/// Returns Hubble's name for the point in the datapath at which a packet was observed.
pub(crate) const fn trace_point_name(point: TracePoint) -> &'static str {
    match point {
        TracePoint::ToEndpoint => "to-endpoint",
        TracePoint::ToHost => "to-host",
        TracePoint::ToStack => "to-stack",
        TracePoint::ToOverlay => "to-overlay",
        TracePoint::FromEndpoint => "from-endpoint",
        TracePoint::FromHost => "from-host",
        TracePoint::FromStack => "from-stack",
        TracePoint::FromOverlay => "from-overlay",
        TracePoint::FromNetwork => "from-network",
        TracePoint::ToNetwork => "to-network",
    }
}

/// Converts the monotonic time of events to wall-clock time.
#[derive(Clone, Copy, Debug)]
struct EventClock {
    monotonic: Duration,
    wall: SystemTime,
}

impl EventClock {
    fn now() -> Self {
        let monotonic = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
        Self {
            monotonic,
            wall: SystemTime::now(),
        }
    }

    fn time_of(self, nanoseconds: u64) -> SystemTime {
        let age = self
            .monotonic
            .saturating_sub(Duration::from_nanos(nanoseconds));
        self.wall.checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH)
    }
}

/// Returns whether audit mode forwarded a packet that policies deny.
pub(crate) const fn is_audited(event: &Event) -> bool {
    event.kind == EventKind::PolicyVerdict as u8 && event.flags & Event::AUDITED != 0
}

/// Returns whether policies dropped the packet.
pub(crate) const fn is_by_policy(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::POLICY_DENIED | Reason::POLICY_DENIED_BY_DENYLIST
    )
}

/// Returns whether a packet was dropped before service translation, so that its destination is
/// still the service address.
const fn is_refused_call(event: &Event) -> bool {
    event.kind == EventKind::Drop as u8
        && matches!(
            Reason(event.sub_type),
            Reason::NO_SERVICE_BACKEND | Reason::FORBIDDEN_SOURCE
        )
}

/// Returns whether a packet goes through WireGuard. Packets between two node IPs do not, and
/// neither do packets that were dropped as unencrypted.
fn is_encrypted(event: &Event, names: &FlowNames) -> bool {
    let is_trace = event.kind == EventKind::Trace as u8;
    let is_plain = if is_trace {
        [TracePoint::ToNetwork, TracePoint::FromNetwork]
            .iter()
            .any(|point| *point as u8 == event.sub_type)
    } else {
        matches!(
            Reason(event.sub_type),
            Reason::UNENCRYPTED | Reason::INVALID_SOURCE
        )
    };

    let is_node = |identity| matches!(identity, identity::HOST | identity::REMOTE_NODE);
    let is_between_nodes = is_node(event.source_identity) && is_node(event.destination_identity);
    !is_plain
        && !is_between_nodes
        && [event.source, event.destination]
            .iter()
            .any(|end| names.encrypted.contains(&(*end).into()))
}

/// Builds the query that finds the policies behind a packet's verdict. Returns `None` if the event
/// is not a policy decision.
fn policy_lookup(event: &Event) -> Option<PolicyLookup> {
    let is_policy_drop =
        event.kind == EventKind::Drop as u8 && is_by_policy(Reason(event.sub_type));
    if !is_policy_drop && event.kind != EventKind::PolicyVerdict as u8 {
        return None;
    }

    let protocol = event.protocol;
    let port = event.destination_port;
    Some(if event.direction == Direction::Ingress as u8 {
        PolicyLookup {
            pod: event.destination,
            direction: Direction::Ingress,
            peer: event.source_identity,
            peer_address: event.source,
            protocol,
            port,
        }
    } else {
        PolicyLookup {
            pod: event.source,
            direction: Direction::Egress,
            peer: event.destination_identity,
            peer_address: event.destination,
            protocol,
            port,
        }
    })
}

/// Returns the policies that allowed or denied a packet.
///
/// Returns `None` if the policies disagree with the datapath's verdict. They may have changed since
/// the event, and a node is always allowed to reach its own pods.
fn policy_explanation<'a>(
    event: &Event,
    names: &'a FlowNames,
) -> Option<&'a Arc<PolicyExplanation>> {
    let explanation = names.policies.get(&policy_lookup(event)?)?;
    let is_consistent = match (Reason(event.sub_type), explanation.verdict) {
        (Reason::FORWARDED, verdict) => {
            (verdict == Some(PolicyVerdict::Allow)) != is_audited(event)
        }
        (Reason::POLICY_DENIED_BY_DENYLIST, verdict) => verdict == Some(PolicyVerdict::Deny),
        (_, verdict) => verdict.is_none(),
    };
    is_consistent.then_some(explanation)
}

impl PacketDetails {
    /// Decodes the packet-specific fields of a datapath event.
    fn of_event(event: &Event, kind: EventKind, names: &FlowNames) -> Self {
        let trace_point = if kind == EventKind::Trace {
            TracePoint::ALL
                .into_iter()
                .find(|point| *point as u8 == event.sub_type)
        } else {
            None
        };
        let is_icmp = matches!(event.protocol, ICMP | ICMP6);
        let is_tracked = event.flags & Event::TRACKED != 0;

        Self {
            kind,
            trace_point,
            tcp_flags: if event.protocol == TCP {
                event.tcp_flags
            } else {
                0
            },
            // The datapath reports the ICMP type in the destination port field.
            icmp_type: is_icmp.then_some(u16::from_be_bytes(event.destination_port)),
            opens: event.flags & OPENS_TRACKED == OPENS_TRACKED,
            is_reply: is_tracked.then_some(event.flags & Event::REPLY != 0),
            is_encrypted: is_encrypted(event, names),
            length: event.len,
            interface: event.interface,
            policy: policy_explanation(event, names).cloned(),
        }
    }
}

impl Flow {
    /// Returns the type of the datapath event, or `None` for a flow from the proxy.
    pub(crate) const fn kind(&self) -> Option<EventKind> {
        match &self.details {
            FlowDetails::Packet(packet) => Some(packet.kind),
            FlowDetails::Socket(_) => Some(EventKind::Socket),
            FlowDetails::Dns(_) | FlowDetails::Request(_) => None,
        }
    }

    fn of_dns(event: DnsEvent, names: &FlowNames) -> Self {
        let endpoint = |address: SocketAddr| {
            let identity = names
                .identities
                .get(&address.ip())
                .copied()
                .filter(|identity| *identity != identity::UNKNOWN)
                .unwrap_or(identity::WORLD);
            FlowEndpoint::new(address.ip(), address.port(), identity, names)
        };
        let client = endpoint(event.client);
        let server = endpoint(event.server);
        let (source, destination) = if event.answer.is_some() {
            (server, client)
        } else {
            (client, server)
        };

        Self {
            time: event.time,
            verdict: event.verdict.into(),
            direction: Direction::Egress,
            drop_reason: None,
            source: Some(source),
            destination: Some(destination),
            protocol: if event.is_tcp { TCP } else { UDP },
            details: FlowDetails::Dns(Box::new(event)),
        }
    }

    /// Creates the flow of an L7 request or response. As in Cilium, the response to a denied
    /// request counts as forwarded.
    fn of_request(event: RequestEvent, names: &FlowNames) -> Self {
        let ConnectionEnds { client, server } =
            FlowEndpoint::of_connection(&event.connection, names);
        let (source, destination, verdict) = if event.response.is_some() {
            (server, client, Verdict::Forwarded)
        } else {
            (client, server, event.verdict.into())
        };

        let direction = if event.connection.is_ingress {
            Direction::Ingress
        } else {
            Direction::Egress
        };
        let drop_reason = match event.details {
            Details::Overloaded => Some(Reason::RATE_LIMITED),
            Details::Unauthenticated { .. } | Details::TlsFailed { .. } => {
                Some(Reason::AUTHENTICATION_REQUIRED)
            }
            _ => None,
        };

        Self {
            time: event.time,
            verdict,
            direction,
            drop_reason,
            source: Some(source),
            destination: Some(destination),
            protocol: TCP,
            details: FlowDetails::Request(Box::new(event)),
        }
    }

    /// Returns why the BPF programs or the proxy dropped the traffic.
    pub(crate) fn denial(&self) -> Option<Reason> {
        let is_denied_by_proxy = self.verdict == Verdict::Dropped && self.kind().is_none();
        match self.drop_reason {
            None if is_denied_by_proxy => Some(Reason::POLICY_DENIED),
            reason => reason,
        }
    }

    pub(crate) const fn is_encrypted(&self) -> bool {
        matches!(
            self.details,
            FlowDetails::Packet(PacketDetails {
                is_encrypted: true,
                ..
            })
        )
    }

    /// Whether the flow reports a packet at the point where it entered the datapath.
    pub(crate) fn is_arrival(&self) -> bool {
        let FlowDetails::Packet(packet) = &self.details else {
            return false;
        };
        packet
            .trace_point
            .is_some_and(|point| ARRIVALS.contains(&point))
    }

    /// Creates the flow of a packet event. `None` if the event has an unknown type.
    fn of_packet(event: &Event, names: &FlowNames, clock: EventClock) -> Option<Self> {
        let kind = EventKind::ALL
            .into_iter()
            .find(|kind| *kind as u8 == event.kind)?;

        // In a trace event, `sub_type` says where in the datapath the packet was observed. In other
        // events, it says why the packet was dropped.
        let is_trace = kind == EventKind::Trace;
        let reason = Reason(event.sub_type);
        let drop_reason = (!is_trace && reason != Reason::FORWARDED).then_some(reason);

        let is_icmp = matches!(event.protocol, ICMP | ICMP6);
        let source_port = u16::from_be_bytes(event.source_port);
        let destination_port = u16::from_be_bytes(event.destination_port);
        let endpoint = |address: Address, port, identity| {
            FlowEndpoint::new(
                address.into(),
                if is_icmp { 0 } else { port },
                identity,
                names,
            )
        };
        let mut destination = endpoint(
            event.destination,
            destination_port,
            event.destination_identity,
        );
        if is_refused_call(event) {
            // The packet was dropped before its destination was rewritten to a backend. If the
            // destination is a node port, show the name of that port's service.
            destination = destination.with_node_port_name(event.protocol, names);
        }

        Some(Self {
            time: clock.time_of(event.time),
            verdict: match (drop_reason, is_audited(event)) {
                (Some(_), _) => Verdict::Dropped,
                (None, true) => Verdict::Audit,
                (None, false) => Verdict::Forwarded,
            },
            direction: if event.direction == Direction::Ingress as u8 {
                Direction::Ingress
            } else {
                Direction::Egress
            },
            drop_reason,
            source: Some(endpoint(event.source, source_port, event.source_identity)),
            destination: Some(destination),
            protocol: event.protocol,
            details: FlowDetails::Packet(PacketDetails::of_event(event, kind, names)),
        })
    }

    /// Creates the flow for the translation of a service address to a backend.
    ///
    /// If a packet was translated, the event contains the client address. If a local socket was
    /// translated, the source of the flow is `owner`, the pod or node that owns the socket.
    fn of_socket(
        event: &SocketEvent,
        owner: Option<&SocketOwner>,
        names: &FlowNames,
        clock: EventClock,
    ) -> Self {
        let SocketTranslation {
            service,
            service_port,
            backend,
            backend_port,
        } = event.translation;
        let endpoint = |address: Address, port| {
            let address = address.into();
            let identity = names.identities.get(&address).copied().unwrap_or_default();
            FlowEndpoint::new(address, u16::from_be_bytes(port), identity, names)
        };

        let point = match event.point {
            point if point == SocketPoint::AfterForward as u8 => SocketPoint::AfterForward,
            point if point == SocketPoint::AfterReverse as u8 => SocketPoint::AfterReverse,
            _ => SocketPoint::BeforeForward,
        };
        // `BeforeForward` means that the service address was not translated to a backend. The
        // datapath reports this only if the service has no backend.
        let has_backend = point != SocketPoint::BeforeForward;

        let packet_client = if event.client.is_none() {
            None
        } else {
            let mut client = endpoint(event.client, event.client_port);
            // Hosts outside the mesh are not in the ipcache, so an unknown client counts as `world`.
            if client.identity == identity::UNKNOWN {
                client.identity = identity::WORLD;
            }
            Some(client)
        };
        let is_from_socket_or_pod = packet_client
            .as_ref()
            .is_none_or(|client| matches!(client.name.as_deref(), Some(AddressName::Pod { .. })));

        Self {
            time: clock.time_of(event.time),
            verdict: if has_backend {
                Verdict::Translated
            } else {
                Verdict::Dropped
            },
            direction: if is_from_socket_or_pod {
                Direction::Egress
            } else {
                Direction::Ingress
            },
            drop_reason: (!has_backend).then_some(Reason::NO_SERVICE_BACKEND),
            source: packet_client.or_else(|| {
                let owner = owner?;
                let destination = if has_backend { backend } else { service };
                let address = owner.source_for(destination.into())?;
                Some(FlowEndpoint::new(address, 0, owner.identity, names))
            }),
            destination: has_backend.then(|| endpoint(backend, backend_port)),
            protocol: event.protocol,
            details: FlowDetails::Socket(Box::new(SocketDetails {
                point,
                service: endpoint(service, service_port).with_node_port_name(event.protocol, names),
                cookie: event.socket,
                cgroup_id: event.cgroup,
            })),
        }
    }
}

impl FlowEndpoint {
    fn new(address: IpAddr, port: u16, identity: u32, names: &FlowNames) -> Self {
        // The identity of a `toFQDNs` selector has no meaning outside this node, so report `world`.
        let identity = if identity >= identity::FIRST_NAME {
            identity::WORLD
        } else if names.unread_pods.contains(&identity) {
            names.identities.get(&address).copied().unwrap_or(identity)
        } else {
            identity
        };
        let name = names.addresses.get(&address);
        let labels = names.labels.get(&identity);
        Self {
            address,
            real_address: names.real_addresses.get(&address).cloned(),
            port,
            identity,
            name: name.cloned(),
            labels: labels.cloned(),
        }
    }

    /// Returns the client and the server of a connection through the proxy.
    fn of_connection(connection: &Intercepted, names: &FlowNames) -> ConnectionEnds {
        let endpoint = |address: SocketAddr| {
            let identity = if address.ip() == connection.pod() {
                names
                    .identities
                    .get(&address.ip())
                    .copied()
                    .unwrap_or_default()
            } else if connection.peer >= identity::FIRST_LOCAL {
                identity::WORLD
            } else {
                connection.peer
            };
            Self::new(address.ip(), address.port(), identity, names)
        };

        ConnectionEnds {
            client: endpoint(connection.client),
            server: endpoint(connection.server),
        }
    }

    /// If this end of the flow is a `NodePort` on a node, names it after the port's service instead
    /// of the node.
    fn with_node_port_name(self, protocol: u8, names: &FlowNames) -> Self {
        let is_node = matches!(self.name.as_deref(), Some(AddressName::Node(_)))
            || self.identity == identity::HOST;
        if !is_node && !self.address.is_loopback() {
            return self;
        }

        let service = names.node_ports.get(&(self.port, protocol));
        Self {
            name: service.cloned().or(self.name),
            ..self
        }
    }

    /// Returns the labels of the pod, or the label of a reserved identity.
    pub(crate) fn labels(&self) -> impl Iterator<Item = Label<'_>> {
        let reserved = match NumericIdentity(self.identity) {
            NumericIdentity::HOST => Some("host"),
            NumericIdentity::WORLD => Some("world"),
            NumericIdentity::HEALTH => Some("health"),
            NumericIdentity::REMOTE_NODE => Some("remote-node"),
            _ => None,
        };
        let reserved = reserved.and_then(|key| Label::new("reserved", key, "").ok());
        self.labels.iter().flat_map(Labels::iter).chain(reserved)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::Ipv4Addr;

    use landbridge_kvstore_schema::{ClusterName, NamespacedName};

    use super::*;

    const POD: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 3);
    const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

    /// A flow from the pod `shop/web-1` of cluster `a` to an unknown address.
    pub(crate) fn sample_flow(kind: EventKind) -> Flow {
        let endpoint = |last, name| FlowEndpoint {
            address: Ipv4Addr::new(10, 1, 1, last).into(),
            real_address: None,
            port: 443,
            identity: 65_800,
            name,
            labels: None,
        };
        let pod = Some(NamespacedName::new("shop", "web-1").unwrap());
        let cluster = ClusterName::new("a").unwrap();
        Flow {
            time: SystemTime::UNIX_EPOCH,
            verdict: if matches!(kind, EventKind::Drop | EventKind::Socket) {
                Verdict::Dropped
            } else {
                Verdict::Forwarded
            },
            direction: Direction::Egress,
            drop_reason: None,
            source: Some(endpoint(
                3,
                Some(Arc::new(AddressName::Pod { cluster, pod })),
            )),
            destination: Some(endpoint(4, None)),
            protocol: TCP,
            details: FlowDetails::Packet(PacketDetails {
                is_encrypted: false,
                kind,
                trace_point: None,
                tcp_flags: 0b1_0010,
                icmp_type: None,
                opens: false,
                is_reply: Some(false),
                length: 60,
                interface: 0,
                policy: None,
            }),
        }
    }

    fn flow(event: Event) -> Flow {
        let name = Arc::new(AddressName::Range("192.0.2.0/24".parse().unwrap()));
        let names = FlowNames {
            addresses: [(OUTSIDE.into(), name)].into(),
            ..FlowNames::default()
        };
        Flow::of_packet(&event, &names, EventClock::now()).unwrap()
    }

    fn event(kind: EventKind, sub_type: u8, flags: u8) -> Event {
        Event {
            source: POD.into(),
            destination: OUTSIDE.into(),
            source_port: 40_000u16.to_be_bytes(),
            destination_port: 443u16.to_be_bytes(),
            kind: kind as u8,
            sub_type,
            protocol: TCP,
            direction: Direction::Egress as u8,
            flags,
            ..Event::default()
        }
    }

    #[test]
    fn a_refused_call_of_a_node_port_names_the_service() {
        let service = Arc::new(AddressName::Service(
            NamespacedName::new("shop", "web").unwrap(),
        ));
        let names = FlowNames {
            node_ports: [((30_080, TCP), Arc::clone(&service))].into(),
            ..FlowNames::default()
        };
        let named = |reason: Reason, destination_identity| {
            let destination_port = 30_080u16.to_be_bytes();
            let event = Event {
                destination_port,
                destination_identity,
                ..event(EventKind::Drop, reason.0, 0)
            };
            Flow::of_packet(&event, &names, EventClock::now())
                .unwrap()
                .destination
                .unwrap()
                .name
        };
        assert_eq!(
            named(Reason::NO_SERVICE_BACKEND, identity::HOST),
            Some(service)
        );
        assert_eq!(
            named(Reason::NO_SERVICE_BACKEND, identity::WORLD),
            None,
            "the same port of another host"
        );
        assert_eq!(named(Reason::POLICY_DENIED, identity::HOST), None);
    }

    #[test]
    fn the_verdict_follows_from_the_event() {
        let denied = Reason::POLICY_DENIED;
        for (kind, sub_type, flags, expected) in [
            (
                EventKind::Drop,
                denied.0,
                0,
                (Verdict::Dropped, Some(denied), None),
            ),
            (
                EventKind::PolicyVerdict,
                denied.0,
                0,
                (Verdict::Dropped, Some(denied), None),
            ),
            (
                EventKind::PolicyVerdict,
                0,
                Event::AUDITED,
                (Verdict::Audit, None, None),
            ),
            (
                EventKind::PolicyVerdict,
                0,
                Event::OPENS,
                (Verdict::Forwarded, None, None),
            ),
            // The sub-type of a trace is its observation point, and policies do not matter.
            (
                EventKind::Trace,
                4,
                Event::AUDITED,
                (Verdict::Forwarded, None, Some(TracePoint::ToOverlay)),
            ),
        ] {
            let flow = flow(event(kind, sub_type, flags));
            let FlowDetails::Packet(packet) = &flow.details else {
                panic!("{flow:?}")
            };
            assert_eq!(
                (flow.verdict, flow.drop_reason, packet.trace_point),
                expected
            );
        }
    }

    #[test]
    fn icmp_has_a_type_instead_of_ports() {
        let event = event(EventKind::Trace, 3, Event::TRACKED);
        let details = |flow: &Flow| {
            let (source, destination) = (
                flow.source.as_ref().unwrap(),
                flow.destination.as_ref().unwrap(),
            );
            let FlowDetails::Packet(packet) = &flow.details else {
                panic!("{flow:?}")
            };
            (
                source.port,
                destination.port,
                packet.icmp_type,
                packet.is_reply,
            )
        };
        assert_eq!(details(&flow(event)), (40_000, 443, None, Some(false)));
        let icmp = flow(Event {
            protocol: ICMP,
            destination_port: [0, 8],
            ..event
        });
        assert_eq!(details(&icmp), (0, 0, Some(8), Some(false)));
    }
}
