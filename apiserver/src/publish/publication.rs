//! The records that a cluster publishes about itself, kept up to date with its objects.
//!
//! ```text
//! objects ─► find affected items ─► compute their records ─► compare with the store ─► writes
//! ```
//!
//! - Only the records of changed objects, and of objects that depend on them, are computed again. So the cost of
//!   a change does not depend on the size of the cluster.
//! - Only hashes of the store's keys and values are kept in memory.
//! - This module and its submodules do no I/O.

mod address_owners;
mod affected;
mod announcements;
mod authentication;
mod bgp;
mod borders;
mod prefilters;
mod service_budgets;
mod service_records;
mod stored_records;
mod wanted_labels;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::RandomState;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{
    AuthenticationRule, ClusterName, IpOrPrefix, Keyspace, Labels, LandbridgeRecord, LocalPod,
    LocalService, NamespacedName, NodeKeys, NumericIdentity, ObjectName, Origin, Policy,
    PrefilterRecord, RecordName, ReuseRecord,
};
use landbridge_objects::addresses::service_cidrs;
use landbridge_objects::budgets::{OverBudget, Resource};
use landbridge_objects::control_plane::Allocations;
use landbridge_objects::gateway::Plan;
use landbridge_objects::identities::{IdentityAllocator, identity_labels, labels_with};
use landbridge_objects::label_keys::NAMESPACE_LABEL;
use landbridge_objects::selectors::labels_besides_identities;
use landbridge_objects::{EndpointSlice, Objects, Pod, PolicyName};

use self::address_owners::AddressOwners;
use self::affected::affected;
use self::announcements::Addressing;
use self::bgp::BgpState;
use self::borders::Borders;
use self::service_budgets::ServiceBudgets;
use self::stored_records::StoredRecords;
use super::cilium_peers::CiliumPeers;
use super::keys::{ProtectedRecords, in_order};
use super::policies::{isolating_record, policy_records, published_records};
use super::records::{
    ClusterFacts, MAX_RECORD_BYTES, PodAddress, Records, allocation_records, canaries,
    cluster_records,
};

/// Maximum total size in bytes of the labels that make up a pod's security identity. Identities are
/// backed up in groups of 256, and each group has to fit into one Kubernetes object.
const MAX_LABEL_BYTES: usize = 3 << 10;

/// The number of changed records to collect before they are written to the store as one batch.
const BATCH_RECORDS: usize = 2_000;

/// An item that has its own store records, such as a pod, service or policy. The variants are in
/// the order in which their records are written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// The IPs, node ports and pod CIDRs that the cluster has allocated to its services and nodes.
    Allocations,
    /// The number at which the search for a free security identity starts. It is saved when an
    /// identity is released, so that a replica that takes over does not reuse the released number.
    IdentityCursor,
    /// Policies are written before pods, because a pod can start as soon as its record exists.
    Policy(PolicyName),
    WantedLabels,
    AuthenticationRules,
    Identity(NumericIdentity),
    Node(ObjectName),
    Pod(NamespacedName),
    Service(NamespacedName),
    Prefilter(ObjectName),
    /// All records of the BGP configuration.
    Bgp,
    /// A record derived from Gateway API objects, identified by its store key.
    Routing(String),
}

/// Tracks the store records that this cluster publishes about itself, except its heartbeat, and
/// computes the writes that keep them up to date.
pub struct Publication {
    facts: ClusterFacts,
    objects: Objects,
    allocations: Allocations,
    addressing: Addressing,
    protected: ProtectedRecords,
    identities: IdentityAllocator,
    /// The number at which the next publisher resumes allocating security identities. It is saved
    /// whenever an identity is released, so that the released number is not reused right away.
    saved_cursor: Option<u64>,
    addresses: AddressOwners,
    /// The label keys that are published with each pod, because policies select pods by them but
    /// security identities omit them. Keys that policies used earlier are kept, because pods need
    /// both the old and the new labels while a policy changes.
    policy_labels: BTreeSet<String>,
    /// For each local policy, the pod labels to request from other clusters, because the policy
    /// uses them but security identities omit them.
    wanted_labels: BTreeMap<PolicyName, BTreeSet<String>>,
    /// The pod labels that other clusters have requested, because their policies use them but
    /// security identities omit them.
    labels_for_peers: BTreeSet<String>,
    /// The mTLS rules of each local policy that may apply to the pods of other clusters.
    authentication_rules: BTreeMap<PolicyName, Vec<AuthenticationRule>>,
    /// The public WireGuard keys that the agent of each node has published.
    node_keys: BTreeMap<ObjectName, NodeKeys>,
    borders: Borders,
    /// An index of the cluster's endpoint slices by service name and slice name.
    slices: BTreeMap<NamespacedName, BTreeMap<ObjectName, Arc<EndpointSlice>>>,
    cilium: CiliumPeers,
    /// The IP addresses of the stores of connected clusters.
    peer_stores: BTreeMap<IpAddr, ClusterName>,
    /// The keys of the endpoint slices that are published for each service.
    slice_keys: BTreeMap<NamespacedName, Vec<String>>,
    service_budgets: ServiceBudgets,
    gateways: Arc<Plan>,
    bgp: BgpState,
    stored: StoredRecords,
    pending: PendingWork,
    /// The items, such as pods and services, that could not be published, with the reasons.
    problems: BTreeMap<Subject, Vec<String>>,
}

