//! Formats flows as text, using Hubble's terms where they exist. This module does no I/O.

use std::net::IpAddr;
use std::time::SystemTime;

use landbridge_api::hubble::flow::layer4::Protocol;
use landbridge_api::hubble::flow::{
    Endpoint, Flow, LostEvent, LostEventSource, Policy, Service, TrafficDirection, Verdict,
};
use landbridge_api::hubble::observer::GetFlowsResponse;
use landbridge_bpf_maps::Reason;

/// The Unix time of the start of the year 10000. RFC 3339 can only represent earlier timestamps.
const MAX_SECONDS: i64 = 253_402_300_800;

// The event types of Hubble flows.
pub(crate) const EVENT_DROP: i32 = 1;
pub(crate) const EVENT_TRACE: i32 = 4;
pub(crate) const EVENT_POLICY_VERDICT: i32 = 5;
pub(crate) const EVENT_TRACE_SOCK: i32 = 7;
pub(crate) const EVENT_L7: i32 = 129;

/// The numbers and names of the points in the datapath at which packets are traced (Cilium
/// `pkg/monitor/api/types.go`).
pub(crate) const TRACE_POINTS: [(i32, &str); 10] = [
    (0, "to-endpoint"),
    (2, "to-host"),
    (3, "to-stack"),
    (4, "to-overlay"),
    (5, "from-endpoint"),
    (7, "from-host"),
    (8, "from-stack"),
    (9, "from-overlay"),
    (10, "from-network"),
    (11, "to-network"),
];

/// Numbers and names of the reserved identities (Cilium `pkg/identity/numericidentity.go`).
pub(crate) const RESERVED_IDENTITIES: [(u32, &str); 10] = [
    (1, "host"),
    (2, "world"),
    (3, "unmanaged"),
    (4, "health"),
    (5, "init"),
    (6, "remote-node"),
    (7, "kube-apiserver"),
    (8, "ingress"),
    (9, "world-ipv4"),
    (10, "world-ipv6"),
];

/// The formatted fields of a flow, for table and line output. The strings come from other machines,
/// so escape them before printing them to a terminal.
#[derive(Debug, PartialEq, Eq)]
pub struct FlowText {
    pub source: String,
    pub destination: String,
    /// Whether the packet is a reply. The client is always shown as the source, so a reply travels
    /// from the displayed destination to the displayed source.
    pub is_reply: bool,
    pub event: String,
    pub verdict: &'static str,
    pub summary: String,
    /// The policies that decided the verdict. Empty if there are none, or if they are unknown.
    pub policy: String,
}

impl FlowText {
    /// Formats the fields of a flow. For a reply, source and destination are swapped, so that the
    /// client of a connection is always shown first.
    pub fn new(flow: &Flow) -> Self {
        let (source_port, destination_port) = ports(flow);
        let ip = flow.ip.as_ref();
        let mut source = endpoint(
            flow.source.as_ref(),
            flow.source_service.as_ref(),
            flow.source_names
                .first()
                .or(ip.map(|ip| &ip.source))
                .map_or("", String::as_str),
            source_port,
        );
        let mut destination = endpoint(
            flow.destination.as_ref(),
            flow.destination_service.as_ref(),
            flow.destination_names
                .first()
                .or(ip.map(|ip| &ip.destination))
                .map_or("", String::as_str),
            destination_port,
        );

        if let Some(ip) = ip {
            source += &alias_suffix(&ip.real_source, &ip.source);
            destination += &alias_suffix(&ip.real_destination, &ip.destination);
        }

        let is_reply = flow.is_reply == Some(true);
        let (source, destination) = if is_reply {
            (destination, source)
        } else {
            (source, destination)
        };
        Self {
            source,
            destination,
            is_reply,
            event: event(flow),
            verdict: flow.verdict().as_str_name(),
            summary: flow.summary.clone(),
            policy: policy(flow),
        }
    }

