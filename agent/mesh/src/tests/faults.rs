//! What a fault acts on, in the maps of this node.

use std::collections::BTreeSet;

use landbridge_bpf_maps::{Address, FaultTarget};
use landbridge_kvstore_schema::{LocalService, Protocol};

use super::fixture::*;
use crate::{ClusterPart, Part, UnknownPart};

fn part(name: &str, part: Part) -> ClusterPart {
    ClusterPart {
        cluster: cluster(name),
        part,
    }
}

fn backend(ip: &str, port: u16, protocol: u8) -> FaultTarget {
    FaultTarget::backend(address(ip), port.to_be_bytes(), protocol)
}

#[test]
fn targets_are_clusters_nodes_and_ports_of_backends() {
    let ports = vec![("http", Protocol::Tcp, 80), ("dns", Protocol::Udp, 53)];
    let local = LocalService {
        backends: [(
            ip("10.1.2.7"),
            ready_backend(&[("http", Protocol::Tcp, 80)]),
        )]
        .into(),
        ..LocalService::default()
    };
    let mesh = mesh_with_nodes([
        service_record(
            "b",
            "shop/cart",
            &[("10.2.1.7", ports.clone()), ("10.2.2.7", ports)],
        ),
        local_service("shop/cart", &local),
    ]);
    let node = |text: &str| FaultTarget::node(Address::from(ip(text)));
    for (part, expected) in [
        (part("b", Part::AllNodes), vec![FaultTarget::cluster(2)]),
        (part("a", Part::AllNodes), vec![FaultTarget::cluster(1)]),
        (
            part("b", Part::Node(object("b2"))),
            vec![node("172.30.2.2")],
        ),
        (
            part("a", Part::Node(object("a2"))),
            vec![node("172.30.1.2")],
        ),
        // Packets to this node itself do not leave it.
        (part("a", Part::Node(object("a1"))), vec![]),
        (
            part("a", Part::Service(named("shop/cart"))),
            vec![backend("10.1.2.7", 80, 6)],
        ),
        (
            part("b", Part::Service(named("shop/cart"))),
            vec![
                backend("10.2.1.7", 80, 6),
                backend("10.2.1.7", 53, 17),
                backend("10.2.2.7", 80, 6),
                backend("10.2.2.7", 53, 17),
            ],
        ),
    ] {
        let expected: BTreeSet<_> = expected.into_iter().collect();
        assert_eq!(mesh.fault_targets(&part), Ok(expected), "{part:?}");
    }
}

#[test]
fn unknown_parts_are_named() {
    let mesh = mesh_with_nodes([]);
    for (part, expected) in [
        (
            part("x", Part::AllNodes),
            UnknownPart::Cluster(cluster("x")),
        ),
        (
            part("b", Part::Node(object("a2"))),
            UnknownPart::Node(node_ref("b", "a2")),
        ),
        (
            part("b", Part::Service(named("shop/cart"))),
            UnknownPart::Service {
                service: named("shop/cart"),
                cluster: cluster("b"),
            },
        ),
    ] {
        assert_eq!(mesh.fault_targets(&part), Err(expected));
    }
}
