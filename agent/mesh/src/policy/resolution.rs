//! Resolves the rules of a policy: peers to identities, and ports to prefixes.

use std::collections::BTreeSet;
use std::sync::Arc;

use landbridge_bpf_maps::{PeerKind, PolicyKey, PolicyVerdict, identity};
use landbridge_bpf_verdict::packet::protocol::{TCP, UDP};
use landbridge_kvstore_schema::{
    DnsRule, Entity, IcmpType, Layer7Rules, NamedPort, NamespacedName, Policy, PolicyPeer,
    PolicyPort, PolicyRule, Protocol, Selector,
};

use super::address_rules::IpBlock;
use super::named_ports::{self, Receivers};
use super::proxy_rules::{RuleList, number_of};
use super::rule_sets::RuleSet;
use super::selector_cache::SelectorCache;
use super::{PolicyContext, ResolvedPolicy, port_range, selector, unknown_pods_of};
use crate::maps::protocol_numbers;

impl PolicyContext<'_> {
    /// Resolves a policy for pods with these named ports.
    ///
    /// Returns `None` if there are more rules than the map has entries.
    pub(super) fn resolve(
        &self,
        (record, policy): (&NamespacedName, &Policy),
        own_ports: &BTreeSet<NamedPort>,
        receivers: &Receivers,
        selectors: &mut SelectorCache,
    ) -> Option<ResolvedPolicy> {
        let mut peers = |rule: &PolicyRule| self.peers(rule, selectors);
        let default_allow = [policy.ingress_default_allow, policy.egress_default_allow];
        let mut resolved = ResolvedPolicy {
            default_allow,
            ..ResolvedPolicy::default()
        };
        if let Some(rules) = &policy.ingress {
            let named = |rule: &PolicyRule| {
                named_ports::named(&rule.port_names, own_ports)
                    .flat_map(named_port)
                    .collect()
            };
            resolved.ingress =
                Some(self.resolve_rules((record, rules), &mut peers, named, None)?);
        }
        if let Some(rules) = &policy.egress {
            resolved.egress = Some(self.resolve_rules(
                (record, rules),
                &mut peers,
                |_| Vec::new(),
                Some(receivers),
            )?);
        }
        Some(resolved)
    }

    /// `named` returns more ports for all peers of a rule, `receivers` have the ports for names in egress rules.
    fn resolve_rules(
        &self,
        (record, rules): (&NamespacedName, &[PolicyRule]),
        mut peers: impl FnMut(&PolicyRule) -> Vec<(PeerKind, u32)>,
        named: impl Fn(&PolicyRule) -> Vec<PolicyKey>,
        receivers: Option<&Receivers>,
    ) -> Option<RuleSet> {
        let mut rule_set = RuleSet::default();
        for rule in rules {
            let verdict = if rule.deny {
                PolicyVerdict::Deny
            } else {
                PolicyVerdict::Allow
            };
            let list = rule.layer7.clone().map(|rules| RuleList {
                record: Some(record.clone()),
                rules,
            });
            let dns = rule.dns.as_ref().map(|dns| {
                (
                    dns_ports(dns),
                    RuleList {
                        record: None,
                        rules: Arc::new(Layer7Rules::Dns(dns.names.clone())),
                    },
                )
            });
            let authenticated = ports(Some(&rule.authenticated_ports()));
            let mut ports = ports(rule.own_ports());
            ports.extend(named(rule));
            ports.extend(rule.icmp_types.iter().copied().map(icmp));
            let selectors = rule
                .names
                .iter()
                .map(|name| (PeerKind::Identity, number_of(name)));
            for (kind, peer) in peers(rule).into_iter().chain(selectors) {
                if let Some((ports, names)) = &dns {
                    for ports in ports {
                        rule_set.add_with(
                            PolicyKey {
                                peer,
                                kind: kind as u8,
                                ..*ports
                            },
                            verdict,
                            Some(names),
                        );
                    }
                }
                for ports in &ports {
                    rule_set.add_with(
                        PolicyKey {
                            peer,
                            kind: kind as u8,
                            ..*ports
                        },
                        verdict,
                        list.as_ref(),
                    );
                }
                for ports in &authenticated {
                    rule_set.authenticate(PolicyKey {
                        peer,
                        kind: kind as u8,
                        ..*ports
                    });
                }
                if rule_set.len() > self.limits.policy {
                    return None;
                }
            }
            rule_set.selectors.extend(rule.names.iter().cloned());
            rule_set
                .by_address
                .add(blocks(rule), &ports, verdict, list.as_ref());
            if let Some((ports, names)) = dns {
                rule_set
                    .by_address
                    .add(blocks(rule), &ports, verdict, Some(&names));
            }
            if let Some(receivers) = receivers {
                self.add_receiver_rules((rule, list.as_ref()), receivers, &mut rule_set);
            }
            if rule_set.len() > self.limits.policy {
                return None;
            }
        }
        Some(rule_set)
    }

    fn peers(&self, rule: &PolicyRule, selectors: &mut SelectorCache) -> Vec<(PeerKind, u32)> {
        let Some(peers) = rule.own_peers() else {
            return vec![(PeerKind::Any, 0)];
        };
        let mut found = Vec::new();
        if self.is_world(peers, rule.deny) {
            found.push((PeerKind::Identity, identity::WORLD));
        }
        for peer in peers {
            match peer {
                PolicyPeer::Pods(selector) => self.pods(selector, rule.deny, selectors, &mut found),
                PolicyPeer::Entity(entity) => found.extend(self.entity(*entity)),
                PolicyPeer::Addresses { .. } => {}
            }
        }
        found
    }

    /// Whether ranges in a rule cover all addresses outside of the mesh. Clients that another node forwards have the
    /// identity of the world, but not their own address.
    fn is_world(&self, peers: &[PolicyPeer], deny: bool) -> bool {
        let covers = |is_ipv4: bool| {
            peers.iter().any(|peer| match peer {
                PolicyPeer::Addresses { range, except, .. } => {
                    range.len() == 0
                        && range.network().is_ipv4() == is_ipv4
                        && (deny || except.is_empty())
                }
                PolicyPeer::Pods(_) | PolicyPeer::Entity(_) => false,
            })
        };
        let [ipv4, ipv6] = self.pod_families;
        let is_covered = [ipv4 && covers(true), ipv6 && covers(false)];
        if deny {
            is_covered != [false; 2]
        } else {
            (ipv4 || ipv6) && is_covered == self.pod_families
        }
    }

    pub(super) fn pods(
        &self,
        selector: &Selector,
        deny: bool,
        selectors: &mut SelectorCache,
        found: &mut Vec<(PeerKind, u32)>,
    ) {
        match selector::clusters(selector) {
            // The selector matches whole clusters, including pods that are not known yet. One rule per
            // cluster is enough.
            Some(selector::Clusters::All) => found.push((PeerKind::Mesh, 0)),
            Some(selector::Clusters::Named(names)) => {
                let named = self
                    .all_records()
                    .filter(|(name, _)| names.iter().any(|wanted| wanted == name.as_str()));
                let ids = named.filter_map(|(_, records)| records.id());
                found.extend(ids.map(|id| (PeerKind::Cluster, u32::from(id.get()))));
            }
            None => {
                found.extend(
                    selectors
                        .select(selector, self)
                        .iter()
                        .map(|identity| (PeerKind::Identity, identity.0)),
                );
                // A pod whose labels have not arrived may be among the denied ones.
                let clusters = self
                    .all_records()
                    .filter(|(name, _)| deny && selector::may_select_in(selector, name));
                let ids = clusters.filter_map(|(_, records)| records.id());
                found.extend(ids.map(|id| (PeerKind::Identity, unknown_pods_of(id))));
            }
        }
    }

    fn entity(&self, entity: Entity) -> Vec<(PeerKind, u32)> {
        match entity {
            Entity::All => vec![(PeerKind::Any, 0)],
            Entity::World => {
                vec![
                    (PeerKind::Identity, identity::WORLD),
                    (PeerKind::Identity, identity::FIRST_LOCAL),
                ]
            }
            // As in Cilium, nodes of all clusters have the same identity, so that this includes nodes of
            // other clusters.
            Entity::Cluster => vec![
                (PeerKind::Cluster, u32::from(self.local.id.get())),
                (PeerKind::Identity, identity::HOST),
                (PeerKind::Identity, identity::HEALTH),
                (PeerKind::Identity, identity::REMOTE_NODE),
            ],
            Entity::ClusterMesh => vec![
                (PeerKind::Mesh, 0),
                (PeerKind::Identity, identity::HOST),
                (PeerKind::Identity, identity::HEALTH),
                (PeerKind::Identity, identity::REMOTE_NODE),
            ],
            Entity::Host => vec![(PeerKind::Identity, identity::HOST)],
            Entity::RemoteNode => vec![(PeerKind::Identity, identity::REMOTE_NODE)],
        }
    }
}

