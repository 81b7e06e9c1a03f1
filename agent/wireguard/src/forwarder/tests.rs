//! Forwarders on a simulated network: paths, failover, restarts, key rotation and attacks.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use landbridge_agent_mesh::{LinkCut, PathCost};
use landbridge_kvstore_schema::LinkFault;

use super::simulation::{
    Captured, PAYLOAD, Sent, Simulation, cluster_name, cluster_of, node_ref, published_address,
};
use super::wire::{DATA_HEADER_LEN, Exchange, Id, MAX_PAYLOAD_LEN, Message, Packet};
use super::{Forwarder, Route, TICK, WIREGUARD};
use crate::PrivateKey;

/// A failover has to be complete before TCP's second retransmission, at 0.6 s.
const FAILOVER_TIME: Duration = Duration::from_millis(550);
const SECOND: Duration = Duration::from_secs(1);

/// Clusters a and b have a direct path and the transit cluster c. All have two border nodes.
fn triangle() -> Simulation {
    Simulation::start("A1 A2 a3 a4 B1 B2 b3 b4 C1 C2 c3", "ac bc abc")
}

fn cut_between(mesh: &mut Simulation, clusters: [char; 2]) {
    mesh.drops = Box::new(move |from, to| {
        let pair = [cluster_of(from), cluster_of(to)];
        pair == clusters || pair == [clusters[1], clusters[0]]
    });
}

fn mend(mesh: &mut Simulation) {
    mesh.drops = Box::new(|_, _| false);
}

#[track_caller]
fn assert_all_pairs_work(mesh: &mut Simulation) {
    assert_eq!(mesh.broken_pairs(), BTreeSet::new());
}

fn takes_transit(mesh: &mut Simulation) -> bool {
    mesh.send("a3", "b3").expect("a path works").contains('c')
}

#[test]
fn packets_take_exactly_the_stages_of_their_topology() {
    for (nodes, pairs, expected) in [
        ("a1 A2 b1", "ab", "a2"),
        ("a1 b1 B2", "ab", "b2"),
        ("a1 A2 b1 B2", "ab", "a2 b2"),
        ("a1 b1", "ab", ""),
        ("a1 b1 C1", "ac bc abc", "c1"),
        ("a1 A2 b1 B2 C1", "ac bc abc", "a2 b2"),
    ] {
        let mut mesh = Simulation::start(nodes, pairs);

        assert_eq!(mesh.send("a1", "b1").as_deref(), Some(expected), "{nodes}");
        assert_all_pairs_work(&mut mesh);
    }
}

#[test]
fn all_border_nodes_carry_traffic() {
    let mut mesh = Simulation::start("A1 A2 A3 a4 a5 a6 a7 b1 b2 b3 b4 b5 b6", "ab");

    let mut borders = BTreeSet::new();
    for from in ["a4", "a5", "a6", "a7"] {
        for to in ["b1", "b2", "b3", "b4", "b5", "b6"] {
            borders.extend(mesh.send(from, to));
        }
    }
    assert_eq!(Vec::from_iter(borders), ["a1", "a2", "a3"]);
}

#[test]
fn no_single_link_is_needed_in_either_direction() {
    let topologies = [
        ("A1 A2 a3 B1 B2 b3 C1 C2", "ac bc abc"),
        ("A1 A2 a3 b1 b2", "ab"),
        ("a1 a2 b1 b2 C1 C2", "ac bc abc"),
    ];

    for (nodes, pairs) in topologies {
        let mut mesh = Simulation::start(nodes, pairs);
        let links = mesh.wire.iter();
        let links: BTreeSet<_> = links.map(|it| (it.from.clone(), it.to.clone())).collect();

        for link in links {
            let cut = link.clone();
            mesh.drops = Box::new(move |from, to| from == cut.0 && to == cut.1);
            mesh.run(FAILOVER_TIME);
            assert_eq!(mesh.broken_pairs(), BTreeSet::new(), "{nodes}: {link:?}");

            mend(&mut mesh);
            mesh.run(SECOND / 2 + TICK);
        }
    }
}

