use std::vec::Vec;

use landbridge_bpf_maps::ConnectResult::{Accepted, Failed, Refused, Unanswered};
use proptest::prelude::*;

use super::*;

/// The state of a connection with three tries after these events.
fn after(events: &[Event]) -> State {
    events.iter().fold(State::new(3), |state, event| {
        state.after(Event::unpack(event.pack()))
    })
}

/// How often a result is counted for each try.
fn counts(state: State, result: ConnectResult) -> [i64; 3] {
    [0, 1, 2].map(|number| state.change(State::new(3), result, number))
}

const NEXT: [Event; 2] = [Event::Repeated, Event::Moved];

#[test]
fn a_backend_at_its_limit_loses_the_connection_without_a_failure() {
    let last_attempt_is_overdue = [&NEXT[..], &NEXT, &[Event::Repeated]].concat();

    for (earlier_events, attempt) in [(&[][..], 0), (&NEXT, 1), (&last_attempt_is_overdue, 2)] {
        let answer = Event::OverLimit(attempt);
        let state = after(&[earlier_events, &[answer, Event::Repeated]].concat());

        assert!(!state.passes(answer) && state.wants_other_backend() && state.cannot_stay());
        assert_eq!(state.can_move(), attempt < 2);
        for result in [Accepted, Refused, Unanswered, Failed] {
            assert_eq!(counts(state, result)[attempt as usize], 0, "{result:?}");
        }

        assert!(
            !after(&[earlier_events, &[answer, Event::BelowLimit]].concat()).wants_other_backend()
        );

        if state.can_move() {
            let moved = state.after(Event::Moved);
            assert!(moved.present() == attempt + 1 && !moved.wants_other_backend());
        }
    }
}

#[test]
fn a_late_answer_from_a_backend_at_its_limit_leaves_the_current_attempt_alone() {
    let state = after(&[&NEXT[..], &[Event::OverLimit(0)]].concat());

    assert!(state.present() == 1 && !state.wants_other_backend());
    assert_eq!(counts(state, Unanswered), [0; 3]);
}

#[test]
fn only_the_last_refusal_reaches_the_client() {
    let mut events = Vec::new();
    for (number, passes) in [(0, false), (1, false), (2, true)] {
        events.push(Event::Refused(number));
        assert_eq!(
            after(&events).passes(Event::Refused(number)),
            passes,
            "try {number}"
        );
        events.extend(NEXT.iter().filter(|_| !passes));
    }
    let state = after(&events);
    assert_eq!(
        [Refused, Unanswered, Failed].map(|result| counts(state, result)),
        [[1; 3], [0; 3], [0, 0, 1]]
    );
}

#[test]
fn the_last_refusal_waits_once_for_a_slow_backend() {
    let refusal = Event::Refused(2);
    let refused_once = after(&[&NEXT[..], &[Event::Refused(1)], &NEXT, &[refusal]].concat());
    assert!(!refused_once.passes(refusal));

    let accepted = refused_once.after(Event::Accepted(0));
    assert!(accepted.passes(Event::Accepted(0)));
    assert_eq!(counts(accepted, Failed), [0; 3]);

    let refused_again = refused_once.after(Event::Repeated).after(refusal);
    assert!(refused_again.passes(refusal));
}

#[test]
fn a_late_answer_wins_and_is_no_failure() {
    let late = after(&[&NEXT[..], &NEXT, &[Event::Repeated]].concat());
    assert_eq!(
        [Unanswered, Failed].map(|result| counts(late, result)),
        [[1; 3], [0, 0, 1]]
    );
    let accepted = late.after(Event::Accepted(0));
    assert!(accepted.passes(Event::Accepted(0)) && accepted.present() == 0);
    let results = [Accepted, Unanswered, Failed].map(|result| counts(accepted, result));
    assert_eq!(results, [[1, 0, 0], [0, 1, 1], [0; 3]]);
}

#[test]
fn a_drop_by_a_local_policy_is_not_the_fault_of_the_backend() {
    let state = after(&[Event::Denied, Event::Repeated]);
    assert!(state.wants_other_backend());
    assert_eq!(counts(state, Unanswered), [0; 3]);
}

#[test]
fn an_ejected_backend_uses_no_try() {
    let state = after(&[Event::Skipped, Event::Moved]);
    assert!(state.present() == 0 && state.is_redirected() && !state.wants_other_backend());
}

#[test]
fn without_another_backend_the_next_refusal_passes() {
    let state = after(&[
        Event::Refused(0),
        Event::Repeated,
        Event::Stayed,
        Event::Refused(0),
    ]);
    assert!(state.passes(Event::Refused(0)) && !state.wants_other_backend());
}

proptest! {
    #[test]
    fn the_client_gets_the_answers_of_one_backend(tries in 1..=3_u32, steps in prop::collection::vec(0..12_u32, 0..30)) {
        let (mut state, mut winner, mut highest) = (State::new(tries), None, 0);
        for step in steps {
            // Only a backend that has got the SYN can answer.
            let number = step / 4 % (highest + 1);
            let event = [Event::Repeated, Event::Denied, Event::Accepted(number), Event::Refused(number)][step as usize % 4];
            state = state.after(event);
            if event == Event::Repeated && state.wants_other_backend() {
                state = state.after(Event::Moved);
                highest = state.present();
            }
            if event == Event::Accepted(number) {
                prop_assert_eq!(state.passes(event), *winner.get_or_insert(number) == number);
            }
            if let Some(winner) = winner {
                prop_assert_eq!(state.present(), winner);
                prop_assert!(event != Event::Refused(number) || state.passes(event) == (number == winner));
            }
            prop_assert!(highest < tries);
        }
    }
}

#[test]
fn a_retry_prefers_another_cluster_and_then_another_node() {
    let backend = |last, cluster, node| TriedBackend {
        address: landbridge_bpf_maps::Address::from_ipv4([10, 0, 0, last]),
        port: [0, 80],
        cluster,
        node,
    };
    let failed = backend(1, 1, 1);
    let rank = |is_ejected, is_standby, backend| {
        Rank::new(is_ejected, is_standby, false).after(&failed, &backend)
    };
    let best_first = [
        rank(false, false, backend(2, 2, 2)),
        rank(false, false, backend(2, 1, 2)),
        rank(false, false, backend(2, 1, 1)),
        rank(false, true, backend(2, 2, 2)),
        rank(true, false, backend(2, 2, 2)),
        Rank::USABLE,
        rank(false, false, failed),
    ];
    assert!(
        best_first.is_sorted_by(|better, worse| better > worse),
        "{best_first:?}"
    );
}
