//! The table of `clusterctl services`. Each row combines a service's state in all clusters.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::{DrainStatus, ServiceStatus};
use landbridge_output::{Listing, Tone, escaped};
use serde::Serialize;

use super::health::Health;
use super::shares;
use crate::client::traffic::by_service;
use crate::terminal::cells::{list, names};
use crate::terminal::reading::Answers;

/// A service with its state in all clusters.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshService {
    namespace: String,
    name: String,
    pub(super) global: bool,
    /// The clusters that share their backends with other clusters.
    exported_by: BTreeSet<String>,
    /// The clusters whose clients use backends in other clusters.
    imported_by: BTreeSet<String>,
    pub(super) backends: BTreeMap<String, Backends>,
    /// The fraction of the service's traffic that `clusterctl services weight` has assigned to each
    /// cluster, in thousandths. Empty if no weights are set.
    weights: BTreeMap<String, u32>,
    /// The number of new connections within the last minute, keyed by the cluster of their backend.
    connections: BTreeMap<String, u64>,
    health: Health,
    /// The service's failover orders, each of which lists backend clusters from most to least
    /// preferred. Clients in different clusters may use different orders.
    orders: BTreeSet<Vec<String>>,
    cluster_addresses: BTreeSet<String>,
    external_addresses: BTreeSet<String>,
    node_ports: BTreeSet<u32>,
    /// The service's single points of failure: any cluster or node that runs all of its healthy
    /// backends.
    pub(super) depends_on: Vec<String>,
}

/// The backends of a service in one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Backends {
    healthy: u32,
    /// How many of the healthy backends run on drained nodes.
    on_drained_nodes: u32,
    /// The number of backends, healthy or not. `None` if their cluster did not respond.
    total: Option<u32>,
    /// The fraction of their usual new connections that these backends receive, in thousandths.
    /// Draining the backends lowers it from 1000.
    share: u32,
    /// The node that runs all healthy backends. Empty if they run on several nodes.
    only_node: String,
}

/// The value of `Backends::share` for backends that are not drained and receive all of their usual
/// new connections.
const FULL_SHARE: u32 = 1000;

/// Merges the service status of all clusters, keyed by namespace and name.
pub(super) fn mesh_services(answers: &Answers) -> BTreeMap<(String, String), MeshService> {
    let mut services: BTreeMap<(String, String), MeshService> = BTreeMap::new();
    for cluster in &answers.clusters {
        for service in &cluster.services {
            let key = (service.namespace.clone(), service.name.clone());
            let combined = services.entry(key).or_insert_with(|| MeshService {
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                ..MeshService::default()
            });
            combined.add(&cluster.cluster, service);
        }
    }

    // Apply drains and weights in a second loop, once the backends of all clusters are known.
    for cluster in &answers.clusters {
        for drain in &cluster.drains {
            for service in services.values_mut() {
                service.apply(drain);
            }
        }
        for weights in &cluster.weights {
            let Some((namespace, name)) = weights.service.split_once('/') else {
                continue;
            };
            if let Some(service) = services.get_mut(&(namespace.to_owned(), name.to_owned())) {
                service.weights = weights
                    .shares
                    .iter()
                    .map(|(name, share)| (name.clone(), *share))
                    .collect();
            }
        }
    }

    for service in services.values_mut() {
        service.depends_on = service.dependencies();
    }
    services
}

/// Returns the names of global services that have no healthy backend anywhere.
pub(crate) fn services_without_backends(answers: &Answers) -> impl Iterator<Item = String> {
    let services = mesh_services(answers).into_values();
    let unhealthy = services.filter(|service| service.global && service.healthy() == 0);
    unhealthy.map(|service| escaped(&format!("{}/{}", service.namespace, service.name)))
}

impl MeshService {
    /// Merges in the status that `cluster` reports for this service.
    fn add(&mut self, cluster: &str, service: &ServiceStatus) {
        self.global |= service.global;
        if service.shared {
            self.exported_by.insert(cluster.to_owned());
        }

        for (backend_cluster, healthy) in &service.backends {
            let on_drained_nodes = service
                .on_drained_nodes
                .get(backend_cluster)
                .copied()
                .unwrap_or_default();
            if backend_cluster == cluster {
                // The cluster is reporting on its own backends. Take the total number of backends
                // from this report, because other clusters do not know about the unhealthy ones.
                let total = Some(service.own_backends.max(*healthy));
                let only_node = service.only_node.clone();
                let backends = Backends {
                    healthy: *healthy,
                    on_drained_nodes,
                    total,
                    share: FULL_SHARE,
                    only_node,
                };
                self.backends.insert(backend_cluster.clone(), backends);
                continue;
            }

            // The cluster that sent this status uses backends in another cluster. List the sender
            // as an importer of the service, and the backends' cluster as an exporter.
            self.exported_by.insert(backend_cluster.clone());
            self.imported_by.insert(cluster.to_owned());
            // What a cluster reports about its own backends takes precedence over what other
            // clusters report about them.
            self.backends
                .entry(backend_cluster.clone())
                .or_insert(Backends {
                    healthy: *healthy,
                    on_drained_nodes,
                    share: FULL_SHARE,
                    ..Backends::default()
                });
        }

        if !service.order.is_empty() {
            self.orders.insert(service.order.clone());
        }
        self.cluster_addresses
            .extend(service.cluster_addresses.iter().cloned());
        self.external_addresses
            .extend(service.external_addresses.iter().cloned());
        let ports = service.ports.iter().map(|port| port.node_port);
        self.node_ports.extend(ports.filter(|port| *port > 0));
    }

