//! Traces a connection on the sender's node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_bpf_maps::{Address, Direction, Endpoint, Reason, identity};
use landbridge_kvstore_schema::{NamespacedName, is_tunnel_address};

use super::destination::Targets;
use super::first_packet::{Route, identity_of};
use super::{
    Arrival, Departure, Destination, FirstPacket, LiveMaps, Named, Question, Sender, Step,
    StepKind, Way,
};
use crate::policy::port_text;
use crate::{AddressName, Mesh, NodeRef};

/// The maximum number of backends to trace. They are spread over as many nodes as possible.
const MAX_WAYS: usize = 16;
/// The maximum number of a service's backends that are considered when choosing which backends to
/// trace.
const SAMPLE_LEN: usize = 512;
const ICMP: u8 = 1;
const ICMP6: u8 = 58;
const ECHO_REQUEST: u16 = 8;
const ECHO_REQUEST6: u16 = 128;

impl Mesh {
    /// Traces a connection from a sender on this node until it leaves the node. `is_direct` says
    /// whether the node uses direct routing instead of tunnels.
    pub fn depart(&self, maps: &impl LiveMaps, is_direct: bool, question: &Question) -> Departure {
        if let Sender::Pod(pod) = &question.sender
            && !self
                .observed
                .endpoints
                .values()
                .any(|endpoint| endpoint.pod == *pod)
        {
            let text = format!("pod {pod} has no network interface on this node");
            let advice = "check that the pod runs; if it does, look at the log of the node's agent";
            return Departure {
                steps: vec![Step::failed(StepKind::Source, None, text, advice)],
                ..Departure::default()
            };
        }

        let (steps, targets) = self.resolve_destination(maps, question);
        let target_count = targets.len();
        let targets = self.spread_over_nodes(targets);
        let ways: Vec<_> = targets
            .iter()
            .map(|&(address, port)| self.way(maps, is_direct, question, address, port))
            .collect();
        Departure {
            steps,
            omitted: target_count - ways.len(),
            ways,
            next_hops: self.next_hops(question),
        }
    }

    /// Selects at most [`MAX_WAYS`] backends to trace, taking one backend from each node in turn.
    fn spread_over_nodes(&self, targets: Targets) -> Targets {
        if targets.len() <= MAX_WAYS {
            return targets;
        }

        let mut targets_per_node: BTreeMap<Option<NodeRef>, usize> = BTreeMap::new();
        // Sample the backends at even intervals to cover many nodes. The backends are sorted by
        // address, so the backends of one node are adjacent.
        let interval = targets.len().div_ceil(SAMPLE_LEN);
        let numbered = targets.into_iter().step_by(interval).map(|target| {
            let count = targets_per_node
                .entry(self.node_of_address(target.0.into()))
                .or_default();
            *count += 1;
            (*count, target)
        });

        let mut numbered: Vec<_> = numbered.collect();
        numbered.sort_unstable();
        numbered
            .into_iter()
            .take(MAX_WAYS)
            .map(|(_, target)| target)
            .collect()
    }

    /// Traces a connection to one address and port on the sender's node: selects the source address,
    /// checks the egress policies and the route, and determines how the packet reaches the receiver.
    /// `is_direct` says whether the node uses direct routing instead of tunnels.
    fn way(
        &self,
        maps: &impl LiveMaps,
        is_direct: bool,
        question: &Question,
        destination: Address,
        port: u16,
    ) -> Way {
        let address = IpAddr::from(destination);
        let (protocol, port) = match (question.protocol, port) {
            (ICMP, ECHO_REQUEST) if address.is_ipv6() => (ICMP6, ECHO_REQUEST6),
            (protocol, port) => (protocol, port),
        };
        let mut way = Way {
            packet: FirstPacket {
                source: Address::default(),
                destination,
                protocol,
                port,
            },
            real_destination: self.real_address(address),
            receiver: self.address_names(&[address].into()).into_values().next(),
            node: self.node_of_address(address),
            steps: Vec::new(),
            arrival: None,
        };

        let route = self.route_with_encryption(maps, is_direct, &question.sender, &way.packet);
        let Some(source) = self.source_address(&question.sender, address, route.ok()) else {
            way.steps.push(missing_family_step(address));
            return way;
        };
        way.packet.source = Address::from(source);
        if source == address {
            way.steps.push(Step::passed(
                StepKind::Route,
                "the pod connects to itself".to_owned(),
            ));
            return way;
        }

        let Some(sender_identity) = self.add_sender_steps(maps, question, route, &mut way) else {
            return way;
        };

        let step = self.route_step(&way, route);
        let is_reachable = step.obstacle.is_none();
        way.steps.push(step);
        way.steps.extend(self.prefilter_step(address));
        if is_reachable && let Ok(route) = route {
            self.set_arrival(&mut way, route, is_direct, sender_identity);
        }
        way
    }

