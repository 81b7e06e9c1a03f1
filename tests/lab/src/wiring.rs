//! Creates the namespaces, cables, addresses and routes of a planned lab.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::process::Command;

use crate::LabName;
use crate::error::{IoContext, LabError};
use crate::namespace::{self, Namespace};
use crate::netlink::{self, Netlink};
use crate::topology::{AddressTranslation, BRIDGE, HostPlan, Role, Topology};

/// Settings of every namespace. Duplicate address detection is off, because all addresses are unique.
const COMMON_SETTINGS: [(&str, &str); 4] = [
    ("net/ipv6/conf/default/accept_dad", "0"),
    ("net/ipv6/conf/default/accept_ra", "0"),
    ("net/ipv4/conf/default/rp_filter", "0"),
    ("net/ipv4/conf/all/rp_filter", "0"),
];
/// Settings of nodes and of the router.
const FORWARDING_SETTINGS: [(&str, &str); 2] = [
    ("net/ipv4/ip_forward", "1"),
    ("net/ipv6/conf/all/forwarding", "1"),
];
/// The ports of a switch must not send packets of their own, so they have no addresses.
const SWITCH_SETTINGS: [(&str, &str); 1] = [("net/ipv6/conf/default/disable_ipv6", "1")];

/// Creates the namespaces of all hosts, in the order of `topology`.
pub(crate) fn create_namespaces(
    lab: &LabName,
    topology: &Topology,
) -> Result<Vec<Namespace>, LabError> {
    topology
        .hosts
        .iter()
        .map(|host| Namespace::create(&namespace::path(lab, &host.name)))
        .collect()
}

/// Connects and configures all hosts. `namespaces` has the order of `topology`.
pub(crate) fn wire(topology: &Topology, namespaces: &[Namespace]) -> Result<(), LabError> {
    for (host, namespace) in topology.hosts.iter().zip(namespaces) {
        let settings = || apply_settings(host.role);
        namespace
            .run(settings)
            .context(|| format!("enter the namespace of {}", host.name))??;
    }
    for (position, (host, namespace)) in topology.hosts.iter().zip(namespaces).enumerate() {
        let cables = || {
            topology
                .cables
                .iter()
                .filter(|cable| cable.ends[0].host == position)
        };
        if host.role == Role::Switch || cables().next().is_some() {
            netlink::within(namespace, async |netlink| {
                if host.role == Role::Switch {
                    netlink.add_bridge(BRIDGE, topology.mtu).await?;
                }
                for cable in cables() {
                    let [near, far] = &cable.ends;
                    let names = (near.interface.as_str(), far.interface.as_str());
                    netlink
                        .add_veth(names, &namespaces[far.host].fd(), topology.mtu)
                        .await?;
                }
                Ok(())
            })?;
        }
    }
    for (host, namespace) in topology.hosts.iter().zip(namespaces) {
        netlink::within(namespace, async |netlink| configure(host, &netlink).await)?;
    }
    for (host, namespace) in topology.hosts.iter().zip(namespaces) {
        netlink::within(namespace, async |netlink| {
            for interface in &host.interfaces {
                netlink.wait_until_operational(&interface.name).await?;
            }
            Ok(())
        })?;
    }

    if !topology.translations.is_empty() {
        let router = &namespaces[0];
        router
            .run(|| set_up_nat(&topology.translations))
            .context(|| "enter the namespace of the router".to_owned())?
            .context(|| "set up NAT with ip and nft".to_owned())?;
    }
    Ok(())
}

/// Makes the router in the namespace of the calling thread translate node addresses. The rules keep
/// no state, because connection tracking cannot tell equal addresses on different interfaces apart.
fn set_up_nat(translations: &[AddressTranslation]) -> io::Result<()> {
    let mut script = "set -e
        nft add table ip sites
        nft 'add chain ip sites from { type filter hook prerouting priority raw; }'
        nft 'add chain ip sites to { type filter hook postrouting priority 300; }'\n"
        .to_owned();

    for AddressTranslation {
        interface,
        inside,
        public,
    } in translations
    {
        let _ = writeln!(
            script,
            "ip route add {public} via {inside} dev {interface} onlink
             nft add rule ip sites from iifname {interface} ip saddr {inside} ip daddr 198.18.0.0/16 ip saddr set {public}
             nft add rule ip sites to oifname {interface} ip daddr {public} ip daddr set {inside}"
        );
    }

    let output = Command::new("sh").args(["-c", &script]).output()?;
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).into_owned(),
        ))
    }
}

async fn configure(host: &HostPlan, netlink: &Netlink) -> Result<(), LabError> {
    netlink.set_up("lo").await?;
    for interface in &host.interfaces {
        if host.role == Role::Switch {
            netlink.set_bridge(&interface.name, Some(BRIDGE)).await?;
        }
        for address in &interface.addresses {
            netlink.add_address(&interface.name, *address).await?;
        }
        netlink.set_up(&interface.name).await?;
    }
    for route in &host.routes {
        netlink
            .add_route(route.destination, route.gateway, &route.interface)
            .await?;
    }
    Ok(())
}

/// Applies the sysctl settings of a host in the namespace of the calling thread.
fn apply_settings(role: Role) -> Result<(), LabError> {
    let of_role: &[(&str, &str)] = match role {
        Role::Router | Role::Node => &FORWARDING_SETTINGS,
        Role::Switch => &SWITCH_SETTINGS,
        Role::Pod => &[],
    };
    for (name, value) in COMMON_SETTINGS.iter().chain(of_role) {
        let path = format!("/proc/sys/{name}");
        fs::write(&path, value).context(|| format!("write {value} to {path}"))?;
    }
    Ok(())
}
