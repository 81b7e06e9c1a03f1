//! The proxy of a node. It gets the packets that rules for layer 7 apply to, and no others.
//!
//! ```text
//!            rules.json, sockets          sockets
//!   agent ───────────────────────► proxy ─────────► its successor
//!         ◄─────────────────────── │ ▲ │
//!            events, names         ▼ │ └─► NAMED_ADDRESSES
//!                              BPF programs
//! ```
//!
//! - It needs the agent only for its first start, and for new rules.
//! - It has a network namespace of its own, and keeps one capability: to send with the addresses of pods.
//! - Agent and successor hold its listening sockets, too. So packets wait there while it restarts.
//! - One thread does everything. Each protocol has a folder with a pure core, and a task for each listening socket.

// Layers, from the top. A module uses only lower layers, and `cargo xtask check` enforces that.

mod process;

pub mod dns;

pub mod control;

pub mod sockets;

pub use process::{Args, run};
