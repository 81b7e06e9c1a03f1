//! Ranks the rules of `ClusterNetworkPolicy` objects, of which the first match decides in each tier.
//!
//! ```text
//! rules of a pod's Admin tier, in order:   Accept  Accept  Deny  Pass  Deny
//! their ranks in the policy map:           0       0       1     2     3
//! ```
//!
//! A packet can match many entries of the policy map. Each entry has the rank and the action of its
//! first rule, and the datapath takes the match with the lowest rank. Neighbouring rules with the
//! same action share a rank, because their order makes no difference.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_bpf_maps::{PolicyKey, PolicyVerdict, RankedAction, RankedRule, RuleMatches};
use landbridge_kvstore_schema::{PolicyRule, Tier, TierAction, TieredRule};

/// The rule that ends the Baseline tier, because Kubernetes allows what no rule matches.
pub(super) const DEFAULT_RULE: TieredRule = TieredRule {
    tier: Tier::Baseline,
    priority: u16::MAX,
    number: u16::MAX,
    action: TierAction::Accept,
};

/// What a policy rule of any kind does with the traffic that it matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// The verdict of a rule without a tier. Among these, deny wins over allow.
    Unordered(PolicyVerdict),
    Tiered(TieredRule),
}

impl Verdict {
    pub(super) const ALLOW: Self = Self::Unordered(PolicyVerdict::Allow);

    pub(super) const fn of(rule: &PolicyRule) -> Self {
        match rule.tiered {
            Some(tiered) => Self::Tiered(tiered),
            None if rule.deny => Self::Unordered(PolicyVerdict::Deny),
            None => Self::ALLOW,
        }
    }

    /// Returns the verdict for peers of which it is unknown whether the rule matches them.
    pub(super) const fn failing_closed(self) -> Self {
        match self {
            Self::Unordered(_) => Self::Unordered(PolicyVerdict::Deny),
            Self::Tiered(rule) => Self::Tiered(rule.failing_closed()),
        }
    }
}

/// The first rule of each tier for each key of the policy map.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TieredRules(BTreeMap<(PolicyKey, Tier), TieredRule>);

impl TieredRules {
    pub(super) fn add(&mut self, key: PolicyKey, rule: TieredRule) {
        let first = self.0.entry((key, rule.tier)).or_insert(rule);
        *first = rule.min(*first);
    }

    /// Returns the rule that is evaluated first among those with exactly this key.
    pub(super) fn first(&self, key: &PolicyKey) -> Option<TieredRule> {
        let mut rules = self.0.range((*key, Tier::Admin)..=(*key, Tier::Baseline));
        rules.next().map(|(_, rule)| *rule)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PolicyKey, TieredRule)> {
        self.0.iter().map(|((key, _), rule)| (*key, *rule))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the rules as the policy map stores them, or `None` if a tier needs more than
    /// [`RankedRule::RANKS`] ranks.
    pub(super) fn ranked(&self) -> Option<BTreeMap<PolicyKey, RuleMatches>> {
        let ranks = rank(self.0.values().copied().collect())?;

        let mut entries = BTreeMap::<PolicyKey, RuleMatches>::new();
        for (key, rule) in self.iter() {
            let matches = match rule.tier {
                Tier::Admin => RuleMatches::new(0, ranks[&rule], RankedRule::NONE),
                Tier::Baseline => RuleMatches::new(0, RankedRule::NONE, ranks[&rule]),
            };
            let entry = entries.entry(key).or_default();
            *entry = entry.union(matches);
        }
        Some(entries)
    }
}

fn rank(rules: BTreeSet<TieredRule>) -> Option<BTreeMap<TieredRule, RankedRule>> {
    let mut ranks = BTreeMap::<TieredRule, RankedRule>::new();

    for rule in rules {
        let rank = match ranks.last_key_value() {
            Some((previous, ranked)) if previous.tier == rule.tier => {
                ranked.rank() + u32::from(previous.action != rule.action)
            }
            _ => 0,
        };
        let action = match rule.action {
            TierAction::Accept => RankedAction::Accept,
            TierAction::Deny => RankedAction::Deny,
            TierAction::Pass => RankedAction::Pass,
        };
        ranks.insert(rule, RankedRule::new(rank, action)?);
    }
    Some(ranks)
}
