//! Rule sets, and the assignment of their IDs.
//!
//! - The ID is a hash of the rules, so that it is the same after a restart of the agent, and the maps do not
//!   change.
//! - If two rule sets have the same hash, the existing one keeps the ID, and the other one gets the next free
//!   ID.
//! - An ID is not reused in the update that makes it free, because endpoints still refer to it.
//! - The set without rules always has the ID [`PolicySet::DENY_ALL`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_bpf_maps::{
    BlockEntry, BlockKey, KeyForms, PeerKind, PolicyEntry, PolicyKey, PolicySet, PolicyVerdict,
};
use landbridge_kvstore_schema::{DnsPattern, IpPrefix};

use super::address_rules::{AddressRules, NumberedRules};
use super::proxy_rules::{DnsRules, NameSelector, number_of};
use crate::address_ranges::cidr_key;

/// Contents of the `POLICY` and `IP_BLOCKS` maps.
pub(crate) type RuleMaps = (BTreeMap<PolicyKey, PolicyEntry>, BTreeMap<BlockKey, BlockEntry>);

/// The names of rules for DNS. Many keys share them.
pub(super) type Names = Arc<BTreeSet<DnsPattern>>;

/// The rules for one direction of an endpoint. Their keys have no set ID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RuleSet {
    rules: BTreeMap<PolicyKey, PolicyVerdict>,
    /// Until [`RuleSet::number_cidrs`] turns them into `blocks` and more `rules`.
    pub(super) by_address: AddressRules,
    blocks: BTreeMap<IpPrefix, BlockEntry>,
    /// Those of `rules` whose packets go through the proxy, with the names that it allows. `None` for all names.
    dns: BTreeMap<PolicyKey, Option<Names>>,
    /// The selectors among the peers of `rules`.
    pub(super) selectors: BTreeSet<DnsPattern>,
    port_prefixes: u16,
    unused_forms: KeyForms,
}

impl Default for RuleSet {
    fn default() -> Self {
        Self {
            rules: BTreeMap::new(),
            by_address: AddressRules::default(),
            blocks: BTreeMap::new(),
            dns: BTreeMap::new(),
            selectors: BTreeSet::new(),
            port_prefixes: 0,
            unused_forms: KeyForms::ALL,
        }
    }
}

impl RuleSet {
    /// Adds a rule. If there are two rules for the same key, the one that denies stays.
    pub(super) fn add(&mut self, key: PolicyKey, verdict: PolicyVerdict) {
        if let Some(names) = self.dns.get_mut(&key) {
            *names = None;
        }
        let entry = self.rules.entry(key).or_insert(verdict);
        *entry = verdict.max(*entry);
        self.unused_forms = KeyForms(self.unused_forms.0 & !KeyForms::of(&key).0);
        if (1..PolicyKey::ONE_PORT).contains(&key.port_prefix_len) {
            self.port_prefixes |= 1 << key.port_prefix_len;
        }
    }

    /// Adds a rule that allows DNS queries for some names.
    pub(super) fn add_dns(&mut self, key: PolicyKey, names: &Names) {
        let allowed = match self.dns.remove(&key) {
            _ if names.iter().any(DnsPattern::is_all) => None,
            Some(Some(before)) if before == *names => Some(before),
            Some(before) => before.map(|before| Arc::new(&*before | names)),
            None => (!self.rules.contains_key(&key)).then(|| Arc::clone(names)),
        };
        self.add(key, PolicyVerdict::Allow);
        self.dns.insert(key, allowed);
        self.unused_forms.0 &= !KeyForms::PROXY.0;
    }

    /// The different lists of names for each port of DNS servers, in the order of their bits.
    fn groups(&self) -> BTreeMap<u16, BTreeSet<&Names>> {
        let mut groups = BTreeMap::<_, BTreeSet<_>>::new();
        for (key, names) in &self.dns {
            groups.entry(u16::from_be_bytes(key.port)).or_default().extend(names);
        }
        groups
    }

