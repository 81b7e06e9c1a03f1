//! Evaluates this node's policies for an [inquiry](crate::services::outliers::inquiries), which
//! asks whether a policy explains why a backend does not answer a client.

use std::net::IpAddr;

use landbridge_bpf_maps::{Address, Direction, identity};
use landbridge_bpf_verdict::packet::protocol::{TCP, UDP};

use super::first_packet::identity_of;
use super::{FirstPacket, LiveMaps};
use crate::nodes::topology::Topology;
use crate::{Inquiry, InquiryClient, Mesh, NodeRef};

/// The result of checking whether this node's policies block a client's traffic to a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyFinding {
    Denied,
    Allowed,
    /// The backend runs on the given remote node, so only that node can check its policies.
    Elsewhere {
        node: NodeRef,
        /// The backend's address as that node knows it, which differs if we know it by an alias.
        real_backend: IpAddr,
    },
    /// This node cannot say whether a policy blocks the client, because the backend is outside the
    /// mesh or the requesting node is not allowed to ask about this client.
    Unknown,
}

impl Mesh {
    /// Checks for each inquiry, which names a client and an unresponsive backend, whether a policy
    /// on this node drops the client's packets.
    ///
    /// Each inquiry is paired with the client's node, or with `None` if that is this node.
    /// `is_direct` says whether this node uses direct routing.
    pub fn check_inquiries(
        &self,
        maps: &impl LiveMaps,
        is_direct: bool,
        inquiries: &[(Inquiry, Option<NodeRef>)],
    ) -> Vec<PolicyFinding> {
        let topology = self.current_topology();
        inquiries
            .iter()
            .map(|(inquiry, asker)| {
                self.check_inquiry(maps, topology, is_direct, inquiry, asker.as_ref())
            })
            .collect()
    }

    /// Returns the source address with which a client's packets reach a backend. `asker` is the
    /// client's node, or `None` for this node. Returns `None` if the address is unknown, or if
    /// `asker` may not ask about this client.
    fn source_seen_by_backend(
        &self,
        topology: &Topology,
        inquiry: &Inquiry,
        asker: Option<&NodeRef>,
    ) -> Option<IpAddr> {
        let backend = Address::from(inquiry.backend.ip());
        let router_of = |node: &NodeRef| {
            let mut routers = topology.node(node)?.routers();
            routers.find(|router| router.is_ipv4() == backend.is_ipv4())
        };

        match (inquiry.client, asker) {
            (InquiryClient::Direct(client), Some(asker)) => {
                let client = topology.translation(&asker.cluster).to_local(client);

                // Refuse to answer if the client is not in the requesting node's cluster. A cluster
                // may learn only as much about this node's policies as its own pods could find out
                // by connecting.
                let node = topology.node_with(client);
                let is_foreign = node.is_some_and(|node| node.name.cluster != asker.cluster);
                (!is_foreign).then_some(client)
            }
            (InquiryClient::Node | InquiryClient::Forwarded(_), Some(asker)) => router_of(asker),
            (InquiryClient::Direct(client) | InquiryClient::Forwarded(client), None) => {
                Some(client)
            }
            (InquiryClient::Node, None) => router_of(&NodeRef {
                cluster: self.local.cluster.clone(),
                node: self.local.node.clone(),
            }),
        }
    }

    /// Checks whether a policy on this node drops the packets from the client to the backend named
    /// in `inquiry`. `asker` is the client's node, or `None` if that is this node.
    fn check_inquiry(
        &self,
        maps: &impl LiveMaps,
        topology: &Topology,
        is_direct: bool,
        inquiry: &Inquiry,
        asker: Option<&NodeRef>,
    ) -> PolicyFinding {
        let backend = Address::from(inquiry.backend.ip());
        let source = self.source_seen_by_backend(topology, inquiry, asker);
        let Some(source) = source.map(Address::from) else {
            return PolicyFinding::Unknown;
        };

        // If another node forwards an external client's traffic through the tunnel, policies see
        // the client as `world`, the security identity of hosts outside the mesh.
        let is_forwarded = matches!(inquiry.client, InquiryClient::Forwarded(_)) && asker.is_some();
        let client_identity = if is_forwarded && !is_direct {
            identity::WORLD
        } else {
            identity_of(maps, &source)
        };
        let packet = FirstPacket {
            source,
            destination: backend,
            protocol: if inquiry.is_udp { UDP } else { TCP },
            port: inquiry.backend.port(),
        };
        let host_denies = |direction, peer| {
            let step = self.host_step(maps, direction, &packet, peer);
            step.is_some_and(|step| step.obstacle.is_some())
        };

        // Check the host firewall's egress rules if this node is the client, and then the ingress
        // rules of the backend if it is a local pod or the node itself.
        let backend_identity = identity_of(maps, &backend);
        let is_from_this_node = inquiry.client == InquiryClient::Node && asker.is_none();
        let is_denied = if is_from_this_node && host_denies(Direction::Egress, backend_identity) {
            true
        } else if let Some(pod) = maps.endpoint(&backend) {
            let shift = self.identity_bits();
            let checked = packet.check(maps, &pod, Direction::Ingress, client_identity, shift);
            checked.is_err()
        } else if backend_identity == identity::HOST {
            !is_from_this_node && host_denies(Direction::Ingress, client_identity)
        } else {
            return match topology.node_with(inquiry.backend.ip()) {
                Some(node) if !self.local.is_this_node(&node.name) => {
                    let translation = topology.translation(&node.name.cluster);
                    PolicyFinding::Elsewhere {
                        node: node.name.clone(),
                        real_backend: translation.to_real(inquiry.backend.ip()),
                    }
                }
                _ => PolicyFinding::Unknown,
            };
        };

        if is_denied {
            PolicyFinding::Denied
        } else {
            PolicyFinding::Allowed
        }
    }
}
