//! Map entries for nodes, addresses and pods.

use std::collections::BTreeMap;

use landbridge_bpf_maps::{
    CidrKey, Endpoint, IPV4_PREFIX_BITS, IpcacheEntry, KeyForms, NodeEntry, NodeNumber, PolicySet,
    identity as reserved,
};
use landbridge_kvstore_schema::{
    AddressType, Kind, LandbridgeRecord, LocalService, Node, NodeAddress, NodeKeys, Policy,
    PublicKey, Selector, ServiceCidrs,
};

use super::fixture::*;
use crate::{LocalEndpoint, MapContents, Mesh, MeshNode, MeshSettings, Problem};

fn entry(desired: &MapContents, ip: &str) -> Option<IpcacheEntry> {
    desired.ipcache.get(&address(ip)).copied()
}

fn number_of(desired: &MapContents, underlay: &str) -> Option<NodeNumber> {
    desired
        .nodes
        .iter()
        .find(|(_, entry)| entry.underlay == address(underlay))
        .map(|(number, _)| *number)
}

#[test]
fn desired_contents_are_empty_until_the_store_was_complete() {
    let mut mesh = Mesh::new(local(), MeshSettings::default(), &MapContents::default());
    for record in &nodes() {
        put(&mut mesh, record).unwrap();
    }
    assert_eq!(mesh.desired(), MapContents::default());
    mesh.set_complete(true);
    let complete = mesh.desired();
    assert_eq!(complete.nodes.len(), 4);
    // While the keys are read again after a lost connection, the contents stay.
    mesh.set_complete(false);
    assert_eq!(mesh.desired(), complete);
}

#[test]
fn nodes_have_entries_for_their_addresses_and_pod_cidrs() {
    let desired = mesh_with_nodes([]).desired();
    let none = NodeNumber::NONE;
    let expected_nodes = [
        (1, "172.30.1.2", 1),
        (2, "172.30.2.1", 2),
        (3, "172.30.2.2", 2),
        (4, "172.30.3.1", 3),
    ];
    let expected_nodes = expected_nodes.map(|(number, underlay, cluster)| {
        (
            NodeNumber(number),
            NodeEntry {
                underlay: address(underlay),
                cluster,
                renumbered_bits: 0,
                mtu: 0,
            },
        )
    });
    assert_eq!(desired.nodes, BTreeMap::from(expected_nodes));
    for ip in ["172.30.1.1", "10.1.1.1", "10.1.1.2"] {
        assert_eq!(
            entry(&desired, ip),
            Some(IpcacheEntry {
                identity: reserved::HOST,
                node: none
            }),
            "{ip}"
        );
    }
    for (ip, node) in [
        ("172.30.1.2", none),
        ("10.1.2.1", NodeNumber(1)),
        ("10.1.2.2", NodeNumber(1)),
        ("172.30.2.1", none),
        ("10.2.1.1", NodeNumber(2)),
        ("10.2.1.2", NodeNumber(2)),
    ] {
        assert_eq!(
            entry(&desired, ip),
            Some(IpcacheEntry {
                identity: reserved::REMOTE_NODE,
                node
            }),
            "{ip}"
        );
    }
    let cidrs: Vec<_> = desired
        .cidrs
        .iter()
        .map(|(key, entry)| (key.address, key.prefix_len, *entry))
        .collect();
    let cidr = |network: &str, cluster: &str, node| {
        (
            address(network),
            120,
            IpcacheEntry {
                identity: unknown_pod(cluster),
                node: NodeNumber(node),
            },
        )
    };
    let expected = [
        cidr("10.1.2.0", "a", 1),
        cidr("10.2.1.0", "b", 2),
        cidr("10.2.2.0", "b", 3),
        cidr("10.3.1.0", "c", 4),
    ];
    assert_eq!(cidrs, expected);
}

