//! The rules of a policy, each with its place in the manifest.
//!
//! The policy parser merges and splits rules. This module parses one rule at a time, so that each
//! rule keeps its position in the manifest.

use landbridge_kvstore_schema::{
    CLUSTER_LABEL, ObjectName, Policy, PolicyPeer, PolicyRule, Selector, TieredRule,
};
use serde_json::{Map, Value, json};

use super::Facts;
use crate::model::{FieldPath, Warnings};
use crate::selectors::{labels_of_other_clusters, normalise};
use crate::source::PolicyManifest;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

/// One policy specification as its author wrote it: the `spec` field, or an element of `specs`.
#[derive(Debug)]
pub(super) struct WrittenSpec {
    /// The manifest path of the selector for the pods that the policy applies to.
    pub(super) subject_path: FieldPath,
    pub(super) subject: Selector,
    pub(super) rules: Vec<WrittenRule>,
}

#[derive(Debug)]
pub(super) struct WrittenRule {
    pub(super) path: FieldPath,
    pub(super) direction: Direction,
    /// The result of parsing this manifest rule into the form that agents evaluate, which may take
    /// several rules.
    pub(super) rules: Vec<PolicyRule>,
    /// The rule's pod selectors.
    pub(super) peers: Vec<WrittenPeer>,
    /// Whether the rule selects pods of other clusters by labels that are not part of security
    /// identities. The linter skips such a rule, because only agents know the values of these
    /// labels.
    pub(super) has_unknown_labels: bool,
}

/// A rule's selector for the pods at the other end of a connection.
#[derive(Debug)]
pub(super) struct WrittenPeer {
    pub(super) path: FieldPath,
    /// The pod label selector, with the default namespace and cluster filled in where the manifest
    /// omits them.
    pub(super) selector: Selector,
    pub(super) names_clusters: bool,
    /// The pods of other clusters that a `Deny` rule with exemptions selects as well.
    pub(super) remote_selector: Option<Selector>,
}

impl WrittenRule {
    /// Returns the tier, priority and action of a rule of a `ClusterNetworkPolicy`. The rule was
    /// parsed alone, so the result does not have its number.
    pub(super) fn tiered(&self) -> Option<TieredRule> {
        self.rules.first()?.tiered
    }

    pub(super) fn denies(&self) -> bool {
        self.rules.iter().any(|rule| rule.deny)
    }

    /// Whether the rule matches no traffic because its list of peers or ports is empty. A rule that
    /// omits these lists is not reported, because that is the usual way to deny everything.
    pub(super) fn matches_nothing(&self) -> bool {
        let has_no_peer = |rule: &PolicyRule| {
            rule.own_peers() == Some(&[])
                && rule.services.is_empty()
                && rule.names.is_empty()
                && rule.references.is_empty()
        };
        let has_no_port = |rule: &PolicyRule| {
            rule.own_ports() == Some(&[])
                && rule.port_names.is_empty()
                && rule.icmp_types.is_empty()
                && rule.dns.is_none()
        };
        !self.rules.is_empty()
            && self
                .rules
                .iter()
                .all(|rule| has_no_peer(rule) || has_no_port(rule))
    }
}

const DIRECTIONS: [(&str, Direction); 4] = [
    ("ingress", Direction::Ingress),
    ("ingressDeny", Direction::Ingress),
    ("egress", Direction::Egress),
    ("egressDeny", Direction::Egress),
];

/// The names of the rule fields that contain pod selectors.
const PEERS: [&str; 4] = ["fromEndpoints", "toEndpoints", "from", "to"];

/// Parses a policy's `spec` and each element of its `specs` separately, keeping the manifest path
/// of every rule. A spec that cannot be parsed is skipped.
pub(super) fn written_specs(policy: &PolicyManifest, facts: &Facts<'_>) -> Vec<WrittenSpec> {
    let object = &policy.object;
    let single_spec = object
        .get("spec")
        .map(|spec| (FieldPath::of(&["spec"]), spec));
    let listed_specs = object
        .get("specs")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .enumerate();
    let listed_specs =
        listed_specs.map(|(index, spec)| (FieldPath::of(&["specs"]).index(index), spec));

    let specs = single_spec.into_iter().chain(listed_specs);
    specs
        .filter_map(|(path, spec)| {
            let fields = spec.as_object()?;
            let non_rule_fields = fields.iter().filter(|(name, _)| !is_direction(name));
            let non_rule_fields = non_rule_fields
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
            Reader {
                policy,
                facts,
                path,
                fields,
                non_rule_fields,
            }
            .read()
        })
        .collect()
}

