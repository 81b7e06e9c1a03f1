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
/// The number of bytes of the MTU that agents reserve for WireGuard's overhead.
const WIREGUARD_BYTES: u32 = 80;

/// The probed network path from a node of this cluster to another node.
struct Path<'a> {
    source: &'a ObjectName,
    destination: &'a ObjectName,
    report: &'a PathReport,
}

/// The node-to-node paths to one cluster that have the same fault. The nodes at both ends are
/// formatted for a problem message.
struct FaultyPaths<'a> {
    from: String,
    to: String,
    reports: Vec<&'a PathReport>,
}

/// The probed node-to-node paths from this cluster to one destination cluster.
#[derive(Default)]
struct Link<'a> {
    paths: Vec<Path<'a>>,
    /// The number of working node-to-node paths whose details were omitted to keep node reports
    /// small.
    omitted_working: u32,
    /// The number of unreachable node-to-node paths whose details were omitted to keep node reports
    /// small.
    omitted_unreachable: u32,
}

impl<'a> Link<'a> {
    /// Returns the paths to `cluster` whose probe results match `is_faulty`, if there are any.
    fn faulty_paths(
        &self,
        cluster: &ClusterName,
        is_faulty: fn(&PathReport) -> bool,
    ) -> Option<FaultyPaths<'a>> {
        let paths: Vec<_> = self
            .paths
            .iter()
            .filter(|path| is_faulty(path.report))
            .collect();
        let sources = nodes(&paths.iter().map(|path| path.source).collect())?;
        let destinations = nodes(&paths.iter().map(|path| path.destination).collect())?;
        Some(FaultyPaths {
            from: sources,
            to: format!("{destinations} of cluster {cluster}"),
            reports: paths.iter().map(|path| path.report).collect(),
        })
    }
}

/// Groups the health probe results of all local nodes by destination cluster. A node report lists a
/// limited number of paths and gives only totals for the rest, so these totals are added up
/// separately.
fn by_cluster(reports: &BTreeMap<ObjectName, NodeReport>) -> BTreeMap<&ClusterName, Link<'_>> {
    let mut links: BTreeMap<_, Link<'_>> = BTreeMap::new();
    for (source, report) in reports {
        for (cluster, paths) in &report.paths {
            let link = links.entry(cluster).or_default();
            link.paths
                .extend(paths.iter().map(|(destination, report)| Path {
                    source,
                    destination,
                    report,
                }));

            let omitted = report
                .omitted_paths
                .get(cluster)
                .copied()
                .unwrap_or_default();
            // For the paths that do not fit into its report, a node only counts how many have no
            // probe replies. These may be broken, or may just lead to new nodes. Broken paths are
            // listed first, so if every listed path works, none of the omitted paths is broken.
            let unreachable = if paths.values().all(|path| path.reachable) {
                0
            } else {
                omitted.silent
            };
            link.omitted_unreachable = link.omitted_unreachable.saturating_add(unreachable);
            link.omitted_working = link
                .omitted_working
                .saturating_add(omitted.replying)
                .saturating_add(omitted.silent - unreachable);
        }
    }
    links
}

/// Summarizes the probed paths to each cluster: the number of paths with each fault, the highest
/// packet loss, the median round-trip time and the smallest reported MTU.
pub(super) fn links(reports: &BTreeMap<ObjectName, NodeReport>) -> Vec<LinkStatus> {
    let status = |(cluster, link): (&ClusterName, Link<'_>)| {
        let paths = || link.paths.iter().map(|path| path.report);
        let count_fault = |fault| count(paths().filter(|path| path.fault == Some(fault)).count());
        let mut round_trips: Vec<u32> = paths()
            .filter(|path| path.is_replying())
            .map(|path| path.round_trip_micros)
            .collect();
        round_trips.sort_unstable();
        let (encryption, wireguard) = encryption::of_link(reports, cluster);

        LinkStatus {
            forwarding: None,
            encryption: encryption.to_owned(),
            wireguard,
            cluster: cluster.to_string(),
            paths: count(link.paths.len())
                .saturating_add(link.omitted_working)
                .saturating_add(link.omitted_unreachable),
            unreachable: count(paths().filter(|path| !path.reachable).count())
                .saturating_add(link.omitted_unreachable),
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

/// Reports the node-to-node paths that are unreachable, lossy or slow, or whose MTU is too small.
pub(super) fn problems(reports: &BTreeMap<ObjectName, NodeReport>, problems: &mut Vec<Problem>) {
    for (cluster, link) in by_cluster(reports) {
        problems.extend(reachability_problem(cluster, &link));
        problems.extend(loss_problem(cluster, &link));
        problems.extend(latency_problem(cluster, &link));
        problems.extend(mtu_problem(cluster, &link, reports));
    }

    let faulty_nodes = reports
        .iter()
        .filter(|(_, report)| report.has_own_path_fault)
        .map(|(node, _)| node);
    if let Some(nodes) = nodes(&faulty_nodes.collect()) {
        let text = format!(
            "nearly all paths of {nodes} are lossy or slow, also within the cluster; check load and interfaces there"
        );
        problems.push(Problem::new(&checks::PATH_QUALITY, text));
    }
}

fn reachability_problem(cluster: &ClusterName, link: &Link<'_>) -> Option<Problem> {
    let FaultyPaths { from, to, .. } = link.faulty_paths(cluster, |path| !path.reachable)?;
    let more = if link.omitted_unreachable > 0 {
        format!(", and {} more paths to it fail", link.omitted_unreachable)
    } else {
        String::new()
    };
    let text = format!("{from} cannot reach {to}{more}");
    Some(Problem::new(&checks::PATHS, text))
}

fn loss_problem(cluster: &ClusterName, link: &Link<'_>) -> Option<Problem> {
    let FaultyPaths { from, to, reports } =
        link.faulty_paths(cluster, |path| path.fault == Some(PathFault::Lossy))?;
    let loss = match reports.iter().map(|path| path.loss_percent).max() {
        None | Some(0) => "have recently lost probes".to_owned(),
        Some(percent) => format!("lose up to {percent} % of the probes"),
    };
    let text = format!("paths from {from} to {to} {loss}");
    Some(Problem::new(&checks::PATH_QUALITY, text))
}

fn latency_problem(cluster: &ClusterName, link: &Link<'_>) -> Option<Problem> {
    let FaultyPaths { from, to, reports } =
        link.faulty_paths(cluster, |path| path.fault == Some(PathFault::Slow))?;
    let millis = reports
        .iter()
        .map(|path| path.round_trip_micros / 1000)
        .max()
        .unwrap_or_default();
    let text = format!("round trips from {from} to {to} take up to {millis} ms");
    Some(Problem::new(&checks::PATH_QUALITY, text))
}

/// Reports the paths to `cluster` that drop large packets. Suggests an `--mtu` value, which is the
/// largest packet size that fits plus the overhead of the tunnel and of encryption.
fn mtu_problem(
    cluster: &ClusterName,
    link: &Link<'_>,
    node_reports: &BTreeMap<ObjectName, NodeReport>,
) -> Option<Problem> {
    let FaultyPaths { from, to, reports } = link.faulty_paths(cluster, |path| path.mtu > 0)?;
    let mtu = reports
        .iter()
        .map(|path| path.mtu)
        .min()
        .unwrap_or_default();

    let (encryption_state, _) = encryption::of_link(node_reports, cluster);
    let advice = if encryption_state == "off" {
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
    let text = format!(
        "packets from {from} to {to} exceed the path MTU if they have more than {mtu} bytes; set --mtu {advice}"
    );
    Some(Problem::new(&checks::MTU, text))
}
