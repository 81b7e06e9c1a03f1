//! Decides whether two clusters are connected, based on the sync state and the health probe results
//! that their nodes report.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::{EncryptedPaths, Forwarding, GetStatusResponse, NodeStatus, Path};
use landbridge_kvstore_schema::EncryptionMode;

/// One direction of a connection: how the cluster in `status` sees the `other` cluster.
#[derive(Clone, Copy)]
struct View<'a> {
    status: &'a GetStatusResponse,
    other: &'a GetStatusResponse,
}

/// The evidence that two clusters are connected, which `clusterctl connect` shows to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Proof {
    /// One sentence for each store that is read through a tunnel.
    pub(super) tunnels: Vec<String>,
    /// Says whether the traffic takes the transit cluster. `None` for a pair without one.
    pub(super) transit: Option<String>,
    /// The number of store records of each kind that each cluster has copied from the other
    /// cluster.
    pub(super) records: String,
    /// The number of network paths between the nodes of two clusters, counting each direction.
    pub(super) paths: usize,
    /// Whether the nodes have probed only some of these paths, because the mesh is large.
    pub(super) is_sample: bool,
    /// The range of round-trip times between the nodes of the two clusters, formatted for display.
    pub(super) round_trips: String,
    /// The kinds of WireGuard device that the nodes use. Empty if the traffic is not encrypted.
    pub(super) wireguard: Vec<String>,
    /// Nodes that were not checked, because their agents do not report.
    pub(super) missing_nodes: Vec<String>,
}

/// Checks that every node has received the store records of the other cluster, and reaches all
/// nodes of that cluster.
///
/// In a large cluster, some nodes are always down or just joining. Their agents do not report, and they are not
/// checked. But at least one agent of each cluster has to report.
///
/// # Errors
/// A message for each condition that is not met yet.
pub(super) fn verify(clusters: [&GetStatusResponse; 2]) -> Result<Proof, Vec<String>> {
    verify_views(clusters, &views(clusters))
}

/// Verifies a connection like [`verify`], but only from the first cluster's side. That is enough,
/// because a remote node can only answer health probes once it has the first cluster's store
/// records.
pub(super) fn verify_from_first(clusters: [&GetStatusResponse; 2]) -> Result<Proof, Vec<String>> {
    if reporting(clusters[1]).next().is_none() {
        return Err(vec![format!(
            "no node of cluster {} is ready",
            clusters[1].cluster
        )]);
    }
    verify_views(clusters, &views(clusters)[..1])
}

