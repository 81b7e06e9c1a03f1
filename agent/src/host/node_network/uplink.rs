//! Finds the uplinks: the interfaces that lead to other nodes and to the world.
//!
//! | `--uplink` | interfaces |
//! |---|---|
//! | names | the named interfaces that exist |
//! | `!name` | never this interface, which is not reported either |
//! | an address of an interface | this interface, then additional uplinks |
//! | an address of the loopback or of a dummy interface, as with BGP | the default route's interface, then additional uplinks |
//! | an address that the node no longer has, or nothing | the default route's interface, then additional uplinks |
//!
//! Additional uplinks are the Ethernet interfaces that carry external traffic: they have an address
//! or a default route, and do not lead only to containers. An interface with external traffic that
//! does not become an uplink is an [`UnservedInterface`].

use std::fmt;
use std::net::IpAddr;

use landbridge_bpf_loader::maps::{Address, MAX_UPLINKS};
use landbridge_kvstore_schema::IpPrefix;
use rtnetlink::packet_route::link::{
    InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};

use super::egress_interfaces::{egress_interfaces, is_link_local, next_hops};
use super::{OVERLAY_INTERFACE, WIREGUARD_INTERFACE, host_prefix_len};
use crate::host::netlink::{HostAddress, Netlink, NetlinkError};

/// The uplinks of the node, at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uplinks {
    /// The values of `--uplink` that selected these uplinks.
    wanted: Vec<String>,
    found: Vec<Uplink>,
    unserved: Vec<UnservedInterface>,
}

/// An interface that carries external traffic, but has no BPF programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnservedInterface {
    name: String,
    obstacle: Obstacle,
}

/// Why an interface is not an uplink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    /// The user has listed the uplinks explicitly, and this interface is not among them.
    NotListed,
    /// The interface carries neither Ethernet frames nor raw IP packets.
    LinkType,
    /// The interface carries raw IP packets, like a VPN device. It is not used automatically,
    /// because such interfaces usually have a small MTU.
    Vpn,
    /// The interface has no default route, and its kind usually leads to containers, virtual machines or a VPN.
    Virtual,
    /// The interface has no default route, and its MTU is so small that using it as an uplink would
    /// lower the MTU of all pods.
    SmallerMtu,
    /// The interface has a default route but no address for masquerading, as with BGP unnumbered.
    NoAddress,
    TooMany,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uplink {
    pub(crate) name: String,
    pub(crate) index: u32,
    /// The MTU in bytes.
    pub(crate) mtu: u32,
    /// Whether the uplink is an Ethernet interface. Only Ethernet uplinks use ARP and NDP.
    pub(crate) is_ethernet: bool,
    /// The source address of masqueraded IPv4 packets.
    pub(crate) ipv4: Option<IpAddr>,
    /// The source address of masqueraded IPv6 packets.
    pub(crate) ipv6: Option<IpAddr>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum UplinkError {
    #[error("no interface {0}: set --uplink to the interface that leads to other nodes")]
    Missing(String),
    #[error("no default route: set --uplink to the interface that leads to other nodes")]
    NoDefaultRoute,
    #[error(
        "interface {0} has the unsupported link type {1}: set --uplink to an Ethernet, WireGuard or TUN interface"
    )]
    LinkType(String, LinkLayerType),
    #[error("{0} uplinks: set --uplink to at most {MAX_UPLINKS} interfaces")]
    TooMany(usize),
    #[error("uplink not found: {0}")]
    Netlink(#[from] NetlinkError),
}

impl Uplinks {
    /// Finds the uplinks. `selectors` are the values of `--uplink`: interface names and addresses.
    pub(crate) async fn find(netlink: &Netlink, selectors: &[String]) -> Result<Self, UplinkError> {
        let links = netlink.links().await?;
        let addresses = netlink.host_addresses().await?;
        let routes = netlink.foreign_routes().await?;
        choose(selectors, &links, &addresses, &routes)
    }

    /// Repeats the uplink selection with the node's current interfaces.
    pub(crate) async fn find_again(&self, netlink: &Netlink) -> Result<Self, UplinkError> {
        Self::find(netlink, &self.wanted).await
    }

