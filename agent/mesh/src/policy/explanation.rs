//! Finds the policies that have allowed or denied a packet, to show them to users.
//!
//! The BPF programs see only the merged rules. So this module evaluates each policy on its own,
//! with the same lookups.

use std::cell::Cell;
use std::fmt;

use landbridge_bpf_maps::{
    Address, BlockEntry, Direction, KeyForms, PeerKind, PolicyKey, PolicySet, PolicyVerdict,
    RuleMatches, identity,
};
use landbridge_bpf_verdict::{Decision, PolicyQuery, Rules, decide};
use landbridge_kvstore_schema::{NamespacedName, Tier, TierAction, TieredRule};

use super::merger::isolates;
use super::rule_sets::RuleSet;
use super::{Policies, ResolvedPolicy};
use crate::PolicyName;

/// The fields of a packet that policies match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyLookup {
    /// The pod that the policies select.
    pub pod: Address,
    pub direction: Direction,
    /// The security identity of the other end of the connection.
    pub peer: u32,
    pub peer_address: Address,
    /// IP protocol number.
    pub protocol: u8,
    /// Destination port in network byte order, or the ICMP type.
    pub port: [u8; 2],
}

/// The verdict of the policies on a packet, and its reasons.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PolicyExplanation {
    /// The verdict of the matching rules, or `None` if no rule matches, in which case the packet is
    /// denied if a policy isolates the pod.
    pub verdict: Option<PolicyVerdict>,
    /// The policies that produced the verdict. If no rule matches, this lists all policies that
    /// select the pod in the packet's direction, except for those of tiers.
    pub policies: Vec<PolicyName>,
    /// Which packet fields, such as the peer or the port, led to the verdict. If several rules
    /// produced the verdict, this describes the most specific rule.
    pub precision: PolicyMatch,
    /// The rule of a `ClusterNetworkPolicy` that produced the verdict, if any.
    pub decided_by: Option<DecidingRule>,
    /// The rule of the Admin tier that passed the packet on to the other policies, if any.
    pub passed_by: Option<DecidingRule>,
}

/// The first rule of a tier that matches a packet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DecidingRule {
    /// The policy, with the number of the rule.
    pub policy: PolicyName,
    pub tier: Tier,
    /// The name of the rule, if it has one.
    pub name: Option<String>,
    /// Whether the rule's action is `Pass`, and it denies because the node lacks the records to
    /// evaluate it.
    pub fails_closed: bool,
}

impl fmt::Display for DecidingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { policy, tier, .. } = self;

        write!(f, "{} {} (tier {tier}, rule ", policy.kind, policy.name)?;
        match &self.name {
            Some(name) => write!(f, "{name:?})"),
            None => write!(f, "{})", policy.rule),
        }
    }
}

/// What the rules of a single policy say about a packet.
#[derive(Clone, Copy)]
struct Evaluation<'a> {
    record: &'a NamespacedName,
    /// The verdict of a policy without a tier, or `None` if no rule matches.
    verdict: Option<PolicyVerdict>,
    /// The first matching rule of a `ClusterNetworkPolicy`.
    tiered: Option<TieredRule>,
    /// The most specific match that led to the result.
    precision: PolicyMatch,
}

/// The packet fields that a policy rule matches on, from least to most specific. As in Cilium, a
/// port is more specific than a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PolicyMatch {
    /// No policy rule matches the packet.
    #[default]
    None,
    /// The rule matches all packets.
    All,
    Peer,
    Protocol,
    PeerAndProtocol,
    Port,
    PeerAndPort,
}

impl PolicyMatch {
    const fn of(key: &PolicyKey) -> Self {
        let names_peer = key.kind != PeerKind::Any as u8;
        match (key.protocol, key.port_prefix_len, names_peer) {
            (0, _, false) => Self::All,
            (0, _, true) => Self::Peer,
            (_, 0, false) => Self::Protocol,
            (_, 0, true) => Self::PeerAndProtocol,
            (_, _, false) => Self::Port,
            (_, _, true) => Self::PeerAndPort,
        }
    }

    /// Returns Cilium's name for this match type (`PolicyMatchType` in `pkg/monitor/api/types.go`).
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::All => "all",
            Self::Peer => "L3-Only",
            Self::Protocol => "Proto-Only",
            Self::PeerAndProtocol => "L3-Proto",
            Self::Port => "L4-Only",
            Self::PeerAndPort => "L3-L4",
        }
    }
}

/// The policies that select a pod.
pub(super) type ActivePolicies = Vec<(NamespacedName, ResolvedPolicy)>;

