//! Events about sockets that connect to services.

use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;

use landbridge_bpf_loader::maps::{
    Backend, EventKind, ServiceKey, ServiceSettings, SocketEvent, SocketPoint, SocketTranslation,
};
use landbridge_bpf_loader::{Build, DatapathEvent, Events, Subscription, namespace_cookie};
use landbridge_lab::requirement::{Requirement, met};

use super::events::ALL_EVENTS;
use super::fixture::{one_node, open_datapath};
use super::packets::{TCP, UDP};
use super::services::{named_server, run_client};

const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 9);
const PORT: [u8; 2] = [0, 80];
const REFUSED: u8 = SocketPoint::BeforeForward as u8;
const CALLED: u8 = SocketPoint::AfterForward as u8;
const SHOWN: u8 = SocketPoint::AfterReverse as u8;

fn read_events(events: &mut Events) -> Vec<SocketEvent> {
    let events = std::iter::from_fn(|| events.read());
    let of_socket = |event| match event {
        DatapathEvent::Socket(event) => event,
        DatapathEvent::Packet(event) => panic!("no_backend wants to know of packets: {event:?}"),
    };
    events.map(of_socket).collect()
}

#[test]
fn socket_events_have_the_service_and_the_backend() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (_lab, host) = one_node("calls");
    let mut datapath = open_datapath(&host, Build::Released);
    let local = Ipv4Addr::LOCALHOST;
    let backend = Backend::new(
        local.into(),
        named_server(&host, local, "server").to_be_bytes(),
        1,
    );
    let mut events = datapath.take_events().unwrap();
    let mut serve = |protocol, backends: &[Backend]| {
        let key = ServiceKey {
            address: SERVICE.into(),
            port: PORT,
            protocol,
            scope: ServiceKey::INTERNAL,
        };
        datapath
            .services()
            .set(key, ServiceSettings::default(), backends)
            .unwrap();
    };
    serve(TCP, &[backend]);
    serve(UDP, &[backend]);
    let call = |command: &str| run_client(&host, &format!("{command} {SERVICE}:80"));
    let answer = format!("{SERVICE}:80 says server");
    assert_eq!(call("connect"), answer);
    assert_eq!(read_events(&mut events), [], "without a listener");

    let own = std::fs::metadata(host.cgroup().join("self")).unwrap().ino();
    let namespace = host.inside(namespace_cookie).unwrap().unwrap();
    let translation = SocketTranslation {
        service: SERVICE.into(),
        service_port: PORT,
        backend: backend.address,
        backend_port: backend.port,
    };
    // Of eleven messages, only the first has a new backend. Replies are reported on request only.
    for (command, protocol, arrivals, points) in [
        ("connect", TCP, false, vec![CALLED, SHOWN]),
        ("send", UDP, false, vec![CALLED]),
        ("send", UDP, true, [vec![CALLED], vec![SHOWN; 11]].concat()),
    ] {
        events
            .listen(&Subscription {
                kinds: &[EventKind::Socket],
                arrivals,
                ..ALL_EVENTS
            })
            .unwrap();
        assert_eq!(call(command), answer);
        let events = read_events(&mut events);
        assert_eq!(
            events.iter().map(|event| event.point).collect::<Vec<_>>(),
            points,
            "{command}"
        );
        for event in &events {
            let SocketEvent { time, socket, .. } = events[0];
            assert!(event.time >= time && time > 0 && socket > 0);
            let expected = SocketEvent {
                time: event.time,
                point: event.point,
                socket,
                namespace,
                cgroup: own,
                translation,
                protocol,
                ..SocketEvent::default()
            };
            assert_eq!(*event, expected);
        }
    }
    serve(TCP, &[]);
    assert_eq!(call("connect"), "ConnectionRefused");
    let refused = read_events(&mut events);
    let no_backend = SocketTranslation {
        service: SERVICE.into(),
        service_port: PORT,
        ..SocketTranslation::default()
    };
    assert_eq!(
        refused
            .iter()
            .map(|event| (event.point, event.translation))
            .collect::<Vec<_>>(),
        [(REFUSED, no_backend)]
    );
}
