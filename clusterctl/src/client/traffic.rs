//! Measured traffic of services: how many connections they get, and which clusters serve them.

use std::collections::BTreeMap;
use std::time::Duration;

use landbridge_api::traffic::traffic_client::TrafficClient;
use landbridge_api::traffic::{Edge, WatchRequest, WatchResponse};
use landbridge_flows::{OWN_NODES_ONLY, TrafficTotals};
use landbridge_output::escaped;
use serde::Serialize;
use tokio::time::timeout;
use tonic::Request;
use tonic::metadata::MetadataValue;

use crate::client::admin::Cluster;

/// Timeout for a traffic query. It is short because nodes answer from memory, and commands can
/// continue without traffic data.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// The maximum number of node names in the warning about nodes whose traffic data is missing.
const MAX_NAMES: usize = 5;

/// The measured connections, packet drops and latencies of one service.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceTraffic {
    /// The number of new connections, keyed by the cluster of their backend.
    pub(crate) connections: BTreeMap<String, u64>,
    /// The number of dropped packets, keyed by drop reason.
    pub(crate) drops: BTreeMap<String, u64>,
    /// The measurements between the service's clients and backends, kept to compute latency
    /// percentiles.
    #[serde(skip)]
    edges: Vec<Edge>,
}

/// The latency from the first packet of a connection to the first response, in microseconds. The
/// values are 0 if nothing was measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Latency {
    pub(crate) p50_micros: u32,
    pub(crate) p99_micros: u32,
}

impl ServiceTraffic {
    pub(crate) fn total(&self) -> u64 {
        self.connections.values().sum()
    }

    pub(crate) fn latency(&self) -> Latency {
        let mut totals = TrafficTotals::default();
        for edge in &self.edges {
            totals.add_edge(Edge {
                latencies: edge.latencies.clone(),
                ..Edge::default()
            });
        }
        let edge = totals.finish(1).edges.pop().unwrap_or_default();
        Latency {
            p50_micros: edge.latency_p50_micros,
            p99_micros: edge.latency_p99_micros,
        }
    }
}

/// Groups the edges of a traffic graph by service name, and adds up their connections and drops.
pub(crate) fn by_service(traffic: &WatchResponse) -> BTreeMap<String, ServiceTraffic> {
    let mut services: BTreeMap<String, ServiceTraffic> = BTreeMap::new();
    for edge in traffic.edges.iter().filter(|edge| !edge.service.is_empty()) {
        let service = services.entry(edge.service.clone()).or_default();
        // Skip connections whose destination has no cluster, which happens if that cluster has since
        // been disconnected.
        if let Some(destination) = &edge.destination
            && edge.connections > 0
            && !destination.cluster.is_empty()
        {
            *service
                .connections
                .entry(destination.cluster.clone())
                .or_default() += edge.connections;
        }
        for drops in &edge.drops {
            *service.drops.entry(drops.name.clone()).or_default() += drops.packets;
        }
        service.edges.push(edge.clone());
    }
    services
}

/// Returns the traffic of the last `duration`, as far as the cluster's nodes have retained it.
///
/// Returns `None` if the cluster does not respond within `max_wait`, or runs an older version.
pub(crate) async fn recent(
    cluster: &Cluster,
    duration: Duration,
    own_nodes_only: bool,
    max_wait: Duration,
) -> Option<WatchResponse> {
    let history_millis = duration.as_millis().try_into().unwrap_or(u32::MAX);
    let mut request = Request::new(WatchRequest {
        history_millis,
        ..WatchRequest::default()
    });
    if own_nodes_only {
        request
            .metadata_mut()
            .insert(OWN_NODES_ONLY, MetadataValue::from_static("true"));
    }

    let mut client = TrafficClient::new(cluster.channel.clone());
    let first_response = async {
        client
            .watch(request)
            .await
            .ok()?
            .into_inner()
            .message()
            .await
            .ok()?
    };
    timeout(max_wait.min(TIMEOUT), first_response).await.ok()?
}

/// Returns a message that lists the nodes whose traffic data is missing, or `None` if the data is
/// complete.
pub(crate) fn missing(traffic: &WatchResponse) -> Option<String> {
    let names = &traffic.missing_nodes;
    if names.is_empty() {
        return None;
    }

    let omitted_count = names.len().saturating_sub(MAX_NAMES);
    let listed_names = escaped(&names[..names.len() - omitted_count].join(", "));
    match omitted_count {
        0 => Some(listed_names),
        _ => Some(format!("{listed_names} and {omitted_count} others")),
    }
}
