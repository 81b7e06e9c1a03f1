//! Looks up the verdict of a policy set for a peer and a port.
//!
//! The number of lookups does not depend on the number of rules. There are four ways to name the peer (its
//! identity, its cluster, the mesh, anyone), each with three ways to name the port (the port, all ports of
//! the protocol, everything): at most 12 lookups, and only for the forms that the set uses. Port ranges take
//! four more for each of their sizes, 72 at most.
//!
//! If the set has CIDR rules, the lookups are repeated with the identity that `IP_BLOCKS` assigns to
//! the peer's address. If the set denies pods by label, they are also repeated for a peer whose
//! labels are unknown, because those labels might be denied.
//!
//! The rules of `ClusterNetworkPolicy` objects share these entries, so they need no lookups of their
//! own. See [`apply_tiers`].

use landbridge_bpf_maps::{
    BlockEntry, Direction, KeyForms, PeerKind, PolicyEntry, PolicyKey, PolicySet, PolicyVerdict,
    Proxy, RankedAction, RankedRule, RuleMatches, identity,
};

use crate::identity::{Ipcache, cluster_of, is_allocated};
use crate::packet::Flow;

/// Access to the policy rules in the `POLICY` map.
pub trait Rules {
    /// Returns the entry with exactly this key, or [`RuleMatches::NONE`].
    fn verdict(&self, key: &PolicyKey) -> RuleMatches;

    /// Adds the result of a lookup to the `earlier` results. See [`RuleMatches::union`].
    #[inline(always)]
    fn union(&self, earlier: RuleMatches, found: RuleMatches) -> RuleMatches {
        earlier.union(found)
    }

    /// Returns 0. The BPF implementation hides the value from the verifier, which then checks the
    /// subsequent code once instead of once per combination of lookup results.
    #[inline(always)]
    fn opaque_zero(&self) -> u8 {
        0
    }

    /// Returns the entry for a policy key. The lookup is skipped if the policy set has no rule of
    /// this `form`, that is, with this combination of peer and port wildcards.
    #[inline(always)]
    fn form_verdict(&self, key: &PolicyKey, form: KeyForms, unused_forms: KeyForms) -> RuleMatches {
        if unused_forms.has(form) {
            RuleMatches::NONE
        } else {
            self.verdict(key)
        }
    }

    /// Returns the verdict of the policy rule for one port range. See [`range_verdict`].
    #[inline(always)]
    fn range_verdict(&self, key: &PolicyKey, bits: u8) -> RuleMatches {
        range_verdict(self, key, bits)
    }

    /// Combines the verdicts of the matching port range rules that select their peer in the way
    /// given by `kind`, a [`PeerKind`] such as by identity or by cluster.
    #[inline(always)]
    fn range_verdicts(&self, query: &PolicyQuery, kind: u8) -> RuleMatches {
        range_verdicts(self, query, kind)
    }

    /// Combines the verdicts of all rules, including CIDR rules, that match a packet which an endpoint
    /// sees in `direction`. See [`matching`].
    #[inline(always)]
    fn matching_for(&self, query: &mut PolicyQuery, flow: &Flow, direction: Direction) -> u8
    where
        Self: Ipcache,
    {
        matching(self, query, |set| {
            self.block_around_peer(set, flow, direction)
        })
    }

    /// Combines the verdicts of the matching policy rules that have no port range, for one
    /// [`PeerKind`]. See [`verdicts`].
    #[inline(always)]
    fn verdicts(&self, query: &PolicyQuery, kind: u8) -> RuleMatches {
        verdicts(self, query, kind)
    }
}

/// The result of checking a packet against a set of policy rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The packet may pass: a rule allows it and none denies it, or no policy is enforced.
    Allow,
    Deny,
    /// No policy rule matches the packet, so it is denied by default.
    NoMatch,
}

