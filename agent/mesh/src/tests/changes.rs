//! A pass computes only what has changed, with the same results as a new computation.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use landbridge_kvstore_schema::{
    AddressType, Drains, ExternalAccess, HostPort, LabelExpression, LabelOperator,
    LandbridgeRecord, LocalPod, LocalPort, LocalService, Node, NodeAddress, Policy, PolicyPeer,
    PolicyRule, Protocol, Ramp, Selector, ServiceName,
};
use proptest::prelude::*;
use proptest::sample::Index;

use super::fixture::*;
use super::policy::identity_at;
use super::record_order::KEYS;
use crate::{MapContents, MapLimits, MapWrite, Mesh, NodeChange, Pass, PassScope};

const HTTP: Port = ("http", Protocol::Tcp, 80);
/// A label that identities leave out.
const INDEX: &str = "index";

fn service(address: &str, backends: &[&str]) -> LocalService {
    LocalService {
        addresses: vec![ip(address)],
        ports: vec![local_port(HTTP)],
        global: true,
        backends: backends
            .iter()
            .map(|backend| (ip(backend), ready_backend(&[HTTP])))
            .collect(),
        ..LocalService::default()
    }
}

fn with_node_port(service: LocalService) -> LocalService {
    let port = LocalPort {
        node_port: Some(port_number(30_080)),
        ..local_port(HTTP)
    };
    LocalService {
        ports: vec![port],
        ..service
    }
}

fn with_external(address: &str, port: u16, service: LocalService) -> LocalService {
    let external = ExternalAccess {
        addresses: [ip(address)].into(),
        ..ExternalAccess::default()
    };
    LocalService {
        external,
        ports: vec![local_port(("http", Protocol::Tcp, port))],
        ..service
    }
}

fn with_announced(address: &str, service: LocalService) -> LocalService {
    let mut service = with_external(address, 80, service);
    service.external.announced = [ip(address)].into();
    service
}

fn stale_peer(peer: &str) -> Record {
    (format!("landbridge/local/stale-peers/{peer}"), Vec::new())
}

fn with_health_check(service: LocalService) -> LocalService {
    let external = ExternalAccess {
        health_check_port: Some(port_number(30_999)),
        ..ExternalAccess::default()
    };
    LocalService {
        external,
        ..service
    }
}

/// A pod with the label [`INDEX`], and the identity with this index.
fn indexed_pod(index: u32) -> Record {
    let (key, value) = pod("shop/db", identity("a", index));
    let labels = [(INDEX.to_owned(), "0".to_owned())].into();
    (
        key.clone(),
        LocalPod {
            labels,
            ..LocalPod::decode(&key, &value).unwrap()
        }
        .encode(),
    )
}

/// Allows pods that have all these labels.
fn allow_pods(keys: &[&str]) -> Record {
    let exists = |key: &&str| LabelExpression {
        key: key.parse().unwrap(),
        operator: LabelOperator::Exists,
        values: Vec::new(),
    };
    let pods = PolicyPeer::Pods(Selector {
        expressions: keys.iter().map(exists).collect(),
    });
    let rule = PolicyRule {
        peers: Some(vec![pods]),
        ..PolicyRule::default()
    };
    let pod_labels = keys
        .iter()
        .filter(|key| **key == INDEX)
        .map(ToString::to_string)
        .collect();
    policy(
        "shop/peers",
        &Policy {
            egress: Some(vec![rule]),
            pod_labels,
            ..Policy::default()
        },
    )
}

fn allow_service(name: &str) -> Record {
    let services = vec![ServiceName {
        namespace: None,
        name: object(name),
    }];
    let rule = PolicyRule {
        peers: Some(Vec::new()),
        services,
        ..PolicyRule::default()
    };
    policy(
        "shop/peers",
        &Policy {
            egress: Some(vec![rule]),
            ..Policy::default()
        },
    )
}

