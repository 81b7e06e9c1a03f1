//! Services by packet, tested with crafted packets.

use std::net::{IpAddr, Ipv4Addr};

use landbridge_bpf_loader::maps::{
    Backend, Direction, Endpoint, IpcacheEntry, NodeConfig, NodeEntry, NodeNumber, Reason,
    ServiceFlowKey, ServiceKey, Step,
};
use landbridge_bpf_loader::{Build, Trial, TrialAction, TrialPacket, TrialResult};
use landbridge_lab::requirement::{Requirement, met};

use super::super::fixture::{SIZES, addresses, identity_of};
use super::super::packets::{self, ACK, DONT_FRAGMENT, ICMP, Ip, SYN, TCP, checksum};
use super::super::trial;
use super::SETTINGS;

const POD: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 10);
const FIRST: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 11);
const SECOND: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 12);
const FAR: Ipv4Addr = Ipv4Addr::new(10, 2, 1, 10);
const WORLD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const UNDERLAY: Ipv4Addr = Ipv4Addr::new(172, 30, 2, 1);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 7);
const HAIRPIN: Ipv4Addr = Ipv4Addr::new(169, 254, 42, 1);
// Ports of the client, the service and the backend.
const CLIENT_PORT: u16 = 40_000;
const PORT: u16 = 80;
const BACKEND_PORT: u16 = 8080;
const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;

/// Three pods of this node on one interface, and one of another node.
fn node(build: Build) -> Trial {
    let config = NodeConfig {
        flags: NodeConfig::MASQUERADE,
        ..trial::config()
    };
    let mut trial = Trial::load(build, config, &SIZES).unwrap();
    for (address, number) in [(POD, 300), (FIRST, 301), (SECOND, 302)] {
        let identity = identity_of(1, number);
        let endpoint = Endpoint {
            interface: trial::INTERFACE,
            identity,
            ..Endpoint::default()
        };
        trial
            .maps
            .endpoints()
            .upsert(&address.into(), &endpoint)
            .unwrap();
    }
    let far = IpcacheEntry {
        identity: identity_of(2, 300),
        node: NodeNumber(1),
    };
    trial.maps.ipcache().upsert(&FAR.into(), &far).unwrap();
    trial
        .maps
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
    trial
}

fn serve(trial: &mut Trial, service: Ipv4Addr, backends: &[IpAddr]) {
    let key = ServiceKey {
        address: service.into(),
        port: PORT.to_be_bytes(),
        protocol: TCP,
        scope: 0,
    };
    let port = BACKEND_PORT.to_be_bytes();
    let backends: Vec<Backend> = backends
        .iter()
        .map(|address| Backend::new((*address).into(), port, 1))
        .collect();
    trial.maps.services().set(key, SETTINGS, &backends).unwrap();
}

fn run(trial: &Trial, program: &'static str, frame: &[u8]) -> TrialResult {
    let tunnel = Some((identity_of(2, 300), UNDERLAY.into()));
    trial
        .run(
            program,
            &TrialPacket {
                tunnel,
                ..TrialPacket::new(frame)
            },
        )
        .unwrap()
}

/// A packet from the client to a service.
fn call(service: Ipv4Addr, port: u16, flags: u8) -> Vec<u8> {
    Ip::new(POD, service, TCP).frame(&packets::tcp(port, PORT, flags, b"data"))
}

/// A reply of a backend to the client that it sees.
fn answer(backend: Ipv4Addr, client: Ipv4Addr) -> Vec<u8> {
    let segment = packets::tcp(BACKEND_PORT, CLIENT_PORT, SYN | ACK, b"data");
    Ip::new(backend, client, TCP).frame(&segment)
}

