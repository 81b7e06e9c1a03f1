//! Network policies, in the form that agents evaluate.
//!
//! The apiserver has already resolved everything that depends on the cluster and namespace of a policy:
//! subjects are pods of this cluster, namespaces are explicit, and a selector without a cluster selects the
//! local one (Cilium 1.19, `policy-default-local-cluster`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, folder, is_default, namespaced_key};
use crate::{
    Area, DnsPattern, IpPrefix, KeyPrefix, Labels, LandbridgeKey, Layer7Rules, NamespacedName,
    ObjectName, Protocol,
};

const FOLDER: &str = "policies";
/// Source and key of the label that Cilium gives to the node itself.
const HOST_LABEL: (&str, &str) = ("reserved", "host");

/// A network policy.
///
/// `None` for a direction does not restrict it. A list of rules, even an empty one, denies everything in that
/// direction that no rule of this or another policy for the pod allows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Policy {
    /// The pods that the policy applies to, or the [nodes](Selector::of_nodes).
    pub subject: Selector,
    #[serde(default, with = "stored")]
    pub ingress: Option<Vec<PolicyRule>>,
    #[serde(default, with = "stored")]
    pub egress: Option<Vec<PolicyRule>>,
    /// The ingress rules only add to other policies: without another one, what no rule denies is allowed.
    ///
    /// Agents that do not know this field allow only what a rule allows.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ingress_default_allow: bool,
    /// Likewise for egress.
    #[serde(default, skip_serializing_if = "is_default")]
    pub egress_default_allow: bool,
    /// The keys in selectors that identities leave out. Pods of this cluster have them in [`LocalPod::labels`], and those of
    /// other clusters in [`IpIdentityPair::pod_labels`](crate::IpIdentityPair::pod_labels).
    ///
    /// [`LocalPod::labels`]: crate::LocalPod::labels
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pod_labels: BTreeSet<String>,
    /// Only in a policy for nodes: the ports of the apiservers, which stay open between nodes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub exempt_ports: BTreeSet<u16>,
    /// The declared policy exceeds a budget of its namespace, and this record, which allows nothing, takes its place.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_refused: bool,
}

/// A rule matches traffic with one of `peers` or `services`, on one of `ports`, `port_names` or `icmp_types`.
///
/// Agents of earlier versions know only `peers` and `ports`. They must not allow more, or deny less. So if one of the
/// other fields has a value, `None` in `peers` or `ports` matches nothing, and a rule that denies needs it there. A
/// rule that allows needs an empty list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyRule {
    /// Deny matching traffic. Deny rules take precedence over allow rules.
    #[serde(default)]
    pub deny: bool,
    /// `None` matches every peer, an empty list none.
    #[serde(default)]
    pub peers: Option<Vec<PolicyPeer>>,
    /// Destination ports. `None` matches every port and protocol, an empty list none.
    #[serde(default)]
    pub ports: Option<Vec<PolicyPort>>,
    /// Destination ports by name. The pod at the destination has their numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub port_names: Vec<PortName>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub icmp_types: Vec<IcmpType>,
    /// The backends of services of this cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceName>,
    /// The addresses outside of the mesh that DNS has told the pod for these names (`toFQDNs`). Only in egress rules that allow.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<DnsPattern>,
    /// Further ports, at which the peers may get only some queries. Only in egress rules that allow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<DnsRule>,
    /// The rule allows only these requests, over TCP. In a record, it is then inside of a rule that allows nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layer7: Option<Arc<Layer7Rules>>,
    /// The connections of the rule must have mTLS, whatever other rules allow. Its ports are for TCP, and its peers are pods or
    /// entities. In a record, it is inside of a rule that allows nothing, too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_authenticated: bool,
    /// Further peers, which depend on other objects. The apiserver replaces them before it publishes the rule.
    #[serde(skip)]
    pub references: Vec<PeerReference>,
}

/// Hides rules with [`PolicyRule::layer7`] or mTLS from agents of earlier versions, which would allow too much.
mod stored {
    use std::borrow::Cow;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::PolicyRule;