#[test]
fn any_border_node_can_die_on_the_direct_path_and_on_the_detour() {
    for has_direct_path in [true, false] {
        for border in ["a1", "a2", "b1", "b2", "c1", "c2"] {
            let mut mesh = triangle();
            if !has_direct_path {
                cut_between(&mut mesh, ['a', 'b']);
                mesh.run(FAILOVER_TIME);
            }

            mesh.node(border).forwarder = None;
            mesh.run(FAILOVER_TIME);
            assert_eq!(mesh.broken_pairs(), BTreeSet::new(), "{border}");
        }
    }
}

#[test]
fn a_border_node_without_an_uplink_uses_the_other_border_nodes() {
    let mut mesh = triangle();
    let crosses = |inside: &str, outside: &str| inside == "a1" && cluster_of(outside) != 'a';
    mesh.drops = Box::new(move |from, to| crosses(from, to) || crosses(to, from));

    mesh.run(FAILOVER_TIME);
    assert_all_pairs_work(&mut mesh);
}

#[test]
fn a_detour_begins_at_once_and_ends_after_the_hold_down() {
    let mut mesh = triangle();
    assert!(!takes_transit(&mut mesh));

    cut_between(&mut mesh, ['a', 'b']);
    mesh.run(FAILOVER_TIME);
    assert!(takes_transit(&mut mesh));
    assert_all_pairs_work(&mut mesh);

    mesh.run(20 * SECOND);
    let paths = mesh.status("a1");
    let paths = paths
        .paths_to(&mesh.plan("a1"), &cluster_name('b'))
        .unwrap();
    assert_eq!((paths.direct_nodes, paths.transit_nodes), (0, 4));
    assert_eq!(paths.direct_fault, Some(LinkFault::Down { seconds: 20 }));

    mend(&mut mesh);
    mesh.run(9 * SECOND);
    assert!(takes_transit(&mut mesh));

    mesh.run(3 * SECOND);
    assert!(!takes_transit(&mut mesh));
}

#[test]
fn a_direct_path_is_avoided_only_if_it_loses_much() {
    for (lost_of_100, is_avoided) in [(1, false), (30, true)] {
        let mut mesh = triangle();
        let mut count = 0;
        mesh.drops = Box::new(move |from, to| {
            // Only one direction is lossy, and the losses are spread over all its links.
            let is_direct = [cluster_of(from), cluster_of(to)] == ['b', 'a'];
            count += usize::from(is_direct);
            is_direct && count * 37 % 101 < lost_of_100
        });

        mesh.run(6 * SECOND);
        assert_eq!(takes_transit(&mut mesh), is_avoided, "{lost_of_100} %");
    }
}

#[test]
fn a_link_that_has_lost_its_hellos_is_still_the_last_resort() {
    let mut mesh = Simulation::start("a1 B1", "ab");
    cut_between(&mut mesh, ['a', 'b']);
    mesh.run(2 * SECOND);
    mend(&mut mesh);
    assert!(mesh.send("a1", "b1").is_some());

    cut_between(&mut mesh, ['a', 'b']);
    mesh.run(10 * SECOND);
    mend(&mut mesh);
    assert!(mesh.send("a1", "b1").is_none());
}

#[test]
fn a_node_behind_nat_is_found_again_when_its_port_changes() {
    let mut mesh = Simulation::start("a1 B1 b2", "ab");

    for port in [40_001, 40_002] {
        mesh.node("a1").address = SocketAddr::from(([203, 0, 113, 1], port));
        mesh.run(4 * TICK);
        assert_all_pairs_work(&mut mesh);
    }
}

