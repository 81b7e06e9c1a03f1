//! Publishes the cluster's objects as records in the store.
//!
//! ```text
//! Objects ─ control_plane ─► complete objects ─► publication ─► changed records ─► store
//!                                                     ▲
//!                                identities ──────────┘
//! ```
//!
//! - Only the replica that holds the publisher lock publishes. The lock is a key with a lease. A replica that
//!   loses its lease stops writing at once, and another one takes over within 5 seconds.
//! - The publisher reads the store first. A restart that changes nothing writes nothing.
//! - Every minute, it compares all records and repairs changes that others made.
//! - A reader never sees an IP before its identity, or a canary (the key that marks a kind as
//!   synced) before all records of that kind. A record that moves to another owner is replaced, not
//!   deleted first.
//! - Only keys in [`PublisherKeys`] are ever deleted.

mod admission;
mod cilium_peers;
mod gateways;
mod imports;
mod keys;
mod lock;
mod policies;
mod publication;
mod published_names;
mod publisher;
mod records;
mod references;
mod replaced_nodes;
mod services;
mod session;
mod startup;
mod state;

pub use admission::Admission;
pub use cilium_peers::CiliumPeers;
pub use gateways::{GatewayObjects, GatewayService};
pub use imports::ImportedServices;
pub use keys::{PublisherKeys, publisher_keys};
pub use policies::policy_records;
pub(crate) use policies::published_records;
pub use publication::Publication;
pub use publisher::{Publisher, PublisherHandle, Timing};
pub use records::ClusterFacts;
pub(crate) use session::{problems_key, published_key};
pub(crate) use startup::{Publishing, cluster_facts, start};
pub use state::PublisherState;
