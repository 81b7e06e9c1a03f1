//! The addresses of all clusters, indexed so that the cost of checking a record does not grow with
//! the number of clusters.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;

use landbridge_kvstore_schema::{Addresses, ClusterName, IpPrefix};

/// The addresses of each cluster, including the local cluster. Dereferences to a map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressesByCluster {
    clusters: BTreeMap<ClusterName, Addresses>,
    /// An index for finding address overlaps between clusters. It holds the CIDRs and node IPs that
    /// no other CIDR contains, keyed by their first address.
    outermost: BTreeMap<IpAddr, UsedRange>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct UsedRange {
    range: IpPrefix,
    /// The only cluster that uses addresses in the range, or `None` if several clusters do.
    user: Option<ClusterName>,
}

impl AddressesByCluster {
    /// Returns the first cluster other than `excluded_cluster` that uses an address in `range`,
    /// together with the overlapping CIDR or node IP.
    pub fn find_overlap(
        &self,
        range: &IpPrefix,
        excluded_cluster: &ClusterName,
    ) -> Option<(&ClusterName, IpPrefix)> {
        self.overlaps(range, excluded_cluster).next()
    }

    /// Returns every CIDR and node IP that overlaps `range`, together with its cluster. The
    /// addresses of `excluded_cluster` are ignored.
    pub fn overlaps(
        &self,
        range: &IpPrefix,
        excluded_cluster: &ClusterName,
    ) -> impl Iterator<Item = (&ClusterName, IpPrefix)> {
        // The indexed ranges are disjoint. A range that overlaps `range` is therefore either the
        // last range that starts before it, or starts inside it.
        let first_address = range.network();
        let enclosing_range = self
            .outermost
            .range(..first_address)
            .next_back()
            .filter(|(_, used)| used.range.contains(first_address));
        let inner_ranges = self
            .outermost
            .range(first_address..)
            .take_while(|(start, _)| range.contains(**start));
        let overlaps_other_cluster = enclosing_range
            .into_iter()
            .chain(inner_ranges)
            .any(|(_, used)| used.user.as_ref() != Some(excluded_cluster));

        // Skip the scan of every cluster's addresses if the index shows that no other cluster can
        // overlap `range`.
        let other_clusters = overlaps_other_cluster
            .then_some(&self.clusters)
            .into_iter()
            .flatten()
            .filter(move |(cluster, _)| *cluster != excluded_cluster);
        other_clusters.flat_map(|(cluster, addresses)| {
            addresses.overlaps(range).map(move |used| (cluster, used))
        })
    }
}

impl Deref for AddressesByCluster {
    type Target = BTreeMap<ClusterName, Addresses>;

    fn deref(&self) -> &Self::Target {
        &self.clusters
    }
}

impl From<BTreeMap<ClusterName, Addresses>> for AddressesByCluster {
    /// Builds the index for finding address overlaps between clusters. Nested ranges are folded
    /// into their enclosing range, which records whether one cluster or several use it.
    fn from(clusters: BTreeMap<ClusterName, Addresses>) -> Self {
        let mut ranges = Vec::new();
        for (cluster, addresses) in &clusters {
            let Addresses {
                pod_cidrs,
                service_cidrs,
                nodes,
            } = addresses;
            let nodes = nodes.iter().copied().map(IpPrefix::host);
            ranges.extend(
                pod_cidrs
                    .iter()
                    .chain(service_cidrs)
                    .copied()
                    .chain(nodes)
                    .map(|range| (range, cluster)),
            );
        }

        // Sort each address range before the ranges that it contains.
        ranges.sort_by_key(|(range, _)| (range.network(), range.len()));
        let mut outermost = BTreeMap::<_, UsedRange>::new();
        for (range, cluster) in ranges {
            let last = outermost.values_mut().next_back();
            if let Some(outer) = last.filter(|last| last.range.contains(range.network())) {
                // If the nested range belongs to another cluster, mark the enclosing range as
                // shared by clearing its cluster name.
                outer.user.take_if(|user| user != cluster);
            } else {
                outermost.insert(
                    range.network(),
                    UsedRange {
                        range,
                        user: Some(cluster.clone()),
                    },
                );
            }
        }

        Self {
            clusters,
            outermost,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use landbridge_kvstore_schema::Prefix;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Ranges of few addresses, so that many of them overlap.
    fn range() -> impl Strategy<Value = IpPrefix> {
        (any::<bool>(), 0..64_u8, 0..6_u8).prop_map(|(is_ipv4, last, host_bits)| {
            if is_ipv4 {
                IpPrefix::V4(
                    Prefix::containing(Ipv4Addr::new(10, 0, 0, last), 32 - host_bits).unwrap(),
                )
            } else {
                let address = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last.into());
                IpPrefix::V6(Prefix::containing(address, 128 - host_bits).unwrap())
            }
        })
    }

    fn addresses() -> impl Strategy<Value = Addresses> {
        let ranges = || vec(range(), 0..3);
        (ranges(), ranges(), ranges()).prop_map(|(pod_cidrs, service_cidrs, nodes)| Addresses {
            pod_cidrs,
            service_cidrs,
            nodes: nodes.iter().map(IpPrefix::network).collect(),
        })
    }

    proptest! {
        #[test]
        fn the_index_hides_no_overlap(own in addresses(), other in addresses(), range in range()) {
            let [lyon, nice] = ["lyon", "nice"].map(|name| ClusterName::new(name).unwrap());
            let expected = other.find_overlap(&range).map(|used| (&nice, used));
            let all = AddressesByCluster::from(BTreeMap::from([(lyon.clone(), own), (nice.clone(), other)]));
            prop_assert_eq!(all.find_overlap(&range, &lyon), expected);
        }
    }
}