/// Verifies the connection between two clusters from one or both sides, as listed in `views`. On
/// failure, returns a message for each unmet condition.
fn verify_views(
    clusters: [&GetStatusResponse; 2],
    views: &[View<'_>],
) -> Result<Proof, Vec<String>> {
    let [mode, other_mode] = modes(clusters);
    if mode != other_mode {
        let [near, far] = clusters.map(|status| &status.cluster);
        return Err(vec![format!(
            "{OTHER_MODES}: it is {} in {near}, and {} in {far}",
            mode.name(),
            other_mode.name()
        )]);
    }

    let mut problems = Vec::new();
    let mut round_trips = Vec::new();
    let mut records = Vec::new();
    for view in views {
        match view.records() {
            Ok(summary) => records.push(summary),
            Err(problem) => problems.push(problem),
        }

        for node in reporting(view.status) {
            match view.round_trips(node) {
                Ok(micros) => round_trips.extend(micros),
                Err(problem) => problems.push(problem),
            }
        }
        if reporting(view.status).next().is_none() {
            problems.push(format!(
                "no agent of cluster {} reports",
                view.status.cluster
            ));
        }
    }

    // Missing links and WireGuard sessions are reported first, because no probe works without them.
    let is_synced = records.len() == views.len();
    let missing_paths: Vec<_> = views.iter().flat_map(View::missing_paths).collect();
    if is_synced && !missing_paths.is_empty() {
        return Err(missing_paths);
    }
    if let Err(sessions) = sessions(clusters, mode, mode == EncryptionMode::On)
        && is_synced
    {
        return Err(sessions);
    }
    if !problems.is_empty() {
        return Err(problems);
    }

    let missing_nodes = clusters
        .iter()
        .flat_map(|status| &status.nodes)
        .filter(|node| !node.reporting);
    let [near_nodes, far_nodes] = clusters.map(|status| reporting(status).count());
    Ok(Proof {
        records: records.join(", "),
        tunnels: tunnels(clusters),
        transit: describe_transit(clusters),
        paths: 2 * near_nodes * far_nodes,
        is_sample: clusters
            .into_iter()
            .flat_map(reporting)
            .any(|node| node.samples_peers),
        round_trips: format_round_trip_range(&round_trips),
        wireguard: wireguard_devices(clusters, mode),
        missing_nodes: missing_nodes.map(|node| node.name.clone()).collect(),
    })
}

/// Describes each direction in which a cluster cannot connect to the other's store.
fn tunnels([near, far]: [&GetStatusResponse; 2]) -> Vec<String> {
    let mut tunnels = Vec::new();
    for (reader, other) in [(near, &far.cluster), (far, &near.cluster)] {
        let peer = reader.peers.iter().find(|peer| peer.name == *other);
        let connection = match peer {
            Some(peer) if peer.is_tunneled_via_transit => "the transit cluster".to_owned(),
            Some(peer) if peer.is_tunneled => format!("a connection that {other} opens"),
            _ => continue,
        };
        tunnels.push(format!(
            "{} cannot reach the store of {other}, and reads it through {connection}",
            reader.cluster
        ));
    }
    tunnels
}

/// Returns the transit cluster of a pair.
pub(super) fn via(clusters: [&GetStatusResponse; 2]) -> Option<&str> {
    let [view, _] = views(clusters);
    Some(view.forwarding()?.via.as_str()).filter(|via| !via.is_empty())
}

/// Whether both clusters have a working path through their transit cluster.
pub(super) fn has_transit(clusters: [&GetStatusResponse; 2]) -> bool {
    views(clusters).into_iter().all(|view| {
        let mut paths = encrypted_paths(view.status, &view.other.cluster);
        paths.any(|paths| paths.forwarded.as_ref().is_some_and(|it| it.has_transit))
    })
}

fn describe_transit(clusters: [&GetStatusResponse; 2]) -> Option<String> {
    let via = via(clusters)?;
    let mut paths = encrypted_paths(clusters[0], &clusters[1].cluster);
    let is_in_use = paths.any(|paths| {
        let forwarded = paths.forwarded.as_ref();
        forwarded.is_some_and(|forwarded| forwarded.transit_nodes > 0)
    });

    Some(if is_in_use {
        format!("the traffic passes through {via}, which cannot read it")
    } else if has_transit(clusters) {
        format!("the traffic takes the direct path, and {via} if that fails")
    } else {
        format!("the traffic takes the direct path; there is no path through {via} at the moment")
    })
}

/// Returns what each reporting node of a cluster says about its encrypted paths to the cluster `other`.
pub(super) fn encrypted_paths<'a>(
    status: &'a GetStatusResponse,
    other: &'a str,
) -> impl Iterator<Item = &'a EncryptedPaths> {
    let paths = reporting(status).flat_map(|node| &node.encrypted_paths);
    paths.filter(move |paths| paths.cluster == other)
}

/// Formats the shortest and the longest of the given round-trip times in milliseconds.
fn format_round_trip_range(round_trips_micros: &[u32]) -> String {
    let millis = |micros: Option<&u32>| f64::from(*micros.unwrap_or(&0)) / 1_000.0;
    let shortest = millis(round_trips_micros.iter().min());
    let longest = millis(round_trips_micros.iter().max());
    format!("round-trip time {shortest:.2} to {longest:.2} ms")
}

/// Returns the distinct kinds of WireGuard device that encrypt the traffic between two clusters.
fn wireguard_devices(clusters: [&GetStatusResponse; 2], mode: EncryptionMode) -> Vec<String> {
    if mode != EncryptionMode::On {
        return Vec::new();
    }

    let devices: BTreeSet<_> = clusters
        .into_iter()
        .flat_map(reporting)
        .map(|node| node.wireguard.clone())
        .collect();
    devices.into_iter().collect()
}

/// Returns an error message for each node whose health probes to the other cluster go unanswered.
pub(super) fn silent_paths(clusters: [&GetStatusResponse; 2]) -> Vec<String> {
    let silent = views(clusters).into_iter().flat_map(|view| {
        reporting(view.status).filter_map(move |node| view.round_trips(node).err())
    });
    silent.filter(|text| text.contains(NO_RESPONSE)).collect()
}

