//! Writes from one state of the maps to another: they are correct at every step.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_bpf_maps::{
    Address, Backend, CidrKey, Endpoint, IpcacheEntry, NodeEntry, NodeNumber, PolicyEntry,
    PolicyKey, PolicySet, PolicyVerdict, ServiceKey, ServiceSettings, SourceKey,
};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::{MapContents, MapLimits, MapWrite, ServiceSpec};

fn pod(last: u8) -> Address {
    Address::from_ipv4([10, 0, 0, last])
}

/// Rules by set ID: verdict by peer. Both states use the same sets, because an ID never changes its rules.
type Sets = BTreeMap<u32, BTreeMap<u32, u8>>;

fn any_sets() -> impl Strategy<Value = Sets> {
    btree_map(1_u32..8, btree_map(0_u32..6, 1_u8..3, 0..5), 1..6)
}

fn rules(sets: &Sets, set: u32) -> BTreeMap<PolicyKey, PolicyEntry> {
    let rules = sets[&set].iter().map(|(peer, verdict)| {
        let key = PolicyKey {
            set: PolicySet(set),
            peer: *peer,
            ..PolicyKey::default()
        };
        (
            key,
            PolicyEntry {
                verdict: *verdict,
                ..PolicyEntry::default()
            },
        )
    });
    rules.collect()
}

/// Contents that a mesh may want: entries refer to existing nodes and sets.
fn any_desired(sets: Sets) -> impl Strategy<Value = MapContents> {
    let nodes = btree_map(1_u32..5, any::<bool>(), 0..5);
    let entries = btree_map(0_u8..16, (0_u32..3, any::<Index>()), 0..10);
    let cidrs = btree_map((0_u8..4, 27_u32..31), (0_u32..3, any::<Index>()), 0..6);
    let in_use = vec(any::<Index>(), 0..4);
    let endpoints = btree_map(0_u8..16, (any::<Index>(), any::<Index>(), 0_u32..2), 0..5);
    let sources = btree_set((0_u32..3, 0_u8..4), 0..4);
    let services = btree_map(0_u8..4, (0_u32..3, vec(0_u8..4, 0..3), any::<bool>()), 0..4);
    (nodes, entries, cidrs, in_use, endpoints, sources, services).prop_map(
        move |(nodes, entries, cidrs, in_use, endpoints, sources, services)| {
            let node = |index: Index| {
                let numbers: Vec<_> = std::iter::once(0).chain(nodes.keys().copied()).collect();
                NodeNumber(*index.get(&numbers))
            };
            let entry = |identity, index| IpcacheEntry {
                identity,
                node: node(index),
            };
            let in_use: BTreeSet<u32> = in_use
                .iter()
                .map(|index| *index.get(&sets.keys().copied().collect::<Vec<_>>()))
                .collect();
            let set = |index: Index| {
                PolicySet(
                    *index.get(
                        &std::iter::once(0)
                            .chain(in_use.iter().copied())
                            .collect::<Vec<_>>(),
                    ),
                )
            };
            MapContents {
                encrypted: [].into(),
                aliases: [].into(),
                aliased_nodes: [].into(),
                exemptions: [].into(),
                node_addresses: [].into(),
                ipcache: entries
                    .into_iter()
                    .map(|(ip, (identity, index))| (pod(ip), entry(identity, index)))
                    .collect(),
                cidrs: cidrs
                    .into_iter()
                    .map(|((block, len), (identity, index))| {
                        let address =
                            pod((block << 2) & !((1_u16 << (32 - len)) - 1).to_be_bytes()[1]);
                        (
                            CidrKey {
                                prefix_len: 96 + len,
                                address,
                            },
                            entry(identity, index),
                        )
                    })
                    .collect(),
                ip_blocks: BTreeMap::new(),
                routers: BTreeMap::new(),
                nodes: nodes
                    .iter()
                    .map(|(number, moved)| {
                        let last = u8::try_from(*number).unwrap() + if *moved { 100 } else { 0 };
                        let underlay = Address::from_ipv4([172, 30, 0, last]);
                        (
                            NodeNumber(*number),
                            NodeEntry {
                                underlay,
                                cluster: 1,
                                renumbered_bits: 0,
                                mtu: 0,
                            },
                        )
                    })
                    .collect(),
                endpoints: endpoints
                    .into_iter()
                    .map(|(ip, (ingress, egress, identity))| {
                        let (ingress, egress) = (set(ingress), set(egress));
                        (
                            pod(ip),
                            Endpoint {
                                ingress,
                                egress,
                                identity,
                                ..Endpoint::default()
                            },
                        )
                    })
                    .collect(),
                policy: in_use.iter().flat_map(|set| rules(&sets, *set)).collect(),
                sources: sources
                    .into_iter()
                    .map(|(service, ip)| {
                        SourceKey::new(
                            service,
                            CidrKey {
                                prefix_len: 128,
                                address: pod(ip),
                            },
                        )
                    })
                    .collect(),
                services: services
                    .into_iter()
                    .map(|(ip, (service, backends, is_restricted))| {
                        let backends = backends.into_iter().map(|ip| Backend {
                            address: pod(ip),
                            ..Backend::default()
                        });
                        let key = ServiceKey {
                            address: pod(ip),
                            ..ServiceKey::default()
                        };
                        (
                            key,
                            ServiceSpec {
                                settings: ServiceSettings {
                                    service,
                                    is_restricted,
                                    ..Default::default()
                                },
                                backends: backends.collect(),
                                standby: Vec::new(),
                            },
                        )
                    })
                    .collect(),
            }
        },
    )
}

