//! The addresses of all clusters, with an index. So a check of a record does not depend on the number of clusters.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;

use landbridge_kvstore_schema::{Addresses, ClusterName, IpPrefix};

/// Addresses by cluster, including this one. It can be read as a map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressesByCluster {
    clusters: BTreeMap<ClusterName, Addresses>,
    /// The CIDRs and node addresses that are not within others, by their first address.
    outermost: BTreeMap<IpAddr, UsedRange>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct UsedRange {
    range: IpPrefix,
    /// `None` if several clusters use addresses of the range.
    user: Option<ClusterName>,
}

impl AddressesByCluster {
    /// Returns the first cluster besides `own` that uses an address of `range`, with its CIDR or node address.
    pub fn find_overlap(
        &self,
        range: &IpPrefix,
        own: &ClusterName,
    ) -> Option<(&ClusterName, IpPrefix)> {
        self.overlaps(range, own).next()
    }

    /// Likewise, but all of them.
    pub fn overlaps(
        &self,
        range: &IpPrefix,
        own: &ClusterName,
    ) -> impl Iterator<Item = (&ClusterName, IpPrefix)> {
        let first = range.network();
        let around = self
            .outermost
            .range(..first)
            .next_back()
            .filter(|(_, used)| used.range.contains(first));
        let within = self
            .outermost
            .range(first..)
            .take_while(|(start, _)| range.contains(**start));
        let has_others = around
            .into_iter()
            .chain(within)
            .any(|(_, used)| used.user.as_ref() != Some(own));
        let others = has_others
            .then_some(&self.clusters)
            .into_iter()
            .flatten()
            .filter(move |(cluster, _)| *cluster != own);
        others.flat_map(|(cluster, addresses)| {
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
    fn from(clusters: BTreeMap<ClusterName, Addresses>) -> Self {
        let mut ranges = Vec::new();
        for (
            cluster,
            Addresses {
                pod_cidrs,
                service_cidrs,
                nodes,
            },
        ) in &clusters
        {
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
        // In this order, a range comes before those within it.
        ranges.sort_by_key(|(range, _)| (range.network(), range.len()));
        let mut outermost = BTreeMap::<_, UsedRange>::new();
        for (range, cluster) in ranges {
            let last = outermost.values_mut().next_back();
            if let Some(outer) = last.filter(|last| last.range.contains(range.network())) {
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
