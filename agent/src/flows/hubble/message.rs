//! Converts flows to Hubble's protobuf messages.

pub(crate) mod request;

use std::hash::{DefaultHasher, Hash, Hasher};

use landbridge_agent_mesh::{AddressName, NodeRef, PolicyMatch, PolicyName};
use landbridge_api::hubble::flow::layer4::Protocol;
use landbridge_api::hubble::flow::{
    self, Emitter, EventType, FlowType, Icmp, Ip, IpVersion, Layer4, NetworkInterface, Ports,
    SocketTranslationPoint, Tcp, TcpFlags, TraceObservationPoint, TrafficDirection,
};
use landbridge_bpf_maps::{Direction, EventKind, SocketPoint, TracePoint};
use landbridge_kvstore_schema::NamespacedName;
use landbridge_proxy_contract::dns::{Answer, DnsEvent, Question};

use crate::flows::flow::{
    Flow, FlowDetails, FlowEndpoint, ICMP, ICMP6, PacketDetails, SCTP, SocketDetails, TCP, UDP,
    Verdict, is_by_policy,
};
use crate::flows::workload::Owner;

/// The event type that Cilium's monitor uses for L7 proxy events.
pub(crate) const LAYER_7: i32 = 129;

const FIN: u8 = 1;
const SYN: u8 = 2;
const RST: u8 = 4;
const PSH: u8 = 8;
const ACK: u8 = 16;
const URG: u8 = 32;
const ECE: u8 = 64;
const CWR: u8 = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Source,
    Destination,
}

impl Side {
    /// Returns the source or destination of a flow. For a service without backends, the destination is
    /// the service itself.
    pub(crate) fn of(self, flow: &Flow) -> Option<&FlowEndpoint> {
        match (self, &flow.details) {
            (Self::Source, _) => flow.source.as_ref(),
            (
                Self::Destination,
                FlowDetails::Packet(_) | FlowDetails::Dns(_) | FlowDetails::Request(_),
            ) => flow.destination.as_ref(),
            (Self::Destination, FlowDetails::Socket(socket)) => {
                flow.destination.as_ref().or(Some(&socket.service))
            }
        }
    }
}

/// Converts a flow that `node` observed to Hubble's protobuf message.
pub(crate) fn message(flow: &Flow, node: &NodeRef) -> flow::Flow {
    let drop_reason = flow.drop_reason.map_or(0, |reason| reason.0);
    let is_reply = is_reply(flow);
    let message = flow::Flow {
        time: Some(flow.time.into()),
        uuid: uuid(flow),
        emitter: Some(Emitter {
            name: "Landbridge".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }),
        verdict: verdict(flow).into(),
        drop_reason: drop_reason.into(),
        drop_reason_desc: flow.denial().map_or(0, |reason| reason.0.into()),
        ip: Some(ip(flow)),
        l4: layer4(flow),
        source: flow.source.as_ref().map(endpoint),
        destination: Side::Destination.of(flow).map(endpoint),
        node_name: node.to_string(),
        reply: is_reply.unwrap_or_default(),
        is_reply,
        event_type: Some(event_type(flow)),
        source_service: service(flow, Side::Source).map(service_message),
        destination_service: service(flow, Side::Destination).map(service_message),
        traffic_direction: direction(flow).into(),
        summary: summary(flow),
        source_names: flow
            .source
            .iter()
            .filter_map(host)
            .map(str::to_owned)
            .collect(),
        destination_names: flow
            .destination
            .iter()
            .filter_map(host)
            .map(str::to_owned)
            .collect(),
        ..flow::Flow::default()
    };

    match &flow.details {
        FlowDetails::Packet(packet) => with_packet(message, packet),
        FlowDetails::Socket(socket) => with_socket(message, socket),
        FlowDetails::Dns(event) => with_dns(message, event),
        FlowDetails::Request(event) => request::with_request(message, event),
    }
}

