//! Limits the CPU time and memory that the policies of one namespace can use on a node.
//!
//! A small policy can be expensive, because peers, ports and pods multiply. Each of these steps
//! therefore gives every namespace a separate [`Budget`]:
//!
//! - resolving peers to addresses (`peer_addresses`)
//! - counting the entries of policies, and admitting the pods whose rules are built (`admission`)
//! - applying the rules of CIDRs to the CIDRs that they contain (`address_rules`)
//! - mirroring mTLS rules (`authentication`)
//!
//! Work is charged even if its result is cached, so that the outcome depends only on the records.

use landbridge_kvstore_schema::{NamespacedName, PolicyRule};

use super::proxy_rules::RuleList;
use crate::{MapLimits, PolicyName};

/// The budget as a multiple of the size of the policy map. Rules may overlap, so policies that fit
/// into the map can cost more than the map has entries.
const POLICY_MAPS_PER_BUDGET: usize = 4;
/// The budget on nodes with a very small policy map.
const MIN_BUDGET: usize = 1 << 16;
/// The cost of scanning all identities. It does not depend on their number, because a
/// namespace must not pay for the identities of other namespaces that it does not select.
pub(super) const SCAN_COST: usize = 64;
/// The cost of scanning all pod addresses, which is higher because the result is not cached.
pub(super) const ADDRESS_SCAN_COST: usize = 256;
/// The number of scan results that take about as much memory as one policy map entry.
const MATCHES_PER_ENTRY: usize = 4;
/// The cost of a policy map entry that has L7 rules.
pub(super) const L7_COST: usize = 4;

/// The work that a namespace may still cause. The unit is building one policy map entry.
pub(super) struct Budget {
    remaining: usize,
}

impl Budget {
    pub(super) fn new(limits: MapLimits) -> Self {
        let budget = limits.policy.saturating_mul(POLICY_MAPS_PER_BUDGET);
        Self {
            remaining: budget.max(MIN_BUDGET),
        }
    }

    /// Returns the budget for the policies of a [namespace](namespace_of). Cluster-wide policies
    /// have no limit, because only administrators can write them.
    pub(super) fn for_policies_of(namespace: Option<&str>, limits: MapLimits) -> Self {
        Self::new(if namespace.is_some() {
            limits
        } else {
            MapLimits::NONE
        })
    }

    /// Deducts `cost`. Returns `None`, and leaves the budget empty, if the cost is too high.
    pub(super) fn spend(&mut self, cost: usize) -> Option<()> {
        let is_affordable = cost <= self.remaining;
        self.remaining = self.remaining.saturating_sub(cost);
        is_affordable.then_some(())
    }

    /// Deducts the cost of storing the results of a scan.
    pub(super) fn spend_on_matches(&mut self, matches: usize) -> Option<()> {
        self.spend(matches / MATCHES_PER_ENTRY)
    }
}

/// Returns the namespace of a policy record, or `None` for a cluster-wide policy.
pub(super) fn namespace_of(record: &NamespacedName) -> Option<String> {
    PolicyName::of_record(record).namespace
}

/// Returns the cost of one policy map entry.
pub(super) const fn entry_cost(l7_rules: Option<&RuleList>) -> usize {
    if l7_rules.is_some() { L7_COST } else { 1 }
}

/// Returns the number of rules, peers and ports in `rules`. Short policies are charged
/// first, so that they are not reported when a long policy exhausts the budget.
pub(super) fn length_of<'a>(rules: impl Iterator<Item = &'a PolicyRule>) -> usize {
    rules
        .map(|rule| {
            let peers = rule.peers.as_ref().map_or(0, Vec::len) + rule.services.len();
            let ports = rule.ports.as_ref().map_or(0, Vec::len) + rule.port_names.len();
            1 + peers + ports
        })
        .sum()
}
