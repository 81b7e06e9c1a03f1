//! Connection retries, as clients and backends see them. No agent runs.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use landbridge_bpf_loader::BackendHealth;
use landbridge_bpf_loader::maps::{
    Algorithm, BACKEND_KEYS_LEN, Backend, BackendKey, ConnectResult, Direction, NodeConfig, Reason,
    ServiceKey, ServiceSettings,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, Impairment, WAIT_TIMEOUT};
use rustix::net::sockopt;

use super::fixture::{Mesh, Routing, wait_until};
use super::masquerade::{both, start};
use super::services::{named_server, run_client};

const SETTINGS: ServiceSettings = ServiceSettings {
    service: 5,
    algorithm: Algorithm::RoundRobin,
    affinity_seconds: 0,
    is_restricted: false,
    is_for_this_node: false,
    tries: 3,
    timeout_shift: 3,
    has_limit: false,
    is_per_request: false,
};
const LIMITED: ServiceSettings = ServiceSettings {
    has_limit: true,
    ..SETTINGS
};
const VIPS: [&str; 2] = ["10.96.0.7:80", "[fd96::7]:80"];
const NODE_PORT: u16 = 30_080;

/// Where the address of the service is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Socket,
    /// A pod outside of the node's cgroup, such as a virtual machine.
    Packet,
    /// A client of a node port.
    Outside,
}

/// Node a1 has a service, which its first pod calls.
struct ServiceWithClient {
    mesh: Mesh,
    health: BackendHealth,
    family: usize,
}

impl ServiceWithClient {
    fn new(mut mesh: Mesh) -> Self {
        Self {
            health: mesh.a.datapath.take_backend_health().unwrap(),
            mesh,
            family: 0,
        }
    }

    fn service(&self) -> SocketAddr {
        VIPS[self.family].parse().unwrap()
    }

    fn serve(&mut self, settings: ServiceSettings, backends: &[SocketAddr]) {
        let backends: Vec<_> = backends
            .iter()
            .map(|at| Backend::new(at.ip().into(), at.port().to_be_bytes(), 1))
            .collect();
        let node_port = [ServiceKey::NODE_PORT, ServiceKey::NODE_PORT6][self.family];
        for (address, port, scope) in [
            (self.service().ip().into(), 80_u16, ServiceKey::INTERNAL),
            (node_port, NODE_PORT, ServiceKey::EXTERNAL),
        ] {
            let key = ServiceKey {
                address,
                port: port.to_be_bytes(),
                protocol: 6,
                scope,
            };
            self.mesh
                .a
                .datapath
                .services()
                .set(key, settings, &backends)
                .unwrap();
        }
        self.health.take_stats().unwrap();
        self.health.take_external_stats().unwrap();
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

    /// Starts a server in a pod, which sends the name of the pod.
    fn server(&self, name: &'static str) -> SocketAddr {
        let (host, address) = self.pod(name);
        (address, named_server(&host, address, name)).into()
    }

    fn closed_port(&self, name: &str, port: u16) -> SocketAddr {
        (self.pod(name).1, port).into()
    }

    /// Opens one connection. Returns the name of its server, or the kind of its error.
    fn call(&self, client: Client) -> String {
        let (host, to) = match client {
            Client::Socket => {
                let answer = run_client(&self.pod("a1").0, &format!("connect {}", self.service()));
                return answer.replace(&format!("{} says ", self.service()), "");
            }
            Client::Packet => (self.pod("a1").0, self.service()),
            Client::Outside => {
                let node = self.mesh.a.host.node_addresses().unwrap().underlay()[self.family];
                (self.mesh.lab.host("wan").unwrap(), (node, NODE_PORT).into())
            }
        };
        let read = |mut stream: TcpStream| {
            let mut name = String::new();
            stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
            stream.read_to_string(&mut name).map(|_| name)
        };
        let stream = host
            .inside(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))
            .unwrap();
        stream
            .and_then(read)
            .unwrap_or_else(|error| format!("{:?}", error.kind()))
    }

    /// Sets how many more connections each of `backends` may get.
    fn limit(&mut self, backends: &[SocketAddr], free_connections: u32) {
        let allowances = backends.iter().map(|backend| {
            let key = BackendKey::limit(backend.ip().into(), backend.port().to_be_bytes());
            (key, free_connections)
        });
        self.health
            .set_allowances(&allowances.collect(), Duration::from_mins(5))
            .unwrap();
    }

