//! Finds the services that have backends on a node, so that a failed node affects only these.

use std::collections::{BTreeMap, BTreeSet};

use crate::NodeRef;
use crate::policy::hash;

/// Relates nodes to the IDs of services. A node is represented by a hash of its name, which takes an
/// eighth of the memory. If two hashes are equal, some services are recomputed needlessly.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeIndex {
    pairs: BTreeSet<Pair>,
    nodes_by_service: BTreeMap<u32, Vec<u32>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Pair {
    node: u32,
    service: u32,
}

impl NodeIndex {
    /// Replaces the nodes of a service.
    pub(super) fn set<'a>(&mut self, service: u32, nodes: impl Iterator<Item = &'a NodeRef>) {
        self.remove(service);

        let mut hashes: Vec<u32> = nodes.map(hash_of).collect();
        hashes.sort_unstable();
        hashes.dedup();

        self.pairs
            .extend(hashes.iter().map(|&node| Pair { node, service }));
        self.nodes_by_service.insert(service, hashes);
    }

    pub(super) fn remove(&mut self, service: u32) {
        for node in self.nodes_by_service.remove(&service).unwrap_or_default() {
            self.pairs.remove(&Pair { node, service });
        }
    }

    pub(super) fn services_on(&self, node: &NodeRef) -> impl Iterator<Item = u32> + use<'_> {
        let node = hash_of(node);
        let first = Pair { node, service: 0 };

        let pairs = self.pairs.range(first..);
        pairs
            .take_while(move |pair| pair.node == node)
            .map(|pair| pair.service)
    }
}

fn hash_of(node: &NodeRef) -> u32 {
    let cluster = hash(node.cluster.as_str().as_bytes());
    cluster.rotate_left(16) ^ hash(node.node.as_str().as_bytes())
}
