//! Counts the connections between workloads. This module does no I/O.
//!
//! | flow | meaning |
//! |---|---|
//! | trace of a packet that opens a connection | a connection |
//! | trace of the first reply | its latency |
//! | service translation for a socket | the service of the next connections to that backend |
//! | translation of a connection that waits for its reply | a connection retry: the connection moves to that backend |
//! | drop | a drop |
//! | request counts from the proxy | L7 requests, reported separately from connections |
//!
//! Each connection is counted once in the whole mesh. The source node counts connections from its
//! pods, and the destination node counts connections from all other sources. The destination node
//! also counts connections from pods on other nodes, but
//! [marks](landbridge_api::traffic::Edge::counted_by_destination) them, because they are only needed
//! if the source cluster reports nothing.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_agent_mesh::{AddressName, PolicyExplanation};
use landbridge_api::traffic::{DropCount, Edge, LatencyBucket, Requests, WatchResponse};
use landbridge_bpf_maps::{EventKind, Reason, SocketPoint, TracePoint};
use landbridge_flows::{TrafficTotals, latency_bound};
use landbridge_kvstore_schema::{ClusterName, IpPrefix};
use landbridge_proxy_contract::events::{Outcome, RequestCount};

use super::super::hubble::message::{is_reply, protocol_name};
use super::super::ring;
use super::super::workload::{is_outside, is_pod, workload};
use crate::flows::flow::{
    ConnectionEnds, Flow, FlowDetails, FlowEndpoint, PacketDetails, SocketDetails, TCP,
};

/// The maximum number of edges (pairs of communicating workloads) in a response.
pub(super) const MAX_EDGES: usize = 1000;
/// The maximum number of source and destination address pairs that are counted per reporting
/// interval. Beyond it, the address pairs with the least traffic are evicted.
const MAX_PAIRS: usize = 16_384;
/// The maximum number of connections tracked while awaiting a first reply. Latency is not measured
/// for further connections.
const MAX_OPENING: usize = 16_384;
/// How long a new connection is tracked while waiting for the first reply that gives its latency.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of service-to-backend translations that are remembered in order to attribute
/// later connections to their service.
const MAX_CALLS: usize = 16_384;
/// For how long after the datapath has chosen a service's backend for a client, the client's TCP
/// connections to that backend are attributed to the service.
const TCP_CALL_LIFETIME: Duration = Duration::from_secs(10);
/// The start of the ephemeral port range of Linux.
const FIRST_CLIENT_PORT: u16 = 32_768;

/// Accumulates the traffic of the current reporting interval, and tracks connections across intervals.
pub(super) struct TrafficCounter {
    /// The name of the cluster that this node belongs to.
    cluster: ClusterName,
    /// The IP ranges of this node's pods.
    pub(super) pods: Vec<IpPrefix>,
    pairs: HashMap<PairKey, Pair>,
    omitted: u32,
    lost: u64,
    opening: HashMap<Client, Opening>,
    calls: HashMap<Call, Arc<Flow>>,
    /// The L7 request counts between workloads.
    requests: TrafficTotals,
    /// The timestamp of the newest flow, which serves as the clock for expiring tracked connections.
    now: SystemTime,
}

/// The source and destination by which traffic is grouped. External addresses form one group, unless
/// they have different DNS names or known CIDRs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PairKey {
    source: IpAddr,
    destination: IpAddr,
    port: u16,
    protocol: u8,
    /// The service address that the client connected to, if the traffic went through a service.
    service: Option<IpAddr>,
    by_destination: bool,
}

struct Pair {
    /// A sample flow, which provides the names of both endpoints.
    flow: Arc<Flow>,
    /// Whether the sample flow is a reply, so that its source and destination must be swapped.
    is_backwards: bool,
    /// The flow event that names the service that the client called. It is usually the event in
    /// which the datapath chose a backend for the client's socket.
    call: Option<Arc<Flow>>,
    connections: u64,
    /// A latency histogram: the number of samples for each [`latency_bound`].
    latencies: Vec<(u32, u64)>,
    drops: Vec<Drops>,
}

struct Drops {
    reason: Reason,
    packets: u64,
    policy: Option<Arc<PolicyExplanation>>,
}

/// Identifies a connection by its client's address, port and protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Client {
    address: IpAddr,
    port: u16,
    protocol: u8,
}

/// A connection that is waiting for its first reply.
struct Opening {
    key: PairKey,
    /// The packet that opened the connection, before any retry with another backend.
    first: Arc<Flow>,
    /// The packet that opened the connection to the latest backend. It differs from `first` only
    /// after a retry.
    flow: Arc<Flow>,
    call: Option<Arc<Flow>>,
    /// Whether the datapath has chosen another backend for this connection, so that the client's
    /// next SYN is a retry and not a new connection.
    is_retried: bool,
}

