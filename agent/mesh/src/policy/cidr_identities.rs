//! Assigns a node-local identity to each CIDR in policy rules.
//!
//! ```text
//! rules: 10.0.0.0/8 except 10.1.0.0/16, and 10.1.2.0/24
//!
//! 10.0.0.0/8        identity 1   addresses in 10.0.0.0/8, but not in 10.1.0.0/16
//! └─ 10.1.0.0/16    identity 2   addresses in 10.1.0.0/16, but not in 10.1.2.0/24
//!    └─ 10.1.2.0/24 identity 3
//! ```
//!
//! The kernel finds the longest CIDR that an address is in. So a rule for a CIDR applies to the identities of
//! all CIDRs within it, except those within its exceptions.
//!
//! - Exceptions have identities, too, to distinguish their addresses from the ones around them.
//! - An identity is a hash of its CIDR, so that it is the same after a restart of the agent, and the maps do
//!   not change. If two CIDRs have the same hash, the existing one keeps the identity, and the other one gets
//!   the next free one.
//! - A range that includes a node also applies to the router address of the node, which its packets have in tunnels. This address
//!   has an entry with the identity of the range around the node, and the number of the node to tell it from CIDRs of policies.
//! - An identity is not reused in the update that makes it free, because map entries may still refer to it.
//! - In the maps, IPv4 addresses are within IPv6. An IPv6 CIDR around them would include them, so that
//!   `0.0.0.0/0` then gets an identity, too. The reverse also holds: a rule for `0.0.0.0/0` applies to the
//!   identity of the world, which IPv6 addresses must not have then.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use landbridge_bpf_maps::{CidrKey, IpcacheEntry, NodeNumber, identity};
use landbridge_kvstore_schema::{IpPrefix, NamespacedName, Policy, PolicyPeer};

use super::rule_sets::hash;
use crate::address_ranges::{cidr_key, covers, prefix_of, shortened};
use crate::nodes::topology::MeshNode;

/// Number of node-local identities.
const LOCAL_IDENTITIES: u32 = identity::MAX + 1;

/// The CIDRs in rules for pods of this node, with their identities.
#[derive(Clone, Debug, Default)]
pub(crate) struct CidrIdentities {
    identities: BTreeMap<IpPrefix, u32>,
}

impl CidrIdentities {
    /// Takes over the identities that CIDRs have in the `IP_BLOCKS` map.
    pub(super) fn new(blocks: &BTreeMap<CidrKey, IpcacheEntry>) -> Self {
        let of_policies = blocks.iter().filter(|(_, entry)| entry.node == NodeNumber::NONE);
        let cidr = |(key, entry): (&CidrKey, &IpcacheEntry)| {
            let number = entry.identity.checked_sub(identity::FIRST_BLOCK)?;
            Some((prefix_of(*key)?, identity::FIRST_LOCAL + number))
        };
        Self { identities: of_policies.filter_map(cidr).collect() }
    }

    /// Assigns identities to the CIDRs of policies. Returns whether anything has changed.
    ///
    /// Other CIDRs lose their identities, except with `keep`.
    pub(super) fn assign(&mut self, mut wanted: BTreeSet<IpPrefix>, keep: bool) -> bool {
        let everything = |family: IpAddr| IpPrefix::new(family, 0).expect("it has no bits");
        let all_of_ipv4 = everything(Ipv4Addr::UNSPECIFIED.into());
        if wanted.iter().any(|range| covers(cidr_key(*range), cidr_key(all_of_ipv4))) {
            wanted.extend([all_of_ipv4, everything(Ipv6Addr::UNSPECIFIED.into())]);
        }
        let before = self.identities.clone();
        let mut taken: BTreeSet<u32> = before.values().copied().collect();
        if !keep {
            self.identities.retain(|range, _| wanted.contains(range));
        }
        for range in wanted {
            self.identities.entry(range).or_insert_with(|| {
                let CidrKey { prefix_len, address } = cidr_key(range);
                let hash = hash(&[&prefix_len.to_be_bytes()[..], &address.0[..]].concat());
                let numbers = (0..LOCAL_IDENTITIES)
                    .map(|more| hash.wrapping_add(more) % LOCAL_IDENTITIES + identity::FIRST_LOCAL);
                let number = numbers.into_iter().find(|number| taken.insert(*number));
                number.expect("the map has room for fewer CIDRs than there are identities")
            });
        }
        self.identities != before
    }

