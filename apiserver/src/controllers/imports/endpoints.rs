//! Selects the service backends to list in Kubernetes `EndpointSlice` objects. They are the same
//! backends that the agents would send connections to.
//!
//! Backends on nodes that most local nodes cannot reach are left out. Drained backends are only
//! kept if a service has no other backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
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
    /// Each cluster's record of a service, keyed by the name of the local global service or import.
    pub(super) services: BTreeMap<NamespacedName, BTreeMap<ClusterName, ClusterService>>,
    pub(super) backends: Backends,
    pub(super) traffic: TrafficRecords,
}

/// Returns the cluster and IP of each backend that belongs in a service's endpoint slices at `now`,
/// in Unix milliseconds. Drained backends are only selected if no backend is in service.
fn select_backends<'a>(
    backends: &'a Backends,
    traffic: &TrafficRecords,
    user: &'a SliceUser<'_>,
    now: i64,
) -> BTreeSet<(&'a ClusterName, IpAddr)> {
    let name = &user.name;
    let mut active_backends = BTreeSet::new();
    let mut drained_backends = BTreeSet::new();

    for (cluster, backend) in backends.healthy(name) {
        let node = backend.node.as_ref();
        let is_force_drained = traffic.removes(name, cluster, node, now);
        let matches_import = user.import.is_none_or(|import| {
            import.has_family(IpFamily::of(backend.address)) && import.export_of(cluster).is_some()
        });
        if is_force_drained || !matches_import {
            continue;
        }

        if traffic.share(name, cluster, node, now) > 0 {
            active_backends.insert((cluster, backend.address));
        } else {
            drained_backends.insert((cluster, backend.address));
        }
    }

    if active_backends.is_empty() {
        drained_backends
    } else {
        active_backends
    }
}

impl EndpointRecords {
    /// Returns the desired Kubernetes endpoint slices for the given global and imported services.
    /// Each cluster's backends get separate slices.
    pub(super) fn slices(
        mut self,
        local_cluster: &ClusterName,
        users: &[SliceUser<'_>],
        now: SystemTime,
    ) -> Desired {
        let now = unix_millis(now);

        let mut desired = Desired::new();
        for user in users {
            let selected_backends = select_backends(&self.backends, &self.traffic, user, now);
            for (cluster, mut service) in self.services.remove(&user.name).unwrap_or_default() {
                // Skip the local backends of a global service, whose slices Kubernetes writes
                // itself.
                if user.import.is_none() && cluster == *local_cluster {
                    continue;
                }

                service
                    .backends
                    .retain(|address, _| selected_backends.contains(&(&cluster, *address)));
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
    /// Returns the store watch that covers the cluster `origin`, which is this cluster or a peer.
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

/// Decodes an agent's status report and only keeps which other nodes it can reach, so that the
/// result rarely changes.
fn paths(key_value: &KeyValue) -> Option<(ObjectName, NodeReport)> {
    let node = NodeReport::node_of(&LandbridgeKey::parse(key_value.key.as_bytes()).ok()?)?;
    let NodeReport {
        mut paths,
        mut omitted_paths,
        is_summary,
        silent_clusters,
        sampling,
        confirmed_nodes,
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
            is_summary,
            silent_clusters,
            sampling,
            confirmed_nodes,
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

    /// Returns the data for the endpoint slices of the given global and imported services: their
    /// records and backends in this cluster and all peers, and what is being drained.
    pub(super) fn read(
        &mut self,
        local_origin: &Origin,
        mesh: &PeerExports,
        users: &[SliceUser<'_>],
    ) -> EndpointRecords {
        self.catch_up();

        let mut records = EndpointRecords {
            traffic: self.traffic_records(&local_origin.keyspace.cluster),
            ..EndpointRecords::default()
        };
        let reports = self.reports.records().values().cloned().collect();
        let unreachable = UnreachableNodes::new(&local_origin.keyspace.cluster, &reports);

        // The peers' records are read from their cached copies in the local store.
        let peer_origins = mesh.peers().filter_map(|(name, peer)| {
            let cluster_id =
                ClusterId::new(peer.id.into(), local_origin.cluster_id.max_clusters()).ok()?;
            Some(Origin {
                keyspace: Keyspace::cache(name.clone()),
                cluster_id,
            })
        });
        let shared_names: Vec<_> = users.iter().map(|user| user.name.shared_name()).collect();

        for origin in peer_origins.chain([local_origin.clone()]) {
            let cluster = &origin.keyspace.cluster;
            let mut backend_ips_by_service = Vec::new();
            for (user, name) in users.iter().zip(&shared_names) {
                if let Some(service) = self.service_record(&origin, name) {
                    let backend_ips = service.backends.keys().copied().collect();
                    backend_ips_by_service.push((user.name.clone(), backend_ips));
                    records
                        .services
                        .entry(user.name.clone())
                        .or_default()
                        .insert(cluster.clone(), service);
                }
            }

            // A backend's node only matters if some nodes are unreachable or drained, so avoid
            // decoding the node records otherwise.
            let has_drained_nodes = records
                .traffic
                .drains_of(cluster)
                .any(|drains| !drains.nodes.is_empty());
            let nodes = if unreachable.has_any_of(cluster) || has_drained_nodes {
                self.node_records(&origin)
            } else {
                Vec::new()
            };
            records
                .backends
                .add_peer(cluster, backend_ips_by_service, &nodes, &unreachable);
        }
        records
    }

    /// Returns the records that steer service traffic: what each cluster is draining, and the
    /// traffic settings for this cluster's clients.
    fn traffic_records(&self, local_cluster: &ClusterName) -> TrafficRecords {
        // The store key of a peer cluster's drain record ends in that cluster's name.
        let peer_drains = self
            .drains
            .peers
            .records()
            .iter()
            .filter_map(|(key, drains)| {
                Some((key.rsplit('/').next()?.parse().ok()?, drains.clone()))
            });
        let local_drains = self
            .drains
            .local
            .records()
            .values()
            .map(|drains| (local_cluster.clone(), drains.clone()));
        let clients = self.clients.records().values().next();

        TrafficRecords {
            drains: peer_drains.chain(local_drains).collect(),
            clients: clients.cloned().unwrap_or_default(),
        }
    }

    /// Decodes the record of a service in the cluster `origin`. Returns `None` if it is missing or
    /// invalid.
    fn service_record(&self, origin: &Origin, name: &NamespacedName) -> Option<ClusterService> {
        let key = origin.keyspace.key(&RecordName::Service(name.clone()));
        let value = self.services.for_origin(origin).records().get(&key)?;
        ClusterService::decode(origin, name, value).ok()
    }

    /// Decodes the node records of the cluster `origin`, skipping invalid records.
    fn node_records(&self, origin: &Origin) -> Vec<Node> {
        let records = self.nodes.for_origin(origin).records().iter();
        let nodes =
            records.filter_map(|(key, value)| match origin.keyspace.parse(key.as_bytes()) {
                Ok(RecordName::Node(name)) => Node::decode(origin, &name, value).ok(),
                _ => None,
            });
        nodes.collect()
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
