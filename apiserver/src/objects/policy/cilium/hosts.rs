//! Reads the rules that have a `nodeSelector` (Cilium, "Host Policies").

use landbridge_kvstore_schema::{ObjectName, Policy, Selector};
use serde_json::Value;

use super::{Rule, read_selector};
use crate::objects::policy::part::{Effect, parse, with_effect};
use crate::objects::{FieldPath, Warnings};

/// Reads a rule for nodes. One that cannot be read closes the nodes that it may select, and no pod. `None` if it has no effect.
pub(super) fn read_rule(
    path: &FieldPath,
    rule: &Value,
    namespace: Option<&ObjectName>,
    warnings: &mut Warnings,
) -> Option<Policy> {
    let of_selector = path.field("nodeSelector");
    if namespace.is_some() {
        let error = of_selector.error("only a CiliumClusterwideNetworkPolicy can select nodes");
        warnings.push(with_effect(error, Effect::RuleIsIgnored));
        return None;
    }
    let selector = parse(&of_selector, &rule["nodeSelector"])
        .and_then(|found| read_selector(&of_selector, &found));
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
    for rule in policy.egress.iter_mut().flatten() {
        (rule.names, rule.dns) = (Vec::new(), None);
    }
    for rules in policy.ingress.iter_mut().chain(&mut policy.egress) {
        rules.retain(|rule| rule.layer7.is_none() && !rule.is_authenticated);
    }
    warn_about_names(path, rule, warnings);
    Some(policy)
}

/// Nodes have no proxy, and no names for their ports.
fn warn_about_names(path: &FieldPath, spec: &Value, warnings: &mut Warnings) {
    let elements = |path: &FieldPath, parent: &'_ Value, field: &str| -> Vec<(FieldPath, Value)> {
        let list = parent[field].as_array().into_iter().flatten().enumerate();
        list.map(|(at, element)| (path.field(field).index(at), element.clone()))
            .collect()
    };
    let mut warn = |path: FieldPath, what: &str, effect| {
        warnings.push(with_effect(
            path.error(format!("{what} not supported for nodes")),
            effect,
        ));
    };
    for (path, rule) in elements(path, spec, "egress") {
        if !rule["toFQDNs"].is_null() {
            warn(
                path.field("toFQDNs"),
                "toFQDNs is",
                Effect::PartAllowsNothing,
            );
        }
        for (path, ports) in elements(&path, &rule, "toPorts") {
            let names = ports["rules"]["dns"].as_array();
            if names.is_some_and(|names| {
                !names.is_empty() && names.iter().all(|name| name["matchPattern"] != "*")
            }) {
                warn(
                    path.field("rules").field("dns"),
                    "rules for single names are",
                    Effect::PartAllowsNothing,
                );
            }
        }
    }
    for (path, rule) in ["ingress", "egress"]
        .into_iter()
        .flat_map(|field| elements(path, spec, field))
    {
        if rule["authentication"]["mode"] == "required" {
            warn(
                path.field("authentication"),
                "authentication is",
                Effect::RuleAllowsNothing,
            );
        }
        for (path, ports) in elements(&path, &rule, "toPorts") {
            let lists = [
                &ports["rules"]["http"],
                &ports["rules"]["kafka"],
                &ports["serverNames"],
            ];
            if lists
                .iter()
                .any(|list| list.as_array().is_some_and(|list| !list.is_empty()))
            {
                warn(path, "rules for requests are", Effect::PartAllowsNothing);
            }
        }
    }
    let rules = ["ingress", "ingressDeny"]
        .into_iter()
        .flat_map(|field| elements(path, spec, field));
    let ports = rules.flat_map(|(path, rule)| elements(&path, &rule, "toPorts"));
    for (path, port) in ports.flat_map(|(path, ports)| elements(&path, &ports, "ports")) {
        if port["port"]
            .as_str()
            .is_some_and(|port| port.bytes().any(|byte| byte.is_ascii_alphabetic()))
        {
            warn(
                path.field("port"),
                "names of ports are",
                Effect::PartMatchesNothing,
            );
        }
    }
}
