//! The same generated changes of a service, under each proxy: translation in sockets, in packets, and kube-proxy.
//!
//! A pod holds each kind of socket to each kind of backend. After each change, all proxies have to show what [`model`] says.
//! `docs/services.md` lists the differences.

mod client;
mod model;

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::process::Command;
use std::{fs, thread};

use landbridge_lab::{
    Deployment, Host, Kubernetes, KubernetesPrograms, Lab, LabName, LabSpec, PodNetwork, PodWiring,
    Programs, by_size, wait_until,
};
use landbridge_lab::{
    Flags,
    requirement::{Requirement, met},
};
use serde_json::{Value, json};

use self::client::{Client, Kind};
use self::model::{BACKENDS, Backend, Condition, State, Step};

const SERVICE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 20)), 80);
/// A service that changes after each step, and so shows that the proxy has caught up.
const MARKER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 21)), 80);
const PORT: u16 = 8080;
const FIRST_MARKER_PORT: u16 = 9000;

enum Proxy {
    Landbridge(Box<Deployment>),
    KubeProxy(Box<Kubernetes>),
}

/// Where a backend listens.
struct Place {
    host: Host,
    address: IpAddr,
    node: Option<String>,
}

struct Cluster {
    proxy: Proxy,
    /// In the order of [`BACKENDS`].
    places: [Place; BACKENDS.len()],
    markers: u16,
    // Dropped last.
    lab: Lab,
}

