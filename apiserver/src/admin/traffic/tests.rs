use landbridge_kvstore_schema::{
    ClientView, LocalBackend, LocalService, NodeReport, PathReport, TrafficRecords,
};

use super::last_backends::last_backends;
use super::*;
use crate::peers::tests::node as node_record;
use crate::store::backends::{Backends, UnreachableNodes};

const MINUTE: i64 = 60_000;

fn cluster(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

fn node(name: &str) -> ObjectName {
    ObjectName::new(name).unwrap()
}

fn service(name: &str) -> NamespacedName {
    name.parse().unwrap()
}

/// A service with one ready backend on each of these nodes of cluster a.
fn on_nodes(is_global: bool, nodes: &[&str]) -> LocalService {
    let backend = |name: &&str| LocalBackend {
        node: Some(node(name)),
        ports: BTreeMap::new(),
        ready: true,
        serving: true,
        terminating: false,
        hints: None,
    };
    let addresses = (1..).map(|last| std::net::Ipv4Addr::new(10, 1, 1, last).into());
    LocalService {
        global: is_global,
        backends: addresses.zip(nodes.iter().map(backend)).collect(),
        ..LocalService::default()
    }
}

/// Cluster a with three services, connected to b, which has a backend of `shop/cart` on each of its two nodes.
///
/// `unreachable` has an element for each node of a: the nodes that it cannot reach.
fn state(unreachable: &[&[&str]]) -> ServiceState {
    let services = [
        (service("shop/cart"), on_nodes(true, &["a1", "a2"])),
        (service("shop/vault"), on_nodes(true, &["a1"])),
        (service("kube-system/dns"), on_nodes(false, &["a2"])),
    ]
    .into();
    let report = |(number, names): (u8, &&[&str])| {
        let mut report = NodeReport::default();
        for name in *names {
            report
                .paths
                .entry(cluster(&name[..1]))
                .or_default()
                .insert(node(name), PathReport::default());
        }
        (node(&format!("a{number}")), report)
    };
    let reports = (1..).zip(unreachable).map(report).collect();
    let unreachable = UnreachableNodes::new(&cluster("a"), &reports);
    let mut backends = Backends::own(&cluster("a"), &services, &unreachable);
    let nodes = [
        node_record("b1", "172.30.2.1", "10.2.1.0/24"),
        node_record("b2", "172.30.2.2", "10.2.2.0/24"),
    ];
    let cart = ["10.2.1.9", "10.2.2.9"].map(|address| address.parse().unwrap());
    backends.add_peer(
        &cluster("b"),
        vec![(service("shop/cart"), cart.into())],
        &nodes,
        &unreachable,
    );
    ServiceState {
        services,
        backends,
        traffic: TrafficRecords::default(),
        failing: [].into(),
        knows_all_failures: true,
    }
}

fn part(cluster_name: &str, node_name: Option<&str>) -> Part {
    Part {
        cluster: cluster(cluster_name),
        node: node_name.map(node),
        service: None,
    }
}

/// The services that a drain would leave without a healthy backend, as text.
fn last(backends: &ServiceState, part: &Part) -> String {
    last_backends(backends, part)
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn an_incomplete_answer_names_services_but_does_not_confirm_a_drain() {
    let whole = part("a", None);
    let answer = |is_incomplete| ClientView {
        last_backends: [(whole.key(), [service("shop/cart")].into())].into(),
        is_incomplete,
        ..ClientView::default()
    };

    // Each row has the peer's answer, and the numbers of needed services and unchecked clusters.
    let rows = [
        (Some(answer(false)), (1, 0)),
        (Some(answer(true)), (1, 1)),
        (None, (0, 1)),
    ];
    for (answer, expected) in rows {
        let mut guard = Guard::default();
        guard.add_answer(&cluster("b"), answer.as_ref(), &whole, &state(&[]));

        let response = DrainResponse::from(guard);
        assert_eq!(
            (response.needed_by.len(), response.unchecked.len()),
            expected
        );
    }
}

#[test]
fn the_last_healthy_backends_are_found() {
    let mut backends = state(&[]);
    let whole = part("a", None);
    assert_eq!(last(&backends, &whole), "shop/vault");
    assert_eq!(last(&backends, &part("a", Some("a1"))), "shop/vault");
    assert_eq!(
        last(&backends, &part("a", Some("a2"))),
        "kube-system/dns",
        "its clients have no other cluster"
    );
    assert_eq!(last(&backends, &part("b", None)), "");
    let cart = Part {
        service: Some(service("shop/cart")),
        ..whole.clone()
    };
    assert_eq!(last(&backends, &cart), "");

    // The other cluster leaves service, too.
    let leaves = Ramp {
        start: 0,
        end: MINUTE,
        from: Ramp::ALL,
        to: 0,
    };
    let drains = Drains {
        cluster: Some(leaves),
        ..Drains::default()
    };
    backends.traffic.drains.insert(cluster("b"), drains);
    assert_eq!(last(&backends, &cart), "shop/cart");
    backends.traffic.drains.insert(
        cluster("a"),
        Drains {
            cluster: Some(leaves),
            ..Drains::default()
        },
    );
    assert_eq!(
        last(&backends, &cart),
        "shop/cart",
        "a drain does not make them less needed"
    );
}

#[test]
fn backends_on_drained_or_unreachable_nodes_do_not_count() {
    let cart = Part {
        service: Some(service("shop/cart")),
        ..part("a", None)
    };
    let is_last = |unreachable: &[&[&str]], drained: &[&str]| {
        let mut state = state(unreachable);
        let nodes = drained
            .iter()
            .map(|name| (node(name), Ramp::constant(0)))
            .collect();
        state.traffic.drains.insert(
            cluster("b"),
            Drains {
                nodes,
                ..Drains::default()
            },
        );
        !last(&state, &cart).is_empty()
    };
    assert!(!is_last(&[], &["b1"]) && is_last(&[], &["b1", "b2"]));
    assert!(
        !is_last(&[&["b1"]], &[]) && is_last(&[&["b1", "b2"]], &[]) && is_last(&[&["b1"]], &["b2"])
    );
    assert!(
        !is_last(&[&["b1", "b2"], &[]], &[]),
        "only one of two nodes has lost them"
    );
    assert_eq!(
        last(&state(&[&["a1", "a2"]]), &part("b", None)),
        "shop/cart"
    );
}

#[test]
fn a_repeated_undrain_leaves_nothing() {
    let mut drains = Drains::default();
    for part in [
        part("a", None),
        part("a", Some("a1")),
        Part {
            service: Some(service("x/y")),
            ..part("a", None)
        },
    ] {
        part.force(&mut drains, &[service("x/y")]);
        part.shift(&mut drains, 0, MINUTE, 0);
        assert!(
            drains.removes(&service("x/y"), part.node.as_ref(), MINUTE),
            "{drains:?}"
        );
        assert!(
            !drains.removes(&service("x/other"), part.node.as_ref(), MINUTE),
            "{drains:?}"
        );
        for _ in 0..2 {
            part.shift(&mut drains, Ramp::ALL, MINUTE, 0);
            assert!(drains.is_empty(), "{drains:?}");
        }
    }
}

#[test]
fn weights_start_with_the_present_distribution() {
    let weights = |pairs: &[(&str, u32)]| -> BTreeMap<ClusterName, u32> {
        pairs
            .iter()
            .map(|(name, weight)| (cluster(name), *weight))
            .collect()
    };
    let usual_with = |order: &[&str], of_a: u32| {
        let mut service = on_nodes(true, &[]);
        service.balance.failover.order = order.iter().copied().map(cluster).collect();
        usual_shares(&service, &cluster("a"), weights(&[("a", of_a), ("b", 2)]))
    };
    assert_eq!(usual_with(&["local"], 2), weights(&[("a", 1000)]));
    assert_eq!(usual_with(&["local"], 0), weights(&[("b", 1000)]));
    let usual = usual_with(&[], 2);
    assert_eq!(usual, weights(&[("a", 500), ("b", 500)]));
    let first = shift_weights(
        None,
        &usual,
        &thousandths(&weights(&[("a", 9), ("b", 1)])),
        0,
        2 * MINUTE,
    );
    let at = |ramps: &BTreeMap<ClusterName, Ramp>, now| -> Vec<u32> {
        ramps.values().map(|ramp| ramp.at(now)).collect()
    };
    assert_eq!(
        [0, MINUTE, 2 * MINUTE].map(|now| at(&first, now)),
        [[500, 500], [700, 300], [900, 100]]
    );
    // A cluster that is no longer named gets nothing at the end.
    let second = shift_weights(
        Some(&first),
        &usual,
        &thousandths(&weights(&[("c", 1)])),
        MINUTE,
        MINUTE,
    );
    assert_eq!(
        [MINUTE, 2 * MINUTE].map(|now| at(&second, now)),
        [[700, 300, 0], [0, 0, 1000]]
    );
    assert_eq!(
        thousandths(&weights(&[("a", 0), ("b", 1), ("c", 2)])),
        weights(&[("a", 0), ("b", 333), ("c", 667)])
    );
}
