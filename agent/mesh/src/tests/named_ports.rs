//! Ports by name, compared with a simple evaluator.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    Entity, IpIdentityPair, IpOrPrefix, LabelExpression, LabelOperator, LandbridgeRecord, LocalPod,
    NamedPort, NumericIdentity, Policy, PolicyPeer, PolicyRule, PortName, Protocol, RateLimits,
    Selector,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::fixture::*;
use super::policy::map_allows_at;
use crate::{MapContents, MapLimits, Mesh, Problem};

/// Address, node and cluster of each pod. The first two are on this node.
const PODS: [(&str, &str, &str); 6] = [
    ("10.1.1.10", "172.30.1.1", "a"),
    ("10.1.1.11", "172.30.1.1", "a"),
    ("10.1.2.10", "172.30.1.2", "a"),
    ("10.1.2.11", "172.30.1.2", "a"),
    ("10.2.1.10", "172.30.2.1", "b"),
    ("10.2.1.11", "172.30.2.1", "b"),
];
const APPS: [&str; 2] = ["cart", "web"];

/// A pod: its identity, which is also the index of its app, and its port `http`.
type Pod = (u32, Option<u16>);

/// Only the address of a pod is known in other clusters.
fn records(index: usize, (identity_index, http): Pod) -> Vec<Record> {
    let (address, node, cluster) = PODS[index];
    let name = format!("shop/p{index}");
    let port = |port| NamedPort {
        name: "http".to_owned(),
        port: port_number(port),
        protocol: Protocol::Tcp,
    };
    let other = NamedPort {
        name: "dns".to_owned(),
        port: port_number(53),
        protocol: Protocol::Udp,
    };
    let pod = LocalPod {
        node: object(if node == "172.30.1.1" { "a1" } else { "a2" }),
        identity: identity(cluster, identity_index),
        uid: String::new(),
        host_ports: Vec::new(),
        rate_limits: RateLimits::default(),
        named_ports: http.map(port).into_iter().chain([other]).collect(),
        labels: BTreeMap::new(),
    };
    let pair = IpIdentityPair {
        ip: IpOrPrefix::address(ip(address)),
        host_ip: Some(ip(node)),
        identity: NumericIdentity(pod.identity),
        encryption_key: 0,
        metadata: String::new(),
        namespace: "shop".to_owned(),
        pod_name: format!("p{index}"),
        service_account: String::new(),
        named_ports: pod.named_ports.clone(),
        pod_labels: [].into(),
        is_in_pod_cidr: true,
    };
    let of_address = (
        origin(cluster).keyspace.key(&pair.record_name()),
        pair.encode(),
    );
    let of_pod = (LocalPod::key(&named(&name)).to_string(), pod.encode());
    if cluster == "a" {
        vec![of_pod, of_address]
    } else {
        vec![of_address]
    }
}

fn any_pod() -> impl Strategy<Value = Pod> {
    (0_u32..2, select(vec![None, Some(80), Some(80), Some(8080)]))
}

/// Rules for one port name, which no pod may have, and for all pods, those of an app, or some addresses.
fn any_rule() -> impl Strategy<Value = PolicyRule> {
    let app = select(APPS.to_vec()).prop_map(|app| {
        let values = vec![app.to_owned()];
        let expression = LabelExpression {
            key: "app".parse().unwrap(),
            operator: LabelOperator::In,
            values,
        };
        PolicyPeer::Pods(Selector {
            expressions: vec![expression],
        })
    });
    let range = select(vec![
        "10.0.0.0/14",
        "10.1.0.0/16",
        "10.1.1.10/31",
        "10.2.1.11/32",
    ])
    .prop_map(|range| {
        let (range, except) = (
            range.parse().unwrap(),
            vec!["10.1.2.10/32".parse().unwrap()],
        );
        PolicyPeer::Addresses {
            range,
            except,
            mesh: true,
        }
    });
    let name = (
        select(vec!["http", "nosuch"]),
        select(vec![Protocol::Tcp, Protocol::Udp, Protocol::Any]),
    );
    (option::of(prop_oneof![app, range]), name).prop_map(|(peer, (name, protocol))| PolicyRule {
        peers: peer.map(|peer| vec![peer]),
        ports: Some(Vec::new()),
        port_names: vec![PortName {
            protocol,
            name: name.to_owned(),
        }],
        ..PolicyRule::default()
    })
}

