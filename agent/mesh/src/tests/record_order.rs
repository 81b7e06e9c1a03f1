//! The map contents do not depend on the order in which records arrive.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use landbridge_kvstore_schema::{
    Affinity, Drains, Entity, ExternalAccess, Failover, Kind, LandbridgeRecord, LoadBalancing,
    LocalService, Policy, PolicyPeer, PolicyRule, Protocol, Ramp, Selector,
};
use proptest::prelude::*;
use proptest::sample::Index;

use super::fixture::*;
use crate::{MapContents, Mesh, MeshSettings, Problem};

/// Values of each key, the final one first. Some are in conflict with others, some are invalid.
pub(super) static KEYS: LazyLock<Vec<Vec<Record>>> = LazyLock::new(|| {
    let rule = |peer| PolicyRule {
        peers: Some(vec![peer]),
        ..PolicyRule::default()
    };
    let rules = vec![
        rule(PolicyPeer::Pods(Selector::default())),
        rule(PolicyPeer::Entity(Entity::Cluster)),
    ];
    let open = Policy {
        ingress: Some(rules),
        ..Policy::default()
    };
    let closed = Policy {
        egress: Some(Vec::new()),
        ..Policy::default()
    };
    let http = vec![("http", Protocol::Tcp, 80)];
    let service = |affinity| LocalService {
        addresses: vec![ip("10.96.0.10")],
        ports: http.iter().copied().map(local_port).collect(),
        global: true,
        affinity,
        backends: BTreeMap::from([(ip("10.1.1.9"), ready_backend(&http))]),
        ..LocalService::default()
    };
    let on_node = |has_backend: bool| LocalService {
        addresses: vec![ip("10.96.0.11")],
        backends: has_backend
            .then(|| (ip("172.30.1.2"), ready_backend(&http)))
            .into_iter()
            .collect(),
        ..service(Affinity::None)
    };
    let with_failover = |slow_start_seconds| {
        let order = vec![cluster("b"), cluster("local")];
        let failover = Failover {
            order,
            min_healthy_percent: 70,
            slow_start_seconds,
            ..Failover::default()
        };
        let balance = LoadBalancing {
            session_affinity_seconds: 60,
            failover,
            ..LoadBalancing::default()
        };
        LocalService {
            balance,
            ..service(Affinity::None)
        }
    };
    let mut keys: Vec<Vec<Record>> = nodes().into_iter().map(|record| vec![record]).collect();
    let out = Drains {
        cluster: Some(Ramp::constant(0)),
        ..Drains::default()
    };
    let gradual = Ramp {
        start: 0,
        end: 60_000,
        from: Ramp::ALL,
        to: 0,
    };
    let nodes_out = Drains {
        nodes: ["b1", "a2"].map(|node| (object(node), gradual)).into(),
        ..Drains::default()
    };
    let drains_of_b = Drains::copy_key(&cluster("b")).to_string();
    keys.extend([
        // Traffic that operators have shifted.
        vec![
            (drains_of_b.clone(), nodes_out.encode()),
            (drains_of_b, out.encode()),
        ],
        vec![
            (Drains::key().to_string(), nodes_out.encode()),
            (Drains::key().to_string(), out.encode()),
        ],
        // Two clusters with the same ID, and one whose ID changes.
        vec![config_with_id("d", id("b")), config("d")],
        vec![config("e"), config_with_id("e", id("c"))],
        vec![
            node("d", "d1", "172.30.4.1", "10.4.1.0/24"),
            node("d", "d1", "172.30.1.1", "10.1.1.0/24"),
        ],
        vec![node("e", "e1", "172.30.5.1", "10.5.1.0/24")],
        // Claims on addresses of other clusters and of this one.
        vec![
            node("b", "b3", "172.30.2.3", "10.3.1.128/25"),
            node("b", "b3", "172.30.2.3", "10.2.3.0/24"),
        ],
        vec![node("c", "c2", "172.30.1.2", "10.3.2.0/24")],
        vec![ip_record("b", "10.1.2.9", "172.30.2.1", identity("b", 1))],
        vec![ip_record("c", "10.2.1.9", "172.30.3.1", identity("c", 1))],
        vec![ip_record("b", "10.77.0.1", "", identity("b", 1))],
        vec![ip_record("c", "10.77.0.1", "", identity("c", 1))],
        vec![
            ip_record("b", "10.2.1.9", "172.30.2.1", identity("b", 1)),
            ip_record("b", "10.2.1.9", "172.30.2.2", identity("c", 2)),
        ],
        vec![ip_record("e", "10.5.1.9", "172.30.5.1", identity("e", 1))],
        vec![ip_record("a", "10.1.2.9", "172.30.1.2", identity("a", 2))],
        vec![identity_record("a", 1, &[("app", "cart")])],
        vec![
            identity_record("a", 2, &[("app", "web")]),
            identity_record("a", 2, &[]),
        ],
        vec![identity_record("b", 1, &[("app", "cart")])],
        vec![identity_record("e", 1, &[("app", "web")])],
        vec![service_record(
            "b",
            "shop/cart",
            &[("10.2.1.9", http.clone()), ("10.1.1.7", http.clone())],
        )],
        vec![
            service_record("c", "shop/cart", &[("10.3.1.9", http.clone())]),
            service_record("c", "shop/cart", &[]),
        ],
        vec![service_record(
            "d",
            "shop/cart",
            &[("10.4.1.9", http.clone())],
        )],
        vec![
            local_service("shop/cart", &with_failover(0)),
            // Slow start depends on what was there before, so that it is no final value.
            local_service("shop/cart", &with_failover(60)),
            local_service("shop/cart", &service(Affinity::Local)),
        ],
        // An external address that belongs to another service while that has a backend there.
        vec![local_service(
            "shop/external",
            &LocalService {
                external: ExternalAccess {
                    addresses: [ip("172.30.1.2")].into(),
                    ..ExternalAccess::default()
                },
                ..service(Affinity::None)
            },
        )],
        vec![
            local_service("shop/node", &on_node(true)),
            local_service("shop/node", &on_node(false)),
        ],
        // The same address as another service.
        vec![local_service("shop/z", &service(Affinity::None))],
        vec![
            pod("shop/cart", identity("a", 1)),
            pod("shop/cart", identity("b", 1)),
            pod("shop/cart", identity("a", 2)),
        ],
        vec![policy("shop/open", &open), policy("shop/open", &closed)],
        vec![canary("b", Kind::Nodes)],
    ]);
    keys
});

