//! For clients of flows: the apiserver's relay, and `clusterctl`.
//!
//! [`merged_flows()`] reads the flows of several servers, and [`merged_traffic()`] their traffic.

mod merged_flows;
mod merged_traffic;
mod traffic_totals;

pub use merged_flows::{FlowServer, FlowServers, MAX_NEWEST, ResponseCheck, merged_flows, reason};
pub use merged_traffic::merged_traffic;
pub use traffic_totals::{TrafficTotals, latency_bound};

/// Key of metadata. A client that reads several clusters sends it to each relay, which then leaves out connected clusters.
pub const OWN_NODES_ONLY: &str = "landbridge-own-nodes-only";
