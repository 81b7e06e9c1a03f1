//! The proxy's network namespace. It accepts packets for any address, and routes all outgoing
//! packets to the node.
//!
//! Each Gateway has an additional interface there, which the node treats like a pod interface.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::{panic, thread};

use anyhow::Context as _;
use landbridge_bpf_maps::Proxy;
use landbridge_proxy_contract::control::{INTERFACE, gateway_interface};
use landbridge_proxy_contract::{dns, listeners};
use rtnetlink::packet_route::route::RouteHeader;
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use tokio::task::block_in_place;

use super::netlink::{Mac, MarkMatch, Netlink};
use super::pod_network::set_up_host_side;
use super::sysctl;

/// The name of the node's end of the veth pair that leads to the proxy's network namespace.
pub(crate) const PROXY_INTERFACE: &str = "lb_proxy";
/// The routing table that delivers packets for any destination IP to the proxy's own sockets.
const LOCAL_TABLE: u32 = 9;
/// The routing table for proxy sockets whose connections are subject to ingress policy rules.
const INGRESS_TABLE: u32 = 10;
/// The base number of the per-Gateway routing tables. Adding a Gateway's endpoint ID gives the
/// number of its table.
const FIRST_GATEWAY_TABLE: u32 = 1_000;
/// The last byte of the placeholder next hop IP through which the proxy's default routes send
/// packets to the node's end of a veth pair.
const HOST_NEXT_HOP: u8 = 1;
/// The last byte of a second placeholder next hop IP, for proxied connections that are subject to
/// ingress rules. It resolves to a MAC address by which the datapath recognizes them.
const INGRESS_NEXT_HOP: u8 = 2;
/// The firewall marks by which routing rules recognize a Gateway's sockets.
const GATEWAY_MARKS: [MarkMatch; 2] = [
    // Match a Gateway's own sockets. Unlike the sockets that the proxy opens for pods, they have
    // neither the egress bit nor the ingress bit in their firewall mark.
    MarkMatch {
        mark: 0,
        mask: Proxy::EGRESS | Proxy::INGRESS,
    },
    // Also match sockets that a Gateway has accepted, if they inherited the firewall mark that the
    // BPF programs set on the client's SYN.
    MarkMatch {
        mark: 1 << 30,
        mask: 1 << 30,
    },
];

/// The veth pair that connects a Gateway in the proxy's network namespace to the node.
pub(crate) struct GatewayInterface<'a> {
    pub(crate) endpoint: u16,
    pub(crate) addresses: &'a [IpAddr],
    pub(crate) host_interface: &'a str,
    pub(crate) host_mac: Mac,
}

/// Returns placeholder IPv4 and IPv6 next hops that end in `number`, for the proxy's default
/// routes. They never appear in packets, and only select a MAC address through their neighbour
/// entries.
fn next_hops(number: u8) -> [IpAddr; 2] {
    [
        Ipv4Addr::new(169, 254, 1, number).into(),
        Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, number.into()).into(),
    ]
}

/// Creates the proxy's network namespace, and returns it together with its listening sockets. This
/// call blocks. [`PROXY_INTERFACE`] must not exist yet, and is created in the down state.
///
/// # Errors
/// If the kernel rejects one of the configuration steps.
pub(crate) fn create(mtu: u32, has_ipv6: bool) -> anyhow::Result<(OwnedFd, Vec<OwnedFd>)> {
    on_own_thread(async || {
        let node = Netlink::connect()?;
        #[expect(unsafe_code, reason = "only `FILES` makes this call unsafe")]
        // SAFETY: only the network namespace is unshared, not the file descriptor table.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) }
            .context("cannot create a network namespace")?;
        let namespace = File::open("/proc/thread-self/ns/net")?;

        node.add_veth(
            PROXY_INTERFACE,
            INTERFACE,
            Proxy::HOST_MAC,
            namespace.as_fd(),
            mtu,
        )
        .await?;
        configure(&Netlink::connect()?, has_ipv6).await?;

        let mut listeners =
            vec![listeners::listen_for_connections().context("cannot listen for connections")?];
        listeners
            .push(listeners::listen_for_held_packets().context("cannot open a packet socket")?);
        listeners.extend(
            listeners::listen_for_datagrams(dns::PORT).context("cannot listen for DNS queries")?,
        );
        Ok((namespace.into(), listeners))
    })
}

/// Runs `steps` on a temporary thread, so that they can switch to another network namespace.
fn on_own_thread<T: Send>(
    steps: impl AsyncFnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let run = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()?
            .block_on(steps())
    };
    thread::scope(|scope| {
        scope
            .spawn(run)
            .join()
            .unwrap_or_else(|panic| panic::resume_unwind(panic))
    })
}

fn enter(namespace: &OwnedFd) -> anyhow::Result<Netlink> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .context("cannot enter the namespace of the proxy")?;
    Ok(Netlink::connect()?)
}

