//! Exports the `hubble_http_*` and `hubble_kafka_*` metrics. They match Cilium's `httpV2` and `kafka`
//! metrics, with labels for the source and destination workloads.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::traffic::Workload;
use landbridge_daemon::metrics::Registry;
use landbridge_daemon::metrics::metrics::counter::Counter;
use landbridge_daemon::metrics::metrics::family::Family;
use landbridge_daemon::metrics::metrics::histogram::Histogram;
use landbridge_proxy_contract::events::Outcome;

use crate::flows::flow::RequestCounts;
use crate::flows::workload::workload_in;

/// The request duration histogram buckets, in seconds: the Prometheus defaults plus two smaller buckets.
const BUCKETS: [f64; 13] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
/// The maximum number of request counter time series per namespace. Requests that would add another
/// series are counted with their high-cardinality labels set to `other`.
const MAX_SERIES: usize = 1000;

type Labels = Vec<(&'static str, String)>;

pub(super) struct RequestMetrics {
    http: Metrics,
    kafka: Metrics,
    /// The label sets of the existing request counters, grouped by the local pod's namespace. They are
    /// used to limit the number of time series per namespace.
    series: BTreeMap<String, BTreeSet<Labels>>,
}

struct Metrics {
    requests: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
}

impl Metrics {
    fn new(registry: &mut Registry, protocol: &str) -> Self {
        let metrics = Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(BUCKETS)),
        };
        let name = format!("hubble_{}_request", protocol.to_lowercase());
        registry.register(
            format!("{name}s"),
            format!("Count of {protocol} requests"),
            metrics.requests.clone(),
        );
        let help = format!("Time from a {protocol} request to its response");
        registry.register(
            format!("{name}_duration_seconds"),
            help,
            metrics.durations.clone(),
        );
        metrics
    }
}

impl RequestMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        Self {
            http: Metrics::new(registry, "HTTP"),
            kafka: Metrics::new(registry, "Kafka"),
            series: BTreeMap::new(),
        }
    }

    /// Adds the proxy's request counts to the HTTP and Kafka request counters and duration histograms.
    /// The number of time series is limited per namespace of the local pod.
    pub(super) fn count(&mut self, RequestCounts { counts, .. }: &RequestCounts) {
        for (ends, count) in counts {
            let client = workload_in(&ends.client, "");
            let server = workload_in(&ends.server, "");
            let is_ingress = count.connection.is_ingress;

            let metrics = match count.outcome {
                Outcome::Http { .. } => &self.http,
                Outcome::Kafka { .. } => &self.kafka,
            };

            let mut outcome_labels = outcome_labels(&count.outcome);
            let mut labels = request_labels(&count.outcome);
            labels.push((
                "reporter",
                if is_ingress { "server" } else { "client" }.to_owned(),
            ));
            labels.extend(workload_labels(&client, &server));
            // Strip special characters from label values, because Kafka topic names come from
            // clients and the metrics encoder does not escape them.
            for (_, value) in &mut labels {
                value.retain(|char| !char.is_control() && !['"', '\\'].contains(&char));
            }

            let local_workload = if is_ingress { &server } else { &client };
            let series = self
                .series
                .entry(local_workload.namespace.clone())
                .or_default();
            let counter_labels = [&labels[..], &outcome_labels[..]].concat();
            if series.len() < MAX_SERIES {
                series.insert(counter_labels);
            } else if !series.contains(&counter_labels) {
                reduce_cardinality(&mut labels);
                reduce_cardinality(&mut outcome_labels);
            }

            let requests = count.durations.iter().map(|(_, requests)| requests).sum();
            metrics
                .requests
                .get_or_create(&[&labels[..], &outcome_labels[..]].concat())
                .inc_by(requests);
            let histogram = metrics.durations.get_or_create(&labels);
            for (micros, requests) in &count.durations {
                (0..*requests).for_each(|_| histogram.observe(f64::from(*micros) / 1e6));
            }
        }
    }
}

/// Returns the protocol-specific labels that the request counter and the duration histogram share.
fn request_labels(outcome: &Outcome) -> Labels {
    match outcome {
        Outcome::Http { method, .. } => vec![("method", method.to_string())],
        Outcome::Kafka { api, topic, .. } => vec![
            ("topic", topic.clone().unwrap_or_default()),
            ("api_key", api.to_string()),
        ],
    }
}

/// Returns the labels that only the request counter has, such as the response status.
fn outcome_labels(outcome: &Outcome) -> Labels {
    match outcome {
        Outcome::Http {
            protocol,
            status,
            grpc_status,
            ..
        } => vec![
            ("protocol", protocol.to_string()),
            ("status", status.to_string()),
            (
                "grpc_status",
                grpc_status.map_or_default(|code| code.to_string()),
            ),
        ],
        Outcome::Kafka { error_code, .. } => vec![("error_code", error_code.to_string())],
    }
}

/// Replaces the value of each high-cardinality metric label with `other`.
fn reduce_cardinality(labels: &mut [(&'static str, String)]) {
    for (name, value) in labels {
        if !matches!(*name, "method" | "api_key" | "reporter" | "protocol") {
            "other".clone_into(value);
        }
    }
}

fn workload_labels(source: &Workload, destination: &Workload) -> [(&'static str, String); 6] {
    [
        ("source_cluster", &source.cluster),
        ("source_namespace", &source.namespace),
        ("source_workload", &source.name),
        ("destination_cluster", &destination.cluster),
        ("destination_namespace", &destination.namespace),
        ("destination_workload", &destination.name),
    ]
    .map(|(name, value)| (name, value.clone()))
}
