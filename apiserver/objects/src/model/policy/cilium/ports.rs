//! Parses ports in policy rules.

use std::num::NonZeroU16;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use landbridge_kvstore_schema::{DnsRule, PolicyPort, PortName, Protocol};
use serde::Deserialize;
use serde_json::Value;

use super::names::names;
use super::{Direction, requests};
use crate::model::fields::end_port as end_port_of;
use crate::model::policy::part::{RulePort, parse};
use crate::model::{FieldError, FieldPath, Warnings};

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct PortRule {
    ports: Vec<PortProtocol>,
    rules: Option<Rules>,
    #[schemars(with = "Option<Vec<String>>")]
    server_names: Option<Vec<Value>>,
}

#[derive(Default, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Rules {
    #[serde(default)]
    #[schemars(with = "Vec<super::names::NameSelector>")]
    dns: Vec<Value>,
    #[serde(default)]
    #[schemars(with = "Vec<requests::Http>")]
    http: Vec<Value>,
    #[serde(default)]
    #[schemars(with = "Vec<requests::Kafka>")]
    kafka: Vec<Value>,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PortProtocol {
    #[schemars(with = "Value")]
    port: Option<IntOrString>,
    end_port: Option<i32>,
    protocol: Option<String>,
}

/// The kind of L7 rules in a `toPorts` element, which determines how the rules are parsed.
enum L7Kind {
    Dns,
    /// HTTP rules, Kafka rules or TLS server names, with the function that parses them.
    Requests(requests::Reader),
}

/// An unparsed list of L7 rules from a `toPorts` element, such as `rules.http`.
struct L7List {
    path: FieldPath,
    entries: Vec<Value>,
    kind: L7Kind,
}

/// Returns the only non-empty list of L7 rules in a `toPorts` element, or `None` if all are empty.
///
/// # Errors
/// If the element combines several kinds of L7 rules.
fn single_l7_list(
    path: &FieldPath,
    rules: Rules,
    server_names: Vec<Value>,
) -> Result<Option<L7List>, FieldError> {
    let rules_path = path.field("rules");
    let lists = [
        L7List {
            path: rules_path.field("dns"),
            entries: rules.dns,
            kind: L7Kind::Dns,
        },
        L7List {
            path: rules_path.field("http"),
            entries: rules.http,
            kind: L7Kind::Requests(requests::http),
        },
        L7List {
            path: rules_path.field("kafka"),
            entries: rules.kafka,
            kind: L7Kind::Requests(requests::kafka),
        },
        L7List {
            path: path.field("serverNames"),
            entries: server_names,
            kind: L7Kind::Requests(requests::server_names),
        },
    ];

    let mut used_lists = lists.into_iter().filter(|list| !list.entries.is_empty());
    let first_list = used_lists.next();
    if let Some(second_list) = used_lists.next() {
        return Err(second_list.path.error(
            "use only one of rules.dns, rules.http, rules.kafka and serverNames for these ports",
        ));
    }
    Ok(first_list)
}

