//! An index of the remote clusters that have IP records in each /16 or /64 address block. It avoids
//! looking up a changed address in every cluster.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::ClusterName;

use crate::address_ranges::Range;
use crate::records::Records;

/// The connected clusters that have IP records in each /16 or /64 [address block](Range::block).
/// Most blocks are used by a single cluster.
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

    /// Updates the index after a remote cluster's IP record for `address` has changed. The cluster
    /// stays listed under the address's /16 or /64 block only while it may have records in that
    /// block.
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

    /// Returns the remote clusters that may have an IP record for `address`, in name order.
    pub(super) fn of(&self, address: IpAddr) -> impl Iterator<Item = &ClusterName> {
        self.0.get(&Range::block(address)).into_iter().flatten()
    }

    /// Returns the remote clusters that may have an IP record for an address in `range`.
    pub(super) fn within(&self, range: Range) -> BTreeSet<&ClusterName> {
        self.0
            .range(range.blocks())
            .flat_map(|(_, users)| users)
            .collect()
    }
}
