//! Applies the mTLS requirements of the other end of a connection to local pods, and tracks the CAs
//! of all clusters.
//!
//! ```text
//! policy of the server: "clients need mTLS at port 80" ─► rule set of the server: ingress   (`resolution`)
//!                                                      └► rule set of each client: egress   (here)
//! ```
//!
//! - An egress rule is mirrored to its servers in the same way, so both proxies know before the
//!   first byte that a connection uses TLS.
//! - These keys allow nothing, and get only the room that policies leave. If one is missing, the end with the policy refuses the
//!   connection.
//! - The rule of a peer counts only for connections with the pods of that peer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_bpf_maps::{PeerKind, PolicyKey};
use landbridge_kvstore_schema::{
    AuthenticationRule, AuthenticationRules, ClusterName, Labels, NamespacedName, NumericIdentity,
    ObjectName, Policy, Selector, TrustBundle,
};

use super::proxy_rules::TrustDomain;
use super::resolution::ports;
use super::rule_sets::RuleSet;
use super::selector_cache::SelectorCache;
use super::{NAMESPACE_LABEL, PolicyContext, ResolvedPolicy, Subject};
use crate::Problem;

/// Maximum number of keys that the mTLS rules of one namespace may add for a pod. The limit exists
/// because a tenant's rule can select all pods of the mesh.
const MAX_KEYS_PER_NAMESPACE: usize = 1024;
/// Maximum number of keys that the mTLS rules of one cluster may add for a pod.
const MAX_KEYS_PER_CLUSTER: usize = 8192;

#[derive(Clone, Debug, Default)]
pub(crate) struct Authentication {
    /// The mTLS rules that each remote cluster publishes.
    rules: BTreeMap<ClusterName, Vec<AuthenticationRule>>,
    /// The trust bundle of each cluster, including the local cluster.
    bundles: BTreeMap<ClusterName, Arc<TrustDomain>>,
    /// The cached subject selectors of the mTLS rules whose peers include pods of this node.
    selectors: SelectorCache,
    /// The problem for the first mTLS rule that was left out in the last
    /// [`Authentication::extend`].
    pub(super) problem: Option<Problem>,
}

/// An mTLS rule whose peers include a pod of this node.
struct Mirrored<'a> {
    rule: &'a AuthenticationRule,
    /// The namespace of the rule's policy, or `None` for a cluster-wide policy.
    namespace: Option<ObjectName>,
    /// The pods that the rule's subject selects. Each combination with a port becomes a key.
    pods: Vec<(PeerKind, u32)>,
    ports: Vec<PolicyKey>,
}

impl Authentication {
    pub(crate) fn set_rules(&mut self, peer: &ClusterName, record: Option<AuthenticationRules>) {
        let mut rules = record.unwrap_or_default().rules;
        for rule in &mut rules {
            rule.subject
                .expressions
                .extend(Selector::of_cluster(peer).expressions);
        }
        self.rules.insert(peer.clone(), rules);
        self.rules.retain(|_, rules| !rules.is_empty());
    }

    pub(crate) fn set_bundle(&mut self, cluster: &ClusterName, record: Option<TrustBundle>) {
        self.bundles.remove(cluster);
        let domain = record.map(|bundle| TrustDomain {
            cluster: cluster.clone(),
            cas: bundle.certificates,
        });
        self.bundles
            .extend(domain.map(|domain| (cluster.clone(), Arc::new(domain))));
    }

    pub(crate) fn trust_domain(&self, cluster: &ClusterName) -> Option<&Arc<TrustDomain>> {
        self.bundles.get(cluster)
    }

    /// Updates the labels of an identity. Returns whether the pods that a rule selects changed.
    pub(super) fn set_labels(
        &mut self,
        identity: NumericIdentity,
        labels: Option<&Labels>,
    ) -> bool {
        self.selectors.update(identity, labels)
    }

    pub(super) fn clear_cache(&mut self) {
        self.selectors = SelectorCache::default();
    }