/// Adds a DNS query or response to a Hubble message, including the one-line summary that clients print.
fn with_dns(
    mut message: flow::Flow,
    DnsEvent {
        question, answer, ..
    }: &DnsEvent,
) -> flow::Flow {
    let kind = if answer.is_some() {
        flow::L7FlowType::Response
    } else {
        flow::L7FlowType::Request
    };
    let Answer {
        code,
        addresses,
        aliases,
        ttl,
        record_types,
    } = answer.clone().unwrap_or_default();
    let dns = flow::Dns {
        query: format!("{}.", question.name),
        ips: addresses.iter().map(ToString::to_string).collect(),
        ttl,
        cnames: aliases.iter().map(|alias| format!("{alias}.")).collect(),
        observation_source: "proxy".to_owned(),
        rcode: code.into(),
        qtypes: vec![Question::type_name(question.record_type)],
        rrtypes: record_types.into_iter().map(Question::type_name).collect(),
    };

    let query_text = format!("{} {}", dns.query, dns.qtypes[0]);
    message.summary = match (answer, code) {
        (None, _) => format!("DNS Query {query_text}"),
        (_, 0) if addresses.is_empty() => format!("DNS Answer TTL: {ttl} (Proxy {query_text})"),
        (_, 0) => format!(
            "DNS Answer \"{}\" TTL: {ttl} (Proxy {query_text})",
            dns.ips.join(",")
        ),
        _ => format!(
            "DNS Answer RCode: {} (Proxy {query_text})",
            response_code_name(code)
        ),
    };

    message.set_type(FlowType::L7);
    message.l7 = Some(flow::Layer7 {
        r#type: kind.into(),
        dns: Some(dns),
        ..flow::Layer7::default()
    });
    message
}

/// Returns Hubble's name for a DNS response code.
pub(crate) const fn response_code_name(code: u8) -> &'static str {
    match code {
        0 => "No Error",
        1 => "Format Error",
        2 => "Server Failure",
        3 => "Non-Existent Domain",
        4 => "Not Implemented",
        5 => "Query Refused",
        _ => "Unknown",
    }
}

/// Returns the DNS query or response of a flow, or `None` for other flows.
pub(crate) fn dns(flow: &Flow) -> Option<&DnsEvent> {
    if let FlowDetails::Dns(event) = &flow.details {
        Some(event)
    } else {
        None
    }
}

/// Returns the L7 protocol name used in Hubble's metrics, or `None` if the flow is not from the proxy.
pub(crate) fn layer7_name(flow: &Flow) -> Option<&'static str> {
    dns(flow)
        .map(|_| "DNS")
        .or_else(|| request::of(flow).map(request::protocol_name))
}

/// Returns the DNS name of an external endpoint.
pub(crate) fn host(endpoint: &FlowEndpoint) -> Option<&str> {
    if let AddressName::Host(name) = endpoint.name.as_deref()? {
        Some(name)
    } else {
        None
    }
}

fn with_packet(mut message: flow::Flow, packet: &PacketDetails) -> flow::Flow {
    message.set_type(FlowType::L3L4);
    message.interface = Some(NetworkInterface {
        index: packet.interface,
        name: String::new(),
    });
    if let Some(point) = packet.trace_point {
        message.set_trace_observation_point(observation_point(point));
    }

    let Some(explanation) = &packet.policy else {
        return message;
    };
    message.policy_match_type = match explanation.precision {
        PolicyMatch::None => 0,
        PolicyMatch::Peer => 1,
        PolicyMatch::PeerAndPort => 2,
        PolicyMatch::Port => 3,
        PolicyMatch::All => 4,
        PolicyMatch::PeerAndProtocol => 5,
        PolicyMatch::Protocol => 6,
    };
    with_policies(message, &explanation.policies)
}

/// Adds the policies that allowed or denied the flow to its message.
fn with_policies(mut message: flow::Flow, policies: &[PolicyName]) -> flow::Flow {
    let policies = policies.iter().map(|policy| flow::Policy {
        name: policy.name.clone(),
        namespace: policy.namespace.clone().unwrap_or_default(),
        kind: policy.kind.to_owned(),
    });

    let is_allowed = message.verdict() == flow::Verdict::Forwarded;
    let field = match (message.traffic_direction(), is_allowed) {
        (TrafficDirection::Ingress, true) => &mut message.ingress_allowed_by,
        (TrafficDirection::Ingress, false) => &mut message.ingress_denied_by,
        (_, true) => &mut message.egress_allowed_by,
        (_, false) => &mut message.egress_denied_by,
    };
    field.extend(policies);
    message
}

