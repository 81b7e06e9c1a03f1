//! Reports whether drains have taken effect: which nodes and clusters have yet to apply a drain,
//! and how many connections to the drained backends are still open.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use landbridge_api::admin::{DrainEffect, DrainStatus, ServiceUser};
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{
    ClientView, ClusterName, DrainNote, DrainedPart, Drains, NamespacedName, NodeReport,
};

use super::snapshot::StatusSnapshot;
use crate::admin::traffic::{confirmations, needed_by_cilium};

/// How long nodes have to confirm that they have applied a drain, counted from when the drain
/// became complete. After that, the status reports a problem.
const CONFIRMATION_MILLIS: i64 = 10_000;

/// Reports on how far clients have stopped using the backends that this cluster has drained, either
/// locally or in one peer. There is one report for each cluster with affected clients.
pub(super) struct ClientViews<'a> {
    snapshot: &'a StatusSnapshot,
    cluster: &'a ClusterName,
    drains: &'a Drains,
    views: Vec<(&'a ClusterName, Option<Arc<ClientView>>)>,
}

impl<'a> ClientViews<'a> {
    /// Collects the progress reports for the `drains` of `cluster`.
    ///
    /// `only_here` means that this cluster has drained a peer for its own clients only, so only the
    /// local nodes have to confirm. Otherwise, every peer has to confirm as well.
    pub(super) fn new(
        snapshot: &'a StatusSnapshot,
        cluster: &'a ClusterName,
        drains: &'a Drains,
        only_here: bool,
    ) -> Self {
        let local_view = confirmations(
            cluster,
            drains.generation,
            snapshot.nodes.keys(),
            &snapshot.reports,
            |applied| {
                if only_here {
                    applied.own_generation
                } else {
                    applied.generation
                }
            },
        );

        let mut views = vec![(&snapshot.cluster, Some(Arc::new(local_view)))];
        if !only_here {
            let peers = snapshot.peers.iter();
            views.extend(peers.map(|(name, peer)| (name, peer.state.clients.clone())));
        }

        Self {
            snapshot,
            cluster,
            drains,
            views,
        }
    }

    pub(super) fn effect(&self, part: &DrainedPart) -> DrainEffect {
        let DrainNote {
            complete_in, close, ..
        } = self.drains.notes.get(part).cloned().unwrap_or_default();
        let mut effect = DrainEffect {
            closed_millis: close.map_or(0, |ramp| ramp.end),
            ..DrainEffect::default()
        };

        if complete_in > 0 {
            for (name, view) in &self.views {
                self.add_client_cluster(name, view.as_deref(), part, complete_in, &mut effect);
            }
            effect.confirmed = effect.waiting_for.is_empty() && effect.last_resort.is_empty();
        }
        self.count_connections(part, complete_in, &mut effect);
        effect
    }

    /// Adds to `effect` the reasons why clients in cluster `name` may still use the drained
    /// backends: the cluster or some of its nodes have not applied the drain, or a service has no
    /// other backends.
    ///
    /// `view` is the cluster's progress report. `complete_in` is the generation (version) of the
    /// drain record in which the drain became complete.
    fn add_client_cluster(
        &self,
        name: &ClusterName,
        view: Option<&ClientView>,
        part: &DrainedPart,
        complete_in: i64,
        effect: &mut DrainEffect,
    ) {
        let peer = self.snapshot.peers.get(name);
        if peer.is_some_and(|peer| peer.record.is_cilium) {
            self.add_cilium(name, part, effect);
            return;
        }

        let Some(view) = view.filter(|view| view.generation >= complete_in) else {
            let is_down = peer.is_some_and(|peer| peer.state.outage.is_some());
            let state = if is_down {
                " (its store does not respond)"
            } else {
                ""
            };
            effect.waiting_for.push(format!("cluster {name}{state}"));
            return;
        };

        for (node, applied_generation) in &view.behind {
            // List the nodes that have not applied the completed drain yet. This includes nodes
            // that have reported no version of the drain record, because `None` is less than any
            // `Some`.
            if *applied_generation < Some(complete_in) {
                let state = if applied_generation.is_none() {
                    " (its agent does not report)"
                } else {
                    ""
                };
                effect
                    .waiting_for
                    .push(format!("node {name}/{node}{state}"));
            }
        }

        let services = view
            .last_resort
            .get(part)
            .into_iter()
            .flatten()
            .take(ClientView::MAX_NODES);
        effect
            .last_resort
            .extend(services.map(|service| ServiceUser {
                service: service.to_string(),
                cluster: name.to_string(),
            }));
    }

    /// Adds to `effect` the services for which a Cilium peer still needs the drained backends.
    /// Cilium does not report on drains, so these services are derived from the peer's service
    /// records.
    fn add_cilium(&self, peer: &ClusterName, part: &DrainedPart, effect: &mut DrainEffect) {
        let StatusSnapshot {
            services,
            backends,
            traffic,
            ..
        } = self.snapshot;
        let node = if let DrainedPart::Node(node) = part {
            Some(node)
        } else {
            None
        };
        let needed =
            needed_by_cilium(services, backends, traffic, self.cluster, part, peer).into_iter();
        let kept = needed
            .filter(|service| !self.drains.removes(service, node, i64::MAX))
            .take(ClientView::MAX_NODES);
        effect.last_resort.extend(kept.map(|service| ServiceUser {
            service: service.to_string(),
            cluster: peer.to_string(),
        }));
        effect.cilium_clusters.push(peer.to_string());
    }

