//! Events about packets: what is reported, and that nothing is reported without a listener.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use landbridge_bpf_loader::maps::{
    Direction, Endpoint, Event, EventKind, IpcacheEntry, NodeConfig, NodeEntry, NodeNumber,
    PeerKind, PolicyEntry, PolicyKey, PolicySet, PolicyVerdict, Reason, TracePoint, identity,
};
use landbridge_bpf_loader::{
    Build, DatapathEvent, MapSizes, Subscription, Trial, TrialAction, TrialPacket,
};
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{SIZES, identity_of, wait_until};
use super::packets::{self, ACK, FIN, Ip, SYN, TCP, UDP};
use super::trial;

const POD: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 10);
const NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 11);
const FAR: Ipv4Addr = Ipv4Addr::new(10, 2, 1, 10);
const UNDERLAY: Ipv4Addr = Ipv4Addr::new(172, 30, 2, 1);
const NODE: Ipv4Addr = Ipv4Addr::new(172, 30, 1, 1);
/// The node's router address.
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 1);
const WORLD: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const PLENTY: NonZeroU32 = NonZeroU32::new(1_000_000).unwrap();
const LONG: Duration = Duration::from_mins(10);
pub(super) const ALL_EVENTS: Subscription<'static> = Subscription {
    kinds: &EventKind::ALL,
    arrivals: false,
    per_second: PLENTY,
    lease: LONG,
};

fn node(sizes: &MapSizes) -> Trial {
    let mut trial = Trial::load(Build::Released, trial::config(), sizes).unwrap();
    fill(&mut trial);
    trial
}

/// Writes the maps: a pod, its neighbour that accepts nothing, a pod of another node, and the node itself.
fn fill(trial: &mut Trial) {
    let pod = |interface: u32, number: u32, ingress: u32| Endpoint {
        interface,
        identity: identity_of(1, number),
        ingress: PolicySet(ingress),
        ..Endpoint::default()
    };
    let tables = &mut trial.maps;
    tables
        .endpoints()
        .upsert(&POD.into(), &pod(trial::INTERFACE, 300, 0))
        .unwrap();
    tables
        .endpoints()
        .upsert(&NEIGHBOUR.into(), &pod(7, 301, 9))
        .unwrap();
    let far = IpcacheEntry {
        identity: identity_of(2, 300),
        node: NodeNumber(1),
    };
    tables.ipcache().upsert(&FAR.into(), &far).unwrap();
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
    let this_node = IpcacheEntry {
        identity: identity::HOST,
        node: NodeNumber::NONE,
    };
    tables.ipcache().upsert(&NODE.into(), &this_node).unwrap();
}

fn send(
    trial: &Trial,
    source: Ipv4Addr,
    destination: Ipv4Addr,
    protocol: u8,
    payload: &[u8],
) -> usize {
    let frame = Ip::new(source, destination, protocol).frame(payload);
    trial
        .run(
            "from_pod",
            &TrialPacket {
                interface: trial::INTERFACE,
                ..TrialPacket::new(&frame)
            },
        )
        .unwrap();
    frame.len()
}

/// Reads all pending packet events.
fn read_events(trial: &mut Trial) -> Vec<Event> {
    let events = std::iter::from_fn(|| trial.events.read());
    let of_packet = |event| match event {
        DatapathEvent::Packet(event) => event,
        DatapathEvent::Socket(event) => panic!("no socket has sent anything: {event:?}"),
    };
    events.map(of_packet).collect()
}

fn kinds(events: &[Event]) -> Vec<(u8, u8)> {
    events
        .iter()
        .map(|event| (event.kind, event.sub_type))
        .collect()
}

const DROP: u8 = EventKind::Drop as u8;
const TRACE: u8 = EventKind::Trace as u8;
const VERDICT: u8 = EventKind::PolicyVerdict as u8;

