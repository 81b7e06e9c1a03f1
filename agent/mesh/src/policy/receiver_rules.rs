//! Resolves the [port names](super::named_ports) in egress policy rules to the port numbers that
//! each destination pod declares for them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use landbridge_bpf_maps::{PeerKind, PolicyKey};
use landbridge_kvstore_schema::{
    ClusterName, Entity, IpPrefix, Labels, NamedPort, NamespacedName, NumericIdentity, PolicyPeer,
    PolicyRule,
};

use super::address_rules::IpBlock;
use super::named_ports::{self, Ports, Receivers};
use super::proxy_rules::RuleList;
use super::resolution::named_port;
use super::rule_sets::RuleSet;
use super::tiers::Verdict;
use super::{MAX_ADDRESSES, PolicyContext, unknown_pods_of};
use crate::Problem;
use crate::records::Records;

/// Maximum number of ports in a remote cluster that one rule may resolve to. A pod can have any
/// number of ports with the same name.
const MAX_PORTS: usize = 4 * MAX_ADDRESSES;

/// A destination pod, or all pods of an identity, that an egress rule with a named port selects.
struct Receiver<'a> {
    /// The address of a single pod, or `None` for all pods with the identity.
    address: Option<IpAddr>,
    identity: NumericIdentity,
    ports: &'a BTreeSet<NamedPort>,
}

impl Receiver<'_> {
    /// Resolves the port names in `rule` to the port numbers of these destination pods, and adds an
    /// entry with `verdict` to `rule_set` for each port.
    fn add_rules(
        &self,
        rule: &PolicyRule,
        verdict: Verdict,
        list: Option<&RuleList>,
        rule_set: &mut RuleSet,
    ) {
        let keys = named_ports::named(&rule.port_names, self.ports).flat_map(named_port);
        if let Some(address) = self.address {
            let block = IpBlock {
                range: IpPrefix::host(address),
                except: Vec::new(),
                mesh: true,
            };
            let keys: Vec<_> = keys.collect();
            rule_set.by_address.add(vec![block], &keys, verdict, list);
        } else {
            for key in keys {
                rule_set.add_with(self.identity_key(key), verdict, list);
            }
        }
    }

    /// Returns the policy map key that matches traffic to `ports` on every pod that has this
    /// destination's security identity.
    fn identity_key(&self, ports: PolicyKey) -> PolicyKey {
        PolicyKey {
            peer: self.identity.0,
            kind: PeerKind::Identity as u8,
            ..ports
        }
    }
}

/// Returns the pods of a cluster that have no ipcache entry, because the map is full or their record
/// is late. A deny rule applies to them, because any of them may be one of the `selected_pods`.
fn unknown_pods<'a>(
    rule: &PolicyRule,
    records: &Records,
    selected_pods: &[Receiver<'a>],
) -> Vec<Receiver<'a>> {
    let Some(cluster_id) = records.id().filter(|_| rule.deny) else {
        return Vec::new();
    };

    let by_identity = selected_pods.iter().filter(|pod| pod.address.is_none());
    let port_sets: BTreeSet<_> = by_identity.map(|pod| pod.ports).collect();
    let pods = port_sets.into_iter().map(|ports| Receiver {
        address: None,
        identity: *cluster_id.identities().start(),
        ports,
    });
    pods.collect()
}