    #[derive(Serialize, Deserialize)]
    struct Rule<'a> {
        #[serde(flatten)]
        plain: Cow<'a, PolicyRule>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        proxied: Option<Cow<'a, PolicyRule>>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        authenticated: Option<Cow<'a, PolicyRule>>,
    }

    #[expect(clippy::ref_option, reason = "serde passes the field")]
    pub(super) fn serialize<S: Serializer>(
        rules: &Option<Vec<PolicyRule>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let nothing = PolicyRule {
            peers: Some(Vec::new()),
            ports: Some(Vec::new()),
            ..PolicyRule::default()
        };
        let stored = rules.as_ref().map(|rules| {
            let stored = rules.iter().map(|rule| {
                let own = Cow::Borrowed(rule);
                let hidden = Rule {
                    plain: Cow::Borrowed(&nothing),
                    proxied: None,
                    authenticated: None,
                };
                match (rule.is_authenticated, &rule.layer7) {
                    (true, _) => Rule {
                        authenticated: Some(own),
                        ..hidden
                    },
                    (false, Some(_)) => Rule {
                        proxied: Some(own),
                        ..hidden
                    },
                    (false, None) => Rule {
                        plain: own,
                        ..hidden
                    },
                }
            });
            stored.collect::<Vec<_>>()
        });
        stored.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Vec<PolicyRule>>, D::Error> {
        let stored = Option::<Vec<Rule<'_>>>::deserialize(deserializer)?;
        Ok(stored.map(|rules| {
            rules
                .into_iter()
                .map(|rule| {
                    rule.authenticated
                        .or(rule.proxied)
                        .unwrap_or(rule.plain)
                        .into_owned()
                })
                .collect()
        }))
    }
}

/// Peers that a rule selects through other objects of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerReference {
    /// The backends of the services with these labels, in one namespace or in all.
    Services(Selector, Option<ObjectName>),
    /// The addresses of a `CiliumCIDRGroup`, with exceptions.
    CidrGroup(ObjectName, Vec<IpPrefix>),
    /// The same for all groups with these labels.
    CidrGroups(Selector, Vec<IpPrefix>),
    /// The nodes with these labels.
    Nodes(Selector),
}

/// The names that a pod may ask DNS servers for (`rules.dns`). The node's proxy checks the queries, and learns from the answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsRule {
    /// Single ports.
    pub ports: Vec<PolicyPort>,
    pub names: BTreeSet<DnsPattern>,
}

impl PolicyRule {
    /// Returns `peers`, or none if the rule has only services.
    pub fn own_peers(&self) -> Option<&[PolicyPeer]> {
        let only_services = self.peers.is_none() && !self.services.is_empty();
        if only_services {
            Some(&[])
        } else {
            self.peers.as_deref()
        }
    }

    /// Returns `ports`, or none if the rule has only names or ICMP types.
    pub fn own_ports(&self) -> Option<&[PolicyPort]> {
        let has_others = !self.port_names.is_empty() || !self.icmp_types.is_empty();
        if self.ports.is_none() && has_others {
            Some(&[])
        } else {
            self.ports.as_deref()
        }
    }
}

/// The other side of the traffic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PolicyPeer {
    /// Pods with matching labels.
    Pods(Selector),
    Entity(Entity),
    /// Addresses outside of the mesh, except those in `except`.
    Addresses {
        range: IpPrefix,
        #[serde(default)]
        except: Vec<IpPrefix>,
        /// Also addresses of pods and nodes.
        ///
        /// Agents that do not know this field leave them out. So a rule that denies must not have it.
        #[serde(default, skip_serializing_if = "is_default")]
        mesh: bool,
    },
}

/// A predefined group of peers (Cilium, "Entities Based").
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Entity {
    All,
    /// Everything outside of the mesh.
    World,
    /// Pods and nodes of this cluster.
    Cluster,
    /// Pods and nodes of all clusters.
    ClusterMesh,
    /// The node that the pod runs on.
    Host,
    /// All other nodes.
    RemoteNode,
}

/// A destination port, or a range of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyPort {
    pub protocol: Protocol,
    /// `None` matches every port of the protocol.
    #[serde(default)]
    pub port: Option<NonZeroU16>,
    /// Last port of the range that starts with `port`. `None` matches `port` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_port: Option<NonZeroU16>,
}

/// The name of a container port, as a destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortName {
    pub protocol: Protocol,
    pub name: String,
}

/// A type of ICMP messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IcmpType {
    /// Whether it is a type of ICMPv6.
    pub v6: bool,
    #[serde(rename = "type")]
    pub number: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceName {
    /// `None` for all services with the name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<ObjectName>,
    pub name: ObjectName,
}

/// A label selector: all expressions have to match. Without expressions, it selects everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Selector {
    pub expressions: Vec<LabelExpression>,
}

