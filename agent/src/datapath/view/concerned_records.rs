//! Finds the records of other clusters that a query needs for a complete answer.

use std::net::IpAddr;

use landbridge_agent_mesh::{BackendEvents, Destination, Question};
use landbridge_kvstore_schema::{ANY_CLUSTER, RecordSelection, Topic};

use super::{NodeState, Query, ServiceConnection};

impl Query {
    /// Returns the records to look up before the query is answered. The records that policies need
    /// are loaded anyway, so these records only add names, and tell which backends were deleted.
    ///
    /// The result may grow when it has arrived, because a pod's record names its identity.
    pub(crate) fn records(&self, state: NodeState<'_>) -> RecordSelection {
        let mesh = state.mesh;
        match self {
            Self::Names { query, .. } => {
                let mut records = mesh.pods_at(query.addresses.iter().copied());
                records.add(&mesh.labels_of(query.identities.iter().copied()));
                records
            }
            Self::StaleConnections { connections, .. } => {
                mesh.pods_at(state.former_backends(connections))
            }
            Self::Depart { question, .. } => state.receivers(question),
            Self::Arrive {
                packet, arrival, ..
            } => mesh.pods_at([mesh.received_packet(*packet, *arrival).source.into()]),
            Self::Preview { connections, .. } => {
                let ends = || {
                    let connections = connections.iter();
                    connections.flat_map(|seen| [seen.client, seen.server])
                };

                let mut records = mesh.pods_at(ends().map(|end| end.address));
                records.add(&mesh.labels_of(ends().map(|end| end.identity)));
                records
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
            | Self::DrainedBackends { .. } => RecordSelection::default(),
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

    /// Returns the records of the pods and services that a traced connection may reach.
    fn receivers(self, question: &Question) -> RecordSelection {
        let ways = self.depart(question).unwrap_or_default().ways;
        let mut records = self
            .mesh
            .pods_at(ways.iter().map(|way| way.packet.destination.into()));

        match &question.destination {
            // Records cannot be selected by the name of their pod.
            Destination::Pod { cluster, pod } if ways.is_empty() && self.mesh.is_peer(cluster) => {
                let namespace = Topic::Namespace(pod.namespace.as_str().into());
                records.insert(cluster.as_str(), namespace);
            }
            // The advice for a service that is not global depends on its backends in other clusters.
            Destination::Service { service, .. } => {
                let services = Topic::ServicesIn(service.namespace.as_str().into());
                records.insert(ANY_CLUSTER, services);
            }
            _ => {}
        }
        records
    }
}
