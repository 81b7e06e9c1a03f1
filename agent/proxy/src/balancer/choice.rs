//! The load balancing algorithms that select the backend of a request. This module does no I/O.

use landbridge_agent_mesh::{BalancedBackend, BalancedFrontend};
use landbridge_kvstore_schema::RequestAlgorithm;

/// A service frontend, with precomputed weights for selecting its backends.
#[derive(Debug, Default)]
pub(crate) struct Frontend {
    pub(crate) source: BalancedFrontend,
    /// The cumulative weights: for each backend, its weight plus the weights of earlier backends.
    cumulative_weights: Vec<u64>,
    /// How far weighted round robin advances per request. Each backend owns one slot per unit of
    /// weight. This stride visits every slot once per round, and spreads a backend's requests
    /// evenly across the round.
    step: u64,
}

/// What the calling pod or Gateway knows about the load of a backend.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) open: u64,
    pub(super) is_ejected: bool,
}

/// The inputs for selecting a backend for a request or for one of its retries.
pub(super) struct SelectionInput<'a> {
    /// The round-robin counter: the number of requests that the calling pod or Gateway has sent,
    /// excluding retries.
    pub(super) turn: u32,
    pub(super) random: [u64; 2],
    /// The backends that earlier attempts of the same request have already tried.
    pub(super) tried: &'a [BalancedBackend],
    pub(super) is_last: bool,
}

impl Frontend {
    pub(super) fn new(source: BalancedFrontend) -> Self {
        let mut total_weight = 0;
        let mut cumulative_weights = Vec::with_capacity(source.backends.len());
        for backend in &source.backends {
            total_weight += u64::from(backend.weight);
            cumulative_weights.push(total_weight);
        }

        // Round robin steps through one slot per unit of backend weight. A stride of about 0.618
        // times the slot count (the golden ratio) interleaves the backends evenly. It must be
        // coprime with the slot count, or some slots would never be visited.
        let step = (total_weight * 618 / 1000..total_weight)
            .find(|step| common_divisor(*step, total_weight) == 1)
            .unwrap_or(1);
        Self {
            source,
            cumulative_weights,
            step,
        }
    }

    /// Looks up a backend in the service's current backend list, where its weight or identity may
    /// have changed.
    pub(super) fn find(&self, backend: &BalancedBackend) -> Option<&BalancedBackend> {
        let backends = &self.source.backends;
        let position = backends
            .binary_search_by_key(&(backend.cluster, backend.address), |known| {
                (known.cluster, known.address)
            })
            .ok()?;
        backends.get(position)
    }

    /// Whether a backend still belongs to the service and has a weight above zero.
    pub(super) fn uses(&self, backend: &BalancedBackend) -> bool {
        self.find(backend).is_some_and(|current| current.weight > 0)
    }

    /// Selects the backend for a request or its retry. Returns `None` if the service has no
    /// backend.
    pub(super) fn select(
        &self,
        input: &SelectionInput<'_>,
        load: impl Fn(&BalancedBackend) -> Load,
    ) -> Option<&BalancedBackend> {
        let total_weight = *self.cumulative_weights.last().filter(|sum| **sum > 0)?;
        let algorithm = self.source.settings.algorithm;
        let position = if algorithm == RequestAlgorithm::RoundRobin {
            u64::from(input.turn) * self.step
        } else {
            input.random[0]
        };
        let first = self.backend_at(position % total_weight);

        if !input.tried.is_empty() || load(first).is_ejected {
            return self.substitute(input, load);
        }
        if algorithm != RequestAlgorithm::LeastRequest {
            return Some(first);
        }

        // The least-request algorithm picks two random backends, and uses the one with fewer open
        // requests per unit of weight. Picking both from one cluster preserves the traffic split
        // between clusters.
        let second = self.random_backend_in_cluster(first.cluster.into(), input.random[1]);
        let is_second_less_loaded = load(second).open * u64::from(first.weight)
            < load(first).open * u64::from(second.weight);
        if is_second_less_loaded && !load(second).is_ejected {
            Some(second)
        } else {
            Some(first)
        }
    }

    /// Maps a random number to a backend of `cluster`, in proportion to the backend weights.
    fn random_backend_in_cluster(&self, cluster: u32, random: u64) -> &BalancedBackend {
        let start = self.weight_before_cluster(cluster);
        let end = self.weight_before_cluster(cluster + 1);
        let offset = random
            .checked_rem(end.saturating_sub(start))
            .unwrap_or_default();
        self.backend_at(start + offset)
    }

    /// Returns the total weight of the backends whose cluster ID is below `cluster`.
    fn weight_before_cluster(&self, cluster: u32) -> u64 {
        let first_index = self
            .source
            .backends
            .partition_point(|backend| u32::from(backend.cluster) < cluster);
        first_index
            .checked_sub(1)
            .map_or(0, |last| self.cumulative_weights[last])
    }

    /// Maps a number below the total weight to a backend. Each backend covers as many consecutive
    /// numbers as its weight.
    fn backend_at(&self, position: u64) -> &BalancedBackend {
        let index = self
            .cumulative_weights
            .partition_point(|end| *end <= position);
        &self.source.backends[index.min(self.cumulative_weights.len() - 1)]
    }

