//! Shared code for clients of the flow API: the apiserver's relay, `clusterctl`, and
//! `landbridge-agent monitor`.
//!
//! ```text
//! flags ─► Filters ─► merged_flows ─► FlowText, FlowJson
//!                     merged_traffic ─► TrafficTotals
//! ```

mod filters;
mod json;
mod merged_flows;
mod merged_traffic;
mod text;
mod traffic_totals;

pub use filters::Filters;
pub use json::FlowJson;
pub use merged_flows::{FlowServer, FlowServers, MAX_NEWEST, ResponseCheck, merged_flows, reason};
pub use merged_traffic::merged_traffic;
pub use text::{FlowText, loss_reason};
pub use traffic_totals::{RequestTotals, TrafficTotals, latency_bound};

/// The gRPC metadata key that tells a relay to leave out connected clusters. A client that reads
/// several clusters itself sends this key to each relay.
pub const OWN_NODES_ONLY: &str = "landbridge-own-nodes-only";
