//! Selects the backends for endpoint slices. They are the same backends that agents would use.
//!
//! Backends on nodes that most nodes of this cluster cannot reach are left out. Drained ones stay only as a last resort.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use bytes::Bytes;
use landbridge_kvstore_client::{KeyValue, KvClient};
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_kvstore_schema::{
    Area, ClientTraffic, ClusterEndpointSlice, ClusterId, ClusterName, ClusterService, Drains,
    IpFamily, Keyspace, Kind, LandbridgeKey, LandbridgeRecord, Layout, NamespacedName, Node,
    NodeReport, ObjectName, Origin, PathCounts, PathReport, RecordName, TrafficRecords,
};

use super::desired::{Desired, SliceUser, Written};
use crate::store::backends::{Backends, UnreachableNodes};
use crate::store::{PeerExports, RecordFeed};

/// The store records from which endpoint slices are computed.
#[derive(Debug, Default)]
pub(super) struct EndpointRecords {
    /// The service records of each cluster, by the name of the service or import that uses them.
    pub(super) services: BTreeMap<NamespacedName, BTreeMap<ClusterName, ClusterService>>,
    pub(super) backends: Backends,
    pub(super) traffic: TrafficRecords,
}

impl EndpointRecords {
    pub(super) fn slices(
        mut self,
        local_cluster: &ClusterName,
        users: &[SliceUser<'_>],
        now: SystemTime,
    ) -> Desired {
        let now = unix_millis(now);

        let mut desired = Desired::new();
        for user in users {
            let name = &user.name;
            let traffic = &self.traffic;
            let healthy = self.backends.healthy(name).filter(|(cluster, backend)| {
                !traffic.removes(name, cluster, backend.node.as_ref(), now)
                    && user.import.is_none_or(|import| {
                        import.has_family(IpFamily::of(backend.address))
                            && import.export_of(cluster).is_some()
                    })
            });
            let (in_service, drained): (Vec<_>, Vec<_>) =
                healthy.partition(|(cluster, backend)| {
                    traffic.share(name, cluster, backend.node.as_ref(), now) > 0
                });
            let used = if in_service.is_empty() {
                drained
            } else {
                in_service
            };
            let used: BTreeSet<_> = used
                .into_iter()
                .map(|(cluster, backend)| (cluster, backend.address))
                .collect();

            let records = self.services.remove(name).unwrap_or_default().into_iter();
            for (cluster, mut service) in
                records.filter(|(cluster, _)| user.import.is_some() || cluster != local_cluster)
            {
                service
                    .backends
                    .retain(|address, _| used.contains(&(&cluster, *address)));
                service.withheld.clear();
                for slice in ClusterEndpointSlice::split(&service, &cluster) {
                    desired.insert(
                        (Written::EndpointSlice, slice.name.clone()),
                        user.slice(&cluster, &slice),
                    );
                }
            }
        }
        desired
    }
}

/// The store watches for one kind of record, for this cluster and for its peers.
struct MeshFeeds<T> {
    local: RecordFeed<T>,
    peers: RecordFeed<T>,
}

impl<T> MeshFeeds<T> {
    /// Returns the feed that contains the records of `origin`.
    fn for_origin(&self, origin: &Origin) -> &RecordFeed<T> {
        if origin.keyspace.layout == Layout::Cache {
            &self.peers
        } else {
            &self.local
        }
    }
}

/// Watches the records that endpoint slices depend on, in the local store.
pub(super) struct EndpointFeeds {
    services: MeshFeeds<Bytes>,
    nodes: MeshFeeds<Bytes>,
    drains: MeshFeeds<Drains>,
    clients: RecordFeed<ClientTraffic>,
    reports: RecordFeed<(ObjectName, NodeReport)>,
}

fn decoded<T: LandbridgeRecord>(key_value: &KeyValue) -> Option<T> {
    T::decode(&key_value.key, &key_value.value).ok()
}

/// Decodes a node report and keeps only the reachability of paths, so that the result rarely changes.
fn paths(key_value: &KeyValue) -> Option<(ObjectName, NodeReport)> {
    let node = NodeReport::node_of(&LandbridgeKey::parse(key_value.key.as_bytes()).ok()?)?;
    let NodeReport {
        mut paths,
        mut omitted_paths,
        ..
    } = decoded(key_value)?;
    for path in paths.values_mut().flat_map(BTreeMap::values_mut) {
        *path = PathReport {
            reachable: path.reachable,
            ..PathReport::default()
        };
    }
    for counts in omitted_paths.values_mut() {
        *counts = PathCounts::default();
    }
    Some((
        node,
        NodeReport {
            paths,
            omitted_paths,
            ..NodeReport::default()
        },
    ))
}

impl EndpointFeeds {
    pub(super) async fn open(client: &KvClient) -> Self {
        async fn open_kind(client: &KvClient, kind: Kind) -> MeshFeeds<Bytes> {
            let value = |key_value: &KeyValue| Some(key_value.value.clone());
            MeshFeeds {
                local: RecordFeed::open(client, &Layout::State.prefix_of(kind), value).await,
                peers: RecordFeed::open(client, &Layout::Cache.prefix_of(kind), value).await,
            }
        }
        Self {
            services: open_kind(client, Kind::Services).await,
            nodes: open_kind(client, Kind::Nodes).await,
            drains: MeshFeeds {
                local: RecordFeed::open(client, &Drains::key(), decoded).await,
                peers: RecordFeed::open(client, &Drains::copies(), decoded).await,
            },
            clients: RecordFeed::open(client, &ClientTraffic::key(), decoded).await,
            reports: RecordFeed::open(client, &Area::Health.prefix(), paths).await,
        }
    }

