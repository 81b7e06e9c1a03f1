//! The ports and addresses that services may not use: ports that nodes need, and pod addresses.
//!
//! A service that uses a node IP, for example as an external IP, must not take over these ports. A
//! node that can no longer reach the store would never learn that the service was deleted.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::{BORDER_PORT, KEY_CHECK_PORT, ServiceKey, WIREGUARD_PORT};
use landbridge_kvstore_schema::{LocalService, NodePortRange, TunnelProtocol};

use crate::nodes::topology::Topology;

/// The tunnel port, tunnel protocol and `NodePort` range that are configured on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortSettings {
    /// The UDP port for tunnel traffic. No service may have a backend on this port, because an
    /// external client could use that service to send tunnel packets with any identity.
    pub tunnel: u16,
    pub tunnel_protocol: TunnelProtocol,
    pub node_ports: NodePortRange,
}

impl Default for PortSettings {
    fn default() -> Self {
        let tunnel_protocol = TunnelProtocol::default();
        Self {
            tunnel: tunnel_protocol.default_port(),
            tunnel_protocol,
            node_ports: NodePortRange::default(),
        }
    }
}

/// The reserved TCP ports. They belong to the store (2379 and 2380, or 2479 and 2480 alongside
/// kubeadm's etcd), the Landbridge admin API and health checks, the Kubernetes API server, the
/// kubelet, and the health checks of etcd and the control plane.
const TCP_PORTS: [u16; 16] = [
    2379, 2380, 2381, 2390, 2391, 2392, 2479, 2480, 6443, 9879, 9880, 10_248, 10_250, 10_256,
    10_257, 10_259,
];

const SSH_PORT: u16 = 22;
const BGP_PORT: u16 = 179;

const TCP: u8 = 6;
const UDP: u8 = 17;

/// Decides which addresses and ports are reserved for nodes and pods, and so unavailable to
/// services.
#[derive(Clone, Copy)]
pub(crate) struct ReservedPorts<'a> {
    pub(crate) ports: PortSettings,
    pub(crate) topology: &'a Topology,
    /// The addresses of this node, which may be missing from its node record.
    pub(crate) own: &'a BTreeSet<IpAddr>,
    /// The IP addresses and ports at which this agent connects to the store.
    pub(crate) store: &'a BTreeSet<SocketAddr>,
    /// Whether the cluster has BGP sessions. Any external address may then be that of a router.
    pub(crate) has_bgp: bool,
}

impl ReservedPorts<'_> {
    /// Whether a frontend at an external address or `NodePort` must be rejected, because its
    /// address and port are reserved for a node or a pod.
    pub(crate) fn keeps(self, service: &LocalService, frontend: &ServiceKey) -> bool {
        let address = IpAddr::from(frontend.address);
        if self.has(frontend) || self.is_pod(address) {
            return true;
        }

        let port = u16::from_be_bytes(frontend.port);
        if self.has_bgp && (frontend.protocol, port) == (TCP, BGP_PORT) {
            return true;
        }

        // A service that lists a node IP in `externalIPs` may not take over the node's SSH port or
        // `NodePort` range. It may if a load balancer assigned the node IP, because an
        // administrator has chosen to allow that.
        let is_declared = !service.external.assigned.contains(&address) && !frontend.is_node_port();
        let is_ssh = frontend.protocol == TCP && port == SSH_PORT;
        let is_protected_port = is_ssh || self.ports.node_ports.contains(port);
        is_declared && is_protected_port && self.is_node(address)
    }

    /// Whether an address is in the pod CIDR of a node of the mesh.
    pub(crate) fn is_pod(self, address: IpAddr) -> bool {
        self.topology
            .node_with(address)
            .is_some_and(|node| !node.has(address))
    }

    /// Whether this address and port are reserved, so that no service may use them.
    pub(crate) fn has(self, frontend: &ServiceKey) -> bool {
        let address = IpAddr::from(frontend.address);
        let port = u16::from_be_bytes(frontend.port);
        let is_needed = match frontend.protocol {
            TCP => TCP_PORTS.contains(&port),
            UDP => [
                self.ports.tunnel,
                WIREGUARD_PORT,
                KEY_CHECK_PORT,
                BORDER_PORT,
                landbridge_bgp::bfd::PORT,
            ]
            .contains(&port),
            _ => false,
        };
        is_needed && self.is_node(address)
            || frontend.protocol == TCP && self.store.contains(&SocketAddr::new(address, port))
    }

    /// Whether traffic to this address and port could reach a node's overlay tunnel. Any address
    /// that is not a pod's is assumed to be a node's, because nodes can have addresses that they do
    /// not publish.
    pub(crate) fn is_tunnel(self, address: IpAddr, protocol: u8, port: u16) -> bool {
        (protocol, port) == (UDP, self.ports.tunnel) && !self.is_pod(address)
    }

    pub(crate) fn is_node(self, address: IpAddr) -> bool {
        let is_known = || {
            self.topology
                .node_with(address)
                .is_some_and(|node| node.has(address))
        };
        address.is_loopback() || self.own.contains(&address) || is_known()
    }
}
