//! Range reads.

use std::cmp::Ordering;

use crate::tree::{Bounds, Iter};
use crate::versions::Versions;
use crate::{Event, KeyRange, KeyValue, RangeError, Store, StoreError, history};

/// Reads keys at a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRequest {
    pub range: KeyRange,
    /// 0 and below read at the current revision.
    pub revision: i64,
    /// Maximum number of keys; 0 and below mean no limit.
    pub limit: i64,
    /// `None` sorts by key, ascending.
    pub sort: Option<(SortTarget, SortOrder)>,
    /// Omit the values.
    pub keys_only: bool,
    pub count_only: bool,
    /// Return only keys with at least this mod revision. 0 means no bound, for this and the next three.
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
    /// Contains the values even with `keys_only`: the caller omits them on encoding.
    pub kvs: Vec<KeyValue>,
    /// Number of keys in the range at that revision, regardless of the limit and revision bounds.
    pub count: i64,
    /// Whether the limit excluded keys.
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

    /// Whether the first keys in key order are also the first keys of the response.
    fn keeps_key_order(&self) -> bool {
        use SortOrder::{Ascending, AscendingAfterLimit};
        matches!(
            self.sort,
            None | Some((SortTarget::Key, Ascending | AscendingAfterLimit))
        ) && self.has_no_bounds()
    }

    /// Whether there are no bounds on revisions.
    fn has_no_bounds(&self) -> bool {
        let bounds = [
            self.min_mod_revision,
            self.max_mod_revision,
            self.min_create_revision,
            self.max_create_revision,
        ];
        bounds == [0; 4]
    }
}

impl SortTarget {
    fn compare(self, one: &KeyValue, other: &KeyValue) -> Ordering {
        match self {
            Self::Key => one.key().cmp(other.key()),
            Self::Version => one.version().cmp(&other.version()),
            Self::CreateRevision => one.create_revision().cmp(&other.create_revision()),
            Self::ModRevision => one.mod_revision().cmp(&other.mod_revision()),
            Self::Value => one.value().cmp(other.value()),
        }
    }
}

impl Store {
    /// # Errors
    /// [`StoreError::EmptyKey`] or [`StoreError::Range`] if the key is empty, or the revision is compacted or in the future.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        request.range.validate()?;
        self.check_range(request)?;
        Ok(self.range_checked(request, &[]))
    }

    /// Checks the parts of a range request that depend on the state. A request that passes cannot fail.
    pub(crate) fn check_range(&self, request: &RangeRequest) -> Result<(), RangeError> {
        if request.revision > self.revision() {
            return Err(RangeError::Future);
        }
        if request.revision > 0 && request.revision < self.compacted {
            return Err(RangeError::Compacted);
        }
        Ok(())
    }

    /// Reads keys within a transaction. `pending` are its changes so far, which are not in the history yet.
    pub(crate) fn range_checked(&self, request: &RangeRequest, pending: &[Event]) -> RangeResponse {
        let Some(bounds) = request.range.bounds() else {
            return RangeResponse::default();
        };
        let revision = (request.revision > 0).then_some(request.revision);
        if request.count_only {
            let count = counted(self.count_at(&request.range, bounds, revision, pending));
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
        if request.keeps_key_order() {
            let kvs: Vec<KeyValue> = keys.take(limit).cloned().collect();
            let count = if kvs.len() < limit {
                kvs.len()
            } else {
                self.count_at(&request.range, bounds, revision, pending)
            };
            return RangeResponse {
                count: counted(count),
                more: count > kvs.len(),
                kvs,
            };
        }
        let mut count = 0;
        let limited = matches!(request.sort, Some((_, SortOrder::AscendingAfterLimit)))
            && request.has_no_bounds();
        let sorted = if limited {
            limit.saturating_add(1)
        } else {
            usize::MAX
        };
        let mut admitted = keys
            .inspect(|_| count += 1)
            .filter(|kv| request.is_within_bounds(kv));
        let mut kvs: Vec<KeyValue> = admitted.by_ref().take(sorted).cloned().collect();
        admitted.for_each(drop);
        if let Some((target, order)) = request.sort {
            kvs.sort_by(|one, other| match order {
                SortOrder::Ascending | SortOrder::AscendingAfterLimit => target.compare(one, other),
                SortOrder::Descending => target.compare(other, one),
            });
        }
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        RangeResponse {
            kvs,
            count: counted(count),
            more,
        }
    }

    /// The keys of a range at `revision`, or at the current revision.
    fn keys_at(&self, bounds: Bounds<'_, [u8]>, revision: Option<i64>) -> Keys<'_> {
        match revision {
            // Keys that are deleted now may have existed then, so dead subtrees cannot be skipped.
            Some(revision) => Keys::At(self.keys.range(bounds), revision),
            None => Keys::Current(self.keys.live(bounds)),
        }
    }

    /// Number of keys in a range at `revision`, or at the current revision.
    ///
    /// For an old revision, this is the current number without the changes since then, unless there are more
    /// of these than keys in the range.
    fn count_at(
        &self,
        range: &KeyRange,
        bounds: Bounds<'_, [u8]>,
        revision: Option<i64>,
        pending: &[Event],
    ) -> usize {
        let now = self.keys.count_range(bounds);
        let Some(revision) = revision else {
            return now.live;
        };
        let growth = self.history.growth_since(revision, range, now.items);
        let then = growth.and_then(|growth| {
            let growth = isize::try_from(growth + history::growth(pending, range)).ok()?;
            now.live.checked_add_signed(-growth)
        });
        then.unwrap_or_else(|| self.keys_at(bounds, Some(revision)).count())
    }
}

fn counted(count: usize) -> i64 {
    i64::try_from(count).expect("there is less memory than numbers")
}

/// Keys of a range in order.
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
