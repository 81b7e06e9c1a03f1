//! Traffic from outside with agents: XDP, direct server return, prefilters. The router between the clusters is the client.

mod guest;

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::thread;

use landbridge_bpf_loader::evict_service_flows;
use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Flags, Host, Lab, LabName, Programs, WAIT_TIMEOUT, by_size, wait_until};
use serde_json::{Value, json};

use crate::datapath::fixture::{connect, exchange, expect_refusal, udp};

/// The addresses of the service `edge`. The router sends them to a3, which has no pods.
const SERVICE: [&str; 2] = ["198.51.100.7:80", "[2001:db8::7]:80"];
const BACKEND_PORT: u16 = 7000;
const XDP_AND_DSR: [&str; 4] = ["--acceleration", "native", "--forwarding-mode", "dsr"];
const PREFILTERED: u64 = 251;
const UNKNOWN_SENDER: u64 = 172;

struct Edge {
    mesh: Mesh,
    wan: Host,
}

impl Edge {
    /// Starts both clusters, with a server in each web pod.
    fn start(
        stem: &str,
        manifests: Option<&Path>,
        flags: [&[&str]; 2],
        prepare: impl FnOnce(&Lab),
    ) -> Self {
        let (name, programs) = (
            LabName::unique(stem).unwrap(),
            Programs::beside_this().unwrap(),
        );
        let flags = flags.map(|agents| Flags {
            agents,
            apiservers: &["--external-ip-cidr", "198.51.100.0/28,2001:db8::/64"],
        });
        let mesh = Mesh::start_build(name, manifests, programs, flags, |lab| {
            lab.allow_xdp("a").unwrap();
            prepare(lab);
        });
        let mesh = mesh.unwrap();
        for pod in mesh
            .a
            .pods()
            .iter()
            .chain(mesh.b.pods())
            .filter(|pod| pod.name().starts_with("web"))
        {
            let (name, listener) = (
                pod.name().to_owned(),
                pod.host()
                    .inside(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, BACKEND_PORT))),
            );
            let listener = listener.unwrap().unwrap();
            thread::spawn(move || serve(&name, &listener));
        }
        let edge = Self {
            wan: mesh.lab.host("wan").unwrap(),
            mesh,
        };
        edge.apply_service("");
        edge.route_through(&["a3"]);
        edge
    }

    fn connect_clusters(&self, encryption: &str) {
        self.clusterctl(&["connect", "a", "b", "--encryption", encryption], 0);
    }

    fn apply_service(&self, annotations: &str) {
        let addresses = targets().map(|target| target.ip().to_string());
        let ports = ["TCP", "UDP"].map(|name| json!({"name": name.to_lowercase(), "protocol": name, "port": 80, "targetPort": BACKEND_PORT}));
        let spec = json!({"ipFamilyPolicy": "PreferDualStack", "selector": {"app": "web"}, "externalIPs": addresses, "ports": ports});
        let manifest = format!(
            "{{apiVersion: v1, kind: Service, spec: {spec}, \
             metadata: {{name: edge, namespace: shop, annotations: {{service.cilium.io/global: 'true', {annotations}}}}}}}"
        );
        for cluster in [&self.mesh.a, &self.mesh.b] {
            cluster.apply("edge.yaml", &manifest).unwrap();
        }
    }

    /// Gives the router routes of equal cost.
    fn route_through(&self, nodes: &[&str]) {
        for (family, target) in targets().into_iter().enumerate() {
            let hop = |node: &&str| {
                format!(
                    " nexthop via {}",
                    self.mesh.lab.host(node).unwrap().addresses().unwrap()[family]
                )
            };
            run(
                &self.wan,
                &format!(
                    "ip route replace {}{}",
                    target.ip(),
                    nodes.iter().map(hop).collect::<Vec<_>>().concat()
                ),
            );
        }
    }

    fn client(&self) -> [IpAddr; 2] {
        self.mesh.lab.cluster("a").unwrap().router()
    }

    /// Returns the connection, its backend, and the address that the backend sees.
    fn call(&self, family: usize) -> io::Result<(TcpStream, String, IpAddr)> {
        let (stream, mut line) = (connect(&self.wan, targets()[family])?, String::new());
        BufReader::new(&stream).read_line(&mut line)?;
        let (pod, seen) = line
            .trim()
            .split_once(' ')
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((stream, pod.to_owned(), seen.parse().unwrap()))
    }

    /// Waits until these pods see the client's address, and the other ones do not. Exchanges full-size packets with each.
    fn expect_direct(&self, expected: &[(&str, bool)]) {
        for (family, client) in self.client().into_iter().enumerate() {
            let mut found = BTreeMap::new();
            wait_until("the backends to see the right address", || {
                let (stream, pod, seen) = self.call(family).map_err(|error| error.to_string())?;
                found.insert(pod, (seen == client, stream));
                let now: Vec<_> = found
                    .iter()
                    .map(|(pod, (is_direct, _))| (pod.as_str(), *is_direct))
                    .collect();
                if now == expected {
                    Ok(())
                } else {
                    Err(format!("{now:?}"))
                }
            });
            for (_, stream) in found.values_mut() {
                exchange(stream, 100_000);
            }
        }
    }

    fn clusterctl(&self, args: &[&str], code: i32) -> String {
        let output = self.mesh.clusterctl(args).unwrap().output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits until the status of cluster a fulfils a condition.
    fn wait_for_status(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        wait_until(what, || {
            let status = self
                .mesh
                .status("a")
                .map_err(|error| format!("{error:#}"))?;
            if condition(&status) {
                Ok(())
            } else {
                Err(format!(
                    "{} {}",
                    status["problems"], status["nodes"][2]["edge"]
                ))
            }
        });
    }

    fn apply_prefilter(&self, name: &str, cidrs: &[String]) {
        let object = json!({"apiVersion": "landbridge.io/v1alpha1", "kind": "Prefilter", "metadata": {"name": name}, "spec": {"cidrs": cidrs}});
        self.mesh
            .a
            .apply(&format!("prefilter-{name}.yaml"), &object.to_string())
            .unwrap();
    }
}

