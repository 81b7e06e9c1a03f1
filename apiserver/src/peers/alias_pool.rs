//! The address ranges from which this cluster takes the aliases for its peers' CIDRs. This module
//! is pure.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use landbridge_kvstore_schema::{ClusterName, Family as _, IpPrefix};
use landbridge_objects::addresses::{comma_separated, is_host_range, overlap};
use ring::digest::{SHA256, digest};

/// The default pool. Networks rarely use these ranges, so an alias is unlikely to hide another
/// host. Istio uses 240.240.0.0/16, and Submariner uses 242.0.0.0/8.
pub const DEFAULT_POOL: &str = "244.0.0.0/6,248.0.0.0/6,fd4d::/16";

/// The number of positions at the start of the pool at which a search may begin. If small aliases
/// were spread over the whole pool, they would soon leave no room for a large one.
const START_POSITIONS: u128 = 256;

/// The CIDRs from which aliases are taken, in order of preference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AliasPool(Vec<IpPrefix>);

impl AliasPool {
    /// Returns whether the pool has an address of `cidr`.
    pub fn overlaps(&self, cidr: &IpPrefix) -> bool {
        self.0.iter().any(|range| overlap(range, cidr))
    }

    /// Returns a CIDR with the family and length of `real` that overlaps none of the `used` ranges,
    /// or `None` if the pool has no room.
    ///
    /// The search starts at a position that depends on the name of `peer`. So most clusters choose
    /// the same alias for a peer, and a new peer rarely gets the alias of a disconnected one. Nothing
    /// relies on either.
    pub fn allocate(
        &self,
        peer: &ClusterName,
        real: IpPrefix,
        used: &[IpPrefix],
    ) -> Option<IpPrefix> {
        let hash = digest(&SHA256, peer.as_str().as_bytes());
        let position = u128::from(hash.as_ref()[0]);

        let fits = |range: &&IpPrefix| {
            range.network().is_ipv4() == real.network().is_ipv4() && range.len() <= real.len()
        };
        self.0.iter().filter(fits).find_map(|range| {
            let size = last_offset(real).checked_add(1)?;
            let positions = (last_offset(*range) / size + 1).min(START_POSITIONS);

            let first = number(range.network());
            let preferred = first + position % positions * size;
            first_free(*range, preferred, real.len(), used)
                .or_else(|| first_free(*range, first, real.len(), used))
        })
    }
}

/// Returns the first unused CIDR of length `len` in `range` that starts at or after the address
/// with the number `start`.
fn first_free(range: IpPrefix, mut start: u128, len: u8, used: &[IpPrefix]) -> Option<IpPrefix> {
    loop {
        let network = match range {
            IpPrefix::V4(_) => IpAddr::V4(Ipv4Addr::from_number(start)?),
            IpPrefix::V6(_) => IpAddr::V6(Ipv6Addr::from_number(start)?),
        };
        let candidate = IpPrefix::new(network, len).ok()?;
        if !range.covers(&candidate) {
            return None;
        }

        let Some(obstacle) = used.iter().find(|used| overlap(used, &candidate)) else {
            return Some(candidate);
        };
        start = last_address(candidate)
            .max(last_address(*obstacle))
            .checked_add(1)?;
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.number(),
        IpAddr::V6(address) => address.number(),
    }
}

/// Returns the number of addresses in `cidr`, minus one.
pub(super) fn last_offset(cidr: IpPrefix) -> u128 {
    match cidr {
        IpPrefix::V4(cidr) => cidr.last_host(),
        IpPrefix::V6(cidr) => cidr.last_host(),
    }
}

fn last_address(cidr: IpPrefix) -> u128 {
    number(cidr.network()) + last_offset(cidr)
}

impl fmt::Display for AliasPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&comma_separated(&self.0))
    }
}

/// Parses a comma-separated list of CIDRs.
impl FromStr for AliasPool {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let class_e: IpPrefix = "240.0.0.0/4".parse().expect("this is a CIDR");
        let tunnel_addresses: IpPrefix = "fd4c:4200::/32".parse().expect("this is a CIDR");

        let mut cidrs = Vec::new();
        for item in text.split(',') {
            let cidr: IpPrefix = item.trim().parse().map_err(|error| format!("{error}"))?;

            // Hosts do not use the reserved IPv4 range, but Linux routes it.
            let is_reserved = class_e.covers(&cidr) && !cidr.contains(Ipv4Addr::BROADCAST.into());
            if !(is_reserved || is_host_range(&cidr)) || overlap(&cidr, &tunnel_addresses) {
                return Err(format!(
                    "{cidr} contains addresses with a special purpose; use a private range that none of your networks uses"
                ));
            }
            cidrs.push(cidr);
        }
        Ok(Self(cidrs))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn allocate(pool: &str, real: &str, used: &[IpPrefix]) -> Option<IpPrefix> {
        let pool: AliasPool = pool.parse().unwrap();
        let peer = ClusterName::new("lyon").unwrap();
        pool.allocate(&peer, real.parse().unwrap(), used)
    }

    #[test]
    fn small_aliases_leave_room_for_the_default_pod_cidr_of_cilium() {
        let pool: AliasPool = DEFAULT_POOL.parse().unwrap();
        let mut used = Vec::new();
        for number in 0..100 {
            let peer = ClusterName::new(&format!("peer{number}")).unwrap();
            for real in ["10.244.0.0/16", "172.18.0.0/24", "fd00:10:244::/56"] {
                used.push(pool.allocate(&peer, real.parse().unwrap(), &used).unwrap());
            }
        }

        assert!(allocate(DEFAULT_POOL, "10.0.0.0/8", &used).is_some());
    }

    #[test]
    fn a_pool_without_a_range_that_fits_has_no_room() {
        assert_eq!(allocate("10.77.0.0/17", "10.244.0.0/16", &[]), None);
        assert_eq!(allocate("10.77.0.0/16", "fd00::/56", &[]), None);
    }

    #[test]
    fn special_ranges_cannot_be_a_pool() {
        for pool in [
            "",
            "127.0.0.0/8",
            "224.0.0.0/8",
            "240.0.0.0/4",
            "fd00::/8",
            "10.0.0.1/8",
        ] {
            assert!(pool.parse::<AliasPool>().is_err(), "{pool}");
        }
    }

    proptest! {
        /// The pool has 16 CIDRs of the wanted size.
        #[test]
        fn every_free_cidr_is_found_exactly_once(taken in prop::collection::vec((any::<u8>(), 26..=32_u8), 0..6)) {
            let in_pool = |last: u8, len| IpPrefix::containing([10, 77, 0, last].into(), len).unwrap();
            let mut used: Vec<_> = taken.iter().map(|(last, len)| in_pool(*last, *len)).collect();
            let mut free: Vec<_> = (0..16).map(|index| in_pool(index * 16, 28)).collect();
            free.retain(|cidr| !used.iter().any(|used| overlap(used, cidr)));

            let mut found = Vec::new();
            while let Some(alias) = allocate("10.77.0.0/24", "10.244.0.0/28", &used) {
                used.push(alias);
                found.push(alias);
            }

            found.sort();
            prop_assert_eq!(found, free);
        }
    }
}