fn pod_with_host_port(name: &str) -> Record {
    let (key, value) = pod(name, identity("a", 1));
    let port = port_number(80);
    let host_port = HostPort {
        address: None,
        host_port: port,
        container_port: port,
        protocol: Protocol::Tcp,
    };
    let record = LocalPod {
        host_ports: vec![host_port],
        ..LocalPod::decode(&key, &value).unwrap()
    };
    (key, record.encode())
}

fn allow_cidr(range: &str) -> Record {
    let peer = PolicyPeer::Addresses {
        range: range.parse().unwrap(),
        except: Vec::new(),
        mesh: true,
    };
    let rule = PolicyRule {
        peers: Some(vec![peer]),
        ..PolicyRule::default()
    };
    policy(
        "shop/cidr",
        &Policy {
            egress: Some(vec![rule]),
            ..Policy::default()
        },
    )
}

/// Its second pod CIDR includes the first one, and that of node c5.
fn nested_node() -> Record {
    let internal = NodeAddress {
        address_type: AddressType::InternalIp,
        ip: ip("172.30.3.4"),
    };
    let ipv4_pod_cidrs = ["10.3.4.0/24", "10.3.4.0/23"]
        .map(|cidr| cidr.parse().unwrap())
        .into();
    node_record(
        "c",
        &Node {
            addresses: vec![internal],
            ipv4_pod_cidrs,
            ..bare_node("c4")
        },
    )
}

fn dual_stack_node(cluster: &str, name: &str, number: u8) -> Record {
    let internal = |text: String| NodeAddress {
        address_type: AddressType::InternalIp,
        ip: ip(&text),
    };
    let addresses = [format!("172.30.9.{number}"), format!("fd30::{number}")]
        .map(internal)
        .into();
    let ipv6_pod_cidrs = vec![format!("fd10:{number}::/48").parse().unwrap()];
    node_record(
        cluster,
        &Node {
            addresses,
            ipv6_pod_cidrs,
            ..bare_node(name)
        },
    )
}