#[test]
fn opened_and_closed_connections_and_drops_are_reported() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = node(&SIZES);
    let segment = |flags| packets::tcp(40_000, 443, flags, b"");
    send(&trial, POD, FAR, TCP, &segment(SYN));
    assert_eq!(read_events(&mut trial), [], "without a listener");

    trial.events.listen(&ALL_EVENTS).unwrap();
    let len = send(&trial, POD, FAR, TCP, &segment(SYN));
    let events = read_events(&mut trial);
    assert_eq!(kinds(&events), [(TRACE, TracePoint::ToOverlay as u8)]);
    let expected = Event {
        time: events[0].time,
        source: POD.into(),
        destination: FAR.into(),
        source_identity: identity_of(1, 300),
        destination_identity: identity_of(2, 300),
        interface: trial::INTERFACE,
        source_port: 40_000u16.to_be_bytes(),
        destination_port: 443u16.to_be_bytes(),
        len: u16::try_from(len).unwrap(),
        kind: TRACE,
        sub_type: TracePoint::ToOverlay as u8,
        protocol: TCP,
        tcp_flags: SYN,
        direction: Direction::Egress as u8,
        flags: Event::OPENS | Event::TRACKED,
    };
    assert_eq!(events, [expected]);
    send(&trial, POD, FAR, TCP, &segment(ACK));
    assert_eq!(read_events(&mut trial), [], "a packet without news");
    send(&trial, POD, FAR, TCP, &segment(FIN | ACK));
    let events = read_events(&mut trial);
    assert_eq!(kinds(&events), [(TRACE, TracePoint::ToOverlay as u8)]);
    assert_eq!(events[0].flags, Event::CLOSES | Event::TRACKED);

    send(&trial, POD, NEIGHBOUR, UDP, &packets::udp(1, 53, b""));
    let denied = Reason::POLICY_DENIED.0;
    let events = read_events(&mut trial);
    assert_eq!(kinds(&events), [(VERDICT, denied), (DROP, denied)]);
    for event in &events {
        assert_eq!(IpAddr::from(event.source), IpAddr::V4(POD));
        assert_eq!(
            (event.source_identity, event.destination_identity),
            (identity_of(1, 300), identity_of(1, 301))
        );
        assert_eq!(
            (event.direction, event.destination_port),
            (Direction::Ingress as u8, [0, 53])
        );
    }
    // Truncated packets are reported with the fields that can be parsed.
    let frame = Ip::new(POD, FAR, TCP).frame(&[]);
    trial
        .run(
            "from_pod",
            &TrialPacket {
                interface: trial::INTERFACE,
                ..TrialPacket::new(&frame)
            },
        )
        .unwrap();
    let events = read_events(&mut trial);
    assert_eq!(kinds(&events), [(DROP, Reason::INVALID_PACKET.0)]);
    assert!(events[0].source == POD.into() && usize::from(events[0].len) == frame.len());
    assert!(events.iter().all(|event| event.time > 0));
}

#[test]
fn only_subscribed_events_are_reported_while_the_subscription_lasts() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = node(&SIZES);
    let denied = |trial: &Trial| send(trial, POD, NEIGHBOUR, UDP, &packets::udp(1, 53, b""));
    trial
        .events
        .listen(&Subscription {
            kinds: &[EventKind::Drop],
            ..ALL_EVENTS
        })
        .unwrap();
    denied(&trial);
    assert_eq!(
        kinds(&read_events(&mut trial)),
        [(DROP, Reason::POLICY_DENIED.0)]
    );
    // A listener that does not renew its subscription.
    trial
        .events
        .listen(&Subscription {
            lease: Duration::from_millis(50),
            ..ALL_EVENTS
        })
        .unwrap();
    wait_until("no more events", || {
        denied(&trial);
        read_events(&mut trial).is_empty()
    });
    trial.events.listen(&ALL_EVENTS).unwrap();
    denied(&trial);
    assert_eq!(read_events(&mut trial).len(), 2);
}

#[test]
fn incoming_packets_are_reported_on_request() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = node(&SIZES);
    trial
        .events
        .listen(&Subscription {
            arrivals: true,
            ..ALL_EVENTS
        })
        .unwrap();
    let arrived = (TRACE, TracePoint::FromEndpoint as u8);
    let datagram = packets::udp(40_000, 53, b"");
    send(&trial, POD, FAR, UDP, &datagram);
    let events = read_events(&mut trial);
    assert_eq!(
        kinds(&events),
        [arrived, (TRACE, TracePoint::ToOverlay as u8)]
    );
    assert_eq!(
        (events[0].source, events[0].destination),
        (POD.into(), FAR.into())
    );
    assert_eq!(
        (
            events[0].source_identity,
            events[0].destination_identity,
            events[0].flags
        ),
        (identity_of(1, 300), identity_of(2, 300), 0)
    );
    // Nothing changed, so the second trace point is silent.
    send(&trial, POD, FAR, UDP, &datagram);
    assert_eq!(kinds(&read_events(&mut trial)), [arrived]);
    // Dropped packets are incoming packets, too.
    send(&trial, POD, NEIGHBOUR, UDP, &packets::udp(1, 53, b""));
    let denied = Reason::POLICY_DENIED.0;
    assert_eq!(
        kinds(&read_events(&mut trial)),
        [arrived, (VERDICT, denied), (DROP, denied)]
    );
}

