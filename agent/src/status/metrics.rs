//! Metrics of the agent, read from the latest node report and sync status on each scrape.
//!
//! Drop counters keep Cilium's names, so that existing dashboards work. No label has the name `cluster`, `namespace` or
//! `service`, because Prometheus adds these to say where the metric comes from.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use landbridge_daemon::metrics::collector::Collector;
use landbridge_daemon::metrics::encoding::DescriptorEncoder;
use landbridge_daemon::metrics::metrics::counter::ConstCounter;
use landbridge_daemon::metrics::metrics::gauge::ConstGauge;
use landbridge_daemon::metrics::{Unit, encode_certificates, encode_samples};
use landbridge_kvstore_schema::{
    BgpSessionReport, ClusterName, ConnectErrors, EdgeReport, EncryptionReport, NamespacedName,
    NodeReport, PathFault, PathReport,
};
use tokio::sync::watch;

use crate::datapath::view::{NodeView, ServiceHealth, SyncStatus};
use crate::status::crashes::HELPER_PROGRAMS;
use crate::store::feeds::PREFIXES;

/// Reads the metrics of the node on each scrape.
#[derive(Debug)]
pub(crate) struct NodeMetrics {
    /// The node's own cluster.
    pub(crate) cluster: ClusterName,
    pub(crate) view: NodeView,
    /// The latest node report, or `None` while the node's state cannot be read.
    pub(crate) reports: watch::Receiver<Option<NodeReport>>,
}

impl Collector for NodeMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        encode_status(&mut encoder, &self.view.status())?;
        encode_services(&mut encoder, &self.view.service_health())?;
        let report = self.reports.borrow().clone();
        report.map_or(Ok(()), |report| {
            encode_report(&mut encoder, &report, &self.cluster)
        })
    }
}

/// Encodes the reconciler's state: its sync with the store, the number of local pods, and the
/// global services without backends.
fn encode_status(encoder: &mut DescriptorEncoder<'_>, status: &SyncStatus) -> fmt::Result {
    let is_synced = i64::from(status.synced_feeds == PREFIXES.len());
    let endpoints = i64::from(status.endpoints);
    for (name, help, value) in [
        (
            "landbridge_agent_store_synced",
            "Whether the initial sync with the store is complete",
            is_synced,
        ),
        (
            "landbridge_agent_store_revision",
            "Store revision that the BPF maps reflect",
            status.applied_revision,
        ),
        (
            "landbridge_agent_endpoints",
            "Pods of this node in the BPF maps",
            endpoints,
        ),
    ] {
        encode_samples(encoder, name, help, None, [([], ConstGauge::new(value))])?;
    }

    let services = status.without_backends.iter();
    let services = services.map(|service| {
        (
            [("global_service", service.to_string())],
            ConstGauge::new(1_i64),
        )
    });
    let help =
        "1 for each global service that refuses connections, because no cluster has a backend";
    encode_samples(
        encoder,
        "landbridge_agent_service_without_backends",
        help,
        None,
        services,
    )?;

    let full_maps = status.full_maps.iter();
    let full_maps = full_maps.map(|name| ([("map", (*name).to_owned())], ConstGauge::new(1_i64)));
    let help =
        "1 for each BPF map that has no room for some nodes, addresses, policies or services";
    encode_samples(encoder, "landbridge_agent_map_full", help, None, full_maps)?;

    let age = status
        .current_at
        .map(|time| ([], ConstGauge::new(time.elapsed().as_secs_f64())));
    let help = "Time since the agent was last in sync with the store, normally below 15 s";
    encode_samples(
        encoder,
        "landbridge_agent_store_age",
        help,
        Some(&Unit::Seconds),
        age,
    )
}

