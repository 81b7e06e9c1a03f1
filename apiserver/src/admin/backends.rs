//! The ready backends of this cluster's services in all clusters, and whether clients can use them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, ClusterService, IpPrefix, Keyspace, Kind, LocalService, NamespacedName, Node,
    NodeReport, ObjectName, Origin, Peer, RecordName, TrafficRecords, count_backends,
};

use super::AdminContext;
use super::error::AdminError;

/// Peers whose records are read at the same time.
const CONCURRENT_PEERS: usize = 16;

/// The ready backends of each service.
#[derive(Clone, Debug, Default)]
pub(super) struct Backends(pub(super) BTreeMap<NamespacedName, BTreeMap<ClusterName, Vec<Backend>>>);

/// One address of a ready backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) address: IpAddr,
    /// In a peer, it is known only if some of its nodes are drained or unreachable.
    pub(super) node: Option<ObjectName>,
    pub(super) is_reachable: bool,
}

/// The nodes that more than half of this cluster's nodes cannot reach.
///
/// A node that a report leaves out is reachable, unless no node of its cluster is.
#[derive(Debug, Default)]
pub(super) struct UnreachableNodes<'a>(BTreeMap<&'a ClusterName, BTreeSet<Option<&'a ObjectName>>>);

impl Backends {
    /// Returns the backends in this cluster.
    pub(super) fn own(
        cluster: &ClusterName,
        services: &BTreeMap<NamespacedName, LocalService>,
        unreachable: &UnreachableNodes<'_>,
    ) -> Self {
        let of_service = |(name, service): (&NamespacedName, &LocalService)| {
            let ready = service.all_backends().filter(|(_, backend)| backend.ready);
            let ready = ready.map(|(address, backend)| Backend {
                address: *address,
                node: backend.node.clone(),
                is_reachable: !backend.node.as_ref().is_some_and(|node| unreachable.contains(cluster, node)),
            });
            (name.clone(), [(cluster.clone(), ready.collect())].into())
        };
        Self(services.iter().map(of_service).collect())
    }

    /// Adds the backends of services in a peer. `nodes` are those of the peer, if they are needed.
    pub(super) fn add_peer(
        &mut self,
        peer: &ClusterName,
        services: Vec<(NamespacedName, Vec<IpAddr>)>,
        nodes: &[Node],
        unreachable: &UnreachableNodes<'_>,
    ) {
        let mut ranges: BTreeMap<IpAddr, (IpPrefix, &ObjectName)> = BTreeMap::new();
        for node in nodes {
            let hosts = node.addresses.iter().map(|address| IpPrefix::host(address.ip));
            // The search below needs ranges that do not overlap.
            let hosts = hosts.filter(|host| !node.pod_cidrs().any(|cidr| cidr.contains(host.network())));
            ranges.extend(node.pod_cidrs().chain(hosts).map(|range| (range.network(), (range, &node.name))));
        }
        let is_down = !nodes.is_empty() && nodes.iter().all(|node| unreachable.contains(peer, &node.name));
        let backend = |address: IpAddr| {
            let range = ranges.range(..=address).next_back().map(|(_, range)| range);
            let node = range.filter(|(range, _)| range.contains(address)).map(|(_, node)| *node);
            let is_reachable = !node.map_or(is_down, |node| unreachable.contains(peer, node));
            Backend { address, node: node.cloned(), is_reachable }
        };
        for (name, addresses) in services {
            self.0
                .entry(name)
                .or_default()
                .insert(peer.clone(), addresses.into_iter().map(backend).collect());
        }
    }

    /// Returns the healthy backends of a service: they are ready, and their node is reachable.
    pub(super) fn healthy(&self, service: &NamespacedName) -> impl Iterator<Item = (&ClusterName, &Backend)> {
        let clusters = self.0.get(service).into_iter().flatten();
        let all =
            clusters.flat_map(|(cluster, backends)| backends.iter().map(move |backend| (cluster, backend)));
        all.filter(|(_, backend)| backend.is_reachable)
    }

    /// Counts the healthy backends that `is_wanted`, in each cluster that has the service.
    pub(super) fn count(
        &self,
        service: &NamespacedName,
        is_wanted: impl Fn(&ClusterName, &Backend) -> bool,
    ) -> BTreeMap<ClusterName, u32> {
        let count = |(cluster, backends): (&ClusterName, &Vec<Backend>)| {
            let wanted =
                backends.iter().filter(|backend| backend.is_reachable && is_wanted(cluster, backend));
            let count = count_backends(wanted.map(|backend| &backend.address));
            (cluster.clone(), u32::try_from(count).unwrap_or(u32::MAX))
        };
        self.0.get(service).into_iter().flatten().map(count).collect()
    }
}

