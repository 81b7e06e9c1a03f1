//! Matches the label selectors of network policies against pods and clusters.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    CLUSTER_LABEL, ClusterName, Label, LabelKey, LabelOperator, Labels, Selector,
};

/// Whether the selector matches a pod. `labels` are the labels of the pod's identity, and
/// `extra_labels` are the pod labels that are excluded from identities.
pub(super) fn selects_pod(
    selector: &Selector,
    labels: &Labels,
    extra_labels: &BTreeMap<String, String>,
) -> bool {
    selector
        .expressions
        .iter()
        .all(|expression| expression.holds_for_pod(labels, extra_labels))
}

/// Whether the selector may match a pod of which only the cluster is known.
pub(super) fn may_select_in(selector: &Selector, cluster: &ClusterName) -> bool {
    let labels: Labels = Label::new("k8s", CLUSTER_LABEL, cluster.as_str())
        .into_iter()
        .collect();
    let mut on_cluster = selector
        .expressions
        .iter()
        .filter(|expression| expression.key.key == CLUSTER_LABEL);
    on_cluster.all(|expression| expression.holds(&labels))
}

/// The clusters in which a label selector matches every pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clusters<'a> {
    All,
    Named(&'a [String]),
}

/// Returns the clusters in which a label selector matches every pod, or `None` unless it selects by
/// cluster alone.
///
/// Selectors can match clusters because every security identity has a label with its cluster's
/// name.
pub(super) fn clusters(selector: &Selector) -> Option<Clusters<'_>> {
    let expression = match &selector.expressions[..] {
        [] => return Some(Clusters::All),
        [expression] => expression,
        _ => return None,
    };
    let LabelKey { source, key } = &expression.key;
    if key != CLUSTER_LABEL || source.as_ref().is_some_and(|source| source != "k8s") {
        return None;
    }
    match expression.operator {
        LabelOperator::Exists => Some(Clusters::All),
        LabelOperator::In => Some(Clusters::Named(&expression.values)),
        LabelOperator::NotIn | LabelOperator::DoesNotExist => None,
    }
}
