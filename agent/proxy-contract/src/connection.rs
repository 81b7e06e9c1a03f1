//! The connection details and policy verdicts that the proxy's events have in common.

use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::{Direction, Proxy};
use serde::{Deserialize, Serialize};

/// The client and server of a datagram or a connection that the datapath has passed to the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Intercepted {
    pub client: SocketAddr,
    /// The server address. For a connection to a service, this is the backend's address.
    pub server: SocketAddr,
    pub is_tcp: bool,
    /// Whether the server's ingress rules apply, rather than the client's egress rules.
    pub is_ingress: bool,
    /// The security identity of the local pod's peer: the client for ingress, the server for
    /// egress.
    pub peer: u32,
}

/// The policy verdict on a request that the proxy has inspected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Verdict {
    Allowed,
    Denied,
    /// No rule allows the request, but the pod is in audit mode.
    Audited,
}

impl Intercepted {
    /// Describes an intercepted connection, taking its direction and peer identity from the packet
    /// mark (`skb->mark`). Returns `None` if the datapath has not set the mark.
    pub fn new(client: SocketAddr, server: SocketAddr, is_tcp: bool, mark: u32) -> Option<Self> {
        let canonical = |end: SocketAddr| SocketAddr::new(end.ip().to_canonical(), end.port());
        let (direction, peer) = Proxy::read_mark(mark)?;
        Some(Self {
            client: canonical(client),
            server: canonical(server),
            is_tcp,
            is_ingress: direction == Direction::Ingress,
            peer,
        })
    }

    /// Whether a pod has called a service and was itself selected as the backend.
    pub fn is_hairpin(&self) -> bool {
        self.client.ip() == self.server.ip()
    }

    /// The address of the local pod: the server for ingress, the client for egress.
    pub const fn pod(&self) -> IpAddr {
        if self.is_ingress {
            self.server.ip()
        } else {
            self.client.ip()
        }
    }
}
