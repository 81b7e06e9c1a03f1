//! Records for mTLS between workloads: which connections use mTLS, which CAs are trusted, and how a
//! node obtains certificates.
//!
//! ```text
//! policies ─► AuthenticationRules ─► copy in each peer ─► the other end of a connection expects mTLS, too
//! CA ───────► TrustBundle ─────────► copy in each peer ─► its proxies verify the pods of this cluster
//! agent ────► WorkloadRequests ────► apiserver ─────────► WorkloadCertificates
//! ```

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{LandbridgeRecord, folder, key};
use crate::{
    Area, CLUSTER_LABEL, ClusterName, Entity, KeyPrefix, LabelExpression, LabelKey, LabelOperator,
    Labels, LandbridgeKey, NamespacedName, ObjectName, Policy, PolicyPeer, PolicyPort, PolicyRule,
    Protocol, Selector,
};

const PEER_BUNDLES: &str = "peer-trust-bundles";
const PEER_RULES: &str = "peer-authentication-rules";

/// The name of a workload: `spiffe://<cluster>.landbridge.local/ns/<namespace>/sa/<service account>`.
///
/// Each cluster is a trust domain (SPIFFE ID, section 2.1). The path has the same format as in Istio.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpiffeId {
    cluster: ClusterName,
    namespace: ObjectName,
    /// The name of the service account. It is a plain string because the account name used for a
    /// Gateway is not a valid Kubernetes object name.
    account: String,
}

impl SpiffeId {
    fn new(cluster: ClusterName, namespace: &str, account: &str) -> Option<Self> {
        ObjectName::new(&account.replace('_', "-")).ok()?;
        Some(Self {
            cluster,
            namespace: ObjectName::new(namespace).ok()?,
            account: account.to_owned(),
        })
    }

    pub fn trust_domain(cluster: &ClusterName) -> String {
        format!("{cluster}.landbridge.local")
    }

    /// Returns the DNS name that encodes a numeric security identity in a workload certificate. The
    /// SPIFFE ID is not enough, because policies select identities, not service accounts.
    pub fn identity_name(cluster: &ClusterName, identity: u32) -> String {
        format!("identity-{identity}.{}", Self::trust_domain(cluster))
    }

    /// Derives a SPIFFE ID from the labels of a security identity. Returns `None` unless the labels
    /// include the cluster, namespace and service account.
    pub fn of(labels: &Labels) -> Option<Self> {
        let value = |key| labels.get(key).map(|label| label.value());
        let cluster = ClusterName::new(value(CLUSTER_LABEL)?).ok()?;
        Self::new(
            cluster,
            value("io.kubernetes.pod.namespace")?,
            value("io.cilium.k8s.policy.serviceaccount")?,
        )
    }

    /// Parses a SPIFFE ID. Returns `None` unless `uri` is valid and in `cluster`'s trust domain.
    pub fn parse(uri: &str, cluster: &ClusterName) -> Option<Self> {
        let path = uri
            .strip_prefix("spiffe://")?
            .strip_prefix(&Self::trust_domain(cluster))?;
        let (namespace, account) = path.strip_prefix("/ns/")?.split_once("/sa/")?;
        Self::new(cluster.clone(), namespace, account)
    }
}

impl fmt::Display for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            cluster,
            namespace,
            account,
        } = self;
        write!(
            f,
            "spiffe://{}/ns/{namespace}/sa/{account}",
            Self::trust_domain(cluster)
        )
    }
}

/// The CAs that sign a cluster's workload certificates. They are trusted only for the trust domain
/// of the cluster that publishes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrustBundle {
    /// The CA certificates in PEM format. The first CA signs new certificates.
    pub certificates: Vec<String>,
}

impl LandbridgeRecord for TrustBundle {}

