//! Holds back changed policies, and new labels of running pods, until the records of other clusters
//! that they need are loaded. Otherwise they would briefly deny connections that they allow.
//!
//! Invariants:
//! - Changes that may concern the same local pod take effect in the order of their arrival. A pod
//!   could otherwise lose the policy for its old labels before it has the new ones.
//! - A change does not wait behind the changes of other namespaces, unless a cluster-wide change
//!   lies between them.
//! - What a change waits for is determined at most twice, the second time when the identities have
//!   arrived. A tenant could otherwise prolong the wait without end, and keep a label that an
//!   administrator has removed.

use std::collections::{BTreeSet, VecDeque};

use landbridge_kvstore_schema::{
    LandbridgeRecord as _, LocalPod, NamespacedName, NumericIdentity, ObjectName, Policy,
    RecordSelection,
};

use super::{AwaitedRecords, union_of};
use crate::policy::{PolicyScope, RecordsByScope};
use crate::{ApplyError, Mesh};

/// How many changes are held back. Beyond that, the oldest is applied without its records.
const MAX_HELD_CHANGES: usize = 4096;

/// The changes that have not been applied yet, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldChanges(VecDeque<HeldChange>);

#[derive(Clone, Debug)]
struct HeldChange {
    name: NamespacedName,
    scope: PolicyScope,
    record: HeldRecord,
    /// For a local pod, this is `None` until the labels of its new identity are known.
    awaited: Option<AwaitedRecords>,
}

#[derive(Clone, Debug)]
enum HeldRecord {
    Policy {
        key: String,
        /// The new value, or `None` if the policy was deleted.
        value: Option<Vec<u8>>,
    },
    Pod(LocalPod),
}

impl HeldChange {
    const fn pod(&self) -> Option<&LocalPod> {
        match &self.record {
            HeldRecord::Pod(pod) => Some(pod),
            HeldRecord::Policy { .. } => None,
        }
    }

    /// Returns all records that the change waits for, or `None` if they are not known yet.
    fn final_selection(&self) -> Option<&RecordSelection> {
        let awaited = self.awaited.as_ref()?;
        awaited.is_final.then_some(&awaited.selection)
    }
}

impl HeldChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the records for which each change waits, as far as they are known.
    pub(super) fn selections(&self) -> impl Iterator<Item = &RecordSelection> {
        let awaited = self.0.iter().filter_map(|held| held.awaited.as_ref());
        awaited.map(|awaited| &awaited.selection)
    }

    fn overlapping(&self, scope: &PolicyScope) -> impl Iterator<Item = &HeldChange> {
        self.0.iter().filter(|held| held.scope.overlaps(scope))
    }

    /// Returns the records that must be loaded before all changes for `scope` can take effect, or
    /// `None` if that is not known yet.
    fn needed_in(&self, scope: &PolicyScope) -> Option<RecordSelection> {
        let mut records = RecordSelection::default();

        // A cluster-wide change also waits for the earlier changes in all namespaces.
        let mut waits_for_all = false;
        for held in self.0.iter().rev() {
            waits_for_all |= held.scope == PolicyScope::Cluster;
            if waits_for_all || held.scope.overlaps(scope) {
                records.add(held.final_selection()?);
            }
        }
        Some(records)
    }

    /// Removes and returns the changes that have their records, and wait behind no other change.
    fn take_ready(&mut self, has_records: impl Fn(&RecordSelection) -> bool) -> Vec<HeldChange> {
        let mut ready_changes = Vec::new();
        let mut waiting_scopes = BTreeSet::new();

        for held in std::mem::take(&mut self.0) {
            let is_behind = waiting_scopes
                .iter()
                .any(|scope| held.scope.overlaps(scope));

            if !is_behind && held.final_selection().is_some_and(&has_records) {
                ready_changes.push(held);
            } else {
                waiting_scopes.insert(held.scope.clone());
                self.0.push_back(held);
            }
        }
        ready_changes
    }

    /// Returns the most recent held record of a local pod.
    fn latest_pod(&self, name: &NamespacedName) -> Option<&LocalPod> {
        let changes = self.0.iter().filter(|held| held.name == *name);
        changes.rev().find_map(HeldChange::pod)
    }
}

