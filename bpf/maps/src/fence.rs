//! Fences keep a pod with a reused address apart from the nodes that may still take it for the previous pod.
//!
//! Both maps have epochs of this node's cluster as values. `docs/decisions/0013-fences.md` explains them.

use crate::NODES_LEN;

/// Size of the `FENCES` map, a `BPF_MAP_TYPE_HASH`. For the interface index of a pod, it has the epoch that another node must have
/// confirmed before it exchanges packets with that pod.
pub const FENCES_LEN: u32 = 1 << 12;

/// The value in `FENCES` while the cluster still publishes the address for the previous pod. Only the pod's own node reaches it.
pub const NOT_WITHDRAWN: u64 = u64::MAX;

/// Size of the `STALE_NODES` map, a `BPF_MAP_TYPE_HASH`. For each underlay address of a node that is behind a fence, it has the last
/// epoch that the node has confirmed.
pub const STALE_NODES_LEN: u32 = NODES_LEN;
