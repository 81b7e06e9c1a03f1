//! Parses policies part by part, so that a part that cannot be evaluated never allows extra traffic.
//!
//! - An allow rule skips an invalid part, and so allows less.
//! - A deny rule would deny less if it skipped an invalid part, so it denies everything instead.

use std::sync::Arc;

use landbridge_kvstore_schema::{
    DnsPattern, DnsRule, IcmpType, Layer7Rules, PolicyPort, PolicyRule, PortName, Protocol,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Segment;

use crate::model::{FieldError, FieldPath, Warnings};

/// Fields that are valid in Cilium's policies but that Landbridge does not support.
const NOT_SUPPORTED: [&str; 9] = [
    "fromGroups",
    "fromRequires",
    "l7proto",
    "listener",
    "originatingTLS",
    "secret",
    "terminatingTLS",
    "toGroups",
    "toRequires",
];
/// The maximum length of a container port name (Kubernetes, `IsValidPortName`).
const MAX_PORT_NAME_LEN: usize = 15;

/// Parses the value of a field. An error names the innermost invalid field.
pub(in crate::model) fn parse<T: DeserializeOwned>(
    path: &FieldPath,
    value: &Value,
) -> Result<T, FieldError> {
    serde_path_to_error::deserialize(value).map_err(|error| {
        let path = error
            .path()
            .iter()
            .fold(path.clone(), |path, segment| match segment {
                Segment::Map { key } => path.field(key),
                Segment::Seq { index } => path.index(*index),
                Segment::Enum { variant } => path.field(variant),
                Segment::Unknown => path,
            });

        let message = error.inner().to_string();
        let unsupported_field = NOT_SUPPORTED
            .iter()
            .find(|field| message.starts_with(&format!("unknown field `{field}`")));
        path.error(
            unsupported_field.map_or(message, |field| format!("{field} is not supported yet")),
        )
    })
}

/// Parses each element of a list in a policy rule. In an allow rule, elements that cannot be
/// evaluated are skipped with a warning. In a deny rule (`deny` is true) they are an error, because
/// skipping them would allow extra traffic.
///
/// # Errors
/// The first error, if `deny` is set.
pub(super) fn read_list<T>(
    path: &FieldPath,
    list: &[Value],
    deny: bool,
    warnings: &mut Warnings,
    read: impl Fn(&FieldPath, &Value) -> Result<T, FieldError>,
) -> Result<Vec<T>, FieldError> {
    let mut valid_elements = Vec::new();
    for (index, element) in list.iter().enumerate() {
        match read(&path.index(index), element) {
            Ok(element) => valid_elements.push(element),
            Err(error) if deny => return Err(error),
            Err(error) => warnings.push(with_effect(error, Effect::PartAllowsNothing)),
        }
    }
    Ok(valid_elements)
}

/// A port of a rule, by number or by name, or an ICMP type.
#[derive(Clone)]
pub(super) enum RulePort {
    Numbers(PolicyPort),
    Name(PortName),
    Icmp(IcmpType),
    Dns(DnsRule),
    /// Numbered or named ports, with the L7 rules that apply to them.
    Requests(Vec<Self>, Arc<Layer7Rules>),
}

impl RulePort {
    /// Reads the name of a container port.
    ///
    /// # Errors
    /// If no container port can have the name (Kubernetes, `IsValidPortName`).
    pub(super) fn named(
        path: &FieldPath,
        protocol: Protocol,
        name: &str,
    ) -> Result<Self, FieldError> {
        let is_allowed =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let is_valid = (1..=MAX_PORT_NAME_LEN).contains(&name.len())
            && name.bytes().all(is_allowed)
            && name.bytes().any(|byte| byte.is_ascii_lowercase())
            && !(name.starts_with('-') || name.ends_with('-') || name.contains("--"));
        if is_valid {
            Ok(Self::Name(PortName {
                protocol,
                name: name.to_owned(),
            }))
        } else {
            Err(path.error(format!(
                "invalid port {name:?}, use a number or the name of a container port"
            )))
        }
    }
}

/// Restricts `rule` to `ports`, or leaves the rule unchanged if `ports` is `None`.
///
/// A [`PolicyRule`] cannot mix kinds of ports, so the rule is split into one rule for port numbers,
/// one for port names and ICMP types, and separate rules for ports with DNS or other L7 rules.
pub(super) fn with_ports(rule: PolicyRule, ports: Option<Vec<RulePort>>) -> Vec<PolicyRule> {
    let Some(ports) = ports else {
        return vec![rule];
    };

    let mut numbers = Vec::new();
    let mut port_names = Vec::new();
    let mut icmp_types = Vec::new();
    let mut l7_rules = Vec::new();
    for port in ports {
        match port {
            RulePort::Dns(dns) => {
                // A rule's `ports` field allows traffic without inspecting DNS queries. So add the
                // DNS ports to that field only if the rule allows queries for all names anyway.
                let ports = if dns.names.iter().any(DnsPattern::is_all) {
                    dns.ports.clone()
                } else {
                    Vec::new()
                };
                l7_rules.push(PolicyRule {
                    ports: Some(ports),
                    dns: Some(dns),
                    ..rule.clone()
                });
            }
            RulePort::Requests(ports, requests) => {
                l7_rules.extend(with_ports(
                    PolicyRule {
                        layer7: Some(requests),
                        ..rule.clone()
                    },
                    Some(ports),
                ));
            }
            RulePort::Numbers(port) => numbers.push(port),
            RulePort::Name(name) => port_names.push(name),
            RulePort::Icmp(icmp) => icmp_types.push(icmp),
        }
    }

    let has_names_or_icmp = !port_names.is_empty() || !icmp_types.is_empty();
    let has_other_ports = has_names_or_icmp || !l7_rules.is_empty();
    let mut rules = Vec::new();
    // Emit a rule for the numeric ports. If there are no ports of any kind, emit it anyway, with an
    // empty port list that matches no traffic.
    if !numbers.is_empty() || !has_other_ports {
        rules.push(PolicyRule {
            ports: Some(numbers),
            ..rule.clone()
        });
    }
    if has_names_or_icmp {
        // Older agents ignore port names and ICMP types, and read only `ports`. Set that field so
        // that they fail closed: a deny rule covers all ports, and an allow rule covers none.
        let ports = if rule.deny { None } else { Some(Vec::new()) };
        rules.push(PolicyRule {
            ports,
            port_names,
            icmp_types,
            ..rule
        });
    }
    rules.extend(l7_rules);
    rules
}

/// How a policy behaves when one of its parts cannot be evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    PartAllowsNothing,
    PartMatchesNothing,
    RuleAllowsNothing,
    RuleDeniesAll,
    RuleIsIgnored,
    RuleIsForPods,
    PolicyAllowsNothing,
    PodsAreClosed,
    NodesAreClosed,
}

