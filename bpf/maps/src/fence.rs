//! A fence blocks traffic between a pod that reuses an IP address and the nodes that may still
//! associate that address with the previous pod.
//!
//! The values of the `FENCES` and `STALE_NODES` maps are epochs, which are version numbers of this
//! cluster's published state. See `docs/decisions/0013-fences.md`.

use crate::NODES_LEN;

/// The capacity of the `FENCES` hash map, which lists by interface index the pods that reuse an IP
/// address. Each value is the version (epoch) of this cluster's state that another node must confirm
/// before it may exchange packets with the pod.
pub const FENCES_LEN: u32 = 1 << 12;

/// The value in the `FENCES` map while the cluster still publishes a reused IP address as belonging
/// to the previous pod. During that time, only the new pod's own node can reach the pod.
pub const NOT_WITHDRAWN: u64 = u64::MAX;

/// The initial capacity of the `STALE_NODES` hash map, which lists by underlay address the nodes that may
/// not know yet that a pod IP was reused. Each value is the last version (epoch) of this cluster's
/// state that the node has confirmed.
pub const STALE_NODES_LEN: u32 = NODES_LEN;
