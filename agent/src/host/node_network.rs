//! The overlay interface and the network settings of the node.
//!
//! ```text
//! lb_vxlan   has the router and the health address; BPF programs choose the tunnel of each packet
//! eth0 …     the uplinks, which the agent does not configure
//! ```
//!
//! An existing overlay interface is taken over, so that a restart of the agent changes nothing.

mod egress_interfaces;
mod uplink;

use std::collections::BTreeSet;
use std::net::IpAddr;

use landbridge_agent_mesh::PortSettings;
use landbridge_kvstore_schema::IpPrefix;
use tracing::{info, warn};

pub(crate) use self::uplink::{UnservedInterface, Uplink, UplinkError, Uplinks};

use self::egress_interfaces::egress_interfaces;
use crate::host::netlink::{Interface, InterfaceKind, Netlink, NetlinkError};
use crate::host::pod_network::PodNetwork;
use crate::host::sysctl::{self, SysctlError};

/// The name of the overlay interface. Geneve uses the same name, so that firewall rules stay valid.
pub(crate) const OVERLAY_INTERFACE: &str = "lb_vxlan";
pub(crate) const WIREGUARD_INTERFACE: &str = "lb_wg";
/// Bytes that a tunnel over IPv4 adds to a packet: Ethernet 14, VXLAN or Geneve 8, UDP 8, IPv4 20.
const OVERLAY_OVERHEAD: u32 = 50;
/// An IPv6 header is longer than an IPv4 header by this many bytes.
const LONGER_HEADER: u32 = 20;

/// Why an interface cannot be configured.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeNetworkError {
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    #[error(
        "MTU {mtu} is too small: tunnels need {needed} bytes or more; raise the MTU of all uplinks ({uplinks}), or --mtu"
    )]
    Mtu {
        uplinks: Uplinks,
        mtu: u32,
        needed: u32,
    },
    #[error(
        "another interface or program uses UDP port {0}, which {OVERLAY_INTERFACE} needs: set another tunnelPort \
         (--tunnel-port), or remove it, for example `ip link delete flannel.1` or `cilium_vxlan`"
    )]
    PortTaken(u16, #[source] NetlinkError),
}

/// How packets of pods reach other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Routing {
    /// Encapsulate pod traffic, which works on any network
    Overlay,
    /// Use native routing. The network must route the pod CIDR of every node
    Direct,
}

/// The overlay interface, routing mode and MTUs that result from setting up the node's network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeNetwork {
    /// Index of the overlay interface.
    pub(crate) overlay: u32,
    pub(crate) routing: Routing,
    /// Whether the agent adds routes to the pods of the nodes in its own networks.
    pub(crate) has_node_routes: bool,
    /// MTU of pod interfaces in bytes.
    pub(crate) pod_mtu: u32,
    /// Largest packet that fits into a tunnel to another node of the cluster, in bytes.
    pub(crate) overlay_mtu: u32,
    /// Largest packet that fits into a tunnel over IPv4, in bytes.
    pub(crate) overlay_mtu4: u32,
}

impl NodeNetwork {
    /// The smallest MTU of the uplinks, or `--mtu`.
    pub(crate) const fn link_mtu(self) -> u32 {
        self.overlay_mtu4 + OVERLAY_OVERHEAD
    }

    /// Creates the overlay interface if necessary, and sets addresses and kernel parameters.
    ///
    /// The link MTU is the smallest of `mtu` and the MTUs of all uplinks.
    ///
    /// # Errors
    /// [`NodeNetworkError`]. The next start reuses whatever was already set up.
    pub(crate) async fn set_up(
        netlink: &Netlink,
        uplinks: &Uplinks,
        pods: PodNetwork,
        routing: Routing,
        has_node_routes: bool,
        ports: PortSettings,
        mtu: Option<u32>,
    ) -> Result<Self, NodeNetworkError> {
        let mtu = uplinks
            .iter()
            .map(|uplink| uplink.mtu)
            .chain(mtu)
            .min()
            .unwrap_or_default();

        // Tunnels run over IPv4 if both the pods and an uplink have IPv4. Otherwise they run over
        // IPv6, whose longer header adds overhead.
        let has_ipv4_tunnels =
            pods.has_ipv4() && uplinks.iter().any(|uplink| uplink.ipv4.is_some());
        let overhead = if has_ipv4_tunnels {
            OVERLAY_OVERHEAD
        } else {
            OVERLAY_OVERHEAD + LONGER_HEADER
        };

        // The MTU left inside a tunnel must meet the minimum of the IP family that it carries.
        let tunnels_limit_pod_mtu = pods.cidr().is_some() && routing != Routing::Direct;
        let needs_ipv6_minimum = !has_ipv4_tunnels || (pods.has_ipv6() && tunnels_limit_pod_mtu);
        let min_payload_mtu = if needs_ipv6_minimum {
            SMALLEST_MTU6
        } else {
            SMALLEST_MTU
        };

        let needed = overhead + min_payload_mtu;
        if mtu < needed {
            return Err(NodeNetworkError::Mtu {
                uplinks: uplinks.clone(),
                mtu,
                needed,
            });
        }

        let overlay_mtu = mtu - overhead;
        let has_ipv6 = pods.has_ipv6();
        let overlay = set_up_overlay(netlink, ports, mtu, has_ipv6).await?;
        set_addresses(netlink, overlay, pods).await?;
        set_kernel_parameters(uplinks, has_ipv6)?;
        if pods.cidr().is_some() {
            warn_about_other_interfaces(netlink, uplinks, pods).await?;
        }

        let pod_mtu = if routing == Routing::Direct {
            mtu
        } else {
            overlay_mtu
        };
        Ok(Self {
            overlay,
            routing,
            has_node_routes,
            pod_mtu,
            overlay_mtu,
            overlay_mtu4: mtu - OVERLAY_OVERHEAD,
        })
    }

