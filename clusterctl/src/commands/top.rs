//! `clusterctl top`: shows the connection rate, errors and connect latency of each service.

mod requests;

use std::cmp::Reverse;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use landbridge_output::{Listing, Mark, eprintln, escaped};
use serde::Serialize;

use crate::client::traffic::{Latency, ServiceTraffic, by_service};
use crate::commands::services::health::Health;
use crate::commands::services::shares;
use crate::terminal::cells::{list, millis};
use crate::terminal::reading::{Answers, Question, Reading, SUMMARY};

/// The period over which traffic is measured.
const PERIOD: Duration = Duration::from_secs(10);

/// Show connection rate, errors and connect latency per service
///
/// Counts new connections over the last 10 seconds. FAILED counts connections that no backend
/// accepted, or that sent data and got no response. Connect latency is measured up to the backend's
/// first packet, which arrives even if its process hangs.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Top {
    /// Show the HTTP, gRPC and Kafka requests that each workload receives. Only traffic covered by
    /// L7 policies is visible
    #[arg(long)]
    requests: bool,
    #[command(flatten)]
    reading: Reading,
}

const EXAMPLES: &str = "\
Examples:
  # Show the busiest services first, until Ctrl-C
  clusterctl top --watch

  # Show which connection attempts were refused, and which packets were dropped
  clusterctl top -o wide

  # Show rate, errors and duration of requests
  clusterctl top --requests";

/// A service's entry in the machine-readable output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row<'a> {
    service: &'a str,
    period_seconds: f64,
    #[serde(flatten)]
    traffic: &'a ServiceTraffic,
    latency: Latency,
    health: &'a Health,
}

impl Top {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let question = Question {
            status: SUMMARY,
            traffic: PERIOD,
        };
        let empty_message = if self.requests {
            "no request has passed an HTTP or Kafka rule within the last 10 seconds; the rule `http: [{}]` allows and shows all"
        } else {
            "no service was called within the last 10 seconds"
        };
        self.reading.list(question, empty_message, |answers| {
            for cluster in &answers.without_traffic {
                eprintln!(
                    "{} the traffic of cluster {} is unknown: it does not record flows, or responds slowly",
                    Mark::Warning,
                    escaped(cluster)
                );
            }
            if self.requests { requests::listing(&answers.traffic) } else { listing(answers) }
        })
    }
}

/// Builds the table of `clusterctl top`, with one row per service and the busiest service first.
fn listing(answers: &Answers) -> anyhow::Result<Listing> {
    let mut rows = Listing::new(
        "ServiceTrafficList",
        &[
            "SERVICE",
            "CONNECTIONS/S",
            "OPEN",
            "FAILED",
            "EJECTED",
            "DROPS/S",
            "CONNECT P50",
            "CONNECT P99",
            "SERVED BY",
        ],
        &["BACKEND ERRORS", "DROP REASONS"],
    );

    let period =
        Duration::from_millis(answers.traffic.interval_millis.into()).max(Duration::from_secs(1));
    #[expect(clippy::cast_precision_loss, reason = "only a few digits are shown")]
    let rate = |count: u64| format!("{:.1}", count as f64 / period.as_secs_f64());

    let mut services = by_service(&answers.traffic);
    let health = Health::by_service(&answers.clusters);
    // Also list services that have only long-lived connections, and therefore no new ones.
    for service in health.keys() {
        services.entry(service.clone()).or_default();
    }
    let mut services: Vec<_> = services.into_iter().collect();
    services.sort_by_key(|(_, traffic)| Reverse(traffic.total()));

    for (service, traffic) in &services {
        let latency = traffic.latency();
        let health = &health.get(service).cloned().unwrap_or_default();
        let row = Row {
            service,
            period_seconds: period.as_secs_f64(),
            traffic,
            latency,
            health,
        };
        let cells = vec![
            escaped(service),
            rate(traffic.total()),
            health.open_cell(),
            health.failed_share(),
            health.ejected_cell(),
            rate(traffic.drops.values().sum()),
            millis(latency.p50_micros),
            millis(latency.p99_micros),
            shares(&traffic.connections),
            health.failed_attempts(),
            list(
                traffic
                    .drops
                    .iter()
                    .map(|(reason, packets)| format!("{} {packets}", escaped(reason))),
            ),
        ];
        rows.push(escaped(service), &row, cells)?;
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use landbridge_api::traffic::{DropCount, Edge, LatencyBucket, WatchResponse, Workload};
    use landbridge_output::Format;

    use super::*;

    #[test]
    fn the_busiest_service_comes_first() {
        let edge = |service: &str, cluster: &str, connections| Edge {
            service: service.to_owned(),
            destination: Some(Workload {
                cluster: cluster.to_owned(),
                ..Workload::default()
            }),
            connections,
            latencies: vec![LatencyBucket {
                up_to_micros: 1536,
                count: connections,
            }],
            ..Edge::default()
        };
        let denied = DropCount {
            name: "Policy denied".to_owned(),
            packets: 5,
            ..DropCount::default()
        };
        let edges = vec![
            Edge {
                drops: vec![denied],
                latencies: vec![],
                ..edge("shop/db", "b", 0)
            },
            edge("shop/cart", "a", 90),
            edge("shop/cart", "b", 10),
            edge("", "b", 1000),
        ];
        let traffic = WatchResponse {
            interval_millis: 10_000,
            edges,
            ..WatchResponse::default()
        };
        let rows = listing(&Answers {
            traffic,
            ..Answers::default()
        })
        .unwrap();
        let text = rows.render(Format::Wide, &[]).unwrap();
        let lines: Vec<_> = text
            .lines()
            .skip(1)
            .map(|line| line.split("  ").map(str::trim))
            .collect();
        let cells = lines
            .into_iter()
            .map(|line| line.filter(|cell| !cell.is_empty()).collect::<Vec<_>>());
        let cells: Vec<_> = cells.collect();
        assert_eq!(
            cells[0],
            [
                "shop/cart",
                "10.0",
                "0",
                "-",
                "-",
                "0.0",
                "1.54 ms",
                "1.54 ms",
                "a 90 %, b 10 %",
                "-",
                "-"
            ]
        );
        assert_eq!(
            cells[1],
            [
                "shop/db",
                "0.0",
                "0",
                "-",
                "-",
                "0.5",
                "-",
                "-",
                "-",
                "-",
                "Policy denied 5"
            ]
        );
    }
}
