//! Network policies, in the form that agents evaluate.
//!
//! The apiserver has already resolved everything that depends on the cluster and namespace of a
//! policy: the pods that it applies to are in this cluster, namespaces are explicit, and a selector
//! without a cluster selects the local one (Cilium 1.19, `policy-default-local-cluster`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, folder, is_default, namespaced_key};
use crate::{
    Area, CLUSTER_LABEL, ClusterName, DnsPattern, IpPrefix, KeyPrefix, Label, Labels,
    LandbridgeKey, Layer7Rules, NamespacedName, ObjectName, Protocol,
};

const FOLDER: &str = "policies";
// Cilium gives the label `reserved:host` to the node itself.
const HOST_LABEL_SOURCE: &str = "reserved";
const HOST_LABEL_KEY: &str = "host";

/// A network policy.
///
/// If `ingress` or `egress` is `None`, the policy does not restrict that direction. A list of rules,
/// even an empty list, denies all traffic in that direction unless a policy for the pod allows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Policy {
    /// Selects the pods that the policy applies to. A host policy selects
    /// [nodes](Selector::of_nodes) instead.
    pub subject: Selector,
    #[serde(default, with = "stored")]
    pub ingress: Option<Vec<PolicyRule>>,
    #[serde(default, with = "stored")]
    pub egress: Option<Vec<PolicyRule>>,
    /// Disables default deny for ingress. Unless another policy restricts the pod, all ingress
    /// traffic that no rule denies is allowed.
    ///
    /// Agents that do not know this field allow only what a rule allows.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ingress_default_allow: bool,
    /// Disables default deny for egress, as `ingress_default_allow` does for ingress.
    #[serde(default, skip_serializing_if = "is_default")]
    pub egress_default_allow: bool,
    /// The label keys that this policy's selectors use but identities omit. The values are in
    /// [`LocalPod::labels`] for local pods, and in
    /// [`IpIdentityPair::pod_labels`](crate::IpIdentityPair::pod_labels) for pods in other clusters.
    ///
    /// [`LocalPod::labels`]: crate::LocalPod::labels
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pod_labels: BTreeSet<String>,
    /// The apiserver's ports, on which the host firewall always allows traffic between nodes. Only
    /// host policies set this field.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub exempt_ports: BTreeSet<u16>,
    /// Whether the user's policy was rejected for exceeding a quota of its namespace. If so, this
    /// record is a placeholder that allows no traffic.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_refused: bool,
}

/// A rule matches traffic with one of `peers` or `services`, on one of `ports`, `port_names` or `icmp_types`.
///
/// Older agents know only `peers` and `ports`, and must never allow more or deny less than
/// intended. Therefore, if one of the newer fields is set, `None` in `peers` or `ports` matches
/// nothing, while older agents still read `None` as "everything". In that case, a deny rule must
/// use `None` and an allow rule must use an empty list.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyRule {
    /// Deny matching traffic. Deny rules take precedence over allow rules.
    ///
    /// A rule with the action [`TierAction::Pass`] sets this too, so that everything that cannot
    /// evaluate the rule exactly fails closed.
    #[serde(default)]
    pub deny: bool,
    /// The action of a rule of a `ClusterNetworkPolicy`, and its place in the order of evaluation.
    /// Such a rule has no L7, DNS or mTLS rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tiered: Option<TieredRule>,
    /// The name that the author has given to a rule of a `ClusterNetworkPolicy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The sources or destinations that the policy rule matches. `None` matches all of them, and an
    /// empty list matches none.
    #[serde(default)]
    pub peers: Option<Vec<PolicyPeer>>,
    /// Destination ports. `None` matches every port and protocol, an empty list none.
    #[serde(default)]
    pub ports: Option<Vec<PolicyPort>>,
    /// Destination ports by name. The destination pod defines the port numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub port_names: Vec<PortName>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub icmp_types: Vec<IcmpType>,
    /// The services in the local cluster whose backends the policy rule matches.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceName>,
    /// Matches the external addresses that DNS has returned to the pod for these names (`toFQDNs`).
    /// Only egress allow rules set this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<DnsPattern>,
    /// Allows DNS queries for certain names to the rule's destinations, on ports that are listed
    /// separately from `ports`. Only egress allow rules set this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<DnsRule>,
    /// The L7 rules that restrict which requests this rule allows over TCP. Such a rule is stored
    /// so that agents without L7 support see a rule that allows nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub layer7: Option<Arc<Layer7Rules>>,
    /// Whether matching connections require mTLS, regardless of what other rules allow. Such a rule
    /// has only TCP ports, and only pods or entities as peers. It is stored so that agents without
    /// mTLS support see a rule that allows nothing.
    #[serde(
        rename = "isAuthenticated",
        default,
        skip_serializing_if = "is_default"
    )]
    pub requires_mtls: bool,
    /// Additional peers that are selected through other objects, such as services or CIDR groups.
    /// The apiserver resolves these references before it publishes the policy rule.
    #[serde(skip)]
    pub references: Vec<PeerReference>,
}

