//! The tiers of `ClusterNetworkPolicy`, compared with an evaluator that reads the rules in order.

use std::sync::Arc;

use landbridge_bpf_maps::{Direction, PolicyVerdict, RankedRule};
use landbridge_kvstore_schema::{
    HttpRule, Layer7Rules, Policy, PolicyPeer, PolicyPort, PolicyRule, Protocol, Tier, TierAction,
    TieredRule,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::fixture::*;
use super::interest::selector;
use super::policy::{
    IDENTITIES, Peer, PodLabels, any_labels, any_policy, full_labels, naive_is_peer, naive_is_port,
    naive_may_be_peer, naive_selects,
};
use super::trace::{follow, identities, mesh_of, peers};
use crate::{MapContents, Mesh, PolicyLookup, Problem, Step};

const TCP: u8 = 6;
const UDP: u8 = 17;
/// The labels `app=cart`, which all pods have in the examples.
const CART: PodLabels = (Some(0), None);
const CLIENT: Peer = Peer::Pod("b", 0, CART);

/// Returns a `ClusterNetworkPolicy` for all pods, with the same rules in both directions.
fn tiered(tier: Tier, priority: u16, rules: Vec<(TierAction, PolicyRule)>) -> Policy {
    let rules = rules
        .into_iter()
        .zip(1..)
        .map(|((action, rule), number)| PolicyRule {
            deny: action != TierAction::Accept,
            tiered: Some(TieredRule {
                tier,
                priority,
                number,
                action,
            }),
            ..rule
        });
    let rules: Vec<_> = rules.collect();

    Policy {
        ingress: Some(rules.clone()),
        egress: Some(rules),
        ingress_default_allow: true,
        egress_default_allow: true,
        ..Policy::default()
    }
}

pub(super) fn any_tiered_policy() -> impl Strategy<Value = Policy> {
    let tier = select(vec![Tier::Admin, Tier::Baseline]);
    let action = select(vec![TierAction::Accept, TierAction::Deny, TierAction::Pass]);

    (any_policy(), tier, 0..3_u16, vec(action, 4)).prop_map(|(policy, tier, priority, actions)| {
        let rules = policy.ingress.into_iter().chain(policy.egress).flatten();
        Policy {
            subject: policy.subject,
            ..tiered(tier, priority, actions.into_iter().zip(rules).collect())
        }
    })
}

fn any_kind_of_policy() -> impl Strategy<Value = Policy> {
    let without_isolation = any_policy().prop_map(|policy| Policy {
        ingress_default_allow: true,
        egress_default_allow: true,
        ..policy
    });
    prop_oneof![6 => any_tiered_policy(), 1 => any_policy(), 1 => without_isolation]
}

/// Evaluates the policies that select a pod as the API describes it.
fn naive_allows(
    policies: &[&Policy],
    direction: Direction,
    peer: Peer,
    protocol: u8,
    port: u16,
) -> bool {
    let mut is_isolated = false;
    let mut tiered_rules = Vec::new();
    let mut other_denials = Vec::new();

    for policy in policies {
        let (rules, default_allow) = match direction {
            Direction::Ingress => (&policy.ingress, policy.ingress_default_allow),
            Direction::Egress => (&policy.egress, policy.egress_default_allow),
        };
        is_isolated |= rules.is_some() && !default_allow;

        for rule in rules.iter().flatten() {
            let has_peer = |test: fn(&PolicyPeer, Peer) -> bool| {
                let peers = rule.peers.as_ref();
                peers.is_none_or(|peers| peers.iter().any(|wanted| test(wanted, peer)))
            };
            let is_certain = has_peer(naive_is_peer);
            let fails_closed = rule.deny && has_unknown_match(rule, peer);
            if !(is_certain || fails_closed)
                || !naive_is_port(rule.ports.as_deref(), protocol, port)
            {
                continue;
            }

            match rule.tiered {
                Some(tiered) if fails_closed => tiered_rules.push(tiered.failing_closed()),
                Some(tiered) => tiered_rules.push(tiered),
                None => other_denials.push(rule.deny),
            }
        }
    }

    let first_action = |tier| {
        let rules = tiered_rules.iter().filter(|rule| rule.tier == tier);
        rules.min().map(|rule| rule.action)
    };
    match first_action(Tier::Admin) {
        Some(TierAction::Accept) => true,
        Some(TierAction::Deny) => false,
        _ if !other_denials.is_empty() => !other_denials.contains(&true),
        _ if is_isolated => false,
        _ => first_action(Tier::Baseline) != Some(TierAction::Deny),
    }
}

/// Whether one of a rule's selectors would need the unknown labels of `peer`.
fn has_unknown_match(rule: &PolicyRule, peer: Peer) -> bool {
    let mut peers = rule.peers.iter().flatten();
    peers.any(|wanted| naive_may_be_peer(wanted, peer) && !naive_is_peer(wanted, peer))
}

fn ingress_lookup(desired: &MapContents, peer: Peer, protocol: u8, port: u16) -> PolicyLookup {
    PolicyLookup {
        pod: address("10.1.1.10"),
        direction: Direction::Ingress,
        peer: peer.identity(desired),
        peer_address: peer.address().into(),
        protocol,
        port: port.to_be_bytes(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// `follow` runs the datapath's own lookups on the compiled maps.
    #[test]
    fn the_datapath_and_explanations_follow_the_order_of_rules(
        labels in vec(any_labels(), IDENTITIES.len()),
        policies in vec(any_kind_of_policy(), 1..6),
    ) {
        let identities = identities(&labels);
        let mut mesh = mesh_of(&identities, &policies);
        let desired = mesh.desired();
        let own_labels = full_labels("a", labels[0]);
        let selecting = policies.iter().filter(|policy| naive_selects(&policy.subject, &own_labels));
        let selecting: Vec<_> = selecting.collect();

        for peer in peers(&identities) {
            for (protocol, port) in [(TCP, 80), (TCP, 600), (UDP, 53)] {
                let [egress, ingress] = follow(&mesh, &desired, peer, protocol, port);
                for (direction, step) in [(Direction::Egress, &egress), (Direction::Ingress, &ingress)] {
                    let expected = naive_allows(&selecting, direction, peer, protocol, port);
                    prop_assert_eq!(step.obstacle.is_none(), expected, "{:?} {} {:?}", peer, port, step);
                }

                let explanation = mesh.explain_policy(&ingress_lookup(&desired, peer, protocol, port));
                if let Some(verdict) = explanation.and_then(|explanation| explanation.verdict) {
                    prop_assert_eq!(verdict == PolicyVerdict::Allow, ingress.obstacle.is_none());
                }
            }
        }
    }

    /// New identities edit the compiled rules in place, beside the entries of tiers.
    #[test]
    fn edited_rules_keep_the_entries_of_tiers(
        changes in vec((select(IDENTITIES.to_vec()), any_labels()), 1..12),
        policies in vec(prop_oneof![any_tiered_policy(), any_policy()], 2..4),
    ) {
        let mut mesh = super::policy::mesh_with(&[], &policies);
        let mut actual = MapContents::default();

        for ((cluster, index), labels) in changes {
            put(&mut mesh, &identity_record(cluster, index, &super::policy::pairs(labels))).unwrap();
            let expected = mesh.clone().desired();
            for write in mesh.pass(&actual).writes {
                actual.apply(&write);
            }
            prop_assert_eq!(&actual, &expected);
        }
    }
}

fn mesh_of_carts(policies: &[Policy]) -> Mesh {
    mesh_of(&identities(&[CART; IDENTITIES.len()]), policies)
}

fn ingress_step(policies: &[Policy], peer: Peer) -> Step {
    let mut mesh = mesh_of_carts(policies);
    let desired = mesh.desired();
    let [_, ingress] = follow(&mesh, &desired, peer, TCP, 80);
    ingress
}

fn for_everything(tier: Tier, action: TierAction) -> Policy {
    tiered(tier, 1, vec![(action, PolicyRule::default())])
}

fn at_port(port: u16) -> PolicyRule {
    PolicyRule {
        ports: Some(vec![PolicyPort {
            protocol: Protocol::Tcp,
            port: Some(port_number(port)),
            end_port: None,
        }]),
        ..PolicyRule::default()
    }
}

#[test]
fn why_names_the_rule_that_decides_and_the_rule_that_passes() {
    let isolating = Policy {
        ingress: Some(Vec::new()),
        ..Policy::default()
    };
    let named = PolicyRule {
        name: Some("closed".to_owned()),
        ..PolicyRule::default()
    };
    let second_rule = vec![
        (TierAction::Accept, at_port(443)),
        (TierAction::Deny, named),
    ];
    let pass = for_everything(Tier::Admin, TierAction::Pass);

    let cases = [
        (
            vec![tiered(Tier::Admin, 1, second_rule)],
            "p0 (tier Admin, rule \"closed\")",
        ),
        (
            vec![
                for_everything(Tier::Admin, TierAction::Accept),
                isolating.clone(),
            ],
            "allowed by",
        ),
        (
            vec![pass.clone(), isolating],
            "p0 (tier Admin, rule 1) has passed it on",
        ),
        (
            vec![pass, for_everything(Tier::Baseline, TierAction::Deny)],
            "p1 (tier Baseline, rule 1); ",
        ),
        (
            vec![tiered(
                Tier::Admin,
                1,
                vec![(TierAction::Deny, at_port(443))],
            )],
            "allowed, because no rule denies it",
        ),
    ];
    for (policies, expected) in cases {
        let step = ingress_step(&policies, CLIENT);
        assert!(step.text.contains(expected), "{expected}: {step:?}");
    }
}

#[test]
fn a_pass_rule_denies_a_pod_whose_labels_are_unknown() {
    let carts = PolicyRule {
        peers: Some(vec![PolicyPeer::Pods(selector(&[("app", "cart")]))]),
        ..PolicyRule::default()
    };
    let policies = [tiered(Tier::Admin, 1, vec![(TierAction::Pass, carts)])];

    assert_eq!(ingress_step(&policies, CLIENT).obstacle, None);
    let step = ingress_step(&policies, Peer::UnknownPod("b"));
    assert!(step.text.contains("lacks the records"), "{step:?}");
}

#[test]
fn the_proxy_allows_all_requests_that_the_admin_tier_accepts() {
    let only_get = Layer7Rules::Http(vec![HttpRule {
        method: Some("GET".to_owned()),
        ..HttpRule::default()
    }]);
    let with_l7_rules = Policy {
        ingress: Some(vec![PolicyRule {
            layer7: Some(Arc::new(only_get)),
            ..at_port(80)
        }]),
        ..Policy::default()
    };

    let cases = [
        (Tier::Admin, TierAction::Accept, true, 1),
        (Tier::Admin, TierAction::Pass, false, 1),
        (Tier::Admin, TierAction::Deny, false, 0),
        (Tier::Baseline, TierAction::Accept, false, 1),
    ];
    for (tier, action, allows_everything, lists) in cases {
        let mut mesh = mesh_of_carts(&[with_l7_rules.clone(), for_everything(tier, action)]);
        let desired = mesh.desired();
        let set = desired.endpoints[&address("10.1.1.10")].ingress;

        let rules = &mesh.proxy_rules().rule_sets[&set.0];
        let allowed = rules
            .find(&ingress_lookup(&desired, CLIENT, TCP, 80), &[], 16)
            .unwrap();
        assert_eq!(
            (allowed.everything, allowed.lists.len()),
            (allows_everything, lists),
            "{tier} {action:?}"
        );
    }
}

#[test]
fn a_pod_is_blocked_if_the_action_changes_more_often_than_there_are_ranks() {
    let alternating = |count: u32| {
        let actions = [TierAction::Accept, TierAction::Deny].into_iter().cycle();
        let ports = (1000..).take(count as usize).map(at_port);
        [tiered(Tier::Admin, 1, actions.zip(ports).collect())]
    };

    assert_eq!(
        ingress_step(&alternating(RankedRule::RANKS), CLIENT).obstacle,
        None
    );

    let too_many = alternating(RankedRule::RANKS + 1);
    assert_ne!(ingress_step(&too_many, CLIENT).obstacle, None);
    let mut mesh = mesh_of_carts(&too_many);
    mesh.desired();
    let mut problems = mesh.problems().into_iter();
    assert!(problems.any(|problem| matches!(problem, Problem::TooManyRanks { .. })));
}

#[test]
fn a_peer_with_too_many_denied_identities_is_denied_instead_of_blocking_the_pod() {
    let webs = PolicyRule {
        peers: Some(vec![PolicyPeer::Pods(selector(&[("app", "web")]))]),
        ..at_port(80)
    };
    let mut mesh = mesh_of_carts(&[tiered(Tier::Admin, 1, vec![(TierAction::Deny, webs)])]);
    mesh.settings_mut().limits.policy = 1024;
    for index in 10..2000 {
        put(&mut mesh, &identity_record("b", index, &[("app", "web")])).unwrap();
    }
    let desired = mesh.desired();

    let is_allowed = |peer, port| {
        follow(&mesh, &desired, peer, TCP, port)[1]
            .obstacle
            .is_none()
    };
    assert!(is_allowed(Peer::Pod("a", 1, CART), 80));
    assert!(is_allowed(CLIENT, 443));
    assert!(!is_allowed(CLIENT, 80));

    let mut problems = mesh.problems().into_iter();
    assert!(problems.any(|problem| matches!(problem, Problem::TooManyDeniedIdentities { .. })));
}
