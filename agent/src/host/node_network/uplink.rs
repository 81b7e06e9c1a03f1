//! Finds the uplinks: the interfaces that lead to other nodes and to the world.
//!
//! | `--uplink` | interfaces |
//! |---|---|
//! | names | those that exist |
//! | an address of an interface | this one, then others |
//! | an address of the loopback or of a dummy interface, as with BGP | that of the default route, then others |
//! | an address that the node no longer has, or nothing | that of the default route, then others |
//!
//! Others are those with a route and an address in a network. Interfaces to containers and tunnels mostly have a single
//! address or none.

use std::fmt;
use std::net::IpAddr;

use landbridge_bpf_loader::maps::MAX_UPLINKS;
use landbridge_kvstore_schema::IpPrefix;
use rtnetlink::packet_route::link::{
    InfoKind, LinkAttribute, LinkInfo, LinkLayerType, LinkMessage,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};

use super::egress_interfaces::{egress_interfaces, next_hops};
use super::host_prefix_len;
use crate::host::netlink::{HostAddress, Netlink, NetlinkError};

/// The uplinks of the node, at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uplinks {
    /// The names and addresses that they were found with.
    wanted: Vec<String>,
    found: Vec<Uplink>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uplink {
    pub(crate) name: String,
    pub(crate) index: u32,
    /// In bytes.
    pub(crate) mtu: u32,
    /// The IPv4 and the IPv6 address of masqueraded packets.
    pub(crate) addresses: [Option<IpAddr>; 2],
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum UplinkError {
    #[error("no interface {0}: set --uplink to the interface that leads to other nodes")]
    Missing(String),
    #[error("no default route: set --uplink to the interface that leads to other nodes")]
    NoDefaultRoute,
    #[error(
        "interface {0} has packets without an Ethernet header: set --uplink to an Ethernet interface"
    )]
    NoEthernet(String),
    #[error("{0} uplinks: set --uplink to at most {MAX_UPLINKS} interfaces")]
    TooMany(usize),
    #[error("uplink not found: {0}")]
    Netlink(#[from] NetlinkError),
}

impl Uplinks {
    /// `wanted` has names of interfaces and addresses.
    pub(crate) async fn find(netlink: &Netlink, wanted: &[String]) -> Result<Self, UplinkError> {
        let (links, addresses) = (netlink.links().await?, netlink.host_addresses().await?);
        choose(wanted, &links, &addresses, &netlink.routes().await?)
    }

    /// Finds the uplinks that the node should use by now.
    pub(crate) async fn find_again(&self, netlink: &Netlink) -> Result<Self, UplinkError> {
        Self::find(netlink, &self.wanted).await
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Uplink> {
        self.found.iter()
    }

    /// Returns the networks of the addresses that the uplinks use. `addresses` are those of all interfaces.
    pub(crate) fn subnets(&self, addresses: &[HostAddress]) -> Vec<IpPrefix> {
        let is_used = |host: &&HostAddress| {
            self.iter()
                .any(|uplink| uplink.addresses.contains(&Some(host.address)))
        };
        let subnet = |host: &HostAddress| IpPrefix::containing(host.address, host.prefix_len).ok();
        addresses
            .iter()
            .filter(is_used)
            .filter_map(subnet)
            .collect()
    }

    /// Returns the names and addresses of `--uplink` that no interface has.
    pub(crate) fn missing(&self) -> impl Iterator<Item = &String> {
        let is_found = |wanted: &String| {
            let address: Option<IpAddr> = wanted.parse().ok();
            let has_address =
                |uplink: &Uplink| address.is_some() && uplink.addresses.contains(&address);
            self.iter()
                .any(|uplink| has_name(&uplink.name, wanted) || has_address(uplink))
        };
        self.wanted.iter().filter(move |wanted| !is_found(wanted))
    }

    /// Whether the node should use these uplinks now, in place of those before. One that is gone changes nothing,
    /// because it may come back. A node with all uplinks takes no further one in the meantime.
    pub(crate) fn replace(&self, before: &Self, has_ipv6: bool) -> bool {
        let is_full = before.found.len() == MAX_UPLINKS;
        self.iter().any(|uplink| {
            let before = before.iter().find(|before| before.name == uplink.name);
            before.map_or(!is_full, |before| uplink.replaces(before, has_ipv6))
        })
    }
}

impl fmt::Display for Uplinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, uplink) in self.iter().enumerate() {
            write!(f, "{}{}", if place > 0 { ", " } else { "" }, uplink.name)?;
            uplink
                .addresses
                .iter()
                .flatten()
                .try_for_each(|address| write!(f, " {address}"))?;
            write!(f, " mtu {}", uplink.mtu)?;
        }
        Ok(())
    }
}

