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
//! If a rule needs too many addresses of another cluster, it allows none of them, or denies all ports of their identities.
//!
//! Other clusters publish the names with the addresses of their pods. Cilium does so only if its agents write to the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ClusterName, IpOrPrefix, LocalPod, NamedPort, NamespacedName, NumericIdentity, Policy,
    PolicyPeer, PortName, Protocol, Selector,
};

use super::PolicyContext;
use crate::nodes::ipcache::is_single;
use crate::records::{IpOwner, Records};

/// A group of local pods that get the same policy rules, because they have the same labels and the
/// same numbers for the port names in ingress rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject {
    pub(crate) identity: NumericIdentity,
    pub(crate) ports: BTreeSet<NamedPort>,
    /// The labels that identities leave out, if a policy selects pods by them.
    pub(crate) labels: BTreeMap<String, String>,
}

/// The ports of pods that egress rules refer to by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Receivers {
    /// The port names in egress rules, each with whether a rule selects the destination pods by
    /// address.
    names: BTreeMap<String, bool>,
    /// The named ports of each cluster. Clusters without matching ports have no entry.
    clusters: BTreeMap<ClusterName, ClusterPorts>,
    /// Clusters whose named ports may have changed since the last update.
    changed: BTreeSet<ClusterName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterPorts {
    by_name: BTreeMap<String, BTreeMap<NumericIdentity, Ports>>,
    /// Whether any entry of `by_name` is [`Ports::ByAddress`].
    has_addresses: bool,
    /// The number of named ports on which all pods of an identity agree ([`Ports::Same`]).
    count: usize,
}

/// The ports that the pods of an identity have under one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ports {
    /// All pods of the identity have the same ports.
    Same(BTreeSet<NamedPort>),
    ByAddress(BTreeMap<IpAddr, BTreeSet<NamedPort>>),
}

impl Receivers {
    /// Resolves the port names in the egress rules of `policies`, and returns whether the resulting
    /// ports have changed.
    ///
    /// A new port name requires a scan of the pods in all clusters. Otherwise, the scan covers only
    /// the clusters that are [marked as changed](Self::note_cluster) or whose ports are tracked per
    /// pod address.
    pub(super) fn update<'a>(
        &mut self,
        policies: impl Iterator<Item = &'a Policy>,
        context: &PolicyContext<'_>,
    ) -> bool {
        let mut names: BTreeMap<&str, bool> = BTreeMap::new();
        for rule in policies.flat_map(|policy| policy.egress.iter().flatten()) {
            let by_address = rule
                .peers
                .iter()
                .flatten()
                .any(|peer| matches!(peer, PolicyPeer::Addresses { .. }));
            for port in &rule.port_names {
                *names.entry(&port.name).or_default() |= by_address;
            }
        }

        let has_new_name = names
            .iter()
            .any(|(name, by_address)| self.names.get(*name) != Some(by_address));
        self.names = names
            .into_iter()
            .map(|(name, by_address)| (name.to_owned(), by_address))
            .collect();
        for ports in self.clusters.values_mut() {
            ports
                .by_name
                .retain(|name, _| self.names.contains_key(name));
        }

        let changed = std::mem::take(&mut self.changed);
        let mut has_changed = false;
        for (cluster, records) in context.all_records() {
            // Always rescan clusters whose ports are tracked per pod address, because the addresses
            // also depend on the nodes that own them.
            if has_new_name || changed.contains(cluster) || self.has_addresses(cluster) {
                let ports = context.ports_in(cluster, records, &self.names);
                has_changed |= self.clusters.remove(cluster) != ports;
                self.clusters
                    .extend(ports.map(|ports| (cluster.clone(), ports)));
            }
        }
        has_changed
    }

    /// Lets the next [update](Self::update) look at the pods of a cluster.
    pub(super) fn note_cluster(&mut self, cluster: &ClusterName) {
        self.changed.insert(cluster.clone());
    }

    /// The ports with this name in a cluster, by identity.
    pub(super) fn with_name(
        &self,
        cluster: &ClusterName,
        name: &str,
    ) -> impl Iterator<Item = (&NumericIdentity, &Ports)> + use<'_> {
        self.clusters
            .get(cluster)
            .and_then(|ports| ports.by_name.get(name))
            .into_iter()
            .flatten()
    }

    /// Whether a pod's named ports are already recorded for its identity, so that the pod does not
    /// change any rule.
    pub(super) fn knows(
        &self,
        cluster: &ClusterName,
        identity: NumericIdentity,
        ports: &[NamedPort],
    ) -> bool {
        let known = self.clusters.get(cluster);
        self.names.keys().all(|name| {
            let ports = with_name(ports, name);
            match known.and_then(|known| known.by_name.get(name)?.get(&identity)) {
                Some(Ports::Same(known)) => *known == ports,
                Some(Ports::ByAddress(_)) => false,
                None => ports.is_empty(),
            }
        })
    }

    /// Whether pods with this identity have a port that an egress rule refers to by name.
    pub(super) fn contains(&self, cluster: &ClusterName, identity: NumericIdentity) -> bool {
        let mut by_identity = self
            .clusters
            .get(cluster)
            .into_iter()
            .flat_map(|ports| ports.by_name.values());
        by_identity.any(|identities| identities.contains_key(&identity))
    }

    /// Returns the number of named ports in a cluster that are tracked per identity instead of per
    /// pod address.
    pub(super) fn count(&self, cluster: &ClusterName) -> usize {
        self.clusters.get(cluster).map_or(0, |ports| ports.count)
    }

    /// Whether rules depend on the addresses of the pods in a cluster.
    pub(super) fn has_addresses(&self, cluster: &ClusterName) -> bool {
        self.clusters
            .get(cluster)
            .is_some_and(|ports| ports.has_addresses)
    }
}

