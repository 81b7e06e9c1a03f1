//! The state of the mesh: all records of all clusters, and the pods of this node.

mod address_names;
mod apply;
mod authentication;
mod bgp;
mod block_users;
mod changes;
mod edge;
mod encryption;
mod explain;
mod fences;
mod forwarding;
mod hosts;
mod interest;
mod other_cni;
mod pass;
mod proxied_services;
mod service_address;
mod settings;
mod translations;
mod withdrawals;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::{Arc, OnceLock};

use landbridge_bpf_maps::NodeNumber;
use landbridge_kvstore_schema::{
    AppliedDrains, ClusterConfig, ClusterName, FailoverReport, IpPrefix, Keyspace, LocalPod,
    LocalService, NamespacedName, Node, NumericIdentity, ObjectName, cluster_of_config_key,
};

use crate::announcement::announcing_node::{Announcements, Gateways};
use crate::announcement::bgp::BgpConfig;
use crate::forwarding::ForwardedRoutes;
use crate::nodes::ipcache::Ipcache;
use crate::nodes::numbers::NodeNumbers;
use crate::nodes::topology::Topology;
use crate::policy::Policies;
use crate::prefilter::PrefilterLists;
use crate::records::{MeshNode, Records};
use crate::routing::{RouteNeeds, Routing};
use crate::services::has_uncounted_traffic;
use crate::services::reserved_ports::ReservedPorts;
use crate::services::slow_start::{SlowStart, SlowStarts};
use crate::services::traffic::Traffic;
use crate::services::{HealthCheck, ServiceSummary, Services, ServicesInMaps};
use crate::{
    AddressConflict, ApplyError, CalledService, ClaimKind, DrainedBackends, Encryption,
    MapContents, PathMtus, PathQuality, Problem, ProxyRules, Reachability,
};

pub use address_names::AddressName;
use apply::PrivateKeys;
pub use authentication::WantedCertificates;
use block_users::BlockUsers;
use changes::Changes;
pub use edge::ReturnProbe;
pub use explain::faults::{ClusterPart, Part, UnknownPart};
pub use explain::preview::{ChangedVerdict, Effect, Preview, SeenConnection, SeenEndpoint};
use fences::Epochs;
pub use fences::Fences;
pub use hosts::HostSettings;
use hosts::Hosts;
pub use interest::AwaitedRecords;
use interest::RecordInterest;
pub use other_cni::OtherCni;
use other_cni::UnmanagedPods;
use pass::LastPass;

use crate::names::{LocalEndpoint, LocalNode};
pub use explain::trace::{
    Arrival, Departure, Destination, FirstPacket, LiveMaps, MissingPeer, MissingRule, NextHop,
    Obstacle, PolicyFinding, Question, Sender, Step, StepKind, Way,
};
pub use pass::{NodeChange, Pass, PassScope};
pub use service_address::ServiceAddressError;
pub use settings::{MeshSettings, PodRecords};

/// Collects the records of all clusters and computes the map contents of this node.
#[derive(Clone, Debug)]
pub struct Mesh {
    local: LocalNode,
    settings: MeshSettings,
    records: StoreRecords,
    observed: Observations,
    caches: Caches,

    /// The network policies and the rule sets that result from them.
    policies: Policies,
    /// Which records of other clusters this node reads.
    interest: RecordInterest,
    /// The map entries of the host firewall.
    hosts: Hosts,
    /// The encryption modes of all clusters.
    encryption: Encryption,
    /// Tracks how far other nodes have applied this cluster's record changes, to identify the nodes
    /// that may still attribute a reused IP to its previous pod.
    epochs: Epochs,
    /// The drains and traffic shifts with which operators move service traffic away from backends.
    traffic: Traffic,
    /// The backends that have recently become healthy, and whose traffic is still ramping up.
    slow_start: SlowStart,
    /// The index of each other node in the `NODES` map.
    numbers: NodeNumbers,
    /// What has changed since the map contents were last computed, or `None` if everything has to
    /// be recomputed.
    changes: Option<Changes>,
    /// Whether the external addresses of a service may have changed since the last call of
    /// [`Mesh::take_external_change`].
    are_external_ranges_changed: bool,
    /// Whether an incremental update may have made the reported problems, such as address
    /// conflicts, outdated. A full recomputation of the map contents refreshes them.
    has_old_problems: bool,
}

