//! Keeps the large values that a feed has delivered, because the store sends their next versions as
//! [deltas](ValueDelta). This module does no I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use landbridge_kvstore_schema::ValueDelta;

use crate::key_value::KeyValue;

#[derive(Debug, Default)]
pub(super) struct LargeValues(BTreeMap<String, Version>);

#[derive(Debug)]
struct Version {
    create_revision: i64,
    number: i64,
    value: Bytes,
}

impl LargeValues {
    /// Records the latest version of a key.
    pub(super) fn update(&mut self, record: &KeyValue) {
        if record.value.len() < ValueDelta::MIN_BASE_BYTES {
            return self.remove(&record.key);
        }

        let version = Version {
            create_revision: record.create_revision,
            number: record.version,
            value: record.value.clone(),
        };
        self.0.insert(record.key.clone(), version);
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.0.remove(key);
    }

    /// Replaces the delta in the value of `record` with the whole value. Returns `None` if the
    /// previous version is unknown, or if the delta does not fit it.
    pub(super) fn restore(&self, record: KeyValue) -> Option<KeyValue> {
        let previous = self.0.get(&record.key)?;
        let is_next_version = previous.create_revision == record.create_revision
            && previous.number.checked_add(1) == Some(record.version);
        if !is_next_version {
            return None;
        }

        let value = ValueDelta::apply(&record.value, &previous.value)?;
        Some(KeyValue {
            value: value.into(),
            ..record
        })
    }
}
