//! Builds the cluster status, mainly from the reports that the node agents write to the store.
//!
//! ```text
//! local store: nodes, reports, services, peers' records ─┐
//! peer watchers: state, revisions, round trips ──────────┴─ collect ─► StatusSnapshot ─► GetStatusResponse
//! ```
//!
//! Only `collect` and its helpers do I/O. The response and its list of problems are computed from
//! the collected snapshot.

mod anycast;
pub(super) mod collect;
mod crashes;
pub(super) mod details;
mod dns;
mod drain_effects;
mod edge;
mod encryption;
mod failovers;
mod forwarding;
mod gateways;
mod links;
mod problems;
mod replicas;
mod service_health;
mod snapshot;
mod summary;
pub(super) mod traffic;

use std::time::Instant;

use landbridge_api::admin::{
    AddressAlias, CertificateStatus, DropCount, GetStatusRequest, GetStatusResponse, NodeStatus,
    OmittedPaths, Path, PeerStatus, ServicePort, ServiceStatus,
};
use landbridge_kvstore_peers::state::TunnelKind;
use landbridge_kvstore_schema::{
    AddressType, ClusterName, Kind, LocalService, NamespacedName, Node, NodeReport, ObjectName,
    Translation, Validity, count_backends,
};

use self::snapshot::{PeerSnapshot, StatusSnapshot};
use self::summary::count;
use crate::peers::limits::{self, LimitUsage};
use crate::store::backends::Backend;

