//! Finds the pods of other clusters whose IP records the policies of this node need.
//!
//! A pod without a record has the identity "unknown pod of its cluster". A rule therefore needs a
//! record only if it treats the pod differently from that identity:
//!
//! | rule | needed pods |
//! |---|---|
//! | allows pods by label | the pods with a matching identity |
//! | denies pods by label | all in the clusters that it may select, because unknown pods are denied |
//! | has only whole clusters, entities, CIDRs or services as peers | none |
//! | the same, with mTLS, or with port names for egress | all in these clusters |
//! | mTLS rule of another cluster that covers a pod of this node | the pods that the rule protects |

use std::collections::{BTreeMap, BTreeSet};

use landbridge_bpf_maps::Direction;
use landbridge_kvstore_schema::{
    ClusterName, Entity, Labels, NamespacedName, NumericIdentity, ObjectName, PodSelection, Policy,
    PolicyPeer, PolicyRule, Selector,
};

use super::{Policies, budget, selector};
use crate::records::Records;

/// How many new selectors of a namespace are matched against all identities before their policies
/// are admitted. Admission has its own [budget](super::budget).
const MAX_EARLY_SCANS: usize = 64;

type PeerRecords<'a> = BTreeMap<&'a ClusterName, &'a Records>;

/// The pods of other clusters that the policies of each scope need.
pub(crate) type PodsByScope = BTreeMap<PolicyScope, PodSelection>;

/// The local pods to which a policy may apply.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PolicyScope {
    Cluster,
    Namespace(String),
}

/// Remembers what each selector matches in other clusters.
#[derive(Clone, Debug, Default)]
pub(crate) struct NeededPods {
    matches: BTreeMap<Selector, Matches>,
    /// The number of scans for policies that are not admitted yet, by scope.
    early_scans: BTreeMap<PolicyScope, usize>,
}

#[derive(Clone, Debug)]
struct Matches {
    /// The matching identities in each cluster that the selector may select.
    identities: BTreeMap<ClusterName, BTreeSet<NumericIdentity>>,
}

/// The pods that one peer of a rule needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// The pods whose identity matches the selector.
    Matching(Selector),
    /// All pods of the clusters that the selector may select.
    Clusters(Selector),
}

impl NeededPods {
    /// Returns the pods that the most recently compiled policies need.
    pub(crate) fn of_active(
        &mut self,
        policies: &Policies,
        peers: &PeerRecords<'_>,
    ) -> PodsByScope {
        let mut needs = BTreeSet::new();
        for (name, policy) in policies.enforced() {
            let scope = PolicyScope::of(name);
            needs.extend(
                needs_of(policy)
                    .into_iter()
                    .map(|need| (scope.clone(), need)),
            );
        }
        for servers in policies.authentication.mirrored_subjects() {
            let need = Need::of_selector(servers.clone(), true);
            needs.extend(need.map(|need| (PolicyScope::Cluster, need)));
        }

        let used: BTreeSet<&Selector> = needs
            .iter()
            .filter_map(|(_, need)| need.label_selector())
            .collect();
        self.matches.retain(|selector, _| used.contains(selector));
        self.early_scans.clear();

        let mut pods = PodsByScope::new();
        for (scope, need) in needs {
            self.add(&need, peers, pods.entry(scope).or_default());
        }
        pods
    }

