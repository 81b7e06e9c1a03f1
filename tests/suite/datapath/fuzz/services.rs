//! Services in the model: the choice of a backend, and the translation of the frame.

use landbridge_bpf_loader::TrialAction;
use landbridge_bpf_loader::maps::{
    Address, AffinityEntry, AffinityKey, Algorithm, Backend, Direction, Endpoint, NodeNumber,
    Reason, ServiceEntry, ServiceFlow, ServiceFlowKey, ServiceKey, Step, identity,
};
use landbridge_bpf_verdict::icmp_error::IcmpError;
use landbridge_bpf_verdict::selection::{Request, Services};
use landbridge_bpf_verdict::service_nat::{self, Candidate, Candidates, Direct, entry_of};
use landbridge_bpf_verdict::{Connections, ConntrackStatus, Flow, Fragments, ServiceFlows};

use super::model::{Dropped, Expected, Model};
use super::random_maps::first_of;
use super::rewrite::{End, deliver, rewrite, rewrite_client_port};

const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;

/// A service as the loader writes it.
#[derive(Clone, Debug)]
pub(super) struct Service {
    pub(super) entry: ServiceEntry,
    backends: Vec<Backend>,
}

impl Service {
    /// A service with round robin or Maglev. The model cannot predict random choices.
    pub(super) fn new(algorithm: Algorithm, service: u32, backends: &[Backend]) -> Self {
        let mut backends = backends.to_vec();
        backends.sort_unstable_by_key(|backend| (backend.address, backend.port));
        backends.dedup_by_key(|backend| (backend.address, backend.port));
        let count = |len: usize| u32::try_from(len).expect("a few");
        let entry = ServiceEntry {
            backend_count: count(backends.len()),
            service,
            algorithm: algorithm as u8,
            ..ServiceEntry::default()
        };
        Self { entry, backends }
    }

    pub(super) fn backends(&self) -> &[Backend] {
        &self.backends
    }
}

impl Services for Service {
    fn backend(&self, index: u32) -> Option<&Backend> {
        self.backends.get(index as usize)
    }

    fn slot(&self, _: u32, _: u32) -> Option<u16> {
        None
    }

    fn affinity(&self, _: &AffinityKey) -> Option<&AffinityEntry> {
        None
    }

    fn store_affinity(&self, _: &AffinityKey, _: &AffinityEntry) {}
}

/// A service, and the connection that needs a backend.
pub(super) struct ServiceBackends<'a> {
    pub(super) service: &'a Service,
    pub(super) key: &'a ServiceKey,
    pub(super) flow_key: &'a ServiceFlowKey,
}

impl Candidates for ServiceBackends<'_> {
    fn candidate(&self, attempt: u32) -> Option<Candidate> {
        let Self {
            service,
            key,
            flow_key,
        } = self;
        let request = Request {
            number: 0,
            turn: service.entry.round_robin,
            position: service_nat::consistent_position(
                *service,
                &service.entry,
                key,
                flow_key,
                attempt,
            ),
            now: 0,
        };
        let selected = service_nat::select_candidate(
            *service,
            &service.entry,
            key,
            flow_key,
            &request,
            attempt,
        )?;
        let entry = entry_of(
            &service.entry,
            selected.index,
            service.backend(selected.index)?,
        );
        Some(Candidate {
            entry,
            is_new: selected.is_new,
        })
    }

    fn has(&self, entry: &ServiceFlow) -> bool {
        service_nat::has_backend(self.service, &self.service.entry, entry)
    }
}

impl Model {
    /// Whether a packet of a pod is for a service, or for the pod's hairpin address.
    pub(super) fn is_for_service(&self, flow: &mut Flow, sender: &Endpoint) -> bool {
        if self.tables.fill_in_ports(flow).is_err() {
            return false;
        }
        if service_nat::is_hairpin_reply(flow) {
            let key = service_nat::reply_key(flow, flow.source, sender.tag());
            return self.tables.service_flow(&key).is_some();
        }
        let key = service_nat::service_key(
            &service_nat::request_key(flow, sender.tag()),
            ServiceKey::INTERNAL,
        );
        self.called(key).is_some()
    }

