//! What the programs count for outlier detection without a handshake, and how these clients avoid ejected backends. No agent runs.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use landbridge_bpf_loader::BackendHealth;
use landbridge_bpf_loader::maps::{
    Address, Backend, BackendKey, ConnectResult, ServiceKey, ServiceSettings,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, WAIT_TIMEOUT};

use super::fixture::{Mesh, Routing, wait_until};
use super::masquerade::{both, start};
use super::services::{named_server, run_client};

const TCP: u8 = 6;
const UDP: u8 = 17;
const SERVICE: u32 = 5;
const VIPS: [&str; 2] = ["10.96.0.7:80", "[fd96::7]:80"];
const NODE_PORT: u16 = 30_080;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    ConnectedPod,
    UnconnectedPod,
    /// A pod outside of the node's cgroup, such as a virtual machine.
    Packet,
    /// An unconnected socket of the node. The agent closes connected ones.
    Node,
    /// A client of a node port.
    External,
}

/// Sends datagrams from one socket until the server `name` replies. Returns the source address of that reply.
pub(super) fn send_until(socket: &UdpSocket, to: SocketAddr, name: &str) -> String {
    const PAUSE: Duration = Duration::from_millis(20);

    socket.set_read_timeout(Some(PAUSE)).unwrap();
    let is_connected = socket.peer_addr().is_ok();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut buffer = [0; 64];
    while Instant::now() < deadline {
        // A connected socket gets the ICMP errors of a closed port.
        let _ = if is_connected {
            socket.send(b"who?")
        } else {
            socket.send_to(b"who?", to)
        };
        match socket.recv_from(&mut buffer) {
            Ok((len, from)) if &buffer[..len] == name.as_bytes() => return from.to_string(),
            _ => thread::sleep(PAUSE),
        }
    }
    format!("no reply of {name}")
}

/// Node a1 has a service with one backend and one standby backend.
struct ServiceWithStandby {
    mesh: Mesh,
    health: BackendHealth,
    family: usize,
}

impl ServiceWithStandby {
    fn new(stem: &str, routing: Routing) -> Self {
        let mut mesh = start(stem, 2, routing);
        Self {
            health: mesh.a.datapath.take_backend_health().unwrap(),
            mesh,
            family: 0,
        }
    }

    /// Returns the host and the address of a pod, such as `b2`.
    fn pod(&self, name: &str) -> (Host, IpAddr) {
        let node = if name.starts_with('a') {
            &self.mesh.a
        } else {
            &self.mesh.b
        };
        let pod = &node.pods[name[1..].parse::<usize>().unwrap() - 1];
        (pod.host.clone(), both(pod)[self.family])
    }

    fn server(&self, name: &'static str) -> SocketAddr {
        let (host, address) = self.pod(name);
        (address, named_server(&host, address, name)).into()
    }

    /// Returns the host of a client, and the address that it calls.
    fn way(&self, client: Client) -> (Host, SocketAddr) {
        let vip = VIPS[self.family].parse().unwrap();
        match client {
            Client::Node => (self.mesh.a.host.clone(), vip),
            Client::External => {
                let node = self.mesh.a.host.node_addresses().unwrap().underlay()[self.family];
                (self.mesh.lab.host("wan").unwrap(), (node, NODE_PORT).into())
            }
            _ => (self.pod("a1").0, vip),
        }
    }

    fn serve(&mut self, protocol: u8, first: SocketAddr, standby: SocketAddr, has_dsr: bool) {
        let backends = [
            Backend {
                has_dsr: has_dsr.into(),
                ..Backend::new(first.ip().into(), first.port().to_be_bytes(), 1)
            },
            Backend::standby(standby.ip().into(), standby.port().to_be_bytes(), 1),
        ];
        let settings = ServiceSettings {
            service: SERVICE,
            tries: 1,
            ..ServiceSettings::default()
        };
        let vip = self.way(Client::Packet).1;
        let node_port = [ServiceKey::NODE_PORT, ServiceKey::NODE_PORT6][self.family];
        for (address, port, scope) in [
            (vip.ip().into(), vip.port(), ServiceKey::INTERNAL),
            (node_port, NODE_PORT, ServiceKey::EXTERNAL),
        ] {
            let key = ServiceKey {
                address,
                port: port.to_be_bytes(),
                protocol,
                scope,
            };
            let mut services = self.mesh.a.datapath.services();
            services.set(key, settings, &backends).unwrap();
        }

        self.set_allowances(&BTreeMap::new());
        self.health.take_stats().unwrap();
        self.health.take_external_stats().unwrap();
    }

    fn set_allowances(&mut self, allowances: &BTreeMap<BackendKey, u32>) {
        let lifetime = Duration::from_mins(5);
        self.health.set_allowances(allowances, lifetime).unwrap();
    }

    /// Waits until a backend has a result, and returns the key under which it was counted.
    fn wait_for(&mut self, backend: SocketAddr, result: ConnectResult, case: &str) -> BackendKey {
        let wanted = (Address::from(backend.ip()), backend.port().to_be_bytes());
        let mut found = None;
        wait_until(&format!("{result:?} of {backend}: {case}"), || {
            let mut stats = self.health.take_stats().unwrap();
            stats.append(&mut self.health.take_external_stats().unwrap());
            found = stats
                .into_iter()
                .find(|(key, counts)| (key.address, key.port) == wanted && counts.get(result) > 0);
            found.is_some()
        });
        found.unwrap().0
    }
}