/// The peers of a rule that are CIDRs.
fn blocks(rule: &PolicyRule) -> Vec<IpBlock> {
    let blocks = rule
        .own_peers()
        .into_iter()
        .flatten()
        .filter_map(|peer| match peer {
            PolicyPeer::Addresses {
                range,
                except,
                mesh,
            } => Some(IpBlock {
                range: *range,
                except: except.clone(),
                mesh: *mesh,
            }),
            PolicyPeer::Pods(_) | PolicyPeer::Entity(_) => None,
        });
    blocks.collect()
}

/// Returns the rule keys for the ports of DNS servers, without a peer. The proxy speaks UDP and TCP.
fn dns_ports(rule: &DnsRule) -> Vec<PolicyKey> {
    let mut keys = ports(Some(&rule.ports));
    keys.retain(|key| {
        matches!(key.protocol, TCP | UDP) && key.port_prefix_len == PolicyKey::ONE_PORT
    });
    keys
}

/// Returns the rule key of an ICMP type, likewise without a peer.
fn icmp(icmp: IcmpType) -> PolicyKey {
    const ICMP: [u8; 2] = [1, 58];
    let (protocol, port) = (ICMP[usize::from(icmp.v6)], [0, icmp.number]);
    PolicyKey {
        protocol,
        port,
        port_prefix_len: PolicyKey::ONE_PORT,
        ..PolicyKey::default()
    }
}