impl PolicyContext<'_> {
    /// Finds the ports with these [names](Receivers::names) in a cluster. `None` if it has none.
    fn ports_in(
        &self,
        cluster: &ClusterName,
        records: &Records,
        names: &BTreeMap<String, bool>,
    ) -> Option<ClusterPorts> {
        if names.is_empty() {
            return None;
        }

        let pods: Vec<(NumericIdentity, &[NamedPort])> = if *cluster == self.local.cluster {
            self.pods
                .values()
                .map(|pod| (NumericIdentity(pod.identity), &pod.named_ports[..]))
                .collect()
        } else {
            records
                .ips()
                .values()
                .map(|owner| (owner.identity, owner.named_ports()))
                .collect()
        };

        // Collect the port names that pods actually use, because a policy can list more names than
        // all pods together.
        let used: BTreeSet<&str> = pods
            .iter()
            .flat_map(|(_, ports)| *ports)
            .map(|port| port.name.as_str())
            .collect();

        let mut cluster_ports = ClusterPorts {
            by_name: BTreeMap::new(),
            has_addresses: false,
            count: 0,
        };
        for (name, by_address) in used
            .into_iter()
            .filter_map(|name| names.get_key_value(name))
        {
            let mut ports = ports_by_identity(name, *by_address, &pods);
            if ports
                .values()
                .any(|ports| matches!(ports, Ports::ByAddress(_)))
            {
                self.add_addresses(cluster, records, name, &mut ports);
                cluster_ports.has_addresses = true;
            }

            let same = ports.values().map(|ports| {
                if let Ports::Same(ports) = ports {
                    ports.len()
                } else {
                    0
                }
            });
            cluster_ports.count += same.sum::<usize>();
            cluster_ports.by_name.insert(name.clone(), ports);
        }
        (!cluster_ports.by_name.is_empty()).then_some(cluster_ports)
    }

    fn add_addresses(
        &self,
        cluster: &ClusterName,
        records: &Records,
        name: &str,
        identity_ports: &mut BTreeMap<NumericIdentity, Ports>,
    ) {
        let ports_of = |ip: IpOrPrefix, owner: &IpOwner| {
            if *cluster == self.local.cluster {
                return Some(with_name(&self.pods.get(&owner.pod()?)?.named_ports, name));
            }
            // Check ownership, or a remote cluster could open ports of other clusters.
            let is_own = is_single(ip) && self.topology.may_have(cluster, ip.covered().network());
            is_own.then(|| with_name(owner.named_ports(), name))
        };

        for (ip, owner) in records.ips() {
            let Some(Ports::ByAddress(addresses)) = identity_ports.get_mut(&owner.identity) else {
                continue;
            };
            if let Some(ports) = ports_of(*ip, owner).filter(|ports| !ports.is_empty()) {
                addresses.insert(ip.covered().network(), ports);
            }
        }
    }
}