fn allows(rules: &[PolicyRule], other: usize, pods: &[Pod], destination: usize, port: u16) -> bool {
    let is_peer = |peer: &PolicyPeer| match peer {
        PolicyPeer::Pods(selector) => {
            selector.expressions[0].values == [APPS[usize::try_from(pods[other].0).unwrap()]]
        }
        PolicyPeer::Addresses { range, except, .. } => {
            let address = ip(PODS[other].0);
            range.contains(address) && !except[0].contains(address)
        }
        PolicyPeer::Entity(_) => unreachable!("no rule has one"),
    };
    rules.iter().any(|rule| {
        let PortName { protocol, name } = &rule.port_names[0];
        rule.peers
            .as_ref()
            .is_none_or(|peers| peers.iter().any(is_peer))
            && name == "http"
            && *protocol != Protocol::Udp
            && pods[destination].1 == Some(port)
    })
}

fn mesh_of(pods: &[Pod], policies: &[Policy]) -> Mesh {
    let identities = [
        ("a", 0, "cart"),
        ("a", 1, "web"),
        ("b", 0, "cart"),
        ("b", 1, "web"),
    ];
    let identities =
        identities.map(|(cluster, index, app)| identity_record(cluster, index, &[("app", app)]));
    let policies = policies
        .iter()
        .enumerate()
        .map(|(index, one)| policy(&format!("shop/p{index}"), one));
    let pods = pods
        .iter()
        .enumerate()
        .flat_map(|(index, pod)| records(index, *pod));
    let mut mesh = mesh_with_nodes(identities.into_iter().chain(policies).chain(pods));
    mesh.set_endpoints(BTreeMap::from([
        (ip(PODS[0].0), endpoint("shop/p0", 0)),
        (ip(PODS[1].0), endpoint("shop/p1", 1)),
    ]));
    mesh
}

/// Otherwise, a connected cluster could open ports of pods that are not its own.
#[test]
fn a_peer_has_named_ports_at_its_own_addresses_only() {
    let to_http = PolicyRule {
        ports: Some(Vec::new()),
        port_names: vec![PortName {
            protocol: Protocol::Tcp,
            name: "http".to_owned(),
        }],
        ..PolicyRule::default()
    };
    let policies = [Policy {
        egress: Some(vec![to_http]),
        ..Policy::default()
    }];
    let mut mesh = mesh_of(
        &[(0, None), (0, None), (0, None), (0, None), (0, Some(80))],
        &policies,
    );
    let (key, value) = records(5, (0, Some(22))).remove(0);
    let replace = |text: &str| text.replace("10.2.1.11", "10.1.2.10");
    let (key, value) = (replace(&key), replace(&String::from_utf8(value).unwrap()));
    put(&mut mesh, &(key, value.into_bytes())).unwrap_err();
    let content = mesh.desired();
    let set = content.endpoints[&address("10.1.1.10")].egress;
    let is_open = |pod: usize, port| {
        let (address, _, cluster) = PODS[pod];
        map_allows_at(&content, set, (identity(cluster, 0), ip(address)), 6, port)
    };
    assert!(is_open(4, 80) && !is_open(4, 22) && !is_open(2, 22) && !is_open(2, 80));
}

fn http_rule(peers: Option<Vec<PolicyPeer>>, deny: bool) -> PolicyRule {
    PolicyRule {
        peers,
        deny,
        ports: Some(Vec::new()),
        port_names: vec![PortName {
            protocol: Protocol::Tcp,
            name: "http".to_owned(),
        }],
        ..PolicyRule::default()
    }
}

fn allow_http_to(peers: Option<Vec<PolicyPeer>>) -> Policy {
    Policy {
        egress: Some(vec![http_rule(peers, false)]),
        ..Policy::default()
    }
}

/// A pod is unknown while its record is late, or if the ipcache is full.
#[test]
fn a_denied_port_name_is_also_denied_at_unknown_pods() {
    let all_pods = PolicyPeer::Pods(Selector::default());
    let policies = [Policy {
        egress: Some(vec![
            PolicyRule::default(),
            http_rule(Some(vec![all_pods]), true),
        ]),
        ..Policy::default()
    }];
    let mut mesh = mesh_of(&[(0, Some(80)); 5], &policies);

    let content = mesh.desired();
    let set = content.endpoints[&address("10.1.1.10")].egress;
    for (cluster, pod) in [("a", "10.1.2.99"), ("b", "10.2.1.99")] {
        let server = (unknown_pod(cluster), ip(pod));
        assert!(!map_allows_at(&content, set, server, 6, 80), "{pod}");
        assert!(map_allows_at(&content, set, server, 6, 81), "{pod}");
    }
}