fn with_socket(mut message: flow::Flow, socket: &SocketDetails) -> flow::Flow {
    message.set_type(FlowType::Sock);
    message.set_sock_xlate_point(match socket.point {
        SocketPoint::BeforeForward => SocketTranslationPoint::SockXlatePointPreDirectionFwd,
        SocketPoint::AfterForward => SocketTranslationPoint::SockXlatePointPostDirectionFwd,
        SocketPoint::AfterReverse => SocketTranslationPoint::SockXlatePointPostDirectionRev,
    });
    message.socket_cookie = socket.cookie;
    message.cgroup_id = socket.cgroup_id;
    message
}

/// Returns the packet details of a flow, or `None` if the flow is a socket, DNS or L7 request
/// event.
pub(crate) const fn packet(flow: &Flow) -> Option<&PacketDetails> {
    match &flow.details {
        FlowDetails::Packet(packet) => Some(packet),
        FlowDetails::Socket(_) | FlowDetails::Dns(_) | FlowDetails::Request(_) => None,
    }
}

/// Returns the UUID of a flow, which is the same for all clients that read the flow.
pub(crate) fn uuid(flow: &Flow) -> String {
    let mut hasher = DefaultHasher::new();
    flow.hash(&mut hasher);
    let first = hasher.finish();
    first.hash(&mut hasher);
    let second = hasher.finish();
    // UUID version 8 is for custom formats (RFC 9562, section 5.8).
    format!(
        "{:08x}-{:04x}-8{:03x}-{:04x}-{:012x}",
        first >> 32,
        first >> 16 & 0xffff,
        first & 0xfff,
        second >> 48 & 0x3fff | 0x8000,
        second & 0xffff_ffff_ffff,
    )
}

pub(crate) const fn verdict(flow: &Flow) -> flow::Verdict {
    match flow.verdict {
        Verdict::Forwarded => flow::Verdict::Forwarded,
        Verdict::Dropped => flow::Verdict::Dropped,
        Verdict::Audit => flow::Verdict::Audit,
        Verdict::Translated => flow::Verdict::Translated,
    }
}

pub(crate) const fn direction(flow: &Flow) -> TrafficDirection {
    match flow.direction {
        Direction::Ingress => TrafficDirection::Ingress,
        Direction::Egress => TrafficDirection::Egress,
    }
}

/// Returns the type and subtype of the event, as numbered by Cilium's monitor.
pub(crate) fn event_type(flow: &Flow) -> EventType {
    let sub_type = match &flow.details {
        FlowDetails::Packet(packet) => match packet.kind {
            EventKind::Drop => flow.drop_reason.map_or(0, |reason| reason.0),
            EventKind::Trace => packet.trace_point.map_or(0, |point| point as u8),
            EventKind::PolicyVerdict | EventKind::Socket => 0,
        },
        FlowDetails::Socket(socket) => socket.point as u8,
        FlowDetails::Dns(_) | FlowDetails::Request(_) => 0,
    };
    EventType {
        r#type: flow.kind().map_or(LAYER_7, |kind| kind as i32),
        sub_type: sub_type.into(),
    }
}

/// Whether the packet belongs to the reply direction of its connection. `None` if that is not known.
pub(crate) fn is_reply(flow: &Flow) -> Option<bool> {
    let Some(packet) = packet(flow) else {
        let is_response = request::of(flow).is_some_and(|event| event.response.is_some());
        return Some(is_response || dns(flow).is_some_and(|event| event.answer.is_some()));
    };

    // Without connection tracking state, infer the direction. Policies are evaluated on the packet
    // that opens a connection, so that packet is not a reply. Otherwise, use the TCP handshake flags.
    let is_policy_drop = flow.drop_reason.is_some_and(is_by_policy);
    let opens = packet.kind == EventKind::PolicyVerdict || is_policy_drop;
    let by_flags = match packet.tcp_flags & (SYN | ACK) {
        SYN => Some(false),
        flags if flags == SYN | ACK => Some(true),
        _ => None,
    };
    packet.is_reply.or(opens.then_some(false)).or(by_flags)
}

/// Returns the pod name of a flow endpoint, or `None` if the endpoint is not a known pod.
pub(crate) fn pod(endpoint: &FlowEndpoint) -> Option<&NamespacedName> {
    match endpoint.name.as_deref()? {
        AddressName::Pod { pod, .. } => pod.as_ref(),
        _ => None,
    }
}

