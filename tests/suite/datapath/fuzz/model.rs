//! A model of the programs: the same steps, written plainly, in user space and with ordinary collections.
//!
//! The decisions come from `landbridge-bpf-verdict`, which has tests of its own. The model repeats the order
//! of the steps and the changes of the frame.

#![expect(
    clippy::wrong_self_convention,
    reason = "methods have the names of the hook programs"
)]

use std::collections::{BTreeMap, BTreeSet};

use landbridge_bpf_loader::TrialAction;
use landbridge_bpf_loader::maps::{
    Address, CidrKey, Direction, Endpoint, IpcacheEntry, NodeConfig, NodeNumber, Reason,
    ServiceKey, Step, TrafficCount, identity,
};
use landbridge_bpf_verdict::tables::Tables;
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow, Fragment, Ipcache, Packet, Translated, admit,
    conntrack::may_open_connection,
    fragment::must_wait,
    icmp_error::{self, IcmpError},
    identity::is_allocated,
    ipcache_entry,
    ndp::{self, NdpAction},
    sender,
};

use super::rewrite::{answer, read, reply_to_probe};
use super::services::Service;

const UDP: u8 = 17;

/// The mark of packets with a tunnel key, from `from_pod` to `to_overlay`.
pub(super) const TUNNEL_KEY_SET: u32 = 0x4c42_0001;

const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;

/// The model of a node's datapath.
#[derive(Default)]
pub(super) struct Model {
    pub(super) config: NodeConfig,
    /// Whether the programs accept simulated tunnel keys.
    pub(super) accepts_simulated_tunnels: bool,
    pub(super) tables: Tables,
    pub(super) endpoints: BTreeMap<Address, Endpoint>,
    pub(super) services: BTreeMap<ServiceKey, Service>,
    /// The sources that may use restricted services, by service number.
    pub(super) sources: BTreeSet<(u32, CidrKey)>,
    pub(super) counts: BTreeMap<(Reason, Direction), TrafficCount>,
    /// How often each tail call was taken.
    pub(super) steps: BTreeMap<Step, u64>,
}

/// A frame at a hook, see [`TrialPacket`](landbridge_bpf_loader::TrialPacket).
#[derive(Clone, Debug)]
#[expect(
    clippy::struct_field_names,
    reason = "the names are those of TrialPacket"
)]
pub(super) struct Arrival {
    pub(super) frame: Vec<u8>,
    pub(super) interface: u32,
    pub(super) arrival_interface: u32,
    pub(super) mark: u32,
    pub(super) tunnel: Option<(u32, Address)>,
}

/// The expected result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Expected {
    pub(super) action: TrialAction,
    pub(super) frame: Vec<u8>,
    pub(super) mark: u32,
    /// The counter that the packet ended with, if any.
    pub(super) counted: Option<(Reason, Direction)>,
}

pub(super) type Dropped = (Reason, Direction);

impl Model {
    /// Runs the program of this name at the time `now`, nanoseconds of the monotonic clock.
    pub(super) fn run(&mut self, program: &str, arrival: &Arrival, now: u64) -> Expected {
        let mut out = Expected {
            action: TrialAction::Pass,
            frame: arrival.frame.clone(),
            mark: arrival.mark,
            counted: None,
        };
        let slow_path = match program {
            "from_pod" => Some(Step::PodSlow),
            "from_overlay" => Some(Step::OverlaySlow),
            "from_uplink" => Some(Step::UplinkInSlow),
            "to_uplink" => Some(Step::UplinkOutSlow),
            _ => None,
        };
        // The model has no flow cache, so each packet takes the slow path.
        if let Some(step) = slow_path {
            self.step(step);
        }
        let outcome = match program {
            "from_pod" => self.from_pod(arrival, &mut out, now),
            "to_pod" => self.to_pod(arrival, &mut out, now),
            "to_overlay" => self.to_overlay(arrival, &mut out, now),
            "from_overlay" => self.from_overlay(arrival, &mut out, now),
            "from_uplink" => self.from_uplink(arrival, &mut out, now),
            "to_uplink" => self.to_uplink(arrival, &mut out, now),
            other => panic!("there is no model of {other}"),
        };
        if let Err((reason, direction)) = outcome {
            out.action = TrialAction::Drop;
            self.count(&mut out, reason, direction);
        }
        out
    }

