//! Refuses the policies and services that exceed a [resource budget](landbridge_objects::budgets)
//! of their namespace. This module does no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use landbridge_kvstore_schema::{
    HttpRule, LandbridgeRecord as _, Layer7Rules, NamespacedName, Policy,
};
use landbridge_objects::budgets::{Budgets, Cost, OverBudget, Resource};
use landbridge_objects::{NamedPolicy, ObjectMap, Objects, PolicyName};

use super::policies::closed_policy;

/// Size limit of the restrictive policy that replaces an over-budget policy. If its selectors make
/// it larger, it applies to all pods of the namespace instead.
const MAX_CLOSED_BYTES: usize = 4 << 10;

/// The objects that exceed their namespace budget, and the cached state needed to recompute them
/// cheaply.
#[derive(Debug, Default)]
pub struct Admission {
    /// The network policies as users declared them, including those that are refused for exceeding
    /// their namespace's resource budget.
    policies: ObjectMap<PolicyName, NamedPolicy>,
    policy_costs: BTreeMap<PolicyName, Cost>,
    refused_policies: BTreeMap<PolicyName, OverBudget>,
    refused_services: BTreeMap<NamespacedName, OverBudget>,
}

impl Admission {
    /// Replaces each policy or service that exceeds its namespace's resource budget with a
    /// restricted version. A restricted policy, for example, allows no traffic.
    pub fn apply_to(&mut self, objects: &mut Objects) {
        if self.update_policy_costs(objects) {
            self.admit_policies();
        }
        for name in self.refused_policies.keys() {
            objects.policies.insert(
                name.clone(),
                Arc::new(restrictive_replacement(&self.policies[name])),
            );
        }

        self.admit_services(objects);
        for name in self.refused_services.keys() {
            let external = &mut Arc::make_mut(&mut objects.services[name]).external;
            external.addresses.clear();
            external.health_check_port = None;
        }
    }

    pub const fn refused_policies(&self) -> &BTreeMap<PolicyName, OverBudget> {
        &self.refused_policies
    }

    /// Returns a problem message for each object that exceeds its namespace budget.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let policies = self
            .refused_policies
            .iter()
            .map(|(name, error)| format!("{name} is refused and allows nothing: {error}"));
        let services = self.refused_services.iter().map(|(name, error)| {
            format!("service {name} has no external addresses and no health check port: {error}")
        });
        policies.chain(services)
    }

    /// Updates the budget cost of each changed policy. Returns whether any policy has changed.
    fn update_policy_costs(&mut self, objects: &Objects) -> bool {
        let old_policies = std::mem::replace(&mut self.policies, objects.policies.clone());

        let mut has_changed = false;
        for change in old_policies.diff(&self.policies) {
            match change {
                DiffItem::Add(name, policy)
                | DiffItem::Update {
                    new: (name, policy),
                    ..
                } => self.policy_costs.insert(name.clone(), cost_of(policy)),
                DiffItem::Remove(name, _) => self.policy_costs.remove(name),
            };
            has_changed = true;
        }
        has_changed
    }

    fn admit_policies(&mut self) {
        let mut policies: Vec<_> = self.policies.values().collect();
        policies.sort_by_key(|policy| policy.created);

        let mut budgets = Budgets::default();
        self.refused_policies.clear();
        for policy in policies {
            if let Some(namespace) = &policy.name.namespace
                && let Err(error) = budgets.charge(namespace, &self.policy_costs[&policy.name])
            {
                self.refused_policies.insert(policy.name.clone(), error);
            }
        }
    }

    fn admit_services(&mut self, objects: &Objects) {
        let mut budgets = Budgets::default();
        self.refused_services.clear();

        for (name, service) in &objects.services {
            let external = &service.external;
            if external.addresses.is_empty() && external.health_check_port.is_none() {
                continue;
            }

            let mut cost = Cost::of(Resource::ExternalAddresses, external.addresses.len());
            cost.add(
                Resource::HealthCheckPorts,
                external.health_check_port.is_some().into(),
            );
            if let Err(error) = budgets.charge(&name.namespace, &cost) {
                self.refused_services.insert(name.clone(), error);
            }
        }
    }
}

/// Returns how much of its namespace's resource budget a network policy uses.
fn cost_of(policy: &NamedPolicy) -> Cost {
    let mut cost = Cost::default();
    let mut regex_bytes = 0;
    for spec in &policy.rules {
        cost.add(Resource::PolicyBytes, spec.encode().len());

        for rule in spec.ingress.iter().chain(&spec.egress).flatten() {
            for port in rule.dns.iter().flat_map(|dns| &dns.ports) {
                cost.add_shared(Resource::DnsPorts, format!("{:?}", port.port), 1);
            }
            for port in rule.ports.iter().flatten() {
                cost.add_shared(Resource::PolicyPorts, format!("{port:?}"), 1);
            }
            for name in &rule.port_names {
                cost.add_shared(Resource::PolicyPorts, format!("{name:?}"), 1);
            }

            // Stop compiling regular expressions once the policy exceeds its budget: compiling is
            // slow, and the policy is refused anyway.
            if let Some(Layer7Rules::Http(rules)) = rule.layer7.as_deref()
                && regex_bytes <= Resource::RegexBytes.limit()
            {
                regex_bytes += HttpRule::compiled_bytes(rules);
            }
        }
    }

    cost.add(Resource::RegexBytes, regex_bytes);
    cost
}

/// Returns the small policy that is published in place of an over-budget policy. It selects the
/// same pods, allows nothing, and denies at least as much as the original.
fn restrictive_replacement(policy: &NamedPolicy) -> NamedPolicy {
    let specs = policy.rules.iter().map(|spec| Policy {
        is_refused: true,
        ..closed_policy(spec)
    });

    let mut specs: Vec<Policy> = specs.collect();
    let total_bytes: usize = specs.iter().map(|spec| spec.encode().len()).sum();
    if total_bytes > MAX_CLOSED_BYTES {
        // The pod selectors make even the replacement policy too large, so apply it to all pods of
        // the namespace instead. Keep the strictest rule list for each direction. That is the
        // longest one, because each list is either empty or denies everything.
        let ingress = specs
            .iter()
            .filter_map(|spec| spec.ingress.clone())
            .max_by_key(Vec::len);
        let egress = specs
            .iter()
            .filter_map(|spec| spec.egress.clone())
            .max_by_key(Vec::len);
        specs = vec![Policy {
            ingress,
            egress,
            is_refused: true,
            ..Policy::default()
        }];
    }

    NamedPolicy {
        name: policy.name.clone(),
        created: policy.created,
        rules: specs,
    }
}
