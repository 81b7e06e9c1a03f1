//! Which node announces a load balancer address, and how it gets it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{
    Drains, ExternalAccess, Gateway, GatewayLease, InterfacePattern, L2Announcer, LandbridgeRecord,
    LocalBackend, LocalService, NamespacedName, Node, Protocol, Ramp, RoutingKey, TrafficPolicy,
};
use proptest::prelude::*;

use super::fixture::*;
use super::interest::selector;
use crate::{
    AddressClaims, AddressConflict, ClaimAction, ClaimKind, LocalEndpoint, LocalNode, MacAddress,
    MapContents, Mesh, MeshSettings, PassScope, Problem, Reachability,
};

const NODES: [&str; 3] = ["a1", "a2", "a3"];
const HTTP: (&str, Protocol, u16) = ("http", Protocol::Tcp, 80);

pub(super) fn labelled_node(name: &str, labels: &[(&str, &str)]) -> Record {
    let number = &name[1..];
    let labels = labels
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let (_, value) = node(
        "a",
        name,
        &format!("172.30.1.{number}"),
        &format!("10.1.{number}.0/24"),
    );
    let node = Node::decode(&origin("a"), &object(name), &value).unwrap();
    node_record(
        "a",
        &Node {
            labels: labels.collect(),
            ..node
        },
    )
}

fn service(
    addresses: BTreeSet<IpAddr>,
    traffic: TrafficPolicy,
    backends: &[(&str, LocalBackend)],
) -> Record {
    let external = ExternalAccess {
        addresses: addresses.clone(),
        announced: addresses,
        traffic,
        ..ExternalAccess::default()
    };
    let backends = backends
        .iter()
        .map(|(address, backend)| (ip(address), backend.clone()))
        .collect();
    local_service(
        "shop/web",
        &LocalService {
            external,
            backends,
            ..LocalService::default()
        },
    )
}

/// The addresses that each node announces, by its own view.
fn announced(
    records: &[Record],
    views: impl Fn(&str) -> Reachability,
) -> BTreeMap<&'static str, BTreeSet<IpAddr>> {
    let of_node = |name: &'static str| {
        let mut mesh = Mesh::new(
            LocalNode {
                node: object(name),
                ..local()
            },
            MeshSettings::default(),
            &MapContents::default(),
        );
        for (key, value) in nodes().iter().chain(records) {
            mesh.apply(key, Some(value)).unwrap();
        }
        mesh.set_complete(true);
        mesh.set_reachability(&views(name));
        assert_eq!(mesh.announced_here(), None);
        mesh.desired();
        (name, mesh.announced_here().unwrap().into_keys().collect())
    };
    NODES.map(of_node).into()
}

/// The nodes that announce the address `192.0.2.7`.
fn announcers(records: &[Record], lost: &[(&str, &str)]) -> Vec<&'static str> {
    let found = announced(records, |_| unreachable(lost));
    found
        .into_iter()
        .filter(|(_, addresses)| addresses.contains(&ip("192.0.2.7")))
        .map(|(name, _)| name)
        .collect()
}

/// Returns a service with the announced address `192.0.2.7`, which `change` adapts.
fn announced_service(name: &str, change: impl FnOnce(&mut LocalService)) -> Record {
    let mut service = LocalService::default();
    service.external.addresses.insert(ip("192.0.2.7"));
    service.external.announced.insert(ip("192.0.2.7"));

    change(&mut service);
    local_service(name, &service)
}

/// Returns a service that only the nodes with one of these `roles` may announce.
fn service_for_roles(name: &str, roles: &[&str]) -> Record {
    announced_service(name, |service| {
        let announcers = roles.iter().map(|role| announcer(role, &[]));
        service.external.announcers = announcers.collect();
    })
}

fn announcer(role: &str, interfaces: &[&str]) -> L2Announcer {
    L2Announcer {
        nodes: selector(&[("role", role)]),
        interfaces: patterns(interfaces),
    }
}

fn patterns(texts: &[&str]) -> BTreeSet<InterfacePattern> {
    let patterns = texts.iter().map(|text| InterfacePattern::new(text));
    patterns.collect::<Result<_, _>>().unwrap()
}

/// Returns the nodes a1 to a3, whose label `role` has their name.
fn nodes_with_roles() -> Vec<Record> {
    NODES
        .map(|name| labelled_node(name, &[("role", name)]))
        .into()
}

