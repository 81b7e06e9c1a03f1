//! Traces how the BPF maps of this node would handle a connection.

use std::path::PathBuf;

use landbridge_agent_mesh::{
    AddressName, Arrival, Departure, FirstPacket, Inquiry, NodeRef, PolicyFinding, Question,
    Request, Step, StepKind,
};
use landbridge_bpf_maps::{ConnectionKey, Direction};
use landbridge_kvstore_schema::NamespacedName;

use super::kernel_maps::KernelMaps;
use super::{NodeState, QueryError};
use crate::host::node_network::Routing;

/// The part of a connection trace that describes the receiving side.
#[derive(Clone, Debug)]
pub(crate) struct Reception {
    /// The packet as this node sees it, with the alias of its source if it has one.
    pub(crate) packet: FirstPacket,
    pub(crate) steps: Vec<Step>,
    /// The name and network namespace path of the pod that receives the traced connection, or
    /// `None` if the destination is not a pod on this node.
    pub(crate) pod: Option<(NamespacedName, PathBuf)>,
    /// The number of established connections whose packets the current policies deny.
    pub(crate) blocked_connections: u32,
}

impl NodeState<'_> {
    pub(crate) fn depart(self, question: &Question) -> Result<Departure, QueryError> {
        let maps = KernelMaps::new(self.datapath.live_maps());
        let is_direct = self.datapath.network().routing == Routing::Direct;
        let departure = self.mesh.depart(&maps, is_direct, question);
        maps.finish()?;
        Ok(departure)
    }

    /// Checks whether backends appear unresponsive because a policy on this node drops their
    /// clients' packets. `inquiries` lists the client and backend pairs to check, each with the
    /// client's node if the client is remote.
    pub(crate) fn check_inquiries(
        self,
        inquiries: &[(Inquiry, Option<NodeRef>)],
    ) -> Result<Vec<PolicyFinding>, QueryError> {
        let maps = KernelMaps::new(self.datapath.live_maps());
        let is_direct = self.datapath.network().routing == Routing::Direct;
        let findings = self.mesh.check_inquiries(&maps, is_direct, inquiries);
        maps.finish()?;
        Ok(findings)
    }

    /// Simulates how this node would handle the first packet of an incoming connection. Also finds
    /// the receiving pod and, if ingress is denied, counts the established connections that are
    /// blocked.
    pub(crate) fn arrive(
        self,
        packet: &FirstPacket,
        arrival: Arrival,
        request: Option<&Request>,
    ) -> Result<Reception, QueryError> {
        let maps = KernelMaps::new(self.datapath.live_maps());
        let packet = self.mesh.received_packet(*packet, arrival);
        let steps = self.mesh.arrive(&maps, &packet, arrival, request);
        maps.finish()?;

        let receiver = self
            .mesh
            .address_names(&[packet.destination.into()].into())
            .into_values()
            .next();
        let pod = match receiver {
            Some(AddressName::Pod { pod: Some(pod), .. }) => {
                let record = self.endpoints.iter().find(|record| record.pod() == pod);
                let activation = record.and_then(|record| record.activation.as_ref());
                activation.map(|activation| (pod, PathBuf::from(&activation.network_namespace)))
            }
            _ => None,
        };

        let is_denied = |step: &Step| step.kind == StepKind::Ingress && step.obstacle.is_some();
        let blocked_connections = if steps.iter().any(is_denied) {
            self.datapath.live_maps().count_connections(&ConnectionKey {
                source: packet.source,
                destination: packet.destination,
                destination_port: packet.port.to_be_bytes(),
                protocol: packet.protocol,
                direction: Direction::Ingress as u8,
                ..ConnectionKey::default()
            })
        } else {
            0
        };

        Ok(Reception {
            packet,
            steps,
            pod,
            blocked_connections,
        })
    }
}