    fn from_pod(&mut self, arrival: &Arrival, out: &mut Expected, now: u64) -> Result<(), Dropped> {
        let Some(mut flow) = read(&arrival.frame).map_err(|reason| (reason, OUT))? else {
            self.step(Step::PodNdp);
            return self.ndp(arrival, out).map_err(|reason| (reason, OUT));
        };
        let sender = self.endpoints.get(&flow.source).copied();
        let sender = sender
            .filter(|sender| sender.interface == arrival.interface)
            .ok_or((Reason::INVALID_SOURCE, OUT))?;
        if self.is_held(out, &flow) {
            return Ok(());
        }
        let is_pod = self.endpoints.contains_key(&flow.destination)
            || ipcache_entry(&self.tables, &flow.destination)
                .is_some_and(|entry| is_allocated(entry.identity));
        if is_pod || !(self.is_unused(&flow.destination) || self.is_for_service(&mut flow, &sender))
        {
            match self.forward(out, flow, &sender, now) {
                // The connection needs an alias.
                Err((Reason::CONNECTION_CONFLICT, OUT)) => {}
                outcome => return outcome,
            }
        }
        if !self.pod_dnat(out, flow, &sender, now)? {
            return Ok(());
        }
        let read = read(&out.frame).map_err(|reason| (reason, OUT))?;
        let flow = Flow {
            translated: Translated::FOR_POD,
            ..read.expect("it is not link-local")
        };
        self.forward(out, flow, &sender, now)
    }

    /// Checks the policy for a packet of a pod, and forwards it.
    fn forward(
        &mut self,
        out: &mut Expected,
        mut flow: Flow,
        sender: &Endpoint,
        now: u64,
    ) -> Result<(), Dropped> {
        if let Some(receiver) = self.endpoints.get(&flow.destination).copied() {
            let status = self.admit(sender, OUT, &mut flow, receiver.identity, now)?;
            if status.contains(ConntrackStatus::TRANSLATED) {
                return self.external_reply(out, None, now);
            }
            self.count(out, Reason::FORWARDED, OUT);
            let status = self.admit(&receiver, IN, &mut flow, sender.identity, now)?;
            if flow.ttl <= 1 && flow.translated == Translated::NOT {
                self.drop_with_error(
                    out,
                    &flow,
                    IcmpError::TimeExceeded,
                    (Reason::TTL_EXCEEDED, OUT),
                );
                return Ok(());
            }
            return self.deliver_to_pod(out, &flow, &receiver, status);
        }
        let entry = self.ipcache_entry(&flow.destination);
        let status = self.admit(sender, OUT, &mut flow, entry.identity, now)?;
        if status.contains(ConntrackStatus::TRANSLATED) {
            return self.external_reply(out, None, now);
        }
        let port = u32::from(u16::from_be_bytes(flow.destination_port));
        if flow.policy_protocol == UDP
            && port == self.config.overlay_port
            && !is_allocated(entry.identity)
        {
            return Err((Reason::ENCAPSULATION_PROHIBITED, OUT));
        }
        if entry.node != NodeNumber::NONE {
            out.action = TrialAction::Redirect;
            if !self.is_direct() {
                self.tunnel_to(entry.node)?;
                if flow.translated == Translated::NOT
                    && self.drop_if_too_big(out, &flow, entry.node)?
                {
                    return Ok(());
                }
                out.mark = TUNNEL_KEY_SET;
            }
        }
        self.count(out, Reason::FORWARDED, OUT);
        Ok(())
    }

    /// Whether a fragment waits for the first one. Copies that would release it arrive at no program of a trial.
    pub(super) fn is_held(&self, out: &mut Expected, flow: &Flow) -> bool {
        let is_held = must_wait(&self.tables, flow);
        if is_held {
            out.action = TrialAction::Drop;
        }
        is_held
    }

    /// Neighbour discovery of a pod.
    fn ndp(&self, arrival: &Arrival, out: &mut Expected) -> Result<(), Reason> {
        let is_own = |address: &Address| {
            self.endpoints
                .get(address)
                .is_some_and(|endpoint| endpoint.interface == arrival.interface)
        };
        let gateway = self.config.router6;
        let target = match ndp::check(&arrival.frame[..], &gateway, is_own)? {
            NdpAction::Advertise(target) => target,
            NdpAction::Pass => return Ok(()),
            NdpAction::Ignore => {
                out.action = TrialAction::Drop;
                return Ok(());
            }
        };
        let asked: [u8; 6] = arrival.frame[..6]
            .try_into()
            .expect("a frame has link-layer addresses");
        let mac = match self.endpoints.get(&target) {
            Some(endpoint) => endpoint.host_mac,
            None if asked[0] & 1 != 0 => return Ok(()),
            None => asked,
        };
        answer(&mut out.frame, &ndp::advertisement(&gateway, &target, mac));
        out.frame[6..12].copy_from_slice(&mac);
        out.action = TrialAction::Redirect;
        Ok(())
    }

