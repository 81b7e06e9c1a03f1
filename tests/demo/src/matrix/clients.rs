//! The kinds of client: the rows of the matrix.
//!
//! Manifests, probes and expectations are all derived from [`CLIENTS`], so a new kind of client is one more line there.

use std::fmt;

use serde::{Deserialize, Serialize};

use self::Announcement::{BgpExternalIp, BgpPool, BgpShared, L2ExternalIp, L2Pool};
use self::Balancing::{ConnectionLimit, Maglev};
use self::Frontend::{
    Announced, Balanced, ClusterIp, Dsr, Gateway, HostNetwork, Import, NodePort, Sites,
};
use self::Policy::{EgressRule, IngressRule, Mtls, Port};
use self::Protocol::{Dns, Grpc, GrpcStream, Http, Https, Tcp, Tls, Udp, WebSocket};
use crate::global_dns::Resolver;

/// Every kind of client. Each one calls a global service of its own, so that `status` can be compared with it.
#[rustfmt::skip]
pub const CLIENTS: &[Client] = &[
    client("tcp",             ClusterIp,   Tcp,        Port,        "TCP from a pod"),
    client("udp",             ClusterIp,   Udp,        Port,        "UDP from a pod"),
    client("dns",             ClusterIp,   Dns,        EgressRule,  "DNS from a pod with a DNS policy"),
    client("host",            HostNetwork, Tcp,        Port,        "TCP from the host network"),
    client("node-port",       NodePort,    Tcp,        Port,        "TCP from an external client to a node port"),
    client("dsr",             Dsr,         Tcp,        Port,        "TCP from an external client, with direct server return"),
    client("import",          Import,      Tcp,        Port,        "TCP from a pod to a ServiceImport"),
    client("ingress-rule",    ClusterIp,   Http,       IngressRule, "HTTP/1.1 through an ingress L7 policy"),
    client("egress-rule",     ClusterIp,   Http,       EgressRule,  "HTTP/1.1 through an egress L7 policy"),
    client("websocket",       ClusterIp,   WebSocket,  IngressRule, "a WebSocket through an ingress L7 policy"),
    client("grpc-stream",     ClusterIp,   GrpcStream, IngressRule, "a gRPC stream through an ingress L7 policy"),
    client("mtls",            ClusterIp,   Tcp,        Mtls,        "TCP with mTLS"),
    client("l7-http",         Balanced,    Http,       Port,        "HTTP/1.1 with L7 load balancing"),
    client("l7-grpc",         Balanced,    Grpc,       Port,        "gRPC calls with L7 load balancing"),
    client("l7-rule",         Balanced,    Http,       IngressRule, "HTTP/1.1 with L7 load balancing and an ingress L7 policy"),
    client("l7-mtls",         Balanced,    Http,       Mtls,        "HTTP/1.1 with L7 load balancing and mTLS"),
    client("gateway-http",    Gateway,     Http,       Port,        "an external client of an HTTPRoute"),
    client("gateway-https",   Gateway,     Https,      Port,        "an external client of an HTTPRoute, with TLS termination"),
    client("gateway-grpc",    Gateway,     Grpc,       Port,        "an external client of a GRPCRoute"),
    client("gateway-tls",     Gateway,     Tls,        Port,        "an external client of a TLSRoute, with passthrough"),
    client("gateway-tcp",     Gateway,     Tcp,        Port,        "an external client of a TCPRoute"),
    client("gateway-udp",     Gateway,     Udp,        Port,        "an external client of a UDPRoute"),
    client("maglev",          NodePort,    Tcp,        Port,        "`node-port`, with Maglev and cluster weights").with(Maglev),
    client("limited",         ClusterIp,   Tcp,        Port,        "`tcp`, with `max-connections`").with(ConnectionLimit),
    announced("bgp",             BgpPool,       "`dsr` with Maglev, through a BGP router to an address from a pool object"),
    announced("bgp-shared",      BgpShared,     "TCP through a BGP router, to a service that shares the address of `bgp`"),
    announced("bgp-external-ip", BgpExternalIp, "TCP through a BGP router to an external IP"),
    announced("l2",              L2Pool,        "TCP from an external client to an address from a pool object, with ARP and NDP"),
    announced("l2-external-ip",  L2ExternalIp,  "TCP from an external client to an external IP, with ARP and NDP"),
    sites("anycast",         Steering::Anycast,                Tcp,  "TCP through a BGP router to an address that all clusters announce"),
    sites("anycast-gateway", Steering::Anycast,                Http, "HTTP/1.1 to a global Gateway whose address all clusters announce"),
    sites("unbound",         Steering::Dns(Resolver::Unbound), Tcp,  "TCP to a name that Unbound resolves to the BGP address of any cluster"),
    sites("bind",            Steering::Dns(Resolver::Bind),    Http, "HTTP/1.1 to a name that BIND resolves to the Gateway of any cluster, with ARP and NDP"),
    admin("admin-tcp",        ClusterIp,   Tcp,        Port,        "`tcp`, allowed only for `role: admin`"),
    admin("admin-ingress",    ClusterIp,   Http,       IngressRule, "`ingress-rule`, to a path for `role: admin`"),
    admin("admin-egress",     ClusterIp,   Http,       EgressRule,  "`egress-rule`, to a path for `role: admin`"),
    admin("admin-websocket",  ClusterIp,   WebSocket,  IngressRule, "`websocket`, to a path for `role: admin`"),
    admin("admin-grpc",       ClusterIp,   GrpcStream, IngressRule, "`grpc-stream`, to a method for `role: admin`"),
    admin("admin-mtls",       ClusterIp,   Tcp,        Mtls,        "`mtls`, allowed only for `role: admin`"),
];

