//! Explanations of verdicts, compared with a simple evaluator of policies.

use landbridge_bpf_maps::{Direction, PolicyVerdict, identity as reserved};
use landbridge_kvstore_schema::{Entity, Policy, PolicyPeer, PolicyPort, PolicyRule, Protocol};
use proptest::collection::vec;
use proptest::prelude::*;

use super::fixture::*;
use super::policy::{
    IDENTITIES, OUTSIDE, Peer, any_labels, any_policy, full_labels, mesh_with, naive_is_peer,
    naive_is_port, naive_may_be_peer, naive_selects,
};
use crate::{Mesh, PolicyExplanation, PolicyLookup, PolicyMatch};

/// The verdict of a single policy.
fn naive_verdict(
    rules: &[PolicyRule],
    peer: Peer,
    protocol: u8,
    port: u16,
) -> Option<PolicyVerdict> {
    let matching = rules.iter().filter(|rule| {
        let is_peer = |peers: &Vec<PolicyPeer>| {
            peers.iter().any(|wanted| {
                naive_is_peer(wanted, peer) || rule.deny && naive_may_be_peer(wanted, peer)
            })
        };
        rule.peers.as_ref().is_none_or(is_peer)
            && naive_is_port(rule.ports.as_deref(), protocol, port)
    });
    matching
        .map(|rule| {
            if rule.deny {
                PolicyVerdict::Deny
            } else {
                PolicyVerdict::Allow
            }
        })
        .max()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// An explanation has exactly the policies whose own verdict is the final one.
    #[test]
    fn explanations_name_the_decisive_policies(labels in vec(any_labels(), IDENTITIES.len()), policies in vec(any_policy(), 0..4)) {
        let identities: Vec<_> =
            IDENTITIES.iter().zip(labels).map(|((cluster, index), labels)| (*cluster, *index, labels)).collect();
        let mut mesh = mesh_with(&identities, &policies);
        let desired = mesh.desired();
        let (cluster, _, own) = identities[0];
        let own = full_labels(cluster, own);
        let pods = identities.iter().map(|(cluster, index, labels)| Peer::Pod(cluster, *index, *labels));
        let outside = OUTSIDE.iter().map(|address| Peer::Outside(ip(address)));
        for peer in pods.chain([Peer::UnknownPod("b"), Peer::RemoteNode]).chain(outside) {
            for direction in [Direction::Ingress, Direction::Egress] {
                for (protocol, port) in [(6, 80), (6, 600), (17, 53), (1, 0)] {
                    let said = policies.iter().enumerate().filter_map(|(number, policy)| {
                        let rules = if direction == Direction::Ingress { &policy.ingress } else { &policy.egress };
                        let verdict = naive_verdict(rules.as_ref()?, peer, protocol, port);
                        naive_selects(&policy.subject, &own).then(|| (format!("p{number}"), verdict))
                    });
                    let said: Vec<_> = said.collect();
                    let verdict = said.iter().map(|(_, verdict)| *verdict).max();
                    let names = said.iter().filter(|(_, said)| Some(*said) == verdict).map(|(name, _)| name.clone());
                    let expected = verdict.map(|verdict| (verdict, names.collect::<Vec<_>>()));

                    let question = PolicyLookup {
                        pod: address("10.1.1.10"),
                        direction,
                        peer: peer.identity(&desired),
                        peer_address: peer.address().into(),
                        protocol,
                        port: port.to_be_bytes(),
                    };
                    let answer = mesh.explain_policy(&question);
                    let found = answer.map(|PolicyExplanation { verdict, policies, .. }| {
                        (verdict, policies.into_iter().map(|policy| policy.name).collect::<Vec<_>>())
                    });
                    prop_assert_eq!(found, expected, "{:?} {:?} {}", peer, direction, protocol);
                }
            }
        }
    }
}

fn about(peers: Option<PolicyPeer>, ports: Option<(Protocol, Option<u16>)>, deny: bool) -> Policy {
    let ports = ports.map(|(protocol, port)| {
        vec![PolicyPort {
            protocol,
            port: port.map(port_number),
            end_port: None,
        }]
    });
    let rule = PolicyRule {
        deny,
        peers: peers.map(|peer| vec![peer]),
        ports,
        ..PolicyRule::default()
    };
    Policy {
        ingress: Some(vec![rule]),
        ..Policy::default()
    }
}

#[test]
fn matches_have_the_names_of_ciliums_monitor() {
    let world = || Some(PolicyPeer::Entity(Entity::World));
    let (tcp, https) = (
        Some((Protocol::Tcp, None)),
        Some((Protocol::Tcp, Some(443))),
    );
    let answer = |mesh: &Mesh| {
        let question = PolicyLookup {
            pod: address("10.1.1.10"),
            direction: Direction::Ingress,
            peer: reserved::WORLD,
            peer_address: address("192.0.2.1"),
            protocol: 6,
            port: [1, 187],
        };
        mesh.explain_policy(&question).unwrap()
    };
    let with = |policies: &[Policy]| {
        let mut mesh = mesh_with(&[("a", 0, (None, None)), ("a", 1, (None, None))], policies);
        mesh.desired();
        mesh
    };
    let rules = [
        (about(None, None, false), "all"),
        (about(world(), None, false), "L3-Only"),
        (about(None, tcp, false), "Proto-Only"),
        (about(world(), tcp, false), "L3-Proto"),
        (about(None, https, false), "L4-Only"),
        (about(world(), https, false), "L3-L4"),
    ];
    for (policy, expected) in &rules {
        assert_eq!(
            answer(&with(std::slice::from_ref(policy))).precision.name(),
            *expected
        );
    }
    // The most specific match counts, but only among the policies that decide.
    let mut policies: Vec<Policy> = rules.iter().map(|(policy, _)| policy.clone()).collect();
    assert_eq!(answer(&with(&policies)).precision, PolicyMatch::PeerAndPort);
    policies.push(about(None, None, true));
    let denied = answer(&with(&policies));
    assert_eq!(
        (denied.verdict, denied.precision),
        (Some(PolicyVerdict::Deny), PolicyMatch::All)
    );
    assert_eq!(
        denied
            .policies
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>(),
        ["CiliumNetworkPolicy shop/p6"]
    );
    let silent = answer(&with(&[about(None, Some((Protocol::Udp, None)), false)]));
    assert_eq!(
        (
            silent.verdict,
            silent.precision.name(),
            silent.policies.len()
        ),
        (None, "none", 1)
    );
}
