//! Sanitizes the responses of a connected cluster, which is not trusted. This module does no I/O.

use landbridge_api::traffic::{DropCount, Edge, WatchResponse, Workload};

/// The upper bound for each traffic counter that a connected cluster reports, so that the sum of
/// many counters still fits into 64 bits.
const MAX_COUNT: u64 = 1 << 32;
/// The longest reporting interval, in milliseconds, that is accepted from a connected cluster.
const MAX_INTERVAL_MILLIS: u32 = 60_000;

/// Removes what `peer` may not report: connections of other clusters, and strings with control
/// characters.
///
/// Keeps only the first `max_edges` edges of the traffic graph, which have the most traffic.
pub(super) fn restrict(peer: &str, response: &mut WatchResponse, max_edges: usize) {
    response
        .edges
        .retain(|edge| may_report(peer, edge) && texts(edge).all(|text| is_text(text)));
    let omitted = u32::try_from(response.edges.len().saturating_sub(max_edges)).unwrap_or(u32::MAX);
    response.omitted_edges = response.omitted_edges.saturating_add(omitted);
    response.edges.truncate(max_edges);

    let is_peer_node = |name: &String| {
        name.split_once('/')
            .map_or(name.as_str(), |(cluster, _)| cluster)
            == peer
    };
    response
        .missing_nodes
        .retain(|name| is_peer_node(name) && is_text(name));
    response
        .reporting_clusters
        .retain(|cluster| cluster == peer);
    response.interval_millis = response.interval_millis.min(MAX_INTERVAL_MILLIS);

    for edge in &mut response.edges {
        remove_foreign_measurements(peer, edge);
        clamp_counts(edge);
    }
}

/// Removes the latencies and request counts that `peer` cannot have measured itself from an edge
/// (the traffic between two workloads).
fn remove_foreign_measurements(peer: &str, edge: &mut Edge) {
    let source = edge.source.as_ref().map_or("", |source| &source.cluster);
    if !edge.counted_by_destination && !source.is_empty() && source != peer {
        // Only the client's cluster measures connection latency. These clients are outside the
        // reporting cluster, so discard the latencies that it reports.
        edge.latencies.clear();
    }
    if source != peer {
        edge.sent = None;
    }
    if edge
        .destination
        .as_ref()
        .is_none_or(|side| side.cluster != peer)
    {
        edge.received = None;
    }
}

/// Limits every counter of a traffic graph edge to [`MAX_COUNT`].
fn clamp_counts(edge: &mut Edge) {
    let requests = edge
        .sent
        .iter_mut()
        .chain(&mut edge.received)
        .flat_map(|requests| {
            let durations = requests
                .durations
                .iter_mut()
                .map(|bucket| &mut bucket.count);
            durations.chain([
                &mut requests.count,
                &mut requests.failed,
                &mut requests.denied,
            ])
        });
    let packets = edge.drops.iter_mut().map(|drops| &mut drops.packets);
    let latencies = edge.latencies.iter_mut().map(|bucket| &mut bucket.count);
    for count in packets
        .chain(latencies)
        .chain(requests)
        .chain([&mut edge.connections])
    {
        *count = MAX_COUNT.min(*count);
    }
}

/// Whether a node in the cluster `peer` can have reported this traffic between two workloads.
fn may_report(peer: &str, edge: &Edge) -> bool {
    let is_in_peer =
        |side: &Option<Workload>| side.as_ref().is_some_and(|side| side.cluster == peer);
    let is_from_outside = edge
        .source
        .as_ref()
        .is_some_and(|source| source.cluster.is_empty());
    let is_by_destination = edge.counted_by_destination || edge.connections == 0 || is_from_outside;
    is_in_peer(&edge.source) || is_in_peer(&edge.destination) && is_by_destination
}

/// Returns all string fields of a traffic graph edge, for validation. The structs are destructured
/// exhaustively, so that a new field does not compile until it is handled here.
fn texts(edge: &Edge) -> impl Iterator<Item = &String> {
    let Edge {
        source,
        destination,
        service,
        protocol,
        drops,
        port: _,
        connections: _,
        latency_p50_micros: _,
        latency_p99_micros: _,
        latencies: _,
        counted_by_destination: _,
        sent: _,
        received: _,
    } = edge;

    let workload_texts = source.iter().chain(destination).flat_map(|workload| {
        let Workload {
            cluster,
            namespace,
            name,
            kind: _,
        } = workload;
        [cluster, namespace, name]
    });
    let drop_texts = drops.iter().flat_map(|drop_count| {
        let DropCount {
            name,
            policies,
            reason: _,
            packets: _,
        } = drop_count;
        policies.iter().chain([name])
    });
    workload_texts.chain([service, protocol]).chain(drop_texts)
}

fn is_text(text: &str) -> bool {
    !text.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_reports_its_own_part_only() {
        let edge = |source: &str, destination: &str, connections, counted_by_destination| {
            let side = |cluster: &str| {
                Some(Workload {
                    cluster: cluster.to_owned(),
                    ..Workload::default()
                })
            };
            let (source, destination) = (side(source), side(destination));
            Edge {
                source,
                destination,
                connections,
                counted_by_destination,
                ..Edge::default()
            }
        };
        let valid = vec![
            edge("lyon", "paris", 1, false),
            edge("paris", "lyon", 1, true),
            edge("paris", "lyon", 0, false),
            edge("", "lyon", 1, false),
        ];
        let invalid = [
            edge("paris", "lyon", 1, false),
            edge("paris", "rome", 1, true),
            Edge {
                service: "shop/\u{1b}[2J".to_owned(),
                ..valid[0].clone()
            },
        ];
        let mut response = WatchResponse {
            edges: valid.iter().cloned().chain(invalid).collect(),
            missing_nodes: ["lyon/n1", "lyon", "paris/n1", "lyon/\n"]
                .map(str::to_owned)
                .to_vec(),
            reporting_clusters: ["lyon", "paris"].map(str::to_owned).to_vec(),
            ..WatchResponse::default()
        };
        response.edges[2]
            .latencies
            .push(landbridge_api::traffic::LatencyBucket {
                up_to_micros: 1,
                count: 1,
            });
        restrict("lyon", &mut response, 10);
        assert_eq!(response.edges, valid);
        assert_eq!(
            (response.missing_nodes, response.reporting_clusters.len()),
            (vec!["lyon/n1".to_owned(), "lyon".to_owned()], 1)
        );
    }
}
