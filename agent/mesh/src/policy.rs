//! Converts policies to rule sets for the pods of this node.
//!
//! ```text
//! subject ───────────► identities of this node's pods ─────────┐
//! rules ─┬─ selectors ─► all identities with matching labels ──┼─► rule set per identity and direction
//!        └─ CIDRs ─────► numbers for CIDRs (`address_rules`) ──┘
//! ```
//!
//! A *subject* is a group of local pods with the same rules.
//!
//! - If no policy selects a pod in a direction, all traffic in that direction is allowed.
//!   Otherwise, traffic is allowed only if a rule allows it and no rule denies it.
//! - The rules of a `ClusterNetworkPolicy` are evaluated in order, before or after all others
//!   (`tiers`). They isolate no pod.
//! - Pods with the same rules share a rule set, even across directions.
//! - A pod whose labels are unknown gets empty rule sets, which allow nothing, because any policy
//!   may select it. The same applies if a policy that may select the pod cannot be decoded
//!   (`subject`) or does not fit into the maps (`maps::limits`), because that policy may deny what
//!   other policies allow. The pod's own node can still reach it.
//! - Selectors match pod labels. Nodes and external addresses have no labels, so rules select them
//!   by entity. External addresses can also be selected by CIDR.
//! - Each rule set has its own CIDRs in `IP_BLOCKS`, so that the policies of other pods do not
//!   affect it. A CIDR in a Kubernetes policy also selects pods and nodes.
//! - A rule that denies pods by label also denies pods with an unknown identity, in all clusters
//!   that it may select. The policy map then lists the known identities of these clusters.
//! - The node itself is an additional subject while a host policy selects it (`hosts`).
//! - An mTLS rule also adds entries to the rule sets of the pods at the other end of the connection
//!   (`authentication`).
//! - Named ports are resolved for each pod (`named_ports`).
//! - Selectors may use labels that are not part of identities. Pods that differ in such labels get
//!   separate rule sets, and rules match such peers by address (`peer_addresses`).
//! - The work that a namespace can cause is limited (`budget`). Policies that exceed the limit are
//!   treated like policies that do not fit into the maps.

mod address_rules;
mod admission;
mod aliased_blocks;
mod authentication;
mod budget;
pub(crate) mod cidr_identities;
mod explanation;
mod hosts;
pub(crate) mod identity_updates;
mod merger;
mod named_ports;
mod nearest_rule;
mod needed_records;
mod peer_addresses;
mod port_range;
mod proxy_rules;
mod receiver_rules;
mod requests;
mod resolution;
mod rule_sets;
mod selector;
mod selector_cache;
mod subject;
mod tiers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ptr;
use std::sync::Arc;

use landbridge_bpf_maps::{
    Address, Direction, Endpoint, KeyForms, PolicyEntry, PolicyKey, PolicySet, PolicyVerdict,
    RankedRule, identity,
};
use landbridge_kvstore_schema::{
    Alias, ClusterId, ClusterName, DnsPattern, Labels, LocalPod, NamedPort, NamespacedName,
    NumericIdentity, Policy, RecordError, Selector, Tier,
};

use crate::nodes::topology::Topology;
use crate::records::{IpOwner, Records, own_record};
use crate::{FullMap, LocalNode, MapContents, MapLimits, PolicyName, Problem};

pub use explanation::{DecidingRule, PolicyExplanation, PolicyLookup, PolicyMatch};
pub(crate) use hosts::HOST;
pub(crate) use identity_updates::EditedRules;
pub(crate) use landbridge_kvstore_schema::NAMESPACE_LABEL;
pub(crate) use named_ports::Subject;
pub use nearest_rule::NearestRule;
pub(crate) use nearest_rule::{is_of_namespace, port_text};
pub(crate) use needed_records::{NeededRecords, PolicyScope, RecordsByScope};
pub use proxy_rules::{
    Allowed, NameSelector, ProxiedPod, ProxyRuleSet, ProxyRules, RuleList, TrustDomain,
};
pub use requests::{HttpMatcher, Request, RequestTarget};

use admission::SectionCache;
use authentication::Authentication;
use budget::Budget;
use cidr_identities::CidrIdentities;
use explanation::ActivePolicies;
use merger::{MergeCache, Merger};
use named_ports::Receivers;
pub(crate) use rule_sets::{RuleMaps, hash};
use rule_sets::{RuleSet, RuleSets};
use selector_cache::SelectorCache;

/// Maximum number of addresses in a remote cluster that one selector or port name may resolve to.
/// Each address takes BPF map entries, and a remote cluster must not be able to fill the maps.
const MAX_ADDRESSES: usize = 4096;

