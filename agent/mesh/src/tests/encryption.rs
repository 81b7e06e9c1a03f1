//! The peers of the WireGuard device, and the moment of a new key.

mod large_mesh;
mod roll_call;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, EncryptionMode, NodeKeys, ObjectName, PublicKey};

use super::fixture::mesh_node;
use crate::{
    ClusterRoutes, DevicePeer, EncryptedNode, EncryptedNodes, EncryptionPlan, ForwardedRoutes,
    NodeRef, PeerChange, PeerInputs, PeerListing, Peers, Rotation, RotationStep,
};

fn name(node: &str) -> NodeRef {
    NodeRef {
        cluster: ClusterName::new(&node[..1]).unwrap(),
        node: ObjectName::new(node).unwrap(),
    }
}

const fn key(number: u8) -> PublicKey {
    PublicKey([number; 32])
}

/// The address of b2 is 172.30.98.50.
fn address(node: &str) -> IpAddr {
    [172, 30, node.as_bytes()[0], node.as_bytes()[1]].into()
}

/// Node a1 with the key 1, and a device that does what it is told.
struct Node {
    now: Instant,
    plan: EncryptionPlan,
    peers: Peers,
    device: Vec<DevicePeer>,
    routes: ForwardedRoutes,
    probed: Option<BTreeSet<NodeRef>>,
    keeps_all_sessions: bool,
}

impl Node {
    fn new() -> Self {
        Self {
            now: Instant::now(),
            plan: EncryptionPlan::default(),
            peers: Peers::default(),
            device: Vec::new(),
            routes: ForwardedRoutes::default(),
            probed: Some(BTreeSet::new()),
            keeps_all_sessions: false,
        }
    }

    /// Sets the current and the next key of a node.
    fn publish(&mut self, node: &str, keys: &[u8]) {
        let keys = keys.first().map(|current| NodeKeys {
            current: key(*current),
            next: keys.get(1).copied().map(key),
        });
        let endpoints = [
            SocketAddr::new(address(node), 1),
            SocketAddr::new(address(node), 2),
        ];
        self.plan
            .clusters
            .insert(name(node).cluster, EncryptionMode::On);

        let mut node = mesh_node(&name(node), address(node));
        node.keys = keys;
        self.plan.nodes.insert(EncryptedNode {
            node: Arc::new(node),
            source: None,
            router: None,
            endpoints: endpoints[..].into(),
        });
    }

    fn set_underlay(&mut self, node: &str, underlay: IpAddr) {
        let mut planned = self.plan.nodes[&name(node)].clone();
        Arc::make_mut(&mut planned.node).underlay = underlay;
        self.plan.nodes.insert(planned);
    }

    fn set_endpoints(&mut self, node: &str, endpoints: &[SocketAddr]) {
        let mut planned = self.plan.nodes[&name(node)].clone();
        planned.endpoints = endpoints.into();
        self.plan.nodes.insert(planned);
    }

    fn step(&mut self, millis: u64) -> Vec<PeerChange> {
        self.now += Duration::from_millis(millis);
        let own_keys = NodeKeys {
            current: key(1),
            next: None,
        };
        let inputs = PeerInputs {
            this_node: &name("a1"),
            own_keys,
            plan: &self.plan,
            probed_nodes: self.probed.as_ref(),
            keeps_all_sessions: self.keeps_all_sessions,
            forwarded_routes: &self.routes,
        };
        let listing = PeerListing::All(self.device.clone());

        let changes = self.peers.step(self.now, &inputs, &listing);
        for change in &changes {
            match *change {
                PeerChange::Set {
                    key,
                    address,
                    endpoint,
                    keepalive,
                } => {
                    let old = self.device.extract_if(.., |peer| peer.key == key).next();
                    self.device.iter_mut().for_each(|peer| {
                        peer.address = peer.address.filter(|own| Some(*own) != address);
                    });
                    let (endpoint, handshake_age) = (
                        endpoint.or(old.and_then(|old| old.endpoint)),
                        old.and_then(|old| old.handshake_age),
                    );
                    self.device.push(DevicePeer {
                        key,
                        address,
                        endpoint,
                        handshake_age,
                        has_keepalive: keepalive,
                        sent: old.map_or(0, |old| old.sent),
                    });
                }
                PeerChange::Remove(key) => self.device.retain(|peer| peer.key != key),
                PeerChange::Handshake(_) => {}
            }
        }
        changes
    }

    fn peer(&mut self, number: u8) -> &mut DevicePeer {
        self.device
            .iter_mut()
            .find(|peer| peer.key == key(number))
            .unwrap()
    }

    fn shake_hands(&mut self, number: u8) {
        self.peer(number).handshake_age = Some(Duration::ZERO);
    }

    /// The key that may use the address of a node.
    fn key_of(&self, node: &str) -> Option<u8> {
        self.device
            .iter()
            .find(|peer| peer.address == Some(address(node)))
            .map(|peer| peer.key.0[0])
    }
}

#[test]
fn a_peer_with_a_session_is_left_alone_wherever_it_has_moved() {
    let mut node = Node::new();
    node.publish("b1", &[2]);
    node.step(0);
    node.shake_hands(2);
    node.peer(2).endpoint = Some(([203, 0, 113, 1], 4000).into());
    assert_eq!(node.step(10_000), []);
    node.peers = Peers::default();
    assert_eq!(node.step(0), [], "after a restart of the agent");
    node.publish("b1", &[]);
    assert_eq!(node.step(0), [], "while a rebuilt store has no keys");

    node.publish("b1", &[2]);
    node.device.clear();
    node.step(0);
    assert_eq!(
        node.peer(2).endpoint,
        Some(([203, 0, 113, 1], 4000).into()),
        "a new device starts there"
    );
    node.plan.nodes = EncryptedNodes::default();
    assert_eq!(node.step(0), [PeerChange::Remove(key(2))]);
}

