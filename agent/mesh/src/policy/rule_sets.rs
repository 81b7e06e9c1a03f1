//! Rule sets, and the assignment of their IDs.
//!
//! - The ID is a hash of the rules, so that it is the same after a restart of the agent, and the
//!   maps do not change.
//! - A rule set that is [edited in place](super::identity_updates) keeps its ID. After a restart,
//!   it is recognized in the maps by its entries.
//! - If two rule sets have the same hash, the existing one keeps the ID, and the other one gets the
//!   next free ID.
//! - An ID is not reused in the update that makes it free, because endpoints still refer to it.
//! - The set without rules always has the ID [`PolicySet::DENY_ALL`].

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};

use landbridge_bpf_maps::{
    BlockEntry, BlockKey, CidrKey, KeyForms, PeerKind, PolicyEntry, PolicyKey, PolicySet,
    PolicyVerdict, RankedAction, RankedRule, RuleMatches,
};
use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_kvstore_schema::{DnsPattern, IpPrefix, Layer7Rules, Tier, TieredRule};

use super::address_rules::{AddressRules, NumberedRules};
use super::budget::Budget;
use super::proxy_rules::{NameSelector, ProxyRuleSet, RuleList, key_of, number_of, ports_of};
use super::tiers::{DEFAULT_RULE, TieredRules, Verdict};
use crate::MapContents;
use crate::address_ranges::cidr_key;

/// Contents of the `POLICY` and `IP_BLOCKS` maps.
pub(crate) struct RuleMaps {
    pub(crate) policy: BTreeMap<PolicyKey, PolicyEntry>,
    pub(crate) ip_blocks: BTreeMap<BlockKey, BlockEntry>,
}

/// The L7 rules that the proxy enforces for traffic that matches one entry of the policy map.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Proxied {
    /// Whether every request is allowed, because the same peer and port also have a rule without L7
    /// restrictions.
    allows_all: bool,
    lists: BTreeSet<RuleList>,
}

/// The policy rules for either ingress or egress of an endpoint. The rule set ID in their keys is
/// left unset until the rules are converted to BPF map entries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RuleSet {
    /// The rules that belong to no tier.
    rules: BTreeMap<PolicyKey, PolicyVerdict>,
    /// The rules of tiers, until [`RuleSet::rank_tiers`] converts them to `ranked`.
    tiered: TieredRules,
    ranked: BTreeMap<PolicyKey, RuleMatches>,
    /// The CIDR rules that [`RuleSet::number_cidrs`] has not yet converted to BPF map entries.
    pub(super) by_address: AddressRules,
    blocks: BTreeMap<IpPrefix, BlockEntry>,
    /// The L7 rules for each policy map entry whose traffic is redirected to the proxy.
    proxied: BTreeMap<PolicyKey, Proxied>,
    /// The peers and ports whose connections must use mTLS. This is independent of whether a rule
    /// allows or denies those connections.
    authenticated: BTreeSet<PolicyKey>,
    /// The DNS name patterns (`toFQDNs`) by which this set's rules select destinations.
    pub(super) selectors: BTreeSet<DnsPattern>,
    port_prefixes: u16,
    unused_forms: KeyForms,
}

/// The allow rules to add to a rule set and to remove from it. The rule set ID in the keys is unset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Edit {
    pub(super) added: BTreeSet<PolicyKey>,
    pub(super) removed: BTreeSet<PolicyKey>,
}

impl Edit {
    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }
}

impl Default for RuleSet {
    fn default() -> Self {
        Self {
            rules: BTreeMap::new(),
            tiered: TieredRules::default(),
            ranked: BTreeMap::new(),
            by_address: AddressRules::default(),
            blocks: BTreeMap::new(),
            proxied: BTreeMap::new(),
            authenticated: BTreeSet::new(),
            selectors: BTreeSet::new(),
            port_prefixes: 0,
            unused_forms: KeyForms::ALL,
        }
    }
}

impl RuleSet {
    /// Returns the rules of a pod that no policy restricts.
    pub(super) fn allowing_all() -> Self {
        let mut rules = Self::default();
        rules.allow_by_default();
        rules
    }