/// Encodes the state of the sessions with each router.
fn encode_bgp(encoder: &mut DescriptorEncoder<'_>, sessions: &[BgpSessionReport]) -> fmt::Result {
    let labels = |session: &BgpSessionReport| [("router", session.router.clone())];

    let states = sessions.iter().map(|session| {
        (
            labels(session),
            ConstGauge::new(i64::from(session.is_established)),
        )
    });
    let help = "Whether the BGP session with a router is established";
    encode_samples(
        encoder,
        "landbridge_agent_bgp_session_up",
        help,
        None,
        states,
    )?;

    let routes = sessions
        .iter()
        .map(|session| (labels(session), ConstGauge::new(i64::from(session.routes))));
    let help = "Routes that the node announces to a router";
    encode_samples(encoder, "landbridge_agent_bgp_routes", help, None, routes)?;

    let failures = sessions
        .iter()
        .map(|session| (labels(session), ConstCounter::new(session.failures)));
    let help = "Established BGP sessions that have ended with an error";
    encode_samples(
        encoder,
        "landbridge_agent_bgp_session_failures",
        help,
        None,
        failures,
    )?;

    let bfd_states = sessions.iter().filter_map(|session| {
        let is_up = session.is_bfd_up?;
        Some((labels(session), ConstGauge::new(i64::from(is_up))))
    });
    let help = "Whether the BFD session with a router is up, if BFD is configured";
    encode_samples(
        encoder,
        "landbridge_agent_bfd_session_up",
        help,
        None,
        bfd_states,
    )
}

/// Encodes the connection results and backend health of the services that local clients call.
fn encode_services(encoder: &mut DescriptorEncoder<'_>, health: &ServiceHealth) -> fmt::Result {
    encode_connect_results(encoder, health)?;
    encode_open_connections(encoder, health)?;
    encode_failing_services(encoder, health)?;
    encode_ejected_backends(encoder, health)
}

fn service_label(service: &NamespacedName) -> (&'static str, String) {
    ("called_service", service.to_string())
}