fn targets() -> [SocketAddr; 2] {
    SERVICE.map(|text| text.parse().unwrap())
}

/// Sends its name and the client's address, and then echoes.
fn serve(name: &str, listener: &TcpListener) {
    while let Ok((mut stream, from)) = listener.accept() {
        let line = format!("{name} {}\n", from.ip().to_canonical());
        thread::spawn(move || {
            stream
                .write_all(line.as_bytes())
                .and_then(|()| io::copy(&mut &stream, &mut &stream))
        });
    }
}

fn run(host: &Host, line: &str) -> String {
    host.shell(line).unwrap()
}

fn has_problem(status: &Value, text: &str) -> bool {
    status["problems"]
        .as_array()
        .unwrap()
        .iter()
        .any(|problem| problem.as_str().unwrap().contains(text))
}

#[test]
fn clients_outside_get_xdp_direct_replies_and_a_prefilter() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let edge = Edge::start("edge", None, [&XDP_AND_DSR, &[]], |_| {});
    edge.connect_clusters("off");
    edge.expect_direct(&[
        ("web-a1", true),
        ("web-a2", true),
        ("web-b1", false),
        ("web-b2", false),
    ]);
    edge.wait_for_status("XDP and a tested return path", |status| {
        let node = &status["nodes"][2]["edge"];
        node["acceleratedPackets"].as_u64() > Some(0)
            && node["hasReturnPath"] == true
            && status["problems"] == json!([])
    });
    let table = edge.clusterctl(&["status", "a"], 0);
    assert!(
        table
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
            .contains("a1,a2,a3 eth0 XDP dsr token bucket"),
        "{table}"
    );
    edge.apply_service("service.cilium.io/forwarding-mode: snat");
    edge.expect_direct(&[
        ("web-a1", false),
        ("web-a2", false),
        ("web-b1", false),
        ("web-b2", false),
    ]);
    other_clusters_call_it_through_the_network(&edge);
    a_prefilter_drops_clients_but_no_nodes(&edge);
}

/// The tunnels use IPv4, so that the IPv6 address of a node is behind one.
fn other_clusters_call_it_through_the_network(edge: &Edge) {
    edge.mesh.b.delete("edge.yaml").unwrap();
    wait_until("cluster b to forget the service", || {
        !edge
            .clusterctl(&["bpf", "services", "list", "b/b1"], 0)
            .contains("shop/edge")
    });
    let clients = [
        edge.mesh.lab.host("b1").unwrap(),
        edge.mesh.b.pod("client-b1").unwrap().host().clone(),
    ];
    for (client, target) in clients
        .iter()
        .flat_map(|client| targets().map(|target| (client, target)))
    {
        let stream = wait_until(&format!("a connection to {target}"), || {
            connect(client, target).ok()
        });
        assert!(
            BufReader::new(stream)
                .lines()
                .next()
                .unwrap()
                .unwrap()
                .starts_with("web-")
        );
    }
}

