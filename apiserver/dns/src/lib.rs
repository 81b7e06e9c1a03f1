//! The authoritative DNS zone with which external clients find a healthy cluster.
//!
//! ```text
//! services, Gateways, routes ─ claims ─► this cluster's names ─┐
//!                                        the names of peers ───┼─ zone, selection ─► Zone ─ message ─► response
//!                                        drains and weights ───┘
//! ```
//!
//! - A name is answered only for the namespace and the clusters that an [`Owner`] lists.
//! - The server never asks another server, and keeps nothing that depends on a query except its
//!   [`RateLimiter`], which has a fixed size.
//! - This crate opens no socket and reads no clock. Time and random numbers are arguments.

mod claims;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod message;
mod problems;
mod rate_limit;
mod selection;
mod settings;
#[cfg(test)]
mod tests;
mod zone;

pub use claims::{Claims, LocalCluster};
pub use message::{Query, Reply, Transport, Verdict};
pub use problems::Problems;
pub use rate_limit::{Allowance, RateLimiter, network_of};
pub use selection::{Candidate, PeerCondition, Standing};
pub use settings::{NameServer, Owner, ZoneSettings};
pub use zone::{MeshView, Zone};