fn saturating_gauge(value: u64) -> ConstGauge<i64> {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

/// Encodes one counter for each service and connection outcome, such as accepted or refused.
fn encode_connect_results(
    encoder: &mut DescriptorEncoder<'_>,
    health: &ServiceHealth,
) -> fmt::Result {
    let results = health.totals.iter().flat_map(|(service, totals)| {
        let ConnectErrors {
            refused,
            unanswered,
            stalled,
            failed,
            server_errors,
        } = totals.errors;
        [
            ("accepted", totals.accepted),
            ("refused", refused),
            ("unanswered", unanswered),
            ("stalled", stalled),
            ("failed", failed),
            ("server_error", server_errors),
        ]
        .map(|(result, count)| {
            (
                [service_label(service), ("result", result.to_owned())],
                ConstCounter::new(count),
            )
        })
    });
    let help = "Outcomes of a service's TCP connections, lb-l7 requests and sampled UDP datagrams. Refused and unanswered count attempts; failed counts connections that exhausted their retries";
    encode_samples(
        encoder,
        "landbridge_agent_service_connects",
        help,
        None,
        results,
    )
}

fn encode_open_connections(
    encoder: &mut DescriptorEncoder<'_>,
    health: &ServiceHealth,
) -> fmt::Result {
    let open = health.reports.iter().flat_map(|(service, report)| {
        report.open.iter().map(move |(cluster, open)| {
            (
                [service_label(service), ("to_cluster", cluster.to_string())],
                saturating_gauge(*open),
            )
        })
    });
    encode_samples(
        encoder,
        "landbridge_agent_service_open_connections",
        "Open TCP connections to a service",
        None,
        open,
    )
}

fn encode_failing_services(
    encoder: &mut DescriptorEncoder<'_>,
    health: &ServiceHealth,
) -> fmt::Result {
    let is_failing = |service| {
        health
            .reports
            .get(service)
            .is_some_and(|report| report.has_too_many_errors)
    };
    let help = "1 for each service with more errors than landbridge.io/max-errors allows";
    encode_samples(
        encoder,
        "landbridge_agent_service_failing",
        help,
        None,
        health.totals.keys().map(|service| {
            (
                [service_label(service)],
                saturating_gauge(is_failing(service).into()),
            )
        }),
    )
}

/// Encodes how many distinct backends of each service are ejected by outlier detection. Services
/// without ejections are reported as zero.
fn encode_ejected_backends(
    encoder: &mut DescriptorEncoder<'_>,
    health: &ServiceHealth,
) -> fmt::Result {
    let mut ejected: BTreeMap<&NamespacedName, BTreeSet<_>> = health
        .totals
        .keys()
        .map(|service| (service, BTreeSet::new()))
        .collect();
    for (key, ejection) in &health.ejected {
        // Skip a backend that was ejected for failures that the client probably caused itself.
        // `clusterctl status` hides such ejections, so they must not trigger alerts either.
        if !ejection.is_fault_of_client {
            ejected
                .entry(&ejection.service)
                .or_default()
                .insert(key.backend);
        }
    }

    let ejected = ejected.into_iter().map(|(service, backends)| {
        (
            [service_label(service)],
            saturating_gauge(backends.len() as u64),
        )
    });
    let help = "Backends of a service that are ejected for at least one client";
    encode_samples(
        encoder,
        "landbridge_agent_service_ejected_backends",
        help,
        None,
        ejected,
    )
}

/// Encodes the metrics that come from the agent's latest status report about its node.
fn encode_report(
    encoder: &mut DescriptorEncoder<'_>,
    report: &NodeReport,
    own_cluster: &ClusterName,
) -> fmt::Result {
    encode_peers(encoder, report, own_cluster)?;
    encode_path_quality(encoder, report)?;
    encode_failovers(encoder, report)?;
    encode_encryption(encoder, &report.encryption)?;
    encode_edge(encoder, &report.edge)?;
    encode_bgp(encoder, &report.bgp_sessions)?;
    encode_crashes(encoder, report)?;

    let certificates = [
        ("agent", report.credentials.certificate),
        ("workloads", report.credentials.workload_certificate),
    ]
    .into_iter();
    let certificates = certificates
        .filter_map(|(name, validity)| Some((name.to_owned(), validity?.from..=validity?.until)));
    encode_certificates(encoder, &certificates.collect::<Vec<_>>())?;

    let problems = i64::try_from(report.problems.len()).unwrap_or(i64::MAX);
    let help = "Records and objects that the agent cannot use";
    encode_samples(
        encoder,
        "landbridge_agent_problems",
        help,
        None,
        [([], ConstGauge::new(problems))],
    )?;
    encode_maps(encoder, report)?;
    encode_drops(encoder, report)
}

/// Encodes the dropped packets and bytes by reason and direction, under Cilium's metric names.
fn encode_drops(encoder: &mut DescriptorEncoder<'_>, report: &NodeReport) -> fmt::Result {
    let drops = || {
        report.datapath.drops.iter().map(|drop| {
            let direction = drop.direction.to_uppercase();
            (
                [("reason", drop.name.clone()), ("direction", direction)],
                drop,
            )
        })
    };
    let packets = drops().map(|(labels, drop)| (labels, ConstCounter::new(drop.packets)));
    encode_samples(
        encoder,
        "cilium_drop_count",
        "Total dropped packets",
        None,
        packets,
    )?;
    let bytes = drops().map(|(labels, drop)| (labels, ConstCounter::new(drop.bytes)));
    encode_samples(
        encoder,
        "cilium_drop_bytes",
        "Total dropped bytes",
        None,
        bytes,
    )
}

fn encode_crashes(encoder: &mut DescriptorEncoder<'_>, report: &NodeReport) -> fmt::Result {
    let samples = HELPER_PROGRAMS.map(|program| {
        let crashes = report.crashes.get(program).copied().unwrap_or_default();
        (
            [("program", program.to_owned())],
            ConstGauge::new(i64::from(crashes.count)),
        )
    });
    encode_samples(
        encoder,
        "landbridge_agent_recent_crashes",
        "Crashes and hangs of a program on this node in the last ten minutes",
        None,
        samples,
    )
}

fn cluster_label(name: &'static str, cluster: &ClusterName) -> [(&'static str, String); 1] {
    [(name, cluster.to_string())]
}

/// Encodes whether each connected cluster is synced and reachable, and its round-trip time.
fn encode_peers(
    encoder: &mut DescriptorEncoder<'_>,
    report: &NodeReport,
    own_cluster: &ClusterName,
) -> fmt::Result {
    let peers = || {
        report
            .paths
            .iter()
            .filter(|(cluster, _)| *cluster != own_cluster)
    };
    let known_clusters: BTreeSet<_> = peers()
        .map(|(cluster, _)| cluster)
        .chain(&report.datapath.synced)
        .collect();
    let synced = known_clusters.into_iter().map(|cluster| {
        (
            cluster_label("peer", cluster),
            ConstGauge::new(i64::from(report.datapath.synced.contains(cluster))),
        )
    });
    let help = "Whether all records of a connected cluster are in the BPF maps";
    encode_samples(encoder, "landbridge_agent_peer_synced", help, None, synced)?;

    let up = peers().map(|(cluster, nodes)| {
        let is_up = nodes.values().any(|path| path.reachable);
        (
            cluster_label("peer", cluster),
            ConstGauge::new(i64::from(is_up)),
        )
    });
    let help = "Whether any node in a connected cluster responds to health probes from this node";
    encode_samples(encoder, "landbridge_peer_up", help, None, up)?;

    let round_trips = peers().filter_map(|(cluster, nodes)| {
        let reachable = nodes
            .values()
            .filter(|path| path.reachable && path.round_trip_micros > 0);
        let longest = reachable.map(|path| path.round_trip_micros).max()?;
        Some((
            cluster_label("peer", cluster),
            ConstGauge::new(f64::from(longest) / 1e6),
        ))
    });
    let help = "Highest round-trip time to the reachable nodes of a connected cluster";
    encode_samples(
        encoder,
        "landbridge_peer_rtt",
        help,
        Some(&Unit::Seconds),
        round_trips,
    )
}

