//! Drops a packet for each drop reason, and fails if a reason is never used.

#![expect(
    clippy::wrong_self_convention,
    reason = "methods have the names of the hook programs"
)]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use landbridge_bpf_loader::maps::{
    Address, Backend, ConnectionEntry, Direction, Endpoint, Fault, FaultTarget, InjectedFault,
    IpcacheEntry, NodeConfig, NodeEntry, NodeNumber, PeerKind, PolicyEntry, PolicyKey, PolicySet,
    PolicyVerdict, Reason, ServiceKey, ServiceSettings, Step, identity,
};
use landbridge_bpf_loader::{Build, Trial, TrialAction, TrialPacket};
use landbridge_bpf_verdict::conntrack::new_entry;
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{SIZES, identity_of, one_node, open_datapath};
use super::packets::{
    self, ACK, DONT_FRAGMENT, FIN, GRE, ICMP, ICMP6, Ip, ROUTING, RST, SYN, TCP, UDP,
};
use super::services::run_client;
use super::trial;

const POD: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 10);
const NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 11);
const FAR: Ipv4Addr = Ipv4Addr::new(10, 2, 1, 10);
const LOST: Ipv4Addr = Ipv4Addr::new(10, 3, 1, 10);
const UNDERLAY: Ipv4Addr = Ipv4Addr::new(172, 30, 2, 1);
const NODE: Ipv4Addr = Ipv4Addr::new(172, 30, 1, 1);
const WORLD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);
const OTHER_SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 2);
const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;

/// The drop reasons that have occurred.
#[derive(Default)]
struct Seen(BTreeSet<Reason>);

impl Seen {
    /// Runs a program on a packet, and expects this reason and the matching action.
    fn expect_end(
        &mut self,
        trial: &Trial,
        program: &'static str,
        packet: &TrialPacket<'_>,
        (reason, direction): (Reason, Direction),
    ) {
        let action = self.expect_count(trial, program, packet, (reason, direction));
        assert_eq!(
            action == TrialAction::Drop,
            reason != Reason::FORWARDED,
            "{}",
            reason.name()
        );
    }

    /// Runs a program on a packet, and expects this reason in the counters. Returns the action.
    fn expect_count(
        &mut self,
        trial: &Trial,
        program: &'static str,
        packet: &TrialPacket<'_>,
        (reason, direction): (Reason, Direction),
    ) -> TrialAction {
        let count = || trial.maps.count(reason, direction).unwrap();
        let before = count();
        let result = trial.run(program, packet).unwrap();
        let after = count();
        let name = reason.name();
        assert_eq!(
            after.packets,
            before.packets + 1,
            "{name}: {:?}",
            trial.maps.counts()
        );
        assert_eq!(
            after.bytes,
            before.bytes + packet.frame.len() as u64,
            "{name}"
        );
        self.0.insert(reason);
        result.action
    }

    /// Expects that a pod gets an ICMP error for a packet.
    fn expect_icmp_error(&mut self, trial: &Trial, frame: &[u8], reason: Reason) {
        let action = self.expect_count(trial, "from_pod", &TrialPacket::new(frame), (reason, OUT));
        assert_eq!(
            action,
            TrialAction::Redirect,
            "an ICMP error: {}",
            reason.name()
        );
    }

    /// Runs `to_uplink` on a packet of a pod.
    fn to_uplink(&mut self, trial: &Trial, frame: &[u8], reason: Reason) {
        let arrival_interface = trial::INTERFACE;
        self.expect_end(
            trial,
            "to_uplink",
            &TrialPacket {
                arrival_interface,
                ..TrialPacket::new(frame)
            },
            (reason, OUT),
        );
    }

    /// Runs `from_pod` on a packet.
    fn from_pod(&mut self, trial: &Trial, frame: &[u8], reason: Reason, direction: Direction) {
        self.expect_end(
            trial,
            "from_pod",
            &TrialPacket::new(frame),
            (reason, direction),
        );
    }

    /// Runs `from_overlay` on a packet from the node at [`UNDERLAY`].
    fn from_overlay(&mut self, trial: &Trial, frame: &[u8], claimed: u32, reason: Reason) {
        let tunnel = Some((claimed, UNDERLAY.into()));
        self.expect_end(
            trial,
            "from_overlay",
            &TrialPacket {
                tunnel,
                ..TrialPacket::new(frame)
            },
            (reason, IN),
        );
    }
}

