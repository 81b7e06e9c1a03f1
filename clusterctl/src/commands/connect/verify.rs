//! Decides from the measurements of all nodes whether two clusters are connected.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::{GetStatusResponse, NodeStatus, Path};
use landbridge_kvstore_schema::EncryptionMode;

/// One direction of a connection: how the cluster in `status` sees the `other` cluster.
#[derive(Clone, Copy)]
struct View<'a> {
    status: &'a GetStatusResponse,
    other: &'a GetStatusResponse,
}

/// The measurements that prove a connection, as text for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Proof {
    /// The number of store records of each kind that each cluster has copied from the other
    /// cluster.
    pub(super) records: String,
    /// The number of paths between nodes. Each direction is a path of its own.
    pub(super) paths: usize,
    /// The shortest and the longest round-trip time.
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

/// Like [`verify`], but uses only the measurements of the first cluster. A reply to a health probe
/// proves that the remote node has received the store records of the first cluster.
pub(super) fn verify_from_first(clusters: [&GetStatusResponse; 2]) -> Result<Proof, Vec<String>> {
    if reporting(clusters[1]).next().is_none() {
        return Err(vec![format!(
            "no node of cluster {} is ready",
            clusters[1].cluster
        )]);
    }
    verify_views(clusters, &views(clusters)[..1])
}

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

    let mut missing = Vec::new();
    let mut round_trips = Vec::new();
    let mut records = Vec::new();
    let missing_nodes = clusters
        .iter()
        .flat_map(|status| &status.nodes)
        .filter(|node| !node.reporting);
    for view in views {
        match view.records() {
            Ok(summary) => records.push(summary),
            Err(problem) => missing.push(problem),
        }
        for node in reporting(view.status) {
            match view.round_trips(node) {
                Ok(micros) => round_trips.extend(micros),
                Err(problem) => missing.push(problem),
            }
        }
        if reporting(view.status).next().is_none() {
            missing.push(format!(
                "no agent of cluster {} reports",
                view.status.cluster
            ));
        }
    }

    // Missing WireGuard sessions are reported first, because no path works without a session.
    let is_synced = records.len() == views.len();
    if let Err(sessions) = sessions(clusters, mode, mode == EncryptionMode::On)
        && is_synced
    {
        return Err(sessions);
    }
    if !missing.is_empty() {
        return Err(missing);
    }

    let devices: BTreeSet<_> = if mode == EncryptionMode::On {
        clusters
            .into_iter()
            .flat_map(reporting)
            .map(|node| node.wireguard.clone())
            .collect()
    } else {
        BTreeSet::new()
    };
    let [near_nodes, far_nodes] = clusters.map(|status| reporting(status).count());
    let shortest = round_trips.iter().min();
    let longest = round_trips.iter().max();
    let millis = |micros: Option<&u32>| f64::from(*micros.unwrap_or(&0)) / 1_000.0;
    Ok(Proof {
        records: records.join(", "),
        paths: 2 * near_nodes * far_nodes,
        round_trips: format!(
            "round-trip time {:.2} to {:.2} ms",
            millis(shortest),
            millis(longest)
        ),
        wireguard: devices.into_iter().collect(),
        missing_nodes: missing_nodes.map(|node| node.name.clone()).collect(),
    })
}

/// Returns the errors of [`verify`] for paths without a response.
pub(super) fn silent_paths(clusters: [&GetStatusResponse; 2]) -> Vec<String> {
    let silent = views(clusters).into_iter().flat_map(|view| {
        reporting(view.status).filter_map(move |node| view.round_trips(node).err())
    });
    silent.filter(|text| text.contains(NO_RESPONSE)).collect()
}

/// Returns the mode of encryption that each cluster has for the other.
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
/// every node must also have a WireGuard session with each reporting node of that cluster.
pub(super) fn sessions(
    clusters: [&GetStatusResponse; 2],
    mode: EncryptionMode,
    needs_sessions: bool,
) -> Result<(), Vec<String>> {
    let check = |view: View<'_>, node: &NodeStatus| {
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
        let lacks_session = (paths.sessions as usize) < reporting(view.other).count();
        lacks_session.then(|| match &paths.missing[..] {
            [] => format!("node {name} does not know all nodes of cluster {other}"),
            missing => format!("node {name} {NO_HANDSHAKE} {}", missing.join(", ")),
        })
    };

    let missing = views(clusters)
        .into_iter()
        .flat_map(|view| reporting(view.status).filter_map(move |node| check(view, node)));
    let missing: Vec<_> = missing.collect();
    if missing.is_empty() {
        Ok(())
    } else {
        Err(missing)
    }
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

/// Returns the nodes with an agent that reports.
fn reporting(status: &GetStatusResponse) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| node.reporting)
}

impl View<'_> {
    /// Counts the records of the other cluster in this cluster's store.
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

        // A node is unreachable for other nodes if the store record that describes it is missing.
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

        let listed_paths: BTreeMap<&str, &Path> = node
            .paths
            .iter()
            .filter(|path| path.cluster == *other)
            .map(|path| (path.node.as_str(), path))
            .collect();
        let mut round_trips = Vec::new();
        let mut silent_nodes = Vec::new();
        let mut unlisted_nodes = Vec::new();
        let mut unproven_nodes = Vec::new();
        for target in reporting(self.other).map(|node| node.name.as_str()) {
            match listed_paths.get(target) {
                Some(path)
                    if path.reachable && path.round_trip_micros > 0 && path.fault == "unproven" =>
                {
                    unproven_nodes.push(target);
                }
                Some(path) if path.reachable && path.round_trip_micros > 0 => {
                    round_trips.push(path.round_trip_micros);
                }
                Some(_) => silent_nodes.push(target),
                None => unlisted_nodes.push(target),
            }
        }

        // A large node report lists only some of the paths to other nodes, and counts the remaining
        // paths.
        match node
            .omitted_paths
            .iter()
            .find(|omitted| omitted.cluster == *other)
        {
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
        } else if !unproven_nodes.is_empty() {
            Err(format!(
                "{LARGE_PACKETS} between node {name} and {}",
                unproven_nodes.join(", ")
            ))
        } else {
            Ok(round_trips)
        }
    }
}

// `advice` recognizes the kind of an error by these phrases.
const NO_RESPONSE: &str = "gets no response from";
const LARGE_PACKETS: &str = "full-size packets do not pass";
const IN_WIREGUARD: &str = " through WireGuard";
const NO_HANDSHAKE: &str = "gets no WireGuard handshake from";
const NOT_FOLLOWED: &str = "does not have the encryption";
const OTHER_MODES: &str = "the clusters disagree about encryption";

/// Joins the first few errors of [`verify`] into one message, and adds advice on what to do next.
pub(super) fn with_advice(missing: &[String]) -> String {
    const MAX_SHOWN_ERRORS: usize = 10;
    let mut parts: Vec<_> = missing.iter().take(MAX_SHOWN_ERRORS).cloned().collect();
    if missing.len() > MAX_SHOWN_ERRORS {
        parts.push(format!("{} more", missing.len() - MAX_SHOWN_ERRORS));
    }
    parts.push(advice(missing).to_owned());
    parts.join("; ")
}

fn advice(missing: &[String]) -> &'static str {
    let has = |phrase| missing.iter().any(|text| text.contains(phrase));
    if has(OTHER_MODES) {
        "choose one with --encryption"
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
        "set --mtu of all agents (chart value `MTU`) to the size that the network between the clusters carries"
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