/// The port of the first kind of client. The others follow in the order of [`CLIENTS`].
const FIRST_PORT: u16 = 7000;

/// A kind of client, with the path that its traffic takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Client {
    pub name: &'static str,
    pub(super) description: &'static str,
    pub(super) frontend: Frontend,
    pub(super) protocol: Protocol,
    pub(super) policy: Policy,
    pub(super) balancing: Balancing,
    /// Whether policies allow its requests only while the client pod has the label `role: admin`.
    pub(super) needs_admin_role: bool,
}

/// How a client reaches its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frontend {
    ClusterIp,
    /// The cluster IP, from the network namespace of the node.
    HostNetwork,
    NodePort,
    /// An external IP with direct server return.
    Dsr,
    /// The IP of a `ServiceImport`.
    Import,
    /// The cluster IP of a service with L7 load balancing.
    Balanced,
    Gateway,
    /// An external address that the nodes announce because of Cilium's objects.
    Announced(Announcement),
    /// An external address in every cluster. With HTTP it belongs to a Gateway, and otherwise to the service.
    Sites(Steering),
}

/// What decides at which cluster an external client enters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Steering {
    /// All clusters announce the same address, with direct server return and Maglev.
    Anycast,
    /// Each cluster announces its own address, and answers for the DNS zone. Gateways use no BGP.
    Dns(Resolver),
}

/// Where an announced address comes from, and how the nodes announce it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Announcement {
    /// The service uses direct server return and Maglev, and has the address in all clusters.
    BgpPool,
    BgpShared,
    BgpExternalIp,
    L2Pool,
    L2ExternalIp,
}

/// What a client speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Protocol {
    /// One line of text for each request and response.
    Tcp,
    /// The same lines inside of TLS, which the backend terminates.
    Tls,
    /// The same lines after an HTTP upgrade.
    WebSocket,
    Udp,
    Dns,
    Http,
    /// HTTP inside of TLS, which a Gateway terminates.
    Https,
    /// One unary call for each request.
    Grpc,
    /// One bidirectional stream for each connection.
    GrpcStream,
}

/// The network policy that allows a client's traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// The port is allowed as a whole.
    Port,
    /// The proxy on the backend's node checks each request.
    IngressRule,
    /// The proxy on the client's node checks each request.
    EgressRule,
    /// The proxies on both nodes authenticate each other.
    Mtls,
}

