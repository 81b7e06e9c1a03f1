//! Splits the events for a watch into responses.

use std::iter::Peekable;
use std::vec::IntoIter;

use landbridge_kvstore_store::{Event, KeyValue, WatchBatch};

use super::super::convert;
use super::super::proto::mvccpb;
use crate::planted::{PlantedBug, planted};

/// Approximate encoded size of an event's numbers, tags and lengths, excluding its key and value.
const EVENT_BYTES: usize = 64;

/// Events of complete revisions that are being sent to one watch.
///
/// A response ends at the end of a revision, so that a client sees all of a revision or nothing. Only watches
/// that requested fragments get one revision in several responses.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) watch_id: i64,
    format: Format,
    /// The store revision up to which the watch is up to date once all of `events` have been sent.
    revision: i64,
    events: Peekable<IntoIter<(Event, Option<KeyValue>)>>,
}

/// The forms of responses that a watch has asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Format {
    /// Whether one revision may be split over several responses.
    pub(super) has_fragments: bool,
    /// Whether large values may be sent as [deltas](super::deltas).
    pub(super) has_deltas: bool,
}

/// The key change events that are sent together in one watch response.
#[derive(Debug, PartialEq)]
pub(super) struct Part {
    pub(super) events: Vec<mvccpb::Event>,
    /// The store revision that this watch response brings the client up to. If the revision is
    /// split over several responses, the client may resume after it only once it has them all.
    pub(super) revision: i64,
    /// Whether this watch response ends in the middle of a revision, whose remaining events follow
    /// in the next response.
    pub(super) fragment: bool,
}

impl Delivery {
    pub(super) fn new(watch_id: i64, format: Format, batch: WatchBatch) -> Self {
        Self {
            watch_id,
            format,
            revision: batch.revision,
            events: batch.events.into_iter().peekable(),
        }
    }

    /// Returns the events for the next watch response, or `None` if all events have been sent.
    ///
    /// The response is limited to about `limit` bytes. It can be larger, because it always holds at
    /// least one event, and a revision is split only if the watch accepts fragments. Whole
    /// values count against the limit, even if `delta_event` returns a shorter event for a record.
    pub(super) fn next_part(
        &mut self,
        limit: usize,
        delta_event: impl Fn(&KeyValue) -> Option<mvccpb::Event>,
    ) -> Option<Part> {
        let mut events = Vec::new();
        let mut last_revision = 0;
        let mut bytes = 0;

        while let Some((event, previous)) = self.events.peek() {
            let same_revision = event.revision() == last_revision;
            let size = size(event, previous.as_ref());
            let may_split_here =
                !events.is_empty() && (self.format.has_fragments || !same_revision);
            if may_split_here && bytes + size > limit {
                break;
            }

            // This deliberate bug lets tests verify that they detect a wrongly split revision.
            if planted(PlantedBug::RevisionSplit) && same_revision {
                return Some(Part {
                    events,
                    revision: last_revision,
                    fragment: false,
                });
            }

            bytes += size;
            last_revision = event.revision();

            let delta = match event.put() {
                Some(record) if self.format.has_deltas && previous.is_none() => delta_event(record),
                _ => None,
            };
            events.push(delta.unwrap_or_else(|| convert::event(event, previous.as_ref())));
            self.events.next();
        }
        if events.is_empty() {
            return None;
        }

        let part = match self.events.peek() {
            None => Part {
                events,
                revision: self.revision,
                fragment: false,
            },
            Some((next_event, _)) => Part {
                events,
                revision: last_revision,
                fragment: next_event.revision() == last_revision,
            },
        };
        Some(part)
    }
}

fn size(event: &Event, previous: Option<&KeyValue>) -> usize {
    let previous = previous.map_or(0, |kv| kv.encoded().len());
    EVENT_BYTES + event.key_value().encoded().len() + previous
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_store::Fields;
    use proptest::prelude::*;

    use super::*;

    fn batch(revisions: &[Vec<usize>]) -> WatchBatch {
        let mut events = Vec::new();
        for (revision, values) in (2..).zip(revisions) {
            for (number, len) in values.iter().enumerate() {
                let kv = KeyValue::new(&Fields {
                    key: format!("{number}").as_bytes(),
                    value: &vec![0; *len],
                    create_revision: revision,
                    mod_revision: revision,
                    version: 1,
                    lease: None,
                });
                events.push((Event::new(kv), None));
            }
        }
        WatchBatch {
            events,
            revision: 100,
        }
    }

    fn revision_of(event: &mvccpb::Event) -> i64 {
        event.kv.as_ref().unwrap().mod_revision()
    }

    proptest! {
        /// With any limit: no event is lost or out of order, and no part allows to resume before an event
        /// that is not sent yet. Without fragments a revision stays in one part, and with them no part is
        /// larger than necessary.
        #[test]
        fn the_parts_together_are_the_batch(
            revisions in prop::collection::vec(prop::collection::vec(0usize..400, 1..4), 1..6),
            limit in 1usize..1000,
            fragment in any::<bool>(),
        ) {
            let batch = batch(&revisions);
            let expected: Vec<mvccpb::Event> = batch.events.iter().map(|(event, _)| convert::event(event, None)).collect();
            let format = Format { has_fragments: fragment, has_deltas: false };
            let mut delivery = Delivery::new(7, format, batch);
            let parts: Vec<Part> = std::iter::from_fn(|| delivery.next_part(limit, |_| None)).collect();

            prop_assert_eq!(parts.iter().flat_map(|part| part.events.clone()).collect::<Vec<_>>(), expected);
            prop_assert_eq!(parts.last().map(|part| (part.revision, part.fragment)), Some((100, false)));
            for pair in parts.windows(2) {
                let last = revision_of(pair[0].events.last().unwrap());
                let next = revision_of(&pair[1].events[0]);
                prop_assert_eq!(pair[0].revision, last);
                prop_assert_eq!(pair[0].fragment, last == next);
                prop_assert!(fragment || last < next);
            }
            if fragment {
                for part in parts.iter().filter(|part| part.events.len() > 1) {
                    let bytes: usize = part.events.iter().map(|event| {
                        let kv = event.kv.as_ref().unwrap();
                        EVENT_BYTES + kv.key().len() + kv.value().len()
                    }).sum();
                    prop_assert!(bytes <= limit);
                }
            }
        }
    }
}