impl PolicyContext<'_> {
    /// Resolves the port names in an egress rule to the ports of the destination pods, and adds
    /// rules for these ports.
    pub(super) fn add_receiver_rules(
        &self,
        rule: &PolicyRule,
        list: Option<&RuleList>,
        receivers: &Receivers,
        rule_set: &mut RuleSet,
    ) {
        if rule.port_names.is_empty() {
            return;
        }

        let verdict = Verdict::of(rule);
        let closed = verdict.failing_closed();

        for (cluster, records) in self.all_records() {
            let selected_pods = self.selected(rule, cluster, records, receivers);
            let unknown_pods = unknown_pods(rule, records, &selected_pods);

            if let Some(unread_pods) = self.unread_pods(rule, cluster, records) {
                rule_set.add_with(unread_pods, closed, None);
            }
            if self.is_within_limits(cluster, &selected_pods) {
                for receiver in selected_pods {
                    receiver.add_rules(rule, verdict, list, rule_set);
                }
                for receiver in unknown_pods {
                    receiver.add_rules(rule, closed, list, rule_set);
                }
            } else if rule.deny {
                // The deny rule's port names match too many pods or ports to get a map entry each,
                // so fail closed and deny all ports of the selected pods.
                for receiver in selected_pods.iter().chain(&unknown_pods) {
                    rule_set.add_with(receiver.identity_key(PolicyKey::default()), closed, None);
                }
            }
        }
    }

    /// Returns the number of ports for which [`Self::add_receiver_rules`] adds entries, at most.
    pub(super) fn receiver_entries(&self, rule: &PolicyRule, receivers: &Receivers) -> usize {
        let mut entries = 0;
        for (cluster, records) in self.all_records() {
            let mut selected_pods = self.selected(rule, cluster, records, receivers);
            let is_within_limits = self.is_within_limits(cluster, &selected_pods);
            selected_pods.extend(unknown_pods(rule, records, &selected_pods));

            entries += usize::from(self.unread_pods(rule, cluster, records).is_some());
            if is_within_limits {
                entries += selected_pods
                    .iter()
                    .map(|pod| pod.ports.len())
                    .sum::<usize>();
            } else if rule.deny {
                let identities: BTreeSet<_> =
                    selected_pods.iter().map(|pod| pod.identity).collect();
                entries += identities.len();
            }
        }
        entries
    }

    /// Reports the first cluster in which the port names of one of the egress `rules` match more
    /// pods or ports than a single rule may resolve to. Each of `policies` gets its own problem.
    pub(super) fn receiver_problems(
        &self,
        policies: &BTreeSet<&NamespacedName>,
        rules: &[PolicyRule],
        receivers: &Receivers,
    ) -> Vec<Problem> {
        let mut rules = rules.iter().filter(|rule| !rule.port_names.is_empty());
        let may_exceed_limits =
            |cluster| receivers.has_addresses(cluster) || receivers.count(cluster) > MAX_PORTS;
        let exceeded = rules.find_map(|rule| {
            self.all_records()
                .filter(|(cluster, _)| may_exceed_limits(cluster))
                .find(|(cluster, records)| {
                    !self.is_within_limits(
                        cluster,
                        &self.selected(rule, cluster, records, receivers),
                    )
                })
        });
        let Some((cluster, _)) = exceeded else {
            return Vec::new();
        };

        policies
            .iter()
            .map(|&name| Problem::TooManyReceivers {
                policy: name.clone(),
                cluster: cluster.clone(),
                addresses: MAX_ADDRESSES,
                ports: MAX_PORTS,
            })
            .collect()
    }

    /// Returns the destination pods in `cluster` that an egress rule selects and that have a
    /// container port which the rule refers to by name.
    fn selected<'r>(
        &self,
        rule: &PolicyRule,
        cluster: &ClusterName,
        records: &'r Records,
        receivers: &'r Receivers,
    ) -> Vec<Receiver<'r>> {
        let mut selected_pods = Vec::new();
        for (identity, labels, ports) in with_names_of(rule, cluster, records, receivers) {
            let receiver = |(address, ports)| {
                self.is_peer(rule, identity, labels, address)
                    .then_some(Receiver {
                        address,
                        identity,
                        ports,
                    })
            };
            match ports {
                Ports::Same(ports) => selected_pods.extend(receiver((None, ports))),
                Ports::ByAddress {
                    shared: Some(ports),
                    ..
                } if self.is_peer(rule, identity, labels, None) => {
                    selected_pods.push(Receiver {
                        address: None,
                        identity,
                        ports,
                    });
                }
                Ports::ByAddress { addresses, .. } => {
                    selected_pods.extend(
                        addresses
                            .iter()
                            .map(|(address, ports)| (Some(*address), ports))
                            .filter_map(receiver),
                    );
                }
            }
        }
        selected_pods
    }

    /// Returns the key with which a deny rule fails closed while the node has not read all records
    /// of a cluster. The key matches the pods without a record or without labels, at all ports.
    fn unread_pods(
        &self,
        rule: &PolicyRule,
        cluster: &ClusterName,
        records: &Records,
    ) -> Option<PolicyKey> {
        let may_select = |peer: &PolicyPeer| match peer {
            PolicyPeer::Pods(pods) => pods.may_select_in(cluster),
            PolicyPeer::Entity(entity) => matches!(entity, Entity::All | Entity::ClusterMesh),
            PolicyPeer::Addresses { mesh, .. } => *mesh,
        };
        let is_needed = rule.deny
            && self.partly_read.contains(cluster)
            && rule
                .own_peers()
                .is_none_or(|peers| peers.iter().any(may_select));
        if !is_needed {
            return None;
        }

        let cluster_id = records.id()?;
        Some(PolicyKey {
            peer: unknown_pods_of(cluster_id),
            kind: PeerKind::Identity as u8,
            ..PolicyKey::default()
        })
    }

    fn is_within_limits(&self, cluster: &ClusterName, receivers: &[Receiver<'_>]) -> bool {
        let addresses = receivers
            .iter()
            .filter(|receiver| receiver.address.is_some())
            .count();
        let ports: usize = receivers.iter().map(|receiver| receiver.ports.len()).sum();
        *cluster == self.local.cluster || (addresses <= MAX_ADDRESSES && ports <= MAX_PORTS)
    }

    /// Whether a rule selects a pod as a peer. `address` is `None` if the pod is matched by
    /// identity only.
    fn is_peer(
        &self,
        rule: &PolicyRule,
        identity: NumericIdentity,
        labels: &Labels,
        address: Option<IpAddr>,
    ) -> bool {
        let Some(peers) = rule.own_peers() else {
            return true;
        };
        peers.iter().any(|peer| match peer {
            PolicyPeer::Pods(selector) => selector.selects(labels),
            PolicyPeer::Entity(Entity::All | Entity::ClusterMesh) => true,
            PolicyPeer::Entity(Entity::Cluster) => self.local.id.owns(identity),
            PolicyPeer::Entity(Entity::World | Entity::Host | Entity::RemoteNode) => false,
            PolicyPeer::Addresses {
                range,
                except,
                mesh,
            } => {
                let is_within = |address| {
                    range.contains(address) && !except.iter().any(|except| except.contains(address))
                };
                *mesh && address.is_some_and(is_within)
            }
        })
    }
}

/// Returns the security identities in `cluster` whose pods declare a port that `rule` refers to by
/// name, each with its labels and ports. Identities whose labels are unknown are skipped.
fn with_names_of<'r>(
    rule: &PolicyRule,
    cluster: &ClusterName,
    records: &'r Records,
    receivers: &'r Receivers,
) -> impl Iterator<Item = (NumericIdentity, &'r Labels, &'r Ports)> {
    let names: BTreeSet<&str> = rule
        .port_names
        .iter()
        .map(|port| port.name.as_str())
        .collect();
    let ports = names
        .into_iter()
        .flat_map(move |name| receivers.with_name(cluster, name));
    ports.filter_map(|(identity, ports)| {
        Some((*identity, records.identities().get(identity)?, ports))
    })
}