/// Returns the encryption mode that each of the two clusters uses for traffic to the other cluster.
pub(super) fn modes(clusters: [&GetStatusResponse; 2]) -> [EncryptionMode; 2] {
    views(clusters).map(|view| {
        let peer = view
            .status
            .peers
            .iter()
            .find(|peer| peer.name == view.other.cluster);
        peer.and_then(|peer| EncryptionMode::from_name(&peer.encryption))
            .unwrap_or_default()
    })
}

/// Checks that every node uses the encryption `mode` for the other cluster. With `needs_sessions`,
/// every node must also have a WireGuard session with each reporting node of that cluster, or in a
/// large mesh with each node that it probes there.
pub(super) fn sessions(
    clusters: [&GetStatusResponse; 2],
    mode: EncryptionMode,
    needs_sessions: bool,
) -> Result<(), Vec<String>> {
    let mut problems = Vec::new();
    for view in views(clusters) {
        for node in reporting(view.status) {
            problems.extend(encryption_problem(view, node, mode, needs_sessions));
        }
    }

    if problems.is_empty() {
        Ok(())
    } else {
        Err(problems)
    }
}

/// Returns an error message if `node` does not use the encryption `mode` for the other cluster, or
/// if `needs_sessions` is set and the node lacks a WireGuard session with a node of that cluster.
fn encryption_problem(
    view: View<'_>,
    node: &NodeStatus,
    mode: EncryptionMode,
    needs_sessions: bool,
) -> Option<String> {
    let name = &node.name;
    let other = &view.other.cluster;
    let paths = node
        .encrypted_paths
        .iter()
        .find(|paths| paths.cluster == *other);
    if paths.map_or("off", |paths| &paths.mode) != mode.name() {
        return Some(format!(
            "node {name} {NOT_FOLLOWED} {} for cluster {other}",
            mode.name()
        ));
    }

    if !needs_sessions {
        return None;
    }
    let paths = paths?;
    if node.wireguard.is_empty() {
        return Some(format!("node {name} has no WireGuard device"));
    }

    let lacks_session = if node.samples_peers {
        paths.sessions == 0 || paths.unready > 0
    } else {
        (paths.sessions as usize) < reporting(view.other).count()
    };
    lacks_session.then(|| match &paths.missing[..] {
        [] => format!("node {name} does not know all nodes of cluster {other}"),
        missing => format!("node {name} {NO_HANDSHAKE} {}", missing.join(", ")),
    })
}

/// Returns the nodes whose last report still mentions the other cluster from an earlier connection.
pub(super) fn nodes_with_old_reports(clusters: [&GetStatusResponse; 2]) -> Vec<&str> {
    let mentions = |node: &&NodeStatus, other: &str| {
        let has_path = node.paths.iter().any(|path| path.cluster == other);
        has_path || node.synced_peers.iter().any(|peer| peer == other)
    };
    let nodes = views(clusters).into_iter().flat_map(|view| {
        reporting(view.status).filter(move |node| mentions(node, &view.other.cluster))
    });
    nodes.map(|node| node.name.as_str()).collect()
}

fn views([near, far]: [&GetStatusResponse; 2]) -> [View<'_>; 2] {
    [
        View {
            status: near,
            other: far,
        },
        View {
            status: far,
            other: near,
        },
    ]
}

/// Returns the nodes of a cluster whose agents are currently reporting their status.
fn reporting(status: &GetStatusResponse) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| node.reporting)
}

