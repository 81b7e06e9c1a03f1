//! Updates the mesh state when a key in the store is written or deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_kvstore_schema::{
    Canary, ClientTraffic, ClusterConfig, ClusterId, ClusterName, Drains, Epoch, GatewayLease,
    IpOrPrefix, KeyError, Keyspace, Kind, LandbridgeKey, LandbridgeRecord, Layout, LocalPod,
    LocalService, NamespacedName, NumericIdentity, ObjectName, PartialCopy, RecordName,
    RetiredKeys, RoutingKey, ServiceCidrs, TrustBundle, cluster_of_config_key,
    cluster_of_lost_cache_key,
};

use super::hosts::KUBERNETES_API;
use super::{BlockUsers, Mesh, Peer};
use crate::ApplyError;
use crate::address_ranges::Range;
use crate::nodes::topology::{Claim, Topology};
use crate::records::{NodeRecord, Records, own_record, set_record};

/// The prefixes of the store keys that agents read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyPrefix {
    State,
    Cache,
    ClusterConfig,
    Synced,
    Local,
    Shared,
    /// The prefix of records that have the same format as those under `cilium/state`, but that
    /// other clusters must not read.
    PrivateState,
}

impl KeyPrefix {
    fn of(key: &str) -> Option<Self> {
        let mut segments = key.split('/');
        match (segments.next()?, segments.next()?) {
            ("cilium", "state") => Some(Self::State),
            ("cilium", "cache") => Some(Self::Cache),
            ("cilium", "cluster-config") => Some(Self::ClusterConfig),
            ("cilium", "synced") => Some(Self::Synced),
            ("landbridge", "local") if segments.next() == Some("state") => Some(Self::PrivateState),
            ("landbridge", "local") => Some(Self::Local),
            ("landbridge", "shared") => Some(Self::Shared),
            _ => None,
        }
    }
}

impl Mesh {
    /// Applies a change of a key in this cluster's store; without a value, the key was deleted.
    ///
    /// Keys that agents do not read are ignored.
    ///
    /// # Errors
    /// [`ApplyError`], for the log. The record counts as absent until the reason for the error disappears or
    /// the key changes. A policy that cannot be read blocks the pods that it may select.
    pub fn apply(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        self.records.rejected.remove(key);
        let applied = match KeyPrefix::of(key) {
            Some(KeyPrefix::State) if key == Epoch::KEY => self.epochs.apply_own(value),
            Some(KeyPrefix::State) => self.apply_own(key, value, Layout::State),
            Some(KeyPrefix::PrivateState) => self.apply_own(key, value, Layout::Private),
            Some(KeyPrefix::Cache) => self.apply_cached(key, value),
            Some(KeyPrefix::ClusterConfig) => self.apply_config(key, value),
            Some(KeyPrefix::Synced) => self.apply_canary(key, value),
            Some(KeyPrefix::Local) => self.apply_local(key, value),
            Some(KeyPrefix::Shared) => self.apply_shared(key, value),
            None => Ok(()),
        };
        if value.is_none() {
            // Ignore errors for a deleted key, because an invalid key no longer matters once it is
            // gone.
            return Ok(());
        }

        // Remember why the store record was rejected, so that `Mesh::problems` can report it to
        // operators. Avoid reporting an error twice: that method already detects address conflicts,
        // cluster ID conflicts and invalid state records, such as those of nodes and services.
        applied.inspect_err(|error| {
            let is_counted_elsewhere = match error {
                ApplyError::Record(_) => {
                    let prefix = KeyPrefix::of(key);
                    matches!(
                        prefix,
                        Some(KeyPrefix::State | KeyPrefix::PrivateState | KeyPrefix::Cache)
                    )
                }
                ApplyError::Claim { .. } | ApplyError::ClusterId { .. } => true,
                _ => false,
            };
            if !is_counted_elsewhere {
                self.records.rejected.insert(key.to_owned(), error.clone());
            }
        })
    }

