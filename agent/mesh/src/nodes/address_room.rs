//! Divides the `IPCACHE` map among the clusters if their addresses do not all fit.
//!
//! Nodes and the pods of this node always get their entries, and the other pods of this cluster come
//! next. The peers with the most addresses lose some. A pod without an entry is still reached through
//! its node's pod CIDR, but counts as an unknown pod of its cluster, so policies can only deny more.
//!
//! ```text
//!  0                                   15/16          31/32          size
//!  ├──── shares are computed for this ───┼─── other ────┼─── updates ───┤
//!                                          clusters grow
//! ```
//!
//! The shares are computed again only when the other clusters have used up their part, or when all
//! addresses fit again. A full map therefore causes no repeated work.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::ClusterName;

use crate::{FullMap, Problem};

/// The entries that the `IPCACHE` map would have if it were large enough.
#[derive(Clone, Debug, Default)]
pub(crate) struct Demand {
    /// The number of entries for nodes and for the pods of this node.
    pub(crate) fixed_len: usize,
    /// The number of further entries for the IP records of each cluster.
    pub(crate) clusters: BTreeMap<ClusterName, usize>,
    /// The number of IP records of all clusters, including those that need no entry.
    pub(crate) record_count: usize,
}

impl Demand {
    fn total_len(&self) -> usize {
        self.fixed_len + self.clusters.values().sum::<usize>()
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct AddressRoom {
    map_size: usize,
    /// The number of entries for each cluster that does not get all that it needs.
    shares: BTreeMap<ClusterName, usize>,
    /// The number of IP records at which all addresses fit again. It is `None` if they fit now, or if
    /// fewer records would not help.
    fitting_record_count: Option<usize>,
    /// Whether any cluster has entries that it could give up.
    has_room_to_give: bool,
}

/// Whether a new entry may be added to the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Accepted,
    Refused,
    /// The entry needs room that a larger cluster has.
    NeedsNewShares,
}

impl AddressRoom {
    /// Divides a map of `map_size` entries.
    pub(crate) fn divide(map_size: usize, demand: &Demand, own_cluster: &ClusterName) -> Self {
        let mut room = Self {
            map_size,
            shares: BTreeMap::new(),
            fitting_record_count: None,
            has_room_to_give: true,
        };
        if demand.total_len() <= room.growth_limit() {
            return room;
        }

        let excess_len = demand.total_len() - room.shared_len();
        room.fitting_record_count = demand.record_count.checked_sub(excess_len);
        room.has_room_to_give = demand.fixed_len < room.shared_len();

        let mut free_len = room.shared_len().saturating_sub(demand.fixed_len);
        let own_len = demand.clusters.get(own_cluster).copied();
        free_len -= room.give(own_cluster, own_len.unwrap_or_default(), free_len);

        // What a small peer does not need of an equal share is left for the larger ones.
        let mut peers: Vec<_> = demand.clusters.iter().collect();
        peers.retain(|(cluster, _)| *cluster != own_cluster);
        peers.sort_by_key(|(_, len)| **len);
        for (index, (cluster, len)) in peers.iter().enumerate() {
            let equal_share = free_len / (peers.len() - index);
            free_len -= room.give(cluster, **len, equal_share);
        }
        room
    }

    /// Gives a cluster the entries that it needs, but at most `share`. Returns their number.
    fn give(&mut self, cluster: &ClusterName, needed_len: usize, share: usize) -> usize {
        if needed_len > share {
            self.shares.insert(cluster.clone(), share);
        }
        needed_len.min(share)
    }

    pub(crate) fn is_sufficient(&self) -> bool {
        self.shares.is_empty()
    }

    /// Returns the number of entries that a cluster's IP records may have.
    pub(crate) fn share(&self, cluster: &ClusterName) -> usize {
        self.shares.get(cluster).copied().unwrap_or(usize::MAX)
    }

    /// Decides on a new entry for a map that has `map_len` entries. `cluster` has published the
    /// address, unless it belongs to a node or to a pod of this node.
    pub(crate) fn admit(&self, cluster: Option<&ClusterName>, map_len: usize) -> Admission {
        if cluster.is_some_and(|cluster| self.shares.contains_key(cluster)) {
            return if map_len < self.shared_len() {
                Admission::Accepted
            } else {
                Admission::Refused
            };
        }

        if map_len < self.growth_limit() || !self.has_room_to_give {
            Admission::Accepted
        } else {
            Admission::NeedsNewShares
        }
    }

    /// Whether addresses were left out that fit now that the clusters have `record_count` IP records.
    pub(crate) fn has_become_sufficient(&self, record_count: usize) -> bool {
        self.fitting_record_count
            .is_some_and(|fitting_count| record_count <= fitting_count)
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.shares
            .keys()
            .map(|cluster| Problem::AddressesWithoutRoom {
                cluster: cluster.clone(),
                map: FullMap {
                    name: "ipcache",
                    size: self.map_size,
                },
            })
    }

    const fn shared_len(&self) -> usize {
        self.map_size - self.map_size / 16
    }

    const fn growth_limit(&self) -> usize {
        self.map_size - self.map_size / 32
    }
}
