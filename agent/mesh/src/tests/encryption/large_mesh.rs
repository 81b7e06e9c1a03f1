//! The WireGuard peers of a mesh that is too large for a session with each node.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use landbridge_kvstore_schema::ClusterName;

use super::{Node, key, name};
use crate::{PeerChange, Peers};

/// The nodes b2, b3 and so on have the keys with these numbers.
const NUMBERS: Range<u8> = 2..200;
const MINUTE: u64 = 60_000;

/// Returns a node that probes only b2, and has a session with it.
fn node_in_large_mesh() -> Node {
    let mut node = Node::new();
    node.plan.sampling.peers = true;
    node.probed = Some([name("b2")].into());

    for number in NUMBERS {
        let other = format!("b{number}");
        node.publish(&other, &[number]);
        node.set_underlay(&other, [172, 30, 2, number].into());
        node.set_endpoints(&other, &[endpoint(number, 1), endpoint(number, 2)]);
    }
    node.step(0);
    node.shake_hands(2);
    node.step(0);
    node
}

fn endpoint(number: u8, port: u16) -> SocketAddr {
    ([172, 30, 2, number], port).into()
}

fn with_keepalive(node: &Node) -> Vec<u8> {
    let peers = node.device.iter().filter(|peer| peer.has_keepalive);
    let mut numbers: Vec<u8> = peers.map(|peer| peer.key.0[0]).collect();
    numbers.sort_unstable();
    numbers
}

fn handshakes(changes: &[PeerChange]) -> Vec<u8> {
    let numbers = changes.iter().filter_map(|change| match change {
        PeerChange::Handshake(key) => Some(key.0[0]),
        _ => None,
    });
    numbers.collect()
}

fn peer_cluster() -> ClusterName {
    name("b2").cluster
}

#[test]
fn all_nodes_are_peers_but_only_probed_ones_get_handshakes_and_keepalives() {
    let mut node = node_in_large_mesh();
    assert_eq!(node.device.len(), NUMBERS.len());
    assert_eq!(with_keepalive(&node), [2]);
    assert_eq!(node.step(MINUTE), []);

    node.probed = Some([name("b7")].into());
    assert_eq!(handshakes(&node.step(0)), [7]);
    assert_eq!(with_keepalive(&node), [7]);
}

#[test]
fn a_restarted_agent_changes_nothing_before_it_knows_what_it_probes() {
    let mut node = node_in_large_mesh();
    node.peers = Peers::new(node.peers.learned().clone());
    node.probed = None;

    assert_eq!(node.step(0), []);
    assert!(node.peers.nodes_in_use().is_none(), "no key may change yet");
}

#[test]
fn a_session_that_traffic_has_started_needs_nothing_and_ends_quietly() {
    let mut node = node_in_large_mesh();
    node.peer(9).sent += 1;
    node.shake_hands(9);
    assert_eq!(node.step(1_000), []);
    assert_eq!(node.peers.session_count(), 2);

    node.peer(9).handshake_age = Some(Duration::from_mins(3));
    assert_eq!(node.step(3 * MINUTE), []);
    assert_eq!(node.peers.session_count(), 1);
}

#[test]
fn traffic_without_a_session_tries_the_other_endpoints_for_a_limited_time() {
    let mut node = node_in_large_mesh();
    node.peer(9).sent += 1;
    node.step(1_000);
    node.step(500);
    assert_eq!(node.peer(9).endpoint, Some(endpoint(9, 2)));

    // The kernel counts the handshakes of these attempts as sent bytes.
    for _ in 0..31 {
        let peer = node.peer(9);
        peer.sent += u64::from(peer.has_keepalive);
        node.step(1_000);
    }
    assert_eq!(with_keepalive(&node), [2]);
    assert!(node.peers.next_attempt().is_none());
}

#[test]
fn each_event_that_ends_a_session_early_renews_only_the_sessions_that_existed() {
    type Event = fn(&mut Node);
    let events: [(&str, Event); 3] = [
        ("a new key", |node| node.peers.restart(node.now)),
        ("a new device", |node| node.device.clear()),
        ("a new device and a new agent", |node| {
            node.device.clear();
            node.peers = Peers::new(node.peers.learned().clone());
        }),
    ];

    for (case, event) in events {
        let mut node = node_in_large_mesh();
        node.shake_hands(9);
        node.step(0);
        assert!(
            node.peers
                .nodes_in_use()
                .unwrap()
                .eq(&[name("b2"), name("b9")])
        );

        event(&mut node);
        assert_eq!(handshakes(&node.step(10)), [2, 9], "{case}");
    }
}

#[test]
fn idle_peers_get_the_kind_of_endpoint_that_works_in_their_cluster() {
    let mut node = node_in_large_mesh();
    assert_eq!(node.peer(50).endpoint, Some(endpoint(50, 1)));

    node.peer(2).endpoint = Some(endpoint(2, 2));
    node.step(0);
    assert_eq!(node.peer(50).endpoint, Some(endpoint(50, 2)));
    assert_eq!(node.step(0), []);
}

#[test]
fn a_node_is_told_when_its_packets_come_from_an_unpublished_endpoint() {
    let mut node = node_in_large_mesh();
    assert!(node.peers.take_nat_warnings(node.now).is_empty());

    node.peer(9).endpoint = Some(([203, 0, 113, 1], 4000).into());
    node.shake_hands(9);
    let mut warnings_after = |millis| {
        node.step(millis);
        node.peers.take_nat_warnings(node.now).len()
    };
    assert_eq!(
        [0, 100, 2_000, 2_000, 2_000].map(&mut warnings_after),
        [1, 0, 1, 0, 1]
    );
}

#[test]
fn a_node_behind_nat_keeps_all_sessions_of_that_cluster_for_as_long_as_it_is_told() {
    let mut node = node_in_large_mesh();
    node.peers.note_behind_nat(node.now, peer_cluster());
    assert_eq!(handshakes(&node.step(0)).len(), 64, "they start gradually");

    for _ in 0..3 {
        node.step(10);
    }
    assert_eq!(with_keepalive(&node), NUMBERS.collect::<Vec<_>>());
    NUMBERS.for_each(|number| node.shake_hands(number));

    node.peers = Peers::default();
    assert_eq!(node.step(MINUTE), [], "after a restart of the agent");

    node.step(10 * MINUTE);
    assert_eq!(with_keepalive(&node), [2]);
}

#[test]
fn all_sessions_are_kept_on_request() {
    let mut node = node_in_large_mesh();
    node.keeps_all_sessions = true;
    for _ in 0..4 {
        node.step(10);
    }
    assert_eq!(with_keepalive(&node), NUMBERS.collect::<Vec<_>>());
}

#[test]
fn an_idle_node_gets_a_contested_key_when_its_rival_leaves() {
    let mut node = node_in_large_mesh();
    node.publish("c1", &[50]);
    node.step(0);
    assert_eq!(node.peers.owner(key(50)), Some(&name("b50")));

    node.plan.nodes.remove(&name("b50"));
    node.step(0);
    assert_eq!(node.key_of("c1"), Some(50));
    assert_eq!(node.peers.problems().count(), 0);
}