impl Selector {
    /// Returns the subject of a host policy, for the nodes whose labels these conditions select.
    ///
    /// It asks for the label `reserved:host`. No pod has that, so agents of earlier versions ignore the policy.
    pub fn of_nodes(labels: Self) -> Self {
        let key = LabelKey {
            source: Some(HOST_LABEL.0.to_owned()),
            key: HOST_LABEL.1.to_owned(),
        };
        let host = LabelExpression {
            key,
            operator: LabelOperator::Exists,
            values: Vec::new(),
        };
        // The labels of nodes have no source.
        let labels = labels.expressions.into_iter().map(|one| LabelExpression {
            key: LabelKey {
                source: None,
                ..one.key
            },
            ..one
        });
        Self {
            expressions: [host].into_iter().chain(labels).collect(),
        }
    }

    /// Returns the conditions on the labels of nodes, if this is the subject of a host policy.
    pub fn on_nodes(&self) -> Option<&[LabelExpression]> {
        let (LabelExpression { key, .. }, labels) = self.expressions.split_first()?;
        (key.source.as_deref() == Some(HOST_LABEL.0) && key.key == HOST_LABEL.1).then_some(labels)
    }

    /// Whether this is the subject of a host policy for a node with these labels.
    pub fn selects_node(&self, labels: &BTreeMap<String, String>) -> bool {
        let none = Labels::default();
        self.on_nodes()
            .is_some_and(|all| all.iter().all(|one| one.holds_for_pod(&none, labels)))
    }

    /// Whether all conditions hold for the labels.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.expressions
            .iter()
            .all(|expression| expression.holds(labels))
    }
}

/// A condition on one label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LabelExpression {
    pub key: LabelKey,
    pub operator: LabelOperator,
    /// For `In` and `NotIn`. Empty for the other operators.
    #[serde(default)]
    pub values: Vec<String>,
}

impl LabelExpression {
    /// Whether the condition holds for the labels.
    pub fn holds(&self, labels: &Labels) -> bool {
        self.holds_for_pod(labels, &BTreeMap::new())
    }

    /// Whether the condition holds for a pod. `labels` are those of its identity, and `others` those that identities leave out.
    pub fn holds_for_pod(&self, labels: &Labels, others: &BTreeMap<String, String>) -> bool {
        let LabelKey { source, key } = &self.key;
        let has_source = |found: &str| source.as_ref().is_none_or(|source| source == found);
        let label = labels
            .get(key)
            .filter(|label| has_source(label.source()))
            .map(|label| label.value());
        let label = label.or_else(|| {
            others
                .get(key)
                .filter(|_| has_source("k8s"))
                .map(String::as_str)
        });
        let is_listed =
            || label.is_some_and(|label| self.values.iter().any(|value| value == label));
        match self.operator {
            LabelOperator::In => is_listed(),
            LabelOperator::NotIn => !is_listed(),
            LabelOperator::Exists => label.is_some(),
            LabelOperator::DoesNotExist => label.is_none(),
        }
    }
}

/// Operators of Kubernetes label selectors. `NotIn` also matches if the label is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LabelOperator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

/// Key of a label in a selector, written `source:key`.
///
/// Without a source, or with the source `any`, it matches labels of every source.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LabelKey {
    /// Source of the label, such as `k8s`. `None` matches every source.
    pub source: Option<String>,
    pub key: String,
}

impl FromStr for LabelKey {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(match text.split_once(':') {
            None | Some(("any" | "", _)) => {
                let key = text.split_once(':').map_or(text, |(_, key)| key);
                Self {
                    source: None,
                    key: key.to_owned(),
                }
            }
            Some((source, key)) => Self {
                source: Some(source.to_owned()),
                key: key.to_owned(),
            },
        })
    }
}

impl fmt::Display for LabelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}",
            self.source.as_deref().unwrap_or("any"),
            self.key
        )
    }
}

impl LandbridgeRecord for Policy {}

impl Policy {
    pub fn key(policy: &NamespacedName) -> LandbridgeKey {
        namespaced_key(Area::Local, FOLDER, policy)
    }

    pub fn prefix() -> KeyPrefix {
        folder(Area::Local, FOLDER)
    }
}

impl PolicyPeer {
    /// A single address outside of the mesh.
    pub fn address(address: IpAddr) -> Self {
        Self::Addresses {
            range: IpPrefix::host(address),
            except: Vec::new(),
            mesh: false,
        }
    }
}
