//! Rule sets, compared with a simple evaluator of policies.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU16;

use landbridge_bpf_maps::{
    Address, BlockEntry, CidrKey, Endpoint, KeyForms, PeerKind, PolicyKey, PolicySet,
    PolicyVerdict, RuleMatches, identity as reserved,
};
use landbridge_bpf_verdict::policy::apply_tiers;
use landbridge_kvstore_schema::{
    CLUSTER_LABEL, Entity, IcmpType, IpPrefix, LabelExpression, LabelOperator, LandbridgeRecord,
    LocalPod, LocalService, Policy, PolicyPeer, PolicyPort, PolicyRule, Protocol, Selector,
    ServiceName,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

mod cases;

use super::fixture::*;
use crate::{MapContents, Mesh, Problem};

/// Values of the labels `app` and `tier` of a pod.
pub(crate) type PodLabels = (Option<u8>, Option<u8>);

const APP: [&str; 2] = ["cart", "web"];
const TIER: [&str; 2] = ["front", "back"];
const PORTS: [u16; 3] = [80, 443, 53];

pub(crate) fn pairs((app, tier): PodLabels) -> Vec<(&'static str, &'static str)> {
    let app = app.map(|app| ("app", APP[usize::from(app)]));
    app.into_iter()
        .chain(tier.map(|tier| ("tier", TIER[usize::from(tier)])))
        .collect()
}

fn expression(key: &str, operator: LabelOperator, values: &[&str]) -> LabelExpression {
    let values = values.iter().map(|value| (*value).to_owned()).collect();
    LabelExpression {
        key: key.parse().unwrap(),
        operator,
        values,
    }
}

fn selector(expressions: Vec<LabelExpression>) -> Selector {
    Selector { expressions }
}

fn any_operator() -> impl Strategy<Value = LabelOperator> {
    select(vec![
        LabelOperator::In,
        LabelOperator::NotIn,
        LabelOperator::Exists,
        LabelOperator::DoesNotExist,
    ])
}

fn any_expression() -> impl Strategy<Value = LabelExpression> {
    let source = select(vec!["", "any:", "k8s:", "k8s:", "container:"]);
    let key = select(vec![
        ("app", APP.to_vec()),
        ("tier", TIER.to_vec()),
        (CLUSTER_LABEL, vec!["a", "b", "z"]),
    ]);
    (source, key, any_operator(), 0_usize..3).prop_map(|(source, (key, values), operator, skip)| {
        let has_values = matches!(operator, LabelOperator::In | LabelOperator::NotIn);
        let values = if has_values {
            values.into_iter().skip(skip).collect()
        } else {
            Vec::new()
        };
        expression(&format!("{source}{key}"), operator, &values)
    })
}

fn any_selector() -> impl Strategy<Value = Selector> {
    vec(any_expression(), 0..3).prop_map(selector)
}

/// Nested and adjacent CIDRs, some of them around addresses of pods or nodes.
const RANGES: [&str; 13] = [
    "0.0.0.0/0",
    "10.0.0.0/8",
    "10.2.1.0/25",
    "10.2.1.127/32",
    "10.1.1.10/31",
    "172.30.2.0/24",
    "192.0.2.0/24",
    "192.0.2.0/25",
    "192.0.2.64/26",
    "192.0.2.65/32",
    "::/0",
    "2001:db8::/32",
    "2001:db8::1/128",
];

/// Addresses outside of the mesh, within and outside of these CIDRs.
pub(crate) const OUTSIDE: [&str; 8] = [
    "192.0.2.1",
    "192.0.2.65",
    "192.0.2.66",
    "192.0.2.129",
    "10.99.0.1",
    "8.8.8.8",
    "2001:db8::1",
    "2001:db9::1",
];

fn any_range() -> impl Strategy<Value = IpPrefix> {
    select(RANGES.to_vec()).prop_map(|range| range.parse().unwrap())
}

fn any_peer() -> impl Strategy<Value = PolicyPeer> {
    let entities = [
        Entity::All,
        Entity::World,
        Entity::Cluster,
        Entity::ClusterMesh,
        Entity::Host,
        Entity::RemoteNode,
    ];
    prop_oneof![
        4 => any_selector().prop_map(PolicyPeer::Pods),
        2 => select(entities.to_vec()).prop_map(PolicyPeer::Entity),
        4 => (any_range(), vec(any_range(), 0..3), any::<bool>())
            .prop_map(|(range, except, mesh)| PolicyPeer::Addresses { range, except, mesh }),
    ]
}

fn any_port() -> impl Strategy<Value = PolicyPort> {
    let protocol = select(vec![Protocol::Tcp, Protocol::Udp, Protocol::Any]);
    (
        protocol,
        option::of(select(PORTS.to_vec())),
        option::of(0u16..1000),
    )
        .prop_map(|(protocol, port, more)| {
            let end_port = port.zip(more).map(|(port, more)| port_number(port + more));
            PolicyPort {
                protocol,
                port: port.map(port_number),
                end_port,
            }
        })
}

fn any_rule() -> impl Strategy<Value = PolicyRule> {
    let deny = prop::bool::weighted(0.3);
    (
        deny,
        option::of(vec(any_peer(), 0..3)),
        option::of(vec(any_port(), 0..3)),
    )
        .prop_map(|(deny, peers, ports)| PolicyRule {
            deny,
            peers,
            ports,
            ..PolicyRule::default()
        })
}

pub(crate) fn any_policy() -> impl Strategy<Value = Policy> {
    let rules = || option::of(vec(any_rule(), 0..3));
    (vec(any_expression(), 0..2), rules(), rules()).prop_map(|(subject, ingress, egress)| Policy {
        subject: selector(subject),
        ingress,
        egress,
        ..Policy::default()
    })
}

/// The other side of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Peer {
    Pod(&'static str, u32, PodLabels),
    /// A pod of this cluster whose record has not arrived yet.
    UnknownPod(&'static str),
    Host,
    RemoteNode,
    Outside(IpAddr),
}

impl Peer {
    pub(crate) fn address(self) -> IpAddr {
        let address = match self {
            Self::Pod("a", index, _) if index < 2 => format!("10.1.1.{}", 10 + index),
            Self::Pod("a", index, _) => format!("10.1.2.{}", 10 + index),
            Self::Pod(cluster, index, _) => format!("10.{}.1.{}", id(cluster), 127 + index),
            Self::UnknownPod(cluster) => format!("10.{}.1.99", id(cluster)),
            Self::Host => "172.30.1.1".to_owned(),
            Self::RemoteNode => "172.30.2.1".to_owned(),
            Self::Outside(address) => return address,
        };
        ip(&address)
    }

    pub(crate) fn identity(self, desired: &MapContents) -> u32 {
        match self {
            Self::Pod(cluster, index, _) => identity(cluster, index),
            Self::UnknownPod(cluster) => unknown_pod(cluster),
            Self::Host => reserved::HOST,
            Self::RemoteNode => reserved::REMOTE_NODE,
            Self::Outside(address) => identity_at(desired, address),
        }
    }
}

/// The identity that the BPF programs find for an address outside of the mesh.
pub(crate) fn identity_at(desired: &MapContents, address: IpAddr) -> u32 {
    longest_match(&desired.cidrs, &address.into()).map_or(reserved::WORLD, |entry| entry.identity)
}

/// The entry with the longest prefix around an address.
pub(crate) fn longest_match<V: Copy>(cidrs: &BTreeMap<CidrKey, V>, address: &Address) -> Option<V> {
    let bits = |address: &Address| u128::from_be_bytes(address.0);
    let covers = |key: &CidrKey| {
        (bits(address) ^ bits(&key.address))
            .checked_shr(128 - key.prefix_len)
            .unwrap_or_default()
            == 0
    };
    cidrs
        .iter()
        .filter(|(key, _)| covers(key))
        .max_by_key(|(key, _)| key.prefix_len)
        .map(|(_, entry)| *entry)
}

/// All labels of a pod. Their source is `k8s`.
pub(crate) fn full_labels(
    cluster: &'static str,
    labels: PodLabels,
) -> BTreeMap<&'static str, &'static str> {
    pairs(labels)
        .into_iter()
        .chain([(CLUSTER_LABEL, cluster)])
        .collect()
}

pub(crate) fn naive_selects(selector: &Selector, labels: &BTreeMap<&str, &str>) -> bool {
    selector.expressions.iter().all(
        |LabelExpression {
             key,
             operator,
             values,
         }| {
            let is_of_source = key.source.as_deref().is_none_or(|source| source == "k8s");
            let value = if is_of_source {
                labels.get(key.key.as_str())
            } else {
                None
            };
            match (operator, value) {
                (LabelOperator::In, Some(value)) => values.iter().any(|wanted| wanted == value),
                (LabelOperator::NotIn, Some(value)) => values.iter().all(|wanted| wanted != value),
                (LabelOperator::In | LabelOperator::Exists, None)
                | (LabelOperator::DoesNotExist, Some(_)) => false,
                (LabelOperator::NotIn | LabelOperator::DoesNotExist, None)
                | (LabelOperator::Exists, Some(_)) => true,
            }
        },
    )
}

pub(crate) fn naive_is_peer(wanted: &PolicyPeer, peer: Peer) -> bool {
    let is_of_a = matches!(peer, Peer::Pod("a", ..) | Peer::UnknownPod("a"));
    let is_pod = matches!(peer, Peer::Pod(..) | Peer::UnknownPod(_));
    match (wanted, peer) {
        (PolicyPeer::Pods(selector), Peer::Pod(cluster, _, labels)) => {
            naive_selects(selector, &full_labels(cluster, labels))
        }
        // Only the cluster is known, so that only selectors without other labels match.
        (PolicyPeer::Pods(selector), Peer::UnknownPod(cluster)) => {
            match &selector.expressions[..] {
                [] => true,
                [only] => {
                    only.key.key == CLUSTER_LABEL
                        && only.operator != LabelOperator::DoesNotExist
                        && only.key.source.as_deref() != Some("container")
                        && naive_selects(selector, &full_labels(cluster, (None, None)))
                }
                _ => false,
            }
        }
        (PolicyPeer::Entity(Entity::All), _) => true,
        (PolicyPeer::Entity(Entity::World), _) => matches!(peer, Peer::Outside(_)),
        (PolicyPeer::Entity(Entity::Cluster), _) => {
            is_of_a || matches!(peer, Peer::Host | Peer::RemoteNode)
        }
        (PolicyPeer::Entity(Entity::ClusterMesh), _) => {
            is_pod || matches!(peer, Peer::Host | Peer::RemoteNode)
        }
        (PolicyPeer::Entity(Entity::Host), _) => matches!(peer, Peer::Host),
        (PolicyPeer::Entity(Entity::RemoteNode), _) => matches!(peer, Peer::RemoteNode),
        (
            PolicyPeer::Addresses {
                range,
                except,
                mesh,
            },
            _,
        ) => {
            let address = peer.address();
            (*mesh || matches!(peer, Peer::Outside(_)))
                && range.contains(address)
                && !except.iter().any(|except| except.contains(address))
        }
        (PolicyPeer::Pods(_), _) => false,
    }
}

/// Whether a selector matches an unknown pod if its labels are the right ones.
pub(crate) fn naive_may_be_peer(wanted: &PolicyPeer, peer: Peer) -> bool {
    let (PolicyPeer::Pods(wanted), Peer::UnknownPod(cluster)) = (wanted, peer) else {
        return false;
    };
    let on_cluster = wanted
        .expressions
        .iter()
        .filter(|expression| expression.key.key == CLUSTER_LABEL);
    naive_selects(
        &selector(on_cluster.cloned().collect()),
        &full_labels(cluster, (None, None)),
    )
}

pub(crate) fn naive_is_port(ports: Option<&[PolicyPort]>, protocol: u8, port: u16) -> bool {
    let is_port = |wanted: &PolicyPort| {
        let is_protocol = match wanted.protocol {
            Protocol::Tcp => protocol == 6,
            Protocol::Udp => protocol == 17,
            Protocol::Sctp => protocol == 132,
            // A rule with a port does not match protocols without ports.
            Protocol::Any => wanted.port.is_none() || [6, 17, 132].contains(&protocol),
        };
        let is_in_range = |first: NonZeroU16| {
            let last = wanted.end_port.unwrap_or(first);
            (first.get()..=last.get()).contains(&port)
        };
        is_protocol && wanted.port.is_none_or(is_in_range)
    };
    ports.is_none_or(|ports| ports.iter().any(is_port))
}

pub(crate) fn naive_allows(rules: &[&[PolicyRule]], peer: Peer, protocol: u8, port: u16) -> bool {
    if rules.is_empty() {
        return true;
    }
    let matching = rules.iter().flat_map(|rules| rules.iter()).filter(|rule| {
        let is_peer = |peers: &Vec<PolicyPeer>| {
            peers.iter().any(|wanted| {
                naive_is_peer(wanted, peer) || rule.deny && naive_may_be_peer(wanted, peer)
            })
        };
        rule.peers.as_ref().is_none_or(is_peer)
            && naive_is_port(rule.ports.as_deref(), protocol, port)
    });
    let denies: Vec<bool> = matching.map(|rule| rule.deny).collect();
    !denies.is_empty() && !denies.contains(&true)
}

/// The entry of `IP_BLOCKS` that the programs find.
pub(crate) fn block_around(maps: &MapContents, set: PolicySet, address: &Address) -> BlockEntry {
    let of_set = maps.ip_blocks.iter().filter(|(key, _)| key.set == set);
    let of_set = of_set.map(|(key, entry)| (key.range(), *entry)).collect();
    longest_match(&of_set, maps.routers.get(address).unwrap_or(address)).unwrap_or_default()
}

/// The verdict of the `POLICY` map on a peer outside of all CIDRs.
fn map_allows(desired: &MapContents, set: PolicySet, peer: u32, protocol: u8, port: u16) -> bool {
    let nowhere = ip("198.18.0.1");
    map_allows_at(desired, set, (peer, nowhere), protocol, port)
}

/// The verdict of the `POLICY` map, from a scan of all entries.
pub(crate) fn map_allows_at(
    desired: &MapContents,
    set: PolicySet,
    (peer, address): (u32, IpAddr),
    protocol: u8,
    port: u16,
) -> bool {
    if set == PolicySet::NOT_ENFORCED {
        return true;
    }
    let is_allocated = (reserved::FIRST_ALLOCATED..=reserved::MAX).contains(&peer);
    let BlockEntry { outside, mesh } = block_around(desired, set, &address.into());
    let (peer, block) = match peer {
        reserved::WORLD => (peer, None),
        reserved::FIRST_LOCAL.. => (reserved::FIRST_LOCAL, Some(outside)),
        _ => (peer, Some(mesh)),
    };
    let is_unknown = is_allocated && !desired.policy.contains_key(&PolicyKey::known(peer));
    let unknown = is_unknown.then_some(reserved::FIRST_UNKNOWN_POD + (peer >> 16));
    let matching = desired.policy.iter().filter(|(key, _)| {
        let is_peer = match key.kind {
            kind if kind == PeerKind::Identity as u8 => {
                [Some(peer), block, unknown].contains(&Some(key.peer))
            }
            kind if kind == PeerKind::Cluster as u8 => is_allocated && key.peer == peer >> 16,
            kind if kind == PeerKind::Mesh as u8 => is_allocated,
            _ => true,
        };
        let first = u32::from(u16::from_be_bytes(key.port));
        let is_port = (first..first + (1 << (PolicyKey::ONE_PORT - key.port_prefix_len)))
            .contains(&port.into());
        key.set == set && is_peer && (key.protocol == 0 || key.protocol == protocol && is_port)
    });
    let entries = matching.map(|(_, entry)| RuleMatches::from(*entry));
    apply_tiers(entries.fold(RuleMatches::NONE, RuleMatches::union)) == PolicyVerdict::Allow as u8
}

/// A mesh with two pods on this node, which have identities 0 and 1 of cluster a.
pub(crate) fn mesh_with(
    identities: &[(&'static str, u32, PodLabels)],
    policies: &[Policy],
) -> Mesh {
    let identities = identities
        .iter()
        .map(|(cluster, index, labels)| identity_record(cluster, *index, &pairs(*labels)));
    let policies = policies
        .iter()
        .enumerate()
        .map(|(index, one)| policy(&format!("shop/p{index}"), one));
    let pods = [
        pod("shop/p0", identity("a", 0)),
        pod("shop/p1", identity("a", 1)),
    ];
    let mut mesh = mesh_with_nodes(identities.chain(policies).chain(pods));
    mesh.set_endpoints(BTreeMap::from([
        (ip("10.1.1.10"), endpoint("shop/p0", 0)),
        (ip("10.1.1.11"), endpoint("shop/p1", 1)),
    ]));
    mesh
}

pub(crate) fn any_labels() -> impl Strategy<Value = PodLabels> {
    (option::of(0_u8..2), option::of(0_u8..2))
}

pub(crate) const IDENTITIES: [(&str, u32); 6] =
    [("a", 0), ("a", 1), ("a", 2), ("b", 0), ("b", 1), ("c", 0)];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn rule_sets_have_the_same_verdicts_as_the_policies(
        labels in vec(any_labels(), IDENTITIES.len()),
        policies in vec(any_policy(), 0..4),
    ) {
        let identities: Vec<_> =
            IDENTITIES.iter().zip(labels).map(|((cluster, index), labels)| (*cluster, *index, labels)).collect();
        let mut mesh = mesh_with(&identities, &policies);
        let desired = mesh.desired();
        prop_assert_eq!(desired.endpoints.len(), 2);
        let pods = identities.iter().map(|(cluster, index, labels)| Peer::Pod(cluster, *index, *labels));
        let others = [Peer::UnknownPod("a"), Peer::UnknownPod("b"), Peer::Host, Peer::RemoteNode];
        let outside = OUTSIDE.iter().map(|address| Peer::Outside(ip(address)));
        let peers: Vec<_> = pods.chain(others).chain(outside).collect();
        prop_assert_eq!(identity_at(&desired, ip("10.2.1.7")), unknown_pod("b"));
        for (endpoint, (cluster, _, labels)) in desired.endpoints.values().zip(&identities) {
            let labels = full_labels(cluster, *labels);
            let of_pod = policies.iter().filter(|policy| naive_selects(&policy.subject, &labels));
            let ingress: Vec<_> = of_pod.clone().filter_map(|policy| policy.ingress.as_deref()).collect();
            let egress: Vec<_> = of_pod.filter_map(|policy| policy.egress.as_deref()).collect();
            for (set, lacks, rules) in
                [(endpoint.ingress, endpoint.ingress_unused_forms, ingress), (endpoint.egress, endpoint.egress_unused_forms, egress)]
            {
                for key in desired.policy.keys().filter(|key| key.set == set && set != PolicySet::NOT_ENFORCED) {
                    let is_looked_up = u32::from(endpoint.port_prefixes) & (1 << key.port_prefix_len) != 0;
                    prop_assert_eq!(lacks.0 & KeyForms::of(key).0, 0, "{:?}", key);
                    prop_assert!(is_looked_up || matches!(key.port_prefix_len, 0 | PolicyKey::ONE_PORT), "{key:?}");
                }
                for peer in &peers {
                    for (protocol, port) in [(6, 80), (6, 443), (6, 1), (6, 600), (17, 53), (17, 1_100), (17, 80), (132, 80), (1, 0)] {
                        let sides = (peer.identity(&desired), peer.address());
                        let found = map_allows_at(&desired, set, sides, protocol, port);
                        let expected = naive_allows(&rules, *peer, protocol, port);
                        prop_assert_eq!(found, expected, "{:?} {} {}", peer, protocol, port);
                    }
                }
            }
        }
    }

    /// Identities come, change and go. Only those that rules need cause a new computation.
    #[test]
    fn writes_for_identities_lead_to_the_same_maps(
        changes in vec((select(IDENTITIES.to_vec()), option::of(any_labels())), 1..20),
        policies in vec(any_policy(), 0..3),
    ) {
        let (mut mesh, mut actual) = (mesh_with(&[], &policies), MapContents::default());
        for ((cluster, index), labels) in changes {
            let (key, value) = identity_record(cluster, index, &pairs(labels.unwrap_or_default()));
            mesh.apply(&key, labels.and(Some(&value[..]))).unwrap();
            let expected = mesh.clone().desired();
            for write in mesh.pass(&actual).writes {
                actual.apply(&write);
            }
            prop_assert_eq!(&actual, &expected, "{}", key);
        }
    }

    /// After changes, the contents are the same as in a new mesh with the final records.
    #[test]
    fn changes_lead_to_the_same_contents_as_a_new_mesh(
        labels in vec(any_labels(), IDENTITIES.len() * 2),
        before in vec(any_policy(), 3),
        after in any_policy(),
    ) {
        let identities = |labels: &[PodLabels]| -> Vec<_> {
            IDENTITIES.iter().zip(labels).map(|((cluster, index), labels)| (*cluster, *index, *labels)).collect()
        };
        let (old, new) = labels.split_at(IDENTITIES.len());
        let mut mesh = mesh_with(&identities(old), &before);
        mesh.desired();
        for (cluster, index, labels) in identities(new) {
            put(&mut mesh, &identity_record(cluster, index, &pairs(labels))).unwrap();
            mesh.desired();
        }
        // Replaces one policy, keeps one, deletes one.
        put(&mut mesh, &policy("shop/p0", &after)).unwrap();
        delete(&mut mesh, &policy("shop/p2", &before[2]));
        let after = [after, before[1].clone()];
        let desired = mesh.desired();

        // A rule set that was edited in place keeps its ID, which a new agent finds in the maps.
        let mut new_mesh = mesh_with(&identities(new), &after);
        new_mesh.inherit_rule_sets(&desired);
        prop_assert_eq!(desired, new_mesh.desired());
    }
}

#[test]
fn a_denied_identity_never_passes_while_its_labels_arrive_or_go() {
    let carts = PolicyPeer::Pods(selector(vec![expression(
        "app",
        LabelOperator::In,
        &["cart"],
    )]));
    let deny = PolicyRule {
        deny: true,
        peers: Some(vec![carts]),
        ..PolicyRule::default()
    };
    let policy = Policy {
        ingress: Some(vec![PolicyRule::default(), deny]),
        ..Policy::default()
    };
    let mut mesh = mesh_with(&[("a", 0, (None, None)), ("a", 1, (None, None))], &[policy]);
    let mut actual = mesh.desired();
    let allows = |maps: &MapContents, index| {
        map_allows(
            maps,
            maps.endpoints[&address("10.1.1.10")].ingress,
            identity("b", index),
            6,
            80,
        )
    };
    let [cart, web] =
        [(0, "cart"), (1, "web")].map(|(index, app)| identity_record("b", index, &[("app", app)]));
    for ((key, value), exists, is_web_allowed) in [
        (&web, true, true),
        (&cart, true, true),
        (&cart, false, true),
        (&web, false, false),
    ] {
        mesh.apply(key, exists.then_some(value)).unwrap();
        for write in mesh.pass(&actual).writes {
            actual.apply(&write);
            assert!(!allows(&actual, 0), "{write:?}");
        }
        assert_eq!(allows(&actual, 1), is_web_allowed);
    }
}

/// Egress rules for addresses, for pods with or without the label `app`, or for all pods.
fn any_policy_about_addresses() -> impl Strategy<Value = Policy> {
    let peer = prop_oneof![
        Just(PolicyPeer::Entity(Entity::World)),
        (any_range(), vec(any_range(), 0..2)).prop_map(|(range, except)| PolicyPeer::Addresses {
            range,
            except,
            mesh: true
        }),
    ];
    let rule = (prop::bool::weighted(0.2), peer).prop_map(|(deny, peer)| PolicyRule {
        deny,
        peers: Some(vec![peer]),
        ..PolicyRule::default()
    });
    let operator = select(vec![LabelOperator::Exists, LabelOperator::DoesNotExist]);
    (option::of(operator), vec(rule, 1..3)).prop_map(|(operator, rules)| Policy {
        subject: selector(
            operator
                .iter()
                .map(|operator| expression("app", *operator, &[]))
                .collect(),
        ),
        ingress: None,
        egress: Some(rules),
        ..Policy::default()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// An address that is denied before and after a change is denied at every step. The same applies to
    /// allowed addresses, except while another pod starts to use the rule set.
    #[test]
    fn new_and_removed_cidrs_change_no_other_verdict(
        kept in vec(any_policy_about_addresses(), 0..2),
        goes in option::of(any_policy_about_addresses()),
        comes in option::of(any_policy_about_addresses()),
        deletions: bool,
    ) {
        let identities = [("a", 0, (Some(0), None)), ("a", 1, (None, None))];
        let mut mesh = mesh_with(&identities, &kept);
        let changing = |policy_of: &Option<Policy>| policy_of.as_ref().map(|one| policy("shop/changing", one));
        if let Some(record) = changing(&goes) {
            put(&mut mesh, &record).unwrap();
        }
        let actual = mesh.desired();
        match (changing(&comes), changing(&goes)) {
            (Some(record), _) => put(&mut mesh, &record).unwrap(),
            (None, Some(record)) => delete(&mut mesh, &record),
            (None, None) => {}
        }
        let desired = mesh.desired();
        let allows = |content: &MapContents, pod: &Address, peer: Peer| {
            let sides = (peer.identity(content), peer.address());
            map_allows_at(content, content.endpoints[pod].egress, sides, 6, 80)
        };
        let in_mesh = [Peer::Pod("b", 0, (None, None)), Peer::UnknownPod("b"), Peer::RemoteNode, Peer::Host];
        let peers = OUTSIDE.map(|address| Peer::Outside(ip(address))).into_iter().chain(in_mesh);
        let pairs = desired.endpoints.keys().flat_map(|pod| peers.clone().map(move |peer| (pod, peer)));
        let unchanged: Vec<(&Address, Peer, bool)> = pairs
            .map(|(pod, peer)| (pod, peer, allows(&actual, pod, peer)))
            .filter(|(pod, peer, allowed)| *allowed == allows(&desired, pod, *peer))
            .collect();
        let mut content = actual.clone();
        // First without deletions in some cases, then with deletions.
        for deletions in [deletions, true] {
            for write in desired.writes(&content.clone(), deletions) {
                content.apply(&write);
                for (pod, peer, allowed) in &unchanged {
                    let found = allows(&content, pod, *peer);
                    prop_assert_eq!(found, *allowed, "{:?} {:?} {:?}", pod, peer, write);
                }
            }
        }
        prop_assert_eq!(content, desired);
    }
}
