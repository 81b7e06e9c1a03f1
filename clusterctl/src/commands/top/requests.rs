//! `clusterctl top --requests`: rate, errors and duration for each workload.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use landbridge_api::traffic::WatchResponse;
use landbridge_flows::RequestTotals;
use landbridge_output::{Listing, escaped};
use serde::Serialize;

use crate::terminal::cells::millis;

/// A workload's entry in the machine-readable output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row<'a> {
    workload: &'a str,
    port: u32,
    protocol: &'a str,
    period_seconds: f64,
    requests: u64,
    failed: u64,
    denied: u64,
    p50_micros: u32,
    p99_micros: u32,
}

/// Builds the table of `clusterctl top --requests`, with one row per destination workload, port and
/// protocol, sorted by request count.
#[expect(clippy::cast_precision_loss, reason = "only a few digits are shown")]
pub(super) fn listing(traffic: &WatchResponse) -> anyhow::Result<Listing> {
    // An edge is the traffic from one source to one destination. Sum the edges that have request
    // statistics by destination.
    let mut totals = BTreeMap::<_, RequestTotals>::new();
    for edge in traffic
        .edges
        .iter()
        .filter(|edge| edge.sent.is_some() || edge.received.is_some())
    {
        let parts = edge
            .destination
            .iter()
            .flat_map(|to| [&*to.cluster, &to.namespace, &to.name]);
        let workload = parts
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join("/");
        totals
            .entry((workload, edge.port, &edge.protocol))
            .or_default()
            .add_edge(edge);
    }

    let mut workloads: Vec<_> = totals
        .into_iter()
        .map(|(key, totals)| (key, totals.finish()))
        .collect();
    workloads.sort_by_key(|(_, requests)| Reverse(requests.count));

    let columns = &[
        "WORKLOAD",
        "PORT",
        "PROTOCOL",
        "REQUESTS/S",
        "FAILED",
        "DENIED",
        "P50",
        "P99",
    ];
    let mut rows = Listing::new("RequestTrafficList", columns, &[]);
    let period_seconds = f64::from(traffic.interval_millis.max(1000)) / 1e3;

    for ((workload, port, protocol), stats) in &workloads {
        let requests = stats.count;
        let percent_of_requests = |part: u64| {
            format!(
                "{:.1} %",
                part.min(requests) as f64 * 100.0 / requests.max(1) as f64
            )
        };
        let rate = format!("{:.1}", requests as f64 / period_seconds);
        let cells = vec![
            escaped(workload),
            port.to_string(),
            escaped(protocol),
            rate,
            percent_of_requests(stats.failed),
            percent_of_requests(stats.denied),
            millis(stats.p50_micros),
            millis(stats.p99_micros),
        ];
        let row = Row {
            workload,
            port: *port,
            protocol,
            period_seconds,
            requests,
            failed: stats.failed,
            denied: stats.denied,
            p50_micros: stats.p50_micros,
            p99_micros: stats.p99_micros,
        };
        rows.push(escaped(workload), &row, cells)?;
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use landbridge_api::traffic::{Edge, LatencyBucket, Requests, Workload};
    use landbridge_output::Format;

    use super::*;

    #[test]
    fn a_request_that_both_sides_have_seen_counts_once() {
        let requests = |count, denied, up_to_micros| {
            Some(Requests {
                count,
                failed: 10,
                denied,
                durations: vec![LatencyBucket {
                    up_to_micros,
                    count,
                }],
                ..Requests::default()
            })
        };
        let destination = Some(Workload {
            cluster: "b".into(),
            namespace: "shop".into(),
            name: "cart".into(),
            kind: 0,
        });
        let edge = |sent, received| Edge {
            destination: destination.clone(),
            port: 80,
            protocol: "HTTP".into(),
            sent,
            received,
            ..Edge::default()
        };
        let edges = vec![
            edge(requests(150, 10, 4096), requests(140, 20, 8)),
            edge(None, requests(50, 0, 2048)),
            Edge::default(),
        ];
        let rows = listing(&WatchResponse {
            interval_millis: 10_000,
            edges,
            ..WatchResponse::default()
        })
        .unwrap();
        let text = rows.render(Format::Wide, &[]).unwrap();
        let cells: Vec<_> = text
            .lines()
            .skip(1)
            .flat_map(str::split_whitespace)
            .collect();
        assert_eq!(
            cells.join(" "),
            "b/shop/cart 80 HTTP 20.0 10.0 % 15.0 % 4.10 ms 4.10 ms"
        );
    }
}