    /// Starts a server in a pod that accepts connections only when the test asks for it.
    fn listener(&self, name: &str) -> TcpListener {
        let (host, address) = self.pod(name);
        host.inside(|| TcpListener::bind((address, 0)))
            .unwrap()
            .unwrap()
    }

    /// Connects from a pod, and leaves the connection open.
    fn connect(&self, pod: &str, to: SocketAddr) -> std::io::Result<TcpStream> {
        let connect = || TcpStream::connect_timeout(&to, WAIT_TIMEOUT);
        self.pod(pod).0.inside(connect).unwrap()
    }

    /// Returns how often a backend had a result since the last call.
    fn count(&mut self, backend: SocketAddr, result: ConnectResult) -> i64 {
        let mut stats = self.health.take_stats().unwrap();
        stats.append(&mut self.health.take_external_stats().unwrap());
        let is_backend = |key: &BackendKey| {
            (key.address, key.port) == (backend.ip().into(), backend.port().to_be_bytes())
        };
        stats
            .iter()
            .filter(|(key, _)| is_backend(key))
            .map(|(_, stats)| stats.get(result))
            .sum()
    }

    /// Calls the service until `backend` has had a result. `server` has to answer each call.
    fn expect(&mut self, client: Client, server: &str, backend: SocketAddr, result: ConnectResult) {
        let is_seen = (0..10).any(|_| {
            assert_eq!(
                self.call(client),
                server,
                "{client:?}, {backend}: {}",
                self.mesh.a.drops()
            );
            self.count(backend, result) > 0
        });
        assert!(is_seen, "{client:?}: no {result:?} of {backend}");
    }
}

fn connections_end_at_a_healthy_backend(stem: &str, routing: Routing, client: Client) {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(start(stem, 2, routing));
    // A policy of another node makes this pod silent.
    setup.mesh.b.enforce(1, Direction::Ingress, &[]);
    for family in 0..2 {
        setup.family = family;
        for (server, bad, result) in [
            ("a2", setup.closed_port("b1", 9), ConnectResult::Refused),
            ("b1", setup.closed_port("a2", 9), ConnectResult::Refused),
            ("a2", setup.server("b2"), ConnectResult::Unanswered),
        ] {
            setup.serve(SETTINGS, &[bad, setup.server(server)]);
            setup.expect(client, server, bad, result);
        }
        setup.serve(
            SETTINGS,
            &[setup.closed_port("b1", 9), setup.closed_port("a2", 9)],
        );
        assert_eq!(setup.call(client), "ConnectionRefused");
    }
}

#[test]
fn sockets_get_a_retry() {
    connections_end_at_a_healthy_backend("trysocket", Routing::Overlay, Client::Socket);
}

#[test]
fn sockets_get_a_retry_with_direct_routing() {
    connections_end_at_a_healthy_backend("trydirect", Routing::Direct, Client::Socket);
}

#[test]
fn packets_get_a_retry() {
    connections_end_at_a_healthy_backend("trypacket", Routing::Overlay, Client::Packet);
}

#[test]
fn clients_of_node_ports_get_a_retry() {
    connections_end_at_a_healthy_backend("tryoutside", Routing::Overlay, Client::Outside);
}

#[test]
fn policies_apply_to_each_try() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(Mesh::start("trypolicy", 2));
    setup.mesh.a.enforce(1, Direction::Ingress, &[]);
    let (denied, refusing) = (setup.server("a2"), setup.closed_port("b2", 9));
    setup.serve(SETTINGS, &[refusing, denied, setup.server("b1")]);
    for _ in 0..6 {
        assert_eq!(setup.call(Client::Socket), "b1");
    }
    assert!(
        setup
            .mesh
            .a
            .packets(Reason::POLICY_DENIED, Direction::Ingress)
            >= 2
    );
    assert_eq!(setup.count(denied, ConnectResult::Unanswered), 0);
}

