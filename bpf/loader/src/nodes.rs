//! Access to the `NODES` map, which holds the tunnel endpoints of the other nodes in the mesh.

use std::collections::BTreeMap;

use aya::maps::{Array, MapData};
use landbridge_bpf_maps::{NodeEntry, NodeNumber};

use crate::error::MapError;
use crate::generation::{Change, Generation};
use crate::map_specs::NODES;

/// Reads and writes the BPF map that holds the tunnel endpoints of other nodes. See
/// [`DatapathMaps::nodes`](crate::DatapathMaps::nodes).
pub struct Nodes<'a> {
    pub(crate) map: &'a mut Array<MapData, NodeEntry>,
    pub(crate) generation: &'a mut Generation,
}

impl Nodes<'_> {
    /// Sets the tunnel endpoint of a remote node. Packets for that node's pods go to this endpoint
    /// from then on.
    ///
    /// # Errors
    /// [`MapError::NoSuchEntry`] if the number is 0 or too large for the map, or [`MapError::Kernel`].
    pub fn set(&mut self, number: NodeNumber, node: NodeEntry) -> Result<(), MapError> {
        let last = self.map.len().saturating_sub(1);
        if number == NodeNumber::NONE || number.0 > last {
            return Err(MapError::NoSuchEntry {
                map: NODES,
                index: number.0,
                last,
            });
        }

        let _change = Change::of(self.generation)?;
        self.map
            .set(number.0, &node, 0)
            .map_err(MapError::reading(NODES))
    }

    /// Clears the entry of a node. Packets to and from the node are dropped from then on.
    ///
    /// # Errors
    /// See [`Nodes::set`].
    pub fn clear(&mut self, number: NodeNumber) -> Result<(), MapError> {
        self.set(number, NodeEntry::default())
    }

    /// Returns all nodes in the `NODES` map, keyed by node number.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn entries(&self) -> Result<BTreeMap<NodeNumber, NodeEntry>, MapError> {
        let mut nodes = BTreeMap::new();
        for (number, node) in (0..).zip(self.map.iter()) {
            let node = node.map_err(MapError::reading(NODES))?;
            if node != NodeEntry::default() {
                nodes.insert(NodeNumber(number), node);
            }
        }
        Ok(nodes)
    }
}
