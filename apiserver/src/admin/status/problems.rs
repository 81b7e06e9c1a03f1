//! Derives the problems of a cluster from its status, one sentence each.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::DrainStatus;
use landbridge_checks::{self as checks, Problem, Version};
use landbridge_kvstore_schema::{ClusterName, MapUsage, NodeReport, ObjectName, Validity};

use super::snapshot::{PeerSnapshot, StatusSnapshot};
use super::{
    crashes, drain_effects, edge, encryption, forwarding, gateways, links, service_health,
};

/// How long before its expiry the CA certificate is reported. The CA is valid for ten years, so
/// the usual threshold of a third of the validity would warn too early.
const CA_WARNING_SECONDS: i64 = 180 * 24 * 3600;

/// Returns the problems of the cluster, then of its nodes and their traffic, then of its peers.
pub(super) fn problems(snapshot: &StatusSnapshot, drains: &[DrainStatus]) -> Vec<Problem> {
    let mut problems = Vec::new();
    control_plane_problems(snapshot, &mut problems);
    certificate_problems(snapshot, &mut problems);
    problems.extend_from_slice(&snapshot.other_problems);

    if snapshot.nodes.is_empty() {
        problems.push(Problem::new(
            &checks::NO_NODE,
            "the cluster has no node; add a Node to its manifests",
        ));
    }
    drill_problems(snapshot, &mut problems);
    node_problems(snapshot, &mut problems);
    problems.extend(network_plugin_problem(snapshot));
    agent_report_problems(snapshot, &mut problems);
    version_problems(snapshot, &mut problems);
    crashes::problems(snapshot, &mut problems);
    gateways::problems(snapshot, &mut problems);
    forwarding::problems(snapshot, &mut problems);
    encryption::problems(snapshot, &mut problems);
    edge::problems(&snapshot.reports, &mut problems);
    links::problems(&snapshot.reports, &mut problems);
    service_health::problems(&snapshot.reports, &mut problems);
    drain_effects::problems(snapshot, drains, &mut problems);

    for (name, peer) in &snapshot.peers {
        peer_problems(snapshot, name, peer, &mut problems);
    }
    problems.extend(copy_room_problem(snapshot));
    problems
}

/// Reports the peers whose needed pods and services are not all copied, because the store has no room.
fn copy_room_problem(snapshot: &StatusSnapshot) -> Option<Problem> {
    let peers = snapshot.peers.iter();
    let mut lacking_peers = peers.filter(|(_, peer)| peer.state.refused_growth.is_some());
    let (first, _) = lacking_peers.next()?;

    let clusters = match lacking_peers.count() {
        0 => format!("cluster {first}"),
        count => format!("cluster {first} and {count} more"),
    };
    let text = format!(
        "the store has no room for all pods and services that are needed from {clusters}, so allow rules may miss \
         pods there, and deny rules may block more of them; raise --store-size of the apiservers, or name \
         namespaces and clusters in the policies that select pods of other clusters"
    );
    Some(Problem::new(&checks::STORE_SPACE, text))
}

/// Reports a problem if the store or an apiserver replica does not respond, or if no replica holds
/// the lock for publishing the cluster's objects.
fn control_plane_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    if let Err(error) = &snapshot.revision {
        problems.push(Problem::new(
            &checks::STORE,
            format!("the local store does not respond: {error}"),
        ));
    }

    let replicas = &snapshot.replicas;
    if !snapshot.is_publisher && !replicas.iter().any(|replica| replica.publisher) {
        problems.push(Problem::new(
            &checks::PUBLISHER,
            "the cluster publishes no changes, because no apiserver has the publisher lock",
        ));
    }
    for replica in replicas.iter().filter(|replica| !replica.ready) {
        let name = if replica.name.is_empty() {
            "that was added"
        } else {
            &replica.name
        };
        problems.push(Problem::new(
            &checks::REPLICAS,
            format!("the apiserver {name} does not respond; check that it runs"),
        ));
    }
}

