//! Temporary rules that keep verdicts the same while a CIDR gets or loses its identity.
//!
//! ```text
//! new CIDR:     copy old rules for the world to identity 7 ─► CIDR gets identity 7 ─► new rules
//! removed CIDR: new rules with copies for identity 7 ───────► CIDR loses identity 7 ─► delete the copies
//! ```
//!
//! The identity of an address is in one map, and the rules for this identity are in another one, so that both
//! cannot change at once. With the copies, an address that is allowed before and after the change is always
//! allowed, and one that is denied is always denied.
//!
//! The same applies to addresses of pods and nodes, with `IP_BLOCKS` in place of `CIDRS`. There, the router address of a node has
//! the identity of the CIDR around the node, and needs no copies of its own.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_bpf_maps::{
    CidrKey, IpcacheEntry, NodeNumber, PeerKind, PolicyEntry, PolicyKey, PolicySet, identity,
};

use crate::address_ranges::shortened;

/// Entries of the `POLICY` map.
type Rules = BTreeMap<PolicyKey, PolicyEntry>;
/// Entries of the `CIDRS` map.
type Cidrs = BTreeMap<CidrKey, IpcacheEntry>;

/// Copies rules to the identities of CIDRs that are in `there` but not in `here`.
///
/// Each such identity gets the rules of the identity that its addresses have in `here`, `outside` if they are in no
/// CIDR. Only rules of `sets` count.
pub(crate) fn transition_rules(
    outside: u32,
    rules: &Rules,
    sets: &BTreeSet<PolicySet>,
    here: &Cidrs,
    there: &Cidrs,
) -> Rules {
    let is_local =
        |entry: &IpcacheEntry| entry.identity >= identity::FIRST_LOCAL && entry.node == NodeNumber::NONE;
    let missing = there.iter().filter(|(key, entry)| is_local(entry) && !here.contains_key(key));
    let mut copies: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for (key, entry) in missing {
        copies.entry(identity_around(here, *key).unwrap_or(outside)).or_default().push(entry.identity);
    }
    if copies.is_empty() {
        return Rules::new();
    }
    let mut found = Rules::new();
    for (key, entry) in rules.iter().filter(|(key, _)| key.kind == PeerKind::Identity as u8) {
        if sets.contains(&key.set) {
            let identities = copies.get(&key.peer).into_iter().flatten();
            found.extend(identities.map(|peer| (PolicyKey { peer: *peer, ..*key }, *entry)));
        }
    }
    found
}

/// The identity of the smallest CIDR around `range`.
fn identity_around(cidrs: &Cidrs, range: CidrKey) -> Option<u32> {
    let lengths = (0..=range.prefix_len).rev();
    let entry = lengths.into_iter().find_map(|len| cidrs.get(&shortened(range, len)));
    entry.map(|entry| entry.identity)
}