    /// Whether the user has named the uplinks, so that the agent adds no others.
    pub(crate) fn is_list_explicit(&self) -> bool {
        has_names(&self.wanted)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Uplink> {
        self.found.iter()
    }

    /// Returns the first uplink that is a WireGuard or TUN interface.
    pub(crate) fn vpn(&self) -> Option<&Uplink> {
        self.iter().find(|uplink| !uplink.is_ethernet)
    }

    /// Returns the uplink that belongs to Tailscale. Its name is configurable, so it is recognized
    /// as a VPN interface that is the only uplink with an address in Tailscale's range.
    pub(crate) fn tailscale(&self) -> Option<&Uplink> {
        let mut candidates = self.iter().filter(|uplink| {
            let address = uplink.ipv4.map(Address::from);
            address.is_some_and(Address::is_in_shared_address_space)
        });

        match (candidates.next(), candidates.next()) {
            (Some(uplink), None) if !uplink.is_ethernet => Some(uplink),
            _ => None,
        }
    }

    /// Returns the interfaces with external traffic that lack BPF programs. `attached` lists the uplinks that have programs.
    pub(crate) fn unserved(&self, attached: &Self) -> Vec<UnservedInterface> {
        let mut unserved = self.unserved.clone();
        unserved.retain(|interface| attached.iter().all(|uplink| uplink.name != interface.name));
        unserved
    }

    /// Returns the subnets of the uplink addresses. `addresses` lists the addresses of all
    /// interfaces.
    pub(crate) fn subnets(&self, addresses: &[HostAddress]) -> Vec<IpPrefix> {
        let is_used =
            |host: &&HostAddress| self.iter().any(|uplink| uplink.has_address(host.address));
        let subnet = |host: &HostAddress| IpPrefix::containing(host.address, host.prefix_len).ok();
        addresses
            .iter()
            .filter(is_used)
            .filter_map(subnet)
            .collect()
    }

    /// Returns the names and addresses of `--uplink` that no interface has.
    pub(crate) fn missing(&self) -> impl Iterator<Item = &String> {
        let is_found = |selector: &String| {
            let address: Option<IpAddr> = selector.parse().ok();
            let has_address =
                |uplink: &Uplink| address.is_some_and(|address| uplink.has_address(address));
            self.iter()
                .any(|uplink| has_name(&uplink.name, selector) || has_address(uplink))
        };
        included(&self.wanted).filter(move |selector| !is_found(selector))
    }

    /// Returns whether these uplinks should replace `old_uplinks`. A missing uplink may come back,
    /// so its absence changes nothing unless another interface takes its place.
    pub(crate) fn replace(&self, old_uplinks: &Self, has_ipv6: bool) -> bool {
        self.iter().any(|uplink| {
            let old_uplink = old_uplinks
                .iter()
                .find(|candidate| candidate.name == uplink.name);
            old_uplink.is_none_or(|old_uplink| uplink.replaces(old_uplink, has_ipv6))
        })
    }
}

impl UnservedInterface {
    /// Explains for the node status why this interface is not an uplink, and what to do about it.
    /// `has_filters` says whether a host firewall policy or a prefilter applies to the node.
    ///
    /// Returns `None` if the user listed the uplinks explicitly and no such filter applies.
    pub(crate) fn problem(&self, is_list_explicit: bool, has_filters: bool) -> Option<String> {
        if is_list_explicit && !has_filters {
            return None;
        }

        let effect = if has_filters {
            "host policies and prefilters do not protect it"
        } else {
            "it has no node ports, load balancer addresses or masquerading"
        };
        let reason = match self.obstacle {
            Obstacle::NotListed => "it is not listed",
            Obstacle::LinkType => "it is not an Ethernet, WireGuard or TUN interface",
            Obstacle::Vpn => "it is a VPN without the node IP",
            Obstacle::Virtual => "it is virtual and has no default route",
            Obstacle::SmallerMtu => "it would lower the MTU of all pods",
            Obstacle::NoAddress => "it has no address",
            Obstacle::TooMany => "the node has the maximum number of uplinks",
        };
        let name = &self.name;
        let alternative = match self.obstacle {
            Obstacle::LinkType | Obstacle::TooMany => "",
            Obstacle::NotListed
            | Obstacle::Vpn
            | Obstacle::Virtual
            | Obstacle::SmallerMtu
            | Obstacle::NoAddress => ", or list it there together with all other uplinks",
        };

        Some(format!(
            "interface {name} is not an uplink, because {reason}, so {effect}: accept that with \"!{name}\" in \
             --uplink{alternative}"
        ))
    }
}

impl fmt::Display for Uplinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, uplink) in self.iter().enumerate() {
            write!(f, "{}{}", if position > 0 { ", " } else { "" }, uplink.name)?;
            uplink
                .addresses()
                .try_for_each(|address| write!(f, " {address}"))?;
            write!(f, " mtu {}", uplink.mtu)?;
        }
        Ok(())
    }
}