/// Adds 4,096 pods whose port `http` is 80 to the first identity of cluster b.
fn add_many_remote_pods(mesh: &mut Mesh) {
    let (key, value) = records(5, (0, Some(80))).remove(0);
    let value = String::from_utf8(value).unwrap();
    for number in 0..4096 {
        let replace = |text: &str| {
            text.replace(
                "10.2.1.11",
                &format!("10.2.{}.{}", 16 + number / 256, number % 256),
            )
        };
        put(mesh, &(replace(&key), replace(&value).into_bytes())).unwrap();
    }
}

#[test]
fn a_cidr_with_a_port_name_does_not_make_other_peers_need_addresses() {
    let cidr = PolicyPeer::Addresses {
        range: "10.1.0.0/16".parse().unwrap(),
        except: Vec::new(),
        mesh: true,
    };
    let all_pods = PolicyPeer::Pods(Selector::default());
    let mut mesh = mesh_of(&[(0, Some(80)); 5], &[]);
    add_many_remote_pods(&mut mesh);
    let other_policy = allow_http_to(Some(vec![cidr.clone()]));
    put(&mut mesh, &policy("tenant/cidr", &other_policy)).unwrap();

    for peers in [
        None,
        Some(vec![PolicyPeer::Entity(Entity::ClusterMesh)]),
        Some(vec![all_pods.clone()]),
        Some(vec![all_pods, cidr]),
    ] {
        put(&mut mesh, &policy("shop/p", &allow_http_to(peers.clone()))).unwrap();

        let content = mesh.desired();
        let set = content.endpoints[&address("10.1.1.10")].egress;
        let server = (identity("b", 0), ip("10.2.16.1"));
        assert!(map_allows_at(&content, set, server, 6, 80), "{peers:?}");
        assert_eq!(mesh.problems(), [], "{peers:?}");
    }
}

/// Otherwise, a connected cluster could fill the maps, which blocks all pods with such a policy.
#[test]
fn a_peer_with_many_ports_by_address_affects_only_rules_for_its_pods() {
    let pods = [
        (0, None),
        (0, None),
        (1, Some(80)),
        (1, Some(80)),
        (0, Some(8080)),
    ];
    let mut mesh = mesh_of(&pods, &[]);
    mesh.settings_mut().limits = MapLimits {
        cidrs: 4096,
        ..MapLimits::NONE
    };
    add_many_remote_pods(&mut mesh);
    // Whether port 80 is open in this cluster and in the other one, and whether there is a problem.
    let mut result_of = |rules| {
        put(
            &mut mesh,
            &policy(
                "shop/p",
                &Policy {
                    egress: Some(rules),
                    ..Policy::default()
                },
            ),
        )
        .unwrap();
        let content = mesh.desired();
        let set = content.endpoints[&address("10.1.1.10")].egress;
        let peers = [
            (identity("a", 1), ip("10.1.2.10")),
            (identity("b", 0), ip("10.2.16.1")),
        ];
        let has_problem = matches!(mesh.problems()[..], [Problem::TooManyReceivers { .. }]);
        (
            peers.map(|peer| map_allows_at(&content, set, peer, 6, 80)),
            has_problem,
        )
    };
    assert_eq!(
        result_of(vec![http_rule(
            Some(vec![PolicyPeer::Entity(Entity::Cluster)]),
            false
        )]),
        ([true, false], false)
    );
    assert_eq!(
        result_of(vec![http_rule(None, false)]),
        ([true, false], true)
    );
    assert_eq!(
        result_of(vec![PolicyRule::default(), http_rule(None, true)]),
        ([false, false], true)
    );
}

