//! Checks the answers of clients against the events of watchers, and the watchers against each other.
//!
//! Each answer has its revision. So no search for a valid order is needed: the revisions are the order. It
//! has to explain each answer, and it must not contradict real time.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_store::{Event, KeyValue};

use super::load::{Answer, History, LeaseHistory, Operation, Request, TTL, WatchHistory};

/// The events of each revision, sorted by key.
pub(super) type Log = BTreeMap<i64, Vec<Event>>;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn value(event: &Event) -> Option<String> {
    event.put().map(|kv| text(kv.value()))
}

/// Merges the events of all watchers. Fails unless each watcher got every revision once, complete and in
/// order.
pub(super) fn log_of<'a>(watchers: impl Iterator<Item = &'a WatchHistory>) -> Result<Log, String> {
    let mut log = Log::new();
    for (number, seen) in watchers.enumerate() {
        let mut newest = 1;
        let mut gaps = seen.gaps.iter();
        for events in seen
            .events
            .chunk_by(|(_, one), (_, other)| one.revision() == other.revision())
        {
            let revision = events[0].1.revision();
            while revision > newest + 1 {
                match gaps.next() {
                    Some((after, upto)) if *after <= newest => newest = newest.max(*upto),
                    _ => {
                        return Err(format!(
                            "watcher {number} got revision {revision} right after {newest}"
                        ));
                    }
                }
            }
            if revision != newest + 1 {
                return Err(format!(
                    "watcher {number} got revision {revision} after {newest}"
                ));
            }
            newest = revision;
            let mut events: Vec<Event> = events.iter().map(|(_, event)| event.clone()).collect();
            events.sort_by(|one, other| one.key().cmp(other.key()));
            let known = log.entry(revision).or_insert_with(|| events.clone());
            if *known != events {
                return Err(format!(
                    "watcher {number} got {events:?}, and another one {known:?}"
                ));
            }
        }
    }
    let complete = log
        .keys()
        .copied()
        .eq(2..2 + i64::try_from(log.len()).unwrap());
    if complete {
        Ok(log)
    } else {
        Err("no watcher got some of the revisions".to_owned())
    }
}

/// The changes of each key, by revision.
struct Keys(BTreeMap<String, BTreeMap<i64, Event>>);

impl Keys {
    fn of(log: &Log) -> Self {
        let mut keys: BTreeMap<String, BTreeMap<i64, Event>> = BTreeMap::new();
        for (revision, event) in log
            .iter()
            .flat_map(|(revision, events)| events.iter().map(move |event| (revision, event)))
        {
            keys.entry(text(event.key()))
                .or_default()
                .insert(*revision, event.clone());
        }
        Self(keys)
    }

    /// The value of a key at a revision.
    fn at(&self, key: &str, revision: i64) -> Option<&KeyValue> {
        self.0
            .get(key)?
            .range(..=revision)
            .next_back()
            .and_then(|(_, event)| event.put())
    }
}

/// The keys at the end of the log.
pub(super) fn last(log: &Log) -> BTreeMap<String, KeyValue> {
    let mut keys = BTreeMap::new();
    for event in log.values().flatten() {
        match event.put() {
            Some(kv) => keys.insert(text(event.key()), kv.clone()),
            None => keys.remove(&text(event.key())),
        };
    }
    keys
}

pub(super) fn check(history: &History, log: &Log) -> Result<(), String> {
    let operations = history.operations.borrow();
    check_times(&operations)?;
    let keys = Keys::of(log);
    for operation in operations.iter() {
        check_answer(operation, &keys)?;
    }
    check_events(&operations, log, &keys)?;
    for lease in history.leases.borrow().iter() {
        check_lease(lease, history)?;
    }
    Ok(())
}

/// Revisions follow real time: no answer is older than an answer that was received before its request was
/// sent.
fn check_times(operations: &[Operation]) -> Result<(), String> {
    for operation in operations {
        let Some((_, revision, answer)) = &operation.answer else {
            continue;
        };
        let before = newest_answer_before(operations, operation.sent_at);
        if *revision < before || *answer == Answer::Changed && *revision == before {
            return Err(format!(
                "revision {before} was answered before this request was sent: {operation:?}"
            ));
        }
    }
    Ok(())
}

/// The newest revision in an answer before a moment.
fn newest_answer_before(operations: &[Operation], moment: u64) -> i64 {
    let answer = operations
        .iter()
        .filter_map(|operation| operation.answer.as_ref());
    answer
        .filter(|(at, ..)| *at < moment)
        .map(|(_, revision, _)| *revision)
        .max()
        .unwrap_or(0)
}

