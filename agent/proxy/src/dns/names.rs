//! Tracks the IP addresses that pods have resolved through DNS, and the names they belong to.
//!
//! - An address is in the BPF map if one of the pod's selectors matches one of its names. Other
//!   addresses are remembered in case new rules allow them.
//! - Each pod has a memory quota. At the quota, the pod's oldest addresses are evicted, which does
//!   not affect established connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_agent_mesh::NameSelector;
use landbridge_bpf_maps::{NameEntry, NameKey};
use landbridge_proxy_contract::dns::LearnedAddress;

use super::rules::RuleSet;

/// The memory quota for the DNS results of one pod, in bytes. It holds about 4,000 addresses.
const QUOTA: usize = 1 << 20;
/// The estimated number of bytes needed to remember one IP address from a DNS response, excluding
/// the text of its names.
const ADDRESS_BYTES: usize = 224;
/// The maximum number of DNS names remembered per IP address. The `toFQDNs` selectors that
/// matched older names stay in the BPF map.
const MAX_NAMES: usize = 4;

/// Access to the `NAMED_ADDRESSES` BPF map, which holds the resolved IP addresses that `toFQDNs`
/// rules allow each pod to reach. `set` and `remove` return whether they changed the map.
pub(super) trait AddressMap {
    fn get(&self, key: &NameKey) -> Option<NameEntry>;
    fn set(&mut self, key: &NameKey, entry: &NameEntry) -> bool;
    fn remove(&mut self, key: &NameKey) -> bool;
}

#[derive(Debug, Default)]
pub(super) struct Names {
    pods: BTreeMap<u16, PodNames>,
    /// The numeric IDs of the pods that had egress rules at the last cleanup. A pod's DNS results
    /// are forgotten once it has had no rules at two cleanups in a row.
    known_tags: BTreeSet<u16>,
}

#[derive(Debug, Default)]
struct PodNames {
    /// The IP addresses that the pod has resolved, keyed by a sequence number so that the oldest
    /// comes first.
    addresses: BTreeMap<u64, LearnedAddress>,
    positions: BTreeMap<IpAddr, u64>,
    bytes: usize,
}

/// Estimates how many bytes a resolved IP address and its DNS names occupy.
fn memory_of(learned: &LearnedAddress) -> usize {
    ADDRESS_BYTES + learned.names.iter().map(String::len).sum::<usize>()
}

/// Makes `name` the most recent DNS name of an address, keeping at most [`MAX_NAMES`] names.
fn remember_name(learned: &mut LearnedAddress, name: &str) {
    if learned.names.first().is_none_or(|latest| latest != name) {
        learned.names.retain(|other| other != name);
        learned.names.truncate(MAX_NAMES - 1);
        learned.names.insert(0, name.to_owned());
    }
}

impl PodNames {
    fn push(&mut self, learned: LearnedAddress) {
        let position = self
            .addresses
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        self.bytes += memory_of(&learned);
        self.positions.insert(learned.address, position);
        self.addresses.insert(position, learned);
    }

    fn take(&mut self, address: IpAddr) -> Option<LearnedAddress> {
        let learned = self.addresses.remove(&self.positions.remove(&address)?)?;
        self.bytes -= memory_of(&learned);
        Some(learned)
    }

    /// Evicts the oldest address. Returns whether it was in the BPF map, or `None` if the pod has
    /// no addresses.
    fn evict(&mut self, map: &mut impl AddressMap) -> Option<bool> {
        let oldest = self.addresses.first_key_value()?.1.address;
        Some(map.remove(&self.take(oldest)?.key()))
    }
}

impl Names {
    /// Restores the addresses that pods have learned through DNS from the output of
    /// [`Names::list`].
    pub(super) fn restore(all: Vec<LearnedAddress>) -> Self {
        let mut names = Self::default();
        for learned in all {
            names.pods.entry(learned.tag).or_default().push(learned);
        }
        names.known_tags = names.pods.keys().copied().collect();
        names
    }

    pub(super) fn list(&self) -> Vec<LearnedAddress> {
        self.pods
            .values()
            .flat_map(|pod| pod.addresses.values().cloned())
            .collect()
    }

