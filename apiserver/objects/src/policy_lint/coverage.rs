//! Finds redundant rules, and `toFQDNs` rules that lack a matching DNS rule.
//!
//! The comparison is based on the rules alone, not on the pods that currently exist. Each peer of a
//! rule may be covered by a different rule. A single port or peer that is only covered by a
//! combination of rules is not detected.

use std::collections::BTreeMap;

use landbridge_checks as checks;
use landbridge_kvstore_schema::{
    DnsPattern, DnsRule, Entity, LabelExpression, LabelOperator, PolicyPeer, PolicyPort,
    PolicyRule, Protocol, Selector, Tier, TierAction, TieredRule,
};

use super::Finding;
use super::written_rules::{Direction, WrittenRule, WrittenSpec};
use crate::model::ObjectId;
use crate::model::label_keys::NAMESPACE_LABEL;

/// The rules of all policies, grouped by namespace and direction. A rule cannot be covered by rules
/// of another namespace or direction.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    rules: BTreeMap<(Option<String>, Direction), Vec<Candidate>>,
    len: usize,
}

#[derive(Debug)]
struct Candidate {
    /// The rule's position among all rules. If two rules are equal, the later rule is redundant.
    position: usize,
    id: ObjectId,
    /// The index of the rule's policy among the linted policies, or `None` if the policy is only used
    /// for comparison.
    policy: Option<usize>,
    subject: Selector,
    rule: WrittenRule,
}

impl Coverage {
    /// Registers the rules of a policy for comparison. `policy` is the index that findings refer to,
    /// or `None` if the policy should get no findings.
    pub(super) fn add(&mut self, id: &ObjectId, policy: Option<usize>, specs: Vec<WrittenSpec>) {
        for WrittenSpec { subject, rules, .. } in specs {
            let namespace = subject
                .expressions
                .iter()
                .find(|expression| expression.key.key == NAMESPACE_LABEL);
            let namespace = if id.is_cluster_scoped() {
                None
            } else {
                namespace
                    .and_then(|expression| expression.values.first())
                    .cloned()
            };

            for rule in rules {
                self.len += 1;
                let group = self
                    .rules
                    .entry((namespace.clone(), rule.direction))
                    .or_default();
                group.push(Candidate {
                    position: self.len,
                    id: id.clone(),
                    policy,
                    subject: subject.clone(),
                    rule,
                });
            }
        }
    }

    /// Reports each rule of the linted policies that is redundant, or that uses `toFQDNs` without a
    /// DNS rule that allows the lookup.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for ((namespace, direction), rules) in &self.rules {
            // Cluster-wide rules also apply within each namespace, so include them in the comparison.
            let mut rules_in_scope: Vec<&Candidate> = rules.iter().collect();
            if namespace.is_some()
                && let Some(cluster_wide_rules) = self.rules.get(&(None, *direction))
            {
                rules_in_scope.extend(cluster_wide_rules);
            }

            for candidate in rules {
                let Some(policy) = candidate.policy else {
                    continue;
                };

                let dns_rules =
                    self.dns_rules_for(candidate, namespace.as_deref(), &rules_in_scope);
                if let Some(message) = candidate.lacks_dns(&dns_rules) {
                    findings.push(Finding {
                        policy,
                        path: candidate.rule.path.clone(),
                        check: &checks::POLICY_NAMES,
                        message,
                    });
                }
                let redundancy = match candidate.rule.tiered() {
                    Some(tiered) => candidate.explain_order(tiered, &rules_in_scope),
                    None => candidate
                        .explain_admin_denial(&rules_in_scope)
                        .or_else(|| candidate.explain_redundancy(&rules_in_scope)),
                };
                if let Some(message) = redundancy {
                    findings.push(Finding {
                        policy,
                        path: candidate.rule.path.clone(),
                        check: &checks::POLICY_COVERED,
                        message,
                    });
                }
            }
        }
        findings
    }

    /// Returns the DNS rules that may apply to the same pods as `candidate`. For a cluster-wide rule,
    /// whose `namespace` is `None`, this includes the DNS rules of every namespace.
    fn dns_rules_for<'a>(
        &'a self,
        candidate: &Candidate,
        namespace: Option<&str>,
        rules_in_scope: &[&'a Candidate],
    ) -> Vec<&'a DnsRule> {
        let mut related_rules = rules_in_scope.to_vec();
        related_rules.retain(|other| other.may_share_pods(candidate));
        if namespace.is_none() {
            for ((other_namespace, _), rules) in &self.rules {
                if other_namespace.is_some() {
                    related_rules.extend(rules);
                }
            }
        }

        related_rules
            .into_iter()
            .flat_map(|other| &other.rule.rules)
            .filter_map(|rule| rule.dns.as_ref())
            .collect()
    }
}

