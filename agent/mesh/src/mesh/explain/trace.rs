//! Follows a new connection through this node, without sending a packet.
//!
//! ```text
//! sender's node     Mesh::depart   name ─► address ─► service ─► backend 1 ─► egress policy ─► route ──┐
//!                                                            └─► backend 2 ─► …                        │
//! receiver's node   Mesh::arrive   pod ◄─ ingress policy ◄─ is the sender genuine? ◄───────────────────┘
//! ```
//!
//! Verdicts come from the live maps and the functions of the BPF programs (see `first_packet`). The
//! records of the mesh are only used to explain the verdicts to users.

mod arrival;
mod departure;
mod destination;
pub(super) mod first_packet;
mod inquiries;
mod missing_backends;
mod next_hops;
mod policies;
mod requests;

use std::fmt;
use std::net::IpAddr;

use landbridge_bpf_maps::{Address, Reason};
use landbridge_kvstore_schema::{ClusterName, NamespacedName};

use crate::{AddressName, NearestRule, NodeRef, PolicyName, Request};

pub use first_packet::{Arrival, FirstPacket, LiveMaps};
pub use inquiries::PolicyFinding;
pub use next_hops::NextHop;
pub use policies::{MissingPeer, MissingRule};

/// A hypothetical connection to trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    pub sender: Sender,
    pub destination: Destination,
    /// IP protocol number.
    pub protocol: u8,
    /// The destination port, or the message type for ICMP. 0 selects the only port of a service.
    pub port: u16,
    /// The L7 request that the connection would carry.
    pub request: Option<Request>,
    /// Whether the sender falls back to the service's standby backends, because outlier detection
    /// has ejected all regular backends.
    pub uses_standby: bool,
}

/// The local pod or node that opens a traced connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sender {
    Pod(NamespacedName),
    /// The connection is opened by the node itself rather than by a pod.
    Node,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    Address(IpAddr),
    /// A destination given as a DNS name (in lower case, without the final dot), and an address
    /// that the name resolves to.
    Host(String, IpAddr),
    Pod {
        cluster: ClusterName,
        pod: NamespacedName,
    },
    Node(NodeRef),
    /// The traced connection goes to a service of the local cluster.
    Service {
        service: NamespacedName,
        /// Restricts the trace to the backends in one cluster. `None` traces all backends.
        cluster: Option<ClusterName>,
    },
}

/// The part of a connection trace that takes place on the sender's node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Departure {
    /// The initial steps of the trace, up to the point where the destination address is known.
    pub steps: Vec<Step>,
    /// The traced paths: one per backend of a service, or a single path for other destinations.
    /// Empty if the trace has already failed in its initial steps.
    pub ways: Vec<Way>,
    /// The number of service backends that were not traced, because a trace covers only a sample.
    pub omitted: usize,
    /// The backends to which L7 routes forward the traced connection. For a connection to a
    /// Gateway, they continue the trace after the Gateway. If the routes apply at the sender, they
    /// replace the paths to the original destination.
    pub next_hops: Vec<NextHop>,
}

/// The traced path of a connection to one receiver, such as one backend of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Way {
    pub packet: FirstPacket,
    /// The destination with which the packet leaves this node, if its destination is an alias.
    pub real_destination: Option<IpAddr>,
    pub receiver: Option<AddressName>,
    /// The node that hosts the receiver of the traced connection, if it is in the mesh.
    pub node: Option<NodeRef>,
    pub steps: Vec<Step>,
    /// How the packet reaches the receiver's node. `None` if the receiver is not a pod in the mesh.
    pub arrival: Option<Arrival>,
}

/// One check in a connection trace, such as a policy or route lookup, with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub kind: StepKind,
    /// A short description for the user of what happens to the connection at this trace step.
    pub text: String,
    /// The reason why the connection fails at this step, or `None` if it passes.
    pub obstacle: Option<Obstacle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StepKind {
    /// The step that resolves the sender to its address.
    Source,
    /// The step that resolves the destination to its address.
    Destination,
    /// The trace step that selects a backend of the destination service.
    Service,
    /// The trace step in which an L7 route selects the destination service.
    Routing,
    /// The trace step that checks the sender's DNS policies.
    Dns,
    /// The trace step that checks the sender's egress policies.
    Egress,
    /// The trace step that checks the network path between the sender's and the receiver's node.
    Route,
    /// The prefilter, which drops packets by source address at the uplinks.
    Prefilter,
    /// The step in which the receiver's node checks that the source is not spoofed.
    Arrival,
    /// The trace step that checks the receiver's ingress policies.
    Ingress,
    /// The trace step that checks the L7 policies of the sender or the receiver.
    Proxy,
    /// The step that checks the mTLS certificates of the sender and the receiver.
    Mtls,
}

/// The reason why a traced connection fails, with advice on how to fix it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Obstacle {
    /// The drop reason of the BPF programs, if they drop the packet.
    pub reason: Option<Reason>,
    /// The policies that deny the connection.
    pub policies: Vec<PolicyName>,
    pub nearest: Option<NearestRule>,
    /// Advice on how to make the connection succeed.
    pub advice: String,
    /// The policy rule that would have to be added to allow the connection.
    pub missing_rule: Option<MissingRule>,
}

impl StepKind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Destination => "destination",
            Self::Service => "service",
            Self::Routing => "routing",
            Self::Dns => "dns",
            Self::Egress => "egress",
            Self::Route => "route",
            Self::Prefilter => "prefilter",
            Self::Arrival => "arrival",
            Self::Ingress => "ingress",
            Self::Proxy => "proxy",
            Self::Mtls => "mtls",
        }
    }
}

impl Step {
    const fn passed(kind: StepKind, text: String) -> Self {
        Self {
            kind,
            text,
            obstacle: None,
        }
    }

    fn failed(
        kind: StepKind,
        reason: Option<Reason>,
        text: String,
        advice: impl Into<String>,
    ) -> Self {
        let obstacle = Obstacle {
            reason,
            advice: advice.into(),
            ..Obstacle::default()
        };
        Self {
            kind,
            text,
            obstacle: Some(obstacle),
        }
    }
}

/// Displays an address by the name of its owner, or as an IP address if the owner is unknown.
struct Named<'a>(Option<&'a AddressName>, Address);

impl fmt::Display for Named<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(AddressName::Pod {
                cluster,
                pod: Some(pod),
            }) => write!(f, "{cluster}/{pod}"),
            Some(AddressName::Pod { cluster, pod: None }) => {
                write!(f, "{} of cluster {cluster}", IpAddr::from(self.1))
            }
            Some(AddressName::Node(node)) => write!(f, "node {node}"),
            Some(AddressName::Service(service)) => write!(f, "service {service}"),
            Some(AddressName::Host(name)) => f.write_str(name),
            Some(AddressName::Range(_)) | None => write!(f, "{}", IpAddr::from(self.1)),
        }
    }
}