#[test]
fn only_the_backend_that_answers_first_gets_the_connection() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    for flags in [0, NodeConfig::HOST_SOCKETS_ONLY] {
        let mesh = Mesh::start_with("tryslow", 2, Routing::Overlay, |_, options| {
            options.config.flags |= flags;
        });
        let mut setup = ServiceWithClient::new(mesh);
        let delay = Impairment {
            delay: Duration::from_millis(150),
            ..Impairment::NONE
        };
        setup.mesh.lab.link("b").unwrap().set_both(delay).unwrap();
        let (host, address) = setup.pod("b1");
        let listener = host
            .inside(|| TcpListener::bind((address, 0)))
            .unwrap()
            .unwrap();
        let slow = listener.local_addr().unwrap();
        setup.serve(SETTINGS, &[slow, setup.server("a2")]);
        setup.expect(Client::Socket, "a2", slow, ConnectResult::Unanswered);
        wait_until("the late answer to be dropped", || {
            setup
                .mesh
                .a
                .packets(Reason::TRIED_ELSEWHERE, Direction::Ingress)
                > 0
        });
        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

        // The second backend is silent, so the connection returns to the first.
        listener.set_nonblocking(false).unwrap();
        thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .try_for_each(|mut stream| stream.write_all(b"b1"))
        });
        setup.mesh.a.enforce(1, Direction::Ingress, &[]);
        for _ in 0..4 {
            assert_eq!(setup.call(Client::Socket), "b1");
        }
    }
}

#[test]
fn a_client_gives_up_no_sooner() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(Mesh::start("trypatience", 2));
    setup.mesh.b.enforce(0, Direction::Ingress, &[]);
    setup.serve(SETTINGS, &[setup.server("b1"), setup.server("b1")]);
    let set = |name: &str, value| std::fs::write(format!("/proc/sys/net/ipv4/{name}"), value);
    setup
        .pod("a1")
        .0
        .inside(|| set("tcp_syn_retries", "1"))
        .unwrap()
        .unwrap();
    // Since Linux 6.5.
    let _ = setup
        .pod("a1")
        .0
        .inside(|| set("tcp_syn_linear_timeouts", "0"))
        .unwrap();
    let begin = Instant::now();
    assert_eq!(setup.call(Client::Socket), "TimedOut");
    // One second, and two more after the retransmission. A slow machine only makes it longer.
    assert!(
        begin.elapsed() >= Duration::from_secs(3),
        "{:?}",
        begin.elapsed()
    );
}

#[test]
fn ejected_backends_and_those_at_their_limit_get_no_connection() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(start("tryejected", 2, Routing::Overlay));
    let backends = [setup.server("a2"), setup.server("b1")];
    let [near, far] = backends.map(|at| (at.ip().into(), at.port().to_be_bytes()));
    setup.serve(
        ServiceSettings {
            has_limit: true,
            ..SETTINGS
        },
        &backends,
    );
    let allow = |setup: &mut ServiceWithClient, allowances: &[(BackendKey, u32)]| {
        setup
            .health
            .set_allowances(
                &allowances.iter().copied().collect(),
                Duration::from_mins(5),
            )
            .unwrap();
    };
    let answers = |setup: &ServiceWithClient, client| {
        let names: std::collections::BTreeSet<_> = (0..8).map(|_| setup.call(client)).collect();
        Vec::from_iter(names).join(" ")
    };
    let ejected = BackendKey::new(setup.pod("a1").1.into(), SETTINGS.service, far.0, far.1);
    allow(&mut setup, &[(ejected, 0)]);
    let clients = [Client::Socket, Client::Packet, Client::Outside];
    assert_eq!(
        clients.map(|client| answers(&setup, client)),
        ["a2", "a2", "a2 b1"]
    );
    let [near, far] = [near, far].map(|(address, port)| BackendKey::limit(address, port));
    allow(&mut setup, &[(near, 0), (far, 100)]);
    assert_eq!(clients.map(|client| answers(&setup, client)), ["b1"; 3]);
    allow(&mut setup, &[(near, 0), (far, 0)]);
    assert_eq!(
        clients.map(|client| setup.call(client)),
        ["ConnectionRefused"; 3]
    );
    assert_eq!(
        setup
            .mesh
            .a
            .packets(Reason::CONNECTION_LIMIT, Direction::Egress),
        2
    );
}