#[test]
fn a_node_uses_the_interfaces_of_all_policies_that_select_it() {
    let on_eth0 = || announcer("a1", &["eth0"]);
    let on_eth1 = || announcer("a1", &["eth1"]);

    // Each row has the announcers of the services that share the address, and the patterns of node a1.
    let rows = [
        (vec![vec![on_eth0()]], Some(&["eth0"][..])),
        (vec![vec![on_eth0(), on_eth1()]], Some(&["eth0", "eth1"])),
        (
            vec![vec![on_eth0()], vec![on_eth1()]],
            Some(&["eth0", "eth1"]),
        ),
        (
            vec![vec![on_eth0(), announcer("other", &[])]],
            Some(&["eth0"]),
        ),
        (vec![vec![on_eth0(), announcer("a1", &[])]], None),
        (vec![vec![on_eth0()], vec![]], None),
    ];
    for (services, expected) in rows {
        let mut records = nodes_with_roles();
        for (index, announcers) in services.iter().enumerate() {
            records.push(announced_service(&format!("shop/web-{index}"), |service| {
                service.external.announcers = announcers.iter().cloned().collect();
            }));
        }
        let mut mesh = mesh_with_nodes(records);
        mesh.desired();

        let announcements = mesh.announcements().unwrap();
        assert!(announcements.claims.contains_key(&ip("192.0.2.7")));
        assert_eq!(
            announcements.interfaces.get(&ip("192.0.2.7")),
            expected.map(patterns).as_ref(),
            "{services:?}"
        );
    }
}

#[test]
fn only_a_selected_node_announces_an_address() {
    for node in NODES {
        let mut records = nodes_with_roles();
        records.push(service_for_roles("shop/web", &[node, "unused"]));
        assert_eq!(announcers(&records, &[]), [node]);
    }

    let mut records = nodes_with_roles();
    records.push(service_for_roles("shop/web", &["unused"]));
    assert_eq!(announcers(&records, &[]), [""; 0]);
}

#[test]
fn an_external_ip_is_announced_unless_a_node_has_it() {
    let service = announced_service("shop/web", |service| {
        let external = &mut service.external;
        external.announced.clear();
        external.addresses.insert(ip("172.30.1.2"));
        external.announced_external_ips = external.addresses.clone();
    });
    let records = [nodes_with_roles(), vec![service]].concat();

    let by_node = announced(&records, |_| unreachable(&[]));
    let addresses: Vec<_> = by_node.into_values().flatten().collect();
    assert_eq!(addresses, [ip("192.0.2.7")]);
}

#[test]
fn one_node_announces_a_shared_address() {
    // Each row has the roles for the two services, and the nodes that may be chosen.
    let rows: [(&[&str], &[&str], &[&str]); 4] = [
        (&["a1", "a2"], &["a2", "a3"], &["a2"]),
        (&["a1", "a3"], &["a1", "a2"], &["a1"]),
        (&["a1"], &["a2"], &["a1", "a2"]),
        (&["unused"], &["a3"], &["a3"]),
    ];
    for (first_roles, second_roles, expected) in rows {
        let mut records = nodes_with_roles();
        records.push(service_for_roles("shop/dns", first_roles));
        records.push(service_for_roles("shop/web", second_roles));

        let nodes = announcers(&records, &[]);
        assert!(
            nodes.len() == 1 && expected.contains(&nodes[0]),
            "{nodes:?}"
        );
    }
}

#[test]
fn all_nodes_choose_the_same_one_for_each_address() {
    let addresses: BTreeSet<IpAddr> = (1..=90)
        .map(|last| IpAddr::from([192, 0, 2, last]))
        .collect();
    let records = [
        labelled_node("a3", &[]),
        service(addresses.clone(), TrafficPolicy::Cluster, &[]),
    ];
    let before = announced(&records, |_| Reachability::default());
    assert_eq!(
        before.values().flatten().count(),
        addresses.len(),
        "no address has two nodes"
    );
    assert!(
        before.values().all(|of_node| of_node.len() > 15),
        "{before:?}"
    );
    // Without a2, the others keep theirs and share the rest.
    let after = announced(&records, |node| {
        if node == "a2" {
            Reachability::default()
        } else {
            unreachable(&[("a", "a2")])
        }
    });
    assert!(before["a1"].is_subset(&after["a1"]) && before["a3"].is_subset(&after["a3"]));
    assert_eq!(after["a1"].len() + after["a3"].len(), addresses.len());
}

