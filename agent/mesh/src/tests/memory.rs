//! Every agent keeps all nodes of the mesh, so each node has to be small. These tests count the bytes
//! that stay allocated, without the overhead of the allocator.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Instant;

use landbridge_kvstore_schema::{
    AddressType, Capabilities, ClusterConfig, ClusterEncryption, EncryptionMode, Node, NodeAddress,
    NodeKeys, PublicKey, Translation, cluster_config_key,
};

use super::fixture::*;
use crate::{
    EncryptionPlan, ForwardedRoutes, HealthOptions, MapContents, Mesh, PeerInputs, PeerListing,
    Peers, ProbeTarget, Prober,
};

/// Just above the size at which the hash tables grow, so that they are as empty as they get.
const NODE_COUNT: u16 = 1800;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeKind {
    Ipv4,
    DualStack,
    Cilium,
    /// The node is reached at a tunnel address, because its cluster has aliases.
    Aliased,
}

/// The parts of an agent that keep something for each node.
struct Agent {
    mesh: Mesh,
    maps: MapContents,
    plan: EncryptionPlan,
    peers: Peers,
    prober: Prober,
}

impl Agent {
    /// Returns an agent that is connected to the encrypted cluster b.
    fn new(kind: NodeKind) -> Self {
        let capabilities = Capabilities {
            synced_canaries: true,
            cached: true,
            encryption: ClusterEncryption::new(EncryptionMode::On, &[]),
            translation: Translation {
                uses_tunnel_addresses: kind == NodeKind::Aliased,
                ..Translation::default()
            },
            ..Capabilities::default()
        };
        let config = ClusterConfig {
            id: id("b"),
            capabilities,
        };

        Self {
            mesh: mesh_with_nodes([(cluster_config_key(&cluster("b")), config.encode())]),
            maps: MapContents::default(),
            plan: EncryptionPlan::default(),
            peers: Peers::default(),
            prober: Prober::new(HealthOptions::default(), node_ref("a", "a1")),
        }
    }

    /// Reads the nodes of cluster b, and recomputes everything. Returns by how many bytes for each
    /// node the agent has grown.
    fn read_nodes(&mut self, kind: NodeKind) -> i64 {
        let allocations = allocation_counter::measure(|| {
            for number in 0..NODE_COUNT {
                put(&mut self.mesh, &numbered_node(kind, number)).unwrap();
            }

            self.write_maps();
            self.configure_wireguard();
            self.update_prober();
        });
        allocations.bytes_current / i64::from(NODE_COUNT)
    }

    fn write_maps(&mut self) {
        for write in self.mesh.pass(&self.maps).writes {
            self.maps.apply(&write);
        }
        self.mesh.shrink_to_fit();
        self.maps.shrink_to_fit();
    }

    fn configure_wireguard(&mut self) {
        self.plan = self.mesh.encryption_plan();
        let inputs = PeerInputs {
            this_node: &node_ref("a", "a1"),
            own_keys: NodeKeys {
                current: PublicKey([0xff; 32]),
                next: None,
            },
            plan: &self.plan,
            probed_nodes: Some(&BTreeSet::new()),
            keeps_all_sessions: false,
            forwarded_routes: &ForwardedRoutes::default(),
        };

        let listing = PeerListing::Active(Vec::new());
        self.peers.step(Instant::now(), &inputs, &listing);
        assert!(self.peers.node_count() >= NODE_COUNT.into());
    }

    fn update_prober(&mut self) {
        let nodes = self.mesh.remote_nodes();
        let targets = nodes
            .iter()
            .map(|node| ProbeTarget::new(node, None, |_| true).unwrap());
        self.prober.set_nodes(Instant::now(), targets.collect());
    }
}

fn numbered_node(kind: NodeKind, number: u16) -> Record {
    let [high, low] = number.to_be_bytes();
    let internal = |ip| NodeAddress {
        address_type: AddressType::InternalIp,
        ip,
    };

    let mut node = Node {
        addresses: vec![internal([172, 31, high, low].into())],
        ipv4_pod_cidrs: vec![format!("11.{high}.{low}.0/24").parse().unwrap()],
        ..bare_node(&format!("worker-{number:05}"))
    };

    let mut key = [0; 32];
    key[..2].copy_from_slice(&[low, high]);
    node.set_wireguard_keys(NodeKeys {
        current: PublicKey(key),
        next: None,
    });

    match kind {
        NodeKind::Ipv4 | NodeKind::Aliased => {}
        NodeKind::DualStack => {
            let ip = Ipv6Addr::new(0xfd31, 0, 0, 0, 0, 0, 0, number);
            node.addresses.push(internal(ip.into()));
            node.ipv6_pod_cidrs = vec![format!("fd11:{number:x}::/64").parse().unwrap()];
        }
        NodeKind::Cilium => node.ipv4_health = Some(Ipv4Addr::new(11, high, low, 77)),
    }
    node_record("b", &node)
}

#[test]
fn a_node_takes_about_a_kilobyte() {
    for (kind, limit) in [
        (NodeKind::Ipv4, 1100),
        (NodeKind::DualStack, 1300),
        (NodeKind::Cilium, 1100),
        (NodeKind::Aliased, 1400),
    ] {
        let bytes = Agent::new(kind).read_nodes(kind);
        assert!(bytes <= limit, "{kind:?}: {bytes} bytes for each node");
    }
}

/// The parts of the agent ignore unchanged nodes, so they would keep the old copies alive.
#[test]
fn reading_the_same_nodes_again_makes_no_copies() {
    for kind in [NodeKind::Ipv4, NodeKind::Aliased] {
        let mut agent = Agent::new(kind);
        agent.read_nodes(kind);
        assert_eq!(agent.read_nodes(kind), 0, "{kind:?}, incremental pass");

        agent.mesh.recompute();
        assert_eq!(agent.read_nodes(kind), 0, "{kind:?}, full pass");
    }
}