    /// Returns the route by which a traced packet leaves this node. Pod traffic to a node that
    /// requires encryption always uses the tunnel. A packet is dropped if it would travel in plain
    /// text to a pod CIDR that requires encryption.
    fn route_with_encryption(
        &self,
        maps: &impl LiveMaps,
        is_direct: bool,
        sender: &Sender,
        packet: &FirstPacket,
    ) -> Result<Route, Reason> {
        let address = IpAddr::from(packet.destination);
        let is_from_pod = *sender != Sender::Node;
        let is_encrypted = self.is_encrypted(address);

        match packet.route(maps, is_direct && !is_encrypted, is_from_pod) {
            Ok(Route::Outside)
                if is_from_pod && (is_encrypted || self.is_translating_node(address)) =>
            {
                Ok(Route::Tunnel(packet.destination))
            }
            Ok(Route::Outside) if self.is_guarded(address) => Err(Reason::UNENCRYPTED),
            route => route,
        }
    }

    /// Adds the trace steps for the sending pod's or node's egress policies, and returns the identity
    /// that other nodes see for the sender. Returns `None` if the pod is not in the BPF maps yet.
    fn add_sender_steps(
        &self,
        maps: &impl LiveMaps,
        question: &Question,
        route: Result<Route, Reason>,
        way: &mut Way,
    ) -> Option<u32> {
        let Sender::Pod(pod) = &question.sender else {
            if route != Ok(Route::SameNode) {
                let peer = identity_of(maps, &way.packet.destination);
                way.steps
                    .extend(self.host_step(maps, Direction::Egress, &way.packet, peer));
            }
            return Some(identity::REMOTE_NODE);
        };

        let Some(endpoint) = maps.endpoint(&way.packet.source) else {
            let text =
                format!("pod {pod} is not in the node's BPF maps yet, so its packets are dropped");
            let advice = format!("clusterctl status {}", self.local.cluster);
            let reason = Some(Reason::INVALID_SOURCE);
            way.steps
                .push(Step::failed(StepKind::Source, reason, text, advice));
            return None;
        };
        if route != Err(Reason::NO_SERVICE_BACKEND) {
            self.add_egress_steps(maps, question, pod, &endpoint, way);
        }
        Some(endpoint.identity)
    }

    /// Records how a traced packet arrives at the receiver's node, and with which source address.
    fn set_arrival(&self, way: &mut Way, route: Route, is_direct: bool, sender_identity: u32) {
        way.arrival = match route {
            Route::SameNode => Some(Arrival::SameNode),
            Route::Direct => Some(Arrival::Underlay),
            Route::Tunnel(underlay) => {
                let source = if is_tunnel_address(underlay.into()) {
                    self.own_tunnel_address()
                } else {
                    self.this_node().map(|node| node.underlay)
                };
                source.map(|source| Arrival::Tunnel {
                    source: source.into(),
                    identity: sender_identity,
                })
            }
            Route::Outside if matches!(way.receiver, Some(AddressName::Node(_))) => {
                // In tunnel mode, packets to another node's IP are masqueraded, so the receiver sees
                // this node's IP as the source.
                let destination = IpAddr::from(way.packet.destination);
                let is_masqueraded =
                    !is_direct && way.steps.iter().all(|step| step.obstacle.is_none());
                if is_masqueraded
                    && let Some(node_ip) = self.source_address(&Sender::Node, destination, None)
                {
                    way.packet.source = node_ip.into();
                }
                Some(Arrival::Underlay)
            }
            Route::Outside => None,
        };
    }

    /// Extends the connection trace `way` with steps that show how the sending pod's DNS policies,
    /// its egress policies and the proxy treat the packet.
    fn add_egress_steps(
        &self,
        maps: &impl LiveMaps,
        question: &Question,
        pod: &NamespacedName,
        endpoint: &Endpoint,
        way: &mut Way,
    ) {
        let peer = identity_of(maps, &way.packet.destination);
        let (peer, dns_step) = match &question.destination {
            Destination::Host(name, _) => {
                self.name_step(maps, pod, endpoint, &way.packet, name, peer)
            }
            _ => (peer, None),
        };
        way.steps.extend(dns_step);

        let mut step = self.policy_step(maps, pod, endpoint, Direction::Egress, &way.packet, peer);
        if let Destination::Host(name, _) = &question.destination
            && way.node.is_none()
            && let Some(obstacle) = &mut step.obstacle
            && obstacle.missing_rule.take().is_some()
        {
            // Suggest allowing the external host by DNS name instead of by IP address, because its
            // address may change.
            obstacle.advice = format!(
                "allow {name} with toFQDNs in a CiliumNetworkPolicy, as in docs/dns-policies.md"
            );
        }
        way.steps.push(step);

        way.steps.extend(self.proxy_steps(
            endpoint,
            Direction::Egress,
            &way.packet,
            peer,
            question.request.as_ref(),
        ));
    }

