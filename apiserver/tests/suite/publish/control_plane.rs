//! Cluster IPs, node ports and pod CIDRs, over any history of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    Affinity, ExternalAccess, IpPrefix, Ipv4Prefix, LoadBalancing, NamespacedName, ObjectName,
    Protocol, TrafficPolicy,
};
use landbridge_objects::addresses::ClusterCidrs;
use landbridge_objects::control_plane::{Allocations, Completed, complete};
use landbridge_objects::{
    ClusterIps, FailoverSettings, Node, Object, Objects, RequestedAddress, RequestedNodePort,
    Service, ServicePort, TargetPort, TrafficDistribution,
};
use proptest::prelude::*;

fn service(name: &str, ipv4: RequestedAddress<Ipv4Addr>) -> Service {
    with_address(
        name,
        ClusterIps {
            ipv4,
            ..ClusterIps::EXTERNAL_NAME
        },
    )
}

pub(super) fn with_address(name: &str, cluster_ips: ClusterIps) -> Service {
    Service {
        name: NamespacedName::new("shop", name).unwrap(),
        labels: BTreeMap::new(),
        cluster_ips,
        ports: Vec::new(),
        selector: BTreeMap::new(),
        publish_not_ready: false,
        global: false,
        shared: false,
        affinity: Affinity::None,
        balance: LoadBalancing::default(),
        has_algorithm: false,
        failover: FailoverSettings::default(),
        traffic: TrafficPolicy::Cluster,
        distribution: TrafficDistribution::Any,
        external: ExternalAccess::default(),
        external_ips: BTreeSet::new(),
        load_balancers: Vec::new(),
        load_balancer: None,
        syncs_slices: false,
        properties: Box::default(),
        export: None,
    }
}

fn node(name: &str, pod_cidr: Option<&str>) -> Node {
    Node {
        public_address: None,
        name: ObjectName::new(name).unwrap(),
        labels: BTreeMap::new(),
        addresses: Vec::new(),
        pod_cidr: pod_cidr.map(|range| range.parse().unwrap()),
        pod_cidr6: None,
        assigned_cidrs: (None, None),
        ignored_cidrs: Vec::new(),
        is_network_unavailable: false,
        lacks_network_plugin: false,
        is_leaving: false,
        is_lost: false,
        boot_id: String::new(),
    }
}

