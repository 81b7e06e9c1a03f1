//! Adds up the traffic that several nodes report. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use landbridge_api::traffic::{DropCount, Edge, LatencyBucket, Requests, WatchResponse, Workload};

/// The maximum number of edges in the traffic graph, each of which describes the traffic between
/// two workloads. The limit bounds the memory that reports from untrusted peer clusters can use.
const MAX_EDGES: usize = 50_000;
/// Maximum number of policies listed per drop reason for the traffic between two workloads.
const MAX_POLICIES: usize = 10;
/// Maximum number of drop reasons for the traffic between two workloads. Cilium defines fewer
/// reasons than this.
const MAX_REASONS: usize = 100;
/// Maximum number of nodes that a response lists as not having reported their traffic.
const MAX_MISSING: usize = 1000;

/// The sum of the traffic that nodes have reported so far for one interval.
#[derive(Clone, Debug, Default)]
pub struct TrafficTotals {
    interval_millis: u32,
    omitted_edges: u32,
    lost_events: u64,
    missing_nodes: BTreeSet<String>,
    reporting_clusters: BTreeSet<String>,
    edges: HashMap<EdgeKey, EdgeTotals>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct EdgeKey {
    source: Workload,
    destination: Workload,
    service: String,
    port: u32,
    protocol: String,
    counted_by_destination: bool,
}

/// Identifies the traffic from one workload to a port of another, regardless of the service used.
#[derive(PartialEq, Eq, Hash)]
struct TrafficPath {
    source: Workload,
    destination: Workload,
    port: u32,
    protocol: String,
}

impl EdgeKey {
    fn path(&self) -> TrafficPath {
        TrafficPath {
            source: self.source.clone(),
            destination: self.destination.clone(),
            port: self.port,
            protocol: self.protocol.clone(),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct EdgeTotals {
    connections: u64,
    /// A histogram of connection latencies. It maps each bucket's upper bound in microseconds
    /// ([`latency_bound`]) to the number of samples.
    latencies: BTreeMap<u32, u64>,
    drops: BTreeMap<(u32, String), Drops>,
    sent: Option<RequestTotals>,
    received: Option<RequestTotals>,
}

/// The L7 request counts and duration histogram, summed over several [`Requests`] reports.
#[derive(Clone, Debug, Default)]
pub struct RequestTotals {
    count: u64,
    failed: u64,
    denied: u64,
    /// The request duration histogram: the number of requests for each [`latency_bound`].
    durations: BTreeMap<u32, u64>,
}

#[derive(Clone, Debug, Default)]
struct Drops {
    packets: u64,
    policies: BTreeSet<String>,
}

impl TrafficTotals {
    pub fn add(&mut self, response: WatchResponse) {
        let WatchResponse {
            interval_millis,
            edges,
            omitted_edges,
            missing_nodes,
            lost_events,
            reporting_clusters,
        } = response;
        self.interval_millis = self.interval_millis.max(interval_millis);
        self.omitted_edges = self.omitted_edges.saturating_add(omitted_edges);
        self.lost_events = self.lost_events.saturating_add(lost_events);

        let room = MAX_MISSING.saturating_sub(self.missing_nodes.len());
        self.missing_nodes
            .extend(missing_nodes.into_iter().take(room));
        self.reporting_clusters.extend(reporting_clusters);
        for edge in edges {
            self.add_edge(edge);
        }
    }

    /// Adds an edge (the traffic between two workloads) to the totals. Once the maximum number of
    /// edges is reached, a new edge is only counted as omitted.
    pub fn add_edge(&mut self, edge: Edge) {
        let key = EdgeKey {
            source: edge.source.unwrap_or_default(),
            destination: edge.destination.unwrap_or_default(),
            service: edge.service,
            port: edge.port,
            protocol: edge.protocol,
            counted_by_destination: edge.counted_by_destination,
        };
        if self.edges.len() >= MAX_EDGES && !self.edges.contains_key(&key) {
            self.omitted_edges = self.omitted_edges.saturating_add(1);
            return;
        }

        let totals = self.edges.entry(key).or_default();
        totals.connections = totals.connections.saturating_add(edge.connections);
        add_buckets(&mut totals.latencies, &edge.latencies);
        if let Some(requests) = &edge.sent {
            totals.sent.get_or_insert_default().add(requests);
        }
        if let Some(requests) = &edge.received {
            totals.received.get_or_insert_default().add(requests);
        }
        for drop_count in edge.drops {
            totals.add_drops(drop_count);
        }
    }

    /// Returns the traffic totals as a graph of workloads, limited to the `max_edges` busiest
    /// edges.
    ///
    /// Both the source and the destination cluster may report the same connection. To avoid
    /// counting it twice, the destination's count is left out if the source cluster has reported
    /// its traffic.
    #[must_use]
    pub fn finish(mut self, max_edges: usize) -> WatchResponse {
        let reporting = &self.reporting_clusters;
        self.edges.retain(|key, _| {
            !(key.counted_by_destination && reporting.contains(&key.source.cluster))
        });
        self.assign_drops_to_services();

        let mut edges: Vec<_> = self
            .edges
            .into_iter()
            .map(|(key, totals)| totals.into_edge(key))
            .collect();
        edges.sort_unstable_by(|one, other| rank(one).cmp(&rank(other)));
        let omitted = u32::try_from(edges.len().saturating_sub(max_edges)).unwrap_or(u32::MAX);
        edges.truncate(max_edges);

        WatchResponse {
            interval_millis: self.interval_millis,
            edges,
            omitted_edges: self.omitted_edges.saturating_add(omitted),
            missing_nodes: self.missing_nodes.into_iter().collect(),
            lost_events: self.lost_events,
            reporting_clusters: self.reporting_clusters.into_iter().collect(),
        }
    }

    /// Records that the traffic of a node or a cluster is missing from the totals.
    pub fn add_missing(&mut self, name: &str) {
        self.missing_nodes.insert(name.to_owned());
    }

    /// Records the clusters whose nodes have reported their traffic.
    pub fn add_reporting(&mut self, clusters: &[String]) {
        self.reporting_clusters.extend(clusters.iter().cloned());
    }

    /// Attributes the dropped packets between two workloads to the service that the source called.
    ///
    /// Only the source node knows the service, but the destination node may drop the packets. If
    /// several services connect the same workloads, the drops are attributed to the busiest service.
    fn assign_drops_to_services(&mut self) {
        let is_without_service =
            |key: &EdgeKey, totals: &EdgeTotals| key.service.is_empty() && totals.connections == 0;
        let unassigned_edges: Vec<EdgeKey> = self
            .edges
            .iter()
            .filter(|(key, totals)| is_without_service(key, totals) && !totals.drops.is_empty())
            .map(|(key, _)| key.clone())
            .collect();
        if unassigned_edges.is_empty() {
            return;
        }

        let services = self.busiest_services();
        for key in unassigned_edges {
            let Some((_, service_edge)) = services.get(&key.path()) else {
                continue;
            };
            let Some(totals) = self.edges.remove(&key) else {
                continue;
            };
            self.add_edge(totals.into_edge(service_edge.clone()));
        }
    }

    /// Finds the service with the most connections for each pair of workloads and port. Returns the
    /// service's connection count and edge key. Ties are broken by service name.
    fn busiest_services(&self) -> HashMap<TrafficPath, (u64, EdgeKey)> {
        let mut services: HashMap<_, (u64, EdgeKey)> = HashMap::new();
        for (key, totals) in self.edges.iter().filter(|(key, _)| !key.service.is_empty()) {
            let (most_connections, busiest_edge) = services
                .entry(key.path())
                .or_insert_with(|| (0, key.clone()));
            if (totals.connections, &key.service) > (*most_connections, &busiest_edge.service) {
                *most_connections = totals.connections;
                busiest_edge.clone_from(key);
            }
        }
        services
    }
}

impl EdgeTotals {
    /// Adds the packets dropped for one reason. Reasons beyond [`MAX_REASONS`] and policy names beyond
    /// [`MAX_POLICIES`] are ignored.
    fn add_drops(&mut self, drop_count: DropCount) {
        let reason = (drop_count.reason, drop_count.name);
        if self.drops.len() >= MAX_REASONS && !self.drops.contains_key(&reason) {
            return;
        }

        let drops = self.drops.entry(reason).or_default();
        drops.packets = drops.packets.saturating_add(drop_count.packets);
        let room = MAX_POLICIES.saturating_sub(drops.policies.len());
        drops
            .policies
            .extend(drop_count.policies.into_iter().take(room));
    }

    fn into_edge(self, key: EdgeKey) -> Edge {
        let drops = self
            .drops
            .into_iter()
            .map(|((reason, name), drops)| DropCount {
                reason,
                name,
                packets: drops.packets,
                policies: drops.policies.into_iter().collect(),
            });
        Edge {
            source: Some(key.source),
            destination: Some(key.destination),
            service: key.service,
            port: key.port,
            protocol: key.protocol,
            connections: self.connections,
            latency_p50_micros: percentile(&self.latencies, 50),
            latency_p99_micros: percentile(&self.latencies, 99),
            drops: drops.collect(),
            latencies: buckets(self.latencies),
            counted_by_destination: key.counted_by_destination,
            sent: self.sent.map(RequestTotals::finish),
            received: self.received.map(RequestTotals::finish),
        }
    }
}

impl RequestTotals {
    pub fn add(&mut self, requests: &Requests) {
        self.count = self.count.saturating_add(requests.count);
        self.failed = self.failed.saturating_add(requests.failed);
        self.denied = self.denied.saturating_add(requests.denied);
        add_buckets(&mut self.durations, &requests.durations);
    }

    /// Adds the requests between two workloads without counting any request twice. If both the
    /// client and the server have reported the requests, the durations measured by the client are
    /// used.
    pub fn add_edge(&mut self, Edge { sent, received, .. }: &Edge) {
        if let Some(requests) = sent.as_ref().or(received.as_ref()) {
            self.add(requests);
        }
        if sent.is_some()
            && let Some(received) = received
        {
            self.denied = self.denied.saturating_add(received.denied);
        }
    }

    #[must_use]
    pub fn finish(self) -> Requests {
        let Self {
            count,
            failed,
            denied,
            durations,
        } = self;
        let p50_micros = percentile(&durations, 50);
        let p99_micros = percentile(&durations, 99);
        Requests {
            count,
            failed,
            denied,
            durations: buckets(durations),
            p50_micros,
            p99_micros,
        }
    }
}

fn add_buckets(histogram: &mut BTreeMap<u32, u64>, buckets: &[LatencyBucket]) {
    for LatencyBucket {
        up_to_micros,
        count,
    } in buckets
    {
        let bucket = histogram.entry(latency_bound(*up_to_micros)).or_default();
        *bucket = bucket.saturating_add(*count);
    }
}

fn buckets(histogram: BTreeMap<u32, u64>) -> Vec<LatencyBucket> {
    histogram
        .into_iter()
        .map(|(up_to_micros, count)| LatencyBucket {
            up_to_micros,
            count,
        })
        .collect()
}

/// Returns the sort key of a traffic graph edge. Edges with the most connections, requests and
/// drops come first, and ties are sorted by workload name.
fn rank(edge: &Edge) -> impl Ord + '_ {
    fn name(workload: Option<&Workload>) -> Option<(&str, &str, &str)> {
        workload.map(|workload| (&*workload.cluster, &*workload.namespace, &*workload.name))
    }

    let packets = edge.drops.iter().map(|drops| drops.packets);
    let requests = edge
        .sent
        .iter()
        .chain(&edge.received)
        .map(|requests| requests.count);
    let events = packets
        .chain(requests)
        .fold(edge.connections, u64::saturating_add);
    let names = (name(edge.source.as_ref()), name(edge.destination.as_ref()));
    (
        Reverse(events),
        names,
        &edge.service,
        edge.port,
        &edge.protocol,
        edge.counted_by_destination,
    )
}

/// Returns the upper bound of the histogram bucket for a latency, in microseconds. The bound is at
/// least 1, and up to about 6 % above the latency.
#[must_use]
pub fn latency_bound(micros: u32) -> u32 {
    let micros = micros.max(1);
    // Round up to 5 significant bits, which gives 16 histogram buckets per power of two.
    let unit = 1 << micros.bit_width().saturating_sub(5);
    micros.checked_next_multiple_of(unit).unwrap_or(u32::MAX)
}

/// Returns a percentile of a latency histogram in microseconds, or 0 if the histogram is empty.
fn percentile(latencies: &BTreeMap<u32, u64>, percent: u64) -> u32 {
    let sum: u128 = latencies.values().map(|count| u128::from(*count)).sum();
    let target_count = (sum * u128::from(percent)).div_ceil(100);
    let mut cumulative_count = 0;
    for (bound, count) in latencies {
        cumulative_count += u128::from(*count);
        if cumulative_count >= target_count {
            return *bound;
        }
    }
    0
}

#[cfg(test)]
mod tests;
