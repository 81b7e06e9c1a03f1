//! The BGP configuration of a cluster: which nodes connect to which routers, and what they announce.
//!
//! ```text
//! BgpClusterConfig ─ selects ─► nodes ◄─ BgpNodeOverride
//!   └─ peer ─ names ─► BgpPeerConfig ─ selects ─► BgpAdvertisement ─ selects ─► services
//! ```
//!
//! Each of Cilium's BGP objects becomes one record, so that an invalid object leaves its last valid
//! record in place. The apiserver's flags become records of the same types.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, is_default, key};
use crate::{Area, Excerpt, IpPrefix, LandbridgeKey, ObjectName, Selector};

/// The kinds of records under `landbridge/local/bgp/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BgpRecordKind {
    ClusterConfig,
    PeerConfig,
    Advertisement,
    /// A [`BgpNodeOverride`], which has the name of its node.
    NodeOverride,
}

impl BgpRecordKind {
    pub const ALL: [Self; 4] = [
        Self::ClusterConfig,
        Self::PeerConfig,
        Self::Advertisement,
        Self::NodeOverride,
    ];

    /// Returns the kind whose records are in `landbridge/local/bgp/<folder>/`.
    pub fn in_folder(folder: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.folder() == folder)
    }

    pub fn key(self, name: &ObjectName) -> LandbridgeKey {
        key(Area::Local, &["bgp", self.folder(), name.as_str()])
    }

    /// Whether `key` is the key of a record of this kind.
    pub fn has_key(self, key: &str) -> bool {
        let path = key.strip_prefix("landbridge/local/bgp/");
        path.and_then(|path| path.split_once('/'))
            .is_some_and(|(folder, _)| folder == self.folder())
    }

    const fn folder(self) -> &'static str {
        match self {
            Self::ClusterConfig => "cluster-configs",
            Self::PeerConfig => "peer-configs",
            Self::Advertisement => "advertisements",
            Self::NodeOverride => "node-overrides",
        }
    }
}

/// The routers to which a group of nodes connects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpClusterConfig {
    pub node_selector: Selector,
    pub instances: Vec<BgpInstance>,
}

/// The routers to which a node connects with the same AS number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpInstance {
    pub name: String,
    /// The nodes' AS number. Without it, each node needs a [`BgpNodeOverride`].
    pub local_asn: Option<u32>,
    pub peers: Vec<BgpPeer>,
}

/// A router to which nodes connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BgpPeer {
    pub name: String,
    pub address: RouterAddress,
    /// The router's AS number. `None` accepts any number.
    pub asn: Option<u32>,
    /// The name of a [`BgpPeerConfig`]. Without one, nothing is announced to the router.
    pub config: Option<ObjectName>,
}

/// Where a node finds a router. The text form is an IP address, `gateway` or `gateway6`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RouterAddress {
    Ip(IpAddr),
    /// The next hop of the node's IPv4 default route.
    Ipv4Gateway,
    /// The next hop of the node's IPv6 default route.
    Ipv6Gateway,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid router address {0}, use a unicast IP address that is not link-local, gateway or gateway6"
)]
pub struct InvalidRouterAddress(Excerpt);

impl FromStr for RouterAddress {
    type Err = InvalidRouterAddress;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "gateway" => return Ok(Self::Ipv4Gateway),
            "gateway6" => return Ok(Self::Ipv6Gateway),
            _ => {}
        }

        let invalid = || InvalidRouterAddress(Excerpt::new(text));
        let address: IpAddr = text.parse().map_err(|_| invalid())?;
        let address = address.to_canonical();

        // A link-local address would also need the name of an interface.
        let is_link_local = matches!(address, IpAddr::V6(ipv6) if ipv6.is_unicast_link_local());
        if address.is_unspecified() || address.is_multicast() || is_link_local {
            return Err(invalid());
        }
        Ok(Self::Ip(address))
    }
}

impl fmt::Display for RouterAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Ipv4Gateway => f.write_str("gateway"),
            Self::Ipv6Gateway => f.write_str("gateway6"),
        }
    }
}

/// The settings of sessions with routers, and the advertisements that these routers get.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpPeerConfig {
    pub transport: BgpTransport,
    /// The interval of BFD packets in milliseconds, or `None` for sessions without BFD.
    pub bfd_interval_ms: Option<u32>,
    /// Selects the [`BgpAdvertisement`]s whose IPv4 routes are announced. `None` selects none.
    pub ipv4_advertisements: Option<Selector>,
    /// Selects the [`BgpAdvertisement`]s whose IPv6 routes are announced. `None` selects none.
    pub ipv6_advertisements: Option<Selector>,
}