fn a_prefilter_drops_clients_but_no_nodes(edge: &Edge) {
    let client = edge.client()[0].to_string();
    let [own, other] = ["a2", "b2"]
        .map(|node| edge.mesh.lab.host(node).unwrap().addresses().unwrap()[1].to_string());
    let store = edge
        .mesh
        .lab
        .host("b1")
        .unwrap()
        .address()
        .unwrap()
        .to_string();
    edge.apply_prefilter("abuse", &[client.clone(), own, other, store]);
    edge.wait_for_status("the prefilter and its refusals", |status| {
        status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|node| node["edge"]["prefilterCidrs"] == 1)
            && has_problem(status, "Prefilter abuse: refused 2 of its CIDRs")
            && has_problem(status, "would cut off the store of cluster b")
    });
    assert!(edge.call(0).is_err() && edge.call(1).is_ok());
    wait_until("the drops to be counted", || {
        edge.mesh.dropped_packets("a", PREFILTERED).unwrap() > 0
    });
    for sides in [
        [client.as_str(), "a/shop/edge:80"],
        ["a/shop/client-a1", &format!("{client}:80")],
    ] {
        let answer = edge.clusterctl(&["why", sides[0], sides[1]], 3);
        assert!(
            answer.contains(&format!("Prefilter abuse has {client}/32")),
            "{answer}"
        );
    }
    edge.apply_prefilter("abuse", &[]);
    wait_until("the client to get through again", || edge.call(0).is_ok());
}

/// ICMP errors of the client and of the backend arrive, also if the router sends them to another node than the request.
fn errors_arrive(edge: &Edge) {
    for (family, client) in edge.client().into_iter().enumerate() {
        let pod = edge.mesh.a.pod("web-a2").unwrap();
        let server = pod
            .host()
            .inside(|| UdpSocket::bind((pod.addresses()[family], BACKEND_PORT)))
            .unwrap()
            .unwrap();
        server.set_read_timeout(Some(WAIT_TIMEOUT / 100)).unwrap();
        let (socket, from) = wait_until("a client with this backend", || {
            let socket = udp(&edge.wan, client);
            socket
                .connect(targets()[family])
                .and_then(|()| socket.send(&[7; 1300]))
                .unwrap();
            let (_, from) = server.recv_from(&mut [0; 8]).ok()?;
            (from == socket.local_addr().unwrap()).then_some((socket, from))
        });
        server
            .connect(from)
            .and_then(|()| server.send(&[7; 4000]))
            .unwrap();
        assert_eq!(socket.recv(&mut [0; 5000]).unwrap(), 4000);
        drop(socket);
        edge.route_through(&["a1"]);
        expect_refusal(&server);
        edge.route_through(&["a3"]);
        drop(server);
        let socket = edge.wan.inside(|| UdpSocket::bind(from)).unwrap().unwrap();
        socket.connect(targets()[family]).unwrap();
        expect_refusal(&socket);
    }
}

fn policies_see_the_client(edge: &Edge) {
    let allow = |cidrs: &[&str]| {
        let from: Vec<_> = cidrs
            .iter()
            .map(|cidr| json!({"ipBlock": {"cidr": cidr}}))
            .collect();
        let spec =
            json!({"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": from}]});
        let metadata = json!({"name": "edge", "namespace": "shop"});
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
        edge.mesh
            .a
            .apply("policy.yaml", &policy.to_string())
            .unwrap();
    };
    allow(&["192.0.2.1/32"]);
    wait_until("the policy to deny the client", || {
        edge.call(0).is_err() && edge.call(0).is_err()
    });
    allow(&[&format!("{}/32", edge.client()[0])]);
    wait_until("the policy to allow the client", || {
        (0..10).all(|_| edge.call(0).is_ok())
    });
    assert!(edge.call(1).is_err());
    allow(&[]);
    wait_until("the policy to allow everybody", || {
        (0..10).all(|_| edge.call(1).is_ok())
    });
}

fn connections_survive_their_first_node(edge: &mut Edge) {
    edge.apply_service("service.cilium.io/lb-algorithm: maglev");
    wait_until("all nodes to use Maglev", || {
        ["a/a1", "a/a3"].iter().all(|node| {
            edge.clusterctl(&["bpf", "services", "list", node, "-o", "wide"], 0)
                .contains("maglev")
        })
    });
    run(
        &edge.wan,
        "sysctl -w net.ipv4.fib_multipath_hash_policy=1 net.ipv6.fib_multipath_hash_policy=1",
    );
    edge.route_through(&["a1", "a3"]);
    let mut streams: Vec<_> = (0..40)
        .map(|number| edge.call(number % 2).unwrap().0)
        .collect();

    // A node that has lost its NAT entries tries the second choice, and must get the packets back.
    for node in ["a1", "a2"] {
        let pins = edge.mesh.lab.host(node).unwrap().bpf_folder().unwrap();
        evict_service_flows(&pins).unwrap();
        for stream in &mut streams {
            exchange(stream, 1_000);
        }
    }

    let mut under_load = |event: &mut dyn FnMut()| {
        thread::scope(|scope| {
            for stream in &mut streams {
                scope.spawn(|| exchange(stream, 1_000_000));
            }
            event();
        });
        for stream in &mut streams {
            exchange(stream, 1_000);
        }
    };
    // XDP and tc take turns at a3.
    for acceleration in ["disabled", "native"] {
        edge.mesh
            .a
            .set_agent_env("LANDBRIDGE_AGENT_ACCELERATION", acceleration);
        under_load(&mut || edge.mesh.a.restart_agent(2).unwrap());
    }
    let node = edge.mesh.lab.host("a3").unwrap();
    under_load(&mut || {
        run(&node, "ip link set eth0 down");
        node.kill().unwrap();
        edge.route_through(&["a1"]);
    });
}

