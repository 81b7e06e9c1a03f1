//! The node's `PodCIDR` and the purpose of each address in it.
//!
//! ```text
//! 10.1.2.0         10.1.2.1  10.1.2.2  10.1.2.3 … 10.1.2.254  10.1.2.255
//! unused (network) router    health    pods                   unused (broadcast)
//! ```
//!
//! A node has an IPv4 pod CIDR, an IPv6 pod CIDR, or both. The two addresses of a dual-stack pod
//! have the same offset within their CIDRs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use landbridge_kvstore_schema::{IpPrefix, Ipv4Prefix, Ipv6Prefix};

/// The node's pod CIDRs, at most one per IP family. Each CIDR has room for the router address, the
/// health address and at least one pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PodCidr {
    /// The node's IPv4 pod CIDR, or its IPv6 pod CIDR if the node has no IPv4.
    first: IpPrefix,
    /// The IPv6 pod CIDR of a dual-stack node. It is at least as large as the IPv4 pod CIDR.
    second: Option<Ipv6Prefix>,
}

/// A `PodCIDR` is too small.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TooSmall {
    #[error("PodCIDR {0} has no room for pods: give the node a /{longest} or larger", longest = longest(.0))]
    Alone(IpPrefix),
    #[error(
        "PodCIDR {v6} has fewer addresses than {v4}, but each pod needs one of each: give the node a /{longest} or larger"
    )]
    V6 {
        v6: Ipv6Prefix,
        v4: Ipv4Prefix,
        /// The longest prefix length that a pod CIDR may have.
        longest: u8,
    },
}

/// The minimum number of host bits that a pod CIDR needs to have room for pods.
const MIN_HOST_BITS: u8 = 3;
/// Offset of the first pod address from the network address.
const FIRST_POD: u32 = 3;

impl PodCidr {
    /// Validates and combines the node's IPv4 and IPv6 pod CIDRs. Returns `None` if it has neither.
    ///
    /// # Errors
    /// [`TooSmall`] if there is no room for pods, or if there are fewer IPv6 than IPv4 addresses.
    pub(crate) fn new(
        v4: Option<Ipv4Prefix>,
        v6: Option<Ipv6Prefix>,
    ) -> Result<Option<Self>, TooSmall> {
        let first = v4.map(IpPrefix::V4).or(v6.map(IpPrefix::V6));
        let Some(first) = first else { return Ok(None) };
        if first.len() > longest(&first) {
            return Err(TooSmall::Alone(first));
        }

        let second = if v4.is_some() { v6 } else { None };
        if let (Some(v4), Some(v6)) = (v4, second) {
            let longest = 128 - (32 - v4.len());
            if v6.len() > longest {
                return Err(TooSmall::V6 { v6, v4, longest });
            }
        }
        Ok(Some(Self { first, second }))
    }

    /// Returns the node's IPv4 pod CIDR, or its IPv6 pod CIDR if the node has no IPv4.
    pub(crate) const fn first(self) -> IpPrefix {
        self.first
    }

    /// Returns the node's pod CIDRs, IPv4 first.
    pub(crate) fn prefixes(self) -> impl Iterator<Item = IpPrefix> {
        [Some(self.first), self.second.map(IpPrefix::V6)]
            .into_iter()
            .flatten()
    }

    /// Detects that the node has been given a different pod CIDR than the one in use, and returns
    /// the first such CIDR. `published` lists the pod CIDRs now assigned to the node, IPv4 first.
    ///
    /// Adding or removing an IPv6 range is not a replacement, because pods keep their addresses.
    pub(crate) fn replacement(self, published: &[IpPrefix]) -> Option<IpPrefix> {
        let second = published.iter().find(|range| range.network().is_ipv6());
        let pairs = self
            .prefixes()
            .zip(published.first().into_iter().chain(second));
        pairs
            .filter(|(current_range, new_range)| current_range != *new_range)
            .map(|(_, new_range)| *new_range)
            .next()
    }