/// Records that depend on each other. Each list has the possible values of one key.
static RELATED: LazyLock<Vec<Vec<Record>>> = LazyLock::new(|| {
    let services = |name| {
        let all = [
            service("10.96.0.20", &["10.1.3.9"]),
            service("10.96.0.20", &["10.80.0.1", "192.0.2.1"]),
            service("10.96.0.21", &[]),
            // Addresses of this node, of a pod CIDR of cluster b, and of a backend there.
            service("172.30.1.1", &[]),
            service("10.2.4.200", &[]),
            service("10.80.0.2", &[]),
            with_node_port(service("10.96.0.22", &["10.1.3.9"])),
            with_health_check(service("10.96.0.25", &["10.80.0.1"])),
            with_external("192.0.2.1", 80, service("10.96.0.23", &[])),
            with_announced("192.0.2.2", service("10.96.0.26", &[])),
            with_announced("10.2.4.1", service("10.96.0.26", &["10.1.3.9"])),
            with_external("172.30.1.3", 10_250, service("10.96.0.24", &[])),
        ];
        all.iter()
            .map(|service| local_service(name, service))
            .collect()
    };
    vec![
        services("shop/one"),
        services("shop/two"),
        vec![stale_peer("b")],
        vec![service_record(
            "b",
            "shop/one",
            &[("10.2.4.9", vec![HTTP]), ("10.80.0.2", vec![HTTP])],
        )],
        vec![service_record("c", "shop/two", &[("10.2.4.9", vec![HTTP])])],
        vec![
            node("a", "a3", "172.30.1.3", "10.1.3.0/24"),
            node("a", "a3", "172.30.1.4", "10.2.4.0/24"),
        ],
        vec![
            node("b", "b4", "172.30.2.4", "10.2.4.0/24"),
            node("b", "b4", "172.30.2.5", "10.2.5.0/24"),
        ],
        vec![
            ip_record("b", "10.2.4.9", "", identity("b", 1)),
            ip_record("b", "10.2.4.9", "172.30.2.4", identity("b", 1)),
        ],
        vec![ip_record("b", "172.30.2.4", "", identity("b", 1))],
        vec![ip_record("b", "10.80.0.1", "", identity("b", 1))],
        vec![ip_record("c", "10.96.0.21/32", "", identity("c", 1))],
        // Addresses outside of pod CIDRs.
        ["172.30.2.4", "172.30.2.1"]
            .map(|host| ip_record("b", "10.80.0.2", host, identity("b", 1)))
            .into(),
        ["172.30.1.3", "172.30.1.1"]
            .map(|host| ip_record("a", "10.80.0.1", host, identity("a", 1)))
            .into(),
        vec![
            pod("shop/web", identity("a", 2)),
            pod_with_host_port("shop/web"),
        ],
        // Around nodes, around their pods, within those, and a router address.
        [
            "172.30.2.0/24",
            "10.2.0.0/16",
            "10.2.4.0/25",
            "10.2.4.1/32",
            "10.2.1.1/32",
            "fd30::/64",
            "::/0",
        ]
        .map(allow_cidr)
        .into(),
        vec![
            node("c", "c4", "172.30.3.4", "10.2.5.0/24"),
            node("c", "c4", "172.30.2.4", "10.3.4.0/24"),
            nested_node(),
        ],
        vec![
            node("c", "c5", "172.30.3.5", "10.3.5.0/24"),
            node_record("c", &bare_node("c5")),
        ],
        vec![dual_stack_node("b", "b6", 6), dual_stack_node("b", "b6", 7)],
        vec![dual_stack_node("c", "c7", 7)],
        vec![ip_record("b", "fd10:6::9", "fd30::6", identity("b", 1))],
        vec![
            identity_record("c", 1, &[("app", "db")]),
            identity_record("c", 1, &[]),
        ],
        // Rules that depend on identities, pods and backends.
        vec![
            allow_pods(&["app"]),
            allow_pods(&["app", INDEX]),
            allow_service("one"),
        ],
        vec![
            indexed_pod(1),
            indexed_pod(2),
            pod("shop/db", identity("a", 1)),
        ],
        [1, 2]
            .map(|index| named_ip_record("a", "10.1.2.8", "", identity("a", index), "shop/db"))
            .into(),
    ]
});

const PODS: [(&str, &str); 4] = [
    ("10.1.1.9", "shop/cart"),
    ("10.1.1.9", "shop/unknown"),
    ("10.1.1.8", "shop/web"),
    ("10.80.0.1", "shop/web"),
];
const UNREACHABLE: [(&str, &str); 4] = [("a", "a2"), ("a", "a3"), ("b", "b1"), ("b", "b4")];

#[derive(Clone, Debug)]
enum Change {
    Put(Record),
    Delete(String),
    Pods(Vec<(&'static str, &'static str)>),
    Unreachable(Vec<(&'static str, &'static str)>),
}

fn any_change() -> impl Strategy<Value = Change> {
    let of = |keys: &'static [Vec<Record>]| {
        (
            any::<Index>(),
            any::<Index>(),
            proptest::bool::weighted(0.7),
        )
            .prop_map(|(key, value, is_put)| {
                let record = value.get(key.get(keys).as_slice()).clone();
                if is_put {
                    Change::Put(record)
                } else {
                    Change::Delete(record.0)
                }
            })
    };
    // This record is rare, because most passes compute everything while it exists.
    let cidr = ip_record("b", "10.2.4.0/28", "172.30.2.4", identity("b", 1));
    prop_oneof![
        40 => of(&RELATED),
        20 => of(&KEYS),
        4 => proptest::sample::subsequence(&PODS, 0..=3).prop_map(Change::Pods),
        4 => proptest::sample::subsequence(&UNREACHABLE, 0..=3).prop_map(Change::Unreachable),
        1 => Just(Change::Put(cidr.clone())),
        2 => Just(Change::Delete(cidr.0)),
    ]
}