/// Source and destination of a segment; an error if a checksum is wrong.
fn ends(frame: &[u8]) -> Result<[(IpAddr, u16); 2], String> {
    let (source, destination) = addresses(frame).ok_or("it is not of IP")?;
    let (header, segment) = frame[14..].split_at(20);
    let mut covered = header[12..20].to_vec();
    covered.extend([0, TCP]);
    covered.extend(u16::try_from(segment.len()).unwrap().to_be_bytes());
    covered.extend(segment);
    if [checksum(header), checksum(&covered)] != [0, 0] {
        return Err(format!("wrong checksums in {frame:x?}"));
    }
    let port = |at: usize| u16::from_be_bytes([segment[at], segment[at + 1]]);
    Ok([(source, port(0)), (destination, port(2))])
}

fn expect_ends(
    result: &TrialResult,
    source: (Ipv4Addr, u16),
    destination: (Ipv4Addr, u16),
) -> Result<(), String> {
    let right = [
        (source.0.into(), source.1),
        (destination.0.into(), destination.1),
    ];
    match ends(&result.frame)? {
        ends if ends == right && result.action != TrialAction::Drop => Ok(()),
        ends => Err(format!("{ends:?} and not {right:?}: {:?}", result.action)),
    }
}

/// Checks that packets reach the current backend, and replies come from the service.
pub(in super::super) fn packets_reach_the_current_backend(build: Build) -> Result<(), String> {
    let mut trial = node(build);
    for (backend, port) in [(FIRST, CLIENT_PORT - 1), (SECOND, CLIENT_PORT)] {
        serve(&mut trial, VIP, &[backend.into()]);
        let sent = run(&trial, "from_pod", &call(VIP, port, SYN));
        expect_ends(&sent, (POD, port), (backend, BACKEND_PORT))?;
    }
    expect_ends(
        &run(&trial, "from_pod", &answer(SECOND, POD)),
        (VIP, PORT),
        (POD, CLIENT_PORT),
    )
}

fn drops(trial: &Trial, program: &'static str, frame: &[u8], reason: Reason, direction: Direction) {
    let count = || trial.maps.count(reason, direction).unwrap().packets;
    let before = count();
    assert_eq!(
        run(trial, program, frame).action,
        TrialAction::Drop,
        "{}",
        reason.name()
    );
    assert_eq!(
        count(),
        before + 1,
        "{}: {:?}",
        reason.name(),
        trial.maps.counts()
    );
}

#[test]
fn packets_to_unusable_services_are_dropped_with_a_reason() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    assert_eq!(packets_reach_the_current_backend(Build::Released), Ok(()));
    let mut trial = node(Build::Released);
    for unusable in [&[][..], &[trial::v6(1, 11).into()]] {
        serve(&mut trial, VIP, unusable);
        let refused = || {
            trial
                .maps
                .count(Reason::NO_SERVICE_BACKEND, OUT)
                .unwrap()
                .packets
        };
        let before = refused();
        let error = run(&trial, "from_pod", &call(VIP, CLIENT_PORT, SYN));
        assert_eq!(
            (error.action, quoted(&error.frame), refused()),
            (TrialAction::Redirect, (VIP, PORT), before + 1)
        );
    }
    serve(&mut trial, VIP, &[FIRST.into()]);
    run(&trial, "from_pod", &call(VIP, CLIENT_PORT, SYN));
    // Without the reply entry, replies are dropped until the client sends again.
    let flows = trial.maps.service_flows().entries().unwrap();
    for key in flows
        .keys()
        .filter(|key| key.direction == ServiceFlowKey::FROM_BACKEND)
    {
        trial.maps.service_flows().remove(key).unwrap();
    }
    drops(
        &trial,
        "from_pod",
        &answer(FIRST, POD),
        Reason::SERVICE_FLOW_EXPIRED,
        IN,
    );
    run(&trial, "from_pod", &call(VIP, CLIENT_PORT, ACK));
    expect_ends(
        &run(&trial, "from_pod", &answer(FIRST, POD)),
        (VIP, PORT),
        (POD, CLIENT_PORT),
    )
    .unwrap();
    // Missing tail calls.
    for (step, frame, direction) in [
        (Step::PodReply, answer(FIRST, POD), IN),
        (Step::PodToBackend, call(VIP, CLIENT_PORT, ACK), OUT),
        (Step::PodDnat, call(VIP, CLIENT_PORT, ACK), OUT),
    ] {
        trial.remove_step(step).unwrap();
        drops(
            &trial,
            "from_pod",
            &frame,
            Reason::MISSED_TAIL_CALL,
            direction,
        );
    }
}