    /// Adds the mTLS requirements of the other ends of connections to the rule sets of this node's
    /// pods. `room` is the number of free entries in the policy map.
    pub(super) fn extend(
        &mut self,
        merged: &mut BTreeMap<Subject, ResolvedPolicy>,
        policies: &BTreeMap<NamespacedName, Policy>,
        mut room: usize,
        context: &PolicyContext<'_>,
    ) {
        let local_rules: Vec<_> = policies
            .values()
            .flat_map(|policy| policy.authentication_rules(&context.local.cluster))
            .collect();
        let remote_rules = self
            .rules
            .iter()
            .filter(|(peer, _)| context.peers.contains_key(peer));
        let pods: BTreeMap<_, _> = (merged.keys().filter(|subject| !subject.is_host()))
            .filter_map(|subject| {
                Some((
                    subject.identity,
                    context.records.identities().get(&subject.identity)?,
                ))
            })
            .collect();

        let mut added_keys = BTreeMap::<_, [Vec<PolicyKey>; 2]>::new();
        let mut used_selectors = BTreeSet::new();
        self.problem = None;
        for (cluster, rules) in [(&context.local.cluster, &local_rules)]
            .into_iter()
            .chain(remote_rules)
        {
            let rules = rules
                .iter()
                .filter(|rule| pods.values().any(|labels| selects(rule, labels)));
            let mut rules: Vec<_> = rules
                .map(|rule| Mirrored::new(rule, &mut self.selectors, context))
                .collect();
            // Add small rules first, so that a large rule cannot displace them.
            rules.sort_by_key(Mirrored::len);
            used_selectors.extend(rules.iter().map(|mirrored| &mirrored.rule.subject));

            for (identity, labels) in &pods {
                let selecting = rules
                    .iter()
                    .filter(|mirrored| selects(mirrored.rule, labels));
                if let Some(Mirrored { namespace, .. }) =
                    add_keys(selecting, added_keys.entry(*identity).or_default())
                {
                    let policies = namespace
                        .as_ref()
                        .map_or("clusterwide policies".to_owned(), |name| {
                            format!("namespace {name}")
                        });
                    self.problem
                        .get_or_insert(Problem::TooManyAuthenticationRules {
                            cluster: cluster.clone(),
                            policies,
                            limit: MAX_KEYS_PER_NAMESPACE,
                        });
                }
            }
        }
        self.selectors.retain(&used_selectors);

        let mut counted = BTreeSet::new();
        for (subject, rule_sets) in merged.iter_mut().filter(|(subject, _)| !subject.is_host()) {
            let directions = [&mut rule_sets.ingress, &mut rule_sets.egress].into_iter();
            for (rules, keys) in
                directions.zip(added_keys.get(&subject.identity).into_iter().flatten())
            {
                if keys.is_empty() {
                    continue;
                }

                let mut extended = rules.clone().unwrap_or_else(RuleSet::allowing_all);
                for key in keys {
                    extended.authenticate(*key);
                }
                // Count the whole extended set, because other pods may still use the original.
                let cost = if counted.contains(&extended) {
                    0
                } else {
                    extended.len()
                };
                if cost > room {
                    self.problem = Some(Problem::NoRoomForAuthentication);
                    continue;
                }
                room -= cost;
                counted.insert(extended.clone());
                *rules = Some(extended);
            }
        }
    }
}

impl<'a> Mirrored<'a> {
    fn new(
        rule: &'a AuthenticationRule,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> Self {
        let mut pods = Vec::new();
        context.pods(&rule.subject, false, selectors, &mut pods);
        // The last namespace condition of the selector names the policy's namespace, because the
        // apiserver appends that condition and removes conditions on other namespaces.
        let namespace = rule
            .subject
            .expressions
            .iter()
            .rfind(|expression| expression.key.key == NAMESPACE_LABEL);
        Self {
            rule,
            namespace: namespace
                .and_then(|expression| ObjectName::new(expression.values.first()?).ok()),
            pods,
            ports: ports(Some(&rule.ports)),
        }
    }

    fn len(&self) -> usize {
        self.pods.len() * self.ports.len()
    }
}

fn selects(rule: &AuthenticationRule, labels: &Labels) -> bool {
    rule.peers.iter().any(|peer| peer.selects(labels))
}

/// Adds the policy keys for one cluster's mTLS rules to a pod's ingress and egress keys. Returns
/// the first rule that does not fit.
fn add_keys<'a, 'r>(
    rules: impl Iterator<Item = &'a Mirrored<'r>>,
    added: &mut [Vec<PolicyKey>; 2],
) -> Option<&'a Mirrored<'r>> {
    let mut keys_per_namespace = BTreeMap::<_, usize>::new();
    let mut cluster_keys = 0;
    let mut left_out = None;

    for mirrored in rules {
        let Mirrored {
            rule,
            namespace,
            pods,
            ports,
        } = mirrored;
        let key_count = mirrored.len();
        let namespace_keys = keys_per_namespace.entry(namespace).or_default();
        if *namespace_keys + key_count > MAX_KEYS_PER_NAMESPACE
            || cluster_keys + key_count > MAX_KEYS_PER_CLUSTER
        {
            left_out = left_out.or(Some(mirrored));
            continue;
        }
        *namespace_keys += key_count;
        cluster_keys += key_count;

        let keys = pods.iter().flat_map(|&(kind, peer)| {
            ports.iter().map(move |port| PolicyKey {
                peer,
                kind: kind as u8,
                ..*port
            })
        });
        added[usize::from(rule.is_ingress)].extend(keys);
    }
    left_out
}
