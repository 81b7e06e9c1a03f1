//! Parses the `authentication` field of a policy rule. mTLS is only supported for TCP between pods.

use landbridge_kvstore_schema::{PolicyPeer, PolicyPort, PolicyRule, Protocol};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::model::policy::part::{Effect, with_effect};
use crate::model::{FieldError, FieldPath, Warnings};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Authentication {
    mode: String,
}

impl Authentication {
    /// Applies the authentication mode to the [`PolicyRule`]s that one declared rule was split into.
    ///
    /// # Errors
    /// If the mode is `test-always-fail`, or the rule selects traffic that cannot use mTLS.
    pub(super) fn apply(
        &self,
        path: &FieldPath,
        mut rules: Vec<PolicyRule>,
        warnings: &mut Warnings,
    ) -> Result<Vec<PolicyRule>, FieldError> {
        match self.mode.as_str() {
            "required" => {}
            "disabled" => return Ok(rules),
            "test-always-fail" => {
                return Err(path.error(
                    "the mode test-always-fail is not supported, use required or disabled",
                ));
            }
            // Treat an unknown authentication mode as `required`. If the rule were rejected
            // instead, another rule could allow the same traffic without mTLS.
            mode => warnings.push(path.field("mode").error(format!(
                "unknown mode {mode:?} counts as required; use required or disabled"
            ))),
        }
        if let Some(obstacle) = rules.iter().find_map(obstacle) {
            return Err(path.error(obstacle));
        }

        let mut has_non_tcp_ports = false;
        for rule in &mut rules {
            has_non_tcp_ports |= restrict_to_tcp(rule);
            rule.requires_mtls = true;
        }

        if has_non_tcp_ports {
            let error = path.error(
                "mTLS supports only TCP, allow UDP and SCTP in a rule without authentication",
            );
            warnings.push(with_effect(error, Effect::PartAllowsNothing));
        }
        Ok(rules)
    }
}

/// Narrows a rule to TCP: ports with the protocol `ANY` become TCP ports, and a rule without ports
/// gets all TCP ports. Returns whether ports of other protocols were removed.
fn restrict_to_tcp(rule: &mut PolicyRule) -> bool {
    let mut has_removed_ports = false;
    let mut keep_as_tcp = |protocol: &mut Protocol| {
        let has_tcp = matches!(protocol, Protocol::Tcp | Protocol::Any);
        *protocol = Protocol::Tcp;
        has_removed_ports |= !has_tcp;
        has_tcp
    };

    let all_tcp_ports = PolicyPort {
        protocol: Protocol::Tcp,
        port: None,
        end_port: None,
    };
    rule.ports
        .get_or_insert_with(|| vec![all_tcp_ports])
        .retain_mut(|port| keep_as_tcp(&mut port.protocol));
    rule.port_names
        .retain_mut(|port| keep_as_tcp(&mut port.protocol));
    has_removed_ports
}

/// Returns the reason why a rule cannot require mTLS, if there is such a reason.
fn obstacle(rule: &PolicyRule) -> Option<&'static str> {
    let has_addresses = rule
        .peers
        .iter()
        .flatten()
        .any(|peer| matches!(peer, PolicyPeer::Addresses { .. }));
    if rule.deny {
        Some("a deny rule cannot require authentication, remove the field")
    } else if has_addresses
        || !rule.services.is_empty()
        || !rule.names.is_empty()
        || !rule.references.is_empty()
    {
        Some("only pods have certificates, select them by their labels")
    } else if rule.dns.is_some() || !rule.icmp_types.is_empty() {
        Some("mTLS supports only TCP, use a rule without authentication for DNS and ICMP")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::model::{NamedPolicy, Warnings};

    #[test]
    fn a_rule_allows_only_what_can_have_mtls() {
        let ports = |protocol| json!([{"ports": [{"port": "53", "protocol": protocol}]}]);
        let cases: [(&str, Value, &str, &str); 9] = [
            ("required", json!({"toEndpoints": [{}]}), "true [Tcp]", ""),
            (
                "required",
                json!({"toPorts": ports("ANY")}),
                "true [Tcp]",
                "",
            ),
            (
                "required",
                json!({"toPorts": ports("UDP")}),
                "true []",
                "mTLS supports only TCP",
            ),
            (
                "disabled",
                json!({"toPorts": ports("UDP")}),
                "false [Udp]",
                "",
            ),
            (
                "Required",
                json!({"toEndpoints": [{}]}),
                "true [Tcp]",
                "counts as required",
            ),
            ("required", json!({}), "", "neither peers nor ports"),
            (
                "required",
                json!({"toCIDR": ["10.0.0.0/8"]}),
                "",
                "only pods have certificates",
            ),
            (
                "required",
                json!({"toFQDNs": [{"matchName": "x.io"}]}),
                "",
                "only pods have certificates",
            ),
            (
                "required",
                json!({"icmps": [{"fields": [{"type": 8}]}]}),
                "",
                "for DNS and ICMP",
            ),
        ];
        for (mode, mut rule, expected, warning) in cases {
            rule["authentication"] = json!({"mode": mode});
            let object = json!({"metadata": {"name": "x", "namespace": "shop"}, "spec": {"endpointSelector": {}, "egress": [rule]}});
            let mut warnings = Warnings::new();
            let policy = NamedPolicy::from_cilium(&object, false, &mut warnings).unwrap();
            let found = policy.rules[0].egress.iter().flatten().map(|rule| {
                format!(
                    "{} {:?}",
                    rule.requires_mtls,
                    rule.ports
                        .iter()
                        .flatten()
                        .map(|port| port.protocol)
                        .collect::<Vec<_>>()
                )
            });
            assert_eq!(found.collect::<Vec<_>>().concat(), expected, "{rule}");
            assert!(
                format!("{warnings:?}").contains(warning)
                    && warning.is_empty() == warnings.is_empty(),
                "{warnings:?}"
            );
        }
    }
}
