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
/// No packet has these addresses. They stand for the MAC address of the node's end.
const GATEWAYS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1)), IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1))];

/// Creates the namespace, and returns it with its sockets for DNS. The interface [`PROXY_INTERFACE`] must not exist, and is down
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
            Ok((namespace.into(), sockets::listen(dns::PORT).context("cannot listen for DNS queries")?))
        })
    };
    thread::scope(|scope| scope.spawn(run).join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
}

async fn configure(netlink: &Netlink, has_ipv6: bool) -> anyhow::Result<()> {
    sysctl::prepare_for_proxy(Proxy::FIRST_PORT)?;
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
    for gateway in GATEWAYS.into_iter().filter(|gateway| gateway.is_ipv4() || has_ipv6) {
        netlink.set_neighbour(own, gateway, Proxy::HOST_MAC).await?;
        netlink.add_default_route(own, gateway, RouteHeader::RT_TABLE_MAIN.into()).await?;
        netlink.accept_all_addresses((INTERFACE, loopback), gateway.is_ipv4(), LOCAL_TABLE).await?;
    }
    Ok(())
}