    /// Whether some servers get no query at all, because there are too many different lists.
    pub(super) fn has_too_many_groups(&self) -> bool {
        self.groups().values().any(|groups| groups.len() > PolicyEntry::GROUPS)
    }

    /// Whether a rule for DNS allows a name at any server. `None` without such rules.
    pub(super) fn allows_query(&self, name: &str) -> Option<bool> {
        let is_allowed =
            |names: &Option<Names>| names.as_ref().is_none_or(|all| all.iter().any(|one| one.matches(name)));
        let is_wider = |(key, verdict): (&PolicyKey, &PolicyVerdict)| {
            let is_for_servers =
                |dns: &PolicyKey| key.kind != PeerKind::Identity as u8 || key.peer == dns.peer;
            *verdict == PolicyVerdict::Allow && key.protocol == 0 && self.dns.keys().any(is_for_servers)
        };
        (!self.dns.is_empty()).then(|| self.dns.values().any(is_allowed) || self.rules.iter().any(is_wider))
    }

    /// Returns the rules for the proxy; `None` if it gets no packets.
    fn dns_rules(&self) -> Option<DnsRules> {
        let names =
            |groups: BTreeSet<&Names>| groups.into_iter().map(|names| BTreeSet::clone(names)).collect();
        let queries = self.groups().into_iter().map(|(port, groups)| (port, names(groups))).collect();
        let selectors = self.selectors.iter().map(|selector| {
            let number = number_of(selector);
            let keys =
                self.rules.range(PolicyKey { peer: number, ..PolicyKey::default() }..).map(|(key, _)| key);
            let ports = keys.take_while(|key| key.peer == number);
            let ports: Vec<u8> =
                ports.flat_map(|key| [key.port[0], key.port[1], key.protocol, key.port_prefix_len]).collect();
            (selector.clone(), NameSelector { number, ports: hash(&ports) })
        });
        (!self.dns.is_empty()).then(|| DnsRules { queries, selectors: selectors.collect() })
    }

    /// The values of the `POLICY` map.
    fn verdicts(&self) -> impl Iterator<Item = (&PolicyKey, u8)> {
        let groups = self.groups();
        self.rules.iter().map(move |(key, verdict)| match (verdict, self.dns.get(key)) {
            (PolicyVerdict::Deny, _) | (_, None) => (key, *verdict as u8),
            (_, Some(None)) => (key, PolicyEntry::PROXY | *verdict as u8),
            (_, Some(Some(names))) => {
                let before =
                    groups[&u16::from_be_bytes(key.port)].iter().take_while(|other| **other != names);
                (key, PolicyEntry::PROXY | PolicyEntry::group(before.count()))
            }
        })
    }