/// Identifies a service translation by the client's address and the backend that was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Call {
    source: IpAddr,
    backend: IpAddr,
    port: u16,
    protocol: u8,
}

impl TrafficCounter {
    pub(super) fn new(cluster: ClusterName, pods: Vec<IpPrefix>) -> Self {
        Self {
            cluster,
            pods,
            pairs: HashMap::new(),
            omitted: 0,
            lost: 0,
            opening: HashMap::new(),
            calls: HashMap::new(),
            requests: TrafficTotals::default(),
            now: SystemTime::UNIX_EPOCH,
        }
    }

    pub(super) fn record(&mut self, entry: &ring::Entry) {
        match entry {
            ring::Entry::Flow(flow) => self.record_flow(flow),
            ring::Entry::Lost(events) => self.record_lost(events.count),
            ring::Entry::Requests(requests) => {
                requests.counts.iter().for_each(|(ends, count)| {
                    self.requests
                        .add_edge(request_edge(ends, count, &self.cluster));
                });
            }
        }
    }

    pub(super) const fn record_lost(&mut self, count: u64) {
        self.lost = self.lost.saturating_add(count);
    }

    /// Returns the traffic statistics of a reporting interval of length `duration`, and resets the counters.
    pub(super) fn finish(&mut self, duration: Duration) -> WatchResponse {
        let mut totals = std::mem::take(&mut self.requests);
        totals.add(WatchResponse {
            interval_millis: duration.as_millis().try_into().unwrap_or(u32::MAX),
            omitted_edges: std::mem::take(&mut self.omitted),
            lost_events: std::mem::take(&mut self.lost),
            ..WatchResponse::default()
        });
        for (key, pair) in self.pairs.drain() {
            totals.add_edge(pair.into_edge(&key, &self.cluster));
        }

        let now = self.now;
        self.opening
            .retain(|_, opening| age(&opening.flow, now) < REPLY_TIMEOUT);
        let mut response = totals.finish(MAX_EDGES);
        response.reporting_clusters = vec![self.cluster.to_string()];
        response
    }

    fn record_flow(&mut self, flow: &Arc<Flow>) {
        self.now = self.now.max(flow.time);
        match &flow.details {
            FlowDetails::Socket(socket) => self.record_call(flow, socket),
            FlowDetails::Dns(_) | FlowDetails::Request(_) => {}
            FlowDetails::Packet(packet) => match packet.kind {
                EventKind::Drop => self.record_drop(flow, packet),
                EventKind::Trace if packet.opens => self.record_connection(flow, packet),
                EventKind::Trace if packet.is_reply == Some(true) => self.record_reply(flow),
                _ => {}
            },
        }
    }

    /// Counts the packet that opens a connection, and tracks the connection until its first reply to
    /// measure latency.
    fn record_connection(&mut self, flow: &Arc<Flow>, packet: &PacketDetails) {
        let (Some(source), Some(destination)) = (&flow.source, &flow.destination) else {
            return;
        };

        let is_from_pod = is_pod(source);
        let is_from_local_pod =
            is_from_pod && self.pods.iter().any(|range| range.contains(source.address));
        // Packets that do not come from a local pod pass several trace points. Count them only on
        // delivery to the destination pod, to avoid duplicates.
        if !is_from_local_pod && packet.trace_point != Some(TracePoint::ToEndpoint) {
            return;
        }

        // If the datapath retries a connection with another backend, do not count the connection
        // twice. Move it from the failed backend's counter to the new backend's counter, and keep
        // its original first packet and service.
        let client = Client::new(source, flow.protocol);
        let (first_packet, service_flow, added_connections) = match self.opening.remove(&client) {
            Some(opening) if opening.is_retried => (
                opening.first,
                opening.call,
                self.subtract_connection(opening.key),
            ),
            _ => (Arc::clone(flow), self.call(flow, source, destination), 1),
        };

        let mut key = PairKey::new(source, destination, flow.protocol);
        // A remote pod's own node counts the connection too, so mark this count as a duplicate.
        key.by_destination = is_from_pod && !is_from_local_pod;
        key.service = service_flow
            .as_deref()
            .and_then(called_service)
            .map(|service| service.address);

        let is_backwards = false;
        let pair = self.pair(key, flow, is_backwards);
        pair.connections += added_connections;
        pair.call = pair.call.take().or_else(|| service_flow.clone());

        if self.opening.len() < MAX_OPENING {
            self.opening.insert(
                client,
                Opening {
                    key,
                    first: first_packet,
                    flow: Arc::clone(flow),
                    call: service_flow,
                    is_retried: false,
                },
            );
        }
    }

