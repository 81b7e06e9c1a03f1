//! The objects of a cluster that the mesh needs, as validated values.
//!
//! ```text
//! manifests ─ source ─► Objects ─ control_plane ─► Objects ─ publish ─► records
//!                                 cluster IPs, endpoint slices, …  ▲
//! Kubernetes API ─ source ─────────────────────────────────────────┘
//! ```
//!
//! - All modules here are pure: no files, no clock, no store.
//! - Objects are validated when they are read: names are valid in keys, ports are not 0, addresses are
//!   parsed.
//! - Fields that no record depends on are dropped.

pub mod addresses;
mod cilium_policy;
pub mod control_plane;
mod failover;
mod kubernetes;
pub(crate) mod label_keys;
mod label_selector;
mod load_balancer;
pub mod load_balancer_pool;
mod network_policy;
mod node;
mod pod;
mod policy;
mod policy_part;
mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use landbridge_kvstore_schema::{NamespacedName, ObjectName};
use tokio::sync::watch;

pub use failover::{FailoverSettings, SelectedBy, ServicePolicy};
pub use kubernetes::{
    FieldError, FieldPath, GlobalServicePolicy, GlobalServicePolicyStatus, POD_CIDRS_ANNOTATION,
    PolicyCondition, Warnings, types as kubernetes_types,
};
pub use load_balancer::{AddressCondition, LoadBalancer};
pub use node::Node;
pub use pod::{Pod, PodLabels, Readiness};
pub use policy::{NamedPolicy, PolicyKind, PolicyName};
pub use service::{
    ClusterIps, Endpoint, EndpointSlice, EndpointSubset, Endpoints, RequestedAddress, RequestedNodePort,
    Service, ServiceCidr, ServicePort, TargetPort, TrafficDistribution,
};

/// Objects of one kind by name.
///
/// A clone shares its content with the original. So a new version of a large map is cheap to create, and to
/// compare with the version before.
pub type ObjectMap<K, T> = OrdMap<K, Arc<T>>;

/// The latest objects. `None` until all were read once.
pub type LatestObjects = watch::Receiver<Option<Arc<Objects>>>;

/// All objects of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Objects {
    /// Whether all objects are known.
    ///
    /// `false` while a part of the source is unreadable and its earlier content is unknown. Then a missing
    /// object may still exist, and its records must not be deleted.
    pub is_complete: bool,
    /// Whether a Kubernetes control plane has assigned cluster IPs, node ports, pod CIDRs and endpoint
    /// slices. Otherwise, [`control_plane`] does.
    pub has_control_plane: bool,
    /// Policies whose manifest is invalid, with no earlier valid version. A published record of them stays. If there is
    /// none, all pods that the policy may select are isolated.
    pub unreadable_policies: BTreeSet<PolicyName>,
    pub namespaces: ObjectMap<ObjectName, Namespace>,
    pub nodes: ObjectMap<ObjectName, Node>,
    pub pods: ObjectMap<NamespacedName, Pod>,
    pub services: ObjectMap<NamespacedName, Service>,
    pub endpoint_slices: ObjectMap<NamespacedName, EndpointSlice>,
    /// Only without a Kubernetes control plane, which copies them to endpoint slices.
    pub endpoints: ObjectMap<NamespacedName, Endpoints>,
    pub policies: ObjectMap<PolicyName, NamedPolicy>,
    pub service_policies: ObjectMap<NamespacedName, ServicePolicy>,
    /// Only with a Kubernetes control plane.
    pub service_cidrs: ObjectMap<ObjectName, ServiceCidr>,
}

impl Default for Objects {
    fn default() -> Self {
        Self {
            is_complete: true,
            has_control_plane: false,
            unreadable_policies: BTreeSet::new(),
            namespaces: OrdMap::new(),
            nodes: OrdMap::new(),
            pods: OrdMap::new(),
            services: OrdMap::new(),
            endpoint_slices: OrdMap::new(),
            endpoints: OrdMap::new(),
            policies: OrdMap::new(),
            service_policies: OrdMap::new(),
            service_cidrs: OrdMap::new(),
        }
    }
}

