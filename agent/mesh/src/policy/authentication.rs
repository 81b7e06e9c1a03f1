//! Makes a local pod use mTLS when the policy of the pod that it talks to requires it, by mirroring
//! that requirement into the local pod's rules. Also tracks the CAs of all clusters.
//!
//! ```text
//! policy of the server: "clients need mTLS at port 80" ─► rule set of the server: ingress   (`resolution`)
//!                                                      └► rule set of each client: egress   (here)
//! ```
//!
//! - An egress rule is mirrored to its servers in the same way, so both proxies know before the
//!   first byte that a connection uses TLS.
//! - The mirrored policy keys allow no traffic, and use a small reserve in the policy map plus the
//!   entries that policies leave free.
//!   If a key is missing, the end of the connection that has the policy refuses the connection.
//! - A remote cluster's rule applies only to connections with the pods of that cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_bpf_maps::{PeerKind, PolicyKey};
use landbridge_kvstore_schema::{
    AuthenticationRule, AuthenticationRules, ClusterName, Labels, NumericIdentity, ObjectName,
    Policy, Selector, TrustBundle,
};

use super::budget::{Budget, SCAN_COST};
use super::proxy_rules::TrustDomain;
use super::resolution::ports;
use super::rule_sets::RuleSet;
use super::selector_cache::SelectorCache;
use super::{NAMESPACE_LABEL, PolicyContext, ResolvedPolicy, Subject};
use crate::{MapLimits, Problem};

/// Maximum number of policy keys that the mTLS rules of one namespace may add for a pod. The limit
/// exists because a tenant's rule can select all pods of the mesh.
const MAX_KEYS_PER_NAMESPACE: usize = 1024;
/// Maximum number of policy keys that the mTLS rules of one cluster may add for a pod.
const MAX_KEYS_PER_CLUSTER: usize = 8192;
/// At most an eighth of the room in the policy map is reserved for mirrored rules.
const RESERVE_DIVISOR: usize = 8;

#[derive(Clone, Debug, Default)]
pub(crate) struct Authentication {
    /// The mTLS rules that each remote cluster publishes.
    rules: BTreeMap<ClusterName, Vec<AuthenticationRule>>,
    /// The trust bundle of each cluster, including the local cluster.
    bundles: BTreeMap<ClusterName, Arc<TrustDomain>>,
    /// Caches which pods each mTLS rule applies to, for the rules that cover connections with pods
    /// of this node.
    selectors: SelectorCache,
    /// The pod selectors of those rules.
    mirrored_subjects: BTreeSet<Selector>,
    /// The problem to report if the last policy computation had to skip an mTLS rule.
    pub(super) problem: Option<Problem>,
}

/// A policy rule that requires mTLS between the policy's pods and a pod of this node.
struct Mirrored<'a> {
    rule: &'a AuthenticationRule,
    /// The namespace of the rule's policy, or `None` for a cluster-wide policy.
    namespace: Option<ObjectName>,
    /// The pods that the rule's policy applies to. Each combination of pod and port needs one
    /// policy map entry.
    pods: Vec<(PeerKind, u32)>,
    ports: Vec<PolicyKey>,
}

/// The policy map keys that make a local pod use mTLS with pods whose own policies require it.
#[derive(Default)]
struct MirroredKeys {
    ingress: Vec<PolicyKey>,
    egress: Vec<PolicyKey>,
}

/// The mirrored keys of the local pods, and the order in which the pods get room for them.
pub(super) struct MirrorPlan {
    keys: BTreeMap<NumericIdentity, MirroredKeys>,
    /// The namespaces that need the fewest entries come first.
    demands: Vec<Demand>,
}

/// The pods of one namespace, and the most policy map entries that mirroring can add for them.
#[derive(Default)]
struct Demand {
    subjects: Vec<Subject>,
    entries: usize,
}

