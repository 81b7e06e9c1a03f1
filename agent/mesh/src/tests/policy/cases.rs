//! Single policies with known results.

use landbridge_kvstore_schema::IpIdentityPair;

use super::*;

fn allow(peers: Vec<PolicyPeer>) -> PolicyRule {
    PolicyRule {
        peers: Some(peers),
        ..PolicyRule::default()
    }
}

fn ingress(rules: Vec<PolicyRule>) -> Policy {
    Policy {
        ingress: Some(rules),
        ..Policy::default()
    }
}

/// Peers in the rule set that both pods share.
fn entries(desired: &MapContents) -> Vec<(u8, u32)> {
    let endpoints: Vec<&Endpoint> = desired.endpoints.values().collect();
    assert_eq!(endpoints[0].ingress, endpoints[1].ingress);
    desired
        .policy
        .keys()
        .map(|PolicyKey { kind, peer, .. }| (*kind, *peer))
        .collect()
}

fn cart_and_web(policies: &[Policy]) -> Mesh {
    let (cart, web) = ((Some(0), None), (Some(1), None));
    mesh_with(
        &[
            ("a", 0, cart),
            ("a", 1, web),
            ("b", 0, cart),
            ("b", 1, web),
            ("c", 0, cart),
        ],
        policies,
    )
}

#[test]
fn an_identity_that_no_rule_selects_causes_no_computation() {
    let carts = selector(vec![expression("app", LabelOperator::In, &["cart"])]);
    let mut mesh = cart_and_web(&[ingress(vec![allow(vec![PolicyPeer::Pods(carts)])])]);
    mesh.desired();
    for cluster in ["a", "b"] {
        put(&mut mesh, &identity_record(cluster, 7, &[("app", "other")])).unwrap();
        assert!(!mesh.needs_policies(), "{cluster}");
    }

    // A few selected identities are edited into the rules, but a burst is compiled.
    for index in 8..40 {
        let selected = identity_record("b", index, &[("app", "cart")]);
        put(&mut mesh, &selected).unwrap();
    }
    assert!(mesh.needs_policies());
}

#[test]
fn selectors_for_whole_clusters_need_one_rule_each() {
    let of = |operator, values: &[&str]| {
        PolicyPeer::Pods(selector(vec![expression(
            &format!("k8s:{CLUSTER_LABEL}"),
            operator,
            values,
        )]))
    };
    let cluster = PeerKind::Cluster as u8;
    for (peer, expected) in [
        (of(LabelOperator::In, &["b"]), vec![(cluster, 2)]),
        (
            of(LabelOperator::In, &["b", "c", "unknown"]),
            vec![(cluster, 2), (cluster, 3)],
        ),
        (
            of(LabelOperator::Exists, &[]),
            vec![(PeerKind::Mesh as u8, 0)],
        ),
        (
            PolicyPeer::Pods(Selector::default()),
            vec![(PeerKind::Mesh as u8, 0)],
        ),
        (
            PolicyPeer::Entity(Entity::All),
            vec![(PeerKind::Any as u8, 0)],
        ),
        (
            of(LabelOperator::NotIn, &["a", "b"]),
            vec![(PeerKind::Cluster as u8, 3)],
        ),
        (of(LabelOperator::DoesNotExist, &[]), vec![]),
    ] {
        let mut mesh = cart_and_web(&[ingress(vec![allow(vec![peer.clone()])])]);
        let mut found = entries(&mesh.desired());
        found.sort_unstable();
        assert_eq!(found, expected, "{peer:?}");
    }
}

#[test]
fn policies_can_name_clusters_before_they_connect() {
    let named_before = expression(CLUSTER_LABEL, LabelOperator::In, &["d"]);
    let mut mesh = cart_and_web(&[ingress(vec![allow(vec![PolicyPeer::Pods(selector(
        vec![named_before],
    ))])])]);
    assert_eq!(entries(&mesh.desired()), []);
    put(&mut mesh, &config("d")).unwrap();
    assert_eq!(entries(&mesh.desired()), [(PeerKind::Cluster as u8, 4)]);
}