/// The records that have been read from this cluster's store.
#[derive(Clone, Debug)]
struct StoreRecords {
    /// Whether the agent currently has a complete copy of the store's keys.
    complete: bool,
    /// Whether the store has been read completely at least once.
    was_complete: bool,
    /// The nodes, identities, IPs and shared services of this cluster.
    own: Records,
    /// Tracks which of this cluster's records are private, and so hidden from other clusters.
    private_keys: PrivateKeys,
    /// The configuration and records of the other clusters.
    peers: BTreeMap<ClusterName, Peer>,
    /// The remote clusters whose cached records may be outdated.
    stale_peers: BTreeSet<ClusterName>,
    /// The pods of this cluster.
    pods: BTreeMap<NamespacedName, LocalPod>,
    /// The last known records of the pods on this node. The record of a pod may be deleted before
    /// the pod has terminated.
    last_pods: BTreeMap<NamespacedName, LocalPod>,
    /// The services of this cluster.
    services: BTreeMap<NamespacedName, LocalService>,
    /// The CIDRs of this cluster's services.
    service_cidrs: Vec<IpPrefix>,
    /// The CIDRs from which load balancer addresses are allocated.
    load_balancer_pool: Vec<IpPrefix>,
    /// The last known addresses of the Kubernetes API servers.
    api_servers: Vec<IpAddr>,
    /// The CIDRs of all `Prefilter` objects.
    prefilters: PrefilterLists,
    bgp: BgpConfig,
    /// The Gateways, routes and certificates.
    routing: Arc<Routing>,
    /// The nodes whose agents are running and serve Gateways.
    gateway_leases: BTreeSet<ObjectName>,
    /// The store keys whose values were rejected, each with its error. This excludes the rejected
    /// keys that are already tracked per cluster, in [`Records`].
    rejected: BTreeMap<String, ApplyError>,
}

impl StoreRecords {
    fn new(local: &LocalNode) -> Self {
        Self {
            complete: false,
            was_complete: false,
            own: Records::new(Keyspace::state(local.cluster.clone()), Some(local.id)),
            private_keys: PrivateKeys::default(),
            peers: BTreeMap::new(),
            stale_peers: BTreeSet::new(),
            pods: BTreeMap::new(),
            last_pods: BTreeMap::new(),
            services: BTreeMap::new(),
            service_cidrs: Vec::new(),
            load_balancer_pool: Vec::new(),
            api_servers: Vec::new(),
            prefilters: PrefilterLists::new(),
            bgp: BgpConfig::default(),
            routing: Arc::default(),
            gateway_leases: BTreeSet::new(),
            rejected: BTreeMap::new(),
        }
    }
}

/// The inputs that the agent observes itself instead of reading them from the store, such as local
/// pods and the results of health probes.
#[derive(Clone, Debug, Default)]
struct Observations {
    /// The addresses of this node's interfaces, except for host-local addresses.
    node_addresses: BTreeSet<IpAddr>,
    /// The pods of this node, by address.
    endpoints: BTreeMap<IpAddr, LocalEndpoint>,
    /// The pods on this node that Landbridge does not manage, because another CNI connects them.
    unmanaged: UnmanagedPods,
    /// Which nodes answer health probes.
    reachability: Reachability,
    /// What health probes have measured about the network paths to reachable nodes, such as which
    /// paths are lossy or slow.
    quality: PathQuality,
    /// The IDs of the clusters that had backends in the BPF maps when the agent started. These
    /// backends stay in use without waiting for health probes to verify the network path.
    in_use_at_start: BTreeSet<u16>,
    /// The path MTUs that probes have discovered.
    path_mtus: PathMtus,
    /// The paths that the forwarder has chosen.
    forwarded_routes: Arc<ForwardedRoutes>,
    /// The load balancer addresses that this node should announce, but cannot.
    address_conflicts: BTreeMap<IpAddr, AddressConflict>,
}

