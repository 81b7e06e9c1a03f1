//! Converts flows to messages of the node API. `landbridge-agent monitor` prints these as text or JSON.

use landbridge_agent_mesh::{AddressName, PolicyName};
use landbridge_api::node::monitor_response::Event;
use landbridge_api::node::{self, MonitorResponse};
use landbridge_bpf_maps::{Direction, EventKind, SocketPoint};

use super::FlowEvent;
use crate::datapath::view::protocol::protocol_name;
use crate::flows::flow::{Flow, FlowDetails, FlowEndpoint, PacketDetails, SocketDetails, trace_point_name};

/// Flags of a TCP header, from the lowest bit (RFC 9293, section 3.1).
const TCP_FLAGS: [&str; 8] = ["FIN", "SYN", "RST", "PSH", "ACK", "URG", "ECE", "CWR"];

/// Returns the name of an event type in Cilium's monitor.
pub(super) const fn type_name(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Drop => "drop",
        EventKind::Trace => "trace",
        EventKind::PolicyVerdict => "policy-verdict",
        EventKind::Socket => "trace-sock",
    }
}

pub(crate) fn response(event: FlowEvent) -> MonitorResponse {
    let event = match event {
        FlowEvent::Flow(flow) => Event::Flow(Box::new(message(&flow))),
        FlowEvent::Lost(count) => Event::LostEvents(count),
    };
    MonitorResponse { event: Some(event) }
}

fn message(flow: &Flow) -> node::Flow {
    let common = node::Flow {
        time: humantime::format_rfc3339_micros(flow.time).to_string(),
        r#type: type_name(flow.kind()).to_owned(),
        verdict: flow.verdict.name().to_owned(),
        direction: match flow.direction {
            Direction::Ingress => "ingress",
            Direction::Egress => "egress",
        }
        .to_owned(),
        drop_reason: flow.drop_reason.map_or(0, |reason| reason.0.into()),
        drop_reason_name: flow.drop_reason.map(|reason| reason.name().to_owned()).unwrap_or_default(),
        source: flow.source.as_ref().map(endpoint),
        destination: flow.destination.as_ref().map(endpoint),
        protocol: protocol_name(flow.protocol),
        ..node::Flow::default()
    };
    match &flow.details {
        FlowDetails::Packet(packet) => with_packet(common, packet),
        FlowDetails::Socket(socket) => with_socket(common, socket),
    }
}

fn with_packet(common: node::Flow, packet: &PacketDetails) -> node::Flow {
    let flags = TCP_FLAGS.iter().enumerate().filter(|(bit, _)| packet.tcp_flags >> bit & 1 != 0);
    let policy = packet.policy.as_ref();
    node::Flow {
        observation_point: match packet.kind {
            EventKind::Trace => packet.trace_point.map_or("unknown", trace_point_name).to_owned(),
            _ => String::new(),
        },
        tcp_flags: flags.map(|(_, name)| *name).collect::<Vec<_>>().join(", "),
        icmp_type: packet.icmp_type.map(u32::from),
        is_reply: packet.is_reply,
        length: packet.length.into(),
        policies: policy.map(|answer| answer.policies.iter().map(policy_name).collect()).unwrap_or_default(),
        policy_match_type: policy.map(|answer| answer.precision.name()).unwrap_or_default().to_owned(),
        ..common
    }
}

fn with_socket(common: node::Flow, socket: &SocketDetails) -> node::Flow {
    node::Flow {
        observation_point: match socket.point {
            SocketPoint::BeforeForward => "pre-xlate-fwd",
            SocketPoint::AfterForward => "post-xlate-fwd",
            SocketPoint::AfterReverse => "post-xlate-rev",
        }
        .to_owned(),
        service: Some(endpoint(&socket.service)),
        socket_cookie: socket.cookie,
        cgroup_id: socket.cgroup_id,
        ..common
    }
}

fn endpoint(endpoint: &FlowEndpoint) -> node::FlowEndpoint {
    let mut message = node::FlowEndpoint {
        address: endpoint.address.to_string(),
        port: endpoint.port.into(),
        identity: endpoint.identity,
        ..node::FlowEndpoint::default()
    };
    match endpoint.name.as_deref() {
        Some(AddressName::Pod { cluster, pod }) => {
            message.cluster = cluster.to_string();
            if let Some(pod) = pod {
                message.namespace = pod.namespace.to_string();
                message.pod = pod.name.to_string();
            }
        }
        Some(AddressName::Node(node)) => {
            message.cluster = node.cluster.to_string();
            message.node = node.node.to_string();
        }
        Some(AddressName::Service(service)) => {
            message.namespace = service.namespace.to_string();
            message.service = service.name.to_string();
        }
        Some(AddressName::Range(range)) => message.range = range.to_string(),
        None => {}
    }
    message
}

fn policy_name(PolicyName { kind, namespace, name, rule }: &PolicyName) -> node::Policy {
    let namespace = namespace.clone().unwrap_or_default();
    node::Policy { kind: (*kind).to_owned(), namespace, name: name.clone(), rule: *rule }
}

#[cfg(test)]
mod tests {
    use landbridge_bpf_maps::{Reason, TracePoint};

    use super::*;
    use crate::flows::flow::Verdict;
    use crate::flows::monitor::filter::tests::flow;

    #[test]
    fn messages_use_the_words_of_cilium_and_hubble() {
        let dropped = |kind| {
            let drop_reason = Some(Reason::POLICY_DENIED);
            Flow { verdict: Verdict::Dropped, drop_reason, ..flow(kind) }
        };
        let mut trace = flow(EventKind::Trace);
        if let FlowDetails::Packet(packet) = &mut trace.details {
            packet.trace_point = Some(TracePoint::ToOverlay);
        }
        let audited = Flow { verdict: Verdict::Audit, ..flow(EventKind::PolicyVerdict) };
        for (flow, expected) in [
            (dropped(EventKind::Drop), ["drop", "DROPPED", "Policy denied", ""]),
            (dropped(EventKind::PolicyVerdict), ["policy-verdict", "DROPPED", "Policy denied", ""]),
            (audited, ["policy-verdict", "AUDIT", "", ""]),
            (flow(EventKind::PolicyVerdict), ["policy-verdict", "FORWARDED", "", ""]),
            (trace, ["trace", "FORWARDED", "", "to-overlay"]),
        ] {
            let message = message(&flow);
            let found =
                [message.r#type, message.verdict, message.drop_reason_name, message.observation_point];
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn messages_name_both_sides() {
        let mut flow = flow(EventKind::Trace);
        let destination = flow.destination.as_mut().unwrap();
        destination.name = Some(AddressName::Range("10.1.0.0/16".parse().unwrap()).into());
        let message = message(&flow);
        let (source, destination) = (message.source.unwrap(), message.destination.unwrap());
        let expected = ("a".to_owned(), "shop".to_owned(), "web-1".to_owned());
        assert_eq!((source.cluster, source.namespace, source.pod), expected);
        assert_eq!((destination.port, destination.range.as_str()), (443, "10.1.0.0/16"));
        assert_eq!((message.tcp_flags.as_str(), message.is_reply), ("SYN, ACK", Some(false)));
    }
}
