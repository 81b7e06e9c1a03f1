//! Evaluates the first packet of a new connection with the same functions as the BPF programs.

use std::collections::BTreeSet;

use landbridge_bpf_maps::{
    Address, BlockEntry, ConnectionKey, Direction, Endpoint, Exemption, FragmentKey, FragmentPorts,
    IpcacheEntry, NodeEntry, NodeNumber, PolicyKey, PolicySet, Proxy, Reason, RuleMatches,
    ServiceKey, identity,
};
use landbridge_bpf_verdict::packet::{IcmpKind, protocol, tcp};
use landbridge_bpf_verdict::{
    Connections, ConntrackStatus, Flow, Fragments, Ipcache, Rules, admit, host, ipcache_entry,
    sender,
};

use crate::{PortSettings, ServiceSpec};

/// The maps that determine the verdict on a connection: the kernel's maps, or a copy in tests.
pub trait LiveMaps: Rules + Ipcache {
    /// Returns the endpoint of the local pod that has the given address.
    fn endpoint(&self, address: &Address) -> Option<Endpoint>;
    fn service(&self, key: &ServiceKey) -> Option<ServiceSpec>;
}

/// The first packet of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstPacket {
    pub source: Address,
    pub destination: Address,
    /// IP protocol number.
    pub protocol: u8,
    /// Destination port; for ICMP, the type.
    pub port: u16,
}

/// How a packet reaches the node of its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The packet comes from a pod on the receiver's node, or from that node itself.
    SameNode,
    /// The packet arrives through a tunnel from another node.
    Tunnel {
        /// Address of the sender's node, where the tunnel begins.
        source: Address,
        /// Identity of the sender in the tunnel header.
        identity: u32,
    },
    /// The packet arrives over the network between the nodes, without a tunnel.
    Underlay,
}

/// How a packet leaves the sender's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// The packet is delivered to the sender's own node or one of its pods.
    SameNode,
    /// The packet is sent through the tunnel that ends at this address.
    Tunnel(Address),
    /// The packet is routed directly to another node, without a tunnel.
    Direct,
    /// The packet goes to an address outside the mesh, or to the IP of another node.
    Outside,
}

/// A view of the BPF maps for simulating a new connection: conntrack lookups find no entry, and
/// creating an entry always succeeds.
struct ForNewConnection<'a, M>(&'a M);

impl<M: LiveMaps> Rules for ForNewConnection<'_, M> {
    fn verdict(&self, key: &PolicyKey) -> RuleMatches {
        self.0.verdict(key)
    }
}

impl<M: LiveMaps> Ipcache for ForNewConnection<'_, M> {
    fn exact_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        self.0.exact_entry(address)
    }

    fn prefix_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        self.0.prefix_entry(address)
    }

    fn node(&self, number: NodeNumber) -> Option<NodeEntry> {
        self.0.node(number)
    }

    fn block_around_peer(&self, set: PolicySet, flow: &Flow, direction: Direction) -> BlockEntry {
        self.0.block_around_peer(set, flow, direction)
    }
}

impl<M> Connections for ForNewConnection<'_, M> {
    fn connection_flags(&self, _: &ConnectionKey, _: u64) -> Option<u32> {
        None
    }

    fn update_connection_as(
        &self,
        _: &ConnectionKey,
        _: u8,
        _: u32,
        _: u64,
    ) -> Option<ConntrackStatus> {
        None
    }

    fn needs_alias(&self, _: &ConnectionKey, _: u64) -> bool {
        false
    }

    fn create_connection(&self, _: &ConnectionKey, _: u32, _: u32, _: u64) -> bool {
        true
    }
}

impl<M> Fragments for ForNewConnection<'_, M> {
    fn fragment_ports(&self, _: &FragmentKey) -> Option<FragmentPorts> {
        None
    }

    fn insert_fragment_ports(&self, _: &FragmentKey, _: &FragmentPorts) {}
}

impl FirstPacket {
    /// Builds the parsed packet that the BPF programs would see at the start of the connection.
    fn flow(&self) -> Flow {
        let Self {
            source,
            destination,
            protocol,
            port,
        } = *self;
        let port = port.to_be_bytes();
        let [_, icmp_type] = port;
        let is_icmp = matches!(protocol, protocol::ICMP | protocol::ICMP6);

        Flow {
            source,
            destination,
            origin: source,
            destination_port: if is_icmp { [0; 2] } else { port },
            // Simulate TCP connections with a source port from the proxy's range. If a policy
            // requires mTLS, the proxy on the client's node opens the real connection.
            source_port: if protocol == protocol::TCP {
                Proxy::FIRST_PORT.to_be_bytes()
            } else {
                [0; 2]
            },
            policy_port: port,
            protocol,
            policy_protocol: protocol,
            version: if destination.is_ipv4() { 4 } else { 6 },
            tcp_flags: if protocol == protocol::TCP {
                tcp::SYN
            } else {
                0
            },
            icmp_kind: if is_icmp {
                IcmpKind::of(protocol, icmp_type)
            } else {
                IcmpKind::OTHER
            },
            ..Flow::default()
        }
    }

    /// Whether the packet bypasses the host firewall. `peer` is the identity of the remote end.
    pub(in crate::mesh) fn is_exempt(
        &self,
        exemptions: &BTreeSet<Exemption>,
        ports: PortSettings,
        direction: Direction,
        peer: u32,
    ) -> bool {
        let flow = self.flow();
        host::always_passes(&flow, direction, peer, ports.tunnel.into())
            || host::is_exempt(&flow, direction, peer, |key| exemptions.contains(key))
    }

