//! Converts policy rules that select peers by CIDR to entries of the `IP_BLOCKS` BPF map.
//!
//! ```text
//! port 80: 10.0.0.0/8 except 10.1.0.0/16, 192.0.2.0/24       port 443: 10.2.0.0/16
//!
//! 10.0.0.0/8       number 1   port 80
//! ├─ 10.1.0.0/16   0          no rules
//! └─ 10.2.0.0/16   number 2   ports 80 and 443
//! 192.0.2.0/24     number 1
//! ```
//!
//! A map lookup finds only the longest prefix that contains an address, so each CIDR inherits the
//! rules of the CIDRs that contain it. CIDRs with the same rules share a peer number, so that
//! 5,000 CIDRs with ten ports need only ten rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use landbridge_bpf_maps::{BlockEntry, PeerKind, PolicyKey, identity};
use landbridge_kvstore_schema::{IpPrefix, TieredRule};

use super::budget::{Budget, entry_cost};
use super::cidr_identities::all_of_family;
use super::proxy_rules::RuleList;
use super::tiers::Verdict;
use crate::address_ranges::{cidr_key, covers};

/// Selects the IP addresses that are in the CIDR `range`, but in none of the CIDRs in `except`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IpBlock {
    pub(super) range: IpPrefix,
    pub(super) except: Vec<IpPrefix>,
    /// Whether the CIDR selects the addresses of pods and nodes, in addition to external addresses.
    pub(super) mesh: bool,
}

impl IpBlock {
    fn contains(&self, address: IpAddr) -> bool {
        self.range.contains(address) && !self.except.iter().any(|except| except.contains(address))
    }

    fn cidrs(&self) -> impl Iterator<Item = IpPrefix> {
        std::iter::once(self.range).chain(self.except.iter().copied())
    }

    /// Returns the index ranges of the `cidrs` that lie within `self.range` but outside its
    /// exceptions. `cidrs` must be sorted, and must include `self.range` and the exceptions.
    fn select(&self, cidrs: &[IpPrefix]) -> Vec<Range<usize>> {
        let Range { mut start, end } = within(self.range, cidrs);
        let mut exceptions: Vec<_> = self
            .except
            .iter()
            .map(|except| within(*except, cidrs))
            .collect();
        exceptions.sort_unstable_by_key(|except| except.start);

        let mut selected = Vec::new();
        for except in exceptions {
            selected.push(start..except.start.min(end));
            start = start.max(except.end);
        }
        selected.push(start..end);
        selected
    }
}

/// Returns the indexes in `sorted` of `range` and of the CIDRs that it contains, which sort
/// directly after it.
fn within(range: IpPrefix, sorted: &[IpPrefix]) -> Range<usize> {
    let start = sorted.partition_point(|cidr| *cidr < range);
    start..start + sorted[start..].partition_point(|cidr| range.contains(cidr.network()))
}

/// The ports, verdict and L7 rules of a policy rule, without the CIDRs that it applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ports {
    /// The rule's keys in the BPF policy map, one for each protocol and port prefix. Their peer
    /// field is filled in later.
    keys: BTreeSet<PolicyKey>,
    verdict: Verdict,
    l7_rules: Option<RuleList>,
}

/// An entry of the policy map: the traffic that it matches, its verdict, and its L7 rules, if any.
type Rule = (PolicyKey, Verdict, Option<RuleList>);

impl Ports {
    fn rules_for(&self, peer: u32) -> impl Iterator<Item = Rule> {
        let keys = self.keys.iter().map(move |ports| PolicyKey {
            peer,
            kind: PeerKind::Identity as u8,
            ..*ports
        });
        keys.map(|key| (key, self.verdict, self.l7_rules.clone()))
    }
}

/// The policy rules that select peers by CIDR, for either ingress or egress of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AddressRules(BTreeMap<Ports, BTreeSet<IpBlock>>);

/// CIDR rules in the form that the BPF maps need. Each CIDR maps to peer numbers, which take the
/// place of a security identity in the keys of the policy rules.
#[derive(Debug, Default)]
pub(super) struct NumberedRules {
    pub(super) blocks: BTreeMap<IpPrefix, BlockEntry>,
    pub(super) rules: Vec<Rule>,
}

/// The policy rules that apply to one CIDR. Each rule is identified by its position in
/// [`AddressRules`], and both lists are sorted.
#[derive(Clone, Default)]
struct RuleIndexes {
    /// The indexes of the rules that apply to addresses outside the mesh.
    outside: Vec<usize>,
    /// The indexes of the rules that apply to the addresses of pods and nodes.
    mesh: Vec<usize>,
}

