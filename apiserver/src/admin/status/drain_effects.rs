//! The effect of drains, as the nodes of all client clusters report it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use landbridge_api::admin::{DrainEffect, DrainStatus, ServiceUser};
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{
    ClientView, ClusterName, DrainNote, DrainedPart, Drains, NamespacedName,
};

use super::snapshot::StatusSnapshot;
use crate::admin::traffic::{confirmations, needed_by_cilium};

/// A finished drain is reported as a problem if the nodes have not confirmed it within this time.
const CONFIRMATION_MILLIS: i64 = 10_000;

/// What each cluster with clients reports about the drains that this cluster has started for one
/// target cluster.
pub(super) struct ClientViews<'a> {
    snapshot: &'a StatusSnapshot,
    cluster: &'a ClusterName,
    drains: &'a Drains,
    views: Vec<(&'a ClusterName, Option<Arc<ClientView>>)>,
}

impl<'a> ClientViews<'a> {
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

    /// Adds what keeps the client cluster `name` from confirming the drain generation `complete_in`.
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

    /// Adds the connections at the drained backends. For a peer, these are the connections of this cluster's clients.
    fn count_connections(&self, part: &DrainedPart, complete_in: i64, effect: &mut DrainEffect) {
        let StatusSnapshot {
            cluster: local_cluster,
            nodes,
            reports,
            services,
            ..
        } = self.snapshot;
        let nodes = nodes
            .keys()
            .filter(|node| !matches!(part, DrainedPart::Node(drained) if drained != *node));
        let mut open: HashMap<String, u64> = HashMap::new();
        for node in nodes {
            let counted: Option<Vec<(&NamespacedName, &u64)>> =
                reports.get(node).and_then(|report| {
                    if self.cluster == local_cluster {
                        let counted = report
                            .drained_connections
                            .as_ref()
                            .filter(|counted| counted.generation >= complete_in)?;
                        return Some(counted.by_service.iter().collect());
                    }
                    Some(
                        report
                            .services
                            .iter()
                            .filter_map(|(name, service)| {
                                Some((name, service.open.get(self.cluster)?))
                            })
                            .collect(),
                    )
                });
            let Some(counted) = counted else {
                effect.uncounted_nodes.push(node.to_string());
                continue;
            };

            let is_global = |name| services.get(name).is_some_and(|service| service.global);
            for (name, count) in counted {
                if part.contains(name, Some(node))
                    && (is_global(name) || matches!(part, DrainedPart::Node(_)))
                {
                    *open.entry(name.to_string()).or_default() += count;
                }
            }
        }
        effect.open = open;
    }
}

/// Reports a problem for each drain that has not taken effect.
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

    let mut parts_in_use = BTreeSet::new();
    for (cluster, applied) in snapshot.reports.values().flat_map(|report| &report.drains) {
        for (part, services) in &applied.last_resort {
            parts_in_use.extend(services.iter().map(|service| {
                (
                    describe(cluster.as_str(), part),
                    service.to_string(),
                    snapshot.cluster.to_string(),
                )
            }));
        }
    }

    for (drain, effect) in drains
        .iter()
        .filter_map(|drain| Some((drain, drain.effect.as_ref()?)))
    {
        let Some((part, note)) = note_of(snapshot, drain) else {
            continue;
        };
        let name = describe(&drain.cluster, part);
        parts_in_use.extend(
            effect
                .last_resort
                .iter()
                .map(|user| (name.clone(), user.service.clone(), user.cluster.clone())),
        );
        if !effect.waiting_for.is_empty()
            && snapshot.now_seconds * 1000 > note.complete_in.saturating_add(CONFIRMATION_MILLIS)
        {
            let text = format!(
                "{name} is drained, but may still get new connections from {}",
                effect.waiting_for.join(", ")
            );
            problems.push(Problem::new(&checks::DRAINS, text));
        }
    }

    let texts = parts_in_use.into_iter().map(|(part, service, clients)| {
        format!("{part} is drained, but clients in cluster {clients} still use it for {service}, which has no other backends")
    });
    problems.extend(texts.map(|text| Problem::new(&checks::DRAINS, text)));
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
