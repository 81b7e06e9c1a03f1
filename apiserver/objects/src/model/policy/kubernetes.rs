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
use crate::model::fields::{end_port, namespaced_name, port, protocol};
use crate::model::label_keys::{NAMESPACE_LABEL, NAMESPACE_LABELS_PREFIX};
use crate::model::{FieldError, FieldPath, NamedPolicy, PolicyKind, PolicyName, Warnings};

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

/// The fields of a `NetworkPolicy` spec that select the pods and traffic directions to isolate.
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

impl Spec {
    /// Whether `policyTypes` lists `direction`. Returns `None` if the list is missing or empty, in
    /// which case the Kubernetes defaults of `networking/v1` apply.
    fn lists_direction(&self, direction: &str) -> Option<bool> {
        let types = self
            .policy_types
            .as_ref()
            .filter(|types| !types.is_empty())?;
        Some(types.iter().any(|policy_type| policy_type == direction))
    }

    /// Rejects unknown `policyTypes`, and warns about rules for a direction that is not listed.
    fn check_policy_types(
        &self,
        path: &FieldPath,
        warnings: &mut Warnings,
    ) -> Result<(), FieldError> {
        for (index, policy_type) in self.policy_types.iter().flatten().enumerate() {
            if !matches!(policy_type.as_str(), "Ingress" | "Egress") {
                let message = format!("invalid policy type {policy_type:?}, use Ingress or Egress");
                return Err(path.field("policyTypes").index(index).error(message));
            }
        }

        for (field, direction, rules) in [
            ("ingress", "Ingress", &self.ingress),
            ("egress", "Egress", &self.egress),
        ] {
            let has_rules = rules.as_ref().is_some_and(|rules| !rules.is_empty());
            if has_rules && self.lists_direction(direction) == Some(false) {
                let message = format!("the rules have no effect, add {direction} to policyTypes");
                warnings.push(path.field(field).error(message));
            }
        }
        Ok(())
    }
}

impl NamedPolicy {
    /// Parses a Kubernetes `NetworkPolicy`. An invalid rule, peer or port allows no traffic and
    /// produces a warning.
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
        let spec = parse_spec(&path, &spec, warnings)?;
        spec.check_policy_types(&path, warnings)?;

        // By default, a policy always isolates ingress, and isolates egress if it has egress rules.
        let ingress = spec.ingress.as_deref().unwrap_or_default();
        let egress = spec.egress.as_deref().unwrap_or_default();
        let isolates_ingress = spec.lists_direction("Ingress").unwrap_or(true);
        let isolates_egress = spec.lists_direction("Egress").unwrap_or(!egress.is_empty());

        let namespace = &name.namespace;
        let pod_selector = spec.pod_selector.unwrap_or_default();
        let mut rule = Policy {
            subject: pod_selector.read(&path.field("podSelector"), pod_label)?,
            ..Policy::default()
        };
        if isolates_ingress {
            let path = path.field("ingress");
            let rules = read_rules(&path, ingress, warnings, |path, rule, warnings| {
                let Ingress { from, ports } = parse(path, rule)?;
                read_rule(path, namespace, "from", from, ports, warnings)
            });
            rule.ingress = Some(rules);
        }
        if isolates_egress {
            let path = path.field("egress");
            let rules = read_rules(&path, egress, warnings, |path, rule, warnings| {
                let Egress { to, ports } = parse(path, rule)?;
                read_rule(path, namespace, "to", to, ports, warnings)
            });
            rule.egress = Some(rules);
        }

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

/// Parses the spec of a policy. If only the pod selector and the policy types are readable, returns
/// a spec that allows nothing, with a warning.
fn parse_spec(path: &FieldPath, spec: &Value, warnings: &mut Warnings) -> Result<Spec, FieldError> {
    let error = match parse::<Spec>(path, spec) {
        Ok(spec) => return Ok(spec),
        Err(error) => error,
    };
    let Subject {
        pod_selector,
        policy_types,
    } = parse(path, spec)?;
    warnings.push(with_effect(error, Effect::PolicyAllowsNothing));

    // The spec may have failed to parse because of a field from a newer Kubernetes version, which
    // could restrict egress. So deny both ingress and egress unless `policyTypes` is set.
    let policy_types = policy_types
        .filter(|types| !types.is_empty())
        .unwrap_or_else(|| vec!["Ingress".to_owned(), "Egress".to_owned()]);
    Ok(Spec {
        pod_selector,
        policy_types: Some(policy_types),
        ingress: None,
        egress: None,
    })
}

/// Parses the ingress or egress rules of a policy. Invalid rules are skipped with a warning.
fn read_rules(
    path: &FieldPath,
    rules: &[Value],
    warnings: &mut Warnings,
    read: impl Fn(&FieldPath, &Value, &mut Warnings) -> Result<Vec<PolicyRule>, FieldError>,
) -> Vec<PolicyRule> {
    let mut valid_rules = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        match read(&path.index(index), rule, warnings) {
            Ok(rules) => valid_rules.extend(rules),
            Err(error) => warnings.push(with_effect(error, Effect::RuleAllowsNothing)),
        }
    }
    valid_rules
}

/// Reads one rule. An empty or missing list of peers or ports matches all peers or ports.
fn read_rule(
    path: &FieldPath,
    namespace: &ObjectName,
    peers_field: &str,
    peers: Option<Vec<Value>>,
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
    /// Converts a `NetworkPolicy` peer into either an IP range or a pod selector. `namespace` is the
    /// namespace of the policy.
    fn read(self, path: &FieldPath, namespace: &ObjectName) -> Result<PolicyPeer, FieldError> {
        match (self.ip_block, self.namespace_selector, self.pod_selector) {
            (Some(block), None, None) => {
                let includes_mesh = true;
                address_range(
                    &path.field("ipBlock"),
                    &block.cidr,
                    block.except.as_deref().unwrap_or_default(),
                    includes_mesh,
                )
            }
            (None, None, None) => {
                Err(path.error("the peer is empty, use podSelector, namespaceSelector or ipBlock"))
            }
            (None, namespaces, pods) => {
                let pods = pods
                    .unwrap_or_default()
                    .read(&path.field("podSelector"), pod_label)?;
                let mut expressions = pods.expressions;
                // Without a namespace selector, match only pods in the policy's own namespace.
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

/// Converts a namespace selector into conditions on pod labels, which include the labels of the pod's
/// namespace. An empty selector selects all namespaces.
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

    let any_namespace = LabelExpression {
        key: pod_label(NAMESPACE_LABEL),
        operator: LabelOperator::Exists,
        values: Vec::new(),
    };
    Ok(vec![any_namespace])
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

/// Converts a Kubernetes label key such as `app` to Cilium's form `k8s:app`, which names the
/// label's source.
pub(super) fn pod_label(key: &str) -> LabelKey {
    LabelKey {
        source: Some("k8s".to_owned()),
        key: key.to_owned(),
    }
}
