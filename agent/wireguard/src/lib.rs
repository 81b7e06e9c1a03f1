//! WireGuard in user space, for nodes whose kernel has none. The protocol and its cryptography are those of `gotatun`.
//!
//! ```text
//! agent ── control: key, peers, a TUN interface and a UDP socket ──► process ─► device ─► transport
//! ```
//!
//! The process needs no privilege, and works on while the agent is down. Its interface ends with it.

pub mod control;
mod device;
mod key;
mod process;
mod transport;

pub use key::PrivateKey;
pub use process::{Args, run};
