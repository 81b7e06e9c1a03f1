//! The flows that a subscriber wants.

use std::sync::Arc;

use landbridge_agent_mesh::AddressName;
use landbridge_api::node::MonitorRequest;
use landbridge_bpf_maps::EventKind;

use super::wire::type_name;
use crate::flows::flow::{ARRIVALS, Flow, FlowDetails, FlowEndpoint, Verdict};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FlowFilter {
    kinds: Vec<EventKind>,
    /// Empty for all verdicts.
    verdicts: Vec<Verdict>,
    /// Prefixes of `namespace/pod`. Empty for all flows.
    pods: Vec<String>,
    /// Whether traces of arriving packets match.
    arrivals: bool,
}

impl FlowFilter {
    /// Parses a request.
    ///
    /// # Errors
    /// A message with the invalid value and the valid ones.
    pub(crate) fn parse(request: &MonitorRequest) -> Result<Self, String> {
        let kind = |wanted: &String| {
            let kind = EventKind::ALL.into_iter().find(|kind| type_name(*kind) == wanted);
            kind.ok_or_else(|| {
                format!("invalid type {wanted:?}, use one of {}", EventKind::ALL.map(type_name).join(", "))
            })
        };
        let verdict = |wanted: &String| {
            let verdict = Verdict::ALL.into_iter().find(|verdict| verdict.name() == wanted);
            verdict.ok_or_else(|| {
                format!(
                    "invalid verdict {wanted:?}, use one of {}",
                    Verdict::ALL.map(Verdict::name).join(", ")
                )
            })
        };
        let mut kinds: Vec<EventKind> = request.types.iter().map(kind).collect::<Result<_, _>>()?;
        let verdicts: Vec<Verdict> = request.verdicts.iter().map(verdict).collect::<Result<_, _>>()?;
        if let Some(invalid) = request.pods.iter().find(|wanted| !wanted.contains('/')) {
            return Err(format!(
                "invalid pod {invalid:?}, use namespace/pod, or namespace/ for all its pods"
            ));
        }
        if kinds.is_empty() {
            kinds = EventKind::ALL.to_vec();
        }
        // The programs need not write events that cannot match.
        kinds.retain(|kind| {
            verdicts.is_empty() || verdicts.iter().any(|verdict| verdicts_of(*kind).contains(verdict))
        });
        Ok(Self { kinds, verdicts, pods: request.pods.clone(), arrivals: request.arrivals })
    }

    /// Returns the event types that can match.
    pub(super) fn kinds(&self) -> impl Iterator<Item = EventKind> {
        self.kinds.iter().copied()
    }

    pub(super) const fn wants_arrivals(&self) -> bool {
        self.arrivals
    }

    pub(super) fn matches(&self, flow: &Flow) -> bool {
        let has_pod = |endpoint: &Option<FlowEndpoint>| {
            let name = endpoint.as_ref().and_then(|endpoint| endpoint.name.as_ref());
            let Some(AddressName::Pod { pod: Some(pod), .. }) = name.map(Arc::as_ref) else { return false };
            self.pods.iter().any(|prefix| pod.to_string().starts_with(prefix))
        };
        self.kinds.contains(&flow.kind())
            && (self.arrivals || !is_arrival(flow))
            && (self.verdicts.is_empty() || self.verdicts.contains(&flow.verdict))
            && (self.pods.is_empty() || has_pod(&flow.source) || has_pod(&flow.destination))
    }
}

/// Returns the verdicts that events of a type can have.
const fn verdicts_of(kind: EventKind) -> &'static [Verdict] {
    match kind {
        EventKind::Drop => &[Verdict::Dropped],
        EventKind::Trace => &[Verdict::Forwarded],
        EventKind::PolicyVerdict => &[Verdict::Forwarded, Verdict::Dropped, Verdict::Audit],
        EventKind::Socket => &[Verdict::Dropped, Verdict::Translated],
    }
}

