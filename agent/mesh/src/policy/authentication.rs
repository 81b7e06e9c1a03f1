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

use landbridge_bpf_maps::PolicyKey;
use landbridge_kvstore_schema::{
    AuthenticationRule, AuthenticationRules, ClusterName, Labels, NamespacedName, NumericIdentity, Policy,
    Selector, TrustBundle,
};

use super::proxy_rules::TrustDomain;
use super::resolution::ports;
use super::rule_sets::RuleSet;
use super::selector_cache::SelectorCache;
use super::{PolicyContext, ResolvedPolicy, Subject};
use crate::Problem;

/// Keys that the rules of one cluster may add for a pod.
const MAX_KEYS: usize = 8192;

#[derive(Clone, Debug, Default)]
pub(crate) struct Authentication {
    /// Of peers.
    rules: BTreeMap<ClusterName, Vec<AuthenticationRule>>,
    /// Of all clusters.
    bundles: BTreeMap<ClusterName, Arc<TrustDomain>>,
    /// The subjects of the rules that select pods of this node.
    selectors: SelectorCache,
    /// Whether a key was left out, as of the last [`Authentication::extend`].
    lacks_room: bool,
}

impl Authentication {
    pub(crate) fn set_rules(&mut self, peer: &ClusterName, record: Option<AuthenticationRules>) {
        let mut rules = record.unwrap_or_default().rules;
        for rule in &mut rules {
            rule.subject.expressions.extend(Selector::of_cluster(peer).expressions);
        }
        self.rules.insert(peer.clone(), rules);
        self.rules.retain(|_, rules| !rules.is_empty());
    }

    pub(crate) fn set_bundle(&mut self, cluster: &ClusterName, record: Option<TrustBundle>) {
        self.bundles.remove(cluster);
        let domain = record.map(|bundle| TrustDomain { cluster: cluster.clone(), cas: bundle.certificates });
        self.bundles.extend(domain.map(|domain| (cluster.clone(), Arc::new(domain))));
    }

    pub(crate) fn trust_domain(&self, cluster: &ClusterName) -> Option<&Arc<TrustDomain>> {
        self.bundles.get(cluster)
    }

    /// Follows a change of an identity. Returns whether a rule has other pods now.
    pub(super) fn set_labels(&mut self, identity: NumericIdentity, labels: Option<&Labels>) -> bool {
        self.selectors.update(identity, labels)
    }

    pub(super) fn clear_cache(&mut self) {
        self.selectors = SelectorCache::default();
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        self.lacks_room.then_some(Problem::TooManyAuthenticationRules)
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
        let of_peers = self.rules.iter().filter(|(peer, _)| context.peers.contains_key(peer));
        let clusters: Vec<_> = [&own].into_iter().chain(of_peers.map(|(_, rules)| rules)).collect();
        let (mut used, mut counted) = (BTreeSet::new(), BTreeSet::new());
        self.lacks_room = false;
        for (subject, rule_sets) in merged.iter_mut().filter(|(subject, _)| !subject.is_host()) {
            let Some(labels) = context.records.identities().get(&subject.identity) else { continue };
            let mut added = [Vec::new(), Vec::new()];
            for rules in &clusters {
                let selecting =
                    rules.iter().filter(|rule| rule.peers.iter().any(|peer| peer.selects(labels)));
                let selecting = selecting.inspect(|rule| _ = used.insert(&rule.subject));
                self.lacks_room |= !add_keys(selecting, &mut added, &mut self.selectors, context);
            }
            for (rules, keys) in [&mut rule_sets.ingress, &mut rule_sets.egress].into_iter().zip(added) {
                if keys.is_empty() {
                    continue;
                }
                let mut extended = rules.clone().unwrap_or_else(RuleSet::allowing_all);
                for key in keys {
                    extended.authenticate(key);
                }
                // Other pods may keep the set as it was.
                let cost = if counted.contains(&extended) { 0 } else { extended.len() };
                if cost > room {
                    self.lacks_room = true;
                    continue;
                }
                room -= cost;
                counted.insert(extended.clone());
                *rules = Some(extended);
            }
        }
        self.selectors.retain(&used);
    }
}

/// Adds the keys of one cluster's rules to those for ingress and egress. Returns whether all have room. Small rules come first, so
/// that a large one cannot displace them.
fn add_keys<'a>(
    rules: impl Iterator<Item = &'a AuthenticationRule>,
    added: &mut [Vec<PolicyKey>; 2],
    selectors: &mut SelectorCache,
    context: &PolicyContext<'_>,
) -> bool {
    let resolved = rules.map(|rule| {
        let mut pods = Vec::new();
        context.pods(&rule.subject, false, selectors, &mut pods);
        (rule.is_ingress, pods, ports(Some(&rule.ports)))
    });
    let (mut resolved, mut room): (Vec<_>, _) = (resolved.collect(), MAX_KEYS);
    resolved.sort_by_key(|(_, pods, ports)| pods.len() * ports.len());
    for (is_ingress, pods, ports) in resolved {
        let Some(rest) = room.checked_sub(pods.len() * ports.len()) else { return false };
        room = rest;
        let keys = pods.iter().flat_map(|&(kind, peer)| {
            ports.iter().map(move |port| PolicyKey { peer, kind: kind as u8, ..*port })
        });
        added[usize::from(is_ingress)].extend(keys);
    }
    true
}