    /// Counts the open connections to the drained backends per service, and stores the result in
    /// `effect`. For backends in a peer cluster, only connections from local clients are counted.
    fn count_connections(&self, part: &DrainedPart, complete_in: i64, effect: &mut DrainEffect) {
        let StatusSnapshot {
            nodes,
            reports,
            services,
            ..
        } = self.snapshot;
        let is_node_drain = matches!(part, DrainedPart::Node(_));

        let mut open_connections: HashMap<String, u64> = HashMap::new();
        for node in nodes.keys() {
            if matches!(part, DrainedPart::Node(drained_node) if drained_node != node) {
                continue;
            }

            let counts = reports
                .get(node)
                .and_then(|report| self.reported_connections(report, complete_in));
            let Some(counts) = counts else {
                effect.uncounted_nodes.push(node.to_string());
                continue;
            };

            for (name, count) in counts {
                // A node drain affects all services. Other drains only affect global services.
                let is_global = services.get(name).is_some_and(|service| service.global);
                if part.contains(name, Some(node)) && (is_global || is_node_drain) {
                    *open_connections.entry(name.to_string()).or_default() += count;
                }
            }
        }
        effect.open = open_connections;
    }

    /// Returns a node's open connections to the drained cluster's backends, per service. Returns
    /// `None` for a local drain if the node has not counted its connections since the drain became
    /// complete.
    fn reported_connections<'r>(
        &self,
        report: &'r NodeReport,
        complete_in: i64,
    ) -> Option<Vec<(&'r NamespacedName, &'r u64)>> {
        if *self.cluster == self.snapshot.cluster {
            let connections = report.drained_connections.as_ref()?;
            let is_current = connections.generation >= complete_in;
            return is_current.then(|| connections.by_service.iter().collect());
        }

        let counts = report
            .services
            .iter()
            .filter_map(|(name, service)| Some((name, service.open.get(self.cluster)?)));
        Some(counts.collect())
    }
}

/// A drained cluster, node or service that clients still use, because they have no other backends.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LastResortUse {
    drain_target: String,
    service: String,
    client_cluster: String,
}

/// Reports a problem for each drain that has not taken effect, either because nodes have not
/// confirmed the drain in time, or because clients have no other backends.
pub(super) fn problems(
    snapshot: &StatusSnapshot,
    drains: &[DrainStatus],
    problems: &mut Vec<Problem>,
) {
    let describe = |cluster: &str, part: &DrainedPart| match part {
        DrainedPart::Cluster => format!("cluster {cluster}"),
        DrainedPart::Node(node) => format!("node {cluster}/{node}"),
        DrainedPart::Service(service) => format!("service {service} in cluster {cluster}"),
    };

    // Collect the services for which local nodes still use drained backends because there are no
    // others. This covers drains started by any cluster.
    let mut last_resort_uses = BTreeSet::new();
    for (cluster, applied) in snapshot.reports.values().flat_map(|report| &report.drains) {
        for (part, services) in &applied.last_resort {
            last_resort_uses.extend(services.iter().map(|service| LastResortUse {
                drain_target: describe(cluster.as_str(), part),
                service: service.to_string(),
                client_cluster: snapshot.cluster.to_string(),
            }));
        }
    }

    // For drains that this cluster has started, check whether peer clusters still use the drained
    // backends, and whether any node is late in applying the drain.
    for drain in drains {
        let Some(effect) = &drain.effect else {
            continue;
        };
        let Some((part, note)) = note_of(snapshot, drain) else {
            continue;
        };

        let name = describe(&drain.cluster, part);
        last_resort_uses.extend(effect.last_resort.iter().map(|user| LastResortUse {
            drain_target: name.clone(),
            service: user.service.clone(),
            client_cluster: user.cluster.clone(),
        }));

        // Versions of the drain record are derived from the Unix time in milliseconds, so
        // `complete_in` also tells when the drain became complete.
        let deadline_millis = note.complete_in.saturating_add(CONFIRMATION_MILLIS);
        let is_overdue = snapshot.now_seconds * 1000 > deadline_millis;
        if !effect.waiting_for.is_empty() && is_overdue {
            let text = format!(
                "{name} is drained, but may still get new connections from {}",
                effect.waiting_for.join(", ")
            );
            problems.push(Problem::new(&checks::DRAINS, text));
        }
    }

    for LastResortUse {
        drain_target,
        service,
        client_cluster,
    } in last_resort_uses
    {
        let text = format!(
            "{drain_target} is drained, but clients in cluster {client_cluster} still use it for {service}, which has no other backends"
        );
        problems.push(Problem::new(&checks::DRAINS, text));
    }
}

fn note_of<'a>(
    snapshot: &'a StatusSnapshot,
    drain: &DrainStatus,
) -> Option<(&'a DrainedPart, &'a DrainNote)> {
    let records = if drain.only_here {
        &snapshot.traffic.clients.peers
    } else {
        &snapshot.traffic.drains
    };
    let part = match (drain.node.parse(), drain.service.parse()) {
        (Ok(node), _) => DrainedPart::Node(node),
        (_, Ok(service)) => DrainedPart::Service(service),
        _ => DrainedPart::Cluster,
    };
    records
        .get(&drain.cluster.parse().ok()?)?
        .notes
        .get_key_value(&part)
}
