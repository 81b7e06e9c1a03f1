//! Network policy between pods.

use std::net::{SocketAddr, UdpSocket};

use landbridge_bpf_loader::maps::{
    Direction, PeerKind, PolicyEntry, PolicyKey, PolicyVerdict, Reason, identity,
};
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{Mesh, Node, Pod, arrives, connect, echo_server, exchange, is_lost, udp};

const TCP: u8 = 6;
const UDP: u8 = 17;

fn socket(pod: &Pod) -> UdpSocket {
    udp(&pod.host, pod.address)
}

/// Expects that `node` drops a datagram with this reason.
fn denied(node: &Node, from: &UdpSocket, to: &UdpSocket, reason: Reason, direction: Direction) {
    let before = node.packets(reason, direction);
    assert!(is_lost(from, to));
    assert_eq!(
        node.packets(reason, direction),
        before + 1,
        "{}",
        node.drops()
    );
}

#[test]
fn a_rule_for_unknown_pods_applies_until_their_identity_is_known() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("unknown", 1);
    let (client, server) = (mesh.b.pods[0].clone(), mesh.a.pods[0].clone());
    let (from, to) = (socket(&client), socket(&server));
    let unknown = (
        PeerKind::Identity,
        identity::FIRST_UNKNOWN_POD + 2,
        UDP,
        0,
        PolicyVerdict::Deny,
    );
    mesh.a.enforce(
        0,
        Direction::Ingress,
        &[(PeerKind::Any, 0, 0, 0, PolicyVerdict::Allow), unknown],
    );
    denied(
        &mesh.a,
        &from,
        &to,
        Reason::POLICY_DENIED_BY_DENYLIST,
        Direction::Ingress,
    );
    let entry = PolicyEntry {
        verdict: PolicyVerdict::Allow as u8,
        ..PolicyEntry::default()
    };
    mesh.a
        .datapath
        .policy()
        .upsert(&PolicyKey::known(client.identity), &entry)
        .unwrap();
    assert!(arrives(&from, &to), "{}", mesh.a.drops());
}

#[test]
fn ingress_policy_is_enforced_by_identity_and_cluster() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("ingress", 2);
    let (allowed, other) = (mesh.a.pods[0].clone(), mesh.a.pods[1].clone());
    let server = mesh.b.pods[0].clone();
    let neighbour = mesh.b.pods[1].clone();
    let [from_allowed, from_other, from_neighbour, target] =
        [&allowed, &other, &neighbour, &server].map(socket);
    let (no_match, deny) = (Reason::POLICY_DENIED, Reason::POLICY_DENIED_BY_DENYLIST);
    const IN: Direction = Direction::Ingress;

    mesh.b.enforce(
        0,
        IN,
        &[(
            PeerKind::Identity,
            allowed.identity,
            0,
            0,
            PolicyVerdict::Allow,
        )],
    );
    assert!(arrives(&from_allowed, &target), "{}", mesh.b.drops());
    denied(&mesh.b, &from_other, &target, no_match, IN);
    denied(&mesh.b, &from_neighbour, &target, no_match, IN);
    let host = udp(
        &mesh.b.host,
        super::fixture::v4(mesh.b.host.node_addresses().unwrap().router()),
    );
    assert!(
        arrives(&host, &target),
        "the node itself is always allowed: {}",
        mesh.b.drops()
    );
    super::fixture::ip(&mesh.b.host, "addr add 192.0.2.77/32 dev lo\n");
    let host = udp(&mesh.b.host, std::net::Ipv4Addr::new(192, 0, 2, 77));
    assert!(
        arrives(&host, &target),
        "with any of its addresses: {}",
        mesh.b.drops()
    );
    let far_host = udp(
        &mesh.a.host,
        super::fixture::v4(mesh.a.host.node_addresses().unwrap().router()),
    );
    denied(&mesh.b, &far_host, &target, no_match, IN);

    // All of cluster 1, except one pod.
    mesh.b
        .enforce(0, IN, &[(PeerKind::Cluster, 1, 0, 0, PolicyVerdict::Allow)]);
    assert!(arrives(&from_other, &target), "{}", mesh.b.drops());
    denied(&mesh.b, &from_neighbour, &target, no_match, IN);
    mesh.b.enforce(
        0,
        IN,
        &[(
            PeerKind::Identity,
            other.identity,
            UDP,
            0,
            PolicyVerdict::Deny,
        )],
    );
    denied(&mesh.b, &from_other, &target, deny, IN);
    assert!(arrives(&from_allowed, &target));
    // The whole mesh.
    mesh.b
        .enforce(0, IN, &[(PeerKind::Mesh, 0, UDP, 0, PolicyVerdict::Allow)]);
    assert!(arrives(&from_neighbour, &target));
    assert_eq!(mesh.a.drops(), "");
}

#[test]
fn only_replies_pass_without_a_rule() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("replies", 1);
    let (client, server) = (mesh.a.pods[0].clone(), mesh.b.pods[0].clone());
    let to = echo_server(&server.host, server.address);
    let other_port = echo_server(&server.host, server.address);
    let identity = |pod: &Pod| (PeerKind::Identity, pod.identity);
    let ((server_kind, server_id), (client_kind, client_id)) =
        (identity(&server), identity(&client));
    // The client may only connect to the server's port, and accepts nothing. The server is the reverse.
    mesh.a.enforce(
        0,
        Direction::Egress,
        &[(server_kind, server_id, TCP, to.port(), PolicyVerdict::Allow)],
    );
    mesh.a.enforce(0, Direction::Ingress, &[]);
    mesh.b.enforce(
        0,
        Direction::Ingress,
        &[(client_kind, client_id, TCP, to.port(), PolicyVerdict::Allow)],
    );
    mesh.b.enforce(0, Direction::Egress, &[]);
    let mut stream = connect(&client.host, to)
        .unwrap_or_else(|error| panic!("{error} {} {}", mesh.a.drops(), mesh.b.drops()));
    exchange(&mut stream, 100_000);
    assert_eq!(mesh.a.drops() + &mesh.b.drops(), "");

    assert!(connect(&client.host, other_port).is_err());
    assert!(mesh.a.packets(Reason::POLICY_DENIED, Direction::Egress) > 0);
    let listening = echo_server(&client.host, client.address);
    assert!(connect(&server.host, listening).is_err());
    assert!(mesh.b.packets(Reason::POLICY_DENIED, Direction::Egress) > 0);

    // Removing a rule ends the connections that it allowed.
    exchange(&mut stream, 1_000);
    mesh.b.enforce(
        0,
        Direction::Ingress,
        &[(client_kind, client_id, TCP, to.port(), PolicyVerdict::Deny)],
    );
    use std::io::Write as _;
    let before = mesh
        .b
        .packets(Reason::POLICY_DENIED_BY_DENYLIST, Direction::Ingress);
    stream.write_all(b"still there?").unwrap();
    super::fixture::wait_until("the connection is cut", || {
        mesh.b
            .packets(Reason::POLICY_DENIED_BY_DENYLIST, Direction::Ingress)
            > before
    });
}

#[test]
fn replies_of_running_connections_pass_a_new_policy() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("running", 1);
    let (client, server) = (mesh.a.pods[0].clone(), mesh.b.pods[0].clone());
    let to: SocketAddr = echo_server(&server.host, server.address);
    let mut stream = connect(&client.host, to).unwrap();
    exchange(&mut stream, 1_000);
    mesh.a.enforce(0, Direction::Ingress, &[]);
    exchange(&mut stream, 100_000);
    assert_eq!(mesh.a.drops(), "");
}
