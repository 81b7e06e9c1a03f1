//! Resolves the names of destination ports. Each pod may have another number for the same name.
//!
//! | direction | destination | rules |
//! |---|---|---|
//! | ingress | the pod that the policy selects | Pods with different numbers have their own rule sets ([`Subject`]) |
//! | egress | any pod of the mesh | One rule for each identity. If its pods have different numbers, one for each address |
//!
//! So rules match exactly the port that the destination has under this name. A name that no pod has matches
//! nothing, and neither does a name on nodes or outside of the mesh.
//!
//! Other clusters publish the names with the addresses of their pods. Cilium does so only if its agents write to the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    IpPrefix, LocalPod, NamedPort, NamespacedName, NumericIdentity, Policy, PolicyPeer, PortName, Protocol,
    Selector,
};

use super::PolicyContext;
use crate::ipcache::is_single;

/// Pods of this node with the same rules: all have these labels, and these numbers for names in ingress rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject {
    pub(crate) identity: NumericIdentity,
    pub(crate) ports: BTreeSet<NamedPort>,
    /// The labels that identities leave out, if a policy selects pods by them.
    pub(crate) labels: BTreeMap<String, String>,
}

/// The ports of pods that egress rules refer to by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Receivers {
    by_name: BTreeMap<String, BTreeMap<NumericIdentity, Ports>>,
}

/// The ports that the pods of an identity have under one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ports {
    /// All pods have the same ones.
    Same(BTreeSet<NamedPort>),
    ByAddress(BTreeMap<IpAddr, BTreeSet<NamedPort>>),
}

impl Receivers {
    /// Finds the ports with the names in egress rules of `policies`.
    pub(super) fn new<'a>(policies: impl Iterator<Item = &'a Policy>, context: &PolicyContext<'_>) -> Self {
        // Whether rules select the receivers by address.
        let mut names: BTreeMap<&str, bool> = BTreeMap::new();
        for rule in policies.flat_map(|policy| policy.egress.iter().flatten()) {
            let by_address =
                rule.peers.iter().flatten().any(|peer| matches!(peer, PolicyPeer::Addresses { .. }));
            for port in &rule.port_names {
                *names.entry(&port.name).or_default() |= by_address;
            }
        }
        if names.is_empty() {
            return Self::default();
        }
        // A policy can have more names than all pods together.
        let used: BTreeSet<&str> =
            context.named_ports().flat_map(|(_, ports)| ports).map(|port| port.name.as_str()).collect();
        let by_name = names.into_iter().map(|(name, by_address)| {
            let ports = if used.contains(name) {
                ports_by_identity(name, by_address, context)
            } else {
                BTreeMap::new()
            };
            (name.to_owned(), ports)
        });
        Self { by_name: by_name.collect() }
    }

    /// The ports with this name, by identity.
    pub(super) fn with_name(&self, name: &str) -> Option<&BTreeMap<NumericIdentity, Ports>> {
        self.by_name.get(name)
    }

    /// The addresses that need a CIDR identity for the egress rules of a policy.
    pub(super) fn addresses(&self, policy: &Policy) -> impl Iterator<Item = IpPrefix> {
        let rules = policy.egress.iter().flatten();
        let names: BTreeSet<&str> =
            rules.flat_map(|rule| &rule.port_names).map(|port| port.name.as_str()).collect();
        let ports = names.into_iter().filter_map(|name| self.by_name.get(name)).flat_map(BTreeMap::values);
        let by_address = ports.filter_map(|ports| match ports {
            Ports::Same(_) => None,
            Ports::ByAddress(addresses) => Some(addresses.keys()),
        });
        by_address.flatten().map(|address| IpPrefix::host(*address))
    }

    /// Whether a pod changes nothing, because its identity is known to have these ports.
    pub(super) fn knows(&self, identity: NumericIdentity, ports: &[NamedPort]) -> bool {
        self.by_name.iter().all(|(name, identities)| {
            let ports = with_name(ports, name);
            match identities.get(&identity) {
                Some(Ports::Same(known)) => *known == ports,
                Some(Ports::ByAddress(_)) => false,
                None => ports.is_empty(),
            }
        })
    }

    /// Whether pods with this identity have one of the ports.
    pub(super) fn contains(&self, identity: NumericIdentity) -> bool {
        self.by_name.values().any(|identities| identities.contains_key(&identity))
    }

    /// Whether rules depend on the addresses of pods.
    pub(super) fn has_addresses(&self) -> bool {
        self.by_name.values().flat_map(BTreeMap::values).any(|ports| matches!(ports, Ports::ByAddress(_)))
    }
}

