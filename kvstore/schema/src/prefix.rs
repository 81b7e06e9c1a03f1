//! IP addresses and CIDRs, formatted the way Go formats them. The `ipnet` crate does the arithmetic.

use std::fmt;
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::excerpt::Excerpt;

/// An IP address family. The trait is sealed, and implemented only for IPv4 and IPv6 addresses.
pub trait Family:
    Copy + fmt::Debug + fmt::Display + Ord + Hash + FromStr + Into<IpAddr> + sealed::Sealed
{
    /// Length of an address and of the longest prefix in bits: 32 or 128.
    const MAX_LEN: u8;
    /// The name of the address family, either `IPv4` or `IPv6`.
    const NAME: &'static str;

    /// Clears all but the first `len` bits. Clears nothing if `len` is above [`Self::MAX_LEN`].
    #[must_use]
    fn network(self, len: u8) -> Self;

    /// Converts the IP address to an integer, with the first octet as the most significant byte.
    #[must_use]
    fn number(self) -> u128;

    /// Converts a number to an address. Returns `None` if the number is too large for this family.
    fn from_number(number: u128) -> Option<Self>;
}

mod sealed {
    pub trait Sealed {}
    impl Sealed for std::net::Ipv4Addr {}
    impl Sealed for std::net::Ipv6Addr {}
}

impl Family for Ipv4Addr {
    const MAX_LEN: u8 = 32;
    const NAME: &'static str = "IPv4";

    fn network(self, len: u8) -> Self {
        Ipv4Net::new(self, len).map_or(self, |cidr| cidr.network())
    }

    fn number(self) -> u128 {
        self.to_bits().into()
    }

    fn from_number(number: u128) -> Option<Self> {
        u32::try_from(number).ok().map(Self::from_bits)
    }
}

impl Family for Ipv6Addr {
    const MAX_LEN: u8 = 128;
    const NAME: &'static str = "IPv6";

    fn network(self, len: u8) -> Self {
        Ipv6Net::new(self, len).map_or(self, |cidr| cidr.network())
    }

    fn number(self) -> u128 {
        self.to_bits()
    }

    fn from_number(number: u128) -> Option<Self> {
        Some(Self::from_bits(number))
    }
}

/// A CIDR of one address family, written `10.7.0.0/16`.
///
/// All bits after the prefix are 0. An IPv6 prefix is never inside `::ffff:0:0/96`: Go prints these addresses
/// as IPv4, which would be a different CIDR.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prefix<A> {
    network: A,
    len: u8,
}

pub type Ipv4Prefix = Prefix<Ipv4Addr>;
pub type Ipv6Prefix = Prefix<Ipv6Addr>;

impl<A: Family> Prefix<A> {
    /// Creates a CIDR from a network address and a prefix length.
    ///
    /// # Errors
    /// [`InvalidPrefix`] if `len` is too large for the family, if a bit after the prefix is set, or for an
    /// IPv4 address that is mapped into IPv6.
    pub fn new(network: A, len: u8) -> Result<Self, InvalidPrefix> {
        let prefix = Self::containing(network, len)?;
        if prefix.network == network {
            Ok(prefix)
        } else {
            Err(InvalidPrefix::new(&format!("{network}/{len}")))
        }
    }

    /// The CIDR of length `len` that contains `address`. Clears the host bits.
    ///
    /// # Errors
    /// [`InvalidPrefix`] if `len` is too large for the family, or for an IPv4-mapped IPv6 address.
    pub fn containing(address: A, len: u8) -> Result<Self, InvalidPrefix> {
        let is_mapped =
            matches!(address.into(), IpAddr::V6(address) if address.to_ipv4_mapped().is_some());
        if len > A::MAX_LEN || is_mapped {
            return Err(InvalidPrefix::new(&format!("{address}/{len}")));
        }
        Ok(Self {
            network: address.network(len),
            len,
        })
    }

    /// Returns the network address, which is the first address of the CIDR.
    pub const fn network(&self) -> A {
        self.network
    }

    /// Length of the prefix in bits.
    #[expect(
        clippy::len_without_is_empty,
        reason = "the length of a prefix counts bits; a range is never empty"
    )]
    pub const fn len(&self) -> u8 {
        self.len
    }

    pub fn contains(&self, address: A) -> bool {
        address.network(self.len) == self.network
    }

    /// The highest host number, such as 255 in an IPv4 /24.
    pub fn last_host(&self) -> u128 {
        match self.net().hostmask() {
            IpAddr::V4(mask) => mask.number(),
            IpAddr::V6(mask) => mask.number(),
        }
    }

    fn net(&self) -> IpNet {
        IpNet::new_assert(self.network.into(), self.len)
    }

    /// The network mask in base64, 4 or 16 bytes, as Go's `encoding/json` writes a `net.IPMask`.
    pub(crate) fn base64_mask(&self) -> String {
        match self.net().netmask() {
            IpAddr::V4(mask) => STANDARD.encode(mask.octets()),
            IpAddr::V6(mask) => STANDARD.encode(mask.octets()),
        }
    }

    /// Builds a CIDR from an address and a base64 network mask, which is how Go writes a
    /// `net.IPMask` in JSON. Clears the host bits.
    ///
    /// # Errors
    /// [`InvalidPrefix`] if the mask has the length of the other family or is not contiguous, or like
    /// [`Prefix::containing`].
    pub(crate) fn from_base64_mask(address: A, base64: &str) -> Result<Self, InvalidPrefix> {
        let bytes = STANDARD.decode(base64).unwrap_or_default();
        let mask = match address.into() {
            IpAddr::V4(_) => <[u8; 4]>::try_from(bytes).map(IpAddr::from),
            IpAddr::V6(_) => <[u8; 16]>::try_from(bytes).map(IpAddr::from),
        };

        let len = mask
            .ok()
            .and_then(|mask| ipnet::ip_mask_to_prefix(mask).ok());
        let invalid =
            || InvalidPrefix::new(&format!("{address} with mask {}", Excerpt::new(base64)));
        Self::containing(address, len.ok_or_else(invalid)?)
    }
}

