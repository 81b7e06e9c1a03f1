//! Connections that the mesh follows, compared with a simple evaluator of policies.

use std::collections::BTreeMap;

use landbridge_bpf_maps::{
    Address, BlockEntry, Direction, Endpoint, IpcacheEntry, NodeEntry, NodeNumber, PolicyKey,
    PolicySet, Reason, RuleMatches, ServiceKey,
};
use landbridge_bpf_verdict::{Flow, Ipcache, Rules};
use landbridge_kvstore_schema::{
    CLUSTER_LABEL, LabelExpression, LabelKey, LabelOperator, LocalService, Policy, PolicyPeer,
    PolicyPort, PolicyRule, Protocol, Selector,
};
use proptest::collection::vec;
use proptest::prelude::*;

use super::fixture::*;
use super::interest::selector;
use super::policy::{
    IDENTITIES, OUTSIDE, Peer, PodLabels, any_labels, any_policy, block_around, full_labels,
    longest_match, mesh_with, naive_allows, naive_selects, pairs,
};
use crate::{
    Arrival, Departure, Destination, FirstPacket, Inquiry, InquiryClient, LiveMaps, MapContents,
    Mesh, MissingPeer, MissingRule, PolicyFinding, Question, Sender, ServiceSpec, Step, StepKind,
};

const NAMESPACE: &str = "io.kubernetes.pod.namespace";

impl Rules for MapContents {
    fn verdict(&self, key: &PolicyKey) -> RuleMatches {
        self.policy.get(key).copied().unwrap_or_default().into()
    }
}

impl Ipcache for MapContents {
    fn exact_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        self.ipcache.get(address).copied()
    }

    fn prefix_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        longest_match(&self.cidrs, address)
    }

    fn node(&self, number: NodeNumber) -> Option<NodeEntry> {
        self.nodes.get(&number).copied()
    }

    fn node_address(&self, address: &Address) -> Option<landbridge_bpf_maps::NodeAddress> {
        self.node_addresses.get(address).copied()
    }

    fn block_around_peer(&self, set: PolicySet, flow: &Flow, direction: Direction) -> BlockEntry {
        block_around(self, set, flow.peer_address(direction))
    }
}

impl LiveMaps for MapContents {
    fn endpoint(&self, address: &Address) -> Option<Endpoint> {
        self.endpoints.get(address).copied()
    }

    fn service(&self, key: &ServiceKey) -> Option<ServiceSpec> {
        self.services.get(key).cloned()
    }
}

pub(super) fn question(pod: &str, destination: Destination, port: u16) -> Question {
    Question {
        sender: Sender::Pod(named(pod)),
        destination,
        protocol: 6,
        port,
        request: None,
        uses_standby: false,
    }
}

fn step(steps: &[Step], kind: StepKind) -> &Step {
    steps
        .iter()
        .find(|step| step.kind == kind)
        .unwrap_or_else(|| panic!("no {kind:?} in {steps:#?}"))
}

/// How packets of a peer reach node `a1`.
fn arrival(peer: Peer, desired: &MapContents) -> Arrival {
    let node = match peer {
        Peer::Host | Peer::Pod("a", 0 | 1, _) => return Arrival::SameNode,
        Peer::Outside(_) => return Arrival::Underlay,
        Peer::Pod("a", ..) => "172.30.1.2",
        Peer::UnknownPod(cluster) | Peer::Pod(cluster, ..) => &format!("172.30.{}.1", id(cluster)),
        Peer::RemoteNode => "172.30.2.1",
    };
    Arrival::Tunnel {
        source: address(node),
        identity: peer.identity(desired),
    }
}

pub(super) fn identities(labels: &[PodLabels]) -> Vec<(&'static str, u32, PodLabels)> {
    IDENTITIES
        .iter()
        .zip(labels)
        .map(|((cluster, index), labels)| (*cluster, *index, *labels))
        .collect()
}