impl Uplink {
    /// Whether the interface has to be set up again. While it is configured, an address may be missing for a moment.
    fn replaces(&self, before: &Self, has_ipv6: bool) -> bool {
        let families = if has_ipv6 { 2 } else { 1 };
        let (now, before_it) = (&self.addresses[..families], &before.addresses[..families]);
        let has_all = now
            .iter()
            .zip(before_it)
            .all(|(now, before)| now.is_some() || before.is_none());
        has_all && (self.index, self.mtu, now) != (before.index, before.mtu, before_it)
    }
}

fn choose(
    wanted: &[String],
    links: &[LinkMessage],
    addresses: &[HostAddress],
    routes: &[RouteMessage],
) -> Result<Uplinks, UplinkError> {
    // Each interface with the addresses that it shall use.
    let mut chosen: Vec<(&LinkMessage, Vec<IpAddr>)> = Vec::new();
    let (mut of_node, mut missing) = (Vec::new(), Ok(()));
    for wanted in wanted
        .iter()
        .flat_map(|wanted| expanded(wanted, links, addresses))
    {
        match find_wanted(wanted, links, addresses, routes) {
            Ok((link, address)) => {
                let is_same =
                    |(known, _): &(&LinkMessage, _)| known.header.index == link.header.index;
                let place = chosen.iter().position(is_same).unwrap_or_else(|| {
                    chosen.push((link, Vec::new()));
                    chosen.len() - 1
                });
                chosen[place].1.extend(address.map(|found| found.address));
                of_node.extend(address.filter(|found| found.interface != link.header.index));
            }
            // Not all nodes have all interfaces.
            Err(error) => missing = Err(error),
        }
    }
    if chosen.is_empty() {
        missing?;
        chosen.push((with_default_route(links, routes)?, Vec::new()));
    }
    if chosen.len() > MAX_UPLINKS {
        return Err(UplinkError::TooMany(chosen.len()));
    }
    if wanted.iter().all(|wanted| wanted.parse::<IpAddr>().is_ok()) {
        let others = others(&chosen, links, addresses, routes);
        // An address of the loopback belongs to the node, whatever the interface.
        let of_node: Vec<IpAddr> = of_node.iter().map(|found| found.address).collect();
        chosen.extend(others.into_iter().map(|link| (link, of_node.clone())));
        chosen.truncate(MAX_UPLINKS);
    }
    let found = chosen
        .into_iter()
        .map(|(link, wanted)| uplink(link, &wanted, addresses));
    Ok(Uplinks {
        wanted: wanted.to_owned(),
        found: found.collect::<Result<_, _>>()?,
    })
}

/// Returns further uplinks, in addition to those in `chosen`.
///
/// One with a smaller MTU would slow down all pods, so it only counts if it has a default route.
fn others<'a>(
    chosen: &[(&LinkMessage, Vec<IpAddr>)],
    links: &'a [LinkMessage],
    addresses: &[HostAddress],
    routes: &[RouteMessage],
) -> Vec<&'a LinkMessage> {
    let egress = egress_interfaces(links, routes);
    let is_chosen = |index: u32| chosen.iter().any(|(known, _)| known.header.index == index);
    let smallest_mtu = chosen
        .iter()
        .map(|(link, _)| mtu(link))
        .min()
        .unwrap_or_default();
    let has_default_route = |index: u32| {
        routes
            .iter()
            .any(|route| is_default(route) && next_hops(route).0.contains(&index))
    };
    let is_other = |link: &&LinkMessage| {
        let index = link.header.index;
        let has_network = |found: &HostAddress| found.interface == index && is_in_network(found);
        !is_chosen(index)
            && egress.contains_key(name(link))
            && link.header.link_layer_type == LinkLayerType::Ether
            && !is_virtual(link)
            && addresses.iter().any(has_network)
            && (mtu(link) >= smallest_mtu || has_default_route(index))
    };
    links.iter().filter(is_other).collect()
}

