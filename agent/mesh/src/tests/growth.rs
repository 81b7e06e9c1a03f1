//! The work for a change does not grow with other clusters. Allocated bytes are its measure, because they do not depend on
//! the machine.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    IpIdentityPair, IpOrPrefix, LabelExpression, LabelOperator, LocalService, NamedPort, Policy,
    PolicyPeer, PolicyRule, PortName, Protocol, Selector,
};

use super::fixture::*;
use crate::{MapContents, Mesh};

/// Egress rules for an app, for a port name, and for CIDRs that give the router of each node an entry.
fn rules() -> Record {
    let app = LabelExpression {
        key: "app".parse().unwrap(),
        operator: LabelOperator::In,
        values: vec!["db".to_owned()],
    };
    let db = PolicyPeer::Pods(Selector {
        expressions: vec![app],
    });
    let nodes = PolicyPeer::Addresses {
        range: "172.30.0.0/16".parse().unwrap(),
        except: Vec::new(),
        mesh: true,
    };
    let by_name = PolicyRule {
        ports: Some(Vec::new()),
        port_names: vec![PortName {
            protocol: Protocol::Udp,
            name: "dns".to_owned(),
        }],
        ..PolicyRule::default()
    };
    let rules = vec![
        PolicyRule {
            peers: Some(vec![db, nodes]),
            ..PolicyRule::default()
        },
        by_name,
    ];
    policy(
        "shop/egress",
        &Policy {
            egress: Some(rules),
            ..Policy::default()
        },
    )
}

fn dns_pod() -> Record {
    let (key, value) = ip_record("b", "10.2.1.53", "172.30.2.1", identity("b", 1));
    let mut pair =
        IpIdentityPair::decode(&origin("b"), IpOrPrefix::address(ip("10.2.1.53")), &value).unwrap();
    pair.named_ports = vec![NamedPort {
        name: "dns".to_owned(),
        port: port_number(53),
        protocol: Protocol::Udp,
    }];
    (key, pair.encode())
}

/// Returns a mesh in which cluster c has this number of nodes, pods and identities, and its maps.
fn mesh_with(size: u8) -> (Mesh, MapContents) {
    let large = (2..size).flat_map(|number| {
        let (host, index) = (format!("172.30.3.{number}"), u32::from(number));
        [
            node(
                "c",
                &format!("c{number}"),
                &host,
                &format!("10.3.{number}.0/24"),
            ),
            identity_record("c", index, &[("app", "other")]),
            ip_record(
                "c",
                &format!("10.3.{number}.9"),
                &host,
                identity("c", index),
            ),
        ]
    });
    let own = [
        identity_record("a", 1, &[]),
        pod("shop/cart", identity("a", 1)),
        pod("shop/web", identity("a", 1)),
    ];
    // It is ignored, because it has the address of b1.
    let replaced = node("b", "b9", "172.30.2.1", "10.2.9.0/24");
    let mut mesh = mesh_with_nodes(large.chain(own).chain([rules(), replaced]));
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 1))]));
    let actual = mesh.desired();
    (mesh, actual)
}

/// Returns the bytes that each usual change and its pass allocate.
fn allocated_bytes(size: u8) -> Vec<(&'static str, u64)> {
    let (mut mesh, mut actual) = mesh_with(size);
    let mut found = Vec::new();
    let mut measure = |name, change: &dyn Fn(&mut Mesh)| {
        let mut writes = Vec::new();
        let allocations = allocation_counter::measure(|| {
            change(&mut mesh);
            writes = mesh.pass(&actual).writes;
        });
        assert!(!writes.is_empty(), "{name}");
        for write in &writes {
            actual.apply(write);
        }
        found.push((name, allocations.bytes_total));
    };
    let b3 = node("b", "b3", "172.30.2.3", "10.2.3.0/24");
    let service = LocalService {
        addresses: vec![ip("10.96.0.10")],
        ports: vec![local_port(("http", Protocol::Tcp, 80))],
        ..LocalService::default()
    };
    for (name, record) in [
        ("new node", b3.clone()),
        (
            "new node of this cluster",
            node("a", "a3", "172.30.1.3", "10.1.3.0/24"),
        ),
        ("new service", local_service("shop/cart", &service)),
        (
            "new pod",
            ip_record("b", "10.2.1.9", "172.30.2.1", identity("b", 2)),
        ),
        (
            "identity in a rule",
            identity_record("b", 1, &[("app", "db")]),
        ),
        ("pod with a port in a rule", dns_pod()),
    ] {
        measure(name, &|mesh| put(mesh, &record).unwrap());
    }
    measure("deleted node", &|mesh| delete(mesh, &b3));
    let pods = [
        (ip("10.1.1.9"), endpoint("shop/cart", 1)),
        (ip("10.1.1.8"), endpoint("shop/web", 2)),
    ];
    measure("new pod of this node", &|mesh| {
        mesh.set_endpoints(pods.clone().into());
    });
    found
}

#[test]
fn a_change_allocates_no_more_in_a_large_mesh() {
    /// A B-tree allocates when one of its nodes is full, which depends on its size.
    const TOLERANCE: u64 = 2048;
    let both = allocated_bytes(3).into_iter().zip(allocated_bytes(250));
    let grown: Vec<_> = both
        .filter(|((_, small), (_, large))| *large > small + TOLERANCE)
        .collect();
    assert_eq!(grown, []);
}
