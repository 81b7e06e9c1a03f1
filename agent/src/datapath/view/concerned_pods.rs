//! Finds the pods of other clusters whose records a query needs for a complete answer.

use std::net::IpAddr;

use landbridge_agent_mesh::{BackendEvents, Destination, Question};
use landbridge_kvstore_schema::PodSelection;

use super::{NodeState, Query, ServiceConnection};

impl Query {
    /// Returns the pods to look up before the query is answered. The records that policies need are
    /// loaded anyway, so these pods only add names, and tell which backends were deleted.
    pub(crate) fn pods(&self, state: NodeState<'_>) -> PodSelection {
        let mesh = state.mesh;
        match self {
            Self::Names { query, .. } => mesh.pods_at(query.addresses.iter().copied()),
            Self::StaleConnections { connections, .. } => {
                mesh.pods_at(state.former_backends(connections))
            }
            Self::Depart { question, .. } => state.receivers(question),
            Self::Arrive {
                packet, arrival, ..
            } => mesh.pods_at([mesh.received_packet(*packet, *arrival).source.into()]),
            Self::Preview { connections, .. } => {
                let ends = connections
                    .iter()
                    .flat_map(|seen| [seen.client, seen.server]);
                mesh.pods_at(ends.map(|end| end.address))
            }
            Self::Endpoints { .. }
            | Self::ClusterNodes { .. }
            | Self::NodeLabels { .. }
            | Self::DatapathStats { .. }
            | Self::ServiceAddress { .. }
            | Self::CheckInquiries { .. }
            | Self::MapEntries { .. }
            | Self::CalledServices { .. }
            | Self::AppliedDrains { .. }
            | Self::DrainedBackends { .. } => PodSelection::default(),
        }
    }
}

impl NodeState<'_> {
    /// Returns the backends whose connections have to be closed if their pods do not exist.
    fn former_backends(self, connections: &[ServiceConnection]) -> Vec<IpAddr> {
        let no_events = BackendEvents::default();
        let former = connections
            .iter()
            .filter(|connection| self.is_stale(connection, &no_events, |_| true));

        former
            .map(|connection| connection.translation.backend.into())
            .collect()
    }

    /// Returns the pods that a traced connection may reach.
    fn receivers(self, question: &Question) -> PodSelection {
        let ways = self.depart(question).unwrap_or_default().ways;
        let mut pods = self
            .mesh
            .pods_at(ways.iter().map(|way| way.packet.destination.into()));

        // Records cannot be selected by the name of their pod.
        if let Destination::Pod { cluster, .. } = &question.destination
            && ways.is_empty()
            && self.mesh.is_peer(cluster)
        {
            pods.add_cluster(cluster.as_str());
        }
        pods
    }
}