    /// Drops a packet and sends an ICMP error from the pods' gateway. Returns whether an error may be sent.
    pub(super) fn drop_with_error(
        &mut self,
        out: &mut Expected,
        flow: &Flow,
        error: IcmpError,
        dropped: Dropped,
    ) -> bool {
        let NodeConfig {
            router, router6, ..
        } = self.config;
        self.drop_with_error_from(
            out,
            flow,
            if flow.version == 4 { router } else { router6 },
            error,
            dropped,
        )
    }

    /// Like [`Model::drop_with_error`], with a choice of the source address.
    pub(super) fn drop_with_error_from(
        &mut self,
        out: &mut Expected,
        flow: &Flow,
        source: Address,
        error: IcmpError,
        (reason, direction): Dropped,
    ) -> bool {
        self.count(out, reason, direction);
        out.action = TrialAction::Drop;
        if flow.is_error() || flow.fragment == Fragment::LATER {
            return false;
        }
        if flow.version == 6 && out.frame.len() < 14 + 4 * icmp_error::QUOTED6 {
            out.frame.resize(14 + 4 * icmp_error::QUOTED6, 0);
        }
        let frame = &out.frame[..];
        let words = if flow.version == 4 {
            let source = source.ipv4().expect("an IPv4 address");
            // Packets with IP options get no error.
            let quoted = frame.words(14).filter(|_| frame[14] == 0x45);
            quoted.map(|quoted| icmp_error::error4(source, error.header(4), &quoted).to_vec())
        } else {
            let quoted = frame.words(14);
            quoted.map(|quoted| icmp_error::error6(&source, error.header(6), &quoted).to_vec())
        };
        let Some(words) = words else { return false };
        answer(&mut out.frame, &words);
        out.action = TrialAction::Redirect;
        true
    }

    fn to_pod(&mut self, arrival: &Arrival, out: &mut Expected, now: u64) -> Result<(), Dropped> {
        let Some(mut flow) = read(&arrival.frame).map_err(|reason| (reason, IN))? else {
            return Ok(());
        };
        let receiver = self.endpoints.get(&flow.destination).copied();
        let receiver = receiver
            .filter(|receiver| receiver.interface == arrival.interface)
            .ok_or((Reason::UNKNOWN_TARGET, IN))?;
        let spoofed = Err((Reason::INVALID_SOURCE, IN));
        let peer = match self.endpoints.get(&flow.source) {
            Some(sender) if sender.interface == arrival.arrival_interface => sender.identity,
            Some(_) => return spoofed,
            None => match self.sender_entry(&flow.source) {
                entry if entry.node != NodeNumber::NONE => return spoofed,
                _ if arrival.arrival_interface != 0 && self.is_error_of_tunnelled(&flow) => {
                    return spoofed;
                }
                _ if arrival.arrival_interface == 0 => identity::HOST,
                entry if entry.identity == identity::HOST => identity::WORLD,
                entry => entry.identity,
            },
        };
        if self
            .admit(&receiver, IN, &mut flow, peer, now)?
            .contains(ConntrackStatus::TRANSLATED)
        {
            self.reverse_dnat(out, &flow, &receiver)
                .map_err(|reason| (reason, IN))?;
        }
        self.count(out, Reason::FORWARDED, IN);
        Ok(())
    }