/// Encodes the health probe results for each cluster, including the local cluster: the packet
/// loss, and the number of degraded and unreachable nodes.
fn encode_path_quality(encoder: &mut DescriptorEncoder<'_>, report: &NodeReport) -> fmt::Result {
    let loss = report.paths.iter().map(|(cluster, nodes)| {
        let highest = nodes
            .values()
            .map(|path| path.loss_percent)
            .max()
            .unwrap_or_default();
        (
            cluster_label("to_cluster", cluster),
            ConstGauge::new(f64::from(highest) / 100.0),
        )
    });
    let help = "Highest round-trip loss ratio of the health probes to a cluster";
    encode_samples(
        encoder,
        "landbridge_agent_path_loss_ratio",
        help,
        None,
        loss,
    )?;

    let avoided = report.paths.iter().map(|(cluster, nodes)| {
        let is_bad =
            |path: &&PathReport| matches!(path.fault, Some(PathFault::Lossy | PathFault::Slow));
        (
            cluster_label("to_cluster", cluster),
            ConstGauge::new(
                i64::try_from(nodes.values().filter(is_bad).count()).unwrap_or(i64::MAX),
            ),
        )
    });
    let help = "Nodes that are avoided because their path is lossy or slow, by cluster";
    encode_samples(
        encoder,
        "landbridge_agent_degraded_nodes",
        help,
        None,
        avoided,
    )?;

    let unreachable = report.paths.iter().map(|(cluster, nodes)| {
        let count = nodes.values().filter(|path| !path.reachable).count();
        (
            cluster_label("to_cluster", cluster),
            ConstGauge::new(i64::try_from(count).unwrap_or(i64::MAX)),
        )
    });
    let help = "Nodes that are unreachable from this node, by cluster";
    encode_samples(
        encoder,
        "landbridge_agent_unreachable_nodes",
        help,
        None,
        unreachable,
    )
}

/// Encodes the number of failed-over services, and the fraction of their new connections that each
/// cluster receives.
fn encode_failovers(encoder: &mut DescriptorEncoder<'_>, report: &NodeReport) -> fmt::Result {
    let count = i64::try_from(report.failovers.len()).unwrap_or(i64::MAX);
    let help = "Global services whose preferred clusters do not get all new connections";
    encode_samples(
        encoder,
        "landbridge_agent_failovers",
        help,
        None,
        [([], ConstGauge::new(count))],
    )?;

    let shares = report.failovers.iter().flat_map(|(service, failover)| {
        failover.shares.iter().map(move |(cluster, thousandths)| {
            let labels = [
                ("global_service", service.to_string()),
                ("to_cluster", cluster.to_string()),
            ];
            (labels, ConstGauge::new(f64::from(*thousandths) / 1e3))
        })
    });
    let help = "Fraction of a failed-over service's new connections sent to a cluster";
    encode_samples(
        encoder,
        "landbridge_agent_failover_share_ratio",
        help,
        None,
        shares,
    )
}