    fn prefilter_step(&self, address: IpAddr) -> Option<Step> {
        let prefilter = self.prefilter();
        let (name, cidr) = prefilter.find(address)?;
        let text =
            format!("Prefilter {name} has {cidr}, so the nodes drop all packets from {address}");
        let advice = format!(
            "remove {cidr} from Prefilter {name} in cluster {}",
            self.local.cluster
        );
        Some(Step::failed(
            StepKind::Prefilter,
            Some(Reason::PREFILTERED),
            text,
            advice,
        ))
    }

    /// Returns the source IP that a pod or this node uses to reach `to`, or `None` if the sender has
    /// no address in that IP family.
    fn source_address(&self, sender: &Sender, to: IpAddr, route: Option<Route>) -> Option<IpAddr> {
        let is_same_family = |address: &IpAddr| address.is_ipv4() == to.is_ipv4();
        match sender {
            Sender::Pod(pod) => {
                let pod_endpoints = self
                    .observed
                    .endpoints
                    .iter()
                    .filter(|(_, endpoint)| endpoint.pod == *pod);
                pod_endpoints
                    .map(|(address, _)| *address)
                    .find(is_same_family)
            }
            Sender::Node => {
                let node = self.this_node()?;
                let is_to_pod = !matches!(route, Some(Route::Outside) | None);
                if is_to_pod && node.routers().next().is_some() {
                    node.routers().find(is_same_family)
                } else {
                    node.internal_ips().find(is_same_family)
                }
            }
        }
    }

    /// Describes the route of a packet. The step fails if there is no route, or if health probes
    /// show that the receiver's node is unreachable or that its path is degraded.
    fn route_step(&self, way: &Way, route: Result<Route, Reason>) -> Step {
        // Check this first, because such a node cannot answer health probes either.
        if let Some(step) = self.refused_node_step(way, route) {
            return step;
        }
        if let Some(step) = self.unhealthy_path_step(way, route) {
            return step;
        }
        match route {
            Ok(route) => Step::passed(StepKind::Route, self.describe_route(way, route)),
            Err(reason) => self.unroutable_step(way, reason),
        }
    }

    /// Returns a failed trace step if the packet needs a tunnel to a node that did not fit into the
    /// `NODES` map.
    fn refused_node_step(&self, way: &Way, route: Result<Route, Reason>) -> Option<Step> {
        let node = way.node.as_ref()?;
        let reason = Reason::NO_TUNNEL_ENDPOINT;
        if route != Err(reason) || !self.is_refused(node) {
            return None;
        }

        let text =
            format!("BPF map nodes has no room for node {node}, so there is no tunnel to it");
        let advice = self.map_size_advice("nodes");
        Some(Step::failed(StepKind::Route, Some(reason), text, advice))
    }

    /// Returns the advice for a full BPF map. `map` is its name in the agent's `--map-size`.
    pub(super) fn map_size_advice(&self, map: &str) -> String {
        format!(
            "raise --map-size {map}=… of the agent on node {}/{}",
            self.local.cluster, self.local.node
        )
    }

    /// Returns a failed trace step if health probes show that the receiver's node is unreachable, or
    /// that the path to it is lossy or slow.
    fn unhealthy_path_step(&self, way: &Way, route: Result<Route, Reason>) -> Option<Step> {
        let node = way.node.as_ref()?;
        let is_encrypted = self.is_encrypted(way.packet.destination.into());

        if !self.local.is_this_node(node) && !self.observed.reachability.is_reachable(node) {
            let text = format!("node {node} does not answer the health probes of this node");
            let advice = format!(
                "check that {node} runs, and that the network between the nodes forwards its packets{}",
                match (route, self.describe_forwarding(node)) {
                    (_, Some(path)) =>
                        format!(" (UDP port 51873, {path}); `clusterctl status` names broken links"),
                    _ if is_encrypted => " (WireGuard, UDP port 51871)".to_owned(),
                    (Ok(Route::Tunnel(_)), _) => format!(
                        " ({}, UDP port {})",
                        self.settings.ports.tunnel_protocol, self.settings.ports.tunnel
                    ),
                    _ => String::new(),
                }
            );
            return Some(Step::failed(StepKind::Route, None, text, advice));
        }

        let fault = self.observed.quality.degradation(node)?;
        let text = format!(
            "the path to node {node} is {}, so that connections may time out",
            fault.name()
        );
        let advice = format!(
            "look at the network between the nodes: clusterctl nodes {} -o wide",
            self.local.cluster
        );
        Some(Step::failed(StepKind::Route, None, text, advice))
    }