/// The work that remains to bring the store up to date.
struct PendingWork {
    /// Whether all records must be compared with the store.
    compares_all: bool,
    /// The published items, such as pods and services, whose records may differ from the store.
    affected: BTreeSet<Subject>,
    /// The pods that are still waiting for a security identity.
    waiting_pods: BTreeSet<Subject>,
    /// Store keys that may have to be deleted, because they belong to earlier versions of published
    /// items or were written by another program.
    earlier_keys: BTreeSet<String>,
}

impl Publication {
    /// Creates the initial state, with no objects and no known store records. Records are compared
    /// by hash, so `hashes` must be randomly seeded to keep anyone from crafting a collision.
    pub fn new(facts: ClusterFacts, hashes: RandomState) -> Self {
        Self {
            identities: IdentityAllocator::new(facts.origin.cluster_id),
            facts,
            objects: Objects::default(),
            allocations: Allocations::default(),
            addressing: Addressing::default(),
            protected: ProtectedRecords::default(),
            saved_cursor: None,
            addresses: AddressOwners::default(),
            policy_labels: BTreeSet::new(),
            wanted_labels: BTreeMap::new(),
            labels_for_peers: BTreeSet::new(),
            authentication_rules: BTreeMap::new(),
            node_keys: BTreeMap::new(),
            borders: Borders::default(),
            slices: BTreeMap::new(),
            cilium: CiliumPeers::default(),
            peer_stores: BTreeMap::new(),
            slice_keys: BTreeMap::new(),
            service_budgets: ServiceBudgets::default(),
            gateways: Arc::default(),
            bgp: BgpState::default(),
            stored: StoredRecords::new(hashes),
            pending: PendingWork {
                compares_all: true,
                affected: BTreeSet::new(),
                waiting_pods: BTreeSet::new(),
                earlier_keys: BTreeSet::new(),
            },
            problems: BTreeMap::new(),
        }
    }

    pub fn identities(&self) -> &IdentityAllocator {
        &self.identities
    }

    /// Tells the identity allocator about a security identity that already exists in the store.
    pub fn insert_identity(&mut self, number: NumericIdentity, labels: Labels) {
        self.identities.insert(number, labels);
        self.pending.affected.insert(Subject::Identity(number));

        // Retry the pods that have no security identity yet. A pod may be able to share this
        // existing identity even if its namespace has no quota left for a new one.
        self.pending.affected.append(&mut self.pending.waiting_pods);
    }

    /// Resumes allocating security identities at the number where the previously publishing replica
    /// stopped. Call this after inserting the identities that exist in the store.
    pub fn restore_identity_cursor(&mut self, cursor: u64) {
        self.identities.restore_cursor(cursor);
        self.saved_cursor = Some(cursor);
    }

    /// Remembers that the store holds `value` at `key`, so that the record is not written again.
    pub fn insert_stored(&mut self, key: &str, value: &[u8]) {
        self.stored.insert(key, value);
    }

    /// Updates a node's public keys from the record that its agent has written, or removes them if
    /// `value` is `None`. Returns whether the node's keys have changed.
    pub fn set_node_keys(&mut self, key: &str, value: Option<&[u8]>) -> bool {
        let node = key
            .strip_prefix(NodeKeys::prefix().as_str())
            .and_then(|name| ObjectName::new(name).ok());
        let Some(node) = node else { return false };
        let keys = value.and_then(|value| NodeKeys::decode(key, value).ok());
        if self.node_keys.get(&node) == keys.as_ref() {
            return false;
        }

        self.node_keys.remove(&node);
        self.node_keys.extend(keys.map(|keys| (node.clone(), keys)));
        if let Some(value) = value {
            // The next reconciliation deletes this public key record unless its node exists.
            self.stored.insert(key, value);
            self.pending.earlier_keys.insert(key.to_owned());
        }
        self.pending.affected.insert(Subject::Node(node));
        true
    }

