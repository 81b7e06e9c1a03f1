//! Parses `CiliumNetworkPolicy` and `CiliumClusterwideNetworkPolicy`, `cilium.io/v2`.
//!
//! A rule with an unsupported field (`listener`, …) allows nothing, or denies everything if it
//! is a deny rule. The entity `kube-apiserver` stands for the backends of the service `default/kubernetes`.
//!
//! Rules have the same meaning as in Cilium (`pkg/policy/api` and `pkg/policy/rule.go`): a rule without peers
//! and ports selects nothing, a rule with ports only applies to all peers, an empty list of peers selects no
//! peer.

mod addresses;
mod authentication;
#[cfg(test)]
mod crds;
mod hosts;
mod icmp;
mod names;
mod ports;
mod requests;

use std::cell::RefCell;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{
    CLUSTER_LABEL, LabelKey, ObjectName, PeerReference, Policy, PolicyPeer, PolicyRule, Selector,
    ServiceName,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use super::label_selector::LabelSelector;
use super::part::{Effect, RulePort, parse, read_list, with_effect, with_ports};
use crate::objects::fields::{namespaced_name, object_name};
use crate::objects::gateway::SERVICE_ACCOUNT;
use crate::objects::label_keys::{NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL};
use crate::objects::{FieldError, FieldPath, NamedPolicy, PolicyKind, PolicyName, Warnings};

use crate::objects::fields::addresses;
use addresses::CidrRule;
pub(super) use addresses::address_range;
use authentication::Authentication;
use icmp::icmp_types;
use names::names;
use ports::ports;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CiliumPolicy {
    #[serde(rename = "apiVersion")]
    _api_version: Option<IgnoredAny>,
    #[serde(rename = "kind")]
    _kind: Option<IgnoredAny>,
    metadata: ObjectMeta,
    spec: Option<Value>,
    specs: Option<Vec<Value>>,
    #[serde(rename = "status")]
    _status: Option<IgnoredAny>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    endpoint_selector: Option<LabelSelector>,
    #[serde(rename = "nodeSelector")]
    _node_selector: Option<LabelSelector>,
    #[schemars(with = "Option<Vec<IngressRule>>")]
    ingress: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<IngressRule>>")]
    ingress_deny: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<EgressRule>>")]
    egress: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<EgressRule>>")]
    egress_deny: Option<Vec<Value>>,
    enable_default_deny: Option<DefaultDeny>,
    #[serde(rename = "labels")]
    #[schemars(skip)]
    _labels: Option<IgnoredAny>,
    #[serde(rename = "description")]
    #[schemars(skip)]
    _description: Option<IgnoredAny>,
    #[serde(rename = "log")]
    #[schemars(skip)]
    _log: Option<IgnoredAny>,
}

/// The part of a rule that says to which pods it applies.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subject {
    endpoint_selector: Option<LabelSelector>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DefaultDeny {
    ingress: Option<bool>,
    egress: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct IngressRule {
    #[schemars(with = "Option<Vec<LabelSelector>>")]
    from_endpoints: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<String>>")]
    from_entities: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<LabelSelector>>")]
    from_nodes: Option<Vec<Value>>,
    #[serde(rename = "fromCIDR")]
    #[schemars(with = "Option<Vec<String>>")]
    from_cidr: Option<Vec<Value>>,
    #[serde(rename = "fromCIDRSet")]
    #[schemars(with = "Option<Vec<CidrRule>>")]
    from_cidr_set: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<ports::PortRule>>")]
    to_ports: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<icmp::IcmpRule>>")]
    icmps: Option<Vec<Value>>,
    authentication: Option<Authentication>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct EgressRule {
    #[schemars(with = "Option<Vec<LabelSelector>>")]
    to_endpoints: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<String>>")]
    to_entities: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<LabelSelector>>")]
    to_nodes: Option<Vec<Value>>,
    #[serde(rename = "toCIDR")]
    #[schemars(with = "Option<Vec<String>>")]
    to_cidr: Option<Vec<Value>>,
    #[serde(rename = "toCIDRSet")]
    #[schemars(with = "Option<Vec<CidrRule>>")]
    to_cidr_set: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<ServiceRule>>")]
    to_services: Option<Vec<Value>>,
    #[serde(rename = "toFQDNs")]
    #[schemars(with = "Option<Vec<names::NameSelector>>")]
    to_fqdns: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<ports::PortRule>>")]
    to_ports: Option<Vec<Value>>,
    #[schemars(with = "Option<Vec<icmp::IcmpRule>>")]
    icmps: Option<Vec<Value>>,
    authentication: Option<Authentication>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ServiceRule {
    k8s_service: Option<K8sService>,
    k8s_service_selector: Option<K8sServiceSelector>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct K8sServiceSelector {
    selector: LabelSelector,
    #[serde(default)]
    namespace: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct K8sService {
    service_name: String,
    #[serde(default)]
    namespace: String,
}

/// An ingress or egress rule. Each field has its name in the manifest, for error messages.
struct DirectionRule {
    endpoints: (&'static str, Option<Vec<Value>>),
    entities: (&'static str, Option<Vec<Value>>),
    nodes: (&'static str, Option<Vec<Value>>),
    cidr: (&'static str, Option<Vec<Value>>),
    cidr_set: (&'static str, Option<Vec<Value>>),
    services: (&'static str, Option<Vec<Value>>),
    names: (&'static str, Option<Vec<Value>>),
    to_ports: Option<Vec<Value>>,
    icmps: Option<Vec<Value>>,
    authentication: Option<Authentication>,
}

/// The other side of the traffic in a rule.
enum RulePeer {
    Peer(PolicyPeer),
    Service(ServiceName),
    Reference(PeerReference),
    /// An entity without members.
    Nothing,
}

impl From<IngressRule> for DirectionRule {
    fn from(rule: IngressRule) -> Self {
        Self {
            endpoints: ("fromEndpoints", rule.from_endpoints),
            entities: ("fromEntities", rule.from_entities),
            nodes: ("fromNodes", rule.from_nodes),
            cidr: ("fromCIDR", rule.from_cidr),
            cidr_set: ("fromCIDRSet", rule.from_cidr_set),
            services: ("fromServices", None),
            names: ("fromFQDNs", None),
            to_ports: rule.to_ports,
            icmps: rule.icmps,
            authentication: rule.authentication,
        }
    }
}

impl From<EgressRule> for DirectionRule {
    fn from(rule: EgressRule) -> Self {
        Self {
            endpoints: ("toEndpoints", rule.to_endpoints),
            entities: ("toEntities", rule.to_entities),
            nodes: ("toNodes", rule.to_nodes),
            cidr: ("toCIDR", rule.to_cidr),
            cidr_set: ("toCIDRSet", rule.to_cidr_set),
            services: ("toServices", rule.to_services),
            names: ("toFQDNs", rule.to_fqdns),
            to_ports: rule.to_ports,
            icmps: rule.icmps,
            authentication: rule.authentication,
        }
    }
}

impl NamedPolicy {
    /// Reads a `CiliumNetworkPolicy`, or a `CiliumClusterwideNetworkPolicy` if `clusterwide` is set. A part
    /// that cannot be evaluated allows nothing, or denies everything, with a warning.
    ///
    /// # Errors
    /// [`FieldError`] if it is unknown which pods and directions the policy applies to.
    pub fn from_cilium(
        object: &Value,
        clusterwide: bool,
        warnings: &mut Warnings,
    ) -> Result<Self, FieldError> {
        let CiliumPolicy {
            metadata,
            spec,
            specs,
            ..
        } = parse(&FieldPath::default(), object)?;
        let name = if clusterwide {
            PolicyName {
                kind: PolicyKind::CiliumClusterwide,
                namespace: None,
                name: object_name(&metadata)?,
            }
        } else {
            let name = namespaced_name(&metadata)?;
            PolicyName {
                kind: PolicyKind::Cilium,
                namespace: Some(name.namespace),
                name: name.name,
            }
        };
        let spec = spec.map(|rule| (FieldPath::of(&["spec"]), rule));
        let path = FieldPath::of(&["specs"]);
        let specs = specs
            .into_iter()
            .flatten()
            .enumerate()
            .map(|(at, rule)| (path.index(at), rule));
        let specs: Vec<_> = spec.into_iter().chain(specs).collect();
        if specs.is_empty() {
            return Err(FieldPath::of(&["spec"]).error("the policy has neither spec nor specs"));
        }
        let mut rules = Vec::new();
        for (path, rule) in specs {
            rules.extend(read_rule(&path, &rule, name.namespace.as_ref(), warnings)?);
        }
        Ok(Self {
            name,
            created: metadata.creation_timestamp.map(|time| time.0),
            rules,
        })
    }
}

/// Reads a rule. One with an unknown field denies all traffic of its pods. `None` if it applies to no pods.
fn read_rule(
    path: &FieldPath,
    rule: &Value,
    namespace: Option<&ObjectName>,
    warnings: &mut Warnings,
) -> Result<Option<Policy>, FieldError> {
    if !rule["nodeSelector"].is_null() {
        if rule["endpointSelector"].is_null() {
            return Ok(hosts::read_rule(path, rule, namespace, warnings));
        }
        let error = path
            .field("nodeSelector")
            .error("a rule selects either pods or nodes, use a rule for each");
        warnings.push(with_effect(error, Effect::RuleIsForPods));
    }
    let error = match parse::<Rule>(path, rule) {
        Ok(mut rule) => {
            if rule
                .endpoint_selector
                .as_mut()
                .is_some_and(|selector| !selector.drop_reserved())
            {
                let error = path
                    .field("endpointSelector")
                    .error("no pod has a reserved label");
                warnings.push(with_effect(error, Effect::RuleIsIgnored));
                return Ok(None);
            }
            let selector = rule.endpoint_selector.take().ok_or_else(|| {
                path.error(
                    "the rule has no endpointSelector, use endpointSelector: {} to select all pods",
                )
            })?;
            let subject = read_subject(
                &path.field("endpointSelector"),
                &selector,
                namespace,
                warnings,
            )?;
            return Ok(Some(rule.read(path, subject, warnings)));
        }
        Err(error) => error,
    };
    // If the selector itself is invalid, the pods are unknown.
    let Subject { endpoint_selector } = parse(path, rule).map_err(|_| error.clone())?;
    let selector = endpoint_selector.ok_or_else(|| error.clone())?;
    warnings.push(with_effect(error, Effect::PodsAreClosed));
    let subject = read_subject(
        &path.field("endpointSelector"),
        &selector,
        namespace,
        warnings,
    )?;
    Ok(Some(Policy {
        subject,
        ingress: Some(Vec::new()),
        egress: Some(Vec::new()),
        ..Policy::default()
    }))
}

impl Rule {
    fn read(self, path: &FieldPath, subject: Selector, warnings: &mut Warnings) -> Policy {
        let default_deny = self.enable_default_deny.unwrap_or_default();
        let policy = Policy {
            subject,
            ingress: direction::<IngressRule>(
                path,
                [
                    ("ingress", self.ingress),
                    ("ingressDeny", self.ingress_deny),
                ],
                default_deny.ingress,
                warnings,
            ),
            egress: direction::<EgressRule>(
                path,
                [("egress", self.egress), ("egressDeny", self.egress_deny)],
                default_deny.egress,
                warnings,
            ),
            ingress_default_allow: default_deny.ingress == Some(false),
            egress_default_allow: default_deny.egress == Some(false),
            ..Policy::default()
        };
        if policy.ingress.is_none() && policy.egress.is_none() {
            warnings.push(
                path.error("the rule has neither ingress nor egress, so that it has no effect"),
            );
        }
        policy
    }
}

/// Reads the selector of the policy's own pods. A namespaced policy always applies to its own namespace, as
/// in Cilium.
fn read_subject(
    path: &FieldPath,
    selector: &LabelSelector,
    namespace: Option<&ObjectName>,
    warnings: &mut Warnings,
) -> Result<Selector, FieldError> {
    let mut subject = read_selector(path, selector)?;
    if let Some(own) = namespace {
        let others = subject.expressions.extract_if(.., |expression| {
            expression.key.key == NAMESPACE_LABEL && expression.values != [own.as_str()]
        });
        for other in others {
            let message = format!(
                "the condition on namespace {} is ignored, because the policy applies to its own namespace {own}",
                other.values.join(", ")
            );
            warnings.push(path.error(message));
        }
    }
    Ok(subject)
}

/// Reads the rules of one direction, those that allow and those that deny. `None` allows all traffic: there
/// are no rules, and `default_deny` is not set (Cilium `Rule.Sanitize`).
fn direction<R: DeserializeOwned + Into<DirectionRule>>(
    path: &FieldPath,
    [(allow_field, allow), (deny_field, deny)]: [(&str, Option<Vec<Value>>); 2],
    default_deny: Option<bool>,
    warnings: &mut Warnings,
) -> Option<Vec<PolicyRule>> {
    let (allow, deny) = (allow.unwrap_or_default(), deny.unwrap_or_default());
    let has_rules = !allow.is_empty() || !deny.is_empty();
    if !has_rules && default_deny != Some(true) {
        return None;
    }
    let mut rules = Vec::new();
    for (field, list, deny) in [(allow_field, allow, false), (deny_field, deny, true)] {
        for (at, rule) in list.iter().enumerate() {
            let path = path.field(field).index(at);
            match parse::<R>(&path, rule).and_then(|rule| rule.into().read(&path, deny, warnings)) {
                Ok(read) => rules.extend(read),
                Err(error) if deny || restricts_other_rules(rule) => {
                    warnings.push(with_effect(error, Effect::RuleDeniesAll));
                    rules.push(PolicyRule {
                        deny: true,
                        ..PolicyRule::default()
                    });
                }
                Err(error) => warnings.push(with_effect(error, Effect::RuleAllowsNothing)),
            }
        }
    }
    Some(rules)
}

/// Whether a rule has conditions that the peers of all other rules must meet, too (Cilium, "Additional Label Requirements").
fn restricts_other_rules(rule: &Value) -> bool {
    ["fromRequires", "toRequires"]
        .iter()
        .any(|field| rule[*field].as_array().is_some_and(|list| !list.is_empty()))
}

impl DirectionRule {
    /// Returns no rule if it selects nothing.
    fn read(
        self,
        path: &FieldPath,
        deny: bool,
        warnings: &mut Warnings,
    ) -> Result<Vec<PolicyRule>, FieldError> {
        let lists = [
            &self.endpoints,
            &self.entities,
            &self.nodes,
            &self.cidr,
            &self.cidr_set,
            &self.services,
            &self.names,
        ];
        let mut used = lists
            .iter()
            .filter(|(_, list)| list.as_ref().is_some_and(|list| !list.is_empty()));
        if let (Some((one, _)), Some((other, _))) = (used.next(), used.next()) {
            // As in Cilium (`IngressCommonRule.sanitize`): it is unclear if the author means both, or either.
            let message = format!("{other} cannot be combined with {one}, use a rule for each");
            return Err(path.field(other).error(message));
        }
        let names_peers = lists.iter().any(|(_, list)| list.is_some());
        let (mut peers, mut services, mut references) = (Vec::new(), Vec::new(), Vec::new());
        let readers = [
            read_pods,
            read_entity,
            read_nodes,
            read_cidr,
            read_cidr_set,
            read_service,
        ];
        for (list, read) in lists.into_iter().zip(readers) {
            let (field, list) = (list.0, list.1.as_deref().unwrap_or_default());
            for peer in read_list(&path.field(field), list, deny, warnings, read)? {
                match peer {
                    RulePeer::Peer(peer) => peers.push(peer),
                    RulePeer::Service(service) => services.push(service),
                    RulePeer::Reference(reference) => references.push(reference),
                    RulePeer::Nothing => {}
                }
            }
        }
        let is_egress = self.services.0 == "toServices";
        let of_names = path.field(self.names.0);
        if deny && self.names.1.is_some() {
            return Err(of_names
                .error("names cannot be denied, use rules.dns to limit what pods may ask for"));
        }
        let names = names(
            &of_names,
            self.names.1.as_deref().unwrap_or_default(),
            warnings,
        );
        let [to_ports, icmps] = [self.to_ports, self.icmps].map(Option::unwrap_or_default);
        if !to_ports.is_empty() && !icmps.is_empty() {
            return Err(path
                .field("icmps")
                .error("icmps cannot be combined with toPorts, use a rule for each"));
        }
        let of_requests = RefCell::new(Warnings::new());
        let ports = |path: &FieldPath, rule: &Value| {
            ports(path, rule, (is_egress, deny), &mut of_requests.borrow_mut())
        };
        let mut found = read_list(&path.field("toPorts"), &to_ports, deny, warnings, ports)?;
        warnings.extend(of_requests.into_inner());
        if !names.is_empty()
            && found
                .iter()
                .flatten()
                .any(|port| matches!(port, RulePort::Dns(_)))
        {
            return Err(of_names.error(
                "toFQDNs cannot be combined with rules.dns, use a rule for the DNS server",
            ));
        }
        found.extend(read_list(
            &path.field("icmps"),
            &icmps,
            deny,
            warnings,
            icmp_types,
        )?);
        let has_names = found
            .iter()
            .flatten()
            .any(|port| matches!(port, RulePort::Name(_)));
        if deny && is_egress && has_names {
            // The rule would miss new pods, and those of clusters that publish no names.
            return Err(path
                .field("toPorts")
                .error("names of ports are not supported in egressDeny, use numbers"));
        }
        let names_ports = !to_ports.is_empty() || !icmps.is_empty();
        let ports = names_ports.then(|| found.into_iter().flatten().collect::<Vec<_>>());
        if !names_peers && !names_ports {
            if self.authentication.is_some() {
                return Err(path
                    .field("authentication")
                    .error("the rule has neither peers nor ports, add those that need mTLS"));
            }
            return Ok(Vec::new());
        }
        let rule = PolicyRule {
            deny,
            ..PolicyRule::default()
        };
        let mut rules = Vec::new();
        if !services.is_empty() {
            // As [`PolicyRule`] asks for.
            rules.push(PolicyRule {
                peers: (!deny).then(Vec::new),
                services,
                ..rule.clone()
            });
        }
        if rules.is_empty() || !peers.is_empty() || !references.is_empty() {
            rules.push(PolicyRule {
                peers: names_peers.then_some(peers),
                names,
                references,
                ..rule
            });
        }
        let rules = rules
            .into_iter()
            .flat_map(|rule| with_ports(rule, ports.clone()))
            .collect();
        match self.authentication {
            Some(authentication) => {
                authentication.apply(&path.field("authentication"), rules, warnings)
            }
            None => Ok(rules),
        }
    }
}

fn read_pods(path: &FieldPath, selector: &Value) -> Result<RulePeer, FieldError> {
    let selector = read_selector(path, &parse(path, selector)?)?;
    Ok(RulePeer::Peer(PolicyPeer::Pods(selector)))
}

fn read_entity(path: &FieldPath, entity: &Value) -> Result<RulePeer, FieldError> {
    match entity.as_str() {
        Some("kube-apiserver") => service(path, "default", "kubernetes"),
        Some("world-ipv4") => read_cidr(path, &"0.0.0.0/0".into()),
        Some("world-ipv6") => read_cidr(path, &"::/0".into()),
        Some("ingress") => {
            let any = [NAMESPACE_LABEL, CLUSTER_LABEL]
                .map(|key| json!({"key": key, "operator": "Exists"}));
            read_pods(
                path,
                &json!({"matchLabels": {SERVICE_ACCOUNT_LABEL: SERVICE_ACCOUNT}, "matchExpressions": any}),
            )
        }
        // Each pod has its identity before it has a network, and probes end at nodes.
        Some("none" | "init" | "unmanaged" | "health") => Ok(RulePeer::Nothing),
        _ => parse(path, entity)
            .map(PolicyPeer::Entity)
            .map(RulePeer::Peer),
    }
}

fn read_nodes(path: &FieldPath, selector: &Value) -> Result<RulePeer, FieldError> {
    let selector = read_selector(path, &parse(path, selector)?)?;
    if selector
        .expressions
        .iter()
        .any(|expression| expression.key.key == CLUSTER_LABEL)
    {
        return Err(path.error(
            "nodes of other clusters cannot be selected by labels, use the entity remote-node",
        ));
    }
    Ok(RulePeer::Reference(PeerReference::Nodes(selector)))
}

fn read_cidr(path: &FieldPath, cidr: &Value) -> Result<RulePeer, FieldError> {
    let range = addresses(path, &parse::<String>(path, cidr)?)?;
    Ok(RulePeer::Peer(PolicyPeer::Addresses {
        range,
        except: Vec::new(),
        mesh: false,
    }))
}

fn read_cidr_set(path: &FieldPath, rule: &Value) -> Result<RulePeer, FieldError> {
    parse::<CidrRule>(path, rule)?.read(path)
}

fn read_service(path: &FieldPath, rule: &Value) -> Result<RulePeer, FieldError> {
    match parse(path, rule)? {
        ServiceRule {
            k8s_service:
                Some(K8sService {
                    service_name,
                    namespace,
                }),
            k8s_service_selector: None,
        } => service(&path.field("k8sService"), &namespace, &service_name),
        ServiceRule {
            k8s_service: None,
            k8s_service_selector:
                Some(K8sServiceSelector {
                    selector,
                    namespace,
                }),
        } => {
            let path = path.field("k8sServiceSelector");
            let namespace = (!namespace.is_empty())
                .then(|| ObjectName::new(&namespace))
                .transpose();
            let namespace = namespace.map_err(|error| path.error(error.to_string()))?;
            Ok(RulePeer::Reference(PeerReference::Services(
                read_selector(&path.field("selector"), &selector)?,
                namespace,
            )))
        }
        _ => Err(path.error("use either k8sService or k8sServiceSelector")),
    }
}

/// Without a namespace, it stands for the services with this name in all namespaces (Cilium `serviceRefMatches`).
fn service(path: &FieldPath, namespace: &str, service: &str) -> Result<RulePeer, FieldError> {
    let name = |text| ObjectName::new(text).map_err(|error| path.error(error.to_string()));
    let namespace = (!namespace.is_empty())
        .then(|| name(namespace))
        .transpose()?;
    Ok(RulePeer::Service(ServiceName {
        namespace,
        name: name(service)?,
    }))
}

fn read_selector(path: &FieldPath, selector: &LabelSelector) -> Result<Selector, FieldError> {
    selector.read(path, |key| {
        key.parse::<LabelKey>()
            .unwrap_or_else(|never| match never {})
    })
}
