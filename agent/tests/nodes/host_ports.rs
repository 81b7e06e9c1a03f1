//! Host ports and rate limits of pods.

use std::net::{IpAddr, Ipv4Addr};

use landbridge_kvstore_schema::{Protocol, RateLimits};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, wait_until};

use crate::mesh::until_reached;
use crate::sockets::{PORT, serve};
use crate::world::World;

/// Asks a server for its name, from a process of `host`.
pub(crate) fn ask(host: &Host, protocol: &str, address: IpAddr, port: u16) -> String {
    let line = format!(
        "exec 3<>/dev/{protocol}/{address}/{port} && echo -n '?' >&3 && timeout 1 head -c 4 <&3"
    );
    String::from_utf8(host.run("bash", ["-c", &line]).unwrap().stdout).unwrap()
}

#[test]
fn a_host_port_is_reachable_from_everywhere() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("hostport");
    let (mut one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    let pod = world.add_pod(&one, "a1p1");
    world.publish_host_ports(
        "a1p1",
        &[
            (Protocol::Tcp, 80),
            (Protocol::Udp, 53),
            (Protocol::Tcp, 2379),
        ],
    );
    serve(&world.host("a1p1"), pod, "here");
    world.add_pod(&one, "a1p2");
    let far = world.add_pod(&two, "a2p1");
    until_reached(&world, "a1p2", far);
    let node = world.host("a1").addresses().unwrap()[0];
    let check = |what: &str| {
        for client in ["wan", "a1", "a2", "a1p2", "a2p1"] {
            for (protocol, port) in [("tcp", 80), ("udp", 53)] {
                wait_until(
                    &format!("{client} to reach {protocol} port {port} {what}"),
                    || ask(&world.host(client), protocol, node, port) == "here",
                );
            }
        }
        assert_eq!(
            ask(&world.host("a1"), "tcp", Ipv4Addr::LOCALHOST.into(), 80),
            "here"
        );
        assert_eq!(
            ask(&world.host("a1p2"), "tcp", Ipv4Addr::LOCALHOST.into(), 80),
            "",
            "its own loopback"
        );
    };
    check("at first");
    let log = one.process.log();
    assert!(
        log.contains("host port 2379 of pod shop/a1p1 is not reachable"),
        "{log}"
    );
    one.process.restart().unwrap();
    one.until_ready();
    check("after a restart of the agent");
    one.cni(&world, "DEL", "a1p1").unwrap();
    assert_eq!(ask(&world.host("wan"), "tcp", node, 80), "");
}

#[test]
fn the_traffic_of_a_pod_can_be_limited() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("limited");
    let (one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    let limits = RateLimits {
        ingress: 8_000_000,
        egress: 16_000_000,
    };
    let limited = world.add_pod_with(&one, "a1p1", limits);
    world.add_pod(&one, "a1p2");
    world.add_pod(&two, "a2p1");
    serve(&world.host("a1p1"), limited, "slow");
    for client in ["a1", "a1p2", "a2p1"] {
        wait_until(&format!("{client} to reach the pod"), || {
            ask(&world.host(client), "tcp", limited.into(), PORT) == "slow"
        });
    }
    let limit = |host: &Host, interface: &str| {
        let output = host
            .run("tc", ["-s", "-json", "qdisc", "show", "dev", interface])
            .unwrap();
        let found: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let limit = found
            .as_array()
            .unwrap()
            .iter()
            .find(|found| found["kind"] == "tbf")?
            .clone();
        Some((
            limit["options"]["rate"].as_u64().unwrap(),
            limit["packets"].as_u64().unwrap(),
        ))
    };
    let node = world.host("a1");
    let limited_interfaces = || {
        let interfaces = one.pod_interfaces();
        interfaces
            .iter()
            .filter_map(|interface| limit(&node, interface))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        limited_interfaces()
            .iter()
            .map(|(rate, _)| *rate)
            .collect::<Vec<_>>(),
        [1_000_000],
        "in bytes"
    );
    assert_eq!(limit(&world.host("a1p1"), "eth0").unwrap().0, 2_000_000);
    for client in ["a1", "a1p2", "a2p1"] {
        let before = limited_interfaces()[0].1;
        assert_eq!(
            ask(&world.host(client), "tcp", limited.into(), PORT),
            "slow"
        );
        assert!(
            limited_interfaces()[0].1 >= before + 3,
            "packets from {client} bypass the limit"
        );
    }
}
