//! Reads this node's BPF maps from the kernel, so that lookups in the agent see the same data as
//! the BPF programs.

use std::cell::Cell;

use landbridge_agent_mesh::{LiveMaps, ServiceSpec};
use landbridge_bpf_loader::{DatapathError, DatapathMaps, MapError};
use landbridge_bpf_maps::{
    Address, BlockEntry, Direction, Endpoint, IpcacheEntry, NodeAddress, NodeEntry, NodeNumber,
    PolicyKey, PolicySet, RuleMatches, ServiceKey,
};
use landbridge_bpf_verdict::{Flow, Ipcache, Rules};

/// Reads the kernel's maps. The datapath's lookup traits cannot fail, so the first error is kept
/// for [`KernelMaps::finish`].
pub(super) struct KernelMaps<'a> {
    maps: &'a DatapathMaps,
    error: Cell<Option<MapError>>,
}

impl<'a> KernelMaps<'a> {
    pub(super) const fn new(maps: &'a DatapathMaps) -> Self {
        Self {
            maps,
            error: Cell::new(None),
        }
    }

    /// Returns the first error that occurred during the BPF map lookups, if any.
    ///
    /// # Errors
    /// If a map could not be read. Any verdict that was computed from the lookups is then invalid.
    pub(super) fn finish(self) -> Result<(), DatapathError> {
        self.error
            .into_inner()
            .map_or(Ok(()), |error| Err(error.into()))
    }

    fn read<T>(&self, lookup: Result<Option<T>, MapError>) -> Option<T> {
        lookup.unwrap_or_else(|error| {
            self.error.set(Some(self.error.take().unwrap_or(error)));
            None
        })
    }
}

impl Rules for KernelMaps<'_> {
    fn verdict(&self, key: &PolicyKey) -> RuleMatches {
        let entry = self.read(self.maps.find_rule(key));
        entry.unwrap_or_default().into()
    }
}

impl Ipcache for KernelMaps<'_> {
    fn exact_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        self.read(self.maps.find_address(address))
    }

    fn prefix_entry(&self, address: &Address) -> Option<IpcacheEntry> {
        self.read(self.maps.find_cidr(address))
    }

    fn node(&self, number: NodeNumber) -> Option<NodeEntry> {
        self.read(self.maps.find_node(number))
    }

    fn node_address(&self, address: &Address) -> Option<NodeAddress> {
        self.read(self.maps.find_node_address(address))
    }

    fn block_around_peer(&self, set: PolicySet, flow: &Flow, direction: Direction) -> BlockEntry {
        self.read(self.maps.find_ip_block(set, flow.peer_address(direction)))
            .unwrap_or_default()
    }
}

impl LiveMaps for KernelMaps<'_> {
    fn endpoint(&self, address: &Address) -> Option<Endpoint> {
        self.read(self.maps.find_endpoint(address))
    }

    fn service(&self, key: &ServiceKey) -> Option<ServiceSpec> {
        let lookup = self.read(self.maps.find_service(key));
        lookup.map(|(settings, backends)| ServiceSpec::new(settings, backends))
    }
}
