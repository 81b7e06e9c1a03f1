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
    CLUSTER_LABEL, DnsPattern, LabelKey, ObjectName, PeerReference, Policy, PolicyPeer, PolicyRule,
    Selector, ServiceName,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use super::label_selector::LabelSelector;
use super::part::{Effect, RulePort, parse, read_list, with_effect, with_ports};
use crate::model::fields::{namespaced_name, object_name};
use crate::model::gateway::SERVICE_ACCOUNT;
use crate::model::label_keys::{NAMESPACE_LABEL, SERVICE_ACCOUNT_LABEL};
use crate::model::{FieldError, FieldPath, NamedPolicy, PolicyKind, PolicyName, Warnings};

use crate::model::fields::addresses;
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

/// The `endpointSelector` field of a Cilium policy rule, which selects the pods to which the rule
/// applies.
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

/// An unparsed list from a manifest, with its field name for error messages.
struct ListField {
    name: &'static str,
    /// The unparsed list elements, or `None` if the manifest omits the field. A missing list of peers
    /// selects all peers, whereas an empty list selects no peer.
    entries: Option<Vec<Value>>,
}

impl ListField {
    fn new(name: &'static str, entries: Option<Vec<Value>>) -> Self {
        Self { name, entries }
    }

    fn as_slice(&self) -> &[Value] {
        self.entries.as_deref().unwrap_or_default()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Ingress,
    Egress,
}

/// An ingress or egress rule with direction-neutral field names, so that the same code can parse
/// both kinds.
struct DirectionRule {
    direction: Direction,
    endpoints: ListField,
    entities: ListField,
    nodes: ListField,
    cidr: ListField,
    cidr_set: ListField,
    services: ListField,
    names: ListField,
    to_ports: Option<Vec<Value>>,
    icmps: Option<Vec<Value>>,
    authentication: Option<Authentication>,
}

/// A peer in a policy rule: the source of ingress traffic or the destination of egress traffic.
enum RulePeer {
    Peer(PolicyPeer),
    Service(ServiceName),
    Reference(PeerReference),
    /// A Cilium entity, such as `none`, that matches no peer.
    Nothing,
}

/// A function that parses one element of a rule's peer list, such as `fromEndpoints` or `toCIDR`.
type PeerReader = fn(&FieldPath, &Value) -> Result<RulePeer, FieldError>;

/// The sources or destinations that a policy rule selects, split into the three lists in which
/// [`PolicyRule`] stores them.
#[derive(Default)]
struct RulePeers {
    peers: Vec<PolicyPeer>,
    services: Vec<ServiceName>,
    references: Vec<PeerReference>,
}

impl From<IngressRule> for DirectionRule {
    fn from(rule: IngressRule) -> Self {
        Self {
            direction: Direction::Ingress,
            endpoints: ListField::new("fromEndpoints", rule.from_endpoints),
            entities: ListField::new("fromEntities", rule.from_entities),
            nodes: ListField::new("fromNodes", rule.from_nodes),
            cidr: ListField::new("fromCIDR", rule.from_cidr),
            cidr_set: ListField::new("fromCIDRSet", rule.from_cidr_set),
            services: ListField::new("fromServices", None),
            names: ListField::new("fromFQDNs", None),
            to_ports: rule.to_ports,
            icmps: rule.icmps,
            authentication: rule.authentication,
        }
    }
}

impl From<EgressRule> for DirectionRule {
    fn from(rule: EgressRule) -> Self {
        Self {
            direction: Direction::Egress,
            endpoints: ListField::new("toEndpoints", rule.to_endpoints),
            entities: ListField::new("toEntities", rule.to_entities),
            nodes: ListField::new("toNodes", rule.to_nodes),
            cidr: ListField::new("toCIDR", rule.to_cidr),
            cidr_set: ListField::new("toCIDRSet", rule.to_cidr_set),
            services: ListField::new("toServices", rule.to_services),
            names: ListField::new("toFQDNs", rule.to_fqdns),
            to_ports: rule.to_ports,
            icmps: rule.icmps,
            authentication: rule.authentication,
        }
    }
}

impl NamedPolicy {
    /// Parses a `CiliumNetworkPolicy`, or a `CiliumClusterwideNetworkPolicy` if `clusterwide` is set.
    /// Invalid parts fail closed with a warning: they allow nothing, or deny everything in a deny rule.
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

        // A policy can have one rule in `spec`, a list of rules in `specs`, or both.
        let spec = spec.map(|rule| (FieldPath::of(&["spec"]), rule));
        let path = FieldPath::of(&["specs"]);
        let specs = specs
            .into_iter()
            .flatten()
            .enumerate()
            .map(|(index, rule)| (path.index(index), rule));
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

/// Parses a policy's `spec`, or one element of `specs`. A rule with a `nodeSelector` instead of an
/// `endpointSelector` is a host firewall rule.
///
/// A rule with an unknown field denies all traffic of the pods that it selects. Returns `None` if the
/// rule cannot apply to anything.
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
            .error("a rule selects either pods or nodes, use a separate rule for each");
        warnings.push(with_effect(error, Effect::RuleIsForPods));
    }

