//! Decides how many connections to a global service go to which clusters.
//!
//! ```text
//! order: a, b, c    min-healthy: 70 %
//!
//! level  cluster  healthy  capacity            load
//!   0       a     2 of 4   50 % / 70 % = 71 %  71 %
//!   1       b     4 of 4   100 %               29 %, which is all that is left
//!   2       c     4 of 4   100 %                0 %
//! ```
//!
//! - Each level gets the connections that the levels before it leave, up to its capacity. If all
//!   capacities together are too small, the levels get connections in proportion to them.
//! - This is the rule of Envoy's priority levels (`load_balancing/priority`), where the
//!   overprovisioning factor is 1 / min-healthy: its default 1.4 is a minimum of 71 %. We use the
//!   minimum, because users know it from their capacity planning.
//! - Without a minimum, a level has full capacity as long as one of its backends is healthy.

use landbridge_kvstore_schema::{ClusterName, LocalService, Ramp};

/// A penalty that moves a cluster behind others in the failover order, regardless of the order that
/// the service configures. It is added once if the local copy of the cluster's records may be
/// outdated, and twice if the cluster's traffic weight is 0.
const PENALTY: usize = 1 << 20;

/// Returns the failover priority level of a cluster for clients in `local_cluster`. Level 0 is the
/// most preferred.
///
/// Clusters with a weight are in the first level, because an operator wants them to share the
/// connections.
///
/// A cluster with stale records may have lost its backends, so it comes after all current clusters.
/// Only a cluster with the weight 0 comes later still, because an operator wants it to get no
/// connections.
pub(crate) fn level(
    service: &LocalService,
    weight: Option<u32>,
    local_cluster: &ClusterName,
    cluster: &ClusterName,
    is_stale: bool,
) -> usize {
    let preference = service.preference(local_cluster, cluster);
    let penalty = if is_stale { PENALTY } else { 0 };
    match weight {
        None => penalty + preference,
        Some(0) => 2 * PENALTY + penalty + preference,
        Some(_) => penalty,
    }
}

/// Counts of a service's total and healthy backends, in one cluster or summed over several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// The number of backends that should serve, whether healthy or not. Terminating backends do
    /// not count.
    pub(crate) known: u64,
    pub(crate) healthy: u64,
    /// The combined capacity of the healthy backends. A backend that takes its full load
    /// contributes [`Ramp::ALL`], and a backend that is draining or in slow start contributes less.
    pub(crate) shares: u64,
    pub(crate) largest_share: u32,
    /// Whether any backend is in slow start because it has just become healthy.
    pub(crate) is_starting: bool,
}

impl Health {
    pub(crate) fn add(&mut self, other: Self) {
        self.known += other.known;
        self.healthy += other.healthy;
        self.shares += other.shares;
        self.largest_share = self.largest_share.max(other.largest_share);
        self.is_starting |= other.is_starting;
    }

    /// Returns the fraction of a service's connections that these backends can take, where
    /// [`Ramp::ALL`] means all connections.
    ///
    /// It is 0 only if there is no healthy backend in service.
    pub(crate) fn capacity(&self, min_healthy_percent: u8) -> u32 {
        let needed = self.known * u64::from(min_healthy_percent);
        let by_number = (self.shares * 100)
            .checked_div(needed)
            .unwrap_or(u64::from(Ramp::ALL));
        let by_number = u32::try_from(by_number).unwrap_or(u32::MAX);
        by_number.max(1).min(self.largest_share)
    }

    /// Returns the fraction of a service's connections that a cluster can take, given that some of
    /// its backends may be unhealthy. A drain or slow start that throttles all of its backends
    /// equally does not lower the result.
    pub(crate) fn relative_capacity(&self, min_healthy_percent: u8) -> u32 {
        let capacity = self.capacity(min_healthy_percent) * Ramp::ALL;
        capacity
            .checked_div(self.largest_share)
            .unwrap_or(Ramp::ALL)
    }