/// Parses one element of a policy rule's `toPorts`: a list of ports, optionally with L7 rules.
///
/// Deny rules cannot have L7 rules, and DNS rules are only valid for egress.
pub(super) fn ports(
    path: &FieldPath,
    rule: &Value,
    direction: Direction,
    deny: bool,
    warnings: &mut Warnings,
) -> Result<Vec<RulePort>, FieldError> {
    let PortRule {
        ports,
        rules,
        server_names,
    } = parse(path, rule)?;

    let ports_path = path.field("ports");
    if ports.is_empty() {
        return Err(ports_path.error("the list is empty, add a port or omit toPorts"));
    }
    let ports = ports
        .iter()
        .enumerate()
        .map(|(index, declared)| declared.read(&ports_path.index(index)));
    let ports: Vec<RulePort> = ports.collect::<Result<_, _>>()?;

    let l7_list = single_l7_list(
        path,
        rules.unwrap_or_default(),
        server_names.unwrap_or_default(),
    )?;
    let Some(L7List {
        path: list_path,
        entries,
        kind,
    }) = l7_list
    else {
        return Ok(ports);
    };

    match kind {
        L7Kind::Requests(read) => {
            if deny {
                return Err(list_path.error(
                    "deny rules do not support L7 rules, allow the other requests instead",
                ));
            }

            let Some(ports) = ports.into_iter().map(for_tcp).collect::<Option<_>>() else {
                return Err(ports_path.error("L7 rules need ports other than 0, with TCP or ANY"));
            };
            let rules = read(&list_path, &entries, warnings)?;
            Ok(vec![RulePort::Requests(ports, Arc::new(rules))])
        }
        L7Kind::Dns => {
            if direction != Direction::Egress || deny {
                return Err(list_path.error("DNS rules are only supported in egress"));
            }

            let Some(ports) = ports.iter().map(for_dns).collect::<Option<_>>() else {
                return Err(
                    ports_path.error("DNS rules need single ports by number, with UDP, TCP or ANY")
                );
            };
            let names = names(&list_path, &entries, warnings).into_iter().collect();
            Ok(vec![RulePort::Dns(DnsRule { ports, names })])
        }
    }
}

/// Returns the port if DNS rules can apply to it: it must be a single port number, and not SCTP.
fn for_dns(port: &RulePort) -> Option<PolicyPort> {
    let RulePort::Numbers(port) = port else {
        return None;
    };
    let is_single_port = port.port.is_some() && port.end_port.is_none();
    (is_single_port && port.protocol != Protocol::Sctp).then_some(*port)
}

/// Restricts a port with L7 rules to TCP. If the policy gives the protocol `ANY`, UDP and SCTP stay
/// closed, because the L7 rules cannot be enforced for them.
fn for_tcp(port: RulePort) -> Option<RulePort> {
    let protocol = Protocol::Tcp;
    match port {
        RulePort::Numbers(
            port @ PolicyPort {
                protocol: Protocol::Tcp | Protocol::Any,
                port: Some(_),
                ..
            },
        ) => Some(RulePort::Numbers(PolicyPort { protocol, ..port })),
        RulePort::Name(PortName {
            protocol: Protocol::Tcp | Protocol::Any,
            name,
        }) => Some(RulePort::Name(PortName { protocol, name })),
        _ => None,
    }
}

impl PortProtocol {
    /// Parses a port number, port range or named port, with its protocol. Port 0 and a missing port mean
    /// all ports (Cilium `PortProtocol`).
    fn read(&self, path: &FieldPath) -> Result<RulePort, FieldError> {
        let text = match &self.port {
            None => "0".to_owned(),
            Some(IntOrString::Int(number)) => number.to_string(),
            Some(IntOrString::String(text)) => text.clone(),
        };
        let protocol = self
            .protocol
            .as_deref()
            .unwrap_or("ANY")
            .to_ascii_uppercase();
        let protocol: Protocol = protocol.parse().map_err(|_| {
            path.field("protocol").error(format!(
                "unsupported protocol {protocol:?}, use TCP, UDP, SCTP or ANY"
            ))
        })?;

        // An `endPort` of 0 is treated as missing, just like a `port` of 0.
        let end_port = self.end_port.filter(|last| *last != 0);
        let port = match text.parse::<u16>() {
            Ok(port) => NonZeroU16::new(port),
            Err(_) if end_port.is_none() => {
                return RulePort::named(&path.field("port"), protocol, &text);
            }
            // Combining a named port with `endPort` is invalid. The validation of `endPort` below
            // reports the error.
            Err(_) => None,
        };
        let end_port = end_port
            .map(|last| end_port_of(&path.field("endPort"), port, last))
            .transpose()?;
        Ok(RulePort::Numbers(PolicyPort {
            protocol,
            port,
            end_port,
        }))
    }
}