impl MirrorPlan {
    /// Returns how many of `room` entries policies must leave free. Nothing is reserved for a
    /// namespace whose demand does not fit into the reserve.
    pub(super) fn reserved_entries(&self, room: usize) -> usize {
        let mut reserved = 0;
        for demand in &self.demands {
            if reserved + demand.entries <= room / RESERVE_DIVISOR {
                reserved += demand.entries;
            }
        }
        reserved
    }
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
        if let Some(bundle) = record {
            let domain = TrustDomain {
                cluster: cluster.clone(),
                cas: bundle.certificates,
            };
            self.bundles.insert(cluster.clone(), Arc::new(domain));
        }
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
        !self.selectors.update(identity, labels).is_empty()
    }

    /// Returns the selectors of the pods whose policies require mTLS with a pod of this node.
    pub(super) const fn mirrored_subjects(&self) -> &BTreeSet<Selector> {
        &self.mirrored_subjects
    }

    pub(super) fn clear_cache(&mut self) {
        self.selectors = SelectorCache::default();
    }

    /// Determines which keys this node's pods need in order to use mTLS wherever the policy of the
    /// pod at the other end requires it.
    pub(super) fn plan<'a>(
        &mut self,
        merged: &BTreeMap<Subject, ResolvedPolicy>,
        namespaces: &BTreeMap<&Subject, &str>,
        policies: impl Iterator<Item = &'a Policy>,
        context: &PolicyContext<'_>,
    ) -> MirrorPlan {
        let mut pods = BTreeMap::new();
        for subject in merged.keys().filter(|subject| !subject.is_host()) {
            if let Some(labels) = context.records.identities().get(&subject.identity) {
                pods.insert(subject.identity, labels);
            }
        }

        self.problem = None;
        let added_keys = self.mirrored_keys(&pods, policies, context);

        let mut demands = BTreeMap::<&str, Demand>::new();
        let mut counted_copies = BTreeSet::new();
        for (subject, rule_sets) in merged.iter().filter(|(subject, _)| !subject.is_host()) {
            let Some(pod_keys) = added_keys.get(&subject.identity) else {
                continue;
            };
            let namespace = namespaces[subject];
            let demand = demands.entry(namespace).or_default();
            demand.subjects.push(subject.clone());
            for (rules, keys) in [
                (&rule_sets.ingress, &pod_keys.ingress),
                (&rule_sets.egress, &pod_keys.egress),
            ] {
                let original = rules.as_ref().map(Arc::as_ptr);
                if !keys.is_empty() && counted_copies.insert((namespace, original, keys)) {
                    demand.entries += extended_len(rules.as_deref(), keys);
                }
            }
        }

        let mut demands: Vec<_> = demands.into_values().collect();
        demands.sort_by_key(|demand| demand.entries);
        MirrorPlan {
            keys: added_keys,
            demands,
        }
    }

    /// Finds the connections of the local `pods` for which the other pod's policy, in any cluster,
    /// requires mTLS. Returns the policy map keys that match these connections, by local identity.
    /// Records a problem if a rule is skipped because it needs too many keys.
    fn mirrored_keys<'a>(
        &mut self,
        pods: &BTreeMap<NumericIdentity, &Labels>,
        policies: impl Iterator<Item = &'a Policy>,
        context: &PolicyContext<'_>,
    ) -> BTreeMap<NumericIdentity, MirroredKeys> {
        let local_rules: Vec<_> = policies
            .flat_map(|policy| policy.authentication_rules(&context.local.cluster))
            .collect();
        let remote_rules = self
            .rules
            .iter()
            .filter(|(peer, _)| context.peers.contains_key(peer));
        let rules_by_cluster =
            std::iter::once((&context.local.cluster, &local_rules)).chain(remote_rules);

        let mut added_keys = BTreeMap::<_, MirroredKeys>::new();
        let mut used_selectors = BTreeSet::<&Selector>::new();
        for (cluster, rules) in rules_by_cluster {
            let relevant_rules = rules
                .iter()
                .filter(|rule| pods.values().any(|labels| selects(rule, labels)));
            let mut budgets = BTreeMap::<Option<ObjectName>, Budget>::new();
            let mut rules = Vec::new();
            for rule in relevant_rules {
                let namespace = namespace_of(rule);
                let budget = budgets
                    .entry(namespace.clone())
                    .or_insert_with(|| Budget::new(context.limits));
                let is_scanned = used_selectors.contains(&rule.subject);
                let scan_cost = if is_scanned { 1 } else { SCAN_COST };
                if budget.spend(scan_cost).is_some() {
                    let mirrored = Mirrored::new(rule, &mut self.selectors, context);
                    used_selectors.insert(&rule.subject);
                    let matches = mirrored.pods.len() + mirrored.ports.len();
                    if budget.spend_on_matches(matches).is_some() {
                        rules.push(mirrored);
                        continue;
                    }
                }
                self.problem
                    .get_or_insert_with(|| too_many_keys(namespace.as_ref(), cluster));
            }

            // Start with the rules that need the fewest policy map keys, so that one large rule
            // cannot use up the key limit.
            rules.sort_by_key(Mirrored::len);

            for (identity, labels) in pods {
                let pod_rules = rules
                    .iter()
                    .filter(|mirrored| selects(mirrored.rule, labels));
                let pod_keys = added_keys.entry(*identity).or_default();
                if let Some(skipped_rule) = add_keys(pod_rules, pod_keys) {
                    self.problem
                        .get_or_insert(too_many_keys(skipped_rule.namespace.as_ref(), cluster));
                }
            }
        }

        // Evict the cached pod selectors that no mTLS rule uses any more.
        self.selectors.retain(&used_selectors);
        self.mirrored_subjects = used_selectors.into_iter().cloned().collect();
        added_keys
    }

    /// Extends the rule sets of the local pods so that the traffic in `plan` requires mTLS.
    /// `room` is the number of free policy map entries. A rule set that would not fit stays
    /// unchanged, and a problem is recorded.
    pub(super) fn require_mtls(
        &mut self,
        merged: &mut BTreeMap<Subject, ResolvedPolicy>,
        plan: &MirrorPlan,
        mut room: usize,
        limits: MapLimits,
    ) {
        let initial_room = room;

        // Identical rule sets share their map entries, so each distinct set is counted once.
        let mut counted_sets = BTreeSet::<Arc<RuleSet>>::new();
        let mut extend = |rules: Option<&RuleSet>, keys: &[PolicyKey], budget: &mut Budget| {
            // Do not spend the budget on copies that cannot fit.
            if rules.is_some_and(|rules| rules.len() > initial_room) {
                return None;
            }
            budget.spend(extended_len(rules, keys))?;

            let mut extended_set = rules.cloned().unwrap_or_else(RuleSet::allowing_all);
            for key in keys {
                extended_set.authenticate(*key);
            }
            let extended_set = Arc::new(extended_set);

            // The extended rule set needs new map entries for all of its rules, because other
            // pods may still use the entries of the original set.
            if !counted_sets.contains(&extended_set) {
                room = room.checked_sub(extended_set.len())?;
                counted_sets.insert(Arc::clone(&extended_set));
            }
            Some(extended_set)
        };

        for demand in &plan.demands {
            let mut budget = Budget::new(limits);
            // Pods that share a rule set and need the same keys also share the extended copy.
            let mut copies = BTreeMap::<_, Option<Arc<RuleSet>>>::new();
            for subject in &demand.subjects {
                let pod_keys = &plan.keys[&subject.identity];
                let rule_sets = merged
                    .get_mut(subject)
                    .expect("the plan was made for these pods");
                for (rules, keys) in [
                    (&mut rule_sets.ingress, pod_keys.ingress.as_slice()),
                    (&mut rule_sets.egress, pod_keys.egress.as_slice()),
                ] {
                    if keys.is_empty() {
                        continue;
                    }

                    let copy = copies
                        .entry((rules.as_ref().map(Arc::as_ptr), keys))
                        .or_insert_with(|| extend(rules.as_deref(), keys, &mut budget));
                    match copy.as_ref() {
                        Some(copy) => *rules = Some(Arc::clone(copy)),
                        None => self.problem = Some(Problem::NoRoomForAuthentication),
                    }
                }
            }
        }
    }
}

