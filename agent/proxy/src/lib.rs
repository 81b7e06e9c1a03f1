//! The proxy of a node. It receives only the traffic that asks for it: connections with mTLS or L7
//! policies, connections to Gateways, and connections to services with L7 load balancing.
//!
//! ```text
//!            rules.json, sockets          sockets
//!   agent ───────────────────────► proxy ─────────► its successor
//!         ◄─────────────────────── │ ▲ │
//!         events, results, names   ▼ │ └─► NAMED_ADDRESSES
//!                              BPF programs
//! ```
//!
//! - The proxy needs the agent only for its first start and for new rules.
//! - It has its own network namespace, and keeps one capability: sending from the addresses of pods.
//! - The agent and a successor also hold its listening sockets, so packets queue up during a restart.
//! - The main thread reads the rules, answers DNS queries and accepts connections. Worker threads
//!   serve the connections.
//!
//! Start reading at `lifecycle`, which lists the steps that every TCP connection goes through.

// Layers, from the top. A module uses only lower layers, and `cargo xtask check` enforces that.

#[cfg(any(test, fuzzing))]
pub mod fuzz;

#[cfg(any(test, fuzzing))]
#[cfg_attr(fuzzing, expect(dead_code, reason = "most of it serves only tests"))]
mod fixture;

mod process;

mod workers;

mod lifecycle;

mod gateway;

mod dns;
mod gate;
mod protocols;

mod connection;

mod balancer;

mod http_client;

mod dialer;

mod mtls;
mod routes;

mod access_log;
mod events;

mod authorization;
mod body;

mod quota;
mod relabelled_peers;
mod rules;

mod followed_file;

mod transport;

mod sockets;

mod sync;

pub use process::{Args, run};
pub use quota::MeteringAllocator;