    /// Restores the kernel parameters, and the state and addresses of the overlay interface.
    ///
    /// # Errors
    /// If the kernel rejects one of the configuration steps.
    pub(crate) async fn repair(
        self,
        netlink: &Netlink,
        overlay: &Interface,
        uplinks: &Uplinks,
        pods: PodNetwork,
    ) -> Result<(), NodeNetworkError> {
        if !overlay.up || overlay.mtu != self.link_mtu() {
            warn!(
                interface = OVERLAY_INTERFACE,
                "interface was down or had another MTU, setting it up again"
            );
            netlink.set_up(overlay.index, Some(self.link_mtu())).await?;
        }

        let has_parameters = set_kernel_parameters(uplinks, pods.has_ipv6());
        let has_family = sysctl::set_ipv6(OVERLAY_INTERFACE, pods.has_ipv6());
        set_addresses(netlink, overlay.index, pods).await?;
        Ok(has_parameters.and(has_family)?)
    }
}

/// Sets the kernel parameters that forwarding needs, unless they have the right value.
fn set_kernel_parameters(uplinks: &Uplinks, has_ipv6: bool) -> Result<(), SysctlError> {
    sysctl::allow_forwarding()?;
    sysctl::accept_asymmetric_routes(OVERLAY_INTERFACE)?;
    for uplink in uplinks
        .iter()
        .filter(|uplink| sysctl::has_interface(&uplink.name))
    {
        sysctl::accept_asymmetric_routes(&uplink.name)?;
        if has_ipv6 {
            sysctl::accept_router_advertisements(&uplink.name)?;
        }
    }
    if has_ipv6 {
        sysctl::allow_forwarding6()?;
    }

    // Enable forwarding only after the uplinks are set to accept router advertisements. Otherwise,
    // enabling IPv6 forwarding on any interface would remove the default routes that they have
    // learned.
    let names = uplinks.iter().map(|uplink| uplink.name.as_str());
    names
        .chain([OVERLAY_INTERFACE])
        .filter(|name| sysctl::has_interface(name))
        .try_for_each(|name| sysctl::allow_forwarding_at(name, has_ipv6))
}

/// Logs a warning for each interface other than the uplinks through which packets leave the node.
///
/// BPF programs masquerade at the uplinks only. Through another interface, packets leave with the pod's own
/// address, and a destination without a route to that address cannot reply.
async fn warn_about_other_interfaces(
    netlink: &Netlink,
    uplinks: &Uplinks,
    pods: PodNetwork,
) -> Result<(), NetlinkError> {
    let mut other_interfaces =
        egress_interfaces(&netlink.links().await?, &netlink.foreign_routes().await?);
    let is_uplink = |interface: &String| uplinks.iter().any(|uplink| uplink.name == *interface);
    let is_own = |interface: &str| [OVERLAY_INTERFACE, WIREGUARD_INTERFACE].contains(&interface);
    other_interfaces.retain(|interface, _| !is_uplink(interface) && !is_own(interface));

    for (interface, destinations) in other_interfaces {
        let rule = |range: IpPrefix| {
            let tool = if range.network().is_ipv4() {
                "iptables"
            } else {
                "ip6tables"
            };
            format!("{tool} -t nat -A POSTROUTING -s {range} -o {interface} -j MASQUERADE")
        };
        let rules: Vec<String> = pods.prefixes().map(rule).collect();
        warn!(
            interface,
            destinations = abbreviated(&destinations),
            %uplinks,
            to_masquerade = rules.join(" && "),
            "no masquerading and no external access to services at this interface, only at the uplinks"
        );
    }
    Ok(())
}