#[test]
fn only_the_tunnel_endpoint_of_a_dual_stack_node_is_reached_without_the_tunnel() {
    let of_type = |address_type, text: &str| NodeAddress {
        address_type,
        ip: ip(text),
    };
    let node = Node {
        addresses: vec![
            of_type(AddressType::InternalIp, "fd30:2::9"),
            of_type(AddressType::InternalIp, "172.30.2.9"),
            of_type(AddressType::CiliumInternalIp, "fd10:2:9::1"),
        ],
        ipv4_pod_cidrs: vec!["10.2.9.0/24".parse().unwrap()],
        ipv6_pod_cidrs: vec!["fd10:2:9::/64".parse().unwrap()],
        ..bare_node("b9")
    };
    let desired = mesh_with_nodes([node_record("b", &node)]).desired();
    let number = entry(&desired, "10.2.9.1").unwrap().node;
    assert_eq!(desired.nodes[&number].underlay, address("172.30.2.9"));
    for (ip, node) in [
        ("172.30.2.9", NodeNumber::NONE),
        ("fd30:2::9", number),
        ("10.2.9.2", number),
        ("fd10:2:9::1", number),
        ("fd10:2:9::2", number),
    ] {
        assert_eq!(
            entry(&desired, ip),
            Some(IpcacheEntry {
                identity: reserved::REMOTE_NODE,
                node
            }),
            "{ip}"
        );
    }
}

#[test]
fn tunnels_end_at_an_address_of_a_family_that_this_node_has() {
    let node = |name: &str, addresses: &[&str]| {
        let address = |text: &&str| NodeAddress {
            address_type: AddressType::InternalIp,
            ip: ip(text),
        };
        Node {
            addresses: addresses.iter().map(address).collect(),
            ..bare_node(name)
        }
    };
    let (dual, alone) = (
        node("b1", &["172.30.2.1", "fd30:2::1"]),
        node("b2", &["fd30:2::2"]),
    );
    for (own, expected) in [
        (&["172.30.1.1"][..], ["172.30.2.1", "fd30:2::2"]),
        (&["fd30:1::1", "172.30.1.1"], ["172.30.2.1", "fd30:2::2"]),
        (&["fd30:1::1"], ["fd30:2::1", "fd30:2::2"]),
    ] {
        let records = [
            node_record("a", &node("a1", own)),
            node_record("b", &dual),
            node_record("b", &alone),
        ];
        let mesh = mesh(records.into_iter().chain([config("b")]));
        let underlays: Vec<_> = mesh
            .remote_nodes()
            .iter()
            .map(|node| node.underlay)
            .collect();
        assert_eq!(underlays, expected.map(ip), "{own:?}");
    }
}

#[test]
fn router_and_health_addresses_must_be_in_the_pod_cidr() {
    let of_type = |address_type, text: &str| NodeAddress {
        address_type,
        ip: ip(text),
    };
    let node = |router: &str, health: &str| Node {
        addresses: vec![
            of_type(AddressType::ExternalIp, "192.0.2.1"),
            of_type(AddressType::InternalIp, "172.30.2.9"),
            of_type(AddressType::CiliumInternalIp, router),
        ],
        ipv4_pod_cidrs: vec!["10.2.9.0/24".parse().unwrap()],
        ipv4_health: Some(health.parse().unwrap()),
        ..bare_node("b9")
    };
    for (router, health, expected) in [
        ("10.2.9.1", "10.2.9.2", ("10.2.9.1", "10.2.9.2")),
        // Nodes of Cilium are probed at their router address.
        ("10.2.9.201", "10.2.9.77", ("10.2.9.201", "10.2.9.201")),
        ("10.2.9.1", "10.2.9.77", ("10.2.9.1", "10.2.9.1")),
        ("10.2.9.201", "8.8.8.8", ("10.2.9.201", "10.2.9.201")),
        ("8.8.8.8", "10.1.1.9", ("10.2.9.1", "10.2.9.2")),
    ] {
        let mesh = mesh_with_nodes([node_record("b", &node(router, health))]);
        let nodes = mesh.remote_nodes();
        let found = nodes
            .iter()
            .find(|found| found.name == node_ref("b", "b9"))
            .unwrap();
        assert_eq!(found.underlay, ip("172.30.2.9"));
        assert_eq!(Vec::from_iter(found.routers()), [ip(expected.0)]);
        assert_eq!(Vec::from_iter(found.health_ips()), [ip(expected.1)]);
    }
}

