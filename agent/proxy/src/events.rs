//! Records L7 requests for the agent: events for the flow log, and request counts for metrics.
//!
//! Under load, some events are dropped, but all requests are counted.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use landbridge_agent_mesh::RuleList;
use landbridge_proxy_contract::events::{
    Details, Outcome, RequestCount, RequestEvent, ResponseSummary, StreamEvents,
};
use landbridge_proxy_contract::{Intercepted, Verdict};

use crate::authorization::Decision;
use crate::rules::Access;
use crate::sync::lock;

/// The maximum number of requests per pod for which flow events are recorded between two polls.
/// The agent polls ten times a second.
const MAX_EVENTS_OF_POD: usize = 50;
/// The maximum number of requests, across all pods, for which flow events are recorded between
/// two polls by the agent.
const MAX_EVENTS: usize = 500;
/// Limits the number of request metric series per pod. Above this limit, new series omit the peer
/// IP and Kafka topic labels. At twice the limit, no more series are created.
const MAX_COUNTS: usize = 1024;
/// How often the request counts for metrics are sent to the agent.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Length limit for the reason of a failed handshake, in characters.
const MAX_REASON_CHARS: usize = 300;
/// The proxy stops recording events if the agent has not polled for this long.
const LEASE: Duration = Duration::from_secs(5);

/// The state that is kept from the start of a request, so that its outcome and latency can be
/// recorded when it ends.
pub(crate) struct Pending {
    pub(crate) verdict: Verdict,
    packet: Intercepted,
    since: Instant,
    event: Option<Box<RequestEvent>>,
}

/// Collects flow events and request counts from all threads until the agent fetches them.
#[derive(Clone, Default)]
pub(crate) struct Recorder(Arc<Mutex<Records>>);

#[derive(Default)]
struct Records {
    events: Vec<RequestEvent>,
    lost: u64,
    requests: usize,
    pods: HashMap<IpAddr, PodRecords>,
    /// When the agent last fetched the flow events.
    events_taken_at: Option<Instant>,
    /// When the agent last fetched the request counts for metrics.
    counts_taken_at: Option<Instant>,
}

#[derive(Default)]
struct PodRecords {
    requests: usize,
    /// A request latency histogram for each set of metric labels. A histogram is a sorted list of
    /// pairs: a latency in microseconds, and the number of requests with that latency.
    counts: HashMap<CountKey, Vec<(u32, u64)>>,
}

/// The label values that identify one series of the request metrics.
#[derive(PartialEq, Eq, Hash)]
struct CountKey {
    connection: Intercepted,
    is_denied: bool,
    outcome: Outcome,
}

impl CountKey {
    /// Clears the peer IP and the Kafka topic, so that more requests share a counter.
    fn reduce_cardinality(&mut self) {
        let peer: &mut SocketAddr = if self.connection.is_ingress {
            &mut self.connection.client
        } else {
            &mut self.connection.server
        };
        peer.set_ip(Ipv4Addr::UNSPECIFIED.into());

        if let Outcome::Kafka { topic, .. } = &mut self.outcome {
            *topic = None;
        }
    }
}

impl Recorder {
    /// Records the start of a request, together with the policy decision that allows or denies it.
    pub(crate) fn begin(
        &self,
        packet: Intercepted,
        access: &Access,
        decision: &Decision<'_>,
        details: impl FnOnce() -> Details,
    ) -> Pending {
        let first_rule = decision.matched_rules().first();
        let allowing_rule = first_rule.map(|matched| (matched.list, matched.text()));
        self.begin_with(packet, decision.verdict(), access, allowing_rule, details)
    }