/// All network policies of this cluster, and the rules compiled from them for this node's pods.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    records: BTreeMap<NamespacedName, Policy>,
    /// The original form of each policy whose peer pods must be matched by IP address instead of by
    /// identity. `records` holds a rewritten copy that lists the addresses.
    by_address: BTreeMap<NamespacedName, Policy>,
    /// The aliases of all peers.
    aliases: Vec<Alias>,
    /// The original form of each policy whose CIDRs were adapted to `aliases`. `records` and
    /// `by_address` hold the adapted form.
    without_aliases: BTreeMap<NamespacedName, Policy>,
    /// The problems that the last [`Policies::rule_sets_of`] call encountered while resolving
    /// policy selectors to the IPs of pods in remote clusters.
    peer_problems: Vec<Problem>,
    /// Policies that cannot be read, and the pods that they may select.
    unreadable: BTreeMap<NamespacedName, Selector>,
    /// The policies that have a rule with mTLS, so that a pass need not search all policies.
    with_mtls: BTreeSet<NamespacedName>,
    /// The node selectors of all host policies, including the policies that cannot be decoded.
    of_nodes: BTreeMap<NamespacedName, Selector>,
    /// The policies that did not fit into a BPF map during the last [`Policies::rule_sets_of`],
    /// each with the map that was full.
    without_room: BTreeMap<NamespacedName, FullMap>,
    /// A cache of policy rules whose selectors are resolved to the current identities, filled when
    /// a pod needs them.
    resolved: SectionCache,
    /// A cache of the merged rule sets of each namespace.
    merged: BTreeMap<String, MergeCache>,
    /// The IP families of local pods ([`PolicyContext::pod_families`]) for which the rules in
    /// `resolved` were computed.
    pod_families: IpFamilies,
    /// A cache of the identities that each label selector in the resolved policy rules matches.
    selectors: SelectorCache,
    /// A cache of the candidate identities for each selector that also tests labels outside of
    /// security identities. The pods with these identities must still be checked individually.
    selectors_by_address: SelectorCache,
    /// A cache of the policies that select each group of local pods. A node has few such groups,
    /// but a cluster may have many policies.
    selected: BTreeMap<Subject, SelectedPolicies>,
    /// The policies that have changed since they were last matched against the local pods.
    changed: BTreeSet<NamespacedName>,
    /// Maps each local pod to the group of pods that share its rules, as of the last
    /// [`Policies::rule_sets_of`].
    subjects: BTreeMap<NamespacedName, Subject>,
    /// The resolved policies that currently apply to each group of local pods.
    active: BTreeMap<Subject, ActivePolicies>,
    /// The ports of destination pods that egress rules refer to by name.
    receivers: Receivers,
    /// The security identities assigned to the CIDRs that the rules of this node's pods refer to.
    pub(crate) cidr_identities: CidrIdentities,
    pub(crate) authentication: Authentication,
    rule_sets: RuleSets,
    /// The rule sets of each group of local pods, as of the last [`Policies::rule_sets_of`].
    assigned: BTreeMap<Subject, EndpointRules>,
    /// How many entries [identity updates](identity_updates) may still add to the policy map.
    spare_entries: usize,
    /// The identities that the policy map lists for each cluster, so that the datapath can tell
    /// them from unknown identities. A cluster has this list only if a rule denies its unknown
    /// pods.
    known: BTreeMap<ClusterName, BTreeSet<u32>>,
}

/// The policies that select a group of local pods, including policies that cannot be decoded.
/// `labels` holds the identity labels of these pods.
#[derive(Clone, Debug)]
struct SelectedPolicies {
    labels: Labels,
    names: BTreeSet<NamespacedName>,
}

/// A policy's ingress and egress rules, with selectors resolved to identities. A direction is `None`
/// if the policy has no rules for it.
#[derive(Clone, Debug, Default)]
struct ResolvedPolicy {
    ingress: Option<Arc<RuleSet>>,
    egress: Option<Arc<RuleSet>>,
    /// Whether ingress traffic that no rule denies is allowed. See
    /// [`Policy::ingress_default_allow`].
    ingress_default_allow: bool,
    /// Whether egress traffic that no rule denies is allowed. See [`Policy::egress_default_allow`].
    egress_default_allow: bool,
    /// The tier of a `ClusterNetworkPolicy`. It is `None` for other policies, and after merging.
    tier: Option<Tier>,
    /// Whether this denies all traffic in place of a policy that is unreadable or too large.
    is_blocking: bool,
}

/// A set of IP families.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IpFamilies {
    pub(crate) ipv4: bool,
    pub(crate) ipv6: bool,
}

/// The mesh state against which policies are resolved: clusters, identities, pods and backends.
pub(crate) struct PolicyContext<'a> {
    pub(crate) local: &'a LocalNode,
    /// The pods of the local cluster, by namespace and name.
    pub(crate) pods: &'a BTreeMap<NamespacedName, LocalPod>,
    pub(crate) records: &'a Records,
    /// The node, identity, IP and service records of each remote cluster.
    pub(crate) peers: BTreeMap<&'a ClusterName, &'a Records>,
    /// The remote clusters of which the node may lack pods, because it has not read them all.
    pub(crate) partly_read: BTreeSet<&'a ClusterName>,
    pub(crate) topology: &'a Topology,
    /// The backend addresses of each service that a policy rule [refers to](Policies::refer_to).
    pub(crate) backends: BTreeMap<&'a NamespacedName, BTreeSet<IpAddr>>,
    /// The global services among these, each with a cluster whose backends the node has not read.
    pub(crate) unread_backends: Vec<(NamespacedName, ClusterName)>,
    /// Whether pods of this node have IPv4 and IPv6 addresses.
    pub(crate) pod_families: IpFamilies,
    pub(crate) limits: MapLimits,
}