impl TrustBundle {
    /// The maximum number of CAs in a bundle. A cluster normally has one CA, and two during rotation.
    pub const MAX_CERTIFICATES: usize = 4;
    pub const MAX_CERTIFICATE_BYTES: usize = 4 << 10;

    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["trust-bundle"])
    }

    /// Returns the store key of the local copy of a peer cluster's trust bundle.
    pub fn copy_key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[PEER_BUNDLES, peer.as_str()])
    }

    /// Returns the key prefix of the local copies of all peer clusters' trust bundles.
    pub fn copies() -> KeyPrefix {
        folder(Area::Local, PEER_BUNDLES)
    }
}

/// Describes connections that require mTLS. The rule does not allow any traffic. It only tells the
/// other end of a connection what a policy requires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuthenticationRule {
    /// The pods that the policy applies to.
    pub subject: Selector,
    /// Whether the pods that the policy selects are the servers of the mTLS connections, rather
    /// than the clients.
    pub is_ingress: bool,
    /// Selects the pods whose connections with the policy's own pods require mTLS.
    pub peers: Vec<Selector>,
    /// The TCP server ports on which mTLS is required.
    pub ports: Vec<PolicyPort>,
}

/// A cluster's mTLS rules that may select pods in other clusters. The record exists only if there
/// is at least one such rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthenticationRules {
    pub rules: Vec<AuthenticationRule>,
}

impl LandbridgeRecord for AuthenticationRules {}

impl AuthenticationRules {
    /// The maximum number of mTLS rules per cluster. Every agent in every peer cluster evaluates all
    /// of these rules.
    pub const MAX_RULES: usize = 1000;

    pub fn key() -> LandbridgeKey {
        key(Area::Shared, &["authentication-rules"])
    }

    /// Returns the store key of the local copy of a peer cluster's mTLS rules.
    pub fn copy_key(peer: &ClusterName) -> LandbridgeKey {
        key(Area::Local, &[PEER_RULES, peer.as_str()])
    }

    /// Returns the key prefix of the local copies of all peer clusters' mTLS rules.
    pub fn copies() -> KeyPrefix {
        folder(Area::Local, PEER_RULES)
    }
}

impl Selector {
    /// Selects all pods of a cluster.
    pub fn of_cluster(cluster: &ClusterName) -> Self {
        let key = LabelKey {
            source: Some("k8s".to_owned()),
            key: CLUSTER_LABEL.to_owned(),
        };
        let values = vec![cluster.to_string()];
        Self {
            expressions: vec![LabelExpression {
                key,
                operator: LabelOperator::In,
                values,
            }],
        }
    }
}

impl PolicyRule {
    /// Returns the ports at which the rule requires mTLS.
    ///
    /// A rule with a named port requires mTLS on all ports. Otherwise, a client that has not yet
    /// learned the port's number on a new pod would disagree with that pod about using mTLS.
    pub fn authenticated_ports(&self) -> Vec<PolicyPort> {
        if !self.requires_mtls {
            return Vec::new();
        }

        match &self.ports {
            Some(ports) if self.port_names.is_empty() => ports.clone(),
            _ => vec![PolicyPort {
                protocol: Protocol::Tcp,
                port: None,
                end_port: None,
            }],
        }
    }

    /// Returns label selectors for the pods that this policy rule matches at the other end of a
    /// connection. `cluster` is the policy's cluster.
    fn peer_pod_selectors(&self, cluster: &ClusterName) -> Vec<Selector> {
        self.own_peers()
            .unwrap_or(&[PolicyPeer::Entity(Entity::All)])
            .iter()
            .filter_map(|peer| match peer {
                PolicyPeer::Pods(selector) => Some(selector.clone()),
                PolicyPeer::Entity(Entity::All | Entity::ClusterMesh) => Some(Selector::default()),
                PolicyPeer::Entity(Entity::Cluster) => Some(Selector::of_cluster(cluster)),
                PolicyPeer::Entity(_) | PolicyPeer::Addresses { .. } => None,
            })
            .collect()
    }
}

