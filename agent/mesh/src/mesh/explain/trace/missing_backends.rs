//! Explains why a service has no backend.

use landbridge_kvstore_schema::{
    ANY_CLUSTER, ClusterName, LocalService, NamespacedName, Ramp, RecordSelection, Topic,
};

use super::destination::global_advice;
use crate::{Mesh, Problem};

impl Mesh {
    /// Returns why a service has no backend, in `cluster` or anywhere, followed by advice on how to
    /// fix it. `has_others` says whether the service uses backends in other clusters.
    pub(super) fn why_no_backends(
        &self,
        name: Option<&NamespacedName>,
        cluster: Option<&ClusterName>,
        has_others: bool,
    ) -> (String, String) {
        let named_service = name.and_then(|name| Some((name, self.records.services.get(name)?)));
        let Some((name, service)) = named_service else {
            return (
                "has no backend".to_owned(),
                "look at the pods of the service".to_owned(),
            );
        };

        let port_mismatch = self.problems_of_maps().find(|problem| {
            matches!(problem, Problem::OtherPorts { service, cluster: other, .. }
                if service == name && cluster.is_none_or(|cluster| cluster == other))
        });
        if let Some(problem) = port_mismatch {
            return ("has no matching backend".to_owned(), problem.to_string());
        }

        let not_copied = self.why_not_copied(name, service, cluster);
        if let Some(cluster) = cluster {
            return not_copied
                .unwrap_or_else(|| self.why_none_in_cluster(name, cluster, has_others));
        }

        let local = &self.local.cluster;
        if let Some(cluster) = self.traffic.removed_in(name) {
            return (
                format!(
                    "has no healthy backend: those in cluster {cluster} were drained with --force"
                ),
                format!(
                    "clusterctl status {local} lists what is drained, with the command to undo it"
                ),
            );
        }
        not_copied.unwrap_or_else(|| self.why_none_healthy(name, service))
    }

    /// Returns an explanation and advice if the store cannot copy the backends of a service from
    /// `cluster`, or from any peer if that is `None`.
    fn why_not_copied(
        &self,
        name: &NamespacedName,
        service: &LocalService,
        cluster: Option<&ClusterName>,
    ) -> Option<(String, String)> {
        if !service.uses_peers(name) {
            return None;
        }

        let services = Topic::ServicesIn(name.namespace.as_str().into());
        let records =
            RecordSelection::of(cluster.map_or(ANY_CLUSTER, ClusterName::as_str), services);

        self.records.peers.keys().find_map(|peer| {
            let obstacle = self.obstacle_to_records(peer, &records)?;
            let text = format!(
                "has no known backend, because the services of cluster {peer} were not copied"
            );
            Some((text, obstacle.advice(&self.local.cluster, peer)))
        })
    }

    /// Explains that no cluster offers a healthy backend for a service. Returns the description and
    /// advice, which is to make the service global if another cluster has backends.
    fn why_none_healthy(&self, name: &NamespacedName, service: &LocalService) -> (String, String) {
        let local = &self.local.cluster;
        let text = format!("has no healthy backend: {}", local_backends(service, local));
        let peer_with_backends = self.records.peers.iter().find(|(_, peer)| {
            peer.records
                .service(name)
                .is_some_and(|service| service.backend_count() > 0)
        });
        let advice = match peer_with_backends {
            Some((other, _)) if !service.global => {
                format!(
                    "{}, to use the backends of cluster {other}",
                    global_advice(name, local)
                )
            }
            _ => format!("check the pods that Service {name} selects, and their readiness"),
        };

        let peers_text = if service.global && !self.records.peers.is_empty() {
            let clusters: Vec<_> = self.records.peers.keys().map(ToString::to_string).collect();
            format!(
                ", and {} {} none",
                clusters.join(", "),
                if clusters.len() == 1 {
                    "shares"
                } else {
                    "share"
                }
            )
        } else {
            String::new()
        };
        (format!("{text}{peers_text}"), advice)
    }

    /// Returns why a service uses no backend in the remote `cluster`, followed by advice on how to
    /// fix it. `has_others` says whether the service uses backends in other clusters.
    fn why_none_in_cluster(
        &self,
        name: &NamespacedName,
        cluster: &ClusterName,
        has_others: bool,
    ) -> (String, String) {
        let remote_service = self
            .records
            .peers
            .get(cluster)
            .and_then(|peer| peer.records.service(name));
        let elsewhere = if has_others {
            "; clients use other clusters"
        } else {
            ""
        };

        match remote_service {
            None => (
                format!(
                    "has no backend of cluster {cluster}, which shares no service with this name{elsewhere}"
                ),
                format!(
                    "create Service {name} in cluster {cluster}, or {}; neither it nor its namespace may be private there",
                    global_advice(name, cluster)
                ),
            ),
            Some(remote_service) if remote_service.backend_count() == 0 => (
                format!("has no backend of cluster {cluster}: none is ready there{elsewhere}"),
                format!("check the pods that Service {name} selects in cluster {cluster}"),
            ),
            Some(_) if self.traffic.share(name, cluster, None) < Ramp::ALL => (
                format!("does not use the backends of cluster {cluster}: it is drained{elsewhere}"),
                format!(
                    "clusterctl status {cluster} lists what is drained, with the command to undo it"
                ),
            ),
            Some(_) => (
                format!("does not use the backends of cluster {cluster} now{elsewhere}"),
                format!(
                    "clusterctl status {cluster} shows if its nodes are reachable; also check the affinity and weights of Service {name}"
                ),
            ),
        }
    }
}

fn local_backends(service: &LocalService, cluster: &ClusterName) -> String {
    let all = service.all_backends().count();
    let ready = service
        .all_backends()
        .filter(|(_, backend)| backend.ready)
        .count();
    match (all, ready) {
        (0, _) => format!("it selects no pod of cluster {cluster}"),
        (1, 0) => format!("its only pod in cluster {cluster} is not ready"),
        (all, 0) => format!("none of its {all} pods in cluster {cluster} is ready"),
        (_, ready) => format!("{ready} pods of cluster {cluster} are ready, but none at this port"),
    }
}
