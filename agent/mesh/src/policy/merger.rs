//! Merges the policies that select a pod into one rule set per direction.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_bpf_maps::{Direction, PolicyKey};
use landbridge_kvstore_schema::{NamespacedName, Tier};

use super::ResolvedPolicy;
use super::budget::Budget;
use super::explanation::ActivePolicies;
use super::rule_sets::RuleSet;
use super::tiers::{DEFAULT_RULE, TieredRules};
use crate::MapLimits;

/// Merges the policies of one namespace's pods. Pods with the same rules in a direction share
/// the resulting rule set.
pub(super) struct Merger {
    /// The size of the policy map.
    limit: usize,
    cidr_budget: Budget,
    results: MergeCache,
    previous_results: MergeCache,
}

/// The rule sets that one pass has merged for a namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct MergeCache(BTreeMap<MergeKey, Merge>);

/// The inputs of a merge.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MergeKey {
    /// The address in memory of each rule set. A changed policy gets a new rule set.
    addresses: Vec<usize>,
    default_allow: bool,
    limit: usize,
}

#[derive(Clone, Debug)]
struct Merge {
    /// The rule sets that were merged. Holding them keeps their addresses from being reused.
    sources: Vec<Arc<RuleSet>>,
    /// The merged rule set, or `None` if it exceeds the policy map or the budget.
    result: Option<Arc<RuleSet>>,
}

impl Merger {
    pub(super) fn new(limits: MapLimits, previous_results: MergeCache) -> Self {
        Self {
            limit: limits.policy,
            cidr_budget: Budget::new(limits),
            results: MergeCache::default(),
            previous_results,
        }
    }

    /// Merges the policies of a pod into one rule set per direction. A direction allows unmatched
    /// traffic only if all policies for that direction do. If `policies` is `None`, because the
    /// pod's labels are unknown, all traffic is denied.
    ///
    /// Returns `None` as soon as the rules exceed the policy map or the budget.
    pub(super) fn merge(&mut self, policies: Option<&ActivePolicies>) -> Option<ResolvedPolicy> {
        let Some(policies) = policies else {
            return Some(ResolvedPolicy::deny_all());
        };

        let mut merged = ResolvedPolicy {
            ingress_default_allow: !isolates(policies, Direction::Ingress),
            egress_default_allow: !isolates(policies, Direction::Egress),
            ..ResolvedPolicy::default()
        };
        let ingress = rules_in_force(policies, Direction::Ingress);
        let egress = rules_in_force(policies, Direction::Egress);

        if !ingress.is_empty() {
            merged.ingress = Some(self.merge_direction(ingress, merged.ingress_default_allow)?);
        }
        if !egress.is_empty() {
            merged.egress = Some(self.merge_direction(egress, merged.egress_default_allow)?);
        }
        Some(merged)
    }

    /// Returns the results that the next pass can reuse. Rule sets with CIDRs are left out, because
    /// every pass has to charge them to the budget.
    pub(super) fn into_cache(mut self) -> MergeCache {
        self.results.0.retain(|_, merge| {
            merge
                .sources
                .iter()
                .all(|rules| rules.by_address.len() == 0)
        });
        self.results
    }

    fn merge_direction(
        &mut self,
        mut sources: Vec<Arc<RuleSet>>,
        default_allow: bool,
    ) -> Option<Arc<RuleSet>> {
        // The result does not depend on the order of the rule sets, or on duplicates.
        sources.sort_unstable_by_key(Arc::as_ptr);
        sources.dedup_by_key(|rules| Arc::as_ptr(rules));
        let key = MergeKey {
            addresses: sources
                .iter()
                .map(|rules| Arc::as_ptr(rules).addr())
                .collect(),
            default_allow,
            limit: self.limit,
        };
        if let Some(merge) = self.results.0.get(&key) {
            return merge.result.clone();
        }

        let result = match self.previous_results.0.remove(&key) {
            Some(merge) => merge.result,
            None => self.combine(&sources, default_allow).map(Arc::new),
        };
        self.results.0.insert(
            key,
            Merge {
                sources,
                result: result.clone(),
            },
        );
        result
    }

    fn combine(&mut self, sources: &[Arc<RuleSet>], default_allow: bool) -> Option<RuleSet> {
        let mut merged = RuleSet::default();
        for rules in sources {
            merged.extend(rules);
            if merged.len() > self.limit {
                return None;
            }
        }

        merged.number_cidrs(self.limit, &mut self.cidr_budget)?;
        if default_allow {
            merged.allow_by_default();
        }
        merged.rank_tiers()?;
        Some(merged)
    }
}

/// Whether one of a pod's policies denies the traffic that no rule matches.
pub(super) fn isolates(policies: &ActivePolicies, direction: Direction) -> bool {
    policies.iter().any(|(_, policy)| match direction {
        Direction::Ingress => policy.ingress.is_some() && !policy.ingress_default_allow,
        Direction::Egress => policy.egress.is_some() && !policy.egress_default_allow,
    })
}

/// Returns the largest policy of a tier in which a pod's rules need too many ranks, if there is one.
pub(super) fn policy_without_rank(policies: &ActivePolicies) -> Option<&NamespacedName> {
    let exceeds_ranks = |direction| {
        let mut tiered = TieredRules::default();
        for rules in rules_in_force(policies, direction) {
            for (key, rule) in rules.tiered_rules() {
                tiered.add(key, rule);
            }
        }
        tiered.add(PolicyKey::default(), DEFAULT_RULE);
        tiered.ranked().is_none()
    };
    if !exceeds_ranks(Direction::Ingress) && !exceeds_ranks(Direction::Egress) {
        return None;
    }

    let tiered_policies = policies.iter().filter(|(_, policy)| policy.tier.is_some());
    let (name, _) = tiered_policies.max_by_key(|(_, policy)| policy.len())?;
    Some(name)
}

/// Returns the rules of a pod's policies, without the Baseline tier if the pod is isolated.
fn rules_in_force(policies: &ActivePolicies, direction: Direction) -> Vec<Arc<RuleSet>> {
    let is_isolated = isolates(policies, direction);

    policies
        .iter()
        .filter(|(_, policy)| !is_isolated || policy.tier != Some(Tier::Baseline))
        .filter_map(|(_, policy)| policy.rules_for(direction).cloned())
        .collect()
}

impl MergeCache {
    /// Frees the rule sets that no pod uses, because they did not fit into the maps.
    pub(super) fn evict_unused(&mut self) {
        self.0.retain(|_, merge| {
            merge
                .result
                .as_ref()
                .is_some_and(|rules| Arc::strong_count(rules) > 1)
        });
    }
}
