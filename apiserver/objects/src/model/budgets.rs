//! Limits what the objects of one namespace can make each node allocate.
//!
//! The objects of a namespace are charged oldest first, and an object that exceeds the budget is
//! refused. BPF map entries are not counted here: they depend on the pods of a node, so each agent
//! divides them among the namespaces.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::ObjectName;

/// The condition reason in the status of an object that exceeds its namespace budget.
pub const OVER_BUDGET: &str = "NamespaceBudgetExceeded";

/// A resource for which each namespace has a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// The ports that have DNS policy rules. Each port costs the proxy four file descriptors and 180 KB.
    DnsPorts,
    /// The number of distinct ports in network policies. Each port takes a BPF map entry for every
    /// source or destination that its rule selects, and may also appear in the proxy configuration.
    PolicyPorts,
    PolicyBytes,
    /// The memory, in bytes, of the compiled regular expressions in HTTP policy rules.
    RegexBytes,
    /// The number of Gateways. Each Gateway takes a pod IP and a network interface on every node.
    Gateways,
    Listeners,
    /// The number of UDP listeners on Gateways. Each UDP listener has its own sockets and buffers.
    UdpListeners,
    CertificateBytes,
    RouteBytes,
    /// The routing table entries for Gateway API routes. Each match of a route takes one entry per
    /// host name or port that the route is attached to.
    RouteMatches,
    /// The number of regular expressions in the matches of Gateway API routes.
    RoutePatterns,
    /// The number of Service ports in other namespaces that this namespace's Gateway API routes
    /// attach to. Each such port takes a BPF map entry for every pod in the route's namespace.
    ConsumerPorts,
    /// The number of health check node ports. The agent opens a listening socket for each port.
    HealthCheckPorts,
    ExternalAddresses,
    /// The size of the store records of services, including their backends. Every agent loads them.
    ServiceBytes,
    /// The number of services that other clusters read. This and the next two budgets are half of
    /// what a peer accepts from the whole cluster.
    SharedServices,
    Exports,
    ExportBytes,
    Identities,
}

impl Resource {
    /// Returns how much of this resource one namespace may use.
    pub const fn limit(self) -> usize {
        match self {
            Self::DnsPorts => 8,
            Self::Gateways => 32,
            Self::UdpListeners => 64,
            Self::ConsumerPorts => 128,
            Self::HealthCheckPorts => 256,
            Self::Listeners => 512,
            Self::Exports => 1000,
            Self::RoutePatterns | Self::ExternalAddresses => 1024,
            Self::PolicyPorts => 2048,
            Self::SharedServices => 10_000,
            Self::Identities => 16_384,
            Self::RouteMatches => 65_536,
            Self::CertificateBytes | Self::RouteBytes | Self::ExportBytes => 8 << 20,
            Self::PolicyBytes => 16 << 20,
            Self::RegexBytes | Self::ServiceBytes => 64 << 20,
        }
    }

    /// Returns the plural name of the resource, for use in messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::DnsPorts => "ports with DNS rules",
            Self::PolicyPorts => "different ports in policies",
            Self::PolicyBytes => "bytes of policies",
            Self::RegexBytes => "bytes of compiled HTTP rules",
            Self::Gateways => "Gateways",
            Self::Listeners => "listeners",
            Self::UdpListeners => "UDP listeners",
            Self::CertificateBytes => "bytes of certificates",
            Self::RouteBytes => "bytes of routes",
            Self::RouteMatches => "route matches",
            Self::RoutePatterns => "regular expressions in routes",
            Self::ConsumerPorts => "routed ports of other namespaces",
            Self::HealthCheckPorts => "health check node ports",
            Self::ExternalAddresses => "external addresses",
            Self::ServiceBytes => "bytes of services and their backends",
            Self::SharedServices => "services that are shared with other clusters",
            Self::Exports => "ServiceExports",
            Self::ExportBytes => "bytes of ServiceExports",
            Self::Identities => "identities",
        }
    }
}

/// The resources that one Kubernetes object consumes from the budget of its namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    exclusive: BTreeMap<Resource, usize>,
    /// Resources, such as a particular port, that count against the namespace's budget only once,
    /// however many objects use them.
    shared: BTreeMap<(Resource, String), usize>,
}

impl Cost {
    pub fn of(resource: Resource, amount: usize) -> Self {
        let mut cost = Self::default();
        cost.add(resource, amount);
        cost
    }

    pub fn add(&mut self, resource: Resource, amount: usize) {
        let sum = self.exclusive.entry(resource).or_default();
        *sum = sum.saturating_add(amount);
    }

    /// Adds a named resource, such as a port, that is charged only once per namespace even if several
    /// objects use it.
    pub fn add_shared(&mut self, resource: Resource, name: String, amount: usize) {
        self.shared.insert((resource, name), amount);
    }
}

/// The error for a Kubernetes object that would exceed a resource limit of its namespace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "namespace {namespace} would have {needed} {}, and its budget is {}; use fewer, or spread them over several namespaces",
    resource.name(), resource.limit()
)]
pub struct OverBudget {
    pub namespace: ObjectName,
    pub resource: Resource,
    pub needed: usize,
}

/// Tracks the resource usage of each namespace.
#[derive(Debug, Default)]
pub struct Budgets(BTreeMap<ObjectName, Usage>);

#[derive(Debug, Default)]
struct Usage {
    amounts: BTreeMap<Resource, usize>,
    shared: BTreeSet<(Resource, String)>,
}

impl Budgets {
    /// Charges the cost of an object to its namespace.
    ///
    /// # Errors
    /// [`OverBudget`] if a part of the cost does not fit. Nothing is charged then.
    pub fn charge(&mut self, namespace: &ObjectName, cost: &Cost) -> Result<(), OverBudget> {
        let usage = self.0.entry(namespace.clone()).or_default();
        let newly_shared = cost
            .shared
            .iter()
            .filter(|(key, _)| !usage.shared.contains(key))
            .map(|((resource, _), amount)| (resource, amount));

        let mut amounts = usage.amounts.clone();
        for (resource, amount) in cost.exclusive.iter().chain(newly_shared) {
            let sum = amounts.entry(*resource).or_default();
            *sum = sum.saturating_add(*amount);
        }
        for (&resource, &needed) in &amounts {
            if needed > resource.limit() {
                return Err(OverBudget {
                    namespace: namespace.clone(),
                    resource,
                    needed,
                });
            }
        }

        usage.amounts = amounts;
        usage.shared.extend(cost.shared.keys().cloned());
        Ok(())
    }

    /// Returns how much of a resource a namespace has left.
    pub fn remaining(&self, namespace: &ObjectName, resource: Resource) -> usize {
        let usage = self.0.get(namespace);
        let used = usage.and_then(|usage| usage.amounts.get(&resource));
        resource.limit() - used.copied().unwrap_or_default()
    }

    /// Returns a charged cost to its namespace. Shared resources stay charged, because other
    /// objects may still use them.
    pub fn release(&mut self, namespace: &ObjectName, cost: &Cost) {
        let Some(usage) = self.0.get_mut(namespace) else {
            return;
        };

        for (resource, amount) in &cost.exclusive {
            if let Some(sum) = usage.amounts.get_mut(resource) {
                *sum = sum.saturating_sub(*amount);
            }
        }
        if usage.amounts.values().all(|sum| *sum == 0) {
            self.0.remove(namespace);
        }
    }
}