fn apply(mesh: &mut Mesh, change: &Change) {
    match change {
        Change::Put(record) => drop(put(mesh, record)),
        Change::Delete(key) => mesh.apply(key, None).unwrap(),
        Change::Pods(pods) => {
            let pods = pods
                .iter()
                .zip(1..)
                .map(|((address, name), id)| (ip(address), endpoint(name, id)));
            mesh.set_endpoints(pods.collect());
        }
        Change::Unreachable(nodes) => mesh.set_reachability(&unreachable(nodes)),
    }
}

/// Makes a pass, and checks its results.
fn pass(mesh: &mut Mesh, actual: &mut MapContents) -> PassScope {
    pass_within(mesh, actual, &MapLimits::NONE).scope
}

/// Likewise, for a mesh with these limits.
fn pass_within(mesh: &mut Mesh, actual: &mut MapContents, limits: &MapLimits) -> Pass {
    let mut new = mesh.clone();
    let expected = new.desired();
    let pass = mesh.pass(actual);
    assert_eq!(pass.writes, expected.writes_within(actual, true, limits));
    pass.writes.iter().for_each(|write| actual.apply(write));
    assert_eq!(mesh.remote_nodes(), new.remote_nodes());
    assert_eq!(mesh.failovers(), new.failovers());
    assert_eq!(
        mesh.services_without_backends(),
        new.services_without_backends()
    );
    assert_eq!(mesh.slow_starts(), new.slow_starts());
    if !mesh.has_old_problems() {
        assert_eq!(mesh.problems(), new.problems());
    }
    pass
}

/// Returns a mesh with `records` and a pod on this node, and its maps.
fn with_cart(records: impl IntoIterator<Item = Record>) -> (Mesh, MapContents) {
    let identities = [
        identity_record("a", 1, &[("app", "cart")]),
        identity_record("a", 2, &[]),
    ];
    let mut mesh = mesh_with_nodes(
        identities
            .into_iter()
            .chain([pod("shop/cart", identity("a", 1))]),
    );
    for record in records {
        let _ = put(&mut mesh, &record);
    }
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 1))]));
    let actual = mesh.desired();
    (mesh, actual)
}

#[test]
fn usual_changes_do_not_compute_everything() {
    use PassScope::{Entries, Parts};
    let mut mesh = mesh_with_nodes([
        identity_record("a", 1, &[]),
        pod("shop/cart", identity("a", 1)),
    ]);
    let mut actual = MapContents::default();
    assert_eq!(pass(&mut mesh, &mut actual), PassScope::Everything);
    let cart = |address, backends| local_service("shop/cart", &service(address, backends));
    let b3 = node("b", "b3", "172.30.2.3", "10.2.3.0/24");
    for (change, scope) in [
        (
            Change::Put(ip_record("b", "10.2.1.9", "172.30.2.1", identity("b", 1))),
            Entries,
        ),
        (
            Change::Put(ip_record("b", "10.80.0.1", "172.30.2.1", identity("b", 1))),
            Entries,
        ),
        (Change::Put(cart("10.96.0.10", &[])), Entries),
        (Change::Put(cart("10.96.0.10", &["10.1.2.9"])), Entries),
        (
            Change::Put(cart("10.96.0.11", &["10.1.1.8", "10.1.2.9"])),
            Entries,
        ),
        (Change::Unreachable(vec![("a", "a2")]), Parts),
        (
            Change::Put(service_record(
                "b",
                "shop/cart",
                &[("10.2.1.9", vec![HTTP])],
            )),
            Entries,
        ),
        (Change::Unreachable(vec![("a", "a2"), ("b", "b1")]), Entries),
        (Change::Delete(cart("10.96.0.11", &[]).0), Entries),
        (
            Change::Put(local_service(
                "shop/web",
                &with_node_port(service("10.96.0.12", &[])),
            )),
            Entries,
        ),
        (Change::Pods(vec![("10.1.1.9", "shop/cart")]), Parts),
        (Change::Put(allow_cidr("192.0.2.0/24")), Parts),
        (Change::Put(b3.clone()), Parts),
        (Change::Delete(b3.0), Parts),
        (Change::Pods(Vec::new()), Parts),
    ] {
        let before = actual.clone();
        apply(&mut mesh, &change);
        assert_eq!(pass(&mut mesh, &mut actual), scope, "{change:?}");
        assert_ne!(actual, before, "{change:?}");
    }
}