impl<'a> UnreachableNodes<'a> {
    pub(super) fn new(reports: &'a BTreeMap<ObjectName, NodeReport>) -> Self {
        // `None` stands for all nodes of the cluster.
        let mut failures: BTreeMap<(&ClusterName, Option<&ObjectName>), usize> = BTreeMap::new();
        for report in reports.values() {
            for (cluster, paths) in &report.paths {
                let unreachable =
                    paths.iter().filter(|(_, path)| !path.reachable).map(|(node, _)| Some(node));
                let is_down =
                    report.omitted_paths.contains_key(cluster) && paths.values().all(|path| !path.reachable);
                for node in unreachable.chain(is_down.then_some(None)) {
                    *failures.entry((cluster, node)).or_default() += 1;
                }
            }
        }
        let mut nodes = Self::default();
        for ((cluster, node), _) in failures.into_iter().filter(|(_, count)| count * 2 > reports.len()) {
            nodes.0.entry(cluster).or_default().insert(node);
        }
        nodes
    }

    fn contains(&self, cluster: &ClusterName, node: &ObjectName) -> bool {
        self.0.get(cluster).is_some_and(|nodes| nodes.contains(&None) || nodes.contains(&Some(node)))
    }
}

impl AdminContext {
    /// Reads the backends that peers have for the global services of this cluster, and adds those of this cluster.
    pub(super) async fn backends(
        &self,
        peers: &BTreeMap<ClusterName, Peer>,
        services: &BTreeMap<NamespacedName, LocalService>,
        reports: &BTreeMap<ObjectName, NodeReport>,
        traffic: &TrafficRecords,
    ) -> Result<Backends, AdminError> {
        let unreachable = UnreachableNodes::new(reports);
        let mut backends = Backends::own(self.config.cluster(), services, &unreachable);
        let mut reads = Vec::new();
        for (name, peer) in peers {
            let max = self.config.origin.cluster_id.max_clusters();
            let Ok(cluster_id) = ClusterId::new(peer.id.into(), max) else { continue };
            let origin = Origin { keyspace: Keyspace::cache(name.clone()), cluster_id };
            // The nodes of all peers would be the largest part of a status.
            let needs_nodes = unreachable.0.contains_key(name)
                || traffic.drains.get(name).is_some_and(|drains| !drains.nodes.is_empty());
            reads.push(async move {
                let nodes = if needs_nodes { self.nodes_of(&origin).await? } else { Vec::new() };
                Ok::<_, AdminError>((name, self.services_of(&origin, services).await?, nodes))
            });
        }
        let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_PEERS);
        while let Some((name, services, nodes)) = reads.try_next().await? {
            backends.add_peer(name, services, &nodes, &unreachable);
        }
        Ok(backends)
    }

    /// Reads the addresses of a peer's backends. Admission has checked these records. Agents skip unreadable ones, too.
    async fn services_of(
        &self,
        origin: &Origin,
        own: &BTreeMap<NamespacedName, LocalService>,
    ) -> Result<Vec<(NamespacedName, Vec<IpAddr>)>, AdminError> {
        let records =
            self.store.list(origin.keyspace.watch_prefix(Kind::Services).as_str()).await?.key_values;
        let services =
            records.iter().filter_map(|record| match origin.keyspace.parse(record.key.as_bytes()) {
                Ok(RecordName::Service(name)) if own.get(&name).is_some_and(|service| service.global) => {
                    let service = ClusterService::decode(origin, &name, &record.value).ok()?;
                    Some((name, service.backends.into_keys().collect()))
                }
                _ => None,
            });
        Ok(services.collect())
    }

    async fn nodes_of(&self, origin: &Origin) -> Result<Vec<Node>, AdminError> {
        let records = self.store.list(origin.keyspace.watch_prefix(Kind::Nodes).as_str()).await?.key_values;
        let nodes = records.iter().filter_map(|record| match origin.keyspace.parse(record.key.as_bytes()) {
            Ok(RecordName::Node(name)) => Node::decode(origin, &name, &record.value).ok(),
            _ => None,
        });
        Ok(nodes.collect())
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
            let paths = (0..100).map(|number| (node(number), path(number))).collect();
            let mut report = NodeReport { paths: [(peer.clone(), paths)].into(), ..NodeReport::default() };
            report.limit_paths();
            let reports = [(node(0), report)].into();
            assert_eq!(UnreachableNodes::new(&reports).contains(&peer, &node(99)), replying == 0);
        }
    }
}