    /// Records the start of a request for the flow log and metrics, and returns the value to pass
    /// to [`Recorder::end`]. `allowing_rule` is the L7 policy rule that allows the request, with
    /// the rule list that contains it.
    ///
    /// If the event buffer is full, `details` is not called and the request only counts towards
    /// metrics.
    pub(crate) fn begin_with(
        &self,
        packet: Intercepted,
        verdict: Verdict,
        access: &Access,
        allowing_rule: Option<(&RuleList, &dyn Display)>,
        details: impl FnOnce() -> Details,
    ) -> Pending {
        let mut pending = Pending {
            verdict,
            packet,
            since: Instant::now(),
            event: None,
        };
        if !lock(&self.0).take_room(packet.pod(), verdict, pending.since) {
            return pending;
        }

        // The flow event names the policy that allows the request. If the request is denied, or
        // passes only in audit mode, it names all policies that have L7 rules for the connection.
        let policies = match allowing_rule {
            Some((list, _)) => Vec::from_iter(list.record.clone()),
            None if verdict == Verdict::Allowed => Vec::new(),
            None => {
                let lists = access.lists.iter();
                lists
                    .filter_map(|list| list.source.record.clone())
                    .collect()
            }
        };
        let event = RequestEvent {
            time: SystemTime::now(),
            connection: packet,
            verdict,
            policies,
            rule: allowing_rule.map(|(_, rule)| rule.to_string()),
            details: details(),
            response: None,
        };

        lock(&self.0).push(event.clone());
        pending.event = Some(Box::new(event));
        pending
    }

    /// Records the end of a request.
    pub(crate) fn end(&self, pending: Pending, outcome: Outcome) {
        let duration = pending.since.elapsed();
        let mut records = lock(&self.0);

        if let Some(event) = pending.event {
            records.push(RequestEvent {
                time: SystemTime::now(),
                response: Some(ResponseSummary {
                    outcome: outcome.clone(),
                    latency: duration,
                }),
                ..*event
            });
        }
        let is_denied = pending.verdict == Verdict::Denied;
        records.count(pending.packet, is_denied, outcome, duration);
    }

    /// Records an "allowed" flow event for a whole connection rather than for a single request.
    pub(crate) fn note_allowed(&self, packet: Intercepted, details: impl FnOnce() -> Details) {
        self.begin_with(packet, Verdict::Allowed, &Access::default(), None, details);
    }

    /// Records a "denied" flow event for a whole connection rather than for a single request.
    pub(crate) fn note_denied(&self, packet: Intercepted, details: impl FnOnce() -> Details) {
        self.begin_with(packet, Verdict::Denied, &Access::default(), None, details);
    }

    /// Returns the request events and counts that were recorded since the last call.
    pub(crate) fn take(&self) -> StreamEvents {
        lock(&self.0).take()
    }
}

impl Records {
    fn take(&mut self) -> StreamEvents {
        let now = Instant::now();
        self.events_taken_at = Some(now);
        self.requests = 0;
        self.pods.values_mut().for_each(|pod| pod.requests = 0);

        let are_counts_due = self
            .counts_taken_at
            .is_none_or(|taken_at| now >= taken_at + COUNT_INTERVAL);
        let pods = if are_counts_due {
            self.counts_taken_at = Some(now);
            std::mem::take(&mut self.pods)
        } else {
            HashMap::new()
        };

        let counts = pods.into_values().flat_map(|pod| pod.counts);
        let counts = counts.map(|(key, durations)| RequestCount {
            connection: key.connection,
            is_denied: key.is_denied,
            outcome: key.outcome,
            durations,
        });
        StreamEvents {
            events: std::mem::take(&mut self.events),
            lost: std::mem::take(&mut self.lost),
            counts: counts.collect(),
        }
    }

