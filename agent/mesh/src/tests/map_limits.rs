//! Objects that need more entries than a map has.

use std::collections::BTreeSet;

use landbridge_bpf_maps::{BACKENDS_LEN, Endpoint, MAGLEV_LEN, PolicySet};
use landbridge_kvstore_schema::{
    BalanceAlgorithm, ExternalAccess, LabelExpression, LabelOperator, LoadBalancing, LocalService,
    Policy, PolicyPeer, PolicyPort, PolicyRule, Protocol, Selector,
};

use super::fixture::*;
use crate::{FullMap, MapContents, MapLimits, Mesh, Problem};

const PODS: [&str; 3] = ["10.1.1.10", "10.1.1.11", "10.1.1.12"];

/// A mesh with three pods, each with its own label `app`.
fn mesh_within(limits: MapLimits) -> Mesh {
    mesh_of(["shop"; 3], limits)
}

fn mesh_of(namespaces: [&str; 3], limits: MapLimits) -> Mesh {
    let name = |index: u16| format!("{}/p{index}", namespaces[usize::from(index)]);
    let identities =
        (0..3).map(|index| identity_record("a", index, &[("app", &format!("p{index}"))]));
    let pods = (0..3).map(|index| pod(&name(index), identity("a", index.into())));
    let mut mesh = mesh_with_nodes(identities.chain(pods));
    mesh.settings_mut().limits = limits;
    let endpoints = PODS
        .iter()
        .zip(0..)
        .map(|(address, index)| (ip(address), endpoint(&name(index), index)));
    mesh.set_endpoints(endpoints.collect());
    mesh
}

/// Allows a pod to reach CIDRs at ports.
fn egress(app: &str, cidrs: u8, ports: u16) -> Policy {
    let key = "app".parse().unwrap();
    let expression = LabelExpression {
        key,
        operator: LabelOperator::In,
        values: vec![app.to_owned()],
    };
    let cidr = |number| PolicyPeer::Addresses {
        range: format!("192.0.2.{number}/32").parse().unwrap(),
        except: Vec::new(),
        mesh: false,
    };
    let port = |port| PolicyPort {
        protocol: Protocol::Tcp,
        port: Some(port_number(port)),
        end_port: None,
    };
    let rule = PolicyRule {
        peers: Some((0..cidrs).map(cidr).collect()),
        ports: Some((1..=ports).map(port).collect()),
        ..PolicyRule::default()
    };
    Policy {
        subject: Selector {
            expressions: vec![expression],
        },
        egress: Some(vec![rule]),
        ..Policy::default()
    }
}

/// Whether each pod is blocked in both directions.
fn blocked(desired: &MapContents) -> [bool; 3] {
    PODS.map(|pod| {
        let Endpoint {
            ingress, egress, ..
        } = desired.endpoints[&address(pod)];
        assert_eq!(
            ingress == PolicySet::DENY_ALL,
            egress == PolicySet::DENY_ALL
        );
        ingress == PolicySet::DENY_ALL
    })
}

#[test]
fn large_policies_do_not_take_the_room_of_small_ones() {
    let rules = MapLimits {
        policy: 100,
        ..MapLimits::NONE
    };
    let cidrs = MapLimits {
        cidrs: 20,
        ..MapLimits::NONE
    };
    for (limits, large, full) in [
        // More rules than the map has entries.
        (
            rules,
            egress("p0", 1, 150),
            FullMap {
                name: "policy",
                size: 100,
            },
        ),
        // More rules than the others leave.
        (
            rules,
            egress("p0", 1, 99),
            FullMap {
                name: "policy",
                size: 100,
            },
        ),
        // A quarter of the map is for CIDRs of nodes.
        (
            cidrs,
            egress("p0", 16, 1),
            FullMap {
                name: "cidrs",
                size: 20,
            },
        ),
    ] {
        let mut mesh = mesh_within(limits);
        let named = |name: &str| named(&format!("shop/{name}"));
        put(&mut mesh, &policy("shop/large", &large)).unwrap();
        put(&mut mesh, &policy("shop/one", &egress("p1", 1, 2))).unwrap();
        put(&mut mesh, &policy("shop/two", &egress("p2", 2, 2))).unwrap();
        let desired = mesh.desired();
        assert_eq!(blocked(&desired), [true, false, false], "{full:?}");
        assert_eq!(desired.policy.len(), 4);
        let problem = Problem::PolicyWithoutRoom {
            policy: named("large"),
            map: full,
        };
        assert_eq!(mesh.problems(), [problem]);

        put(&mut mesh, &policy("shop/large", &egress("p0", 3, 3))).unwrap();
        let desired = mesh.desired();
        assert_eq!((blocked(&desired), desired.policy.len()), ([false; 3], 7));
        assert_eq!(mesh.problems(), []);
    }
}