impl<'a> PolicyContext<'a> {
    /// Returns the store records of each cluster, starting with the local cluster.
    fn all_records(&self) -> impl Iterator<Item = (&'a ClusterName, &'a Records)> {
        let peers = self
            .peers
            .iter()
            .map(|(cluster, records)| (*cluster, *records));
        std::iter::once((&self.local.cluster, self.records)).chain(peers)
    }
}

/// The IDs of a pod's ingress and egress rule sets, with hints that speed up rule lookups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EndpointRules {
    pub(crate) ingress: PolicySet,
    pub(crate) egress: PolicySet,
    /// A bitmap of the port prefix lengths that the pod's rules use, as in
    /// [`Endpoint::port_prefixes`](landbridge_bpf_maps::Endpoint::port_prefixes).
    pub(crate) port_prefixes: u16,
    pub(crate) ingress_unused_forms: KeyForms,
    pub(crate) egress_unused_forms: KeyForms,
}

impl Policies {
    /// Lets the rule sets that a previous agent has left in the `actual` maps keep their IDs.
    pub(crate) fn inherit_rule_sets(&mut self, actual: &MapContents) {
        self.rule_sets = RuleSets::inheriting(actual);
    }

    /// Returns the desired value of one entry of a rule set in the policy map.
    pub(crate) fn entry(&self, key: &PolicyKey) -> Option<PolicyEntry> {
        self.rule_sets.entry(key)
    }

    /// Whether any rule lists the addresses of pods, which count only if their node is known.
    pub(crate) fn has_address_rules(&self) -> bool {
        !self.by_address.is_empty() || self.receivers.has_any_addresses()
    }

    /// Returns the identity, named ports and labels from which the last [`Policies::rule_sets_of`]
    /// call computed a pod's policy rules.
    pub(crate) fn subject(&self, pod: &NamespacedName) -> Option<&Subject> {
        self.subjects.get(pod)
    }

    /// Returns the L7 and mTLS rules that the proxy enforces, together with the pods in `endpoints`
    /// that use these rules. The fields that describe the clusters are empty.
    pub(crate) fn proxy_rules(&self, endpoints: &BTreeMap<Address, Endpoint>) -> ProxyRules {
        let rule_sets = self.rule_sets.for_proxy();
        let pods = endpoints.iter().map(|(address, pod)| {
            let is_audited = pod.flags & Endpoint::AUDIT != 0;
            (
                (*address).into(),
                ProxiedPod {
                    tag: pod.tag(),
                    identity: pod.identity,
                    ingress: pod.ingress.0,
                    egress: pod.egress.0,
                    is_audited,
                },
            )
        });
        let pods = pods.filter(|(_, pod)| {
            rule_sets.contains_key(&pod.ingress) || rule_sets.contains_key(&pod.egress)
        });

        ProxyRules {
            pods: pods.collect(),
            rule_sets,
            ..ProxyRules::default()
        }
    }

    /// Returns the L7 and mTLS rules of a rule set, which the proxy enforces, or `None` if there
    /// are no such rules.
    pub(crate) fn for_proxy(&self, set: PolicySet) -> Option<ProxyRuleSet> {
        self.rule_sets.find(set)?.for_proxy()
    }

    /// Returns whether a rule set allows DNS queries for `name`, or `None` if it has no DNS rules.
    pub(crate) fn allows_query(&self, set: PolicySet, name: &str) -> Option<bool> {
        self.rule_sets.find(set)?.allows_query(name)
    }

    /// Returns the IDs of the `toFQDNs` selectors in a rule set that match a DNS name. Policy map
    /// keys use these IDs in place of a security identity.
    pub(crate) fn matching_selectors(&self, set: PolicySet, name: &str) -> Vec<u32> {
        self.rule_sets
            .find(set)
            .into_iter()
            .flat_map(|rules| &rules.selectors)
            .filter(|selector| selector.matches(name))
            .map(proxy_rules::number_of)
            .collect()
    }

    /// Looks up a `toFQDNs` selector of a rule set by the ID that represents it in the policy map.
    pub(crate) fn selector(&self, set: PolicySet, number: u32) -> Option<&DnsPattern> {
        self.rule_sets
            .find(set)?
            .selectors
            .iter()
            .find(|selector| proxy_rules::number_of(selector) == number)
    }

    /// Whether adding, removing or changing a pod may affect egress rules that use named ports.
    pub(crate) fn depend_on(
        &self,
        cluster: &ClusterName,
        identity: NumericIdentity,
        ports: &[NamedPort],
    ) -> bool {
        !self.receivers.knows(cluster, identity, ports)
    }

    /// Whether any policy rule selects the backends of the given service.
    pub(crate) fn refer_to(&self, service: &NamespacedName) -> bool {
        self.by_address
            .values()
            .any(|policy| peer_addresses::refer_to(policy, service))
    }

