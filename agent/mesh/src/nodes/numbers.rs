//! Assigns node numbers, the indexes in the `NODES` map.
//!
//! ```text
//! free ── new node ──► used ── node removed ──► released ── next update ──► free
//! ```
//!
//! - A node keeps its number when its address changes and when the agent restarts.
//! - A new node gets the smallest free number.
//! - A released number is reused only after the next update. Until then, map entries may still refer to the
//!   old node.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_bpf_maps::{Address, NodeEntry, NodeNumber};

use crate::names::NodeRef;
use crate::node_table::{Named, NodeTable};
use crate::records::MeshNode;

#[derive(Clone, Debug)]
pub(crate) struct NodeNumbers {
    used: NodeTable<NumberedNode>,
    /// The entries that the `NODES` BPF map held at startup and that no node has reclaimed yet,
    /// each with its index. The map stores no node names, so entries are matched to nodes by
    /// content.
    found: BTreeSet<(NodeEntry, NodeNumber)>,
    /// The free indexes of the `NODES` map below `end`, the index from which the rest of the map is
    /// unused.
    gaps: BTreeSet<NodeNumber>,
    end: u32,
}

#[derive(Clone, Debug)]
struct NumberedNode {
    name: NodeRef,
    number: NodeNumber,
}

impl Named for NumberedNode {
    fn name(&self) -> &NodeRef {
        &self.name
    }
}

impl NodeNumbers {
    pub(crate) fn new(startup_entries: &BTreeMap<NodeNumber, NodeEntry>) -> Self {
        let mut startup_entries = startup_entries.clone();
        startup_entries
            .retain(|number, entry| *number != NodeNumber::NONE && !entry.underlay.is_none());
        let end = startup_entries
            .last_key_value()
            .map_or(1, |(last, _)| last.0 + 1);
        Self {
            used: NodeTable::default(),
            gaps: (1..end)
                .map(NodeNumber)
                .filter(|number| !startup_entries.contains_key(number))
                .collect(),
            end,
            found: startup_entries
                .into_iter()
                .map(|(number, entry)| {
                    let identifying_part = NodeEntry {
                        renumbered_bits: 0,
                        mtu: 0,
                        ..entry
                    };
                    (identifying_part, number)
                })
                .collect(),
        }
    }

    /// Assigns each of `nodes` an index in the `NODES` map, and releases the indexes of all other
    /// nodes. Returns the nodes for which no index below `map_len` was free.
    ///
    /// If `keep` is true, no indexes are released. Use this while `nodes` may be incomplete.
    pub(crate) fn assign<'a>(
        &mut self,
        nodes: &[&'a MeshNode],
        map_len: usize,
        keep: bool,
    ) -> Vec<&'a MeshNode> {
        let mut unnumbered_nodes = Vec::new();
        for node in nodes {
            if self.add(node, map_len).is_none() {
                unnumbered_nodes.push(*node);
            }
        }

        if !keep {
            let current_names: BTreeSet<_> = nodes.iter().map(|node| &node.name).collect();
            self.gaps.extend(
                std::mem::take(&mut self.found)
                    .into_iter()
                    .map(|(_, number)| number),
            );

            let removed_names: Vec<_> = self
                .used
                .values()
                .filter(|node| !current_names.contains(&node.name))
                .map(|node| node.name.clone())
                .collect();
            for name in &removed_names {
                self.release(name);
            }
        }
        unnumbered_nodes
    }

    /// Returns a node's index in the `NODES` map, and assigns an index if the node is new. Returns
    /// `None` if no index below `map_len` is free.
    pub(crate) fn add(&mut self, node: &MeshNode, map_len: usize) -> Option<NodeNumber> {
        if let Some(number) = self.get(&node.name) {
            return Some(number);
        }

        let number = self
            .take_found(entry(node))
            .or_else(|| self.take_free(map_len))?;
        self.used.insert(NumberedNode {
            name: node.name.clone(),
            number,
        });
        Some(number)
    }

    /// Releases a node's index in the `NODES` map. Within one map update, [add](Self::add) all new
    /// nodes first, so that the index is not reused while other entries still refer to it.
    pub(crate) fn release(&mut self, node: &NodeRef) {
        self.gaps
            .extend(self.used.remove(node).map(|node| node.number));
    }

    /// Reclaims the index that a node had before the agent restarted, by looking for its `entry` in
    /// the `NODES` map as it was at startup.
    fn take_found(&mut self, entry: NodeEntry) -> Option<NodeNumber> {
        let found = self.find(entry)?;
        self.found.remove(&found);
        Some(found.1)
    }

    fn find(&self, entry: NodeEntry) -> Option<(NodeEntry, NodeNumber)> {
        let mut candidates = self.found.range((entry, NodeNumber::NONE)..).copied();
        candidates.next().filter(|(found, _)| *found == entry)
    }

    /// Like [`Self::get`], but also knows the index that a node has not reclaimed yet after a restart
    /// of the agent.
    pub(crate) fn get_or_find(&self, node: &MeshNode) -> Option<NodeNumber> {
        let found = || self.find(entry(node)).map(|(_, number)| number);
        self.get(&node.name).or_else(found)
    }

    fn take_free(&mut self, map_len: usize) -> Option<NodeNumber> {
        if self.gaps.is_empty() && (self.end as usize) < map_len {
            self.gaps.insert(NodeNumber(self.end));
            self.end += 1;
        }
        self.gaps.pop_first()
    }

    /// Returns a node's index in the `NODES` map, or `None` for this node and for nodes without an
    /// index.
    pub(crate) fn get(&self, node: &NodeRef) -> Option<NodeNumber> {
        self.used.get(node).map(|node| node.number)
    }
}

/// The entry of `node` in the `NODES` array.
pub(crate) fn entry(node: &MeshNode) -> NodeEntry {
    NodeEntry {
        underlay: Address::from(node.underlay),
        cluster: node.cluster_id.get(),
        renumbered_bits: 0,
        mtu: 0,
    }
}