    /// Explains to the user why a service's connections fail over from `clusters` to other
    /// clusters.
    pub(crate) fn reason(&self, clusters: &str, min_healthy_percent: u8) -> String {
        let Self { known, healthy, .. } = *self;
        let is_low = healthy * 100 < known * u64::from(min_healthy_percent);
        if healthy == 0 {
            format!("no backend in {clusters} is healthy")
        } else if is_low {
            let verb = if healthy == 1 { "is" } else { "are" };
            format!(
                "{healthy} of {known} backends in {clusters} {verb} healthy, below {min_healthy_percent} %"
            )
        } else if self.largest_share == 0 {
            format!("backends in {clusters} are drained")
        } else if self.is_starting {
            format!("backends in {clusters} have just become healthy (slow start)")
        } else {
            format!("backends in {clusters} are being drained")
        }
    }
}

/// Splits a service's connections among its failover priority levels, filling each level up to its
/// capacity before using the next. Returns a relative weight for each level.
pub(crate) fn loads(capacities: &[u32]) -> Vec<u32> {
    let mut remaining_load = Ramp::ALL;
    let load = |capacity: &u32| {
        let load = remaining_load.min(*capacity);
        remaining_load -= load;
        load
    };
    let mut loads: Vec<u32> = capacities.iter().map(load).collect();
    if remaining_load == Ramp::ALL
        && let Some(first) = loads.first_mut()
    {
        *first = Ramp::ALL;
    }
    loads
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn health(healthy: u64, known: u64) -> Health {
        let largest_share = if healthy > 0 { Ramp::ALL } else { 0 };
        Health {
            known,
            healthy,
            shares: healthy * u64::from(Ramp::ALL),
            largest_share,
            is_starting: false,
        }
    }

    #[test]
    fn a_level_below_the_minimum_gets_less_in_proportion() {
        let capacity = |healthy| health(healthy, 10).capacity(70);
        assert_eq!(
            [10, 7, 6, 3, 1, 0].map(capacity),
            [1000, 1000, 857, 428, 142, 0]
        );
        assert_eq!(
            [10, 1, 0].map(|healthy| health(healthy, 10).capacity(0)),
            [1000, 1000, 0]
        );
        assert_eq!(
            health(1, 100_000).capacity(100),
            1,
            "a healthy backend always gets connections"
        );
    }

    #[test]
    fn the_next_level_gets_what_is_left() {
        assert_eq!(loads(&[1000, 1000]), [1000, 0]);
        assert_eq!(loads(&[714, 1000, 1000]), [714, 286, 0]);
        assert_eq!(loads(&[100, 300, 200]), [100, 300, 200]);
        assert_eq!(loads(&[0, 0]), [1000, 0], "something has to serve");
        assert_eq!(loads(&[]), [0; 0]);
    }

    proptest! {
        /// Every level with healthy backends gets connections if those before it cannot take all of them.
        #[test]
        fn no_connection_is_lost(capacities in proptest::collection::vec(0_u32..=Ramp::ALL, 1..6)) {
            let loads = loads(&capacities);
            let (load, capacity) = (loads.iter().sum::<u32>(), capacities.iter().sum::<u32>());
            prop_assert_eq!(load, if capacity == 0 { Ramp::ALL } else { capacity.min(Ramp::ALL) });
            for level in 1..loads.len() {
                prop_assert!(loads[level] == 0 || loads[..level] == capacities[..level]);
            }
        }

        /// With fewer healthy backends, the capacity never increases, and it changes by no more than the backend's part.
        #[test]
        fn the_capacity_follows_the_number_of_healthy_backends(known in 1_u64..200, minimum in 0_u8..=100) {
            let mut before = 0;
            for healthy in 1..=known {
                let capacity = health(healthy, known).capacity(minimum);
                prop_assert!(capacity >= before);
                let step = 1 + 100_000_u64.checked_div(known * u64::from(minimum)).unwrap_or(1000);
                prop_assert!(u64::from(capacity - before) <= step, "{capacity} after {before}");
                before = capacity;
            }
            prop_assert_eq!(before, Ramp::ALL);
        }
    }
}