/// Encodes the WireGuard implementation in use, and the sessions and handshake age per cluster.
fn encode_encryption(
    encoder: &mut DescriptorEncoder<'_>,
    report: &EncryptionReport,
) -> fmt::Result {
    let device = report.device.map(|kind| {
        (
            [("implementation", kind.name().to_owned())],
            ConstGauge::new(1_i64),
        )
    });
    encode_samples(
        encoder,
        "landbridge_agent_wireguard_device",
        "1 for the WireGuard implementation in use",
        None,
        device,
    )?;

    let clusters = || {
        report
            .clusters
            .iter()
            .map(|(cluster, paths)| ([("to_cluster", cluster.to_string())], paths))
    };
    let sessions =
        clusters().map(|(labels, paths)| (labels, ConstGauge::new(i64::from(paths.sessions))));
    encode_samples(
        encoder,
        "landbridge_agent_wireguard_sessions",
        "Nodes with a WireGuard session, by cluster",
        None,
        sessions,
    )?;

    let ages = clusters().map(|(labels, paths)| {
        (
            labels,
            ConstGauge::new(i64::from(paths.oldest_handshake_seconds)),
        )
    });
    let help = "Highest WireGuard handshake age among a cluster's nodes, normally below 150 s";
    encode_samples(
        encoder,
        "landbridge_agent_wireguard_handshake_age",
        help,
        Some(&Unit::Seconds),
        ages,
    )
}

/// Encodes the metrics for external traffic: XDP, pacing, prefilters and direct server return.
fn encode_edge(encoder: &mut DescriptorEncoder<'_>, report: &EdgeReport) -> fmt::Result {
    let features = report.uplinks.iter().flat_map(|(name, uplink)| {
        [("xdp", &uplink.xdp), ("pacing", &uplink.pacing)]
            .into_iter()
            .filter_map(move |(feature, state)| {
                let labels = [("interface", name.clone()), ("feature", feature.to_owned())];
                Some((labels, ConstGauge::new(i64::from(state.as_ref()?.is_ok()))))
            })
    });
    let help = "Whether XDP or pacing is active on an uplink, if enabled";
    encode_samples(
        encoder,
        "landbridge_agent_uplink_feature",
        help,
        None,
        features,
    )?;

    let help = "Packets that XDP has forwarded";
    let packets = ConstCounter::new(report.accelerated);
    encode_samples(
        encoder,
        "landbridge_agent_xdp_forwarded_packets",
        help,
        None,
        [([], packets)],
    )?;

    let help = "CIDRs blocked by the node's prefilters";
    let cidrs = ConstGauge::new(i64::from(report.prefilter_cidrs));
    encode_samples(
        encoder,
        "landbridge_agent_prefilter_cidrs",
        help,
        None,
        [([], cidrs)],
    )?;

    let help = "Whether the network forwards direct server return replies, if tested";
    let is_open = report
        .has_return_path
        .map(|is_open| ([], ConstGauge::new(i64::from(is_open))));
    encode_samples(encoder, "landbridge_agent_return_path", help, None, is_open)
}