#[test]
fn a_new_identity_is_added_to_the_rule_set_in_use() {
    let carts = PolicyPeer::Pods(selector(vec![expression(
        "app",
        LabelOperator::In,
        &["cart"],
    )]));
    let mut mesh = cart_and_web(&[ingress(vec![allow(vec![carts])])]);
    let before = mesh.desired();
    put(&mut mesh, &identity_record("c", 1, &[("app", "cart")])).unwrap();
    let after = mesh.desired();
    let set = |desired: &MapContents| desired.endpoints.values().next().unwrap().ingress;
    assert_eq!(set(&before), set(&after));
    assert_eq!(entries(&after).len(), entries(&before).len() + 1);
    assert!(after.policy.keys().all(|key| key.set == set(&after)));
}

#[test]
fn a_policy_without_rules_denies_everything() {
    let closed = ingress(Vec::new());
    let mut mesh = cart_and_web(std::slice::from_ref(&closed));
    let endpoint = |mesh: &mut Mesh| *mesh.desired().endpoints.values().next().unwrap();
    let Endpoint {
        ingress, egress, ..
    } = endpoint(&mut mesh);
    assert_ne!(ingress, PolicySet::NOT_ENFORCED);
    assert_eq!(egress, PolicySet::NOT_ENFORCED);
    assert!(mesh.desired().policy.is_empty());
    delete(&mut mesh, &policy("shop/p0", &closed));
    assert_eq!(endpoint(&mut mesh).ingress, PolicySet::NOT_ENFORCED);
}

#[test]
fn only_cidrs_in_policies_for_local_pods_get_identities() {
    let to = |range: &str| PolicyPeer::Addresses {
        range: range.parse().unwrap(),
        except: Vec::new(),
        mesh: false,
    };
    let carts = |range: &str| {
        let subject = selector(vec![expression("app", LabelOperator::In, &["cart"])]);
        Policy {
            subject,
            egress: Some(vec![allow(vec![to(range)])]),
            ..Policy::default()
        }
    };
    let for_no_pod = Policy {
        subject: selector(vec![expression("app", LabelOperator::In, &["x"])]),
        ..carts("192.0.2.0/24")
    };
    let world = ingress(vec![allow(vec![PolicyPeer::Entity(Entity::World)])]);
    let mut mesh = cart_and_web(&[for_no_pod, carts("198.51.100.0/24"), world]);
    let desired = mesh.desired();
    assert_eq!(identity_at(&desired, ip("192.0.2.1")), reserved::WORLD);
    let range = identity_at(&desired, ip("198.51.100.1"));
    assert!(range >= reserved::FIRST_LOCAL);
    // Rules for the world include addresses with a CIDR identity.
    let web = desired.endpoints[&address("10.1.1.11")];
    assert!([reserved::WORLD, range].iter().all(|peer| map_allows(
        &desired,
        web.ingress,
        *peer,
        6,
        80
    )));
    assert_eq!(mesh.problems(), []);
}