    /// Applies a change to one of this cluster's state records, such as a node, identity, IP or
    /// service record.
    fn apply_own(
        &mut self,
        key: &str,
        value: Option<&[u8]>,
        layout: Layout,
    ) -> Result<(), ApplyError> {
        let keyspace = Keyspace {
            layout,
            cluster: self.local.cluster.clone(),
        };
        let Some(name) = parse_record_name(&keyspace, key)? else {
            return Ok(());
        };

        // A record briefly exists under two store keys while it moves between the prefix that other
        // clusters read and the prefix that is hidden from them. Ignore the deletion of one key
        // while the other remains.
        let key_exists = value.is_some();
        let was_known = self.records.own.contains(&name);
        let must_apply = self
            .records
            .private_keys
            .update(&name, layout, key_exists, was_known);
        if !must_apply {
            return Ok(());
        }

        if name.kind() == Kind::Nodes {
            self.caches.own_topology = None;
            self.caches.next_topology.take();
        }

        // Compare the state before and after the update, to find the map entries to recompute.
        let cluster = self.local.cluster.clone();
        let old_backend_node = self.backend_node(&cluster, &name);
        let was_in_rules = self.is_in_rules(&cluster, &name);
        let movable_address = self.movable_address(&name);

        let applied = self.records.own.apply(name.clone(), value);
        if let Some(earlier) = &movable_address {
            self.note_if_withdrawn(earlier);
        }
        self.note_change(&cluster, &name, old_backend_node);
        self.note_rules(&cluster, &name, was_in_rules);
        Ok(applied?)
    }

    /// Applies a change to a remote cluster's record that is cached in the local store, and marks
    /// the affected map entries for recomputation. Fails if the record is invalid or claims an
    /// address of the local cluster.
    fn apply_cached(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        if let Some(peer) = Epoch::peer_of(key) {
            return self.epochs.apply_copy(peer, key, value);
        }
        if let Some(peer) = cluster_of_lost_cache_key(key) {
            self.set_cache_lost(peer, value.is_some());
            return Ok(());
        }
        if let Some(peer) = PartialCopy::peer_of(key) {
            return self.apply_partial_copy(cluster_in_key(key, peer)?, key, value);
        }

        // Extract the cluster name from the key `cilium/cache/<kind>/v1/<cluster>/…`.
        let Some(cluster) = key.split('/').nth(4) else {
            return Ok(());
        };
        let cluster = cluster_in_key(key, cluster)?;
        if cluster == self.local.cluster {
            return Err(ApplyError::OwnCluster {
                key: key.to_owned(),
            });
        }

        let keyspace = Keyspace::cache(cluster.clone());
        let Some(name) = parse_record_name(&keyspace, key)? else {
            return Ok(());
        };

        if name.kind() == Kind::Nodes {
            self.caches.next_topology.take();
        }

        // Compare the state before and after the update, to find the map entries to recompute. Do
        // so even if the new value is invalid, because the record then counts as absent.
        let old_backend_node = self.backend_node(&cluster, &name);
        let was_in_rules = self.is_in_rules(&cluster, &name);
        let applied = self.peer(&cluster).records.apply(name.clone(), value);
        if let RecordName::Identity(identity) = &name {
            self.note_peer_identity(&cluster, *identity);
        }
        if let RecordName::Ip(ip) = &name {
            self.caches.block_users.update(
                &cluster,
                &self.records.peers[&cluster].records,
                ip.covered().network(),
            );
        }
        self.note_change(&cluster, &name, old_backend_node);
        self.note_rules(&cluster, &name, was_in_rules);
        applied?;

        self.forget_if_empty(&cluster);
        if value.is_some() {
            self.check_claim(&cluster, key, &name)
        } else {
            Ok(())
        }
    }

