//! Holds back changed policies, and new labels of running pods, until the pods of other clusters
//! that they need are loaded. Otherwise they would briefly deny connections that they allow.
//!
//! Invariants:
//! - Changes that may concern the same local pod take effect in the order of their arrival. A pod
//!   could otherwise lose the policy for its old labels before it has the new ones.
//! - A change does not wait behind the changes of other namespaces, unless a cluster-wide change
//!   lies between them.
//! - What a change waits for is determined once. A tenant could otherwise prolong the wait without
//!   end, and keep a label that an administrator has removed.

use std::collections::{BTreeSet, VecDeque};

use landbridge_kvstore_schema::{
    LandbridgeRecord as _, LocalPod, NamespacedName, NumericIdentity, ObjectName, PodSelection,
    Policy,
};

use super::union_of;
use crate::policy::{PodsByScope, PolicyScope};
use crate::{ApplyError, Mesh};

/// How many changes are held back. Beyond that, the oldest is applied without its pods.
const MAX_HELD_CHANGES: usize = 4096;

/// The changes that have not been applied yet, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldChanges(VecDeque<HeldChange>);

#[derive(Clone, Debug)]
struct HeldChange {
    name: NamespacedName,
    scope: PolicyScope,
    record: HeldRecord,
    /// The pods to wait for. For a local pod, this is `None` until the pass after which the labels
    /// of its new identity are known.
    needed_pods: Option<PodSelection>,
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
}

