//! Parses ICMP types in policy rules.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use landbridge_kvstore_schema::IcmpType;
use serde::Deserialize;
use serde_json::Value;

use crate::model::policy::part::{RulePort, parse};
use crate::model::{FieldError, FieldPath};

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct IcmpRule {
    /// The ICMP types that the rule matches. An empty list matches nothing, as in Cilium.
    #[serde(default)]
    fields: Vec<IcmpField>,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct IcmpField {
    family: Option<String>,
    #[serde(rename = "type")]
    #[schemars(with = "Value")]
    number: IntOrString,
}

/// The names of ICMP types (IANA, "ICMP Parameters"), in Cilium's spelling.
const V4: [(&str, u8); 11] = [
    ("EchoReply", 0),
    ("DestinationUnreachable", 3),
    ("Redirect", 5),
    ("Echo", 8),
    ("EchoRequest", 8),
    ("RouterAdvertisement", 9),
    ("RouterSelection", 10),
    ("TimeExceeded", 11),
    ("ParameterProblem", 12),
    ("Timestamp", 13),
    ("TimestampReply", 14),
];
const V6: [(&str, u8); 10] = [
    ("DestinationUnreachable", 1),
    ("PacketTooBig", 2),
    ("TimeExceeded", 3),
    ("ParameterProblem", 4),
    ("EchoRequest", 128),
    ("EchoReply", 129),
    ("RouterSolicitation", 133),
    ("RouterAdvertisement", 134),
    ("NeighborSolicitation", 135),
    ("NeighborAdvertisement", 136),
];

/// Parses one element of a policy rule's `icmps` list into the ICMP types that it matches.
pub(super) fn icmp_types(path: &FieldPath, rule: &Value) -> Result<Vec<RulePort>, FieldError> {
    let IcmpRule { fields } = parse(path, rule)?;
    let path = path.field("fields");
    fields
        .iter()
        .enumerate()
        .map(|(index, field)| field.read(&path.index(index)).map(RulePort::Icmp))
        .collect()
}

impl IcmpField {
    fn read(&self, path: &FieldPath) -> Result<IcmpType, FieldError> {
        let v6 = match self.family.as_deref() {
            None | Some("IPv4") => false,
            Some("IPv6") => true,
            Some(other) => {
                return Err(path
                    .field("family")
                    .error(format!("invalid family {other:?}, use IPv4 or IPv6")));
            }
        };

        let names = if v6 { &V6[..] } else { &V4[..] };
        let text = match &self.number {
            IntOrString::Int(number) => number.to_string(),
            IntOrString::String(text) => text.clone(),
        };
        let named_type = names
            .iter()
            .find(|(name, _)| *name == text)
            .map(|(_, number)| *number);
        let number = named_type.or_else(|| text.parse().ok());
        let number = number.ok_or_else(|| {
            path.field("type")
                .error(format!("invalid ICMP type {text:?}, use 0 to 255"))
        })?;
        Ok(IcmpType { v6, number })
    }
}