pub(super) fn peers(identities: &[(&'static str, u32, PodLabels)]) -> Vec<Peer> {
    let pods = identities
        .iter()
        .skip(1)
        .map(|(cluster, index, labels)| Peer::Pod(cluster, *index, *labels));
    let outside = OUTSIDE.iter().filter(|address| !address.contains(':'));
    let others = [Peer::UnknownPod("b"), Peer::RemoteNode].into_iter();
    pods.chain(others)
        .chain(outside.map(|address| Peer::Outside(ip(address))))
        .collect()
}

/// The policy of a missing rule, as the apiserver publishes it.
fn published(rule: &MissingRule) -> Policy {
    let is = |key: &str, value: &str| LabelExpression {
        key: LabelKey {
            source: Some("k8s".to_owned()),
            key: key.to_owned(),
        },
        operator: LabelOperator::In,
        values: vec![value.to_owned()],
    };
    let all = |labels: &BTreeMap<String, String>, namespace: &str, cluster: &str| {
        let labels = labels.iter().map(|(key, value)| is(key, value));
        labels
            .chain([is(NAMESPACE, namespace), is(CLUSTER_LABEL, cluster)])
            .collect::<Vec<_>>()
    };
    let mut subject = all(&rule.labels, &rule.namespace, "a");
    subject.extend(rule.expressions.iter().cloned());
    let peer = match &rule.peer {
        MissingPeer::Pods {
            cluster,
            namespace,
            labels,
        } => PolicyPeer::Pods(Selector {
            expressions: all(labels, namespace, cluster),
        }),
        MissingPeer::Address(address) => PolicyPeer::Addresses {
            range: format!("{address}/32").parse().unwrap(),
            except: vec![],
            mesh: true,
        },
    };
    let protocol = if rule.protocol == 6 {
        Protocol::Tcp
    } else {
        Protocol::Udp
    };
    let port = PolicyPort {
        protocol,
        port: Some(port_number(rule.port)),
        end_port: None,
    };
    let rules = Some(vec![PolicyRule {
        peers: Some(vec![peer]),
        ports: Some(vec![port]),
        ..PolicyRule::default()
    }]);
    let subject = Selector {
        expressions: subject,
    };
    match rule.direction {
        Direction::Ingress => Policy {
            subject,
            ingress: rules,
            ..Policy::default()
        },
        Direction::Egress => Policy {
            subject,
            egress: rules,
            ..Policy::default()
        },
    }
}

/// The mesh of [`mesh_with`], with the addresses of all pods.
pub(super) fn mesh_of(identities: &[(&'static str, u32, PodLabels)], policies: &[Policy]) -> Mesh {
    let mut mesh = mesh_with(identities, policies);
    for (cluster, index, labels) in &identities[2..] {
        let node = if *cluster == "a" {
            "172.30.1.2"
        } else {
            &format!("172.30.{}.1", id(cluster))
        };
        let address = Peer::Pod(cluster, *index, *labels).address().to_string();
        put(
            &mut mesh,
            &ip_record(cluster, &address, node, identity(cluster, *index)),
        )
        .unwrap();
    }
    mesh
}

/// Both directions between the pod `shop/p0` and a peer.
pub(super) fn follow(
    mesh: &Mesh,
    desired: &MapContents,
    peer: Peer,
    protocol: u8,
    port: u16,
) -> [Step; 2] {
    let to = Question {
        protocol,
        ..question("shop/p0", Destination::Address(peer.address()), port)
    };
    let Departure { ways, .. } = mesh.depart(desired, false, &to);
    let packet = FirstPacket {
        source: peer.address().into(),
        destination: address("10.1.1.10"),
        protocol,
        port,
    };
    let received = mesh.arrive(desired, &packet, arrival(peer, desired), None);
    [
        step(&ways[0].steps, StepKind::Egress).clone(),
        step(&received, StepKind::Ingress).clone(),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// The answer is what policies say, and the maps of the datapath.
    #[test]
    fn connections_pass_if_policies_allow_them(
        labels in vec(any_labels(), IDENTITIES.len()),
        policies in vec(any_policy(), 0..4),
    ) {
        let identities = identities(&labels);
        let mut mesh = mesh_of(&identities, &policies);
        let desired = mesh.desired();
        let own = full_labels("a", labels[0]);
        let selecting: Vec<_> = policies.iter().filter(|policy| naive_selects(&policy.subject, &own)).collect();
        let egress: Vec<_> = selecting.iter().filter_map(|policy| policy.egress.as_deref()).collect();
        let ingress: Vec<_> = selecting.iter().filter_map(|policy| policy.ingress.as_deref()).collect();
        for peer in peers(&identities) {
            for (protocol, port) in [(6, 80), (6, 600), (17, 53), (1, 8)] {
                let steps = follow(&mesh, &desired, peer, protocol, port);
                for (step, rules) in steps.iter().zip([&egress, &ingress]) {
                    let expected = naive_allows(rules, peer, protocol, port);
                    prop_assert_eq!(step.obstacle.is_none(), expected, "{:?} {} {}: {:?}", peer, protocol, port, step);
                }
            }
        }
    }

    /// A node tells other nodes which of their clients its policies deny.
    #[test]
    fn inquiries_are_answered_as_policies_say(
        labels in vec(any_labels(), IDENTITIES.len()),
        policies in vec(any_policy(), 0..4),
    ) {
        let identities = identities(&labels);
        let mut mesh = mesh_of(&identities, &policies);
        let desired = mesh.desired();
        let own = full_labels("a", labels[0]);
        let selecting = policies.iter().filter(|policy| naive_selects(&policy.subject, &own));
        let ingress: Vec<_> = selecting.filter_map(|policy| policy.ingress.as_deref()).collect();
        let check = |client: Peer, backend: &str, asker| {
            let inquiry = Inquiry {
                client: InquiryClient::Direct(client.address()),
                backend: backend.parse().unwrap(),
                is_udp: false,
            };
            mesh.check_inquiries(&desired, false, &[(inquiry, asker)]).remove(0)
        };

        for peer in peers(&identities) {
            let expected = if naive_allows(&ingress, peer, 6, 80) { PolicyFinding::Allowed } else { PolicyFinding::Denied };
            prop_assert_eq!(&check(peer, "10.1.1.10:80", None), &expected, "{:?}", peer);
            let elsewhere = PolicyFinding::Elsewhere { node: node_ref("b", "b1"), real_backend: ip("10.2.1.9") };
            prop_assert_eq!(check(peer, "10.2.1.9:80", None), elsewhere);

            if matches!(peer, Peer::Pod("b", ..)) {
                prop_assert_eq!(check(peer, "10.1.1.10:80", Some(node_ref("b", "b1"))), expected);
                prop_assert_eq!(check(peer, "10.1.1.10:80", Some(node_ref("c", "c1"))), PolicyFinding::Unknown);
            }
        }
    }

    /// If no rule allows a connection, the missing rule does, and isolates no other pod.
    #[test]
    fn missing_rules_allow_the_connection(
        labels in vec(any_labels(), IDENTITIES.len()),
        policies in vec(any_policy(), 1..4),
        at in any::<prop::sample::Index>(),
        is_ingress: bool,
    ) {
        let identities = identities(&labels);
        let mut mesh = mesh_of(&identities, &policies);
        for (cluster, index, labels) in &identities {
            let labels = [&pairs(*labels)[..], &[(NAMESPACE, "shop")]].concat();
            put(&mut mesh, &identity_record(cluster, *index, &labels)).unwrap();
        }
        let desired = mesh.desired();
        let peers = peers(&identities);
        let peer = *at.get(&peers);
        let step = &follow(&mesh, &desired, peer, 6, 80)[usize::from(is_ingress)];
        let Some(obstacle) = &step.obstacle else { return Ok(()) };
        let is_denied_by_rule = obstacle.reason == Some(Reason::POLICY_DENIED_BY_DENYLIST);
        let is_known = !matches!(peer, Peer::UnknownPod(_));
        prop_assert_eq!(obstacle.missing_rule.is_some(), !is_denied_by_rule, "{:?}", step);
        let Some(rule) = obstacle.missing_rule.as_ref().filter(|_| is_known) else { return Ok(()) };
        put(&mut mesh, &policy("shop/missing", &published(rule))).unwrap();
        let after = mesh.desired();
        let step = &follow(&mesh, &after, peer, 6, 80)[usize::from(is_ingress)];
        prop_assert!(step.obstacle.is_none(), "{rule:?}: {step:?}");
        for (pod, before) in &desired.endpoints {
            let after = after.endpoints[pod];
            let is_isolated = |before, after| before == PolicySet::NOT_ENFORCED && after != PolicySet::NOT_ENFORCED;
            prop_assert!(!is_isolated(before.ingress, after.ingress) && !is_isolated(before.egress, after.egress));
        }
    }
}

/// The pods `shop/web` on this node and `shop/db` in cluster b, with a policy for `shop/web`.
fn shop(policies: &[Policy]) -> (Mesh, MapContents) {
    let web = identity_record("a", 0, &[("app", "web"), (NAMESPACE, "shop")]);
    let db = identity_record("b", 0, &[("app", "db"), (NAMESPACE, "shop")]);
    let address_of_db =
        named_ip_record("b", "10.2.1.10", "172.30.2.1", identity("b", 0), "shop/db");
    let policies = policies
        .iter()
        .enumerate()
        .map(|(index, one)| policy(&format!("shop/p{index}"), one));
    let records = [web, db, address_of_db, pod("shop/web", identity("a", 0))];
    let mut mesh = mesh_with_nodes(records.into_iter().chain(policies));
    mesh.set_endpoints([(ip("10.1.1.10"), endpoint("shop/web", 1))].into());
    let desired = mesh.desired();
    (mesh, desired)
}

fn pod_of_b(name: &str) -> Destination {
    Destination::Pod {
        cluster: cluster("b"),
        pod: named(name),
    }
}

fn first_obstacle(departure: &Departure) -> (StepKind, String, String) {
    let steps = departure
        .steps
        .iter()
        .chain(departure.ways.iter().flat_map(|way| &way.steps));
    let mut failed = steps.filter_map(|step| Some((step, step.obstacle.as_ref()?)));
    let (step, obstacle) = failed
        .next()
        .unwrap_or_else(|| panic!("no obstacle in {departure:#?}"));
    (step.kind, step.text.clone(), obstacle.advice.clone())
}

#[test]
fn a_connection_is_followed_to_the_tunnel() {
    let (mesh, maps) = shop(&[]);
    let departure = mesh.depart(
        &maps,
        false,
        &question("shop/web", pod_of_b("shop/db"), 5432),
    );
    let [way] = &departure.ways[..] else {
        panic!("{departure:?}")
    };
    assert_eq!(way.node, Some(node_ref("b", "b1")));
    let texts: Vec<_> = way.steps.iter().map(|step| step.text.as_str()).collect();
    assert_eq!(
        texts,
        [
            "no policy restricts egress of shop/web",
            "tunnel to node b/b1 at 172.30.2.1 for b/shop/db, not encrypted"
        ]
    );
    let tunnel = Arrival::Tunnel {
        source: address("172.30.1.1"),
        identity: identity("a", 0),
    };
    assert_eq!(way.arrival, Some(tunnel));
}

#[test]
fn a_full_map_is_named_instead_of_its_symptom() {
    let to_db = PolicyRule {
        peers: Some(vec![PolicyPeer::Pods(selector(&[("app", "db")]))]),
        ..PolicyRule::default()
    };
    let policy = Policy {
        egress: Some(vec![to_db]),
        ..Policy::default()
    };
    let question = question("shop/web", pod_of_b("shop/db"), 5432);

    for map in ["ipcache", "nodes"] {
        let (mut mesh, maps) = shop(std::slice::from_ref(&policy));
        let departure = mesh.depart(&maps, false, &question);
        assert!(departure.ways[0].arrival.is_some(), "{departure:#?}");

        let limits = &mut mesh.settings_mut().limits;
        match map {
            "ipcache" => limits.ipcache = 1,
            _ => limits.nodes = 1,
        }
        mesh.set_reachability(&unreachable(&[("b", "b1")]));
        let maps = mesh.desired();

        let (_, text, advice) = first_obstacle(&mesh.depart(&maps, false, &question));
        assert!(
            text.starts_with(&format!("BPF map {map} has no room")),
            "{text}"
        );
        assert!(advice.contains(&format!("--map-size {map}=")), "{advice}");

        let problems = mesh.problems();
        let mut full_maps = problems.iter().filter_map(crate::Problem::full_map);
        assert!(
            full_maps.any(|full_map| full_map.name == map),
            "{problems:?}"
        );
    }
}

#[test]
fn standby_backends_are_traced_first_if_all_other_backends_are_ejected() {
    let (mut mesh, _) = shop(&[]);
    let service = LocalService {
        addresses: vec![ip("10.96.0.1")],
        ports: vec![local_port(("http", Protocol::Tcp, 80))],
        global: true,
        ..LocalService::default()
    };
    put(&mut mesh, &local_service("shop/db", &service)).unwrap();

    let ports = vec![("http", Protocol::Tcp, 8080)];
    let backends = [("10.2.1.10", ports.clone()), ("10.2.1.11", ports)];
    put(&mut mesh, &service_record("b", "shop/db", &backends)).unwrap();

    let mut maps = mesh.desired();
    for spec in maps.services.values_mut() {
        spec.standby = spec.backends.split_off(1);
    }

    let destination = Destination::Service {
        service: named("shop/db"),
        cluster: None,
    };
    let traced_backends = |uses_standby| -> Vec<Address> {
        let question = Question {
            uses_standby,
            ..question("shop/web", destination.clone(), 80)
        };
        let ways = mesh.depart(&maps, false, &question).ways;
        ways.iter().map(|way| way.packet.destination).collect()
    };
    assert_eq!(traced_backends(false), [address("10.2.1.10")]);
    assert_eq!(
        traced_backends(true),
        [address("10.2.1.11"), address("10.2.1.10")]
    );
}

#[test]
fn a_refused_policy_is_blamed_only_for_the_direction_that_it_restricts() {
    let egress = |rules, is_refused| Policy {
        egress: Some(rules),
        is_refused,
        ..Policy::default()
    };
    let deny_all = PolicyRule {
        deny: true,
        ..PolicyRule::default()
    };
    let refused_ingress = Policy {
        ingress: Some(Vec::new()),
        is_refused: true,
        ..Policy::default()
    };

    for (policies, expected) in [
        (vec![egress(Vec::new(), true)], "p0 exceeds a budget"),
        (vec![egress(vec![deny_all], true)], "p0 exceeds a budget"),
        (
            vec![refused_ingress, egress(Vec::new(), false)],
            "no rule allows it",
        ),
    ] {
        let (mesh, maps) = shop(&policies);
        let departure = mesh.depart(
            &maps,
            false,
            &question("shop/web", pod_of_b("shop/db"), 5432),
        );

        let (_, text, _) = first_obstacle(&departure);
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn the_nearest_rule_is_named_with_the_difference() {
    let clients = |cluster: &str, app: &str| {
        let is = |key: &str, value: &str| LabelExpression {
            key: key.parse().unwrap(),
            operator: LabelOperator::In,
            values: vec![value.to_owned()],
        };
        PolicyPeer::Pods(Selector {
            expressions: vec![
                is("k8s:app", app),
                is(&format!("k8s:{CLUSTER_LABEL}"), cluster),
            ],
        })
    };
    let rule = |peer, port: Option<u16>| PolicyRule {
        peers: Some(vec![peer]),
        ports: port.map(|port| {
            vec![PolicyPort {
                protocol: Protocol::Tcp,
                port: Some(port_number(port)),
                end_port: None,
            }]
        }),
        ..PolicyRule::default()
    };
    for (rules, expected) in [
        (
            vec![rule(clients("a", "db"), None)],
            (
                "pods with app=db in cluster a",
                vec!["the client is in cluster b"],
            ),
        ),
        (
            vec![
                rule(clients("a", "x"), None),
                rule(clients("b", "db"), Some(80)),
            ],
            (
                "pods with app=db in cluster b to connect to port 80/TCP",
                vec!["the connection is to port 5432/TCP"],
            ),
        ),
        (
            vec![rule(clients("b", "x"), None)],
            (
                "pods with app=x in cluster b",
                vec!["the client has app=db"],
            ),
        ),
    ] {
        let (mesh, maps) = shop(&[Policy {
            ingress: Some(rules),
            ..Policy::default()
        }]);
        let packet = FirstPacket {
            source: address("10.2.1.10"),
            destination: address("10.1.1.10"),
            protocol: 6,
            port: 5432,
        };
        let tunnel = Arrival::Tunnel {
            source: address("172.30.2.1"),
            identity: identity("b", 0),
        };
        let steps = mesh.arrive(&maps, &packet, tunnel, None);
        let denied = step(&steps, StepKind::Ingress);
        let text = "no rule allows it: CiliumNetworkPolicy shop/p0 restricts ingress of shop/web";
        assert_eq!(denied.text, text);
        let nearest = denied.obstacle.as_ref().unwrap().nearest.as_ref().unwrap();
        let differences: Vec<_> = nearest.differences.iter().map(String::as_str).collect();
        assert_eq!((nearest.allows.as_str(), differences), expected);

        // From another node than that of the pod, the packet is spoofed.
        let elsewhere = Arrival::Tunnel {
            source: address("172.30.2.2"),
            identity: identity("b", 0),
        };
        let steps = mesh.arrive(&maps, &packet, elsewhere, None);
        assert_eq!(
            steps[0].obstacle.as_ref().unwrap().reason,
            Some(Reason::UNKNOWN_SENDER)
        );
    }
}

#[test]
fn obstacles_before_the_first_packet_are_named() {
    let (mut mesh, _) = shop(&[]);
    let port = local_port(("http", Protocol::Tcp, 80));
    let service = |address, global| LocalService {
        addresses: vec![ip(address)],
        ports: vec![port.clone()],
        global,
        ..LocalService::default()
    };
    put(
        &mut mesh,
        &local_service("shop/db", &service("10.96.0.1", false)),
    )
    .unwrap();
    put(
        &mut mesh,
        &local_service("shop/cart", &service("10.96.0.2", true)),
    )
    .unwrap();
    let headless = LocalService {
        addresses: Vec::new(),
        ..service("10.96.0.3", true)
    };
    put(&mut mesh, &local_service("shop/queue", &headless)).unwrap();
    let backends = [("10.2.1.10", vec![("http", Protocol::Tcp, 8080)])];
    put(&mut mesh, &service_record("b", "shop/db", &backends)).unwrap();
    let maps = mesh.desired();
    let of = |name: &str, other: Option<&str>| Destination::Service {
        service: named(name),
        cluster: other.map(cluster),
    };
    for (destination, port, kind, text, advice) in [
        (
            pod_of_b("shop/x"),
            80,
            StepKind::Destination,
            "has no IP for pod b/shop/x",
            "clusterctl status a",
        ),
        (
            Destination::Pod {
                cluster: cluster("z"),
                pod: named("shop/x"),
            },
            80,
            StepKind::Destination,
            "cluster a is not connected to cluster z",
            "clusterctl connect a z",
        ),
        (
            of("shop/x", None),
            80,
            StepKind::Destination,
            "cluster a has no service shop/x",
            "create Service shop/x",
        ),
        (
            of("shop/db", None),
            81,
            StepKind::Destination,
            "no port 81/TCP, only 80/TCP (http)",
            "add port 81/TCP",
        ),
        (
            of("shop/db", Some("b")),
            80,
            StepKind::Destination,
            "it is not global",
            "service.cilium.io/global",
        ),
        (
            of("shop/queue", Some("b")),
            80,
            StepKind::Destination,
            "it is headless",
            "clusterIP: None",
        ),
        (
            of("shop/db", None),
            0,
            StepKind::Service,
            "it selects no pod of cluster a",
            "backends of cluster b",
        ),
        (
            of("shop/cart", Some("b")),
            0,
            StepKind::Service,
            "shares no service with this name",
            "Service shop/cart",
        ),
    ] {
        let departure = mesh.depart(
            &maps,
            false,
            &question("shop/web", destination.clone(), port),
        );
        let found = first_obstacle(&departure);
        assert!(
            found.0 == kind && found.1.contains(text) && found.2.contains(advice),
            "{destination:?}: {found:?}"
        );
    }

    mesh.set_reachability(&unreachable(&[("b", "b1")]));
    let maps = mesh.desired();
    let departure = mesh.depart(
        &maps,
        false,
        &question("shop/web", pod_of_b("shop/db"), 5432),
    );
    let (kind, text, _) = first_obstacle(&departure);
    assert_eq!(
        (kind, text.as_str()),
        (
            StepKind::Route,
            "node b/b1 does not answer the health probes of this node"
        )
    );
    assert_eq!(departure.ways[0].arrival, None);

    let unknown = mesh.depart(&maps, false, &question("shop/x", pod_of_b("shop/db"), 5432));
    assert_eq!(first_obstacle(&unknown).0, StepKind::Source);
}

#[test]
fn the_only_port_of_a_service_must_have_the_traced_protocol() {
    let service = LocalService {
        addresses: vec![ip("10.96.0.10")],
        ports: vec![local_port(("", Protocol::Udp, 53))],
        ..LocalService::default()
    };
    let mut mesh = mesh_with(&[], &[]);
    put(&mut mesh, &local_service("shop/dns", &service)).unwrap();
    let maps = mesh.desired();

    for port in [53, 0] {
        let destination = Destination::Service {
            service: named("shop/dns"),
            cluster: None,
        };
        let departure = mesh.depart(&maps, false, &question("shop/p0", destination, port));
        assert_eq!(
            step(&departure.steps, StepKind::Destination).text,
            "service shop/dns has no port 53/TCP, only 53/UDP"
        );
    }
}

#[test]
fn a_headless_import_leads_to_the_pods_of_other_clusters() {
    let port = ("http", Protocol::Tcp, 80);
    let name = named("shop/db.clusterset");
    let import = LocalService {
        global: true,
        ports: vec![local_port(port)],
        ..LocalService::default()
    };

    let mut mesh = mesh_of(&identities(&[PodLabels::default(); 2]), &[]);
    let shared_name = name.shared_name().to_string();
    for record in [
        local_service("shop/db.clusterset", &import),
        service_record("b", &shared_name, &[("10.2.1.7", vec![port])]),
    ] {
        put(&mut mesh, &record).unwrap();
    }

    let destination = Destination::Service {
        service: name,
        cluster: None,
    };
    let desired = mesh.desired();
    let departure = mesh.depart(&desired, false, &question("shop/p0", destination, 80));

    let ways = departure.ways.iter();
    let targets: Vec<_> = ways.map(|way| way.packet.destination).collect();
    assert_eq!(targets, [address("10.2.1.7")], "{:#?}", departure.steps);
}
