//! The process that keeps a node's encrypted traffic flowing while the agent is down. It has two
//! independent parts, and runs each only where it is needed:
//!
//! - WireGuard in user space, on nodes without kernel support. The `gotatun` crate implements the
//!   protocol and its cryptography.
//! - The [`forwarder`], which carries WireGuard's datagrams through border nodes.
//!
//! ```text
//!                               ┌─ key, peers, a TUN interface and a UDP socket ─► device ─► transport
//! agent ── control ─► process ──┤
//!                               └─ plan, link keys and a UDP socket ─────────────► forwarder
//! ```
//!
//! The process needs no privileges. Its TUN interface is removed when the process exits.

pub mod control;
mod device;
pub mod forwarder;
mod idle_peers;
mod key;
mod link_keys;
mod process;
mod transport;
pub mod udp;

pub use key::PrivateKey;
pub use link_keys::{LinkKeyCache, LinkKeys};
pub use process::{Args, run};
