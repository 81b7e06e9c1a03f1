//! The work that a namespace's policies cause on a node is bounded. It is measured in allocated
//! bytes, which do not depend on the machine.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use landbridge_bpf_maps::PolicySet;
use landbridge_kvstore_schema::{
    HttpRule, LabelExpression, LabelOperator, Layer7Rules, Policy, PolicyPeer, PolicyPort,
    PolicyRule, PortName, Protocol, Selector,
};

use super::fixture::*;
use crate::{MapContents, Mesh, Problem};

const MIB: u64 = 1 << 20;
/// The address of the only pod in the namespace `shop`.
const BYSTANDER: &str = "10.1.1.10";

fn selector(key: &str, value: &str) -> Selector {
    Selector {
        expressions: vec![LabelExpression {
            key: key.parse().unwrap(),
            operator: LabelOperator::In,
            values: vec![value.to_owned()],
        }],
    }
}

fn allow(peer: PolicyPeer, ports: Range<u16>) -> PolicyRule {
    let tcp_port = |port| PolicyPort {
        protocol: Protocol::Tcp,
        port: Some(port_number(port)),
        end_port: None,
    };
    PolicyRule {
        peers: Some(vec![peer]),
        ports: Some(ports.map(tcp_port).collect()),
        ..PolicyRule::default()
    }
}

/// Returns a rule that needs 4,000 entries, which is most of the policy map.
fn large_rule(first_port: u16) -> PolicyRule {
    let peer = PolicyPeer::Pods(selector("team", "crowd"));
    allow(peer, first_port..first_port + 8)
}

fn allow_app(index: u16) -> PolicyRule {
    let peer = PolicyPeer::Pods(selector("app", &format!("p{index}")));
    allow(peer, 80..81)
}

/// Returns a rule for a port name that no pod has.
fn named_port_rule() -> PolicyRule {
    PolicyRule {
        ports: Some(Vec::new()),
        port_names: vec![PortName {
            protocol: Protocol::Tcp,
            name: "http".to_owned(),
        }],
        ..large_rule(1)
    }
}

fn allow_cidr(cidr: &str, ports: Range<u16>) -> PolicyRule {
    let peer = PolicyPeer::Addresses {
        range: cidr.parse().unwrap(),
        except: Vec::new(),
        mesh: false,
    };
    allow(peer, ports)
}

/// Returns an egress policy for all pods of the namespace `tenant`.
fn egress(rules: impl IntoIterator<Item = PolicyRule>) -> Policy {
    Policy {
        subject: selector("team", "tenant"),
        egress: Some(rules.into_iter().collect()),
        ..Policy::default()
    }
}

/// Returns a small egress policy that gives one pod a rule set of its own.
fn egress_of_pod(index: u16) -> Policy {
    Policy {
        subject: selector("app", &format!("p{index}")),
        ..egress([allow_app(index)])
    }
}

/// Returns a mesh with 500 identities on other nodes. This node has the bystander and `tenant_pods`
/// more pods, each with its own identity.
fn mesh_with(tenant_pods: u16) -> Mesh {
    let mut records = vec![policy("shop/small", &egress_of_pod(0))];
    for index in 1000..1500 {
        let app = format!("p{index}");
        records.push(identity_record(
            "a",
            index,
            &[("team", "crowd"), ("app", &app)],
        ));
    }

    let mut endpoints = BTreeMap::new();
    for index in 0..=tenant_pods {
        let namespace = if index == 0 { "shop" } else { "tenant" };
        let app = format!("p{index}");
        let name = format!("{namespace}/{app}");
        records.push(identity_record(
            "a",
            index.into(),
            &[("team", namespace), ("app", &app)],
        ));
        records.push(pod(&name, identity("a", index.into())));
        endpoints.insert(
            ip(&format!("10.1.1.{}", 10 + index)),
            endpoint(&name, index),
        );
    }

    let mut mesh = mesh_with_nodes(records);
    mesh.settings_mut().limits.policy = 4096;
    mesh.set_endpoints(endpoints);
    mesh
}