impl GatewayInterface<'_> {
    /// Creates or replaces the veth pair, and returns the MAC address of the proxy's end. This call
    /// blocks.
    ///
    /// The Gateway's addresses are not assigned in the namespace. Otherwise the kernel would drop
    /// the Gateway's own packets when L7 policies redirect them back to the proxy.
    ///
    /// # Errors
    /// If the kernel rejects one of the configuration steps.
    pub(crate) async fn create(
        &self,
        node: &Netlink,
        namespace: &OwnedFd,
        mtu: u32,
    ) -> anyhow::Result<Mac> {
        let name = gateway_interface(self.endpoint);

        node.remove_link(self.host_interface).await?;
        block_in_place(|| self.remove_from(namespace))?;
        node.add_veth(
            self.host_interface,
            &name,
            self.host_mac,
            namespace.as_fd(),
            mtu,
        )
        .await?;

        let configure = async || self.configure_proxy_side(namespace, &name).await;
        let mac = block_in_place(|| on_own_thread(configure))?;
        set_up_host_side(node, self.host_interface, self.addresses, mac).await?;
        Ok(mac)
    }

    fn routing_table(&self) -> u32 {
        FIRST_GATEWAY_TABLE + u32::from(self.endpoint)
    }

    /// Configures the proxy's end of the veth pair, and returns its MAC address. The calling thread
    /// enters `namespace` and stays there.
    async fn configure_proxy_side(&self, namespace: &OwnedFd, name: &str) -> anyhow::Result<Mac> {
        let netlink = enter(namespace)?;
        let has_ipv6 = self.addresses.iter().any(IpAddr::is_ipv6);
        let loopback = netlink.existing("lo").await?.index;
        let veth = netlink.existing(name).await?;

        sysctl::disable_reverse_path_filter(name)?;
        if has_ipv6 {
            sysctl::disable_link_local_address(name)?;
        }
        sysctl::set_ipv6(name, has_ipv6)?;
        netlink.set_up(veth.index, None).await?;

        // Send packets with one of the Gateway's source IPs out through the Gateway's veth pair,
        // and deliver all packets that arrive on that pair to the proxy's sockets.
        let table = self.routing_table();
        for &address in self.addresses {
            let [ipv4_hop, ipv6_hop] = next_hops(HOST_NEXT_HOP);
            let next_hop = if address.is_ipv6() {
                ipv6_hop
            } else {
                ipv4_hop
            };
            netlink
                .set_neighbour(veth.index, next_hop, self.host_mac)
                .await?;
            netlink
                .add_default_route(veth.index, next_hop, table)
                .await?;
            for mark in GATEWAY_MARKS {
                netlink
                    .add_rule_from_with_mark(address, mark, table)
                    .await?;
            }
            netlink
                .accept_all_addresses(name, loopback, address.is_ipv4(), LOCAL_TABLE)
                .await?;
        }
        Ok(veth.mac)
    }

    /// Removes a Gateway's veth interface and routing rules from the proxy's network namespace, if
    /// they exist. This call blocks.
    ///
    /// # Errors
    /// If the kernel rejects one of the configuration steps.
    pub(crate) fn remove_from(&self, namespace: &OwnedFd) -> anyhow::Result<()> {
        on_own_thread(async || {
            let netlink = enter(namespace)?;
            let name = gateway_interface(self.endpoint);

            for address in self.addresses {
                netlink
                    .remove_rules(address.is_ipv4(), self.routing_table(), &name)
                    .await?;
            }
            Ok(netlink.remove_link(&name).await.map(drop)?)
        })
    }
}

/// Configures the kernel parameters, interfaces and routes of a new proxy namespace. The calling
/// thread and `netlink` must both be in that namespace.
async fn configure(netlink: &Netlink, has_ipv6: bool) -> anyhow::Result<()> {
    sysctl::prepare_for_proxy(Proxy::FIRST_PORT, has_ipv6)?;
    if has_ipv6 {
        sysctl::disable_link_local_address(INTERFACE)?;
    }
    sysctl::set_ipv6("lo", has_ipv6)?;
    sysctl::set_ipv6(INTERFACE, has_ipv6)?;

    let loopback = netlink.existing("lo").await?.index;
    let veth = netlink.existing(INTERFACE).await?.index;
    netlink.set_mac(veth, Proxy::MAC).await?;
    for interface in [loopback, veth] {
        netlink.set_up(interface, None).await?;
    }

    // Set up the routes once for each enabled IP family.
    for (next_hop, ingress_next_hop) in next_hops(HOST_NEXT_HOP)
        .into_iter()
        .zip(next_hops(INGRESS_NEXT_HOP))
        .filter(|(next_hop, _)| next_hop.is_ipv4() || has_ipv6)
    {
        // By default, all packets go to the node's end of the veth pair.
        netlink
            .set_neighbour(veth, next_hop, Proxy::HOST_MAC)
            .await?;
        netlink
            .add_default_route(veth, next_hop, RouteHeader::RT_TABLE_MAIN.into())
            .await?;

        // Send the packets of connections that are proxied for ingress rules to a special MAC
        // address, so that the datapath can tell them from the proxy's other packets.
        netlink
            .set_neighbour(veth, ingress_next_hop, Proxy::INGRESS_MAC)
            .await?;
        netlink
            .add_default_route(veth, ingress_next_hop, INGRESS_TABLE)
            .await?;
        netlink
            .add_rule_for_mark(Proxy::INGRESS, next_hop.is_ipv4(), INGRESS_TABLE)
            .await?;

        // The proxy is transparent, so it must receive packets for any destination IP.
        netlink
            .accept_all_addresses(INTERFACE, loopback, next_hop.is_ipv4(), LOCAL_TABLE)
            .await?;
    }
    Ok(())
}
