//! The proxy of a node. It gets the packets that mTLS or rules for layer 7 apply to, those to Gateways and to services that are balanced per
//! request, and no others.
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
//! - The main thread reads the rules, answers DNS queries and accepts connections. It hands all others to worker threads.
//! - Each protocol has a folder with a pure core.

// Layers, from the top. A module uses only lower layers, and `cargo xtask check` enforces that.

mod process;

pub mod dns;
pub mod streams;

mod rules;

pub mod control;

pub mod sockets;

pub use process::{Args, Events, run};
pub use rules::Verdict;
