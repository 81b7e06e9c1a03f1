//! The peers that have records in each block of addresses. So a changed address is not looked up in all clusters.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::ClusterName;

use crate::address_ranges::Range;
use crate::records::Records;

/// Peers by [block](Range::block). Most blocks have one.
#[derive(Clone, Debug, Default)]
pub(super) struct BlockUsers(BTreeMap<Range, BTreeSet<ClusterName>>);

impl BlockUsers {
    pub(super) fn new<'a>(peers: impl Iterator<Item = (&'a ClusterName, &'a Records)>) -> Self {
        let mut users = Self::default();
        for (peer, records) in peers {
            for block in records.ip_blocks() {
                users.0.entry(block).or_default().insert(peer.clone());
            }
        }
        users
    }

    /// Follows a change of the record about `address`, which is among the `records` of `peer`.
    pub(super) fn update(&mut self, peer: &ClusterName, records: &Records, address: IpAddr) {
        let users = self.0.entry(Range::block(address));
        if records.may_have(address) {
            users.or_default().insert(peer.clone());
        } else if let Entry::Occupied(mut users) = users {
            users.get_mut().remove(peer);
            if users.get().is_empty() {
                users.remove();
            }
        }
    }

    /// The peers that may have a record about `address`, ordered by name.
    pub(super) fn of(&self, address: IpAddr) -> impl Iterator<Item = &ClusterName> {
        self.0.get(&Range::block(address)).into_iter().flatten()
    }

    /// The peers that may have a record about an address in `range`.
    pub(super) fn within(&self, range: Range) -> BTreeSet<&ClusterName> {
        self.0
            .range(range.blocks())
            .flat_map(|(_, users)| users)
            .collect()
    }
}
