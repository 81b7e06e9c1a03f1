//! Resolves the target of an injected fault to entries in the maps of this node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use landbridge_bpf_maps::{Address, FaultTarget};
use landbridge_kvstore_schema::{ClusterName, LocalService, NamespacedName, ObjectName, Protocol};

use crate::LinkCut;
use crate::maps::protocol_numbers;
use crate::mesh::Mesh;
use crate::names::NodeRef;
use crate::nodes::numbers;
use crate::records::RemoteService;

/// The target of an injected fault: a whole cluster, or one of its nodes or services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterPart {
    pub cluster: ClusterName,
    pub part: Part,
}

/// The part of a cluster that a fault affects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    AllNodes,
    Node(ObjectName),
    /// The fault affects the backends that this service has in the targeted cluster.
    Service(NamespacedName),
    /// The forwarder's links with the cluster. Traffic may still take a transit cluster.
    DirectLinks,
    /// The links between this border node of the cluster and all other clusters.
    BorderLinks(ObjectName),
}

/// The error for a fault that names a cluster, node or service which this node does not know.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownPart {
    #[error("cluster {0} is not connected")]
    Cluster(ClusterName),
    #[error("there is no node {0}")]
    Node(NodeRef),
    #[error("service {service} has no backends in cluster {cluster}")]
    Service {
        service: NamespacedName,
        cluster: ClusterName,
    },
    #[error(
        "the traffic with cluster {0} passes through neither border nodes nor a transit cluster"
    )]
    DirectLinks(ClusterName),
    #[error("{0} is not a border node")]
    Border(NodeRef),
}

impl Mesh {
    /// Returns the BPF map keys for injecting a fault between this node and the cluster, node or
    /// service that `part` names. The set is empty if `part` is this node.
    ///
    /// # Errors
    /// [`UnknownPart`] if the mesh has no such cluster, node or service.
    pub fn fault_targets(&self, part: &ClusterPart) -> Result<BTreeSet<FaultTarget>, UnknownPart> {
        let ClusterPart { cluster, part } = part;
        let records = self.records_of(cluster);
        let unknown = || UnknownPart::Cluster(cluster.clone());
        let (records, id) = records
            .and_then(|records| Some((records, records.id()?)))
            .ok_or_else(unknown)?;

        match part {
            Part::AllNodes => Ok([FaultTarget::cluster(id.get().into())].into()),
            Part::Node(node) => {
                let name = NodeRef {
                    cluster: cluster.clone(),
                    node: node.clone(),
                };
                if self.local.is_this_node(&name) {
                    return Ok(BTreeSet::new());
                }

                let topology = self.current_topology();
                let target_node = topology.node(&name).ok_or(UnknownPart::Node(name))?;
                Ok([FaultTarget::node(numbers::entry(target_node).underlay)].into())
            }
            Part::Service(service) => {
                let ports = if *cluster == self.local.cluster {
                    self.records.services.get(service).map(local_backend_ports)
                } else {
                    records.service(service).map(remote_backend_ports)
                };
                let ports = ports.filter(|ports| !ports.is_empty());
                let unknown = || UnknownPart::Service {
                    service: service.clone(),
                    cluster: cluster.clone(),
                };
                let ports = ports.ok_or_else(unknown)?.into_iter();
                Ok(ports.flat_map(BackendSocket::fault_targets).collect())
            }
            Part::DirectLinks if self.encryption.is_forwarded(cluster) => Ok(BTreeSet::new()),
            Part::DirectLinks => Err(UnknownPart::DirectLinks(cluster.clone())),
            Part::BorderLinks(node) => {
                let name = NodeRef {
                    cluster: cluster.clone(),
                    node: node.clone(),
                };
                match self.current_topology().node(&name) {
                    Some(node) if node.is_border => Ok(BTreeSet::new()),
                    _ => Err(UnknownPart::Border(name)),
                }
            }
        }
    }

    /// Returns the links that the forwarder of this node loses for `duration` if `part` is cut off. A
    /// node that a drill makes unreachable must not forward the packets of other nodes either.
    pub fn link_cuts(&self, part: &ClusterPart, duration: Duration) -> Vec<LinkCut> {
        let cut = |cluster: &ClusterName, node: Option<&ObjectName>| LinkCut {
            cluster: cluster.clone(),
            node: node.cloned(),
            duration,
        };

        let ClusterPart { cluster, part } = part;
        match part {
            Part::AllNodes | Part::DirectLinks => vec![cut(cluster, None)],
            Part::Node(node) => vec![cut(cluster, Some(node))],
            Part::BorderLinks(node)
                if *cluster == self.local.cluster && *node == self.local.node =>
            {
                let peers = self.encryption.forwarded.keys();
                peers.map(|peer| cut(peer, None)).collect()
            }
            Part::BorderLinks(_) | Part::Service(_) => Vec::new(),
        }
    }
}

/// One port of a service backend.
#[derive(Clone, Copy)]
struct BackendSocket {
    address: IpAddr,
    protocol: Protocol,
    port: NonZeroU16,
}

impl BackendSocket {
    /// Returns the BPF map keys for injecting a fault at this backend port, one per IP protocol.
    fn fault_targets(self) -> impl Iterator<Item = FaultTarget> {
        let address = Address::from(self.address);
        let port = self.port.get().to_be_bytes();
        protocol_numbers(self.protocol)
            .iter()
            .map(move |protocol| FaultTarget::backend(address, port, *protocol))
    }
}

/// Returns all ports of a service's backends in this cluster.
fn local_backend_ports(service: &LocalService) -> Vec<BackendSocket> {
    let backends = service.all_backends();
    backends
        .flat_map(|(ip, backend)| {
            backend.ports.values().map(move |port| BackendSocket {
                address: *ip,
                protocol: port.protocol,
                port: port.port,
            })
        })
        .collect()
}

/// Returns all ports of a service's backends in another cluster.
fn remote_backend_ports(service: &RemoteService) -> Vec<BackendSocket> {
    let backends = service.backends();
    backends
        .flat_map(|(ip, backend)| {
            backend.ports.iter().map(move |(_, port)| BackendSocket {
                address: *ip,
                protocol: port.protocol,
                port: port.port,
            })
        })
        .collect()
}