#[test]
fn links_return_after_a_restart_or_a_handover_of_either_end() {
    let mut mesh = Simulation::start("a1 B1 b2", "ab");
    mesh.node("a1").address = SocketAddr::from(([203, 0, 113, 1], 40_001));
    mesh.run(SECOND);

    for name in ["a1", "b1", "b2"] {
        assert_all_pairs_work(&mut mesh);
        mesh.node(name).forwarder = None;
        mesh.configure(name);
        mesh.run(5 * TICK);
        assert_all_pairs_work(&mut mesh);

        let handover = mesh.node(name).forwarder.take().unwrap().hand_over();
        let successor = Forwarder::take_over(mesh.now, mesh.next_seed(), handover);
        mesh.node(name).forwarder = Some(successor);
        mesh.run(TICK);
        assert_all_pairs_work(&mut mesh);
    }
}

#[test]
fn a_forwarder_that_did_not_run_does_not_blame_its_neighbours() {
    let mut mesh = triangle();
    mesh.now += 5 * SECOND;
    mesh.run(SECOND);

    let routes = mesh.status("a3").routes;
    assert_eq!(routes.cost(&node_ref("b3")), PathCost::default());
}

#[test]
fn links_stay_up_while_all_nodes_rotate_their_keys() {
    let names = ["a1", "b1", "b2"];
    let mut mesh = Simulation::start("a1 B1 b2", "ab");
    let know_next_key = |mesh: &mut Simulation| -> Vec<bool> {
        let links = mesh.status("b1").links.into_iter();
        links.map(|link| link.knows_next_key).collect()
    };

    for name in names {
        mesh.node(name).next_key = Some(PrivateKey::generate().unwrap());
        mesh.configure(name);
        mesh.run(SECOND);
    }
    assert!(know_next_key(&mut mesh).contains(&false));

    mesh.configure_all();
    mesh.run(SECOND);
    assert_eq!(know_next_key(&mut mesh), [true, true]);

    // Each node switches before the others have read that it has.
    for name in names {
        let plan = mesh.forwarder(name).config.plan.clone();
        let node = mesh.node(name);
        node.key = node.next_key.take().unwrap();
        let keys = crate::LinkKeyCache::default().keys_for(&plan, &node.key, None);

        let now = mesh.now;
        let forwarder = mesh.forwarder(name);
        let config = super::ForwarderConfig {
            keys,
            ..forwarder.config.clone()
        };
        forwarder.configure(now, config);
        mesh.run(SECOND);
    }

    let routes = mesh.status("a1").routes;
    assert_eq!(routes.cost(&node_ref("b2")), PathCost::default());
}

#[test]
fn a_revoked_key_keeps_no_link_up() {
    let mut mesh = Simulation::start("a1 B1", "ab");
    mesh.node("a1").key = PrivateKey::generate().unwrap();
    mesh.configure("b1");
    mesh.run(FAILOVER_TIME);

    assert!(mesh.status("b1").links[0].down_for.is_some());
}

#[test]
fn a_border_node_that_does_not_know_a_new_node_is_avoided_for_it() {
    let mut mesh = Simulation::start("A1 A2 a3 a4 a5 B1 B2 b3", "ab");
    for new_node in ["b4", "b5", "b6", "b7"] {
        mesh.add_node(new_node);
    }

    // The agents of a1 and b1 are down.
    for name in ["a2", "a3", "a4", "a5", "b2", "b3", "b4", "b5", "b6", "b7"] {
        mesh.configure(name);
    }
    mesh.run(SECOND);

    for _ in 0..2 {
        mesh.broken_pairs();
        mesh.run(3 * TICK);
    }
    let mut broken_pairs = mesh.broken_pairs();
    broken_pairs.retain(|pair| !pair.contains("a1"));
    assert_eq!(broken_pairs, BTreeSet::new());
}