#[test]
fn with_local_policy_only_nodes_with_backends_announce() {
    let draining = LocalBackend {
        ready: false,
        terminating: true,
        ..ready_backend(&[HTTP])
    };
    let gone = LocalBackend {
        ready: false,
        serving: false,
        ..ready_backend(&[HTTP])
    };
    let announcers = |backends: &[(&str, LocalBackend)]| {
        let service = service([ip("192.0.2.7")].into(), TrafficPolicy::Local, backends);
        announcers(&[labelled_node("a3", &[]), service], &[])
    };
    let ready = ready_backend(&[HTTP]);
    for (number, name) in (1..).zip(NODES) {
        let address = format!("10.1.{number}.7");
        assert_eq!(announcers(&[(&address, ready.clone())]), [name]);
        assert_eq!(announcers(&[(&address, draining.clone())]), [name]);
        assert_eq!(announcers(&[(&address, gone.clone())]), [""; 0]);
    }
    assert_eq!(
        announcers(&[("10.1.1.7", draining), ("10.1.2.7", ready)]),
        ["a2"]
    );
    assert_eq!(announcers(&[]), [""; 0]);
}

#[test]
fn drained_and_excluded_nodes_come_last() {
    let service = service([ip("192.0.2.7")].into(), TrafficPolicy::Cluster, &[]);
    let drained = |names: &[&str]| {
        let nodes = names
            .iter()
            .map(|name| (object(name), Ramp::constant(0)))
            .collect();
        (
            Drains::key().to_string(),
            Drains {
                nodes,
                ..Drains::default()
            }
            .encode(),
        )
    };
    let excluded = |name| {
        labelled_node(
            name,
            &[(
                "node.kubernetes.io/exclude-from-external-load-balancers",
                "",
            )],
        )
    };
    let a3 = labelled_node("a3", &[]);
    for (one, other, left) in [("a1", "a2", "a3"), ("a1", "a3", "a2"), ("a2", "a3", "a1")] {
        assert_eq!(
            announcers(&[a3.clone(), service.clone(), drained(&[one, other])], &[]),
            [left]
        );
        assert_eq!(
            announcers(
                &[a3.clone(), excluded(one), excluded(other), service.clone()],
                &[]
            ),
            [left]
        );
    }
    // As in a cluster of a single node, which belongs to the control plane.
    let all = [excluded("a1"), excluded("a2"), excluded("a3"), service];
    assert_eq!(announcers(&all, &[]).len(), 1);
}

#[test]
fn only_a_node_with_a_proxy_is_chosen_for_a_gateway_whatever_its_traffic_policy() {
    let gateway = Gateway {
        service: "web".to_owned(),
        ..Gateway::default()
    };
    let gateway = (
        RoutingKey::Gateway(named("shop/door")).to_string(),
        gateway.encode(),
    );
    let addresses: BTreeSet<_> = (1..=20)
        .map(|host| ip(&format!("192.0.2.{host}")))
        .collect();
    let proxies = [("10.1.1.7", ready_backend(&[HTTP]))];

    for traffic in [TrafficPolicy::Local, TrafficPolicy::Cluster] {
        let mut mesh = mesh_with_nodes([
            gateway.clone(),
            service(addresses.clone(), traffic, &proxies),
        ]);
        mesh.set_endpoints([(ip("10.1.1.7"), endpoint("shop/door.gateway.a1", 7))].into());
        mesh.desired();

        let claims = mesh.announced_here().unwrap();
        let owned = claims.values().filter(|kind| **kind == ClaimKind::Gateway);
        assert_eq!(owned.count(), addresses.len(), "{traffic:?}");
    }
}

#[test]
fn an_address_of_another_machine_is_a_problem() {
    let mut mesh = mesh_with_nodes([]);
    let conflict = AddressConflict::InUse([2, 0, 0, 0, 0, 0xaf]);
    mesh.set_address_conflicts([(ip("192.0.2.7"), conflict)].into());
    let [problem @ Problem::AddressInUse { .. }] = &mesh.problems()[..] else {
        panic!("{:?}", mesh.problems())
    };
    assert!(problem.to_string().contains(
        "192.0.2.7 is not announced: it is in use by the machine with MAC address 02:00:00:00:00:af"
    ));
}

