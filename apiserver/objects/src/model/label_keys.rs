//! Keys of the labels that Cilium adds to the identity of a pod.

/// Namespace of the pod (Cilium `pkg/k8s/apis/cilium.io`).
pub const NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";
/// Prefix for the labels of the pod's namespace.
pub const NAMESPACE_LABELS_PREFIX: &str = "io.cilium.k8s.namespace.labels.";
/// Service account of the pod.
pub const SERVICE_ACCOUNT_LABEL: &str = "io.cilium.k8s.policy.serviceaccount";
/// Marks the slices of headless services, which service proxies ignore (Kubernetes, "Well-Known
/// Labels").
pub const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// Names the controller that manages a slice.
pub const SLICE_MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// The value of the `managed-by` label on the slices that Landbridge manages.
pub const SLICE_MANAGER: &str = "endpointslice-controller.landbridge.io";
/// The name of the `ServiceImport` that a slice or a derived Service belongs to (KEP-1645).
pub const IMPORT_LABEL: &str = "multicluster.kubernetes.io/service-name";
