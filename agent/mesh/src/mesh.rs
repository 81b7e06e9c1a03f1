//! The state of the mesh: all records of all clusters, and the pods of this node.

mod address_names;
mod apply;
mod authentication;
mod block_users;
mod changes;
mod edge;
mod encryption;
mod faults;
mod fences;
mod hosts;
mod other_cni;
mod pass;
mod preview;
mod proxied_services;
mod service_address;
mod trace;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::sync::{Arc, OnceLock};

use landbridge_bpf_maps::NodeNumber;
use landbridge_kvstore_schema::{
    AppliedDrains, ClusterConfig, ClusterName, FailoverReport, IpPrefix, Keyspace, LocalPod,
    LocalService, NamespacedName, Node, NumericIdentity, ObjectName, cluster_of_config_key,
};

use crate::announcement::announcing_node::Gateways;
use crate::nodes::ipcache::Ipcache;
use crate::nodes::numbers::NodeNumbers;
use crate::nodes::topology::{MeshNode, Topology};
use crate::policy::Policies;
use crate::prefilter::PrefilterLists;
use crate::records::Records;
use crate::routing::{RouteNeeds, Routing};
use crate::services::node_ports;
use crate::services::reserved_ports::{PortSettings, ReservedPorts};
use crate::services::slow_start::{SlowStart, SlowStarts};
use crate::services::traffic::Traffic;
use crate::services::{HealthCheck, ServiceSummary, Services, ServicesInMaps};
use crate::{
    ApplyError, CalledService, ClaimKind, DrainedBackend, DsrSettings, Encryption, MacAddress,
    MapContents, MapLimits, PathMtus, PathQuality, Problem, ProxyRules, Reachability,
};

pub use address_names::AddressName;
use apply::PrivateKeys;
pub use authentication::WantedCertificates;
use block_users::BlockUsers;
use changes::Changes;
pub use edge::ReturnProbe;
pub use faults::{ClusterPart, Part, UnknownPart};
use fences::Epochs;
pub use fences::Fences;
pub use hosts::HostSettings;
use hosts::Hosts;
pub use other_cni::OtherCni;
use other_cni::UnmanagedPods;
use pass::LastPass;
pub use preview::{ChangedVerdict, Effect, Preview, SeenConnection};

use crate::names::{LocalEndpoint, LocalNode};
pub use pass::{NodeChange, Pass, PassScope};
pub use service_address::ServiceAddressError;
pub use trace::inquiries::PolicyFinding;
pub use trace::{
    Arrival, Departure, Destination, FirstPacket, LiveMaps, MissingPeer, MissingRule, NextHop,
    Obstacle, Question, Sender, Step, StepKind, Way,
};