#[test]
fn a_pod_that_is_its_own_backend_sees_the_hairpin_address() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = node(Build::Released);
    serve(&mut trial, VIP, &[POD.into()]);
    let sent = run(&trial, "from_pod", &call(VIP, CLIENT_PORT, SYN));
    expect_ends(&sent, (HAIRPIN, CLIENT_PORT), (POD, BACKEND_PORT)).unwrap();
    let answered = run(&trial, "from_pod", &answer(POD, HAIRPIN));
    expect_ends(&answered, (VIP, PORT), (POD, CLIENT_PORT)).unwrap();
    // For other pods, the hairpin address has no special meaning.
    let other = answer(FIRST, HAIRPIN);
    assert_eq!(run(&trial, "from_pod", &other).frame, other);
}

#[test]
fn replies_from_everywhere_come_from_the_service() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    for (program, backend) in [
        ("from_overlay", FAR),
        ("from_uplink", WORLD),
        ("to_pod", WORLD),
        ("from_pod", FIRST),
    ] {
        let mut trial = node(Build::Trial(None));
        serve(&mut trial, VIP, &[backend.into()]);
        let sent = run(&trial, "from_pod", &call(VIP, CLIENT_PORT, SYN));
        expect_ends(&sent, (POD, CLIENT_PORT), (backend, BACKEND_PORT)).unwrap();
        let answered = run(&trial, program, &answer(backend, POD));
        expect_ends(&answered, (VIP, PORT), (POD, CLIENT_PORT)).unwrap_or_else(|difference| {
            panic!("{program}: {difference} {:?}", trial.maps.counts())
        });
    }
}

/// The destination of the packet that an ICMP error quotes.
fn quoted(frame: &[u8]) -> (Ipv4Addr, u16) {
    assert_eq!(frame[23], ICMP);
    assert_eq!(checksum(&frame[34..]), 0);
    let address: [u8; 4] = frame[58..62].try_into().unwrap();
    (address.into(), u16::from_be_bytes([frame[64], frame[65]]))
}

#[test]
fn icmp_errors_quote_the_service_that_the_pod_called() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = node(Build::Released);
    serve(&mut trial, VIP, &[FAR.into()]);
    let last_hop = Ip {
        ttl: 1,
        ..Ip::new(POD, VIP, TCP)
    };
    let expired = run(
        &trial,
        "from_pod",
        &last_hop.frame(&packets::tcp(CLIENT_PORT, PORT, SYN, b"")),
    );
    assert_eq!(quoted(&expired.frame), (VIP, PORT));
    let large = packets::tcp(CLIENT_PORT, PORT, SYN, &[0; trial::OVERLAY_MTU as usize]);
    let large = Ip {
        fragment: DONT_FRAGMENT,
        ..Ip::new(POD, VIP, TCP)
    }
    .frame(&large);
    assert_eq!(quoted(&run(&trial, "from_pod", &large).frame), (VIP, PORT));
    let counts = [Reason::TTL_EXCEEDED, Reason::FRAGMENTATION_NEEDED]
        .map(|reason| trial.maps.count(reason, OUT).unwrap().packets);
    assert_eq!(counts, [1, 1]);
    // The backend sends an ICMP error about the connection.
    serve(&mut trial, VIP, &[FIRST.into()]);
    run(&trial, "from_pod", &call(VIP, CLIENT_PORT, SYN));
    let about = Ip::new(POD, FIRST, TCP).packet(&packets::tcp(CLIENT_PORT, BACKEND_PORT, SYN, b""));
    let error = packets::icmp(3, 3, [0; 4], &about);
    let error = run(&trial, "from_pod", &Ip::new(FIRST, POD, ICMP).frame(&error));
    assert_eq!(quoted(&error.frame), (VIP, PORT));
    assert_eq!(addresses(&error.frame).unwrap(), (VIP.into(), POD.into()));
}
