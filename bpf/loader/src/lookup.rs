//! Lookups as the programs do them, to explain their decisions.
//!
//! They ask the kernel and no copy in memory. In a trie, a lookup finds the longest prefix around an address.

use std::time::Duration;

use landbridge_bpf_maps::{
    Address, Backend, BlockEntry, BlockKey, CidrKey, ConnectionEntry, ConnectionKey, Endpoint,
    IpcacheEntry, NodeAddress, NodeEntry, NodeNumber, PolicyEntry, PolicyKey, PolicySet,
    ServiceKey, ServiceSettings,
};
use landbridge_bpf_verdict::conntrack::{is_alive, to_nanoseconds};

use crate::datapath_maps::DatapathMaps;
use crate::error::MapError;
use crate::map_specs::NODES;
use crate::map_usage::now;
use crate::typed_map::Entries as _;

/// A single address as the key of a trie.
const fn whole(address: &Address) -> CidrKey {
    CidrKey {
        prefix_len: 128,
        address: *address,
    }
}

impl DatapathMaps {
    /// Returns the pod of this node with an address.
    ///
    /// # Errors
    /// [`MapError::Kernel`]; likewise below.
    pub fn find_endpoint(&self, address: &Address) -> Result<Option<Endpoint>, MapError> {
        self.endpoints.get(address)
    }

    /// Returns the entry of exactly this address in the ipcache.
    ///
    /// # Errors
    /// Likewise.
    pub fn find_address(&self, address: &Address) -> Result<Option<IpcacheEntry>, MapError> {
        self.ipcache.get(address)
    }

    /// Returns the entry of the smallest range around an address in `CIDRS`.
    ///
    /// # Errors
    /// Likewise.
    pub fn find_cidr(&self, address: &Address) -> Result<Option<IpcacheEntry>, MapError> {
        self.cidrs.find(&whole(address))
    }

    /// Returns the entry of the smallest range of a set around an address, or around the node with this router address.
    ///
    /// # Errors
    /// Likewise.
    pub fn find_ip_block(
        &self,
        set: PolicySet,
        address: &Address,
    ) -> Result<Option<BlockEntry>, MapError> {
        let address = self.routers.get(address)?.unwrap_or(*address);
        self.ip_blocks.find(&BlockKey::around(set, address))
    }

    /// Returns the entry of an address of a node with a host policy.
    ///
    /// # Errors
    /// Likewise.
    pub fn find_node_address(&self, address: &Address) -> Result<Option<NodeAddress>, MapError> {
        self.node_addresses.get(address)
    }

    /// Returns another node of the mesh.
    ///
    /// # Errors
    /// Likewise.
    pub fn find_node(&self, number: NodeNumber) -> Result<Option<NodeEntry>, MapError> {
        match self.nodes.get(&number.0, 0) {
            Ok(node) => Ok(Some(node)),
            Err(aya::maps::MapError::OutOfBounds { .. }) => Ok(None),
            Err(error) => Err(MapError::reading(NODES)(error)),
        }
    }

    /// Returns the policy rule with exactly this key.
    ///
    /// # Errors
    /// Likewise.
    pub fn find_rule(&self, key: &PolicyKey) -> Result<Option<PolicyEntry>, MapError> {
        self.policy.get(key)
    }

    /// Passes all connections to `visit`, with the seconds until they expire.
    pub fn each_connection(&self, mut visit: impl FnMut(ConnectionKey, ConnectionEntry, u32)) {
        let now = now();
        self.connections.each(|key, entry| {
            if is_alive(&entry, now) {
                let left =
                    Duration::from_nanos(to_nanoseconds(entry.expires_at).saturating_sub(now));
                visit(
                    key,
                    entry,
                    u32::try_from(left.as_secs()).unwrap_or(u32::MAX),
                );
            }
        });
    }

    /// Counts the open connections that a pod of this node has accepted at a port. `source_port` is ignored.
    pub fn count_connections(&self, like: &ConnectionKey) -> u32 {
        let mut count = 0;
        self.each_connection(|key, entry, _| {
            let is_like = ConnectionKey {
                source_port: like.source_port,
                endpoint_tag: like.endpoint_tag,
                ..key
            } == *like;
            let is_open = entry.flags & (ConnectionEntry::REPLIED | ConnectionEntry::CLOSED)
                == ConnectionEntry::REPLIED;
            count += u32::from(is_like && is_open);
        });
        count
    }

    /// Returns the settings and sorted backends of a service.
    ///
    /// # Errors
    /// Likewise.
    pub fn find_service(
        &self,
        key: &ServiceKey,
    ) -> Result<Option<(ServiceSettings, Vec<Backend>)>, MapError> {
        self.services.find(key)
    }
}