impl BgpPeerConfig {
    /// The BFD interval that routers use by default, in milliseconds.
    pub const DEFAULT_BFD_INTERVAL_MS: u32 = 300;
    /// The range of [`BgpPeerConfig::bfd_interval_ms`].
    pub const BFD_INTERVALS_MS: RangeInclusive<u32> = 50..=10_000;
}

/// The settings of a BGP session that cannot change without a new connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpTransport {
    /// The router's TCP port.
    pub port: u16,
    /// The interface whose address is the source of the connection. By default, the routes decide.
    pub source_interface: Option<String>,
    /// The hold time that the node proposes, at least 3 s (RFC 4271, section 4.2).
    pub hold_seconds: u16,
    /// The longest time between two keepalives. They are also sent three times per hold time.
    pub keepalive_seconds: u16,
    /// How long the router keeps the routes while the agent restarts, up to 4,095 s (RFC 4724,
    /// section 3). `None` turns graceful restart off.
    pub restart_seconds: Option<u16>,
    pub password: Option<BgpPassword>,
}

impl BgpTransport {
    /// The range of [`BgpTransport::hold_seconds`].
    pub const HOLD_SECONDS: RangeInclusive<u16> = 3..=u16::MAX;
    /// The range of [`BgpTransport::restart_seconds`].
    pub const RESTART_SECONDS: RangeInclusive<u16> = 1..=4095;
}

impl Default for BgpTransport {
    /// Returns Cilium's defaults, but with graceful restart.
    fn default() -> Self {
        Self {
            port: 179,
            source_interface: None,
            hold_seconds: 90,
            keepalive_seconds: 30,
            restart_seconds: Some(120),
            password: None,
        }
    }
}

/// The key of the TCP MD5 signature option (RFC 2385). Its `Debug` output hides the key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BgpPassword(String);

impl BgpPassword {
    /// The longest key that Linux accepts, in bytes (`TCP_MD5SIG_MAXKEYLEN`).
    pub const MAX_BYTES: usize = 80;

    /// Returns `None` if `password` is empty or longer than [`BgpPassword::MAX_BYTES`].
    pub fn new(password: String) -> Option<Self> {
        let is_valid = (1..=Self::MAX_BYTES).contains(&password.len());
        is_valid.then_some(Self(password))
    }

    pub fn expose(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl fmt::Debug for BgpPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BgpPassword(hidden)")
    }
}

/// A group of addresses to announce. A [`BgpPeerConfig`] selects it by its labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpAdvertisement {
    pub labels: BTreeMap<String, String>,
    pub entries: Vec<BgpAdvertisementEntry>,
}

impl BgpAdvertisement {
    pub fn has_cluster_ips(&self) -> bool {
        let mut entries = self.entries.iter();
        entries.any(|entry| matches!(entry.addresses, AdvertisedAddresses::ClusterIps(_)))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BgpAdvertisementEntry {
    pub addresses: AdvertisedAddresses,
    #[serde(default)]
    pub attributes: RouteAttributes,
    #[serde(default, skip_serializing_if = "is_default")]
    pub aggregation: Aggregation,
}

/// The prefix lengths with which the addresses of services are announced. `None` announces single
/// addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Aggregation {
    pub ipv4_length: Option<u8>,
    pub ipv6_length: Option<u8>,
}

impl Aggregation {
    /// Returns the prefix that stands for `address`, unless its family is not aggregated.
    pub fn prefix_of(self, address: IpAddr) -> Option<IpPrefix> {
        let length = match address {
            IpAddr::V4(_) => self.ipv4_length,
            IpAddr::V6(_) => self.ipv6_length,
        };
        IpPrefix::containing(address, length?).ok()
    }
}

/// A kind of addresses that nodes announce. A selector matches [`RoutableService::labels`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AdvertisedAddresses {
    /// The pod CIDRs of the announcing node.
    PodCidrs,
    LoadBalancerIps(Selector),
    ExternalIps(Selector),
    ClusterIps(Selector),
    /// The addresses of the announcing node's interface with this name.
    Interface(String),
}

/// The path attributes that an administrator can give to a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteAttributes {
    pub communities: BTreeSet<Community>,
    /// The local preference, which only iBGP sessions carry.
    pub local_preference: Option<u32>,
}

impl RouteAttributes {
    /// The most communities on a route. They fill less than half of a BGP message.
    pub const MAX_COMMUNITIES: usize = 128;
}

/// A BGP community. The text forms are `65000:100`, `65000:1:2` and names such as `no-export`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Community {
    /// A community of RFC 1997.
    Standard(u32),
    /// A community of RFC 8092: an AS number and two values.
    Large([u32; 3]),
}