fn desired_and_allocated_bytes(mesh: &mut Mesh) -> (MapContents, u64) {
    let mut desired = MapContents::default();
    let allocations = allocation_counter::measure(|| desired = mesh.desired());
    (desired, allocations.bytes_total)
}

struct Case {
    name: &'static str,
    pods: u16,
    /// The tenant's policies. If pods are blocked, the last policy must be reported as the cause.
    policies: Vec<Policy>,
    blocked_pods: usize,
    max_bytes: u64,
}

impl Case {
    /// Returns a case in which the tenant has one pod, which is blocked.
    fn new(name: &'static str, policies: impl IntoIterator<Item = Policy>) -> Self {
        Self {
            name,
            pods: 1,
            policies: policies.into_iter().collect(),
            blocked_pods: 1,
            max_bytes: 8 * MIB,
        }
    }
}

/// Returns a case for each factor by which a tenant can multiply the work.
fn cases() -> Vec<Case> {
    let with_pod_policies = |shared: Policy| (1..=100).map(egress_of_pod).chain([shared]);
    let http_rule = |count| PolicyRule {
        layer7: Some(Arc::new(Layer7Rules::Http(vec![
            HttpRule::default();
            count
        ]))),
        ..large_rule(1)
    };
    let by_address = Policy {
        pod_labels: ["app".to_owned()].into(),
        ..egress((1000..1400).map(allow_app).chain([large_rule(1)]))
    };
    let nested_cidrs = (1..=60)
        .map(|index| allow_cidr(&format!("192.0.2.{index}/32"), index..index + 1))
        .chain([allow_cidr("192.0.2.0/24", 100..160)]);
    let mtls_rule = PolicyRule {
        requires_mtls: true,
        ..allow(PolicyPeer::Pods(selector("team", "shop")), 1..4)
    };
    let mtls_on_other_nodes = Policy {
        subject: selector("team", "crowd"),
        ..egress(vec![mtls_rule; 100])
    };
    let ingress_of_pod = |index| Policy {
        ingress: Some(vec![allow_app(0)]),
        egress: None,
        ..egress_of_pod(index)
    };

    vec![
        Case::new(
            "many policies",
            (1..=100).map(|index| egress([large_rule(8 * index)])),
        ),
        Case::new("repeated rules", [egress(vec![large_rule(1); 20])]),
        Case::new(
            "L7 rules for the same entries",
            [egress((1..=6).map(http_rule))],
        ),
        Case::new("many selectors", [egress((1000..2100).map(allow_app))]),
        Case::new("many selectors that need addresses", [by_address]),
        Case::new(
            "many rules with port names",
            [egress(vec![named_port_rule(); 1100])],
        ),
        Case {
            pods: 100,
            blocked_pods: 99,
            ..Case::new(
                "pods with different rules",
                with_pod_policies(egress([large_rule(1)])),
            )
        },
        Case {
            pods: 100,
            blocked_pods: 99,
            max_bytes: 40 * MIB,
            ..Case::new("nested CIDRs", with_pod_policies(egress(nested_cidrs)))
        },
        Case {
            blocked_pods: 0,
            ..Case::new(
                "mTLS rules of pods on other nodes",
                vec![mtls_on_other_nodes; 40],
            )
        },
        // These rules fit, so the identities of another namespace must not cut the tenant off.
        Case {
            pods: 100,
            blocked_pods: 0,
            ..Case::new(
                "pods with the same egress policy",
                (1..=100)
                    .map(ingress_of_pod)
                    .chain([egress([large_rule(1)])]),
            )
        },
    ]
}