/// Returns the interface of the best default route.
fn with_default_route<'a>(
    links: &'a [LinkMessage],
    routes: &[RouteMessage],
) -> Result<&'a LinkMessage, UplinkError> {
    let mut defaults: Vec<_> = routes.iter().filter(|route| is_default(route)).collect();
    // IPv4 comes first.
    defaults.sort_by_key(|route| (u8::from(route.header.address_family), metric(route)));
    let interfaces = defaults.into_iter().flat_map(|route| next_hops(route).0);
    interfaces
        .into_iter()
        .find_map(|index| with_index(links, index))
        .ok_or(UplinkError::NoDefaultRoute)
}

/// Returns the interface for a value of `--uplink`, and the address if it is one of the node. An address of the loopback
/// is that of another interface.
/// Whether an interface has a name. One with `+` at its end stands for all that begin like it, as in iptables and Cilium.
fn has_name(name: &str, wanted: &str) -> bool {
    wanted
        .strip_suffix('+')
        .map_or(name == wanted, |start| name.starts_with(start))
}

/// Returns the interfaces with an address that a pattern stands for, or else `wanted` itself.
fn expanded<'a>(
    wanted: &'a str,
    links: &'a [LinkMessage],
    addresses: &[HostAddress],
) -> Vec<&'a str> {
    let has_address = |link: &&LinkMessage| {
        addresses
            .iter()
            .any(|found| found.interface == link.header.index)
    };
    let names: Vec<_> = links
        .iter()
        .filter(has_address)
        .map(name)
        .filter(|name| has_name(name, wanted))
        .collect();
    if names.is_empty() {
        vec![wanted]
    } else {
        names
    }
}

fn find_wanted<'a>(
    wanted: &str,
    links: &'a [LinkMessage],
    addresses: &[HostAddress],
    routes: &[RouteMessage],
) -> Result<(&'a LinkMessage, Option<HostAddress>), UplinkError> {
    let Ok(address) = wanted.parse::<IpAddr>() else {
        let named = links.iter().find(|link| name(link) == wanted);
        return Ok((
            named.ok_or_else(|| UplinkError::Missing(wanted.to_owned()))?,
            None,
        ));
    };
    let found = addresses.iter().find(|found| found.address == address);
    let link = match found.and_then(|found| with_index(links, found.interface)) {
        Some(link) if !is_local(link) => link,
        _ => with_default_route(links, routes)?,
    };
    Ok((link, found.copied()))
}

/// `wanted` has the preferred addresses of masqueraded packets.
fn uplink(
    link: &LinkMessage,
    wanted: &[IpAddr],
    addresses: &[HostAddress],
) -> Result<Uplink, UplinkError> {
    if link.header.link_layer_type != LinkLayerType::Ether {
        return Err(UplinkError::NoEthernet(name(link).to_owned()));
    }
    let first = |is_v4: bool| {
        let is_own = |found: &&HostAddress| {
            found.interface == link.header.index && found.address.is_ipv4() == is_v4
        };
        let mut own: Vec<_> = addresses.iter().filter(is_own).collect();
        if !is_v4 {
            // The kernel lists the newest IPv6 address first.
            own.reverse();
        }
        // Virtual addresses, which may move to another node, come later and mostly have no network.
        let best = own.into_iter().min_by_key(|found| {
            (
                found.is_secondary,
                !is_in_network(found),
                is_unique_local(found.address),
            )
        });
        let wanted = wanted
            .iter()
            .copied()
            .find(|address| address.is_ipv4() == is_v4);
        wanted.or(best.map(|found| found.address))
    };
    Ok(Uplink {
        name: name(link).to_owned(),
        index: link.header.index,
        mtu: mtu(link),
        addresses: [first(true), first(false)],
    })
}

