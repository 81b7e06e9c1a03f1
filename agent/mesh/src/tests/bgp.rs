//! Which BGP sessions node a1 has, and which routes it announces in them.

mod anycast;

use std::collections::BTreeMap;

use landbridge_bgp::{BgpPlan, Preference};
use landbridge_kvstore_schema::{
    AdvertisedAddresses, Aggregation, BgpAdvertisement, BgpAdvertisementEntry, BgpClusterConfig,
    BgpInstance, BgpInstanceOverride, BgpNodeOverride, BgpPeer, BgpPeerConfig, BgpRecordKind,
    Community, Drains, ExternalAccess, LabelExpression, LabelKey, LabelOperator, LandbridgeRecord,
    LocalBackend, LocalService, Protocol, Ramp, RoutableService, RouteAttributes, Selector,
    TrafficPolicy,
};

use super::announced_addresses::labelled_node;
use super::fixture::*;
use crate::{MapContents, Mesh, PassScope};

const HTTP: (&str, Protocol, u16) = ("http", Protocol::Tcp, 80);
const POD_CIDR: &str = "10.1.1.0/24";
const SERVICE: &str = "192.0.2.7/32";

fn record(kind: BgpRecordKind, name: &str, value: &impl LandbridgeRecord) -> Record {
    (kind.key(&object(name)).to_string(), value.encode())
}

fn has_label(key: &str) -> Selector {
    let expression = LabelExpression {
        key: LabelKey {
            source: None,
            key: key.to_owned(),
        },
        operator: LabelOperator::Exists,
        values: Vec::new(),
    };
    Selector {
        expressions: vec![expression],
    }
}

fn label(key: &str) -> BTreeMap<String, String> {
    [(key.to_owned(), String::new())].into()
}

fn cluster_config(name: &str, node_selector: Selector, local_asn: Option<u32>) -> Record {
    let peer = BgpPeer {
        name: "tor".to_owned(),
        address: "172.30.1.254".parse().unwrap(),
        asn: Some(65_000),
        config: Some(object("tor")),
    };
    let instance = BgpInstance {
        name: "main".to_owned(),
        local_asn,
        peers: vec![peer],
    };
    let config = BgpClusterConfig {
        node_selector,
        instances: vec![instance],
    };
    record(BgpRecordKind::ClusterConfig, name, &config)
}

/// Returns a peer config that selects the advertisements with the label `tor`, for IPv4 only.
fn peer_config() -> Record {
    let config = BgpPeerConfig {
        ipv4_advertisements: Some(has_label("tor")),
        ..BgpPeerConfig::default()
    };
    record(BgpRecordKind::PeerConfig, "tor", &config)
}

fn advertisement(
    name: &str,
    label_key: &str,
    addresses: AdvertisedAddresses,
    number: u32,
) -> Record {
    let attributes = RouteAttributes {
        communities: [Community::Standard(number)].into(),
        local_preference: Some(number),
    };
    let advertisement = BgpAdvertisement {
        labels: label(label_key),
        entries: vec![BgpAdvertisementEntry {
            addresses,
            attributes,
            aggregation: Aggregation::default(),
        }],
    };
    record(BgpRecordKind::Advertisement, name, &advertisement)
}

/// Returns a configuration that announces the pod CIDRs, and services with the label `public`.
fn configuration() -> Vec<Record> {
    let public_services = AdvertisedAddresses::LoadBalancerIps(has_label("public"));
    vec![
        cluster_config("all", Selector::default(), Some(64_512)),
        peer_config(),
        advertisement("pods", "tor", AdvertisedAddresses::PodCidrs, 1),
        advertisement("services", "tor", public_services, 2),
    ]
}

fn service(
    label_key: &str,
    traffic: TrafficPolicy,
    backend: Option<(&str, LocalBackend)>,
) -> Record {
    let addresses = [ip("192.0.2.7"), ip("2001:db8::7")];
    let routable = RoutableService {
        labels: label(label_key),
        load_balancer_ips: addresses.into(),
        external_ips: [ip("192.0.2.8")].into(),
        ..RoutableService::default()
    };
    let service = LocalService {
        ports: vec![local_port(HTTP)],
        external: ExternalAccess {
            addresses: addresses.into(),
            routable: Some(Box::new(routable)),
            traffic,
            ..ExternalAccess::default()
        },
        backends: backend
            .into_iter()
            .map(|(address, backend)| (ip(address), backend))
            .collect(),
        ..LocalService::default()
    };
    local_service("shop/web", &service)
}