    /// Waits until any watched record changes. This method is cancel safe.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            () = self.services.local.changed() => {}
            () = self.services.peers.changed() => {}
            () = self.nodes.local.changed() => {}
            () = self.nodes.peers.changed() => {}
            () = self.drains.local.changed() => {}
            () = self.drains.peers.changed() => {}
            () = self.clients.changed() => {}
            () = self.reports.changed() => {}
        }
    }

    pub(super) fn read(
        &mut self,
        local_origin: &Origin,
        mesh: &PeerExports,
        users: &[SliceUser<'_>],
    ) -> EndpointRecords {
        self.catch_up();

        let own_drains = self.drains.local.records();
        let peer_drains = self.drains.peers.records();
        let peer_drains = peer_drains.iter().filter_map(|(key, drains)| {
            Some((key.rsplit('/').next()?.parse().ok()?, drains.clone()))
        });
        let traffic = TrafficRecords {
            drains: peer_drains
                .chain(
                    own_drains
                        .values()
                        .map(|drains| (local_origin.keyspace.cluster.clone(), drains.clone())),
                )
                .collect(),
            clients: self
                .clients
                .records()
                .values()
                .next()
                .cloned()
                .unwrap_or_default(),
        };

        let mut records = EndpointRecords {
            traffic,
            ..EndpointRecords::default()
        };
        let reports = self.reports.records().values().cloned().collect();
        let unreachable = UnreachableNodes::new(&reports);

        let peers = mesh.peers().filter_map(|(name, peer)| {
            let cluster_id =
                ClusterId::new(peer.id.into(), local_origin.cluster_id.max_clusters()).ok()?;
            Some(Origin {
                keyspace: Keyspace::cache(name.clone()),
                cluster_id,
            })
        });
        let shared_names: Vec<_> = users.iter().map(|user| user.name.shared_name()).collect();
        for origin in peers.chain([local_origin.clone()]) {
            let cluster = &origin.keyspace.cluster;
            let mut addresses = Vec::new();
            for (user, name) in users.iter().zip(&shared_names) {
                let value = self.services.for_origin(&origin).records().get(
                    &origin
                        .keyspace
                        .key(&RecordName::Service(name.as_ref().clone())),
                );
                if let Some(service) =
                    value.and_then(|value| ClusterService::decode(&origin, name, value).ok())
                {
                    addresses.push((
                        user.name.clone(),
                        service.backends.keys().copied().collect(),
                    ));
                    records
                        .services
                        .entry(user.name.clone())
                        .or_default()
                        .insert(cluster.clone(), service);
                }
            }

            let needs_nodes = unreachable.has_any_of(cluster)
                || records
                    .traffic
                    .drains_of(cluster)
                    .any(|drains| !drains.nodes.is_empty());
            let nodes = self
                .nodes
                .for_origin(&origin)
                .records()
                .iter()
                .take_while(|_| needs_nodes);
            let nodes =
                nodes.filter_map(|(key, value)| match origin.keyspace.parse(key.as_bytes()) {
                    Ok(RecordName::Node(name)) => Node::decode(&origin, &name, value).ok(),
                    _ => None,
                });
            records
                .backends
                .add_peer(cluster, addresses, &nodes.collect::<Vec<_>>(), &unreachable);
        }
        records
    }

    fn catch_up(&mut self) {
        self.services.local.catch_up();
        self.services.peers.catch_up();
        self.nodes.local.catch_up();
        self.nodes.peers.catch_up();
        self.drains.local.catch_up();
        self.drains.peers.catch_up();
        self.clients.catch_up();
        self.reports.catch_up();
    }
}