    /// Decrements the connection count between a client and a backend, because the connection was
    /// retried with another backend. Returns the number subtracted, which is 0 if the connection
    /// was already reported in an earlier interval.
    fn subtract_connection(&mut self, key: PairKey) -> u64 {
        let Entry::Occupied(mut pair) = self.pairs.entry(key) else {
            return 0;
        };
        let taken = pair.get().connections.min(1);
        pair.get_mut().connections -= taken;
        if pair.get().events() == 0 && pair.get().latencies.is_empty() {
            pair.remove();
        }
        taken
    }

    /// Returns the recorded service translation that sent `source` to the backend `destination`, if any.
    fn call(
        &self,
        flow: &Flow,
        source: &FlowEndpoint,
        destination: &FlowEndpoint,
    ) -> Option<Arc<Flow>> {
        let call = Call::new(source, destination, flow.protocol);
        let call = self.calls.get(&call)?;
        // The datapath chooses a service backend just before each TCP connection opens, so an old
        // record of such a choice belongs to another connection. A UDP socket keeps its backend, so
        // its record stays valid.
        let is_recent = flow.protocol != TCP || age(call, flow.time) < TCP_CALL_LIFETIME;
        is_recent.then(|| Arc::clone(call))
    }

    /// Matches a reply to a connection that awaits its first reply, and records the time since the
    /// connection's first packet as a latency sample.
    fn record_reply(&mut self, flow: &Arc<Flow>) {
        let (Some(server), Some(client)) = (&flow.source, &flow.destination) else {
            return;
        };
        let client = Client::new(client, flow.protocol);
        let Some(opening) = self.opening.remove(&client) else {
            return;
        };

        // The reply must come from a backend that the client tried, or from a service address.
        // Otherwise it belongs to another connection, so keep waiting.
        let is_service = matches!(server.name.as_deref(), Some(AddressName::Service(_)));
        if !opening.has_tried(server) && !is_service {
            self.opening.insert(client, opening);
            return;
        }

        let mut key = opening.key;
        if is_service && key.service.is_none() {
            key.service = Some(server.address);
            self.assign_to_service(&opening, key, flow);
        }

        let latency = flow
            .time
            .duration_since(opening.first.time)
            .unwrap_or_default();
        self.pair(key, &opening.flow, false).add_latency(latency);
    }

    /// Attributes an already counted connection to the service whose address is the source of its reply.
    ///
    /// This is needed for clients whose sockets the datapath cannot hook, such as virtual machines.
    /// The datapath translates their packets instead.
    fn assign_to_service(&mut self, opening: &Opening, key: PairKey, reply: &Arc<Flow>) {
        if let (Some(source), Some(backend)) = (&opening.flow.source, &opening.flow.destination) {
            self.remember_call(Call::new(source, backend, reply.protocol), reply);
        }
        let moved = self.subtract_connection(opening.key);
        let pair = self.pair(key, &opening.flow, false);
        pair.connections += moved;
        pair.call = Some(Arc::clone(reply));
    }

    fn remember_call(&mut self, call: Call, flow: &Arc<Flow>) {
        if self.calls.len() >= MAX_CALLS && !self.calls.contains_key(&call) {
            self.forget_old_calls();
        }
        self.calls.insert(call, Arc::clone(flow));
    }

    fn record_call(&mut self, flow: &Arc<Flow>, socket: &SocketDetails) {
        let Some(source) = &flow.source else { return };
        match (&flow.destination, socket.point) {
            (Some(backend), SocketPoint::AfterForward) => {
                match self.opening.get_mut(&Client::new(source, flow.protocol)) {
                    Some(opening) if flow.protocol == TCP && opening.has_tried(&socket.service) => {
                        opening.is_retried = true;
                    }
                    _ => self.remember_call(Call::new(source, backend, flow.protocol), flow),
                }
            }
            (None, SocketPoint::BeforeForward) => {
                let mut key = PairKey::new(source, &socket.service, flow.protocol);
                key.service = Some(socket.service.address);
                let pair = self.pair(key, flow, false);
                pair.call = Some(Arc::clone(flow));
                pair.add_drop(flow, None);
            }
            _ => {}
        }
    }

    /// Frees space by forgetting the older half of the recorded service-to-backend translations.
    fn forget_old_calls(&mut self) {
        let mut times: Vec<_> = self.calls.values().map(|call| call.time).collect();
        let middle = times.len() / 2;
        let (_, median, _) = times.select_nth_unstable(middle);
        let median = *median;
        self.calls.retain(|_, call| call.time > median);
    }