fn drain_of(node: &str) -> Record {
    let drains = Drains {
        nodes: [(object(node), Ramp::constant(0))].into(),
        ..Drains::default()
    };
    (Drains::key().to_string(), drains.encode())
}

fn plan(records: impl IntoIterator<Item = Record>) -> BgpPlan {
    let mut mesh = mesh_with_nodes(records);
    assert_eq!(mesh.bgp_plan(), None, "the maps have not been computed yet");
    mesh.desired();
    mesh.bgp_plan().unwrap()
}

/// Returns the prefixes of all sessions. A fallback has a tilde, and a last resort a question mark.
fn prefixes(plan: &BgpPlan) -> Vec<String> {
    let routes = plan
        .sessions
        .values()
        .flat_map(|session| session.routes.iter());
    routes
        .map(|(prefix, route)| match route.preference {
            Preference::Normal => prefix.to_string(),
            Preference::Fallback => format!("{prefix}~"),
            Preference::LastResort => format!("{prefix}?"),
            Preference::Forwarding | Preference::Unhealthy => panic!("{route:?}"),
        })
        .collect()
}

#[test]
fn a_service_is_announced_as_well_as_this_node_can_serve_it() {
    use TrafficPolicy::{Cluster, Local};

    let ready = ready_backend(&[HTTP]);
    let terminating = LocalBackend {
        ready: false,
        terminating: true,
        ..ready.clone()
    };
    let last_resort = "192.0.2.7/32?";
    let exclusion = (
        "node.kubernetes.io/exclude-from-external-load-balancers",
        "",
    );
    let excluded = || labelled_node("a1", &[exclusion]);
    let cases = [
        (vec![service("public", Cluster, None)], Some(SERVICE)),
        (
            vec![service("public", Cluster, None), excluded()],
            Some("192.0.2.7/32~"),
        ),
        (
            vec![service("public", Cluster, None), excluded(), drain_of("a1")],
            Some(last_resort),
        ),
        (vec![service("private", Cluster, None)], None),
        (
            vec![service("public", Cluster, None), drain_of("a1")],
            Some(last_resort),
        ),
        (
            vec![service("public", Cluster, None), drain_of("a2")],
            Some(SERVICE),
        ),
        (
            vec![service("public", Local, Some(("10.1.1.7", ready.clone())))],
            Some(SERVICE),
        ),
        (
            vec![service("public", Local, Some(("10.1.1.7", terminating)))],
            Some(last_resort),
        ),
        (
            vec![service("public", Local, Some(("10.1.2.7", ready)))],
            None,
        ),
        (vec![service("public", Local, None), drain_of("a1")], None),
    ];

    for (index, (records, service_route)) in cases.into_iter().enumerate() {
        let plan = plan(configuration().into_iter().chain(records));

        let expected: Vec<_> = [POD_CIDR].into_iter().chain(service_route).collect();
        assert_eq!(prefixes(&plan), expected, "case {index}");
    }
}

#[test]
fn routers_prefer_the_nodes_that_serve_all_services_of_a_shared_address() {
    let cases = [("10.1.1.7", SERVICE), ("10.1.2.7", "192.0.2.7/32?")];

    for (backend, expected) in cases {
        let backend = Some((backend, ready_backend(&[HTTP])));
        let (key, value) = service("public", TrafficPolicy::Local, backend);
        let services = [
            (key.replace("shop/web", "mail/smtp"), value),
            service("public", TrafficPolicy::Cluster, None),
        ];

        let plan = plan(configuration().into_iter().chain(services));
        assert_eq!(prefixes(&plan), [POD_CIDR, expected]);
    }
}

#[test]
fn a_service_that_does_not_fit_into_the_maps_is_not_announced() {
    let service = service("public", TrafficPolicy::Cluster, None);
    let mut mesh = mesh_with_nodes(configuration().into_iter().chain([service]));
    mesh.settings_mut().limits.services = 3;
    mesh.desired();

    assert_eq!(prefixes(&mesh.bgp_plan().unwrap()), [POD_CIDR]);
}