impl<A: Family> fmt::Display for Prefix<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.len)
    }
}

/// Parses `address/len` by the rules of Go's `netip.ParsePrefix` and of [`Prefix::new`].
impl<A: Family> FromStr for Prefix<A> {
    type Err = InvalidPrefix;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, len) = split(text).ok_or_else(|| InvalidPrefix::new(text))?;
        let address = address.parse().map_err(|_| InvalidPrefix::new(text))?;
        Self::new(address, len)
    }
}

/// Splits `address/len`. The length is decimal, without sign or leading zero.
pub(crate) fn split(text: &str) -> Option<(&str, u8)> {
    let (address, len) = text.split_once('/')?;
    let number: u8 = len.parse().ok()?;
    (number.to_string() == len).then_some((address, number))
}

/// A CIDR of either address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpPrefix {
    V4(Ipv4Prefix),
    V6(Ipv6Prefix),
}

impl IpPrefix {
    /// Returns the /32 or /128 CIDR that contains only `address`.
    pub fn host(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(network) => Self::V4(Prefix {
                network,
                len: Ipv4Addr::MAX_LEN,
            }),
            IpAddr::V6(network) => Self::V6(Prefix {
                network,
                len: Ipv6Addr::MAX_LEN,
            }),
        }
    }

    /// Creates an IPv4 or IPv6 CIDR from a network address and a prefix length.
    ///
    /// # Errors
    /// Returns the same errors as [`Prefix::new`].
    pub fn new(network: IpAddr, len: u8) -> Result<Self, InvalidPrefix> {
        match network {
            IpAddr::V4(network) => Prefix::new(network, len).map(Self::V4),
            IpAddr::V6(network) => Prefix::new(network, len).map(Self::V6),
        }
    }

    /// Returns the CIDR with prefix length `len` that contains `address`.
    ///
    /// # Errors
    /// [`InvalidPrefix`] as for [`Prefix::containing`].
    pub fn containing(address: IpAddr, len: u8) -> Result<Self, InvalidPrefix> {
        match address {
            IpAddr::V4(address) => Prefix::containing(address, len).map(Self::V4),
            IpAddr::V6(address) => Prefix::containing(address, len).map(Self::V6),
        }
    }

    /// Returns the network address, which is the first address of the CIDR.
    pub const fn network(&self) -> IpAddr {
        match self {
            Self::V4(prefix) => IpAddr::V4(prefix.network()),
            Self::V6(prefix) => IpAddr::V6(prefix.network()),
        }
    }

    /// Length of the prefix in bits.
    #[expect(
        clippy::len_without_is_empty,
        reason = "the length of a prefix counts bits; a range is never empty"
    )]
    pub const fn len(&self) -> u8 {
        match self {
            Self::V4(prefix) => prefix.len(),
            Self::V6(prefix) => prefix.len(),
        }
    }

    /// Whether the CIDR contains `address`. An IPv4-mapped IPv6 address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self, address.to_canonical()) {
            (Self::V4(prefix), IpAddr::V4(address)) => prefix.contains(address),
            (Self::V6(prefix), IpAddr::V6(address)) => prefix.contains(address),
            _ => false,
        }
    }

    /// Whether the CIDR contains all addresses of `inner`.
    pub fn covers(&self, inner: &Self) -> bool {
        self.len() <= inner.len() && self.contains(inner.network())
    }
}

impl fmt::Display for IpPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V4(prefix) => prefix.fmt(f),
            Self::V6(prefix) => prefix.fmt(f),
        }
    }
}

impl FromStr for IpPrefix {
    type Err = InvalidPrefix;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse()
            .map(Self::V4)
            .or_else(|_| text.parse().map(Self::V6))
    }
}

/// One address, written without a length, or a CIDR. The key of an [`IpIdentityPair`](crate::IpIdentityPair).
///
/// `10.7.3.21` and `10.7.3.21/32` cover the same address, but are two different keys, as in Cilium.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IpOrPrefix {
    covered: IpPrefix,
    with_len: bool,
}