/// The peer, protocol and port to look up in a set of policy rules.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct PolicyQuery {
    pub set: PolicySet,
    /// The security identity of the connection's other side.
    pub peer: u32,
    /// The bit position at which the cluster ID starts within a security identity.
    pub shift: u32,
    pub protocol: u8,
    /// Destination port in network byte order; the type of an ICMP message; 0 for protocols without ports.
    pub port: [u8; 2],
    /// A bit set of the port range sizes that the policy rules use. See
    /// [`Endpoint::port_prefixes`].
    ///
    /// [`Endpoint::port_prefixes`]: landbridge_bpf_maps::Endpoint::port_prefixes
    pub port_prefixes: u16,
    /// The combinations of peer and port wildcards that no rule uses. Their lookups are skipped.
    pub unused_forms: KeyForms,
}

impl PolicyQuery {
    /// Returns the policy map key of a rule for the exact port. The [`PeerKind`] says how the rule
    /// selects its peer, for example by cluster. Returns `None` if no such rule can match, as with
    /// a cluster rule and an external address.
    #[inline(always)]
    const fn key(&self, kind: u8) -> Option<PolicyKey> {
        let Self {
            set,
            peer,
            shift,
            protocol,
            port,
            ..
        } = *self;
        if !is_allocated(peer) && kind != IDENTITY && kind != ANY {
            return None;
        }
        let peer = match kind {
            IDENTITY => peer,
            CLUSTER => cluster_of(peer, shift),
            _ => 0,
        };
        Some(PolicyKey {
            set,
            peer,
            port,
            protocol,
            kind,
            port_prefix_len: PolicyKey::ONE_PORT,
            reserved: [0; 3],
        })
    }
}

/// Returns the verdict of a policy set. Deny wins over allow, however precise the rules are.
///
/// `block` looks up the peer's address among the policy's CIDRs. CIDR rules are skipped for a peer
/// with the `world` identity: an external client can have the address of a node that masqueraded it,
/// but rules for that node must not apply to the client.
#[inline(always)]
pub fn decide<R: Rules + ?Sized>(
    rules: &R,
    query: &mut PolicyQuery,
    block: impl FnOnce(PolicySet) -> BlockEntry,
) -> Decision {
    Decision::of(matching(rules, query, block))
}

/// Returns the combined [`PolicyEntry::verdict`] bits of all policy rules that match a query, after
/// [applying the tiers](apply_tiers).
///
/// Rules are looked up for the peer's own identity and, where needed, for the identities that stand
/// for its cluster's unknown pods and for its CIDR. Each lookup overwrites `query.peer`. `block`
/// looks up the peer's address among the policy's CIDRs; see [`decide`].
#[inline(always)]
pub fn matching<R: Rules + ?Sized>(
    rules: &R,
    query: &mut PolicyQuery,
    block: impl FnOnce(PolicySet) -> BlockEntry,
) -> u8 {
    // First look up the rules for the peer's security identity. The identities that this node
    // assigns to CIDRs all share the rules that are stored under `FIRST_LOCAL`.
    let is_dns_selector = query.peer >= identity::FIRST_NAME;
    let peer = if is_dns_selector {
        query.peer
    } else {
        query.peer.min(identity::FIRST_LOCAL)
    };
    query.peer = peer;
    let mut matches = all_verdicts(rules, query);

    // A pod whose labels are not known yet might match a deny rule, so also apply the rules for
    // unknown pods of its cluster.
    if !query.unused_forms.has(KeyForms::UNKNOWN_PODS)
        && is_allocated(peer)
        && rules.verdict(&PolicyKey::known(peer)) == RuleMatches::NONE
    {
        query.peer = identity::FIRST_UNKNOWN_POD + cluster_of(peer, query.shift);
        matches = rules.union(matches, all_verdicts(rules, query));
    }

    // Apply the rules that select the peer by CIDR. They are stored under identities assigned to
    // the CIDR: one for peers outside the mesh, and another for peers inside it.
    if !query.unused_forms.has(KeyForms::BLOCKS) && peer != identity::WORLD {
        let BlockEntry { outside, mesh } = block(query.set);
        query.peer = if peer == identity::FIRST_LOCAL {
            outside
        } else {
            mesh
        };
        matches = rules.union(matches, all_verdicts(rules, query));
    }
    apply_tiers(matches)
}