/// Reports the apiserver's certificates that have expired or will expire soon.
fn certificate_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    for (name, validity) in &snapshot.certificates {
        let now = snapshot.now_seconds;
        let Some(when) = expiry(*validity, now) else {
            continue;
        };
        if let Some(user) = name.strip_prefix("user ") {
            problems.push(Problem::new(&checks::APISERVER_CERTIFICATES, format!(
                "the certificate of {user} {when}; issue a new one with landbridge-apiserver certificate --user {user}, or revoke \
                 pki/manual/{user}.crt if it is not needed"
            )));
        } else if name != "ca" {
            problems.push(Problem::new(&checks::APISERVER_CERTIFICATES, format!(
                "the {name} certificate of the apiserver {when}, because it could not be renewed; see the log"
            )));
        } else if validity.until - now < CA_WARNING_SECONDS {
            problems.push(Problem::new(
                &checks::CA,
                format!(
                    "the cluster's CA certificate {when}; replace it with clusterctl replace-ca {}",
                    snapshot.cluster
                ),
            ));
        }
    }
}

fn drill_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    let faults: BTreeSet<_> = snapshot
        .reports
        .values()
        .flat_map(|report| &report.datapath.faults)
        .collect();
    let describe =
        |id| format!("a drill is running: nodes drop or delay packets on purpose (fault {id})");
    let texts = faults.into_iter().map(describe);
    problems.extend(texts.map(|text| Problem::new(&checks::DRILL, text)));
}

/// Reports the problems of each node: a missing agent, an expiring certificate, a stopped proxy,
/// policies in audit mode, full BPF maps, and peers that are not synced.
fn node_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    for node in snapshot.nodes.keys() {
        let Some(report) = snapshot.reports.get(node) else {
            problems.push(Problem::new(
                &checks::AGENTS,
                format!("node {node}: its agent does not report; check that it runs and can reach the store"),
            ));
            continue;
        };

        if let Some(when) = report
            .credentials
            .certificate
            .and_then(|validity| expiry(validity, snapshot.now_seconds))
        {
            problems.push(Problem::new(&checks::AGENT_CERTIFICATES, format!(
                "node {node}: the agent's certificate for the store {when}, because it could not be renewed; see the \
                 agent's log"
            )));
        }

        if report.proxy == landbridge_kvstore_schema::ProxyState::Stopped {
            problems.push(Problem::new(&checks::PROXY, format!(
                "node {node}: the proxy is not running, so traffic with mTLS, DNS policies or L7 policies is dropped, and services \
                 are balanced per connection; see the logs of landbridge-proxy and of the agent"
            )));
        }

        if report.audit.policy_audit_mode || report.audit.host_policy_audit_mode {
            let (policies, flag) = if report.audit.policy_audit_mode {
                ("policies", "policy")
            } else {
                ("host policies", "host-policy")
            };
            problems.push(Problem::new(&checks::AUDIT_MODE, format!(
                "node {node}: {policies} are in audit mode (--{flag}-audit-mode), {} violations were reported \
                 but not dropped; `clusterctl observe --verdict AUDIT` shows them",
                report.audit.audited
            )));
        }

        map_problems(node, report, problems);
        sync_problems(snapshot, node, report, problems);
    }
}

/// Reports the nodes that cannot start pods although their agents run. A missing agent is a
/// sufficient explanation, and is reported elsewhere.
fn network_plugin_problem(snapshot: &StatusSnapshot) -> Option<Problem> {
    let nodes: Vec<_> = snapshot
        .nodes_without_plugin
        .iter()
        .filter(|node| snapshot.reports.contains_key(*node))
        .collect();
    if nodes.is_empty() {
        return None;
    }

    let text = format!(
        "{}: Kubernetes reports NotReady, because the container runtime has not found the CNI \
         plugin or its configuration; if that lasts for more than a minute, check the chart values \
         cni.binPath and cni.confPath",
        describe_nodes(&nodes)
    );
    Some(Problem::new(&checks::NETWORK_PLUGIN, text))
}

/// Reports the BPF maps of a node that are nearly full or have overflowed.
fn map_problems(node: &ObjectName, report: &NodeReport, problems: &mut Vec<Problem>) {
    for MapUsage {
        name,
        entries,
        size,
        evicts,
    } in report
        .datapath
        .maps
        .iter()
        .filter(|map| map.is_nearly_full())
    {
        let effect = if *evicts {
            "evicts entries in use"
        } else {
            "rejects new entries"
        };
        problems.push(Problem::new(&checks::MAPS, format!(
            "node {node}: BPF map {name} has {entries} of {size} entries, and {effect} when it is full; \
             raise --map-size {name}=… of its agent"
        )));
    }

    for (map, entries) in &report.datapath.unwritten {
        problems.push(Problem::new(&checks::MAPS, format!(
            "node {node}: {entries} entries did not fit into BPF map {map} since its agent started; \
             raise --map-size {map}=… of the agent"
        )));
    }
}