/// Contents after a crash of the agent: unused rule sets may be incomplete.
fn any_actual(sets: Sets) -> impl Strategy<Value = MapContents> {
    let left = vec((any::<Index>(), any::<Index>()), 0..4);
    (any_desired(sets.clone()), left).prop_map(move |(mut actual, left)| {
        let used: BTreeSet<_> = actual
            .endpoints
            .values()
            .flat_map(|endpoint| [endpoint.ingress, endpoint.egress])
            .collect();
        for (set, entry) in left {
            let set = *set.get(&sets.keys().copied().collect::<Vec<_>>());
            let rules: Vec<_> = rules(&sets, set).into_iter().collect();
            if used.contains(&PolicySet(set)) || rules.is_empty() {
                continue;
            }
            let (key, value) = *entry.get(&rules);
            if actual.policy.remove(&key).is_none() {
                actual.policy.insert(key, value);
            }
        }
        actual
    })
}

fn any_pair() -> impl Strategy<Value = (Sets, MapContents, MapContents)> {
    any_sets().prop_flat_map(|sets| {
        (
            Just(sets.clone()),
            any_desired(sets.clone()),
            any_actual(sets),
        )
    })
}

/// The entry that the BPF programs find for an address.
fn lookup(content: &MapContents, address: Address) -> Option<IpcacheEntry> {
    let covers = |key: &CidrKey| {
        let host_bits = 128 - key.prefix_len;
        u128::from_be_bytes(key.address.0) >> host_bits
            == u128::from_be_bytes(address.0) >> host_bits
    };
    let longest = || {
        content
            .cidrs
            .iter()
            .filter(|(key, _)| covers(key))
            .max_by_key(|(key, _)| key.prefix_len)
    };
    content
        .ipcache
        .get(&address)
        .or_else(|| longest().map(|(_, entry)| entry))
        .copied()
}

