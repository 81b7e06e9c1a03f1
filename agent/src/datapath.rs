//! Keeps the node's BPF maps, BPF programs and routes in sync with the state of the cluster mesh.
//!
//! ```text
//! store, probes, endpoints, faults ─► reconciler ─► writer ─► kernel
//!                                         └─► view ─► all other folders
//! ```
//!
//! Only the reconciler task writes to the kernel. The `agent/mesh` crate computes the desired
//! state.

pub(crate) mod endpoints;
pub(crate) mod faults;
pub(crate) mod proxy;
pub(crate) mod reconciler;
mod settings;
pub(crate) mod setup;
pub(crate) mod state_dir;
pub(crate) mod view;
pub(crate) mod writer;

pub(crate) use self::settings::{BpfArgs, DatapathSettings};
pub(crate) use self::setup::OpenDatapath;
