//! Finds the workload that an address belongs to. This module does no I/O.

use landbridge_agent_mesh::AddressName;
use landbridge_api::traffic::{Kind, Workload};
use landbridge_bpf_maps::identity;
use landbridge_kvstore_schema::{ClusterName, NamespacedName};

use crate::flows::flow::FlowEndpoint;

/// The labels that contain the name of a workload, in order of preference.
const NAME_LABELS: [&str; 3] = ["app.kubernetes.io/name", "k8s-app", "app"];
/// The characters that Kubernetes uses in generated names (`k8s.io/apimachinery/pkg/util/rand`).
const GENERATED: &str = "bcdfghjklmnpqrstvwxz2456789";
/// Length of the random part in the name of a pod.
const RANDOM_LEN: usize = 5;
/// The possible lengths of the pod template hash in the name of a `ReplicaSet`.
const HASH_LENS: std::ops::RangeInclusive<usize> = 6..=10;

/// The workload of a pod. Agents do not know pod owners, so they infer it from names and labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner<'a> {
    pub(crate) name: &'a str,
    /// The kind of the workload, or `None` if the pod name does not reveal it.
    pub(crate) kind: Option<&'static str>,
}

/// Whether the address belongs to a pod of the mesh.
pub(crate) fn is_pod(endpoint: &FlowEndpoint) -> bool {
    !is_outside(endpoint) && matches!(endpoint.name.as_deref(), Some(AddressName::Pod { .. }))
}

/// Returns whether a flow endpoint is outside the mesh. The identity takes precedence over the
/// address, because an external packet may carry the address of the node that forwarded it.
pub(crate) fn is_outside(endpoint: &FlowEndpoint) -> bool {
    endpoint.identity == identity::WORLD
        || endpoint
            .name
            .as_deref()
            .is_none_or(|name| matches!(name, AddressName::Range(_) | AddressName::Host(_)))
}

/// Returns the workload of an endpoint. `cluster` is the local cluster.
pub(crate) fn workload(endpoint: &FlowEndpoint, cluster: &ClusterName) -> Workload {
    workload_in(endpoint, cluster.as_str())
}

/// Returns the workload at one end of a flow. A service's name does not include a cluster, so
/// services are attributed to `cluster`.
pub(crate) fn workload_in(endpoint: &FlowEndpoint, cluster: &str) -> Workload {
    let workload = |cluster: &str, namespace: &str, name: &str, kind: Kind| Workload {
        cluster: cluster.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        kind: kind.into(),
    };
    let world = |name: &str| workload("", "", name, Kind::World);

    // An external packet may carry the address of the node that forwarded it. So name an endpoint
    // outside the mesh only after a CIDR or a host name, and never after a node, pod or service.
    let is_reliable = |name: &&AddressName| {
        matches!(name, AddressName::Range(_) | AddressName::Host(_)) || !is_outside(endpoint)
    };

    match endpoint.name.as_deref().filter(is_reliable) {
        None => world("world"),
        Some(AddressName::Range(range)) => world(&range.to_string()),
        Some(AddressName::Host(name)) => world(name),
        Some(AddressName::Node(node)) => {
            workload(node.cluster.as_str(), "", node.node.as_str(), Kind::Node)
        }
        Some(AddressName::Service(service)) => workload(
            cluster,
            service.namespace.as_str(),
            service.name.as_str(),
            Kind::Service,
        ),
        Some(AddressName::Pod {
            cluster,
            pod: Some(pod),
        }) => workload(
            cluster.as_str(),
            pod.namespace.as_str(),
            Owner::of(pod, endpoint).name,
            Kind::Pod,
        ),
        Some(AddressName::Pod { cluster, pod: None }) => workload(
            cluster.as_str(),
            "",
            &endpoint.address.to_string(),
            Kind::Pod,
        ),
    }
}

impl<'a> Owner<'a> {
    /// Infers the workload that owns a pod by removing generated suffixes from the pod's name, or
    /// else from the pod's labels.
    pub(crate) fn of(pod: &'a NamespacedName, endpoint: &'a FlowEndpoint) -> Self {
        let name = pod.name.as_str();
        let label = |key: &&str| {
            let label = endpoint
                .labels()
                .find(|label| label.key() == *key && !label.value().is_empty())?;
            Some(label.value())
        };
        without_random_part(name).unwrap_or_else(|| Self {
            name: NAME_LABELS
                .iter()
                .find_map(label)
                .unwrap_or_else(|| without_number(name)),
            kind: None,
        })
    }
}

/// Infers a pod's Deployment, `DaemonSet` or Job by removing the generated suffixes from the pod name.
/// Returns `None` if the name has no such suffix.
fn without_random_part(name: &str) -> Option<Owner<'_>> {
    let is_generated = |part: &str| part.chars().all(|char| GENERATED.contains(char));
    let (owner, random) = name.rsplit_once('-')?;
    if random.len() != RANDOM_LEN || !is_generated(random) || owner.is_empty() {
        return None;
    }

    let deployment = owner.rsplit_once('-').filter(|(deployment, hash)| {
        !deployment.is_empty() && HASH_LENS.contains(&hash.len()) && is_generated(hash)
    });
    Some(match deployment {
        Some((name, _)) => Owner {
            name,
            kind: Some("Deployment"),
        },
        None => Owner {
            name: owner,
            kind: None,
        },
    })
}

/// Returns the name of the `StatefulSet` of a pod.
fn without_number(name: &str) -> &str {
    match name.rsplit_once('-') {
        Some((set, number))
            if !set.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()) =>
        {
            set
        }
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use landbridge_kvstore_schema::Labels;

    use super::*;

    fn name_of(pod: &str, labels: &str) -> String {
        let cluster = ClusterName::new("a").unwrap();
        let name = AddressName::Pod {
            cluster: cluster.clone(),
            pod: Some(NamespacedName::new("shop", pod).unwrap()),
        };
        let endpoint = FlowEndpoint {
            address: [10, 1, 1, 3].into(),
            real_address: None,
            port: 0,
            identity: 65_800,
            name: Some(Arc::new(name)),
            labels: Some(labels.parse::<Labels>().unwrap()),
        };
        workload(&endpoint, &cluster).name
    }

    #[test]
    fn pods_have_the_name_of_their_controller() {
        for (pod, labels, expected) in [
            ("web-7d4b9c6f5d-x2x9k", "k8s:app=shop;", "web"),
            ("web-canary-7d4b9c6f5d-x2x9k", "", "web-canary"),
            ("node-exporter-x2x9k", "", "node-exporter"),
            ("db-0", "", "db"),
            ("cart-1", "k8s:app=basket;", "basket"),
            (
                "cart-1",
                "k8s:app=basket;k8s:app.kubernetes.io/name=cart;",
                "cart",
            ),
            ("client-a1", "", "client-a1"),
            ("web-proxy", "", "web-proxy"),
            ("0", "", "0"),
        ] {
            assert_eq!(name_of(pod, labels), expected, "{pod}");
        }
    }
}
