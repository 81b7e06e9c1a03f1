//! Drained clusters, nodes and services, and weights that operators set.

use std::collections::BTreeMap;

use landbridge_bpf_maps::ServiceKey;
use landbridge_kvstore_schema::{
    Affinity, ClientTraffic, Drains, ExternalAccess, LandbridgeRecord, LocalService, Protocol, Ramp,
};
use proptest::prelude::*;
use proptest::sample::select;

use super::fixture::*;
use crate::{MapContents, MapLimits, Mesh, Problem};

const HTTP: Port = ("http", Protocol::Tcp, 80);
const VIP: &str = "10.96.0.10";
const MINUTE: i64 = 60_000;

/// Drains that cluster a, b or c publishes.
fn drains(cluster_name: &str, drains: &Drains) -> Record {
    let key = if cluster_name == "a" {
        Drains::key()
    } else {
        Drains::copy_key(&cluster(cluster_name))
    };
    (key.to_string(), drains.encode())
}

fn whole(ramp: Ramp) -> Drains {
    Drains {
        cluster: Some(ramp),
        ..Drains::default()
    }
}

/// A drain from the first to the fifth minute.
const GRADUAL: Ramp = Ramp {
    start: MINUTE,
    end: 5 * MINUTE,
    from: Ramp::ALL,
    to: 0,
};
const OUT: Ramp = Ramp::constant(0);

fn service(affinity: Affinity) -> LocalService {
    LocalService {
        addresses: vec![ip(VIP)],
        ports: vec![local_port(HTTP)],
        global: true,
        shared: true,
        affinity,
        backends: ["10.1.1.9", "10.1.2.9"]
            .map(|address| (ip(address), ready_backend(&[HTTP])))
            .into(),
        ..LocalService::default()
    }
}

/// The service `shop/cart` with two backends in cluster a, two in b and one in c.
fn mesh_with(affinity: Affinity, records: impl IntoIterator<Item = Record>) -> Mesh {
    let remote =
        [("b", &["10.2.1.9", "10.2.2.9"][..]), ("c", &["10.3.1.9"])].map(|(cluster, backends)| {
            let backends: Vec<_> = backends
                .iter()
                .map(|address| (*address, vec![HTTP]))
                .collect();
            service_record(cluster, "shop/cart", &backends)
        });
    mesh_with_nodes(
        [local_service("shop/cart", &service(affinity))]
            .into_iter()
            .chain(remote)
            .chain(records),
    )
}

/// The share of each cluster in new connections, in percent.
fn shares(contents: &MapContents) -> BTreeMap<u16, u32> {
    let key = ServiceKey {
        address: address(VIP),
        port: [0, 80],
        protocol: 6,
        scope: 0,
    };
    let backends = &contents.services[&key].backends;
    let sum: f64 = backends
        .iter()
        .map(|backend| f64::from(backend.weight))
        .sum();
    let mut shares: BTreeMap<u16, f64> = BTreeMap::new();
    for backend in backends {
        *shares.entry(backend.cluster).or_default() += f64::from(backend.weight) / sum * 100.0;
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a percentage"
    )]
    shares
        .into_iter()
        .map(|(cluster, share)| (cluster, share.round() as u32))
        .collect()
}

fn shares_at(mesh: &mut Mesh, now: i64) -> Vec<(u16, u32)> {
    mesh.set_time(now);
    shares(&mesh.desired()).into_iter().collect()
}

#[test]
fn a_drained_cluster_gets_fewer_connections_and_then_none() {
    let mut mesh = mesh_with(Affinity::None, [drains("b", &whole(GRADUAL))]);
    assert_eq!(shares_at(&mut mesh, 0), [(1, 40), (2, 40), (3, 20)]);
    assert_eq!(
        shares_at(&mut mesh, 3 * MINUTE),
        [(1, 50), (2, 25), (3, 25)]
    );
    assert_eq!(shares_at(&mut mesh, 5 * MINUTE), [(1, 67), (3, 33)]);
    assert_eq!(mesh.next_traffic_change(), None);
    delete(&mut mesh, &drains("b", &Drains::default()));
    assert_eq!(
        shares_at(&mut mesh, 5 * MINUTE),
        [(1, 40), (2, 40), (3, 20)]
    );
}