/// Returns the rule keys of a single port, likewise without a peer.
pub(super) fn named_port(port: &NamedPort) -> Vec<PolicyKey> {
    ports(Some(&[PolicyPort {
        protocol: port.protocol,
        port: Some(port.port),
        end_port: None,
    }]))
}

/// Returns a rule key for each protocol and port prefix. The peer is still missing.
pub(super) fn ports(ports: Option<&[PolicyPort]>) -> Vec<PolicyKey> {
    let Some(ports) = ports else {
        return vec![PolicyKey::default()];
    };
    let mut found = Vec::new();
    for PolicyPort {
        protocol,
        port,
        end_port,
    } in ports
    {
        let of_protocols = |(port, port_prefix_len): (u16, u8)| {
            let port = port.to_be_bytes();
            let protocols = protocol_numbers(*protocol).iter();
            protocols.map(move |protocol| PolicyKey {
                protocol: *protocol,
                port,
                port_prefix_len,
                ..PolicyKey::default()
            })
        };
        match port {
            // All ports of all protocols. This includes protocols without ports.
            None if *protocol == Protocol::Any => found.push(PolicyKey::default()),
            None => found.extend(of_protocols((0, 0))),
            Some(first) => {
                let last = end_port.unwrap_or(*first).max(*first);
                found.extend(port_range::prefixes(first.get()..=last.get()).flat_map(of_protocols));
            }
        }
    }
    found
}
