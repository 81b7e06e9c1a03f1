//! Policies for nodes, and the preview of a policy, as users see them.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, LabName, WAIT_TIMEOUT, wait_until};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

const PORT: u16 = 9100;
/// A first packet that is dropped would be repeated after a second.
const PATIENCE: Duration = Duration::from_millis(900);

fn start(stem: &str) -> Option<Mesh> {
    met(&[Requirement::Namespaces, Requirement::Ebpf])
        .then(|| Mesh::start_connected(LabName::unique(stem).unwrap()).unwrap())
}

fn listen(host: &Host) -> TcpListener {
    let listener = host
        .inside(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)))
        .unwrap()
        .unwrap();
    // A new policy can drop the last packet of a handshake.
    set_socket_timeout(&listener, Timeout::Recv, Some(PATIENCE)).unwrap();
    listener
}

/// Returns both ends of a connection.
fn connect(client: &Host, address: IpAddr, server: &TcpListener) -> io::Result<[TcpStream; 2]> {
    let stream = client
        .inside(|| TcpStream::connect_timeout(&SocketAddr::new(address, PORT), PATIENCE))
        .unwrap()?;
    let accepted = server.accept()?.0;
    accepted.set_read_timeout(None)?;
    Ok([stream, accepted])
}

fn passes(mut from: &TcpStream, mut to: &TcpStream, patience: Duration) -> bool {
    to.set_read_timeout(Some(patience)).unwrap();
    from.write_all(b"x")
        .and_then(|()| to.read_exact(&mut [0]))
        .is_ok()
}

/// The server speaks first, as that of a watch does.
fn works([client, server]: &[TcpStream; 2]) -> bool {
    passes(server, client, WAIT_TIMEOUT) && passes(client, server, WAIT_TIMEOUT)
}

/// Waits for an exit code and a text, and returns the output.
fn expect(mesh: &Mesh, command: &str, code: i32, text: &str) -> String {
    wait_until(&format!("{text:?} in the output of {command}"), || {
        let output = mesh
            .clusterctl(&command.split(' ').collect::<Vec<_>>())
            .unwrap()
            .output()
            .unwrap();
        let found = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let found = found
            .split(' ')
            .filter(|word| !word.is_empty())
            .collect::<Vec<_>>()
            .join(" ");
        if found.contains(text) && output.status.code() == Some(code) {
            Ok(found)
        } else {
            Err(found)
        }
    })
}

fn of_nodes(rules: &str) -> String {
    format!(
        "{{apiVersion: cilium.io/v2, kind: CiliumClusterwideNetworkPolicy, metadata: {{name: nodes}}, spec: {{nodeSelector: {{}}, {rules}}}}}"
    )
}

