//! Applies the `interfaces` of `CiliumL2AnnouncementPolicy` objects to the uplinks of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::InterfacePattern;

use crate::host::node_network::Uplinks;

/// The uplinks on which each address may be announced.
#[derive(Debug, Default)]
pub(super) struct InterfaceFilter {
    /// The interface indexes of the allowed uplinks. An address without an entry may use all uplinks.
    allowed: BTreeMap<IpAddr, Vec<u32>>,
}

impl InterfaceFilter {
    pub(super) fn new(
        patterns: &BTreeMap<IpAddr, BTreeSet<InterfacePattern>>,
        uplinks: &Uplinks,
    ) -> Self {
        // Many addresses have the same policy, so each set of patterns is evaluated only once.
        let mut evaluated = BTreeMap::new();
        let mut allowed = BTreeMap::new();

        for (address, patterns) in patterns {
            let indexes = evaluated
                .entry(patterns)
                .or_insert_with(|| matching_uplinks(patterns, uplinks));
            allowed.insert(*address, indexes.clone());
        }
        Self { allowed }
    }

    /// Whether `address` may be announced on the uplink with this interface index.
    pub(super) fn allows(&self, uplink: u32, address: IpAddr) -> bool {
        let indexes = self.allowed.get(&address);
        indexes.is_none_or(|indexes| indexes.contains(&uplink))
    }

    pub(super) fn addresses_without_uplink(&self) -> impl Iterator<Item = IpAddr> {
        self.allowed
            .iter()
            .filter(|(_, indexes)| indexes.is_empty())
            .map(|(address, _)| *address)
    }
}

fn matching_uplinks(patterns: &BTreeSet<InterfacePattern>, uplinks: &Uplinks) -> Vec<u32> {
    uplinks
        .iter()
        .filter(|uplink| uplink.is_ethernet)
        .filter(|uplink| patterns.iter().any(|pattern| pattern.matches(&uplink.name)))
        .map(|uplink| uplink.index)
        .collect()
}