    /// Allows the traffic that no rule denies. Call this after adding all other rules.
    pub(super) fn allow_by_default(&mut self) {
        let everything = PolicyKey {
            kind: PeerKind::Any as u8,
            ..PolicyKey::default()
        };

        // An allow rule without a tier would override the Baseline tier.
        let has_baseline = self
            .tiered
            .iter()
            .any(|(_, rule)| rule.tier == Tier::Baseline);
        if has_baseline {
            self.add_tiered(everything, DEFAULT_RULE);
        } else {
            self.add(everything, PolicyVerdict::Allow);
        }
    }

    fn add_tiered(&mut self, key: PolicyKey, rule: TieredRule) {
        self.tiered.add(key, rule);
        self.note_form(key);
    }

    /// Converts the rules of tiers to BPF map entries. Returns `None` if they need too many ranks.
    pub(super) fn rank_tiers(&mut self) -> Option<()> {
        self.ranked = std::mem::take(&mut self.tiered).ranked()?;
        Some(())
    }

    /// Returns the rules of tiers in a set that is not yet ranked, including those for CIDRs.
    pub(super) fn tiered_rules(&self) -> impl Iterator<Item = (PolicyKey, TieredRule)> {
        self.tiered.iter().chain(self.by_address.tiered_rules())
    }

    /// Returns the first rule of a tier with exactly this key, in a set that is not yet ranked.
    pub(super) fn first_tiered(&self, key: &PolicyKey) -> Option<TieredRule> {
        self.tiered.first(key)
    }

    /// Adds a rule. If an allow rule and a deny rule have the same key, the deny rule wins.
    pub(super) fn add(&mut self, key: PolicyKey, verdict: PolicyVerdict) {
        if let Some(proxied) = self.proxied.get_mut(&key) {
            proxied.allows_all = true;
        }
        let entry = self.rules.entry(key).or_insert(verdict);
        *entry = verdict.max(*entry);
        self.note_form(key);
    }

    /// Applies an edit. For each of its keys, the set must have a rule that differs only in the peer.
    pub(super) fn apply(&mut self, edit: &Edit) {
        for key in &edit.removed {
            self.rules.remove(key);
        }
        for key in &edit.added {
            self.add(*key, PolicyVerdict::Allow);
        }
    }

    /// Whether the BPF maps have everything that the set consists of, so that the proxy needs nothing.
    fn is_plain(&self) -> bool {
        self.proxied.is_empty() && self.authenticated.is_empty() && self.selectors.is_empty()
    }

    fn fingerprint(&self) -> Fingerprint {
        let mut fingerprint = Fingerprint::default();
        for (key, entry) in self.entries() {
            fingerprint.add_rule(key, entry);
        }
        for (cidr, entry) in &self.blocks {
            fingerprint.add_block(cidr_key(*cidr), *entry);
        }
        fingerprint
    }

    /// Requires mTLS for connections that match the peer and port in `key`. This does not by itself
    /// allow them.
    pub(super) fn authenticate(&mut self, key: PolicyKey) {
        self.authenticated.insert(key);
        self.note_form(key);
        self.unused_forms.0 &= !KeyForms::PROXY.0;
    }

    fn note_form(&mut self, key: PolicyKey) {
        self.unused_forms = KeyForms(self.unused_forms.0 & !KeyForms::of(&key).0);
        if (1..PolicyKey::ONE_PORT).contains(&key.port_prefix_len) {
            self.port_prefixes |= 1 << key.port_prefix_len;
        }
    }

    /// Adds a rule. If `list` is given, the rule allows only requests that match these L7 rules.
    pub(super) fn add_with(&mut self, key: PolicyKey, verdict: Verdict, list: Option<&RuleList>) {
        let verdict = match verdict {
            Verdict::Tiered(rule) => return self.add_tiered(key, rule),
            Verdict::Unordered(verdict) => verdict,
        };
        let Some(list) = list else {
            return self.add(key, verdict);
        };

        let allows_all = self.rules.contains_key(&key);
        let mut proxied = self.proxied.remove(&key).unwrap_or(Proxied {
            allows_all,
            lists: BTreeSet::new(),
        });
        proxied.lists.insert(list.clone());
        self.add(key, verdict);
        self.proxied.insert(key, proxied);
        self.unused_forms.0 &= !KeyForms::PROXY.0;
    }