/// Collects the records of all clusters and computes the map contents of this node.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub struct Mesh {
    local: LocalNode,
    limits: MapLimits,
    ports: PortSettings,
    other_cni: OtherCni,
    unmanaged: UnmanagedPods,
    /// Whether all keys of the store are known now.
    complete: bool,
    /// Whether all keys were known at some time.
    was_complete: bool,
    /// Records of this cluster.
    own: Records,
    private_keys: PrivateKeys,
    /// The other clusters.
    peers: BTreeMap<ClusterName, Peer>,
    /// Those that have an ID and all canaries.
    synced_clusters: Arc<[ClusterName]>,
    block_users: BlockUsers,
    pods: BTreeMap<NamespacedName, LocalPod>,
    services: BTreeMap<NamespacedName, LocalService>,
    policies: Policies,
    hosts: Hosts,
    dsr: DsrSettings,
    prefilters: PrefilterLists,
    routing: Arc<Routing>,
    /// Cache for `routing`.
    route_needs: OnceLock<RouteNeeds>,
    /// The last known servers of the Kubernetes API.
    api_servers: Vec<IpAddr>,
    encryption: Encryption,
    /// As of the last pass.
    proxy_rules: Arc<ProxyRules>,
    /// CIDRs of this cluster's services.
    service_cidrs: Vec<IpPrefix>,
    load_balancer_pool: Vec<IpPrefix>,
    /// See [`Mesh::take_external_change`].
    are_external_ranges_changed: bool,
    /// All addresses of this node's interfaces, except those for this node alone.
    node_addresses: BTreeSet<IpAddr>,
    /// Where this agent reaches the store.
    store: BTreeSet<SocketAddr>,
    /// Loopback addresses where node ports are served.
    localhosts: &'static [IpAddr],
    /// Keys with rejected values, except those in [`Records`].
    rejected: BTreeMap<String, ApplyError>,
    endpoints: BTreeMap<IpAddr, LocalEndpoint>,
    /// Last known records of the pods in `endpoints`. The record of a pod may be deleted before the pod has ended.
    last_pods: BTreeMap<NamespacedName, LocalPod>,
    reachability: Reachability,
    quality: PathQuality,
    /// IDs of the clusters that had traffic when the agent started. Their paths need no new proof.
    in_use_at_start: BTreeSet<u16>,
    path_mtus: PathMtus,
    /// Load balancer addresses of this node that other machines have.
    address_conflicts: BTreeMap<IpAddr, MacAddress>,
    /// The nodes whose agents run and serve Gateways.
    gateway_leases: BTreeSet<ObjectName>,
    epochs: Epochs,
    /// The peers whose records may be outdated.
    stale_peers: BTreeSet<ClusterName>,
    traffic: Traffic,
    slow_start: SlowStart,
    numbers: NodeNumbers,
    /// Cache: the topology of this cluster alone, to check records of other clusters.
    own_topology: Option<Topology>,
    /// The topology at the last pass.
    last_topology: Option<Topology>,
    last_pass: LastPass,
    /// What has changed since the last pass. `None` if everything has to be computed.
    changes: Option<Changes>,
    /// The services at the last pass.
    services_in_maps: ServicesInMaps,
    /// Whether there may be other problems than those of the last pass.
    has_old_problems: bool,
}

/// Configuration and records of another cluster.
#[derive(Clone, Debug)]
struct Peer {
    config: Option<ClusterConfig>,
    records: Records,
}

impl Mesh {
    /// Creates a mesh without records.
    ///
    /// Nodes in the `actual` maps keep their numbers, so that a restart of the agent changes
    /// nothing.
    pub fn new(local: LocalNode, actual: &MapContents) -> Self {
        Self {
            own: Records::new(Keyspace::state(local.cluster.clone()), Some(local.id)),
            private_keys: PrivateKeys::default(),
            encryption: Encryption::new(local.cluster.clone(), &actual.encrypted),
            local,
            limits: MapLimits::NONE,
            ports: PortSettings::default(),
            other_cni: OtherCni::None,
            unmanaged: UnmanagedPods::default(),
            complete: false,
            was_complete: false,
            peers: BTreeMap::new(),
            synced_clusters: Arc::default(),
            block_users: BlockUsers::default(),
            pods: BTreeMap::new(),
            services: BTreeMap::new(),
            policies: Policies::default(),
            hosts: Hosts::new(actual),
            dsr: DsrSettings::default(),
            prefilters: PrefilterLists::new(),
            routing: Arc::default(),
            route_needs: OnceLock::new(),
            api_servers: Vec::new(),
            proxy_rules: Arc::default(),
            service_cidrs: Vec::new(),
            load_balancer_pool: Vec::new(),
            are_external_ranges_changed: false,
            node_addresses: BTreeSet::new(),
            store: BTreeSet::new(),
            localhosts: &[],
            rejected: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            last_pods: BTreeMap::new(),
            reachability: Reachability::default(),
            quality: PathQuality::default(),
            in_use_at_start: actual
                .services
                .values()
                .flat_map(|spec| &spec.backends)
                .map(|backend| backend.cluster)
                .collect(),
            path_mtus: PathMtus::default(),
            address_conflicts: BTreeMap::new(),
            gateway_leases: BTreeSet::new(),
            epochs: Epochs::default(),
            stale_peers: BTreeSet::new(),
            traffic: Traffic::default(),
            slow_start: SlowStart::default(),
            numbers: NodeNumbers::new(&actual.nodes),
            own_topology: None,
            last_topology: None,
            last_pass: LastPass::default(),
            changes: None,
            services_in_maps: ServicesInMaps::default(),
            has_old_problems: false,
        }
    }