    /// The service with an address and port, `NodePorts` included.
    pub(super) fn called(&self, key: ServiceKey) -> Option<ServiceKey> {
        if self.services.contains_key(&key) {
            return (!key.is_node_port()).then_some(key);
        }
        let every = key.as_node_port();
        let service = self
            .services
            .get(&every)
            .filter(|_| landbridge_bpf_loader::maps::NodeConfig::is_node_port([0; 2], key.port))?;
        let mark = self.services.get(&ServiceKey::node_address(key.address));
        let is_known = key.scope == ServiceKey::INTERNAL
            && mark
                .is_some_and(|mark| service.entry.is_for_this_node <= mark.entry.is_for_this_node);
        (is_known || self.ipcache_entry(&key.address).identity == identity::HOST).then_some(every)
    }

    /// The backend for a packet to a service.
    pub(super) fn backend_for(
        &mut self,
        flow: &Flow,
        flow_key: &ServiceFlowKey,
        scope: u8,
        now: u64,
    ) -> Result<Option<ServiceFlow>, Reason> {
        let key = self
            .called(service_nat::service_key(flow_key, scope))
            .expect("the service exists");
        let ServiceEntry {
            service,
            is_restricted,
            ..
        } = self.services[&key].entry;
        if is_restricted != 0 && !self.may_call(service, flow_key.client) {
            return Err(Reason::FORBIDDEN_SOURCE);
        }
        let service = self.services.get_mut(&key).expect("the service exists");
        let backends = ServiceBackends {
            service,
            key: &key,
            flow_key,
        };
        let candidate = service_nat::backend_for(&self.tables, &backends, flow, flow_key, now)?;
        if candidate.is_some_and(|candidate| candidate.is_new)
            && service.entry.algorithm == Algorithm::RoundRobin as u8
        {
            service.entry.round_robin += 1;
        }
        Ok(candidate.map(|candidate| candidate.entry))
    }

    /// Whether a client may use a restricted service.
    fn may_call(&self, service: u32, client: Address) -> bool {
        let mut ranges = self.sources.iter().filter(|(called, _)| *called == service);
        ranges.any(|(_, range)| first_of(client, range.prefix_len) == range.address)
    }

    /// Sets the backend as the destination of a packet to a service. Returns false if the packet is dropped.
    pub(super) fn pod_dnat(
        &mut self,
        out: &mut Expected,
        flow: Flow,
        sender: &Endpoint,
        now: u64,
    ) -> Result<bool, Dropped> {
        self.step(Step::PodDnat);
        if flow.ttl <= 1 {
            self.step(Step::ServiceError);
            self.drop_with_error(
                out,
                &flow,
                IcmpError::TimeExceeded,
                (Reason::TTL_EXCEEDED, OUT),
            );
            return Ok(false);
        }
        let mut flow = flow;
        let is_service = self.is_for_service(&mut flow, sender);
        let flow_key = service_nat::request_key(&flow, sender.tag());
        let backend = if self.tables.fill_in_ports(&mut flow).is_err() {
            None
        } else if service_nat::is_hairpin_reply(&flow) {
            Some(ServiceFlow {
                address: flow.source,
                port: flow.destination_port,
                ..ServiceFlow::default()
            })
        } else if is_service {
            match self.backend_for(&flow, &flow_key, ServiceKey::INTERNAL, now) {
                Err(reason @ Reason::NO_SERVICE_BACKEND) => {
                    self.step(Step::ServiceError);
                    self.drop_with_error(out, &flow, IcmpError::PortUnreachable, (reason, OUT));
                    return Ok(false);
                }
                found => found.map_err(|reason| (reason, OUT))?,
            }
        } else if !flow.is_error()
            && self
                .tables
                .needs_alias(&flow.connection(OUT, sender.tag()), now)
        {
            let found =
                service_nat::backend_for(&self.tables, &Direct(&flow_key), &flow, &flow_key, now);
            found
                .map_err(|reason| (reason, OUT))?
                .map(|candidate| candidate.entry)
        } else {
            None
        };
        if let Some(backend) = backend {
            let node = self.ipcache_entry(&backend.address).node;
            if node != NodeNumber::NONE
                && !self.is_direct()
                && self.drop_if_too_big(out, &flow, node)?
            {
                return Ok(false);
            }
            self.tables.remember_ports(&flow);
            rewrite(
                &mut out.frame,
                &flow,
                End::Destination,
                &backend.address,
                backend.port,
            )
            .and_then(|()| rewrite_client_port(&mut out.frame, &flow, End::Source, &backend))
            .map_err(|reason| (reason, OUT))?;
        } else if self.is_unused(&flow.destination)
            && !self
                .tables
                .has_connection(&flow.replied_connection(OUT, sender.tag()), now)
        {
            let dropped = (Reason::NO_SERVICE_BACKEND, OUT);
            self.step(Step::ServiceError);
            self.drop_with_error(out, &flow, IcmpError::PortUnreachable, dropped);
            return Ok(false);
        }
        self.step(Step::PodToBackend);
        Ok(true)
    }

