//! Remembers released addresses and ports, so that they are reused as late as possible.
//!
//! DNS caches, external load balancers and out-of-date nodes may still send the clients of a deleted
//! service to its old address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

use landbridge_kvstore_schema::LandbridgeRecord;
use serde::{Deserialize, Serialize};

/// The maximum number of released addresses or ports that each pool remembers to delay their reuse.
const MAX_ITEMS: usize = 1024;

/// The released addresses or ports of one kind. The value that has been free for longest comes
/// first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Released<T>(Vec<T>);

/// The service IPs and node ports that a cluster without Kubernetes has released. They are
/// remembered to delay their reuse.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReleasedAllocations {
    pub cluster_ips: Released<Ipv4Addr>,
    pub cluster_ips6: Released<Ipv6Addr>,
    pub load_balancer_ips: Released<IpAddr>,
    pub node_ports: Released<NonZeroU16>,
}

impl LandbridgeRecord for Released<IpAddr> {}
impl LandbridgeRecord for ReleasedAllocations {}

impl<T> Default for Released<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Copy + Ord> Released<T> {
    /// Records the release of the addresses or ports that were allocated before (`earlier`), except
    /// for those that are still allocated (`kept`).
    pub(super) fn add<'a>(
        &mut self,
        earlier: impl Iterator<Item = &'a T>,
        kept: impl Iterator<Item = &'a T>,
    ) where
        T: 'a,
    {
        let kept: BTreeSet<&T> = kept.collect();
        let released: BTreeSet<&T> = earlier.filter(|item| !kept.contains(item)).collect();

        self.0.retain(|item| !released.contains(item));
        self.0.extend(released);
        let excess = self.0.len().saturating_sub(MAX_ITEMS);
        self.0.drain(..excess);
    }

    /// Reorders a pool of addresses or ports so that recently released values come last, starting with
    /// the value that has been free the longest.
    pub(super) fn last_in(&self, pool: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
        let ranks: BTreeMap<T, usize> = self.0.iter().copied().zip(0..).collect();
        let mut pool = pool.fuse();
        let mut deferred = BTreeMap::new();

        std::iter::from_fn(move || {
            for item in pool.by_ref() {
                let Some(rank) = ranks.get(&item) else {
                    return Some(item);
                };
                deferred.insert(*rank, item);
            }
            deferred.pop_first().map(|(_, item)| item)
        })
    }
}