impl RuleIndexes {
    /// Records that a policy rule applies to this CIDR. `block` says whether the rule also covers
    /// pods and nodes. Rules must be added in ascending order of their index.
    fn add(&mut self, rule_index: usize, block: &IpBlock) {
        if self.outside.last() != Some(&rule_index) {
            self.outside.push(rule_index);
        }
        if block.mesh && self.mesh.last() != Some(&rule_index) {
            self.mesh.push(rule_index);
        }
    }
}

impl AddressRules {
    pub(super) fn add(
        &mut self,
        blocks: Vec<IpBlock>,
        ports: &[PolicyKey],
        verdict: Verdict,
        list: Option<&RuleList>,
    ) {
        if !blocks.is_empty() && !ports.is_empty() {
            self.0
                .entry(Ports {
                    keys: ports.iter().copied().collect(),
                    verdict,
                    l7_rules: list.cloned(),
                })
                .or_default()
                .extend(blocks);
        }
    }

    pub(super) fn extend(&mut self, other: &Self) {
        for (ports, blocks) in &other.0 {
            self.0
                .entry(ports.clone())
                .or_default()
                .extend(blocks.iter().cloned());
        }
    }

    /// Returns a measure of the size of these rules: the number of protocol and port prefixes that
    /// they match, plus the number of CIDRs that they name.
    pub(super) fn len(&self) -> usize {
        let cidrs = self.0.values().flatten().flat_map(IpBlock::cidrs);
        self.0.keys().map(|ports| ports.keys.len()).sum::<usize>() + cidrs.count()
    }

    /// Returns the rules of tiers, each with a key that is good only for telling them apart.
    pub(super) fn tiered_rules(&self) -> impl Iterator<Item = (PolicyKey, TieredRule)> {
        let numbered = self.0.keys().zip(identity::FIRST_BLOCK..);
        numbered.filter_map(|(ports, peer)| match ports.verdict {
            Verdict::Tiered(rule) => Some((
                PolicyKey {
                    peer,
                    ..PolicyKey::default()
                },
                rule,
            )),
            Verdict::Unordered(_) => None,
        })
    }

    /// Returns the rules that apply to an IP address. Their keys use [`identity::FIRST_BLOCK`] as a
    /// placeholder for the peer. `is_outside` says whether the address is outside the mesh.
    pub(super) fn at(
        &self,
        address: IpAddr,
        is_outside: bool,
    ) -> impl Iterator<Item = (PolicyKey, Verdict)> {
        let selects = move |block: &IpBlock| (is_outside || block.mesh) && block.contains(address);
        let matching = self
            .0
            .iter()
            .filter(move |(_, blocks)| blocks.iter().any(selects));
        matching
            .flat_map(|(ports, _)| ports.rules_for(identity::FIRST_BLOCK))
            .map(|(key, verdict, _)| (key, verdict))
    }

    /// Assigns each CIDR the number under which the datapath looks up its policy rules. CIDRs with
    /// the same rules share a number.
    ///
    /// Returns `None` if the result would exceed `limit` rules, or if the CIDRs overlap so much
    /// that computing the result would take too long or exhaust the budget.
    pub(super) fn numbered(&self, limit: usize, budget: &mut Budget) -> Option<NumberedRules> {
        let cidrs = self.sorted_cidrs();
        let rules_per_cidr = self.rules_per_cidr(&cidrs, limit, budget)?;
        let ports: Vec<&Ports> = self.0.keys().collect();

        let mut numbered = NumberedRules::default();
        // CIDRs with the same policy rules share a number. Reserve 0 for CIDRs without rules.
        let mut peer_numbers = BTreeMap::from([(Vec::<usize>::new(), 0)]);
        let mut next_number = identity::FIRST_BLOCK;
        for (cidr, rule_indexes) in cidrs.into_iter().zip(rules_per_cidr) {
            let first_new_rule = numbered.rules.len();

            // Returns the number that identifies a set of policy rules. A set that has not been
            // seen before gets the next free number, and its rules are added to the result.
            let mut number_for = |indexes: Vec<usize>| {
                *peer_numbers.entry(indexes).or_insert_with_key(|indexes| {
                    let number = next_number;
                    next_number += 1;
                    for index in indexes {
                        numbered.rules.extend(ports[*index].rules_for(number));
                    }
                    number
                })
            };
            let outside = number_for(rule_indexes.outside);
            let mesh = number_for(rule_indexes.mesh);
            numbered.blocks.insert(cidr, BlockEntry { outside, mesh });

            let new_rules = numbered.rules[first_new_rule..].iter();
            budget.spend(
                new_rules
                    .map(|(_, _, list)| entry_cost(list.as_ref()))
                    .sum(),
            )?;

            let is_out_of_numbers = next_number >= identity::FIRST_UNKNOWN_POD;
            if numbered.rules.len() > limit || is_out_of_numbers {
                return None;
            }
        }
        Some(numbered)
    }

