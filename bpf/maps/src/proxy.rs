//! The node's proxy, and the addresses that pods have learned from DNS.
//!
//! ```text
//!  pod ── query ──► proxy ── query, as the pod ──► DNS server
//!  pod ◄─ answer ── proxy ◄─ answer ──────────────
//!                     └─► NAMED_ADDRESSES ─► the pod may connect to these addresses
//! ```

use crate::{Address, Direction, identity};

/// Number of entries of the `NAMED_ADDRESSES` map.
pub const NAMED_ADDRESSES_LEN: u32 = 1 << 18;
/// Number of entries of the maps `PROXY_BUDGETS` and `HELD_BUDGETS`, a power of two.
pub const PROXY_BUDGETS_LEN: u32 = 1 << 12;
/// Size of the `GATEWAY_ADDRESSES` map, a `BPF_MAP_TYPE_HASH` with [`Address`] as key: the load balancer addresses for which
/// the node answers ARP and NDP only while its proxy runs. A cluster has at most 64 Gateways, with two addresses each.
pub const GATEWAY_ADDRESSES_LEN: u32 = 256;

/// The interface and liveness of the node's proxy. This is the only value of the `PROXY` map, a
/// `BPF_MAP_TYPE_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Proxy {
    /// Index of the node's end of the veth pair to the proxy's network namespace; 0 without one.
    pub interface: u32,
    /// The time after which the proxy is considered stopped, in the unit of
    /// [`ConnectionEntry::expires_at`](crate::ConnectionEntry).
    pub alive_until: u32,
}

impl Proxy {
    /// MAC address of the proxy's end of the pair.
    pub const MAC: [u8; 6] = [2, 0x4c, 0x42, 0, 0, 1];
    /// MAC address of the node's end of the veth pair to the proxy.
    pub const HOST_MAC: [u8; 6] = [2, 0x4c, 0x42, 0, 0, 2];
    /// The destination MAC address that the proxy uses when it acts on behalf of the server of a
    /// connection.
    pub const INGRESS_MAC: [u8; 6] = [2, 0x4c, 0x42, 0, 0, 3];
    /// The proxy sends a held packet back to this address, so that it reaches the proxy's socket.
    pub const RELEASE_MAC: [u8; 6] = [2, 0x4c, 0x42, 0, 0, 4];
    /// The EtherType of a packet that is held until the proxy releases it: a SYN, or the first packet
    /// with a new identity. Only a packet socket receives it. IEEE 802 has assigned this number for
    /// local use.
    pub const HELD_ETHER_TYPE: u16 = 0x88b5;
    /// The bit in the mark of packets and sockets, if the proxy enforces the egress rules of the client.
    pub const EGRESS: u32 = 1 << 25;
    /// The mark bit that is set if the proxy enforces the ingress rules of the server.
    pub const INGRESS: u32 = 1 << 26;
    /// The bit beside [`Proxy::EGRESS`] if the destination is a service that is balanced per request. In place of an identity,
    /// the mark has the [tag](crate::Endpoint::tag) of the client.
    pub const BALANCED: u32 = 1 << 27;
    /// The lowest source port that the proxy uses. It is above the ephemeral ports that Linux
    /// selects for pods.
    pub const FIRST_PORT: u16 = 61_000;

    /// Returns the mark of a packet to the proxy: the direction of the rules, and the identity of the other side.
    #[inline]
    #[must_use]
    pub const fn mark(direction: Direction, peer: u32) -> u32 {
        let peer = if peer < identity::FIRST_LOCAL {
            peer
        } else {
            identity::FIRST_LOCAL
        };
        peer | if matches!(direction, Direction::Ingress) {
            Self::INGRESS
        } else {
            Self::EGRESS
        }
    }

    /// Returns the source address of a held or released packet. It carries the mark, which would not
    /// survive the way through the interface.
    #[inline]
    #[must_use]
    pub const fn mac_with_mark(mark: u32) -> [u8; 6] {
        let [first, second, third, fourth] = mark.to_ne_bytes();
        [2, 0x4c, first, second, third, fourth]
    }