/// Returns the [`PolicyEntry::verdict`] bits that result from the rules of all tiers.
///
/// The first matching rule of the Admin tier decides, unless it passes. Then the rules without a
/// tier decide, and if none of them matches, the Baseline tier (Network Policy API v0.3.1,
/// `ClusterNetworkPolicySpec`). The agent leaves the Baseline tier out for a pod that a policy
/// isolates. For other pods, it ends that tier with a rule that accepts everything.
///
/// An accepted connection still needs mTLS if a rule requires it, because the other end expects
/// that. It also still takes the proxy, which then allows all requests and sees DNS responses.
#[inline(always)]
#[must_use]
pub fn apply_tiers(matches: RuleMatches) -> u8 {
    let verdict = matches.verdict();
    if matches.admin().has_action(RankedAction::Deny) {
        return verdict | DENY;
    }
    if matches.admin().has_action(RankedAction::Accept) {
        return verdict & !DENY | ALLOW;
    }
    if matches.baseline() == RankedRule::NONE {
        return verdict;
    }

    let has_allow_rule = verdict & (ALLOW | PolicyEntry::PROXY) != 0;
    if matches.baseline().has_action(RankedAction::Deny) && !has_allow_rule {
        verdict | DENY
    } else {
        verdict | ALLOW
    }
}

impl Decision {
    /// Converts the verdict bits from [`matching`] to a decision. An unknown verdict denies the packet.
    #[inline(always)]
    #[must_use]
    pub const fn of(verdicts: u8) -> Self {
        match verdicts & !PolicyEntry::AUTHENTICATION {
            0 => Self::NoMatch,
            ALLOW => Self::Allow,
            _ if verdicts & (PolicyEntry::PROXY | PolicyVerdict::Deny as u8)
                == PolicyEntry::PROXY =>
            {
                Self::Allow
            }
            _ => Self::Deny,
        }
    }
}

/// Whether the matching policy rules require redirecting a packet to the proxy. This applies to
/// connections that do not go through the proxy yet.
///
/// If the traffic is allowed regardless of L7 rules, or the policy is in audit mode, the proxy only
/// observes and must not break connections. It then gets the packet only if `may_join` is true: the
/// proxy is running and the connection is new.
#[inline(always)]
#[must_use]
pub const fn takes_proxy(verdicts: u8, is_audited: bool, may_join: bool) -> bool {
    let is_optional = verdicts & ALLOW != 0 || is_audited;
    verdicts & PolicyEntry::AUTHENTICATION != 0
        || verdicts & (PolicyEntry::PROXY | PolicyVerdict::Deny as u8) == PolicyEntry::PROXY
            && (!is_optional || may_join)
}

/// Whether a connection cannot be using mTLS, because the peer is not a pod, or is a client whose
/// source port is outside the range that proxies use.
///
/// The port check only rejects most plaintext connections early. The proxy requires a certificate
/// on all remaining connections.
#[inline(always)]
#[must_use]
pub const fn is_plain(direction: Direction, peer: u32, client_port: u16) -> bool {
    !is_allocated(peer)
        || matches!(direction, Direction::Ingress) && client_port < Proxy::FIRST_PORT
}

/// Whether a matching policy rule requires mTLS for a connection that cannot be using it, because
/// the peer is not a pod or did not connect from a proxy's source port.
#[inline(always)]
#[must_use]
pub const fn lacks_authentication(
    verdicts: u8,
    flow: &Flow,
    direction: Direction,
    peer: u32,
) -> bool {
    verdicts & PolicyEntry::AUTHENTICATION != 0
        && is_plain(direction, peer, u16::from_be_bytes(flow.source_port))
}

