//! Computes the events that a watch has to get, and checks its messages.
//!
//! ```text
//! journal (a watch of all keys) ─► range, start, filters ─► expected events
//!                                                    messages ─► the same events, complete revisions
//! ```

use std::collections::{BTreeSet, VecDeque};

use landbridge_kvstore_server::grpc::proto::{etcdserverpb as pb, mvccpb};
use mvccpb::event::EventType;
use pb::watch_create_request::FilterType;

use crate::differential::allowed::{Allowed, Differences};
use crate::differential::watch_stream::Message;

/// A watch, and the part of the journal that was already checked.
#[derive(Clone, Debug)]
pub(crate) struct Expected {
    pub request: pb::WatchCreateRequest,
    /// The first revision with events for this watch.
    pub start: i64,
    /// The start revision is compacted. So the store ends the watch without any events.
    pub is_compacted: bool,
    /// Number of events of the journal that were already checked.
    pub seen: usize,
}

pub(crate) fn revision(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, mvccpb::KeyValue::mod_revision)
}

impl Expected {
    /// The events of `journal` that the watch has to get.
    pub(crate) fn events(&self, journal: &[mvccpb::Event], compacted: i64) -> Vec<mvccpb::Event> {
        if self.is_compacted {
            return Vec::new();
        }
        let events = journal[self.seen..]
            .iter()
            .filter(|event| self.matches(event))
            .cloned();
        events
            .map(|event| self.expected_event(event, compacted))
            .collect()
    }

    fn matches(&self, event: &mvccpb::Event) -> bool {
        let filter = match event.r#type() {
            EventType::Put => FilterType::Noput,
            EventType::Delete => FilterType::Nodelete,
        };
        let pb::WatchCreateRequest {
            key,
            range_end,
            filters,
            ..
        } = &self.request;
        let named = event.kv.as_ref().map_or(&[][..], mvccpb::KeyValue::key);
        let in_range = match &range_end[..] {
            b"" if !key.is_empty() => named == &key[..],
            b"" => named == b"\0",
            b"\0" => named >= &key[..],
            end => named >= &key[..] && named < end,
        };
        in_range && revision(event) >= self.start && !filters.contains(&filter.into())
    }

    fn expected_event(&self, mut event: mvccpb::Event, compacted: i64) -> mvccpb::Event {
        // Previous values are lost up to the compacted revision.
        if !self.request.prev_kv || revision(&event) <= compacted {
            event.prev_kv = None;
        }
        event
    }

    /// Compares messages with the expected events. Returns the response that ended the watch, if there is
    /// one.
    ///
    /// # Errors
    /// The first violation.
    pub(crate) fn check(
        &self,
        expected: &[mvccpb::Event],
        messages: VecDeque<Message>,
        tally: &mut Tally,
    ) -> Result<Option<pb::WatchResponse>, String> {
        let mut received = 0;
        let mut in_parts = false;
        let mut end = None;
        for message in messages {
            if end.is_some() {
                return Err(format!(
                    "the watch got a message after its end: {message:?}"
                ));
            }
            let next = |received: usize| expected.get(received).map_or(i64::MAX, revision);
            match message {
                Message::Events {
                    revision: header,
                    events,
                    fragment,
                } => {
                    tally.note_message(&events, fragment);
                    for event in &events {
                        if expected.get(received) != Some(event) {
                            return Err(format!(
                                "expected {:?}, got {event:?}",
                                expected.get(received)
                            ));
                        }
                        received += 1;
                    }
                    if fragment && !self.request.fragment {
                        return Err(
                            "the watch got a fragment without `fragment` in its request".to_owned()
                        );
                    }
                    in_parts = fragment;
                    let last = expected[..received].last().map_or(0, revision);
                    if !fragment && last == next(received) {
                        return Err(format!(
                            "the events of revision {last} are in more than one message"
                        ));
                    }
                    if header < last || (!fragment && header >= next(received)) {
                        return Err(format!(
                            "the header of a message with events up to {last} has revision {header}"
                        ));
                    }
                }
                Message::Progress {
                    revision,
                    requested,
                } => {
                    tally.progress += 1;
                    if in_parts || revision >= next(received) {
                        return Err(format!(
                            "progress notification for revision {revision} before the event at {}",
                            next(received)
                        ));
                    }
                    if !requested && !self.request.progress_notify {
                        return Err(format!(
                            "progress notification for revision {revision} without a request"
                        ));
                    }
                    tally.early_progress += u64::from(revision < self.start - 1);
                }
                Message::End(response) => end = Some(response),
            }
        }
        if received < expected.len() {
            return Err(format!("missing event: {:?}", expected[received]));
        }
        Ok(end)
    }
}

/// Counts of what watches got.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub events: u64,
    pub batches: u64,
    pub fragments: u64,
    pub progress: u64,
    pub early_progress: u64,
}

impl Tally {
    fn note_message(&mut self, events: &[mvccpb::Event], fragment: bool) {
        self.events += events.len() as u64;
        let revisions: BTreeSet<i64> = events.iter().map(revision).collect();
        self.batches += u64::from(revisions.len() > 1);
        self.fragments += u64::from(fragment);
    }

    pub(crate) fn differences(&self, seen: &mut Differences) {
        *seen.entry(Allowed::Batching).or_default() += self.batches + self.fragments;
        *seen.entry(Allowed::Progress).or_default() += self.progress;
        *seen.entry(Allowed::EarlyProgress).or_default() += self.early_progress;
    }
}