/// A pod without policy, its neighbour with rules, a pod of another node, and one of an unknown node.
fn node(build: Build) -> Trial {
    let mut trial = Trial::load(build, trial::config(), &SIZES).unwrap();
    fill(&mut trial);
    trial
}

fn fill(trial: &mut Trial) {
    let pod = |interface: u32, number: u32, ingress: u32| Endpoint {
        interface,
        identity: identity_of(1, number),
        ingress: PolicySet(ingress),
        ..Endpoint::default()
    };
    let tables = &mut trial.maps;
    for address in [POD.into(), trial::v6(1, 10)] {
        tables
            .endpoints()
            .upsert(&address, &pod(trial::INTERFACE, 300, 0))
            .unwrap();
    }
    tables
        .endpoints()
        .upsert(&NEIGHBOUR.into(), &pod(7, 301, 9))
        .unwrap();
    for (address, node) in [(FAR, 1), (LOST, 2)] {
        let entry = IpcacheEntry {
            identity: identity_of(2, 300),
            node: NodeNumber(node),
        };
        tables.ipcache().upsert(&address.into(), &entry).unwrap();
    }
    tables
        .nodes()
        .set(
            NodeNumber(1),
            NodeEntry {
                underlay: UNDERLAY.into(),
                cluster: 2,
                renumbered_bits: 0,
                mtu: 0,
            },
        )
        .unwrap();
    for (protocol, verdict) in [(UDP, PolicyVerdict::Deny), (ICMP, PolicyVerdict::Allow)] {
        let key = PolicyKey {
            set: PolicySet(9),
            protocol,
            kind: PeerKind::Any as u8,
            ..PolicyKey::default()
        };
        tables
            .policy()
            .upsert(
                &key,
                &PolicyEntry {
                    verdict: verdict as u8,
                    ..PolicyEntry::default()
                },
            )
            .unwrap();
    }
}

fn segment(source: Ipv4Addr, destination: Ipv4Addr) -> Vec<u8> {
    Ip::new(source, destination, TCP).frame(&packets::tcp(40_000, 443, SYN, b""))
}