#[test]
fn a_cluster_that_prefers_its_own_backends_passes_connections_on() {
    let mut mesh = mesh_with(Affinity::Local, [drains("a", &whole(GRADUAL))]);
    assert_eq!(shares_at(&mut mesh, MINUTE), [(1, 100)]);
    assert_eq!(shares_at(&mut mesh, 2 * MINUTE), [(1, 75), (2, 17), (3, 8)]);
    assert_eq!(shares_at(&mut mesh, 5 * MINUTE), [(2, 67), (3, 33)]);
    // The other nodes of the cluster take over from a single one.
    let node = Drains {
        nodes: [(object("a2"), GRADUAL)].into(),
        ..Drains::default()
    };
    put(&mut mesh, &drains("a", &node)).unwrap();
    assert_eq!(shares_at(&mut mesh, 3 * MINUTE), [(1, 100)]);
}

#[test]
fn only_a_forced_drain_removes_the_last_backends() {
    let cart = || [named("shop/cart")].into();
    let mut mesh = mesh_with(
        Affinity::None,
        ["a", "b", "c"].map(|name| drains(name, &whole(OUT))),
    );
    assert_eq!(shares_at(&mut mesh, 0), [(1, 40), (2, 40), (3, 20)]);
    let forced_on_nodes = [(object("a2"), cart())].into();
    let node = Drains {
        nodes: [(object("a2"), OUT)].into(),
        forced_on_nodes,
        ..whole(OUT)
    };
    put(&mut mesh, &drains("a", &node)).unwrap();
    assert_eq!(
        shares_at(&mut mesh, 0),
        [],
        "parts that were drained before stay so"
    );

    put(&mut mesh, &drains("a", &whole(OUT))).unwrap();
    put(
        &mut mesh,
        &drains(
            "b",
            &Drains {
                forced: cart(),
                ..whole(GRADUAL)
            },
        ),
    )
    .unwrap();
    assert_eq!(shares_at(&mut mesh, 4 * MINUTE), [(2, 100)]);
    assert_eq!(shares_at(&mut mesh, 5 * MINUTE), []);
}

#[test]
fn a_peer_can_only_drain_its_own_nodes_and_services() {
    let names = Drains {
        nodes: [(object("a1"), OUT), (object("b1"), OUT)].into(),
        services: [(named("shop/other"), OUT)].into(),
        ..Drains::default()
    };
    let mut mesh = mesh_with(Affinity::None, [drains("b", &names)]);
    assert_eq!(shares_at(&mut mesh, 0), [(1, 50), (2, 25), (3, 25)]);
    let cart = Drains {
        services: [(named("shop/cart"), OUT)].into(),
        ..Drains::default()
    };
    put(&mut mesh, &drains("b", &cart)).unwrap();
    assert_eq!(shares_at(&mut mesh, 0), [(1, 67), (3, 33)]);
}

#[test]
fn many_ramps_of_a_peer_cause_few_passes() {
    let ramp = |number: i64| {
        (
            object(&format!("n{number}")),
            Ramp {
                start: 0,
                end: number,
                ..GRADUAL
            },
        )
    };
    let nodes = Drains {
        nodes: (1..=3000).map(ramp).collect(),
        ..Drains::default()
    };
    let mut mesh = mesh_with(Affinity::None, [drains("b", &nodes)]);
    let mut passes = 0;
    while let Some(next) = mesh.next_traffic_change() {
        mesh.set_time(next);
        passes += 1;
    }
    assert_eq!(passes, 12, "four in each second");
}

#[test]
fn a_cluster_can_keep_its_clients_away_from_a_peer() {
    let traffic = ClientTraffic {
        peers: [(cluster("b"), whole(OUT))].into(),
        ..ClientTraffic::default()
    };
    let record = (ClientTraffic::key().to_string(), traffic.encode());
    let mut mesh = mesh_with(Affinity::None, [record.clone()]);
    assert_eq!(shares_at(&mut mesh, 0), [(1, 67), (3, 33)]);
    delete(&mut mesh, &record);
    assert_eq!(shares_at(&mut mesh, 0), [(1, 40), (2, 40), (3, 20)]);
}