    /// Replaces the cached view of the store with a fresh listing. The next reconciliation repairs
    /// any difference.
    pub fn replace_stored<'a>(&mut self, records: impl Iterator<Item = (&'a str, &'a [u8])>) {
        let records: Vec<_> = records.collect();
        for (key, value) in &records {
            self.restore_border(key, value);
            self.bgp.restore(key);
            self.addressing.restore(key, value);
        }

        let (is_different, unknown) = self.stored.replace(records.into_iter());
        self.pending.earlier_keys.extend(unknown);
        self.pending.compares_all |= is_different;
    }

    /// Makes the next reconciliation recompute every record and compare it with the store, instead
    /// of only the records of changed objects.
    pub fn compare_all(&mut self) {
        self.pending.compares_all = true;
    }

    pub fn set_cilium_peers(&mut self, cilium: CiliumPeers) {
        if cilium != self.cilium {
            self.pending.compares_all |= cilium.exist != self.cilium.exist;
            self.pending
                .affected
                .extend(self.objects.services.keys().cloned().map(Subject::Service));
            self.cilium = cilium;
        }
    }

    pub fn set_gateways(&mut self, plan: &Arc<Plan>) {
        let old_plan = std::mem::replace(&mut self.gateways, Arc::clone(plan));
        if !Arc::ptr_eq(&old_plan, plan) {
            let changed = plan
                .records
                .iter()
                .filter(|(key, value)| old_plan.records.get(*key) != Some(value));
            self.pending
                .affected
                .extend(changed.map(|(key, _)| Subject::Routing(key.clone())));
            self.pending.earlier_keys.extend(
                old_plan
                    .records
                    .keys()
                    .filter(|key| !plan.records.contains_key(*key))
                    .cloned(),
            );
        }
    }

    /// Replaces the cluster's objects, and schedules every record that the change affects for the
    /// next reconciliation. The objects must already have their addresses and ports assigned.
    pub fn set_objects(&mut self, objects: Objects, allocations: Allocations) {
        // Some changes cannot be traced to individual objects, so they require comparing all
        // records with the store. These are changes to the allocated IPs and ports, the service
        // CIDRs, the pools, or the set of records that are protected from deletion.
        let protected = ProtectedRecords::of(&objects);
        if allocations != self.allocations {
            self.pending
                .earlier_keys
                .extend(allocation_records(&self.allocations).map(|(key, _)| key));
            self.pending.compares_all = true;
        }
        let service_cidrs = |objects| service_cidrs(&self.facts.cidrs, Some(objects));
        self.pending.compares_all |=
            protected != self.protected || service_cidrs(&objects) != service_cidrs(&self.objects);

        self.pending.compares_all |= self.addressing.update(&self.facts.cidrs, &objects);

        self.protected = protected;
        self.allocations = allocations;
        let old_objects = std::mem::replace(&mut self.objects, objects);

        self.update_slice_index(&old_objects);
        self.move_identity_keys(&old_objects);
        self.add_policy_labels(&old_objects);
        self.update_wanted_labels(&old_objects);
        self.update_authentication_rules(&old_objects);
        self.update_bgp(&old_objects);

        // Mark the previous store keys of each changed object for deletion. A key is kept if the
        // object's new version still has a record under it.
        for subject in affected(&old_objects, &self.objects) {
            self.borders.are_outdated |= matches!(subject, Subject::Node(_));
            if let Subject::Pod(name) = &subject {
                self.update_pod(&old_objects, name);
            }
            if let Subject::Service(name) = &subject {
                self.pending
                    .earlier_keys
                    .extend(self.slice_keys.remove(name).unwrap_or_default());
                if !self.objects.services.contains_key(name) {
                    self.service_budgets.remove(name);
                }
            }
            self.pending
                .earlier_keys
                .extend(self.keys(&subject, &old_objects));
            if !self.pending.compares_all {
                self.pending.affected.insert(subject);
            }
        }
    }

    /// Updates the index of endpoint slices by service.
    fn update_slice_index(&mut self, old_objects: &Objects) {
        for change in old_objects
            .endpoint_slices
            .diff(&self.objects.endpoint_slices)
        {
            let (old, new) = affected::sides(&change);
            if let Some(old) = old
                && let Some(slices) = self.slices.get_mut(&old.service_name())
            {
                slices.remove(&old.name.name);
                if slices.is_empty() {
                    self.slices.remove(&old.service_name());
                }
            }
            if let Some(new) = new {
                self.slices
                    .entry(new.service_name())
                    .or_default()
                    .insert(new.name.name.clone(), new.clone());
            }
        }
    }

    /// Schedules a comparison of all records with the store if a namespace has started or stopped
    /// being shared with other clusters, because its security identities then move to another key
    /// prefix.
    fn move_identity_keys(&mut self, old_objects: &Objects) {
        let has_scope_changed = old_objects
            .namespaces
            .diff(&self.objects.namespaces)
            .map(|change| affected::sides(&change))
            .filter_map(|(old, new)| old.or(new))
            .map(|namespace| &namespace.name)
            .any(|name| old_objects.is_global(name) != self.objects.is_global(name));

        if has_scope_changed {
            let keys: Vec<_> = self
                .identities
                .iter()
                .flat_map(|(number, _)| self.identity_keys(number))
                .collect();
            self.pending.earlier_keys.extend(keys);
            self.pending.compares_all = true;
        }
    }

    /// Schedules pods to be published again if a changed policy selects them by a new label that is
    /// not part of their security identity. Such a label must be added to each pod's own record.
    fn add_policy_labels(&mut self, old_objects: &Objects) {
        let changes = old_objects
            .policies
            .diff(&self.objects.policies)
            .map(|change| affected::sides(&change));
        let rules = changes
            .filter_map(|(_, new)| new)
            .flat_map(|policy| &policy.rules);
        let labels =
            rules.flat_map(|rule| labels_besides_identities(rule, &self.facts.identity_labels));
        let new_labels: BTreeSet<String> = labels
            .filter(|label| !self.policy_labels.contains(*label))
            .map(str::to_owned)
            .collect();
        if new_labels.is_empty() {
            return;
        }

        let has_new_label = |pod: &&Arc<Pod>| !self.labels_with(pod, &new_labels).is_empty();
        let pods = self
            .objects
            .pods
            .values()
            .filter(has_new_label)
            .map(|pod| Subject::Pod(pod.name.clone()));
        let pods: Vec<_> = pods.collect();
        self.pending.affected.extend(pods);
        self.policy_labels.extend(new_labels);
    }

    fn labels_with(&self, pod: &Pod, keys: &BTreeSet<String>) -> BTreeMap<String, String> {
        if keys.is_empty() {
            return BTreeMap::new();
        }
        labels_with(
            pod,
            &self.objects.namespace_labels(&pod.name.namespace),
            keys,
        )
    }

    /// Updates which pods own each IP and use each identity after a pod has changed.
    fn update_pod(&mut self, old_objects: &Objects, name: &NamespacedName) {
        let old_pod = old_objects
            .pods
            .get(name)
            .filter(|pod| pod.has_own_network());
        let new_pod = self
            .objects
            .pods
            .get(name)
            .filter(|pod| pod.has_own_network());

        // Count the pod's new labels before removing its old labels, so that an identity that stays
        // in use never appears unused.
        if let Some(labels) = new_pod.and_then(|pod| self.labels(&self.objects, pod).ok()) {
            self.identities.add_user(labels);
        }
        if let Some(labels) = old_pod.and_then(|pod| self.labels(old_objects, pod).ok()) {
            self.identities.remove_user(&labels);
        }

        for address in old_pod.iter().flat_map(|pod| &pod.addresses) {
            self.addresses.remove(address, name);
        }
        if let Some(pod) = new_pod {
            for address in &pod.addresses {
                self.addresses.insert(*address, pod);
            }
        }

        // Recompute the other pods that claim the same IPs, because they may gain or lose ownership.
        for address in old_pod
            .into_iter()
            .chain(new_pod)
            .flat_map(|pod| &pod.addresses)
        {
            let others = self
                .addresses
                .get(address)
                .filter(|other| other.name != *name);
            for other in others {
                // The next owner does not overwrite this key if only one of the two namespaces is
                // global.
                let keyspace = self.origin(&self.objects, &other.name.namespace).keyspace;
                let key = keyspace.key(&RecordName::Ip(IpOrPrefix::address(*address)));
                self.pending.earlier_keys.insert(key);
                self.pending
                    .affected
                    .insert(Subject::Pod(other.name.clone()));
            }
        }
    }

    /// Returns the labels that determine a pod's security identity, or an error message if they are
    /// too large or invalid.
    fn labels(&self, objects: &Objects, pod: &Pod) -> Result<Labels, String> {
        if pod.labels.len() > MAX_LABEL_BYTES {
            let relevant = pod
                .labels
                .iter()
                .filter(|(key, _)| self.facts.identity_labels.is_relevant(key));
            let bytes: usize = relevant
                .map(|(key, value)| format!("{key}={value};").len())
                .sum();
            if bytes > MAX_LABEL_BYTES {
                return Err(format!(
                    "its labels have {bytes} bytes, use at most {MAX_LABEL_BYTES}"
                ));
            }
        }

        let namespace = objects.namespace_labels(&pod.name.namespace);
        let cluster = &self.facts.origin.keyspace.cluster;
        identity_labels(pod, &namespace, cluster, &self.facts.identity_labels)
            .map_err(|error| error.to_string())
    }

    /// Returns where the records of a namespace are published: under the key prefix that other
    /// clusters read if the namespace is marked as global, and under a private prefix otherwise.
    fn origin(&self, objects: &Objects, namespace: &ObjectName) -> Origin {
        let Origin {
            keyspace,
            cluster_id,
        } = self.facts.origin.clone();
        let keyspace = if objects.is_global(namespace) {
            keyspace
        } else {
            Keyspace::private(keyspace.cluster)
        };
        Origin {
            keyspace,
            cluster_id,
        }
    }

    /// Returns where the record of a security identity is published: with the records of its
    /// namespace, or under the shared key prefix if the identity has no namespace label.
    fn origin_of_identity(&self, labels: &Labels) -> Origin {
        let namespace = labels
            .get(NAMESPACE_LABEL)
            .and_then(|label| ObjectName::new(label.value()).ok());
        namespace.map_or_else(
            || self.facts.origin.clone(),
            |name| self.origin(&self.objects, &name),
        )
    }

    /// Returns the key of the record that reserves the number of an identity.
    pub fn identity_key(&self, number: NumericIdentity, labels: &Labels) -> String {
        self.origin_of_identity(labels)
            .keyspace
            .key(&RecordName::Identity(number))
    }

    /// Returns both possible store keys of a security identity: the key that is shared with other
    /// clusters, and the unshared key for namespaces that are not global.
    fn identity_keys(&self, number: NumericIdentity) -> [String; 2] {
        let keyspace = &self.facts.origin.keyspace;
        let private = Keyspace::private(keyspace.cluster.clone());
        [keyspace, &private].map(|keyspace| keyspace.key(&RecordName::Identity(number)))
    }

    /// Returns the store keys that a published item, such as a pod or policy, can have if it is in
    /// `objects`.
    fn keys(&self, subject: &Subject, objects: &Objects) -> Vec<String> {
        let key = |name: &RecordName| self.facts.origin.keyspace.key(name);
        match subject {
            Subject::Identity(number) => self.identity_keys(*number).into(),
            Subject::Node(name) if objects.nodes.contains_key(name) => {
                vec![
                    key(&RecordName::Node(name.clone())),
                    NodeKeys::key(name).to_string(),
                ]
            }
            Subject::Service(name) if objects.services.contains_key(name) => {
                let mut keys = Vec::new();
                if let Some(exported_name) = name.exported_name() {
                    keys.push(key(&RecordName::ServiceExport(exported_name)));
                }
                keys.push(key(&RecordName::Service(name.shared_name().into_owned())));
                keys.push(LocalService::key(name).to_string());
                keys
            }
            Subject::Routing(key) => vec![key.clone()],
            Subject::Prefilter(name) => vec![PrefilterRecord::key(name).to_string()],
            // A node or service that does not exist has no store keys. The keys of cluster-wide
            // records are not needed here, because `set_objects` schedules their deletion
            // separately.
            Subject::Allocations
            | Subject::IdentityCursor
            | Subject::WantedLabels
            | Subject::AuthenticationRules
            | Subject::Bgp
            | Subject::Node(_)
            | Subject::Service(_) => Vec::new(),
            Subject::Pod(name) => {
                let Some(pod) = objects.pods.get(name).filter(|pod| pod.has_own_network()) else {
                    return Vec::new();
                };
                let keyspace = self.origin(objects, &name.namespace).keyspace;
                let addresses = pod.addresses.iter();
                let addresses = addresses
                    .map(|address| keyspace.key(&RecordName::Ip(IpOrPrefix::address(*address))));
                addresses.chain([LocalPod::key(name).to_string()]).collect()
            }
            Subject::Policy(name) => {
                let rules = objects.policies.get(name).into_iter();
                let rules = rules
                    .flat_map(|policy| policy_records(policy, &self.facts.origin.keyspace.cluster));
                rules
                    .map(|(name, _)| Policy::key(&name).to_string())
                    .collect()
            }
        }
    }

    /// Returns the writes that bring the store up to date, ordered so that readers see dependencies
    /// first, such as policies before pods. The cached view of the store assumes that all writes
    /// succeed.
    pub fn writes(&mut self, now: SystemTime) -> Writes<'_> {
        // Release unused security identities only if the cluster's objects could be read. Otherwise
        // an identity that looks unused may belong to a pod that is missing from the objects.
        if !self.protected.everything {
            for number in self.identities.release_unused(now) {
                self.saved_cursor = Some(self.identities.cursor());
                self.pending.affected.insert(Subject::IdentityCursor);

                let keys = self.identity_keys(number);
                self.pending.earlier_keys.extend(keys);
            }
        }

        self.update_borders();
        self.stored.start_pass();
        let compares_all = std::mem::take(&mut self.pending.compares_all);
        let affected = std::mem::take(&mut self.pending.affected);
        let subjects: Box<dyn Iterator<Item = Subject> + Send> = if compares_all {
            self.problems.clear();
            Box::new(self.subjects())
        } else {
            Box::new(affected.into_iter())
        };
        Writes {
            publication: self,
            now,
            compares_all,
            subjects: Some(subjects),
        }
    }

    /// Returns the cluster-wide records that must be written because they are missing or outdated
    /// in the store.
    fn changed_cluster_records(&mut self, now: SystemTime) -> Vec<(String, Vec<u8>)> {
        let records = cluster_records(
            &self.facts,
            &self.objects,
            self.addressing.pool_cidrs(),
            self.cilium.exist,
        );
        let mut changed: Vec<_> = records
            .filter(|(key, value)| self.stored.update(key, value))
            .collect();
        for (key, value) in canaries(&self.facts, now) {
            // A canary key tells readers that all records of a kind are present, so none is created
            // while objects may be missing. An existing canary keeps its value.
            if !self.stored.confirm(&key) && !self.protected.everything {
                self.stored.update(&key, &value);
                changed.push((key, value));
            }
        }
        changed
    }

    /// Returns the keys of obsolete records to delete. A record whose source object may merely be
    /// unreadable is kept, and is checked again once the object can be read.
    fn stale_keys(&mut self) -> Vec<String> {
        let mut stale = std::mem::take(&mut self.pending.earlier_keys);
        stale.retain(|key| !self.stored.is_confirmed(key));

        let (protected_keys, deletable_keys): (BTreeSet<String>, BTreeSet<String>) = stale
            .into_iter()
            .partition(|key| self.protected.contains(key));
        self.pending.earlier_keys = protected_keys;
        deletable_keys
            .into_iter()
            .filter(|key| self.stored.remove(key))
            .collect()
    }

    /// Returns every item that has store records, such as a pod or policy, in write order. The
    /// iterator owns a cheap clone of the objects, so records can be updated during the iteration.
    fn subjects(&self) -> impl Iterator<Item = Subject> + use<> {
        let Objects {
            nodes,
            pods,
            services,
            policies,
            prefilters,
            ..
        } = self.objects.clone();

        let identities: Vec<_> = self
            .identities
            .iter()
            .map(|(number, _)| Subject::Identity(number))
            .collect();
        let nodes = nodes.into_iter().map(|(name, _)| Subject::Node(name));
        let pods = pods.into_iter().map(|(name, _)| Subject::Pod(name));

        let mut services: Vec<_> = services.into_iter().map(|(name, _)| name).collect();
        services.sort_by_cached_key(|name| self.admission_priority(name));
        let services = services.into_iter().map(Subject::Service);

        let unreadable = self.objects.unreadable_policies.clone().into_iter();
        let policies = policies
            .into_iter()
            .map(|(name, _)| name)
            .chain(unreadable)
            .map(Subject::Policy);
        let prefilters = prefilters
            .into_iter()
            .map(|(name, _)| Subject::Prefilter(name));
        let routing: Vec<_> = self
            .gateways
            .records
            .keys()
            .cloned()
            .map(Subject::Routing)
            .collect();

        [Subject::Allocations, Subject::IdentityCursor]
            .into_iter()
            .chain(policies)
            .chain(identities)
            .chain([Subject::WantedLabels, Subject::AuthenticationRules])
            .chain(nodes)
            .chain(pods)
            .chain(services)
            .chain(prefilters)
            .chain([Subject::Bgp])
            .chain(routing)
    }

    /// Returns a deny-all policy record to stand in for a policy that cannot be parsed, or `None`
    /// if the store still has an earlier version of the policy.
    fn isolate(&mut self, name: &PolicyName) -> Option<(String, Vec<u8>)> {
        let (record, policy) = isolating_record(name, &self.facts.origin.keyspace.cluster);
        let key = Policy::key(&record).to_string();
        if self.stored.contains(&key) {
            return None;
        }
        // Queue the deny-all record for deletion right away. The deletion is held back while the
        // policy is unreadable, and happens once the policy is gone.
        self.pending.earlier_keys.insert(key.clone());
        let value = policy.encode();
        self.stored.insert(&key, &value);
        Some((key, value))
    }

    /// Computes the records of one item, such as a pod or service, and adds the records that differ
    /// from the store to `upserts`.
    fn update(&mut self, subject: Subject, upserts: &mut Vec<(String, Vec<u8>)>) {
        let Records {
            records,
            mut problems,
        } = self.records(&subject);
        let is_waiting_for_identity = records.is_empty() && self.lacks_identity(&subject);

        if let Subject::Policy(name) = &subject
            && self.objects.unreadable_policies.contains(name)
        {
            // Fail closed: isolate the pods that an unreadable policy might select.
            upserts.extend(self.isolate(name));
        }
        if let Subject::Node(name) = &subject
            && self.objects.nodes.contains_key(name)
        {
            // Keep the public key record that the node's agent writes for as long as the node exists.
            self.stored.confirm(&NodeKeys::key(name).to_string());
        }

        for (key, value) in records {
            if value.len() > MAX_RECORD_BYTES {
                // An oversized record would make the store reject the whole batch, so keep the
                // record's previous version.
                self.stored.confirm(&key);
                problems.push(format!(
                    "{key} is not updated, because it has {} bytes",
                    value.len()
                ));
            } else if self.stored.update(&key, &value) {
                upserts.push((key, value));
            }
        }

        if is_waiting_for_identity {
            self.pending.waiting_pods.insert(subject.clone());
        } else {
            self.pending.waiting_pods.remove(&subject);
        }
        if problems.is_empty() {
            self.problems.remove(&subject);
        } else {
            self.problems.insert(subject, problems);
        }
    }

    fn lacks_identity(&self, subject: &Subject) -> bool {
        let Subject::Pod(name) = subject else {
            return false;
        };
        let pod = self
            .objects
            .pods
            .get(name)
            .filter(|pod| pod.has_own_network());
        let labels = pod.and_then(|pod| self.labels(&self.objects, pod).ok());
        labels.is_some_and(|labels| self.identities.number(&labels).is_none())
    }

    /// Computes the desired store records of one item, such as a pod, service or policy. An item
    /// that no longer exists has no records. A service is also charged to its namespace's budget.
    fn records(&mut self, subject: &Subject) -> Records {
        let mut records = Records::default();
        match subject {
            Subject::Allocations => records
                .records
                .extend(allocation_records(&self.allocations)),
            Subject::IdentityCursor => {
                if let Some(cursor) = self.saved_cursor {
                    let key = ReuseRecord::IdentityCursor.key();
                    records.add(key.to_string(), cursor.to_string().into_bytes());
                }
            }
            Subject::Identity(number) => {
                if let Some(labels) = self.identities.labels(*number) {
                    records.identity(&self.origin_of_identity(labels), *number, labels);
                }
            }
            Subject::Node(name) => {
                if let Some(node) = self.objects.nodes.get(name) {
                    let keys = self.node_keys.get(name).copied();
                    records.node(&self.facts, node, keys, self.borders.nodes.contains(name));
                }
            }
            Subject::Pod(name) => {
                if let Some(pod) = self
                    .objects
                    .pods
                    .get(name)
                    .filter(|pod| pod.has_own_network())
                {
                    self.pod_records(pod, &mut records);
                }
            }
            Subject::WantedLabels => self.wanted_labels_record(&mut records),
            Subject::AuthenticationRules => self.authentication_record(&mut records),
            Subject::Service(name) => return self.admit_service(name),
            Subject::Routing(key) => {
                if let Some(value) = self.gateways.records.get(key) {
                    records.add(key.clone(), value.to_vec());
                }
            }
            Subject::Prefilter(name) => self.prefilter_record(name, &mut records),
            Subject::Bgp => self.bgp_records(&mut records),
            Subject::Policy(name) => {
                if let Some(policy) = self.objects.policies.get(name) {
                    for (record, rule) in
                        published_records(policy, &self.objects, &self.facts, &mut records.problems)
                    {
                        records.landbridge(&Policy::key(&record), &rule);
                    }
                }
            }
        }
        records
    }

    /// Returns the security identity of a pod. If the pod has none because its labels are invalid
    /// or its namespace has used up its identity quota, adds the reason to the problems in
    /// `records`.
    fn pod_identity(&self, pod: &Pod, records: &mut Records) -> Option<NumericIdentity> {
        let labels = match self.labels(&self.objects, pod) {
            Ok(labels) => labels,
            Err(error) => {
                records
                    .problems
                    .push(format!("pod {} is not published: {error}", pod.name));
                return None;
            }
        };

        let identity = self.identities.number(&labels);
        // Report a problem for this pod only if its namespace has used up its quota of security
        // identities. If the whole cluster runs out of identities, that is reported once elsewhere.
        if identity.is_none()
            && let Err(reserved) = self.identities.check_reserve(&labels)
        {
            records.problems.push(format!(
                "pod {} is not published: {reserved}; use fewer different sets of labels on pods",
                pod.name
            ));
        } else if identity.is_none() && !self.identities.has_budget_for(&labels) {
            let error = OverBudget {
                namespace: pod.name.namespace.clone(),
                resource: Resource::Identities,
                needed: Resource::Identities.limit() + 1,
            };
            records
                .problems
                .push(format!("pod {} is not published: {error}", pod.name));
        }
        identity
    }

    /// Adds the records of a pod: one record for the agents of this cluster, and one record per pod
    /// IP that maps the IP to the pod's identity and node.
    fn pod_records(&self, pod: &Pod, records: &mut Records) {
        let Some(identity) = self.pod_identity(pod, records) else {
            return;
        };
        let Some(node) = &pod.node else { return };

        let local_pod = LocalPod {
            node: node.clone(),
            identity: identity.0,
            uid: pod.uid.to_string(),
            host_ports: pod.host_ports.to_vec(),
            rate_limits: pod.rate_limits,
            named_ports: pod.named_ports.to_vec(),
            labels: self.labels_with(pod, &self.policy_labels),
        };
        records.landbridge(&LocalPod::key(&pod.name), &local_pod);

        let Some(host) = self.objects.nodes.get(node) else {
            records.problems.push(format!(
                "pod {} is on node {node}, which does not exist; add the Node, or correct spec.nodeName",
                pod.name
            ));
            return;
        };
        let Some(host_ip) = host.internal_ip() else {
            // The pod's IPs cannot be published without the IP of its node. Report nothing here,
            // because the missing IP is already reported for the node.
            return;
        };

        for address in &pod.addresses {
            if let Some(owner) = self.other_owner(address, pod) {
                let name = &pod.name;
                let owner = &owner.name;
                records.problems.push(format!(
                    "pod {name} has address {address}, which pod {owner} uses"
                ));
            } else {
                let origin = self.origin(&self.objects, &pod.name.namespace);
                records.address(
                    &origin,
                    PodAddress::new(&self.facts, *address, host, host_ip),
                    identity,
                    pod,
                    self.answer_to_peers(pod),
                );
            }
        }
    }

    /// Returns the other pod that owns an IP that `pod` also claims, if any. The owner is the first
    /// pod that is not terminating.
    fn other_owner(&self, address: &IpAddr, pod: &Pod) -> Option<&Arc<Pod>> {
        fn rank(pod: &Pod) -> (bool, &NamespacedName) {
            (pod.readiness.terminating, &pod.name)
        }
        let earlier = self
            .addresses
            .get(address)
            .filter(|other| rank(other) < rank(pod));
        let reachable = earlier.filter(|other| {
            let labels = self.labels(&self.objects, other);
            let has_identity = labels.is_ok_and(|labels| self.identities.number(&labels).is_some());
            let node = other
                .node
                .as_ref()
                .and_then(|node| self.objects.nodes.get(node));
            has_identity && node.is_some_and(|node| node.internal_ip().is_some())
        });
        reachable.min_by(|one, other| rank(one).cmp(&rank(other)))
    }

    /// Returns messages that explain which objects could not be published as declared, and why.
    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.problems.values().flatten()
    }
}