/// The well-known communities in IANA's registry, with the names that Cilium uses.
const WELL_KNOWN_COMMUNITIES: [(&str, u32); 14] = [
    ("internet", 0),
    ("planned-shut", 0xffff_0000),
    ("accept-own", 0xffff_0001),
    ("route-filter-translated-v4", 0xffff_0002),
    ("route-filter-v4", 0xffff_0003),
    ("route-filter-translated-v6", 0xffff_0004),
    ("route-filter-v6", 0xffff_0005),
    ("llgr-stale", 0xffff_0006),
    ("no-llgr", 0xffff_0007),
    ("blackhole", 0xffff_029a),
    ("no-export", 0xffff_ff01),
    ("no-advertise", 0xffff_ff02),
    ("no-export-subconfed", 0xffff_ff03),
    ("no-peer", 0xffff_ff04),
];

impl Community {
    /// Asks routers to prefer other paths (RFC 8326).
    pub const GRACEFUL_SHUTDOWN: Self = Self::Standard(0xffff_0000);

    fn parse(text: &str) -> Option<Self> {
        let well_known = WELL_KNOWN_COMMUNITIES
            .iter()
            .find(|(name, _)| *name == text);
        if let Some((_, value)) = well_known {
            return Some(Self::Standard(*value));
        }

        let numbers: Option<Vec<u32>> = text.split(':').map(|part| part.parse().ok()).collect();
        match numbers?[..] {
            [value] => Some(Self::Standard(value)),
            [asn, value] if asn <= 0xffff && value <= 0xffff => {
                Some(Self::Standard(asn << 16 | value))
            }
            [asn, first, second] => Some(Self::Large([asn, first, second])),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid community {0}, use two numbers up to 65535 as in 65000:100, a large community such as \
     4200000000:1:2, or a name such as no-export"
)]
pub struct InvalidCommunity(Excerpt);

impl FromStr for Community {
    type Err = InvalidCommunity;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or_else(|| InvalidCommunity(Excerpt::new(text)))
    }
}

impl fmt::Display for Community {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Standard(value) => write!(f, "{}:{}", value >> 16, value & 0xffff),
            Self::Large([asn, first, second]) => write!(f, "{asn}:{first}:{second}"),
        }
    }
}

/// The settings in which one node differs from its [`BgpClusterConfig`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpNodeOverride {
    /// The overrides by the name of the [`BgpInstance`].
    pub instances: BTreeMap<String, BgpInstanceOverride>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpInstanceOverride {
    pub router_id: Option<Ipv4Addr>,
    pub local_asn: Option<u32>,
    /// The source addresses of connections, by the name of the [`BgpPeer`].
    pub local_addresses: BTreeMap<String, IpAddr>,
}

/// What nodes need to know about a service to announce its addresses.
///
/// It has only addresses from ranges that an administrator has configured, so a tenant cannot make
/// a node announce any other address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RoutableService {
    /// The labels of the Service, with `io.kubernetes.service.name` and
    /// `io.kubernetes.service.namespace`.
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub load_balancer_ips: BTreeSet<IpAddr>,
    #[serde(skip_serializing_if = "is_default")]
    pub external_ips: BTreeSet<IpAddr>,
    /// It is empty unless the cluster serves its cluster IPs to external clients.
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_ips: BTreeSet<IpAddr>,
}

impl RoutableService {
    /// Returns all addresses that an advertisement can select.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let external = self.load_balancer_ips.union(&self.external_ips);
        external.chain(&self.cluster_ips).copied()
    }
}

impl LandbridgeRecord for BgpClusterConfig {}
impl LandbridgeRecord for BgpPeerConfig {}
impl LandbridgeRecord for BgpAdvertisement {}
impl LandbridgeRecord for BgpNodeOverride {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn communities_are_read_in_all_of_ciliums_forms() {
        let cases = [
            ("65000:100", Some("65000:100")),
            ("4259840100", Some("65000:100")),
            ("no-export", Some("65535:65281")),
            ("4200000000:1:2", Some("4200000000:1:2")),
            ("65536:1", None),
            ("1:65536", None),
            ("1:2:3:4", None),
            ("", None),
        ];

        for (text, expected) in cases {
            let parsed = text.parse::<Community>().ok();
            let shown = parsed.map(|community| community.to_string());
            assert_eq!(shown.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_router_needs_an_address_that_can_be_dialled() {
        for text in ["192.0.2.1", "2001:db8::1", "gateway", "gateway6"] {
            assert_eq!(text.parse::<RouterAddress>().unwrap().to_string(), text);
        }
        for text in ["0.0.0.0", "224.0.0.5", "fe80::1", "192.0.2.1/32", "router"] {
            assert!(text.parse::<RouterAddress>().is_err(), "{text}");
        }
    }

    #[test]
    fn debug_output_hides_the_password() {
        let transport = BgpTransport {
            password: BgpPassword::new("swordfish".to_owned()),
            ..BgpTransport::default()
        };

        assert!(!format!("{transport:?}").contains("swordfish"));
    }
}
