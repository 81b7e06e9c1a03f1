//! Decides which pods, identities and services of other clusters this node reads in a large mesh.
//!
//! ```text
//! policies and global services ────┐
//! backends that the proxy balances ┼─► requested ═ store ═► loaded
//! look-ups for flows and sockets ──┘
//! ```
//!
//! - A pod without a record is still reached through its node's pod CIDR. It counts as an unknown
//!   pod of its cluster, and no allow rule matches an identity without labels. So a late record can
//!   only deny.
//! - The requested selection grows at once, and shrinks only in [`Mesh::expire_interest`]. A pod
//!   that comes and goes does not make the store send the same records again and again.
//! - Changed policies and labels are [held back](held_changes) until the records that they need are
//!   loaded.

mod held_changes;
mod lookups;
mod partial_copies;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    ANY_CLUSTER, ClusterName, NamespacedName, NumericIdentity, PartialCopy, RecordSelection, Topic,
};

use self::held_changes::HeldChanges;
use self::partial_copies::MissingCopy;
use super::{Mesh, PodRecords};
use crate::BalancedServices;
use crate::policy::{NeededRecords, Policies, RecordsByScope};

/// Above this number of nodes in other clusters, [`PodRecords::Auto`] reads only the needed records.
const LARGE_MESH_NODES: usize = 1000;
/// Below this number, it reads all records again. The gap keeps an autoscaler from causing relists.
const SMALL_MESH_NODES: usize = 750;

#[derive(Clone, Debug)]
pub(super) struct RecordInterest {
    mode: Mode,
    requested: Arc<RecordSelection>,
    /// The records that the node has received.
    loaded: Arc<RecordSelection>,
    /// The peers whose cached records the store has lost and not copied again, each with whether
    /// the node had read all its records before. The node keeps the records that it had.
    lost_caches: BTreeMap<String, bool>,
    /// The peers of which the store has only some pods and services.
    partial_copies: BTreeMap<ClusterName, PartialCopy>,

    needed_records: NeededRecords,
    /// What the compiled policies, the held changes and the global services need. The BPF maps are
    /// incomplete without these records.
    required: RecordSelection,
    /// What the compiled policies of each scope need.
    by_scope: RecordsByScope,
    /// Whether `required` and `by_scope` have to be computed again, because policies were compiled
    /// or identities have arrived.
    is_required_outdated: bool,
    /// Whether a part of `required` is still on its way.
    is_awaiting: bool,
    /// The pods behind the services that the proxy balances, or that have a connection limit.
    backend_pods: RecordSelection,
    /// The look-ups since the last expiry.
    lookups: RecordSelection,

    held: HeldChanges,
    /// Whether held changes were applied after the policies were last compiled.
    has_uncompiled_releases: bool,
}

/// The records for which a change or a starting agent waits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AwaitedRecords {
    pub selection: RecordSelection,
    /// Whether the identities in `selection` had arrived when it was computed. Otherwise it lacks
    /// the pods of these identities, and has to be computed once more when they are there.
    pub is_final: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// The node reads all records.
    All,
    /// The node reads only the records that it needs, or has needed since the last expiry.
    Selective,
    /// Like `Selective`, but the next update drops the records that are no longer needed.
    Expiring,
}

impl Default for RecordInterest {
    fn default() -> Self {
        let everything = Arc::new(RecordSelection::everything());
        Self {
            mode: Mode::All,
            requested: Arc::clone(&everything),
            loaded: everything,
            lost_caches: BTreeMap::new(),
            partial_copies: BTreeMap::new(),
            needed_records: NeededRecords::default(),
            required: RecordSelection::default(),
            by_scope: RecordsByScope::new(),
            is_required_outdated: true,
            is_awaiting: false,
            backend_pods: RecordSelection::default(),
            lookups: RecordSelection::default(),
            held: HeldChanges::default(),
            has_uncompiled_releases: false,
        }
    }
}

impl RecordInterest {
    pub(super) const fn note_compiled_policies(&mut self) {
        self.is_required_outdated = true;
        self.has_uncompiled_releases = false;
    }

