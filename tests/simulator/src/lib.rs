//! Simulates a large mesh around one real node, which runs a real apiserver and a real agent.
//!
//! ```text
//! SimulatedPeers ── records ──► apiserver ── records ──► SimulatedAgents
//!                                   │
//!                                   ▼
//!                                 agent ◄══ probes, handshakes, packets of pods ══► SimulatedNodes
//! ```
//!
//! - A [`Shape`] determines all names, addresses and keys, so nothing has to be stored for a node or a
//!   pod that the real programs do not ask for.
//! - Simulated nodes only respond. They send no probes, keepalives or handshakes of their own, so a node
//!   in a real mesh of the same size receives more packets.
//! - [`SimulatedMesh`] runs everything on the router of a lab, which has no route to the outside.

mod access;
mod agents;
pub mod manifests;
mod mesh;
mod nodes;
mod peers;
mod records;
mod shape;

pub use access::{Access, Credentials, add_peers};
pub use agents::SimulatedAgents;
pub use mesh::{STORE_PORT, SYNC_TIMEOUT, SimulatedMesh};
pub use nodes::{DISCARD_PORT, ECHO_PORT, PacketCounts, SimulatedNodes};
pub use peers::SimulatedPeers;
pub use records::{NAMESPACE, service_name};
pub use shape::{NODE_SUBNETS, NodeId, OWN_CLUSTER, OWN_POD_CIDR, PodId, Shape, cluster_name};

#[allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    clippy::pedantic,
    clippy::nursery,
    dead_code,
    unreachable_pub,
    unused_qualifications,
    reason = "the code is generated"
)]
mod etcd {
    include!(concat!(env!("OUT_DIR"), "/etcd.rs"));
}
