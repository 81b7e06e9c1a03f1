//! Tracks the ready backends of services in all clusters, and whether their nodes are reachable.
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ClusterName, IpPrefix, LocalService, NamespacedName, Node, NodeReport, ObjectName,
    count_backends,
};

/// The ready backends of each service.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backends(
    pub(crate) BTreeMap<NamespacedName, BTreeMap<ClusterName, Vec<Backend>>>,
);

/// One address of a ready backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) address: IpAddr,
    /// The node that runs the backend. For a remote cluster, it is only looked up if that cluster
    /// has drained or unreachable nodes.
    pub(crate) node: Option<ObjectName>,
    pub(crate) is_reachable: bool,
}

/// The nodes that more than half of this cluster's nodes cannot reach.
///
/// This is computed from the health report of each local node. A target node that is missing from a
/// report counts as reachable, unless the report shows the target's whole cluster as unreachable.
///
/// In a large mesh, only some local nodes probe a given node. Three of them that cannot reach the
/// node then suffice, unless most of the node's five witnesses confirm that they reach it.
#[derive(Debug, Default)]
pub(crate) struct UnreachableNodes<'a>(BTreeMap<&'a ClusterName, BTreeSet<Option<&'a ObjectName>>>);

impl Backends {
    /// Collects the ready backends of the local cluster's services.
    pub(crate) fn own(
        cluster: &ClusterName,
        services: &BTreeMap<NamespacedName, LocalService>,
        unreachable: &UnreachableNodes<'_>,
    ) -> Self {
        let service_backends = |(name, service): (&NamespacedName, &LocalService)| {
            let ready = service.all_backends().filter(|(_, backend)| backend.ready);
            let ready = ready.map(|(address, backend)| Backend {
                address: *address,
                node: backend.node.clone(),
                is_reachable: !backend
                    .node
                    .as_ref()
                    .is_some_and(|node| unreachable.contains(cluster, node)),
            });
            (name.clone(), [(cluster.clone(), ready.collect())].into())
        };
        Self(services.iter().map(service_backends).collect())
    }

    /// Adds the backends of a peer's services. Each backend's node is looked up by IP in `nodes`,
    /// which may be empty if the peer has no drained or unreachable nodes.
    pub(crate) fn add_peer(
        &mut self,
        peer: &ClusterName,
        services: Vec<(NamespacedName, Vec<IpAddr>)>,
        nodes: &[Node],
        unreachable: &UnreachableNodes<'_>,
    ) {
        // Index each node's pod CIDRs and node IPs by their first address.
        let mut ranges: BTreeMap<IpAddr, (IpPrefix, &ObjectName)> = BTreeMap::new();
        for node in nodes {
            let hosts = node
                .addresses
                .iter()
                .map(|address| IpPrefix::host(address.ip));
            // Skip node IPs inside the node's pod CIDRs, because looking up a backend's node
            // requires address ranges that do not overlap.
            let hosts =
                hosts.filter(|host| !node.pod_cidrs().any(|cidr| cidr.contains(host.network())));
            ranges.extend(
                node.pod_cidrs()
                    .chain(hosts)
                    .map(|range| (range.network(), (range, &node.name))),
            );
        }

        // A backend on an unknown node counts as reachable unless its whole cluster is down.
        let is_cluster_down = !nodes.is_empty()
            && nodes
                .iter()
                .all(|node| unreachable.contains(peer, &node.name));
        let backend = |address: IpAddr| {
            let range = ranges.range(..=address).next_back().map(|(_, range)| range);
            let node = range
                .filter(|(range, _)| range.contains(address))
                .map(|(_, node)| *node);
            let is_reachable = match node {
                Some(node) => !unreachable.contains(peer, node),
                None => !is_cluster_down,
            };
            Backend {
                address,
                node: node.cloned(),
                is_reachable,
            }
        };

        for (name, addresses) in services {
            self.0
                .entry(name)
                .or_default()
                .insert(peer.clone(), addresses.into_iter().map(backend).collect());
        }
    }

