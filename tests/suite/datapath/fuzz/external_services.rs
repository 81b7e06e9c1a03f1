//! External clients of services, in the model.

use landbridge_bpf_loader::TrialAction;
use landbridge_bpf_loader::maps::{
    Address, Direction, Endpoint, MasqueradeEntry, NodeConfig, NodeNumber, Reason, ServiceKey,
    Step, identity,
};
use landbridge_bpf_verdict::icmp_error::IcmpError;
use landbridge_bpf_verdict::masquerade::{self, PortSearch};
use landbridge_bpf_verdict::{
    Connections, Flow, Fragment, Fragments, ServiceFlows, Translated, conntrack, service_nat,
};

use super::model::{Dropped, Expected, Model, TUNNEL_KEY_SET};
use super::rewrite::{
    End, deliver, read, reply_to_probe, rewrite, rewrite_client_port, rewrite_sender,
};

const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;

impl Model {
    /// A packet from the underlay that is not addressed to a pod.
    pub(super) fn uplink_to_node(
        &mut self,
        out: &mut Expected,
        mut flow: Flow,
        now: u64,
    ) -> Result<(), Dropped> {
        self.step(Step::UplinkToNode);
        let sender = self.ipcache_entry(&flow.source);
        if sender.identity == identity::HOST {
            return Err((Reason::INVALID_SOURCE, IN));
        }
        if self.is_direct() && sender.identity == identity::REMOTE_NODE && self.is_probe(&flow) {
            out.action = TrialAction::Redirect;
            return reply_to_probe(&mut out.frame, &flow).map_err(|reason| (reason, IN));
        }
        if (self.is_direct() || sender.node == NodeNumber::NONE) && self.is_held(out, &flow) {
            return Ok(());
        }
        if self.reverse_masquerade(&mut flow).is_some() {
            if self.is_behind_tunnel(&flow) {
                return Err((Reason::INVALID_SOURCE, IN));
            }
            return self.external_reply(out, None, now);
        }
        let is_whole = self.tables.fill_in_ports(&mut flow).is_ok();
        let key =
            service_nat::service_key(&service_nat::request_key(&flow, 0), ServiceKey::EXTERNAL);
        if is_whole && self.called(key).is_some() {
            return self.external_dnat(out, None, now);
        }
        if self.is_unused(&flow.destination) {
            self.refuse(out, &flow, IN);
            return Ok(());
        }
        self.forget_external_flow(&flow);
        Ok(())
    }

    /// Answers a packet to an unused port of a service's address.
    pub(super) fn refuse(&mut self, out: &mut Expected, flow: &Flow, direction: Direction) {
        let dropped = (Reason::NO_SERVICE_BACKEND, direction);
        self.drop_with_error_from(
            out,
            flow,
            flow.destination,
            IcmpError::PortUnreachable,
            dropped,
        );
    }

    /// An external client talks to this node directly.
    pub(super) fn forget_external_flow(&self, flow: &Flow) {
        if flow.fragment != Fragment::LATER {
            self.tables
                .service_flows
                .borrow_mut()
                .remove(&service_nat::direct_reply_key(flow, 0));
        }
    }

    /// The identity of a client that is not behind a tunnel.
    fn identity_of_client(&self, source: &Address) -> Result<u32, Dropped> {
        let sender = self.sender_entry(source);
        let is_hidden = !self.is_direct() && sender.node != NodeNumber::NONE;
        match sender.identity {
            identity::REMOTE_NODE if is_hidden => Ok(identity::WORLD),
            identity if is_hidden || identity == identity::HOST => {
                Err((Reason::INVALID_SOURCE, IN))
            }
            identity => Ok(identity),
        }
    }