fn drop_in_from_pod(seen: &mut Seen) {
    let trial = node(Build::Released);
    let datagram = packets::udp(40_000, 53, b"");
    let ping = packets::icmp(8, 0, [0, 7, 0, 1], b"");
    seen.from_pod(&trial, &segment(POD, FAR), Reason::FORWARDED, OUT);
    seen.from_pod(&trial, &segment(FAR, POD), Reason::INVALID_SOURCE, OUT);
    seen.from_pod(&trial, &segment(POD, NEIGHBOUR), Reason::POLICY_DENIED, IN);
    let denied = Ip::new(POD, NEIGHBOUR, UDP).frame(&datagram);
    seen.from_pod(&trial, &denied, Reason::POLICY_DENIED_BY_DENYLIST, IN);
    seen.from_pod(
        &trial,
        &segment(POD, FAR)[..40],
        Reason::INVALID_PACKET,
        OUT,
    );
    seen.from_pod(
        &trial,
        &packets::ethernet([0x88, 0xcc], &[0; 60]),
        Reason::UNSUPPORTED_PROTOCOL,
        OUT,
    );
    let impossible = packets::tcp(40_000, 443, SYN | FIN, b"");
    seen.from_pod(
        &trial,
        &Ip::new(POD, FAR, TCP).frame(&impossible),
        Reason::INVALID_CONNECTION,
        OUT,
    );
    seen.from_pod(
        &trial,
        &Ip::new(POD, FAR, GRE).frame(&[0; 32]),
        Reason::UNKNOWN_TRANSPORT,
        OUT,
    );
    let piece = Ip {
        fragment: 1,
        ..Ip::new(WORLD, POD, UDP)
    }
    .frame(&datagram);
    seen.expect_end(
        &trial,
        "to_pod",
        &TrialPacket::new(&piece),
        (Reason::FRAGMENT_NOT_FOUND, IN),
    );
    let large = packets::udp(40_000, 53, &[0; trial::OVERLAY_MTU as usize]);
    let large = Ip {
        fragment: DONT_FRAGMENT,
        ..Ip::new(POD, FAR, UDP)
    }
    .frame(&large);
    seen.expect_icmp_error(&trial, &large, Reason::FRAGMENTATION_NEEDED);
    let tunnel = packets::udp(40_000, trial::OVERLAY_PORT, b"");
    seen.from_pod(
        &trial,
        &Ip::new(POD, WORLD, UDP).frame(&tunnel),
        Reason::ENCAPSULATION_PROHIBITED,
        OUT,
    );
    let between = |protocol| {
        let [pod, far] = [trial::v6(1, 10), trial::v6(2, 10)].map(IpAddr::from);
        Ip::new(pod, far, protocol)
    };
    let source_route = between(ROUTING).frame(&[TCP, 2, 0, 1, 0, 0, 0, 0]);
    seen.from_pod(&trial, &source_route, Reason::INVALID_EXTENSION_HEADER, OUT);
    let advertised_router = between(ICMP6).frame(&packets::icmp(134, 0, [64, 0, 1, 0], &[0; 8]));
    seen.from_pod(&trial, &advertised_router, Reason::FORBIDDEN_ICMP6, OUT);
    seen.from_pod(&trial, &segment(POD, LOST), Reason::NO_TUNNEL_ENDPOINT, OUT);
    let last_hop = Ip {
        ttl: 1,
        ..Ip::new(POD, NEIGHBOUR, ICMP)
    }
    .frame(&ping);
    seen.expect_icmp_error(&trial, &last_hop, Reason::TTL_EXCEEDED);
    // The shortest possible datagram.
    let itself = IpAddr::from(trial::v6(1, 10));
    let last_hop = Ip {
        ttl: 1,
        ..Ip::new(itself, itself, UDP)
    }
    .frame(&datagram);
    seen.expect_icmp_error(&trial, &last_hop, Reason::TTL_EXCEEDED);
    let lost = segment(NEIGHBOUR, LOST);
    seen.expect_end(
        &trial,
        "to_pod",
        &TrialPacket::new(&lost),
        (Reason::UNKNOWN_TARGET, IN),
    );
    seen.expect_end(
        &trial,
        "from_overlay",
        &TrialPacket::new(&lost),
        (Reason::INVALID_TUNNEL_KEY, IN),
    );
}

fn drop_in_from_overlay(seen: &mut Seen) {
    let trial = node(Build::Trial(None));
    let frame = segment(FAR, POD);
    seen.from_overlay(&trial, &frame, identity_of(2, 300), Reason::FORWARDED);
    seen.from_overlay(&trial, &frame, identity::HOST, Reason::INVALID_IDENTITY);
    seen.from_overlay(
        &trial,
        &segment(LOST, POD),
        identity_of(2, 300),
        Reason::UNKNOWN_SENDER,
    );
}

/// Reasons that concern the translation of services.
fn drop_for_services(seen: &mut Seen) {
    let mut trial = node(Build::Trial(None));
    let port = 443u16.to_be_bytes();
    let backend = Backend::new(FAR.into(), port, 2);
    let local = Backend::new(POD.into(), port, 1);
    for (service, scope, backend) in [
        (SERVICE, ServiceKey::INTERNAL, backend),
        (OTHER_SERVICE, ServiceKey::EXTERNAL, local),
    ] {
        let key = ServiceKey {
            address: service.into(),
            port,
            protocol: TCP,
            scope,
        };
        trial
            .maps
            .services()
            .set(key, ServiceSettings::default(), &[backend])
            .unwrap();
    }
    seen.from_pod(&trial, &segment(POD, SERVICE), Reason::FORWARDED, OUT);
    // A client outside calls a service, and then its backend from the same port.
    let client = Ipv4Addr::new(198, 51, 100, 1);
    seen.expect_end(
        &trial,
        "from_uplink",
        &TrialPacket::new(&segment(client, OTHER_SERVICE)),
        (Reason::FORWARDED, IN),
    );
    seen.expect_end(
        &trial,
        "to_pod",
        &TrialPacket::new(&segment(client, POD)),
        (Reason::CONNECTION_CONFLICT, IN),
    );
    let flows = trial.maps.service_flows().entries().unwrap();
    for key in flows.keys() {
        trial.maps.service_flows().remove(key).unwrap();
    }
    let answer = Ip::new(FAR, POD, TCP).frame(&packets::tcp(443, 40_000, SYN | ACK, b""));
    seen.from_overlay(
        &trial,
        &answer,
        identity_of(2, 300),
        Reason::SERVICE_FLOW_EXPIRED,
    );
}

