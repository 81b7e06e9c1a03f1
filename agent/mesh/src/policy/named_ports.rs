//! Resolves named ports in policy rules. Each pod may use a different number for the same name.
//!
//! | direction | destination | rules |
//! |---|---|---|
//! | ingress | the pod that the policy selects | Pods with different numbers have their own rule sets ([`Subject`]) |
//! | egress | any pod of the mesh | One rule for each identity. If its pods have different numbers, one for each address |
//!
//! So rules match exactly the port that the destination has under this name. A name that no pod has
//! matches nothing, and neither does a name on nodes or outside of the mesh.
//!
//! If a rule needs too many addresses of a remote cluster, it fails closed: an allow rule allows
//! none of these pods, and a deny rule denies all ports of their identities.
//!
//! Remote clusters publish port names along with their pod IPs. Cilium does so only if its agents
//! write to the store.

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
    /// The pod labels that are not part of the security identity, but that a policy selects on.
    pub(crate) labels: BTreeMap<String, String>,
}

impl Subject {
    /// Returns the ports of these pods that a policy's ingress rules refer to by name.
    pub(super) fn ports_named_by(&self, policy: &Policy) -> BTreeSet<NamedPort> {
        if self.ports.is_empty() {
            return BTreeSet::new();
        }

        let names = ingress_names([policy].into_iter());
        self.ports
            .iter()
            .filter(|port| names.contains(port.name.as_str()))
            .cloned()
            .collect()
    }
}

/// The ports of pods that egress rules refer to by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Receivers {
    /// The port names that egress rules use. The value is `true` if any rule with that port name
    /// selects its destinations by IP address.
    names: BTreeMap<String, bool>,
    /// The resolved port names per cluster. A cluster has no entry if none of its pods declares a
    /// port name that egress rules use.
    clusters: BTreeMap<ClusterName, ClusterPorts>,
    /// Clusters whose named ports may have changed since the last update.
    changed: BTreeSet<ClusterName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ClusterPorts {
    by_name: BTreeMap<String, BTreeMap<NumericIdentity, Ports>>,
    /// Whether any port name needs a separate policy rule for each pod IP ([`Ports::ByAddress`]).
    has_addresses: bool,
    /// The number of ports that need only one policy rule per identity, because all its pods use
    /// the same port number ([`Ports::Same`]).
    count: usize,
}

/// The ports that one port name resolves to on the pods of one identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ports {
    /// The name resolves to the same port numbers on all pods of the identity.
    Same(BTreeSet<NamedPort>),
    /// The pods disagree on the port numbers, or some rule with this name selects by address.
    ByAddress {
        addresses: BTreeMap<IpAddr, BTreeSet<NamedPort>>,
        /// The ports of all pods, if they agree. Rules that select the whole identity use these
        /// ports, so that their cost does not depend on other rules.
        shared: Option<BTreeSet<NamedPort>>,
    },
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
        let names = egress_names(policies);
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

        let changed_clusters = std::mem::take(&mut self.changed);
        let mut has_changed = false;
        for (cluster, records) in context.all_records() {
            // Always rescan a cluster that needs rules for individual pod IPs, because a change to
            // its nodes can also change which IPs it owns.
            if has_new_name || changed_clusters.contains(cluster) || self.has_addresses(cluster) {
                let ports = context.ports_in(cluster, records, &self.names);
                has_changed |= self.clusters.remove(cluster) != ports;
                if let Some(ports) = ports {
                    self.clusters.insert(cluster.clone(), ports);
                }
            }
        }
        has_changed
    }

    /// Marks a cluster as changed, so that the next [update](Self::update) rescans its named ports.
    pub(super) fn note_cluster(&mut self, cluster: &ClusterName) {
        self.changed.insert(cluster.clone());
    }

    /// Returns the ports that a port name resolves to in a cluster, for each pod identity.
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

    /// Whether a pod's named ports have the same numbers as those already recorded for its security
    /// identity. If so, adding the pod does not change any egress rule.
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
                Some(Ports::ByAddress { .. }) => false,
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

    /// Returns how many of a cluster's named ports need only one policy rule per security identity,
    /// because all pods of that identity use the same port number.
    pub(super) fn count(&self, cluster: &ClusterName) -> usize {
        self.clusters.get(cluster).map_or(0, |ports| ports.count)
    }

    /// Whether the named ports of any cluster need egress rules for individual pod IPs.
    pub(super) fn has_any_addresses(&self) -> bool {
        self.clusters.values().any(|ports| ports.has_addresses)
    }

    /// Whether a cluster's named ports need egress rules for individual pod IPs.
    pub(super) fn has_addresses(&self, cluster: &ClusterName) -> bool {
        self.clusters
            .get(cluster)
            .is_some_and(|ports| ports.has_addresses)
    }
}