fn rules_of(policy: Policy, direction: Direction) -> Vec<PolicyRule> {
    match direction {
        Direction::Ingress => policy.ingress.unwrap_or_default(),
        Direction::Egress => policy.egress.unwrap_or_default(),
    }
}

fn is_direction(field: &str) -> bool {
    DIRECTIONS.iter().any(|(name, _)| *name == field)
}

struct Reader<'a> {
    policy: &'a PolicyManifest,
    facts: &'a Facts<'a>,
    path: FieldPath,
    fields: &'a Map<String, Value>,
    /// The fields of the policy specification other than its rule lists.
    non_rule_fields: Map<String, Value>,
}

impl Reader<'_> {
    fn read(&self) -> Option<WrittenSpec> {
        let policy = self.policy_with(None)?;
        let mut rules = Vec::new();
        for (field, direction) in DIRECTIONS {
            let written = self
                .fields
                .get(field)
                .and_then(Value::as_array)
                .into_iter()
                .flatten();
            for (index, rule) in written.enumerate() {
                let path = self.path.field(field).index(index);
                rules.extend(self.rule(path, field, direction, rule));
            }
        }

        let selector = match policy.subject.on_nodes() {
            Some(_) => "nodeSelector",
            None => self.policy.subject_field(),
        };
        Some(WrittenSpec {
            subject_path: self.path.field(selector),
            subject: policy.subject,
            rules,
        })
    }

    /// Parses one rule from the rule list `field`, such as `ingressDeny`, in isolation.
    fn rule(
        &self,
        path: FieldPath,
        field: &str,
        direction: Direction,
        rule: &Value,
    ) -> Option<WrittenRule> {
        let policy = self.policy_with(Some((field, rule)))?;
        let has_unknown_labels =
            labels_of_other_clusters(&policy, self.facts.identity_labels, self.facts.cluster)
                .next()
                .is_some();
        let rules = rules_of(policy, direction);

        // Parse a copy of the rule for each peer, to match each pod selector to its manifest path.
        let mut peers = Vec::new();
        for peers_field in PEERS {
            let Some(written_peers) = rule.get(peers_field).and_then(Value::as_array) else {
                continue;
            };
            for (index, peer) in written_peers.iter().enumerate() {
                let mut single_peer_rule = rule.clone();
                single_peer_rule[peers_field] = json!([peer]);
                let mut selectors = self
                    .pod_selectors(field, direction, &single_peer_rule)
                    .into_iter();
                if let Some(selector) = selectors.next() {
                    peers.push(WrittenPeer {
                        path: path.field(peers_field).index(index),
                        selector,
                        names_clusters: peer.to_string().contains(CLUSTER_LABEL),
                        remote_selector: selectors.next(),
                    });
                }
            }
        }

        Some(WrittenRule {
            path,
            direction,
            rules,
            peers,
            has_unknown_labels,
        })
    }

    /// Parses one rule from the rule list `field`, and returns its pod selectors.
    fn pod_selectors(&self, field: &str, direction: Direction, rule: &Value) -> Vec<Selector> {
        let policy = self.policy_with(Some((field, rule))).unwrap_or_default();
        let mut parts = rules_of(policy, direction).into_iter();
        let peers = parts.find_map(|rule| rule.peers.filter(|peers| !peers.is_empty()));

        let selectors = peers.into_iter().flatten().filter_map(|peer| match peer {
            PolicyPeer::Pods(selector) => Some(selector),
            PolicyPeer::Entity(_) | PolicyPeer::Addresses { .. } => None,
        });
        selectors.collect()
    }

    /// Parses a copy of the policy spec that contains only the given rule, or no rules at all.
    fn policy_with(&self, rule: Option<(&str, &Value)>) -> Option<Policy> {
        let mut spec = self.non_rule_fields.clone();
        spec.extend(rule.map(|(field, rule)| (field.to_owned(), json!([rule]))));
        let object = json!({ "metadata": self.policy.object["metadata"], "spec": spec });
        let read = self.policy.read(&object, &mut Warnings::new()).ok()?;
        let namespace: Option<&ObjectName> = read.name.namespace.as_ref();
        Some(normalise(
            read.rules.first()?,
            namespace,
            self.facts.cluster,
        ))
    }
}