/// Indexes over the store records, and results cached from the last computation of the map
/// contents.
#[derive(Clone, Debug, Default)]
struct Caches {
    /// The connected clusters that have a cluster ID and have marked every kind of record as fully
    /// published.
    synced_clusters: Arc<[ClusterName]>,
    /// An index from each /16 (IPv4) or /64 (IPv6) prefix to the connected clusters that have
    /// published addresses within it.
    block_users: BlockUsers,
    /// The service ports that Gateway API routes refer to, computed on first use.
    route_needs: OnceLock<RouteNeeds>,
    /// The nodes and addresses of this cluster alone, used to detect records of other clusters that
    /// claim a local address.
    own_topology: Option<Topology>,
    /// The nodes and address owners from which the map contents were last computed.
    last_topology: Option<Topology>,
    /// The topology for the next full pass, if something has needed it before that pass. It is
    /// computed on first use, and dropped when a node, a cluster configuration or a cluster IP changes.
    next_topology: OnceLock<Topology>,
    /// The intermediate results that incremental updates of the map contents reuse.
    last_pass: LastPass,
    /// The IDs, addresses and failover state of the services when the map contents were last
    /// computed.
    services_in_maps: ServicesInMaps,
    /// The L7 and mTLS rules for the proxy, as of the last computation of the map contents.
    proxy_rules: Arc<ProxyRules>,
}

/// Configuration and records of another cluster.
#[derive(Clone, Debug)]
struct Peer {
    config: Option<ClusterConfig>,
    records: Records,
}

impl Mesh {
    /// Creates the mesh state before any store records have been read.
    ///
    /// `actual` holds the current contents of the BPF maps. Nodes keep their indexes in the `NODES`
    /// map, so that an agent restart does not change the maps.
    pub fn new(local: LocalNode, settings: MeshSettings, actual: &MapContents) -> Self {
        let in_use_at_start = actual
            .services
            .values()
            .flat_map(|spec| &spec.backends)
            .map(|backend| backend.cluster)
            .collect();

        let mut policies = Policies::default();
        policies.inherit_rule_sets(actual);

        Self {
            records: StoreRecords::new(&local),
            observed: Observations {
                in_use_at_start,
                ..Observations::default()
            },
            caches: Caches::default(),
            policies,
            interest: RecordInterest::default(),
            hosts: Hosts::new(actual),
            encryption: Encryption::new(
                local.cluster.clone(),
                settings.link_mtu,
                &actual.encrypted,
            ),
            epochs: Epochs::default(),
            traffic: Traffic::default(),
            slow_start: SlowStart::default(),
            numbers: NodeNumbers::new(&actual.nodes),
            changes: None,
            are_external_ranges_changed: false,
            has_old_problems: false,
            local,
            settings,
        }
    }

    /// Lets a test adjust the settings of a mesh that a shared fixture has built.
    #[cfg(test)]
    pub(crate) const fn settings_mut(&mut self) -> &mut MeshSettings {
        &mut self.settings
    }

    /// Lets a test treat a mesh that a shared fixture has built as that of a restarted agent.
    #[cfg(test)]
    pub(crate) fn inherit_rule_sets(&mut self, actual: &MapContents) {
        self.policies.inherit_rule_sets(actual);
    }

    /// Resumes the slow starts that were in progress before the agent restarted.
    pub fn resume_slow_starts(&mut self, starts: SlowStarts) {
        self.slow_start = SlowStart::restore(starts);
    }

    /// Returns the backends that have just become healthy, and get fewer connections.
    pub fn slow_starts(&self) -> SlowStarts {
        self.slow_start.current()
    }

