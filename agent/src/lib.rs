//! The agent of a node, and the CNI plugin.
//!
//! ```text
//!  kubelet ─► cni ─┐        apiserver, hubble
//!                  ▼            │
//!                server ◄───────┘
//!                  │ ▲
//!  store ─┐        ▼ └──────────── flows ◄── events of the BPF programs
//!         ├──► datapath ─► BPF maps, routes
//!  health ┘        ├─────► services ─► load balancers, sockets of pods
//!                  ├─────► bgp ──────► routers
//!                  ├─────► edge ─────► prefilter
//!                  ├─────► encryption ─► WireGuard
//!                  └─────► status ───► store, metrics
//! ```
//!
//! Each part has a function `start`, which adds the part's tasks, metrics and section of the node
//! report. Its flags are declared next to that function.
//!
//! Each map and each routing table has one writer. For most of them that is `datapath::reconciler`,
//! and `ARCHITECTURE.md` lists the others. `agent/mesh` decides what they contain, and is pure. Maps,
//! programs and routes stay in the kernel when the agent stops.

// Layers, from the top. A module uses only lower layers, and `cargo xtask check` enforces that.

pub mod agent;

pub mod cleanup;
pub mod preflight;

pub mod bpffs;
pub mod config;

pub mod server;

mod bgp;
pub mod cni;
mod edge;
mod encryption;
pub mod flows;
mod services;

mod status;

mod datapath;

mod health;
mod store;

mod node;

mod host;