impl Effect {
    /// The text that is appended to a policy warning for each [`Effect`], in the order of the variants.
    const TEXTS: [(Self, &str); 9] = [
        (Self::PartAllowsNothing, "this part allows nothing"),
        (Self::PartMatchesNothing, "this part matches nothing"),
        (Self::RuleAllowsNothing, "the rule allows nothing"),
        (Self::RuleDeniesAll, "the rule denies all traffic"),
        (Self::RuleIsIgnored, "the rule has no effect"),
        (Self::RuleIsForPods, "the rule applies only to pods"),
        (Self::PolicyAllowsNothing, "the policy allows nothing"),
        (
            Self::PodsAreClosed,
            "the policy denies all traffic of its pods",
        ),
        (
            Self::NodesAreClosed,
            "the policy denies all traffic of the nodes that it may select",
        ),
    ];

    /// Returns how the policy behaves because of an invalid field, as stated at the end of the
    /// field's warning.
    pub fn of(warning: &FieldError) -> Option<Self> {
        Self::TEXTS
            .into_iter()
            .find_map(|(effect, text)| warning.message.ends_with(text).then_some(effect))
    }
}

/// Extends the error for an invalid policy field with a description of how the policy behaves as a
/// result.
pub(super) fn with_effect(error: FieldError, effect: Effect) -> FieldError {
    FieldError {
        message: format!("{}; {}", error.message, Effect::TEXTS[effect as usize].1),
        ..error
    }
}
