//! Parses `NetworkPolicy`, `networking.k8s.io/v1`.

use std::num::NonZeroU16;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use landbridge_kvstore_schema::{
    LabelExpression, LabelKey, LabelOperator, ObjectName, Policy, PolicyPeer, PolicyPort,
    PolicyRule, Selector,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::cilium::address_range;
use super::label_selector::LabelSelector;
use super::part::{Effect, RulePort, parse, read_list, with_effect, with_ports};
use crate::objects::fields::{end_port, namespaced_name, port, protocol};
use crate::objects::label_keys::{NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX};
use crate::objects::{FieldError, FieldPath, NamedPolicy, PolicyKind, PolicyName, Warnings};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NetworkPolicy {
    #[serde(rename = "apiVersion")]
    _api_version: Option<IgnoredAny>,
    #[serde(rename = "kind")]
    _kind: Option<IgnoredAny>,
    metadata: ObjectMeta,
    spec: Value,
    #[serde(rename = "status")]
    _status: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Spec {
    pod_selector: Option<LabelSelector>,
    policy_types: Option<Vec<String>>,
    ingress: Option<Vec<Value>>,
    egress: Option<Vec<Value>>,
}

/// The part of the specification that says to which pods and directions it applies.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subject {
    pod_selector: Option<LabelSelector>,
    policy_types: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Ingress {
    from: Option<Vec<Value>>,
    ports: Option<Vec<Value>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Egress {
    to: Option<Vec<Value>>,
    ports: Option<Vec<Value>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Peer {
    pod_selector: Option<LabelSelector>,
    namespace_selector: Option<LabelSelector>,
    ip_block: Option<IpBlock>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct IpBlock {
    cidr: String,
    except: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Ports {
    protocol: Option<String>,
    port: Option<IntOrString>,
    end_port: Option<i32>,
}

impl NamedPolicy {
    /// Reads a `NetworkPolicy`. A part that cannot be evaluated allows nothing, with a warning.
    ///
    /// # Errors
    /// [`FieldError`] if it is unknown which pods and directions the policy applies to.
    pub fn from_network_policy(
        object: &Value,
        warnings: &mut Warnings,
    ) -> Result<Self, FieldError> {
        let NetworkPolicy { metadata, spec, .. } = parse(&FieldPath::default(), object)?;
        let name = namespaced_name(&metadata)?;
        let path = FieldPath::of(&["spec"]);
        let spec = parse::<Spec>(&path, &spec).or_else(|error| {
            let Subject {
                pod_selector,
                policy_types,
            } = parse(&path, &spec)?;
            warnings.push(with_effect(error, Effect::PolicyAllowsNothing));
            // A later version of Kubernetes may have more fields. Without `policyTypes`, egress may be meant, too.
            let both = || ["Ingress", "Egress"].map(str::to_owned).to_vec();
            let types = policy_types
                .filter(|types| !types.is_empty())
                .unwrap_or_else(both);
            Ok(Spec {
                pod_selector,
                policy_types: Some(types),
                ingress: None,
                egress: None,
            })
        })?;
        // An empty list has the same meaning as a missing one (Kubernetes, defaults of `networking/v1`).
        let types = spec.policy_types.unwrap_or_default();
        for (at, named) in types.iter().enumerate() {
            if !matches!(named.as_str(), "Ingress" | "Egress") {
                let message = format!("invalid policy type {named:?}, use Ingress or Egress");
                return Err(path.field("policyTypes").index(at).error(message));
            }
        }
        let applies_to = |direction: &str, by_default: bool| {
            if types.is_empty() {
                by_default
            } else {
                types.iter().any(|named| named == direction)
            }
        };
        let (ingress, egress) = (
            spec.ingress.unwrap_or_default(),
            spec.egress.unwrap_or_default(),
        );
        for (field, direction, rules) in [
            ("ingress", "Ingress", &ingress),
            ("egress", "Egress", &egress),
        ] {
            if !rules.is_empty() && !applies_to(direction, true) {
                let message = format!("the rules have no effect, add {direction} to policyTypes");
                warnings.push(path.field(field).error(message));
            }
        }
        let namespace = &name.namespace;
        let rule = Policy {
            subject: spec
                .pod_selector
                .unwrap_or_default()
                .read(&path.field("podSelector"), pod_label)?,
            ingress: applies_to("Ingress", true).then(|| {
                read_rules(
                    &path.field("ingress"),
                    &ingress,
                    warnings,
                    |path, rule, warnings| {
                        let Ingress { from, ports } = parse(path, rule)?;
                        read_rule(path, namespace, ("from", from), ports, warnings)
                    },
                )
            }),
            egress: applies_to("Egress", !egress.is_empty()).then(|| {
                read_rules(
                    &path.field("egress"),
                    &egress,
                    warnings,
                    |path, rule, warnings| {
                        let Egress { to, ports } = parse(path, rule)?;
                        read_rule(path, namespace, ("to", to), ports, warnings)
                    },
                )
            }),
            ..Policy::default()
        };
        Ok(Self {
            name: PolicyName {
                kind: PolicyKind::Kubernetes,
                namespace: Some(name.namespace),
                name: name.name,
            },
            created: metadata.creation_timestamp.map(|time| time.0),
            rules: vec![rule],
        })
    }
}

/// Reads the rules of one direction, without those that cannot be evaluated.
fn read_rules(
    path: &FieldPath,
    rules: &[Value],
    warnings: &mut Warnings,
    read: impl Fn(&FieldPath, &Value, &mut Warnings) -> Result<Vec<PolicyRule>, FieldError>,
) -> Vec<PolicyRule> {
    let mut readable = Vec::new();
    for (at, rule) in rules.iter().enumerate() {
        match read(&path.index(at), rule, warnings) {
            Ok(rules) => readable.extend(rules),
            Err(error) => warnings.push(with_effect(error, Effect::RuleAllowsNothing)),
        }
    }
    readable
}

/// Reads one rule. An empty list of peers or ports means all of them, as a missing list does.
fn read_rule(
    path: &FieldPath,
    namespace: &ObjectName,
    (peers_field, peers): (&str, Option<Vec<Value>>),
    ports: Option<Vec<Value>>,
    warnings: &mut Warnings,
) -> Result<Vec<PolicyRule>, FieldError> {
    let peers = peers.filter(|peers| !peers.is_empty()).map(|peers| {
        let read =
            |path: &FieldPath, peer: &Value| parse::<Peer>(path, peer)?.read(path, namespace);
        read_list(&path.field(peers_field), &peers, false, warnings, read)
    });
    let peers = peers.transpose()?;
    let ports = ports.filter(|ports| !ports.is_empty()).map(|ports| {
        let read = |path: &FieldPath, port: &Value| parse::<Ports>(path, port)?.read(path);
        read_list(&path.field("ports"), &ports, false, warnings, read)
    });
    Ok(with_ports(
        PolicyRule {
            peers,
            ..PolicyRule::default()
        },
        ports.transpose()?,
    ))
}

impl Peer {
    fn read(self, path: &FieldPath, namespace: &ObjectName) -> Result<PolicyPeer, FieldError> {
        match (self.ip_block, self.namespace_selector, self.pod_selector) {
            (Some(block), None, None) => address_range(
                &path.field("ipBlock"),
                &block.cidr,
                block.except.as_deref().unwrap_or_default(),
                true,
            ),
            (None, None, None) => {
                Err(path.error("the peer is empty, use podSelector, namespaceSelector or ipBlock"))
            }
            (None, namespaces, pods) => {
                let pods = pods
                    .unwrap_or_default()
                    .read(&path.field("podSelector"), pod_label)?;
                let mut expressions = pods.expressions;
                // Without a namespace selector, the peer is in the policy's namespace, whatever labels the
                // pod selector has.
                expressions.extend(match namespaces {
                    Some(namespaces) => {
                        read_namespaces(&path.field("namespaceSelector"), &namespaces)?
                    }
                    None => vec![LabelExpression {
                        key: pod_label(NAMESPACE_LABEL),
                        operator: LabelOperator::In,
                        values: vec![namespace.to_string()],
                    }],
                });
                Ok(PolicyPeer::Pods(Selector { expressions }))
            }
            (Some(_), ..) => {
                Err(path.error("ipBlock cannot be combined with a selector, use two peers"))
            }
        }
    }
}

/// Converts a namespace selector to pod labels: pods have the labels of their namespace. An empty one selects
/// all namespaces.
fn read_namespaces(
    path: &FieldPath,
    selector: &LabelSelector,
) -> Result<Vec<LabelExpression>, FieldError> {
    let namespaces = selector.read(path, |key| {
        pod_label(&format!("{NAMESPACE_LABELS_PREFIX}{key}"))
    })?;
    if !namespaces.expressions.is_empty() {
        return Ok(namespaces.expressions);
    }
    let any = LabelExpression {
        key: pod_label(NAMESPACE_LABEL),
        operator: LabelOperator::Exists,
        values: Vec::new(),
    };
    Ok(vec![any])
}

impl Ports {
    fn read(self, path: &FieldPath) -> Result<RulePort, FieldError> {
        let protocol = protocol(&path.field("protocol"), self.protocol.as_deref())?;
        let number: Option<NonZeroU16> = match self.port {
            Some(IntOrString::Int(number)) => Some(port(&path.field("port"), number)?),
            Some(IntOrString::String(name)) if self.end_port.is_none() => {
                return RulePort::named(&path.field("port"), protocol, &name);
            }
            None | Some(IntOrString::String(_)) => None,
        };
        let end_port = self
            .end_port
            .map(|last| end_port(&path.field("endPort"), number, last))
            .transpose()?;
        Ok(RulePort::Numbers(PolicyPort {
            protocol,
            port: number,
            end_port,
        }))
    }
}

/// Keys in Kubernetes selectors have no source prefix, so this adds `k8s`.
fn pod_label(key: &str) -> LabelKey {
    LabelKey {
        source: Some("k8s".to_owned()),
        key: key.to_owned(),
    }
}
