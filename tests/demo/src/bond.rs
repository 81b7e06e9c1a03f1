//! Moves the addresses of a node to a bond, or to a VLAN on top of a bond.

use anyhow::{Context as _, Result, ensure};
use landbridge_lab::{Host, Lab};

/// Replaces `eth0` of a node in cluster a with the port of a new bond, and moves the node's addresses to the bond or to a VLAN on
/// top of it. The node keeps its MAC address.
///
/// # Errors
/// If `ip` fails, for example because the kernel lacks a driver, or if the node does not route through the new interface.
pub fn move_node_to_bond(lab: &Lab, name: &str, vlan: Option<u16>) -> Result<()> {
    let node = lab.host(name)?;
    let switch = lab.host("a")?;
    let switch_namespace = switch.namespace_path().display();

    let add_bond = format!(
        "mac=$(ip -brief link show eth0 | grep -Eo '(..:){{5}}..')
         ip link add bond1 up type bond mode active-backup
         ip link delete eth0
         ip link add eth0 address $mac type veth peer name to-{name} netns {switch_namespace}
         ip link set eth0 master bond1"
    );
    node.shell(&add_bond)?;
    switch.shell(&format!("ip link set to-{name} up"))?;

    let uplink = add_vlan(&node, "bond1", vlan)?;
    let switch_port = add_vlan(&switch, &format!("to-{name}"), vlan)?;
    switch.shell(&format!("ip link set {switch_port} master br0"))?;

    let [ipv4, ipv6] = node.addresses().context("a node has no addresses")?;
    let [ipv4_router, ipv6_router] = lab
        .cluster("a")
        .context("the lab lacks cluster a")?
        .router();
    let add_addresses = format!(
        "ip address add {ipv4}/24 dev {uplink}
         ip address add {ipv6}/64 dev {uplink} nodad
         ip route add default via {ipv4_router}
         ip route add default via {ipv6_router}"
    );
    node.shell(&add_addresses)?;

    let route = node.shell("ip route show default")?;
    ensure!(
        route.split_whitespace().any(|word| word == uplink),
        "the default route does not use {uplink}: {route}"
    );
    Ok(())
}

/// Adds a VLAN interface if there is a VLAN ID. Returns the name of that interface, or else the name of the parent.
fn add_vlan(host: &Host, parent: &str, vlan: Option<u16>) -> Result<String> {
    let Some(id) = vlan else {
        return Ok(parent.to_owned());
    };

    let name = format!("{parent}.{id}");
    host.shell(&format!(
        "ip link add link {parent} name {name} up type vlan id {id}"
    ))?;
    Ok(name)
}