    /// Returns the distinct L7 rule lists of this set, sorted.
    fn lists(&self) -> Vec<&RuleList> {
        Vec::from_iter(
            self.proxied
                .values()
                .flat_map(|proxied| &proxied.lists)
                .collect::<BTreeSet<_>>(),
        )
    }

    /// Whether the rule set allows a DNS query for `name` to at least one server. Returns `None` if
    /// the set has no DNS rules.
    pub(super) fn allows_query(&self, name: &str) -> Option<bool> {
        let dns_verdicts = || {
            let lists = self.proxied.iter().flat_map(|(key, proxied)| {
                proxied.lists.iter().map(move |list| (key, proxied, list))
            });
            lists.filter_map(|(key, proxied, list)| match &*list.rules {
                Layer7Rules::Dns(names) => Some((
                    key,
                    proxied.allows_all || names.iter().any(|pattern| pattern.matches(name)),
                )),
                _ => None,
            })
        };

        // A rule that allows all protocols to a DNS server also allows every query.
        let is_wider = |(key, verdict): (&PolicyKey, &PolicyVerdict)| {
            let is_for_servers = |(dns, _): (&PolicyKey, _)| {
                key.kind != PeerKind::Identity as u8 || key.peer == dns.peer
            };
            *verdict == PolicyVerdict::Allow
                && key.protocol == 0
                && dns_verdicts().any(is_for_servers)
        };

        dns_verdicts().next().map(|_| {
            dns_verdicts().any(|(dns, is_allowed)| is_allowed || self.tiers_lift_l7_rules(dns))
                || self.rules.iter().any(is_wider)
        })
    }

    /// Whether the L7 rules for the key `proxied` deny nothing, because the Admin tier accepts its
    /// traffic, or because the pod is not isolated and so has a Baseline tier.
    fn tiers_lift_l7_rules(&self, proxied: &PolicyKey) -> bool {
        let mut matches = RuleMatches::NONE;
        for (key, entry) in &self.ranked {
            let has_peer = may_share_peers(key, proxied);
            let has_port = key.protocol == 0
                || (key.protocol == proxied.protocol
                    && ports_of(key).contains(ports_of(proxied).start()));
            if has_peer && has_port {
                matches = matches.union(*entry);
            }
        }

        matches.admin().has_action(RankedAction::Accept) || matches.baseline() != RankedRule::NONE
    }

    /// Returns the rules that the proxy needs, or `None` if the set has no L7 or mTLS rules.
    pub(super) fn for_proxy(&self) -> Option<ProxyRuleSet> {
        if self.proxied.is_empty() && self.authenticated.is_empty() {
            return None;
        }

        let lists = self.lists();

        // Collect the ports that have L7 or mTLS rules. The proxy handles connections on these
        // ports, so it needs all rules that cover them, including plain allow and deny rules.
        let ports: BTreeSet<_> = self
            .proxied
            .keys()
            .chain(&self.authenticated)
            .map(|key| (key.protocol, ports_of(key).into_inner()))
            .collect();

        let entries = self
            .entries()
            .filter(|(key, _)| overlaps_any(key, &ports))
            .map(|(key, entry)| (key_of(key), entry.verdict, self.list_indexes(key, &lists)));
        let mut entries: Vec<_> = entries.collect();
        entries.sort_by_key(|(key, ..)| *key);

        let mut ranked: Vec<_> = self
            .ranked
            .iter()
            .filter(|(key, _)| overlaps_any(key, &ports))
            .map(|(key, matches)| (key_of(key), matches.0))
            .collect();
        ranked.sort_unstable();

        let selectors = self
            .selectors
            .iter()
            .map(|pattern| (pattern.clone(), self.name_selector(pattern, &lists)));

        Some(ProxyRuleSet {
            entries,
            ranked,
            needs_certificate: !self.authenticated.is_empty(),
            selectors: selectors.collect(),
            lists: lists.iter().copied().cloned().collect(),
            ports: ports
                .iter()
                .map(|(protocol, (first, last))| (*protocol, *first..=*last))
                .collect(),
            blocks: self
                .blocks
                .iter()
                .map(|(cidr, entry)| (*cidr, [entry.outside, entry.mesh]))
                .collect(),
            port_prefixes: self.port_prefixes,
            unused_forms: self.unused_forms.0,
        })
    }