/// Returns the view of a node on three nodes that serve a Gateway with the address `192.0.2.7`, and whose agents run.
fn mesh_with_gateway(node: &str) -> Mesh {
    let backends =
        ["10.1.1.7", "10.1.2.7", "10.1.3.7"].map(|address| (address, ready_backend(&[HTTP])));
    let gateway = Gateway {
        service: "web".to_owned(),
        ..Gateway::default()
    };
    let gateway_name = NamespacedName::new("shop", "door").unwrap();
    let mut records = vec![
        labelled_node("a3", &[]),
        service([ip("192.0.2.7")].into(), TrafficPolicy::Local, &backends),
        (
            RoutingKey::Gateway(gateway_name.clone()).to_string(),
            gateway.encode(),
        ),
    ];
    records.extend(NODES.map(|node| (GatewayLease::key(&object(node)).to_string(), Vec::new())));

    let this_node = LocalNode {
        node: object(node),
        ..local()
    };
    let mut mesh = Mesh::new(this_node, MeshSettings::default(), &MapContents::default());
    for (key, value) in nodes().iter().chain(&records) {
        mesh.apply(key, Some(value)).unwrap();
    }
    let endpoint = LocalEndpoint {
        interface: 7,
        mac: [0; 6],
        host_mac: [0; 6],
        id: 7,
        pod: Gateway::pod(&gateway_name, &object(node)).unwrap(),
        is_audited: false,
        is_rate_limited: false,
    };
    mesh.set_endpoints([(ip(&format!("10.1.{}.7", &node[1..])), endpoint)].into());
    mesh.set_complete(true);
    mesh
}

#[test]
fn the_next_node_stands_by_while_the_owner_of_a_gateway_address_has_no_agent() {
    let claims = |without_agent: &[&str]| -> BTreeMap<&str, ClaimKind> {
        let claim_of = |node| {
            let mut mesh = mesh_with_gateway(node);
            let maps = mesh.desired();
            for dead in without_agent {
                mesh.apply(&GatewayLease::key(&object(dead)).to_string(), None)
                    .unwrap();
                // The reconciler does not look at the addresses after a smaller pass.
                assert_ne!(mesh.pass(&maps).scope, PassScope::Entries);
            }
            Some((node, mesh.announced_here()?.into_values().next()?))
        };
        NODES.into_iter().filter_map(claim_of).collect()
    };
    let normal = claims(&[]);
    let owner = *normal.keys().next().unwrap();
    assert_eq!(normal, [(owner, ClaimKind::Gateway)].into());

    // The owner keeps its claim, because its agent may only have lost the store.
    let mut without_owner = claims(&[owner]);
    assert_eq!(without_owner.remove(owner), Some(ClaimKind::Gateway));
    let standby = *without_owner.keys().next().unwrap();
    assert_eq!(without_owner, [(standby, ClaimKind::GatewayStandby)].into());

    assert_eq!(claims(&[standby]), normal);
    assert_eq!(claims(&[owner, standby]).len(), NODES.len());

    // An agent that has lost the Gateway's endpoint leaves the address to the standby.
    let mut restarted = mesh_with_gateway(owner);
    restarted.set_endpoints(BTreeMap::new());
    restarted.desired();
    assert_eq!(restarted.announced_here(), Some(BTreeMap::new()));
}

/// Hosts in one network that ask and answer for one address.
struct Network {
    now: Instant,
    hosts: Vec<(MacAddress, AddressClaims)>,
    holders: BTreeSet<usize>,
    /// Since when several hosts have the address.
    shared_since: Option<Instant>,
}

const STEP: Duration = Duration::from_millis(10);

impl Network {
    fn new(hosts: u8) -> Self {
        let now = Instant::now();
        let host = |number| {
            let mac = [2, 0, 0, 0, 0, number];
            (mac, AddressClaims::new(now, [mac].into(), BTreeSet::new()))
        };
        Self {
            now,
            hosts: (0..hosts).map(host).collect(),
            holders: BTreeSet::new(),
            shared_since: None,
        }
    }

    fn set_wanted(&mut self, host: usize, is_wanted: bool) {
        self.set_claim(host, is_wanted.then_some(ClaimKind::Service));
    }

    fn set_claim(&mut self, host: usize, kind: Option<ClaimKind>) {
        let wanted = kind
            .map(|kind| (ip("192.0.2.7"), kind))
            .into_iter()
            .collect();
        let actions = self.hosts[host].1.set_wanted(self.now, &wanted);
        self.execute(host, actions);
    }