/// Combines the verdicts of all policy rules that match the query's peer identity, protocol and
/// port.
#[inline(always)]
fn all_verdicts<R: Rules + ?Sized>(rules: &R, query: &PolicyQuery) -> RuleMatches {
    if query.set == PolicySet::NOT_ENFORCED {
        return RuleMatches(ALLOW.into());
    }

    let mut matches = rules.verdicts(query, IDENTITY);
    let mut kind = IDENTITY + 1;
    while kind <= ANY {
        matches = rules.union(matches, rules.verdicts(query, kind));
        kind += 1;
    }

    if query.port_prefixes != 0 {
        let mut kind = IDENTITY;
        while kind <= ANY {
            matches = rules.union(matches, rules.range_verdicts(query, kind));
            kind += 1;
        }
    }
    matches
}

/// Combines the verdicts of the matching rules without a port range that select their peer in one
/// way: by identity, by cluster, as the whole mesh or as anyone. `kind` is that [`PeerKind`].
///
/// This function ends the longest call chain of the BPF programs, so it must not call
/// [`Rules::union`], which needs a stack frame of its own there.
#[inline(always)]
pub fn verdicts<R: Rules + ?Sized>(rules: &R, query: &PolicyQuery, kind: u8) -> RuleMatches {
    let Some(mut key) = query.key(kind) else {
        return RuleMatches::NONE;
    };
    let unused_forms = query.unused_forms;

    let one_port = rules.form_verdict(&key, KeyForms::of_port(kind), unused_forms);

    key.port = [0, 0];
    key.port_prefix_len = 0;
    let all_ports = rules.form_verdict(&key, KeyForms::of_protocol(kind), unused_forms);

    key.protocol = 0;
    let all_protocols = rules.form_verdict(&key, KeyForms::of_all(kind), unused_forms);

    one_port.union(all_ports).union(all_protocols)
}

/// Combines the verdicts of the matching port range rules that select their peer in one way: by
/// identity, by cluster, as the whole mesh or as anyone. `kind` is that [`PeerKind`].
#[inline(always)]
pub fn range_verdicts<R: Rules + ?Sized>(rules: &R, query: &PolicyQuery, kind: u8) -> RuleMatches {
    let Some(key) = query.key(kind) else {
        return RuleMatches::NONE;
    };
    let prefixes = query.port_prefixes;
    let mut matches = RuleMatches(rules.opaque_zero().into());
    let mut bits = 1;
    while bits < PolicyKey::ONE_PORT {
        if prefixes & (1 << bits) != 0 {
            matches = rules.union(matches, rules.range_verdict(&key, bits));
        }
        bits += 1;
    }
    matches
}

/// Returns the verdict of the rule for the port range that shares its first `bits` bits (1 to 15)
/// with the port in `key`.
#[inline(always)]
pub fn range_verdict<R: Rules + ?Sized>(rules: &R, key: &PolicyKey, bits: u8) -> RuleMatches {
    let port = u16::from_be_bytes(key.port) & !u16::MAX.wrapping_shr(bits.into());
    rules.verdict(&PolicyKey {
        port: port.to_be_bytes(),
        port_prefix_len: bits,
        ..*key
    })
}