fn with_index(links: &[LinkMessage], index: u32) -> Option<&LinkMessage> {
    links.iter().find(|link| link.header.index == index)
}

/// Whether it is a private IPv6 address, which the internet cannot reply to (RFC 4193).
const fn is_unique_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unique_local())
}

const fn is_in_network(found: &HostAddress) -> bool {
    found.prefix_len < host_prefix_len(found.address)
}

/// Other tables are for some packets only, such as those of a VPN.
fn is_default(route: &RouteMessage) -> bool {
    route.header.destination_prefix_length == 0
        && route.header.kind == RouteType::Unicast
        && route.header.table == RouteHeader::RT_TABLE_MAIN
}

fn metric(route: &RouteMessage) -> u32 {
    let metric = route
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Priority(metric) => Some(*metric),
            _ => None,
        });
    metric.unwrap_or_default()
}

/// Whether the interface mostly leads to containers, virtual machines or a VPN. Those come and go.
fn is_virtual(link: &LinkMessage) -> bool {
    const KINDS: [InfoKind; 4] = [
        InfoKind::Tun,
        InfoKind::MacVlan,
        InfoKind::MacVtap,
        InfoKind::IpVlan,
    ];
    is_local(link) || KINDS.into_iter().any(|kind| has_kind(link, kind))
}

/// Whether packets never leave the node through the interface.
fn is_local(link: &LinkMessage) -> bool {
    link.header.link_layer_type == LinkLayerType::Loopback || has_kind(link, InfoKind::Dummy)
}

pub(super) fn has_kind(link: &LinkMessage, kind: InfoKind) -> bool {
    let kind = LinkInfo::Kind(kind);
    link.attributes.iter().any(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => infos.contains(&kind),
        _ => false,
    })
}

pub(super) fn name(link: &LinkMessage) -> &str {
    let name = link
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::IfName(name) => Some(name.as_str()),
            _ => None,
        });
    name.unwrap_or_default()
}

