//! All versions of one key, oldest first.
//!
//! Invariants:
//! - A key with a single put takes one pointer and needs no allocation besides the version itself.
//! - Whether the key currently exists is cached, so that counting keys does not decode any version.

use std::iter::once;
use std::sync::Arc;

use crate::KeyValue;
use crate::tree::Item;

/// The versions of a key, including deletions.
#[derive(Clone, Debug)]
pub(crate) enum Versions {
    /// An existing key with a single version.
    One(KeyValue),
    Many(Arc<VersionList>),
}

/// A non-empty list of versions. The last two are stored inline, because most lists have two.
#[derive(Clone, Debug)]
pub(crate) struct VersionList {
    older: Vec<KeyValue>,
    previous: Option<KeyValue>,
    newest: KeyValue,
    is_live: bool,
}

impl VersionList {
    fn iter(&self) -> impl DoubleEndedIterator<Item = &KeyValue> {
        self.older
            .iter()
            .chain(&self.previous)
            .chain(once(&self.newest))
    }

    fn len(&self) -> usize {
        self.older.len() + usize::from(self.previous.is_some()) + 1
    }
}

impl Versions {
    /// Creates the version list of a key from the key's first version.
    pub(crate) fn new(newest: KeyValue) -> Self {
        if newest.is_deletion() {
            Self::Many(Arc::new(VersionList {
                older: Vec::new(),
                previous: None,
                newest,
                is_live: false,
            }))
        } else {
            Self::One(newest)
        }
    }

    /// Appends a put or deletion as the newest version of the key.
    pub(crate) fn push(&mut self, newest: KeyValue) {
        let is_live = !newest.is_deletion();
        match self {
            Self::One(previous) => {
                let previous = Some(previous.clone());
                *self = Self::Many(Arc::new(VersionList {
                    older: Vec::new(),
                    previous,
                    newest,
                    is_live,
                }));
            }
            Self::Many(list) => {
                let list = Arc::make_mut(list);
                let previous = std::mem::replace(&mut list.newest, newest);
                if let Some(displaced_version) = list.previous.replace(previous) {
                    list.older.push(displaced_version);
                }
                list.is_live = is_live;
            }
        }
    }

    /// The last change of the key, which may be a deletion.
    pub(crate) fn newest(&self) -> &KeyValue {
        match self {
            Self::One(only) => only,
            Self::Many(list) => &list.newest,
        }
    }

    /// Returns the current version of the key, or `None` if the key is deleted.
    pub(crate) fn current(&self) -> Option<&KeyValue> {
        self.is_live().then(|| self.newest())
    }

    /// Returns the key's version as of `revision`, or `None` if the key did not exist then.
    pub(crate) fn at(&self, revision: i64) -> Option<&KeyValue> {
        self.change_at(revision)
            .filter(|version| !version.is_deletion())
    }

    /// The last change at or before `revision`, which may be a deletion.
    pub(crate) fn change_at(&self, revision: i64) -> Option<&KeyValue> {
        let is_visible = |version: &&KeyValue| version.mod_revision() <= revision;
        let Self::Many(list) = self else {
            return Some(self.newest()).filter(is_visible);
        };

        if let Some(version) = [Some(&list.newest), list.previous.as_ref()]
            .into_iter()
            .flatten()
            .find(is_visible)
        {
            return Some(version);
        }

        let visible_count = list
            .older
            .partition_point(|version| version.mod_revision() <= revision);
        list.older[..visible_count].last()
    }

    /// The versions that a compaction to `revision` keeps, oldest first.
    pub(crate) fn kept(&self, revision: i64) -> impl Iterator<Item = &KeyValue> {
        let (single_version, list) = match self {
            Self::One(only) => (Some(only), None),
            Self::Many(list) => (None, Some(list)),
        };
        let removable = self.removable(revision);
        single_version
            .into_iter()
            .chain(list.into_iter().flat_map(|list| list.iter()))
            .skip(removable)
    }