/// A starting agent needs the nodes several times before its first pass.
#[test]
fn the_topology_of_a_pending_full_pass_is_computed_once_for_each_change() {
    let service = LocalService {
        addresses: vec![ip("10.2.9.9")],
        ..LocalService::default()
    };
    let mut mesh = mesh_with_nodes([]);

    for (record, node_count) in [
        (node("a", "a9", "172.30.1.9", "10.1.9.0/24"), 5),
        (node("b", "b9", "172.30.2.9", "10.2.9.0/24"), 6),
        (local_service("shop/cart", &service), 5),
        (config_with_id("c", id("a")), 4),
    ] {
        // The last record is refused, and takes its cluster's nodes with it.
        let _ = put(&mut mesh, &record);
        assert!(mesh.needs_everything());
        assert_eq!(mesh.remote_nodes().len(), node_count, "{}", record.0);

        let allocations = allocation_counter::measure(|| drop(mesh.is_in_mesh()));
        assert_eq!(allocations.count_total, 0);
    }
}

/// The records of a peer are encoded and decoded again whenever its cluster ID changes.
#[test]
fn a_node_is_restored_from_the_parts_of_its_record_that_are_kept() {
    let address = |address_type, text| NodeAddress {
        address_type,
        ip: ip(text),
    };
    let dual_stack = Node {
        addresses: vec![
            address(AddressType::InternalIp, "fd30::9"),
            address(AddressType::InternalIp, "172.30.2.9"),
            address(AddressType::ExternalIp, "192.0.2.9"),
        ],
        ipv4_pod_cidrs: vec![
            "10.2.9.0/24".parse().unwrap(),
            "10.2.8.0/24".parse().unwrap(),
        ],
        ipv6_pod_cidrs: vec!["fd10:2:9::/64".parse().unwrap()],
        ..bare_node("b9")
    };
    let external = Node {
        addresses: vec![address(AddressType::ExternalIp, "192.0.2.9")],
        ..dual_stack.clone()
    };
    let chained = Node {
        addresses: dual_stack.addresses.clone(),
        ipv4_health: "172.30.2.9".parse().ok(),
        ..bare_node("b9")
    };
    let cilium_health = Node {
        ipv4_health: "10.2.9.77".parse().ok(),
        ..dual_stack.clone()
    };

    let mut cilium_router = dual_stack.clone();
    cilium_router
        .addresses
        .push(address(AddressType::CiliumInternalIp, "10.2.8.201"));

    let mut border = dual_stack.clone();
    border.mark_as_border();
    border.set_wireguard_endpoints(&["192.0.2.9:4000".parse().unwrap()]);
    border.set_wireguard_keys(NodeKeys {
        current: PublicKey([1; 32]),
        next: Some(PublicKey([2; 32])),
    });

    let origin = origin("b");
    let build =
        |record: &Node| MeshNode::new(&origin.keyspace.cluster, origin.cluster_id, record).unwrap();
    for record in [
        dual_stack,
        external,
        chained,
        cilium_health,
        cilium_router,
        border,
    ] {
        let node = build(&record);
        assert_eq!(build(&node.record()), node);
    }
}

#[test]
fn pods_belong_to_the_node_in_their_record() {
    let records = [
        ip_record("a", "10.1.1.9", "172.30.1.1", identity("a", 1)),
        ip_record("a", "10.1.2.9", "172.30.1.2", identity("a", 1)),
        ip_record("b", "10.2.1.9", "172.30.2.1", identity("b", 1)),
        // The record names another node than the pod CIDR.
        ip_record("b", "10.2.1.10", "172.30.2.2", identity("b", 1)),
        // An unknown node, and no node.
        ip_record("b", "10.2.2.9", "172.30.2.99", identity("b", 1)),
        ip_record("b", "10.2.2.10", "", identity("b", 1)),
        // Neither a known node nor a known pod CIDR.
        ip_record("b", "10.2.77.9", "172.30.2.99", identity("b", 1)),
        ip_record("b", "10.2.77.10", "", identity("b", 1)),
        // The address of a node of another cluster.
        ip_record("b", "10.2.77.11", "172.30.3.1", identity("b", 1)),
    ];
    let desired = mesh_with_nodes(records).desired();
    assert_eq!(
        entry(&desired, "10.1.1.9"),
        None,
        "pods of this node need an interface"
    );
    for (pod, node) in [
        ("10.1.2.9", "172.30.1.2"),
        ("10.2.1.9", "172.30.2.1"),
        ("10.2.1.10", "172.30.2.2"),
        ("10.2.2.9", "172.30.2.2"),
        ("10.2.2.10", "172.30.2.2"),
    ] {
        assert_eq!(node_of(&desired, pod), Some(ip(node)), "{pod}");
    }
    assert_eq!(entry(&desired, "10.2.77.9"), None);
    assert_eq!(
        entry(&desired, "10.2.77.10").unwrap().node,
        NodeNumber::NONE
    );
    assert_eq!(entry(&desired, "10.2.77.11"), None);
    assert_eq!(
        entry(&desired, "10.2.1.9").unwrap().identity,
        identity("b", 1)
    );
}

