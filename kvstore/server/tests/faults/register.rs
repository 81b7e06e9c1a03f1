//! Checks that the history of each key is linearizable, with the tester of `stateright`.
//!
//! Revisions make the search short: they are the order of the writes. The revision of a write is in its
//! response, or else in its event.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

use crate::history::{Answer, StoredValue};

/// Limit for the steps of a search.
///
/// A linearizable history needs few, because operations are tried in the order of their revisions.
const MAX_STEPS: u64 = 20_000;

/// An operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Get,
    Put {
        value: String,
        revision: i64,
    },
    Swap {
        expected: Option<String>,
        value: String,
        revision: i64,
    },
    /// By a client, or because a lease ended.
    Delete {
        revision: i64,
    },
}

/// An operation on one key, with its answer and its times.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) step: Step,
    pub(crate) answer: Answer,
    /// Sort key for the search: the revision, and whether this operation wrote it.
    pub(crate) sort_key: (i64, bool),
    pub(crate) sent_at: u64,
    /// `u64::MAX` if there was no response.
    pub(crate) answered_at: u64,
}

#[derive(Clone, Debug)]
struct Register {
    holds: Option<StoredValue>,
    newest: i64,
    steps: Rc<Cell<u64>>,
}

impl SequentialSpec for Register {
    type Op = Step;
    type Ret = Answer;

    fn invoke(&mut self, step: &Step) -> Answer {
        let (value, revision) = match step {
            Step::Get => return Answer::Holds(self.holds.clone()),
            Step::Swap { expected, .. }
                if self.holds.as_ref().map(|held| &held.value) != expected.as_ref() =>
            {
                return Answer::Holds(self.holds.clone());
            }
            Step::Delete { .. } if self.holds.is_none() => return Answer::Nothing,
            Step::Delete { revision } => (None, *revision),
            Step::Put { value, revision }
            | Step::Swap {
                value, revision, ..
            } => (Some(value), *revision),
        };
        self.holds = value.map(|value| StoredValue {
            value: value.clone(),
            revision,
        });
        self.newest = revision;
        Answer::Done
    }

    fn is_valid_step(&mut self, step: &Step, answer: &Answer) -> bool {
        self.steps.set(self.steps.get() + 1);
        let newest = self.newest;
        let is_right = self.invoke(step) == *answer;
        is_right
            && (newest < self.newest || newest == self.newest && *answer != Answer::Done)
            && self.steps.get() < MAX_STEPS
    }
}

/// Checks the history of one key.
///
/// # Errors
/// The history is not linearizable.
pub(crate) fn check(mut history: Vec<Operation>) -> Result<(), String> {
    history.sort_by_key(|done| (done.sort_key.0, !done.sort_key.1, done.sent_at));
    let mut moments: BTreeMap<(u64, usize), bool> = BTreeMap::new();
    for (number, done) in history.iter().enumerate() {
        moments.insert((done.sent_at, number), true);
        moments.insert((done.answered_at, number), false);
    }
    let steps = Rc::new(Cell::new(0));
    let register = Register {
        holds: None,
        newest: 0,
        steps: Rc::clone(&steps),
    };
    // Each operation is its own thread, because the times alone determine which one came first.
    let mut tester = LinearizabilityTester::new(register);
    for ((_, number), is_request) in moments {
        let done = &history[number];
        if is_request {
            tester.on_invoke(number, done.step.clone())?;
        } else {
            tester.on_return(number, done.answer.clone())?;
        }
    }
    if tester.is_consistent() {
        return Ok(());
    }
    let lines: Vec<String> = history.iter().map(|done| format!("  {done:?}")).collect();
    Err(format!(
        "not linearizable ({} steps tried):\n{}",
        steps.get(),
        lines.join("\n")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(
        step: Step,
        answer: Answer,
        revision: i64,
        sent_at: u64,
        answered_at: u64,
    ) -> Operation {
        let sort_key = (revision, answer == Answer::Done);
        Operation {
            step,
            answer,
            sort_key,
            sent_at,
            answered_at,
        }
    }

    fn put(value: &str, revision: i64, sent_at: u64, answered_at: u64) -> Operation {
        done(
            Step::Put {
                value: value.to_owned(),
                revision,
            },
            Answer::Done,
            revision,
            sent_at,
            answered_at,
        )
    }

    fn get(held: Option<(&str, i64)>, revision: i64, sent_at: u64, answered_at: u64) -> Operation {
        let held = held.map(|(value, revision)| StoredValue {
            value: value.to_owned(),
            revision,
        });
        done(
            Step::Get,
            Answer::Holds(held),
            revision,
            sent_at,
            answered_at,
        )
    }

    #[test]
    fn a_read_during_a_write_may_return_either_value() {
        let write = || vec![put("a", 2, 0, 1), put("b", 3, 2, 9)];
        for held in [("a", 2), ("b", 3)] {
            check([write(), vec![get(Some(held), held.1, 3, 4)]].concat()).unwrap();
        }
        let backwards = vec![get(Some(("b", 3)), 3, 3, 4), get(Some(("a", 2)), 2, 5, 6)];
        check([write(), backwards].concat()).unwrap_err();
    }

    #[test]
    fn a_stale_read_is_detected() {
        check(vec![
            put("a", 2, 0, 1),
            put("b", 3, 2, 3),
            get(Some(("a", 2)), 2, 4, 5),
        ])
        .unwrap_err();
        check(vec![put("a", 2, 0, 1), get(None, 1, 2, 3)]).unwrap_err();
    }

    #[test]
    fn a_write_without_a_response_may_be_applied_at_any_later_time() {
        let open = put("b", 3, 2, u64::MAX);
        check(vec![
            put("a", 2, 0, 1),
            open.clone(),
            get(Some(("a", 2)), 2, 5, 6),
        ])
        .unwrap();
        check(vec![
            put("a", 2, 0, 1),
            open.clone(),
            get(Some(("b", 3)), 3, 5, 6),
        ])
        .unwrap();
        check(vec![open, get(Some(("b", 3)), 3, 0, 1)]).unwrap_err();
    }

    #[test]
    fn two_swaps_of_the_same_value_are_detected() {
        let swap = |value: &str, revision, at| {
            let step = Step::Swap {
                expected: Some("a".to_owned()),
                value: value.to_owned(),
                revision,
            };
            done(step, Answer::Done, revision, at, at + 5)
        };
        check(vec![put("a", 2, 0, 1), swap("b", 3, 2)]).unwrap();
        check(vec![put("a", 2, 0, 1), swap("b", 3, 2), swap("c", 4, 3)]).unwrap_err();
    }
}
