//! Tests that run in a virtual machine: `cargo xtask test --kernel 6.1`. They print what they saw.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::time::{Duration, SystemTime};

use landbridge_demo::{Mesh, Requests, WEB_PORT};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, Impairment, LabName, WAIT_TIMEOUT, wait_until};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType, bind, connect, ipproto, listen, socket};
use serde_json::{Value, json};

pub(crate) const NODE_PORT: u16 = 30_080;
/// The port of Diameter. Services do not change the port of SCTP.
const SCTP_PORT: u16 = 3868;
const SCTP_SERVICE: &str = "10.96.200.1";
/// "Policy denied" among Cilium's drop reasons.
const POLICY_DENIED: u64 = 133;
const REQUESTS: u32 = 30;

/// One test with many steps, because the start of two clusters takes minutes under emulation.
#[test]
fn connected_clusters_pass_packets() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Sctp,
    ]) {
        return;
    }
    let mesh = Mesh::start_connected(LabName::unique("guest").unwrap()).unwrap();
    println!(
        "Linux {}: clusters a and b are connected",
        rustix::system::uname().release().to_string_lossy()
    );
    pods_reach_pods(&mesh);
    a_global_service_has_backends_in_both_clusters(&mesh);
    a_policy_drops_packets(&mesh);
    a_node_port_reaches_both_clusters(&mesh, "a1");
    pods_are_masqueraded(&mesh);
    sctp_reaches_pods_and_services(&mesh);
    the_admin_tier_decides_about_sctp(&mesh);
    the_service_fails_over(&mesh);
}

fn client(mesh: &Mesh) -> &Host {
    mesh.a.pod("client-a1").unwrap().host()
}

pub(crate) fn pods_reach_pods(mesh: &Mesh) {
    for pod in [
        mesh.a.pod("web-a1"),
        mesh.a.pod("web-a2"),
        mesh.b.pod("web-b2"),
    ]
    .map(Result::unwrap)
    {
        for &address in pod.addresses() {
            let requests = mesh
                .send_requests(client(mesh), SocketAddr::new(address, WEB_PORT), 5)
                .unwrap();
            println!("pod to pod: {} at {address}: {requests}", pod.name());
            assert_eq!(requests.answered_by(pod.name()), 5);
        }
    }
}

pub(crate) fn a_global_service_has_backends_in_both_clusters(mesh: &Mesh) {
    for target in mesh.web_service("a").unwrap() {
        let by_socket = mesh.send_requests(client(mesh), target, REQUESTS).unwrap();
        let by_packet = mesh
            .send_requests_outside_cgroup(client(mesh), target, REQUESTS)
            .unwrap();
        for (way, requests) in [("sockets", by_socket), ("packets", by_packet)] {
            println!("global service: {target}, translated in {way}: {requests}");
            assert!(requests.failed() == 0 && requests.clusters().len() == 2);
        }
    }
}

fn a_policy_drops_packets(mesh: &Mesh) {
    let vault = SocketAddr::new(mesh.b.pod("vault").unwrap().address(), WEB_PORT);
    let allowed = mesh.send_requests(client(mesh), vault, 5).unwrap();
    let denied = mesh
        .send_requests(mesh.b.pod("client-b1").unwrap().host(), vault, 5)
        .unwrap();
    assert_eq!(
        (allowed.failed(), denied.failed()),
        (0, 5),
        "{allowed}; {denied}"
    );
    let dropped = wait_until("the drops to be counted", || {
        mesh.dropped_packets("b", POLICY_DENIED)
            .ok()
            .filter(|dropped| *dropped >= 5)
    });
    println!(
        "policy: allowed client: {allowed}; other client: {denied}; {dropped} packets dropped"
    );
}

/// Creates a global service with the node port [`NODE_PORT`] in both clusters.
pub(crate) fn publish_node_port(mesh: &Mesh) {
    let service = format!(
        "apiVersion: v1\nkind: Service\n\
         metadata: {{name: public, namespace: shop, annotations: {{service.cilium.io/global: 'true'}}}}\n\
         spec: {{type: NodePort, ipFamilyPolicy: PreferDualStack, selector: {{app: web}}, \
         ports: [{{name: http, port: 80, targetPort: http, nodePort: {NODE_PORT}}}]}}\n"
    );
    for cluster in [&mesh.a, &mesh.b] {
        cluster.apply("public.yaml", &service).unwrap();
    }
}

