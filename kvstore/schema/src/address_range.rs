//! Ranges of addresses that need not be a CIDR.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpSubnets, Ipv4Subnets, Ipv6Subnets};

use crate::{Family, IpPrefix, Prefix};

/// A contiguous range of IP addresses of one family, written as `192.0.2.10-192.0.2.20`,
/// `192.0.2.0/28` or `192.0.2.7`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRange {
    /// The address range as the user wrote it, kept for display.
    text: String,
    first: IpAddr,
    last: IpAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid range {0:?}, use 192.0.2.10-192.0.2.20, 192.0.2.0/28 or 192.0.2.7")]
pub struct InvalidAddressRange(String);

impl AddressRange {
    /// Returns the addresses from `first` to `last`, or `None` if these have different IP families or
    /// the wrong order.
    pub fn new(first: IpAddr, last: IpAddr) -> Option<Self> {
        let is_valid = first.is_ipv4() == last.is_ipv4() && first <= last;
        is_valid.then(|| Self {
            text: format!("{first}-{last}"),
            first,
            last,
        })
    }

    /// Returns all addresses of `cidr`, including its network and broadcast address.
    pub fn of_cidr(cidr: IpPrefix) -> Self {
        let host_bits = match cidr {
            IpPrefix::V4(cidr) => cidr.last_host(),
            IpPrefix::V6(cidr) => cidr.last_host(),
        };
        let first = cidr.network();

        Self {
            text: cidr.to_string(),
            first,
            last: with_number(first, number(first) | host_bits),
        }
    }

    /// Returns the range without its first and last address, unless it has at most two addresses.
    #[must_use]
    pub fn without_ends(self) -> Self {
        let first = number(self.first);
        let last = number(self.last);
        if last - first < 2 {
            return self;
        }

        Self {
            first: with_number(self.first, first + 1),
            last: with_number(self.last, last - 1),
            ..self
        }
    }

    pub fn is_ipv4(&self) -> bool {
        self.first.is_ipv4()
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.is_ipv4() && (self.first..=self.last).contains(&address)
    }

    /// Whether the range has an address in common with `cidr`.
    pub fn overlaps(&self, cidr: &IpPrefix) -> bool {
        self.contains(cidr.network()) || cidr.contains(self.first)
    }

    /// Whether the two ranges have an address in common.
    pub fn intersects(&self, other: &Self) -> bool {
        self.contains(other.first) || other.contains(self.first)
    }

    /// Returns the smallest set of CIDRs that covers exactly this address range.
    pub fn cidrs(&self) -> Vec<IpPrefix> {
        let subnets: IpSubnets = match (self.first, self.last) {
            (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4Subnets::new(first, last, 0).into(),
            (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6Subnets::new(first, last, 0).into(),
            _ => return Vec::new(),
        };
        subnets
            .filter_map(|subnet| subnet.to_string().parse().ok())
            .collect()
    }

    /// Returns all addresses in ascending order.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let is_ipv4 = self.is_ipv4();
        (number(self.first)..=number(self.last)).filter_map(move |number| {
            if is_ipv4 {
                Ipv4Addr::from_number(number).map(IpAddr::V4)
            } else {
                Ipv6Addr::from_number(number).map(IpAddr::V6)
            }
        })
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.number(),
        IpAddr::V6(address) => address.number(),
    }
}

/// Returns the address with this `number` in the IP family of `example`.
fn with_number(example: IpAddr, number: u128) -> IpAddr {
    match example {
        IpAddr::V4(_) => Ipv4Addr::from_number(number).map_or(example, IpAddr::V4),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(number)),
    }
}

impl FromStr for AddressRange {
    type Err = InvalidAddressRange;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let parse_address = |text: &str| crate::prefix::parse_address(text.trim());

        let bounds = if let Some((first, last)) = text.split_once('-') {
            parse_address(first).zip(parse_address(last))
        } else if text.contains('/') {
            match text.parse() {
                Ok(IpPrefix::V4(cidr)) => Some(host_range(cidr)),
                Ok(IpPrefix::V6(cidr)) => Some(host_range(cidr)),
                Err(_) => None,
            }
        } else {
            parse_address(text).map(|single| (single, single))
        };

        let range = bounds
            .and_then(|(first, last)| Self::new(first, last))
            .ok_or_else(|| InvalidAddressRange(text.to_owned()))?;
        Ok(Self {
            text: text.to_owned(),
            ..range
        })
    }
}

/// Returns the first and last host address of a CIDR. Unless the CIDR has only one or two
/// addresses, this excludes the network address and the IPv4 broadcast address.
fn host_range<A: Family>(cidr: Prefix<A>) -> (IpAddr, IpAddr) {
    let host_bits = A::MAX_LEN - cidr.len();
    let first = cidr.network().number();
    let last = first | cidr.last_host();

    let has_network_address = host_bits > 1;
    let is_ipv4 = A::MAX_LEN == Ipv4Addr::MAX_LEN;
    let to_address = |number| {
        A::from_number(number)
            .expect("the number is in the CIDR")
            .into()
    };
    (
        to_address(first + u128::from(has_network_address)),
        to_address(last - u128::from(has_network_address && is_ipv4)),
    )
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_have_the_addresses_that_hosts_can_use() {
        let ends = |text: &str| {
            let range: AddressRange = text.parse().unwrap();
            format!("{}-{}", range.first, range.last)
        };
        for (text, expected) in [
            ("192.0.2.10-192.0.2.20", "192.0.2.10-192.0.2.20"),
            (" 192.0.2.10 - 192.0.2.20 ", "192.0.2.10-192.0.2.20"),
            ("192.0.2.0/28", "192.0.2.1-192.0.2.14"),
            ("192.0.2.8/31", "192.0.2.8-192.0.2.9"),
            ("192.0.2.7/32", "192.0.2.7-192.0.2.7"),
            ("192.0.2.7", "192.0.2.7-192.0.2.7"),
            ("2001:db8::/120", "2001:db8::1-2001:db8::ff"),
            ("2001:db8::8-2001:db8::9", "2001:db8::8-2001:db8::9"),
        ] {
            assert_eq!(ends(text), expected);
        }
        for wrong in [
            "",
            "192.0.2.20-192.0.2.10",
            "192.0.2.1-2001:db8::1",
            "192.0.2.1/28",
            "192.0.2.256",
            "a-b",
        ] {
            let error = wrong.parse::<AddressRange>().unwrap_err().to_string();
            assert!(error.contains(&format!("{wrong:?}")), "{error}");
        }
    }
}