    let mut rule = match parse::<Rule>(path, rule) {
        Ok(rule) => rule,
        Err(error) => return deny_all_traffic(path, rule, error, namespace, warnings).map(Some),
    };

    let selector_path = path.field("endpointSelector");

    let Some(mut selector) = rule.endpoint_selector.take() else {
        return Err(path.error(
            "the rule has no endpointSelector, use endpointSelector: {} to select all pods",
        ));
    };
    let can_select_pods = selector.drop_reserved();
    if !can_select_pods {
        let error = selector_path.error("no pod has a reserved label");
        warnings.push(with_effect(error, Effect::RuleIsIgnored));
        return Ok(None);
    }

    let subject = read_subject(&selector_path, &selector, namespace, warnings)?;
    Ok(Some(rule.read(path, subject, warnings)))
}

/// Replaces a rule that failed to parse with a policy that isolates the rule's pods.
///
/// # Errors
/// If the selector itself is missing or invalid, so that the pods are unknown.
fn deny_all_traffic(
    path: &FieldPath,
    rule: &Value,
    error: FieldError,
    namespace: Option<&ObjectName>,
    warnings: &mut Warnings,
) -> Result<Policy, FieldError> {
    let Subject { endpoint_selector } = parse(path, rule).map_err(|_| error.clone())?;
    let selector = endpoint_selector.ok_or_else(|| error.clone())?;
    warnings.push(with_effect(error, Effect::PodsAreClosed));

    let subject = read_subject(
        &path.field("endpointSelector"),
        &selector,
        namespace,
        warnings,
    )?;
    Ok(Policy {
        subject,
        ingress: Some(Vec::new()),
        egress: Some(Vec::new()),
        ..Policy::default()
    })
}

impl Rule {
    /// Converts the ingress and egress sections into a policy for the pods or nodes that `subject`
    /// selects. Warns if the policy restricts neither direction.
    fn read(self, path: &FieldPath, subject: Selector, warnings: &mut Warnings) -> Policy {
        let default_deny = self.enable_default_deny.unwrap_or_default();
        let policy = Policy {
            subject,
            ingress: read_direction::<IngressRule>(
                path,
                &ListField::new("ingress", self.ingress),
                &ListField::new("ingressDeny", self.ingress_deny),
                default_deny.ingress,
                warnings,
            ),
            egress: read_direction::<EgressRule>(
                path,
                &ListField::new("egress", self.egress),
                &ListField::new("egressDeny", self.egress_deny),
                default_deny.egress,
                warnings,
            ),
            ingress_default_allow: default_deny.ingress == Some(false),
            egress_default_allow: default_deny.egress == Some(false),
            ..Policy::default()
        };

        if policy.ingress.is_none() && policy.egress.is_none() {
            warnings
                .push(path.error("the rule has neither ingress nor egress, so it has no effect"));
        }
        policy
    }
}

/// Parses the selector for the pods that a policy applies to. As in Cilium, a namespaced policy always
/// applies to its own namespace, so conditions on other namespaces are dropped with a warning.
fn read_subject(
    path: &FieldPath,
    selector: &LabelSelector,
    namespace: Option<&ObjectName>,
    warnings: &mut Warnings,
) -> Result<Selector, FieldError> {
    let mut subject = read_selector(path, selector)?;
    if let Some(namespace) = namespace {
        let ignored_expressions = subject.expressions.extract_if(.., |expression| {
            expression.key.key == NAMESPACE_LABEL && expression.values != [namespace.as_str()]
        });
        for expression in ignored_expressions {
            let message = format!(
                "the condition on namespace {} is ignored, because the policy applies to its own namespace {namespace}",
                expression.values.join(", ")
            );
            warnings.push(path.error(message));
        }
    }
    Ok(subject)
}

