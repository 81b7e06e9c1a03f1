//! Clusters that have the same ID, pod CIDRs and node IPs, as their users see them.
//! `guarantees.rs` runs every kind of client between such clusters.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, SystemTime};

use landbridge_demo::{Load, Mesh, WEB_PORT};
use landbridge_kvstore_schema::{ClusterName, ObjectName, tunnel_address};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Flags, LabName, LabSpec, Programs, WAIT_TIMEOUT, wait_until};
use serde_json::{Value, json};

use crate::scene::Scene;

/// How long a client waits for a packet before it tries again.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The port of the sockets that the tests open in pods.
const TEST_PORT: u16 = 7000;

struct AnyNetwork;
type AnyNetworkScene = Scene<AnyNetwork>;

impl AnyNetworkScene {
    /// Starts the demo clusters without connecting them. Returns `None` if the test is skipped.
    fn start(start: impl FnOnce(LabName, Programs) -> Mesh) -> Option<Self> {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return None;
        }

        let name = LabName::unique("any").unwrap();
        Some(Self {
            fixture: AnyNetwork,
            mesh: start(name, Programs::beside_this().unwrap()),
        })
    }

    fn start_with_equal_addresses(flags: Flags<'_>) -> Option<Self> {
        Self::start(|name, programs| {
            Mesh::start_with_equal_addresses(name, programs, [flags; 2]).unwrap()
        })
    }

    fn start_with_equal_pod_cidrs(flags: Flags<'_>) -> Option<Self> {
        Self::start(|name, programs| {
            Mesh::start_with_addresses(name, programs, [flags; 2], LabSpec::with_equal_pod_cidrs)
                .unwrap()
        })
    }

    fn start_with_distinct_addresses() -> Option<Self> {
        Self::start(|name, _| Mesh::start(name, None).unwrap())
    }

    /// Returns the IPv4 and IPv6 addresses at which the pods of `cluster` reach a pod of the peer.
    fn aliases_in(&self, cluster: &str, pod: &str) -> Vec<IpAddr> {
        let real_addresses = self.pod(pod).addresses().iter();
        real_addresses
            .map(|real| self.mesh.alias_in(cluster, *real).unwrap())
            .collect()
    }

    fn translation(&self, cluster: &str) -> Value {
        let peer = &self.mesh.status(cluster).unwrap()["peers"][0];
        json!([peer["id"], peer["aliases"]])
    }

    fn count_answers(&self, client: &str, address: IpAddr) -> usize {
        let target = SocketAddr::new(address, WEB_PORT);
        let requests = self.mesh.send_requests(&self.host(client), target, 3);
        let requests = requests.unwrap();
        requests.sent() - requests.failed()
    }

    /// Calls the web service from a pod of `cluster` until the result is dropped.
    fn start_load(&self, cluster: &str, client: &str) -> Load {
        let [service, _] = self.mesh.web_service(cluster).unwrap();
        self.mesh
            .start_load_at(&self.host(client), service, 20)
            .unwrap()
    }

    /// Lists the programs on the tunnel interface of a node.
    fn tunnel_programs(&self, node: &str) -> String {
        self.shell(
            node,
            "for hook in ingress egress; do tc filter show dev lb_vxlan $hook; done",
        )
    }

    /// Checks that a pod of cluster a and the pod of cluster b that has the same addresses can talk
    /// to each other, and that each sees the other at an alias.
    fn assert_twins_talk(&self) {
        let (client, server) = (self.pod("client-a1"), self.pod("client-b1"));
        assert_eq!(client.addresses(), server.addresses());

        let server_aliases = self.aliases_in("a", "client-b1");
        let client_aliases = self.aliases_in("b", "client-a1");
        for (index, real) in server.addresses().iter().enumerate() {
            let listen_address = SocketAddr::new(*real, TEST_PORT);
            let target = SocketAddr::new(server_aliases[index], TEST_PORT);
            assert_ne!(target, listen_address);

            let source = self.exchange_over_tcp(listen_address, target);
            assert_eq!(source, client_aliases[index]);
            self.exchange_fragments(listen_address, target);
            self.assert_closed_port_is_reported(target);
        }
    }

    /// Sends full-size segments, and returns the source address that the server saw.
    fn exchange_over_tcp(&self, listen_address: SocketAddr, target: SocketAddr) -> IpAddr {
        let listener = self
            .host("client-b1")
            .inside(|| TcpListener::bind(listen_address));
        let listener = listener.unwrap().unwrap();
        let mut client = wait_until("a connection to the alias", || {
            let connect = || TcpStream::connect_timeout(&target, ATTEMPT_TIMEOUT);
            self.host("client-a1").inside(connect).unwrap()
        });

        let (mut server, source) = listener.accept().unwrap();
        server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        client.write_all(&[7; 16_000]).unwrap();
        server.read_exact(&mut [0; 16_000]).unwrap();
        source.ip()
    }

    /// Sends a datagram that needs several fragments, and waits for its echo.
    fn exchange_fragments(&self, listen_address: SocketAddr, target: SocketAddr) {
        let server = self.udp_socket("client-b1", listen_address);
        let client = self.udp_socket("client-a1", SocketAddr::new(listen_address.ip(), 0));
        client.connect(target).unwrap();

        let datagram: Vec<u8> = (0..=250).cycle().take(5_000).collect();
        let mut buffer = [0; 6_000];
        let length = wait_until("the echo of a fragmented datagram", || {
            client.send(&datagram)?;
            let (length, source) = server.recv_from(&mut buffer)?;
            server.send_to(&buffer[..length], source)?;
            client.recv(&mut buffer)
        });
        assert_eq!(buffer[..length], datagram);
    }

    /// The kernel matches an ICMP error to a socket by the packet that the error quotes, so this
    /// works only if the quoted addresses are translated too.
    fn assert_closed_port_is_reported(&self, target: SocketAddr) {
        let any_address: IpAddr = if target.is_ipv4() {
            [0; 4].into()
        } else {
            [0; 16].into()
        };
        let client = self.udp_socket("client-a1", SocketAddr::new(any_address, 0));
        client.connect(target).unwrap();

        wait_until("the error about a closed port", || {
            let outcome = client.send(b"hello").and_then(|_| client.recv(&mut [0; 8]));
            outcome.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        });
    }

    fn udp_socket(&self, pod: &str, address: SocketAddr) -> UdpSocket {
        let socket = self.host(pod).inside(|| UdpSocket::bind(address));
        let socket = socket.unwrap().unwrap();
        socket.set_read_timeout(Some(ATTEMPT_TIMEOUT)).unwrap();
        socket
    }

    /// Checks that node a1 and a pod of cluster b can open connections to each other, if the node
    /// uses its node IP instead of the address that its routes would choose.
    fn assert_node_ip_and_pod_talk(&self) {
        let node_ips = self.host("a1").addresses().unwrap();
        let pod_addresses = self.pod("client-b1").addresses().to_vec();
        let pod_aliases = self.aliases_in("a", "client-b1");

        for (index, node_ip) in node_ips.into_iter().enumerate() {
            let node = self.udp_socket("a1", SocketAddr::new(node_ip, TEST_PORT));
            let pod = SocketAddr::new(pod_addresses[index], TEST_PORT);
            let pod = self.udp_socket("client-b1", pod);
            node.connect((pod_aliases[index], TEST_PORT)).unwrap();

            wait_until("the pod's reply to the node IP", || {
                node.send(b"ping")?;
                let (_, source) = pod.recv_from(&mut [0; 8])?;
                pod.send_to(b"pong", source)?;
                node.recv(&mut [0; 8])
            });

            let listener = self.host("a1").inside(|| TcpListener::bind((node_ip, 0)));
            let listener = listener.unwrap().unwrap();
            let node_alias = self.mesh.alias_in("b", node_ip).unwrap();
            let target = SocketAddr::new(node_alias, listener.local_addr().unwrap().port());
            wait_until("the pod's connection to the node IP", || {
                let connect = || TcpStream::connect_timeout(&target, ATTEMPT_TIMEOUT);
                self.host("client-b1").inside(connect).unwrap()
            });
            assert_eq!(listener.accept().unwrap().1.ip(), pod_aliases[index]);
        }
    }

    /// Neither an alias that no node has nor a tunnel address may follow the default route, where
    /// it could reach any host.
    fn assert_reserved_addresses_are_unreachable(&self) {
        let alias = self.mesh.alias_in("a", [10, 1, 99, 1].into()).unwrap();
        let cluster = ClusterName::new("b").unwrap();
        let tunnel_address = tunnel_address(&cluster, &ObjectName::new("b1").unwrap());

        for address in [alias, tunnel_address.into()] {
            self.assert_is_unreachable(SocketAddr::new(address, TEST_PORT));
        }
    }

    fn assert_is_unreachable(&self, target: SocketAddr) {
        for client in ["a1", "client-a1"] {
            wait_until(&format!("{client} to get an error about {target}"), || {
                // An error that arrives during the system call only counts for the second SYN.
                let connect = || TcpStream::connect_timeout(&target, 3 * ATTEMPT_TIMEOUT);
                let outcome = self.host(client).inside(connect).unwrap();
                outcome.is_err_and(|error| {
                    [ErrorKind::HostUnreachable, ErrorKind::NetworkUnreachable]
                        .contains(&error.kind())
                })
            });
        }
    }

    /// The vault admits only the clients of cluster a. The clients of cluster b have the same
    /// addresses, the same labels, and identities from the same range.
    fn assert_policy_tells_clusters_apart(&self) {
        for alias in self.aliases_in("a", "vault") {
            assert_eq!(self.count_answers("client-a1", alias), 3);
            assert_eq!(self.count_answers("web-a1", alias), 0);
        }
        assert_eq!(
            self.count_answers("client-b1", self.pod("vault").address()),
            0
        );
    }

    fn assert_internet_rule_does_not_admit_aliases(&self) {
        let aliases = self.aliases_in("a", "web-b2");
        let internet = json!([
            {"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}},
            {"ipBlock": {"cidr": "::/0", "except": ["fd10::/16"]}},
        ]);
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"namespace": "shop", "name": "internet"},
            "spec": {
                "podSelector": {"matchLabels": {"app": "client"}},
                "policyTypes": ["Egress"],
                "egress": [{"to": internet}],
            },
        });

        assert_eq!(self.count_answers("client-a2", aliases[0]), 3);
        self.mesh
            .a
            .apply("internet.yaml", &policy.to_string())
            .unwrap();
        for alias in aliases {
            wait_until("the policy to deny the peer's pod", || {
                self.count_answers("client-a2", alias) == 0
            });
        }
        self.mesh.a.delete("internet.yaml").unwrap();
    }
}