    /// Forgets what selectors match, because clusters may have come, gone or changed their ID.
    pub(super) fn clear_caches(&mut self) {
        self.needed_records = NeededRecords::default();
    }

    fn request(&mut self, records: &RecordSelection) {
        if !self.requested.covers(records) {
            let requested = Arc::make_mut(&mut self.requested);
            requested.add(records);
            requested.coarsen(RecordSelection::MAX_WANTED_SIZE);
        }
    }

    /// Whether the node has received every record of `topic` that exists in `cluster`.
    fn has_read(&self, cluster: &ClusterName, topic: &Topic<'_>) -> bool {
        // While the store lacks a peer's records, a topic that is added to the selection brings none.
        let is_intact = match self.lost_caches.get(cluster.as_str()) {
            Some(had_all_records) => {
                *had_all_records && self.loaded.has(cluster.as_str(), &Topic::All)
            }
            None => true,
        };
        is_intact && self.has_loaded(cluster, topic)
    }

    /// Whether the store has both copied and delivered the records of `topic` in `cluster`.
    fn has_loaded(&self, cluster: &ClusterName, topic: &Topic<'_>) -> bool {
        let copy = self.partial_copies.get(cluster);
        copy.is_none_or(|copy| copy.has(topic)) && self.loaded.has(cluster.as_str(), topic)
    }
}

impl Mesh {
    /// Returns the records that this node should read. A change yields another `Arc`, as long as
    /// the caller keeps a clone of the previous one.
    pub const fn record_selection(&self) -> &Arc<RecordSelection> {
        &self.interest.requested
    }

    /// Whether this node reads only the records that it needs.
    pub const fn selects_records(&self) -> bool {
        !matches!(self.interest.mode, Mode::All)
    }

    /// Sets the selection with which the store is first read. The records that the previous agent
    /// has saved include this selection.
    pub fn resume_record_selection(&mut self, selection: Arc<RecordSelection>) {
        self.interest.loaded = Arc::clone(&selection);
        self.interest.requested = selection;
    }

    /// Requests and returns the records that the first pass will need. Call this when the store has
    /// been read, and once more when a result that is not final has arrived.
    pub fn prepare_interest(&mut self) -> AwaitedRecords {
        let mut records = RecordSelection::everything();
        if self.should_select_records() && !self.has_records(&records) {
            records = union_of(self.records_needed_after_held_changes().values());
            records.add(&self.global_service_records());
        }

        self.require(&records);
        self.awaited(records)
    }

    /// Records that all records in `selection` have been [applied](Mesh::apply), and applies the
    /// policies and labels that have waited for them. Returns whether policies or services need any
    /// of the added records.
    pub fn set_loaded_records(&mut self, selection: Arc<RecordSelection>) -> bool {
        let missing = self.interest.required.without(&self.interest.loaded);
        let is_needed = missing
            .iter()
            .any(|(cluster, topic)| selection.has(cluster, topic));

        self.change_read_records(|interest| interest.loaded = selection);
        self.release_ready_changes();
        is_needed
    }

    /// Whether the policies or services of this node need records that have not arrived yet.
    pub fn awaits_records(&self) -> bool {
        self.interest.is_awaiting || !self.interest.held.is_empty()
    }