#[test]
fn policies_share_the_room_for_a_cidr() {
    let mut mesh = mesh_within(MapLimits {
        cidrs: 20,
        ..MapLimits::NONE
    });
    for index in 0..3 {
        put(
            &mut mesh,
            &policy(
                &format!("shop/p{index}"),
                &egress(&format!("p{index}"), 15, 1),
            ),
        )
        .unwrap();
    }
    assert_eq!(blocked(&mesh.desired()), [false; 3]);
}

#[test]
fn the_cidrs_of_a_namespace_do_not_change_the_rules_of_another() {
    let with_peers = |mut policy: Policy, ranges: Vec<String>| {
        let peer = |range: &String| PolicyPeer::Addresses {
            range: range.parse().unwrap(),
            except: Vec::new(),
            mesh: true,
        };
        policy.egress.as_mut().unwrap()[0].peers = Some(ranges.iter().map(peer).collect());
        policy
    };
    let mut mesh = mesh_of(
        ["shop", "aaa", "aaa"],
        MapLimits {
            policy: 1 << 18,
            cidrs: 1 << 16,
            ..MapLimits::NONE
        },
    );
    put(
        &mut mesh,
        &policy(
            "shop/out",
            &with_peers(egress("p0", 0, 60), vec!["0.0.0.0/0".to_owned()]),
        ),
    )
    .unwrap();
    let before = mesh.desired();
    let blocks = (0..5000).map(|number| format!("100.{}.{}.0/24", number / 256, number % 256));
    put(
        &mut mesh,
        &policy(
            "aaa/many",
            &with_peers(egress("p1", 0, 10), blocks.collect()),
        ),
    )
    .unwrap();
    let after = mesh.desired();
    assert_eq!((blocked(&after), mesh.problems()), ([false; 3], Vec::new()));
    assert_eq!(
        after.endpoints[&address(PODS[0])],
        before.endpoints[&address(PODS[0])]
    );
    assert_eq!(after.policy.len(), before.policy.len() + 10);
}

#[test]
fn many_small_policies_of_a_namespace_count_like_a_large_one() {
    for (limits, [large, one, two]) in [
        (
            MapLimits {
                policy: 100,
                ..MapLimits::NONE
            },
            [(1, 45), (1, 30), (1, 31)],
        ),
        (
            MapLimits {
                cidrs: 136,
                ..MapLimits::NONE
            },
            [(45, 1), (30, 1), (31, 1)],
        ),
    ] {
        let mut mesh = mesh_of(["shop", "aaa", "aaa"], limits);
        put(
            &mut mesh,
            &policy("shop/large", &egress("p0", large.0, large.1)),
        )
        .unwrap();
        put(&mut mesh, &policy("aaa/one", &egress("p1", one.0, one.1))).unwrap();
        put(&mut mesh, &policy("aaa/two", &egress("p2", two.0, two.1))).unwrap();
        assert_eq!(blocked(&mesh.desired()), [false, false, true]);
    }
}

/// A service with this number of ports, external IPs and backends.
fn service(number: u8, ports: u16, external: u8, backends: u8) -> LocalService {
    let port = |port| ("", Protocol::Tcp, port);
    let address = |last: u8| ip(&format!("198.51.{number}.{last}"));
    let backend = |last: u8| (ip(&format!("10.1.1.{last}")), ready_backend(&[port(8080)]));
    LocalService {
        addresses: vec![ip(&format!("10.96.0.{number}"))],
        ports: (1..=ports).map(|number| local_port(port(number))).collect(),
        external: ExternalAccess {
            addresses: (0..external).map(address).collect(),
            ..Default::default()
        },
        backends: (1..=backends).map(backend).collect(),
        ..LocalService::default()
    }
}