    /// Sets the sizes of the maps. The contents that [`Mesh::desired`] returns fit into them.
    #[must_use]
    pub const fn with_limits(mut self, limits: MapLimits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets the port settings of the node, which determine the ports that services cannot use.
    #[must_use]
    pub const fn with_ports(mut self, ports: PortSettings) -> Self {
        self.ports = ports;
        self
    }

    /// Sets the addresses at which this agent connects to the store. Services cannot use them.
    #[must_use]
    pub fn with_store(mut self, store: BTreeSet<SocketAddr>) -> Self {
        self.store = store;
        self
    }

    /// Sets whether node ports are served at the loopback addresses, too.
    #[must_use]
    pub const fn with_localhost_node_ports(mut self, are_served: bool) -> Self {
        self.localhosts = if are_served {
            &node_ports::LOCALHOSTS
        } else {
            &[]
        };
        self
    }

    /// Resumes the slow starts that were in progress before the agent restarted.
    #[must_use]
    pub fn with_slow_starts(mut self, starts: SlowStarts) -> Self {
        self.slow_start = SlowStart::restore(starts);
        self
    }

    /// Returns the backends that have just become healthy, and get fewer connections.
    pub fn slow_starts(&self) -> SlowStarts {
        self.slow_start.current()
    }

    /// Sets the addresses of this node's interfaces. They may include addresses that are missing
    /// from the node record, such as a virtual IP of keepalived.
    pub fn set_node_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        if addresses != self.node_addresses {
            self.recompute();
            self.node_addresses = addresses;
        }
    }

    /// Sets whether all keys of this cluster's store are known. [`Mesh::desired`] is empty until the first
    /// `true`.
    pub fn set_complete(&mut self, complete: bool) {
        self.recompute();
        self.complete = complete;
        self.was_complete |= complete;
    }

    /// Whether all keys of the store are known, so that map entries without a record can be deleted.
    pub const fn is_complete(&self) -> bool {
        self.complete
    }

    /// Sets the pods of this node by address.
    pub fn set_endpoints(&mut self, endpoints: BTreeMap<IpAddr, LocalEndpoint>) {
        let endpoints = endpoints
            .into_iter()
            .map(|(ip, endpoint)| (ip.to_canonical(), endpoint))
            .collect();
        let served_before = self.serves();
        let old_endpoints = std::mem::replace(&mut self.endpoints, endpoints);
        if served_before != self.serves() {
            self.recompute();
        }

        if let Some(changes) = &mut self.changes {
            changes.policies = true;
            let changed_endpoints = old_endpoints
                .iter()
                .filter(|(ip, endpoint)| self.endpoints.get(ip) != Some(endpoint));
            changes
                .addresses
                .extend(changed_endpoints.map(|(ip, _)| ip));
        }

        let pods: BTreeSet<_> = self
            .endpoints
            .values()
            .map(|endpoint| &endpoint.pod)
            .collect();
        self.last_pods.retain(|pod, _| pods.contains(pod));
        for pod in pods {
            if let Some(record) = self.pods.get(pod) {
                self.last_pods.insert(pod.clone(), record.clone());
            }
        }
    }

    /// Sets which nodes answer health probes.
    pub fn set_reachability(&mut self, reachability: &Reachability) {
        self.note_reachability(reachability);
        self.reachability.clone_from(reachability);
    }

