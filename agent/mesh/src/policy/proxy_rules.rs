//! The policy rules that the node's proxy evaluates, which cover the ports with L7 or mTLS rules.
//!
//! The BPF programs pass only the peer's identity to the proxy. The proxy looks up the rules with
//! the same function as the programs, so that new rules also apply to open connections.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use landbridge_bpf_maps::{
    BlockEntry, Direction, KeyForms, PolicyEntry, PolicyKey, PolicySet, PolicyVerdict, RuleMatches,
    identity,
};
use landbridge_bpf_verdict::identity::{cluster_of, is_allocated};
use landbridge_bpf_verdict::policy::matching;
use landbridge_bpf_verdict::{Decision, PolicyQuery, Rules};
use landbridge_kvstore_schema::{ClusterName, DnsPattern, IpPrefix, Layer7Rules, NamespacedName};
use serde::{Deserialize, Serialize};

use super::{PolicyLookup, hash};
use crate::PolicyName;

/// The rules of all pods on this node that have L7 or mTLS rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyRules {
    /// The local pods that have L7 or mTLS rules, indexed by each of their IP addresses.
    pub pods: BTreeMap<IpAddr, ProxiedPod>,
    /// The rule sets, indexed by their ID in the BPF maps.
    pub rule_sets: BTreeMap<u32, ProxyRuleSet>,
    /// The bit position at which the cluster ID starts within a security identity.
    pub identity_bits: u32,
    /// The trust domains of the local cluster and all connected clusters, by cluster ID.
    #[serde(default)]
    pub trust_domains: BTreeMap<u32, Arc<TrustDomain>>,
    /// The real IDs of the peers that this cluster has renumbered, by their local ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub real_ids: BTreeMap<u32, u32>,
}

/// The CAs that may sign certificates for the pods of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustDomain {
    pub cluster: ClusterName,
    /// CA certificates in PEM format. The first CA signs new certificates.
    pub cas: Vec<String>,
}

impl ProxyRules {
    /// Returns the CAs that may sign certificates for pods with this security identity.
    pub fn trust_domain(&self, identity: u32) -> Option<&Arc<TrustDomain>> {
        if !is_allocated(identity) {
            return None;
        }
        self.trust_domains
            .get(&cluster_of(identity, self.identity_bits))
    }

    /// Returns the number that a security identity has in its own cluster, which is the number in
    /// its certificates.
    pub fn real_identity(&self, identity: u32) -> u32 {
        let local_id = cluster_of(identity, self.identity_bits);
        let real_id = self.real_ids.get(&local_id).unwrap_or(&local_id);
        identity ^ (local_id ^ real_id).wrapping_shl(self.identity_bits)
    }

    /// Whether the pod needs a certificate, because its ingress or egress rules require mTLS.
    pub fn needs_certificate(&self, pod: &ProxiedPod) -> bool {
        [pod.ingress, pod.egress]
            .iter()
            .filter_map(|set| self.rule_sets.get(set))
            .any(|set| set.needs_certificate)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxiedPod {
    /// A value that distinguishes the pod from an earlier pod with the same address. See
    /// [`Endpoint::tag`](landbridge_bpf_maps::Endpoint::tag).
    pub tag: u16,
    #[serde(default)]
    pub identity: u32,
    /// The IDs of the pod's ingress and egress rule sets. One of the two sets may have no L7 rules.
    pub ingress: u32,
    pub egress: u32,
    /// Whether the pod is in audit mode, in which the proxy forwards requests that no rule allows.
    pub is_audited: bool,
}

/// The part of a rule set that covers ports with L7 rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyRuleSet {
    pub lists: Vec<RuleList>,
    /// The IP protocols and port ranges that have L7 or mTLS rules.
    pub ports: Vec<(u8, RangeInclusive<u16>)>,
    /// The DNS name patterns of the `toFQDNs` rules, each with the number that stands for it in
    /// policy lookups.
    pub selectors: BTreeMap<DnsPattern, NameSelector>,
    /// Whether the rule set requires mTLS for any connection.
    #[serde(default)]
    pub(super) needs_certificate: bool,
    /// The policy entries, sorted by the peer and port that they match. Each entry has its verdict
    /// flags and the indexes of its L7 rules in `lists`.
    pub(super) entries: Vec<(Key, u8, Vec<usize>)>,
    /// The [`RuleMatches`] of the entries that have rules of tiers, sorted like `entries`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) ranked: Vec<(Key, u32)>,
    pub(super) blocks: BTreeMap<IpPrefix, [u32; 2]>,
    pub(super) port_prefixes: u16,
    pub(super) unused_forms: u16,
}

/// A [`PolicyKey`] without its rule set ID: peer, port, protocol, peer kind and port prefix length.
pub(super) type Key = (u32, [u8; 2], u8, u8, u8);

/// The L7 requests that a policy rule allows. The entries for the rule's peers and ports share one
/// list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleList {
    /// The name under which the policy that defines these L7 rules is stored. It is `None` for DNS
    /// rules, so that namespaces with identical DNS rules can share a rule set.
    pub record: Option<NamespacedName>,
    pub rules: Arc<Layer7Rules>,
}

/// The requests that a pod's policy rules allow on one connection, and whether they require mTLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowed {
    /// Whether a rule without L7 restrictions matches, which allows every request.
    pub everything: bool,
    /// The indexes into [`ProxyRuleSet::lists`] of the L7 rule lists that apply to the connection.
    pub lists: BTreeSet<usize>,
    /// Whether the connection must use mTLS.
    pub requires_mtls: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NameSelector {
    /// The number that stands for this `toFQDNs` selector in the keys of the `POLICY` map, in place
    /// of a peer's security identity.
    pub number: u32,
    /// A hash of the ports and requests that the `toFQDNs` selector allows. Selectors with the same
    /// hash allow the same traffic, so an IP address learned from DNS needs only one of them.
    pub ports: u32,
}