impl Policies {
    /// Explains why a packet is allowed or denied, using the policies that
    /// [`Policies::rule_sets_of`] last compiled.
    ///
    /// Returns `None` if no policy selects the pod in the packet's direction. `shift` is the bit
    /// offset of the cluster ID within a security identity.
    pub(crate) fn explain(
        &self,
        pod: &NamespacedName,
        lookup: &PolicyLookup,
        shift: u32,
    ) -> Option<PolicyExplanation> {
        let policies = self.active.get(self.subject(pod)?)?;
        let is_peer_known = self
            .known
            .values()
            .any(|known| known.contains(&lookup.peer));

        let mut tiered = Vec::new();
        let mut unordered = Vec::new();
        for (name, policy) in policies {
            let Some(rules) = policy.rules_for(lookup.direction) else {
                continue;
            };
            let evaluation = evaluate(name, rules, lookup, is_peer_known, shift);
            match policy.tier {
                Some(_) => tiered.push(evaluation),
                None => unordered.push(evaluation),
            }
        }
        if tiered.is_empty() && unordered.is_empty() {
            return None;
        }

        let mut passed_by = None;
        if let Some((rule, admin)) = self.explain_tier(Tier::Admin, &tiered, lookup.direction) {
            if rule.action != TierAction::Pass {
                return Some(admin);
            }
            passed_by = admin.decided_by;
        }

        let mut explanation = explain_unordered(&unordered);
        if explanation.verdict.is_none()
            && !isolates(policies, lookup.direction)
            && let Some((_, baseline)) =
                self.explain_tier(Tier::Baseline, &tiered, lookup.direction)
        {
            explanation = baseline;
        }
        Some(PolicyExplanation {
            passed_by,
            ..explanation
        })
    }

    /// Returns the first matching rule of a tier, and the explanation for the case that it decides.
    fn explain_tier(
        &self,
        tier: Tier,
        evaluations: &[Evaluation<'_>],
        direction: Direction,
    ) -> Option<(TieredRule, PolicyExplanation)> {
        let (rule, evaluation) = evaluations
            .iter()
            .filter_map(|evaluation| Some((evaluation.tiered?, evaluation)))
            .filter(|(rule, _)| rule.tier == tier)
            .min_by_key(|(rule, _)| *rule)?;

        let record = self.records.get(evaluation.record);
        let rules = record.and_then(|record| match direction {
            Direction::Ingress => record.ingress.as_ref(),
            Direction::Egress => record.egress.as_ref(),
        });
        let written = rules.into_iter().flatten().find(|written| {
            written
                .tiered
                .is_some_and(|written| written.number == rule.number)
        });

        let policy = PolicyName {
            rule: rule.number.into(),
            ..PolicyName::of_record(evaluation.record)
        };
        let verdict = match rule.action {
            TierAction::Deny => PolicyVerdict::Deny,
            TierAction::Accept | TierAction::Pass => PolicyVerdict::Allow,
        };
        let explanation = PolicyExplanation {
            verdict: Some(verdict),
            policies: vec![policy.clone()],
            precision: evaluation.precision,
            decided_by: Some(DecidingRule {
                policy,
                tier,
                name: written.and_then(|written| written.name.clone()),
                fails_closed: written.is_some_and(|written| written.tiered != Some(rule)),
            }),
            passed_by: None,
        };
        Some((rule, explanation))
    }

    /// Whether the policies of a pod allow what no rule matches (`enableDefaultDeny: false`).
    pub(crate) fn allow_by_default(&self, pod: &NamespacedName, direction: Direction) -> bool {
        let policies = self
            .subject(pod)
            .and_then(|subject| self.active.get(subject));
        policies.is_none_or(|policies| !isolates(policies, direction))
    }

    /// Returns the pseudo-identities by which the policy map refers to a rule set's `toFQDNs`
    /// selectors.
    pub(crate) fn name_selectors(&self, set: PolicySet) -> Vec<u32> {
        let selectors = self
            .rule_sets
            .find(set)
            .into_iter()
            .flat_map(|rules| &rules.selectors);
        selectors.map(super::proxy_rules::number_of).collect()
    }
}

/// Explains the verdict of the policies without a tier. A deny takes precedence over an allow, and
/// an allow over no match.
fn explain_unordered(evaluations: &[Evaluation<'_>]) -> PolicyExplanation {
    let verdict = evaluations
        .iter()
        .filter_map(|evaluation| evaluation.verdict)
        .max();
    let deciding = evaluations
        .iter()
        .filter(|evaluation| evaluation.verdict == verdict);
    let precision = deciding
        .clone()
        .map(|evaluation| evaluation.precision)
        .max();

    PolicyExplanation {
        verdict,
        precision: precision.unwrap_or_default(),
        policies: deciding
            .map(|evaluation| PolicyName::of_record(evaluation.record))
            .collect(),
        ..PolicyExplanation::default()
    }
}

/// Runs the datapath's policy lookup for a packet on the rules of a single policy.
///
/// `is_known` says whether the labels of the peer's security identity were known when the rules
/// were compiled. `shift` is the bit offset of the cluster ID within an identity.
fn evaluate<'a>(
    record: &'a NamespacedName,
    rules: &RuleSet,
    lookup: &PolicyLookup,
    is_known: bool,
    shift: u32,
) -> Evaluation<'a> {
    let PolicyLookup {
        peer,
        protocol,
        port,
        ..
    } = *lookup;