#[test]
fn an_outage_of_a_peer_and_a_new_load_balancer_do_not_compute_everything() {
    let load_balancer = local_service(
        "shop/web",
        &with_announced("192.0.2.2", service("10.96.0.12", &[])),
    );
    let (mut mesh, mut actual) = with_cart([
        local_service("shop/cart", &service("10.96.0.10", &["10.1.2.9"])),
        service_record("b", "shop/cart", &[("10.2.1.9", vec![HTTP])]),
    ]);

    for change in [
        Change::Put(stale_peer("b")),
        Change::Delete(stale_peer("b").0),
        Change::Put(load_balancer.clone()),
        Change::Delete(load_balancer.0),
    ] {
        let before = actual.clone();
        apply(&mut mesh, &change);

        assert_ne!(
            pass(&mut mesh, &mut actual),
            PassScope::Everything,
            "{change:?}"
        );
        assert_ne!(actual, before, "{change:?}");
    }
}

#[test]
fn the_health_of_a_node_affects_only_the_services_with_backends_there() {
    let services = [
        ("near", "10.96.0.10", "10.1.1.8"),
        ("far", "10.96.0.11", "10.1.2.9"),
    ];
    let (mut mesh, mut actual) = with_cart(services.map(|(name, address, backend)| {
        local_service(
            &format!("shop/{name}"),
            &service(address, &[backend, "10.1.1.7"]),
        )
    }));

    // A service that was recomputed would be repaired.
    let tampered_key = *actual.services.keys().next().unwrap();
    actual
        .services
        .get_mut(&tampered_key)
        .unwrap()
        .backends
        .clear();

    mesh.set_reachability(&unreachable(&[("a", "a2")]));
    let writes = mesh.pass(&actual).writes;
    assert!(
        matches!(writes[..], [MapWrite::SetService(key, _)] if key != tampered_key),
        "{writes:?}"
    );
}

#[test]
fn a_node_elsewhere_does_not_recompute_the_rules() {
    let (mut mesh, mut actual) = with_cart([allow_pods(&["app"])]);
    assert!(
        actual.policy.pop_first().is_some(),
        "a recomputation would restore it"
    );

    put(&mut mesh, &node("b", "b3", "172.30.2.3", "10.2.3.0/24")).unwrap();
    let writes = mesh.pass(&actual).writes;
    assert!(
        writes
            .iter()
            .any(|write| matches!(write, MapWrite::UpsertCidr(..)))
    );
    assert!(
        !writes
            .iter()
            .any(|write| matches!(write, MapWrite::UpsertPolicy(..)))
    );
}

#[test]
fn a_selected_identity_costs_one_write_and_a_restart_keeps_the_edited_rules() {
    let selected = |index| identity_record("b", index, &[("app", "db")]);
    let records = || (1..10).map(selected).chain([allow_pods(&["app"])]);
    let (mut mesh, mut actual) = with_cart(records());

    for change in [
        Change::Put(selected(10)),
        Change::Put(selected(11)),
        Change::Delete(selected(10).0),
    ] {
        apply(&mut mesh, &change);
        let pass = pass_within(&mut mesh, &mut actual, &MapLimits::NONE);
        assert_eq!(
            (pass.scope, pass.writes.len()),
            (PassScope::Entries, 1),
            "{change:?}"
        );
    }

    let (mut restarted, fresh_maps) = with_cart(records().chain([selected(11)]));
    assert_ne!(
        fresh_maps.policy, actual.policy,
        "the ID is no longer the hash"
    );

    restarted.inherit_rule_sets(&actual);
    assert_eq!(restarted.desired().policy, actual.policy);
}

