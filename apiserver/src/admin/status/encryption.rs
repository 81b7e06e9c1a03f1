//! Derives the WireGuard status and encryption problems from the reports of the node agents.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::EncryptedPaths;
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{ClusterName, EncryptionMode, NodeReport, ObjectName};
use landbridge_objects::addresses::comma_separated;

use super::forwarding;
use super::snapshot::StatusSnapshot;
use super::summary::nodes;

/// How long a new node may take to establish its WireGuard sessions.
const HANDSHAKE_SECONDS: u32 = 5;
/// The maximum number of remote nodes that a status message about missing WireGuard sessions names.
const MAX_LISTED_NODES: usize = 3;

pub(super) fn paths(report: &NodeReport) -> Vec<EncryptedPaths> {
    let paths = report
        .encryption
        .clusters
        .iter()
        .map(|(cluster, paths)| EncryptedPaths {
            cluster: cluster.to_string(),
            mode: paths.mode.name().to_owned(),
            nodes: paths.nodes,
            sessions: paths.sessions,
            unready: paths.unready,
            missing: paths.missing.clone(),
            oldest_handshake_seconds: paths.oldest_handshake_seconds,
            forwarded: paths.forwarded.as_ref().map(forwarding::paths),
        });
    paths.collect()
}

/// Returns whether the local nodes encrypt their traffic to `cluster` ("on", "off", "partly" or "unknown"),
/// and the kinds of WireGuard devices that the encrypting nodes use.
pub(super) fn of_link(
    reports: &BTreeMap<ObjectName, NodeReport>,
    cluster: &ClusterName,
) -> (&'static str, Vec<String>) {
    let is_on = |report: &&NodeReport| {
        report
            .encryption
            .clusters
            .get(cluster)
            .is_some_and(|paths| paths.mode == EncryptionMode::On)
    };
    let (encrypting_nodes, plaintext_nodes): (Vec<_>, Vec<_>) = reports
        .values()
        .filter(|report| !report.is_summary && report.paths.contains_key(cluster))
        .partition(is_on);

    let kinds: BTreeSet<_> = encrypting_nodes
        .iter()
        .filter_map(|report| report.encryption.device)
        .collect();
    let state = match (encrypting_nodes.len(), plaintext_nodes.len()) {
        (0, 0) => "unknown",
        (0, _) => "off",
        (_, 0) => "on",
        _ => "partly",
    };
    (
        state,
        kinds
            .into_iter()
            .map(|kind| kind.name().to_owned())
            .collect(),
    )
}

pub(super) fn problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    agent_problems(snapshot, problems);
    session_problems(snapshot, problems);
    incomplete_switch_problems(snapshot, problems);
    missing_tunnel_problems(snapshot, problems);
}

/// Reports the agents' encryption problems and blocked key rotations, grouping identical problems.
fn agent_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    let mut nodes_by_problem: BTreeMap<Problem, BTreeSet<&ObjectName>> = BTreeMap::new();
    for (node, NodeReport { encryption, .. }) in &snapshot.reports {
        for problem in encryption.problems.iter().cloned() {
            nodes_by_problem.entry(problem).or_default().insert(node);
        }

        if !encryption.key_waits_for.is_empty() {
            let text = format!(
                "the next WireGuard key waits for {}: check the agents there, and that their cluster can read this cluster's store",
                encryption.key_waits_for.join(", ")
            );
            let problem = Problem::new(&checks::ENCRYPTION, text);
            nodes_by_problem.entry(problem).or_default().insert(node);
        }
    }

    for (Problem { code, text }, reporters) in nodes_by_problem {
        if let Some(reporters) = nodes(&reporters) {
            let text = format!("{reporters}: {text}");
            problems.push(Problem { code, text });
        }
    }
}

/// The local nodes and the nodes of one cluster that have failed to establish WireGuard sessions
/// with each other.
#[derive(Default)]
struct MissingSessions<'a> {
    local_nodes: BTreeSet<&'a ObjectName>,
    remote_nodes: BTreeSet<&'a String>,
}

/// Reports one problem for each cluster with which WireGuard sessions were not established in time.
fn session_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    let mut sessions_by_cluster: BTreeMap<&ClusterName, MissingSessions<'_>> = BTreeMap::new();
    for (node, NodeReport { encryption, .. }) in &snapshot.reports {
        for (cluster, paths) in &encryption.clusters {
            let is_overdue = paths.oldest_handshake_seconds >= HANDSHAKE_SECONDS;
            if encryption.device.is_some() && !paths.missing.is_empty() && is_overdue {
                let sessions = sessions_by_cluster.entry(cluster).or_default();
                sessions.local_nodes.insert(node);
                sessions.remote_nodes.extend(&paths.missing);
            }
        }
    }

    for (cluster, sessions) in sessions_by_cluster {
        if let Some(local_nodes) = nodes(&sessions.local_nodes) {
            let remote_nodes = comma_separated(sessions.remote_nodes.iter().take(MAX_LISTED_NODES));
            let text = format!(
                "{local_nodes}: no WireGuard session with cluster {cluster}: {remote_nodes}"
            );
            problems.push(Problem::new(&checks::ENCRYPTION, text));
        }
    }
}

/// Reports the peers for which turning encryption on or off was started but not completed.
fn incomplete_switch_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    for (name, peer) in &snapshot.peers {
        if peer.record.encryption == EncryptionMode::Prepared {
            let text = format!(
                "the traffic with cluster {name} is not encrypted, because a switch is not complete; finish it with clusterctl connect {} \
                 {name} --encryption on, or off",
                snapshot.cluster
            );
            problems.push(Problem::new(&checks::ENCRYPTION, text));
        }
    }
}

/// Reports the peers whose aliases cannot work, because nodes have changed to direct routing since
/// the peer was connected without encryption.
fn missing_tunnel_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    let reports = snapshot.reports.iter();
    let direct_nodes: BTreeSet<_> = reports
        .filter(|(_, report)| report.network.tunnel_port.is_none())
        .map(|(node, _)| node)
        .collect();
    let Some(direct_nodes) = nodes(&direct_nodes) else {
        return;
    };

    for (name, peer) in &snapshot.peers {
        if peer.record.translation.needs_tunnel() && peer.record.encryption == EncryptionMode::Off {
            let text = format!(
                "{direct_nodes}: direct routing cannot carry the traffic with cluster {name}, whose addresses are translated \
                 in a tunnel; run clusterctl connect {} {name} --encryption on, or set routingMode=tunnel",
                snapshot.cluster
            );
            problems.push(Problem::new(&checks::ENCRYPTION, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_report_with_details_can_show_a_link_as_unencrypted() {
        let peer = ClusterName::new("b").unwrap();

        for (is_summary, expected) in [(true, "unknown"), (false, "off")] {
            let report = NodeReport {
                is_summary,
                paths: BTreeMap::from([(peer.clone(), BTreeMap::new())]),
                ..NodeReport::default()
            };
            let reports = BTreeMap::from([(ObjectName::new("a1").unwrap(), report)]);

            let (state, _) = of_link(&reports, &peer);
            assert_eq!(state, expected);
        }
    }
}
