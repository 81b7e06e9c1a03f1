//! Resolves the rules of a policy: peers to identities, and ports to prefixes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_bpf_maps::{PeerKind, PolicyKey, identity};
use landbridge_bpf_verdict::packet::protocol::{TCP, UDP};
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, DnsRule, Entity, IcmpType, IpPrefix, Layer7Rules, NamedPort,
    NamespacedName, NumericIdentity, PolicyPeer, PolicyPort, PolicyRule, Protocol, Selector,
    WholeClusters,
};

use super::address_rules::IpBlock;
use super::budget::{L7_COST, entry_cost};
use super::named_ports::{self, Receivers};
use super::proxy_rules::{RuleList, number_of};
use super::rule_sets::RuleSet;
use super::selector_cache::SelectorCache;
use super::tiers::Verdict;
use super::{IpFamilies, PolicyContext, port_range, unknown_pods_of};
use crate::maps::protocol_numbers;

/// The result of [`PolicyContext::bounded_peers`].
pub(super) struct BoundedPeers<'a> {
    pub(super) peers: Vec<(PeerKind, u32)>,
    /// The clusters whose identities are left out.
    pub(super) crowded_clusters: BTreeMap<&'a ClusterName, ClusterId>,
}

impl<'a> PolicyContext<'a> {
    /// Resolves the rules of one direction. Returns `None` if they do not fit into the policy map.
    ///
    /// Port names refer to the pod's `own_ports` for ingress, and to `receivers` for egress.
    pub(super) fn resolve(
        &self,
        record: &NamespacedName,
        rules: &[PolicyRule],
        own_ports: &BTreeSet<NamedPort>,
        receivers: Option<&Receivers>,
        selectors: &mut SelectorCache,
    ) -> Option<Arc<RuleSet>> {
        let mut rule_set = RuleSet::default();
        for rule in rules {
            let keys = RuleKeys::new(record, rule, own_ports);

            // A rule with only port names may have no keys. Its peers are then free of charge, so
            // they must not be listed.
            if keys.cost_per_peer() > 0 {
                let fqdn_peers = rule
                    .names
                    .iter()
                    .map(|name| (PeerKind::Identity, number_of(name)));
                let bounded = self.bounded_peers(rule, keys.cost_per_peer(), selectors);
                let peers = bounded.peers.into_iter().chain(fqdn_peers);
                let peers = peers.map(|peer| (peer, keys.verdict));

                let crowded_clusters = bounded.crowded_clusters.into_values();
                let possible_peers = crowded_clusters
                    .map(|id| (PeerKind::Cluster, u32::from(id.get())))
                    .chain(self.possible_peers(rule));
                let possible_peers =
                    possible_peers.map(|peer| (peer, keys.verdict.failing_closed()));

                for ((kind, peer), verdict) in peers.chain(possible_peers) {
                    keys.add_for_peer(kind, peer, verdict, &mut rule_set);
                    if rule_set.len() > self.limits.policy {
                        return None;
                    }
                }
            }

            rule_set.selectors.extend(rule.names.iter().cloned());
            keys.add_for_cidrs(rule, &mut rule_set);
            if let Some(receivers) = receivers {
                self.add_receiver_rules(rule, keys.l7_rules.as_ref(), receivers, &mut rule_set);
            }
            if rule_set.len() > self.limits.policy {
                return None;
            }
        }
        Some(Arc::new(rule_set))
    }

    /// Returns the [peers](Self::peers) of a rule that needs `keys_per_peer` entries for each.
    ///
    /// The deny rules of tiers select pods of other clusters without their author asking for it. A
    /// peer with very many matching identities could make them overflow the policy map, which would
    /// block the local pods. So such a cluster is left out, and has to be denied as a whole.
    pub(super) fn bounded_peers(
        &self,
        rule: &PolicyRule,
        keys_per_peer: usize,
        selectors: &mut SelectorCache,
    ) -> BoundedPeers<'a> {
        let mut peers = self.peers(rule, selectors);
        let mut crowded_clusters = BTreeMap::new();