    /// Returns whether the node has a pod CIDR in the same IP family as `address`.
    pub(crate) fn has_family_of(self, address: IpAddr) -> bool {
        self.prefixes()
            .any(|range| range.network().is_ipv4() == address.is_ipv4())
    }

    /// Returns `address`, which is in the node's primary pod CIDR. On a dual-stack node, also
    /// returns the address at the same offset in the IPv6 pod CIDR.
    pub(crate) fn of_each_family(self, address: IpAddr) -> impl Iterator<Item = IpAddr> {
        let second = self.second.zip(self.offset(address));
        [
            Some(address),
            second.map(|(v6, offset)| nth(IpPrefix::V6(v6), offset)),
        ]
        .into_iter()
        .flatten()
    }

    /// Returns the router address: the pods' gateway, and the node's own address in the pod network.
    pub(crate) fn router(self) -> IpAddr {
        nth(self.first, 1)
    }

    /// Returns the health address, which other nodes probe.
    pub(crate) fn health(self) -> IpAddr {
        nth(self.first, 2)
    }

    /// Returns whether `address` is in the node's first pod CIDR and may be assigned to a pod.
    pub(crate) fn is_for_pods(self, address: IpAddr) -> bool {
        self.offset(address)
            .is_some_and(|offset| (FIRST_POD..self.last()).contains(&offset))
    }

    /// Returns the assignable pod IPs of the node's first pod CIDR, in ascending order.
    pub(crate) fn pod_addresses(self) -> impl Iterator<Item = IpAddr> {
        (FIRST_POD..self.last()).map(move |offset| nth(self.first, offset))
    }

    /// Returns the offset of an address from the start of the node's first pod CIDR.
    fn offset(self, address: IpAddr) -> Option<u32> {
        if !self.first.contains(address) {
            return None;
        }

        match (self.first.network(), address) {
            (IpAddr::V4(first), IpAddr::V4(address)) => {
                address.to_bits().checked_sub(first.to_bits())
            }
            (IpAddr::V6(first), IpAddr::V6(address)) => address
                .to_bits()
                .checked_sub(first.to_bits())
                .and_then(|offset| offset.try_into().ok()),
            _ => None,
        }
    }

    /// Returns the offset of the pod CIDR's last address, which is the broadcast address in IPv4.
    /// For large IPv6 CIDRs, the offset is capped at `u32::MAX`, which is more than any node needs.
    fn last(self) -> u32 {
        let unused = u32::BITS.saturating_sub(host_bits(&self.first).into());
        u32::MAX >> unused
    }
}

/// Returns the address at an offset from the network address.
fn nth(range: IpPrefix, offset: u32) -> IpAddr {
    match range.network() {
        IpAddr::V4(network) => Ipv4Addr::from_bits(network.to_bits() + offset).into(),
        IpAddr::V6(network) => Ipv6Addr::from_bits(network.to_bits() + u128::from(offset)).into(),
    }
}

/// Returns the longest prefix length that leaves room for pods.
fn longest(range: &IpPrefix) -> u8 {
    range.len() + host_bits(range) - MIN_HOST_BITS
}