impl Objects {
    /// Adds an object, or replaces the one with the same ID.
    pub fn insert(&mut self, object: Object) {
        match object {
            Object::Namespace(object) => drop(self.namespaces.insert(object.name.clone(), object)),
            Object::Node(object) => drop(self.nodes.insert(object.name.clone(), object)),
            Object::Pod(pod) => self.insert_pod(pod),
            Object::Service(object) => drop(self.services.insert(object.name.clone(), object)),
            Object::EndpointSlice(mut object) => {
                if let Some(new) = Arc::get_mut(&mut object) {
                    new.share_zones();
                    for node in new.endpoints.iter_mut().filter_map(|endpoint| endpoint.node.as_mut()) {
                        share_name(&self.nodes, node);
                    }
                }
                self.endpoint_slices.insert(object.name.clone(), object);
            }
            Object::Endpoints(object) => drop(self.endpoints.insert(object.name.clone(), object)),
            Object::Policy(object) => drop(self.policies.insert(object.name.clone(), object)),
            Object::ServicePolicy(object) => {
                self.service_policies.insert(object.name.clone(), object);
            }
            Object::ServiceCidr(object) => drop(self.service_cidrs.insert(object.name.clone(), object)),
        }
    }

    /// Removes an object, if it is there.
    pub fn remove(&mut self, id: &ObjectId) {
        if let Some(policy) = id.policy_name() {
            self.policies.remove(&policy);
        } else if let Ok(name) = ObjectName::new(&id.name) {
            let Some(Ok(namespace)) = id.namespace.as_deref().map(ObjectName::new) else {
                return match id.kind.as_str() {
                    "Namespace" => drop(self.namespaces.remove(&name)),
                    "Node" => drop(self.nodes.remove(&name)),
                    "ServiceCIDR" => drop(self.service_cidrs.remove(&name)),
                    _ => {}
                };
            };
            let name = NamespacedName { namespace, name };
            match id.kind.as_str() {
                "Pod" => drop(self.pods.remove(&name)),
                "Service" => drop(self.services.remove(&name)),
                "EndpointSlice" => drop(self.endpoint_slices.remove(&name)),
                "Endpoints" => drop(self.endpoints.remove(&name)),
                "GlobalServicePolicy" => drop(self.service_policies.remove(&name)),
                _ => {}
            }
        }
    }

    fn insert_pod(&mut self, mut pod: Arc<Pod>) {
        if let Some(new) = Arc::get_mut(&mut pod) {
            if let Some(node) = &mut new.node {
                share_name(&self.nodes, node);
            }
            // Replicas have similar names.
            let name = new.name.clone();
            let (before, after) = (
                self.pods.range::<_, NamespacedName>(..&name),
                self.pods.range::<_, NamespacedName>(&name..),
            );
            let similar = before.rev().take(SIMILAR_PODS).chain(after.take(SIMILAR_PODS));
            similar.for_each(|(_, other)| new.share(other));
        }
        self.pods.insert(pod.name.clone(), pod);
    }

    /// Whether no object changed since `other` was cloned from the same objects. Cheap.
    pub fn is_same(&self, other: &Self) -> bool {
        let is_unchanged = self.namespaces.ptr_eq(&other.namespaces)
            && self.nodes.ptr_eq(&other.nodes)
            && self.pods.ptr_eq(&other.pods)
            && self.services.ptr_eq(&other.services)
            && self.endpoint_slices.ptr_eq(&other.endpoint_slices)
            && self.endpoints.ptr_eq(&other.endpoints)
            && self.policies.ptr_eq(&other.policies)
            && self.service_policies.ptr_eq(&other.service_policies)
            && self.service_cidrs.ptr_eq(&other.service_cidrs);
        is_unchanged
            && self.unreadable_policies == other.unreadable_policies
            && (self.is_complete, self.has_control_plane) == (other.is_complete, other.has_control_plane)
    }