    /// Returns the pods that a policy will need once it is compiled. The result is incomplete if
    /// the policy's namespace has added too many selectors since the last compilation.
    pub(crate) fn of_new(
        &mut self,
        name: &NamespacedName,
        policy: &Policy,
        peers: &PeerRecords<'_>,
    ) -> PodSelection {
        let mut pods = PodSelection::default();
        for need in needs_of(policy) {
            let selector = need.label_selector();
            if selector.is_some_and(|selector| !self.matches.contains_key(selector)) {
                let scans = self.early_scans.entry(PolicyScope::of(name)).or_default();
                if *scans == MAX_EARLY_SCANS {
                    continue;
                }
                *scans += 1;
            }
            self.add(&need, peers, &mut pods);
        }
        pods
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

    fn add(&mut self, need: &Need, peers: &PeerRecords<'_>, pods: &mut PodSelection) {
        match need {
            Need::Clusters(selector) => {
                for cluster in peers.keys() {
                    if selector::may_select_in(selector, cluster) {
                        pods.add_cluster(cluster.as_str());
                    }
                }
            }
            Need::Matching(selector) => {
                let matches = self.matches.entry(selector.clone());
                let matches = matches.or_insert_with(|| Matches::new(selector, peers));

                for (cluster, identities) in &matches.identities {
                    for identity in identities {
                        pods.add_identity(cluster.as_str(), *identity);
                    }
                }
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
            if !selector::may_select_in(selector, cluster) {
                continue;
            }

            let all = records.identities().iter();
            let matching = all.filter_map(|(id, labels)| selector.selects(labels).then_some(*id));
            identities.insert((*cluster).clone(), matching.collect());
        }
        Self { identities }
    }
}

impl Need {
    /// Returns what an allow rule with this selector needs. `needs_identity` says whether the rule
    /// has to know the identity of a pod even if it selects all pods of the cluster.
    fn of_selector(selector: Selector, needs_identity: bool) -> Option<Self> {
        if selector::clusters(&selector).is_none() {
            Some(Self::Matching(selector))
        } else {
            needs_identity.then_some(Self::Clusters(selector))
        }
    }

    /// Returns the selector if it has to be matched against the labels of identities.
    const fn label_selector(&self) -> Option<&Selector> {
        match self {
            Self::Matching(selector) => Some(selector),
            Self::Clusters(_) => None,
        }
    }
}

fn needs_of(policy: &Policy) -> Vec<Need> {
    let mut needs = Vec::new();
    for rule in policy.ingress.iter().flatten() {
        needs.extend(needs_of_rule(policy, rule, Direction::Ingress));
    }
    for rule in policy.egress.iter().flatten() {
        needs.extend(needs_of_rule(policy, rule, Direction::Egress));
    }
    needs
}

fn needs_of_rule(policy: &Policy, rule: &PolicyRule, direction: Direction) -> Vec<Need> {
    // A certificate names one identity, and port names are resolved with the destination's record.
    let has_remote_port_names = direction == Direction::Egress && !rule.port_names.is_empty();
    let needs_identity = rule.requires_mtls || has_remote_port_names;

    let all_pods = || Need::of_selector(Selector::default(), needs_identity);
    let Some(peers) = rule.own_peers() else {
        return all_pods().into_iter().collect();
    };

    let needs = peers.iter().filter_map(|peer| match peer {
        PolicyPeer::Pods(selector) if selector::clusters(selector).is_some() => {
            Need::of_selector(selector.clone(), needs_identity)
        }
        PolicyPeer::Pods(selector) if rule.deny => Some(Need::Clusters(selector.clone())),
        PolicyPeer::Pods(selector) => {
            // The labels that are not part of identities are in the IP records themselves.
            let mut by_identity = selector.clone();
            by_identity
                .expressions
                .retain(|expression| !policy.pod_labels.contains(&expression.key.key));
            Need::of_selector(by_identity, true)
        }
        PolicyPeer::Entity(Entity::All | Entity::ClusterMesh)
        | PolicyPeer::Addresses { mesh: true, .. } => all_pods(),
        PolicyPeer::Entity(Entity::Cluster | Entity::World | Entity::Host | Entity::RemoteNode)
        | PolicyPeer::Addresses { mesh: false, .. } => None,
    });
    needs.collect()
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
        let names: BTreeSet<&NamespacedName> = active.map(|(name, _)| name).collect();

        names
            .into_iter()
            .filter(|name| !self.without_room.contains_key(*name))
            .filter_map(|name| {
                let original = self.by_address.get_key_value(name);
                original.or_else(|| self.records.get_key_value(name))
            })
    }
}