impl Mesh {
    /// Returns the records that must be loaded before a pod in `namespace` starts. Returns `None` if
    /// that is not known yet, because it takes another pass or the labels of further identities.
    pub fn records_needed_to_start(&self, namespace: &ObjectName) -> Option<RecordSelection> {
        if !self.selects_records() {
            return Some(RecordSelection::everything());
        }
        if self.interest.has_uncompiled_releases || self.interest.is_required_outdated {
            return None;
        }

        let scope = PolicyScope::of_pods_in(namespace);
        let compiled = self.awaited(records_in_scope(&self.interest.by_scope, &scope));
        if !compiled.is_final {
            return None;
        }

        let mut records = self.interest.held.needed_in(&scope)?;
        records.add(&compiled.selection);
        Some(records)
    }

    /// Applies all changes that wait for records. Returns whether there were any.
    pub fn release_held_changes(&mut self) -> bool {
        let changes = std::mem::take(&mut self.interest.held.0);
        self.release(changes.into())
    }

    /// Applies the changes that no longer have to wait. Returns whether there were any.
    pub(super) fn release_ready_changes(&mut self) -> bool {
        self.update_awaited_records();

        let mut held = std::mem::take(&mut self.interest.held);
        let changes = held.take_ready(|selection| self.has_records(selection));
        self.interest.held = held;
        self.release(changes)
    }

    /// Applies a change of a policy, or holds it back.
    pub(in crate::mesh) fn apply_policy(
        &mut self,
        name: NamespacedName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let scope = PolicyScope::of(&name);
        let records = self.records_of_new_policy(&name, key, value);
        self.require(&records);

        let is_behind = self.interest.held.overlapping(&scope).next().is_some();
        if !is_behind && self.has_records(&records) {
            self.note_policies();
            return Ok(self.policies.apply(name, key, value)?);
        }

        self.hold(HeldChange {
            name,
            scope,
            record: HeldRecord::Policy {
                key: key.to_owned(),
                value: value.map(<[u8]>::to_vec),
            },
            awaited: Some(self.awaited(records)),
        });
        Ok(())
    }

    /// Copies the record of a pod on this node to where passes read it, or holds it back if the pod
    /// is running and has new labels.
    ///
    /// The copy is needed because the store may delete the record before the pod has terminated.
    pub(in crate::mesh) fn follow_local_pod(&mut self, name: &NamespacedName) {
        let Some(pod) = self.records.pods.get(name) else {
            return;
        };

        // A pod with another UID is a new pod with the same name.
        let is_same_pod = |other: &&LocalPod| other.uid == pod.uid;
        let running = self.records.last_pods.get(name).filter(is_same_pod);
        let held = self.interest.held.latest_pod(name).filter(is_same_pod);

        let must_wait = match (running, held) {
            (None, _) => false,
            (Some(_), Some(held)) if held == pod => return,
            (Some(_), Some(_)) => true,
            (Some(running), None) => {
                let is_relabelled =
                    running.identity != pod.identity || running.labels != pod.labels;
                is_relabelled && self.selects_records()
            }
        };

        if must_wait {
            self.hold(HeldChange {
                name: name.clone(),
                scope: PolicyScope::of_pods_in(&name.namespace),
                record: HeldRecord::Pod(pod.clone()),
                awaited: None,
            });
        } else {
            self.records.last_pods.insert(name.clone(), pod.clone());
            let held = &mut self.interest.held.0;
            held.retain(|held| held.name != *name || held.pod().is_none());
        }
    }

    /// Finds out and requests what held changes wait for, if that has become possible: when the new
    /// labels of a local pod are known, or when the identities that a change needs have arrived.
    fn update_awaited_records(&mut self) {
        let changes = self.interest.held.0.iter().enumerate();
        let due_indexes: Vec<usize> = changes
            .filter(|(_, held)| self.can_update_awaited_records(held))
            .map(|(index, _)| index)
            .collect();

        // This takes a compilation of the policies, which only relabelled pods need.
        let mut by_scope = None;
        for index in due_indexes {
            let held = self.interest.held.0[index].clone();
            let records = match &held.record {
                HeldRecord::Policy { key, value } => {
                    let policy = decoded_policy(key, value.as_deref());
                    policy.map_or_default(|policy| self.records_of_policy(&held.name, &policy))
                }
                HeldRecord::Pod(_) => {
                    let by_scope =
                        by_scope.get_or_insert_with(|| self.records_needed_after_held_changes());
                    records_in_scope(by_scope, &held.scope)
                }
            };
            self.require(&records);

            let mut awaited = self.awaited(records);
            awaited.is_final |= held.awaited.is_some();
            self.interest.held.0[index].awaited = Some(awaited);
        }
    }