    fn record_drop(&mut self, flow: &Arc<Flow>, packet: &PacketDetails) {
        let (Some(source), Some(destination)) = (&flow.source, &flow.destination) else {
            return;
        };
        let guess_from_ports =
            || source.port < destination.port && destination.port >= FIRST_CLIENT_PORT;
        let is_backwards = is_reply(flow).unwrap_or_else(guess_from_ports);
        let (source, destination) = if is_backwards {
            (destination, source)
        } else {
            (source, destination)
        };

        let call = self.call(flow, source, destination);
        let mut key = PairKey::new(source, destination, flow.protocol);
        key.service = call
            .as_deref()
            .and_then(called_service)
            .map(|service| service.address);
        let pair = self.pair(key, flow, is_backwards);
        pair.call = pair.call.take().or(call);
        pair.add_drop(flow, packet.policy.as_ref());
    }

    /// Returns the counters of an address pair. A new pair takes its endpoint names from `flow`.
    fn pair(&mut self, key: PairKey, flow: &Arc<Flow>, is_backwards: bool) -> &mut Pair {
        if self.pairs.len() >= MAX_PAIRS && !self.pairs.contains_key(&key) {
            self.omit_rare_pairs();
        }
        self.pairs.entry(key).or_insert_with(|| Pair {
            flow: Arc::clone(flow),
            is_backwards,
            call: None,
            connections: 0,
            latencies: Vec::new(),
            drops: Vec::new(),
        })
    }

    /// Evicts the half of the address pairs with the least traffic.
    fn omit_rare_pairs(&mut self) {
        let mut counts: Vec<_> = self.pairs.values().map(Pair::events).collect();
        let middle = counts.len() / 2;
        let (_, median, _) = counts.select_nth_unstable(middle);
        let median = *median;

        let previous_len = self.pairs.len();
        let mut surplus = middle;
        self.pairs.retain(|_, pair| {
            let is_rare = surplus > 0 && pair.events() <= median;
            surplus -= usize::from(is_rare);
            !is_rare
        });

        let omitted = u32::try_from(previous_len - self.pairs.len()).unwrap_or(u32::MAX);
        self.omitted = self.omitted.saturating_add(omitted);
    }
}

impl PairKey {
    fn new(source: &FlowEndpoint, destination: &FlowEndpoint, protocol: u8) -> Self {
        let address = |endpoint: &FlowEndpoint| match endpoint.name.as_deref() {
            Some(AddressName::Range(range)) => range.network(),
            // Traffic is grouped by address, so hash a DNS name to a synthetic address. The discard
            // prefix 100::/64 (RFC 6666) avoids collisions with real addresses.
            Some(AddressName::Host(name)) => Ipv6Addr::from_bits(
                0x100 << 112
                    | u128::from(BuildHasherDefault::<DefaultHasher>::new().hash_one(name)),
            )
            .into(),
            _ if is_outside(endpoint) => Ipv4Addr::UNSPECIFIED.into(),
            _ => endpoint.address,
        };
        Self {
            source: address(source),
            destination: address(destination),
            port: destination.port,
            protocol,
            service: None,
            by_destination: false,
        }
    }
}

impl Client {
    const fn new(client: &FlowEndpoint, protocol: u8) -> Self {
        Self {
            address: client.address,
            port: client.port,
            protocol,
        }
    }
}

impl Opening {
    /// Returns whether `server` is the service that this connection called, or the first or latest
    /// backend that it tried.
    fn has_tried(&self, server: &FlowEndpoint) -> bool {
        let mut backends = [&self.first, &self.flow]
            .into_iter()
            .flat_map(|flow| &flow.destination);
        self.key.service == Some(server.address)
            || backends.any(|backend| backend.address == server.address)
    }
}

impl Call {
    const fn new(source: &FlowEndpoint, backend: &FlowEndpoint, protocol: u8) -> Self {
        Self {
            source: source.address,
            backend: backend.address,
            port: backend.port,
            protocol,
        }
    }
}

impl Pair {
    fn events(&self) -> u64 {
        self.connections + self.drops.iter().map(|drops| drops.packets).sum::<u64>()
    }

    /// Adds a sample to the latency histogram, whose buckets are sorted by upper bound.
    fn add_latency(&mut self, latency: Duration) {
        let bound = latency_bound(latency.as_micros().try_into().unwrap_or(u32::MAX));
        match self
            .latencies
            .binary_search_by_key(&bound, |(bound, _)| *bound)
        {
            Ok(index) => self.latencies[index].1 += 1,
            Err(index) => self.latencies.insert(index, (bound, 1)),
        }
    }

