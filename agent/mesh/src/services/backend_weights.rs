//! Computes the load balancing weight of each backend of a service. The service's connections are
//! divided among groups of backends, and then among clusters by their weights. Backends that are
//! draining or in slow start get fewer connections.

use std::collections::BTreeMap;

use landbridge_bpf_maps::{Address, Backend, BackendRole};
use landbridge_kvstore_schema::BalanceAlgorithm;

const MAX_WEIGHT: u64 = u16::MAX as u64;

/// The IP address and the port of a backend, in network byte order.
pub(crate) type Destination = (Address, [u8; 2]);

/// The values from which a backend's load balancing weight is computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BackendShare {
    /// The ID of the cluster in which the backend runs.
    pub(crate) cluster: u16,
    /// The weight of the backend's cluster (at most one million), if the service has cluster
    /// weights.
    pub(crate) weight: Option<u32>,
    /// The fraction of its normal traffic that the backend gets. It is less than
    /// [`Ramp::ALL`](landbridge_kvstore_schema::Ramp::ALL) while the backend is being drained, or
    /// has just become healthy.
    pub(crate) share: u32,
}

/// A group of a service's backends that together receive a set fraction of its connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Group {
    /// The fraction of connections that this backend group receives relative to other groups, at
    /// most [`Ramp::ALL`](landbridge_kvstore_schema::Ramp::ALL).
    pub(crate) load: u32,
    pub(crate) backends: BTreeMap<Destination, BackendShare>,
    /// The role that the group's backends get in the BPF maps.
    pub(crate) role: BackendRole,
}

impl Group {
    /// Whether cluster weights divide the group's connections.
    pub(crate) fn has_cluster_weights(&self) -> bool {
        self.backends
            .values()
            .any(|backend| backend.weight.is_some_and(|weight| weight > 0))
    }
}

/// Computes the load balancing weight of each backend. The connections of a backend group are
/// divided among its clusters by cluster weight, and then among each cluster's backends.
///
/// If no cluster has a weight above 0, all backends of a group get the same weight. The weight of a
/// backend that is being drained is reduced.
///
/// The weights are the smallest integers with the right proportions. If those integers are too
/// large, the proportions are approximated.
pub(crate) fn with_weights(groups: &[Group], algorithm: BalanceAlgorithm) -> Vec<Backend> {
    let weights: Vec<Vec<u64>> = groups
        .iter()
        .map(|group| reduced(scaled(group, algorithm)))
        .collect();

    let sums = || weights.iter().map(|weights| weights.iter().sum::<u64>());
    let multiple = common_multiple(sums());
    let weighted_groups = groups.iter().zip(&weights).zip(sums());
    let weights = weighted_groups.flat_map(|((group, weights), sum)| {
        weights
            .iter()
            .map(move |weight| weight * u64::from(group.load) * multiple / sum)
    });

    let backends = groups.iter().flat_map(|group| {
        group
            .backends
            .iter()
            .map(|((address, port), backend)| Backend {
                role: group.role,
                ..Backend::new(*address, *port, backend.cluster)
            })
    });
    let mut backends: Vec<Backend> = backends
        .zip(reduced(weights.collect()))
        .map(|(backend, weight)| Backend {
            weight: u16::try_from(weight).unwrap_or(u16::MAX),
            ..backend
        })
        .collect();
    backends.sort_unstable();
    backends
}

/// Splits each cluster's weight evenly among its backends, and scales down backends that are
/// draining or in slow start. The weights are not yet reduced to the smallest integers.
fn scaled(group: &Group, algorithm: BalanceAlgorithm) -> Vec<u64> {
    let backends = &group.backends;
    let has_weights = group.has_cluster_weights();
    if has_weights && algorithm == BalanceAlgorithm::Maglev {
        return scaled_within_clusters(backends);
    }

    let mut counts: BTreeMap<u16, u64> = BTreeMap::new();
    for backend in backends.values() {
        *counts.entry(backend.cluster).or_default() += 1;
    }

    // Scale the weights, so that each cluster weight is divisible by its number of backends.
    let multiple = common_multiple(counts.values().copied());
    let scaled = |backend: &BackendShare| {
        let weight =
            u64::from(backend.weight.unwrap_or_default()) * multiple / counts[&backend.cluster];
        (if has_weights { weight } else { 1 }) * u64::from(backend.share)
    };
    backends.values().map(scaled).collect()
}