/// Reports each peer cluster whose records the apiserver has copied, but the node's agent has not
/// yet applied.
fn sync_problems(
    snapshot: &StatusSnapshot,
    node: &ObjectName,
    report: &NodeReport,
    problems: &mut Vec<Problem>,
) {
    let is_missing = |name: &ClusterName, peer: &PeerSnapshot| {
        peer.state.is_synced() && !report.is_summary && !report.datapath.synced.contains(name)
    };
    for (cluster, _) in snapshot
        .peers
        .iter()
        .filter(|(name, peer)| is_missing(name, peer))
    {
        problems.push(Problem::new(
            &checks::NODE_SYNC,
            format!("node {node} does not have all records of cluster {cluster} yet"),
        ));
    }
}

/// Adds the problems that agents report, and reports agents that run on unknown nodes.
fn agent_report_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    let summaries = snapshot
        .reports
        .iter()
        .filter(|(_, report)| report.is_summary);
    let nodes_without_details: Vec<_> = summaries.map(|(node, _)| node).collect();
    if !nodes_without_details.is_empty() {
        let text = format!(
            "{}: paths, sessions and counters are unknown, because the agent does not respond at port 4244",
            describe_nodes(&nodes_without_details)
        );
        problems.push(Problem::new(&checks::AGENTS, text));
    }

    // Report each problem once for all nodes that have it, because one bad object often makes every
    // agent report the same problem.
    let mut nodes_by_problem: BTreeMap<&Problem, Vec<&ObjectName>> = BTreeMap::new();
    for (node, report) in &snapshot.reports {
        for problem in &report.problems {
            nodes_by_problem.entry(problem).or_default().push(node);
        }
    }

    for (Problem { code, text }, nodes) in nodes_by_problem {
        problems.push(Problem {
            code: code.clone(),
            text: format!("{}: {text}", describe_nodes(&nodes)),
        });
    }

    for node in snapshot
        .reports
        .keys()
        .filter(|node| !snapshot.nodes.contains_key(*node))
    {
        problems.push(Problem::new(
            &checks::UNKNOWN_NODE,
            format!("an agent reports for node {node}, which the cluster does not have"),
        ));
    }
}

/// Reports the agents and the peers whose version is too far from that of this apiserver.
fn version_problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    let own_version = Version::current();

    let mut nodes_by_version: BTreeMap<Version, Vec<&ObjectName>> = BTreeMap::new();
    for (node, report) in &snapshot.reports {
        if let Some(version) = own_version.find_skew(&report.version) {
            nodes_by_version.entry(version).or_default().push(node);
        }
    }
    for (version, nodes) in nodes_by_version {
        let text = format!(
            "{}: the agent has version {version}, which is more than one minor version from the \
             apiserver's {own_version}; upgrade the older of the two",
            describe_nodes(&nodes)
        );
        problems.push(Problem::new(&checks::AGENT_VERSIONS, text));
    }

    for (name, peer) in &snapshot.peers {
        if let Some(version) = own_version.find_skew(&peer.state.version) {
            let older_cluster = if version < own_version {
                name
            } else {
                &snapshot.cluster
            };
            let text = format!(
                "cluster {name} has version {version}, which is more than one minor version from \
                 this cluster's {own_version}; upgrade cluster {older_cluster}"
            );
            problems.push(Problem::new(&checks::PEER_VERSION, text));
        }
    }
}

/// Names the nodes that have the same problem, of which there is at least one.
fn describe_nodes(nodes: &[&ObjectName]) -> String {
    match nodes {
        [node] => format!("node {node}"),
        nodes => format!("{} nodes, such as {}", nodes.len(), nodes[0]),
    }
}

