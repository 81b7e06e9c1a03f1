//! The keys of well-known labels on pod identities and endpoint slices.

pub use landbridge_kvstore_schema::NAMESPACE_LABEL;

/// The key prefix under which the labels of a pod's namespace appear in the pod's identity.
pub const NAMESPACE_LABELS_PREFIX: &str = "io.cilium.k8s.namespace.labels.";
/// The identity label that holds a pod's service account.
pub const SERVICE_ACCOUNT_LABEL: &str = "io.cilium.k8s.policy.serviceaccount";
/// The label on the endpoint slices of headless services, which service proxies ignore (Kubernetes,
/// "Well-Known Labels").
pub const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The label that names the controller that manages an endpoint slice.
pub const SLICE_MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// The value of the `managed-by` label on the endpoint slices that Landbridge manages.
pub const SLICE_MANAGER: &str = "endpointslice-controller.landbridge.io";
/// The label that links an endpoint slice or a derived Service to its `ServiceImport` (KEP-1645).
pub const IMPORT_LABEL: &str = "multicluster.kubernetes.io/service-name";