/// Where a rule of a `ClusterNetworkPolicy` is evaluated, and what it does. Rules sort in their order
/// of evaluation (Network Policy API v0.3.1, `ClusterNetworkPolicySpec`).
///
/// The API leaves open which of two policies with the same priority applies. Here, their rules take
/// turns, and the stricter action goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TieredRule {
    pub tier: Tier,
    /// The priority of the policy, from 0 to 1000.
    pub priority: u16,
    /// The position among the policy's rules for the same direction, counted from 1.
    pub number: u16,
    pub action: TierAction,
}

/// When a `ClusterNetworkPolicy` is evaluated, relative to all other kinds of policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Tier {
    /// Before them.
    Admin,
    /// After them, and only for pods that they do not isolate.
    Baseline,
}

/// The action of a rule of a `ClusterNetworkPolicy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TierAction {
    Deny,
    /// Skips the remaining rules of the tier.
    Pass,
    Accept,
}

impl TieredRule {
    /// Returns the rule that applies to peers of which it is unknown whether this rule matches
    /// them. Both passing and not passing could allow too much, so such peers are denied.
    #[must_use]
    pub const fn failing_closed(self) -> Self {
        Self {
            action: TierAction::Deny,
            ..self
        }
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Serializes allow rules with [`PolicyRule::layer7`], mTLS or a tier so that older agents do not see
/// them. Those agents would ignore the restrictions, and so allow too much traffic.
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
        #[serde(default, skip_serializing_if = "Option::is_none")]
        accepting: Option<Cow<'a, PolicyRule>>,
    }

    impl<'a> Rule<'a> {
        /// Returns the stored form of `rule`. Older agents see `placeholder` instead of a rule that
        /// they cannot enforce.
        fn new(rule: &'a PolicyRule, placeholder: &'a PolicyRule) -> Self {
            let mut stored_rule = Self {
                plain: Cow::Borrowed(placeholder),
                proxied: None,
                authenticated: None,
                accepting: None,
            };
            if rule.requires_mtls {
                stored_rule.authenticated = Some(Cow::Borrowed(rule));
            } else if rule.layer7.is_some() {
                stored_rule.proxied = Some(Cow::Borrowed(rule));
            } else if rule.tiered.is_some() && !rule.deny {
                stored_rule.accepting = Some(Cow::Borrowed(rule));
            } else {
                stored_rule.plain = Cow::Borrowed(rule);
            }
            stored_rule
        }
    }

    #[expect(clippy::ref_option, reason = "serde passes the field")]
    pub(super) fn serialize<S: Serializer>(
        rules: &Option<Vec<PolicyRule>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let empty_rule = PolicyRule {
            peers: Some(Vec::new()),
            ports: Some(Vec::new()),
            ..PolicyRule::default()
        };

        let stored_rules = rules.as_ref().map(|rules| {
            rules
                .iter()
                .map(|rule| Rule::new(rule, &empty_rule))
                .collect::<Vec<_>>()
        });
        stored_rules.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Vec<PolicyRule>>, D::Error> {
        let stored_rules = Option::<Vec<Rule<'_>>>::deserialize(deserializer)?;
        Ok(stored_rules.map(|rules| {
            rules
                .into_iter()
                .map(|rule| {
                    rule.authenticated
                        .or(rule.proxied)
                        .or(rule.accepting)
                        .unwrap_or(rule.plain)
                        .into_owned()
                })
                .collect()
        }))
    }
}

/// Sources or destinations that a policy rule selects indirectly, through other Kubernetes objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerReference {
    /// Selects the backends of all services with matching labels, optionally in a single namespace.
    Services(Selector, Option<ObjectName>),
    /// Selects the addresses of the named `CiliumCIDRGroup`, except for the listed CIDRs.
    CidrGroup(ObjectName, Vec<IpPrefix>),
    /// Selects the addresses of every `CiliumCIDRGroup` with matching labels, except for the listed
    /// CIDRs.
    CidrGroups(Selector, Vec<IpPrefix>),
    /// Selects the nodes whose labels match the selector.
    Nodes(Selector),
}