#[test]
fn a_host_policy_protects_a_node_and_cannot_cut_it_off() {
    let Some(mesh) = start("hosts") else { return };
    let [node, other, wan] = ["a1", "a2", "wan"].map(|name| mesh.lab.host(name).unwrap());
    let [near, far, web] =
        ["client-a1", "client-a2", "web-a2"].map(|name| mesh.a.pod(name).unwrap().host());
    let (addresses, server) = (node.addresses().unwrap(), listen(&node));
    let (outside, router) = (listen(&wan), IpAddr::from([172, 30, 1, 254]));
    let reached_by =
        |client: &Host| addresses.map(|address| connect(client, address, &server).is_ok());
    let (outgoing, masqueraded) = (
        connect(&node, router, &outside).unwrap(),
        connect(far, addresses[0], &server).unwrap(),
    );
    let unwanted = connect(&wan, addresses[0], &server).unwrap();

    let clients = format!(
        "{{fromEndpoints: [{{matchLabels: {{app: client}}}}], toPorts: [{{ports: [{{port: '{PORT}'}}]}}]}}"
    );
    let nodes =
        format!("{{fromEntities: [remote-node], toPorts: [{{ports: [{{port: '{PORT}'}}]}}]}}");
    let rules = format!(
        "ingress: [{clients}, {nodes}], egress: [{{toPorts: [{{ports: [{{port: '{PORT}'}}]}}]}}]"
    );
    mesh.a.apply("firewall.yaml", &of_nodes(&rules)).unwrap();
    wait_until("the policy to apply", || {
        reached_by(&wan) == [false; 2] && reached_by(web) == [false; 2]
    });
    assert_eq!([near, far, &other].map(reached_by), [[true; 2]; 3]);
    assert!(
        works(&outgoing) && works(&masqueraded),
        "connections from before the policy"
    );
    assert!(
        passes(&unwanted[1], &unwanted[0], WAIT_TIMEOUT)
            && !passes(&unwanted[0], &unwanted[1], PATIENCE)
    );
    let tunnelled = addresses.map(|address| connect(far, address, &server).unwrap());
    assert!(works(&connect(&node, router, &outside).unwrap()));
    let receiver = node
        .inside(|| UdpSocket::bind(("0.0.0.0", PORT)))
        .unwrap()
        .unwrap();
    receiver.set_read_timeout(Some(PATIENCE)).unwrap();
    let arrives = |client: &Host, address: IpAddr| {
        let socket = client
            .inside(|| UdpSocket::bind("0.0.0.0:0"))
            .unwrap()
            .unwrap();
        socket
            .set_broadcast(true)
            .and_then(|()| socket.send_to(&[0; 4000], (address, PORT)))
            .unwrap();
        receiver.recv(&mut [0; 4000]).is_ok()
    };
    assert!(
        arrives(far, addresses[0]) && !arrives(&wan, addresses[0]),
        "fragments"
    );
    assert!(!arrives(&wan, [172, 30, 1, 255].into()), "broadcast");
    let socket = wan
        .inside(|| UdpSocket::bind((router, 0)))
        .unwrap()
        .unwrap();
    socket
        .set_broadcast(true)
        .and_then(|()| socket.send_to(b"x", ("255.255.255.255", PORT)))
        .unwrap();
    assert!(
        receiver.recv(&mut [0]).is_err(),
        "broadcast to all networks"
    );
    expect(
        &mesh,
        "why a/shop/client-a2 a/a1:9100",
        0,
        "allowed by CiliumClusterwideNetworkPolicy nodes",
    );
    expect(
        &mesh,
        "why a/shop/web-a2 a/a1:9100",
        3,
        "restricts ingress of node a1",
    );
    expect(
        &mesh,
        "why b/shop/web-b1 a/a1:22",
        3,
        "restricts ingress of node a1",
    );

    mesh.a
        .apply(
            "firewall.yaml",
            &of_nodes("ingressDeny: [{fromEntities: [all]}], egressDeny: [{toEntities: [all]}]"),
        )
        .unwrap();
    wait_until("everything to be denied", || {
        connect(near, addresses[0], &server).is_err() && connect(&node, router, &outside).is_err()
    });
    expect(&mesh, "why a/a2 a/a1:4244", 0, "no host policy can deny it");
    let service = mesh.web_service("a").unwrap()[0];
    let requests = mesh.send_requests(near, service, 20).unwrap();
    assert_eq!(requests.failed(), 0, "{requests:?}");
    assert!(
        node.reaches(mesh.a.pod("web-a1").unwrap().address())
            .unwrap(),
        "as kubelet probes do"
    );

    mesh.a
        .apply(
            "firewall.yaml",
            "{apiVersion: v1, kind: Namespace, metadata: {name: other}}",
        )
        .unwrap();
    wait_until("the node to learn that the policy is gone", || {
        reached_by(&wan) == [true; 2]
    });
    assert!(tunnelled.iter().all(works));
}

#[test]
fn a_preview_lists_the_connections_of_all_clusters_that_a_policy_would_change() {
    let Some(mesh) = start("preview") else { return };
    let (folder, pod) = (tempfile::tempdir().unwrap(), mesh.b.pod("web-b2").unwrap());
    let (server, file) = (listen(pod.host()), folder.path().join("web.yaml"));
    let clients =
        [mesh.a.pod("client-a1"), mesh.b.pod("client-b1")].map(|client| client.unwrap().host());
    let reached = || clients.map(|client| connect(client, pod.address(), &server).is_ok());
    assert_eq!(reached(), [true; 2]);
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web, namespace: shop}, \
        spec: {podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}";
    fs::write(&file, policy).unwrap();
    let preview = format!("policy preview -f {}", file.display());
    let found = expect(
        &mesh,
        &preview,
        3,
        "dropped a/shop/client b/shop/web 9100/TCP 1 ingress in b",
    );
    assert!(!found.contains("b/shop/client"), "{found}");
    assert_eq!(reached(), [true; 2], "a preview changes nothing");

    mesh.b.apply("web.yaml", policy).unwrap();
    wait_until("the policy to do what the preview has said", || {
        reached() == [false, true]
    });
    expect(
        &mesh,
        &format!("{preview} b"),
        0,
        "cluster b: 0 newly dropped, 0 newly allowed",
    );
    expect(
        &mesh,
        &format!("{preview} b --delete"),
        0,
        "allowed a/shop/client b/shop/web 9100/TCP",
    );
    mesh.b
        .apply(
            "firewall.yaml",
            &of_nodes("ingress: [{fromEntities: [all]}]"),
        )
        .unwrap();
    fs::write(&file, of_nodes("ingress: [{fromEntities: [all]}]")).unwrap();
    expect(
        &mesh,
        &format!("{preview} b"),
        0,
        "cluster b: 0 newly dropped",
    );
    fs::write(&file, of_nodes("egress: [{toEntities: [all]}]")).unwrap();
    expect(
        &mesh,
        &format!("{preview} b"),
        3,
        "only while a host policy has rules for that direction",
    );
    fs::write(
        &file,
        policy.replace("podSelector: {matchLabels: {app: web}}", "podSelector: ["),
    )
    .unwrap();
    expect(&mesh, &preview, 1, "web.yaml");
}