    fn to_overlay(
        &mut self,
        arrival: &Arrival,
        out: &mut Expected,
        now: u64,
    ) -> Result<(), Dropped> {
        if arrival.mark == TUNNEL_KEY_SET {
            out.mark = 0;
            return Ok(());
        }
        let Some(mut flow) = read(&arrival.frame).map_err(|reason| (reason, OUT))? else {
            out.action = TrialAction::Drop;
            return Ok(());
        };
        let pod = self.endpoints.get(&flow.source);
        let is_node = self.is_of_node(&flow.source)
            || self.ipcache_entry(&flow.source).identity == identity::HOST;
        if !pod.map_or(is_node, |sender| {
            sender.interface == arrival.arrival_interface
        }) {
            return Err((Reason::INVALID_SOURCE, OUT));
        }
        if pod.is_none() && arrival.arrival_interface == 0 {
            self.reverse_dnat_external(out, &mut flow, now)
                .map_err(|reason| (reason, OUT))?;
        }
        self.tunnel_to(self.ipcache_entry(&flow.destination).node)?;
        self.count(out, Reason::FORWARDED, OUT);
        Ok(())
    }

    fn from_overlay(
        &mut self,
        arrival: &Arrival,
        out: &mut Expected,
        now: u64,
    ) -> Result<(), Dropped> {
        let tunnel = arrival.tunnel.filter(|_| self.accepts_simulated_tunnels);
        let (claimed, tunnel_source) = tunnel.ok_or((Reason::INVALID_TUNNEL_KEY, IN))?;
        let flow = read(&arrival.frame).map_err(|reason| (reason, IN))?;
        let mut flow = flow.ok_or((Reason::UNSUPPORTED_PROTOCOL, IN))?;
        let claimed = sender::check(
            &self.tables,
            &flow.source,
            &tunnel_source,
            claimed,
            self.config.cluster_shift,
        )
        .map_err(|reason| (reason, IN))?;
        if flow.is_error()
            && self.ipcache_entry(&flow.origin).node != self.ipcache_entry(&flow.source).node
        {
            return Err((Reason::UNKNOWN_SENDER, IN));
        }
        if self.is_held(out, &flow) {
            return Ok(());
        }
        if let Some(receiver) = self.endpoints.get(&flow.destination).copied() {
            if self.ipcache_entry(&flow.source).node == NodeNumber::NONE {
                return Ok(());
            }
            let status = self.admit(&receiver, IN, &mut flow, claimed, now)?;
            if flow.ttl <= 1 {
                if self.drop_with_error(
                    out,
                    &flow,
                    IcmpError::TimeExceeded,
                    (Reason::TTL_EXCEEDED, IN),
                ) {
                    out.mark = TUNNEL_KEY_SET;
                }
                return Ok(());
            }
            return self.deliver_to_pod(out, &flow, &receiver, status);
        }
        if !self.is_of_node(&flow.destination)
            && self.ipcache_entry(&flow.destination).identity != identity::HOST
        {
            return Err((Reason::UNKNOWN_TARGET, IN));
        }
        if claimed == identity::REMOTE_NODE && self.is_probe(&flow) {
            self.count(out, Reason::FORWARDED, IN);
            reply_to_probe(&mut out.frame, &flow).map_err(|reason| (reason, IN))?;
            (out.action, out.mark) = (TrialAction::Redirect, TUNNEL_KEY_SET);
            return Ok(());
        }
        if self.may_be_external(&flow) {
            return self.external_reply(out, Some(claimed), now);
        }
        self.forget_external_flow(&flow);
        self.count(out, Reason::FORWARDED, IN);
        Ok(())
    }

    fn from_uplink(
        &mut self,
        arrival: &Arrival,
        out: &mut Expected,
        now: u64,
    ) -> Result<(), Dropped> {
        // Invalid packets that are not for pods are left to the stack.
        let Ok(Some(mut flow)) = read(&arrival.frame) else {
            return Ok(());
        };
        let spoofed = Err((Reason::INVALID_SOURCE, IN));
        if self.endpoints.contains_key(&flow.source) {
            return spoofed;
        }
        let Some(receiver) = self.endpoints.get(&flow.destination).copied() else {
            return self.uplink_to_node(out, flow, now);
        };
        let sender = self.sender_entry(&flow.source);
        if sender.identity == identity::HOST || self.is_behind_tunnel(&flow) {
            return spoofed;
        }
        // The model does not masquerade pods, so the stack forwards packets from outside.
        if self.is_held(out, &flow) || sender.node == NodeNumber::NONE {
            return Ok(());
        }
        let status = self.admit(&receiver, IN, &mut flow, sender.identity, now)?;
        if flow.ttl <= 1 {
            self.drop_with_error(
                out,
                &flow,
                IcmpError::TimeExceeded,
                (Reason::TTL_EXCEEDED, IN),
            );
            return Ok(());
        }
        self.deliver_to_pod(out, &flow, &receiver, status)
    }

