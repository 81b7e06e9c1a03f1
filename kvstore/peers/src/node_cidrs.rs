//! The CIDRs in which a peer may have nodes. This module does no I/O.
//!
//! A peer receives the traffic to its node IPs and may send from them, but each kubelet reports its
//! own node IPs. The allowed CIDRs are therefore fixed when two clusters are connected, like pod
//! CIDRs, and only an administrator of the local cluster can widen them.
//!
//! | node IP | default CIDR |
//! |---|---|
//! | private, with a subnet that its agent reports | that subnet, at most /16 or /48 |
//! | public, with a reported subnet | that subnet, at most /24 or /48 |
//! | private IPv4 or any IPv6, without a subnet | /24 or /64 |
//! | public IPv4, without a subnet | /32, because adjacent addresses belong to third parties |

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::LazyLock;

use landbridge_kvstore_schema::{AddressType, IpPrefix, Node};

use super::admission::underlay_addresses;

/// Maximum number of node CIDRs that a cluster may declare when it joins through an invitation.
pub const MAX_INVITED_CIDRS: usize = 64;

/// The private address ranges of RFC 1918, RFC 6598, RFC 2544 and RFC 4193.
static PRIVATE: LazyLock<[IpPrefix; 6]> = LazyLock::new(|| {
    [
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "100.64.0.0/10",
        "198.18.0.0/15",
        "fc00::/7",
    ]
    .map(|text| text.parse().expect("these are ranges"))
});

/// Whether all addresses of `cidr` are for private networks.
pub fn is_private(cidr: &IpPrefix) -> bool {
    PRIVATE.iter().any(|private| private.covers(cidr))
}

/// Returns the prefix length of the widest CIDR around the node IP `address` in which a peer
/// cluster may have nodes by default. Only an administrator can allow a wider CIDR.
pub fn min_len(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) if is_private(&IpPrefix::host(address)) => 16,
        IpAddr::V4(_) => 24,
        IpAddr::V6(_) => 48,
    }
}

/// Returns the CIDR around a node IP in which the node's cluster is allowed to have nodes by
/// default. `subnets` lists the subnets of the node, if known.
pub fn default_cidr(address: IpAddr, subnets: &[IpPrefix]) -> IpPrefix {
    let host = IpPrefix::host(address);
    let subnet = subnets
        .iter()
        .find(|subnet| subnet.contains(address) && **subnet != host);
    let len = match (subnet, address) {
        (Some(subnet), _) => subnet.len().max(min_len(address)),
        (None, IpAddr::V4(_)) if is_private(&host) => 24,
        (None, IpAddr::V4(_)) => 32,
        (None, IpAddr::V6(_)) => 64,
    };
    IpPrefix::containing(address, len).unwrap_or(host)
}

/// Returns the IPs at which other nodes reach `node`: its internal IPs, or all of its underlay
/// addresses if it has no internal IP.
pub fn needed_addresses(node: &Node) -> Vec<IpAddr> {
    let internal_ips = node
        .addresses
        .iter()
        .filter(|address| address.address_type == AddressType::InternalIp);
    let internal_ips: Vec<_> = internal_ips.map(|address| address.ip).collect();
    if internal_ips.is_empty() {
        underlay_addresses(node).collect()
    } else {
        internal_ips
    }
}

/// Sorts `cidrs` and removes each CIDR that is contained in another.
pub fn merged(cidrs: impl IntoIterator<Item = IpPrefix>) -> Vec<IpPrefix> {
    let mut cidrs = Vec::from_iter(BTreeSet::from_iter(cidrs));
    cidrs.dedup_by(|later, earlier| earlier.covers(later));
    cidrs
}

/// Whether any of `cidrs` contains `address`.
pub fn allows(cidrs: &[IpPrefix], address: IpAddr) -> bool {
    cidrs.iter().any(|cidr| cidr.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::comma_separated;

    #[test]
    fn a_node_gets_its_subnet_within_limits() {
        for (address, subnet, expected) in [
            ("10.0.17.5", "10.0.16.0/20", "10.0.16.0/20"),
            ("10.0.17.5", "10.0.0.0/8", "10.0.0.0/16"),
            // Google's machines have such a netmask.
            ("10.0.17.5", "10.0.17.5/32", "10.0.17.0/24"),
            ("10.0.17.5", "192.168.0.0/16", "10.0.17.0/24"),
            ("203.0.113.9", "203.0.113.8/29", "203.0.113.8/29"),
            ("203.0.113.9", "0.0.0.0/0", "203.0.113.0/24"),
            ("203.0.113.9", "10.0.0.0/8", "203.0.113.9/32"),
            ("2001:db8:1:2::9", "2001:db8::/32", "2001:db8:1::/48"),
            ("2001:db8:1:2::9", "10.0.0.0/8", "2001:db8:1:2::/64"),
        ] {
            let cidr = default_cidr(address.parse().unwrap(), &[subnet.parse().unwrap()]);
            assert_eq!(cidr.to_string(), expected, "{address} in {subnet}");
        }
    }

    #[test]
    fn a_cidr_inside_of_another_one_is_left_out() {
        let cidrs = [
            "fd00::/64",
            "10.0.1.0/24",
            "10.1.0.0/24",
            "10.0.0.0/24",
            "10.0.0.0/16",
            "10.1.0.0/24",
        ];
        let merged = merged(cidrs.map(|cidr| cidr.parse().unwrap()));
        assert_eq!(
            comma_separated(merged),
            "10.0.0.0/16, 10.1.0.0/24, fd00::/64"
        );
    }

    #[test]
    fn a_cidr_with_any_public_address_is_not_private() {
        let private = |cidr: &str| is_private(&cidr.parse().unwrap());
        assert!(
            ![
                "8.8.8.0/24",
                "0.0.0.0/0",
                "10.0.0.0/7",
                "2001:db8::/32",
                "::/0"
            ]
            .into_iter()
            .any(private)
        );
        assert!(
            [
                "10.0.0.0/8",
                "172.31.0.0/16",
                "100.64.0.0/10",
                "fd10:1::/32"
            ]
            .into_iter()
            .all(private)
        );
    }
}