    /// Whether a policy rule needs the IP of a pod in this cluster, because the rule selects the
    /// pod by labels outside its security identity. `labels` are the labels of that identity.
    pub(crate) fn need_address_of(&self, labels: &Labels, pod: &LocalPod) -> bool {
        self.by_address
            .values()
            .any(|policy| peer_addresses::include(policy, labels, pod))
    }

    /// Whether a policy that matches pods by IP address depends on a given pod of a remote cluster.
    /// `labels` are the labels of the pod's identity.
    pub(crate) fn need_remote_address(&self, labels: &Labels, owner: &IpOwner) -> bool {
        self.by_address
            .values()
            .any(|policy| peer_addresses::depend_on(policy, labels, owner))
    }

    /// Whether compiling the policies needs the labels of a security identity. It does if a local
    /// pod has the identity, or if a rule may have to list the IPs of pods with the identity.
    pub(crate) fn need_labels_of(&self, identity: NumericIdentity, labels: &Labels) -> bool {
        self.subjects
            .values()
            .any(|subject| subject.identity == identity)
            || self
                .by_address
                .values()
                .any(|policy| peer_addresses::may_include(policy, labels))
    }

    /// Whether egress rules depend on the addresses of the pods in a cluster.
    pub(crate) fn depend_on_addresses(&self, cluster: &ClusterName) -> bool {
        self.receivers.has_addresses(cluster)
    }

    /// Updates the labels of an identity of `cluster`; `None` means that the identity was deleted.
    /// Returns whether the policies have to be compiled again.
    ///
    /// If `edited_rules` is given, the compiled rules are up to date. Where possible, they are then
    /// [edited in place](identity_updates), and the changed keys are added to `edited_rules`.
    pub(crate) fn set_labels(
        &mut self,
        cluster: &ClusterName,
        identity: NumericIdentity,
        labels: Option<&Labels>,
        edited_rules: Option<&mut EditedRules>,
    ) -> bool {
        self.selectors_by_address.update(identity, labels);
        let changed_selectors = self.selectors.update(identity, labels);
        let has_named_ports = self.receivers.contains(cluster, identity);
        if has_named_ports || !changed_selectors.is_empty() {
            self.resolved.clear();
        }

        let affects_mtls = self.authentication.set_labels(identity, labels);
        if affects_mtls || has_named_ports || self.known.contains_key(cluster) {
            return true;
        }
        if changed_selectors.is_empty() {
            return false;
        }

        let edited =
            edited_rules.and_then(|rules| self.edit_rules(identity, &changed_selectors, rules));
        edited.is_none()
    }

    /// Schedules a rescan of the named ports in `cluster`. Call this after a change to a store
    /// record that policy rules [depend on](Self::depend_on), such as a pod with named ports.
    pub(crate) fn note_cluster(&mut self, cluster: &ClusterName) {
        self.receivers.note_cluster(cluster);
    }

    /// Adds or updates a policy from its store record, or deletes the policy if `value` is `None`.
    ///
    /// # Errors
    /// [`RecordError`] if the policy cannot be decoded. All pods that it may select are then blocked
    /// until its record changes.
    pub(crate) fn apply(
        &mut self,
        name: NamespacedName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        self.resolved.remove(&name);
        self.unreadable.remove(&name);
        self.with_mtls.remove(&name);
        self.without_aliases.remove(&name);
        if self.by_address.remove(&name).is_some() {
            self.selectors_by_address = SelectorCache::default();
        }
        self.changed.insert(name.clone());

        let applied = own_record(&mut self.records, name.clone(), key, value).inspect_err(|_| {
            let subject = subject::of_unreadable(&name, key, value.unwrap_or_default());
            self.unreadable.insert(name.clone(), subject);
        });
        self.note_host_policy(&name);
        applied?;

        let Some(policy) = self.records.get(&name) else {
            return Ok(());
        };
        if peer_addresses::rules(policy).any(|rule| rule.requires_mtls) {
            self.with_mtls.insert(name.clone());
        }
        if peer_addresses::are_needed(policy) {
            self.by_address.insert(name.clone(), policy.clone());
        }

        self.adapt_to_aliases(name);
        Ok(())
    }

    /// Sets the aliases of all peers, on which the meaning of CIDRs in rules depends.
    pub(crate) fn set_aliases(&mut self, aliases: Vec<Alias>) {
        if aliases == self.aliases {
            return;
        }
        self.aliases = aliases;

        let names: Vec<_> = self.records.keys().cloned().collect();
        for name in names {
            self.adapt_to_aliases(name);
        }
    }

    /// Replaces a policy with the form that suits the current aliases.
    fn adapt_to_aliases(&mut self, name: NamespacedName) {
        let saved = self.without_aliases.remove(&name);
        let current = self
            .by_address
            .get(&name)
            .or_else(|| self.records.get(&name));
        let Some(original) = saved.as_ref().or(current) else {
            return;
        };

        let policy = if let Some(adapted) = aliased_blocks::with_aliases(original, &self.aliases) {
            self.without_aliases.insert(name.clone(), original.clone());
            adapted
        } else if let Some(original) = saved {
            original
        } else {
            return;
        };

        if let Some(unresolved) = self.by_address.get_mut(&name) {
            unresolved.clone_from(&policy);
        }
        self.records.insert(name.clone(), policy);
        self.resolved.remove(&name);
        self.changed.insert(name);
    }

