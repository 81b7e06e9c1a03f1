//! Leftovers of crashes, wiped disks and other programs.

use std::fs;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;

use crate::mesh::{report, until_reached};
use crate::outside::sh;
use crate::ping_pong::PingPong;
use crate::world::{Agent, DEADLINE, World, v4};

fn ip(agent: &Agent, args: &[&str]) {
    let output = agent.node.run("ip", args).unwrap();
    assert!(output.status.success(), "ip {args:?}: {output:?}");
}

#[test]
fn a_refused_add_does_not_affect_the_existing_pod() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("left-other");
    let agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    world.publish_pod("a1p2");
    // Another pod has the container ID of the first one.
    let error = agent
        .cni_as(&world, "ADD", "container-a1p1", "a1p2")
        .unwrap_err();
    assert!(
        error["details"]
            .as_str()
            .unwrap()
            .contains("belongs to pod shop/a1p1"),
        "{error}"
    );
    assert_eq!(
        (agent.saved_endpoints(), agent.pod_interfaces().len()),
        (1, 1)
    );
    let previous = r#","prevResult":{"cniVersion":"1.1.0","ips":[{"address":"10.1.1.3/32"}]}"#;
    agent.cni_with(&world, "CHECK", "a1p1", previous).unwrap();
}

#[test]
fn the_address_of_an_interrupted_add_is_released() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("left-half");
    let mut agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    agent.process.kill().unwrap();
    // The state after a crash between the two calls of an ADD, when the plugin could not undo the first one.
    let folder = agent.node.data_folder().unwrap().join("agent/endpoints");
    let mut record: serde_json::Value =
        serde_json::from_slice(&fs::read(folder.join("1.json")).unwrap()).unwrap();
    record["id"] = 2.into();
    record["attachment"]["containerId"] = "gone".into();
    record["address"] = "10.1.1.4".into();
    record["hostInterface"] = "lb000000000002".into();
    record["activation"] = serde_json::Value::Null;
    fs::write(folder.join("2.json"), record.to_string()).unwrap();
    agent.process.restart().unwrap();
    agent.until_ready();
    wait_until("the address to be released", || {
        agent.saved_endpoints() == 1
    });
}

#[test]
fn pods_without_saved_state_are_isolated_and_keep_their_addresses() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("left-wiped");
    let mut agent = world.start_agent("a1");
    assert_eq!(world.add_pod(&agent, "a1p1"), v4("10.1.1.3"));
    let attached = agent.attached_programs();
    assert!(!attached.is_empty());
    agent.process.kill().unwrap();
    fs::remove_dir_all(agent.node.data_folder().unwrap().join("agent")).unwrap();
    agent.process.restart().unwrap();
    agent.until_ready();
    // The programs drop packets of interfaces without an endpoint, and the next pod gets another address.
    assert_eq!(agent.attached_programs(), attached);
    assert!(
        !world
            .host("a1p1")
            .reaches(agent.node.addresses().unwrap()[0])
            .unwrap()
    );
    assert_eq!(world.add_pod(&agent, "a1p2"), v4("10.1.1.4"));
    agent.cni(&world, "DEL", "a1p1").unwrap();
    assert_eq!(
        (
            agent.pod_interfaces().len(),
            agent.attached_programs().len()
        ),
        (1, attached.len())
    );
}

#[test]
fn a_published_address_is_not_reused() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("left-rest");
    let mut agent = world.start_agent("a1");
    assert_eq!(world.add_pod(&agent, "a1p1"), v4("10.1.1.3"));
    agent.cni(&world, "DEL", "a1p1").unwrap();
    agent.process.kill().unwrap();
    agent.process.restart().unwrap();
    agent.until_ready();
    assert_eq!(world.add_pod(&agent, "a1p2"), v4("10.1.1.4"));
}

