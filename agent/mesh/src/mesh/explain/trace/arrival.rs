//! Traces a connection on the receiver's node.

use std::net::IpAddr;

use landbridge_bpf_maps::{Direction, Endpoint, Reason, identity};

use super::first_packet::{identity_of, service_at};
use super::{Arrival, FirstPacket, LiveMaps, Named, Step, StepKind};
use crate::{Mesh, Request};

impl Mesh {
    /// Returns a packet from another node as the BPF programs see it, that is, with the alias of its
    /// source if it has one.
    pub fn received_packet(&self, sent: FirstPacket, arrival: Arrival) -> FirstPacket {
        let Arrival::Tunnel { source, .. } = arrival else {
            return sent;
        };
        let topology = self.current_topology();
        let Some(node) = topology.node_with(source.into()) else {
            return sent;
        };

        let translation = topology.translation(&node.name.cluster);
        FirstPacket {
            source: translation.to_local(sent.source.into()).into(),
            ..sent
        }
    }

    /// Traces a connection on the receiver's node: verifies that the source is not spoofed, and then
    /// checks the receiver's ingress policies and its mTLS and L7 rules. `packet` is the result of
    /// [`Mesh::received_packet`].
    pub fn arrive(
        &self,
        maps: &impl LiveMaps,
        packet: &FirstPacket,
        arrival: Arrival,
        request: Option<&Request>,
    ) -> Vec<Step> {
        let mut steps = Vec::new();
        let packet = &to_host_port(maps, self.settings.ports, *packet);
        let FirstPacket {
            source,
            destination,
            ..
        } = *packet;

        let names = self.address_names(&[IpAddr::from(source)].into());
        let client = Named(names.values().next(), source);
        let sender = match packet.sender(maps, arrival, self.identity_bits()) {
            Ok(sender) => sender,
            Err(reason) => {
                steps.push(self.unknown_sender(packet, arrival, reason));
                return steps;
            }
        };
        if arrival != Arrival::SameNode {
            let source = IpAddr::from(source);
            let alias = self.real_address(source).map_or_default(|real| {
                format!("; this cluster sees its address {real} as {source}")
            });

            steps.push(Step::passed(
                StepKind::Arrival,
                format!("the sender {client} is genuine: it has the identity {sender}{alias}"),
            ));
        }

        let endpoint = maps.endpoint(&destination);
        steps.push(self.ingress_step(maps, endpoint.as_ref(), packet, sender));
        if let Some(endpoint) = &endpoint {
            steps.extend(self.proxy_steps(endpoint, Direction::Ingress, packet, sender, request));
        }
        steps
    }

    /// Checks the ingress policies of the pod or node that receives a packet from the identity
    /// `sender`. The trace step fails if nothing on this node has the destination address.
    fn ingress_step(
        &self,
        maps: &impl LiveMaps,
        endpoint: Option<&Endpoint>,
        packet: &FirstPacket,
        sender: u32,
    ) -> Step {
        let destination = packet.destination;
        let address = IpAddr::from(destination);
        let pod = self
            .observed
            .endpoints
            .get(&address)
            .map(|endpoint| &endpoint.pod);

        match (endpoint, pod) {
            (Some(endpoint), Some(pod)) => {
                self.policy_step(maps, pod, endpoint, Direction::Ingress, packet, sender)
            }
            _ if identity_of(maps, &destination) == identity::HOST => {
                let step = self.host_step(maps, Direction::Ingress, packet, sender);
                let text = format!("no policy restricts ingress of node {}", self.local.node);
                step.unwrap_or_else(|| Step::passed(StepKind::Ingress, text))
            }
            _ => {
                let text = format!("the node has no pod with the address {address}");
                let advice =
                    "wait until the pod is ready; if it is, look at the log of the node's agent";
                Step::failed(
                    StepKind::Ingress,
                    Some(Reason::UNKNOWN_TARGET),
                    text,
                    advice,
                )
            }
        }
    }

    /// Returns the failed trace step for a packet whose source this node considers spoofed.
    fn unknown_sender(&self, packet: &FirstPacket, arrival: Arrival, reason: Reason) -> Step {
        let source = IpAddr::from(packet.source);
        let text = match arrival {
            Arrival::Tunnel {
                source: node,
                identity,
            } => {
                let node = IpAddr::from(node);
                if reason == Reason::INVALID_IDENTITY {
                    format!(
                        "the node's ipcache does not allow {source} to use the identity {identity}"
                    )
                } else {
                    format!("the node does not know that {source} belongs to the node at {node}")
                }
            }
            Arrival::SameNode | Arrival::Underlay => {
                format!("{source} is an address of the node itself")
            }
        };

        let advice = format!(
            "check that the clusters are connected and synced: clusterctl status {}",
            self.local.cluster
        );
        Step::failed(StepKind::Arrival, Some(reason), text, advice)
    }
}

/// Translates a packet for a host port into the packet that the pod receives. Other packets are
/// returned unchanged. Host policies do not apply to host ports.
fn to_host_port(
    maps: &impl LiveMaps,
    ports: crate::PortSettings,
    packet: FirstPacket,
) -> FirstPacket {
    let is_for_node = identity_of(maps, &packet.destination) == identity::HOST;
    let service = service_at(
        maps,
        ports,
        packet.destination,
        packet.port,
        packet.protocol,
    );
    match service.as_ref().map(|service| &service.backends[..]) {
        Some([pod]) if is_for_node && maps.endpoint(&pod.address).is_some() => FirstPacket {
            destination: pod.address,
            port: u16::from_be_bytes(pod.port),
            ..packet
        },
        _ => packet,
    }
}