#[test]
fn no_service_gets_the_port_of_the_routers() {
    let service = LocalService {
        ports: vec![local_port(("bgp", Protocol::Tcp, 179))],
        external: ExternalAccess {
            addresses: [ip("172.30.1.254")].into(),
            ..ExternalAccess::default()
        },
        ..LocalService::default()
    };
    let mut mesh = mesh_with_nodes([local_service("shop/web", &service)]);
    let has_frontend = |maps: &MapContents| maps.services.keys().any(|key| key.port == [0, 179]);
    let maps = mesh.desired();
    assert!(has_frontend(&maps));

    for record in configuration() {
        put(&mut mesh, &record).unwrap();
    }
    assert!(!has_frontend(&mesh.desired()));
}

#[test]
fn a_router_that_gets_no_advertisement_is_a_problem() {
    for (label_key, problem_count) in [("tor", 0), ("typo", 1)] {
        let plan = plan([
            cluster_config("all", Selector::default(), Some(64_512)),
            peer_config(),
            advertisement("pods", label_key, AdvertisedAddresses::PodCidrs, 1),
        ]);

        assert_eq!(plan.sessions.len(), 1);
        assert_eq!(plan.problems.len(), problem_count, "{:?}", plan.problems);
    }
}

#[test]
fn overlapping_advertisements_combine_their_attributes() {
    let all_services = || AdvertisedAddresses::LoadBalancerIps(Selector::default());
    let mut records = configuration();
    records.push(service("public", TrafficPolicy::Cluster, None));
    records.push(advertisement("more", "tor", all_services(), 7));
    records.push(advertisement("unselected", "spine", all_services(), 9));

    let plan = plan(records);

    let session = plan.sessions.values().next().unwrap();
    let attributes = &session.routes[&SERVICE.parse().unwrap()].attributes;
    assert_eq!(
        attributes.communities,
        [2, 7].map(Community::Standard).into()
    );
    assert_eq!(attributes.local_preference, Some(7));
}

#[test]
fn a_session_that_cannot_be_set_up_is_a_problem() {
    let for_all = |name, asn| cluster_config(name, Selector::default(), asn);
    let cases = [
        (
            vec![
                cluster_config("other", has_label("rack"), Some(1)),
                peer_config(),
            ],
            0,
            None,
        ),
        (
            vec![for_all("all", Some(1))],
            0,
            Some("CiliumBGPPeerConfig tor is missing"),
        ),
        (
            vec![for_all("all", None), peer_config()],
            0,
            Some("has no AS number"),
        ),
        (
            vec![
                for_all("one", Some(1)),
                for_all("two", Some(2)),
                peer_config(),
                advertisement("pods", "tor", AdvertisedAddresses::PodCidrs, 1),
            ],
            1,
            Some("configured twice"),
        ),
    ];

    for (records, session_count, problem) in cases {
        let plan = plan(records);

        assert_eq!(plan.sessions.len(), session_count, "{plan:?}");
        assert_eq!(
            plan.problems.len(),
            usize::from(problem.is_some()),
            "{plan:?}"
        );
        assert!(
            problem.is_none_or(|text| plan.problems[0].contains(text)),
            "{plan:?}"
        );
    }
}

#[test]
fn only_the_nodes_own_override_applies() {
    let overrides = BgpInstanceOverride {
        router_id: "10.9.9.9".parse().ok(),
        local_asn: Some(4_200_000_001),
        local_addresses: [("tor".to_owned(), ip("10.9.9.9"))].into(),
    };
    let node_override = BgpNodeOverride {
        instances: [("main".to_owned(), overrides)].into(),
    };

    for (node, asn, router_id) in [
        ("a1", 4_200_000_001, "10.9.9.9"),
        ("a2", 64_512, "172.30.1.1"),
    ] {
        let mut records = configuration();
        records.push(record(BgpRecordKind::NodeOverride, node, &node_override));

        let (id, session) = plan(records).sessions.pop_first().unwrap();

        assert_eq!(session.settings.local_asn, asn);
        assert_eq!(session.settings.router_id.to_string(), router_id);
        assert_eq!(id.local_address.is_some(), node == "a1");
    }
}