#[test]
fn a_full_ipcache_refuses_the_largest_peer_once_and_recovers() {
    let pod_of = |cluster: &str, subnet: u8, number: u8| {
        let address = format!("10.{subnet}.1.{}", 20 + number);
        ip_record(cluster, &address, "", identity(cluster, 1))
    };
    let large = |number| pod_of("b", 2, number);
    let small = |number| pod_of("c", 3, number);
    let has = |actual: &MapContents, ip: &str| actual.ipcache.contains_key(&address(ip));

    let (mut mesh, mut actual) = with_cart((0..10).map(small));
    mesh.settings_mut().limits.ipcache = 128;
    mesh.recompute();
    let mut full_passes = |mesh: &mut Mesh, changes: Vec<Change>| {
        let mut count = 0;
        for change in &changes {
            apply(mesh, change);
            let pass = mesh.pass(&actual);
            for write in &pass.writes {
                actual.apply(write);
                assert!(actual.ipcache.len() <= 128);
            }
            count += usize::from(pass.scope == PassScope::Everything);
        }
        (count, actual.clone())
    };

    let (count, _) = full_passes(&mut mesh, (0..200).map(large).map(Change::Put).collect());
    assert_eq!(
        count, 2,
        "the first pass, and the one that finds the map full"
    );
    let [problem] = &mesh.problems()[..] else {
        panic!("{:?}", mesh.problems())
    };
    assert!(
        problem
            .to_string()
            .starts_with("some pods of cluster b count as unknown")
    );
    assert!(!mesh.has_old_problems());

    // Without its entry, a pod outside the pod CIDRs would count as an external address.
    let outside = ip_record("b", "10.2.99.9", "172.30.2.1", identity("b", 1));
    let (_, maps) = full_passes(&mut mesh, vec![Change::Put(outside)]);
    assert!(has(&maps, "10.2.99.9"));

    // Neither address has an entry, but only the first one has no pod.
    assert!(mesh.is_tracked()(ip("10.2.1.250")) && !mesh.is_tracked()(ip("10.2.1.219")));

    let (_, maps) = full_passes(&mut mesh, (10..30).map(small).map(Change::Put).collect());
    assert!((20..50).all(|number| has(&maps, &format!("10.3.1.{number}"))));
    assert!(!has(&maps, "10.2.1.219"));

    let deletions = (0..170).map(|number| Change::Delete(large(number).0));
    let (_, maps) = full_passes(&mut mesh, deletions.collect());
    assert!(has(&maps, "10.2.1.219") && mesh.problems().is_empty());
}

#[test]
fn full_maps_refuse_new_nodes_once_and_keep_the_old_ones() {
    let new_node = |cluster: &str, subnet: u8, number: u8| {
        let node_ip = format!("172.30.{subnet}.{number}");
        let pod_cidr = format!("10.{subnet}.{number}.0/24");
        node(cluster, &format!("{cluster}{number}"), &node_ip, &pod_cidr)
    };
    let (mut mesh, mut actual) = with_cart([]);
    mesh.settings_mut().limits.nodes = 16;
    mesh.recompute();
    pass(&mut mesh, &mut actual);

    let mut follow = |mesh: &mut Mesh, change: Change| {
        apply(mesh, &change);
        let pass = mesh.pass(&actual);
        pass.writes.iter().for_each(|write| actual.apply(write));

        assert!(actual.nodes.keys().all(|number| number.0 < 16));
        (pass.scope, actual.clone())
    };

    for number in 10..60 {
        let (scope, _) = follow(&mut mesh, Change::Put(new_node("b", 2, number)));
        assert_eq!(scope, PassScope::Parts, "node {number}");
        assert!(!mesh.has_old_problems());
    }
    let [problem] = &mesh.problems()[..] else {
        panic!("{:?}", mesh.problems())
    };
    assert!(problem.to_string().contains("raise --map-size nodes="));

    // Cluster c sorts after the refused nodes, but a recomputation does not displace its node.
    mesh.recompute();
    let (_, maps) = follow(&mut mesh, Change::Put(new_node("b", 2, 60)));
    assert!(has_tunnel(&maps, "10.3.1.1") && !has_tunnel(&maps, "10.2.59.1"));
    assert_eq!(identity_at(&maps, ip("10.2.59.7")), unknown_pod("b"));

    for number in 10..59 {
        follow(&mut mesh, Change::Delete(new_node("b", 2, number).0));
    }
    assert!(mesh.has_old_problems());
    mesh.recompute();
    let (_, maps) = follow(&mut mesh, Change::Delete(new_node("b", 2, 60).0));
    assert!(has_tunnel(&maps, "10.2.59.1") && mesh.problems().is_empty());
}