/// Returns the maximum length of a rule set after `keys` are added. A pod without a rule set needs
/// one more entry, which allows all traffic.
fn extended_len(rules: Option<&RuleSet>, keys: &[PolicyKey]) -> usize {
    rules.map_or(1, RuleSet::len) + keys.len()
}

impl<'a> Mirrored<'a> {
    fn new(
        rule: &'a AuthenticationRule,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> Self {
        let mut pods = Vec::new();
        context.pods(&rule.subject, selectors, &mut pods);
        Self {
            rule,
            namespace: namespace_of(rule),
            pods,
            ports: ports(Some(&rule.ports)),
        }
    }

    fn len(&self) -> usize {
        self.pods.len() * self.ports.len()
    }
}

/// Recovers the namespace of a rule's policy from the last namespace expression in its pod selector.
/// The apiserver appends that expression, and removes expressions for other namespaces.
fn namespace_of(rule: &AuthenticationRule) -> Option<ObjectName> {
    let expression = rule
        .subject
        .expressions
        .iter()
        .rfind(|expression| expression.key.key == NAMESPACE_LABEL)?;
    ObjectName::new(expression.values.first()?).ok()
}

/// Returns the problem to report if the rules of a namespace in `cluster` need too many policy keys.
fn too_many_keys(namespace: Option<&ObjectName>, cluster: &ClusterName) -> Problem {
    let policies = match namespace {
        Some(name) => format!("namespace {name}"),
        None => "clusterwide policies".to_owned(),
    };
    Problem::TooManyAuthenticationRules {
        cluster: cluster.clone(),
        policies,
        limit: MAX_KEYS_PER_NAMESPACE,
    }
}

fn selects(rule: &AuthenticationRule, labels: &Labels) -> bool {
    rule.peers.iter().any(|peer| peer.selects(labels))
}

/// Adds the policy keys for one cluster's mTLS rules to a pod's ingress and egress keys. Returns
/// the first rule that is skipped because it exceeds the key limit of its namespace or cluster.
fn add_keys<'a, 'r>(
    rules: impl Iterator<Item = &'a Mirrored<'r>>,
    pod_keys: &mut MirroredKeys,
) -> Option<&'a Mirrored<'r>> {
    let mut keys_per_namespace = BTreeMap::<_, usize>::new();
    let mut cluster_keys = 0;
    let mut first_skipped_rule = None;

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
            first_skipped_rule = first_skipped_rule.or(Some(mirrored));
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
        // The mTLS rule comes from the other pod's policy, so reverse its direction: an ingress
        // rule there applies to the local pod's egress, and vice versa.
        if rule.is_ingress {
            pod_keys.egress.extend(keys);
        } else {
            pod_keys.ingress.extend(keys);
        }
    }
    first_skipped_rule
}
