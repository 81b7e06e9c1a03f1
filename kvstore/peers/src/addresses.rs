//! Address range helpers for checking that no two clusters use the same IP address.

mod by_cluster;

use std::sync::LazyLock;

use landbridge_kvstore_schema::{AddressRange, IpPrefix};

pub use self::by_cluster::AddressesByCluster;

/// Whether two ranges have an address in common.
pub fn overlap(left: &IpPrefix, right: &IpPrefix) -> bool {
    left.contains(right.network()) || right.contains(left.network())
}

/// The IP ranges that cannot be assigned to hosts: special-purpose ranges such as loopback and
/// multicast (RFC 6890), and IPv4 addresses embedded in IPv6.
static SPECIAL_RANGES: LazyLock<Vec<IpPrefix>> = LazyLock::new(|| {
    let v4 = [
        "0.0.0.0/8",
        "127.0.0.0/8",
        "169.254.0.0/16",
        "224.0.0.0/4",
        "240.0.0.0/4",
    ];
    let v6 = ["::/96", "fe80::/10", "ff00::/8"];
    v4.iter()
        .chain(&v6)
        .map(|text| text.parse().expect("these are ranges"))
        .collect()
});

/// Whether every address in `range` can be assigned to a host. See [`is_host_range`].
pub fn is_host_address_range(range: &AddressRange) -> bool {
    !SPECIAL_RANGES.iter().any(|special| range.overlaps(special))
}

/// Whether every address in `range` can be assigned to a host.
///
/// Returns `false` if the range contains loopback, link-local, multicast, unspecified or broadcast
/// addresses.
pub fn is_host_range(range: &IpPrefix) -> bool {
    !SPECIAL_RANGES.iter().any(|special| overlap(special, range))
}

/// Joins items with commas.
pub fn comma_separated<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}
