//! Changes to the network interfaces of a running node.

use anyhow::{Context as _, Result, ensure};
use landbridge_lab::{WAIT_TIMEOUT, try_wait_until};
use serde_json::Value;

use super::clients::Backend;
use super::scene::{CLIENT_NODE, ROUTER, Scene};

const UNNUMBERED: &str = "unnumbered";

/// Inverts the last byte of the MAC address of the clients' node, and waits until the router uses the new address. A second call
/// restores the old address.
pub(super) fn toggle_mac_address(scene: &Scene) -> Result<()> {
    let links: Value = serde_json::from_str(&scene.ip(CLIENT_NODE, "-json link show eth0")?)?;
    let (prefix, last_byte) = links[0]["address"]
        .as_str()
        .and_then(|address| address.rsplit_once(':'))
        .context("the uplink has no MAC address")?;
    let new_address = format!("{prefix}:{:02x}", !u8::from_str_radix(last_byte, 16)?);

    // The kernel announces the node IPs, as it does when a bond fails over. Only the agent knows the Gateway's addresses.
    let script = format!(
        "cd /proc/sys/net
         echo 1 | tee ipv4/conf/eth0/arp_notify ipv6/conf/eth0/ndisc_notify
         ip link set eth0 address {new_address}
         echo 0 | tee ipv4/conf/eth0/arp_notify ipv6/conf/eth0/ndisc_notify"
    );
    scene.lab.host(CLIENT_NODE)?.shell(&script)?;

    let [node_ip, _] = scene.client_node_ips()?;
    let what = "the router to learn the new MAC address";
    Ok(try_wait_until(what, WAIT_TIMEOUT, || -> Result<()> {
        let entry = scene.ip(ROUTER, &format!("neighbor show {node_ip}"))?;
        ensure!(entry.contains(&new_address), "its entry is {entry}");
        Ok(())
    })?)
}

/// Removes the addresses of the tunnel and WireGuard interfaces on two nodes. With reverse path filtering, which most distributions
/// turn on, an interface without an address then receives no packets.
pub(super) fn remove_addresses(scene: &Scene) -> Result<()> {
    // `ip address flush` repeats until no address is left, and may lose that race against the agent.
    const SCRIPT: &str = "echo 2 > /proc/sys/net/ipv4/conf/all/rp_filter
        for interface in lb_vxlan lb_wg; do
            ip link show $interface
            ip address flush dev $interface || true
        done";

    run_on_both_nodes(scene, SCRIPT)
}

pub(super) fn stop_reverse_path_filtering(scene: &Scene) -> Result<()> {
    run_on_both_nodes(scene, "echo 0 > /proc/sys/net/ipv4/conf/all/rp_filter")
}

/// Runs a shell script on the clients' node and on the node in cluster b.
fn run_on_both_nodes(scene: &Scene, script: &str) -> Result<()> {
    for node in [CLIENT_NODE, Backend::B.node()] {
        scene.lab.host(node)?.shell(script)?;
    }
    Ok(())
}

/// Connects the node in cluster b to the router with four more interfaces, each in its own subnet.
pub(super) fn add_four_uplinks(scene: &Scene) -> Result<()> {
    for number in 1..=4 {
        let name = format!("extra{number}");
        add_cable(scene, &name)?;

        let add_address = format!("address add 198.19.{number}.1/24 dev {name}");
        scene.ip(Backend::B.node(), &add_address)?;
    }
    Ok(())
}

/// Gives the node in cluster b an interface without an address, whose default route has an IPv6 link-local next hop (RFC 8950).
pub(super) fn add_unnumbered(scene: &Scene) -> Result<()> {
    add_cable(scene, UNNUMBERED)?;

    let add_route = format!("-4 route add default via inet6 fe80::1 dev {UNNUMBERED} metric 4096");
    scene.ip(Backend::B.node(), &add_route).map(drop)
}

pub(super) fn remove_unnumbered(scene: &Scene) -> Result<()> {
    let delete_link = format!("link delete {UNNUMBERED}");
    scene.ip(Backend::B.node(), &delete_link).map(drop)
}

/// Connects the node in cluster b to the router. The interface has the same name at both ends.
fn add_cable(scene: &Scene, name: &str) -> Result<()> {
    let node = scene.lab.host(Backend::B.node())?;
    let router = scene.lab.host(ROUTER)?;
    let router_namespace = router.namespace_path().display();

    node.shell(&format!(
        "ip link add name {name} up type veth peer name {name} netns {router_namespace}"
    ))?;
    router.shell(&format!("ip link set {name} up"))?;
    Ok(())
}