#[test]
fn a_border_node_that_does_not_know_a_new_peer_is_avoided() {
    let others: Vec<_> = (2..=100).map(|number| format!("b{number}")).collect();
    let mut mesh = Simulation::start(&format!("A1 A2 a3 c1 B1 {}", others.join(" ")), "ac");
    mesh.connect(&['a', 'b']);

    mesh.configure("a3");
    let cost = mesh.status("a3").routes.cost(&node_ref("b1"));
    assert_ne!(
        cost,
        PathCost::default(),
        "no border node knows the peer yet"
    );

    // The agent of a1 is down.
    for name in others.iter().map(String::as_str).chain(["a2", "b1"]) {
        mesh.configure(name);
    }
    mesh.run(SECOND);

    for to in &others {
        assert_eq!(mesh.send("a3", to).as_deref(), Some("a2 b1"), "{to}");
    }
}

#[test]
fn a_handover_keeps_the_knowledge_that_a_link_has_worked() {
    let mut mesh = triangle();
    cut_between(&mut mesh, ['a', 'b']);

    let handover = mesh.node("a1").forwarder.take().unwrap().hand_over();
    let successor = Forwarder::take_over(mesh.now, mesh.next_seed(), handover);
    mesh.node("a1").forwarder = Some(successor);
    mesh.run(5 * SECOND);

    let status = mesh.status("a1");
    let paths = status.paths_to(&mesh.plan("a1"), &cluster_name('b'));
    let fault = paths.unwrap().direct_fault;
    assert_eq!(fault, Some(LinkFault::Down { seconds: 5 }));
}

#[test]
fn failover_also_works_for_more_nodes_than_a_hello_can_list() {
    let others: Vec<_> = (3..=220).map(|number| format!("b{number}")).collect();
    let mut mesh = Simulation::start(&format!("a1 B1 B2 {}", others.join(" ")), "ab");

    let is_cut_off = |node: &str| node.starts_with('b') && node[1..].parse::<u8>().unwrap() > 115;
    mesh.drops = Box::new(move |from, to| from == "b1" && is_cut_off(to));
    mesh.run(FAILOVER_TIME);

    for to in &others {
        mesh.send("a1", to);
    }
    mesh.run(TICK);
    for to in &others {
        assert!(mesh.send("a1", to).is_some(), "{to}");
    }
}

#[test]
fn a_drill_cuts_links_until_its_time_is_up() {
    let mut mesh = triangle();
    let now = mesh.now;
    let cut = LinkCut {
        cluster: cluster_name('b'),
        node: None,
        duration: 2 * SECOND,
    };
    for border in ["a1", "a2"] {
        mesh.forwarder(border)
            .cut_links(now, std::slice::from_ref(&cut));
    }

    mesh.run(FAILOVER_TIME);
    assert!(takes_transit(&mut mesh));

    mesh.run(13 * SECOND);
    assert!(!takes_transit(&mut mesh));
}

#[test]
fn bytes_are_counted_once_where_they_cross_a_cluster() {
    let mut mesh = Simulation::start("a1 A2 b1 C1", "ac bc abc");
    cut_between(&mut mesh, ['a', 'b']);
    mesh.run(FAILOVER_TIME);
    assert_eq!(mesh.send("a1", "b1").as_deref(), Some("a2 c1"));

    for (node, expected) in [("a1", 0), ("a2", 48), ("c1", 48), ("b1", 48)] {
        let traffic = mesh.status(node).traffic;
        let from_a_to_b = traffic
            .iter()
            .filter(|pair| pair.from == cluster_name('a') && pair.to == cluster_name('b'));
        assert_eq!(from_a_to_b.map(|pair| pair.bytes).sum::<u64>(), expected);
    }
}

