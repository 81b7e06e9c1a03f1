//! Termination of sockets whose backend is gone.
//!
//! Socket programs apply to a cgroup, so the client has to be a process of the pod: this test binary runs
//! again as one.

use std::collections::BTreeMap;
use std::env;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::{Child, ChildStdout, Stdio};
use std::thread;
use std::time::Duration;

use landbridge_kvstore_schema::{
    LandbridgeRecord, LocalBackend, LocalBackendPort, LocalPort, LocalService, NamespacedName,
    ObjectName, Protocol,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Direction, Host, wait_until};

use rustix::io::Errno;

use crate::mesh::until_reachable;
use crate::world::{Agent, World};

/// Makes this binary a client. The value is a protocol and an address, separated by a space.
const CLIENT_TARGET: &str = "LANDBRIDGE_TEST_CLIENT_TARGET";
const TEST: &str = "sockets::sockets_are_terminated_with_their_backends";
pub(crate) const SERVICE: &str = "10.96.0.5:80";
pub(crate) const PORT: u16 = 8080;
/// How long the client waits for a response before it sends the next request.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends a request and reads the name of the backend.
type Request = Box<dyn FnMut(&mut [u8]) -> std::io::Result<usize>>;

/// Sends requests on one socket until it fails. Prints each new name, and the error.
fn run_client(target: &str) {
    let (protocol, to) = target.split_once(' ').unwrap();
    let to: SocketAddr = to.parse().unwrap();
    let mut request: Request = if protocol == "tcp" {
        let mut stream = TcpStream::connect(to).unwrap();
        stream.set_read_timeout(Some(REQUEST_TIMEOUT)).unwrap();
        Box::new(move |name| {
            stream.write_all(b"?")?;
            stream.read(name)
        })
    } else {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.set_read_timeout(Some(REQUEST_TIMEOUT)).unwrap();
        socket.connect(to).unwrap();
        Box::new(move |name| {
            socket.send(b"?")?;
            socket.recv(name)
        })
    };
    let mut last = String::new();
    loop {
        let mut name = [0; 16];
        match request(&mut name) {
            Ok(0) => return println!("result: end"),
            Ok(_) => {
                let name = String::from_utf8_lossy(&name[..4]).into_owned();
                if name != last {
                    println!("result: {name}");
                    last = name;
                }
                thread::sleep(REQUEST_TIMEOUT);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // A destroyed UDP socket has no peer any more, so that a send can fail before a read does.
            Err(error) if error.raw_os_error() == Some(Errno::DESTADDRREQ.raw_os_error()) => {
                return println!("result: {:?}", ErrorKind::ConnectionAborted);
            }
            Err(error) => return println!("result: {:?}", error.kind()),
        }
    }
}

/// A client process in a pod, with its output.
struct Client {
    process: Child,
    lines: BufReader<ChildStdout>,
}

impl Client {
    fn start(pod: &Host, protocol: &str) -> Self {
        let mut command = pod.command(env::current_exe().unwrap()).unwrap();
        command
            .args(["--exact", TEST, "--nocapture"])
            .env(CLIENT_TARGET, format!("{protocol} {SERVICE}"));
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap());
        Self { process, lines }
    }

    /// Returns the next result that the client prints.
    fn next_result(&mut self) -> String {
        loop {
            let mut line = String::new();
            assert!(
                self.lines.read_line(&mut line).unwrap() > 0,
                "the client ended"
            );
            if let Some((_, result)) = line.split_once("result: ") {
                return result.trim().to_owned();
            }
        }
    }

    fn is_running(&mut self) -> bool {
        self.process.try_wait().unwrap().is_none()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts a TCP and a UDP server in a pod. They reply to each request with `name`, which has four bytes.
pub(crate) fn serve(pod: &Host, at: impl Into<IpAddr>, name: &'static str) {
    let at = at.into();
    let (tcp, udp) = pod
        .inside(|| {
            (
                TcpListener::bind((at, PORT)).unwrap(),
                UdpSocket::bind((at, PORT)).unwrap(),
            )
        })
        .unwrap();
    thread::spawn(move || {
        while let Ok((_, from)) = udp.recv_from(&mut [0; 16]) {
            let _ = udp.send_to(name.as_bytes(), from);
        }
    });
    thread::spawn(move || {
        for mut stream in tcp.incoming().map_while(Result::ok) {
            thread::spawn(move || {
                while let Ok(1..) = stream.read(&mut [0; 1]) {
                    if stream.write_all(name.as_bytes()).is_err() {
                        return;
                    }
                }
            });
        }
    });
}

pub(crate) fn publish(world: &World, backends: &[(Ipv4Addr, &str, bool)]) {
    let port = |protocol, port: u16| (protocol, port.try_into().unwrap());
    let names = [("tcp", Protocol::Tcp), ("udp", Protocol::Udp)];
    let ports = names.map(|(name, protocol)| {
        let (protocol, port) = port(protocol, 80);
        LocalPort {
            name: name.to_owned(),
            protocol,
            port,
            node_port: None,
        }
    });
    let backend_ports: BTreeMap<_, _> = names
        .into_iter()
        .map(|(name, protocol)| {
            let (protocol, port) = port(protocol, PORT);
            (name.to_owned(), LocalBackendPort { protocol, port })
        })
        .collect();
    let backends = backends.iter().map(|(address, node, ready)| {
        let backend = LocalBackend {
            node: Some(ObjectName::new(node).unwrap()),
            ports: backend_ports.clone(),
            ready: *ready,
            serving: true,
            terminating: !ready,
            hints: None,
        };
        ((*address).into(), backend)
    });
    let service = LocalService {
        addresses: vec![SERVICE.parse::<SocketAddr>().unwrap().ip()],
        ports: ports.into(),
        backends: backends.collect(),
        ..LocalService::default()
    };
    world.put(&service_key(), service.encode());
}

fn service_key() -> String {
    LocalService::key(&NamespacedName::new("shop", "names").unwrap()).to_string()
}

fn until_served(client: &Host) {
    let service: SocketAddr = SERVICE.parse().unwrap();
    wait_until("the service", || {
        let mut command = client.command("bash").unwrap();
        command.args([
            "-c",
            &format!("exec 3<>/dev/tcp/{}/{}", service.ip(), service.port()),
        ]);
        command.stderr(Stdio::null()).status().unwrap().success()
    });
}

/// Starts two nodes with a server each, `near` and `far!`, and the client `a1p1`. Returns the addresses of the servers.
fn with_servers(name: &str) -> (World, [Agent; 2], [Ipv4Addr; 2]) {
    let world = World::start(name);
    let (one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    world.add_pod(&one, "a1p1");
    let (near, far) = (world.add_pod(&one, "a1p2"), world.add_pod(&two, "a2p1"));
    serve(&world.host("a1p2"), near, "near");
    serve(&world.host("a2p1"), far, "far!");
    wait_until("the far pod to be reached", || {
        world.host("a1p1").reaches(far.into()).unwrap()
    });
    // On a busy machine the first probe may be late. Sockets to an unreachable node would be terminated.
    until_reachable(&world, true);
    (world, [one, two], [near, far])
}

#[test]
fn sockets_are_terminated_with_their_backends() {
    if let Ok(target) = env::var(CLIENT_TARGET) {
        return run_client(&target);
    }
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let (world, _agents, [near, far]) = with_servers("sockets");
    let client = world.host("a1p1");
    publish(&world, &[(far, "a2", true)]);
    let node = world.host("a1");
    until_served(&client);
    let (mut udp, mut tcp) = (Client::start(&client, "udp"), Client::start(&client, "tcp"));
    // The node itself can be a client, too.
    let mut udp_of_node = Client::start(&node, "udp");
    for client in [&mut udp, &mut tcp, &mut udp_of_node] {
        assert_eq!(client.next_result(), "far!");
    }

    // A terminating backend keeps its TCP connections, but gets no more UDP packets.
    publish(&world, &[(far, "a2", false), (near, "a1", true)]);
    assert_eq!(udp.next_result(), "near");
    assert_eq!(udp_of_node.next_result(), "ConnectionAborted");
    assert!(tcp.is_running());

    // A backend on a lost node loses its TCP connections, too.
    world
        .lab
        .link("a2")
        .unwrap()
        .cut(Direction::Outbound)
        .unwrap();
    assert_eq!(tcp.next_result(), "ConnectionAborted");
    assert!(udp.is_running());
}

#[test]
fn connections_survive_a_short_interruption() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let (world, [one, _two], [near, far]) = with_servers("short");
    let client = world.host("a1p1");
    publish(&world, &[(far, "a2", true)]);
    until_served(&client);
    let mut connection = Client::start(&client, "tcp");
    assert_eq!(connection.next_result(), "far!");
    publish(&world, &[(near, "a1", true), (far, "a2", true)]);

    let link = world.lab.link("a2").unwrap();
    link.cut(Direction::Outbound).unwrap();
    wait_until("the interruption to be noticed", || {
        one.process.log().contains("node does not reply to probes")
    });
    link.clear().unwrap();
    wait_until("its end to be noticed", || {
        one.process.log().contains("node replies to probes again")
    });
    assert!(connection.is_running(), "{}", connection.next_result());
}

/// The address of the former backend may go to a pod of another tenant at any time.
#[test]
fn connected_udp_sockets_leave_a_backend_that_has_no_successor() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let (world, _agents, [_, far]) = with_servers("orphans");
    let pod = world.host("a1p1");
    world.publish_pod("a2p2");
    world.change_pod("a2p2", |stranger| stranger.identity += 100);

    let remove_backend: &dyn Fn() = &|| publish(&world, &[]);
    let delete_service: &dyn Fn() = &|| world.delete(&service_key());
    let delete_pod: &dyn Fn() = &|| world.withdraw_address(far.into());
    let reuse_address: &dyn Fn() = &|| world.publish_address("a2p2", far.into());

    for end_pod in [delete_pod, reuse_address] {
        for end_service in [remove_backend, delete_service] {
            world.publish_address("a2p1", far.into());
            publish(&world, &[(far, "a2", true)]);
            until_served(&pod);
            let mut in_pod = Client::start(&pod, "udp");
            let mut on_node = Client::start(&world.host("a1"), "udp");
            assert_eq!(in_pod.next_result(), "far!");
            assert_eq!(on_node.next_result(), "far!");

            end_service();
            wait_until("the pod's socket to fail", || !in_pod.is_running());
            assert_eq!(in_pod.next_result(), "ConnectionRefused");

            end_pod();
            wait_until("the node's socket to fail", || !on_node.is_running());
            assert_eq!(on_node.next_result(), "ConnectionAborted");
        }
    }
}