    /// Finds the lists of L7 rules that apply to the peer and port in `key`, and returns their
    /// positions in `lists`. The caller passes all L7 rule lists of this set in `lists`, sorted.
    fn list_indexes(&self, key: &PolicyKey, lists: &[&RuleList]) -> Vec<usize> {
        self.proxied
            .get(key)
            .into_iter()
            .flat_map(|proxied| &proxied.lists)
            .filter_map(|list| lists.binary_search(&list).ok())
            .collect()
    }

    /// Returns the ID that represents a `toFQDNs` selector in the policy map, and a hash of the
    /// ports and requests that the selector allows. The hash identifies selectors that allow the
    /// same traffic.
    fn name_selector(&self, pattern: &DnsPattern, lists: &[&RuleList]) -> NameSelector {
        let number = number_of(pattern);
        let first_key = PolicyKey {
            peer: number,
            ..PolicyKey::default()
        };
        let keys = self.rules.range(first_key..).map(|(key, _)| key);

        let mut bytes: Vec<u8> = Vec::new();
        for key in keys.take_while(|key| key.peer == number) {
            bytes.extend(key.port);
            bytes.extend([key.protocol, key.port_prefix_len, self.verdict_of(key)]);
            for index in self.list_indexes(key, lists) {
                bytes.extend(index.to_be_bytes());
            }
        }
        NameSelector {
            number,
            ports: hash(&bytes),
        }
    }

    /// Returns the entries that this rule set needs in the `POLICY` map.
    fn entries(&self) -> impl Iterator<Item = (&PolicyKey, PolicyEntry)> {
        let rules = self
            .rules
            .iter()
            .map(|(key, verdict)| (key, self.entry_with(key, self.with_proxy(key, *verdict))));

        let mtls_keys = self.authenticated.iter();
        let ranked_keys = self
            .ranked
            .keys()
            .filter(|key| !self.authenticated.contains(key));
        let other_keys = mtls_keys
            .chain(ranked_keys)
            .filter(|key| !self.rules.contains_key(key));
        rules.chain(other_keys.map(|key| (key, self.entry_with(key, 0))))
    }

    fn entry(&self, key: &PolicyKey) -> PolicyEntry {
        self.entry_with(key, self.verdict_of(key))
    }

    /// Returns the entry for a key. `verdict` has the bits of the rules without a tier.
    fn entry_with(&self, key: &PolicyKey, mut verdict: u8) -> PolicyEntry {
        if self.authenticated.contains(key) {
            verdict |= PolicyEntry::AUTHENTICATION;
        }

        let ranked = self.ranked.get(key).copied().unwrap_or_default();
        PolicyEntry {
            verdict,
            ..ranked.into()
        }
    }

    fn verdict_of(&self, key: &PolicyKey) -> u8 {
        self.get(key)
            .map_or(0, |verdict| self.with_proxy(key, verdict))
    }

    fn with_proxy(&self, key: &PolicyKey, verdict: PolicyVerdict) -> u8 {
        match (verdict, self.proxied.get(key)) {
            (PolicyVerdict::Deny, _) | (_, None) => verdict as u8,
            (
                _,
                Some(Proxied {
                    allows_all: true, ..
                }),
            ) => PolicyEntry::PROXY | verdict as u8,
            (_, Some(_)) => PolicyEntry::PROXY,
        }
    }