#[test]
fn attempts_that_no_backend_accepts_do_not_change_a_connection_limit() {
    /// What keeps the attempt of the first pod from reaching its backend.
    #[derive(Clone, Copy, Debug)]
    enum Obstacle {
        EgressPolicy,
        IngressPolicyOnThisNode,
        IngressPolicyOnAnotherNode,
    }

    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(start("trydenied", 3, Routing::Overlay));

    for (obstacle, server) in [
        (Obstacle::EgressPolicy, "b2"),
        (Obstacle::IngressPolicyOnThisNode, "a3"),
        (Obstacle::IngressPolicyOnAnotherNode, "b1"),
    ] {
        let listener = setup.listener(server);
        let backend = listener.local_addr().unwrap();
        setup.serve(LIMITED, &[backend]);
        setup.limit(&[backend], 1);

        let (node, pod, direction) = match obstacle {
            Obstacle::EgressPolicy => (&mut setup.mesh.a, 0, Direction::Egress),
            Obstacle::IngressPolicyOnThisNode => (&mut setup.mesh.a, 2, Direction::Ingress),
            Obstacle::IngressPolicyOnAnotherNode => (&mut setup.mesh.b, 0, Direction::Ingress),
        };
        node.enforce(pod, direction, &[]);
        let earlier_denials = node.packets(Reason::POLICY_DENIED, direction);
        let client = setup.mesh.a.pods[0].host.clone();

        let service = setup.service();
        let connect = || TcpStream::connect_timeout(&service, Duration::from_millis(10));
        client.inside(connect).unwrap().unwrap_err();

        let node = match obstacle {
            Obstacle::IngressPolicyOnAnotherNode => &mut setup.mesh.b,
            _ => &mut setup.mesh.a,
        };
        wait_until("the SYN to be denied", || {
            node.packets(Reason::POLICY_DENIED, direction) > earlier_denials
        });
        node.stop_enforcing(pod, direction);

        let first = setup.connect("a2", service);
        assert!(first.is_ok(), "{obstacle:?}: {first:?}");
        let second = setup.connect("a2", service).unwrap_err();
        assert_eq!(second.kind(), ErrorKind::ConnectionRefused, "{obstacle:?}");
    }
}

#[test]
fn each_connection_returns_exactly_one_place_to_a_connection_limit() {
    #[derive(Clone, Copy, Debug)]
    enum Ending {
        ServerCloses,
        ClientResets,
        /// The client sends data to the closed connection, and gets a reset after the FIN.
        ServerClosesAndResets,
    }

    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(start("tryreturn", 2, Routing::Overlay));

    for ending in [
        Ending::ServerCloses,
        Ending::ClientResets,
        Ending::ServerClosesAndResets,
    ] {
        for is_direct in [false, true] {
            let case = format!("{ending:?}, direct: {is_direct}");
            let listener = setup.listener("b1");
            let backend = listener.local_addr().unwrap();
            setup.serve(LIMITED, &[backend]);
            setup.limit(&[backend], 1);

            let destination = if is_direct { backend } else { setup.service() };
            let mut client = setup.connect("a1", destination).unwrap();
            let mut server = listener.accept().unwrap().0;
            match ending {
                Ending::ServerCloses => {
                    drop(server);
                    assert_eq!(client.read(&mut [0]).unwrap(), 0);
                }
                Ending::ClientResets => {
                    sockopt::set_socket_linger(&client, Some(Duration::ZERO)).unwrap();
                    drop(client);
                    server.read(&mut [0]).unwrap_err();
                }
                Ending::ServerClosesAndResets => {
                    drop(server);
                    assert_eq!(client.read(&mut [0]).unwrap(), 0);
                    wait_until("the reset to arrive", || client.write(b"?").is_err());
                }
            }

            let first = setup.connect("a2", setup.service());
            assert!(first.is_ok(), "{case}: {first:?}");
            let second = setup.connect("a2", setup.service());
            assert!(second.is_err(), "{case}: the limit has grown");
        }
    }
}

#[test]
fn a_recount_keeps_the_connections_that_open_while_it_runs() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(start("tryrecount", 2, Routing::Overlay));
    let listener = setup.listener("b1");
    let backend = listener.local_addr().unwrap();
    setup.serve(LIMITED, &[backend]);
    setup.limit(&[backend], 2);

    // The recount finds no open connection, because it has passed the entry of the new one.
    setup.health.begin_recount().unwrap();
    let _first = setup.connect("a1", setup.service()).unwrap();
    setup.limit(&[backend], 2);

    let _second = setup.connect("a1", setup.service()).unwrap();
    let third = setup.connect("a1", setup.service());
    assert_eq!(third.unwrap_err().kind(), ErrorKind::ConnectionRefused);

    // The correction applies only once.
    setup.limit(&[backend], 1);
    setup.connect("a1", setup.service()).unwrap();
}