pub(super) fn is_arrival(flow: &Flow) -> bool {
    let FlowDetails::Packet(packet) = &flow.details else { return false };
    packet.trace_point.is_some_and(|point| ARRIVALS.contains(&point))
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::Ipv4Addr;
    use std::time::SystemTime;

    use landbridge_bpf_maps::{Direction, TracePoint};
    use landbridge_kvstore_schema::{ClusterName, NamespacedName};

    use super::*;
    use crate::flows::flow::{PacketDetails, TCP};

    /// A flow from the pod `shop/web-1` of cluster `a` to an unknown address.
    pub(crate) fn flow(kind: EventKind) -> Flow {
        let endpoint = |last, name| FlowEndpoint {
            address: Ipv4Addr::new(10, 1, 1, last).into(),
            port: 443,
            identity: 65_800,
            name,
            labels: None,
        };
        let pod = Some(NamespacedName::new("shop", "web-1").unwrap());
        let cluster = ClusterName::new("a").unwrap();
        Flow {
            time: SystemTime::UNIX_EPOCH,
            verdict: verdicts_of(kind)[0],
            direction: Direction::Egress,
            drop_reason: None,
            source: Some(endpoint(3, Some(Arc::new(AddressName::Pod { cluster, pod })))),
            destination: Some(endpoint(4, None)),
            protocol: TCP,
            details: FlowDetails::Packet(PacketDetails {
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

    fn filter(types: &[&str], verdicts: &[&str], pods: &[&str]) -> Result<FlowFilter, String> {
        let owned = |words: &[&str]| words.iter().map(ToString::to_string).collect();
        let (types, verdicts, pods) = (owned(types), owned(verdicts), owned(pods));
        FlowFilter::parse(&MonitorRequest { types, verdicts, pods, arrivals: false })
    }

    #[test]
    fn a_flow_matches_one_value_of_each_list() {
        let drop = flow(EventKind::Drop);
        for (types, verdicts, pods, expected) in [
            (&[][..], &[][..], &[][..], true),
            (&["trace", "drop"], &["DROPPED"], &["shop/web"], true),
            (&["trace"], &[], &[], false),
            (&[], &["AUDIT", "FORWARDED"], &[], false),
            (&[], &[], &["bank/", "shop/"], true),
            (&[], &[], &["shop/web-10"], false),
        ] {
            assert_eq!(filter(types, verdicts, pods).unwrap().matches(&drop), expected, "{types:?} {pods:?}");
        }
    }

    #[test]
    fn arriving_packets_match_only_on_request() {
        let trace = |point| {
            let mut flow = flow(EventKind::Trace);
            if let FlowDetails::Packet(packet) = &mut flow.details {
                packet.trace_point = Some(point);
            }
            flow
        };
        let all = filter(&[], &[], &[]).unwrap();
        assert!(all.matches(&trace(TracePoint::ToStack)) && !all.matches(&trace(TracePoint::FromEndpoint)));
        assert!(FlowFilter { arrivals: true, ..all }.matches(&trace(TracePoint::FromEndpoint)));
    }

    #[test]
    fn only_event_types_that_can_match_are_enabled() {
        let kinds = |verdict| filter(&[], &[verdict], &[]).unwrap().kinds().collect::<Vec<_>>();
        assert_eq!(kinds("AUDIT"), [EventKind::PolicyVerdict]);
        assert_eq!(kinds("DROPPED"), [EventKind::Drop, EventKind::PolicyVerdict, EventKind::Socket]);
        assert_eq!(kinds("TRANSLATED"), [EventKind::Socket]);
    }

    #[test]
    fn invalid_values_are_refused_with_the_valid_ones() {
        assert!(filter(&["drops"], &[], &[]).unwrap_err().contains("drop, trace, policy-verdict"));
        assert!(filter(&[], &["dropped"], &[]).unwrap_err().contains("FORWARDED, DROPPED, AUDIT"));
        assert!(filter(&[], &[], &["web-1"]).unwrap_err().contains("invalid pod \"web-1\""));
    }
}