impl Uplink {
    /// Returns the source addresses of masqueraded packets, with the IPv4 address first.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.ipv4.into_iter().chain(self.ipv6)
    }

    fn has_address(&self, address: IpAddr) -> bool {
        self.ipv4 == Some(address) || self.ipv6 == Some(address)
    }

    /// Returns whether the interface has changed and must be set up again.
    fn replaces(&self, old_uplink: &Self, has_ipv6: bool) -> bool {
        let has_ipv4_changed = self.ipv4 != old_uplink.ipv4;
        let has_ipv6_changed = has_ipv6 && self.ipv6 != old_uplink.ipv6;

        // Do not set the uplink up again when it loses an IP address, because the address may only
        // be missing briefly while the interface is reconfigured.
        let has_lost_address =
            (has_ipv4_changed && self.ipv4.is_none()) || (has_ipv6_changed && self.ipv6.is_none());
        let has_changed = self.index != old_uplink.index
            || self.mtu != old_uplink.mtu
            || has_ipv4_changed
            || has_ipv6_changed;
        has_changed && !has_lost_address
    }
}

/// An interface that will become an uplink.
struct ChosenLink<'a> {
    link: &'a LinkMessage,
    /// The preferred source addresses for masquerading.
    preferred_addresses: Vec<IpAddr>,
}

/// The network interfaces and source addresses that the `--uplink` flag selects.
struct Selection<'a> {
    chosen: Vec<ChosenLink<'a>>,
    /// The addresses in `--uplink` that belong to a loopback or dummy interface. Any uplink may use
    /// them as its source address.
    node_addresses: Vec<IpAddr>,
}

/// Returns the entry for `link` in the list of chosen uplinks, and adds the entry if it is missing.
fn find_or_add<'list, 'link>(
    chosen: &'list mut Vec<ChosenLink<'link>>,
    link: &'link LinkMessage,
) -> &'list mut ChosenLink<'link> {
    let position = chosen
        .iter()
        .position(|entry| entry.link.header.index == link.header.index);
    let position = position.unwrap_or_else(|| {
        chosen.push(ChosenLink {
            link,
            preferred_addresses: Vec::new(),
        });
        chosen.len() - 1
    });
    &mut chosen[position]
}

/// Resolves the names, patterns and addresses in `--uplink` to interfaces. A selected address becomes
/// its uplink's preferred source address. If nothing is selected, the default route's interface is used.
fn resolve_selectors<'a>(
    selectors: &[String],
    links: &'a [LinkMessage],
    addresses: &[HostAddress],
    routes: &[RouteMessage],
) -> Result<Selection<'a>, UplinkError> {
    let mut chosen: Vec<ChosenLink<'a>> = Vec::new();
    let mut node_addresses = Vec::new();
    let mut last_error = None;

    let candidates = included(selectors).flat_map(|pattern| expanded(pattern, links, addresses));
    for candidate in candidates {
        match find_wanted(candidate, links, addresses, routes) {
            Ok((link, _)) if is_excluded(name(link), selectors) => {}
            Ok((link, address)) => {
                let chosen_link = find_or_add(&mut chosen, link);
                if let Some(entry) = address {
                    chosen_link.preferred_addresses.push(entry.address);
                    // An address on a loopback or dummy interface can be used by every uplink.
                    if entry.interface != link.header.index {
                        node_addresses.push(entry.address);
                    }
                }
            }
            // Not every node has every interface that `--uplink` lists, so a missing interface is
            // an error only if none of the listed interfaces is found.
            Err(error) => last_error = Some(error),
        }
    }

    if chosen.is_empty() {
        if let Some(error) = last_error {
            return Err(error);
        }
        chosen.push(ChosenLink {
            link: with_default_route(links, routes)?,
            preferred_addresses: Vec::new(),
        });
    }
    if chosen.len() > MAX_UPLINKS {
        return Err(UplinkError::TooMany(chosen.len()));
    }
    Ok(Selection {
        chosen,
        node_addresses,
    })
}