#[test]
fn simultaneous_connections_do_not_exceed_a_connection_limit() {
    const CLIENTS: usize = 8;

    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(start("tryburst", 2, Routing::Overlay));

    // With this delay, all SYNs are sent before the first answer arrives.
    let delay = Impairment {
        delay: Duration::from_millis(40),
        ..Impairment::NONE
    };
    setup.mesh.lab.link("b").unwrap().set_both(delay).unwrap();

    // Each row has the number of attempts, and how many connections each backend may get.
    for (tries, limits) in [(3, [2, 2]), (3, [1, 7]), (1, [3, 3])] {
        let case = format!("{tries} attempts, limits {limits:?}");
        let listeners = ["b1", "b2"].map(|name| setup.listener(name));
        let backends = [0, 1].map(|index| listeners[index].local_addr().unwrap());
        setup.serve(ServiceSettings { tries, ..LIMITED }, &backends);

        let allowances = backends.iter().zip(limits).map(|(backend, limit)| {
            let key = BackendKey::limit(backend.ip().into(), backend.port().to_be_bytes());
            (key, limit)
        });
        setup
            .health
            .set_allowances(&allowances.collect(), Duration::from_mins(5))
            .unwrap();

        let client = setup.pod("a1").0;
        let service = setup.service();
        let connect = || TcpStream::connect_timeout(&service, WAIT_TIMEOUT);
        let outcomes: Vec<_> = thread::scope(|scope| {
            let threads = [(); CLIENTS].map(|()| scope.spawn(|| client.inside(connect).unwrap()));
            threads.map(|thread| thread.join().unwrap()).into()
        });

        let errors: Vec<_> = outcomes
            .iter()
            .filter_map(|outcome| outcome.as_ref().err().map(std::io::Error::kind))
            .collect();
        let refusals = CLIENTS - limits.iter().sum::<u32>() as usize;
        assert_eq!(
            errors,
            [ErrorKind::ConnectionRefused].repeat(refusals),
            "{case}"
        );

        for (listener, limit) in listeners.iter().zip(limits) {
            listener.set_nonblocking(true).unwrap();
            let mut accepted = Vec::new();
            wait_until("the backend to accept its connections", || {
                accepted.extend(listener.accept());
                accepted.len() == limit as usize
            });
            assert!(listener.accept().is_err(), "{case}");
        }
    }
}

#[test]
fn a_connection_lasts_until_its_backend_closes_it() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(start("tryhalf", 2, Routing::Overlay));
    let (host, address) = setup.pod("b1");
    let listener = host
        .inside(|| TcpListener::bind((address, 0)))
        .unwrap()
        .unwrap();
    let backend = listener.local_addr().unwrap();
    setup.serve(
        ServiceSettings {
            has_limit: true,
            ..SETTINGS
        },
        &[backend],
    );
    let to = (backend.ip().into(), backend.port().to_be_bytes());
    setup
        .health
        .set_allowances(
            &[(BackendKey::limit(to.0, to.1), 1)].into(),
            Duration::from_mins(5),
        )
        .unwrap();
    let client = setup
        .pod("a1")
        .0
        .inside(|| TcpStream::connect(setup.service()))
        .unwrap()
        .unwrap();
    client.shutdown(std::net::Shutdown::Write).unwrap();
    let mut server = listener.accept().unwrap().0;
    assert_eq!(server.read(&mut [0]).unwrap(), 0);
    assert_eq!(
        setup.health.open_connections(|_, _| true).get(&to),
        Some(&1)
    );
    assert_eq!(setup.call(Client::Packet), "ConnectionRefused");
    drop(server);
    wait_until("the connection to end", || {
        !setup.health.open_connections(|_, _| true).contains_key(&to)
    });
}

#[test]
fn reserved_results_are_counted_while_the_map_is_full() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut setup = ServiceWithClient::new(Mesh::start("tryfull", 2));
    let backend = setup.server("b1");
    setup.serve(SETTINGS, &[backend]);
    let key = BackendKey::new(
        setup.pod("a1").1.into(),
        SETTINGS.service,
        backend.ip().into(),
        backend.port().to_be_bytes(),
    );
    let flood: Vec<_> = (0..BACKEND_KEYS_LEN)
        .map(|service| BackendKey::without_backend(BackendKey::NODE, service))
        .collect();

    for (reserved, expected) in [(None, 0), (Some(key), 1)] {
        setup.health.reserve_stats(reserved.as_slice());
        // Insert the flood twice, because the kernel can briefly run out of free entries.
        setup.health.reserve_stats(&flood);
        setup.health.reserve_stats(&flood);

        assert_eq!(setup.call(Client::Packet), "b1");
        assert_eq!(setup.count(backend, ConnectResult::Accepted), expected);
    }
}