/// The store writes of one reconciliation. They are batched, because the first reconciliation may
/// write every record of the cluster.
pub struct Writes<'a> {
    publication: &'a mut Publication,
    now: SystemTime,
    compares_all: bool,
    /// The pods, services and other items whose records remain to be computed for later batches of
    /// writes. `None` after the last batch.
    subjects: Option<Box<dyn Iterator<Item = Subject> + Send>>,
}

impl Iterator for Writes<'_> {
    type Item = Vec<Write>;

    fn next(&mut self) -> Option<Self::Item> {
        let subjects = self.subjects.as_mut()?;
        let mut upserts = Vec::new();
        while upserts.len() < BATCH_RECORDS {
            let Some(subject) = subjects.next() else {
                // The changes of this reconciliation may have made room for services that lacked it.
                let admitted = self.publication.service_budgets.admit_waiting();
                if !admitted.is_empty() {
                    *subjects = Box::new(admitted.into_iter().map(Subject::Service));
                    continue;
                }

                self.subjects = None;
                if self.compares_all {
                    upserts.extend(self.publication.changed_cluster_records(self.now));
                }
                let stale = self.publication.stale_keys();
                return Some(in_order(upserts, stale));
            };
            self.publication.update(subject, &mut upserts);
        }
        Some(in_order(upserts, Vec::new()))
    }
}
