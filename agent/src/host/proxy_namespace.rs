//! The network namespace of the proxy. It accepts packets for any address, and sends all its own ones to the node.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::{panic, thread};

use anyhow::Context as _;
use landbridge_bpf_maps::Proxy;
use landbridge_proxy::control::INTERFACE;
use landbridge_proxy::{dns, sockets};
use rtnetlink::packet_route::route::RouteHeader;
use rustix::thread::UnshareFlags;

use super::netlink::Netlink;
use super::sysctl;

/// The node's end of the veth pair.
pub(crate) const PROXY_INTERFACE: &str = "lb_proxy";
/// The routing table that makes all addresses local.
const LOCAL_TABLE: u32 = 9;
/// The routing table of the sockets that enforce ingress rules.
const INGRESS_TABLE: u32 = 10;

/// Returns a gateway of each IP family. No packet has these addresses: they stand for a MAC address.
fn gateways(number: u8) -> [IpAddr; 2] {
    [Ipv4Addr::new(169, 254, 1, number).into(), Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, number.into()).into()]
}

/// Creates the namespace, and returns it with its listening sockets. The interface [`PROXY_INTERFACE`] must not exist, and is down
/// afterwards. It blocks.
///
/// # Errors
/// The step that the kernel has refused.
pub(crate) fn create(mtu: u32, has_ipv6: bool) -> anyhow::Result<(OwnedFd, Vec<OwnedFd>)> {
    let run = || {
        tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
            let node = Netlink::connect()?;
            #[expect(unsafe_code, reason = "only `FILES` makes this call unsafe")]
            // SAFETY: the thread keeps the file descriptors of the process.
            unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) }
                .context("cannot create a network namespace")?;
            let namespace = File::open("/proc/thread-self/ns/net")?;
            node.add_veth((PROXY_INTERFACE, INTERFACE), Proxy::HOST_MAC, namespace.as_fd(), mtu).await?;
            configure(&Netlink::connect()?, has_ipv6).await?;
            let mut listeners =
                vec![sockets::listen_for_connections().context("cannot listen for connections")?];
            listeners
                .extend(sockets::listen_for_datagrams(dns::PORT).context("cannot listen for DNS queries")?);
            Ok((namespace.into(), listeners))
        })
    };
    thread::scope(|scope| scope.spawn(run).join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
}

async fn configure(netlink: &Netlink, has_ipv6: bool) -> anyhow::Result<()> {
    sysctl::prepare_for_proxy(Proxy::FIRST_PORT, has_ipv6)?;
    if has_ipv6 {
        sysctl::disable_link_local_address(INTERFACE)?;
    }
    sysctl::set_ipv6("lo", has_ipv6)?;
    sysctl::set_ipv6(INTERFACE, has_ipv6)?;
    let (loopback, own) = (netlink.existing("lo").await?.index, netlink.existing(INTERFACE).await?.index);
    netlink.set_mac(own, Proxy::MAC).await?;
    for interface in [loopback, own] {
        netlink.set_up(interface, None).await?;
    }
    for (gateway, of_ingress) in
        gateways(1).into_iter().zip(gateways(2)).filter(|(one, _)| one.is_ipv4() || has_ipv6)
    {
        netlink.set_neighbour(own, gateway, Proxy::HOST_MAC).await?;
        netlink.add_default_route(own, gateway, RouteHeader::RT_TABLE_MAIN.into()).await?;
        netlink.set_neighbour(own, of_ingress, Proxy::INGRESS_MAC).await?;
        netlink.add_default_route(own, of_ingress, INGRESS_TABLE).await?;
        netlink.add_rule_for_mark(Proxy::INGRESS, gateway.is_ipv4(), INGRESS_TABLE).await?;
        netlink.accept_all_addresses((INTERFACE, loopback), gateway.is_ipv4(), LOCAL_TABLE).await?;
    }
    Ok(())
}