#[test]
fn attempts_take_turns_between_the_endpoints_of_a_node() {
    let mut node = Node::new();
    node.publish("b1", &[2]);
    let mut port_after = |millis| {
        node.step(millis);
        node.peer(2).endpoint.unwrap().port()
    };
    assert_eq!([0, 100, 400, 900].map(&mut port_after), [1, 1, 2, 1]);
}

#[test]
fn the_next_key_gets_the_address_with_its_first_handshake() {
    let mut node = Node::new();
    node.publish("b1", &[2]);
    node.step(0);
    node.shake_hands(2);
    node.publish("b1", &[2, 3]);
    node.step(0);
    assert!(node.peers.owner(key(3)) == Some(&name("b1")) && node.key_of("b1") == Some(2));
    node.shake_hands(3);
    node.step(0);
    assert_eq!(
        (node.key_of("b1"), node.device.len()),
        (Some(3), 1),
        "before the record says so"
    );
    node.publish("b1", &[3]);
    assert_eq!(node.step(0), []);
}

#[test]
fn a_key_that_two_nodes_claim_is_refused() {
    let mut node = Node::new();
    node.publish("c1", &[2]);
    node.step(0);
    for (other, keys) in [
        ("b1", &[2][..]),
        ("b2", &[1]),
        ("b3", &[4]),
        ("c3", &[4]),
        ("a4", &[5]),
        ("b4", &[5]),
        ("b5", &[6, 2]),
    ] {
        node.publish(other, keys);
    }
    node.step(0);
    let keys = ["c1", "b1", "b2", "b3", "c3", "a4", "b4", "b5"].map(|other| node.key_of(other));
    assert_eq!(
        keys,
        [Some(2), None, None, None, None, Some(5), None, Some(6)]
    );
    assert!(
        node.peers
            .problems()
            .next()
            .unwrap()
            .starts_with("the key of node b/b1 is refused, because node c/c1 also claims it")
    );
}

#[test]
fn a_key_changes_when_all_reachable_nodes_have_just_confirmed_it() {
    let (start, nodes) = (Instant::now(), [name("b1"), name("b2")]);
    let at = |seconds| start + Duration::from_secs(seconds);
    let ask = |nodes: &[NodeRef]| RotationStep::Ask(nodes.iter().cloned().collect::<BTreeSet<_>>());
    let mut rotation = Rotation::new(start);
    assert_eq!(rotation.step(at(0), nodes.iter()), ask(&nodes));
    rotation.on_answer(at(0), name("b1"));
    assert_eq!(rotation.step(at(60), nodes.iter()), ask(&nodes[1..]));
    assert!(rotation.waits_for(at(60)).eq(&nodes[1..]));
    rotation.on_answer(at(60), name("b2"));
    assert_eq!(
        rotation.step(at(60), nodes.iter()),
        ask(&nodes[..1]),
        "its agent may have stopped since"
    );
    assert_eq!(
        rotation.step(at(60), nodes[1..].iter()),
        RotationStep::Switch,
        "b1 is unreachable"
    );
}

#[test]
fn a_direct_session_moves_to_the_forwarder_only_when_that_has_a_path() {
    let direct = SocketAddr::new(address("b1"), 1);
    let forwarder = SocketAddr::from(([127, 76, 0, 9], 51_873));
    let restart_at = |endpoint| {
        let set = PeerChange::Set {
            key: key(2),
            address: Some(address("b1")),
            endpoint: Some(endpoint),
            keepalive: true,
        };
        [
            PeerChange::Remove(key(2)),
            set,
            PeerChange::Handshake(key(2)),
        ]
    };

    let mut node = Node::new();
    node.publish("b1", &[2]);
    node.step(0);
    node.shake_hands(2);
    node.step(0);

    node.set_endpoints("b1", &[forwarder]);
    assert_eq!(node.step(10_000), []);

    let routes = &mut node.routes.0;
    routes.insert(name("b1").cluster, ClusterRoutes::default());
    assert_eq!(node.step(0), restart_at(forwarder));

    // Failed handshakes never go back to the address that worked before.
    for _ in 0..8 {
        node.step(7_000);
        assert_eq!(node.peer(2).endpoint, Some(forwarder));
    }

    node.shake_hands(2);
    node.publish("b1", &[2]);
    assert_eq!(node.step(0), restart_at(direct));
}

#[test]
fn sessions_move_to_the_forwarder_once_it_is_ready_and_only_a_few_at_a_time() {
    let numbers = 2..60;
    let loopback = |number| SocketAddr::from(([127, 76, 0, number], 51_873));

    let mut node = Node::new();
    for number in numbers.clone() {
        let other = format!("b{number}");
        node.publish(&other, &[number]);
        node.set_underlay(&other, [172, 30, 2, number].into());
    }
    node.step(0);

    for number in numbers.clone() {
        node.shake_hands(number);
        node.set_endpoints(&format!("b{number}"), &[loopback(number)]);
    }
    let mut moved_after_step = |routes: &ForwardedRoutes| {
        node.routes = routes.clone();
        node.step(10);

        let endpoints = node.device.iter().filter_map(|peer| peer.endpoint);
        endpoints.filter(|it| it.ip().is_loopback()).count()
    };

    let mut routes = ForwardedRoutes::default();
    assert_eq!(moved_after_step(&routes), 0);

    routes
        .0
        .insert(name("b2").cluster, ClusterRoutes::default());
    assert_eq!(moved_after_step(&routes), 32);
    assert_eq!(moved_after_step(&routes), numbers.len());
}