    /// Selects the backend for an external client. For a packet from a tunnel, the identity is given.
    fn external_dnat(
        &mut self,
        out: &mut Expected,
        known_peer: Option<u32>,
        now: u64,
    ) -> Result<(), Dropped> {
        self.step(Step::ExternalDnat);
        let mut flow = read_again(out);
        let peer = known_peer.map_or_else(|| self.identity_of_client(&flow.source), Ok)?;
        let mut server = None;
        if self.tables.fill_in_ports(&mut flow).is_ok() {
            let flow_key = service_nat::request_key(&flow, 0);
            if self
                .called(service_nat::service_key(&flow_key, ServiceKey::EXTERNAL))
                .is_some()
            {
                let found = self.backend_for(&flow, &flow_key, ServiceKey::EXTERNAL, now);
                let inside = self.called(service_nat::service_key(&flow_key, ServiceKey::INTERNAL));
                let is_served =
                    inside.is_some_and(|key| !self.services[&key].backends().is_empty());
                if found == Err(Reason::NO_SERVICE_BACKEND) && !is_served {
                    return self.drop_client_with_error(
                        out,
                        &flow,
                        IcmpError::PortUnreachable,
                        Reason::NO_SERVICE_BACKEND,
                    );
                }
                server = found.map_err(|reason| (reason, IN))?;
            }
        }
        let Some(server) = server else {
            if known_peer.is_some() {
                self.forget_external_flow(&flow);
                self.count(out, Reason::FORWARDED, IN);
            }
            return Ok(());
        };
        if flow.ttl <= 1 {
            return self.drop_client_with_error(
                out,
                &flow,
                IcmpError::TimeExceeded,
                Reason::TTL_EXCEEDED,
            );
        }
        let node = self.ipcache_entry(&server.address).node;
        if node != NodeNumber::NONE && !self.is_direct() {
            let error = self
                .tunnel_mtu_error(out, &flow, node)
                .map_err(|(reason, _)| (reason, IN))?;
            if let Some(error) = error {
                return self.drop_client_with_error(
                    out,
                    &flow,
                    error,
                    Reason::FRAGMENTATION_NEEDED,
                );
            }
        }
        self.tables.remember_ports(&flow);
        rewrite(
            &mut out.frame,
            &flow,
            End::Destination,
            &server.address,
            server.port,
        )
        .and_then(|()| rewrite_client_port(&mut out.frame, &flow, End::Source, &server))
        .map_err(|reason| (reason, IN))?;
        self.external_policy(out, peer, now)
    }

    /// Drops a packet and sends its client an ICMP error from the address that it called.
    fn drop_client_with_error(
        &mut self,
        out: &mut Expected,
        flow: &Flow,
        error: IcmpError,
        reason: Reason,
    ) -> Result<(), Dropped> {
        self.step(Step::ServiceError);
        if self.drop_with_error_from(out, flow, flow.destination, error, (reason, IN)) {
            self.send_towards(out, self.node_for_reply(&flow.source, &flow.destination))?;
        }
        Ok(())
    }

    /// Returns the node that gets a reply for a client. A node that called a load balancer gets its reply through the network.
    fn node_for_reply(&self, client: &Address, called: &Address) -> NodeNumber {
        let client = self.ipcache_entry(client);
        let has_called_node =
            self.is_of_node(called) || self.ipcache_entry(called).identity == identity::HOST;
        if client.identity == identity::REMOTE_NODE && !has_called_node {
            NodeNumber::NONE
        } else {
            client.node
        }
    }

    /// Sends a packet towards a node, through the tunnel if there is one.
    fn send_towards(&self, out: &mut Expected, node: NodeNumber) -> Result<(), Dropped> {
        if node != NodeNumber::NONE && !self.is_direct() {
            self.tunnel_to(node)?;
            out.mark = TUNNEL_KEY_SET;
        }
        out.action = TrialAction::Redirect;
        Ok(())
    }

    fn external_policy(&mut self, out: &mut Expected, peer: u32, now: u64) -> Result<(), Dropped> {
        self.step(Step::ExternalPolicy);
        let mut flow = read_again(out);
        flow.translated = Translated::FOR_EXTERNAL;
        let receiver = self.endpoints.get(&flow.destination).copied();
        let server = receiver.map_or_else(
            || self.ipcache_entry(&flow.destination).identity,
            |pod| pod.identity,
        );
        if !flow.is_error() {
            self.admit(&Endpoint::default(), OUT, &mut flow, server, now)
                .map_err(|(reason, _)| (reason, IN))?;
        }
        let Some(receiver) = receiver else {
            if server != identity::HOST {
                return self.external_snat(out, now);
            }
            self.count(out, Reason::FORWARDED, IN);
            return Ok(());
        };
        self.admit(&receiver, IN, &mut flow, peer, now)?;
        deliver(&receiver, &mut out.frame, &flow);
        out.action = TrialAction::Redirect;
        self.count(out, Reason::FORWARDED, IN);
        Ok(())
    }

    fn external_snat(&mut self, out: &mut Expected, now: u64) -> Result<(), Dropped> {
        self.step(Step::ExternalSnat);
        let mut flow = read_again(out);
        let server = self.ipcache_entry(&flow.destination);
        let is_near = server.node == NodeNumber::NONE;
        let node = if is_near {
            self.masquerade(&flow)
        } else {
            self.router(&flow)
        };
        let mapping = self
            .masquerade_source(&mut flow, node, now)
            .map_err(|reason| (reason, OUT))?;
        rewrite_sender(&mut out.frame, &mut flow, &mapping.address, mapping.port)
            .map_err(|reason| (reason, OUT))?;
        deliver(&Endpoint::default(), &mut out.frame, &flow);
        self.send_towards(out, server.node)?;
        self.count(out, Reason::FORWARDED, OUT);
        Ok(())
    }