/// The load balancing settings of a client's service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Balancing {
    Default,
    /// Consistent hashing, with a different weight for each cluster.
    Maglev,
    ConnectionLimit,
}

/// Where a client runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The client pod on node a1.
    Pod,
    /// The host network of node a1.
    Node,
    /// A host outside of all clusters, whose traffic enters at node a1, or with [`Frontend::Sites`] at any cluster.
    External,
}

/// One kind of client with one IP family and one way to use connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell {
    pub client: Client,
    pub family: Family,
    pub lifetime: Lifetime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Ipv4,
    Ipv6,
}

/// How long a client uses a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// Each request has a new connection.
    New,
    /// The connections are opened before the fault. Their requests can go to any backend, or their state is disposable
    /// (UDP), so the client replaces a connection after a failure, as a connection pool does.
    Pooled,
    /// The connections are opened before the fault, one to each backend. They cannot move, and end at their first failure.
    Pinned,
}

/// The backend pod of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Backend {
    A,
    B,
    C,
}

const fn client(
    name: &'static str,
    frontend: Frontend,
    protocol: Protocol,
    policy: Policy,
    description: &'static str,
) -> Client {
    Client {
        name,
        description,
        frontend,
        protocol,
        policy,
        balancing: Balancing::Default,
        needs_admin_role: false,
    }
}

const fn announced(
    name: &'static str,
    announcement: Announcement,
    description: &'static str,
) -> Client {
    client(name, Announced(announcement), Tcp, Port, description)
}

const fn sites(
    name: &'static str,
    steering: Steering,
    protocol: Protocol,
    description: &'static str,
) -> Client {
    client(name, Sites(steering), protocol, Port, description)
}

const fn admin(
    name: &'static str,
    frontend: Frontend,
    protocol: Protocol,
    policy: Policy,
    description: &'static str,
) -> Client {
    Client {
        needs_admin_role: true,
        ..client(name, frontend, protocol, policy, description)
    }
}

impl Client {
    const fn with(self, balancing: Balancing) -> Self {
        Self { balancing, ..self }
    }

    /// Finds a kind of client by its name.
    ///
    /// # Errors
    /// A message with all known names, if there is no such kind.
    pub fn named(name: &str) -> Result<Self, String> {
        let found = CLIENTS.iter().find(|client| client.name == name);
        found.copied().ok_or_else(|| {
            let names: Vec<_> = CLIENTS.iter().map(|client| client.name).collect();
            format!("the kinds of client are {}", names.join(", "))
        })
    }

    /// Whether a connection that a backend refuses or does not answer is retried at another backend.
    pub fn has_connection_retries(self) -> bool {
        !self.protocol.is_udp() && self.frontend != HostNetwork && !self.has_dsr()
    }

    /// Whether its address comes from Cilium's objects. The matrix then needs FRR.
    pub fn is_announced(self) -> bool {
        matches!(self.frontend, Announced(_) | Sites(_))
    }

    pub(super) fn is_behind_bgp_router(self) -> bool {
        match self.frontend {
            Announced(announcement) => announcement.is_bgp(),
            Sites(steering) => steering == Steering::Anycast || !self.has_gateway(),
            _ => false,
        }
    }

    /// Whether it can enter at any cluster.
    pub(super) fn uses_all_sites(self) -> bool {
        matches!(self.frontend, Sites(_))
    }

    /// The number of clusters at which it can enter. Each of them gets the rate of the other clients.
    pub(super) fn site_count(self) -> u32 {
        if self.uses_all_sites() { 3 } else { 1 }
    }

    /// Whether a Gateway terminates its connections.
    pub(super) fn has_gateway(self) -> bool {
        self.frontend == Gateway || (self.uses_all_sites() && self.protocol == Http)
    }

    /// Returns the same kind of client with only one site, which is cluster a.
    pub(super) fn at_one_site(self) -> Self {
        let frontend = match self.frontend {
            Sites(_) if self.has_gateway() => Gateway,
            Sites(Steering::Anycast) => Announced(BgpPool),
            Sites(Steering::Dns(_)) => Announced(BgpShared),
            other => other,
        };
        Self { frontend, ..self }
    }