/// Returns the ports with the given name for each identity. The addresses of ports that are tracked
/// [by address](Ports::ByAddress) are not filled in yet.
fn ports_by_identity(
    name: &str,
    by_address: bool,
    pods: &[(NumericIdentity, &[NamedPort])],
) -> BTreeMap<NumericIdentity, Ports> {
    let mut identity_ports: BTreeMap<NumericIdentity, Ports> = BTreeMap::new();
    for (identity, ports) in pods {
        let ports = with_name(ports, name);
        let is_different = by_address && !ports.is_empty();
        let known = identity_ports
            .entry(*identity)
            .or_insert_with(|| Ports::Same(ports.clone()));
        if is_different || matches!(known, Ports::Same(same) if *same != ports) {
            *known = Ports::ByAddress(BTreeMap::new());
        }
    }
    identity_ports.retain(|_, ports| !matches!(ports, Ports::Same(same) if same.is_empty()));
    identity_ports
}

fn with_name(ports: &[NamedPort], name: &str) -> BTreeSet<NamedPort> {
    ports
        .iter()
        .filter(|port| port.name == name)
        .cloned()
        .collect()
}

/// Returns what the rules of each pod depend on.
pub(super) fn subjects<'a>(
    pods: &BTreeMap<NamespacedName, LocalPod>,
    policies: impl Iterator<Item = &'a Policy>,
    selectors: impl Iterator<Item = &'a Selector>,
) -> BTreeMap<NamespacedName, Subject> {
    let names = ingress_names(policies);
    let pod_label_keys: BTreeSet<&String> =
        pods.values().flat_map(|pod| pod.labels.keys()).collect();
    let expressions = selectors
        .filter(|_| !pod_label_keys.is_empty())
        .flat_map(|selector| &selector.expressions);
    let selected_keys: BTreeSet<&String> = expressions
        .map(|expression| &expression.key.key)
        .filter(|key| pod_label_keys.contains(key))
        .collect();

    let subject = |record: &LocalPod| {
        let ports = record
            .named_ports
            .iter()
            .filter(|port| names.contains(port.name.as_str()));
        let labels = record
            .labels
            .iter()
            .filter(|(key, _)| selected_keys.contains(key));
        Subject {
            identity: NumericIdentity(record.identity),
            ports: ports.cloned().collect(),
            labels: labels
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
        }
    };
    pods.iter()
        .map(|(name, pod)| (name.clone(), subject(pod)))
        .collect()
}

/// Returns the port names that the ingress rules of `policies` use.
pub(super) fn ingress_names<'a>(policies: impl Iterator<Item = &'a Policy>) -> BTreeSet<&'a str> {
    let rules = policies.flat_map(|policy| policy.ingress.iter().flatten());
    rules
        .flat_map(|rule| &rule.port_names)
        .map(|port| port.name.as_str())
        .collect()
}

/// The ports among `ports` that a rule refers to by name.
pub(super) fn named<'a>(
    wanted: &'a [PortName],
    ports: &'a BTreeSet<NamedPort>,
) -> impl Iterator<Item = &'a NamedPort> {
    let is_wanted = |port: &NamedPort, wanted: &PortName| {
        port.name == wanted.name
            && (wanted.protocol == Protocol::Any || port.protocol == wanted.protocol)
    };
    ports
        .iter()
        .filter(move |port| wanted.iter().any(|wanted| is_wanted(port, wanted)))
}
