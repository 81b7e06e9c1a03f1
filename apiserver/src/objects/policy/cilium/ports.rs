//! Parses ports in policy rules.

use std::num::NonZeroU16;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use landbridge_kvstore_schema::{PolicyPort, Protocol};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::objects::fields::end_port as end_port_of;
use crate::objects::policy::part::{RulePort, parse};
use crate::objects::{FieldError, FieldPath};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PortRule {
    ports: Vec<PortProtocol>,
    rules: Option<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PortProtocol {
    port: Option<IntOrString>,
    end_port: Option<i32>,
    protocol: Option<String>,
}

/// Reads an element of `toPorts`.
pub(super) fn ports(path: &FieldPath, rule: &Value) -> Result<Vec<RulePort>, FieldError> {
    let PortRule { ports, rules } = parse(path, rule)?;
    // This usual rule lets Cilium see DNS requests. It allows all of them.
    if rules.is_some_and(|rules| rules != json!({"dns": [{"matchPattern": "*"}]})) {
        return Err(path.field("rules").error("rules for layer 7 are not supported"));
    }
    let path = path.field("ports");
    if ports.is_empty() {
        return Err(path.error("the list is empty, add a port or omit toPorts"));
    }
    ports.iter().enumerate().map(|(at, declared)| declared.read(&path.index(at))).collect()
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
