//! Remembers when pod IPs were withdrawn anywhere in this cluster.
//!
//! With CNI chaining, the other CNI may give a pod an address that a pod on another node has just
//! released. The node's own address history does not know about such a reuse.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// The maximum number of addresses that are remembered individually.
const MAX_ADDRESSES: usize = 16_384;

#[derive(Clone, Debug, Default)]
pub(super) struct Withdrawals {
    /// The first epoch after all withdrawals that this node has missed or forgotten.
    base_epoch: u64,
    /// The first epoch after the latest withdrawal of each address.
    epochs: BTreeMap<IpAddr, u64>,
}

impl Withdrawals {
    /// Records that `address` was withdrawn before `epoch`. If there are too many addresses, the
    /// older half is forgotten.
    pub(super) fn insert(&mut self, address: IpAddr, epoch: u64) {
        self.epochs.insert(address, epoch);

        if self.epochs.len() > MAX_ADDRESSES {
            let mut epochs: Vec<u64> = self.epochs.values().copied().collect();
            epochs.sort_unstable();
            self.assume_all_before(epochs[epochs.len() / 2]);
        }
    }

    /// Treats every address as if it had been withdrawn just before `epoch`.
    pub(super) fn assume_all_before(&mut self, epoch: u64) {
        self.base_epoch = self.base_epoch.max(epoch);
        self.epochs.retain(|_, known_epoch| *known_epoch > epoch);
    }

    pub(super) const fn base_epoch(&self) -> u64 {
        self.base_epoch
    }

    /// Returns an epoch that follows every withdrawal of `address` so far.
    pub(super) fn epoch_of(&self, address: IpAddr) -> u64 {
        let known_epoch = self.epochs.get(&address).copied().unwrap_or_default();
        known_epoch.max(self.base_epoch)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    #[test]
    fn a_forgotten_withdrawal_keeps_its_fence() {
        let address = |epoch: u64| IpAddr::from(Ipv6Addr::from_bits(epoch.into()));
        let mut withdrawals = Withdrawals::default();

        for epoch in 1..20_000 {
            withdrawals.insert(address(epoch), epoch);
        }

        assert!(withdrawals.epochs.len() <= MAX_ADDRESSES);
        assert!((1..20_000).all(|epoch| withdrawals.epoch_of(address(epoch)) >= epoch));
        assert_eq!(withdrawals.epoch_of(address(15_000)), 15_000);
    }
}
