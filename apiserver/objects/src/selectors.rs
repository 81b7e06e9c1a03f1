//! Scopes the selectors of a policy to its namespace and cluster, and finds the labels that they
//! use but that security identities leave out.

use landbridge_kvstore_schema::{
    CLUSTER_LABEL, ClusterName, LabelExpression, LabelKey, LabelOperator, ObjectName, Policy,
    PolicyPeer, PolicyRule, Selector, TierAction,
};

use crate::identities::LabelFilter;
use crate::model::label_keys::{NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX};

/// Adds the policy's namespace and cluster to its selectors. `namespace` is `None` for a clusterwide policy.
///
/// The rules are those of Cilium 1.19 (`pkg/k8s/apis/cilium.io/utils`, and `policy-default-local-cluster`):
///
/// - The policy applies to pods of its own namespace and cluster.
/// - A peer selector without a namespace selects pods in the policy's namespace, or in all namespaces if the
///   policy is clusterwide.
/// - A peer selector without a cluster selects pods of this cluster. For the deny rules of a
///   `ClusterNetworkPolicy`, see `tiered_peers`.
pub fn normalise(policy: &Policy, namespace: Option<&ObjectName>, cluster: &ClusterName) -> Policy {
    // Narrow the author's pod selector instead of overwriting its conditions. The same manifest may
    // be applied in several clusters, and must select no pod here if it names another cluster.
    let mut subject = policy.subject.clone();
    let namespace_match =
        namespace.map(|namespace| label_equals(NAMESPACE_LABEL, namespace.as_str()));
    for scope_condition in namespace_match
        .into_iter()
        .chain([label_equals(CLUSTER_LABEL, cluster.as_str())])
    {
        let selects_pods = subject.on_nodes().is_none();
        if selects_pods && !subject.expressions.contains(&scope_condition) {
            subject.expressions.push(scope_condition);
        }
    }

    let normalise_rules = |rules: &Option<Vec<PolicyRule>>| {
        let rules = rules.as_ref()?.iter();
        Some(
            rules
                .map(|rule| normalise_rule(rule, namespace, cluster))
                .collect(),
        )
    };
    let Policy {
        ingress_default_allow,
        egress_default_allow,
        ..
    } = *policy;
    Policy {
        subject,
        ingress: normalise_rules(&policy.ingress),
        egress: normalise_rules(&policy.egress),
        ingress_default_allow,
        egress_default_allow,
        pod_labels: policy.pod_labels.clone(),
        exempt_ports: policy.exempt_ports.clone(),
        is_refused: policy.is_refused,
    }
}

fn normalise_rule(
    rule: &PolicyRule,
    namespace: Option<&ObjectName>,
    cluster: &ClusterName,
) -> PolicyRule {
    let peer = |peer: &PolicyPeer| match peer {
        PolicyPeer::Pods(selector) => {
            let selectors = match rule.tiered {
                Some(tiered) => tiered_peers(selector, tiered.action, cluster),
                None => vec![normalise_peer(selector, namespace, cluster)],
            };
            selectors.into_iter().map(PolicyPeer::Pods).collect()
        }
        PolicyPeer::Entity(_) | PolicyPeer::Addresses { .. } => vec![peer.clone()],
    };
    let peers = rule
        .peers
        .as_ref()
        .map(|peers| peers.iter().flat_map(peer).collect());
    PolicyRule {
        peers,
        ..rule.clone()
    }
}

/// Limits a peer's pod selector to the policy's namespace and to the local cluster, unless the
/// selector has its own conditions on them. `namespace` is `None` for a cluster-wide policy.
fn normalise_peer(
    selector: &Selector,
    namespace: Option<&ObjectName>,
    cluster: &ClusterName,
) -> Selector {
    let mut selector = selector.clone();
    let has_key = |selector: &Selector, fits: &dyn Fn(&str) -> bool| {
        selector
            .expressions
            .iter()
            .any(|expression| is_kubernetes(&expression.key) && fits(&expression.key.key))
    };
    let names_namespace = has_key(&selector, &|key| key == NAMESPACE_LABEL);
    let names_namespace_labels =
        has_key(&selector, &|key| key.starts_with(NAMESPACE_LABELS_PREFIX));

    match namespace {
        Some(namespace) if !names_namespace && !names_namespace_labels => {
            selector
                .expressions
                .push(label_equals(NAMESPACE_LABEL, namespace.as_str()));
        }
        // A cluster-wide policy selects pods in any namespace, so require the namespace label to
        // exist but accept any value.
        None if !names_namespace => selector.expressions.push(LabelExpression {
            key: kubernetes_key(NAMESPACE_LABEL),
            operator: LabelOperator::Exists,
            values: Vec::new(),
        }),
        _ => {}
    }

    if !has_key(&selector, &|key| key == CLUSTER_LABEL) {
        selector
            .expressions
            .push(label_equals(CLUSTER_LABEL, cluster.as_str()));
    }
    selector
}