#[test]
fn audit_mode_lets_packets_pass_and_marks_their_verdict() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = node(&SIZES);
    let audited = Endpoint {
        interface: 7,
        identity: identity_of(1, 301),
        ..Endpoint::default()
    };
    let audited = Endpoint {
        ingress: PolicySet(9),
        flags: Endpoint::AUDIT,
        ..audited
    };
    trial
        .maps
        .endpoints()
        .upsert(&NEIGHBOUR.into(), &audited)
        .unwrap();
    trial.events.listen(&ALL_EVENTS).unwrap();
    send(&trial, POD, NEIGHBOUR, UDP, &packets::udp(1, 53, b""));
    let events = read_events(&mut trial);
    assert_eq!(
        kinds(&events),
        [(VERDICT, 0), (TRACE, TracePoint::ToEndpoint as u8)]
    );
    for event in &events {
        assert_eq!(event.flags, Event::OPENS | Event::TRACKED | Event::AUDITED);
    }
    assert_eq!(
        trial
            .maps
            .count(Reason::POLICY_DENIED, Direction::Ingress)
            .unwrap()
            .packets,
        0
    );

    let rule = PolicyKey {
        set: PolicySet(9),
        kind: PeerKind::Any as u8,
        ..PolicyKey::default()
    };
    let allow = PolicyEntry {
        verdict: PolicyVerdict::Allow as u8,
        ..PolicyEntry::default()
    };
    trial.maps.policy().upsert(&rule, &allow).unwrap();
    send(&trial, POD, NEIGHBOUR, UDP, &packets::udp(2, 53, b""));
    let events = read_events(&mut trial);
    assert_eq!(
        kinds(&events),
        [(VERDICT, 0), (TRACE, TracePoint::ToEndpoint as u8)]
    );
    assert!(
        events
            .iter()
            .all(|event| event.flags == Event::OPENS | Event::TRACKED),
        "{events:?}"
    );
}

#[test]
fn lost_events_are_counted() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    // One page has room for 56 records.
    let mut trial = node(&MapSizes {
        events: 4096,
        ..SIZES
    });
    let denied = |trial: &Trial| send(trial, POD, NEIGHBOUR, UDP, &packets::udp(1, 53, b""));
    let drops = Subscription {
        kinds: &[EventKind::Drop],
        ..ALL_EVENTS
    };
    trial.events.listen(&drops).unwrap();
    assert!(!trial.events.wait(Duration::ZERO).unwrap());
    for _ in 0..100 {
        denied(&trial);
    }
    let lost = trial.events.lost().unwrap();
    let read = read_events(&mut trial).len() as u64;
    assert!((50..=56).contains(&read), "{read} records in a page");
    assert_eq!((lost.limited, lost.overflowed + read), (0, 100));

    // One event per second, and one saved.
    let rare = Subscription {
        per_second: NonZeroU32::MIN,
        ..drops
    };
    trial.events.listen(&rare).unwrap();
    for _ in 0..100 {
        denied(&trial);
    }
    let read = read_events(&mut trial).len() as u64;
    let after = trial.events.lost().unwrap();
    assert_eq!(
        (after.limited + read, after.overflowed),
        (100, lost.overflowed)
    );
    assert!(read < 50, "{read}");
}

#[test]
fn a_listener_is_woken_up_only_when_the_ring_buffer_fills_up() {
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    // A quarter of the ring buffer is 227 records.
    let mut trial = node(&MapSizes {
        events: 1 << 16,
        ..SIZES
    });
    trial
        .events
        .listen(&Subscription {
            kinds: &[EventKind::Drop],
            ..ALL_EVENTS
        })
        .unwrap();
    let events = std::mem::replace(&mut trial.events, node(&SIZES).events);
    let denied = |count: usize| {
        for _ in 0..count {
            send(&trial, POD, NEIGHBOUR, UDP, &packets::udp(1, 53, b""));
        }
    };
    let (sender, thread_id) = mpsc::channel();
    let waiting = thread::spawn(move || {
        sender.send(rustix::thread::gettid()).unwrap();
        let woken = events.wait(LONG).unwrap();
        sender.send(rustix::thread::gettid()).unwrap();
        (woken, events)
    });
    let id = thread_id.recv().unwrap().as_raw_nonzero();
    let sleeps = || {
        let stat = std::fs::read_to_string(format!("/proc/self/task/{id}/stat")).unwrap();
        stat.rsplit_once(") ")
            .is_some_and(|(_, rest)| rest.starts_with('S'))
    };
    wait_until("the listener waits", sleeps);
    denied(100);
    assert!(
        sleeps() && thread_id.try_recv().is_err(),
        "woken up too early"
    );
    denied(200);
    thread_id.recv_timeout(LONG).unwrap();
    let (woken, mut events) = waiting.join().unwrap();
    assert!(woken);
    assert_eq!(std::iter::from_fn(|| events.read()).count(), 300);
}

