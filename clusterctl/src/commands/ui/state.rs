//! The state of all clusters, in the form that the web UI needs.

use landbridge_api::admin::{
    DrainStatus, FailoverStatus, GetStatusResponse, LinkStatus, ServiceHealth, ServiceStatus,
};
use serde::Serialize;

use crate::terminal::reading::Unreachable;

/// The mesh status, reduced to the fields that the page shows. The other fields change constantly,
/// and every change would be sent to the browser.
#[derive(Serialize)]
pub(super) struct Status {
    pub(super) clusters: Vec<ClusterState>,
    pub(super) unreachable: Vec<Unreachable>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClusterState {
    cluster: String,
    nodes: Vec<NodeState>,
    services: Vec<ServiceStatus>,
    problems: Vec<String>,
    drains: Vec<DrainStatus>,
    failovers: Vec<FailoverStatus>,
    links: Vec<LinkStatus>,
    service_health: Vec<ServiceHealth>,
}

#[derive(Serialize)]
struct NodeState {
    name: String,
    reporting: bool,
}

impl From<GetStatusResponse> for ClusterState {
    fn from(status: GetStatusResponse) -> Self {
        let nodes = status.nodes.into_iter();
        Self {
            cluster: status.cluster,
            nodes: nodes
                .map(|node| NodeState {
                    name: node.name,
                    reporting: node.reporting,
                })
                .collect(),
            services: status.services,
            problems: status.problems,
            drains: status.drains,
            failovers: status.failovers,
            links: status
                .links
                .into_iter()
                .map(|link| LinkStatus {
                    round_trip_micros: 0,
                    ..link
                })
                .collect(),
            service_health: status.service_health,
        }
    }
}