#[test]
fn a_transit_cluster_forwards_only_while_both_records_agree() {
    for forgotten in [('c', 'a'), ('c', 'b')] {
        let mut mesh = Simulation::start("a1 b1 C1", "ac bc abc");
        let has_transit =
            |mesh: &mut Simulation| mesh.status("a1").routes.0[&cluster_name('b')].has_transit;
        assert_eq!(has_transit(&mut mesh), Some(true));

        mesh.peers.get_mut(&forgotten).unwrap().transit_for.clear();
        mesh.configure("c1");
        assert_eq!(mesh.send("a1", "b1"), None);
        assert_eq!(mesh.send("b1", "a1"), None);

        mesh.run(TICK);
        assert_eq!(has_transit(&mut mesh), Some(false));
    }
}

#[test]
fn a_neighbour_may_send_only_what_its_position_allows() {
    let cases = [
        // A node speaks only for itself, and a border node only for its cluster.
        ("a3", "a1", "a3", "b3", true),
        ("a3", "a1", "a4", "b3", false),
        ("b1", "a1", "b3", "a3", true),
        ("b1", "a1", "c3", "a3", false),
        ("b1", "a1", "a4", "a3", false),
        ("b1", "a1", "c3", "a1", false),
        // Only the agreed transit cluster may pass on the packets of another cluster.
        ("c1", "a1", "b3", "a3", true),
        ("a1", "c1", "a3", "b3", true),
        ("a1", "b1", "a3", "c3", false),
        ("a1", "c1", "b3", "b4", false),
        ("a1", "c1", "a3", "a4", false),
        // No packet goes back a stage, or sideways twice.
        ("a3", "a1", "a3", "a4", false),
        ("a2", "a1", "a3", "b3", false),
        ("a2", "a1", "b3", "a3", false),
        ("a1", "a3", "a1", "b3", false),
    ];

    let mut mesh = triangle();
    for (sender, receiver, source, destination, is_allowed) in cases {
        let id = |node| Id::of_node(&node_ref(node));
        let packet = Packet::new(id(source), id(destination), &PAYLOAD).unwrap();

        let now = mesh.now;
        let mut sent = Sent::default();
        let link = mesh.forwarder(sender).links.get_mut(&id(receiver)).unwrap();
        link.send_data(now, &packet, &mut sent);

        let forwarded = mesh.receive(receiver, published_address(sender), &sent.0[0].1);
        assert_eq!(
            forwarded.0.len(),
            usize::from(is_allowed),
            "{sender} to {receiver}: from {source} to {destination}"
        );
    }
}

/// Returns all datagrams of a mesh's life, in which the node a1 has restarted once.
fn recorded_mesh() -> (Simulation, Vec<Captured>) {
    let mut mesh = Simulation::start("a1 B1 b2", "ab");
    assert_all_pairs_work(&mut mesh);

    mesh.node("a1").forwarder = None;
    mesh.configure("a1");
    mesh.run(SECOND / 2);
    assert_all_pairs_work(&mut mesh);

    let recording = std::mem::take(&mut mesh.wire);
    (mesh, recording)
}

#[test]
fn replayed_datagrams_change_nothing_and_are_not_amplified() {
    let (mut mesh, recording) = recorded_mesh();
    let victim = SocketAddr::from(([203, 0, 113, 9], 53));
    let traffic = mesh.status("b1").traffic;

    for Captured { from, to, bytes } in &recording {
        for source in [victim, published_address(from)] {
            let reactions = mesh.receive(to, source, bytes);

            for (route, reaction) in &reactions.0 {
                assert_eq!(route.remote, source);
                assert!(reaction.len() < bytes.len());
            }
            assert!(reactions.0.len() <= 1);
        }
    }

    assert_eq!(mesh.status("b1").traffic, traffic);
    assert_all_pairs_work(&mut mesh);
}

#[test]
fn a_hello_that_is_diverted_to_another_address_moves_no_link() {
    let mut mesh = Simulation::start("a1 B1", "ab");
    let victim = SocketAddr::from(([203, 0, 113, 9], 53));

    let now = mesh.now;
    let mut sent = Sent::default();
    let link = mesh.forwarder("a1").links.values_mut().next().unwrap();
    link.send_hello(now, &[], &mut sent);
    mesh.receive("b1", victim, &sent.0[0].1);

    assert!(mesh.send("b1", "a1").is_some());
}