/// Waits until both clusters have answered requests that were sent from now on.
fn wait_for_both_clusters(load: &Load) {
    let start = SystemTime::now();
    load.wait_until("answers from both clusters", WAIT_TIMEOUT, |requests| {
        requests.since(start).clusters().len() == 2
    })
    .unwrap();
}

/// Waits for some more requests, and checks that none has failed so far.
#[track_caller]
fn assert_no_failures(load: &Load) {
    let start = SystemTime::now();
    load.wait_until("more requests", WAIT_TIMEOUT, |requests| {
        requests.since(start).sent() >= 20
    })
    .unwrap();

    let requests = load.requests().unwrap();
    assert_eq!(requests.failed(), 0, "{requests}");
}

#[test]
fn clusters_with_equal_addresses_connect_without_a_flag() {
    let Some(scene) = AnyNetworkScene::start_with_equal_addresses(Flags::default()) else {
        return;
    };

    let preview = scene.expect_exit("connect a b --dry-run", 0, "10.1.0.0/16");
    for conflict in ["fd10:1::/32", "ID 1", "172.30.1.", "payload"] {
        assert!(preview.contains(conflict), "{conflict} is not in {preview}");
    }
    scene.assert_exit("connect a b --timeout 2m", 0, "encrypted with WireGuard");
    scene.expect_exit("status", 0, "synced");

    scene.assert_twins_talk();
    scene.assert_node_ip_and_pod_talk();
    scene.assert_reserved_addresses_are_unreachable();
    scene.assert_policy_tells_clusters_apart();
    wait_for_both_clusters(&scene.start_load("b", "client-b2"));

    let real = scene.pod("vault").address().to_string();
    let alias = scene.aliases_in("a", "vault")[0].to_string();
    for command in [
        "why a/shop/client-a1 b/shop/vault:8080".to_owned(),
        format!("why a/shop/client-a1 {alias}:8080"),
        "observe a --last 100 --to-pod shop/vault".to_owned(),
        format!("observe a --last 100 --from-pod shop/client-a1 --to-ip {real}"),
    ] {
        let output = scene.expect_exit(&command, 0, &alias);
        assert!(output.contains(&real), "{command}: {output}");
    }

    scene.expect_exit(
        "why a/shop/client-a1 244.62.99.1:80",
        3,
        "alias of 10.1.99.1",
    );
    scene.expect_exit("peers a -o wide", 0, "255 (its own is 1)");
    for mistake in ["244.0.62.0/24", "10.1.0.0/16"] {
        scene.assert_exit(&format!("node-cidrs a b --add {mistake}"), 1, "real subnet");
    }

    scene.assert_internet_rule_does_not_admit_aliases();
    scene.assert_exit("connect a b --encryption off", 1, "encryption");
}