#[test]
fn a_peer_with_many_ports_under_one_name_affects_only_rules_for_its_pods() {
    let to_http = PolicyRule {
        ports: Some(Vec::new()),
        port_names: vec![PortName {
            protocol: Protocol::Tcp,
            name: "http".to_owned(),
        }],
        ..PolicyRule::default()
    };
    let mut mesh = mesh_of(&[(0, None), (0, None), (1, Some(80)), (1, Some(80))], &[]);
    put(
        &mut mesh,
        &policy(
            "shop/p",
            &Policy {
                egress: Some(vec![to_http]),
                ..Policy::default()
            },
        ),
    )
    .unwrap();
    for number in 0..20 {
        let port = |port| NamedPort {
            name: "http".to_owned(),
            port: port_number(port),
            protocol: Protocol::Tcp,
        };
        let (key, value) = records(4, (0, None)).remove(0);
        let mut pair =
            IpIdentityPair::decode(&origin("b"), IpOrPrefix::address(ip(PODS[4].0)), &value)
                .unwrap();
        let address = format!("10.2.1.{}", 100 + number);
        (pair.ip, pair.identity) = (
            IpOrPrefix::address(ip(&address)),
            NumericIdentity(identity("b", number)),
        );
        pair.named_ports = (1..=1_000).map(port).collect();
        put(
            &mut mesh,
            &identity_record("b", number, &[("app", &format!("app{number}"))]),
        )
        .unwrap();
        put(
            &mut mesh,
            &(key.replace(PODS[4].0, &address), pair.encode()),
        )
        .unwrap();
    }
    let content = mesh.desired();
    let set = content.endpoints[&address("10.1.1.10")].egress;
    let peers = [
        (identity("a", 1), ip("10.1.2.10")),
        (identity("b", 0), ip("10.2.1.100")),
    ];
    assert_eq!(
        peers.map(|peer| map_allows_at(&content, set, peer, 6, 80)),
        [true, false]
    );
    assert!(
        matches!(mesh.problems()[..], [Problem::TooManyReceivers { .. }]),
        "{:?}",
        mesh.problems()
    );
}

#[test]
fn each_policy_that_shares_a_rule_with_too_many_receivers_is_reported() {
    let policies = [
        allow_http_to(None),
        allow_http_to(None),
        allow_http_to(Some(vec![PolicyPeer::Entity(Entity::Cluster)])),
    ];
    let mut mesh = mesh_of(&[(0, Some(8080)); 5], &policies);
    add_many_remote_pods(&mut mesh);
    mesh.desired();

    let mut reported = Vec::new();
    for problem in mesh.problems() {
        if let Problem::TooManyReceivers { policy, .. } = problem {
            reported.push(policy);
        }
    }
    assert_eq!(reported, [named("shop/p0"), named("shop/p1")]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// A name stands for the number that the destination has, also among pods with the same labels.
    #[test]
    fn port_names_are_resolved_for_each_pod(
        before in vec(any_pod(), PODS.len()),
        pods in vec(any_pod(), PODS.len()),
        ingress in option::of(vec(any_rule(), 0..3)),
        egress in option::of(vec(any_rule(), 0..3)),
    ) {
        let policies = [Policy { ingress, egress, ..Policy::default() }];
        let mut mesh = mesh_of(&before, &policies);
        let mut content = MapContents::default();
        let write = |mesh: &mut Mesh, content: &mut MapContents| {
            mesh.pass(content).writes.iter().for_each(|write| content.apply(write));
        };
        write(&mut mesh, &mut content);
        for (index, pod) in pods.iter().enumerate() {
            for record in records(index, *pod) {
                put(&mut mesh, &record).unwrap();
                write(&mut mesh, &mut content);
            }
        }
        let Policy { ingress, egress, .. } = &policies[0];
        for (own, (pod, ..)) in PODS.iter().enumerate().take(2) {
            let endpoint = content.endpoints[&address(pod)];
            for other in (0..PODS.len()).filter(|other| *other != own) {
                let peer = (identity(PODS[other].2, pods[other].0), ip(PODS[other].0));
                for port in [80, 8080, 53] {
                    let found = map_allows_at(&content, endpoint.ingress, peer, 6, port);
                    let expected = ingress.as_ref().is_none_or(|rules| allows(rules, other, &pods, own, port));
                    prop_assert_eq!(found, expected, "{} from {} at {}", own, other, port);
                    let found = map_allows_at(&content, endpoint.egress, peer, 6, port);
                    let expected = egress.as_ref().is_none_or(|rules| allows(rules, other, &pods, other, port));
                    prop_assert_eq!(found, expected, "{} to {} at {}", own, other, port);
                }
            }
        }
        // Rules for an identity without pods may stay until everything is computed again.
        mesh.recompute();
        write(&mut mesh, &mut content);
        prop_assert_eq!(content, mesh_of(&pods, &policies).desired());
    }
}