impl PolicyContext<'_> {
    /// Resolves the [port names of egress rules](Receivers::names) on all pods of a cluster.
    /// Returns `None` if no pod of the cluster declares any of these names.
    fn ports_in(
        &self,
        cluster: &ClusterName,
        records: &Records,
        names: &BTreeMap<String, bool>,
    ) -> Option<ClusterPorts> {
        if names.is_empty() {
            return None;
        }

        let pods = self.declared_ports(cluster, records);

        // To bound the work, iterate over the port names that pods declare. Policies can list many
        // more names.
        let used_names: BTreeSet<&str> = pods
            .iter()
            .flat_map(|(_, ports)| *ports)
            .map(|port| port.name.as_str())
            .collect();

        let mut cluster_ports = ClusterPorts {
            by_name: BTreeMap::new(),
            has_addresses: false,
            count: 0,
        };
        for (name, is_selected_by_address) in used_names
            .into_iter()
            .filter_map(|name| names.get_key_value(name))
        {
            let mut ports = ports_by_identity(name, *is_selected_by_address, &pods);

            // An identity needs rules per pod IP if its pods disagree on the port number, or if a
            // rule selects them by address.
            if ports
                .values()
                .any(|ports| matches!(ports, Ports::ByAddress { .. }))
            {
                self.add_addresses(cluster, records, name, &mut ports);
                cluster_ports.has_addresses = true;
            }

            // Count the named ports that have the same number on all pods of an identity, and so
            // need only one policy rule for that identity.
            for identity_ports in ports.values() {
                if let Ports::Same(shared_ports) = identity_ports {
                    cluster_ports.count += shared_ports.len();
                }
            }
            cluster_ports.by_name.insert(name.clone(), ports);
        }
        (!cluster_ports.by_name.is_empty()).then_some(cluster_ports)
    }

    /// Returns the identity and the named ports of each pod in a cluster.
    fn declared_ports<'r>(
        &'r self,
        cluster: &ClusterName,
        records: &'r Records,
    ) -> Vec<(NumericIdentity, &'r [NamedPort])> {
        if *cluster == self.local.cluster {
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
        }
    }

    /// Records the port numbers that the port `name` resolves to at each pod IP, for the identities
    /// that need a separate policy rule per pod.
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
            // Ignore addresses that the remote cluster does not own. It could otherwise make a
            // policy allow ports on the pods of other clusters.
            let owns_address =
                is_single(ip) && self.topology.may_have(cluster, ip.covered().network());
            owns_address.then(|| with_name(owner.named_ports(), name))
        };

        for (ip, owner) in records.ips() {
            let Some(Ports::ByAddress { addresses, .. }) = identity_ports.get_mut(&owner.identity)
            else {
                continue;
            };
            if let Some(ports) = ports_of(*ip, owner).filter(|ports| !ports.is_empty()) {
                addresses.insert(ip.covered().network(), ports);
            }
        }
    }
}

/// Resolves a port name for each identity. Identities that need rules [per pod
/// IP](Ports::ByAddress) get an empty entry, which the caller fills in.
fn ports_by_identity(
    name: &str,
    by_address: bool,
    pods: &[(NumericIdentity, &[NamedPort])],
) -> BTreeMap<NumericIdentity, Ports> {
    let mut identity_ports: BTreeMap<NumericIdentity, Ports> = BTreeMap::new();
    for (identity, ports) in pods {
        let ports = with_name(ports, name);
        let known = identity_ports
            .entry(*identity)
            .or_insert_with(|| Ports::Same(ports.clone()));
        if matches!(known, Ports::Same(same) if *same != ports) {
            *known = Ports::ByAddress {
                addresses: BTreeMap::new(),
                shared: None,
            };
        }
    }
    identity_ports.retain(|_, ports| !matches!(ports, Ports::Same(same) if same.is_empty()));

    for ports in identity_ports.values_mut() {
        if by_address && let Ports::Same(same) = ports {
            let shared = Some(std::mem::take(same));
            *ports = Ports::ByAddress {
                addresses: BTreeMap::new(),
                shared,
            };
        }
    }
    identity_ports
}

fn with_name(ports: &[NamedPort], name: &str) -> BTreeSet<NamedPort> {
    ports
        .iter()
        .filter(|port| port.name == name)
        .cloned()
        .collect()
}

/// Returns the [`Subject`] of each pod: its identity, plus the named ports and extra labels that
/// policies refer to. Leaving out other ports and labels lets more pods share a rule set.
pub(super) fn subjects<'a>(
    pods: &BTreeMap<NamespacedName, LocalPod>,
    policies: impl Iterator<Item = &'a Policy>,
    selectors: impl Iterator<Item = &'a Selector>,
) -> BTreeMap<NamespacedName, Subject> {
    let names = ingress_names(policies);
    let pod_label_keys: BTreeSet<&String> =
        pods.values().flat_map(|pod| pod.labels.keys()).collect();
    let selected_keys: BTreeSet<&String> = if pod_label_keys.is_empty() {
        BTreeSet::new()
    } else {
        selectors
            .flat_map(|selector| &selector.expressions)
            .map(|expression| &expression.key.key)
            .filter(|key| pod_label_keys.contains(key))
            .collect()
    };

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

/// Returns the port names that the egress rules of `policies` use, each with whether such a rule
/// selects its peers by address.
fn egress_names<'a>(policies: impl Iterator<Item = &'a Policy>) -> BTreeMap<&'a str, bool> {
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
    names
}

/// Returns the port names that the ingress rules of `policies` use.
fn ingress_names<'a>(policies: impl Iterator<Item = &'a Policy>) -> BTreeSet<&'a str> {
    let rules = policies.flat_map(|policy| policy.ingress.iter().flatten());
    rules
        .flat_map(|rule| &rule.port_names)
        .map(|port| port.name.as_str())
        .collect()
}

/// Returns the pod ports whose name and protocol match one of a policy rule's `port_names`.
pub(super) fn named<'a>(
    port_names: &'a [PortName],
    ports: &'a BTreeSet<NamedPort>,
) -> impl Iterator<Item = &'a NamedPort> {
    let is_wanted = |port: &NamedPort, port_name: &PortName| {
        port.name == port_name.name
            && (port_name.protocol == Protocol::Any || port.protocol == port_name.protocol)
    };
    ports
        .iter()
        .filter(move |port| port_names.iter().any(|name| is_wanted(port, name)))
}
