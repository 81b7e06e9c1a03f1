//! Rate-limits datapath events per CPU, using a token bucket whose tokens are nanoseconds.

use landbridge_bpf_maps::EventBudget;

/// The capacity of the token bucket, which allows a burst of one second's worth of events.
pub const LARGEST_SAVING: u64 = 1_000_000_000;

/// Takes `cost` nanoseconds out of the token bucket. If the bucket has too few tokens, counts the
/// event as rate-limited and returns false.
#[inline(always)]
pub fn spend(budget: &mut EventBudget, now: u64, cost: u32) -> bool {
    let new_tokens = now.saturating_sub(budget.refilled_at);
    let available_tokens = budget.tokens.saturating_add(new_tokens).min(LARGEST_SAVING);
    budget.refilled_at = now;

    let remaining_tokens = available_tokens.checked_sub(u64::from(cost));
    budget.tokens = remaining_tokens.unwrap_or(available_tokens);
    if remaining_tokens.is_none() {
        budget.limited = budget.limited.wrapping_add(1);
    }
    remaining_tokens.is_some()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Over any time, no more is spent than was earned and saved before, nothing that was earned is lost,
        /// and each event is either allowed or counted as limited.
        #[test]
        fn no_more_is_spent_than_was_earned(
            cost in 1u32..100_000_000, gaps in proptest::collection::vec(0u64..50_000_000, 1..400), begin: u32,
        ) {
            let mut now = u64::from(begin);
            let mut budget = EventBudget { refilled_at: now, ..EventBudget::default() };
            let (start, mut allowed) = (now, 0);
            for gap in &gaps {
                now += gap;
                allowed += u64::from(spend(&mut budget, now, cost));
            }
            let earned = now - start;
            prop_assert!(allowed * u64::from(cost) <= earned);
            prop_assert_eq!(allowed + budget.limited, gaps.len() as u64);
            if earned <= LARGEST_SAVING {
                prop_assert_eq!(allowed * u64::from(cost) + budget.tokens, earned);
            }
        }
    }

    #[test]
    fn after_a_long_pause_the_events_of_one_second_are_allowed() {
        let mut budget = EventBudget::default();
        let now = 3_600_000_000_000;
        let allowed = (0..200)
            .filter(|_| spend(&mut budget, now, 10_000_000))
            .count();
        assert_eq!((allowed, budget.limited), (100, 100));
    }
}