#[test]
fn the_policies_of_a_namespace_cause_bounded_work_and_block_only_its_pods() {
    let mut failures = Vec::new();
    for case in cases() {
        let name = case.name;
        let mut mesh = mesh_with(case.pods);
        let (before, baseline_bytes) = desired_and_allocated_bytes(&mut mesh);

        let policy_name = |index: usize| format!("tenant/p{index:03}");
        for (index, rules) in case.policies.iter().enumerate() {
            put(&mut mesh, &policy(&policy_name(index), rules)).unwrap();
        }
        let (after, bytes) = desired_and_allocated_bytes(&mut mesh);
        if bytes > baseline_bytes + case.max_bytes {
            failures.push(format!("{name}: allocated {bytes} bytes"));
        }

        let bystander = address(BYSTANDER);
        assert_eq!(
            after.endpoints[&bystander], before.endpoints[&bystander],
            "{name}"
        );
        let blocked_pods = after
            .endpoints
            .values()
            .filter(|pod| pod.ingress == PolicySet::DENY_ALL && pod.egress == PolicySet::DENY_ALL)
            .count();
        if blocked_pods != case.blocked_pods {
            failures.push(format!("{name}: blocked {blocked_pods} pods"));
        }

        let mut reported = Vec::new();
        for problem in mesh.problems() {
            if let Problem::PolicyWithoutRoom { policy, .. } = problem {
                reported.push(policy);
            }
        }
        let cause = (case.blocked_pods > 0).then(|| named(&policy_name(case.policies.len() - 1)));
        if reported != cause.as_slice() {
            failures.push(format!("{name}: reported {reported:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_pod_is_unblocked_when_its_policy_selects_fewer_identities() {
    let mut mesh = mesh_with(1);
    let tenant = address("10.1.1.11");
    put(
        &mut mesh,
        &policy("tenant/large", &egress(vec![large_rule(1); 20])),
    )
    .unwrap();
    let mut actual = mesh.desired();
    assert_eq!(actual.endpoints[&tenant].egress, PolicySet::DENY_ALL);

    for index in 1010..1500 {
        delete(&mut mesh, &identity_record("a", index, &[]));
    }
    let writes = mesh.pass(&actual).writes;
    for write in &writes {
        actual.apply(write);
    }
    assert_ne!(actual.endpoints[&tenant].egress, PolicySet::DENY_ALL);
}

#[test]
fn a_tenant_leaves_room_for_the_mtls_entries_of_other_namespaces() {
    let with_entries = |count: u16| {
        let crowd = PolicyPeer::Pods(selector("team", "crowd"));
        let one_app = PolicyPeer::Pods(selector("app", "p1"));
        [egress([
            allow(crowd, 100..100 + count / 500),
            allow(one_app, 100..100 + count % 500),
        ])]
    };
    let mtls_from = |team: &str| PolicyRule {
        requires_mtls: true,
        ..allow(PolicyPeer::Pods(selector("team", team)), 80..81)
    };
    let server = Policy {
        subject: selector("app", "p1000"),
        ingress: Some(vec![mtls_from("shop"), mtls_from("tenant")]),
        ..Policy::default()
    };
    let cases = [
        Case {
            pods: 30,
            blocked_pods: 0,
            ..Case::new("a shared rule set", with_entries(4001))
        },
        Case::new("rules that fill the map", with_entries(4095)),
        Case {
            blocked_pods: 0,
            ..Case::new("a copy for mTLS that fills the map", with_entries(2047))
        },
    ];

    let mut failures = Vec::new();
    for case in cases {
        // Give the bystander an identity that sorts after the tenant's identities.
        let mut mesh = mesh_with(case.pods);
        delete(&mut mesh, &identity_record("a", 0, &[]));
        for record in [
            identity_record("a", 99, &[("team", "shop"), ("app", "p0")]),
            pod("shop/p0", identity("a", 99)),
            policy("crowd/server", &server),
            policy("tenant/large", &case.policies[0]),
        ] {
            put(&mut mesh, &record).unwrap();
        }

        let desired = mesh.desired();
        let set = desired.endpoints[&address(BYSTANDER)].egress;
        let uses_mtls = desired
            .policy
            .keys()
            .any(|key| key.set == set && key.peer == identity("a", 1000));
        let blocked_pods = desired
            .endpoints
            .values()
            .filter(|pod| pod.ingress == PolicySet::DENY_ALL)
            .count();
        if !uses_mtls || blocked_pods != case.blocked_pods {
            failures.push(format!(
                "{}: mTLS {uses_mtls}, blocked {blocked_pods} pods",
                case.name
            ));
        }
        assert!(desired.policy.len() <= 4096, "{}", case.name);
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Returns a policy from a template: all pods have the same egress rule, but different ingress rules.
fn templated_policy(index: u16) -> Policy {
    Policy {
        ingress: Some(vec![allow_app(index)]),
        egress: Some(vec![large_rule(1)]),
        ..egress_of_pod(index)
    }
}

#[test]
fn the_budget_admits_ordinary_policies_that_fit_into_the_map() {
    const PODS: u16 = 40;

    let with_pod_policies =
        |shared: Policy| -> Vec<Policy> { (1..=PODS).map(egress_of_pod).chain([shared]).collect() };
    let absent_peer = allow(PolicyPeer::Pods(selector("app", "absent")), 1..2000);
    let by_address = |policy: Policy| Policy {
        pod_labels: ["app".to_owned()].into(),
        ..policy
    };
    let mostly_on_other_nodes = (1000..1300)
        .map(egress_of_pod)
        .chain([egress([allow_app(1), allow_app(2)])])
        .map(by_address);
    let overlapping = egress(vec![large_rule(1); 20]);
    let host_policy = Policy {
        subject: Selector::of_nodes(Selector::default()),
        ..overlapping.clone()
    };

    let cases: [(&str, &str, Vec<Policy>); 8] = [
        (
            "a template",
            "tenant",
            (1..=PODS).map(templated_policy).collect(),
        ),
        ("copies", "tenant", vec![egress([large_rule(1)]); 20]),
        (
            "many peers",
            "tenant",
            vec![egress((1000..1500).map(allow_app))],
        ),
        (
            "absent peers",
            "tenant",
            with_pod_policies(egress([absent_peer])),
        ),
        (
            "rare port names",
            "tenant",
            with_pod_policies(egress(vec![named_port_rule(); 4])),
        ),
        ("other nodes", "tenant", mostly_on_other_nodes.collect()),
        ("cluster-wide", "clusterwide.spec-1", vec![overlapping]),
        ("host firewall", "clusterwide.spec-1", vec![host_policy]),
    ];
    for (name, namespace, policies) in cases {
        let mut mesh = mesh_with(PODS);
        for (index, rules) in policies.iter().enumerate() {
            put(&mut mesh, &policy(&format!("{namespace}/p{index}"), rules)).unwrap();
        }
        mesh.desired();

        let mut problems = mesh.problems();
        problems.retain(|problem| matches!(problem, Problem::PolicyWithoutRoom { .. }));
        assert_eq!(problems, [], "{name}");
    }
}

#[test]
fn changing_a_policy_does_not_affect_the_policies_that_shared_its_rules() {
    let mut mesh = mesh_with(2);
    put(&mut mesh, &policy("tenant/p2", &templated_policy(2))).unwrap();
    let mut actual = mesh.desired();
    let other_pod = address("10.1.1.12");
    let expected = actual.endpoints[&other_pod].egress;

    let default_allow = Policy {
        egress_default_allow: true,
        ..templated_policy(1)
    };
    let over_budget = Policy {
        egress: Some(vec![large_rule(1); 20]),
        ..templated_policy(1)
    };
    for changed in [egress_of_pod(1), default_allow, over_budget] {
        for rules in [templated_policy(1), changed] {
            put(&mut mesh, &policy("tenant/p1", &rules)).unwrap();
            let writes = mesh.pass(&actual).writes;
            for write in &writes {
                actual.apply(write);
            }

            let recomputed = mesh.clone().desired();
            assert_eq!(actual.endpoints, recomputed.endpoints);
            assert_eq!(actual.policy, recomputed.policy);
            assert_eq!(actual.endpoints[&other_pod].egress, expected);
        }
    }
}