#[test]
fn equal_pod_cidrs_work_with_and_without_encryption() {
    let Some(scene) = AnyNetworkScene::start_with_equal_pod_cidrs(Flags::default()) else {
        return;
    };

    for (mode, result) in [("off", "not encrypted"), ("on", "encrypted with WireGuard")] {
        scene.assert_exit(
            &format!("connect a b --timeout 2m --encryption {mode}"),
            0,
            result,
        );
        scene.assert_twins_talk();
        scene.assert_node_ip_and_pod_talk();
        scene.assert_policy_tells_clusters_apart();
        scene.expect_exit("status", 0, "synced");
    }
}

#[test]
fn aliases_survive_restarts_and_a_lost_store_and_end_with_the_connection() {
    let flags = Flags {
        apiservers: &[],
        agents: &["--tc", "clsact"],
    };
    let Some(mut scene) = AnyNetworkScene::start_with_equal_addresses(flags) else {
        return;
    };
    assert!(!scene.tunnel_programs("b1").contains("alias"));

    scene.expect_exit("connect a b --timeout 2m", 0, "encrypted with WireGuard");
    assert!(scene.tunnel_programs("b1").contains("alias"));
    let translations = ["a", "b"].map(|cluster| scene.translation(cluster));
    let load = scene.start_load("b", "client-b1");
    wait_for_both_clusters(&load);

    scene.mesh.b.restart_agent(0).unwrap();
    scene.mesh.a.restart_apiserver().unwrap();
    scene.mesh.b.lose_store().unwrap();
    scene.expect_exit("status", 0, "synced");
    scene.assert_exit("connect a b --timeout 2m", 0, "encrypted with WireGuard");

    assert_eq!(
        ["a", "b"].map(|cluster| scene.translation(cluster)),
        translations
    );
    wait_for_both_clusters(&load);
    assert_no_failures(&load);

    scene.assert_exit("disconnect a b --force", 0, "removed");
    wait_until("the programs for aliases to be detached", || {
        !scene.tunnel_programs("b1").contains("alias")
    });
}

