//! Summarizes the path probes of all nodes as one status per cluster, with at most one problem of
//! each kind.

use std::collections::BTreeMap;

use landbridge_api::admin::LinkStatus;
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{ClusterName, NodeReport, ObjectName, PathFault, PathReport};

use super::encryption;
use super::summary::{count, nodes};

/// Bytes that VXLAN over IPv4 adds to a packet.
const TUNNEL_BYTES: u32 = 50;
/// Bytes that agents reserve for WireGuard.
const WIREGUARD_BYTES: u32 = 80;

/// A path from a node of this cluster to another node.
type Path<'a> = (&'a ObjectName, &'a ObjectName, &'a PathReport);

/// The probed node-to-node paths from this cluster to one destination cluster.
#[derive(Default)]
struct Link<'a> {
    paths: Vec<Path<'a>>,
    /// The number of working node-to-node paths that large node reports count but do not list.
    replying: u32,
    /// The number of unreachable node-to-node paths that large node reports count but do not list.
    unreachable: u32,
}

fn by_cluster(reports: &BTreeMap<ObjectName, NodeReport>) -> BTreeMap<&ClusterName, Link<'_>> {
    let mut links: BTreeMap<_, Link<'_>> = BTreeMap::new();
    for (from, report) in reports {
        for (cluster, paths) in &report.paths {
            let link = links.entry(cluster).or_default();
            link.paths
                .extend(paths.iter().map(|(to, path)| (from, to, path)));
            let omitted = report
                .omitted_paths
                .get(cluster)
                .copied()
                .unwrap_or_default();
            // A silent node may just be new. Reports list unreachable paths first, so if every listed path is
            // reachable, no omitted path is unreachable.
            let unreachable = if paths.values().all(|path| path.reachable) {
                0
            } else {
                omitted.silent
            };
            link.unreachable = link.unreachable.saturating_add(unreachable);
            link.replying = link
                .replying
                .saturating_add(omitted.replying)
                .saturating_add(omitted.silent - unreachable);
        }
    }
    links
}

pub(super) fn links(reports: &BTreeMap<ObjectName, NodeReport>) -> Vec<LinkStatus> {
    let status = |(cluster, link): (&ClusterName, Link<'_>)| {
        let paths = || link.paths.iter().map(|(.., path)| *path);
        let count_fault = |fault| count(paths().filter(|path| path.fault == Some(fault)).count());
        let mut round_trips: Vec<u32> = paths()
            .filter(|path| path.is_replying())
            .map(|path| path.round_trip_micros)
            .collect();
        round_trips.sort_unstable();
        let (encryption, wireguard) = encryption::of_link(reports, cluster);

        LinkStatus {
            encryption: encryption.to_owned(),
            wireguard,
            cluster: cluster.to_string(),
            paths: count(link.paths.len())
                .saturating_add(link.replying)
                .saturating_add(link.unreachable),
            unreachable: count(paths().filter(|path| !path.reachable).count())
                .saturating_add(link.unreachable),
            lossy: count_fault(PathFault::Lossy),
            slow: count_fault(PathFault::Slow),
            unproven: count_fault(PathFault::Unproven),
            loss_percent: paths()
                .map(|path| path.loss_percent.into())
                .max()
                .unwrap_or_default(),
            round_trip_micros: round_trips
                .get(round_trips.len() / 2)
                .copied()
                .unwrap_or_default(),
            mtu: paths()
                .map(|path| path.mtu)
                .filter(|mtu| *mtu > 0)
                .min()
                .unwrap_or_default(),
        }
    };
    by_cluster(reports).into_iter().map(status).collect()
}

pub(super) fn problems(reports: &BTreeMap<ObjectName, NodeReport>, problems: &mut Vec<Problem>) {
    for (cluster, link) in by_cluster(reports) {
        let paths_where = |is_bad: fn(&PathReport) -> bool| {
            let bad: Vec<_> = link
                .paths
                .iter()
                .filter(|(.., path)| is_bad(path))
                .collect();
            let from = nodes(&bad.iter().map(|(from, ..)| *from).collect())?;
            let to = nodes(&bad.iter().map(|(_, to, _)| *to).collect())?;
            Some((
                from,
                format!("{to} of cluster {cluster}"),
                bad.into_iter().map(|(.., path)| *path),
            ))
        };

        if let Some((from, to, _)) = paths_where(|path| !path.reachable) {
            let more = if link.unreachable > 0 {
                format!(", and {} more paths to it fail", link.unreachable)
            } else {
                String::new()
            };
            problems.push(Problem::new(
                &checks::PATHS,
                format!("{from} cannot reach {to}{more}"),
            ));
        }

        if let Some((from, to, paths)) = paths_where(|path| path.fault == Some(PathFault::Lossy)) {
            let loss = match paths.map(|path| path.loss_percent).max() {
                None | Some(0) => "have lost probes a moment ago".to_owned(),
                Some(percent) => format!("lose up to {percent} % of the probes"),
            };
            problems.push(Problem::new(
                &checks::PATH_QUALITY,
                format!("paths from {from} to {to} {loss}"),
            ));
        }

        if let Some((from, to, paths)) = paths_where(|path| path.fault == Some(PathFault::Slow)) {
            let millis = paths
                .map(|path| path.round_trip_micros / 1000)
                .max()
                .unwrap_or_default();
            problems.push(Problem::new(
                &checks::PATH_QUALITY,
                format!("round trips from {from} to {to} take up to {millis} ms"),
            ));
        }

        if let Some((from, to, paths)) = paths_where(|path| path.mtu > 0) {
            let mtu = paths.map(|path| path.mtu).min().unwrap_or_default();
            let advice = if encryption::of_link(reports, cluster).0 == "off" {
                format!(
                    "{} for all agents, or {mtu} with direct routing",
                    mtu.saturating_add(TUNNEL_BYTES)
                )
            } else {
                format!(
                    "{} for all agents",
                    mtu.saturating_add(TUNNEL_BYTES + WIREGUARD_BYTES)
                )
            };
            problems.push(Problem::new(&checks::MTU, format!(
                "packets from {from} to {to} do not fit into the path if they have more than {mtu} bytes; set --mtu {advice}"
            )));
        }
    }

    let at_fault = reports
        .iter()
        .filter(|(_, report)| report.has_own_path_fault)
        .map(|(node, _)| node);
    let text = |nodes| {
        format!(
            "nearly all paths of {nodes} are lossy or slow, also within the cluster; check load and interfaces there"
        )
    };
    if let Some(nodes) = nodes(&at_fault.collect()) {
        problems.push(Problem::new(&checks::PATH_QUALITY, text(nodes)));
    }
}
