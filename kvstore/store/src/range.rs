//! Implements etcd's `Range` request, which reads keys at the current or a past revision.

use std::cmp::Ordering;

use crate::tree::{Bounds, Iter};
use crate::versions::Versions;
use crate::{Event, KeyRange, KeyValue, RangeError, Store, StoreError, history};

/// A request to read a range of keys at the current or a past revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRequest {
    pub range: KeyRange,
    /// The revision to read at. Zero or a negative value means the current revision.
    pub revision: i64,
    /// The maximum number of keys to return. Zero or a negative value means no limit.
    pub limit: i64,
    /// The sort order of the result. `None` sorts by key in ascending order.
    pub sort: Option<(SortTarget, SortOrder)>,
    /// Whether the response contains only the keys, without their values.
    pub keys_only: bool,
    pub count_only: bool,
    /// Return only keys with at least this mod revision. In all four revision bounds, 0 means no
    /// bound.
    pub min_mod_revision: i64,
    pub max_mod_revision: i64,
    pub min_create_revision: i64,
    pub max_create_revision: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortTarget {
    Key,
    Version,
    CreateRevision,
    ModRevision,
    Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortOrder {
    Ascending,
    /// etcd's behavior for a request with a sort target but no order: it sorts only the first `limit + 1`
    /// keys in key order, unless the request has revision bounds.
    AscendingAfterLimit,
    Descending,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResponse {
    /// The matching keys. Values are included even with `keys_only`; the caller omits them when it
    /// encodes the response.
    pub kvs: Vec<KeyValue>,
    /// The total number of keys in the range at the requested revision, regardless of the request's
    /// limit and revision filters.
    pub count: i64,
    /// Whether more keys matched than the limit of the request allowed the response to contain.
    pub more: bool,
}

impl RangeRequest {
    /// Reads all of `range` at the current revision.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            revision: 0,
            limit: 0,
            sort: None,
            keys_only: false,
            count_only: false,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
        }
    }

    fn is_within_bounds(&self, kv: &KeyValue) -> bool {
        let within = |value: i64, min: i64, max: i64| {
            (min == 0 || value >= min) && (max == 0 || value <= max)
        };
        within(
            kv.mod_revision(),
            self.min_mod_revision,
            self.max_mod_revision,
        ) && within(
            kv.create_revision(),
            self.min_create_revision,
            self.max_create_revision,
        )
    }

    /// Whether the response lists keys in ascending order without filtering by revision, so that
    /// reading can stop at the limit.
    fn keeps_key_order(&self) -> bool {
        use SortOrder::{Ascending, AscendingAfterLimit};
        matches!(
            self.sort,
            None | Some((SortTarget::Key, Ascending | AscendingAfterLimit))
        ) && self.has_no_bounds()
    }

    /// Whether the request filters neither by mod revision nor by create revision.
    fn has_no_bounds(&self) -> bool {
        let bounds = [
            self.min_mod_revision,
            self.max_mod_revision,
            self.min_create_revision,
            self.max_create_revision,
        ];
        bounds == [0; 4]
    }

    /// Builds the response to a request that filters by revision or does not sort by ascending key.
    fn filter_and_sort(&self, keys: Keys<'_>, limit: usize) -> RangeResponse {
        // If the request has a sort target but no sort order, etcd sorts only the first `limit + 1`
        // keys. The extra key shows whether the response is truncated.
        let limits_before_sorting =
            matches!(self.sort, Some((_, SortOrder::AscendingAfterLimit))) && self.has_no_bounds();
        let max_sorted_keys = if limits_before_sorting {
            limit.saturating_add(1)
        } else {
            usize::MAX
        };

        // Keep iterating after the limit, because the response reports the total number of keys in
        // the range, including keys that are filtered out.
        let mut count = 0;
        let mut kvs: Vec<KeyValue> = Vec::new();
        for kv in keys {
            count += 1;
            if kvs.len() < max_sorted_keys && self.is_within_bounds(kv) {
                kvs.push(kv.clone());
            }
        }

        if let Some((target, order)) = self.sort {
            kvs.sort_by(|left, right| match order {
                SortOrder::Ascending | SortOrder::AscendingAfterLimit => {
                    target.compare(left, right)
                }
                SortOrder::Descending => target.compare(right, left),
            });
        }

        let more = kvs.len() > limit;
        kvs.truncate(limit);
        RangeResponse {
            kvs,
            count: count_to_i64(count),
            more,
        }
    }
}

impl SortTarget {
    fn compare(self, left: &KeyValue, right: &KeyValue) -> Ordering {
        match self {
            Self::Key => left.key().cmp(right.key()),
            Self::Version => left.version().cmp(&right.version()),
            Self::CreateRevision => left.create_revision().cmp(&right.create_revision()),
            Self::ModRevision => left.mod_revision().cmp(&right.mod_revision()),
            Self::Value => left.value().cmp(right.value()),
        }
    }
}

