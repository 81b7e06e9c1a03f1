//! Parses ports in policy rules.

use std::num::NonZeroU16;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use landbridge_kvstore_schema::{DnsRule, PolicyPort, Protocol};
use serde::Deserialize;
use serde_json::Value;

use super::names::names;
use crate::objects::fields::end_port as end_port_of;
use crate::objects::policy::part::{RulePort, parse};
use crate::objects::{FieldError, FieldPath, Warnings};

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PortRule {
    ports: Vec<PortProtocol>,
    rules: Option<Layer7Rules>,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Layer7Rules {
    #[serde(default)]
    #[schemars(with = "Vec<super::names::NameSelector>")]
    dns: Vec<Value>,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PortProtocol {
    #[schemars(with = "Value")]
    port: Option<IntOrString>,
    end_port: Option<i32>,
    protocol: Option<String>,
}

/// Reads an element of `toPorts`. `allows_egress`: it is in a rule that may have `rules.dns`.
pub(super) fn ports(
    path: &FieldPath,
    rule: &Value,
    allows_egress: bool,
    warnings: &mut Warnings,
) -> Result<Vec<RulePort>, FieldError> {
    let PortRule { ports, rules } = parse(path, rule)?;
    let of_ports = path.field("ports");
    if ports.is_empty() {
        return Err(of_ports.error("the list is empty, add a port or omit toPorts"));
    }
    let ports = ports.iter().enumerate().map(|(at, declared)| declared.read(&of_ports.index(at)));
    let ports: Vec<RulePort> = ports.collect::<Result<_, _>>()?;
    let Some(Layer7Rules { dns }) = rules.filter(|rules| !rules.dns.is_empty()) else { return Ok(ports) };
    let path = path.field("rules").field("dns");
    if !allows_egress {
        return Err(path.error("rules for DNS belong into egress"));
    }
    let single = |port: RulePort| match port {
        RulePort::Numbers(port @ PolicyPort { port: Some(_), end_port: None, protocol })
            if protocol != Protocol::Sctp =>
        {
            Ok(port)
        }
        _ => Err(of_ports.error("rules for DNS need single ports by number, with UDP, TCP or ANY")),
    };
    let ports = ports.into_iter().map(single).collect::<Result<_, _>>()?;
    Ok(vec![RulePort::Dns(DnsRule { ports, names: names(&path, &dns, warnings).into_iter().collect() })])
}

impl PortProtocol {
    /// Port 0 and a missing port mean all ports (Cilium `PortProtocol`).
    fn read(&self, path: &FieldPath) -> Result<RulePort, FieldError> {
        let text = match &self.port {
            None => "0".to_owned(),
            Some(IntOrString::Int(number)) => number.to_string(),
            Some(IntOrString::String(text)) => text.clone(),
        };
        let protocol = self.protocol.as_deref().unwrap_or("ANY").to_ascii_uppercase();
        let protocol: Protocol = protocol.parse().map_err(|_| {
            path.field("protocol")
                .error(format!("unsupported protocol {protocol:?}, use TCP, UDP, SCTP or ANY"))
        })?;
        // As for `port`, 0 means that the field is missing.
        let end_port = self.end_port.filter(|last| *last != 0);
        let port = match text.parse::<u16>() {
            Ok(port) => NonZeroU16::new(port),
            Err(_) if end_port.is_none() => return RulePort::named(&path.field("port"), protocol, &text),
            Err(_) => None,
        };
        let end_port = end_port.map(|last| end_port_of(&path.field("endPort"), port, last)).transpose()?;
        Ok(RulePort::Numbers(PolicyPort { protocol, port, end_port }))
    }
}
