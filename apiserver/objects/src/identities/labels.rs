//! Labels that define the identity of a pod.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{CLUSTER_LABEL, ClusterName, InvalidLabel, Label, Labels};

use super::label_filter::{LabelFilter, SOURCE};
use crate::model::Pod;
use crate::model::label_keys::{NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX, SERVICE_ACCOUNT_LABEL};

/// Reserved label key prefixes. A pod's own labels with these prefixes are ignored, so that the pod
/// cannot claim another namespace, service account or cluster.
const RESERVED: [&str; 2] = ["io.cilium.k8s.", NAMESPACE_LABEL];

/// Returns the labels that define the identity of `pod`.
///
/// # Errors
/// [`InvalidLabel`] if a label cannot be encoded in a record.
pub fn identity_labels(
    pod: &Pod,
    namespace_labels: &BTreeMap<String, String>,
    cluster: &ClusterName,
    filter: &LabelFilter,
) -> Result<Labels, InvalidLabel> {
    let labels = all_labels(pod, namespace_labels).filter(|(key, _)| filter.is_relevant(key));

    // The namespace and cluster labels are always part of the identity, because policies and peer
    // clusters need them.
    let origin = [
        (NAMESPACE_LABEL, pod.name.namespace.as_str()),
        (CLUSTER_LABEL, cluster.as_str()),
    ];
    let origin = origin.map(|(key, value)| (Cow::from(key), value));

    let labels: Vec<_> = labels.chain(origin).collect();
    labels
        .iter()
        .map(|(key, value)| Label::new(SOURCE, key, value))
        .collect()
}

/// Returns the labels of `pod` whose key is in `keys`, including labels that are not part of its
/// security identity.
pub fn labels_with(
    pod: &Pod,
    namespace_labels: &BTreeMap<String, String>,
    keys: &BTreeSet<String>,
) -> BTreeMap<String, String> {
    let labels = all_labels(pod, namespace_labels).filter(|(key, _)| keys.contains(&**key));
    labels
        .map(|(key, value)| (key.into_owned(), value.to_owned()))
        .collect()
}

/// Returns the labels of a pod, its namespace and its service account, by the keys that policies use.
fn all_labels<'a>(
    pod: &'a Pod,
    namespace_labels: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = (Cow<'a, str>, &'a str)> {
    let pod_labels = pod
        .labels
        .iter()
        .map(|(key, value)| (Cow::from(key), value));
    let pod_labels =
        pod_labels.filter(|(key, _)| !RESERVED.iter().any(|prefix| key.starts_with(prefix)));

    let prefixed_labels = namespace_labels.iter().map(|(key, value)| {
        (
            [NAMESPACE_LABELS_PREFIX, key].concat().into(),
            value.as_str(),
        )
    });

    let account = (SERVICE_ACCOUNT_LABEL.into(), &*pod.service_account);
    pod_labels.chain(prefixed_labels).chain([account])
}