/// Formats a few route destinations and the number of omitted destinations. A node with BGP has
/// thousands of routes.
fn abbreviated(destinations: &BTreeSet<IpPrefix>) -> String {
    const MAX_LISTED: usize = 8;
    let mut words: Vec<String> = destinations
        .iter()
        .take(MAX_LISTED)
        .map(ToString::to_string)
        .collect();
    if let Some(more) = destinations
        .len()
        .checked_sub(MAX_LISTED)
        .filter(|more| *more > 0)
    {
        words.push(format!("and {more} more"));
    }
    words.join(" ")
}

/// The minimum MTU for IPv4, in bytes. Every IPv4 host accepts packets of this size (RFC 791).
const SMALLEST_MTU: u32 = 576;
/// IPv6 needs this MTU on every link (RFC 8200, section 5).
const SMALLEST_MTU6: u32 = 1280;

async fn set_addresses(
    netlink: &Netlink,
    overlay: u32,
    pods: PodNetwork,
) -> Result<(), NetlinkError> {
    // The overlay interface holds the IPs that the node uses to reach pods and to receive health
    // probes. With CNI chaining it gets none, because the uplink's IPs serve both purposes.
    let mut desired_addresses = Vec::new();
    if pods.cidr().is_some() {
        for address in pods.routers().into_iter().chain(pods.health()) {
            desired_addresses.push((address, host_prefix_len(address)));
        }
    }

    let current_addresses = netlink.addresses(overlay).await?;
    for (address, len) in desired_addresses
        .iter()
        .filter(|address| !current_addresses.contains(address))
    {
        netlink.add_address(overlay, *address, *len).await?;
    }
    for (address, len) in current_addresses
        .iter()
        .filter(|address| !desired_addresses.contains(address))
    {
        warn!(interface = OVERLAY_INTERFACE, %address, "removing an address that is not in the node's PodCIDR");
        netlink.remove_address(overlay, *address, *len).await?;
    }
    Ok(())
}

/// Returns the prefix length that covers exactly one IP address: 32 for IPv4, or 128 for IPv6.
pub(crate) const fn host_prefix_len(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Ensures that the overlay interface exists and is up, and returns its index. An existing interface
/// is kept if its tunnel protocol and UDP port match, and is replaced otherwise.
async fn set_up_overlay(
    netlink: &Netlink,
    PortSettings {
        tunnel: port,
        tunnel_protocol: protocol,
        ..
    }: PortSettings,
    mtu: u32,
    has_ipv6: bool,
) -> Result<u32, NodeNetworkError> {
    let explain_port_conflict = |error: NetlinkError| {
        if error.is_taken() {
            NodeNetworkError::PortTaken(port, error)
        } else {
            error.into()
        }
    };

    match netlink.interface(OVERLAY_INTERFACE).await? {
        Some(Interface { kind, .. }) if kind == (InterfaceKind::Overlay { protocol, port }) => {}
        Some(other) => {
            warn!(interface = OVERLAY_INTERFACE, kind = ?other.kind, "replacing an interface of another kind");
            netlink.remove_link(OVERLAY_INTERFACE).await?;
            netlink
                .add_overlay(OVERLAY_INTERFACE, protocol, port, mtu)
                .await
                .map_err(explain_port_conflict)?;
        }
        None => {
            netlink
                .add_overlay(OVERLAY_INTERFACE, protocol, port, mtu)
                .await
                .map_err(explain_port_conflict)?;
            info!(
                interface = OVERLAY_INTERFACE,
                mtu, "overlay interface created"
            );
        }
    }

    let overlay = netlink.existing(OVERLAY_INTERFACE).await?;
    if has_ipv6 {
        sysctl::disable_link_local_address(OVERLAY_INTERFACE)?;
    }
    sysctl::set_ipv6(OVERLAY_INTERFACE, has_ipv6)?;
    if !overlay.up || overlay.mtu != mtu {
        netlink
            .set_up(overlay.index, Some(mtu))
            .await
            .map_err(explain_port_conflict)?;
    }
    Ok(overlay.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_of_destinations_are_abbreviated() {
        let shown = |count: u8| {
            abbreviated(
                &(0..count)
                    .map(|last| IpPrefix::host([192, 0, 2, last].into()))
                    .collect(),
            )
        };
        assert_eq!(shown(2), "192.0.2.0/32 192.0.2.1/32");
        assert!(
            shown(8).ends_with("192.0.2.7/32") && shown(200).ends_with("192.0.2.7/32 and 192 more")
        );
    }
}
