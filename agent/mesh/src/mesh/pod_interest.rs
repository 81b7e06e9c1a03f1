//! Decides which IP records of other clusters this node reads in a large mesh.
//!
//! ```text
//! policies of this node ───────────┐
//! backends that the proxy balances ┼─► requested ═ store ═► loaded
//! look-ups for flows and sockets ──┘
//! ```
//!
//! - A pod without a record is still reached through its node's pod CIDR. It counts as an unknown
//!   pod of its cluster, so a late record can only deny.
//! - The requested selection grows at once, and shrinks only in [`Mesh::expire_pod_interest`]. A
//!   pod that comes and goes does not make the store send the same records again and again.
//! - Changed policies and labels are [held back](held_changes) until the pods that they need are
//!   loaded.

mod held_changes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_kvstore_schema::{ClusterName, IpOrPrefix, NumericIdentity, PodSelection};

use self::held_changes::HeldChanges;
use super::{Mesh, PodRecords};
use crate::BalancedServices;
use crate::nodes::topology::Topology;
use crate::policy::{NeededPods, PodsByScope};

/// Above this number of nodes in other clusters, [`PodRecords::Auto`] reads only the needed pods.
const LARGE_MESH_NODES: usize = 1000;
/// Below this number, it reads all pods again. The gap keeps an autoscaler from causing relists.
const SMALL_MESH_NODES: usize = 750;
/// The maximum size of a requested selection. It leaves room for what the store's client adds.
const MAX_ENTRIES: usize = PodSelection::MAX_ENTRIES - 1000;
/// How many addresses flows may look up between two expiries. A pod that scans the mesh must not
/// make its node read all records.
const MAX_FLOW_LOOKUPS: usize = 4096;

#[derive(Clone, Debug)]
pub(super) struct PodInterest {
    mode: Mode,
    requested: Arc<PodSelection>,
    /// The pods whose records the node has received.
    loaded: Arc<PodSelection>,
    /// The peers whose cached records the store has lost and not copied again, each with whether
    /// the node had read all its pods before. The node keeps the records that it had.
    lost_caches: BTreeMap<String, bool>,

    needed_pods: NeededPods,
    /// What the compiled policies and the held changes need.
    for_policies: Arc<PodSelection>,
    /// What the compiled policies of each scope need.
    by_scope: PodsByScope,
    /// Whether the policies were compiled after `for_policies` was computed.
    are_policies_outdated: bool,
    /// Whether `loaded` lacks a part of `for_policies`.
    is_awaiting: bool,
    for_services: PodSelection,
    /// The look-ups since the last expiry.
    for_lookups: PodSelection,

    held: HeldChanges,
    /// Whether held changes were applied after the policies were last compiled.
    has_uncompiled_releases: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// The node reads all pods.
    All,
    /// The node reads only the pods that it needs, or has needed since the last expiry.
    Selective,
    /// Like `Selective`, but the next update drops the pods that are no longer needed.
    Expiring,
}

impl Default for PodInterest {
    fn default() -> Self {
        let everything = Arc::new(PodSelection::Everything);
        Self {
            mode: Mode::All,
            requested: Arc::clone(&everything),
            loaded: everything,
            lost_caches: BTreeMap::new(),
            needed_pods: NeededPods::default(),
            for_policies: Arc::default(),
            by_scope: PodsByScope::new(),
            are_policies_outdated: true,
            is_awaiting: false,
            for_services: PodSelection::default(),
            for_lookups: PodSelection::default(),
            held: HeldChanges::default(),
            has_uncompiled_releases: false,
        }
    }
}

impl PodInterest {
    pub(super) const fn note_compiled_policies(&mut self) {
        self.are_policies_outdated = true;
        self.has_uncompiled_releases = false;
    }

    /// Forgets what selectors match, because clusters may have come, gone or changed their ID.
    pub(super) fn clear_caches(&mut self) {
        self.needed_pods = NeededPods::default();
    }

    fn request(&mut self, pods: &PodSelection) {
        if !self.requested.covers(pods) {
            let requested = Arc::make_mut(&mut self.requested);
            requested.add(pods);
            requested.coarsen(MAX_ENTRIES);
        }
    }