    /// Sets the measured quality of the paths to reachable nodes. Returns whether it has changed.
    pub fn set_path_quality(&mut self, quality: &PathQuality) -> bool {
        let mut quality = quality.clone();
        let was_in_use = |peer: &Peer| {
            peer.records
                .id()
                .is_some_and(|id| self.in_use_at_start.contains(&id.get()))
        };
        if let Some(proven) = &mut quality.proven {
            proven.extend(
                self.peers
                    .iter()
                    .filter(|(_, peer)| was_in_use(peer))
                    .map(|(cluster, _)| cluster.clone()),
            );
        }

        if self.complete {
            // Forget disconnected clusters, so that a cluster that reconnects counts as a new peer.
            let ids: BTreeSet<u16> = self
                .peers
                .values()
                .filter_map(|peer| Some(peer.records.id()?.get()))
                .collect();
            self.in_use_at_start.retain(|id| ids.contains(id));
        }

        let has_changed = quality != self.quality;
        if has_changed {
            self.note_quality(&quality);
            self.quality = quality;
        }
        has_changed
    }

    pub const fn path_quality(&self) -> &PathQuality {
        &self.quality
    }

    /// Sets the path MTUs that probes have discovered. Returns whether they have changed.
    pub fn set_path_mtus(&mut self, mtus: &PathMtus) -> bool {
        let has_changed = self.path_mtus != *mtus;
        if has_changed {
            self.path_mtus.clone_from(mtus);
            self.recompute();
        }
        has_changed
    }

    pub const fn path_mtus(&self) -> &PathMtus {
        &self.path_mtus
    }

    /// Sets the load balancer addresses that this node should announce, but that another machine
    /// already uses.
    pub fn set_address_conflicts(&mut self, conflicts: BTreeMap<IpAddr, MacAddress>) {
        self.address_conflicts = conflicts;
    }

    /// Sets the time in milliseconds since 1970. Shares of traffic depend on it while an operator shifts traffic,
    /// and after a backend has become healthy.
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

    /// When a share of traffic changes next, in milliseconds since 1970.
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

    /// Global services whose preferred clusters do not get all new connections from this node.
    pub const fn failovers(&self) -> &BTreeMap<NamespacedName, FailoverReport> {
        &self.services_in_maps.failovers
    }

    /// Global services that refuse connections, because no cluster has a backend.
    pub const fn services_without_backends(&self) -> &BTreeSet<NamespacedName> {
        &self.services_in_maps.without_backends
    }

