//! `NodePorts` used by pods and nodes of the mesh.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use landbridge_bpf_loader::maps::ServiceKey;
use landbridge_lab::requirement::{Requirement, met};

use super::super::fixture::{Mesh, Routing, echo_server, exchange, udp};
use super::super::masquerade::{both, seen_address, start, whoami_server};
use super::super::services::{named_server, run_client};
use super::{PORT, TCP, UDP, connected, direct_packets_reach_the_node, node_port};

#[test]
fn a_node_port_cannot_be_bound_on_the_node() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("binds", 1);
    let [v4, v6] = mesh.a.host.node_addresses().unwrap().underlay();
    let inside = |key| ServiceKey {
        scope: ServiceKey::INTERNAL,
        ..key
    };
    mesh.a.set_service(inside(node_port(0, TCP)), &[]);
    let (host, pod) = (mesh.a.host.clone(), mesh.a.pods[0].clone());
    let taken = "Some(AddrInUse) None";
    for (address, outcome) in [
        (format!("0.0.0.0:{PORT}"), taken),
        (format!("{v4}:{PORT}"), taken),
        // One for both families.
        (format!("[::]:{PORT}"), taken),
        (format!("[{v6}]:{PORT}"), "both"),
        (format!("127.0.0.1:{PORT}"), "both"),
        (format!("0.0.0.0:{}", PORT + 1), "both"),
    ] {
        assert_eq!(
            run_client(&host, &format!("bind {address}")),
            outcome,
            "{address}"
        );
    }
    mesh.a.set_service(inside(node_port(1, UDP)), &[]);
    assert_eq!(
        run_client(&host, &format!("bind [{v6}]:{PORT}")),
        "None Some(AddrInUse)"
    );
    // Pods may use the port.
    assert_eq!(
        run_client(&pod.host, &format!("bind 0.0.0.0:{PORT}")),
        "both"
    );
    mesh.a
        .datapath
        .services()
        .remove(&inside(node_port(0, TCP)))
        .unwrap();
    assert_eq!(run_client(&host, &format!("bind 0.0.0.0:{PORT}")), "both");
}

#[test]
fn sockets_reach_a_node_port_of_their_own_node() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start("nodeports", 2);
    let (client, server) = (mesh.a.pods[0].clone(), mesh.a.pods[1].clone());
    for (family, node) in mesh
        .a
        .host
        .node_addresses()
        .unwrap()
        .underlay()
        .into_iter()
        .enumerate()
    {
        let service = SocketAddr::from((node, PORT));
        let port = named_server(&server.host, both(&server)[family], "near");
        for protocol in [TCP, UDP] {
            let key = ServiceKey {
                scope: ServiceKey::INTERNAL,
                ..node_port(family, protocol)
            };
            mesh.a
                .set_service(key, &[(both(&server)[family], port).into()]);
        }
        for host in [&client.host, &mesh.a.host] {
            for command in ["connect", "send", "send-connected"] {
                assert_eq!(
                    run_client(host, &format!("{command} {service}")),
                    format!("{service} says near")
                );
            }
        }
        // The unspecified address means the pod itself, not the node.
        let any = if family == 0 { "0.0.0.0" } else { "[::]" };
        assert_eq!(
            run_client(&client.host, &format!("connect {any}:{PORT}")),
            "ConnectionRefused"
        );
        // Another node of the same cluster has the same `NodePorts`.
        let other = mesh.b.host.node_addresses().unwrap().underlay()[family];
        mesh.a
            .set_service(ServiceKey::node_address(other.into()), &[]);
        let elsewhere = SocketAddr::from((other, PORT));
        assert_eq!(
            run_client(&client.host, &format!("connect {elsewhere}")),
            format!("{elsewhere} says near")
        );
        // With the setting for node ports at localhost. A pod has a localhost of its own.
        let localhost: IpAddr = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()][family];
        mesh.a
            .set_service(ServiceKey::node_address(localhost.into()), &[]);
        let local = SocketAddr::from((localhost, PORT));
        assert_eq!(
            run_client(&mesh.a.host, &format!("connect {local}")),
            format!("{local} says near")
        );
        assert_eq!(
            run_client(&client.host, &format!("connect {local}")),
            "ConnectionRefused"
        );
        // The same for packets that no socket program has translated.
        let to = echo_server(&server.host, both(&server)[family]);
        mesh.a.set_service(
            ServiceKey {
                scope: ServiceKey::INTERNAL,
                ..node_port(family, TCP)
            },
            &[to],
        );
        for service in [service, elsewhere] {
            exchange(&mut connected(&client.host, service, &mesh), 1000);
        }
    }
    assert_eq!(mesh.a.drops() + &mesh.b.drops(), "");
}

#[test]
fn pods_and_nodes_reach_a_node_port_of_another_cluster() {
    if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        call_across_nodes("acrossnodes", Routing::Overlay);
        call_across_nodes("acrossdirect", Routing::Direct);
    }
}

fn call_across_nodes(stem: &str, routing: Routing) {
    let mut mesh = start(stem, 1, routing);
    let (client, server) = (mesh.a.pods[0].clone(), mesh.b.pods[0].clone());
    let [a, b] = [&mesh.a, &mesh.b].map(|node| node.host.node_addresses().unwrap());
    let itself = mesh.b.host.clone();
    for family in 0..2 {
        let service = SocketAddr::from((b.underlay()[family], PORT));
        let node = a.underlay()[family];
        // With tunnels, pod addresses are accepted from the tunnel only, so the client is masqueraded.
        let is_outside = family == 0 && routing == Routing::Overlay;
        let pod = if is_outside {
            node
        } else {
            both(&client)[family]
        };
        // The last backend is the client itself, and sees the called node as the client.
        let router = b.router()[family];
        for (server, address, client_seen) in [
            (&server.host, both(&server)[family], [pod, node]),
            (&itself, b.underlay()[family], [pod, node]),
            (&client.host, both(&client)[family], [router, router]),
        ] {
            mesh.b
                .set_service(node_port(family, TCP), &[whoami_server(server, address)]);
            for (client, name) in [&client.host, &mesh.a.host].into_iter().zip(client_seen) {
                assert_eq!(
                    seen_address(connected(client, service, &mesh)).ip(),
                    name,
                    "{address}"
                );
            }
            mesh.b
                .set_service(node_port(family, TCP), &[echo_server(server, address)]);
            exchange(&mut connected(&client.host, service, &mesh), 100_000);
        }
        let from_one_port = udp(&client.host, both(&client)[family]);
        direct_packets_reach_the_node(&mut mesh.b, &from_one_port, service, family);
    }
    assert_eq!(mesh.a.drops() + &mesh.b.drops(), "");
}
