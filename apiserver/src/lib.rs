//! The control plane of one cluster.
//!
//! It runs the cluster's store, publishes the cluster's objects in it, and copies the records of connected
//! clusters into it.
//!
//! ```text
//!  manifests ─ source ─► objects ─ publish ─► local store ◄─ peers ◄─ stores of connected clusters
//!                                              ▲    │
//!                          clusterctl ─ admin ─┘    └─► agents, with the permissions in `store::users`
//! ```

// The modules are listed in layers, highest first. A module may only use lower layers, which
// `cargo xtask check` enforces.

pub mod serve;

pub mod config;

mod status_port;

mod metrics;

pub mod admin;
mod naming;

pub mod agents;
pub mod backup;

pub mod controllers;
pub mod dns;

pub mod peers;
pub mod publish;

pub mod cluster;

pub mod store;

mod mutual_tls;