#[test]
fn weights_of_an_operator_replace_those_of_the_service() {
    let weights = [("a", 1000, 100), ("b", 0, 900)];
    let weights = weights.map(|(name, from, to)| {
        (
            cluster(name),
            Ramp {
                from,
                to,
                ..GRADUAL
            },
        )
    });
    let traffic = ClientTraffic {
        weights: [(named("shop/cart"), weights.into())].into(),
        ..ClientTraffic::default()
    };
    let mut mesh = mesh_with(
        Affinity::None,
        [(ClientTraffic::key().to_string(), traffic.encode())],
    );
    assert_eq!(shares_at(&mut mesh, 0), [(1, 100)]);
    assert_eq!(shares_at(&mut mesh, 3 * MINUTE), [(1, 55), (2, 45)]);
    assert_eq!(shares_at(&mut mesh, 5 * MINUTE), [(1, 10), (2, 90)]);
    put(&mut mesh, &drains("b", &whole(OUT))).unwrap();
    assert_eq!(shares_at(&mut mesh, 5 * MINUTE), [(1, 100)]);
}

#[test]
fn a_drained_node_fails_the_health_checks_of_external_load_balancers() {
    let port = port_number(30_100);
    let external = ExternalAccess {
        health_check_port: Some(port),
        ..ExternalAccess::default()
    };
    let mut mesh = mesh_with_nodes([
        local_service(
            "shop/cart",
            &LocalService {
                external,
                ..service(Affinity::None)
            },
        ),
        drains(
            "a",
            &Drains {
                nodes: [(object("a1"), GRADUAL)].into(),
                ..Drains::default()
            },
        ),
    ]);
    let mut ready = |now| {
        mesh.set_time(now);
        mesh.pass(&MapContents::default());
        mesh.health_checks()[&port].ready
    };
    assert_eq!([ready(4 * MINUTE), ready(5 * MINUTE)], [1, 0]);
}

#[test]
fn without_room_for_weights_a_service_stays_reachable() {
    let limits = MapLimits {
        tables: 4,
        ..MapLimits::NONE
    };
    let mut mesh = mesh_with(Affinity::None, [drains("b", &whole(GRADUAL))]);
    mesh.settings_mut().limits = limits;
    assert_eq!(
        shares_at(&mut mesh, 3 * MINUTE),
        [(1, 40), (2, 40), (3, 20)]
    );
    assert!(
        matches!(mesh.problems()[..], [Problem::WeightsWithoutRoom { .. }]),
        "{:?}",
        mesh.problems()
    );
    assert_eq!(shares_at(&mut mesh, 5 * MINUTE), [(1, 67), (3, 33)]);
    assert_eq!(mesh.problems(), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// While a cluster is being drained, its share never increases. At the end, it gets connections only if all are drained.
    #[test]
    fn the_share_of_a_drained_cluster_only_decreases(
        affinity in select(vec![Affinity::None, Affinity::Local, Affinity::Remote]),
        drained in 1_u16..=3,
        others_out in prop::collection::btree_set(1_u16..=3, 0..3),
    ) {
        let name = |id: u16| ["a", "b", "c"][usize::from(id) - 1];
        let out = others_out.iter().filter(|id| **id != drained).map(|id| drains(name(*id), &whole(OUT)));
        let mut mesh = mesh_with(affinity, out.chain([drains(name(drained), &whole(GRADUAL))]));
        let mut before = 100;
        for step in 0..=24 {
            mesh.set_time(step * MINUTE / 4);
            let share = shares(&mesh.desired()).get(&drained).copied().unwrap_or_default();
            let is_last = others_out.iter().chain([&drained]).collect::<std::collections::BTreeSet<_>>().len() == 3;
            if step < 20 {
                prop_assert!(share <= before, "{share} after {before}");
            } else if is_last {
                // No backend is preferred over another.
                prop_assert_eq!(share, [40, 40, 20][usize::from(drained) - 1]);
            } else {
                prop_assert_eq!(share, 0);
            }
            before = share;
        }
    }
}