/// Reasons that concern the tries of a connection.
fn drop_for_tries(seen: &mut Seen) {
    let mut trial = node(Build::Trial(None));
    let port = 443u16.to_be_bytes();
    let backends = [443u16, 444].map(|port| Backend::new(FAR.into(), port.to_be_bytes(), 2));
    let key = ServiceKey {
        address: SERVICE.into(),
        port,
        protocol: TCP,
        scope: ServiceKey::INTERNAL,
    };
    let settings = ServiceSettings {
        tries: 2,
        ..ServiceSettings::default()
    };
    trial.maps.services().set(key, settings, &backends).unwrap();
    seen.from_pod(&trial, &segment(POD, SERVICE), Reason::FORWARDED, OUT);
    let flows = trial.maps.service_flows().entries().unwrap();
    let chosen = flows
        .values()
        .find(|flow| flow.address == FAR.into())
        .unwrap()
        .port;
    let mut refusal = packets::tcp(u16::from_be_bytes(chosen), 40_000, RST | ACK, b"");
    // It acknowledges the SYN.
    refusal[11] = 2;
    seen.from_overlay(
        &trial,
        &Ip::new(FAR, POD, TCP).frame(&refusal),
        identity_of(2, 300),
        Reason::TRIED_ELSEWHERE,
    );
}

/// A service without allowed external sources.
fn drop_for_restricted_services(seen: &mut Seen) {
    let mut trial = node(Build::Released);
    let port = 443u16.to_be_bytes();
    let key = ServiceKey {
        address: SERVICE.into(),
        port,
        protocol: TCP,
        scope: ServiceKey::EXTERNAL,
    };
    let settings = ServiceSettings {
        is_restricted: true,
        ..ServiceSettings::default()
    };
    trial
        .maps
        .services()
        .set(key, settings, &[Backend::new(POD.into(), port, 1)])
        .unwrap();
    let call = segment(WORLD, SERVICE);
    seen.expect_end(
        &trial,
        "from_uplink",
        &TrialPacket::new(&call),
        (Reason::FORBIDDEN_SOURCE, IN),
    );
}

/// A missing tail call.
fn drop_for_missing_tail_calls(seen: &mut Seen) {
    let mut trial = node(Build::Released);
    let key = ServiceKey {
        address: SERVICE.into(),
        port: 443u16.to_be_bytes(),
        protocol: TCP,
        scope: 0,
    };
    trial
        .maps
        .services()
        .set(key, ServiceSettings::default(), &[])
        .unwrap();
    seen.expect_icmp_error(&trial, &segment(POD, SERVICE), Reason::NO_SERVICE_BACKEND);
    trial.remove_step(Step::PodDnat).unwrap();
    seen.from_pod(
        &trial,
        &segment(POD, SERVICE),
        Reason::MISSED_TAIL_CALL,
        OUT,
    );
}

/// The programs write to an invalid position.
fn drop_for_refused_writes(seen: &mut Seen) {
    let trial = node(Build::Trial(Some(InjectedFault::RefusedWrite)));
    let ping = Ip::new(POD, NEIGHBOUR, ICMP).frame(&packets::icmp(8, 0, [0, 7, 0, 1], b""));
    seen.from_pod(&trial, &ping, Reason::WRITE_FAILED, IN);
}

/// A fault of a drill.
fn drop_for_drills(seen: &mut Seen) {
    let mut trial = node(Build::Released);
    let fault = Fault {
        deadline: u64::MAX,
        loss: Fault::ALL,
        flags: Fault::TO,
        ..Fault::default()
    };
    trial.maps.faults().upsert(&0, &fault).unwrap();
    trial
        .maps
        .fault_targets()
        .upsert(&FaultTarget::cluster(2), &1)
        .unwrap();
    let request = segment(POD, FAR);
    seen.expect_end(
        &trial,
        "fault_out",
        &TrialPacket::new(&request),
        (Reason::INJECTED_BY_DRILL, OUT),
    );
}

