//! Parses ports in policy rules.

use std::num::NonZeroU16;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use landbridge_kvstore_schema::{DnsRule, PolicyPort, PortName, Protocol};
use serde::Deserialize;
use serde_json::Value;

use super::names::names;
use super::requests;
use crate::objects::fields::end_port as end_port_of;
use crate::objects::policy::part::{RulePort, parse};
use crate::objects::{FieldError, FieldPath, Warnings};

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

/// Reads an element of `toPorts`.
pub(super) fn ports(
    path: &FieldPath,
    rule: &Value,
    (is_egress, deny): (bool, bool),
    warnings: &mut Warnings,
) -> Result<Vec<RulePort>, FieldError> {
    let PortRule {
        ports,
        rules,
        server_names,
    } = parse(path, rule)?;
    let of_ports = path.field("ports");
    if ports.is_empty() {
        return Err(of_ports.error("the list is empty, add a port or omit toPorts"));
    }
    let ports = ports
        .iter()
        .enumerate()
        .map(|(at, declared)| declared.read(&of_ports.index(at)));
    let ports: Vec<RulePort> = ports.collect::<Result<_, _>>()?;
    let (Rules { dns, http, kafka }, of_rules) = (rules.unwrap_or_default(), path.field("rules"));
    let lists: [(_, _, Option<requests::Reader>); 4] = [
        (of_rules.field("dns"), dns, None),
        (of_rules.field("http"), http, Some(requests::http)),
        (of_rules.field("kafka"), kafka, Some(requests::kafka)),
        (
            path.field("serverNames"),
            server_names.unwrap_or_default(),
            Some(requests::server_names),
        ),
    ];
    let mut lists = lists.into_iter().filter(|(_, list, _)| !list.is_empty());
    let Some((path, list, read)) = lists.next() else {
        return Ok(ports);
    };
    if let Some((other, ..)) = lists.next() {
        return Err(other.error(
            "use only one of rules.dns, rules.http, rules.kafka and serverNames for these ports",
        ));
    }
    if let Some(read) = read {
        if deny {
            return Err(path.error("requests cannot be denied, use a rule that allows the others"));
        }
        let advice =
            || of_ports.error("rules for requests need ports other than 0, with TCP or ANY");
        let ports = ports
            .into_iter()
            .map(|port| for_tcp(port).ok_or_else(advice))
            .collect::<Result<_, _>>()?;
        return Ok(vec![RulePort::Requests(
            ports,
            Arc::new(read(&path, &list, warnings)?),
        )]);
    }
    if !is_egress || deny {
        return Err(path.error("rules for DNS belong into egress"));
    }
    let single = |port: RulePort| match port {
        RulePort::Numbers(
            port @ PolicyPort {
                port: Some(_),
                end_port: None,
                protocol,
            },
        ) if protocol != Protocol::Sctp => Ok(port),
        _ => Err(of_ports.error("rules for DNS need single ports by number, with UDP, TCP or ANY")),
    };
    let ports = ports.into_iter().map(single).collect::<Result<_, _>>()?;
    Ok(vec![RulePort::Dns(DnsRule {
        ports,
        names: names(&path, &list, warnings).into_iter().collect(),
    })])
}

/// Returns the TCP part of a port. The other protocols of `ANY` stay closed, because nothing could check them.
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
    /// Port 0 and a missing port mean all ports (Cilium `PortProtocol`).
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
        // As for `port`, 0 means that the field is missing.
        let end_port = self.end_port.filter(|last| *last != 0);
        let port = match text.parse::<u16>() {
            Ok(port) => NonZeroU16::new(port),
            Err(_) if end_port.is_none() => {
                return RulePort::named(&path.field("port"), protocol, &text);
            }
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
