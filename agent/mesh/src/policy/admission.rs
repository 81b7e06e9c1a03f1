//! Decides which local pods get their rules, by counting policy map entries before building them.
//!
//! Within a namespace, the pods with the cheapest policies are admitted first, until the
//! namespace's [`Budget`] is spent. Policies are often generated from a template, so identical
//! ingress or egress sections are built once. Pods with the same sections in a direction share a
//! rule set, which is charged once.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use landbridge_bpf_maps::Direction;
use landbridge_kvstore_schema::{
    NamedPort, NamespacedName, Policy, PolicyPeer, PolicyRule, Selector, WholeClusters,
};

use super::budget::{self, Budget, L7_COST, SCAN_COST};
use super::explanation::ActivePolicies;
use super::named_ports::Receivers;
use super::resolution::RuleKeys;
use super::rule_sets::RuleSet;
use super::selector_cache::SelectorCache;
use super::{
    Policies, PolicyContext, ResolvedPolicy, SelectedPolicies, Subject, blocked_by,
    full_policy_map, namespaces_of,
};
use crate::{PolicyName, Problem};

/// The cached results for each policy, by direction and by the pod ports that the rules name.
pub(super) type SectionCache =
    BTreeMap<NamespacedName, BTreeMap<(Direction, BTreeSet<NamedPort>), CachedSection>>;

/// The results for a section that stay valid until its policy or its peers change.
#[derive(Clone, Debug, Default)]
pub(super) struct CachedSection {
    /// The cost of the ports and L7 rules of each rule, by the index of the rule.
    port_costs: BTreeMap<usize, PortCost>,
    /// The number of entries for each egress rule with port names, by the index of the rule.
    receiver_entries: BTreeMap<usize, usize>,
    /// The resolved rules, or `None` if they do not fit into the policy map.
    rule_set: OnceLock<Option<Arc<RuleSet>>>,
}

/// The part of a rule's cost that does not depend on which peers the rule selects.
#[derive(Clone, Copy, Debug)]
struct PortCost {
    per_peer: usize,
    l7_rules: usize,
}

/// Everything that must be equal for two policies to share a section.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SectionKey<'a> {
    /// The namespace of the policy, or `None` for a cluster-wide policy.
    namespace: Option<String>,
    direction: Direction,
    /// Most sections differ only in their rules, so these are compared before the remaining fields.
    rules: &'a [PolicyRule],
    default_allow: bool,
    /// Whether the peers could not be resolved to addresses within the budget.
    is_unresolved: bool,
    /// The policy, if the section has L7 rules, because these rules carry their policy's name.
    l7_record: Option<&'a NamespacedName>,
    /// The pod ports that ingress rules refer to by name.
    ports: BTreeSet<NamedPort>,
}

/// The ingress rules or the egress rules of one or more policies.
struct Section<'a> {
    key: SectionKey<'a>,
    /// The first policy that has this section. The results are cached under its name.
    record: &'a NamespacedName,
    length: usize,
    /// The cost of building the rules, or `None` if even counting them exceeds the budget.
    cost: Option<usize>,
    cached: CachedSection,
    /// The policies through which admitted pods use the section.
    users: BTreeSet<&'a NamespacedName>,
}

/// The distinct sections of the policies that select local pods.
struct Sections<'a> {
    list: Vec<Section<'a>>,
    indexes: BTreeMap<SectionKey<'a>, usize>,
    previous_cache: SectionCache,
}

/// A policy as it applies to a group of pods, with the indexes of its sections.
#[derive(Clone, Copy)]
struct Instance<'a> {
    name: &'a NamespacedName,
    policy: &'a Policy,
    ingress: Option<usize>,
    egress: Option<usize>,
}

/// A group of local pods that may be admitted.
struct Candidate<'a> {
    subject: &'a Subject,
    instances: Vec<Instance<'a>>,
    /// The indexes of the sections that make up the ingress rule set and the egress rule set.
    rule_sets: [BTreeSet<usize>; 2],
}

/// What one namespace has spent on building the rules of its pods.
struct Account<'a> {
    budget: Budget,
    /// The rule sets that have been charged, each as the indexes of its sections.
    paid_rule_sets: BTreeSet<&'a BTreeSet<usize>>,
}

/// The result of building the rules of a group of pods.
#[derive(Default)]
struct BuiltRules {
    active: ActivePolicies,
    /// The policies that exceed the budget or do not fit into the policy map.
    too_large: Vec<NamespacedName>,
}