#[test]
fn an_unreadable_policy_blocks_the_pods_that_it_may_select() {
    const NAMESPACE: &str = "io.kubernetes.pod.namespace";
    let open = Policy {
        ingress: Some(vec![PolicyRule::default()]),
        ..Policy::default()
    };
    let identities = [("a", 0, "shop"), ("a", 1, "bank")].map(|(cluster, index, namespace)| {
        identity_record(
            cluster,
            index,
            &[(NAMESPACE, namespace), ("app", namespace)],
        )
    });
    let pods = [
        pod("shop/p0", identity("a", 0)),
        pod("bank/p1", identity("a", 1)),
    ];
    let mut mesh = mesh_with_nodes(
        identities
            .into_iter()
            .chain(pods)
            .chain([policy("shop/open", &open)]),
    );
    mesh.set_endpoints(BTreeMap::from([
        (ip("10.1.1.10"), endpoint("shop/p0", 0)),
        (ip("10.1.1.11"), endpoint("bank/p1", 1)),
    ]));
    // Whether each of the two pods is blocked in both directions.
    let blocked = |mesh: &mut Mesh| {
        let desired = mesh.desired();
        let of = |text: &str| {
            let Endpoint {
                ingress, egress, ..
            } = desired.endpoints[&address(text)];
            let allows = |set| map_allows(&desired, set, identity("b", 1), 6, 80);
            assert_eq!(allows(ingress), allows(egress));
            !allows(ingress)
        };
        (of("10.1.1.10"), of("10.1.1.11"))
    };
    assert_eq!(blocked(&mut mesh), (false, false));
    let subject = r#""subject":[{"key":"any:app","operator":"In","values":["bank"]}]"#;
    for (name, value, expected) in [
        ("shop/x", "{".to_owned(), (true, false)),
        ("bank.rule-2/x", "{".to_owned(), (false, true)),
        (
            "shop.kubernetes/x",
            r#"{"subject":[{"key":"app","operator":"Near"}]}"#.to_owned(),
            (true, false),
        ),
        ("clusterwide.spec-1/x", "{".to_owned(), (true, true)),
        ("other/x", "{".to_owned(), (false, false)),
        (
            "shop/x",
            format!(r#"{{{subject},"ingress":[{{"peers":[{{"moons":"all"}}]}}]}}"#),
            (false, true),
        ),
    ] {
        let record = (Policy::key(&named(name)).to_string(), value.into_bytes());
        assert_eq!(
            put(&mut mesh, &record).unwrap_err().reason(),
            "malformed",
            "{name}"
        );
        assert_eq!(blocked(&mut mesh), expected, "{name}");
        assert!(
            mesh.problems().contains(&Problem::UnreadablePolicy {
                policy: named(name)
            }),
            "{name}"
        );
        // The earlier value makes no difference, and the block ends when the key is deleted.
        put(&mut mesh, &policy(name, &open)).unwrap();
        assert_eq!(blocked(&mut mesh), (false, false), "{name}");
        put(&mut mesh, &record).unwrap_err();
        assert_eq!(blocked(&mut mesh), expected, "{name}");
        delete(&mut mesh, &record);
        assert_eq!(
            (blocked(&mut mesh), mesh.problems()),
            ((false, false), vec![]),
            "{name}"
        );
    }
}

/// Whether the first pod accepts TCP packets at a port from an address, or ICMP messages of a type.
fn accepts(mesh: &mut Mesh, peer: Peer, protocol: u8, port: u16) -> bool {
    let desired = mesh.desired();
    let set = desired.endpoints[&address("10.1.1.10")].ingress;
    map_allows_at(
        &desired,
        set,
        (peer.identity(&desired), peer.address()),
        protocol,
        port,
    )
}

/// Cilium, "Default Deny": such rules only add to those of other policies.
#[test]
fn policies_without_default_deny_isolate_no_pods() {
    let port = |port| PolicyPort {
        protocol: Protocol::Tcp,
        port: Some(port_number(port)),
        end_port: None,
    };
    let rule = |deny, number| PolicyRule {
        deny,
        ports: Some(vec![port(number)]),
        ..PolicyRule::default()
    };
    let open = Policy {
        ingress_default_allow: true,
        ..ingress(vec![rule(false, 80), rule(true, 22)])
    };
    let mut mesh = cart_and_web(std::slice::from_ref(&open));
    let accepted =
        |mesh: &mut Mesh| [80, 443, 22].map(|port| accepts(mesh, Peer::RemoteNode, 6, port));
    assert_eq!(accepted(&mut mesh), [true, true, false]);
    put(&mut mesh, &policy("shop/closed", &ingress(Vec::new()))).unwrap();
    assert_eq!(accepted(&mut mesh), [true, false, false]);
}

#[test]
fn icmp_types_are_rules_of_their_own() {
    let ping = |deny, ports| {
        let icmp_types = vec![IcmpType {
            v6: false,
            number: 8,
        }];
        ingress(vec![PolicyRule {
            deny,
            ports,
            icmp_types,
            ..PolicyRule::default()
        }])
    };
    let all = ingress(vec![PolicyRule::default()]);
    for (policies, expected) in [
        (vec![ping(false, Some(Vec::new()))], [true, false, false]),
        (vec![ping(true, None), all], [false, true, true]),
    ] {
        let mut mesh = cart_and_web(&policies);
        let packets = [(1, 8), (1, 13), (6, 80)];
        assert_eq!(
            packets.map(|(protocol, port)| accepts(&mut mesh, Peer::RemoteNode, protocol, port)),
            expected
        );
    }
}

/// The backends of the service `default/kubernetes` are nodes. They call pods of other nodes from their routers.
#[test]
fn services_in_rules_stand_for_their_backends() {
    for namespace in [Some(object("default")), None] {
        check_services_in_rules(ServiceName {
            namespace,
            name: object("kubernetes"),
        });
    }
}

fn check_services_in_rules(name: ServiceName) {
    let rule = PolicyRule {
        peers: Some(Vec::new()),
        services: vec![name],
        ..PolicyRule::default()
    };
    let mut mesh = cart_and_web(&[ingress(vec![rule])]);
    let outside = Peer::Outside(ip("192.0.2.1"));
    let accepted = |mesh: &mut Mesh| {
        let by_address = [Peer::RemoteNode, outside, Peer::Outside(ip("192.0.2.66"))];
        let desired = mesh.desired();
        let set = desired.endpoints[&address("10.1.1.10")].ingress;
        let from_router = map_allows_at(
            &desired,
            set,
            (reserved::REMOTE_NODE, ip("10.2.1.1")),
            6,
            80,
        );
        let [node, one, other] = by_address.map(|peer| accepts(mesh, peer, 6, 80));
        [node, from_router, one, other]
    };
    assert_eq!(accepted(&mut mesh), [false; 4]);
    let service = |backends: &[&str]| {
        let backends = backends
            .iter()
            .map(|backend| (ip(backend), ready_backend(&[("", Protocol::Tcp, 6443)])));
        local_service(
            "default/kubernetes",
            &LocalService {
                backends: backends.collect(),
                ..LocalService::default()
            },
        )
    };
    put(&mut mesh, &service(&["172.30.2.1"])).unwrap();
    assert_eq!(accepted(&mut mesh), [true, true, false, false]);
    // A change of backends alone does not compute everything for other services.
    put(&mut mesh, &service(&["192.0.2.1"])).unwrap();
    assert!(mesh.needs_policies());
    assert_eq!(accepted(&mut mesh), [false, false, true, false]);
}

#[test]
fn a_remote_backend_leaves_the_rules_when_its_address_becomes_a_cluster_ip() {
    for name in ["shop/db", "shop/db.clusterset"] {
        let rule = PolicyRule {
            services: vec![ServiceName {
                namespace: None,
                name: named(name).name,
            }],
            ..allow(Vec::new())
        };
        let mut mesh = cart_and_web(&[ingress(vec![rule])]);
        let global_service = LocalService {
            global: true,
            ..LocalService::default()
        };
        put(&mut mesh, &local_service(name, &global_service)).unwrap();

        let shared_name = named(name).shared_name().to_string();
        let backends = [("192.0.2.1", vec![("", Protocol::Tcp, 80)])];
        put(&mut mesh, &service_record("b", &shared_name, &backends)).unwrap();
        let backend = Peer::Outside(ip("192.0.2.1"));
        assert!(accepts(&mut mesh, backend, 6, 80), "{name}");

        let new_service = LocalService {
            addresses: vec![backend.address()],
            ..LocalService::default()
        };
        let mut maps = mesh.desired();
        put(&mut mesh, &local_service("shop/new", &new_service)).unwrap();
        for write in mesh.pass(&maps).writes {
            maps.apply(&write);
        }

        let set = maps.endpoints[&address("10.1.1.10")].ingress;
        let sender = (backend.identity(&maps), backend.address());
        assert!(!map_allows_at(&maps, set, sender, 6, 80), "{name}");
    }
}

/// In tunnels, packets of a node have the address of its router. Users know only the address of the node.
#[test]
fn a_range_with_a_node_includes_its_router() {
    let range = |range: &str, except: &[&str]| PolicyPeer::Addresses {
        range: range.parse().unwrap(),
        except: except.iter().map(|range| range.parse().unwrap()).collect(),
        mesh: true,
    };
    let accepted = |peer: PolicyPeer| {
        let mut mesh = cart_and_web(&[ingress(vec![allow(vec![peer])])]);
        let desired = mesh.desired();
        let set = desired.endpoints[&address("10.1.1.10")].ingress;
        let accepts = |from| map_allows_at(&desired, set, (reserved::REMOTE_NODE, ip(from)), 6, 80);
        for (node, router) in [("172.30.2.1", "10.2.1.1"), ("172.30.2.2", "10.2.2.1")] {
            assert_eq!(accepts(node), accepts(router), "{node}");
        }
        ["172.30.2.1", "172.30.2.2"].map(accepts)
    };
    assert_eq!(accepted(range("172.30.2.1/32", &[])), [true, false]);
    assert_eq!(
        accepted(range("10.2.0.0/16", &[])),
        [false, false],
        "only pods"
    );
    assert_eq!(
        accepted(range("0.0.0.0/0", &["172.30.2.1/32"])),
        [false, true]
    );
    assert_eq!(accepted(range("0.0.0.0/0", &["10.2.0.0/16"])), [true, true]);
}

/// Clients that another node forwards have the identity of the world, and the address of that node.
#[test]
fn ranges_of_all_addresses_include_forwarded_clients() {
    let all = |text: &str, except: &[&str]| PolicyPeer::Addresses {
        range: text.parse().unwrap(),
        except: except.iter().map(|range| range.parse().unwrap()).collect(),
        mesh: true,
    };
    let accepts = |peer: PolicyPeer| {
        let desired = cart_and_web(&[ingress(vec![allow(vec![peer])])]).desired();
        let set = desired.endpoints[&address("10.1.1.10")].ingress;
        map_allows_at(&desired, set, (reserved::WORLD, ip("10.2.1.1")), 6, 80)
    };
    assert!(accepts(all("0.0.0.0/0", &[])));
    assert!(
        !accepts(all("0.0.0.0/0", &["192.0.2.0/24"])),
        "the client may be there"
    );
    assert!(!accepts(all("::/0", &[])) && !accepts(all("192.0.2.0/24", &[])));

    // IPv6 clients are not forwarded clients.
    let desired = cart_and_web(&[ingress(vec![allow(vec![all("0.0.0.0/0", &[])])])]).desired();
    assert_ne!(identity_at(&desired, ip("2001:db8::1")), reserved::WORLD);
}

/// They differ between the pods of one identity.
#[test]
fn selectors_may_use_labels_that_identities_leave_out() {
    const KEY: &str = "statefulset.kubernetes.io/pod-name";
    let named = |name| {
        selector(vec![expression(
            &format!("k8s:{KEY}"),
            LabelOperator::In,
            &[name],
        )])
    };
    let rule = allow(vec![PolicyPeer::Pods(named("p9"))]);
    let policy = Policy {
        subject: named("p0"),
        pod_labels: [KEY.to_owned()].into(),
        ..ingress(vec![rule])
    };
    let mut mesh = cart_and_web(&[policy]);
    let labelled = |name: &str| {
        let (key, value) = pod(&format!("shop/{name}"), identity("a", 0));
        let record = LocalPod::decode(&key, &value).unwrap();
        (
            key,
            LocalPod {
                labels: [(KEY.to_owned(), name.to_owned())].into(),
                ..record
            }
            .encode(),
        )
    };
    let at_other_node = |address, pod| {
        named_ip_record(
            "a",
            address,
            "172.30.1.2",
            identity("a", 0),
            &format!("shop/{pod}"),
        )
    };
    let (p8, p9) = (
        at_other_node("10.1.2.8", "p8"),
        at_other_node("10.1.2.9", "p9"),
    );
    for record in [
        labelled("p0"),
        labelled("p1"),
        labelled("p8"),
        labelled("p9"),
        p8.clone(),
        p9.clone(),
    ] {
        put(&mut mesh, &record).unwrap();
    }
    let accepted = |mesh: &mut Mesh| {
        let desired = mesh.desired();
        let [p0, p1] =
            ["10.1.1.10", "10.1.1.11"].map(|pod| desired.endpoints[&address(pod)].ingress);
        assert_eq!(p1, PolicySet::NOT_ENFORCED);
        ["10.1.2.8", "10.1.2.9"]
            .map(|from| map_allows_at(&desired, p0, (identity("a", 0), ip(from)), 6, 80))
    };
    assert_eq!(accepted(&mut mesh), [false, true]);
    // Only changes of selected pods compute all rules again.
    delete(&mut mesh, &p8);
    assert!(!mesh.needs_policies());
    delete(&mut mesh, &p9);
    assert!(mesh.needs_policies());
    assert_eq!(accepted(&mut mesh), [false, false]);
}

/// A pod of cluster b with the first identity. Without an index, its cluster does not publish the label.
fn indexed_pod(address: &str, index: &[Option<&str>]) -> Record {
    let (key, value) = ip_record("b", address, "172.30.2.1", identity("b", 0));
    let pair = IpIdentityPair::decode(&origin("b"), address.parse().unwrap(), &value).unwrap();
    let pod_labels = index
        .iter()
        .map(|index| ("index".to_owned(), index.map(str::to_owned)))
        .collect();
    (key, IpIdentityPair { pod_labels, ..pair }.encode())
}

#[test]
fn rules_select_pods_of_other_clusters_by_published_labels_and_fail_closed_without_them() {
    const PODS: [&str; 3] = ["10.2.1.7", "10.2.1.8", "10.2.1.9"];
    for deny in [false, true] {
        let not_first = selector(vec![expression("k8s:index", LabelOperator::NotIn, &["0"])]);
        let rule = PolicyRule {
            deny,
            ..allow(vec![PolicyPeer::Pods(not_first)])
        };
        let policy = Policy {
            pod_labels: ["index".to_owned()].into(),
            ingress_default_allow: deny,
            ..ingress(vec![rule])
        };
        let mut mesh = cart_and_web(&[policy]);
        let mut after = |records: &[Record]| {
            mesh.desired();
            for record in records {
                put(&mut mesh, record).unwrap();
            }
            assert!(mesh.needs_policies());
            let desired = mesh.desired();
            let set = desired.endpoints[&address("10.1.1.10")].ingress;
            let accepted =
                PODS.map(|from| map_allows_at(&desired, set, (identity("b", 0), ip(from)), 6, 80));
            (
                accepted,
                mesh.problems()
                    .iter()
                    .map(ToString::to_string)
                    .collect::<String>(),
            )
        };
        // Labels that are too long count as unknown.
        let (accepted, problems) = after(&[
            indexed_pod(PODS[0], &[]),
            indexed_pod(PODS[1], &[Some(&"1".repeat(101))]),
        ]);
        assert!(
            accepted == [false; 3] && problems.contains("that b does not publish"),
            "{accepted:?} {problems}"
        );

        let published = PODS.into_iter().zip([Some("0"), Some("1"), None]);
        let published: Vec<_> = published
            .map(|(pod, index)| indexed_pod(pod, &[index]))
            .collect();
        assert_eq!(after(&published), ([deny, !deny, !deny], String::new()));

        let many = (0..4096)
            .map(|at| indexed_pod(&format!("10.2.{}.{}", 100 + at / 256, at % 256), &[None]));
        let (accepted, problems) = after(&many.collect::<Vec<_>>());
        assert!(
            accepted == [false; 3] && problems.contains("more than 4096 addresses"),
            "{accepted:?} {problems}"
        );
    }
}