    /// Reserves buffer space for the flow events of a request, and returns whether that succeeded.
    /// The buffer limit is twice as high for denied and audited requests, so that allowed requests
    /// cannot crowd them out.
    fn take_room(&mut self, pod: IpAddr, verdict: Verdict, now: Instant) -> bool {
        if self
            .events_taken_at
            .is_some_and(|taken_at| now > taken_at + LEASE)
        {
            return false;
        }

        let pod = self.pods.entry(pod).or_default();
        let factor = if verdict == Verdict::Allowed { 1 } else { 2 };
        let has_room =
            pod.requests < factor * MAX_EVENTS_OF_POD && self.requests < factor * MAX_EVENTS;

        if has_room {
            pod.requests += 1;
            self.requests += 1;
        } else {
            // The flow event buffer has no room, so two events are lost: one for the request and
            // one for its response.
            self.lost += 2;
        }
        has_room
    }

    fn push(&mut self, event: RequestEvent) {
        if self.events.len() < 4 * MAX_EVENTS {
            self.events.push(event);
        } else {
            self.lost += 1;
        }
    }

    /// Adds a finished request to the latency histogram of its client, server and outcome.
    fn count(
        &mut self,
        mut connection: Intercepted,
        is_denied: bool,
        outcome: Outcome,
        duration: Duration,
    ) {
        let counts = &mut self.pods.entry(connection.pod()).or_default().counts;
        connection.client.set_port(0);
        let mut key = CountKey {
            connection,
            is_denied,
            outcome,
        };

        if counts.len() >= MAX_COUNTS && !counts.contains_key(&key) {
            key.reduce_cardinality();
            if counts.len() >= 2 * MAX_COUNTS && !counts.contains_key(&key) {
                return;
            }
        }

        let durations = counts.entry(key).or_default();
        let micros = rounded(duration);
        match durations.binary_search_by_key(&micros, |(micros, _)| *micros) {
            Ok(index) => durations[index].1 += 1,
            Err(index) => durations.insert(index, (micros, 1)),
        }
    }
}

/// Truncates a TLS error and removes its control characters for the flow log, because the error
/// may quote names from the peer's certificate.
pub(crate) fn printable_reason(error: &dyn Display) -> String {
    let text = error.to_string();
    let printable = text.chars().filter(|character| !character.is_control());
    printable.take(MAX_REASON_CHARS).collect()
}

/// Returns the latency histogram bucket for a duration: its value in microseconds, rounded to five
/// significant bits.
fn rounded(duration: Duration) -> u32 {
    let micros = u32::try_from(duration.as_micros()).unwrap_or(u32::MAX);
    let unit = 1 << micros.bit_width().saturating_sub(5);
    micros.saturating_add(unit / 2) / unit * unit
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::KafkaApi;

    use super::*;

    #[test]
    fn a_busy_pod_loses_events_but_no_counts_and_hides_nothing() {
        let mut recorder = Records::default();
        let now = Instant::now();
        let busy = SocketAddr::from(([10, 0, 0, 1], 80));
        let other = SocketAddr::from(([10, 0, 0, 2], 80));
        for number in 0..5000_u16 {
            recorder.take_room(busy.ip(), Verdict::Allowed, now);
            let client = (Ipv4Addr::from_bits(number.into()), number).into();
            let connection = Intercepted {
                client,
                server: busy,
                is_tcp: true,
                is_ingress: true,
                peer: 2,
            };
            let outcome = Outcome::Kafka {
                api: KafkaApi::PRODUCE,
                topic: Some(number.to_string()),
                error_code: 0,
            };
            recorder.count(
                connection,
                false,
                outcome,
                Duration::from_micros(number.into()),
            );
        }
        assert!(!recorder.take_room(busy.ip(), Verdict::Allowed, now));
        assert!(
            recorder.take_room(busy.ip(), Verdict::Denied, now)
                && recorder.take_room(other.ip(), Verdict::Allowed, now)
        );
        let counts = recorder.take().counts;
        assert_eq!(counts.len(), MAX_COUNTS + 1);
        assert_eq!(
            counts
                .iter()
                .flat_map(|count| &count.durations)
                .map(|(_, count)| count)
                .sum::<u64>(),
            5000
        );
    }
}