/// Chooses the uplinks: first the selected interfaces, then other interfaces with external traffic.
/// An interface with external traffic that cannot be added is recorded as unserved, with the reason.
fn choose(
    selectors: &[String],
    links: &[LinkMessage],
    addresses: &[HostAddress],
    routes: &[RouteMessage],
) -> Result<Uplinks, UplinkError> {
    let Selection {
        mut chosen,
        node_addresses,
    } = resolve_selectors(selectors, links, addresses, routes)?;
    let smallest_mtu = chosen
        .iter()
        .map(|entry| mtu(entry.link))
        .min()
        .unwrap_or_default();
    let mut unserved = Vec::new();

    for link in with_external_traffic(links, addresses, routes) {
        let index = link.header.index;
        let is_chosen = chosen.iter().any(|entry| entry.link.header.index == index);
        let has_address =
            !node_addresses.is_empty() || addresses_of(link, addresses).next().is_some();
        if is_chosen || is_excluded(name(link), selectors) {
            continue;
        }
        let lacks_default_route = !default_routes(link, routes).any(is_default);

        let obstacle = if !has_supported_type(link) {
            Obstacle::LinkType
        } else if chosen.len() == MAX_UPLINKS {
            Obstacle::TooMany
        } else if has_names(selectors) {
            Obstacle::NotListed
        } else if link.header.link_layer_type == LinkLayerType::None {
            Obstacle::Vpn
        } else if !has_address {
            Obstacle::NoAddress
        } else if lacks_default_route && is_virtual(link) {
            Obstacle::Virtual
        } else if lacks_default_route && mtu(link) < smallest_mtu {
            Obstacle::SmallerMtu
        } else {
            chosen.push(ChosenLink {
                link,
                preferred_addresses: node_addresses.clone(),
            });
            continue;
        };
        unserved.push(UnservedInterface {
            name: name(link).to_owned(),
            obstacle,
        });
    }

    let uplinks = chosen
        .into_iter()
        .map(|entry| uplink(entry.link, &entry.preferred_addresses, addresses));
    Ok(Uplinks {
        wanted: selectors.to_owned(),
        found: uplinks.collect::<Result<_, _>>()?,
        unserved,
    })
}

/// Returns the values of `--uplink` that are not exclusions.
fn included(selectors: &[String]) -> impl Iterator<Item = &String> {
    selectors.iter().filter(|value| !value.starts_with('!'))
}

fn is_excluded(name: &str, selectors: &[String]) -> bool {
    let mut patterns = selectors.iter().filter_map(|value| value.strip_prefix('!'));
    patterns.any(|pattern| has_name(name, pattern))
}

fn has_names(selectors: &[String]) -> bool {
    included(selectors).any(|value| value.parse::<IpAddr>().is_err())
}

/// Returns the interfaces through which other machines can reach the node. Interfaces with a default
/// route come first.
fn with_external_traffic<'a>(
    links: &'a [LinkMessage],
    addresses: &[HostAddress],
    routes: &[RouteMessage],
) -> Vec<&'a LinkMessage> {
    let egress = egress_interfaces(links, routes);

    let is_external = |link: &&LinkMessage| {
        if is_local(link) || [OVERLAY_INTERFACE, WIREGUARD_INTERFACE].contains(&name(link)) {
            return false;
        }

        // An interface with a default route carries external traffic. Search all routing tables,
        // because a second public interface often has its own table. For node-local veth pairs,
        // like `cilium_host`, only the main table counts.
        if default_routes(link, routes).any(|route| is_default(route) || !is_local_pair(link)) {
            return true;
        }

        let has_route = egress.contains_key(name(link));
        if may_belong_to_cni(link) {
            // Require an address with a subnet, because other CNIs give their own interfaces only a
            // /32 or /128 address.
            return has_route && addresses_of(link, addresses).any(is_in_network);
        }

        let is_up = link.header.flags.contains(LinkFlags::Up);
        let leaves_node = !has_kind(link, InfoKind::Bridge) || has_external_port(link, links);
        addresses_of(link, addresses).next().is_some() && (has_route || (is_up && leaves_node))
    };

    let mut external_links: Vec<_> = links.iter().filter(is_external).collect();
    external_links.sort_by_cached_key(|link| default_routes(link, routes).next().is_none());
    external_links
}