pub(crate) fn a_node_port_reaches_both_clusters(mesh: &Mesh, node: &str) {
    publish_node_port(mesh);

    let outside = mesh.lab.host("wan").unwrap();
    for address in mesh.lab.host(node).unwrap().addresses().unwrap() {
        let target = SocketAddr::new(address, NODE_PORT);
        let send = || mesh.send_requests(&outside, target, REQUESTS).unwrap();
        wait_until("both clusters to answer at the node port", || {
            send().clusters().len() == 2
        });
        let requests = send();
        println!("node port: {target}: {requests}");
        assert_eq!(requests.failed(), 0);
    }
}

pub(crate) fn pods_are_masqueraded(mesh: &Mesh) {
    let outside = mesh.lab.host("wan").unwrap();
    let (node, gateway) = (
        mesh.lab.host("a1").unwrap().addresses().unwrap(),
        mesh.lab.cluster("a").unwrap().router(),
    );
    for (node, gateway) in node.into_iter().zip(gateway) {
        let listener = outside
            .inside(|| TcpListener::bind((gateway, 0)))
            .unwrap()
            .unwrap();
        let target = listener.local_addr().unwrap();
        let stream = client(mesh)
            .inside(|| TcpStream::connect_timeout(&target, WAIT_TIMEOUT))
            .unwrap()
            .unwrap();
        let seen = exchange(stream, &listener);
        println!("masquerading: a server at {gateway} sees the pod as {seen}");
        assert_eq!(seen, node);
    }
}

/// Sends a message in each direction of a connection to `listener`. Returns the client's address, as the server sees it.
pub(crate) fn exchange(mut client: TcpStream, listener: &TcpListener) -> IpAddr {
    let (mut server, seen) = listener.accept().unwrap();
    // Several packets.
    let (sent, mut received) = (vec![7; 10_000], vec![0; 10_000]);
    let mut send = |from: &mut TcpStream, to: &mut TcpStream| {
        from.write_all(&sent).unwrap();
        to.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        to.read_exact(&mut received).unwrap();
        assert_eq!(received, sent);
    };
    send(&mut client, &mut server);
    send(&mut server, &mut client);
    seen.ip()
}

/// One-to-one SCTP sockets have the calls of TCP sockets (RFC 6458, section 4), so they use the same types here.
fn sctp_socket(host: &Host, address: IpAddr) -> OwnedFd {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = host
        .inside(|| socket(family, SocketType::STREAM, Some(ipproto::SCTP)))
        .unwrap()
        .unwrap();
    set_socket_timeout(&socket, Timeout::Send, Some(Duration::from_secs(2))).unwrap();
    socket
}

fn sctp_listen(host: &Host, address: IpAddr) -> TcpListener {
    let socket = sctp_socket(host, address);
    bind(&socket, &SocketAddr::new(address, SCTP_PORT))
        .and_then(|()| listen(&socket, 8))
        .unwrap();
    socket.into()
}

fn sctp_connect(host: &Host, address: IpAddr) -> io::Result<TcpStream> {
    let socket = sctp_socket(host, address);
    connect(&socket, &SocketAddr::new(address, SCTP_PORT))?;
    Ok(socket.into())
}