    /// Whether the sender of a packet is reached through a tunnel, so that it may not use the underlay.
    pub(super) fn is_behind_tunnel(&self, flow: &Flow) -> bool {
        let is_tunnelled = self.ipcache_entry(&flow.source).node != NodeNumber::NONE;
        !self.is_direct() && (is_tunnelled || self.is_error_of_tunnelled(flow))
    }

    fn is_error_of_tunnelled(&self, flow: &Flow) -> bool {
        flow.is_error() && self.ipcache_entry(&flow.origin).node != NodeNumber::NONE
    }

    fn to_uplink(
        &mut self,
        arrival: &Arrival,
        out: &mut Expected,
        now: u64,
    ) -> Result<(), Dropped> {
        let Ok(Some(mut flow)) = read(&arrival.frame) else {
            return Ok(());
        };
        match self.endpoints.get(&flow.source) {
            Some(sender) if sender.interface != arrival.arrival_interface => {
                Err((Reason::INVALID_SOURCE, OUT))
            }
            Some(_) => Ok(()),
            None => {
                let is_reply = self
                    .reverse_dnat_external(out, &mut flow, now)
                    .map_err(|reason| (reason, OUT))?;
                if !is_reply && may_open_connection(&flow) && self.is_unused(&flow.destination) {
                    self.refuse(out, &flow, OUT);
                }
                Ok(())
            }
        }
    }

    /// A tunnel key that matches the source of a frame, if there is one.
    pub(super) fn fitting_tunnel(&self, frame: &[u8]) -> Option<(u32, Address)> {
        let flow = read(frame).ok()??;
        let entry = self.tables.addresses.get(&flow.source)?;
        let node = self.tables.nodes.get(&entry.node)?;
        Some((entry.identity & identity::MAX, node.underlay))
    }

    pub(super) fn ipcache_entry(&self, address: &Address) -> IpcacheEntry {
        let world = IpcacheEntry {
            identity: identity::WORLD,
            node: NodeNumber::NONE,
        };
        ipcache_entry(&self.tables, address).unwrap_or(world)
    }

    /// Identity and node of a sender: in a service CIDR, it belongs to the world.
    pub(super) fn sender_entry(&self, address: &Address) -> IpcacheEntry {
        let entry = self.ipcache_entry(address);
        let identity = if entry.identity == identity::UNKNOWN {
            identity::WORLD
        } else {
            entry.identity
        };
        IpcacheEntry { identity, ..entry }
    }

    /// Whether an address is in a service CIDR.
    pub(super) fn is_unused(&self, address: &Address) -> bool {
        self.ipcache_entry(address).identity == identity::UNKNOWN
    }

    pub(super) fn is_direct(&self) -> bool {
        self.config.flags & NodeConfig::DIRECT != 0
    }

    pub(super) fn is_probe(&self, flow: &Flow) -> bool {
        flow.may_be_probe() && [self.config.health, self.config.health6].contains(&flow.destination)
    }

    pub(super) fn is_of_node(&self, address: &Address) -> bool {
        let NodeConfig {
            router,
            health,
            router6,
            health6,
            ..
        } = self.config;
        [router, health, router6, health6].contains(address)
    }

    /// The underlay address of a node.
    pub(super) fn tunnel_to(&self, node: NodeNumber) -> Result<Address, Dropped> {
        let node = self.tables.node(node).filter(|_| node != NodeNumber::NONE);
        let end = node.map(|node| node.underlay).filter(|end| !end.is_none());
        end.ok_or((Reason::NO_TUNNEL_ENDPOINT, OUT))
    }

    pub(super) fn admit(
        &self,
        endpoint: &Endpoint,
        direction: Direction,
        flow: &mut Flow,
        peer: u32,
        now: u64,
    ) -> Result<ConntrackStatus, Dropped> {
        admit(
            &self.tables,
            endpoint,
            direction,
            flow,
            peer,
            now,
            self.config.cluster_shift,
        )
        .map_err(|reason| (reason, direction))
    }

    pub(super) fn count(&mut self, out: &mut Expected, reason: Reason, direction: Direction) {
        let count = self.counts.entry((reason, direction)).or_default();
        count.packets += 1;
        count.bytes += out.frame.len() as u64;
        out.counted = Some((reason, direction));
    }
}
