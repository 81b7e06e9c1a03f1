//! Traffic between the pods of two nodes.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use landbridge_kvstore_schema::{
    ClusterName, LandbridgeRecord, MapUsage, NodeReport, ObjectName, PathReport,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Direction, wait_until};

use crate::outside::sh;
use crate::ping_pong::PingPong;
use crate::world::{Agent, World, v4};

/// Drop reasons of packets that a pod's kernel sends by itself, such as IPv6 router solicitations: invalid
/// source and unsupported protocol in Cilium's numbers.
const KERNEL_NOISE: [u8; 2] = [132, 139];

pub(crate) fn until_reached(world: &World, from: &str, to: impl Into<IpAddr>) {
    let to = to.into();
    let host = world.host(from);
    wait_until(&format!("{from} to reach {to}"), || {
        host.reaches(to).unwrap()
    });
}

pub(crate) fn report(world: &World, node: &str) -> Option<NodeReport> {
    let key = NodeReport::key(&ObjectName::new(node).unwrap()).to_string();
    world
        .get(&key)
        .map(|value| NodeReport::decode(&key, &value).unwrap())
}

fn path(report: &NodeReport, node: &str) -> Option<PathReport> {
    report
        .paths
        .get(&ClusterName::new("a").unwrap())?
        .get(&ObjectName::new(node).unwrap())
        .copied()
}

/// Waits until a1 has probed a2, with this result. Before its first reply, a node also counts as reachable.
pub(crate) fn until_reachable(world: &World, wanted: bool) {
    wait_until(&format!("a2 to be reachable: {wanted}"), || {
        let found = path(&report(world, "a1")?, "a2")?;
        (found.reachable == wanted && found.round_trip_micros > 0).then_some(())
    });
}

#[test]
fn traffic_continues_while_agents_and_store_are_down() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let mut world = World::start("mesh");
    let (mut one, mut two) = (world.start_agent("a1"), world.start_agent("a2"));
    let (near, neighbour, far) = (
        world.add_pod(&one, "a1p1"),
        world.add_pod(&one, "a1p2"),
        world.add_pod(&two, "a2p1"),
    );
    assert_eq!(
        [near, neighbour, far],
        [v4("10.1.1.3"), v4("10.1.1.4"), v4("10.1.2.3")]
    );
    until_reached(&world, "a1p1", far);
    until_reached(&world, "a2p1", near);
    until_reached(&world, "a1p1", neighbour);
    until_reached(&world, "a1", far);
    assert!(
        one.routes()
            .contains("10.1.2.0/24 dev lb_vxlan scope link src 10.1.1.1 mtu 1450"),
        "{}",
        one.routes()
    );

    let (from, to) = (world.host("a1p1"), world.host("a2p1"));
    let connection = PingPong::start(&from, &to, far);
    connection.continues();
    for agent in [&mut one, &mut two] {
        agent.process.kill().unwrap();
        connection.continues();
        agent.process.restart().unwrap();
        agent.until_ready();
        connection.continues();
    }
    // A restarted agent takes over the datapath, and connects new pods.
    let late = world.add_pod(&two, "a2p2");
    until_reached(&world, "a1p2", late);

    world.etcd.process.kill().unwrap();
    one.process.restart().unwrap();
    one.until_ready();
    let previous = r#","prevResult":{"cniVersion":"1.1.0","ips":[{"address":"10.1.1.3/32"}]}"#;
    one.cni_with(&world, "CHECK", "a1p1", previous).unwrap();
    connection.continues();
    until_reached(&world, "a1p2", late);
    assert!(
        one.process.log().contains("store connection lost"),
        "{}",
        one.process.log()
    );

    // A pod can be deleted without the store.
    one.cni(&world, "DEL", "a1p2").unwrap();
    assert!(!world.host("a2p2").reaches(neighbour.into()).unwrap());
    connection.continues();

    world.etcd.restart().unwrap();
    wait_until("the agent to report again", || {
        report(&world, "a1").filter(|report| report.datapath.endpoints == 1)
    });
    let drops = report(&world, "a1").unwrap().datapath.drops;
    assert!(
        drops
            .iter()
            .all(|drop| !KERNEL_NOISE.contains(&drop.reason)),
        "{drops:?}"
    );
    connection.continues();
    println!("the longest round took {:?}", connection.stop());

    assert!(
        one.process
            .terminate(crate::world::DEADLINE)
            .unwrap()
            .success()
    );
    assert!(
        world.host("a1p1").reaches(far.into()).unwrap(),
        "traffic continues after the agent has stopped"
    );
    wait_until("the report of a node without agent to go", || {
        report(&world, "a1").is_none()
    });
}

