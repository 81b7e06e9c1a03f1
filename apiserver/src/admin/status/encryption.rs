//! What the reports of nodes say about WireGuard.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::EncryptedPaths;
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{ClusterName, EncryptionMode, NodeReport, ObjectName};
use landbridge_objects::addresses::comma_separated;

use super::snapshot::StatusSnapshot;
use super::summary::nodes;

/// How long a new node may take to establish its WireGuard sessions.
const HANDSHAKE_SECONDS: u32 = 5;
/// Maximum number of remote nodes listed in a problem.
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
        });
    paths.collect()
}

/// Returns whether the nodes encrypt their traffic with a cluster, and with which kinds of devices.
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
    let (on, off): (Vec<_>, Vec<_>) = reports
        .values()
        .filter(|report| report.paths.contains_key(cluster))
        .partition(is_on);

    let kinds: BTreeSet<_> = on
        .iter()
        .filter_map(|report| report.encryption.device)
        .collect();
    let state = match (on.len(), off.len()) {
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
    let mut nodes_by_problem: BTreeMap<Problem, BTreeSet<&ObjectName>> = BTreeMap::new();
    let mut missing: BTreeMap<&ClusterName, (BTreeSet<&ObjectName>, BTreeSet<&String>)> =
        BTreeMap::new();
    for (node, NodeReport { encryption, .. }) in &snapshot.reports {
        let waits_for = (!encryption.key_waits_for.is_empty()).then(|| {
            let text = format!(
                "the next WireGuard key waits for {}: check the agents there, and that their cluster reads this one",
                encryption.key_waits_for.join(", ")
            );
            Problem::new(&checks::ENCRYPTION, text)
        });
        for problem in encryption.problems.iter().cloned().chain(waits_for) {
            nodes_by_problem.entry(problem).or_default().insert(node);
        }

        for (cluster, paths) in &encryption.clusters {
            if encryption.device.is_some()
                && !paths.missing.is_empty()
                && paths.oldest_handshake_seconds >= HANDSHAKE_SECONDS
            {
                let (from, to) = missing.entry(cluster).or_default();
                from.insert(node);
                to.extend(&paths.missing);
            }
        }
    }

    for (Problem { code, text }, reporters) in nodes_by_problem {
        if let Some(reporters) = nodes(&reporters) {
            let text = format!("{reporters}: {text}");
            problems.push(Problem { code, text });
        }
    }

    let sessions = missing.into_iter().filter_map(|(cluster, (from, to))| {
        Some(format!(
            "{}: no WireGuard session with cluster {cluster}: {}",
            nodes(&from)?,
            comma_separated(to.iter().take(MAX_LISTED_NODES))
        ))
    });
    let switches = snapshot.peers.iter().filter(|(_, peer)| peer.record.encryption == EncryptionMode::Prepared).map(|(peer, _)| {
        format!(
            "the traffic with cluster {peer} is not encrypted, because a switch is not complete; finish it with clusterctl connect {} \
             {peer} --encryption on, or off",
            snapshot.cluster
        )
    });
    let texts = sessions.chain(switches);
    problems.extend(texts.map(|text| Problem::new(&checks::ENCRYPTION, text)));
}