fn addresses_of<'a>(
    link: &LinkMessage,
    addresses: &'a [HostAddress],
) -> impl Iterator<Item = &'a HostAddress> {
    addresses
        .iter()
        .filter(|entry| entry.interface == link.header.index && !is_link_local(entry.address))
}

/// Returns the default routes through an interface, from all routing tables.
fn default_routes<'a>(
    link: &LinkMessage,
    routes: &'a [RouteMessage],
) -> impl Iterator<Item = &'a RouteMessage> {
    routes.iter().filter(|route| {
        route.header.destination_prefix_length == 0
            && route.header.kind == RouteType::Unicast
            && next_hops(route).interfaces.contains(&link.header.index)
    })
}

/// Whether the interface is a veth whose other end is in the same network namespace.
fn is_local_pair(link: &LinkMessage) -> bool {
    let is_peer_namespace = |attribute| matches!(attribute, &LinkAttribute::LinkNetNsId(_));
    has_kind(link, InfoKind::Veth) && !link.attributes.iter().any(is_peer_namespace)
}

/// Whether a bridge has a port that leads off this node, rather than to a local container or
/// virtual machine.
fn has_external_port(bridge: &LinkMessage, links: &[LinkMessage]) -> bool {
    let membership = LinkAttribute::Controller(bridge.header.index);
    let mut ports = links
        .iter()
        .filter(|link| link.attributes.contains(&membership));
    ports.any(|port| !may_belong_to_cni(port) && !is_virtual(port))
}

fn may_belong_to_cni(link: &LinkMessage) -> bool {
    const KINDS: [InfoKind; 4] = [
        InfoKind::Veth,
        InfoKind::Vxlan,
        InfoKind::Geneve,
        InfoKind::IpIp,
    ];
    KINDS.into_iter().any(|kind| has_kind(link, kind))
}

/// Returns the interface of the best default route.
fn with_default_route<'a>(
    links: &'a [LinkMessage],
    routes: &[RouteMessage],
) -> Result<&'a LinkMessage, UplinkError> {
    let mut defaults: Vec<_> = routes.iter().filter(|route| is_default(route)).collect();
    // Prefer IPv4 routes, and then the lowest metric.
    defaults.sort_by_key(|route| (u8::from(route.header.address_family), metric(route)));
    let interfaces = defaults
        .into_iter()
        .flat_map(|route| next_hops(route).interfaces);
    interfaces
        .into_iter()
        .find_map(|index| with_index(links, index))
        .ok_or(UplinkError::NoDefaultRoute)
}

/// Returns whether an interface name matches a selector. A trailing `+` matches any suffix, as in
/// iptables and Cilium.
fn has_name(name: &str, selector: &str) -> bool {
    selector
        .strip_suffix('+')
        .map_or(name == selector, |start| name.starts_with(start))
}

/// Expands an `--uplink` pattern such as `eth+` to the names of the matching interfaces that have an
/// IP address. Returns `selector` unchanged if no interface matches.
fn expanded<'a>(
    selector: &'a str,
    links: &'a [LinkMessage],
    addresses: &[HostAddress],
) -> Vec<&'a str> {
    let has_address = |link: &&LinkMessage| {
        addresses
            .iter()
            .any(|entry| entry.interface == link.header.index)
    };
    let names: Vec<_> = links
        .iter()
        .filter(has_address)
        .map(name)
        .filter(|name| has_name(name, selector))
        .collect();
    if names.is_empty() {
        vec![selector]
    } else {
        names
    }
}

/// Returns the interface that a value of `--uplink` names. If the value is an address of the node, that address is returned too.
///
/// No packet leaves through a loopback or dummy interface, so an address there selects the interface with the default route.
fn find_wanted<'a>(
    selector: &str,
    links: &'a [LinkMessage],
    addresses: &[HostAddress],
    routes: &[RouteMessage],
) -> Result<(&'a LinkMessage, Option<HostAddress>), UplinkError> {
    let Ok(address) = selector.parse::<IpAddr>() else {
        let named = links.iter().find(|link| name(link) == selector);
        return Ok((
            named.ok_or_else(|| UplinkError::Missing(selector.to_owned()))?,
            None,
        ));
    };

    let entry = addresses.iter().find(|entry| entry.address == address);
    let link = match entry.and_then(|entry| with_index(links, entry.interface)) {
        Some(link) if !is_local(link) => link,
        _ => with_default_route(links, routes)?,
    };
    Ok((link, entry.copied()))
}