/// Describes why a peer's records are not synced, with advice if the cause is known.
fn unsynced_peer_problem(
    snapshot: &StatusSnapshot,
    name: &ClusterName,
    peer: &PeerSnapshot,
) -> Problem {
    let state = peer.state.name();
    let message = peer.state.message(snapshot.now);
    let outage = peer.state.outage.as_ref();

    let is_denied_by_cilium = peer.record.is_cilium && message.contains("permission denied");
    let hint = if is_denied_by_cilium {
        "; after an upgrade of Cilium's chart, run clusterctl connect again"
    } else if outage.is_some_and(|outage| outage.is_untrusted) {
        "; if that cluster was rebuilt, run clusterctl connect again"
    } else if outage.is_some() {
        "; after 15 s, clients prefer the backends of other clusters"
    } else {
        ""
    };
    Problem::new(
        &checks::PEER_SYNC,
        format!("cluster {name} is {state}: {message}{hint}"),
    )
}

/// Reports all problems with one peer: its connection, its records and its client certificate.
fn peer_problems(
    snapshot: &StatusSnapshot,
    name: &ClusterName,
    peer: &PeerSnapshot,
    problems: &mut Vec<Problem>,
) {
    if !peer.state.is_synced() {
        problems.push(unsynced_peer_problem(snapshot, name, peer));
    }

    let given_urls = &peer.record.given_urls;
    let knows_current_url = given_urls
        .iter()
        .any(|url| snapshot.store_urls.contains(url));
    if !given_urls.is_empty() && !knows_current_url {
        problems.push(Problem::new(&checks::PEER_ADDRESSES, format!(
            "cluster {name} receives no updates, because it only has the outdated store URLs {}; run clusterctl connect again",
            given_urls.join(", ")
        )));
    }

    if let Some(until) = peer.record.unconfirmed_until {
        let seconds_left = until.saturating_sub(snapshot.now_seconds).max(0);
        problems.push(Problem::new(&checks::PEER_CONFIRMED, format!(
            "cluster {name} is not confirmed and will be removed in {seconds_left} s; run clusterctl connect again"
        )));
    }

    peer_record_problems(name, peer, problems);
    peer_certificate_problems(snapshot, name, peer, problems);
}

/// Reports the records in a peer's store that this cluster has rejected or cannot copy.
fn peer_record_problems(name: &ClusterName, peer: &PeerSnapshot, problems: &mut Vec<Problem>) {
    let refused: u64 = peer.state.counts.refused.values().sum();
    if refused > 0 {
        let example = peer
            .state
            .counts
            .refusals
            .first()
            .map(|refusal| format!(", such as {refusal}"));
        let example = example.unwrap_or_default();
        problems.push(Problem::new(
            &checks::PEER_RECORDS,
            format!("cluster {name}: refused {refused} of its records{example}"),
        ));
    }

    if let Some(refusal) = &peer.state.refused_drains {
        problems.push(Problem::new(
            &checks::PEER_DRAINS,
            format!("cluster {name}: cannot apply its drains: {refusal}"),
        ));
    }
    if peer.state.shares_too_much {
        problems.push(Problem::new(&checks::PEER_DRAINS, format!(
            "cluster {name}: cannot sync its drains, addresses and certificates, because its store has too many keys below \
             landbridge/shared/; delete those of other programs"
        )));
    }
}

/// Reports a missing or expiring client certificate for a peer's store.
fn peer_certificate_problems(
    snapshot: &StatusSnapshot,
    name: &ClusterName,
    peer: &PeerSnapshot,
    problems: &mut Vec<Problem>,
) {
    match peer.certificate {
        None => {
            problems.push(Problem::new(
                &checks::PEER_CERTIFICATE,
                format!(
                    "cluster {name}: there is no client certificate for its store; connect it again"
                ),
            ));
        }
        Some(validity) => {
            if let Some(when) = expiry(validity, snapshot.now_seconds) {
                problems.push(Problem::new(
                    &checks::PEER_CERTIFICATE,
                    format!("cluster {name}: the client certificate for its store {when}; connect it again"),
                ));
            }
        }
    }
}

/// Describes when a certificate expires, if less than a third of its validity is left.
fn expiry(validity: Validity, now: i64) -> Option<String> {
    const HOUR: i64 = 3600;
    const TWO_DAYS: i64 = 48 * HOUR;

    let seconds_left = validity.until - now;
    validity.is_overdue(now).then(|| match seconds_left {
        ..=0 => "has expired".to_owned(),
        1..TWO_DAYS => format!("expires in {} hours", seconds_left / HOUR),
        _ => format!("expires in {} days", seconds_left / (24 * HOUR)),
    })
}