fn check_answer(operation: &Operation, keys: &Keys) -> Result<(), String> {
    let Some((_, revision, answer)) = &operation.answer else {
        return Ok(());
    };
    let held = |key: &str, at: i64| {
        keys.at(key, at)
            .map(|kv| (text(kv.value()), kv.mod_revision()))
    };
    let is_right = match (&operation.request, answer) {
        (Request::Get { key }, Answer::Holds(found)) => *found == held(key, *revision),
        (Request::Put { keys, value }, Answer::Changed) => keys
            .iter()
            .all(|key| held(key, *revision) == Some((value.clone(), *revision))),
        (Request::Swap { key, last, value }, Answer::Changed) => {
            held(key, *revision) == Some((value.clone(), *revision))
                && held(key, *revision - 1).map_or(0, |held| held.1) == *last
        }
        (Request::Swap { key, last, .. }, Answer::Unchanged) => {
            held(key, *revision).map_or(0, |held| held.1) != *last
        }
        (Request::Delete { key }, Answer::Changed) => {
            held(key, *revision).is_none() && held(key, *revision - 1).is_some()
        }
        (Request::Delete { key }, Answer::Unchanged) => held(key, *revision).is_none(),
        _ => false,
    };
    if is_right {
        Ok(())
    } else {
        Err(format!("the answer contradicts the events: {operation:?}"))
    }
}

/// Each event belongs to one request, or to the end of a lease.
fn check_events(operations: &[Operation], log: &Log, keys: &Keys) -> Result<(), String> {
    let mut unclaimed: BTreeSet<(i64, String)> = log
        .values()
        .flatten()
        .map(|event| (event.revision(), text(event.key())))
        .collect();
    let written = |request: &Request| match request {
        Request::Get { .. } => Vec::new(),
        Request::Put { keys, .. } => keys.clone(),
        Request::Swap { key, .. } | Request::Delete { key } => vec![key.clone()],
    };
    for operation in operations {
        let Some((_, revision, Answer::Changed)) = &operation.answer else {
            continue;
        };
        for key in written(&operation.request) {
            if !unclaimed.remove(&(*revision, key)) {
                return Err(format!(
                    "another request made the same change: {operation:?}"
                ));
            }
        }
    }
    let mut by_value: BTreeMap<String, BTreeSet<i64>> = BTreeMap::new();
    for (revision, key) in &unclaimed {
        let event = &keys.0[key][revision];
        if let Some(value) = value(event) {
            by_value.entry(value).or_default().insert(*revision);
        }
    }
    for operation in operations
        .iter()
        .filter(|operation| operation.answer.is_none())
    {
        let (Request::Put { value, .. } | Request::Swap { value, .. }) = &operation.request else {
            continue;
        };
        let Some(revisions) = by_value.get(value) else {
            continue;
        };
        let [revision] = revisions.iter().copied().collect::<Vec<_>>()[..] else {
            return Err(format!(
                "the request was applied more than once, at {revisions:?}: {operation:?}"
            ));
        };
        if revision <= newest_answer_before(operations, operation.sent_at) {
            return Err(format!(
                "the request was applied at {revision}, before it was sent: {operation:?}"
            ));
        }
        for key in written(&operation.request) {
            if !unclaimed.remove(&(revision, key)) {
                return Err(format!(
                    "the request was applied only in part: {operation:?}"
                ));
            }
        }
    }
    let mut deletes: Vec<&Operation> = operations
        .iter()
        .filter(|operation| {
            operation.answer.is_none() && matches!(operation.request, Request::Delete { .. })
        })
        .collect();
    for (revision, key) in unclaimed {
        let event = &keys.0[&key][&revision];
        if event.put().is_some() {
            return Err(format!("no client requested this put: {event:?}"));
        }
        if keys
            .at(&key, revision - 1)
            .is_some_and(|kv| kv.lease().is_some())
        {
            continue;
        }
        let request = Request::Delete { key };
        let place = deletes
            .iter()
            .position(|operation| operation.request == request);
        let place = place.ok_or_else(|| format!("no client requested this deletion: {event:?}"))?;
        deletes.remove(place);
    }
    Ok(())
}

/// No client or watcher sees the end of a lease before its time to live has passed since the last renewal.
fn check_lease(lease: &LeaseHistory, history: &History) -> Result<(), String> {
    let ends = history.watches.iter().filter_map(|seen| {
        let seen = seen.borrow();
        let gone = |(_, event): &&(_, Event)| event.is_deletion() && text(event.key()) == lease.key;
        seen.events.iter().find(gone).map(|(at, _)| *at)
    });
    for end in ends.chain(lease.denied) {
        if let Some(confirmed) = lease
            .confirmed
            .iter()
            .find(|confirmed| end < **confirmed + TTL)
        {
            let after = end.saturating_duration_since(*confirmed);
            return Err(format!(
                "{} had a time to live of {TTL:?}, but ended {after:?} after it was renewed",
                lease.key
            ));
        }
    }
    Ok(())
}