    /// Returns the verdict of the rule for exactly the peer, protocol and ports in `key`, if there
    /// is one.
    pub(super) fn get(&self, key: &PolicyKey) -> Option<PolicyVerdict> {
        self.rules.get(key).copied()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &PolicyKey> {
        self.rules.keys().chain(self.ranked.keys())
    }

    /// Returns the number of rules of all kinds plus the number of mTLS requirements.
    pub(super) fn len(&self) -> usize {
        self.rules.len() + self.tiered.len() + self.ranked.len() + self.authenticated.len()
    }

    pub(super) fn extend(&mut self, other: &Self) {
        for (key, verdict) in &other.rules {
            let proxied = other.proxied.get(key);
            for list in proxied.iter().flat_map(|proxied| &proxied.lists) {
                self.add_with(*key, Verdict::Unordered(*verdict), Some(list));
            }
            if proxied.is_none_or(|proxied| proxied.allows_all) {
                self.add(*key, *verdict);
            }
        }
        for (key, rule) in other.tiered.iter() {
            self.add_tiered(key, rule);
        }
        for key in &other.authenticated {
            self.authenticate(*key);
        }
        self.selectors.extend(other.selectors.iter().cloned());
        self.by_address.extend(&other.by_address);
    }

    /// Converts the CIDR rules of the set to BPF map entries. Returns `None` if the CIDRs need more
    /// than `limit` rules, or exhaust the budget.
    pub(super) fn number_cidrs(&mut self, limit: usize, budget: &mut Budget) -> Option<()> {
        let NumberedRules { blocks, rules } =
            std::mem::take(&mut self.by_address).numbered(limit, budget)?;
        if !rules.is_empty() {
            self.blocks = blocks;
        }
        for (key, verdict, list) in rules {
            self.add_with(key, verdict, list.as_ref());
        }
        Some(())
    }

    pub(super) fn cidrs(&self) -> impl ExactSizeIterator<Item = IpPrefix> {
        self.blocks.keys().copied()
    }

    /// Returns a bitmap of the port range sizes that the rules use, so that the datapath looks up
    /// only those sizes. See
    /// [`Endpoint::port_prefixes`](landbridge_bpf_maps::Endpoint::port_prefixes).
    pub(super) const fn port_prefixes(&self) -> u16 {
        self.port_prefixes
    }

    /// Returns the combinations of peer kind and port wildcard that no rule in the set uses. The
    /// datapath skips the policy map lookups for these combinations.
    pub(super) const fn unused_forms(&self) -> KeyForms {
        self.unused_forms
    }

    /// Hashes the rules, CIDRs and L7 rules of the set. The hash is the preferred ID of the set.
    fn hash(&self) -> u32 {
        let mut bytes: Vec<u8> = Vec::new();
        for (key, entry) in self.entries() {
            let PolicyKey {
                set: _,
                peer,
                port,
                protocol,
                kind,
                port_prefix_len,
                reserved: _,
            } = *key;
            bytes.extend(peer.to_be_bytes());
            bytes.extend(port);
            bytes.extend([protocol, kind, port_prefix_len, entry.verdict]);
            if RuleMatches::from(entry).has_tiers() {
                bytes.extend(entry.tiers);
            }
        }

        for (cidr, entry) in &self.blocks {
            let key = cidr_key(*cidr);
            bytes.extend(key.address.0);
            bytes.extend(
                [key.prefix_len, entry.outside, entry.mesh]
                    .into_iter()
                    .flat_map(u32::to_be_bytes),
            );
        }
        for list in self.lists() {
            bytes.extend(format!("{list:?}").bytes());
        }
        hash(&bytes)
    }
}

/// Whether two keys may match the same peer. The identities of a cluster are not known here.
fn may_share_peers(first: &PolicyKey, second: &PolicyKey) -> bool {
    let is_for_pods =
        |key: &PolicyKey| key.kind != PeerKind::Identity as u8 || is_allocated(key.peer);

    if first.kind == second.kind {
        first.peer == second.peer
    } else {
        [first.kind, second.kind].contains(&(PeerKind::Any as u8))
            || (is_for_pods(first) && is_for_pods(second))
    }
}

/// Whether the ports in the policy map key `key` overlap any of the port ranges in `prefixes`. Each
/// range is given as its IP protocol and its first and last port.
fn overlaps_any(key: &PolicyKey, prefixes: &BTreeSet<(u8, (u16, u16))>) -> bool {
    let matches_all_protocols = key.protocol == 0;
    if matches_all_protocols {
        return true;
    }

    // Two port prefixes overlap only if one contains the other, so check both directions.
    let (first, last) = ports_of(key).into_inner();
    let inner_prefixes = (key.protocol, (first, 0))..=(key.protocol, (last, u16::MAX));
    let has_outer_prefix = |len: u8| {
        let wildcard_bits = u16::MAX >> len;
        prefixes.contains(&(
            key.protocol,
            (first & !wildcard_bits, first | wildcard_bits),
        ))
    };
    prefixes.range(inner_prefixes).next().is_some()
        || (0..key.port_prefix_len).any(has_outer_prefix)
}

/// A hash of the map entries of a rule set that does not depend on their order or on the set's ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Fingerprint(u64);

impl Fingerprint {
    fn add_rule(&mut self, key: &PolicyKey, entry: PolicyEntry) {
        let set = PolicySet::default();
        self.add((PolicyKey { set, ..*key }, entry.verdict, entry.tiers));
    }

