//! mTLS that the other end of a connection requires, and the CAs of all clusters.
//!
//! ```text
//! policy of the server: "clients need mTLS at port 80" ─► rule set of the server: ingress   (`resolution`)
//!                                                      └► rule set of each client: egress   (here)
//! ```
//!
//! - Likewise for an egress rule and its servers. So both proxies know before the first byte that a connection has TLS.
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

/// Keys that the rules of one namespace may add for a pod, and those of one cluster. A tenant's rule can select all pods of the mesh.
const MAX_KEYS: [usize; 2] = [1024, 8192];

#[derive(Clone, Debug, Default)]
pub(crate) struct Authentication {
    /// Of peers.
    rules: BTreeMap<ClusterName, Vec<AuthenticationRule>>,
    /// Of all clusters.
    bundles: BTreeMap<ClusterName, Arc<TrustDomain>>,
    /// The subjects of the rules that select pods of this node.
    selectors: SelectorCache,
    /// The first rule that was left out, as of the last [`Authentication::extend`].
    pub(super) problem: Option<Problem>,
}

/// A rule that selects a pod of this node.
struct Mirrored<'a> {
    rule: &'a AuthenticationRule,
    /// `None` for a clusterwide policy.
    namespace: Option<ObjectName>,
    /// The pods of its subject, and its ports. Each pair is a key.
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

    /// Follows a change of an identity. Returns whether a rule has other pods now.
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

    /// Adds to the rule sets of this node's pods what the other ends require. `room` is the number of free entries in the map.
    pub(super) fn extend(
        &mut self,
        merged: &mut BTreeMap<Subject, ResolvedPolicy>,
        policies: &BTreeMap<NamespacedName, Policy>,
        mut room: usize,
        context: &PolicyContext<'_>,
    ) {
        let own: Vec<_> = policies
            .values()
            .flat_map(|policy| policy.authentication_rules(&context.local.cluster))
            .collect();
        let of_peers = self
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
        let (mut added, mut used) = (BTreeMap::<_, [Vec<PolicyKey>; 2]>::new(), BTreeSet::new());
        self.problem = None;
        for (cluster, rules) in [(&context.local.cluster, &own)].into_iter().chain(of_peers) {
            let rules = rules
                .iter()
                .filter(|rule| pods.values().any(|labels| selects(rule, labels)));
            let mut rules: Vec<_> = rules
                .map(|rule| Mirrored::new(rule, &mut self.selectors, context))
                .collect();
            // So that a large rule cannot displace small ones.
            rules.sort_by_key(Mirrored::len);
            used.extend(rules.iter().map(|mirrored| &mirrored.rule.subject));
            for (identity, labels) in &pods {
                let selecting = rules
                    .iter()
                    .filter(|mirrored| selects(mirrored.rule, labels));
                if let Some(Mirrored { namespace, .. }) =
                    add_keys(selecting, added.entry(*identity).or_default())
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
                            limit: MAX_KEYS[0],
                        });
                }
            }
        }
        self.selectors.retain(&used);

        let mut counted = BTreeSet::new();
        for (subject, rule_sets) in merged.iter_mut().filter(|(subject, _)| !subject.is_host()) {
            let directions = [&mut rule_sets.ingress, &mut rule_sets.egress].into_iter();
            for (rules, keys) in directions.zip(added.get(&subject.identity).into_iter().flatten())
            {
                if keys.is_empty() {
                    continue;
                }
                let mut extended = rules.clone().unwrap_or_else(RuleSet::allowing_all);
                for key in keys {
                    extended.authenticate(*key);
                }
                // Other pods may keep the set as it was.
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
        // The apiserver appends this condition, and removes those on other namespaces.
        let namespace = rule
            .subject
            .expressions
            .iter()
            .rfind(|one| one.key.key == NAMESPACE_LABEL);
        Self {
            rule,
            namespace: namespace.and_then(|one| ObjectName::new(one.values.first()?).ok()),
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

/// Adds the keys of one cluster's rules to those of a pod for ingress and egress. Returns the first rule without room.
fn add_keys<'a, 'r>(
    rules: impl Iterator<Item = &'a Mirrored<'r>>,
    added: &mut [Vec<PolicyKey>; 2],
) -> Option<&'a Mirrored<'r>> {
    let (mut of_namespaces, mut of_cluster, mut left_out) = (BTreeMap::<_, usize>::new(), 0, None);
    for mirrored in rules {
        let (
            Mirrored {
                rule,
                namespace,
                pods,
                ports,
            },
            len,
        ) = (mirrored, mirrored.len());
        let of_namespace = of_namespaces.entry(namespace).or_default();
        if *of_namespace + len > MAX_KEYS[0] || of_cluster + len > MAX_KEYS[1] {
            left_out = left_out.or(Some(mirrored));
            continue;
        }
        (*of_namespace, of_cluster) = (*of_namespace + len, of_cluster + len);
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
