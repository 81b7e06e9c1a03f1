//! Describes the paths through border nodes and transit clusters, and what is wrong with them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use landbridge_api::admin::{self, LinkForwarding};
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{
    BORDER_LABEL, BORDER_PORT, BadLink, ClusterName, EncryptionMode, ForwardedPaths, LinkFault,
    MAX_BORDER_NODES, Node, ObjectName, Peer,
};

use super::snapshot::StatusSnapshot;
use super::summary::nodes;

pub(super) fn settings(peer: &Peer) -> Option<admin::Forwarding> {
    peer.forwarding.as_ref().map(|_| admin::Forwarding {
        via: name_or_empty(peer.via()),
    })
}

pub(super) fn transit_peers(peer: &Peer) -> Vec<String> {
    let names = peer.forwarding.iter().flat_map(|it| &it.transit_for);
    names.map(ToString::to_string).collect()
}

pub(super) fn paths(paths: &ForwardedPaths) -> admin::ForwardedPaths {
    admin::ForwardedPaths {
        via: name_or_empty(paths.via.as_ref()),
        direct_nodes: paths.direct_nodes,
        transit_nodes: paths.transit_nodes,
        has_transit: paths.has_transit == Some(true),
    }
}

fn name_or_empty(cluster: Option<&ClusterName>) -> String {
    cluster.map_or_default(ToString::to_string)
}

/// Returns what each node reports about its forwarded paths to `peer`.
fn reported_paths<'a>(
    snapshot: &'a StatusSnapshot,
    peer: &ClusterName,
) -> BTreeMap<&'a ObjectName, &'a ForwardedPaths> {
    let reports = snapshot.reports.iter();
    reports
        .filter_map(|(node, report)| {
            let paths = report.encryption.clusters.get(peer)?.forwarded.as_ref()?;
            Some((node, paths))
        })
        .collect()
}

fn border_nodes(snapshot: &StatusSnapshot) -> impl Iterator<Item = &Node> {
    snapshot.nodes.values().filter(|node| node.is_border())
}

/// Returns the path that the nodes use for `cluster`, or `None` unless its traffic is forwarded.
pub(super) fn of_link(snapshot: &StatusSnapshot, cluster: &str) -> Option<LinkForwarding> {
    let reported = reported_paths(snapshot, &ClusterName::new(cluster).ok()?);
    let first = reported.values().next()?;

    let mut link = LinkForwarding {
        own_borders: border_nodes(snapshot)
            .map(|node| node.name.to_string())
            .collect(),
        peer_borders: first.borders.iter().map(ToString::to_string).collect(),
        via: name_or_empty(first.via.as_ref()),
        ..LinkForwarding::default()
    };
    for paths in reported.values() {
        link.direct_paths = link.direct_paths.saturating_add(paths.direct_nodes);
        link.transit_paths = link.transit_paths.saturating_add(paths.transit_nodes);
        link.has_transit |= paths.has_transit == Some(true);
    }
    Some(link)
}

pub(super) fn problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    let mut texts = Vec::new();
    let mut detoured_peers = BTreeSet::new();

    for (name, peer) in &snapshot.peers {
        let reported = reported_paths(snapshot, name);
        let via = peer.record.via();

        if let Some(detour) = via.and_then(|via| detour(name, via, &reported)) {
            texts.push(detour);
            detoured_peers.insert(name);
        } else {
            texts.extend(isolated_borders(snapshot, name, &reported));
            texts.extend(missing_borders(snapshot, name, &reported));
        }
        texts.extend(via.and_then(|via| missing_transit(snapshot, name, via, &reported)));
    }
    texts.extend(bad_links(snapshot, &detoured_peers));

    let mut peers = snapshot.peers.values();
    let is_transit = peers.any(|peer| !transit_peers(&peer.record).is_empty());
    if is_transit && border_nodes(snapshot).next().is_none() {
        texts.push(format!(
            "this transit cluster has no border node, so it forwards nothing; label nodes with {BORDER_LABEL}=true"
        ));
    }

    let found = texts.into_iter();
    problems.extend(found.map(|text| Problem::new(&checks::FORWARDING, text)));
}