    fn add_block(&mut self, range: CidrKey, entry: BlockEntry) {
        self.add((range.address.0, range.prefix_len, entry.outside, entry.mesh));
    }

    fn add(&mut self, entry: impl Hash) {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(entry);
        self.0 = self.0.wrapping_add(hash);
    }
}

/// The distinct sets of policy rules that endpoints use, each with the ID that identifies it in the
/// BPF maps.
#[derive(Clone, Debug, Default)]
pub(super) struct RuleSets {
    ids: BTreeMap<RuleSet, PolicySet>,
    /// The rule sets that the previous agent has left in the maps, until the first assignment.
    inherited: BTreeMap<PolicySet, Fingerprint>,
    /// The IDs that endpoints still use, although an edit has made their rules equal to others.
    retired: Vec<PolicySet>,
}

impl RuleSets {
    pub(super) fn inheriting(actual: &MapContents) -> Self {
        let mut inherited: BTreeMap<PolicySet, Fingerprint> = BTreeMap::new();
        for (key, entry) in &actual.policy {
            inherited.entry(key.set).or_default().add_rule(key, *entry);
        }
        for (key, entry) in &actual.ip_blocks {
            inherited
                .entry(key.set)
                .or_default()
                .add_block(key.range(), *entry);
        }

        // These entries are the known identities, and not a rule set.
        inherited.remove(&PolicySet::NOT_ENFORCED);
        Self {
            inherited,
            ..Self::default()
        }
    }

    /// Edits rule sets without changing their IDs. Returns `None` if IDs have to be assigned again,
    /// because a set is not plain, or because two sets have become equal.
    pub(super) fn edit(&mut self, edits: &BTreeMap<PolicySet, Edit>) -> Option<()> {
        let is_editable = |set: &PolicySet| self.find(*set).is_some_and(RuleSet::is_plain);
        if !edits.keys().all(is_editable) {
            return None;
        }

        let taken: Vec<_> = self
            .ids
            .extract_if(.., |_, set| edits.contains_key(set))
            .collect();
        for (mut rule_set, set) in taken {
            rule_set.apply(&edits[&set]);
            self.retired.extend(self.ids.insert(rule_set, set));
        }
        self.retired.is_empty().then_some(())
    }

    /// Returns the value that a key has in the policy map.
    pub(super) fn entry(&self, key: &PolicyKey) -> Option<PolicyEntry> {
        let rule_set = self.find(key.set)?;
        let key = PolicyKey {
            set: PolicySet::default(),
            ..*key
        };

        let entry = rule_set.entry(&key);
        (entry != PolicyEntry::default()).then_some(entry)
    }