    /// Returns one problem for each cluster and reason for which records were rejected.
    fn rejected_record_problems(&self) -> impl Iterator<Item = Problem> {
        let mut rejected: BTreeMap<(ClusterName, &'static str), (usize, String)> = BTreeMap::new();
        let mut count = |cluster: &ClusterName, reason, key: &str| {
            let entry = rejected
                .entry((cluster.clone(), reason))
                .or_insert_with(|| (0, key.to_owned()));
            entry.0 += 1;
        };
        for (key, reason) in &self.rejected {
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

    /// Returns all current problems: rejected records, and everything that the last pass had to
    /// ignore.
    pub fn problems(&self) -> Vec<Problem> {
        let id_conflicts = self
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
            self.address_conflicts
                .iter()
                .map(|(address, mac)| Problem::AddressInUse {
                    address: *address,
                    mac: mac.map(|byte| format!("{byte:02x}")).join(":"),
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
        let record = self.pods.get(pod)?;
        self.own
            .identities()
            .contains_key(&NumericIdentity(record.identity))
            .then_some(record)
    }

    /// Returns the rules for the proxy, as of the last pass. The proxy must receive them before the
    /// writes of that pass are applied to the maps.
    pub const fn proxy_rules(&self) -> &Arc<ProxyRules> {
        &self.proxy_rules
    }

    /// Returns the `toFQDNs` selector that is a peer in a rule set.
    pub fn name_selector(&self, set: landbridge_bpf_maps::PolicySet, peer: u32) -> Option<&str> {
        self.policies
            .selector(set, peer)
            .map(landbridge_kvstore_schema::DnsPattern::as_str)
    }

    /// The record of this node.
    pub fn own_node(&self) -> Option<&Node> {
        self.own.nodes().get(&self.local.node)
    }

    /// This node with its addresses.
    pub fn this_node(&self) -> Option<MeshNode> {
        self.own_node()
            .and_then(|node| MeshNode::new(&self.local.cluster, self.local.id, node))
    }

    /// Returns all other nodes that are not ignored. The nodes of this cluster come first, followed
    /// by the nodes of the other clusters in the order of the cluster names.
    pub fn remote_nodes(&self) -> Vec<MeshNode> {
        self.other_nodes(&self.current_topology())
            .cloned()
            .collect()
    }

    /// Returns a predicate that is true for node addresses and for addresses in a node's pod CIDRs.
    pub fn is_in_mesh(&self) -> impl Fn(IpAddr) -> bool {
        let topology = self.current_topology();
        move |ip| topology.node_with(ip).is_some()
    }

    /// Numbers of the [lost](Reachability::lost) nodes.
    pub fn lost_nodes(&self) -> BTreeSet<NodeNumber> {
        self.reachability
            .lost
            .iter()
            .filter_map(|node| self.numbers.get(node))
            .collect()
    }

    /// Other clusters whose nodes, identities, IPs and services are all known.
    pub fn synced_clusters(&self) -> Arc<[ClusterName]> {
        if self.complete {
            Arc::clone(&self.synced_clusters)
        } else {
            Arc::default()
        }
    }

    /// All services of this cluster, with their number of backends in each cluster.
    pub fn services(&self) -> Vec<ServiceSummary> {
        let topology = self.current_topology();
        let peer_records = self.peer_records();
        let services = self.service_parts(&topology, &peer_records);
        self.services
            .iter()
            .map(|(name, service)| services.summary(name, service))
            .collect()
    }

    /// Returns the services with the given IDs, or all services if `ids` is `None`. Services with a
    /// connection limit are always included.
    pub fn called_services(&self, ids: Option<&BTreeSet<u32>>) -> BTreeMap<u32, CalledService> {
        let topology = self.current_topology();
        let peer_records = self.peer_records();
        let parts = self.service_parts(&topology, &peer_records);

        let called = self.services_in_maps.ids().iter().filter_map(|(name, id)| {
            let service = self.services.get(name)?;
            let has_limit = service.balance.failover.passive_health.max_connections > 0;
            (has_limit || ids.is_none_or(|ids| ids.contains(id)))
                .then(|| (*id, parts.called(name, service)))
        });
        called.collect()
    }

    /// Returns the drains that have taken effect in the maps. `actual` must be the result of the
    /// last pass, and nothing may have changed since.
    pub fn applied_drains(&self, actual: &MapContents) -> BTreeMap<ClusterName, AppliedDrains> {
        let topology = self.current_topology();
        let peer_records = self.peer_records();
        self.service_parts(&topology, &peer_records)
            .applied_drains(&self.services, &actual.services)
    }

    /// Returns the generation of this cluster's drains and the affected backends on this node, or
    /// `None` if there are no drains.
    pub fn drained_backends(&self) -> Option<(i64, Vec<DrainedBackend>)> {
        let topology = self.last_topology.as_ref()?;
        let no_peers = BTreeMap::new();
        self.service_parts(topology, &no_peers)
            .drained_backends(&self.services)
    }

    /// Health checks for external load balancers by `healthCheckNodePort`, as of the last pass.
    pub fn health_checks(&self) -> BTreeMap<NonZeroU16, HealthCheck> {
        let Some(topology) = &self.last_topology else {
            return BTreeMap::new();
        };

        let no_peers = BTreeMap::new();
        let services = self.service_parts(topology, &no_peers);
        let checks = self.services.iter().filter_map(|(name, service)| {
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

    /// Returns the load balancer addresses that this node should announce, as of the last pass.
    /// Returns `None` before the first pass.
    pub fn announced_here(&self) -> Option<BTreeMap<IpAddr, ClaimKind>> {
        let topology = self.last_topology.as_ref()?;
        let no_peers = BTreeMap::new();
        let gateways = Gateways {
            services: self.routing.gateway_services().collect(),
            nodes_with_agent: &self.gateway_leases,
            endpoints: &self.endpoints,
        };
        Some(
            self.service_parts(topology, &no_peers)
                .announced_here(&self.services, &gateways),
        )
    }

    /// The records of all clusters: first this cluster, then others by name.
    fn clusters(&self) -> impl Iterator<Item = (&ClusterName, &Records)> {
        let peers = self
            .peers
            .iter()
            .map(|(cluster, peer)| (cluster, &peer.records));
        std::iter::once((&self.local.cluster, &self.own)).chain(peers)
    }

    /// Returns the records of the other clusters by cluster name.
    fn peer_records(&self) -> BTreeMap<&ClusterName, &Records> {
        self.peers
            .iter()
            .map(|(cluster, peer)| (cluster, &peer.records))
            .collect()
    }

    fn records_of(&self, cluster: &ClusterName) -> Option<&Records> {
        if *cluster == self.local.cluster {
            return Some(&self.own);
        }
        self.peers.get(cluster).map(|peer| &peer.records)
    }

    /// Returns the topology of the last pass, or computes the topology if it may have changed since.
    fn current_topology(&self) -> Cow<'_, Topology> {
        let is_unchanged = self
            .changes
            .as_ref()
            .is_some_and(|changes| changes.nodes.is_empty() && changes.redefined.is_empty());
        match &self.last_topology {
            Some(topology) if is_unchanged => Cow::Borrowed(topology),
            _ => Cow::Owned(self.topology()),
        }
    }

    fn other_nodes<'a>(&self, topology: &'a Topology) -> impl Iterator<Item = &'a MeshNode> {
        topology
            .nodes()
            .filter(|node| !self.local.is_this_node(&node.name))
    }

    /// Computes the topology from the node records of all clusters, starting with this node.
    fn topology(&self) -> Topology {
        let nodes = self.clusters().flat_map(|(cluster, records)| {
            records
                .nodes()
                .values()
                .filter_map(move |node| Some((cluster, records.id()?, node)))
        });

        let is_this_node = |cluster: &ClusterName, node: &Node| {
            *cluster == self.local.cluster && node.name == self.local.node
        };
        let this_node = self
            .own_node()
            .map(|node| (&self.local.cluster, self.local.id, node));
        let nodes = this_node
            .into_iter()
            .chain(nodes.filter(|(cluster, _, node)| !is_this_node(cluster, node)));

        // Without an IPv4 address, this node can send tunnels to IPv6 addresses only.
        let prefers_ipv6 = self.this_node().is_some_and(|node| node.underlay.is_ipv6());
        Topology::new(
            &self.local.cluster,
            prefers_ipv6,
            self.service_addresses(),
            nodes,
        )
    }

    /// Gathers the inputs from which the frontends and backends of services are computed.
    fn service_parts<'a>(
        &'a self,
        topology: &'a Topology,
        remote: &'a BTreeMap<&'a ClusterName, &'a Records>,
    ) -> Services<'a> {
        let reserved = ReservedPorts {
            ports: self.ports,
            topology,
            own: &self.node_addresses,
            store: &self.store,
        };
        Services {
            local: &self.local,
            topology,
            own: &self.own,
            remote,
            reachability: &self.reachability,
            quality: &self.quality,
            traffic: &self.traffic,
            reserved,
            stale_peers: &self.stale_peers,
            dsr: self.dsr(),
        }
    }

    fn ipcache<'a>(&'a self, topology: &'a Topology) -> Ipcache<'a> {
        Ipcache::new(
            &self.local,
            topology,
            &self.numbers,
            self.other_cni != OtherCni::None,
        )
    }

    fn service_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.services
            .values()
            .flat_map(|service| service.addresses.iter().copied())
    }
}