    /// Forgets the resolved rules, because the clusters that are read completely have changed.
    pub(crate) fn clear_resolved_rules(&mut self) {
        self.resolved.clear();
    }

    /// Clears all caches that are derived from cluster records.
    pub(crate) fn clear_caches(&mut self) {
        self.resolved.clear();
        self.authentication.clear_cache();
        self.selectors = SelectorCache::default();
        self.selectors_by_address = SelectorCache::default();
        self.receivers = Receivers::default();
    }

    /// Compiles the policies into rule sets for `pods` and for the node itself. Returns the rule
    /// set IDs of each group of pods that share their rules, and the BPF map entries.
    ///
    /// A pod with unknown labels gets empty rule sets, which allow nothing.
    pub(crate) fn rule_sets_of(
        &mut self,
        pods: &BTreeMap<NamespacedName, LocalPod>,
        context: &PolicyContext<'_>,
    ) -> (BTreeMap<Subject, EndpointRules>, RuleMaps) {
        self.peer_problems.clear();

        // Find the policies that select each group of pods, and resolve their rules.
        self.update_subjects(pods, context);
        let no_labels = Labels::default();
        let subjects = self.subjects_with_labels(context.records, &no_labels);
        self.update_selected(&subjects);
        let unresolved = self.resolve_peer_addresses(context);
        self.refresh_caches(context);
        let ranks = self.admit_policies(&unresolved, context);

        // Merge the policies of each group of pods, and assign IDs to the resulting rule sets and
        // their CIDRs. The work spent on merging is limited, so the cheapest groups go first.
        let mut cheapest_first: Vec<&Subject> = subjects.keys().collect();
        cheapest_first.sort_by_cached_key(|&subject| ranks.get(subject).copied());
        let merged = self.merge_within_limits(cheapest_first.into_iter(), context);
        let used_sets = distinct_rule_sets(merged.values());
        self.cidr_identities =
            CidrIdentities::new(used_sets.values().flat_map(|rules| rules.cidrs()).collect());
        self.rule_sets.assign(used_sets.values().copied().cloned());

        let ids: BTreeMap<_, _> = used_sets
            .iter()
            .map(|(pointer, rules)| (*pointer, self.rule_sets.get(rules)))
            .collect();
        self.assigned = merged
            .iter()
            .map(|(subject, rules)| (subject.clone(), Self::endpoint_rules(rules, &ids)))
            .collect();
        let mut rule_maps = self.rule_sets.entries();
        self.add_known_identities(&mut rule_maps.policy, context);
        self.spare_entries =
            identity_updates::spare_entries(rule_maps.policy.len(), context.limits);
        (self.assigned.clone(), rule_maps)
    }

    /// Groups the local pods by the properties that determine their policy rules. The node itself
    /// forms an additional group if a host policy selects it.
    fn update_subjects(
        &mut self,
        pods: &BTreeMap<NamespacedName, LocalPod>,
        context: &PolicyContext<'_>,
    ) {
        let selectors = self
            .records
            .values()
            .map(|policy| &policy.subject)
            .chain(self.unreadable.values());
        self.subjects = named_ports::subjects(pods, self.records.values(), selectors);
        self.subjects.extend(
            self.host_subject(context)
                .map(|subject| (HOST.clone(), subject)),
        );
    }

