//! Finds the policy rule that comes closest to allowing a denied connection, as a hint for users.

use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_bpf_maps::{Direction, identity};
use landbridge_kvstore_schema::{
    CLUSTER_LABEL, ClusterName, Entity, LabelExpression, LabelOperator, Labels, NamespacedName,
    PolicyPeer, PolicyPort, PolicyRule, Selector,
};

use super::NAMESPACE_LABEL;
use super::{Policies, PolicyLookup};
use crate::PolicyName;
use crate::maps::protocol_numbers;

/// Prefix for the labels of a pod's namespace (Cilium, `PodNamespaceMetaLabelsPrefix`).
const NAMESPACE_LABELS_PREFIX: &str = "io.cilium.k8s.namespace.labels.";

/// Whether a label comes from the namespace, the service account or the cluster of a pod, and not
/// from its manifest.
pub(crate) fn is_of_namespace(key: &str) -> bool {
    key.starts_with("io.cilium.") || key.starts_with("io.kubernetes.")
}

/// The policy rule that comes closest to allowing a denied connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NearestRule {
    pub policy: PolicyName,
    /// What the rule allows, such as `pods with app=client in cluster a, at port 8080/TCP`.
    pub allows: String,
    /// The reasons why the rule does not match the connection, one clause per reason.
    pub differences: Vec<String>,
}

/// One reason why a policy rule does not match a connection, weighted by its severity. The rule
/// with the lowest total weight comes closest to allowing the connection.
struct Difference {
    weight: u32,
    text: String,
}

const CLUSTER_WEIGHT: u32 = 2;
const PORT_WEIGHT: u32 = 3;
const LABEL_WEIGHT: u32 = 4;
const NAMESPACE_WEIGHT: u32 = 5;
/// The penalty, when ranking rules by how nearly they match a connection, for a rule that selects
/// the wrong kind of peer, such as nodes instead of pods.
const KIND_WEIGHT: u32 = 20;

fn total_weight(differences: &[Difference]) -> u32 {
    differences.iter().map(|difference| difference.weight).sum()
}

impl Policies {
    /// Returns the rule that comes closest to allowing a packet, among those of the policies that
    /// select the pod. `labels` are the labels of the peer, and `cluster` is the local cluster.
    ///
    /// Returns `None` if the policies have no rule that allows anything.
    pub(crate) fn nearest_rule(
        &self,
        pod: &NamespacedName,
        lookup: &PolicyLookup,
        labels: Option<&Labels>,
        cluster: &ClusterName,
    ) -> Option<NearestRule> {
        let policies = self.active.get(self.subject(pod)?)?;
        let peer = Peer {
            lookup,
            labels,
            cluster,
        };

        let rules = policies.iter().filter_map(|(name, _)| {
            let policy = self.records.get(name)?;
            let rules = match lookup.direction {
                Direction::Ingress => policy.ingress.as_ref()?,
                Direction::Egress => policy.egress.as_ref()?,
            };
            let allow_rules = rules
                .iter()
                .filter(|rule| !rule.deny && rule.tiered.is_none() && can_match_a_port(rule));
            Some(allow_rules.map(move |rule| (name, rule)))
        });

        let differences = rules
            .flatten()
            .filter_map(|(name, rule)| Some((name, rule, peer.compare(rule)?)));
        let (name, rule, differences) =
            differences.min_by_key(|(_, _, differences)| total_weight(differences))?;
        Some(NearestRule {
            policy: PolicyName::of_record(name),
            allows: describe(rule, lookup.direction),
            differences: differences
                .into_iter()
                .map(|difference| difference.text)
                .collect(),
        })
    }

    /// Finds a policy that makes `pod` deny traffic by default in `direction`, and returns the
    /// selector expressions that another pod with the same security identity must satisfy to be
    /// selected too.
    ///
    /// Expressions that already follow from the identity's labels are left out.
    pub(crate) fn restriction(
        &self,
        pod: &NamespacedName,
        direction: Direction,
    ) -> Option<Vec<LabelExpression>> {
        let subject = self.subject(pod)?;
        let policies = self.active.get(subject)?;
        let restricts = |name: &NamespacedName| {
            let policy = self.records.get(name)?;
            let (rules, default_allow) = match direction {
                Direction::Ingress => (&policy.ingress, policy.ingress_default_allow),
                Direction::Egress => (&policy.egress, policy.egress_default_allow),
            };
            (rules.is_some() && !default_allow).then_some(policy)
        };
        let policy = policies.iter().find_map(|(name, _)| restricts(name))?;

        // Leave out `In` and `Exists` expressions on the labels of the pod's security identity,
        // because every pod with that identity satisfies them.
        let is_implied = |expression: &LabelExpression| {
            matches!(
                expression.operator,
                LabelOperator::In | LabelOperator::Exists
            ) && !subject.labels.contains_key(&expression.key.key)
        };
        Some(
            policy
                .subject
                .expressions
                .iter()
                .filter(|expression| !is_implied(expression))
                .cloned()
                .collect(),
        )
    }

