//! Enforced policies and policy audit mode.

use std::net::{IpAddr, Ipv4Addr};

use landbridge_kvstore_schema::{
    IpPrefix, LabelExpression, LabelOperator, LandbridgeRecord, NamespacedName, Policy, PolicyPeer,
    PolicyRule, Selector,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;

use crate::mesh::{report, until_reached};
use crate::monitor::{event, monitor};
use crate::world::{World, v4};

pub(crate) fn put_policy(world: &World, name: &str, policy: &Policy) {
    let key = Policy::key(&NamespacedName::new("shop", name).unwrap());
    world.put(&key.to_string(), policy.encode());
}

#[test]
fn audit_mode_forwards_and_reports_denied_packets() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("audit");
    let agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    let neighbour = world.add_pod(&agent, "a1p2");
    until_reached(&world, "a1p1", neighbour);

    put_policy(
        &world,
        "deny-all",
        &Policy {
            ingress: Some(Vec::new()),
            ..Policy::default()
        },
    );
    let client = world.host("a1p1");
    wait_until("the policy to be enforced", || {
        !client.reaches(neighbour.into()).unwrap()
    });
    let before = report(&world, "a1").unwrap();
    assert_eq!(
        (before.audit.policy_audit_mode, before.audit.audited),
        (false, 0)
    );
    let drops = monitor(&agent, "drops", &["--type", "drop", "--pod", "shop/a1p1"]);
    let flow = event(
        &drops,
        |_| true,
        || assert!(!client.reaches(neighbour.into()).unwrap()),
    );
    assert_eq!(
        (&flow["verdict"], &flow["drop_reason_desc"]),
        (&"DROPPED".into(), &"POLICY_DENIED".into()),
        "{flow}"
    );
    let names = ["source", "destination"].map(|side| {
        let [cluster, namespace, pod] =
            ["cluster_name", "namespace", "pod_name"].map(|name| &flow[side][name]);
        [cluster, namespace, pod, &flow["IP"][side]].map(|name| name.as_str().unwrap())
    });
    assert_eq!(
        names,
        [
            ["a", "shop", "a1p1", "10.1.1.3"],
            ["a", "shop", "a1p2", "10.1.1.4"]
        ]
    );
    drop((drops, agent));

    let agent = world.start_agent_with("a1", &["--policy-audit-mode", "--tc", "clsact"]);
    until_reached(&world, "a1p1", neighbour);
    // Counted even if no monitor runs.
    wait_until("the report", || {
        until_reached(&world, "a1p1", neighbour);
        report(&world, "a1")
            .filter(|report| report.audit.policy_audit_mode && report.audit.audited > 0)
            .map(drop)
    });
    let audited = monitor(&agent, "audited", &["--verdict", "audit"]);
    let flow = event(
        &audited,
        |_| true,
        || until_reached(&world, "a1p1", neighbour),
    );
    assert_eq!(
        (&flow["event_type"]["type"], &flow["verdict"]),
        (&5.into(), &"AUDIT".into()),
        "{flow}"
    );
    assert_eq!(
        (&flow["traffic_direction"], &flow["destination"]["pod_name"]),
        (&"INGRESS".into(), &"a1p2".into()),
        "{flow}"
    );
}

#[test]
fn cidr_rules_are_enforced() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("ranges");
    let wan = world.host("wan");
    let addresses = ["192.0.2.1", "192.0.2.129", "198.51.100.1"];
    for address in addresses {
        assert!(
            wan.run("ip", ["addr", "add", &format!("{address}/32"), "dev", "lo"])
                .unwrap()
                .status
                .success()
        );
        let route = [
            "route",
            "replace",
            &format!("{address}/32"),
            "via",
            "172.30.1.254",
        ];
        assert!(world.host("a1").run("ip", route).unwrap().status.success());
    }
    let agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    let client = world.host("a1p1");
    let reached = || addresses.map(|address| client.reaches(v4(address).into()).unwrap());
    wait_until("all addresses to be reachable", || reached() == [true; 3]);

    let range = |range: &str, except: &[&str]| PolicyPeer::Addresses {
        range: range.parse().unwrap(),
        except: except.iter().map(|range| range.parse().unwrap()).collect(),
        mesh: false,
    };
    let egress = |deny: bool, peer: PolicyPeer| {
        let rule = PolicyRule {
            deny,
            peers: Some(vec![peer]),
            ..PolicyRule::default()
        };
        Policy {
            egress: Some(vec![rule]),
            ..Policy::default()
        }
    };
    put_policy(
        &world,
        "allow",
        &egress(false, range("192.0.2.0/24", &["192.0.2.128/25"])),
    );
    wait_until("only the allowed addresses without the exception", || {
        (reached() == [true, false, false]).then_some(())
    });
    put_policy(&world, "all", &egress(false, range("0.0.0.0/0", &[])));
    wait_until("the addresses that any rule allows", || {
        reached() == [true; 3]
    });
    put_policy(&world, "deny", &egress(true, range("192.0.2.1/32", &[])));
    wait_until("all addresses except the denied one", || {
        reached() == [false, true, true]
    });
}

/// An `ipBlock` selects all addresses in its range, also those of pods and nodes (Kubernetes, "Network Policies").
#[test]
fn ip_blocks_match_pods_and_nodes() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("blocks");
    let [one, two] = ["a1", "a2"].map(|node| world.start_agent(node));
    let (own, near) = (world.add_pod(&one, "a1p1"), world.add_pod(&one, "a1p2"));
    let far = world.add_pod(&two, "a2p1");
    let [IpAddr::V4(node), ..] = world.host("a2").addresses().unwrap()[..] else {
        panic!("a2 has no IPv4 address")
    };
    let client = world.host("a1p1");
    let reached = || [near, far, node].map(|address| client.reaches(address.into()).unwrap());
    wait_until("all to be reachable", || reached() == [true; 3]);

    let policy = |pod: &str, ingress, egress| {
        let values = vec![pod.to_owned()];
        let expression = LabelExpression {
            key: "app".parse().unwrap(),
            operator: LabelOperator::In,
            values,
        };
        Policy {
            subject: Selector {
                expressions: vec![expression],
            },
            ingress,
            egress,
            ..Policy::default()
        }
    };
    let block = |range: &str, except: &[Ipv4Addr]| {
        let except = except
            .iter()
            .map(|address| IpPrefix::host((*address).into()))
            .collect();
        let peer = PolicyPeer::Addresses {
            range: range.parse().unwrap(),
            except,
            mesh: true,
        };
        Some(vec![PolicyRule {
            peers: Some(vec![peer]),
            ..PolicyRule::default()
        }])
    };
    put_policy(
        &world,
        "out",
        &policy("a1p1", None, block("10.1.0.0/16", &[far])),
    );
    wait_until("only the pod in the block", || {
        reached() == [true, false, false]
    });
    put_policy(
        &world,
        "node",
        &policy("a1p1", None, block(&format!("{node}/32"), &[])),
    );
    wait_until("the node, too", || reached() == [true, false, true]);
    put_policy(
        &world,
        "out",
        &policy("a1p1", None, block("0.0.0.0/0", &[near])),
    );
    wait_until("everything but the exception", || {
        reached() == [false, true, true]
    });

    // The sender's identity comes from the tunnel, its address from the packet.
    let neighbour = world.host("a1p2");
    put_policy(
        &world,
        "in",
        &policy("a2p1", block("10.1.0.0/16", &[own]), None),
    );
    wait_until("the server to refuse the exception", || {
        reached() == [false, false, true]
    });
    assert!(neighbour.reaches(far.into()).unwrap());
}
