//! Finds the policies that have allowed or denied a packet, to show them to users.
//!
//! The BPF programs see only the merged rules. So this module evaluates each policy on its own,
//! with the same lookups.

use std::cell::Cell;

use landbridge_bpf_maps::{
    Address, BlockEntry, Direction, KeyForms, PeerKind, PolicyKey, PolicySet, PolicyVerdict,
    identity,
};
use landbridge_bpf_verdict::{Decision, PolicyQuery, Rules, decide};
use landbridge_kvstore_schema::NamespacedName;

use super::name::PolicyName;
use super::rule_sets::RuleSet;
use super::{Policies, ResolvedPolicy};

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
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PolicyExplanation {
    /// The verdict of the matching rules, or `None` if no rule matches, in which case the packet is
    /// denied.
    pub verdict: Option<PolicyVerdict>,
    /// The policies that produced the verdict. If no rule matches, this lists all policies that
    /// select the pod in the packet's direction.
    pub policies: Vec<PolicyName>,
    /// Which packet fields, such as the peer or the port, led to the verdict. If several rules
    /// produced the verdict, this describes the most specific rule.
    pub precision: PolicyMatch,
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

        let evaluations = policies.iter().filter_map(|(name, policy)| {
            let rules = match lookup.direction {
                Direction::Ingress => policy.ingress.as_ref()?,
                Direction::Egress => policy.egress.as_ref()?,
            };
            let (verdict, precision) = evaluate(rules, lookup, is_peer_known, shift);
            Some((name, verdict, precision))
        });
        let evaluations: Vec<_> = evaluations.collect();

        // A deny takes precedence over an allow, and an allow over no match.
        let verdict = evaluations.iter().map(|(_, verdict, _)| *verdict).max()?;
        let deciding_policies = evaluations
            .iter()
            .filter(|(_, policy_verdict, _)| *policy_verdict == verdict);
        Some(PolicyExplanation {
            verdict,
            precision: deciding_policies
                .clone()
                .map(|(_, _, precision)| *precision)
                .max()
                .unwrap_or_default(),
            policies: deciding_policies
                .map(|(name, _, _)| PolicyName::of_record(name))
                .collect(),
        })
    }

    /// Whether the policies of a pod allow what no rule matches (`enableDefaultDeny: false`).
    pub(crate) fn allow_by_default(&self, pod: &NamespacedName, direction: Direction) -> bool {
        let mut policies = self
            .subject(pod)
            .and_then(|subject| self.active.get(subject))
            .into_iter()
            .flatten();
        policies.all(|(_, policy)| match direction {
            Direction::Ingress => policy.ingress.is_none() || policy.ingress_default_allow,
            Direction::Egress => policy.egress.is_none() || policy.egress_default_allow,
        })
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

/// Runs the datapath's policy lookup for a packet on the rules of a single policy. Returns the
/// verdict (`None` if no rule matches) and the most specific match that led to it.
///
/// `is_known` says whether the labels of the peer's security identity were known when the rules
/// were compiled. `shift` is the bit offset of the cluster ID within an identity.
fn evaluate(
    rules: &RuleSet,
    lookup: &PolicyLookup,
    is_known: bool,
    shift: u32,
) -> (Option<PolicyVerdict>, PolicyMatch) {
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
        address_rules.add(key, verdict);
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

    match decide(&recorder, &mut query, |_| placeholder_block) {
        Decision::Deny => (Some(PolicyVerdict::Deny), recorder.denying.get()),
        Decision::Allow => (Some(PolicyVerdict::Allow), recorder.allowing.get()),
        Decision::NoMatch => (None, PolicyMatch::None),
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
}

impl Rules for MatchRecorder<'_> {
    fn verdict(&self, key: &PolicyKey) -> u8 {
        if key.set != ANY_SET {
            return self.is_known.into();
        }
        let key = &PolicyKey {
            set: PolicySet::default(),
            ..*key
        };
        let Some(verdict) = self.rules.iter().find_map(|rules| rules.get(key)) else {
            return 0;
        };
        let precision = match verdict {
            PolicyVerdict::Allow => &self.allowing,
            PolicyVerdict::Deny => &self.denying,
        };
        precision.set(precision.get().max(PolicyMatch::of(key)));
        verdict as u8
    }
}