/// Builds an `Uplink` from the netlink description of an interface. The source addresses for
/// masquerading are taken from `preferred_addresses` if possible.
fn uplink(
    link: &LinkMessage,
    preferred_addresses: &[IpAddr],
    addresses: &[HostAddress],
) -> Result<Uplink, UplinkError> {
    if !has_supported_type(link) {
        return Err(UplinkError::LinkType(
            name(link).to_owned(),
            link.header.link_layer_type,
        ));
    }

    Ok(Uplink {
        name: name(link).to_owned(),
        index: link.header.index,
        mtu: mtu(link),
        is_ethernet: link.header.link_layer_type == LinkLayerType::Ether,
        ipv4: masquerade_address(link, preferred_addresses, addresses, IpAddr::is_ipv4),
        ipv6: masquerade_address(link, preferred_addresses, addresses, IpAddr::is_ipv6),
    })
}

/// Chooses an uplink's source address for masquerading in one IP family: a preferred address if there
/// is any, or else the most stable address of the interface.
fn masquerade_address(
    link: &LinkMessage,
    preferred_addresses: &[IpAddr],
    addresses: &[HostAddress],
    is_in_family: fn(&IpAddr) -> bool,
) -> Option<IpAddr> {
    if let Some(address) = preferred_addresses.iter().copied().find(is_in_family) {
        return Some(address);
    }

    let mut candidates: Vec<_> = addresses
        .iter()
        .filter(|entry| entry.interface == link.header.index && is_in_family(&entry.address))
        .collect();
    if candidates.first()?.address.is_ipv6() {
        // The kernel lists the newest IPv6 address first, so reverse the list to prefer the oldest.
        candidates.reverse();
    }

    // Prefer the oldest primary address that has a subnet. This avoids virtual IPs, which may move
    // to another node: they are added later, and are usually a /32 or /128.
    let best_entry = candidates.into_iter().min_by_key(|entry| {
        (
            entry.is_secondary,
            !is_in_network(entry),
            is_unique_local(entry.address),
        )
    })?;
    Some(best_entry.address)
}

fn with_index(links: &[LinkMessage], index: u32) -> Option<&LinkMessage> {
    links.iter().find(|link| link.header.index == index)
}

/// Returns whether `address` is a unique local IPv6 address, which is not routable on the internet
/// (RFC 4193).
const fn is_unique_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unique_local())
}

const fn is_in_network(entry: &HostAddress) -> bool {
    entry.prefix_len < host_prefix_len(entry.address)
}

/// Returns whether `route` is a default route in the main table. Other tables apply only to some
/// packets, such as VPN traffic.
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

/// Returns whether this kind of interface usually leads to containers, virtual machines or a VPN.
/// Such interfaces are often short-lived.
fn is_virtual(link: &LinkMessage) -> bool {
    const KINDS: [InfoKind; 4] = [
        InfoKind::Tun,
        InfoKind::MacVlan,
        InfoKind::MacVtap,
        InfoKind::IpVlan,
    ];
    is_local(link) || KINDS.into_iter().any(|kind| has_kind(link, kind))
}