impl<'a> View<'a> {
    /// Returns the setting with which this cluster forwards its traffic to the other cluster.
    fn forwarding(&self) -> Option<&'a Forwarding> {
        let mut peers = self.status.peers.iter();
        let peer = peers.find(|peer| peer.name == self.other.cluster)?;
        peer.forwarding.as_ref()
    }

    /// Returns a message for each node that does not take the configured path to the other cluster yet.
    fn missing_paths(&self) -> Vec<String> {
        let other = &self.other.cluster;
        let via = self.forwarding().map(|settings| &settings.via);
        let remote_count = reporting(self.other).count();

        let mut missing = Vec::new();
        for node in reporting(self.status) {
            let name = &node.name;
            let mut paths = node.encrypted_paths.iter();
            let paths = paths.find(|paths| paths.cluster == *other);
            let forwarded = paths.and_then(|paths| paths.forwarded.as_ref());

            if forwarded.map(|forwarded| &forwarded.via) != via {
                missing.push(format!(
                    "node {name} has not applied the path to cluster {other} yet"
                ));
            } else if let Some(forwarded) = forwarded {
                let reached = forwarded.direct_nodes as usize + forwarded.transit_nodes as usize;
                if reached < remote_count {
                    missing.push(format!(
                        "node {name} {NO_LINKS} {} of the {remote_count} nodes of cluster {other}",
                        remote_count - reached
                    ));
                }
            }
        }
        missing
    }

    /// Summarizes how many nodes, identities, addresses and services this cluster has copied from
    /// the other cluster. Returns an error message if the copy is not in sync.
    fn records(&self) -> Result<String, String> {
        let cluster = &self.status.cluster;
        let other = &self.other.cluster;
        let Some(peer) = self.status.peers.iter().find(|peer| peer.name == *other) else {
            return Err(format!(
                "cluster {cluster} does not read the records of {other} yet"
            ));
        };

        if peer.state != "synced" {
            let reason = if peer.message.is_empty() {
                String::new()
            } else {
                format!(" ({})", peer.message)
            };
            return Err(format!(
                "peer {other} of cluster {cluster} is {}, not synced{reason}",
                peer.state
            ));
        }

        // Fail if this cluster has rejected every node of the peer, because a node that is not in
        // the store cannot be reached.
        if let (0, Some(refusal)) = (peer.nodes, peer.refusals.first()) {
            return Err(format!(
                "cluster {cluster} refuses the nodes of {other}: {refusal}"
            ));
        }

        Ok(format!(
            "{cluster} has {} nodes, {} identities, {} addresses and {} services of {other}",
            peer.nodes, peer.identities, peer.addresses, peer.services
        ))
    }

    /// Checks that a node reaches all nodes of the other cluster. Returns the round-trip times that
    /// the node has reported, in microseconds.
    fn round_trips(&self, node: &NodeStatus) -> Result<Vec<u32>, String> {
        let name = &node.name;
        let other = &self.other.cluster;
        if !node.synced_peers.contains(other) {
            return Err(format!(
                "node {name} does not have all records of cluster {other} yet"
            ));
        }

        let ProbeResults {
            mut round_trips,
            mut silent_nodes,
            mut unlisted_nodes,
            nodes_with_unverified_mtu,
        } = ProbeResults::collect(node, self.other);

        // In a large mesh, a node's report lists only some remote nodes, and merely counts how many
        // of the rest answer health probes. Fail if that count is below the number of unlisted
        // nodes.
        let omitted_paths = node
            .omitted_paths
            .iter()
            .find(|omitted| omitted.cluster == *other);
        match omitted_paths {
            // The node probes only some remote nodes, but at least one.
            _ if node.samples_peers => {
                let has_result = !round_trips.is_empty()
                    || !silent_nodes.is_empty()
                    || !nodes_with_unverified_mtu.is_empty();
                let has_other_reply = || {
                    let mut paths = node.paths.iter().filter(|path| path.cluster == *other);
                    paths.any(|path| path.reachable && path.round_trip_micros > 0)
                };
                if !has_result && !has_other_reply() {
                    return Err(format!("node {name} {NO_RESPONSE} cluster {other}"));
                }
            }
            None => silent_nodes.append(&mut unlisted_nodes),
            Some(omitted)
                if silent_nodes.is_empty() && unlisted_nodes.len() > omitted.replying as usize =>
            {
                let count = unlisted_nodes.len() - omitted.replying as usize;
                return Err(format!(
                    "node {name} {NO_RESPONSE} {count} nodes of cluster {other}"
                ));
            }
            Some(omitted) => round_trips.push(omitted.longest_round_trip_micros),
        }

        if !silent_nodes.is_empty() {
            let is_encrypted = node
                .encrypted_paths
                .iter()
                .any(|paths| paths.cluster == *other && paths.mode == "on");
            Err(format!(
                "node {name} {NO_RESPONSE} {}{}",
                silent_nodes.join(", "),
                if is_encrypted { IN_WIREGUARD } else { "" }
            ))
        } else if !nodes_with_unverified_mtu.is_empty() {
            Err(format!(
                "{LARGE_PACKETS} between node {name} and {}",
                nodes_with_unverified_mtu.join(", ")
            ))
        } else {
            Ok(round_trips)
        }
    }
}

