//! Finds out which records of other clusters a policy needs.
//!
//! A pod without a record has the identity "unknown pod of its cluster". A rule therefore needs
//! records only if it treats some pods differently from that identity:
//!
//! | rule | needed records |
//! |---|---|
//! | allows pods by label | the identities of the namespaces that it may select, and the pods with a matching identity |
//! | denies pods by label | all in the clusters that it may select, because unknown pods are denied |
//! | has only whole clusters, entities, CIDRs or services as peers | none |
//! | the same, with mTLS, or with port names for egress | all in these clusters |
//! | mTLS rule of another cluster that covers a local pod | the same as for a rule that allows the pods that it protects |

use super::{ANY_CLUSTER, RecordSelection, Topic};
use crate::{
    CLUSTER_LABEL, ClusterName, Entity, LabelOperator, NAMESPACE_LABEL, ObjectName, Policy,
    PolicyPeer, PolicyRule, Selector,
};

/// The label that Kubernetes gives every namespace, as identities have it. Its value is the name.
const NAMESPACE_NAME_LABEL: &str = "io.cilium.k8s.namespace.labels.kubernetes.io/metadata.name";

/// The records that one peer of a rule needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// The identities that the selector may match, and the pods of those that it does match.
    Matching(Selector),
    /// All records of the clusters that the selector may select.
    Clusters(Selector),
}

impl Need {
    /// Returns what the rules of a policy need.
    pub fn of_policy(policy: &Policy) -> Vec<Self> {
        let mut needs = Vec::new();
        for rule in policy.ingress.iter().flatten() {
            needs.extend(Self::of_rule(policy, rule, rule.requires_mtls));
        }
        for rule in policy.egress.iter().flatten() {
            // A certificate names one identity, and the port names of an egress rule are resolved
            // with the destination's record.
            let needs_identity = rule.requires_mtls || !rule.port_names.is_empty();
            needs.extend(Self::of_rule(policy, rule, needs_identity));
        }
        needs
    }

    /// Returns what it takes to know the identity of every pod that `selector` matches.
    pub fn of_pods(selector: Selector) -> Self {
        if selector.whole_clusters().is_some() {
            Self::Clusters(selector)
        } else {
            Self::Matching(selector)
        }
    }

    /// Adds the topics that are known without looking at any identity. For [`Need::Matching`], the
    /// caller adds the pods of the matching identities when those have arrived.
    ///
    /// Clusters for which `is_peer` returns false are left out, so that a tenant cannot fill a
    /// selection with made-up names.
    pub fn add_topics(
        &self,
        is_peer: impl Fn(&ClusterName) -> bool,
        selection: &mut RecordSelection,
    ) {
        let (Self::Matching(selector) | Self::Clusters(selector)) = self;
        let topics = match (self, namespaces_of(selector)) {
            (Self::Clusters(_), _) => vec![Topic::All],
            (Self::Matching(_), None) => vec![Topic::AllIdentities],
            (Self::Matching(_), Some(namespaces)) => namespaces
                .iter()
                .filter(|name| ObjectName::new(name).is_ok())
                .map(|name| Topic::IdentitiesIn(name.into()))
                .collect(),
        };

        for cluster in clusters_of(selector, is_peer) {
            for topic in &topics {
                selection.insert(cluster, topic.borrowed());
            }
        }
    }

    /// Returns the selector, if only the identities of a peer tell in which of its namespaces the
    /// needed pods are.
    pub fn selector_across_namespaces(
        &self,
        is_peer: impl Fn(&ClusterName) -> bool,
    ) -> Option<&Selector> {
        let Self::Matching(selector) = self else {
            return None;
        };

        let selects_peers = !clusters_of(selector, is_peer).is_empty();
        (selects_peers && namespaces_of(selector).is_none()).then_some(selector)
    }

    /// `needs_identity` says whether the rule has to know the identity of a pod even if it selects
    /// all pods of the cluster.
    fn of_rule(policy: &Policy, rule: &PolicyRule, needs_identity: bool) -> Vec<Self> {
        let whole_clusters = |selector| needs_identity.then_some(Self::Clusters(selector));
        let Some(peers) = rule.own_peers() else {
            return whole_clusters(Selector::default()).into_iter().collect();
        };

        let needs = peers.iter().filter_map(|peer| match peer {
            PolicyPeer::Pods(selector) if selector.whole_clusters().is_some() => {
                whole_clusters(selector.clone())
            }
            PolicyPeer::Pods(selector) if rule.deny => Some(Self::Clusters(selector.clone())),
            PolicyPeer::Pods(selector) => {
                // The labels that are not part of identities are in the IP records themselves.
                let mut by_identity = selector.clone();
                by_identity
                    .expressions
                    .retain(|expression| !policy.pod_labels.contains(&expression.key.key));
                Some(Self::of_pods(by_identity))
            }
            PolicyPeer::Entity(Entity::All | Entity::ClusterMesh)
            | PolicyPeer::Addresses { mesh: true, .. } => whole_clusters(Selector::default()),
            PolicyPeer::Entity(
                Entity::Cluster | Entity::World | Entity::Host | Entity::RemoteNode,
            )
            | PolicyPeer::Addresses { mesh: false, .. } => None,
        });
        needs.collect()
    }
}

/// Returns the peers in which a selector may match pods. That is [`ANY_CLUSTER`] unless the selector
/// lists its clusters.
fn clusters_of(selector: &Selector, is_peer: impl Fn(&ClusterName) -> bool) -> Vec<&str> {
    let Some(names) = listed_values(selector, &[CLUSTER_LABEL]) else {
        return vec![ANY_CLUSTER];
    };

    let is_selected_peer = |name: &&str| {
        ClusterName::new(name).is_ok_and(|name| is_peer(&name) && selector.may_select_in(&name))
    };
    let names = names.iter().map(String::as_str);
    names.filter(is_selected_peer).collect()
}

/// Returns the namespaces to which a selector is limited, or `None` if it does not list them.
fn namespaces_of(selector: &Selector) -> Option<&[String]> {
    listed_values(selector, &[NAMESPACE_LABEL, NAMESPACE_NAME_LABEL])
}

/// Returns the shortest list of values that `selector` allows for one of the label `keys`.
fn listed_values<'a>(selector: &'a Selector, keys: &[&str]) -> Option<&'a [String]> {
    let lists = selector.expressions.iter().filter(|expression| {
        expression.operator == LabelOperator::In && keys.contains(&expression.key.key.as_str())
    });
    lists
        .map(|expression| expression.values.as_slice())
        .min_by_key(|values| values.len())
}