impl Candidate {
    /// Whether two rules may apply to the same pod. They cannot if their policies' pod selectors
    /// require different values for the same label.
    fn may_share_pods(&self, other: &Self) -> bool {
        let excludes = |expression: &LabelExpression, other: &LabelExpression| {
            expression.key.key == other.key.key
                && [expression.operator, other.operator] == [LabelOperator::In; 2]
                && !expression
                    .values
                    .iter()
                    .any(|value| other.values.contains(value))
        };
        !self.subject.expressions.iter().any(|expression| {
            other
                .subject
                .expressions
                .iter()
                .any(|other| excludes(expression, other))
        })
    }

    /// Explains why the pods cannot resolve a name in `toFQDNs`, given their DNS rules in `dns`.
    fn lacks_dns(&self, dns: &[&DnsRule]) -> Option<String> {
        // Two wildcard patterns can only match the same name if one suffix ends with the other suffix.
        let overlap = |fqdn: &DnsPattern, allowed: &DnsPattern| match (
            fqdn.as_str().contains('*'),
            allowed.as_str().contains('*'),
        ) {
            (false, _) => allowed.matches(fqdn.as_str()),
            (true, false) => fqdn.matches(allowed.as_str()),
            (true, true) => {
                fqdn.suffix().ends_with(allowed.suffix())
                    || allowed.suffix().ends_with(fqdn.suffix())
            }
        };
        self.rule.rules.iter().flat_map(|rule| &rule.names).find_map(|name| {
            let allowing = dns.iter().filter(|rule| rule.names.iter().any(|allowed| overlap(name, allowed)));
            let protocols: Vec<_> = allowing.flat_map(|rule| &rule.ports).map(|port| port.protocol).collect();
            if protocols.is_empty() {
                return Some(format!(
                    "toFQDNs allows nothing for {name}, because no rules.dns of these pods allows the query"
                ));
            }
            protocols.iter().all(|protocol| *protocol == Protocol::Udp).then(|| {
                format!("rules.dns allows {name} only over UDP, but large answers need TCP: use protocol ANY")
            })
        })
    }