    /// Returns the labels that make up the security identity of each group of local pods, or `None`
    /// where they are not known yet. The group that represents the node gets `host_labels`.
    fn subjects_with_labels<'a>(
        &self,
        records: &'a Records,
        host_labels: &'a Labels,
    ) -> BTreeMap<Subject, Option<&'a Labels>> {
        let mut subjects = BTreeMap::new();
        for subject in self.subjects.values() {
            let labels = if subject.is_host() {
                Some(host_labels)
            } else {
                records.identities().get(&subject.identity)
            };
            subjects.insert(subject.clone(), labels);
        }
        subjects
    }

    /// Drops all cached rules if the named ports of destination pods or the local IP families have
    /// changed.
    fn refresh_caches(&mut self, context: &PolicyContext<'_>) {
        let used_policies: BTreeSet<_> = self
            .selected
            .values()
            .flat_map(|selected| &selected.names)
            .collect();
        let used_policies = used_policies
            .into_iter()
            .filter_map(|name| self.records.get(name));

        let has_other_receivers = self.receivers.update(used_policies, context);
        let has_other_families =
            std::mem::replace(&mut self.pod_families, context.pod_families) != context.pod_families;
        if has_other_receivers || has_other_families {
            self.resolved.clear();
        }
    }

    /// Replaces the parts of policy rules that security identities cannot express, such as
    /// references to services, with the IP addresses that they currently match.
    ///
    /// Returns the policies for which this exceeds the budget of their namespace.
    fn resolve_peer_addresses(&mut self, context: &PolicyContext<'_>) -> BTreeSet<NamespacedName> {
        // The policies of pods on other nodes must not use up the budget that local pods need.
        let mut policies: Vec<_> = self.by_address.iter().collect();
        policies.sort_by_cached_key(|&(name, policy)| {
            let is_local = self
                .selected
                .values()
                .any(|selected| selected.names.contains(name));
            (!is_local, budget::length_of(peer_addresses::rules(policy)))
        });

        let mut budgets = BTreeMap::<Option<String>, Budget>::new();
        let mut unresolved = BTreeSet::new();
        for (name, policy) in policies {
            let budget = budgets
                .entry(budget::namespace_of(name))
                .or_insert_with_key(|namespace| {
                    Budget::for_policies_of(namespace.as_deref(), context.limits)
                });
            let Some((resolved, problem)) = peer_addresses::with_addresses(
                name,
                policy,
                &mut self.selectors_by_address,
                budget,
                context,
            ) else {
                // Release the addresses that an earlier pass may have resolved.
                self.records.insert(name.clone(), policy.clone());
                self.resolved.remove(name);
                unresolved.insert(name.clone());
                continue;
            };

            self.peer_problems.extend(problem);
            if self.records.get(name) != Some(&resolved) {
                self.records.insert(name.clone(), resolved);
                self.resolved.remove(name);
            }
        }
        unresolved
    }

    /// Returns the IDs under which a policy's ingress and egress rules are stored in the BPF policy
    /// map, with bitmaps that let the datapath skip lookups that cannot match.
    fn endpoint_rules(
        policy: &ResolvedPolicy,
        ids: &BTreeMap<*const RuleSet, PolicySet>,
    ) -> EndpointRules {
        let ingress = policy.ingress.as_deref();
        let egress = policy.egress.as_deref();
        let id_of = |rules: &RuleSet| ids[&ptr::from_ref(rules)];
        EndpointRules {
            ingress: ingress.map_or(PolicySet::NOT_ENFORCED, id_of),
            egress: egress.map_or(PolicySet::NOT_ENFORCED, id_of),
            port_prefixes: policy
                .rule_sets()
                .fold(0, |prefixes, rules| prefixes | rules.port_prefixes()),
            ingress_unused_forms: ingress.map_or(KeyForms::ALL, RuleSet::unused_forms),
            egress_unused_forms: egress.map_or(KeyForms::ALL, RuleSet::unused_forms),
        }
    }

    /// Merges the policies of each group of local pods, and blocks the groups whose rules do not
    /// fit into the maps.
    fn merge_within_limits<'a>(
        &mut self,
        subjects: impl Iterator<Item = &'a Subject>,
        context: &PolicyContext<'_>,
    ) -> BTreeMap<Subject, ResolvedPolicy> {
        let limits = context.limits;
        let policy_map = full_policy_map(limits.policy);
        let cidr_map = FullMap {
            name: "cidrs",
            size: limits.cidrs,
        };

        let namespaces = namespaces_of(&self.subjects);
        let mut mergers = BTreeMap::<&str, Merger>::new();
        let mut results = Vec::new();
        for subject in subjects {
            let namespace = namespaces[subject];
            let merger = mergers.entry(namespace).or_insert_with(|| {
                Merger::new(limits, self.merged.remove(namespace).unwrap_or_default())
            });
            results.push((subject, merger.merge(self.active.get(subject))));
        }
        self.merged = mergers
            .into_iter()
            .map(|(namespace, merger)| (namespace.to_owned(), merger.into_cache()))
            .collect();

        let mut merged = BTreeMap::new();
        for (subject, rules) in results {
            merged.insert(
                subject.clone(),
                rules.unwrap_or_else(|| self.block(subject, policy_map)),
            );
        }

        // Block the pods whose policy CIDRs do not fit into the CIDR map.
        for subject in
            self.without_room_of(&merged, |rules| rules.cidrs().len(), limits.policy_cidrs())
        {
            merged.insert(subject.clone(), self.block(&subject, cidr_map));
        }

        // Both ends of a connection must know that it uses mTLS. For each rule that requires mTLS,
        // the local pods at the other end need entries too.
        let mtls_plan = self.authentication.plan(
            &merged,
            &namespaces_of(&self.subjects),
            self.with_mtls
                .iter()
                .filter_map(|name| self.records.get(name)),
            context,
        );

        // Block the pods whose rules do not fit into the policy map.
        let room = room_for_rules(&merged, context);
        let unreserved_room = room - mtls_plan.reserved_entries(room);
        for subject in self.without_room_of(&merged, RuleSet::len, unreserved_room) {
            merged.insert(subject.clone(), self.block(&subject, policy_map));
        }

        self.merged.values_mut().for_each(MergeCache::evict_unused);

        // Equal rule sets share their map entries, even across namespaces.
        let used_sets: BTreeSet<&RuleSet> =
            distinct_rule_sets(merged.values()).into_values().collect();
        let used_entries: usize = used_sets.into_iter().map(RuleSet::len).sum();
        self.authentication.require_mtls(
            &mut merged,
            &mtls_plan,
            room.saturating_sub(used_entries),
            limits,
        );
        merged
    }

    /// Returns the groups of local pods whose ingress or egress rules [do not
    /// fit](rule_sets::without_room) into a BPF map with `limit` entries.
    fn without_room_of(
        &self,
        merged: &BTreeMap<Subject, ResolvedPolicy>,
        size: impl Fn(&RuleSet) -> usize,
        limit: usize,
    ) -> Vec<Subject> {
        let mut by_namespace = BTreeMap::<&str, Vec<&ResolvedPolicy>>::new();
        for (pod, subject) in &self.subjects {
            by_namespace
                .entry(pod.namespace.as_str())
                .or_default()
                .push(&merged[subject]);
        }
        let mut rule_sets = Vec::new();
        for (namespace, policies) in by_namespace {
            let distinct = distinct_rule_sets(policies.into_iter());
            rule_sets.extend(distinct.into_values().map(|rules| (namespace, rules)));
        }

        let without_room = rule_sets::without_room(&rule_sets, size, limit);
        let mut left_out = distinct_rule_sets(merged.values());
        left_out.retain(|_, rules| without_room.contains(*rules));
        let is_without_room = |(_, rules): &(_, &ResolvedPolicy)| {
            rules
                .rule_sets()
                .any(|rules| left_out.contains_key(&ptr::from_ref(rules)))
        };
        merged
            .iter()
            .filter(is_without_room)
            .map(|(subject, _)| subject.clone())
            .collect()
    }

    /// Adds the known security identities of each cluster that a deny rule applies to into the
    /// policy map. Deny rules fail closed: they match every identity that is not listed, including
    /// those left out because the map is full.
    fn add_known_identities(
        &mut self,
        entries: &mut BTreeMap<PolicyKey, PolicyEntry>,
        context: &PolicyContext<'_>,
    ) {
        self.known.clear();
        for (cluster, records) in denied_clusters(entries.keys(), context) {
            let room = context.limits.policy.saturating_sub(entries.len());
            let known: BTreeSet<u32> = records
                .identities()
                .keys()
                .take(room)
                .map(|identity| identity.0)
                .collect();
            let entry = PolicyEntry {
                verdict: PolicyVerdict::Allow as u8,
                ..PolicyEntry::default()
            };
            entries.extend(
                known
                    .iter()
                    .map(|identity| (PolicyKey::known(*identity), entry)),
            );
            self.known.insert(cluster.clone(), known);
        }
    }

    /// Finds the policies that select each group of local pods. Where possible, the previous result
    /// is reused and only changed policies are rechecked.
    fn update_selected(&mut self, subjects: &BTreeMap<Subject, Option<&Labels>>) {
        let changed = std::mem::take(&mut self.changed);
        let mut previous_selection = std::mem::take(&mut self.selected);
        // If many policies have changed, rechecking all policies is faster than looking up the
        // changed policies by name.
        let needs_full_scan = changed.len() > self.records.len() / 8;

        for (subject, labels) in subjects {
            let Some(labels) = *labels else {
                continue;
            };
            let selects = |selector: &Selector| subject.is_selected_by(selector, labels);

            let reusable_selection = previous_selection
                .remove(subject)
                .filter(|selection| selection.labels == *labels && !needs_full_scan);
            let names = if let Some(SelectedPolicies { mut names, .. }) = reusable_selection {
                names.retain(|name| !changed.contains(name));
                names.extend(
                    changed
                        .iter()
                        .filter(|name| self.subject_selector(name).is_some_and(selects))
                        .cloned(),
                );
                names
            } else {
                self.subject_selectors()
                    .filter(|(_, selector)| selects(selector))
                    .map(|(name, _)| name.clone())
                    .collect()
            };

            self.selected.insert(
                subject.clone(),
                SelectedPolicies {
                    labels: labels.clone(),
                    names,
                },
            );
        }
    }

    /// Returns the selector for the pods that a policy applies to, even if the policy's rules
    /// cannot be decoded.
    fn subject_selector(&self, name: &NamespacedName) -> Option<&Selector> {
        let readable = self.records.get(name).map(|policy| &policy.subject);
        readable.or_else(|| self.unreadable.get(name))
    }

    /// Returns the name and the pod selector of every policy, including the policies whose rules
    /// cannot be decoded.
    fn subject_selectors(&self) -> impl Iterator<Item = (&NamespacedName, &Selector)> {
        let readable = self
            .records
            .iter()
            .map(|(name, policy)| (name, &policy.subject));
        readable.chain(&self.unreadable)
    }

    /// Blocks all traffic of a group of pods whose rules do not fit into a BPF map. Their largest
    /// policy is reported as the cause.
    fn block(&mut self, subject: &Subject, map: FullMap) -> ResolvedPolicy {
        let policies = self.active.remove(subject).unwrap_or_default();

        if let Some(name) = merger::policy_without_rank(&policies) {
            self.peer_problems.push(Problem::TooManyRanks {
                policy: PolicyName::of_record(name),
                limit: RankedRule::RANKS,
            });
            self.active
                .insert(subject.clone(), blocked_by(vec![name.clone()]));
        } else if let Some((name, _)) = policies.into_iter().max_by_key(|(_, rules)| rules.len()) {
            self.without_room.insert(name.clone(), map);
            self.active.insert(subject.clone(), blocked_by(vec![name]));
        }
        ResolvedPolicy::deny_all()
    }

    /// Returns a problem for each policy that allows less traffic than it should, for example
    /// because it cannot be decoded or does not fit into the maps.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        let unreadable = self.unreadable.keys();
        let without_room = self.without_room.iter();
        let without_room = without_room.map(|(name, map)| Problem::PolicyWithoutRoom {
            policy: name.clone(),
            map: *map,
        });
        unreadable
            .map(|name| Problem::UnreadablePolicy {
                policy: name.clone(),
            })
            .chain(without_room)
            .chain(self.peer_problems.iter().cloned())
            .chain(self.authentication.problem.clone())
    }
}

