//! Parses host firewall rules, which have a `nodeSelector` (Cilium, "Host Policies").

use landbridge_kvstore_schema::{ObjectName, Policy, Selector};
use serde_json::Value;

use super::{Rule, read_selector};
use crate::model::policy::part::{Effect, parse, with_effect};
use crate::model::{FieldError, FieldPath, Warnings};

/// Reads a host firewall rule. An invalid rule denies all traffic of the nodes that it may select,
/// and does not affect pods. Returns `None` if the rule is ignored.
pub(super) fn read_rule(
    path: &FieldPath,
    rule: &Value,
    namespace: Option<&ObjectName>,
    warnings: &mut Warnings,
) -> Option<Policy> {
    let selector_path = path.field("nodeSelector");
    if namespace.is_some() {
        let error = selector_path.error("only a CiliumClusterwideNetworkPolicy can select nodes");
        warnings.push(with_effect(error, Effect::RuleIsIgnored));
        return None;
    }

    let selector = parse(&selector_path, &rule["nodeSelector"])
        .and_then(|selector| read_selector(&selector_path, &selector));
    // Fail closed: a host firewall rule with an invalid node selector applies to all nodes and
    // denies their traffic.
    let subject = Selector::of_nodes(selector.clone().unwrap_or_default());
    let mut policy = match selector.and_then(|_| parse::<Rule>(path, rule)) {
        Ok(parsed) => parsed.read(path, subject, warnings),
        Err(error) => {
            warnings.push(with_effect(error, Effect::NodesAreClosed));
            return Some(Policy {
                subject,
                ingress: Some(Vec::new()),
                egress: Some(Vec::new()),
                ..Policy::default()
            });
        }
    };

    // Remove DNS rules, L7 rules and mTLS rules, because host traffic does not pass through a proxy.
    for rule in policy.egress.iter_mut().flatten() {
        rule.names = Vec::new();
        rule.dns = None;
    }
    for rules in policy.ingress.iter_mut().chain(&mut policy.egress) {
        rules.retain(|rule| rule.layer7.is_none() && !rule.requires_mtls);
    }

    warn_about_dns_rules(path, rule, warnings);
    warn_about_mtls_and_l7_rules(path, rule, warnings);
    warn_about_named_ports(path, rule, warnings);
    Some(policy)
}

/// Returns the elements of the list `parent[field]`, each with its path.
fn elements<'a>(path: &FieldPath, parent: &'a Value, field: &str) -> Vec<(FieldPath, &'a Value)> {
    let list = parent[field].as_array().into_iter().flatten().enumerate();
    list.map(|(index, element)| (path.field(field).index(index), element))
        .collect()
}

/// Creates a warning that the host firewall does not support a feature. `subject` is the start of the
/// sentence including its verb, such as "authentication is".
fn unsupported(path: &FieldPath, subject: &str, effect: Effect) -> FieldError {
    with_effect(
        path.error(format!("{subject} not supported for nodes")),
        effect,
    )
}

fn warn_about_dns_rules(path: &FieldPath, spec: &Value, warnings: &mut Warnings) {
    for (path, rule) in elements(path, spec, "egress") {
        if !rule["toFQDNs"].is_null() {
            warnings.push(unsupported(
                &path.field("toFQDNs"),
                "toFQDNs is",
                Effect::PartAllowsNothing,
            ));
        }

        for (path, ports) in elements(&path, rule, "toPorts") {
            if let Some(names) = ports["rules"]["dns"].as_array()
                && !names.is_empty()
                && names.iter().all(|name| name["matchPattern"] != "*")
            {
                warnings.push(unsupported(
                    &path.field("rules").field("dns"),
                    "rules for single names are",
                    Effect::PartAllowsNothing,
                ));
            }
        }
    }
}

/// Warns about rules that require mTLS or filter L7 requests, which the host firewall cannot enforce.
fn warn_about_mtls_and_l7_rules(path: &FieldPath, spec: &Value, warnings: &mut Warnings) {
    let rules = ["ingress", "egress"]
        .into_iter()
        .flat_map(|field| elements(path, spec, field));
    for (path, rule) in rules {
        if rule["authentication"]["mode"] == "required" {
            warnings.push(unsupported(
                &path.field("authentication"),
                "authentication is",
                Effect::RuleAllowsNothing,
            ));
        }

        for (path, ports) in elements(&path, rule, "toPorts") {
            let l7_lists = [
                &ports["rules"]["http"],
                &ports["rules"]["kafka"],
                &ports["serverNames"],
            ];
            let has_l7_rules = l7_lists
                .iter()
                .any(|list| list.as_array().is_some_and(|list| !list.is_empty()));
            if has_l7_rules {
                warnings.push(unsupported(
                    &path,
                    "L7 rules are",
                    Effect::PartAllowsNothing,
                ));
            }
        }
    }
}

/// Warns about named ports in ingress rules. Unlike pods, nodes have no named ports.
fn warn_about_named_ports(path: &FieldPath, spec: &Value, warnings: &mut Warnings) {
    let ports = ["ingress", "ingressDeny"]
        .into_iter()
        .flat_map(|field| elements(path, spec, field))
        .flat_map(|(path, rule)| elements(&path, rule, "toPorts"))
        .flat_map(|(path, ports)| elements(&path, ports, "ports"));
    for (path, port) in ports {
        if let Some(text) = port["port"].as_str()
            && text.bytes().any(|byte| byte.is_ascii_alphabetic())
        {
            warnings.push(unsupported(
                &path.field("port"),
                "named ports are",
                Effect::PartMatchesNothing,
            ));
        }
    }
}