    /// Formats the timestamp of a flow response as RFC 3339, with millisecond precision.
    pub fn time(response: &GetFlowsResponse) -> String {
        humantime::format_rfc3339_millis(time(response)).to_string()
    }

    /// Formats the flow as one line. `response` is the message that contained the flow.
    pub fn line(&self, response: &GetFlowsResponse, shows_node: bool) -> String {
        let Self {
            source,
            destination,
            is_reply,
            event,
            verdict,
            summary,
            policy,
        } = self;
        let time = Self::time(response);
        let node = if shows_node {
            format!(" [{}]", response.node_name)
        } else {
            String::new()
        };
        let arrow = if *is_reply { "<-" } else { "->" };
        let comma = if policy.is_empty() { "" } else { ", " };
        format!(
            "{time}{node}: {source} {arrow} {destination} {event} {verdict} ({summary}){comma}{policy}"
        )
    }
}

/// Returns the time of a flow, or the Unix epoch if the timestamp is missing or outside the
/// printable years 1970 to 9999.
pub(crate) fn time(response: &GetFlowsResponse) -> SystemTime {
    let time = response
        .time
        .filter(|time| (0..MAX_SECONDS).contains(&time.seconds));
    time.and_then(|time| SystemTime::try_from(time).ok())
        .unwrap_or(SystemTime::UNIX_EPOCH)
}

fn ports(flow: &Flow) -> (u32, u32) {
    match flow.l4.as_ref().and_then(|l4| l4.protocol.as_ref()) {
        Some(Protocol::Tcp(tcp)) => (tcp.source_port, tcp.destination_port),
        Some(Protocol::Udp(ports) | Protocol::Sctp(ports)) => {
            (ports.source_port, ports.destination_port)
        }
        _ => (0, 0),
    }
}

/// Formats an endpoint as `cluster/namespace/pod:port (identity)`. If the endpoint is not a pod,
/// its service, DNS name or IP address is shown instead.
fn endpoint(endpoint: Option<&Endpoint>, service: Option<&Service>, ip: &str, port: u32) -> String {
    let service = service.map(|service| format!("{}/{}", service.namespace, service.name));
    // For a pod, the service through which it was reached is appended as `(service NAME)`.
    let (name, called_service) = match endpoint.filter(|endpoint| !endpoint.pod_name.is_empty()) {
        Some(Endpoint {
            cluster_name,
            namespace,
            pod_name,
            ..
        }) => {
            let cluster = if cluster_name.is_empty() {
                String::new()
            } else {
                format!("{cluster_name}/")
            };
            (format!("{cluster}{namespace}/{pod_name}"), service)
        }
        None => (service.unwrap_or_else(|| ip.to_owned()), None),
    };

    let is_ipv6 = name.parse().is_ok_and(|address: IpAddr| address.is_ipv6());
    let name_and_port = match port {
        0 => name,
        port if is_ipv6 => format!("[{name}]:{port}"),
        port => format!("{name}:{port}"),
    };

    let identity = identity_suffix(endpoint.map_or(0, |endpoint| endpoint.identity));
    let called_service = called_service.map_or_default(|service| format!(" (service {service})"));
    format!("{name_and_port}{identity}{called_service}")
}

/// Formats both addresses of an endpoint that is seen at an alias, as ` (10.244.1.3 as 244.7.1.3)`.
/// Returns an empty string if `real` is empty.
fn alias_suffix(real: &str, alias: &str) -> String {
    if real.is_empty() {
        String::new()
    } else {
        format!(" ({real} as {alias})")
    }
}

/// Formats a security identity as ` (world)` if it is reserved, and as ` (ID:1234)` otherwise.
/// Returns an empty string for the unknown identity 0.
fn identity_suffix(identity: u32) -> String {
    match RESERVED_IDENTITIES
        .iter()
        .find(|(reserved, _)| *reserved == identity)
    {
        Some((_, name)) => format!(" ({name})"),
        None if identity != 0 => format!(" (ID:{identity})"),
        None => String::new(),
    }
}