    /// Describes for the user how a packet reaches its receiver, including encryption and path MTU.
    fn describe_route(&self, way: &Way, route: Route) -> String {
        let address = IpAddr::from(way.packet.destination);
        let receiver = Named(way.receiver.as_ref(), way.packet.destination);
        let is_encrypted = self.is_encrypted(address);

        let limit = way
            .node
            .as_ref()
            .and_then(|node| self.observed.path_mtus.get(&node.cluster));
        let limit =
            limit.map_or_default(|mtu| format!("; the path forwards packets of up to {mtu} bytes"));
        let node = node_text(way);
        let encryption = match self.encryption.device {
            _ if !is_encrypted => "not encrypted".to_owned(),
            Some(device) => format!("encrypted with WireGuard ({})", device.name()),
            None => "encrypted with WireGuard".to_owned(),
        };

        let forwarding = way
            .node
            .as_ref()
            .and_then(|node| self.describe_forwarding(node))
            .map_or_default(|path| format!(", {path}"));

        let alias = way
            .real_destination
            .map_or_default(|real| format!("; {address} is this cluster's alias for {real}"));

        match route {
            Route::SameNode => format!("{receiver} is on the same node"),
            Route::Tunnel(underlay) => format!(
                "tunnel to {node} at {} for {receiver}, {encryption}{forwarding}{limit}{alias}",
                IpAddr::from(underlay)
            ),
            Route::Direct => {
                format!("direct routing to {node} for {receiver}, {encryption}{limit}")
            }
            Route::Outside => match &way.receiver {
                Some(AddressName::Node(node)) if self.encryption.is_forwarded(&node.cluster) => {
                    format!(
                        "through the node network to {receiver}, not encrypted; this bypasses the border nodes, so a firewall between the clusters may drop it"
                    )
                }
                Some(AddressName::Node(_)) => {
                    format!("through the node network to {receiver}, not encrypted")
                }
                _ => format!("{address} is outside of the mesh: the node's network forwards it"),
            },
        }
    }

    /// Returns the failed trace step for a packet that the BPF programs drop while routing it.
    fn unroutable_step(&self, way: &Way, reason: Reason) -> Step {
        let FirstPacket { protocol, port, .. } = way.packet;
        let address = IpAddr::from(way.packet.destination);

        match reason {
            Reason::NO_SERVICE_BACKEND => {
                let text = match &way.receiver {
                    Some(AddressName::Service(service)) => {
                        format!("service {service} has no {}", port_text(protocol, port))
                    }
                    _ => format!("{address} is in a service CIDR, but no service has it"),
                };
                let advice = "call a port that the Service declares".to_owned();
                Step::failed(
                    StepKind::Route,
                    Some(Reason::NO_SERVICE_BACKEND),
                    text,
                    advice,
                )
            }
            Reason::UNENCRYPTED if let Some(real) = self.real_address(address) => {
                let text = format!(
                    "{address} is the alias of {real} in a connected cluster, but no node has it"
                );
                let advice = format!("clusterctl peers {} -o wide", self.local.cluster);
                Step::failed(StepKind::Route, Some(Reason::UNENCRYPTED), text, advice)
            }
            Reason::UNENCRYPTED => {
                let text = format!(
                    "no node has {address}, and unencrypted packets to its pod CIDR are dropped: the CIDR belongs or belonged to an encrypted cluster"
                );
                let advice = format!("clusterctl peers {}", self.local.cluster);
                Step::failed(StepKind::Route, Some(Reason::UNENCRYPTED), text, advice)
            }
            _ => {
                let text = format!(
                    "the node does not know the tunnel address of {}",
                    node_text(way)
                );
                let advice = format!("clusterctl status {}", self.local.cluster);
                Step::failed(StepKind::Route, Some(reason), text, advice)
            }
        }
    }
}

/// Returns the failed trace step for a sender that has no address in the destination's IP family.
fn missing_family_step(address: IpAddr) -> Step {
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    let text = format!("the sender has no {family} address, so it cannot reach {address}");
    Step::failed(
        StepKind::Source,
        None,
        text,
        "use an address of the other family",
    )
}

/// Names the receiver's node for a trace message. The text is empty if the node is unknown.
fn node_text(way: &Way) -> String {
    way.node
        .as_ref()
        .map_or_default(|node| format!("node {node}"))
}