    pub(super) fn get(&self, range: IpPrefix) -> Option<u32> {
        self.identities.get(&range).copied()
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = IpPrefix> {
        self.identities.keys().copied()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = u32> {
        self.identities.values().copied()
    }

    /// The identities of all CIDRs within `range`, except those within `except`.
    pub(super) fn within(&self, range: IpPrefix, except: &[IpPrefix]) -> impl Iterator<Item = u32> {
        // CIDRs are sorted in such a way that those within a CIDR follow it directly.
        let inner = self.identities.range(range..).take_while(move |(inner, _)| is_in(**inner, range));
        let selected = inner.filter(|(inner, _)| !except.iter().any(|except| is_in(**inner, *except)));
        selected.map(|(_, identity)| *identity)
    }

    /// The smallest CIDR that includes an address.
    pub(crate) fn smallest_around(&self, address: IpAddr) -> Option<IpPrefix> {
        let around = self.identities.keys().filter(|range| range.contains(address));
        around.max_by_key(|range| range.len()).copied()
    }

    /// The contents of the `IP_BLOCKS` map: all CIDRs, for rules that apply to pods and nodes, too. It also has router addresses of `nodes`.
    pub(crate) fn blocks<'a>(
        &self,
        nodes: impl Iterator<Item = (NodeNumber, &'a MeshNode)>,
    ) -> BTreeMap<CidrKey, IpcacheEntry> {
        let entry = |cidr| IpcacheEntry { identity: block_identity(cidr), node: NodeNumber::NONE };
        let mut blocks: BTreeMap<_, _> =
            self.identities.iter().map(|(range, identity)| (cidr_key(*range), entry(*identity))).collect();
        let lengths: BTreeSet<u32> = blocks.keys().map(|key| key.prefix_len).collect();
        let around = |address: IpAddr| {
            let key = cidr_key(IpPrefix::host(address));
            let found = lengths.iter().rev().find_map(|len| blocks.get(&shortened(key, *len)));
            found.map_or(identity::UNKNOWN, |entry| entry.identity)
        };
        let routers = nodes.flat_map(|(node, addresses)| {
            addresses.routers_with_own_address().map(move |(router, own)| (node, router, own))
        });
        let routers = routers.filter_map(|(node, router, own)| {
            let identity = around(own);
            let key = cidr_key(IpPrefix::host(router));
            (identity != around(router)).then_some((key, IpcacheEntry { identity, node }))
        });
        let routers: Vec<_> = routers.collect();
        blocks.extend(routers);
        blocks
    }

    /// Adds the CIDRs to the `CIDRS` map, except those within a pod CIDR of the mesh: pods have the identities of
    /// their labels.
    pub(crate) fn add_to(&self, cidrs: &mut BTreeMap<CidrKey, IpcacheEntry>) {
        let lengths: BTreeSet<u32> = cidrs.keys().map(|key| key.prefix_len).collect();
        let is_in_mesh = |key: &CidrKey| {
            lengths.range(..=key.prefix_len).any(|len| cidrs.contains_key(&shortened(*key, *len)))
        };
        let outside: Vec<_> = (self.identities.iter().map(|(range, identity)| (cidr_key(*range), *identity)))
            .filter(|(key, _)| !is_in_mesh(key))
            .map(|(key, identity)| (key, IpcacheEntry { identity, node: NodeNumber::NONE }))
            .collect();
        cidrs.extend(outside);
    }
}

/// The identity in `IP_BLOCKS` of a CIDR with this identity in `CIDRS`.
pub(super) const fn block_identity(cidr: u32) -> u32 {
    cidr - identity::FIRST_LOCAL + identity::FIRST_BLOCK
}

/// Returns the policies with the most CIDRs, if all together have more than `limit` different ones.
pub(super) fn without_room(
    policies: &[(&NamespacedName, BTreeSet<IpPrefix>)],
    limit: usize,
) -> Vec<NamespacedName> {
    if policies.iter().map(|(_, cidrs)| cidrs.len()).sum::<usize>() <= limit {
        return Vec::new();
    }
    let mut by_len: Vec<_> = policies.iter().collect();
    by_len.sort_unstable_by_key(|(name, cidrs)| (cidrs.len(), *name));
    let mut found = BTreeSet::new();
    by_len.retain(|(_, cidrs)| {
        let more: Vec<IpPrefix> = cidrs.difference(&found).copied().collect();
        let fits = found.len() + more.len() <= limit;
        if fits {
            found.extend(more);
        }
        !fits
    });
    by_len.into_iter().map(|(name, _)| (*name).clone()).collect()
}

/// Whether all of `inner` is in `range`.
fn is_in(inner: IpPrefix, range: IpPrefix) -> bool {
    range.len() <= inner.len() && range.contains(inner.network())
}

/// All CIDRs in a policy, including exceptions.
pub(super) fn ranges(policy: &Policy) -> impl Iterator<Item = IpPrefix> {
    let rules = policy.ingress.iter().chain(&policy.egress).flatten();
    let peers = rules.flat_map(|rule| rule.peers.iter().flatten());
    let ranges = peers.filter_map(|peer| match peer {
        PolicyPeer::Addresses { range, except, .. } => Some(std::iter::once(range).chain(except)),
        PolicyPeer::Pods(_) | PolicyPeer::Entity(_) => None,
    });
    ranges.flatten().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cidrs(ranges: &[&str]) -> BTreeSet<IpPrefix> {
        ranges.iter().map(|range| range.parse().unwrap()).collect()
    }

    #[test]
    fn cidrs_keep_their_identities() {
        let mut prefixes = CidrIdentities::default();
        assert!(prefixes.assign(cidrs(&["10.0.0.0/8", "2001:db8::/32"]), false));
        assert!(!prefixes.assign(cidrs(&["2001:db8::/32", "10.0.0.0/8"]), false));
        let before = prefixes.clone();
        assert!(prefixes.identities.values().all(|number| *number >= identity::FIRST_LOCAL));
        // While records may be missing, identities stay.
        assert!(!prefixes.assign(cidrs(&[]), true));

        // After a restart, a CIDR keeps the identity from the map, even if it is not the hash.
        let key = cidr_key("10.0.0.0/8".parse().unwrap());
        let entry = IpcacheEntry { identity: identity::FIRST_BLOCK + 5, node: NodeNumber::NONE };
        let router =
            (cidr_key("10.1.2.1/32".parse().unwrap()), IpcacheEntry { node: NodeNumber(3), ..entry });
        let mut found = CidrIdentities::new(&[(key, entry), router].into());
        assert_eq!(found.blocks(std::iter::empty()), [(key, entry)].into());
        found.assign(cidrs(&["10.0.0.0/8", "2001:db8::/32"]), false);
        let number = |prefixes: &CidrIdentities, range: &str| prefixes.identities[&range.parse().unwrap()];
        assert_eq!(number(&found, "10.0.0.0/8"), identity::FIRST_LOCAL + 5);
        assert_eq!(number(&found, "2001:db8::/32"), number(&before, "2001:db8::/32"));
        assert_eq!(found.identities.len(), 2);
    }

    #[test]
    fn ipv6_cidrs_do_not_include_ipv4_addresses() {
        let mut prefixes = CidrIdentities::default();
        prefixes.assign(cidrs(&["::/0"]), false);
        let mut cidrs = BTreeMap::new();
        prefixes.add_to(&mut cidrs);
        let lengths: Vec<u32> = cidrs.keys().map(|key| key.prefix_len).collect();
        assert_eq!(lengths, [0, 96]);
        let all_of_ipv6 = "::/0".parse().unwrap();
        assert_eq!(
            prefixes.within(all_of_ipv6, &[]).collect::<Vec<_>>(),
            [prefixes.identities[&all_of_ipv6]]
        );
    }
}