/// Returns the cluster name of a flow endpoint, or `None` if the endpoint is not a pod or a node.
pub(crate) fn cluster(endpoint: &FlowEndpoint) -> Option<&str> {
    match endpoint.name.as_deref()? {
        AddressName::Pod { cluster, .. } => Some(cluster.as_str()),
        AddressName::Node(node) => Some(node.cluster.as_str()),
        _ => None,
    }
}

/// Returns the Kubernetes service on one side of a flow. For a socket event, the destination service
/// is the service that the application addressed before translation to a backend.
pub(crate) fn service(flow: &Flow, side: Side) -> Option<&NamespacedName> {
    let endpoint = match &flow.details {
        FlowDetails::Socket(socket) if side == Side::Destination => Some(&socket.service),
        _ => side.of(flow),
    };
    match endpoint?.name.as_deref()? {
        AddressName::Service(service) => Some(service),
        _ => None,
    }
}

pub(crate) fn ip_version(flow: &Flow) -> IpVersion {
    let address = flow
        .source
        .as_ref()
        .or(Side::Destination.of(flow))
        .map(|endpoint| endpoint.address);
    match address {
        Some(address) if address.is_ipv4() => IpVersion::IPv4,
        Some(_) => IpVersion::IPv6,
        None => IpVersion::IpNotUsed,
    }
}

pub(crate) const fn tcp_flags(flags: u8) -> TcpFlags {
    TcpFlags {
        fin: flags & FIN != 0,
        syn: flags & SYN != 0,
        rst: flags & RST != 0,
        psh: flags & PSH != 0,
        ack: flags & ACK != 0,
        urg: flags & URG != 0,
        ece: flags & ECE != 0,
        cwr: flags & CWR != 0,
        ns: false,
    }
}

fn ip(flow: &Flow) -> Ip {
    let address = |endpoint: Option<&FlowEndpoint>| {
        endpoint.map_or_default(|endpoint| endpoint.address.to_string())
    };
    let real_address = |endpoint: Option<&FlowEndpoint>| {
        let real = endpoint.and_then(|endpoint| endpoint.real_address.as_deref());
        real.map_or_default(ToString::to_string)
    };

    Ip {
        real_source: real_address(flow.source.as_ref()),
        real_destination: real_address(Side::Destination.of(flow)),
        source: address(flow.source.as_ref()),
        destination: address(Side::Destination.of(flow)),
        ip_version: ip_version(flow).into(),
        encrypted: flow.is_encrypted(),
    }
}

/// Builds the L4 part of a Hubble message: ports and TCP flags, or the ICMP type. Returns `None` for
/// other IP protocols.
fn layer4(flow: &Flow) -> Option<Layer4> {
    let port =
        |endpoint: Option<&FlowEndpoint>| endpoint.map_or(0, |endpoint| endpoint.port.into());
    let source_port = port(flow.source.as_ref());
    let destination_port = port(Side::Destination.of(flow));
    let packet = packet(flow);
    let ports = Ports {
        source_port,
        destination_port,
    };
    let icmp = Icmp {
        r#type: packet
            .and_then(|packet| packet.icmp_type)
            .unwrap_or_default()
            .into(),
        // The datapath reports only the type of an ICMP message.
        code: 0,
    };

    let protocol = match flow.protocol {
        TCP => {
            let flags = packet.map(|packet| tcp_flags(packet.tcp_flags));
            Protocol::Tcp(Tcp {
                source_port,
                destination_port,
                flags,
            })
        }
        UDP => Protocol::Udp(ports),
        SCTP => Protocol::Sctp(ports),
        ICMP => Protocol::IcmPv4(icmp),
        ICMP6 => Protocol::IcmPv6(icmp),
        _ => return None,
    };
    Some(Layer4 {
        protocol: Some(protocol),
    })
}