    /// Returns the IDs of all objects of a kind.
    pub fn ids(&self, kind: &str) -> Vec<ObjectId> {
        let namespaced =
            |name: &NamespacedName| ObjectId::new(kind, Some(name.namespace.as_str()), name.name.as_str());
        let cluster_scoped = |name: &ObjectName| ObjectId::new(kind, None, name.as_str());
        match kind {
            "Namespace" => self.namespaces.keys().map(cluster_scoped).collect(),
            "Node" => self.nodes.keys().map(cluster_scoped).collect(),
            "ServiceCIDR" => self.service_cidrs.keys().map(cluster_scoped).collect(),
            "Pod" => self.pods.keys().map(namespaced).collect(),
            "Service" => self.services.keys().map(namespaced).collect(),
            "EndpointSlice" => self.endpoint_slices.keys().map(namespaced).collect(),
            "Endpoints" => self.endpoints.keys().map(namespaced).collect(),
            "GlobalServicePolicy" => self.service_policies.keys().map(namespaced).collect(),
            _ => {
                let policies = self.policies.values().filter(|policy| policy.name.kind.as_str() == kind);
                policies.map(|policy| Object::Policy(Arc::clone(policy)).id()).collect()
            }
        }
    }

    /// Whether other clusters see what is in a namespace.
    pub fn is_global(&self, namespace: &ObjectName) -> bool {
        self.namespaces.get(namespace).is_none_or(|namespace| namespace.global)
    }

    /// Returns the policy that applies to a service, and one that is equally specific but not used.
    pub fn service_policy<'a>(
        &'a self,
        service: &'a Service,
    ) -> Option<(&'a ServicePolicy, Option<&'a ServicePolicy>)> {
        let policies = in_namespace(&self.service_policies, &service.name.namespace);
        let selecting = policies.filter_map(|policy| Some((policy.selects(service)?, &**policy)));
        let mut selecting: Vec<_> = selecting.filter(|_| service.global).collect();
        // Policies that select alike stay in the order of their names.
        selecting.sort_by_key(|(selected_by, _)| *selected_by);
        let (selected_by, first) = *selecting.first()?;
        let second = selecting.get(1).filter(|(other, _)| *other == selected_by);
        Some((first, second.map(|(_, policy)| *policy)))
    }

    /// Returns the labels of a namespace. An undeclared namespace has the label that Kubernetes adds to each.
    pub fn namespace_labels(&self, namespace: &ObjectName) -> BTreeMap<String, String> {
        let mut labels = self.namespaces.get(namespace).map(|found| found.labels.clone()).unwrap_or_default();
        labels.insert(NAMESPACE_NAME_LABEL.to_owned(), namespace.to_string());
        labels
    }
}

impl FromIterator<Object> for Objects {
    fn from_iter<I: IntoIterator<Item = Object>>(iter: I) -> Self {
        let mut objects = Self::default();
        iter.into_iter().for_each(|object| objects.insert(object));
        objects
    }
}

/// Uses the memory of an object's name for a reference to the object.
fn share_name<T>(objects: &ObjectMap<ObjectName, T>, reference: &mut ObjectName) {
    if let Some((name, _)) = objects.get_key_value(reference) {
        reference.clone_from(name);
    }
}

/// Applies `change` to all objects. Those that it does not change stay shared.
pub(crate) fn update_all<K: Clone + Ord, T: Clone + Eq>(
    objects: &mut ObjectMap<K, T>,
    mut change: impl FnMut(&K, &mut T),
) {
    for (name, object) in objects.clone() {
        let mut changed = T::clone(&object);
        change(&name, &mut changed);
        if changed != *object {
            objects.insert(name, Arc::new(changed));
        }
    }
}

/// Returns the objects in a namespace.
pub fn in_namespace<'a, T>(
    objects: &'a ObjectMap<NamespacedName, T>,
    namespace: &'a ObjectName,
) -> impl Iterator<Item = &'a Arc<T>> {
    // No name sorts before "0".
    let first = ObjectName::new("0").map(|name| NamespacedName { namespace: namespace.clone(), name });
    first
        .into_iter()
        .flat_map(|first| objects.range(first..))
        .take_while(|(name, _)| name.namespace == *namespace)
        .map(|(_, object)| object)
}