/// A node that masquerades its pods.
fn masquerading() -> NodeConfig {
    NodeConfig {
        uplinks: trial::uplinks(NODE),
        flags: NodeConfig::MASQUERADE,
        ..trial::config()
    }
}

#[test]
fn packets_are_reported_at_every_trace_point() {
    use TracePoint::{
        FromEndpoint, FromHost, FromNetwork, FromOverlay, FromStack, ToEndpoint, ToHost, ToNetwork,
        ToOverlay, ToStack,
    };
    if !met(&[Requirement::Ebpf]) {
        return;
    }
    let mut trial = Trial::load(Build::Trial(None), masquerading(), &SIZES).unwrap();
    fill(&mut trial);
    trial
        .events
        .listen(&Subscription {
            kinds: &[EventKind::Trace],
            arrivals: true,
            ..ALL_EVENTS
        })
        .unwrap();
    let (pod, far) = (identity_of(1, 300), identity_of(2, 300));
    let mut seen = BTreeSet::new();
    for (program, source, destination, arrival_interface, expected) in [
        (
            "from_pod",
            POD,
            FAR,
            0,
            vec![(FromEndpoint, pod, far), (ToOverlay, pod, far)],
        ),
        (
            "from_pod",
            POD,
            WORLD,
            0,
            vec![(FromEndpoint, pod, 2), (ToStack, pod, 2)],
        ),
        (
            "from_pod",
            POD,
            NODE,
            0,
            vec![(FromEndpoint, pod, 1), (ToHost, pod, 1)],
        ),
        (
            "to_uplink",
            POD,
            WORLD,
            trial::INTERFACE,
            vec![(ToNetwork, pod, 2)],
        ),
        (
            "from_uplink",
            WORLD,
            POD,
            0,
            vec![(FromNetwork, 2, pod), (ToEndpoint, 2, pod)],
        ),
        (
            "from_overlay",
            FAR,
            POD,
            0,
            vec![(FromOverlay, far, pod), (ToEndpoint, far, pod)],
        ),
        (
            "from_overlay",
            FAR,
            ROUTER,
            0,
            vec![(FromOverlay, far, 1), (ToHost, far, 1)],
        ),
        ("to_overlay", ROUTER, FAR, 0, vec![(ToOverlay, 6, far)]),
        (
            "to_pod",
            NODE,
            POD,
            0,
            vec![(FromHost, 1, pod), (ToEndpoint, 1, pod)],
        ),
        (
            "to_pod",
            WORLD,
            POD,
            9,
            vec![(FromStack, 2, pod), (ToEndpoint, 2, pod)],
        ),
    ] {
        let expected: Vec<_> = expected
            .into_iter()
            .map(|(point, source, destination)| (point as u8, source, destination))
            .collect();
        // The second port may belong to a masqueraded connection.
        for port in [443, 10_250] {
            let frame =
                Ip::new(source, destination, TCP).frame(&packets::tcp(40_000, port, SYN, b""));
            let tunnel = (program == "from_overlay").then_some((far, UNDERLAY.into()));
            let packet = TrialPacket {
                arrival_interface,
                tunnel,
                ..TrialPacket::new(&frame)
            };
            let action = trial.run(program, &packet).unwrap().action;
            assert_ne!(action, TrialAction::Drop, "{program} {destination}");
            let events = read_events(&mut trial);
            let found: Vec<_> = events
                .iter()
                .map(|event| {
                    (
                        event.sub_type,
                        event.source_identity,
                        event.destination_identity,
                    )
                })
                .collect();
            assert_eq!(
                found, expected,
                "{program} from {source} to port {port} of {destination}"
            );
            seen.extend(events.iter().map(|event| event.sub_type));
            if program == "to_uplink" {
                assert_eq!(
                    IpAddr::from(events[0].source),
                    IpAddr::V4(NODE),
                    "after masquerading"
                );
            }
        }
    }
    assert_eq!(seen, TracePoint::ALL.map(|point| point as u8).into());
}