/// Splits each cluster's weight among its backends in proportion to their shares. A cluster loses
/// weight only if all of its backends are draining or in slow start. Otherwise, consistent hashing
/// would move connections away from the cluster's other backends.
fn scaled_within_clusters(backends: &BTreeMap<Destination, BackendShare>) -> Vec<u64> {
    #[derive(Default)]
    struct Shares {
        total: u64,
        largest: u64,
    }

    let mut clusters: BTreeMap<u16, Shares> = BTreeMap::new();
    for backend in backends.values() {
        let shares = clusters.entry(backend.cluster).or_default();
        shares.total += u64::from(backend.share);
        shares.largest = shares.largest.max(u64::from(backend.share));
    }

    let multiple = common_multiple(clusters.values().map(|shares| shares.total.max(1)));
    let scaled = |backend: &BackendShare| {
        let shares = &clusters[&backend.cluster];
        let cluster_weight = u64::from(backend.weight.unwrap_or_default()) * shares.largest;
        cluster_weight * (multiple * u64::from(backend.share) / shares.total.max(1))
    };
    backends.values().map(scaled).collect()
}

/// Returns the smallest weights with the same proportions, from 1 to [`MAX_WEIGHT`].
pub(super) fn reduced(weights: Vec<u64>) -> Vec<u64> {
    let largest = weights.iter().copied().max().unwrap_or_default();
    let divisor = weights.iter().copied().fold(0, gcd);
    let reduced = |weight: u64| {
        if largest == 0 {
            return 1;
        }
        let weight = if largest / divisor <= MAX_WEIGHT {
            weight / divisor
        } else {
            let rounded = u128::from(weight) * u128::from(MAX_WEIGHT) + u128::from(largest / 2);
            u64::try_from(rounded / u128::from(largest)).unwrap_or(MAX_WEIGHT)
        };
        weight.max(1)
    };
    weights.into_iter().map(reduced).collect()
}

/// Returns the least common multiple of `numbers`, capped at 2³².
fn common_multiple(numbers: impl Iterator<Item = u64>) -> u64 {
    const MAX: u64 = 1 << 32;
    numbers.fold(1, |all, number| {
        (all / gcd(all, number)).saturating_mul(number).min(MAX)
    })
}

fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        let remainder = a % b;
        a = b;
        b = remainder;
    }
    a
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use landbridge_kvstore_schema::Ramp;
    use proptest::prelude::*;

    use super::*;

    /// Cluster ID and weight of each backend, for clusters with these numbers of backends and weights.
    fn weights(clusters: &[(u8, Option<u32>)]) -> Vec<(u16, u16)> {
        let all = (1u8..)
            .zip(clusters)
            .flat_map(|(cluster, (count, weight))| {
                (0..*count).map(move |number| {
                    let address = Address::from(Ipv4Addr::new(10, cluster, 0, number));
                    let cluster = u16::from(cluster);
                    (
                        (address, [0, 80]),
                        BackendShare {
                            cluster,
                            weight: *weight,
                            share: Ramp::ALL,
                        },
                    )
                })
            });
        let group = Group {
            load: Ramp::ALL,
            backends: all.collect(),
            ..Group::default()
        };
        let backends = with_weights(&[group], BalanceAlgorithm::Random);
        backends
            .into_iter()
            .map(|backend| (backend.cluster, backend.weight))
            .collect()
    }

    #[test]
    fn the_share_of_a_cluster_does_not_depend_on_its_number_of_backends() {
        assert_eq!(weights(&[]), []);
        assert_eq!(weights(&[(2, None), (1, None)]), [(1, 1), (1, 1), (2, 1)]);
        assert_eq!(weights(&[(1, Some(90)), (1, Some(10))]), [(1, 9), (2, 1)]);
        assert_eq!(
            weights(&[(3, Some(90)), (1, Some(10))]),
            [(1, 3), (1, 3), (1, 3), (2, 1)]
        );
        assert_eq!(
            weights(&[(2, Some(50)), (1, Some(50))]),
            [(1, 1), (1, 1), (2, 2)]
        );
        assert_eq!(
            weights(&[(1, Some(0)), (1, Some(0))]),
            [(1, 1), (2, 1)],
            "all weights are 0"
        );
    }

    proptest! {
        /// Each cluster gets its share of connections, with an error below one percent.
        #[test]
        fn clusters_get_their_share(clusters in proptest::collection::vec((1u8..200, 1u32..1000), 1..9)) {
            let declared: Vec<_> = clusters.iter().map(|(count, weight)| (*count, Some(*weight))).collect();
            let found = weights(&declared);
            let total: f64 = found.iter().map(|(_, weight)| f64::from(*weight)).sum();
            let sum: f64 = clusters.iter().map(|(_, weight)| f64::from(*weight)).sum();
            for (cluster, (_, weight)) in (1u16..).zip(&clusters) {
                let of_cluster = found.iter().filter(|(of, _)| *of == cluster);
                let share: f64 = of_cluster.map(|(_, weight)| f64::from(*weight)).sum::<f64>() / total;
                let wanted = f64::from(*weight) / sum;
                prop_assert!((share - wanted).abs() < 0.01, "cluster {cluster}: {share} instead of {wanted}");
            }
        }
    }
}