/// Whether the BPF programs can read the packets of the interface. WireGuard and TUN interfaces have the type `None`.
const fn has_supported_type(link: &LinkMessage) -> bool {
    matches!(
        link.header.link_layer_type,
        LinkLayerType::Ether | LinkLayerType::None
    )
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
    fn only_a_vpn_that_has_the_shared_address_space_to_itself_counts_as_tailscale() {
        // Each row has the address of an Ethernet uplink, the address of a VPN, and the result.
        let rows = [
            ("192.168.1.2", "100.64.0.1", true),
            ("192.168.1.2", "100.127.255.254", true),
            ("192.168.1.2", "100.128.0.1", false),
            ("192.168.1.2", "10.0.0.1", false),
            ("100.64.1.2", "10.0.0.1", false),
            ("100.64.1.2", "100.100.0.1", false),
        ];
        let uplink = |address: &str, is_ethernet| Uplink {
            name: address.to_owned(),
            index: 2,
            mtu: 1500,
            is_ethernet,
            ipv4: address.parse().ok(),
            ipv6: None,
        };

        for (ethernet, vpn, is_tailscale) in rows {
            let uplinks = Uplinks {
                wanted: Vec::new(),
                found: vec![uplink(ethernet, true), uplink(vpn, false)],
                unserved: Vec::new(),
            };

            let found = uplinks.tailscale().map(|uplink| uplink.name.as_str());
            assert_eq!(found, is_tailscale.then_some(vpn), "{ethernet}, {vpn}");
        }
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
        assert_eq!(found.ipv4, None);
        assert_eq!(found.ipv6, Some(addresses[1].address));
    }

    /// What becomes of a second interface.
    #[derive(Debug, PartialEq)]
    enum Role {
        Uplink,
        Unserved(Obstacle),
        Internal,
    }

    /// A node whose interfaces are added one by one. The first has the node IP.
    #[derive(Default)]
    struct Machine {
        links: Vec<LinkMessage>,
        addresses: Vec<HostAddress>,
        routes: Vec<RouteMessage>,
    }

    impl Machine {
        /// Adds an interface. It is an Ethernet card in a /24, unless words in `description` say otherwise.
        fn with(mut self, description: &str) -> Self {
            let number = u8::try_from(self.links.len()).unwrap();
            let index = u32::from(number) + 2;
            let mut link = link(index, &format!("if{number}"), LinkLayerType::Ether);
            link.header.flags = LinkFlags::Up;
            let mut prefix_len = 24;
            let mut route = RouteMessageBuilder::<std::net::Ipv4Addr>::new()
                .destination_prefix([10, number, 0, 0].into(), 24)
                .output_interface(index)
                .build();

            let mut has_address = true;
            for word in description.split_whitespace() {
                match word {
                    "/32" => prefix_len = 32,
                    "unnumbered" => has_address = false,
                    "default" => route.header.destination_prefix_length = 0,
                    "no-route" => route.attributes.clear(),
                    "remote-peer" => link.attributes.push(LinkAttribute::LinkNetNsId(0)),
                    "own-table" => route.header.table = 52,
                    "small-mtu" => link.attributes[1] = LinkAttribute::Mtu(1280),
                    "raw-ip" => link.header.link_layer_type = LinkLayerType::None,
                    "ppp" => link.header.link_layer_type = LinkLayerType::Ppp,
                    "with-card" => self.links[0]
                        .attributes
                        .push(LinkAttribute::Controller(index)),
                    kind => link
                        .attributes
                        .push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind_named(
                            kind,
                        ))])),
                }
            }

            self.links.push(link);
            self.routes.push(route);
            if has_address {
                self.addresses.push(HostAddress {
                    interface: index,
                    address: [10, number, 0, 2].into(),
                    prefix_len,
                    is_secondary: false,
                });
            }
            self
        }

        fn role_of(&self, name: &str, wanted: &str) -> Role {
            let uplinks = choose(
                &wanted.split(',').map(str::to_owned).collect::<Vec<_>>(),
                &self.links,
                &self.addresses,
                &self.routes,
            )
            .unwrap();

            match uplinks
                .unserved(&uplinks)
                .iter()
                .find(|interface| interface.name == name)
            {
                Some(interface) => Role::Unserved(interface.obstacle),
                None if uplinks.iter().any(|uplink| uplink.name == name) => Role::Uplink,
                None => Role::Internal,
            }
        }
    }

    fn kind_named(name: &str) -> InfoKind {
        use InfoKind::{
            Bond, Bridge, Dummy, IpIp, IpVlan, MacVlan, Tun, Veth, Vlan, Vxlan, Wireguard,
        };

        let kinds = [
            Bond, Bridge, Dummy, IpIp, IpVlan, MacVlan, Tun, Veth, Vlan, Vxlan, Wireguard,
        ];
        kinds
            .into_iter()
            .find(|kind| kind.to_string() == name)
            .unwrap()
    }

    #[test]
    fn each_interface_with_external_traffic_is_an_uplink_or_is_named() {
        const NODE_IP: &str = "10.0.0.2";

        for (description, expected) in [
            ("", Role::Uplink),
            ("/32", Role::Uplink),
            ("/32 default", Role::Uplink),
            ("veth /32 default", Role::Uplink),
            ("/32 no-route", Role::Uplink),
            ("veth remote-peer /32 default own-table", Role::Uplink),
            ("bond", Role::Uplink),
            ("vlan", Role::Uplink),
            ("bridge default", Role::Uplink),
            ("bridge with-card", Role::Uplink),
            ("macvlan default", Role::Uplink),
            ("small-mtu default", Role::Uplink),
            ("small-mtu", Role::Unserved(Obstacle::SmallerMtu)),
            (
                "small-mtu default own-table",
                Role::Unserved(Obstacle::SmallerMtu),
            ),
            ("macvlan", Role::Unserved(Obstacle::Virtual)),
            ("ipvlan", Role::Unserved(Obstacle::Virtual)),
            ("wireguard raw-ip", Role::Unserved(Obstacle::Vpn)),
            ("tun raw-ip /32 own-table", Role::Unserved(Obstacle::Vpn)),
            (
                "wireguard raw-ip /32 default",
                Role::Unserved(Obstacle::Vpn),
            ),
            ("ppp /32 default", Role::Unserved(Obstacle::LinkType)),
            ("unnumbered default", Role::Unserved(Obstacle::NoAddress)),
            ("unnumbered no-route", Role::Internal),
            ("bridge", Role::Internal),
            ("dummy", Role::Internal),
            ("veth remote-peer /32", Role::Internal),
            ("veth /32 default own-table", Role::Internal),
            ("vxlan /32", Role::Internal),
            ("ipip raw-ip /32", Role::Internal),
        ] {
            let machine = Machine::default().with("").with(description);
            assert_eq!(machine.role_of("if1", NODE_IP), expected, "{description}");
        }

        // A VPN is an uplink if it has the node IP, and so is the interface that carries it.
        for vpn in [
            "wireguard raw-ip small-mtu",
            "tun raw-ip /32 own-table small-mtu",
        ] {
            let machine = Machine::default().with(vpn).with("default");
            assert_eq!(machine.role_of("if0", NODE_IP), Role::Uplink, "{vpn}");
            assert_eq!(machine.role_of("if1", NODE_IP), Role::Uplink, "{vpn}");
        }

        let five = ["", "", "", "", "default"]
            .into_iter()
            .fold(Machine::default(), Machine::with);
        assert_eq!(five.role_of("if4", NODE_IP), Role::Uplink);
        assert_eq!(five.role_of("if1", "!if1"), Role::Internal);
        assert_eq!(five.role_of("if3", "!if1"), Role::Uplink);
        assert_eq!(five.role_of("if0", "!if0,10.0.0.2"), Role::Internal);
        assert_eq!(
            five.role_of("if3", NODE_IP),
            Role::Unserved(Obstacle::TooMany)
        );
        assert_eq!(
            five.role_of("if4", "if0"),
            Role::Unserved(Obstacle::NotListed)
        );
    }

    #[test]
    fn a_fifth_interface_takes_the_place_of_a_deleted_uplink_until_that_returns() {
        let five = [""; 5].into_iter().fold(Machine::default(), Machine::with);
        let uplinks = |links| {
            choose(
                &["10.0.0.2".to_owned()],
                links,
                &five.addresses,
                &five.routes,
            )
            .unwrap()
        };
        let mut remaining = five.links.clone();
        remaining.retain(|link| name(link) != "if2");

        assert!(uplinks(&remaining).replace(&uplinks(&five.links), true));
        assert!(uplinks(&five.links).replace(&uplinks(&remaining), true));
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
            link(4, "ppp0", LinkLayerType::Ppp),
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
        ];
        let found = |wanted: &[&str]| {
            let wanted: Vec<_> = wanted.iter().map(ToString::to_string).collect();
            choose(&wanted, &links, &addresses, &routes).map_err(|error| error.to_string())
        };
        let find = |wanted: &[&str]| {
            let found = found(wanted)?;
            let show = |uplink: &Uplink| format!("{} {}", uplink.name, uplink.ipv4.unwrap());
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
            find(&["ppp0"])
                .unwrap_err()
                .contains("ppp0 has the unsupported link type")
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
        let without_ipv4 = with(|uplink| uplink.ipv4 = None);
        assert!(
            !before.replace(&before, true) && !without_ipv4.replace(&before, true),
            "for a moment"
        );
        assert!(before.replace(&without_ipv4, true));
        assert!(with(|uplink| uplink.index = 9).replace(&before, true));
        assert!(with(|uplink| uplink.mtu = 1400).replace(&before, true));
        let without_ipv6 = with(|uplink| uplink.ipv6 = None);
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
