//! Topology hints of endpoints.

use landbridge_kvstore_schema::{
    AddressType, Backend, ClusterService, Node, NodeAddress, ServicePort, TopologyHints, Zone,
};

use super::*;

fn hinted(nodes: &[&str], zones: &[&str]) -> LocalBackend {
    let zones = zones.iter().map(ToString::to_string).collect();
    let hints = TopologyHints {
        nodes: nodes.iter().copied().map(object).collect(),
        zones,
    };
    LocalBackend {
        hints: Some(Box::new(hints)),
        ..up()
    }
}

/// A backend in cluster b that clients in `zones` should prefer.
fn remote(address: &str, zones: &[&str]) -> Record {
    let port = ServicePort {
        protocol: HTTP.1,
        port: port_number(HTTP.2),
    };
    let for_zones = zones.iter().map(ToString::to_string).collect();
    let zone = Some(Zone {
        zone: "any".to_owned(),
        for_zones,
    });
    let backend = Backend {
        ports: [(HTTP.0.to_owned(), port)].into(),
        zone,
        hostname: None,
    };
    cluster_service(
        "b",
        &ClusterService {
            backends: [(ip(address), backend)].into(),
            ..empty("shop/cart")
        },
    )
}

/// The backends that this node uses, which is in zone west.
fn used(service: &LocalService, remote: impl IntoIterator<Item = Record>) -> String {
    let internal = NodeAddress {
        address_type: AddressType::InternalIp,
        ip: ip("172.30.1.1"),
    };
    let this = Node {
        addresses: vec![internal],
        ipv4_pod_cidrs: vec!["10.1.1.0/24".parse().unwrap()],
        labels: [("topology.kubernetes.io/zone".to_owned(), "west".to_owned())].into(),
        ..bare_node("a1")
    };
    served_by(&mut with(
        service,
        remote.into_iter().chain([node_record("a", &this)]),
    ))
}

#[test]
fn clients_use_backends_with_hints_for_their_node_or_zone() {
    let here = ("10.1.1.9", hinted(&["a1"], &["west"]));
    let west = ("10.1.2.9", hinted(&["a2"], &["west"]));
    let east = ("10.1.2.10", hinted(&["a2"], &["east"]));
    let used = |backends: &[(&str, LocalBackend)]| used(&global(Affinity::None, backends), []);
    assert_eq!(used(&[here, west.clone(), east.clone()]), "10.1.1.9");
    assert_eq!(used(&[west.clone(), east.clone()]), "10.1.2.9");
    assert_eq!(
        used(std::slice::from_ref(&east)),
        "10.1.2.10",
        "nothing is near"
    );
    assert_eq!(
        used(&[west, east, ("10.1.1.8", up())]),
        "10.1.1.8 10.1.2.9 10.1.2.10",
        "hints are missing"
    );
}

#[test]
fn zones_are_the_same_in_all_clusters() {
    let mut service = global(Affinity::None, &[("10.1.2.10", hinted(&[], &["east"]))]);
    assert_eq!(used(&service, [remote("10.2.1.9", &["west"])]), "10.2.1.9");
    assert_eq!(
        used(&service, [remote("10.2.1.9", &[])]),
        "10.1.2.10 10.2.1.9"
    );
    // Weights of clusters are more specific.
    service.balance.weights = [(cluster("a"), 1), (cluster("b"), 1)].into();
    assert_eq!(
        used(&service, [remote("10.2.1.9", &["west"])]),
        "10.1.2.10 10.2.1.9"
    );
}

/// With `topology-mode: Auto`, a backend may have a hint for another zone than its own.
#[test]
fn the_local_traffic_policy_ignores_hints() {
    let backends = [
        ("10.1.1.8", hinted(&[], &["east"])),
        ("10.1.1.9", hinted(&[], &["west"])),
    ];
    let traffic = landbridge_kvstore_schema::TrafficPolicy::Local;
    assert_eq!(
        used(
            &LocalService {
                traffic,
                ..global(Affinity::None, &backends)
            },
            []
        ),
        "10.1.1.8 10.1.1.9"
    );
}