impl Policy {
    /// Returns rules that describe which connections this policy requires mTLS for, so that the
    /// other ends of these connections use mTLS too. `cluster` is the policy's cluster.
    pub fn authentication_rules(
        &self,
        cluster: &ClusterName,
    ) -> impl Iterator<Item = AuthenticationRule> {
        let directions = [(true, &self.ingress), (false, &self.egress)].into_iter();
        let rules = directions.flat_map(|(is_ingress, rules)| {
            rules.iter().flatten().map(move |rule| (is_ingress, rule))
        });

        rules
            .filter(|(_, rule)| rule.requires_mtls)
            .map(|(is_ingress, rule)| AuthenticationRule {
                subject: self.subject.clone(),
                is_ingress,
                peers: rule.peer_pod_selectors(cluster),
                ports: rule.authenticated_ports(),
            })
    }
}

/// The workload certificates that a node's agent requests. The record has a short lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadRequests {
    /// The certificate requests, keyed by numeric identity.
    pub requests: BTreeMap<u32, WorkloadRequest>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadRequest {
    /// A pod on the requesting node that has the security identity to be certified.
    pub pod: NamespacedName,
    /// The certificate signing request (PKCS #10) in PEM format.
    pub request: String,
}

impl LandbridgeRecord for WorkloadRequests {}

impl WorkloadRequests {
    /// The maximum number of certificate requests per node record. The apiserver ignores the rest.
    pub const MAX_REQUESTS: usize = 256;

    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Workloads, &[node.as_str(), "requests"])
    }

    /// Returns the node name in a key that [`WorkloadRequests::key`] built.
    pub fn node_of(key: &str) -> Option<ObjectName> {
        let node = key
            .strip_prefix(Area::Workloads.prefix().as_str())?
            .strip_suffix("/requests")?;
        ObjectName::new(node).ok()
    }
}

/// The apiserver's response to a node's certificate signing requests ([`WorkloadRequests`]). The
/// record is attached to a short lease, so the store soon deletes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadCertificates {
    /// The store revision at which the agent wrote the certificate requests that this record
    /// answers.
    pub revision: i64,
    /// For each numeric identity, the certificate in PEM format or the reason why none was issued.
    pub certificates: BTreeMap<u32, Result<String, String>>,
}

impl LandbridgeRecord for WorkloadCertificates {}

impl WorkloadCertificates {
    pub fn key(node: &ObjectName) -> LandbridgeKey {
        key(Area::Workloads, &[node.as_str(), "certificates"])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_valid_only_in_the_trust_domain_of_its_cluster() {
        let paris = ClusterName::new("paris").unwrap();
        let own = "spiffe://paris.landbridge.local/ns/shop/sa/landbridge_gateway";
        assert_eq!(SpiffeId::parse(own, &paris).unwrap().to_string(), own);
        for other in [
            "spiffe://lyon.landbridge.local/ns/shop/sa/cart",
            "spiffe://paris.landbridge.local.example/ns/shop/sa/cart",
            "spiffe://paris.landbridge.local/ns/shop/sa/cart/more",
            "spiffe://paris.landbridge.local/ns/shop",
            "https://paris.landbridge.local/ns/shop/sa/cart",
        ] {
            assert_eq!(SpiffeId::parse(other, &paris), None, "{other}");
        }
    }

    #[test]
    fn earlier_agents_see_a_rule_that_allows_nothing() {
        let rule = PolicyRule {
            requires_mtls: true,
            ..PolicyRule::default()
        };
        let policy = Policy {
            ingress: Some(vec![rule]),
            ..Policy::default()
        };
        let mut record: serde_json::Value = serde_json::from_slice(&policy.encode()).unwrap();
        assert_eq!(Policy::decode("", &policy.encode()).unwrap(), policy);
        assert_eq!(
            record["ingress"][0]["authenticated"]["isAuthenticated"], true,
            "agents of other versions read the requirement under this name"
        );

        record["ingress"][0]
            .as_object_mut()
            .unwrap()
            .remove("authenticated")
            .unwrap();
        let earlier: Policy = serde_json::from_value(record).unwrap();
        assert_eq!(earlier.ingress.unwrap()[0].own_peers(), Some(&[][..]));
    }
}
