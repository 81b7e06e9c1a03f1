//! Finds the records of other clusters that the policies of this node [need](Need).
//!
//! That takes two steps for a rule that allows pods by label. The node first reads the identities
//! that the selector may match, and then the pods of the identities that it does match.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{
    ClusterName, Labels, NamespacedName, Need, NumericIdentity, ObjectName, Policy,
    RecordSelection, Selector, Topic,
};

use super::{Policies, budget};
use crate::records::Records;

/// How many new selectors of a namespace are matched against all identities before their policies
/// are admitted. Admission has its own [budget](super::budget).
const MAX_EARLY_SCANS: usize = 64;

type PeerRecords<'a> = BTreeMap<&'a ClusterName, &'a Records>;

/// The records of other clusters that the policies of each scope need.
pub(crate) type RecordsByScope = BTreeMap<PolicyScope, RecordSelection>;

/// The local pods to which a policy may apply.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PolicyScope {
    Cluster,
    Namespace(String),
}

/// Remembers what each selector matches in other clusters.
#[derive(Clone, Debug, Default)]
pub(crate) struct NeededRecords {
    matches: BTreeMap<Selector, Matches>,
    /// The number of scans for policies that are not admitted yet, by scope.
    early_scans: BTreeMap<PolicyScope, usize>,
}

#[derive(Clone, Debug)]
struct Matches {
    /// The matching identities in each cluster that the selector may select.
    identities: BTreeMap<ClusterName, BTreeSet<NumericIdentity>>,
}

impl NeededRecords {
    /// Returns the records that the most recently compiled policies need.
    pub(crate) fn of_active(
        &mut self,
        policies: &Policies,
        peers: &PeerRecords<'_>,
    ) -> RecordsByScope {
        let mut needs = BTreeSet::new();
        for (name, policy) in policies.enforced() {
            let scope = PolicyScope::of(name);
            for need in Need::of_policy(policy) {
                needs.insert((scope.clone(), need));
            }
        }
        for servers in policies.authentication.mirrored_subjects() {
            needs.insert((PolicyScope::Cluster, Need::of_pods(servers.clone())));
        }

        let used: BTreeSet<&Selector> = needs
            .iter()
            .filter_map(|(_, need)| label_selector(need))
            .collect();
        self.matches.retain(|selector, _| used.contains(selector));
        self.early_scans.clear();

        let mut records = RecordsByScope::new();
        for (scope, need) in needs {
            self.add(&need, peers, records.entry(scope).or_default());
        }
        records
    }

    /// Returns the records that a policy will need once it is compiled. The result is incomplete if
    /// the policy's namespace has added too many selectors since the last compilation.
    pub(crate) fn of_new(
        &mut self,
        name: &NamespacedName,
        policy: &Policy,
        peers: &PeerRecords<'_>,
    ) -> RecordSelection {
        let mut records = RecordSelection::default();
        for need in Need::of_policy(policy) {
            let selector = label_selector(&need);
            if selector.is_some_and(|selector| !self.matches.contains_key(selector)) {
                let scans = self.early_scans.entry(PolicyScope::of(name)).or_default();
                if *scans == MAX_EARLY_SCANS {
                    continue;
                }
                *scans += 1;
            }
            self.add(&need, peers, &mut records);
        }
        records
    }

    /// Updates the labels of a peer's identity; `None` means that the identity was deleted. Returns
    /// whether its pods are needed.
    pub(crate) fn set_labels(
        &mut self,
        cluster: &ClusterName,
        identity: NumericIdentity,
        labels: Option<&Labels>,
    ) -> bool {
        let mut is_needed = false;
        for (selector, matches) in &mut self.matches {
            let Some(identities) = matches.identities.get_mut(cluster) else {
                continue;
            };

            if labels.is_some_and(|labels| selector.selects(labels)) {
                identities.insert(identity);
                is_needed = true;
            } else {
                identities.remove(&identity);
            }
        }
        is_needed
    }

    fn add(&mut self, need: &Need, peers: &PeerRecords<'_>, records: &mut RecordSelection) {
        need.add_topics(|cluster| peers.contains_key(cluster), records);

        let Some(selector) = label_selector(need) else {
            return;
        };
        let matches = self.matches.entry(selector.clone());
        let matches = matches.or_insert_with(|| Matches::new(selector, peers));

        for (cluster, identities) in &matches.identities {
            for identity in identities {
                records.insert(cluster.as_str(), Topic::PodsWith(identity.0));
            }
        }
    }
}

impl PolicyScope {
    /// Returns the scope of the policy with this record name.
    pub(crate) fn of(policy: &NamespacedName) -> Self {
        budget::namespace_of(policy).map_or(Self::Cluster, Self::Namespace)
    }

    pub(crate) fn of_pods_in(namespace: &ObjectName) -> Self {
        Self::Namespace(namespace.to_string())
    }

    /// Whether a policy of this scope and a policy of the other scope may apply to the same pod.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        *self == Self::Cluster || *other == Self::Cluster || self == other
    }
}

impl Matches {
    fn new(selector: &Selector, peers: &PeerRecords<'_>) -> Self {
        let mut identities = BTreeMap::new();
        for (cluster, records) in peers {
            if !selector.may_select_in(cluster) {
                continue;
            }

            let all = records.identities().iter();
            let matching = all.filter_map(|(id, labels)| selector.selects(labels).then_some(*id));
            identities.insert((*cluster).clone(), matching.collect());
        }
        Self { identities }
    }
}

/// Returns the selector of a need if it has to be matched against the labels of identities.
const fn label_selector(need: &Need) -> Option<&Selector> {
    match need {
        Need::Matching(selector) => Some(selector),
        Need::Clusters(_) => None,
    }
}

impl Policies {
    /// Whether `policy` applies to this node, or to one of the pods whose rules were last compiled.
    pub(crate) fn would_apply(&self, policy: &Policy) -> bool {
        let mut subjects = self.selected.iter();
        subjects
            .any(|(subject, selected)| subject.is_selected_by(&policy.subject, &selected.labels))
    }

    /// Returns the policies whose rules are in the maps, with their original selectors.
    fn enforced(&self) -> impl Iterator<Item = (&NamespacedName, &Policy)> {
        let active = self.active.values().flatten();
        let in_maps = active.filter(|(_, policy)| !policy.is_blocking);
        let names: BTreeSet<&NamespacedName> = in_maps.map(|(name, _)| name).collect();

        names.into_iter().filter_map(|name| {
            let original = self.by_address.get_key_value(name);
            original.or_else(|| self.records.get_key_value(name))
        })
    }
}