    /// Records that this service's backends in a drained cluster receive fewer new connections.
    /// Does nothing if `drain` covers only a single node, or only the clients of one cluster.
    fn apply(&mut self, drain: &DrainStatus) {
        let covers_service = drain.service.is_empty()
            || drain.service == format!("{}/{}", self.namespace, self.name);
        if let Some(backends) = self.backends.get_mut(&drain.cluster)
            && covers_service
            && drain.node.is_empty()
            && !drain.only_here
        {
            backends.share = backends.share.min(drain.share);
        }
    }

    /// Returns the clusters and nodes without which the service has no healthy backend. Drained backends do not count.
    fn dependencies(&self) -> Vec<String> {
        let mut healthy = self.backends.iter().filter(|(_, backends)| {
            backends.healthy > backends.on_drained_nodes && backends.share > 0
        });
        let Some((cluster, backends)) = healthy.next() else {
            return Vec::new();
        };

        if healthy.next().is_some() {
            return Vec::new();
        }

        let mut dependencies = Vec::new();
        // Report the cluster as a single point of failure only for a global service. The clients of
        // any other service would fail along with the cluster.
        if self.global {
            dependencies.push(format!("cluster {cluster}"));
        }
        if !backends.only_node.is_empty() {
            dependencies.push(format!("node {cluster}/{}", backends.only_node));
        }
        dependencies
    }

    pub(super) fn healthy(&self) -> u64 {
        self.backends
            .values()
            .map(|backends| u64::from(backends.healthy))
            .sum()
    }

    /// Formats the table row of this service, including the extra columns of `-o wide`.
    fn cells(&self) -> Vec<String> {
        let healthy = self.healthy();
        let backends = self.backends.iter().map(|(cluster, backends)| {
            let ejected = self
                .health
                .ejected
                .get(cluster)
                .map(|ejected| Tone::Warning.paint(format!(" ({} ejected)", ejected.len())));
            backends.describe(cluster, healthy) + &ejected.unwrap_or_default()
        });
        let orders = self.orders.iter().map(|order| escaped(&order.join(" > ")));

        // To show how traffic is split between clusters, prefer the counts of connections that
        // backends have accepted. Flow logs cover a longer period, but are only a fallback, as they
        // do not show which backend accepted a proxied connection.
        let traffic = if self.health.accepted.is_empty() {
            &self.connections
        } else {
            &self.health.accepted
        };

        vec![
            escaped(&format!("{}/{}", self.namespace, self.name)),
            names(&self.exported_by),
            names(&self.imported_by),
            list(backends),
            shares(&self.weights),
            shares(traffic),
            self.health.failed_share(),
            self.health.open_cell(),
            list(orders),
            self.health.failed_attempts(),
            list(
                self.cluster_addresses
                    .iter()
                    .map(|address| escaped(address)),
            ),
            list(
                self.external_addresses
                    .iter()
                    .map(|address| escaped(address)),
            ),
            list(self.node_ports.iter().map(u32::to_string)),
        ]
    }
}

impl Backends {
    pub(super) fn describe(&self, cluster: &str, healthy_everywhere: u64) -> String {
        let cluster = escaped(cluster);
        let counts = match self.total {
            Some(total) => format!("{cluster} {}/{total}", self.healthy),
            None => format!("{cluster} {}", self.healthy),
        };
        let counts = match self.total {
            _ if healthy_everywhere == 0 => Tone::Bad.paint(counts),
            Some(total) if self.healthy < total => Tone::Warning.paint(counts),
            _ => counts,
        };
        match self.share {
            FULL_SHARE if self.on_drained_nodes == 0 => counts,
            FULL_SHARE => format!("{counts} ({} drained)", self.on_drained_nodes),
            0 => format!("{counts} drained"),
            share => format!("{counts} at {} %", share / 10),
        }
    }
}

