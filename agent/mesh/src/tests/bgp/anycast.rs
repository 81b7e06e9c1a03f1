//! How the backends of global services and Gateways change the routes of node a1.

use landbridge_kvstore_schema::{
    BackendPort, BalanceAlgorithm, ForwardingMode, Gateway, Route, RouteBackend, RouteParent,
    RouteRule, RoutingKey,
};

use super::*;

const IN_A: &str = "10.1.2.7";
const IN_B: &str = "10.2.1.7";

/// Returns a global service with direct server return and Maglev, and with these local backends.
fn movable_service(backends: &[&str]) -> LocalService {
    let (key, value) = service("public", TrafficPolicy::Cluster, None);
    let mut service = LocalService::decode(&key, &value).unwrap();

    service.global = true;
    service.balance.algorithm = BalanceAlgorithm::Maglev;
    service.balance.forwarding_mode = Some(ForwardingMode::Dsr);
    for address in backends {
        service.backends.insert(ip(address), ready_backend(&[HTTP]));
    }
    service
}

fn backend_in_b() -> Record {
    service_record("b", "shop/web", &[(IN_B, vec![HTTP])])
}

fn set_weights(service: &mut LocalService, of_a: u32, of_b: u32) {
    service.balance.weights = [(cluster("a"), of_a), (cluster("b"), of_b)].into();
}

fn use_snat(service: &mut LocalService) {
    service.balance.forwarding_mode = Some(ForwardingMode::Snat);
}

fn route_of(mesh: &Mesh) -> Option<landbridge_bgp::Route> {
    let (_, session) = mesh.bgp_plan().unwrap().sessions.pop_first().unwrap();
    session.routes.get(&SERVICE.parse().unwrap()).cloned()
}

fn route_with(records: Vec<Record>, lost_nodes: &[(&str, &str)]) -> Option<landbridge_bgp::Route> {
    let mut mesh = mesh_with_nodes(configuration().into_iter().chain(records));
    mesh.settings_mut().dsr.clusters = [cluster("b")].into();
    mesh.set_reachability(&unreachable(lost_nodes));
    mesh.desired();
    route_of(&mesh)
}

#[test]
fn a_node_that_warms_up_holds_back_only_routes_whose_connections_can_move() {
    let mut with_snat = movable_service(&[IN_A]);
    use_snat(&mut with_snat);

    for (service, expected) in [
        (movable_service(&[IN_A]), Preference::Fallback),
        (with_snat, Preference::Normal),
    ] {
        let (key, _) = super::service("public", TrafficPolicy::Cluster, None);
        let mut plan = plan(configuration().into_iter().chain([(key, service.encode())]));

        plan.hold_back_movable_routes();

        let (_, session) = plan.sessions.pop_first().unwrap();
        let preference_of = |prefix: &str| session.routes[&prefix.parse().unwrap()].preference;
        assert_eq!(preference_of(SERVICE), expected);
        assert_eq!(preference_of(POD_CIDR), Preference::Normal);
    }
}

#[test]
fn a_route_says_where_the_connections_go() {
    use Preference::{Forwarding, Normal, Unhealthy};

    type Change = fn(&mut LocalService);
    let unchanged: Change = |_| {};
    let prefer_b: Change = |service| service.balance.failover.order = vec![cluster("b")];
    let not_global: Change = |service| service.global = false;
    let a2 = ("a", "a2");
    let b1 = ("b", "b1");

    // Each row has the backends, a change of the service, the lost nodes and the preference.
    let rows: [(&[&str], Change, &[_], _); 12] = [
        (&[IN_A, IN_B], unchanged, &[], Some(Normal)),
        (&[IN_A, IN_B], unchanged, &[b1], Some(Normal)),
        (&[IN_B], unchanged, &[], Some(Forwarding)),
        (&[IN_A, IN_B], unchanged, &[a2], Some(Forwarding)),
        (&[IN_A, IN_B], prefer_b, &[], Some(Forwarding)),
        (&[IN_A, IN_B], prefer_b, &[b1], Some(Normal)),
        (
            &[IN_A, IN_B],
            |it| set_weights(it, 0, 1),
            &[],
            Some(Forwarding),
        ),
        (&[IN_B], use_snat, &[], Some(Normal)),
        (&[IN_B], unchanged, &[b1], Some(Unhealthy)),
        (&[IN_B], use_snat, &[b1], Some(Unhealthy)),
        (&[], unchanged, &[], None),
        (&[], not_global, &[], Some(Normal)),
    ];

    for (index, (backends, change, lost_nodes, expected)) in rows.into_iter().enumerate() {
        let mut service = movable_service(if backends.contains(&IN_A) {
            &[IN_A]
        } else {
            &[]
        });
        change(&mut service);
        let mut records = vec![local_service("shop/web", &service)];
        records.extend(backends.contains(&IN_B).then(backend_in_b));

        let route = route_with(records, lost_nodes);
        assert_eq!(route.map(|route| route.preference), expected, "row {index}");
    }
}

