//! Checks the answers of clients against the events of watchers.
//!
//! ```text
//! events of each watcher ─► one log of revisions ─► request of each event ─► history per key (register)
//!                            └─► replay: reads, final data
//! ```

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Answer, Op, Record, StoredValue};
use crate::register::{Operation, Step};

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Event {
    pub(crate) key: String,
    /// `None` if the key was deleted.
    pub(crate) value: Option<String>,
    pub(crate) revision: i64,
    pub(crate) created: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

/// The events of each revision, from 2 on without gaps.
pub(crate) type Log = BTreeMap<i64, Vec<Event>>;

/// Merges the messages to one watcher, up to a revision.
///
/// # Errors
/// A revision is missing, repeated, or split into two messages.
pub(crate) fn log_of(messages: &[Vec<Event>], upto: i64) -> Result<Log, String> {
    let mut log = Log::new();
    let mut newest = 1;
    for message in messages {
        for revision in message.chunk_by(|left, right| left.revision == right.revision) {
            let number = revision[0].revision;
            if number > upto {
                return Ok(log);
            }
            if number <= newest {
                return Err(format!(
                    "the watcher got revision {number} after {newest}: {revision:?}"
                ));
            }
            if number != newest + 1 {
                return Err(format!(
                    "the watcher got revision {number} right after {newest}"
                ));
            }
            newest = number;
            let mut events = revision.to_vec();
            events.sort();
            log.insert(number, events);
        }
    }
    if newest < upto {
        return Err(format!(
            "the watcher got no revision after {newest}, expected {upto}"
        ));
    }
    Ok(log)
}

/// The keys at the end of the log.
pub(crate) fn replay(log: &Log) -> BTreeMap<String, Event> {
    let mut keys = BTreeMap::new();
    for event in log.values().flatten() {
        match event.value {
            Some(_) => keys.insert(event.key.clone(), event.clone()),
            None => keys.remove(&event.key),
        };
    }
    keys
}

/// Matches requests with events, and returns the history of each key.
///
/// # Errors
/// An answer contradicts the events, or an event has no request.
pub(crate) fn explain(
    records: &[Record],
    log: &Log,
) -> Result<BTreeMap<String, Vec<Operation>>, String> {
    check_times(records)?;
    let mut unclaimed: BTreeMap<(i64, String), Event> = log
        .iter()
        .flat_map(|(revision, events)| {
            events
                .iter()
                .map(|event| ((*revision, event.key.clone()), event.clone()))
        })
        .collect();
    let mut histories: BTreeMap<String, Vec<Operation>> = BTreeMap::new();
    for record in records {
        let Some(response) = &record.response else {
            continue;
        };
        let done = Operation {
            step: step(&record.op, response.revision),
            answer: response.answer.clone(),
            sort_key: (response.revision, record.has_written()),
            sent_at: record.sent_at,
            answered_at: response.at,
        };
        for key in record.op.keys() {
            if record.has_written() {
                let event = unclaimed.remove(&(response.revision, key.clone()));
                if event.is_none_or(|event| event.value.as_ref() != value(&record.op)) {
                    return Err(format!(
                        "the write was confirmed, but watchers did not get its event: {record}"
                    ));
                }
            }
            histories.entry(key.clone()).or_default().push(done.clone());
        }
    }
    let mut push = |key: &str, step, revision, sent_at| {
        let done = Operation {
            step,
            answer: Answer::Done,
            sort_key: (revision, true),
            sent_at,
            answered_at: u64::MAX,
        };
        histories.entry(key.to_owned()).or_default().push(done);
    };
    // A write without a response was applied if watchers got its event.
    let mut open_deletes: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
    for record in records.iter().filter(|record| record.response.is_none()) {
        if let Op::Delete { key } = &record.op {
            open_deletes.entry(key).or_default().push(record);
            continue;
        }
        let value = value(&record.op);
        let is_own = |(_, event): &(_, &Event)| {
            record.op.keys().contains(&event.key) && event.value.as_ref() == value
        };
        let seen: Vec<(i64, String)> = unclaimed
            .iter()
            .filter(is_own)
            .map(|(place, _)| place.clone())
            .collect();
        let revisions: BTreeSet<i64> = seen.iter().map(|(revision, _)| *revision).collect();
        if !seen.is_empty() && (revisions.len(), seen.len()) != (1, record.op.keys().len()) {
            return Err(format!(
                "the request was applied in part or more than once, at {revisions:?}: {record}"
            ));
        }
        for place in seen {
            push(&place.1, step(&record.op, place.0), place.0, record.sent_at);
            unclaimed.remove(&place);
        }
    }
    for deletes in open_deletes.values_mut() {
        deletes.sort_by_key(|record| std::cmp::Reverse(record.sent_at));
    }
    // Deletions are indistinguishable. So the first event belongs to the first request.
    for ((revision, key), event) in unclaimed {
        if event.value.is_some() {
            return Err(format!("no client requested this put: {event:?}"));
        }
        let before = log
            .range(..revision)
            .rev()
            .find_map(|(_, events)| events.iter().find(|event| event.key == key));
        let is_leased = before.is_some_and(|event| event.value.is_some() && event.lease != 0);
        let sent_at = match open_deletes.get_mut(key.as_str()).and_then(Vec::pop) {
            _ if is_leased => 0,
            Some(record) => record.sent_at,
            None => return Err(format!("no client requested this deletion: {event:?}")),
        };
        push(&key, Step::Delete { revision }, revision, sent_at);
    }
    Ok(histories)
}

fn step(op: &Op, revision: i64) -> Step {
    match op.clone() {
        Op::Get { .. } => Step::Get,
        Op::Put { value, .. } => Step::Put { value, revision },
        Op::Swap {
            expected, value, ..
        } => Step::Swap {
            expected,
            value,
            revision,
        },
        Op::Delete { .. } => Step::Delete { revision },
    }
}

fn value(op: &Op) -> Option<&String> {
    match op {
        Op::Put { value, .. } | Op::Swap { value, .. } => Some(value),
        Op::Get { .. } | Op::Delete { .. } => None,
    }
}

/// Revisions follow real time: no answer is older than an answer that was received before its request was
/// sent.
fn check_times(records: &[Record]) -> Result<(), String> {
    let response = |record: &'_ Record| {
        record
            .response
            .as_ref()
            .map(|response| (response.at, response.revision))
    };
    let mut ends: Vec<(u64, i64)> = records.iter().filter_map(response).collect();
    ends.sort_unstable();
    let mut answered: Vec<&Record> = records
        .iter()
        .filter(|record| record.response.is_some())
        .collect();
    answered.sort_by_key(|record| record.sent_at);
    let (mut ends, mut newest) = (ends.into_iter().peekable(), 0);
    for record in answered {
        while let Some((_, revision)) = ends.next_if(|(at, _)| *at < record.sent_at) {
            newest = newest.max(revision);
        }
        let revision = record
            .response
            .as_ref()
            .map_or(0, |response| response.revision);
        if revision < newest || record.has_written() && revision == newest {
            return Err(format!(
                "a client got revision {newest} before this request was sent: {record}"
            ));
        }
    }
    Ok(())
}