    /// Returns the policies that block a pod because they cannot be evaluated.
    pub(crate) fn unusable(&self, pod: &NamespacedName) -> Vec<PolicyName> {
        let policies = self
            .subject(pod)
            .and_then(|subject| self.active.get(subject));
        policies
            .into_iter()
            .flatten()
            .filter(|(_, policy)| policy.is_blocking)
            .map(|(name, _)| PolicyName::of_record(name))
            .collect()
    }

    /// Returns the policies of a pod that allow nothing because they exceed a budget of their
    /// namespace.
    pub(crate) fn refused(&self, pod: &NamespacedName) -> Vec<PolicyName> {
        self.record_names_of(pod)
            .filter(|name| {
                self.records
                    .get(name)
                    .is_some_and(|policy| policy.is_refused)
            })
            .map(PolicyName::of_record)
            .collect()
    }

    /// Returns the policies that select a pod, by the names under which they are kept in the store.
    fn record_names_of(&self, pod: &NamespacedName) -> impl Iterator<Item = &NamespacedName> {
        let policies = self
            .subject(pod)
            .and_then(|subject| self.active.get(subject));
        policies.into_iter().flatten().map(|(name, _)| name)
    }
}

/// Whether a rule can match at least one port or ICMP type.
fn can_match_a_port(rule: &PolicyRule) -> bool {
    rule.own_ports() != Some(&[]) || !rule.port_names.is_empty() || !rule.icmp_types.is_empty()
}

/// The other end of a denied connection, as seen from the pod that the policies select.
#[derive(Clone, Copy)]
struct Peer<'a> {
    lookup: &'a PolicyLookup,
    labels: Option<&'a Labels>,
    /// The name of the local cluster, in which the policies are defined.
    cluster: &'a ClusterName,
}