    /// Sets the addresses of this node's interfaces. They may include addresses that are missing
    /// from the node record, such as a virtual IP of keepalived.
    pub fn set_node_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        if addresses != self.observed.node_addresses {
            self.recompute();
            self.observed.node_addresses = addresses;
        }
    }

    /// Sets whether the agent has a complete copy of this cluster's store. [`Mesh::desired`]
    /// returns empty map contents until the copy has been complete once.
    pub fn set_complete(&mut self, complete: bool) {
        self.recompute();
        self.records.complete = complete;
        self.records.was_complete |= complete;
    }

    /// Whether the agent has a complete copy of the store. Only then is it safe to delete the BPF
    /// map entries for which no store record is known.
    pub const fn is_complete(&self) -> bool {
        self.records.complete
    }

    /// Replaces the pods of this node, keyed by IP address, and marks the map entries that depend
    /// on them for recomputation.
    pub fn set_endpoints(&mut self, endpoints: BTreeMap<IpAddr, LocalEndpoint>) {
        let endpoints = endpoints
            .into_iter()
            .map(|(ip, endpoint)| (ip.to_canonical(), endpoint))
            .collect();

        // A node that accepts no new pods, as during a CNI migration, translates service addresses
        // only while it still has pods that Landbridge manages. Recompute all map contents if
        // translation starts or stops.
        let served_before = self.serves();
        let old_endpoints = std::mem::replace(&mut self.observed.endpoints, endpoints);
        if served_before != self.serves() {
            self.recompute();
        }

        if let Some(changes) = &mut self.changes {
            changes.policies = true;
            let changed_endpoints = old_endpoints
                .iter()
                .filter(|(ip, endpoint)| self.observed.endpoints.get(ip) != Some(endpoint));
            changes
                .addresses
                .extend(changed_endpoints.map(|(ip, _)| ip));
        }

        let endpoints = self.observed.endpoints.values();
        let pods: BTreeSet<_> = endpoints.map(|endpoint| endpoint.pod.clone()).collect();
        self.records.last_pods.retain(|pod, _| pods.contains(pod));
        for pod in &pods {
            self.follow_local_pod(pod);
        }
    }

    /// Sets which nodes answer health probes.
    pub fn set_reachability(&mut self, reachability: &Reachability) {
        self.note_reachability(reachability);
        self.observed.reachability.clone_from(reachability);
    }

    /// Sets the measured quality of the paths to reachable nodes. Returns whether it has changed.
    pub fn set_path_quality(&mut self, quality: &PathQuality) -> bool {
        let mut quality = quality.clone();

        // Health probes normally have to verify the network path to a cluster first. Exempt the
        // clusters that were in use before the agent restarted, so that their backends stay in use.
        let was_in_use = |peer: &Peer| {
            peer.records
                .id()
                .is_some_and(|id| self.observed.in_use_at_start.contains(&id.get()))
        };
        if let Some(proven) = &mut quality.proven {
            proven.extend(
                self.records
                    .peers
                    .iter()
                    .filter(|(_, peer)| was_in_use(peer))
                    .map(|(cluster, _)| cluster.clone()),
            );
        }

        if self.records.complete {
            // A cluster that is disconnected and later reconnected must pass the health probes
            // again, even if it was in use when the agent started.
            let ids: BTreeSet<u16> = self
                .records
                .peers
                .values()
                .filter_map(|peer| Some(peer.records.id()?.get()))
                .collect();
            self.observed.in_use_at_start.retain(|id| ids.contains(id));
        }

        let has_changed = quality != self.observed.quality;
        if has_changed {
            self.note_quality(&quality);
            self.observed.quality = quality;
        }
        has_changed
    }

    pub const fn path_quality(&self) -> &PathQuality {
        &self.observed.quality
    }

    /// Sets the path MTUs that probes have discovered. Returns whether they have changed.
    pub fn set_path_mtus(&mut self, mtus: &PathMtus) -> bool {
        let has_changed = self.observed.path_mtus != *mtus;
        if has_changed {
            self.observed.path_mtus.clone_from(mtus);
            self.recompute();
        }
        has_changed
    }

    pub const fn path_mtus(&self) -> &PathMtus {
        &self.observed.path_mtus
    }

    /// Sets the load balancer addresses that this node should announce, but cannot.
    pub fn set_address_conflicts(&mut self, conflicts: BTreeMap<IpAddr, AddressConflict>) {
        self.observed.address_conflicts = conflicts;
    }

    /// Sets the backends, by service and cluster, that a failure drill removes from load balancing
    /// to simulate an outage. Returns whether this set has changed.
    pub fn set_withdrawn<'a>(&mut self, parts: impl Iterator<Item = &'a ClusterPart>) -> bool {
        let withdrawn = parts.filter_map(|ClusterPart { cluster, part }| match part {
            Part::Service(service) => Some((service.clone(), cluster.clone())),
            Part::AllNodes | Part::Node(_) | Part::DirectLinks | Part::BorderLinks(_) => None,
        });
        let has_changed = self.traffic.set_withdrawn(withdrawn.collect());
        if has_changed {
            self.note_traffic();
        }
        has_changed
    }

    /// Sets the current time in milliseconds since the Unix epoch. It drives gradual traffic shifts
    /// and the slow start of backends that have just become healthy.
    pub fn set_time(&mut self, now: i64) {
        let was_set_back = now < self.traffic.now();
        if self.traffic.set_time(now) {
            self.note_traffic();
        }

        if self
            .encryption
            .next_expiry()
            .is_some_and(|expiry| expiry <= now)
        {
            self.recompute();
        }

        if let Some(changes) = &mut self.changes {
            changes
                .services
                .extend(self.slow_start.due(now, was_set_back).cloned());
        }
    }

    /// Returns when the passage of time next changes the map contents, in milliseconds
    /// since 1970. This is the next step of a gradual traffic shift or slow start, or the expiry of
    /// a block on unencrypted packets.
    pub fn next_traffic_change(&self) -> Option<i64> {
        [
            self.traffic.next_change(),
            self.slow_start.next_change(),
            self.encryption.next_expiry(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the global services that are failing over: this node sends some or all of their new
    /// connections to clusters other than the preferred clusters.
    pub const fn failovers(&self) -> &BTreeMap<NamespacedName, FailoverReport> {
        &self.caches.services_in_maps.failovers
    }

    /// Global services that refuse connections, because no cluster has a backend.
    pub const fn services_without_backends(&self) -> &BTreeSet<NamespacedName> {
        &self.caches.services_in_maps.without_backends
    }

    /// Summarizes the rejected store records as one problem per cluster and rejection reason, with
    /// the number of records and an example key.
    fn rejected_record_problems(&self) -> impl Iterator<Item = Problem> {
        let mut rejected: BTreeMap<(ClusterName, &'static str), (usize, String)> = BTreeMap::new();
        let mut count = |cluster: &ClusterName, reason, key: &str| {
            let (record_count, _example_key) = rejected
                .entry((cluster.clone(), reason))
                .or_insert_with(|| (0, key.to_owned()));
            *record_count += 1;
        };

        for (key, reason) in &self.records.rejected {
            // Attribute a rejected cluster configuration to the cluster that it describes, and any
            // other key to the local cluster.
            let cluster = cluster_of_config_key(key.as_bytes());
            count(
                cluster.as_ref().unwrap_or(&self.local.cluster),
                reason.reason(),
                key,
            );
        }
        for (cluster, records) in self.clusters() {
            for error in records.rejected() {
                count(cluster, error.rejection.reason(), &error.key);
            }
        }

        rejected
            .into_iter()
            .map(
                |((cluster, reason), (records, example))| Problem::RejectedRecords {
                    cluster,
                    reason,
                    records,
                    example,
                },
            )
    }

    /// Returns all current problems: rejected store records, and everything that had to be ignored
    /// when the map contents were last computed.
    pub fn problems(&self) -> Vec<Problem> {
        // If two clusters are configured with the same cluster ID, only one is assigned the ID.
        // Report a conflict for the other.
        let id_conflicts = self
            .records
            .peers
            .iter()
            .filter(|(_, peer)| peer.records.id().is_none())
            .filter_map(|(cluster, peer)| {
                let id = peer.config.as_ref()?.id;
                let holder = self
                    .cluster_with_id(id, cluster)
                    .unwrap_or(&self.local.cluster)
                    .clone();
                Some(Problem::ClusterId {
                    cluster: cluster.clone(),
                    id: id.get(),
                    holder,
                })
            });

        let address_conflicts =
            self.observed
                .address_conflicts
                .iter()
                .map(|(&address, conflict)| match conflict {
                    AddressConflict::InUse(mac) => Problem::AddressInUse {
                        address,
                        mac: mac.map(|byte| format!("{byte:02x}")).join(":"),
                    },
                    AddressConflict::NoInterface(uplinks) => Problem::AddressWithoutInterface {
                        address,
                        uplinks: uplinks.clone(),
                    },
                });

        self.rejected_record_problems()
            .chain(address_conflicts)
            .chain(id_conflicts)
            .chain(self.problem_of_fences())
            .chain(self.policies.problems())
            .chain(self.problems_of_other_cni())
            .chain(self.problems_of_maps().cloned())
            .collect()
    }

    /// Returns the record of a pod in this cluster. Returns `None` until the labels of the pod's
    /// identity are known as well, because policies need them.
    pub fn pod(&self, pod: &NamespacedName) -> Option<&LocalPod> {
        let record = self.records.pods.get(pod)?;
        self.records
            .own
            .identities()
            .contains_key(&NumericIdentity(record.identity))
            .then_some(record)
    }

    /// Returns the proxy rules from the last computation of the map contents. The proxy must
    /// receive them before the resulting writes are applied to the maps.
    pub const fn proxy_rules(&self) -> &Arc<ProxyRules> {
        &self.caches.proxy_rules
    }

    /// Returns the DNS name pattern of the `toFQDNs` selector that has the numeric ID `peer` in the
    /// policy rule set `set`.
    pub fn name_selector(&self, set: landbridge_bpf_maps::PolicySet, peer: u32) -> Option<&str> {
        self.policies
            .selector(set, peer)
            .map(landbridge_kvstore_schema::DnsPattern::as_str)
    }

    /// Returns this node's record from the store, if the record is known.
    pub fn own_node(&self) -> Option<&Node> {
        self.records.own.original_node(&self.local.node)
    }

    /// Returns this node's name and addresses, or `None` if its record is missing or has no usable
    /// address.
    pub fn this_node(&self) -> Option<MeshNode> {
        self.own_node()
            .and_then(|node| MeshNode::new(&self.local.cluster, self.local.id, node))
    }

    /// Returns all other nodes, except for nodes without a usable, unique address. The nodes of this
    /// cluster come first, followed by the other clusters in name order.
    pub fn remote_nodes(&self) -> Vec<Arc<MeshNode>> {
        let topology = self.current_topology();
        let nodes = topology.shared_nodes();
        nodes
            .filter(|node| !self.local.is_this_node(&node.name))
            .cloned()
            .collect()
    }

    /// Frees the memory that a large change has left unused. This takes time in proportion to the
    /// size of the mesh.
    pub fn shrink_to_fit(&mut self) {
        self.records.own.shrink_to_fit();
        for peer in self.records.peers.values_mut() {
            peer.records.shrink_to_fit();
        }

        if let Some(topology) = &mut self.caches.last_topology {
            topology.shrink_to_fit();
        }
    }

    /// Whether `cluster` is connected to this cluster.
    pub fn is_peer(&self, cluster: &ClusterName) -> bool {
        self.records.peers.contains_key(cluster)
    }

    /// Returns a predicate that is true for node addresses and for addresses in a node's pod CIDRs.
    pub fn is_in_mesh(&self) -> impl Fn(IpAddr) -> bool {
        let topology = self.current_topology();
        move |ip| topology.node_with(ip).is_some()
    }

    /// Returns the `NODES` map indexes of the [lost](Reachability::lost) nodes, which have been
    /// unreachable for so long that connections to them are closed.
    pub fn lost_nodes(&self) -> BTreeSet<NodeNumber> {
        self.observed
            .reachability
            .lost
            .iter()
            .filter_map(|node| self.numbers.get(node))
            .collect()
    }

    /// Other clusters whose nodes, identities, IPs and services are all known.
    pub fn synced_clusters(&self) -> Arc<[ClusterName]> {
        if self.records.complete {
            Arc::clone(&self.caches.synced_clusters)
        } else {
            Arc::default()
        }
    }

    /// All services of this cluster, with their number of backends in each cluster.
    pub fn services(&self) -> Vec<ServiceSummary> {
        let topology = self.current_topology();
        let peer_records = self.peer_records();
        let services = self.service_parts(topology, &peer_records);
        self.records
            .services
            .iter()
            .map(|(name, service)| services.summary(name, service))
            .collect()
    }

    /// Returns the backends and outlier detection settings of the services with the given IDs, or
    /// of all services if `ids` is `None`. Services with a connection limit, and those whose
    /// traffic the datapath does not count, are always included.
    pub fn called_services(&self, ids: Option<&BTreeSet<u32>>) -> BTreeMap<u32, CalledService> {
        let topology = self.current_topology();
        let peer_records = self.peer_records();
        let parts = self.service_parts(topology, &peer_records);

        let called = self
            .caches
            .services_in_maps
            .ids()
            .iter()
            .filter_map(|(name, id)| {
                let service = self.records.services.get(name)?;
                let has_limit = service.balance.failover.passive_health.max_connections > 0;
                let is_requested = ids.is_none_or(|ids| ids.contains(id));
                (is_requested || has_limit || has_uncounted_traffic(service))
                    .then(|| (*id, parts.called(name, service)))
            });
        called.collect()
    }

    /// Reports, for each cluster, this node's progress in removing drained backends from the BPF
    /// maps. `actual` must be the most recently computed map contents, and nothing may have changed
    /// since.
    pub fn applied_drains(&self, actual: &MapContents) -> BTreeMap<ClusterName, AppliedDrains> {
        let topology = self.current_topology();
        let peer_records = self.peer_records();
        self.service_parts(topology, &peer_records)
            .applied_drains(&self.records.services, &actual.services)
    }

    /// Returns the backends on this node that operators have drained, with the version of the drain
    /// configuration. Returns `None` if this cluster has no drains.
    pub fn drained_backends(&self) -> Option<DrainedBackends> {
        let topology = self.caches.last_topology.as_ref()?;
        let no_peers = BTreeMap::new();
        self.service_parts(topology, &no_peers)
            .drained_backends(&self.records.services)
    }

    /// Returns the health check responses for external load balancers by `healthCheckNodePort`, as
    /// of the last computation of the map contents.
    pub fn health_checks(&self) -> BTreeMap<NonZeroU16, HealthCheck> {
        let Some(topology) = &self.caches.last_topology else {
            return BTreeMap::new();
        };

        let no_peers = BTreeMap::new();
        let services = self.service_parts(topology, &no_peers);
        let checks = self.records.services.iter().filter_map(|(name, service)| {
            let port = service.external.health_check_port?;
            Some((
                port,
                HealthCheck {
                    service: name.clone(),
                    ready: services.ready_here(name, service),
                },
            ))
        });
        checks.collect()
    }

    /// Returns the load balancer addresses that this node should announce, as of the last
    /// computation of the map contents. Returns `None` before the first computation.
    pub fn announced_here(&self) -> Option<BTreeMap<IpAddr, ClaimKind>> {
        Some(self.announcements()?.claims)
    }

    /// Like [`Mesh::announced_here`], but also returns the nodes that announce the other addresses.
    pub fn announcements(&self) -> Option<Announcements> {
        let topology = self.caches.last_topology.as_ref()?;
        let no_peers = BTreeMap::new();
        Some(
            self.service_parts(topology, &no_peers)
                .announcements(&self.records.services, &self.gateways()),
        )
    }

    fn gateways(&self) -> Gateways<'_> {
        Gateways {
            services: self.records.routing.gateway_services().collect(),
            nodes_with_agent: &self.records.gateway_leases,
            endpoints: &self.observed.endpoints,
        }
    }

    /// Returns how many low bits of a security identity precede the bits that hold the cluster ID.
    pub(crate) const fn identity_bits(&self) -> u32 {
        self.local.id.max_clusters().local_bits()
    }

    /// Returns the store records of each cluster: this cluster first, then the others in name order.
    fn clusters(&self) -> impl Iterator<Item = (&ClusterName, &Records)> {
        let peers = self
            .records
            .peers
            .iter()
            .map(|(cluster, peer)| (cluster, &peer.records));
        std::iter::once((&self.local.cluster, &self.records.own)).chain(peers)
    }

    /// Returns the records of the other clusters by cluster name.
    fn peer_records(&self) -> BTreeMap<&ClusterName, &Records> {
        self.records
            .peers
            .iter()
            .map(|(cluster, peer)| (cluster, &peer.records))
            .collect()
    }

    fn records_of(&self, cluster: &ClusterName) -> Option<&Records> {
        if *cluster == self.local.cluster {
            return Some(&self.records.own);
        }
        self.records.peers.get(cluster).map(|peer| &peer.records)
    }

    /// Returns the topology of the last pass, which is what the maps reflect. It lacks the node
    /// changes that wait for the next incremental pass, because applying them to a copy would cost
    /// as much as a full pass. If a full pass is due, the topology is built from the records.
    fn current_topology(&self) -> &Topology {
        match &self.caches.last_topology {
            Some(topology) if !self.needs_everything() => topology,
            _ => self.caches.next_topology.get_or_init(|| self.topology()),
        }
    }

    fn other_nodes<'a>(&self, topology: &'a Topology) -> impl Iterator<Item = &'a MeshNode> {
        topology
            .nodes()
            .filter(|node| !self.local.is_this_node(&node.name))
    }

    /// Computes the topology from the node records of all clusters, starting with this node.
    fn topology(&self) -> Topology {
        self.topology_after(self.caches.last_topology.as_ref())
    }

    /// Like [`Mesh::topology`], but shares the unchanged nodes with the given topology.
    fn topology_after(&self, previous: Option<&Topology>) -> Topology {
        let own_record = self.records.own.nodes().get_key_value(&self.local.node);
        let this_node = own_record.map(|(name, record)| (&self.local.cluster, name, record.node()));

        let all_nodes = self.clusters().flat_map(|(cluster, records)| {
            let nodes = records.nodes().iter();
            nodes.map(move |(name, record)| (cluster, name, record.node()))
        });
        let other_nodes = all_nodes.filter(|(cluster, name, _)| {
            **cluster != self.local.cluster || **name != self.local.node
        });
        let nodes = this_node.into_iter().chain(other_nodes);

        // If this node has no IPv4 address, its tunnels must use the IPv6 addresses of other nodes.
        let prefers_ipv6 = self.this_node().is_some_and(|node| node.underlay.is_ipv6());
        Topology::new(
            &self.local.cluster,
            prefers_ipv6,
            self.translations(),
            self.service_addresses(),
            nodes,
            previous,
        )
    }

    /// Gathers the inputs from which the frontends and backends of services are computed.
    fn service_parts<'a>(
        &'a self,
        topology: &'a Topology,
        remote: &'a BTreeMap<&'a ClusterName, &'a Records>,
    ) -> Services<'a> {
        let reserved = ReservedPorts {
            ports: self.settings.ports,
            topology,
            own: &self.observed.node_addresses,
            store: &self.settings.store_addresses,
            has_bgp: self.records.bgp.has_sessions(),
        };
        Services {
            local: &self.local,
            topology,
            own: &self.records.own,
            remote,
            reachability: &self.observed.reachability,
            quality: &self.observed.quality,
            traffic: &self.traffic,
            reserved,
            stale_peers: &self.records.stale_peers,
            dsr: self.dsr(),
        }
    }

    fn ipcache<'a>(&'a self, topology: &'a Topology) -> Ipcache<'a> {
        Ipcache::new(
            &self.local,
            topology,
            &self.numbers,
            self.settings.other_cni != OtherCni::None,
        )
    }

    fn service_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.records
            .services
            .values()
            .flat_map(|service| service.addresses.iter().copied())
    }
}