/// Counts the entries of one namespace's policies.
struct Counter<'a> {
    budget: Budget,
    /// The selectors that have been charged, each with its number of identities. A selector needs
    /// only one scan of the identities.
    scanned: BTreeMap<&'a Selector, usize>,
}

impl Policies {
    /// Resolves the policies of each group of local pods. `unresolved` are the policies whose peers
    /// could not be resolved to addresses. Returns the rank of each group, cheapest first.
    ///
    /// A policy that cannot be decoded, exceeds the budget or does not fit into the policy map
    /// blocks all traffic of its pods, so their other policies do not matter.
    pub(super) fn admit_policies(
        &mut self,
        unresolved: &BTreeSet<NamespacedName>,
        context: &PolicyContext<'_>,
    ) -> BTreeMap<Subject, usize> {
        let limits = context.limits;
        self.active.clear();
        self.without_room.clear();

        let mut sections = Sections::new(std::mem::take(&mut self.resolved));
        let mut candidates = sections.add_candidates(&self.selected, &self.records, unresolved);
        sections.count(&self.receivers, &mut self.selectors, context);
        candidates.sort_by_cached_key(|candidate| {
            sections.cost_of_rule_sets(candidate.rule_sets.iter(), limits.policy)
        });

        let namespaces = namespaces_of(&self.subjects);
        let mut accounts = BTreeMap::<&str, Account<'_>>::new();
        let mut ranks = BTreeMap::new();
        for (rank, candidate) in candidates.iter().enumerate() {
            let subject = candidate.subject;
            let account = accounts
                .entry(namespaces[subject])
                .or_insert_with(|| Account::new(Budget::new(limits)));

            let rules = if account.pay_for(candidate, &sections, limits.policy) {
                sections.build_all(candidate, &self.receivers, &mut self.selectors, context)
            } else {
                BuiltRules {
                    active: ActivePolicies::new(),
                    too_large: vec![sections.most_expensive(&candidate.instances).clone()],
                }
            };
            for name in &rules.too_large {
                self.without_room
                    .insert(name.clone(), full_policy_map(limits.policy));
            }

            let unreadable = self.selected[subject]
                .names
                .iter()
                .filter(|name| self.unreadable.contains_key(*name));
            self.active
                .insert(subject.clone(), rules.into_active(unreadable));
            ranks.insert(subject.clone(), rank);
        }

        for section in &sections.list {
            if !section.users.is_empty() && section.key.direction == Direction::Egress {
                let problems =
                    context.receiver_problems(&section.users, section.key.rules, &self.receivers);
                self.peer_problems.extend(problems);
            }
            self.peer_problems
                .extend(section.crowding_problems(&mut self.selectors, context));
        }

        self.resolved = sections.into_cache();
        ranks
    }
}

impl<'a> Account<'a> {
    const fn new(budget: Budget) -> Self {
        Self {
            budget,
            paid_rule_sets: BTreeSet::new(),
        }
    }

    /// Charges the rule sets of a group of pods, except those that an earlier group has paid for.
    /// Returns whether the budget has covered them.
    fn pay_for(
        &mut self,
        candidate: &'a Candidate<'_>,
        sections: &Sections<'_>,
        map_size: usize,
    ) -> bool {
        let unpaid = candidate
            .rule_sets
            .iter()
            .filter(|rule_set| !self.paid_rule_sets.contains(rule_set));
        let cost = sections.cost_of_rule_sets(unpaid, map_size);

        let is_paid = cost.and_then(|cost| self.budget.spend(cost)).is_some();
        if is_paid {
            self.paid_rule_sets.extend(&candidate.rule_sets);
        }
        is_paid
    }
}

impl BuiltRules {
    /// Returns the policies to enforce. If any policy of the pods is too large or `unreadable`,
    /// these policies deny all traffic.
    fn into_active<'a>(
        self,
        unreadable: impl Iterator<Item = &'a NamespacedName>,
    ) -> ActivePolicies {
        let blocking_policies: Vec<_> = unreadable.cloned().chain(self.too_large).collect();

        if blocking_policies.is_empty() {
            self.active
        } else {
            blocked_by(blocking_policies)
        }
    }
}

