//! The interfaces through which packets leave the node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::IpPrefix;
use rtnetlink::packet_route::link::{InfoKind, LinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteType};

use super::uplink::{has_kind, name};
use crate::host::routes::foreign_destination;

/// Returns the destinations that are routed through each interface, without the routes of this agent.
///
/// Routes through a bridge are ignored unless they have a gateway, because they only lead to local
/// containers.
pub(super) fn egress_interfaces(
    links: &[LinkMessage],
    routes: &[RouteMessage],
) -> BTreeMap<String, BTreeSet<IpPrefix>> {
    let mut destinations: BTreeMap<String, BTreeSet<IpPrefix>> = BTreeMap::new();
    for route in routes
        .iter()
        .filter(|route| route.header.kind == RouteType::Unicast)
    {
        let destination =
            foreign_destination(route).filter(|prefix| !is_link_local(prefix.network()));
        let Some(destination) = destination else {
            continue;
        };

        let NextHops {
            interfaces,
            has_gateway,
        } = next_hops(route);
        let is_egress = |link: &&LinkMessage| {
            interfaces.contains(&link.header.index)
                && (has_gateway || !has_kind(link, InfoKind::Bridge))
        };
        for name in links.iter().filter(is_egress).map(name) {
            destinations
                .entry(name.to_owned())
                .or_default()
                .insert(destination);
        }
    }
    destinations
}

pub(super) fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// The output interfaces of a route, and whether the route uses a gateway.
pub(super) struct NextHops {
    /// The indices of the output interfaces. A multipath route may have several.
    pub(super) interfaces: Vec<u32>,
    has_gateway: bool,
}

pub(super) fn next_hops(route: &RouteMessage) -> NextHops {
    let mut interfaces = Vec::new();
    let mut has_gateway = false;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => interfaces.push(*index),
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => has_gateway = true,
            RouteAttribute::MultiPath(hops) => {
                interfaces.extend(hops.iter().map(|hop| hop.interface_index));
                has_gateway = true;
            }
            _ => {}
        }
    }
    NextHops {
        interfaces,
        has_gateway,
    }
}