    /// Returns the CIDRs that need an entry in the `IP_BLOCKS` map, in ascending order.
    fn sorted_cidrs(&self) -> Vec<IpPrefix> {
        let mut cidrs: BTreeSet<IpPrefix> =
            self.0.values().flatten().flat_map(IpBlock::cidrs).collect();

        // The BPF map stores IPv4 addresses as a range within the IPv6 address space. Add
        // `0.0.0.0/0` if an IPv6 CIDR covers that range, so that the IPv6 rules do not match IPv4
        // addresses.
        let all_of_ipv4 = all_of_family(Ipv4Addr::UNSPECIFIED.into());
        if cidrs
            .iter()
            .any(|range| covers(cidr_key(*range), cidr_key(all_of_ipv4)))
        {
            cidrs.insert(all_of_ipv4);
        }
        cidrs.into_iter().collect()
    }

    /// Finds the rules that apply to each of the sorted `cidrs`. Returns `None` if the CIDRs
    /// overlap so much that the work is out of proportion to `limit`, the maximum number of rules.
    fn rules_per_cidr(
        &self,
        cidrs: &[IpPrefix],
        limit: usize,
        budget: &mut Budget,
    ) -> Option<Vec<RuleIndexes>> {
        const STEPS_PER_RULE: usize = 4;

        let mut rules_per_cidr = vec![RuleIndexes::default(); cidrs.len()];
        let mut remaining_steps = limit
            .saturating_mul(STEPS_PER_RULE)
            .saturating_add(cidrs.len());
        for (rule_index, blocks) in self.0.values().enumerate() {
            for block in blocks {
                let selected = block.select(cidrs);
                budget.spend_on_matches(selected.iter().map(ExactSizeIterator::len).sum())?;
                for cidr_index in selected.into_iter().flatten() {
                    remaining_steps = remaining_steps.checked_sub(1)?;
                    rules_per_cidr[cidr_index].add(rule_index, block);
                }
            }
        }
        Some(rules_per_cidr)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn address(last: u8) -> IpAddr {
        Ipv4Addr::new(192, 0, 2, last).into()
    }

    fn any_cidr() -> impl Strategy<Value = IpPrefix> {
        prop_oneof![
            8 => (0_u8..16, 27_u8..=32).prop_map(|(last, len)| IpPrefix::containing(address(last), len).unwrap()),
            1 => Just("::/0".parse().unwrap()),
        ]
    }

    fn any_rules() -> impl Strategy<Value = AddressRules> {
        let block = (any_cidr(), vec(any_cidr(), 0..3), any::<bool>());
        let block = block.prop_map(|(range, except, mesh)| IpBlock {
            range,
            except,
            mesh,
        });
        vec((vec(block, 0..3), 0_u8..3), 0..5).prop_map(|rules| {
            let mut found = AddressRules::default();
            for (blocks, protocol) in rules {
                found.add(
                    blocks,
                    &[PolicyKey {
                        protocol,
                        ..PolicyKey::default()
                    }],
                    Verdict::ALLOW,
                    None,
                );
            }
            found
        })
    }

    proptest! {
        #[test]
        fn the_smallest_cidr_around_an_address_has_all_of_its_rules(rules in any_rules()) {
            let mut budget = Budget::new(crate::MapLimits::NONE);
            let NumberedRules { blocks, rules: numbered } = rules.numbered(usize::MAX, &mut budget).unwrap();
            for (address, is_outside) in (0..40).flat_map(|last| [(address(last), true), (address(last), false)]) {
                let around = blocks.iter().filter(|(cidr, _)| covers(cidr_key(**cidr), cidr_key(IpPrefix::host(address))));
                let entry = around.max_by_key(|(cidr, _)| cidr_key(**cidr).prefix_len).map(|(_, entry)| *entry);
                let BlockEntry { outside, mesh } = entry.unwrap_or_default();
                let found = numbered.iter().filter(|(key, ..)| key.peer == if is_outside { outside } else { mesh });
                let found: Vec<u8> = found.map(|(key, ..)| key.protocol).collect();
                let expected: Vec<u8> = rules.at(address, is_outside).map(|(key, _)| key.protocol).collect();
                prop_assert_eq!(found, expected, "{}", address);
            }
        }
    }
}