impl<'a> Candidate<'a> {
    fn new(subject: &'a Subject, instances: Vec<Instance<'a>>) -> Self {
        let ingress = instances
            .iter()
            .filter_map(|instance| instance.ingress)
            .collect();
        let egress = instances
            .iter()
            .filter_map(|instance| instance.egress)
            .collect();
        Self {
            subject,
            instances,
            rule_sets: [ingress, egress],
        }
    }
}

impl<'a> Sections<'a> {
    const fn new(previous_cache: SectionCache) -> Self {
        Self {
            list: Vec::new(),
            indexes: BTreeMap::new(),
            previous_cache,
        }
    }

    /// Adds the sections of all policies that select local pods, and returns a candidate for each
    /// group of pods. `unresolved` are the policies whose peers could not be resolved to addresses.
    fn add_candidates(
        &mut self,
        selected: &'a BTreeMap<Subject, SelectedPolicies>,
        records: &'a BTreeMap<NamespacedName, Policy>,
        unresolved: &BTreeSet<NamespacedName>,
    ) -> Vec<Candidate<'a>> {
        let mut known_instances = BTreeMap::<(&NamespacedName, BTreeSet<NamedPort>), _>::new();
        let mut candidates = Vec::new();

        for (subject, policies) in selected {
            let mut instances = Vec::new();
            for name in &policies.names {
                let Some(policy) = records.get(name) else {
                    continue;
                };
                let instance = known_instances
                    .entry((name, subject.ports_named_by(policy)))
                    .or_insert_with_key(|(_, ports)| {
                        self.add_policy(name, policy, ports, unresolved.contains(name))
                    });
                instances.push(*instance);
            }
            candidates.push(Candidate::new(subject, instances));
        }
        candidates
    }

    /// Adds the sections of a policy. `ports` are the pod ports that its ingress rules name.
    fn add_policy(
        &mut self,
        name: &'a NamespacedName,
        policy: &'a Policy,
        ports: &BTreeSet<NamedPort>,
        is_unresolved: bool,
    ) -> Instance<'a> {
        let namespace = budget::namespace_of(name);
        let mut add = |direction: Direction, rules: &'a [PolicyRule]| {
            let (default_allow, ports) = match direction {
                Direction::Ingress => (policy.ingress_default_allow, ports.clone()),
                Direction::Egress => (policy.egress_default_allow, BTreeSet::new()),
            };
            let has_l7_rules = rules.iter().any(|rule| rule.layer7.is_some());
            let key = SectionKey {
                namespace: namespace.clone(),
                direction,
                rules,
                default_allow,
                is_unresolved,
                l7_record: has_l7_rules.then_some(name),
                ports,
            };
            self.index_of(name, key)
        };

        Instance {
            name,
            policy,
            ingress: policy
                .ingress
                .as_deref()
                .map(|rules| add(Direction::Ingress, rules)),
            egress: policy
                .egress
                .as_deref()
                .map(|rules| add(Direction::Egress, rules)),
        }
    }

    /// Returns the index of a section, and adds the section if it is new.
    fn index_of(&mut self, record: &'a NamespacedName, key: SectionKey<'a>) -> usize {
        *self.indexes.entry(key).or_insert_with_key(|key| {
            let cached = self
                .previous_cache
                .get_mut(record)
                .and_then(|cached| cached.remove(&(key.direction, key.ports.clone())));
            self.list.push(Section {
                key: key.clone(),
                record,
                length: budget::length_of(key.rules.iter()),
                cost: None,
                cached: cached.unwrap_or_default(),
                users: BTreeSet::new(),
            });
            self.list.len() - 1
        })
    }

    /// Computes the cost of each section, and evicts the selectors that this did not need.
    fn count(
        &mut self,
        receivers: &Receivers,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) {
        let mut sections: Vec<_> = self
            .list
            .iter_mut()
            .filter(|section| !section.key.is_unresolved)
            .collect();
        sections.sort_by_key(|section| section.length);

        let mut counters = BTreeMap::<Option<String>, Counter<'a>>::new();
        for section in sections {
            let counter = counters
                .entry(section.key.namespace.clone())
                .or_insert_with_key(|namespace| Counter {
                    budget: Budget::for_policies_of(namespace.as_deref(), context.limits),
                    scanned: BTreeMap::new(),
                });
            section.cost = counter.section_cost(section, receivers, selectors, context);
        }

        let scanned = counters
            .into_values()
            .flat_map(|counter| counter.scanned.into_keys());
        selectors.retain(&scanned.collect());
    }

    /// Returns the cost of building rule sets, or `None` if a section could not be counted.
    ///
    /// A namespace pays for each copy of the cluster-wide rules that its pods need, but at most
    /// `map_size` for one copy. Overlapping cluster-wide policies could otherwise block every pod,
    /// and the node itself.
    fn cost_of_rule_sets<'r>(
        &self,
        rule_sets: impl Iterator<Item = &'r BTreeSet<usize>>,
        map_size: usize,
    ) -> Option<usize> {
        let mut total = 0_usize;
        for rule_set in rule_sets {
            let mut clusterwide = 0_usize;
            for &index in rule_set {
                let section = &self.list[index];
                let cost = section.cost?;
                if section.key.namespace.is_some() {
                    total = total.saturating_add(cost);
                } else {
                    clusterwide = clusterwide.saturating_add(cost);
                }
            }
            total = total.saturating_add(clusterwide.min(map_size));
        }
        Some(total)
    }

    /// Returns the policy to report for pods that exceed the budget. That is one of their namespace
    /// if possible, because the budget is large enough for the cluster-wide policies alone.
    fn most_expensive(&self, instances: &[Instance<'a>]) -> &'a NamespacedName {
        let instance = instances.iter().max_by_key(|instance| {
            let indexes = instance.ingress.into_iter().chain(instance.egress);
            indexes
                .map(|index| &self.list[index])
                .map(|section| {
                    let is_namespaced = section.key.namespace.is_some();
                    (
                        is_namespaced,
                        section.cost.unwrap_or(usize::MAX),
                        section.length,
                    )
                })
                .max()
        });
        instance.expect("pods without policies cost nothing").name
    }

    /// Builds the rules of all policies that select a group of pods.
    fn build_all(
        &mut self,
        candidate: &Candidate<'a>,
        receivers: &Receivers,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> BuiltRules {
        let mut built = BuiltRules::default();

        for instance in &candidate.instances {
            let name = instance.name.clone();
            match self.build(instance, receivers, selectors, context) {
                Some(rules) => built.active.push((name, rules)),
                None => built.too_large.push(name),
            }
        }
        built
    }

    /// Returns the resolved rules of a policy, or `None` if they do not fit into the policy map.
    fn build(
        &mut self,
        instance: &Instance<'a>,
        receivers: &Receivers,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> Option<ResolvedPolicy> {
        let mut resolved = ResolvedPolicy {
            ingress_default_allow: instance.policy.ingress_default_allow,
            egress_default_allow: instance.policy.egress_default_allow,
            tier: instance.policy.tier(),
            ..ResolvedPolicy::default()
        };
        if let Some(index) = instance.ingress {
            self.list[index].users.insert(instance.name);
            resolved.ingress = Some(self.list[index].build(None, selectors, context)?);
        }
        if let Some(index) = instance.egress {
            self.list[index].users.insert(instance.name);
            resolved.egress = Some(self.list[index].build(Some(receivers), selectors, context)?);
        }
        Some(resolved)
    }

    fn into_cache(self) -> SectionCache {
        let mut cache = SectionCache::new();
        for mut section in self.list {
            // No budget has paid for unused rules, and their selectors may no longer be tracked.
            if section.users.is_empty() {
                section.cached.rule_set = OnceLock::new();
            }
            cache
                .entry(section.record.clone())
                .or_default()
                .insert((section.key.direction, section.key.ports), section.cached);
        }
        cache
    }
}

impl Section<'_> {
    /// Reports the clusters that a rule denies as a whole, because it selects too many of their pods.
    fn crowding_problems(
        &self,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> Vec<Problem> {
        let mut clusters = BTreeSet::new();
        for (index, rule) in self.key.rules.iter().enumerate() {
            if rule.deny
                && rule.tiered.is_some()
                && !self.users.is_empty()
                && let Some(cost) = self.cached.port_costs.get(&index)
            {
                let bounded = context.bounded_peers(rule, cost.per_peer, selectors);
                clusters.extend(bounded.crowded_clusters.into_keys());
            }
        }

        let mut problems = Vec::new();
        for &policy in &self.users {
            problems.extend(
                clusters
                    .iter()
                    .map(|&cluster| Problem::TooManyDeniedIdentities {
                        policy: PolicyName::of_record(policy),
                        cluster: cluster.clone(),
                    }),
            );
        }
        problems
    }

    fn build(
        &mut self,
        receivers: Option<&Receivers>,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> Option<Arc<RuleSet>> {
        let rule_set = self.cached.rule_set.get_or_init(|| {
            context.resolve(
                self.record,
                self.key.rules,
                &self.key.ports,
                receivers,
                selectors,
            )
        });
        rule_set.clone()
    }
}

impl<'a> Counter<'a> {
    /// Returns the cost of building a section's rules, or `None` if counting exhausts the budget.
    fn section_cost(
        &mut self,
        section: &mut Section<'a>,
        receivers: &Receivers,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> Option<usize> {
        let rules = section.key.rules;
        let mut cost = 0_usize;
        for (index, rule) in rules.iter().enumerate() {
            let listed_peers = rule.peers.as_ref().map_or(0, Vec::len);
            self.budget.spend(1 + listed_peers)?;

            let port_cost = *section.cached.port_costs.entry(index).or_insert_with(|| {
                let keys = RuleKeys::new(section.record, rule, &section.key.ports);
                PortCost {
                    per_peer: keys.cost_per_peer(),
                    l7_rules: keys.cost_of_l7_rules(),
                }
            });
            cost = cost.saturating_add(self.rule_cost(rule, port_cost, selectors, context)?);

            if section.key.direction == Direction::Egress && !rule.port_names.is_empty() {
                self.budget
                    .spend(rule.port_names.len() * (SCAN_COST + listed_peers))?;
                let entries = *section
                    .cached
                    .receiver_entries
                    .entry(index)
                    .or_insert_with(|| context.receiver_entries(rule, receivers));
                self.budget.spend_on_matches(entries)?;

                let entry_cost = if rule.layer7.is_some() { L7_COST } else { 1 };
                cost = cost.saturating_add(entries * entry_cost);
            }
        }
        Some(cost)
    }

    /// Returns the cost of one rule, without the named ports of its destinations.
    fn rule_cost(
        &mut self,
        rule: &'a PolicyRule,
        port_cost: PortCost,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> Option<usize> {
        self.budget.spend(port_cost.per_peer + port_cost.l7_rules)?;

        let mut peers = rule.names.len();
        let mut cidrs = 0;
        for peer in rule.own_peers().unwrap_or_default() {
            match peer {
                PolicyPeer::Pods(selector) => {
                    peers += self.count_peers(selector, rule.deny, selectors, context)?;
                }
                PolicyPeer::Entity(entity) => peers += context.entity(*entity).len(),
                PolicyPeer::Addresses { except, .. } => cidrs += 1 + except.len(),
            }
        }
        // The wildcard counts as one peer. So do all CIDRs together, because they share entries.
        if rule.own_peers().is_none() || cidrs > 0 {
            peers += 1;
        }

        let entries = peers.saturating_mul(port_cost.per_peer);
        if rule.deny && rule.tiered.is_some() && entries > context.max_entries_per_cluster() {
            let bounded = context.bounded_peers(rule, port_cost.per_peer, selectors);
            peers = peers.min(bounded.peers.len() + 2 * context.all_records().count());
        }

        let fixed_cost = cidrs + rule.names.len() + port_cost.l7_rules;
        Some(
            peers
                .saturating_mul(port_cost.per_peer)
                .saturating_add(fixed_cost),
        )
    }

    /// Returns the number of peers that [`PolicyContext::pods`] yields for a selector, at most.
    fn count_peers(
        &mut self,
        selector: &'a Selector,
        deny: bool,
        selectors: &mut SelectorCache,
        context: &PolicyContext<'_>,
    ) -> Option<usize> {
        match selector.whole_clusters() {
            Some(WholeClusters::All) => return Some(1),
            Some(WholeClusters::Named(names)) => return Some(names.len()),
            Some(WholeClusters::AllExcept(_)) => return Some(context.all_records().count()),
            None => {}
        }

        let identities = match self.scanned.entry(selector) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                let identities = *entry.insert(selectors.count(selector, context));
                self.budget.spend(SCAN_COST)?;
                self.budget.spend_on_matches(identities)?;
                identities
            }
        };

        // A deny rule also matches the unknown pods of each cluster that it may select.
        let denied_clusters = context
            .all_records()
            .filter(|(cluster, _)| deny && selector.may_select_in(cluster));
        Some(identities + denied_clusters.count())
    }
}