/// Lists the services that pass `is_selected`, which receives each service's `NAMESPACE/NAME` and
/// whether the service is global.
pub(crate) fn listing(
    answers: &Answers,
    is_selected: impl Fn(&str, bool) -> bool,
) -> anyhow::Result<Listing> {
    let mut services = Listing::new(
        "ServiceList",
        &[
            "SERVICE",
            "EXPORTED BY",
            "IMPORTED BY",
            "HEALTHY BACKENDS",
            "WEIGHTS",
            "TRAFFIC",
            "FAILED",
            "OPEN",
        ],
        &[
            "ORDER",
            "BACKEND ERRORS",
            "CLUSTER IP",
            "EXTERNAL IP",
            "NODE PORT",
        ],
    );

    let mut traffic = by_service(&answers.traffic);
    let mut health = Health::by_service(&answers.clusters);
    for ((namespace, name), mut service) in mesh_services(answers) {
        let name = format!("{namespace}/{name}");
        if is_selected(&name, service.global) {
            service.health = health.remove(&name).unwrap_or_default();
            service.connections = traffic.remove(&name).unwrap_or_default().connections;
            services.push(escaped(&name), &service, service.cells())?;
        }
    }
    Ok(services)
}

#[cfg(test)]
mod tests {
    use landbridge_api::admin::GetStatusResponse;

    use super::*;

    fn cluster(
        name: &str,
        backends: &[(&str, u32)],
        drains: Vec<DrainStatus>,
    ) -> GetStatusResponse {
        let service = ServiceStatus {
            namespace: "shop".to_owned(),
            name: "cart".to_owned(),
            global: true,
            shared: name != "c",
            own_backends: 3,
            backends: backends
                .iter()
                .map(|(name, healthy)| ((*name).to_owned(), *healthy))
                .collect(),
            ..ServiceStatus::default()
        };
        GetStatusResponse {
            cluster: name.to_owned(),
            services: vec![service],
            drains,
            ..Default::default()
        }
    }

    #[test]
    fn a_service_has_the_state_of_all_clusters() {
        let drain = DrainStatus {
            cluster: "b".to_owned(),
            share: 400,
            ..DrainStatus::default()
        };
        let a = cluster("a", &[("a", 3), ("b", 1), ("d", 2)], vec![drain]);
        let b = cluster("b", &[("b", 2)], vec![]);
        let c = cluster("c", &[("c", 0), ("a", 3)], vec![]);
        let answers = Answers {
            clusters: vec![a, b, c],
            ..Answers::default()
        };
        let services = mesh_services(&answers);
        let cells = services.values().next().unwrap().cells();
        // Cluster d does not respond.
        assert_eq!(cells[..3], ["shop/cart", "a, b, d", "a, c"]);
        let warning = |text| Tone::Warning.paint(text);
        assert_eq!(
            cells[3],
            format!(
                "a 3/3, {} at 40 %, {}, d 2",
                warning("b 2/3"),
                warning("c 0/3")
            )
        );
    }

    #[test]
    fn traffic_shows_the_clusters_that_have_accepted_and_falls_back_to_the_flows() {
        const TRAFFIC: usize = 5;
        let mut service = MeshService {
            connections: [("crashed".to_owned(), 10)].into(),
            ..MeshService::default()
        };
        assert_eq!(service.cells()[TRAFFIC], "crashed 100 %");

        service.health.accepted = [("healthy".to_owned(), 10)].into();
        assert_eq!(service.cells()[TRAFFIC], "healthy 100 %");
    }

    #[test]
    fn a_service_is_at_risk_if_one_cluster_or_node_has_all_backends() {
        let depends_on = |drained: u32, b: u32, node: &str| {
            let drain = DrainStatus {
                cluster: "b".to_owned(),
                share: drained,
                ..DrainStatus::default()
            };
            let mut a = cluster("a", &[("a", 2), ("b", b)], vec![drain]);
            a.services[0].only_node = node.to_owned();
            let answers = Answers {
                clusters: vec![a],
                ..Answers::default()
            };
            let services = mesh_services(&answers);
            services.values().next().unwrap().depends_on.join(", ")
        };
        assert_eq!(depends_on(FULL_SHARE, 1, "a1"), "");
        assert_eq!(depends_on(0, 1, "a1"), "cluster a, node a/a1");
        assert_eq!(depends_on(FULL_SHARE, 0, ""), "cluster a");

        let mut a = cluster("a", &[("a", 2), ("b", 1)], vec![]);
        a.services[0].on_drained_nodes.insert("b".to_owned(), 1);
        let services = mesh_services(&Answers {
            clusters: vec![a],
            ..Answers::default()
        });
        assert_eq!(services.values().next().unwrap().depends_on, ["cluster a"]);
    }
}