    /// Applies a change of a cluster's configuration, which holds its ID and encryption settings.
    fn apply_config(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        let cluster = cluster_of_config_key(key.as_bytes())?;
        let decoded = value
            .map(|value| ClusterConfig::decode(&cluster, self.local.id.max_clusters(), value))
            .transpose();
        let config = decoded.as_ref().ok().and_then(Option::as_ref);

        // Keep the local cluster's encryption mode if its configuration disappears, because its
        // nodes still exist.
        if config.is_some() || cluster != self.local.cluster {
            self.set_encryption(
                &cluster,
                config.and_then(|config| config.capabilities.encryption.clone()),
            );
        }
        if cluster == self.local.cluster {
            return Ok(());
        }

        if value.is_none() {
            self.epochs.forget_peer(&cluster);
        }
        if self.peer(&cluster).config.as_ref() != config {
            self.peer(&cluster).config = config.cloned();
            let forwarding = config.and_then(|config| config.capabilities.forwarding.clone());
            self.set_forwarding(&cluster, forwarding);
            self.caches.own_topology = None;
            self.caches.next_topology.take();
            self.policies.set_aliases(self.aliases());
            self.recompute();
        }
        self.set_ids();
        self.update_synced_clusters();
        self.forget_if_empty(&cluster);

        // An invalid configuration or a conflicting cluster ID is reported last, because the remote
        // cluster's state must be updated even in those cases.
        let Some(ClusterConfig { id, .. }) = decoded? else {
            return Ok(());
        };
        match self.cluster_with_id(id, &cluster) {
            Some(holder) => Err(ApplyError::ClusterId {
                holder: holder.clone(),
                cluster,
                id,
            }),
            None => Ok(()),
        }
    }

