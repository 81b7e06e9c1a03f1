//! Forwarders on a simulated network with a simulated clock, for tests and for the fuzzer.
//!
//! A node is named after its cluster and its number, such as `a1`. An upper-case letter in the
//! description of a mesh, such as `A1`, makes the node a border node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use landbridge_agent_mesh::{
    ForwardedCluster, ForwardedNode, ForwarderStatus, ForwardingPlan, NodeRef, PlannedLink,
};
use landbridge_kvstore_schema::{BORDER_PORT, ClusterName, Forwarding, NodeKeys, ObjectName};

use super::{Forwarder, ForwarderConfig, Route, TICK, Transmit, WIREGUARD};
use crate::{LinkKeyCache, PrivateKey};

/// A datagram that is large enough to be one of WireGuard's.
pub(super) const PAYLOAD: [u8; 48] = [7; 48];
/// More hops than any path has. A datagram that is still under way then is in a loop.
const MAX_HOPS: usize = 16;

/// Decides whether a datagram from the first node to the second is lost.
pub(super) type Filter = Box<dyn FnMut(&str, &str) -> bool>;

pub(super) struct Simulation {
    pub(super) now: Instant,
    pub(super) nodes: BTreeMap<String, Node>,
    /// The settings that each cluster has for each of its peers.
    pub(super) peers: BTreeMap<(char, char), Forwarding>,
    pub(super) drops: Filter,
    /// All datagrams that have reached a forwarder since this list was last emptied.
    pub(super) wire: Vec<Captured>,
    starts: u8,
}

pub(super) struct Node {
    pub(super) is_border: bool,
    /// The address from which the node's datagrams arrive. Its neighbours only know the first value.
    pub(super) address: SocketAddr,
    pub(super) key: PrivateKey,
    pub(super) next_key: Option<PrivateKey>,
    pub(super) forwarder: Option<Forwarder>,
    /// The loopback addresses from which WireGuard has received a datagram.
    delivered: Vec<IpAddr>,
}

#[derive(Clone)]
pub(super) struct Captured {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) bytes: Vec<u8>,
}

/// The datagrams that a forwarder has sent.
#[derive(Default)]
pub(super) struct Sent(pub(super) Vec<(Route, Vec<u8>)>);

impl Transmit for Sent {
    fn send(&mut self, route: Route, header: &[u8], payload: &[u8]) {
        self.0.push((route, [header, payload].concat()));
    }
}

pub(super) fn cluster_of(node: &str) -> char {
    char::from(node.as_bytes()[0])
}

pub(super) fn cluster_name(cluster: char) -> ClusterName {
    ClusterName::new(&cluster.to_string()).expect("a letter is a valid name")
}

pub(super) fn node_ref(node: &str) -> NodeRef {
    NodeRef {
        cluster: cluster_name(cluster_of(node)),
        node: ObjectName::new(node).expect("a letter and a number are a valid name"),
    }
}

fn host_bytes(node: &str) -> [u8; 2] {
    let number = node[1..].parse().expect("a node has a number below 256");
    [node.as_bytes()[0], number]
}

pub(super) fn published_address(node: &str) -> SocketAddr {
    let [cluster, number] = host_bytes(node);
    ([172, 30, cluster, number], BORDER_PORT).into()
}

fn local_address(node: &str) -> Ipv4Addr {
    let [cluster, number] = host_bytes(node);
    Ipv4Addr::new(127, 76, cluster, number)
}

impl Simulation {
    /// Starts the `nodes`, and waits for their links. `pairs` are the connected clusters, such as
    /// `ab`. A third letter names the transit cluster, which has agreed.
    pub(super) fn start(nodes: &str, pairs: &str) -> Self {
        let mut simulation = Self {
            now: Instant::now(),
            nodes: BTreeMap::new(),
            peers: BTreeMap::new(),
            drops: Box::new(|_, _| false),
            wire: Vec::new(),
            starts: 0,
        };

        for node in nodes.split(' ') {
            simulation.add_node(node);
        }
        for pair in pairs.split(' ') {
            simulation.connect(&pair.chars().collect::<Vec<_>>());
        }

        simulation.configure_all();
        simulation.run(Duration::from_millis(300));
        simulation
    }

    pub(super) fn add_node(&mut self, description: &str) {
        let name = description.to_lowercase();
        let node = Node {
            is_border: name != description,
            address: published_address(&name),
            key: PrivateKey::generate().expect("the kernel has random numbers"),
            next_key: None,
            forwarder: None,
            delivered: Vec::new(),
        };
        self.nodes.insert(name, node);
    }

    pub(super) fn connect(&mut self, clusters: &[char]) {
        for (own, other) in [(clusters[0], clusters[1]), (clusters[1], clusters[0])] {
            let via = clusters.get(2).copied();
            self.peers.entry((own, other)).or_default().via = via.map(cluster_name);

            if let Some(via) = via {
                let settings = self.peers.entry((via, own)).or_default();
                settings.transit_for.insert(cluster_name(other));
            }
        }
    }