impl HeldChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the pods for which each change waits, as far as they are known.
    pub(super) fn needed_pods(&self) -> impl Iterator<Item = &PodSelection> {
        self.0.iter().filter_map(|held| held.needed_pods.as_ref())
    }

    fn overlapping(&self, scope: &PolicyScope) -> impl Iterator<Item = &HeldChange> {
        self.0.iter().filter(|held| held.scope.overlaps(scope))
    }

    /// Returns the pods that must be loaded before all changes for `scope` can take effect, or
    /// `None` if that is not known yet.
    fn needed_in(&self, scope: &PolicyScope) -> Option<PodSelection> {
        let mut pods = PodSelection::default();

        // A cluster-wide change also waits for the earlier changes in all namespaces.
        let mut waits_for_all = false;
        for held in self.0.iter().rev() {
            waits_for_all |= held.scope == PolicyScope::Cluster;
            if waits_for_all || held.scope.overlaps(scope) {
                pods.add(held.needed_pods.as_ref()?);
            }
        }
        Some(pods)
    }

    /// Removes and returns the changes that have their pods, and wait behind no other change.
    fn take_ready(&mut self, loaded: &PodSelection) -> Vec<HeldChange> {
        let mut ready_changes = Vec::new();
        let mut waiting_scopes = BTreeSet::new();

        for held in std::mem::take(&mut self.0) {
            let has_pods = held
                .needed_pods
                .as_ref()
                .is_some_and(|pods| loaded.covers(pods));
            let is_behind = waiting_scopes
                .iter()
                .any(|scope| held.scope.overlaps(scope));

            if has_pods && !is_behind {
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
    /// Returns the pods that must be loaded before a pod in `namespace` starts. Returns `None` if
    /// that is not known before the next pass.
    pub fn pods_needed_to_start(&self, namespace: &ObjectName) -> Option<PodSelection> {
        if !self.selects_pods() {
            return Some(PodSelection::Everything);
        }
        if self.pod_interest.has_uncompiled_releases {
            return None;
        }

        let scope = PolicyScope::of_pods_in(namespace);
        let mut pods = self.pod_interest.held.needed_in(&scope)?;
        pods.add(&pods_in_scope(&self.pod_interest.by_scope, &scope));
        Some(pods)
    }

    /// Applies all changes that wait for pods. Returns whether there were any.
    pub fn release_held_changes(&mut self) -> bool {
        let changes = std::mem::take(&mut self.pod_interest.held.0);
        self.release(changes.into())
    }

    /// Applies the changes that no longer have to wait. Returns whether there were any.
    pub(super) fn release_ready_changes(&mut self) -> bool {
        let interest = &mut self.pod_interest;
        let changes = interest.held.take_ready(&interest.loaded);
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
        let needed_pods = self.pods_of_new_policy(&name, key, value);
        let interest = &mut self.pod_interest;
        interest.request_for_policies(&needed_pods);

        let is_behind = interest.held.overlapping(&scope).next().is_some();
        if !is_behind && interest.loaded.covers(&needed_pods) {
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
            needed_pods: Some(needed_pods),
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
        let held = self.pod_interest.held.latest_pod(name).filter(is_same_pod);

        let must_wait = match (running, held) {
            (None, _) => false,
            (Some(_), Some(held)) if held == pod => return,
            (Some(_), Some(_)) => true,
            (Some(running), None) => {
                let is_relabelled =
                    running.identity != pod.identity || running.labels != pod.labels;
                is_relabelled && self.selects_pods()
            }
        };

        if must_wait {
            self.hold(HeldChange {
                name: name.clone(),
                scope: PolicyScope::of_pods_in(&name.namespace),
                record: HeldRecord::Pod(pod.clone()),
                needed_pods: None,
            });
        } else {
            self.records.last_pods.insert(name.clone(), pod.clone());
            let held = &mut self.pod_interest.held.0;
            held.retain(|held| held.name != *name || held.pod().is_none());
        }
    }

    /// Finds out and requests what the relabelled pods wait for.
    pub(super) fn request_pods_of_new_labels(&mut self) {
        let identities = self.records.own.identities();
        let can_be_evaluated = |held: &HeldChange| {
            let has_labels =
                |pod: &LocalPod| identities.contains_key(&NumericIdentity(pod.identity));
            held.needed_pods.is_none() && held.pod().is_some_and(has_labels)
        };
        if !self.pod_interest.held.0.iter().any(can_be_evaluated) {
            return;
        }

        let by_scope = self.pods_needed_after_held_changes();
        let interest = &mut self.pod_interest;
        let mut new_pods = PodSelection::default();
        for held in interest
            .held
            .0
            .iter_mut()
            .filter(|held| can_be_evaluated(held))
        {
            let needed_pods = pods_in_scope(&by_scope, &held.scope);
            new_pods.add(&needed_pods);
            held.needed_pods = Some(needed_pods);
        }
        interest.request_for_policies(&new_pods);
    }

    /// Returns what the policies will need once all held changes are applied. This compiles a copy
    /// of the policies, so that the rule sets in use stay as they are.
    pub(super) fn pods_needed_after_held_changes(&self) -> PodsByScope {
        let mut policies = self.policies.clone();
        let mut local_pods = self.records.last_pods.clone();
        for HeldChange { name, record, .. } in &self.pod_interest.held.0 {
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
        self.rule_sets_of(&mut policies, &local_pods, &self.current_topology());

        let mut needed_pods = self.pod_interest.needed_pods.clone();
        needed_pods.of_active(&policies, &self.peer_records())
    }

    fn hold(&mut self, change: HeldChange) {
        let held = &mut self.pod_interest.held.0;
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

        self.pod_interest.has_uncompiled_releases = true;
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
    fn pods_of_new_policy(
        &mut self,
        name: &NamespacedName,
        key: &str,
        value: Option<&[u8]>,
    ) -> PodSelection {
        if !self.selects_pods() {
            return PodSelection::default();
        }
        let Some(policy) = value.and_then(|value| Policy::decode(key, value).ok()) else {
            return PodSelection::default();
        };

        // The labels that are held back are not compiled yet, so any policy may select them.
        let scope = PolicyScope::of(name);
        let follows_relabel = self
            .pod_interest
            .held
            .overlapping(&scope)
            .any(|held| held.pod().is_some());
        if !follows_relabel && !self.policies.would_apply(&policy) {
            return PodSelection::default();
        }

        let mut needed_pods = std::mem::take(&mut self.pod_interest.needed_pods);
        let pods = needed_pods.of_new(name, &policy, &self.peer_records());
        self.pod_interest.needed_pods = needed_pods;
        pods
    }
}

/// Returns what the policies need that may apply to the local pods in `scope`.
fn pods_in_scope(by_scope: &PodsByScope, scope: &PolicyScope) -> PodSelection {
    let overlapping = by_scope.iter().filter(|(other, _)| other.overlaps(scope));
    union_of(overlapping.map(|(_, pods)| pods))
}