    /// Assigns an ID to each of the given sets of policy rules, and forgets all other sets.
    pub(super) fn assign(&mut self, rule_sets: impl Iterator<Item = RuleSet>) {
        self.assign_by(rule_sets, RuleSet::hash);
    }

    fn assign_by(
        &mut self,
        rule_sets: impl Iterator<Item = RuleSet>,
        hash: impl Fn(&RuleSet) -> u32,
    ) {
        let previous_ids = std::mem::take(&mut self.ids);
        let inherited = std::mem::take(&mut self.inherited);
        let mut taken_ids: BTreeSet<_> = previous_ids
            .values()
            .copied()
            .chain(self.retired.drain(..))
            .chain([PolicySet::DENY_ALL])
            .collect();

        // The rule sets are sorted, so that their IDs do not depend on the order of endpoints if
        // hashes collide.
        for rule_set in rule_sets
            .filter(|rule_set| rule_set.len() > 0)
            .collect::<BTreeSet<_>>()
        {
            let number = previous_ids
                .get(&rule_set)
                .copied()
                .unwrap_or_else(|| new_id(&rule_set, hash(&rule_set), &taken_ids, &inherited));
            taken_ids.insert(number);
            self.ids.insert(rule_set, number);
        }
    }

    /// Returns the ID of a rule set in use.
    pub(super) fn get(&self, rule_set: &RuleSet) -> PolicySet {
        if rule_set.len() == 0 {
            return PolicySet::DENY_ALL;
        }
        *self
            .ids
            .get(rule_set)
            .expect("`assign` was called with all rule sets")
    }

    /// Returns the rules that the proxy enforces, keyed by rule set ID. Sets without L7 or mTLS
    /// rules are left out.
    pub(super) fn for_proxy(&self) -> BTreeMap<u32, ProxyRuleSet> {
        self.ids
            .iter()
            .filter_map(|(rule_set, set)| Some((set.0, rule_set.for_proxy()?)))
            .collect()
    }

    /// Returns the rule set with the given ID, if the ID is in use.
    pub(super) fn find(&self, set: PolicySet) -> Option<&RuleSet> {
        self.ids
            .iter()
            .find_map(|(rule_set, id)| (*id == set).then_some(rule_set))
    }

    /// Returns the BPF map entries for all rule sets that are in use.
    pub(super) fn entries(&self) -> RuleMaps {
        let entries = self.ids.iter().flat_map(|(rule_set, set)| {
            rule_set
                .entries()
                .map(|(key, entry)| (PolicyKey { set: *set, ..*key }, entry))
        });
        let blocks = self.ids.iter().flat_map(|(rule_set, set)| {
            rule_set
                .blocks
                .iter()
                .map(|(cidr, entry)| (BlockKey::new(*set, cidr_key(*cidr)), *entry))
        });
        RuleMaps {
            policy: entries.collect(),
            ip_blocks: blocks.collect(),
        }
    }
}

/// Chooses the ID of a rule set that has none yet.
fn new_id(
    rule_set: &RuleSet,
    hash: u32,
    taken_ids: &BTreeSet<PolicySet>,
    inherited: &BTreeMap<PolicySet, Fingerprint>,
) -> PolicySet {
    // The previous agent may have edited plain sets. Such a set is in the maps under the hash of its
    // former rules. So this set may already have an ID there, and its own hash may be the ID of an
    // edited set that other pods use.
    let may_be_edited = rule_set.is_plain() && !inherited.is_empty();
    if may_be_edited {
        let fingerprint = rule_set.fingerprint();
        let mut sets = inherited.iter().filter(|(set, _)| !taken_ids.contains(set));
        if let Some((set, _)) = sets.find(|(_, other)| **other == fingerprint) {
            return *set;
        }
    }

    let mut number = PolicySet(hash.max(1));
    while taken_ids.contains(&number) || (may_be_edited && inherited.contains_key(&number)) {
        number = PolicySet(number.0.wrapping_add(1).max(1));
    }
    number
}

/// Returns the rule sets that are left out, if all together need more than `limit` entries of a
/// map.
///
/// Each set is paired with the namespace of its pods. Namespaces that need fewer entries are served
/// first, and within a namespace smaller sets are served first. A namespace therefore loses nothing
/// unless it needs more than its fair share of the map.
pub(super) fn without_room<'a>(
    rule_sets: &[(&str, &'a RuleSet)],
    size: impl Fn(&RuleSet) -> usize,
    limit: usize,
) -> BTreeSet<&'a RuleSet> {
    if rule_sets
        .iter()
        .map(|(_, rule_set)| size(rule_set))
        .sum::<usize>()
        <= limit
    {
        return BTreeSet::new();
    }

    let mut by_namespace = BTreeMap::<_, BTreeSet<_>>::new();
    for (namespace, rule_set) in rule_sets {
        by_namespace
            .entry(*namespace)
            .or_default()
            .insert((size(rule_set), *rule_set));
    }
    let mut by_need: Vec<_> = by_namespace.into_values().collect();
    by_need.sort_by_cached_key(|rule_sets| rule_sets.iter().map(|(size, _)| size).sum::<usize>());

    let mut room = limit;
    let mut with_room = BTreeSet::new();
    let mut without_room = BTreeSet::new();
    for (size, rule_set) in by_need.into_iter().flatten() {
        // Several namespaces can use the same rule set, which takes up map entries only once.
        if size > room && !with_room.contains(rule_set) {
            without_room.insert(rule_set);
        } else if with_room.insert(rule_set) {
            room -= size;
        }
    }
    without_room
}

/// Hashes `bytes` with 64-bit FNV-1a, and folds the result to 32 bits with XOR (RFC 9923).
pub(crate) fn hash(bytes: &[u8]) -> u32 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;