fn drop_for_full_maps(seen: &mut Seen) {
    let mut trial = trial::without_room_for_connections(trial::config());
    fill(&mut trial);
    seen.from_pod(
        &trial,
        &segment(POD, FAR),
        Reason::CONNECTION_NOT_TRACKED,
        OUT,
    );
}

/// A node with a single masquerading port.
fn drop_for_masquerading(seen: &mut Seen) {
    let config = NodeConfig {
        uplinks: trial::uplinks(NODE),
        flags: NodeConfig::MASQUERADE,
        masquerade_ports: [20_000; 2],
        ..trial::config()
    };
    let mut trial = Trial::load(Build::Released, config, &SIZES).unwrap();
    fill(&mut trial);
    seen.from_pod(&trial, &segment(POD, WORLD), Reason::FORWARDED, OUT);
    let arrival_interface = trial::INTERFACE;
    let first = segment(POD, WORLD);
    let first = TrialPacket {
        arrival_interface,
        ..TrialPacket::new(&first)
    };
    assert_eq!(
        trial.run("to_uplink", &first).unwrap().action,
        TrialAction::Pass
    );
    // A half-open connection would lose its port to the next one.
    for (key, entry) in trial.maps.connections().entries().unwrap() {
        let now = u64::try_from(trial::now().as_nanos()).unwrap();
        let established = new_entry(key.protocol, entry.peer, ConnectionEntry::REPLIED, now);
        trial.maps.connections().upsert(&key, &established).unwrap();
    }
    let other = Ip::new(POD, WORLD, TCP).frame(&packets::tcp(40_001, 443, SYN, b""));
    seen.to_uplink(&trial, &other, Reason::NO_MASQUERADE_PORT);
    let unasked = Ip::new(POD, WORLD, ICMP).frame(&packets::icmp(0, 0, [0, 7, 0, 1], b""));
    seen.to_uplink(&trial, &unasked, Reason::MASQUERADE_UNSUPPORTED);
}

#[test]
fn every_drop_reason_occurs() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut seen = Seen::default();
    drop_in_from_pod(&mut seen);
    drop_in_from_overlay(&mut seen);
    drop_for_services(&mut seen);
    drop_for_tries(&mut seen);
    drop_for_restricted_services(&mut seen);
    drop_for_missing_tail_calls(&mut seen);
    drop_for_refused_writes(&mut seen);
    drop_for_drills(&mut seen);
    let (_lab, host) = one_node("reasons");
    drop_for_full_maps(&mut seen);
    drop_for_masquerading(&mut seen);

    // A socket that connects to a service without backends.
    let mut datapath = open_datapath(&host, Build::Released);
    let service = SERVICE;
    let key = ServiceKey {
        address: Address::from(service),
        port: [0, 80],
        protocol: TCP,
        scope: 0,
    };
    datapath
        .services()
        .set(key, ServiceSettings::default(), &[])
        .unwrap();
    assert_eq!(
        run_client(&host, &format!("connect {service}:80")),
        "ConnectionRefused"
    );
    assert_eq!(
        datapath
            .count(Reason::NO_SERVICE_BACKEND, OUT)
            .unwrap()
            .packets,
        1
    );
    seen.0.insert(Reason::NO_SERVICE_BACKEND);
    // It needs a route into the tunnel; see `encryption`.
    seen.0.insert(Reason::UNENCRYPTED);
    // It needs allowances; see `connection_retries`.
    seen.0.insert(Reason::CONNECTION_LIMIT);
    // See `fences`.
    seen.0.insert(Reason::REUSED_ADDRESS);
    // See `xdp`.
    seen.0.extend([Reason::PREFILTERED, Reason::PACING_HORIZON]);
    // They need a proxy; see `dns_policies` and `layer7::mtls`.
    seen.0.extend([
        Reason::NO_PROXY,
        Reason::RATE_LIMITED,
        Reason::AUTHENTICATION_REQUIRED,
    ]);

    let unseen: Vec<&str> = Reason::ALL
        .iter()
        .filter(|reason| !seen.0.contains(reason))
        .map(|reason| reason.name())
        .collect();
    assert!(
        unseen.is_empty(),
        "no packet was dropped for these reasons: {unseen:?}"
    );
}