impl PolicyContext<'_> {
    /// The named ports of all pods, with their identity.
    fn named_ports(&self) -> impl Iterator<Item = (NumericIdentity, &[NamedPort])> {
        let own = self.pods.values().map(|pod| (NumericIdentity(pod.identity), &pod.named_ports[..]));
        let owners = self.peers.values().flat_map(|records| records.ips().values());
        own.chain(owners.map(|owner| (owner.identity, owner.named_ports())))
    }
}

fn ports_by_identity(
    name: &str,
    by_address: bool,
    context: &PolicyContext<'_>,
) -> BTreeMap<NumericIdentity, Ports> {
    let mut found: BTreeMap<NumericIdentity, Ports> = BTreeMap::new();
    for (identity, ports) in context.named_ports() {
        let ports = with_name(ports, name);
        let is_different = by_address && !ports.is_empty();
        let known = found.entry(identity).or_insert_with(|| Ports::Same(ports.clone()));
        if is_different || matches!(known, Ports::Same(same) if *same != ports) {
            *known = Ports::ByAddress(BTreeMap::new());
        }
    }
    found.retain(|_, ports| !matches!(ports, Ports::Same(same) if same.is_empty()));
    if found.values().all(|ports| matches!(ports, Ports::Same(_))) {
        return found;
    }
    for (ip, owner) in context.records.ips() {
        let Some(Ports::ByAddress(addresses)) = found.get_mut(&owner.identity) else { continue };
        let Some(pod) = owner.pod().and_then(|pod| context.pods.get(&pod)) else { continue };
        let ports = with_name(&pod.named_ports, name);
        if !ports.is_empty() {
            addresses.insert(ip.covered().network(), ports);
        }
    }
    for (cluster, records) in &context.peers {
        for (ip, owner) in records.ips() {
            let Some(Ports::ByAddress(addresses)) = found.get_mut(&owner.identity) else { continue };
            let (address, ports) = (ip.covered().network(), with_name(owner.named_ports(), name));
            // Otherwise a peer could open ports of other clusters.
            if !ports.is_empty() && is_single(*ip) && context.topology.may_have(cluster, address) {
                addresses.insert(address, ports);
            }
        }
    }
    found
}

fn with_name(ports: &[NamedPort], name: &str) -> BTreeSet<NamedPort> {
    ports.iter().filter(|port| port.name == name).cloned().collect()
}

/// Returns what the rules of each pod depend on.
pub(super) fn subjects<'a>(
    pods: &BTreeMap<NamespacedName, LocalPod>,
    policies: impl Iterator<Item = &'a Policy>,
    selectors: impl Iterator<Item = &'a Selector>,
) -> BTreeMap<NamespacedName, Subject> {
    let names = ingress_names(policies);
    let known: BTreeSet<&String> = pods.values().flat_map(|pod| pod.labels.keys()).collect();
    let expressions = selectors.filter(|_| !known.is_empty()).flat_map(|selector| &selector.expressions);
    let selected: BTreeSet<&String> =
        expressions.map(|expression| &expression.key.key).filter(|key| known.contains(key)).collect();
    let subject = |record: &LocalPod| {
        let ports = record.named_ports.iter().filter(|port| names.contains(port.name.as_str()));
        let labels = record.labels.iter().filter(|(key, _)| selected.contains(key));
        Subject {
            identity: NumericIdentity(record.identity),
            ports: ports.cloned().collect(),
            labels: labels.map(|(key, value)| (key.clone(), value.clone())).collect(),
        }
    };
    pods.iter().map(|(name, pod)| (name.clone(), subject(pod))).collect()
}

/// The names in ingress rules.
pub(super) fn ingress_names<'a>(policies: impl Iterator<Item = &'a Policy>) -> BTreeSet<&'a str> {
    let rules = policies.flat_map(|policy| policy.ingress.iter().flatten());
    rules.flat_map(|rule| &rule.port_names).map(|port| port.name.as_str()).collect()
}

/// The ports among `ports` that a rule refers to by name.
pub(super) fn named<'a>(
    wanted: &'a [PortName],
    ports: &'a BTreeSet<NamedPort>,
) -> impl Iterator<Item = &'a NamedPort> {
    let is_wanted = |port: &NamedPort, wanted: &PortName| {
        port.name == wanted.name && (wanted.protocol == Protocol::Any || port.protocol == wanted.protocol)
    };
    ports.iter().filter(move |port| wanted.iter().any(|wanted| is_wanted(port, wanted)))
}
