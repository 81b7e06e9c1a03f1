//! Client of the etcd v3 API: single requests, list then watch, and leases, with automatic reconnect.
//!
//! ```text
//! KvClient ────► requests ──┐
//! Feed ────────► task ──────┼──► Connections: one endpoint at a time, the next one after a failure ──► etcd
//! LeaseKeeper ─► task ──────┘
//!                 └─ FeedState, Renewal, Backoff: state machines without clock, socket or randomness
//! ```
//!
//! Invariants:
//! - Nothing waits forever: each request has a deadline. A silent watch is probed with progress
//!   requests, and is reopened if the store does not answer them.
//! - A request that may have been applied is never sent again, unless it is read-only.
//! - The events of a [`Feed`], applied in order, give the keys of the store under its prefix: without
//!   duplicates or gaps, whatever happens to connections and history.
//! - TLS trusts only the given CA file.

mod apply;
mod backoff;
mod call;
mod client;
mod connection;
mod error;
mod extended_api;
mod feed;
mod fence;
mod key_range;
mod key_value;
mod lease;
mod options;
mod page;
mod request;

pub use backoff::Backoff;
pub use call::Call;
pub use client::KvClient;
pub use error::ClientError;
pub use feed::{Feed, FeedEvent};
pub use fence::Fence;
pub use key_value::{Creation, KeyValue, Listing, Probe, Write};
pub use lease::LeaseKeeper;
pub use options::{ClientOptions, OptionsError, TlsFiles};
