//! The node's proxy, and the addresses that pods have learned from DNS.
//!
//! ```text
//!  pod ── query ──► proxy ── query, as the pod ──► DNS server
//!  pod ◄─ answer ── proxy ◄─ answer ──────────────
//!                     └─► NAMED_ADDRESSES ─► the pod may connect to these addresses
//! ```

use crate::{Address, Direction, identity};

/// The capacity of the `NAMED_ADDRESSES` map, which holds the addresses that DNS policies allow.
pub const NAMED_ADDRESSES_LEN: u32 = 1 << 18;
/// The size of the arrays that rate-limit traffic to the proxy, `PROXY_BUDGETS` and `HELD_BUDGETS`.
/// It is a power of two.
pub const PROXY_BUDGETS_LEN: u32 = 1 << 12;
/// Size of the `GATEWAY_ADDRESSES` map, a `BPF_MAP_TYPE_HASH` with [`Address`] as key: the load balancer addresses for which
/// the node answers ARP and NDP only while its proxy runs. A cluster has at most 64 Gateways, with two addresses each.
pub const GATEWAY_ADDRESSES_LEN: u32 = 256;

/// The interface and liveness of the node's proxy. This is the only value of the `PROXY` map, a
/// `BPF_MAP_TYPE_ARRAY`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Proxy {
    /// The interface index of the node's end of the veth pair to the proxy, or 0 if none exists.
    pub interface: u32,
    /// The time at which the proxy's last heartbeat expires and the proxy is considered stopped.
    /// The unit is 2^27 ns, as in [`ConnectionEntry::expires_at`](crate::ConnectionEntry).
    pub alive_until: u32,
}

impl Proxy {
    /// The MAC address of the proxy's end of its veth pair.
    pub const MAC: [u8; 6] = [2, 0x4c, 0x42, 0, 0, 1];
    /// MAC address of the node's end of the veth pair to the proxy.
    pub const HOST_MAC: [u8; 6] = [2, 0x4c, 0x42, 0, 0, 2];
    /// The destination MAC address by which the proxy tells the BPF programs that a packet belongs
    /// to a connection that it handles for the server (ingress) rather than for the client
    /// (egress).
    pub const INGRESS_MAC: [u8; 6] = [2, 0x4c, 0x42, 0, 0, 3];
    /// Some packets, such as SYNs, are first diverted to the proxy's packet socket. The proxy
    /// reinjects them with this destination MAC address to have them delivered to its regular
    /// socket.
    pub const RELEASE_MAC: [u8; 6] = [2, 0x4c, 0x42, 0, 0, 4];
    /// The EtherType that diverts a packet to the proxy's packet socket, where it waits until the
    /// proxy reinjects it. This applies to a SYN, and to the first packet with a new security
    /// identity. IEEE 802 has assigned this number for local use.
    pub const HELD_ETHER_TYPE: u16 = 0x88b5;
    /// The firewall mark bit on packets and sockets for which the proxy enforces the client's egress
    /// policy.
    pub const EGRESS: u32 = 1 << 25;
    /// The firewall mark bit on packets and sockets for which the proxy enforces the server's
    /// ingress policy.
    pub const INGRESS: u32 = 1 << 26;
    /// The firewall mark bit that is set in addition to [`Proxy::EGRESS`] if the destination service
    /// uses L7 load balancing. The mark then carries the [tag](crate::Endpoint::tag) that identifies
    /// the client pod instead of a security identity.
    pub const BALANCED: u32 = 1 << 27;
    /// The lowest source port that the proxy uses. It is above the ephemeral ports that Linux
    /// selects for pods.
    pub const FIRST_PORT: u16 = 61_000;

    /// Returns the firewall mark for a packet to the proxy, which encodes the policy direction and
    /// the peer's security identity.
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

    /// Encodes a firewall mark as the source MAC address of a packet that the proxy holds back or
    /// reinjects. The mark itself would be lost when the packet crosses the interface.
    #[inline]
    #[must_use]
    pub const fn mac_with_mark(mark: u32) -> [u8; 6] {
        let [first, second, third, fourth] = mark.to_ne_bytes();
        [2, 0x4c, first, second, third, fourth]
    }