    /// Returns the healthy backends of a service: they are ready, and their node is reachable.
    pub(crate) fn healthy(
        &self,
        service: &NamespacedName,
    ) -> impl Iterator<Item = (&ClusterName, &Backend)> {
        let clusters = self.0.get(service).into_iter().flatten();
        let all = clusters
            .flat_map(|(cluster, backends)| backends.iter().map(move |backend| (cluster, backend)));
        all.filter(|(_, backend)| backend.is_reachable)
    }

    /// Counts the healthy backends for which `is_wanted` returns true, in each cluster that has the
    /// service.
    pub(crate) fn count(
        &self,
        service: &NamespacedName,
        is_wanted: impl Fn(&ClusterName, &Backend) -> bool,
    ) -> BTreeMap<ClusterName, u32> {
        let count = |(cluster, backends): (&ClusterName, &Vec<Backend>)| {
            let selected_backends = backends
                .iter()
                .filter(|backend| backend.is_reachable && is_wanted(cluster, backend));
            let count = count_backends(selected_backends.map(|backend| &backend.address));
            (cluster.clone(), u32::try_from(count).unwrap_or(u32::MAX))
        };
        self.0
            .get(service)
            .into_iter()
            .flatten()
            .map(count)
            .collect()
    }
}

/// The number of nodes that must agree about a node that only some local nodes probe. It is the
/// majority of the five witnesses that check a node that is reported dead.
const MIN_WITNESSES: usize = 3;

impl<'a> UnreachableNodes<'a> {
    /// Evaluates the `reports` of the nodes of `own_cluster`. The result is the same for complete
    /// reports and for their summaries.
    pub(crate) fn new(
        own_cluster: &ClusterName,
        reports: &'a BTreeMap<ObjectName, NodeReport>,
    ) -> Self {
        let mut failures_by_cluster: BTreeMap<&ClusterName, usize> = BTreeMap::new();
        let mut failures_by_node: BTreeMap<(&ClusterName, &ObjectName), usize> = BTreeMap::new();
        let mut confirmations: BTreeMap<(&ClusterName, &ObjectName), usize> = BTreeMap::new();
        let mut sampled_clusters = BTreeSet::new();
        for report in reports.values() {
            for (cluster, nodes) in &report.confirmed_nodes {
                for node in nodes {
                    *confirmations.entry((cluster, node)).or_default() += 1;
                }
            }

            for cluster in &report.silent_clusters {
                *failures_by_cluster.entry(cluster).or_default() += 1;
            }

            for (cluster, paths) in &report.paths {
                let is_sampled = report.sampling.applies_to(cluster, own_cluster);
                if is_sampled {
                    sampled_clusters.insert(cluster);
                }

                let is_incomplete = is_sampled || report.omitted_paths.contains_key(cluster);
                let reaches_none = !report.is_summary && paths.values().all(|path| !path.reachable);
                if is_incomplete && reaches_none && cluster != own_cluster {
                    *failures_by_cluster.entry(cluster).or_default() += 1;
                    continue;
                }

                for (node, _) in paths.iter().filter(|(_, path)| !path.reachable) {
                    *failures_by_node.entry((cluster, node)).or_default() += 1;
                }
            }
        }

        // A node name of `None` stands for all nodes of a cluster.
        let is_majority = |count: usize| count * 2 > reports.len();
        let mut nodes = Self::default();
        for (cluster, count) in &failures_by_cluster {
            if is_majority(*count) {
                nodes.0.entry(cluster).or_default().insert(None);
            }
        }

        for ((cluster, node), count) in failures_by_node {
            let cluster_failures = failures_by_cluster
                .get(cluster)
                .copied()
                .unwrap_or_default();
            let is_confirmed = confirmations
                .get(&(cluster, node))
                .is_some_and(|count| *count >= MIN_WITNESSES);
            let fails_in_sample =
                sampled_clusters.contains(cluster) && count >= MIN_WITNESSES && !is_confirmed;

            if is_majority(count + cluster_failures) || fails_in_sample {
                nodes.0.entry(cluster).or_default().insert(Some(node));
            }
        }
        nodes
    }

    pub(crate) fn has_any_of(&self, cluster: &ClusterName) -> bool {
        self.0.contains_key(cluster)
    }

    /// Whether most nodes reach no node of `cluster`. This needs [summaries](NodeReport::summary).
    pub(crate) fn contains_whole(&self, cluster: &ClusterName) -> bool {
        self.0
            .get(cluster)
            .is_some_and(|nodes| nodes.contains(&None))
    }