    /// The address and port of this node for an external client.
    fn masquerade_source(
        &self,
        flow: &mut Flow,
        node: Address,
        now: u64,
    ) -> Result<MasqueradeEntry, Reason> {
        if node.is_none() {
            return Err(Reason::NO_MASQUERADE_PORT);
        }
        self.tables.fill_in_ports(flow)?;
        if let Some(mapping) = masquerade::existing_mapping(&self.tables, flow, 0, &node) {
            return Ok(mapping);
        }
        if masquerade::keeps_source(&self.tables, flow, 0, now) {
            return Err(Reason::NO_MASQUERADE_PORT);
        }
        // There is only one port.
        let search = PortSearch {
            ports: self.config.masquerade_ports,
            choice: 0,
        };
        let mut mapping = MasqueradeEntry {
            address: node,
            ..MasqueradeEntry::default()
        };
        masquerade::create_mapping(&self.tables, flow, &mut mapping, search, now).map(|()| mapping)
    }

    /// A reply of a backend to an external client, or a packet from a tunnel with this identity.
    pub(super) fn external_reply(
        &mut self,
        out: &mut Expected,
        known_peer: Option<u32>,
        now: u64,
    ) -> Result<(), Dropped> {
        self.step(Step::ExternalReply);
        let mut flow = read_again(out);
        if let Some(client) = self.reverse_masquerade(&mut flow) {
            rewrite(
                &mut out.frame,
                &flow,
                End::Destination,
                &client.address,
                client.port,
            )
            .map_err(|reason| (reason, OUT))?;
            if flow.policy_port == flow.destination_port {
                flow.policy_port = client.port;
            }
            (flow.destination, flow.destination_port) = (client.address, client.port);
        } else if known_peer.is_some() {
            return self.external_dnat(out, known_peer, now);
        }
        if flow.ttl <= 1 {
            return Err((Reason::TTL_EXCEEDED, OUT));
        }
        if !self
            .reverse_dnat_external(out, &mut flow, now)
            .map_err(|reason| (reason, OUT))?
        {
            return Err((Reason::SERVICE_FLOW_EXPIRED, OUT));
        }
        // `flow` still has the backend as its source.
        let called = read_again(out).source;
        deliver(&Endpoint::default(), &mut out.frame, &flow);
        self.send_towards(out, self.node_for_reply(&flow.destination, &called))?;
        self.count(out, Reason::FORWARDED, OUT);
        Ok(())
    }

    /// Sets the service as the source of a reply to an external client. Returns whether it used one.
    pub(super) fn reverse_dnat_external(
        &self,
        out: &mut Expected,
        flow: &mut Flow,
        now: u64,
    ) -> Result<bool, Reason> {
        if self.tables.fill_in_ports(flow).is_err() {
            return Ok(false);
        }
        let key = service_nat::reply_key(flow, flow.destination, 0);
        let Some(service) = self.tables.service_flow(&key) else {
            return Ok(false);
        };
        self.tables.remember_ports(flow);
        if !flow.is_error() {
            self.tables.update_connection(
                &flow.replied_connection(IN, 0),
                conntrack::reply_flags(flow),
                now,
            );
        }
        rewrite_sender(&mut out.frame, flow, &service.address, service.port)?;
        rewrite_client_port(&mut out.frame, flow, End::Destination, &service)?;
        Ok(true)
    }

    /// The external client that a packet to this node belongs to, if any.
    fn reverse_masquerade(&self, flow: &mut Flow) -> Option<MasqueradeEntry> {
        let is_for_client = [self.router(flow), self.masquerade(flow)].contains(&flow.destination);
        if !is_for_client || self.tables.fill_in_ports(flow).is_err() {
            return None;
        }
        let client =
            masquerade::reverse_mapping(&self.tables, flow, conntrack::to_nanoseconds(flow.time))?;
        self.tables.remember_ports(flow);
        Some(client)
    }

    /// Whether a packet from a tunnel to this node may belong to an external client.
    pub(super) fn may_be_external(&self, flow: &Flow) -> bool {
        let [port, _] = self.config.masquerade_ports;
        flow.fragment == Fragment::LATER
            || flow.destination_port == port.to_be_bytes()
            || flow.is_for_node_port([0; 2])
    }

    fn router(&self, flow: &Flow) -> Address {
        let NodeConfig {
            router, router6, ..
        } = self.config;
        if flow.version == 4 { router } else { router6 }
    }

    fn masquerade(&self, flow: &Flow) -> Address {
        self.config.uplinks[0].masquerade(flow.version)
    }
}

/// Each program parses the packet again.
fn read_again(out: &Expected) -> Flow {
    read(&out.frame).ok().flatten().expect("it was read before")
}