    /// Checks whether this policy rule is redundant because `rules` together match all of its
    /// traffic. If so, returns one of them as an example: the first that matches the traffic of
    /// this rule's first peer.
    fn covering_rule<'a>(&self, rules: &[&'a Self]) -> Option<&'a Self> {
        // Skip a rule whose ports could not be parsed, because that is reported as a separate
        // finding.
        let has_ports = |rule: &&PolicyRule| {
            !rule.ports.as_ref().is_some_and(Vec::is_empty)
                || rule.dns.is_some()
                || !rule.icmp_types.is_empty()
                || !rule.port_names.is_empty()
        };
        let parts = self
            .rule
            .rules
            .iter()
            .filter(has_ports)
            .flat_map(single_peers);

        let mut first_cover = None;
        for part in parts {
            let cover = rules.iter().find(|other| other.covers(&part, self))?;
            first_cover.get_or_insert(*cover);
        }
        first_cover
    }

    /// Explains which other rule makes this rule redundant, if any. Deny rules take precedence, so
    /// they can make any rule redundant, while allow rules only make other allow rules redundant.
    fn explain_redundancy(&self, rules_in_scope: &[&Self]) -> Option<String> {
        let denies = self.rule.denies();
        let (deny_rules, allow_rules): (Vec<&Self>, Vec<&Self>) = rules_in_scope
            .iter()
            .copied()
            .filter(|other| other.position != self.position && other.rule.tiered().is_none())
            .partition(|other| other.rule.denies());

        if let Some(other) = self.covering_rule(&deny_rules) {
            let reason = if denies {
                "the same traffic is denied by"
            } else {
                "the rule allows nothing, because its traffic is denied by"
            };
            return Some(format!("{reason} {}", self.location_of(other)));
        }
        if denies {
            return None;
        }

        let other = self.covering_rule(&allow_rules)?;
        Some(format!(
            "the same traffic is allowed by {}",
            self.location_of(other)
        ))
    }

    /// Describes where the rule `other` is, for a finding about this rule.
    fn location_of(&self, other: &Self) -> String {
        let path = &other.rule.path;
        if other.id == self.id {
            format!("{path}")
        } else {
            format!("{path} of {}", other.id)
        }
    }

    /// Explains why this rule of a `ClusterNetworkPolicy` is never reached, or why its place in the
    /// order of evaluation is undefined.
    fn explain_order(&self, own: TieredRule, rules_in_scope: &[&Self]) -> Option<String> {
        let mut earlier_rules = Vec::new();
        let mut rival = None;
        for other in rules_in_scope {
            let Some(theirs) = other.rule.tiered().filter(|theirs| theirs.tier == own.tier) else {
                continue;
            };

            let is_earlier = if other.id == self.id {
                other.position < self.position
            } else {
                theirs.priority < own.priority
            };
            if is_earlier {
                earlier_rules.push(*other);
            } else if other.id != self.id
                && theirs.priority == own.priority
                && theirs.action != own.action
                && other.may_share_pods(self)
                && (other.shares_traffic_with(self) || self.shares_traffic_with(other))
            {
                rival = rival.or(Some(*other));
            }
        }

        if let Some(other) = self.covering_rule(&earlier_rules) {
            let location = self.location_of(other);
            return Some(format!(
                "the rule is never reached, because {location} matches its traffic first"
            ));
        }
        Some(format!(
            "{} has another action for the same traffic, and the order is undefined; give the policies different priorities",
            self.location_of(rival?)
        ))
    }

    /// Whether this rule matches all traffic that `other` matches for at least one of its peers.
    fn shares_traffic_with(&self, other: &Self) -> bool {
        let mut parts = other.rule.rules.iter().flat_map(single_peers);
        parts.any(|part| {
            let mut rules = self.rule.rules.iter();
            rules.any(|rule| ports_cover(rule, &part) && peers_cover(rule, &part))
        })
    }

    /// Explains why this allow rule has no effect, if the Admin tier denies all of its traffic.
    fn explain_admin_denial(&self, rules_in_scope: &[&Self]) -> Option<String> {
        if self.rule.denies() {
            return None;
        }

        let mut admin_rules: Vec<_> = rules_in_scope
            .iter()
            .filter_map(|other| Some((other.rule.tiered()?, *other)))
            .filter(|(tiered, other)| tiered.tier == Tier::Admin && other.may_share_pods(self))
            .collect();
        admin_rules.sort_by_key(|(tiered, other)| (tiered.priority, other.position));

        // Any Accept or Pass rule may take some of the traffic away from the rules after it.
        let deny_rules: Vec<&Self> = admin_rules
            .into_iter()
            .take_while(|(tiered, _)| tiered.action == TierAction::Deny)
            .map(|(_, other)| other)
            .collect();
        let location = self.location_of(self.covering_rule(&deny_rules)?);
        Some(format!(
            "the rule allows nothing, because its traffic is denied by {location}"
        ))
    }

    /// Whether this rule matches all the traffic that the rule `other` matches for one of its
    /// peers. `part` is `other` narrowed down to that peer.
    fn covers(&self, part: &PolicyRule, other: &Self) -> bool {
        // A rule that requires mTLS can only be made redundant by a deny rule, or by another rule
        // that requires mTLS.
        let keeps_mtls = |rule: &PolicyRule| rule.deny || rule.requires_mtls || !part.requires_mtls;
        let has_part = |rule: &PolicyRule| {
            ports_cover(rule, part) && peers_cover(rule, part) && keeps_mtls(rule)
        };
        let covers = implies(&other.subject, &self.subject) && self.rule.rules.iter().any(has_part);

        // If two policy rules match exactly the same traffic, report only the later rule as
        // redundant.
        let is_equal = || {
            let mut parts = self.rule.rules.iter().flat_map(single_peers);
            implies(&self.subject, &other.subject)
                && self.rule.denies() == other.rule.denies()
                && self.rule.rules.iter().any(|rule| rule.requires_mtls) == part.requires_mtls
                && parts.all(|part| {
                    other
                        .rule
                        .rules
                        .iter()
                        .any(|rule| ports_cover(rule, &part) && peers_cover(rule, &part))
                })
        };
        let has_order = self.rule.tiered().is_some();
        covers && (has_order || self.position < other.position || !is_equal())
    }
}

/// Splits a policy rule into one rule for each source or destination that it lists, so that each
/// can be checked for redundancy separately.
fn single_peers(rule: &PolicyRule) -> Vec<PolicyRule> {
    match rule.own_peers() {
        Some(peers)
            if rule.services.is_empty() && rule.names.is_empty() && rule.references.is_empty() =>
        {
            peers
                .iter()
                .map(|peer| PolicyRule {
                    peers: Some(vec![peer.clone()]),
                    ..rule.clone()
                })
                .collect()
        }
        _ => vec![rule.clone()],
    }
}

/// Whether the selector `wide` matches every pod that the selector `narrow` matches.
fn implies(narrow: &Selector, wide: &Selector) -> bool {
    wide.expressions.iter().all(|wide| {
        narrow
            .expressions
            .iter()
            .any(|narrow| condition_implies(narrow, wide))
    })
}