    /// Whether its backends reply with direct server return.
    pub(super) fn has_dsr(self) -> bool {
        matches!(
            self.frontend,
            Dsr | Announced(BgpPool) | Sites(Steering::Anycast)
        )
    }

    /// The port of its service, of its backends, and of its Gateway listener.
    pub(super) fn port(self) -> u16 {
        let earlier = CLIENTS.iter().take_while(|client| client.name != self.name);
        earlier.fold(FIRST_PORT, |port, _| port + 1)
    }

    /// The path of its HTTP and gRPC requests.
    pub(super) fn path(self) -> &'static str {
        if self.needs_admin_role {
            "/admin/Call"
        } else {
            "/public/Call"
        }
    }

    pub(super) fn origin(self) -> Origin {
        match self.frontend {
            ClusterIp | Import | Balanced => Origin::Pod,
            HostNetwork => Origin::Node,
            NodePort | Dsr | Gateway | Announced(_) | Sites(_) => Origin::External,
        }
    }

    /// Whether its traffic passes through the proxy of node a1.
    pub(super) fn uses_client_proxy(self) -> bool {
        matches!(self.frontend, Balanced | Gateway) || matches!(self.policy, EgressRule | Mtls)
    }

    /// Whether its traffic passes through the proxy of the backend's node.
    pub(super) fn uses_server_proxy(self) -> bool {
        matches!(self.policy, IngressRule | Mtls)
    }

    /// Whether each request on a connection gets a backend of its own.
    pub(super) fn is_balanced_per_request(self) -> bool {
        (self.frontend == Balanced || self.has_gateway())
            && matches!(self.protocol, Http | Https | Grpc)
    }

    /// The lifetimes of its new and of its long-lived connections.
    pub(super) fn lifetimes(self) -> [Lifetime; 2] {
        // DNS can help a long-lived connection only if its client replaces it.
        let resolves_names = matches!(self.frontend, Sites(Steering::Dns(_)));

        if self.is_balanced_per_request() || self.protocol.is_udp() || resolves_names {
            [Lifetime::New, Lifetime::Pooled]
        } else {
            [Lifetime::New, Lifetime::Pinned]
        }
    }

    /// Its four cells: new and long-lived connections, each with IPv4 and IPv6.
    pub(super) fn cells(self) -> impl Iterator<Item = Cell> {
        self.lifetimes().into_iter().flat_map(move |lifetime| {
            [Family::Ipv4, Family::Ipv6].map(|family| Cell {
                client: self,
                family,
                lifetime,
            })
        })
    }
}

impl Announcement {
    pub(super) fn is_bgp(self) -> bool {
        matches!(self, BgpPool | BgpShared | BgpExternalIp)
    }
}

impl Protocol {
    pub(super) fn is_udp(self) -> bool {
        matches!(self, Udp | Dns)
    }
}

impl Backend {
    pub(super) const ALL: [Self; 3] = [Self::A, Self::B, Self::C];

    /// The name of its cluster, which is also its response to each request.
    pub(super) fn cluster(self) -> &'static str {
        match self {
            Self::A => "a",
            Self::B => "b",
            Self::C => "c",
        }
    }

    pub(super) fn of_cluster(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|backend| backend.cluster() == name)
    }

    /// The backend of cluster a is not on the clients' node, so that a fault of that node leaves all backends alone.
    pub(super) fn node(self) -> &'static str {
        match self {
            Self::A => "a2",
            Self::B => "b1",
            Self::C => "c1",
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.cluster())
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lifetime = match self.lifetime {
            Lifetime::New => "new",
            Lifetime::Pooled | Lifetime::Pinned => "long-lived",
        };
        let family = match self.family {
            Family::Ipv4 => "IPv4",
            Family::Ipv6 => "IPv6",
        };
        write!(f, "{}, {lifetime}, {family}", self.client.name)
    }
}