#[test]
fn a_copy_from_another_address_does_not_displace_the_real_datagram() {
    let mut mesh = Simulation::start("a1 B1", "ab");
    let id = |node| Id::of_node(&node_ref(node));
    let packet = Packet::new(id("a1"), id("b1"), &PAYLOAD).unwrap();

    let now = mesh.now;
    let mut sent = Sent::default();
    let link = mesh.forwarder("a1").links.values_mut().next().unwrap();
    link.send_data(now, &packet, &mut sent);

    let stranger = SocketAddr::from(([203, 0, 113, 9], 4000));
    for (source, expected) in [(stranger, 0), (published_address("a1"), 1)] {
        assert_eq!(mesh.receive("b1", source, &sent.0[0].1).0.len(), expected);
    }
}

#[test]
fn a_neighbour_cannot_make_a_forwarder_call_its_published_endpoint() {
    let mut mesh = Simulation::start("a1 B1", "ab");
    let real_address = SocketAddr::from(([203, 0, 113, 1], 40_001));
    mesh.node("a1").address = real_address;
    mesh.run(SECOND);
    cut_between(&mut mesh, ['a', 'b']);
    mesh.run(FAILOVER_TIME);

    let now = mesh.now;
    let mut challenges = Sent::default();
    let link = mesh.forwarder("a1").links.values_mut().next().unwrap();
    let (route, echo) = link.route().zip(link.echo()).unwrap();
    for sequence in (1..100).chain([u64::MAX]) {
        let challenge = Message::Challenge(Exchange {
            sequence,
            challenge: 1,
            echo,
        });
        link.send_control(now, route, challenge.encode(), &mut challenges);
    }

    let mut reactions = Vec::new();
    for (_, challenge) in challenges.0 {
        reactions.extend(mesh.receive("b1", real_address, &challenge).0);
    }
    assert!(!reactions.is_empty());
    assert!(
        reactions
            .iter()
            .all(|(route, _)| route.remote == real_address)
    );
}

#[test]
fn modified_datagrams_are_dropped_without_a_reply() {
    let (mut mesh, recording) = recorded_mesh();
    mesh.forwarder("b1").drops.clear();

    for Captured { from, to, bytes } in &recording {
        let is_data = bytes.ends_with(&PAYLOAD);
        let protected_len = if is_data {
            DATA_HEADER_LEN
        } else {
            bytes.len()
        };

        let flipped = (0..protected_len).map(|position| {
            let mut modified = bytes.clone();
            modified[position] ^= 0x10;
            modified
        });
        let truncated = (0..bytes.len()).map(|len| bytes[..len].to_vec());
        let extended = [1, MAX_PAYLOAD_LEN].map(|len| [bytes, &vec![0; len][..]].concat());

        for modified in flipped.chain(truncated).chain(extended) {
            let reactions = mesh.receive(to, published_address(from), &modified);
            assert!(reactions.0.is_empty());
        }
    }

    let drops = mesh.status("b1").drops;
    assert_eq!(
        drops.keys().collect::<Vec<_>>(),
        ["malformed", "oversized", "unauthenticated"]
    );
    assert_all_pairs_work(&mut mesh);
}

#[test]
fn only_wireguard_can_send_through_the_loopback_addresses() {
    let mut mesh = Simulation::start("a1 B1", "ab");
    let now = mesh.now;

    for (port, expected) in [(WIREGUARD.port(), 1), (40_000, 0)] {
        let route = Route {
            remote: SocketAddr::new(WIREGUARD.ip(), port),
            local: Some([127, 76, b'b', 1].into()),
        };

        let mut sent = Sent::default();
        mesh.forwarder("a1")
            .receive(now, route, &PAYLOAD, &mut sent);
        assert_eq!(sent.0.len(), expected);
    }
}
