//! Slow start: a backend that becomes healthy gets more connections step by step.
//!
//! ```text
//! share
//! 100 %  │             ┌────────
//!        │         ┌───┘
//!        │     ┌───┘
//!  10 %  │ ┌───┘
//!        └─┴───────────┴────────► time
//!       healthy    slow start ends
//! ```
//!
//! - A backend's share of its normal traffic depends on when it became healthy, that is, when the
//!   pod became ready or its node or cluster became reachable again.
//! - Backends that exist when the agent starts get their full traffic, unless they were in slow
//!   start before the restart. So do the existing backends of a service on which slow start is
//!   enabled.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_kvstore_schema::{NamespacedName, Ramp};

/// The fraction of its normal traffic that a backend gets when it has just become healthy, like
/// Envoy's `min_weight_percent`.
const FIRST_SHARE: u32 = Ramp::ALL / 10;
/// The number of steps in which traffic increases during a slow start of 20 seconds or more. See
/// [`Ramp`].
const MAX_STEPS: u32 = 20;

/// The backends in their slow start, by service, with the time when each became healthy, in
/// milliseconds since 1970.
pub type SlowStarts = BTreeMap<NamespacedName, BTreeMap<IpAddr, i64>>;

/// The healthy backends of services with slow start.
#[derive(Clone, Debug, Default)]
pub(crate) struct SlowStart {
    services: BTreeMap<NamespacedName, HealthyBackends>,
    /// Slow starts restored from the previous agent process. They are kept until the first
    /// [`update`](Self::update) of their service.
    restored: SlowStarts,
}

#[derive(Clone, Debug, Default)]
struct HealthyBackends {
    /// When each backend became healthy, in Unix milliseconds. `None` if its slow start is over.
    since: BTreeMap<IpAddr, Option<i64>>,
    next_step: Option<i64>,
}

impl SlowStart {
    /// Continues the slow starts of the previous agent process.
    pub(crate) fn restore(restored: SlowStarts) -> Self {
        Self {
            services: BTreeMap::new(),
            restored,
        }
    }

    /// Returns the backends that are currently in slow start, with the time when each became
    /// healthy.
    pub(crate) fn current(&self) -> SlowStarts {
        let starting = self
            .services
            .iter()
            .filter(|(_, backends)| backends.next_step.is_some());
        let starting = starting.map(|(service, backends)| {
            let since = backends
                .since
                .iter()
                .filter_map(|(address, start)| Some((*address, (*start)?)));
            (service.clone(), since.collect())
        });
        starting.collect()
    }

    /// Sets the healthy backends of a service whose slow start lasts `seconds`. For each backend
    /// that is still in slow start, returns how much of its normal traffic it gets, in thousandths.
    /// `now` is the current time in Unix milliseconds.
    pub(crate) fn update(
        &mut self,
        service: &NamespacedName,
        seconds: u32,
        now: i64,
        healthy: impl Iterator<Item = IpAddr>,
    ) -> BTreeMap<IpAddr, u32> {
        let restored = self.restored.remove(service).unwrap_or_default();
        if seconds == 0 {
            self.services.remove(service);
            return BTreeMap::new();
        }

        let previous_starts = self.services.get(service).map(|backends| &backends.since);
        let duration_millis = i64::from(seconds) * 1000;
        // Traffic increases in steps. Round start times down to a multiple of the step length, so
        // that backends which become healthy at about the same time share one BPF map write per
        // step.
        let step_millis = duration_millis / i64::from(seconds.min(MAX_STEPS));
        let current_step_start = now - now.rem_euclid(step_millis);
        let ramp = |start: i64| Ramp {
            start,
            end: start + duration_millis,
            from: FIRST_SHARE,
            to: Ramp::ALL,
        };

        // Returns when a backend's slow start began, or `None` if the backend gets its full
        // traffic.
        let slow_start_time = |address: &IpAddr| {
            let start = match previous_starts {
                Some(previous_starts) => match previous_starts.get(address) {
                    Some(previous_start) => (*previous_start)?,
                    None => current_step_start,
                },
                // The service is seen for the first time. Its backends get their full traffic,
                // unless they were in slow start before the agent restarted.
                None => *restored.get(address)?,
            };
            // If the clock was set back, keep the backend's slow start from beginning in the
            // future.
            let start = start.min(current_step_start);
            (ramp(start).end > now).then_some(start)
        };
        let since: BTreeMap<_, _> = healthy
            .map(|address| (address, slow_start_time(&address)))
            .collect();

        let active_ramps = || {
            since
                .iter()
                .filter_map(|(address, start)| Some((*address, ramp((*start)?))))
        };
        let shares = active_ramps()
            .map(|(address, ramp)| (address, ramp.at(now)))
            .collect();
        let next_step = active_ramps()
            .filter_map(|(_, ramp)| ramp.next_change(now))
            .min();

        self.services
            .insert(service.clone(), HealthyBackends { since, next_step });
        shares
    }

    pub(crate) fn retain(&mut self, exists: impl Fn(&NamespacedName) -> bool) {
        self.services.retain(|service, _| exists(service));
        self.restored.retain(|service, _| exists(service));
    }