impl IpOrPrefix {
    /// Wraps a single address. An IPv4-mapped IPv6 address counts as IPv4, as in Go's `net.IP`.
    pub fn address(address: IpAddr) -> Self {
        Self {
            covered: IpPrefix::host(address),
            with_len: false,
        }
    }

    pub const fn prefix(prefix: IpPrefix) -> Self {
        Self {
            covered: prefix,
            with_len: true,
        }
    }

    /// Returns the covered IP addresses as a CIDR. A single address becomes a /32 or /128.
    pub const fn covered(&self) -> IpPrefix {
        self.covered
    }

    /// Whether the value is written as a CIDR, with a prefix length.
    pub const fn is_prefix(&self) -> bool {
        self.with_len
    }
}

impl fmt::Display for IpOrPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.with_len {
            self.covered.fmt(f)
        } else {
            self.covered.network().fmt(f)
        }
    }
}

/// Parses an IP address or CIDR, and accepts only the canonical notation (RFC 5952 for IPv6).
///
/// Otherwise, the same address could appear under several store keys.
impl FromStr for IpOrPrefix {
    type Err = InvalidPrefix;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = match text.parse() {
            Ok(address) => Self::address(address),
            Err(_) => Self::prefix(text.parse()?),
        };
        if parsed.to_string() == text {
            Ok(parsed)
        } else {
            Err(InvalidPrefix::new(text))
        }
    }
}

/// The error for input that is not a valid IP address or CIDR in canonical form.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not an IP address or a CIDR without host bits")]
pub struct InvalidPrefix(pub Excerpt);

impl InvalidPrefix {
    fn new(text: &str) -> Self {
        Self(Excerpt::new(text))
    }
}

/// Parses an IP address, and converts an IPv4-mapped IPv6 address to IPv4. IPv6 zone identifiers are
/// rejected, as in Cilium.
pub(crate) fn parse_address(text: &str) -> Option<IpAddr> {
    text.parse::<IpAddr>()
        .ok()
        .map(|address| address.to_canonical())
}

/// Formats an address like Go's `net.IP`: mapped IPv4 as IPv4, and IPv6 by RFC 5952.
pub(crate) fn print_address(address: IpAddr) -> String {
    address.to_canonical().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_are_encoded_like_in_go() {
        // Cilium pkg/node/types/prefix_test.go, `goldenLegacy`.
        let v4: Ipv4Prefix = "10.244.1.0/24".parse().unwrap();
        assert_eq!(v4.base64_mask(), "////AA==");
        let v6: Ipv6Prefix = "fd00::/64".parse().unwrap();
        assert_eq!(v6.base64_mask(), "//////////8AAAAAAAAAAA==");
        assert_eq!(
            Ipv4Prefix::new(Ipv4Addr::UNSPECIFIED, 0)
                .unwrap()
                .base64_mask(),
            "AAAAAA=="
        );
        assert_eq!(
            "10.0.0.0/9".parse::<Ipv4Prefix>().unwrap().base64_mask(),
            "/4AAAA=="
        );
    }

    #[test]
    fn masks_of_every_length_round_trip() {
        for len in 0..=32 {
            let prefix = Ipv4Prefix::containing(Ipv4Addr::BROADCAST, len).unwrap();
            assert_eq!(
                Prefix::from_base64_mask(prefix.network(), &prefix.base64_mask()),
                Ok(prefix)
            );
        }
        for len in 0..=128 {
            let prefix = Ipv6Prefix::containing("fd00::1".parse().unwrap(), len).unwrap();
            assert_eq!(
                Prefix::from_base64_mask(prefix.network(), &prefix.base64_mask()),
                Ok(prefix)
            );
        }
    }

    #[test]
    fn invalid_masks_are_refused() {
        let hole = "/wD/AA==";
        let wide = "//////////8AAAAAAAAAAA==";
        let empty = "";
        for mask in [hole, wide, empty, "????", "////AA"] {
            assert!(
                Prefix::from_base64_mask(Ipv4Addr::new(10, 7, 3, 0), mask).is_err(),
                "{mask}"
            );
        }
    }

    #[test]
    fn cidrs_have_one_spelling() {
        for text in [
            "10.7.3.21",
            "10.7.3.21/32",
            "10.0.0.0/8",
            "0.0.0.0/0",
            "::",
            "::1",
            "fd00::/64",
            "2001:db8::1:0:0:1",
        ] {
            assert_eq!(text.parse::<IpOrPrefix>().unwrap().to_string(), text);
        }
        let misspelt = [
            "",
            "/",
            "10.7.3",
            "010.7.3.1",
            "10.7.3.21/08",
            "10.7.3.21/+8",
            "10.7.3.21/24",
            "10.0.0.0/33",
            "FD00::1",
            "fd00:0::1",
            "fd00::/129",
            "::ffff:10.7.3.21",
            "::ffff:10.7.3.0/120",
            "fe80::1%eth0",
            "10.0.0.0/8/8",
            "10.0.0.0/",
        ];
        for text in misspelt {
            assert!(text.parse::<IpOrPrefix>().is_err(), "{text}");
        }
    }
}