    /// Records the addresses that a name resolved to. Returns false if an address that the pod may
    /// connect to could not be written to the BPF map.
    pub(super) fn learn(
        &mut self,
        map: &mut impl AddressMap,
        tag: u16,
        rules: &RuleSet,
        name: &str,
        addresses: &[IpAddr],
        expires_at: u32,
    ) -> bool {
        let selectors: Vec<_> = rules.selectors(name).collect();
        addresses.iter().map(IpAddr::to_canonical).all(|address| {
            // Remove a known address and insert it again below, so that it is evicted last.
            let pod = self.pods.entry(tag).or_default();
            let mut learned = pod.take(address).unwrap_or(LearnedAddress {
                tag,
                address,
                names: Vec::new(),
                expires_at,
            });

            remember_name(&mut learned, name);
            learned.expires_at = learned.expires_at.max(expires_at);

            // Evict the pod's oldest addresses until the new address fits into its memory quota.
            while pod.bytes + memory_of(&learned) > QUOTA && pod.evict(map).is_some() {}

            // If the BPF map is full, evict an address and retry the write once.
            let key = learned.key();
            let is_written = allow(map, &key, rules, &selectors, expires_at)
                || self.make_room(map) && allow(map, &key, rules, &selectors, expires_at);
            self.pods.entry(tag).or_default().push(learned);
            is_written
        })
    }

    /// Makes room in the full BPF map by evicting an address of the pod that has the most
    /// addresses.
    fn make_room(&mut self, map: &mut impl AddressMap) -> bool {
        while let Some(was_in_map) = self
            .pods
            .values_mut()
            .max_by_key(|pod| pod.positions.len())
            .and_then(|pod| pod.evict(map))
        {
            if was_in_map {
                return true;
            }
        }
        false
    }

    /// After a policy change, lets a pod connect to the addresses that it has already resolved, if
    /// the new rules allow their DNS names.
    pub(super) fn apply_rules(
        &self,
        map: &mut impl AddressMap,
        tag: u16,
        rules: &RuleSet,
        now: u32,
    ) {
        for learned in self
            .pods
            .get(&tag)
            .into_iter()
            .flat_map(|pod| pod.addresses.values())
        {
            let expires_at = map
                .get(&learned.key())
                .map_or(0, |entry| entry.expires_at)
                .max(learned.expires_at);
            if now <= expires_at {
                let selectors: Vec<_> = learned
                    .names
                    .iter()
                    .flat_map(|name| rules.selectors(name))
                    .collect();
                // Ignore a failure to add the address because the BPF map is full. The next DNS
                // response for the address adds it again, and evicts another address to make room.
                allow(map, &learned.key(), rules, &selectors, expires_at);
            }
        }
    }

    /// Removes expired DNS results, and all DNS results of pods that had no egress rules at both
    /// this call and the previous call.
    pub(super) fn clean_up(
        &mut self,
        map: &mut impl AddressMap,
        entries: Vec<(NameKey, NameEntry)>,
        tags: &BTreeSet<u16>,
        now: u32,
    ) {
        let previous_tags = std::mem::replace(&mut self.known_tags, tags.clone());
        let exists = |tag: u16| tags.contains(&tag) || previous_tags.contains(&tag);

        for (key, entry) in entries {
            if entry.expires_at < now || !u16::try_from(key.endpoint_tag).is_ok_and(exists) {
                map.remove(&key);
            }
        }

        self.pods.retain(|tag, pod| {
            let expired = pod
                .addresses
                .values()
                .filter(|learned| learned.expires_at < now && map.get(&learned.key()).is_none());
            for address in expired.map(|learned| learned.address).collect::<Vec<_>>() {
                pod.take(address);
            }
            exists(*tag) && !pod.addresses.is_empty()
        });
    }
}