    /// Delivers a packet that has passed policy to a pod of this node.
    pub(super) fn deliver_to_pod(
        &mut self,
        out: &mut Expected,
        flow: &Flow,
        receiver: &Endpoint,
        status: ConntrackStatus,
    ) -> Result<(), Dropped> {
        let outcome = if status.contains(ConntrackStatus::TRANSLATED) {
            self.step(Step::PodReply);
            self.reverse_dnat(out, flow, receiver)
        } else if flow.is_hairpin() {
            self.step(Step::PodHairpin);
            let hairpin = service_nat::hairpin_address(&flow.source);
            rewrite(
                &mut out.frame,
                flow,
                End::Source,
                &hairpin,
                flow.source_port,
            )
        } else {
            Ok(())
        };
        outcome.map_err(|reason| (reason, IN))?;
        deliver(receiver, &mut out.frame, flow);
        out.action = TrialAction::Redirect;
        self.count(out, Reason::FORWARDED, IN);
        Ok(())
    }

    /// Sets the service as the source of a reply.
    pub(super) fn reverse_dnat(
        &self,
        out: &mut Expected,
        flow: &Flow,
        receiver: &Endpoint,
    ) -> Result<(), Reason> {
        let key = service_nat::reply_key(flow, flow.destination, receiver.tag());
        let service = self
            .tables
            .service_flow(&key)
            .ok_or(Reason::SERVICE_FLOW_EXPIRED)?;
        rewrite(
            &mut out.frame,
            flow,
            End::Source,
            &service.address,
            service.port,
        )?;
        rewrite_client_port(&mut out.frame, flow, End::Destination, &service)
    }

    pub(super) fn step(&mut self, step: Step) {
        *self.steps.entry(step).or_default() += 1;
    }

    /// Drops a packet of a pod that is too big for the tunnel to a node. Returns whether it is.
    pub(super) fn drop_if_too_big(
        &mut self,
        out: &mut Expected,
        flow: &Flow,
        node: NodeNumber,
    ) -> Result<bool, Dropped> {
        let Some(error) = self.tunnel_mtu_error(out, flow, node)? else {
            return Ok(false);
        };
        self.drop_with_error(out, flow, error, (Reason::FRAGMENTATION_NEEDED, OUT));
        Ok(true)
    }

    /// The error for a packet that is too big for the tunnel to a node.
    pub(super) fn tunnel_mtu_error(
        &self,
        out: &Expected,
        flow: &Flow,
        node: NodeNumber,
    ) -> Result<Option<IcmpError>, Dropped> {
        self.tunnel_to(node)?;
        let mtu = landbridge_bpf_verdict::icmp_error::tunnel_mtu(
            &self.tables.nodes[&node],
            self.config.overlay_mtu,
            flow.version,
        );
        let is_ipv4_tunnel = self.tables.nodes[&node].underlay.is_ipv4();
        let is_whole = flow.version != 4 || !is_ipv4_tunnel || out.frame[20] & 0x40 != 0;
        let is_large = is_whole && out.frame.len() > 14 + mtu as usize;
        Ok(is_large
            .then(|| IcmpError::PacketTooBig(u16::try_from(mtu).expect("an MTU has 16 bits"))))
    }
}
