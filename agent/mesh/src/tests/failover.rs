//! Failover between clusters: order, minimum of healthy backends, slow start, and sessions.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use landbridge_bpf_maps::{Backend, ServiceKey};
use landbridge_kvstore_schema::{
    Affinity, ClusterService, Drains, Failover, FailoverReport, LandbridgeRecord, LoadBalancing,
    LocalBackend, LocalService, PathFault, Protocol, Ramp, StalePeer,
};
use proptest::prelude::*;

use super::fixture::*;
use crate::{MapContents, MapLimits, Mesh, NodePath, NodeRef, PassScope, PathQuality, Problem};

const HTTP: Port = ("http", Protocol::Tcp, 80);
const VIP: &str = "10.96.0.10";
const SECOND: i64 = 1000;

fn failover(order: &[&str], min_healthy_percent: u8) -> Failover {
    let order = order.iter().copied().map(cluster).collect();
    Failover {
        order,
        min_healthy_percent,
        ..Failover::default()
    }
}

/// The service `shop/cart` in cluster a, with `ready` of four pods on each of its two nodes.
fn service(failover: Failover, ready: u8) -> LocalService {
    let backend = |number: u8| {
        let is_ready = number / 2 < ready;
        let backend = LocalBackend {
            ready: is_ready,
            serving: is_ready,
            ..ready_backend(&[HTTP])
        };
        (
            ip(&format!("10.1.{}.{}", 1 + number % 2, 10 + number / 2)),
            backend,
        )
    };
    LocalService {
        addresses: vec![ip(VIP)],
        ports: vec![local_port(HTTP)],
        global: true,
        shared: true,
        balance: LoadBalancing {
            failover,
            ..LoadBalancing::default()
        },
        backends: (0..8).map(backend).collect(),
        ..LocalService::default()
    }
}

/// The service in cluster b or c, with one backend on each node in `hosts`.
fn remote(name: &str, hosts: &[u8], not_ready: u32) -> Record {
    let number = id(name).get();
    let backends: Vec<String> = hosts
        .iter()
        .map(|host| format!("10.{number}.{host}.9"))
        .collect();
    let backends: Vec<_> = backends
        .iter()
        .map(|address| (address.as_str(), vec![HTTP]))
        .collect();
    let (key, value) = service_record(name, "shop/cart", &backends);
    let origin = origin(name);
    let service = ClusterService::decode(&origin, &named("shop/cart"), &value).unwrap();
    (
        key,
        ClusterService {
            not_ready,
            ..service
        }
        .encode(&origin),
    )
}

fn mesh_with(service: &LocalService) -> Mesh {
    mesh_with_nodes([
        local_service("shop/cart", service),
        remote("b", &[1, 2], 0),
        remote("c", &[1], 0),
    ])
}

fn backends(contents: &MapContents) -> &[Backend] {
    let key = ServiceKey {
        address: address(VIP),
        port: [0, 80],
        protocol: 6,
        scope: 0,
    };
    &contents.services[&key].backends
}

/// The share of each cluster in new connections, in percent.
fn shares(contents: &MapContents) -> BTreeMap<u16, f64> {
    let sum: f64 = backends(contents)
        .iter()
        .map(|backend| f64::from(backend.weight))
        .sum();
    let mut shares: BTreeMap<u16, f64> = BTreeMap::new();
    for backend in backends(contents)
        .iter()
        .filter(|backend| backend.weight > 0)
    {
        *shares.entry(backend.cluster).or_default() += f64::from(backend.weight) / sum * 100.0;
    }
    shares
}