/// Describes the event that produced a flow, such as a drop reason or a trace point.
fn event(flow: &Flow) -> String {
    let Some(event) = &flow.event_type else {
        return "unknown".to_owned();
    };
    match event.r#type {
        EVENT_DROP => u8::try_from(event.sub_type)
            .map_or("Unknown", |reason| Reason(reason).name())
            .to_owned(),
        EVENT_TRACE => {
            let point = TRACE_POINTS
                .iter()
                .find(|(point, _)| *point == event.sub_type);
            point.map_or_else(
                || format!("trace:{}", event.sub_type),
                |(_, name)| (*name).to_owned(),
            )
        }
        EVENT_POLICY_VERDICT => format!("policy-verdict:{} {}", match_type(flow), direction(flow)),
        EVENT_TRACE_SOCK => socket_translation_point(flow).to_owned(),
        EVENT_L7 => l7_event(flow),
        other => format!("event {other}"),
    }
}

/// Returns Hubble's name for the stage of socket load balancing at which a flow was traced.
const fn socket_translation_point(flow: &Flow) -> &'static str {
    match flow.sock_xlate_point {
        1 => "pre-xlate-fwd",
        2 => "post-xlate-fwd",
        3 => "pre-xlate-rev",
        4 => "post-xlate-rev",
        _ => "unknown",
    }
}

/// Describes an L7 flow by its protocol and direction, such as `http-request`.
fn l7_event(flow: &Flow) -> String {
    let kind = if flow.is_reply == Some(true) {
        "response"
    } else {
        "request"
    };
    match &flow.l7 {
        Some(l7) if l7.dns.is_some() => format!("dns-{kind} proxy"),
        Some(l7) if l7.http.is_some() => format!("http-{kind}"),
        Some(l7) if l7.kafka.is_some() => format!("kafka-{kind}"),
        _ if flow.auth_type != 0 => "mtls".to_owned(),
        _ => "l7".to_owned(),
    }
}

fn direction(flow: &Flow) -> &'static str {
    match flow.traffic_direction() {
        TrafficDirection::Ingress => "ingress",
        TrafficDirection::Egress => "egress",
        TrafficDirection::Unknown => "unknown",
    }
}

const fn match_type(flow: &Flow) -> &'static str {
    match flow.policy_match_type {
        0 => "none",
        1 => "L3-Only",
        2 => "L3-L4",
        3 => "L4-Only",
        4 => "all",
        5 => "L3-Proto",
        6 => "Proto-Only",
        _ => "unknown",
    }
}

/// Describes which network policies decided a flow's verdict, such as `denied by KIND NAME`.
/// Returns an empty string if the flow names no policy.
fn policy(flow: &Flow) -> String {
    let policy_lists = [
        &flow.ingress_denied_by,
        &flow.egress_denied_by,
        &flow.ingress_allowed_by,
        &flow.egress_allowed_by,
    ];
    let name = |Policy {
                    kind,
                    namespace,
                    name,
                }: &Policy| match namespace.as_str() {
        "" => format!("{kind} {name}"),
        namespace => format!("{kind} {namespace}/{name}"),
    };
    let names: Vec<_> = policy_lists.into_iter().flatten().map(name).collect();

    let verb = match (flow.verdict(), flow.policy_match_type) {
        _ if names.is_empty() => return String::new(),
        (Verdict::Forwarded, _) => "allowed by",
        // A policy match type of 0 means that no policy rule matched the packet, so it was denied
        // by default rather than by a deny rule.
        (_, 0) => "not allowed by",
        _ => "denied by",
    };
    let details: String = flow
        .policy_log
        .iter()
        .flat_map(|text| [": ", text])
        .collect();
    format!("{verb} {}{details}", names.join(", "))
}

/// Returns a message for the user that explains why an agent lost flows.
pub fn loss_reason(lost: &LostEvent) -> &'static str {
    match lost.source() {
        LostEventSource::HubbleRingBuffer => "newer flows overwrote them in the agent's buffer",
        _ => "the datapath reported more than its agent could read",
    }
}