fn has_tunnel(maps: &MapContents, router: &str) -> bool {
    let number = maps.ipcache[&address(router)].node;
    maps.nodes.contains_key(&number)
}

#[test]
fn a_node_of_this_cluster_takes_the_room_of_a_peers_node() {
    let (mut mesh, mut actual) = with_cart([]);
    mesh.settings_mut().limits.nodes = 5;
    put(&mut mesh, &node("a", "a3", "172.30.1.3", "10.1.3.0/24")).unwrap();

    // The new node gets the number of the displaced node, which is free only after one pass.
    for _ in 0..2 {
        mesh.recompute();
        let writes = mesh.pass(&actual).writes;
        for write in &writes {
            actual.apply(write);
        }
    }

    assert!(has_tunnel(&actual, "10.1.3.1") && !has_tunnel(&actual, "10.3.1.1"));
    assert!(!mesh.has_old_problems());
}

#[test]
fn nodes_that_arrive_with_many_pods_do_not_compute_everything() {
    let (mut mesh, mut actual) = with_cart([]);
    put(&mut mesh, &config("b")).unwrap();
    for number in 3..7 {
        let underlay = format!("172.30.2.{number}");
        put(
            &mut mesh,
            &node(
                "b",
                &format!("b{number}"),
                &underlay,
                &format!("10.2.{number}.0/24"),
            ),
        )
        .unwrap();
        for pod in 10..210 {
            put(
                &mut mesh,
                &ip_record(
                    "b",
                    &format!("10.2.{number}.{pod}"),
                    &underlay,
                    identity("b", 1),
                ),
            )
            .unwrap();
        }
    }
    assert_eq!(pass(&mut mesh, &mut actual), PassScope::Parts);
}

#[test]
fn the_end_of_a_drain_is_a_change_of_health_checks() {
    let ramp = Ramp {
        start: 0,
        end: 60_000,
        from: Ramp::ALL,
        to: 0,
    };
    let drains = Drains {
        nodes: [(object("a1"), ramp)].into(),
        ..Drains::default()
    };
    let mut mesh = mesh_with_nodes([
        local_service(
            "shop/cart",
            &with_health_check(service("10.96.0.10", &["10.1.1.9"])),
        ),
        (Drains::key().to_string(), drains.encode()),
    ]);
    let mut actual = MapContents::default();
    pass(&mut mesh, &mut actual);
    mesh.set_time(ramp.end);
    assert_eq!(pass(&mut mesh, &mut actual), PassScope::Parts);
}

#[test]
fn a_pod_with_other_labels_leaves_the_rules_that_name_its_address() {
    let address = |index| named_ip_record("a", "10.1.2.8", "", identity("a", index), "shop/db");
    let (mut mesh, mut actual) =
        with_cart([allow_pods(&["app", INDEX]), indexed_pod(1), address(1)]);
    assert_eq!(actual.ip_blocks.len(), 1);
    for record in [indexed_pod(2), address(2)] {
        put(&mut mesh, &record).unwrap();
        pass(&mut mesh, &mut actual);
    }
    assert_eq!(actual.ip_blocks, [].into());
}