    /// Returns the verdict of the rule with this key.
    pub(super) fn get(&self, key: &PolicyKey) -> Option<PolicyVerdict> {
        self.rules.get(key).copied()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &PolicyKey> {
        self.rules.keys()
    }

    /// Number of rules.
    pub(super) fn len(&self) -> usize {
        self.rules.len()
    }

    pub(super) fn extend(&mut self, other: &Self) {
        for (key, verdict) in &other.rules {
            match other.dns.get(key) {
                Some(Some(names)) => self.add_dns(*key, names),
                Some(None) => {
                    self.add_dns(*key, &Names::default());
                    self.add(*key, *verdict);
                }
                None => self.add(*key, *verdict),
            }
        }
        self.selectors.extend(other.selectors.iter().cloned());
        self.by_address.extend(&other.by_address);
    }

    /// Makes the set ready for the maps. Returns `None` if its CIDRs need more than `limit` rules.
    pub(super) fn number_cidrs(&mut self, limit: usize) -> Option<()> {
        let NumberedRules { blocks, rules } = std::mem::take(&mut self.by_address).numbered(limit)?;
        if !rules.is_empty() {
            self.blocks = blocks;
        }
        for (key, verdict, names) in rules {
            match names {
                Some(names) => self.add_dns(key, &names),
                None => self.add(key, verdict),
            }
        }
        Some(())
    }

    pub(super) fn cidrs(&self) -> impl ExactSizeIterator<Item = IpPrefix> {
        self.blocks.keys().copied()
    }

    /// As in [`Endpoint::port_prefixes`](landbridge_bpf_maps::Endpoint::port_prefixes).
    pub(super) const fn port_prefixes(&self) -> u16 {
        self.port_prefixes
    }

    /// The key forms that no rule has.
    pub(super) const fn unused_forms(&self) -> KeyForms {
        self.unused_forms
    }

    fn hash(&self) -> u32 {
        let bytes = self.verdicts().flat_map(|(key, verdict)| {
            let PolicyKey { set: _, peer, port, protocol, kind, port_prefix_len, reserved: _ } = *key;
            let [a, b, c, d] = peer.to_be_bytes();
            [a, b, c, d, port[0], port[1], protocol, kind, port_prefix_len, verdict]
        });
        let mut bytes: Vec<u8> = bytes.collect();
        for (cidr, entry) in &self.blocks {
            let key = cidr_key(*cidr);
            bytes.extend(key.address.0);
            bytes.extend([key.prefix_len, entry.outside, entry.mesh].into_iter().flat_map(u32::to_be_bytes));
        }
        for names in self.groups().into_values().flatten() {
            bytes.extend(names.iter().flat_map(|name| name.as_str().bytes().chain([b' '])).chain([b'\n']));
        }
        hash(&bytes)
    }
}

/// The rule sets in use, with their IDs.
#[derive(Clone, Debug, Default)]
pub(super) struct RuleSets {
    ids: BTreeMap<RuleSet, PolicySet>,
}

impl RuleSets {
    /// Replaces the rule sets in use.
    pub(super) fn assign(&mut self, rule_sets: impl Iterator<Item = RuleSet>) {
        self.assign_by(rule_sets, RuleSet::hash);
    }

    fn assign_by(&mut self, rule_sets: impl Iterator<Item = RuleSet>, hash: impl Fn(&RuleSet) -> u32) {
        let before = std::mem::take(&mut self.ids);
        let mut taken: BTreeSet<_> = before.values().copied().chain([PolicySet::DENY_ALL]).collect();
        // Sorted, so that IDs do not depend on the order of endpoints if hashes collide.
        for rule_set in rule_sets.filter(|rule_set| rule_set.len() > 0).collect::<BTreeSet<_>>() {
            let number = before.get(&rule_set).copied().unwrap_or_else(|| {
                let mut number = PolicySet(hash(&rule_set).max(1));
                while taken.contains(&number) {
                    number = PolicySet(number.0.wrapping_add(1).max(1));
                }
                number
            });
            taken.insert(number);
            self.ids.insert(rule_set, number);
        }
    }

    /// Returns the ID of a rule set in use.
    pub(super) fn get(&self, rule_set: &RuleSet) -> PolicySet {
        if rule_set.len() == 0 {
            return PolicySet::DENY_ALL;
        }
        *self.ids.get(rule_set).expect("`assign` was called with all rule sets")
    }

    /// Returns the rules of the sets that need the proxy.
    pub(super) fn dns_rules(&self) -> BTreeMap<u32, DnsRules> {
        let proxied = self.ids.iter().filter(|(rule_set, _)| !rule_set.dns.is_empty());
        proxied.filter_map(|(rule_set, set)| Some((set.0, rule_set.dns_rules()?))).collect()
    }

    /// Finds a rule set in use.
    pub(super) fn find(&self, set: PolicySet) -> Option<&RuleSet> {
        self.ids.iter().find_map(|(rule_set, id)| (*id == set).then_some(rule_set))
    }

