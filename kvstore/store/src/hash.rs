//! The checksum that members compare to detect corruption. It matches etcd's checksum.
//!
//! Invariant: the checksum depends only on the changes, the revision and the compacted revision,
//! not on what is still in memory (etcd 3.5, `server/storage/mvcc/hash.go`).

use crate::{KeyValue, RangeError, Store};

/// Response of etcd's `HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// The CRC-32C of all key versions up to `hash_revision` that are not compacted.
    pub hash: u32,
    pub hash_revision: i64,
    /// The compacted revision, or -1 before the first compaction.
    pub compact_revision: i64,
}

impl Store {
    /// Returns the checksum of the store at `revision`. As in etcd, 0 means the current revision,
    /// and a negative revision has no keys.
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

        // Reproduce a quirk of etcd's checksum. It normally skips key versions up to the compacted
        // revision that are no longer current at `revision`, but includes them if no key exists at
        // `revision`.
        let none_exists = self
            .keys
            .iter()
            .all(|versions| versions.at(revision).is_none());
        Ok(self.hash(revision, self.compacted, none_exists))
    }

    /// Returns the checksum that etcd computes while compacting from `previous_compaction` to
    /// `revision`. etcd reports this checksum for `revision` until it restarts.
    ///
    /// [`Store::compact_step`] must not have run since the compaction to `revision`.
    pub fn hash_compaction(&self, previous_compaction: i64, revision: i64) -> HashKv {
        // etcd's checksum includes superseded key versions if the compaction leaves the store
        // empty, so detect that case. A tombstone written exactly at `revision` is kept, and makes
        // the store non-empty.
        let is_kept =
            |change: &KeyValue| !change.is_deletion() || change.mod_revision() == revision;
        let none_is_kept = self
            .keys
            .iter()
            .all(|versions| !versions.change_at(revision).is_some_and(is_kept));
        self.hash(revision, previous_compaction, none_is_kept)
    }

    /// Computes etcd's checksum of all key versions up to `revision`, as if the store were
    /// compacted to revision `compacted`.
    ///
    /// A version written at or before `compacted` is normally hashed only if it is still current at
    /// `revision`. `includes_superseded` lifts that restriction, to reproduce a quirk of etcd.
    fn hash(&self, revision: i64, compacted: i64, includes_superseded: bool) -> HashKv {
        let mut entries = Vec::with_capacity(self.keys.count().items);
        for versions in self.keys.iter() {
            let current = versions.at(revision);
            for version in versions.kept(compacted) {
                let mod_revision = version.mod_revision();
                let is_after_compaction = mod_revision > compacted;
                let is_kept = is_after_compaction
                    || includes_superseded
                    || current.is_some_and(|current| current.is_same(version));

                // A deletion at the compacted revision is never hashed, because etcd before 3.5.16
                // removed it.
                let is_dropped_by_etcd = mod_revision == compacted && version.is_deletion();
                if mod_revision <= revision && is_kept && !is_dropped_by_etcd {
                    entries.push(HashEntry {
                        revision: mod_revision,
                        sub_revision: version.sub_revision(),
                        version,
                    });
                }
            }
        }

        // Hash in the same order as etcd: the name of its `key` bucket, then the key versions by
        // revision.
        entries.sort_unstable_by_key(|entry| (entry.revision, entry.sub_revision));
        let mut hash = crc32c::crc32c(b"key");
        for entry in entries {
            hash = entry.append_to(hash);
        }

        HashKv {
            hash,
            hash_revision: revision,
            compact_revision: compacted,
        }
    }
}

/// A key version to hash, with its revision and sub revision decoded once so that sorting is cheap.
struct HashEntry<'a> {
    revision: i64,
    sub_revision: u32,
    version: &'a KeyValue,
}

impl HashEntry<'_> {
    /// Extends `hash` with the key and the value that etcd stores on disk for this version.
    fn append_to(&self, hash: u32) -> u32 {
        // etcd's on-disk key is `<revision>_<sub revision>`, followed by `t` for a tombstone.
        let mut tombstone_key = [0; 18];
        tombstone_key[..8].copy_from_slice(&self.revision.to_be_bytes());
        tombstone_key[8] = b'_';
        tombstone_key[9..17].copy_from_slice(&u64::from(self.sub_revision).to_be_bytes());
        tombstone_key[17] = b't';
        let key = if self.version.is_deletion() {
            &tombstone_key[..]
        } else {
            &tombstone_key[..17]
        };

        let hash = crc32c::crc32c_append(hash, key);
        crc32c::crc32c_append(hash, self.version.stored_by_etcd())
    }
}