/// Reports that the traffic to `peer` takes the transit cluster because all direct links are bad.
/// That is no problem for a pair whose direct links have never worked.
fn detour(
    peer: &ClusterName,
    via: &ClusterName,
    reported: &BTreeMap<&ObjectName, &ForwardedPaths>,
) -> Option<String> {
    let edge_nodes: Vec<_> = reported
        .values()
        .filter(|paths| paths.has_transit.is_some())
        .collect();
    let fault = common_fault(edge_nodes.iter().map(|paths| paths.direct_fault))?;

    let is_detoured = edge_nodes.iter().any(|paths| paths.transit_nodes > 0);
    (is_detoured && fault != LinkFault::NeverWorked).then(|| {
        let fault = describe(fault);
        format!("the direct path to cluster {peer} {fault}, so the traffic takes a detour through cluster {via}")
    })
}

/// Returns the least serious of the faults, or `None` if any node has no fault.
fn common_fault(faults: impl Iterator<Item = Option<LinkFault>>) -> Option<LinkFault> {
    let faults: Vec<_> = faults.collect::<Option<_>>()?;
    faults.into_iter().min()
}

/// Reports a pair that has lost all its border nodes, and whose other nodes do not reach each other.
fn missing_borders(
    snapshot: &StatusSnapshot,
    peer: &ClusterName,
    reported: &BTreeMap<&ObjectName, &ForwardedPaths>,
) -> Option<String> {
    let has_peer_borders = reported.values().any(|paths| !paths.borders.is_empty());
    if has_peer_borders || border_nodes(snapshot).next().is_some() {
        return None;
    }

    common_fault(reported.values().map(|paths| paths.direct_fault))?;
    Some(format!(
        "neither this cluster nor cluster {peer} has a border node, and their nodes do not reach each other at UDP port \
         {BORDER_PORT}; label nodes with {BORDER_LABEL}=true"
    ))
}

/// Reports the local border nodes without a good link to a peer that has no border nodes itself.
fn isolated_borders(
    snapshot: &StatusSnapshot,
    peer: &ClusterName,
    reported: &BTreeMap<&ObjectName, &ForwardedPaths>,
) -> Vec<String> {
    let isolated = |node: &Node| {
        let paths = reported
            .get(&node.name)
            .filter(|paths| paths.borders.is_empty())?;
        let fault = paths.direct_fault?;
        if paths.via.is_some() && fault == LinkFault::NeverWorked {
            return None;
        }

        Some(format!(
            "the path between border node {} and cluster {peer} {}; allow UDP port {BORDER_PORT} to that node",
            node.name,
            describe(fault)
        ))
    };
    border_nodes(snapshot).filter_map(isolated).collect()
}

fn missing_transit(
    snapshot: &StatusSnapshot,
    peer: &ClusterName,
    via: &ClusterName,
    reported: &BTreeMap<&ObjectName, &ForwardedPaths>,
) -> Option<String> {
    let cluster = &snapshot.cluster;
    if !snapshot.peers.contains_key(via) {
        return Some(format!(
            "the transit cluster {via} for cluster {peer} is not connected; run clusterctl connect {cluster} {via} and then \
             clusterctl connect {cluster} {peer} --via {via}, or clusterctl connect {cluster} {peer} --no-via"
        ));
    }

    let has_transit = reported
        .values()
        .filter_map(|paths| paths.has_transit)
        .max()?;
    (!has_transit).then(|| {
        format!(
            "the transit cluster {via} offers no path to cluster {peer}; check that both reach it, and that \
             clusterctl transit list {via} shows this pair"
        )
    })
}

/// Reports each border node with which local nodes have a bad link.
fn bad_links(snapshot: &StatusSnapshot, detoured_peers: &BTreeSet<&ClusterName>) -> Vec<String> {
    let mut by_border: BTreeMap<_, (&BadLink, BTreeSet<&ObjectName>)> = BTreeMap::new();
    for (node, report) in &snapshot.reports {
        let links = report.encryption.bad_links.iter();
        for link in links.filter(|link| !detoured_peers.contains(&link.cluster)) {
            let key = (&link.cluster, &link.border, link.fault.without_duration());
            let (_, reporters) = by_border.entry(key).or_insert((link, BTreeSet::new()));
            reporters.insert(node);
        }
    }

    let describe_link = |(link, reporters): (&BadLink, BTreeSet<&ObjectName>)| {
        let address = match &link.endpoints[..] {
            [] => "which has no address that can be called".to_owned(),
            endpoints => format!("at {}", endpoints.join(" or ")),
        };
        Some(format!(
            "{}: the link with border node {} of cluster {}, {address}, {}",
            nodes(&reporters)?,
            link.border,
            link.cluster,
            describe(link.fault)
        ))
    };
    by_border.into_values().filter_map(describe_link).collect()
}

