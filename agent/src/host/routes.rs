//! Reads and writes the kernel routes that lead to local and remote pods.
//!
//! ```text
//! 10.1.1.3 dev lb4f1b…                               a pod of this node
//! unreachable 10.1.1.0/24                            addresses of this node that no pod has
//! 10.2.3.0/24 dev lb_vxlan src 10.1.1.1 mtu 1450     all pods of another node
//! 10.1.2.0/24 via 172.30.1.2 dev eth0                the same with `--direct-node-routes`
//! ```
//!
//! The agent marks its routes with a protocol number. It finds them again after a restart, and never changes
//! other routes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use landbridge_kvstore_schema::IpPrefix;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteScope, RouteType,
};

use crate::host::netlink::{Netlink, NetlinkError, PROTOCOL};

/// The kernel's main routing table, which holds all routes to pods.
pub(crate) const MAIN_TABLE: u32 = RouteHeader::RT_TABLE_MAIN as u32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// The index of the outgoing interface, or `None` for an `unreachable` route, for which the
    /// kernel returns ICMP errors.
    pub(crate) interface: Option<u32>,
    /// The next hop, if the route leads to another node without a tunnel.
    pub(crate) gateway: Option<IpAddr>,
    /// Source address of packets that the node itself sends.
    pub(crate) source: Option<IpAddr>,
    /// The route's MTU in bytes, if it is smaller than the interface MTU.
    pub(crate) mtu: Option<u32>,
}

impl Route {
    /// Returns whether the route leads to the pods of another node. The agent sets a preferred
    /// source address or a gateway only on such routes.
    pub(crate) const fn is_to_node(&self) -> bool {
        self.source.is_some() || self.gateway.is_some()
    }
}

/// A network that is directly attached to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttachedNetwork {
    pub(crate) prefix: IpPrefix,
    /// The index of the interface.
    pub(crate) interface: u32,
}

/// The agent's routes in one routing table, keyed by destination prefix.
pub(crate) type RouteTable = BTreeMap<IpPrefix, Route>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteChange {
    /// Adds a route. Fails if another program has a route to the same destination.
    Add(IpPrefix, Route),
    /// Overwrites the route that this agent previously installed for a prefix.
    Replace(IpPrefix, Route),
    Remove(IpPrefix, Route),
}

/// Returns the changes that turn the `actual` routes into the `desired` routes. A route that is not
/// desired is removed only if `may_be_gone` returns true for it.
///
/// Additions come first, so that an address that moves between prefixes always has a route.
pub(crate) fn plan(
    desired: &RouteTable,
    actual: &RouteTable,
    may_be_gone: impl Fn(&IpPrefix, &Route) -> bool,
) -> Vec<RouteChange> {
    let upserts = desired
        .iter()
        .filter_map(|(prefix, route)| match actual.get(prefix) {
            None => Some(RouteChange::Add(*prefix, *route)),
            Some(current_route) => {
                (current_route != route).then_some(RouteChange::Replace(*prefix, *route))
            }
        });
    let stale_routes = actual
        .iter()
        .filter(|(prefix, route)| may_be_gone(prefix, route) && !desired.contains_key(prefix));
    upserts
        .chain(stale_routes.map(|(prefix, route)| RouteChange::Remove(*prefix, *route)))
        .collect()
}

impl RouteChange {
    pub(crate) const fn route(self) -> (IpPrefix, Route) {
        match self {
            Self::Add(prefix, route)
            | Self::Replace(prefix, route)
            | Self::Remove(prefix, route) => (prefix, route),
        }
    }

    /// Applies this change to `table`, the in-memory copy of the kernel's routes.
    pub(crate) fn record(self, table: &mut RouteTable) {
        match self {
            Self::Add(prefix, route) | Self::Replace(prefix, route) => {
                table.insert(prefix, route);
            }
            Self::Remove(prefix, _) => drop(table.remove(&prefix)),
        }
    }
}

/// Reads this agent's routes from the kernel.
///
/// # Errors
/// [`NetlinkError`] if the kernel refuses the request.
pub(crate) async fn read(netlink: &Netlink, table: u32) -> Result<RouteTable, NetlinkError> {
    let routes = netlink.routes(move |message| from_message(&message, table));
    Ok(routes.await?.into_iter().collect())
}

