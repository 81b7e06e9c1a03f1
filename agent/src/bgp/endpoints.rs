//! Finds the addresses of both ends of a session, from the node's routes and interfaces.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};

use anyhow::Context as _;
use landbridge_bgp::{LocalEnd, PeerId};
use landbridge_kvstore_schema::RouterAddress;
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage};
use socket2::Socket;

use crate::host::netlink::{HostAddress, Netlink};

/// The addresses of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Endpoints {
    pub(super) router: IpAddr,
    pub(super) local: IpAddr,
    /// The index of the interface that has the local address.
    pub(super) interface: u32,
    pub(super) next_hops: LocalEnd,
}

/// The next hop of a default route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Gateway {
    /// The route's metric. The gateway with the lowest one is used.
    metric: u32,
    address: IpAddr,
    interface: u32,
}

impl Endpoints {
    pub(super) async fn find(id: &PeerId) -> anyhow::Result<Self> {
        // Sessions start at the same time, and a netlink socket refuses a second dump with `EBUSY`.
        let netlink = Netlink::connect()?;

        let (router, gateway_interface) = match id.router {
            RouterAddress::Ip(address) => (address, None),
            RouterAddress::Ipv4Gateway | RouterAddress::Ipv6Gateway => {
                let gateway =
                    find_gateway(&netlink, id.router == RouterAddress::Ipv4Gateway).await?;
                (gateway.address, Some(gateway.interface))
            }
        };
        let addresses = netlink.host_addresses().await?;

        let local = if let Some(address) = id.local_address {
            address
        } else if let Some(name) = &id.source_interface {
            let interface = netlink.existing(name).await?.index;
            primary_address(&addresses, interface, router.is_ipv4()).with_context(|| {
                format!("interface {name} has no address of the router's IP family")
            })?
        } else {
            let router = scoped(router, 1, gateway_interface.unwrap_or_default());
            routed_source(router).context("the node has no route to the router")?
        };

        let owner = addresses.iter().find(|host| host.address == local);
        let interface = owner
            .map(|host| host.interface)
            .or(gateway_interface)
            .with_context(|| format!("the node does not have the source address {local}"))?;

        Ok(Self {
            router,
            local,
            interface,
            next_hops: next_hops(local, interface, &addresses),
        })
    }

    pub(super) fn router_at(&self, port: u16) -> SocketAddr {
        scoped(self.router, port, self.interface)
    }

    pub(super) fn local_at(&self, port: u16) -> SocketAddr {
        scoped(self.local, port, self.interface)
    }
}

/// Gives a socket's packets the TTL 255, which proves to a neighbour that no router forwarded them
/// (RFC 5082). BFD requires that, and routers can require it for BGP.
pub(super) fn set_max_ttl(socket: &Socket, router: IpAddr) -> io::Result<()> {
    if router.is_ipv4() {
        socket.set_ttl_v4(u8::MAX.into())
    } else {
        socket.set_unicast_hops_v6(u8::MAX.into())
    }
}

/// Returns a socket address, with `interface` as its scope if the IP address is link-local.
fn scoped(address: IpAddr, port: u16, interface: u32) -> SocketAddr {
    match address {
        IpAddr::V6(ipv6) if ipv6.is_unicast_link_local() => {
            SocketAddrV6::new(ipv6, port, 0, interface).into()
        }
        _ => SocketAddr::new(address, port),
    }
}

/// Returns the source address that the kernel selects for `destination`. No packet is sent.
fn routed_source(destination: SocketAddr) -> io::Result<IpAddr> {
    let any_address: IpAddr = if destination.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };

    let socket = UdpSocket::bind((any_address, 0))?;
    socket.connect(destination)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the session's own address as the next hop of its family, and the interface's first
/// address as the next hop of the other family.
fn next_hops(local: IpAddr, interface: u32, addresses: &[HostAddress]) -> LocalEnd {
    let other_addresses =
        [true, false].map(|is_ipv4| primary_address(addresses, interface, is_ipv4));

    let mut hops = LocalEnd::default();
    for address in other_addresses.into_iter().flatten().chain([local]) {
        match address {
            IpAddr::V4(ipv4) => hops.ipv4 = Some(ipv4),
            IpAddr::V6(ipv6) if ipv6.is_unicast_link_local() => hops.link_local = Some(ipv6),
            IpAddr::V6(ipv6) => hops.ipv6 = Some(ipv6),
        }
    }
    hops
}

fn primary_address(addresses: &[HostAddress], interface: u32, is_ipv4: bool) -> Option<IpAddr> {
    let is_usable = |address: &IpAddr| match address {
        IpAddr::V4(ipv4) => is_ipv4 && !ipv4.is_loopback(),
        IpAddr::V6(ipv6) => !is_ipv4 && !ipv6.is_loopback() && !ipv6.is_unicast_link_local(),
    };

    addresses
        .iter()
        .filter(|host| host.interface == interface && !host.is_secondary)
        .map(|host| host.address)
        .find(is_usable)
}

async fn find_gateway(netlink: &Netlink, is_ipv4: bool) -> anyhow::Result<Gateway> {
    let gateways = netlink.routes(|route| gateway_of(&route)).await?;

    let of_family = gateways
        .into_iter()
        .filter(|gateway| gateway.address.is_ipv4() == is_ipv4);
    of_family
        .min()
        .context("the node has no default route of this IP family with a single gateway; configure the router's address")
}

/// Returns the gateway of a default route in the main table.
fn gateway_of(route: &RouteMessage) -> Option<Gateway> {
    if route.header.destination_prefix_length != 0
        || route.header.table != RouteHeader::RT_TABLE_MAIN
    {
        return None;
    }

    let mut metric = 0;
    let mut address = None;
    let mut interface = None;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Priority(priority) => metric = *priority,
            RouteAttribute::Oif(index) => interface = Some(*index),
            RouteAttribute::Gateway(RouteAddress::Inet(ipv4)) => address = Some((*ipv4).into()),
            RouteAttribute::Gateway(RouteAddress::Inet6(ipv6)) => address = Some((*ipv6).into()),
            _ => {}
        }
    }

    Some(Gateway {
        metric,
        address: address?,
        interface: interface?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_family_gets_a_next_hop_on_the_sessions_interface() {
        let host = |interface, address: &str, is_secondary| HostAddress {
            interface,
            address: address.parse().unwrap(),
            prefix_len: 24,
            is_secondary,
        };
        let addresses = [
            host(1, "2001:db8:1::1", false),
            host(2, "fe80::2", false),
            host(2, "2001:db8::bad", true),
            host(2, "2001:db8::2", false),
            host(2, "192.0.2.2", false),
            host(2, "192.0.2.3", true),
        ];
        let cases = [
            ("192.0.2.3", "192.0.2.3", None),
            ("2001:db8::2", "192.0.2.2", None),
            ("fe80::2", "192.0.2.2", Some("fe80::2")),
        ];

        for (local, ipv4, link_local) in cases {
            let expected = LocalEnd {
                ipv4: ipv4.parse().ok(),
                ipv6: "2001:db8::2".parse().ok(),
                link_local: link_local.map(|text| text.parse().unwrap()),
            };
            assert_eq!(next_hops(local.parse().unwrap(), 2, &addresses), expected);
        }
    }
}
