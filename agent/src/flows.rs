//! Flows: the events of the datapath with their names resolved, for Hubble's clients, metrics and `clusterctl`.
//!
//! ```text
//! BPF programs ─► monitor ─► flow ─┬─► recorder ─┬─► metrics
//!                                  │             └─► ring ─┬─► hubble        `hubble`, `clusterctl observe`
//!                                  │                       ├─► traffic       `clusterctl top`, `ui`
//!                                  │                       └─► recent_…      `clusterctl why`, `policy preview`
//!                                  └─► a ring of its own ────► hubble        `landbridge-agent monitor`
//! ```
//!
//! One task writes the ring and never waits for a client. Each client has a position in the ring and no queue, so
//! that a slow client misses flows and needs no memory.

pub(crate) mod clients;
pub(crate) mod flow;
pub(crate) mod hubble;
pub mod monitor;
pub(crate) mod recent_connections;
pub(crate) mod recent_drops;
pub(crate) mod recorder;
pub(crate) mod ring;
pub(crate) mod traffic;
pub(crate) mod workload;
