//! Network policies as declared. Their selectors are not yet restricted to the policy's namespace
//! and cluster.

mod cilium;
mod kubernetes;
mod label_selector;
mod part;
mod tiered;

use std::fmt;

use k8s_openapi::jiff::Timestamp;
use landbridge_kvstore_schema::{ObjectName, Policy};

pub(super) use self::label_selector::{LabelSelector, selects_labels};
pub use self::part::Effect;
pub(super) use self::part::parse;
use super::Kind;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedPolicy {
    pub name: PolicyName,
    /// When the policy was created, or `None` if the object does not say, as in most manifest
    /// files.
    pub created: Option<Timestamp>,
    /// The rules of the policy. A Cilium policy that uses `specs` can have more than one.
    pub rules: Vec<Policy>,
}

/// The unique name of a policy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName {
    pub kind: PolicyKind,
    /// The namespace, or `None` for a cluster-wide policy.
    pub namespace: Option<ObjectName>,
    pub name: ObjectName,
}

impl fmt::Display for PolicyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.as_str();
        let name = &self.name;
        match &self.namespace {
            Some(namespace) => write!(f, "{kind} {namespace}/{name}"),
            None => write!(f, "{kind} {name}"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PolicyKind {
    /// A namespaced `CiliumNetworkPolicy` (`cilium.io/v2`).
    Cilium,
    /// A cluster-scoped `CiliumClusterwideNetworkPolicy` (`cilium.io/v2`).
    CiliumClusterwide,
    /// A standard Kubernetes `NetworkPolicy` (`networking.k8s.io/v1`).
    Kubernetes,
    /// A cluster-scoped `ClusterNetworkPolicy` (`policy.networking.k8s.io/v1beta1`).
    Tiered,
}

impl PolicyKind {
    pub const ALL: [Self; 4] = [
        Self::Cilium,
        Self::CiliumClusterwide,
        Self::Kubernetes,
        Self::Tiered,
    ];

    pub const fn kind(self) -> Kind {
        match self {
            Self::Cilium => Kind::CiliumNetworkPolicy,
            Self::CiliumClusterwide => Kind::CiliumClusterwideNetworkPolicy,
            Self::Kubernetes => Kind::NetworkPolicy,
            Self::Tiered => Kind::ClusterNetworkPolicy,
        }
    }

    /// Returns the `kind` field of the manifest.
    pub const fn as_str(self) -> &'static str {
        self.kind().name()
    }
}
