//! Objects that do not fit into the BPF maps of a node: the others still work.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::ops::RangeInclusive;

use landbridge_kvstore_schema::{
    ExternalAccess, LabelExpression, LabelOperator, LandbridgeRecord, LocalPort, LocalService,
    NamespacedName, Policy, PolicyPeer, PolicyPort, PolicyRule, Protocol, Selector,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;

use crate::mesh::{report, until_reached};
use crate::ping_pong::PingPong;
use crate::policy::put_policy;
use crate::world::{World, v4};

fn until_reported(world: &World, object: &str) {
    wait_until("the problem to be reported", || {
        report(world, "a1")?
            .problems
            .iter()
            .any(|problem| problem.text.contains(object))
            .then_some(())
    });
}

/// Allows a pod to reach these TCP ports, and to send pings.
fn egress(pod: &str, ports: RangeInclusive<u16>, ping: bool) -> Policy {
    let key = "app".parse().unwrap();
    let expression = LabelExpression {
        key,
        operator: LabelOperator::In,
        values: vec![pod.to_owned()],
    };
    let port = |port| PolicyPort {
        protocol: Protocol::Tcp,
        port: NonZeroU16::new(port),
        end_port: None,
    };
    let rule = |ports| PolicyRule {
        ports,
        ..PolicyRule::default()
    };
    let rules = ping
        .then(|| rule(None))
        .into_iter()
        .chain([rule(Some(ports.map(port).collect()))]);
    Policy {
        subject: Selector {
            expressions: vec![expression],
        },
        ingress: None,
        egress: Some(rules.collect()),
        ..Policy::default()
    }
}

#[test]
fn connections_continue_while_a_map_grows() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("growth");
    let agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    let neighbour = world.add_pod(&agent, "a1p2");
    let node = world.host("a1").addresses().unwrap()[0];
    let reaches_node = || world.host("a1p1").reaches(node).unwrap();
    until_reached(&world, "a1p1", neighbour);
    let connection = PingPong::start(&world.host("a1p1"), &world.host("a1p2"), neighbour);
    connection.continues();

    // 200 ports of 200 addresses are more rules than the map has at first.
    let mut large = egress("a1p1", 1..=200, true);
    let peer = |at| {
        let range = format!("192.0.2.{at}/32").parse().unwrap();
        PolicyPeer::Addresses {
            range,
            except: Vec::new(),
            mesh: false,
        }
    };
    let rules = large.egress.as_mut().unwrap();
    rules[1].peers = Some((1..=200).map(peer).collect());
    // Addresses with the same rules would share them.
    rules.extend((1..=200).map(|at| {
        let mut own = egress("a1p1", 1000 + at..=1000 + at, false)
            .egress
            .unwrap()
            .remove(0);
        own.peers = Some(vec![peer(at)]);
        own
    }));
    put_policy(&world, "large", &large);
    wait_until("the map to grow", || {
        agent.process.log().contains("BPF maps have grown")
    });
    connection.continues();
    connection.stop();
    // The attached programs read the new map.
    put_policy(&world, "large", &egress("a1p1", 1..=3, false));
    wait_until("the policy to deny pings", || !reaches_node());
    put_policy(&world, "large", &egress("a1p1", 1..=3, true));
    wait_until("the policy to allow pings", reaches_node);
}

#[test]
fn a_policy_that_fills_the_map_affects_only_its_pods() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("fullpolicy");
    let agent = world.start_agent_with("a1", &["--map-size", "policy=64"]);
    let node = world.host("a1").addresses().unwrap()[0];
    let reaches = |pod: &str| world.host(pod).reaches(node).unwrap();
    world.add_pod(&agent, "a1p1");
    wait_until("the pod to reach its node", || reaches("a1p1"));

    put_policy(&world, "large", &egress("a1p1", 1..=65, true));
    wait_until("the pod to be blocked", || !reaches("a1p1"));
    until_reported(&world, "shop/large");
    // Other pods still get a network, and their policies.
    world.add_pod(&agent, "a1p2");
    wait_until("the new pod to reach its node", || reaches("a1p2"));
    put_policy(&world, "small", &egress("a1p2", 1..=3, false));
    wait_until("the small policy to be enforced", || !reaches("a1p2"));

    // There is room for the old or the new rules of this policy, but not for both.
    put_policy(&world, "large", &egress("a1p1", 1..=50, true));
    wait_until("the policy to fit", || reaches("a1p1"));
    put_policy(&world, "large", &egress("a1p1", 101..=160, false));
    wait_until("the new rules", || !reaches("a1p1"));
    put_policy(&world, "large", &egress("a1p1", 1..=50, true));
    wait_until("the old rules again", || reaches("a1p1"));
    wait_until("no problem to be left", || {
        report(&world, "a1").filter(|report| report.problems.is_empty())
    });
}

#[test]
fn a_service_with_too_many_frontends_does_not_block_the_agent() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("fullservices");
    let agent = world.start_agent("a1");
    let port = |number| LocalPort {
        name: String::new(),
        protocol: Protocol::Tcp,
        port: NonZeroU16::new(number).unwrap(),
        node_port: None,
    };
    let service = LocalService {
        addresses: vec![v4("10.96.0.10").into()],
        ports: (1..=1_500).map(port).collect(),
        external: ExternalAccess {
            addresses: (1..=200)
                .map(|last| IpAddr::from([192, 0, 2, last]))
                .collect(),
            ..ExternalAccess::default()
        },
        ..LocalService::default()
    };
    let key = LocalService::key(&NamespacedName::new("shop", "large").unwrap()).to_string();
    world.put(&key, service.encode());
    until_reported(&world, "shop/large");
    let node = world.host("a1").addresses().unwrap()[0];
    world.add_pod(&agent, "a1p1");
    wait_until("the pod to reach its node", || {
        world.host("a1p1").reaches(node).unwrap()
    });
}
