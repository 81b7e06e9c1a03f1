//! Which names cluster a serves, and how well.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    BackendPort, DnsTarget, Gateway, Listener, ListenerProtocol, LocalBackend, LocalService,
    NameHealth, NamespacedName, ObjectName, Route, RouteBackend, RouteParent, RouteRule,
    ServiceDns,
};

use super::parse;
use crate::fuzz::settings;
use crate::{Claims, LocalCluster};

const NAME: &str = "www.mesh.example";
/// The node that is unreachable.
const NODE_WITHOUT_AGENT: &str = "a8";
const DEAD_NODE: &str = "dead";

#[derive(Default)]
struct Cluster {
    services: BTreeMap<NamespacedName, LocalService>,
    gateways: BTreeMap<NamespacedName, Gateway>,
    routes: Vec<(String, Route)>,
}

impl Cluster {
    /// Adds a service with an external address, and a ready backend on each of `nodes`.
    fn service(&mut self, name: &str, nodes: &[&str]) -> &mut LocalService {
        let service = self.services.entry(parse(name)).or_default();
        service.external.addresses = [parse("192.0.2.1")].into();

        for (number, node) in nodes.iter().enumerate() {
            let backend = LocalBackend {
                node: Some(parse(node)),
                ports: BTreeMap::new(),
                ready: true,
                serving: true,
                terminating: false,
                hints: None,
            };
            service
                .backends
                .insert(parse(&format!("10.1.0.{number}")), backend);
        }
        service
    }

    fn named_service(&mut self, name: &str, dns_name: &str, nodes: &[&str]) -> &mut LocalService {
        let service = self.service(name, nodes);
        let dns = service
            .external
            .dns
            .get_or_insert_with(Box::<ServiceDns>::default);
        dns.names.insert(parse(dns_name));
        service
    }

    /// Adds the Gateway `<namespace>/door` with one listener.
    fn gateway(&mut self, namespace: &str, listener_name: &str, hostname: &str) {
        let listener = Listener {
            name: listener_name.to_owned(),
            port: 80,
            protocol: ListenerProtocol::Http,
            hostname: hostname.to_owned(),
            certificates: Vec::new(),
            client_cas: Vec::new(),
            accepts_any_client: false,
        };
        let gateway = Gateway {
            service: "door".to_owned(),
            listeners: vec![listener],
            ..Gateway::default()
        };

        let name = format!("{namespace}/door");
        self.gateways.insert(parse(&name), gateway);
        self.service(&name, &["a1"]);
    }

    /// Attaches a route for [`NAME`] to the Gateway `infra/door`.
    fn route(&mut self, namespace: &str, backends: &[&str]) {
        let backend = |service: &&str| RouteBackend {
            weight: 1,
            port: Some(BackendPort {
                service: parse(service),
                port: 80,
                is_udp: false,
            }),
            ..RouteBackend::default()
        };
        let route = Route {
            parents: vec![RouteParent::Listener {
                gateway: parse("infra/door"),
                listener: "http".to_owned(),
                hostnames: vec![NAME.to_owned()],
            }],
            rules: vec![RouteRule {
                backends: backends.iter().map(backend).collect(),
                ..RouteRule::default()
            }],
            ..Route::default()
        };
        self.routes
            .push((format!("HTTPRoute/{namespace}/site"), route));
    }

    fn claims(&self) -> Claims {
        let cluster = LocalCluster {
            name: &parse("a"),
            services: &self
                .services
                .iter()
                .map(|(name, service)| (name.clone(), service))
                .collect(),
            gateways: self
                .gateways
                .iter()
                .map(|(name, gateway)| (name.clone(), gateway))
                .collect(),
            routes: self
                .routes
                .iter()
                .map(|(name, route)| (name.clone(), route))
                .collect(),
            is_node_out: &|node: &ObjectName| node.as_str() == DEAD_NODE,
            has_agent: &|node: &ObjectName| node.as_str() != NODE_WITHOUT_AGENT,
        };
        cluster.claims(&settings())
    }
}

#[test]
fn no_kind_of_object_takes_the_name_of_another_namespace() {
    let attempts: [fn(&mut Cluster); 6] = [
        |cluster| _ = cluster.named_service("evil/web", NAME, &["a1"]),
        |cluster| _ = cluster.named_service("shop/web", "pay.shop.mesh.example", &["a1"]),
        |cluster| _ = cluster.named_service("shop/web", "*.mesh.example", &["a1"]),
        |cluster| cluster.gateway("evil", "http", NAME),
        |cluster| cluster.gateway("shop", "evil/set/http", NAME),
        |cluster| {
            cluster.gateway("infra", "http", "");
            cluster.route("evil", &[]);
        },
    ];

    for (index, attempt) in attempts.into_iter().enumerate() {
        let mut cluster = Cluster::default();
        attempt(&mut cluster);

        assert!(cluster.claims().record.names.is_empty(), "{index}");
    }
}