/// Rounded shares as text, such as `1:71 2:29`.
fn split(mesh: &mut Mesh) -> String {
    let shares = shares(&mesh.desired());
    shares
        .iter()
        .map(|(id, share)| format!("{id}:{share:.0}"))
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn clusters_take_over_in_order() {
    let mut mesh = mesh_with(&service(failover(&["c", "local"], 0), 4));
    assert_eq!(split(&mut mesh), "3:100");
    mesh.set_reachability(&unreachable(&[("c", "c1")]));
    assert_eq!(split(&mut mesh), "1:100");
    put(
        &mut mesh,
        &local_service("shop/cart", &service(failover(&["c", "local"], 0), 0)),
    )
    .unwrap();
    assert_eq!(
        split(&mut mesh),
        "2:100",
        "clusters that are not listed come last"
    );
    mesh.set_reachability(&unreachable(&[("c", "c1"), ("b", "b1"), ("b", "b2")]));
    assert_eq!(
        split(&mut mesh),
        "3:100",
        "the order applies to unreachable nodes, too"
    );
    let not_global = LocalService {
        global: false,
        ..service(failover(&["c", "local"], 90), 1)
    };
    assert_eq!(split(&mut mesh_with(&not_global)), "1:100");
}

#[test]
fn the_next_cluster_gets_what_an_unhealthy_one_cannot_take() {
    let of = |ready| split(&mut mesh_with(&service(failover(&["a", "b"], 70), ready)));
    assert_eq!(
        [4, 3, 2, 1, 0].map(of),
        ["1:100", "1:100", "1:71 2:29", "1:36 2:64", "2:100"]
    );
    // A dead node has half of the backends.
    let mut mesh = mesh_with(&service(failover(&["a", "b"], 70), 4));
    mesh.set_reachability(&unreachable(&[("a", "a2")]));
    assert_eq!(split(&mut mesh), "1:71 2:29");
}

#[test]
fn other_clusters_tell_how_many_pods_are_not_ready() {
    let mut mesh = mesh_with(&service(failover(&["a", "b", "c"], 50), 0));
    put(&mut mesh, &remote("b", &[1, 2], 14)).unwrap();
    assert_eq!(split(&mut mesh), "2:25 3:75");
    put(&mut mesh, &remote("b", &[1, 2], 2)).unwrap();
    assert_eq!(split(&mut mesh), "2:100");
}

#[test]
fn a_peer_cannot_move_connections_away_from_healthy_clusters() {
    let mut service = service(failover(&["a", "b", "c"], 50), 4);
    service.balance.weights = [(cluster("a"), 90), (cluster("b"), 10)].into();
    let mut mesh = mesh_with(&service);
    put(&mut mesh, &remote("b", &[1, 2], u32::MAX)).unwrap();
    assert_eq!(split(&mut mesh), "1:100 2:0");
}

#[test]
fn a_global_service_without_backends_is_reported() {
    let mut mesh = mesh_with(&service(failover(&["a"], 0), 0));
    for hosts in [&[][..], &[1], &[]] {
        for name in ["b", "c"] {
            put(&mut mesh, &remote(name, hosts, 0)).unwrap();
        }
        mesh.desired();
        assert_eq!(
            mesh.services_without_backends().len(),
            usize::from(hosts.is_empty())
        );
    }
}

#[test]
fn weighted_clusters_share_connections_and_the_order_says_who_is_next() {
    let mut service = service(failover(&["c", "a", "b"], 70), 4);
    service.balance.weights = [(cluster("a"), 90), (cluster("b"), 10)].into();
    assert_eq!(split(&mut mesh_with(&service)), "1:90 2:10");
    let mut mesh = mesh_with(&service);
    mesh.set_reachability(&unreachable(&[("a", "a2")]));
    // 71 % of the weight of a, and all of b. Together, they have 6 of 10 backends: 86 % of the connections.
    assert_eq!(split(&mut mesh), "1:74 2:12 3:14");
}

#[test]
fn a_report_says_why_connections_go_elsewhere() {
    let reason = |mesh: &mut Mesh| {
        mesh.desired();
        mesh.failovers()
            .get(&named("shop/cart"))
            .map_or_default(|report| report.reason.clone())
    };
    let of = |min_healthy, ready| {
        reason(&mut mesh_with(&service(
            failover(&["a"], min_healthy),
            ready,
        )))
    };
    assert_eq!(of(70, 4), "");
    assert_eq!(of(70, 2), "4 of 8 backends in a are healthy, below 70 %");
    assert_eq!(of(0, 0), "no backend in a is healthy");
    let mut mesh = mesh_with(&service(failover(&["b", "a"], 0), 4));
    assert_eq!(reason(&mut mesh), "");
    let drains = |share| {
        Drains {
            cluster: Some(Ramp::constant(share)),
            ..Drains::default()
        }
        .encode()
    };
    let key = Drains::copy_key(&cluster("b")).to_string();
    put(&mut mesh, &(key.clone(), drains(250))).unwrap();
    assert_eq!(reason(&mut mesh), "backends in b are being drained");
    let shares = [(cluster("a"), 750), (cluster("b"), 250)].into();
    let report = FailoverReport {
        shares,
        reason: reason(&mut mesh),
    };
    assert_eq!(mesh.failovers()[&named("shop/cart")], report);
    put(&mut mesh, &(key, drains(0))).unwrap();
    assert_eq!(reason(&mut mesh), "backends in b are drained");
    // A service without an order has no preferred clusters.
    assert_eq!(reason(&mut mesh_with(&service(Failover::default(), 0))), "");
}

/// Applies the writes of a pass to `actual`.
fn pass(mesh: &mut Mesh, actual: &mut MapContents, now: i64) -> Vec<u16> {
    mesh.set_time(now);
    for write in mesh.pass(actual).writes {
        actual.apply(&write);
    }
    backends(actual)
        .iter()
        .map(|backend| backend.weight)
        .collect()
}

#[test]
fn backends_of_a_node_that_returns_start_slowly() {
    let slow = Failover {
        slow_start_seconds: 20,
        ..Failover::default()
    };
    let mut mesh = mesh_with_nodes([local_service("shop/cart", &service(slow, 1))]);
    let mut actual = MapContents::default();
    assert_eq!(
        pass(&mut mesh, &mut actual, 0),
        [1, 1],
        "those that exist at the start have their share"
    );
    mesh.set_reachability(&unreachable(&[("a", "a2")]));
    assert_eq!(pass(&mut mesh, &mut actual, SECOND), [1]);
    mesh.set_reachability(&unreachable(&[]));
    assert_eq!(pass(&mut mesh, &mut actual, 100 * SECOND), [10, 1]);
    assert_eq!(mesh.next_traffic_change(), Some(101 * SECOND));
    mesh.set_time(110 * SECOND);
    assert_eq!(
        mesh.clone().pass(&actual).scope,
        PassScope::Entries,
        "only this service is computed again"
    );
    assert_eq!(pass(&mut mesh, &mut actual, 110 * SECOND), [20, 11]);
    assert_eq!(pass(&mut mesh, &mut actual, 120 * SECOND), [1, 1]);
    assert_eq!(mesh.next_traffic_change(), None);
}

#[test]
fn the_next_cluster_helps_while_all_backends_start() {
    let slow = Failover {
        slow_start_seconds: 20,
        ..failover(&["a"], 0)
    };
    let mut mesh = mesh_with(&service(slow.clone(), 0));
    let mut actual = MapContents::default();
    pass(&mut mesh, &mut actual, 0);
    put(&mut mesh, &local_service("shop/cart", &service(slow, 4))).unwrap();
    let mut at = |seconds| {
        pass(&mut mesh, &mut actual, seconds * SECOND);
        format!("{:.0}", shares(&actual)[&1])
    };
    assert_eq!([60, 70, 80].map(&mut at), ["10", "55", "100"]);
}

#[test]
fn clients_keep_healthy_backends_in_clusters_without_new_connections() {
    let mut service = service(failover(&["a"], 0), 1);
    service.balance.session_affinity_seconds = 600;
    let weights = |mesh: &mut Mesh| {
        let desired = mesh.desired();
        let weights = backends(&desired).iter();
        let weights =
            weights.map(|backend| format!("{}*{}", IpAddr::from(backend.address), backend.weight));
        weights.collect::<Vec<_>>().join(" ")
    };
    let mut mesh = mesh_with(&service);
    assert_eq!(
        weights(&mut mesh),
        "10.1.1.10*1 10.1.2.10*1 10.2.1.9*0 10.2.2.9*0 10.3.1.9*0"
    );
    mesh.set_reachability(&unreachable(&[("b", "b1")]));
    assert_eq!(
        weights(&mut mesh),
        "10.1.1.10*1 10.1.2.10*1 10.2.2.9*0 10.3.1.9*0"
    );
    // Each backend may need four positions.
    let limits = MapLimits {
        backends: 16,
        ..MapLimits::NONE
    };
    let mut mesh = mesh_with(&service);
    mesh.settings_mut().limits = limits;
    assert_eq!(weights(&mut mesh), "10.1.1.10*1 10.1.2.10*1");
    assert!(
        matches!(mesh.problems()[..], [Problem::SessionsWithoutRoom { .. }]),
        "{:?}",
        mesh.problems()
    );
    service.balance.weights = [(cluster("a"), 1), (cluster("b"), 0)].into();
    assert_eq!(
        weights(&mut mesh_with(&service)),
        "10.1.1.10*1 10.1.2.10*1",
        "an operator wants none there"
    );
}

fn any_failover() -> impl Strategy<Value = Failover> {
    let order = Just(vec!["a", "b", "c"])
        .prop_shuffle()
        .prop_flat_map(|all| (0..=3_usize, Just(all)));
    (order, 0_u8..=100).prop_map(|((len, all), minimum)| failover(&all[..len], minimum))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    /// Fewer healthy backends in a cluster never bring it more connections.
    #[test]
    fn fewer_healthy_backends_never_bring_more_connections(
        failover in any_failover(),
        affinity in proptest::sample::select(vec![Affinity::None, Affinity::Local, Affinity::Remote]),
        not_ready in (0_u32..6, 0_u32..6),
        dead in proptest::sample::subsequence(vec![("b", "b1"), ("b", "b2"), ("c", "c1")], 0..=3),
    ) {
        let mut before = 100.0;
        for ready in (0..=4).rev() {
            let service = LocalService { affinity, ..service(failover.clone(), ready) };
            let mut mesh = mesh_with(&service);
            put(&mut mesh, &remote("b", &[1, 2], not_ready.0)).unwrap();
            put(&mut mesh, &remote("c", &[1], not_ready.1)).unwrap();
            mesh.set_reachability(&unreachable(&dead));
            let desired = mesh.desired();
            let share = shares(&desired).get(&1).copied().unwrap_or_default();
            prop_assert!(share <= before + 0.5, "{share} after {before} with {ready} ready");
            before = share;
            // Unhealthy backends get connections only if there are no others.
            let dead: Vec<IpAddr> = dead.iter().map(|(cluster, node)| {
                ip(&format!("10.{}.{}.9", id(cluster).get(), &node[1..]))
            }).collect();
            let is_dead = |backend: &Backend| dead.contains(&backend.address.into());
            let used = backends(&desired);
            prop_assert!(used.iter().all(is_dead) || !used.iter().any(is_dead));
            prop_assert!(ready == 0 || !used.iter().any(is_dead));
        }
    }

    /// The shares of a slow start change in small steps.
    #[test]
    fn shares_change_in_small_steps(failover in any_failover(), seconds in 20_u32..200) {
        let slow = Failover { slow_start_seconds: seconds, ..failover };
        let mut mesh = mesh_with(&service(slow, 4));
        let mut actual = MapContents::default();
        pass(&mut mesh, &mut actual, 0);
        mesh.set_reachability(&unreachable(&[("a", "a2"), ("b", "b1"), ("b", "b2")]));
        pass(&mut mesh, &mut actual, SECOND);
        mesh.set_reachability(&unreachable(&[]));
        let mut now = 2 * SECOND;
        pass(&mut mesh, &mut actual, now);
        let mut before = shares(&actual);
        while let Some(next) = mesh.next_traffic_change() {
            prop_assert!(next > now && next <= (3 + i64::from(seconds)) * SECOND);
            now = next;
            pass(&mut mesh, &mut actual, now);
            let after = shares(&actual);
            for id in 1..=3 {
                let [before, after] = [&before, &after].map(|shares| shares.get(&id).copied().unwrap_or_default());
                // The first step is the largest: a share of 10 % grows by half.
                prop_assert!((after - before).abs() <= 12.0, "{before} to {after} at {now}");
            }
            before = after;
        }
    }
}

#[test]
fn a_lossy_path_is_used_only_if_there_is_no_better_one() {
    let mut mesh = mesh_with(&service(failover(&["b", "local"], 0), 4));
    let node = |name: &str| NodeRef {
        cluster: cluster(&name[..1]),
        node: object(name),
    };
    let degraded = ["b1", "b2"]
        .map(|name| (node(name), PathFault::Lossy))
        .into();
    mesh.set_path_quality(&PathQuality {
        degraded,
        ..PathQuality::default()
    });
    assert_eq!(split(&mut mesh), "1:100");
    mesh.set_reachability(&unreachable(&[("a", "a2"), ("c", "c1")]));
    put(
        &mut mesh,
        &local_service("shop/cart", &service(failover(&["b", "local"], 0), 0)),
    )
    .unwrap();
    assert_eq!(split(&mut mesh), "2:100");
}

#[test]
fn backends_on_this_node_stay_in_use_when_the_own_cluster_is_lossy() {
    let good = NodePath {
        reachable: true,
        round_trip: Some(Duration::from_millis(1)),
        mtu: None,
        has_known_mtu: true,
        delay: Some(Duration::from_millis(1)),
        loss_percent: 0,
        fault: None,
        is_watched: true,
    };
    let lossy = NodePath {
        fault: Some(PathFault::Lossy),
        ..good
    };
    let paths = [("a2", lossy), ("a3", lossy), ("b1", good), ("b2", good)].map(|(name, path)| {
        let node = NodeRef {
            cluster: cluster(&name[..1]),
            node: object(name),
        };
        (node, path)
    });
    let quality = PathQuality::default().next(&cluster("a"), &paths.into());
    assert!(quality.degraded_clusters.contains_key(&cluster("a")));

    let mut mesh = mesh_with(&service(failover(&["local", "b"], 0), 4));
    mesh.set_path_quality(&quality);
    assert_eq!(split(&mut mesh), "1:100");
}

#[test]
fn connection_retries_can_reach_the_next_cluster() {
    let contents = mesh_with(&service(failover(&["local", "b"], 0), 4)).desired();
    let key = ServiceKey {
        address: address(VIP),
        port: [0, 80],
        protocol: 6,
        scope: 0,
    };
    assert!(
        contents.services[&key]
            .standby
            .iter()
            .any(|backend| backend.cluster == 2)
    );
    assert_eq!(shares(&contents).into_keys().collect::<Vec<_>>(), [1]);
}

#[test]
fn a_peer_with_stale_records_gets_only_what_no_other_cluster_takes() {
    let stale = (StalePeer::key(&cluster("b")).to_string(), Vec::new());
    let remote = service_record("b", "shop/cart", &[("10.2.1.10", vec![HTTP])]);
    let uses_peer = |mesh: &mut Mesh| {
        let desired = mesh.desired();
        let mut backends = desired.services.values().flat_map(|spec| &spec.backends);
        backends.any(|backend| backend.cluster == id("b").get())
    };
    let mut only_peer = service(Failover::default(), 4);
    only_peer.balance.weights = [(cluster("b"), 100)].into();

    for (service, is_used, what) in [
        (service(Failover::default(), 4), false, "equal clusters"),
        (
            service(failover(&["b", "a"], 0), 4),
            false,
            "the peer is preferred",
        ),
        (service(Failover::default(), 0), true, "no other backend"),
        (
            service(failover(&[], 70), 1),
            true,
            "too few other backends",
        ),
        (only_peer, true, "the other cluster has no weight"),
    ] {
        let mut mesh = mesh_with_nodes([
            local_service("shop/cart", &service),
            remote.clone(),
            stale.clone(),
        ]);
        assert_eq!(uses_peer(&mut mesh), is_used, "{what}");

        delete(&mut mesh, &stale);
        assert!(uses_peer(&mut mesh), "{what}");
    }
}