impl Store {
    /// Reads the keys in a range.
    ///
    /// # Errors
    /// [`StoreError::EmptyKey`] or [`StoreError::Range`] if the key is empty, or the revision is compacted or in the future.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        request.range.validate()?;
        self.check_range(request)?;
        Ok(self.range_checked(request, &[]))
    }

    /// Iterates over the keys in a range in ascending order, without counting or copying them. A
    /// `revision` of zero or less means the current revision.
    ///
    /// # Errors
    /// [`RangeError`] if the revision is compacted or in the future.
    pub fn scan<'a>(
        &'a self,
        range: &'a KeyRange,
        revision: i64,
    ) -> Result<impl Iterator<Item = &'a KeyValue>, RangeError> {
        self.check_revision(revision)?;

        let revision = (revision > 0).then_some(revision);
        let keys = range.bounds().map(|bounds| self.keys_at(bounds, revision));
        Ok(keys.into_iter().flatten())
    }

    /// Checks that the requested revision is neither compacted nor in the future. A range request
    /// that passes this check cannot fail.
    pub(crate) fn check_range(&self, request: &RangeRequest) -> Result<(), RangeError> {
        self.check_revision(request.revision)
    }

    fn check_revision(&self, revision: i64) -> Result<(), RangeError> {
        if revision > self.revision() {
            return Err(RangeError::Future);
        }
        if revision > 0 && revision < self.compacted {
            return Err(RangeError::Compacted);
        }
        Ok(())
    }

    /// Executes a range request that has passed validation. `pending` holds the changes that the
    /// enclosing transaction has made so far, which are not in the history yet.
    pub(crate) fn range_checked(&self, request: &RangeRequest, pending: &[Event]) -> RangeResponse {
        let Some(bounds) = request.range.bounds() else {
            return RangeResponse::default();
        };

        // A request without a positive revision reads the current state, which is represented as
        // `None`.
        let revision = (request.revision > 0).then_some(request.revision);
        if request.count_only {
            let count = count_to_i64(self.count_at(&request.range, bounds, revision, pending));
            return RangeResponse {
                count,
                ..RangeResponse::default()
            };
        }

        let keys = self.keys_at(bounds, revision);
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        if !request.keeps_key_order() {
            return request.filter_and_sort(keys, limit);
        }

        // The keys are already in the requested order, so stop reading at the limit. The response
        // also reports the total number of keys in the range, which must be counted separately if
        // the limit was reached.
        let kvs: Vec<KeyValue> = keys.take(limit).cloned().collect();
        let count = if kvs.len() < limit {
            kvs.len()
        } else {
            self.count_at(&request.range, bounds, revision, pending)
        };
        RangeResponse {
            count: count_to_i64(count),
            more: count > kvs.len(),
            kvs,
        }
    }

    /// Iterates over the keys within `bounds` that existed at `revision` (or exist now, if `None`).
    fn keys_at(&self, bounds: Bounds<'_, [u8]>, revision: Option<i64>) -> Keys<'_> {
        match revision {
            // A key that is deleted now may have existed at `revision`, so visit deleted keys too.
            Some(revision) => Keys::At(self.keys.range(bounds), revision),
            None => Keys::Current(self.keys.live(bounds)),
        }
    }

    /// Number of keys in a range at `revision`, or at the current revision.
    ///
    /// For a past revision, this subtracts the changes since that revision from the current count.
    /// If there are more changes than keys in the range, it counts the keys directly instead.
    fn count_at(
        &self,
        range: &KeyRange,
        bounds: Bounds<'_, [u8]>,
        revision: Option<i64>,
        pending: &[Event],
    ) -> usize {
        let current_count = self.keys.count_range(bounds);
        let Some(revision) = revision else {
            return current_count.live;
        };

        let growth = self
            .history
            .growth_since(revision, range, current_count.items);
        let past_count = growth.and_then(|growth| {
            let growth = isize::try_from(growth + history::growth(pending, range)).ok()?;
            current_count.live.checked_add_signed(-growth)
        });
        past_count.unwrap_or_else(|| self.keys_at(bounds, Some(revision)).count())
    }
}

fn count_to_i64(count: usize) -> i64 {
    i64::try_from(count).expect("the key count fits in an i64")
}

/// An iterator over the keys of a range in ascending order, at the current or a past revision.
enum Keys<'a> {
    Current(Iter<'a, Versions>),
    At(Iter<'a, Versions>, i64),
}

impl<'a> Iterator for Keys<'a> {
    type Item = &'a KeyValue;

    fn next(&mut self) -> Option<&'a KeyValue> {
        match self {
            Self::Current(keys) => keys.next().map(Versions::newest),
            Self::At(keys, revision) => keys.find_map(|versions| versions.at(*revision)),
        }
    }
}