    /// Extracts the firewall mark that [`Proxy::mac_with_mark`] has encoded in a MAC address.
    #[inline]
    #[must_use]
    pub const fn mark_of_mac(mac: [u8; 6]) -> u32 {
        u32::from_ne_bytes([mac[2], mac[3], mac[4], mac[5]])
    }

    /// Decodes the policy direction and the peer's security identity from a firewall mark. Returns
    /// `None` if [`Proxy::mark`] did not produce the mark.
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

/// Counts the datagrams that a pod has sent to the proxy in the current eighth of a second, for rate
/// limiting. Value of the `PROXY_BUDGETS` array, which is indexed by the low bits of
/// [`Endpoint::id`](crate::Endpoint::id).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProxyBudget {
    pub time: u32,
    pub datagrams: u32,
}

impl ProxyBudget {
    /// How many datagrams one pod may send to the proxy in 2^27 ns, which amounts to about 3,800
    /// per second. All pods share the receive queue of the proxy's socket, which has room for
    /// several times this limit.
    pub const DATAGRAMS: u32 = 512;
    /// The rate limit for a client's packets that must wait for the proxy to release them, such as
    /// SYNs. It allows about 7,600 new connections a second, and is tracked in `HELD_BUDGETS`.
    pub const HELD_PACKETS: u32 = 1024;
    /// The index of the rate limit counter in `HELD_BUDGETS` that all clients other than pods share,
    /// because those clients can spoof their source address.
    pub const EXTERNAL_CLIENTS: u32 = 0;

    /// Returns the index of a client pod's rate limit counter in `HELD_BUDGETS`. The result is never
    /// the index that external clients use.
    #[inline]
    #[must_use]
    pub const fn index_of_pod(address: Address) -> u32 {
        /// The multiplier for Fibonacci hashing, 2^32 divided by the golden ratio. It spreads
        /// neighbouring pod IPs evenly over the rate limit counters.
        const MULTIPLIER: u32 = 0x9e37_79b9;

        let [first, second, third, fourth] = address.words();
        let folded = (first ^ second.rotate_left(8) ^ third.rotate_left(16) ^ fourth).to_be();
        match folded.wrapping_mul(MULTIPLIER) >> (u32::BITS - PROXY_BUDGETS_LEN.trailing_zeros()) {
            Self::EXTERNAL_CLIENTS => 1,
            index => index,
        }
    }
}

/// An IP address that a pod has received in a DNS response. Key of the `NAMED_ADDRESSES` map, a
/// `BPF_MAP_TYPE_HASH`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NameKey {
    pub address: Address,
    /// The [tag](crate::Endpoint::tag) that identifies the pod that sent the DNS query.
    pub endpoint_tag: u32,
}

/// The `toFQDNs` selectors that apply to an IP address, because a pod has resolved a matching DNS
/// name to that address. Value of the `NAMED_ADDRESSES` map.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NameEntry {
    /// The time until which new connections to the address are allowed, in the unit of
    /// [`Proxy::alive_until`]. The BPF programs extend this time while packets flow.
    pub expires_at: u32,
    /// The IDs of the `toFQDNs` selectors that match the address. Policy lookups use them in place
    /// of a security identity (see [`identity::FIRST_NAME`]). Selectors with the same ports need
    /// only one element. Unused elements at the end are 0.
    pub selectors: [u32; Self::SELECTORS],
}

impl NameEntry {
    pub const SELECTORS: usize = 7;
    /// An address learned from DNS stays allowed for a minute after its TTL and after its last
    /// packet. Clients may keep using an expired answer: Java caches each DNS answer for 30 s.
    pub const GRACE: u32 = 448;
}

/// The capacity of the `ROUTE_CONSUMERS` map, which lists the pods whose namespace defines a route
/// for a service in another namespace.
pub const ROUTE_CONSUMERS_LEN: u32 = 1 << 15;

/// A client pod and a service port to which a Gateway API consumer route applies: a route in the
/// pod's namespace for a service in another namespace. The pod's connections to that port go to the
/// proxy.
///
/// Key of the `ROUTE_CONSUMERS` map, a `BPF_MAP_TYPE_HASH` whose values have no meaning.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteConsumer {
    /// The ID of the service to which the Gateway API route applies.
    pub service: u32,
    /// The service port, in network byte order.
    pub port: [u8; 2],
    /// The [tag](crate::Endpoint::tag) that identifies the client pod.
    pub endpoint_tag: u16,
}
