//! Tracks which pods have used this node's pod IPs, so that the IPs can be reused safely.
//!
//! An epoch is a value of a cluster-wide counter. By confirming an epoch, a node states that it has
//! seen all earlier withdrawals of pod IPs from the store.
//!
//! ```text
//! in use ── the pod ends ──► published ── its record leaves the store ──► withdrawn, with the next epoch
//! ```
//!
//! A new pod gets the address that has been free for longest, so that other nodes have usually confirmed its epoch long before.
//! A free address is never refused: nodes that have not confirmed the epoch are kept away from the new pod instead.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;

use landbridge_bpf_maps::NOT_WITHDRAWN;
use landbridge_kvstore_schema::{Epoch, NamespacedName};
use serde::{Deserialize, Serialize};

use crate::host::pod_cidr::PodCidr;

/// The maximum number of previously used pod IPs that are tracked individually. Without a limit,
/// the history of an IPv6 pod CIDR would grow forever.
const MAX_RELEASES: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddressHistory {
    /// The value of the cluster's epoch counter that other nodes must have caught up to before they
    /// may reach a pod IP that has no entry in this history. Such an IP may have belonged to an
    /// earlier node with the same pod CIDR.
    base_epoch: u64,
    /// Whether the node had pods that are missing from this history. If so, every pod IP has to be
    /// treated as recently released.
    has_gap: bool,
    /// One entry for each pod IP that is or was in use, with the least recently released IP first.
    releases: VecDeque<Release>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Release {
    address: IpAddr,
    /// The pod that released this IP, as long as the store may still list that pod as the IP's
    /// owner.
    published_for: Option<NamespacedName>,
    /// A value of the cluster's epoch counter. A node that has caught up to it has seen every
    /// deletion of this IP's store record so far.
    epoch: u64,
}

impl AddressHistory {
    /// Returns the history of a node that has lost its state directory, so that any address may have been used.
    pub(crate) fn lost() -> Self {
        Self {
            has_gap: true,
            ..Self::default()
        }
    }

    /// Selects a pod IP in `cidr` that is not `taken`: the pod's own previous IP, otherwise an
    /// unused IP, otherwise the IP that has been free for longest. Returns `None` if the range is
    /// exhausted.
    pub(super) fn free_address(
        &self,
        cidr: PodCidr,
        pod: &NamespacedName,
        taken: &BTreeSet<IpAddr>,
    ) -> Option<IpAddr> {
        let free_releases = self.releases.iter().filter(|release| {
            cidr.is_for_pods(release.address) && !taken.contains(&release.address)
        });

        // If a pod's sandbox or a Gateway's proxy is recreated, reuse the IP that the store still
        // lists for it.
        if let Some(previous_release) = free_releases
            .clone()
            .find(|release| release.published_for.as_ref() == Some(pod))
        {
            return Some(previous_release.address);
        }

        let used: BTreeSet<IpAddr> = self
            .releases
            .iter()
            .map(|release| release.address)
            .collect();
        let unused = cidr
            .pod_addresses()
            .find(|address| !taken.contains(address) && !used.contains(address));
        let oldest = free_releases.min_by_key(|release| release.published_for.is_some());
        unused.or(oldest.map(|release| release.address))
    }

    /// Records that an IP address has been assigned to a pod.
    pub(super) fn allocate(&mut self, address: IpAddr, pod: &NamespacedName) {
        // Give the IP its own history entry. IPs without one share `base_epoch`, and raising that
        // later would cut this pod off from other nodes until they have caught up.
        if self.entry(address).is_none() {
            self.releases.push_back(Release {
                address,
                published_for: None,
                epoch: self.base_epoch,
            });
        }

        for release in &mut self.releases {
            if release.address == address {
                release.published_for.take_if(|former| former == pod);
            }
        }
    }

    /// Requires at least `epoch` for an allocated IP. Returns whether the history changed.
    pub(super) fn raise_epoch(&mut self, address: IpAddr, epoch: u64) -> bool {
        for release in &mut self.releases {
            if release.address == address && release.epoch < epoch {
                release.epoch = epoch;
                return true;
            }
        }
        false
    }

    /// Records that a pod has released its IP, although the store may still list it as the owner.
    pub(super) fn release(&mut self, address: IpAddr, pod: NamespacedName) {
        // If the store still lists an earlier pod as the IP's owner, keep that pod in the history.
        // Otherwise, the departing pod could be recreated with this IP and talk to nodes that still
        // mistake it for the earlier pod.
        if self.required_epoch(address) != NOT_WITHDRAWN {
            self.note_published(address, pod);
        }
    }

    /// Records that the store may still list `pod` as the owner of a free IP. Returns whether the
    /// history changed.
    pub(super) fn note_published(&mut self, address: IpAddr, pod: NamespacedName) -> bool {
        let earlier = self.entry(address);
        if earlier.is_some_and(|earlier| earlier.published_for.as_ref() == Some(&pod)) {
            return false;
        }
        let epoch = earlier.map_or(self.base_epoch, |earlier| earlier.epoch);

        self.releases.retain(|release| release.address != address);
        self.releases.push_back(Release {
            address,
            published_for: Some(pod),
            epoch,
        });
        true
    }

    /// Blocks other nodes from reaching this node's pods until they have seen the cluster's latest
    /// node removal, because this node may have inherited the removed node's pod CIDR. Does nothing
    /// once a pod has been given an IP. Returns whether the IP history changed.
    pub(super) fn follow_node_removals(&mut self, epoch: Epoch) -> bool {
        let is_new = self.releases.is_empty() && self.base_epoch < epoch.after_node_removal;
        if is_new {
            self.base_epoch = epoch.after_node_removal;
        }
        is_new
    }

    /// Recovers from a [lost](Self::lost) history of pod IPs by assuming that every IP's record was
    /// just deleted from the store. Other nodes must then catch up to the next value of the
    /// cluster's epoch counter before they may reach these IPs. Returns whether the history
    /// changed.
    ///
    /// This covers forgotten pods whose records are deleted during the current `epoch`. IPs that
    /// the store still lists get their own history entries.
    pub(super) fn close_gap(&mut self, epoch: Epoch) -> bool {
        if !std::mem::take(&mut self.has_gap) {
            return false;
        }

        self.base_epoch = epoch.number.saturating_add(1);
        for release in &mut self.releases {
            release.epoch = release.epoch.max(self.base_epoch);
        }
        true
    }

    /// Finds the released IPs for which the store no longer lists the former pod, and notes that
    /// other nodes will have seen this once they catch up to the next value of the cluster's epoch
    /// counter. Returns whether there were such IPs.
    pub(super) fn follow_withdrawals(
        &mut self,
        epoch: Epoch,
        published_pod: impl Fn(IpAddr) -> Option<NamespacedName>,
    ) -> bool {
        let mut has_changed = false;
        for release in &mut self.releases {
            if release.published_for.is_some()
                && release.published_for != published_pod(release.address)
            {
                release.published_for = None;
                release.epoch = epoch.number.saturating_add(1);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Drops the oldest withdrawn IPs to limit the size of the history. IPs that are in use
    /// (`taken`) keep their entries.
    pub(super) fn forget_oldest(&mut self, taken: &BTreeSet<IpAddr>) {
        while self.releases.len() > MAX_RELEASES
            && let Some(index) = self.releases.iter().position(|release| {
                release.published_for.is_none() && !taken.contains(&release.address)
            })
            && let Some(oldest) = self.releases.remove(index)
        {
            self.base_epoch = self.base_epoch.max(oldest.epoch);
        }
    }

    /// Returns the value of the cluster's epoch counter that another node must have caught up to
    /// before it may exchange packets with the pod at `address`. This proves that the node no
    /// longer associates the IP with an earlier pod.
    pub(super) fn required_epoch(&self, address: IpAddr) -> u64 {
        match self.entry(address) {
            Some(release) if release.published_for.is_some() => NOT_WITHDRAWN,
            Some(release) => release.epoch,
            None => self.base_epoch,
        }
    }

    /// Returns the value that the cluster's epoch counter must advance to. By acknowledging that
    /// value, other nodes prove that they have seen the records of this node's former pods deleted.
    pub(super) fn wanted_epoch(&self) -> u64 {
        let epochs = self.releases.iter().map(|release| release.epoch);
        epochs.fold(self.base_epoch, u64::max)
    }

    fn entry(&self, address: IpAddr) -> Option<&Release> {
        self.releases
            .iter()
            .find(|release| release.address == address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::pod_cidr::tests::cidr;

    fn address(host: u8) -> IpAddr {
        IpAddr::from([10, 1, 2, host])
    }

    fn pod(name: &str) -> NamespacedName {
        NamespacedName::new("shop", name).unwrap()
    }

    const fn epoch(number: u64) -> Epoch {
        Epoch {
            number,
            after_node_removal: 7,
        }
    }

    #[test]
    fn a_lost_history_fences_all_addresses_once() {
        let mut history = AddressHistory::lost();
        history.allocate(address(3), &pod("early"));
        history.close_gap(epoch(20));
        history.close_gap(epoch(30));

        assert_eq!(history.required_epoch(address(3)), 21);
        assert_eq!(history.required_epoch(address(4)), 21);
    }

    #[test]
    fn a_pod_gets_the_safest_free_address_with_its_fence() {
        // The addresses 3, 5 and 4 are released in this order, and the first is still published.
        let mut history = AddressHistory::default();
        history.follow_node_removals(epoch(9));
        for (host, name, number) in [(3, "stuck", 10), (5, "early", 20), (4, "late", 30)] {
            history.release(address(host), pod(name));
            history.follow_withdrawals(epoch(number), |published| {
                (published == address(3)).then(|| pod("stuck"))
            });
        }
        assert_eq!(history.wanted_epoch(), 31);

        for (name, taken, host, required) in [
            ("new", &[][..], 6, 7),
            ("new", &[6], 5, 21),
            ("new", &[5, 6], 4, 31),
            ("new", &[4, 5, 6], 3, NOT_WITHDRAWN),
            ("stuck", &[], 3, 7),
        ] {
            let taken = taken.iter().copied().map(address).collect();
            let free = history.free_address(cidr("10.1.2.0/29"), &pod(name), &taken);
            assert_eq!(free, Some(address(host)), "{name} beside {taken:?}");

            let mut history = history.clone();
            history.allocate(address(host), &pod(name));
            assert_eq!(
                history.required_epoch(address(host)),
                required,
                "{name} beside {taken:?}"
            );
        }
    }

    #[test]
    fn a_new_sandbox_does_not_end_the_fence_of_its_pod() {
        let mut history = AddressHistory::default();
        history.release(address(3), pod("stuck"));
        history.allocate(address(3), &pod("spy"));

        history.release(address(3), pod("spy"));
        history.allocate(address(3), &pod("spy"));
        assert_eq!(history.required_epoch(address(3)), NOT_WITHDRAWN);
    }

    #[test]
    fn a_forgotten_address_keeps_its_fence() {
        let range = cidr("fd10:1:2::/64");
        let mut history = AddressHistory::default();
        let running = "fd10:1:2::ffff".parse().unwrap();
        history.allocate(running, &pod("web"));
        for (address, number) in range.pod_addresses().zip(100..).take(MAX_RELEASES) {
            history.release(address, pod("job"));
            history.follow_withdrawals(epoch(number), |_| None);
        }

        history.forget_oldest(&[running].into());
        assert_eq!(history.releases.len(), MAX_RELEASES);
        assert_eq!(history.required_epoch(running), 0);
        assert_eq!(history.required_epoch("fd10:1:2::3".parse().unwrap()), 101);
    }
}