/// Encodes the usage, the capacity and the number of rejected entries of each BPF map.
fn encode_maps(encoder: &mut DescriptorEncoder<'_>, report: &NodeReport) -> fmt::Result {
    let maps = || {
        report
            .datapath
            .maps
            .iter()
            .map(|map| ([("map", map.name.clone())], map))
    };
    let entries = maps().map(|(labels, map)| (labels, ConstGauge::new(i64::from(map.entries))));
    encode_samples(
        encoder,
        "landbridge_agent_map_entries",
        "Entries in a BPF map",
        None,
        entries,
    )?;

    let capacity = maps().map(|(labels, map)| (labels, ConstGauge::new(i64::from(map.size))));
    encode_samples(
        encoder,
        "landbridge_agent_map_max_entries",
        "Capacity of a BPF map",
        None,
        capacity,
    )?;

    // Zero values are included, because `rate()` misses the first increase of a new counter.
    let rejected = maps().map(|(labels, map)| {
        (
            labels,
            ConstCounter::new(
                report
                    .datapath
                    .unwritten
                    .get(&map.name)
                    .copied()
                    .unwrap_or_default(),
            ),
        )
    });
    let help = "Entries that a full BPF map refused, and established connections that it evicted";
    encode_samples(
        encoder,
        "landbridge_agent_map_rejected_entries",
        help,
        None,
        rejected,
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use landbridge_checks::{self as checks, Problem};
    use landbridge_daemon::metrics::{encoding, registry};
    use landbridge_kvstore_schema::{
        CredentialsReport, DatapathReport, DropCount, FailoverReport, MapUsage, NamespacedName,
        ObjectName, PathReport, Validity,
    };
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn metrics_have_the_names_that_dashboards_use() {
        let cluster = |name| ClusterName::new(name).unwrap();
        let status = SyncStatus {
            synced_feeds: PREFIXES.len(),
            current_at: Some(Instant::now()),
            applied_revision: 42,
            without_backends: Arc::new([NamespacedName::new("shop", "db").unwrap()].into()),
            full_maps: Arc::new(["ipcache"].into()),
            endpoints: 3,
            ..SyncStatus::default()
        };
        let drop = DropCount {
            reason: 133,
            name: "Policy denied".to_owned(),
            direction: "ingress".to_owned(),
            packets: 5,
            bytes: 300,
        };
        let map = MapUsage {
            name: "policy".to_owned(),
            entries: 7,
            size: 100,
            evicts: false,
        };
        let node = |name, reachable, round_trip_micros| {
            (
                ObjectName::new(name).unwrap(),
                PathReport {
                    reachable,
                    round_trip_micros,
                    ..PathReport::default()
                },
            )
        };
        let shares = [(cluster("a"), 250), (cluster("b"), 750)].into();
        let failover = FailoverReport {
            shares,
            reason: "1 of 4 backends in a is healthy".to_owned(),
        };
        let report = NodeReport {
            datapath: DatapathReport {
                synced: vec![cluster("b")],
                unwritten: [("policy".to_owned(), 3)].into(),
                drops: vec![drop],
                maps: vec![map],
                ..DatapathReport::default()
            },
            credentials: CredentialsReport {
                certificate: Some(Validity { from: 0, until: 99 }),
                ..CredentialsReport::default()
            },
            paths: [
                (cluster("a"), [node("a2", false, 0)].into()),
                (
                    cluster("b"),
                    [
                        node("b1", true, 500),
                        node("b2", true, 1500),
                        node("b3", false, 9000),
                    ]
                    .into(),
                ),
                (cluster("c"), [node("c1", false, 700)].into()),
            ]
            .into(),
            failovers: [(NamespacedName::new("shop", "cart").unwrap(), failover)].into(),
            problems: vec![Problem::new(&checks::NODE_OBJECTS, "a problem")],
            ..NodeReport::default()
        };
        let (_status, status) = watch::channel(status);
        let (_report, reports) = watch::channel(Some(report));
        let mut registry = registry("agent", "1.0.0");
        crate::datapath::setup::register_pass_duration(&mut registry).observe(0.002);
        let view = NodeView::new(status, watch::channel(Arc::default()).1).0;
        registry.register_collector(Box::new(NodeMetrics {
            cluster: cluster("a"),
            view,
            reports,
        }));
        let mut text = String::new();
        encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "landbridge_agent_reconciler_pass_duration_seconds_count 1",
            "landbridge_agent_store_synced 1",
            "landbridge_agent_store_revision 42",
            "landbridge_agent_endpoints 3",
            "landbridge_agent_service_without_backends{global_service=\"shop/db\"} 1",
            "landbridge_agent_map_full{map=\"ipcache\"} 1",
            "landbridge_agent_store_age_seconds 0.",
            "landbridge_agent_peer_synced{peer=\"b\"} 1",
            "landbridge_agent_peer_synced{peer=\"c\"} 0",
            "landbridge_peer_up{peer=\"b\"} 1",
            "landbridge_peer_up{peer=\"c\"} 0",
            "landbridge_peer_rtt_seconds{peer=\"b\"} 0.0015",
            "landbridge_agent_unreachable_nodes{to_cluster=\"a\"} 1",
            "landbridge_agent_unreachable_nodes{to_cluster=\"b\"} 1",
            "landbridge_agent_failovers 1",
            "landbridge_agent_failover_share_ratio{global_service=\"shop/cart\",to_cluster=\"b\"} 0.75",
            "landbridge_agent_problems 1",
            "landbridge_cert_expiry_timestamp_seconds{certificate=\"agent\"} 99",
            "landbridge_agent_map_rejected_entries_total{map=\"policy\"} 3",
            "landbridge_agent_map_entries{map=\"policy\"} 7",
            "landbridge_agent_map_max_entries{map=\"policy\"} 100",
            "cilium_drop_count_total{reason=\"Policy denied\",direction=\"INGRESS\"} 5",
            "cilium_drop_bytes_total{reason=\"Policy denied\",direction=\"INGRESS\"} 300",
        ] {
            assert!(
                text.lines().any(|found| found.starts_with(line)),
                "{line} is missing in:\n{text}"
            );
        }
        assert!(
            !text.contains("peer=\"a\""),
            "the own cluster is not connected to itself"
        );
        assert!(
            !text.contains("{cluster="),
            "Prometheus overwrites this label"
        );
    }
}
