//! Repeats the map lookups of the BPF programs, in order to explain their decisions.
//!
//! The lookups read the kernel's maps, not a cached copy. A lookup in a trie returns the longest
//! prefix that contains the address.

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

/// Returns the LPM trie key that covers exactly one address.
const fn host_prefix(address: &Address) -> CidrKey {
    CidrKey {
        prefix_len: 128,
        address: *address,
    }
}

impl DatapathMaps {
    /// Returns the local pod that has this address.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn find_endpoint(&self, address: &Address) -> Result<Option<Endpoint>, MapError> {
        self.endpoints.get(address)
    }

    /// Returns the entry of exactly this address in the ipcache.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn find_address(&self, address: &Address) -> Result<Option<IpcacheEntry>, MapError> {
        self.ipcache.get(address)
    }

    /// Returns the entry of the longest prefix in `CIDRS` that contains the address.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn find_cidr(&self, address: &Address) -> Result<Option<IpcacheEntry>, MapError> {
        self.cidrs.find(&host_prefix(address))
    }

    /// Among the CIDRs that the policy rules in `set` refer to, finds the longest that contains
    /// `address`. If `address` is the default gateway of a node's pods, that node's IP is looked up
    /// instead.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn find_ip_block(
        &self,
        set: PolicySet,
        address: &Address,
    ) -> Result<Option<BlockEntry>, MapError> {
        let address = self.routers.get(address)?.unwrap_or(*address);
        self.ip_blocks.find(&BlockKey::around(set, address))
    }

    /// Looks up an address among the addresses of nodes that have a host policy.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn find_node_address(&self, address: &Address) -> Result<Option<NodeAddress>, MapError> {
        self.node_addresses.get(address)
    }

    /// Looks up another node of the mesh by its node number.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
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
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn find_rule(&self, key: &PolicyKey) -> Result<Option<PolicyEntry>, MapError> {
        self.policy.get(key)
    }

    /// Calls `visit` with each live connection tracking entry and the number of seconds until it
    /// expires.
    pub fn each_connection(&self, mut visit: impl FnMut(ConnectionKey, ConnectionEntry, u32)) {
        let now = now();
        self.connections.each(|key, entry| {
            if is_alive(&entry, now) {
                let time_left =
                    Duration::from_nanos(to_nanoseconds(entry.expires_at).saturating_sub(now));
                visit(
                    key,
                    entry,
                    u32::try_from(time_left.as_secs()).unwrap_or(u32::MAX),
                );
            }
        });
    }

    /// Counts the open connections that a local pod has accepted from one client address on one
    /// port. Connection tracking keys are compared with `pattern`, ignoring `source_port` and
    /// `endpoint_tag`.
    pub fn count_connections(&self, pattern: &ConnectionKey) -> u32 {
        let mut count = 0;
        self.each_connection(|key, entry, _| {
            let matches_pattern = ConnectionKey {
                source_port: pattern.source_port,
                endpoint_tag: pattern.endpoint_tag,
                ..key
            } == *pattern;
            let is_open = entry.flags & (ConnectionEntry::REPLIED | ConnectionEntry::CLOSED)
                == ConnectionEntry::REPLIED;
            count += u32::from(matches_pattern && is_open);
        });
        count
    }

    /// Returns the settings and sorted backends of a service.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read the map.
    pub fn find_service(
        &self,
        key: &ServiceKey,
    ) -> Result<Option<(ServiceSettings, Vec<Backend>)>, MapError> {
        self.services.find(key)
    }
}