    fn execute(&mut self, host: usize, actions: impl IntoIterator<Item = ClaimAction>) {
        for action in actions {
            match action {
                ClaimAction::Take(_) | ClaimAction::Confirm(_) => drop(self.holders.insert(host)),
                ClaimAction::Release(_) => drop(self.holders.remove(&host)),
                ClaimAction::Ask(_) => {
                    let others: Vec<usize> = self
                        .holders
                        .iter()
                        .copied()
                        .filter(|other| *other != host)
                        .collect();
                    for other in others {
                        self.tell(host, other);
                    }
                }
                ClaimAction::Announce(_) => {
                    (0..self.hosts.len())
                        .filter(|other| *other != host)
                        .for_each(|other| self.tell(other, host));
                }
            }
        }
    }

    /// `host` hears that `owner` has the address. It reacts later, as it does to a packet.
    fn tell(&mut self, host: usize, owner: usize) {
        let mac = self.hosts[owner].0;
        match self.hosts[host].1.on_answer(self.now, ip("192.0.2.7"), mac) {
            // Its own announcement would be answered again.
            Some(ClaimAction::Announce(_)) | None => {}
            Some(action) => self.execute(host, [action]),
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += STEP;
            for host in 0..self.hosts.len() {
                let actions = self.hosts[host].1.due(self.now);
                self.execute(host, actions);
            }
            if self.holders.len() < 2 {
                self.shared_since = None;
            }
            let since = *self.shared_since.get_or_insert(self.now);
            let is_brief =
                self.holders.len() < 2 || self.now - since <= Duration::from_millis(3_100);
            assert!(is_brief, "{:?} have the address for too long", self.holders);
        }
    }
}

#[test]
fn a_node_takes_over_within_half_a_second_and_a_new_one_waits_for_it() {
    let mut network = Network::new(2);
    network.set_wanted(1, true);
    network.run(Duration::from_millis(500));
    assert_eq!(network.holders, [1].into());
    // Another node believes that this one is gone.
    network.set_wanted(0, true);
    network.run(Duration::from_mins(1));
    assert_eq!(network.holders, [1].into());
    let conflicts = network.hosts[0].1.conflicts(network.now);
    assert_eq!(conflicts, [(ip("192.0.2.7"), [2, 0, 0, 0, 0, 1])].into());
    network.set_wanted(1, false);
    network.run(Duration::from_secs(1));
    assert_eq!(network.holders, [0].into());
    assert!(network.hosts[0].1.conflicts(network.now).is_empty());
}

#[test]
fn a_standby_has_the_address_only_while_its_owner_does_not_answer() {
    // Either of them may have the lower MAC address.
    for (owner, standby) in [(0, 1), (1, 0)] {
        // The owner has no agent, so only its kernel acts.
        let mut network = Network::new(2);
        network.holders.insert(owner);
        network.set_claim(standby, Some(ClaimKind::GatewayStandby));
        network.run(Duration::from_mins(1));
        assert_eq!(network.holders, [owner].into());
        assert!(network.hosts[standby].1.conflicts(network.now).is_empty());

        network.holders.remove(&owner);
        network.run(Duration::from_secs(1));
        assert_eq!(network.holders, [standby].into());
        assert_eq!(network.hosts[standby].1.taken_over().len(), 1);

        // Its proxy was only suspended.
        network.holders.insert(owner);
        network.run(Duration::from_mins(1));
        assert_eq!(network.holders, [owner].into());
        assert!(network.hosts[standby].1.taken_over().is_empty());
    }
}

proptest! {
    /// Whatever the views of the nodes, two of them have an address only briefly, and in the end one has it.
    #[test]
    fn one_node_has_an_address(
        changes in prop::collection::vec((0_usize..4, any::<bool>(), 0_u64..1500), 0..20),
        last in 0_usize..4,
    ) {
        let mut network = Network::new(4);
        for (host, is_wanted, pause) in changes {
            network.set_wanted(host, is_wanted);
            network.run(Duration::from_millis(pause));
        }
        network.set_wanted(last, true);
        network.run(Duration::from_secs(5));
        prop_assert_eq!(network.holders.len(), 1);
        (0..4).filter(|host| *host != last).for_each(|host| network.set_wanted(host, false));
        network.run(Duration::from_secs(2));
        prop_assert_eq!(&network.holders, &[last].into());
    }
}