fn observed(mesh: &mut Mesh) -> (MapContents, Vec<Problem>) {
    let desired = mesh.desired();
    (desired, mesh.problems())
}

/// Sets all keys to their final values in this order.
fn in_order(mesh: &mut Mesh, order: &[usize]) {
    for index in order {
        let _ = put(mesh, &KEYS[*index][0]);
    }
}

fn empty() -> Mesh {
    let mut mesh = Mesh::new(local(), MeshSettings::default(), &MapContents::default());
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 1))]));
    mesh.set_complete(true);
    mesh
}

fn any_order() -> impl Strategy<Value = Vec<usize>> {
    Just((0..KEYS.len()).collect::<Vec<_>>()).prop_shuffle()
}

#[test]
fn the_records_of_these_tests_conflict() {
    let mut mesh = empty();
    in_order(&mut mesh, &(0..KEYS.len()).collect::<Vec<_>>());
    let (desired, problems) = observed(&mut mesh);
    assert!(
        !desired.policy.is_empty() && desired.endpoints.len() == 1 && !desired.services.is_empty()
    );
    let text = problems
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join("\n");
    for part in [
        "cluster d is ignored",
        "node c/c2 is ignored",
        "node c/c1 is ignored",
        "service shop/z",
        "cluster b are ignored because they belong to others",
    ] {
        assert!(text.contains(part), "{part} in\n{text}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(120))]

    /// Neither the order of records nor earlier values of their keys make a difference.
    #[test]
    fn the_order_of_records_makes_no_difference(
        order in any_order(),
        last_order in any_order(),
        before in proptest::collection::vec((any::<Index>(), any::<Index>(), any::<bool>()), 0..40),
        complete_from_the_start: bool,
    ) {
        let mut expected = empty();
        in_order(&mut expected, &order);

        let mut mesh = empty();
        mesh.set_complete(complete_from_the_start);
        for (key, value, is_put) in before {
            let (key, value) = value.get(key.get(&KEYS).as_slice());
            let _ = mesh.apply(key, is_put.then_some(value));
        }
        in_order(&mut mesh, &last_order);
        mesh.set_complete(true);
        prop_assert_eq!(observed(&mut mesh), observed(&mut expected));
        // A second call returns the same.
        prop_assert_eq!(observed(&mut mesh), observed(&mut expected));
    }
}