#[test]
fn a_foreign_route_stays_and_the_agent_restores_its_route_and_forwarding() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("left-route");
    let node = world.host("a1");
    let foreign = [
        "route",
        "add",
        "10.1.2.0/24",
        "dev",
        "eth0",
        "proto",
        "static",
    ];
    assert!(node.run("ip", foreign).unwrap().status.success());
    let agent = world.start_agent("a1");
    wait_until("the agent to log the conflict", || {
        agent
            .process
            .log()
            .contains("route not changed")
            .then_some(())
    });
    let routes = agent
        .node
        .run("ip", ["route", "show", "10.1.2.0/24"])
        .unwrap();
    let routes = String::from_utf8(routes.stdout).unwrap();
    assert!(
        routes.contains("proto static") && routes.lines().count() == 1,
        "{routes}"
    );
    // As `sysctl --system` does on a hardened node. The same check notices it.
    sh(&node, "echo 0 > /proc/sys/net/ipv4/ip_forward");
    ip(&agent, &["route", "del", "10.1.2.0/24", "proto", "static"]);
    wait_until("forwarding", || {
        node.run("cat", ["/proc/sys/net/ipv4/ip_forward"])
            .unwrap()
            .stdout
            == b"1\n"
    });
    wait_until("the agent's own route", || {
        agent.routes().contains("10.1.2.0/24 dev lb_vxlan")
    });
}

#[test]
fn an_agent_creates_its_deleted_overlay_interface_again() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("left-overlay");
    let (one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    let (_near, far) = (world.add_pod(&one, "a1p1"), world.add_pod(&two, "a2p1"));
    ip(&one, &["link", "del", "lb_vxlan"]);
    one.until_set_up_again(1);
    assert!(
        one.process.log().contains("lb_vxlan is gone"),
        "{}",
        one.process.log()
    );
    let pod = world.host("a1p1");
    wait_until("pods to reach each other again", || {
        pod.reaches(far.into()).unwrap()
    });
}

#[test]
fn an_interface_that_uses_the_port_of_the_overlay_is_reported() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("left-port");
    let mut agent = world.start_agent("a1");
    agent.process.kill().unwrap();
    ip(&agent, &["link", "del", "lb_vxlan"]);
    let other = [
        "link",
        "add",
        "flannel.1",
        "up",
        "type",
        "vxlan",
        "id",
        "1",
        "dev",
        "eth0",
        "dstport",
        "8472",
    ];
    ip(&agent, &other);
    agent.process.restart().unwrap();
    assert_eq!(agent.process.wait(DEADLINE).unwrap().code(), Some(1));
    let log = agent.process.log();
    assert!(
        log.contains("uses UDP port 8472, which lb_vxlan needs"),
        "{log}"
    );
}

#[test]
fn connections_continue_when_map_sizes_change() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("sizes");
    let agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    let neighbour = world.add_pod(&agent, "a1p2");
    until_reached(&world, "a1p1", neighbour);
    let connection = PingPong::start(&world.host("a1p1"), &world.host("a1p2"), neighbour);
    connection.continues();
    let fill = |name: &str| {
        let maps = report(&world, "a1").map_or_default(|report| report.datapath.maps);
        maps.into_iter()
            .find(|map| map.name == name)
            .unwrap_or_default()
    };
    wait_until("the report", || {
        fill("policy").size == 1 << 18 && fill("ipcache").entries > 0
    });
    drop(agent);

    let agent = world.start_agent_with("a1", &["--map-size", "policy=1000,ipcache=2000"]);
    connection.continues();
    wait_until("the new maps to be filled", || {
        let ipcache = fill("ipcache");
        (fill("policy").size == 1000 && ipcache.size == 2000 && ipcache.entries > 0).then_some(())
    });
    // The old maps are removed after the new ones are filled.
    wait_until("the old maps to go", || {
        (agent.node.bpf_folder().unwrap().read_dir().unwrap().count() == 1).then_some(())
    });
    connection.continues();
    until_reached(&world, "a1p1", neighbour);
    connection.stop();
}
