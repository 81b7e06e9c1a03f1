//! Replaces large values in watch events with [deltas](ValueDelta), for the watches that ask for it.
//!
//! Invariants:
//! - A delta refers to the version of the key that directly precedes the event. If that version is
//!   compacted, the event keeps its value.
//! - Optional pods and identities never get a delta, because a client with a selection may lack
//!   their previous version.
//! - All watches share the recent deltas, so the store normally computes each of them once.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use imara_diff::{Algorithm, Diff, InternedInput};
use landbridge_kvstore_schema::{OptionalRecord, ValueDelta, ValueEdit};
use landbridge_kvstore_store::{Fields, KeyRange, KeyValue, Store};
use prost::Message as _;

use super::super::proto::mvccpb;
use super::watches::ReadStore;

/// The maximum total size of the shared deltas.
const CACHE_BYTES: usize = 8 << 20;
/// What an entry of the cache costs besides its key and record.
const ENTRY_BYTES: usize = 128;
/// Values with more tokens are not compared, because that could take too long. The largest service
/// has about half as many.
const MAX_TOKENS: usize = 1 << 16;

/// The deltas of the most recent events.
#[derive(Debug, Default)]
pub(super) struct Deltas(Mutex<Cache>);

#[derive(Debug, Default)]
struct Cache {
    /// For each event, the record with a delta as its value, or `None` if it has no useful delta.
    records: BTreeMap<EventId, Option<KeyValue>>,
    bytes: usize,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EventId {
    revision: i64,
    key: Vec<u8>,
}

/// A value, split after each comma. In JSON, that separates the items of lists and objects.
struct Tokens<'a> {
    value: &'a [u8],
    /// The offset of each token, followed by the length of the value.
    offsets: Vec<usize>,
}

impl Deltas {
    /// Returns the event to send in place of the put of `record`, or `None` if a delta is not
    /// possible or would save little.
    pub(super) fn event(&self, record: &KeyValue, store: &impl ReadStore) -> Option<mvccpb::Event> {
        let is_large = record.value().len() >= ValueDelta::MIN_BASE_BYTES;
        if !is_large || OptionalRecord::has_topics_in_value(record.key()) {
            return None;
        }

        let id = EventId {
            revision: record.mod_revision(),
            key: record.key().to_vec(),
        };
        let cached = self.cache().records.get(&id).cloned();
        let shortened = cached.unwrap_or_else(|| {
            let previous = store.read(|store| previous_version(record, store));
            let shortened = previous.and_then(|previous| with_delta(record, &previous));
            self.cache().insert(id, shortened.clone());
            shortened
        });

        Some(mvccpb::Event {
            r#type: ValueDelta::EVENT_TYPE,
            kv: Some(shortened?.into()),
            prev_kv: None,
        })
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Cache {
    /// Adds an entry, and drops the oldest ones if the cache is full.
    fn insert(&mut self, id: EventId, record: Option<KeyValue>) {
        let size = |id: &EventId, record: &Option<KeyValue>| {
            ENTRY_BYTES + id.key.len() + record.as_ref().map_or(0, |record| record.encoded().len())
        };

        // Two watches may compute the same delta at the same time.
        if !self.records.contains_key(&id) {
            self.bytes += size(&id, &record);
            self.records.insert(id, record);
        }

        while self.bytes > CACHE_BYTES
            && let Some((id, record)) = self.records.pop_first()
        {
            self.bytes -= size(&id, &record);
        }
    }
}

fn previous_version(record: &KeyValue, store: &Store) -> Option<KeyValue> {
    let range = KeyRange::Single(Bytes::copy_from_slice(record.key()));
    let mut versions = store.scan(&range, record.mod_revision() - 1).ok()?;
    versions.next().cloned()
}

/// Returns `record` with a delta as its value, unless that would save less than half of the value.
fn with_delta(record: &KeyValue, previous: &KeyValue) -> Option<KeyValue> {
    if previous.value().len() < ValueDelta::MIN_BASE_BYTES {
        return None;
    }

    let delta = difference(previous.value(), record.value())?.encode_to_vec();
    if delta.len() > record.value().len() / 2 {
        return None;
    }

    Some(KeyValue::new(&Fields {
        value: &delta,
        ..record.fields()
    }))
}

/// Compares two values. Returns `None` if one has too many tokens.
fn difference(old_value: &[u8], new_value: &[u8]) -> Option<ValueDelta> {
    let old_tokens = Tokens::of(old_value)?;
    let new_tokens = Tokens::of(new_value)?;

    let mut input = InternedInput::default();
    input.update_before(old_tokens.iter());
    input.update_after(new_tokens.iter());
    let diff = Diff::compute(Algorithm::Myers, &input);

    let edits = diff.hunks().map(|hunk| {
        let replaced = old_tokens.byte_range(hunk.before);
        ValueEdit {
            start: replaced.start as u64,
            end: replaced.end as u64,
            replacement: new_value[new_tokens.byte_range(hunk.after)].to_vec(),
        }
    });
    Some(ValueDelta {
        edits: edits.collect(),
    })
}

impl<'a> Tokens<'a> {
    fn of(value: &'a [u8]) -> Option<Self> {
        let mut offsets = vec![0];
        let mut end = 0;
        for token in value.split_inclusive(|byte| *byte == b',') {
            if offsets.len() > MAX_TOKENS {
                return None;
            }
            end += token.len();
            offsets.push(end);
        }
        Some(Self { value, offsets })
    }

    fn iter(&self) -> impl Iterator<Item = &'a [u8]> {
        let value = self.value;
        self.offsets.windows(2).map(|ends| &value[ends[0]..ends[1]])
    }

    fn byte_range(&self, tokens: Range<u32>) -> Range<usize> {
        self.offsets[tokens.start as usize]..self.offsets[tokens.end as usize]
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    proptest! {
        #[test]
        fn a_delta_restores_the_new_value(
            old_value in vec(select(b"ab,,".to_vec()), 0..60),
            new_value in vec(select(b"ab,,".to_vec()), 0..60),
        ) {
            let delta = difference(&old_value, &new_value).unwrap().encode_to_vec();
            prop_assert_eq!(ValueDelta::apply(&delta, &old_value), Some(new_value));
        }
    }

    #[test]
    fn the_cache_keeps_the_newest_entries_within_its_limit() {
        let capacity = i64::try_from(CACHE_BYTES / ENTRY_BYTES).unwrap();
        let mut cache = Cache::default();
        for revision in 0..=capacity {
            let id = || EventId {
                revision,
                key: Vec::new(),
            };
            cache.insert(id(), None);
            cache.insert(id(), None);
        }

        let oldest = cache.records.keys().next().unwrap();
        assert_eq!(oldest.revision, 1);
    }
}