/// Checks each value in an answer against the events up to the answer's revision.
pub(crate) fn check_reads(records: &[Record], log: &Log) -> Result<(), String> {
    let mut changes: BTreeMap<&str, Vec<&Event>> = BTreeMap::new();
    for event in log.values().flatten() {
        changes.entry(&event.key).or_default().push(event);
    }
    for record in records {
        let (Some(response), [key]) = (&record.response, record.op.keys()) else {
            continue;
        };
        let Answer::Holds(held) = &response.answer else {
            continue;
        };
        let changes = changes.get(key.as_str()).map_or(&[][..], Vec::as_slice);
        let last = changes
            .iter()
            .rev()
            .find(|event| event.revision <= response.revision);
        let expected = last.and_then(|event| {
            event.value.as_ref().map(|value| StoredValue {
                value: value.clone(),
                revision: event.revision,
            })
        });
        if *held != expected {
            return Err(format!(
                "the value at that revision was {expected:?}: {record}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Response;

    fn event(key: &str, value: Option<&str>, revision: i64) -> Event {
        let value = value.map(str::to_owned);
        Event {
            key: key.to_owned(),
            value,
            revision,
            created: revision,
            version: 1,
            lease: 0,
        }
    }

    fn put(value: &str, sent_at: u64, response: Option<(u64, i64)>) -> Record {
        let op = Op::Put {
            keys: vec!["k".to_owned()],
            value: value.to_owned(),
        };
        let response = response.map(|(at, revision)| Response {
            at,
            revision,
            answer: Answer::Done,
        });
        Record {
            client: 0,
            member: 0,
            op,
            sent_at,
            response,
        }
    }

    #[test]
    fn missing_repeated_and_split_revisions_are_detected() {
        let (two, other, three) = (
            event("k", Some("a"), 2),
            event("l", Some("a"), 2),
            event("k", None, 3),
        );
        let log = |messages: &[&[&Event]]| {
            let messages: Vec<Vec<Event>> = messages
                .iter()
                .map(|message| message.iter().map(|event| (*event).clone()).collect())
                .collect();
            log_of(&messages, 3)
        };
        assert_eq!(log(&[&[&two, &other], &[&three]]).unwrap().len(), 2);
        log(&[&[&three]]).unwrap_err();
        log(&[&[&two, &other]]).unwrap_err();
        log(&[&[&two, &other], &[&two, &other], &[&three]]).unwrap_err();
        log(&[&[&two], &[&other, &three]]).unwrap_err();
    }

    #[test]
    fn a_confirmed_write_without_an_event_is_detected() {
        let log = Log::from([(2, vec![event("k", Some("a"), 2)])]);
        explain(&[put("a", 0, Some((1, 2)))], &log).unwrap();
        explain(&[put("a", 0, Some((1, 2))), put("b", 2, None)], &log).unwrap();
        explain(
            &[put("a", 0, Some((1, 2))), put("b", 2, Some((3, 3)))],
            &log,
        )
        .unwrap_err();
        explain(&[], &log).unwrap_err();
    }

    #[test]
    fn a_write_that_is_applied_twice_is_detected() {
        let log = Log::from([
            (2, vec![event("k", Some("a"), 2)]),
            (3, vec![event("k", Some("a"), 3)]),
        ]);
        explain(&[put("a", 0, None)], &log).unwrap_err();
        explain(&[put("a", 0, Some((1, 2)))], &log).unwrap_err();
    }

    #[test]
    fn a_revision_that_goes_back_is_detected() {
        check_times(&[put("a", 0, Some((1, 3))), put("b", 2, Some((3, 2)))]).unwrap_err();
        check_times(&[put("a", 0, Some((2, 3))), put("b", 1, Some((3, 2)))]).unwrap();
    }
}