/// The domain names that a pod may look up (`rules.dns`). The node's proxy checks DNS queries
/// against these names, and learns the names' IP addresses from the DNS responses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DnsRule {
    /// The ports of the DNS servers. Each entry is a single port, not a range.
    pub ports: Vec<PolicyPort>,
    pub names: BTreeSet<DnsPattern>,
}

impl PolicyRule {
    /// Returns the peers that the policy rule lists directly, where `None` matches all peers. The
    /// list is empty if the rule selects only services.
    pub fn own_peers(&self) -> Option<&[PolicyPeer]> {
        let only_services = self.peers.is_none() && !self.services.is_empty();
        if only_services {
            Some(&[])
        } else {
            self.peers.as_deref()
        }
    }

    /// Returns the numeric ports of the policy rule, where `None` matches all ports. The list is
    /// empty if the rule has only named ports or ICMP types.
    pub fn own_ports(&self) -> Option<&[PolicyPort]> {
        let has_names_or_icmp = !self.port_names.is_empty() || !self.icmp_types.is_empty();
        if self.ports.is_none() && has_names_or_icmp {
            Some(&[])
        } else {
            self.ports.as_deref()
        }
    }
}

/// The source of the traffic in an ingress rule, or its destination in an egress rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PolicyPeer {
    /// Matches the pods whose labels satisfy the selector.
    Pods(Selector),
    Entity(Entity),
    /// Matches the addresses outside the mesh that are in the CIDR `range` but not in `except`.
    Addresses {
        range: IpPrefix,
        #[serde(default)]
        except: Vec<IpPrefix>,
        /// Whether the range also matches the addresses of pods and nodes.
        ///
        /// Older agents ignore this field, so a deny rule must not set it.
        #[serde(default, skip_serializing_if = "is_default")]
        mesh: bool,
    },
}

/// A predefined group of traffic sources or destinations that a policy rule can name, such as
/// `world` or `host` (Cilium, "Entities Based").
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Entity {
    All,
    /// Matches all addresses outside the mesh.
    World,
    /// Matches the pods and nodes of this cluster.
    Cluster,
    /// Matches the pods and nodes of all clusters in the mesh.
    ClusterMesh,
    /// Matches the node that the pod runs on.
    Host,
    /// Matches all nodes except the node that the pod runs on.
    RemoteNode,
}

/// A destination port, or a range of ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PolicyPort {
    pub protocol: Protocol,
    /// The destination port, or the first port of a range. `None` matches every port of the
    /// protocol.
    #[serde(default)]
    pub port: Option<NonZeroU16>,
    /// Last port of the range that starts with `port`. `None` matches `port` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_port: Option<NonZeroU16>,
}

/// A destination port that a policy identifies by its container port name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortName {
    pub protocol: Protocol,
    pub name: String,
}