    let full_hash = bytes.iter().fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(PRIME)
    });
    let high = u32::try_from(full_hash >> 32).expect("a half has 32 bits");
    let low = u32::try_from(full_hash & u64::from(u32::MAX)).expect("a half has 32 bits");
    high ^ low
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule_set(peer: u32) -> RuleSet {
        let mut rule_set = RuleSet::default();
        rule_set.add(
            PolicyKey {
                peer,
                ..PolicyKey::default()
            },
            PolicyVerdict::Allow,
        );
        rule_set
    }

    #[test]
    fn rule_sets_with_the_same_hash_get_different_ids_and_keep_them() {
        for same in [0, 7, u32::MAX] {
            let mut sets = RuleSets::default();
            sets.assign_by([rule_set(5)].into_iter(), |_| same);
            let first = sets.get(&rule_set(5));
            sets.assign_by([rule_set(9), rule_set(5), rule_set(1)].into_iter(), |_| {
                same
            });
            assert_eq!(sets.get(&rule_set(5)), first);
            let numbers = [1, 5, 9].map(|peer| sets.get(&rule_set(peer)));
            assert_eq!(numbers.iter().collect::<BTreeSet<_>>().len(), 3);
            assert!(!numbers.contains(&PolicySet::NOT_ENFORCED));
        }
    }

    #[test]
    fn ids_are_not_reused_in_the_same_update() {
        let mut sets = RuleSets::default();
        sets.assign_by([rule_set(1)].into_iter(), |_| 7);
        sets.assign_by([rule_set(2)].into_iter(), |_| 7);
        assert_eq!(sets.get(&rule_set(2)), PolicySet(8));
        sets.assign_by([rule_set(3)].into_iter(), |_| 7);
        assert_eq!(sets.get(&rule_set(3)), PolicySet(7));
    }

    #[test]
    fn deny_takes_precedence_over_allow() {
        let key = PolicyKey::default();
        for verdicts in [
            [PolicyVerdict::Allow, PolicyVerdict::Deny],
            [PolicyVerdict::Deny, PolicyVerdict::Allow],
        ] {
            let mut rule_set = RuleSet::default();
            for verdict in verdicts {
                rule_set.add(key, verdict);
            }
            assert_eq!(rule_set.rules[&key], PolicyVerdict::Deny);
        }
    }
}