    fn request_for_policies(&mut self, pods: &PodSelection) {
        self.request(pods);
        if !self.for_policies.covers(pods) {
            Arc::make_mut(&mut self.for_policies).add(pods);
        }
        self.is_awaiting |= !self.loaded.covers(pods);
    }

    fn has_all_pods_of(&self, cluster: &ClusterName) -> bool {
        let had_all_before_loss = self.lost_caches.get(cluster.as_str());
        self.loaded.includes_cluster(cluster.as_str()) && had_all_before_loss != Some(&false)
    }
}

impl Mesh {
    /// Returns the pods whose records this node should read. A change yields another `Arc`, as long
    /// as the caller keeps a clone of the previous one.
    pub const fn pod_selection(&self) -> &Arc<PodSelection> {
        &self.pod_interest.requested
    }

    /// Whether this node reads only the pods that it needs.
    pub const fn selects_pods(&self) -> bool {
        !matches!(self.pod_interest.mode, Mode::All)
    }

    /// Sets the selection with which the store is first read. The records that the previous agent
    /// has saved include these pods.
    pub fn resume_pod_selection(&mut self, selection: Arc<PodSelection>) {
        self.pod_interest.loaded = Arc::clone(&selection);
        self.pod_interest.requested = selection;
    }

    /// Requests the pods that the first pass will need. Call this when the store has been read.
    pub fn prepare_pod_interest(&mut self) {
        if *self.pod_interest.loaded == PodSelection::Everything {
            return;
        }

        let pods = if self.should_select_pods() {
            union_of(self.pods_needed_after_held_changes().values())
        } else {
            PodSelection::Everything
        };
        self.pod_interest.request_for_policies(&pods);
    }

    /// Records that the records of all pods in `selection` have been [applied](Mesh::apply), and
    /// applies the policies and labels that have waited for them.
    pub fn set_loaded_pods(&mut self, selection: Arc<PodSelection>) {
        self.change_read_pods(|interest| {
            interest.is_awaiting = !selection.covers(&interest.for_policies);
            interest.loaded = selection;
        });

        self.release_ready_changes();
    }

    /// Returns the pods that the policies of this node need at present.
    pub fn pods_of_policies(&self) -> Arc<PodSelection> {
        Arc::clone(&self.pod_interest.for_policies)
    }

    /// Whether the policies of this node need records that have not arrived yet.
    pub fn awaits_pods(&self) -> bool {
        self.pod_interest.is_awaiting || !self.pod_interest.held.is_empty()
    }

    /// Whether the records of all pods in `selection` have arrived.
    pub fn has_pods(&self, selection: &PodSelection) -> bool {
        self.pod_interest.loaded.covers(selection)
    }

    /// Updates the selection after a [pass](Mesh::pass). `balanced` is what the proxy balances.
    /// Returns whether another pass is needed, because held changes were applied.
    pub fn update_pod_interest(&mut self, balanced: Option<&BalancedServices>) -> bool {
        if self.should_select_pods() {
            self.update_selection(balanced);
        } else {
            self.pod_interest.mode = Mode::All;
            self.pod_interest.clear_caches();
            self.pod_interest
                .request_for_policies(&PodSelection::Everything);
        }

        self.request_pods_of_new_labels();
        self.release_ready_changes()
    }

    fn update_selection(&mut self, balanced: Option<&BalancedServices>) {
        let interest = &mut self.pod_interest;
        if interest.mode == Mode::All {
            interest.mode = Mode::Expiring;
        }

        // An expiry also drops the identities that were deleted since the last compilation.
        if interest.are_policies_outdated || interest.mode == Mode::Expiring {
            self.update_pods_of_policies();
        }

        let backends = self.pods_of_services(balanced);
        self.pod_interest.request(&backends);
        self.pod_interest.for_services = backends;

        if self.pod_interest.mode == Mode::Expiring {
            self.shrink_pod_selection();
        }
    }

    /// Makes the next update drop the pods that are not needed and were not looked up since the
    /// previous expiry.
    pub const fn expire_pod_interest(&mut self) {
        if self.selects_pods() {
            self.pod_interest.mode = Mode::Expiring;
        }
    }