fn endpoint(endpoint: &FlowEndpoint) -> flow::Endpoint {
    let pod = pod(endpoint);
    let labels = endpoint.labels().map(|label| match label.value() {
        "" => format!("{}:{}", label.source(), label.key()),
        _ => label.to_string(),
    });
    let workloads = pod
        .map(|pod| Owner::of(pod, endpoint))
        .map(|Owner { name, kind }| flow::Workload {
            name: name.to_owned(),
            kind: kind.unwrap_or_default().to_owned(),
        });

    flow::Endpoint {
        id: 0,
        workloads: workloads.into_iter().collect(),
        identity: endpoint.identity,
        namespace: pod.map_or_default(|pod| pod.namespace.to_string()),
        labels: labels.collect(),
        pod_name: pod.map_or_default(|pod| pod.name.to_string()),
        cluster_name: cluster(endpoint).unwrap_or_default().to_owned(),
    }
}

fn service_message(service: &NamespacedName) -> flow::Service {
    flow::Service {
        name: service.name.to_string(),
        namespace: service.namespace.to_string(),
    }
}

pub(crate) const fn protocol_name(protocol: u8) -> &'static str {
    match protocol {
        TCP => "TCP",
        UDP => "UDP",
        SCTP => "SCTP",
        ICMP => "ICMPv4",
        ICMP6 => "ICMPv6",
        _ => "Unknown L4",
    }
}

/// Returns the protocol summary that Hubble clients print after a flow, such as `TCP Flags: SYN`.
fn summary(flow: &Flow) -> String {
    let packet = packet(flow);
    let icmp_type = packet
        .and_then(|packet| packet.icmp_type)
        .unwrap_or_default();
    match (flow.protocol, packet) {
        (TCP, Some(packet)) => format!("TCP Flags: {}", flag_names(packet.tcp_flags)),
        (TCP | UDP | SCTP, _) => protocol_name(flow.protocol).to_owned(),
        (ICMP, _) => format!("ICMPv4 {}", icmp_name(icmp_type)),
        (ICMP6, _) => format!("ICMPv6 {}", icmp6_name(icmp_type)),
        (protocol, _) => format!("IP protocol {protocol}"),
    }
}

fn flag_names(flags: u8) -> String {
    let names = [
        (SYN, "SYN"),
        (ACK, "ACK"),
        (RST, "RST"),
        (FIN, "FIN"),
        (PSH, "PSH"),
        (URG, "URG"),
        (ECE, "ECE"),
        (CWR, "CWR"),
    ];
    let set = names
        .into_iter()
        .filter(|(flag, _)| flags & flag != 0)
        .map(|(_, name)| name);
    set.collect::<Vec<_>>().join(", ")
}

/// Returns the name of an ICMP type (RFC 792).
pub(crate) fn icmp_name(icmp_type: u16) -> String {
    match icmp_type {
        0 => "EchoReply".to_owned(),
        3 => "DestinationUnreachable".to_owned(),
        5 => "Redirect".to_owned(),
        8 => "EchoRequest".to_owned(),
        11 => "TimeExceeded".to_owned(),
        other => format!("type {other}"),
    }
}

/// Returns the name of an `ICMPv6` type (RFC 4443, RFC 4861).
pub(crate) fn icmp6_name(icmp_type: u16) -> String {
    match icmp_type {
        1 => "DestinationUnreachable".to_owned(),
        2 => "PacketTooBig".to_owned(),
        3 => "TimeExceeded".to_owned(),
        128 => "EchoRequest".to_owned(),
        129 => "EchoReply".to_owned(),
        133 => "RouterSolicitation".to_owned(),
        134 => "RouterAdvertisement".to_owned(),
        135 => "NeighborSolicitation".to_owned(),
        136 => "NeighborAdvertisement".to_owned(),
        other => format!("type {other}"),
    }
}

const fn observation_point(point: TracePoint) -> TraceObservationPoint {
    match point {
        TracePoint::ToEndpoint => TraceObservationPoint::ToEndpoint,
        TracePoint::ToHost => TraceObservationPoint::ToHost,
        TracePoint::ToStack => TraceObservationPoint::ToStack,
        TracePoint::ToOverlay => TraceObservationPoint::ToOverlay,
        TracePoint::FromEndpoint => TraceObservationPoint::FromEndpoint,
        TracePoint::FromHost => TraceObservationPoint::FromHost,
        TracePoint::FromStack => TraceObservationPoint::FromStack,
        TracePoint::FromOverlay => TraceObservationPoint::FromOverlay,
        TracePoint::FromNetwork => TraceObservationPoint::FromNetwork,
        TracePoint::ToNetwork => TraceObservationPoint::ToNetwork,
    }
}

#[cfg(test)]
mod tests;