    /// Handles the creation or deletion of a sync canary. This store key signals that all of a peer
    /// cluster's records of one kind have been copied to the local store.
    fn apply_canary(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        let canary = match Canary::parse(key.as_bytes()) {
            Ok(canary) => canary,
            Err(KeyError::OtherKeyspace { .. }) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let cluster = canary.keyspace.cluster;
        if cluster == self.local.cluster || canary.keyspace.layout != Layout::Cache {
            return Ok(());
        }

        let synced = &mut self.peer(&cluster).records.synced;
        if value.is_some() {
            synced.insert(canary.kind);
        } else {
            synced.remove(&canary.kind);
            self.forget_if_empty(&cluster);
        }
        self.update_synced_clusters();
        Ok(())
    }

    fn update_synced_clusters(&mut self) {
        const KINDS: [Kind; 4] = [Kind::Nodes, Kind::Identities, Kind::Ips, Kind::Services];
        let synced = self
            .records
            .peers
            .iter()
            .filter(|(_, Peer { records, .. })| {
                records.id().is_some() && KINDS.iter().all(|kind| records.synced.contains(kind))
            });
        self.caches.synced_clusters = synced.map(|(cluster, _)| cluster.clone()).collect();
    }

    /// Applies a change to a store key under `landbridge/local`, by passing it to the handler for
    /// its kind of record. Unknown keys are ignored.
    fn apply_local(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        let parsed_key = LandbridgeKey::parse(key.as_bytes())?;
        if parsed_key == ServiceCidrs::key() {
            return self.apply_service_cidrs(key, value);
        }
        if parsed_key == RetiredKeys::key() {
            return self.apply_retired_keys(key, value);
        }
        if parsed_key == ClientTraffic::key() {
            return self.apply_client_traffic(key, value);
        }
        if let Some(node) = GatewayLease::node_of(key) {
            self.apply_gateway_lease(node, value);
            return Ok(());
        }

        let segments: Vec<_> = parsed_key.segments().collect();
        match segments[..] {
            ["confirmations", peer] => {
                self.epochs
                    .apply_confirmations(cluster_in_key(key, peer)?, key, value)
            }
            ["stale-peers", peer] => {
                self.set_stale(&cluster_in_key(key, peer)?, value.is_some());
                Ok(())
            }
            ["peer-drains", peer] => self.apply_drains(&cluster_in_key(key, peer)?, key, value),
            ["peer-trust-bundles", peer] => {
                self.apply_trust_bundle(&cluster_in_key(key, peer)?, key, value)
            }
            ["peer-authentication-rules", peer] => {
                self.apply_authentication_rules(&cluster_in_key(key, peer)?, key, value)
            }
            ["prefilters", name] => self.apply_prefilter(name, key, value),
            ["bgp", folder, name] => self.apply_bgp(folder, name, key, value),
            ["routing", ..] => self.apply_routing(key, value),
            ["pods", namespace, name] => {
                self.apply_pod(&object_in_key(key, namespace, name)?, key, value)
            }
            ["services", namespace, name] => {
                self.apply_service(&object_in_key(key, namespace, name)?, key, value)
            }
            ["policies", namespace, name] => {
                self.apply_policy(object_in_key(key, namespace, name)?, key, value)
            }
            _ => Ok(()),
        }
    }

    /// Updates this cluster's service CIDRs and load balancer address pool from their store record.
    fn apply_service_cidrs(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        self.recompute();
        let decoded = value
            .map(|value| ServiceCidrs::decode(key, value))
            .transpose()?;
        let record = decoded.unwrap_or_default();
        self.records.service_cidrs = record.cidrs;
        self.records.load_balancer_pool = record.load_balancer_pool;
        Ok(())
    }

    /// Applies a change to the list of WireGuard keys that an administrator has told nodes to
    /// replace.
    fn apply_retired_keys(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        self.recompute();
        self.encryption.retired = value
            .map(|value| RetiredKeys::decode(key, value))
            .transpose()?
            .unwrap_or_default();
        Ok(())
    }

    fn apply_client_traffic(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        let applied = set_record(key, value, |clients| {
            self.traffic.set_clients(clients.unwrap_or_default());
        });
        self.note_traffic();
        Ok(applied?)
    }

    /// Records whether a node holds the lease which shows that its agent serves Gateways.
    fn apply_gateway_lease(&mut self, node: ObjectName, value: Option<&[u8]>) {
        if value.is_some() {
            self.records.gateway_leases.insert(node);
        } else {
            self.records.gateway_leases.remove(&node);
        }
        self.note_gateway_addresses();
    }

    /// Applies a change to the store record of a Gateway, a route or a certificate.
    fn apply_routing(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        let Some(name) = RoutingKey::parse(key) else {
            return Ok(());
        };

        self.caches.route_needs.take();
        let is_gateway = matches!(name, RoutingKey::Gateway(_));
        let applied = Arc::make_mut(&mut self.records.routing).apply(name, key, value);
        if is_gateway {
            self.note_gateway_addresses();
        }

        // The backends of routes decide how the address of a Gateway is announced.
        if let Some(changes) = &mut self.changes {
            changes.bgp |= self.records.bgp.has_sessions();
        }
        Ok(applied?)
    }

    fn set_stale(&mut self, peer: &ClusterName, is_stale: bool) {
        self.note_cluster_health(&BTreeSet::from([peer.clone()]));
        if is_stale {
            self.records.stale_peers.insert(peer.clone());
        } else {
            self.records.stale_peers.remove(peer);
        }
        self.note_staleness(peer);
    }

    fn apply_shared(&mut self, key: &str, value: Option<&[u8]>) -> Result<(), ApplyError> {
        let cluster = self.local.cluster.clone();
        if key == Drains::key().to_string() {
            self.apply_drains(&cluster, key, value)
        } else if key == TrustBundle::key().to_string() {
            self.apply_trust_bundle(&cluster, key, value)
        } else {
            Ok(())
        }
    }

    fn apply_drains(
        &mut self,
        cluster: &ClusterName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let applied = set_record(key, value, |drains| {
            self.traffic.set_drains(cluster, drains.unwrap_or_default());
        });
        self.note_traffic();
        Ok(applied?)
    }

    /// Applies a change to a service of the local cluster, and invalidates the state that depends
    /// on its cluster IPs, external addresses and announced load balancer addresses.
    fn apply_service(
        &mut self,
        name: &NamespacedName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let old_service = self.records.services.get(name).cloned();
        let applied = own_record(&mut self.records.services, name.clone(), key, value);

        let old_service = old_service.as_ref();
        let new_service = self.records.services.get(name);

        let old_cluster_ips = old_service.map(|service| &service.addresses);
        let new_cluster_ips = new_service.map(|service| &service.addresses);
        if new_cluster_ips != old_cluster_ips {
            self.caches.own_topology = None;
            self.caches.next_topology.take();
        }

        let external_ips = |service: Option<&LocalService>| {
            service.map(|service| {
                let addresses = service.external.addresses.iter();
                let addresses = addresses.chain(service.external_cluster_ips());
                addresses.copied().collect::<Vec<_>>()
            })
        };
        self.are_external_ranges_changed |= external_ips(new_service) != external_ips(old_service);

        self.note_service(name, old_service);
        self.note_local_service(name);
        if *name == *KUBERNETES_API {
            self.note_api_servers();
        }
        Ok(applied?)
    }

    /// Applies a change to a pod of the local cluster. A pod whose security identity does not
    /// belong to this cluster is rejected.
    fn apply_pod(
        &mut self,
        name: &NamespacedName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let is_on_this_node = self
            .observed
            .endpoints
            .values()
            .any(|endpoint| endpoint.pod == *name);
        let old_pod = self.records.pods.get(name).cloned();
        let applied = own_record(&mut self.records.pods, name.clone(), key, value);

        // Recompute the policy rules if they depend on the old or new version of the pod, or if the
        // pod runs on this node.
        let mut pod_versions = old_pod.iter().chain(self.records.pods.get(name));
        let is_in_rules = |pod: &LocalPod| {
            self.policies.depend_on(
                &self.local.cluster,
                NumericIdentity(pod.identity),
                &pod.named_ports,
            ) || self.needs_address_of(pod)
        };
        if pod_versions.any(is_in_rules) {
            self.policies.note_cluster(&self.local.cluster);
            self.note_policies();
        } else if is_on_this_node {
            self.note_policies();
        }
        applied?;

        let Some(pod) = self.records.pods.get(name) else {
            return Ok(());
        };
        let identity = NumericIdentity(pod.identity);
        if !self.local.id.owns(identity) {
            self.records.pods.remove(name);
            return Err(ApplyError::PodIdentity {
                key: key.to_owned(),
                identity,
                cluster: self.local.id,
            });
        }

        if is_on_this_node {
            self.follow_local_pod(name);
        }
        Ok(())
    }

    /// Returns an error if a remote cluster's record claims an address of the local cluster.
    ///
    /// Such a record is kept but not used, because the local cluster may release the address later.
    fn check_claim(
        &mut self,
        cluster: &ClusterName,
        key: &str,
        name: &RecordName,
    ) -> Result<(), ApplyError> {
        // The remote record is checked against an index of the local cluster's addresses. Take that
        // index out of the cache until the check is done, or build it if it is not cached.
        let own_topology = self.caches.own_topology.take().unwrap_or_else(|| {
            let nodes = self
                .records
                .own
                .nodes()
                .iter()
                .map(|(name, record)| (&self.local.cluster, name, record.node()));
            let prefers_ipv6 = false;
            Topology::new(
                &self.local.cluster,
                prefers_ipv6,
                self.translations(),
                self.service_addresses(),
                nodes,
                None,
            )
        });

        let claims = self.claimed_addresses(cluster, name);
        let conflict = claims.into_iter().find_map(|claim| {
            match own_topology.claim(cluster, Range::prefix(claim.covered())) {
                Claim::Foreign(owner) => Some((claim.to_string(), owner)),
                Claim::Own(_) | Claim::Free => None,
            }
        });
        self.caches.own_topology = Some(own_topology);

        conflict.map_or(Ok(()), |(address, owner)| {
            Err(ApplyError::Claim {
                key: key.to_owned(),
                address,
                owner,
            })
        })
    }

    /// Returns the addresses and CIDRs that a remote cluster's IP, node or service record uses.
    fn claimed_addresses(&self, cluster: &ClusterName, name: &RecordName) -> Vec<IpOrPrefix> {
        match (name, self.records.peers.get(cluster)) {
            (RecordName::Ip(ip), _) => vec![*ip],
            (RecordName::Node(node), Some(Peer { records, .. })) => records
                .nodes()
                .get(node)
                .and_then(NodeRecord::node)
                .map_or_default(|node| node.claims().collect()),
            (RecordName::Service(service), Some(Peer { records, .. })) => {
                records.services().get(service).map_or_default(|service| {
                    service
                        .backends()
                        .map(|(ip, _)| IpOrPrefix::address(*ip))
                        .collect()
                })
            }
            _ => Vec::new(),
        }
    }

    /// Returns the configuration and records of a remote cluster, which start out empty if the
    /// cluster is new.
    fn peer(&mut self, cluster: &ClusterName) -> &mut Peer {
        self.records
            .peers
            .entry(cluster.clone())
            .or_insert_with(|| Peer {
                config: None,
                records: Records::new(Keyspace::cache(cluster.clone()), None),
            })
    }

    fn forget_if_empty(&mut self, cluster: &ClusterName) {
        if self
            .records
            .peers
            .get(cluster)
            .is_some_and(|peer| peer.config.is_none() && peer.records.is_empty())
        {
            self.records.peers.remove(cluster);
        }
    }

    /// Returns the other cluster that prevents `cluster` from using the cluster ID `id`, if any. If
    /// several clusters claim an ID, the local cluster wins, and otherwise the peer whose name
    /// sorts first.
    pub(super) fn cluster_with_id(
        &self,
        id: ClusterId,
        cluster: &ClusterName,
    ) -> Option<&ClusterName> {
        if id == self.local.id {
            return Some(&self.local.cluster);
        }
        let mut claimants = self
            .records
            .peers
            .iter()
            .filter(|(_, peer)| peer.config.as_ref().is_some_and(|config| config.id == id));
        claimants
            .next()
            .map(|(name, _)| name)
            .filter(|name| *name != cluster)
    }

    /// Assigns each cluster the ID from its configuration, unless another cluster has it.
    fn set_ids(&mut self) {
        let ids: Vec<_> = self
            .records
            .peers
            .iter()
            .map(|(cluster, peer)| {
                let id = peer.config.as_ref().map(|config| config.id);
                id.filter(|id| self.cluster_with_id(*id, cluster).is_none())
            })
            .collect();
        for (peer, id) in self.records.peers.values_mut().zip(ids) {
            peer.records.set_id(id);
        }

        // Rebuild the index of the remote clusters' IP records, because a change of cluster ID can
        // make a record valid or invalid.
        self.caches.block_users = BlockUsers::new(
            self.records
                .peers
                .iter()
                .map(|(cluster, peer)| (cluster, &peer.records)),
        );
    }
}

/// Tracks the local records that are hidden from other clusters under a [`Layout::Private`] store
/// key. Each record's name maps to whether it also exists under a [`Layout::State`] key, which
/// other clusters can read. Both keys exist briefly when the record's namespace starts or stops
/// being shared with other clusters.
#[derive(Clone, Debug, Default)]
pub(super) struct PrivateKeys(BTreeMap<RecordName, bool>);

impl PrivateKeys {
    /// Tracks that a record's public or private store key was written or deleted. `is_known` says
    /// whether the record existed before. Returns `false` if a deletion must be ignored because the
    /// record still exists under its other key.
    fn update(&mut self, name: &RecordName, layout: Layout, exists: bool, is_known: bool) -> bool {
        if layout != Layout::Private {
            return self.0.get_mut(name).is_none_or(|is_public| {
                *is_public = exists;
                exists
            });
        }

        if exists {
            self.0.entry(name.clone()).or_insert(is_known);
            return true;
        }
        self.0.remove(name) != Some(true)
    }
}

/// Validates a cluster name that is part of the store key `key`.
fn cluster_in_key(key: &str, cluster: &str) -> Result<ClusterName, ApplyError> {
    ClusterName::new(cluster).map_err(|_| ApplyError::Name {
        key: key.to_owned(),
        part: "cluster",
    })
}

/// Validates the namespace and name of a Kubernetes object that are part of the store key `key`.
fn object_in_key(key: &str, namespace: &str, name: &str) -> Result<NamespacedName, ApplyError> {
    NamespacedName::new(namespace, name).map_err(|_| ApplyError::Name {
        key: key.to_owned(),
        part: "object",
    })
}

/// Parses a store key into the name of its record. Returns `None` if the key is outside `keyspace`.
fn parse_record_name(keyspace: &Keyspace, key: &str) -> Result<Option<RecordName>, KeyError> {
    match keyspace.parse(key.as_bytes()) {
        Ok(name) => Ok(Some(name)),
        Err(KeyError::OtherKeyspace { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}