/// The agent computes the plan only after a pass that has done more than change single entries.
#[test]
fn every_change_of_the_routes_widens_the_pass() {
    let public = service("public", TrafficPolicy::Cluster, None);
    let local = service("public", TrafficPolicy::Local, None);
    let changes: [(&Record, bool); 7] = [
        (&public, true),
        (&drain_of("a1"), true),
        (&drain_of("a1"), false),
        (&local, true),
        (&public, true),
        (&public, false),
        (&peer_config(), false),
    ];

    let mut mesh: Mesh = mesh_with_nodes(configuration());
    let mut maps: MapContents = mesh.desired();
    for (record, exists) in changes {
        let previous_plan = mesh.bgp_plan();
        if exists {
            put(&mut mesh, record).unwrap();
        } else {
            delete(&mut mesh, record);
        }

        let pass = mesh.pass(&maps);

        assert_ne!(mesh.bgp_plan(), previous_plan, "{}", record.0);
        assert_ne!(pass.scope, PassScope::Entries, "{}", record.0);
        maps = mesh.desired();
    }
}

#[test]
fn a_deleted_node_announces_nothing() {
    let mut mesh = mesh_with_nodes(configuration());

    delete(&mut mesh, &node("a", "a1", "172.30.1.1", POD_CIDR));
    mesh.desired();

    assert_eq!(mesh.bgp_plan(), Some(BgpPlan::default()));
}

#[test]
fn an_unreadable_record_leaves_the_routes_alone() {
    let mut mesh = mesh_with_nodes(configuration());
    mesh.desired();
    let previous_plan = mesh.bgp_plan();

    let (key, _) = peer_config();
    assert!(mesh.apply(&key, Some(b"{")).is_err());

    assert_eq!(mesh.bgp_plan(), previous_plan);
}

#[test]
fn a_cluster_ip_follows_the_internal_traffic_policy() {
    use TrafficPolicy::{Cluster, Local};

    let cases = [
        (Cluster, Local, "10.1.2.7", vec!["10.96.0.7/32"]),
        (Local, Cluster, "10.1.2.7", vec![]),
        (Local, Cluster, "10.1.1.7", vec!["10.96.0.7/32"]),
    ];

    for (internal_policy, external_policy, backend, expected) in cases {
        let routable = RoutableService {
            cluster_ips: [ip("10.96.0.7")].into(),
            ..RoutableService::default()
        };
        let service = LocalService {
            addresses: [ip("10.96.0.7")].into(),
            ports: vec![local_port(HTTP)],
            traffic: internal_policy,
            external: ExternalAccess {
                serves_cluster_ips: true,
                routable: Some(Box::new(routable)),
                traffic: external_policy,
                ..ExternalAccess::default()
            },
            backends: [(ip(backend), ready_backend(&[HTTP]))].into(),
            ..LocalService::default()
        };
        let cluster_ips = AdvertisedAddresses::ClusterIps(Selector::default());

        let plan = plan([
            cluster_config("all", Selector::default(), Some(64_512)),
            peer_config(),
            advertisement("services", "tor", cluster_ips, 1),
            local_service("shop/web", &service),
        ]);

        assert_eq!(prefixes(&plan), expected, "{internal_policy:?} {backend}");
    }
}

#[test]
fn only_addresses_that_every_node_serves_are_aggregated() {
    let entry = BgpAdvertisementEntry {
        addresses: AdvertisedAddresses::LoadBalancerIps(Selector::default()),
        attributes: RouteAttributes::default(),
        aggregation: Aggregation {
            ipv4_length: Some(24),
            ipv6_length: None,
        },
    };
    let advertisement = BgpAdvertisement {
        labels: label("tor"),
        entries: vec![entry],
    };
    let cases = [
        (TrafficPolicy::Cluster, "a2", "192.0.2.0/24"),
        (TrafficPolicy::Cluster, "a1", "192.0.2.0/24?"),
        (TrafficPolicy::Local, "a2", SERVICE),
    ];

    for (traffic, drained_node, expected) in cases {
        let backend = ("10.1.1.7", ready_backend(&[HTTP]));
        let plan = plan([
            cluster_config("all", Selector::default(), Some(64_512)),
            peer_config(),
            record(BgpRecordKind::Advertisement, "all", &advertisement),
            service("public", traffic, Some(backend)),
            drain_of(drained_node),
        ]);

        assert_eq!(prefixes(&plan), [expected]);
    }
}
