//! The Kubernetes objects of a cluster: how they are read, validated and checked for mistakes.
//!
//! ```text
//! manifests or Kubernetes API ─ source ─┬─► Objects ─► published by the apiserver
//!                                       └─► PolicyManifests ─ policy_lint ─► findings
//! ```
//!
//! The apiserver and `clusterctl` share this crate, so a policy is read in the same way with and
//! without a cluster. Only [`source`] does I/O, and no module accesses the store.

// Layers, from the top. A module uses only lower layers, and `cargo xtask check` enforces that.

pub mod policy_lint;

pub mod selectors;

pub mod identities;
pub mod source;

mod model;

pub use model::*;