/// Number of pods before and after a new one that may have equal parts. The replicas of a workload differ by
/// zone.
const SIMILAR_PODS: usize = 4;

/// The label that Kubernetes adds to each namespace (KEP-2161).
const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    pub name: ObjectName,
    /// Part of the identity of its pods.
    pub labels: BTreeMap<String, String>,
    /// Whether other clusters see its services, identities and addresses. The annotation
    /// `clustermesh.cilium.io/global` decides; without it, they do.
    pub global: bool,
}

/// An object of any supported kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Object {
    /// `v1 Namespace`
    Namespace(Arc<Namespace>),
    /// `v1 Node`
    Node(Arc<Node>),
    /// `v1 Pod`
    Pod(Arc<Pod>),
    /// `v1 Service`
    Service(Arc<Service>),
    /// `discovery.k8s.io/v1 EndpointSlice`
    EndpointSlice(Arc<EndpointSlice>),
    /// `v1 Endpoints`
    Endpoints(Arc<Endpoints>),
    /// `cilium.io/v2` and `networking.k8s.io/v1`
    Policy(Arc<NamedPolicy>),
    /// `landbridge.io/v1alpha1 GlobalServicePolicy`
    ServicePolicy(Arc<ServicePolicy>),
    /// `networking.k8s.io/v1 ServiceCIDR`
    ServiceCidr(Arc<ServiceCidr>),
}

impl Object {
    /// Returns the unique ID of the object.
    pub fn id(&self) -> ObjectId {
        let namespaced = |kind, name: &NamespacedName| {
            ObjectId::new(kind, Some(name.namespace.as_str()), name.name.as_str())
        };
        match self {
            Self::Namespace(object) => ObjectId::new("Namespace", None, object.name.as_str()),
            Self::Node(object) => ObjectId::new("Node", None, object.name.as_str()),
            Self::ServiceCidr(object) => ObjectId::new("ServiceCIDR", None, object.name.as_str()),
            Self::Pod(object) => namespaced("Pod", &object.name),
            Self::Service(object) => namespaced("Service", &object.name),
            Self::EndpointSlice(object) => namespaced("EndpointSlice", &object.name),
            Self::Endpoints(object) => namespaced("Endpoints", &object.name),
            Self::ServicePolicy(object) => namespaced("GlobalServicePolicy", &object.name),
            Self::Policy(object) => {
                let namespace = object.name.namespace.as_ref().map(ObjectName::as_str);
                ObjectId::new(object.name.kind.as_str(), namespace, object.name.name.as_str())
            }
        }
    }
}

/// Kind, namespace and name of an object, which may be invalid otherwise.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId {
    kind: String,
    namespace: Option<String>,
    name: String,
}

impl ObjectId {
    /// `namespace` is `None` for kinds without a namespace.
    pub fn new(kind: &str, namespace: Option<&str>, name: &str) -> Self {
        Self { kind: kind.to_owned(), namespace: namespace.map(str::to_owned), name: name.to_owned() }
    }

    pub fn is_cluster_scoped(&self) -> bool {
        self.namespace.is_none()
    }

    pub fn kind(&self) -> &str {
        &self.kind
    }

    /// Returns its name, if it is valid and has a namespace.
    pub fn namespaced_name(&self) -> Option<NamespacedName> {
        NamespacedName::new(self.namespace.as_deref()?, &self.name).ok()
    }

    /// Returns the policy's name, if the object is a policy.
    pub fn policy_name(&self) -> Option<PolicyName> {
        let kind = PolicyKind::ALL.into_iter().find(|kind| kind.as_str() == self.kind)?;
        let namespace = self.namespace.as_deref().map(ObjectName::new).transpose().ok()?;
        Some(PolicyName { kind, namespace, name: ObjectName::new(&self.name).ok()? })
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}