    pub(crate) fn contains(&self, cluster: &ClusterName, node: &ObjectName) -> bool {
        self.0
            .get(cluster)
            .is_some_and(|nodes| nodes.contains(&None) || nodes.contains(&Some(node)))
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::PathReport;

    use super::*;

    #[test]
    fn all_nodes_of_a_large_dead_cluster_are_unreachable_although_reports_name_only_some() {
        let peer = ClusterName::new("b").unwrap();
        let node = |number| ObjectName::new(&format!("node-{number}")).unwrap();
        for replying in [0, 1] {
            let path = |number| PathReport {
                reachable: number < replying,
                round_trip_micros: 1,
                ..PathReport::default()
            };
            let paths = (0..100)
                .map(|number| (node(number), path(number)))
                .collect();
            let mut report = NodeReport {
                paths: [(peer.clone(), paths)].into(),
                ..NodeReport::default()
            };
            report.limit_paths();
            let reports = [(node(0), report)].into();
            assert_eq!(
                UnreachableNodes::new(&own_cluster(), &reports).contains(&peer, &node(99)),
                replying == 0
            );
        }
    }

    #[test]
    fn in_a_large_mesh_a_few_witnesses_suffice_unless_they_reach_nothing_there() {
        let peer = ClusterName::new("b").unwrap();
        let node = |number| ObjectName::new(&format!("node-{number}")).unwrap();
        let path = |reachable| PathReport {
            reachable,
            round_trip_micros: 1,
            ..PathReport::default()
        };

        // Each row has the number of witnesses among 20 nodes, and whether they reach another node.
        let rows = [
            (2, true, false),
            (3, true, true),
            (3, false, false),
            (11, false, true),
        ];
        for (witness_count, reach_another, is_unreachable) in rows {
            let report = |number| {
                let is_witness = number < witness_count;
                let mut paths = BTreeMap::from([(node(0), path(reach_another || !is_witness))]);
                if is_witness {
                    paths.insert(node(1), path(false));
                }

                let mut report = NodeReport::default();
                report.paths.insert(peer.clone(), paths);
                report.sampling.peers = true;
                report
            };

            let summarize = |report: &NodeReport| report.summary(&own_cluster());
            for form in [NodeReport::clone, summarize] {
                let reports = (0..20).map(|number| (node(number), form(&report(number))));
                let reports = reports.collect();

                let nodes = UnreachableNodes::new(&own_cluster(), &reports);
                assert_eq!(
                    nodes.contains(&peer, &node(1)),
                    is_unreachable,
                    "{witness_count}"
                );
            }
        }
    }

    #[test]
    fn most_witnesses_of_a_node_outweigh_a_minority_that_cannot_reach_it() {
        let peer = ClusterName::new("b").unwrap();
        let node = |number| ObjectName::new(&format!("node-{number}")).unwrap();
        let path = |reachable| PathReport {
            reachable,
            round_trip_micros: 1,
            ..PathReport::default()
        };
        let target = node(1);

        // Each row has the numbers of failures and of confirmations among 20 nodes.
        let rows = [(3, 2, true), (3, 3, false), (10, 3, false), (11, 5, true)];
        for (failure_count, confirmation_count, is_unreachable) in rows {
            let report = |number| {
                let paths = [
                    (node(0), path(true)),
                    (target.clone(), path(number >= failure_count)),
                ];

                let mut report = NodeReport::default();
                report.paths.insert(peer.clone(), paths.into());
                report.sampling.peers = true;
                if number >= 20 - confirmation_count {
                    report.set_confirmed_nodes([(&peer, &target)]);
                }
                report
            };

            let summarize = |report: &NodeReport| report.summary(&own_cluster());
            for form in [NodeReport::clone, summarize] {
                let reports = (0..20).map(|number| (node(number), form(&report(number))));
                let reports = reports.collect();

                assert_eq!(
                    UnreachableNodes::new(&own_cluster(), &reports).contains(&peer, &target),
                    is_unreachable,
                    "{failure_count} against {confirmation_count}"
                );
            }
        }
    }

    fn own_cluster() -> ClusterName {
        ClusterName::new("a").unwrap()
    }
}