#[test]
fn an_exhausted_pool_of_aliases_is_refused_before_anything_changes() {
    let flags = Flags {
        apiservers: &["--alias-cidrs", "100.64.0.0/24,fd00::/24"],
        agents: &[],
    };
    let Some(scene) = AnyNetworkScene::start_with_equal_addresses(flags) else {
        return;
    };

    scene.expect_exit("connect a b", 1, "--alias-cidrs");
    for cluster in ["a", "b"] {
        assert_eq!(scene.mesh.status(cluster).unwrap()["peers"], json!([]));
    }
}

#[test]
fn a_cluster_offers_its_store_if_its_peer_cannot_dial_it() {
    let Some(mut scene) = AnyNetworkScene::start_with_distinct_addresses() else {
        return;
    };
    scene.shell(
        "wan",
        "nft 'table inet firewall { chain forward { type filter hook forward priority 0;
             oifname a tcp flags syn / syn,ack drop; }; }'",
    );

    scene.assert_exit("connect a b --timeout 2m", 0, "encrypted with WireGuard");
    scene.expect_exit("status", 0, "synced");
    scene.expect("peers b -o wide", "opened by the peer");
    let load = scene.start_load("b", "client-b1");
    wait_for_both_clusters(&load);

    // Each replica of cluster a fails in turn, so the one that offers the store does too.
    for node in ["a1", "a2", "a3"] {
        scene.mesh.a.kill_replica(node).unwrap();
        let name = format!("without-{node}");
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"namespace": "shop", "name": name, "annotations": {"service.cilium.io/global": "true"}},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]},
        });
        for cluster in [&scene.mesh.a, &scene.mesh.b] {
            cluster.apply(&name, &service.to_string()).unwrap();
        }

        wait_until("cluster b to read the new service of cluster a", || {
            let status = scene.mesh.status("b").unwrap();
            let mut services = status["services"].as_array().unwrap().iter();
            services.any(|service| service["name"] == name && service["backends"]["a"] == 2)
        });
        scene.mesh.a.restart_replica(node).unwrap();
    }
    assert_no_failures(&load);

    scene.assert_exit("disconnect a b --force", 0, "removed");
    wait_until("cluster a to close its connections", || {
        let connections = scene.shell(
            "b1",
            "ss -Htn state established dst 172.30.1.0/24 sport = :2379",
        );
        if connections.is_empty() {
            Ok(())
        } else {
            Err(connections)
        }
    });
}