    pub(super) fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).expect("the node exists")
    }

    pub(super) fn forwarder(&mut self, name: &str) -> &mut Forwarder {
        self.node(name).forwarder.as_mut().expect("the node runs")
    }

    pub(super) fn status(&mut self, name: &str) -> ForwarderStatus {
        let now = self.now;
        self.forwarder(name).status(now)
    }

    pub(super) fn configure_all(&mut self) {
        for name in self.nodes.keys().cloned().collect::<Vec<_>>() {
            self.configure(&name);
        }
    }

    /// Does what the agent of a node does: starts the forwarder, or tells it about all changes.
    pub(super) fn configure(&mut self, name: &str) {
        let plan = self.plan(name);
        let now = self.now;
        let seed = self.next_seed();

        let node = self.node(name);
        let config = ForwarderConfig {
            keys: LinkKeyCache::default().keys_for(&plan, &node.key, node.next_key.as_ref()),
            plan,
            interface: String::new(),
        };
        match &mut node.forwarder {
            Some(forwarder) => forwarder.configure(now, config),
            None => node.forwarder = Some(Forwarder::new(now, seed, config)),
        }
    }

    pub(super) const fn next_seed(&mut self) -> [u8; 32] {
        self.starts = self.starts.wrapping_add(1);
        [self.starts; 32]
    }

    pub(super) fn plan(&self, this_node: &str) -> ForwardingPlan {
        let own_cluster = cluster_of(this_node);

        let mut clusters: BTreeMap<_, ForwardedCluster> = BTreeMap::new();
        for (name, node) in &self.nodes {
            let cluster = cluster_of(name);
            let settings = self.peers.get(&(own_cluster, cluster));
            if cluster != own_cluster && settings.is_none() {
                continue;
            }

            let planned = clusters.entry(cluster_name(cluster)).or_default();
            planned.settings = settings.cloned().unwrap_or_default();
            let forwarded = ForwardedNode {
                is_border: node.is_border,
                local_address: settings.map(|_| local_address(name)),
                link: None,
            };
            planned.nodes.insert(node_ref(name).node, forwarded);
        }

        let mut plan = ForwardingPlan {
            this_node: node_ref(this_node),
            clusters,
        };
        plan.add_links(|neighbour| {
            let name = neighbour.node.as_str();
            let keys = NodeKeys {
                current: self.nodes[name].key.public(),
                next: self.nodes[name].next_key.as_ref().map(PrivateKey::public),
            };
            Some(PlannedLink {
                endpoints: vec![published_address(name)],
                keys: Some(keys),
            })
        });
        plan
    }

    /// Lets time pass. Datagrams take no time.
    pub(super) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now += TICK;
            let now = self.now;

            for name in self.nodes.keys().cloned().collect::<Vec<_>>() {
                let mut sent = Sent::default();
                if let Some(forwarder) = &mut self.node(&name).forwarder {
                    forwarder.tick(now, &mut sent);
                }
                self.carry(&name, sent, MAX_HOPS);
            }
        }
    }

    /// Delivers the datagrams that `sender` has sent, and all that they cause.
    pub(super) fn carry(&mut self, sender: &str, sent: Sent, hops_left: usize) {
        for (route, bytes) in sent.0 {
            assert!(hops_left > 0, "a datagram is in a loop");
            if route.remote == WIREGUARD {
                assert_eq!(bytes.len(), PAYLOAD.len());
                self.node(sender).delivered.extend(route.local);
                continue;
            }

            let mut nodes = self.nodes.iter();
            let receiver = nodes.find(|(_, node)| node.address == route.remote);
            let Some(receiver) = receiver.map(|(name, _)| name.clone()) else {
                continue;
            };
            if (self.drops)(sender, &receiver) {
                continue;
            }

            let source = self.nodes[sender].address;
            let replies = self.receive(&receiver, source, &bytes);
            self.wire.push(Captured {
                from: sender.to_owned(),
                to: receiver.clone(),
                bytes,
            });
            self.carry(&receiver, replies, hops_left - 1);
        }
    }

    /// Passes a datagram to the forwarder of a node, and returns what that sends.
    pub(super) fn receive(&mut self, name: &str, source: SocketAddr, bytes: &[u8]) -> Sent {
        let now = self.now;
        let route = Route {
            remote: source,
            local: None,
        };

        let mut sent = Sent::default();
        if let Some(forwarder) = &mut self.node(name).forwarder {
            forwarder.receive(now, route, bytes, &mut sent);
        }
        sent
    }

    /// Lets WireGuard send a datagram. Returns the nodes in between, or `None` unless it arrives.
    pub(super) fn send(&mut self, from: &str, to: &str) -> Option<String> {
        let now = self.now;
        let route = Route {
            remote: WIREGUARD,
            local: Some(local_address(to).into()),
        };

        let mut sent = Sent::default();
        let forwarder = self.node(from).forwarder.as_mut()?;
        forwarder.receive(now, route, &PAYLOAD, &mut sent);

        let first = self.wire.len();
        self.carry(from, sent, MAX_HOPS);

        let delivered = std::mem::take(&mut self.node(to).delivered);
        let hops = self.wire[first..].iter().skip(1);
        let hops: Vec<_> = hops.map(|datagram| datagram.from.as_str()).collect();
        (delivered == [local_address(from)]).then(|| hops.join(" "))
    }

    /// Returns the pairs of running nodes in connected clusters between which datagrams get lost.
    pub(super) fn broken_pairs(&mut self) -> BTreeSet<String> {
        let running = self.nodes.iter();
        let running = running.filter(|(_, node)| node.forwarder.is_some());
        let names: Vec<_> = running.map(|(name, _)| name.clone()).collect();

        let mut broken = BTreeSet::new();
        for from in &names {
            for to in &names {
                let is_connected = self.peers.contains_key(&(cluster_of(from), cluster_of(to)));
                if is_connected && self.send(from, to).is_none() {
                    broken.insert(format!("{from}>{to}"));
                }
            }
        }
        broken
    }
}