fn condition_implies(narrow: &LabelExpression, wide: &LabelExpression) -> bool {
    if narrow == wide {
        return true;
    }
    let has_same_key = narrow.key.key == wide.key.key
        && (wide.key.source.is_none() || wide.key.source == narrow.key.source);
    let is_in_wide = |value: &String| wide.values.contains(value);
    has_same_key
        && match (narrow.operator, wide.operator) {
            (LabelOperator::In, LabelOperator::In) => narrow.values.iter().all(is_in_wide),
            (LabelOperator::In, LabelOperator::NotIn) => !narrow.values.iter().any(is_in_wide),
            (LabelOperator::NotIn, LabelOperator::NotIn) => wide
                .values
                .iter()
                .all(|value| narrow.values.contains(value)),
            (LabelOperator::In | LabelOperator::Exists, LabelOperator::Exists)
            | (LabelOperator::DoesNotExist, LabelOperator::DoesNotExist | LabelOperator::NotIn) => {
                true
            }
            _ => false,
        }
}

/// Whether the rule `wide` matches every peer that the rule `narrow` matches.
fn peers_cover(wide: &PolicyRule, narrow: &PolicyRule) -> bool {
    if wide.peers.is_none() && wide.services.is_empty() {
        return true;
    }
    if !narrow.references.is_empty() {
        return narrow.peers == wide.peers
            && narrow
                .references
                .iter()
                .all(|reference| wide.references.contains(reference));
    }
    if !narrow.names.is_empty() {
        return narrow.names.iter().all(|name| wide.names.contains(name));
    }
    if !narrow.services.is_empty() {
        return narrow
            .services
            .iter()
            .all(|service| wide.services.contains(service));
    }

    let Some(peers) = narrow.own_peers() else {
        return false;
    };
    let wide = wide.own_peers().unwrap_or_default();
    !peers.is_empty()
        && peers
            .iter()
            .all(|peer| wide.iter().any(|wide| peer_covers(wide, peer)))
}

fn peer_covers(wide: &PolicyPeer, narrow: &PolicyPeer) -> bool {
    match (wide, narrow) {
        _ if wide == narrow => true,
        (PolicyPeer::Entity(Entity::All), _)
        | (PolicyPeer::Entity(Entity::ClusterMesh), PolicyPeer::Pods(_))
        | (PolicyPeer::Entity(Entity::World), PolicyPeer::Addresses { mesh: false, .. }) => true,
        (PolicyPeer::Pods(wide), PolicyPeer::Pods(narrow)) => implies(narrow, wide),
        (
            PolicyPeer::Addresses {
                range,
                except,
                mesh,
            },
            PolicyPeer::Addresses {
                range: inner,
                mesh: inner_mesh,
                ..
            },
        ) => except.is_empty() && (*mesh || !inner_mesh) && range.covers(inner),
        _ => false,
    }
}

/// Whether the rule `wide` matches every port and ICMP type of the rule `narrow`, so that removing
/// `narrow` would not change how traffic on those ports is handled.
fn ports_cover(wide: &PolicyRule, narrow: &PolicyRule) -> bool {
    // L7 rules restrict requests and produce L7 flow logs, so an allow rule only covers a rule with
    // the same L7 rules.
    if wide.layer7 != narrow.layer7 && !wide.deny {
        return false;
    }
    // Besides allowing traffic, a DNS rule lets the node observe DNS responses, which a broader
    // allow rule does not do. So only an identical DNS rule or a deny rule for all ports makes it
    // redundant.
    if narrow.dns.is_some() && !wide.deny {
        return wide.dns == narrow.dns;
    }
    if narrow.dns.is_some() {
        return wide.ports.is_none();
    }

    let matches_all_ports =
        wide.ports.is_none() && wide.port_names.is_empty() && wide.icmp_types.is_empty();
    if matches_all_ports {
        return true;
    }

    let Some(ports) = narrow.own_ports() else {
        return false;
    };
    let wide_ports = wide.own_ports().unwrap_or_default();
    ports
        .iter()
        .all(|port| wide_ports.iter().any(|wide| port_covers(*wide, *port)))
        && narrow
            .port_names
            .iter()
            .all(|name| wide.port_names.contains(name))
        && narrow
            .icmp_types
            .iter()
            .all(|icmp| wide.icmp_types.contains(icmp))
}

fn port_covers(wide: PolicyPort, narrow: PolicyPort) -> bool {
    let has_protocol = wide.protocol == Protocol::Any || wide.protocol == narrow.protocol;
    has_protocol
        && match (wide.port, narrow.port) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(first), Some(port)) => {
                let last = |port: PolicyPort, first| port.end_port.unwrap_or(first);
                first <= port && last(narrow, port) <= last(wide, first)
            }
        }
}