/// Answers each request with the byte `name`, by TCP and UDP.
fn serve(place: &Place, port: u16, name: u8) {
    let at = (place.address, port);
    let (tcp, udp) = place
        .host
        .inside(|| (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()))
        .unwrap();
    thread::spawn(move || {
        while let Ok((_, from)) = udp.recv_from(&mut [0]) {
            let _ = udp.send_to(&[name], from);
        }
    });
    thread::spawn(move || {
        for mut stream in tcp.incoming().map_while(Result::ok) {
            thread::spawn(move || {
                while stream
                    .read_exact(&mut [0])
                    .and_then(|()| stream.write_all(&[name]))
                    .is_ok()
                {}
            });
        }
    });
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

impl Cluster {
    fn with_landbridge(agent_flags: &[&str]) -> Self {
        let spec = LabSpec::new(LabName::unique("proxies").unwrap()).with_clusters(1, 2, 2);
        let lab = Lab::start(spec.with_pods(PodWiring::Unwired)).unwrap();
        let mut objects =
            vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}})];
        for name in ["a1", "a2"] {
            let node = lab.host(name).unwrap();
            objects.push(json!({
                "apiVersion": "v1", "kind": "Node", "metadata": {"name": name},
                "spec": {"podCIDRs": [node.node_addresses().unwrap().pod_cidrs()[0].to_string()]},
                "status": {"addresses": [{"type": "InternalIP", "address": node.address()}]},
            }));
        }
        let mut manifest: Vec<String> = objects.iter().map(Value::to_string).collect();
        manifest.extend(
            [("client", "a1"), ("near", "a1"), ("far", "a2")].map(|(name, node)| {
                format!(
                    "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: default}}\n\
                 spec: {{nodeName: {node}, containers: [{{name: main}}]}}"
                )
            }),
        );
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("cluster.yaml"), manifest.join("\n---\n")).unwrap();
        let programs = Programs::beside_this().unwrap();
        let deployment = Deployment::start_with(
            &lab,
            "a",
            &programs,
            folder.path(),
            Flags {
                agents: agent_flags,
                apiservers: &[],
            },
        )
        .unwrap();
        let pods = [0, 1, 2]
            .map(|index| &deployment.pods()[index])
            .map(|pod| (pod.host().clone(), pod.address()));
        Self::new(
            lab,
            Proxy::Landbridge(Box::new(deployment)),
            ["a1", "a2", "wan"],
            &pods,
        )
    }

    /// The pods are hosts of the lab, so that they can run this program. A CNI plugin would wire them in the same way.
    fn with_kube_proxy() -> Self {
        let spec = LabSpec::new(LabName::unique("proxies").unwrap()).with_clusters(1, 3, 2);
        let lab = Lab::start(spec.with_pods(PodWiring::Unwired)).unwrap();
        let (landbridge, programs) = (
            Programs::beside_this().unwrap(),
            KubernetesPrograms::find().unwrap(),
        );
        let cluster =
            Kubernetes::start(&lab, "a", &landbridge, &programs, PodNetwork::Reference).unwrap();
        cluster.route_api_server_to_pods().unwrap();
        let pods = [("a2p1", 201), ("a2p2", 202), ("a3p1", 201)].map(|(name, last)| {
            let (pod, node) = (lab.host(name).unwrap(), lab.host(&name[..2]).unwrap());
            let cidr = cluster
                .kubectl(&[
                    "get",
                    "node",
                    node.name(),
                    "--output=jsonpath={.spec.podCIDR}",
                ])
                .unwrap();
            let address: IpAddr = cidr.replace(".0/24", &format!(".{last}")).parse().unwrap();
            let namespace = pod.namespace_path().display();
            for (host, line) in [
                (
                    &node,
                    format!("link add {name} up type veth peer name eth0 netns {namespace}"),
                ),
                (
                    &node,
                    format!("address add 169.254.1.1/32 dev {name} scope link"),
                ),
                (&node, format!("route add {address} dev {name}")),
                (&pod, "link set eth0 up".to_owned()),
                (&pod, format!("address add {address}/32 dev eth0")),
                (
                    &pod,
                    "route add default via 169.254.1.1 dev eth0 onlink".to_owned(),
                ),
            ] {
                // The kubelet has taken the node's cgroup.
                host.inside(|| succeed(Command::new("ip").args(line.split(' '))))
                    .unwrap();
            }
            (pod, address)
        });
        Self::new(
            lab,
            Proxy::KubeProxy(Box::new(cluster)),
            ["a2", "a3", "a1"],
            &pods,
        )
    }

    /// `hosts` are the client's node, the other node and a host outside. `pods` are the client, its neighbor and a far pod.
    fn new(lab: Lab, proxy: Proxy, hosts: [&str; 3], pods: &[(Host, IpAddr); 3]) -> Self {
        let [near, far, outside] = hosts;
        let host = |name: &str| lab.host(name).unwrap();
        let of_host = |name| {
            (
                host(name),
                host(name)
                    .address()
                    .unwrap_or_else(|| router_of(&host(near))),
            )
        };
        let places = BACKENDS.map(|backend| {
            let ((host, address), node) = match backend {
                Backend::Client => (pods[0].clone(), Some(near)),
                Backend::NearPod => (pods[1].clone(), Some(near)),
                Backend::FarPod => (pods[2].clone(), Some(far)),
                Backend::NearNode => (of_host(near), Some(near)),
                Backend::FarNode => (of_host(far), Some(far)),
                Backend::Outside => (of_host(outside), None),
            };
            let place = Place {
                host,
                address,
                node: node.map(str::to_owned),
            };
            serve(&place, PORT, backend as u8);
            place
        });
        let cluster = Self {
            proxy,
            places,
            markers: 0,
            lab,
        };
        for (name, at) in [("names", SERVICE), ("marker", MARKER)] {
            let service = json!({
                "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "default"},
                "spec": {"clusterIP": at.ip(), "ports": ports(at.port())},
            });
            cluster.apply(name, &service);
        }
        cluster
    }

    fn apply(&self, name: &str, object: &Value) {
        match &self.proxy {
            Proxy::Landbridge(deployment) => {
                deployment.apply(&format!("{name}.yaml"), &object.to_string())
            }
            Proxy::KubeProxy(cluster) => cluster.apply(&object.to_string()),
        }
        .unwrap();
    }

    fn set_backends(
        &self,
        service: &str,
        port: u16,
        backends: impl Iterator<Item = (Backend, Condition)>,
    ) {
        let endpoint = |(backend, condition): (Backend, Condition)| {
            let Place { address, node, .. } = &self.places[backend as usize];
            let (ready, serving, terminating) = condition.flags()?;
            let conditions =
                json!({"ready": ready, "serving": serving, "terminating": terminating});
            Some(json!({"addresses": [address], "nodeName": node, "conditions": conditions}))
        };
        let name = format!("{service}-1");
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": service}},
            "ports": ports(port), "endpoints": backends.filter_map(endpoint).collect::<Vec<_>>(),
        });
        self.apply(&name, &slice);
    }

    /// Makes a step happen. `state` is that after it.
    fn take(&mut self, step: Step, state: &State) {
        match (step, &mut self.proxy) {
            (Step::Set(..) | Step::SetAll(_), _) => {
                self.set_backends("names", PORT, state.backends());
            }
            (Step::RestartAgent, Proxy::Landbridge(deployment)) => {
                deployment.restart_agent(0).unwrap();
            }
            (Step::RestartApiserver, Proxy::Landbridge(deployment)) => {
                deployment.restart_apiserver().unwrap();
            }
            (Step::Drain | Step::Undrain, Proxy::Landbridge(deployment)) => {
                let admin = format!("unix://{}", deployment.admin_socket().display());
                let config = self.lab.data().join("clusterctl.yaml");
                fs::write(
                    &config,
                    json!({"clusters": [{"name": "a", "admin": admin}]}).to_string(),
                )
                .unwrap();
                let mut clusterctl = Command::new(Programs::beside_this().unwrap().clusterctl());
                let verb = if step == Step::Drain {
                    "drain"
                } else {
                    "undrain"
                };
                succeed(clusterctl.args([verb, "a/a2", "--config"]).arg(config));
            }
            (_, Proxy::KubeProxy(_)) => unreachable!("{step:?} is not generated for kube-proxy"),
        }
    }

    /// Waits until the proxy has applied all changes. kube-proxy cleans up after it has written its rules, so that only a
    /// second marker proves it.
    fn catch_up(&mut self, client: &mut Client) {
        for _ in 0..2 {
            self.markers += 1;
            let (port, name) = (
                FIRST_MARKER_PORT + self.markers,
                self.markers.to_le_bytes()[0],
            );
            serve(&self.places[Backend::NearPod as usize], port, name);
            self.set_backends(
                "marker",
                port,
                [(Backend::NearPod, Condition::Ready)].into_iter(),
            );
            wait_until("the marker to change", || {
                let socket = client.open(Kind::Tcp, MARKER)?;
                let answer = client.ask(socket, false);
                client.close(socket);
                (answer == Some(name)).then_some(())
            });
        }
    }
}