/// Reads the networks that the node reaches without a router, with the most specific one first.
///
/// # Errors
/// [`NetlinkError`] if the kernel refuses the request.
pub(crate) async fn attached_networks(
    netlink: &Netlink,
) -> Result<Vec<AttachedNetwork>, NetlinkError> {
    let mut networks = netlink.routes(|message| attached_network(&message)).await?;
    networks.sort_by_key(|network| Reverse(network.prefix.len()));
    Ok(networks)
}

fn attached_network(message: &RouteMessage) -> Option<AttachedNetwork> {
    let is_in_main_table = message
        .attributes
        .contains(&RouteAttribute::Table(MAIN_TABLE));
    if !is_in_main_table || message.header.kind != RouteType::Unicast {
        return None;
    }

    let mut interface = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => interface = Some(*index),
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => return None,
            _ => {}
        }
    }
    Some(AttachedNetwork {
        prefix: foreign_destination(message)?,
        interface: interface?,
    })
}

/// Adds, replaces or removes a route in the kernel routing table `table`.
///
/// # Errors
/// [`NetlinkError`] if the kernel refuses the request.
pub(crate) async fn apply(
    netlink: &Netlink,
    table: u32,
    change: RouteChange,
) -> Result<(), NetlinkError> {
    match change {
        RouteChange::Add(prefix, route) => {
            netlink
                .add_route(message(table, prefix, route), &prefix.to_string())
                .await
        }
        RouteChange::Replace(prefix, route) => {
            netlink
                .replace_route(message(table, prefix, route), &prefix.to_string())
                .await
        }
        RouteChange::Remove(prefix, route) => {
            netlink
                .remove_route(message(table, prefix, route), &prefix.to_string())
                .await
        }
    }
}

/// Builds the netlink message for a route to `prefix`, tagged with the agent's protocol number.
fn message(table: u32, prefix: IpPrefix, route: Route) -> RouteMessage {
    let mut message = match prefix {
        IpPrefix::V4(prefix) => RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(prefix.network(), prefix.len())
            .scope(RouteScope::Link)
            .build(),
        // IPv6 routes have no scope.
        IpPrefix::V6(prefix) => RouteMessageBuilder::<Ipv6Addr>::new()
            .destination_prefix(prefix.network(), prefix.len())
            .build(),
    };

    if let Some(gateway) = route.gateway {
        message.header.scope = RouteScope::Universe;
        message
            .attributes
            .push(RouteAttribute::Gateway(gateway.into()));
    }

    message.header.protocol = PROTOCOL;
    // Pass the table number as an attribute, because the header's table field has only 8 bits.
    message.attributes.push(RouteAttribute::Table(table));
    match route.interface {
        Some(interface) => message.attributes.push(RouteAttribute::Oif(interface)),
        None => message.header.kind = RouteType::Unreachable,
    }
    if let Some(source) = route.source {
        message
            .attributes
            .push(RouteAttribute::PrefSource(source.into()));
    }
    if let Some(mtu) = route.mtu {
        message
            .attributes
            .push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
    }
    message
}

/// Returns the destination of a route, unless it is a route of this agent.
pub(crate) fn foreign_destination(message: &RouteMessage) -> Option<IpPrefix> {
    if message.header.protocol == PROTOCOL {
        return None;
    }
    destination(message)
}

fn destination(message: &RouteMessage) -> Option<IpPrefix> {
    let everywhere = match message.header.address_family {
        AddressFamily::Inet => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        AddressFamily::Inet6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        _ => return None,
    };
    let network = message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Destination(address) => Some(ip(address)),
            _ => None,
        });
    IpPrefix::new(
        network.unwrap_or(Some(everywhere))?,
        message.header.destination_prefix_length,
    )
    .ok()
}