#[test]
fn a_second_service_that_cannot_serve_does_not_take_a_working_name() {
    let faults: [fn(&mut LocalService); 3] = [
        |service| service.external.addresses.clear(),
        |service| service.backends.clear(),
        |service| {
            service.external.dns.as_mut().unwrap().target = Some(DnsTarget::Alias(parse(NAME)));
        },
    ];
    let working_entries: [fn(&mut Cluster); 2] = [
        |cluster| _ = cluster.named_service("shop/site", NAME, &["a1"]),
        |cluster| {
            cluster.gateway("infra", "http", "");
            cluster.route("shop", &[]);
        },
    ];

    for add_working_entry in working_entries {
        for (index, add_fault) in faults.iter().enumerate() {
            // This name comes first in the alphabet.
            let mut cluster = Cluster::default();
            add_fault(cluster.named_service("shop/api", NAME, &["a1"]));
            add_working_entry(&mut cluster);

            let claims = cluster.claims();
            let problems = claims.problems.summary();

            let health = claims.record.names.get(NAME).map(|served| served.health);
            assert_eq!(health, Some(NameHealth::Serving), "{index}");
            assert_eq!(problems.len(), 1, "{problems:?}");
            assert!(
                problems[0].ends_with("remove it from Service shop/api"),
                "{problems:?}"
            );
        }
    }
}

#[test]
fn a_name_that_is_not_answered_has_a_reason() {
    let mut cluster = Cluster::default();
    cluster.named_service("evil/web", NAME, &["a1"]);
    cluster.named_service("shop/far", "www.example.org", &["a1"]);
    cluster.named_service("shop/ns", "ns.infra.mesh.example", &["a1"]);
    cluster
        .named_service("shop/web", "x.shop.mesh.example", &["a1"])
        .external
        .addresses
        .clear();
    cluster.gateway("shop", "http", "shop.example.org");

    let problems = cluster.claims().problems.summary();

    let expected = [
        "is not in the zone",
        "give it to namespace evil in cluster a",
        "has no address",
        "belongs to a name server",
    ];
    assert_eq!(problems.len(), expected.len(), "{problems:?}");
    for expected in expected {
        let is_reported = problems.iter().any(|problem| problem.contains(expected));
        assert!(is_reported, "{expected}: {problems:?}");
    }
}

#[test]
fn the_health_of_a_gateway_is_that_of_the_owners_routes() {
    let cases: [(&[&str], NameHealth); 6] = [
        (&[], NameHealth::Serving),
        (&["shop/up", "shop/global"], NameHealth::Serving),
        (&["shop/global"], NameHealth::Forwarding),
        (&["shop/up", "shop/dead"], NameHealth::Degraded),
        (&["shop/dead"], NameHealth::Down),
        (&["shop/missing"], NameHealth::Down),
    ];

    for (backends, expected) in cases {
        let mut cluster = Cluster::default();
        cluster.service("shop/up", &["a1"]);
        cluster.service("shop/dead", &[DEAD_NODE]);
        cluster.service("shop/global", &[]).global = true;
        cluster.gateway("infra", "http", "");
        cluster.route("evil", &["evil/missing"]);
        cluster.route("shop", backends);

        let served = &cluster.claims().record.names[NAME];
        assert_eq!(served.health, expected, "{backends:?}");
        assert_eq!(served.backend.is_some(), backends.len() == 1);

        cluster.service("infra/door", &[DEAD_NODE]);
        assert_eq!(cluster.claims().record.names[NAME].health, NameHealth::Down);
    }
}

#[test]
fn a_gateway_is_degraded_if_no_agent_watches_a_proxy() {
    let cases: [(&[&str], NameHealth); 3] = [
        (&[NODE_WITHOUT_AGENT, "a1"], NameHealth::Serving),
        (&[NODE_WITHOUT_AGENT, DEAD_NODE], NameHealth::Degraded),
        (&[NODE_WITHOUT_AGENT], NameHealth::Degraded),
    ];

    for (proxy_nodes, expected) in cases {
        let mut cluster = Cluster::default();
        cluster.gateway("infra", "http", "");
        cluster.route("shop", &[]);
        cluster
            .service("infra/door", proxy_nodes)
            .external
            .addresses
            .insert(parse("192.0.2.1"));

        assert_eq!(
            cluster.claims().record.names[NAME].health,
            expected,
            "{proxy_nodes:?}"
        );
    }
}

#[test]
fn too_few_healthy_backends_lower_the_capacity() {
    let mut cluster = Cluster::default();
    let service = cluster.named_service("shop/web", NAME, &["a1", "a1", DEAD_NODE, DEAD_NODE]);
    service.balance.failover.min_healthy_percent = 70;

    assert_eq!(cluster.claims().record.names[NAME].capacity, 714);
}

#[test]
fn a_namespace_cannot_crowd_out_another() {
    let mut cluster = Cluster::default();
    for number in 0..2000 {
        cluster.named_service("shop/web", &format!("a{number}.shop.mesh.example"), &["a1"]);
    }
    cluster.named_service("bank/pay", "pay.shop.mesh.example", &["a1"]);

    let claims = cluster.claims();

    assert!(claims.record.names.contains_key("pay.shop.mesh.example"));
    assert!(claims.problems.summary()[0].starts_with("namespace shop has more than 500 DNS names"));
}

#[test]
fn a_gateway_that_answers_only_with_errors_is_down() {
    let mut without_routes = Cluster::default();
    without_routes.gateway("shop", "http", NAME);

    let mut with_invalid_backend = Cluster::default();
    with_invalid_backend.gateway("infra", "http", "");
    with_invalid_backend.route("shop", &["shop/web"]);
    with_invalid_backend.routes[0].1.rules[0].backends[0].port = None;

    for cluster in [without_routes, with_invalid_backend] {
        assert_eq!(cluster.claims().record.names[NAME].health, NameHealth::Down);
    }
}
