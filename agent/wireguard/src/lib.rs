//! Userspace WireGuard, for nodes without kernel support. The `gotatun` crate implements the
//! protocol and its cryptography.
//!
//! ```text
//! agent ── control: key, peers, a TUN interface and a UDP socket ──► process ─► device ─► transport
//! ```
//!
//! The process needs no privileges, and keeps working while the agent is down. Its TUN interface is
//! removed when the process exits.

pub mod control;
mod device;
mod key;
mod process;
mod transport;

pub use key::PrivateKey;
pub use process::{Args, run};