    // The datapath finds CIDR rules through a pseudo-identity, which is assigned only when policies
    // are merged. For this single policy, collect the CIDR rules that match the peer's address
    // under a placeholder identity, and let the lookup use that identity.
    let is_outside = peer >= identity::FIRST_LOCAL;
    let mut address_rules = RuleSet::default();
    for (key, verdict) in rules.by_address.at(lookup.peer_address.into(), is_outside) {
        address_rules.add_with(key, verdict, None);
    }

    let placeholder_block = BlockEntry {
        outside: identity::FIRST_BLOCK,
        mesh: identity::FIRST_BLOCK,
    };

    // Run the lookup against an in-memory substitute for the BPF policy map, which records the most
    // specific allow and deny matches.
    let recorder = MatchRecorder {
        rules: [rules, &address_rules],
        is_known,
        allowing: Cell::default(),
        denying: Cell::default(),
        first_tiered: Cell::default(),
    };
    let mut query = PolicyQuery {
        set: ANY_SET,
        peer,
        shift,
        protocol,
        port,
        // The lookup tries only the port prefix lengths and wildcard combinations that are in use,
        // so include those of both the policy's CIDR rules and its other rules.
        port_prefixes: rules.port_prefixes() | address_rules.port_prefixes(),
        unused_forms: KeyForms(rules.unused_forms().0 & address_rules.unused_forms().0),
    };

    let (verdict, precision) = match decide(&recorder, &mut query, |_| placeholder_block) {
        Decision::Deny => (Some(PolicyVerdict::Deny), recorder.denying.get()),
        Decision::Allow => (Some(PolicyVerdict::Allow), recorder.allowing.get()),
        Decision::NoMatch => (None, PolicyMatch::None),
    };
    let first_tiered = recorder.first_tiered.get();

    Evaluation {
        record,
        verdict,
        tiered: first_tiered.map(|(rule, _)| rule),
        precision: first_tiered.map_or(precision, |(_, precision)| precision),
    }
}

/// The rule set ID that is used to evaluate a single policy, which has no ID of its own. Any value
/// works, except the one that disables enforcement.
const ANY_SET: PolicySet = PolicySet(1);

/// Records the most specific rules that match during a lookup.
struct MatchRecorder<'a> {
    rules: [&'a RuleSet; 2],
    /// Whether the labels of the peer's security identity were known when the policy rules were
    /// compiled. See [`PolicyKey::known`].
    is_known: bool,
    allowing: Cell<PolicyMatch>,
    denying: Cell<PolicyMatch>,
    first_tiered: Cell<Option<(TieredRule, PolicyMatch)>>,
}

impl Rules for MatchRecorder<'_> {
    fn verdict(&self, key: &PolicyKey) -> RuleMatches {
        if key.set != ANY_SET {
            return RuleMatches(self.is_known.into());
        }
        let key = &PolicyKey {
            set: PolicySet::default(),
            ..*key
        };

        if let Some(rule) = self.rules.iter().find_map(|rules| rules.first_tiered(key))
            && self
                .first_tiered
                .get()
                .is_none_or(|(first, _)| rule < first)
        {
            self.first_tiered.set(Some((rule, PolicyMatch::of(key))));
        }

        let Some(verdict) = self.rules.iter().find_map(|rules| rules.get(key)) else {
            return RuleMatches::NONE;
        };
        let precision = match verdict {
            PolicyVerdict::Allow => &self.allowing,
            PolicyVerdict::Deny => &self.denying,
        };
        precision.set(precision.get().max(PolicyMatch::of(key)));
        RuleMatches(verdict as u32)
    }
}