    /// Returns the next time at which a backend in slow start is given more traffic, in
    /// milliseconds since 1970.
    pub(crate) fn next_change(&self) -> Option<i64> {
        self.services
            .values()
            .filter_map(|backends| backends.next_step)
            .min()
    }

    /// Returns the services whose backend weights must be recomputed at `now`. If the clock was set
    /// back, these are all services with a slow start in progress.
    pub(crate) fn due(
        &self,
        now: i64,
        was_set_back: bool,
    ) -> impl Iterator<Item = &NamespacedName> {
        let is_due = move |next: i64| next <= now || was_set_back;
        let due = self
            .services
            .iter()
            .filter(move |(_, backends)| backends.next_step.is_some_and(is_due));
        due.map(|(service, _)| service)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECONDS: u32 = 40;

    fn service() -> NamespacedName {
        NamespacedName::new("shop", "cart").unwrap()
    }

    fn backend(number: u8) -> IpAddr {
        [10, 1, 1, number].into()
    }

    /// The share of each backend, in percent.
    fn shares(state: &mut SlowStart, now: i64, healthy: &[u8]) -> Vec<u32> {
        let shares = state.update(
            &service(),
            SECONDS,
            now,
            healthy.iter().copied().map(backend),
        );
        let share = |number: &u8| shares.get(&backend(*number)).copied().unwrap_or(Ramp::ALL) / 10;
        healthy.iter().map(share).collect()
    }

    #[test]
    fn only_backends_that_become_healthy_later_start_slowly() {
        let mut state = SlowStart::default();
        assert_eq!(shares(&mut state, 1000, &[1, 2]), [100, 100]);
        assert_eq!(state.next_change(), None);
        assert_eq!(shares(&mut state, 2000, &[1, 2, 3]), [100, 100, 10]);
        assert_eq!(state.next_change(), Some(4000));
        assert_eq!(state.due(3999, false).count(), 0);
        assert_eq!(state.due(4000, false).collect::<Vec<_>>(), [&service()]);
        assert_eq!(shares(&mut state, 22_000, &[1, 3]), [100, 55]);
        assert_eq!(
            shares(&mut state, 22_500, &[1, 2, 3]),
            [100, 10, 55],
            "backend 2 has returned"
        );
        assert_eq!(shares(&mut state, 42_000, &[1, 2, 3]), [100, 55, 100]);
        assert_eq!(shares(&mut state, 62_000, &[1, 2, 3]), [100, 100, 100]);
        assert_eq!(state.next_change(), None);
    }

    #[test]
    fn a_clock_that_is_set_back_does_not_extend_the_start() {
        let mut state = SlowStart::default();
        shares(&mut state, 1_000_000, &[]);
        assert_eq!(shares(&mut state, 1_000_000, &[1]), [10]);
        assert_eq!(state.due(500_000, true).count(), 1);
        assert_eq!(shares(&mut state, 500_000, &[1]), [10]);
        assert_eq!(shares(&mut state, 540_000, &[1]), [100]);
    }

    #[test]
    fn a_restart_continues_slow_starts() {
        let mut before = SlowStart::default();
        shares(&mut before, 0, &[1]);
        shares(&mut before, 2000, &[1, 2, 3]);
        let mut after = SlowStart::restore(before.current());
        assert_eq!(after.next_change(), None);
        assert_eq!(shares(&mut after, 22_000, &[1, 2, 4]), [100, 55, 100]);
        assert_eq!(
            shares(&mut after, 22_000, &[1, 2, 3, 4]),
            [100, 55, 10, 100],
            "backend 3 has returned"
        );
        assert_eq!(
            shares(&mut after, 70_000, &[1, 2, 3, 4]),
            [100, 100, 100, 100]
        );
        assert_eq!(after.current(), SlowStarts::new());
        // The node was off for longer, or its clock was set.
        let mut after = SlowStart::restore(before.current());
        assert_eq!(shares(&mut after, 1_000_000, &[1, 2]), [100, 100]);
        let mut after = SlowStart::restore(before.current());
        assert_eq!(shares(&mut after, -1_000_000, &[1, 2]), [100, 10]);
        assert_eq!(shares(&mut after, -960_000, &[1, 2]), [100, 100]);
    }

    proptest! {
        /// A share depends on the time alone, never decreases, and changes in small steps.
        #[test]
        fn shares_increase_in_small_steps(start in 0_i64..100_000, times in proptest::collection::vec(1_i64..5000, 1..60)) {
            let mut state = SlowStart::default();
            shares(&mut state, 0, &[]);
            let mut before = shares(&mut state, start, &[1])[0];
            prop_assert_eq!(before, 10);
            let mut now = start;
            for time in times {
                now += time;
                let share = shares(&mut state, now, &[1])[0];
                let steps = u32::try_from(time / 2000).unwrap() + 1;
                prop_assert!(share >= before && share <= before + 5 * steps, "{share} after {before}");
                before = share;
            }
            prop_assert!(now < start + 40_000 || before == 100);
        }
    }
}