/// The results of one node's health probes to the nodes of a remote cluster.
#[derive(Default)]
struct ProbeResults<'a> {
    /// The round-trip times to the fully reachable remote nodes, in microseconds.
    round_trips: Vec<u32>,
    /// The remote nodes that do not reply to health probes.
    silent_nodes: Vec<&'a str>,
    /// The remote nodes for which the probing node has reported no individual health probe result.
    unlisted_nodes: Vec<&'a str>,
    /// The remote nodes that reply to health probes, but that full-size packets have not reached.
    nodes_with_unverified_mtu: Vec<&'a str>,
}

impl<'a> ProbeResults<'a> {
    /// Groups the reporting nodes of the `remote` cluster by how well `node` can reach them.
    fn collect(node: &NodeStatus, remote: &'a GetStatusResponse) -> Self {
        let listed_paths: BTreeMap<&str, &Path> = node
            .paths
            .iter()
            .filter(|path| path.cluster == remote.cluster)
            .map(|path| (path.node.as_str(), path))
            .collect();

        let mut results = Self::default();
        for target in reporting(remote).map(|node| node.name.as_str()) {
            let Some(path) = listed_paths.get(target) else {
                results.unlisted_nodes.push(target);
                continue;
            };

            let has_replied = path.reachable && path.round_trip_micros > 0;
            if !has_replied {
                results.silent_nodes.push(target);
            } else if path.fault == "unproven" {
                results.nodes_with_unverified_mtu.push(target);
            } else {
                results.round_trips.push(path.round_trip_micros);
            }
        }
        results
    }
}

// `advice` searches error messages for these phrases to choose a troubleshooting hint.
const NO_RESPONSE: &str = "gets no response from";
const LARGE_PACKETS: &str = "full-size packets do not pass";
const IN_WIREGUARD: &str = " through WireGuard";
const NO_HANDSHAKE: &str = "gets no WireGuard handshake from";
const NO_LINKS: &str = "has no working path to";
const NOT_FOLLOWED: &str = "does not have the encryption";
const OTHER_MODES: &str = "the clusters disagree about encryption";

/// Joins the first few errors of [`verify`] into one message, and adds advice on what to do next.
pub(super) fn with_advice(missing: &[String]) -> String {
    format!("{}; {}", first_few(missing), advice(missing))
}

/// Joins the first few errors of [`verify`] into one message.
pub(super) fn first_few(missing: &[String]) -> String {
    const MAX_SHOWN_ERRORS: usize = 10;

    let mut parts: Vec<_> = missing.iter().take(MAX_SHOWN_ERRORS).cloned().collect();
    if missing.len() > MAX_SHOWN_ERRORS {
        parts.push(format!("{} more", missing.len() - MAX_SHOWN_ERRORS));
    }
    parts.join("; ")
}

fn advice(missing: &[String]) -> &'static str {
    let has = |phrase| missing.iter().any(|text| text.contains(phrase));
    if has(OTHER_MODES) {
        "choose one with --encryption"
    } else if has(NO_LINKS) {
        "allow UDP port 51873 to the border nodes, from the other cluster and from the nodes of their own cluster"
    } else if has(NO_HANDSHAKE) {
        "allow UDP to these addresses and ports, and the replies. A node behind NAT needs an ExternalIP, or a forwarded \
         port in its annotation landbridge.io/public-address"
    } else if has(IN_WIREGUARD) {
        "allow UDP port 51871 between the nodes of both clusters, and see `clusterctl status`"
    } else if has(NOT_FOLLOWED) {
        "check that its agent runs, and has the version of the apiserver"
    } else if has(NO_RESPONSE) {
        "allow the tunnel between all nodes of both clusters (UDP port 8472 by default, 6081 with Geneve), or the pod CIDRs with \
         direct routing; across NAT, only --encryption on works"
    } else if has(LARGE_PACKETS) {
        "set --mtu of all agents (chart value `MTU`) to the MTU of the network between the clusters"
    } else {
        "see `clusterctl status` and the logs of both apiservers"
    }
}

#[cfg(test)]
mod tests {
    use landbridge_api::admin::{OmittedPaths, PeerStatus};

    use super::*;

    fn path(cluster: &str, number: u32) -> Path {
        Path {
            cluster: cluster.to_owned(),
            node: format!("{cluster}{number}"),
            reachable: true,
            round_trip_micros: 100 * number,
            ..Path::default()
        }
    }