fn host_bits(range: &IpPrefix) -> u8 {
    IpPrefix::host(range.network()).len() - range.len()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<PodCidr, TooSmall> {
        let (mut v4, mut v6) = (None, None);
        for range in text.split(',') {
            match range.parse().unwrap() {
                IpPrefix::V4(range) => v4 = Some(range),
                IpPrefix::V6(range) => v6 = Some(range),
            }
        }
        PodCidr::new(v4, v6).map(Option::unwrap)
    }

    /// Creates a `PodCIDR` from one range, or two that are separated by a comma.
    pub(crate) fn cidr(text: &str) -> PodCidr {
        parse(text).unwrap()
    }

    fn shown(addresses: impl Iterator<Item = IpAddr>) -> Vec<String> {
        addresses.map(|address| address.to_string()).collect()
    }

    #[test]
    fn the_first_two_addresses_belong_to_the_node() {
        for (range, addresses) in [
            ("10.1.2.0/24", ["10.1.2.1", "10.1.2.2", "10.1.2.3"]),
            (
                "fd10:1:2::/64",
                ["fd10:1:2::1", "fd10:1:2::2", "fd10:1:2::3"],
            ),
        ] {
            let cidr = cidr(range);
            let first = cidr.pod_addresses().next().unwrap();
            assert_eq!(
                shown([cidr.router(), cidr.health(), first].into_iter()),
                addresses
            );
        }
    }

    #[test]
    fn both_addresses_of_a_pod_have_the_same_offset() {
        let of = |range: &str, address: &str| {
            shown(cidr(range).of_each_family(address.parse().unwrap()))
        };
        assert_eq!(of("10.1.2.0/24", "10.1.2.1"), ["10.1.2.1"]);
        assert_eq!(of("fd10:1:2::/64", "fd10:1:2::1"), ["fd10:1:2::1"]);
        assert_eq!(
            of("10.1.2.0/24,fd10:1:2::/64", "10.1.2.254"),
            ["10.1.2.254", "fd10:1:2::fe"]
        );
        assert_eq!(
            of("10.1.2.0/24,fd10:1:2::ff00/120", "10.1.2.255"),
            ["10.1.2.255", "fd10:1:2::ffff"]
        );
        let error = parse("10.1.2.0/24,fd10:1:2::/121").unwrap_err().to_string();
        assert!(
            error.contains("fd10:1:2::/121") && error.contains("/120"),
            "{error}"
        );
    }

    #[test]
    fn a_changed_range_of_each_family_is_noticed() {
        let replacement = |published: &[&str]| {
            let published: Vec<IpPrefix> = published
                .iter()
                .map(|range| range.parse().unwrap())
                .collect();
            cidr("10.1.2.0/24,fd10:1:2::/64")
                .replacement(&published)
                .map(|range| range.to_string())
        };
        assert_eq!(replacement(&[]), None);
        assert_eq!(
            replacement(&["10.1.2.0/24", "10.1.9.0/24", "fd10:1:2::/64"]),
            None
        );
        assert_eq!(
            replacement(&["10.1.7.0/24", "fd10:1:2::/64"]).unwrap(),
            "10.1.7.0/24"
        );
        assert_eq!(
            replacement(&["10.1.2.0/24", "fd10:1:7::/64"]).unwrap(),
            "fd10:1:7::/64"
        );
    }

    #[test]
    fn a_range_without_room_for_pods_is_refused() {
        for (text, longest) in [
            ("10.0.0.0/30", "a /29"),
            ("10.0.0.0/32", "a /29"),
            ("fd00::/126", "a /125"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(text) && error.contains(longest), "{error}");
        }
        for (all, first) in [("0.0.0.0/0", "0.0.0.3"), ("::/0", "::3")] {
            let address = cidr(all).pod_addresses().next();
            assert_eq!(address, Some(first.parse().unwrap()));
        }
        assert_eq!(PodCidr::new(None, None), Ok(None));
    }

    proptest! {
        #[test]
        fn every_pod_address_is_allocated_exactly_once(network: u32, len in 24u8..=29) {
            let prefix = Ipv4Prefix::containing(Ipv4Addr::from_bits(network), len).unwrap();
            let cidr = PodCidr::new(Some(prefix), None).unwrap().unwrap();
            let mut taken = BTreeSet::new();
            for address in cidr.pod_addresses() {
                prop_assert!(IpPrefix::V4(prefix).contains(address) && cidr.is_for_pods(address));
                prop_assert!(address != cidr.router() && address != cidr.health());
                prop_assert!(taken.insert(address));
            }
            prop_assert_eq!(taken.len(), (1usize << (32 - len)) - 4);
        }
    }
}
