//! Moves a node behind a VPN whose interface has no Ethernet headers, as with Tailscale or WireGuard.
//!
//! ```text
//! node: vpn0 ─ cable ════ cable ─ vpn0 :router
//! ```
//!
//! The interface `cable` becomes an uplink too, so that host policies see the outer packets.

use anyhow::{Context as _, Result};
use landbridge_lab::{Deployment, Host, Lab, NodeAddresses, Process};

/// The addresses of the two ends of `cable`.
const NODE_END: &str = "192.0.2.1";
const ROUTER_END: &str = "192.0.2.2";

/// What carries the packets of a VPN.
#[derive(Clone, Copy, Debug)]
pub enum VpnKind {
    /// A process behind a TUN device, as with Tailscale.
    Tun,
    /// The kernel's WireGuard. It needs the program `wg`.
    WireGuard,
}

/// Makes a VPN the only way to the first node of a cluster, also for the other nodes of that cluster. The node keeps its addresses.
///
/// Returns the processes that carry the packets. A VPN with TUN devices ends when they are dropped.
///
/// # Errors
/// If `ip`, `socat` or `wg` fails, for example because the lab already has such a VPN.
pub fn move_node_to_vpn(lab: &Lab, cluster: &Deployment, kind: VpnKind) -> Result<Vec<Process>> {
    let node = cluster.nodes().next().context("a cluster has no nodes")?;
    let router = lab.host("wan")?;

    let there = router.namespace_path().display();
    node.shell(&format!(
        "ip link add name cable type veth peer name cable netns {there}"
    ))?;
    for (host, end) in [(node, NODE_END), (&router, ROUTER_END)] {
        host.shell(&format!(
            "ip address add {end}/30 dev cable; ip link set cable mtu 9000 up"
        ))?;
    }

    let processes = match kind {
        VpnKind::Tun => vec![
            start_tunnel(node, NODE_END, ROUTER_END)?,
            start_tunnel(&router, ROUTER_END, NODE_END)?,
        ],
        VpnKind::WireGuard => {
            set_up_wireguard(node, &router)?;
            Vec::new()
        }
    };

    let gateways = lab
        .cluster(cluster.cluster())
        .context("the lab lacks the cluster")?
        .router();
    let [ipv4, ipv6] = node.addresses().context("a node has no addresses")?;
    if let Some(public) = node.node_addresses().and_then(NodeAddresses::public) {
        // Other clusters may have the node's own addresses, so the router only knows its public one.
        router.shell(&format!(
            "ip route replace {public} dev vpn0
             nft add rule ip sites from iifname vpn0 ip saddr {ipv4} ip daddr 198.18.0.0/16 ip saddr set {public}
             nft add rule ip sites to oifname vpn0 ip daddr {public} ip daddr set {ipv4}"
        ))?;
    } else {
        for (address, gateway) in [ipv4, ipv6].into_iter().zip(gateways) {
            router.shell(&format!("ip route add {address} dev vpn0 src {gateway}"))?;
            for neighbour in cluster.nodes().skip(1) {
                neighbour.shell(&format!("ip route add {address} via {gateway}"))?;
            }
        }
    }

    let move_addresses = format!(
        "ip address add {ipv4} dev vpn0
         ip address add {ipv6} dev vpn0 nodad
         ip -6 route replace default dev vpn0
         ip route replace default dev vpn0
         ip address flush dev eth0
         ip link set eth0 down"
    );
    node.shell(&move_addresses)?;

    Ok(processes)
}

fn start_tunnel(host: &Host, own_end: &str, other_end: &str) -> Result<Process> {
    host.shell("ip tuntap add vpn0 mode tun; ip link set vpn0 up")?;

    let mut command = host.command("socat")?;
    command.arg("TUN,tun-name=vpn0,iff-no-pi");
    command.arg(format!(
        "UDP4-DATAGRAM:{other_end}:51820,bind={own_end}:51820"
    ));
    Ok(host.spawn("vpn", command)?)
}

fn set_up_wireguard(node: &Host, router: &Host) -> Result<()> {
    const ADD_INTERFACE: &str = "ip link add vpn0 mtu 1500 up type wireguard
        wg genkey | wg set vpn0 listen-port 51820 private-key /proc/self/fd/0
        wg show vpn0 public-key";

    let node_key = node.shell(ADD_INTERFACE)?;
    let router_key = router.shell(ADD_INTERFACE)?;

    for (host, peer_key, peer_end) in [
        (node, router_key.trim(), ROUTER_END),
        (router, node_key.trim(), NODE_END),
    ] {
        host.shell(&format!(
            "wg set vpn0 peer {peer_key} endpoint {peer_end}:51820 allowed-ips 0.0.0.0/0,::/0"
        ))?;
    }

    Ok(())
}
