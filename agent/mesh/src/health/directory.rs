//! Lists all other nodes of the mesh, including those that this node does not probe.

use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use crate::node_lookup::NodeLookup;
use crate::{MeshNode, Named, NodeRef, NodeTable};

/// The other nodes to which this node can send health probes.
pub type ProbeTargets = NodeTable<ProbeTarget>;

/// Another node, with its addresses in an IP family that this node has too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeTarget {
    pub node: Arc<MeshNode>,
    /// The address that answers probes.
    pub health: IpAddr,
    /// The node's router IP, on which its agent receives messages from other agents.
    pub router: IpAddr,
    /// The MTU of the path to the node, in bytes, if it is smaller than the pod MTU.
    pub packet_len: Option<u16>,
}

impl ProbeTarget {
    /// Chooses the addresses of `node`. Returns `None` if no health address `is_usable`.
    pub fn new(
        node: &Arc<MeshNode>,
        packet_len: Option<u16>,
        is_usable: impl Fn(IpAddr) -> bool,
    ) -> Option<Self> {
        let health = node.health_ips().find(|ip| is_usable(*ip))?;
        let router = node.routers().find(|ip| is_usable(*ip));

        Some(Self {
            node: Arc::clone(node),
            health,
            router: router.unwrap_or(health),
            packet_len,
        })
    }

    const fn addresses(&self) -> [IpAddr; 2] {
        [self.health, self.router]
    }
}

impl Named for ProbeTarget {
    fn name(&self) -> &NodeRef {
        &self.node.name
    }
}

/// The other nodes of each cluster, sorted by name. All nodes of a cluster see the same order, so
/// they can divide work by position without coordinating.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory {
    nodes: ProbeTargets,
    by_address: NodeLookup<IpAddr>,
}

impl Deref for Directory {
    type Target = ProbeTargets;

    fn deref(&self) -> &ProbeTargets {
        &self.nodes
    }
}

impl Directory {
    /// Replaces all nodes, and returns the previous nodes.
    pub(super) fn replace(&mut self, nodes: ProbeTargets) -> ProbeTargets {
        for change in self.nodes.changes_to(&nodes) {
            if let Some(old) = change.old {
                for address in old.addresses() {
                    self.by_address.remove(address, &old.node);
                }
            }
            if let Some(new) = change.new {
                for address in new.addresses() {
                    self.by_address.insert(address, &new.node);
                }
            }
        }
        std::mem::replace(&mut self.nodes, nodes)
    }

    /// Returns the node that has `address` as its health or router address.
    pub(super) fn node_at(&self, address: IpAddr) -> Option<&NodeRef> {
        let has_address = |node: &MeshNode| self.nodes[&node.name].addresses().contains(&address);
        let nodes = self.by_address.get(address, has_address);
        nodes.into_iter().next().map(Named::name)
    }

    /// Returns the other nodes of `node`'s cluster, starting after `node` and wrapping around.
    pub(super) fn ring_after(&self, node: &NodeRef) -> impl Iterator<Item = &NodeRef> + Clone {
        let nodes = self.of_cluster(&node.cluster);
        let (earlier, later) = nodes.split_at(self.position(node));
        later.iter().chain(earlier).map(Named::name)
    }
}