impl Peer<'_> {
    /// Returns how the connection differs from what a rule allows, or `None` if the rule can match
    /// nothing.
    fn compare(self, rule: &PolicyRule) -> Option<Vec<Difference>> {
        let mut differences = match rule.own_peers() {
            None => Vec::new(),
            Some(peers) => peers
                .iter()
                .map(|peer| self.compare_peer(peer))
                .min_by_key(|differences| total_weight(differences))?,
        };
        differences.extend(self.compare_ports(rule));
        Some(differences)
    }

    /// Returns the reasons why one peer selector of a rule does not match the other end of the
    /// connection. The result is empty if the selector matches.
    fn compare_peer(self, peer: &PolicyPeer) -> Vec<Difference> {
        let role = self.role();
        match (peer, self.labels) {
            (PolicyPeer::Pods(selector), Some(labels)) => {
                let failed_expressions = selector
                    .expressions
                    .iter()
                    .filter(|expression| !expression.holds(labels));
                failed_expressions
                    .map(|expression| difference(expression, labels, role))
                    .collect()
            }
            (PolicyPeer::Entity(entity), _) if self.is_of(*entity) => Vec::new(),
            (PolicyPeer::Entity(Entity::Cluster), Some(labels)) => {
                let cluster = labels
                    .get(CLUSTER_LABEL)
                    .map_or_default(|label| label.value());
                vec![Difference {
                    weight: CLUSTER_WEIGHT,
                    text: format!("{role} is in cluster {cluster}"),
                }]
            }
            (PolicyPeer::Pods(_), None) | (PolicyPeer::Entity(_), _) => {
                vec![self.kind_difference()]
            }
            (
                PolicyPeer::Addresses {
                    range,
                    except,
                    mesh,
                },
                _,
            ) => {
                let address = IpAddr::from(self.lookup.peer_address);
                if !*mesh && !self.is_outside_mesh() {
                    vec![self.kind_difference()]
                } else if !range.contains(address)
                    || except.iter().any(|except| except.contains(address))
                {
                    vec![self.address_difference(address)]
                } else {
                    Vec::new()
                }
            }
        }
    }

    /// Describes the mismatch with a rule that selects another kind of peer, such as nodes instead
    /// of pods.
    fn kind_difference(self) -> Difference {
        Difference {
            weight: KIND_WEIGHT,
            text: format!("{} is {}", self.role(), self.kind()),
        }
    }

    /// Describes the mismatch with a CIDR rule that does not cover the peer's address.
    fn address_difference(self, address: IpAddr) -> Difference {
        let weight = if self.is_outside_mesh() {
            LABEL_WEIGHT
        } else {
            KIND_WEIGHT
        };
        Difference {
            weight,
            text: format!("{} has the address {address}", self.role()),
        }
    }

    const fn is_outside_mesh(self) -> bool {
        self.lookup.peer == identity::WORLD || self.lookup.peer > identity::MAX
    }

    fn compare_ports(self, rule: &PolicyRule) -> Option<Difference> {
        let PolicyLookup { protocol, port, .. } = *self.lookup;
        let number = u16::from_be_bytes(port);
        let is_port = |rule_port: &PolicyPort| {
            let first = rule_port.port.map_or(0, NonZeroU16::get);
            let last = match (rule_port.port, rule_port.end_port) {
                (None, _) => u16::MAX,
                (Some(first), last) => last.unwrap_or(first).get(),
            };
            protocol_numbers(rule_port.protocol).contains(&protocol)
                && (first..=last).contains(&number)
        };
        let ports = rule.own_ports()?;
        let text = format!("the connection is to {}", port_text(protocol, number));
        (!ports.iter().any(is_port)).then_some(Difference {
            weight: PORT_WEIGHT,
            text,
        })
    }

    const fn role(self) -> &'static str {
        match self.lookup.direction {
            Direction::Ingress => "the client",
            Direction::Egress => "the server",
        }
    }

    const fn kind(self) -> &'static str {
        match self.lookup.peer {
            identity::HOST => "the node of the pod",
            identity::REMOTE_NODE => "another node",
            identity::FIRST_ALLOCATED..=identity::MAX => "a pod",
            _ => "outside of the mesh",
        }
    }

    fn is_of(self, entity: Entity) -> bool {
        let is_pod = (identity::FIRST_ALLOCATED..=identity::MAX).contains(&self.lookup.peer);
        match entity {
            Entity::All => true,
            Entity::World => self.is_outside_mesh(),
            Entity::Cluster if is_pod => {
                let cluster = self.labels.and_then(|labels| labels.get(CLUSTER_LABEL));
                cluster.is_some_and(|cluster| cluster.value() == self.cluster.as_str())
            }
            Entity::Cluster => matches!(self.lookup.peer, identity::HOST | identity::REMOTE_NODE),
            Entity::ClusterMesh => {
                is_pod || matches!(self.lookup.peer, identity::HOST | identity::REMOTE_NODE)
            }
            Entity::Host => self.lookup.peer == identity::HOST,
            Entity::RemoteNode => self.lookup.peer == identity::REMOTE_NODE,
        }
    }
}

/// Describes why a peer's labels do not satisfy an expression of a label selector.
fn difference(expression: &LabelExpression, labels: &Labels, role: &str) -> Difference {
    let key = expression.key.key.as_str();
    let value = labels.get(key).map(|label| label.value().to_owned());
    let (weight, text) = match (key, value) {
        (CLUSTER_LABEL, Some(cluster)) => {
            (CLUSTER_WEIGHT, format!("{role} is in cluster {cluster}"))
        }
        (NAMESPACE_LABEL, Some(namespace)) => (
            NAMESPACE_WEIGHT,
            format!("{role} is in namespace {namespace}"),
        ),
        (key, value) => {
            let (prefix, key, weight) = match key.strip_prefix(NAMESPACE_LABELS_PREFIX) {
                Some(key) => ("the namespace of ", key, NAMESPACE_WEIGHT),
                None => ("", key, LABEL_WEIGHT),
            };
            let text = match value {
                Some(value) => format!("{prefix}{role} has {key}={value}"),
                None => format!("{prefix}{role} has no label {key}"),
            };
            (weight, text)
        }
    };
    Difference { weight, text }
}