    /// Number of versions that no read at `revision` or later can see.
    ///
    /// A deletion at exactly `revision` is kept for watches that start there.
    fn removable(&self, revision: i64) -> usize {
        let Self::Many(list) = self else { return 0 };
        let newer_count = list
            .iter()
            .rev()
            .take_while(|version| version.mod_revision() > revision)
            .count();
        let visible_count = list.len() - newer_count;

        match list.iter().nth(visible_count.wrapping_sub(1)) {
            Some(last) if last.is_deletion() && last.mod_revision() < revision => visible_count,
            Some(_) => visible_count - 1,
            None => 0,
        }
    }

    /// Removes the versions that a compaction to `revision` does not keep, and passes each to `removed`.
    /// Returns whether the key has any versions left.
    pub(crate) fn compact(&mut self, revision: i64, removed: impl FnMut(&KeyValue)) -> bool {
        let removable = self.removable(revision);
        let Self::Many(list) = self else { return true };
        if removable == 0 {
            return true;
        }

        list.iter().take(removable).for_each(removed);
        if removable == list.len() {
            return false;
        }

        let list = Arc::make_mut(list);
        if removable > list.older.len() {
            list.previous = None;
        }
        list.older.drain(..removable.min(list.older.len()));

        if list.is_live && list.len() == 1 {
            *self = Self::One(list.newest.clone());
        } else {
            list.older.shrink_to_fit();
        }
        true
    }
}

impl Item for Versions {
    type Key = [u8];
    type Separator = Arc<[u8]>;

    fn key(&self) -> &[u8] {
        self.newest().key()
    }

    fn is_live(&self) -> bool {
        match self {
            Self::One(_) => true,
            Self::Many(list) => list.is_live,
        }
    }

    fn separator(before: &Self, from: &Self) -> Arc<[u8]> {
        separator(before.key(), from.key())
    }
}

/// Returns the shortest key that sorts after `before` but not after `from`, for use as the
/// separator between two tree nodes.
pub(crate) fn separator(before: &[u8], from: &[u8]) -> Arc<[u8]> {
    let common_len = before
        .iter()
        .zip(from)
        .take_while(|(left, right)| left == right)
        .count();
    from[..from.len().min(common_len + 1)].into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Fields;

    fn versions(revisions: &[i64]) -> Versions {
        let version = |revision: &i64| match *revision {
            ..0 => KeyValue::deletion(b"k", -revision, 0),
            revision => KeyValue::new(&Fields {
                key: b"k",
                create_revision: 1,
                mod_revision: revision,
                version: 1,
                ..Fields::default()
            }),
        };
        let mut all = revisions.iter().map(version);
        let mut versions = Versions::new(all.next().unwrap());
        all.for_each(|version| versions.push(version));
        versions
    }

    /// Revisions of the versions; negative for deletions.
    fn revisions<'a>(versions: impl Iterator<Item = &'a KeyValue>) -> Vec<i64> {
        versions
            .map(|kv| {
                if kv.is_deletion() {
                    -kv.mod_revision()
                } else {
                    kv.mod_revision()
                }
            })
            .collect()
    }

    #[test]
    fn entry_is_as_small_as_a_handle() {
        assert_eq!(size_of::<Versions>(), size_of::<KeyValue>());
    }

    #[test]
    fn compaction_keeps_readable_and_watchable_versions() {
        let all = [2, 3, -5, 6, -8];
        let kept: [(i64, &[i64]); 8] = [
            (1, &all),
            (2, &all),
            (3, &all[1..]),
            (4, &all[1..]),
            (5, &all[2..]),
            (6, &all[3..]),
            (8, &all[4..]),
            (9, &[]),
        ];
        for (revision, expected) in kept {
            let mut compacted = versions(&all);
            assert_eq!(
                revisions(compacted.kept(revision)),
                expected,
                "at {revision}"
            );
            let mut forgotten = 0;
            assert_eq!(
                compacted.compact(revision, |_| forgotten += 1),
                !expected.is_empty()
            );
            assert_eq!(forgotten, all.len() - expected.len());
            if !expected.is_empty() {
                assert_eq!(revisions(compacted.kept(0)), expected);
            }
            for read in revision..10 {
                assert_eq!(
                    versions(&all).at(read),
                    compacted.at(read).filter(|_| !expected.is_empty()),
                    "at {read}"
                );
            }
        }
    }
}