#[test]
fn large_services_do_not_take_the_room_of_small_ones() {
    let small = [service(1, 2, 0, 1), service(3, 1, 1, 3)];
    let with_ranges = |count: u8| {
        let mut service = service(2, 1, 1, 1);
        let ranges = (0..count).map(|last| format!("203.0.113.{last}/32").parse().unwrap());
        service.external.source_ranges = ranges.collect();
        service
    };
    let with_balance = |backends, algorithm, session_affinity_seconds| {
        let mut service = service(2, 1, 0, backends);
        service.balance = LoadBalancing {
            algorithm,
            session_affinity_seconds,
            ..LoadBalancing::default()
        };
        service
    };
    let limits = MapLimits {
        services: 40,
        backends: 80,
        tables: 64,
        sources: 9,
        ..MapLimits::NONE
    };
    for (large, name, size) in [
        (service(2, 5, 4, 1), "services", 40),
        (service(2, 6, 0, 20), "backends", 80),
        // A backend that leaves keeps its position.
        (
            with_balance(20, BalanceAlgorithm::Random, 60),
            "backends",
            80,
        ),
        // 100 slots per backend: 64 parts of the table.
        (with_balance(11, BalanceAlgorithm::Maglev, 60), "tables", 64),
        (with_ranges(10), "sources", 9),
    ] {
        let mut mesh = mesh_within(limits);
        put(&mut mesh, &local_service("shop/large", &large)).unwrap();
        for (name, service) in ["shop/a", "shop/z"].into_iter().zip(&small) {
            put(&mut mesh, &local_service(name, service)).unwrap();
        }
        let addresses = |desired: &MapContents| -> BTreeSet<_> {
            desired.services.keys().map(|key| key.address).collect()
        };
        let desired = mesh.desired();
        let expected = BTreeSet::from(["10.96.0.1", "10.96.0.3", "198.51.3.0"].map(address));
        assert_eq!(addresses(&desired), expected, "{name}");
        assert_eq!(desired.sources, BTreeSet::new());
        let problem = Problem::ServiceWithoutRoom {
            service: named("shop/large"),
            map: FullMap { name, size },
        };
        assert_eq!(mesh.problems(), [problem]);

        put(
            &mut mesh,
            &local_service("shop/large", &service(2, 1, 0, 1)),
        )
        .unwrap();
        assert!(
            addresses(&mesh.desired()).contains(&address("10.96.0.2")),
            "{name}"
        );
        assert_eq!(mesh.problems(), []);
    }
}

#[test]
fn ten_thousand_weighted_maglev_services_fit_into_the_default_maps() {
    // A single service must fit into its part of each map.
    const SERVICES: usize = 10_000;
    let limits = MapLimits {
        backends: BACKENDS_LEN as usize / SERVICES,
        tables: MAGLEV_LEN as usize / SERVICES,
        ..MapLimits::NONE
    };
    let ports = vec![("", Protocol::Tcp, 8080)];
    let remote_backends = ["10.2.1.9", "10.2.2.9"].map(|text| (text, ports.clone()));

    for (local_backends, local_weight) in [(1, 50), (3, 90), (7, 99), (18, 50)] {
        let mut weighted = service(1, 1, 0, local_backends);
        weighted.global = true;
        weighted.shared = true;
        weighted.balance.algorithm = BalanceAlgorithm::Maglev;
        weighted.balance.weights = [
            (cluster("a"), local_weight),
            (cluster("b"), 100 - local_weight),
        ]
        .into();

        let mut mesh = mesh_within(limits);
        put(&mut mesh, &local_service("shop/cart", &weighted)).unwrap();
        put(
            &mut mesh,
            &service_record("b", "shop/cart", &remote_backends),
        )
        .unwrap();

        let desired = mesh.desired();
        let mut backends = desired.services.values().flat_map(|spec| &spec.backends);
        assert!(
            backends.any(|backend| backend.weight > 1),
            "{local_backends} local backends"
        );
        assert_eq!(mesh.problems(), [], "{local_backends} local backends");
    }
}

#[test]
fn many_small_services_of_a_namespace_count_like_a_large_one() {
    let mut mesh = mesh_within(MapLimits {
        services: 40,
        ..MapLimits::NONE
    });
    for number in 1..=50 {
        put(
            &mut mesh,
            &local_service(&format!("many/s{number}"), &service(number, 1, 0, 1)),
        )
        .unwrap();
    }
    put(&mut mesh, &local_service("shop/dns", &service(99, 3, 0, 5))).unwrap();
    let desired = mesh.desired();
    assert_eq!(desired.services.len(), 35);
    assert!(
        desired
            .services
            .keys()
            .any(|key| key.address == address("10.96.0.99"))
    );
}

/// Otherwise anyone could take over the clients of a service that is too large.
#[test]
fn a_service_without_room_keeps_its_cluster_ip() {
    let mut mesh = mesh_within(MapLimits {
        services: 40,
        ..MapLimits::NONE
    });
    put(
        &mut mesh,
        &local_service("shop/large", &service(2, 80, 0, 1)),
    )
    .unwrap();
    let mut greedy = service(3, 1, 0, 1);
    greedy.external.addresses = [ip("10.96.0.2")].into();
    put(&mut mesh, &local_service("other/greedy", &greedy)).unwrap();
    assert!(
        mesh.desired()
            .services
            .keys()
            .all(|key| key.address == address("10.96.0.3"))
    );
}
