//! Lists all other nodes of the mesh, including those that this node does not probe.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_kvstore_schema::{ClusterName, ObjectName};

use crate::NodeRef;

/// The other nodes of each cluster, sorted by name. All nodes of a cluster see the same order, so
/// they can divide work by position without coordinating.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory {
    clusters: BTreeMap<ClusterName, Vec<Entry>>,
    len: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) node: NodeRef,
    pub(super) address: IpAddr,
    /// The size in bytes of the largest packet that the path to the node should forward.
    pub(super) packet_len: u16,
}

impl Directory {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn clusters(&self) -> impl Iterator<Item = (&ClusterName, &[Entry])> {
        self.clusters
            .iter()
            .map(|(cluster, nodes)| (cluster, nodes.as_slice()))
    }

    /// Returns the nodes of a cluster in name order. The result is empty for an unknown cluster.
    pub(super) fn nodes_of(&self, cluster: &ClusterName) -> &[Entry] {
        self.clusters.get(cluster).map_or(&[], Vec::as_slice)
    }

    /// Returns the other nodes of `node`'s cluster, starting after `node` and wrapping around.
    pub(super) fn ring_after(&self, node: &NodeRef) -> impl Iterator<Item = &NodeRef> + Clone {
        let nodes = self.nodes_of(&node.cluster);
        let (earlier, later) = nodes.split_at(self.position(node));
        later.iter().chain(earlier).map(|entry| &entry.node)
    }

    /// Returns how many nodes of `node`'s cluster sort before it.
    pub(super) fn position(&self, node: &NodeRef) -> usize {
        search(self.nodes_of(&node.cluster), &node.node).unwrap_or_else(|index| index)
    }

    pub(super) fn get(&self, node: &NodeRef) -> Option<&Entry> {
        let nodes = self.nodes_of(&node.cluster);
        nodes.get(search(nodes, &node.node).ok()?)
    }

    pub(super) fn get_mut(&mut self, node: &NodeRef) -> Option<&mut Entry> {
        let nodes = self.clusters.get_mut(&node.cluster)?;
        let index = search(nodes, &node.node).ok()?;
        nodes.get_mut(index)
    }

    /// Adds a node, or changes only the address of a known node.
    pub(super) fn insert(&mut self, entry: Entry) {
        let nodes = self.clusters.entry(entry.node.cluster.clone()).or_default();
        match search(nodes, &entry.node.node) {
            Ok(index) => nodes[index].address = entry.address,
            Err(index) => {
                nodes.insert(index, entry);
                self.len += 1;
            }
        }
    }

    pub(super) fn remove(&mut self, node: &NodeRef) {
        let Some(nodes) = self.clusters.get_mut(&node.cluster) else {
            return;
        };

        if let Ok(index) = search(nodes, &node.node) {
            nodes.remove(index);
            self.len -= 1;
        }
        if nodes.is_empty() {
            self.clusters.remove(&node.cluster);
        }
    }
}

fn search(nodes: &[Entry], name: &ObjectName) -> Result<usize, usize> {
    nodes.binary_search_by(|entry| entry.node.node.cmp(name))
}