/// An ICMP message type that a policy rule matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IcmpType {
    /// Whether the message type belongs to ICMPv6 rather than to ICMP for IPv4.
    pub v6: bool,
    #[serde(rename = "type")]
    pub number: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceName {
    /// The namespace of the service. `None` matches services with this name in all namespaces.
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
    /// Builds the selector that makes a host policy apply to the nodes that match `labels`.
    ///
    /// The selector requires the label `reserved:host`. No pod has this label, so older agents
    /// ignore the policy.
    pub fn of_nodes(labels: Self) -> Self {
        let key = LabelKey {
            source: Some(HOST_LABEL_SOURCE.to_owned()),
            key: HOST_LABEL_KEY.to_owned(),
        };
        let host = LabelExpression {
            key,
            operator: LabelOperator::Exists,
            values: Vec::new(),
        };

        // Node labels have no source prefix such as `k8s:`, so remove it from the selector's keys.
        let labels = labels
            .expressions
            .into_iter()
            .map(|expression| LabelExpression {
                key: LabelKey {
                    source: None,
                    ..expression.key
                },
                ..expression
            });
        Self {
            expressions: [host].into_iter().chain(labels).collect(),
        }
    }

    /// Returns the conditions on node labels if this selector chooses the nodes of a host policy.
    pub fn on_nodes(&self) -> Option<&[LabelExpression]> {
        let (LabelExpression { key, .. }, labels) = self.expressions.split_first()?;
        let is_host_label =
            key.source.as_deref() == Some(HOST_LABEL_SOURCE) && key.key == HOST_LABEL_KEY;
        is_host_label.then_some(labels)
    }

    /// Whether this selector makes a host policy apply to a node with the given labels.
    pub fn selects_node(&self, labels: &BTreeMap<String, String>) -> bool {
        let no_identity_labels = Labels::default();
        self.on_nodes().is_some_and(|expressions| {
            expressions
                .iter()
                .all(|expression| expression.holds_for_pod(&no_identity_labels, labels))
        })
    }

    /// Whether the selector matches the labels of a Kubernetes object. Source prefixes such as `k8s:`
    /// in its keys are ignored, so do not use this for the labels of a security identity.
    pub fn selects_object(&self, labels: &BTreeMap<String, String>) -> bool {
        self.expressions.iter().all(|expression| {
            let label = labels.get(&expression.key.key);
            let is_listed = label.is_some_and(|value| expression.values.contains(value));
            match expression.operator {
                LabelOperator::In => is_listed,
                LabelOperator::NotIn => !is_listed,
                LabelOperator::Exists => label.is_some(),
                LabelOperator::DoesNotExist => label.is_none(),
            }
        })
    }

    /// Whether `labels` satisfy every expression of the label selector.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.expressions
            .iter()
            .all(|expression| expression.holds(labels))
    }

    /// Whether the selector may match a pod of which only the cluster is known.
    pub fn may_select_in(&self, cluster: &ClusterName) -> bool {
        let labels = Labels::from_iter([Label::cluster(cluster)]);

        let expressions = self.expressions.iter();
        expressions
            .filter(|expression| expression.key.key == CLUSTER_LABEL)
            .all(|expression| expression.holds(&labels))
    }

    /// Returns the clusters in which the selector matches every pod, or `None` unless it selects by
    /// cluster alone. Every security identity has a label with the name of its cluster.
    pub fn whole_clusters(&self) -> Option<WholeClusters<'_>> {
        let expression = match &self.expressions[..] {
            [] => return Some(WholeClusters::All),
            [expression] => expression,
            _ => return None,
        };

        let LabelKey { source, key } = &expression.key;
        if key != CLUSTER_LABEL || source.as_ref().is_some_and(|source| source != "k8s") {
            return None;
        }
        match expression.operator {
            LabelOperator::Exists => Some(WholeClusters::All),
            LabelOperator::In => Some(WholeClusters::Named(&expression.values)),
            LabelOperator::NotIn => Some(WholeClusters::AllExcept(&expression.values)),
            LabelOperator::DoesNotExist => None,
        }
    }
}

/// The clusters in which a label selector matches every pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WholeClusters<'a> {
    All,
    Named(&'a [String]),
    AllExcept(&'a [String]),
}

/// A single requirement in a label selector, consisting of a key, an operator and values.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LabelExpression {
    pub key: LabelKey,
    pub operator: LabelOperator,
    /// The values that `In` and `NotIn` compare the label with. Empty for the other operators.
    #[serde(default)]
    pub values: Vec<String>,
}

impl LabelExpression {
    /// Whether `labels` satisfy this label selector expression.
    pub fn holds(&self, labels: &Labels) -> bool {
        self.holds_for_pod(labels, &BTreeMap::new())
    }

    /// Whether the condition holds for a pod. `labels` are the labels of the pod's identity, and
    /// `pod_labels` are the pod's Kubernetes labels that identities omit.
    pub fn holds_for_pod(&self, labels: &Labels, pod_labels: &BTreeMap<String, String>) -> bool {
        let LabelKey { source, key } = &self.key;
        let accepts_source =
            |label_source: &str| source.as_ref().is_none_or(|source| source == label_source);
        let label = match labels.get(key) {
            Some(label) if accepts_source(label.source()) => Some(label.value()),
            _ if accepts_source("k8s") => pod_labels.get(key).map(String::as_str),
            _ => None,
        };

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
        let (source, key) = text.split_once(':').unwrap_or(("any", text));
        let source = match source {
            "any" | "" => None,
            _ => Some(source.to_owned()),
        };
        Ok(Self {
            source,
            key: key.to_owned(),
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

    /// Returns the tier of a `ClusterNetworkPolicy` that has rules, and `None` for other policies.
    pub fn tier(&self) -> Option<Tier> {
        let first_rule = self.ingress.iter().chain(&self.egress).flatten().next()?;
        Some(first_rule.tiered?.tier)
    }
}

impl PolicyPeer {
    /// Returns a policy peer that matches a single IP address outside the mesh.
    pub fn address(address: IpAddr) -> Self {
        Self::Addresses {
            range: IpPrefix::host(address),
            except: Vec::new(),
            mesh: false,
        }
    }
}