    /// Returns the rules of all sets in use.
    pub(super) fn entries(&self) -> RuleMaps {
        let entries = self.ids.iter().flat_map(|(rule_set, set)| {
            rule_set.verdicts().map(|(key, verdict)| {
                let entry = PolicyEntry { verdict, reserved: [0; 3] };
                (PolicyKey { set: *set, ..*key }, entry)
            })
        });
        let blocks = self.ids.iter().flat_map(|(rule_set, set)| {
            rule_set.blocks.iter().map(|(cidr, entry)| (BlockKey::new(*set, cidr_key(*cidr)), *entry))
        });
        (entries.collect(), blocks.collect())
    }
}

/// Returns the rule sets that are left out, if all together need more than `limit` entries of a map.
///
/// Each set comes with the namespace of its pods. Namespaces that need less come first, and there the smaller sets. So a
/// namespace loses nothing unless it needs more than its share.
pub(super) fn without_room<'a>(
    rule_sets: &[(&str, &'a RuleSet)],
    size: impl Fn(&RuleSet) -> usize,
    limit: usize,
) -> BTreeSet<&'a RuleSet> {
    if rule_sets.iter().map(|(_, rule_set)| size(rule_set)).sum::<usize>() <= limit {
        return BTreeSet::new();
    }
    let mut by_namespace = BTreeMap::<_, BTreeSet<_>>::new();
    for (namespace, rule_set) in rule_sets {
        by_namespace.entry(*namespace).or_default().insert((size(rule_set), *rule_set));
    }
    let mut by_need: Vec<_> = by_namespace.into_values().collect();
    by_need.sort_by_cached_key(|rule_sets| rule_sets.iter().map(|(size, _)| size).sum::<usize>());
    let (mut room, mut with_room, mut without_room) = (limit, BTreeSet::new(), BTreeSet::new());
    for (size, rule_set) in by_need.into_iter().flatten() {
        if size > room && !with_room.contains(rule_set) {
            without_room.insert(rule_set);
        } else if with_room.insert(rule_set) {
            room -= size;
        }
    }
    without_room
}

/// FNV-1a with 64 bits, folded to 32 bits with XOR (RFC 9923).
pub(crate) fn hash(bytes: &[u8]) -> u32 {
    let long = bytes.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let [high, low] =
        [long >> 32, long & u64::from(u32::MAX)].map(|half| u32::try_from(half).expect("a half has 32 bits"));
    high ^ low
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule_set(peer: u32) -> RuleSet {
        let mut rule_set = RuleSet::default();
        rule_set.add(PolicyKey { peer, ..PolicyKey::default() }, PolicyVerdict::Allow);
        rule_set
    }

    #[test]
    fn rule_sets_with_the_same_hash_get_different_ids_and_keep_them() {
        for same in [0, 7, u32::MAX] {
            let mut sets = RuleSets::default();
            sets.assign_by([rule_set(5)].into_iter(), |_| same);
            let first = sets.get(&rule_set(5));
            sets.assign_by([rule_set(9), rule_set(5), rule_set(1)].into_iter(), |_| same);
            assert_eq!(sets.get(&rule_set(5)), first);
            let numbers = [1, 5, 9].map(|peer| sets.get(&rule_set(peer)));
            assert_eq!(numbers.iter().collect::<BTreeSet<_>>().len(), 3);
            assert!(!numbers.contains(&PolicySet::NOT_ENFORCED));
        }
    }

    #[test]
    fn ids_are_not_reused_in_the_same_update() {
        let mut sets = RuleSets::default();
        sets.assign_by([rule_set(1)].into_iter(), |_| 7);
        sets.assign_by([rule_set(2)].into_iter(), |_| 7);
        assert_eq!(sets.get(&rule_set(2)), PolicySet(8));
        sets.assign_by([rule_set(3)].into_iter(), |_| 7);
        assert_eq!(sets.get(&rule_set(3)), PolicySet(7));
    }

    #[test]
    fn deny_takes_precedence_over_allow() {
        let key = PolicyKey::default();
        for verdicts in
            [[PolicyVerdict::Allow, PolicyVerdict::Deny], [PolicyVerdict::Deny, PolicyVerdict::Allow]]
        {
            let mut rule_set = RuleSet::default();
            for verdict in verdicts {
                rule_set.add(key, verdict);
            }
            assert_eq!(rule_set.rules[&key], PolicyVerdict::Deny);
        }
    }
}