    /// Returns the selection that tells which pods have `addresses`. It leaves out the pods that
    /// the node knows without a look-up.
    pub fn pods_at(&self, addresses: impl IntoIterator<Item = IpAddr>) -> PodSelection {
        let interest = &self.pod_interest;
        let mut pods = PodSelection::default();

        for (cluster, address) in self.remote_pod_addresses(addresses) {
            let is_looked_up = interest
                .requested
                .includes_address(cluster.as_str(), address);
            let is_known = self.has_ip_record(cluster, address)
                || interest.for_policies.includes_cluster(cluster.as_str());
            if is_looked_up || !is_known {
                pods.add_address(cluster.as_str(), address);
            }
        }
        pods
    }

    /// Reads the records of `pods` until the second [expiry](Mesh::expire_pod_interest) from now.
    pub fn look_up_pods(&mut self, pods: &PodSelection) {
        if self.selects_pods() {
            self.pod_interest.for_lookups.add(pods);
            self.pod_interest.for_lookups.coarsen(MAX_ENTRIES);
            self.pod_interest.request(pods);
        }
    }

    /// Whether there is room to look up pods only for the names in flows.
    pub fn may_look_up_flows(&self) -> bool {
        self.pod_interest.for_lookups.entry_count() < MAX_FLOW_LOOKUPS
    }

    /// Whether `identity` stands for the pods of a cluster whose records this node does not read.
    pub fn is_unread_pod(&self, identity: u32) -> bool {
        let local_part = identity & ((1 << self.identity_bits()) - 1);
        let is_of_peer = !self.local.id.owns(NumericIdentity(identity));

        self.selects_pods() && is_allocated(identity) && local_part == 0 && is_of_peer
    }

    /// Whether the lack of an ipcache entry for an address in the mesh shows that no pod has it.
    pub(super) fn would_know_pod_at(&self, topology: &Topology, address: IpAddr) -> bool {
        let Some(cluster) = self.peer_with_pod_address(topology, address) else {
            return true;
        };

        // A record that has just arrived gets its entry only in the next pass.
        let interest = &self.pod_interest;
        let is_read = if interest.lost_caches.contains_key(cluster.as_str()) {
            interest.has_all_pods_of(cluster)
        } else {
            interest.loaded.includes_address(cluster.as_str(), address)
        };
        is_read && !self.has_ip_record(cluster, address)
    }

    /// Returns the peers of which this node may lack pods.
    pub(super) fn partly_read_peers(&self) -> BTreeSet<&ClusterName> {
        let peers = self.records.peers.keys();
        peers
            .filter(|cluster| !self.pod_interest.has_all_pods_of(cluster))
            .collect()
    }

    /// Records whether the store has lost its copy of a peer's records. While it has, a pod that is
    /// added to the selection has no record although it exists.
    pub(super) fn set_cache_lost(&mut self, cluster: &str, is_lost: bool) {
        self.change_read_pods(|interest| {
            if is_lost {
                let has_all_pods = interest.loaded.includes_cluster(cluster);
                let entry = interest.lost_caches.entry(cluster.to_owned());
                entry.or_insert(has_all_pods);
            } else {
                interest.lost_caches.remove(cluster);
            }
        });
    }

    /// Requests the pods of a peer's identity if a policy selects it.
    pub(super) fn note_peer_identity(&mut self, cluster: &ClusterName, identity: NumericIdentity) {
        let peer = self.records.peers.get(cluster);
        let labels = peer.and_then(|peer| peer.records.identities().get(&identity));

        let interest = &mut self.pod_interest;
        if interest.needed_pods.set_labels(cluster, identity, labels) {
            let mut pods = PodSelection::default();
            pods.add_identity(cluster.as_str(), identity);
            interest.request_for_policies(&pods);
        }
    }

    /// Changes which pods count as read. Deny rules depend on which clusters are read completely.
    fn change_read_pods(&mut self, change: impl FnOnce(&mut PodInterest)) {
        let before: Vec<ClusterName> = self.partly_read_peers().into_iter().cloned().collect();
        change(&mut self.pod_interest);

        if !self.partly_read_peers().into_iter().eq(&before) {
            self.policies.clear_resolved_rules();
            self.note_policies();
        }
    }