/// Returns how many policy map entries are available for rules. Up to half of the map is reserved
/// for the list of known security identities. Deny rules fail closed by matching any identity that
/// is not listed, so an incomplete list would block legitimate traffic in all namespaces.
fn room_for_rules(
    merged: &BTreeMap<Subject, ResolvedPolicy>,
    context: &PolicyContext<'_>,
) -> usize {
    let rules = distinct_rule_sets(merged.values())
        .into_values()
        .flat_map(RuleSet::keys);
    let known_identities: usize = denied_clusters(rules, context)
        .iter()
        .map(|(_, records)| records.identities().len())
        .sum();

    let map_size = context.limits.policy;
    map_size - known_identities.min(map_size / 2)
}

/// Returns the active policies of a pod whose traffic the given policies block.
fn blocked_by(policies: Vec<NamespacedName>) -> ActivePolicies {
    let blocking = ResolvedPolicy {
        is_blocking: true,
        ..ResolvedPolicy::deny_all()
    };
    policies
        .into_iter()
        .map(|name| (name, blocking.clone()))
        .collect()
}

/// Returns the namespace of each group of local pods.
fn namespaces_of(subjects: &BTreeMap<NamespacedName, Subject>) -> BTreeMap<&Subject, &str> {
    subjects
        .iter()
        .map(|(pod, subject)| (subject, pod.namespace.as_str()))
        .collect()
}

