//! Divides the `IPCACHE` map among the clusters if their addresses do not all fit.
//!
//! Only the address of a pod within its node's pod CIDR is *optional*. Without an entry, that pod is
//! still reached through the CIDR, but counts as an unknown pod of its cluster, so policies can only
//! deny more. Any other address would count as external, and is never left out.
//!
//! The pods of this cluster come first, and the peers with the most pods lose some of theirs.
//!
//! ```text
//!  0                                   15/16          31/32          size
//!  ├──── quotas are computed for this ───┼─── other ────┼─── updates ───┤
//!                                          clusters grow
//! ```
//!
//! The quotas are computed again only when the other clusters have used up their part, or when all
//! addresses fit again. A full map therefore causes no repeated work.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::ClusterName;

use crate::{FullMap, Problem};

/// What one cluster needs of the map.
pub(crate) struct Demand<'a> {
    pub(crate) cluster: &'a ClusterName,
    /// The number of the cluster's IP records, including those that need no entry.
    pub(crate) record_count: usize,
    pub(crate) optional_addresses: Vec<IpAddr>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct AddressQuotas {
    map_size: usize,
    /// The clusters that do not get all the entries that they need.
    quotas: BTreeMap<ClusterName, Quota>,
    /// Whether the required entries alone fill the map, so that new quotas would not help.
    is_overcommitted: bool,
}

#[derive(Clone, Debug)]
struct Quota {
    /// The number of the cluster's IP records that need not be left out.
    record_count: usize,
    left_out: BTreeSet<IpAddr>,
}

/// An optional address that has no entry yet.
#[derive(Clone, Copy)]
pub(crate) struct Applicant<'a> {
    pub(crate) address: IpAddr,
    pub(crate) cluster: &'a ClusterName,
    /// The number of the cluster's IP records, including the one for this address.
    pub(crate) record_count: usize,
}

/// Whether a new entry may be added to the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Accepted,
    Refused,
    /// The entry needs space that a larger cluster has.
    NeedsNewQuotas,
}

impl AddressQuotas {
    /// Returns the state for a map into which everything fits.
    pub(crate) fn none(map_size: usize) -> Self {
        Self {
            map_size,
            ..Self::default()
        }
    }

    /// Whether this many entries need no quotas.
    pub(crate) const fn is_enough_for(&self, map_len: usize) -> bool {
        map_len <= self.growth_limit()
    }

    /// Divides a map that would have `map_len` entries if it were large enough. Addresses that had
    /// an entry under the `previous` quotas keep it if possible.
    pub(crate) fn divide(
        &mut self,
        map_len: usize,
        own: Demand<'_>,
        mut peers: Vec<Demand<'_>>,
        previous: &Self,
    ) {
        let demands = peers.iter().chain([&own]);
        let optional_len: usize = demands.map(|it| it.optional_addresses.len()).sum();
        let required_len = map_len.saturating_sub(optional_len);
        self.is_overcommitted = required_len >= self.shared_len();

        let mut free_len = self.shared_len().saturating_sub(required_len);
        free_len -= self.grant(own, free_len, previous);

        // What a small peer does not need of an equal part is left for the larger ones.
        peers.sort_by_key(|peer| peer.optional_addresses.len());
        let peer_count = peers.len();
        for (index, peer) in peers.into_iter().enumerate() {
            let equal_part = free_len / (peer_count - index);
            free_len -= self.grant(peer, equal_part, previous);
        }
    }

    /// Grants a cluster at most `max_len` optional entries, and returns their number.
    fn grant(&mut self, demand: Demand<'_>, max_len: usize, previous: &Self) -> usize {
        let mut addresses = demand.optional_addresses;
        if addresses.len() <= max_len {
            return addresses.len();
        }

        if let Some(quota) = previous.quotas.get(demand.cluster) {
            addresses.sort_by_cached_key(|address| quota.left_out.contains(address));
        }
        let left_out: BTreeSet<IpAddr> = addresses.split_off(max_len).into_iter().collect();

        let quota = Quota {
            record_count: demand.record_count - left_out.len(),
            left_out,
        };
        self.quotas.insert(demand.cluster.clone(), quota);
        max_len
    }

    /// Returns the addresses that get no entry.
    pub(crate) fn left_out(&self) -> impl Iterator<Item = IpAddr> {
        let quotas = self.quotas.values();
        quotas.flat_map(|quota| &quota.left_out).copied()
    }

    pub(crate) fn is_left_out(&self, address: IpAddr) -> bool {
        let mut quotas = self.quotas.values();
        quotas.any(|quota| quota.left_out.contains(&address))
    }

    /// Forgets that an address was left out, because its record has changed or is gone.
    pub(crate) fn forget(&mut self, address: IpAddr) {
        for quota in self.quotas.values_mut() {
            quota.left_out.remove(&address);
        }
    }

    /// Decides on a new entry for a map that has `map_len` entries. `applicant` is `None` for an
    /// entry that is required.
    pub(crate) fn admit(&mut self, applicant: Option<Applicant<'_>>, map_len: usize) -> Admission {
        let is_map_full = map_len >= self.shared_len();
        if let Some(applicant) = applicant
            && let Some(quota) = self.quotas.get_mut(applicant.cluster)
        {
            let is_over_quota = applicant.record_count > quota.record_count + quota.left_out.len();
            if !is_over_quota && !is_map_full {
                return Admission::Accepted;
            }

            quota.left_out.insert(applicant.address);
            return Admission::Refused;
        }

        if map_len < self.growth_limit() || (self.is_overcommitted && applicant.is_none()) {
            Admission::Accepted
        } else {
            Admission::NeedsNewQuotas
        }
    }

    /// Whether there are quotas that a map with `map_len` entries no longer needs.
    pub(crate) fn are_obsolete(&self, map_len: usize) -> bool {
        let left_out_len: usize = self.quotas.values().map(|it| it.left_out.len()).sum();
        !self.quotas.is_empty() && map_len + left_out_len <= self.shared_len()
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.quotas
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