fn describe(fault: LinkFault) -> String {
    match fault {
        LinkFault::Lossy => "is lossy".to_owned(),
        LinkFault::Down { seconds: ..60 } => "is down".to_owned(),
        LinkFault::Down { seconds } => {
            let minutes = Duration::from_mins((seconds / 60).into());
            format!("has been down for {}", humantime::format_duration(minutes))
        }
        LinkFault::NeverWorked => "has never worked".to_owned(),
    }
}

/// Returns warnings about the labels of the border nodes, and about peers that do not use them.
pub(super) fn warnings(snapshot: &StatusSnapshot) -> Vec<String> {
    let mut warnings = label_warnings(snapshot);
    warnings.extend(shared_addresses(snapshot));

    let borders: Vec<_> = border_nodes(snapshot).collect();
    let peers = || {
        snapshot
            .peers
            .iter()
            .map(|(name, peer)| (name, &peer.record))
    };

    if let [only] = borders[..]
        && peers().any(|(_, peer)| peer.forwarding.is_some())
    {
        warnings.push(format!(
            "{} is the only border node, so other clusters are unreachable while it is down; label another node with {BORDER_LABEL}=true",
            only.name
        ));
    }

    for (name, peer) in peers() {
        if !borders.is_empty() && peer.forwarding.is_none() && peer.encryption == EncryptionMode::On
        {
            warnings.push(format!(
                "the traffic with cluster {name} does not pass through the border nodes; move it with clusterctl connect {} {name} --via-borders",
                snapshot.cluster
            ));
        }
    }
    warnings
}

/// Warns of border nodes with the same public address and port, at which peers reach only one of them.
fn shared_addresses(snapshot: &StatusSnapshot) -> Vec<String> {
    let mut nodes_by_endpoint: BTreeMap<SocketAddr, BTreeSet<&ObjectName>> = BTreeMap::new();
    for node in border_nodes(snapshot) {
        for endpoint in node.wireguard_endpoints() {
            nodes_by_endpoint
                .entry(endpoint)
                .or_default()
                .insert(&node.name);
        }
    }
    nodes_by_endpoint.retain(|_, names| names.len() > 1);

    let warning = |(endpoint, names): (SocketAddr, BTreeSet<&ObjectName>)| {
        Some(format!(
            "{}: these border nodes share the public address {} and its port, so only one of them can be reached; \
             give each its own port in the annotation landbridge.io/public-address",
            nodes(&names)?,
            endpoint.ip()
        ))
    };
    nodes_by_endpoint.into_iter().filter_map(warning).collect()
}

fn label_warnings(snapshot: &StatusSnapshot) -> Vec<String> {
    let mut nodes_by_warning: BTreeMap<String, BTreeSet<&ObjectName>> = BTreeMap::new();
    for node in snapshot.nodes.values() {
        let label = node.labels.get(BORDER_LABEL).map(String::as_str);
        let warning = match (label, node.is_border()) {
            (Some("true"), true) | (Some("false") | None, false) => continue,
            (Some("true"), false) => format!(
                "the label {BORDER_LABEL} is ignored, because a cluster can have at most {MAX_BORDER_NODES} border nodes"
            ),
            (None, true) => format!(
                "the label {BORDER_LABEL} was removed, but the last border nodes stay in use; label other nodes, or set it to false"
            ),
            (Some(value), _) => {
                format!("the label {BORDER_LABEL}={value} is ignored; use true or false")
            }
        };
        nodes_by_warning
            .entry(warning)
            .or_default()
            .insert(&node.name);
    }

    let warnings = nodes_by_warning.into_iter();
    warnings
        .filter_map(|(warning, names)| Some(format!("{}: {warning}", nodes(&names)?)))
        .collect()
}
