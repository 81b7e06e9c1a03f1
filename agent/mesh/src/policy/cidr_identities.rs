//! Assigns a node-local identity to each CIDR in policy rules.
//!
//! The identity tells the BPF programs that an address is outside the mesh, and that the
//! `IP_BLOCKS` map may have rules for it. A client that a node has masqueraded has the `world`
//! identity instead. Flow logs show the identity, but rules do not depend on its number.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use landbridge_bpf_maps::{Address, CidrKey, IpcacheEntry, NodeNumber, identity};
use landbridge_kvstore_schema::IpPrefix;

use super::rule_sets::hash;
use crate::address_ranges::{cidr_key, shortened};
use crate::records::MeshNode;

/// The CIDRs that appear in the policy rules for the pods of this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct CidrIdentities {
    ranges: BTreeSet<IpPrefix>,
}

impl CidrIdentities {
    pub(super) fn new(mut ranges: BTreeSet<IpPrefix>) -> Self {
        // A rule for `0.0.0.0/0` also matches `world`, the default identity of external addresses
        // in both IP families. Give `::/0` its own identity, so that this IPv4 rule does not match
        // external IPv6 addresses.
        if ranges.contains(&all_of_family(Ipv4Addr::UNSPECIFIED.into())) {
            ranges.insert(all_of_family(Ipv6Addr::UNSPECIFIED.into()));
        }
        Self { ranges }
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = IpPrefix> {
        self.ranges.iter().copied()
    }

    /// Returns the most specific CIDR in any policy rule that contains an address.
    pub(crate) fn smallest_around(&self, address: IpAddr) -> Option<IpPrefix> {
        let prefix_lengths = (0..=IpPrefix::host(address).len()).rev();
        prefix_lengths
            .filter_map(|len| IpPrefix::containing(address, len).ok())
            .find(|range| self.ranges.contains(range))
    }

    /// Returns the contents of the `ROUTERS` BPF map, which translates a node's router address (the
    /// IP that the node uses inside tunnels) to its node IP.
    ///
    /// This makes a CIDR rule that covers the node IP apply to the router address as well. A node
    /// needs no entry if both addresses are in the same CIDRs.
    pub(crate) fn routers<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> BTreeMap<Address, Address> {
        let lengths: BTreeSet<u8> = self.ranges.iter().map(IpPrefix::len).collect();
        let longest_match = |address| {
            let prefixes = lengths
                .iter()
                .rev()
                .filter_map(|len| IpPrefix::containing(address, *len).ok());
            prefixes
                .into_iter()
                .find(|range| self.ranges.contains(range))
        };

        let routers = nodes.flat_map(MeshNode::routers_with_own_address);
        let routers =
            routers.filter(|(router, node_ip)| longest_match(*router) != longest_match(*node_ip));
        routers
            .map(|(router, node_ip)| (router.into(), node_ip.into()))
            .collect()
    }

    /// Adds the CIDRs of policy rules, with their identities, to the `CIDRS` map. Ranges within a
    /// pod CIDR are left out, because a pod's identity comes from its labels.
    pub(crate) fn add_to(&self, cidrs: &mut BTreeMap<CidrKey, IpcacheEntry>) {
        let lengths: BTreeSet<u32> = cidrs.keys().map(|key| key.prefix_len).collect();
        let is_in_mesh = |key: &CidrKey| {
            lengths
                .range(..=key.prefix_len)
                .any(|len| cidrs.contains_key(&shortened(*key, *len)))
        };

        let outside = self.ranges().map(cidr_key).filter(|key| !is_in_mesh(key));
        let outside: Vec<_> = outside
            .map(|key| {
                (
                    key,
                    IpcacheEntry {
                        identity: identity_of(key),
                        node: NodeNumber::NONE,
                    },
                )
            })
            .collect();
        cidrs.extend(outside);
    }
}

/// Returns the identity of a CIDR. It is a hash of the CIDR, so that it stays the same when the
/// agent restarts.
fn identity_of(
    CidrKey {
        prefix_len,
        address,
    }: CidrKey,
) -> u32 {
    identity::FIRST_LOCAL
        + (hash(&[&prefix_len.to_be_bytes()[..], &address.0[..]].concat()) & identity::MAX)
}

/// The CIDR with all addresses of a family. `unspecified` is `0.0.0.0` or `::`.
pub(super) fn all_of_family(unspecified: IpAddr) -> IpPrefix {
    IpPrefix::new(unspecified, 0).expect("the unspecified address has no host bits set")
}