fn direct_return_works(stem: &str, routing: &str) {
    let flags = ["--forwarding-mode", "dsr", "--routing", routing];
    let mut edge = Edge::start(stem, None, [&flags, &flags], |lab| {
        for node in lab
            .hosts()
            .filter_map(|host| host.node_addresses())
            .filter(|_| routing == "direct")
        {
            for (cidr, address) in node.pod_cidrs().into_iter().zip(node.underlay()) {
                run(
                    &lab.host("wan").unwrap(),
                    &format!("ip route replace {cidr} via {address}"),
                );
            }
        }
    });
    edge.mesh
        .a
        .set_agent_env("LANDBRIDGE_AGENT_ACCELERATION", "native");
    edge.mesh.a.restart_agent(2).unwrap();
    edge.expect_direct(&[("web-a1", true), ("web-a2", true)]);
    errors_arrive(&edge);
    policies_see_the_client(&edge);
    connections_survive_their_first_node(&mut edge);
}

mod full {
    use super::*;

    #[test]
    fn direct_return_works_with_tunnels() {
        if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            direct_return_works("dsr", "overlay");
        }
    }

    #[test]
    fn direct_return_works_with_direct_routing() {
        if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            direct_return_works("dsrd", "direct");
        }
    }

    #[test]
    fn direct_return_needs_the_consent_of_both_clusters_and_of_the_network() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let flags = [&XDP_AND_DSR[..], &["--dsr-clusters", "b"]].concat();
        let mut edge = Edge::start("consent", None, [&flags, &[]], |_| {});
        edge.connect_clusters("on");
        wait_until("cluster b to refuse", || {
            assert!(
                !edge
                    .call(0)
                    .is_ok_and(|(_, pod, _)| pod.starts_with("web-b"))
            );
            edge.mesh.dropped_packets("b", UNKNOWN_SENDER).unwrap() > 0
        });
        edge.mesh
            .b
            .set_agent_env("LANDBRIDGE_AGENT_DSR_CLUSTERS", "a");
        (0..2).for_each(|node| edge.mesh.b.restart_agent(node).unwrap());
        edge.expect_direct(&[
            ("web-a1", true),
            ("web-a2", true),
            ("web-b1", true),
            ("web-b2", true),
        ]);

        // The source check of a cloud.
        let own = edge.mesh.lab.host("a2").unwrap().address().unwrap();
        let rules = format!(
            "table netdev cloud {{ chain a2 {{ type filter hook ingress device a2 priority 0; ip saddr != {own} drop; }}; }}"
        );
        run(&edge.mesh.lab.host("a").unwrap(), &format!("nft '{rules}'"));
        edge.wait_for_status("the source check to be noticed", |status| {
            has_problem(status, "node a2: the network drops its packets")
                && status["nodes"][0]["edge"]["hasReturnPath"] == true
        });
    }

    #[test]
    fn a_prefilter_holds_a_million_prefixes() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let edge = Edge::start("million", None, [&XDP_AND_DSR, &[]], |_| {});
        edge.expect_direct(&[("web-a1", true), ("web-a2", true)]);
        let (objects, client) = (by_size(5, 50), edge.client()[0]);
        for object in 0..objects {
            let cidr = |number: u32| {
                Ipv4Addr::from_bits((32 << 24) + (object * 20_000 + number) * 61).to_string()
            };
            edge.apply_prefilter(
                &format!("list-{object}"),
                &(0..20_000).map(cidr).collect::<Vec<_>>(),
            );
            let all = u64::from(object + 1) * 20_000;
            if object % 5 == 4 {
                edge.wait_for_status("the prefixes", |status| {
                    status["nodes"][2]["edge"]["prefilterCidrs"] == all
                });
            }
        }
        assert!(edge.call(0).is_ok());
        edge.apply_prefilter("last", &[client.to_string()]);
        wait_until("the client to be dropped", || edge.call(0).is_err());
    }
}
