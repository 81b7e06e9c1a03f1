//! The checksum that members compare to detect corruption. etcd computes the same one for the same changes.
//!
//! Invariant: it depends only on the changes, the revision and the compacted revision, not on what is still
//! in memory (etcd 3.5, `server/storage/mvcc/hash.go`).

use crate::{KeyValue, RangeError, Store};

/// Response of etcd's `HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C of all versions that are not compacted, up to the revision.
    pub hash: u32,
    pub hash_revision: i64,
    /// -1 before the first compaction.
    pub compact_revision: i64,
}

impl Store {
    /// The checksum at `revision`. 0 is the current revision, and negative revisions have no keys, as in
    /// etcd.
    ///
    /// Reads all versions, so use a clone of the store in order not to block writers.
    ///
    /// # Errors
    /// [`RangeError`] if the revision is compacted or does not exist yet.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, RangeError> {
        if revision > self.revision() {
            return Err(RangeError::Future);
        }
        if revision > 0 && revision < self.compacted {
            return Err(RangeError::Compacted);
        }
        let revision = if revision == 0 {
            self.revision()
        } else {
            revision
        };
        // etcd takes the versions that a compaction to `revision` would keep, or all if no key exists there.
        let none_exists = self
            .keys
            .iter()
            .all(|versions| versions.at(revision).is_none());
        Ok(self.hash(revision, self.compacted, none_exists))
    }

    /// The checksum that etcd computes during a compaction from `before` to `revision`, and returns for `revision`
    /// until it restarts.
    ///
    /// [`Store::compact_step`] must not have run since the compaction to `revision`.
    pub fn hash_compaction(&self, before: i64, revision: i64) -> HashKv {
        // A deletion at the compacted revision counts as a version that is kept.
        let is_kept =
            |change: &KeyValue| !change.is_deletion() || change.mod_revision() == revision;
        let none_is_kept = self
            .keys
            .iter()
            .all(|versions| !versions.change_at(revision).is_some_and(is_kept));
        self.hash(revision, before, none_is_kept)
    }

    /// The checksum at `revision` of a store that is compacted to `compacted`.
    ///
    /// With `everything`, it includes versions that a compaction to `revision` would remove.
    fn hash(&self, revision: i64, compacted: i64, everything: bool) -> HashKv {
        let mut hashed: Vec<(i64, u32, &KeyValue)> = Vec::with_capacity(self.keys.count().items);
        for versions in self.keys.iter() {
            let current = versions.at(revision);
            for version in versions.kept(compacted) {
                let when = version.mod_revision();
                let is_kept = when > compacted
                    || everything
                    || current.is_some_and(|current| current.is_same(version));
                // etcd before 3.5.16 removed a deletion at the compacted revision. So it never counts.
                let is_dropped_by_etcd = when == compacted && version.is_deletion();
                if when <= revision && is_kept && !is_dropped_by_etcd {
                    hashed.push((when, version.sub_revision(), version));
                }
            }
        }
        hashed.sort_unstable_by_key(|(when, number, _)| (*when, *number));
        let hash =
            hashed
                .into_iter()
                .fold(crc32c::crc32c(b"key"), |hash, (when, number, version)| {
                    let mut place = [0; 18];
                    place[..8].copy_from_slice(&when.to_be_bytes());
                    place[8] = b'_';
                    place[9..17].copy_from_slice(&u64::from(number).to_be_bytes());
                    place[17] = b't';
                    let place = if version.is_deletion() {
                        &place[..]
                    } else {
                        &place[..17]
                    };
                    crc32c::crc32c_append(
                        crc32c::crc32c_append(hash, place),
                        version.stored_by_etcd(),
                    )
                });
        HashKv {
            hash,
            hash_revision: revision,
            compact_revision: compacted,
        }
    }
}
