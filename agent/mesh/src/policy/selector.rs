//! Matches the label selectors of network policies against pods.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{Labels, Selector};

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