fn mtu(link: &LinkMessage) -> u32 {
    let mtu = link
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::Mtu(mtu) => Some(*mtu),
            _ => None,
        });
    mtu.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use rtnetlink::RouteMessageBuilder;

    use super::*;

    fn link(index: u32, name: &str, kind: LinkLayerType) -> LinkMessage {
        let mut link = LinkMessage::default();
        (link.header.index, link.header.link_layer_type) = (index, kind);
        link.attributes = vec![
            LinkAttribute::IfName(name.to_owned()),
            LinkAttribute::Mtu(1500),
        ];
        link
    }

    #[test]
    fn pods_get_the_oldest_global_ipv6_address_that_is_not_deprecated() {
        let newest_first = [
            ("2001:db8::100", false),
            ("2001:db8::2", false),
            ("fd00::2", false),
            ("2001:db8:1::2", true),
        ];
        let addresses = newest_first.map(|(address, is_secondary)| HostAddress {
            interface: 2,
            address: address.parse().unwrap(),
            prefix_len: 64,
            is_secondary,
        });
        let found = uplink(&link(2, "eth0", LinkLayerType::Ether), &[], &addresses).unwrap();
        assert_eq!(found.addresses, [None, Some(addresses[1].address)]);
    }

    #[test]
    fn the_uplink_is_found_as_the_module_comment_says() {
        let mut dummy = link(5, "dummy0", LinkLayerType::Ether);
        dummy
            .attributes
            .push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(
                InfoKind::Dummy,
            )]));
        let links = [
            link(1, "lo", LinkLayerType::Loopback),
            link(2, "eth0", LinkLayerType::Ether),
            link(3, "eth1", LinkLayerType::Ether),
            link(4, "wg0", LinkLayerType::None),
            dummy,
            link(6, "lxc1", LinkLayerType::Ether),
        ];
        let at = |interface, address: &str, prefix_len| HostAddress {
            interface,
            address: address.parse().unwrap(),
            prefix_len,
            is_secondary: false,
        };
        let addresses = [
            at(1, "192.0.2.1", 32),
            at(2, "10.0.0.100", 32),
            at(2, "10.0.0.2", 24),
            at(2, "fd00::2", 64),
            at(3, "10.9.0.3", 24),
            at(5, "192.0.2.5", 32),
            at(6, "169.254.1.1", 32),
        ];
        let default = |interface: u32, metric: u32| {
            let route =
                RouteMessageBuilder::<std::net::Ipv4Addr>::new().output_interface(interface);
            route.priority(metric).build()
        };
        let routes = [
            default(3, 200),
            default(2, 100),
            default(4, 300),
            default(5, 300),
            default(6, 300),
        ];
        let found = |wanted: &[&str]| {
            let wanted: Vec<_> = wanted.iter().map(ToString::to_string).collect();
            choose(&wanted, &links, &addresses, &routes).map_err(|error| error.to_string())
        };
        let find = |wanted: &[&str]| {
            let found = found(wanted)?;
            let show =
                |uplink: &Uplink| format!("{} {}", uplink.name, uplink.addresses[0].unwrap());
            Ok::<_, String>(found.iter().map(show).collect::<Vec<_>>().join(", "))
        };
        for (wanted, expected) in [
            (&[][..], "eth0 10.0.0.2, eth1 10.9.0.3"),
            (&["eth1"], "eth1 10.9.0.3"),
            (
                &["eth1", "eth0", "10.9.0.3"],
                "eth1 10.9.0.3, eth0 10.0.0.2",
            ),
            (&["eth7", "eth1"], "eth1 10.9.0.3"),
            (&["ens+", "eth+"], "eth0 10.0.0.2, eth1 10.9.0.3"),
            (&["10.9.0.3"], "eth1 10.9.0.3, eth0 10.0.0.2"),
            (&["fd00::2"], "eth0 10.0.0.2, eth1 10.9.0.3"),
            (&["192.0.2.1"], "eth0 192.0.2.1, eth1 192.0.2.1"),
            (&["192.0.2.5"], "eth0 192.0.2.5, eth1 192.0.2.5"),
            (&["fd00::2", "10.0.0.100"], "eth0 10.0.0.100, eth1 10.9.0.3"),
            (&["10.0.0.77"], "eth0 10.0.0.2, eth1 10.9.0.3"),
        ] {
            assert_eq!(find(wanted), Ok(expected.to_owned()), "{wanted:?}");
        }
        assert!(find(&["eth7"]).unwrap_err().contains("no interface eth7"));
        assert!(
            find(&["wg0"])
                .unwrap_err()
                .contains("wg0 has packets without an Ethernet header")
        );
        assert!(
            choose(&[], &links, &addresses, &[])
                .unwrap_err()
                .to_string()
                .contains("no default route")
        );

        let before = found(&[]).unwrap();
        let with = |change: fn(&mut Uplink)| {
            let mut changed = before.clone();
            change(&mut changed.found[0]);
            changed
        };
        let without_ipv4 = with(|uplink| uplink.addresses[0] = None);
        assert!(
            !before.replace(&before, true) && !without_ipv4.replace(&before, true),
            "for a moment"
        );
        assert!(before.replace(&without_ipv4, true));
        assert!(with(|uplink| uplink.index = 9).replace(&before, true));
        assert!(with(|uplink| uplink.mtu = 1400).replace(&before, true));
        let without_ipv6 = with(|uplink| uplink.addresses[1] = None);
        assert!(before.replace(&without_ipv6, true) && !before.replace(&without_ipv6, false));
        let one = found(&["eth1"]).unwrap();
        assert_eq!(
            found(&["10.0.0.77", "eth7", "eth1"])
                .unwrap()
                .missing()
                .count(),
            2
        );
        assert_eq!(
            found(&["192.0.2.1", "10.9.0.3", "eth1"])
                .unwrap()
                .missing()
                .count(),
            0
        );
        assert!(
            before.replace(&one, true) && !one.replace(&before, true),
            "one came or went"
        );
    }
}