    fn can_update_awaited_records(&self, held: &HeldChange) -> bool {
        if let Some(awaited) = &held.awaited {
            return !awaited.is_final && self.has_records(&awaited.selection);
        }

        let identities = self.records.own.identities();
        held.pod()
            .is_some_and(|pod| identities.contains_key(&NumericIdentity(pod.identity)))
    }

    /// Returns what the policies will need once all held changes are applied. This compiles a copy
    /// of the policies, so that the rule sets in use stay as they are.
    pub(super) fn records_needed_after_held_changes(&self) -> RecordsByScope {
        let mut policies = self.policies.clone();
        let mut local_pods = self.records.last_pods.clone();
        for HeldChange { name, record, .. } in &self.interest.held.0 {
            match record {
                // An invalid policy is reported when it is really applied.
                HeldRecord::Policy { key, value } => {
                    let _ = policies.apply(name.clone(), key, value.as_deref());
                }
                HeldRecord::Pod(pod) => {
                    local_pods.insert(name.clone(), pod.clone());
                }
            }
        }
        self.rule_sets_of(&mut policies, &local_pods, self.current_topology());

        let mut needed_records = self.interest.needed_records.clone();
        needed_records.of_active(&policies, &self.peer_records())
    }

    fn hold(&mut self, change: HeldChange) {
        let held = &mut self.interest.held.0;
        held.push_back(change);

        let excess = held.len().saturating_sub(MAX_HELD_CHANGES);
        let oldest_changes = held.drain(..excess).collect();
        self.release(oldest_changes);
    }

    /// Applies `changes`, and returns whether there were any.
    fn release(&mut self, changes: Vec<HeldChange>) -> bool {
        if changes.is_empty() {
            return false;
        }

        self.interest.has_uncompiled_releases = true;
        self.note_policies();
        for HeldChange { name, record, .. } in changes {
            match record {
                HeldRecord::Policy { key, value } => {
                    self.records.rejected.remove(&key);
                    if let Err(error) = self.policies.apply(name, &key, value.as_deref()) {
                        self.records.rejected.insert(key, error.into());
                    }
                }
                HeldRecord::Pod(pod) => {
                    // The pod may have terminated in the meantime.
                    if let Some(copy) = self.records.last_pods.get_mut(&name) {
                        *copy = pod;
                    }
                }
            }
        }
        true
    }

    /// Returns what a new version of a policy needs on this node.
    fn records_of_new_policy(
        &mut self,
        name: &NamespacedName,
        key: &str,
        value: Option<&[u8]>,
    ) -> RecordSelection {
        if !self.selects_records() {
            return RecordSelection::default();
        }
        let Some(policy) = decoded_policy(key, value) else {
            return RecordSelection::default();
        };

        // The labels that are held back are not compiled yet, so any policy may select them.
        let scope = PolicyScope::of(name);
        let follows_relabel = self
            .interest
            .held
            .overlapping(&scope)
            .any(|held| held.pod().is_some());
        if !follows_relabel && !self.policies.would_apply(&policy) {
            return RecordSelection::default();
        }

        self.records_of_policy(name, &policy)
    }

    fn records_of_policy(&mut self, name: &NamespacedName, policy: &Policy) -> RecordSelection {
        let mut needed_records = std::mem::take(&mut self.interest.needed_records);
        let records = needed_records.of_new(name, policy, &self.peer_records());
        self.interest.needed_records = needed_records;
        records
    }
}

/// Returns `None` for a deleted policy, and for an invalid one, which is reported when it is applied.
fn decoded_policy(key: &str, value: Option<&[u8]>) -> Option<Policy> {
    Policy::decode(key, value?).ok()
}

/// Returns what the policies need that may apply to the local pods in `scope`.
pub(super) fn records_in_scope(by_scope: &RecordsByScope, scope: &PolicyScope) -> RecordSelection {
    let overlapping = by_scope.iter().filter(|(other, _)| other.overlaps(scope));
    union_of(overlapping.map(|(_, records)| records))
}
