//! Converts policies to the records that agents evaluate.

use landbridge_kvstore_schema::{
    ClusterName, LandbridgeRecord as _, NamespacedName, ObjectName, Policy, PolicyRule, Tier,
    TierAction, TieredRule,
};
use landbridge_objects::selectors::{labels_besides_identities, normalise, remove_unauthenticable};
use landbridge_objects::{NamedPolicy, Objects, PolicyKind, PolicyName};

use super::records::{ClusterFacts, MAX_RECORD_BYTES};

/// Returns one store record for each rule of a policy, with the name under which it is stored.
///
/// Namespace names contain no dot, so these names are unique:
///
/// | policy | namespace | name |
/// |---|---|---|
/// | `CiliumNetworkPolicy`, first rule | of the policy | of the policy |
/// | `CiliumNetworkPolicy`, rule *n* | `<namespace>.rule-<n>` | of the policy |
/// | `NetworkPolicy` | `<namespace>.kubernetes` | of the policy |
/// | `CiliumClusterwideNetworkPolicy`, rule *n* | `clusterwide.spec-<n>` | of the policy |
/// | `ClusterNetworkPolicy` | `clusterwide.tiered` | of the policy |
///
/// `n` counts from 1.
pub fn policy_records(
    policy: &NamedPolicy,
    cluster: &ClusterName,
) -> Vec<(NamespacedName, Policy)> {
    let rules = policy.rules.iter().enumerate();
    rules
        .map(|(index, rule)| {
            let namespace = policy.name.namespace.as_ref();
            (
                record_name(&policy.name, index),
                normalise(rule, namespace, cluster),
            )
        })
        .collect()
}

/// Returns the [records](policy_records) of a policy in the form that agents read, with references
/// to services, CIDR groups and nodes resolved. Adds a message to `problems` for each defect.
pub(crate) fn published_records(
    policy: &NamedPolicy,
    objects: &Objects,
    facts: &ClusterFacts,
    problems: &mut Vec<String>,
) -> Vec<(NamespacedName, Policy)> {
    let name = &policy.name;
    let mut records = policy_records(policy, &facts.origin.keyspace.cluster);
    for (_, rule) in &mut records {
        problems.extend(
            super::references::resolve(rule, objects)
                .iter()
                .map(|problem| format!("{name} {problem}")),
        );

        if let Some(label) = remove_unauthenticable(rule, &facts.identity_labels) {
            problems.push(format!(
                "{name} allows nothing in a rule with authentication: a certificate cannot prove the label {label}, because it is excluded from identities; select by another label"
            ));
        }

        // The store cannot hold an oversized rule.
        if rule.encode().len() > MAX_RECORD_BYTES {
            *rule = closed_policy(rule);
            problems.push(format!(
                "{name} is too large and allows nothing; split it into several policies"
            ));
        }

        // List the labels that the rule selects on but that are not part of security identities,
        // because agents have to look these labels up for each pod.
        rule.pod_labels = labels_besides_identities(rule, &facts.identity_labels)
            .map(str::to_owned)
            .collect();

        // A host firewall rule must not block the ports at which nodes reach the apiserver.
        if rule.subject.on_nodes().is_some() {
            rule.exempt_ports.clone_from(&facts.ports);
        }
    }
    records
}

/// Returns a small policy that selects the same pods as `policy`, allows nothing, and denies at
/// least as much.
pub(super) fn closed_policy(policy: &Policy) -> Policy {
    // Deny and mTLS rules restrict what other policies allow. Dropping them would permit more
    // traffic, so they are replaced with a rule that denies everything.
    let close = |rules: &Vec<PolicyRule>| {
        let first_restriction = rules.iter().find(|rule| rule.deny || rule.requires_mtls);
        let deny_all = first_restriction.map(|rule| PolicyRule {
            deny: true,
            tiered: rule.tiered.map(TieredRule::failing_closed),
            ..PolicyRule::default()
        });
        Vec::from_iter(deny_all)
    };

    // Isolating the pods would switch off their Baseline tier.
    let is_tiered = policy.tier().is_some();
    Policy {
        subject: policy.subject.clone(),
        ingress: policy.ingress.as_ref().map(close),
        egress: policy.egress.as_ref().map(close),
        ingress_default_allow: is_tiered,
        egress_default_allow: is_tiered,
        ..Policy::default()
    }
}

/// Returns the record for a policy that cannot be read: it isolates all pods that the policy may select.
///
/// A tenant lifts such isolation with any allow rule. A `ClusterNetworkPolicy` may have rules that
/// tenants must not override, so its record denies everything as the first rule of the Admin tier.
pub(super) fn isolating_record(
    name: &PolicyName,
    cluster: &ClusterName,
) -> (NamespacedName, Policy) {
    let admin_rule = (name.kind == PolicyKind::Tiered).then(|| PolicyRule {
        deny: true,
        tiered: Some(TieredRule {
            tier: Tier::Admin,
            priority: 0,
            number: 1,
            action: TierAction::Deny,
        }),
        ..PolicyRule::default()
    });
    let rules = Vec::from_iter(admin_rule);

    let deny_all = Policy {
        ingress: Some(rules.clone()),
        egress: Some(rules),
        ..Policy::default()
    };
    (
        record_name(name, 0),
        normalise(&deny_all, name.namespace.as_ref(), cluster),
    )
}

/// Returns the name of the Kubernetes policy from which the store record `name` was generated.
pub(super) fn policy_of_record(name: &NamespacedName) -> Option<PolicyName> {
    let (namespace, kind) = match name.namespace.as_str().split_once('.') {
        None => (name.namespace.as_str(), PolicyKind::Cilium),
        Some(("clusterwide", rule)) if rule.starts_with("spec-") => {
            return Some(PolicyName {
                kind: PolicyKind::CiliumClusterwide,
                namespace: None,
                name: name.name.clone(),
            });
        }
        Some(("clusterwide", "tiered")) => {
            return Some(PolicyName {
                kind: PolicyKind::Tiered,
                namespace: None,
                name: name.name.clone(),
            });
        }
        Some((namespace, "kubernetes")) => (namespace, PolicyKind::Kubernetes),
        Some((namespace, _)) => (namespace, PolicyKind::Cilium),
    };
    let namespace = Some(ObjectName::new(namespace).ok()?);
    Some(PolicyName {
        kind,
        namespace,
        name: name.name.clone(),
    })
}

fn record_name(name: &PolicyName, rule: usize) -> NamespacedName {
    let namespace = name
        .namespace
        .as_ref()
        .map_or("clusterwide", ObjectName::as_str);
    let namespace = match name.kind {
        PolicyKind::Cilium if rule == 0 => namespace.to_owned(),
        PolicyKind::Cilium => format!("{namespace}.rule-{}", rule + 1),
        PolicyKind::CiliumClusterwide => format!("{namespace}.spec-{}", rule + 1),
        PolicyKind::Kubernetes => format!("{namespace}.kubernetes"),
        PolicyKind::Tiered => format!("{namespace}.tiered"),
    };
    let namespace = ObjectName::new(&namespace).expect("a namespace name has room for the suffix");
    NamespacedName {
        namespace,
        name: name.name.clone(),
    }
}