#[test]
fn the_nodes_in_service_divide_the_weight_of_their_cluster() {
    let weight = |of_a, has_dsr: bool, drain: Option<Record>| {
        let mut service = movable_service(&[IN_A]);
        set_weights(&mut service, of_a, 10);
        if !has_dsr {
            use_snat(&mut service);
        }

        let records = [local_service("shop/web", &service), backend_in_b()];
        route_with(records.into_iter().chain(drain).collect(), &[])
            .unwrap()
            .weight
    };

    assert_eq!(weight(90, true, None), Some(450_000));
    assert_eq!(weight(90, true, Some(drain_of("a2"))), Some(900_000));
    assert_eq!(weight(0, true, None), Some(1));
    assert_eq!(weight(90, false, None), None);
}

#[test]
fn routes_stay_the_same_if_a_peers_backends_need_snat() {
    let mut service = movable_service(&[]);
    set_weights(&mut service, 90, 10);
    let in_c = service_record("c", "shop/web", &[("10.3.1.7", vec![HTTP])]);

    let route = route_with(
        vec![local_service("shop/web", &service), backend_in_b(), in_c],
        &[],
    )
    .unwrap();

    assert_eq!(route.preference, Preference::Normal);
    assert_eq!(route.weight, None);
}

#[test]
fn a_failed_service_does_not_move_an_address_that_it_shares() {
    let failed = local_service("mail/smtp", &movable_service(&[]));
    let mut working = movable_service(&[IN_A]);
    working.ports = vec![local_port(("http", Protocol::Tcp, 8080))];

    let route = route_with(vec![failed, local_service("shop/web", &working)], &[]);

    assert_eq!(route.unwrap().preference, Preference::Normal);
}

/// Returns a route of the Gateway `shop/door` to the service of the same `name`, or without a valid
/// backend if that is `invalid`.
fn route_to(name: &str) -> Record {
    let port = BackendPort {
        service: named(&format!("shop/{name}")),
        port: 80,
        is_udp: false,
    };
    let backend = RouteBackend {
        weight: 1,
        port: (name != "invalid").then_some(port),
        ..RouteBackend::default()
    };
    let route = Route {
        parents: vec![RouteParent::Listener {
            gateway: named("shop/door"),
            listener: "http".to_owned(),
            hostnames: Vec::new(),
        }],
        rules: vec![RouteRule {
            backends: vec![backend],
            ..RouteRule::default()
        }],
        ..Route::default()
    };

    let key = RoutingKey::Route(format!("HTTPRoute/shop/{name}"));
    (key.to_string(), route.encode())
}

fn plain_service(name: &str, cluster_ip: &str, backend: Option<&str>) -> Record {
    let backends = backend.map(|address| (ip(address), ready_backend(&[HTTP])));
    let service = LocalService {
        addresses: vec![ip(cluster_ip)],
        ports: vec![local_port(HTTP)],
        backends: backends.into_iter().collect(),
        ..LocalService::default()
    };
    local_service(&format!("shop/{name}"), &service)
}

#[test]
fn a_gateway_is_unhealthy_while_none_of_its_routes_works() {
    use Preference::{Normal, Unhealthy};

    let gateway = Gateway {
        service: "web".to_owned(),
        ..Gateway::default()
    };
    let proxy = ("10.1.1.7", ready_backend(&[HTTP]));
    let records = [
        (
            RoutingKey::Gateway(named("shop/door")).to_string(),
            gateway.encode(),
        ),
        service("public", TrafficPolicy::Local, Some(proxy)),
        plain_service("cart", "10.96.0.1", None),
        plain_service("shelf", "10.96.0.2", Some("10.1.2.8")),
    ];
    let mut mesh = mesh_with_nodes(configuration().into_iter().chain(records));
    mesh.set_endpoints([(ip("10.1.1.7"), endpoint("shop/door.gateway.a1", 7))].into());
    mesh.desired();
    assert_eq!(route_of(&mesh).unwrap().preference, Normal);

    let steps = [
        (route_to("invalid"), Unhealthy),
        (route_to("cart"), Unhealthy),
        (plain_service("cart", "10.96.0.1", Some(IN_A)), Normal),
        (plain_service("cart", "10.96.0.1", None), Unhealthy),
        (route_to("shelf"), Normal),
    ];
    for (record, expected) in steps {
        let maps = mesh.desired();
        put(&mut mesh, &record).unwrap();

        // The agent computes the routes only after a pass that has done more than change single entries.
        assert_ne!(mesh.pass(&maps).scope, PassScope::Entries, "{}", record.0);
        assert_eq!(
            route_of(&mesh).unwrap().preference,
            expected,
            "{}",
            record.0
        );
    }
}