/// Builds the cluster status response from a snapshot of its inputs.
fn response(snapshot: &StatusSnapshot, request: GetStatusRequest) -> GetStatusResponse {
    let drains = traffic::drain_statuses(snapshot);
    let problems = problems::problems(snapshot, &drains);
    let mut warnings = crashes::warnings(snapshot);
    warnings.extend(service_health::unknown_clusters(snapshot));
    warnings.extend(forwarding::warnings(snapshot));
    warnings.extend(limit_warnings(snapshot));

    let mut links = links::links(&snapshot.reports);
    for link in &mut links {
        link.forwarding = forwarding::of_link(snapshot, &link.cluster);
    }

    let nodes = snapshot.nodes.values().map(|node| {
        let report = snapshot.reports.get(&node.name);
        node_status(node, report, request.without_paths)
    });
    let peers = snapshot
        .peers
        .iter()
        .map(|(name, peer)| peer_status(name, peer, snapshot.now));

    // Global services without healthy backends are listed even if the client asks to omit services.
    let services = snapshot
        .services
        .iter()
        .map(|(name, service)| service_status(snapshot, name, service))
        .filter(|service| !request.without_services || is_without_backends(service));
    let global_services = snapshot.services.values().filter(|service| service.global);

    let mut response = GetStatusResponse {
        cluster: snapshot.cluster.to_string(),
        id: snapshot.id.get().into(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        revision: snapshot.revision.clone().unwrap_or_default(),
        publisher: snapshot.is_publisher,
        nodes: nodes.collect(),
        peers: peers.collect(),
        services: services.collect(),
        global_services: count(global_services.count()),
        replicas: snapshot.replicas.clone(),
        certificates: certificates(snapshot),
        drains,
        weights: traffic::weight_statuses(&snapshot.traffic, snapshot.now_seconds * 1000),
        failovers: failovers::failovers(&snapshot.reports),
        links,
        service_health: service_health::service_health(&snapshot.reports),
        encryption: snapshot.encryption.name().to_owned(),
        warnings,
        routed_services: anycast::routed_services(snapshot),
        dsr_clusters: anycast::dsr_clusters(snapshot),
        dns_names: snapshot.zone.as_deref().map_or_default(dns::names),
        dns_ttl_seconds: snapshot.zone.as_ref().map_or(0, |zone| zone.ttl_seconds()),
        ..GetStatusResponse::default()
    };
    response.set_problems(problems);
    response
}

/// Returns a warning for each limit that the connected clusters have nearly reached.
fn limit_warnings(snapshot: &StatusSnapshot) -> Vec<String> {
    let peers = snapshot.peers.iter();
    let states = peers.map(|(name, peer)| (name, &peer.state));

    let usages = limits::usage_of(snapshot.id.max_clusters(), snapshot.store_size, states);
    usages.iter().filter_map(LimitUsage::warning).collect()
}

fn certificates(snapshot: &StatusSnapshot) -> Vec<CertificateStatus> {
    let apiserver = snapshot.certificates.iter().cloned();
    let reports = snapshot.reports.iter();
    let agents = reports.filter_map(|(node, report)| {
        Some((format!("agent {node}"), report.credentials.certificate?))
    });
    let peers = snapshot.peers.iter();
    let peers = peers.filter_map(|(name, peer)| Some((format!("peer {name}"), peer.certificate?)));

    let status = |(name, Validity { from, until })| CertificateStatus {
        name,
        valid_from: from,
        expires: until,
    };
    apiserver.chain(agents).chain(peers).map(status).collect()
}

/// Builds a node's status from its store record and its agent's report, if there is one.
/// `without_paths` omits the synced clusters, the health probe results, the encryption state of the
/// paths to other nodes, and the packet drop counts.
fn node_status(node: &Node, report: Option<&NodeReport>, without_paths: bool) -> NodeStatus {
    let internal_ip = node
        .addresses
        .iter()
        .find(|address| address.address_type == AddressType::InternalIp);
    let no_report = NodeReport::default();
    let is_reporting = report.is_some();
    let report = report.unwrap_or(&no_report);

    let mut status = NodeStatus {
        name: node.name.to_string(),
        address: internal_ip.map_or_default(|address| address.ip.to_string()),
        pod_cidr: node
            .pod_cidrs()
            .next()
            .map_or_default(|cidr| cidr.to_string()),
        reporting: is_reporting,
        endpoints: report.datapath.endpoints,
        aborted_connections: report.aborted_connections,
        proxy: report.proxy.name().to_owned(),
        wireguard: report
            .encryption
            .device
            .map_or_default(|kind| kind.name().to_owned()),
        public_key: node.wireguard_public_key.clone(),
        key_waits_for: report.encryption.key_waits_for.clone(),
        edge: edge::status(&report.edge),
        bgp_sessions: report.bgp_sessions.iter().map(edge::bgp_session).collect(),
        is_border: node.is_border(),
        samples_peers: report.sampling.peers,
        lacks_details: report.is_summary,
        applied_revision: report.datapath.applied_revision,
        ..NodeStatus::default()
    };

    if !without_paths {
        status.synced_peers = report
            .datapath
            .synced
            .iter()
            .map(ToString::to_string)
            .collect();
        status.paths = paths(report);
        status.omitted_paths = omitted_paths(report);
        status.drops = drops(report);
        status.encrypted_paths = encryption::paths(report);
    }
    status
}

fn paths(report: &NodeReport) -> Vec<Path> {
    let paths = report.paths.iter().flat_map(|(cluster, nodes)| {
        nodes.iter().map(|(node, path)| Path {
            cluster: cluster.to_string(),
            node: node.to_string(),
            reachable: path.reachable,
            round_trip_micros: path.round_trip_micros,
            loss_percent: path.loss_percent.into(),
            fault: path.fault.map_or_default(|fault| fault.name().to_owned()),
        })
    });
    paths.collect()
}

fn omitted_paths(report: &NodeReport) -> Vec<OmittedPaths> {
    let omitted = report
        .omitted_paths
        .iter()
        .map(|(cluster, counts)| OmittedPaths {
            cluster: cluster.to_string(),
            replying: counts.replying,
            silent: counts.silent,
            longest_round_trip_micros: counts.longest_round_trip_micros,
        });
    omitted.collect()
}

fn drops(report: &NodeReport) -> Vec<DropCount> {
    let drops = report.datapath.drops.iter().map(|drop| DropCount {
        reason: drop.reason.into(),
        name: drop.name.clone(),
        direction: drop.direction.clone(),
        packets: drop.packets,
        bytes: drop.bytes,
    });
    drops.collect()
}

/// Builds a peer's status from its configuration and from the state of the connection to its store.
fn peer_status(name: &ClusterName, peer: &PeerSnapshot, now: Instant) -> PeerStatus {
    let state = &peer.state;
    let records = |kind| {
        let admitted_records = state.counts.admitted.get(&kind);
        count(admitted_records.copied().unwrap_or_default())
    };
    // If the peer has never responded, report the largest possible time since its last response.
    let response_age_millis = state.last_response.map_or(u128::MAX, |last_response| {
        now.saturating_duration_since(last_response).as_millis()
    });
    let round_trip = state
        .round_trip
        .map_or_default(|round_trip| round_trip.as_micros());

    PeerStatus {
        name: name.to_string(),
        id: peer.record.id.into(),
        is_tunneled: state.tunnel.is_some(),
        is_tunneled_via_transit: state.tunnel == Some(TunnelKind::Transit),
        forwarding: forwarding::settings(&peer.record),
        transit_for: forwarding::transit_peers(&peer.record),
        real_id: peer.record.real_id().into(),
        aliases: address_aliases(&peer.record.translation),
        state: state.name().to_owned(),
        message: state.message(now),
        confirmed: peer.record.unconfirmed_until.is_none(),
        revision: state.revision,
        mirrored_revision: state.mirrored_revision,
        heard_millis_ago: u64::try_from(response_age_millis).unwrap_or(u64::MAX),
        round_trip_micros: u32::try_from(round_trip).unwrap_or(u32::MAX),
        nodes: records(Kind::Nodes),
        identities: records(Kind::Identities),
        addresses: records(Kind::Ips),
        services: records(Kind::Services),
        is_partial: state.is_partial,
        refused: state.counts.refused.values().sum(),
        refusals: state.counts.refusals.clone(),
        reads_flows: peer.reads_flows,
        is_cilium: peer.record.is_cilium,
        encryption: peer.record.encryption.name().to_owned(),
        node_cidrs: peer
            .record
            .node_cidrs
            .iter()
            .flatten()
            .map(ToString::to_string)
            .collect(),
    }
}

pub(super) fn address_aliases(translation: &Translation) -> Vec<AddressAlias> {
    let aliases = translation.aliases.iter().map(|alias| AddressAlias {
        real: alias.real().to_string(),
        local: alias.local().to_string(),
    });
    aliases.collect()
}

/// Returns whether a backend runs on a node of `cluster` that is fully drained.
fn is_on_drained_node(snapshot: &StatusSnapshot, cluster: &ClusterName, backend: &Backend) -> bool {
    let Some(node) = &backend.node else {
        return false;
    };
    snapshot
        .traffic
        .drains
        .get(cluster)
        .and_then(|drains| drains.nodes.get(node))
        .is_some_and(|ramp| ramp.at(snapshot.now_seconds * 1000) == 0)
}

fn service_ports(service: &LocalService) -> Vec<ServicePort> {
    let ports = service.ports.iter().map(|port| ServicePort {
        name: port.name.clone(),
        protocol: port.protocol.to_string(),
        port: port.port.get().into(),
        node_port: port.node_port.map_or(0, |port| port.get().into()),
    });
    ports.collect()
}

/// Builds a service's status, including the number of healthy backends in each cluster.
///
/// Drained backends normally remain a last resort, so they are counted, and backends on drained
/// nodes are also reported in `on_drained_nodes`. After a forced drain, they are left out of both
/// counts.
fn service_status(
    snapshot: &StatusSnapshot,
    name: &NamespacedName,
    service: &LocalService,
) -> ServiceStatus {
    let with_string_key = |(cluster, count): (ClusterName, u32)| (cluster.to_string(), count);
    let traffic = &snapshot.traffic;
    let now_millis = snapshot.now_seconds * 1000;

    let mut healthy_backends = snapshot.backends.healthy(name);
    let has_forced_drain = healthy_backends.any(|(cluster, backend)| {
        traffic.removes(name, cluster, backend.node.as_ref(), now_millis)
    });
    // Drained backends normally count, because they remain a last resort. Once a forced drain has
    // removed any backend of the service, count only the backends that still get a share of new
    // connections, as the agents do.
    let is_in_service = |cluster: &ClusterName, backend: &Backend| {
        !has_forced_drain || traffic.share(name, cluster, backend.node.as_ref(), now_millis) > 0
    };
    let backends = snapshot
        .backends
        .count(name, is_in_service)
        .into_iter()
        .map(with_string_key)
        .collect();

    let drained_counts = snapshot.backends.count(name, |cluster, backend| {
        !has_forced_drain && is_on_drained_node(snapshot, cluster, backend)
    });
    let drained_counts = drained_counts.into_iter().filter(|(_, count)| *count > 0);

    let local_backends = snapshot
        .backends
        .healthy(name)
        .filter(|(cluster, _)| **cluster == snapshot.cluster);
    let local_backends = local_backends
        .filter(|(cluster, backend)| !is_on_drained_node(snapshot, cluster, backend))
        .map(|(_, backend)| backend);

    ServiceStatus {
        namespace: name.namespace.to_string(),
        name: name.name.to_string(),
        cluster_addresses: service.addresses.iter().map(ToString::to_string).collect(),
        global: service.global,
        backends,
        ports: service_ports(service),
        external_addresses: service
            .external
            .addresses
            .iter()
            .map(ToString::to_string)
            .collect(),
        shared: service.global && service.shared,
        only_node: only_node(local_backends).map_or_default(ToString::to_string),
        order: service
            .balance
            .failover
            .order
            .iter()
            .map(ToString::to_string)
            .collect(),
        on_drained_nodes: drained_counts.map(with_string_key).collect(),
        own_backends: count(count_backends(
            service.all_backends().map(|(address, _)| address),
        )),
    }
}

/// Returns the node on which all the given backends run, if they share one node.
fn only_node<'a>(backends: impl Iterator<Item = &'a Backend>) -> Option<&'a ObjectName> {
    let mut nodes = backends.map(|backend| backend.node.as_ref());
    let first = nodes.next()??;
    nodes.all(|node| node == Some(first)).then_some(first)
}

fn is_without_backends(service: &ServiceStatus) -> bool {
    service.global && service.backends.values().all(|healthy| *healthy == 0)
}

#[cfg(test)]
mod tests;