#[test]
fn records_can_have_cidrs() {
    let records = [
        ip_record("b", "10.2.64.0/20", "172.30.2.1", identity("b", 5)),
        ip_record("b", "10.2.1.44/32", "172.30.2.1", identity("b", 6)),
    ];
    let desired = mesh_with_nodes(records).desired();
    let (key, entry) = desired
        .cidrs
        .iter()
        .find(|(key, _)| key.address == address("10.2.64.0"))
        .unwrap();
    assert_eq!(
        (key.prefix_len, entry.identity),
        (96 + 20, identity("b", 5))
    );
    assert_eq!(
        desired.ipcache[&address("10.2.1.44")].identity,
        identity("b", 6)
    );
}

#[test]
fn nodes_keep_their_numbers() {
    // After a restart, nodes keep the numbers from the map. New nodes fill the gaps.
    let entry = |underlay: &str, cluster| NodeEntry {
        underlay: address(underlay),
        cluster,
        renumbered_bits: 0,
        mtu: 0,
    };
    let found = BTreeMap::from([
        (NodeNumber(2), entry("172.30.3.1", 3)),
        (NodeNumber(7), entry("172.30.2.1", 2)),
        (NodeNumber(9), entry("172.30.99.99", 2)),
    ]);
    let mut mesh = Mesh::new(
        local(),
        MeshSettings::default(),
        &MapContents {
            nodes: found,
            ..MapContents::default()
        },
    );
    for record in &nodes() {
        put(&mut mesh, record).unwrap();
    }
    mesh.set_complete(true);
    let first = mesh.desired();
    let numbers = |desired: &MapContents| {
        let underlays = ["172.30.1.2", "172.30.2.1", "172.30.2.2", "172.30.3.1"];
        underlays.map(|underlay| number_of(desired, underlay).map(|number| number.0))
    };
    assert_eq!(numbers(&first), [Some(1), Some(7), Some(3), Some(2)]);

    // The numbers of removed nodes are free only after the next update.
    delete(&mut mesh, &node("b", "b1", "172.30.2.1", "10.2.1.0/24"));
    delete(&mut mesh, &node("a", "a2", "172.30.1.2", "10.1.2.0/24"));
    put(&mut mesh, &node("b", "b3", "172.30.2.3", "10.2.3.0/24")).unwrap();
    let second = mesh.desired();
    assert_eq!(numbers(&second), [None, None, Some(3), Some(2)]);
    assert_eq!(number_of(&second, "172.30.2.3"), Some(NodeNumber(4)));
    put(&mut mesh, &node("b", "b4", "172.30.2.4", "10.2.4.0/24")).unwrap();
    assert_eq!(
        number_of(&mesh.desired(), "172.30.2.4"),
        Some(NodeNumber(1))
    );

    // A node keeps its number with a new address, and while its record is missing because keys are read
    // again.
    put(&mut mesh, &node("b", "b4", "172.30.2.44", "10.2.4.0/24")).unwrap();
    assert_eq!(
        number_of(&mesh.desired(), "172.30.2.44"),
        Some(NodeNumber(1))
    );
    mesh.set_complete(false);
    delete(&mut mesh, &node("b", "b4", "172.30.2.44", "10.2.4.0/24"));
    assert_eq!(number_of(&mesh.desired(), "172.30.2.44"), None);
    put(&mut mesh, &node("b", "b0", "172.30.2.10", "10.2.10.0/24")).unwrap();
    put(&mut mesh, &node("b", "b4", "172.30.2.44", "10.2.4.0/24")).unwrap();
    let last = mesh.desired();
    assert_eq!(number_of(&last, "172.30.2.44"), Some(NodeNumber(1)));
    assert_eq!(number_of(&last, "172.30.2.10"), Some(NodeNumber(5)));
}