        let max_identities = self.max_entries_per_cluster() / keys_per_peer.max(1);
        if rule.deny && rule.tiered.is_some() && peers.len() > max_identities {
            for (cluster, records) in &self.peers {
                let Some(id) = records.id() else {
                    continue;
                };
                let is_of_cluster = |(kind, peer): &(PeerKind, u32)| {
                    *kind == PeerKind::Identity && id.owns(NumericIdentity(*peer))
                };

                if peers.iter().filter(|peer| is_of_cluster(peer)).count() > max_identities {
                    peers.retain(|peer| !is_of_cluster(peer));
                    crowded_clusters.insert(*cluster, id);
                }
            }
        }
        BoundedPeers {
            peers,
            crowded_clusters,
        }
    }

    /// Returns how many policy map entries one deny rule of a tier may need for another cluster.
    pub(super) const fn max_entries_per_cluster(&self) -> usize {
        self.limits.policy / 16
    }

    /// Returns the peers that a rule certainly matches, apart from CIDRs.
    fn peers(&self, rule: &PolicyRule, selectors: &mut SelectorCache) -> Vec<(PeerKind, u32)> {
        let Some(peers) = rule.own_peers() else {
            return vec![(PeerKind::Any, 0)];
        };

        let mut resolved_peers = Vec::new();
        if self.covers_world(peers) {
            resolved_peers.push((PeerKind::Identity, identity::WORLD));
        }
        for peer in peers {
            match peer {
                PolicyPeer::Pods(selector) => self.pods(selector, selectors, &mut resolved_peers),
                PolicyPeer::Entity(entity) => resolved_peers.extend(self.entity(*entity)),
                PolicyPeer::Addresses { .. } => {}
            }
        }
        resolved_peers
    }

    /// Returns the peers that a deny rule may or may not match, and for which it has to fail closed:
    /// pods whose labels have not arrived yet, and external clients whose address is unknown.
    fn possible_peers(&self, rule: &PolicyRule) -> Vec<(PeerKind, u32)> {
        let Some(peers) = rule.own_peers().filter(|_| rule.deny) else {
            return Vec::new();
        };

        let mut identities = Vec::new();
        let has_whole_family = self.whole_families(peers, |_| true) != IpFamilies::default();
        if has_whole_family && !self.covers_world(peers) {
            identities.push(identity::WORLD);
        }

        for peer in peers {
            if let PolicyPeer::Pods(selector) = peer
                && selector.whole_clusters().is_none()
            {
                identities.extend(self.clusters_selected_by(selector).map(unknown_pods_of));
            }
        }

        let identities = identities.into_iter();
        identities.map(|peer| (PeerKind::Identity, peer)).collect()
    }

    /// Whether the CIDRs of a rule cover all addresses outside the mesh, so that the rule must also
    /// match the `world` identity. External clients that another node forwards arrive with that
    /// identity, but without their original address.
    fn covers_world(&self, peers: &[PolicyPeer]) -> bool {
        let families = self.whole_families(peers, <[_]>::is_empty);
        families != IpFamilies::default() && families == self.pod_families
    }

    /// Returns the IP families of local pods for which `peers` has the CIDR of all addresses, with
    /// exceptions that satisfy `accepts_exceptions`.
    fn whole_families(
        &self,
        peers: &[PolicyPeer],
        accepts_exceptions: impl Fn(&[IpPrefix]) -> bool,
    ) -> IpFamilies {
        let covers = |is_ipv4: bool| {
            peers.iter().any(|peer| match peer {
                PolicyPeer::Addresses { range, except, .. } => {
                    range.len() == 0
                        && range.network().is_ipv4() == is_ipv4
                        && accepts_exceptions(except)
                }
                PolicyPeer::Pods(_) | PolicyPeer::Entity(_) => false,
            })
        };

        IpFamilies {
            ipv4: self.pod_families.ipv4 && covers(true),
            ipv6: self.pod_families.ipv6 && covers(false),
        }
    }

    /// Appends the policy map peers for a pod selector to `resolved_peers`.
    pub(super) fn pods(
        &self,
        selector: &Selector,
        selectors: &mut SelectorCache,
        resolved_peers: &mut Vec<(PeerKind, u32)>,
    ) {
        match selector.whole_clusters() {
            // The selector matches whole clusters, including pods that are not known yet. One rule
            // per cluster is enough.
            Some(WholeClusters::All) => resolved_peers.push((PeerKind::Mesh, 0)),
            Some(WholeClusters::Named(_) | WholeClusters::AllExcept(_)) => {
                let ids = self.clusters_selected_by(selector);
                resolved_peers.extend(ids.map(|id| (PeerKind::Cluster, u32::from(id.get()))));
            }
            None => {
                let identities = selectors.select(selector, self).iter();
                resolved_peers.extend(identities.map(|identity| (PeerKind::Identity, identity.0)));
            }
        }
    }

    /// Returns the IDs of the clusters in which a selector may match pods.
    fn clusters_selected_by(&self, selector: &Selector) -> impl Iterator<Item = ClusterId> {
        self.all_records()
            .filter(|(name, _)| selector.may_select_in(name))
            .filter_map(|(_, records)| records.id())
    }

    pub(super) fn entity(&self, entity: Entity) -> Vec<(PeerKind, u32)> {
        match entity {
            Entity::All => vec![(PeerKind::Any, 0)],
            Entity::World => {
                vec![
                    (PeerKind::Identity, identity::WORLD),
                    (PeerKind::Identity, identity::FIRST_LOCAL),
                ]
            }
            // As in Cilium, the nodes of all clusters share one identity, so the `cluster` entity
            // also matches the nodes of remote clusters.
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

/// The verdict of one policy rule, and the policy map keys for its ports. The keys are templates,
/// which are completed for each peer that the rule selects.
pub(super) struct RuleKeys {
    verdict: Verdict,
    port_keys: Vec<PolicyKey>,
    l7_rules: Option<RuleList>,
    /// The policy keys for the ports on which the rule requires mTLS.
    mtls_keys: Vec<PolicyKey>,
    dns: Option<DnsKeys>,
}

/// The DNS server ports of a policy rule, and the names that pods may query there.
struct DnsKeys {
    port_keys: Vec<PolicyKey>,
    rules: RuleList,
}

impl RuleKeys {
    pub(super) fn new(
        record: &NamespacedName,
        rule: &PolicyRule,
        own_ports: &BTreeSet<NamedPort>,
    ) -> Self {
        let l7_rules = rule.layer7.clone().map(|rules| RuleList {
            record: Some(record.clone()),
            rules,
        });
        let dns = rule.dns.as_ref().map(|dns| DnsKeys {
            port_keys: dns_ports(dns),
            rules: RuleList {
                record: None,
                rules: Arc::new(Layer7Rules::Dns(dns.names.clone())),
            },
        });

        let mut port_keys = ports(rule.own_ports());
        port_keys.extend(named_ports::named(&rule.port_names, own_ports).flat_map(named_port));
        port_keys.extend(rule.icmp_types.iter().copied().map(icmp));

        Self {
            verdict: Verdict::of(rule),
            port_keys,
            l7_rules,
            mtls_keys: ports(Some(&rule.authenticated_ports())),
            dns,
        }
    }

    /// Returns the keys that the rule has for one identity, or `None` unless the rule does nothing
    /// but allow them.
    pub(super) fn plain_keys(&self, identity: u32) -> Option<impl Iterator<Item = PolicyKey>> {
        let is_plain = self.verdict == Verdict::ALLOW
            && self.l7_rules.is_none()
            && self.dns.is_none()
            && self.mtls_keys.is_empty();

        let keys = self.port_keys.iter().map(move |key| PolicyKey {
            peer: identity,
            kind: PeerKind::Identity as u8,
            ..*key
        });
        is_plain.then_some(keys)
    }

    /// Returns the cost of [`Self::add_for_peer`].
    pub(super) fn cost_per_peer(&self) -> usize {
        let port_cost = self.port_keys.len() * entry_cost(self.l7_rules.as_ref());
        let dns_cost = self
            .dns
            .as_ref()
            .map_or(0, |dns| dns.port_keys.len() * L7_COST);
        port_cost + dns_cost + self.mtls_keys.len()
    }

    /// Returns the cost of the L7 rules, of which the proxy receives a copy for each rule set.
    pub(super) fn cost_of_l7_rules(&self) -> usize {
        let dns_rules = self.dns.as_ref().map(|dns| &dns.rules);
        let lengths = self
            .l7_rules
            .iter()
            .chain(dns_rules)
            .map(|list| match &*list.rules {
                Layer7Rules::Dns(names) | Layer7Rules::ServerNames(names) => names.len(),
                Layer7Rules::Http(rules) => rules.len(),
                Layer7Rules::Kafka(rules) => rules.len(),
            });
        lengths.sum()
    }

    /// Adds entries to `rule_set` that apply `verdict`, on each of this rule's ports, to the traffic
    /// with one peer, such as a security identity.
    fn add_for_peer(&self, kind: PeerKind, peer: u32, verdict: Verdict, rule_set: &mut RuleSet) {
        let with_peer = |key: &PolicyKey| PolicyKey {
            peer,
            kind: kind as u8,
            ..*key
        };

        if let Some(dns) = &self.dns {
            for key in &dns.port_keys {
                rule_set.add_with(with_peer(key), verdict, Some(&dns.rules));
            }
        }
        for key in &self.port_keys {
            rule_set.add_with(with_peer(key), verdict, self.l7_rules.as_ref());
        }
        for key in &self.mtls_keys {
            rule_set.authenticate(with_peer(key));
        }
    }

    /// Adds entries to `rule_set` that apply this rule's verdict, on each of its ports, to the
    /// traffic with the CIDRs that `rule` selects.
    fn add_for_cidrs(&self, rule: &PolicyRule, rule_set: &mut RuleSet) {
        let cidr_rules = &mut rule_set.by_address;
        cidr_rules.add(
            blocks(rule),
            &self.port_keys,
            self.verdict,
            self.l7_rules.as_ref(),
        );
        if let Some(dns) = &self.dns {
            cidr_rules.add(blocks(rule), &dns.port_keys, self.verdict, Some(&dns.rules));
        }
    }
}

/// Returns the CIDRs that a rule selects as peers.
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

/// Returns the policy map keys for the DNS server ports of a rule. The caller fills in the peer.
/// Only single UDP and TCP ports are kept, because the DNS proxy supports no other protocols.
fn dns_ports(rule: &DnsRule) -> Vec<PolicyKey> {
    let mut keys = ports(Some(&rule.ports));
    keys.retain(|key| {
        matches!(key.protocol, TCP | UDP) && key.port_prefix_len == PolicyKey::ONE_PORT
    });
    keys
}

/// Returns the policy map key that matches an ICMP type. The caller fills in the peer.
fn icmp(icmp: IcmpType) -> PolicyKey {
    const IPPROTO_ICMP: u8 = 1;
    const IPPROTO_ICMPV6: u8 = 58;

    PolicyKey {
        protocol: if icmp.v6 {
            IPPROTO_ICMPV6
        } else {
            IPPROTO_ICMP
        },
        port: [0, icmp.number],
        port_prefix_len: PolicyKey::ONE_PORT,
        ..PolicyKey::default()
    }
}

/// Returns the policy map keys that match a pod's named port. The caller fills in the peer.
pub(super) fn named_port(port: &NamedPort) -> Vec<PolicyKey> {
    ports(Some(&[PolicyPort {
        protocol: port.protocol,
        port: Some(port.port),
        end_port: None,
    }]))
}

/// Returns the policy map keys that match `ports`. The caller fills in the peer. A port range is
/// split into bit prefixes, with one key per prefix and protocol. If `ports` is `None`, returns a
/// single wildcard key that matches all traffic.
pub(super) fn ports(ports: Option<&[PolicyPort]>) -> Vec<PolicyKey> {
    let Some(ports) = ports else {
        return vec![PolicyKey::default()];
    };

    let mut keys = Vec::new();
    for PolicyPort {
        protocol,
        port,
        end_port,
    } in ports
    {
        let keys_for_prefix = |(port, port_prefix_len): (u16, u8)| {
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
            // The wildcard key matches all protocols, including protocols without ports.
            None if *protocol == Protocol::Any => keys.push(PolicyKey::default()),
            None => keys.extend(keys_for_prefix((0, 0))),
            Some(first) => {
                let last = end_port.unwrap_or(*first).max(*first);
                keys.extend(
                    port_range::prefixes(first.get()..=last.get()).flat_map(keys_for_prefix),
                );
            }
        }
    }
    keys
}