    /// Whether all records in `selection` have arrived, apart from those that cannot be fetched.
    pub fn has_records(&self, selection: &RecordSelection) -> bool {
        // Nothing waits for a stale peer, because a large mesh nearly always has one.
        let cannot_be_fetched = |missing: MissingCopy<'_>| {
            missing.is_refused || self.records.stale_peers.contains(missing.peer)
        };
        self.interest.loaded.covers(selection)
            && self.missing_copies(selection).all(cannot_be_fetched)
    }

    /// Whether all records in `selection` have arrived, from all peers.
    pub fn has_looked_up(&self, selection: &RecordSelection) -> bool {
        self.interest.loaded.covers(selection) && self.missing_copies(selection).next().is_none()
    }

    /// Updates the selection after a [pass](Mesh::pass). `balanced` is what the proxy balances.
    /// Returns whether another pass is needed, because held changes were applied.
    pub fn update_interest(&mut self, balanced: Option<&BalancedServices>) -> bool {
        if self.should_select_records() {
            self.update_selection(balanced);
        } else {
            self.interest.mode = Mode::All;
            self.interest.clear_caches();
            self.require(&RecordSelection::everything());
        }

        self.release_ready_changes()
    }

    /// Makes the next update drop the records that are not needed and were not looked up since the
    /// previous expiry.
    pub const fn expire_interest(&mut self) {
        if self.selects_records() {
            self.interest.mode = Mode::Expiring;
        }
    }

    /// Returns the peers of which this node may lack pods or identities.
    pub(super) fn partly_read_peers(&self) -> BTreeSet<&ClusterName> {
        let peers = self.records.peers.keys();
        peers
            .filter(|cluster| !self.interest.has_read(cluster, &Topic::All))
            .collect()
    }

    /// Returns the global services that `policies` name, each with a peer whose backends of that
    /// service have not arrived.
    pub(super) fn unread_backends(
        &self,
        policies: &Policies,
    ) -> Vec<(NamespacedName, ClusterName)> {
        let mut unread = Vec::new();
        for (name, service) in &self.records.services {
            if !service.uses_peers(name) || !policies.refer_to(name) {
                continue;
            }

            let backends = Topic::ServicesIn(name.namespace.as_str().into());
            for peer in self.records.peers.keys() {
                if !self.interest.has_loaded(peer, &backends) {
                    unread.push((name.clone(), peer.clone()));
                }
            }
        }
        unread
    }

    /// Records whether the store has lost its copy of a peer's records.
    pub(super) fn set_cache_lost(&mut self, cluster: &str, is_lost: bool) {
        self.change_read_records(|interest| {
            if is_lost {
                let has_all_records = interest.loaded.has(cluster, &Topic::All);
                let entry = interest.lost_caches.entry(cluster.to_owned());
                entry.or_insert(has_all_records);
            } else {
                interest.lost_caches.remove(cluster);
            }
        });
    }

    /// Requests the pods of a peer's identity if a policy selects it.
    pub(super) fn note_peer_identity(&mut self, cluster: &ClusterName, identity: NumericIdentity) {
        let peer = self.records.peers.get(cluster);
        let labels = peer.and_then(|peer| peer.records.identities().get(&identity));

        let needed_records = &mut self.interest.needed_records;
        if needed_records.set_labels(cluster, identity, labels) {
            let pods = Topic::PodsWith(identity.0);
            self.require(&RecordSelection::of(cluster.as_str(), pods));
        }
    }

    /// Requests the backends in other clusters if the local service `name` uses them.
    pub(super) fn note_local_service(&mut self, name: &NamespacedName) {
        let service = self.records.services.get(name);
        if self.selects_records() && service.is_some_and(|service| service.uses_peers(name)) {
            let backends = Topic::ServicesIn(name.namespace.as_str().into());
            self.require(&RecordSelection::of(ANY_CLUSTER, backends));
        }
    }

    /// Requests records without which the BPF maps are incomplete.
    fn require(&mut self, records: &RecordSelection) {
        self.interest.is_awaiting |= !self.has_records(records);
        self.interest.request(records);
        self.interest.required.add(records);
    }

    /// Says whether `selection`, which was just computed from the known identities, is final.
    fn awaited(&self, selection: RecordSelection) -> AwaitedRecords {
        let topics = selection.iter();
        let identities = topics.filter(|(_, topic)| topic.lists_identities());

        AwaitedRecords {
            is_final: self.has_records(&identities.collect()),
            selection,
        }
    }

    fn update_selection(&mut self, balanced: Option<&BalancedServices>) {
        let interest = &mut self.interest;
        if interest.mode == Mode::All {
            interest.mode = Mode::Expiring;
        }

        // An expiry also drops the identities that were deleted since the last compilation.
        if interest.is_required_outdated || interest.mode == Mode::Expiring {
            self.update_required_records();
        }

        let backend_pods = self.backend_pods(balanced);
        self.interest.request(&backend_pods);
        self.interest.backend_pods = backend_pods;

        if self.interest.mode == Mode::Expiring {
            self.shrink_record_selection();
        }
    }

    /// Changes which records count as read. Deny rules depend on which pods and backends are unread.
    fn change_read_records(&mut self, change: impl FnOnce(&mut RecordInterest)) {
        let before: Vec<ClusterName> = self.partly_read_peers().into_iter().cloned().collect();
        let unread_backends = self.unread_backends(&self.policies);
        change(&mut self.interest);

        let has_other_peers = !self.partly_read_peers().into_iter().eq(&before);
        if has_other_peers || self.unread_backends(&self.policies) != unread_backends {
            self.policies.clear_resolved_rules();
            self.note_policies();
        }
        self.update_awaiting();
    }

    /// Finds out whether required records are still on their way, after some may have arrived.
    fn update_awaiting(&mut self) {
        // The identities that have arrived tell which pods the policies of each scope need.
        self.interest.is_required_outdated |= self.interest.is_awaiting;
        self.interest.is_awaiting = !self.has_records(&self.interest.required);
    }

    /// Requests exactly what is needed now or was looked up since the last expiry.
    ///
    /// This waits until all earlier requests are confirmed. A late confirmation would make records
    /// count as loaded that are about to be dropped.
    fn shrink_record_selection(&mut self) {
        let interest = &mut self.interest;
        if interest.loaded != interest.requested {
            return;
        }
        interest.mode = Mode::Selective;

        let mut records = std::mem::take(&mut interest.lookups);
        records.add(&interest.required);
        records.add(&interest.backend_pods);
        records.coarsen(RecordSelection::MAX_WANTED_SIZE);

        if !records.covers(&interest.requested) && interest.requested.covers(&records) {
            interest.requested = Arc::new(records);
            self.change_read_records(|interest| interest.loaded = Arc::clone(&interest.requested));
        }
    }

    fn should_select_records(&self) -> bool {
        let peers = self.records.peers.values();
        let node_count: usize = peers.map(|peer| peer.records.nodes().len()).sum();

        match self.settings.pod_records {
            PodRecords::All => false,
            PodRecords::Needed => true,
            PodRecords::Auto if self.selects_records() => node_count >= SMALL_MESH_NODES,
            PodRecords::Auto => node_count > LARGE_MESH_NODES,
        }
    }

    fn update_required_records(&mut self) {
        let mut needed_records = std::mem::take(&mut self.interest.needed_records);
        let by_scope = needed_records.of_active(&self.policies, &self.peer_records());

        let mut required = union_of(by_scope.values().chain(self.interest.held.selections()));
        required.add(&self.global_service_records());
        self.interest.is_awaiting = !self.has_records(&required);

        let interest = &mut self.interest;
        interest.by_scope = by_scope;
        interest.needed_records = needed_records;
        interest.is_required_outdated = false;
        interest.request(&required);
        interest.required = required;
    }

    /// Returns the records with the backends that this cluster's services have in other clusters.
    ///
    /// Any pod may call any of these services at any time, and `connect()` must not wait. So they
    /// are all needed, also before their first use.
    fn global_service_records(&self) -> RecordSelection {
        let mut records = RecordSelection::default();
        for (name, service) in &self.records.services {
            if service.uses_peers(name) {
                let backends = Topic::ServicesIn(name.namespace.as_str().into());
                records.insert(ANY_CLUSTER, backends);
            }
        }
        records
    }

    /// Returns the backends whose pods are needed before any client calls them.
    ///
    /// The proxy needs the identity and the node of each backend, and has to notice when a former
    /// backend is deleted. A connection limit depends on the namespaces of the backends.
    fn backend_pods(&self, balanced: Option<&BalancedServices>) -> RecordSelection {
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

        let mut pods = RecordSelection::default();
        for (cluster, address) in self.remote_pod_addresses(addresses) {
            pods.insert(cluster.as_str(), Topic::PodAt(address));
        }
        pods
    }
}

fn union_of<'a>(selections: impl Iterator<Item = &'a RecordSelection>) -> RecordSelection {
    let mut union = RecordSelection::default();
    for selection in selections {
        union.add(selection);
    }
    union
}
