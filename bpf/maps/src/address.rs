//! The representation of IP addresses in BPF maps.

use core::fmt;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An IPv6 address, or an IPv4 address mapped into `::ffff:0:0/96`. Network byte order.
///
/// Using one representation for both IP families avoids duplicating maps, lookups and programs.
///
/// The type is aligned to 4 bytes, because BPF programs read unaligned memory byte by byte.
#[repr(C, align(4))]
#[derive(Clone, Copy, Default, Eq, PartialOrd, Ord, Hash)]
#[expect(
    clippy::derived_hash_with_manual_eq,
    reason = "both compare the same bytes"
)]
pub struct Address(pub [u8; 16]);

/// Compares addresses word by word, because comparing them byte by byte takes a hundred BPF
/// instructions.
impl PartialEq for Address {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        let [a, b, c, d] = self.words();
        let others = other.words();
        (a ^ others[0]) | (b ^ others[1]) | (c ^ others[2]) | (d ^ others[3]) == 0
    }
}

/// Length of `::ffff:0:0/96`, the prefix of mapped IPv4 addresses.
pub const IPV4_PREFIX_BITS: u32 = 96;

impl Address {
    /// The first three 32-bit words of an IPv4-mapped IPv6 address.
    pub const IPV4_PREFIX: [u32; 3] = [0, 0, u32::from_ne_bytes([0, 0, 0xff, 0xff])];

    /// Makes an address from the bytes of an IPv4 address in network order.
    #[inline]
    pub const fn from_ipv4(bytes: [u8; 4]) -> Self {
        let [a, b, c] = Self::IPV4_PREFIX;
        Self::from_words([a, b, c, u32::from_ne_bytes(bytes)])
    }

    /// Creates an address from four 32-bit words, as a BPF program reads them from a packet.
    ///
    /// This avoids a conversion through bytes, for which the compiler would copy each byte separately.
    #[inline]
    #[expect(
        unsafe_code,
        reason = "the compiler splits every safe conversion from words to bytes"
    )]
    pub const fn from_words(words: [u32; 4]) -> Self {
        // SAFETY: both types have 16 bytes, and all bytes are valid for both.
        unsafe { core::mem::transmute(words) }
    }

    /// Returns the address as the four 32-bit words that [`Address::from_words`] takes.
    #[inline]
    #[expect(
        unsafe_code,
        reason = "the compiler splits every safe conversion from bytes to words"
    )]
    pub const fn words(self) -> [u32; 4] {
        // SAFETY: both types have 16 bytes, and all bytes are valid for both.
        unsafe { core::mem::transmute(self) }
    }

    #[inline]
    pub const fn is_ipv4(self) -> bool {
        let [a, b, c, _] = self.words();
        let [_, _, prefix] = Self::IPV4_PREFIX;
        a | b == 0 && c == prefix
    }

    /// Whether the address is in `fd4c:4200::/32`, where tunnels end inside WireGuard if node IPs
    /// overlap.
    #[inline]
    pub const fn is_tunnel_address(self) -> bool {
        let [network, ..] = self.words();
        network == u32::from_ne_bytes([0xfd, 0x4c, 0x42, 0x00])
    }

    /// The bytes of an IPv4 address; `None` for an IPv6 address.
    #[inline]
    pub const fn ipv4(self) -> Option<[u8; 4]> {
        let [_, _, _, last] = self.words();
        if self.is_ipv4() {
            Some(last.to_ne_bytes())
        } else {
            None
        }
    }

    /// Returns whether the address is in `100.64.0.0/10` (RFC 6598), from which Tailscale assigns its
    /// IPv4 addresses.
    #[inline]
    #[must_use]
    pub const fn is_in_shared_address_space(self) -> bool {
        matches!(self.ipv4(), Some([100, 64..=127, _, _]))
    }

    /// Returns the upper and lower half of the address as numbers, which sort in the same order as
    /// the addresses.
    #[must_use]
    pub const fn halves(&self) -> [u64; 2] {
        match (self.0.first_chunk(), self.0.last_chunk()) {
            (Some(high), Some(low)) => [u64::from_be_bytes(*high), u64::from_be_bytes(*low)],
            _ => [0; 2],
        }
    }

    /// Returns whether the address is `::`, which optional address fields use to mean "not set".
    #[inline]
    pub const fn is_none(self) -> bool {
        let [a, b, c, d] = self.words();
        a | b | c | d == 0
    }
}

impl From<IpAddr> for Address {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::from_ipv4(address.octets()),
            IpAddr::V6(address) => Self(address.octets()),
        }
    }
}

impl From<Ipv4Addr> for Address {
    fn from(address: Ipv4Addr) -> Self {
        Self::from_ipv4(address.octets())
    }
}

impl From<Address> for IpAddr {
    fn from(address: Address) -> Self {
        address.ipv4().map_or_else(
            || Self::V6(Ipv6Addr::from(address.0)),
            |bytes| Self::V4(Ipv4Addr::from(bytes)),
        )
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&IpAddr::from(*self), f)
    }
}