#[test]
fn a_restart_does_not_change_the_maps() {
    let subject = Selector::default();
    let everything = Policy {
        subject,
        ingress: Some(Vec::new()),
        ..Policy::default()
    };
    let records = nodes().into_iter().chain([
        identity_record("a", 1, &[("app", "cart")]),
        pod("shop/cart", identity("a", 1)),
        policy("shop/closed", &everything),
        ip_record("b", "10.2.1.9", "172.30.2.1", identity("b", 1)),
    ]);
    let records: Vec<_> = records.collect();
    let endpoints = BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 1))]);
    let mut before = mesh(records.iter().rev().cloned());
    before.set_endpoints(endpoints.clone());
    let actual = before.desired();
    assert!(!actual.endpoints.is_empty());

    let mut after = Mesh::new(local(), MeshSettings::default(), &actual);
    after.set_endpoints(endpoints);
    for (index, record) in records.iter().enumerate() {
        assert_eq!(
            after.desired().writes(&actual, false),
            [],
            "after {index} records"
        );
        put(&mut after, record).unwrap();
    }
    after.set_complete(true);
    assert_eq!(after.desired().writes(&actual, true), []);
}

#[test]
fn pods_of_this_node_become_endpoints_when_their_record_arrives() {
    let cart = identity("a", 1);
    let mut mesh = mesh_with_nodes([identity_record("a", 1, &[("app", "cart")])]);
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 7))]));
    assert_eq!(mesh.pod(&named("shop/cart")), None);
    assert!(mesh.desired().endpoints.is_empty());
    assert_eq!(
        mesh.problems(),
        [Problem::UnknownPod {
            pod: named("shop/cart")
        }]
    );

    put(&mut mesh, &pod("shop/cart", cart)).unwrap();
    assert_eq!(
        mesh.pod(&named("shop/cart")).map(|pod| pod.identity),
        Some(cart)
    );
    let desired = mesh.desired();
    let expected = Endpoint {
        interface: 107,
        identity: cart,
        ingress: PolicySet::NOT_ENFORCED,
        egress: PolicySet::NOT_ENFORCED,
        mac: [2, 0, 0, 0, 0, 7],
        host_mac: [2, 0, 0, 0, 1, 7],
        id: 7,
        port_prefixes: 0,
        ingress_unused_forms: KeyForms::ALL,
        egress_unused_forms: KeyForms::ALL,
        flags: 0,
    };
    assert_eq!(
        desired.endpoints,
        BTreeMap::from([(address("10.1.1.9"), expected)])
    );
    // The address has no IP record yet.
    assert_eq!(
        entry(&desired, "10.1.1.9"),
        Some(IpcacheEntry {
            identity: cart,
            node: NodeNumber::NONE
        })
    );
    assert_eq!(mesh.problems(), []);

    let audited = LocalEndpoint {
        is_audited: true,
        ..endpoint("shop/cart", 7)
    };
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), audited)]));
    assert_eq!(
        mesh.desired().endpoints[&address("10.1.1.9")].flags,
        Endpoint::AUDIT
    );
}

#[test]
fn a_pod_keeps_its_identity_until_its_interface_is_deleted() {
    let (record, cart) = (pod("shop/cart", identity("a", 1)), identity("a", 1));
    let mut mesh = mesh_with_nodes([identity_record("a", 1, &[]), record.clone()]);
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 7))]));
    let before = mesh.desired();
    delete(&mut mesh, &record);
    assert_eq!(mesh.desired(), before);
    assert_eq!(mesh.pod(&named("shop/cart")), None);
    mesh.set_endpoints(BTreeMap::new());
    assert!(mesh.desired().endpoints.is_empty());
    // A new pod with the same name does not inherit the identity.
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 8))]));
    assert!(mesh.desired().endpoints.is_empty());
    assert_eq!(before.endpoints[&address("10.1.1.9")].identity, cart);
}

#[test]
fn pods_with_unknown_labels_are_blocked() {
    let mut mesh = mesh_with_nodes([pod("shop/cart", identity("a", 1))]);
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 7))]));
    assert_eq!(mesh.pod(&named("shop/cart")), None);
    let desired = mesh.desired();
    let sets = desired.endpoints.values().next().unwrap();
    assert!(sets.ingress != PolicySet::NOT_ENFORCED && sets.egress != PolicySet::NOT_ENFORCED);
    assert!(desired.policy.is_empty());
    let expected = Problem::UnknownLabels {
        pod: named("shop/cart"),
        identity: identity("a", 1),
    };
    assert_eq!(mesh.problems(), [expected]);
}