/// Describes the peers and ports that a rule allows, such as `other nodes at port 80/TCP`.
fn describe(rule: &PolicyRule, direction: Direction) -> String {
    let peers = match rule.own_peers() {
        None => "all peers".to_owned(),
        Some(peers) => {
            let services = rule
                .services
                .iter()
                .map(|service| format!("the backends of {}", service.name));
            let names = rule.names.iter().map(ToString::to_string);
            peers
                .iter()
                .map(describe_peer)
                .chain(services)
                .chain(names)
                .collect::<Vec<_>>()
                .join(" or ")
        }
    };

    let Some(ports) = rule.own_ports() else {
        return peers;
    };
    let ports = ports.iter().map(|port| {
        let protocol = port.protocol;
        match (port.port, port.end_port) {
            (None, _) => format!("all ports of {protocol}"),
            (Some(first), Some(last)) if last > first => format!("ports {first}-{last}/{protocol}"),
            (Some(port), _) => format!("port {port}/{protocol}"),
        }
    });
    let names = rule
        .port_names
        .iter()
        .map(|port| format!("the port named {}", port.name));
    let icmp = rule
        .icmp_types
        .iter()
        .map(|icmp| format!("ICMP type {}", icmp.number));
    let ports: Vec<_> = ports.chain(names).chain(icmp).collect();

    let verb = if direction == Direction::Ingress {
        "to connect to"
    } else {
        "at"
    };
    format!("{peers} {verb} {}", ports.join(" or "))
}

fn describe_peer(peer: &PolicyPeer) -> String {
    match peer {
        PolicyPeer::Pods(selector) => describe_pods(selector),
        PolicyPeer::Entity(entity) => match entity {
            Entity::All => "all peers",
            Entity::World => "addresses outside of the mesh",
            Entity::Cluster => "pods and nodes of the same cluster",
            Entity::ClusterMesh => "pods and nodes of all clusters",
            Entity::Host => "the node of the pod",
            Entity::RemoteNode => "other nodes",
        }
        .to_owned(),
        PolicyPeer::Addresses { range, except, .. } if except.is_empty() => range.to_string(),
        PolicyPeer::Addresses { range, except, .. } => {
            let except: Vec<_> = except.iter().map(ToString::to_string).collect();
            format!("{range} except {}", except.join(", "))
        }
    }
}

/// Describes a pod selector in words, such as `pods with app=web in namespace shop of cluster a`.
fn describe_pods(selector: &Selector) -> String {
    let mut labels = Vec::new();
    let mut namespaces = Vec::new();
    let mut clusters = Vec::new();
    for LabelExpression {
        key,
        operator,
        values,
    } in &selector.expressions
    {
        let key = key.key.as_str();
        let values = values.join(" or ");
        match (key, operator) {
            (CLUSTER_LABEL, LabelOperator::In) => clusters.push(format!("cluster {values}")),
            (CLUSTER_LABEL, LabelOperator::NotIn) => {
                clusters.push(format!("clusters other than {values}"));
            }
            (NAMESPACE_LABEL, LabelOperator::In) => namespaces.push(format!("namespace {values}")),
            (NAMESPACE_LABEL, LabelOperator::NotIn) => {
                namespaces.push(format!("namespaces other than {values}"));
            }
            // Do not describe conditions on whether the cluster or namespace label exists, because
            // every pod has both labels.
            (CLUSTER_LABEL | NAMESPACE_LABEL, _) => {}
            _ => {
                let namespace_key = key.strip_prefix(NAMESPACE_LABELS_PREFIX);
                let key = namespace_key.unwrap_or(key);
                let condition = match operator {
                    LabelOperator::In => format!("{key}={values}"),
                    LabelOperator::NotIn => format!("{key} other than {values}"),
                    LabelOperator::Exists => key.to_owned(),
                    LabelOperator::DoesNotExist => format!("no {key}"),
                };
                if namespace_key.is_some() {
                    namespaces.push(format!("namespaces with {condition}"));
                } else {
                    labels.push(condition);
                }
            }
        }
    }

    let part = |word: &str, conditions: &[String]| match conditions {
        [] => String::new(),
        conditions => format!(" {word} {}", conditions.join(" and ")),
    };
    let preposition = if namespaces.is_empty() { "in" } else { "of" };
    format!(
        "pods{}{}{}",
        part("with", &labels),
        part("in", &namespaces),
        part(preposition, &clusters)
    )
}

/// A port with its protocol, such as `port 80/TCP`.
pub(crate) fn port_text(protocol: u8, port: u16) -> String {
    match protocol {
        1 | 58 => format!("ICMP type {port}"),
        6 => format!("port {port}/TCP"),
        17 => format!("port {port}/UDP"),
        132 => format!("port {port}/SCTP"),
        other => format!("IP protocol {other}"),
    }
}
