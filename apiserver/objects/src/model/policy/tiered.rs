//! Parses `ClusterNetworkPolicy`, `policy.networking.k8s.io/v1beta1`.
//!
//! What cannot be evaluated fails closed as the API prescribes: an `Accept` rule matches nothing,
//! and a `Deny` or `Pass` rule denies all traffic that gets as far as the rule.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{
    CLUSTER_LABEL, Entity, PeerReference, Policy, PolicyPeer, PolicyPort, PolicyRule, Protocol,
    Selector, Tier, TierAction, TieredRule,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::kubernetes::pod_label;
use super::label_selector::LabelSelector;
use super::part::{Effect, RulePort, parse, with_effect, with_ports};
use crate::model::fields::{addresses, end_port, object_name, port};
use crate::model::label_keys::NAMESPACE_LABELS_PREFIX;
use crate::model::{FieldError, FieldPath, NamedPolicy, PolicyKind, PolicyName, Warnings};

const MAX_PRIORITY: u16 = 1000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClusterNetworkPolicy {
    #[serde(rename = "apiVersion")]
    _api_version: Option<IgnoredAny>,
    #[serde(rename = "kind")]
    _kind: Option<IgnoredAny>,
    metadata: ObjectMeta,
    spec: Spec,
    #[serde(rename = "status")]
    _status: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Spec {
    tier: Tier,
    priority: i64,
    subject: Pods,
    ingress: Option<Vec<Value>>,
    egress: Option<Vec<Value>>,
}

/// The subject of a policy, or a peer of an ingress rule.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Pods {
    Namespaces(LabelSelector),
    Pods(NamespacedPods),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NamespacedPods {
    #[serde(default)]
    namespace_selector: LabelSelector,
    pod_selector: LabelSelector,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum EgressPeer {
    Namespaces(LabelSelector),
    Pods(NamespacedPods),
    Nodes(LabelSelector),
    Networks(Vec<String>),
    DomainNames(IgnoredAny),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    name: Option<String>,
    action: TierAction,
    from: Option<Vec<Value>>,
    to: Option<Vec<Value>>,
    protocols: Option<Vec<Value>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum ProtocolMatch {
    Tcp(PortMatch),
    Udp(PortMatch),
    Sctp(PortMatch),
    DestinationNamedPort(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PortMatch {
    destination_port: Port,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
enum Port {
    Number(i32),
    Range { start: i32, end: i32 },
}

#[derive(Clone, Copy)]
enum Direction {
    Ingress,
    Egress,
}

/// What one element of `from` or `to` selects.
#[derive(Default)]
struct Selected {
    peers: Vec<PolicyPeer>,
    nodes: Option<Selector>,
}

impl NamedPolicy {
    /// Parses a `ClusterNetworkPolicy`. An invalid rule, peer or port fails closed with a warning.
    ///
    /// # Errors
    /// [`FieldError`] if the tier, the priority or the subject is invalid.
    pub fn from_cluster_network_policy(
        object: &Value,
        warnings: &mut Warnings,
    ) -> Result<Self, FieldError> {
        let ClusterNetworkPolicy { metadata, spec, .. } = parse(&FieldPath::default(), object)?;
        let name = PolicyName {
            kind: PolicyKind::Tiered,
            namespace: None,
            name: object_name(&metadata)?,
        };

        let path = FieldPath::of(&["spec"]);
        let policy = Policy {
            subject: spec.subject.read(&path.field("subject"))?,
            ingress: spec.read_rules(&path, Direction::Ingress, warnings)?,
            egress: spec.read_rules(&path, Direction::Egress, warnings)?,
            ingress_default_allow: true,
            egress_default_allow: true,
            ..Policy::default()
        };

        Ok(Self {
            name,
            created: metadata.creation_timestamp.map(|time| time.0),
            rules: vec![policy],
        })
    }
}

impl Spec {
    /// Returns the rules of one direction, or `None` if there are none.
    fn read_rules(
        &self,
        spec_path: &FieldPath,
        direction: Direction,
        warnings: &mut Warnings,
    ) -> Result<Option<Vec<PolicyRule>>, FieldError> {
        let priority = self.read_priority(&spec_path.field("priority"))?;
        let (path, written_rules) = match direction {
            Direction::Ingress => (spec_path.field("ingress"), &self.ingress),
            Direction::Egress => (spec_path.field("egress"), &self.egress),
        };

        let mut rules = Vec::new();
        for (index, rule) in written_rules.iter().flatten().enumerate() {
            let path = path.index(index);
            let position = TieredRule {
                tier: self.tier,
                priority,
                number: u16::try_from(index + 1).map_err(|_| path.error("too many rules"))?,
                action: TierAction::Deny,
            };

            match read_rule(&path, rule, direction, position) {
                Ok(parts) => rules.extend(parts),
                Err(error) if rule["action"] == "Accept" => {
                    warnings.push(with_effect(error, Effect::RuleAllowsNothing));
                }
                Err(error) => {
                    warnings.push(with_effect(error, Effect::RuleDeniesAll));
                    rules.push(PolicyRule {
                        deny: true,
                        tiered: Some(position),
                        name: rule["name"].as_str().map(str::to_owned),
                        ..PolicyRule::default()
                    });
                }
            }
        }
        Ok((!rules.is_empty()).then_some(rules))
    }

    fn read_priority(&self, path: &FieldPath) -> Result<u16, FieldError> {
        let written = self.priority;
        u16::try_from(written)
            .ok()
            .filter(|priority| *priority <= MAX_PRIORITY)
            .ok_or_else(|| {
                path.error(format!(
                    "invalid priority {written}, use 0 to {MAX_PRIORITY}"
                ))
            })
    }
}

/// Reads one rule. `position` has the rule's place in the order of evaluation, but not its action.
fn read_rule(
    path: &FieldPath,
    rule: &Value,
    direction: Direction,
    position: TieredRule,
) -> Result<Vec<PolicyRule>, FieldError> {
    let rule: Rule = parse(path, rule)?;
    let deny = rule.action != TierAction::Accept;

    let (field, peers, misplaced_peers) = match direction {
        Direction::Ingress => ("from", rule.from, rule.to),
        Direction::Egress => ("to", rule.to, rule.from),
    };
    let Some(peers) = peers.filter(|peers| !peers.is_empty() && misplaced_peers.is_none()) else {
        return Err(path.error(format!(
            "list at least one peer, and only in the field {field}"
        )));
    };
    let selections = read_each(&path.field(field), &peers, |path, peer| {
        read_peer(path, peer, direction, rule.action)
    })?;

    let ports = match rule.protocols.filter(|protocols| !protocols.is_empty()) {
        Some(protocols) => {
            let path = path.field("protocols");
            Some(read_each(&path, &protocols, read_protocol)?)
        }
        None => None,
    };

    let mut peers = Vec::new();
    let mut references = Vec::new();
    for selected in selections {
        peers.extend(selected.peers);
        references.extend(selected.nodes.map(PeerReference::Nodes));
    }

    let without_ports = PolicyRule {
        deny,
        tiered: Some(TieredRule {
            action: rule.action,
            ..position
        }),
        name: rule.name.filter(|name| !name.is_empty()),
        peers: Some(peers),
        references,
        ..PolicyRule::default()
    };
    Ok(with_ports(without_ports, ports))
}

fn read_each<T>(
    path: &FieldPath,
    list: &[Value],
    read: impl Fn(&FieldPath, &Value) -> Result<T, FieldError>,
) -> Result<Vec<T>, FieldError> {
    let elements = list.iter().enumerate();
    elements
        .map(|(index, element)| read(&path.index(index), element))
        .collect()
}

fn read_peer(
    path: &FieldPath,
    peer: &Value,
    direction: Direction,
    action: TierAction,
) -> Result<Selected, FieldError> {
    if peer.as_object().is_none_or(|fields| fields.len() != 1) {
        return Err(path.error("a peer needs exactly one field, such as namespaces or pods"));
    }

    let pods = match direction {
        Direction::Ingress => parse(path, peer)?,
        Direction::Egress => match parse(path, peer)? {
            EgressPeer::Namespaces(namespaces) => Pods::Namespaces(namespaces),
            EgressPeer::Pods(pods) => Pods::Pods(pods),
            EgressPeer::Nodes(nodes) => return read_nodes(&path.field("nodes"), &nodes, action),
            EgressPeer::Networks(cidrs) => return read_networks(&path.field("networks"), &cidrs),
            EgressPeer::DomainNames(_) => {
                let message = "domainNames is not supported yet; use a Pass rule, and toFQDNs in a Cilium policy";
                return Err(path.field("domainNames").error(message));
            }
        },
    };

    Ok(Selected {
        peers: vec![PolicyPeer::Pods(pods.read(path)?)],
        nodes: None,
    })
}

fn read_nodes(
    path: &FieldPath,
    nodes: &LabelSelector,
    action: TierAction,
) -> Result<Selected, FieldError> {
    let selector = nodes.read_for_objects(path)?;

    // The labels of other clusters' nodes are unknown, but denying all nodes includes those.
    if action == TierAction::Deny && selector.expressions.is_empty() {
        return Ok(Selected {
            peers: [Entity::Host, Entity::RemoteNode]
                .map(PolicyPeer::Entity)
                .into(),
            nodes: None,
        });
    }

    Ok(Selected {
        peers: Vec::new(),
        nodes: Some(selector),
    })
}

fn read_networks(path: &FieldPath, cidrs: &[String]) -> Result<Selected, FieldError> {
    if cidrs.is_empty() {
        return Err(path.error("list at least one CIDR"));
    }

    let mut selected = Selected::default();
    for (index, cidr) in cidrs.iter().enumerate() {
        selected.peers.push(PolicyPeer::Addresses {
            range: addresses(&path.index(index), cidr)?,
            except: Vec::new(),
            mesh: true,
        });
    }
    Ok(selected)
}

fn read_protocol(path: &FieldPath, protocol: &Value) -> Result<RulePort, FieldError> {
    let (field, protocol, ports) = match parse(path, protocol)? {
        ProtocolMatch::Tcp(ports) => ("tcp", Protocol::Tcp, ports),
        ProtocolMatch::Udp(ports) => ("udp", Protocol::Udp, ports),
        ProtocolMatch::Sctp(ports) => ("sctp", Protocol::Sctp, ports),
        ProtocolMatch::DestinationNamedPort(name) => {
            return RulePort::named(&path.field("destinationNamedPort"), Protocol::Any, &name);
        }
    };

    let path = path.field(field).field("destinationPort");
    let (first, last) = match ports.destination_port {
        Port::Number(number) => (port(&path.field("number"), number)?, None),
        Port::Range { start, end } => {
            let path = path.field("range");
            let first = port(&path.field("start"), start)?;
            (first, Some(end_port(&path.field("end"), Some(first), end)?))
        }
    };
    Ok(RulePort::Numbers(PolicyPort {
        protocol,
        port: Some(first),
        end_port: last,
    }))
}

impl Pods {
    /// Returns the conditions on the labels of pods, which include the labels of their namespace.
    fn read(&self, path: &FieldPath) -> Result<Selector, FieldError> {
        match self {
            Self::Namespaces(namespaces) => read_namespaces(&path.field("namespaces"), namespaces),
            Self::Pods(pods) => {
                let path = path.field("pods");
                let namespaces_path = path.field("namespaceSelector");
                let namespaces = read_namespaces(&namespaces_path, &pods.namespace_selector)?;

                let mut selector = pods
                    .pod_selector
                    .read(&path.field("podSelector"), pod_label)?;
                selector.expressions.extend(namespaces.expressions);
                Ok(selector)
            }
        }
    }
}

/// Reads a namespace selector, in which the cluster's name counts as a label of each namespace.
fn read_namespaces(path: &FieldPath, selector: &LabelSelector) -> Result<Selector, FieldError> {
    selector.read(path, |key| match key {
        CLUSTER_LABEL => pod_label(key),
        _ => pod_label(&format!("{NAMESPACE_LABELS_PREFIX}{key}")),
    })
}