#[cfg(test)]
mod tests {
    use landbridge_api::hubble::flow::{EventType, Ip, Layer4, Ports};

    use super::*;

    fn pod(cluster: &str, name: &str, identity: u32) -> Endpoint {
        let [cluster_name, namespace, pod_name] = [cluster, "shop", name].map(str::to_owned);
        Endpoint {
            cluster_name,
            namespace,
            pod_name,
            identity,
            ..Endpoint::default()
        }
    }

    fn flow(event: i32, sub_type: i32) -> Flow {
        let ports = Ports {
            source_port: 4000,
            destination_port: 53,
        };
        Flow {
            ip: Some(Ip {
                source: "10.1.1.3".into(),
                destination: "fd00::7".into(),
                ..Ip::default()
            }),
            l4: Some(Layer4 {
                protocol: Some(Protocol::Udp(ports)),
            }),
            source: Some(pod("a", "web-1", 65_800)),
            destination: Some(Endpoint {
                identity: 2,
                ..Endpoint::default()
            }),
            event_type: Some(EventType {
                r#type: event,
                sub_type,
            }),
            verdict: Verdict::Forwarded.into(),
            is_reply: Some(false),
            ..Flow::default()
        }
    }

    #[test]
    fn ends_have_the_names_of_clusters() {
        let text = FlowText::new(&flow(4, 3));
        assert_eq!(text.source, "a/shop/web-1:4000 (ID:65800)");
        assert_eq!(
            (&text.destination[..], &text.event[..]),
            ("[fd00::7]:53 (world)", "to-stack")
        );
        let reply = FlowText::new(&Flow {
            is_reply: Some(true),
            ..flow(4, 0)
        });
        assert_eq!(reply.destination, "a/shop/web-1:4000 (ID:65800)");

        let service = Service {
            name: "cart".to_owned(),
            namespace: "shop".to_owned(),
        };
        let call = Flow {
            destination: Some(pod("b", "cart-1", 7_000_000)),
            destination_service: Some(service.clone()),
            sock_xlate_point: 2,
            ..flow(7, 2)
        };
        let text = FlowText::new(&call);
        assert_eq!(
            text.destination,
            "b/shop/cart-1:53 (ID:7000000) (service shop/cart)"
        );
        assert_eq!(text.event, "post-xlate-fwd");
        let without_pod = Flow {
            destination_service: Some(service),
            ..flow(4, 3)
        };
        assert_eq!(
            FlowText::new(&without_pod).destination,
            "shop/cart:53 (world)"
        );
    }

    #[test]
    fn the_policy_that_decided_is_named() {
        let policies = |name: &str| {
            let [kind, namespace, name] = ["NetworkPolicy", "shop", name].map(str::to_owned);
            vec![Policy {
                kind,
                namespace,
                name,
            }]
        };
        let dropped = Flow {
            verdict: Verdict::Dropped.into(),
            ..flow(1, 133)
        };
        let text = FlowText::new(&Flow {
            ingress_denied_by: policies("vault"),
            ..dropped.clone()
        });
        assert_eq!(text.event, "Policy denied");
        assert_eq!(text.policy, "not allowed by NetworkPolicy shop/vault");
        let denied = Flow {
            egress_denied_by: policies("out"),
            policy_match_type: 2,
            ..dropped
        };
        assert_eq!(
            FlowText::new(&denied).policy,
            "denied by NetworkPolicy shop/out"
        );
        let allowed = Flow {
            ingress_allowed_by: policies("in"),
            policy_match_type: 4,
            ..flow(5, 0)
        };
        let allowed = FlowText::new(&Flow {
            traffic_direction: 1,
            ..allowed
        });
        assert_eq!(allowed.event, "policy-verdict:all ingress");
        assert_eq!(allowed.policy, "allowed by NetworkPolicy shop/in");
    }
}