/// Reads the allow rules and deny rules of one direction. Returns `None`, which allows all traffic,
/// if there are no rules and `default_deny` is not enabled (Cilium `Rule.Sanitize`).
fn read_direction<R: DeserializeOwned + Into<DirectionRule>>(
    path: &FieldPath,
    allow_rules: &ListField,
    deny_rules: &ListField,
    default_deny: Option<bool>,
    warnings: &mut Warnings,
) -> Option<Vec<PolicyRule>> {
    let has_rules = !allow_rules.as_slice().is_empty() || !deny_rules.as_slice().is_empty();
    if !has_rules && default_deny != Some(true) {
        return None;
    }

    let mut rules = Vec::new();
    for (list, deny) in [(allow_rules, false), (deny_rules, true)] {
        for (index, rule) in list.as_slice().iter().enumerate() {
            let path = path.field(list.name).index(index);
            match parse::<R>(&path, rule).and_then(|rule| rule.into().read(&path, deny, warnings)) {
                Ok(policy_rules) => rules.extend(policy_rules),
                // Replace an invalid rule that restricts traffic with a rule that denies
                // everything. Ignoring the rule would allow traffic that its author wanted to
                // block.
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

/// Whether a rule uses `fromRequires` or `toRequires`, which also restrict the peers of all other
/// rules (Cilium, "Additional Label Requirements").
fn restricts_other_rules(rule: &Value) -> bool {
    ["fromRequires", "toRequires"]
        .iter()
        .any(|field| rule[*field].as_array().is_some_and(|list| !list.is_empty()))
}

impl DirectionRule {
    /// Converts one ingress or egress rule into [`PolicyRule`]s by combining its peers, ports and
    /// authentication mode. A rule with neither peers nor ports selects nothing and yields no rules.
    fn read(
        self,
        path: &FieldPath,
        deny: bool,
        warnings: &mut Warnings,
    ) -> Result<Vec<PolicyRule>, FieldError> {
        self.check_single_peer_kind(path)?;
        let has_peer_list = self.has_peer_list();
        let peers = self.read_peers(path, deny, warnings)?;

        let names_path = path.field(self.names.name);
        if deny && self.names.entries.is_some() {
            return Err(names_path.error(
                "names cannot be denied, use rules.dns to limit which names pods may resolve",
            ));
        }
        let names = names(&names_path, self.names.as_slice(), warnings);

        let has_dns_names = !names.is_empty();
        let ports = self.read_ports(path, deny, has_dns_names, warnings)?;
        if !has_peer_list && ports.is_none() {
            if self.authentication.is_some() {
                return Err(path
                    .field("authentication")
                    .error("the rule has neither peers nor ports, add those that need mTLS"));
            }
            return Ok(Vec::new());
        }

        let rules = self
            .rules_for_peers(peers, names, deny)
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

    /// Builds the policy rules that select the given peers and DNS names. The caller adds the
    /// ports.
    fn rules_for_peers(
        &self,
        rule_peers: RulePeers,
        names: Vec<DnsPattern>,
        deny: bool,
    ) -> Vec<PolicyRule> {
        let RulePeers {
            peers,
            services,
            references,
        } = rule_peers;
        let has_only_services = !services.is_empty() && peers.is_empty() && references.is_empty();

        let mut rules = Vec::new();
        if !services.is_empty() {
            // The rule format that agents evaluate cannot mix services with other kinds of peers,
            // so put the services into a separate rule.
            rules.push(PolicyRule {
                deny,
                peers: (!deny).then(Vec::new),
                services,
                ..PolicyRule::default()
            });
        }
        if !has_only_services {
            rules.push(PolicyRule {
                deny,
                peers: self.has_peer_list().then_some(peers),
                names,
                references,
                ..PolicyRule::default()
            });
        }
        rules
    }

    /// Whether the rule has a list of peers, even an empty one. Otherwise, it applies to all peers.
    fn has_peer_list(&self) -> bool {
        self.peer_lists().iter().any(|list| list.entries.is_some())
    }

    fn peer_lists(&self) -> [&ListField; 7] {
        [
            &self.endpoints,
            &self.entities,
            &self.nodes,
            &self.cidr,
            &self.cidr_set,
            &self.services,
            &self.names,
        ]
    }

    /// Rejects a rule with several kinds of peers, as Cilium does (`IngressCommonRule.sanitize`). It
    /// would be unclear whether a peer has to match all lists or just one list.
    fn check_single_peer_kind(&self, path: &FieldPath) -> Result<(), FieldError> {
        let mut used_fields = self
            .peer_lists()
            .into_iter()
            .filter(|list| !list.as_slice().is_empty())
            .map(|list| list.name);
        if let Some(first_field) = used_fields.next()
            && let Some(second_field) = used_fields.next()
        {
            let message = format!(
                "{second_field} cannot be combined with {first_field}, use a separate rule for each"
            );
            return Err(path.field(second_field).error(message));
        }
        Ok(())
    }

    /// Parses the pods, entities, nodes, CIDRs and services that a policy rule lists as peers. DNS names
    /// are parsed separately.
    fn read_peers(
        &self,
        path: &FieldPath,
        deny: bool,
        warnings: &mut Warnings,
    ) -> Result<RulePeers, FieldError> {
        let readers: [(&ListField, PeerReader); 6] = [
            (&self.endpoints, read_pods),
            (&self.entities, read_entity),
            (&self.nodes, read_nodes),
            (&self.cidr, read_cidr),
            (&self.cidr_set, read_cidr_set),
            (&self.services, read_service),
        ];

        let mut rule_peers = RulePeers::default();
        for (list, read) in readers {
            let list_path = path.field(list.name);
            for peer in read_list(&list_path, list.as_slice(), deny, warnings, read)? {
                match peer {
                    RulePeer::Peer(peer) => rule_peers.peers.push(peer),
                    RulePeer::Service(service) => rule_peers.services.push(service),
                    RulePeer::Reference(reference) => rule_peers.references.push(reference),
                    RulePeer::Nothing => {}
                }
            }
        }
        Ok(rule_peers)
    }

    /// Reads `toPorts` or `icmps`. Returns `None` if the rule has neither, and so applies to all ports.
    fn read_ports(
        &self,
        path: &FieldPath,
        deny: bool,
        has_dns_names: bool,
        warnings: &mut Warnings,
    ) -> Result<Option<Vec<RulePort>>, FieldError> {
        let to_ports = self.to_ports.as_deref().unwrap_or_default();
        let icmps = self.icmps.as_deref().unwrap_or_default();
        if to_ports.is_empty() && icmps.is_empty() {
            return Ok(None);
        }

        let ports_path = path.field("toPorts");
        let icmps_path = path.field("icmps");
        if !to_ports.is_empty() && !icmps.is_empty() {
            return Err(icmps_path
                .error("icmps cannot be combined with toPorts, use a separate rule for each"));
        }

        // Collect the warnings about L7 rules in a separate list, because `read_list` holds a
        // mutable borrow of `warnings` while it calls the closure.
        let l7_warnings = RefCell::new(Warnings::new());
        let read_entry = |path: &FieldPath, rule: &Value| {
            ports(
                path,
                rule,
                self.direction,
                deny,
                &mut l7_warnings.borrow_mut(),
            )
        };
        let mut entries = read_list(&ports_path, to_ports, deny, warnings, read_entry)?;
        warnings.extend(l7_warnings.into_inner());
        entries.extend(read_list(&icmps_path, icmps, deny, warnings, icmp_types)?);
        let rule_ports: Vec<_> = entries.into_iter().flatten().collect();

        let has_dns_rules = rule_ports
            .iter()
            .any(|port| matches!(port, RulePort::Dns(_)));
        if has_dns_names && has_dns_rules {
            return Err(path.field(self.names.name).error(
                "toFQDNs cannot be combined with rules.dns, use a rule for the DNS server",
            ));
        }

        let has_named_ports = rule_ports
            .iter()
            .any(|port| matches!(port, RulePort::Name(_)));
        if deny && self.direction == Direction::Egress && has_named_ports {
            // An egress deny rule with a named port would fail open for destinations whose port
            // names are unknown: new pods, and pods in clusters that publish no port names.
            return Err(
                ports_path.error("named ports are not supported in egressDeny, use numbers")
            );
        }
        Ok(Some(rule_ports))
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
            // Cilium's `ingress` entity selects the Gateways of all namespaces and clusters.
            let expressions = [NAMESPACE_LABEL, CLUSTER_LABEL]
                .map(|key| json!({"key": key, "operator": "Exists"}));
            let selector = json!({
                "matchLabels": {SERVICE_ACCOUNT_LABEL: SERVICE_ACCOUNT},
                "matchExpressions": expressions,
            });
            read_pods(path, &selector)
        }
        // The entities `none`, `init`, `unmanaged` and `health` match nothing: a pod gets its identity
        // before it gets a network, and health probes are answered by nodes.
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
            let namespace = optional_namespace(&path, &namespace)?;
            Ok(RulePeer::Reference(PeerReference::Services(
                read_selector(&path.field("selector"), &selector)?,
                namespace,
            )))
        }
        _ => Err(path.error("use either k8sService or k8sServiceSelector")),
    }
}

/// Parses a service reference. An empty namespace selects the services with this name in all
/// namespaces (Cilium `serviceRefMatches`).
fn service(path: &FieldPath, namespace: &str, service: &str) -> Result<RulePeer, FieldError> {
    let namespace = optional_namespace(path, namespace)?;
    let name = ObjectName::new(service).map_err(|error| path.error(error.to_string()))?;
    Ok(RulePeer::Service(ServiceName { namespace, name }))
}

fn optional_namespace(path: &FieldPath, text: &str) -> Result<Option<ObjectName>, FieldError> {
    if text.is_empty() {
        return Ok(None);
    }
    ObjectName::new(text)
        .map(Some)
        .map_err(|error| path.error(error.to_string()))
}

fn read_selector(path: &FieldPath, selector: &LabelSelector) -> Result<Selector, FieldError> {
    selector.read(path, |key| {
        key.parse::<LabelKey>()
            .unwrap_or_else(|never| match never {})
    })
}