#[test]
fn a_cluster_without_peers_is_renamed_while_its_pods_talk() {
    let Some(mut scene) = AnyNetworkScene::start_with_distinct_addresses() else {
        return;
    };
    let programs = Programs::beside_this().unwrap();

    // The clients may call the web servers only, so that a wrong identity is a failed request.
    let policy = json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"namespace": "shop", "name": "clients"},
        "spec": {
            "endpointSelector": {"matchLabels": {"app": "client"}},
            "egress": [{"toEndpoints": [{"matchLabels": {"app": "web"}}]}],
        },
    });
    scene
        .mesh
        .a
        .apply("clients.yaml", &policy.to_string())
        .unwrap();
    for client in ["client-a1", "client-a2"] {
        scene.expect(
            &format!("why a/shop/{client} a/shop/web-a2:8080"),
            "shop/clients",
        );
    }

    let loads = ["client-a1", "client-a2"].map(|client| scene.start_load("a", client));
    scene.mesh.a.rename(&programs, "a", "rome").unwrap();
    for node in 0..3 {
        loads.iter().for_each(assert_no_failures);
        scene.mesh.a.restart_agent(node).unwrap();
    }
    scene.expect_exit("status a", 0, "rome");
    loads.iter().for_each(assert_no_failures);

    scene.assert_exit("connect a b --timeout 2m", 0, "encrypted with WireGuard");
    scene.expect_exit("status", 0, "synced");
    wait_for_both_clusters(&scene.start_load("b", "client-b1"));

    let error = scene.mesh.a.rename(&programs, "rome", "oslo").unwrap_err();
    assert!(
        error
            .to_string()
            .contains("cannot be renamed while it is connected to b"),
        "{error}"
    );
}

/// The tests that `kernels.rs` runs in a virtual machine, where the kernel has WireGuard.
mod guest {
    use super::*;

    #[test]
    fn packets_pass_between_equal_addresses() {
        let Some(scene) = AnyNetworkScene::start_with_equal_addresses(Flags::default()) else {
            return;
        };

        let output = scene.assert_exit("connect a b --timeout 5m", 0, "WireGuard");
        println!("{output}");
        scene.assert_twins_talk();
        scene.assert_node_ip_and_pod_talk();
        scene.assert_policy_tells_clusters_apart();
        wait_for_both_clusters(&scene.start_load("b", "client-b2"));
    }
}
