//! Answers questions about the mesh without changing it.
//!
//! - [`trace`] follows a hypothetical connection through this node, for `clusterctl why`.
//! - [`preview`] finds the connections that a policy change affects, for `clusterctl policy preview`.
//! - [`faults`] finds the targets of an injected fault, for `clusterctl drill`.

pub(super) mod faults;
pub(super) mod preview;
pub(super) mod trace;
