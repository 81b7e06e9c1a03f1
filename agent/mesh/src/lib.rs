//! Computes the contents of a node's BPF maps from the records of all clusters.
//!
//! ```text
//! records from the store ─► Mesh ─ pass(MapContents) ─► MapWrite, MapWrite, …
//! pods of this node ──────►  ▲
//!                            │ Reachability
//! replies to probes ─────► Prober ─ due(now) ─► Probe, Probe, …
//! ```
//!
//! - The crate is pure: no I/O, no clock, no randomness. The [`Prober`] gets the time as an argument.
//! - The desired contents depend on the present records, not on the order in which they arrived. The crate
//!   remembers only the numbers of nodes, rule sets and CIDR identities, so that maps do not change without
//!   need, and when backends became healthy.
//! - Other clusters are not trusted. Their records cannot claim addresses of this cluster, or of a cluster
//!   whose name sorts before theirs. [`Mesh::problems`] reports rejected records.
//! - The desired contents are empty until the store has been read completely for the first time: with half of
//!   the policies, pods could reach what the other half denies. For the same reason, a policy that cannot be
//!   read blocks the pods that it may select.
//! - [`MapContents::writes`] orders the writes so that every step between two states forwards the same
//!   packets, and allows no others.

mod address_claims;
mod address_ranges;
mod announcing_node;
mod backend_selection;
mod backend_weights;
mod failover;
mod frontends;
mod health;
mod host_ports;
mod ipcache;
mod map_contents;
mod map_limits;
mod mesh;
mod nearest_backends;
mod node_numbers;
mod node_ports;
mod policy;
mod problem;
mod records;
mod reserved_ports;
mod service;
mod slow_start;
mod stale_connections;
#[cfg(test)]
mod tests;
mod topology;
mod traffic;
mod transition_rules;

pub use address_claims::{AddressClaims, ClaimAction, MacAddress};
pub use health::{HealthOptions, NodePath, Notice, Probe, Prober, Reachability};
pub use map_contents::{MapContents, MapWrite, ServiceSpec};
pub use map_limits::{FullMap, MapLimits};
pub use mesh::{
    AddressName, Arrival, ClusterPart, Departure, Destination, FirstPacket, LiveMaps, LocalEndpoint,
    LocalNode, Mesh, MissingPeer, MissingRule, NodeChange, Obstacle, Part, Pass, PassScope, Question, Sender,
    ServiceAddressError, Step, StepKind, UnknownPart, Way,
};
pub use policy::{NearestRule, PolicyExplanation, PolicyLookup, PolicyMatch, PolicyName};
pub use problem::{ApplyError, Problem};
pub use reserved_ports::TUNNEL_PORT;
pub use service::{BackendCount, HealthCheck, ServiceSummary};
pub use slow_start::SlowStarts;
pub use topology::{AddressOwner, MeshNode, NodeRef};