    /// Selects a backend for a retry, or to replace one that outlier detection has ejected. Healthy
    /// backends that the request has not tried are preferred. As in the BPF programs, the last
    /// retry also prefers an untried cluster.
    fn substitute(
        &self,
        input: &SelectionInput<'_>,
        load: impl Fn(&BalancedBackend) -> Load,
    ) -> Option<&BalancedBackend> {
        // Rank the backends so that the most suitable sort first. Having been tried for this
        // request counts most against a backend, and having a weight of zero counts least.
        let rank = |backend: &BalancedBackend| {
            let was_tried = input
                .tried
                .iter()
                .any(|tried| tried.address == backend.address);
            let repeats_cluster = input.is_last
                && input
                    .tried
                    .iter()
                    .any(|tried| tried.cluster == backend.cluster);
            (
                was_tried,
                load(backend).is_ejected,
                repeats_cluster,
                backend.weight == 0,
            )
        };

        let best_rank = self.source.backends.iter().map(rank).min()?;
        let candidates = self
            .source
            .backends
            .iter()
            .filter(|backend| rank(backend) == best_rank);
        let mut candidates = candidates.map(|backend| (backend, u64::from(backend.weight.max(1))));

        // Pick one of the equally suitable backends at random, in proportion to its weight.
        let total_weight: u64 = candidates.clone().map(|(_, weight)| weight).sum();
        let position = input.random[1] % total_weight;
        let mut end = 0;
        candidates.find_map(|(backend, weight)| {
            end += weight;
            (position < end).then_some(backend)
        })
    }
}

const fn common_divisor(dividend: u64, divisor: u64) -> u64 {
    if divisor == 0 {
        dividend
    } else {
        common_divisor(divisor, dividend % divisor)
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::RequestBalancing;
    use proptest::prelude::*;

    use super::*;

    /// Backends with their cluster and weight. The port is their number.
    fn frontend(algorithm: RequestAlgorithm, backends: &[(u16, u16)]) -> Frontend {
        let backends = (0..)
            .zip(backends)
            .map(|(port, &(cluster, weight))| BalancedBackend {
                cluster,
                address: ([10, 0, 0, 1], port).into(),
                weight,
                identity: 0,
                node: 0,
            });
        let settings = RequestBalancing {
            algorithm,
            ..RequestBalancing::default()
        };
        Frontend::new(BalancedFrontend {
            backends: backends.collect(),
            settings,
            ..BalancedFrontend::default()
        })
    }

    /// Returns how many of `turns` tries each backend gets.
    fn shares(
        frontend: &Frontend,
        turns: u32,
        (tried, is_last): (&[usize], bool),
        load: impl Fn(u16) -> Load,
    ) -> Vec<u32> {
        let mut counts = vec![0; frontend.cumulative_weights.len()];
        let mut random = fastrand::Rng::with_seed(1);
        let tried: Vec<_> = tried
            .iter()
            .map(|at| frontend.source.backends[*at])
            .collect();
        for turn in 0..turns {
            let draw = SelectionInput {
                turn,
                random: [random.u64(..), random.u64(..)],
                tried: &tried,
                is_last,
            };
            let selected = frontend
                .select(&draw, |backend| load(backend.address.port()))
                .unwrap();
            counts[usize::from(selected.address.port())] += 1;
        }
        counts
    }

    proptest! {
        #[test]
        fn a_round_gives_each_backend_its_weight(weights in prop::collection::vec(0..50_u16, 1..8)) {
            let backends: Vec<_> = weights.iter().map(|weight| (1, *weight)).collect();
            let weights: Vec<u32> = weights.into_iter().map(u32::from).collect();
            let frontend = frontend(RequestAlgorithm::RoundRobin, &backends);
            prop_assert_eq!(shares(&frontend, weights.iter().sum(), (&[], false), |_| Load::default()), weights);
        }
    }

    #[test]
    fn a_busy_backend_loses_requests_only_to_its_own_cluster() {
        let frontend = frontend(RequestAlgorithm::LeastRequest, &[(1, 1), (1, 1), (2, 2)]);
        let load = |number| Load {
            open: if number == 0 { 9 } else { 0 },
            is_ejected: false,
        };
        let eighths: Vec<_> = shares(&frontend, 8000, (&[], false), load)
            .iter()
            .map(|count| (count + 500) / 1000)
            .collect();
        assert_eq!(eighths, [1, 3, 4]);
    }

    #[test]
    fn standby_backends_get_what_the_others_cannot_take() {
        let frontend = frontend(RequestAlgorithm::RoundRobin, &[(1, 1), (1, 1), (2, 0)]);
        let found = |tries, ejected: &[u16]| {
            shares(&frontend, 10, tries, |number| Load {
                open: 0,
                is_ejected: ejected.contains(&number),
            })
        };
        assert_eq!(found((&[], false), &[0]), [0, 10, 0]);
        assert_eq!(found((&[], false), &[0, 1]), [0, 0, 10]);
        assert_eq!(found((&[0], false), &[]), [0, 10, 0]);
        assert_eq!(
            found((&[0], true), &[]),
            [0, 0, 10],
            "the last try leaves the cluster"
        );
        assert_eq!(
            found((&[0, 2], true), &[1]),
            [0, 10, 0],
            "an ejected one is better than one that has failed"
        );
        let draw = SelectionInput {
            turn: 0,
            random: [0; 2],
            tried: &[],
            is_last: false,
        };
        assert_eq!(Frontend::default().select(&draw, |_| Load::default()), None);
    }
}