/// Allows a pod to connect to a resolved address by adding `toFQDNs` selectors to the address's
/// BPF map entry. Returns false if the entry cannot be written.
fn allow(
    map: &mut impl AddressMap,
    key: &NameKey,
    rules: &RuleSet,
    selectors: &[&NameSelector],
    expires_at: u32,
) -> bool {
    if selectors.is_empty() {
        return true;
    }

    let old_entry = map.get(key).unwrap_or_default();
    let mut entry = NameEntry {
        expires_at: expires_at.max(old_entry.expires_at),
        ..old_entry
    };

    for selector in selectors {
        // A map entry has room for only a few `toFQDNs` selectors, so skip this selector if the
        // entry already allows the same ports.
        let is_covered = entry
            .selectors
            .iter()
            .any(|number| rules.ports_of(*number) == Some(selector.ports));
        if is_covered {
            continue;
        }

        // A map entry holds a fixed number of `toFQDNs` selectors, newest first. To make room for
        // the new selector, drop the oldest one that no current rule uses, or else the oldest of
        // all. Keep other unused selectors, because the BPF policy maps may still refer to them.
        let unused_index = entry
            .selectors
            .iter()
            .rposition(|number| rules.ports_of(*number).is_none());
        let dropped_index = unused_index.unwrap_or(NameEntry::SELECTORS - 1);
        entry.selectors[..=dropped_index].rotate_right(1);
        entry.selectors[0] = selector.number;
    }

    entry == old_entry || map.set(key, &entry)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// Entries, and how many fit.
    struct Map(BTreeMap<NameKey, NameEntry>, usize);

    impl AddressMap for Map {
        fn get(&self, key: &NameKey) -> Option<NameEntry> {
            self.0.get(key).copied()
        }

        fn set(&mut self, key: &NameKey, entry: &NameEntry) -> bool {
            (self.0.len() < self.1 || self.0.contains_key(key))
                .then(|| self.0.insert(*key, *entry))
                .is_some()
        }

        fn remove(&mut self, key: &NameKey) -> bool {
            self.0.remove(key).is_some()
        }
    }

    impl Map {
        fn selectors(&self, tag: u32, number: u32) -> Vec<u32> {
            let entry = self
                .get(&NameKey {
                    address: address(number).into(),
                    endpoint_tag: tag,
                })
                .unwrap_or_default();
            entry
                .selectors
                .into_iter()
                .take_while(|selector| *selector != 0)
                .collect()
        }
    }

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from(number).into()
    }

    /// Each selector is a pattern, its number, and its ports.
    fn rules(selectors: &[(&str, u32, u32)]) -> RuleSet {
        let selector = |&(text, number, ports): &(&str, _, _)| {
            (
                text.to_owned().try_into().unwrap(),
                NameSelector { number, ports },
            )
        };
        RuleSet::new(selectors.iter().map(selector).collect())
    }

    #[test]
    fn an_address_has_a_selector_for_each_list_of_ports_also_of_later_rules() {
        let mut names = Names::default();
        let mut map = Map(BTreeMap::new(), 10);
        let first = rules(&[("a.x.io", 1, 443), ("*.x.io", 2, 443), ("b.x.io", 3, 22)]);
        for (name, number) in [("a.x.io", 1), ("b.x.io", 1), ("y.io", 2)] {
            assert!(names.learn(&mut map, 7, &first, name, &[address(number)], 100));
        }
        assert_eq!(
            [
                map.selectors(7, 1),
                map.selectors(7, 2),
                map.selectors(8, 1)
            ],
            [vec![3, 1], vec![], vec![]]
        );
        let second = rules(&[("*", 4, 443)]);
        names = Names::restore(names.list());
        names.apply_rules(&mut map, 7, &second, 101);
        assert_eq!(map.selectors(7, 2), [0; 0], "it has expired");
        names.apply_rules(&mut map, 7, &second, 100);
        assert_eq!(
            [map.selectors(7, 1), map.selectors(7, 2)],
            [vec![4, 3, 1], vec![4]]
        );

        // Packets have extended one.
        map.0.values_mut().next().unwrap().expires_at = 200;
        let mut clean_up = |tags: &[u16]| {
            let entries = map.0.clone().into_iter().collect();
            names.clean_up(&mut map, entries, &tags.iter().copied().collect(), 150);
            (map.0.len(), names.list().len())
        };
        assert_eq!(
            [clean_up(&[7]), clean_up(&[]), clean_up(&[])],
            [(1, 1), (1, 1), (0, 0)]
        );
    }

    #[test]
    fn a_name_with_endless_addresses_costs_only_its_own_pod() {
        for size in [100, usize::MAX] {
            let mut names = Names::default();
            let mut map = Map(BTreeMap::new(), size);
            let rules = rules(&[("*", 1, 0)]);
            assert!(names.learn(&mut map, 1, &rules, "x.io", &[address(1)], 100));
            for number in 1..10_000 {
                assert!(names.learn(&mut map, 2, &rules, "s3.io", &[address(number)], 100));
                assert_eq!(map.selectors(2, number), [1]);
            }
            assert!(names.learn(&mut map, 3, &rules, "x.io", &[address(1)], 100));
            assert!(map.0.len() < 5000 && map.0.len() == names.list().len());
            assert_eq!([map.selectors(1, 1), map.selectors(3, 1)], [[1], [1]]);
        }
    }
}