#[test]
fn a_migration_assigns_only_ranges_that_the_former_cni_does_not_use() {
    use landbridge_objects::addresses::Ipam;
    let (mut objects, mut node) = (Objects::default(), node("n1", Some("10.244.1.0/24")));
    node.ignore_declared_cidrs();
    objects.nodes.insert(node.name.clone(), node.into());
    let assign = |pods: &str| {
        let pods = pods
            .split(',')
            .map(|range| range.parse().unwrap())
            .collect();
        let cidrs = ClusterCidrs {
            pods,
            ipam: Ipam::Migration,
            ..cidrs()
        };
        let (assigned, problems) =
            landbridge_objects::control_plane::assign_pod_cidrs(&objects, &cidrs);
        assigned
            .values()
            .flatten()
            .map(ToString::to_string)
            .chain(problems)
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(assign("10.1.0.0/16,fd10:1::/32"), "10.1.0.0/24 fd10:1::/64");
    assert!(
        assign("10.0.0.0/8")
            .starts_with("no node gets a pod CIDR, because the former CNI uses 10.244.1.0/24")
    );
}

#[test]
fn a_dual_stack_node_that_gets_no_ipv6_pod_cidr_is_reported() {
    let mut objects = Objects::default();
    let node = node("n1", None);
    objects.nodes.insert(node.name.clone(), node.into());

    for (ipv6_range, problem_count) in [("fd10:1::/64", 0), ("fd00::/104", 1)] {
        let cidrs = ClusterCidrs {
            pods: vec!["10.1.0.0/16".parse().unwrap(), ipv6_range.parse().unwrap()],
            ..cidrs()
        };

        let (_, problems) = landbridge_objects::control_plane::assign_pod_cidrs(&objects, &cidrs);
        assert_eq!(problems.len(), problem_count, "{problems:?}");
    }
}

fn cidrs() -> ClusterCidrs {
    // Small, so that they are exhausted soon.
    ClusterCidrs {
        services: Some("10.96.0.0/28".parse().unwrap()),
        services6: Some("fd10:96::/124".parse().unwrap()),
        pods: vec!["10.1.0.0/21".parse().unwrap()],
        ..ClusterCidrs::default()
    }
}

pub(super) fn services(declared: impl IntoIterator<Item = Service>) -> Objects {
    declared
        .into_iter()
        .map(Arc::new)
        .map(Object::Service)
        .collect()
}

fn addresses(objects: &Objects) -> BTreeMap<String, Ipv4Addr> {
    let services = objects.services.iter();
    services
        .filter_map(|(name, service)| {
            Some((name.name.to_string(), service.cluster_ips.ipv4.given()?))
        })
        .collect()
}

#[test]
fn a_requested_address_is_not_assigned_to_another_service() {
    // The first address in the order of assignment.
    let first = addresses(
        &complete(
            &services([service("x", RequestedAddress::Any)]),
            &Allocations::default(),
            &cidrs(),
        )
        .objects,
    );
    let requesting = service("z", RequestedAddress::Given(first["x"]));
    let completed = complete(
        &services([service("a", RequestedAddress::Any), requesting]),
        &Allocations::default(),
        &cidrs(),
    );
    let given = addresses(&completed.objects);
    assert_eq!(given["z"], first["x"]);
    assert_ne!(given["a"], first["x"]);
    assert!(completed.problems.is_empty(), "{:?}", completed.problems);
}

#[test]
fn a_service_keeps_its_address_if_another_one_requests_it() {
    let before = complete(
        &services([service("a", RequestedAddress::Any)]),
        &Allocations::default(),
        &cidrs(),
    );
    let address = addresses(&before.objects)["a"];
    let late = service("b", RequestedAddress::Given(address));
    let after = complete(
        &services([service("a", RequestedAddress::Any), late]),
        &before.allocations,
        &cidrs(),
    );
    assert_eq!(
        addresses(&after.objects),
        BTreeMap::from([("a".to_owned(), address)])
    );
    assert_eq!(
        after.problems,
        [format!(
            "service shop/b requests clusterIP {address}, which is assigned to service shop/a; use another one, or omit \
             clusterIP"
        )]
    );
}

#[test]
fn addresses_outside_of_the_cidr_and_exhausted_cidrs_are_problems() {
    let outside = service("out", RequestedAddress::Given("10.97.0.1".parse().unwrap()));
    let many = (0..15).map(|at| service(&format!("s{at:02}"), RequestedAddress::Any));
    let completed = complete(
        &services(many.chain([outside])),
        &Allocations::default(),
        &cidrs(),
    );
    assert_eq!(addresses(&completed.objects).len(), 14); // a /28 without its first and last address
    let count = |text: &str| {
        completed
            .problems
            .iter()
            .filter(|problem| problem.contains(text))
            .count()
    };
    assert_eq!(
        (
            count("not an address of the service CIDR"),
            count("larger --service-cidr")
        ),
        (1, 1)
    );
    let none = ClusterCidrs::default();
    let completed = complete(
        &services([service("a", RequestedAddress::Any)]),
        &Allocations::default(),
        &none,
    );
    assert!(
        completed.problems[0].contains("the cluster has no IPv4 service CIDR"),
        "{:?}",
        completed.problems
    );
}

#[test]
fn a_service_gets_an_ipv6_address_if_the_cluster_has_an_ipv6_cidr() {
    let both = |ipv6| {
        with_address(
            "a",
            ClusterIps {
                ipv4: RequestedAddress::Any,
                ipv6,
                has_default_family: false,
            },
        )
    };
    let given = |ipv6, services6| {
        let cidrs = ClusterCidrs {
            services6,
            ..cidrs()
        };
        let Completed {
            objects, problems, ..
        } = complete(&services([both(ipv6)]), &Allocations::default(), &cidrs);
        let address = objects.services.values().next().unwrap().cluster_ips.ipv6;
        (address, problems.into_iter().next().unwrap_or_default())
    };
    let range = cidrs().services6;
    // The network address is the anycast address of all routers (RFC 4291).
    let first = RequestedAddress::Given("fd10:96::1".parse().unwrap());
    assert_eq!(
        given(RequestedAddress::AnyIfPossible, range),
        (first, String::new())
    );
    assert_eq!(given(RequestedAddress::Any, range), (first, String::new()));
    assert_eq!(
        given(RequestedAddress::AnyIfPossible, None),
        (RequestedAddress::None, String::new())
    );
    let (address, problem) = given(RequestedAddress::Any, None);
    assert_eq!(address, RequestedAddress::Any);
    assert!(
        problem.contains("the cluster has no IPv6 service CIDR"),
        "{problem}"
    );
}

#[test]
fn addresses_of_a_family_without_a_cidr_are_ignored() {
    let cluster_ips = ClusterIps {
        ipv4: RequestedAddress::Any,
        ipv6: RequestedAddress::Given("fd10:2:2::5".parse().unwrap()),
        has_default_family: false,
    };
    let mut called = with_address(
        "b",
        ClusterIps {
            ipv6: RequestedAddress::AnyIfPossible,
            ..cluster_ips
        },
    );
    called.external.addresses = ["198.51.100.7", "2001:db8::7"]
        .map(|address| address.parse().unwrap())
        .into();
    let cidrs = ClusterCidrs {
        services6: None,
        ..cidrs()
    };
    let completed = complete(
        &services([with_address("a", cluster_ips), called]),
        &Allocations::default(),
        &cidrs,
    );
    assert!(
        completed.objects.services.values().all(|service| service
            .cluster_ips
            .ipv6
            .given()
            .is_none())
    );
    let external = completed
        .objects
        .services
        .values()
        .flat_map(|service| &service.external.addresses);
    assert_eq!(
        external.map(ToString::to_string).collect::<Vec<_>>(),
        ["198.51.100.7"]
    );
    let [given, external] = &completed.problems[..] else {
        panic!("{:?}", completed.problems)
    };
    assert!(
        given.contains("requests clusterIP fd10:2:2::5, but the cluster has no IPv6 service CIDR"),
        "{given}"
    );
    assert!(
        external.starts_with("service shop/b does not use its address 2001:db8::7"),
        "{external}"
    );
}

#[test]
fn a_service_that_is_missing_from_incomplete_objects_keeps_its_address() {
    let before = complete(
        &services([service("b", RequestedAddress::Any)]),
        &Allocations::default(),
        &cidrs(),
    );
    let part = Objects {
        is_complete: false,
        ..services([service("a", RequestedAddress::Any)])
    };
    let after = complete(&part, &before.allocations, &cidrs());
    assert_ne!(
        addresses(&after.objects)["a"],
        addresses(&before.objects)["b"]
    );
    assert_eq!(after.allocations.cluster_ips.len(), 2);
}

#[test]
fn nodes_without_a_pod_cidr_get_a_free_one() {
    let declared = [
        node("a1", Some("10.1.0.0/24")),
        node("a2", None),
        node("a3", Some("10.1.0.128/25")),
        node("a4", Some("10.9.0.0/24")),
    ];
    let completed = complete(
        &declared
            .map(Arc::new)
            .map(Object::Node)
            .into_iter()
            .collect(),
        &Allocations::default(),
        &cidrs(),
    );
    let pod_cidr = |name: &str| {
        completed.objects.nodes[&ObjectName::new(name).unwrap()]
            .pod_cidr
            .map(|range| range.to_string())
    };
    assert_eq!(pod_cidr("a1").as_deref(), Some("10.1.0.0/24"));
    assert_eq!(pod_cidr("a2").as_deref(), Some("10.1.1.0/24"));
    assert_eq!(pod_cidr("a3"), None);
    assert_eq!(pod_cidr("a4").as_deref(), Some("10.9.0.0/24"));
    assert_eq!(completed.problems.len(), 2);
    assert!(
        completed.problems[0].contains("overlaps 10.1.0.0/24 of node a1"),
        "{:?}",
        completed.problems
    );
    assert!(
        completed.problems[1].contains("outside of --pod-cidr"),
        "{:?}",
        completed.problems
    );
}

#[test]
fn a_cluster_without_ipv4_assigns_ipv6_addresses() {
    let cidrs = ClusterCidrs {
        pods: vec!["fd10:1::/56".parse().unwrap()],
        services: None,
        services6: Some("fd10:96::/124".parse().unwrap()),
        ..ClusterCidrs::default()
    };
    let of = |ipv4, ipv6| ClusterIps {
        ipv4,
        ipv6,
        has_default_family: true,
    };
    use RequestedAddress::{Any, AnyIfPossible, Given, Headless, None as Unused};
    let services = [
        with_address("any", of(Any, Unused)),
        with_address("both", of(Any, AnyIfPossible)),
        with_address("headless", of(Headless, Unused)),
    ];
    let nodes = [
        node("a1", None),
        Node {
            pod_cidr6: "fd10:1::/64".parse().ok(),
            ..node("a2", None)
        },
    ];
    let nodes = nodes.map(Arc::new).map(Object::Node).into_iter();
    let declared: Objects = nodes
        .chain(services.map(Arc::new).map(Object::Service))
        .collect();
    let completed = complete(&declared, &Allocations::default(), &cidrs);
    assert_eq!(completed.problems, Vec::<String>::new());
    let requests: Vec<_> = completed
        .objects
        .services
        .values()
        .map(|service| service.cluster_ips)
        .collect();
    let [first, second] =
        ["fd10:96::1", "fd10:96::2"].map(|address| Given(address.parse().unwrap()));
    assert_eq!(
        requests,
        [of(Unused, first), of(Unused, second), of(Unused, Headless)]
    );
    let given = |objects: &Objects| {
        objects
            .nodes
            .values()
            .map(|node| node.pod_cidr6.unwrap().to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        given(&completed.objects),
        ["fd10:1:0:1::/64", "fd10:1::/64"]
    );
    let again = complete(&declared, &completed.allocations, &cidrs);
    assert_eq!(
        (&again.objects, &again.allocations),
        (&completed.objects, &completed.allocations)
    );
}

#[test]
fn the_first_node_keeps_an_ipv6_cidr_that_two_nodes_declare() {
    let declares = |name: &str, range: &str| Node {
        pod_cidr6: Some(range.parse().unwrap()),
        ..node(name, None)
    };
    let declared = [
        declares("a1", "fd10:1:1::/64"),
        declares("a2", "fd10:1:1:0:8000::/65"),
        declares("a3", "fd99::/64"),
    ];
    let cidrs = ClusterCidrs {
        pods: [cidrs().pods, vec!["fd10:1::/32".parse().unwrap()]].concat(),
        ..cidrs()
    };
    let completed = complete(
        &declared
            .map(Arc::new)
            .map(Object::Node)
            .into_iter()
            .collect(),
        &Allocations::default(),
        &cidrs,
    );
    let given: Vec<bool> = completed
        .objects
        .nodes
        .values()
        .map(|node| node.pod_cidr6.is_some())
        .collect();
    assert_eq!(given, [true, false, true]);
    assert_eq!(completed.problems.len(), 2);
    assert!(
        completed.problems[0].contains("overlaps fd10:1:1::/64 of node a1"),
        "{:?}",
        completed.problems
    );
    assert!(
        completed.problems[1].contains("fd99::/64, which is outside of --pod-cidr"),
        "{:?}",
        completed.problems
    );
}

/// A service of type `NodePort` with these ports: number, protocol and requested node port.
fn with_ports(name: &str, ports: &[(u16, Protocol, Option<u16>)]) -> Service {
    let number = |number: u16| NonZeroU16::new(number).unwrap();
    let ports = ports.iter().map(|(port, protocol, node_port)| ServicePort {
        name: format!("{port}-{protocol}"),
        protocol: *protocol,
        port: number(*port),
        target: TargetPort::Number(number(*port)),
        node_port: node_port.map_or(RequestedNodePort::Any, |port| {
            RequestedNodePort::Given(number(port))
        }),
    });
    Service {
        ports: ports.collect(),
        ..service(name, RequestedAddress::Headless)
    }
}

/// Returns node ports by service and port. 0 means none.
fn node_ports(objects: &Objects) -> BTreeMap<String, u16> {
    let ports = objects.services.iter().flat_map(|(name, service)| {
        service.ports.iter().map(|port| {
            (
                format!("{}:{}", name.name, port.name),
                port.node_port.given().map_or(0, NonZeroU16::get),
            )
        })
    });
    ports.collect()
}

#[test]
fn a_requested_node_port_is_not_assigned_to_another_service() {
    use Protocol::{Tcp, Udp};
    let mut declared = [
        with_ports("a", &[(53, Tcp, None), (53, Udp, None), (80, Tcp, None)]),
        with_ports("b", &[(53, Tcp, None), (53, Udp, Some(30_086))]),
        with_ports(
            "c",
            &[
                (80, Tcp, Some(30_086)),
                (81, Tcp, Some(8080)),
                (82, Tcp, None),
            ],
        ),
        with_ports("d", &[(80, Tcp, None), (81, Tcp, Some(30_000))]),
    ];
    declared[3].ports[0].node_port = RequestedNodePort::None;
    let completed = complete(&services(declared), &Allocations::default(), &cidrs());
    let expected = [
        ("a:53-TCP", 30_087),
        ("a:53-UDP", 30_087),
        ("a:80-TCP", 30_088),
        ("b:53-TCP", 30_086),
        ("b:53-UDP", 30_086),
        ("c:80-TCP", 0),
        ("c:81-TCP", 0),
        ("c:82-TCP", 30_089),
        ("d:80-TCP", 0),
        ("d:81-TCP", 30_000),
    ];
    assert_eq!(
        node_ports(&completed.objects),
        expected
            .map(|(port, number)| (port.to_owned(), number))
            .into()
    );
    assert_eq!(
        completed.problems,
        [
            "service shop/c requests nodePort 30086, which service shop/b uses; use another port, or omit \
             nodePort",
            "service shop/c requests nodePort 8080, which is not in the range 30000-32767; use another port, \
             or omit nodePort",
        ]
    );
}

#[test]
fn a_health_check_port_must_be_a_free_node_port() {
    let checked = |name: &str, port: u16| {
        let health_check_port = NonZeroU16::new(port);
        let external = ExternalAccess {
            health_check_port,
            ..ExternalAccess::default()
        };
        Service {
            external,
            ..with_ports(name, &[(80, Protocol::Tcp, Some(30_080))])
        }
    };
    let declared = [
        checked("a", 30_080),
        checked("b", 30_100),
        checked("c", 30_100),
        checked("d", 80),
    ];
    let completed = complete(&services(declared), &Allocations::default(), &cidrs());
    let ports = completed
        .objects
        .services
        .values()
        .map(|service| service.external.health_check_port);
    assert_eq!(
        ports.collect::<Vec<_>>(),
        [None, NonZeroU16::new(30_100), None, None]
    );
    let problems: Vec<_> = completed
        .problems
        .iter()
        .filter(|problem| problem.contains("healthCheckNodePort"))
        .collect();
    assert_eq!(problems.len(), 3, "{problems:?}");
    assert!(problems[0].starts_with(
        "service shop/a requests healthCheckNodePort 30080, which service shop/a uses"
    ));
}

#[test]
fn a_service_without_a_free_node_port_is_a_problem() {
    // The service has one port more than the range, which is too small to have a reserve.
    let many: Vec<_> = (1..=16).map(|port| (port, Protocol::Tcp, None)).collect();
    let cidrs = ClusterCidrs {
        node_ports: "30000-30014".parse().unwrap(),
        ..cidrs()
    };
    let completed = complete(
        &services([with_ports("a", &many)]),
        &Allocations::default(),
        &cidrs,
    );
    let given: BTreeSet<u16> = node_ports(&completed.objects)
        .into_values()
        .filter(|number| *number > 0)
        .collect();
    assert_eq!(
        (given.len(), given.first(), given.last()),
        (15, Some(&30_000), Some(&30_014))
    );
    assert_eq!(completed.problems.len(), 1);
    assert!(
        completed.problems[0].contains("no nodePort for its port 16"),
        "{:?}",
        completed.problems
    );
}

fn any_services_with_ports() -> impl Strategy<Value = Objects> {
    let protocol = prop::sample::select(vec![Protocol::Tcp, Protocol::Udp]);
    let node_port = prop_oneof![3 => Just(None), 1 => (30_084_u16..30_092).prop_map(Some)];
    let port = (1_u16..4, protocol, node_port);
    let ports =
        proptest::collection::btree_map("[a-e]", proptest::collection::vec(port, 0..4), 0..6);
    (any::<bool>(), ports).prop_map(|(is_complete, declared)| {
        let declared = declared.into_iter().map(|(name, mut ports)| {
            ports.sort();
            ports.dedup_by_key(|(port, protocol, _)| (*port, *protocol));
            // Validated services have no duplicate node port for a protocol.
            let mut requested = BTreeSet::new();
            ports.retain(|(_, protocol, number)| {
                number.is_none_or(|number| requested.insert((*protocol, number)))
            });
            with_ports(&name, &ports)
        });
        Objects {
            is_complete,
            ..services(declared)
        }
    })
}

fn any_address<A: Copy + Debug + 'static>(
    numbered: impl Fn(u8) -> A + 'static,
) -> impl Strategy<Value = RequestedAddress<A>> {
    prop_oneof![
        3 => Just(RequestedAddress::Any),
        1 => Just(RequestedAddress::AnyIfPossible),
        1 => Just(RequestedAddress::Headless),
        2 => (0_u8..20).prop_map(move |last| RequestedAddress::Given(numbered(last))),
    ]
}

fn any_services() -> impl Strategy<Value = Objects> {
    let ipv4 = any_address(|last| Ipv4Addr::new(10, 96, 0, last));
    let ipv6 = any_address(|last| Ipv6Addr::new(0xfd10, 0x96, 0, 0, 0, 0, 0, last.into()));
    let cluster_ips = (ipv4, ipv6).prop_map(|(ipv4, ipv6)| ClusterIps {
        ipv4,
        ipv6,
        has_default_family: false,
    });
    let declared = proptest::collection::btree_map("[a-h][a-b]", cluster_ips, 0..16);
    declared.prop_map(|declared| {
        services(
            declared
                .into_iter()
                .map(|(name, cluster_ips)| with_address(&name, cluster_ips)),
        )
    })
}

fn is_any<A>(request: &RequestedAddress<A>) -> bool {
    matches!(
        request,
        RequestedAddress::Any | RequestedAddress::AnyIfPossible
    )
}

/// Returns the cluster IPs of all services.
fn cluster_ips(objects: &Objects) -> BTreeMap<(&NamespacedName, bool), IpAddr> {
    let services = objects.services.iter();
    let given = services.flat_map(|(name, service)| {
        service
            .cluster_ips
            .given()
            .map(move |address| ((name, address.is_ipv4()), address))
    });
    given.collect()
}

fn any_nodes() -> impl Strategy<Value = Objects> {
    let range = prop_oneof![
        3 => Just(None),
        1 => (0_u8..9, 22_u8..27).prop_map(|(third, len)| {
            Some(Ipv4Prefix::containing(Ipv4Addr::new(10, 1, third, 64), len).unwrap())
        }),
    ];
    let declared = proptest::collection::btree_map("[a-e][a-b]", range, 0..8);
    declared.prop_map(|declared| {
        let nodes = declared.into_iter().map(|(name, range)| Node {
            pod_cidr: range,
            ..node(&name, None)
        });
        nodes.map(Arc::new).map(Object::Node).collect()
    })
}

fn overlap(a: Ipv4Prefix, b: Ipv4Prefix) -> bool {
    a.contains(b.network()) || b.contains(a.network())
}

proptest! {
    /// No address is assigned twice, and an assigned address stays while its service needs one.
    #[test]
    fn addresses_are_unique_and_stay(history in proptest::collection::vec(any_services(), 1..6)) {
        let mut allocations = Allocations::default();
        for declared in history {
            let completed = complete(&declared, &allocations, &cidrs());
            let given = cluster_ips(&completed.objects);
            prop_assert_eq!(given.values().collect::<BTreeSet<_>>().len(), given.len());
            let request = |name| declared.services.get(name).map(|service| service.cluster_ips);
            for (name, address) in &allocations.cluster_ips {
                if request(name).is_some_and(|request| is_any(&request.ipv4)) {
                    prop_assert_eq!(given.get(&(name, true)), Some(&IpAddr::V4(*address)));
                }
            }
            for (name, address) in &allocations.cluster_ips6 {
                if request(name).is_some_and(|request| is_any(&request.ipv6)) {
                    prop_assert_eq!(given.get(&(name, false)), Some(&IpAddr::V6(*address)));
                }
            }
            // A second run changes nothing.
            let again = complete(&declared, &completed.allocations, &cidrs());
            prop_assert_eq!(&again, &completed);
            allocations = completed.allocations;
        }
    }

    /// The same for node ports, which the protocols of one service may share.
    #[test]
    fn node_ports_are_unique_and_stay(history in proptest::collection::vec(any_services_with_ports(), 1..6)) {
        let mut allocations = Allocations::default();
        for declared in history {
            let completed = complete(&declared, &allocations, &cidrs());
            let (mut owners, mut taken) = (BTreeMap::new(), BTreeSet::new());
            for (name, service) in &completed.objects.services {
                for port in &service.ports {
                    let Some(number) = port.node_port.given() else { continue };
                    prop_assert_eq!(owners.entry(number).or_insert(name), &name);
                    prop_assert!(taken.insert((port.protocol, number)), "{} of {}", number, name);
                }
            }
            for ((name, port), number) in &allocations.node_ports {
                let Some(service) = declared.services.get(name) else {
                    prop_assert_eq!(completed.allocations.node_ports.contains_key(&(name.clone(), *port)), !declared.is_complete);
                    continue;
                };
                let same_port = |found: &&ServicePort| found.port == *port;
                if service.ports.iter().any(|found| same_port(&found))
                    && service.ports.iter().filter(same_port).all(|found| found.node_port == RequestedNodePort::Any)
                    && service.ports.iter().all(|found| found.node_port.given() != Some(*number))
                {
                    let now = completed.objects.services[name].ports.iter().find(same_port);
                    prop_assert_eq!(now.and_then(|port| port.node_port.given()), Some(*number));
                }
            }
            let again = complete(&declared, &completed.allocations, &cidrs());
            prop_assert_eq!(&again, &completed);
            allocations = completed.allocations;
        }
    }

    /// The same for pod CIDRs, which never overlap.
    #[test]
    fn pod_cidrs_do_not_overlap_and_stay(history in proptest::collection::vec(any_nodes(), 1..6)) {
        let mut allocations = Allocations::default();
        for declared in history {
            let completed = complete(&declared, &allocations, &cidrs());
            let given: Vec<_> = completed.objects.nodes.values().filter_map(|node| node.pod_cidr).collect();
            for (at, range) in given.iter().enumerate() {
                prop_assert!(!given[at + 1..].iter().any(|other| overlap(*range, *other)), "{given:?}");
            }
            for (name, range) in &allocations.pod_cidrs {
                if declared.nodes.get(name).is_some_and(|node| node.pod_cidr.is_none()) {
                    prop_assert_eq!(completed.objects.nodes[name].pod_cidr.map(IpPrefix::V4), Some(*range));
                }
            }
            let again = complete(&declared, &completed.allocations, &cidrs());
            prop_assert_eq!((&again.objects, &again.allocations), (&completed.objects, &completed.allocations));
            allocations = completed.allocations;
        }
    }
}
