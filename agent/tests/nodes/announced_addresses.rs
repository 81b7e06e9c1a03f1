//! Load balancer addresses that nodes announce in their own network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ExternalAccess, LandbridgeRecord, LocalBackend, LocalBackendPort, LocalPort, LocalService,
    NamespacedName, Protocol,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Direction, wait_until};

use crate::mesh::until_reachable;
use crate::outside::sh;
use crate::sockets::{PORT, serve};
use crate::world::{Agent, DEADLINE, World};

/// Enough for each node to get some.
const ADDRESSES: usize = 6;

#[test]
fn ipv4_addresses_move_to_another_node_when_theirs_fails() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    addresses_move(&World::start("announced"), "172.30.1.20");
}

#[test]
fn ipv6_addresses_move_to_another_node_when_theirs_fails() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    addresses_move(&World::start_without_ipv4("announced6"), "fd30:1::20");
}

/// `prefix` is the text of the addresses, without its last digit.
fn addresses_move(world: &World, prefix: &str) {
    let (mut one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    let pods = [
        world.add_ipv6_pod(&one, "a1p1"),
        world.add_ipv6_pod(&two, "a2p1"),
    ];
    for (host, address) in ["a1p1", "a2p1"].into_iter().zip(pods) {
        serve(&world.host(host), address, "here");
    }
    until_reachable(world, true);
    let all: BTreeSet<IpAddr> = (0..ADDRESSES)
        .map(|last| format!("{prefix}{last}").parse().unwrap())
        .collect();
    publish_service(world, pods, &all);
    let wan = world.host("wan");
    // A host that sends to a dead node would wait for minutes.
    let line = |address: &IpAddr| {
        format!("exec 3<>/dev/tcp/{address}/80 && echo -n '?' >&3 && head -c 4 <&3")
    };
    let is_reached = |address: &IpAddr| {
        wan.run("timeout", ["1", "bash", "-c", &line(address)])
            .unwrap()
            .stdout
            == b"here"
    };
    let until_reached = || {
        for address in &all {
            wait_until(&format!("{address} to be reached"), || is_reached(address));
        }
    };
    until_reached();
    // An announcement reaches the network a moment before the kernel has the address.
    wait_until("the kernels to have all addresses", || {
        &held(&one) | &held(&two) == all
    });
    let [of_one, of_two] = [&one, &two].map(held);
    assert!(
        !of_one.is_empty() && !of_two.is_empty() && of_one.is_disjoint(&of_two),
        "{of_one:?} {of_two:?}"
    );

    // Without its agent, a node still answers hosts that do not know it yet.
    assert!(one.process.terminate(DEADLINE).unwrap().success());
    sh(&wan, "ip neighbour flush all");
    assert!(all.iter().all(is_reached));
    one.process.restart().unwrap();
    one.until_ready();
    assert_eq!(held(&one), of_one);

    let link = world.lab.link("a1").unwrap();
    link.cut(Direction::Outbound).unwrap();
    link.cut(Direction::Inbound).unwrap();
    until_reached();
    wait_until("a2 to have all addresses", || held(&two) == all);

    link.clear().unwrap();
    wait_until("each address to have one node again", || {
        held(&one) == of_one && held(&two) == of_two
    });
    until_reached();
    publish_service(world, pods, &BTreeSet::new());
    wait_until("the addresses to be released", || {
        held(&one).is_empty() && held(&two).is_empty()
    });
}

#[test]
fn the_address_of_another_machine_is_not_taken() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("taken");
    let one = world.start_agent("a1");
    let pod = world.add_ipv6_pod(&one, "a1p1");
    let address: IpAddr = "172.30.1.254".parse().unwrap();
    publish_service(&world, [pod, pod], &[address].into());
    wait_until("the problem to be reported", || {
        let report = crate::mesh::report(&world, "a1")?;
        report
            .problems
            .iter()
            .any(|problem| problem.text.contains("172.30.1.254 is not announced"))
            .then_some(())
    });
    assert!(held(&one).is_empty());
}

/// Returns the addresses for which the kernel of a node answers.
pub(crate) fn held(agent: &Agent) -> BTreeSet<IpAddr> {
    let list = |family| {
        agent
            .node
            .run("ip", [family, "neighbour", "show", "proxy"])
            .unwrap()
            .stdout
    };
    let lists = ["-4", "-6"].map(list).concat();
    let lines = String::from_utf8(lists).unwrap();
    lines
        .lines()
        .map(|line| line.split_whitespace().next().unwrap().parse().unwrap())
        .collect()
}

/// Publishes a service with a backend on each node.
pub(crate) fn publish_service(world: &World, backends: [IpAddr; 2], announced: &BTreeSet<IpAddr>) {
    let (protocol, name) = (Protocol::Tcp, String::new());
    let backend = LocalBackend {
        node: None,
        ports: [(
            name.clone(),
            LocalBackendPort {
                protocol,
                port: PORT.try_into().unwrap(),
            },
        )]
        .into(),
        ready: true,
        serving: true,
        terminating: false,
        hints: None,
    };
    let service = LocalService {
        ports: vec![LocalPort {
            name,
            protocol,
            port: 80.try_into().unwrap(),
            node_port: None,
        }],
        external: ExternalAccess {
            addresses: announced.clone(),
            announced: announced.clone(),
            ..ExternalAccess::default()
        },
        backends: backends.map(|address| (address, backend.clone())).into(),
        ..LocalService::default()
    };
    let key = LocalService::key(&NamespacedName::new("shop", "balanced").unwrap());
    world.put(&key.to_string(), service.encode());
}