fn set_of(content: &MapContents, set: PolicySet) -> BTreeMap<PolicyKey, PolicyEntry> {
    content
        .policy
        .iter()
        .filter(|(key, _)| key.set == set)
        .map(|(key, entry)| (*key, *entry))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// The writes lead to the desired contents, and then no write is left.
    #[test]
    fn writes_converge((_, desired, actual) in any_pair()) {
        let mut content = actual.clone();
        desired.writes(&actual, true).iter().for_each(|write| content.apply(write));
        prop_assert_eq!(&content, &desired);
        prop_assert_eq!(desired.writes(&content, true), []);
    }

    /// An address with an entry before and after has one at every step, and all entries refer to existing
    /// nodes.
    #[test]
    fn writes_leave_no_gap((_, desired, actual) in any_pair()) {
        let is_in_both = |ip: &u8| lookup(&desired, pod(*ip)).and(lookup(&actual, pod(*ip))).is_some();
        let in_both: Vec<u8> = (0..16).filter(is_in_both).collect();
        let mut content = actual.clone();
        for write in desired.writes(&actual, true) {
            content.apply(&write);
            for ip in &in_both {
                prop_assert!(lookup(&content, pod(*ip)).is_some(), "{ip} after {write:?}");
            }
            for entry in content.ipcache.values().chain(content.cidrs.values()) {
                let is_there = entry.node == NodeNumber::NONE || content.nodes.contains_key(&entry.node);
                prop_assert!(is_there, "{entry:?} after {write:?}");
            }
        }
    }

    /// A client that may use a service before and after may use it at every step.
    #[test]
    fn writes_never_reject_allowed_clients((_, desired, actual) in any_pair()) {
        let may_call = |content: &MapContents, at: u8, client: u8| {
            let key = ServiceKey { address: pod(at), ..ServiceKey::default() };
            content.services.get(&key).is_some_and(|ServiceSpec { settings, .. }| {
                let range = CidrKey { prefix_len: 128, address: pod(client) };
                !settings.is_restricted || content.sources.contains(&SourceKey::new(settings.service, range))
            })
        };
        let pairs = (0..4).flat_map(|at| (0..4).map(move |client| (at, client)));
        let is_in_both =
            |(at, client): &(u8, u8)| may_call(&actual, *at, *client) && may_call(&desired, *at, *client);
        let in_both: Vec<(u8, u8)> = pairs.filter(is_in_both).collect();
        let mut content = actual.clone();
        for write in desired.writes(&actual, true) {
            content.apply(&write);
            for (at, client) in &in_both {
                prop_assert!(may_call(&content, *at, *client), "{client} calls {at} after {write:?}");
            }
        }
    }

    /// The rule sets of endpoints have exactly their rules at every step.
    #[test]
    fn rule_sets_are_complete_at_every_step((sets, desired, actual) in any_pair(), deletions: bool) {
        let mut content = actual.clone();
        for write in desired.writes(&actual, deletions) {
            content.apply(&write);
            for endpoint in content.endpoints.values() {
                for set in [endpoint.ingress, endpoint.egress] {
                    let expected = if set == PolicySet::NOT_ENFORCED { BTreeMap::new() } else { rules(&sets, set.0) };
                    prop_assert_eq!(set_of(&content, set), expected, "{:?} after {:?}", set, write);
                }
            }
        }
    }

    /// If the map has no room for old and new rules together, it is never larger than it may be. The rule sets of
    /// endpoints have their rules, or none.
    #[test]
    fn rules_fit_into_the_map_at_every_step((sets, desired, actual) in any_pair(), deletions: bool) {
        let limit = desired.policy.len().max(actual.policy.len());
        let limits = MapLimits { policy: limit, ..MapLimits::NONE };
        let mut content = actual.clone();
        for write in desired.writes_within(&actual, deletions, &limits) {
            content.apply(&write);
            prop_assert!(!deletions || content.policy.len() <= limit, "after {write:?}");
            for endpoint in content.endpoints.values() {
                for set in [endpoint.ingress, endpoint.egress] {
                    let has_rules = ![PolicySet::NOT_ENFORCED, PolicySet::DENY_ALL].contains(&set);
                    let expected = if has_rules { rules(&sets, set.0) } else { BTreeMap::new() };
                    prop_assert_eq!(set_of(&content, set), expected, "{:?} after {:?}", set, write);
                }
            }
        }
        if deletions {
            prop_assert_eq!(&content, &desired);
        }
    }

    /// Without deletions, the result has all old and all desired entries.
    #[test]
    fn old_entries_stay_without_deletions((_, desired, actual) in any_pair()) {
        let mut content = actual.clone();
        desired.writes(&actual, false).iter().for_each(|write| content.apply(write));
        let mut expected = actual.clone();
        expected.nodes.extend(desired.nodes.clone());
        expected.ipcache.extend(desired.ipcache.clone());
        expected.cidrs.extend(desired.cidrs.clone());
        expected.policy.extend(desired.policy.clone());
        expected.endpoints.extend(desired.endpoints.clone());
        expected.sources.extend(desired.sources.clone());
        expected.services.extend(desired.services.clone());
        prop_assert_eq!(content, expected);
    }
}

#[test]
fn wrong_rules_are_deleted_before_an_endpoint_uses_the_set() {
    let key = |peer| PolicyKey {
        set: PolicySet(5),
        peer,
        ..PolicyKey::default()
    };
    let allow = PolicyEntry {
        verdict: PolicyVerdict::Allow as u8,
        ..PolicyEntry::default()
    };
    let endpoint = Endpoint {
        ingress: PolicySet(5),
        ..Endpoint::default()
    };
    let desired = MapContents {
        policy: BTreeMap::from([(key(1), allow)]),
        endpoints: BTreeMap::from([(pod(1), endpoint)]),
        ..MapContents::default()
    };
    let actual = MapContents {
        policy: BTreeMap::from([(key(2), allow)]),
        ..MapContents::default()
    };
    let expected = [
        MapWrite::UpsertPolicy(key(1), allow),
        MapWrite::DeletePolicy(key(2)),
        MapWrite::UpsertEndpoint(pod(1), endpoint),
    ];
    assert_eq!(desired.writes(&actual, false), expected);
    assert_eq!(desired.writes(&actual, true), expected);
}