    /// Requests exactly what is needed now or was looked up since the last expiry.
    ///
    /// This waits until all earlier requests are confirmed. A late confirmation would make pods
    /// count as loaded whose records are about to be dropped.
    fn shrink_pod_selection(&mut self) {
        let interest = &mut self.pod_interest;
        if interest.loaded != interest.requested {
            return;
        }
        interest.mode = Mode::Selective;

        let mut pods = std::mem::take(&mut interest.for_lookups);
        pods.add(&interest.for_policies);
        pods.add(&interest.for_services);
        pods.coarsen(MAX_ENTRIES);

        if pods != *interest.requested && interest.requested.covers(&pods) {
            interest.requested = Arc::new(pods);
            self.change_read_pods(|interest| interest.loaded = Arc::clone(&interest.requested));
        }
    }

    fn should_select_pods(&self) -> bool {
        let peers = self.records.peers.values();
        let node_count: usize = peers.map(|peer| peer.records.nodes().len()).sum();

        match self.settings.pod_records {
            PodRecords::All => false,
            PodRecords::Needed => true,
            PodRecords::Auto if self.selects_pods() => node_count >= SMALL_MESH_NODES,
            PodRecords::Auto => node_count > LARGE_MESH_NODES,
        }
    }

    fn update_pods_of_policies(&mut self) {
        let mut needed_pods = std::mem::take(&mut self.pod_interest.needed_pods);
        let by_scope = needed_pods.of_active(&self.policies, &self.peer_records());

        let interest = &mut self.pod_interest;
        let pods = union_of(by_scope.values().chain(interest.held.needed_pods()));

        interest.by_scope = by_scope;
        interest.needed_pods = needed_pods;
        interest.are_policies_outdated = false;
        interest.request(&pods);
        interest.is_awaiting = !interest.loaded.covers(&pods);
        interest.for_policies = Arc::new(pods);
    }

    /// Returns the backends whose records are needed before any client calls them.
    ///
    /// The proxy needs the identity and the node of each backend, and has to notice when a former
    /// backend is deleted. A connection limit depends on the namespaces of the backends.
    fn pods_of_services(&self, balanced: Option<&BalancedServices>) -> PodSelection {
        let mut addresses: Vec<IpAddr> = balanced
            .into_iter()
            .flat_map(BalancedServices::followed_addresses)
            .collect();

        for (name, service) in &self.records.services {
            if service.balance.failover.passive_health.max_connections == 0 {
                continue;
            }

            let peers = self.records.peers.values();
            for shared in peers.filter_map(|peer| peer.records.service(name)) {
                addresses.extend(shared.backends().map(|(address, _)| *address));
            }
        }

        let mut pods = PodSelection::default();
        for (cluster, address) in self.remote_pod_addresses(addresses) {
            pods.add_address(cluster.as_str(), address);
        }
        pods
    }

    /// Returns the `addresses` that a pod of another cluster may have, each with that cluster.
    fn remote_pod_addresses(
        &self,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> impl Iterator<Item = (&ClusterName, IpAddr)> {
        addresses.into_iter().filter_map(|address| {
            let topology = self.caches.last_topology.as_ref()?;
            Some((self.peer_with_pod_address(topology, address)?, address))
        })
    }

    fn peer_with_pod_address<'a>(
        &self,
        topology: &'a Topology,
        address: IpAddr,
    ) -> Option<&'a ClusterName> {
        let node = topology.node_with(address)?;
        let cluster = &node.name.cluster;
        (*cluster != self.local.cluster && !node.has(address)).then_some(cluster)
    }

    fn has_ip_record(&self, cluster: &ClusterName, address: IpAddr) -> bool {
        self.records_of(cluster)
            .is_some_and(|records| records.ips().contains_key(&IpOrPrefix::address(address)))
    }
}

fn union_of<'a>(selections: impl Iterator<Item = &'a PodSelection>) -> PodSelection {
    let mut union = PodSelection::default();
    for selection in selections {
        union.add(selection);
    }
    union
}
