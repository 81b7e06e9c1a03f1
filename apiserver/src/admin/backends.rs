//! Reads the backends of this cluster's services in all clusters.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, ClusterService, Keyspace, Kind, LocalService, NamespacedName, Node,
    NodeReport, ObjectName, Origin, Peer, RecordName, TrafficRecords,
};

use super::AdminContext;
use super::error::AdminError;
use crate::store::backends::{Backends, UnreachableNodes};

/// The maximum number of peer clusters whose services and nodes are read from the store at once.
const CONCURRENT_PEERS: usize = 16;

impl AdminContext {
    /// Returns this cluster's backends, together with the peers' backends for its global services.
    pub(super) async fn backends(
        &self,
        peers: &BTreeMap<ClusterName, Peer>,
        services: &BTreeMap<NamespacedName, LocalService>,
        reports: &BTreeMap<ObjectName, NodeReport>,
        traffic: &TrafficRecords,
    ) -> Result<Backends, AdminError> {
        let unreachable = UnreachableNodes::new(self.config.cluster(), reports);
        let mut backends = Backends::own(self.config.cluster(), services, &unreachable);

        // Map the name under which clusters share each global service to its name in this cluster.
        let global_services = &services
            .iter()
            .filter(|(_, service)| service.global)
            .map(|(name, _)| (name.shared_name().into_owned(), name))
            .collect();

        let mut reads = Vec::new();
        for (name, peer) in peers {
            let max_clusters = self.config.origin.cluster_id.max_clusters();
            let Ok(cluster_id) = ClusterId::new(peer.id.into(), max_clusters) else {
                continue;
            };
            let origin = Origin {
                keyspace: Keyspace::cache(name.clone()),
                cluster_id,
            };

            // A peer cluster's node records are large, and are only needed to find the backends on
            // unreachable or drained nodes. Skip reading them if there are no such nodes.
            let has_drained_nodes = traffic
                .drains
                .get(name)
                .is_some_and(|drains| !drains.nodes.is_empty());
            let needs_nodes = unreachable.has_any_of(name) || has_drained_nodes;
            reads.push(async move {
                let nodes = if needs_nodes {
                    self.nodes_of(&origin).await?
                } else {
                    Vec::new()
                };
                Ok::<_, AdminError>((
                    name,
                    self.services_of(&origin, global_services).await?,
                    nodes,
                ))
            });
        }

        let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_PEERS);
        while let Some((name, services, nodes)) = reads.try_next().await? {
            backends.add_peer(name, services, &nodes, &unreachable);
        }
        Ok(backends)
    }

    /// Reads the backend addresses of a peer from the local copies of its records, which were
    /// validated when they were copied. Unreadable records are skipped, as they are by agents.
    ///
    /// `global_services` maps the shared name of each global service to its name in this cluster.
    async fn services_of(
        &self,
        origin: &Origin,
        global_services: &BTreeMap<NamespacedName, &NamespacedName>,
    ) -> Result<Vec<(NamespacedName, Vec<IpAddr>)>, AdminError> {
        let records = self
            .store
            .list(origin.keyspace.watch_prefix(Kind::Services).as_str())
            .await?
            .key_values;

        let services = records.iter().filter_map(|record| {
            match origin.keyspace.parse(record.key.as_bytes()) {
                Ok(RecordName::Service(name)) => {
                    let local_name = *global_services.get(&name)?;
                    let service = ClusterService::decode(origin, &name, &record.value).ok()?;
                    Some((local_name.clone(), service.backends.into_keys().collect()))
                }
                _ => None,
            }
        });
        Ok(services.collect())
    }

    async fn nodes_of(&self, origin: &Origin) -> Result<Vec<Node>, AdminError> {
        let records = self
            .store
            .list(origin.keyspace.watch_prefix(Kind::Nodes).as_str())
            .await?
            .key_values;

        let nodes = records.iter().filter_map(|record| {
            match origin.keyspace.parse(record.key.as_bytes()) {
                Ok(RecordName::Node(name)) => Node::decode(origin, &name, &record.value).ok(),
                _ => None,
            }
        });
        Ok(nodes.collect())
    }
}