fn udp_flows_leave_an_ejected_backend(stem: &str, routing: Routing) {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithStandby::new(stem, routing);
    let clients = [
        Client::ConnectedPod,
        Client::UnconnectedPod,
        Client::Packet,
        Client::Node,
        Client::External,
    ];
    for family in 0..2 {
        setup.family = family;
        for client in clients {
            for (first, result) in [
                ("b1", ConnectResult::Responded),
                ("a2", ConnectResult::Responded),
                ("b1", ConnectResult::Refused),
                ("a2", ConnectResult::Refused),
            ] {
                let case = format!("{client:?}, IP family {family}, pod {first}");
                let mut first = setup.server(first);
                if result == ConnectResult::Refused {
                    // No process listens at this port.
                    first.set_port(first.port() % 1000 + 1);
                }
                setup.serve(UDP, first, setup.server("b2"), false);

                let (host, to) = setup.way(client);
                let sender = thread::spawn(move || match client {
                    Client::ConnectedPod => run_client(&host, &format!("until-connected {to} b2")),
                    Client::UnconnectedPod | Client::Node => {
                        run_client(&host, &format!("until {to} b2"))
                    }
                    Client::Packet | Client::External => {
                        let any = ["0.0.0.0:0", "[::]:0"][family];
                        let socket = host.inside(|| UdpSocket::bind(any)).unwrap().unwrap();
                        send_until(&socket, to, "b2")
                    }
                });

                let key = setup.wait_for(first, result, &case);
                assert_eq!((key.service, key.is_udp), (SERVICE, 1), "{case}");
                assert_ne!(key.client, BackendKey::OUTSIDE, "{case}");
                setup.set_allowances(&[(key, 0)].into());
                assert_eq!(sender.join().unwrap(), to.to_string(), "{case}");
            }
        }
    }
}

mod full {
    use super::*;

    #[test]
    fn udp_flows_leave_an_ejected_backend_with_tunnels() {
        udp_flows_leave_an_ejected_backend("udptunnel", Routing::Overlay);
    }

    #[test]
    fn udp_flows_leave_an_ejected_backend_with_direct_routing() {
        udp_flows_leave_an_ejected_backend("udpdirect", Routing::Direct);
    }

    #[test]
    fn external_clients_are_counted_and_ejected_by_their_address() {
        /// A client that gives up sooner says nothing about its backend.
        const PATIENCE: Duration = Duration::from_millis(600);

        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let mut setup = ServiceWithStandby::new("external", Routing::Overlay);
        let tunnel_source = setup.mesh.a.host.node_addresses().unwrap().underlay()[0];
        let senders = [tunnel_source.into()].into();
        setup.mesh.b.datapath.set_dsr_senders(&senders).unwrap();

        for has_dsr in [false, true] {
            let case = format!("direct server return: {has_dsr}");
            let (wan, to) = setup.way(Client::External);
            let connect = || {
                let stream = wan.inside(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT));
                stream.unwrap()
            };
            let ask = || {
                let mut name = String::new();
                connect().unwrap().read_to_string(&mut name).unwrap();
                name
            };
            let standby = setup.server("a2");

            let healthy = setup.server("b1");
            setup.serve(TCP, healthy, standby, has_dsr);
            assert_eq!(ask(), "b1", "{case}");
            setup.wait_for(healthy, ConnectResult::Responded, &case);

            let crashed = SocketAddr::new(healthy.ip(), 9);
            setup.serve(TCP, crashed, standby, has_dsr);
            assert!(connect().is_err(), "{case}");
            setup.wait_for(crashed, ConnectResult::Failed, &case);

            // The kernel accepts connections for a listener that never reads them.
            let (host, address) = setup.pod("b1");
            let listener = host.inside(|| TcpListener::bind((address, 0)));
            let listener = listener.unwrap().unwrap();
            let hanging = listener.local_addr().unwrap();
            setup.serve(TCP, hanging, standby, has_dsr);
            let mut stream = connect().unwrap();
            let client = stream.local_addr().unwrap().ip();
            stream.write_all(b"who?").unwrap();
            thread::sleep(PATIENCE);
            drop(stream);
            let key = setup.wait_for(hanging, ConnectResult::Stalled, &case);
            assert_eq!(
                (key.client, key.service),
                (client.into(), SERVICE),
                "{case}"
            );

            setup.serve(TCP, healthy, standby, has_dsr);
            let other = Address::from_ipv4([203, 0, 113, 1]);
            for (ejected_for, server) in [
                (other, "b1"),
                (key.client, "a2"),
                (BackendKey::OUTSIDE, "a2"),
            ] {
                let port = healthy.port().to_be_bytes();
                let ejected = BackendKey::new(ejected_for, SERVICE, healthy.ip().into(), port);
                setup.set_allowances(&[(ejected, 0)].into());
                assert_eq!(ask(), server, "{case}, ejected for {ejected_for:?}");
            }
        }
    }
}