/// Returns the rule sets of `policies` by their address in memory, so that a large rule set that
/// many pods share is read only once. The order is arbitrary.
fn distinct_rule_sets<'a>(
    policies: impl Iterator<Item = &'a ResolvedPolicy>,
) -> BTreeMap<*const RuleSet, &'a RuleSet> {
    policies
        .flat_map(ResolvedPolicy::rule_sets)
        .map(|rules| (ptr::from_ref(rules), rules))
        .collect()
}

/// Returns the pseudo-identity with which rules match a cluster's pods whose identity is unknown.
fn unknown_pods_of(cluster: ClusterId) -> u32 {
    identity::FIRST_UNKNOWN_POD + u32::from(cluster.get())
}

const fn full_policy_map(size: usize) -> FullMap {
    FullMap {
        name: "policy",
        size,
    }
}

/// Returns the clusters in which one of the given rules denies pods whose identity is unknown.
fn denied_clusters<'a, 'k>(
    rules: impl Iterator<Item = &'k PolicyKey>,
    context: &PolicyContext<'a>,
) -> Vec<(&'a ClusterName, &'a Records)> {
    let denied: BTreeSet<u32> = rules
        .map(|key| key.peer)
        .filter(|peer| *peer >= identity::FIRST_UNKNOWN_POD)
        .collect();
    let is_denied = |records: &Records| {
        records
            .id()
            .is_some_and(|id| denied.contains(&unknown_pods_of(id)))
    };
    context
        .all_records()
        .filter(|(_, records)| is_denied(records))
        .collect()
}

impl Subject {
    /// Whether a policy with this subject selector applies. `labels` are the identity's labels.
    fn is_selected_by(&self, selector: &Selector, labels: &Labels) -> bool {
        if self.is_host() {
            selector.selects_node(&self.labels)
        } else {
            selector::selects_pod(selector, labels, &self.labels)
        }
    }
}

impl ResolvedPolicy {
    const fn rules_for(&self, direction: Direction) -> Option<&Arc<RuleSet>> {
        match direction {
            Direction::Ingress => self.ingress.as_ref(),
            Direction::Egress => self.egress.as_ref(),
        }
    }

    fn rule_sets(&self) -> impl Iterator<Item = &RuleSet> {
        self.ingress
            .as_deref()
            .into_iter()
            .chain(self.egress.as_deref())
    }

    /// Returns the total number of rules and CIDRs in the policy's ingress and egress rule sets.
    fn len(&self) -> usize {
        self.rule_sets()
            .map(|rules| rules.len() + rules.by_address.len())
            .sum()
    }

    /// Returns a policy with empty ingress and egress rule sets, which denies all traffic.
    fn deny_all() -> Self {
        Self {
            ingress: Some(Arc::default()),
            egress: Some(Arc::default()),
            ..Self::default()
        }
    }
}