/// The two keys of a record arrive in different watches.
#[test]
fn a_pod_keeps_its_record_while_its_namespace_becomes_global_or_private() {
    let public = ip_record("a", "10.1.2.9", "172.30.1.2", identity("a", 1));
    let private = (
        public.0.replace("cilium/", "landbridge/local/"),
        public.1.clone(),
    );
    let expected = entry(&mesh_with_nodes([public.clone()]).desired(), "10.1.2.9");
    assert!(expected.is_some());
    for (old, new) in [(&public, &private), (&private, &public)] {
        for is_new_first in [true, false] {
            let mut mesh = mesh_with_nodes([old.clone()]);
            if is_new_first {
                put(&mut mesh, new).unwrap();
                assert_eq!(entry(&mesh.desired(), "10.1.2.9"), expected);
            }
            delete(&mut mesh, old);
            if !is_new_first {
                put(&mut mesh, new).unwrap();
            }
            assert_eq!(
                entry(&mesh.desired(), "10.1.2.9"),
                expected,
                "{} to {}",
                old.0,
                new.0
            );
            delete(&mut mesh, new);
            assert_ne!(entry(&mesh.desired(), "10.1.2.9"), expected);
        }
    }
}

#[test]
fn a_cluster_is_synced_when_all_canaries_exist() {
    let mut mesh = mesh_with_nodes([]);
    for kind in [Kind::Nodes, Kind::Identities, Kind::Ips, Kind::Services] {
        assert_eq!(*mesh.synced_clusters(), []);
        put(&mut mesh, &canary("b", kind)).unwrap();
    }
    assert_eq!(*mesh.synced_clusters(), [cluster("b")]);
    mesh.set_complete(false);
    assert_eq!(*mesh.synced_clusters(), []);
    mesh.set_complete(true);
    delete(&mut mesh, &config("b"));
    assert_eq!(*mesh.synced_clusters(), []);
}

#[test]
fn other_keys_are_ignored() {
    let mut mesh = mesh_with_nodes([]);
    let before = mesh.desired();
    for key in [
        "",
        "cilium",
        "cilium/.heartbeat",
        "cilium/state/identities/v1/value/k8s:app=cart;/172.30.1.1",
        "cilium/state/endpointslices/v1/a/shop/cart-1",
        "cilium/state/nodes/v1/b/b1",
        "cilium/cache/serviceexports/v1/b/shop/cart",
        "cilium/cache/nodes/v2/b/b1",
        "cilium/synced/b/cilium/cache/other/v1",
        "cilium/cluster-config/a",
        "landbridge/shared/drain",
        "landbridge/health/a2/report",
        "landbridge/local/other/x",
    ] {
        mesh.apply(key, Some(b"?")).unwrap();
        mesh.apply(key, None).unwrap();
    }
    assert_eq!(mesh.desired(), before);
    assert_eq!(mesh.problems(), []);
}

#[test]
fn service_cidrs_belong_to_nobody_else() {
    let cidrs = ServiceCidrs {
        load_balancer_pool: Vec::new(),
        cidrs: vec!["10.96.0.0/16".parse().unwrap()],
    };
    let record = (ServiceCidrs::key().to_string(), cidrs.encode());
    let mut mesh = mesh_with_nodes([record.clone()]);
    let key = CidrKey {
        prefix_len: IPV4_PREFIX_BITS + 16,
        address: address("10.96.0.0"),
    };
    let unused = IpcacheEntry {
        identity: reserved::UNKNOWN,
        node: NodeNumber::NONE,
    };
    assert_eq!(mesh.desired().cidrs.get(&key), Some(&unused));
    delete(&mut mesh, &record);
    assert_eq!(mesh.desired().cidrs.get(&key), None);
}

#[test]
fn virtual_addresses_belong_to_this_node_while_it_has_them() {
    let mut mesh = mesh_with_nodes([]);
    let virtual_address = address("172.30.1.100");
    let host = IpcacheEntry {
        identity: reserved::HOST,
        node: NodeNumber::NONE,
    };
    mesh.set_node_addresses(["172.30.1.1", "172.30.1.100"].map(ip).into());
    assert_eq!(mesh.desired().ipcache.get(&virtual_address), Some(&host));
    mesh.set_node_addresses(["172.30.1.1"].map(ip).into());
    assert_eq!(mesh.desired().ipcache.get(&virtual_address), None);
}
