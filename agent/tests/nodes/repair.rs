//! The agent restores the network settings that other software changes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;

use crate::announced_addresses::{held, publish_service};
use crate::mesh::until_reached;
use crate::outside::sh;
use crate::world::World;

/// Prints everything that the agent has set up for the IP version `$V`.
const SETTINGS: &str = "
    ip -$V route show proto 76
    ip -$V -brief address show dev lb_vxlan
    ip -$V neighbour show nud permanent
    ip -$V neighbour show proxy | sort
    ip -oneline link show up | grep -Eo ' lb[^:@]*|mtu [0-9]+'
    ip link show $POD | grep -o 'ether [^ ]*'
    cd /proc/sys/net
    grep . ipv$V/conf/all/forwarding ipv$V/conf/eth0/forwarding ipv$V/conf/lb_vxlan/forwarding
    grep . ipv$V/conf/$POD/forwarding
    grep . ipv$V/neigh/eth0/proxy_delay ipv6/conf/eth0/proxy_ndp ipv6/conf/lb_vxlan/disable_ipv6
";

const NEW_MAC: &str = "02:00:00:00:00:76";

/// `$POD` is the host interface of a pod, and `$ADDRESS` is a load balancer address.
const DAMAGES: [&str; 16] = [
    "ip -$V route flush proto 76",
    "ip -$V address flush dev lb_vxlan",
    "ip link set lb_vxlan down",
    "ip link set lb_vxlan mtu 1300",
    "ip link set lb_proxy down",
    "ip link set $POD down",
    "ip link set $POD address 02:00:00:00:00:77",
    "ip neighbour flush dev $POD nud permanent",
    "ip neighbour delete proxy $ADDRESS dev eth0",
    "echo 0 > /proc/sys/net/ipv$V/conf/all/forwarding",
    "echo 0 > /proc/sys/net/ipv$V/conf/eth0/forwarding",
    "echo 0 > /proc/sys/net/ipv$V/conf/lb_vxlan/forwarding",
    "echo 0 > /proc/sys/net/ipv$V/conf/$POD/forwarding",
    "echo 80 > /proc/sys/net/ipv$V/neigh/eth0/proxy_delay",
    "echo 0 > /proc/sys/net/ipv6/conf/eth0/proxy_ndp",
    "echo 1 > /proc/sys/net/ipv6/conf/lb_vxlan/disable_ipv6",
];

#[test]
fn ipv4_settings_are_restored() {
    if met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        settings_are_restored(&World::start("repair"), "172.30.1.200");
    }
}

#[test]
fn ipv6_settings_are_restored() {
    if met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        settings_are_restored(&World::start_without_ipv4("repair6"), "fd30:1::200");
    }
}

fn settings_are_restored(world: &World, address: &str) {
    // The other node has no agent, so this node announces the address.
    let agent = world.start_agent("a1");
    let pod = world.add_ipv6_pod(&agent, "a1p1");
    let announced: BTreeSet<IpAddr> = [address.parse().unwrap()].into();
    publish_service(world, [pod, pod], &announced);
    wait_until("the node to announce the address", || {
        held(&agent) == announced
    });

    let version = if pod.is_ipv4() { 4 } else { 6 };
    let variables = format!(
        "V={version} POD={} ADDRESS={address}",
        agent.pod_interfaces()[0]
    );
    let settings = || {
        let output = agent
            .node
            .run("sh", ["-c", &format!("{variables}; {SETTINGS}")]);
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    wait_until("the route to the address", || {
        settings().contains(&format!("{address} dev lb_vxlan"))
    });
    let intact = settings();

    for damage in DAMAGES {
        let begin = Instant::now();
        sh(&agent.node, &format!("{variables}; {damage}"));

        wait_until(&format!("the repair after `{damage}`"), || {
            let current = settings();
            if current == intact {
                Ok(())
            } else {
                Err(format!("{current}\ninstead of\n{intact}"))
            }
        });
        println!("{:?} for {damage}", begin.elapsed());
    }
    until_reached(world, "a1", pod);

    // The router sends nothing to the address, so only an announcement can update its entry.
    let router = world.host("wan");
    let device = format!("$(ip route get {address} | grep -o 'dev [^ ]*')");
    sh(
        &router,
        &format!("ip neighbour replace {address} {device} lladdr 02:00:00:00:00:01 nud stale"),
    );
    sh(&agent.node, &format!("ip link set eth0 address {NEW_MAC}"));
    wait_until("the announcement of the new MAC address", || {
        let entry = router.run("ip", ["neighbour", "show", address]).unwrap();
        String::from_utf8_lossy(&entry.stdout).contains(NEW_MAC)
    });

    sh(&agent.node, "ip link delete lb_proxy");
    agent.until_set_up_again(1);
    sh(&agent.node, "ip link show lb_proxy");
}

#[test]
fn tc_filters_are_restored() {
    const DAMAGES: [&str; 5] = [
        "tc filter delete dev $DEVICE ingress",
        "tc filter delete dev $DEVICE egress",
        "tc filter delete dev $DEVICE ingress priority 19522",
        "tc qdisc delete dev $DEVICE clsact",
        // The agent may win the race, in which case the second command fails.
        "until printf 'qdisc %s dev %s %s\\n' delete $DEVICE clsact add $DEVICE ingress | tc -batch -; do :; done",
    ];

    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("filters");
    let agent = world.start_agent_with("a1", &["--tc", "clsact"]);
    let pod = world.add_pod(&agent, "a1p1");

    for (device, role) in [
        ("eth0", "uplink"),
        ("lb_vxlan", "overlay"),
        (&agent.pod_interfaces()[0], "pod"),
    ] {
        let has_filter = |hook: &str, program: String| {
            let output = agent
                .node
                .run("tc", ["filter", "show", "dev", device, hook]);
            String::from_utf8_lossy(&output.unwrap().stdout).contains(&program)
        };

        for damage in DAMAGES {
            sh(&agent.node, &format!("DEVICE={device}; {damage}"));
            wait_until(&format!("the repair of {device} after `{damage}`"), || {
                has_filter("ingress", format!("from_{role}"))
                    && has_filter("egress", format!("to_{role}"))
            });
        }
    }
    until_reached(&world, "a1", pod);
}
