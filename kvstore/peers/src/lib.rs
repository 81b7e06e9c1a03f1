//! Reads the store of a connected cluster (a "peer"), which is not trusted.
//!
//! ```text
//! peer's store ─► watcher ─► mirror ─► Destination: the local store (apiserver), or the mesh state (agent)
//!                            admission
//! ```
//!
//! Apiservers and agents use the same code, so the same limits and rules apply to both.

pub mod addresses;
pub mod admission;
pub mod mirror;
pub mod node_cidrs;
pub mod node_owners;
pub mod pace;
pub mod shared_view;
pub mod state;
pub mod watcher;