    fn status(name: &str, other: &str) -> GetStatusResponse {
        let node = |number: u32| NodeStatus {
            name: format!("{name}{number}"),
            reporting: true,
            paths: vec![path(other, 1), path(other, 2), path(name, 3)],
            synced_peers: vec![other.to_owned()],
            ..NodeStatus::default()
        };
        let peer = PeerStatus {
            name: other.to_owned(),
            state: "synced".to_owned(),
            ..PeerStatus::default()
        };
        GetStatusResponse {
            cluster: name.to_owned(),
            nodes: vec![node(1), node(2)],
            peers: vec![peer],
            ..GetStatusResponse::default()
        }
    }

    /// The errors after `change` to the status of cluster a.
    fn missing(change: impl FnOnce(&mut GetStatusResponse)) -> String {
        let (mut a, b) = (status("a", "b"), status("b", "a"));
        change(&mut a);
        verify([&a, &b]).unwrap_err().join("; ")
    }

    #[test]
    fn clusters_with_all_records_and_paths_are_connected() {
        let proof = verify([&status("a", "b"), &status("b", "a")]).unwrap();
        assert_eq!(
            (proof.paths, proof.round_trips.as_str()),
            (8, "round-trip time 0.10 to 0.20 ms")
        );
        assert_eq!(proof.missing_nodes, [""; 0]);
    }

    #[test]
    fn nodes_without_a_reporting_agent_are_left_out() {
        let (mut a, b) = (status("a", "b"), status("b", "a"));
        a.nodes[1].reporting = false;
        a.nodes[1].synced_peers.clear();
        let proof = verify([&a, &b]).unwrap();
        assert_eq!(
            (proof.paths, proof.missing_nodes),
            (4, vec!["a2".to_owned()])
        );
    }

    #[test]
    fn paths_that_a_large_report_leaves_out_are_counted() {
        let omit = |a: &mut GetStatusResponse, replying, silent| {
            a.nodes[0].paths.remove(1);
            a.nodes[0].omitted_paths.push(OmittedPaths {
                cluster: "b".to_owned(),
                replying,
                silent,
                longest_round_trip_micros: 200,
            });
        };
        let mut a = status("a", "b");
        omit(&mut a, 1, 0);
        assert_eq!(verify([&a, &status("b", "a")]).unwrap().paths, 8);
        assert_eq!(
            missing(|a| omit(a, 0, 1)),
            "node a1 gets no response from 1 nodes of cluster b"
        );
    }

    #[test]
    fn reports_of_an_earlier_connection_are_found() {
        let (mut a, mut b) = (status("a", "b"), status("b", "x"));
        let stale =
            |a: &GetStatusResponse, b: &GetStatusResponse| nodes_with_old_reports([a, b]).join(" ");
        assert_eq!(stale(&a, &b), "a1 a2");
        a.nodes[0].synced_peers.clear();
        a.nodes[1].reporting = false;
        assert_eq!(stale(&a, &b), "a1", "it still has paths");
        a.nodes[0].paths.clear();
        b.nodes[1].synced_peers.push("a".to_owned());
        assert_eq!(stale(&a, &b), "b2");
    }

    #[test]
    fn everything_that_is_missing_is_named() {
        assert_eq!(
            missing(|a| a.peers.clear()),
            "cluster a does not read the records of b yet"
        );
        assert_eq!(
            missing(|a| {
                a.peers[0].state = "connecting".to_owned();
                a.peers[0].message = "no route".to_owned();
            }),
            "peer b of cluster a is connecting, not synced (no route)"
        );
        assert_eq!(
            missing(|a| a.nodes.iter_mut().for_each(|node| node.reporting = false)),
            "no agent of cluster a reports"
        );
        assert_eq!(
            missing(|a| a.nodes[0].synced_peers.clear()),
            "node a1 does not have all records of cluster b yet"
        );
        let small_only = missing(|a| a.nodes[0].paths[1].fault = "unproven".to_owned());
        assert_eq!(
            small_only,
            "full-size packets do not pass between node a1 and b2"
        );
        assert!(advice(&[small_only]).contains("--mtu"));
        assert_eq!(
            missing(|a| a.nodes[0].paths[1].reachable = false),
            "node a1 gets no response from b2"
        );
        assert_eq!(
            missing(|a| a.nodes[0].paths[0].round_trip_micros = 0),
            "node a1 gets no response from b1"
        );
        assert_eq!(
            missing(|a| a.peers[0].refusals.push("node b1 is outside".to_owned())),
            "cluster a refuses the nodes of b: node b1 is outside"
        );
        assert_eq!(
            missing(|a| a.nodes.clear()),
            "no agent of cluster a reports"
        );
    }
}