/// Returns the selectors that a peer in a rule of a `ClusterNetworkPolicy` stands for.
///
/// Other clusters choose the labels of their pods themselves. Unless the selector names clusters,
/// those labels can therefore get a pod denied, but never let it in:
///
/// - `Accept` and `Pass` select pods of this cluster only.
/// - `Deny` selects pods of all clusters. Its exemptions, which are the conditions with `NotIn` or
///   `DoesNotExist`, hold in this cluster only.
fn tiered_peers(selector: &Selector, action: TierAction, cluster: &ClusterName) -> Vec<Selector> {
    let expressions = &selector.expressions;
    let names_clusters = expressions
        .iter()
        .any(|expression| expression.key.key == CLUSTER_LABEL);
    if names_clusters {
        return vec![selector.clone()];
    }

    let in_this_cluster = label_equals(CLUSTER_LABEL, cluster.as_str());
    let mut local_pods = selector.clone();
    local_pods.expressions.push(in_this_cluster.clone());
    if action != TierAction::Deny {
        return vec![local_pods];
    }

    let mut remote_pods = selector.clone();
    remote_pods.expressions.retain(|expression| {
        matches!(
            expression.operator,
            LabelOperator::In | LabelOperator::Exists
        )
    });
    if remote_pods == *selector {
        return vec![remote_pods];
    }

    remote_pods.expressions.push(LabelExpression {
        operator: LabelOperator::NotIn,
        ..in_this_cluster
    });
    vec![local_pods, remote_pods]
}

/// Whether `key` refers to a Kubernetes label, which has the source `k8s` or no source.
fn is_kubernetes(key: &LabelKey) -> bool {
    key.source.as_deref().is_none_or(|source| source == "k8s")
}

fn label_equals(key: &str, value: &str) -> LabelExpression {
    LabelExpression {
        key: kubernetes_key(key),
        operator: LabelOperator::In,
        values: vec![value.to_owned()],
    }
}

fn kubernetes_key(key: &str) -> LabelKey {
    LabelKey {
        source: Some("k8s".to_owned()),
        key: key.to_owned(),
    }
}

/// Removes the mTLS rules that depend on a label that is not part of security identities. Returns
/// one such label.
pub fn remove_unauthenticable(
    policy: &mut Policy,
    identity_labels: &LabelFilter,
) -> Option<String> {
    let mut first_label = None;
    for rules in policy.ingress.iter_mut().chain(&mut policy.egress) {
        rules.retain(|rule| {
            if !rule.requires_mtls {
                return true;
            }

            let selectors = [&policy.subject].into_iter().chain(selectors_of(rule));
            let label = left_out(selectors, identity_labels).next();
            if first_label.is_none() {
                first_label = label.map(str::to_owned);
            }
            label.is_none()
        });
    }
    first_label
}

/// Returns the label keys that a policy's selectors use but that are not part of security
/// identities.
pub fn labels_besides_identities<'a>(
    policy: &'a Policy,
    identity_labels: &'a LabelFilter,
) -> impl Iterator<Item = &'a str> {
    let subject = Some(&policy.subject).filter(|subject| subject.on_nodes().is_none());
    left_out(
        subject.into_iter().chain(peer_selectors(policy)),
        identity_labels,
    )
}

/// Returns the label keys by which a policy may select pods in other clusters, but that are not
/// part of security identities. The policy must be [normalised](normalise).
pub fn labels_of_other_clusters<'a>(
    policy: &'a Policy,
    identity_labels: &'a LabelFilter,
    local_cluster: &ClusterName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let local_cluster_match = label_equals(CLUSTER_LABEL, local_cluster.as_str());
    let selectors = peer_selectors(policy)
        .filter(move |selector| !selector.expressions.contains(&local_cluster_match));
    left_out(selectors, identity_labels)
}

fn peer_selectors(policy: &Policy) -> impl Iterator<Item = &Selector> {
    policy
        .ingress
        .iter()
        .chain(&policy.egress)
        .flatten()
        .flat_map(selectors_of)
}

fn selectors_of(rule: &PolicyRule) -> impl Iterator<Item = &Selector> {
    rule.peers.iter().flatten().filter_map(|peer| match peer {
        PolicyPeer::Pods(selector) => Some(selector),
        PolicyPeer::Entity(_) | PolicyPeer::Addresses { .. } => None,
    })
}

fn left_out<'a>(
    selectors: impl Iterator<Item = &'a Selector>,
    identity_labels: &'a LabelFilter,
) -> impl Iterator<Item = &'a str> {
    let expressions = selectors.flat_map(|selector| &selector.expressions);
    let left_out = expressions.filter(|LabelExpression { key, .. }| {
        let is_identity_label = matches!(key.key.as_str(), NAMESPACE_LABEL | CLUSTER_LABEL)
            || identity_labels.is_relevant(&key.key);
        is_kubernetes(key) && !is_identity_label
    });
    left_out.map(|expression| expression.key.key.as_str())
}