/// Parses a netlink route message into its destination and route. Returns `None` if the route does
/// not belong to this agent, is not in `table`, or is incomplete.
fn from_message(message: &RouteMessage, table: u32) -> Option<(IpPrefix, Route)> {
    if message.header.protocol != PROTOCOL
        || !message.attributes.contains(&RouteAttribute::Table(table))
    {
        return None;
    }

    let mut interface = None;
    let mut gateway = None;
    let mut source = None;
    let mut mtu = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::PrefSource(address) => source = ip(address),
            RouteAttribute::Gateway(address) => gateway = ip(address),
            RouteAttribute::Oif(index) => interface = Some(*index),
            RouteAttribute::Metrics(metrics) => {
                mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }

    if message.header.kind == RouteType::Unreachable {
        // The kernel reports the loopback interface for unreachable IPv6 routes. Ignore it, so that
        // the route equals the route that the agent wrote.
        interface = None;
    } else if interface.is_none() {
        return None;
    }

    Some((
        destination(message)?,
        Route {
            interface,
            gateway,
            source,
            mtu,
        },
    ))
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some((*address).into()),
        RouteAddress::Inet6(address) => Some((*address).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::{Ipv4Prefix, Ipv6Prefix};
    use proptest::prelude::*;
    use rtnetlink::packet_route::route::RouteProtocol;

    use super::*;

    fn any_table() -> impl Strategy<Value = RouteTable> {
        let address = |is_v4: bool, third: u8, last: u8| {
            if is_v4 {
                IpAddr::from([10, 1, third, last])
            } else {
                IpAddr::from([0xfd10, 1, third.into(), 0, 0, 0, 0, last.into()])
            }
        };
        let route = (any::<bool>(), any::<Option<u8>>(), any::<Option<bool>>()).prop_map(
            move |(is_v4, interface, source)| {
                let interface = interface.map(|index| 1 + u32::from(index % 3));
                let source = source.map(|other| address(is_v4, u8::from(other), 1));
                Route {
                    interface,
                    gateway: source.filter(|_| interface == Some(1)),
                    source,
                    mtu: source.map(|_| 1450),
                }
            },
        );
        let prefix = (
            any::<bool>(),
            0u8..4,
            prop::sample::select(vec![16u8, 24, 32]),
        )
            .prop_map(move |(is_v4, third, len)| match address(is_v4, third, 0) {
                IpAddr::V4(network) => IpPrefix::V4(Ipv4Prefix::containing(network, len).unwrap()),
                IpAddr::V6(network) => {
                    IpPrefix::V6(Ipv6Prefix::containing(network, len + 16).unwrap())
                }
            });
        prop::collection::btree_map(prefix, route, 0..6)
    }

    fn applied(actual: &RouteTable, changes: &[RouteChange]) -> RouteTable {
        let mut table = actual.clone();
        for change in changes {
            match change {
                RouteChange::Add(prefix, _) => {
                    assert!(
                        !table.contains_key(prefix),
                        "an existing route is replaced, not added"
                    );
                }
                RouteChange::Replace(prefix, _) => {
                    assert!(
                        table.contains_key(prefix),
                        "only an existing route is replaced"
                    );
                }
                RouteChange::Remove(prefix, route) => {
                    assert_eq!(
                        table.get(prefix),
                        Some(route),
                        "only an existing route is removed"
                    );
                }
            }
            change.record(&mut table);
        }
        table
    }

    proptest! {
        #[test]
        fn plans_converge(desired in any_table(), actual in any_table()) {
            let after = applied(&actual, &plan(&desired, &actual, |_, _| true));
            prop_assert_eq!(&after, &desired);
            prop_assert!(plan(&desired, &after, |_, _| true).is_empty());
        }

        /// A destination of both tables has a route after each change.
        #[test]
        fn plans_leave_no_gap(desired in any_table(), actual in any_table()) {
            let changes = plan(&desired, &actual, |_, _| true);
            for done in 0..=changes.len() {
                let between = applied(&actual, &changes[..done]);
                let lasting = desired.keys().filter(|prefix| actual.contains_key(prefix));
                for prefix in lasting {
                    prop_assert!(between.contains_key(prefix));
                }
            }
        }

        #[test]
        fn messages_read_back(table in any_table()) {
            let read: RouteTable =
                table.iter().filter_map(|(prefix, route)| from_message(&message(MAIN_TABLE, *prefix, *route), MAIN_TABLE)).collect();
            prop_assert_eq!(read, table);
        }
    }

    #[test]
    fn routes_of_other_programs_are_ignored() {
        let prefix = "10.1.2.0/24".parse().unwrap();
        let mut other = message(
            MAIN_TABLE,
            prefix,
            Route {
                interface: Some(3),
                gateway: None,
                source: None,
                mtu: None,
            },
        );
        other.header.protocol = RouteProtocol::Static;
        assert_eq!(from_message(&other, MAIN_TABLE), None);
    }
}