const IDENTITY: u8 = PeerKind::Identity as u8;
const CLUSTER: u8 = PeerKind::Cluster as u8;
const ANY: u8 = PeerKind::Any as u8;
const ALLOW: u8 = PolicyVerdict::Allow as u8;
const DENY: u8 = PolicyVerdict::Deny as u8;
// Verdicts are combined with a bitwise OR, so allow and deny must use different bits.
const _: () = assert!(ALLOW.is_power_of_two() && DENY & ALLOW == 0);

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use landbridge_bpf_maps::PolicyEntry;
    use proptest::prelude::*;

    use super::*;
    use crate::tables::Tables;

    const SHIFT: u32 = 16;

    /// Asks about a peer with the number `block` in `IP_BLOCKS`, or 0.
    fn ask(tables: &Tables, set: u32, peer: u32, block: u32, protocol: u8, port: u16) -> Decision {
        let port = port.to_be_bytes();
        let ranges = tables
            .rules
            .keys()
            .map(|key| key.port_prefix_len)
            .filter(|bits| (1..PolicyKey::ONE_PORT).contains(bits));
        let port_prefixes = ranges.fold(0, |prefixes, bits| prefixes | 1 << bits);
        let unused_forms = KeyForms::unused_by(tables.rules.keys().filter(|key| key.set.0 == set));
        decide(
            tables,
            &mut PolicyQuery {
                set: PolicySet(set),
                peer,
                shift: SHIFT,
                protocol,
                port,
                port_prefixes,
                unused_forms,
            },
            |_| match peer {
                identity::FIRST_LOCAL.. => BlockEntry {
                    outside: block,
                    mesh: 0,
                },
                _ => BlockEntry {
                    outside: 0,
                    mesh: block,
                },
            },
        )
    }

    type Rule = (PolicyKey, PolicyVerdict);

    /// Numbers in `IP_BLOCKS`.
    const BLOCKS: std::ops::Range<u32> = identity::FIRST_BLOCK..identity::FIRST_BLOCK + 2;

    fn peers() -> impl Strategy<Value = u32> {
        prop_oneof![
            Just(identity::HOST),
            Just(identity::WORLD),
            Just(identity::REMOTE_NODE),
            Just(1 << SHIFT),
            identity::FIRST_LOCAL..identity::FIRST_LOCAL + 2,
            (0u32..3, 256u32..259).prop_map(|(cluster, number)| cluster << SHIFT | number),
        ]
    }

    fn rules() -> impl Strategy<Value = Vec<Rule>> {
        let kind = prop_oneof![
            peers().prop_map(|peer| (PeerKind::Identity, peer)),
            (0u32..3).prop_map(|cluster| (PeerKind::Cluster, cluster)),
            Just((PeerKind::Mesh, 0)),
            Just((PeerKind::Any, 0)),
            BLOCKS.prop_map(|block| (PeerKind::Identity, block)),
        ];
        let ports = prop_oneof![
            Just((0, 0)),
            (80u16..83).prop_map(|port| (port, PolicyKey::ONE_PORT)),
            (76u16..88, 1..PolicyKey::ONE_PORT)
                .prop_map(|(port, bits)| (port & (u16::MAX << (16 - bits)), bits)),
        ];
        let place = prop_oneof![Just((0, (0, 0))), (prop_oneof![Just(6u8), Just(17)], ports)];
        let verdict = prop_oneof![3 => Just(PolicyVerdict::Allow), 1 => Just(PolicyVerdict::Deny)];
        let rule = (1u32..3, kind, place, verdict).prop_map(
            |(set, (kind, peer), (protocol, (port, port_prefix_len)), verdict)| {
                let key = PolicyKey {
                    set: PolicySet(set),
                    peer,
                    port: port.to_be_bytes(),
                    protocol,
                    kind: kind as u8,
                    port_prefix_len,
                    reserved: [0; 3],
                };
                (key, verdict)
            },
        );
        proptest::collection::vec(rule, 0..8)
    }

    /// The expected verdict, by checking each rule.
    fn naive(rules: &[Rule], set: u32, peer: u32, block: u32, protocol: u8, port: u16) -> Decision {
        let allocated = (256..1 << 24).contains(&peer);
        let matching = rules.iter().filter(|(key, _)| {
            let of_peer = match key.kind {
                0 => {
                    key.peer == peer.min(identity::FIRST_LOCAL)
                        || key.peer == block && peer != identity::WORLD
                }
                1 => allocated && key.peer == peer >> SHIFT,
                2 => allocated,
                _ => true,
            };
            let first = u32::from(u16::from_be_bytes(key.port));
            let of_port = (first..first + (1 << (16 - key.port_prefix_len))).contains(&port.into());
            key.set.0 == set
                && of_peer
                && (key.protocol == 0 || key.protocol == protocol && of_port)
        });
        let verdicts: Vec<PolicyVerdict> = matching.map(|(_, verdict)| *verdict).collect();
        if verdicts.contains(&PolicyVerdict::Deny) {
            Decision::Deny
        } else if verdicts.is_empty() {
            Decision::NoMatch
        } else {
            Decision::Allow
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1024))]
        #[test]
        fn lookups_agree_with_checking_every_rule(
            rules in rules(), peer in peers(), block in prop_oneof![Just(0), BLOCKS], protocol in prop_oneof![Just(6u8), Just(17), Just(1)], port in 75u16..90,
        ) {
            // The later of two rules with the same key wins, as in a map.
            let mut tables = Tables::default();
            tables.rules.extend(rules.iter().map(|(key, verdict)| {
                (*key, PolicyEntry { verdict: *verdict as u8, ..PolicyEntry::default() })
            }));
            let rules: Vec<Rule> = rules
                .iter()
                .enumerate()
                .filter(|(place, (key, _))| !rules[place + 1..].iter().any(|(later, _)| later == key))
                .map(|(_, rule)| *rule)
                .collect();
            let found = ask(&tables, 1, peer, block, protocol, port);
            prop_assert_eq!(found, naive(&rules, 1, peer, block, protocol, port));
        }
    }

    #[test]
    fn a_set_that_is_not_enforced_allows_everything_and_an_empty_one_has_no_match() {
        let tables = Tables::default();
        let decide = |set: PolicySet| ask(&tables, set.0, identity::WORLD, 0, 6, 80);
        assert_eq!(decide(PolicySet::NOT_ENFORCED), Decision::Allow);
        assert_eq!(decide(PolicySet(7)), Decision::NoMatch);
    }

    #[test]
    fn tiers_decide_in_order() {
        use RankedAction::{Accept, Deny, Pass};
        const PROXY: u8 = PolicyEntry::PROXY;
        const MTLS: u8 = PolicyEntry::AUTHENTICATION;

        let cases = [
            (Some(Deny), ALLOW, Some(Accept), ALLOW | DENY),
            (Some(Accept), 0, Some(Deny), ALLOW),
            (Some(Accept), DENY, None, ALLOW),
            (Some(Accept), PROXY | MTLS, None, ALLOW | PROXY | MTLS),
            (Some(Pass), 0, None, 0),
            (Some(Pass), PROXY, None, PROXY),
            (Some(Pass), 0, Some(Deny), DENY),
            (None, MTLS, Some(Deny), DENY | MTLS),
            (None, ALLOW, Some(Deny), ALLOW),
            (None, PROXY, Some(Deny), ALLOW | PROXY),
            (None, DENY, Some(Accept), ALLOW | DENY),
            (None, 0, Some(Pass), ALLOW),
        ];

        let ranked = |action: Option<RankedAction>| {
            let rule = action.and_then(|action| RankedRule::new(RankedRule::RANKS - 1, action));
            rule.unwrap_or_default()
        };
        for (admin, verdict, baseline, expected) in cases {
            let matches = RuleMatches::new(verdict, ranked(admin), ranked(baseline));
            assert_eq!(
                apply_tiers(matches),
                expected,
                "{admin:?} {verdict} {baseline:?}"
            );
        }
    }

    #[test]
    fn an_unknown_verdict_denies() {
        let mut tables = Tables::default();
        let key = PolicyKey {
            set: PolicySet(1),
            kind: PeerKind::Any as u8,
            ..PolicyKey::default()
        };
        tables.rules.insert(
            key,
            PolicyEntry {
                verdict: 0x81,
                ..PolicyEntry::default()
            },
        );
        assert_eq!(ask(&tables, 1, identity::WORLD, 0, 6, 80), Decision::Deny);
    }
}