    fn add_drop(&mut self, flow: &Flow, policy: Option<&Arc<PolicyExplanation>>) {
        let reason = flow.drop_reason.unwrap_or(Reason::FORWARDED);
        let is_same =
            |drops: &&mut Drops| drops.reason == reason && drops.policy.as_ref() == policy;
        if let Some(drops) = self.drops.iter_mut().find(is_same) {
            drops.packets += 1;
        } else {
            self.drops.push(Drops {
                reason,
                packets: 1,
                policy: policy.cloned(),
            });
        }
    }

    /// Converts the counters of an address pair to an edge of the traffic graph, which points from
    /// the client workload to the server workload.
    fn into_edge(self, key: &PairKey, cluster: &ClusterName) -> Edge {
        let service = self.call.as_deref().and_then(called_service);
        // If the service had no backend, the service itself is shown as the destination.
        let destination = self.flow.destination.as_ref().or(service);
        let (source, destination) = if self.is_backwards {
            (destination, self.flow.source.as_ref())
        } else {
            (self.flow.source.as_ref(), destination)
        };
        let service = service.and_then(|service| match service.name.as_deref() {
            Some(AddressName::Service(name)) => Some(name.to_string()),
            _ => None,
        });

        let drops = self.drops.into_iter().map(|drops| DropCount {
            reason: drops.reason.0.into(),
            name: drops.reason.name().to_owned(),
            packets: drops.packets,
            policies: drops
                .policy
                .iter()
                .flat_map(|policy| &policy.policies)
                .map(ToString::to_string)
                .collect(),
        });
        let latencies = self.latencies.into_iter();

        Edge {
            source: source.map(|source| workload(source, cluster)),
            destination: destination.map(|destination| workload(destination, cluster)),
            service: service.unwrap_or_default(),
            port: key.port.into(),
            protocol: protocol_name(key.protocol).to_owned(),
            connections: self.connections,
            drops: drops.collect(),
            latencies: latencies
                .map(|(up_to_micros, count)| LatencyBucket {
                    up_to_micros,
                    count,
                })
                .collect(),
            counted_by_destination: key.by_destination,
            ..Edge::default()
        }
    }
}

/// Converts the proxy's request count for a connection to an edge of the traffic graph. Requests that
/// policies denied are neither counted as failures nor included in the duration histogram.
fn request_edge(
    ConnectionEnds { client, server }: &ConnectionEnds,
    request_count: &RequestCount,
    cluster: &ClusterName,
) -> Edge {
    let count = request_count.durations.iter().map(|(_, count)| count).sum();
    let durations = if request_count.is_denied {
        &[][..]
    } else {
        &request_count.durations[..]
    };
    let requests = Requests {
        count,
        failed: if request_count.outcome.is_failure() && !request_count.is_denied {
            count
        } else {
            0
        },
        denied: if request_count.is_denied { count } else { 0 },
        durations: durations
            .iter()
            .map(|&(up_to_micros, count)| LatencyBucket {
                up_to_micros,
                count,
            })
            .collect(),
        ..Requests::default()
    };

    let (sent, received) = if request_count.connection.is_ingress {
        (None, Some(requests))
    } else {
        (Some(requests), None)
    };
    let protocol = match request_count.outcome {
        Outcome::Http {
            grpc_status: None, ..
        } => "HTTP",
        Outcome::Http { .. } => "gRPC",
        Outcome::Kafka { .. } => "Kafka",
    };

    Edge {
        source: Some(workload(client, cluster)),
        destination: Some(workload(server, cluster)),
        port: server.port.into(),
        protocol: protocol.to_owned(),
        sent,
        received,
        ..Edge::default()
    }
}

/// Returns the service address in a flow: the address that a socket connected to, or the source of a
/// reply if that source is a service.
fn called_service(flow: &Flow) -> Option<&FlowEndpoint> {
    match &flow.details {
        FlowDetails::Socket(socket) => Some(&socket.service),
        FlowDetails::Packet(_) | FlowDetails::Dns(_) | FlowDetails::Request(_) => {
            let is_service = |source: &&FlowEndpoint| {
                matches!(source.name.as_deref(), Some(AddressName::Service(_)))
            };
            flow.source.as_ref().filter(is_service)
        }
    }
}

fn age(flow: &Flow, now: SystemTime) -> Duration {
    now.duration_since(flow.time).unwrap_or_default()
}

#[cfg(test)]
mod tests;
