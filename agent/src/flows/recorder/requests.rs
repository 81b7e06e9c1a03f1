//! The metrics `hubble_http_*` and `hubble_kafka_*`, as Cilium's `httpV2` and `kafka` with the workloads as context.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::traffic::Workload;
use landbridge_daemon::metrics::Registry;
use landbridge_daemon::metrics::metrics::counter::Counter;
use landbridge_daemon::metrics::metrics::family::Family;
use landbridge_daemon::metrics::metrics::histogram::Histogram;
use landbridge_proxy_contract::events::Outcome;

use crate::flows::flow::RequestCounts;
use crate::flows::workload::workload_in;

/// The default buckets of Prometheus, in seconds, and two smaller ones.
const BUCKETS: [f64; 13] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
/// The maximum number of counters per namespace. Beyond it, high-cardinality labels become `other`.
const MAX_SERIES: usize = 1000;

type Labels = Vec<(&'static str, String)>;

pub(super) struct RequestMetrics {
    http: Metrics,
    kafka: Metrics,
    /// The labels of the counters, by the namespace of the pod on this node.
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

    pub(super) fn count(&mut self, RequestCounts { counts, .. }: &RequestCounts) {
        for (ends, count) in counts {
            let client = workload_in(&ends.client, "");
            let server = workload_in(&ends.server, "");
            let is_ingress = count.connection.is_ingress;

            let (metrics, mut labels, mut outcome_labels) = match &count.outcome {
                Outcome::Http {
                    method,
                    protocol,
                    status,
                    grpc_status,
                } => {
                    let grpc_status = (
                        "grpc_status",
                        grpc_status.map(|code| code.to_string()).unwrap_or_default(),
                    );
                    (
                        &self.http,
                        vec![("method", method.to_string())],
                        vec![
                            ("protocol", protocol.to_string()),
                            ("status", status.to_string()),
                            grpc_status,
                        ],
                    )
                }
                Outcome::Kafka {
                    api,
                    topic,
                    error_code,
                } => {
                    let labels = vec![
                        ("topic", topic.clone().unwrap_or_default()),
                        ("api_key", api.to_string()),
                    ];
                    (
                        &self.kafka,
                        labels,
                        vec![("error_code", error_code.to_string())],
                    )
                }
            };

            labels.push((
                "reporter",
                if is_ingress { "server" } else { "client" }.to_owned(),
            ));
            labels.extend(workload_labels(&client, &server));
            // Kafka topic names come from clients, and the metrics encoder does not escape them.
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
                let is_kept =
                    |name: &str| ["method", "api_key", "reporter", "protocol"].contains(&name);
                for (_, value) in labels
                    .iter_mut()
                    .chain(&mut outcome_labels)
                    .filter(|(name, _)| !is_kept(name))
                {
                    "other".clone_into(value);
                }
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