#[test]
fn a_rule_for_a_service_ignores_backends_that_belong_to_others() {
    let backends = ["10.2.1.9", "10.1.2.9", "169.254.169.254", "10.96.0.30"]
        .map(|backend| (backend, vec![HTTP]));
    let (mut mesh, mut actual) = with_cart([
        allow_service("one"),
        local_service("shop/one", &service("10.96.0.20", &[])),
        service_record("b", "shop/one", &backends),
    ]);
    put(
        &mut mesh,
        &local_service("shop/two", &service("10.96.0.30", &[])),
    )
    .unwrap();
    pass(&mut mesh, &mut actual);
    assert_eq!(
        actual
            .ip_blocks
            .keys()
            .map(|cidr| cidr.address)
            .collect::<Vec<_>>(),
        [address("10.2.1.9")]
    );
}

#[test]
fn a_peer_cannot_remove_the_identity_of_another_cluster_from_rules() {
    let of_c = identity_record("c", 1, &[("app", "db")]);
    let (mut mesh, mut actual) = with_cart([allow_pods(&["app"]), of_c.clone()]);
    let before = actual.clone();
    put(&mut mesh, &(of_c.0.replace("/c/", "/b/"), of_c.1)).unwrap_err();
    pass(&mut mesh, &mut actual);
    assert_eq!(actual, before);
}

#[test]
fn no_node_gets_a_part_of_the_second_pod_cidr_of_another() {
    let mesh = mesh_with_nodes([nested_node(), node("c", "c5", "172.30.3.5", "10.3.5.0/24")]);
    assert!(
        mesh.remote_nodes()
            .iter()
            .all(|node| node.name != node_ref("c", "c5"))
    );
}

fn any_limits() -> impl Strategy<Value = MapLimits> {
    let small =
        (8..32_usize, 8..24_usize, 6..24_usize).prop_map(|(services, backends, cidrs)| MapLimits {
            cidrs,
            services,
            backends,
            ..MapLimits::NONE
        });
    prop_oneof![Just(MapLimits::NONE), small]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn changes_lead_to_the_same_writes(
        with_conflicts: bool,
        limits in any_limits(),
        batches in proptest::collection::vec(proptest::collection::vec(any_change(), 1..4), 1..40),
    ) {
        let (mut mesh, mut actual) = with_cart(KEYS.iter().filter(|_| with_conflicts).map(|values| values[0].clone()));
        mesh.settings_mut().limits = limits;
        mesh.recompute();
        let (mut health_checks, mut nodes) = (None, BTreeMap::new());
        let mut plan = mesh.encryption_plan();
        for (batch, step) in batches.iter().zip(1..) {
            for change in batch {
                apply(&mut mesh, change);
            }
            mesh.set_time(step * 10_000);
            // The audit of the agent.
            if step % 4 == 0 && mesh.has_old_problems() {
                mesh.recompute();
            }
            let pass = pass_within(&mut mesh, &mut actual, &limits);
            let before = health_checks.replace(mesh.health_checks());
            prop_assert!(pass.scope != PassScope::Entries || (before == health_checks && pass.nodes.is_empty()));
            // WireGuard, routes and probes follow the changes of nodes.
            let previous_plan = std::mem::replace(&mut plan, mesh.encryption_plan());
            if pass.scope != PassScope::Everything {
                prop_assert_eq!(&mesh.edited_encryption_plan(&previous_plan, &pass.nodes), &plan);
            }
            for NodeChange { name, before, after } in pass.nodes {
                prop_assert_eq!(nodes.remove(&name), before);
                nodes.extend(after.map(|node| (name, node)));
            }
            let present = mesh.remote_nodes().into_iter().map(|node| (node.name.clone(), node)).collect();
            prop_assert!(pass.scope == PassScope::Everything || nodes == present);
            nodes = present;
        }
    }
}
