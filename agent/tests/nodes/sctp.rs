//! SCTP between pods. Raw sockets send the packets, because not every kernel has an SCTP stack.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::num::NonZeroU16;
use std::os::fd::OwnedFd;
use std::time::Duration;

use landbridge_kvstore_schema::{
    LandbridgeRecord, LocalBackend, LocalBackendPort, LocalPort, LocalService, NamespacedName,
    ObjectName, Policy, PolicyPort, PolicyRule, Protocol,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType, ipproto, recv, sendto, socket};

use crate::policy::put_policy;
use crate::world::{Agent, World, v4};

const CLIENT_PORT: u16 = 40_000;
/// The port of Diameter.
const PORT: NonZeroU16 = NonZeroU16::new(3868).unwrap();
const IPV4_HEADER_LEN: usize = 20;

struct Pod {
    address: Ipv4Addr,
    socket: OwnedFd,
}

impl Pod {
    fn start(world: &World, agent: &Agent, name: &str) -> Self {
        let address = world.add_pod(agent, name);
        let open = || socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::SCTP)).unwrap();
        let socket = world.host(name).inside(open).unwrap();
        set_socket_timeout(&socket, Timeout::Recv, Some(Duration::from_millis(500))).unwrap();
        Self { address, socket }
    }

    /// Sends a packet to `called`. Returns its source address at `receiver`, if it arrives there with the same bytes:
    /// any change would make its checksum invalid.
    fn send(&self, ports: [u16; 2], called: Ipv4Addr, receiver: &Self) -> Option<Ipv4Addr> {
        let packet = [
            &ports[0].to_be_bytes()[..],
            &ports[1].to_be_bytes(),
            b"tag crc data",
        ]
        .concat();
        sendto(
            &self.socket,
            &packet,
            SendFlags::empty(),
            &SocketAddrV4::new(called, 0),
        )
        .unwrap();
        let mut buffer = [0; 100];
        loop {
            let (len, _) = recv(&receiver.socket, &mut buffer, RecvFlags::empty()).ok()?;
            if buffer[IPV4_HEADER_LEN..len] == packet {
                return Some(<[u8; 4]>::try_from(&buffer[12..16]).unwrap().into());
            }
        }
    }

    /// Whether a packet reaches `server`, and its reply comes from `called`.
    fn calls(&self, called: Ipv4Addr, port: u16, server: &Self) -> bool {
        self.send([CLIENT_PORT, port], called, server) == Some(self.address)
            && server.send([port, CLIENT_PORT], self.address, self) == Some(called)
    }
}

#[test]
fn sctp_reaches_pods_and_services_as_far_as_policies_allow() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("sctp");
    let [one, two] = ["a1", "a2"].map(|node| world.start_agent(node));
    let client = Pod::start(&world, &one, "a1p1");
    let servers = [
        Pod::start(&world, &one, "a1p2"),
        Pod::start(&world, &two, "a2p1"),
    ];
    let reached = |port| {
        servers
            .each_ref()
            .map(|server| client.calls(server.address, port, server))
    };
    wait_until("SCTP to reach both pods", || reached(80) == [true; 2]);

    // The client is isolated, too. Replies reach it because they belong to a connection.
    let port = |protocol, port| PolicyPort {
        protocol,
        port,
        end_port: None,
    };
    let ports = vec![port(Protocol::Sctp, Some(PORT)), port(Protocol::Udp, None)];
    let rule = PolicyRule {
        ports: Some(ports),
        ..PolicyRule::default()
    };
    put_policy(
        &world,
        "diameter",
        &Policy {
            ingress: Some(vec![rule]),
            ..Policy::default()
        },
    );
    let mut other_ports = 81..;
    wait_until("other ports to be closed", || {
        reached(other_ports.next().unwrap()) == [false; 2]
    });
    wait_until("the allowed port to work", || {
        reached(PORT.get()) == [true; 2]
    });

    let backend = LocalBackend {
        node: Some(ObjectName::new("a2").unwrap()),
        ports: [(
            String::new(),
            LocalBackendPort {
                protocol: Protocol::Sctp,
                port: PORT,
            },
        )]
        .into(),
        ready: true,
        serving: true,
        terminating: false,
        hints: None,
    };
    let (address, server) = (v4("10.96.0.5"), Pod::start(&world, &two, "a2p2"));
    let service = LocalService {
        addresses: vec![address.into()],
        ports: vec![LocalPort {
            name: String::new(),
            protocol: Protocol::Sctp,
            port: PORT,
            node_port: None,
        }],
        backends: [(server.address.into(), backend)].into(),
        ..LocalService::default()
    };
    let key = LocalService::key(&NamespacedName::new("shop", "diameter").unwrap());
    world.put(&key.to_string(), service.encode());
    wait_until("the service to answer", || {
        client.calls(address, PORT.get(), &server)
    });
}
