//! The sessions that a node should have, and the routes that it should announce in them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use landbridge_kvstore_schema::{
    BgpTransport, Community, IpPrefix, NamespacedName, RouteAttributes, RouterAddress,
};
use serde::{Deserialize, Serialize};

/// The desired BGP state of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BgpPlan {
    pub sessions: BTreeMap<PeerId, PlannedSession>,
    /// The addresses whose connections survive when a router moves them to another node.
    pub movable: BTreeSet<IpPrefix>,
    /// Sentences that explain why configured sessions are missing.
    pub problems: Vec<String>,
}

impl BgpPlan {
    pub fn has_bfd(&self) -> bool {
        self.sessions
            .values()
            .any(|session| session.bfd_interval.is_some())
    }

    /// Lowers the routes of the movable addresses to a fallback, so that routers prefer other nodes.
    pub fn hold_back_movable_routes(&mut self) {
        for session in self.sessions.values_mut() {
            for (prefix, route) in Arc::make_mut(&mut session.routes) {
                if self.movable.contains(prefix) {
                    route.preference = route.preference.min(Preference::Fallback);
                }
            }
        }
    }

    /// Returns the names of the interfaces whose addresses any session announces.
    pub fn advertised_interfaces(&self) -> BTreeSet<String> {
        let interfaces = self
            .sessions
            .values()
            .flat_map(|session| &session.interfaces);
        interfaces.map(|interface| interface.name.clone()).collect()
    }

    /// Adds a route for each address of the advertised interfaces, and a problem for each missing one.
    /// As in Cilium, loopback, multicast and IPv6 link-local addresses are left out.
    pub fn add_interface_routes(&mut self, addresses: &InterfaceAddresses) {
        for name in self.advertised_interfaces() {
            if !addresses.contains_key(&name) {
                self.problems.push(format!(
                    "a CiliumBGPAdvertisement names the interface {name:?}, which the node does not have; \
                     create the interface, or correct its name"
                ));
            }
        }

        for session in self.sessions.values_mut() {
            for interface in &session.interfaces {
                let addresses = addresses.get(&interface.name).into_iter().flatten();
                let prefixes = addresses
                    .filter(|address| is_routable(**address))
                    .map(|address| IpPrefix::host(*address))
                    .filter(|prefix| interface.families.contains(prefix));

                for prefix in prefixes {
                    let route = Route {
                        attributes: interface.attributes.clone(),
                        preference: Preference::Normal,
                        weight: None,
                        origin: RouteOrigin::Interface(interface.name.clone()),
                    };
                    merge_route(Arc::make_mut(&mut session.routes), prefix, route);
                }
            }
        }
    }
}

const fn is_routable(address: IpAddr) -> bool {
    let is_special_ipv6 = matches!(address, IpAddr::V6(ipv6) if ipv6.is_unicast_link_local() || ipv6.to_ipv4_mapped().is_some());
    !address.is_loopback() && !address.is_multicast() && !is_special_ipv6
}

/// The settings that determine the two IP addresses of a session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PeerId {
    pub router: RouterAddress,
    /// The source address, which takes precedence over `source_interface`.
    pub local_address: Option<IpAddr>,
    pub source_interface: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedSession {
    pub settings: SessionSettings,
    /// The interval of BFD packets, or `None` for a session without BFD.
    pub bfd_interval: Option<Duration>,
    pub routes: Arc<Routes>,
    /// The interfaces whose addresses [`BgpPlan::add_interface_routes`] adds to `routes`.
    pub interfaces: Vec<AdvertisedInterface>,
}

/// An interface of the node whose addresses are announced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedInterface {
    pub name: String,
    pub families: Families,
    pub attributes: RouteAttributes,
}

/// The addresses of interfaces, by name. An interface that is down has none, and one that does not
/// exist has no entry.
pub type InterfaceAddresses = BTreeMap<String, Vec<IpAddr>>;

/// The settings of a BGP session. A change needs a new connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionSettings {
    pub local_asn: u32,
    /// The router's AS number. `None` accepts any number.
    pub router_asn: Option<u32>,
    /// The node's BGP identifier.
    pub router_id: Ipv4Addr,
    /// The address families that the node offers.
    pub families: Families,
    pub transport: BgpTransport,
}

/// A set of address families. BGP uses only their unicast routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Families {
    pub ipv4: bool,
    pub ipv6: bool,
}

impl Families {
    pub const BOTH: Self = Self {
        ipv4: true,
        ipv6: true,
    };

    pub const fn contains(self, prefix: &IpPrefix) -> bool {
        match prefix {
            IpPrefix::V4(_) => self.ipv4,
            IpPrefix::V6(_) => self.ipv6,
        }
    }

    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self {
            ipv4: self.ipv4 && other.ipv4,
            ipv6: self.ipv6 && other.ipv6,
        }
    }

    pub const fn is_empty(self) -> bool {
        !self.ipv4 && !self.ipv6
    }
}

pub type Routes = BTreeMap<IpPrefix, Route>;

/// Adds a route. If several entries announce a prefix, it gets all their communities and the
/// highest local preference, as in Cilium. An aggregate is as good as its best address, so that one
/// service cannot move the traffic of all others.
pub fn merge_route(routes: &mut Routes, prefix: IpPrefix, route: Route) {
    match routes.entry(prefix) {
        Entry::Vacant(entry) => {
            entry.insert(route);
        }
        Entry::Occupied(entry) => {
            let merged = entry.into_mut();
            merged.preference = merged.preference.max(route.preference);

            let attributes = &mut merged.attributes;
            attributes.communities.extend(route.attributes.communities);
            attributes.local_preference = attributes
                .local_preference
                .max(route.attributes.local_preference);
        }
    }
}

/// A route that leads to this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub attributes: RouteAttributes,
    pub preference: Preference,
    /// The node's weight among all nodes with the same preference, in any unit. It is sent as the
    /// link bandwidth.
    pub weight: Option<u32>,
    /// What the route is for. It is not sent to the router.
    pub origin: RouteOrigin,
}

/// How a route compares with the routes of other nodes. Routers use only the nodes with the best
/// preference. Later variants are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Preference {
    /// The node cannot reach any backend. Its health probes may be wrong, so it keeps the route.
    Unhealthy,
    /// The node is about to stop serving the address.
    LastResort,
    /// The node serves the address well, but other nodes should get the traffic.
    Fallback,
    /// The node sends all traffic on to other clusters.
    Forwarding,
    Normal,
}

impl Preference {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unhealthy => "unhealthy",
            Self::LastResort => "last resort",
            Self::Fallback => "fallback",
            Self::Forwarding => "forwarding",
            Self::Normal => "normal",
        }
    }

    /// Returns the community that routes with this preference get (RFC 8326).
    pub const fn community(self) -> Option<Community> {
        match self {
            Self::Unhealthy | Self::LastResort => Some(Community::GRACEFUL_SHUTDOWN),
            Self::Fallback | Self::Forwarding | Self::Normal => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteOrigin {
    PodCidr,
    Service(NamespacedName),
    /// A prefix that stands for the addresses of several services.
    Aggregate,
    Interface(String),
}

impl fmt::Display for RouteOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PodCidr => f.write_str("pod CIDR"),
            Self::Service(name) => write!(f, "service {name}"),
            Self::Aggregate => f.write_str("aggregated services"),
            Self::Interface(name) => write!(f, "interface {name}"),
        }
    }
}