impl ProxyRuleSet {
    /// Returns the requests that are allowed on a connection. `selectors` holds the numbers of the
    /// `toFQDNs` selectors that match the DNS names of the peer's address.
    ///
    /// Returns `None` if the destination port has no L7 or mTLS rules for any peer.
    pub fn find(
        &self,
        lookup: &PolicyLookup,
        selectors: &[u32],
        identity_bits: u32,
    ) -> Option<Allowed> {
        let PolicyLookup {
            protocol,
            port,
            direction,
            ..
        } = *lookup;
        let is_proxied_port = self.ports.iter().any(|(rule_protocol, ports)| {
            *rule_protocol == protocol && ports.contains(&u16::from_be_bytes(port))
        });
        if !is_proxied_port {
            return None;
        }

        // The policy lookup skips CIDR rules for the `world` identity, but a CIDR rule for this
        // destination may have been added since the connection opened. So look up a CIDR identity
        // instead.
        let is_egress_to_world = lookup.peer == identity::WORLD && direction == Direction::Egress;
        let peer = if is_egress_to_world {
            identity::FIRST_LOCAL
        } else {
            lookup.peer
        };

        // The policy lookups below return only verdicts, so `finder` records the L7 rules of each
        // entry that they match.
        let finder = Finder {
            set: self,
            lists: RefCell::default(),
        };
        // Skip the rules that match pods whose labels are not known yet. The proxy need not
        // evaluate them, because the BPF programs do so for each packet.
        let unused_forms = KeyForms(self.unused_forms | KeyForms::UNKNOWN_PODS.0);

        // Policy rules can match the peer by its security identity or by a DNS name in `toFQDNs`,
        // so look up each of these and merge the verdicts.
        let mut verdicts = 0;
        for peer in std::iter::once(&peer).chain(selectors) {
            let mut query = PolicyQuery {
                // Any rule set ID works here, because this lookup has only one rule set to search.
                set: PolicySet(1),
                peer: *peer,
                shift: identity_bits,
                protocol,
                port,
                port_prefixes: self.port_prefixes,
                unused_forms,
            };
            verdicts |= matching(&finder, &mut query, |_| {
                self.block_around(lookup.peer_address.into())
            });
        }

        let requires_mtls = verdicts & PolicyEntry::AUTHENTICATION != 0;
        if Decision::of(verdicts) != Decision::Allow {
            // The connection is denied, so no request is allowed.
            return Some(Allowed {
                requires_mtls,
                ..Allowed::default()
            });
        }
        Some(Allowed {
            everything: verdicts & PolicyVerdict::Allow as u8 != 0,
            lists: finder.lists.into_inner(),
            requires_mtls,
        })
    }

    fn block_around(&self, address: IpAddr) -> BlockEntry {
        let mut prefixes = (0..=128)
            .rev()
            .filter_map(|len| IpPrefix::containing(address, len).ok());
        let [outside, mesh] = prefixes
            .find_map(|cidr| self.blocks.get(&cidr))
            .copied()
            .unwrap_or_default();
        BlockEntry { outside, mesh }
    }
}

/// Collects the L7 rule lists of all rules that match during a policy lookup.
struct Finder<'a> {
    set: &'a ProxyRuleSet,
    lists: RefCell<BTreeSet<usize>>,
}

impl Rules for Finder<'_> {
    fn verdict(&self, key: &PolicyKey) -> RuleMatches {
        let Ok(index) = self
            .set
            .entries
            .binary_search_by_key(&key_of(key), |(key, ..)| *key)
        else {
            return RuleMatches::NONE;
        };
        let (_, verdict, lists) = &self.set.entries[index];
        if verdict & PolicyEntry::PROXY != 0 {
            self.lists.borrow_mut().extend(lists);
        }

        let ranked = &self.set.ranked;
        let tiers = ranked
            .binary_search_by_key(&key_of(key), |(key, _)| *key)
            .map_or(0, |index| ranked[index].1);
        RuleMatches(tiers | u32::from(*verdict))
    }
}

impl RuleList {
    pub fn policy(&self) -> Option<PolicyName> {
        self.record.as_ref().map(PolicyName::of_record)
    }
}

impl Ord for RuleList {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_rules = || {
            if Arc::ptr_eq(&self.rules, &other.rules) {
                Ordering::Equal
            } else {
                self.rules.cmp(&other.rules)
            }
        };
        self.record.cmp(&other.record).then_with(by_rules)
    }
}

impl PartialOrd for RuleList {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

pub(super) const fn key_of(key: &PolicyKey) -> Key {
    (
        key.peer,
        key.port,
        key.protocol,
        key.kind,
        key.port_prefix_len,
    )
}

/// Returns the port range that a policy key covers.
pub(super) fn ports_of(key: &PolicyKey) -> RangeInclusive<u16> {
    let first = u16::from_be_bytes(key.port);
    first
        ..=first
            | u16::MAX
                .checked_shr(key.port_prefix_len.into())
                .unwrap_or_default()
}

/// Returns the [`NameSelector::number`] of a `toFQDNs` selector. It is a hash, so that addresses
/// learned from DNS stay associated with the selector when rules change.
pub(super) fn number_of(selector: &DnsPattern) -> u32 {
    identity::FIRST_NAME | hash(selector.as_str().as_bytes())
}