fn sctp_reaches_pods_and_services(mesh: &Mesh) {
    let (own, server) = (
        mesh.a.pod("client-a1").unwrap(),
        mesh.b.pod("web-b2").unwrap(),
    );
    for (&own, &address) in own.addresses().iter().zip(server.addresses()) {
        let listener = sctp_listen(server.host(), address);
        assert_eq!(
            exchange(sctp_connect(client(mesh), address).unwrap(), &listener),
            own
        );
        println!("SCTP: {own} and {address} exchange messages");
    }

    let vault = mesh.b.pod("vault").unwrap();
    let listener = sctp_listen(vault.host(), vault.address());
    let denied =
        sctp_connect(client(mesh), vault.address()).expect_err("the policy allows only TCP");
    // A refusal would come from the pod.
    assert_ne!(denied.kind(), io::ErrorKind::ConnectionRefused);
    let service = format!(
        "apiVersion: v1\nkind: Service\n\
         metadata: {{name: diameter, namespace: shop, annotations: {{service.cilium.io/global: 'true'}}}}\n\
         spec: {{clusterIP: {SCTP_SERVICE}, selector: {{app: vault}}, ports: [{{port: {SCTP_PORT}, protocol: SCTP}}]}}\n"
    );
    let policy = format!(
        "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {{name: diameter, namespace: shop}}\n\
         spec: {{endpointSelector: {{matchLabels: {{app: vault}}}}, ingress: [{{\
         fromEndpoints: [{{matchLabels: {{app: client, io.cilium.k8s.policy.cluster: a}}}}], \
         toPorts: [{{ports: [{{port: '{SCTP_PORT}', protocol: SCTP}}]}}]}}]}}\n"
    );
    mesh.a.apply("diameter.yaml", &service).unwrap();
    mesh.b
        .apply(
            "diameter.yaml",
            &[
                service.replace(&format!("clusterIP: {SCTP_SERVICE}, "), ""),
                policy,
            ]
            .join("---\n"),
        )
        .unwrap();
    let stream = wait_until("the SCTP service to answer", || {
        sctp_connect(client(mesh), SCTP_SERVICE.parse().unwrap())
    });
    assert_eq!(exchange(stream, &listener), own.address());
    println!("SCTP: the global service {SCTP_SERVICE} exchanges messages, once a policy allows it");
}

/// The first rule that matches decides, in both IP families, and `Deny` holds against another cluster.
fn the_admin_tier_decides_about_sctp(mesh: &Mesh) {
    let server = mesh.b.pod("web-b2").unwrap();
    let rule = |action: &str, peer: Value| {
        let ports = json!({"range": {"start": SCTP_PORT - 1, "end": SCTP_PORT + 1}});
        json!({"action": action, "from": [peer], "protocols": [{"sctp": {"destinationPort": ports}}]})
    };
    let of_cluster_a = json!({"matchLabels": {"io.cilium.k8s.policy.cluster": "a"}});
    let accept = rule("Accept", json!({"namespaces": of_cluster_a}));
    let deny = rule("Deny", json!({"namespaces": {}}));

    let listeners: Vec<_> = server
        .addresses()
        .iter()
        .map(|&address| (address, sctp_listen(server.host(), address)))
        .collect();

    for (rules, is_allowed) in [([&deny, &accept], false), ([&accept, &deny], true)] {
        let policy = json!({
            "apiVersion": "policy.networking.k8s.io/v1beta1",
            "kind": "ClusterNetworkPolicy",
            "metadata": {"name": "diameter"},
            "spec": {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": rules},
        });
        mesh.b.apply("admin.yaml", &policy.to_string()).unwrap();

        for (address, listener) in &listeners {
            wait_until(&format!("the policy to apply to {address}"), || {
                let stream = sctp_connect(client(mesh), *address);
                let accepted = stream.and_then(|_stream| listener.accept());
                accepted.is_ok() == is_allowed
            });
        }
    }
    mesh.b.delete("admin.yaml").unwrap();
    println!("SCTP: the order of the rules in the Admin tier decides");
}

pub(crate) fn the_service_fails_over(mesh: &Mesh) {
    let load = mesh
        .start_load(client(mesh), mesh.web_service("a").unwrap()[0])
        .unwrap();
    load.wait_until("both clusters to answer", WAIT_TIMEOUT, |requests| {
        requests.clusters().len() == 2
    })
    .unwrap();
    let cut = SystemTime::now();
    mesh.lab
        .link("b")
        .unwrap()
        .set_both(Impairment::CUT)
        .unwrap();
    mesh.b.kill().unwrap();
    let settle = |requests: &Requests| requests.time_to_settle(cut, Some("a"), 50);
    let time = load
        .wait_until("cluster a to answer all requests", WAIT_TIMEOUT, settle)
        .unwrap();
    // The last request that failed was sent at this time.
    let since = load
        .requests()
        .unwrap()
        .since(cut + time + Duration::from_millis(1));
    println!("failover: {time:.1?} after cluster b died, a answers all requests: {since}");
    assert!(since.failed() == 0 && since.clusters().into_iter().eq(["a"]));
}
