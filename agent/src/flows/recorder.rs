//! Stores recent flows in the flow buffer, and counts them in Hubble's Prometheus metrics.
//!
//! Names and labels are those of Cilium (`pkg/hubble/metrics`), so that existing dashboards work.

mod requests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use landbridge_api::hubble::flow::{DropReason, Verdict};
use landbridge_bpf_maps::EventKind;
use landbridge_daemon::metrics::Registry;
use landbridge_daemon::metrics::metrics::counter::Counter;
use landbridge_daemon::metrics::metrics::family::Family;
use landbridge_proxy_contract::dns::{DnsEvent, Question};
use tokio::sync::watch;

use self::requests::RequestMetrics;
use super::hubble::message::{
    dns, icmp_name, icmp6_name, ip_version, is_reply, layer7_name, packet, protocol_name,
    response_code_name, tcp_flags, verdict,
};
use super::ring::FlowRing;
use crate::flows::flow::{Flow, ICMP, ICMP6, RequestCounts, TCP, trace_point_name};

/// The maximum number of ports with their own time series. Further ports are labelled `other`,
/// because a port scan could create tens of thousands of series.
const MAX_PORTS: usize = 1000;
/// The start of the ephemeral port range of Linux (`ip_local_port_range`).
const FIRST_CLIENT_PORT: u16 = 32_768;

/// The DNS record types that appear by name in metric labels. All other types are labelled `other`.
const DNS_TYPES: [&str; 12] = [
    "A", "AAAA", "ANY", "CNAME", "HTTPS", "MX", "NS", "PTR", "SOA", "SRV", "SVCB", "TXT",
];
/// The cap on the `ips_returned` metric label, which is the number of IPs in a DNS response.
/// Responses with more IPs are counted under this value.
const MAX_ADDRESSES: usize = 16;

