//! Finds the largest packet that a path forwards.
//!
//! Some networks forward only small packets, and silently drop the fragments of larger packets, so
//! that TCP connections open and then hang. Other networks fragment large packets, which is slow.
//! Probes must not be fragmented, so that both kinds of network drop an oversized probe.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::ClusterName;

use super::NodePath;
use crate::NodeRef;

/// The lower bound of the search for the path MTU, in bytes. Every IPv4 host accepts packets of
/// this size (RFC 791).
const SMALLEST: u16 = 576;
/// The number of consecutive losses after which a probe size is considered too large.
const LOST: u8 = 3;
/// The precision at which the binary search for the path MTU ends, in bytes.
const STEP: u16 = 8;

/// The smallest path MTU, in bytes, to the nodes of each cluster. A cluster is listed only if its
/// path MTU is lower than expected.
///
/// In a large mesh, only a few nodes of each cluster are probed often enough to discover the path
/// MTU. Their result is therefore applied to the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathMtus(BTreeMap<ClusterName, u16>);

impl PathMtus {
    pub fn of(paths: &BTreeMap<NodeRef, NodePath>) -> Self {
        let mut limits = BTreeMap::new();
        for (node, mtu) in paths
            .iter()
            .filter_map(|(node, path)| Some((node, path.mtu?)))
        {
            let limit = limits.entry(node.cluster.clone()).or_insert(mtu);
            *limit = mtu.min(*limit);
        }
        Self(limits)
    }

    pub fn get(&self, cluster: &ClusterName) -> Option<u16> {
        self.0.get(cluster).copied()
    }
}

/// A binary search for the largest packet that a path forwards.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathMtu {
    /// The packet size in bytes that the path is expected to forward.
    full: u16,
    /// The largest probe size that got a reply, in bytes.
    works: u16,
    /// The smallest probe size that got no reply, in bytes. It exceeds the expected path MTU if no
    /// size has failed.
    fails: u16,
    lost: u8,
    /// Whether the path MTU is confirmed to be lower than expected, because probes of the expected
    /// size were still lost after the binary search ended. Without this check, random loss could be
    /// mistaken for an MTU limit.
    is_confirmed: bool,
    /// Whether a probe as large as the expected path MTU was ever answered.
    has_passed: bool,
}

impl PathMtu {
    pub(super) const fn new(full: u16) -> Self {
        Self {
            full,
            works: SMALLEST,
            fails: full.saturating_add(1),
            lost: 0,
            is_confirmed: false,
            has_passed: false,
        }
    }

    /// Sets the expected path MTU in bytes. If the value has changed, restarts path MTU discovery
    /// and returns `true`.
    pub(super) const fn set_full(&mut self, full: u16) -> bool {
        let is_new = self.full != full;
        if is_new {
            *self = Self {
                has_passed: self.is_known(),
                ..Self::new(full)
            };
        }
        is_new
    }

    /// Returns the size of the next MTU probe. Once the binary search has finished, probes have the
    /// size of the expected path MTU again, in case the path has changed.
    pub(super) const fn next_len(self) -> u16 {
        if self.fails > self.full || self.has_ended() {
            self.full
        } else {
            self.works + (self.fails - self.works) / 2
        }
    }

    pub(super) fn on_reply(&mut self, len: u16) {
        self.lost = 0;
        if len == self.full {
            *self = Self {
                has_passed: true,
                ..Self::new(self.full)
            };
        } else {
            self.works = self.works.max(len);
        }
    }

    /// Records that a probe of `len` bytes was lost, although the node answered later probes.
    pub(super) fn on_loss(&mut self, len: u16) {
        self.lost += 1;
        if self.lost >= LOST {
            self.lost = 0;
            self.is_confirmed = self.has_ended();
            self.fails = self.fails.min(len);
        }
    }

    /// Returns the discovered path MTU in bytes, if it is confirmed to be lower than expected.
    pub(super) const fn limit(self) -> Option<u16> {
        if self.is_confirmed {
            Some(self.works)
        } else {
            None
        }
    }

    pub(super) const fn is_known(self) -> bool {
        self.has_passed || self.is_confirmed
    }

    const fn has_ended(self) -> bool {
        self.fails <= self.full && self.fails.saturating_sub(self.works) <= STEP
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn probes_that_were_lost_by_chance_set_no_limit() {
        let mut path = PathMtu::new(1450);
        (0..LOST).for_each(|_| path.on_loss(1450));
        for _ in 0..16 {
            path.on_reply(path.next_len());
            assert_eq!(path.limit(), None);
        }
    }

    proptest! {
        /// Whatever the path forwards, and although single probes get lost.
        #[test]
        fn the_limit_of_a_path_is_found_and_forgotten(mtu in SMALLEST..1500, lost in any::<u64>()) {
            let mut path = PathMtu::new(1450);
            let probe = |path: &mut PathMtu, mtu: u16, is_lost: bool| {
                let len = path.next_len();
                if len <= mtu && !is_lost { path.on_reply(len) } else { path.on_loss(len) }
            };
            // The path was better before.
            probe(&mut path, 1500, false);
            for number in 0..64 {
                // Never two in a row.
                probe(&mut path, mtu, number % 2 == 0 && lost >> number & 1 != 0);
            }
            match path.limit() {
                Some(limit) => prop_assert!(limit <= mtu && mtu < 1450 && mtu - limit <= STEP, "{limit}"),
                None => prop_assert!(mtu >= 1450, "{path:?}"),
            }
            probe(&mut path, 1500, false);
            prop_assert_eq!(path.limit(), None);
        }
    }
}