/// The address of the lab's router in the network of a node.
fn router_of(node: &Host) -> IpAddr {
    let Some(IpAddr::V4(address)) = node.address() else {
        panic!("{node:?} has no IPv4 address")
    };
    let [a, b, c, _] = address.octets();
    IpAddr::from([a, b, c, 254])
}

fn ports(port: u16) -> Value {
    json!([{"name": "tcp", "protocol": "TCP", "port": port}, {"name": "udp", "protocol": "UDP", "port": port}])
}

/// A socket of the client, and the backend that has answered it last.
struct Session {
    socket: usize,
    kind: Kind,
    backend: Option<Backend>,
}

/// Asks through a socket, and checks that one of `expected` answers; nobody, if it is empty.
fn check(client: &mut Client, session: &mut Session, expected: &[Backend], history: &[Step]) {
    let Session {
        socket,
        kind,
        backend: before,
    } = *session;
    session.backend = client
        .ask(socket, !expected.is_empty())
        .map(|name| BACKENDS[usize::from(name)]);
    let is_expected = session
        .backend
        .map_or(expected.is_empty(), |backend| expected.contains(&backend));
    assert!(
        is_expected,
        "{kind:?} of {before:?} reaches {:?} instead of {expected:?} after {history:?}",
        session.backend
    );
}

fn follows_the_model(mut cluster: Cluster) {
    let is_kube_proxy = matches!(cluster.proxy, Proxy::KubeProxy(_));
    let mut client = Client::start(&cluster.places[Backend::Client as usize].host);
    let steps = model::generate(by_size(12, 100), !is_kube_proxy);
    let (mut state, mut sessions) = (State::default(), Vec::<Session>::new());
    for (number, step) in steps.iter().enumerate() {
        let history = &steps[..=number];
        state.apply(*step);
        cluster.take(*step, &state);
        cluster.catch_up(&mut client);
        for session in &mut sessions {
            let expected = state.after_a_change(session.kind, session.backend, is_kube_proxy);
            check(&mut client, session, &expected, history);
        }
        let accepting = state.accepting();
        for kind in [Kind::Tcp, Kind::ConnectedUdp, Kind::UnconnectedUdp] {
            // Each backend gets a session. Without backends, a UDP socket waits for the first one.
            let mut missing: Vec<_> = accepting.iter().copied().map(Some).collect();
            missing.extend((accepting.is_empty() && kind != Kind::Tcp).then_some(None));
            missing.retain(|backend| {
                !sessions
                    .iter()
                    .any(|old| (old.kind, old.backend) == (kind, *backend))
            });
            for attempt in 0.. {
                assert!(
                    attempt < 500,
                    "no new {kind:?} reaches {missing:?} after {history:?}"
                );
                let socket = client.open(kind, SERVICE);
                let is_refused = accepting.is_empty() && kind == Kind::Tcp;
                assert_eq!(
                    socket.is_none(),
                    is_refused,
                    "a new {kind:?} after {history:?}"
                );
                let Some(socket) = socket else {
                    break;
                };
                let mut session = Session {
                    socket,
                    kind,
                    backend: None,
                };
                check(&mut client, &mut session, &accepting, history);
                if let Some(index) = missing
                    .iter()
                    .position(|backend| *backend == session.backend)
                {
                    missing.swap_remove(index);
                    sessions.push(session);
                } else {
                    client.close(socket);
                }
                // A backend that should get nothing is found in these attempts, too.
                if missing.is_empty() && (attempt >= 20 || accepting.is_empty()) {
                    break;
                }
            }
        }
    }
}

#[test]
fn translation_in_sockets_follows_the_model() {
    // The client is a process of its pod, because socket programs apply to a cgroup.
    if client::run_if_asked() || !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    follows_the_model(Cluster::with_landbridge(&[]));
}

#[test]
fn translation_in_packets_follows_the_model() {
    if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        follows_the_model(Cluster::with_landbridge(&["--host-sockets-only"]));
    }
}

mod full {
    use super::*;

    #[test]
    fn kube_proxy_follows_the_model() {
        if met(&[Requirement::Namespaces, Requirement::Kubernetes]) {
            follows_the_model(Cluster::with_kube_proxy());
        }
    }
}