#[test]
fn an_agent_uses_saved_records_until_the_store_returns() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let mut world = World::start("journal");
    let mut agent = world.start_agent("a1");
    let has_route = |agent: &Agent| agent.routes().contains("10.1.7.0/24");

    // The agent learns this from its watch, not from its first list.
    wait_until("the first list", || agent.routes().contains("10.1.2.0/24"));
    world.publish_node("a2", "10.1.7.0/24");
    wait_until("the route to a2", || has_route(&agent));

    agent.process.kill().unwrap();
    world.delete("cilium/state/nodes/v1/a/a2");
    world.etcd.process.kill().unwrap();

    // The second restart uses a journal that was written without the store.
    for _ in 0..2 {
        agent.process.kill().unwrap();
        sh(&agent.node, "ip route delete 10.1.7.0/24");
        agent.process.restart().unwrap();
        wait_until("the route from the saved record", || has_route(&agent));
    }

    world.etcd.restart().unwrap();
    wait_until("the saved record to be deleted", || !has_route(&agent));
}

#[test]
fn nodes_report_reachability_over_the_path_of_pod_traffic() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("health");
    // As on a hardened node. The datapath replies to probes, so its stack does not have to.
    sh(
        &world.host("a2"),
        "echo 1 > /proc/sys/net/ipv4/icmp_echo_ignore_all",
    );
    let (_one, mut two) = (world.start_agent("a1"), world.start_agent("a2"));
    until_reachable(&world, true);
    let report = report(&world, "a1").unwrap();
    assert!(report.datapath.applied_revision > 0, "{report:?}");
    assert!(
        report
            .network
            .subnets
            .contains(&"172.30.1.0/24".parse().unwrap()),
        "{report:?}"
    );

    // The other node's kernel replies, not its agent.
    two.process.kill().unwrap();
    let link = world.lab.link("a2").unwrap();
    link.cut(Direction::Outbound).unwrap();
    until_reachable(&world, false);
    link.clear().unwrap();
    until_reachable(&world, true);
}

#[test]
fn a_nearly_full_connection_map_is_reported_before_it_evicts_entries() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("full");
    let agent = world.start_agent_with("a1", &["--map-size", "connections=4096"]);
    world.add_pod(&agent, "a1p1");
    let neighbour = world.add_pod(&agent, "a1p2");
    until_reached(&world, "a1p1", neighbour);
    let connections = || {
        let maps = report(&world, "a1")?.datapath.maps;
        maps.into_iter()
            .find(|map| map.name == "connections" && map.entries > 0)
    };
    let few = wait_until("connections to be counted", connections);
    assert!(
        few.evicts && few.size == 4096 && !few.is_nearly_full(),
        "{few:?}"
    );

    // Each connection has an entry per pod, for a minute. The hash has a secret key, so that some parts of the map stay
    // empty by chance: each attempt uses other ports.
    let socket = world
        .host("a1p1")
        .inside(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))
        .unwrap()
        .unwrap();
    let mut ports = (1..=u16::MAX).cycle();
    wait_until("the map to be nearly full", || {
        for port in ports.by_ref().take(500) {
            assert_eq!(socket.send_to(b"hello", (neighbour, port)).unwrap(), 5);
        }
        connections().filter(MapUsage::is_nearly_full)
    });
    assert!(
        agent.process.log().contains("BPF map is nearly full"),
        "{}",
        agent.process.log()
    );
    assert_eq!(report(&world, "a1").unwrap().datapath.unwritten, [].into());
}