    /// Checks the packet against a local pod's policies, and returns whether it passes only because
    /// of audit mode. `peer` is the identity of the remote end, and `shift` is the bit position of
    /// the cluster ID within an identity.
    ///
    /// # Errors
    /// The reason for which the BPF programs would drop the packet.
    pub(super) fn check(
        &self,
        maps: &impl LiveMaps,
        endpoint: &Endpoint,
        direction: Direction,
        peer: u32,
        shift: u32,
    ) -> Result<bool, Reason> {
        let status = admit(
            &ForNewConnection(maps),
            endpoint,
            direction,
            &mut self.flow(),
            peer,
            0,
            shift,
        )?;
        Ok(status.contains(ConntrackStatus::AUDITED))
    }

    /// Returns how the packet leaves the sender's node, according to the ipcache. `is_direct` says
    /// whether direct routing is used instead of tunnels.
    ///
    /// # Errors
    /// [`Reason::NO_SERVICE_BACKEND`] for an unused address in a service CIDR, and
    /// [`Reason::NO_TUNNEL_ENDPOINT`] if the underlay address of the receiver's node is unknown.
    pub(super) fn route(
        &self,
        maps: &impl LiveMaps,
        is_direct: bool,
        is_from_pod: bool,
    ) -> Result<Route, Reason> {
        if maps.endpoint(&self.destination).is_some() {
            return Ok(Route::SameNode);
        }

        let Some(mut entry) = ipcache_entry(maps, &self.destination) else {
            return Ok(Route::Outside);
        };

        // In tunnel mode, pods reach a node that has a host firewall through the tunnel.
        if let Some(host) = maps
            .node_address(&self.destination)
            .filter(|host| host.has_policy != 0 && is_from_pod && !is_direct)
        {
            entry.node = host.node;
        }

        match entry {
            // The ipcache maps service CIDRs to the `UNKNOWN` identity, so the packet is for a
            // service IP that is not in use.
            IpcacheEntry {
                identity: identity::UNKNOWN,
                ..
            } => Err(Reason::NO_SERVICE_BACKEND),
            IpcacheEntry {
                identity: identity::HOST,
                ..
            } => Ok(Route::SameNode),
            IpcacheEntry {
                node: NodeNumber::NONE,
                ..
            } => Ok(Route::Outside),
            IpcacheEntry { .. } if is_direct => Ok(Route::Direct),
            IpcacheEntry { node, .. } => {
                let node = maps.node(node).filter(|node| !node.underlay.is_none());
                node.map(|node| Route::Tunnel(node.underlay))
                    .ok_or(Reason::NO_TUNNEL_ENDPOINT)
            }
        }
    }

    /// Returns the identity of the sender, as the receiver's node sees it.
    ///
    /// # Errors
    /// The reason for which the BPF programs would drop the packet if its source is spoofed.
    pub(super) fn sender(
        &self,
        maps: &impl LiveMaps,
        arrival: Arrival,
        shift: u32,
    ) -> Result<u32, Reason> {
        match arrival {
            Arrival::SameNode => Ok(maps
                .endpoint(&self.source)
                .map_or(identity::HOST, |sender| sender.identity)),
            Arrival::Tunnel { source, identity } => {
                sender::check(maps, &self.source, &source, identity, shift)
            }
            Arrival::Underlay => Ok(match identity_of(maps, &self.source) {
                identity::HOST => return Err(Reason::INVALID_SOURCE),
                // The ipcache maps service CIDRs to the `UNKNOWN` identity. Treat a sender with
                // such an address as an external host.
                identity::UNKNOWN => identity::WORLD,
                known_identity => known_identity,
            }),
        }
    }
}

/// Returns the identity of an address, or the world identity if the address is unknown.
pub(super) fn identity_of(maps: &impl LiveMaps, address: &Address) -> u32 {
    match maps.endpoint(address) {
        Some(endpoint) => endpoint.identity,
        None => ipcache_entry(maps, address).map_or(identity::WORLD, |entry| entry.identity),
    }
}

/// Returns the service that a client in the mesh reaches at an address. This mirrors
/// `find_service` in the BPF programs.
pub(super) fn service_at(
    maps: &impl LiveMaps,
    ports: PortSettings,
    address: Address,
    port: u16,
    protocol: u8,
) -> Option<ServiceSpec> {
    let key = ServiceKey {
        address,
        port: port.to_be_bytes(),
        protocol,
        scope: ServiceKey::INTERNAL,
    };

    match maps.service(&key) {
        // Node ports are stored under the wildcard address. Do not match a client that connects to
        // the wildcard address itself, which refers to the client's own host.
        Some(_) if key.is_node_port() => None,
        Some(service) => Some(service),
        None if ports.node_ports.contains(port) => {
            // The destination port is in the node port range. It only leads to a service if the
            // destination IP belongs to this node, or the service map lists it as a node's IP.
            let service = maps.service(&key.as_node_port())?;
            let is_for_this_node = service.settings.is_for_this_node;
            let node_entry = maps.service(&ServiceKey::node_address(address));
            let is_node_address = node_entry.is_some_and(|node_entry| {
                !is_for_this_node || node_entry.settings.is_for_this_node
            });
            (is_node_address || identity_of(maps, &address) == identity::HOST).then_some(service)
        }
        None => None,
    }
}