/// The labels of a metric, as pairs of name and value.
type Labels<const N: usize> = [(&'static str, String); N];

pub(crate) struct FlowRecorder {
    ring: watch::Sender<FlowRing>,
    counters: Counters,
    requests: RequestMetrics,
    ports: BTreeSet<(u8, u16)>,
}

#[derive(Default)]
struct Counters {
    flows: Family<Labels<4>, Counter>,
    drops: Family<Labels<2>, Counter>,
    tcp_flags: Family<Labels<2>, Counter>,
    ports: Family<Labels<2>, Counter>,
    icmp: Family<Labels<2>, Counter>,
    lost: Family<Labels<1>, Counter>,
    dns_queries: Family<Labels<3>, Counter>,
    dns_responses: Family<Labels<3>, Counter>,
    dns_types: Family<Labels<2>, Counter>,
}

impl FlowRecorder {
    /// Creates a recorder that keeps up to `buffer_bytes` of recent flows, and registers the Hubble
    /// metrics. Returns the recorder and a handle for reading the flows.
    pub(crate) fn new(
        buffer_bytes: usize,
        registry: &mut Registry,
    ) -> (Self, watch::Receiver<FlowRing>) {
        let counters = Counters::default();
        counters.register(registry);
        let mut ring = FlowRing::new(buffer_bytes);
        ring.missed = counters
            .lost
            .get_or_create(&[("source", "hubble_ring_buffer".to_owned())])
            .clone();
        let (ring, flows) = watch::channel(ring);
        (
            Self {
                ring,
                counters,
                requests: RequestMetrics::new(registry),
                ports: BTreeSet::new(),
            },
            flows,
        )
    }

    pub(crate) fn record(&mut self, flows: Vec<Arc<Flow>>) {
        for flow in &flows {
            self.count(flow);
        }
        self.ring
            .send_modify(|ring| flows.into_iter().for_each(|flow| ring.push(flow)));
    }

    pub(crate) fn record_requests(&mut self, counts: RequestCounts) {
        self.requests.count(&counts);
        self.ring.send_modify(|ring| ring.push_requests(counts));
    }

    /// Records that `count` events were lost, because the datapath reported them faster than the
    /// agent could read them.
    pub(crate) fn record_lost(&self, count: u64) {
        self.counters
            .lost
            .get_or_create(&lost_source())
            .inc_by(count);
        self.ring
            .send_modify(|ring| ring.push_lost(count, SystemTime::now()));
    }

    /// Updates all Hubble metrics that apply to a flow.
    fn count(&mut self, flow: &Flow) {
        let Counters { flows, drops, .. } = &self.counters;
        if let Some(event) = dns(flow) {
            self.counters.count_dns(event);
        }

        let (kind, sub_type) = type_name(flow);
        let labels = [
            ("protocol", protocol_label(flow)),
            ("type", kind.to_owned()),
            ("subtype", sub_type.to_owned()),
            ("verdict", verdict(flow).as_str_name().to_owned()),
        ];
        flows.get_or_create(&labels).inc();

        if let Some(reason) = flow.drop_reason {
            let reason = DropReason::try_from(i32::from(reason.0)).unwrap_or_default();
            drops
                .get_or_create(&[
                    ("reason", reason.as_str_name().to_owned()),
                    ("protocol", protocol_label(flow)),
                ])
                .inc();
        }

        self.count_packet(flow);
    }

    /// Updates the ICMP, TCP flag and port metrics if the flow is a packet. TCP flags and ports are
    /// only counted for forwarded packets, and ports only in the client-to-server direction.
    fn count_packet(&mut self, flow: &Flow) {
        let Some(packet) = packet(flow) else { return };
        let Counters {
            tcp_flags: flags,
            ports,
            icmp,
            ..
        } = &self.counters;

        let family = || ("family", ip_version(flow).as_str_name().to_owned());
        if let Some(icmp_type) = packet.icmp_type {
            let name = if flow.protocol == ICMP6 {
                icmp6_name(icmp_type)
            } else {
                icmp_name(icmp_type)
            };
            icmp.get_or_create(&[family(), ("type", name)]).inc();
        }

        if verdict(flow) != Verdict::Forwarded {
            return;
        }
        if flow.protocol == TCP {
            let packet_flags = tcp_flags(packet.tcp_flags);
            let names = [
                (packet_flags.fin, "FIN"),
                (packet_flags.syn && !packet_flags.ack, "SYN"),
                (packet_flags.syn && packet_flags.ack, "SYN-ACK"),
                (packet_flags.rst, "RST"),
            ];
            for (_, name) in names.into_iter().filter(|(is_set, _)| *is_set) {
                flags
                    .get_or_create(&[("flag", name.to_owned()), family()])
                    .inc();
            }
        }

        if is_reply(flow) == Some(false) {
            let port = port_label(&mut self.ports, flow, packet.tcp_flags);
            ports
                .get_or_create(&[("protocol", protocol_label(flow)), ("port", port)])
                .inc();
        }
    }
}

/// Returns the `protocol` metric label of a flow: its L7 protocol if it has one, or else its L4 protocol.
fn protocol_label(flow: &Flow) -> String {
    layer7_name(flow)
        .unwrap_or_else(|| protocol_name(flow.protocol))
        .to_owned()
}

/// Returns the metric label for the destination port of a packet. A new server port is added to
/// `known_ports` if there is room, and any other unknown port is labelled `other`.
fn port_label(known_ports: &mut BTreeSet<(u8, u16)>, flow: &Flow, tcp_flag_bits: u8) -> String {
    let port = match &flow.destination {
        Some(destination) if !matches!(flow.protocol, ICMP | ICMP6) => destination.port,
        _ => 0,
    };
    if known_ports.contains(&(flow.protocol, port)) {
        return port.to_string();
    }

    // A port in the ephemeral range only counts as a server port on a SYN, because a packet from the
    // middle of an untracked connection may be addressed to the client's port.
    let flags = tcp_flags(tcp_flag_bits);
    let is_server_port = port < FIRST_CLIENT_PORT || flags.syn && !flags.ack;
    if is_server_port && known_ports.len() < MAX_PORTS {
        known_ports.insert((flow.protocol, port));
        port.to_string()
    } else {
        "other".to_owned()
    }
}

impl Counters {
    /// Counts a DNS query or response, and each record type in a response.
    fn count_dns(
        &self,
        DnsEvent {
            question,
            answer,
            verdict,
            ..
        }: &DnsEvent,
    ) {
        // Limit the possible metric label values. Otherwise a pod and its DNS server could create a
        // time series for every record type and every number of addresses.
        let record_type_name = |number: u16| match Question::type_name(number) {
            name if DNS_TYPES.contains(&name.as_str()) => name,
            _ => "other".to_owned(),
        };

        let query_type_label = ("qtypes", record_type_name(question.record_type));
        let (metric, code, address_count) = match answer {
            Some(answer) => (
                &self.dns_responses,
                response_code_name(answer.code),
                answer.addresses.len().min(MAX_ADDRESSES),
            ),
            None if *verdict == landbridge_proxy_contract::Verdict::Denied => {
                (&self.dns_queries, "Policy denied", 0)
            }
            None => (&self.dns_queries, "", 0),
        };
        metric
            .get_or_create(&[
                ("rcode", code.to_owned()),
                query_type_label.clone(),
                ("ips_returned", address_count.to_string()),
            ])
            .inc();

        for record_type in answer.iter().flat_map(|answer| &answer.record_types) {
            self.dns_types
                .get_or_create(&[
                    ("type", record_type_name(*record_type)),
                    query_type_label.clone(),
                ])
                .inc();
        }
    }

    /// Registers the flow counters under the metric names that Cilium's Hubble uses.
    fn register(&self, registry: &mut Registry) {
        registry.register(
            "hubble_flows_processed",
            "Total number of flows processed",
            self.flows.clone(),
        );
        registry.register("hubble_drop", "Number of drops", self.drops.clone());
        registry.register(
            "hubble_tcp_flags",
            "TCP flag occurrences",
            self.tcp_flags.clone(),
        );
        let help = "Number of packets by destination port";
        registry.register("hubble_port_distribution", help, self.ports.clone());
        registry.register("hubble_icmp", "Number of ICMP messages", self.icmp.clone());
        registry.register(
            "hubble_dns_queries",
            "Number of DNS queries observed",
            self.dns_queries.clone(),
        );
        registry.register(
            "hubble_dns_responses",
            "Number of DNS responses observed",
            self.dns_responses.clone(),
        );
        registry.register(
            "hubble_dns_response_types",
            "Number of DNS responses by record type",
            self.dns_types.clone(),
        );
        registry.register(
            "hubble_lost_events",
            "Number of lost events",
            self.lost.clone(),
        );

        // Export the lost events counter at zero from the start. If the series only appeared with the
        // first loss, Prometheus's `rate()` would show no increase.
        drop(self.lost.get_or_create(&lost_source()));
    }
}

/// Returns the labels for events that were lost between the datapath and the agent.
fn lost_source() -> Labels<1> {
    [("source", "perf_event_ring_buffer".to_owned())]
}

/// Returns the `type` and `subtype` labels of a flow in Hubble's metrics.
fn type_name(flow: &Flow) -> (&'static str, &'static str) {
    let Some(kind) = flow.kind() else {
        return ("L7", layer7_name(flow).unwrap_or_default());
    };
    match kind {
        EventKind::Drop => ("Drop", ""),
        EventKind::Trace => (
            "Trace",
            packet(flow)
                .and_then(|packet| packet.trace_point)
                .map_or("", trace_point_name),
        ),
        EventKind::PolicyVerdict => ("PolicyVerdict", ""),
        // Hubble's metrics have no name for socket events, so label them as unknown, with the
        // number of the event type.
        EventKind::Socket => ("Unknown", "7"),
    }
}

#[cfg(test)]
mod tests {
    use landbridge_bpf_maps::Reason;
    use landbridge_daemon::metrics::{encoding, registry};

    use super::*;
    use crate::flows::flow::tests::sample_flow;

    #[test]
    fn metrics_have_the_names_and_labels_of_hubble() {
        let mut registry = registry("agent", "1.0.0");
        let (mut recorder, flows) = FlowRecorder::new(1 << 20, &mut registry);
        let denied = Flow {
            verdict: crate::flows::flow::Verdict::Dropped,
            drop_reason: Some(Reason::POLICY_DENIED),
            ..sample_flow(EventKind::Drop)
        };
        let port = |port: u16| {
            let mut flow = sample_flow(EventKind::PolicyVerdict);
            flow.destination.as_mut().unwrap().port = port;
            flow
        };
        let mut ping = Flow {
            protocol: ICMP,
            ..sample_flow(EventKind::Drop)
        };
        if let crate::flows::flow::FlowDetails::Packet(packet) = &mut ping.details {
            packet.icmp_type = Some(8);
        }
        let flows_to_many_ports = [46_712]
            .into_iter()
            .chain(1..=2000)
            .map(port)
            .chain([denied, ping])
            .map(Arc::new);
        recorder.record(flows_to_many_ports.collect());
        recorder.record_lost(3);
        flows.borrow().missed.inc_by(4);
        assert_eq!(flows.borrow().seen(), 2003);
        let mut text = String::new();
        encoding::text::encode(&mut text, &registry).unwrap();
        assert!(!text.contains("46712"));
        for line in [
            "hubble_flows_processed_total{protocol=\"TCP\",type=\"Drop\",subtype=\"\",verdict=\"DROPPED\"} 1",
            "hubble_drop_total{reason=\"POLICY_DENIED\",protocol=\"TCP\"} 1",
            "hubble_tcp_flags_total{flag=\"SYN-ACK\",family=\"IPv4\"} 2001",
            "hubble_port_distribution_total{protocol=\"TCP\",port=\"443\"} 1",
            "hubble_port_distribution_total{protocol=\"TCP\",port=\"other\"} 1001",
            "hubble_lost_events_total{source=\"perf_event_ring_buffer\"} 3",
            "hubble_lost_events_total{source=\"hubble_ring_buffer\"} 4",
            "hubble_icmp_total{family=\"IPv4\",type=\"EchoRequest\"} 1",
        ] {
            assert!(
                text.lines().any(|found| found == line),
                "{line} is missing in:\n{text}"
            );
        }
    }

    #[test]
    fn each_drop_reason_has_a_name_in_hubble() {
        for reason in Reason::ALL {
            let found = DropReason::try_from(i32::from(reason.0));
            assert!(
                found.is_ok(),
                "{reason:?} is missing in proto/hubble/flow.proto"
            );
        }
    }
}