    /// The reverse of [`Proxy::mac_with_mark`].
    #[inline]
    #[must_use]
    pub const fn mark_of_mac(mac: [u8; 6]) -> u32 {
        u32::from_ne_bytes([mac[2], mac[3], mac[4], mac[5]])
    }

    /// The reverse of [`Proxy::mark`].
    #[must_use]
    pub const fn read_mark(mark: u32) -> Option<(Direction, u32)> {
        let peer = mark % Self::EGRESS;
        match mark - peer {
            Self::EGRESS => Some((Direction::Egress, peer)),
            Self::INGRESS => Some((Direction::Ingress, peer)),
            _ => None,
        }
    }
}

/// The datagrams that a pod has sent to the proxy in the present eighth of a second. Value of the `PROXY_BUDGETS` map, a
/// `BPF_MAP_TYPE_ARRAY` whose index is the end of [`Endpoint::id`](crate::Endpoint::id).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProxyBudget {
    pub time: u32,
    pub datagrams: u32,
}

impl ProxyBudget {
    /// The limit on datagrams from one pod to the proxy, equal to about 3,800 per second. All pods
    /// share the receive queue of the proxy's socket, which has room for several times this limit.
    pub const DATAGRAMS: u32 = 512;
    /// The limit in the `HELD_BUDGETS` map, which counts the packets that are held for the proxy. It
    /// allows a client about 7,600 new connections a second.
    pub const HELD_PACKETS: u32 = 1024;
    /// The index in `HELD_BUDGETS` for all clients that are not pods, and so can choose their address.
    pub const EXTERNAL_CLIENTS: u32 = 0;

    /// Returns the index in `HELD_BUDGETS` for a client pod. A pod never gets the index that
    /// external clients use.
    #[inline]
    #[must_use]
    pub const fn index_of_pod(address: Address) -> u32 {
        /// 2^32 divided by the golden ratio, which spreads neighbouring addresses evenly.
        const MULTIPLIER: u32 = 0x9e37_79b9;

        let [first, second, third, fourth] = address.words();
        let folded = (first ^ second.rotate_left(8) ^ third.rotate_left(16) ^ fourth).to_be();
        match folded.wrapping_mul(MULTIPLIER) >> (u32::BITS - PROXY_BUDGETS_LEN.trailing_zeros()) {
            Self::EXTERNAL_CLIENTS => 1,
            index => index,
        }
    }
}

/// An address that a pod has learned. Key of the `NAMED_ADDRESSES` map, a `BPF_MAP_TYPE_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NameKey {
    pub address: Address,
    /// [`Endpoint::tag`](crate::Endpoint::tag) of the pod.
    pub endpoint_tag: u32,
}

/// The `toFQDNs` selectors that match the names of an address. Value of the `NAMED_ADDRESSES` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NameEntry {
    /// New connections are allowed until then; the programs extend it while there are packets. In the unit of
    /// [`Proxy::alive_until`].
    pub expires_at: u32,
    /// Numbers from [`identity::FIRST_NAME`](crate::identity::FIRST_NAME), one for each different list of ports. Then zeros.
    pub selectors: [u32; Self::SELECTORS],
}

impl NameEntry {
    pub const SELECTORS: usize = 7;
    /// An address learned from DNS stays allowed for a minute after its TTL and after its last
    /// packet. Java caches each DNS answer for 30 s.
    pub const GRACE: u32 = 448;
}

/// Size of the `ROUTE_CONSUMERS` map.
pub const ROUTE_CONSUMERS_LEN: u32 = 1 << 15;

/// A pod whose namespace has a route for a port of another namespace's service. Its connections to that port go to the proxy.
///
/// Key of the `ROUTE_CONSUMERS` map, a `BPF_MAP_TYPE_HASH` whose values have no meaning.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteConsumer {
    /// See [`ServiceSettings::service`](crate::ServiceSettings::service).
    pub service: u32,
    /// Network byte order.
    pub port: [u8; 2],
    /// See [`Endpoint::tag`](crate::Endpoint::tag).
    pub endpoint_tag: u16,
}
