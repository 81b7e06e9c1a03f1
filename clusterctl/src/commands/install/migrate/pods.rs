//! Determines which CNI pods and nodes use during a migration, and whether pods can be evicted
//! safely. This module does no I/O.

use std::collections::BTreeSet;
use std::fmt;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt as _;
use landbridge_kvstore_schema::IpPrefix;

use super::super::preflight::is_migrated;
use crate::client::kubernetes::is_pod_ready;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Network {
    Former,
    Landbridge,
}

impl Network {
    /// Returns the network, Landbridge or the former CNI, from which new pods on a node get their
    /// IPs.
    pub(super) fn of_node(node: &Node) -> Self {
        if is_migrated(node) {
            Self::Landbridge
        } else {
            Self::Former
        }
    }

    /// Returns the CNI that a pod uses, or `None` if the pod has no IP of its own or has
    /// terminated. `ranges` are Landbridge's pod CIDRs.
    pub(super) fn of_pod(pod: &Pod, ranges: &[IpPrefix]) -> Option<Self> {
        if pod.spec.as_ref()?.host_network == Some(true) || has_ended(pod) {
            return None;
        }
        Self::of_address(pod, ranges)
    }

    pub(super) fn of_address(pod: &Pod, ranges: &[IpPrefix]) -> Option<Self> {
        let address = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
        Some(if ranges.iter().any(|range| range.contains(address)) {
            Self::Landbridge
        } else {
            Self::Former
        })
    }

    /// Returns the subcommand of `clusterctl migrate` that switches a node to this CNI, which is
    /// either Landbridge or the former CNI.
    pub(super) const fn subcommand(self) -> &'static str {
        match self {
            Self::Former => "back",
            Self::Landbridge => "node",
        }
    }

    pub(super) const fn opposite(self) -> Self {
        match self {
            Self::Former => Self::Landbridge,
            Self::Landbridge => Self::Former,
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Former {
            "the former CNI"
        } else {
            "Landbridge"
        })
    }
}

pub(super) fn name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

pub(super) fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

pub(super) fn owner(pod: &Pod) -> Option<&OwnerReference> {
    pod.owner_references()
        .iter()
        .find(|owner| owner.controller == Some(true))
}

pub(super) fn is_of_daemon_set(pod: &Pod) -> bool {
    owner(pod).is_some_and(|owner| owner.kind == "DaemonSet")
}

pub(super) fn has_ended(pod: &Pod) -> bool {
    matches!(
        pod.status
            .as_ref()
            .and_then(|status| status.phase.as_deref()),
        Some("Succeeded" | "Failed")
    )
}

/// Explains why evicting a pod would lose the pod or its data. `kubectl drain` needs an extra flag
/// in the same cases.
pub(super) fn loss(pod: &Pod) -> Option<&'static str> {
    let has_data = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
        .any(|volume| volume.empty_dir.is_some());
    match owner(pod) {
        None => Some("has no controller"),
        Some(_) => (has_data && !is_of_daemon_set(pod)).then_some("has data in an emptyDir"),
    }
}

/// Whether a pod should be serving but is not ready.
fn is_unready(pod: &Pod) -> bool {
    !is_pod_ready(pod) && !has_ended(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// Returns the UIDs of the controllers whose pods are all ready.
pub(super) fn healthy_owners(pods: &[Pod]) -> BTreeSet<String> {
    let owners = |has_unready_pod: bool| -> BTreeSet<_> {
        pods.iter()
            .filter(|pod| is_unready(pod) == has_unready_pod)
            .filter_map(|pod| Some(owner(pod)?.uid.clone()))
            .collect()
    };
    &owners(false) - &owners(true)
}

pub(super) fn first_unready<'a>(pods: &'a [Pod], owners: &BTreeSet<String>) -> Option<&'a Pod> {
    pods.iter()
        .find(|pod| is_unready(pod) && owner(pod).is_some_and(|owner| owners.contains(&owner.uid)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(owner: Option<&str>, spec: Value, status: Value) -> Pod {
        let owners = owner.map(|kind| json!({"apiVersion": "apps/v1", "kind": kind, "name": "", "uid": kind, "controller": true}));
        let metadata = json!({"ownerReferences": Vec::from_iter(owners)});
        serde_json::from_value(Value::from_iter([
            ("metadata", metadata),
            ("spec", spec),
            ("status", status),
        ]))
        .unwrap()
    }

    #[test]
    fn only_running_pods_with_an_address_of_their_own_have_a_network() {
        let network = |spec, status| {
            Network::of_pod(&pod(None, spec, status), &["10.1.0.0/16".parse().unwrap()])
        };
        assert_eq!(
            network(json!({}), json!({"podIP": "10.1.0.7"})),
            Some(Network::Landbridge)
        );
        assert_eq!(
            network(json!({}), json!({"podIP": "10.244.0.7"})),
            Some(Network::Former)
        );
        assert_eq!(
            network(json!({"hostNetwork": true}), json!({"podIP": "192.0.2.1"})),
            None
        );
        assert_eq!(
            network(
                json!({}),
                json!({"podIP": "10.244.0.7", "phase": "Succeeded"})
            ),
            None
        );
    }

    #[test]
    fn an_eviction_loses_pods_without_a_controller_and_local_data() {
        let with_data = |owner| {
            loss(&pod(
                owner,
                json!({"volumes": [{"name": "data", "emptyDir": {}}]}),
                json!({}),
            ))
        };
        assert_eq!(
            [None, Some("ReplicaSet"), Some("DaemonSet")].map(with_data),
            [
                Some("has no controller"),
                Some("has data in an emptyDir"),
                None
            ]
        );
    }

    #[test]
    fn a_workload_that_was_broken_before_is_not_waited_for() {
        let ready = |owner, status: &str| {
            pod(
                Some(owner),
                json!({}),
                json!({"conditions": [{"type": "Ready", "status": status}]}),
            )
        };
        let healthy = healthy_owners(&[
            ready("web", "True"),
            ready("broken", "True"),
            ready("broken", "False"),
        ]);
        assert!(first_unready(&[ready("broken", "False")], &healthy).is_none());
        assert!(first_unready(&[ready("web", "False")], &healthy).is_some());
    }
}
